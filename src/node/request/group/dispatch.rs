//! The node's side of a request for a group: finds the group, and runs, forwards or queues the
//! request.

use std::sync::Arc;

use crate::common::batch::{Batch, ReplyTo, TakeReplyTo};
use crate::common::blocked_clients::{BlockedAt, BlockedClient};
use crate::common::held_output::extend_deadlines;
use crate::common::receipt::SESSION_REQUEST;
use crate::common::reply_queue::ReplyBytes;
use crate::common::{DeferredRequest, Progress, Request, RequestOutcome, reply_error};
use crate::request::forward::{ForwardTarget, Forwarder};
use crate::request::inflight::error_reply;
use crate::request::router::Router;
use crate::request::{Executor, run_detached};
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_coordinator::blocked_queue::{UnblockReason, WaiterId};
use kvorum_linear::replica::GroupRoute;
use kvorum_linear::replica::election_outlook::ElectionOutlook;
use kvorum_peer::message::forward::{ForwardMode, FwdStatus};
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::yield_now;

use super::LinearGroup;
use super::gated::LEADER_CHANGED;

pub(in crate::request) const CROSS_GROUP: &str =
    "CROSSSLOT Keys in request belong to different keyspaces, one of level linear";
const NO_LEADER: &str =
    "CLUSTERDOWN no majority of this keyspace's replicas is reachable, nothing was done";
const NOT_ELECTED: &str =
    "CLUSTERDOWN this keyspace's replicas have elected no leader, nothing was done";
const STALLED: &str = "CLUSTERDOWN this keyspace's replicas have elected no leader, nothing was \
    done; if most of them were restored or lost their data, run `kvorum cluster recover`";
const NOT_SERVING: &str =
    "TRYAGAIN this keyspace's leader is unreachable or overloaded, nothing was done";

impl Router {
    /// Runs a request for the keys of a group, or a command over all of them.
    pub(in crate::request) fn execute_in_group(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        request: &Request<'_>,
        out: &mut Reply,
        take: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        if let Some(outcome) = self.dispatch_to_leader(batch, group, request, false, out, take) {
            return outcome;
        }
        let reply_to = take();
        if let Some(replies) = reply_to.client().filter(|_| request.can_block()) {
            // A timeout is remembered, and takes effect after the first look at the keys.
            replies.block_at(BlockedAt::Queued);
        }
        let progress = Progress::deferred(&reply_to);
        group.queue.push(DeferredRequest::new(&self.local, batch, request, reply_to));
        RequestOutcome::Pending(progress)
    }

    /// Runs, forwards or rejects a request. `None` if it must wait. `is_first`: it is the head of
    /// the group's queue.
    fn dispatch_to_leader(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        request: &Request<'_>,
        is_first: bool,
        out: &mut Reply,
        take: TakeReplyTo<'_>,
    ) -> Option<RequestOutcome> {
        let (route, scheduler) = group.state.read().clone();
        // Checked after the session, which puts its requests in the queue before it is removed.
        let is_behind_queue = || !is_first && group.queue.is_active();
        match route {
            GroupRoute::Forward(_) | GroupRoute::Down if request.session_tag.is_some() => {
                Some(RequestOutcome::Replied(FwdStatus::Unserved))
            }
            GroupRoute::Serve if group.is_deciding(route) || is_behind_queue() => None,
            GroupRoute::Down if group.awaits_decision() || is_behind_queue() => None,
            GroupRoute::Serve => scheduler?.execute_as_leader(batch, request, out, take),
            GroupRoute::Wait => None,
            GroupRoute::Down => {
                let why = match *group.outlook.lock() {
                    ElectionOutlook::DataLost => STALLED,
                    ElectionOutlook::Delayed => NOT_ELECTED,
                    _ => NO_LEADER,
                };
                Some(self.coordinator.cluster_down(out, why))
            }
            GroupRoute::Forward(leader) => {
                let peer = self.cluster.routes.index(leader)?;
                let target = ForwardTarget { peer, mode: ForwardMode::WHOLE, is_follower: false };
                self.forward_in_session(batch, group, target, request, is_first, take)
            }
        }
    }

    /// Forwards a follower to `peer`. `None` unless that still leads, and nothing waits for it.
    pub(in crate::request) fn forward_follower_to_leader(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        peer: MemberIndex,
        request: &Request<'_>,
        take: TakeReplyTo<'_>,
    ) -> Option<RequestOutcome> {
        let target = ForwardTarget { peer, mode: ForwardMode::WHOLE, is_follower: true };
        let is_leader = group.route() == GroupRoute::Forward(self.cluster.routes.node(peer));
        is_leader.then(|| self.forward_in_session(batch, group, target, request, false, take))?
    }

    fn forward_in_session(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        target: ForwardTarget,
        request: &Request<'_>,
        is_first: bool,
        take: TakeReplyTo<'_>,
    ) -> Option<RequestOutcome> {
        let leader = (self.cluster.routes.node(target.peer), target.peer);
        // Checked after the session, which puts its requests in the queue before it is removed.
        let is_next = || is_first || !group.queue.is_active();
        let session = self.forwarder.join_session(group, leader).filter(|_| is_next())?;
        let reply_to = take();
        if reply_to.peer().is_some() && request.can_block() {
            // The client's node owns the timeout, so it must know where the request waits.
            batch.complete(reply_to, FwdStatus::Unserved, ReplyBytes::new());
            return Some(RequestOutcome::PENDING);
        }
        let (home, forward) = (group.spec.home(), group.leader_forward(request, session.as_ref()));
        Some(self.forwarder.forward_to_leader(batch, request, target, home, forward, reply_to))
    }

