//! Queues requests while the coordinator changes.
//!
//! A returning node ([`kvorum_coordinator::handover`]) queues forwarded requests until all peers
//! have stepped back. A node that shuts down queues its clients' requests until its writes have
//! been sent and its peers notified. When a coordinator dies, the nodes that forward to it queue
//! new requests until it is back or replaced. No client gets an error for this, and no request runs
//! on two nodes.
//!
//! A new topology can name another coordinator for the main ring while the old one is alive, and
//! nodes apply it at different times. So each node *pauses* requests while it switches, until the
//! old coordinator has switched too and its last writes have arrived
//! ([`crate::topology::apply`]).

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use std::{mem, ptr};

use crate::cluster::Cluster;
use crate::cluster::handover::StatusMessage;
use crate::common::batch::{Batch, ReplyTo, TakeReplyTo, take_once};
use crate::common::blocked_clients::BlockedAt;
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::{DeferredRequest, Progress, Request, RequestOutcome, VnodeRequest};
use crate::replication::backpressure::LARGE;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::unlikely;
use kvorum_command::spec::ExecKind;
use kvorum_coordinator::admission::{AdmissionError, ForwardReason, RouteDecision};
use kvorum_coordinator::blocked_queue::UnblockReason;
use kvorum_peer::message::forward::{ForwardMode, FwdStatus};
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::{Instant, sleep};

use super::blocking::reply_unblocked;
use super::permit::Permits;
use super::router::Router;
use super::{Executor, run_detached};

/// Interval between checks whether earlier work has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// After this long without activity, everything that peers sent before they learned of the shutdown
/// has arrived.
const QUIET_PERIOD: Duration = Duration::from_millis(20);

/// A request that waits until its coordinator is known.
#[derive(Debug)]
struct QueuedRequest {
    deferred: DeferredRequest,
    vnode: VnodeId,
    mode: ForwardMode,
}

/// The requests that wait for a coordinator handover.
#[derive(Debug, Default)]
pub(crate) struct HandoverQueue {
    /// In arrival order.
    queue: Mutex<VecDeque<QueuedRequest>>,
    /// The vnodes with requests that wait for an unreachable coordinator. Locked after `queue`.
    waiting_vnodes: Mutex<HashSet<VnodeId>>,
    /// Whether there are any such vnodes.
    has_waiting_vnodes: AtomicBool,
    /// Whether all requests wait for a topology switch. Cleared only while `queue` is locked.
    is_paused: AtomicBool,
}

/// Why a peer forwarded a request in this mode. A node that gives way at a cut link passes on even
/// a request that was forwarded twice, which would otherwise run beside the successor's.
fn forward_reason(cluster: &Cluster, mode: ForwardMode) -> ForwardReason {
    match mode {
        ForwardMode { is_fallback: true, .. } => ForwardReason::AsFallback,
        ForwardMode { is_reforwarded: true, .. } if !cluster.has_just_given_way() => {
            ForwardReason::Reforwarded
        }
        _ => ForwardReason::AsCoordinator,
    }
}

impl HandoverQueue {
    /// Ends a connection's blocking command that is queued here.
    pub(super) fn unblock_queued(&self, batch: &mut Batch, of: &ReplyQueue, ending: UnblockReason) {
        let mut queued = self.queue.lock();
        let is_it = |queued: &QueuedRequest| {
            queued.deferred.request.with(|request| request.can_block())
                && queued.deferred.reply_to.client().is_some_and(|replies| ptr::eq(&*replies, of))
        };
        // If it is in transit, it sees the ending at its next stop.
        if let Some(queued) = queued.iter().position(is_it).and_then(|index| queued.remove(index)) {
            reply_unblocked(
                batch,
                queued.deferred.reply_to,
                queued.deferred.request.protocol,
                ending,
            );
        }
    }

    /// Whether earlier requests for `vnode` are queued, which later ones must not overtake.
    pub(super) fn has_queued_requests(&self, vnode: VnodeId) -> bool {
        self.is_paused()
            || unlikely!(self.has_waiting_vnodes.load(Ordering::Relaxed))
                && self.waiting_vnodes.lock().contains(&vnode)
    }

