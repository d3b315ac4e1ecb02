//! Tests of the storage engine under faults: full disks, oversized values, threads that panic.

use std::sync::Arc;
use std::time::Duration;

use crate::compaction::tests::compaction::{
    NOW, SEED, StoreFixture, UNREPLICATED, log_dir, vnode_of,
};
use crate::compaction::{
    CompactionHandle, CompactionStep, Compactor, StuckReason, compaction_loop,
};
use crate::log::position::LogPosition;
use crate::log::syncer::LostRange;
use crate::log::tests::sim_disk::SimDisk;
use crate::store::Store;
use kvorum_runtime::time::Instant;
use kvorum_value::mutation::{Edit, Expire, Mutation};
use kvorum_value::view::ValueKind;

// ---- full disk ----

/// Overwrites keys of both lanes until the disk is full.
fn fill(rig: &StoreFixture, disk: &SimDisk, free: u64) {
    disk.set_space(Some(free));
    for step in 0.. {
        if rig.log.write_error().is_some() {
            return;
        }
        rig.put(&format!("key:{}", step % 40), &format!("value {step}"));
        let _ = rig.log.sync();
        // Preallocation runs on a background thread.
        std::thread::sleep(Duration::from_micros(200));
    }
}

/// Compacts until writes are accepted again.
fn compact_until_writable(rig: &mut StoreFixture) {
    let began = Instant::now();
    while rig.log.write_error().is_some() {
        assert!(began.elapsed() < Duration::from_secs(10), "{:?}", rig.shared.status());
        if !matches!(rig.compactor.step(), CompactionStep::Progress { .. }) {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

#[test]
fn full_disk_compacts_small_lanes() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    for _ in 0..3 {
        fill(&rig, &disk, 20_000);
        let before = rig.state();
        compact_until_writable(&mut rig);
        rig.run();
        assert_eq!(rig.state(), before);
        let left: u64 = (0..2).map(|lane| rig.log.lane_bytes(lane)).sum();
        assert!(left < 10_000, "compaction continues while it is worthwhile: {left}");
    }
    let before = rig.state();
    rig.log.sync().unwrap();
    drop(rig);
    disk.process_kill();
    assert_eq!(StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state(), before);
}

/// Without space for a copy of all live data, a rewrite would use up the rest.
#[test]
fn rewrite_does_not_fill_nearly_full_disk() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    // No parity: it would double these tiny segments, and only a node keeps it off a low disk.
    rig.store.set_only_replica(UNREPLICATED, false);
    (0..100).for_each(|nth| rig.put(&format!("idle:{nth}"), &"i".repeat(200)));
    (0..4_000).for_each(|step| rig.put(&format!("key:{}", step % 40), &format!("value {step}")));
    rig.log.roll().unwrap();
    let before = rig.state();
    disk.set_space(Some(9_000));
    rig.compactor.compact_small_lanes();
    let live = rig.store.stored(|_| true);
    let all = |rig: &StoreFixture| (0..2).map(|lane| rig.log.lane_bytes(lane)).sum::<u64>();
    assert!(live > 18_000 && all(&rig) > 5 * live, "{live} of {}", all(&rig));
    let began = Instant::now();
    while all(&rig) > 3 * live || rig.log.write_error().is_some() {
        assert!(began.elapsed() < Duration::from_secs(10), "{:?}", rig.shared.status());
        if !matches!(rig.compactor.step(), CompactionStep::Progress { .. }) {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
    assert_eq!(rig.state(), before);
}

#[test]
fn startup_on_full_disk_serves_reads_and_reclaims_space() {
    for free in [0, 500, 4_000] {
        let disk = SimDisk::default();
        let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
        fill(&rig, &disk, 20_000);
        let before = rig.state();
        drop(rig);
        disk.process_kill();
        disk.set_space(Some(free));
        let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
        assert_eq!(rig.state(), before);
        compact_until_writable(&mut rig);
        rig.put("key:1", "after");
        rig.log.sync().unwrap();
        let after = rig.state();
        drop(rig);
        disk.process_kill();
        assert_eq!(
            StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state(),
            after,
            "{free} free"
        );
    }
}

// ---- compaction failures ----

fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut rng = fastrand::Rng::with_seed(seed);
    let mut bytes = vec![0; len];
    rng.fill(&mut bytes);
    bytes
}

/// The limit is lower in tests. Concurrent writes on several replicas can exceed the real one.
#[test]
fn oversized_string_blocks_compaction_and_survives() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    for round in 0..5 {
        let value = noise(round, 9 << 20).into();
        rig.apply(b"long", &Mutation::Put { value, expire: Expire::Clear });
    }
    (0..2).for_each(|_| rig.apply(b"long", &Mutation::Expire(None)));
    rig.write_random_ops(1, 300);
    rig.log.roll().unwrap();
    let before = rig.state();
    rig.store.set_budget(1);
    (0..1_000).for_each(|_| rig.store.spill_if_needed(NOW));
    rig.store.set_budget(0);
    assert!(rig.shared.request());
    rig.run();
    let status = rig.shared.status();
    assert_eq!(status.stuck.len(), 1, "{status:?}");
    let lane = rig.log.lane(vnode_of(b"long"));
    assert_eq!((status.stuck[0].lane, status.stuck[0].reason), (lane, StuckReason::RecordTooLarge));
    assert!(status.blocked_reason().is_some_and(|why| why.contains("oversized")));
    assert_eq!(rig.state(), before);
    drop(rig);
    disk.process_kill();
    let after = StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state();
    assert!(after.keys().eq(before.keys()));
}

#[test]
fn compaction_panic_is_reported() {
    let rig = StoreFixture::open(Arc::new(SimDisk::default()), log_dir()).unwrap();
    rig.write_random_ops(1, 300);
    rig.log.roll().unwrap();
    // The compactor will access vnodes that this store does not have.
    let store = Arc::new(Store::with_log(2, SEED, rig.log.clone()));
    let shared = CompactionHandle::new();
    let compactor = Compactor::new(rig.log.clone(), store, shared.clone(), 1_500);
    assert!(shared.request() && shared.status().blocked_reason().is_none());
    assert!(std::thread::spawn(move || compaction_loop(compactor)).join().is_err());
    let status = shared.status();
    assert!(status.panicked && status.last_failed && !status.requested);
    assert!(status.blocked_reason().is_some_and(|why| why.contains("panicked")));
}

// ---- failed fsync ----

/// An fsync has failed and writes fail too: the reappended frames must not fill up memory.
#[test]
fn reappend_bounds_unwritten_bytes() {
    const LEN: usize = 512 << 10;
    let disk = SimDisk::default();
    let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    let keys: Vec<String> = (0..160).map(|nth| format!("key:{nth}")).collect();
    let of_lane = |key: &&String| rig.log.lane(vnode_of(key.as_bytes())) == 0;
    for (nth, key) in keys.iter().filter(of_lane).enumerate() {
        let field = Edit::field(&b"field"[..], noise(nth as u64, LEN));
        rig.apply(key.as_bytes(), &Mutation::edit_one(ValueKind::Hash, field));
    }
    rig.log.roll().unwrap();
    let (before, all) = (rig.state(), rig.log.lane_bytes(0));
    assert!(all > 60 * LEN as u64, "{all}");
    disk.fail_writes(true);
    let last = rig.log.segments(0).last().unwrap().number;
    let upto = LogPosition { segment: last + 2, offset: 1 };
    let lost = LostRange { lane: 0, from: LogPosition { segment: 1, offset: 0 }, upto };
    let store = rig.store.clone();
    let thread = std::thread::spawn(move || store.reappend(lost));
    std::thread::sleep(Duration::from_millis(300));
    let pending = rig.log.health().pending_bytes;
    assert!(!thread.is_finished() && pending > 0 && pending < all * 3 / 5, "{pending} of {all}");
    disk.fail_writes(false);
    thread.join().unwrap();
    assert!(rig.log.appended(0) > all * 2 - all / 10, "all of it was appended again");
    assert_eq!(rig.state(), before);
}
