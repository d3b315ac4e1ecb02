//! A shortcut does exactly what the command's function does: two stores get the same requests, each by one way.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use fastrand::Rng;
use proptest::prelude::*;
use smallvec::SmallVec;

use crate::base::fsync::Fsync;
use crate::base::hash::HashSeed;
use crate::base::id::{Actor, VnodeId};
use crate::base::time::{Hlc, UnixMs};
use crate::command::row::shortcut::{Shortcut, answer_step, answer_string};
use crate::command::row::spec::{Call, Run};
use crate::command::table::resolve;
use crate::resp::reply::{Protocol, Reply};
use crate::storage::log::sim_disk::SimDisk;
use crate::storage::log::{Commit, Layout, Log, Options};
use crate::storage::store::Store;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::record::decode_by;

const SEED: HashSeed = HashSeed(7);
const VNODE: VnodeId = VnodeId(1);
const KEY: &[u8] = b"k";

/// Requests by type; the first fills the key. `@` is a name, `$` a value, `#` a score.
const FAMILIES: [&[&str]; 6] = [
    &["HSET k @ $", "HSET k @ # @ $", "HINCRBY k @ 1", "HDEL k @", "HSET k @ $"],
    &["SADD k @", "SADD k @ @", "SREM k @"],
    &["ZADD k # @", "ZPOPMIN k", "ZPOPMAX k", "ZINCRBY k 1 @", "ZADD k NX # @", "ZADD k # @"],
    &["RPUSH k $", "LPUSH k $", "LPOP k", "RPOP k", "LPUSH k $ $", "LSET k 0 $", "RPOP k 2"],
    &["SET k $", "MSET k $", "SET k $ PX 5", "INCR k", "DEL k", "APPEND k $", "GET k", "MGET k"],
    &["SET k #", "INCR k", "DECR k", "INCRBY k #", "DECRBY k #", "GET k", "DEL k", "SET k # PX 5"],
];
const RARE: [&str; 6] =
    ["PEXPIRE k 40", "HPEXPIRE k 3 FIELDS 1 @", "LPOP k", "SADD k @", "ZPOPMIN k 1", "SET k $"];

fn request(pattern: &str, random: &mut Rng) -> Vec<Vec<u8>> {
    let word = |word: &str| match (word, random.u8(..16)) {
        ("@", 0) => "long".repeat(random.usize(..70)),
        ("@", _) => format!("name {}", random.u16(..700)),
        ("$", 0) => "packs".repeat(random.usize(..200)),
        ("$", _) => (0..random.u8(..40)).map(|_| random.alphanumeric()).collect(),
        ("#", 0) => ["-0", "inf", "-inf", "nan", "NX", "1e-3"][random.usize(..6)].to_owned(),
        ("#", 1) => [i64::MIN, i64::MAX][random.usize(..2)].to_string(),
        ("#", _) => random.i8(-3..4).to_string(),
        _ => word.to_owned(),
    };
    pattern.split(' ').map(word).map(String::into_bytes).collect()
}

/// What others get of some requests.
struct Heard {
    reply: Reply,
    records: Vec<Vec<u8>>,
    /// How many took a shortcut.
    short: usize,
}

impl Heard {
    fn run(&mut self, keys: &mut VnodeWrite<'_>, args: &[&[u8]], actor: Actor, now: UnixMs) {
        let (Run::Slot(run) | Run::Each { part: run, .. }) = resolve(args).unwrap().run else {
            panic!("for a key")
        };
        let (mut changes, told, reply) = (SmallVec::new(), &mut Vec::new(), &mut self.reply);
        run(&mut Call { args, now, random: 0, views: keys, reply, changes: &mut changes, told });
        for (key, change, _) in &changes {
            let mut record = BytesMut::new();
            keys.apply(key, change, actor, &mut record).unwrap();
            self.records.extend((!record.is_empty()).then(|| record.to_vec()));
        }
    }

    /// So many took it.
    fn cut_short(&mut self, keys: &mut VnodeWrite<'_>, row: &[Vec<&[u8]>], actor: Actor) -> usize {
        let mut records = BytesMut::new();
        match (resolve(&row[0]).unwrap().shortcut, &row[0][..]) {
            (Shortcut::Put, [_, key, value]) if keys.put_plain(key, value, actor, &mut records) => {
                self.records.extend((!records.is_empty()).then(|| records.to_vec()));
                self.reply.ok();
                1
            }
            (Shortcut::Get, [_, key]) => {
                let string = keys.read().plain_string(key);
                string.map(|string| answer_string(&mut self.reply, string)).iter().len()
            }
            (Shortcut::Count(amount_of), args) => {
                let sum =
                    amount_of(args).and_then(|by| keys.count_sole(KEY, by, actor, &mut records));
                sum.map(|sum| self.reply.integer(sum)).iter().len()
            }
            (Shortcut::Step(step_of), _) => {
                let steps: Vec<_> = row.iter().map_while(|args| step_of(args)).collect();
                let (taken, ends) = keys.take_steps(KEY, &steps, actor, &mut records, |stepped| {
                    answer_step(&mut self.reply, stepped);
                    // Now and then the replies are enough.
                    !self.reply.bytes.len().is_multiple_of(11)
                });
                let starts = std::iter::once(&0).chain(&ends);
                self.records
                    .extend(starts.zip(&ends).map(|(&from, &to)| records[from..to].to_vec()));
                taken
            }
            _ => 0,
        }
    }
}

