//! Raft safety after disk loss (amnesia).
//!
//! A member that starts with an empty disk, or an older copy of it, is *amnesiac*: it may have cast
//! a vote or acknowledged an entry and no longer know. It must neither vote nor count towards a
//! commit until nothing that it may have helped to decide can be lost:
//!
//! ```text
//!  amnesiac ─┬─ follows a leader, and enough intact voters have reported ─┬─► recovered
//!            └─ all members of the newest topology have reported ─────────┘
//!               (a new cluster, or one in which most voters lost their disks)
//! ```
//!
//! In both cases its term and log must be at least as new as those of every member that reported.
//! *Enough* voters intersect every majority that can have included this member.
//!
//! Invariant: a recovered member stays recovered, because it persists its votes and entries from
//! then on. The exception is a disk that a peer proves to be an older copy:
//! [`super::persistent_state::PersistentState::with_amnesia`].

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::{LogId, Term};
use kvorum_ring::topology::Epoch;

/// A member's Raft position, exchanged during recovery from amnesia.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RecoveryStatus {
    /// The member may have lost state.
    pub has_amnesia: bool,
    /// Its current term.
    pub term: Term,
    /// Its last log entry.
    pub last: LogId,
    /// The newest topology epoch on its disk.
    pub epoch: Epoch,
}

/// Safety rules that the simulation disables to prove that they are needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum AmnesiaRule {
    /// An amnesiac member waits for recovery.
    WaitForRecovery,
    /// An amnesiac member does not count towards a commit.
    WithholdAcks,
    /// A cluster counts as new only if all members have reported; a majority of voters is not
    /// enough.
    AllMembers,
}

/// Decides when an amnesiac member may vote again.
#[derive(Debug)]
pub(super) struct AmnesiaGuard {
    has_amnesia: bool,
    /// By this time, any vote cast before the loss has been counted or has expired.
    votes_expire_at: MonotonicMs,
    statuses: BTreeMap<NodeId, (RecoveryStatus, MonotonicMs)>,
    #[cfg(test)]
    pub(super) disabled_rule: Option<AmnesiaRule>,
}

/// The local member's view of the group.
pub(super) struct GroupView<'a> {
    pub(super) me: NodeId,
    pub(super) own: RecoveryStatus,
    pub(super) config: &'a RaftConfig,
    pub(super) leader: Option<NodeId>,
    /// All members of the newest topology that are not declared dead.
    pub(super) members: &'a BTreeSet<NodeId>,
}

impl AmnesiaGuard {
    pub(super) fn new(has_amnesia: bool, votes_expire_at: MonotonicMs) -> AmnesiaGuard {
        AmnesiaGuard {
            has_amnesia,
            votes_expire_at,
            statuses: BTreeMap::new(),
            #[cfg(test)]
            disabled_rule: None,
        }
    }

    #[cfg(test)]
    fn is_enabled(&self, rule: AmnesiaRule) -> bool {
        self.disabled_rule != Some(rule)
    }

    #[cfg(not(test))]
    #[expect(clippy::unused_self, reason = "the simulation takes rules away")]
    const fn is_enabled(&self, _rule: AmnesiaRule) -> bool {
        true
    }

    /// Whether the member may have lost state.
    pub(super) fn has_amnesia(&self) -> bool {
        self.has_amnesia && self.is_enabled(AmnesiaRule::WaitForRecovery)
    }

    /// Whether the member's log may count towards a commit.
    pub(super) fn can_acknowledge(&self) -> bool {
        !self.has_amnesia() || !self.is_enabled(AmnesiaRule::WithholdAcks)
    }

    pub(super) fn record(&mut self, from: NodeId, status: RecoveryStatus, now: MonotonicMs) {
        self.statuses.insert(from, (status, now));
    }

    /// Drops reports received before `since`, which may be stale.
    pub(super) fn expire_before(&mut self, since: MonotonicMs) {
        self.statuses.retain(|_, (_, at)| *at >= since);
    }

    /// Members that have not reported and so may have newer state.
    pub(super) fn silent_members(&self, view: &GroupView<'_>) -> BTreeSet<NodeId> {
        let is_silent = |node: &NodeId| *node != view.me && !self.statuses.contains_key(node);
        view.members.iter().copied().filter(is_silent).collect()
    }

    /// Whether this member has recovered everything that it may have lost.
    pub(super) fn can_recover(&self, view: &GroupView<'_>, now: MonotonicMs) -> bool {
        let own = &view.own;
        let knows_all = |(status, _): &(RecoveryStatus, MonotonicMs)| {
            own.term >= status.term && own.last >= status.last
        };
        self.statuses.values().all(knows_all)
            && (self.is_recovered_by_leader(view) && now >= self.votes_expire_at
                || self.have_all_reported(view))
    }

