//! The poll that decides whether a value which one replica omits was deleted or lost (sans-I/O).
//!
//! A replica purges a tombstone only after enough others have the delete: all of them under a
//! [common watermark](super::gc_watermark), and W of one quorum group under
//! [author watermarks](super::author_progress). So if too many replicas still hold the value, there
//! was no delete.
//!
//! ```text
//!   the lacker has     holders that overrule it
//!   a common watermark         two
//!   author watermarks          two, and N−W+1 in each quorum group
//! ```
//!
//! A holder that has every delete which the lacker may have purged keeps the value until the other
//! replicas can vote. A lacker that has just started takes it back meanwhile, but still counts as a
//! lacker. Any other holder drops it, but still counts as a holder: it had the value after the
//! lacker had purged, so it was not one of the W.
//!
//! Invariants: no replica decides on its own copy alone. A second replica that omits the value
//! proves the delete, since one fault cannot explain both.

use kvorum_base::id::NodeId;

/// A replica's answer about one value. Its discriminant is its code on the wire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Vote {
    /// It may lack writes, so its copy proves nothing.
    Abstains,
    /// It has the value.
    Holds,
    /// It knows the value's write, and lacks the value.
    Omits,
    /// The same, and it has purged deletes that not all replicas have.
    OmitsEarly,
    /// It has a flush marker that covers the value.
    Flushed,
    /// It has dropped the value on the silence of one replica, while another could not vote.
    Dropped,
    /// It has the value, and every delete that the asking lacker may have purged.
    Keeps,
}

impl Vote {
    /// The vote with this code. One of a later release counts as an abstention.
    pub fn from_code(code: u8) -> Vote {
        use Vote::*;
        let all = [Abstains, Holds, Omits, OmitsEarly, Flushed, Dropped, Keeps];
        all.get(usize::from(code)).copied().unwrap_or(Abstains)
    }
}

/// The result of a poll, from the least reason to keep the value to the most.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Verdict {
    /// Another replica knows of the delete.
    Deleted,
    /// The votes allow both a delete and a loss.
    Undecided,
    /// No delete can have missed a holder, but too few others have voted yet.
    Suspect,
    /// The lacker has lost the value.
    Lost,
}

/// The replicas of a vnode, by quorum group.
#[derive(Clone, Debug, Default)]
pub struct Electorate {
    /// Each group's members, and how many of them overlap its write quorums.
    pub groups: Vec<(Vec<NodeId>, usize)>,
}

impl Electorate {
    /// All replicas.
    pub fn replicas(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.groups.iter().flat_map(|(members, _)| members).copied()
    }
}

/// Which of the deletes that the lacker may have purged a holder is sure to have.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum KnownDeletes {
    /// It may have missed any of them.
    None,
    /// Those below the lacker's common watermark.
    Common,
    /// Also those below its author watermarks.
    All,
}

impl KnownDeletes {
    /// Whether no purged delete can be missing. `is_early`: the lacker has author watermarks.
    pub fn has_all_purged(self, is_early: bool) -> bool {
        self >= if is_early { KnownDeletes::All } else { KnownDeletes::Common }
    }
}

/// The votes on one value.
#[derive(Clone, Debug)]
pub struct HolderPoll {
    lacker: NodeId,
    /// Whether the lacker may have purged a delete that not all replicas have.
    may_purge_early: bool,
    known_deletes: KnownDeletes,
    votes: Vec<(NodeId, Vote)>,
}

impl HolderPoll {
    /// Begins a poll. `may_purge_early` holds until the lacker has voted.
    pub fn new(lacker: NodeId, may_purge_early: bool, known_deletes: KnownDeletes) -> HolderPoll {
        HolderPoll { lacker, may_purge_early, known_deletes, votes: Vec::new() }
    }

    /// Records the vote of a replica.
    pub fn on_vote(&mut self, voter: NodeId, vote: Vote) {
        if voter == self.lacker && matches!(vote, Vote::Omits | Vote::OmitsEarly) {
            self.may_purge_early = vote == Vote::OmitsEarly;
        }
        self.votes.push((voter, vote));
    }

    /// The vote of `voter`, if it has arrived.
    pub fn vote_of(&self, voter: NodeId) -> Option<Vote> {
        self.votes.iter().find(|(node, _)| *node == voter).map(|(_, vote)| *vote)
    }

    /// Whether the value was deleted, whatever the other replicas say.
    pub fn is_closed(&self) -> bool {
        self.is_deleted(self.vote_of(self.lacker).is_some())
    }

    fn is_holder(&self, node: NodeId) -> bool {
        matches!(self.vote_of(node), Some(Vote::Holds | Vote::Dropped | Vote::Keeps))
    }

    /// Whether two replicas omit the value independently, or one has flushed it.
    fn is_deleted(&self, counts_lacker: bool) -> bool {
        let omits = |(node, vote): &&(NodeId, Vote)| {
            *node != self.lacker && matches!(vote, Vote::Omits | Vote::OmitsEarly)
        };
        // The lacker may have followed another one, or have taken the value back meanwhile.
        let lacker = counts_lacker && !self.is_holder(self.lacker);
        self.votes.iter().filter(omits).count() + usize::from(lacker) >= 2
            || self.votes.iter().any(|(_, vote)| *vote == Vote::Flushed)
    }

