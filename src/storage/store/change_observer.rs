//! The one place that sees each change of a key in a vnode's table, before it is made.
//!
//! ```text
//!                                     ┌─► backups copy the old state
//!  find_mut ─┐                        ├─► followers collect the names for their next round
//!  insert  ──┤                        ├─► a transaction's undo log keeps the old block
//!  unlink  ──┼─► the vnode's observer ┼─► WATCH learns that a missing key has got a value
//!  clear   ──┤                        ├─► listeners, such as blocked clients, get the names
//!  expiry  ──┘                        └─► a checkpoint saves those keys again
//! ```
//!
//! Spilling, loading, compaction and defragmentation move a value without changing it. They use
//! `find_to_move`, which reports nothing. Only a checkpoint learns of moves to and from the overflow.

use kvorum_base::id::VnodeId;
use kvorum_base::unlikely;

use super::block::Block;
use super::change_listener::Listeners;
use super::change_tracker::VnodeTrackers;
use super::checkpoint::capture::ChangedKeys;
use super::overflow::recall::recall;
use super::point_in_time::VnodeScans;
use super::table::TableMut;
use super::undo_log::UndoLog;
use super::vnode_read::is_alive;
use super::watched_absence::AbsenceTickets;
use super::{Store, VnodeState};

/// Those that follow the changes of one vnode.
#[derive(Debug, Default)]
pub(super) struct Subscribers {
    pub(super) scans: VnodeScans,
    pub(super) trackers: VnodeTrackers,
    pub(super) undo: Option<UndoLog>,
    pub(super) absences: AbsenceTickets,
    pub(super) listeners: Listeners,
    pub(super) checkpoint: Option<ChangedKeys>,
}

impl Subscribers {
    #[cold]
    fn before_change(&mut self, hash: u64, block: &Block) {
        self.scans.before_change(hash, block);
        self.trackers.record(hash, block.key());
        self.undo.iter_mut().for_each(|undo| undo.record_stored(hash, block));
        self.listeners.record(block.key());
        self.on_moved(hash);
    }

    #[cold]
    pub(super) fn on_inserted(&mut self, hash: u64, key: &[u8]) {
        self.scans.on_inserted(hash, key);
        self.trackers.record(hash, key);
        self.undo.iter_mut().for_each(|undo| undo.record_missing(hash, key));
        self.listeners.record(key);
        self.on_moved(hash);
    }

    #[cold]
    fn on_moved(&mut self, hash: u64) {
        self.checkpoint.iter_mut().for_each(|changed| changed.record(hash));
    }

    /// A change has left the key with a new value.
    #[cold]
    pub(super) fn on_new_value(&mut self, hash: u64) {
        if let Some(ticket) = self.absences.revoke(hash) {
            self.undo.iter_mut().for_each(|undo| undo.record_ticket(hash, ticket));
        }
    }

    fn is_empty(&self) -> bool {
        self.scans.is_empty()
            && self.trackers.is_empty()
            && self.undo.is_none()
            && self.absences.is_empty()
            && self.listeners.is_empty()
            && self.checkpoint.is_none()
    }

    #[cold]
    pub(super) fn on_removed(&mut self, hash: u64, block: &Block) {
        self.scans.on_removed(hash, block);
        // A follower has heard of the delete that left a tombstone.
        if !self.trackers.is_empty() && is_alive(&block.encoding()) {
            self.trackers.record(hash, block.key());
        }
        self.undo.iter_mut().for_each(|undo| undo.record_stored(hash, block));
        self.listeners.record(block.key());
        self.on_moved(hash);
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
        self.0.take_if(|all| all.is_empty());
        result
    }

    /// The subscribers, for reading.
    #[inline(always)]
    pub(super) fn get(&self) -> Option<&Subscribers> {
        self.0.as_deref()
    }

    /// A key has moved between the table and the overflow.
    pub(super) fn on_moved(&mut self, hash: u64) {
        self.active().into_iter().for_each(|subscribers| subscribers.on_moved(hash));
    }

    /// Call before a writer releases the lock of `vnode`.
    #[inline(always)]
    pub(super) fn before_unlock(&mut self, vnode: VnodeId) {
        if unlikely!(self.0.is_some()) {
            self.deliver(vnode);
        }
    }

    #[cold]
    fn deliver(&mut self, vnode: VnodeId) {
        self.update(|all| all.listeners.deliver(vnode));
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
