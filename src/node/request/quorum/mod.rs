//! Quorum operations: requests that query other replicas before they are answered, including read
//! repair.
//!
//! The state machine is [`kvorum_coordinator::operation`]. This driver turns its RPCs into frames,
//! and the peers' replies into merges, command runs and events.

pub(super) mod digest_read;
pub mod group_precheck;
pub(super) mod hedge;
pub(super) mod key_order;
mod long_script;
pub(super) mod read_failover;
mod replicate;
pub(super) mod rpc;

use std::sync::{Arc, Weak};

use smallvec::SmallVec;

use crate::cluster::Cluster;
use crate::common::batch::{Batch, ReplyTo};
use crate::common::blocked_clients::BlockedAt;
use crate::common::reply_queue::ReplyBytes;
use crate::common::slab::{Slab, SlabKey};
use crate::common::{
    ColdKeys, DONE, OwnedRequest, Progress, Request, RequestOutcome, VnodeRequest, locked_out,
};
use crate::engine::Engine;
use crate::pubsub::monitor::RequestOrigin;
use crate::replication::Replication;
use crate::replication::backpressure::Reservation;
use crate::request::admitted::{AdmittedRequest, Confirmation, RequestForm};
use crate::request::local::LocalExecutor;
use kvorum_base::hash::Digest;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_causality::summary::ObservedEntry;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::flags::Flag;
use kvorum_coordinator::operation::{self, Effect, KeySnapshots};
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_coordinator::quorum_round::QuorumFailure;
use kvorum_coordinator::sloppy_quorum::{Fallbacks, QuorumPlan};
use kvorum_metrics::counters::Metrics;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::lock::Mutex;
use kvorum_storage::store::lock_wait::pause_for_locks;
use kvorum_storage::store::vnode_read::VnodeRead;

use super::Executor;
use super::admission::refuse;
use super::group::LinearGroups;
use super::inflight::Inflight;
use super::invoke::AbsentKeys;
use super::multi_key::MultiKeyCommand;
use super::quorum::hedge::HedgeTimers;
use super::quorum::key_order::KeyQueues;
use super::replica::ReplicaReceiver;
use super::served_pops::ServedPops;
use digest_read::DigestRead;
use group_precheck::GroupPrecheck;
use key_order::QueuePosition;
use long_script::RunThread;

/// The key that replicas are asked about for a script or transaction that declares none. Such a
/// request is routed to vnode 0, which contains this key. Asking proves that a quorum is reachable,
/// so a partitioned coordinator rejects the request like any other.
const PROBE_KEY: &[u8] = b"";

/// All running quorum operations.
#[derive(Debug, Default)]
pub(super) struct OperationTable(pub(super) Mutex<Slab<OperationSlot>>);

/// A digest read, a group precheck or a full operation.
#[derive(Debug)]
#[expect(clippy::large_enum_variant, reason = "most are digest reads")]
pub(super) enum OperationSlot {
    Digest(DigestRead),
    Precheck(GroupPrecheck),
    Full(Arc<Mutex<QuorumTask>>),
}

impl OperationTable {
    fn insert(&self, operation: &Arc<Mutex<QuorumTask>>) -> SlabKey {
        self.0.lock().insert(OperationSlot::Full(operation.clone()))
    }

    fn remove(&self, slab_key: SlabKey) {
        self.0.lock().remove(slab_key);
    }

    /// Removes a digest read, if it is one that has asked `peer`.
    pub(super) fn take_digest_read(
        &self,
        slab_key: SlabKey,
        peer: MemberIndex,
    ) -> Option<DigestRead> {
        let mut all = self.0.lock();
        match all.find(slab_key)? {
            OperationSlot::Digest(read) if read.peer() == peer => {}
            _ => return None,
        }
        match all.remove(slab_key)? {
            OperationSlot::Digest(read) => Some(read),
            OperationSlot::Precheck(_) | OperationSlot::Full(_) => None,
        }
    }
}

/// The request that an operation runs.
#[derive(Debug)]
pub(super) struct OperationRequest {
    pub(crate) request: OwnedRequest,
    /// The indexes of its keys among the arguments.
    keys: SmallVec<u32, 2>,
    pub(crate) vnode: VnodeId,
    /// The vnode of each key; empty if all are in `vnode`.
    vnodes: SmallVec<VnodeId, 2>,
    /// The W of its contract.
    w: u8,
    /// Only a script at level `eventual` writes to fallback replicas after a round.
    fallbacks: Fallbacks,
}

