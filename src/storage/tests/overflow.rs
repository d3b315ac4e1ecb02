//! Stores whose keys do not fit in memory, on a simulated disk.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::sync::Arc;

use bytes::BytesMut;
use fastrand::Rng;

use crate::compaction::tests::compaction::{ACTOR, LAYOUT, NOW, StoreFixture, log_dir, vnode_of};
use crate::log::tests::sim_disk::SimDisk;
use crate::store::cold_read::{LoadOutcome, ReadMode};
use crate::store::defrag::DefragPass;
use crate::store::overflow::eager_moves::move_all;
use crate::store::overflow::fetch::fetch_key;
use crate::store::point_in_time::PointInTime;
use kvorum_anti_entropy::merkle::BucketSet;
use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::id::VnodeId;
use kvorum_base::relocation::MoveEverything;
use kvorum_base::time::UnixMs;
use kvorum_value::mutation::{Amount, Expire, Mutation};
use kvorum_value::view::KeyReader;

const BUDGET: usize = 512 << 10;

/// Twice as many as fit in the budget.
const KEYS: usize = 20_000;

fn open(disk: &SimDisk) -> StoreFixture {
    let rig = StoreFixture::open_with(Arc::new(disk.clone()), log_dir(), BUDGET as u64, 32 << 10);
    rig.inspect(|rig| rig.store.finish_replay()).unwrap()
}

fn vnodes() -> impl Iterator<Item = VnodeId> {
    (0..LAYOUT.vnodes).map(VnodeId)
}

fn key(nth: usize) -> Vec<u8> {
    format!("key:{nth:012}").into_bytes()
}

fn write(rig: &StoreFixture, key: &[u8], change: &Mutation<'_>) {
    assert!(rig.store.has_capacity(NOW));
    rig.store.write(vnode_of(key), NOW, |keys| {
        if keys.needs_load(key, change) {
            keys.load_locked(key).unwrap();
        }
        keys.apply(key, change, ACTOR, &mut BytesMut::new()).unwrap();
    });
}

fn put(rig: &StoreFixture, nth: usize, value: &[u8], expire: Expire) {
    write(rig, &key(nth), &Mutation::Put { value: value.into(), expire });
}

fn get(rig: &StoreFixture, key: &[u8]) -> Option<Vec<u8>> {
    rig.store.spill_if_needed(NOW);
    let loaded = rig.store.load(vnode_of(key), key, NOW, ReadMode::Blocking);
    assert!(matches!(loaded, LoadOutcome::Done), "{loaded:?}");
    rig.store.read(vnode_of(key), NOW, |keys| Some(keys.view(key)?.string().unwrap().into_owned()))
}

fn filled(disk: &SimDisk, expire: impl Fn(usize) -> Expire) -> StoreFixture {
    let rig = open(disk);
    (0..KEYS).for_each(|nth| put(&rig, nth, b"1", expire(nth)));
    rig.log.sync().unwrap();
    assert!(rig.store.overflow.keys() > KEYS / 2 && rig.store.used() <= BUDGET);
    rig
}

fn move_all_keys(rig: &StoreFixture) {
    vnodes().for_each(|vnode| rig.store.write(vnode, NOW, move_all));
}

fn reads_during(rig: &StoreFixture, work: impl FnOnce()) -> usize {
    let before = rig.store.page_stats().1;
    work();
    (rig.store.page_stats().1 - before) as usize
}

fn assert_matches(rig: &StoreFixture, model: &BTreeMap<Vec<u8>, Vec<u8>>) {
    let mut scanned = Vec::new();
    for vnode in vnodes() {
        assert_eq!(rig.store.recompute_tree(vnode, BucketSet::ALL), 0);
        for part in [0..1_000, 1_000..40_001, 40_001..1 << 16] {
            rig.store.read(vnode, NOW, |keys| keys.scan(part, |key, _| scanned.push(key.to_vec())));
        }
    }
    scanned.sort();
    assert!(scanned.iter().eq(model.keys()));
    assert_eq!(vnodes().map(|vnode| rig.store.counts(vnode).live).sum::<usize>(), model.len());
    (0..KEYS).map(key).for_each(|key| assert_eq!(get(rig, &key).as_ref(), model.get(&key)));
    assert!(rig.store.used() <= BUDGET && rig.store.overflow.keys() > 0);
}

