//! Handles data that the WAL has lost or cannot store.
//!
//! - After a restart, a vnode that may have lost data is not quorum-eligible until enough peers
//!   have restored it ([`kvorum_anti_entropy::recovery`]). If it has no other replica and the loss
//!   is certain, it is not served at all unless the operator allows it, because it could return an
//!   old value in place of a lost one.
//! - A node that returns with all its data has still missed the writes made meanwhile. It becomes
//!   eligible after an exchange with every reachable replica. Reads alone would allow it at once,
//!   since they would query other replicas; but it would take over as coordinator while the
//!   previous one still has writes in flight.
//! - While the WAL is not writable (a full disk), replicated writes are dropped too. The node tells
//!   its peers that it is not eligible, and recovers from them once the WAL works again.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::engine::Engine;
use crate::engine::data_loss::DataLoss;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::{debug, error, info, warn};

use super::RepairService;

impl RepairService {
    /// Stops serving the damaged vnodes whose last other replica has left before it restored them.
    pub(crate) fn review_damage(&self) {
        let (routes, mut damaged) = (&self.cluster.routes, self.engine.node_state.damaged());
        damaged.retain(|&vnode| {
            vnode.0 < routes.vnodes()
                && routes.all_replicas(vnode)[..] == [routes.me()]
                && !self.engine.damaged.contains(vnode)
        });
        self.record_damage(&damaged);
    }

    /// The other replicas of `vnode`, except those that an operator has given up.
    fn sources_of(&self, vnode: VnodeId, given_up: &BTreeSet<NodeId>) -> Vec<NodeId> {
        let routes = &self.cluster.routes;
        let others = routes.all_replicas(vnode).iter().filter(|&&peer| peer != routes.me());
        others.map(|&peer| routes.node(peer)).filter(|node| !given_up.contains(node)).collect()
    }

    /// Whether this node would serve damaged vnodes without `peer`, and may not.
    pub(super) fn is_needed_for_damage(&self, peer: NodeId) -> bool {
        let (given_up, damaged) = (self.given_up(), self.engine.node_state.damaged());
        let is_waiting =
            |vnode| self.cluster.unsettled.read(|it| it.recovery().is_recovering(vnode));
        let depends = |vnode| is_waiting(vnode) && self.sources_of(vnode, &given_up) == [peer];
        !self.accept_damage && damaged.into_iter().any(depends)
    }

    /// Logs damaged vnodes, and stops serving those that no other replica can restore.
    pub(crate) fn record_damage(&self, damaged: &BTreeSet<VnodeId>) {
        let (given_up, mut has_accepted_loss) = (self.given_up(), false);
        for &vnode in damaged.range(..VnodeId(self.cluster.routes.vnodes())) {
            if !self.sources_of(vnode, &given_up).is_empty() {
                warn!(vnode = vnode.0, "records are lost: restoring the vnode from its replicas");
            } else if self.accept_damage {
                has_accepted_loss = true;
                warn!(
                    vnode = vnode.0,
                    "records are permanently lost; serving the vnode anyway because of \
                     --accept-damage"
                );
            } else {
                error!(
                    vnode = vnode.0,
                    "records are lost and no replica can restore them: the vnode is not served; \
                     --accept-damage serves what is left"
                );
                self.engine.damaged.add(vnode);
            }
        }
        if has_accepted_loss {
            self.engine.record_accepted_loss();
        }
    }

    /// Whether this node has peers but has met none since its data directory was created. The
    /// directory may have been wiped, so the node must not be quorum-eligible.
    pub(crate) fn has_never_met_peer(&self) -> bool {
        self.cluster.routes.members() > 1 && !self.engine.node_state.has_known_peers()
    }

