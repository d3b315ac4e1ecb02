//! Applies a new topology to all components of a running node.
//!
//! ```text
//!  newer topology ─► validate ─► close links to departing members ─► persist
//!    connect to new members ◄─ update routes, pending syncs, gossip, GC watermarks ◄─┘
//! ```
//!
//! A node that learns of a newer epoch fetches that topology, so it is enough to send it to one
//! node.
//!
//! Invariant: a topology is persisted before anything routes by it. A vnode that it newly assigns
//! to this node is persisted as missing until other replicas have restored it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use kvorum_anti_entropy::ownership::Ownership;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::wire::Cursor;
use kvorum_peer::message::Message;
use kvorum_ring::layout::Layout;
use kvorum_ring::prefix_move::PrefixMove;
use kvorum_ring::topology::{Epoch, Topology};
use kvorum_runtime::task::{block_in_place, spawn};
use kvorum_runtime::time::{Instant, sleep, timeout};
use kvorum_runtime::{debug, error, info, warn};

use super::TopologyService;
use crate::cluster::apply_topology::{ApplyTopologyError, peer_addresses};
use crate::cluster::handover::StatusMessage;

/// How long shutdown waits for a topology that is being applied.
const SHUTDOWN_WAIT_MAX: Duration = Duration::from_secs(5);

/// The longest that requests wait for peers to switch to another coordinator: half the default
/// request timeout. A peer that takes longer is treated as in a network partition.
const SWITCH_WAIT_MAX: Duration = Duration::from_secs(1);

/// The same for the previous coordinator while it is up, and may be running a long script. A node that
/// cannot apply the topology must not stop the others for ever.
const COORDINATOR_WAIT_MAX: Duration = Duration::from_secs(60);

impl TopologyService {
    /// Applies a topology that is newer than this node's. Must run on the runtime. Concurrent calls
    /// are serialized; requests continue meanwhile.
    ///
    /// # Errors
    /// The topology was rejected. Nothing was changed, except that links to nodes that it does not
    /// list may have been closed.
    pub async fn apply_topology(
        self: &Arc<TopologyService>,
        topology: Topology,
    ) -> Result<(), ApplyTopologyError> {
        let _one = self.apply_lock.lock().await;
        // Addresses learned for existing members stay valid as long as they remain members.
        let topology = topology.with_addresses_of(self.cluster.topology().members());
        if let Err(why) = self.cluster.check_topology(&topology) {
            if let ApplyTopologyError::Removed = why
                && !self.cluster.config_check.is_removed()
            {
                self.persist_removal(topology.epoch());
                self.mark_removed();
            }
            return Err(why);
        }
        if self.cluster.skips_failover(&topology) {
            info!(
                "a failed coordinator is being replaced; not counting toward quorums until caught up"
            );
            self.repair.pending_sync.catch_up_after_absence();
        }
        let (epoch, members) = (topology.epoch(), peer_addresses(&topology));
        if let Some(links) = self.replication.running() {
            links.retain_members(&members).await;
        }
        // This writes to disk, so move the runtime's other tasks to another thread.
        let changed = block_in_place(|| self.install_topology(topology));
        if let Some(links) = self.replication.running() {
            links.add_members(&peer_addresses(&self.cluster.topology()));
        }
        let replaced = match changed {
            Ok(replaced) => replaced,
            Err(why) => {
                warn!(epoch = epoch.0, %why, "newer topology not applied");
                return Err(why);
            }
        };
        if self.replication.running().is_some() {
            self.repair.spawn_exchanges();
        }
        info!(epoch = epoch.0, members = members.len(), "applied a newer topology");
        let service = self.clone();
        spawn(async move {
            service.executor.wait_for_earlier_requests().await;
            service.cluster.set_applied_epoch(epoch);
            service.cluster.advance_fence(|peer| service.replication.is_linked(peer));
            service.replication.broadcast_status(&service.engine);
        });
        if let Some(replaced) = replaced {
            self.wait_for_switch(epoch, &replaced).await;
        }
        self.executor.resume();
        Ok(())
    }

