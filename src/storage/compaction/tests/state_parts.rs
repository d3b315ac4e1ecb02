//! Tests of very large collections and patched strings in the log, on a simulated disk.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::BytesMut;

use crate::log::tests::sim_disk::{PowerCut, SimDisk};
use crate::store::merge::MergeOutcome;
use kvorum_base::id::Actor;
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_causality::watermark::Watermark;
use kvorum_value::entry::Entry;
use kvorum_value::fixtures::{KINDS, addition, filled, len_of};
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::record::{decode, is_dependent};
use kvorum_value::string_patch::StringEdit;
use kvorum_value::view::{KeyReader, ValueKind};

use super::compaction::{NOW, StoreFixture, UNREPLICATED, log_dir, vnode_of};

const BUDGET: u64 = 256 << 10;
const KEY: &[u8] = b"large";

fn open(disk: &SimDisk, budget: u64) -> StoreFixture {
    assert_ne!(vnode_of(KEY), UNREPLICATED);
    let rig = StoreFixture::open_with_budget(Arc::new(disk.clone()), log_dir(), budget).unwrap();
    rig.store.finish_replay();
    rig
}

fn add(rig: &StoreFixture, kind: ValueKind, range: std::ops::Range<usize>) {
    for from in range.clone().step_by(100) {
        let edits = (from..range.end.min(from + 100)).map(|nth| addition(kind, nth));
        rig.apply(KEY, &Mutation::edit(kind, edits));
        rig.store.spill_if_needed(NOW);
    }
}

/// The key's entry, copied out of the store's page file.
fn entry_of(rig: &StoreFixture) -> Entry {
    let mut entry = Entry::new();
    if let Some(record) = rig.state().remove(KEY) {
        decode(&record).unwrap().1.merge_into(&mut entry);
    }
    entry
}

/// Applies a change as another node than the fixture's, and returns its record.
fn write(rig: &StoreFixture, change: &Mutation<'_>) -> BytesMut {
    let mut record = BytesMut::new();
    let actor = Actor(9 << 16);
    rig.store
        .write(vnode_of(KEY), NOW, |keys| keys.apply(KEY, change, actor, &mut record))
        .unwrap();
    record
}

fn receive(rig: &StoreFixture, bytes: &[u8]) -> MergeOutcome {
    let (key, record) = decode(bytes).unwrap();
    rig.store.write(vnode_of(KEY), NOW, |keys| keys.merge(key, &record, bytes))
}

fn compact(rig: &mut StoreFixture) {
    let last = rig.log.roll().unwrap();
    assert!(rig.shared.request());
    rig.run();
    assert!(rig.sealed().iter().all(|&(lane, number)| number >= last[lane]));
}

fn restart(rig: StoreFixture, disk: &SimDisk, budget: u64) -> StoreFixture {
    rig.log.sync().unwrap();
    drop(rig);
    disk.process_kill();
    open(disk, budget)
}

/// Runs `act` while another thread adds elements, from `from` on.
fn while_adding<T>(rig: &StoreFixture, kind: ValueKind, from: usize, act: impl FnOnce() -> T) -> T {
    let is_done = AtomicBool::new(false);
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let each = (from..from + 3_000).take_while(|_| !is_done.load(Ordering::Relaxed));
            each.for_each(|nth| add(rig, kind, nth..nth + 1));
        });
        let done = act();
        is_done.store(true, Ordering::Relaxed);
        done
    })
}

#[test]
fn collection_larger_than_the_budget_survives_compaction_and_restart_within_it() {
    for kind in KINDS {
        let disk = SimDisk::default();
        let mut rig = open(&disk, BUDGET);
        add(&rig, kind, 0..12_000);
        // What the last command has touched got a second chance.
        (0..2).for_each(|_| rig.store.spill_if_needed(NOW));
        assert!(rig.store.used() as u64 <= BUDGET && rig.store.page_stats().0 > BUDGET);
        let rewrite = || rig.store.move_off_lock(vnode_of(KEY), KEY).unwrap();
        assert!(while_adding(&rig, kind, 12_000, rewrite) > Some(BUDGET as usize));
        let expected = entry_of(&rig);
        for _ in 0..2 {
            rig = restart(rig, &disk, BUDGET);
            assert!(
                rig.store.used() as u64 <= BUDGET + BUDGET / 4,
                "{kind:?}: {}",
                rig.store.used()
            );
            assert!(entry_of(&rig) == expected, "{kind:?}");
            compact(&mut rig);
        }
        rig.apply(KEY, &Mutation::Delete);
        assert_eq!(rig.store.page_stats().0, 0);
    }
}

#[test]
fn power_cut_while_a_state_is_logged_in_parts_loses_nothing() {
    let disk = SimDisk::default();
    let rig = open(&disk, 0);
    add(&rig, ValueKind::Hash, 0..1_000);
    let expected = entry_of(&rig);
    assert!(expected.needs_parts());
    drop(restart(rig, &disk, 0));
    let mut cuts = 0;
    for number in (1..).step_by(3) {
        let disk = disk.fork();
        let mut rig = open(&disk, 0);
        disk.cut_at(PowerCut::AfterWrite(disk.writes() + number));
        let _ = rig.log.roll();
        rig.shared.request();
        while !disk.is_off() && rig.shared.status().requested {
            rig.compactor.step();
        }
        drop(rig);
        if !disk.is_off() {
            break;
        }
        cuts += 1;
        disk.power_cut(number);
        assert!(entry_of(&open(&disk, 0)) == expected, "write {number}");
    }
    assert!(cuts > 10, "{cuts}");
}

