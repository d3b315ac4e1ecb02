//! Request admission: decides whether a node runs, forwards or rejects a request, and plans the
//! quorum for a request that it runs.
//!
//! ```text
//!  client request
//!    └► route_client_request ─┬─► Local ──► plan (R, W, fallback replicas) ──► run
//!                             ├─► ReplicaRead: served from local data
//!                             ├─► Forward ──► peer: route_peer_request ─┬─► Local …
//!                             └─► Rejected ◄────────────────────────────┴─► Forward, once
//! ```
//!
//! Nodes learn of a coordinator change at different times. A node that receives a forwarded request
//! and knows of a better coordinator forwards it again, because two concurrent coordinators of a
//! key would each do what only one may.
//!
//! Invariant: a rejected request was never started, and a request crosses at most two links. Only
//! one for a key with a home region is forwarded until it finds the coordinator or times out.

use std::fmt;

use kvorum_base::id::{MemberIndex, VnodeId};

use super::quorum::{self, EffectiveQuorum, Quorum, QuorumOverride};
use super::reachability::NoQuorum;
use super::replica_set::Coordination;
use super::routing_table::RoutingTable;
use super::sloppy_quorum::{QuorumPlan, pick_fallbacks, widen_read};

/// The properties of a request that affect its routing.
#[derive(Clone, Copy, Debug)]
pub struct RequestTraits<B> {
    /// Whether the request may modify data.
    pub writes: bool,
    /// Whether it may wait for a write, which only the coordinator sees at once.
    pub blocks: bool,
    /// Whether it must see several keys at one instant. A quorum round merges them one by one, so
    /// on any replica but the coordinator it could fetch a part of a write.
    pub is_multi_key: bool,
    /// R and W as requested by the client.
    pub requested: QuorumOverride,
    /// Whether any replica may serve the request from its local data.
    pub readonly: bool,
    /// Whether it is a blind write, independent of the key's previous value. Evaluated only if no
    /// replica is quorum-eligible.
    pub is_blind: B,
}

impl<B> RequestTraits<B> {
    /// Whether the coordinator runs it even at level `quorum`.
    fn needs_coordinator(&self) -> bool {
        self.writes || self.blocks || self.is_multi_key
    }
}

/// Why a peer forwarded a request to this node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ForwardReason {
    /// The sender considers this node the coordinator.
    AsCoordinator,
    /// The same, and the request had already been forwarded to the sender.
    Reforwarded,
    /// No replica is quorum-eligible, so this node is to act as a fallback replica.
    AsFallback,
}

/// The routing decision for a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RouteDecision {
    /// This node coordinates it.
    Local,
    /// This node serves the read from its local data.
    ReplicaRead,
    /// Another node coordinates it.
    Forward {
        /// The target node.
        to: MemberIndex,
        /// The target is a fallback replica, because no replica is quorum-eligible.
        is_fallback: bool,
    },
    /// The request is rejected without any effect.
    Rejected(AdmissionError),
}

/// Why a request was rejected before it started.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AdmissionError {
    /// The link to the coordinator is down, and the coordinator has not been declared dead yet.
    /// Or another region is taking over. The request waits in both cases.
    CoordinatorReconnecting,
    /// No replica is quorum-eligible, and no fallback replica may take the request.
    NoReplica,
    /// The key is of level `quorum`, and only its home region counts its quorums.
    HomeUnreachable,
    /// A peer considers this node the coordinator, but it is not and knows of no other.
    CoordinatorChanging,
    /// The key's prefix is moving to another ring.
    PrefixMoving,
    /// This node may have a part of a transaction on the keys.
    RepairInterrupted,
    /// The same while exchanges bring the writes that it has missed in a partition.
    RepairRunning,
    /// This node is a fallback replica and has reached its limit for hints.
    HintsFull,
    /// The contract does not allow the requested R or W.
    Contract(quorum::QuorumError),
    /// Too few replicas are quorum-eligible.
    NoQuorum(NoQuorum),
}

