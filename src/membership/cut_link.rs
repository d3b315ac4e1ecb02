//! Detects that the link to a member is cut although the member runs (sans-I/O).
//!
//! Each end of such a link would take the other's vnodes over. So both yield instead, and a replica
//! that reaches both coordinates.
//!
//! Invariant: the heartbeats that trail a crash, or that precede a new link, show no cut.

use kvorum_base::time::MonotonicMs;

/// Relayed heartbeats show a cut once they have arrived for this long.
const RELAYED_MS: u64 = 1_000;

/// Without new evidence for this long, the member counts as gone.
const EVIDENCE_LIFETIME_MS: u64 = 3_000;

/// What others have reported of a member since this node has had no link to it.
#[derive(Clone, Copy, Debug, Default)]
pub struct CutLinkDetector {
    /// When they have first and last reached it.
    reached: Option<(MonotonicMs, MonotonicMs)>,
    is_cut: bool,
}

impl CutLinkDetector {
    /// Another member has answered that it still reaches the member.
    pub fn on_reached_by_peer(&mut self, now: MonotonicMs) {
        *self = CutLinkDetector { reached: Some((now, now)), is_cut: true };
    }

    /// The member has no link. Its last heartbeat was relayed at `relayed_at`, if it was relayed.
    pub fn on_tick(&mut self, relayed_at: Option<MonotonicMs>, now: MonotonicMs) {
        if let Some(at) = relayed_at {
            let (first, last) = self.reached.unwrap_or((at, at));
            self.reached = Some((first, last.max(at)));
            self.is_cut |= at.since(first) >= RELAYED_MS;
        }
        if self.reached.is_some_and(|(_, last)| now.since(last) >= EVIDENCE_LIFETIME_MS) {
            self.reset();
        }
    }

    /// The member has a link again, or the other members have declared it dead.
    pub fn reset(&mut self) {
        *self = CutLinkDetector::default();
    }

    /// Whether others reach the member, and this node does not.
    pub const fn is_cut(&self) -> bool {
        self.is_cut
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The ticks in ten seconds at which the link counts as cut.
    fn cut_at(mut detector: CutLinkDetector, relayed_until_ms: u64) -> Vec<u64> {
        let is_cut_at = |now: &u64| {
            detector.on_tick(Some(MonotonicMs(relayed_until_ms.min(*now))), MonotonicMs(*now));
            detector.is_cut()
        };
        (0..10_000).step_by(1_000).filter(is_cut_at).collect()
    }

    #[test]
    fn link_is_cut_while_heartbeats_keep_being_relayed() {
        assert_eq!(cut_at(CutLinkDetector::default(), 900), []);
        assert_eq!(cut_at(CutLinkDetector::default(), 2_000), [1_000, 2_000, 3_000, 4_000]);
    }

    #[test]
    fn answer_of_a_peer_counts_at_once() {
        let mut detector = CutLinkDetector::default();
        detector.on_reached_by_peer(MonotonicMs(0));
        assert_eq!(cut_at(detector, 0), [0, 1_000, 2_000]);
    }
}
