//! Compares a vnode that was restored from a checkpoint with one that was replayed, for tests.

use std::collections::BTreeMap;

use kvorum_anti_entropy::merkle::{BucketSet, MerkleTree};
use kvorum_base::hash::Digest;
use kvorum_base::id::VnodeId;
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_ring::database::flush_marker_scope;

use crate::store::accounting::BlockStats;
use crate::store::block::Block;
use crate::store::gc_watermark::whole_expiry;
use crate::store::vnode_read::{is_alive, state_digest};
use crate::store::{Store, VnodeState};

/// Each key's digest, and whether it may have been dropped without a frame. Also checks the
/// vnode's counters and its Merkle tree against its keys.
fn scan(store: &Store, vnode: VnodeId) -> BTreeMap<Vec<u8>, (Digest, bool)> {
    let (seed, watermark) = (store.seed(), store.watermark(vnode));
    let is_exact = store.state(vnode).is_only_replica;
    let (mut states, mut sum) = (BTreeMap::new(), VnodeState::default());
    let visit = |block: &Block| {
        let (key, hash) = (block.key(), seed.hash_key(block.key()));
        let is_droppable = !is_alive(&block.encoding())
            || flush_marker_scope(key).is_some()
            || whole_expiry(block).is_some_and(|end| Hlc::at(end) <= watermark.common());
        let stats = BlockStats::of(seed, hash, block);
        // A merge folds the causal history below the watermark, and a replay does not.
        let digest = if is_exact { state_digest(seed, hash, block) } else { stats.digest };

        let twice = states.insert(key.to_vec(), (digest, is_droppable));
        assert!(twice.is_none(), "{vnode:?} has {} twice", key.escape_ascii());
        sum.reaccount(hash, &BlockStats::NONE, &stats, UnixMs(0));
    };
    store.read(vnode, UnixMs(0), |keys| keys.table.visit_blocks(|_| true, visit));
    sum.key_count = states.len();
    let state = store.state(vnode);
    let counters = |it: &VnodeState| {
        let counts = [it.key_count, it.live, it.expiring, it.with_expiring_fields, it.cold];
        (counts, it.stored, it.other_databases.clone())
    };
    assert_eq!(counters(&state), counters(&sum), "the counters of {vnode:?}");
    let buckets = |tree: &MerkleTree| {
        let fresh = BucketSet::ALL.without(state.stale);
        Vec::from_iter(fresh.iter().map(|bucket| tree.buckets()[usize::from(bucket)]))
    };
    assert!(buckets(&state.tree) == buckets(&sum.tree), "the Merkle tree of {vnode:?}");
    states
}

/// # Panics
/// If the two differ in more than dead keys.
pub(crate) fn assert_same_vnode(restored: &Store, replayed: &Store, vnode: VnodeId) {
    assert_eq!(restored.watermark(vnode), replayed.watermark(vnode), "the watermark of {vnode:?}");
    let (ours, theirs) = (scan(restored, vnode), scan(replayed, vnode));
    for key in ours.keys().chain(theirs.keys()) {
        let pair = (ours.get(key), theirs.get(key));
        let is_same = match pair {
            (Some((one, _)), Some((other, _))) => one == other,
            (one, other) => one.or(other).is_some_and(|&(_, is_droppable)| is_droppable),
        };
        assert!(is_same, "checkpoint and replay differ in {}: {pair:?}", key.escape_ascii());
    }
}
