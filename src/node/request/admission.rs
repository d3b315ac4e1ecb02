//! The executor's admission check: whether a request that this node coordinates may run, and with
//! which quorum.
//!
//! Invariant: no request runs on its coordinator without [`QuorumCoordinator::admit`], its own or
//! that of a [permit](super::permit) that covers it. A group has [`Scheduler::admit_in_group`].

use crate::cluster::active_contracts::has_unnamed_keys;
use crate::common::batch::{Batch, ReplyTo};
use crate::common::{OwnedRequest, Request, RequestOutcome, VnodeRequest, reply_error};
use crate::engine::{Engine, WriteError};
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_coordinator::admission::{AdmissionError, RequestTraits};
use kvorum_coordinator::proofs::{KeyScope, Proofs};
use kvorum_coordinator::quorum::{EffectiveQuorum, Quorum, QuorumOverride};
use kvorum_coordinator::sloppy_quorum::QuorumPlan;
use kvorum_resp::reply::Reply;
use kvorum_runtime::task::block_in_place;

use super::local::LocalExecutor;
use super::quorum::QuorumCoordinator;
use super::run_detached;
use super::scheduler::Scheduler;
use super::txn::busy_script::is_script;
use super::txn::part::is_read_part;
use super::txn::request_kind::is_read_only_txn;

/// Why the coordinator does not run a request. Nothing was changed.
#[derive(Debug)]
pub(super) enum Rejection {
    /// The routing table or the keyspace's contract does not allow it.
    Routing(AdmissionError),
    /// The vnode has lost records that no replica can restore.
    DataLoss(VnodeId),
    /// The local engine takes no such write now.
    Write(WriteError),
}

impl Rejection {
    /// All transactions count as writes, but one that only reads needs neither a write quorum nor a
    /// writable disk. Whether a script writes shows only when it runs.
    pub(super) fn spares(&self, request: &Request<'_>, engine: &Engine) -> bool {
        match self {
            Rejection::Routing(AdmissionError::NoQuorum(_)) => is_read_only_txn(request),
            Rejection::Write(WriteError::Misconf(_)) if is_lone_script(request) => {
                engine.disk_error().is_some()
            }
            Rejection::Write(WriteError::Misconf(_)) => {
                is_read_only_txn(request) || is_read_part(request)
            }
            _ => false,
        }
    }
}

/// Whether a request is a script outside MULTI that may write.
fn is_lone_script(request: &Request<'_>) -> bool {
    matches!(request.spec.run, ExecKind::Atomic(AtomicCommand::Eval | AtomicCommand::FCall))
}

/// Whether reads consult other replicas, although writes do not.
pub(super) fn has_eventual_r(request: &Request<'_>, quorum: Quorum) -> bool {
    request.quorum_override.r.unwrap_or(quorum.r) > 1 && !quorum.is_strict()
}

