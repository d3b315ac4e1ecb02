//! What people want of a cluster, and what it comes to: who holds what then, and what must move for it.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use crate::base::id::{NodeId, VnodeId};
use crate::base::wire::{Cursor, Put, WireError};
use crate::ring::layout::{Layout, decode_layout, encode_layout};
use crate::ring::member::Member;
use crate::ring::planner::Assignment;
use crate::ring::topology::{MEMBERS_MAX, Topology, decode_member, encode_member, text};

use super::document::{Change, Document, Side};

/// One wish. Several together are one change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Wish {
    /// This node becomes a member, and takes its share.
    Add(Member),
    /// This member gives away all that it holds, and leaves.
    Remove(NodeId),
    /// This member leaves, and another node takes over just what it held.
    Replace(NodeId, Member),
    /// This member's capacity, relative to the others.
    Weight(NodeId, u32),
    /// This member stands there. The copies of a key are spread over zones.
    Zone(NodeId, String),
    /// The main ring has this layout from now on, whatever the members' flags say.
    Layout(Layout),
}

/// Why a wish comes to nothing. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Refused {
    /// There is nothing to be done.
    Nothing,
    /// This node is no member.
    Stranger(NodeId),
    /// This node is a member already, or is named twice.
    Known(NodeId),
    /// Nobody would hold anything.
    Nobody,
    /// There would be more members than there can be.
    Many,
    /// The change must record the layout, and this member's release could not read that.
    Outdated(NodeId),
}

impl fmt::Display for Refused {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Refused::Nothing => f.write_str("nothing would change"),
            Refused::Stranger(node) => write!(f, "{node} is no member"),
            Refused::Known(node) => write!(f, "{node} is a member already"),
            Refused::Nobody => f.write_str("nobody would be left to hold the data"),
            Refused::Many => write!(f, "a cluster has at most {MEMBERS_MAX} members"),
            Refused::Outdated(node) => write!(
                f,
                "TRYAGAIN this change must record the layout, which the release on {node} cannot \
                 read: upgrade every member first, nothing was done"
            ),
        }
    }
}

impl std::error::Error for Refused {}

impl Wish {
    /// Appends the wish.
    pub fn encode(&self, out: &mut impl Put) {
        match self {
            Wish::Add(member) => {
                out.put_u8(1);
                encode_member(member, out);
            }
            Wish::Remove(node) => {
                out.put_u8(2);
                out.put_u16(node.0);
            }
            Wish::Replace(node, member) => {
                out.put_u8(3);
                out.put_u16(node.0);
                encode_member(member, out);
            }
            Wish::Weight(node, weight) => {
                out.put_u8(4);
                out.put_u16(node.0);
                out.put_u32(*weight);
            }
            Wish::Zone(node, zone) => {
                out.put_u8(5);
                out.put_u16(node.0);
                out.put_bytes(zone.as_bytes());
            }
            Wish::Layout(layout) => {
                out.put_u8(6);
                encode_layout(Some(*layout), out);
            }
        }
    }

    /// Reads a wish.
    ///
    /// # Errors
    /// There is none.
    pub fn decode(at: &mut Cursor<'_>) -> Result<Wish, WireError> {
        Ok(match at.u8()? {
            1 => Wish::Add(decode_member(at)?),
            2 => Wish::Remove(NodeId(at.u16()?)),
            3 => Wish::Replace(NodeId(at.u16()?), decode_member(at)?),
            4 => Wish::Weight(NodeId(at.u16()?), at.u32()?),
            5 => Wish::Zone(NodeId(at.u16()?), text(at)?),
            6 => Wish::Layout(decode_layout(at)?.ok_or(WireError::Malformed("layout"))?),
            _ => return Err(WireError::Malformed("wish")),
        })
    }