#[derive(Debug)]
pub(crate) struct QuorumTask {
    pub(super) machine: operation::QuorumOperation,
    pub(super) work: OperationRequest,
    pub(super) reply: ReplyBytes,
    /// The keys that the reply reports as missing, if `keymiss` events are enabled.
    pub(super) absent: AbsentKeys,
    pub(crate) reply_to: Option<ReplyTo>,
    pub(super) deadline: MonotonicMs,
    pub(crate) position: QueuePosition,
    /// The unanswered check that it sent as a digest read, and the peer that it went to.
    pub(super) digest_check: Option<(MemberIndex, SlabKey)>,
    thread: RunThread,
    /// Until a write has run.
    reservation: Option<Reservation>,
}

impl OperationRequest {
    /// A request for one key, at index `key` of its arguments.
    pub(super) fn single_key(
        request: OwnedRequest,
        key: u32,
        vnode: VnodeId,
        w: u8,
    ) -> OperationRequest {
        OperationRequest {
            request,
            keys: SmallVec::inline([key]),
            vnode,
            vnodes: SmallVec::new(),
            w,
            fallbacks: Fallbacks::new(),
        }
    }

    pub(super) fn key(&self, index: u32) -> &[u8] {
        self.keys
            .get(index as usize)
            .map_or(PROBE_KEY, |&position| self.request.args.get(position as usize))
    }

    /// The vnode of a key.
    pub(super) fn vnode_of(&self, index: u32) -> VnodeId {
        self.vnodes.get(index as usize).copied().unwrap_or(self.vnode)
    }

    /// The keys that replicas are asked about: at least one.
    fn each_key(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        (0..self.keys.len().max(1) as u32).map(|index| self.key(index))
    }

    /// The states of its keys, which are all in this vnode.
    fn summaries(&self, keys: &VnodeRead<'_>) -> KeySnapshots {
        self.each_key().map(|key| keys.read_summary(key)).collect()
    }

    fn is_txn(&self) -> bool {
        matches!(self.request.spec.run, ExecKind::Atomic(_))
    }

    fn writes(&self) -> bool {
        self.request.spec.flags.has(Flag::Write)
    }
}

/// Writes the error for a cold value that cannot be read.
fn write_read_error(cluster: &Cluster, out: &mut Reply, why: &std::io::Error) {
    out.bytes.clear();
    out.error(cluster.read_error_text(why));
}

/// Admits the requests that this node coordinates, and collects their R or W responses.
pub struct QuorumCoordinator {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) metrics: Arc<Metrics>,
    pub(super) local: Arc<LocalExecutor>,
    pub(super) receiver: Arc<ReplicaReceiver>,
    pub(super) inflight: Arc<Inflight>,
    pub(super) served_pops: Arc<ServedPops>,
    pub(super) groups: Arc<LinearGroups>,
    pub(super) executor: Weak<Executor>,
    /// Quorum operations, which query other replicas first, and their per-key order.
    pub(super) operations: OperationTable,
    pub(super) key_queues: KeyQueues,
    pub(super) hedge: HedgeTimers,
}