#[test]
fn random_changes_survive_sweeps_compaction_and_restarts() {
    let (disk, mut rng, mut model) = (SimDisk::default(), Rng::with_seed(1), BTreeMap::new());
    let mut rig = open(&disk);
    for round in 0..3 {
        disk.set_cached(round != 1);
        for step in 0..30_000 {
            let nth = rng.usize(..KEYS);
            match rng.u8(..8) {
                0 => {
                    write(&rig, &key(nth), &Mutation::Delete);
                    model.remove(&key(nth));
                }
                1 | 2 => assert_eq!(get(&rig, &key(nth)).as_ref(), model.get(&key(nth))),
                _ if nth % 5 == 0 => {
                    write(&rig, &key(nth), &Mutation::Increment(Amount::Int(1)));
                    let text = model.entry(key(nth)).or_insert(b"0".to_vec());
                    let sum = str::from_utf8(text).unwrap().parse::<u32>().unwrap() + 1;
                    *text = sum.to_string().into_bytes();
                }
                _ => {
                    let len = rng.choice([1, 1, 1, 9, 9, 100, 100, 700]).unwrap();
                    let value = Vec::from_iter((0..len).map(|_| rng.u8(..)));
                    put(&rig, nth, &value, Expire::Clear);
                    model.insert(key(nth), value);
                }
            }
            if step % 16 == 0 {
                rig.log.sync().unwrap();
            }
            if step > 20_000 {
                rig.shared.request();
                rig.compactor.step();
            }
        }
        assert!(rig.shared.status().segments > 20);
        rig.log.sync().unwrap();
        assert_matches(&rig, &model);
        drop(rig);
        disk.power_cut(round);
        rig = open(&disk);
        assert_matches(&rig, &model);
    }
}

#[test]
fn key_that_moves_out_behind_the_relog_pass_survives_its_segment() {
    let disk = SimDisk::default();
    let mut rig = open(&disk);
    (0..500).for_each(|nth| put(&rig, nth, b"1", Expire::Clear));
    rig.log.roll().unwrap();
    let state = rig.state();
    rig.shared.request();
    rig.compactor.step();
    move_all_keys(&rig);
    rig.run();
    assert!(rig.shared.status().segments >= 2);
    assert!(open(&disk.fork()).state() == state);
}

#[test]
fn rewrite_from_memory_gives_up_when_keys_move_out() {
    let disk = SimDisk::default();
    let mut rig = open(&disk);
    (0..5_000).for_each(|nth| put(&rig, nth % 500, b"1", Expire::Clear));
    rig.log.roll().unwrap();
    let state = rig.state();
    rig.compactor.compact_small_lanes();
    rig.compactor.step();
    move_all_keys(&rig);
    rig.run();
    assert!(rig.shared.status().segments >= 2);
    rig.log.sync().unwrap();
    assert!(open(&disk.fork()).state() == state);
}

#[test]
fn compaction_reads_no_page_for_each_frame() {
    let mut rig = filled(&SimDisk::default(), |_| Expire::Clear);
    (0..4 * KEYS).for_each(|nth| put(&rig, nth % KEYS, b"2", Expire::Clear));
    rig.log.roll().unwrap();
    rig.shared.request();
    let before = rig.store.page_stats().1;
    rig.run();
    let reads = (rig.store.page_stats().1 - before) as usize;
    assert!(reads < KEYS / 2, "{reads} reads");
}

#[test]
fn missing_keys_and_used_keys_cost_few_reads() {
    let rig = filled(&SimDisk::default(), |_| Expire::Clear);
    let count = |keys: std::ops::Range<usize>| keys.filter_map(|nth| get(&rig, &key(nth))).count();
    let reads = reads_during(&rig, || assert_eq!(count(KEYS..2 * KEYS), 0));
    assert!(reads < KEYS / 10, "{reads} reads");
    let mut reads = 0;
    for first in (0..KEYS).step_by(200) {
        reads += reads_during(&rig, || assert_eq!(count(0..100), 100));
        assert_eq!(count(first..first + 200), 200);
    }
    assert!(reads < 400, "{reads} reads");
}

#[test]
fn unreadable_page_is_an_error_and_loses_no_key() {
    let disk = SimDisk::default();
    let rig = filled(&disk, |_| Expire::Clear);
    move_all_keys(&rig);
    let fetch = |mode| fetch_key(&rig.store, vnode_of(&key(7)), &key(7), mode);
    disk.set_cached(false);
    assert_eq!(fetch(ReadMode::CachedOnly).unwrap_err().kind(), ErrorKind::WouldBlock);
    disk.fail_reads(true);
    assert!(fetch(ReadMode::Blocking).is_err());
    disk.fail_reads(false);
    fetch(ReadMode::Blocking).unwrap();
    disk.fail_reads(true);
    assert_eq!(get(&rig, &key(7)).unwrap(), b"1");
}

#[test]
fn unwritable_page_fills_memory_and_loses_no_key() {
    let disk = SimDisk::default();
    let rig = filled(&disk, |_| Expire::Clear);
    disk.fail_writes(true);
    let accepted = (KEYS..2 * KEYS).take_while(|_| rig.store.has_capacity(NOW));
    let end = KEYS + accepted.map(|nth| put(&rig, nth, b"1", Expire::Clear)).count();
    assert!(end < KEYS + KEYS / 4, "{end} keys");
    disk.fail_writes(false);
    rig.store.update_growth_reserve(NOW);
    assert!(rig.store.has_capacity(NOW));
    assert!((0..end).all(|nth| get(&rig, &key(nth)).is_some()));
}

