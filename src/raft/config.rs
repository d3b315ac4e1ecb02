//! Raft membership configuration, with joint consensus.
//!
//! ```text
//!  {1 2 3} ──begin──► {1 2 3} and {3 4 5} ──committed──► {3 4 5}
//! ```
//!
//! In the joint configuration every decision needs a majority of the old voters and a majority of
//! the new (Ongaro's dissertation, 4.3). So two disjoint parts of the group can never both decide.

use std::collections::BTreeSet;
use std::iter;

use smallvec::SmallVec;

use kvorum_base::id::NodeId;

/// The members of a group.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RaftConfig {
    /// The voters; in a joint configuration, the new ones.
    pub voters: BTreeSet<NodeId>,
    /// The old voters of a joint configuration; otherwise empty.
    pub outgoing: BTreeSet<NodeId>,
    /// Members that receive the log but do not vote.
    pub learners: BTreeSet<NodeId>,
}

impl RaftConfig {
    /// A group of these voters.
    pub fn of(voters: impl IntoIterator<Item = NodeId>) -> RaftConfig {
        RaftConfig { voters: voters.into_iter().collect(), ..RaftConfig::default() }
    }

    /// Whether this is a joint configuration.
    pub fn is_joint(&self) -> bool {
        !self.outgoing.is_empty()
    }

    /// Whether `node` is an old or a new voter.
    pub fn is_voter(&self, node: NodeId) -> bool {
        self.voters.contains(&node) || self.outgoing.contains(&node)
    }

    /// All members, each once.
    pub fn members(&self) -> BTreeSet<NodeId> {
        self.voters.iter().chain(&self.outgoing).chain(&self.learners).copied().collect()
    }

    /// The voter sets that each need a majority. A group without voters decides nothing.
    pub fn voter_sets(&self) -> impl Iterator<Item = &BTreeSet<NodeId>> {
        iter::once(&self.voters).chain(self.is_joint().then_some(&self.outgoing))
    }

    /// Whether a majority of each voter set agrees.
    pub fn is_majority(&self, agrees: impl Fn(NodeId) -> bool) -> bool {
        self.voter_sets()
            .all(|half| 2 * half.iter().filter(|node| agrees(**node)).count() > half.len())
    }

    /// The greatest value that a majority has reached.
    pub fn quorum_value<T: Ord + Copy + Default>(&self, of: impl Fn(NodeId) -> T) -> T {
        let in_half = |half: &BTreeSet<NodeId>| {
            let mut all: SmallVec<T, 8> = half.iter().map(|node| of(*node)).collect();
            all.sort_unstable();
            // The lower median: of five values, the third.
            all.len().checked_sub(1).map_or(T::default(), |last| all[last / 2])
        };
        self.voter_sets().map(in_half).min().unwrap_or_default()
    }

    /// The next configuration towards these members: joint if the voters differ.
    #[must_use]
    pub(crate) fn enter_joint(
        &self,
        voters: BTreeSet<NodeId>,
        learners: BTreeSet<NodeId>,
    ) -> RaftConfig {
        let is_same = voters == self.voters;
        let outgoing = if is_same { BTreeSet::new() } else { self.voters.clone() };
        RaftConfig { voters, outgoing, learners }
    }

    /// The final configuration, without the old voters.
    #[must_use]
    pub(crate) fn leave_joint(&self) -> RaftConfig {
        RaftConfig { outgoing: BTreeSet::new(), ..self.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set(nodes: &[u16]) -> BTreeSet<NodeId> {
        nodes.iter().map(|node| NodeId(*node)).collect()
    }

    /// The members whose bit is set agree.
    fn decides(config: &RaftConfig, bits: u32) -> bool {
        config.is_majority(|node| bits >> node.0 & 1 == 1)
    }

    #[test]
    fn majorities_of_consecutive_configs_intersect() {
        let sets = [set(&[1]), set(&[1, 2]), set(&[1, 2, 3]), set(&[3, 4, 5]), set(&[2, 3, 4, 5])];
        for (old, new) in sets.iter().flat_map(|old| sets.iter().map(move |new| (old, new))) {
            let before = RaftConfig { voters: old.clone(), ..RaftConfig::default() };
            let during = before.enter_joint(new.clone(), BTreeSet::new());
            let after = during.leave_joint();
            assert_eq!(after.voters, *new);
            for (one, next) in [(&before, &during), (&during, &after), (&during, &during)] {
                for left in (0..64).filter(|bits| decides(one, *bits)) {
                    let apart = |right: &u32| right & left == 0 && decides(next, *right);
                    assert_eq!((0..64).find(apart), None, "{one:?} {left:b}, {next:?}");
                }
            }
        }
    }

    #[test]
    fn quorum_value_is_held_by_a_majority() {
        let config =
            RaftConfig::of([1, 2, 3, 4].map(NodeId)).enter_joint(set(&[4, 5, 6]), set(&[7]));
        for seed in 0..4_096_u64 {
            let of = |node: NodeId| seed >> (2 * (node.0 - 1)) & 3;
            let reached = config.quorum_value(of);
            assert!(config.is_majority(|node| of(node) >= reached));
            assert!(!config.is_majority(|node| of(node) > reached));
        }
    }

    #[test]
    fn empty_config_has_no_majority() {
        assert!(!RaftConfig::default().is_majority(|_| true));
        assert_eq!(RaftConfig::default().quorum_value(|_| 7), 0);
    }
}
