//! Per-peer queue depth for backpressure: the bytes waiting for the socket, and the bytes not yet
//! acknowledged.
//!
//! Senders check it and wait, so that a slow peer slows down the writing clients instead of
//! exhausting memory. The link's [`super::outbox::Outbox`] updates the numbers, at the cost of two
//! stores and, only if a task is waiting, a wake-up.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_runtime::time::timeout;

/// How often a waiter rechecks without being woken, since the peer may also be declared dead.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The queued and unacknowledged bytes of one peer.
#[derive(Debug, Default)]
pub struct QueueDepth {
    queued: AtomicUsize,
    unacked: AtomicUsize,
    has_waiter: AtomicBool,
    drained: Notify,
}

impl QueueDepth {
    /// Bytes of any kind waiting for the socket.
    pub fn queued(&self) -> usize {
        self.queued.load(Ordering::Relaxed)
    }

    /// Bytes of changes, sent or not, that the peer has not acknowledged.
    pub fn unacked(&self) -> usize {
        self.unacked.load(Ordering::Relaxed)
    }

    /// Publishes the current values.
    pub(super) fn set(&self, queued: usize, unacked: usize) {
        self.queued.store(queued, Ordering::Relaxed);
        self.unacked.store(unacked, Ordering::Relaxed);
        self.wake();
    }

    /// Has the waiter check its condition again.
    pub fn wake(&self) {
        if self.has_waiter.load(Ordering::Relaxed) {
            self.drained.notify_one();
        }
    }

    /// Waits until `is_drained` returns true. Supports one waiter at a time; others must queue
    /// elsewhere.
    pub async fn drained(&self, is_drained: impl Fn() -> bool) {
        // Set the flag before the first check, or a drain between the check and the wait would be a
        // lost wake-up.
        self.has_waiter.store(true, Ordering::SeqCst);
        while !is_drained() {
            let _ = timeout(RECHECK_INTERVAL, self.drained.notified()).await;
        }
        self.has_waiter.store(false, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn waiter_resumes_when_queue_drains() {
        let depth = Arc::new(QueueDepth::default());
        depth.set(100, 7);
        let waiting = depth.clone();
        let waiting = tokio::spawn(async move { waiting.drained(|| waiting.queued() < 50).await });
        for left in (0..100).rev() {
            tokio::task::yield_now().await;
            depth.set(left, 7);
        }
        waiting.await.expect("the waiter finishes");
        assert_eq!((depth.queued(), depth.unacked()), (0, 7));
    }
}