    /// Waits until this node is fenced. Then no linked peer runs requests by the previous topology,
    /// and the writes of the `replaced` coordinators are here: they came before their status on the
    /// same link.
    async fn wait_for_switch(&self, epoch: Epoch, replaced: &BTreeSet<NodeId>) {
        let (cluster, begun) = (&self.cluster, Instant::now());
        let may_still_write = |&node: &NodeId| {
            cluster.reachability(node).is_quorum_eligible()
                && cluster.routes.index(node).is_some_and(|it| cluster.applied_epoch_of(it) < epoch)
        };
        let wait_max = || match replaced.iter().any(may_still_write) {
            true => COORDINATOR_WAIT_MAX,
            false => SWITCH_WAIT_MAX,
        };
        while cluster.fenced() < epoch && begun.elapsed() < wait_max() {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// Routes by `topology` from now on. Pauses requests if the main ring is or becomes
    /// `together`, and returns its previous coordinators if they have changed. The caller resumes
    /// the requests.
    fn switch_routes(&self, topology: Topology) -> Option<BTreeSet<NodeId>> {
        let (cluster, previous) = (&self.cluster, self.cluster.topology());
        let layout = cluster.layout();
        let is_together = layout == Layout::Together || topology.layout() == Some(Layout::Together);
        let coordinators = || -> Vec<_> {
            (0..previous.main_vnodes()).map(|vnode| cluster.coordinator(VnodeId(vnode))).collect()
        };
        let before = is_together.then(|| {
            self.executor.router.handover.pause();
            coordinators()
        });
        self.access.audit.record_members(&previous, &topology);
        cluster.apply_topology(topology);
        self.repair.review_damage();
        cluster.log_layout(&previous, layout);
        before
            .filter(|before| *before != coordinators())
            .map(|it| it.into_iter().flatten().collect())
    }

    /// Waits for a topology that is being applied, and blocks all further ones.
    pub(crate) async fn stop_applying_topologies(&self) {
        if let Ok(last) = timeout(SHUTDOWN_WAIT_MAX, self.apply_lock.lock()).await {
            // Leak the guard: later callers wait until the process exits.
            std::mem::forget(last);
        }
    }

    /// Drops those of these vnodes that this node does not hold any more. The caller has shown that
    /// the replicas have all of them; any other vnode that it ceases to hold is handed off as
    /// hints.
    fn drop_vnodes(&self, vnodes: &[VnodeId]) {
        let me = self.cluster.routes.me();
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        for &vnode in
            vnodes.iter().filter(|vnode| !self.cluster.routes.receives_writes(**vnode, me))
        {
            // The memory is freed incrementally.
            self.engine.store.write(vnode, batch.now, |keys| keys.drop_all());
            self.engine.require_commit(&mut batch, vnode);
        }
        self.executor.spawn_commit(batch);
    }

    /// Invalidates all client-side caches: tracking uses a key's stored name, which a prefix move
    /// may retire.
    fn invalidate_client_caches(&self) {
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        batch.events.on_flushed();
        self.executor.spawn_commit(batch);
    }

    /// Notifies the peers once no request routed by an older topology can complete here.
    pub(crate) fn check_fenced(&self) {
        if self.cluster.advance_fence(|peer| self.replication.is_linked(peer)) {
            self.replication.broadcast_status(&self.engine);
        }
    }

    /// Handles the applied and fenced epochs that `peer` reports.
    pub(crate) fn on_topology_status(&self, peer: MemberIndex, status: &StatusMessage) {
        self.cluster.set_peer_applied_epoch(peer, status.applied_epoch);
        self.check_fenced();
        let (node, fenced) = (self.cluster.routes.node(peer), status.fenced.0);
        self.repair
            .pending_sync
            .update_for(0..0, |pending, out| pending.on_fenced(node, fenced, out));
    }

    /// Requests the topology of `peer` if this node needs its `epoch`.
    pub(crate) fn on_peer_epoch(&self, peer: MemberIndex, epoch: Epoch) {
        if let Some(link) =
            self.replication.outbox(peer).filter(|_| self.cluster.should_request_topology(epoch))
        {
            // Another peer is asked if no reply arrives.
            let _ = link.send(&Message::Topology { body: &[] });
        }
    }

    /// Handles a topology request (empty `body`) or a topology sent by `peer`.
    pub(crate) fn on_topology_message(self: &Arc<TopologyService>, peer: MemberIndex, body: &[u8]) {
        if body.is_empty() {
            let mut body = Vec::new();
            self.cluster.topology().encode(&mut body);
            if let Some(link) = self.replication.outbox(peer) {
                // The peer retries if this is lost.
                let _ = link.send(&Message::Topology { body: &body });
            }
            return;
        }
        let mut cursor = Cursor::new(body);
        match Topology::decode(&mut cursor).and_then(|topology| cursor.end().map(|()| topology)) {
            Ok(topology) => {
                let service = self.clone();
                // Spawned because it waits for links to close, possibly the one that delivered this
                // message.
                spawn(async move {
                    if let Err(why) = service.apply_topology(topology).await {
                        debug!(%why, "topology from a peer not applied");
                    }
                });
            }
            Err(why) => {
                let peer = self.cluster.routes.node(peer);
                error!(%peer, %why, "cannot decode a peer's topology");
            }
        }
    }

    /// Persists and activates `topology`. Returns the result of [`TopologyService::switch_routes`].
    fn install_topology(
        &self,
        topology: Topology,
    ) -> Result<Option<BTreeSet<NodeId>>, ApplyTopologyError> {
        // Meanwhile no link can come up, and this node cannot be recorded as fully recovered.
        let _links = self.replication.link_up_lock.lock();
        let created = self.cluster.fresh_vnodes(&topology);
        let new = &self.cluster.missing_vnodes(&topology) - &created;
        self.engine
            .node_state
            .persist_topology(&topology, &new)
            .map_err(ApplyTopologyError::Persist)?;
        self.cluster.histories.record_activity();
        for peer in self.cluster.departing_peers(&topology) {
            self.replication.remove_peer(peer);
        }
        let non_serving = self.cluster.droppable_vnodes();
        let before: BTreeSet<VnodeId> = self.cluster.assigned_vnodes().collect();
        let held_before: BTreeSet<VnodeId> = self.cluster.replica_vnodes().collect();
        let watermarks = self.repair.gc.lock_watermarks();
        // Dropped keys must not look deleted to a peer that still runs an exchange with this node.
        let released = self.cluster.released_vnodes(&topology);
        released.iter().for_each(|&vnode| self.engine.store.reset_watermark(vnode));
        // A replica that joins a vnode must receive every write from the start.
        self.engine.vnodes().for_each(|vnode| self.engine.store.set_only_replica(vnode, false));
        let closes = topology.prefix_move().is_some_and(PrefixMove::is_closed);
        self.linear.prepare(&topology);
        // A new member has no link yet.
        self.engine.store.set_has_unlinked_member(true);
        let replaced = self.switch_routes(topology);
        self.replication.update_store_links(&self.engine);
        self.linear.apply_topology();
        if closes {
            self.invalidate_client_caches();
        }
        self.drop_vnodes(&non_serving);
        self.cluster.mark_only_replicas(&self.engine);
        let (share, now) =
            (Ownership { created, ..self.cluster.ownership() }, self.cluster.monotonic_now());
        self.repair.pending_sync.update(|pending, out| pending.on_topology(share, now, out));
        self.repair.gc.update_gc_members();
        let added = self.cluster.assigned_vnodes().filter(|vnode| !before.contains(vnode));
        let added: Vec<VnodeId> = added.collect();
        self.repair.gc.reset_watermarks(&added);
        // Also of vnodes that it holds only to receive whole transactions during a move.
        for vnode in self.cluster.replica_vnodes().filter(|vnode| !held_before.contains(vnode)) {
            if self.engine.store.counts(vnode).key_count > 0 {
                let absorb =
                    |pending: &mut PendingSync, out: &mut _| pending.on_hints_absorbed(vnode, out);
                self.repair.pending_sync.update_for(vnode.0..vnode.0 + 1, absorb);
            }
        }
        drop(watermarks);
        for peer in self.cluster.peers().filter(|&peer| self.replication.is_linked(peer)) {
            self.repair.exchanges.start_exchanges_with(peer);
        }
        self.cluster.update_local_state(&self.engine);
        self.regions.on_topology();
        Ok(replaced)
    }

    /// Marks this node as no longer a member.
    pub(crate) fn mark_removed(&self) {
        if !self.cluster.config_check.mark_removed() {
            return;
        }
        error!("this node was removed from the cluster; it no longer counts toward quorums");
        self.cluster.update_local_state(&self.engine);
        self.replication.broadcast_status(&self.engine);
    }

    /// Persists the removal in the data directory. Must run on the runtime.
    pub(crate) fn persist_removal(&self, epoch: Epoch) {
        let (state, is_drained) = (&self.engine.node_state, !self.has_data_for_peers());
        // This writes to disk, so move the runtime's other tasks to another thread.
        let persisted = block_in_place(|| state.record_decommission(epoch, is_drained));
        if let Err(why) = persisted {
            warn!(%why, "cannot persist this node's removal from the cluster");
        }
    }
}
