//! Digest reads: the fast path for a single-key quorum read that one other replica must confirm.
//!
//! ```text
//!  read ─► send the digest to one replica ─► "same" ─► reply
//!                 │ any other answer, a slow or lost peer, or the next read of the key
//!                 ▼
//!          upgraded to a full operation that has already asked that replica
//! ```
//!
//! Most quorum reads are of this kind, and most find both replicas equal. So they take a slot among
//! the [operations](super) but need no state machine.
//!
//! Invariant: a digest read is alone in its [key queue](super::key_order).

use std::collections::hash_map::Entry;

use smallvec::SmallVec;

use crate::common::batch::{Batch, ReplyTo, TakeReplyTo};
use crate::common::reply_queue::ReplyBytes;
use crate::common::slab::SlabKey;
use crate::common::{ColdKeys, OwnedRequest, RequestOutcome, VnodeRequest};
use crate::replication::pending_rpc::{PendingRpc, QuorumRpc};
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_causality::summary::ObservedEntry;
use kvorum_command::spec::ExecKind;
use kvorum_coordinator::operation::{self, Effect};
use kvorum_coordinator::quorum::{EffectiveQuorum, QuorumOverride};
use kvorum_coordinator::sloppy_quorum::QuorumPlan;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_peer::message::{CHECK_DIGEST_READ, CheckResponse, Message};
use kvorum_resp::reply::Reply;

use super::key_order::{KeyQueueId, QueuePosition};
use super::{OperationRequest, OperationSlot, QuorumCoordinator, QuorumTask};
use crate::request::invoke::AbsentKeys;

/// A read that waits for one replica to confirm its digest.
#[derive(Debug)]
pub(crate) struct DigestRead {
    /// The replica that was asked, and when.
    peer: MemberIndex,
    since: MonotonicMs,
    request: OwnedRequest,
    /// The index of its key among the arguments.
    key: u32,
    vnode: VnodeId,
    effective: EffectiveQuorum,
    /// The W of its contract.
    w: u8,
    seen: ObservedEntry,
    reply: ReplyBytes,
    absent: AbsentKeys,
    reply_to: ReplyTo,
    deadline: MonotonicMs,
    queue: KeyQueueId,
}

impl DigestRead {
    pub(in crate::request) fn peer(&self) -> MemberIndex {
        self.peer
    }

    pub(in crate::request) fn is_late(&self, now: MonotonicMs) -> bool {
        self.deadline <= now
    }
}

impl QuorumCoordinator {
    /// The replica to ask, if the request can be a digest read.
    pub(in crate::request) fn digest_read_peer(
        &self,
        task: VnodeRequest<'_, '_>,
        plan: &QuorumPlan,
    ) -> Option<MemberIndex> {
        let VnodeRequest { request, vnode } = task;
        let is_plain = !request.writes()
            && matches!(request.spec.run, ExecKind::Slot(_) | ExecKind::PerKey { .. })
            // The session keeps requests with an R or W override in order.
            && request.quorum_override == QuorumOverride::default()
            && plan.needs_one_peer();
        is_plain.then(|| self.cluster.routes.first_read_target(vnode)).flatten()
    }

    /// Starts a digest read, or hands `reply_to` back if the request needs a full operation. The
    /// outer `Err` lists the cold keys that it needs; nothing was done.
    pub(in crate::request) fn begin_digest_read(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        plan: &QuorumPlan,
        peer: MemberIndex,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Result<Result<RequestOutcome, ReplyTo>, ColdKeys> {
        let VnodeRequest { request, vnode } = task;
        let mut positions = request.key_indexes();
        let (Some(position), None) = (positions.next(), positions.next()) else {
            return Ok(Err(reply_to()));
        };
        let key = request.args[position];
        let mark = out.bytes.len();
        let (absent, seen) =
            self.local.read_and_observe(batch, task, out, |keys| keys.read_summary(key))?;
        let (reply, reply_to) = (ReplyBytes::from(&out.bytes[mark..]), reply_to());
        out.bytes.truncate(mark);
        if seen.summary.is_some() {
            return Ok(Err(reply_to));
        }
        let (digest, key_hash) = (seen.digest, self.engine.store.seed().hash_key(key));
        let queue = KeyQueueId::new(reply_to.peer(), false, key_hash);
        let slab_key = {
            let mut queues = self.key_queues.0.lock();
            let Entry::Vacant(last) = queues.entry(queue.0) else { return Ok(Err(reply_to)) };
            let read = DigestRead {
                peer,
                since: batch.monotonic,
                request: OwnedRequest::of(request),
                key: position as u32,
                vnode,
                effective: plan.effective,
                w: plan.contract_w,
                seen,
                reply,
                absent,
                reply_to,
                deadline: self.local.deadline(batch, request.size()),
                queue,
            };
            *last.insert(self.operations.0.lock().insert(OperationSlot::Digest(read)))
        };
        self.metrics.quorum_reads.bump();
        let id = slab_key.number() | CHECK_DIGEST_READ;
        let flags = self.cluster.check_flags(vnode);
        batch.to(peer).send(&Message::Check { id, vnode, flags, digest, key });
        batch.operations.started.push(slab_key);
        Ok(Ok(RequestOutcome::PENDING))
    }

    /// Handles the reply to a digest read's check, also if the read has been upgraded since.
    pub(in crate::request) fn on_digest_read_reply(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        slab_key: SlabKey,
        verdict: CheckResponse<'_>,
    ) {
        if verdict == CheckResponse::Same
            && let Some(read) = self.operations.take_digest_read(slab_key, peer)
        {
            self.cluster.routes.set_slow(peer, false);
            batch.operations.latencies_ms.push(batch.monotonic.since(read.since));
            batch.events.emit_misses(&read.absent);
            batch.complete(read.reply_to, FwdStatus::Ok, read.reply);
            return self.key_queues.leave_queue(slab_key, read.queue);
        }
        let Some(operation) = self.operation(slab_key) else { return };
        let first = operation.lock().digest_check.take_if(|(asked, _)| *asked == peer);
        if let Some((_, rpc)) = first {
            self.on_check_reply(batch, peer, rpc.number(), verdict);
        }
    }

    /// Upgrades a digest read to a full operation.
    pub(in crate::request) fn upgrade_digest_read(
        &self,
        slab_key: SlabKey,
        read: DigestRead,
    ) -> QuorumTask {
        let DigestRead { peer, since, vnode, .. } = read;
        let to = self.cluster.routes.node(peer);
        let mut others = self.cluster.routes.other_replicas(vnode);
        others.retain(|other| *other != to);
        others.insert(0, to);
        let (plan, mut effects) = (QuorumPlan::replicas_only(read.effective, read.w), Vec::new());
        let seen = SmallVec::inline([read.seen]);
        let machine = operation::QuorumOperation::start(false, &others, &plan, seen, &mut effects);
        let [Effect::Check { request: rpc, .. }] = effects[..] else {
            unreachable!("a digest read asks one replica")
        };
        let entry = QuorumRpc { operation: slab_key, rpc, peer, since };
        let asked = self.replication.pending_rpcs.lock().insert(PendingRpc::Quorum(entry));
        QuorumTask {
            machine,
            work: OperationRequest::single_key(read.request, read.key, vnode, read.w),
            reply: read.reply,
            absent: read.absent,
            reply_to: Some(read.reply_to),
            deadline: read.deadline,
            position: QueuePosition::alone(read.queue),
            thread: Default::default(),
            digest_check: Some((peer, asked)),
            reservation: None,
        }
    }
}
