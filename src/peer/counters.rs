//! Per-peer link statistics: plain counters that are never reset.

use std::sync::atomic::{AtomicU64, Ordering};

/// A relaxed counter for statistics only: it synchronizes nothing.
#[derive(Debug, Default)]
pub struct LinkCounter(AtomicU64);

impl LinkCounter {
    /// Adds to the counter.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Sets the value, for use as a gauge.
    pub fn set(&self, value: u64) {
        self.0.store(value, Ordering::Relaxed);
    }

    /// The current value.
    pub fn read(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The counters of one peer, over all of its links.
#[derive(Debug, Default)]
pub struct PeerCounters {
    /// Bytes received after the handshake, with TLS's overhead.
    pub bytes_in: LinkCounter,
    /// Bytes sent after the handshake.
    pub bytes_out: LinkCounter,
    /// Messages received, pings included.
    pub frames_in: LinkCounter,
    /// Messages sent, pings included.
    pub frames_out: LinkCounter,
    /// Reads from the socket that returned bytes.
    pub reads: LinkCounter,
    /// Writes to the socket.
    pub flushes: LinkCounter,
    /// Links that came up.
    pub links_up: LinkCounter,
    /// Links that went down.
    pub links_down: LinkCounter,
    /// Failed connection or handshake attempts.
    pub attempts_failed: LinkCounter,
    /// Heartbeats in which the peer has said that it is too busy to answer.
    pub busy_reports: LinkCounter,
    /// The last round trip of a ping, in microseconds; 0 before the first.
    pub round_trip_us: LinkCounter,
}
