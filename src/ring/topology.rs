//! The topology document: who is in the cluster, and who holds what. One value.
//!
//! Every replica operation carries the epoch of its vnode; an older one is refused. Invariant of
//! every [`Topology`] there is, made here or read from bytes: members are in the order of their
//! ids and distinct, lists name members only and none twice, the number of vnodes is a legal
//! one, and no vnode's epoch is above the document's.
//!
//! Layout (little-endian, `v` = varint, `s` = varint length and UTF-8):
//!
//! ```text
//!  4, layout u8  │ only where a layout is recorded ([`main_ring`])
//!  format u8     │ cluster s │ id u64 │ epoch u64 │ n u8 r u8 w u8
//!  members v     │ then each: node u16, name s, host s, client u16, peer u16, zone s, weight u32
//!  vnodes u16    │ then each: stage u8, epoch v, replicas v × node u16, pending v × node u16
//!  keyspaces     │ from format 2 on, which is written where there are any
//!  side rings    │ in format 3 only, which is written where there are any, or a shift ([`rings`])
//! ```

pub mod main_ring;
mod rings;

use std::cmp::Reverse;
use std::fmt;
use std::ops::Range;

use crate::base::hash::HashSeed;
use crate::base::id::{NodeId, Slot, VnodeId};
use crate::base::limits::REPLICAS_MAX;
use crate::base::wire::{Cursor, Put, WireError};

use super::contract::Contract;
use super::keyspaces::Keyspaces;
use super::layout::{Layout, decode_layout, encode_layout};
use super::member::{Member, Whereabouts};
use super::planner::{Assignment, plan};
use super::shift::Shift;
use super::side::SideRing;
use super::slot::{is_vnode_count, slots_of, vnode_of};
use super::walk::affinity;

/// Most members of a cluster: a greeting tells the lives of all, and gossip still knows in time who is silent. A
/// claimed count above it is refused before anything is allocated.
pub const MEMBERS_MAX: usize = 250;

/// Longest name, host or zone, in bytes (a DNS name has at most 253).
pub const TEXT_SIZE_MAX: usize = 255;

/// The format of a document without keyspaces, which earlier builds read, too.
const FORMAT: u8 = 1;

/// The same with keyspaces at its end.
const WITH_KEYSPACES: u8 = 2;

/// The same with side rings behind them.
const WITH_RINGS: u8 = 3;

/// A recorded layout, followed by a document in one of the other formats.
const WITH_LAYOUT: u8 = 4;

/// The row of a vnode that only a later version has.
static NO_ROW: Placement =
    Placement { replicas: Vec::new(), pending: Vec::new(), stage: Stage::Stable, epoch: Epoch(0) };

/// The version of a topology document, or of one vnode's row in it. The first is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Epoch(pub u64);

/// A cluster, for ever: nodes with another one do not talk to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ClusterId(pub u64);

/// Where a vnode is on its way from old replicas to new ones.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum Stage {
    /// It stays where it is; nothing is pending.
    #[default]
    Stable,
    /// Writes go to old and new replicas, reads to the old.
    BothReadOld,
    /// Writes go to old and new replicas, reads to the new.
    BothReadNew,
}

/// One vnode's row.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Placement {
    /// Who holds it; the first coordinates.
    pub replicas: Vec<NodeId>,
    /// Who shall hold it; empty when stable.
    pub pending: Vec<NodeId>,
    /// How far the move is.
    pub stage: Stage,
    /// When this row last changed.
    pub epoch: Epoch,
}

/// The document.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topology {
    cluster: String,
    id: ClusterId,
    epoch: Epoch,
    contract: Contract,
    members: Vec<Member>,
    table: Vec<Placement>,
    keyspaces: Keyspaces,
    sides: Vec<SideRing>,
    shift: Option<Shift>,
    layout: Option<Layout>,
}