impl QuorumCoordinator {
    /// Decides whether a request that is routed to this node may run, and plans its quorum. May be
    /// repeated, and changes no data.
    pub(super) fn admit(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Result<QuorumPlan, Rejection> {
        self.admit_as(request, request.writes(), vnode, now)
    }

    /// The same for this request alone, which may be a transaction that only reads.
    pub(super) fn admit_alone(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Result<QuorumPlan, Rejection> {
        let reads_replicas = || has_eventual_r(request, self.cluster.quorum_for(request));
        if matches!(request.spec.run, ExecKind::Atomic(_))
            && reads_replicas()
            && is_read_only_txn(request)
        {
            // It runs as a write does at level `quorum`: after a round with R replicas.
            let plan = self.admit_as(request, false, vnode, now)?;
            let effective = EffectiveQuorum { strict: true, w: 1, ..plan.effective };
            return Ok(QuorumPlan { effective, ..plan });
        }
        let plan = self.admit(request, vnode, now).or_else(|rejection| {
            if !rejection.spares(request, &self.engine) {
                return Err(rejection);
            }
            let plan = self.admit_as(request, false, vnode, now)?;
            let can_run = plan.needs_read_only || !plan.needs_quorum_round(true);
            if can_run { Ok(plan) } else { Err(rejection) }
        })?;
        if !(is_lone_script(request) && reads_replicas()) {
            return Ok(plan);
        }
        // It may turn out to be a read, so it needs R as well as W.
        let read = self.admit_as(request, false, vnode, now)?;
        let effective = EffectiveQuorum { strict: true, ..read.effective };
        let fallbacks = std::cmp::max_by_key(read.fallbacks, plan.fallbacks, |it| it.len());
        Ok(QuorumPlan { effective, fallbacks, ..read })
    }

    fn admit_as(
        &self,
        request: &Request<'_>,
        writes: bool,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Result<QuorumPlan, Rejection> {
        if self.cluster.has_moving_key(request) {
            return Err(Rejection::Routing(AdmissionError::PrefixMoving));
        }
        // Only a group's own scheduler runs its commands.
        if self.groups.contains(vnode) {
            return Err(Rejection::Routing(AdmissionError::CoordinatorChanging));
        }
        self.local.check_damage(request, vnode)?;
        let admission = self.cluster.admission_for(request);
        if writes {
            if !admission.can_store(vnode) {
                return Err(Rejection::Routing(AdmissionError::HintsFull));
            }
            if let Some(error) = self.local.write_error(request, vnode, now) {
                return Err(Rejection::Write(error));
            }
        }
        let may_be_stale = || !self.has_proofs(request, vnode, Proofs::SETTLED);
        let plan =
            admission.plan(vnode, &RequestTraits { writes, ..request.traits() }, may_be_stale);
        let plan = plan.map_err(Rejection::Routing)?;
        if self.cluster.unsettled.may_have_parts()
            && let Some(error) = self.partial_read_error(request, vnode, plan.effective)
        {
            return Err(Rejection::Routing(error));
        }
        if request.quorum_override != QuorumOverride::default()
            && writes
            && plan.effective.w == 1
            && plan.effective.n > 1
        {
            self.record_sole_copies()?;
        }
        Ok(plan)
    }

    /// Whether the copies of all vnodes that a request uses [may serve](crate::cluster::Cluster::can_serve) it.
    #[inline]
    fn has_proofs(&self, request: &Request<'_>, vnode: VnodeId, needs: Proofs) -> bool {
        self.cluster.can_serve(vnode, needs)
            && !self.engine.any_vnode(request, vnode, |it| !self.cluster.can_serve(it, needs))
    }

    /// Why a request could see a part of a transaction, if it could.
    #[cold]
    fn partial_read_error(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        quorum: EffectiveQuorum,
    ) -> Option<AdmissionError> {
        let is_together = self.cluster.is_together_at(vnode);
        let may_read_any = is_script(request) || has_unnamed_keys(request);
        let mut keys = self.engine.keys_with_vnodes(request, vnode);
        let reads_several = keys.next().is_some_and(|first| keys.any(|key| key != first))
            && !(request.is_multi_key() && request.writes());
        // A strict quorum round completes the keys that a request names.
        if !may_read_any && (!reads_several || quorum.strict && quorum.r > 1) {
            return None;
        }
        let scope = if may_read_any && is_together { KeyScope::Ring } else { KeyScope::Named };
        if !self.has_proofs(request, vnode, scope.repaired()) {
            return Some(AdmissionError::RepairInterrupted);
        }
        // Where both sides of a partition can write, both may be behind, and neither would serve.
        let is_other_side_whole = quorum.strict || {
            let w = self.cluster.quorum_for(request).w;
            2 * w > quorum.n && self.cluster.routes.fallbacks(vnode).is_empty()
        };
        let consults_replica = !may_read_any && !request.writes() && quorum.r > 1;
        (is_together
            && is_other_side_whole
            && !consults_replica
            && !self.has_proofs(request, vnode, scope.caught_up()))
        .then_some(AdmissionError::RepairRunning)
    }

    /// Marks the data directory before it first acknowledges a write alone: see
    /// [`kvorum_membership::resume_points`].
    fn record_sole_copies(&self) -> Result<(), Rejection> {
        let state = &self.engine.node_state;
        if state.has_sole_copies() {
            return Ok(());
        }
        block_in_place(|| state.record_sole_copies())
            .map_err(|why| Rejection::Write(WriteError::Misconf(why.to_string())))
    }

    /// Whether a write must wait for the replication streams.
    pub(super) fn must_throttle_write(&self, request: &Request<'_>, vnode: VnodeId) -> bool {
        self.replication.must_throttle_write(vnode, || self.engine.write_size(request, vnode))
    }

    /// Replies with the reason for a rejection, and counts it.
    pub(super) fn reply_rejection(
        &self,
        request: &Request<'_>,
        rejection: Rejection,
        out: &mut Reply,
    ) -> RequestOutcome {
        match rejection {
            Rejection::Routing(error) => self.reject(out, error),
            Rejection::DataLoss(VnodeId(vnode)) => {
                let text = format!(
                    "CLUSTERDOWN vnode {vnode} lost records in this node's log and no replica can \
                     restore them: see `kvorum log verify` and --accept-damage, nothing was done"
                );
                self.cluster_down(out, &text)
            }
            Rejection::Write(error) => {
                self.engine.count_write_error(&error);
                reply_refused(out, request.spec, &error.to_string())
            }
        }
    }

    /// Replies with the reason for a rejection, and counts it.
    pub(super) fn reject(&self, out: &mut Reply, error: AdmissionError) -> RequestOutcome {
        match error {
            AdmissionError::NoReplica if self.cluster.config_check.is_removed() => {
                return self.cluster_down(
                    out,
                    "CLUSTERDOWN this node is no longer a member of its cluster, nothing was done",
                );
            }
            // A node that has met no peer yet is not compatible either, but nothing differs.
            AdmissionError::NoReplica
                if !self.cluster.config_check.is_compatible()
                    && !self.cluster.differing_peers().is_empty() =>
            {
                let cause = self.cluster.peer_mismatch().phrase();
                let text = format!(
                    "CLUSTERDOWN this node {cause} its peers (see its log), nothing was done"
                );
                return self.cluster_down(out, &text);
            }
            AdmissionError::NoReplica | AdmissionError::HomeUnreachable => {
                self.metrics.clusterdown.bump()
            }
            AdmissionError::CoordinatorReconnecting
            | AdmissionError::CoordinatorChanging
            | AdmissionError::RepairInterrupted
            | AdmissionError::RepairRunning
            | AdmissionError::PrefixMoving => self.metrics.tryagain.bump(),
            AdmissionError::HintsFull | AdmissionError::NoQuorum(_) => self.metrics.noquorum.bump(),
            AdmissionError::Contract(_) => {}
        }
        reply_error(out, error.to_string())
    }

    pub(super) fn cluster_down(&self, out: &mut Reply, text: &str) -> RequestOutcome {
        self.metrics.clusterdown.bump();
        reply_error(out, text)
    }
}

impl Scheduler {
    /// Decides whether a request may run in a group. Raft takes the place of routes and quorums.
    pub(super) fn admit_in_group(
        &self,
        VnodeRequest { request, vnode }: VnodeRequest<'_, '_>,
        now: UnixMs,
    ) -> Result<(), Rejection> {
        if self.cluster.has_moving_key(request) {
            return Err(Rejection::Routing(AdmissionError::PrefixMoving));
        }
        self.local.check_damage(request, vnode)?;
        let error = request.writes().then(|| self.local.write_error(request, vnode, now)).flatten();
        error.map_or(Ok(()), |error| Err(Rejection::Write(error)))
    }
}

impl LocalExecutor {
    fn check_damage(&self, request: &Request<'_>, vnode: VnodeId) -> Result<(), Rejection> {
        let mut last = vnode;
        let is_damaged = |vnode| {
            last = vnode;
            self.engine.damaged.contains(vnode)
        };
        if self.engine.damaged.any() && self.engine.any_vnode(request, vnode, is_damaged) {
            return Err(Rejection::DataLoss(last));
        }
        Ok(())
    }

    /// Why the local engine does not take a write, if it does not.
    #[inline]
    fn write_error(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Option<WriteError> {
        let error = self.engine.peek_write_error(request.spec, now);
        error
            .or_else(|| self.engine.is_too_large(request, vnode, now).then_some(WriteError::Oom))
            .or_else(|| self.engine.space_error(vnode, request.writes().then(|| request.size())?))
    }
}

/// Replies that a request was not run, with an error that Redis has too. A refused EXEC also says
/// that its transaction is discarded.
pub(super) fn reply_refused(out: &mut Reply, spec: &Spec, error: &str) -> RequestOutcome {
    match spec.run {
        ExecKind::Atomic(AtomicCommand::Exec) => {
            reply_error(out, [EXEC_ABORT_PREFIX, error].concat())
        }
        _ => reply_error(out, error),
    }
}

/// Answers a request with the BUSY `error`.
#[cold]
pub(super) fn refuse(batch: &mut Batch, request: &OwnedRequest, reply_to: ReplyTo, error: &str) {
    run_detached(batch, request.protocol, reply_to, |_, out, _| {
        reply_refused(out, request.spec, error)
    });
}
