//! The group clock, by which keys expire. It runs with the leader's monotonic clock, never goes
//! back, and steps forward only to a wall time that a majority of the voters has reached.
//!
//! Each seal reserves the time up to a limit, and a reply that used a later time waits for the next
//! seal. A new leader starts at the last limit, so an expired key stays expired. It first waits for
//! the length of the reserve, so that a failover shortens no TTL.

use std::collections::BTreeMap;

use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::config::RaftConfig;

use super::rules::{Rule, Rules};

/// The clock of a leader, and the wall clocks that any replica has heard of.
#[derive(Debug, Default)]
pub(super) struct GroupClock {
    /// The group's time minus the monotonic time.
    offset: i64,
    /// The same for each member's wall clock, and when it was measured. A message's delay only
    /// makes a clock seem slower.
    walls: BTreeMap<NodeId, (i64, MonotonicMs)>,
}

fn offset_of(time: UnixMs, at: MonotonicMs) -> i64 {
    time.0 as i64 - at.0 as i64
}

impl GroupClock {
    pub(super) fn offset(&self) -> i64 {
        self.offset
    }

    pub(super) fn time(&self, now: MonotonicMs) -> UnixMs {
        UnixMs(now.0.saturating_add_signed(self.offset))
    }

    /// Sets the clock of a new leader, so that it shows `time` at `at`.
    pub(super) fn start(&mut self, time: UnixMs, at: MonotonicMs) {
        self.offset = offset_of(time, at);
    }

    pub(super) fn record_wall(&mut self, node: NodeId, wall: UnixMs, now: MonotonicMs) {
        self.walls.insert(node, (offset_of(wall, now), now));
    }

    /// Steps forward to the wall time of a majority, by the measurements since `since`.
    pub(super) fn step(
        &mut self,
        me: NodeId,
        members: &RaftConfig,
        since: MonotonicMs,
        rules: Rules,
    ) {
        let wall = |node| self.walls.get(&node).filter(|wall| wall.1 >= since).map(|wall| wall.0);
        let reached = match rules.has(Rule::MajorityClock) {
            true => members.quorum_value(wall),
            false => wall(me),
        };
        self.offset = self.offset.max(reached.unwrap_or(i64::MIN));
    }
}
