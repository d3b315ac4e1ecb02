//! A transaction that is undone at any command leaves no trace in memory, in the log or in a backup.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::BytesMut;
use fastrand::Rng;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_ring::database::Database;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::string_patch::StringEdit;
use kvorum_value::view::{KeyReader, ValueKind};

use super::in_place::random_mutation;
use crate::compaction::tests::compaction::{
    ACTOR, LAYOUT, NOW, StoreFixture, UNREPLICATED, log_dir,
};
use crate::log::position::LogPosition;
use crate::log::tests::sim_disk::SimDisk;
use crate::store::Store;
use crate::store::block::Block;
use crate::store::point_in_time::PointInTime;
use crate::store::txn::TxnGuard;

pub(super) const VNODES: [VnodeId; 2] = [VnodeId(4), UNREPLICATED];

pub(super) fn open(disk: &SimDisk, budget: u64) -> StoreFixture {
    StoreFixture::open_with(Arc::new(disk.clone()), log_dir(), budget, 64 << 10).unwrap()
}

/// Writes one of `count` keys, or flushes. Returns the form that the key had, or the flush's.
pub(super) fn change(txn: &mut TxnGuard<'_>, count: usize, rng: &mut Rng) -> &'static str {
    let (vnode, nth) = (VNODES[rng.usize(..2)], rng.usize(..count));
    let mut keys = txn.write_vnode(vnode).unwrap();
    if vnode == UNREPLICATED && rng.u16(..count as u16 * 2) == 0 {
        let has_overflow = keys.vnode.has_keys_on_disk();
        keys.clear_as_only_replica();
        return if has_overflow { "flush of keys on disk" } else { "flush" };
    }
    let name = format!("{vnode:?}:{nth:040}");
    let key = &Database(nth as u8 % 2).stored(name.as_bytes());
    let form = match keys.find(keys.seed().hash_key(key), key) {
        None => "missing",
        Some(block) if block.is_cold() => "cold",
        Some(block) if block.is_large() => "large",
        Some(_) => "small",
    };
    let blind = Mutation::Put { value: b"blind".into(), expire: Expire::Clear };
    let mutation = match rng.u8(..8) == 0 && !keys.needs_load(key, &blind) {
        true => blind,
        false => {
            keys.load_locked(key).unwrap();
            random_mutation(&keys, key, (ValueKind::ALL[nth % 5], [9, 1_500][nth % 3 / 2]), rng)
        }
    };
    // It may be refused, as an increment of a text is.
    let _ = keys.apply(key, &mutation, ACTOR, &mut BytesMut::new());
    form
}

/// The keys, Merkle roots, counters and the end of the log.
fn state_of(fixture: &StoreFixture) -> impl PartialEq + std::fmt::Debug + use<> {
    let store = &fixture.store;
    let of_vnode = |vnode| {
        let counts = store.counts(vnode);
        let counts = (counts.key_count, counts.live, counts.expiring, store.databases(vnode));
        (store.tree(vnode, |tree| tree.root()), counts)
    };
    let live = VNODES.map(|vnode| store.counts(vnode).live).iter().sum::<usize>();
    assert!(store.exact_total(Database::FIRST).is_none_or(|total| total == live));
    let lanes = (0..LAYOUT.lanes.into()).map(|lane| fixture.log.lane_bytes(lane));
    let cleared: Vec<LogPosition> = store.clear_positions();
    (fixture.state(), VNODES.map(of_vnode), cleared, Vec::from_iter(lanes))
}

fn read_all(mut backup: PointInTime) -> BTreeMap<Vec<u8>, String> {
    let mut keys = BTreeMap::new();
    let mut visit = |key: &[u8], record: kvorum_value::record::Record<'_>| {
        assert_eq!(keys.insert(key.to_vec(), format!("{:?}", record.hlc_max())), None);
        Ok(())
    };
    while backup.read(&mut visit).unwrap() {}
    keys
}

fn assert_memory_is_accounted(store: &Store) {
    for vnode in VNODES {
        store.write(vnode, NOW, |keys| keys.clear(LogPosition::default()));
    }
    assert_eq!((store.used() - store.table_memory(), store.overflow.keys()), (0, 0));
}

#[test]
fn undone_txn_leaves_keys_trees_counters_log_and_backups_as_they_were() {
    let mut forms = BTreeMap::<&str, usize>::new();
    for seed in 0..24 {
        println!("seed {seed}");
        let (rng, disk) = (&mut Rng::with_seed(seed), SimDisk::default());
        let (count, budget) = [(12, 0), (40, 20 << 10), (3_000, 256 << 10)][seed as usize % 3];
        let mut fixture = open(&disk, budget);
        let store = &fixture.store.clone();
        store.set_single_node(seed % 2 == 0);
        for _ in 0..6 {
            for _ in 0..count / 4 {
                store.txn(&VNODES, NOW, |txn| {
                    rng.bool().then(|| txn.enable_undo());
                    (0..4).for_each(|_| _ = change(txn, count, rng));
                });
                fixture.log.sync_lane(0).unwrap();
                store.spill_if_needed(NOW);
            }
            let before = state_of(&fixture);
            let expected = read_all(PointInTime::begin(store, &VNODES, NOW));
            let backup = PointInTime::begin(store, &VNODES, NOW);
            store.txn(&VNODES[..1], NOW, |txn| {
                txn.enable_undo();
                txn.lock_additional(VNODES[1]);
                for _ in 0..rng.usize(..4 * count) {
                    *forms.entry(change(txn, count, rng)).or_default() += 1;
                }
                txn.undo();
            });
            assert!(state_of(&fixture) == before);
            assert_eq!(read_all(backup), expected);
        }
        // The restored blocks must still point to their frames.
        let keys = fixture.state();
        assert!(fixture.shared.request());
        fixture.run();
        fixture.log.close().unwrap();
        assert!(open(&disk, 0).state() == keys);
        assert_memory_is_accounted(store);
    }
    let all = ["cold", "flush", "flush of keys on disk", "large", "missing", "small"];
    assert_eq!(Vec::from_iter(forms.into_keys()), all);
}

