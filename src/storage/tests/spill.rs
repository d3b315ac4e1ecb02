//! Tests of the memory budget: which values are spilled, which stay, and that all remain readable.

use std::borrow::Cow;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;

use crate::compaction::fsync_recovery::FrameReader;
use crate::load::replay::KeyFrame;
use crate::log::disk::RealDisk;
use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use crate::log::segment::{SEGMENT_HEADER_SIZE, lane_dir, segment_name};
use crate::log::syncer::LostRange;
use crate::log::tests::sim_disk::SimDisk;
use crate::log::{Log, LogLayout, Options};
use crate::store::Store;
use crate::store::cold_read::{LoadOutcome, ReadMode, Tier};
use crate::store::eviction::EvictionLimit;
use crate::store::spill_backlog::SpillBacklog;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_value::mutation::{Amount, Expire, Mutation};
use kvorum_value::paging::PageStore;
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::{self, Record};
use kvorum_value::view::KeyReader;

const SEED: HashSeed = HashSeed(7);
pub(super) const NOW: UnixMs = UnixMs(1_000);
const VNODES: u16 = 16;
const ACTOR: Actor = Actor::new(NodeId(1), Boot(1));

fn open(dir: &Path) -> Arc<Log> {
    let layout = LogLayout { vnodes: VNODES, lanes: 2, cluster: 7 };
    let options = Options { segment_size: 1 << 20, fsync: FsyncPolicy::No };
    Log::open(Arc::new(RealDisk), dir.to_owned(), layout, options).unwrap()
}

pub(super) fn started_store(dir: &Path) -> Store {
    let log = open(dir);
    log.start(Hlc::ZERO).unwrap();
    Store::with_log(VNODES, SEED, log)
}

pub(super) fn name(number: usize) -> Vec<u8> {
    format!("key:{number}").into_bytes()
}

fn vnode_of(number: usize) -> VnodeId {
    VnodeId(number as u16 % VNODES)
}

/// Incompressible bytes, different for each number.
pub(super) fn value(number: usize, size: usize) -> Vec<u8> {
    let mut random = fastrand::Rng::with_seed(number as u64);
    (0..size).map(|_| random.u8(..)).collect()
}

pub(super) fn apply(store: &Store, vnode: VnodeId, key: &[u8], change: &Mutation<'_>) {
    store.write(vnode, NOW, |keys| {
        keys.apply(key, change, ACTOR, &mut BytesMut::new()).unwrap();
    });
}

pub(super) fn put(store: &Store, vnode: VnodeId, key: &[u8], value: &[u8]) {
    let change = Mutation::Put { value: Cow::Borrowed(value), expire: Expire::Clear };
    apply(store, vnode, key, &change);
}

pub(super) fn write_out(store: &Store) {
    let log = store.log().unwrap();
    let mut commit = crate::log::CommitPoint::default();
    (0..VNODES).for_each(|vnode| log.extend_commit(VnodeId(vnode), &mut commit));
    log.wait_committed_blocking(&commit).unwrap();
}

/// Reads as a session does: loads a cold key and retries. Also returns how often the key was cold.
fn get(store: &Store, vnode: VnodeId, key: &[u8]) -> (Option<Vec<u8>>, usize) {
    for cold in 0.. {
        let (found, missing) = store.read(vnode, NOW, |keys| {
            let found = keys.view(key).map(|view| view.string().unwrap().into_owned());
            (found, keys.missing())
        });
        if missing.is_empty() {
            if cold > 0 {
                store.spill_if_needed(NOW);
            }
            return (found, cold);
        }
        assert_eq!(missing[..], [key.to_vec()]);
        let loaded = store.load(vnode, key, NOW, ReadMode::Blocking);
        assert!(matches!(loaded, LoadOutcome::Done), "{loaded:?}");
    }
    unreachable!()
}

fn tier(store: &Store, number: usize) -> Tier {
    store.read(vnode_of(number), NOW, |keys| keys.tier(&name(number)))
}

fn recount(store: &Store) -> usize {
    let vnodes = (0..store.vnode_count()).map(|vnode| {
        let table = store.table_to_read(VnodeId(vnode));
        table.table().blocks().map(|block| block.footprint().bytes).sum::<usize>()
            + table.table().size()
    });
    let cached =
        store.pages.as_ref().map_or(0, |pages| pages.cached_bytes().load(Ordering::Relaxed));
    vnodes.sum::<usize>() + store.overflow.index_memory() + cached
}