    /// The same for a request. A multi-key command follows all that are queued.
    pub(super) fn must_queue(&self, task: VnodeRequest<'_, '_>) -> bool {
        self.is_paused()
            || unlikely!(self.has_waiting_vnodes.load(Ordering::Relaxed))
                && (task.request.is_multi_key() || self.has_queued_requests(task.vnode))
    }

    #[inline]
    pub(crate) fn is_paused(&self) -> bool {
        self.is_paused.load(Ordering::Acquire)
    }

    /// Queues requests until [`Executor::resume`].
    pub(crate) fn pause(&self) {
        self.is_paused.store(true, Ordering::Release);
    }
}

impl Router {
    /// Queues a request during a standby, shutdown or pause; otherwise hands `reply_to` back.
    pub(crate) fn try_queue(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        mode: ForwardMode,
        reply_to: ReplyTo,
    ) -> Result<RequestOutcome, ReplyTo> {
        let mut queued = self.handover.queue.lock();
        if !self.is_queueing() {
            return Err(reply_to);
        }
        Ok(self.push_queued(&mut queued, batch, task, mode, reply_to))
    }

    fn push_queued(
        &self,
        queued: &mut VecDeque<QueuedRequest>,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        mode: ForwardMode,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let VnodeRequest { request, vnode } = task;
        if request.can_block()
            && let Some(replies) = reply_to.client()
            && let Some(ending) = replies.block_at(BlockedAt::Queued)
        {
            reply_unblocked(batch, reply_to, request.protocol, ending);
            return RequestOutcome::PENDING;
        }
        // It holds up only the vnode of its first key, so its session holds up the others.
        let is_fan_out = matches!(request.spec.run, ExecKind::FanOut(_));
        let is_barrier = (request.is_multi_key() || is_fan_out) && reply_to.peer().is_none();
        let progress = Progress { is_barrier, ..Progress::deferred(&reply_to) };
        let deferred = DeferredRequest::new(&self.local, batch, request, reply_to);
        queued.push_back(QueuedRequest { deferred, vnode, mode });
        RequestOutcome::Pending(progress)
    }

    /// Queues a request until its coordinator is reachable or has been replaced.
    pub(super) fn queue_for_coordinator(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        mode: ForwardMode,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let mut queued = self.handover.queue.lock();
        self.handover.waiting_vnodes.lock().insert(task.vnode);
        self.handover.has_waiting_vnodes.store(true, Ordering::Release);
        self.push_queued(&mut queued, batch, task, mode, reply_to)
    }

    /// Queues a command on all keys, or a peer's part of one, during a pause.
    pub(super) fn queue_fan_out(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        mode: ForwardMode,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        // That is a property of this batch.
        if batch.scans_own_slots && !request.writes() {
            return self.coordinator.reject(out, AdmissionError::CoordinatorChanging);
        }
        match self.try_queue(batch, VnodeRequest { request, vnode: VnodeId(0) }, mode, reply_to()) {
            Ok(queued) => queued,
            Err(reply_to) => {
                run_detached(batch, request.protocol, reply_to, |batch, out, take| {
                    self.resume_fan_out(batch, request, mode, out, take)
                });
                RequestOutcome::PENDING
            }
        }
    }

    fn resume_fan_out(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        mode: ForwardMode,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let ExecKind::FanOut(kind) = request.spec.run else {
            unreachable!("{} is no fan-out", request.spec.name)
        };
        if !mode.is_fan_out {
            return self.execute_fan_out(batch, request, kind, out, reply_to);
        }
        match self.parse_vnode_part(request) {
            Ok((request, vnodes, true)) => {
                self.run_vnode_part(batch, &request, kind, &vnodes, out, reply_to)
            }
            _ => self.coordinator.reject(out, AdmissionError::CoordinatorChanging),
        }
    }

