//! In-flight work with peers: writes that wait for acknowledgements, and requests forwarded to
//! another node.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use smallvec::SmallVec;

use super::early_reply::plan_confirmations;
use crate::common::DeferredRequest;
use crate::common::batch::{
    AckWaiter, Batch, PendingWrite, REPLY_TOO_LONG, REUSED_SIZE_MAX, ReplyTo,
};
use crate::common::forwarded_request::ForwardedRequest;
use crate::common::leader_session::LeaderForward;
use crate::common::receipt::SESSION_REQUEST;
use crate::common::reply_queue::{COORDINATOR_LOST_REPLY, ReplyBytes, ReplyQueue};
use crate::common::slab::{Slab, SlabKey};
use crate::replication::ack_waiters::{AckOutcomes, AckTarget};
use kvorum_base::id::MemberIndex;
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::tally::{AckTally, TallyOutcome};
use kvorum_metrics::counters::Metrics;
use kvorum_peer::frame::MessageBatch;
use kvorum_peer::message::Message;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_runtime::lock::Mutex;

use super::Executor;
use super::forward::Forwarder;
use super::quorum::QuorumCoordinator;

/// A request fails this long after its deadline even if its peer answers others.
const QUEUE_MS_MAX: u64 = 60_000;

/// In place of [`REPLY_TOO_LONG`], for a request that must not be sent again.
const WRITE_REPLY_TOO_LONG: &[u8] =
    b"-UNCERTAIN the request has run, but its reply is too long to be passed on from the key's coordinator\r\n";

/// The tables of pending writes and forwarded requests.
#[derive(Debug)]
pub(crate) struct Inflight {
    pub(crate) pending_writes: Mutex<Slab<PendingWrite>>,
    pub(crate) forwards: Mutex<Slab<ForwardedRequest>>,
    /// Whether forwarding of writes has stopped. Accessed under the lock of `forwards`.
    pub(super) is_leaving: AtomicBool,
    metrics: Arc<Metrics>,
}

type CompletedWrites = SmallVec<(PendingWrite, TallyOutcome), 32>;

pub(super) fn error_reply(text: &str) -> ReplyBytes {
    let mut bytes = ReplyBytes::new();
    bytes.push(b'-');
    bytes.extend_from_slice_copy(text.as_bytes());
    bytes.extend_from_slice_copy(b"\r\n");
    bytes
}

/// The reply to a write that ran but is not known to be on W replicas.
pub(super) fn uncertain_reply() -> ReplyBytes {
    error_reply("UNCERTAIN too few replicas confirmed the write in time, it may have been done")
}

/// The reply when what a request wrote or read is not in the WAL.
fn not_logged_reply() -> ReplyBytes {
    error_reply("UNCERTAIN this node's log could not be written, it may have been done")
}

impl Inflight {
    pub(super) fn new(metrics: &Arc<Metrics>) -> Inflight {
        Inflight {
            pending_writes: Mutex::default(),
            forwards: Mutex::default(),
            is_leaving: AtomicBool::new(false),
            metrics: metrics.clone(),
        }
    }

    /// Removes and returns the forwarded requests that match `which`.
    pub(super) fn take_forwards(
        &self,
        which: impl FnMut(&ForwardedRequest) -> bool,
    ) -> Vec<ForwardedRequest> {
        let mut forwards = self.forwards.lock();
        let keys = forwards.keys_where(which);
        keys.into_iter().filter_map(|key| forwards.remove(key)).collect()
    }

    /// Whether a local write is waiting for acknowledgements, or a peer for a request that this
    /// node forwarded on.
    pub(super) fn has_pending_replies(&self) -> bool {
        let is_passed_on = |forward: &ForwardedRequest| forward.reply_to.peer().is_some();
        !self.pending_writes.lock().is_empty()
            || !self.forwards.lock().keys_where(is_passed_on).is_empty()
    }

