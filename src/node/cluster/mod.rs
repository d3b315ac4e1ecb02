//! The node's view of the cluster: members, vnode placement, routing and shared configuration.
//!
//! Nothing here touches a link or a key. When a member's state changes, the caller that reported
//! the event applies the consequences to the other components.

pub(super) mod active_contracts;
pub(super) mod address_discovery;
pub mod advertised_address;
pub mod apply_topology;
pub(super) mod capabilities;
pub(super) mod config_check;
pub mod config_fingerprint;
pub mod disk_state;
pub(super) mod epoch_fence;
pub(super) mod handover;
pub(super) mod handshake;
mod history_check;
pub(super) mod keyspace_summary;
mod layout;
pub mod members;
mod regions;
pub(super) mod time;
pub(super) mod unsettled;
pub(super) mod writer_changes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::common::clock;
use crate::common::options::Options;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::{MemberIndex, NodeId, Slot, VnodeId};
use kvorum_command::spec::keyspec::KeyPositions;
use kvorum_coordinator::reachability::Reachability;
use kvorum_coordinator::routing_table::RoutingTable;
use kvorum_metrics::counters::Metrics;
use kvorum_peer::encryption::LinkEncryption;
use kvorum_peer::keyring::Keyring;
use kvorum_peer::options::ClusterSecret;
use kvorum_ring::database::{name_of, vnode_of_key};
use kvorum_ring::layout::Layout;
use kvorum_ring::slot::slot_of;
use kvorum_ring::topology::Topology;
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_storage::node_state::NodeState;

use active_contracts::ActiveContracts;
use address_discovery::{AddressChanges, apply_address_changes, own_client_address};
use advertised_address::AdvertisedAddresses;
use config_check::ConfigCheck;
use disk_state::SharedDiskState;
use epoch_fence::EpochFences;
use handover::HandoverState;
use history_check::HistoryCheck;
use layout::LayoutState;
use members::MemberTable;
use time::TimeState;
use unsettled::UnsettledVnodes;

use super::common::{LocatedKey, ResolvedCommand};

/// The members, including this node, and what is known about them.
#[derive(Debug)]
pub struct Cluster {
    id: NodeId,
    /// The latest topology that this node has applied.
    topology: RwLock<Arc<Topology>>,
    /// When a newer topology was last requested from a peer.
    topology_requested_at: AtomicU64,
    pub(super) routes: RoutingTable,
    /// How often a group of level `linear` has changed its leader.
    pub(super) leader_changes: AtomicU64,
    active_contracts: ActiveContracts,
    /// Whether this node allows a single coordinator for all vnodes.
    pub(super) allows_together: bool,
    layout_state: LayoutState,
    /// The cluster secrets, the active one first.
    pub(super) secrets: Vec<ClusterSecret>,
    /// Keys for peer authentication.
    pub keyring: Arc<Keyring>,
    /// Whether and how the links to peers are encrypted.
    pub encryption: Arc<LinkEncryption>,
    /// The seed of key hashes.
    seed: HashSeed,
    pub(super) config_check: ConfigCheck,
    /// Whether this node yields to others because it is full at a lower `maxmemory` than theirs.
    pub(super) is_undersized: AtomicBool,
    /// Whether it yields because others reach a member that it does not.
    pub(crate) has_cut_link: AtomicBool,
    /// Whether this node has started, and has yet to build its search indexes. It then coordinates
    /// only what no other node can.
    pub(super) is_building_indexes: AtomicBool,
    /// Whether it has lately restored so many values that others should coordinate.
    pub(crate) has_much_damage: AtomicBool,
    /// Whether it is about to drop unreadable keys, and to recover their vnodes.
    pub(super) is_dropping_keys: AtomicBool,
    /// Whether no heartbeat has lately passed between it and any member, so that it may be replaced.
    pub(super) is_isolated: AtomicBool,
    pub(super) histories: HistoryCheck,
    /// Whether the disks of this node and its peers answer in time.
    pub disk: SharedDiskState,
    advertised: AdvertisedAddresses,
    address_changes: AddressChanges,
    members: MemberTable,
    pub(super) time: TimeState,
    handover: HandoverState,
    fences: EpochFences,
    pub(super) unsettled: UnsettledVnodes,
    /// The members that this node must sync with before it votes in the metadata group again.
    pub(super) meta_awaited: Mutex<BTreeSet<NodeId>>,
    metrics: Arc<Metrics>,
}

