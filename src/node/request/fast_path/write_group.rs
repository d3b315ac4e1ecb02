//! Write groups: a fast path for consecutive pipelined writes that wait for the same replicas.
//!
//! ```text
//!  SET a 1 │ SET b 2 │ SET c 3 │ GET a
//!  └ admitted once ─► each: lock, run, frames ─► one tally, for the last frame ─► all replies
//! ```
//!
//! In the layout `together`, all keys have one coordinator and the same replicas, and a replica
//! that acknowledges a write has all earlier ones. Each write keeps its own dot, record and reply.
//! If too few replicas acknowledge, all writes of the group are uncertain.
//!
//! Invariant: only the group's last record may be large or dependent, because such a record may be
//! acknowledged after those that follow it.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::command::spec::ExecKind;
use crate::command::spec::fast_path::FastPath;
use crate::coordinator::routing_table::WriteRecipient;
use crate::coordinator::tally::AckTally;
use crate::node::common::batch::{AckWait, AckWaiter, Batch, PendingWrite, ReplyTo};
use crate::node::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::node::common::{Request, Submitted, VnodeRequest};
use crate::node::replication::backpressure::LARGE;
use crate::resp::reply::Reply;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::record::dependent_records;

use crate::node::request::Executor;
use crate::node::request::admission::FastPathPermit;

/// Stands for any vnode of a ring with the layout `together`.
pub(in crate::node::request) const ANY_VNODE: VnodeId = VnodeId(0);

/// Consecutive writes that share one admission check and one acknowledgement tally.
#[derive(Debug)]
pub struct WriteGroup {
    permit: FastPathPermit,
    recipients: SmallVec<[WriteRecipient; 4]>,
    /// Offset of its first reply in the output buffer.
    reply_start: usize,
    /// Bytes of its records.
    size: usize,
    writes: u32,
    /// Whether its last record is dependent.
    is_closed: bool,
}

impl WriteGroup {
    /// The number of writes in the group.
    pub const fn writes(&self) -> usize {
        self.writes as usize
    }

    /// Whether its writes must have passed a
    /// [precheck](crate::node::request::quorum::group_precheck).
    pub const fn needs_precheck(&self) -> bool {
        self.permit.needs_precheck
    }
}

impl Executor {
    /// Starts a group for writes like `first`, whose replies will follow those in `out`. `None` if
    /// the fast path does not apply.
    pub fn begin_write_group(
        &self,
        batch: &Batch,
        first: &Request<'_>,
        out: &Reply,
    ) -> Option<WriteGroup> {
        let routes = &self.cluster.routes;
        let replicas = routes.common_replica_set()?;
        let vnode = self.cluster.vnode_at(first.args[1], first.slot?);
        let permit = self.issue_permit(first, vnode, batch.now)?;
        (permit.w > 1).then(|| WriteGroup {
            permit,
            recipients: routes.recipients(replicas, &[]).collect(),
            reply_start: out.bytes.len(),
            size: 0,
            writes: 0,
            is_closed: false,
        })
    }

    /// Runs one more [single-key](crate::command::spec::Spec::is_single_key_nonblocking) write
    /// of the main ring in the group. Returns `false` if nothing was done and the group must end
    /// before it.
    pub fn run_in_write_group(
        &self,
        batch: &mut Batch,
        group: &mut WriteGroup,
        request: &Request<'_>,
        out: &mut Reply,
    ) -> bool {
        let (ExecKind::Slot(_), Some(slot)) = (request.spec.run, request.slot) else {
            return false;
        };
        let vnode = self.cluster.vnode_at(request.args[1], slot);
        let fits = group.size + request.size() + (out.bytes.len() - group.reply_start) < LARGE
            && !group.is_closed
            // Clients blocked on a key are served before the next write.
            && batch.ready_keys.is_empty()
            && self.is_covered(&group.permit, request, vnode, batch.now);
        let mark = out.bytes.len();
        let is_run = fits
            && (self.put_in_write_group(batch, request, vnode, out)
                || self.run_locally(batch, VnodeRequest { request, vnode }, out).is_ok());
        if !is_run {
            return false;
        }
        if group.needs_precheck() {
            if batch.records.ends.is_empty() {
                // Its reply reveals a state, which the general path confirms like that of a read.
                out.bytes.truncate(mark);
                return false;
            }
            self.metrics.quorum_prechecks.bump();
        }
        for record in batch.records.iter() {
            for recipient in &group.recipients {
                batch.outgoing.to(recipient.peer).replicate(vnode, record);
            }
        }
        group.size += batch.records.bytes.len();
        group.is_closed =
            batch.records.iter().any(|bytes| dependent_records(bytes).next().is_some());
        group.writes += 1;
        true
    }

    /// Tries the [fast path](FastPath::Put) of SET, unless notifications are enabled. Returns
    /// `false` if nothing was done.
    #[inline]
    fn put_in_write_group(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        out: &mut Reply,
    ) -> bool {
        let (FastPath::Put, [_, key, value]) = (request.spec.fast_path, request.args) else {
            return false;
        };
        let routes = &self.cluster.routes;
        if batch.events.is_enabled() || !routes.receives_writes(vnode, routes.me()) {
            return false;
        }
        let (actor, records) = (self.engine.actor(), &mut batch.records);
        records.clear();
        let put = |keys: &mut VnodeWrite<'_>| keys.put_plain(key, value, actor, &mut records.bytes);
        if !self.engine.store.write(vnode, batch.now, put) {
            return false;
        }
        records.end_record();
        out.ok();
        self.record_fast_write(batch, vnode, key);
        true
    }

    /// Ends a group. If nothing was changed, its replies stay in `out`; otherwise they are
    /// delivered later to the next positions in `replies`.
    pub fn end_write_group(
        &self,
        batch: &mut Batch,
        group: &WriteGroup,
        out: &mut Reply,
        replies: &Arc<ReplyQueue>,
    ) -> Submitted {
        if group.size == 0 {
            return Submitted::Replied;
        }
        let first =
            self.cluster.routes.first_write_targets(ANY_VNODE, usize::from(group.permit.w - 1));
        let (waiter, mut candidates) = (AckWaiter::BatchWrite(batch.pending_writes.len()), 0);
        for &WriteRecipient { position, peer, is_quorum_eligible } in &group.recipients {
            let outgoing = batch.to(peer);
            outgoing.is_awaited |= first.contains(&peer);
            if is_quorum_eligible {
                candidates |= 1 << position;
                outgoing.waits.push(AckWait {
                    nth: outgoing.reps,
                    waiter,
                    replica_index: position,
                });
            }
        }
        let (position, count) = (replies.reserve_many(group.writes), group.writes);
        batch.pending_writes.push(PendingWrite {
            tally: AckTally::new(candidates, group.permit.w - 1),
            reply_to: ReplyTo::WriteGroup { replies: replies.clone(), position, count },
            reply: ReplyBytes::from_slice(&out.bytes[group.reply_start..]),
            deadline: self.deadline(batch, group.size),
        });
        out.bytes.truncate(group.reply_start);
        self.serve_blocked_clients(batch);
        Submitted::Pending
    }
}
