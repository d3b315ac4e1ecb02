//! Tests of rewriting the oldest generation, on a simulated disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use fastrand::Rng;

use crate::log::tests::sim_disk::SimDisk;
use kvorum_base::id::VnodeId;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::view::{KeyReader, ValueKind};

use super::compaction::{
    ACTOR, LAYOUT, NOW, StoreFixture, log_dir, reopen_after_failed_sync, vnode_of,
};
use crate::compaction::{CompactionJob, CompactionStep};

const KEYS: u32 = 1_500;

fn open(disk: &SimDisk) -> StoreFixture {
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    rig.compactor.compact_small_lanes();
    rig
}

/// One random write: mostly plain strings, some of which change length.
fn write(rig: &StoreFixture, rng: &mut Rng, keys: u32) {
    let (key, value) = (rng.u32(..keys), "v".repeat(30 + usize::from(rng.u8(..8) == 0)));
    match rng.u8(..40) {
        0 => rig.write_random_ops(rng.u64(..), 1),
        1 => {
            let member = Edit::member(vec![rng.u8(..4)]);
            rig.apply(
                format!("set:{}", key % 50).as_bytes(),
                &Mutation::edit(ValueKind::Set, [member]),
            );
        }
        _ => rig.put(&format!("plain:{key}"), &value),
    }
}

/// Whether a generation rewrite has moved some keys and has more to move.
fn is_mid_rewrite(rig: &StoreFixture) -> bool {
    let Some(CompactionJob::Rewrite(rewrite)) = &rig.compactor.job else { return false };
    rewrite.generation.is_some() && rewrite.moved > 0 && rewrite.has_more_to_append()
}

/// Alternates writes and compaction, calling `between_steps` between the steps of a generation
/// rewrite. Returns the number of calls and the peak space amplification.
fn run_workload(
    rig: &mut StoreFixture,
    seed: u64,
    writes: u32,
    mut between_steps: impl FnMut(&mut StoreFixture),
) -> (u32, f64) {
    let (mut rng, mut calls, mut most) = (Rng::with_seed(seed), 0, 0.0_f64);
    for nth in 1..=writes {
        write(rig, &mut rng, KEYS);
        if nth % 50 > 0 {
            continue;
        }
        // Segments are sealed by the sync.
        rig.log.sync().unwrap();
        for _ in 0..10_000 {
            let all: u64 = (0..rig.log.lanes()).map(|lane| rig.log.lane_bytes(lane)).sum();
            most = most.max(all as f64 / rig.store.stored(|_| true) as f64);
            if rig.compactor.step() == CompactionStep::Idle {
                break;
            }
            if is_mid_rewrite(rig) {
                calls += 1;
                write(rig, &mut rng, KEYS);
                between_steps(rig);
            }
        }
    }
    (calls, most)
}

/// The state that recovery finds after a power cut.
fn after_power_cut(rig: StoreFixture, disk: &SimDisk, seed: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    rig.log.sync().unwrap();
    drop(rig);
    disk.power_cut(seed);
    open(disk).state()
}

#[test]
fn generations_cycle_with_little_scanning() {
    let disk = SimDisk::default();
    for seed in 0..3 {
        let mut rig = open(&disk);
        run_workload(&mut rig, seed, 4 * KEYS, |_| {});
        let before = rig.shared.status();
        let (_, most) = run_workload(&mut rig, seed + 10, 6 * KEYS, |_| {});
        let status = rig.shared.status();
        let (moved, removed) = (status.moved - before.moved, status.removed - before.removed);
        assert!(
            removed > 4 * rig.store.stored(|_| true),
            "each generation number was used twice: {status:?}"
        );
        assert!(status.scanned - before.scanned < removed * 3 / 5, "{before:?} {status:?}");
        assert!(
            moved < removed / 2 && most < 2.3,
            "{moved} of {removed} bytes moved, {most} times"
        );
        let expected = rig.state();
        assert!(after_power_cut(rig, &disk, seed) == expected, "seed {seed}");
    }
}

