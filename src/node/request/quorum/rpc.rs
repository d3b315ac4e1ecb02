//! The RPCs of quorum operations: sends checks and read repairs, matches replies by id, and feeds
//! them to the operation.
//!
//! Invariant: an RPC is answered at most once, and only by the peer that it was sent to.

use std::time::Duration;

use bytes::BytesMut;

use crate::common::VnodeRequest;
use crate::common::batch::Batch;
use crate::common::slab::SlabKey;
use crate::replication::pending_rpc::{PendingRpc, QuorumRpc};
use crate::request::replica::screening::StateSender;
use kvorum_base::hash::Digest;
use kvorum_base::id::MemberIndex;
use kvorum_base::time::UnixMs;
use kvorum_causality::summary::EntrySummary;
use kvorum_causality::watermark::Watermark;
use kvorum_coordinator::operation::{ReplicaRequest, ReplicaResponse};
use kvorum_coordinator::proofs::Proofs;
use kvorum_peer::message::{CHECK_DIGEST_READ, CHECK_FULL_RECORD, CheckResponse, Message};
use kvorum_runtime::error;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::sleep;
use kvorum_storage::store::merge::MergeOutcome;
use kvorum_value::record;

use super::long_script::ASK_AGAIN_MS;
use super::{QuorumCoordinator, QuorumTask};

/// The id of a check that no RPC or digest read has.
const NO_RPC: u64 = !CHECK_DIGEST_READ;

impl QuorumCoordinator {
    /// Asks a peer whether its state of one key matches what the operation last read.
    pub(in crate::request) fn check(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &QuorumTask,
        rpc: ReplicaRequest,
        all: bool,
        after_ms: u64,
    ) {
        let Some(id) = self.register_rpc(batch, slab_key, rpc) else { return };
        if all {
            self.metrics.checks_all.bump();
        }
        if after_ms > 0 {
            return self.check_later(id, after_ms);
        }
        self.send_check(batch, operation, rpc, id, if all { CHECK_FULL_RECORD } else { 0 });
    }

    /// Checks the keys of a read at their coordinator, if the read passes it over as slow: it evicts
    /// by the reads that it has seen. Nothing waits for the reply, which ends its being slow.
    pub(super) fn check_at_slow_coordinator(&self, batch: &mut Batch, task: VnodeRequest<'_, '_>) {
        let routes = &self.cluster.routes;
        let coordinator = routes.route(task.vnode).coordinator;
        let Some(peer) = coordinator.filter(|&peer| routes.is_slow(peer)) else { return };
        for (vnode, key) in self.engine.keys_with_vnodes(task.request, task.vnode) {
            let digest = self.engine.store.read(vnode, batch.now, |keys| keys.state_digest(key));
            batch.to(peer).send(&Message::Check { id: NO_RPC, vnode, flags: 0, digest, key });
        }
    }

    /// Registers an RPC and returns its id.
    fn register_rpc(&self, batch: &Batch, operation: SlabKey, rpc: ReplicaRequest) -> Option<u64> {
        let peer = self.cluster.routes.index(rpc.to)?;
        let entry = QuorumRpc { operation, rpc, peer, since: batch.monotonic };
        Some(self.replication.pending_rpcs.lock().insert(PendingRpc::Quorum(entry)).number())
    }

    /// Delays a check, because what the peer lacks may still be in flight to it.
    fn check_later(&self, id: u64, after_ms: u64) {
        let Some(node) = self.executor.upgrade() else { return };
        spawn(async move {
            sleep(Duration::from_millis(after_ms)).await;
            let mut batch = node.batch();
            node.begin(&mut batch);
            node.coordinator.check_now(&mut batch, id);
            // On failure, link events and deadlines complete the waiting requests.
            let _ = node.commit_batch(&mut batch).await;
        });
    }

    fn check_now(&self, batch: &mut Batch, id: u64) {
        let asked = self.replication.pending_rpcs.lock().find(SlabKey::of(id)).copied();
        let Some(PendingRpc::Quorum(entry)) = asked else { return };
        let Some(operation) = self.operation(entry.operation) else { return };
        match self.lock_unless_running(&operation) {
            Some(operation) => self.send_check(batch, &operation, entry.rpc, id, 0),
            None => self.check_later(id, ASK_AGAIN_MS),
        }
    }

