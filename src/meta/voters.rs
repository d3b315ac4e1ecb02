//! Voter selection for the metadata group: up to five members, spread over regions and zones.
//!
//! Invariant: a voter keeps its vote while it is a member, unless a zone without a voter could get
//! one. Moving a vote is a Raft configuration change, and each of those needs a majority.
//!
//! A new set of voters takes effect as soon as the leader appends it. If that set cannot form a
//! majority, the group cannot even take the change back. So [`VoterPlanner`] proposes only sets
//! that can vote at once.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::MonotonicMs;
use kvorum_ring::member::Member;

/// Five voters tolerate two failures; more would only be slower.
const VOTERS_MAX: usize = 5;

/// Selects the voters among `members`, preferring the current ones in `before`.
pub(crate) fn select_voters(members: &[Member], before: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    // An even count tolerates no more failures than the odd one below it. Two is the exception, so
    // that both have a copy.
    let count = match members.len() {
        count @ 0..=2 => count,
        count => (count - 1 + count % 2).min(VOTERS_MAX),
    };
    // A leaving member has weight 0 and should not vote, unlike a region that exists only to vote.
    let is_spare = |member: &Member| {
        member.weight == 0
            && members.iter().any(|other| other.region == member.region && other.weight > 0)
    };
    let mut left: Vec<&Member> = members.iter().collect();
    left.shared_sort_by_key(|member| {
        (member.weight == 0, !before.contains(&member.node), member.node)
    });
    let mut chosen: Vec<&Member> = Vec::new();
    while chosen.len() < count {
        let crowding = |member: &Member| {
            let in_region = chosen.iter().filter(|voter| voter.region == member.region);
            (in_region.clone().count(), in_region.filter(|voter| voter.zone == member.zone).count())
        };
        let index = (0..left.len())
            .min_by_key(|&index| (is_spare(left[index]), crowding(left[index]), index));
        let Some(index) = index else { break };
        chosen.push(left.remove(index));
    }
    chosen.iter().map(|member| member.node).collect()
}

/// What the leader knows of the members when it chooses voters.
pub(super) struct VoterCandidates<'a> {
    pub(super) members: &'a [Member],
    /// The current voters.
    pub(super) current_voters: &'a BTreeSet<NodeId>,
    /// Members that respond and have acknowledged the committed log. An amnesiac member
    /// acknowledges nothing, so it is never among them.
    pub(super) caught_up: &'a BTreeSet<NodeId>,
    /// Members that have been unreachable for long.
    pub(super) unreachable: &'a BTreeSet<NodeId>,
    /// Whether a membership change is in progress and not at its last step.
    pub(super) is_moving: bool,
}

impl VoterCandidates<'_> {
    /// The voters chosen from the eligible members, if that set can vote at once: every promoted
    /// member has caught up, and so has a majority.
    fn choose(&self, is_eligible: impl Fn(&NodeId) -> bool) -> Option<BTreeSet<NodeId>> {
        let eligible = self.members.iter().filter(|member| is_eligible(&member.node));
        let chosen = select_voters(&eligible.cloned().collect::<Vec<_>>(), self.current_voters);
        // Two voters tolerate no failure. While one decides alone, it can still abort the change if
        // the newcomer dies or its disk fills up.
        if self.is_moving && (self.current_voters.len(), chosen.len()) == (1, 2) {
            return Some(self.current_voters.clone());
        }
        let can_vote =
            chosen.difference(self.current_voters).all(|node| self.caught_up.contains(node))
                && 2 * chosen.intersection(self.caught_up).count() > chosen.len();
        (can_vote || chosen == *self.current_voters).then_some(chosen)
    }
}

/// Chooses the leader's next set of voters.
#[derive(Debug)]
pub(super) struct VoterPlanner {
    /// How long the preferred voters get to catch up before the group does without them.
    timeout_ms: u64,
    waiting_since: Option<MonotonicMs>,
}

impl VoterPlanner {
    pub(super) fn new(timeout_ms: u64) -> VoterPlanner {
        VoterPlanner { timeout_ms, waiting_since: None }
    }

    /// Restarts the timeout: a new leader has no responses from the members yet.
    pub(super) fn reset(&mut self) {
        self.waiting_since = None;
    }