    /// What it makes of the members, and of the lists that shall be kept as far as possible.
    fn grant(&self, side: &mut Side) -> Result<(), Refused> {
        let place = |side: &Side, node: NodeId| {
            let place = side.members.iter().position(|member| member.node == node);
            place.ok_or(Refused::Stranger(node))
        };
        let is_new = |side: &Side, member: &Member| match place(side, member.node) {
            Ok(_) => Err(Refused::Known(member.node)),
            Err(_) => Ok(()),
        };
        match self {
            Wish::Add(member) => {
                is_new(side, member)?;
                side.members.push(member.clone());
            }
            Wish::Remove(node) => {
                side.members.remove(place(side, *node)?);
            }
            Wish::Replace(node, member) => {
                is_new(side, member)?;
                let place = place(side, *node)?;
                side.members[place] = member.clone();
                let held = side.lists.lists.iter_mut().flatten().filter(|held| *held == node);
                held.for_each(|held| *held = member.node);
            }
            Wish::Weight(node, weight) => {
                let place = place(side, *node)?;
                side.members[place].weight = *weight;
            }
            Wish::Zone(node, zone) => {
                let place = place(side, *node)?;
                side.members[place].zone.clone_from(zone);
            }
            Wish::Layout(layout) => side.layout = Some(*layout),
        }
        Ok(())
    }
}

/// What these wishes, together, come to. If a change is under way, it goes on to another end: so a member that died
/// can be taken out of it.
///
/// # Errors
/// See [`Refused`].
pub fn plan(document: &Document, wishes: &[Wish]) -> Result<Change, Refused> {
    let (from, before) = match &document.change {
        None => (Side::of(&document.topology), Side::of(&document.topology)),
        // What is led back to is the last that all held to.
        Some(Change { to, is_abort: true, .. }) => (to.clone(), to.clone()),
        Some(Change { from, to, .. }) => (from.clone(), to.clone()),
    };
    let mut to = before.clone();
    wishes.iter().try_for_each(|wish| wish.grant(&mut to))?;
    to.members.sort_by_key(|member| member.node);
    let holders = to.members.iter().filter(|member| member.weight > 0).count();
    if holders == 0 {
        return Err(Refused::Nobody);
    }
    if to.members.len().max(from.members.len()) > MEMBERS_MAX {
        return Err(Refused::Many);
    }
    let copies = document.contract.capped(holders).n();
    let topology = document.topology.clone().with_layout(to.layout);
    to.lists = topology.planned(&to.members, copies, &to.lists);
    match to == before {
        true => Err(Refused::Nothing),
        false => Ok(Change { from, to, is_abort: false, lost: BTreeSet::new() }),
    }
}

/// Takes out a member that is lost, if there are as many copies of everything without it. A change that is under way goes
/// on without it, instead of waiting for it.
pub fn spare(document: &Document, lost: NodeId) -> Option<Wish> {
    let members = match &document.change {
        Some(change) => &change.to.members[..],
        None => document.topology.members(),
    };
    let left = members.iter().filter(|member| member.weight > 0 && member.node != lost).count();
    let stays = members.iter().any(|member| member.node == lost);
    (stays && left >= document.contract.n()).then_some(Wish::Remove(lost))
}

/// One vnode that a change moves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Move {
    /// Which.
    pub vnode: VnodeId,
    /// Who gives it.
    pub from: Vec<NodeId>,
    /// Who gets it.
    pub to: Vec<NodeId>,
}

/// What one member holds before a change and behind it, in vnodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Share {
    /// Before.
    pub before: usize,
    /// Behind it.
    pub after: usize,
    /// Those of them that it must be sent.
    pub gets: usize,
}

fn lacks(one: &[NodeId], other: &[NodeId]) -> Vec<NodeId> {
    one.iter().copied().filter(|node| !other.contains(node)).collect()
}

impl Change {
    /// The vnodes that somebody new is to hold, or somebody no more.
    pub fn moves(&self) -> Vec<Move> {
        let lists = self.from.lists.lists.iter().zip(&self.to.lists.lists);
        let moves = (0..).map(VnodeId).zip(lists).map(|(vnode, (from, to))| Move {
            vnode,
            from: lacks(from, to),
            to: lacks(to, from),
        });
        moves.filter(|one| !one.from.is_empty() || !one.to.is_empty()).collect()
    }

