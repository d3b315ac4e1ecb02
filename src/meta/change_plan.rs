//! Plans a topology change from operator requests: the target placement, and the vnodes that must
//! move.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::limits::REPLICAS_MAX;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::layout::{Layout, decode_layout, encode_layout};
use kvorum_ring::member::Member;
use kvorum_ring::planner::Assignment;
use kvorum_ring::region::RegionError;
use kvorum_ring::topology::{
    MEMBERS_MAX, Placement, Topology, decode_member, decode_text, encode_member,
};

use super::document::{RingState, TopologyChange, TopologyDocument};
use super::region_change::{self, RegionOp};

/// One requested operation. Several can be combined into one change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TopologyOp {
    /// Adds a member, which takes its share of the vnodes.
    Add(Member),
    /// Decommissions a member: it hands over all its vnodes and leaves.
    Remove(NodeId),
    /// Replaces a member by a node that takes over exactly its vnodes.
    Replace(NodeId, Member),
    /// Sets a member's capacity relative to the others.
    Weight(NodeId, u32),
    /// Sets a member's zone. The replicas of a key are spread over zones.
    Zone(NodeId, String),
    /// Records the main ring's layout, overriding the members' flags.
    Layout(Layout),
    /// Changes the regions.
    Region(RegionOp),
}

/// Why a change was rejected. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum PlanError {
    /// The layout of a cluster of level `linear` would change.
    LinearLayout,
    /// The operations would change nothing.
    NoChange,
    /// The node is not a member.
    NotAMember(NodeId),
    /// The node is already a member, or is named twice.
    AlreadyMember(NodeId),
    /// No member would be left to hold data.
    NoMembersLeft,
    /// The member limit would be exceeded.
    TooManyMembers,
    /// The change must record the layout, and this member's release could not read that.
    Outdated(NodeId),
    /// The old and new replicas of a vnode would be too many.
    TooManyReplicas,
    /// The regions could not work.
    Regions(RegionError),
}

impl fmt::Display for PlanError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            PlanError::LinearLayout => f.write_str(
                "the layout of level linear cannot be changed: restore a backup into a new \
                 cluster, nothing was done",
            ),
            PlanError::Regions(why) => why.fmt(f),
            PlanError::TooManyReplicas => write!(
                f,
                "a vnode would move between more than {REPLICAS_MAX} nodes: change fewer \
                 members at once"
            ),
            PlanError::NoChange => f.write_str("nothing would change"),
            PlanError::NotAMember(node) => write!(f, "{node} is not a member"),
            PlanError::AlreadyMember(node) => write!(f, "{node} is already a member"),
            PlanError::NoMembersLeft => f.write_str("no member would be left to hold the data"),
            PlanError::TooManyMembers => write!(f, "a cluster has at most {MEMBERS_MAX} members"),
            PlanError::Outdated(node) => write!(
                f,
                "TRYAGAIN this change must record the layout, which the release on {node} cannot \
                 read: upgrade every member first, nothing was done"
            ),
        }
    }
}

impl std::error::Error for PlanError {}

impl TopologyOp {
    /// Appends the encoded operation.
    pub fn encode(&self, out: &mut impl WireWrite) {
        match self {
            TopologyOp::Add(member) => {
                out.put_u8(1);
                encode_member(member, out);
            }
            TopologyOp::Remove(node) => {
                out.put_u8(2);
                out.put_u16(node.0);
            }
            TopologyOp::Replace(node, member) => {
                out.put_u8(3);
                out.put_u16(node.0);
                encode_member(member, out);
            }
            TopologyOp::Weight(node, weight) => {
                out.put_u8(4);
                out.put_u16(node.0);
                out.put_u32(*weight);
            }
            TopologyOp::Zone(node, zone) => {
                out.put_u8(5);
                out.put_u16(node.0);
                out.put_bytes(zone.as_bytes());
            }
            TopologyOp::Layout(layout) => {
                out.put_u8(6);
                encode_layout(Some(*layout), out);
            }
            TopologyOp::Region(op) => {
                out.put_u8(7);
                op.encode(out);
            }
        }
    }

