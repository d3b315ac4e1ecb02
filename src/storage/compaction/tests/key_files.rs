//! Tests of writing key files in the background and recovering from them.

use std::path::Path;
use std::sync::Arc;

use proptest::prelude::*;

use crate::load::key_file::{KeyFile, RowContent, key_file_name};
use crate::log::disk::Disk;
use crate::log::position::LogPosition;
use crate::log::scan::ScanItem;
use crate::log::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, lane_dir, segment_name};
use crate::log::tests::sim_disk::SimDisk;
use crate::log::{Log, Options};
use crate::scrub::LogScrub;
use crate::store::Store;
use crate::store::cold_read::{LoadOutcome, ReadMode};
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::id::VnodeId;

use super::compaction::{
    LAYOUT, NOW, SEED, StoreFixture, UNREPLICATED, log_dir, write_large_values,
};
use crate::compaction::CompactionStep;
use crate::compaction::key_files::scan;

fn key_file_of(log: &Log, lane: usize, number: u32, len: u64) -> Option<KeyFile> {
    let mut head = [0; SEGMENT_HEADER_SIZE];
    log.read_range(lane, number, 0, &mut head).unwrap();
    let path = log_dir().join(lane_dir(lane as u16)).join(key_file_name(number));
    KeyFile::read(&**log.disk(), &path, &SegmentHeader::decode(&head).unwrap(), len as u32)
}

/// Rebuilds the store, from usable key files if `by_key_files` and otherwise from segments. Also
/// returns the number of stubs.
fn replayed(disk: &SimDisk, by_key_files: bool) -> (Arc<Store>, Arc<Log>, usize) {
    let options = Options { segment_size: 1_500, fsync: FsyncPolicy::No };
    let log = Log::open(Arc::new(disk.clone()), log_dir().to_owned(), LAYOUT, options).unwrap();
    let store = Arc::new(Store::with_log(LAYOUT.vnodes, SEED, log.clone()));
    store.set_only_replica(UNREPLICATED, true);
    let mut stubs = 0;
    for lane in 0..log.lanes() {
        for segment in log.segments(lane) {
            match key_file_of(&log, lane, segment.number, segment.len).filter(|_| by_key_files) {
                Some(key_file) => {
                    assert!(key_file.size() as u64 <= segment.len / 4 + 100);
                    for row in key_file.rows() {
                        stubs += usize::from(matches!(row.content, RowContent::Metadata(_)));
                        row.replay(&store).unwrap();
                    }
                }
                None => replay_segment(&log, &store, lane, segment.number, segment.len),
            }
        }
    }
    (store, log, stubs)
}

/// Simulates a process that was killed while writing a key file.
#[test]
fn temp_key_file_is_removed_with_segment_or_at_startup() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    rig.write_random_ops(1, 200);
    rig.log.roll().unwrap();
    let lane = log_dir().join(lane_dir(0));
    let drafts = || disk.paths().into_iter().filter(|path| path.to_string_lossy().contains("new"));
    let (_, number) = rig.sealed()[0];
    disk.create(&lane.join(key_file_name(number) + ".new")).unwrap();
    assert!(drafts().count() == 1 && rig.shared.request());
    rig.run();
    assert_eq!(drafts().count(), 0);
    disk.create(&lane.join(key_file_name(number + 1) + ".new")).unwrap();
    drop(rig);
    disk.process_kill();
    StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    assert_eq!(drafts().count(), 0);
}

fn replay_segment(log: &Arc<Log>, store: &Store, lane: usize, segment: u32, len: u64) {
    let mut scan = scan(log, lane, segment, len);
    while let ScanItem::Frame { offset, header, payload } = scan.next(|_| true).unwrap() {
        let position = LogPosition { segment, offset };
        let replay = |keys: &mut crate::store::vnode_write::VnodeWrite<'_>| {
            keys.replay(header.kind, position, payload).unwrap();
        };
        store.write(header.vnode, NOW, replay);
    }
}

fn write_key_files(rig: &mut StoreFixture) -> u64 {
    rig.shared.set_key_files(true);
    for _ in 0..10_000 {
        if rig.compactor.step() == CompactionStep::Idle {
            break;
        }
    }
    rig.shared.status().key_files
}

