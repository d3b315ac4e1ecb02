//! Waiting for a vnode lock that a script may hold indefinitely.
//!
//! Each task that blocks on the lock occupies a runtime thread, until none is left to process
//! SCRIPT KILL. So while a script runs, a waiter spins briefly and then hands its thread's other
//! tasks to another thread.
//!
//! A request must not wait for the whole script, because it owes its client `-BUSY`. No check before
//! the lock can ensure that: the script may start, or lock another vnode, just afterwards. So a
//! request locks with the functions named `…_unless_busy`, which give up once the holder is a
//! long-running (*busy*) script.
//!
//! Invariant: a script never overtakes a waiter that has kept its thread's tasks. A script
//! registers before it takes any lock, and lets the earlier waiters for a table pass; waiters for a
//! mutex wake up now and then to look for scripts.

use std::iter::repeat_with;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use smallvec::SmallVec;

use kvorum_base::id::VnodeId;
use kvorum_runtime::if_simulated;
use kvorum_runtime::lock::{Condvar, Mutex, MutexGuard};
use kvorum_runtime::task::block_in_place;
use kvorum_runtime::thread;
use kvorum_runtime::time::Instant;

use super::table::{TableReadGuard, TableWriteGuard};
use super::{Store, VnodeState};

/// Most scripts finish within this time, and handing off tasks would cost more.
pub(super) const SPIN_MAX: Duration = Duration::from_millis(1);

/// How long a request waits for a lock before it looks for a busy script again.
const RECHECK_INTERVAL: Duration = Duration::from_millis(5);

/// After so many failed attempts a request holds up new scripts, which could otherwise starve it.
const POLLS_BEFORE_PRIORITY: usize = 8;

/// The vnodes that a busy script has locked so far.
pub type BusyVnodes = Arc<Mutex<SmallVec<VnodeId, 4>>>;

/// The running scripts, and the waiters that know of none.
#[derive(Debug, Default)]
pub(super) struct RunningScripts {
    count: AtomicUsize,
    pub(super) blocked_threads: AtomicUsize,
    busy: Mutex<Vec<BusyVnodes>>,
    /// Signals that a script has released its locks. A waiter may miss it.
    ended: Condvar,
}

/// Marks a script as running until dropped.
pub struct ScriptGuard<'a>(&'a RunningScripts);

impl Drop for ScriptGuard<'_> {
    fn drop(&mut self) {
        self.0.count.fetch_sub(1, Ordering::Relaxed);
        self.0.ended.notify_all();
    }
}

