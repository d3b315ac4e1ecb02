//! Tests of rewriting the oldest era, on a simulated disk.

use std::collections::BTreeMap;
use std::sync::Arc;

use fastrand::Rng;

use crate::base::id::VnodeId;
use crate::storage::log::sim_disk::SimDisk;
use crate::value::change::{Change, Edit};
use crate::value::view::{Kind, Views};

use super::compaction_tests::{ACTOR, LAYOUT, NOW, Rig, folder, reopened_after_loss, vnode_of};
use super::{Stepped, Work};

const KEYS: u32 = 1_500;

fn open(disk: &SimDisk) -> Rig {
    let mut rig = Rig::open(Arc::new(disk.clone()), folder()).unwrap();
    rig.compactor.mind_small_lanes();
    rig
}

/// Mostly plain strings, of which some change their length.
fn write(rig: &Rig, chance: &mut Rng, keys: u32) {
    let (key, value) = (chance.u32(..keys), "v".repeat(30 + usize::from(chance.u8(..8) == 0)));
    match chance.u8(..40) {
        0 => rig.live_a_little(chance.u64(..), 1),
        1 => {
            let member = Edit::member(vec![chance.u8(..4)]);
            rig.apply(format!("set:{}", key % 50).as_bytes(), &Change::edit(Kind::Set, [member]));
        }
        _ => rig.put(&format!("plain:{key}"), &value),
    }
}

/// The era's rewrite that is under way has moved something, and is not through.
fn is_amid(rig: &Rig) -> bool {
    let Some(Work::Rewrite(rewrite)) = &rig.compactor.work else { return false };
    rewrite.only.is_some() && rewrite.moved > 0 && rewrite.appends()
}

/// Writes and compacts in turns; `amid` is called between the steps of an era's rewrite. Answers how often, and the
/// most that the log was times what lived in it.
fn live(rig: &mut Rig, seed: u64, writes: u32, mut amid: impl FnMut(&mut Rig)) -> (u32, f64) {
    let (mut chance, mut calls, mut most) = (Rng::with_seed(seed), 0, 0.0_f64);
    for nth in 1..=writes {
        write(rig, &mut chance, KEYS);
        if nth % 50 > 0 {
            continue;
        }
        // Segments are sealed by the sync.
        rig.log.sync().unwrap();
        for _ in 0..10_000 {
            let all: u64 = (0..rig.log.lanes()).map(|lane| rig.log.lane_bytes(lane)).sum();
            most = most.max(all as f64 / rig.store.stored(|_| true) as f64);
            if rig.compactor.step() == Stepped::Idle {
                break;
            }
            if is_amid(rig) {
                calls += 1;
                write(rig, &mut chance, KEYS);
                amid(rig);
            }
        }
    }
    (calls, most)
}

/// What a start finds after the power has failed.
fn after_power_cut(rig: Rig, disk: &SimDisk, seed: u64) -> BTreeMap<Vec<u8>, Vec<u8>> {
    rig.log.sync().unwrap();
    drop(rig);
    disk.power_cut(seed);
    open(disk).state()
}

#[test]
fn eras_go_round_and_hardly_anything_is_read() {
    let disk = SimDisk::default();
    for seed in 0..3 {
        let mut rig = open(&disk);
        live(&mut rig, seed, 4 * KEYS, |_| {});
        let before = rig.shared.status();
        let (_, most) = live(&mut rig, seed + 10, 6 * KEYS, |_| {});
        let status = rig.shared.status();
        let (moved, removed) = (status.moved - before.moved, status.removed - before.removed);
        assert!(
            removed > 4 * rig.store.stored(|_| true),
            "each number was given twice: {status:?}"
        );
        assert!(status.walked - before.walked < removed * 3 / 5, "{before:?} {status:?}");
        assert!(
            moved < removed / 2 && most < 2.3,
            "{moved} of {removed} bytes moved, {most} times"
        );
        let held = rig.state();
        assert!(after_power_cut(rig, &disk, seed) == held, "seed {seed}");
    }
}