#[test]
fn state_from_a_peer_is_merged_with_concurrent_writes_and_logged() {
    for (kind, own) in [(ValueKind::Set, 0), (ValueKind::List, 10), (ValueKind::Zset, 4_000)] {
        let disk = SimDisk::default();
        let mut rig = open(&disk, BUDGET);
        add(&rig, kind, 20_000..20_000 + own);
        let mut theirs = Entry::new();
        let edits = Mutation::edit(kind, (0..6_000).map(|nth| addition(kind, nth)));
        theirs.apply(&edits, kvorum_base::time::Dot::new(Hlc(5), Actor(7 << 16)), NOW).unwrap();
        let merge = || {
            rig.store.merge_in_parts(vnode_of(KEY), KEY, theirs.clone(), &Watermark::NONE).unwrap()
        };
        assert_eq!(while_adding(&rig, kind, 30_000, merge), Some(MergeOutcome::Changed));
        assert_eq!(merge(), Some(MergeOutcome::Done));
        let merged = entry_of(&rig);
        let written = merged.context().n(Actor(1 << 16)) as usize - own.div_ceil(100);
        assert_eq!(len_of(&merged), 6_000 + own + written, "{kind:?}");
        rig = restart(rig, &disk, BUDGET);
        assert!(entry_of(&rig) == merged, "{kind:?}");
        compact(&mut rig);
        assert!(entry_of(&restart(rig, &disk, 0)) == merged, "{kind:?}");
    }
}

#[test]
fn state_from_a_peer_does_not_undo_a_delete() {
    let (rig, theirs) = (open(&SimDisk::default(), 0), filled(ValueKind::Set, 3_000));
    let merge =
        || rig.store.merge_in_parts(vnode_of(KEY), KEY, theirs.clone(), &Watermark::NONE).unwrap();
    assert_eq!(merge(), Some(MergeOutcome::Changed));
    rig.apply(KEY, &Mutation::Delete);
    assert_eq!(merge(), Some(MergeOutcome::Done));
    assert!(entry_of(&rig).is_tombstone());
}

#[test]
fn patches_are_logged_small_merged_in_order_and_compressed_at_rest() {
    let disks = [SimDisk::default(), SimDisk::default()];
    let [author, replica] = [0, 1].map(|nth| open(&disks[nth], 0));
    let value = vec![b'a'; 50_000].into();
    let first =
        write(&author, &Mutation::Put { value, expire: kvorum_value::mutation::Expire::Clear });
    let patch = |at: usize| Mutation::Patch(Box::new(StringEdit::at(50_000, at, b"b"[..].into())));
    let [second, third] = [1, 2].map(|at| write(&author, &patch(at)));
    assert!(is_dependent(&second) && second.len() < 100);
    assert_eq!(receive(&replica, &second), MergeOutcome::LacksBase);
    assert_eq!(receive(&replica, &first), MergeOutcome::Done);
    assert_eq!(receive(&replica, &third), MergeOutcome::LacksBase);
    let lane = replica.log.lane(vnode_of(KEY));
    let logged = replica.log.appended(lane);
    for record in [&second, &third, &second] {
        assert_eq!(receive(&replica, record), MergeOutcome::Done);
    }
    assert!(replica.log.appended(lane) - logged < 400);
    let text = |rig: &StoreFixture| entry_of(rig).view(NOW).unwrap().string().unwrap().into_owned();
    let expected = text(&author);
    assert!(expected.starts_with(b"abba"));
    for (mut rig, disk) in [author, replica].into_iter().zip(&disks) {
        rig = restart(rig, disk, 0);
        compact(&mut rig);
        rig.store.compress_rested_values(vnode_of(KEY), NOW);
        assert!(rig.store.memory() > 50_000);
        rig.store.compress_rested_values(vnode_of(KEY), UnixMs(NOW.0 + 60_000));
        assert!(rig.store.memory() < 1_000 && !rig.store.has_patched_values(vnode_of(KEY)));
        assert_eq!(text(&restart(rig, disk, 0)), expected);
    }
}

#[test]
fn patches_of_many_strings_stay_within_the_quota() {
    let disk = SimDisk::default();
    let rig = open(&disk, 16 << 20);
    let keys = || (0..2_000).map(|nth| format!("bitmap:{nth}"));
    keys().for_each(|key| rig.put(&key, &"a".repeat(5_000)));
    let before = rig.store.memory();
    for at in [0, 1] {
        let patch = Mutation::Patch(Box::new(StringEdit::at(5_000, at, b"b"[..].into())));
        keys().for_each(|key| rig.apply(key.as_bytes(), &patch));
    }
    assert!(rig.store.memory() < before + (2 << 20), "{} bytes", rig.store.memory());
    let (rig, expected) = (restart(rig, &disk, 16 << 20), format!("bb{}", "a".repeat(4_998)));
    for key in keys().map(String::into_bytes) {
        let text = rig.store.read(vnode_of(&key), NOW, |keys| {
            Some(keys.view(&key)?.string().unwrap().into_owned())
        });
        assert_eq!(text.as_deref(), Some(expected.as_bytes()));
    }
}

#[test]
fn short_range_is_removed_by_name_while_a_member_is_unlinked() {
    let rig = open(&SimDisk::default(), 0);
    let trim = Mutation::edit_one(ValueKind::List, Edit::RemoveRange { index: 0, count: 50 });
    let patch = Mutation::Patch(Box::new(StringEdit::at(5_000, 0, b"b"[..].into())));
    for (has_unlinked_member, expected) in [(false, [true, true]), (true, [false, true])] {
        rig.store.set_has_unlinked_member(has_unlinked_member);
        rig.apply(KEY, &Mutation::Delete);
        add(&rig, ValueKind::List, 0..300);
        let trimmed = write(&rig, &trim);
        rig.put("large", &"a".repeat(5_000));
        assert_eq!([trimmed, write(&rig, &patch)].map(|record| is_dependent(&record)), expected);
    }
}