/// Why there is no such topology. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TopologyError {
    /// Not a power of two from 1 to `VNODES_MAX`.
    Vnodes(u16),
    /// No member, more than [`MEMBERS_MAX`], or none of a weight above 0.
    Members(usize),
    /// Two members have this id.
    NodeTwice(NodeId),
    /// A member's name, host or zone, or the cluster's name, is longer than [`TEXT_SIZE_MAX`].
    TextTooLong(String),
    /// The table has another number of rows, or this row names strangers, one twice, or nobody.
    Row(VnodeId),
}

impl fmt::Display for TopologyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopologyError::Vnodes(count) => {
                write!(
                    f,
                    "{count} vnodes: must be a power of two, at most {}",
                    crate::base::limits::VNODES_MAX
                )
            }
            TopologyError::Members(count) => write!(
                f,
                "{count} members: must be from 1 to {MEMBERS_MAX}, one of them with a weight above 0"
            ),
            TopologyError::NodeTwice(node) => write!(f, "two members are called {node}"),
            TopologyError::TextTooLong(text) => {
                write!(f, "{text:?} is longer than {TEXT_SIZE_MAX} bytes")
            }
            TopologyError::Row(vnode) => write!(f, "nobody can hold vnode {} so", vnode.0),
        }
    }
}

impl std::error::Error for TopologyError {}

/// A run of slots whose replicas are the same: a row of `CLUSTER SLOTS`.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct SlotRun<'a> {
    /// The slots.
    pub slots: Range<u16>,
    /// Who holds them; the first coordinates.
    pub replicas: &'a [NodeId],
}

impl Placement {
    /// Whether this node holds the vnode, or is to hold it.
    pub fn names(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.pending.contains(&node)
    }
}

impl Topology {
    /// The first topology (epoch 1) of a cluster: a fresh plan of `vnodes` vnodes (a power of
    /// two) over `members`. Nodes that are given the same arguments, members in any order, make
    /// equal documents. The contract is capped by the members that hold anything.
    pub fn from_members(
        cluster: &str,
        mut members: Vec<Member>,
        vnodes: u16,
        contract: Contract,
    ) -> Result<Topology, TopologyError> {
        members.sort_by_key(|member| member.node);
        check(cluster, &members, vnodes)?;
        let holders = members.iter().filter(|member| member.weight > 0).count();
        let contract = contract.capped(holders);
        let epoch = Epoch(1);
        let Assignment { lists } = plan(&members, vnodes, contract.n(), None);
        let stable = |replicas| Placement { replicas, epoch, ..Placement::default() };
        Ok(Topology {
            cluster: cluster.to_owned(),
            id: ClusterId(HashSeed(0).key(cluster.as_bytes())),
            epoch,
            contract,
            members,
            table: lists.into_iter().map(stable).collect(),
            keyspaces: Keyspaces::default(),
            sides: Vec::new(),
            shift: None,
            layout: None,
        })
    }

    /// The version after this one: other members, another contract, other rows. A row that is another one than
    /// before gets the new epoch; whatever epoch it has in `table` is not heeded.
    ///
    /// # Errors
    /// See [`TopologyError`].
    pub fn after(
        &self,
        mut members: Vec<Member>,
        contract: Contract,
        mut table: Vec<Placement>,
    ) -> Result<Topology, TopologyError> {
        members.sort_by_key(|member| member.node);
        check(&self.cluster, &members, self.main_vnodes())?;
        if table.len() != self.table.len() {
            return Err(TopologyError::Row(VnodeId(0)));
        }
        let epoch = Epoch(self.epoch.0 + 1);
        for (vnode, (row, before)) in (0..).map(VnodeId).zip(table.iter_mut().zip(&self.table)) {
            if !is_sound(row, &members) {
                return Err(TopologyError::Row(vnode));
            }
            row.epoch = before.epoch;
            if row != before {
                row.epoch = epoch;
            }
        }
        let (cluster, keyspaces) = (self.cluster.clone(), self.keyspaces.clone());
        let (id, sides, shift) = (self.id, self.sides.clone(), self.shift.clone());
        let layout = self.layout;
        Ok(Topology {
            cluster,
            id,
            epoch,
            contract,
            members,
            table,
            keyspaces,
            sides,
            shift,
            layout,
        })
    }