    /// Forwarded writes become uncertain; reads are retried by the next tick at the latest.
    fn on_forwards_lost(&self, batch: &mut Batch, peer: MemberIndex) {
        self.mark_reads_lost(peer);
        self.requeue_remote_blocks(peer, batch.monotonic);
        self.fail_forwards(batch, |_, forward| forward.is_at(peer) && !forward.is_lost());
    }

    fn complete_writes(&self, batch: &mut Batch, completed: CompletedWrites) {
        for (write, verdict) in completed {
            match (verdict, &write.reply_to) {
                (TallyOutcome::Reached, &ReplyTo::Peer { peer, id }) if write.has_early_reply => {
                    // It is rarely needed, so it may wait for other frames.
                    let reply =
                        Message::FwdReply { id, status: FwdStatus::Ok, reply: &write.reply };
                    reply.encode(&mut batch.to(peer).frames);
                }
                (TallyOutcome::Reached, _) => {
                    batch.complete(write.reply_to, FwdStatus::Ok, write.reply)
                }
                _ => {
                    self.metrics.uncertain.add(write.reply_to.request_count());
                    batch.complete(write.reply_to, FwdStatus::Uncertain, uncertain_reply());
                }
            }
        }
    }

    /// Fails the selected forwarded requests, which will get no reply. Those of a session are
    /// decided with it instead.
    pub(super) fn fail_forwards(
        &self,
        batch: &mut Batch,
        which: impl Fn(MonotonicMs, &ForwardedRequest) -> bool,
    ) {
        let now = batch.monotonic;
        for forward in self.take_forwards(|forward| which(now, forward) && !forward.end_session()) {
            if let Some(LeaderForward { queue, request: Some(request), .. }) = forward.leader {
                let (reply_to, routing_deadline) = (forward.reply_to, forward.routing_deadline);
                queue.push(DeferredRequest { request, reply_to, routing_deadline });
            } else if forward.writes {
                self.metrics.linear_writes_uncertain.add(forward.leader.is_some().into());
                self.metrics.uncertain.bump();
                batch.complete(
                    forward.reply_to,
                    FwdStatus::Uncertain,
                    ReplyBytes::from(COORDINATOR_LOST_REPLY),
                );
            } else {
                self.metrics.tryagain.bump();
                let text = "TRYAGAIN the coordinator did not answer, nothing was done";
                batch.complete(forward.reply_to, FwdStatus::NotRun, error_reply(text));
            }
        }
    }

    /// Ends the forwarded request that `peer` has answered, unless it has ended or goes on. Returns
    /// where the reply belongs.
    fn take_answered(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        id: u64,
        (status, reply): (FwdStatus, &[u8]),
    ) -> Option<ReplyTo> {
        if status == FwdStatus::Unserved && id & SESSION_REQUEST == 0 {
            self.on_forward_unserved(batch, SlabKey::of_forward(id));
            return None;
        }
        let forward = {
            let (mut forwards, key) = (self.forwards.lock(), SlabKey::of_forward(id));
            let forward = forwards.find(key)?;
            if forward.hold_failure(status, reply)
                || forward.race().is_some_and(|race| !race.on_reply(peer, status == FwdStatus::Ok))
            {
                return None;
            }
            forwards.remove(key)?
        };
        if let Some(retry) = &forward.retry {
            let won_by_backup = forward.race().filter(|_| peer != forward.peer);
            let since = won_by_backup.map_or(retry.since, |race| race.since);
            batch.forwards.latencies_ms.push(batch.monotonic.since(since));
        }
        if batch.events.is_tracked {
            batch.events.answered.extend(forward.reply_to.caller().map(|client| (id, client)));
        }
        Some(forward.reply_to)
    }

    /// Ends the requests whose early replies hold now that the batch is committed.
    fn use_early_replies(&self, batch: &mut Batch) {
        for (peer, id, reply) in std::mem::take(&mut batch.early_replies) {
            if let Some(reply_to) = self.take_answered(batch, peer, id, (FwdStatus::Ok, &reply)) {
                self.metrics.early_replies.bump();
                batch.complete(reply_to, FwdStatus::Ok, reply);
            }
        }
    }

