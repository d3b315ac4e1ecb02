//! Tracks the vnodes that may have missed writes. The state machine
//! ([`kvorum_anti_entropy::pending_sync`]) is behind one lock, because it is rarely updated;
//! requests read a lock-free flag per vnode.
//!
//! A replica may have a part of a transaction while it is unsettled, under repair,
//! [out of order](super::writer_changes), or without a link to another replica. A `READONLY`
//! connection's reads of several keys then go to their coordinator, which serves only once it has
//! the writes of its predecessor.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::Request;
use kvorum_anti_entropy::ownership::{Ownership, RemoteReplicas, VnodeQuorums};
use kvorum_anti_entropy::pending_sync::{Effect, PendingSync};
use kvorum_anti_entropy::recovery::{ABSENCE_TIMEOUT_MS, Recovery};
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_coordinator::admission::RequestTraits;
use kvorum_coordinator::contract_table::ContractTable;
use kvorum_coordinator::replica_set::Coordination;
use kvorum_coordinator::routing_table::RoutingTable;
use kvorum_peer::message::CHECK_BEHIND_STREAMS;
use kvorum_ring::keyspace_ring::first_vnode;
use kvorum_ring::slot::vnode_capacity;
use kvorum_ring::topology::{MigrationStage, Topology};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::block_in_place;
use kvorum_storage::node_state::NodeState;
use kvorum_storage::node_state::state_file::PartialRepair;

use super::Cluster;
use super::writer_changes::WriterChanges;

/// The pending-sync state machine and a per-vnode copy of its result.
#[derive(Debug)]
pub(crate) struct UnsettledVnodes {
    pending: Mutex<PendingSync>,
    vnodes: Box<[AtomicBool]>,
    is_under_repair: AtomicBool,
    has_interrupted_repair: AtomicBool,
    is_far_behind: AtomicBool,
    pub(crate) writers: WriterChanges,
}

/// Computes which vnodes this node stores, and with which peers.
pub(super) fn compute_ownership(
    routes: &RoutingTable,
    topology: &Topology,
    contracts: &ContractTable,
) -> Ownership {
    let (me, node) = (routes.me(), routes.node(routes.me()));
    let joins = |vnode: VnodeId| {
        let must_fill = topology.fills(vnode).iter().any(|fill| fill.node == node);
        must_fill.then_some((vnode, topology.placement(vnode).epoch.0))
    };
    let moves = |vnode: VnodeId| {
        let placement = topology.placement(vnode);
        (placement.stage == MigrationStage::BothReadOld).then_some((vnode, placement.epoch.0))
    };
    let vnodes = || (0..routes.vnodes()).map(VnodeId);
    let others = |vnode| {
        let others = routes.all_replicas(vnode).iter().filter(|&&peer| peer != me);
        (vnode, others.map(|&peer| routes.node(peer)).collect())
    };
    let held = vnodes().filter(|&vnode| routes.receives_writes(vnode, me));
    let keyspace_rings = held.clone().filter(|vnode| vnode.0 >= routes.main_vnodes());
    let keyspace_rings = keyspace_rings.map(|vnode| (vnode, contracts.strictest_at(vnode)));
    // A single copy is never stale, so it never waits for a peer.
    let is_strict = contracts.strictest().is_strict()
        || keyspace_rings.clone().any(|(vnode, quorum)| {
            quorum.is_strict() && quorum.n > 1 && !contracts.placement().is_idle(vnode)
        });
    let keyspace_rings =
        keyspace_rings.map(|(vnode, quorum)| (vnode, quorum.recovery_quorums())).collect();
    let per_region = held
        .clone()
        .map(|vnode| (vnode, routes.coordination(vnode)))
        .filter(|(_, how)| *how != Coordination::Global);
    let remote = RemoteReplicas {
        peers: routes
            .all_members()
            .filter(|&peer| routes.is_remote(peer))
            .map(|peer| (routes.node(peer), routes.region(peer)))
            .collect(),
        vnodes: per_region.map(|(vnode, how)| (vnode, how == Coordination::Everywhere)).collect(),
    };
    Ownership {
        created: BTreeSet::new(),
        joining: vnodes().filter_map(joins).collect(),
        moving: held.clone().filter_map(moves).collect(),
        non_serving: held.clone().filter(|&vnode| !routes.is_serving(vnode, me)).collect(),
        peers: routes
            .all_members()
            .filter(|&peer| peer != me)
            .map(|peer| routes.node(peer))
            .collect(),
        other_replicas: held.map(others).collect(),
        quorums: VnodeQuorums {
            main: contracts.strictest().recovery_quorums(),
            keyspace_rings,
            remote,
        },
        absence_timeout_ms: (!is_strict).then_some(ABSENCE_TIMEOUT_MS),
    }
}

