//! Recovery tests: written data is recovered, and problems with the data directory are reported.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::compaction::tests::compaction::{self as small, StoreFixture, write_large_values};
use crate::compaction::{CompactionHandle, CompactionStep, Compactor};
use crate::load::{Corruption, RecoveryProgress, RecoveryReport, recover, recover_with_threads};
use crate::log::disk::RealDisk;
use crate::log::frame::{self, FrameKind};
use crate::log::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, lane_dir, segment_name};
use crate::log::tests::sim_disk::SimDisk;
use crate::log::{Log, LogLayout, Options};
use crate::node_state::LastShutdown;
use crate::store::Store;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_ring::slot::vnode_capacity;
use kvorum_value::mutation::{Amount, Expire, Mutation};
use kvorum_value::view::KeyReader;

pub(crate) const LAYOUT: LogLayout = LogLayout { vnodes: 8, lanes: 2, cluster: 77 };
pub(crate) const SEED: HashSeed = HashSeed(7);
pub(super) const CRASHED: LastShutdown = LastShutdown { clean: false, machine_restarted: true };
pub(super) const KILLED: LastShutdown = LastShutdown { clean: false, machine_restarted: false };
pub(super) const CLEAN: LastShutdown = LastShutdown { clean: true, machine_restarted: false };

/// A store's content: the records of all keys, by vnode.
pub(crate) type State = BTreeMap<VnodeId, BTreeMap<Vec<u8>, Vec<u8>>>;

pub(super) fn state_of(store: &Store) -> State {
    let mut state = State::new();
    for vnode in (0..LAYOUT.vnodes).map(VnodeId) {
        store.read(vnode, UnixMs(0), |keys| {
            let cold = keys.records(
                |_| true,
                |key, record| {
                    state.entry(vnode).or_default().insert(key.to_vec(), record.to_vec());
                },
            );
            assert!(cold.is_empty());
        });
    }
    state
}

/// Creates a store that is the only replica of the vnodes from 4 on.
pub(crate) fn store(log: Option<&Arc<Log>>) -> Store {
    let store = match log {
        Some(log) => Store::with_log(LAYOUT.vnodes, SEED, Arc::clone(log)),
        None => Store::new(LAYOUT.vnodes, SEED),
    };
    (4..LAYOUT.vnodes).for_each(|vnode| store.set_only_replica(VnodeId(vnode), true));
    store
}

/// Applies change `number` of a sequence of puts, deletes and increments by two actors in all
/// vnodes.
pub(crate) fn change(store: &Store, number: u32) {
    change_in(store, VnodeId(number as u16 % LAYOUT.vnodes), number);
}

/// The same in a given vnode.
pub(super) fn change_in(store: &Store, vnode: VnodeId, number: u32) {
    let key = format!("key:{}", number / 8 % 5).into_bytes();
    let actor = Actor::new(NodeId(1 + (number / 16 % 2) as u16), Boot(1));
    let change = match number / 3 % 7 {
        0 | 4 => Mutation::Delete,
        1 | 5 => Mutation::Increment(Amount::Int(i128::from(number))),
        2 => Mutation::Expire(Some(UnixMs(1 << 40))),
        _ => {
            let value = number.to_string().into_bytes();
            Mutation::Put { value: Cow::Owned(value), expire: Expire::Clear }
        }
    };
    let now = UnixMs(1_000 + u64::from(number));
    store.write(vnode, now, |keys| {
        if number % 13 == 5 && !keys.is_only_replica() {
            // Simulate a completed hinted handoff.
            let state = keys.read().state_digest(&key);
            keys.drop_handed_off(&key, state, actor);
            return;
        }
        // An increment or a delete of a missing key may be rejected.
        let _ = keys.apply(&key, &change, actor, &mut BytesMut::new());
    });
}