    /// Whether the forwarded request with the id encoded in `number` is a part of a larger one.
    pub(crate) fn is_part(&self, number: &[u8]) -> bool {
        let Ok(id) = number.try_into().map(u64::from_le_bytes) else { return false };
        let is_part = |it: &mut ForwardedRequest| matches!(it.reply_to, ReplyTo::Part { .. });
        self.forwards.lock().find(SlabKey::of_forward(id)).is_some_and(is_part)
    }

    /// The local client whose forwarded request has the id encoded in `number`, if any.
    pub(crate) fn client_of_forward(
        &self,
        batch: &Batch,
        number: &[u8],
    ) -> Option<Arc<ReplyQueue>> {
        let id = u64::from_le_bytes(number.try_into().ok()?);
        let answered = batch.events.answered.iter().find(|(other, _)| *other == id);
        answered.map(|(_, client)| client.clone()).or_else(|| {
            let mut forwards = self.forwards.lock();
            forwards.find(SlabKey::of_forward(id)).and_then(|forward| forward.reply_to.caller())
        })
    }

    /// Applies `event` to the tally of each write, for the replica with that index, and answers the
    /// writes that this decides.
    fn update_tallies(
        &self,
        batch: &mut Batch,
        targets: &[(AckTarget, u8)],
        event: impl Fn(&mut AckTally, usize) -> TallyOutcome,
    ) {
        let mut completed = CompletedWrites::new();
        let mut pending = self.pending_writes.lock();
        for &(target, replica_index) in targets {
            // A completed write is no longer in the table.
            let AckTarget::Write(key) = target else { continue };
            let Some(write) = pending.find(key) else { continue };
            let outcome = event(&mut write.tally, usize::from(replica_index));
            if matches!(outcome, TallyOutcome::Reached | TallyOutcome::Failed) {
                completed.extend(pending.remove(key).map(|write| (write, outcome)));
            }
        }
        drop(pending);
        self.complete_writes(batch, completed);
    }
}

impl QuorumCoordinator {
    /// Sends everything that the batch has collected, with at most one append per peer and one
    /// wake-up per connection.
    pub fn flush(&self, batch: &mut Batch) {
        batch.submit_held();
        batch.chain.close();
        batch.hit_stats.flush_to(&self.metrics);
        if !batch.early_replies.is_empty() {
            self.inflight.use_early_replies(batch);
        }
        self.local.pubsub.publish_pending(batch);
        if batch.outgoing.iter().any(|to| !to.waits.is_empty()) {
            plan_confirmations(batch);
        }
        self.hedge.track(batch);
        let keys: SmallVec<SlabKey, 32> = if batch.pending_writes.is_empty() {
            SmallVec::new()
        } else {
            let mut pending = self.inflight.pending_writes.lock();
            batch.pending_writes.drain(..).map(|write| pending.insert(write)).collect()
        };
        if !batch.txns.followed.is_empty() {
            self.send_followed_txns(batch);
        }
        let mut again = false;
        for peer in 0..batch.outgoing.len() {
            if !batch.outgoing[peer].is_empty() {
                again |= !self.send(batch, peer as MemberIndex, &keys);
            }
        }
        self.local.unsent_txns.on_batch_ended(&mut batch.txns);
        if again {
            // A failed send may have completed requests whose replies go to other peers.
            self.flush(batch);
        }
        if !batch.publishers.is_empty() {
            self.local.pubsub.send_barrier(batch);
        }
        batch.replies.errors().for_each(|error| self.metrics.note_error(error));
        batch.replies.deliver();
        self.local.pubsub.deliver(batch);
        batch.grace_guard.leave();
    }

