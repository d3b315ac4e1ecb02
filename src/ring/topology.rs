//! The topology: the cluster's members and the placement of every vnode, as one versioned value.
//!
//! Every replica operation carries the epoch of its vnode, and an older epoch is rejected.
//! Invariants of every [`Topology`], whether built or decoded: members are distinct and sorted by
//! id, replica lists name only members and none twice, the vnode count is valid, and no vnode's
//! epoch exceeds the topology's.
//!
//! Encoding (little-endian, `v` = varint, `s` = varint length and UTF-8):
//!
//! ```text
//!  8, node u16    │ only if a planned failover has chosen the coordinator
//!  7              │ only if a ring has [shards](groups)
//!  6, regions     │ only if there are [regions](super::region)
//!  5, policies s  │ only if a keyspace has an eviction policy: one byte per keyspace
//!  4, layout u8   │ only if a layout is recorded
//!  format u8      │ cluster s │ id u64 │ epoch u64 │ n u8 r u8 w u8
//!  members v      │ each: node u16, name s, host s, client u16, peer u16, zone s, weight u32
//!                 │       and region s, if the weight's top bit is set
//!  vnodes u16     │ each: stage u8, epoch v, replicas v × node u16, pending v × node u16
//!  keyspaces      │ formats 2 and 3; 2 is written if there are keyspaces
//!  keyspace rings │ format 3 only, written if there are such rings or a prefix move
//! ```

pub mod groups;
pub mod main_ring;
pub mod regions;
mod rings;

use std::cmp::Reverse;
use std::fmt;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{NodeId, Slot, VnodeId};
use kvorum_base::limits::REPLICAS_MAX;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::contract::Contract;
use super::keyspace_ring::KeyspaceRing;
use super::keyspaces::{Keyspaces, decode_contract, put_contract};
use super::layout::{Layout, decode_layout, encode_layout};
use super::member::{DEFAULT_REGION, Endpoints, Member};
use super::planner::{Assignment, plan};
use super::prefix_move::PrefixMove;
use super::region::{Home, RegionError, Regions};
use super::slot::{is_vnode_count, vnode_of};
use super::token_ring::affinity;

/// Maximum cluster size: a handshake lists every member's incarnation, and gossip must still detect
/// failures in time. A larger count in the input is rejected before anything is allocated.
pub const MEMBERS_MAX: usize = 250;

/// Longest name, host or zone, in bytes (a DNS name has at most 253).
pub(crate) const TEXT_SIZE_MAX: usize = 255;

/// The format without keyspaces, which older builds can read too.
const FORMAT: u8 = 1;

/// Format 1 followed by the keyspaces.
const FORMAT_WITH_KEYSPACES: u8 = 2;

/// Format 2 followed by the keyspace rings.
const FORMAT_WITH_RINGS: u8 = 3;

/// A recorded layout, followed by a document in one of the other formats.
const FORMAT_WITH_LAYOUT: u8 = 4;

/// The keyspaces' eviction policies, followed by a document in one of the other formats.
const FORMAT_WITH_POLICIES: u8 = 5;

/// The regions, followed by a document in one of the other formats.
const FORMAT_WITH_REGIONS: u8 = 6;

/// A document in one of the other formats, whose shards an earlier release would take for one
/// group.
const FORMAT_WITH_SHARDS: u8 = 7;

/// The preferred coordinator, followed by a document in one of the other formats.
const FORMAT_WITH_PREFERRED: u8 = 8;

/// The bit of an encoded weight which says that the member's region follows.
const REGION_FOLLOWS: u32 = 1 << 31;

/// The placement of a vnode that exists only in a later version.
static NO_PLACEMENT: Placement = Placement {
    replicas: Vec::new(),
    pending: Vec::new(),
    stage: MigrationStage::Stable,
    epoch: Epoch(0),
};

/// The version of a topology, or of one vnode's placement in it. The first is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Epoch(pub u64);

/// A cluster's permanent id. Nodes with different ids do not talk to each other.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct ClusterId(pub u64);

/// The stage of a vnode's migration from old replicas to new ones.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub enum MigrationStage {
    /// Not migrating; no replicas are pending.
    #[default]
    Stable,
    /// Writes go to old and new replicas, reads to the old.
    BothReadOld,
    /// Writes go to old and new replicas, reads to the new.
    BothReadNew,
}