/// Sweeps until there is nothing left to do.
fn sweep_until_idle(store: &Store) {
    (0..64).for_each(|_| store.spill_if_needed(NOW));
}

fn fill(store: &Store, numbers: Range<usize>, size: usize) {
    for number in numbers {
        put(store, vnode_of(number), &name(number), &value(number, size));
        if number % 16 == 0 {
            write_out(store);
            store.spill_if_needed(NOW);
        }
    }
    write_out(store);
    store.spill_if_needed(NOW);
}

#[test]
fn memory_stays_within_budget_and_all_keys_are_readable() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    let budget = 512 << 10;
    store.set_budget(budget);
    for number in 0..4_000 {
        put(&store, vnode_of(number), &name(number), &value(number, 200 + number % 800));
        if number % 32 == 0 {
            write_out(&store);
            store.spill_if_needed(NOW);
            let room = budget as usize + 32 * 1_280;
            assert!(store.used() <= room, "{} after {number}", store.used());
        }
    }
    write_out(&store);
    for number in 0..4_000 {
        let (found, _) = get(&store, vnode_of(number), &name(number));
        assert!(found == Some(value(number, 200 + number % 800)), "key {number}");
    }
    assert!(store.used() <= budget as usize && !store.is_full());
    assert_eq!(store.used(), recount(&store));
}

#[test]
fn spilling_keeps_up_with_a_single_hot_vnode() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(256 << 10);
    for number in 0..2_000 {
        put(&store, VnodeId(3), &name(number), &value(number, 400));
        if number % 32 == 0 {
            write_out(&store);
            store.spill_if_needed(NOW);
            assert!(store.used() <= (256 << 10) + 32 * 512, "{number}");
        }
    }
}

#[test]
fn store_is_full_while_stubs_exceed_budget() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(100 << 10);
    fill(&store, 0..3_000, 100);
    assert!(store.used() > 100 << 10, "stubs alone take more");
    assert!(store.is_full());
    // Reads still work, and add little memory.
    sweep_until_idle(&store);
    let before = store.used();
    assert_eq!(get(&store, vnode_of(5), &name(5)).0, Some(value(5, 100)));
    sweep_until_idle(&store);
    assert!(store.is_full() && store.used() <= before + (100 << 10) / 16);
    store.set_budget(1 << 20);
    assert!(!store.is_full());
    store.set_budget(100 << 10);
    assert!(store.is_full());
    for vnode in (0..VNODES).map(VnodeId) {
        store.set_only_replica(vnode, true);
        store.write(vnode, NOW, |keys| keys.clear_as_only_replica());
    }
    assert!(!store.is_full());
    assert_eq!((store.used(), recount(&store)), (0, 0));
}

/// Adds keys until the store is full; `each` writes the key with a given number. Returns the key
/// count, and the buckets swept per key.
fn fill_up(store: &Store, each: impl Fn(usize)) -> (usize, usize) {
    let mut number = 0;
    while store.has_capacity(NOW) {
        each(number);
        number += 1;
        assert!(number < 100_000, "{} bytes are used, and no end", store.used());
        if number.is_multiple_of(16) {
            write_out(store);
            store.spill_if_needed(NOW);
        }
        if number.is_multiple_of(1_024) {
            store.update_growth_reserve(NOW);
        }
    }
    (number, store.sweep.scanned.load(Ordering::Relaxed) / number)
}

/// Covers strings that are hardly larger than their stubs, tiny strings that cannot be spilled, and
/// tombstones.
#[test]
fn sweep_is_cheap_when_little_is_spillable() {
    // Too little to move keys out.
    let budget = 250 << 10;
    for (name_of, size) in [("long", 40), ("tiny", 1), ("gone", 40)] {
        let dir = tempfile::tempdir().unwrap();
        let store = started_store(dir.path());
        store.set_budget(budget);
        let (keys, scanned) = fill_up(&store, |number| {
            let (vnode, key) = (vnode_of(number), name(number));
            put(&store, vnode, &key, &value(number, size));
            if name_of == "gone" {
                apply(&store, vnode, &key, &Mutation::Delete);
            }
        });
        let used = store.used();
        assert!(scanned < 64, "{scanned} buckets for each of {keys} {name_of} keys");
        assert!(used as u64 > budget && used < 375 << 10, "full at {used} bytes of {name_of} keys");
        // Deletes without tombstones free memory at once.
        (0..VNODES).for_each(|vnode| store.set_only_replica(VnodeId(vnode), true));
        for number in 0..keys / 2 {
            apply(&store, vnode_of(number), &name(number), &Mutation::Delete);
        }
        assert!(store.has_capacity(NOW) || name_of == "gone");
    }
}

