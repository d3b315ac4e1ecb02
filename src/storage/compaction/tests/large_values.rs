//! Tests of moving large collections under concurrent writes, on a simulated disk.

use std::sync::Arc;

use bytes::BytesMut;

use crate::compaction::CompactionStep;
use crate::log::CommitPoint;
use crate::log::frame::FrameKind as Frame;
use crate::log::position::LogPosition;
use crate::log::prewrite::uncopied_size_min;
use crate::log::tests::sim_disk::SimDisk;
use kvorum_base::id::Actor;
use kvorum_base::time::UnixMs;
use kvorum_value::mutation::{Edit, Expire, Mutation};
use kvorum_value::record::{decode, encode_full_state};
use kvorum_value::view::ValueKind;

use super::compaction::{StoreFixture, UNREPLICATED, log_dir, vnode_of};

/// One key for which this node is the only replica, and one replicated key.
fn keys() -> [Vec<u8>; 2] {
    [true, false].map(|is_only_replica| {
        let mut names = (0..).map(|nth| format!("set:{nth}").into_bytes());
        names.find(|name| (vnode_of(name) == UNREPLICATED) == is_only_replica).expect("one of many")
    })
}

fn member(nth: u32) -> Vec<u8> {
    format!("member {nth}").into_bytes()
}

fn add(rig: &StoreFixture, key: &[u8], members: std::ops::Range<u32>) {
    rig.apply(key, &Mutation::edit(ValueKind::Set, members.map(|nth| Edit::member(member(nth)))));
}

/// A store with a large collection.
fn rig(disk: &SimDisk, key: &[u8]) -> StoreFixture {
    let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    add(&rig, key, 0..400);
    rig
}

/// Moves a collection, running `act` after it has been encoded. Returns whether it was moved.
fn move_while(rig: &StoreFixture, key: &[u8], act: impl FnOnce()) -> bool {
    let vnode = vnode_of(key);
    let entry =
        rig.store.write(vnode, UnixMs(0), |keys| keys.begin_off_lock_state(key)).expect("large");
    let mut record = BytesMut::new();
    encode_full_state(&mut record, key, &entry);
    act();
    let prewritten = rig.store.prewrite(vnode, &record);
    let moved = rig.store.txn_prewritten(&[vnode], UnixMs(0), prewritten, |txn| {
        txn.write_vnode(vnode)?.finish_off_lock_state(&record)
    });
    moved.is_some()
}

/// Compacts away the earlier frames, restarts, and returns the key's recovered record.
fn compact_and_recover(disk: &SimDisk, mut rig: StoreFixture, key: &[u8]) -> Option<Vec<u8>> {
    rig.log.roll().unwrap();
    assert!(rig.shared.request());
    rig.run();
    drop(rig);
    disk.process_kill();
    StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap().state().remove(key)
}

#[test]
fn concurrent_changes_are_appended_after_moved_state() {
    for key in &keys() {
        let disk = SimDisk::default();
        let rig = rig(&disk, key);
        let moved = move_while(&rig, key, || {
            for nth in 0..30 {
                let gone = Edit::remove(member(3 * nth));
                rig.apply(key, &Mutation::edit_one(ValueKind::Set, gone));
                add(&rig, key, 500 + nth..501 + nth);
            }
            add(&rig, key, 1_000..1_003);
            add(&rig, b"another", 0..300);
        });
        assert!(moved);
        let expected = rig.state().remove(key).expect("there");
        assert!(
            !rig.store
                .write(vnode_of(key), UnixMs(0), |keys| keys.finish_off_lock_state(&[]).is_some())
        );
        let after = compact_and_recover(&disk, rig, key).expect("there");
        assert!(decode(&after).unwrap() == decode(&expected).unwrap());
    }
}

