//! The driver of [`PendingSync`], which decides whether this node counts toward quorums, and when it
//! may write under the actor of an earlier start.

use std::ops::Range;
use std::sync::Arc;

use super::absent_peers::join_node_names;
use super::exchange_mailbox::ExchangeMailboxes;
use crate::cluster::Cluster;
use crate::engine::Engine;
use crate::replication::Replication;
use crate::request::Executor;
use kvorum_anti_entropy::pending_sync::{Effect, PendingSync};
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_peer::message::Message;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::{info, warn};

/// Minimum time that this node is not quorum-eligible after a long process pause, so that it first
/// detects the links that broke meanwhile.
const INELIGIBLE_AFTER_PAUSE_MS: u64 = 1_000;

/// Applies the effects of the pending-sync state machine.
pub(crate) struct PendingSyncDriver {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    mailboxes: ExchangeMailboxes,
    /// The actor that waits for the start comparison.
    next_actor: Mutex<Option<Actor>>,
}

impl PendingSyncDriver {
    pub(super) fn new(
        executor: &Arc<Executor>,
        mailboxes: &ExchangeMailboxes,
    ) -> PendingSyncDriver {
        PendingSyncDriver {
            engine: executor.engine.clone(),
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            mailboxes: mailboxes.clone(),
            next_actor: Mutex::new(None),
        }
    }

    /// Writes under an actor that has never written.
    pub(crate) fn take_new_actor(&self, actor: Actor) {
        let mut next = self.next_actor.lock();
        *next = None;
        self.engine.store.set_actor(actor);
    }

    /// Writes under `actor` once each vnode has been compared with a peer. The log may lack some of
    /// its earlier writes without a trace, and a new one would cover those. The node may serve before
    /// that, if the comparisons stall.
    pub(crate) fn resume_actor(&self, actor: Actor) {
        *self.next_actor.lock() = Some(actor);
        self.poll_next_actor();
    }

    fn poll_next_actor(&self) {
        let is_compared = !self.cluster.unsettled.read(PendingSync::has_uncompared);
        let mut next = self.next_actor.lock();
        next.take_if(|_| is_compared).into_iter().for_each(|it| self.engine.store.set_actor(it));
    }

    /// Feeds an event to the pending-sync state machine and applies its effects.
    pub(crate) fn update(&self, update: impl FnOnce(&mut PendingSync, &mut Vec<Effect>)) {
        self.update_for(0..self.cluster.routes.vnodes(), update);
    }

    /// The same for an event that can settle or unsettle only `vnodes`.
    pub(crate) fn update_for(
        &self,
        vnodes: Range<u16>,
        update: impl FnOnce(&mut PendingSync, &mut Vec<Effect>),
    ) {
        for effect in self.cluster.update_pending_sync(vnodes, update) {
            match effect {
                Effect::StartExchange(peer) => {
                    if let Some(peer) = self.cluster.routes.index(peer) {
                        self.mailboxes.of(peer).wake();
                    }
                }
                Effect::GapRepaired { peer, after } => self.send_settled(peer, after),
                Effect::EligibilityChanged => self.on_eligibility_changed(),
                Effect::FarBehindChanged => {
                    self.cluster.update_local_state(&self.engine);
                    self.replication.broadcast_status(&self.engine);
                }
            }
        }
        self.cluster.on_exchange_finished();
    }

    /// Handles a change of this node's quorum eligibility.
    fn on_eligibility_changed(&self) {
        // First, or the first writes would add the interim actor to their keys.
        self.poll_next_actor();
        let (is_eligible, lacking) = self
            .cluster
            .unsettled
            .read(|pending| (pending.is_quorum_eligible(), pending.recovery().skipped_peers()));
        if is_eligible && !lacking.is_empty() {
            let missing = join_node_names(&lacking);
            warn!(
                "this node counts without {missing}: data that only they store is missing until \
                 they return"
            );
        }
        if is_eligible {
            info!("caught up with the reachable peers: this node counts again");
        }
        self.cluster.update_local_state(&self.engine);
        self.replication.broadcast_status(&self.engine);
    }

    /// Tells `peer` that all exchanges with it are done. The message waits until the data that the
    /// peer may then drop is in this node's WAL.
    fn send_settled(&self, peer: NodeId, after: u64) {
        let Some(peer) = self.cluster.routes.index(peer) else { return };
        let mut batch = self.executor.batch();
        self.executor.begin(&mut batch);
        for vnode in self.cluster.shared_vnodes(peer) {
            self.engine.require_commit(&mut batch, vnode);
        }
        batch.to(peer).send(&Message::GapRepaired { after });
        self.executor.spawn_commit(batch);
    }

    /// Leaves the quorums until this node has compared its vnodes with the reachable peers.
    pub(crate) fn catch_up_after_absence(&self) {
        let until = MonotonicMs(self.cluster.monotonic_now().0 + INELIGIBLE_AFTER_PAUSE_MS);
        self.update(|pending, out| pending.on_process_pause(until, out));
    }
}
