//! Checks every command's key specs against the keys that its handler touches. Routing, locking and
//! ACL all rely on the specs, so a key that they miss is accessed unlocked and unchecked.
//!
//! Requests are drawn from each command's documented syntax, and half of them are then damaged.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

use fastrand::Rng;

use crate::key::database::KeyRewrite;
use crate::key::sort::pattern_option;
use crate::spec::docs::{Arg, ArgKind};
use crate::spec::flags::{Access, AccessFlags, Flag};
use crate::spec::{ExecKind, Spec};
use crate::table::{self, key_access::for_each_key};
use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_rdb::value::RdbValue;
use kvorum_rdb::{Dialect, payload};
use kvorum_resp::reply::Protocol;
use kvorum_ring::database::{Database, name_of};
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_value::entry::Entry;
use kvorum_value::view::{KeyReader, KeyView};

use super::model::{call_handler, split_args};

const NOW: UnixMs = UnixMs(1_790_000_000_000);
const REQUESTS_PER_COMMAND: usize = 1_500;

/// Stored data that no request contains.
const SECRET: &str = "secret";

/// The values that keys may have, each as the commands that build it.
const VALUES: &[&[&str]] = &[
    &["SET k secret EX 100"],
    &["SET k 1"],
    &["PFADD k secret"],
    &["RPUSH k secret 1 1"],
    &["SADD k secret 1"],
    &["HSET k 1 1 2 secret", "HEXPIRE k 100 FIELDS 1 1"],
    &["ZADD k 0 secret 1 1"],
    &[r#"JSON.SET k $ [["secret"],"secret",1,true]"#],
    &["GEOADD k 1 1 secret 1 1 1"],
    &[
        "XADD k 1 f secret",
        "XADD k 2 f secret",
        "XGROUP CREATE k 1 0",
        "XREADGROUP GROUP 1 1 COUNT 1 STREAMS k >",
    ],
];

/// As in Redis, a consumer needs only read access, although it moves its group.
const WRITES_WITH_READ_ACCESS: &[&str] = &["xreadgroup"];

/// As in Redis, these return the claimed entries to a user with only write access.
const READS_WITH_WRITE_ACCESS: &[&str] = &["xautoclaim", "xclaim"];

/// It writes only with a context token, which no random request has.
const NEEDS_TOKEN: &str = "kv.del";

/// A keyspace in which a random three quarters of all keys have one value. It records each access.
struct RecordingViews<'e> {
    value: &'e Entry,
    /// Decides which keys exist; `None` if all do.
    seed: Option<HashSeed>,
    touched: RefCell<BTreeSet<Vec<u8>>>,
}

impl RecordingViews<'_> {
    fn entry(&self, key: &[u8]) -> Option<&Entry> {
        self.touched.borrow_mut().insert(key.to_vec());
        self.seed.is_none_or(|seed| !seed.hash_key(key).is_multiple_of(4)).then_some(self.value)
    }
}

impl KeyReader for RecordingViews<'_> {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.entry(key)?.view(NOW)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.entry(key).cloned()
    }

    fn can_read_any_key(&self) -> bool {
        true
    }
}

/// What a request did.
#[derive(Default)]
struct Effects {
    touched: BTreeSet<Vec<u8>>,
    written: BTreeSet<Vec<u8>>,
    reply: Vec<u8>,
}

fn execute(spec: &Spec, args: &[&[u8]], value: &Entry, seed: HashSeed) -> Effects {
    let (handler, parts) = match spec.run {
        ExecKind::Slot(handler) => (handler, vec![args.to_vec()]),
        ExecKind::PerKey { stride, part, .. } if (args.len() - 1).is_multiple_of(stride) => {
            (part, args[1..].chunks(stride).map(|one| [&args[..1], one].concat()).collect())
        }
        _ => return Effects::default(),
    };
    let views = RecordingViews { value, seed: Some(seed), touched: RefCell::default() };
    let mut effects = Effects::default();
    for args in &parts {
        let (reply, mutations) = call_handler(&views, NOW, 0, Protocol::Resp2, handler, args);
        effects.reply.extend(reply);
        effects.written.extend(mutations.iter().map(|(key, _)| key.to_vec()));
    }
    effects.touched = &views.touched.into_inner() | &effects.written;
    effects
}