impl Store {
    /// Registers a script, which may hold locks indefinitely. The caller must hold no vnode lock.
    pub fn enter_script(&self) -> ScriptGuard<'_> {
        let RunningScripts { count, blocked_threads, .. } = &self.running_scripts;
        count.fetch_add(1, Ordering::SeqCst);
        let have_passed = || (blocked_threads.load(Ordering::SeqCst) == 0).then_some(());
        if have_passed().is_none() {
            wait_off_runtime(have_passed, || {
                while have_passed().is_none() {
                    thread::sleep(SPIN_MAX);
                }
            });
        }
        ScriptGuard(&self.running_scripts)
    }

    /// Makes requests stop waiting for the locks of a running script.
    pub fn add_busy_script(&self, vnodes: &BusyVnodes) {
        self.running_scripts.busy.lock().push(vnodes.clone());
    }

    /// Records that the script is about to release them.
    pub fn remove_busy_script(&self, vnodes: &BusyVnodes) {
        self.running_scripts.busy.lock().retain(|other| !Arc::ptr_eq(other, vnodes));
    }

    /// Whether a busy script holds `vnode`. Waits for a script that is not busy yet.
    pub fn is_busy(&self, vnode: VnodeId) -> bool {
        self.is_script_running() && self.table_to_read_unless_busy(vnode).is_none()
    }

    /// Waits a moment for the threads that are blocked on a table. Its lock prefers readers, so long
    /// reads that overlap would never let a writer in. The caller must hold no vnode lock.
    pub(super) fn let_waiters_pass(&self) {
        let is_any = || self.running_scripts.blocked_threads.load(Ordering::Relaxed) > 0;
        let Some(started_at) = is_any().then(Instant::now) else { return };
        while is_any() && started_at.elapsed() < SPIN_MAX {
            thread::yield_now();
        }
    }

    /// Whether any script is running.
    pub fn is_script_running(&self) -> bool {
        self.running_scripts.count.load(Ordering::SeqCst) > 0
    }

    /// Whether a writer holds the keys of `vnode` just now.
    pub fn is_write_locked(&self, vnode: VnodeId) -> bool {
        self.map.try_read(vnode).is_none()
    }

    /// Locks a mutex that a script may hold, or whose holder may wait for a script.
    #[inline]
    pub fn lock<'m, T>(&self, mutex: &'m Mutex<T>) -> MutexGuard<'m, T> {
        mutex.try_lock().unwrap_or_else(|| self.lock_contended(mutex))
    }

    #[cold]
    fn lock_contended<'m, T>(&self, mutex: &'m Mutex<T>) -> MutexGuard<'m, T> {
        self.lock_before_scripts(mutex)
            .unwrap_or_else(|| wait_off_runtime(|| mutex.try_lock(), || mutex.lock()))
    }

    /// Locks a mutex that scripts hold. `None` if it is taken while any script is busy.
    #[inline]
    pub fn lock_unless_busy<'m>(&self, mutex: &'m Mutex<()>) -> Option<MutexGuard<'m, ()>> {
        mutex.try_lock().or_else(|| self.lock_contended_unless_busy(mutex))
    }

    #[cold]
    fn lock_contended_unless_busy<'m>(&self, mutex: &'m Mutex<()>) -> Option<MutexGuard<'m, ()>> {
        let wait = || {
            while self.running_scripts.busy.lock().is_empty() {
                if let Some(locked) = mutex.try_lock_for(RECHECK_INTERVAL) {
                    return Some(locked);
                }
            }
            None
        };
        self.lock_before_scripts(mutex)
            .or_else(|| wait_off_runtime(|| mutex.try_lock().map(Some), wait))
    }

    /// Waits for a mutex for as long as no script runs.
    fn lock_before_scripts<'m, T>(&self, mutex: &'m Mutex<T>) -> Option<MutexGuard<'m, T>> {
        while !self.is_script_running() {
            if let Some(locked) = mutex.try_lock_for(SPIN_MAX) {
                return Some(locked);
            }
        }
        None
    }

    /// Waits for a table, and keeps scripts from starting meanwhile. `None` if one is running.
    fn lock_table_before_scripts<T>(&self, wait: impl FnOnce() -> T) -> Option<T> {
        let blocked_threads = &self.running_scripts.blocked_threads;
        blocked_threads.fetch_add(1, Ordering::SeqCst);
        let locked = (!self.is_script_running()).then(wait);
        blocked_threads.fetch_sub(1, Ordering::SeqCst);
        locked
    }

    /// Locks a table, whose lock has no timeout.
    #[cold]
    fn lock_table_contended<T>(
        &self,
        attempt: impl FnMut() -> Option<T>,
        wait: impl Fn() -> T,
    ) -> T {
        if_simulated!(kvorum_runtime::simulator::locks::retry(attempt));
        self.lock_table_before_scripts(&wait).unwrap_or_else(|| wait_off_runtime(attempt, wait))
    }

    /// The same for a request. While scripts run it polls, because `wait` cannot be interrupted.
    #[cold]
    fn lock_table_unless_busy<T>(
        &self,
        vnode: VnodeId,
        attempt: impl Fn() -> Option<T>,
        wait: impl Fn() -> T,
    ) -> Option<T> {
        let RunningScripts { busy, ended, blocked_threads, .. } = &self.running_scripts;
        let is_busy = || busy.lock().iter().any(|held| held.lock().contains(&vnode));
        let try_once = || attempt().map(Some).or_else(|| is_busy().then_some(None));
        if_simulated!(kvorum_runtime::simulator::locks::retry(try_once));
        let try_later = || {
            self.lock_table_before_scripts(&wait).map(Some).or_else(|| {
                ended.wait_until(&mut busy.lock(), Instant::after(RECHECK_INTERVAL));
                try_once()
            })
        };
        let try_with_priority = || {
            blocked_threads.fetch_add(1, Ordering::SeqCst);
            let outcome = repeat_with(try_later).flatten().next();
            blocked_threads.fetch_sub(1, Ordering::SeqCst);
            outcome
        };
        let poll = || {
            let outcome =
                try_once().or_else(|| (0..POLLS_BEFORE_PRIORITY).find_map(|_| try_later()));
            outcome.or_else(try_with_priority).flatten()
        };
        self.lock_table_before_scripts(&wait).or_else(|| wait_off_runtime(try_once, poll))
    }

    #[inline]
    pub(super) fn table_to_read_unless_busy(&self, vnode: VnodeId) -> Option<TableReadGuard<'_>> {
        let attempt = move || self.map.try_read(vnode);
        attempt()
            .or_else(|| self.lock_table_unless_busy(vnode, attempt, move || self.map.read(vnode)))
    }

    #[inline]
    pub(super) fn table_to_write_unless_busy(&self, vnode: VnodeId) -> Option<TableWriteGuard<'_>> {
        let attempt = move || self.map.try_write(vnode);
        attempt()
            .or_else(|| self.lock_table_unless_busy(vnode, attempt, move || self.map.write(vnode)))
    }

    pub(crate) fn state(&self, vnode: VnodeId) -> MutexGuard<'_, VnodeState> {
        self.lock(&self.vnodes[vnode.index()])
    }

    pub(crate) fn table_to_read(&self, vnode: VnodeId) -> TableReadGuard<'_> {
        let attempt = || self.map.try_read(vnode);
        attempt().unwrap_or_else(|| self.lock_table_contended(attempt, || self.map.read(vnode)))
    }

    pub(super) fn table_to_write(&self, vnode: VnodeId) -> TableWriteGuard<'_> {
        let attempt = || self.map.try_write(vnode);
        attempt().unwrap_or_else(|| self.lock_table_contended(attempt, || self.map.write(vnode)))
    }
}