    fn send_check(
        &self,
        batch: &mut Batch,
        operation: &QuorumTask,
        rpc: ReplicaRequest,
        id: u64,
        flags: u8,
    ) {
        let Some(peer) = self.cluster.routes.index(rpc.to) else { return };
        let work = &operation.work;
        let (vnode, key) = (work.vnode_of(rpc.key_index), work.key(rpc.key_index));
        // Earlier writes, and the WAL commit that they wait for, must go first.
        self.engine.require_key_commit(batch, vnode, Some(key));
        let digest = operation.machine.digest(rpc.key_index);
        let flags = flags | self.cluster.check_flags(vnode);
        batch.to(peer).send(&Message::Check { id, vnode, flags, digest, key });
    }

    /// Read repair: sends a peer the full record of one key.
    pub(in crate::request) fn put(
        &self,
        batch: &mut Batch,
        slab_key: SlabKey,
        operation: &QuorumTask,
        rpc: ReplicaRequest,
    ) {
        let Some(id) = self.register_rpc(batch, slab_key, rpc) else { return };
        let Some(peer) = self.cluster.routes.index(rpc.to) else { return };
        self.metrics.read_repairs.bump();
        let work = &operation.work;
        let (vnode, key) = (work.vnode_of(rpc.key_index), work.key(rpc.key_index));
        let mut record = BytesMut::new();
        // A record that cannot be read here cannot be repaired there.
        let message =
            match self.engine.encode_record(batch, vnode, key, &mut record).unwrap_or(false) {
                true => Message::Put { id, vnode, record: &record },
                false => Message::Check { id, vnode, flags: 0, digest: Digest::NONE, key },
            };
        batch.to(peer).send(&message);
    }

    /// Handles a peer's reply to a check.
    pub(crate) fn on_check_reply(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        id: u64,
        verdict: CheckResponse<'_>,
    ) {
        if id & CHECK_DIGEST_READ != 0 {
            let slab_key = SlabKey::of(id & !CHECK_DIGEST_READ);
            if !self.on_precheck_reply(batch, peer, slab_key, &verdict) {
                self.on_digest_read_reply(batch, peer, slab_key, verdict);
            }
            return;
        }
        self.on_rpc_reply(batch, peer, id, |batch, operation, rpc| {
            let response = self.interpret_verdict(batch, peer, operation, rpc, &verdict);
            let is_disputed = matches!(verdict, CheckResponse::Differs(_))
                && self.receiver.screen.disputes.may_remove(operation.work.key(rpc.key_index));
            (!is_disputed).then_some(response)
        });
    }

    fn interpret_verdict(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        operation: &QuorumTask,
        rpc: &ReplicaRequest,
        verdict: &CheckResponse<'_>,
    ) -> ReplicaResponse {
        let work = &operation.work;
        let (vnode, key) = (work.vnode_of(rpc.key_index), work.key(rpc.key_index));
        let here = || self.engine.store.read(vnode, batch.now, |keys| keys.causal_summary(key));
        match *verdict {
            CheckResponse::Same => ReplicaResponse::Same,
            CheckResponse::NotQuorumEligible => ReplicaResponse::Rejected,
            CheckResponse::Summary(bytes) => match EntrySummary::decode(bytes) {
                Ok(theirs) => ReplicaResponse::Summary { theirs, local: here() },
                Err(reason) => {
                    error!(%reason, "a peer answered a check with an unreadable causal context");
                    ReplicaResponse::Rejected
                }
            },
            CheckResponse::Differs(bytes) => {
                let (seed, hash) =
                    (self.engine.store.seed(), self.engine.store.seed().hash_key(key));
                let record = record::decode_with_seed(bytes, seed).ok().map(|(_, record)| record);
                if !operation.machine.should_merge_entry(rpc) {
                    let known = record.map(|record| record.summary(seed, hash));
                    let theirs = known.unwrap_or_else(EntrySummary::absent);
                    return ReplicaResponse::Summary { theirs, local: here() };
                }
                // The commit would fail, and close the client's connection.
                if self.engine.log.as_ref().is_some_and(|log| log.has_failed_write()) {
                    return ReplicaResponse::Rejected;
                }
                let mut is_new = false;
                match record.as_ref().filter(|record| record.verify()) {
                    Some(record) => {
                        let sender = StateSender { peer, watermark: &Watermark::NONE };
                        let merged = self.receiver.merge(batch, vnode, key, record, bytes, sender);
                        is_new = merged == MergeOutcome::Changed;
                    }
                    // An empty reply means that the peer has no entry.
                    None if bytes.is_empty() => {}
                    None => error!("a peer answered a check with an unreadable record"),
                }
                let theirs = record.map_or(Digest::NONE, |record| record.state_digest(seed, hash));
                match work.keys.len() {
                    0 | 1 => {
                        ReplicaResponse::Entry { theirs, current: self.key_states(batch.now, work) }
                    }
                    _ => ReplicaResponse::Merged { theirs, is_new },
                }
            }
        }
    }