impl UnsettledVnodes {
    /// Creates the state before startup. `absent` lists the peers known to be down when data may
    /// have been lost.
    pub(super) fn new(
        routes: &RoutingTable,
        topology: &Topology,
        contracts: &ContractTable,
        absent: BTreeSet<NodeId>,
    ) -> UnsettledVnodes {
        let Ownership {
            peers,
            other_replicas,
            quorums,
            absence_timeout_ms: timeout_ms,
            joining,
            non_serving,
            ..
        } = compute_ownership(routes, topology, contracts);
        let mut pending =
            PendingSync::new(peers, other_replicas, quorums, Recovery::new(timeout_ms, absent));
        pending.set_non_serving(joining, non_serving);
        let is_unsettled = |vnode| AtomicBool::new(pending.is_unsettled(VnodeId(vnode)));
        let capacity = vnode_capacity(routes.main_vnodes());
        UnsettledVnodes {
            vnodes: (0..capacity).map(is_unsettled).collect(),
            pending: Mutex::new(pending),
            is_under_repair: false.into(),
            has_interrupted_repair: false.into(),
            is_far_behind: false.into(),
            writers: WriterChanges::new(capacity),
        }
    }

    /// Whether `vnode` is waiting for a peer or needs an exchange.
    pub(crate) fn contains(&self, vnode: VnodeId) -> bool {
        self.vnodes[vnode.index()].load(Ordering::Acquire)
    }

    /// Whether one of the first `count` vnodes is.
    pub(crate) fn has_any_below(&self, count: u16) -> bool {
        self.vnodes[..count.into()].iter().any(|vnode| vnode.load(Ordering::Acquire))
    }

    /// See [`PendingSync::has_interrupted_repair`].
    pub(crate) fn has_interrupted_repair(&self) -> bool {
        self.has_interrupted_repair.load(Ordering::Acquire)
    }

    /// See [`PendingSync::is_far_behind`].
    pub(crate) fn is_far_behind(&self) -> bool {
        self.is_far_behind.load(Ordering::Acquire)
    }

    /// Whether either holds, so that each request's keys decide on its admission.
    pub(crate) fn may_have_parts(&self) -> bool {
        self.has_interrupted_repair() || self.is_far_behind()
    }

    /// Feeds the state machine a change that `begins` a repair or not, and records that before the
    /// change is committed.
    pub(crate) fn on_change(
        &self,
        state: &NodeState,
        begins: impl FnOnce(&mut PendingSync) -> bool,
    ) {
        if self.is_under_repair.load(Ordering::Acquire) && begins(&mut self.pending.lock()) {
            // A failure is retried on the next tick.
            let _ = block_in_place(|| state.record_partial_repair(|| self.partial_repair()));
        }
    }

    /// What the next process would have to know.
    pub(crate) fn partial_repair(&self) -> PartialRepair {
        self.read(|pending| PartialRepair {
            is_local: pending.is_partly_repaired(),
            is_remote: pending.has_remote_parts(),
        })
    }

    /// Runs `read` under the lock. It must not take any other lock.
    pub(crate) fn read<T>(&self, read: impl FnOnce(&PendingSync) -> T) -> T {
        read(&self.pending.lock())
    }
}

impl Cluster {
    /// Feeds the state machine an event that can change the flags of `vnodes` only. The caller
    /// applies the returned effects.
    pub(crate) fn update_pending_sync(
        &self,
        vnodes: Range<u16>,
        update: impl FnOnce(&mut PendingSync, &mut Vec<Effect>),
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut pending = self.unsettled.pending.lock();
        update(&mut pending, &mut effects);
        for vnode in vnodes.map(VnodeId) {
            let is_unsettled = pending.is_unsettled(vnode);
            self.unsettled.vnodes[vnode.index()].store(is_unsettled, Ordering::Release);
        }
        self.unsettled.is_under_repair.store(pending.is_under_repair(), Ordering::Release);
        self.unsettled
            .has_interrupted_repair
            .store(pending.has_interrupted_repair(), Ordering::Release);
        self.unsettled.is_far_behind.store(pending.is_far_behind(), Ordering::Release);
        self.metrics.recovering_vnodes.set(pending.recovery().recovering().count() as u64);
        effects
    }