fn build_value(lines: &[&str]) -> Entry {
    let mut entry = Entry::new();
    for line in lines {
        let words = split_args(line);
        let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
        let Ok(ExecKind::Slot(handler)) = table::resolve(&args).map(|spec| spec.run) else {
            panic!("{line} is not a keyed command");
        };
        let views = RecordingViews { value: &entry, seed: None, touched: RefCell::default() };
        let (_, mutations) = call_handler(&views, NOW, 0, Protocol::Resp2, handler, &args);
        assert!(!mutations.is_empty(), "{line}");
        for (_, mutation) in mutations {
            let dot = Dot::new(entry.hlc_max().next(NOW), Actor(0));
            entry.apply(&mutation, dot, NOW).expect("room");
        }
    }
    entry
}

/// A random request that follows a command's documented syntax.
struct RandomRequest<'r> {
    rng: &'r mut Rng,
    /// How often each repeatable argument occurs.
    repeats: usize,
    has_key_count: bool,
    words: Vec<Vec<u8>>,
    /// The positions of the arguments that are documented as keys.
    keys: Vec<usize>,
}

impl<'r> RandomRequest<'r> {
    fn of(spec: &Spec, rng: &'r mut Rng) -> RandomRequest<'r> {
        let (repeats, words) = (rng.usize(1..=3), spec.name.split('|').map(Vec::from).collect());
        let mut request =
            RandomRequest { rng, repeats, has_key_count: false, words, keys: Vec::new() };
        spec.docs.args.iter().for_each(|arg| request.push(arg));
        request
    }

    fn push(&mut self, arg: &Arg) {
        let is_counted = arg.kind == ArgKind::Key && self.has_key_count;
        self.has_key_count |= arg.name == "numkeys";
        if arg.optional && !is_counted && self.rng.u8(..3) > 0 {
            return;
        }
        self.words.extend((!arg.token.is_empty()).then(|| arg.token.into()));
        for _ in 0..if arg.multiple { self.repeats } else { 1 } {
            match arg.kind {
                ArgKind::PureToken => {}
                ArgKind::Block => arg.args.iter().for_each(|inner| self.push(inner)),
                ArgKind::Oneof => {
                    let chosen = self.rng.choice(arg.args).expect("alternatives");
                    self.push(chosen);
                }
                ArgKind::Key => {
                    self.keys.push(self.words.len());
                    self.words.push(format!("key{}", self.keys.len()).into());
                }
                _ => {
                    let word = self.draw_word(arg);
                    self.words.push(word);
                }
            }
        }
    }

    fn draw_word(&mut self, arg: &Arg) -> Vec<u8> {
        let choices: &[&str] = match (arg.name, arg.kind) {
            ("numkeys" | "numfields" | "numids", _) => return self.repeats.to_string().into(),
            ("serialized-value", _) => {
                return payload::encode(&RdbValue::String(b"1".into()), Dialect::Redis);
            }
            ("path", _) => &["$", "$.*"],
            ("value", _) if self.words[0].starts_with(b"json.") => &["1", r#""1""#],
            ("encoding", _) => &["u8"],
            ("error_rate", _) => &["0.1", "1"],
            ("id", _) => &["1", "1", "3", ">"],
            ("last-id", _) => &["3"],
            ("min" | "max" | "start" | "end", ArgKind::String) => &["0", "1", "-", "+"],
            (_, ArgKind::Pattern) => &["*", "#", "weight:*"],
            _ => &["1", "1", "1", "0", "2", "-1"],
        };
        self.rng.choice(choices).expect("choices").as_bytes().to_vec()
    }

    /// Removes, repeats or replaces an argument, or cuts the request short. So a key may be spelled
    /// like an option, and a count may be wrong.
    fn damage(&mut self, name_len: usize) {
        if self.words.len() == name_len {
            return;
        }
        let [at, other] = [(); 2].map(|()| self.rng.usize(name_len..self.words.len()));
        let word = self.words[other].clone();
        match self.rng.u8(..4) {
            0 => _ = self.words.remove(at),
            1 => self.words.insert(at, word),
            2 => self.words[at] = word,
            _ => self.words.truncate(at),
        }
    }
}

fn keyed_specs() -> impl Iterator<Item = &'static Spec> {
    let all = table::specs().iter().flat_map(|spec| [spec].into_iter().chain(spec.subcommands));
    all.filter(|spec| spec.subcommands.is_empty() && !spec.flags.has(Flag::Pubsub))
}

/// The keys that ACL checks, with their accesses. It checks none if it cannot find all.
fn checked_keys<'a>(spec: &Spec, args: &[&'a [u8]]) -> Vec<(&'a [u8], AccessFlags)> {
    let mut keys = Vec::new();
    let found = for_each_key(spec, args, |at, accesses| keys.push((args[at], accesses)));
    found.map_or(Vec::new(), |()| keys)
}

