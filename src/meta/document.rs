//! The topology, and the change that is under way.
//!
//! Invariant: every version knows where it comes from and where it leads, so whoever leads the group can go on
//! with a change that another one began, or lead it back.
//!
//! ```text
//!  format u8 = 1 │ topology │ contract n u8 r u8 w u8 │ 0   or   1 forth, 2 back │ two sides │ lost v × node u16
//!  side: members v, then each as in a topology │ vnodes u16, then each: v × node u16
//!  format 2, only where a side records a layout: as format 1 │ the layout of each side u8
//! ```

use std::collections::BTreeSet;

use crate::base::id::{NodeId, VnodeId};
use crate::base::limits::REPLICAS_MAX;
use crate::base::wire::{Cursor, Put, WireError};
use crate::ring::contract::Contract;
use crate::ring::layout::{Layout, decode_layout, encode_layout};
use crate::ring::member::Member;
use crate::ring::planner::Assignment;
use crate::ring::shift::Failure;
use crate::ring::topology::main_ring::is_same_set;
use crate::ring::topology::{
    Epoch, MEMBERS_MAX, Placement, Topology, TopologyError, decode_member, encode_member,
};

/// The format that earlier releases read, too.
const FORMAT: u8 = 1;

/// The same with the layouts of a change at its end.
const WITH_LAYOUTS: u8 = 2;

/// Who is there and who holds what, before a change or behind it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Side {
    /// Everybody, in the order of ids.
    pub members: Vec<Member>,
    /// By vnode.
    pub lists: Assignment,
    /// The recorded layout of the main ring.
    pub layout: Option<Layout>,
}

/// A change that is under way.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Change {
    /// What it leaves.
    pub from: Side,
    /// Where it leads.
    pub to: Side,
    /// Whether it leads back from one that was given up.
    pub is_abort: bool,
    /// Who was told to leave while it was out of reach: nobody waits for it, or for what only it may hold.
    pub lost: BTreeSet<NodeId>,
}

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Document {
    /// What all nodes go by.
    pub topology: Topology,
    /// The contract that was asked for; the topology's is capped by the members there are.
    pub contract: Contract,
    /// What is under way.
    pub change: Option<Change>,
}

impl Side {
    /// A topology as it stands, its rows at rest.
    pub fn of(topology: &Topology) -> Side {
        let vnodes = (0..topology.vnodes()).map(VnodeId);
        let lists = vnodes.map(|vnode| topology.replicas(vnode).to_vec()).collect();
        let (members, layout) = (topology.members().to_vec(), topology.layout());
        Side { members, lists: Assignment { lists }, layout }
    }

    /// Whether all vnodes of the main ring lie on the same nodes.
    pub fn is_on_one_set(&self, main_vnodes: u16) -> bool {
        let main = &self.lists.lists[..main_vnodes.into()];
        main.iter().all(|list| is_same_set(list, &main[0]))
    }

    /// Whether a node is a member.
    pub fn has(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.node == node)
    }

    fn encode(&self, out: &mut impl Put) {
        out.put_varint(self.members.len() as u64);
        self.members.iter().for_each(|member| encode_member(member, out));
        out.put_u16(self.lists.lists.len() as u16);
        for list in &self.lists.lists {
            out.put_varint(list.len() as u64);
            list.iter().for_each(|node| out.put_u16(node.0));
        }
    }

    fn decode(cursor: &mut Cursor<'_>, vnodes: u16) -> Result<Side, WireError> {
        let count = cursor.varint()?;
        if count > MEMBERS_MAX as u64 {
            return Err(WireError::Malformed("member count"));
        }
        let members = (0..count).map(|_| decode_member(cursor)).collect::<Result<_, _>>()?;
        if cursor.u16()? != vnodes {
            return Err(WireError::Malformed("vnodes of a change"));
        }
        let mut side = Side { members, lists: Assignment::default(), layout: None };
        for _ in 0..vnodes {
            let count = cursor.varint()?;
            if count == 0 || count > REPLICAS_MAX as u64 {
                return Err(WireError::Malformed("replica count"));
            }
            let list =
                (0..count).map(|_| Ok(NodeId(cursor.u16()?))).collect::<Result<Vec<_>, _>>()?;
            if !list.iter().all(|node| side.has(*node)) {
                return Err(WireError::Malformed("replica list"));
            }
            side.lists.lists.push(list);
        }
        Ok(side)
    }
}

impl Document {
    /// What a cluster begins with.
    pub fn founding(topology: Topology, contract: Contract) -> Document {
        Document { topology, contract, change: None }
    }

    /// Its version: the topology's.
    pub fn epoch(&self) -> Epoch {
        self.topology.epoch()
    }

    /// The rows of its table.
    pub fn rows(&self) -> Vec<Placement> {
        (0..self.topology.vnodes()).map(|v| self.topology.placement(VnodeId(v)).clone()).collect()
    }

    /// The next version: on its way by `change`, with these rows.
    ///
    /// # Errors
    /// There can be none such.
    pub fn after(
        &self,
        change: Option<Change>,
        rows: Vec<Placement>,
    ) -> Result<Document, TopologyError> {
        let present = self.topology.members();
        let members = match (&change, &self.change) {
            // Whoever is there stays until it is over. Who leaves claims nothing any more.
            (Some(Change { to, .. }), _) => {
                let leaving = present.iter().filter(|member| !to.has(member.node));
                let leaving = leaving.map(|member| Member { weight: 0, ..member.clone() });
                to.members.iter().cloned().chain(leaving).collect()
            }
            (None, Some(done)) => done.to.members.clone(),
            (None, None) => present.to_vec(),
        };
        let holders = |members: &[Member]| members.iter().filter(|one| one.weight > 0).count();
        // While lists of both lengths are in use, the longer ones set the tone; shorter ones are capped.
        let count = change.as_ref().map_or(0, |change| holders(&change.from.members));
        let contract = self.contract.capped(count.max(holders(&members)));
        let layout = change.as_ref().map_or(self.topology.layout(), |change| change.to.layout);
        let topology = self.topology.after(members, contract, rows)?.with_layout(layout);
        Ok(Document { topology, contract: self.contract, change })
    }