/// Otherwise the command that a value is loaded for would retry forever.
#[test]
fn loaded_value_stays_for_one_access_regardless_of_size() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(64 << 10);
    fill(&store, 0..1, 100 << 10);
    sweep_until_idle(&store);
    let (vnode, key) = (vnode_of(0), name(0));
    assert_eq!(tier(&store, 0), Tier::Cold);
    assert!(!store.can_hold(vnode, &key, NOW) && store.can_hold(vnode, b"other", NOW));
    assert!(matches!(store.load(vnode, &key, NOW, ReadMode::Blocking), LoadOutcome::Done));
    store.spill_if_needed(NOW);
    assert!(matches!(tier(&store, 0), Tier::Hot { .. }));
    assert!(!store.can_hold(vnode, &key, NOW) && !store.is_full());
    store.update_growth_reserve(NOW);
    sweep_until_idle(&store);
    assert_eq!(tier(&store, 0), Tier::Cold);
}

#[test]
fn store_without_log_is_full_over_budget() {
    let store = Store::new(VNODES, SEED);
    store.set_budget(1);
    put(&store, VnodeId(0), b"k", b"v");
    store.spill_if_needed(NOW);
    assert!(store.is_full());
    assert_eq!(get(&store, VnodeId(0), b"k").0.as_deref(), Some(&b"v"[..]));
}

/// Sixty-four keys are read constantly, while many others are written or read once.
#[test]
fn frequently_read_keys_stay_hot() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(160 << 10);
    fill(&store, 0..1_000, 400);
    let (mut reads, mut cold) = (0, 0);
    for round in 0..3_000 {
        let often = round % 64;
        reads += 1;
        cold += get(&store, vnode_of(often), &name(often)).1;
        let once = 64 + (round * 7) % 936;
        get(&store, vnode_of(once), &name(once));
        if round % 4 == 0 {
            fill(&store, once..once + 1, 400);
        }
    }
    assert!(cold * 20 < reads, "{cold} of {reads} reads were cold");
}

#[test]
fn overwrite_or_delete_of_cold_string_reads_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    let others = Actor::new(NodeId(2), Boot(1));
    store.set_budget(1);
    fill(&store, 0..64, 400);
    sweep_until_idle(&store);
    let put =
        |value: &'static [u8]| Mutation::Put { value: Cow::Borrowed(value), expire: Expire::Clear };
    let changes = [
        put(b"new"),
        Mutation::Delete,
        Mutation::Increment(Amount::Int(1)),
        Mutation::Expire(None),
    ];
    for number in 0..64 {
        assert_eq!(tier(&store, number), Tier::Cold);
        let (change, actor) = (&changes[number / 2 % 4], [ACTOR, others][number % 2]);
        store.write(vnode_of(number), NOW, |keys| {
            let (key, mut out) = (name(number), BytesMut::new());
            let blind = number / 2 % 4 < 2;
            assert_eq!(keys.needs_load(&key, change), !blind);
            if blind {
                keys.apply(&key, change, actor, &mut out).unwrap();
                assert!(!keys.needs_load(&key, change) && !out.is_empty());
            }
            assert!(keys.missing().is_empty());
        });
    }
    assert_eq!(get(&store, vnode_of(1), &name(1)).0.as_deref(), Some(&b"new"[..]));
    assert_eq!(get(&store, vnode_of(2), &name(2)).0, None);
}