    /// Records in the data directory that all lost data has been restored, once that data is
    /// durable. Until then, a new process would have to fetch it from the peers again. Data that no
    /// replica can restore, and that is therefore not served, stays recorded as lost.
    pub(crate) fn poll_recovery(self: &Arc<RepairService>) {
        let is_recorded = || {
            self.engine.is_clearing_loss.load(Ordering::Acquire)
                || self.engine.node_state.is_complete()
        };
        let Some(log) = self.engine.log.clone().filter(|_| !is_recorded()) else { return };
        let is_over = |repair: &RepairService| {
            // In this order, because the recovery has begun once the keys are dropped.
            let restored = !repair.cluster.is_dropping_keys.load(Ordering::Acquire)
                && repair.cluster.unsettled.read(|pending| pending.recovery().is_complete());
            restored && !repair.engine.is_ignoring_changes() && repair.engine.vnodes_damaged() == 0
        };
        if !is_over(self) || self.engine.is_clearing_loss.swap(true, Ordering::AcqRel) {
            return;
        }
        let repair = self.clone();
        spawn_blocking(move || {
            let durable = log.sync().map_err(std::io::Error::other);
            // Keep handshakes from reporting a lost incarnation meanwhile.
            let guard = repair.replication.link_up_lock.lock();
            let persisted = durable
                .and_then(|()| repair.engine.node_state.record_repaired(|| is_over(&repair)));
            drop(guard);
            if let Err(error) = persisted {
                warn!(%error, "cannot persist that recovery is complete");
            }
            repair.engine.is_clearing_loss.store(false, Ordering::Release);
        });
    }

    /// Sends this node's repair status to the peers that were last sent another.
    pub(super) fn announce_repair_status(&self) {
        let status = self.cluster.repair_status(&self.engine);
        for peer in self.cluster.peers().filter(|&it| !self.cluster.has_announced(it, status)) {
            self.replication.send_status(peer, &self.engine);
        }
    }

    /// Records in the data directory that a begun repair is over, once its entries are durable.
    pub(crate) fn poll_partial_repair(self: &Arc<RepairService>) {
        self.announce_repair_status();
        if self.engine.node_state.partial_repair() == self.cluster.unsettled.partial_repair()
            || self.engine.is_ignoring_changes()
            || self.is_recording_repair.swap(true, Ordering::AcqRel)
        {
            return;
        }
        let repair = self.clone();
        spawn_blocking(move || {
            let Engine { log, node_state, .. } = &*repair.engine;
            let durable = log.iter().try_for_each(|log| log.sync()).map_err(std::io::Error::other);
            if let Err(error) = durable.and_then(|()| {
                node_state.record_partial_repair(|| repair.cluster.unsettled.partial_repair())
            }) {
                debug!(%error, "cannot persist the state of a repair; retrying");
            }
            repair.is_recording_repair.store(false, Ordering::Release);
        });
    }

    /// Checks whether the WAL is writable, and notifies the peers of a change.
    pub(crate) fn poll_log_health(&self) {
        let Some(log) = &self.engine.log else { return };
        let (error, routes) = (log.write_error(), &self.cluster.routes);
        routes.set_log_failing(routes.me(), error.is_some());
        match (error, self.engine.log_outages.current()) {
            (Some(why), None) => {
                error!(why, "WAL is not writable; rejecting writes, still serving reads");
                self.engine.log_outages.begin();
                self.pending_sync.update(|pending, out| pending.on_wal_writable(false, out));
                self.cluster.update_local_state(&self.engine);
                // A link on which a write was dropped must not acknowledge anything more. The next
                // handshake announces that this node is not eligible.
                for peer in self.cluster.peers() {
                    self.replication.break_stream(peer);
                }
            }
            (None, Some(outage)) => {
                info!("WAL is writable again");
                // Start recovery first, or the node would briefly be eligible despite the writes
                // that it missed.
                self.begin_recovery(&DataLoss::unacknowledged());
                self.engine.log_outages.end(outage);
                self.pending_sync.update(|pending, out| pending.on_wal_writable(true, out));
                self.cluster.update_local_state(&self.engine);
                self.replication.broadcast_status(&self.engine);
            }
            _ => {}
        }
    }
}