/// Runs a request. `Err` says what its key specs have missed.
fn check_request(
    spec: &Spec,
    sent: &[&[u8]],
    value: &Entry,
    seed: HashSeed,
) -> Result<Effects, &'static str> {
    let placement = KeyPlacement::default();
    let Ok(rewrite) = KeyRewrite::for_request(spec, sent, Database::FIRST, 16, &placement) else {
        return Ok(Effects::default());
    };
    let (args, checked) = (rewrite.apply(sent), checked_keys(spec, sent));
    let effects = execute(spec, &args, value, seed);
    let locked: Vec<_> =
        spec.key_positions(&args).into_iter().flatten().map(|at| args[at]).collect();
    let needs_all_keys = spec.has_derived_keys() && pattern_option(sent).is_some();
    for key in &effects.touched {
        let is_written = effects.written.contains(key);
        let mut accesses = checked.iter().filter(|(name, _)| *name == name_of(key)).peekable();
        let writes = [Access::Update, Access::Insert, Access::Delete];
        if needs_all_keys && !is_written {
            continue;
        } else if !locked.contains(&&key[..]) {
            return Err("touches a key that is not locked");
        } else if accesses.peek().is_none() {
            return Err("touches a key that ACL does not check");
        } else if is_written
            && !WRITES_WITH_READ_ACCESS.contains(&spec.name)
            && !accesses.any(|(_, flags)| writes.into_iter().any(|one| flags.has(one)))
        {
            return Err("writes a key without write access");
        }
    }
    if memchr::memmem::find(&effects.reply, SECRET.as_bytes()).is_some()
        && !READS_WITH_WRITE_ACCESS.contains(&spec.name)
        && !checked.iter().any(|(_, flags)| flags.has(Access::Exposed))
    {
        return Err("returns data without read access");
    }
    Ok(effects)
}

#[test]
fn handlers_touch_only_the_keys_that_their_specs_declare() {
    let values: Vec<Entry> = VALUES.iter().map(|lines| build_value(lines)).collect();
    let (mut rng, mut faults) = (Rng::with_seed(1), BTreeMap::new());
    let has_handler =
        |spec: &&Spec| matches!(spec.run, ExecKind::Slot(_) | ExecKind::PerKey { .. });
    for spec in keyed_specs().filter(has_handler) {
        let (mut has_touched, mut has_written) = (false, false);
        for _ in 0..REQUESTS_PER_COMMAND {
            let (value, seed) = (rng.choice(&values).expect("values"), HashSeed(rng.u64(..)));
            let damages = rng.usize(..4).saturating_sub(1);
            let mut request = RandomRequest::of(spec, &mut rng);
            (0..damages).for_each(|_| request.damage(spec.name.split('|').count()));
            let args: Vec<&[u8]> = request.words.iter().map(Vec::as_slice).collect();
            if !spec.accepts_arg_count(args.len()) {
                continue;
            }
            match check_request(spec, &args, value, seed) {
                Ok(effects) => {
                    has_touched |= !effects.touched.is_empty();
                    has_written |= !effects.written.is_empty();
                }
                Err(fault) => {
                    faults.insert((spec.name, fault), args.join(&b' ').escape_ascii().to_string());
                }
            }
        }
        let can_write = spec.flags.has(Flag::Write);
        if spec.name != NEEDS_TOKEN && (!has_touched || has_written != can_write) {
            faults.insert((spec.name, "no request had the effect of its flags"), String::new());
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}

/// This also covers the commands without a handler function, such as EVAL and WATCH.
#[test]
fn documented_keys_are_those_that_the_specs_find() {
    let (mut rng, mut faults) = (Rng::with_seed(1), BTreeMap::new());
    for spec in keyed_specs() {
        for _ in 0..100 {
            let RandomRequest { words, keys, .. } = RandomRequest::of(spec, &mut rng);
            let args: Vec<&[u8]> = words.iter().map(Vec::as_slice).collect();
            let documented: Vec<_> = keys.iter().map(|&at| args[at]).collect();
            let found: Vec<_> = checked_keys(spec, &args).into_iter().map(|(key, _)| key).collect();
            if found != documented {
                faults.insert(spec.name, args.join(&b' ').escape_ascii().to_string());
            }
        }
    }
    assert!(faults.is_empty(), "{faults:#?}");
}
