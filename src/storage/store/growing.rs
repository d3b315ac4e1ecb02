//! A vnode's table grows and shrinks, and its memory is counted.

use super::block::Block;
use super::vnode_write::VnodeWrite;

/// A table of so many buckets is never made smaller, and no other that has fewer than so many for each key.
const BUCKETS_KEPT: usize = 64;
const SPARSE: usize = 8;

impl VnodeWrite<'_> {
    /// Puts a block into the table, which does not hold its key.
    pub(super) fn insert(&mut self, hash: u64, block: Block) {
        self.vnode.held += 1;
        if self.table.insert(self.store.seed(), self.vnode.place, hash, block) {
            self.weigh_table();
        }
    }

    /// Makes the table large enough for `keys` keys, so that it need not grow step by step: each step
    /// looks at every key.
    pub(super) fn reserve(&mut self, keys: usize) {
        let seed = self.seed();
        self.table.reserve(seed, self.vnode.place, keys);
        self.weigh_table();
    }

    /// Gives back most of a table that is nearly empty. (Each look at its keys walks all of it.)
    pub(super) fn give_back_table(&mut self) {
        if self.table.buckets() > BUCKETS_KEPT && self.table.len() < self.table.buckets() / SPARSE {
            let (seed, room) = (self.seed(), 2 * self.table.len());
            self.table.shrink_to(seed, self.vnode.place, room);
            self.weigh_table();
        }
    }

    /// Gives back what the table has too much.
    pub(super) fn fit_table(&mut self) {
        let seed = self.seed();
        self.table.shrink_to(seed, self.vnode.place, 0);
        self.weigh_table();
    }

    /// The table may have been laid out anew.
    pub(super) fn weigh_table(&mut self) {
        self.vnode.layouts += 1;
        let size = self.table.size();
        self.store.resize_tables(self.vnode.table, size);
        self.vnode.table = size;
    }
}