#[test]
fn patches_copy_no_string_and_are_undone() {
    let (fixture, rng) = (open(&SimDisk::default(), 0), &mut Rng::with_seed(1));
    let (store, vnode) = (&fixture.store, VNODES[0]);
    let apply = |txn: &mut TxnGuard<'_>, change| {
        txn.write_vnode(vnode).unwrap().apply(b"k", &change, ACTOR, &mut BytesMut::new()).unwrap()
    };
    let read = |txn: &TxnGuard<'_>| {
        let keys = txn.read_vnode(vnode).unwrap();
        let string = keys.view(b"k").unwrap().string().unwrap().into_owned();
        let entry = keys.find(keys.seed.hash_key(b"k"), b"k").and_then(Block::large_ref);
        (string, entry.map(|entry| entry.only_string().unwrap().1.bytes.as_ptr()))
    };
    let put = |rng: &mut Rng| Mutation::Put {
        value: Vec::from_iter((0..4_000).map(|_| rng.u8(..))).into(),
        expire: Expire::Clear,
    };
    let patch = |len, at| Mutation::Patch(StringEdit::at(len, at, b"patched".into()).into());
    store.txn(&[vnode], NOW, |txn| [put(rng), patch(4_000, 0)].map(|it| apply(txn, it)));
    for _ in 0..50 {
        let before = fixture.state();
        store.txn(&[vnode], NOW, |txn| {
            let (old, buffer) = read(txn);
            txn.enable_undo();
            for _ in 0..2 {
                apply(txn, patch(old.len(), rng.usize(..3_000)));
            }
            assert!(buffer.is_some() && read(txn).1 == buffer, "it is patched in place");
            for _ in 0..rng.usize(..8) {
                let len = read(txn).0.len();
                let change = match rng.u8(..6) {
                    0 => put(rng),
                    1 => Mutation::Expire(Some(UnixMs(NOW.0 + 9_000))),
                    2 => patch(len, len - 3),
                    _ => patch(len, rng.usize(..len + 9)),
                };
                apply(txn, change);
            }
            txn.undo();
            assert!(read(txn).0 == old);
        });
        assert!(fixture.state() == before);
    }
    assert_memory_is_accounted(store);
}

#[test]
fn restored_key_still_expires() {
    let (fixture, at) = (open(&SimDisk::default(), 0), UnixMs(NOW.0 + 5_000));
    let put = |expire| Mutation::Put { value: b"v".into(), expire };
    let apply = |txn: &mut TxnGuard<'_>, change| {
        txn.write_vnode(UNREPLICATED).unwrap().apply(b"k", &change, ACTOR, &mut BytesMut::new())
    };
    fixture.store.txn(&[UNREPLICATED], NOW, |txn| apply(txn, put(Expire::At(at)))).unwrap();
    fixture.store.txn(&[UNREPLICATED], NOW, |txn| {
        txn.enable_undo();
        apply(txn, put(Expire::Clear)).unwrap();
        txn.write_vnode(UNREPLICATED).unwrap().clear_as_only_replica();
        txn.undo();
        assert_eq!(txn.read_vnode(UNREPLICATED).unwrap().view(b"k").unwrap().expire_at, Some(at));
    });
    assert!(fixture.store.has_expiry_due(UNREPLICATED, UnixMs(at.0 + 60_000)));
}

#[test]
fn undone_txn_leaves_a_watched_key_missing_as_before() {
    let store = open(&SimDisk::default(), 0).store;
    store.txn(&VNODES, NOW, |txn| {
        let ticket = txn.write_vnode(VNODES[0]).unwrap().watch_absence(b"k", 7);
        txn.enable_undo();
        let mut keys = txn.write_vnode(VNODES[0]).unwrap();
        let put = Mutation::Put { value: b"v".into(), expire: Expire::Clear };
        keys.apply(b"k", &put, ACTOR, &mut BytesMut::new()).unwrap();
        assert_eq!(keys.absence_ticket(b"k"), None);
        txn.undo();
        assert_eq!(txn.write_vnode(VNODES[0]).unwrap().absence_ticket(b"k"), Some(ticket));
    });
}

/// Otherwise it would remove the frames of keys that a crash or an undo brings back.
#[test]
fn compaction_does_not_see_a_flush_before_its_commit() {
    let store = open(&SimDisk::default(), 0).store;
    store.txn(&[UNREPLICATED], NOW, |txn| {
        txn.write_vnode(UNREPLICATED).unwrap().clear_as_only_replica();
        txn.release_metadata();
        assert_eq!(store.clear_positions()[UNREPLICATED.index()], LogPosition::default());
    });
    assert!(store.clear_positions()[UNREPLICATED.index()] > LogPosition::default());
}