/// Pauses work that has given up at a lock and cannot be parked, before it tries again.
#[cold]
pub fn pause_for_locks() {
    block_in_place(|| thread::sleep(RECHECK_INTERVAL));
}

/// Repeats the non-blocking `attempt` for a moment, and then calls the blocking `wait` while
/// another thread runs this one's tasks.
#[cold]
pub(crate) fn wait_off_runtime<T>(
    mut attempt: impl FnMut() -> Option<T>,
    wait: impl FnOnce() -> T,
) -> T {
    let started_at = Instant::now();
    while started_at.elapsed() < SPIN_MAX {
        if let Some(taken) = attempt() {
            return taken;
        }
        thread::yield_now();
    }
    block_in_place(wait)
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use kvorum_base::hash::HashSeed;
    use kvorum_base::time::UnixMs;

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
        let (read, others) = store.txn(&[vnode], now, |txn| {
            // Now it has the vnode's metadata too.
            assert!(!txn.has_cold());
            let [reading, repairing, compacting] = [(); 3].map(|()| store.clone());
            runtime.spawn(async move { repairing.flush_marker_hashes(vnode) });
            runtime.spawn(async move { compacting.stored(|_| true) });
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

    /// The reader keeps its thread's tasks, so it must not end up behind the script.
    #[test]
    fn script_starts_only_after_earlier_waiters_have_passed() {
        let store = Store::new(16, HashSeed(1));
        let (vnode, now, scripts) = (VnodeId(3), UnixMs(1), &store.running_scripts);
        let blocked_threads = || scripts.blocked_threads.load(Ordering::SeqCst);
        let spin_until = |is_done: &dyn Fn() -> bool| {
            let started_at = Instant::now();
            while !is_done() {
                assert!(started_at.elapsed() < Duration::from_secs(60));
                std::thread::yield_now();
            }
        };
        std::thread::scope(|scope| {
            let script = store.txn(&[vnode], now, |_| {
                scope.spawn(|| store.read(vnode, now, |keys| keys.key_count()));
                spin_until(&|| blocked_threads() == 1);
                let script = scope.spawn(|| (store.enter_script(), blocked_threads()));
                spin_until(&|| store.is_script_running());
                script
            });
            assert_eq!(script.join().unwrap().1, 0);
        });
    }
}
