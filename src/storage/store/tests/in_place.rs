//! Differential tests: the paths that change a value in place against the general apply and merge.
//! Each replica has a twin that takes only the general path. Their blocks, records, accounting and
//! logs must be equal.

use std::cell::Cell;
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use fastrand::Rng;

use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::watermark::Watermark;
use kvorum_ring::database::Database;
use kvorum_value::mutation::{Amount, Edit, Expire, Mutation};
use kvorum_value::record::{decode_key, decode_with_seed, encode_full_state};
use kvorum_value::view::{KeyReader, ValueKind};

use crate::compaction::tests::compaction::{LAYOUT, NOW, SEED, log_dir};
use crate::log::frame::{HEADER_SIZE, frames_of};
use crate::log::position::LogPosition;
use crate::log::segment::{SEGMENT_HEADER_SIZE, lane_dir};
use crate::log::tests::sim_disk::SimDisk;
use crate::log::{Log, Options};
use crate::store::Store;
use crate::store::block::{Block, Encoding};
use crate::store::vnode_write::VnodeWrite;

const VNODE: VnodeId = VnodeId(1);

thread_local! {
    /// A coverage mark that the general path sets.
    pub(crate) static HAS_DECODED: Cell<bool> = const { Cell::new(false) };
}

/// The changes that were made in place: the operation, and the key's form before and after.
type Coverage = BTreeSet<[&'static str; 3]>;

fn form_of(keys: &VnodeWrite<'_>, key: &[u8]) -> &'static str {
    let block = keys.find(SEED.hash_key(key), key);
    match block.map(Block::encoding) {
        None => "missing",
        Some(Encoding::Plain(_)) => "plain",
        Some(Encoding::Large(_)) => "large",
        _ if block.and_then(Block::packed).is_some() => "collection",
        _ if keys.read().entry(key).unwrap().is_tombstone() => "tombstone",
        _ => "string",
    }
}

/// All that a write to `key` may change in memory.
fn state_of(keys: &VnodeWrite<'_>, key: &[u8]) -> String {
    let (vnode, mut bytes) = (&*keys.vnode, Vec::new());
    let block = keys.find(SEED.hash_key(key), key).map(|block| {
        match block.encoding() {
            Encoding::Entry(stored) => bytes.extend(stored),
            _ => encode_full_state(&mut bytes, key, &keys.read().entry(key).unwrap()),
        }
        (form_of(keys, key), block.position(), block.has_no_deltas(), block.footprint())
    });
    let counts = (vnode.key_count, vnode.first_database(), &vnode.other_databases);
    let sizes = (vnode.stored, vnode.blocks, keys.store.eviction.tombstone_bytes());
    // The general replay takes a large entry out and puts it back, which indexes it again.
    let indexes = (vnode.hlc, (keys.now > UnixMs(0)).then_some((&vnode.gc, &vnode.expiry_index)));
    format!("{block:?} {counts:?} {sizes:?} {indexes:?} {}", bytes.escape_ascii())
}

/// A replica and its twin.
struct Twins([(Store, SimDisk); 2]);

impl Twins {
    fn new(is_only_replica: bool, is_single_node: bool) -> Twins {
        Twins([(); 2].map(|()| {
            let disk = SimDisk::default();
            let options = Options { segment_size: 1 << 20, fsync: FsyncPolicy::No };
            // A tick would append a frame at an arbitrary position.
            let (shared, tick) = (Arc::new(disk.clone()), Duration::from_secs(3_600));
            let log = Log::open_with_tick(shared, log_dir().into(), LAYOUT, options, tick).unwrap();
            let store = Store::with_log(LAYOUT.vnodes, SEED, log.clone());
            log.start(Hlc::ZERO).unwrap();
            store.set_only_replica(VNODE, is_only_replica);
            store.set_single_node(is_single_node);
            (store, disk)
        }))
    }

    /// Runs `act` on both, and compares them.
    fn run<T>(
        &self,
        (operation, key, now): (&'static str, &[u8], UnixMs),
        coverage: &mut Coverage,
        act: impl Fn(&mut VnodeWrite<'_>) -> T,
    ) -> [T; 2] {
        let [fast, general] = self.0.each_ref().map(|(store, _)| store);
        let (ours, state, change) = fast.write(VNODE, now, |keys| {
            let before = form_of(keys, key);
            HAS_DECODED.set(false);
            (act(keys), state_of(keys, key), [operation, before, form_of(keys, key)])
        });
        let is_in_place = !HAS_DECODED.replace(false);
        let (theirs, expected) = general.write(VNODE, now, |keys| {
            // Nothing is changed in place while any key of the vnode is rewritten.
            keys.begin_capture(b"another key").unwrap();
            (act(keys), state_of(keys, key))
        });
        coverage.extend((is_in_place && HAS_DECODED.get()).then_some(change));
        assert_eq!(state, expected, "{change:?}");
        assert_eq!(fast.tree(VNODE, |it| it.root()), general.tree(VNODE, |it| it.root()));
        [ours, theirs]
    }

    /// Replays their log into `others`.
    fn replay_into(&self, others: &Twins, coverage: &mut Coverage) {
        let (store, disk) = &self.0[0];
        let lane = lane_dir(store.log().unwrap().lane(VNODE) as u16);
        let segments = disk.paths().into_iter().filter(|it| it.parent().unwrap().ends_with(&lane));
        let bytes = disk.bytes(&segments.min().unwrap()).unwrap();
        for (offset, header, frame) in frames_of(&bytes[SEGMENT_HEADER_SIZE..]) {
            let (position, payload) = (LogPosition { segment: 1, offset }, &frame[HEADER_SIZE..]);
            let key = decode_key(payload).unwrap_or(payload);
            others.run(("replay", key, UnixMs(0)), coverage, |keys| {
                keys.replay(header.kind, position, payload).unwrap()
            });
        }
    }

    fn assert_same_logs(&self) {
        let [ours, theirs] = self.0.each_ref().map(|(store, disk)| {
            store.log().unwrap().close().unwrap();
            disk.paths().iter().map(|path| disk.bytes(path)).collect::<Vec<_>>()
        });
        assert!(ours == theirs);
    }
}

/// A write that a command could make to a key that is mostly of the type `usual`.
pub(super) fn random_mutation(
    keys: &VnodeWrite<'_>,
    key: &[u8],
    (usual, size): (ValueKind, usize),
    rng: &mut Rng,
) -> Mutation<'static> {
    let view = keys.view(key);
    let created = if rng.u8(..10) == 0 { ValueKind::ALL[rng.usize(..5)] } else { usual };
    let kind = view.as_ref().map_or(created, |view| view.kind);
    let len = view
        .filter(|_| kind != ValueKind::String)
        .map_or(0, |view| view.collection(kind).unwrap().len());
    let expire_at = rng.bool().then(|| UnixMs(keys.now.0 + rng.u64(..200)));
    let value: Vec<u8> = (0..rng.usize(..size)).map(|_| rng.u8(b'0'..=b'9')).collect();
    let name = vec![rng.u8(..2 + (size / 200) as u8)];
    let amount = if rng.bool() { Amount::Int(rng.i16(..).into()) } else { Amount::Float(0.5, 0.0) };
    let edit = match (kind, rng.u8(..20)) {
        (_, 0) | (ValueKind::String, 3..6) => return Mutation::Delete,
        (_, 1..3) => return Mutation::Expire(expire_at),
        (ValueKind::String, 6..9) => {
            let expire = expire_at.map_or(Expire::Keep, Expire::At);
            return Mutation::Put { value: value.into(), expire };
        }
        (ValueKind::String, _) => return Mutation::Increment(amount),
        (ValueKind::List, 3..10) if len > 0 => {
            Edit::RemoveRange { index: rng.usize(..len), count: 1 }
        }
        (ValueKind::List, 10..15) => Edit::PushLeft(value.into()),
        (ValueKind::List, _) => Edit::PushRight(value.into()),
        (_, 3..10) if len > 0 => Edit::Remove { name: name.into() },
        (ValueKind::Hash, 10) => Edit::Set { name: name.into(), value: value.into(), expire_at },
        (ValueKind::Hash, 11) if len == 0 => {
            return Mutation::edit(kind, [0, 1].map(|nth| Edit::field(vec![nth], value.clone())));
        }
        (ValueKind::Hash, _) => Edit::field(name, value),
        (ValueKind::Zset, _) => Edit::score(name, rng.f64()),
        _ => Edit::member(name),
    };
    Mutation::edit_one(kind, edit)
}

/// Replicas write, flush and collect garbage. Their records arrive late, twice or never.
fn compare(seed: u64, coverage: &mut Coverage) {
    let rng = &mut Rng::with_seed(seed);
    let replicas = match seed % 8 {
        0 => vec![Twins::new(true, rng.bool())],
        _ => (0..3).map(|_| Twins::new(false, false)).collect(),
    };
    let shape =
        (ValueKind::ALL[[0, 0, 1, 1, 2, 2, 3, 4][rng.usize(..8)]], [9, 9, 1_500][rng.usize(..3)]);
    let (fault_odds, mut author) = ([8, 40, 400][rng.usize(..3)], 0);
    let mut in_flight = VecDeque::new();
    for now in (NOW.0..NOW.0 + 300).map(UnixMs) {
        if rng.u16(..fault_odds) == 0 {
            author = rng.usize(..replicas.len());
        }
        let (actor, key) = (Actor((author as u32 + 1) << 16), &Database(rng.u8(..2)).stored(b"k"));
        let (is_flush, choices) = (replicas.len() > 1 && rng.u8(..) == 0, rng.fork());
        let [record, expected] = replicas[author].run(("apply", key, now), coverage, |keys| {
            let mut out = BytesMut::new();
            let mutation = random_mutation(keys, key, shape, &mut choices.clone());
            match is_flush {
                true => _ = keys.clear_database(None, actor, &mut out),
                false => _ = keys.apply(key, &mutation, actor, &mut out).unwrap(),
            }
            out
        });
        assert_eq!(record, expected);
        let peers = (0..replicas.len()).filter(|peer| *peer != author && !record.is_empty());
        in_flight.extend(peers.map(|peer| (peer, record.clone())));

        for _ in 0..in_flight.len() {
            let (peer, bytes) = in_flight.pop_front().unwrap();
            let fault = rng.u16(..2 * fault_odds);
            if fault > 2 {
                let (key, record) = decode_with_seed(&bytes, SEED).unwrap();
                let [ours, theirs] = replicas[peer].run(("merge", key, now), coverage, |keys| {
                    keys.merge_with_watermark(key, &record, &bytes, &Watermark::NONE)
                });
                assert_eq!(ours, theirs);
            }
            if (1..6).contains(&fault) {
                in_flight.insert(rng.usize(..=in_flight.len()), (peer, bytes));
            }
        }
        if rng.u8(..15) == 0 {
            let at = Hlc::at(UnixMs(now.0 + 1 - rng.u64(..8)));
            let common = if rng.bool() { at } else { Hlc::ZERO };
            replicas[rng.usize(..replicas.len())].run(("purge", key, now), coverage, |keys| {
                keys.raise_watermark(Watermark::new(common, [Dot::new(at, actor)]));
                keys.purge_tombstones()
            });
        }
    }
    replicas.iter().for_each(Twins::assert_same_logs);
    replicas[0].replay_into(&Twins::new(replicas.len() == 1, rng.bool()), coverage);
}

#[test]
fn changes_in_place_equal_those_of_the_general_path() {
    let mut coverage = Coverage::new();
    for seed in 0..64 {
        println!("seed {seed}");
        compare(seed, &mut coverage);
    }
    let transitions = [
        ("missing", &["collection", "string", "tombstone"][..]),
        ("tombstone", &["collection", "string", "plain", "tombstone"]),
        ("collection", &["collection", "tombstone"]),
        ("string", &["string", "tombstone"]),
        ("plain", &["tombstone"]),
        ("large", &["large", "collection"]),
    ];
    for (before, results) in transitions {
        for change in results.iter().flat_map(|to| ["apply", "merge"].map(|by| [by, before, to])) {
            assert!(coverage.contains(&change), "{change:?} was never made in place");
        }
    }
    assert!(coverage.contains(&["apply", "collection", "missing"]));
    for form in ["collection", "string", "large"] {
        assert!(coverage.contains(&["replay", form, form]), "{form}");
    }
}