/// The replicas of one vnode.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Placement {
    /// The preference list; its first node coordinates.
    pub replicas: Vec<NodeId>,
    /// The future replicas; empty when stable.
    pub pending: Vec<NodeId>,
    /// The stage of the migration.
    pub stage: MigrationStage,
    /// The epoch of this placement's last change.
    pub epoch: Epoch,
}

/// The members, vnode placements and keyspaces of a cluster at one epoch.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Topology {
    cluster: String,
    id: ClusterId,
    epoch: Epoch,
    contract: Contract,
    members: Vec<Member>,
    table: Vec<Placement>,
    keyspaces: Keyspaces,
    keyspace_rings: Vec<KeyspaceRing>,
    prefix_move: Option<PrefixMove>,
    layout: Option<Layout>,
    preferred: Option<NodeId>,
    regions: Regions,
}

/// Why a topology is invalid. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum TopologyError {
    /// Not a power of two from 1 to `VNODES_MAX`.
    Vnodes(u16),
    /// No member, more than [`MEMBERS_MAX`], or none of a weight above 0.
    Members(usize),
    /// Two members have this id.
    DuplicateNode(NodeId),
    /// A member's name, host or zone, or the cluster's name, is longer than [`TEXT_SIZE_MAX`].
    TextTooLong(String),
    /// The table has the wrong length, or this vnode's list is empty or has a non-member or a
    /// duplicate.
    BadPlacement(VnodeId),
    /// The regions cannot work.
    Regions(RegionError),
}

impl fmt::Display for TopologyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            TopologyError::Vnodes(count) => {
                write!(
                    f,
                    "{count} vnodes: must be a power of two, at most {}",
                    kvorum_base::limits::VNODES_MAX
                )
            }
            TopologyError::Members(count) => write!(
                f,
                "{count} members: must be from 1 to {MEMBERS_MAX}, one of them with a weight above 0"
            ),
            TopologyError::Regions(why) => why.fmt(f),
            TopologyError::DuplicateNode(node) => write!(f, "two members are called {node}"),
            TopologyError::TextTooLong(text) => {
                write!(f, "{text:?} is longer than {TEXT_SIZE_MAX} bytes")
            }
            TopologyError::BadPlacement(vnode) => {
                write!(f, "vnode {} has an invalid replica list", vnode.0)
            }
        }
    }
}

impl std::error::Error for TopologyError {}

impl Placement {
    /// The replicas that are read and that coordinate, in preference order.
    pub fn read_replicas(&self) -> &[NodeId] {
        if self.stage == MigrationStage::BothReadNew { &self.pending } else { &self.replicas }
    }

    /// Whether `node` is a current or pending replica.
    pub fn names(&self, node: NodeId) -> bool {
        self.replicas.contains(&node) || self.pending.contains(&node)
    }
}

impl Topology {
    /// Builds a cluster's first topology (epoch 1): a fresh plan of `vnodes` vnodes (a power of
    /// two) over `members`. The same arguments, with members in any order, give equal topologies.
    /// The contract is capped by the number of members with a weight above 0.
    pub fn from_members(
        cluster: &str,
        members: Vec<Member>,
        vnodes: u16,
        contract: Contract,
    ) -> Result<Topology, TopologyError> {
        Topology::with_home(cluster, members, vnodes, contract, None)
    }

    /// The same with a home for the default keyspace, instead of the first member's region.
    pub fn with_home(
        cluster: &str,
        mut members: Vec<Member>,
        vnodes: u16,
        contract: Contract,
        home: Option<Home>,
    ) -> Result<Topology, TopologyError> {
        members.shared_sort_by_key(|member| member.node);
        check(cluster, &members, vnodes)?;
        let regions =
            Regions::of_founders(&members, home, (contract.n(), contract.counts_per_region()))
                .map_err(TopologyError::Regions)?;
        let contract = contract.capped(regions.capacity(0, &members));
        let epoch = Epoch(1);
        let Assignment { lists } =
            regions.plan(0, &members, contract.n(), |members, n| plan(members, vnodes, n, None));
        let stable = |replicas| Placement { replicas, epoch, ..Placement::default() };
        Ok(Topology {
            cluster: cluster.to_owned(),
            id: ClusterId(HashSeed(0).hash_key(cluster.as_bytes())),
            epoch,
            contract,
            members,
            table: lists.into_iter().map(stable).collect(),
            keyspaces: Keyspaces::default(),
            keyspace_rings: Vec::new(),
            prefix_move: None,
            layout: None,
            preferred: None,
            regions,
        })
    }