    /// The verdict by the votes so far.
    pub fn verdict(&self, electorate: &Electorate) -> Verdict {
        let is_early =
            self.may_purge_early || self.votes.iter().any(|(_, it)| *it == Vote::OmitsEarly);
        let holds = |node| self.is_holder(node);
        let is_covered = |(members, needed): &(Vec<NodeId>, usize)| {
            members.iter().filter(|&&node| holds(node)).count() >= *needed
        };
        let holders = electorate.replicas().filter(|&node| holds(node)).count();
        let is_awaited = |node| node != self.lacker && !holds(node);
        let is_kept = self.known_deletes.has_all_purged(is_early)
            || self.votes.iter().any(|(_, it)| *it == Vote::Keeps);
        let can_wait = is_kept && electorate.replicas().any(is_awaited);
        match holders {
            _ if self.is_deleted(true) => Verdict::Deleted,
            2.. if !is_early || electorate.groups.iter().all(is_covered) => Verdict::Lost,
            1.. if can_wait => Verdict::Suspect,
            _ => Verdict::Undecided,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Verdict::*;
    use super::Vote::*;
    use super::*;

    /// The verdict if n1 is the lacker. Each group needs two holders, and `votes` begin with n1's.
    fn verdict(group_size: usize, votes: &[Vote]) -> Verdict {
        let nodes = Vec::from_iter((1..=votes.len() as u16).map(NodeId));
        let groups = nodes.chunks(group_size).map(|members| (members.to_vec(), 2)).collect();
        let mut poll = HolderPoll::new(NodeId(1), true, KnownDeletes::Common);
        nodes.iter().zip(votes).for_each(|(&node, &vote)| poll.on_vote(node, vote));
        poll.verdict(&Electorate { groups })
    }

    #[test]
    fn two_holders_overrule_one_lacker() {
        assert_eq!(verdict(3, &[Omits, Holds, Holds]), Lost);
        assert_eq!(verdict(3, &[OmitsEarly, Holds, Holds]), Lost);
        assert_eq!(verdict(5, &[Omits, Holds, Holds, Abstains, Abstains]), Lost);
    }

    #[test]
    fn one_holder_overrules_nobody() {
        assert_eq!(verdict(3, &[Omits, Holds, Abstains]), Suspect);
        assert_eq!(verdict(3, &[OmitsEarly, Holds, Abstains]), Undecided);
        assert_eq!(verdict(3, &[Abstains, Holds, Abstains]), Undecided);
        assert_eq!(verdict(2, &[Omits, Holds]), Undecided);
    }

    #[test]
    fn current_holder_waits_only_while_a_vote_is_missing() {
        let electorate = Electorate { groups: vec![([1, 2, 3].map(NodeId).into(), 3)] };
        let mut poll = HolderPoll::new(NodeId(1), true, KnownDeletes::All);
        poll.on_vote(NodeId(2), Holds);
        assert_eq!(poll.verdict(&electorate), Suspect);
        poll.on_vote(NodeId(3), Holds);
        assert_eq!(poll.verdict(&electorate), Undecided);
    }

    #[test]
    fn holder_that_may_have_missed_a_delete_does_not_wait() {
        let electorate = Electorate { groups: vec![([1, 2, 3].map(NodeId).into(), 2)] };
        let mut poll = HolderPoll::new(NodeId(1), false, KnownDeletes::None);
        poll.on_vote(NodeId(2), Holds);
        assert_eq!(poll.verdict(&electorate), Undecided);
    }

    #[test]
    fn second_lacker_or_flush_marker_proves_the_delete() {
        assert_eq!(verdict(5, &[Omits, Holds, Holds, Holds, Omits]), Deleted);
        assert_eq!(verdict(3, &[Flushed, Holds, Holds]), Deleted);
    }

    #[test]
    fn replica_that_has_followed_a_lacker_is_no_second_one() {
        assert_eq!(verdict(3, &[OmitsEarly, Dropped, Holds]), Lost);
        assert_eq!(verdict(3, &[Dropped, OmitsEarly, Holds]), Lost);
        assert_eq!(verdict(3, &[Holds, OmitsEarly, Holds]), Lost);
        assert_eq!(verdict(3, &[Dropped, OmitsEarly, OmitsEarly]), Deleted);
        assert_eq!(verdict(3, &[Abstains, OmitsEarly, Holds]), Deleted);
    }

    #[test]
    fn early_purge_is_overruled_only_in_every_group() {
        assert_eq!(verdict(3, &[OmitsEarly, Abstains, Abstains, Holds, Holds, Holds]), Undecided);
        assert_eq!(verdict(3, &[OmitsEarly, Holds, Holds, Holds, Holds, Abstains]), Lost);
    }

    #[test]
    fn lacker_suspects_a_loss_only_if_a_holder_has_all_purged_deletes() {
        assert_eq!(verdict(3, &[OmitsEarly, Keeps, Abstains]), Suspect);
        assert_eq!(verdict(3, &[OmitsEarly, Holds, Abstains]), Undecided);
        assert_eq!(verdict(3, &[OmitsEarly, Keeps, Omits]), Deleted);
    }

    #[test]
    fn votes_keep_their_codes() {
        let all = [Abstains, Holds, Omits, OmitsEarly, Flushed, Dropped, Keeps, Abstains];
        assert_eq!([0, 1, 2, 3, 4, 5, 6, 7].map(Vote::from_code), all);
        assert!(all.into_iter().all(|vote| Vote::from_code(vote as u8) == vote));
    }
}
