//! Growing and shrinking a vnode's table, and accounting for its memory.

use super::block::Block;
use super::vnode_write::VnodeWrite;

/// A table is shrunk only if it has more than this many buckets, and more than `SPARSE_FACTOR` per
/// key.
const SHRINK_BUCKETS_MIN: usize = 64;
const SPARSE_FACTOR: usize = 8;

impl VnodeWrite<'_> {
    /// Inserts a block whose key is not in the table.
    pub(super) fn insert(&mut self, hash: u64, block: Block) {
        self.vnode.key_count += 1;
        if self.table.insert(self.store.seed(), self.vnode.index, hash, block) {
            self.account_table();
        }
    }

    /// Sizes the table for `keys` keys up front, since each growth step rehashes every key.
    pub(super) fn reserve(&mut self, keys: usize) {
        let seed = self.seed();
        self.table.reserve(seed, self.vnode.index, keys);
        self.account_table();
    }

    /// Shrinks a nearly empty table, since every scan of its keys visits all buckets.
    pub(super) fn shrink_if_sparse(&mut self) {
        if self.table.buckets() > SHRINK_BUCKETS_MIN
            && self.table.len() < self.table.buckets() / SPARSE_FACTOR
        {
            let (seed, capacity) = (self.seed(), 2 * self.table.len());
            self.table.shrink_to(seed, self.vnode.index, capacity);
            self.account_table();
        }
    }

    /// Shrinks the table to fit its keys.
    pub(super) fn fit_table(&mut self) {
        let seed = self.seed();
        self.table.shrink_to(seed, self.vnode.index, 0);
        self.account_table();
    }

    /// Updates the table's version and memory accounting after a possible rehash.
    pub(super) fn account_table(&mut self) {
        self.vnode.table_version += 1;
        let size = self.table.size();
        self.store.resize_tables(self.vnode.table_bytes, size);
        self.vnode.table_bytes = size;
    }
}
