//! Permits: the routing and admission of one request, reused for the next ones of its connection.
//!
//! A permit is issued if a request would run here and now, on this node's own replica and without
//! fallback replicas. Of a later request, only what differs from key to key is checked. Nothing is
//! rejected here: a request without a permit is routed, and gets its error there.

use crate::common::batch::{Batch, TakeReplyTo};
use crate::common::{LocatedKey, Request, RequestOutcome, VnodeRequest};
use crate::engine::Engine;
use crate::replication::backpressure::LARGE;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_base::unlikely;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::flags::Flag;
use kvorum_coordinator::proofs::Proofs;
use kvorum_coordinator::quorum::{Quorum, QuorumOverride};
use kvorum_resp::reply::Reply;

use super::admitted::{AdmittedRequest, RequestForm};
use super::router::Router;
use super::staleness_check::may_be_outdated;

/// The admission of a request, which also holds for the next few that it [covers](Permit::covers).
#[derive(Clone, Copy, Debug)]
pub(super) struct Permit {
    /// The first and last vnode that have the same coordinator and replicas.
    vnodes: (VnodeId, VnodeId),
    /// The version of the routes under which it holds for all keys. If there is none, `u64::MAX`.
    routes_version: u64,
    /// Instead, the version under which it holds for keys that need no
    /// [staleness check](super::staleness_check). A separate field costs the common case nothing.
    unchecked_version: Option<u64>,
    quorum_override: QuorumOverride,
    pub(super) quorum: Quorum,
    /// How many nodes must have a write before it is acknowledged, and the contract's W.
    pub(super) w: (u8, u8),
    /// Whether it holds only for writes that have passed a
    /// [precheck](super::quorum::group_precheck).
    pub(super) needs_precheck: bool,
    /// Whether large writes need not wait for a lagging replica.
    pub(super) allows_large: bool,
    allows_growth: bool,
}

/// The last permits for reading and for writing.
#[derive(Debug, Default)]
pub(crate) struct Permits {
    last: [Option<Permit>; 2],
    /// Set whenever one is issued.
    pub(super) is_new: bool,
}

