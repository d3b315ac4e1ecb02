//! Decides when a node's disk has stalled, and when the node steps down for it (sans-I/O).
//!
//! A node whose disk hangs still sends heartbeats, so no peer would replace it. It must withdraw by
//! itself, but only where that helps: disks often slow down together.
//!
//! ```text
//!            a call is overdue, and peers with much faster disks can take over
//!   serving ───────────────────────────────────────────────────────────────► stepped down
//!      ▲                                                                          │
//!      └── no slow call for the hold time, or the disk works and is needed ───────┘
//! ```
//!
//! A read that keeps failing counts as an overdue call, for which the node steps down only if the
//! others have a quorum.
//!
//! All times are multiples of the *slow time*, a fifth of `disk-stall-timeout`.
//!
//! Invariants: the node with the fastest disk never steps down. A node never returns while a call
//! has been running for the timeout. The decision affects only availability: to the other
//! protocols, a node that has stepped down is one that is cut off.

/// A call that runs for this long is overdue.
const TIMEOUT: u64 = 5;
/// After this long the disk counts as hung.
const HUNG: u64 = 10;
/// Calls of this length make requests time out. They are overdue once they have recurred for `HUNG`.
const LIMPING: u64 = 2;
/// A disk is healthy again after this long without a slow call.
const QUIET: u64 = 3;
/// The hold time starts at `QUIET`. It doubles, up to this, if the node steps down again within
/// this time of its return.
const HOLD_MAX: u64 = 60;

/// How many times faster a peer's disk must be for this node to step down, and to stay down.
const STEP_DOWN_RATIO: u64 = 3;
const STAY_DOWN_RATIO: u64 = 2;

/// The wait that a node reports while it cannot read its disk, so that no peer yields to it.
pub const UNREADABLE_WAIT_MS: u32 = u32::MAX;

/// The ages of the oldest running disk calls; 0 if there is none.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskSample {
    /// Of any call but a sync.
    pub access_ms: u64,
    /// Of a sync.
    pub sync_ms: u64,
    /// Whether a read has failed, and so has its last retry.
    pub is_unreadable: bool,
}

/// How well a set of peers can serve without this node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PeerCover {
    /// The set is empty.
    None,
    /// It lacks the quorum of some vnode.
    Partial,
    /// It has a quorum of every vnode of this node.
    Full,
}

/// What follows from the samples so far.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskVerdict {
    /// The duration of the running or the last slow call; 0 for a healthy disk.
    pub wait_ms: u64,
    /// A call was overdue, and the disk has not been healthy since.
    pub is_stalled: bool,
    /// A call has been running for twice the timeout.
    pub is_hung: bool,
    /// As in the last sample.
    pub is_unreadable: bool,
    /// Whether the node has to leave its roles to others.
    pub must_step_down: bool,
}

/// The state machine. Its times are those of the samples' clock.
#[derive(Debug, Default)]
pub struct StallDetector {
    verdict: DiskVerdict,
    /// The oldest call's age in the previous sample.
    last_age_ms: u64,
    slow_at_ms: u64,
    /// When a series of calls that make requests time out was first and last seen.
    limping_ms: Option<(u64, u64)>,
    hold_ms: u64,
    returned_at_ms: u64,
}

impl StallDetector {
    /// Takes a sample. A `timeout_ms` of 0 switches detection off. `cover` judges the live peers
    /// whose `wait_ms` is at most its argument.
    pub fn on_sample(
        &mut self,
        now_ms: u64,
        timeout_ms: u64,
        sample: DiskSample,
        replies_await_sync: bool,
        cover: &dyn Fn(u64) -> PeerCover,
    ) -> DiskVerdict {
        if timeout_ms == 0 {
            *self = StallDetector::default();
            return self.verdict;
        }
        let slow_ms = timeout_ms / TIMEOUT;
        let age_ms = sample.access_ms.max(sample.sync_ms);
        let blocking_ms = if replies_await_sync { age_ms } else { sample.access_ms };
        self.measure(now_ms, slow_ms, age_ms);
        let is_overdue = self.track_limping(now_ms, slow_ms, blocking_ms) || age_ms >= timeout_ms;
        self.verdict.is_stalled |= is_overdue;
        self.verdict.is_hung = age_ms >= HUNG * slow_ms;
        self.verdict.is_unreadable = sample.is_unreadable;
        let failed_ms = if sample.is_unreadable { timeout_ms } else { 0 };
        if sample.is_unreadable {
            self.slow_at_ms = now_ms;
        }

        if self.verdict.must_step_down {
            let wait_ms = self.verdict.wait_ms.max(failed_ms);
            let is_needed =
                || age_ms < timeout_ms && cover(wait_ms / STAY_DOWN_RATIO) < PeerCover::Full;
            if now_ms - self.slow_at_ms >= self.hold_ms || is_needed() {
                (self.verdict.must_step_down, self.returned_at_ms) = (false, now_ms);
            }
        } else if is_overdue || sample.is_unreadable {
            // A node that serves nothing is not worth keeping for a quorum.
            let is_useless = blocking_ms >= HUNG * slow_ms;
            let required = if is_useless { PeerCover::Partial } else { PeerCover::Full };
            if cover(age_ms.max(failed_ms) / STEP_DOWN_RATIO) >= required {
                let is_relapse = now_ms - self.returned_at_ms < HOLD_MAX * slow_ms;
                let hold_ms = if is_relapse { 2 * self.hold_ms } else { 0 };
                self.hold_ms = hold_ms.clamp(QUIET * slow_ms, HOLD_MAX * slow_ms);
                self.verdict.must_step_down = true;
            }
        }
        self.verdict
    }

