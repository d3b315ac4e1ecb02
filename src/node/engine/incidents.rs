//! What has happened to a node's data and disk, for the events that `KV.REPORT EVENTS` lists.
//!
//! Invariant: nothing here waits for the disk or for the lock of a vnode.

use std::collections::BTreeSet;

use kvorum_ring::database::Database;
use kvorum_runtime::lock::Mutex;
use kvorum_storage::log::Log;

use super::Engine;

/// The flushes that a store has run and not reported yet: of one database, or `None` for all.
#[derive(Debug, Default)]
pub(crate) struct UnreportedFlushes(Mutex<BTreeSet<Option<Database>>>);

impl UnreportedFlushes {
    pub(crate) fn record(&self, only: Option<Database>) {
        self.0.lock().insert(only);
    }
}

/// Why a node's disk takes no new data.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DiskFault {
    /// It has only the reserve for deletes left.
    Full,
    /// The data has reached `maxdisk`, and nothing can be evicted.
    AtLimit,
    /// A write or an fsync of the WAL has failed.
    Unwritable,
}

impl Engine {
    /// The flushes since the last call, in its own store and those of its groups.
    pub fn take_flushes(&self) -> BTreeSet<Option<Database>> {
        let groups = self.attached();
        let engines = groups.iter().map(|group| &**group).chain([self]);
        engines.flat_map(|engine| std::mem::take(&mut *engine.flushes.0.lock())).collect()
    }

    /// Why its disk takes no new data, if it does not.
    pub fn disk_fault(&self) -> Option<DiskFault> {
        let groups = self.attached();
        let engines = || groups.iter().map(|group| &**group).chain([self]);
        let logs = || engines().filter_map(|engine| engine.log.as_deref());
        if logs().any(Log::is_low_on_space) {
            Some(DiskFault::Full)
        } else if logs().any(Log::has_fault) {
            Some(DiskFault::Unwritable)
        } else {
            engines().any(|one| one.store.is_disk_limit_reached()).then_some(DiskFault::AtLimit)
        }
    }

    /// The files that were found missing or damaged in the last hour, by their paths within the
    /// data directory.
    pub fn damaged_files(&self) -> Vec<String> {
        self.node_state.damaged_files.recent()
    }
}