/// A rewrite's cursor is a bucket index, which a table resize invalidates.
#[test]
fn rewrite_survives_table_resize() {
    let disk = SimDisk::default();
    let mut rig = open(&disk);
    rig.store.expect_keys(u64::from(4 * KEYS * u32::from(LAYOUT.vnodes)));
    let (mut rng, mut steps) = (Rng::with_seed(1), 0);
    for nth in 0..10 * KEYS {
        let key = format!("key:{}", rng.u32(..KEYS));
        rig.store.write(VnodeId(0), NOW, |keys| {
            assert!(keys.put_plain(key.as_bytes(), b"value", ACTOR, &mut Default::default()));
        });
        if nth % 50 > 0 {
            continue;
        }
        rig.log.sync().unwrap();
        while rig.compactor.step() != CompactionStep::Idle {
            steps += u32::from(is_mid_rewrite(&rig));
            if steps == 8 {
                // After shrinking, all remaining keys lie before the cursor.
                rig.store.fit_tables();
                steps += 1;
            }
        }
        if steps > 0 {
            break;
        }
    }
    assert!(steps > 8, "{steps}");
    let expected = rig.state();
    assert!(after_power_cut(rig, &disk, 1) == expected);
}

/// A memory budget reuses the generation bits, even if it is set only briefly.
#[test]
fn memory_budget_aborts_generation_rewrite() {
    let disk = SimDisk::default();
    let mut rig = open(&disk);
    let (calls, _) = run_workload(&mut rig, 2, 5 * KEYS, |rig| {
        rig.store.set_budget(1 << 30);
        for key in (0..KEYS).map(|key| format!("plain:{key}").into_bytes()) {
            rig.store.read(vnode_of(&key), NOW, |keys| _ = keys.view(&key));
        }
        rig.store.set_budget(0);
    });
    assert_eq!(calls, 1);
    let expected = rig.state();
    assert!(after_power_cut(rig, &disk, 2) == expected);
}

/// Plain strings survive on their own; other values rely on being reappended.
#[test]
fn moved_keys_survive_failed_sync() {
    for reappends in [true, false] {
        let disk = SimDisk::default();
        let mut rig = open(&disk);
        let store = Arc::downgrade(&rig.store);
        if reappends {
            rig.log.on_failed_sync(move |lost| assert!(store.upgrade().unwrap().reappend(lost)));
        }
        run_until_mid_rewrite(&mut rig, &mut Rng::with_seed(3), KEYS);
        let removed = rig.shared.status().removed;
        assert!(rig.run_with_failed_sync(&disk));
        assert!(rig.log.health().failed_syncs > 0 && rig.shared.status().removed > removed);
        let kept = |mut state: BTreeMap<Vec<u8>, Vec<u8>>| {
            state.retain(|key, _| reappends || key.starts_with(b"plain:"));
            state
        };
        let expected = kept(rig.state());
        rig.log.sync().unwrap();
        drop(rig);
        disk.power_cut(3);
        assert!(kept(reopen_after_failed_sync(disk).state()) == expected, "reappends: {reappends}");
    }
}

/// Writes and compacts until a generation rewrite is in progress.
fn run_until_mid_rewrite(rig: &mut StoreFixture, rng: &mut Rng, keys: u32) {
    for _ in 0..1_000 {
        (0..20).for_each(|_| write(rig, rng, keys));
        rig.log.sync().unwrap();
        while rig.compactor.step() != CompactionStep::Idle {
            if is_mid_rewrite(rig) {
                return;
            }
        }
    }
    panic!("no generation rewrite started: {:?}", rig.shared.status());
}

#[test]
fn power_cut_at_any_step_loses_nothing() {
    for cut in 0..6 {
        let disk = SimDisk::default();
        let mut rig = open(&disk);
        run_until_mid_rewrite(&mut rig, &mut Rng::with_seed(cut), KEYS / 3);
        rig.log.sync().unwrap();
        let expected = rig.state();
        for step in 0.. {
            let left = disk.fork();
            left.power_cut(cut << 16 | step);
            assert!(open(&left).state() == expected, "cut {cut}, after {step} steps");
            if rig.compactor.step() == CompactionStep::Idle {
                break;
            }
        }
    }
}