#[test]
fn loading_unwritten_relocated_frame_blocks() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(1);
    fill(&store, 0..1, 400);
    sweep_until_idle(&store);
    let (vnode, key) = (vnode_of(0), name(0));
    let cold = store.read(vnode, NOW, |keys| keys.records(|_| true, |_, _| {}));
    let payload = store.fetch(vnode, &cold[0]).unwrap();
    let frame = KeyFrame::of(FrameKind::State, cold[0].position, &payload, |key| {
        store.seed().hash_key(key)
    })
    .unwrap();
    store.write(vnode, NOW, |keys| keys.relocate(&frame));
    assert!(matches!(store.load(vnode, &key, NOW, ReadMode::CachedOnly), LoadOutcome::WouldBlock));
    assert_eq!(tier(&store, 0), Tier::Cold);
    assert!(matches!(store.load(vnode, &key, NOW, ReadMode::Blocking), LoadOutcome::Done));
    assert_eq!(tier(&store, 0), Tier::Hot { visited: false });
    assert_eq!(get(&store, vnode, &key), (Some(value(0, 400)), 0));
}

fn segment(dir: &Path, lane: u16, number: u32) -> std::fs::File {
    let path = dir.join(lane_dir(lane)).join(segment_name(number));
    std::fs::OpenOptions::new().read(true).write(true).open(path).unwrap()
}

#[test]
fn corrupt_cold_value_is_an_error() {
    use std::os::unix::fs::FileExt;
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(1);
    fill(&store, 0..2, 400);
    sweep_until_idle(&store);
    let (vnode, key) = (vnode_of(0), name(0));
    let cold = store.read(vnode, NOW, |keys| keys.records(|_| true, |_, _| {}));
    let position = cold[0].position;
    let file = segment(dir.path(), 0, position.segment);
    file.write_all_at(b"?", u64::from(position.offset) + 100).unwrap();
    for mode in [ReadMode::CachedOnly, ReadMode::Blocking] {
        let LoadOutcome::Failed(error) = store.load(vnode, &key, NOW, mode) else { panic!() };
        assert_eq!(error.kind(), std::io::ErrorKind::InvalidData);
    }
    assert!(store.fetch(vnode, &cold[0]).is_err());
    assert_eq!(tier(&store, 0), Tier::Cold);
    // A write that does not need the old value repairs the key.
    put(&store, vnode, &key, b"new");
    assert_eq!(get(&store, vnode, &key).0.as_deref(), Some(&b"new"[..]));
    assert_eq!(get(&store, vnode_of(1), &name(1)).0, Some(value(1, 400)));
}

/// Visits every frame of the sealed segments.
fn each_frame(log: &Log, mut visit: impl FnMut(VnodeId, FrameKind, LogPosition, &[u8])) {
    for lane in 0..log.lanes() {
        for view in log.segments(lane) {
            let mut reader = FrameReader::new(log, lane, view.number, SEGMENT_HEADER_SIZE);
            while let Some((header, position, payload)) = reader.next_frame(u32::MAX) {
                visit(header.vnode, header.kind, position, payload);
            }
        }
    }
}

/// Writes a mix of plain strings, counters and keys with a TTL.
fn run_workload(store: &Store) {
    for round in 0..3 {
        for number in 0..300 {
            let (vnode, key) = (vnode_of(number), name(number));
            let change = match (number + round) % 5 {
                0 => Mutation::Increment(Amount::Int(number as i128)),
                1 => Mutation::Expire(Some(UnixMs(5_000 + number as u64))),
                2 if number % 7 == 0 => Mutation::Delete,
                _ => Mutation::Put {
                    value: Cow::Owned(number.to_string().repeat(30 * (number % 3)).into_bytes()),
                    expire: Expire::Clear,
                },
            };
            if store.write(vnode, NOW, |keys| keys.needs_load(&key, &change)) {
                let loaded = store.load(vnode, &key, NOW, ReadMode::Blocking);
                assert!(matches!(loaded, LoadOutcome::Done));
            }
            apply(store, vnode, &key, &change);
        }
        write_out(store);
        store.spill_if_needed(NOW);
    }
}

fn all_records(store: &Store) -> Vec<(Vec<u8>, Vec<u8>)> {
    let mut all = Vec::new();
    for vnode in (0..VNODES).map(VnodeId) {
        let cold = store.read(vnode, NOW, |keys| {
            keys.records(|_| true, |key, record| all.push((key.to_vec(), record.to_vec())))
        });
        for cold in cold {
            let record = store.fetch(vnode, &cold).unwrap();
            all.push((cold.key, record));
        }
    }
    all.sort();
    all
}

