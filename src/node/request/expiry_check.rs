//! Expiry checks: a write to a key that looks expired first reads it from other replicas, if another
//! coordinator may have extended its TTL.
//!
//! A write removes what has expired of its key, on all replicas. W of them have an acknowledged
//! extension, so N−W+1 include one. At level `quorum`, every write has such a round anyway.
//!
//! APPEND, RENAME and others write the TTL that they see again. So while a replica is cut off from only
//! some nodes, and may coordinate too, any TTL is checked. So are the keys that eviction or expiry
//! then deletes without a proof.
//!
//! ```text
//!  write ─► a replica is unlinked, or the vnode unsettled? ─► a TTL has elapsed? ─► parked
//!                                                                                     │
//!                          run on the merged key ◄── quorum read of each such key ◄───┘
//! ```
//!
//! Invariant: the write stays [parked](super::parked) during the check, so no later request for its
//! keys overtakes it.

use tokio::sync::oneshot;

use crate::common::batch::{Batch, ReplyTo};
use crate::common::{Request, VnodeRequest};
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::table::lookup;
use kvorum_coordinator::proofs::Proofs;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_coordinator::sloppy_quorum::QuorumPlan;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::Protocol;
use kvorum_ring::database::Database;
use kvorum_storage::store::cold_read::ReadMode;
use kvorum_storage::store::held_expiry::{elapsed_ttl_of, has_ttl};
use kvorum_storage::store::overflow::fetch::fetch_key;

use super::Executor;
use super::quorum::QuorumCoordinator;

pub(super) const UNCHECKED_ERROR: &str =
    "TRYAGAIN too few replicas confirmed in time that the key has expired, nothing was done";

/// A time that only the first check of a write has not covered.
const LONG_AGO: UnixMs = UnixMs(1);

/// The checks of one parked write.
#[derive(Debug, Default)]
pub(super) struct ExpiryCheck {
    /// The TTLs that had elapsed by then have been checked.
    begun_at: UnixMs,
    reads: Vec<ReplicaRead>,
    /// Whether the write must be rejected.
    pub(super) has_failed: bool,
}

/// The running quorum read of one key.
#[derive(Debug)]
struct ReplicaRead {
    outcome: oneshot::Receiver<FwdStatus>,
    /// Whether it needs no more replicas than the write, so that a rejection costs no availability.
    is_required: bool,
}

impl ExpiryCheck {
    /// Starts the reads that the write needs now. Returns whether there are any. May block.
    pub(super) fn begin(
        &mut self,
        coordinator: &QuorumCoordinator,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
    ) -> bool {
        if !may_miss_extension(coordinator, task) {
            return false;
        }
        let checked_until = std::mem::replace(&mut self.begun_at, batch.now);
        for key in coordinator.engine.keys_with_vnodes(task.request, task.vnode) {
            let elapsed = elapsed_ttl(coordinator, key, batch.now, ReadMode::Blocking);
            if elapsed.is_some_and(|at| at > checked_until) {
                self.begin_read(coordinator, batch, key);
            }
        }
        self.is_running()
    }

    fn begin_read(
        &mut self,
        coordinator: &QuorumCoordinator,
        batch: &mut Batch,
        (vnode, key): (VnodeId, &[u8]),
    ) {
        let is_strict = coordinator.cluster.quorum_of(key).is_strict();
        let request = &Request {
            spec: lookup(b"type").expect("a command"),
            args: &[b"type", key],
            database: Database::of(key),
            slot: None,
            protocol: Protocol::Resp2,
            // The plan raises it. At level `quorum`, R is enough.
            quorum_override: QuorumOverride { r: (!is_strict).then_some(1), w: None },
            readonly: false,
            touches: false,
            session_tag: None,
        };
        let (read, hit_stats) = (VnodeRequest { request, vnode }, batch.hit_stats);
        let Some(plan) = plan_read(coordinator, read) else { return };
        let (sender, outcome) = oneshot::channel();
        coordinator.begin_quorum(batch, read, &plan, ReplyTo::Task(sender));
        batch.hit_stats = hit_stats;
        self.reads.push(ReplicaRead { outcome, is_required: plan.effective.r <= plan.effective.w });
    }