impl fmt::Display for AdmissionError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            AdmissionError::CoordinatorReconnecting => {
                "TRYAGAIN the link to the key's coordinator is lost, nothing was done"
            }
            AdmissionError::NoReplica => {
                "CLUSTERDOWN no replica of the key is reachable, nothing was done"
            }
            AdmissionError::HomeUnreachable => {
                "CLUSTERDOWN the key's home region is unreachable, nothing was done"
            }
            AdmissionError::CoordinatorChanging => {
                "TRYAGAIN the key's coordinator is changing, nothing was done"
            }
            AdmissionError::PrefixMoving => {
                "TRYAGAIN the key's keyspace is being created or dropped, nothing was done"
            }
            AdmissionError::RepairInterrupted => {
                "TRYAGAIN the coordinator's repair was interrupted, so it reads one key at a time \
                 until another replica completes it (or see kvorum give-up), nothing was done"
            }
            AdmissionError::RepairRunning => {
                "TRYAGAIN this node is catching up after a partition, nothing was done"
            }
            AdmissionError::HintsFull => {
                "NOQUORUM the key's fallback replica has reached its limit for hints, nothing \
                 was done"
            }
            AdmissionError::Contract(error) => return error.fmt(f),
            AdmissionError::NoQuorum(error) => return error.fmt(f),
        })
    }
}

/// The inputs of admission: the keyspace's contract and this node's view of the cluster.
#[derive(Clone, Copy, Debug)]
pub struct Admission<'a> {
    /// The keyspace's contract.
    pub quorum: Quorum,
    /// The routing table.
    pub routes: &'a RoutingTable,
}