    /// Builds the next version with these members, contract and placements. A changed placement
    /// gets the new epoch; the epochs in `table` are ignored.
    ///
    /// # Errors
    /// See [`TopologyError`].
    pub fn next_version(
        &self,
        mut members: Vec<Member>,
        contract: Contract,
        mut table: Vec<Placement>,
    ) -> Result<Topology, TopologyError> {
        members.shared_sort_by_key(|member| member.node);
        check(&self.cluster, &members, self.main_vnodes())?;
        if table.len() != self.table.len() {
            return Err(TopologyError::BadPlacement(VnodeId(0)));
        }
        let epoch = Epoch(self.epoch.0 + 1);
        for (vnode, (placement, before)) in
            (0..).map(VnodeId).zip(table.iter_mut().zip(&self.table))
        {
            if !is_valid_placement(placement, &members) {
                return Err(TopologyError::BadPlacement(vnode));
            }
            placement.epoch = before.epoch;
            if placement != before {
                placement.epoch = epoch;
            }
        }
        Ok(Topology {
            cluster: self.cluster.clone(),
            id: self.id,
            epoch,
            contract,
            members,
            table,
            keyspaces: self.keyspaces.clone(),
            keyspace_rings: self.keyspace_rings.clone(),
            prefix_move: self.prefix_move.clone(),
            layout: self.layout,
            preferred: self.preferred,
            regions: self.regions.clone(),
        })
    }

    /// The next version, with other contracts.
    #[must_use]
    pub fn next_with_contracts(&self, contract: Contract, keyspaces: Keyspaces) -> Topology {
        Topology { epoch: Epoch(self.epoch.0 + 1), contract, keyspaces, ..self.clone() }
    }

    /// Raises the epoch by `by`.
    #[must_use]
    pub fn skip_epochs(self, by: u64) -> Topology {
        Topology { epoch: Epoch(self.epoch.0 + by), ..self }
    }

    /// The same version with another contract.
    #[must_use]
    pub fn with_contract(self, contract: Contract) -> Topology {
        Topology { contract, ..self }
    }

    /// Takes the members' addresses from `known`. Each node may reach a member by a different
    /// address.
    #[must_use]
    pub fn with_addresses_of(mut self, known: &[Member]) -> Topology {
        for member in &mut self.members {
            if let Some(known) = known.iter().find(|known| known.node == member.node) {
                member.set_endpoints(&known.endpoints());
            }
        }
        self
    }