    /// The voters that the group should have now; `None` while it waits for members to catch up.
    pub(super) fn plan(
        &mut self,
        from: &VoterCandidates<'_>,
        now: MonotonicMs,
    ) -> Option<BTreeSet<NodeId>> {
        let preferred = from
            .choose(|node| from.current_voters.contains(node) || !from.unreachable.contains(node));
        if preferred.is_some() {
            self.reset();
            return preferred;
        }
        if now.since(*self.waiting_since.get_or_insert(now)) < self.timeout_ms {
            return None;
        }
        from.choose(|node| from.current_voters.contains(node) || from.caught_up.contains(node))
            .or_else(|| from.choose(|node| from.caught_up.contains(node)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn members(zones: &[&str]) -> Vec<Member> {
        let member = |(id, zone): (u16, &&str)| Member {
            zone: (*zone).to_owned(),
            ..Member::new(NodeId(id), "h", id)
        };
        (1..).zip(zones).map(member).collect()
    }

    fn chosen(members: &[Member], before: &[u16]) -> Vec<u16> {
        let before = before.iter().copied().map(NodeId).collect();
        select_voters(members, &before).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn no_region_has_a_majority_if_a_third_one_only_votes() {
        let mut all = members(&["z"; 7]);
        let regions = ["eu", "eu", "eu", "us", "us", "us", "witness"];
        all.iter_mut().zip(regions).for_each(|(member, region)| member.region = region.into());
        all[6].weight = 0;
        assert_eq!(chosen(&all, &[1, 2, 3]), [1, 2, 4, 5, 7]);
    }

    #[test]
    fn voter_count_is_odd_and_voters_are_kept() {
        let of = |count: usize| members(&vec!["z"; count]);
        let counts: Vec<usize> = (0..9).map(|count| chosen(&of(count), &[]).len()).collect();
        assert_eq!(counts, [0, 1, 2, 3, 3, 5, 5, 5, 5]);
        assert_eq!(chosen(&of(4), &[2, 3, 4]), [2, 3, 4]);
        assert_eq!(chosen(&of(4), &[2, 3, 9]), [1, 2, 3], "n9 has left");
    }

    /// The plan for members 1 to `count`: at first, and after the timeout.
    fn plans(
        count: usize,
        voters: &[u16],
        caught_up: &[u16],
        unreachable: &[u16],
    ) -> [Vec<u16>; 2] {
        let set = |nodes: &[u16]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let from = VoterCandidates {
            members: &members(&vec!["z"; count]),
            current_voters: &set(voters),
            caught_up: &set(caught_up),
            unreachable: &set(unreachable),
            is_moving: false,
        };
        let mut planner = VoterPlanner::new(100);
        [0, 100].map(|now| {
            planner.plan(&from, MonotonicMs(now)).into_iter().flatten().map(|node| node.0).collect()
        })
    }

    #[test]
    fn learner_is_promoted_only_after_it_has_caught_up() {
        assert_eq!(plans(5, &[1, 2, 3], &[1, 2, 4, 5], &[3]), [[1, 2, 3, 4, 5]; 2]);
        assert_eq!(plans(5, &[1, 2, 3], &[1, 2, 4], &[3]), [vec![], vec![1, 2, 3]]);
        assert_eq!(plans(2, &[1], &[1], &[]), [vec![], vec![1]]);
        assert_eq!(plans(2, &[1], &[1], &[2]), [[1]; 2], "an unreachable learner is not awaited");
    }

    #[test]
    fn second_voter_is_promoted_only_at_the_end_of_the_change() {
        let (one, both) = (BTreeSet::from([NodeId(1)]), BTreeSet::from([NodeId(1), NodeId(2)]));
        let (members, unreachable) = (&members(&["z"; 2]), &BTreeSet::new());
        for (is_moving, wanted) in [(true, &one), (false, &both)] {
            let from = VoterCandidates {
                members,
                current_voters: &one,
                caught_up: &both,
                unreachable,
                is_moving,
            };
            assert_eq!(VoterPlanner::new(100).plan(&from, MonotonicMs(0)).as_ref(), Some(wanted));
        }
    }

    #[test]
    fn shrinking_keeps_a_majority_that_responds() {
        assert_eq!(plans(4, &[1, 2, 3, 4, 5], &[1, 2, 4, 5], &[3]), [[1, 2, 3]; 2]);
        assert_eq!(plans(4, &[1, 2, 3, 4, 5], &[1, 4, 5], &[2, 3]), [vec![], vec![1, 4]]);
    }

    #[test]
    fn voters_are_spread_over_zones() {
        let members = members(&["a", "a", "a", "b", "b", "c"]);
        let chosen = chosen(&members, &[1, 2, 3]);
        assert_eq!(chosen, [1, 2, 4, 5, 6]);
    }

    #[test]
    fn leaving_member_votes_only_as_last_resort() {
        let mut members = members(&["a", "b", "c", "d"]);
        members[0].weight = 0;
        assert_eq!(chosen(&members, &[1, 2, 3]), [2, 3, 4]);
        members.truncate(2);
        assert_eq!(chosen(&members, &[1, 2]), [1, 2]);
    }
}
