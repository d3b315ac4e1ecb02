//! The send window of a replication stream to another region (sans-I/O).
//!
//! No write waits for such a peer, so the writes may outrun its link. The window keeps about a
//! second of the link's throughput in flight. The rest waits in the backlog, where requests and
//! acknowledgements overtake it, and where it can be dropped in favour of an exchange.

use kvorum_base::time::MonotonicMs;

const BYTES_MIN: usize = 64 << 10;
const BYTES_INITIAL: usize = 512 << 10;
const BYTES_MAX: usize = 8 << 20;

/// The throughput is measured over this time, and the window is twice that much.
const SAMPLE_MS: u64 = 500;

/// A backlog of more windows than this is not worth sending: an exchange sends each key only once.
const BACKLOG_WINDOWS_MAX: usize = 32;

/// The bytes that may be unacknowledged on a link.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendWindow {
    bytes: usize,
    acked: usize,
    sampled_at: MonotonicMs,
}

impl SendWindow {
    pub(super) const fn new(now: MonotonicMs) -> SendWindow {
        SendWindow { bytes: BYTES_INITIAL, acked: 0, sampled_at: now }
    }

    pub(super) const fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) const fn on_acked(&mut self, bytes: usize) {
        self.acked += bytes;
    }

    /// Adapts the window. `backlog` is what the link has yet to deliver; only a link with more than
    /// a window of it shows its limit. Returns whether that backlog should be dropped.
    pub(super) fn on_tick(&mut self, now: MonotonicMs, backlog: usize) -> bool {
        if now.since(self.sampled_at) < SAMPLE_MS {
            return false;
        }
        // Halved at most, so that a short stall drops nothing.
        let least = if backlog > self.bytes { self.bytes / 2 } else { self.bytes };
        self.bytes = (2 * self.acked).max(least).clamp(BYTES_MIN, BYTES_MAX);
        (self.acked, self.sampled_at) = (0, now);
        backlog > BACKLOG_WINDOWS_MAX * self.bytes
    }
}