    /// Decodes an operation.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(at: &mut Cursor<'_>) -> Result<TopologyOp, WireError> {
        Ok(match at.u8()? {
            1 => TopologyOp::Add(decode_member(at)?),
            2 => TopologyOp::Remove(NodeId(at.u16()?)),
            3 => TopologyOp::Replace(NodeId(at.u16()?), decode_member(at)?),
            4 => TopologyOp::Weight(NodeId(at.u16()?), at.u32()?),
            5 => TopologyOp::Zone(NodeId(at.u16()?), decode_text(at)?),
            6 => TopologyOp::Layout(decode_layout(at)?.ok_or(WireError::Malformed("layout"))?),
            7 => TopologyOp::Region(RegionOp::decode(at)?),
            _ => return Err(WireError::Malformed("wish")),
        })
    }

    /// Applies the operation to the members, and to the lists that the planner will preserve where
    /// possible.
    fn apply_to(
        &self,
        document: &TopologyDocument,
        state: &mut RingState,
    ) -> Result<(), PlanError> {
        let index = |state: &RingState, node: NodeId| {
            let index = state.members.iter().position(|member| member.node == node);
            index.ok_or(PlanError::NotAMember(node))
        };
        let is_new = |state: &RingState, member: &Member| match index(state, member.node) {
            Ok(_) => Err(PlanError::AlreadyMember(member.node)),
            Err(_) => Ok(()),
        };
        match self {
            TopologyOp::Add(member) => {
                is_new(state, member)?;
                state.members.push(member.clone());
            }
            TopologyOp::Remove(node) => {
                state.members.remove(index(state, *node)?);
            }
            TopologyOp::Replace(node, member) => {
                is_new(state, member)?;
                let index = index(state, *node)?;
                state.members[index] = member.clone();
                let held = state.lists.lists.iter_mut().flatten().filter(|held| *held == node);
                held.for_each(|held| *held = member.node);
            }
            TopologyOp::Weight(node, weight) => {
                let index = index(state, *node)?;
                state.members[index].weight = *weight;
            }
            TopologyOp::Zone(node, zone) => {
                let index = index(state, *node)?;
                state.members[index].zone.clone_from(zone);
            }
            TopologyOp::Layout(layout) => state.layout = Some(*layout),
            TopologyOp::Region(op) => op.apply_to(document, state).map_err(PlanError::Regions)?,
        }
        Ok(())
    }
}

/// Plans one change from `ops`. A running change is redirected to the new target, so a member that
/// died during it can be removed.
///
/// # Errors
/// See [`PlanError`].
pub fn plan(document: &TopologyDocument, ops: &[TopologyOp]) -> Result<TopologyChange, PlanError> {
    let (from, before) = match &document.change {
        None => (RingState::of(&document.topology), RingState::of(&document.topology)),
        // During a rollback, its target is the last state that all members agreed on.
        Some(TopologyChange { to, is_abort: true, .. }) => (to.clone(), to.clone()),
        Some(TopologyChange { from, to, .. }) => (from.clone(), to.clone()),
    };
    let mut to = before.clone();
    ops.iter().try_for_each(|op| op.apply_to(document, &mut to))?;
    to.members.shared_sort_by_key(|member| member.node);
    let capacity = to.regions.capacity(0, &to.members);
    if capacity == 0 {
        return Err(PlanError::NoMembersLeft);
    }
    if to.members.len().max(from.members.len()) > MEMBERS_MAX {
        return Err(PlanError::TooManyMembers);
    }
    region_change::check(document, &to).map_err(PlanError::Regions)?;
    let copies = document.contract.capped(capacity).n();
    let topology =
        document.topology.clone().with_layout(to.layout).with_regions(to.regions.clone());
    to.lists = topology.planned(&to.members, copies, &to.lists);
    for (Placement { replicas, pending, .. }, target) in
        document.placements().iter().zip(&to.lists.lists)
    {
        if [replicas, pending]
            .iter()
            .any(|list| list.len() + difference(target, list).len() > REPLICAS_MAX)
        {
            return Err(PlanError::TooManyReplicas);
        }
    }
    match to == before {
        true => Err(PlanError::NoChange),
        false => Ok(TopologyChange { from, to, is_abort: false, lost: BTreeSet::new() }),
    }
}

/// The operation that removes a lost member, if the replication factor can be met without it, and
/// its region keeps a member. A running change then continues without waiting for it.
pub fn removal_if_redundant(document: &TopologyDocument, lost: NodeId) -> Option<TopologyOp> {
    let members = match &document.change {
        Some(change) => &change.to.members[..],
        None => document.topology.members(),
    };
    let region = &members.iter().find(|member| member.node == lost)?.region;
    let left = members.iter().filter(|member| member.weight > 0 && member.node != lost);
    let in_region = left.clone().filter(|member| member.region == *region).count();
    let left = if document.topology.is_per_region(None) { in_region } else { left.count() };
    (in_region > 0 && left >= document.contract.n()).then_some(TopologyOp::Remove(lost))
}

