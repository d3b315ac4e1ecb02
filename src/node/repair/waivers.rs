//! The one place where availability wins. A node waits for proof before it coordinates or counts,
//! but a peer that does not respond must not stop it for good. The state machines only report that
//! a wait is overdue, and [`WaiverService::waive`] ends it.
//!
//! Invariant: a key's only coordinator lacks an acknowledged write only after a waiver.

use std::collections::BTreeMap;
use std::sync::Arc;

use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::handover::Failover;
use kvorum_coordinator::reachability::Reachability;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::warn;

use super::pending_sync::PendingSyncDriver;
use crate::request::Executor;

/// A waiver that is repeated within this time is reported once.
const EPISODE_GAP_MS: u64 = 2_000;

/// A proof that a node goes on without.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Waiver {
    /// That this peer has stopped coordinating in its place.
    StepDown(MemberIndex),
    /// That no peer takes writes from this failed member any more.
    Fence(MemberIndex),
    /// That it has the last writes of this failed member.
    CatchUp(MemberIndex),
    /// That absent peers have none of the writes that it has lost.
    Restore,
    /// That its log has lost nothing unnoticed.
    StartComparison,
    /// That it reaches a replica of every acknowledged write. No request waits for that.
    Overlap,
}

/// Ends the waits that are overdue.
pub(crate) struct WaiverService {
    executor: Arc<Executor>,
    pending_sync: Arc<PendingSyncDriver>,
    last_granted: Mutex<BTreeMap<Waiver, MonotonicMs>>,
}

impl WaiverService {
    pub(super) fn new(
        executor: &Arc<Executor>,
        pending_sync: &Arc<PendingSyncDriver>,
    ) -> WaiverService {
        let (executor, pending_sync) = (executor.clone(), pending_sync.clone());
        WaiverService { executor, pending_sync, last_granted: Mutex::default() }
    }

    /// Call on every tick, after the peers' states have had theirs.
    pub(crate) fn poll(&self) {
        let cluster = &self.executor.cluster;
        let now = cluster.monotonic_now();
        let mut due =
            Vec::from_iter(cluster.overdue_step_backs().into_iter().map(Waiver::StepDown));
        for lost in cluster.peers() {
            cluster.read_failover(lost, |failover| {
                due.extend(failover.is_fence_overdue().then_some(Waiver::Fence(lost)));
                due.extend(failover.is_catch_up_overdue(now).then_some(Waiver::CatchUp(lost)));
            });
        }
        cluster.unsettled.read(|pending| {
            due.extend(pending.recovery().is_overdue().then_some(Waiver::Restore));
            due.extend(pending.is_start_comparison_overdue(now).then_some(Waiver::StartComparison));
        });
        due.extend(self.lacks_overlap().then_some(Waiver::Overlap));
        due.into_iter().for_each(|waiver| self.waive(waiver));
    }

    /// Whether this node coordinates a vnode at level `eventual` with fewer than N−W+1 replicas.
    fn lacks_overlap(&self) -> bool {
        let Executor { cluster, groups, .. } = &*self.executor;
        let routes = &cluster.routes;
        let is_down = |peer: &MemberIndex| routes.reachability(*peer) == Reachability::Down;
        let lacks = |vnode: VnodeId| {
            let (replicas, quorum) = (routes.replicas(vnode), cluster.strictest_at(vnode));
            let w = replicas.len().min(quorum.w_min().into());
            routes.route(vnode).coordinator == Some(routes.me())
                && !quorum.is_strict()
                && !groups.contains(vnode)
                && replicas.iter().filter(|it| is_down(it)).count() >= w
        };
        cluster.peers().any(|it| is_down(&it)) && cluster.replica_vnodes().any(lacks)
    }

    /// Ends a wait without its proof, and logs and counts that.
    fn waive(&self, waiver: Waiver) {
        let Executor { cluster, groups, metrics, .. } = &*self.executor;
        let (routes, now) = (&cluster.routes, cluster.monotonic_now());
        // Every failure has a failover, but only that of a coordinator passes a role on.
        let mut vnodes = cluster.used_vnodes().filter(|&vnode| !groups.contains(vnode));
        let guards_role = match waiver {
            Waiver::Fence(lost) | Waiver::CatchUp(lost) => {
                vnodes.any(|vnode| routes.route(vnode).coordinator == Some(lost))
            }
            _ => vnodes.next().is_some(),
        };
        let cause = match waiver {
            Waiver::StepDown(peer) => {
                cluster.on_stepped_back(peer);
                format!("{} has not handed its vnodes back", routes.node(peer))
            }
            Waiver::Fence(lost) => {
                cluster.update_failover(lost, Failover::skip_fence);
                format!("other members may still take writes from {}", routes.node(lost))
            }
            Waiver::CatchUp(lost) => {
                cluster.update_failover(lost, Failover::on_caught_up);
                format!("the last writes of {} have not arrived", routes.node(lost))
            }
            Waiver::Restore => {
                self.pending_sync.update(PendingSync::skip_absent_peers);
                "absent members may have writes that it has lost".to_owned()
            }
            Waiver::StartComparison => {
                self.pending_sync.update(PendingSync::skip_start_comparison);
                "it cannot compare its data with a peer".to_owned()
            }
            Waiver::Overlap => "it reaches too few replicas".to_owned(),
        };
        let last = guards_role.then(|| self.last_granted.lock().insert(waiver, now));
        if last.is_some_and(|last| last.is_none_or(|at| now.since(at) >= EPISODE_GAP_MS)) {
            metrics.proofs_waived.bump();
            warn!(
                cause,
                "this node serves without proof that it has every acknowledged write; at level \
                 eventual, reads may be stale and a lock may be granted twice"
            );
        }
    }
}