    /// Where a queued request would go now.
    fn route_queued(&self, queued: &QueuedRequest) -> RouteDecision {
        queued.deferred.request.with(|request| {
            let (admission, traits) =
                (self.cluster.admission_for(request), self.cluster.routing_traits(request));
            match queued.deferred.reply_to.peer() {
                Some(_) => admission.route_peer_request(
                    queued.vnode,
                    &traits,
                    forward_reason(&self.cluster, queued.mode),
                ),
                None => admission.route_client_request(queued.vnode, &traits),
            }
        })
    }

    /// Runs the requests whose coordinator is known again, then those that arrive meanwhile.
    /// `drained` is called when none is left, before another can be queued.
    fn run_unblocked_queue(&self, batch: &mut Batch, drained: impl FnOnce()) {
        loop {
            let ready: VecDeque<QueuedRequest> = {
                let mut queued = self.handover.queue.lock();
                let all = mem::take(&mut *queued).into_iter();
                let keeps = |queued: &QueuedRequest| {
                    queued.deferred.routing_deadline > batch.monotonic
                        && self.route_queued(queued)
                            == RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting)
                };
                let (still, ready) = all.partition(keeps);
                *queued = still;
                if ready.is_empty() {
                    let awaited: HashSet<VnodeId> =
                        queued.iter().map(|queued| queued.vnode).collect();
                    self.handover.has_waiting_vnodes.store(!awaited.is_empty(), Ordering::Release);
                    *self.handover.waiting_vnodes.lock() = awaited;
                    return drained();
                }
                ready
            };
            ready.into_iter().for_each(|queued| self.run_queued(batch, queued));
        }
    }

    /// Forwards a request to its coordinator, once that node knows that this one is leaving.
    pub(super) fn queue_or_forward(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        to: MemberIndex,
        mode: ForwardMode,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        match self.try_queue(batch, task, mode, reply_to) {
            Ok(queued) => queued,
            Err(reply_to) => {
                let vnode = Some(task.vnode);
                self.forwarder.forward(batch, task.request, vnode, to, mode, reply_to)
            }
        }
    }

    /// Runs a forwarded request, forwards it again, or queues it until the coordinator is known.
    pub(crate) fn execute_for_peer(
        &self,
        batch: &mut Batch,
        permits: &mut Permits,
        task: VnodeRequest<'_, '_>,
        mode: ForwardMode,
        out: &mut Reply,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let is_blocking = task.request.can_block();
        let is_behind_queue = self.handover.must_queue(task);
        let is_paused = is_behind_queue && self.handover.is_paused();
        if is_paused && is_blocking {
            // The sender routes it again.
            return RequestOutcome::Replied(FwdStatus::Unserved);
        }
        // The sender routed by the previous topology, so the request may need another hop.
        let mode = ForwardMode { is_reforwarded: mode.is_reforwarded && !is_paused, ..mode };
        let may_wait = is_behind_queue || self.cluster.is_on_standby() || self.cluster.is_leaving();
        if may_wait && !is_blocking && !mode.is_fallback {
            return match self.try_queue(batch, task, mode, reply_to) {
                Ok(queued) => queued,
                Err(reply_to) if self.handover.must_queue(task) => {
                    self.queue_for_coordinator(batch, task, mode, reply_to)
                }
                Err(reply_to) => {
                    self.serve_peer(batch, task, mode, out, &mut take_once(|| reply_to))
                }
            };
        }
        let (request, routes, take) =
            (task.request, &self.cluster.routes, &mut take_once(|| reply_to));
        // The reply to a read may be long, and have to wait until the link has drained.
        let can_run = request.spec.has_one_key(request.args)
            && !mode.is_fallback
            && routes.reachability(routes.me()).is_quorum_eligible()
            && (request.writes() || !self.replication.must_defer_reply(batch.origin, LARGE));
        let ran = can_run.then(|| permits.try_run(self, batch, request, out, take)).flatten();
        ran.unwrap_or_else(|| self.serve_peer(batch, task, mode, out, take))
    }

    pub(super) fn serve_peer(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        mode: ForwardMode,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let VnodeRequest { request, vnode } = task;
        if self.must_split(request) {
            return self.execute_each(batch, request, Some(mode), out, reply_to);
        }
        match self.cluster.admission_for(request).route_peer_request(
            vnode,
            &request.traits(),
            forward_reason(&self.cluster, mode),
        ) {
            RouteDecision::Local | RouteDecision::ReplicaRead => {
                self.scheduler.coordinate(batch, task, out, reply_to)
            }
            // The sender routes it again.
            RouteDecision::Forward { .. } | RouteDecision::Rejected(_) if request.can_block() => {
                RequestOutcome::Replied(FwdStatus::Unserved)
            }
            RouteDecision::Forward { to, .. } => {
                let mode = ForwardMode { is_reforwarded: true, is_fallback: false, ..mode };
                self.forwarder.forward(batch, request, Some(vnode), to, mode, reply_to())
            }
            RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting) => {
                self.queue_for_coordinator(batch, task, mode, reply_to())
            }
            RouteDecision::Rejected(error) => self.coordinator.reject(out, error),
        }
    }

    fn is_queueing(&self) -> bool {
        self.cluster.is_on_standby() || self.cluster.is_leaving() || self.handover.is_paused()
    }

    /// Checks whether this node is still waiting for a peer, and runs or times out the queued
    /// requests.
    pub(crate) fn poll_handover_queue(&self, batch: &mut Batch) {
        if self.cluster.is_on_standby() {
            self.cluster.forget_replaced_predecessors();
            let others = self.cluster.pending_step_backs();
            if others.is_empty() {
                return self.resume_coordinating(batch);
            }
            // Every status message repeats the request; this covers a lost one.
            for peer in others {
                self.replication.send_status(peer, &self.engine);
            }
        }
        if !self.is_queueing() {
            return self.run_unblocked_queue(batch, || ());
        }
        let late: VecDeque<QueuedRequest> = {
            let mut queued = self.handover.queue.lock();
            let all = mem::take(&mut *queued).into_iter();
            let (late, still) =
                all.partition(|queued| queued.deferred.routing_deadline <= batch.monotonic);
            *queued = still;
            late
        };
        for queued in late {
            let mut reply = Reply::new(queued.deferred.request.protocol);
            self.coordinator.reject(&mut reply, AdmissionError::CoordinatorChanging);
            let reply = ReplyBytes::from(&reply.bytes[..]);
            batch.complete(queued.deferred.reply_to, FwdStatus::NotRun, reply);
        }
    }

    /// Handles a `peer` that has stepped back.
    pub(crate) fn on_stepped_back(&self, batch: &mut Batch, peer: MemberIndex) {
        if self.cluster.on_stepped_back(peer) {
            self.resume_coordinating(batch);
        }
    }

    /// Handles a `peer` that accepts no more writes from the `lost` members, or has disconnected,
    /// so that these may be replaced.
    pub(crate) fn on_unfollowed(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        lost: impl Iterator<Item = MemberIndex>,
    ) {
        if self.cluster.on_unfollowed(peer, lost) && !self.is_queueing() {
            self.run_unblocked_queue(batch, || ());
        }
    }

    /// Ends the standby and starts coordinating.
    fn resume_coordinating(&self, batch: &mut Batch) {
        self.cluster.update_local_state(&self.engine);
        self.run_unblocked_queue(batch, || self.cluster.end_standby());
    }

    /// Runs the queued requests, then those that arrive meanwhile. Calls `end` under the lock once
    /// none is left.
    fn drain_queue(&self, batch: &mut Batch, end: impl FnOnce(&Cluster)) {
        loop {
            let queued = {
                let mut queued = self.handover.queue.lock();
                if queued.is_empty() {
                    return end(&self.cluster);
                }
                mem::take(&mut *queued)
            };
            queued.into_iter().for_each(|queued| self.run_queued(batch, queued));
        }
    }

    fn run_queued(&self, batch: &mut Batch, queued: QueuedRequest) {
        let decision = self.route_queued(&queued);
        let QueuedRequest { deferred, vnode, mode } = queued;
        deferred.resume(&self.local, batch, &mut |batch, request, out, take| {
            let task = VnodeRequest { request, vnode };
            Some(match decision {
                _ if matches!(request.spec.run, ExecKind::FanOut(_)) => {
                    self.resume_fan_out(batch, request, mode, out, take)
                }
                // It has waited long enough, so do not queue it again.
                RouteDecision::Rejected(_) if self.cluster.routes.is_held(vnode) => {
                    self.coordinator.reject(out, AdmissionError::CoordinatorChanging)
                }
                RouteDecision::Rejected(error) => self.coordinator.reject(out, error),
                _ if batch.origin.is_some() => self.serve_peer(batch, task, mode, out, take),
                _ if self.must_split(request) => self.execute_each(batch, request, None, out, take),
                RouteDecision::Local => self.scheduler.coordinate(batch, task, out, take),
                RouteDecision::Forward { to, is_fallback: false } => {
                    self.forwarder.forward(batch, request, Some(vnode), to, mode, take())
                }
                _ => self.execute_at(batch, task, mode, out, take),
            })
        });
    }
}