#[test]
fn keys_expire_on_time_within_the_budget_and_free_their_pages() {
    let end_of = |nth| UnixMs(NOW.0 + if nth % 4 == 0 { 90_000 } else { 10_500 });
    let mut rig = filled(&SimDisk::default(), |nth| Expire::At(end_of(nth)));
    vnodes().for_each(|vnode| rig.store.set_only_replica(vnode, true));
    for (now, left) in [(end_of(1), KEYS / 4), (end_of(0), 0)] {
        for vnode in vnodes() {
            while rig.store.has_expiry_due(vnode, now) {
                rig.store.write(vnode, now, |keys| {
                    for key in keys.take_expired(now, 100) {
                        keys.expire_key(&key, now, ACTOR, &mut BytesMut::new());
                    }
                });
                rig.store.spill_if_needed(now);
                assert!(rig.store.used() <= BUDGET + BUDGET / 8);
            }
        }
        assert_eq!(vnodes().map(|vnode| rig.store.counts(vnode).key_count).sum::<usize>(), left);
        rig.run();
    }
    assert_eq!((rig.store.page_stats().0, rig.store.memory()), (0, 0));
}

#[test]
fn pages_of_deleted_keys_are_freed_and_the_others_stay() {
    let mut rig = filled(&SimDisk::default(), |_| Expire::Clear);
    vnodes().for_each(|vnode| rig.store.set_only_replica(vnode, true));
    move_all_keys(&rig);
    let before = rig.store.page_stats().0;
    (200..KEYS).for_each(|nth| write(&rig, &key(nth), &Mutation::Delete));
    rig.run();
    assert!(rig.store.page_stats().0 < before / 2);
    assert!((0..KEYS).all(|nth| get(&rig, &key(nth)).is_some() == (nth < 200)));
}

#[test]
fn victims_come_from_disk_but_unevictable_keys_there_cost_few_reads() {
    let rig = filled(&SimDisk::default(), |_| Expire::Clear);
    move_all_keys(&rig);
    let choose =
        |policy| rig.store.choose_victims(vnodes(), NOW, &|_| policy, &mut Rng::with_seed(1));
    assert!(choose(EvictionPolicy::AllKeysLru).len() > 20);
    (KEYS..KEYS + 200).for_each(|nth| put(&rig, nth, b"1", Expire::At(UnixMs(2 * NOW.0))));
    let reads = reads_during(&rig, || assert!(!choose(EvictionPolicy::VolatileLru).is_empty()));
    assert!(reads < 20, "{reads} reads");
}

#[test]
fn defragmentation_moves_the_index_and_keeps_its_pages() {
    let rig = filled(&SimDisk::default(), |_| Expire::Clear);
    move_all_keys(&rig);
    let (mut pass, before) = (DefragPass::default(), (rig.state(), rig.store.page_stats().0));
    let steps = std::iter::from_fn(|| pass.step(&rig.store, &mut MoveEverything));
    assert!(steps.map(|counts| counts.hits).sum::<u64>() > 500);
    assert!((rig.state(), rig.store.page_stats().0) == before);
}

#[test]
fn replica_that_may_not_delete_expired_keys_recalls_only_a_few() {
    let rig = filled(&SimDisk::default(), |_| Expire::At(UnixMs(NOW.0 + 1)));
    move_all_keys(&rig);
    for (vnode, second) in vnodes().flat_map(|vnode| (20..200).map(move |it| (vnode, it))) {
        let now = UnixMs(NOW.0 + second * 1_000);
        rig.store.write(vnode, now, |keys| {
            for key in keys.take_expired(now, 1_000) {
                keys.defer_expiry(&key, UnixMs(now.0 + 3_000));
            }
        });
    }
    assert!((KEYS * 9 / 10..KEYS).contains(&rig.store.overflow.keys()));
}

#[test]
fn point_in_time_has_each_key_once_although_keys_move() {
    let (rig, mut rng) = (filled(&SimDisk::default(), |_| Expire::Clear), Rng::with_seed(1));
    let last_write = rig.store.ceiling();
    let mut reader = PointInTime::begin(&rig.store, &Vec::from_iter(vnodes()), NOW);
    let mut seen = BTreeSet::new();
    let mut visit = |key: &[u8], record: kvorum_value::record::Record<'_>| {
        assert!(seen.insert(key.to_vec()) && record.hlc_max() <= last_write);
        Ok(())
    };
    rig.store.promise_writes_above(last_write);
    while reader.read(&mut visit).unwrap() {
        for _ in 0..500 {
            put(&rig, rng.usize(..2 * KEYS), b"2", Expire::Clear);
            write(&rig, &key(rng.usize(..KEYS)), &Mutation::Delete);
        }
    }
    assert!(seen.into_iter().eq((0..KEYS).map(key)));
}
