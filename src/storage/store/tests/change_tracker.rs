//! A copy that only rounds feed equals the store at each round's instant.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::BytesMut;
use fastrand::Rng;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_value::entry::Entry;
use kvorum_value::record::Record;

use super::change_listener::step;
use super::undo_log::{VNODES, open};
use crate::compaction::tests::compaction::{ACTOR, NOW};
use crate::log::tests::sim_disk::SimDisk;
use crate::store::Store;
use crate::store::change_tracker::{ChangeTracker, TrackerBreak};
use crate::store::name_set::NameBudget;
use crate::store::point_in_time::PointInTime;

/// The fixture uses the same names in both vnodes, so the copy is of one.
const FOLLOWED: &[VnodeId] = &[VNODES[0]];

/// The visible keys.
type Copy = BTreeMap<Vec<u8>, Entry>;

/// Applies an instant to `copy`, and runs `between` before each of its steps.
fn apply(mut instant: PointInTime, copy: &mut Copy, between: &mut dyn FnMut()) {
    let (now, mut seen) = (instant.now, BTreeSet::new());
    let mut visit = |key: &[u8], record: Record<'_>| {
        assert!(seen.insert(key.to_vec()), "{} comes twice", key.escape_ascii());
        match record {
            Record::Plain(plain) => copy.insert(key.to_vec(), Entry::from_plain(&plain)),
            Record::FullState(entry) => copy.insert(key.to_vec(), entry),
            other => panic!("{other:?} is no full state"),
        };
        Ok(())
    };
    between();
    while instant.read(&mut visit).unwrap() {
        between();
    }
    copy.retain(|_, entry| entry.visible(now).is_some());
}

fn read_all(store: &Arc<Store>, now: UnixMs) -> Copy {
    let mut copy = Copy::new();
    apply(PointInTime::begin(store, FOLLOWED, now), &mut copy, &mut || ());
    copy
}

#[test]
fn base_and_confirmed_rounds_equal_the_store_at_the_last_instant() {
    let (mut compared, mut breaks, mut spilled) = (0, 0, 0);
    for seed in 0..12 {
        let (count, memory) = [(12, 0), (40, 4 << 10), (600, 16 << 10)][seed as usize % 3];
        let (rng, fixture) = (&mut Rng::with_seed(seed), open(&SimDisk::default(), memory));
        let (store, peer) = (&fixture.store.clone(), open(&SimDisk::default(), 0).store);
        store.set_single_node(seed % 2 == 0);
        let (budget, mut follower) = (NameBudget::new(usize::MAX), None);
        for number in 1..80 {
            let now = UnixMs(NOW.0 + number * 2_048);
            let (tracker, copy, confirmed) = follower.get_or_insert_with(|| {
                (ChangeTracker::new(store, FOLLOWED, &budget), read_all(store, now), 0)
            });
            let is_stored = rng.u8(..4) > 0;
            let mut change = || {
                step(store, &peer, count, now, rng);
                fixture.log.sync_lane(0).unwrap();
                store.update_growth_reserve(now);
                store.spill_if_needed(now);
            };
            change();
            tracker.end_round(*confirmed);
            let (round, expected) =
                (tracker.begin_round(number, now).unwrap(), read_all(store, now));
            assert!(tracker.begin_round(number, now).is_none(), "a late request takes no names");
            if tracker.broken().is_some() {
                (follower, breaks) = (None, breaks + 1);
            } else if is_stored {
                apply(round, copy, &mut change);
                assert!(*copy == expected, "seed {seed}, round {number}");
                (*confirmed, compared) = (number, compared + 1);
            }
        }
        drop(follower);
        assert_eq!(budget.used(), 0);
        spilled += store.spilled_count();
    }
    assert!(compared > 300 && breaks > 0 && spilled > 0, "{compared} {breaks} {spilled}");
}

#[test]
fn tracker_breaks_and_frees_its_names_beyond_their_budget() {
    let (store, budget) = (open(&SimDisk::default(), 0).store, NameBudget::new(4 << 10));
    let tracker = ChangeTracker::new(&store, FOLLOWED, &budget);
    let put = |number: u32| {
        let out = &mut BytesMut::new();
        store.write(VNODES[0], NOW, |keys| keys.put_plain(&number.to_le_bytes(), b"", ACTOR, out))
    };
    assert!((0..1_000).all(|number| put(number % 10)) && tracker.broken().is_none());
    assert!((0..1_000).all(put));
    assert_eq!((tracker.broken(), budget.used()), (Some(TrackerBreak::Overflow), 0));
}

#[test]
fn tracker_tells_a_missing_key_from_one_with_a_value() {
    let store = open(&SimDisk::default(), 0).store;
    store.write(VNODES[0], NOW, |keys| keys.put_plain(b"here", b"", ACTOR, &mut BytesMut::new()));
    let tracker = ChangeTracker::new(&store, FOLLOWED, &NameBudget::new(1 << 10));
    let lacks = [b"here", b"gone"].map(|key| tracker.lacks_key(VNODES[0], key, NOW).unwrap());
    assert_eq!(lacks, [false, true]);
}
