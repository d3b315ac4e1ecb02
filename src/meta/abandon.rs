//! Most of those who decide are lost for good, as an operator says: the others go on by themselves.
//!
//! ```text
//!  voters n1 n2 ─ n2 is lost: nobody decides ─ "abandon n2" at n1 ─► the next version, without n2, is made by n1 alone
//!                                                                    └─► from then on a majority of the others decides
//! ```
//!
//! Nobody can ask the lost ones what they had decided last. So the version leaps over all that they may have made:
//! should they return, they hear of it, and are no members ([`crate::ring::topology::Epoch`] only rises).
//!
//! A vnode keeps the copies that are left, and gets new ones like in any other change. If none is left, what was written
//! there is gone.

use std::collections::BTreeSet;

use crate::base::id::{NodeId, VnodeId};
use crate::ring::member::Member;
use crate::ring::planner::Assignment;
use crate::ring::topology::{Placement, Stage};

use super::document::{Change, Document, Side};

/// So many versions a lost majority cannot have made.
pub(super) const LEAP: u64 = 1_000_000;

/// What is left without those who are lost.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Rest {
    /// The next version.
    pub document: Document,
    /// Vnodes of which nobody has a copy any more.
    pub gone: Vec<VnodeId>,
}

/// Who of those that are left has most of what a vnode holds.
fn survivors(row: &Placement, lost: &BTreeSet<NodeId>) -> Vec<NodeId> {
    let left = |list: &[NodeId]| -> Vec<NodeId> {
        list.iter().copied().filter(|node| !lost.contains(node)).collect()
    };
    let (old, new) = (left(&row.replicas), left(&row.pending));
    match row.stage {
        // New ones may not have all that was written before.
        Stage::Stable | Stage::BothReadOld if !old.is_empty() => old,
        _ if new.len() >= old.len() => new,
        _ => old,
    }
}

