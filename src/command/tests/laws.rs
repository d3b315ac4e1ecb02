//! Differential tests: commands on CRDT entries behave like commands on a plain model of Redis's
//! data.
//!
//! Random command sequences of one family run on the in-memory store of [`super::model`] and on
//! entries. The replies must be byte-identical, and so must the visible state of every key
//! afterwards. Hashes and sets are unordered, so the model's elements are sorted like the entries',
//! which makes listings and random samples agree. A second replica receives only the replication
//! records and must end up with the same entries.
//!
//! ```text
//! command ─┬─ model      plain vectors                       reply, keys
//!          │                                                     ==
//!          └─ entries ── records ──> second replica          reply, keys; entries equal
//! ```
//!
//! `PROPTEST_CASES` sets the number of sequences per family; `scripts/laws.sh` runs many.

use std::collections::BTreeMap;

use crate::spec::{CommandFn, ExecKind};
use crate::table;
use kvorum_base::id::Actor;
use kvorum_base::rng::SplitMix64;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::tests::laws::scaled_case_count;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_value::element::Element;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::Mutation;
use kvorum_value::record::{decode, encode_write};
use kvorum_value::view::{KeyReader, KeyView, ValueKind};

use super::model::{Model, invoke_with_random};

/// Keys stored as entries, as on a node.
#[derive(Default)]
struct EntryStore {
    keys: BTreeMap<Vec<u8>, Entry>,
    now: UnixMs,
    clock: Hlc,
    /// Records that have not been sent.
    outbox: Vec<Vec<u8>>,
}

impl KeyReader for EntryStore {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.keys.get(key)?.view(self.now)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.keys.get(key).cloned()
    }
}

impl EntryStore {
    fn receive(&mut self, bytes: &[u8]) {
        let (key, record) = decode(bytes).expect("what was encoded decodes");
        record.merge_into(self.keys.entry(key.to_vec()).or_default());
    }
}