fn vnodes() -> impl Iterator<Item = VnodeId> {
    (0..LAYOUT.vnodes).map(VnodeId)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(24))]
    #[test]
    fn key_file_replay_plus_loading_equals_segment_replay(seed: u64, steps in 1usize..150, small in 0usize..20) {
        let disk = SimDisk::default();
        let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
        write_large_values(&rig, seed, steps);
        rig.write_random_ops(seed, small);
        write_large_values(&rig, seed ^ 1, steps / 2);
        rig.log.roll().unwrap();
        write_key_files(&mut rig);
        let state = rig.state();
        drop(rig);
        disk.process_kill();
        let (by_segments, ..) = replayed(&disk, false);
        let (by_key_files, log, stubs) = replayed(&disk, true);
        let mut cold = 0;
        for vnode in vnodes() {
            let (one, other) = (by_segments.counts(vnode), by_key_files.counts(vnode));
            prop_assert_eq!((one.live, one.expiring, one.key_count), (other.live, other.expiring, other.key_count));
            prop_assert_eq!(by_segments.stored(|v| v == vnode), by_key_files.stored(|v| v == vnode));
            prop_assert_eq!(by_segments.hlc(vnode), by_key_files.hlc(vnode));
            let digest = |keys: &Store| keys.tree(vnode, |tree| tree.clone());
            prop_assert_eq!(digest(&by_segments), digest(&by_key_files));
            cold += other.cold;
        }
        prop_assert!(cold <= stubs && (stubs == 0 || steps < 5 || cold > 0));
        for key in state.keys() {
            let vnode = super::compaction::vnode_of(key);
            let loaded = by_key_files.load(vnode, key, NOW, ReadMode::Blocking);
            prop_assert!(matches!(loaded, LoadOutcome::Done), "{loaded:?}");
        }
        let records = |store: &Store| {
            let mut all = std::collections::BTreeMap::new();
            for vnode in vnodes() {
                let visit = |key: &[u8], record: &[u8]| drop(all.insert(key.to_vec(), record.to_vec()));
                let cold = store.read(vnode, NOW, |keys| keys.records(|_| true, visit));
                assert!(cold.is_empty(), "all keys are loaded");
            }
            all
        };
        prop_assert_eq!(records(&by_key_files), records(&by_segments));
        prop_assert_eq!(records(&by_key_files), state);
        drop(log);
    }
}

#[test]
fn key_file_is_written_once_and_removed_with_segment() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    write_large_values(&rig, 2, 100);
    rig.log.roll().unwrap();
    let sealed = rig.sealed().len();
    let written = write_key_files(&mut rig);
    assert!(written as usize > sealed / 2, "{written} of {sealed}");
    let key_files = |disk: &SimDisk| {
        let is_key_file = |path: &Path| path.extension().is_some_and(|end| end == "hint");
        disk.paths().iter().filter(|path| is_key_file(path)).count() as u64
    };
    assert_eq!(key_files(&disk), written);
    assert_eq!(write_key_files(&mut rig), written, "none is written twice");
    rig.shared.set_key_files(false);
    rig.shared.request();
    while rig.compactor.step() != CompactionStep::Idle {}
    assert_eq!(key_files(&disk), 0, "key files go with their segments");
    write_large_values(&rig, 3, 100);
    rig.log.roll().unwrap();
    while rig.compactor.step() != CompactionStep::Idle {}
    assert_eq!(key_files(&disk), 0, "key files are disabled");
    assert!(write_key_files(&mut rig) > written);
}

#[test]
fn scrub_accepts_the_key_file_of_a_segment_that_has_grown_meanwhile() {
    let mut rig = StoreFixture::open(Arc::new(SimDisk::default()), log_dir()).unwrap();
    let mut scrubs = Vec::new();
    for seed in 0..20 {
        write_large_values(&rig, seed, 3);
        rig.log.sync().unwrap();
        scrubs.push(LogScrub::new(&rig.store, &rig.log));
    }
    rig.log.roll().unwrap();
    assert!(write_key_files(&mut rig) > 0);
    for mut scrub in scrubs {
        while scrub.step().unwrap().is_some() {}
    }
    assert_eq!(rig.store.damage.take_unreported(), [].into());
}

#[test]
fn failed_key_file_write_is_retried() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    write_large_values(&rig, 4, 60);
    rig.log.roll().unwrap();
    rig.log.sync().unwrap();
    rig.shared.set_key_files(true);
    disk.fail_writes(true);
    while rig.compactor.step() != CompactionStep::Waiting {}
    assert!(rig.shared.status().last_error.unwrap().starts_with("key file write failed"));
    disk.fail_writes(false);
    assert!(write_key_files(&mut rig) > 0);
    assert!(
        disk.list(&log_dir().join("lane-00")).unwrap().iter().all(|name| !name.ends_with("new"))
    );
}

/// A store several times larger than its memory budget recovers with and without key files.
#[test]
fn recovery_stays_within_memory_budget() {
    const BUDGET: u64 = 100_000;
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    for number in 0..500 {
        let value: String = (0..300).map(|_| fastrand::alphanumeric()).collect();
        rig.put(&format!("key:{number}"), &value);
    }
    rig.log.roll().unwrap();
    let sealed = rig.sealed();
    // Later writes mark all earlier frames as durable, so corruption there is not a torn tail.
    for _ in 0..2 {
        (0..20).for_each(|number| rig.put(&format!("key:{number}"), "again"));
        rig.log.sync().unwrap();
    }
    let state = rig.state();
    let without = disk.fork();
    assert!(write_key_files(&mut rig) as usize >= sealed.len());
    drop(rig);
    disk.process_kill();
    // Recovery from key files does not read this value, so the corruption goes unnoticed.
    let damaged = disk.fork();
    let (lane, number) = sealed[0];
    let path = log_dir().join(lane_dir(lane as u16)).join(segment_name(number));
    damaged.flip(&path, 8 * (SEGMENT_HEADER_SIZE as u64 + 150));
    for (disk, intact) in [(without, true), (disk, true), (damaged, false)] {
        let rig = StoreFixture::open_with_budget(Arc::new(disk), log_dir(), BUDGET).unwrap();
        let used = rig.store.used() as u64;
        assert!(
            used <= BUDGET && rig.cold_count() > 250,
            "{used} bytes, {} cold",
            rig.cold_count()
        );
        if intact {
            assert_eq!(rig.state(), state);
        }
    }
}
