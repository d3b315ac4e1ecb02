//! The topology document: the topology and the change in progress.
//!
//! Invariant: every version records the start and the target of the change, so any leader can
//! continue or roll back a change that another leader started.
//!
//! ```text
//!  format u8 = 1 │ topology │ contract n u8 r u8 w u8 │ change
//!  change:   0   or   1 forward, 2 rollback │ two ring states │ lost v × node u16
//!  ring state: members v, each as in a topology │ vnodes u16, each: v × node u16
//!  format 2, only if a ring state has a layout: as format 1 │ layout u8 of each state
//!  format 3, only if a ring state has regions: as format 2 │ the regions of each state
//! ```

use std::collections::BTreeSet;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::limits::REPLICAS_MAX;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::contract::Contract;
use kvorum_ring::keyspaces::{decode_contract, put_contract};
use kvorum_ring::layout::{Layout, decode_layout, encode_layout};
use kvorum_ring::member::Member;
use kvorum_ring::planner::Assignment;
use kvorum_ring::prefix_move::MoveFailure;
use kvorum_ring::region::Regions;
use kvorum_ring::topology::main_ring::is_same_set;
use kvorum_ring::topology::{
    Epoch, MEMBERS_MAX, Placement, Topology, TopologyError, decode_member, encode_member,
};

/// The format that older releases can read too.
const FORMAT: u8 = 1;

/// Format 1 followed by the layouts of the change.
const FORMAT_WITH_LAYOUTS: u8 = 2;

/// Format 2 followed by the regions of the change.
const FORMAT_WITH_REGIONS: u8 = 3;

/// Members and vnode assignment before or after a change.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RingState {
    /// All members, sorted by id.
    pub members: Vec<Member>,
    /// The preference list of each vnode.
    pub lists: Assignment,
    /// The recorded layout of the main ring.
    pub layout: Option<Layout>,
    /// The regions, and the scope of each ring.
    pub regions: Regions,
}

/// A topology change in progress.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopologyChange {
    /// The state before the change.
    pub from: RingState,
    /// The target state.
    pub to: RingState,
    /// Whether this is the rollback of an aborted change.
    pub is_abort: bool,
    /// Members that were unreachable while being removed. The change waits neither for them nor for
    /// data that only they may hold.
    pub lost: BTreeSet<NodeId>,
}

/// The state that the metadata Raft group replicates.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct TopologyDocument {
    /// The topology that all nodes route by.
    pub topology: Topology,
    /// The configured contract. The topology's contract is capped by the number of members.
    pub contract: Contract,
    /// The change in progress, if any.
    pub change: Option<TopologyChange>,
}

impl RingState {
    /// The current state of `topology`, ignoring pending replicas.
    pub fn of(topology: &Topology) -> RingState {
        let vnodes = (0..topology.vnodes()).map(VnodeId);
        let lists = vnodes.map(|vnode| topology.replicas(vnode).to_vec()).collect();
        let (members, layout) = (topology.members().to_vec(), topology.layout());
        RingState {
            members,
            lists: Assignment { lists },
            layout,
            regions: topology.regions().clone(),
        }
    }

    /// Whether all vnodes of the main ring have the same replica set.
    pub(crate) fn is_on_one_set(&self, main_vnodes: u16) -> bool {
        let main = &self.lists.lists[..main_vnodes.into()];
        main.iter().all(|list| is_same_set(list, &main[0]))
    }

    /// Whether a node is a member.
    pub fn has(&self, node: NodeId) -> bool {
        self.members.iter().any(|member| member.node == node)
    }

    fn encode(&self, out: &mut impl WireWrite) {
        out.put_varint(self.members.len() as u64);
        self.members.iter().for_each(|member| encode_member(member, out));
        out.put_u16(self.lists.lists.len() as u16);
        for list in &self.lists.lists {
            out.put_varint(list.len() as u64);
            list.iter().for_each(|node| out.put_u16(node.0));
        }
    }