    /// The version after this one: other contracts.
    #[must_use]
    pub fn bound_by(&self, contract: Contract, keyspaces: Keyspaces) -> Topology {
        Topology { epoch: Epoch(self.epoch.0 + 1), contract, keyspaces, ..self.clone() }
    }

    /// The same as a version that is later by so many.
    #[must_use]
    pub fn leaping(self, by: u64) -> Topology {
        Topology { epoch: Epoch(self.epoch.0 + by), ..self }
    }

    /// The same version, as one has it who was told another contract.
    #[must_use]
    pub fn told(self, contract: Contract) -> Topology {
        Topology { contract, ..self }
    }

    /// The same with the addresses at which `known` reaches these members: each node may have its own.
    #[must_use]
    pub fn reached_as(mut self, known: &[Member]) -> Topology {
        for member in &mut self.members {
            if let Some(known) = known.iter().find(|known| known.node == member.node) {
                member.move_to(&known.whereabouts());
            }
        }
        self
    }

    /// The same with `node` at another place.
    #[must_use]
    pub fn found_at(mut self, node: NodeId, at: &Whereabouts) -> Topology {
        self.members.iter_mut().filter(|one| one.node == node).for_each(|one| one.move_to(at));
        self
    }

    /// The cluster's name.
    pub fn cluster(&self) -> &str {
        &self.cluster
    }

    /// The cluster's id.
    pub fn id(&self) -> ClusterId {
        self.id
    }

    /// The document's version.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The default keyspace's N, R and W, as they can be kept by these members.
    pub fn contract(&self) -> Contract {
        self.contract
    }

    /// The other keyspaces.
    pub fn keyspaces(&self) -> &Keyspaces {
        &self.keyspaces
    }