/// An older State frame appended after a newer one would supersede it.
#[test]
fn concurrently_replaced_collection_is_not_moved() {
    for key in &keys() {
        let acts: [&dyn Fn(&StoreFixture); 3] = [
            &|rig| rig.apply(key, &Mutation::Delete),
            &|rig| {
                rig.apply(key, &Mutation::Delete);
                add(rig, key, 0..300);
            },
            &|rig| {
                let others =
                    (0..300).map(|nth| kvorum_value::element::Element::member(member(nth)));
                rig.apply(key, &Mutation::create(ValueKind::Set, None, others.collect()));
            },
        ];
        for act in acts {
            let disk = SimDisk::default();
            let rig = rig(&disk, key);
            assert!(!move_while(&rig, key, || act(&rig)));
            let expected = rig.state().remove(key);
            let after = compact_and_recover(&disk, rig, key);
            assert_eq!(after.is_some(), expected.is_some());
            if let (Some(after), Some(expected)) = (after, expected) {
                assert!(decode(&after).unwrap() == decode(&expected).unwrap());
            }
        }
    }
}

/// A busy collection may have very many Join frames whose base State was in a removed segment.
#[test]
fn replay_skips_delta_for_missing_key() {
    let [_, key] = keys();
    let (vnode, mut record) = (vnode_of(&key), BytesMut::new());
    let from = rig(&SimDisk::default(), &key);
    let change = Mutation::edit_one(ValueKind::Set, Edit::member(member(1_000)));
    from.store
        .write(vnode, UnixMs(0), |keys| keys.apply(&key, &change, Actor(1 << 16), &mut record))
        .expect("room");
    let rig = StoreFixture::open(Arc::new(SimDisk::default()), log_dir()).unwrap();
    let replay = || {
        let position = LogPosition { segment: 2, offset: 100 };
        rig.store
            .write(vnode, UnixMs(0), |keys| keys.replay(Frame::Join, position, &record))
            .unwrap();
        rig.store.counts(vnode).key_count
    };
    assert_eq!(replay(), 0);
    rig.store.record_missing_frames([vnode]);
    assert_eq!(replay(), 1, "it may be all that is left");
}

/// The records have one address and length, and only the first can be prewritten.
#[test]
fn long_strings_of_one_transaction_survive_compaction_and_a_crash() {
    let (disk, [_, first]) = (SimDisk::default(), keys());
    let (rig, vnode) = (rig(&disk, &first), vnode_of(&first));
    let names = (10..).map(|nth| format!("long:{nth}").into_bytes());
    let names = Vec::from_iter(names.filter(|name| vnode_of(name) == vnode).take(2));
    let (mut rng, mut out) = (fastrand::Rng::with_seed(1), BytesMut::new());
    rig.store.txn(&[vnode], UnixMs(1_000), |txn| {
        for name in &names {
            let value = (0..=uncopied_size_min()).map(|_| rng.u8(..)).collect();
            let (put, actor) = (Mutation::Put { value, expire: Expire::Clear }, rig.store.actor());
            out.clear();
            txn.write_vnode(vnode).unwrap().apply(name, &put, actor, &mut out).unwrap();
        }
    });
    let state = rig.state();
    assert_eq!(compact_and_recover(&disk, rig, &names[0]).as_ref(), Some(&state[&names[0]]));
    assert_eq!(
        StoreFixture::open(Arc::new(disk), log_dir()).unwrap().state()[&names[1]],
        state[&names[1]]
    );
}

#[test]
fn unwritten_copy_leaves_its_key_readable_and_an_unwritten_change_does_not() {
    for (members, is_off_lock) in [(2, false), (400, false), (400, true)] {
        let (disk, key, vnode) = (SimDisk::default(), b"set", vnode_of(b"set"));
        let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
        add(&rig, key, 0..members);
        rig.log.roll().unwrap();
        disk.fail_writes(true);
        if is_off_lock {
            assert!(rig.store.move_as_one_frame(vnode, key).is_some());
        } else {
            assert!(rig.shared.request());
            while matches!(rig.compactor.step(), CompactionStep::Progress { .. }) {}
        }
        assert!(rig.log.sync().is_err(), "the copy waits");
        let is_readable = || {
            let mut commit = CommitPoint::default();
            rig.log.extend_commit_to_key(vnode, Some(key), &mut commit);
            rig.log.write_out(&commit).is_ok()
        };
        assert!(is_readable(), "{members} members");
        add(&rig, key, members..members + 1);
        assert!(!is_readable(), "{members} members");
    }
}