/// One vnode that a change moves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VnodeMove {
    /// The vnode.
    pub vnode: VnodeId,
    /// The replicas that lose it.
    pub from: Vec<NodeId>,
    /// The replicas that gain it.
    pub to: Vec<NodeId>,
}

/// A member's vnode counts before and after a change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemberShare {
    /// Vnodes before the change.
    pub before: usize,
    /// Vnodes after the change.
    pub after: usize,
    /// Vnodes that it must fetch.
    pub incoming: usize,
}

fn difference(one: &[NodeId], other: &[NodeId]) -> Vec<NodeId> {
    one.iter().copied().filter(|node| !other.contains(node)).collect()
}

impl TopologyChange {
    /// The vnodes whose replica set changes.
    pub fn moves(&self) -> Vec<VnodeMove> {
        let lists = self.from.lists.lists.iter().zip(&self.to.lists.lists);
        let moves = (0..).map(VnodeId).zip(lists).map(|(vnode, (from, to))| VnodeMove {
            vnode,
            from: difference(from, to),
            to: difference(to, from),
        });
        moves.filter(|one| !one.from.is_empty() || !one.to.is_empty()).collect()
    }

    /// The share of each member of the old or the new state.
    pub fn shares(&self) -> BTreeMap<NodeId, MemberShare> {
        let members = self.from.members.iter().chain(&self.to.members);
        let of = |node: NodeId| {
            let pairs = self.from.lists.lists.iter().zip(&self.to.lists.lists);
            let gets = pairs.filter(|(from, to)| to.contains(&node) && !from.contains(&node));
            let load = |state: &Assignment| state.load(node);
            MemberShare {
                before: load(&self.from.lists),
                after: load(&self.to.lists),
                incoming: gets.count(),
            }
        };
        members.map(|member| (member.node, of(member.node))).collect()
    }

