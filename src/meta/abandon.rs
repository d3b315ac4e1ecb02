//! Forced reconfiguration: an operator declares the voter majority permanently lost, and the
//! survivors continue alone.
//!
//! ```text
//!  voters n1 n2 ─► n2 is lost: no quorum ─► "abandon n2" at n1 ─► n1 alone writes the next
//!                                           version; a majority of survivors commits later ones
//! ```
//!
//! The lost voters' last commits are unknown, so the new epoch jumps past any that they can have
//! reached. If they return, they learn the new version and are no longer members
//! ([`kvorum_ring::topology::Epoch`] only increases).
//!
//! A vnode keeps its surviving copies and gets new ones as in any other change. If no copy
//! survives, its data is gone.

use std::collections::BTreeSet;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_ring::member::Member;
use kvorum_ring::planner::Assignment;
use kvorum_ring::topology::{MigrationStage, Placement};

use super::document::{RingState, TopologyChange, TopologyDocument};

/// More versions than a lost majority can have committed.
pub(super) const EPOCH_JUMP: u64 = 1_000_000;

/// The first number of the era that a term or a version is in. An era has [`EPOCH_JUMP`] numbers.
/// A group that may have lost commits continues in a later one, so that its versions prevail.
pub(super) const fn era_start(number: u64) -> u64 {
    number - number % EPOCH_JUMP
}

/// The cluster without its lost members.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct AbandonOutcome {
    /// The next version.
    pub document: TopologyDocument,
    /// Vnodes with no surviving copy.
    pub lost_vnodes: Vec<VnodeId>,
}

/// The surviving replicas that have the most complete data of a vnode.
fn survivors(placement: &Placement, lost: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let left = |list: &[NodeId]| -> Vec<NodeId> {
        list.iter().copied().filter(|node| !lost.contains(node)).collect()
    };
    let (old, new) = (left(&placement.replicas), left(&placement.pending));
    match placement.stage {
        // The new replicas may still lack earlier writes.
        MigrationStage::Stable | MigrationStage::BothReadOld if !old.is_empty() => old,
        _ if new.len() >= old.len() => new,
        _ => old,
    }
}

