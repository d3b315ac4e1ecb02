//! Moves large collections without holding the vnode lock while they are encoded and written. See
//! `storage/store/concurrent_rewrite.rs`.

use std::io;

use bytes::BytesMut;

use crate::log::prewrite;
use crate::store::Store;
use crate::store::block::Block;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_value::entry::Entry;
use kvorum_value::record::encode_entry;

/// Whether a block is so large that its State frame is written off-lock.
pub(super) fn needs_off_lock_move(block: &Block) -> bool {
    block.large_ref().is_some_and(|entry| entry.size() >= prewrite::size_min())
}

impl Store {
    /// Logs the state of a large entry again, and returns the bytes logged. Returns `None`, having
    /// done nothing, if it must be moved under the lock because it was changed too much meanwhile.
    ///
    /// # Errors
    /// The disk is full or failing.
    pub(super) fn move_off_lock(&self, vnode: VnodeId, key: &[u8]) -> io::Result<Option<usize>> {
        let needs_parts = self.read(vnode, UnixMs(0), |keys| {
            let block = keys.find(self.seed().hash_key(key), key);
            block.and_then(Block::large_ref).is_some_and(Entry::needs_parts)
        });
        match needs_parts {
            true => self.rewrite_in_parts(vnode, key).map(Some),
            false => Ok(self.move_as_one_frame(vnode, key)),
        }
    }

    pub(super) fn move_as_one_frame(&self, vnode: VnodeId, key: &[u8]) -> Option<usize> {
        let _exclusive = self.lock_off_lock_states();
        let entry = self.write(vnode, UnixMs(0), |keys| keys.begin_off_lock_state(key))?;
        let mut record = BytesMut::with_capacity(2 * entry.size());
        encode_entry(&mut record, key, &entry);
        // While the entry is shared, concurrent writers have to copy what they change.
        drop(entry);
        // A prewritten frame starts a segment, which a shorter one is not worth.
        let is_long = record.len() > prewrite::uncopied_size_min();
        let prewritten = is_long.then(|| self.prewrite(vnode, &record)).flatten();
        self.txn_prewritten(&[vnode], UnixMs(0), prewritten, |txn| {
            let size = txn.write_vnode(vnode)?.finish_off_lock_state(&record)?;
            txn.commit_copy(vnode, key);
            Some(size)
        })
    }
}
