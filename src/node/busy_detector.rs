//! Notices that a long command keeps this node from answering its peers.
//!
//! A command on a large value can hold a link's reader, or the only serving thread, for seconds.
//! Heartbeats then say that the node is *busy*, and peers do not count its silence: a timeout would
//! make the write uncertain and start a failover, although nothing has failed.
//!
//! Invariant: a node that hangs is still replaced. It is busy only while it uses the processor, and
//! for a limited time.

use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use kvorum_base::id::MemberIndex;
use kvorum_base::time::MonotonicMs;
use kvorum_membership::heartbeat::GossipReport;
use kvorum_ring::topology::MEMBERS_MAX;

/// The delays that count as being busy.
const BUSY_MS: Range<u64> = 300..30_000;

/// Well above what heartbeats alone take.
const PROCESSOR_PERCENT_MIN: u16 = 5;

/// Later than any time, so no delay counts from it.
const NEVER: u64 = u64::MAX;

/// When the tasks that peers wait for last made progress.
#[derive(Debug)]
pub(super) struct BusyDetector {
    ticked_at: AtomicU64,
    /// By member, since when its link's reader has been handling one read.
    handling_since: [AtomicU64; MEMBERS_MAX],
}

/// Marks a link's reader as occupied until it is dropped.
pub(super) struct HandlingGuard<'a>(&'a AtomicU64);

impl Drop for HandlingGuard<'_> {
    fn drop(&mut self) {
        self.0.store(NEVER, Relaxed);
    }
}

fn is_delayed(since: &AtomicU64, now: MonotonicMs) -> bool {
    BUSY_MS.contains(&now.0.saturating_sub(since.load(Relaxed)))
}

impl BusyDetector {
    pub(super) fn new() -> BusyDetector {
        BusyDetector {
            ticked_at: NEVER.into(),
            handling_since: [NEVER; MEMBERS_MAX].map(From::from),
        }
    }

    pub(super) fn on_tick(&self, now: MonotonicMs) {
        self.ticked_at.store(now.0, Relaxed);
    }

    pub(super) fn begin_handling(&self, peer: MemberIndex, now: MonotonicMs) -> HandlingGuard<'_> {
        let since = &self.handling_since[usize::from(peer)];
        since.store(now.0, Relaxed);
        HandlingGuard(since)
    }

    /// Whether the next messages of `peer` wait unread.
    fn is_delaying(&self, peer: MemberIndex, now: MonotonicMs) -> bool {
        is_delayed(&self.ticked_at, now) || is_delayed(&self.handling_since[usize::from(peer)], now)
    }

    /// Whether that is so because this node, whose report is `own`, is at work.
    pub(super) fn is_busy_for(
        &self,
        peer: MemberIndex,
        own: &GossipReport,
        now: MonotonicMs,
    ) -> bool {
        own.processor_percent >= PROCESSOR_PERCENT_MIN
            && own.disk_wait_ms == 0
            && self.is_delaying(peer, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_is_busy_while_it_works_but_not_if_it_hangs() {
        let detector = BusyDetector::new();
        let working = GossipReport { processor_percent: 90, ..GossipReport::default() };
        let is_busy = |peer, own, ms| detector.is_busy_for(peer, &own, MonotonicMs(ms));
        let handling = detector.begin_handling(1, MonotonicMs(0));
        assert_eq!([100, 5_000, 60_000].map(|ms| is_busy(1, working, ms)), [false, true, false]);
        assert!(!is_busy(2, working, 5_000));
        assert!(!is_busy(1, GossipReport { processor_percent: 1, ..working }, 5_000));
        assert!(!is_busy(1, GossipReport { disk_wait_ms: 4_000, ..working }, 5_000));
        drop(handling);
        assert!(!is_busy(1, working, 5_000));
        detector.on_tick(MonotonicMs(0));
        assert!(is_busy(2, working, 5_000));
    }
}
