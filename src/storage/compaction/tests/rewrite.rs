//! Tests of rewriting a lane, on a simulated disk.

use std::sync::Arc;

use crate::log::segment::SEGMENT_HEADER_SIZE;
use crate::log::tests::sim_disk::SimDisk;
use kvorum_base::id::VnodeId;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::record;
use kvorum_value::view::ValueKind;

use super::compaction::{
    LAYOUT, NOW, StoreFixture, UNREPLICATED, cut_power_at_every_io, log_dir, path_of, vnode_of,
    write_large_values,
};
use crate::compaction::CompactionStep;

/// A store with two large collections whose log is mostly dead after `steps` operations.
fn mostly_dead(disk: &SimDisk, seed: u64, steps: usize) -> StoreFixture {
    let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    for key in ["set:1", "set:2"] {
        let members = (0..400).map(|nth| Edit::member(format!("member {nth}").into_bytes()));
        rig.apply(key.as_bytes(), &Mutation::edit(ValueKind::Set, members));
    }
    rig.write_random_ops(seed, steps / 2);
    for round in 0..8 {
        let nth = |nth: u32| format!("{round}{nth}").into_bytes();
        let members = (0..50).map(|at| Edit::member(nth(at)));
        rig.apply(b"set:1", &Mutation::edit(ValueKind::Set, members));
        let members = (0..50).map(|at| Edit::remove(nth(at)));
        rig.apply(b"set:1", &Mutation::edit(ValueKind::Set, members));
    }
    rig.write_random_ops(seed + 1_000, steps / 2);
    rig.log.roll().unwrap();
    rig
}

/// In a rewrite, every byte counted as scanned was also moved.
fn has_read_nothing(rig: &StoreFixture) -> bool {
    let status = rig.shared.status();
    status.moved > 0 && status.scanned == status.moved
}

#[test]
fn rewrite_preserves_store_state() {
    for seed in 0..6 {
        let disk = SimDisk::default();
        let mut rig = mostly_dead(&disk, seed, 5_000);
        let (before, sealed) = (rig.state(), rig.sealed());
        rig.compactor.compact_small_lanes();
        rig.run();
        assert!(has_read_nothing(&rig), "{:?}", rig.shared.status());
        assert_eq!(rig.state(), before);
        assert!(sealed.iter().all(|segment| disk.bytes(&path_of(*segment)).is_none()));
        let left: u64 = (0..2).map(|lane| rig.log.lane_bytes(lane)).sum();
        let live = rig.store.stored(|_| true);
        assert!(left < live + 16 * 1_500, "{left} left, {live} live");
        assert_eq!(rig.shared.status().segments, sealed.len() as u64);
        drop(rig);
        disk.process_kill();
        let after = StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state();
        assert_eq!(after.keys().collect::<Vec<_>>(), before.keys().collect::<Vec<_>>());
        // The members of a leaf are unordered.
        for (after, before) in after.values().zip(before.values()) {
            assert!(
                record::decode(after).unwrap() == record::decode(before).unwrap(),
                "seed {seed}"
            );
        }
    }
}

#[test]
fn power_cut_during_rewrite_loses_nothing() {
    let disk = SimDisk::default();
    let rig = mostly_dead(&disk, 3, 800);
    rig.log.close().unwrap();
    drop(rig);
    let cuts = cut_power_at_every_io(&disk, |rig| rig.compactor.compact_small_lanes());
    assert!(cuts > 40, "{cuts}");
}

#[test]
fn failed_sync_restarts_rewrite() {
    let mut without = mostly_dead(&SimDisk::default(), 5, 2_000);
    without.compactor.compact_small_lanes();
    without.run();
    let disk = SimDisk::default();
    let mut rig = mostly_dead(&disk, 5, 2_000);
    rig.log.sync().unwrap();
    let before = rig.state();
    rig.compactor.compact_small_lanes();
    let has_failed = rig.run_with_failed_sync(&disk);
    let (once, status) = (without.shared.status().moved, rig.shared.status());
    assert!(has_failed && status.moved > once, "{once} without, {status:?}");
    assert_eq!(rig.state(), before);
}

#[test]
fn lane_with_cold_values_is_scanned() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    rig.store.set_budget(1);
    write_large_values(&rig, 9, 60);
    rig.write_random_ops(9, 3_000);
    rig.log.roll().unwrap();
    (0..1_000).for_each(|_| rig.store.spill_if_needed(NOW));
    assert!(rig.cold_count() > 10, "{}", rig.cold_count());
    let before = rig.state();
    rig.compactor.compact_small_lanes();
    rig.run();
    let status = rig.shared.status();
    assert!(status.removed > 0 && status.scanned > status.moved, "{status:?}");
    assert_eq!(rig.state(), before);
}

