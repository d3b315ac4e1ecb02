//! Staleness checks: a write at level `eventual` first reads its keys from other replicas, if another
//! coordinator may have changed them. At level `quorum`, every write has such a round anyway.
//!
//! APPEND and others write the whole value again, and any write removes what has expired of its key. On
//! a stale copy, they would undo an acknowledged write. W replicas have that, so N−W+1 include one.
//!
//! ```text
//!  write ─► the vnode is unsettled, or a replica may coordinate unseen? ─► parked
//!              │ no                                                          ▲  │
//!           a replica is dead, and a TTL has elapsed? ───────────────────────┘  │
//!                            run on the merged key ◄── quorum read of each such key
//! ```
//!
//! The keys that eviction or expiry deletes without a proof are checked too.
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
use kvorum_storage::store::held_expiry::elapsed_ttl_of;
use kvorum_storage::store::overflow::fetch::fetch_key;

use super::Executor;
use super::quorum::QuorumCoordinator;

pub(super) const UNCHECKED_ERROR: &str =
    "TRYAGAIN too few replicas confirmed in time that the key is current, nothing was done";

/// A time that only the first check of a write has not covered.
const LONG_AGO: UnixMs = UnixMs(1);

/// The checks of one parked write.
#[derive(Debug, Default)]
pub(super) struct StalenessCheck {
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

impl StalenessCheck {
    /// Starts the reads that the write needs now. Returns whether there are any. May block.
    pub(super) fn begin(
        &mut self,
        coordinator: &QuorumCoordinator,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
    ) -> bool {
        if !may_miss_writes(coordinator, task) {
            return false;
        }
        let checked_until = std::mem::replace(&mut self.begun_at, batch.now);
        for key in coordinator.engine.keys_with_vnodes(task.request, task.vnode) {
            let since = in_doubt_since(coordinator, key, batch.now, ReadMode::Blocking);
            if since.is_some_and(|at| at > checked_until) {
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
        let mut check = StalenessCheck::default();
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
    may_miss_writes(coordinator, task)
        && (coordinator.engine.keys_with_vnodes(task.request, task.vnode))
            .any(|key| may_be_outdated(coordinator, key, now))
}

/// Whether a key needs a check, or only the disk could tell.
#[cold]
pub(super) fn may_be_outdated(
    coordinator: &QuorumCoordinator,
    key: (VnodeId, &[u8]),
    now: UnixMs,
) -> bool {
    in_doubt_since(coordinator, key, now, ReadMode::CachedOnly).is_some()
}

/// Since when a key has needed a check: the time at which its TTL has elapsed. For any key that
/// another coordinator may have changed, or that cannot be read in this `mode`, that is long ago.
fn in_doubt_since(
    QuorumCoordinator { cluster, engine, .. }: &QuorumCoordinator,
    (vnode, key): (VnodeId, &[u8]),
    now: UnixMs,
    mode: ReadMode,
) -> Option<UnixMs> {
    if fetch_key(&engine.store, vnode, key, mode).is_err() {
        return Some(UnixMs(0));
    }
    let is_split = cluster.may_have_second_coordinator(vnode);
    let is_behind = !cluster.is_settled(vnode);
    // Without a second replica to ask, the write need not be parked.
    let can_check = cluster.routes.route(vnode).eligible > 1;
    // A write whose key is busy is parked, and then checked.
    let elapsed = engine.store.read_unless_busy(vnode, now, || None, |it| elapsed_ttl_of(it, key));
    elapsed.or(((is_split || is_behind) && can_check).then_some(LONG_AGO))
}

/// Whether a request is a write that would run on a copy which may lack another coordinator's writes.
fn may_miss_writes(coordinator: &QuorumCoordinator, task: VnodeRequest<'_, '_>) -> bool {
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