fn begun(is_sole: bool) -> Store {
    let layout = Layout { vnodes: 2, lanes: 1, cluster: 7 };
    let options = Options { segment_size: 4 << 20, fsync: Fsync::No };
    let log =
        Log::open(Arc::new(SimDisk::default()), PathBuf::from("/log"), layout, options).unwrap();
    log.begin(Hlc::ZERO).unwrap();
    let store = Store::with_log(2, SEED, log);
    store.set_sole(VNODE, is_sole);
    store.set_only(is_sole);
    store
}

fn logged(store: &Store) -> Vec<u8> {
    let (log, mut commit) = (store.log().unwrap(), Commit::default());
    log.note(VNODE, &mut commit);
    log.hold_blocking(&commit).unwrap();
    let mut bytes = vec![0; log.lane_bytes(0) as usize];
    log.read_range(0, 1, 0, &mut bytes).unwrap();
    bytes
}

/// How many requests took a shortcut.
fn compare(family: &[&str], is_sole: bool, protocol: Protocol, mut random: Rng) -> usize {
    let (short, long, afar) = (begun(is_sole), begun(is_sole), Store::new(2, SEED));
    let (filling, mut taken) = (random.u64(15..60), 0);
    for turn in 0..filling + 60 {
        let pattern = match random.u8(..25) {
            _ if turn < filling => family[0],
            0 => RARE[random.usize(..RARE.len())],
            _ => family[random.usize(..family.len())],
        };
        let row: Vec<_> = (0..random.u8(1..20)).map(|_| request(pattern, &mut random)).collect();
        let row: Vec<Vec<&[u8]>> =
            row.iter().map(|args| args.iter().map(Vec::as_slice).collect()).collect();
        let (actor, now) = (Actor(random.u32(1..3)), UnixMs(1_000 + turn));
        let hear = |store: &Store, actor: Actor, cuts: bool| {
            let mut heard = Heard { reply: Reply::new(protocol), records: Vec::new(), short: 0 };
            let mut left = &row[..];
            while let [args, ..] = left {
                store.write(VNODE, now, |keys| {
                    let taken = if cuts { heard.cut_short(keys, left, actor) } else { 0 };
                    if taken == 0 {
                        heard.run(keys, args, actor, now);
                    }
                    heard.short += taken;
                    left = &left[taken.max(1)..];
                });
            }
            heard
        };
        if !is_sole && turn > filling && random.u8(..12) == 0 {
            // Concurrent writes, some of which are lost on their way.
            for bytes in hear(&afar, Actor(9), false).records.iter().filter(|_| random.bool()) {
                let (key, record) = decode_by(bytes, SEED).unwrap();
                for store in [&short, &long] {
                    _ = store.write(VNODE, now, |keys| keys.merge(key, &record, bytes));
                }
            }
        }
        let (one, other) = (hear(&short, actor, true), hear(&long, actor, false));
        assert_eq!((one.reply.bytes, one.records), (other.reply.bytes, other.records), "{pattern}");
        let sums = |store: &Store| {
            (
                store.counts(VNODE),
                store.hlc(VNODE),
                store.memory(),
                store.tree(VNODE, |tree| tree.root()),
            )
        };
        assert_eq!(sums(&short), sums(&long), "{pattern}");
        taken += one.short;
    }
    let entry = |store: &Store| store.read(VNODE, UnixMs(0), |keys| keys.entry(KEY));
    assert!(entry(&short) == entry(&long), "the same is held");
    assert!(logged(&short) == logged(&long), "the same is logged");
    [short, long].iter().for_each(|store| store.log().unwrap().close().unwrap());
    taken
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]

    #[test]
    fn nobody_can_tell_a_shortcut(family in 0..FAMILIES.len(), is_sole: bool, resp3: bool, seed: u64) {
        let protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        compare(FAMILIES[family], is_sole, protocol, Rng::with_seed(seed));
    }
}

#[test]
fn shortcuts_are_taken() {
    for family in FAMILIES {
        let taken = |seed| compare(family, true, Protocol::Resp2, Rng::with_seed(seed));
        assert!((0..3).map(taken).sum::<usize>() > 200, "{}", family[0]);
    }
}
