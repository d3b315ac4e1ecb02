//! Differential test of the fast paths: two stores get the same requests, one through the fast
//! paths and one through the command functions.

use std::path::PathBuf;
use std::sync::Arc;

use bytes::BytesMut;
use fastrand::Rng;
use proptest::prelude::*;
use smallvec::SmallVec;

use kvorum_anti_entropy::merkle::BucketSet;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_command::spec::fast_path::{FastPath, reply_string};
use kvorum_command::spec::{CommandContext, ExecKind};
use kvorum_command::table::resolve;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_storage::log::tests::sim_disk::SimDisk;
use kvorum_storage::log::{CommitPoint, Log, LogLayout, Options};
use kvorum_storage::store::Store;
use kvorum_storage::store::vnode_write::VnodeWrite;
use kvorum_value::mutation::Mutation;
use kvorum_value::record::decode_with_seed;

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

/// The observable output of some requests.
struct Observed {
    reply: Reply,
    records: Vec<Vec<u8>>,
    /// How many took a fast path.
    fast_path_count: usize,
}

impl Observed {
    fn run(&mut self, keys: &mut VnodeWrite<'_>, args: &[&[u8]], actor: Actor, now: UnixMs) {
        let (ExecKind::Slot(run) | ExecKind::PerKey { part: run, .. }) = resolve(args).unwrap().run
        else {
            panic!("for a key")
        };
        let (mut changes, notifications, reply) =
            (SmallVec::new(), &mut Vec::new(), &mut self.reply);
        run(&mut CommandContext {
            args,
            now,
            random: 0,
            is_in_script: false,
            views: keys,
            reply,
            mutations: &mut changes,
            events: notifications,
        });
        for (key, change, _) in &changes {
            let mut record = BytesMut::new();
            keys.apply(key, change, actor, &mut record).unwrap();
            self.records.extend((!record.is_empty()).then(|| record.to_vec()));
        }
    }

    /// Returns whether the request took the fast path.
    fn try_fast_path(&mut self, keys: &mut VnodeWrite<'_>, args: &[&[u8]], actor: Actor) -> bool {
        let (spec, mut record) = (resolve(args).unwrap(), BytesMut::new());
        if let FastPath::Get = spec.fast_path {
            let string = keys.read().plain_string(args[1]);
            return string.map(|string| reply_string(&mut self.reply, string)).is_some();
        }
        let is_done = super::write_plain(keys, (spec, args), actor, &mut record, &mut self.reply);
        self.records.extend((!record.is_empty()).then(|| record.to_vec()));
        is_done
    }
}

fn open_store(is_sole: bool) -> Store {
    let layout = LogLayout { vnodes: 2, lanes: 1, cluster: 7 };
    let options = Options { segment_size: 4 << 20, fsync: FsyncPolicy::No };
    let log =
        Log::open(Arc::new(SimDisk::default()), PathBuf::from("/log"), layout, options).unwrap();
    log.start(Hlc::ZERO).unwrap();
    let store = Store::with_log(2, SEED, log);
    store.set_only_replica(VNODE, is_sole);
    store.set_single_node(is_sole);
    store
}

fn wal_bytes(store: &Store) -> Vec<u8> {
    let (log, mut commit) = (store.log().unwrap(), CommitPoint::default());
    log.extend_commit(VNODE, &mut commit);
    log.wait_committed_blocking(&commit).unwrap();
    let mut bytes = vec![0; log.lane_bytes(0) as usize];
    log.read_range(0, 1, 0, &mut bytes).unwrap();
    bytes
}

/// Compares both paths, and returns how many requests took a fast path.
fn compare(family: &[&str], is_sole: bool, protocol: Protocol, mut random: Rng) -> usize {
    let (fast, general, remote) = (open_store(is_sole), open_store(is_sole), Store::new(2, SEED));
    let (filling, mut taken) = (random.u64(15..60), 0);
    for round in 0..filling + 60 {
        let pattern = match random.u8(..25) {
            _ if round < filling => family[0],
            0 => RARE[random.usize(..RARE.len())],
            _ => family[random.usize(..family.len())],
        };
        let requests: Vec<_> =
            (0..random.u8(1..20)).map(|_| request(pattern, &mut random)).collect();
        let requests: Vec<Vec<&[u8]>> =
            requests.iter().map(|args| args.iter().map(Vec::as_slice).collect()).collect();
        let (actor, now) = (Actor(random.u32(1..3)), UnixMs(1_000 + round));
        let observe = |store: &Store, actor: Actor, uses_fast_path: bool| {
            let mut observed =
                Observed { reply: Reply::new(protocol), records: Vec::new(), fast_path_count: 0 };
            for args in &requests {
                store.write(VNODE, now, |keys| {
                    match uses_fast_path && observed.try_fast_path(keys, args, actor) {
                        true => observed.fast_path_count += 1,
                        false => observed.run(keys, args, actor, now),
                    }
                });
            }
            observed
        };
        if !is_sole && round > filling && random.u8(..12) == 0 {
            // Concurrent writes, some of which are lost in transit.
            for bytes in observe(&remote, Actor(9), false).records.iter().filter(|_| random.bool())
            {
                let (key, record) = decode_with_seed(bytes, SEED).unwrap();
                for store in [&fast, &general] {
                    _ = store.write(VNODE, now, |keys| keys.merge(key, &record, bytes));
                }
            }
        }
        let (one, other) = (observe(&fast, actor, true), observe(&general, actor, false));
        assert_eq!((one.reply.bytes, one.records), (other.reply.bytes, other.records), "{pattern}");
        let sums = |store: &Store| {
            (
                store.counts(VNODE),
                store.hlc(VNODE),
                store.memory(),
                store.tree(VNODE, |tree| tree.root()),
            )
        };
        assert_eq!(sums(&fast), sums(&general), "{pattern}");
        taken += one.fast_path_count;
    }
    assert_eq!(fast.recompute_tree(VNODE, BucketSet::ALL), 0, "the Merkle tree is up to date");
    let entry = |store: &Store| store.read(VNODE, UnixMs(0), |keys| keys.entry(KEY));
    assert!(entry(&fast) == entry(&general), "stored entries must match");
    assert!(wal_bytes(&fast) == wal_bytes(&general), "WAL contents must match");
    fast.set_only_replica(VNODE, true);
    let delete = |keys: &mut VnodeWrite<'_>| {
        keys.apply(KEY, &Mutation::Delete, Actor(1), &mut BytesMut::new())
    };
    fast.write(VNODE, UnixMs(2_000), delete).unwrap();
    assert_eq!((fast.memory(), fast.stored(|_| true)), (0, 0), "every change was accounted for");
    [fast, general].iter().for_each(|store| store.log().unwrap().close().unwrap());
    taken
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(ProptestConfig::default().cases / 4))]

    #[test]
    fn fast_path_matches_general_path(family in 0..FAMILIES.len(), is_sole: bool, resp3: bool, seed: u64) {
        let protocol = if resp3 { Protocol::Resp3 } else { Protocol::Resp2 };
        compare(FAMILIES[family], is_sole, protocol, Rng::with_seed(seed));
    }
}

#[test]
fn generated_requests_take_fast_paths() {
    for family in FAMILIES.iter().filter(|family| family[0].starts_with("SET")) {
        let taken = |seed| compare(family, true, Protocol::Resp2, Rng::with_seed(seed));
        assert!((0..3).map(taken).sum::<usize>() > 200, "{}", family[0]);
    }
}
