//! Merkle tree scrubbing: periodically recomputes each tree and repairs wrong buckets.
//!
//! A tree is updated incrementally under the lock that every write takes. A wrong one means a bug
//! or faulty memory, and would make exchanges repeat forever or, worse, miss differences. So each
//! vnode is rehashed in turn, a few thousand keys at a time, using about a thousandth of the node's
//! time.

use std::time::Duration;

use tracing::error;

use crate::base::id::VnodeId;
use crate::runtime::time::sleep;

use super::Engine;

/// Pause between two groups of buckets.
const CHECK_EVERY: Duration = Duration::from_millis(500);

impl Engine {
    /// Scrubs the trees of the vnodes that `vnodes` returns, one at a time, forever.
    pub(in crate::node) async fn scrub_trees_loop(&self, vnodes: impl Fn() -> Vec<VnodeId>) {
        loop {
            for vnode in vnodes() {
                self.scrub_tree(vnode).await;
            }
            // Also pause when the node stores no vnode.
            sleep(CHECK_EVERY).await;
        }
    }

    async fn scrub_tree(&self, vnode: VnodeId) {
        for group in self.store.bucket_groups(vnode) {
            let repaired = self.store.recompute_tree(vnode, group);
            self.metrics.tree_buckets_checked.add(u64::from(group.len()));
            if repaired > 0 {
                self.metrics.tree_buckets_mended.add(repaired as u64);
                error!(
                    vnode = vnode.0,
                    mended = repaired,
                    "Merkle tree was inconsistent and has been repaired"
                );
            }
            sleep(CHECK_EVERY).await;
        }
    }
}
