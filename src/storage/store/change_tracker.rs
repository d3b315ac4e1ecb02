//! Collects the names of the keys that change, so that a follower can read only those again.
//!
//! ```text
//!  a change ─► the vnode's set ── a round takes it ─► a reader of that instant
//!                     ▲                  │
//!                     └── unconfirmed ───┘
//! ```
//!
//! Invariant: until the tracker breaks, a round has every key that has changed since the last
//! confirmed round, or since the subscription.

use std::io;
use std::sync::{Arc, OnceLock, Weak};

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;
use kvorum_value::view::KeyReader;

use super::cold_read::ReadMode;
use super::name_set::{NameBudget, NameList, NameSet};
use super::overflow::fetch::fetch_key;
use super::point_in_time::PointInTime;
use super::{Store, VnodeState};

/// Why a tracker no longer knows what has changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TrackerBreak {
    /// A vnode was emptied at once: by a flush, or because it has moved away.
    Cleared,
    /// The names have exceeded their budget.
    Overflow,
    /// The store was closed.
    Closed,
}

/// Is set once. Its address identifies a tracker.
type BreakCell = Arc<OnceLock<TrackerBreak>>;

#[derive(Debug)]
struct ChangedNames {
    broken: BreakCell,
    names: NameSet,
}

impl ChangedNames {
    fn record(&mut self, hash: u64, key: &[u8]) {
        if self.broken.get().is_none() && !self.names.insert(hash, key) {
            self.record_break(TrackerBreak::Overflow);
        }
    }

    fn record_break(&mut self, cause: TrackerBreak) {
        self.broken.get_or_init(|| cause);
        drop(self.names.take());
    }
}

/// The trackers of a vnode. They [subscribe](super::change_observer) to its changes.
#[derive(Debug, Default)]
pub(super) struct VnodeTrackers(Vec<ChangedNames>);

impl VnodeTrackers {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn record(&mut self, hash: u64, key: &[u8]) {
        self.0.iter_mut().for_each(|changed| changed.record(hash, key));
    }

    pub(super) fn record_clear(&mut self) {
        self.0.iter_mut().for_each(|changed| changed.record_break(TrackerBreak::Cleared));
    }
}

/// The last round that has begun.
#[derive(Debug, Default)]
struct LastRound {
    number: u64,
    names: Vec<(VnodeId, Arc<NameList>)>,
}

/// Follows the changes of some vnodes of a store, until it is dropped. Its methods block.
#[derive(Debug)]
pub struct ChangeTracker {
    /// A store that is replaced must be freed.
    store: Weak<Store>,
    vnodes: Vec<VnodeId>,
    broken: BreakCell,
    /// It is locked before any vnode.
    last: Mutex<LastRound>,
}

impl ChangeTracker {
    /// Subscribes to `vnodes`, which are in ascending order.
    pub fn new(store: &Arc<Store>, vnodes: &[VnodeId], budget: &Arc<NameBudget>) -> ChangeTracker {
        let broken = BreakCell::default();
        for &vnode in vnodes {
            let changed =
                ChangedNames { broken: broken.clone(), names: NameSet::new(budget.clone()) };
            store.state(vnode).observer.update(|all| all.trackers.0.push(changed));
        }
        let (store, vnodes) = (Arc::downgrade(store), vnodes.to_vec());
        ChangeTracker { store, vnodes, broken, last: Mutex::default() }
    }

    /// Whether it follows exactly these vnodes of this store.
    pub fn is_of(&self, store: &Arc<Store>, vnodes: &[VnodeId]) -> bool {
        self.store.as_ptr() == Arc::as_ptr(store) && self.vnodes == vnodes
    }

    /// Whether it follows this vnode.
    pub fn has_vnode(&self, vnode: VnodeId) -> bool {
        self.vnodes.binary_search(&vnode).is_ok()
    }

    /// Why its rounds are incomplete, if they are. Ask after a round has begun.
    pub fn broken(&self) -> Option<TrackerBreak> {
        let closed = (self.store.strong_count() == 0).then_some(TrackerBreak::Closed);
        self.broken.get().copied().or(closed)
    }

    /// Forgets the names of the last round if it is the `confirmed` one, and else keeps them for the
    /// next. That spares [`Self::begin_round`] this work under the locks of all vnodes.
    pub fn end_round(&self, confirmed: u64) {
        let mut last = self.last.lock();
        if last.number == confirmed {
            last.names.clear();
        }
        self.requeue(&mut last);
    }

    /// Takes an instant of the changed keys. `None` if a later round has begun, or the store is
    /// closed.
    pub fn begin_round(&self, number: u64, now: UnixMs) -> Option<PointInTime> {
        let (mut last, store) = (self.last.lock(), self.store.upgrade()?);
        if number <= last.number {
            return None;
        }
        self.requeue(&mut last);
        last.number = number;
        Some(PointInTime::begin_with_names(&store, &self.vnodes, now, &mut |vnode, state| {
            let names = &mut self.own(state).names;
            let (count, names) = (names.len(), names.take());
            last.names.extend((count > 0).then(|| (vnode, names.list.clone())));
            (names, count)
        }))
    }

    /// Whether `key` has no value now. A later one is in a later round.
    ///
    /// # Errors
    /// The key's page cannot be read.
    pub fn lacks_key(&self, vnode: VnodeId, key: &[u8], now: UnixMs) -> io::Result<bool> {
        let Some(store) = self.store.upgrade() else { return Ok(false) };
        fetch_key(&store, vnode, key, ReadMode::Blocking)?;
        Ok(store.read(vnode, now, |keys| keys.access_info(key).is_none()))
    }

    fn requeue(&self, last: &mut LastRound) {
        let Some(store) = self.store.upgrade() else { return };
        for (vnode, names) in last.names.drain(..) {
            let mut state = store.state(vnode);
            let changed = self.own(&mut state);
            names.iter_from(0).for_each(|(hash, key, _)| changed.record(hash, key));
        }
    }

    fn is_own(&self, changed: &ChangedNames) -> bool {
        Arc::ptr_eq(&changed.broken, &self.broken)
    }

    fn own<'s>(&self, state: &'s mut VnodeState) -> &'s mut ChangedNames {
        let mut all = state.observer.active().into_iter().flat_map(|all| &mut all.trackers.0);
        all.find(|changed| self.is_own(changed)).expect("it is subscribed")
    }
}

impl Drop for ChangeTracker {
    fn drop(&mut self) {
        let Some(store) = self.store.upgrade() else { return };
        for &vnode in &self.vnodes {
            store.state(vnode).observer.update(|all| all.trackers.0.retain(|it| !self.is_own(it)));
        }
    }
}