impl QuorumCoordinator {
    /// Starts an operation that must query other replicas before it is answered.
    pub(super) fn begin_quorum(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        plan: &QuorumPlan,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let VnodeRequest { request, vnode } = task;
        let writes = request.writes();
        let is_deferred =
            writes && (reply_to.is_whole_request() || matches!(reply_to, ReplyTo::Blocked { .. }));
        match writes {
            true => self.metrics.quorum_prechecks.bump(),
            false => self.metrics.quorum_reads.bump(),
        }
        let owned_request = OwnedRequest::of(request);
        let keys = request.key_indexes().map(|index| index as u32).collect();
        let mut vnodes = SmallVec::new();
        if request.may_span_vnodes() {
            vnodes.extend(self.engine.keys_with_vnodes(request, vnode).map(|(vnode, _)| vnode));
        }
        let work = OperationRequest {
            request: owned_request,
            keys,
            vnode,
            vnodes,
            w: plan.contract_w,
            fallbacks: plan.fallbacks.clone(),
        };
        let (mut reply, mut absent) = (ReplyBytes::new(), AbsentKeys::new());
        let mut waiting_since = None;
        let seen = loop {
            if let Ok(seen) = self.read_keys(batch, &work, &mut reply, &mut absent) {
                break seen;
            }
            if let Some(error) = self.pause_for_script(batch, request, &mut waiting_since) {
                refuse(batch, &work.request, reply_to, error);
                return RequestOutcome::PENDING;
            }
        };
        let seen = seen.unwrap_or_else(|| {
            std::iter::repeat_n(ObservedEntry::default(), work.each_key().len()).collect()
        });
        let routes = &self.cluster.routes;
        let (mut others, mut effects) = (routes.other_replicas(vnode), Vec::new());
        if plan.needs_read_only {
            for node in routes.read_only_replicas(vnode).map(|peer| routes.node(peer)) {
                // It may have been eligible a moment ago.
                others.extend((!others.contains(&node)).then_some(node));
            }
        }
        let mut machine =
            operation::QuorumOperation::start(writes, &others, plan, seen, &mut effects);
        let position = match work.keys[..] {
            // The session keeps requests with an R or W override in order.
            [key] if request.quorum_override == QuorumOverride::default() => {
                machine.wait_for_predecessor();
                let key = self.engine.store.seed().hash_key(request.args[key as usize]);
                QueuePosition::at_end(&reply_to, writes, key)
            }
            _ => QueuePosition::default(),
        };
        let (queue, reply_to) = (position.queue, Some(reply_to));
        let deadline = self.local.deadline(batch, request.size());
        let operation = QuorumTask {
            machine,
            work,
            reply,
            absent,
            reply_to,
            deadline,
            position,
            digest_check: None,
            thread: RunThread::Current,
            reservation: Reservation::new(
                &self.replication,
                self.engine.rewritten_size(task.request, task.vnode),
            ),
        };
        let operation = Arc::new(Mutex::new(operation));
        let slab_key = self.operations.insert(&operation);
        let waits = self.enqueue_operation(slab_key, queue);
        let mut operation = operation.lock();
        if !waits {
            operation.position.is_waiting = false;
            operation.machine.on_unblocked(None, &mut effects);
        }
        self.apply_effects(batch, slab_key, &mut operation, effects);
        self.run_ready_operations(batch);
        batch.operations.started.push(slab_key);
        RequestOutcome::Pending(Progress { is_deferred, ..Progress::BEGUN })
    }

    /// Starts asking the other replicas of a key whether their state has this `digest`. The reply
    /// is `reply` followed by the names of those that match.
    pub(super) fn begin_probe(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        digest: Digest,
        reply: ReplyBytes,
        reply_to: ReplyTo,
    ) {
        let vnode = self.cluster.vnode_of(request.args[request.first_key()]);
        let (others, mut effects) = (self.cluster.routes.other_replicas(vnode), Vec::new());
        let seen = ObservedEntry { digest, summary: None };
        let keys = request.key_indexes().map(|index| index as u32).collect();
        let request = OwnedRequest::of(request);
        let operation = QuorumTask {
            machine: operation::QuorumOperation::probe(&others, seen, &mut effects),
            work: OperationRequest { keys, ..OperationRequest::single_key(request, 0, vnode, 1) },
            reply,
            absent: AbsentKeys::new(),
            reply_to: Some(reply_to),
            deadline: self.local.deadline(batch, 0),
            position: QueuePosition::default(),
            digest_check: None,
            thread: RunThread::Current,
            reservation: None,
        };
        let operation = Arc::new(Mutex::new(operation));
        let slab_key = self.operations.insert(&operation);
        self.apply_effects(batch, slab_key, &mut operation.lock(), effects);
    }

    /// Ends a probe's reply with the names of this node and the matching replicas.
    fn append_matching_nodes(&self, same: &[NodeId], protocol: Protocol, reply: &mut ReplyBytes) {
        let mut nodes: SmallVec<NodeId, 8> = SmallVec::from(same);
        nodes.push(self.cluster.id());
        nodes.sort_unstable();
        let mut out = Reply::new(protocol);
        out.array(nodes.len());
        nodes.iter().for_each(|node| out.bulk(node.to_string().as_bytes()));
        reply.extend_from_slice_copy(&out.bytes);
    }

