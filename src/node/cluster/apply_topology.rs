//! Validates a new topology and applies it to the cluster view.
//!
//! [`crate::topology::apply`] calls these methods and updates the other components.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::engine::Engine;
use kvorum_anti_entropy::ownership::Ownership;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::limits::REPLICAS_MAX;
use kvorum_ring::topology::{Epoch, MigrationStage, Placement, Topology};

use super::Cluster;
use super::unsettled::compute_ownership;

/// How long to wait for a reply before requesting a newer topology from another peer.
const REQUEST_RETRY_MS: u64 = 500;

/// Why a topology was not applied. Nothing was changed.
#[derive(Debug)]
pub enum ApplyTopologyError {
    /// It belongs to another cluster, or has a different number of vnodes.
    Foreign,
    /// It is not newer than the current topology, which has this epoch.
    Stale(Epoch),
    /// It does not list this node, which is no longer quorum-eligible.
    Removed,
    /// The old and new replicas of a moving vnode together exceed what a write quorum can track.
    TooManyReplicas,
    /// It could not be persisted.
    Persist(io::Error),
}

impl fmt::Display for ApplyTopologyError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ApplyTopologyError::Foreign => f.write_str("the topology belongs to another cluster"),
            ApplyTopologyError::Stale(epoch) => {
                write!(f, "the topology is not newer than this node's, which has epoch {}", epoch.0)
            }
            ApplyTopologyError::Removed => f.write_str("the topology does not list this node"),
            ApplyTopologyError::TooManyReplicas => {
                write!(f, "the topology moves a vnode between more than {REPLICAS_MAX} nodes")
            }
            ApplyTopologyError::Persist(why) => write!(f, "cannot persist the topology: {why}"),
        }
    }
}

impl std::error::Error for ApplyTopologyError {}

fn is_within_replica_limit(placement: &Placement) -> bool {
    let new = placement.pending.iter().filter(|node| !placement.replicas.contains(node));
    placement.replicas.len() + new.count() <= REPLICAS_MAX
}

/// The peer address of each member.
pub(crate) fn peer_addresses(topology: &Topology) -> BTreeMap<NodeId, String> {
    let members = topology.members().iter();
    members.map(|member| (member.node, member.endpoints().for_peers().to_string())).collect()
}

impl Cluster {
    /// Checks whether `topology` can be applied.
    ///
    /// # Errors
    /// The reason why it cannot.
    pub(crate) fn check_topology(&self, topology: &Topology) -> Result<(), ApplyTopologyError> {
        let own = self.topology();
        if (topology.id(), topology.main_vnodes()) != (own.id(), own.main_vnodes()) {
            return Err(ApplyTopologyError::Foreign);
        }
        if topology.epoch() <= own.epoch() {
            return Err(ApplyTopologyError::Stale(own.epoch()));
        }
        if topology.member(self.id).is_none() {
            return Err(ApplyTopologyError::Removed);
        }
        let mut vnodes = (0..topology.vnodes()).map(VnodeId);
        if vnodes.any(|vnode| !is_within_replica_limit(topology.placement(vnode))) {
            return Err(ApplyTopologyError::TooManyReplicas);
        }
        Ok(())
    }