impl TopologyDocument {
    /// Builds the next version without `lost`, with the epoch raised by an extra `epoch_jump`. A
    /// running change is replaced by one that moves the surviving data towards the same target.
    ///
    /// # Errors
    /// No member would be left to hold the data.
    pub fn without(
        &self,
        lost: &BTreeSet<NodeId>,
        epoch_jump: u64,
    ) -> Result<AbandonOutcome, String> {
        let left = |members: &[Member]| -> Vec<Member> {
            members.iter().filter(|member| !lost.contains(&member.node)).cloned().collect()
        };
        let holds = |members: &Vec<Member>| members.iter().any(|member| member.weight > 0);
        let sides = self.change.iter().flat_map(|change| [&change.to, &change.from]);
        let sides = sides.map(|side| (left(&side.members), &side.regions));
        let mut goals = sides.chain([(left(self.topology.members()), self.topology.regions())]);
        let (goal, regions) = goals
            .find(|(members, _)| holds(members))
            .ok_or("no member would be left to hold the data")?;
        // Members that were leaving keep leaving.
        let stays = |member: &Member| goal.iter().any(|other| other.node == member.node);
        let leaving = left(self.topology.members()).into_iter().filter(|member| !stays(member));
        let leaving = leaving.map(|member| Member { weight: 0, ..member });
        let members: Vec<Member> = goal.iter().cloned().chain(leaving).collect();

        let copies = self.contract.capped(regions.capacity(0, &goal));
        let lists = self.placements().iter().map(|placement| survivors(placement, lost)).collect();
        let mut now = Assignment { lists };
        let base = self.topology.clone().with_regions(regions.clone());
        let then = base.planned(&goal, copies.n(), &now);
        let mut lost_vnodes = Vec::new();
        for (vnode, (held, wanted)) in (0..).map(VnodeId).zip(now.lists.iter_mut().zip(&then.lists))
        {
            if held.is_empty() {
                held.clone_from(wanted);
                lost_vnodes.push(vnode);
            }
        }
        let stable = |replicas: &Vec<NodeId>| Placement {
            replicas: replicas.clone(),
            ..Placement::default()
        };
        let placements = now.lists.iter().map(stable).collect();
        let next = base.next_version(members.clone(), copies, placements);
        let topology = next.map_err(|why| why.to_string())?.skip_epochs(epoch_jump);
        let is_complete = now == then && members.len() == goal.len();
        let layout = self.topology.layout();
        let sides = [
            RingState { members, lists: now, layout, regions: regions.clone() },
            RingState { members: goal, lists: then, layout, regions: regions.clone() },
        ];
        let change = (!is_complete).then(|| {
            let [from, to] = sides;
            TopologyChange { from, to, is_abort: false, lost: BTreeSet::new() }
        });
        Ok(AbandonOutcome {
            document: TopologyDocument { topology, contract: self.contract, change },
            lost_vnodes,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change_plan::{TopologyOp, plan as change};
    use kvorum_ring::contract::Contract;
    use kvorum_ring::topology::{Epoch, Topology};

    fn member(id: u16) -> Member {
        Member::new(NodeId(id), "h", id)
    }

    fn document(members: u16, copies: usize) -> TopologyDocument {
        let contract = Contract::new(copies, 1, copies.min(2)).unwrap();
        let members = (1..=members).map(member).collect();
        let topology = Topology::from_members("test", members, 64, contract).unwrap();
        TopologyDocument::initial(topology, contract)
    }

    fn lost(nodes: &[u16]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn survivor_of_two_members_continues_alone() {
        let two = document(2, 3);
        let AbandonOutcome { document, lost_vnodes } =
            two.without(&lost(&[2]), EPOCH_JUMP).unwrap();
        assert_eq!((document.epoch(), lost_vnodes), (Epoch(EPOCH_JUMP + 2), vec![]));
        assert_eq!((document.topology.members().len(), document.topology.contract().n()), (1, 1));
        assert_eq!((document.change.is_none(), document.contract), (true, two.contract));
        assert_eq!(TopologyDocument::decode(&document.to_bytes()), Ok(document));
        assert!(two.without(&lost(&[1, 2]), EPOCH_JUMP).is_err());
    }

    #[test]
    fn surviving_copies_are_replicated_again() {
        let rest = document(5, 3).without(&lost(&[3, 4]), EPOCH_JUMP).unwrap();
        assert_eq!(rest.lost_vnodes, []);
        let (topology, change) = (&rest.document.topology, rest.document.change.unwrap());
        let of = |vnode: u16| topology.replicas(VnodeId(vnode));
        assert!((0..64).all(|vnode| (1..=3).contains(&of(vnode).len())));
        assert!(change.to.lists.lists.iter().all(|list| list.len() == 3));
        assert!(change.moves().iter().all(|one| one.from.is_empty()), "no member loses a vnode");
    }

    #[test]
    fn vnode_without_surviving_copy_restarts_empty() {
        let before = document(4, 1);
        let rest = before.without(&lost(&[2, 3, 4]), EPOCH_JUMP).unwrap();
        let held = before.topology.vnodes_of(NodeId(1)).count();
        assert_eq!(rest.lost_vnodes.len(), 64 - held);
        assert_eq!(rest.document.topology.vnodes_of(NodeId(1)).count(), 64);
    }

    #[test]
    fn running_change_continues_with_survivors() {
        let before = document(3, 2);
        let add =
            change(&before, &[TopologyOp::Add(member(4)), TopologyOp::Remove(NodeId(1))]).unwrap();
        let mut placements = before.placements();
        for (placement, goal) in
            placements.iter_mut().zip(&add.to.lists.lists).filter(|(a, b)| a.replicas != **b)
        {
            (placement.pending, placement.stage) = (goal.clone(), MigrationStage::BothReadOld);
        }
        let during = before.next_version(Some(add), placements).unwrap();
        let rest = during.without(&lost(&[2, 3]), EPOCH_JUMP).unwrap();
        let change = rest.document.change.expect("n4 has yet to get everything");
        assert!(change.to.lists.lists.iter().all(|list| *list == [NodeId(4)]));
        let is_left = |node| rest.document.topology.member(node).map(|member| member.weight);
        assert_eq!([1, 2, 4].map(|id| is_left(NodeId(id))), [Some(0), None, Some(1)]);
        let old = (0..64)
            .map(VnodeId)
            .filter(|vnode| before.topology.replicas(*vnode).contains(&NodeId(1)));
        let kept = |vnode: &VnodeId| *rest.document.topology.replicas(*vnode) == [NodeId(1)];
        assert!(old.filter(|vnode| !rest.lost_vnodes.contains(vnode)).all(|vnode| kept(&vnode)));
    }
}
