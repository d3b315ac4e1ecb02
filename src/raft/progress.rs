//! The leader's replication state for one follower.
//!
//! ```text
//!  probing ──accepted──► streaming: entries are sent as they are appended
//!     ▲ one message at a time │
//!     └──────rejected─────────┘      behind the snapshot: that is sent first
//! ```
//!
//! Messages may be lost, duplicated or delayed, so a response may only raise the match index.

use crate::base::time::MonotonicMs;

use super::log::LogIndex;

/// Maximum number of unacknowledged entries per follower.
const IN_FLIGHT_MAX: u64 = 1_024;

/// What the leader knows of one follower's log.
#[derive(Clone, Debug)]
pub(super) struct FollowerProgress {
    /// The follower's log matches the leader's up to here.
    pub(super) matched: LogIndex,
    /// The next index to send.
    pub(super) next: LogIndex,
    /// The point where the logs diverge is not known yet.
    is_probing: bool,
    /// A probe or snapshot is unanswered; no entries are sent until the next heartbeat.
    is_paused: bool,
    /// When the follower last responded.
    pub(super) responded_at: MonotonicMs,
    /// The latest heartbeat round that it has responded to.
    pub(super) round: u64,
    /// Until then it may be installing a snapshot.
    snapshot_deadline: MonotonicMs,
}

impl FollowerProgress {
    /// Starts probing from the end of the leader's log.
    pub(super) fn new(last: LogIndex, now: MonotonicMs) -> FollowerProgress {
        FollowerProgress {
            matched: LogIndex(0),
            next: last.next(),
            is_probing: true,
            is_paused: false,
            // Give it a full timeout to respond.
            responded_at: now,
            round: 0,
            snapshot_deadline: MonotonicMs(0),
        }
    }

    /// Records a response.
    pub(super) fn on_response(&mut self, round: u64, now: MonotonicMs) {
        self.responded_at = now;
        self.round = self.round.max(round);
    }

    pub(super) fn on_accepted(&mut self, index: LogIndex) {
        self.matched = self.matched.max(index);
        self.next = self.next.max(self.matched.next());
        (self.is_probing, self.is_paused, self.snapshot_deadline) = (false, false, MonotonicMs(0));
    }

    /// Handles a mismatch at `at`; the logs may match up to `hint`. Returns `false` if the
    /// rejection is stale.
    pub(super) fn on_rejected(&mut self, at: LogIndex, hint: LogIndex, now: MonotonicMs) -> bool {
        if at <= self.matched || now < self.snapshot_deadline {
            return false;
        }
        let hint = hint.min(LogIndex(at.0 - 1));
        self.next = hint.max(self.matched).next();
        (self.is_probing, self.is_paused) = (true, false);
        true
    }

    /// Whether entries may be sent before the next heartbeat.
    pub(super) fn can_send(&self) -> bool {
        let is_near = self.next.0 - self.matched.0 <= IN_FLIGHT_MAX;
        !self.is_paused && (self.is_probing || is_near)
    }

    /// Records that `count` entries were sent.
    pub(super) fn on_sent(&mut self, count: usize) {
        if self.is_probing {
            self.is_paused = count > 0;
        } else {
            self.next.0 += count as u64;
        }
    }

    /// Records that a snapshot up to `last` was sent, and waits for it until `until`.
    pub(super) fn on_snapshot_sent(&mut self, last: LogIndex, until: MonotonicMs) {
        (self.next, self.snapshot_deadline) = (last.next(), until);
        (self.is_probing, self.is_paused) = (true, true);
    }

    /// Whether the follower may still be installing a snapshot.
    pub(super) fn is_installing(&self, now: MonotonicMs) -> bool {
        now < self.snapshot_deadline
    }

    /// Allows an unanswered probe to be sent again.
    pub(super) fn on_heartbeat(&mut self) {
        self.is_paused = false;
    }
}
