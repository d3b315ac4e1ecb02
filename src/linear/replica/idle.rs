//! Idle groups: their members take a turn only now and then, so that many groups cost little.
//!
//! A member that is [quiet](Replica::is_quiet) need not meet its [deadline](Replica::deadline). Its
//! leader then sends fewer heartbeats, and the node's signs of life, which all groups share, keep
//! the followers from an election. Safety never depends on the timers, and a follower still notices
//! a silent leader in time.

use kvorum_base::time::MonotonicMs;

use super::{LanePhase, Replica, SILENT_TIMEOUTS_MAX};

/// Signs of life count only while the group's own messages arrive too.
const HEARTBEAT_TIMEOUTS: u64 = SILENT_TIMEOUTS_MAX / 4;

impl<T> Replica<T> {
    /// Whether the group has a leader, and this member waits for nothing.
    pub fn is_quiet(&self, now: MonotonicMs) -> bool {
        self.phase == LanePhase::Ready
            && self.persist_retry_at.is_none()
            && self.orphans.is_empty()
            && self.retentions.is_empty()
            && self.unsynced().is_none_or(|_| !self.options.must_sync)
            && !self.is_disk_full()
            && !self.is_vacant()
            && match self.leadership {
                Some(_) => self.is_quiet_leader(now),
                None => self.leader().is_some(),
            }
    }

    /// The latest time at which a quiet member must be given the signs of life, and be flushed. It
    /// is the same for all groups of a node, which therefore share their wake-ups and writes.
    pub fn idle_deadline(&self, now: MonotonicMs) -> MonotonicMs {
        let timing = self.options.timing;
        match self.leadership {
            Some(_) => now.next_tick(HEARTBEAT_TIMEOUTS * timing.election_timeout_ms),
            None => now
                .next_tick(timing.election_timeout_ms - timing.heartbeat_ms)
                .min(self.raft.deadline()),
        }
    }
}
