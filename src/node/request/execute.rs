//! The coordinator's data path (Dynamo §4.5): route → admit → run → replicate → reply.
//!
//! A command whose reply is known at once writes it to the caller's buffer and touches nothing
//! asynchronous. Otherwise it leaves a [`ReplyTo`] behind, and the reply follows later.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::id::{MemberIndex, VnodeId};
use crate::base::time::UnixMs;
use crate::command::spec::{ExecKind, ReplyMerge};
use crate::coordinator::admission::{AdmissionError, RouteDecision};
use crate::coordinator::routing_table::{ReplicaSet, WriteRecipient};
use crate::coordinator::sloppy_quorum::{Fallback, QuorumPlan};
use crate::node::common::batch::{AckWait, AckWaiter, Batch, PendingWrite, ReplyTo, TakeReplyTo};
use crate::node::common::reply_queue::ReplyBytes;
use crate::node::common::scatter_gather::{MergeRule, ScatterGather};
use crate::node::common::{ColdKeys, DONE, Request, RequestOutcome, VnodeRequest, reply_error};
use crate::peer::message::{ForwardMode, FwdStatus};
use crate::resp::reply::Reply;
use crate::ring::slot::slot_of;
use crate::value::record::{decode_key, decode_txn, is_txn};

use super::Executor;
use super::invoke::run_keyless;
use super::permit::Permits;
use super::txn::loads_on_demand;

/// Approximate size of the reply to one part of a command.
pub(super) const PART_REPLY_SIZE: usize = 8;

impl Executor {
    /// Runs a request on keys. `reply_to` is called only if the reply must wait.
    pub(in crate::node) fn execute(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        if self.cluster.has_moving_key(request) {
            return self.reject(out, AdmissionError::PrefixMoving);
        }
        if self.groups.is_any() {
            match self.group_for(request) {
                Ok(Some(group)) => {
                    return self.execute_in_group(batch, &group, request, out, reply_to);
                }
                Ok(None) => {}
                Err(why) => return reply_error(out, why),
            }
        }
        match request.spec.run {
            ExecKind::Slot(_) => match self.single_vnode(request) {
                // The command may access any key if one node has them all.
                Some(vnode) if self.may_read_any_key(request, vnode) => {
                    self.execute_as_txn(batch, request, out, reply_to)
                }
                Some(vnode) => {
                    let task = VnodeRequest { request, vnode };
                    self.execute_at(batch, task, ForwardMode::WHOLE, out, reply_to)
                }
                None if request.key_indexes().next().is_none() => {
                    // The key count is invalid, and the handler has the error reply for that.
                    run_keyless(batch, request, out);
                    RequestOutcome::Replied(FwdStatus::NotRun)
                }
                None => self.execute_as_txn(batch, request, out, reply_to),
            },
            ExecKind::Atomic(_) => match self.routing_vnode(request) {
                Ok(Some(vnode)) => {
                    let task = VnodeRequest { request, vnode };
                    self.execute_at(batch, task, ForwardMode::WHOLE, out, reply_to)
                }
                // Without keys nothing is cold, and nothing changes.
                Ok(None) => {
                    let mark = out.bytes.len();
                    match self.run_txn(batch, request, out) {
                        Ok(()) => self.finish_reply(batch, mark, out, reply_to),
                        Err(_) => reply_error(out, "ERR a script without keys needs none"),
                    }
                }
                Err(why) => reply_error(out, why),
            },
            ExecKind::PerKey { .. } if self.is_atomic_write(request) => {
                self.execute_as_txn(batch, request, out, reply_to)
            }
            ExecKind::PerKey { stride, merge, .. } => {
                self.execute_each(batch, request, stride, merge, out, reply_to)
            }
            ExecKind::FanOut(whole) => self.execute_fan_out(batch, request, whole, out, reply_to),
            ExecKind::Admin(_) | ExecKind::Session(_) | ExecKind::Peer(_) => {
                unreachable!("{} is run by the node or the session", request.spec.name)
            }
        }
    }

