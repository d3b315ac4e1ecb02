//! Who is there, who holds what, and what all agree on.
//!
//! Nothing here touches a link or a key. What follows elsewhere from what is believed of a member, whoever
//! told of it carries out.

pub mod adoption;
pub(super) mod agreement;
pub mod announced;
pub(super) mod bound;
pub(super) mod fences;
pub(super) mod greeting;
pub(super) mod handover;
mod layout;
pub mod members;
pub(super) mod terms;
pub(super) mod unsettled;
pub(super) mod whereabouts;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use parking_lot::{Mutex, RwLock};

use crate::base::hash::HashSeed;
use crate::base::id::{NodeId, Slot, VnodeId};
use crate::coordinator::route::Reach;
use crate::coordinator::routes::Routes;
use crate::metrics::counters::Metrics;
use crate::peer::keyring::Keyring;
use crate::peer::options::Secret;
use crate::ring::database::{home_of, name_of};
use crate::ring::layout::Layout;
use crate::ring::slot::slot_of;
use crate::ring::topology::Topology;
use crate::storage::life::Life;

use super::Options;
use super::task::batch::PeerIndex;

use agreement::Agreement;
use announced::Announced;
use bound::Bonds;
use fences::Fences;
use handover::Handovers;
use layout::LayoutState;
use members::Members;
use unsettled::Unsettled;
use whereabouts::{Moves, moved_on, own_place};

/// The members as this node knows them, itself among them.
#[derive(Debug)]
pub struct Cluster {
    id: NodeId,
    /// The latest document that this node knows.
    topology: RwLock<Arc<Topology>>,
    /// When a peer was last asked for a later one.
    sought: AtomicU64,
    pub(super) routes: Routes,
    bonds: Bonds,
    /// Whether this node lets one coordinate all vnodes.
    pub(super) joins: bool,
    layout_state: LayoutState,
    /// The one in use first.
    pub(super) secrets: Vec<Secret>,
    /// What authenticates peers.
    pub keyring: Arc<Keyring>,
    /// By which keys are placed.
    seed: HashSeed,
    pub(super) agreement: Agreement,
    announced: Announced,
    moves: Moves,
    members: Members,
    handovers: Handovers,
    fences: Fences,
    pub(super) unsettled: Unsettled,
    /// Whom this node waits for before it decides about the topology again.
    pub(super) awaited: Mutex<BTreeSet<NodeId>>,
    metrics: Arc<Metrics>,
}

impl Cluster {
    /// Of a node that lives `life` and has heard nobody yet.
    pub(super) fn new(options: &Options, life: &Life, metrics: &Arc<Metrics>) -> Cluster {
        let (id, moved) = (options.node, &options.moved);
        let topology = Arc::new(moved_on(options.topology.clone(), id, moved));
        let clients_at = options.clients_at.clone().or_else(|| own_place(id, moved));
        let routes = Routes::new(&topology, id);
        // A node alone has no choice.
        let joins = options.layout == Layout::Together || routes.members() == 1;
        routes.set_joins(routes.me(), joins);
        let bonds = Bonds::new(&topology, options.contract, options.contract_also);
        let apart = life.absences().apart;
        let nodes: Vec<NodeId> = routes.every().map(|peer| routes.node(peer)).collect();
        Cluster {
            id,
            joins,
            layout_state: LayoutState::new(options.layout, life.is_together_required()),
            secrets: options.secrets.clone(),
            keyring: options.keyring.clone(),
            seed: life.seed(),
            agreement: Agreement::new(nodes.len()),
            announced: Announced::new(id, clients_at),
            moves: Moves::new(moved.clone()),
            members: Members::new(id, &nodes, super::now()),
            handovers: Handovers::new(),
            fences: Fences::new(topology.epoch()),
            unsettled: Unsettled::new(&routes, &topology, &bonds.contracts, apart),
            bonds,
            awaited: Mutex::default(),
            metrics: metrics.clone(),
            routes,
            topology: RwLock::new(topology),
            sought: AtomicU64::new(0),
        }
    }

    /// This node.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Members, vnodes and who holds them.
    pub fn topology(&self) -> Arc<Topology> {
        self.topology.read().clone()
    }

    /// What is believed of a member.
    pub fn reach(&self, node: NodeId) -> Reach {
        self.routes.index(node).map_or(Reach::Down, |peer| self.routes.reach(peer))
    }

    /// Who runs a request for a key of a slot now, by its own name or its stored one; `None`: nobody can.
    pub fn runs(&self, key: &[u8], slot: Slot, writes: bool) -> Option<NodeId> {
        let side = self.homes().ring_of(name_of(key));
        let vnode = side.map_or_else(|| self.vnode_at(key, slot), |side| side.vnode_at(slot));
        self.admission(self.quorum_of(key)).runner(vnode, writes).map(|peer| self.routes.node(peer))
    }

    /// Who coordinates a vnode now; `None`: nobody can.
    pub fn coordinator(&self, vnode: VnodeId) -> Option<NodeId> {
        self.routes.standing(vnode).coordinator.map(|peer| self.routes.node(peer))
    }

    /// Another number whenever anything may have changed of who holds what, coordinates it or is there.
    pub fn version(&self) -> u64 {
        self.routes.version() + self.moves.count()
    }

    /// Who coordinates now: one node all vnodes, or each some.
    pub fn layout(&self) -> Layout {
        if self.routes.is_together() { Layout::Together } else { Layout::Spread }
    }

    /// Who holds a vnode, in the order in which they would coordinate it.
    pub fn order(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> + '_ {
        self.routes.order(vnode).iter().map(|&peer| self.routes.node(peer))
    }

    /// The vnode of a key, by the name that it is stored under.
    pub fn vnode_of(&self, key: &[u8]) -> VnodeId {
        self.vnode_at(key, slot_of(key))
    }

    /// The same where its slot is known.
    #[inline]
    pub fn vnode_at(&self, key: &[u8], slot: Slot) -> VnodeId {
        home_of(key, slot, self.routes.main_vnodes())
    }

    /// Whether one node coordinates all keys of a vnode's ring, so that any of them may be changed together.
    pub(super) fn is_together_at(&self, vnode: VnodeId) -> bool {
        match self.homes().ring_at(vnode) {
            Some(side) => side.layout() == Layout::Together,
            None => self.routes.is_together(),
        }
    }

    /// The vnodes of all rings.
    pub(super) fn vnodes(&self) -> impl Iterator<Item = VnodeId> + use<> {
        (0..self.routes.vnodes()).map(VnodeId)
    }

    /// Those in which there may be keys.
    pub(super) fn used_vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let homes = self.homes();
        self.vnodes().filter(|&vnode| !homes.is_idle(vnode))
    }

    /// All peers.
    pub(super) fn others(&self) -> impl Iterator<Item = PeerIndex> + use<> {
        let me = self.routes.me();
        self.routes.every().filter(move |&peer| peer != me)
    }

    /// The vnodes that this node holds.
    pub(super) fn held_vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let me = self.routes.me();
        self.vnodes().filter(move |&v| self.routes.holds(v, me))
    }

    /// Vnodes that this node has, or is to have.
    pub(super) fn kept_vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let me = self.routes.me();
        self.vnodes().filter(move |&v| self.routes.keeps(v, me))
    }

    /// Vnodes that both this node and `peer` hold.
    pub(super) fn shared_vnodes(&self, peer: PeerIndex) -> impl Iterator<Item = VnodeId> + '_ {
        self.held_vnodes().filter(move |&vnode| self.routes.holds(vnode, peer))
    }
}