    /// The properties by which a client's request is routed.
    #[inline]
    pub(crate) fn routing_traits(&self, request: &Request<'_>) -> RequestTraits<impl Fn() -> bool> {
        RequestTraits {
            readonly: request.readonly && !self.may_see_part(request),
            ..request.traits()
        }
    }

    /// Whether a read at this replica could see a part of a transaction.
    fn may_see_part(&self, request: &Request<'_>) -> bool {
        let second = request.key_indexes().nth(1);
        second.is_some_and(|second| self.may_miss_txns(self.vnode_of(request.args[second])))
    }

    /// Whether another replica of `vnode` may have transactions that no stream brings here in order.
    fn may_miss_txns(&self, vnode: VnodeId) -> bool {
        let unsettled = &self.unsettled;
        unsettled.is_under_repair.load(Ordering::Acquire)
            || unsettled.writers.is_out_of_order()
            || self.may_miss_writes(vnode)
    }

    /// Whether another replica of `vnode` may have writes that no stream brings here.
    pub(crate) fn may_miss_writes(&self, vnode: VnodeId) -> bool {
        self.unsettled.contains(vnode) || self.has_unlinked_replica(vnode)
    }

    /// Whether a replica in this node's quorums has no link to it, although others may hear it.
    pub(crate) fn may_have_second_coordinator(&self, vnode: VnodeId) -> bool {
        let mut replicas = self.routes.replicas(vnode).iter();
        replicas.any(|&it| !self.routes.reachability(it).is_linked() && !self.is_confirmed_dead(it))
    }

    /// Whether a replica of `vnode` has no link to this node. It may still coordinate for the others,
    /// and then only their exchanges bring its writes.
    pub(crate) fn has_unlinked_replica(&self, vnode: VnodeId) -> bool {
        self.routes.keepers(vnode).any(|member| !self.routes.reachability(member).is_linked())
    }

    /// The flags of a quorum round's checks in `vnode`. Only a coordinator runs transactions, and no
    /// stream helps one that is far behind.
    pub(crate) fn check_flags(&self, vnode: VnodeId) -> u8 {
        let must_order = self.routes.route(vnode).coordinator == Some(self.routes.me())
            && self.may_miss_txns(vnode)
            && !self.unsettled.is_far_behind();
        u8::from(must_order) * CHECK_BEHIND_STREAMS
    }

    /// Records that a write of `peer` to `vnode` is about to be merged.
    #[inline]
    pub(crate) fn on_replicated_write(&self, peer: MemberIndex, vnode: VnodeId) {
        let routes = &self.routes;
        // With `HOME any`, the regions take turns all the time.
        if vnode.0 >= routes.vnodes() || routes.is_remote(peer) && routes.is_home_any(vnode) {
            return;
        }
        self.unsettled.writers.on_write(self.writer_group(vnode), peer);
    }

    /// The first of the vnodes that have the same coordinator as `vnode`.
    #[inline]
    pub(crate) fn writer_group(&self, vnode: VnodeId) -> VnodeId {
        let first = || VnodeId(first_vnode(self.key_placement().ring_at(vnode)));
        if self.is_together_at(vnode) { first() } else { vnode }
    }

    /// The number of vnodes that need an exchange before this node can serve them alone.
    pub fn vnodes_unsettled(&self) -> usize {
        self.unsettled_vnodes().count()
    }

    /// The vnodes that [`Cluster::vnodes_unsettled`] counts.
    pub fn unsettled_vnodes(&self) -> impl Iterator<Item = VnodeId> {
        let me = self.routes.me();
        let serves = move |vnode: &VnodeId| self.routes.is_serving(*vnode, me);
        self.replica_vnodes().filter(serves).filter(|&vnode| self.unsettled.contains(vnode))
    }

    /// The number of local vnodes that are not quorum-eligible yet.
    pub fn vnodes_recovering(&self) -> usize {
        self.unsettled.read(|pending| pending.recovery().recovering().count())
    }
}
