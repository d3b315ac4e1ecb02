//! Whether a group without a leader can expect one, which decides whether requests wait.
//!
//! A member sends its status only while it leads or has no leader. So one that is merely cut off from
//! the leader hears no majority, and answers errors at once.

use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;

use super::Replica;
use crate::message::MemberPhase;

/// How long requests wait for an election that a majority takes part in.
pub const ELECTION_WAIT_MAX_MS: u64 = 30_000;

/// What keeps a group from having a leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum ElectionOutlook {
    /// Nothing: it has one.
    #[default]
    HasLeader,
    /// A majority can vote, and requests wait for the result.
    Electing,
    /// A majority runs, but is loading, waits to create the group, or has voted in vain for long.
    Delayed,
    /// A majority runs, but too many of them may have lost data.
    DataLost,
    /// No majority is reachable.
    Unreachable,
}

impl<T> Replica<T> {
    /// Whether a majority of the voters reports, and `counts`.
    fn has_majority(&self, now: MonotonicMs, counts: impl Fn(NodeId, MemberPhase) -> bool) -> bool {
        let (me, own) = (self.options.me, self.status());
        let reports = || self.fresh_statuses(now).chain([(me, &own)]);
        let is_counted =
            |voter| reports().any(|(node, it)| node == voter && counts(node, it.phase));
        // While the voters change, the old ones need a majority too.
        match own.members.voters.is_empty() {
            true => {
                2 * self.planned.iter().filter(|&&it| is_counted(it)).count() > self.planned.len()
            }
            false => own.members.is_majority(is_counted),
        }
    }

    /// Whether a majority of the voters runs and reports. If it elects no leader, too many of them
    /// are amnesiac, or an election is under way.
    pub fn reaches_majority(&self, now: MonotonicMs) -> bool {
        self.has_majority(now, |_, phase| phase != MemberPhase::Loading)
    }

    fn can_elect(&self, now: MonotonicMs) -> bool {
        let is_amnesiac = |node| match node == self.options.me {
            true => self.has_amnesia(),
            false => self.amnesiac_peers.contains(&node),
        };
        self.has_majority(now, |node, phase| phase != MemberPhase::Loading && !is_amnesiac(node))
    }

    pub(super) fn track_election(&mut self, now: MonotonicMs) {
        let is_early = |since| now.since(since) < ELECTION_WAIT_MAX_MS;
        if self.leaderless_since.is_some_and(is_early) && self.can_elect(now) {
            self.electing_at = Some(now);
        }
    }

    /// What keeps the group from having a leader.
    pub fn outlook(&self, now: MonotonicMs) -> ElectionOutlook {
        if self.leader().is_some() {
            return ElectionOutlook::HasLeader;
        }
        let phases =
            || self.fresh_statuses(now).map(|(_, it)| it.phase).chain([self.status().phase]);
        let is_recent = |at| now.since(at) < self.options.timing.election_timeout_ms;
        if self.electing_at.is_some_and(is_recent) {
            ElectionOutlook::Electing
        } else if !self.has_majority(now, |_, _| true) {
            ElectionOutlook::Unreachable
        } else if self.can_elect(now)
            || phases().any(|phase| phase == MemberPhase::Loading)
            || phases().all(|phase| phase == MemberPhase::Pristine)
        {
            ElectionOutlook::Delayed
        } else {
            ElectionOutlook::DataLost
        }
    }
}