    /// Reads the keys' current states, and for a read also its reply and missing keys. `None` if a
    /// cold value cannot be read, and `Err` if a long-running script holds a key.
    fn read_keys(
        &self,
        batch: &mut Batch,
        work: &OperationRequest,
        reply: &mut ReplyBytes,
        absent: &mut AbsentKeys,
    ) -> Result<Option<KeySnapshots>, ColdKeys> {
        if work.writes() {
            return self.try_key_states(batch.now, work).map(Some);
        }
        let mut out = Reply::new(work.request.protocol);
        let result = work.request.with(|request| {
            let task = VnodeRequest { request, vnode: work.vnode };
            // The states are taken under the read's lock, or a write could go unconfirmed.
            let observe = |keys: &VnodeRead<'_>| work.summaries(keys);
            let mut read = |batch: &mut Batch| match request.is_multi_key() {
                true => MultiKeyCommand::with(&self.local, request, |command| {
                    let mut seen = KeySnapshots::new();
                    let read = |batch: &mut Batch| command.read(batch, &mut out, Some(&mut seen));
                    batch.with_loads_under_locks(read).map(|absent| (absent, seen))
                }),
                false => self.local.read_and_observe(batch, task, &mut out, observe),
            };
            self.engine.run_loading_unless_locked(batch, &mut read)
        });
        let Some(result) = result.transpose() else { return locked_out() };
        if let Err(why) = &result {
            write_read_error(&self.cluster, &mut out, why);
        }
        *reply = ReplyBytes::from(&out.bytes[..]);
        let Ok((missed, seen)) = result else { return Ok(None) };
        *absent = missed;
        Ok(Some(seen))
    }

    /// The keys' current states, after any script that holds them.
    pub(super) fn key_states(&self, now: UnixMs, work: &OperationRequest) -> KeySnapshots {
        loop {
            match self.try_key_states(now, work) {
                Ok(states) => return states,
                Err(_) => pause_for_locks(),
            }
        }
    }

    fn try_key_states(
        &self,
        now: UnixMs,
        work: &OperationRequest,
    ) -> Result<KeySnapshots, ColdKeys> {
        let store = &self.engine.store;
        if work.vnodes.is_empty() {
            return store
                .read_unless_busy(work.vnode, now, locked_out, |keys| Ok(work.summaries(keys)));
        }
        let each = work.each_key().zip(&work.vnodes);
        each.map(|(key, &vnode)| {
            store.read_unless_busy(vnode, now, locked_out, |keys| Ok(keys.read_summary(key)))
        })
        .collect()
    }

    fn apply_effects(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &mut QuorumTask,
        mut effects: Vec<Effect>,
    ) {
        let mut at = 0;
        while let Some(&effect) = effects.get(at) {
            at += 1;
            match effect {
                Effect::Check { request: rpc, fetch_full, delay_ms } => {
                    self.check(batch, slab_key, operation, rpc, fetch_full, delay_ms);
                }
                Effect::Put(rpc) => self.put(batch, slab_key, operation, rpc),
                Effect::Reread => {
                    operation.position.has_reread = true;
                    let QuorumTask { machine, work, reply, absent, .. } = &mut *operation;
                    let read = |batch: &mut Batch| self.read_keys(batch, work, reply, absent);
                    let hit_stats = batch.hit_stats;
                    let seen = self.engine.run_loading_blocking(batch, read).ok().flatten();
                    batch.hit_stats = hit_stats;
                    let seen = seen.unwrap_or_else(|| machine.snapshots().clone());
                    machine.on_reread(seen, &mut effects);
                }
                Effect::Run => {
                    let Some(reply) = self.run_around_scripts(batch, slab_key, operation) else {
                        continue;
                    };
                    let unchanged = self.finish_run(batch, operation, &reply);
                    operation.machine.on_executed(unchanged, &mut effects);
                    self.key_queues.finish_turn(batch, slab_key, operation);
                }
                Effect::Reply => {
                    if !matches!(operation.reply_to, Some(ReplyTo::Task(_))) {
                        batch.events.emit_misses(&std::mem::take(&mut operation.absent));
                    }
                    let mut reply = std::mem::take(&mut operation.reply);
                    if let Some(same) = operation.machine.matching_replicas() {
                        self.append_matching_nodes(
                            same,
                            operation.work.request.protocol,
                            &mut reply,
                        );
                    }
                    if let Some(reply_to) = operation.reply_to.take() {
                        batch.complete(reply_to, FwdStatus::Ok, reply);
                    }
                    self.key_queues.finish_turn(batch, slab_key, operation);
                }
                Effect::Fail(reason) => {
                    self.fail_operation(batch, operation, reason);
                    self.key_queues.finish_turn(batch, slab_key, operation);
                }
            }
        }
        if operation.machine.is_done() && !operation.position.is_waiting {
            self.operations.remove(slab_key);
        }
    }

