//! Group prechecks: one quorum round for pipelined writes, which may then form a
//! [run](crate::request::run).
//!
//! ```text
//!  SET a │ SET b │ SET c ─► all digests to one replica ─► all "same" ─► one run
//!                                    │ any other answer, or a slow peer
//!                                    ▼
//!                          routed, one operation each
//! ```
//!
//! A precheck shows that this node has every write that was completed before the requests arrived.
//! States only grow, so that stays true however long the requests then wait. The session waits for
//! the result as for a reply, which is empty.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::batch::{Batch, ReplyTo};
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::slab::{Slab, SlabKey};
use crate::request::router::Router;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_peer::message::{CHECK_DIGEST_READ, CheckResponse, Message};
use kvorum_runtime::lock::MutexGuard;

use super::{OperationSlot, QuorumCoordinator};

/// Stands for any vnode of a ring with the layout `together`.
const ANY_VNODE: VnodeId = VnodeId(0);

/// Keys that are prefetched together.
const PREFETCH_COUNT: usize = 16;

/// The result of a group precheck, which is final once the session has its empty reply.
#[derive(Clone, Debug, Default)]
pub struct PrecheckResult(Arc<AtomicBool>);

impl PrecheckResult {
    /// Whether the replica had the same state of every key.
    pub fn is_passed(&self) -> bool {
        self.0.load(Ordering::Acquire)
    }
}

/// A precheck that waits for one replica.
#[derive(Debug)]
pub(crate) struct GroupPrecheck {
    peer: MemberIndex,
    since: MonotonicMs,
    outstanding: usize,
    result: PrecheckResult,
    reply_to: ReplyTo,
    deadline: MonotonicMs,
}

impl GroupPrecheck {
    pub(super) fn is_late(&self, now: MonotonicMs) -> bool {
        self.deadline <= now
    }
}

impl Router {
    /// Starts a precheck of `keys`, which are open in a main ring with the layout `together`. It
    /// takes the next position in `replies`. `None` if there is no replica to ask, or a
    /// long-running script holds a key.
    pub fn begin_group_precheck(
        &self,
        batch: &mut Batch,
        keys: &[&[u8]],
        replies: &Arc<ReplyQueue>,
    ) -> Option<PrecheckResult> {
        let peer = self.cluster.routes.first_read_target(ANY_VNODE).filter(|_| !keys.is_empty())?;
        let store = &self.engine.store;
        if store.is_script_running() && keys.iter().any(|key| store.is_busy(store.vnode_of(key))) {
            return None;
        }
        let result = PrecheckResult::default();
        let precheck = GroupPrecheck {
            peer,
            since: batch.monotonic,
            outstanding: keys.len(),
            result: result.clone(),
            reply_to: ReplyTo::Session { replies: replies.clone(), position: replies.reserve() },
            deadline: self.local.deadline(batch, 0),
        };
        let slab_key =
            self.coordinator.operations.0.lock().insert(OperationSlot::Precheck(precheck));
        let id = slab_key.number() | CHECK_DIGEST_READ;
        for keys in keys.chunks(PREFETCH_COUNT) {
            for (&key, slot) in keys.iter().zip(self.locator.prefetch(keys.iter().copied(), false))
            {
                let vnode = self.cluster.vnode_at(key, slot);
                let seen = self.engine.store.read(vnode, batch.now, |keys| keys.read_summary(key));
                // Earlier writes, and the WAL commit that they wait for, must go first.
                self.engine.require_commit(batch, vnode);
                let digest = seen.digest;
                let flags = self.cluster.check_flags(vnode);
                batch.to(peer).send(&Message::Check { id, vnode, flags, digest, key });
            }
        }
        batch.operations.started.push(slab_key);
        Some(result)
    }
}

impl QuorumCoordinator {
    /// Handles the reply to a check. Returns `false` if it is not for a running precheck.
    pub(super) fn on_precheck_reply(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        slab_key: SlabKey,
        verdict: &CheckResponse<'_>,
    ) -> bool {
        let is_same = *verdict == CheckResponse::Same;
        let mut all = self.operations.0.lock();
        let Some(OperationSlot::Precheck(precheck)) = all.find(slab_key) else { return false };
        if precheck.peer != peer {
            return true;
        }
        precheck.outstanding -= 1;
        if is_same && precheck.outstanding > 0 {
            return true;
        }
        precheck.result.0.store(is_same, Ordering::Release);
        batch.operations.latencies_ms.push(batch.monotonic.since(precheck.since));
        self.cluster.routes.set_slow(peer, false);
        resume_session(batch, all, slab_key);
        true
    }

    /// Gives up a precheck whose replica is slow. Returns `false` if it is not a running precheck.
    pub(super) fn abandon_precheck(&self, batch: &mut Batch, slab_key: SlabKey) -> bool {
        let mut all = self.operations.0.lock();
        let Some(OperationSlot::Precheck(precheck)) = all.find(slab_key) else { return false };
        self.cluster.routes.set_slow(precheck.peer, true);
        resume_session(batch, all, slab_key);
        true
    }
}

/// Removes a precheck, and gives its session the empty reply.
fn resume_session(batch: &mut Batch, mut all: MutexGuard<'_, Slab<OperationSlot>>, at: SlabKey) {
    if let Some(OperationSlot::Precheck(precheck)) = all.remove(at) {
        drop(all);
        batch.complete(precheck.reply_to, FwdStatus::Ok, ReplyBytes::new());
    }
}