/// A rewrite counts buckets, and they are other ones in a table that has grown or shrunk.
#[test]
fn tables_may_be_laid_out_anew_meanwhile() {
    let disk = SimDisk::default();
    let mut rig = open(&disk);
    rig.store.expect_keys(u64::from(4 * KEYS * u32::from(LAYOUT.vnodes)));
    let (mut chance, mut steps) = (Rng::with_seed(1), 0);
    for nth in 0..10 * KEYS {
        let key = format!("key:{}", chance.u32(..KEYS));
        rig.store.write(VnodeId(0), NOW, |keys| {
            assert!(keys.put_plain(key.as_bytes(), b"value", ACTOR, &mut Default::default()));
        });
        if nth % 50 > 0 {
            continue;
        }
        rig.log.sync().unwrap();
        while rig.compactor.step() != Stepped::Idle {
            steps += u32::from(is_amid(&rig));
            if steps == 8 {
                // All that is left lies before where it had come to.
                rig.store.fit_tables();
                steps += 1;
            }
        }
        if steps > 0 {
            break;
        }
    }
    assert!(steps > 8, "{steps}");
    let held = rig.state();
    assert!(after_power_cut(rig, &disk, 1) == held);
}

/// A budget takes the bits that told eras, also if it is there only for a moment.
#[test]
fn a_memory_budget_ends_it() {
    let disk = SimDisk::default();
    let mut rig = open(&disk);
    let (calls, _) = live(&mut rig, 2, 5 * KEYS, |rig| {
        rig.store.set_budget(1 << 30);
        for key in (0..KEYS).map(|key| format!("plain:{key}").into_bytes()) {
            rig.store.read(vnode_of(&key), NOW, |keys| _ = keys.view(&key));
        }
        rig.store.set_budget(0);
    });
    assert_eq!(calls, 1);
    let held = rig.state();
    assert!(after_power_cut(rig, &disk, 2) == held);
}

/// Plain strings do so by themselves; all else by what the log has appended again.
#[test]
fn what_was_moved_outlives_a_failed_sync() {
    for reappends in [true, false] {
        let disk = SimDisk::default();
        let mut rig = open(&disk);
        let store = Arc::downgrade(&rig.store);
        if reappends {
            rig.log.on_lost_sync(move |lost| assert!(store.upgrade().unwrap().reappend(lost)));
        }
        until_amid(&mut rig, &mut Rng::with_seed(3), KEYS);
        let removed = rig.shared.status().removed;
        assert!(rig.run_past_a_failed_sync(&disk));
        assert!(rig.log.health().failed_syncs > 0 && rig.shared.status().removed > removed);
        let kept = |mut state: BTreeMap<Vec<u8>, Vec<u8>>| {
            state.retain(|key, _| reappends || key.starts_with(b"plain:"));
            state
        };
        let held = kept(rig.state());
        rig.log.sync().unwrap();
        drop(rig);
        disk.power_cut(3);
        assert!(kept(reopened_after_loss(disk).state()) == held, "reappends: {reappends}");
    }
}

/// Writes and compacts until an era's rewrite is under way.
fn until_amid(rig: &mut Rig, chance: &mut Rng, keys: u32) {
    for _ in 0..1_000 {
        (0..20).for_each(|_| write(rig, chance, keys));
        rig.log.sync().unwrap();
        while rig.compactor.step() != Stepped::Idle {
            if is_amid(rig) {
                return;
            }
        }
    }
    panic!("no era is rewritten: {:?}", rig.shared.status());
}

#[test]
fn a_power_cut_at_any_moment_loses_nothing() {
    for cut in 0..6 {
        let disk = SimDisk::default();
        let mut rig = open(&disk);
        until_amid(&mut rig, &mut Rng::with_seed(cut), KEYS / 3);
        rig.log.sync().unwrap();
        let held = rig.state();
        for step in 0.. {
            let left = disk.fork();
            left.power_cut(cut << 16 | step);
            assert!(open(&left).state() == held, "cut {cut}, after {step} steps");
            if rig.compactor.step() == Stepped::Idle {
                break;
            }
        }
    }
}
