//! Checks before a large write that the disk has space for it. A frame that cannot be written holds
//! up every later reply from its vnode.

use kvorum_base::id::VnodeId;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::Mutation;

use super::Store;
use super::txn::TxnGuard;
use super::vnode_write::VnodeWrite;

/// A write up to this size relies on the preallocated segment.
const UNCHECKED_SIZE_MAX: usize = 64 << 10;

impl Store {
    /// Whether the disk can take a write of `size` bytes to `vnode`.
    #[inline]
    pub fn has_space_for(&self, vnode: VnodeId, size: usize) -> bool {
        size <= UNCHECKED_SIZE_MAX
            || self.log().is_none_or(|log| log.has_space_for(vnode, size as u64))
    }
}

impl VnodeWrite<'_> {
    /// The same, on top of what the transaction has written so far.
    #[inline]
    pub fn has_space_for(&self, size: usize) -> bool {
        let staged = || self.journal.staged.map_or(0, |frames| frames.buffered_size());
        size <= UNCHECKED_SIZE_MAX || self.store.has_space_for(self.journal.vnode, size + staged())
    }
}

impl TxnGuard<'_> {
    /// The same for any of its vnodes, which share a lane.
    #[inline]
    pub fn has_space_for(&mut self, size: usize) -> bool {
        size <= UNCHECKED_SIZE_MAX || {
            let first = self.vnodes().next();
            first.and_then(|vnode| self.write_vnode(vnode)).is_none_or(|it| it.has_space_for(size))
        }
    }
}

/// How many bytes of a long string `change` logs again, unless it has a dependent record.
pub(super) fn relogged_size(entry: &Entry, change: &Mutation<'_>) -> usize {
    let keeps_value =
        matches!(change, Mutation::Expire(_) | Mutation::Patch(_) | Mutation::WithContext(_));
    if keeps_value && entry.is_large() && !entry.has_large_collection() { entry.size() } else { 0 }
}