pub(crate) fn open(dir: &Path, segment_size: u32) -> Arc<Log> {
    let options = Options { segment_size, fsync: FsyncPolicy::No };
    Log::open(Arc::new(RealDisk), dir.to_owned(), LAYOUT, options).unwrap()
}

pub(crate) fn recovered(log: &Arc<Log>, last_shutdown: LastShutdown) -> (Store, RecoveryReport) {
    let store = store(Some(log));
    // Several threads share a lane, and its corruption must be reported once.
    let report =
        recover_with_threads(5, log, &store, last_shutdown, &RecoveryProgress::default()).unwrap();
    (store, report)
}

fn segment_path(dir: &Path, lane: u16, number: u32) -> PathBuf {
    dir.join(lane_dir(lane)).join(segment_name(number))
}

/// Writes changes to a new log with small segments, and a few more after a restart, whose marks
/// declare the earlier ones durable. Returns the resulting state.
fn written(dir: &Path) -> State {
    let mut state = State::new();
    for numbers in [0..400, 400..416] {
        let log = open(dir, 1_000);
        let (store, report) = recovered(&log, CLEAN);
        log.start(report.hlc_max.max(Hlc::at(UnixMs(500)))).unwrap();
        numbers.for_each(|number| change(&store, number));
        log.close().unwrap();
        state = state_of(&store);
    }
    state
}

fn lane_vnodes(lane: u16) -> BTreeSet<VnodeId> {
    (lane..vnode_capacity(LAYOUT.vnodes)).step_by(LAYOUT.lanes.into()).map(VnodeId).collect()
}

#[test]
fn writes_are_recovered_across_restarts() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path().join("log");
    let mut expected = State::new();
    for start in 0..4 {
        let log = open(&dir, 1_000);
        let store = store(Some(&log));
        let progress = RecoveryProgress::default();
        let report =
            recover_with_threads(1 + start as usize, &log, &store, CLEAN, &progress).unwrap();
        assert_eq!(state_of(&store), expected, "start {start}");
        assert!(report.damaged.is_empty() && report.torn_tails.is_empty(), "{report:?}");
        let held: u64 = expected.values().map(|keys| keys.len() as u64).sum();
        assert_eq!(progress.keys.load(Ordering::Relaxed), held);
        let done = progress.bytes_done.load(Ordering::Relaxed);
        assert!(report.bytes - done <= 2 * 8, "{done} of {}", report.bytes);
        for vnode in (0..LAYOUT.vnodes).map(VnodeId) {
            assert!(report.hlc_max >= store.hlc(vnode));
        }
        store.finish_replay();
        log.start(report.hlc_max).unwrap();
        (start * 150..(start + 1) * 150).for_each(|number| change(&store, number));
        expected = state_of(&store);
        log.close().unwrap();
        assert!(log.segments(0).len() as u32 > 2 * start, "segments were rolled");
    }
}

#[test]
fn missing_segment_damages_its_lane() {
    let dir = tempfile::tempdir().unwrap();
    let before = written(dir.path());
    fs::remove_file(segment_path(dir.path(), 1, 3)).unwrap();
    for last_shutdown in [CLEAN, KILLED, CRASHED] {
        let (store, report) = recovered(&open(dir.path(), 1_000), last_shutdown);
        assert_eq!(report.damaged, lane_vnodes(1));
        let [damage] = &report.corruptions[..] else { panic!("{report:?}") };
        assert_eq!(
            (damage.lane, damage.segment, damage.corruption),
            (1, 3, Corruption::Missing(1))
        );
        assert!(report.torn_tails.is_empty());
        let after = state_of(&store);
        assert!(lane_vnodes(0).iter().all(|vnode| after.get(vnode) == before.get(vnode)));
    }
}