    fn fail_operation(&self, batch: &mut Batch, operation: &mut QuorumTask, reason: QuorumFailure) {
        let (status, count) = match reason {
            QuorumFailure::Uncertain => (FwdStatus::Uncertain, &self.metrics.uncertain),
            QuorumFailure::TryAgain => (FwdStatus::NotRun, &self.metrics.tryagain),
            QuorumFailure::NoQuorum => (FwdStatus::NotRun, &self.metrics.noquorum),
        };
        count.bump();
        let mut reply = Reply::new(operation.work.request.protocol);
        reply.error(reason.to_string());
        if let Some(reply_to) = operation.reply_to.take() {
            batch.complete(reply_to, status, ReplyBytes::from(&reply.bytes[..]));
        }
    }

    /// Runs and replicates the operation's command. `None` if a long-running script holds its locks.
    fn try_run(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &mut QuorumTask,
    ) -> Option<Reply> {
        let QuorumTask { work, machine, reply_to, .. } = operation;
        let (mut out, mut ran) = (Reply::new(work.request.protocol), None);
        let (origin, w) = (reply_to.as_ref().and_then(RequestOrigin::of), machine.w());
        work.request.with(|request| {
            let task = VnodeRequest { request, vnode: work.vnode };
            let admitted = AdmittedRequest::new(task, RequestForm::Unknown, (w, work.w));
            let admitted = AdmittedRequest {
                operation: Some(slab_key),
                fallbacks: &work.fallbacks,
                ..admitted
            };
            let once = |batch: &mut Batch| {
                batch.with_loads_under_locks(|batch| {
                    admitted.run(&self.local, self, batch, &mut out)
                })
            };
            self.local.run_timed(batch, origin.as_ref(), request, |batch| {
                ran = self.engine.run_loading_unless_locked(batch, once).transpose();
                ran.is_some().then_some(DONE)
            })
        });
        match ran? {
            Ok(Confirmation::Acks(_, replicas)) if self.cluster.routes.is_moving() => {
                let (others, needed) = self.cluster.routes.joint_write_quorum(replicas, w, work.w);
                machine.require_joint(others, needed);
            }
            Ok(_) => {}
            Err(why) => {
                batch.records.clear();
                write_read_error(&self.cluster, &mut out, &why);
            }
        }
        Some(out)
    }

    /// Keeps the reply of a command. If it has changed nothing, returns the keys' states afterwards.
    fn finish_run(
        &self,
        batch: &mut Batch,
        operation: &mut QuorumTask,
        out: &Reply,
    ) -> Option<KeySnapshots> {
        let work = &operation.work;
        operation.reservation = None;
        operation.reply = ReplyBytes::from(&out.bytes[..]);
        operation.reply_to =
            operation.reply_to.take().map(|reply_to| self.local.attach_publishes(batch, reply_to));
        // The command may have run for long and written much, so restart the replicas' deadline.
        operation.deadline = self.begin_ack_wait(batch, operation.reply_to.as_ref());
        if batch.records.ends.is_empty() {
            // States only grow, so if this equals the confirmed state, the command ran on that.
            return Some(self.key_states(batch.now, work));
        }
        if let Some(reply_to @ ReplyTo::Blocked { id, .. }) = &operation.reply_to
            && let Some(RequestOrigin::Session(replies)) = RequestOrigin::of(reply_to)
        {
            replies.mark_served(BlockedAt::Local(*id));
        }
        None
    }

    /// Finds an operation, upgrading it first if it is a digest read.
    pub(crate) fn operation(&self, slab_key: SlabKey) -> Option<Arc<Mutex<QuorumTask>>> {
        let mut all = self.operations.0.lock();
        if let OperationSlot::Digest(_) = all.find(slab_key)? {
            all.replace_with(slab_key, |read| match read {
                OperationSlot::Digest(read) => OperationSlot::Full(Arc::new(Mutex::new(
                    self.upgrade_digest_read(slab_key, read),
                ))),
                full => full,
            });
        }
        match all.find(slab_key)? {
            OperationSlot::Full(operation) => Some(operation.clone()),
            OperationSlot::Digest(_) | OperationSlot::Precheck(_) => None,
        }
    }