    fn is_recovered_by_leader(&self, view: &GroupView<'_>) -> bool {
        // Until `votes_expire_at`, a voter may still join an election that this member's old vote
        // decides, so its earlier reports do not show that election's term.
        let remembers = |node: &NodeId| {
            self.statuses
                .get(node)
                .is_some_and(|(status, at)| !status.has_amnesia && *at >= self.votes_expire_at)
        };
        let are_enough = |half: &BTreeSet<NodeId>| {
            let majority = half.len() / 2 + 1;
            // The rest of a majority that included this member has one voter fewer.
            let is_voter = half.contains(&view.me);
            let wanted = if is_voter { half.len() - majority + 1 } else { majority };
            half.iter().filter(|node| **node != view.me && remembers(node)).count() >= wanted
        };
        view.leader.as_ref().is_some_and(remembers) && view.config.voter_sets().all(are_enough)
    }

    fn have_all_reported(&self, view: &GroupView<'_>) -> bool {
        if !self.is_enabled(AmnesiaRule::AllMembers) {
            let is_here = |node| node == view.me || self.statuses.contains_key(&node);
            return view.config.is_majority(is_here);
        }
        let has_same_epoch =
            |(status, _): &(RecoveryStatus, MonotonicMs)| status.epoch == view.own.epoch;
        self.silent_members(view).is_empty() && self.statuses.values().all(has_same_epoch)
    }

    /// Ends the amnesia: from now on votes and entries are on disk.
    pub(super) fn mark_recovered(&mut self) {
        self.has_amnesia = false;
        self.statuses.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_raft::log::LogIndex;

    const LATER: MonotonicMs = MonotonicMs(100);

    fn past(has_amnesia: bool, index: u64) -> RecoveryStatus {
        let last = LogId { term: Term(1), index: LogIndex(index) };
        RecoveryStatus { has_amnesia, term: Term(1), last, epoch: Epoch(1) }
    }

    /// Whether n1, one of `voters` voters, recovers after these reports.
    fn recovers(
        voters: u16,
        leader: Option<u16>,
        reports: &[(u16, bool, u64)],
        now: MonotonicMs,
    ) -> bool {
        let all: BTreeSet<NodeId> = (1..=voters).map(NodeId).collect();
        let mut memory = AmnesiaGuard::new(true, LATER);
        for (node, has_amnesia, index) in reports {
            memory.record(NodeId(*node), past(*has_amnesia, *index), now);
        }
        let view = GroupView {
            me: NodeId(1),
            own: past(true, 5),
            config: &RaftConfig::of(all.iter().copied()),
            leader: leader.map(NodeId),
            members: &all,
        };
        memory.can_recover(&view, now)
    }

    #[test]
    fn amnesiac_needs_reports_that_intersect_every_majority() {
        let two = [(2, false, 5), (3, false, 5)];
        assert!(recovers(5, Some(2), &[two[0], two[1], (4, false, 1)], LATER));
        assert!(
            !recovers(5, Some(2), &[two[0], two[1], (4, false, 1)], MonotonicMs(99)),
            "a late vote"
        );
        assert!(!recovers(5, Some(2), &two, LATER), "n4 and n5 may have decided with it");
        assert!(!recovers(5, Some(2), &[two[0], two[1], (4, false, 6)], LATER), "n4 knows more");
        assert!(!recovers(5, Some(2), &[two[0], two[1], (4, true, 5)], LATER), "n4 forgot, too");
        assert!(!recovers(5, None, &[two[0], two[1], (4, false, 1)], LATER), "no leader");
    }

    #[test]
    fn reports_from_before_old_votes_expire_do_not_count() {
        let all: BTreeSet<NodeId> = (1..=5).map(NodeId).collect();
        let config = RaftConfig::of(all.iter().copied());
        let (me, leader) = (NodeId(1), Some(NodeId(2)));
        let view = GroupView { me, own: past(true, 5), config: &config, leader, members: &all };
        let mut memory = AmnesiaGuard::new(true, LATER);
        for (at, is_recovered) in [(MonotonicMs(99), false), (LATER, true)] {
            (2..=4).for_each(|node| memory.record(NodeId(node), past(false, 5), at));
            assert_eq!(memory.can_recover(&view, LATER), is_recovered);
        }
    }

    #[test]
    fn amnesia_ends_when_all_members_have_reported() {
        assert!(recovers(1, None, &[], MonotonicMs(0)));
        assert!(recovers(3, None, &[(2, true, 5), (3, true, 5)], MonotonicMs(0)));
        assert!(recovers(3, None, &[(2, true, 5), (3, false, 5)], MonotonicMs(0)));
        assert!(!recovers(3, None, &[(2, true, 5)], LATER), "n3 may have decided something");
        assert!(!recovers(3, None, &[(2, true, 5), (3, false, 6)], LATER));
    }
}