/// A value that is spilled during a rewrite exists only on disk, so its frame must be preserved.
#[test]
fn value_spilled_during_rewrite_survives() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    rig.store.set_budget(u64::MAX >> 1);
    write_large_values(&rig, 9, 60);
    rig.write_random_ops(9, 3_000);
    rig.log.roll().unwrap();
    let before = rig.state();
    rig.compactor.compact_small_lanes();
    while rig.shared.status().moved < 2_000 {
        assert!(matches!(rig.compactor.step(), CompactionStep::Progress { .. }));
    }
    rig.store.set_budget(1);
    (0..1_000).for_each(|_| rig.store.spill_if_needed(NOW));
    assert!(rig.cold_count() > 10, "{}", rig.cold_count());
    rig.run();
    assert_eq!(rig.state(), before);
    drop(rig);
    disk.process_kill();
    assert_eq!(StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state(), before);
}

/// Frames before a FLUSHALL are skipped, both before and after a restart.
#[test]
fn frames_before_a_clear_are_dead() {
    let disk = SimDisk::default();
    let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    let names = || {
        (0..).map(|nth| format!("k{nth}")).filter(|key| vnode_of(key.as_bytes()) == UNREPLICATED)
    };
    let incr = |rig: &StoreFixture, key: &str| {
        let member = Mutation::edit(ValueKind::Set, [Edit::member(&b"m"[..])]);
        rig.apply(key.as_bytes(), &member);
    };
    for _ in 0..3 {
        names().take(100).for_each(|key| incr(&rig, &key));
        names().take(100).for_each(|key| rig.put(&key, &"v".repeat(90)));
        names().skip(100).take(50).for_each(|key| incr(&rig, &key));
        rig.store.write(UNREPLICATED, NOW, |keys| keys.clear_as_only_replica());
    }
    // These keys have no State frame: without the clear, any of their frames might be live.
    names().take(150).for_each(|key| incr(&rig, &key));
    rig.log.roll().unwrap();
    let cleared = rig.store.clear_positions()[UNREPLICATED.index()];
    assert!(cleared.segment > 10 && cleared.offset as usize >= SEGMENT_HEADER_SIZE, "{cleared:?}");
    let before = rig.state();
    assert_eq!(before.len(), 150);
    drop(rig);
    disk.process_kill();

    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    assert_eq!(rig.store.clear_positions()[UNREPLICATED.index()], cleared);
    let all = rig.store.stored(|_| true);
    assert!(rig.shared.request());
    rig.run();
    let status = rig.shared.status();
    assert!(status.moved == all && status.scanned > 7 * all, "{status:?}, {all} alive");
    assert_eq!(rig.state(), before);
}

/// Lock hold times are short: a large collection is appended alone, and small keys a few at a time.
#[test]
fn rewrite_steps_are_bounded() {
    let disk = SimDisk::default();
    let mut rig = mostly_dead(&disk, 1, 2_000);
    let state = rig.state();
    let large = ["set:1", "set:2"].map(|key| state[key.as_bytes()].len() as u64);
    assert!(large.iter().all(|len| *len > 3_000), "{large:?}");
    rig.compactor.compact_small_lanes();
    let mut alone = 0;
    loop {
        match rig.compactor.step() {
            CompactionStep::Idle => break,
            CompactionStep::Progress { bytes } => alone += u32::from(large.contains(&bytes)),
            CompactionStep::Waiting => panic!(),
        }
    }
    assert_eq!(alone, 2);
    let vnodes = (0..LAYOUT.vnodes).map(VnodeId);
    assert!(vnodes.map(|vnode| rig.store.counts(vnode).key_count).sum::<usize>() > 30);
}

#[test]
fn split_table_is_rewritten_in_bounded_steps_although_its_keys_share_a_tag() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    let seed = rig.store.seed();
    let is_crowded = |key: &String| {
        let hash = seed.hash_key(key.as_bytes());
        hash >> 57 == 0 && hash.is_multiple_of(LAYOUT.vnodes.into())
    };
    let keys: Vec<String> =
        (0..).map(|nth| nth.to_string()).filter(is_crowded).take(8_000).collect();
    (0..6).for_each(|_| keys.iter().for_each(|key| rig.put(key, "value")));
    rig.log.roll().unwrap();
    let (before, mut longest) = (rig.state(), 0);
    rig.compactor.compact_small_lanes();
    while let CompactionStep::Progress { bytes } = rig.compactor.step() {
        longest = longest.max(bytes);
    }
    assert!(has_read_nothing(&rig) && longest < rig.shared.status().moved / 20, "{longest}");
    drop(rig);
    disk.process_kill();
    assert_eq!(StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state(), before);
}

/// Clients do not wait while a very large collection is written; one that changes constantly is
/// still moved.
#[test]
fn large_collections_are_moved_off_lock() {
    let disk = SimDisk::default();
    let rig = mostly_dead(&disk, 1, 100);
    let key = b"set:1";
    let (vnode, before) = (vnode_of(key), rig.state());
    let bytes = rig.store.move_off_lock(vnode, key).unwrap().expect("it is there");
    assert_eq!(rig.state(), before);
    assert!(bytes > 400 * "member 000".len(), "{bytes}");
    assert_eq!(rig.store.move_off_lock(vnode, b"none").unwrap(), None);
}