    pub(super) fn update_operation(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &mut QuorumTask,
        event: impl FnOnce(&mut operation::QuorumOperation, &mut Vec<Effect>),
    ) {
        let mut effects = Vec::new();
        event(&mut operation.machine, &mut effects);
        self.apply_effects(batch, slab_key, operation, effects);
        self.run_ready_operations(batch);
    }

    fn update_operation_by_key(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        event: impl FnOnce(&mut operation::QuorumOperation, &mut Vec<Effect>),
    ) {
        let Some(operation) = self.operation(slab_key) else { return };
        let mut operation = self.lock_operation(&operation);
        // Nothing is acknowledged before the run, and the deadline after it covers a lost link.
        if operation.thread != RunThread::Awaited {
            self.update_operation(batch, slab_key, &mut operation, event);
        }
    }

    /// Resumes an operation whose turn has come. `may_be_older`: its predecessor may have read a
    /// newer state.
    pub(super) fn on_turn(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &mut QuorumTask,
        may_be_older: bool,
    ) {
        let mut effects = Vec::new();
        let now = may_be_older.then(|| self.key_states(batch.now, &operation.work));
        operation.machine.on_unblocked(now, &mut effects);
        self.apply_effects(batch, slab_key, operation, effects);
    }

    /// Handles an operation that has exceeded the hedge delay. Returns whether it is still waiting.
    pub(super) fn on_operation_slow(&self, batch: &mut Batch, slab_key: SlabKey) -> bool {
        let Some(operation) = self.operation(slab_key) else {
            return self.abandon_precheck(batch, slab_key);
        };
        let Some(mut operation) = self.lock_unless_running(&operation) else { return false };
        // It is not its peers that are slow.
        if self.is_behind_script(&operation) {
            return false;
        }
        let outstanding =
            operation.machine.pending_peers().filter_map(|peer| self.cluster.routes.index(peer));
        let late = outstanding.map(|peer| self.cluster.routes.set_slow(peer, true)).count();
        if operation.machine.is_done() || late == 0 {
            return false;
        }
        self.metrics.quorum_slow.bump();
        self.update_operation(batch, slab_key, &mut operation, operation::QuorumOperation::on_slow);
        true
    }

    /// Handles the acknowledgement by `peer` of an operation's write.
    pub(super) fn on_quorum_ack(&self, batch: &mut Batch, slab_key: SlabKey, peer: MemberIndex) {
        let from = self.cluster.routes.node(peer);
        self.update_operation_by_key(batch, slab_key, |machine, out| {
            machine.on_acknowledged(from, out)
        });
    }

    /// Records that `peer` will not acknowledge an operation's write.
    pub(super) fn on_quorum_ack_lost(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        peer: MemberIndex,
    ) {
        let from = self.cluster.routes.node(peer);
        self.update_operation_by_key(batch, slab_key, |machine, out| {
            machine.on_disconnected(from, out)
        });
    }

    /// Notifies the operations that were waiting for `peer` that its link has closed.
    pub(crate) fn on_operations_link_lost(&self, batch: &mut Batch, peer: MemberIndex) {
        self.cluster.routes.set_slow(peer, false);
        for slab_key in self.fail_rpcs_to(peer) {
            self.on_quorum_ack_lost(batch, slab_key, peer);
        }
    }

    /// Times out overdue operations, and drops RPCs that no operation waits for.
    pub(crate) fn expire_operations(&self, batch: &mut Batch) {
        let now = batch.monotonic;
        let is_late = |one: &OperationSlot| match one {
            OperationSlot::Digest(read) => read.is_late(now),
            OperationSlot::Precheck(precheck) => precheck.is_late(now),
            OperationSlot::Full(one) => one.try_lock().is_some_and(|one| one.deadline <= now),
        };
        let mut late: Vec<SlabKey> = self.operations.0.lock().keys_where(is_late);
        if !late.is_empty() {
            // Operations in a long queue that is making progress keep waiting.
            let progressing = self.operations_in_progressing_streams(now);
            late.retain(|slab_key| !progressing.contains(slab_key));
        }
        for slab_key in late {
            self.abandon_precheck(batch, slab_key);
            self.update_operation_by_key(batch, slab_key, operation::QuorumOperation::on_deadline);
        }
        self.expire_rpcs(batch.now);
    }
}
