//! The rate limiter for all background traffic to one peer: a resumed stream, hints, and the
//! entries of exchanges. They share it because their load adds up at the peer.
//!
//! It outlives links, since the peer's recent speed stays relevant. Its lock is held only for
//! arithmetic, and no other lock is taken under it.

use std::time::Duration;

use kvorum_base::time::MonotonicMs;
use kvorum_handoff::rate_control::{Options, RateController};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

use super::queue_depth::QueueDepth;

/// The shared, adaptive rate limiter for background traffic to one peer.
#[derive(Debug)]
pub struct PeerRateLimiter {
    /// The origin of the controller's monotonic time.
    started_at: Instant,
    controller: Mutex<RateController>,
    /// The peer's queue depth for all traffic, including client writes.
    pub queue_depth: QueueDepth,
}

impl Default for PeerRateLimiter {
    fn default() -> PeerRateLimiter {
        PeerRateLimiter {
            started_at: Instant::now(),
            controller: Mutex::new(RateController::new(Options::default())),
            queue_depth: QueueDepth::default(),
        }
    }
}

impl PeerRateLimiter {
    fn now(&self) -> MonotonicMs {
        MonotonicMs(self.started_at.elapsed().as_millis() as u64)
    }

    /// How much may be sent now, in units of [`kvorum_handoff::rate_control::cost`].
    pub fn allowance(&self) -> usize {
        self.controller.lock().allowance(self.now())
    }

    /// How long to wait before sending more; an acknowledgement may be needed first.
    pub fn wait_time(&self) -> Duration {
        Duration::from_millis(self.controller.lock().wait_ms(self.now()).max(1))
    }

    /// See [`RateController::keep_pace`].
    pub fn keep_pace(&self, count: u64, cost: usize) {
        self.controller.lock().keep_pace(count, cost, self.now());
    }

    /// Charges for work that gets no acknowledgement.
    pub fn on_spent(&self, cost: usize) {
        self.on_sent(cost);
        self.on_unacked_done(cost);
    }

    /// Charges for data that was sent.
    pub fn on_sent(&self, cost: usize) {
        self.controller.lock().on_sent(cost, self.now());
    }

    /// Data of this cost was acknowledged.
    pub fn on_ack(&self, cost: usize, latency: Duration) {
        let us = u64::try_from(latency.as_micros()).unwrap_or(u64::MAX);
        self.controller.lock().on_ack(cost, us, self.now());
    }

    /// Data of this cost will not be acknowledged.
    pub fn on_unacked_done(&self, cost: usize) {
        self.controller.lock().release(cost);
    }

    /// The link went down.
    pub fn on_link_lost(&self) {
        self.controller.lock().on_link_lost();
    }

    /// The current allowance per second, and the recent and idle latencies in microseconds.
    pub fn stats(&self) -> (u64, u64, u64) {
        let controller = self.controller.lock();
        (controller.rate(), controller.latency_us(), controller.base_latency_us())
    }
}