/// With little memory, values are spilled during replay, and Join frames load their cold base.
#[test]
fn replay_stays_within_budget() {
    let dir = tempfile::tempdir().unwrap();
    let wanted = {
        let store = started_store(dir.path());
        run_workload(&store);
        store.log().unwrap().close().unwrap();
        all_records(&store)
    };
    for stubs in [false, true] {
        let log = open(dir.path());
        let store = Store::with_log(VNODES, SEED, log.clone());
        store.set_budget(1);
        each_frame(&log, |vnode, kind, position, payload| {
            store.write(vnode, NOW, |keys| match record::decode(payload) {
                Ok((key, Record::Plain(plain))) if stubs && kind == FrameKind::State => {
                    let len = plain.value.bytes.len();
                    let value = kvorum_value::compressed::PackedBytes { bytes: &[], ..plain.value };
                    keys.replay_stub(position, key, &PlainString { value, ..plain }, len);
                }
                _ => keys.replay(kind, position, payload).unwrap(),
            });
            store.spill_if_needed(NOW);
        });
        let cold: usize = (0..VNODES).map(|vnode| store.counts(VnodeId(vnode)).cold).sum();
        assert!(cold > 100, "{cold} cold");
        assert_eq!(store.used(), recount(&store));
        // Entries with deltas could not be spilled before the log was started.
        log.start(Hlc::ZERO).unwrap();
        store.finish_replay();
        sweep_until_idle(&store);
        assert!(all_records(&store) == wanted);
    }
}

/// The frames of a lane's first segment, whether it is active or not.
fn first_frames(log: &Log, lane: usize) -> Vec<(VnodeId, FrameKind, LogPosition, Vec<u8>)> {
    let mut reader = FrameReader::new(log, lane, 1, SEGMENT_HEADER_SIZE);
    let mut frames = Vec::new();
    while let Some((header, position, payload)) = reader.next_frame(u32::MAX) {
        frames.push((header.vnode, header.kind, position, payload.to_vec()));
    }
    frames
}

/// If the lost range is unreadable, its keys are reappended from memory alone.
#[test]
fn unreadable_lost_range_is_reappended_from_memory() {
    for budget in [0, u64::MAX] {
        let dir = tempfile::tempdir().unwrap();
        let store = started_store(dir.path());
        store.set_budget(budget);
        run_workload(&store);
        let wanted = all_records(&store);
        let again = Store::new(VNODES, SEED);
        for lane in 0..2 {
            let log = store.log().unwrap();
            let before = first_frames(log, lane).len();
            // No frame starts there.
            let from = LogPosition { segment: 1, offset: SEGMENT_HEADER_SIZE as u32 + 1 };
            let upto = LogPosition { segment: 1, offset: u32::MAX };
            assert!(store.reappend(LostRange { lane, from, upto }));
            write_out(&store);
            let mut frames = first_frames(log, lane);
            frames.drain(1..before);
            for (vnode, kind, position, payload) in frames {
                again.write(vnode, NOW, |keys| keys.replay(kind, position, &payload).unwrap());
            }
        }
        assert!(all_records(&again) == wanted);
    }
}

/// An fsync fails and its writes are dropped; then the power fails.
#[test]
fn writes_lost_by_failed_sync_survive_power_cut() {
    for budget in [0, u64::MAX] {
        let disk = SimDisk::default();
        let layout = LogLayout { vnodes: VNODES, lanes: 2, cluster: 7 };
        let options = Options { segment_size: 1 << 14, fsync: FsyncPolicy::Everysec };
        let tick = std::time::Duration::from_millis(5);
        let open = |disk: &SimDisk| {
            Log::open_with_tick(Arc::new(disk.clone()), "/log".into(), layout, options, tick)
        };
        let log = open(&disk).unwrap();
        log.start(Hlc::ZERO).unwrap();
        let store = Arc::new(Store::with_log(VNODES, SEED, log.clone()));
        store.set_budget(budget);
        let weak = Arc::downgrade(&store);
        log.on_failed_sync(move |lost| {
            assert!(weak.upgrade().is_none_or(|store| store.reappend(lost)));
        });
        run_workload(&store);
        log.sync().unwrap();
        // Only the lost frames contain these writes.
        for (number, failures) in (0..60).zip([0, 1, 0, 2].into_iter().cycle()) {
            disk.fail_syncs(failures);
            let (vnode, key) = (vnode_of(number), name(number));
            match number % 3 {
                0 => put(&store, vnode, &key, &value(number, 90)),
                1 => apply(&store, vnode, &key, &Mutation::Delete),
                _ => apply(&store, vnode, &key, &Mutation::Increment(Amount::Int(1))),
            }
            write_out(&store);
            while log.sync().is_err() {}
        }
        assert!(log.health().failed_syncs > 20);
        let wanted = all_records(&store);
        let crashed = disk.fork();
        crashed.power_cut_prefix(0);
        let again = Store::new(VNODES, SEED);
        each_frame(&open(&crashed).unwrap(), |vnode, kind, position, payload| {
            again.write(vnode, NOW, |keys| keys.replay(kind, position, payload).unwrap());
        });
        assert!(all_records(&again) == wanted);
    }
}

