//! A reader of one instant gets exactly the keys of that instant, whatever happens meanwhile.

use std::collections::BTreeMap;
use std::sync::Arc;

use fastrand::Rng;

use crate::store::Store;
use crate::store::cold_read::{LoadOutcome, ReadMode};
use crate::store::point_in_time::PointInTime;
use kvorum_base::id::VnodeId;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Amount, Edit, Mutation};
use kvorum_value::record::Record;
use kvorum_value::view::ValueKind;

use super::spill::{NOW, apply, name, put, started_store, value, write_out};

const VNODES: [VnodeId; 2] = [VnodeId(0), VnodeId(1)];
const KEYS: usize = 6_000;

type States = BTreeMap<Vec<u8>, Entry>;

fn load(store: &Store, vnode: VnodeId, key: &[u8]) {
    assert!(matches!(store.load(vnode, key, NOW, ReadMode::Blocking), LoadOutcome::Done));
}

/// Changes a string, a counter, a small set or one of a few large ones.
fn change(store: &Store, rng: &mut Rng) {
    let number = if rng.u8(..20) == 0 { 4 * rng.usize(..3) } else { rng.usize(..KEYS) };
    let (vnode, key) = (VNODES[number / 4 % 2], name(number));
    load(store, vnode, &key);
    let member = |rng: &mut Rng| Edit::member(value(rng.usize(..), 30));
    match number % 4 {
        _ if rng.u8(..10) == 0 => apply(store, vnode, &key, &Mutation::Delete),
        0 => {
            let count = if number < 12 && rng.bool() { 150 } else { 1 };
            let edits: Vec<_> = (0..count).map(|_| member(rng)).collect();
            apply(store, vnode, &key, &Mutation::edit(ValueKind::Set, edits));
        }
        1 => apply(store, vnode, &key, &Mutation::Increment(Amount::Int(1))),
        _ => put(store, vnode, &key, &value(rng.usize(..), 100 * rng.usize(1..3))),
    }
}

fn states(store: &Store) -> States {
    let keys =
        VNODES.map(|vnode| (vnode, store.read(vnode, NOW, |keys| keys.live_keys(&|_| true))));
    let state_of = |vnode, key: Vec<u8>| {
        load(store, vnode, &key);
        (key.clone(), store.read(vnode, NOW, |keys| keys.entry(&key)).unwrap())
    };
    keys.into_iter()
        .flat_map(|(vnode, keys)| keys.into_iter().map(move |it| state_of(vnode, it)))
        .collect()
}

/// Returns whether more is left.
fn read_step(instant: &mut PointInTime, found: &mut States) -> bool {
    let read = instant.read(|key, record| {
        let entry = match record {
            Record::Plain(plain) => Entry::from_plain(&plain),
            Record::FullState(entry) => entry,
            other => panic!("{other:?} is no full state"),
        };
        let earlier = entry.is_live().then(|| found.insert(key.to_vec(), entry)).flatten();
        assert!(earlier.is_none(), "{} comes twice", key.escape_ascii());
        Ok(())
    });
    read.unwrap()
}

#[test]
fn overlapping_readers_get_their_instants_under_changes_spilling_and_flushes() {
    for seed in 0..8 {
        let (dir, mut rng) = (tempfile::tempdir().unwrap(), Rng::with_seed(seed));
        let store = Arc::new(started_store(dir.path()));
        store.set_budget(if seed & 1 == 0 { 0 } else { 500 << 10 });
        VNODES.iter().for_each(|&vnode| store.set_only_replica(vnode, seed & 2 != 0));
        (0..2 * KEYS).for_each(|_| change(&store, &mut rng));
        let mut readers = Vec::new();
        for step in 0.. {
            if step < 2 {
                let expected = states(&store);
                readers.push((PointInTime::begin(&store, &VNODES, NOW), expected, States::new()));
            }
            write_out(&store);
            (0..8).for_each(|_| store.spill_if_needed(NOW));
            assert!(step > 0 || (store.counts(VNODES[1]).cold > 0) == (seed & 1 != 0));
            (0..400).for_each(|_| change(&store, &mut rng));
            if seed & 4 != 0 && step == 2 {
                store.write(VNODES[1], NOW, |keys| keys.drop_all());
            }
            readers.retain_mut(|(instant, expected, found)| {
                let has_more = read_step(instant, found);
                assert!(has_more || step > 2, "seed {seed}: too few changes have met the reader");
                assert!(has_more || found == expected, "seed {seed}, step {step}");
                has_more
            });
            if readers.is_empty() {
                break;
            }
        }
    }
}

#[test]
fn reader_fails_once_its_copies_outgrow_their_share_of_the_budget() {
    let dir = tempfile::tempdir().unwrap();
    let (store, large) = (Arc::new(started_store(dir.path())), value(0, 128 << 10));
    store.set_budget(200 << 20);
    let write_all = || (0..520).for_each(|number| put(&store, VNODES[0], &name(number), &large));
    write_all();
    let mut instant = PointInTime::begin(&store, &VNODES, NOW);
    write_all();
    let why = instant.read(|_, _| Ok(())).expect_err("65 MiB wait");
    assert!(why.to_string().contains("a quarter of maxmemory"), "{why}");
}

#[test]
fn copies_that_a_reader_has_taken_are_retained_until_it_has_visited_them() {
    let dir = tempfile::tempdir().unwrap();
    let store = Arc::new(started_store(dir.path()));
    let write_all = || (0..3).for_each(|number| put(&store, VNODES[0], &name(number), b"value"));
    write_all();
    let mut instant = PointInTime::begin(&store, &VNODES, NOW);
    write_all();
    let (retained, mut seen) = (instant.retained(), Vec::new());
    let visit = |_: &[u8], _: Record<'_>| {
        seen.push(retained.is_any());
        Ok(())
    };
    instant.read_copies(visit).unwrap();
    assert_eq!((seen, retained.is_any()), (vec![true; 3], false));
}