    pub(super) fn is_running(&self) -> bool {
        !self.reads.is_empty()
    }

    /// Waits for the reads, each of which has a deadline.
    pub(super) async fn finish(&mut self) {
        for ReplicaRead { outcome, is_required } in self.reads.drain(..) {
            self.has_failed |= outcome.await != Ok(FwdStatus::Ok) && is_required;
        }
    }
}

impl Executor {
    /// Checks those of `keys` that a second coordinator may have changed, before this node deletes
    /// them for their TTLs. Returns whether it may do so. Begins `batch` again. May block.
    pub(crate) async fn check_ttls(
        &self,
        batch: &mut Batch,
        keys: impl IntoIterator<Item = (VnodeId, Vec<u8>)>,
    ) -> bool {
        let mut check = ExpiryCheck::default();
        for (vnode, key) in keys {
            if self.cluster.may_have_second_coordinator(vnode)
                && fetch_key(&self.engine.store, vnode, &key, ReadMode::Blocking).is_ok()
            {
                check.begin_read(&self.coordinator, batch, (vnode, &key));
            }
        }
        if check.is_running() {
            // Reads that are not sent fail at their deadline.
            let _ = self.commit_batch(batch).await;
            check.finish().await;
            self.begin(batch);
        }
        !check.has_failed
    }
}

/// Whether a request must be parked for a check.
#[inline]
pub(super) fn needs_check(
    coordinator: &QuorumCoordinator,
    task: VnodeRequest<'_, '_>,
    now: UnixMs,
) -> bool {
    may_miss_extension(coordinator, task)
        && (coordinator.engine.keys_with_vnodes(task.request, task.vnode))
            .any(|key| may_have_expired(coordinator, key, now))
}

/// Whether a TTL of a key has elapsed, or only the disk could tell.
#[cold]
pub(super) fn may_have_expired(
    coordinator: &QuorumCoordinator,
    key: (VnodeId, &[u8]),
    now: UnixMs,
) -> bool {
    elapsed_ttl(coordinator, key, now, ReadMode::CachedOnly).is_some()
}

/// A key that cannot be read in this `mode` counts as having expired long ago. So does any with a TTL
/// that a second coordinator may have changed.
fn elapsed_ttl(
    coordinator: &QuorumCoordinator,
    (vnode, key): (VnodeId, &[u8]),
    now: UnixMs,
    mode: ReadMode,
) -> Option<UnixMs> {
    let store = &coordinator.engine.store;
    match fetch_key(store, vnode, key, mode) {
        // A write whose key is busy is parked, and then checked.
        Ok(()) => {
            let is_split = coordinator.cluster.may_have_second_coordinator(vnode);
            store.read_unless_busy(
                vnode,
                now,
                || None,
                |keys| {
                    elapsed_ttl_of(keys, key)
                        .or_else(|| (is_split && has_ttl(keys, key)).then_some(LONG_AGO))
                },
            )
        }
        Err(_) => Some(UnixMs(0)),
    }
}

/// Whether a request is a write that would run on a copy which may lack an extension.
fn may_miss_extension(coordinator: &QuorumCoordinator, task: VnodeRequest<'_, '_>) -> bool {
    let (QuorumCoordinator { cluster, engine, .. }, VnodeRequest { request, vnode }) =
        (coordinator, task);
    request.writes()
        && engine.any_vnode(request, vnode, |vnode| !cluster.can_serve(vnode, Proofs::FOR_TTL))
        && !cluster.quorum_for(request).is_strict()
        && cluster.routes.is_serving(vnode, cluster.routes.me())
}

/// A round with N−W+1 replicas, or with all that are quorum-eligible. `None` if there is no other.
fn plan_read(coordinator: &QuorumCoordinator, read: VnodeRequest<'_, '_>) -> Option<QuorumPlan> {
    let admission = coordinator.cluster.admission_for(read.request);
    let plan = admission.plan(read.vnode, &read.request.traits(), || true).ok();
    plan.filter(|plan| plan.needs_quorum_round(false))
}