impl Document {
    /// The next version without `lost`, which leaps by so many. A change that is under way ends, and what is left goes
    /// where that leads.
    ///
    /// # Errors
    /// Nobody would be left.
    pub fn without(&self, lost: &BTreeSet<NodeId>, leap: u64) -> Result<Rest, String> {
        let left = |members: &[Member]| -> Vec<Member> {
            members.iter().filter(|member| !lost.contains(&member.node)).cloned().collect()
        };
        let holds = |members: &Vec<Member>| members.iter().any(|member| member.weight > 0);
        let sides = self.change.iter().flat_map(|change| [&change.to, &change.from]);
        let sides = sides.map(|side| left(&side.members));
        let mut goals = sides.chain([left(self.topology.members())]);
        let goal = goals.find(holds).ok_or("nobody would be left to hold the data")?;
        // Who was just leaving goes on to.
        let stays = |member: &Member| goal.iter().any(|other| other.node == member.node);
        let leaving = left(self.topology.members()).into_iter().filter(|member| !stays(member));
        let leaving = leaving.map(|member| Member { weight: 0, ..member });
        let members: Vec<Member> = goal.iter().cloned().chain(leaving).collect();

        let copies = self.contract.capped(goal.iter().filter(|one| one.weight > 0).count());
        let lists = self.rows().iter().map(|row| survivors(row, lost)).collect();
        let mut now = Assignment { lists };
        let then = self.topology.planned(&goal, copies.n(), &now);
        let mut gone = Vec::new();
        for (vnode, (held, wanted)) in (0..).map(VnodeId).zip(now.lists.iter_mut().zip(&then.lists))
        {
            if held.is_empty() {
                held.clone_from(wanted);
                gone.push(vnode);
            }
        }
        let stable = |replicas: &Vec<NodeId>| Placement {
            replicas: replicas.clone(),
            ..Placement::default()
        };
        let rows = now.lists.iter().map(stable).collect();
        let next = self.topology.after(members.clone(), copies, rows);
        let topology = next.map_err(|why| why.to_string())?.leaping(leap);
        let is_through = now == then && members.len() == goal.len();
        let layout = self.topology.layout();
        let sides =
            [Side { members, lists: now, layout }, Side { members: goal, lists: then, layout }];
        let change = (!is_through).then(|| {
            let [from, to] = sides;
            Change { from, to, is_abort: false, lost: BTreeSet::new() }
        });
        Ok(Rest { document: Document { topology, contract: self.contract, change }, gone })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::wish::{Wish, plan as change};
    use crate::ring::contract::Contract;
    use crate::ring::topology::{Epoch, Topology};

    fn member(id: u16) -> Member {
        Member::new(NodeId(id), "h", id)
    }

    fn document(members: u16, copies: usize) -> Document {
        let contract = Contract::new(copies, 1, copies.min(2)).unwrap();
        let members = (1..=members).map(member).collect();
        let topology = Topology::from_members("test", members, 64, contract).unwrap();
        Document::founding(topology, contract)
    }

    fn lost(nodes: &[u16]) -> BTreeSet<NodeId> {
        nodes.iter().copied().map(NodeId).collect()
    }

    #[test]
    fn of_two_one_goes_on_alone() {
        let two = document(2, 3);
        let Rest { document, gone } = two.without(&lost(&[2]), LEAP).unwrap();
        assert_eq!((document.epoch(), gone), (Epoch(LEAP + 2), vec![]));
        assert_eq!((document.topology.members().len(), document.topology.contract().n()), (1, 1));
        assert_eq!((document.change.is_none(), document.contract), (true, two.contract));
        assert_eq!(Document::decode(&document.to_bytes()), Ok(document));
        assert!(two.without(&lost(&[1, 2]), LEAP).is_err());
    }

    #[test]
    fn the_copies_that_are_left_are_copied_again() {
        let rest = document(5, 3).without(&lost(&[3, 4]), LEAP).unwrap();
        assert_eq!(rest.gone, []);
        let (topology, change) = (&rest.document.topology, rest.document.change.unwrap());
        let of = |vnode: u16| topology.replicas(VnodeId(vnode));
        assert!((0..64).all(|vnode| (1..=3).contains(&of(vnode).len())));
        assert!(change.to.lists.lists.iter().all(|list| list.len() == 3));
        assert!(change.moves().iter().all(|one| one.from.is_empty()), "nobody gives anything up");
    }

    #[test]
    fn what_nobody_has_any_more_begins_anew() {
        let before = document(4, 1);
        let rest = before.without(&lost(&[2, 3, 4]), LEAP).unwrap();
        let held = before.topology.vnodes_of(NodeId(1)).count();
        assert_eq!(rest.gone.len(), 64 - held);
        assert_eq!(rest.document.topology.vnodes_of(NodeId(1)).count(), 64);
    }

    #[test]
    fn a_change_that_was_under_way_goes_on_with_who_is_left() {
        let before = document(3, 2);
        let add = change(&before, &[Wish::Add(member(4)), Wish::Remove(NodeId(1))]).unwrap();
        let mut rows = before.rows();
        for (row, goal) in
            rows.iter_mut().zip(&add.to.lists.lists).filter(|(a, b)| a.replicas != **b)
        {
            (row.pending, row.stage) = (goal.clone(), Stage::BothReadOld);
        }
        let during = before.after(Some(add), rows).unwrap();
        let rest = during.without(&lost(&[2, 3]), LEAP).unwrap();
        let change = rest.document.change.expect("n4 has yet to get everything");
        assert!(change.to.lists.lists.iter().all(|list| *list == [NodeId(4)]));
        let is_left = |node| rest.document.topology.member(node).map(|member| member.weight);
        assert_eq!([1, 2, 4].map(|id| is_left(NodeId(id))), [Some(0), None, Some(1)]);
        let old = (0..64)
            .map(VnodeId)
            .filter(|vnode| before.topology.replicas(*vnode).contains(&NodeId(1)));
        let kept = |vnode: &VnodeId| *rest.document.topology.replicas(*vnode) == [NodeId(1)];
        assert!(old.filter(|vnode| !rest.gone.contains(vnode)).all(|vnode| kept(&vnode)));
    }
}
