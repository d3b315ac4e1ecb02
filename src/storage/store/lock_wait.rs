//! Waiting for a vnode lock that a script may hold indefinitely.
//!
//! Each task that blocks on the lock occupies a runtime thread, until none is left to process
//! SCRIPT KILL. So while a script runs, a waiter spins briefly and then hands its thread's other
//! tasks to another thread.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use crate::base::id::VnodeId;

use super::table::{TableReadGuard, TableWriteGuard};
use super::{Store, VnodeState};

/// Most scripts finish within this time, and handing off tasks would cost more.
const SPIN_MAX: Duration = Duration::from_millis(1);

/// The number of running scripts.
#[derive(Debug, Default)]
pub(super) struct RunningScripts(AtomicUsize);

/// Marks a script as running until dropped.
pub struct ScriptGuard<'a>(&'a AtomicUsize);

impl Drop for ScriptGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Store {
    /// Registers a running script, which may hold vnode locks indefinitely.
    pub fn enter_script(&self) -> ScriptGuard<'_> {
        let RunningScripts(running) = &self.running_scripts;
        running.fetch_add(1, Ordering::Relaxed);
        ScriptGuard(running)
    }

    /// Whether any script is running.
    pub fn is_script_running(&self) -> bool {
        self.running_scripts.0.load(Ordering::Relaxed) > 0
    }

    /// Whether a writer holds the keys of `vnode` just now.
    pub fn is_write_locked(&self, vnode: VnodeId) -> bool {
        self.map.try_read(vnode).is_none()
    }

    /// Acquires a lock that a script may hold: with the non-blocking `attempt`, or else with the
    /// blocking `wait`.
    #[inline]
    pub fn acquire<T>(
        &self,
        mut attempt: impl FnMut() -> Option<T>,
        wait: impl FnOnce() -> T,
    ) -> T {
        attempt().unwrap_or_else(|| self.acquire_contended(attempt, wait))
    }

    #[cold]
    fn acquire_contended<T>(
        &self,
        mut attempt: impl FnMut() -> Option<T>,
        wait: impl FnOnce() -> T,
    ) -> T {
        if !self.is_script_running() {
            return wait();
        }
        let started_at = Instant::now();
        while started_at.elapsed() < SPIN_MAX {
            std::thread::yield_now();
            if let Some(taken) = attempt() {
                return taken;
            }
        }
        tokio::task::block_in_place(wait)
    }

    pub(super) fn state(&self, vnode: VnodeId) -> MutexGuard<'_, VnodeState> {
        let state = &self.vnodes[vnode.index()];
        self.acquire(|| state.try_lock(), || state.lock())
    }

    pub(in crate::storage) fn table_to_read(&self, vnode: VnodeId) -> TableReadGuard<'_> {
        self.acquire(|| self.map.try_read(vnode), || self.map.read(vnode))
    }

    pub(super) fn table_to_write(&self, vnode: VnodeId) -> TableWriteGuard<'_> {
        self.acquire(|| self.map.try_write(vnode), || self.map.write(vnode))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    use crate::base::hash::HashSeed;
    use crate::base::time::UnixMs;

    use super::*;

    /// With a single worker thread, one blocked task would stall all others.
    #[test]
    fn waiting_for_script_lock_does_not_starve_runtime() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let store = Arc::new(Store::new(16, HashSeed(1)));
        let (vnode, now) = (VnodeId(3), UnixMs(1));
        let (ended, end) = channel();
        let waiting = store.enter_script();
        let (read, others) = store.txn(&[vnode], now, |_| {
            let reading = store.clone();
            let read =
                runtime.spawn(async move { reading.read(vnode, now, |keys| keys.key_count()) });
            let others = runtime.spawn(async move { ended.send(()) });
            // The other task runs while the vnode is locked.
            end.recv_timeout(Duration::from_secs(60)).expect("a thread is left");
            (read, others)
        });
        drop(waiting);
        assert_eq!(runtime.block_on(read).unwrap(), 0);
        assert!(runtime.block_on(others).unwrap().is_ok());
    }
}