    /// Sets the address of `node`.
    #[must_use]
    pub fn with_endpoints(mut self, node: NodeId, at: &Endpoints) -> Topology {
        self.members
            .iter_mut()
            .filter(|one| one.node == node)
            .for_each(|one| one.set_endpoints(at));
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

    /// The topology's version.
    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    /// The default keyspace's N, R and W, capped by the number of members.
    pub fn contract(&self) -> Contract {
        self.contract
    }

    /// The other keyspaces.
    pub fn keyspaces(&self) -> &Keyspaces {
        &self.keyspaces
    }

    /// All members, sorted by id.
    pub fn members(&self) -> &[Member] {
        &self.members
    }

    /// The member with id `node`.
    pub fn member(&self, node: NodeId) -> Option<&Member> {
        let index = self.members.binary_search_by_key(&node, |member| member.node).ok()?;
        Some(&self.members[index])
    }

    /// The number of vnodes of all rings.
    pub fn vnodes(&self) -> u16 {
        self.table.len() as u16
    }

    /// The vnode of `slot` in the main ring.
    pub fn vnode_of(&self, slot: Slot) -> VnodeId {
        vnode_of(slot, self.main_vnodes())
    }

    /// The placement of `vnode`; empty if this version has no such vnode.
    pub fn placement(&self, vnode: VnodeId) -> &Placement {
        self.table.get(vnode.index()).unwrap_or(&NO_PLACEMENT)
    }

    fn main_placements(&self) -> &[Placement] {
        &self.table[..self.main_vnodes().into()]
    }

    /// The preference list of `vnode`; its first node coordinates.
    pub fn replicas(&self, vnode: VnodeId) -> &[NodeId] {
        &self.placement(vnode).replicas
    }

    /// The coordinator order for the whole main ring in layout
    /// [together](super::layout::Layout::Together): highest weight first. Empty unless the members
    /// with a weight above 0 are exactly the replicas of every vnode.
    pub fn common_order(&self) -> Vec<NodeId> {
        let weighted = self.members_by_weight();
        // A leaving member still holds vnodes that others have yet to fetch.
        let holds_all = |placement: &Placement| {
            placement.replicas.len() == weighted.len()
                && weighted.iter().all(|node| placement.replicas.contains(node))
        };
        if self.main_placements().iter().all(holds_all) { weighted } else { Vec::new() }
    }

    /// The members with a weight above 0, highest weight first.
    pub fn members_by_weight(&self) -> Vec<NodeId> {
        let mut weighted: Vec<&Member> = self.members.iter().filter(|one| one.weight > 0).collect();
        weighted.shared_sort_by_key(|member| (Reverse(member.weight), member.node));
        weighted.into_iter().map(|member| member.node).collect()
    }

    /// A hash of the placement. It is equal on nodes configured with the same members, zones,
    /// weights, vnode count and N, whatever addresses they use.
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
        self.put_regions_of_members(&mut placement);
        placement.extend(self.is_sharded(None).then_some(FORMAT_WITH_SHARDS));
        HashSeed(0).hash_key(&placement)
    }

    /// Appends the members' regions and the default keyspace's home, if they affect any request.
    pub fn put_regions_of_members(&self, out: &mut impl WireWrite) {
        if let Some(main) =
            self.scope_of(None).filter(|main| self.spans_regions() || main.home == Home::Any)
        {
            self.members.iter().for_each(|member| out.put_bytes(member.region.as_bytes()));
            main.home.encode(out);
        }
    }

    /// The fallback replicas of `vnode` for a sloppy quorum (Dynamo §4.6), in order: every other
    /// member with a weight above 0. Each vnode has its own order, so that a failed node's load
    /// spreads over many. Zones with fewer of the vnode's replicas come first.
    pub fn fallbacks(&self, vnode: VnodeId) -> Vec<NodeId> {
        let (replicas, scope) = (self.replicas(vnode), self.scope_at(vnode));
        let mut left: Vec<&Member> = self
            .members
            .iter()
            .filter(|one| one.weight > 0 && !replicas.contains(&one.node))
            .filter(|one| scope.is_none_or(|scope| scope.allows(&one.region)))
            .collect();
        left.shared_sort_by_key(|member| (affinity(vnode, member.node), member.node));
        let held = replicas.iter().filter_map(|&node| self.member(node));
        let mut zones: Vec<&str> = held.map(|member| &*member.zone).collect();
        let mut order = Vec::with_capacity(left.len());
        while !left.is_empty() {
            let of_zone =
                |member: &Member| zones.iter().filter(|zone| **zone == member.zone).count();
            let places = 0..left.len();
            let next = places.min_by_key(|&index| of_zone(left[index])).unwrap_or(0);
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

    /// The forty hexadecimal digits by which the Redis protocol names `node` (`CLUSTER MYID`).
    pub fn redis_id(&self, node: NodeId) -> String {
        let name = [&self.id.0.to_le_bytes()[..], &node.0.to_le_bytes()[..]].concat();
        let digits = blake3::hash(&name).to_hex();
        digits[..40].to_owned()
    }

    /// Appends the document; equal documents have equal bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        if let Some(node) = self.preferred {
            out.put_u8(FORMAT_WITH_PREFERRED);
            out.put_u16(node.0);
        }
        if self.has_shards() {
            out.put_u8(FORMAT_WITH_SHARDS);
        }
        if !self.regions.names().is_empty() {
            out.put_u8(FORMAT_WITH_REGIONS);
            self.regions.encode(out);
        }
        if let Some(policies) = self.keyspaces.encoded_policies() {
            out.put_u8(FORMAT_WITH_POLICIES);
            out.put_bytes(&policies);
        }
        if self.layout.is_some() {
            out.put_u8(FORMAT_WITH_LAYOUT);
            encode_layout(self.layout, out);
        }
        let format = match self.keyspaces.all() {
            _ if self.has_rings() => FORMAT_WITH_RINGS,
            [] => FORMAT,
            _ => FORMAT_WITH_KEYSPACES,
        };
        out.put_u8(format);
        out.put_bytes(self.cluster.as_bytes());
        out.put_u64(self.id.0);
        out.put_u64(self.epoch.0);
        put_contract(self.contract, out);
        out.put_varint(self.members.len() as u64);
        self.members.iter().for_each(|member| encode_member(member, out));
        out.put_u16(self.main_vnodes());
        self.main_placements().iter().for_each(|placement| encode_placement(placement, out));
        if format != FORMAT {
            self.keyspaces.encode(out);
        }
        if format == FORMAT_WITH_RINGS {
            self.encode_rings(out);
        }
    }