/// A store that commands can run on.
trait TestStore: KeyReader {
    fn apply(&mut self, key: &[u8], change: &Mutation<'_>);
}

impl TestStore for Model {
    fn apply(&mut self, key: &[u8], change: &Mutation<'_>) {
        self.mutate(key, change.clone());
    }
}

impl TestStore for EntryStore {
    fn apply(&mut self, key: &[u8], change: &Mutation<'_>) {
        let entry = self.keys.entry(key.to_vec()).or_default();
        let dot = Dot::new(self.clock.max(entry.hlc_max()).next(self.now), Actor(1));
        let delta = entry.apply(change, dot, self.now).expect("room");
        self.clock = entry.hlc_max();
        let mut bytes = Vec::new();
        encode_write(&mut bytes, key, &delta, entry);
        self.outbox.push(bytes);
    }
}

/// A request with its random number and protocol.
struct TestRequest {
    args: Vec<Vec<u8>>,
    random: u64,
    protocol: Protocol,
}

/// Runs a request and returns the concatenated replies of its parts.
fn run(store: &mut impl TestStore, now: UnixMs, request: &TestRequest) -> Vec<u8> {
    let args: Vec<&[u8]> = request.args.iter().map(Vec::as_slice).collect();
    let mut step = |handler: CommandFn, args: &[&[u8]]| {
        let TestRequest { random, protocol, .. } = *request;
        let (reply, changes) = invoke_with_random(store, now, random, protocol, handler, args);
        changes.iter().for_each(|(key, change)| store.apply(key, change));
        reply
    };
    match table::resolve(&args).map(|spec| spec.run) {
        Ok(ExecKind::Slot(handler)) => step(handler, &args),
        Ok(ExecKind::PerKey { stride, part, .. }) => args[1..]
            .chunks(stride)
            .flat_map(|one| step(part, &[&args[..1], one].concat()))
            .collect(),
        Ok(_) => panic!("{:?} is not a keyed command", args[0]),
        Err(error) => {
            let mut reply = Reply::new(request.protocol);
            error.write(&args, &mut reply);
            reply.bytes.to_vec()
        }
    }
}

/// The visible state of a key.
#[derive(PartialEq, Debug)]
struct KeyState {
    kind: ValueKind,
    expire_at: Option<UnixMs>,
    string: Vec<u8>,
    elements: Vec<Element<'static>>,
}

fn key_state(store: &impl KeyReader, key: &[u8]) -> Option<KeyState> {
    let view = store.view(key)?;
    let (mut string, mut elements) = (Vec::new(), Vec::new());
    if view.kind == ValueKind::String {
        string = view.string().expect("a string").into_owned();
    } else {
        let fields = view.collection(view.kind).expect("of that type");
        elements.extend(fields.iter().map(Element::into_owned));
        if view.kind == ValueKind::List {
            elements.iter_mut().for_each(|element| element.name.to_mut().clear());
        }
    }
    Some(KeyState { kind: view.kind, expire_at: view.expire_at, string, elements })
}

// ---- requests ---------------------------------------------------------------------------------------

const KEYS: [&str; 3] = ["k", "{k}1", "{k}2"];

/// Picks a random value for a placeholder.
fn expand_placeholder(placeholder: &str, now: UnixMs, rng: &mut SplitMix64) -> String {
    let mut one = |words: &[&str]| words[rng.next_index(words.len())].to_owned();
    match placeholder {
        "$key" => one(&KEYS),
        "$field" => one(&["", "a", "b", "c", "d", "long field", "m17", "m91"]),
        "$value" => one(&["", "0", "7", "-3", "word", "1.5", "a longer text than others"]),
        "$int" => one(&["0", "1", "2", "-1", "40", "9223372036854775807", "x"]),
        "$float" => one(&["0", "1.5", "-0.25", "1e6", "0.1", "-0.01", "3e-17", "inf", "x"]),
        "$score" => one(&["0", "1", "1", "2.5", "-1", "0.1", "-0.7", "1e17", "inf", "-inf", "x"]),
        "$bound" => one(&["-inf", "+inf", "0", "1", "(1", "2.5", "(0", "-1", "x"]),
        "$lex" => one(&["-", "+", "[a", "(a", "[c", "(d", "[", "x"]),
        "$place" => one(&["0", "1", "2", "-1", "-2", "-3", "100", "-100"]),
        "$count" => one(&["0", "1", "2", "3", "-2", "10"]),
        "$some" => one(&["1", "2", "3"]),
        "$degrees" => one(&["0", "0.01", "1", "1.5", "-20", "84", "179.9"]),
        "$km" => one(&["0", "2", "200", "5000", "inf"]),
        "$side" => one(&["LEFT", "RIGHT"]),
        "$ms" => (1 + rng.next_index(9)).to_string(),
        "$soon" => (now.0 + rng.next_index(9) as u64).to_string(),
        "$bit" => rng.next_index(2).to_string(),
        "$offset" => rng.next_index(40).to_string(),
        literal => literal.to_owned(),
    }
}

/// Commands mixed into every family. Some of them create keys of another type.
const GENERIC_COMMANDS: &[&str] = &[
    "DEL $key",
    "TYPE $key",
    "EXISTS $key",
    "PEXPIRE $key $ms",
    "PEXPIREAT $key $soon",
    "PERSIST $key",
    "PTTL $key",
    "SET $key $value",
    "GET $key",
    "COPY $key $key REPLACE",
    "RENAME $key $key",
];

/// A random request of the family.
fn random_request(family: &[&str], now: UnixMs, rng: &mut SplitMix64) -> TestRequest {
    let from = if rng.next_index(8) == 0 { GENERIC_COMMANDS } else { family };
    let template = from[rng.next_index(from.len())];
    let args =
        template.split(' ').map(|text| expand_placeholder(text, now, rng).into_bytes()).collect();
    let protocol = if rng.next_index(4) == 0 { Protocol::Resp3 } else { Protocol::Resp2 };
    TestRequest { args, random: rng.next_u64(), protocol }
}

// ---- the check --------------------------------------------------------------------------------------

/// Runs the sequence for `seed`. The error describes the mismatch.
fn check_sequence(bulk_template: &str, family: &[&str], seed: u64) -> Result<(), String> {
    let mut rng = SplitMix64::new(seed);
    let (mut model, mut node, mut replica) =
        (Model::new(), EntryStore::default(), EntryStore::default());
    let mut trace = String::new();
    let is_large = rng.next_index(20) == 0;
    for nth in 0..1 + rng.next_index(40) {
        model.now.0 += rng.next_index(3) as u64;
        node.now = model.now;
        let mut request = random_request(family, model.now, &mut rng);
        if is_large && nth == 0 && !bulk_template.is_empty() {
            request.args = bulk_request(bulk_template);
        }
        let words: Vec<_> = request.args.iter().map(|arg| String::from_utf8_lossy(arg)).collect();
        trace += &format!("at {} {words:?}\n", model.now.0 % 100_000);
        let expected = run(&mut model, node.now, &request);
        let reply = run(&mut node, model.now, &request);
        if reply != expected {
            let [reply, expected] =
                [reply, expected].map(|b| String::from_utf8_lossy(&b).into_owned());
            return Err(format!("{trace}replied {reply:?}, not {expected:?}"));
        }
        for key in KEYS {
            model.order_like(key.as_bytes(), node.view(key.as_bytes()).as_ref());
            let (seen, expected) =
                (key_state(&node, key.as_bytes()), key_state(&model, key.as_bytes()));
            if seen != expected {
                return Err(format!("{trace}{key} shows {seen:?}, not {expected:?}"));
            }
        }
        node.outbox.drain(..).for_each(|bytes| replica.receive(&bytes));
        if node
            .keys
            .iter()
            .any(|(key, entry)| entry.is_live() && replica.keys.get(key) != Some(entry))
        {
            return Err(format!("{trace}replica has {:?}, not {:?}", replica.keys, node.keys));
        }
    }
    Ok(())
}

/// A request that creates a collection of 200 elements by repeating the arguments of
/// `bulk_template` after the key.
fn bulk_request(bulk_template: &str) -> Vec<Vec<u8>> {
    let words: Vec<&str> = bulk_template.split(' ').collect();
    let mut args: Vec<Vec<u8>> = words[..2].iter().map(|word| word.as_bytes().to_vec()).collect();
    for nth in 0..200 {
        let numbered = |word: &&str| word.replace('#', &nth.to_string()).into_bytes();
        args.extend(words[2..].iter().map(numbered));
    }
    args
}

fn check_family(bulk_template: &str, family: &[&str]) {
    for template in family {
        let name = template.split(' ').next().unwrap_or_default();
        assert!(table::lookup(name.as_bytes()).is_some(), "there is no {name}");
    }
    for seed in 0..scaled_case_count(150) {
        if let Err(mismatch) = check_sequence(bulk_template, family, seed) {
            panic!("seed {seed}:\n{mismatch}");
        }
    }
}

#[test]
fn string_commands_match_model() {
    check_family(
        "",
        &[
            "SET $key $value",
            "SET $key $value PX $ms",
            "SET $key $value KEEPTTL",
            "SET $key $value NX",
            "SET $key $value XX GET",
            "SETNX $key $value",
            "PSETEX $key $ms $value",
            "GETSET $key $value",
            "GETDEL $key",
            "GETEX $key PX $ms",
            "GETEX $key PERSIST",
            "APPEND $key $value",
            "STRLEN $key",
            "SETRANGE $key $offset $value",
            "GETRANGE $key $place $place",
            "INCR $key",
            "DECR $key",
            "INCRBY $key $int",
            "DECRBY $key $int",
            "INCRBYFLOAT $key $float",
            "MGET $key $key",
            "MSET $key $value $key $value",
            "MSETNX $key $value $key $value",
            "MSETEX 2 $key $value $key $value PX $ms",
            "MSETEX 2 $key $value $key $value XX KEEPTTL",
            "SET $key $value IFEQ $value",
            "SET $key $value IFNE $value GET",
            "DELEX $key IFNE $value",
            "DELIFEQ $key $value",
            "DIGEST $key",
        ],
    );
}

#[test]
fn hash_commands_match_model() {
    check_family(
        "HSET k m# value-of-some-length-#",
        &[
            "HSET $key $field $value",
            "HSET $key $field $value $field $value $field $value",
            "HMSET $key $field $value",
            "HSETNX $key $field $value",
            "HGET $key $field",
            "HMGET $key $field $field",
            "HGETALL $key",
            "HKEYS $key",
            "HVALS $key",
            "HLEN $key",
            "HSTRLEN $key $field",
            "HEXISTS $key $field",
            "HDEL $key $field",
            "HDEL $key $field $field $field",
            "HINCRBY $key $field $int",
            "HINCRBYFLOAT $key $field $float",
            "HRANDFIELD $key",
            "HRANDFIELD $key $count WITHVALUES",
            "HPEXPIRE $key $ms FIELDS 1 $field",
            "HPEXPIREAT $key $soon FIELDS 2 $field $field",
            "HPEXPIRE $key $ms GT FIELDS 1 $field",
            "HPTTL $key FIELDS 2 $field $field",
            "HPERSIST $key FIELDS 1 $field",
            "HSETEX $key PXAT $soon FIELDS 2 $field $value $field $value",
            "HSETEX $key KEEPTTL FIELDS 1 $field $value",
            "HSETEX $key FNX PX $ms FIELDS 1 $field $value",
            "HGETEX $key PXAT $soon FIELDS 2 $field $field",
            "HGETEX $key PERSIST FIELDS 2 $field $field",
            "HGETDEL $key FIELDS 2 $field $field",
        ],
    );
}

#[test]
fn set_commands_match_model() {
    check_family(
        "SADD k m#",
        &[
            "SADD $key $field",
            "SADD $key $field $field $field",
            "SREM $key $field",
            "SREM $key $field $field",
            "SISMEMBER $key $field",
            "SMISMEMBER $key $field $field",
            "SMEMBERS $key",
            "SCARD $key",
            "SPOP $key",
            "SPOP $key $count",
            "SRANDMEMBER $key",
            "SRANDMEMBER $key $count",
            "SMOVE $key $key $field",
            "SINTER $key $key",
            "SUNION $key $key",
            "SDIFF $key $key",
            "SINTERSTORE $key $key $key",
            "SUNIONSTORE $key $key $key",
            "SDIFFSTORE $key $key $key",
            "SINTERCARD 2 $key $key LIMIT $some",
        ],
    );
}

#[test]
fn sorted_set_commands_match_model() {
    check_family(
        "ZADD k # m#",
        &[
            "ZADD $key $score $field",
            "ZADD $key $score $field $score $field $score $field",
            "ZADD $key NX $score $field",
            "ZADD $key XX CH $score $field $score $field",
            "ZADD $key GT CH $score $field",
            "ZADD $key LT $score $field",
            "ZADD $key INCR $score $field",
            "ZINCRBY $key $score $field",
            "ZREM $key $field",
            "ZREM $key $field $field",
            "ZCARD $key",
            "ZSCORE $key $field",
            "ZMSCORE $key $field $field",
            "ZRANK $key $field",
            "ZREVRANK $key $field WITHSCORE",
            "ZCOUNT $key $bound $bound",
            "ZLEXCOUNT $key $lex $lex",
            "ZRANGE $key $place $place WITHSCORES",
            "ZRANGE $key $place $place REV",
            "ZRANGE $key $bound $bound BYSCORE LIMIT $count $place WITHSCORES",
            "ZRANGE $key $bound $bound BYSCORE REV",
            "ZRANGE $key $lex $lex BYLEX",
            "ZREVRANGEBYSCORE $key $bound $bound",
            "ZRANGESTORE $key $key $place $place",
            "ZREMRANGEBYRANK $key $place $place",
            "ZREMRANGEBYSCORE $key $bound $bound",
            "ZREMRANGEBYLEX $key $lex $lex",
            "ZPOPMIN $key",
            "ZPOPMAX $key $some",
            "ZMPOP 2 $key $key MIN COUNT $some",
            "ZRANDMEMBER $key $count WITHSCORES",
            "ZUNION 2 $key $key WITHSCORES",
            "ZINTER 2 $key $key AGGREGATE MAX WITHSCORES",
            "ZDIFF 2 $key $key WITHSCORES",
            "ZUNIONSTORE $key 2 $key $key WEIGHTS 2 0.5",
            "ZINTERSTORE $key 2 $key $key",
            "ZDIFFSTORE $key 2 $key $key",
            "ZINTERCARD 2 $key $key LIMIT $some",
        ],
    );
}

#[test]
fn geo_commands_match_model() {
    check_family(
        "GEOADD k 1.# 0.# m#",
        &[
            "GEOADD $key $degrees $degrees $field",
            "GEOADD $key CH $degrees $degrees $field $degrees $degrees $field",
            "GEOADD $key NX $degrees $degrees $field",
            "ZADD $key $score $field",
            "ZREM $key $field",
            "GEOPOS $key $field $field",
            "GEOHASH $key $field",
            "GEODIST $key $field $field km",
            "GEOSEARCH $key FROMLONLAT $degrees $degrees BYRADIUS $km km WITHDIST",
            "GEOSEARCH $key FROMMEMBER $field BYBOX $km $km km COUNT $some DESC WITHCOORD",
            "GEOSEARCHSTORE $key $key FROMLONLAT $degrees $degrees BYBOX $km $km km",
            "GEORADIUS $key $degrees $degrees $km km COUNT $some ANY STOREDIST $key",
            "GEORADIUSBYMEMBER $key $field $km km STORE $key",
        ],
    );
}

#[test]
fn list_commands_match_model() {
    check_family(
        "RPUSH k a-value-of-some-length-#",
        &[
            "LPUSH $key $value",
            "LPUSH $key $value $value $value",
            "RPUSH $key $value",
            "RPUSH $key $value $value",
            "LPUSHX $key $value",
            "RPUSHX $key $value $value",
            "LINSERT $key BEFORE $value $value",
            "LINSERT $key AFTER $value $value",
            "LSET $key $place $value",
            "LREM $key $place $value",
            "LREM $key 0 $value",
            "LTRIM $key $place $place",
            "LPOP $key",
            "RPOP $key",
            "LPOP $key $count",
            "RPOP $key $count",
            "LLEN $key",
            "LINDEX $key $place",
            "LRANGE $key $place $place",
            "LPOS $key $value",
            "LPOS $key $value RANK $place COUNT $count",
            "LMOVE $key $key $side $side",
            "RPOPLPUSH $key $key",
            "LMPOP 2 $key $key $side COUNT $some",
        ],
    );
}

#[test]
fn bitmap_and_hyperloglog_commands_match_model() {
    check_family(
        "",
        &[
            "SETBIT $key $offset $bit",
            "GETBIT $key $offset",
            "BITCOUNT $key",
            "BITCOUNT $key $place $place",
            "BITCOUNT $key $place $place BIT",
            "BITPOS $key $bit",
            "BITPOS $key $bit $place $place",
            "BITOP AND $key $key $key",
            "BITOP OR $key $key $key",
            "BITOP XOR $key $key $key",
            "BITOP NOT $key $key",
            "BITOP DIFF $key $key $key",
            "BITOP ONE $key $key $key $key",
            "BITFIELD $key SET u8 $offset $int INCRBY i5 $offset $some",
            "BITFIELD $key OVERFLOW SAT INCRBY u4 $offset $some GET u8 $offset",
            "BITFIELD_RO $key GET i8 $offset",
            "PFADD $key $field $value",
            "PFCOUNT $key",
            "PFCOUNT $key $key",
            "PFMERGE $key $key $key",
        ],
    );
}

#[test]
fn bloom_filter_commands_match_model() {
    check_family(
        "",
        &[
            "BF.RESERVE $key 0.001 2000",
            "BF.RESERVE $key 0.1 1 EXPANSION 900",
            "BF.RESERVE $key 0.1 2 NONSCALING",
            "BF.ADD $key $field",
            "BF.MADD $key $field $value",
            "BF.INSERT $key CAPACITY 1 ITEMS $field $value",
            "BF.MEXISTS $key $field $value",
            "BF.INFO $key",
            "SETBIT $key $offset $bit",
        ],
    );
}
