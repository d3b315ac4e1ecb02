//! Checks before a large write that the disk has space for it. A frame that cannot be written holds
//! up all later writes.

use std::sync::atomic::Ordering::Relaxed;

use kvorum_base::id::VnodeId;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::Mutation;
use kvorum_value::view::ValueKind;

use super::overflow::hash_range::DEAD_DIVISOR;
use super::txn::{StagedFrames, TxnGuard};
use super::vnode_read::VnodeRead;
use super::vnode_write::VnodeWrite;
use super::{Store, VnodeLog};

/// A write up to this size relies on the preallocated segment.
pub const UNCHECKED_SIZE_MAX: usize = 64 << 10;

/// Space is kept for a copy of a key that takes up to this part of the disk. For a larger one, that
/// would cost more than deleting all others could free.
const COPIED_KEY_DIVISOR: u64 = 3;

impl Store {
    /// Whether the disks of this node, and of the replicas that it needs, can take a write of `size`
    /// bytes to `vnode`.
    #[inline]
    pub fn has_space_for(&self, vnode: VnodeId, size: usize) -> bool {
        size <= UNCHECKED_SIZE_MAX
            || self.log().is_none_or(|log| {
                log.has_replica_space_for(size as u64) && log.has_space_for(vnode, size as u64)
            })
    }

    /// Whether this node's disk can take a copy of a stored value.
    pub(super) fn has_own_space_for(&self, vnode: VnodeId, size: usize) -> bool {
        size <= UNCHECKED_SIZE_MAX
            || self.log().is_none_or(|log| log.has_space_for(vnode, size as u64))
    }

    /// The space that compaction needs to move the largest key, where the logs may take `capacity`
    /// bytes. Until it has, it can remove no later segment.
    pub fn compaction_headroom(&self, capacity: u64) -> u64 {
        let sizes = self.vnodes.iter().map(|state| {
            let mut state = self.lock(state);
            state.key_size_max = state.key_size_max.min(state.stored);
            state.key_size_max as u64
        });
        let largest = sizes.filter(|&size| size <= capacity / COPIED_KEY_DIVISOR).max();
        largest.unwrap_or(0).saturating_sub(self.copied_bytes.load(Relaxed))
    }

    /// Records that compaction uses `size` bytes of that space for a key.
    pub(crate) fn record_copy(&self, size: usize) {
        if size > UNCHECKED_SIZE_MAX {
            self.copied_bytes.fetch_max(size as u64, Relaxed);
        }
    }

    /// Records that compaction has removed a segment of `size` bytes.
    pub(crate) fn record_removal(&self, size: u64) {
        self.copied_bytes.store(self.copied_bytes.load(Relaxed).saturating_sub(size), Relaxed);
    }

    /// By how much deletes and compaction may enlarge the page file. The keys that they recall leave
    /// dead rows, and displace other keys from memory.
    pub fn page_file_headroom(&self) -> u64 {
        (self.overflow.bytes() / DEAD_DIVISOR).min(self.sweep.budget()) as u64
    }
}

impl VnodeLog<'_> {
    /// The same, but a transaction that has begun runs whole.
    #[inline]
    pub(super) fn has_space_for(self, size: usize) -> bool {
        size <= UNCHECKED_SIZE_MAX
            || self.staged.is_some_and(StagedFrames::has_begun)
            || self.store.has_space_for(self.vnode, size)
    }
}

impl VnodeWrite<'_> {
    /// Whether the disk can take a write of `size` bytes, or its transaction has begun.
    #[inline]
    pub fn has_space_for(&self, size: usize) -> bool {
        self.journal.has_space_for(size)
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

/// About how many bytes of a stored value are logged again.
#[derive(Clone, Copy, Debug, Default)]
pub struct LoggedSize {
    /// By a copy.
    pub whole: usize,
    /// By a change of its TTL. Its record has a string that shares its dot with the old TTL.
    pub with_ttl: usize,
}

impl VnodeRead<'_> {
    /// `None` if the key has no value.
    pub fn logged_size(&self, key: &[u8]) -> Option<LoggedSize> {
        let block = self.find(self.seed.hash_key(key), key)?;
        let whole = match block.is_cold() {
            true => self.cold_size(key)?,
            false => block.large_ref().map_or_else(|| block.size(), Entry::size),
        };
        let may_share_dot = self.view_of(block)?.kind == ValueKind::String
            && block.large_ref().is_none_or(|entry| entry.as_plain().is_some());
        Some(LoggedSize { whole, with_ttl: if may_share_dot { whole } else { 0 } })
    }
}

/// How many bytes of a long value `change` logs again, unless it has a dependent record.
pub(super) fn relogged_size(entry: &Entry, change: &Mutation<'_>) -> usize {
    let keeps_value =
        matches!(change, Mutation::Expire(_) | Mutation::Patch(_) | Mutation::WithContext(_));
    let is_long_string = || entry.is_large() && !entry.has_large_collection();
    if matches!(change, Mutation::Splice(_)) || keeps_value && is_long_string() {
        entry.size()
    } else {
        0
    }
}
