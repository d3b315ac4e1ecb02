//! Tracks a WAL lane's durable position and wakes the writers that wait for fsync.
//!
//! Invariant: `durable` never decreases, and everything below it survives a power loss. After a
//! failed fsync it stays put until the in-memory state of the lost frames has been appended again
//! and is durable; only then does it skip the hole.
//!
//! Clients that waited for one fsync send their next writes soon after it, but not all at once. If
//! the next fsync started with the first of them, it would always serve only half of the clients at
//! a time. So the sync thread briefly waits for as many waiters as there were at the end of the
//! last fsync. This is group commit (DeWitt et al., "Implementation Techniques for Main Memory
//! Database Systems", 1984) with a delay like PostgreSQL's `commit_delay`.

use std::pin::pin;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_runtime::lock::{Condvar, Mutex};
use kvorum_runtime::time::Instant;

/// Why a wait for durability failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SyncWaitError {
    /// An fsync failed, so the awaited frames may be lost.
    SyncFailed,
    /// The log is closed.
    Closed,
}

impl SyncWaitError {
    pub(super) const fn text(self) -> &'static str {
        match self {
            SyncWaitError::SyncFailed => "the disk failed to make the log durable",
            SyncWaitError::Closed => "the log is closed",
        }
    }
}

/// Pending requests to a lane's sync thread.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
struct SyncRequest {
    /// The highest position that a waiter needs to be durable.
    upto: u64,
    /// Number of waiters at the end of the last fsync.
    last_waiters: usize,
    /// A rolled segment needs to be sealed.
    sealing: bool,
    /// The sync thread should check its lane again.
    recheck: bool,
    closed: bool,
}

/// What the sync thread should do next.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SyncTask {
    /// Sync for a waiter.
    Sync,
    /// Seal a rolled segment.
    Seal,
    /// A tick is due, or the policy has changed.
    Tick,
    /// Exit.
    Stop,
}

/// Counts as one waiter until dropped.
struct WaiterGuard<'a>(&'a AtomicUsize);

impl WaiterGuard<'_> {
    fn new(count: &AtomicUsize) -> WaiterGuard<'_> {
        count.fetch_add(1, Ordering::AcqRel);
        WaiterGuard(count)
    }
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::AcqRel);
    }
}

/// A lane's durable position, with the signals between its waiters and its sync thread.
#[derive(Debug, Default)]
pub(super) struct SyncWatermark {
    durable: AtomicU64,
    failures: AtomicU64,
    /// An fsync has failed, and the lane has not recovered yet.
    is_failing: AtomicBool,
    /// Number of waiters.
    waiters: AtomicUsize,
    request: Mutex<SyncRequest>,
    /// Wakes the sync thread.
    syncer_wakeup: Condvar,
    /// Signalled by the sync thread: this for waiting threads, `progress_async` for waiting tasks.
    progress: Condvar,
    progress_async: Notify,
}

impl SyncWatermark {
    pub(super) fn durable(&self) -> u64 {
        self.durable.load(Ordering::Acquire)
    }

    /// Called by the sync thread: everything below `position` is durable.
    pub(super) fn advance(&self, position: u64) {
        self.request.lock().last_waiters = self.waiters.load(Ordering::Acquire);
        self.durable.fetch_max(position, Ordering::AcqRel);
        self.wake();
    }

    /// Called by the sync thread: an fsync failed, and all waiters get an error.
    pub(super) fn fail(&self) {
        self.is_failing.store(true, Ordering::Release);
        self.failures.fetch_add(1, Ordering::AcqRel);
        self.wake();
    }

    /// Called by the sync thread: fsyncs succeed again.
    pub(super) fn recover(&self) {
        self.is_failing.store(false, Ordering::Release);
    }

    /// Called by the sync thread: a condition that [`SyncWatermark::wait_until`] checks may have
    /// changed.
    pub(super) fn wake(&self) {
        drop(self.request.lock());
        self.progress.notify_all();
        self.progress_async.notify_waiters();
    }

    /// Stops the sync thread and ends all waits.
    pub(super) fn close(&self) {
        self.request.lock().closed = true;
        self.syncer_wakeup.notify_all();
        self.wake();
    }

    /// Asks the sync thread to seal a rolled segment.
    pub(super) fn request_seal(&self) {
        self.request.lock().sealing = true;
        self.syncer_wakeup.notify_all();
    }