impl Permits {
    /// Admits a request with these keys, which are all that it will lock.
    #[inline]
    pub(super) fn admit(
        &mut self,
        router: &Router,
        request: &Request<'_>,
        keys: &[LocatedKey<'_>],
        now: UnixMs,
    ) -> Option<&Permit> {
        let permit = &mut self.last[usize::from(request.writes())];
        if unlikely!(
            !permit.as_ref().is_some_and(|permit| permit.covers(router, request, keys, now)),
        ) {
            self.is_new = true;
            *permit = Permit::issue(router, request, keys.first()?.vnode, now);
            permit.take_if(|permit| !permit.covers(router, request, keys, now));
        }
        permit.as_ref()
    }

    /// Runs a small command on one key, if it need not wait first. `None` if nothing was done.
    pub(super) fn try_run(
        &mut self,
        router: &Router,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Option<RequestOutcome> {
        if request.size() >= LARGE {
            return None;
        }
        let key = router.cluster.locate(request.args[1], request.slot);
        if unlikely!(request.spec.builds_value()) && router.local.should_offload(request, key.vnode)
        {
            return None;
        }
        let permit = self.admit(router, request, &[key], batch.now)?;
        if permit.needs_precheck {
            return None;
        }
        let task = VnodeRequest { request, vnode: key.vnode };
        let admitted = AdmittedRequest::new(task, RequestForm::Command, permit.w);
        admitted.run_and_reply(&router.local, &router.coordinator, batch, out, reply_to).ok()
    }
}

impl Permit {
    #[inline(never)] // Keeps its hot caller short.
    fn issue(
        router: &Router,
        request: &Request<'_>,
        vnode: VnodeId,
        now: UnixMs,
    ) -> Option<Permit> {
        let Router { cluster, engine, replication, .. } = router;
        let (routes, writes) = (&cluster.routes, request.writes());
        let routes_version = routes.version();
        let runs_here = routes.route(vnode).coordinator == Some(routes.me())
            && routes.is_serving(vnode, routes.me())
            && !routes.is_moving()
            && cluster.can_serve(vnode, Proofs::FOR_PERMIT)
            && router.local.parked.is_idle()
            && (writes || cluster.quorum_for(request).r == 1);
        if !runs_here {
            return None;
        }
        let allows_large = !writes || !replication.must_throttle_large_writes(vnode);
        if !allows_large && router.coordinator.must_throttle_write(request, vnode) {
            return None;
        }
        let admit = |request: &Request<'_>| router.coordinator.admit(request, vnode, now).ok();
        let plan = match request.spec.run {
            // `covers` checks the other keys, which are already located.
            ExecKind::PerKey { stride, .. } => {
                admit(&Request { args: &request.args[..=stride], ..*request })
            }
            _ => admit(request),
        }?;
        let is_ring_wide = vnode.0 < routes.main_vnodes()
            && !engine.damaged.any()
            && (routes.members() == 1 || routes.common_replica_set().is_some());
        let needs_precheck = plan.needs_quorum_round(writes);
        let can_precheck = writes && is_ring_wide && plan.needs_one_peer();
        let checks_keys =
            writes && !plan.effective.strict && !cluster.can_serve(vnode, Proofs::FOR_TTL);
        (plan.fallbacks.is_empty() && (!needs_precheck || can_precheck)).then(|| Permit {
            vnodes: if is_ring_wide {
                (VnodeId(0), VnodeId(routes.main_vnodes() - 1))
            } else {
                (vnode, vnode)
            },
            routes_version: if checks_keys { u64::MAX } else { routes_version },
            unchecked_version: checks_keys.then_some(routes_version),
            quorum_override: request.quorum_override,
            quorum: cluster.quorum_for(request),
            w: (plan.effective.w, plan.contract_w),
            needs_precheck,
            allows_large,
            allows_growth: request.spec.flags.has(Flag::Denyoom),
        })
    }

    #[inline(always)]
    fn covers(
        &self,
        router: &Router,
        request: &Request<'_>,
        keys: &[LocatedKey<'_>],
        now: UnixMs,
    ) -> bool {
        let Router { cluster, engine, .. } = router;
        let grows = request.spec.flags.has(Flag::Denyoom);
        let has_vnode = |&LocatedKey { vnode, .. }: &LocatedKey<'_>| {
            (self.vnodes.0..=self.vnodes.1).contains(&vnode)
                && !router.handover.has_queued_requests(vnode)
                && cluster.can_serve(vnode, Proofs::FOR_PERMIT)
        };
        (self.routes_version == cluster.routes.version()
            || self.covers_unchecked(router, keys, now))
            && self.quorum_override == request.quorum_override
            && (self.allows_growth || !grows)
            && router.local.parked.is_idle()
            && keys.iter().all(has_vnode)
            && (!cluster.has_keyspaces() || self.has_contracts(router, keys))
            && has_room(engine, request, keys, now)
    }

    #[cold]
    fn covers_unchecked(&self, router: &Router, keys: &[LocatedKey<'_>], now: UnixMs) -> bool {
        self.unchecked_version == Some(router.cluster.routes.version())
            && !keys
                .iter()
                .any(|one| may_be_outdated(&router.coordinator, (one.vnode, one.key), now))
    }

    #[cold]
    fn has_contracts(&self, Router { cluster, .. }: &Router, keys: &[LocatedKey<'_>]) -> bool {
        keys.iter().all(|&LocatedKey { key, .. }| {
            cluster.key_placement().serves(key) && cluster.quorum_of(key) == self.quorum
        })
    }
}

/// Under a memory limit, each write may be the one that does not fit.
#[inline(always)]
pub(super) fn has_room(
    engine: &Engine,
    request: &Request<'_>,
    keys: &[LocatedKey<'_>],
    now: UnixMs,
) -> bool {
    !(request.spec.flags.has(Flag::Denyoom) && engine.store.may_lack_memory())
        || can_hold(engine, keys, now)
}

#[cold]
fn can_hold(engine: &Engine, keys: &[LocatedKey<'_>], now: UnixMs) -> bool {
    engine.capacity_error(now).is_none()
        && keys.iter().all(|one| engine.store.can_hold(one.vnode, one.key, now))
}