#[test]
fn missing_oldest_or_newest_segment_damages_its_lane() {
    for is_oldest in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        written(dir.path());
        let newest = open(dir.path(), 1_000).segments(1).last().unwrap().number;
        let lost = if is_oldest { 1 } else { newest };
        fs::remove_file(segment_path(dir.path(), 1, lost)).unwrap();
        for last_shutdown in [CLEAN, KILLED, CRASHED] {
            let (_, report) = recovered(&open(dir.path(), 1_000), last_shutdown);
            assert_eq!(report.damaged, lane_vnodes(1));
            let damage = report.corruptions.last().unwrap();
            assert_eq!((damage.segment, damage.corruption), (lost, Corruption::Missing(1)));
        }
    }
}

#[test]
fn corrupt_header_is_reported_and_frames_are_replayed() {
    let dir = tempfile::tempdir().unwrap();
    let before = written(dir.path());
    let path = segment_path(dir.path(), 0, 2);
    let mut bytes = fs::read(&path).unwrap();
    bytes[20] ^= 1;
    fs::write(&path, bytes).unwrap();
    let (store, report) = recovered(&open(dir.path(), 1_000), CRASHED);
    assert_eq!(report.damaged, lane_vnodes(0));
    assert_eq!(
        (report.corruptions[0].segment, report.corruptions[0].corruption),
        (2, Corruption::Header)
    );
    assert_eq!(state_of(&store), before);
}

#[test]
fn intact_frame_with_invalid_record_damages_its_vnode() {
    let dir = tempfile::tempdir().unwrap();
    let before = written(dir.path());
    let path = segment_path(dir.path(), 1, 4);
    let mut bytes = BytesMut::from(&fs::read(&path).unwrap()[..]);
    frame::append(&mut bytes, FrameKind::State, VnodeId(5), |out| out.extend_from_slice(b"\xFFno"));
    fs::write(&path, bytes).unwrap();
    let (store, report) = recovered(&open(dir.path(), 1_000), CLEAN);
    assert_eq!(report.damaged, BTreeSet::from([VnodeId(5)]));
    assert!(matches!(report.corruptions[0].corruption, Corruption::Record(_)), "{report:?}");
    assert_eq!(state_of(&store), before);
}

#[test]
fn moved_or_newer_format_segment_is_rejected() {
    let rejected = |change: &dyn Fn(&mut Vec<u8>)| {
        let dir = tempfile::tempdir().unwrap();
        written(dir.path());
        let path = segment_path(dir.path(), 0, 2);
        let mut bytes = fs::read(&path).unwrap();
        change(&mut bytes);
        fs::write(&path, bytes).unwrap();
        let options = Options { segment_size: 1_000, fsync: FsyncPolicy::No };
        let log = Log::open(Arc::new(RealDisk), dir.path().to_owned(), LAYOUT, options);
        let recovered =
            log.and_then(|log| recover(&log, &store(None), CRASHED, &RecoveryProgress::default()));
        recovered.unwrap_err().to_string()
    };
    let with_head = |change: &dyn Fn(&mut SegmentHeader)| {
        rejected(&|bytes: &mut Vec<u8>| {
            let mut head = SegmentHeader::decode(bytes).unwrap();
            change(&mut head);
            bytes[..SEGMENT_HEADER_SIZE].copy_from_slice(&head.encode());
        })
    };
    let moved = with_head(&|head| head.number = 9);
    assert!(moved.contains("2.seg") && moved.contains("segment 9: it was moved"), "{moved}");
    let cluster = with_head(&|head| head.cluster = 78);
    assert!(cluster.contains("cluster"), "{cluster}");
    let format = rejected(&|bytes: &mut Vec<u8>| {
        bytes[8] = 9;
        let crc = crc32fast::hash(&bytes[..SEGMENT_HEADER_SIZE - 4]);
        bytes[SEGMENT_HEADER_SIZE - 4..SEGMENT_HEADER_SIZE].copy_from_slice(&crc.to_le_bytes());
    });
    assert!(format.contains("format 9") && format.contains("reads formats up to 4"), "{format}");
}