    /// Decodes a topology and validates this module's invariants.
    pub fn decode(cursor: &mut Cursor<'_>) -> Result<Topology, WireError> {
        let (preferred, format) = match cursor.u8()? {
            FORMAT_WITH_PREFERRED => (Some(NodeId(cursor.u16()?)), cursor.u8()?),
            format => (None, format),
        };
        let (has_shards, format) = match format {
            FORMAT_WITH_SHARDS => (true, cursor.u8()?),
            format => (false, format),
        };
        let (regions, format) = match format {
            FORMAT_WITH_REGIONS => (Regions::decode(cursor)?, cursor.u8()?),
            format => (Regions::default(), format),
        };
        let (policies, format) = match format {
            FORMAT_WITH_POLICIES => (Some(cursor.bytes()?), cursor.u8()?),
            format => (None, format),
        };
        let (layout, format) = match format {
            FORMAT_WITH_LAYOUT => {
                let layout = decode_layout(cursor)?.ok_or(WireError::Malformed("layout"))?;
                (Some(layout), cursor.u8()?)
            }
            format => (None, format),
        };
        if ![FORMAT, FORMAT_WITH_KEYSPACES, FORMAT_WITH_RINGS].contains(&format) {
            return Err(WireError::Malformed("topology format"));
        }
        let cluster = decode_text(cursor)?;
        let (id, epoch) = (ClusterId(cursor.u64()?), Epoch(cursor.u64()?));
        let contract = decode_contract(cursor)?;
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
        if format == FORMAT_WITH_KEYSPACES && keyspaces.all().is_empty() {
            return Err(WireError::Malformed("no keyspaces"));
        }
        let (keyspace_rings, prefix_move) = (Vec::new(), None);
        let mut topology = Topology {
            cluster,
            id,
            epoch,
            contract,
            members,
            table,
            keyspaces,
            keyspace_rings,
            prefix_move,
            layout,
            preferred,
            regions,
        };
        if format == FORMAT_WITH_RINGS {
            topology.decode_rings(cursor)?;
        }
        if let Some(policies) = policies {
            topology.keyspaces.decode_policies(policies)?;
        }
        match topology.has_shards() == has_shards {
            true => Ok(topology),
            false => Err(WireError::Malformed("topology format")),
        }
    }
}

/// Validates the names, the members (sorted by id) and the vnode count.
fn check(cluster: &str, members: &[Member], vnodes: u16) -> Result<(), TopologyError> {
    if !is_vnode_count(vnodes) {
        return Err(TopologyError::Vnodes(vnodes));
    }
    if members.len() > MEMBERS_MAX || !members.iter().any(|member| member.weight > 0) {
        return Err(TopologyError::Members(members.len()));
    }
    if let Some(two) = members.windows(2).find(|two| two[0].node == two[1].node) {
        return Err(TopologyError::DuplicateNode(two[0].node));
    }
    let texts = members.iter().flat_map(|one| [&*one.name, &*one.host, &*one.zone, &*one.region]);
    match texts.chain([cluster]).find(|text| text.len() > TEXT_SIZE_MAX) {
        Some(text) => Err(TopologyError::TextTooLong(text.to_owned())),
        None => Ok(()),
    }
}