impl Admission<'_> {
    /// Routes a request from a client of this node.
    #[inline]
    pub fn route_client_request(
        &self,
        vnode: VnodeId,
        request: &RequestTraits<impl Fn() -> bool>,
    ) -> RouteDecision {
        let me = self.routes.me();
        match self.executing_node(vnode, request.needs_coordinator()) {
            Some(peer) if peer == me => RouteDecision::Local,
            _ if self.can_read_locally(vnode, request) => RouteDecision::ReplicaRead,
            Some(peer) if !self.routes.reachability(peer).is_linked() => {
                RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting)
            }
            Some(to) => RouteDecision::Forward { to, is_fallback: false },
            None if self.routes.expected_coordinator(vnode).is_some() => {
                RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting)
            }
            None => {
                match self.routes.fallback_coordinator(vnode).filter(|_| {
                    self.can_use_fallback(request) && !self.has_returning_replicas(vnode)
                }) {
                    Some(peer) if peer == me => RouteDecision::Local,
                    Some(to) => RouteDecision::Forward { to, is_fallback: true },
                    // It serves reads, and has the better error for writes.
                    None => match self.routes.read_only_replicas(vnode).next() {
                        Some(to) => RouteDecision::Forward { to, is_fallback: false },
                        None => RouteDecision::Rejected(AdmissionError::NoReplica),
                    },
                }
            }
        }
    }

    /// Routes a request that a peer forwarded.
    pub fn route_peer_request(
        &self,
        vnode: VnodeId,
        request: &RequestTraits<impl Fn() -> bool>,
        reason: ForwardReason,
    ) -> RouteDecision {
        let (me, routes) = (self.routes.me(), self.routes);
        let is_eligible = routes.reachability(me).is_quorum_eligible();
        match routes.route(vnode).coordinator {
            Some(to) if to == me => {}
            None if routes.expected_coordinator(vnode).is_some() => {
                return RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting);
            }
            // At level `quorum` any replica may run a read.
            Some(to)
                if (request.needs_coordinator() || !self.quorum.is_strict())
                    && reason != ForwardReason::AsFallback =>
            {
                if !routes.reachability(to).is_linked() {
                    // The sender has declared that coordinator dead, and this node soon will too.
                    return RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting);
                }
                if reason == ForwardReason::AsCoordinator || !is_eligible || routes.has_home(vnode)
                {
                    return RouteDecision::Forward { to, is_fallback: false };
                }
            }
            _ => {}
        }
        let is_fallback = reason == ForwardReason::AsFallback && self.can_use_fallback(request);
        match is_eligible && (routes.is_serving(vnode, me) || is_fallback) {
            true => RouteDecision::Local,
            false => RouteDecision::Rejected(AdmissionError::CoordinatorChanging),
        }
    }

    /// Routes a request again that was admitted locally but had to wait.
    pub fn reroute(
        &self,
        vnode: VnodeId,
        request: &RequestTraits<impl Fn() -> bool>,
    ) -> RouteDecision {
        match self.routes.route(vnode).coordinator {
            Some(peer) if peer == self.routes.me() => RouteDecision::Local,
            _ if self.can_read_locally(vnode, request) => RouteDecision::ReplicaRead,
            Some(_) => self.route_peer_request(vnode, request, ForwardReason::AsCoordinator),
            None => self.route_peer_request(vnode, request, ForwardReason::AsFallback),
        }
    }

    /// Whether this node may store a write to `vnode`: it is a replica, or it is below its limit
    /// for hints.
    pub fn can_store(&self, vnode: VnodeId) -> bool {
        let me = self.routes.me();
        !self.routes.is_hints_full(me) || self.routes.receives_writes(vnode, me)
    }

    /// Plans the quorum for a request that runs here. `may_be_stale` tells whether this node may
    /// have missed writes that another coordinator acknowledged.
    ///
    /// # Errors
    /// The contract forbids the request, or too few nodes are available. Nothing was done.
    #[inline]
    pub fn plan(
        &self,
        vnode: VnodeId,
        request: &RequestTraits<impl Fn() -> bool>,
        may_be_stale: impl FnOnce() -> bool,
    ) -> Result<QuorumPlan, AdmissionError> {
        if self.is_left_to_home(vnode) {
            return Err(AdmissionError::HomeUnreachable);
        }
        let effective = self
            .effective(vnode, request.requested, may_be_stale)
            .map_err(AdmissionError::Contract)?;
        let plan = self
            .plan_with_fallbacks(vnode, request.writes, effective)
            .map_err(AdmissionError::NoQuorum)?;
        match effective.strict && self.routes.is_moving() {
            true => {
                Ok(QuorumPlan { joint: self.routes.joint_read_quorum(vnode, self.quorum), ..plan })
            }
            false => Ok(plan),
        }
    }

    /// The request's effective quorum. R is raised if this node may have missed writes
    /// (`may_be_stale`).
    ///
    /// # Errors
    /// The contract forbids the requested R or W.
    #[inline]
    pub fn effective(
        &self,
        vnode: VnodeId,
        requested: QuorumOverride,
        may_be_stale: impl FnOnce() -> bool,
    ) -> Result<EffectiveQuorum, quorum::QuorumError> {
        let replicas = self.routes.replicas(vnode).len();
        let mut effective = match requested == QuorumOverride::default() {
            true => self.quorum.default_for(replicas),
            false => self.quorum.effective(requested, replicas)?,
        };
        if effective.r == 1 && may_be_stale() {
            let eligible = self.routes.route(vnode).eligible;
            let covering = effective.n - self.quorum.w_min().min(effective.n) + 1;
            effective.r = covering.min(eligible).max(1);
        }
        Ok(effective)
    }

    /// The node that runs a request for `vnode`, normally its coordinator. A read at level `quorum`
    /// contacts other replicas wherever it runs, so this node runs it if it can, or another replica
    /// does if the coordinator is slow.
    pub fn executing_node(&self, vnode: VnodeId, writes: bool) -> Option<MemberIndex> {
        let (me, coordinator) = (self.routes.me(), self.routes.route(vnode).coordinator?);
        if writes || coordinator == me || !self.quorum.is_strict() {
            return Some(coordinator);
        }
        let failover = self.failover_reader(vnode);
        let fails_over = failover == Some(me) || self.routes.is_slow(coordinator);
        Some(failover.filter(|_| fails_over).unwrap_or(coordinator))
    }

    /// Whether the node that runs reads of `vnode` is disconnected but may still reconnect.
    pub fn is_reader_reconnecting(&self, vnode: VnodeId) -> bool {
        let me = self.routes.me();
        let is_unreachable = |peer| peer != me && !self.routes.reachability(peer).is_linked();
        self.executing_node(vnode, false).is_some_and(is_unreachable)
    }

    /// A quorum-eligible replica that is not slow, preferably this node. At level `quorum` it may
    /// run a read instead of the coordinator.
    pub fn failover_reader(&self, vnode: VnodeId) -> Option<MemberIndex> {
        let (me, routes) = (self.routes.me(), self.routes);
        let fits = |&peer: &MemberIndex| {
            // A reader stores the newer state that it finds.
            routes.reachability(peer).is_quorum_eligible()
                && !routes.is_slow(peer)
                && !routes.is_log_failing(peer)
        };
        let mut replicas = routes.replicas(vnode).iter().copied().filter(fits);
        let first = replicas.next().filter(|_| !self.is_left_to_home(vnode))?;
        let is_mine = first == me || replicas.any(|peer| peer == me);
        Some(if is_mine { me } else { first })
    }

    /// Whether this node's region has only asynchronous copies of keys that must not be read stale.
    fn is_left_to_home(&self, vnode: VnodeId) -> bool {
        self.quorum.is_strict() && self.routes.coordination(vnode) == Coordination::Standby
    }

    fn can_read_locally<B>(&self, vnode: VnodeId, request: &RequestTraits<B>) -> bool {
        let me = self.routes.me();
        request.readonly
            && !request.writes
            && !request.blocks
            && request.requested.r.unwrap_or(self.quorum.r) <= 1
            && !self.is_left_to_home(vnode)
            && self.routes.is_serving(vnode, me)
            && self.routes.reachability(me).is_quorum_eligible()
    }

    /// Whether most replicas are reachable, and only catch up with each other. That is no partition,
    /// so a fallback replica must not answer an INCR as if the key were new.
    fn has_returning_replicas(&self, vnode: VnodeId) -> bool {
        let replicas = self.routes.replicas(vnode);
        let linked = replicas.iter().filter(|&&peer| self.routes.reachability(peer).is_linked());
        linked.count() > (replicas.len() / 2).max(1)
    }

    fn can_use_fallback(&self, request: &RequestTraits<impl Fn() -> bool>) -> bool {
        !self.quorum.is_strict() && request.writes && (request.is_blind)()
    }

    /// Adds fallback replicas if too few replicas are quorum-eligible. A read's R rises with them.
    fn plan_with_fallbacks(
        &self,
        vnode: VnodeId,
        writes: bool,
        effective: EffectiveQuorum,
    ) -> Result<QuorumPlan, NoQuorum> {
        let (eligible, contract_w) = (self.routes.route(vnode).eligible, self.quorum.w);
        let is_fallback = !self.routes.is_serving(vnode, self.routes.me());
        let needs = if writes { effective.write_required() } else { effective.read_required() };
        if !is_fallback && eligible >= needs.max(effective.w) {
            return Ok(QuorumPlan::replicas_only(effective, contract_w));
        }
        let (reaches, fallbacks) =
            (self.routes.reachabilities(vnode), self.routes.fallbacks(vnode));
        let with = |effective: EffectiveQuorum, needs| {
            let fallbacks = fallbacks.iter().copied();
            let picked = pick_fallbacks(&reaches, fallbacks, is_fallback, needs, effective.strict)?;
            Ok(QuorumPlan { fallbacks: picked, ..QuorumPlan::replicas_only(effective, contract_w) })
        };
        if writes {
            return with(effective, needs);
        }
        let sloppy = widen_read(effective, effective.w.saturating_sub(eligible));
        with(sloppy, sloppy.read_required()).or_else(|_| with(effective, needs)).or_else(|error| {
            let readable = usize::from(eligible) + self.routes.read_only_replicas(vnode).count();
            let plan = QuorumPlan::replicas_only(effective, contract_w);
            let is_enough = !is_fallback && readable >= needs.into();
            is_enough.then_some(QuorumPlan { needs_read_only: true, ..plan }).ok_or(error)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reachability::Reachability;
    use kvorum_base::id::NodeId;
    use kvorum_ring::contract::Contract;
    use kvorum_ring::member::Member;
    use kvorum_ring::topology::Topology;

    const MEMBERS: u16 = 5;
    const VNODE: VnodeId = VnodeId(0);

    /// The routing table of node `me` in a cluster of five with N=3. `me` is up; the bits of `up`
    /// say which other nodes are.
    fn routes(me: u16, up: u16) -> RoutingTable {
        let members = (1..=MEMBERS).map(|id| Member::new(NodeId(id), "h", 1_000 + id)).collect();
        let topology = Topology::from_members("t", members, 1, Contract::new(3, 1, 2).unwrap());
        let routes = RoutingTable::new(&topology.unwrap(), NodeId(me + 1));
        for peer in routes.all_members() {
            let is_up = up >> peer & 1 == 1 || peer == routes.me();
            routes
                .set_reachability(peer, if is_up { Reachability::Up } else { Reachability::Down });
        }
        routes
    }

    fn admission(routes: &RoutingTable, r: u8, w: u8) -> Admission<'_> {
        Admission { quorum: Quorum::new(3, r, w).unwrap(), routes }
    }

    fn request(writes: bool, blind: bool) -> RequestTraits<impl Fn() -> bool> {
        RequestTraits {
            is_multi_key: false,
            writes,
            blocks: false,
            requested: QuorumOverride::default(),
            readonly: false,
            is_blind: move || blind,
        }
    }

    /// For any set of live nodes and any entry node, a request runs on the first or second node
    /// that it reaches. It is rejected only if no replica is up and it needs one.
    #[test]
    fn request_is_forwarded_at_most_once_when_views_agree() {
        for (up, me) in (0..1 << MEMBERS).flat_map(|up| (0..MEMBERS).map(move |me| (up, me))) {
            let here = routes(me, up);
            let any_replica = here
                .replicas(VNODE)
                .iter()
                .any(|&peer| here.reachability(peer).is_quorum_eligible());
            for (writes, blind) in [(false, false), (true, false), (true, true)] {
                let traits = request(writes, blind);
                match admission(&here, 1, 2).route_client_request(VNODE, &traits) {
                    RouteDecision::Local => {}
                    RouteDecision::Forward { to, is_fallback } => {
                        let there = routes(to, up | 1 << me);
                        let reason = if is_fallback {
                            ForwardReason::AsFallback
                        } else {
                            ForwardReason::AsCoordinator
                        };
                        let taken =
                            admission(&there, 1, 2).route_peer_request(VNODE, &traits, reason);
                        assert_eq!((taken, is_fallback), (RouteDecision::Local, !any_replica));
                    }
                    decision => {
                        assert_eq!(decision, RouteDecision::Rejected(AdmissionError::NoReplica));
                        assert!(!any_replica && !blind, "{up:b} at {me}");
                    }
                }
                let strict = admission(&here, 2, 2).route_client_request(VNODE, &traits);
                assert_eq!(
                    strict == RouteDecision::Rejected(AdmissionError::NoReplica),
                    !any_replica
                );
            }
        }
    }

    #[test]
    fn non_coordinator_forwards_request_at_most_once() {
        let first = routes(0, 0b11111).replicas(VNODE)[0];
        let second = routes(0, 0b11111).replicas(VNODE)[1];
        let here = routes(second, 0b11111);
        let decision = |r, writes, reason| {
            admission(&here, r, 2).route_peer_request(VNODE, &request(writes, true), reason)
        };
        let passed_on = RouteDecision::Forward { to: first, is_fallback: false };
        assert_eq!(
            [false, true].map(|writes| decision(1, writes, ForwardReason::AsCoordinator)),
            [passed_on; 2]
        );
        assert_eq!(
            [false, true].map(|writes| decision(1, writes, ForwardReason::Reforwarded)),
            [RouteDecision::Local; 2]
        );
        // A quorum read was sent here because the coordinator is slow.
        assert_eq!(decision(2, false, ForwardReason::AsCoordinator), RouteDecision::Local);
        assert_eq!(decision(2, true, ForwardReason::AsCoordinator), passed_on);
        here.set_reachability(second, Reachability::Recovering);
        assert_eq!(
            decision(1, true, ForwardReason::Reforwarded),
            passed_on,
            "a recovering node cannot run the request"
        );
        here.set_reachability(first, Reachability::Reconnecting);
        assert_eq!(
            decision(1, true, ForwardReason::AsCoordinator),
            RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting)
        );
        assert_eq!(
            decision(2, true, ForwardReason::AsCoordinator),
            RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting)
        );
    }

    #[test]
    fn any_replica_serves_readonly_connection_at_r1() {
        let first = routes(0, 0b11111).replicas(VNODE)[0];
        let readonly = RequestTraits { readonly: true, ..request(false, false) };
        for me in 0..MEMBERS {
            let here = routes(me, 0b11111);
            let decision = admission(&here, 1, 2).route_client_request(VNODE, &readonly);
            let sent_on = RouteDecision::Forward { to: first, is_fallback: false };
            let expected = match here.receives_writes(VNODE, here.me()) {
                true if here.me() == first => RouteDecision::Local,
                true => RouteDecision::ReplicaRead,
                false => sent_on,
            };
            assert_eq!(decision, expected);
            let both = admission(&here, 2, 2).route_client_request(VNODE, &readonly);
            let runs = here.receives_writes(VNODE, here.me());
            assert_eq!(
                both,
                if runs { RouteDecision::Local } else { sent_on },
                "a quorum read contacts other replicas"
            );
        }
    }

    #[test]
    fn quorum_read_bypasses_slow_coordinator() {
        let non_replica = routes(0, 0b11111).fallbacks(VNODE)[0];
        let here = routes(non_replica.0 - 1, 0b11111);
        let [first, second, _] = here.replicas(VNODE)[..] else { unreachable!() };
        here.set_slow(first, true);
        let runner = |r, writes| admission(&here, r, 2).executing_node(VNODE, writes);
        assert_eq!([runner(2, false), runner(2, true)], [Some(second), Some(first)]);
        assert_eq!(runner(1, false), Some(first));
        let requested: Vec<_> =
            here.other_replicas(VNODE).iter().map(|&node| here.index(node)).collect();
        assert_eq!(
            (requested.len(), requested[2]),
            (3, Some(first)),
            "the slow replica is contacted last"
        );
    }

    #[test]
    fn request_is_rejected_while_coordinator_reconnects() {
        let non_replica = routes(0, 0b11111).fallbacks(VNODE)[0];
        let here = routes(non_replica.0 - 1, 0b11111);
        here.set_reachability(here.replicas(VNODE)[0], Reachability::Reconnecting);
        let decision = admission(&here, 1, 2).route_client_request(VNODE, &request(true, true));
        assert_eq!(decision, RouteDecision::Rejected(AdmissionError::CoordinatorReconnecting));
    }

    #[test]
    fn read_raises_r_when_coordinator_may_be_stale() {
        let first = routes(0, 0b11111).replicas(VNODE)[0];
        let here = routes(first, 0b11111);
        let asks = |may_be_stale, writes| {
            let plan = admission(&here, 1, 2)
                .plan(VNODE, &request(writes, true), || may_be_stale)
                .unwrap();
            (plan.effective.r, plan.needs_quorum_round(writes))
        };
        assert_eq!([asks(false, false), asks(true, false)], [(1, false), (2, true)]);
        assert_eq!(asks(true, true), (2, false), "a write in an eventual keyspace has no precheck");
    }

    #[test]
    fn full_fallback_is_chosen_last_and_rejects_writes() {
        let all = routes(0, 0b11111);
        let replicas = all.replicas(VNODE).iter().fold(0, |bits, peer| bits | 1 << peer);
        let [one, two] = all.fallbacks(VNODE)[..] else { unreachable!() };
        let here = routes(two.0 - 1, 0b11111 & !replicas);
        let decision = || admission(&here, 1, 1).route_client_request(VNODE, &request(true, true));
        let [one, two] = [one, two].map(|node| here.index(node).unwrap());
        assert_eq!(decision(), RouteDecision::Forward { to: one, is_fallback: true });
        here.set_hints_full(one, true);
        assert_eq!(
            (decision(), admission(&here, 1, 1).can_store(VNODE)),
            (RouteDecision::Local, true)
        );
        here.set_hints_full(two, true);
        assert_eq!(decision(), RouteDecision::Forward { to: one, is_fallback: true });
        assert!(!admission(&here, 1, 1).can_store(VNODE));
        let refused =
            admission(&here, 1, 2).plan(VNODE, &request(true, true), || false).unwrap_err();
        assert_eq!(refused, AdmissionError::NoQuorum(NoQuorum { available: 1, required: 2 }));
    }
}