    /// Everybody, in the order of ids.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member that is `node`.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let place = self.members.binary_search_by_key(&node, |member| member.node).ok()?;
        Some(&self.members[place])
    }

    /// The number of vnodes of all rings.
    pub fn vnodes(&self) -> u16 {
        self.table.len() as u16
    }

    /// The vnode of `slot` in the main ring.
    pub fn vnode_of(&self, slot: Slot) -> VnodeId {
        vnode_of(slot, self.main_vnodes())
    }

    /// The row of `vnode`. That of one which this version does not know names nobody.
    pub fn placement(&self, vnode: VnodeId) -> &Placement {
        self.table.get(vnode.index()).unwrap_or(&NO_ROW)
    }

    fn main_rows(&self) -> &[Placement] {
        &self.table[..self.main_vnodes().into()]
    }

    /// Who holds `vnode`; the first coordinates.
    pub fn replicas(&self, vnode: VnodeId) -> &[NodeId] {
        &self.placement(vnode).replicas
    }

    /// The order in which its members coordinate all vnodes of the main ring where they are
    /// [together](super::layout::Layout::Together): the strongest first. Empty unless all of them that hold
    /// anything hold everything.
    pub fn common_order(&self) -> Vec<NodeId> {
        let holders = self.strongest_first();
        // Who is to leave still holds vnodes that others have yet to get.
        let holds_all = |placement: &Placement| {
            placement.replicas.len() == holders.len()
                && holders.iter().all(|node| placement.replicas.contains(node))
        };
        if self.main_rows().iter().all(holds_all) { holders } else { Vec::new() }
    }

    /// The members that are to hold anything, the strongest first.
    pub fn strongest_first(&self) -> Vec<NodeId> {
        let mut holders: Vec<&Member> = self.members.iter().filter(|one| one.weight > 0).collect();
        holders.sort_by_key(|member| (Reverse(member.weight), member.node));
        holders.into_iter().map(|member| member.node).collect()
    }

    /// A hash of who holds what. It is equal on nodes that were told the same members, zones, weights, vnodes
    /// and N, by whatever addresses they reach each other.
    pub fn placement_hash(&self) -> u64 {
        let mut placement = Vec::new();
        for vnode in (0..self.vnodes()).map(VnodeId) {
            placement.push(self.replicas(vnode).len() as u8);
            for node in self.replicas(vnode) {
                placement.extend_from_slice(&node.0.to_le_bytes());
            }
        }
        for member in &self.members {
            placement.extend_from_slice(&member.node.0.to_le_bytes());
        }
        HashSeed(0).key(&placement)
    }

    /// Who stands in for replicas of `vnode` that are away, in order: every other member that holds
    /// anything at all. Each vnode has an order of its own, so that the load of a lost node falls
    /// on many; zones that have fewer of the vnode come first. (Dynamo §4.6.)
    pub fn fallbacks(&self, vnode: VnodeId) -> Vec<NodeId> {
        let replicas = self.replicas(vnode);
        let mut left: Vec<&Member> = self
            .members
            .iter()
            .filter(|one| one.weight > 0 && !replicas.contains(&one.node))
            .collect();
        left.sort_by_key(|member| (affinity(vnode, member.node), member.node));
        let held = replicas.iter().filter_map(|&node| self.member(node));
        let mut zones: Vec<&str> = held.map(|member| &*member.zone).collect();
        let mut order = Vec::with_capacity(left.len());
        while !left.is_empty() {
            let of_zone =
                |member: &Member| zones.iter().filter(|zone| **zone == member.zone).count();
            let places = 0..left.len();
            let next = places.min_by_key(|&place| of_zone(left[place])).unwrap_or(0);
            let member = left.remove(next);
            zones.push(&member.zone);
            order.push(member.node);
        }
        order
    }

    /// The vnodes that `node` holds a replica of.
    pub fn vnodes_of(&self, node: NodeId) -> impl Iterator<Item = VnodeId> + '_ {
        (0..self.vnodes()).map(VnodeId).filter(move |&vnode| self.replicas(vnode).contains(&node))
    }

    /// All slots in order, neighbours with the same replicas as one run: `CLUSTER SLOTS`.
    pub fn slot_runs(&self) -> Vec<SlotRun<'_>> {
        let mut runs: Vec<SlotRun<'_>> = Vec::new();
        for vnode in (0..self.main_vnodes()).map(VnodeId) {
            let (slots, replicas) = (slots_of(vnode, self.main_vnodes()), self.replicas(vnode));
            match runs.last_mut() {
                Some(run) if run.replicas == replicas => run.slots.end = slots.end,
                _ => runs.push(SlotRun { slots, replicas }),
            }
        }
        runs
    }

    /// The slots that `node` coordinates, neighbours joined: `CLUSTER SHARDS`, `CLUSTER NODES`.
    pub fn coordinated_slots(&self, node: NodeId) -> Vec<Range<u16>> {
        let mut ranges: Vec<Range<u16>> = Vec::new();
        for run in self.slot_runs() {
            match ranges.last_mut() {
                _ if run.replicas.first() != Some(&node) => {}
                Some(range) if range.end == run.slots.start => range.end = run.slots.end,
                _ => ranges.push(run.slots),
            }
        }
        ranges
    }

    /// The forty hexadecimal digits by which the Redis protocol names `node` (`CLUSTER MYID`).
    pub fn redis_id(&self, node: NodeId) -> String {
        let name = [&self.id.0.to_le_bytes()[..], &node.0.to_le_bytes()[..]].concat();
        let digits = blake3::hash(&name).to_hex();
        digits[..40].to_owned()
    }

    /// Appends the document; equal documents have equal bytes.
    pub fn encode(&self, out: &mut impl Put) {
        if self.layout.is_some() {
            out.put_u8(WITH_LAYOUT);
            encode_layout(self.layout, out);
        }
        let format = match self.keyspaces.all() {
            _ if self.has_rings() => WITH_RINGS,
            [] => FORMAT,
            _ => WITH_KEYSPACES,
        };
        out.put_u8(format);
        out.put_bytes(self.cluster.as_bytes());
        out.put_u64(self.id.0);
        out.put_u64(self.epoch.0);
        for part in [self.contract.n(), self.contract.r(), self.contract.w()] {
            out.put_u8(part as u8);
        }
        out.put_varint(self.members.len() as u64);
        self.members.iter().for_each(|member| encode_member(member, out));
        out.put_u16(self.main_vnodes());
        self.main_rows().iter().for_each(|row| encode_placement(row, out));
        if format != FORMAT {
            self.keyspaces.encode(out);
        }
        if format == WITH_RINGS {
            self.encode_rings(out);
        }
    }

    /// Reads a document and checks everything that this file promises of one.
    pub fn decode(cursor: &mut Cursor<'_>) -> Result<Topology, WireError> {
        let (layout, format) = match cursor.u8()? {
            WITH_LAYOUT => {
                let layout = decode_layout(cursor)?.ok_or(WireError::Malformed("layout"))?;
                (Some(layout), cursor.u8()?)
            }
            format => (None, format),
        };
        if ![FORMAT, WITH_KEYSPACES, WITH_RINGS].contains(&format) {
            return Err(WireError::Malformed("topology format"));
        }
        let cluster = text(cursor)?;
        let (id, epoch) = (ClusterId(cursor.u64()?), Epoch(cursor.u64()?));
        let (n, r, w) = (cursor.u8()?, cursor.u8()?, cursor.u8()?);
        let contract = Contract::new(n.into(), r.into(), w.into())
            .map_err(|_| WireError::Malformed("contract"))?;
        let count = cursor.varint()?;
        if count > MEMBERS_MAX as u64 {
            return Err(WireError::Malformed("member count"));
        }
        let members: Vec<Member> =
            (0..count).map(|_| decode_member(cursor)).collect::<Result<_, _>>()?;
        if !members.is_sorted_by(|a, b| a.node < b.node) {
            return Err(WireError::Malformed("order of members"));
        }
        let vnodes = cursor.u16()?;
        check(&cluster, &members, vnodes).map_err(|_| WireError::Malformed("topology"))?;
        let table = (0..vnodes)
            .map(|_| decode_placement(cursor, &members, epoch))
            .collect::<Result<_, _>>()?;
        let keyspaces = match format {
            FORMAT => Keyspaces::default(),
            _ => Keyspaces::decode(cursor)?,
        };
        if format == WITH_KEYSPACES && keyspaces.all().is_empty() {
            return Err(WireError::Malformed("no keyspaces"));
        }
        let (sides, shift) = (Vec::new(), None);
        let mut topology = Topology {
            cluster,
            id,
            epoch,
            contract,
            members,
            table,
            keyspaces,
            sides,
            shift,
            layout,
        };
        if format == WITH_RINGS {
            topology.decode_rings(cursor)?;
        }
        Ok(topology)
    }
}