    /// Appends the batch's frames for one peer to its link. Returns `false` on failure.
    fn send(&self, batch: &mut Batch, peer: MemberIndex, keys: &[SlabKey]) -> bool {
        let mut outgoing = std::mem::take(batch.to(peer));
        let resolve = |waiter: AckWaiter| match waiter {
            AckWaiter::BatchWrite(nth) => AckTarget::Write(keys[nth]),
            AckWaiter::Quorum(key) => AckTarget::Quorum(key),
        };
        let sent = self.replication.append(peer, &mut outgoing, resolve);
        if !sent {
            let lost: SmallVec<(AckTarget, u8), 32> = outgoing
                .waits
                .iter()
                .map(|wait| (resolve(wait.waiter), wait.replica_index))
                .collect();
            self.on_acks_lost(batch, peer, &lost);
            self.inflight.on_forwards_lost(batch, peer);
        }
        outgoing.closed.clear();
        outgoing.frames.clear();
        if outgoing.frames.capacity() > REUSED_SIZE_MAX {
            outgoing.frames = Default::default();
        }
        outgoing.reps = 0;
        outgoing.is_awaited = false;
        outgoing.waits.clear();
        // Overwrites any replies that the failure added for this peer, since they cannot reach it.
        *batch.to(peer) = outgoing;
        sent
    }

    /// Handles an acknowledgement of the stream up to `upto`, except for `except`. Returns whether
    /// `peer` has now caught up.
    pub(crate) fn on_replication_ack(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        upto: u64,
        except: &[u64],
    ) -> bool {
        let mut outcomes = AckOutcomes::default();
        let has_caught_up =
            self.replication.acknowledge(peer, upto, except, batch.monotonic, &mut outcomes);
        if !outcomes.lost.is_empty() {
            self.on_acks_lost(batch, peer, &outcomes.lost);
        }
        self.inflight.update_tallies(batch, &outcomes.acknowledged, AckTally::ack);
        for (target, _) in outcomes.acknowledged {
            if let AckTarget::Quorum(key) = target {
                self.on_quorum_ack(batch, key, peer);
            }
        }
        has_caught_up
    }

    fn on_acks_lost(&self, batch: &mut Batch, peer: MemberIndex, lost: &[(AckTarget, u8)]) {
        self.inflight.update_tallies(batch, lost, AckTally::lost);
        for &(target, _) in lost {
            if let AckTarget::Quorum(key) = target {
                self.on_quorum_ack_lost(batch, key, peer);
            }
        }
    }

    /// Times out requests that wait for a silent peer. Requests in a long queue that is making
    /// progress keep waiting.
    pub(crate) fn expire_inflight(&self, batch: &mut Batch) {
        let now = batch.monotonic;
        let mut late =
            self.inflight.pending_writes.lock().keys_where(|write| write.deadline <= now);
        if !late.is_empty() {
            let progressing =
                self.replication.waiters_in_progressing_streams(now, |target| match target {
                    AckTarget::Write(key) => Some(key),
                    AckTarget::Quorum(_) => None,
                });
            late.retain(|key| !progressing.contains(key));
        }
        let mut completed = CompletedWrites::new();
        {
            let mut pending = self.inflight.pending_writes.lock();
            for key in late {
                completed.extend(pending.remove(key).map(|write| (write, TallyOutcome::Failed)));
            }
        }
        self.inflight.complete_writes(batch, completed);
        self.inflight.fail_forwards(batch, |now, forward| {
            forward.deadline <= now && !self.replication.is_responsive(forward.awaited_peer(), now)
                || forward.deadline.0.saturating_add(QUEUE_MS_MAX) <= now.0
        });
    }

    /// The operations that wait for a peer that keeps acknowledging writes.
    pub(super) fn operations_in_progressing_streams(&self, now: MonotonicMs) -> HashSet<SlabKey> {
        self.replication.waiters_in_progressing_streams(now, |target| match target {
            AckTarget::Quorum(key) => Some(key),
            AckTarget::Write(_) => None,
        })
    }
}

