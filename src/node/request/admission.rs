//! The executor's admission check: whether a request that this node coordinates may run, and with
//! which quorum.
//!
//! ```text
//!  general path ───────────────────────────────────────────► admit
//!  same-key run, part of a split command ► admit_fast_path ─► plan_fast_path ─► admit
//!  single node, write group ─────────────► issue_permit ────► plan_fast_path ─► admit
//! ```
//!
//! Invariant: no request runs on its coordinator without [`Executor::admit`], so a rule added there
//! holds on every path. A fast path never rejects: it leaves the request to the general path.

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::command::spec::error::EXEC_ABORT_PREFIX;
use crate::command::spec::flags::Flag;
use crate::command::spec::handler::AtomicCommand;
use crate::command::spec::{ExecKind, Spec};
use crate::coordinator::admission::{AdmissionError, RouteDecision};
use crate::coordinator::quorum::Quorum;
use crate::coordinator::sloppy_quorum::QuorumPlan;
use crate::node::common::{Request, RequestOutcome, keys_of, reply_error};
use crate::node::engine::WriteError;
use crate::resp::reply::Reply;

use super::Executor;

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

/// The admission of one request, which also holds for following requests of the same session that
/// it [covers](Executor::is_covered). It is valid until a request takes the general path.
#[derive(Clone, Copy, Debug)]
pub struct FastPathPermit {
    quorum: Quorum,
    /// How many nodes must have a write before it is acknowledged.
    pub(super) w: u8,
    /// Whether it holds only for writes that one other replica has been asked about.
    pub(super) needs_precheck: bool,
    allows_writes: bool,
    allows_growth: bool,
}

impl Executor {
    /// Decides whether a request that is routed to this node may run, and plans its quorum. Has no
    /// side effects.
    #[inline]
    pub(super) fn admit(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Result<QuorumPlan, Rejection> {
        if self.cluster.has_moving_key(request) {
            return Err(Rejection::Routing(AdmissionError::PrefixMoving));
        }
        // Only a group's own executor runs its commands.
        if self.groups.contains(vnode) {
            return Err(Rejection::Routing(AdmissionError::CoordinatorChanging));
        }
        let mut last = vnode;
        let is_damaged = |vnode| {
            last = vnode;
            self.engine.damaged.contains(vnode)
        };
        if self.engine.damaged.any() && self.engine.any_vnode(request, vnode, is_damaged) {
            return Err(Rejection::DataLoss(last));
        }
        let admission = self.cluster.admission_for(request);
        if request.writes() {
            if !admission.can_store(vnode) {
                return Err(Rejection::Routing(AdmissionError::HintsFull));
            }
            if let Some(error) = self.write_error(request, vnode, now) {
                return Err(Rejection::Write(error));
            }
        }
        let is_unsettled = |vnode| self.cluster.unsettled.contains(vnode);
        let may_be_stale = || self.engine.any_vnode(request, vnode, is_unsettled);
        admission.plan(vnode, &request.traits(), may_be_stale).map_err(Rejection::Routing)
    }

    /// Why the local engine does not take a write, if it does not.
    #[inline]
    fn write_error(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Option<WriteError> {
        let error = self.engine.peek_write_error(request.spec.flags, now);
        error.or_else(|| self.engine.is_too_large(request, vnode, now).then_some(WriteError::Oom))
    }

    /// Admits a client's request to a fast path: the general path would run it here and now, on
    /// this node's own replica, without asking a peer first. Returns how many nodes must have a
    /// write before it is acknowledged.
    pub(super) fn admit_fast_path(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Option<u8> {
        let plan = self.plan_fast_path(request, vnode, now)?;
        (!plan.needs_quorum_round(request.writes())).then_some(plan.effective.w)
    }

    /// The plan of a request that the general path would coordinate here and now, on this node's
    /// own replica and without fallback replicas.
    #[inline]
    fn plan_fast_path(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Option<QuorumPlan> {
        let routes = &self.cluster.routes;
        let route =
            self.cluster.admission_for(request).route_client_request(vnode, &request.traits());
        let runs_now = route == RouteDecision::Local
            && routes.is_serving(vnode, routes.me())
            && !routes.is_moving()
            && !request.can_block()
            && !self.must_queue(request)
            && !self.handover.has_queued_requests(vnode)
            && !self.must_throttle_write(request, vnode);
        let plan = runs_now.then(|| self.admit(request, vnode, now).ok())??;
        plan.fallbacks.is_empty().then_some(plan)
    }

    /// Whether a write must wait for the replication streams. A group does not use them.
    pub(super) fn must_throttle_write(&self, request: &Request<'_>, vnode: VnodeId) -> bool {
        self.scope.is_none() && self.replication.must_throttle_write(request, vnode)
    }

    /// Whether a write can run and be answered at once, with no client blocked on its key.
    pub(super) fn is_local_write(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> bool {
        request.writes()
            && self.admit_fast_path(request, vnode, now) == Some(1)
            && !(self.blocked.any() && keys_of(request).any(|key| self.blocked.any_at(&[key])))
    }

    /// Admits `first` for a run of requests on several keys. The caller knows that all their vnodes
    /// have the same coordinator and replicas.
    pub(super) fn issue_permit(
        &self,
        first: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Option<FastPathPermit> {
        // This rule of `admit` differs from key to key.
        if self.engine.damaged.any() {
            return None;
        }
        let plan = self.plan_fast_path(first, vnode, now)?;
        let needs_precheck = plan.needs_quorum_round(first.writes());
        (!needs_precheck || first.writes() && plan.needs_one_peer()).then(|| FastPathPermit {
            w: plan.effective.w,
            needs_precheck,
            quorum: self.cluster.quorum_for(first),
            allows_writes: first.writes(),
            allows_growth: first.spec.flags.has(Flag::Denyoom),
        })
    }

    /// Whether `permit` also admits this request, whose key is open in the main ring.
    #[inline]
    pub(super) fn is_covered(
        &self,
        permit: &FastPathPermit,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> bool {
        // Under a memory limit, each write may be the one that does not fit.
        let may_not_fit = self.engine.has_memory_limit() && request.writes();
        (permit.allows_writes || !request.writes())
            && (permit.allows_growth || !request.spec.flags.has(Flag::Denyoom))
            && self.parked.is_idle()
            && !self.handover.has_queued_requests(vnode)
            && !self.cluster.unsettled.contains(vnode)
            && self.cluster.quorum_for(request) == permit.quorum
            && !(may_not_fit && self.write_error(request, vnode, now).is_some())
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
