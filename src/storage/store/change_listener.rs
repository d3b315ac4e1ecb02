//! Tells code outside the store the names of the keys that have changed.
//!
//! A listener [subscribes](super::change_observer) to a vnode. The names are collected while a writer
//! holds the vnode's lock, and delivered just before it releases it.
//!
//! Invariant: a copy that reads each delivered name again equals the vnode. A name may be delivered
//! although its value is the same.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_base::id::VnodeId;
use kvorum_base::shared_sort::SharedSort;

use super::Store;
use super::change_observer::ChangeObserver;
use super::vnode_write::VnodeWrite;

/// Orders the changes that a transaction makes to several vnodes.
static NEXT_CHANGE: AtomicU64 = AtomicU64::new(0);

/// Follows the changes of some keys. Its methods run under the vnode's lock, so they must not use the
/// store.
pub trait ChangeListener: fmt::Debug + Send + Sync {
    /// Whether it follows this key.
    fn wants(&self, key: &[u8]) -> bool;

    /// Receives what one writer has changed.
    fn on_changes(&self, vnode: VnodeId, changes: ChangedKeys);

    /// Whether it follows any key. If not, it is unsubscribed.
    fn is_active(&self) -> bool;
}

/// The keys that were written, deleted, or have expired.
#[derive(Debug, Default)]
pub struct ChangedKeys {
    /// Whether a flush has removed keys that are not named.
    pub is_cleared: bool,
    names: Vec<(u64, Vec<u8>)>,
}

impl ChangedKeys {
    /// Whether nothing has changed.
    pub fn is_empty(&self) -> bool {
        !self.is_cleared && self.names.is_empty()
    }

    /// The names, in the order of their changes. One may occur repeatedly.
    pub fn into_names(mut self) -> impl Iterator<Item = Vec<u8>> {
        self.names.shared_sort_by_key(|(order, _)| *order);
        self.names.into_iter().map(|(_, name)| name)
    }

    fn append(&mut self, other: &mut ChangedKeys) {
        self.is_cleared |= std::mem::take(&mut other.is_cleared);
        self.names.append(&mut other.names);
    }
}

/// A vnode's listeners, each with the changes that it has yet to get.
#[derive(Debug, Default)]
pub(super) struct Listeners(Vec<(Arc<dyn ChangeListener>, ChangedKeys)>);

impl Listeners {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn record(&mut self, key: &[u8]) {
        for (listener, ChangedKeys { names, .. }) in &mut self.0 {
            if names.last().is_none_or(|(_, last)| last != key) && listener.wants(key) {
                names.push((NEXT_CHANGE.fetch_add(1, Ordering::Relaxed), key.to_vec()));
            }
        }
    }

    pub(super) fn record_clear(&mut self) {
        self.0.iter_mut().for_each(|(_, changes)| changes.is_cleared = true);
    }

    /// Drops the changes of a transaction that is undone.
    pub(super) fn deliver(&mut self, vnode: VnodeId) {
        self.0.retain_mut(|(listener, changes)| {
            if !changes.is_empty() {
                listener.on_changes(vnode, std::mem::take(changes));
            }
            listener.is_active()
        });
    }

    fn changes_of(&mut self, listener: &dyn ChangeListener) -> Option<&mut ChangedKeys> {
        let found = self.0.iter_mut().find(|(it, _)| std::ptr::addr_eq(Arc::as_ptr(it), listener));
        found.map(|(_, changes)| changes)
    }
}

impl ChangeObserver {
    pub(super) fn take_changes(&mut self, listener: &dyn ChangeListener, taken: &mut ChangedKeys) {
        if let Some(changes) = self.active().and_then(|all| all.listeners.changes_of(listener)) {
            taken.append(changes);
        }
    }
}

impl Store {
    /// Subscribes `listener` to the later changes of `vnode`, unless it is subscribed.
    pub fn subscribe(&self, vnode: VnodeId, listener: Arc<dyn ChangeListener>) {
        self.state(vnode).observer.update(|all| {
            if all.listeners.changes_of(&*listener).is_none() {
                all.listeners.0.push((listener, ChangedKeys::default()));
            }
        });
    }
}

impl VnodeWrite<'_> {
    /// Moves to `taken` what `listener` would get at the unlock, for a writer that acts on it itself.
    pub fn take_changes(&mut self, listener: &dyn ChangeListener, taken: &mut ChangedKeys) {
        self.vnode.observer.take_changes(listener, taken);
    }
}