/// What must hold of members (in the order of ids) and vnodes.
fn check(cluster: &str, members: &[Member], vnodes: u16) -> Result<(), TopologyError> {
    if !is_vnode_count(vnodes) {
        return Err(TopologyError::Vnodes(vnodes));
    }
    if members.len() > MEMBERS_MAX || !members.iter().any(|member| member.weight > 0) {
        return Err(TopologyError::Members(members.len()));
    }
    if let Some(two) = members.windows(2).find(|two| two[0].node == two[1].node) {
        return Err(TopologyError::NodeTwice(two[0].node));
    }
    let texts = members.iter().flat_map(|one| [&*one.name, &*one.host, &*one.zone]);
    match texts.chain([cluster]).find(|text| text.len() > TEXT_SIZE_MAX) {
        Some(text) => Err(TopologyError::TextTooLong(text.to_owned())),
        None => Ok(()),
    }
}

/// What must hold of a row but for its epoch.
fn is_sound(row: &Placement, members: &[Member]) -> bool {
    let is_known = |node: &NodeId| members.binary_search_by_key(node, |member| member.node).is_ok();
    let is_list = |list: &[NodeId]| {
        let is_first = |(place, node): (usize, &NodeId)| !list[..place].contains(node);
        list.len() <= REPLICAS_MAX
            && list.iter().all(is_known)
            && list.iter().enumerate().all(is_first)
    };
    let is_moving = row.stage != Stage::Stable;
    !row.replicas.is_empty()
        && is_list(&row.replicas)
        && is_list(&row.pending)
        && row.pending.is_empty() != is_moving
}

