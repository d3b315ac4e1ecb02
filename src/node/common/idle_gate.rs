//! Slows a node's background loops down while it is idle.
//!
//! Most loops visit every vnode ten times a second. A node is idle when nothing has changed for a
//! while and no work is pending; its loops then wait at the gate. Any change opens it within a tick.
//!
//! Invariant: the gate also opens once per [`IDLE_INTERVAL`], so a change that is not reported here
//! only delays work. Failure detection never waits at it.

use std::sync::atomic::{AtomicU64, Ordering::SeqCst};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

/// How long nothing must change, and how often an idle node's loops run.
pub(crate) const IDLE_INTERVAL: Duration = Duration::from_secs(1);

/// Costly checks run once in so many idle intervals.
const RESTING_INTERVALS: u64 = 16;

/// Numbers that change whenever there may be new work.
pub(crate) type ActivityCounters = [u64; 3];

/// Where background loops wait while the node is idle.
#[derive(Debug, Default)]
pub(crate) struct IdleGate {
    /// The intervals that the node has been idle for.
    idle_intervals: AtomicU64,
    /// The counters at the last poll, and when the current interval began.
    last: Mutex<Option<(ActivityCounters, Instant)>>,
    opened: Notify,
}

impl IdleGate {
    pub(crate) fn is_idle(&self) -> bool {
        self.idle_intervals.load(SeqCst) > 0
    }

    /// Whether costly checks are left out in this interval.
    pub(crate) fn is_resting(&self) -> bool {
        !self.idle_intervals.load(SeqCst).is_multiple_of(RESTING_INTERVALS)
    }

    /// Returns at once unless the node is idle.
    pub(crate) async fn wait(&self) {
        let opened = self.opened.notified();
        if self.is_idle() {
            opened.await;
        }
    }

    /// The same for a costly loop, which also waits while the node [rests](Self::is_resting).
    pub(crate) async fn wait_long(&self) {
        self.wait().await;
        while self.is_resting() {
            self.wait().await;
        }
    }

    /// Reports a change that the counters do not show.
    pub(crate) fn record_activity(&self) {
        *self.last.lock() = None;
    }

    /// Call on every tick. `has_work` is asked after each interval without a change.
    pub(crate) fn poll(
        &self,
        now: Instant,
        counters: ActivityCounters,
        has_work: impl FnOnce() -> bool,
    ) {
        let mut last = self.last.lock();
        let unchanged_since = last.filter(|(before, _)| *before == counters).map(|(_, at)| at);
        if unchanged_since.is_none_or(|since| now - since >= IDLE_INTERVAL) {
            *last = Some((counters, now));
            drop(last);
            match unchanged_since.is_some() && !has_work() {
                true => _ = self.idle_intervals.fetch_add(1, SeqCst),
                false => self.idle_intervals.store(0, SeqCst),
            }
            self.opened.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Waker};

    use super::*;

    #[test]
    fn gate_closes_without_work_and_opens_for_a_change_or_after_an_interval() {
        let (gate, start) = (IdleGate::default(), Instant::now());
        // Whether a loop that waits before this poll runs after it, and whether the node is idle.
        let poll = |half_intervals: u32, counter, has_work| {
            let (mut wait, context) = (pin!(gate.wait()), &mut Context::from_waker(Waker::noop()));
            let has_passed = wait.as_mut().poll(context).is_ready();
            gate.poll(start + IDLE_INTERVAL / 2 * half_intervals, [counter; 3], || has_work);
            (has_passed || wait.poll(context).is_ready(), gate.is_idle())
        };
        assert_eq!([poll(0, 1, false), poll(1, 1, false), poll(2, 1, true)], [(true, false); 3]);
        assert_eq!(
            [4, 5, 6].map(|at| poll(at, 1, false)),
            [(true, true), (false, true), (true, true)]
        );
        assert_eq!([poll(7, 2, false), poll(9, 2, false)], [(true, false), (true, true)]);
        gate.record_activity();
        assert_eq!(poll(9, 2, false), (true, false));
    }

    #[test]
    fn resting_node_still_checks_now_and_then_and_after_a_change() {
        let (gate, start) = (IdleGate::default(), Instant::now());
        let is_checking = |&nth: &u32| {
            gate.poll(start + IDLE_INTERVAL * nth, [u64::from(nth / 36); 3], || false);
            !gate.is_resting()
        };
        assert_eq!(Vec::from_iter((0..40).filter(is_checking)), [0, 16, 32, 36]);
    }
}