    /// The vnode of a request whose keys are all in one slot of one ring.
    pub(super) fn single_vnode(&self, request: &Request<'_>) -> Option<VnodeId> {
        // A command spec always knows the positions of its keys.
        let mut keys = request.spec.key_positions(request.args).ok()?.into_iter();
        let first = keys.next()?;
        let known = request.slot.filter(|_| first == 1);
        let slot = known.unwrap_or_else(|| slot_of(request.args[first]));
        let vnode = self.cluster.vnode_at(request.args[first], slot);
        let is_in_vnode = |key| slot_of(key) == slot && self.cluster.vnode_at(key, slot) == vnode;
        keys.all(|index| is_in_vnode(request.args[index])).then_some(vnode)
    }

    pub(super) fn execute_at(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        mode: ForwardMode,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let VnodeRequest { request, vnode } = task;
        match self.cluster.admission_for(request).route_client_request(vnode, &request.traits()) {
            decision
                if decision == RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting)
                    || matches!(
                        decision,
                        RouteDecision::Local | RouteDecision::Forward { is_fallback: false, .. }
                    ) && self.handover.has_queued_requests(vnode) =>
            {
                self.queue_for_coordinator(batch, task, mode, reply_to())
            }
            RouteDecision::Local => self.coordinate(batch, task, out, reply_to),
            RouteDecision::ReplicaRead => {
                let once = |batch: &mut Batch, out: &mut Reply| {
                    self.run_read(batch, task, out).map(|()| DONE)
                };
                self.run_or_park(batch, task, out, reply_to, once)
            }
            RouteDecision::Forward { to, is_fallback: false } => {
                if self.cluster.is_holding_all_requests() {
                    return self.queue_or_forward(batch, task, to, mode, reply_to());
                }
                self.forward(batch, request, Some(vnode), to, mode, reply_to())
            }
            RouteDecision::Forward { to, is_fallback: true } => {
                let mode = ForwardMode { is_fallback: true, ..mode };
                self.forward(batch, request, None, to, mode, reply_to())
            }
            RouteDecision::Rejected(error) => self.reject(out, error),
        }
    }

    /// Replies with the reason for a rejection, and counts it.
    pub(super) fn reject(&self, out: &mut Reply, error: AdmissionError) -> RequestOutcome {
        match error {
            AdmissionError::NoReplica if self.cluster.config_check.is_removed() => {
                return self.cluster_down(
                    out,
                    "CLUSTERDOWN this node is no longer a member of its cluster, nothing was done",
                );
            }
            // A node that has met no peer yet is not compatible either, but nothing differs.
            AdmissionError::NoReplica
                if !self.cluster.config_check.is_compatible()
                    && !self.cluster.differing_peers().is_empty() =>
            {
                return self.cluster_down(
                    out,
                    "CLUSTERDOWN this node was started with other settings than its peers (see its \
                     log), nothing was done",
                );
            }
            AdmissionError::NoReplica => self.metrics.clusterdown.bump(),
            AdmissionError::CoordinatorReconnecting
            | AdmissionError::CoordinatorChanging
            | AdmissionError::PrefixMoving => self.metrics.tryagain.bump(),
            AdmissionError::HintsFull | AdmissionError::NoQuorum(_) => self.metrics.noquorum.bump(),
            AdmissionError::Contract(_) => {}
        }
        reply_error(out, error.to_string())
    }

    pub(super) fn cluster_down(&self, out: &mut Reply, text: &str) -> RequestOutcome {
        self.metrics.clusterdown.bump();
        reply_error(out, text)
    }

    /// Coordinates a request for keys of one vnode, of which this node is a replica or a fallback
    /// replica.
    pub(in crate::node) fn coordinate(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        if task.request.can_block() {
            return self.coordinate_blocking(batch, task, out, reply_to);
        }
        self.coordinate_now(batch, task, out, reply_to)
    }

    /// The same, but never blocks on a key.
    pub(super) fn coordinate_now(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        // A blocking command arrives unwrapped; every other cross-vnode request is a transaction by
        // now.
        if task.request.can_block() && self.spans_vnodes(task.request) {
            return self.coordinate_as_txn(batch, task, out, reply_to);
        }
        // Shared by the immediate and the parked path; only one of them takes it.
        let reply_to = std::cell::Cell::new(Some(reply_to));
        let take = || reply_to.take().expect("the reply target is taken once")();
        let once = |batch: &mut Batch, out: &mut Reply| {
            self.coordinate_once(batch, task, out, &mut { take })
        };
        self.run_or_park(batch, task, out, &mut { take }, once)
    }

    /// Runs a request that was parked, after routing it again.
    pub(super) fn run_resumed(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Result<RequestOutcome, ColdKeys> {
        let VnodeRequest { request, vnode } = task;
        match self.cluster.admission_for(request).reroute(vnode, &request.traits()) {
            RouteDecision::ReplicaRead => self.run_read(batch, task, out).map(|()| DONE),
            RouteDecision::Rejected(error) => Ok(self.reject(out, error)),
            RouteDecision::Forward { to, is_fallback: false } => {
                let is_part = matches!(request.spec.run, ExecKind::PerKey { .. });
                let mode = ForwardMode { is_part, ..ForwardMode::WHOLE };
                Ok(self.forward(batch, request, Some(vnode), to, mode, reply_to()))
            }
            RouteDecision::Local | RouteDecision::Forward { .. } => {
                self.coordinate_once(batch, task, out, reply_to)
            }
        }
    }

    /// Makes one attempt. `Err` lists the cold keys to load first; nothing was changed or written.
    fn coordinate_once(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Result<RequestOutcome, ColdKeys> {
        let VnodeRequest { request, vnode } = task;
        let plan = match self.admit(request, vnode, batch.now) {
            Ok(plan) => plan,
            Err(rejection) => return Ok(self.reply_rejection(request, rejection, out)),
        };
        if plan.needs_quorum_round(request.writes()) {
            let reply_to = match self.digest_read_peer(task, &plan) {
                Some(peer) => {
                    match self.begin_digest_read(batch, task, &plan, peer, out, reply_to)? {
                        Ok(outcome) => return Ok(outcome),
                        Err(reply_to) => reply_to,
                    }
                }
                None => {
                    self.require_hot(request, vnode, batch.now)?;
                    reply_to()
                }
            };
            return Ok(self.begin_quorum(batch, task, &plan, reply_to));
        }
        if request.writes() {
            return self.run_write(batch, task, &plan, out, reply_to);
        }
        self.run_read(batch, task, out).map(|()| DONE)
    }

    /// Returns `Err` with the request's cold keys, if it has any.
    fn require_hot(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Result<(), ColdKeys> {
        if loads_on_demand(request) {
            return Ok(());
        }
        let cold = self.engine.cold_among(self.engine.keys_with_vnodes(request, vnode), now);
        if cold.is_empty() { Ok(()) } else { Err(cold) }
    }

    /// Runs a command under the vnode's lock and leaves its records in `batch.records`. `Err` lists
    /// the cold keys that it needs; nothing was changed or written.
    pub(super) fn run_locally(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        let _touch = task.request.touch_guard();
        if let Some(ran) = self.run_off_lock(batch, task, out) {
            return ran;
        }
        match task.request.spec.run {
            ExecKind::Atomic(_) => self.run_txn(batch, task.request, out),
            _ => self.write_locked(batch, task, out),
        }
    }

    /// Runs a command on one vnode of this replica. `Err` lists the cold keys that it needs.
    #[inline]
    pub(super) fn run_command(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
    ) -> Result<(), ColdKeys> {
        if task.request.writes() {
            self.write_locked(batch, task, out)
        } else {
            self.run_read(batch, task, out)
        }
    }

    /// Runs a command on one key if it need wait for nothing. Returns `false` if nothing was done.
    pub(super) fn run_at_once(
        &self,
        batch: &mut Batch,
        permits: &mut Permits,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> bool {
        let (key, writes) = (self.cluster.locate(request.args[1], request.slot), request.writes());
        let permit = permits.admit(self, request, &[key], batch.now);
        let has_run = permit
            .is_some_and(|it| !it.needs_precheck && it.allows_large && (!writes || it.w.0 == 1))
            && self.run_command(batch, VnodeRequest { request, vnode: key.vnode }, out).is_ok();
        if has_run && writes && !self.is_single_node() {
            self.replicate(batch, key.vnode, &[], None, 1);
        }
        has_run
    }

    /// Updates the sloppy quorum metrics for a write with these fallback replicas.
    fn count_sloppy_write(&self, vnode: VnodeId, fallbacks: &[Fallback]) {
        if !fallbacks.is_empty() {
            self.metrics.sloppy_writes.bump();
        }
        if !self.cluster.routes.receives_writes(vnode, self.cluster.routes.me()) {
            self.metrics.blind_writes.bump();
        }
    }

    fn run_write(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        plan: &QuorumPlan,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Result<RequestOutcome, ColdKeys> {
        let (mark, vnode) = (out.bytes.len(), task.vnode);
        self.run_locally(batch, task, out)?;
        batch.has_run = true;
        if batch.records.ends.is_empty() {
            return Ok(self.finish_reply(batch, mark, out, reply_to));
        }
        self.count_sloppy_write(vnode, &plan.fallbacks);
        if plan.effective.w <= 1 && !self.cluster.routes.is_moving() {
            self.replicate(batch, vnode, &[], None, 1);
            return Ok(self.finish_reply(batch, mark, out, reply_to));
        }
        let reply = SmallVec::from_slice(&out.bytes[mark..]);
        out.bytes.truncate(mark);
        let reply_to = self.attach_publishes(batch, reply_to());
        self.replicate_and_wait(batch, vnode, plan, reply_to, reply);
        Ok(RequestOutcome::Pending)
    }

    /// Sends the records of the last command to the other replicas and the fallback replicas. The
    /// reply waits until W nodes, including this one, have them.
    pub(super) fn replicate_and_wait(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        plan: &QuorumPlan,
        reply_to: ReplyTo,
        reply: ReplyBytes,
    ) {
        let waiter = AckWaiter::BatchWrite(batch.pending_writes.len());
        let sent = self.replicate(batch, vnode, &plan.fallbacks, Some(waiter), plan.effective.w);
        self.await_acks(batch, sent, (plan.effective.w, plan.contract_w), reply_to, reply);
    }

    /// Holds the reply of the write that was just [replicated](Self::replicate) with a waiter.
    pub(super) fn await_acks(
        &self,
        batch: &mut Batch,
        (candidates, replicas): (u16, &ReplicaSet),
        (w, contract_w): (u8, u8),
        reply_to: ReplyTo,
        reply: ReplyBytes,
    ) {
        let (nth, deadline) =
            (batch.pending_writes.len(), self.deadline(batch, batch.records.bytes.len()));
        match self.cluster.routes.tally(replicas, candidates, w, contract_w) {
            Some(tally) => {
                batch.pending_writes.push(PendingWrite { tally, reply_to, reply, deadline })
            }
            None => {
                // The next write will reuse this index, so no acknowledgement of this write may
                // count for it.
                let is_other =
                    |wait: &AckWait| !matches!(wait.waiter, AckWaiter::BatchWrite(at) if at == nth);
                for peer in 0..batch.outgoing.len() as MemberIndex {
                    batch.to(peer).waits.retain(is_other);
                }
                batch.complete(reply_to, FwdStatus::Ok, reply);
            }
        }
    }

    /// Sends the records of the last command to every other replica (into its backlog if it has no
    /// link) and to the fallback replicas. Returns the quorum-eligible recipients as a bitmap of
    /// replica indexes, and registers `waiter` with each. The peers needed for W copies, and at
    /// least one, get the records at once; the others shortly after.
    pub(in crate::node) fn replicate(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        fallbacks: &[Fallback],
        waiter: Option<AckWaiter>,
        w: u8,
    ) -> (u16, &ReplicaSet) {
        let (mut candidates, replicas) = (0, self.cluster.routes.replica_set(vnode));
        let first = self.cluster.routes.first_write_targets(vnode, usize::from(w.max(2) - 1));
        let (outgoing, records) = (&mut batch.outgoing, &batch.records);
        let is_here = records.ends.len() <= 1 && !records.is_txn;
        // A record split from a transaction goes to the vnode of its own key.
        let home = |record: &[u8]| match decode_key(record) {
            Ok(key) => self.cluster.vnode_of(key),
            Err(_) => vnode,
        };
        self.cluster.routes.recipients(replicas, fallbacks).for_each(
            |WriteRecipient { position: replica_index, peer, is_quorum_eligible }| {
                let outgoing = outgoing.to(peer);
                for record in records.iter() {
                    if is_txn(record) && !self.replication.has_txns(peer) {
                        let parts = decode_txn(record).and_then(Result::ok).unwrap_or_default();
                        parts.into_iter().for_each(|part| outgoing.replicate(home(part), part));
                        continue;
                    }
                    outgoing.replicate(if is_here { vnode } else { home(record) }, record);
                }
                outgoing.is_awaited |= first.contains(&peer) || !fallbacks.is_empty();
                if is_quorum_eligible {
                    candidates |= 1 << replica_index;
                    if let Some(waiter) = waiter {
                        outgoing.waits.push(AckWait { nth: outgoing.reps, waiter, replica_index });
                    }
                }
            },
        );
        (candidates, replicas)
    }

    fn execute_each(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        stride: usize,
        merge: ReplyMerge,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let name = request.args[0];
        let parts = request.args[1..].chunks_exact(stride);
        if !parts.remainder().is_empty() {
            return reply_error(
                out,
                format!("ERR wrong number of arguments for '{}' command", request.spec.name),
            );
        }
        let count = parts.len();
        // Prefetch: the keys are in scattered cache lines.
        let slots = self.prefetch(parts.clone().map(|keyed| keyed[0]), request.writes());
        let mut permits = Permits::default();
        let mut gather: Option<Arc<ScatterGather>> = None;

        let mut scratch = Reply::new(request.protocol);
        scratch.bytes.reserve(PART_REPLY_SIZE * count);
        let mut ends: SmallVec<[(usize, FwdStatus); 16]> = SmallVec::new();
        let rule = MergeRule::Merge(merge);
        for ((index, keyed), &slot) in parts.enumerate().zip(&slots) {
            let args = &[name, keyed[0], keyed[stride - 1]][..=stride];
            let request = Request { args, slot: Some(slot), ..*request };
            let vnode = self.cluster.vnode_at(keyed[0], slot);
            let mark = scratch.bytes.len();
            if self.run_at_once(batch, &mut permits, &request, &mut scratch) {
                ends.push((scratch.bytes.len(), FwdStatus::Ok));
                continue;
            }
            let gather = &mut gather;
            let later = &mut || {
                let combined = gather.get_or_insert_with(|| {
                    let reply_to = reply_to();
                    let writes = request.writes();
                    Arc::new(ScatterGather::new(rule, request.protocol, writes, count, reply_to))
                });
                ReplyTo::Part { gather: combined.clone(), index }
            };
            let outcome = self.execute_at(
                batch,
                VnodeRequest { request: &request, vnode },
                ForwardMode::PART,
                &mut scratch,
                later,
            );
            match outcome {
                RequestOutcome::Replied(status) => ends.push((scratch.bytes.len(), status)),
                RequestOutcome::Pending => {
                    scratch.bytes.truncate(mark);
                    ends.push((mark, FwdStatus::Uncertain));
                }
            }
        }
        let parts = ends.iter().scan(0, |start, &(end, status)| {
            let bytes = &scratch.bytes[*start..end];
            *start = end;
            Some((status, bytes))
        });
        match gather {
            Some(combined) => {
                for (index, (status, bytes)) in parts.enumerate() {
                    if !bytes.is_empty() {
                        let reply_to = ReplyTo::Part { gather: combined.clone(), index };
                        batch.complete(reply_to, status, SmallVec::from_slice(bytes));
                    }
                }
                RequestOutcome::Pending
            }
            None => {
                let combined =
                    ScatterGather::merge_parts(rule, request.protocol, request.writes(), parts);
                out.bytes.extend_from_slice(&combined.1);
                RequestOutcome::Replied(combined.0)
            }
        }
    }
}
