//! Who decides over the document: up to five members, spread over zones.
//!
//! Invariant: who votes goes on to as long as it is a member, unless a zone without a voter could have one. A vote
//! that moves is a change of the group, and each of these needs a majority.
//!
//! A new set of voters takes effect as soon as the leader appends it. If that set cannot form a
//! majority, the group cannot even take the change back. So [`VoterPlanner`] proposes only sets
//! that can vote at once.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::NodeId;
use crate::base::time::Moment;
use crate::ring::member::Member;

/// Most voters: of five any two may be lost, and more would only be slower.
const VOTERS_MAX: usize = 5;

/// Who votes, where `before` did until now.
pub fn voters(members: &[Member], before: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
    // An even number bears no more losses than the one below it. Two are the exception: each has a copy then.
    let count = match members.len() {
        count @ 0..=2 => count,
        count => (count - 1 + count % 2).min(VOTERS_MAX),
    };
    // Who leaves has no weight, and should have no vote.
    let mut left: Vec<&Member> = members.iter().collect();
    left.sort_by_key(|member| (member.weight == 0, !before.contains(&member.node), member.node));
    let mut held = BTreeMap::<&str, usize>::new();
    let mut chosen = BTreeSet::new();
    while chosen.len() < count {
        let of_zone = |member: &Member| held.get(&*member.zone).copied().unwrap_or_default();
        let place = (0..left.len())
            .min_by_key(|&place| (left[place].weight == 0, of_zone(left[place]), place));
        let Some(place) = place else { break };
        let member = left.remove(place);
        *held.entry(&member.zone).or_default() += 1;
        chosen.insert(member.node);
    }
    chosen
}

/// What the leader knows of the members when it chooses voters.
pub(super) struct Candidates<'a> {
    pub(super) members: &'a [Member],
    /// The voters now.
    pub(super) voters: &'a BTreeSet<NodeId>,
    /// Members that respond and have acknowledged the committed log. An amnesiac member
    /// acknowledges nothing, so it is never among them.
    pub(super) caught_up: &'a BTreeSet<NodeId>,
    /// Members that have been unreachable for long.
    pub(super) away: &'a BTreeSet<NodeId>,
    /// Whether a change of members is under way and not at its last step.
    pub(super) is_moving: bool,
}

impl Candidates<'_> {
    /// The voters chosen from the eligible members, if that set can vote at once: every promoted
    /// member has caught up, and so has a majority.
    fn choose(&self, is_eligible: impl Fn(&NodeId) -> bool) -> Option<BTreeSet<NodeId>> {
        let eligible = self.members.iter().filter(|member| is_eligible(&member.node));
        let chosen = voters(&eligible.cloned().collect::<Vec<_>>(), self.voters);
        // Two voters tolerate no failure. While one decides alone, it can still abort the change if
        // the newcomer dies or its disk fills up.
        if self.is_moving && (self.voters.len(), chosen.len()) == (1, 2) {
            return Some(self.voters.clone());
        }
        let can_vote = chosen.difference(self.voters).all(|node| self.caught_up.contains(node))
            && 2 * chosen.intersection(self.caught_up).count() > chosen.len();
        (can_vote || chosen == *self.voters).then_some(chosen)
    }
}

/// Chooses the leader's next set of voters.
#[derive(Debug)]
pub(super) struct VoterPlanner {
    /// How long the preferred voters get to catch up before the group does without them.
    timeout_ms: u64,
    waiting_since: Option<Moment>,
}

impl VoterPlanner {
    pub(super) fn new(timeout_ms: u64) -> VoterPlanner {
        VoterPlanner { timeout_ms, waiting_since: None }
    }

    /// Restarts the timeout: a new leader has not heard from the members yet.
    pub(super) fn reset(&mut self) {
        self.waiting_since = None;
    }

    /// The voters that the group should have now; `None` while it waits for members to catch up.
    pub(super) fn plan(&mut self, from: &Candidates<'_>, now: Moment) -> Option<BTreeSet<NodeId>> {
        let preferred = from.choose(|node| from.voters.contains(node) || !from.away.contains(node));
        if preferred.is_some() {
            self.reset();
            return preferred;
        }
        if now.since(*self.waiting_since.get_or_insert(now)) < self.timeout_ms {
            return None;
        }
        from.choose(|node| from.voters.contains(node) || from.caught_up.contains(node))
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
        voters(members, &before).into_iter().map(|node| node.0).collect()
    }

    #[test]
    fn an_odd_number_of_voters_stays_who_they_are() {
        let of = |count: usize| members(&vec!["z"; count]);
        let counts: Vec<usize> = (0..9).map(|count| chosen(&of(count), &[]).len()).collect();
        assert_eq!(counts, [0, 1, 2, 3, 3, 5, 5, 5, 5]);
        assert_eq!(chosen(&of(4), &[2, 3, 4]), [2, 3, 4]);
        assert_eq!(chosen(&of(4), &[2, 3, 9]), [1, 2, 3], "n9 has left");
    }

    /// The plan for members 1 to `count`: at first, and after the timeout.
    fn plans(count: usize, voters: &[u16], caught_up: &[u16], away: &[u16]) -> [Vec<u16>; 2] {
        let set = |nodes: &[u16]| nodes.iter().copied().map(NodeId).collect::<BTreeSet<_>>();
        let from = Candidates {
            members: &members(&vec!["z"; count]),
            voters: &set(voters),
            caught_up: &set(caught_up),
            away: &set(away),
            is_moving: false,
        };
        let mut planner = VoterPlanner::new(100);
        [0, 100].map(|now| {
            planner.plan(&from, Moment(now)).into_iter().flatten().map(|node| node.0).collect()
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
        let (members, away) = (&members(&["z"; 2]), &BTreeSet::new());
        for (is_moving, wanted) in [(true, &one), (false, &both)] {
            let from = Candidates { members, voters: &one, caught_up: &both, away, is_moving };
            assert_eq!(VoterPlanner::new(100).plan(&from, Moment(0)).as_ref(), Some(wanted));
        }
    }

    #[test]
    fn shrinking_keeps_a_majority_that_responds() {
        assert_eq!(plans(4, &[1, 2, 3, 4, 5], &[1, 2, 4, 5], &[3]), [[1, 2, 3]; 2]);
        assert_eq!(plans(4, &[1, 2, 3, 4, 5], &[1, 4, 5], &[2, 3]), [vec![], vec![1, 4]]);
    }

    #[test]
    fn zones_share_the_votes() {
        let members = members(&["a", "a", "a", "b", "b", "c"]);
        let chosen = chosen(&members, &[1, 2, 3]);
        assert_eq!(chosen, [1, 2, 4, 5, 6]);
    }

    #[test]
    fn who_leaves_votes_only_where_there_is_nobody_else() {
        let mut members = members(&["a", "b", "c", "d"]);
        members[0].weight = 0;
        assert_eq!(chosen(&members, &[1, 2, 3]), [2, 3, 4]);
        members.truncate(2);
        assert_eq!(chosen(&members, &[1, 2]), [1, 2]);
    }
}