/// Validates a placement, except for its epoch.
fn is_valid_placement(placement: &Placement, members: &[Member]) -> bool {
    let is_known = |node: &NodeId| members.binary_search_by_key(node, |member| member.node).is_ok();
    let is_list = |list: &[NodeId]| {
        let is_first = |(index, node): (usize, &NodeId)| !list[..index].contains(node);
        list.len() <= REPLICAS_MAX
            && list.iter().all(is_known)
            && list.iter().enumerate().all(is_first)
    };
    let is_moving = placement.stage != MigrationStage::Stable;
    !placement.replicas.is_empty()
        && is_list(&placement.replicas)
        && is_list(&placement.pending)
        && placement.pending.is_empty() != is_moving
}

/// Decodes a name, host or zone.
///
/// # Errors
/// The text is malformed or too long.
pub fn decode_text(cursor: &mut Cursor<'_>) -> Result<String, WireError> {
    let bytes = cursor.bytes()?;
    if bytes.len() > TEXT_SIZE_MAX {
        return Err(WireError::Malformed("length of a text"));
    }
    let text = std::str::from_utf8(bytes).map_err(|_| WireError::Malformed("text"))?;
    Ok(text.to_owned())
}

/// Appends a member.
pub fn encode_member(member: &Member, out: &mut impl WireWrite) {
    out.put_u16(member.node.0);
    out.put_bytes(member.name.as_bytes());
    out.put_bytes(member.host.as_bytes());
    out.put_u16(member.client_port);
    out.put_u16(member.peer_port);
    out.put_bytes(member.zone.as_bytes());
    match &*member.region {
        DEFAULT_REGION => out.put_u32(member.weight),
        region => {
            out.put_u32(member.weight | REGION_FOLLOWS);
            out.put_bytes(region.as_bytes());
        }
    }
}

/// Decodes a member.
///
/// # Errors
/// The input is malformed.
pub fn decode_member(cursor: &mut Cursor<'_>) -> Result<Member, WireError> {
    let (node, name, host) = (NodeId(cursor.u16()?), decode_text(cursor)?, decode_text(cursor)?);
    let (client_port, peer_port) = (cursor.u16()?, cursor.u16()?);
    let (zone, weight) = (decode_text(cursor)?, cursor.u32()?);
    let region = match weight & REGION_FOLLOWS {
        0 => DEFAULT_REGION.to_owned(),
        _ => decode_text(cursor)?,
    };
    Ok(Member {
        node,
        name,
        host,
        client_port,
        peer_port,
        zone,
        region,
        weight: weight & !REGION_FOLLOWS,
    })
}

fn encode_placement(placement: &Placement, out: &mut impl WireWrite) {
    out.put_u8(match placement.stage {
        MigrationStage::Stable => 0,
        MigrationStage::BothReadOld => 1,
        MigrationStage::BothReadNew => 2,
    });
    out.put_varint(placement.epoch.0);
    for list in [&placement.replicas, &placement.pending] {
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
        0 => MigrationStage::Stable,
        1 => MigrationStage::BothReadOld,
        2 => MigrationStage::BothReadNew,
        _ => return Err(WireError::Malformed("stage")),
    };
    let epoch = Epoch(cursor.varint()?);
    let placement =
        Placement { replicas: decode_nodes(cursor)?, pending: decode_nodes(cursor)?, stage, epoch };
    match epoch <= newest && is_valid_placement(&placement, members) {
        true => Ok(placement),
        false => Err(WireError::Malformed("placement")),
    }
}

fn decode_nodes(cursor: &mut Cursor<'_>) -> Result<Vec<NodeId>, WireError> {
    let count = cursor.varint()?;
    if count > REPLICAS_MAX as u64 {
        return Err(WireError::Malformed("replica count"));
    }
    (0..count).map(|_| Ok(NodeId(cursor.u16()?))).collect()
}

#[doc(hidden)]
#[deprecated(note = "renamed to `MigrationStage`")]
pub use self::MigrationStage as Stage;

#[cfg(test)]
mod tests;