#[test]
fn segment_with_partial_header_is_removed_and_number_reused() {
    for len in [1, SEGMENT_HEADER_SIZE - 1] {
        let dir = tempfile::tempdir().unwrap();
        let before = written(dir.path());
        let log = open(dir.path(), 1_000);
        let next = log.segments(0).last().unwrap().number + 1;
        drop(log);
        let path = segment_path(dir.path(), 0, next);
        fs::write(&path, vec![0; len]).unwrap();
        let log = open(dir.path(), 1_000);
        let (store, report) = recovered(&log, KILLED);
        assert_eq!(state_of(&store), before);
        assert!(report.damaged.is_empty() && !path.exists(), "{report:?}");
        assert_eq!((report.torn_tails[0].segment, report.torn_tails[0].bytes), (next, len as u64));
        log.start(report.hlc_max).unwrap();
        assert!(path.exists());
    }
}

#[test]
fn read_error_aborts_recovery_without_changes() {
    let disk = SimDisk::default();
    let options = Options { segment_size: 1_000, fsync: FsyncPolicy::No };
    let open = || Log::open(Arc::new(disk.clone()), "/log".into(), LAYOUT, options).unwrap();
    let log = open();
    log.start(Hlc(1)).unwrap();
    let written = store(Some(&log));
    (0..100).for_each(|number| change(&written, number));
    log.close().unwrap();
    let log = open();
    disk.fail_reads(true);
    let rejected = recover(&log, &store(None), CRASHED, &RecoveryProgress::default()).unwrap_err();
    assert!(rejected.to_string().starts_with("/log/lane-0"), "{rejected}");
    disk.fail_reads(false);
    assert_eq!(state_of(&recovered(&log, CLEAN).0), state_of(&written));
}

/// Data beyond the budget is not loaded: old segments are replayed from their key files, if
/// present, and the rest is spilled during replay.
#[test]
fn recovery_with_small_budget_leaves_old_values_cold() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), small::log_dir()).unwrap();
    write_large_values(&rig, 1, 400);
    rig.write_random_ops(2, 100);
    rig.log.roll().unwrap();
    rig.shared.set_key_files(true);
    while rig.compactor.step() != CompactionStep::Idle {}
    let (before, all) = (rig.state(), rig.store.used());
    drop(rig);
    disk.process_kill();
    let is_key_file = |path: &PathBuf| path.extension().is_some_and(|end| end == "hint");
    let key_files: Vec<PathBuf> = disk.paths().into_iter().filter(is_key_file).collect();
    assert!(key_files.len() > 10, "{}", key_files.len());
    let corrupted = disk.fork();
    key_files.iter().for_each(|key_file| corrupted.set_bytes(key_file, b"no key file"));
    for (disk, threads) in [(disk, 3), (corrupted, 1)] {
        let options = Options { segment_size: 1_500, fsync: FsyncPolicy::No };
        let log = Log::open(Arc::new(disk), small::log_dir().to_owned(), small::LAYOUT, options);
        let log = log.unwrap();
        let store = Store::with_log(small::LAYOUT.vnodes, small::SEED, Arc::clone(&log));
        store.set_only_replica(small::UNREPLICATED, true);
        let budget = all * 2 / 3;
        store.set_budget(budget as u64);
        let report =
            recover_with_threads(threads, &log, &store, KILLED, &RecoveryProgress::default())
                .unwrap();
        assert!(report.corruptions.is_empty() && report.torn_tails.is_empty(), "{report:?}");
        assert!(store.used() <= budget + 4_096, "{} of {budget}", store.used());
        let vnodes = (0..small::LAYOUT.vnodes).map(VnodeId);
        let cold: usize = vnodes.map(|vnode| store.counts(vnode).cold).sum();
        assert!(cold > 10, "{cold}");
        let (store, shared) = (Arc::new(store), CompactionHandle::new());
        let compactor = Compactor::new(log.clone(), store.clone(), shared.clone(), 1_500);
        assert_eq!(StoreFixture { log, store, shared, compactor }.state(), before);
    }
}