impl Cluster {
    /// Creates the view of a node that has had no contact with a peer yet.
    pub(super) fn new(
        options: &Options,
        node_state: &Arc<NodeState>,
        metrics: &Arc<Metrics>,
    ) -> Cluster {
        let (id, moved) = (options.node, &options.moved_members);
        let topology = Arc::new(apply_address_changes(options.topology.clone(), id, moved));
        let client_address =
            options.client_address.clone().or_else(|| own_client_address(id, moved));
        let routes = RoutingTable::new(&topology, id);
        // A single node is always `together`.
        let allows_together = options.layout == Layout::Together || routes.members() == 1;
        routes.set_allows_together(routes.me(), allows_together);
        let active_contracts =
            ActiveContracts::new(&topology, options.contract, options.transition_contract);
        let apart = node_state.absent_peers().unreachable;
        let nodes: Vec<NodeId> = routes.all_members().map(|peer| routes.node(peer)).collect();
        Cluster {
            id,
            allows_together,
            layout_state: LayoutState::new(options.layout, node_state.is_together_required()),
            secrets: options.secrets.clone(),
            keyring: options.keyring.clone(),
            encryption: options.encryption.clone(),
            seed: node_state.seed(),
            config_check: ConfigCheck::new(nodes.len()),
            is_undersized: AtomicBool::new(false),
            has_cut_link: AtomicBool::new(false),
            is_building_indexes: AtomicBool::new(false),
            has_much_damage: AtomicBool::new(false),
            is_dropping_keys: AtomicBool::new(false),
            is_isolated: AtomicBool::new(false),
            histories: HistoryCheck::new(node_state, id, &nodes),
            disk: SharedDiskState::default(),
            advertised: AdvertisedAddresses::new(id, client_address),
            address_changes: AddressChanges::new(moved.clone()),
            members: MemberTable::new(&routes, clock::wall()),
            time: TimeState::new(),
            handover: HandoverState::new(),
            fences: EpochFences::new(topology.epoch()),
            unsettled: UnsettledVnodes::new(&routes, &topology, &active_contracts.contracts, apart),
            active_contracts,
            meta_awaited: Mutex::default(),
            metrics: metrics.clone(),
            routes,
            topology: RwLock::new(topology),
            topology_requested_at: AtomicU64::new(0),
            leader_changes: AtomicU64::new(0),
        }
    }

    /// This node's id.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// The current topology: members, vnodes and their replicas.
    pub fn topology(&self) -> Arc<Topology> {
        self.topology.read().clone()
    }

    /// The reachability of a member in the routing table.
    pub fn reachability(&self, node: NodeId) -> Reachability {
        self.routes.index(node).map_or(Reachability::Down, |peer| self.routes.reachability(peer))
    }

    /// The node that would now execute a request for `key` (client or stored name) in `slot`;
    /// `None` if no node can.
    pub fn executing_node(&self, key: &[u8], slot: Slot, writes: bool) -> Option<NodeId> {
        let ring = self.key_placement().ring_of(name_of(key));
        let vnode = ring.map_or_else(|| self.vnode_at(key, slot), |ring| ring.vnode_at(slot));
        self.admission(self.quorum_of(key))
            .executing_node(vnode, writes)
            .or_else(|| self.routes.expected_coordinator(vnode))
            .map(|peer| self.routes.node(peer))
    }

    /// The current coordinator of `vnode`; `None` if no replica can coordinate.
    pub fn coordinator(&self, vnode: VnodeId) -> Option<NodeId> {
        self.routes.expected_coordinator(vnode).map(|peer| self.routes.node(peer))
    }

    /// The node that coordinates the whole main ring, if that is `together` and has no leader.
    pub fn sole_coordinator(&self) -> Option<NodeId> {
        let has_one = self.layout() == Layout::Together && !self.is_default_linear();
        self.coordinator(VnodeId(0)).filter(|_| has_one)
    }