impl Executor {
    /// Handles the reply to a forwarded request.
    pub(crate) fn on_forward_reply(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        id: u64,
        status: FwdStatus,
        reply: &[u8],
    ) {
        if status == FwdStatus::Returned {
            return self.forwarder.on_returned(batch, SlabKey::of_forward(id), reply);
        }
        let mut reply = reply;
        if reply == REPLY_TOO_LONG {
            let key = SlabKey::of_forward(id);
            self.router.split_long_read(batch, key);
            if self.inflight.forwards.lock().find(key).is_some_and(|forward| forward.writes) {
                reply = WRITE_REPLY_TOO_LONG;
            }
        }
        let messages = std::mem::take(&mut batch.forwarded_messages);
        if let Some(reply_to) = self.inflight.take_answered(batch, peer, id, (status, reply)) {
            let reply_to = self.local.with_messages(messages, reply_to);
            batch.complete(reply_to, status, ReplyBytes::from(reply));
        } else if !messages.is_empty() && id & SESSION_REQUEST == 0 {
            // The transaction has succeeded, although its client does not learn that. In a session,
            // its receipt has brought the messages.
            batch.committed_messages.push((messages, None));
        }
    }

    /// Discards the batch's output after a WAL failure. Clients of other connections get an
    /// UNCERTAIN reply, and peers receive what they miss in the next exchange.
    pub(crate) fn abandon(&self, batch: &mut Batch) {
        batch.hit_stats.flush_to(&self.metrics);
        for write in std::mem::take(&mut batch.pending_writes) {
            batch.complete(write.reply_to, FwdStatus::Uncertain, not_logged_reply());
        }
        batch.replies.abandon(&not_logged_reply());
        batch.early_replies.clear();
        batch.publishes.clear();
        batch.committed_messages.clear();
        batch.publishers.clear();
        for peer in 0..batch.outgoing.len() as MemberIndex {
            let outgoing = std::mem::take(batch.to(peer));
            if outgoing.reps > 0 {
                self.replication.break_stream(peer);
            } else if !outgoing.frames.is_empty() {
                self.send_without_results(peer, &outgoing.frames);
            }
        }
        self.local.unsent_txns.on_batch_ended(&mut batch.txns);
        batch.grace_guard.leave();
    }

    /// Sends the forwarded requests among `frames`, and errors in place of the replies. The link
    /// stays open, so nothing else would end their clients' wait.
    fn send_without_results(&self, peer: MemberIndex, frames: &[u8]) {
        let (mut batch, error) = (self.batch(), not_logged_reply());
        self.begin(&mut batch);
        let kept = batch.to(peer);
        for message in MessageBatch::from_frames(frames, 0) {
            match message {
                Message::Fwd { .. }
                | Message::SessionFwd { .. }
                | Message::ChainStep { .. }
                | Message::FwdReply { status: FwdStatus::Unserved | FwdStatus::Returned, .. } => {
                    kept.send(&message)
                }
                Message::FwdReply { id, .. } => kept.send(&Message::FwdReply {
                    id,
                    status: FwdStatus::Uncertain,
                    reply: &error,
                }),
                // The peer's repair window would stay full.
                Message::PutAck { id, .. } if self.engine.is_ignoring_changes() => {
                    kept.send(&Message::PutAck { id, ok: false })
                }
                _ => {}
            }
        }
        self.coordinator.flush(&mut batch);
    }

    /// Fails or retries everything that waits for `peer`, whose link has closed.
    pub(crate) fn on_stream_lost(&self, batch: &mut Batch, peer: MemberIndex) {
        let lost = self.replication.take_waiters(peer);
        self.coordinator.on_acks_lost(batch, peer, &lost);
        self.inflight.on_forwards_lost(batch, peer);
        self.router.retry_lost_reads(batch);
    }
}

impl Forwarder {
    /// Stops or resumes the forwarding of writes. Returns whether it is stopped and all forwarded
    /// writes are answered, except those blocked on a key.
    pub(crate) fn set_leaving(&self, is_parting: bool) -> bool {
        let forwards = self.inflight.forwards.lock();
        self.inflight.is_leaving.store(is_parting, Ordering::Relaxed);
        is_parting && forwards.keys_where(|one| one.writes && one.remote_block.is_none()).is_empty()
    }
}