/// Four threads increment counters while the sweep spills whatever it can.
#[test]
fn concurrent_increments_survive_spilling() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(1);
    let one = Mutation::Increment(Amount::Int(1));
    std::thread::scope(|scope| {
        for thread in 0..4u64 {
            let (store, one) = (&store, &one);
            scope.spawn(move || {
                let mut random = fastrand::Rng::with_seed(thread);
                for _ in 0..1_500 {
                    let number = random.usize(..48);
                    let (vnode, key) = (vnode_of(number), name(number));
                    if number >= 32 {
                        put(store, vnode, &key, &value(number, 300));
                    } else {
                        while !store.write(vnode, NOW, |keys| {
                            let lacks = keys.needs_load(&key, one);
                            if !lacks {
                                keys.apply(&key, one, ACTOR, &mut BytesMut::new()).unwrap();
                            }
                            !lacks
                        }) {
                            let loaded = store.load(vnode, &key, NOW, ReadMode::Blocking);
                            assert!(matches!(loaded, LoadOutcome::Done), "{loaded:?}");
                        }
                    }
                    if random.u8(..8) == 0 {
                        write_out(store);
                        store.spill_if_needed(NOW);
                    }
                    let read = 32 + random.usize(..16);
                    let found = get(store, vnode_of(read), &name(read)).0;
                    assert!(found.is_none_or(|found| found == value(read, 300)));
                }
            });
        }
    });
    write_out(&store);
    let mut raised: [usize; 32] = [0; 32];
    for thread in 0..4 {
        let mut random = fastrand::Rng::with_seed(thread);
        for _ in 0..1_500 {
            if let Some(count) = raised.get_mut(random.usize(..48)) {
                *count += 1;
            }
            random.u8(..8);
            random.usize(..16);
        }
    }
    for (number, count) in raised.into_iter().enumerate() {
        let found = get(&store, vnode_of(number), &name(number)).0;
        assert_eq!(found, Some(count.to_string().into_bytes()), "key {number}");
    }
    assert_eq!(store.used(), recount(&store));
}

/// All tables grow at about the same time, so the memory for it is reserved key by key.
#[test]
fn table_growth_is_reserved_in_advance() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    let mut greatest: f64 = 0.0;
    for number in 0..20_000 {
        put(&store, vnode_of(number), &name(number), b"v");
        if number % 64 > 0 || number < 2_000 {
            continue;
        }
        // Tables plus their reserve take what this many keys take after a growth step.
        store.set_budget(1 << 30);
        store.update_growth_reserve(NOW);
        let free = (1 << 30) - store.memory_limit() - (1 << 30) / 8;
        let ahead = (store.table_memory() + free) as f64 / number as f64;
        greatest = greatest.max(ahead);
        assert!(ahead < 24.0 && ahead > 10.0, "{ahead} bytes a key at {number} keys");
    }
    assert!(greatest > 13.0, "{greatest}");
}

#[test]
fn cache_spills_only_while_its_process_is_too_large() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    store.set_budget(256 << 20);
    let limit = EvictionLimit { memory: 256 << 20, spills: false, log_excess: 0 };
    store.set_eviction_limit(Some(limit));
    let limit_at = |megabytes: u64| {
        (0..500).for_each(|_| store.record_resident(megabytes << 20));
        store.memory_limit() >> 20
    };
    assert_eq!([305, 350, 300].map(limit_at), [272, 208, 272]);
}

