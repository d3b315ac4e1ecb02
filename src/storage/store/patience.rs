//! How a vnode is waited for that a script may hold for ever.
//!
//! Each of the runtime's tasks that waits takes a thread with it, until none is left to hear that the script be
//! killed. So whoever waits beside a script soon gives the thread's other tasks to another one.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::MutexGuard;

use crate::base::id::VnodeId;

use super::table::{Exclusive, Shared};
use super::{Store, Vnode};

/// Most scripts are over by then: to hand on tasks would cost more.
const SHORT: Duration = Duration::from_millis(1);

/// How many scripts run.
#[derive(Debug, Default)]
pub(super) struct Scripts(AtomicUsize);

/// A script runs until this is dropped.
pub struct Holding<'a>(&'a AtomicUsize);

impl Drop for Holding<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Store {
    /// A script begins, which may hold vnodes for ever.
    pub fn hold(&self) -> Holding<'_> {
        let Scripts(running) = &self.scripts;
        running.fetch_add(1, Ordering::Relaxed);
        Holding(running)
    }

    /// Whether a script runs.
    pub fn is_held(&self) -> bool {
        self.scripts.0.load(Ordering::Relaxed) > 0
    }

    /// Takes what a script may hold: by `attempt`, or else by `wait`.
    pub fn patiently<T>(
        &self,
        mut attempt: impl FnMut() -> Option<T>,
        wait: impl FnOnce() -> T,
    ) -> T {
        if let Some(taken) = attempt() {
            return taken;
        }
        if !self.is_held() {
            return wait();
        }
        let begun = Instant::now();
        while begun.elapsed() < SHORT {
            std::thread::yield_now();
            if let Some(taken) = attempt() {
                return taken;
            }
        }
        tokio::task::block_in_place(wait)
    }

    pub(super) fn state(&self, vnode: VnodeId) -> MutexGuard<'_, Vnode> {
        let state = &self.vnodes[vnode.index()];
        self.patiently(|| state.try_lock(), || state.lock())
    }

    pub(in crate::storage) fn table_to_read(&self, vnode: VnodeId) -> Shared<'_> {
        self.patiently(|| self.map.try_read(vnode), || self.map.read(vnode))
    }

    pub(super) fn table_to_write(&self, vnode: VnodeId) -> Exclusive<'_> {
        self.patiently(|| self.map.try_write(vnode), || self.map.write(vnode))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::mpsc::channel;

    use crate::base::hash::HashSeed;
    use crate::base::time::UnixMs;

    use super::*;

    /// With one thread for tasks, one that waits would stop all others.
    #[test]
    fn who_waits_beside_a_script_keeps_no_thread() {
        let runtime =
            tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
        let store = Arc::new(Store::new(16, HashSeed(1)));
        let (vnode, now) = (VnodeId(3), UnixMs(1));
        let (ended, end) = channel();
        let waiting = store.hold();
        let (read, others) = store.unit(&[vnode], now, |_| {
            let reading = store.clone();
            let read = runtime.spawn(async move { reading.read(vnode, now, |keys| keys.held()) });
            let others = runtime.spawn(async move { ended.send(()) });
            // The other task runs while the vnode is held.
            end.recv_timeout(Duration::from_secs(60)).expect("a thread is left");
            (read, others)
        });
        drop(waiting);
        assert_eq!(runtime.block_on(read).unwrap(), 0);
        assert!(runtime.block_on(others).unwrap().is_ok());
    }
}