    /// A number that changes whenever placement, coordinators, reachability or addresses may have
    /// changed.
    pub fn version(&self) -> u64 {
        self.routes.version()
            + self.address_changes.count()
            + self.leader_changes.load(Ordering::Acquire)
    }

    /// The layout in effect: one coordinator for all vnodes, or spread over the members.
    pub fn layout(&self) -> Layout {
        if self.routes.is_together() { Layout::Together } else { Layout::Spread }
    }

    /// The replicas of `vnode`, in coordinator preference order.
    pub fn preference_list(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.routes.order(vnode).iter().map(|&peer| self.routes.node(peer))
    }

    /// The vnode of a key, by its stored name.
    pub(crate) fn vnode_of(&self, key: &[u8]) -> VnodeId {
        self.vnode_at(key, slot_of(key))
    }

    /// The vnode of a key whose slot is already known.
    #[inline]
    pub(crate) fn vnode_at(&self, key: &[u8], slot: Slot) -> VnodeId {
        vnode_of_key(key, slot, self.routes.main_vnodes())
    }

    /// Locates a key, whose slot may be known.
    #[inline]
    pub(crate) fn locate<'a>(&self, key: &'a [u8], slot: Option<Slot>) -> LocatedKey<'a> {
        let slot = slot.unwrap_or_else(|| slot_of(key));
        LocatedKey { key, slot, vnode: self.vnode_at(key, slot) }
    }

    /// Appends the keys that a command names.
    pub(crate) fn locate_keys<'a>(
        &self,
        command: &ResolvedCommand<'a>,
        keys: &mut Vec<LocatedKey<'a>>,
    ) {
        let ResolvedCommand { spec, args, slot } = *command;
        if spec.has_one_key(args) {
            return keys.push(self.locate(args[1], slot));
        }
        for at in spec.key_positions(args).unwrap_or(KeyPositions::NONE) {
            keys.push(self.locate(args[at], slot.filter(|_| at == 1)));
        }
    }

    /// Whether one node coordinates the whole ring of `vnode`, so that any of its keys can be
    /// changed atomically.
    pub(super) fn is_together_at(&self, vnode: VnodeId) -> bool {
        match self.key_placement().ring_at(vnode) {
            Some(ring) => ring.layout() == Layout::Together,
            None => self.routes.is_together(),
        }
    }

    /// Whether the ring of the key with this client-visible name is in layout `spread`.
    pub fn is_spread(&self, name: &[u8]) -> bool {
        let ring = self.key_placement().ring_of(name);
        ring.map_or(!self.routes.is_together(), |ring| ring.layout() == Layout::Spread)
    }

    /// The vnodes of all rings.
    pub(super) fn vnodes(&self) -> impl Iterator<Item = VnodeId> + use<> {
        (0..self.routes.vnodes()).map(VnodeId)
    }

    /// The vnodes that may contain keys.
    pub(super) fn used_vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let key_placement = self.key_placement();
        self.vnodes().filter(|&vnode| !key_placement.is_idle(vnode))
    }

    /// All members except this node.
    pub(super) fn peers(&self) -> impl Iterator<Item = MemberIndex> + use<> {
        let me = self.routes.me();
        self.routes.all_members().filter(move |&peer| peer != me)
    }

    /// The vnodes of which this node is a replica.
    pub(super) fn replica_vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let me = self.routes.me();
        self.vnodes().filter(move |&v| self.routes.receives_writes(v, me))
    }

    /// The vnodes that this node stores or is about to receive.
    pub(super) fn assigned_vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let me = self.routes.me();
        self.vnodes().filter(move |&v| self.routes.has_full_copy(v, me))
    }

    /// The vnodes of which both this node and `peer` are replicas.
    pub(super) fn shared_vnodes(&self, peer: MemberIndex) -> impl Iterator<Item = VnodeId> + '_ {
        self.replica_vnodes().filter(move |&vnode| self.routes.receives_writes(vnode, peer))
    }
}