    /// Whether to request the topology now from a peer that has `epoch`. Rate-limited.
    pub(crate) fn should_request_topology(&self, epoch: Epoch) -> bool {
        if epoch <= self.topology().epoch() || self.config_check.is_removed() {
            return false;
        }
        let (now, requested_at) =
            (self.monotonic_now().0, self.topology_requested_at.load(Ordering::Acquire));
        let is_due = requested_at == 0 || now.saturating_sub(requested_at) >= REQUEST_RETRY_MS;
        is_due
            && self
                .topology_requested_at
                .compare_exchange(requested_at, now.max(1), Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
    }

    /// The vnodes that this node serves in `topology` but has not received under the current one.
    pub(crate) fn missing_vnodes(&self, topology: &Topology) -> BTreeSet<VnodeId> {
        let me = self.routes.me();
        let serves = |vnode: &VnodeId| {
            let placement = topology.placement(*vnode);
            let replicas = if placement.stage == MigrationStage::BothReadNew {
                &placement.pending
            } else {
                &placement.replicas
            };
            topology.quorum_groups(*vnode, replicas).concat().contains(&self.id)
        };
        let vnodes = (0..topology.vnodes()).map(VnodeId).filter(serves);
        vnodes.filter(|&vnode| !self.routes.receives_writes(vnode, me)).collect()
    }

    /// Vnodes that are new in `topology` and cannot have been written to yet.
    pub(crate) fn fresh_vnodes(&self, topology: &Topology) -> BTreeSet<VnodeId> {
        let unused =
            topology.keyspace_rings().iter().filter(|ring| !topology.keyspaces().uses(**ring));
        let vnodes = unused.flat_map(|ring| ring.vnodes());
        vnodes.filter(|&vnode| vnode >= self.routes.vnodes()).map(VnodeId).collect()
    }

    /// The vnodes assigned to this node now but not in `topology`.
    pub(crate) fn released_vnodes(&self, topology: &Topology) -> Vec<VnodeId> {
        self.assigned_vnodes().filter(|vnode| !topology.placement(*vnode).names(self.id)).collect()
    }

    /// The vnodes of which this node is a non-serving replica, and whose serving replicas have all
    /// of its data.
    pub(crate) fn droppable_vnodes(&self) -> Vec<VnodeId> {
        let me = self.routes.me();
        let non_serving = self.replica_vnodes().filter(|&vnode| !self.routes.is_serving(vnode, me));
        self.unsettled
            .read(|pending| non_serving.filter(|&vnode| pending.can_drop(vnode)).collect())
    }

    /// The number of vnodes that this node still has to receive from their replicas.
    pub fn vnodes_to_transfer(&self) -> usize {
        self.unsettled.read(PendingSync::vnodes_to_copy)
    }

    /// The vnodes that this node has received: each with its source and the epoch of its placement.
    pub(crate) fn transferred_vnodes(&self) -> Vec<(VnodeId, NodeId, Epoch)> {
        self.unsettled.read(|pending| {
            pending.copied().map(|(vnode, from, epoch)| (vnode, from, Epoch(epoch))).collect()
        })
    }

    /// The peers that `topology` no longer lists.
    pub(crate) fn departing_peers(&self, topology: &Topology) -> Vec<MemberIndex> {
        let stays = |peer: &MemberIndex| topology.member(self.routes.node(*peer)).is_some();
        self.peers().filter(|peer| !stays(peer)).collect()
    }

    /// Applies a [checked](Cluster::check_topology) `topology`. Nothing may still be in flight to
    /// [departing peers](Cluster::departing_peers).
    pub(crate) fn apply_topology(&self, topology: Topology) {
        for peer in self.departing_peers(&topology) {
            self.config_check.forget(peer);
            self.members.forget(peer);
            self.handover.forget(peer);
        }
        self.routes.apply_topology(&topology);
        self.active_contracts.apply_topology(&topology);
        self.members.set(&self.routes, self.monotonic_now());
        {
            // A member's new address may have been discovered while the topology was persisted.
            let mut own = self.topology.write();
            *own = Arc::new(topology.with_addresses_of(own.members()));
        }
        self.clear_behind();
    }

    /// Gives the store the members, and marks the vnodes of which this node is the only replica.
    /// Their writes are not replicated.
    pub(crate) fn mark_only_replicas(&self, engine: &Engine) {
        let peers = self.peers().map(|peer| self.routes.node(peer));
        engine.store.set_members([self.id].into_iter().chain(peers).collect());
        engine.store.set_single_node(self.routes.members() == 1);
        for vnode in engine.vnodes() {
            engine.store.set_only_replica(vnode, self.routes.is_only_replica(vnode));
        }
    }

    /// The vnodes that this node now stores, and their other replicas.
    pub(crate) fn ownership(&self) -> Ownership {
        compute_ownership(&self.routes, &self.topology(), &self.active_contracts.contracts)
    }
}
