//! Tracks what this node can prove about its copies, and decides by that whether they may serve
//! ([`Cluster::can_serve`]). The state machine ([`kvorum_anti_entropy::pending_sync`]) is behind
//! one lock, because it is rarely updated; requests read a lock-free byte per vnode.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};

use crate::common::Request;
use kvorum_anti_entropy::ownership::{Ownership, RemoteReplicas, VnodeQuorums};
use kvorum_anti_entropy::pending_sync::{Effect, PendingSync};
use kvorum_anti_entropy::recovery::{ABSENCE_TIMEOUT_MS, Recovery};
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_coordinator::admission::RequestTraits;
use kvorum_coordinator::contract_table::ContractTable;
use kvorum_coordinator::proofs::Proofs;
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
    /// The [`Proofs`] that follow from it.
    vnodes: Box<[AtomicU8]>,
    /// Those of them that all vnodes share.
    common: AtomicU8,
    is_under_repair: AtomicBool,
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

fn common_proofs(pending: &PendingSync) -> Proofs {
    Proofs::NONE
        .and_if(!pending.has_interrupted_repair(), Proofs::ALL_REPAIRED)
        .and_if(!pending.is_far_behind(), Proofs::ALL_CAUGHT_UP)
}

fn vnode_proofs(pending: &PendingSync, vnode: VnodeId, common: Proofs) -> Proofs {
    let is_settled = !pending.is_unsettled(vnode);
    let is_repaired = common.covers(Proofs::ALL_REPAIRED) || !pending.is_repair_interrupted(vnode);
    common
        .and_if(is_settled, Proofs::SETTLED)
        .and_if(is_repaired, Proofs::REPAIRED)
        .and_if(is_settled || common.covers(Proofs::ALL_CAUGHT_UP), Proofs::CAUGHT_UP)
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
        let common = common_proofs(&pending);
        let proofs = |vnode| vnode_proofs(&pending, VnodeId(vnode), common).to_bits().into();
        let capacity = vnode_capacity(routes.main_vnodes());
        UnsettledVnodes {
            vnodes: (0..capacity).map(proofs).collect(),
            common: common.to_bits().into(),
            pending: Mutex::new(pending),
            is_under_repair: false.into(),
            writers: WriterChanges::new(capacity),
        }
    }

    /// The proofs that hold for all vnodes alike.
    pub(crate) fn common_proofs(&self) -> Proofs {
        Proofs::from_bits(self.common.load(Ordering::Acquire))
    }

    /// Whether this node may have a part of a transaction until its repair is done.
    pub(crate) fn may_have_parts(&self) -> bool {
        !self.common_proofs().covers(Proofs::ALL_REPAIRED.and(Proofs::ALL_CAUGHT_UP))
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
    /// Feeds the state machine an event that can settle or unsettle only `vnodes`. The caller
    /// applies the returned effects.
    pub(crate) fn update_pending_sync(
        &self,
        vnodes: Range<u16>,
        update: impl FnOnce(&mut PendingSync, &mut Vec<Effect>),
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut pending = self.unsettled.pending.lock();
        update(&mut pending, &mut effects);
        let (unsettled, common) = (&self.unsettled, common_proofs(&pending));
        // While a repair is interrupted, any event may complete a vnode.
        let is_local = common == unsettled.common_proofs() && common.covers(Proofs::ALL_REPAIRED);
        for vnode in if is_local { vnodes } else { 0..unsettled.vnodes.len() as u16 } {
            let proofs = vnode_proofs(&pending, VnodeId(vnode), common);
            unsettled.vnodes[usize::from(vnode)].store(proofs.to_bits(), Ordering::Release);
        }
        unsettled.common.store(common.to_bits(), Ordering::Release);
        unsettled.is_under_repair.store(pending.is_under_repair(), Ordering::Release);
        self.metrics.recovering_vnodes.set(pending.recovery().recovering().count() as u64);
        effects
    }

    /// Whether this node's copy of `vnode` may serve a request that `needs` these proofs. Those that
    /// do not come from the state machine are evaluated only if they are needed.
    #[inline(always)]
    pub(crate) fn can_serve(&self, vnode: VnodeId, needs: Proofs) -> bool {
        let UnsettledVnodes { vnodes, is_under_repair, writers, .. } = &self.unsettled;
        let is_in_order = || !is_under_repair.load(Ordering::Acquire) && !writers.is_out_of_order();
        let is_linked = || {
            self.routes.keepers(vnode).all(|it| self.routes.reachability(it).is_linked())
                && !self.may_be_cut_off(vnode)
        };
        Proofs::from_bits(vnodes[vnode.index()].load(Ordering::Acquire))
            .and_if(needs.covers(Proofs::IN_ORDER) && is_in_order(), Proofs::IN_ORDER)
            .and_if(needs.covers(Proofs::LINKED) && is_linked(), Proofs::LINKED)
            .covers(needs)
    }

    /// Whether it may answer a read of one key without another replica.
    #[inline]
    pub(crate) fn is_settled(&self, vnode: VnodeId) -> bool {
        self.can_serve(vnode, Proofs::SETTLED)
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
        let vnode = second.map(|second| self.vnode_of(request.args[second]));
        vnode.is_some_and(|vnode| !self.can_serve(vnode, Proofs::FOR_REPLICA_READ))
    }

    /// Whether a replica in this node's quorums has no link to it, although others may hear it.
    pub(crate) fn may_have_second_coordinator(&self, vnode: VnodeId) -> bool {
        let mut replicas = self.routes.replicas(vnode).iter();
        replicas.any(|&it| !self.routes.reachability(it).is_linked() && !self.is_confirmed_dead(it))
            || self.may_be_cut_off(vnode)
    }

    /// Whether the links to the other replicas may have failed unnoticed. At W=1, this node would
    /// write all the same.
    fn may_be_cut_off(&self, vnode: VnodeId) -> bool {
        self.is_isolated.load(Ordering::Acquire) && self.strictest_at(vnode).w > 1
    }

    /// The flags of a quorum round's checks in `vnode`. Only a coordinator runs transactions, and no
    /// stream helps one that is far behind.
    pub(crate) fn check_flags(&self, vnode: VnodeId) -> u8 {
        let must_order = self.routes.route(vnode).coordinator == Some(self.routes.me())
            && !self.can_serve(vnode, Proofs::FOR_REPLICA_READ)
            && self.can_serve(vnode, Proofs::ALL_CAUGHT_UP);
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
        self.replica_vnodes().filter(serves).filter(|&vnode| !self.is_settled(vnode))
    }

    /// The number of local vnodes that are not quorum-eligible yet.
    pub fn vnodes_recovering(&self) -> usize {
        self.unsettled.read(|pending| pending.recovery().recovering().count())
    }
}
