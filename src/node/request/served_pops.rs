//! Keeps a blocking write from running twice after its link has broken, below level `linear`.
//!
//! Such a request has nearly always only waited, and should go on waiting at the next coordinator.
//! But it may have been served, with its reply lost.
//!
//! ```text
//!  client's node             coordinator                other replica
//!       │ ── Fwd: BLMOVE ──────► │ ── Notice, Rep ─────────► │
//!       │      ✗ ◄── FwdReply ── │                           │
//!       │ ── Query ────────────────────────────────────────► │
//!       │ ◄─ Answer ──────────────────────────────────────── │
//!  served: uncertain, like any write; otherwise it is routed again
//! ```
//!
//! Invariant: it is routed again only when all linked peers have answered, and its coordinator has
//! too or is down. Notices are kept in memory, so a replica that has restarted meanwhile makes the
//! request uncertain, unless the coordinator itself remembers.

use std::collections::HashMap;
use std::sync::Arc;

use crate::cluster::Cluster;
use crate::common::batch::Batch;
use crate::common::blocked_clients::BlockedClients;
use crate::common::forwarded_request::{ForwardedRequest, RerouteTime};
use crate::common::slab::SlabKey;
use crate::common::{Request, keys_of};
use crate::replication::Replication;
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::table::lookup_internal;
use kvorum_command::txn::{TxnRequest, TxnStep};
use kvorum_coordinator::reachability::Reachability;
use kvorum_peer::message::Message;
use kvorum_peer::message::pop::PopStep;
use kvorum_runtime::lock::Mutex;

use super::inflight::Inflight;

/// Only a faulty peer sends notices for more request slots.
const NOTICES_MAX: usize = 1 << 20;

/// The notices that this node has, and both ends of a query.
pub(crate) struct ServedPops {
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) inflight: Arc<Inflight>,
    pub(super) blocked: Arc<BlockedClients>,
    /// Request ids by coordinator, client's node and request slot. That node reuses a slot only when
    /// its request has ended, so the last notice is enough.
    pub(super) notices: Mutex<HashMap<(NodeId, NodeId, usize), u64>>,
    /// The random number of each peer's process, and when that was first linked.
    pub(super) processes: Mutex<HashMap<MemberIndex, (u64, MonotonicMs)>>,
}

/// Whether a request is a blocking command, which runs as a transaction if it spans vnodes.
#[inline]
pub(super) fn is_blocking(request: &Request<'_>) -> bool {
    let blocks = |step: &TxnStep<'_>| {
        matches!(step, TxnStep::Command(args)
            if lookup_internal(args).is_ok_and(|spec| spec.can_block(args)))
    };
    request.can_block()
        || matches!(request.spec.run, ExecKind::Atomic(AtomicCommand::One))
            && TxnRequest::decode(request.args).is_some_and(|txn| txn.steps.iter().any(blocks))
}

impl ServedPops {
    /// Records that this node has served the request `id` of `origin`, and notifies `peers` with
    /// the next frames that they get.
    pub(super) fn announce(
        &self,
        batch: &mut Batch,
        (origin, id): (MemberIndex, u64),
        peers: &mut dyn Iterator<Item = MemberIndex>,
    ) {
        let origin = self.cluster.routes.node(origin);
        self.record(self.cluster.id(), origin, id);
        for peer in peers {
            Message::Pop { id, step: PopStep::Notice(origin) }.encode(&mut batch.to(peer).frames);
        }
    }

    /// Records a new link to the process `run` of `peer`.
    pub(crate) fn on_link_up(&self, peer: MemberIndex, run: u64) {
        let mut processes = self.processes.lock();
        if processes.get(&peer).is_none_or(|&(known, _)| known != run) {
            processes.insert(peer, (run, self.cluster.monotonic_now()));
        }
    }

    /// Handles a message of `peer` about the request `id`.
    pub(crate) fn on_message(&self, batch: &mut Batch, peer: MemberIndex, id: u64, step: PopStep) {
        let sender = self.cluster.routes.node(peer);
        match step {
            PopStep::Notice(origin) => self.record(sender, origin, id),
            // An attempt that waits for replicas or the disk may still pop. The peer asks again.
            PopStep::Query(_) if self.blocked.table.lock().forwarded.contains_key(&(peer, id)) => {}
            PopStep::Query(coordinator) => {
                let step = PopStep::Answer(self.has_notice(coordinator, sender, id));
                batch.to(peer).send(&Message::Pop { id, step });
            }
            PopStep::Answer(is_served) => {
                let mut forwards = self.inflight.forwards.lock();
                let query = forwards.find(SlabKey::of(id)).and_then(|it| it.pop_query_mut());
                if let Some(query) = query {
                    query.answered.insert(peer);
                    query.may_be_served |= is_served;
                }
            }
        }
    }

    /// Asks the peers that have not answered, and ends the queries that are decided.
    pub(super) fn poll(&self, batch: &mut Batch) {
        let mut forwards = self.inflight.forwards.lock();
        let asking = forwards.keys_where(|forward| forward.pop_query().is_some());
        for &key in &asking {
            self.advance(batch, key.number(), forwards.find(key).expect("it was just listed"));
        }
        drop(forwards);
        if !asking.is_empty() {
            self.inflight.fail_forwards(batch, |_, it| {
                it.pop_query().is_some_and(|query| query.may_be_served)
            });
        }
    }

    fn advance(&self, batch: &mut Batch, id: u64, forward: &mut ForwardedRequest) {
        let (routes, lost) = (&self.cluster.routes, forward.peer);
        let Some(remote) = &mut forward.remote_block else { return };
        let Some(query) = &mut remote.query else { return };
        // A notice to another replica may still be on its way.
        if remote.unserved.replace(RerouteTime::Now) == Some(RerouteTime::Soon) {
            return;
        }
        query.may_be_served |= self.has_notice(routes.node(lost), self.cluster.id(), id);
        let mut is_open = query.may_be_served;
        for peer in self.cluster.peers().filter(|&peer| !query.answered.contains(peer)) {
            if routes.reachability(peer) == Reachability::Down {
                continue;
            }
            let is_linked = self.replication.outbox(peer).is_some();
            if is_linked {
                batch.to(peer).send(&Message::Pop { id, step: PopStep::Query(routes.node(lost)) });
            }
            is_open |= is_linked || peer == lost;
        }
        if is_open {
            return;
        }
        let remembers =
            |peer| self.processes.lock().get(&peer).is_some_and(|it| it.1 <= remote.sent_at);
        let is_replica = |peer| {
            remote.request.with(|request| {
                keys_of(request).any(|key| routes.receives_writes(self.cluster.vnode_of(key), peer))
            })
        };
        query.may_be_served = match query.answered.contains(lost) {
            true => !remembers(lost),
            false => query.answered.iter().any(|peer| !remembers(peer) && is_replica(peer)),
        };
        if !query.may_be_served {
            remote.query = None;
        }
    }

    fn record(&self, coordinator: NodeId, origin: NodeId, id: u64) {
        let (mut notices, slot) = (self.notices.lock(), SlabKey::of(id).index());
        if notices.len() < NOTICES_MAX || notices.contains_key(&(coordinator, origin, slot)) {
            notices.insert((coordinator, origin, slot), id);
        }
    }

    fn has_notice(&self, coordinator: NodeId, origin: NodeId, id: u64) -> bool {
        self.notices.lock().get(&(coordinator, origin, SlabKey::of(id).index())) == Some(&id)
    }
}