    /// The change or the shift given up: what it did is undone, and what an undoing did is done again. `None`: nothing is
    /// under way.
    pub fn aborted(&self) -> Option<Document> {
        let Some(Change { from, to, is_abort, .. }) = self.change.clone() else {
            return self.shift_failed(Failure::GivenUp);
        };
        let back = Change { from: to, to: from, is_abort: !is_abort, lost: BTreeSet::new() };
        self.after(Some(back), self.rows()).ok()
    }

    /// Appends the document; equal documents have equal bytes.
    pub fn encode(&self, out: &mut impl Put) {
        let layouts = self.change.as_ref().map(|change| [change.from.layout, change.to.layout]);
        let layouts = layouts.filter(|layouts| *layouts != [None, None]);
        out.put_u8(if layouts.is_some() { WITH_LAYOUTS } else { FORMAT });
        self.topology.encode(out);
        for part in [self.contract.n(), self.contract.r(), self.contract.w()] {
            out.put_u8(part as u8);
        }
        match &self.change {
            None => out.put_u8(0),
            Some(change) => {
                out.put_u8(1 + u8::from(change.is_abort));
                change.from.encode(out);
                change.to.encode(out);
                out.put_varint(change.lost.len() as u64);
                change.lost.iter().for_each(|node| out.put_u16(node.0));
            }
        }
        layouts.into_iter().flatten().for_each(|layout| encode_layout(layout, out));
    }

    /// The document as bytes.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    /// Reads a document, which is all of `bytes`.
    ///
    /// # Errors
    /// It is none.
    pub fn decode(bytes: &[u8]) -> Result<Document, WireError> {
        let mut cursor = Cursor::new(bytes);
        let format = cursor.u8()?;
        if ![FORMAT, WITH_LAYOUTS].contains(&format) {
            return Err(WireError::Malformed("format of a document"));
        }
        let topology = Topology::decode(&mut cursor)?;
        let (n, r, w) = (cursor.u8()?, cursor.u8()?, cursor.u8()?);
        let contract = Contract::new(n.into(), r.into(), w.into())
            .map_err(|_| WireError::Malformed("contract"))?;
        let vnodes = topology.vnodes();
        let mut change = match cursor.u8()? {
            0 => None,
            kind @ (1 | 2) => Some(Change {
                from: Side::decode(&mut cursor, vnodes)?,
                to: Side::decode(&mut cursor, vnodes)?,
                is_abort: kind == 2,
                lost: lost(&mut cursor)?,
            }),
            _ => return Err(WireError::Malformed("change")),
        };
        if format == WITH_LAYOUTS {
            let change = change.as_mut().ok_or(WireError::Malformed("layouts without a change"))?;
            change.from.layout = decode_layout(&mut cursor)?;
            change.to.layout = decode_layout(&mut cursor)?;
        }
        cursor.end()?;
        Ok(Document { topology, contract, change })
    }
}

fn lost(cursor: &mut Cursor<'_>) -> Result<BTreeSet<NodeId>, WireError> {
    let count = cursor.varint()?;
    (0..count).map(|_| Ok(NodeId(cursor.u16()?))).collect()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::meta::wish::{Wish, plan};

    fn founding(members: u16) -> Document {
        let members = (1..=members).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let contract = Contract::default();
        let topology = Topology::from_members("test", members, 16, contract).unwrap();
        Document::founding(topology, contract)
    }

    #[test]
    fn a_document_is_read_as_it_was_written_and_no_other() {
        let first = founding(3);
        let change = plan(&first, &[Wish::Add(Member::new(NodeId(4), "h", 4))]).unwrap();
        let second = first.after(Some(change), first.rows()).unwrap();
        let third = second.aborted().unwrap();
        assert!(third.epoch() > second.epoch() && second.epoch() > first.epoch());
        for document in [first, second, third] {
            let bytes = document.to_bytes();
            assert_eq!(Document::decode(&bytes), Ok(document));
            for cut in 0..bytes.len() {
                assert!(Document::decode(&bytes[..cut]).is_err(), "{cut} of {}", bytes.len());
            }
        }
    }

    #[test]
    fn the_contract_grows_with_the_members_there_are() {
        let alone = founding(1);
        let add = |id: u16| Wish::Add(Member::new(NodeId(id), "h", id));
        let change = plan(&alone, &[add(2), add(3)]).unwrap();
        let grown = alone.after(Some(change), alone.rows()).unwrap();
        let copies = [&alone, &grown].map(|document| document.topology.contract().n());
        assert_eq!(copies, [1, 3]);
        let back = grown.aborted().unwrap();
        assert_eq!(back.topology.contract().n(), 3, "some may have three copies by now");
        assert_eq!(back.after(None, back.rows()).unwrap().topology.contract().n(), 1);
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes: Vec<u8>, at: usize, with: u8) {
            let _ = Document::decode(&bytes);
            let mut bytes = founding(3).to_bytes();
            let at = at % bytes.len();
            bytes[at] = with;
            let _ = Document::decode(&bytes);
        }
    }
}