    /// Tells the sync thread that the fsync policy has changed.
    pub(super) fn request_recheck(&self) {
        self.request.lock().recheck = true;
        self.syncer_wakeup.notify_all();
    }

    /// Asks the sync thread to make everything below `position` durable as soon as possible.
    pub(super) fn request_sync(&self, position: u64) {
        if self.durable() >= position {
            return;
        }
        let mut request = self.request.lock();
        let is_first = request.upto <= self.durable();
        request.upto = request.upto.max(position);
        if is_first || self.waiters.load(Ordering::Acquire) >= request.last_waiters {
            self.syncer_wakeup.notify_all();
        }
    }

    /// The result of waiting for `position`, or `None` to keep waiting. `failures` is the count of
    /// failed fsyncs when the wait started.
    fn wait_result(&self, position: u64, failures: u64) -> Option<Result<(), SyncWaitError>> {
        if self.durable() >= position {
            Some(Ok(()))
        } else if self.is_failing.load(Ordering::Acquire) || self.failures() != failures {
            Some(Err(SyncWaitError::SyncFailed))
        } else {
            self.request.lock().closed.then_some(Err(SyncWaitError::Closed))
        }
    }

    /// Blocks the sync thread until there is work or `tick` is reached. Except to stop, it does not
    /// return before `retry_at`. An fsync is delayed by up to `commit_delay`, until there are as
    /// many waiters as for the last one.
    pub(super) fn next_task(
        &self,
        tick: Instant,
        retry_at: Instant,
        commit_delay: Duration,
    ) -> SyncTask {
        let mut request = self.request.lock();
        let mut delay_end = None;
        loop {
            let now = Instant::now();
            let mut until = tick;
            if request.closed {
                return SyncTask::Stop;
            } else if now < retry_at {
                until = retry_at;
            } else if request.recheck || now >= tick {
                request.recheck = false;
                return SyncTask::Tick;
            } else if request.upto > self.durable() {
                let end = *delay_end.get_or_insert(now + commit_delay);
                if now >= end || self.waiters.load(Ordering::Acquire) >= request.last_waiters {
                    return SyncTask::Sync;
                }
                until = until.min(end);
            } else if request.sealing {
                request.sealing = false;
                return SyncTask::Seal;
            }
            self.syncer_wakeup.wait_until(&mut request, until);
        }
    }

    /// Waits asynchronously until everything below `position` is durable.
    ///
    /// # Errors
    /// An fsync failed during the wait, or the last one before it did. The frames MAY be lost.
    pub(super) async fn wait_durable(&self, position: u64) -> Result<(), SyncWaitError> {
        let failures = self.failures();
        if let Some(reached) = self.wait_result(position, failures) {
            return reached;
        }
        let _waiting = WaiterGuard::new(&self.waiters);
        loop {
            let mut moved = pin!(self.progress_async.notified());
            moved.as_mut().enable();
            if let Some(reached) = self.wait_result(position, failures) {
                return reached;
            }
            self.request_sync(position);
            moved.await;
        }
    }

    /// Blocking version of [`SyncWatermark::wait_durable`].
    ///
    /// # Errors
    /// As [`SyncWatermark::wait_durable`].
    pub(super) fn wait_durable_blocking(&self, position: u64) -> Result<(), SyncWaitError> {
        let failures = self.failures();
        if let Some(reached) = self.wait_result(position, failures) {
            return reached;
        }
        let _waiting = WaiterGuard::new(&self.waiters);
        self.request_sync(position);
        self.wait_until(failures, || self.durable() >= position)
    }

    /// Number of failed fsyncs.
    pub(super) fn failures(&self) -> u64 {
        self.failures.load(Ordering::Acquire)
    }

    /// Blocks until `is_done`, which is checked again after every step of the sync thread.
    ///
    /// # Errors
    /// The count of failed fsyncs has exceeded `failures`.
    pub(super) fn wait_until(
        &self,
        failures: u64,
        is_done: impl Fn() -> bool,
    ) -> Result<(), SyncWaitError> {
        let mut request = self.request.lock();
        loop {
            if is_done() {
                return Ok(());
            }
            if self.failures() != failures {
                return Err(SyncWaitError::SyncFailed);
            }
            if request.closed {
                return Err(SyncWaitError::Closed);
            }
            self.progress.wait(&mut request);
        }
    }
}
