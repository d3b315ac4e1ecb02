//! Keys purged below a vnode's GC watermark stay deleted across restarts and compaction.

use std::sync::Arc;

use bytes::BytesMut;
use proptest::prelude::*;

use crate::compaction::tests::compaction::{LAYOUT, NOW, StoreFixture, UNREPLICATED, log_dir};
use crate::log::tests::sim_disk::SimDisk;
use kvorum_base::id::{Actor, Boot, NodeId, VnodeId};
use kvorum_base::time::Hlc;
use kvorum_ring::database::Database;
use kvorum_value::mutation::Mutation;

/// Above all writes in these tests.
const WATERMARK: Hlc = Hlc((NOW.0 + 4_096) << 16);

fn raise_watermarks(rig: &StoreFixture, watermark: Hlc) -> usize {
    let mut purged = 0;
    for vnode in (0..LAYOUT.vnodes).map(VnodeId) {
        rig.store.write(vnode, NOW, |keys| {
            keys.raise_watermark(watermark);
            while let (some, true) = keys.purge_tombstones() {
                purged += some;
            }
            purged += keys.purge_tombstones().0;
        });
    }
    purged
}

/// FLUSHALL, or FLUSHDB of a database.
fn clear(rig: &StoreFixture, scope: Option<Database>) {
    for vnode in (0..LAYOUT.vnodes).map(VnodeId).filter(|vnode| *vnode != UNREPLICATED) {
        let (actor, mut out) = (Actor::new(NodeId(1), Boot(1)), BytesMut::new());
        rig.store.write(vnode, NOW, |keys| keys.clear_database(scope, actor, &mut out));
    }
}

#[test]
fn watermark_survives_restart_and_compaction() {
    let disk = SimDisk::default();
    let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    for key in 0..60 {
        rig.put(&format!("key:{key}"), "some value");
    }
    for key in 0..50 {
        rig.apply(format!("key:{key}").as_bytes(), &Mutation::Delete);
    }
    let held = rig.state().len();
    raise_watermarks(&rig, WATERMARK);
    let left = rig.state();
    assert!(held > 50 && left.len() == 10, "{held}, then {}", left.len());
    for _ in 0..2 {
        rig.log.close().unwrap();
        rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
        raise_watermarks(&rig, Hlc::ZERO);
        assert_eq!(rig.state(), left);
        let watermarks =
            (0..LAYOUT.vnodes).map(|vnode| rig.store.watermark(VnodeId(vnode)).common());
        assert!(
            watermarks.filter(|watermark| *watermark == WATERMARK).count() > 4,
            "the log has them"
        );
        assert!(rig.shared.request());
        rig.run();
    }
}

/// A node has no tombstones for the deletes below a watermark that it adopted from peers.
#[test]
fn restored_watermark_is_logged_at_once() {
    let disk = SimDisk::default();
    let rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
    rig.store.write(VnodeId(1), NOW, |keys| keys.restore_watermark(WATERMARK));
    rig.log.close().unwrap();
    let rig = StoreFixture::open(Arc::new(disk), log_dir()).unwrap();
    assert_eq!(
        [0, 1].map(|vnode| rig.store.watermark(VnodeId(vnode)).common()),
        [Hlc::ZERO, WATERMARK]
    );
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    /// For any writes, deletes and compactions between watermarks, a restart restores exactly the
    /// previous state.
    #[test]
    fn purged_keys_are_not_resurrected_by_replay(seed in any::<u64>(), watermarks in 1usize..5, clears in 0usize..6) {
        let disk = SimDisk::default();
        let mut rig = StoreFixture::open(Arc::new(disk.clone()), log_dir()).unwrap();
        for nth in 0..watermarks {
            rig.write_random_ops(seed.wrapping_add(nth as u64), 80);
            if nth == clears {
                clear(&rig, None);
                rig.write_random_ops(seed.wrapping_sub(nth as u64), 20);
            } else {
                raise_watermarks(&rig, WATERMARK);
            }
            if nth % 2 == 1 {
                prop_assert!(rig.shared.request());
                rig.run();
            }
        }
        let before = rig.state();
        rig.log.close().unwrap();
        let rig = StoreFixture::open(Arc::new(disk), log_dir()).unwrap();
        raise_watermarks(&rig, Hlc::ZERO);
        prop_assert_eq!(rig.state(), before);
    }
}
