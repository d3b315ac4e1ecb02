//! Collects the names of the keys that an index must read again. Writers only add to it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kvorum_base::id::VnodeId;
use kvorum_runtime::lock::Mutex;
use kvorum_storage::store::change_listener::{ChangeListener, ChangedKeys};

use super::coverage::Coverage;

/// About what a name takes besides its bytes.
pub(super) const NAME_OVERHEAD: usize = 64;

/// The changes since the last ones were taken.
#[derive(Debug, Default)]
pub(super) struct ChangeSet {
    /// The vnodes that were emptied. Their later keys are among the names.
    pub(super) cleared: BTreeSet<VnodeId>,
    pub(super) names: BTreeMap<VnodeId, BTreeSet<Vec<u8>>>,
    /// How many names there are, and their bytes.
    count: usize,
    size: usize,
}

/// Listens to the vnodes of one store for one index.
#[derive(Debug)]
pub(super) struct ChangeQueue {
    coverage: Arc<Coverage>,
    changes: Mutex<ChangeSet>,
    /// The number of deliveries so far. It changes under the lock of `changes`.
    mark: AtomicU64,
    is_closed: AtomicBool,
}

impl ChangeQueue {
    pub(super) fn new(coverage: Arc<Coverage>) -> ChangeQueue {
        let (changes, mark, is_closed) = Default::default();
        ChangeQueue { coverage, changes, mark, is_closed }
    }

    /// A number that covers every write whose client has had a reply.
    pub(super) fn mark(&self) -> u64 {
        self.mark.load(Ordering::Acquire)
    }

    /// Takes the changes up to the returned mark.
    pub(super) fn take(&self) -> (ChangeSet, u64) {
        let mut changes = self.changes.lock();
        (std::mem::take(&mut changes), self.mark())
    }

    pub(super) fn add(
        &self,
        vnode: VnodeId,
        is_cleared: bool,
        names: impl Iterator<Item = Vec<u8>>,
    ) {
        let ChangeSet { cleared, names: all, count, size } = &mut *self.changes.lock();
        cleared.extend(is_cleared.then_some(vnode));
        let known = all.entry(vnode).or_default();
        for name in names {
            let name_size = name.len() + NAME_OVERHEAD;
            if known.insert(name) {
                (*count, *size) = (*count + 1, *size + name_size);
            }
        }
        self.mark.fetch_add(1, Ordering::Release);
    }

    /// The number of waiting names.
    pub(super) fn count(&self) -> usize {
        self.changes.lock().count
    }

    /// Their bytes.
    pub(super) fn memory(&self) -> usize {
        self.changes.lock().size
    }

    /// Stops collecting. Each vnode unsubscribes it at its next write.
    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        drop(self.take());
    }
}

impl ChangeListener for ChangeQueue {
    fn wants(&self, key: &[u8]) -> bool {
        self.coverage.has_key(key)
    }

    fn on_changes(&self, vnode: VnodeId, changes: ChangedKeys) {
        if self.is_active() {
            self.add(vnode, changes.is_cleared, changes.into_names());
        }
    }

    fn is_active(&self) -> bool {
        !self.is_closed.load(Ordering::Acquire)
    }
}
