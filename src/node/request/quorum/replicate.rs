//! The coordinator's data path (Dynamo §4.5): admit → run → replicate → wait for W copies.

use std::mem::take;

use crate::common::batch::{AckWait, AckWaiter, Batch, PendingWrite, ReplyTo, TakeReplyTo};
use crate::common::reply_queue::ReplyBytes;
use crate::common::{ColdKeys, RequestOutcome, VnodeRequest, locked_out};
use crate::request::admitted::{AdmittedRequest, RequestForm};
use crate::request::deadline::extra_time_ms;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::replica_set::ReplicaSet;
use kvorum_coordinator::sloppy_quorum::{Fallback, QuorumPlan};
use kvorum_coordinator::write_targets::WriteTarget;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::Reply;
use kvorum_value::record::{LARGE_RECORD_SIZE, decode_key};

use super::QuorumCoordinator;

impl QuorumCoordinator {
    /// Makes one attempt. `Err` lists the cold keys to load first; nothing was changed or written.
    pub(in crate::request) fn coordinate_once(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Result<RequestOutcome, ColdKeys> {
        let VnodeRequest { request, vnode } = task;
        let plan = match self.admit_alone(request, vnode, batch.now) {
            Ok(plan) => plan,
            Err(rejection) => return Ok(self.reply_rejection(request, rejection, out)),
        };
        if plan.needs_quorum_round(request.writes()) {
            if self.engine.store.is_script_running() && self.local.is_behind_script(task) {
                return locked_out();
            }
            self.local.fetch_keys(batch, task)?;
            let hit_stats = batch.hit_stats;
            let outcome = match self.digest_read_peer(task, &plan) {
                Some(peer) => self.begin_digest_read(batch, task, &plan, peer, out, reply_to)?,
                None => {
                    self.local.require_hot(request, vnode, batch)?;
                    Err(reply_to())
                }
            };
            if self.engine.store.has_eviction_limit() && !request.writes() {
                self.check_at_slow_coordinator(batch, task);
            }
            return Ok(outcome.unwrap_or_else(|to| {
                // It reads the keys again.
                batch.hit_stats = hit_stats;
                self.begin_quorum(batch, task, &plan, to)
            }));
        }
        let admitted =
            AdmittedRequest::new(task, RequestForm::Unknown, (plan.effective.w, plan.contract_w));
        let admitted = AdmittedRequest { fallbacks: &plan.fallbacks, ..admitted };
        let outcome = admitted.run_and_reply(&self.local, self, batch, out, reply_to)?;
        if request.writes() && !batch.records.ends.is_empty() {
            self.count_sloppy_write(vnode, &plan.fallbacks);
        }
        Ok(outcome)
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

    /// Sends the records of the last command to the other replicas and the fallback replicas. The
    /// reply waits until W nodes, including this one, have them.
    pub(in crate::request) fn replicate_and_wait(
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

    /// Whether `w` replicas of `vnode`, including this one, have every write that this node has sent.
    pub(in crate::request) fn has_confirmed_all(
        &self,
        batch: &Batch,
        vnode: VnodeId,
        w: u8,
    ) -> bool {
        let routes = &self.cluster.routes;
        let has_all = |peer: MemberIndex| {
            batch.outgoing.get(usize::from(peer)).is_none_or(|unsent| unsent.reps == 0)
                && self
                    .replication
                    .outbox(peer)
                    .is_some_and(|it| it.lag(batch.monotonic).changes == 0)
        };
        let peers = routes.recipients(routes.replica_set(vnode), &[]);
        let mut confirming = peers.filter(|it| it.is_quorum_eligible && has_all(it.peer));
        w < 2 || confirming.nth(usize::from(w) - 2).is_some()
    }

    /// Returns the deadline for the acknowledgements of the last command's records. A peer that has
    /// forwarded it is kept waiting as long.
    pub(super) fn begin_ack_wait(&self, batch: &Batch, reply_to: Option<&ReplyTo>) -> MonotonicMs {
        let size = batch.records.size();
        if size > LARGE_RECORD_SIZE
            && let Some(requester) = reply_to.and_then(ReplyTo::peer)
        {
            let until = MonotonicMs(batch.monotonic.0 + u64::from(extra_time_ms(size)));
            self.replication.keep_alive_until(requester, until);
        }
        self.local.deadline(batch, size)
    }

    /// Holds the reply of the write that was just [replicated](Self::replicate) with a waiter.
    pub(in crate::request) fn await_acks(
        &self,
        batch: &mut Batch,
        (candidates, replicas): (u16, &ReplicaSet),
        (w, contract_w): (u8, u8),
        reply_to: ReplyTo,
        reply: ReplyBytes,
    ) {
        let (nth, deadline) =
            (batch.pending_writes.len(), self.begin_ack_wait(batch, Some(&reply_to)));
        match self.cluster.routes.tally(replicas, candidates, w, contract_w) {
            Some(tally) => batch.pending_writes.push(PendingWrite {
                tally,
                reply_to,
                reply,
                deadline,
                has_early_reply: false,
            }),
            None => {
                // The next write will reuse this index, so no acknowledgement of this write may
                // count for it.
                let is_other =
                    |wait: &AckWait| !matches!(wait.waiter, AckWaiter::BatchWrite(at) if at == nth);
                for peer in 0..batch.outgoing.len() as MemberIndex {
                    let to = batch.to(peer);
                    to.is_awaited |= !to.waits.iter().all(is_other);
                    to.waits.retain(is_other);
                }
                batch.complete(reply_to, FwdStatus::Ok, reply);
            }
        }
    }

    /// Sends the records of the last command to every other replica (into its backlog if it has no
    /// link) and to the fallback replicas. Returns the quorum-eligible recipients as a bitmap of
    /// replica indexes, and registers `waiter` with each. The peers needed for W copies, and at
    /// least one, get the records at once; the others shortly after. Without records, `waiter` waits
    /// for the earlier writes.
    pub(crate) fn replicate(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        fallbacks: &[Fallback],
        waiter: Option<AckWaiter>,
        w: u8,
    ) -> (u16, &ReplicaSet) {
        if self.cluster.has_remote_replicas() && !batch.records.ends.is_empty() {
            self.order_behind_last_writer(vnode);
        }
        if !batch.txns.followed.is_empty() {
            self.require_followed_txns(batch, vnode);
        }
        let (routes, Batch { outgoing, records, write_targets, .. }) =
            (&self.cluster.routes, &mut *batch);
        let (replicas, targets) = write_targets.find(routes, vnode, fallbacks, w);
        let is_here = records.ends.len() <= 1 && !records.is_txn;
        // A record split from a transaction goes to the vnode of its own key.
        let home = |record: &[u8]| match is_here {
            true => vnode,
            false => decode_key(record).map_or(vnode, |key| self.cluster.vnode_of(key)),
        };
        let size = records.contents().len();
        let is_large = size > LARGE_RECORD_SIZE;
        if is_large && records.ends == [size] {
            let shared = records.take_frame(home(records.contents()));
            targets.all.iter().for_each(|it| outgoing.to(it.peer).replicate_shared(&shared));
        } else {
            for record in records.iter() {
                let home = home(record);
                targets.all.iter().for_each(|it| outgoing.to(it.peer).replicate(home, record));
            }
        }
        for &WriteTarget { peer, replica_index, is_quorum_eligible, is_first } in &targets.all {
            let outgoing = outgoing.to(peer);
            match waiter.filter(|_| is_quorum_eligible) {
                Some(waiter) => {
                    outgoing.waits.push(AckWait {
                        nth: outgoing.reps,
                        waiter,
                        replica_index,
                        is_first,
                    });
                }
                None => outgoing.is_awaited |= is_first,
            }
        }
        let candidates = targets.candidates;
        batch.added_size += if is_large { size } else { 0 };
        (candidates, replicas)
    }

    /// Makes the batch wait until the transactions that it follows are in the WAL. In one lane,
    /// they precede its own write.
    fn require_followed_txns(&self, batch: &mut Batch, vnode: VnodeId) {
        let has_lanes = !self.engine.store.is_one_lane(&[VnodeId(0), VnodeId(1)]);
        if has_lanes && self.local.role.is_together_at(vnode) {
            let all = (0..self.cluster.routes.vnodes()).map(VnodeId);
            all.for_each(|vnode| self.engine.require_commit(batch, vnode));
        }
    }

    /// Sends copies of the [unsent transactions](crate::common::unsent_txns) that the batch's
    /// writes follow.
    pub(in crate::request) fn send_followed_txns(&self, batch: &mut Batch) {
        let own = (take(&mut batch.outgoing), take(&mut batch.records));
        self.local.unsent_txns.send_followed(take(&mut batch.txns.followed), |txns| {
            for (vnode, record) in txns {
                batch.records.clear();
                batch.records.is_txn = true;
                batch.records.bytes.extend_from_slice(record);
                batch.records.end_record();
                self.replicate(batch, vnode, &[], None, 1);
            }
            for peer in 0..batch.outgoing.len() as MemberIndex {
                if !batch.to(peer).is_empty() {
                    // Without a link they go to the backlog, like the batch's own.
                    self.replication.append(peer, batch.to(peer), |_| unreachable!("no waiter"));
                }
            }
        });
        (batch.outgoing, batch.records) = own;
    }

    /// Keeps a new coordinator's writes from overtaking its predecessor's transactions on their way
    /// to another region.
    fn order_behind_last_writer(&self, vnode: VnodeId) {
        let (cluster, replication) = (&self.cluster, &self.replication);
        cluster.unsettled.writers.on_own_write(
            cluster.writer_group(vnode),
            cluster.routes.me(),
            || {
                for peer in cluster.routes.keepers(vnode).filter(|&it| cluster.routes.is_async(it))
                {
                    if replication.may_lack_txns(peer, &self.engine) {
                        replication.hold_stream_for_resend(peer);
                    }
                }
            },
        );
    }
}