    fn decode(cursor: &mut Cursor<'_>, vnodes: u16) -> Result<RingState, WireError> {
        let count = cursor.varint()?;
        if count > MEMBERS_MAX as u64 {
            return Err(WireError::Malformed("member count"));
        }
        let members = (0..count).map(|_| decode_member(cursor)).collect::<Result<_, _>>()?;
        if cursor.u16()? != vnodes {
            return Err(WireError::Malformed("vnodes of a change"));
        }
        let mut side = RingState {
            members,
            lists: Assignment::default(),
            layout: None,
            regions: Regions::default(),
        };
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

impl TopologyDocument {
    /// The first document of a cluster.
    pub fn initial(topology: Topology, contract: Contract) -> TopologyDocument {
        TopologyDocument { topology, contract, change: None }
    }

    /// The document's version, which is the topology's epoch.
    pub fn epoch(&self) -> Epoch {
        self.topology.epoch()
    }

    /// The placement of every vnode.
    pub fn placements(&self) -> Vec<Placement> {
        (0..self.topology.vnodes()).map(|v| self.topology.placement(VnodeId(v)).clone()).collect()
    }

    /// Builds the next version, with `change` in progress and these placements.
    ///
    /// # Errors
    /// The resulting topology is invalid.
    pub fn next_version(
        &self,
        change: Option<TopologyChange>,
        placements: Vec<Placement>,
    ) -> Result<TopologyDocument, TopologyError> {
        let present = self.topology.members();
        let members = match (&change, &self.change) {
            // Leaving members stay until the change ends, with weight 0.
            (Some(TopologyChange { to, .. }), _) => {
                let leaving = present.iter().filter(|member| !to.has(member.node));
                let leaving = leaving.map(|member| Member { weight: 0, ..member.clone() });
                to.members.iter().cloned().chain(leaving).collect()
            }
            (None, Some(done)) => done.to.members.clone(),
            (None, None) => present.to_vec(),
        };
        let regions = change.as_ref().map_or(self.topology.regions(), |change| &change.to.regions);
        // While lists of both lengths are in use, the contract follows the longer ones and is
        // capped for the shorter.
        let count = change
            .as_ref()
            .map_or(0, |change| change.from.regions.capacity(0, &change.from.members));
        let contract = self.contract.capped(count.max(regions.capacity(0, &members)));
        let layout = change.as_ref().map_or(self.topology.layout(), |change| change.to.layout);
        // A change plans the order of the coordinators again.
        let preferred = self.topology.preferred_coordinator().filter(|_| change.is_none());
        let topology = self
            .topology
            .next_version(members, contract, placements)?
            .with_layout(layout)
            .with_preferred_coordinator(preferred)
            .with_regions(regions.clone());
        Ok(TopologyDocument { topology, contract: self.contract, change })
    }

    /// The next version, in which `node` coordinates the main ring while it is up.
    ///
    /// # Errors
    /// The reason, for the operator.
    pub(crate) fn preferring(&self, node: NodeId) -> Result<TopologyDocument, String> {
        if self.change.is_some() {
            return Err("a change of the members is in progress, nothing was done".to_owned());
        }
        if !self.topology.replicas(VnodeId(0)).contains(&node) {
            return Err(format!("TRYAGAIN {node} is no replica any more, nothing was done"));
        }
        let next = self.next_version(None, self.placements()).map_err(|why| why.to_string())?;
        let topology = next.topology.with_preferred_coordinator(Some(node));
        Ok(TopologyDocument { topology, ..next })
    }

    /// Aborts the running change or prefix move. Aborting a rollback resumes the original change.
    /// `None` if nothing is in progress.
    pub fn aborted(&self) -> Option<TopologyDocument> {
        let Some(TopologyChange { from, to, is_abort, .. }) = self.change.clone() else {
            return self.fail_move(MoveFailure::Aborted);
        };
        let back =
            TopologyChange { from: to, to: from, is_abort: !is_abort, lost: BTreeSet::new() };
        self.next_version(Some(back), self.placements()).ok()
    }

    /// Appends the document; equal documents have equal bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        let states = || self.change.iter().flat_map(|change| [&change.from, &change.to]);
        let format = if states().any(|state| !state.regions.names().is_empty()) {
            FORMAT_WITH_REGIONS
        } else if states().any(|state| state.layout.is_some()) {
            FORMAT_WITH_LAYOUTS
        } else {
            FORMAT
        };
        out.put_u8(format);
        self.topology.encode(out);
        put_contract(self.contract, out);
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
        if format >= FORMAT_WITH_LAYOUTS {
            states().for_each(|state| encode_layout(state.layout, out));
        }
        if format >= FORMAT_WITH_REGIONS {
            states().for_each(|state| state.regions.encode(out));
        }
    }

    /// Encodes the document.
    pub fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    /// Decodes a document that fills all of `bytes`.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<TopologyDocument, WireError> {
        let mut cursor = Cursor::new(bytes);
        let format = cursor.u8()?;
        if ![FORMAT, FORMAT_WITH_LAYOUTS, FORMAT_WITH_REGIONS].contains(&format) {
            return Err(WireError::Malformed("format of a document"));
        }
        let topology = Topology::decode(&mut cursor)?;
        let contract = decode_contract(&mut cursor)?;
        let vnodes = topology.vnodes();
        let mut change = match cursor.u8()? {
            0 => None,
            kind @ (1 | 2) => Some(TopologyChange {
                from: RingState::decode(&mut cursor, vnodes)?,
                to: RingState::decode(&mut cursor, vnodes)?,
                is_abort: kind == 2,
                lost: lost(&mut cursor)?,
            }),
            _ => return Err(WireError::Malformed("change")),
        };
        if format >= FORMAT_WITH_LAYOUTS {
            let change = change.as_mut().ok_or(WireError::Malformed("layouts without a change"))?;
            change.from.layout = decode_layout(&mut cursor)?;
            change.to.layout = decode_layout(&mut cursor)?;
            if format >= FORMAT_WITH_REGIONS {
                change.from.regions = Regions::decode(&mut cursor)?;
                change.to.regions = Regions::decode(&mut cursor)?;
            }
        }
        cursor.end()?;
        Ok(TopologyDocument { topology, contract, change })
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
    use crate::change_plan::{TopologyOp, plan};

    fn initial(members: u16) -> TopologyDocument {
        let members = (1..=members).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let contract = Contract::default();
        let topology = Topology::from_members("test", members, 16, contract).unwrap();
        TopologyDocument::initial(topology, contract)
    }

    #[test]
    fn document_round_trips_and_rejects_truncation() {
        let first = initial(3);
        let change = plan(&first, &[TopologyOp::Add(Member::new(NodeId(4), "h", 4))]).unwrap();
        let second = first.next_version(Some(change), first.placements()).unwrap();
        let third = second.aborted().unwrap();
        assert!(third.epoch() > second.epoch() && second.epoch() > first.epoch());
        for document in [first, second, third] {
            let bytes = document.to_bytes();
            assert_eq!(TopologyDocument::decode(&bytes), Ok(document));
            for cut in 0..bytes.len() {
                assert!(
                    TopologyDocument::decode(&bytes[..cut]).is_err(),
                    "{cut} of {}",
                    bytes.len()
                );
            }
        }
    }

    #[test]
    fn preferred_coordinator_has_its_layout_and_lasts_until_a_change() {
        let (plain, preferring) = (initial(3), initial(3).preferring(NodeId(2)).unwrap());
        let next = plain.next_version(None, plain.placements()).unwrap();
        let bytes = [&[1, 8, 2, 0], &next.to_bytes()[1..]].concat();
        assert_eq!(preferring.to_bytes(), bytes);
        assert_eq!(TopologyDocument::decode(&bytes).as_ref(), Ok(&preferring));
        let change = plan(&preferring, &[TopologyOp::Weight(NodeId(3), 2)]).unwrap();
        for (change, expected) in [(None, Some(NodeId(2))), (Some(change), None)] {
            let next = preferring.next_version(change, preferring.placements()).unwrap();
            assert_eq!(next.topology.preferred_coordinator(), expected);
            assert_eq!(next.preferring(NodeId(1)).is_ok(), expected.is_some());
        }
        assert!(plain.preferring(NodeId(4)).is_err());
    }

    #[test]
    fn contract_grows_with_member_count() {
        let alone = initial(1);
        let add = |id: u16| TopologyOp::Add(Member::new(NodeId(id), "h", id));
        let change = plan(&alone, &[add(2), add(3)]).unwrap();
        let grown = alone.next_version(Some(change), alone.placements()).unwrap();
        let copies = [&alone, &grown].map(|document| document.topology.contract().n());
        assert_eq!(copies, [1, 3]);
        let back = grown.aborted().unwrap();
        assert_eq!(back.topology.contract().n(), 3, "some may have three copies by now");
        assert_eq!(back.next_version(None, back.placements()).unwrap().topology.contract().n(), 1);
    }

    proptest! {
        #[test]
        fn garbage_never_panics(bytes: Vec<u8>, at: usize, with: u8) {
            let _ = TopologyDocument::decode(&bytes);
            let mut bytes = initial(3).to_bytes();
            let at = at % bytes.len();
            bytes[at] = with;
            let _ = TopologyDocument::decode(&bytes);
        }
    }
}