impl Executor {
    /// Runs the requests that were queued during the pause, in order, and ends it.
    pub(crate) fn resume(self: &Arc<Self>) {
        if !self.router.handover.is_paused() {
            return;
        }
        let end_pause = || self.router.handover.is_paused.store(false, Ordering::Release);
        if self.cluster.is_on_standby() || self.cluster.is_leaving() {
            // The handover that is in progress runs them when it ends.
            let _held = self.router.handover.queue.lock();
            return end_pause();
        }
        let mut batch = self.batch();
        self.begin(&mut batch);
        self.router.run_unblocked_queue(&mut batch, end_pause);
        self.spawn_commit(batch);
    }

    /// Waits until the writes of all batches started so far are in the replication streams.
    pub(crate) async fn wait_for_earlier_batches(&self) {
        let mut before = loop {
            match self.grace_periods.start_grace_period() {
                Some(before) => break before,
                None => sleep(POLL_INTERVAL).await,
            }
        };
        while !self.grace_periods.has_elapsed(&mut before) {
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until all requests started so far have finished.
    pub(crate) async fn wait_for_earlier_requests(&self) {
        self.wait_for_earlier_batches().await;
        let mut writes = self.inflight.pending_writes.lock().keys_where(|_| true);
        let mut operations = self.coordinator.operations.0.lock().keys_where(|_| true);
        while !writes.is_empty() || !operations.is_empty() {
            sleep(POLL_INTERVAL).await;
            writes.retain(|&key| self.inflight.pending_writes.lock().find(key).is_some());
            operations.retain(|&key| self.coordinator.operations.0.lock().find(key).is_some());
        }
    }

    /// Steps back for `peer`, which coordinates again: notifies it once no batch that started
    /// before is still running here.
    pub(crate) fn step_back(self: &Arc<Self>, peer: MemberIndex) {
        let node = self.clone();
        spawn(async move {
            node.wait_for_earlier_batches().await;
            node.pubsub.send_expiry_watermarks(peer);
            let amend = |status| StatusMessage { stepped_back: true, ..status };
            node.replication.send_status_with(peer, &node.engine, amend);
        });
    }

    /// Hands coordination over to the peers at shutdown, ordered after all of this node's writes.
    pub(crate) async fn leave(&self) {
        if self.cluster.routes.members() < 2 {
            return;
        }
        self.cluster.begin_leaving(&self.engine);
        self.wait_for_earlier_batches().await;
        self.cluster.allow_leave_announcement();
        self.replication.broadcast_status(&self.engine);
        let mut batch = self.batch();
        self.begin(&mut batch);
        self.router.drain_queue(&mut batch, Cluster::finish_leaving);
        // On failure, waiting requests are answered at their next deadline.
        let _ = self.commit_batch(&mut batch).await;
        self.drain_peer_requests().await;
    }

    /// Waits until all requests from peers are answered, or until the request timeout.
    async fn drain_peer_requests(&self) {
        let mut quiet_since = Instant::now();
        let deadline = quiet_since + Duration::from_millis(self.local.request_timeout_ms.into());
        while quiet_since.elapsed() < QUIET_PERIOD && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            if self.inflight.has_pending_replies() {
                quiet_since = Instant::now();
            }
        }
    }
}