    /// What it means for each member of either side.
    pub fn shares(&self) -> BTreeMap<NodeId, Share> {
        let members = self.from.members.iter().chain(&self.to.members);
        let of = |node: NodeId| {
            let pairs = self.from.lists.lists.iter().zip(&self.to.lists.lists);
            let gets = pairs.filter(|(from, to)| to.contains(&node) && !from.contains(&node));
            let load = |side: &Assignment| side.load(node);
            Share {
                before: load(&self.from.lists),
                after: load(&self.to.lists),
                gets: gets.count(),
            }
        };
        members.map(|member| (member.node, of(member.node))).collect()
    }

    /// How many vnodes are where they shall be, of how many that move.
    pub fn progress(&self, topology: &Topology) -> (usize, usize) {
        let lists = self.from.lists.lists.iter().zip(&self.to.lists.lists);
        let moving = (0..).map(VnodeId).zip(lists).filter(|(_, (from, to))| from != to);
        moving.fold((0, 0), |(done, all), (vnode, (_, to))| {
            let row = topology.placement(vnode);
            (done + usize::from(row.pending.is_empty() && row.replicas == *to), all + 1)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ring::contract::Contract;

    fn member(id: u16) -> Member {
        Member::new(NodeId(id), "h", id)
    }

    fn document(members: u16) -> Document {
        let (members, contract) = ((1..=members).map(member).collect(), Contract::default());
        let topology = Topology::from_members("test", members, 256, contract).unwrap();
        Document::founding(topology, contract)
    }

    #[test]
    fn who_joins_takes_its_share_and_nothing_else_moves() {
        let change = plan(&document(4), &[Wish::Add(member(5))]).unwrap();
        let shares = change.shares();
        assert_eq!(shares[&NodeId(5)].before, 0);
        let share = 256 * 3 / 5;
        assert!((share..=share + 1).contains(&shares[&NodeId(5)].after), "{shares:?}");
        let gets = |share: &Share| share.gets;
        assert_eq!(shares.values().map(gets).sum::<usize>(), shares[&NodeId(5)].after);
        assert!(change.moves().iter().all(|one| one.to == [NodeId(5)] && one.from.len() == 1));
    }

    #[test]
    fn who_replaces_another_takes_just_what_that_one_held() {
        let before = document(5);
        let change = plan(&before, &[Wish::Replace(NodeId(2), member(9))]).unwrap();
        for one in change.moves() {
            assert_eq!((one.from, one.to), (vec![NodeId(2)], vec![NodeId(9)]));
        }
        assert_eq!(change.moves().len(), before.topology.vnodes_of(NodeId(2)).count());
        assert!(change.to.members.iter().all(|member| member.node != NodeId(2)));
    }

    #[test]
    fn copies_are_spread_over_the_zones_that_members_tell() {
        let contract = Contract::new(2, 1, 1).unwrap();
        let members = (1..=4).map(member).collect();
        let topology = Topology::from_members("test", members, 256, contract).unwrap();
        let zones = ["a", "a", "b", "b"];
        let wishes = (1..).zip(zones).map(|(id, zone)| Wish::Zone(NodeId(id), zone.to_owned()));
        let wishes: Vec<Wish> = wishes.collect();
        let change = plan(&Document::founding(topology, contract), &wishes).unwrap();
        let zone = |node: NodeId| zones[usize::from(node.0) - 1];
        let is_spread = |list: &Vec<NodeId>| zone(list[0]) != zone(list[1]);
        assert!(change.to.lists.lists.iter().all(is_spread));
        let next = change.from.members.len();
        assert_eq!((next, change.shares()[&NodeId(1)].after), (4, 128));
    }

    #[test]
    fn who_leaves_or_weighs_nothing_holds_nothing() {
        for wish in [Wish::Remove(NodeId(2)), Wish::Weight(NodeId(2), 0)] {
            let change = plan(&document(5), &[wish]).unwrap();
            assert_eq!(change.shares()[&NodeId(2)].after, 0);
            assert!(change.to.lists.lists.iter().all(|list| list.len() == 3));
        }
    }

    #[test]
    fn what_cannot_be_is_refused() {
        let before = document(3);
        let refused = |wishes: &[Wish]| plan(&before, wishes).unwrap_err();
        assert_eq!(refused(&[]), Refused::Nothing);
        assert_eq!(refused(&[Wish::Weight(NodeId(1), 1)]), Refused::Nothing);
        assert_eq!(refused(&[Wish::Remove(NodeId(7))]), Refused::Stranger(NodeId(7)));
        assert_eq!(refused(&[Wish::Add(member(3))]), Refused::Known(NodeId(3)));
        assert_eq!(
            refused(&[Wish::Add(member(4)), Wish::Add(member(4))]),
            Refused::Known(NodeId(4))
        );
        assert_eq!(refused(&[1, 2, 3].map(|id| Wish::Remove(NodeId(id)))), Refused::Nobody);
        let many: Vec<Wish> =
            (4..=MEMBERS_MAX as u16 + 1).map(|id| Wish::Add(member(id))).collect();
        assert_eq!(refused(&many), Refused::Many);
    }

    #[test]
    fn who_is_lost_is_taken_out_where_the_others_are_enough() {
        assert_eq!(spare(&document(4), NodeId(2)), Some(Wish::Remove(NodeId(2))));
        assert_eq!(spare(&document(3), NodeId(2)), None, "there would be two copies");
        assert_eq!(spare(&document(4), NodeId(9)), None);
    }

    #[test]
    fn a_change_goes_on_without_who_is_lost() {
        let before = document(3);
        let change = plan(&before, &[Wish::Add(member(4))]).unwrap();
        let during = before.after(Some(change), before.rows()).unwrap();
        let spared = [2, 4].map(|lost| spare(&during, NodeId(lost)));
        assert_eq!(spared, [2, 4].map(|lost| Some(Wish::Remove(NodeId(lost)))));
        let leaves = plan(&during, &[Wish::Remove(NodeId(2))]).unwrap();
        let during = during.after(Some(leaves), during.rows()).unwrap();
        assert_eq!(spare(&during, NodeId(2)), None, "it leaves already");
        assert_eq!(spare(&during, NodeId(4)), None, "there would be two copies");
    }

    #[test]
    fn a_change_can_be_led_elsewhere() {
        let before = document(3);
        let add = plan(&before, &[Wish::Add(member(4))]).unwrap();
        let during = before.after(Some(add), before.rows()).unwrap();
        let other = plan(&during, &[Wish::Replace(NodeId(4), member(5))]).unwrap();
        assert_eq!(other.from, Side::of(&before.topology));
        assert_eq!(other.shares()[&NodeId(5)].after, 192);
        let next = during.after(Some(other), during.rows()).unwrap();
        assert_eq!(next.topology.member(NodeId(4)).unwrap().weight, 0, "it may hold something yet");
        assert_eq!(plan(&during, &[Wish::Add(member(4))]), Err(Refused::Known(NodeId(4))));
    }

    #[test]
    fn wishes_are_read_as_they_were_written() {
        let wishes = [
            Wish::Add(member(4)),
            Wish::Remove(NodeId(2)),
            Wish::Replace(NodeId(3), member(5)),
            Wish::Weight(NodeId(1), 70_000),
            Wish::Layout(Layout::Spread),
        ];
        for wish in wishes {
            let mut bytes = Vec::new();
            wish.encode(&mut bytes);
            assert_eq!(Wish::decode(&mut Cursor::new(&bytes)), Ok(wish.clone()));
            for cut in 0..bytes.len() {
                assert!(Wish::decode(&mut Cursor::new(&bytes[..cut])).is_err());
            }
        }
    }
}