/// Values from before the budget must be appended again, and the copies are in memory until a write.
#[test]
fn sweeps_append_a_limited_amount_between_two_writes() {
    let dir = tempfile::tempdir().unwrap();
    let layout = LogLayout { vnodes: VNODES, lanes: 1, cluster: 7 };
    let options = Options { segment_size: 128 << 20, fsync: FsyncPolicy::No };
    let tick = Duration::from_secs(3_600);
    let log =
        Log::open_with_tick(Arc::new(RealDisk), dir.path().into(), layout, options, tick).unwrap();
    log.start(Hlc::ZERO).unwrap();
    let store = Store::with_log(VNODES, SEED, log.clone());
    fill(&store, 0..1_500, 20_000);
    let before = log.appended(0);
    store.set_budget(4 << 20);
    sweep_until_idle(&store);
    write_out(&store);
    let appended = log.appended(0) - before;
    assert!((2 << 20..5 << 20).contains(&appended), "{appended}");
    for _ in 0..16 {
        store.update_growth_reserve(NOW);
        sweep_until_idle(&store);
        write_out(&store);
    }
    assert!(store.used() <= 4 << 20, "{}", store.used());
}

#[test]
fn eviction_is_urgent_only_well_above_the_limit_and_the_backlog() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    for nth in 0..1_000u32 {
        store.write(VnodeId(0), NOW, |keys| {
            keys.put_plain(&nth.to_le_bytes(), b"value", store.actor(), &mut BytesMut::new())
        });
    }
    let used = store.measure(false).memory;
    let is_urgent_at = |percent: usize| {
        let memory = used * percent / 100;
        store.set_eviction_limit(Some(EvictionLimit { memory, spills: false, log_excess: 0 }));
        store.is_eviction_urgent()
    };
    assert_eq!([99, 95].map(is_urgent_at), [false, true]);
    store.set_eviction_backlog(true);
    assert!(!is_urgent_at(50));
}

#[test]
fn store_of_a_group_keeps_spilling_within_one_entry() {
    let dir = tempfile::tempdir().unwrap();
    let layout = LogLayout { vnodes: VNODES, lanes: 1, cluster: 7 };
    let options = Options { segment_size: 128 << 20, fsync: FsyncPolicy::No };
    let tick = Duration::from_secs(3_600);
    let log =
        Log::open_with_tick(Arc::new(RealDisk), dir.path().into(), layout, options, tick).unwrap();
    log.enable_entries();
    log.start(Hlc::ZERO).unwrap();
    let store = Store::with_log(VNODES, SEED, log);
    fill(&store, 0..1_500, 20_000);
    store.set_budget(4 << 20);
    for _ in 0..200 {
        store.update_growth_reserve(NOW);
        store.spill_if_needed(NOW);
    }
    assert!(store.used() <= 10 << 20, "{}", store.used());
}

#[test]
fn excess_of_a_lowered_budget_is_spilled_in_steps_and_not_by_requests() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    (0..20_000)
        .for_each(|number| put(&store, vnode_of(number), &name(number), &value(number, 500)));
    store.set_budget(4 << 20);
    SpillBacklog::begin(&store);
    let take_scanned = || store.sweep.scanned.swap(0, Ordering::Relaxed);
    store.set_eviction_limit(Some(EvictionLimit { memory: 4 << 20, spills: false, log_excess: 0 }));
    assert!(!SpillBacklog::step(&store) && take_scanned() == 0, "a cache evicts first");
    store.set_eviction_limit(None);
    while SpillBacklog::step(&store) {
        assert!(take_scanned() <= 1_024);
        store.spill_if_needed(NOW);
        assert!(take_scanned() <= 1_024);
    }
    assert!(store.used() <= store.memory_limit(), "{}", store.used());
    assert_eq!(get(&store, vnode_of(7), &name(7)).0, Some(value(7, 500)));
}

#[test]
fn large_excess_becomes_a_backlog_without_a_request() {
    let dir = tempfile::tempdir().unwrap();
    let store = started_store(dir.path());
    (0..20_000)
        .for_each(|number| put(&store, vnode_of(number), &name(number), &value(number, 500)));
    store.set_budget(store.used() as u64);
    SpillBacklog::begin_if_excessive(&store);
    assert!(!SpillBacklog::step(&store), "requests spill a small excess");
    store.set_budget(4 << 20);
    SpillBacklog::begin_if_excessive(&store);
    while SpillBacklog::step(&store) {}
    assert!(store.used() <= store.memory_limit(), "{}", store.used());
}
