//! The reads that other nodes should know of, because those choose which keys are evicted.
//!
//! A read is listed only if it changes the key's cell in the [access table](super::access_table),
//! so a key is listed about once a second. Reads beyond the list's capacity are dropped; a key that
//! stays in use is listed later.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;

use super::Store;

/// Reads between two calls of [`Store::take_unreported_reads`].
const READS_MAX: usize = 4_096;

/// The reads of a store that wait for their report.
#[derive(Debug, Default)]
pub(super) struct UnreportedReads {
    is_wanted: AtomicBool,
    reads: Mutex<Vec<(VnodeId, u64)>>,
    /// Spares the readers of a busy node the lock.
    is_full: AtomicBool,
}

impl UnreportedReads {
    pub(super) fn record(&self, vnode: VnodeId, hash: u64) {
        if self.is_wanted.load(Relaxed) && !self.is_full.load(Relaxed) {
            let mut reads = self.reads.lock();
            reads.push((vnode, hash));
            self.is_full.store(reads.len() >= READS_MAX, Relaxed);
        }
    }
}

impl Store {
    /// Sets whether reads are listed for a report.
    pub fn set_reports_reads(&self, is_wanted: bool) {
        self.unreported_reads.is_wanted.store(is_wanted, Relaxed);
    }

    /// Takes the vnode and the key hash of each listed read.
    pub fn take_unreported_reads(&self) -> Vec<(VnodeId, u64)> {
        let mut reads = self.unreported_reads.reads.lock();
        self.unreported_reads.is_full.store(false, Relaxed);
        std::mem::take(&mut reads)
    }

    /// Records that another node has served a read of the key with this hash.
    pub fn record_reported_read(&self, hash: u64, now: UnixMs) {
        if self.sweep.has_budget() {
            self.sweep.accesses.record(hash, now);
        }
    }
}