    /// Dispatches one waiting request, or returns it.
    fn dispatch_one(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        waiting: DeferredRequest,
    ) -> Option<DeferredRequest> {
        let is_late = waiting.routing_deadline <= batch.monotonic && !group.awaits_decision();
        waiting.resume(&self.local, batch, &mut |batch, request, out, take| {
            let outcome = self.dispatch_to_leader(batch, group, request, true, out, take);
            outcome.or_else(|| is_late.then(|| reply_error(out, NOT_SERVING)))
        })
    }

    /// Routes again the requests that are blocked here: all if this node's leadership `has_ended`,
    /// and otherwise those whose keys move to another ring.
    pub(crate) fn reroute_group_blocked(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        has_ended: bool,
    ) {
        if !has_ended && self.cluster.key_placement().is_main_ring_only() {
            return;
        }
        let must_leave = |blocked: &BlockedClient| {
            has_ended || blocked.request.with(|request| self.cluster.has_moving_key(request))
        };
        for blocked in group.blocked.take(must_leave) {
            match blocked.reply_to {
                ReplyTo::Peer { .. } => {
                    batch.complete(blocked.reply_to, FwdStatus::Unserved, ReplyBytes::new())
                }
                reply_to => {
                    run_detached(batch, blocked.request.protocol, reply_to, |batch, out, take| {
                        blocked.request.with(|request| self.execute(batch, request, out, take))
                    })
                }
            }
        }
    }

    /// Ends a wait for a group's keys. Its nil says that they were empty, so it is held like a read.
    pub(in crate::request) fn unblock_in_group(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        id: WaiterId,
        ending: UnblockReason,
    ) {
        let end = |batch: &mut Batch| {
            if let Some((reply_to, reply)) = group.blocked.end(id, ending) {
                batch.complete(reply_to, FwdStatus::Ok, reply);
            }
        };
        if group.scheduler().and_then(|scheduler| scheduler.run_gated(batch, false, end)).is_some()
        {
            return;
        }
        // The next leader ends it. Only a request that is running stays.
        self.reroute_group_blocked(batch, group, true);
        if let Some((reply_to, _)) = group.blocked.end(id, ending) {
            batch.complete(reply_to, FwdStatus::NotRun, error_reply(LEADER_CHANGED));
        }
    }

    /// Handles a peer's request to end a blocking command that it has forwarded.
    pub(crate) fn on_forward_end(&self, batch: &mut Batch, peer: MemberIndex, id: u64, reason: u8) {
        self.local.blocked.on_forward_end(batch, peer, id, reason);
        for group in self.groups.all() {
            let find = |id| group.blocked.table.lock().forwarded.get(&(peer, id)).copied();
            let waiter = find(id | SESSION_REQUEST).or_else(|| find(id));
            if let (Some(waiter), Some(ending)) = (waiter, UnblockReason::from_code(reason)) {
                self.unblock_in_group(batch, &group, waiter, ending);
            }
        }
    }
}

impl Executor {
    /// Dispatches a group's waiting requests, in order, until one must wait longer.
    pub(crate) async fn dispatch_waiting(&self, batch: &mut Batch, group: &LinearGroup) {
        for pass in 0u64.. {
            if pass > 1 {
                // A read that cannot be sent comes back at once, and only another task can notice
                // that its link is down.
                yield_now().await;
            }
            let mut waiting = group.queue.take();
            if waiting.is_empty() {
                return;
            }
            self.begin(batch);
            while let Some(first) = waiting.pop_front() {
                if let Some(first) = self.router.dispatch_one(batch, group, first) {
                    waiting.push_front(first);
                    break;
                }
                if batch.is_full() {
                    // The leader can now hold the rest back. A queue that moves does not time out.
                    let _ = self.commit_batch(batch).await;
                    yield_now().await;
                    self.begin(batch);
                    extend_deadlines(&mut waiting, self.local.deadline(batch, 0));
                }
            }
            // On failure, the requests are answered at their deadlines.
            let _ = self.commit_batch(batch).await;
            if !waiting.is_empty() {
                return group.queue.put_back(waiting);
            }
        }
    }

    /// Ends the sessions and the blocked requests of `peer`, whose link has closed.
    pub(crate) fn drop_requests_of_peer(&self, peer: MemberIndex) {
        self.local.blocked.drop_blocked_of_peer(peer);
        for group in self.groups.all() {
            group.served.lock().close_for(peer);
            group.blocked.drop_blocked_of_peer(peer);
        }
    }
}

impl Forwarder {
    /// Gives up the requests at a former leader that is silent, or has not answered in time.
    pub(crate) fn abandon_forwards(
        &self,
        batch: &mut Batch,
        group: &LinearGroup,
        is_silent: impl Fn(NodeId) -> bool,
    ) {
        let (route, now) = (group.route(), self.cluster.monotonic_now());
        self.inflight.fail_forwards(batch, |_, forward| {
            if !forward.leader.as_ref().is_some_and(|own| Arc::ptr_eq(&own.queue, &group.queue)) {
                return false;
            }
            let node = self.cluster.routes.node(forward.peer);
            let is_late = forward.routing_deadline <= now && forward.remote_block.is_none();
            route != GroupRoute::Forward(node)
                && forward.is_at(forward.peer)
                && (is_silent(node) || is_late)
        });
    }
}