    /// How many vnodes have reached their target, and how many move in total.
    pub fn progress(&self, topology: &Topology) -> (usize, usize) {
        let lists = self.from.lists.lists.iter().zip(&self.to.lists.lists);
        let moving = (0..).map(VnodeId).zip(lists).filter(|(_, (from, to))| from != to);
        moving.fold((0, 0), |(done, all), (vnode, (_, to))| {
            let placement = topology.placement(vnode);
            (done + usize::from(placement.pending.is_empty() && placement.replicas == *to), all + 1)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_ring::contract::Contract;

    fn member(id: u16) -> Member {
        Member::new(NodeId(id), "h", id)
    }

    fn document(members: u16) -> TopologyDocument {
        let (members, contract) = ((1..=members).map(member).collect(), Contract::default());
        let topology = Topology::from_members("test", members, 256, contract).unwrap();
        TopologyDocument::initial(topology, contract)
    }

    #[test]
    fn added_member_takes_its_share_and_nothing_else_moves() {
        let change = plan(&document(4), &[TopologyOp::Add(member(5))]).unwrap();
        let shares = change.shares();
        assert_eq!(shares[&NodeId(5)].before, 0);
        let share = 256 * 3 / 5;
        assert!((share..=share + 1).contains(&shares[&NodeId(5)].after), "{shares:?}");
        let gets = |share: &MemberShare| share.incoming;
        assert_eq!(shares.values().map(gets).sum::<usize>(), shares[&NodeId(5)].after);
        assert!(change.moves().iter().all(|one| one.to == [NodeId(5)] && one.from.len() == 1));
    }

    #[test]
    fn replacement_takes_exactly_the_replaced_vnodes() {
        let before = document(5);
        let change = plan(&before, &[TopologyOp::Replace(NodeId(2), member(9))]).unwrap();
        for one in change.moves() {
            assert_eq!((one.from, one.to), (vec![NodeId(2)], vec![NodeId(9)]));
        }
        assert_eq!(change.moves().len(), before.topology.vnodes_of(NodeId(2)).count());
        assert!(change.to.members.iter().all(|member| member.node != NodeId(2)));
    }

    #[test]
    fn replicas_are_spread_over_member_zones() {
        let contract = Contract::new(2, 1, 1).unwrap();
        let members = (1..=4).map(member).collect();
        let topology = Topology::from_members("test", members, 256, contract).unwrap();
        let zones = ["a", "a", "b", "b"];
        let ops = (1..).zip(zones).map(|(id, zone)| TopologyOp::Zone(NodeId(id), zone.to_owned()));
        let ops: Vec<TopologyOp> = ops.collect();
        let change = plan(&TopologyDocument::initial(topology, contract), &ops).unwrap();
        let zone = |node: NodeId| zones[usize::from(node.0) - 1];
        let is_spread = |list: &Vec<NodeId>| zone(list[0]) != zone(list[1]);
        assert!(change.to.lists.lists.iter().all(is_spread));
        let next = change.from.members.len();
        assert_eq!((next, change.shares()[&NodeId(1)].after), (4, 128));
    }

    #[test]
    fn removed_or_zero_weight_member_holds_nothing() {
        for op in [TopologyOp::Remove(NodeId(2)), TopologyOp::Weight(NodeId(2), 0)] {
            let change = plan(&document(5), &[op]).unwrap();
            assert_eq!(change.shares()[&NodeId(2)].after, 0);
            assert!(change.to.lists.lists.iter().all(|list| list.len() == 3));
        }
    }

    #[test]
    fn invalid_operations_are_rejected() {
        let before = document(3);
        let refused = |ops: &[TopologyOp]| plan(&before, ops).unwrap_err();
        assert_eq!(refused(&[]), PlanError::NoChange);
        assert_eq!(refused(&[TopologyOp::Weight(NodeId(1), 1)]), PlanError::NoChange);
        assert_eq!(refused(&[TopologyOp::Remove(NodeId(7))]), PlanError::NotAMember(NodeId(7)));
        assert_eq!(refused(&[TopologyOp::Add(member(3))]), PlanError::AlreadyMember(NodeId(3)));
        assert_eq!(
            refused(&[TopologyOp::Add(member(4)), TopologyOp::Add(member(4))]),
            PlanError::AlreadyMember(NodeId(4))
        );
        assert_eq!(
            refused(&[1, 2, 3].map(|id| TopologyOp::Remove(NodeId(id)))),
            PlanError::NoMembersLeft
        );
        let many: Vec<TopologyOp> =
            (4..=MEMBERS_MAX as u16 + 1).map(|id| TopologyOp::Add(member(id))).collect();
        assert_eq!(refused(&many), PlanError::TooManyMembers);
    }

    #[test]
    fn lost_member_is_removed_only_if_enough_remain() {
        assert_eq!(
            removal_if_redundant(&document(4), NodeId(2)),
            Some(TopologyOp::Remove(NodeId(2)))
        );
        assert_eq!(
            removal_if_redundant(&document(3), NodeId(2)),
            None,
            "there would be two copies"
        );
        assert_eq!(removal_if_redundant(&document(4), NodeId(9)), None);
    }

    #[test]
    fn running_change_continues_without_lost_member() {
        let before = document(3);
        let change = plan(&before, &[TopologyOp::Add(member(4))]).unwrap();
        let during = before.next_version(Some(change), before.placements()).unwrap();
        let spared = [2, 4].map(|lost| removal_if_redundant(&during, NodeId(lost)));
        assert_eq!(spared, [2, 4].map(|lost| Some(TopologyOp::Remove(NodeId(lost)))));
        let leaves = plan(&during, &[TopologyOp::Remove(NodeId(2))]).unwrap();
        let during = during.next_version(Some(leaves), during.placements()).unwrap();
        assert_eq!(removal_if_redundant(&during, NodeId(2)), None, "it leaves already");
        assert_eq!(removal_if_redundant(&during, NodeId(4)), None, "there would be two copies");
    }

    #[test]
    fn running_change_can_be_redirected() {
        let before = document(3);
        let add = plan(&before, &[TopologyOp::Add(member(4))]).unwrap();
        let during = before.next_version(Some(add), before.placements()).unwrap();
        let other = plan(&during, &[TopologyOp::Replace(NodeId(4), member(5))]).unwrap();
        assert_eq!(other.from, RingState::of(&before.topology));
        assert_eq!(other.shares()[&NodeId(5)].after, 192);
        let next = during.next_version(Some(other), during.placements()).unwrap();
        assert_eq!(next.topology.member(NodeId(4)).unwrap().weight, 0, "it may hold something yet");
        assert_eq!(
            plan(&during, &[TopologyOp::Add(member(4))]),
            Err(PlanError::AlreadyMember(NodeId(4)))
        );
    }

    #[test]
    fn operations_round_trip() {
        let ops = [
            TopologyOp::Add(member(4)),
            TopologyOp::Remove(NodeId(2)),
            TopologyOp::Replace(NodeId(3), member(5)),
            TopologyOp::Weight(NodeId(1), 70_000),
            TopologyOp::Layout(Layout::Spread),
        ];
        for op in ops {
            let mut bytes = Vec::new();
            op.encode(&mut bytes);
            assert_eq!(TopologyOp::decode(&mut Cursor::new(&bytes)), Ok(op.clone()));
            for cut in 0..bytes.len() {
                assert!(TopologyOp::decode(&mut Cursor::new(&bytes[..cut])).is_err());
            }
        }
    }
}