    /// Handles a peer's reply to a read repair; `ok` is whether it was stored.
    pub(crate) fn on_put_ack(&self, batch: &mut Batch, peer: MemberIndex, id: u64, ok: bool) {
        let reply = if ok { ReplicaResponse::Same } else { ReplicaResponse::Rejected };
        self.on_rpc_reply(batch, peer, id, |_, _, _| Some(reply));
    }

    /// Handles one reply from `peer`, which `read` interprets. If that cannot yet, the peer is
    /// checked again.
    fn on_rpc_reply(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        id: u64,
        read: impl FnOnce(&mut Batch, &QuorumTask, &ReplicaRequest) -> Option<ReplicaResponse>,
    ) {
        self.cluster.routes.set_slow(peer, false);
        let asked = {
            let mut all = self.replication.pending_rpcs.lock();
            let slab_key = SlabKey::of(id);
            // Only the peer that was asked may answer.
            all.find(slab_key).filter(|asked| asked.peer() == peer).copied().inspect(|_| {
                all.remove(slab_key);
            })
        };
        let Some(PendingRpc::Quorum(QuorumRpc { operation: slab_key, rpc, since, .. })) = asked
        else {
            return;
        };
        if rpc.is_timed() {
            batch.operations.latencies_ms.push(batch.monotonic.since(since));
        }
        let Some(operation) = self.operation(slab_key) else { return };
        let locked = match rpc.revision {
            // A write-back follows the run.
            Some(_) => Some(self.lock_operation(&operation)),
            None => match self.lock_unless_running(&operation) {
                Some(mut one) if self.is_behind_script(&one) => {
                    if self.refuse_if_overdue(batch, slab_key, &mut one) {
                        // Removes it, and starts its successor.
                        return self.update_operation(batch, slab_key, &mut one, |_, _| {});
                    }
                    None
                }
                locked => locked,
            },
        };
        let answered = locked.and_then(|one| Some((read(batch, &one, &rpc)?, one)));
        let Some((reply, mut operation)) = answered else {
            let again = self.register_rpc(batch, slab_key, rpc);
            return again.into_iter().for_each(|id| self.check_later(id, ASK_AGAIN_MS));
        };
        // What a replica that is far behind lacks is not in flight, and its link is slow.
        let vnode = operation.work.vnode_of(rpc.key_index);
        let is_behind = matches!(reply, ReplicaResponse::Summary { .. })
            && (!self.cluster.can_serve(vnode, Proofs::CAUGHT_UP)
                || self.cluster.is_far_behind(peer));
        let rpc = if is_behind { rpc.without_retries() } else { rpc };
        self.update_operation(batch, slab_key, &mut operation, |machine, effects| {
            machine.on_response(rpc, reply, effects);
        });
    }

    /// Drops all RPCs to `peer`, and returns the operations that were waiting for them.
    pub(in crate::request) fn fail_rpcs_to(&self, peer: MemberIndex) -> Vec<SlabKey> {
        let mut asked = self.replication.pending_rpcs.lock();
        let slab_keys = asked.keys_where(|asked| asked.peer() == peer);
        let of = |asked| match asked {
            PendingRpc::Quorum(entry) => Some(entry.operation),
            // Hinted handoff and exchanges learn of the loss separately.
            PendingRpc::Hint(_) | PendingRpc::Transfer(_) => None,
        };
        slab_keys.into_iter().filter_map(|t| asked.remove(t)).filter_map(of).collect()
    }

    /// Drops the RPCs whose operation has ended or whose deadline has passed.
    pub(in crate::request) fn expire_rpcs(&self, now: UnixMs) {
        let mut operations = self.operations.0.lock();
        let mut asked = self.replication.pending_rpcs.lock();
        let expired = asked.keys_where(|asked| match asked {
            PendingRpc::Quorum(entry) => operations.find(entry.operation).is_none(),
            PendingRpc::Hint(sent) => sent.deadline <= now,
            PendingRpc::Transfer(entries) => entries.deadline <= now,
        });
        for slab_key in expired {
            // Unacknowledged for this long, it no longer counts as in flight.
            match asked.remove(slab_key) {
                Some(PendingRpc::Hint(sent)) => {
                    self.replication.rate_limiter(sent.peer).on_unacked_done(sent.cost)
                }
                Some(PendingRpc::Transfer(entries)) => {
                    self.replication.rate_limiter(entries.peer).on_unacked_done(entries.cost)
                }
                Some(PendingRpc::Quorum(_)) | None => {}
            }
        }
    }
}
