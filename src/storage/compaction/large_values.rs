//! Moves large collections without holding the vnode lock while they are encoded and written. See
//! `storage/store/concurrent_rewrite.rs`.

use bytes::BytesMut;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::storage::log::prewrite::SIZE_MIN;
use crate::storage::store::Store;
use crate::storage::store::block::Block;
use crate::value::record::encode_full_state;

/// Whether a block is so large that its State frame is written off-lock.
pub(super) fn needs_off_lock_move(block: &Block) -> bool {
    block.large_ref().is_some_and(|entry| entry.size() >= SIZE_MIN)
}

impl Store {
    /// Appends a State frame for a large collection and returns its size. Returns `None`, having
    /// done nothing, if the key was deleted or replaced concurrently.
    pub(super) fn move_off_lock(&self, vnode: VnodeId, key: &[u8]) -> Option<usize> {
        let entry = self.write(vnode, UnixMs(0), |keys| keys.begin_off_lock_state(key))?;
        let mut record = BytesMut::new();
        encode_full_state(&mut record, key, &entry);
        // While the entry is shared, concurrent writers have to copy what they change.
        drop(entry);
        let prewritten = self.prewrite(vnode, &record);
        self.txn_prewritten(&[vnode], UnixMs(0), prewritten, |txn| {
            txn.write_vnode(vnode)?.finish_off_lock_state(&record)
        })
    }
}