/// Reads a name of a member or what belongs to it.
///
/// # Errors
/// There is none, or it is too long.
pub fn text(cursor: &mut Cursor<'_>) -> Result<String, WireError> {
    let bytes = cursor.bytes()?;
    if bytes.len() > TEXT_SIZE_MAX {
        return Err(WireError::Malformed("length of a text"));
    }
    let text = std::str::from_utf8(bytes).map_err(|_| WireError::Malformed("text"))?;
    Ok(text.to_owned())
}

/// Appends a member.
pub fn encode_member(member: &Member, out: &mut impl Put) {
    out.put_u16(member.node.0);
    out.put_bytes(member.name.as_bytes());
    out.put_bytes(member.host.as_bytes());
    out.put_u16(member.client_port);
    out.put_u16(member.peer_port);
    out.put_bytes(member.zone.as_bytes());
    out.put_u32(member.weight);
}

/// Reads a member.
///
/// # Errors
/// There is none.
pub fn decode_member(cursor: &mut Cursor<'_>) -> Result<Member, WireError> {
    Ok(Member {
        node: NodeId(cursor.u16()?),
        name: text(cursor)?,
        host: text(cursor)?,
        client_port: cursor.u16()?,
        peer_port: cursor.u16()?,
        zone: text(cursor)?,
        weight: cursor.u32()?,
    })
}

fn encode_placement(row: &Placement, out: &mut impl Put) {
    out.put_u8(match row.stage {
        Stage::Stable => 0,
        Stage::BothReadOld => 1,
        Stage::BothReadNew => 2,
    });
    out.put_varint(row.epoch.0);
    for list in [&row.replicas, &row.pending] {
        out.put_varint(list.len() as u64);
        list.iter().for_each(|node| out.put_u16(node.0));
    }
}

fn decode_placement(
    cursor: &mut Cursor<'_>,
    members: &[Member],
    newest: Epoch,
) -> Result<Placement, WireError> {
    let stage = match cursor.u8()? {
        0 => Stage::Stable,
        1 => Stage::BothReadOld,
        2 => Stage::BothReadNew,
        _ => return Err(WireError::Malformed("stage")),
    };
    let epoch = Epoch(cursor.varint()?);
    let row = Placement { replicas: nodes(cursor)?, pending: nodes(cursor)?, stage, epoch };
    match epoch <= newest && is_sound(&row, members) {
        true => Ok(row),
        false => Err(WireError::Malformed("placement")),
    }
}

fn nodes(cursor: &mut Cursor<'_>) -> Result<Vec<NodeId>, WireError> {
    let count = cursor.varint()?;
    if count > REPLICAS_MAX as u64 {
        return Err(WireError::Malformed("replica count"));
    }
    (0..count).map(|_| Ok(NodeId(cursor.u16()?))).collect()
}

#[cfg(test)]
mod tests;