    fn measure(&mut self, now_ms: u64, slow_ms: u64, age_ms: u64) {
        let before_ms = std::mem::replace(&mut self.last_age_ms, age_ms);
        if age_ms < before_ms && before_ms >= slow_ms {
            self.verdict.wait_ms = before_ms;
        }
        if age_ms >= slow_ms {
            (self.verdict.wait_ms, self.slow_at_ms) = (self.verdict.wait_ms.max(age_ms), now_ms);
        } else if now_ms - self.slow_at_ms >= QUIET * slow_ms {
            (self.verdict.wait_ms, self.verdict.is_stalled) = (0, false);
        }
    }

    /// Returns whether this sample continues a long series of calls that make requests time out.
    fn track_limping(&mut self, now_ms: u64, slow_ms: u64, blocking_ms: u64) -> bool {
        if blocking_ms < LIMPING * slow_ms {
            return false;
        }
        let series = self.limping_ms.filter(|(_, last_ms)| now_ms - last_ms < TIMEOUT * slow_ms);
        let first_ms = series.map_or(now_ms.saturating_sub(blocking_ms), |(first_ms, _)| first_ms);
        self.limping_ms = Some((first_ms, now_ms));
        now_ms - first_ms >= HUNG * slow_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The seconds in two minutes at which the node steps down and returns. `sync_ms` gives the age
    /// of the running sync at a time, and the peers' disks take `peer_ms`.
    fn changes(
        sync_ms: impl Fn(u64) -> u64,
        replies_await_sync: bool,
        (peers, peer_ms): (PeerCover, u64),
    ) -> Vec<u64> {
        let (mut detector, mut changes) = (StallDetector::default(), Vec::new());
        let cover = |max_ms| if peer_ms <= max_ms { peers } else { PeerCover::None };
        for now_ms in (0..120_000).step_by(100) {
            let sample = DiskSample { sync_ms: sync_ms(now_ms), ..DiskSample::default() };
            let verdict = detector.on_sample(now_ms, 5_000, sample, replies_await_sync, &cover);
            if verdict.must_step_down == (changes.len() % 2 == 0) {
                changes.push(now_ms / 1_000);
            }
        }
        changes
    }

    const HEALTHY: (PeerCover, u64) = (PeerCover::Full, 0);
    const NEVER: [u64; 0] = [];

    fn hang_for_30_s(now_ms: u64) -> u64 {
        if now_ms <= 30_000 { now_ms } else { 0 }
    }

    #[test]
    fn node_steps_down_at_the_timeout_and_returns_after_a_quiet_time() {
        assert_eq!(changes(hang_for_30_s, false, HEALTHY), [5, 33]);
    }

    #[test]
    fn steadily_slow_disk_causes_at_most_one_change() {
        assert_eq!(changes(|now| now % 1_900, true, HEALTHY), NEVER);
        assert_eq!(changes(|now| now % 4_000, false, HEALTHY), NEVER);
        assert_eq!(changes(|now| now % 4_000, true, HEALTHY), [10]);
        assert_eq!(changes(|now| now % 6_000, false, HEALTHY), [5]);
    }

    #[test]
    fn node_yields_only_to_much_faster_peers() {
        assert_eq!(changes(|now| now % 12_000, true, (PeerCover::Full, 6_000)), NEVER);
        assert_eq!(changes(|now| now, true, (PeerCover::Full, 6_000)), [18]);
        assert_eq!(changes(|now| now, true, (PeerCover::None, 0)), NEVER);
    }

    #[test]
    fn node_that_a_quorum_needs_is_away_only_while_it_serves_nothing() {
        assert_eq!(changes(hang_for_30_s, false, (PeerCover::Partial, 0)), NEVER);
        assert_eq!(changes(hang_for_30_s, true, (PeerCover::Partial, 0)), [10, 30]);
    }

    #[test]
    fn recurring_stalls_keep_the_node_away() {
        let stalls = |now_ms| Some(now_ms % 15_000).filter(|ms| *ms <= 6_000).unwrap_or(0);
        assert_eq!(changes(stalls, true, HEALTHY), [5, 9, 20, 27, 35]);
    }

    #[test]
    fn node_that_cannot_read_is_away_while_the_others_have_a_quorum() {
        let mut detector = StallDetector::default();
        for (now_ms, is_unreadable, peers, is_away) in [
            (0, true, PeerCover::Partial, false),
            (100, true, PeerCover::Full, true),
            (90_000, true, PeerCover::Full, true),
            (90_100, true, PeerCover::Partial, false),
            (90_200, true, PeerCover::Full, true),
            (90_300, false, PeerCover::Full, true),
            (99_000, false, PeerCover::Full, false),
        ] {
            let sample = DiskSample { is_unreadable, ..DiskSample::default() };
            let verdict = detector.on_sample(now_ms, 5_000, sample, true, &|_| peers);
            assert_eq!(verdict.must_step_down, is_away, "at {now_ms}");
        }
    }

    #[test]
    fn timeout_of_zero_switches_detection_off() {
        let (mut detector, cover) = (StallDetector::default(), |_| PeerCover::Full);
        let sample = DiskSample { access_ms: 9_000, ..DiskSample::default() };
        assert!(detector.on_sample(9_000, 5_000, sample, true, &cover).must_step_down);
        assert_eq!(detector.on_sample(9_100, 0, sample, true, &cover), DiskVerdict::default());
    }
}
