//! The group clock, by which keys expire. It runs with the leader's monotonic clock, never goes
//! back, and steps forward only to a wall time that a majority of the voters has reached. A
//! monotonic clock runs fast while a time service slews it, so the group clock slows down while it is
//! a little ahead of a majority.
//!
//! Each seal reserves the time up to a limit, and a reply that used a later time waits for the next
//! seal. A new leader starts at the last limit, so an expired key stays expired. It first waits for
//! the length of the reserve, so that a failover shortens no TTL.

use std::collections::BTreeMap;
use std::ops::Range;

use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::config::RaftConfig;

use super::rules::{Rule, Rules};

/// The leads over a majority's wall clocks at which the group clock slows down. A smaller one may be
/// the delay of messages. A larger one stems from a step, and would stretch TTLs for too long.
const DRIFT_MS: Range<i64> = 500..60_000;

/// It then loses this part of the time. chrony slews by up to a twelfth.
const SLOWDOWN_DIVISOR: u64 = 8;

/// The most time that one slowdown makes up for. An idle group compares its clocks more often.
const SLOWDOWN_SPAN_MS: u64 = 10_000;

/// The clock of a leader, and the wall clocks that any replica has heard of.
#[derive(Debug, Default)]
pub(super) struct GroupClock {
    /// The group's time minus the monotonic time.
    offset: i64,
    /// When it was last slowed down.
    slowed_at: MonotonicMs,
    /// The offset of each member's wall clock, and when it was measured. A message's delay only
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
        (self.offset, self.slowed_at) = (offset_of(time, at), at);
    }

    pub(super) fn record_wall(&mut self, node: NodeId, wall: UnixMs, now: MonotonicMs) {
        self.walls.insert(node, (offset_of(wall, now), now));
    }

    /// Follows the wall time of a majority, by the measurements within `recent`, which ends now. The
    /// offset may shrink, so the store keeps the latest time that it has used.
    pub(super) fn step(
        &mut self,
        me: NodeId,
        members: &RaftConfig,
        recent: Range<MonotonicMs>,
        rules: Rules,
    ) {
        let (since, now) = (recent.start, recent.end);
        let wall = |node| self.walls.get(&node).filter(|wall| wall.1 >= since).map(|wall| wall.0);
        let reached = match rules.has(Rule::MajorityClock) {
            true => members.quorum_value(wall),
            false => wall(me),
        };
        let lead = members.quorum_value(|node| Some(self.offset.saturating_sub(wall(node)?)));
        if let Some(lead) = lead.filter(|lead| DRIFT_MS.contains(lead)) {
            let due_ms = now.since(self.slowed_at).min(SLOWDOWN_SPAN_MS) / SLOWDOWN_DIVISOR;
            self.offset -= (due_ms as i64).min(lead - DRIFT_MS.start);
            self.slowed_at = if due_ms > 0 { now } else { self.slowed_at };
        }
        self.offset = self.offset.max(reached.unwrap_or(i64::MIN));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The error of an idle group's clock after a minute in which the leader's clocks gain `gain_ms`.
    /// The followers' wall clocks are off by `errors`.
    fn error_after_a_minute(gain_ms: u64, errors: &[i64]) -> i64 {
        const START: u64 = 1_700_000_000_000;
        let (mut clock, members) = (GroupClock::default(), RaftConfig::of([0, 1, 2].map(NodeId)));
        let own_at = |real: u64| MonotonicMs(real + real * gain_ms / 60_000);
        clock.start(UnixMs(START), own_at(0));
        for real in (0..=60_000).step_by(2_000) {
            let now = own_at(real);
            clock.record_wall(NodeId(0), UnixMs(START + now.0), now);
            for (node, error) in (1..).zip(errors) {
                let wall = UnixMs((START + real).saturating_add_signed(*error));
                clock.record_wall(NodeId(node), wall, now);
            }
            clock.step(NodeId(0), &members, now..now, Rules::default());
        }
        clock.time(own_at(60_000)).0 as i64 - (START + 60_000) as i64
    }

    #[test]
    fn fast_leader_gains_at_most_half_a_second() {
        assert!((490..510).contains(&error_after_a_minute(5_000, &[0, 0])));
    }

    #[test]
    fn minority_or_step_of_the_wall_clocks_slows_nothing() {
        for errors in [&[-5_000][..], &[-5_000, 0], &[-3_600_000, -3_600_000]] {
            assert_eq!(error_after_a_minute(0, errors), 0, "{errors:?}");
        }
    }
}
