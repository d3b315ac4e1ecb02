//! The one place that sees each change of a key in a vnode's table, before it is made.
//!
//! ```text
//!  find_mut ─┐                        ┌─► backups copy the old state
//!  insert  ──┼─► the vnode's observer ┤
//!  unlink  ──┤                        └─► a transaction's undo log keeps the old block
//!  clear   ──┘
//! ```
//!
//! Spilling, loading, compaction and defragmentation move a value without changing it. They use
//! `find_to_move`, which reports nothing.

use kvorum_base::unlikely;

use super::block::Block;
use super::overflow::recall::recall;
use super::point_in_time::VnodeScans;
use super::table::TableMut;
use super::undo_log::UndoLog;
use super::{Store, VnodeState};

/// Those that follow the changes of one vnode.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    pub(super) scans: VnodeScans,
    pub(super) undo: Option<UndoLog>,
}

impl Subscribers {
    #[cold]
    fn before_change(&mut self, hash: u64, block: &Block) {
        self.scans.before_change(hash, block);
        self.undo.iter_mut().for_each(|undo| undo.record_stored(hash, block));
    }

    #[cold]
    pub(super) fn on_inserted(&mut self, hash: u64, key: &[u8]) {
        self.scans.on_inserted(hash, key);
        self.undo.iter_mut().for_each(|undo| undo.record_missing(hash, key));
    }

    #[cold]
    pub(super) fn on_removed(&mut self, hash: u64, block: &Block) {
        self.scans.on_removed(hash, block);
        self.undo.iter_mut().for_each(|undo| undo.record_stored(hash, block));
    }
}

/// A vnode's subscribers. Without any, a change pays one branch.
#[derive(Debug, Default)]
pub(super) struct ChangeObserver(Option<Box<Subscribers>>);

impl ChangeObserver {
    /// The subscribers, if there are any.
    #[inline(always)]
    pub(super) fn active(&mut self) -> Option<&mut Subscribers> {
        if unlikely!(self.0.is_some()) { self.0.as_deref_mut() } else { None }
    }

    /// Adds, removes or updates subscribers.
    pub(super) fn update<T>(&mut self, change: impl FnOnce(&mut Subscribers) -> T) -> T {
        let result = change(self.0.get_or_insert_default());
        self.0.take_if(|all| all.scans.is_empty() && all.undo.is_none());
        result
    }
}

impl TableMut<'_> {
    /// The block of `key`, in order to change its value.
    #[inline(always)]
    pub(super) fn find_mut(
        &mut self,
        hash: u64,
        key: &[u8],
        vnode: &mut VnodeState,
        store: &Store,
    ) -> Option<&mut Block> {
        if vnode.has_keys_on_disk() {
            recall(self, (vnode, store), hash, key);
        }
        let block = self.find_to_move(hash, key)?;
        if let Some(subscribers) = vnode.observer.active() {
            subscribers.before_change(hash, block);
        }
        Some(block)
    }
}
