//! Region handover: decides which region coordinates a vnode that has a home (sans-I/O).
//!
//! No write waits for another region, so being reachable says nothing about having the data. A
//! region therefore takes over only by a handshake. Like the live migration of a virtual machine,
//! it first catches up while the other region still serves (*pre-copy*), so that the pause is short.
//!
//! ```text
//!  eu: Idle ── pre-copy ──► Preempting ─────────── catches up ──► Serving ◄── its neighbours
//!                               │ report          ▲ report, stream              compare with it
//!  us: Serving ─────────────────┴──► Idle ────────┘
//! ```
//!
//! A region's *candidate*, the replica that would coordinate there, does this for the region. Its
//! neighbours inherit the role, so a failover within the region asks no other one.
//!
//! Invariant: a node becomes `Serving` only after a catch-up that began after it had reported its
//! claim, and during which all reachable nodes of other regions were `Idle`; or after a catch-up
//! with a neighbour that was `Serving` throughout. Links are ordered, so of two concurrent claims
//! each is seen before the reply that the other needs. No timeout grants the role.
//!
//! Both sides of a cut serve. When it heals, each keeps its clients until one has caught up. A side
//! that stops before that, as when it loses its quorum, *hands back*: its clients wait until the
//! other has their writes. A restart forgets that, and a third region never served. So each side
//! also reports that it is *merging*, and no other region's node turns to it until it has caught up.

use std::collections::BTreeMap;

use smallvec::SmallVec;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;

use super::region_report::RegionRole::{Claiming, Idle, Preempting, Serving, Sharing};
use super::region_report::{RegionReport, RegionRole, VnodeStanding};

/// A round of pre-copy that is this short leaves little enough to wait for.
const SHORT_ROUND_MS: u64 = 500;

/// After a cut, the preferred region has this long to take over before the other one may.
const HEAD_START_MS: u64 = 3_000;

/// The number of this node's own region.
const OWN: u8 = 0;

/// Where a node sends the requests for a vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum RegionTarget {
    /// To the first replica that is available.
    #[default]
    Preferred,
    /// To the coordinator in the region with this number.
    Region(u8),
    /// To a peer that reaches the serving region, which this node does not.
    Relay(NodeId),
    /// Nowhere: they wait for the end of a handover.
    Held,
}

/// What region handover prescribes for the route of a vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RegionRoute {
    /// Where requests go.
    pub target: RegionTarget,
    /// Whether requests must wait if that is this node.
    pub is_barred: bool,
    /// Whether this node serves with too few live nodes. It is barred as soon as there are enough,
    /// because another region may have taken over unseen.
    pub is_isolated: bool,
}

/// How the regions share a vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RegionAccess {
    /// One region stores it, Raft leads it, or a peer's release knows no region handover.
    Unmanaged {
        /// Whether this node's region coordinates it.
        is_local: bool,
    },
    /// One region at a time.
    Exclusive,
    /// All regions at once.
    Shared,
}

/// What the routing table says about a vnode.
#[derive(Clone, Debug)]
pub struct VnodeSituation {
    /// How the regions share it.
    pub access: RegionAccess,
    /// The regions that store it, the preferred one first.
    pub regions: SmallVec<u8, 8>,
    /// Whether its quorums span those regions, as at level `quorum`.
    pub has_global_quorums: bool,
    /// Its replicas in this node's region.
    pub local_replicas: SmallVec<NodeId, 8>,
    /// Whether this node has or gets a copy, in a region that stays.
    pub is_keeper: bool,
    /// Whether this node reaches too few live nodes to acknowledge a write.
    pub is_isolated: bool,
    /// As in [`VnodeStanding`].
    pub has_quorum: bool,
    /// As in [`VnodeStanding`].
    pub is_candidate: bool,
}

/// What a node knows about itself and its peers.
#[derive(Debug)]
pub struct RegionView<'a> {
    /// The region of each peer.
    pub regions: BTreeMap<NodeId, u8>,
    /// The last report of each peer that is not down.
    pub reports: &'a BTreeMap<NodeId, RegionReport>,
    /// The peers that this node has links to.
    pub links: Vec<NodeId>,
    /// Whether a further peer has just connected, and not reported yet.
    pub has_new_link: bool,
    /// Whether this process has coordinated a write.
    pub has_written: bool,
    /// Whether this node is quorum-eligible.
    pub is_eligible: bool,
    /// Whether it is restoring lost data.
    pub is_recovering: bool,
    /// Whether it was offline, and has not caught up since.
    pub is_returning: bool,
    /// Whether it was behind a region that is gone, and still catches up from a third one.
    pub is_lagging: bool,
    /// The current time.
    pub now: MonotonicMs,
}

/// What a catch-up is for.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Purpose {
    Inherit,
    /// `predecessor`: the other region that has served last, if this node knows.
    TakeOver {
        predecessor: Option<u8>,
    },
    HandBack,
    /// `links`: how many nodes of other regions it covers.
    Merge {
        links: usize,
    },
    /// `is_preferred`: this region takes over even if the rounds never get short.
    PreCopy {
        is_preferred: bool,
    },
}

type Goal = (Purpose, Vec<NodeId>);

/// A catch-up that the driver must run: it gets what `sources` have written or hold of `vnodes`.
#[derive(Debug)]
pub struct HandoverAttempt {
    /// One neighbour, or all members of some other regions.
    pub sources: Vec<NodeId>,
    /// The vnodes that wait for it.
    pub vnodes: Vec<VnodeId>,
    purpose: Purpose,
    started_at: MonotonicMs,
}

impl HandoverAttempt {
    /// Whether it is the `sources` that must catch up, with this node's region.
    pub fn is_hand_back(&self) -> bool {
        self.purpose == Purpose::HandBack
    }

    /// The region that it takes over from, if that is known. A third region's nodes that are behind
    /// then count as down: they have served no client since, and their repair may take long.
    pub fn predecessor(&self) -> Option<u8> {
        match self.purpose {
            Purpose::TakeOver { predecessor } => predecessor,
            _ => None,
        }
    }

    /// Whether it must also get what the `sources` hold of regions that are down.
    pub fn is_merge(&self) -> bool {
        matches!(self.purpose, Purpose::Merge { .. })
    }
}

#[derive(Clone, Debug, Default)]
struct VnodeHandover {
    standing: VnodeStanding,
    route: RegionRoute,
    /// The ids of the attempts that it waits for.
    attempts: SmallVec<u64, 2>,
    /// The duration of the last round of pre-copy.
    round_ms: Option<u64>,
    /// Since when both this node and another region serve it.
    contested_since: Option<MonotonicMs>,
    /// The other region to which this node has forwarded last, without an absence since.
    predecessor: Option<u8>,
    /// Whether this region has served this node's clients since another region last caught up.
    was_served_here: bool,
    /// After it has served beside another region: with how many linked nodes of the other regions it
    /// has caught up since. `None` once those were a quorum of each.
    merged_links: Option<usize>,
}

/// A peer's standing for one vnode.
#[derive(Clone, Copy)]
struct PeerStanding<'a> {
    node: NodeId,
    region: u8,
    links: &'a [NodeId],
    has_written: bool,
    standing: VnodeStanding,
}

/// The inputs of the decision about one vnode.
struct Contest<'a> {
    view: &'a RegionView<'a>,
    own: &'a VnodeSituation,
    has_written: bool,
    peers: SmallVec<PeerStanding<'a>, 16>,
}

impl<'a> Contest<'a> {
    fn with_role(&self, roles: &[RegionRole]) -> impl Iterator<Item = &PeerStanding<'a>> {
        self.peers.iter().filter(move |peer| roles.contains(&peer.standing.role))
    }

    /// The nodes of other regions that have one of these roles.
    fn rivals(&self, roles: &[RegionRole]) -> impl Iterator<Item = &PeerStanding<'a>> {
        self.with_role(roles).filter(|peer| peer.region != OWN)
    }

    fn has_rival(&self, roles: &[RegionRole]) -> bool {
        self.rivals(roles).next().is_some()
    }

    /// The lowest rank is the best. Each region judges its own quorum, so all nodes agree.
    fn rank(&self, region: u8, has_quorum: bool) -> (bool, usize) {
        (!has_quorum, self.own.regions.iter().position(|&one| one == region).unwrap_or(usize::MAX))
    }

    fn outranks(&self, rival: &PeerStanding<'_>) -> bool {
        self.rank(OWN, self.own.has_quorum) < self.rank(rival.region, rival.standing.has_quorum)
    }

    /// Whether `rival` can serve at least as well as this node's region.
    fn is_viable(&self, rival: &PeerStanding<'_>) -> bool {
        rival.standing.has_quorum || !self.own.has_quorum
    }

    /// Whether a peer, which may be a neighbour, demands that all other nodes stop.
    fn is_preempted(&self) -> bool {
        self.with_role(&[Preempting]).any(|peer| self.is_viable(peer))
    }

    fn must_give_up(&self, role: RegionRole) -> bool {
        let has_quorum = self.own.has_quorum;
        match role {
            Idle => false,
            Sharing => true,
            Serving => {
                // A home that has written nothing since its restart has only been late to connect.
                // Any other such region has no writes that its clients could miss.
                let is_in_charge = |rival: &PeerStanding<'_>| {
                    rival.standing.has_quorum
                        && (!has_quorum
                            || !self.has_written && (rival.has_written || self.outranks(rival)))
                };
                let is_cut_off = self.peers.iter().all(|peer| peer.region == OWN);
                self.is_preempted()
                    || is_cut_off && !self.has_written && self.relay().is_some()
                    || self.rivals(&[Serving]).any(is_in_charge)
            }
            _ if !self.view.is_eligible && !self.own.is_candidate => true,
            Claiming => {
                self.has_rival(&[Preempting, Serving])
                    || self.is_preempted()
                    || self.relay().is_some()
                    || self.rivals(&[Claiming]).any(|rival| !self.outranks(rival))
            }
            Preempting => {
                self.rivals(&[Preempting]).any(|rival| !self.outranks(rival))
                    || self.rivals(&[Serving]).any(|rival| rival.standing.has_quorum && !has_quorum)
            }
        }
    }

    /// Whether `peer` serves, and is not a neighbour that does so only because it lacks a link.
    fn is_serving(&self, peer: &PeerStanding<'_>) -> bool {
        let knows_rival = || self.rivals(&[Serving]).any(|rival| peer.links.contains(&rival.node));
        peer.standing.role == Serving
            && (peer.region != OWN || !self.has_rival(&[Serving]) || knows_rival())
    }

    /// The neighbour from which this node can inherit the role `Serving`.
    fn donor(&self) -> Option<NodeId> {
        let is_donor = |peer: &&PeerStanding<'_>| {
            self.own.local_replicas.contains(&peer.node)
                && self.view.links.contains(&peer.node)
                && self.is_serving(peer)
                && self.is_viable(peer)
        };
        let donor = self.peers.iter().find(is_donor)?;
        (!self.has_rival(&[Claiming, Preempting]) && !self.must_give_up(Serving))
            .then_some(donor.node)
    }

    /// A node of this one's quorum group that forwards to a serving region.
    fn relay(&self) -> Option<NodeId> {
        let is_relay = |peer: &&PeerStanding<'_>| {
            (peer.region == OWN || self.own.has_global_quorums) && peer.standing.is_forwarding
        };
        self.peers.iter().find(is_relay).map(|peer| peer.node)
    }

    /// The role that an idle candidate takes at once.
    fn opening_role(&self) -> RegionRole {
        const ACTIVE: &[RegionRole] = &[Claiming, Preempting, Serving];
        if self.has_rival(ACTIVE) {
            let needs_no_pre_copy = self.donor().is_none()
                && self.rivals(ACTIVE).all(|rival| self.outranks(rival))
                && !self.rivals(&[Preempting, Serving]).any(|rival| self.is_viable(rival));
            return if needs_no_pre_copy { Preempting } else { Idle };
        }
        let is_ahead = |peer: &PeerStanding<'_>| peer.standing.is_candidate && !self.outranks(peer);
        let is_next = !self.rivals(&[Idle, Sharing]).any(is_ahead) && !self.must_give_up(Claiming);
        if is_next { Claiming } else { Idle }
    }

    /// Whether this node reaches every node that it would have to stop. Links return one by one.
    fn reaches_all_rivals(&self) -> bool {
        self.rivals(&[Serving]).all(|rival| {
            let is_beside = |node: &&NodeId| self.view.regions.get(node) == Some(&rival.region);
            rival.links.iter().filter(is_beside).all(|node| self.view.links.contains(node))
        })
    }

    fn remote_goal(&self, purpose: Purpose) -> Goal {
        let stores = |region: u8| region != OWN && self.own.regions.contains(&region);
        let members = self.view.regions.iter().filter(|(_, region)| stores(**region));
        (purpose, members.map(|(&node, _)| node).collect())
    }

    fn is_merging(&self, region: u8) -> bool {
        self.rivals(&[Serving]).any(|rival| rival.region == region && rival.standing.is_merging)
    }

    /// Where a node that does not serve sends requests. It stays with the `last` region while that
    /// serves, so that its clients keep seeing their writes.
    fn target(&self, role: RegionRole, last: RegionTarget) -> RegionTarget {
        let preference = |peer: &&PeerStanding<'_>| {
            let (lacks_quorum, position) = self.rank(peer.region, peer.standing.has_quorum);
            (lacks_quorum, last != RegionTarget::Region(peer.region), peer.region != OWN, position)
        };
        let has_any = |roles: &[RegionRole]| self.with_role(roles).next().is_some();
        // A node without a copy may be the first of its region to reach the other side of a cut.
        let stays = !self.own.is_keeper && last == RegionTarget::Region(OWN);
        match self
            .with_role(&[Serving])
            .filter(|peer| stays || self.is_serving(peer))
            .min_by_key(preference)
        {
            _ if role == Preempting => RegionTarget::Held,
            // Its neighbours may not have seen the claim yet, and lack the other region's writes.
            Some(peer) if self.with_role(&[Preempting]).any(|it| it.region == peer.region) => {
                RegionTarget::Held
            }
            // Nor may the other side of a cut, which lacks the writes of this node's clients.
            Some(peer) if has_any(&[Preempting]) && last != RegionTarget::Region(peer.region) => {
                RegionTarget::Held
            }
            Some(peer)
                if last != RegionTarget::Region(peer.region) && self.is_merging(peer.region) =>
            {
                RegionTarget::Held
            }
            Some(peer) => RegionTarget::Region(peer.region),
            None if role == Claiming || has_any(&[Claiming, Preempting, Sharing]) => {
                RegionTarget::Held
            }
            None => self.relay().map_or(RegionTarget::Preferred, RegionTarget::Relay),
        }
    }
}

impl VnodeHandover {
    /// Updates the role and the route, and returns the catch-ups that the role needs.
    fn decide(&mut self, contest: &Contest<'_>, is_new: bool) -> Vec<Goal> {
        let VnodeSituation { access, is_keeper, has_quorum, is_candidate, .. } = *contest.own;
        let (mut goals, mut target) = (Vec::new(), RegionTarget::Preferred);
        let role = match (access, self.standing.role) {
            (RegionAccess::Unmanaged { is_local: true }, _) if is_keeper => Serving,
            (RegionAccess::Unmanaged { .. }, _) => Idle,
            // The vnode had a home, which has the last writes of this node's clients.
            (RegionAccess::Shared, Idle | Claiming | Preempting) if is_keeper && !is_new => {
                let has_switched = !contest.has_rival(&[Serving]);
                let take_over = Purpose::TakeOver { predecessor: None };
                goals.extend(has_switched.then(|| contest.remote_goal(take_over)));
                Claiming
            }
            (RegionAccess::Shared, _) => Sharing,
            (RegionAccess::Exclusive, _) => {
                let role = if is_keeper { self.contend(contest, &mut goals) } else { Idle };
                target = match role {
                    Serving => RegionTarget::Region(OWN),
                    _ => contest.target(role, self.route.target),
                };
                if let Some(hand_back) = self.hand_back(contest, target) {
                    goals.push(hand_back);
                    target = RegionTarget::Held;
                }
                role
            }
        };
        if !goals.iter().any(|(purpose, _)| matches!(purpose, Purpose::PreCopy { .. })) {
            self.round_ms = None;
        }
        self.contested_since.take_if(|_| role != Serving || access != RegionAccess::Exclusive);
        let is_managed = !matches!(access, RegionAccess::Unmanaged { .. });
        let is_isolated = is_managed && role == Serving && contest.own.is_isolated;
        let is_forwarding = matches!(target, RegionTarget::Region(region) if region != OWN);
        self.predecessor = match target {
            _ if contest.view.is_returning || access != RegionAccess::Exclusive => None,
            RegionTarget::Region(region) => is_forwarding.then_some(region),
            _ => self.predecessor,
        };
        self.route = RegionRoute {
            target,
            is_isolated,
            is_barred: is_managed && !matches!(role, Serving | Sharing),
        };
        let is_merging = self.merge(contest, role, &mut goals);
        self.standing = VnodeStanding { role, has_quorum, is_candidate, is_forwarding, is_merging };
        goals
    }

    /// Returns whether a reachable node may have writes from the other side of a cut that this one
    /// lacks. Once that side has stopped, it catches up, and again whenever one more node returns.
    fn merge(&mut self, contest: &Contest<'_>, role: RegionRole, goals: &mut Vec<Goal>) -> bool {
        let Contest { own, view, .. } = contest;
        if role != Serving || own.access != RegionAccess::Exclusive || own.has_global_quorums {
            self.merged_links = None;
        } else if contest.rivals(&[Serving]).any(|it| it.has_written && it.standing.has_quorum) {
            self.merged_links = Some(0);
            return true;
        }
        let Some(merged) = self.merged_links else { return false };
        let is_remote = |node: &&NodeId| view.regions.get(node).is_some_and(|&it| it != OWN);
        let links = view.links.iter().filter(is_remote).count();
        if merged < links {
            goals.push(contest.remote_goal(Purpose::Merge { links }));
            return true;
        }
        let has_quorum = |&region: &u8| {
            let mut linked = contest.peers.iter().filter(|it| view.links.contains(&it.node));
            region == OWN || linked.any(|it| it.region == region && it.standing.has_quorum)
        };
        self.merged_links = (!own.regions.iter().all(has_quorum)).then_some(links);
        self.merged_links.is_some() && view.has_new_link
    }

    /// The catch-up that must end before requests go to `target`, if any.
    fn hand_back(&mut self, contest: &Contest<'_>, target: RegionTarget) -> Option<Goal> {
        // A claimant catches up by itself, and a global quorum has left no write behind.
        let is_covered =
            contest.own.has_global_quorums || contest.has_rival(&[Claiming, Preempting]);
        self.was_served_here =
            !is_covered && (self.was_served_here || target == RegionTarget::Region(OWN));
        let is_next = |rival: &&PeerStanding<'_>| target == RegionTarget::Region(rival.region);
        let next = contest.rivals(&[Serving]).filter(is_next).filter(|_| self.was_served_here);
        let next = Vec::from_iter(next.map(|rival| rival.node));
        (contest.has_written && !next.is_empty()).then_some((Purpose::HandBack, next))
    }

    /// The next role for a vnode that one region coordinates at a time.
    fn contend(&mut self, contest: &Contest<'_>, goals: &mut Vec<Goal>) -> RegionRole {
        let (own, now, mut role) = (contest.own, contest.view.now, self.standing.role);
        let has_rejoined = self.route.is_isolated && !own.is_isolated;
        if has_rejoined || contest.must_give_up(role) {
            role = Idle;
        }
        if role == Idle && own.is_candidate {
            role = contest.opening_role();
        }
        let donor = matches!(role, Idle | Claiming).then(|| contest.donor()).flatten();
        goals.extend(donor.map(|donor| (Purpose::Inherit, vec![donor])));

        let has_incumbent = contest.rivals(&[Serving]).any(|rival| contest.is_viable(rival));
        self.contested_since =
            (role == Serving && has_incumbent).then(|| self.contested_since.unwrap_or(now));
        if matches!(role, Claiming | Preempting) {
            let have_stopped = !contest.has_rival(&[Claiming, Preempting, Serving, Sharing]);
            let take_over = Purpose::TakeOver { predecessor: self.predecessor };
            goals.extend(have_stopped.then(|| contest.remote_goal(take_over)));
        } else if own.is_candidate && donor.is_none() && contest.reaches_all_rivals() {
            let ahead = || contest.rivals(&[Preempting, Serving]);
            let is_preferred = ahead().all(|rival| contest.outranks(rival));
            let has_waited = self.contested_since.is_some_and(|at| now.since(at) >= HEAD_START_MS);
            if ahead().any(|rival| contest.is_viable(rival)) && (is_preferred || has_waited) {
                goals.push(contest.remote_goal(Purpose::PreCopy { is_preferred }));
            }
        }
        role
    }
}

/// One node's roles and routes for all vnodes.
#[derive(Debug, Default)]
pub struct RegionHandover {
    vnodes: Vec<VnodeHandover>,
    attempts: BTreeMap<u64, HandoverAttempt>,
    last_id: u64,
    has_written: bool,
}

impl RegionHandover {
    /// Decides again, given the situation of each vnode in turn. The driver must apply the
    /// [routes](Self::routes), then send the returned report, and then start new
    /// [attempts](Self::attempts).
    pub fn update(&mut self, view: &RegionView<'_>, situations: &[VnodeSituation]) -> RegionReport {
        let reports = view.reports.iter();
        let reports: Vec<(NodeId, u8, &RegionReport)> =
            reports.filter_map(|(node, it)| Some((*node, *view.regions.get(node)?, it))).collect();
        self.has_written |= view.has_written
            || reports.iter().any(|(_, region, report)| *region == OWN && report.has_written);
        let (known, mut started) = (self.vnodes.len(), BTreeMap::<Goal, u64>::new());
        self.vnodes.resize_with(situations.len(), VnodeHandover::default);
        self.attempts.values_mut().for_each(|attempt| attempt.vnodes.clear());
        let mut is_behind = view.is_returning;
        for (vnode, own) in (0..).map(VnodeId).zip(situations) {
            let peers = reports.iter().map(|&(node, region, report)| PeerStanding {
                node,
                region,
                links: &report.links,
                has_written: report.has_written,
                standing: report.standing(vnode),
            });
            let state = &mut self.vnodes[vnode.index()];
            // A region that has kept up succeeds first. One that serves keeps its clients.
            let yields = view.is_lagging && state.predecessor.is_some() && !own.has_global_quorums;
            let demoted = yields.then(|| VnodeSituation { has_quorum: false, ..own.clone() });
            is_behind |= yields;
            let (own, has_written) = (demoted.as_ref().unwrap_or(own), self.has_written);
            let contest = Contest { view, own, has_written, peers: peers.collect() };
            let running = std::mem::take(&mut state.attempts);
            for goal in state.decide(&contest, vnode.index() >= known) {
                let is_for_goal = |id: &u64| {
                    self.attempts
                        .get(id)
                        .is_some_and(|it| it.purpose == goal.0 && it.sources == goal.1)
                };
                let id = running.iter().copied().find(is_for_goal).unwrap_or_else(|| {
                    self.last_id += 1;
                    *started.entry(goal.clone()).or_insert(self.last_id)
                });
                let ((purpose, sources), started_at) = (goal, view.now);
                let new = HandoverAttempt { sources, vnodes: Vec::new(), purpose, started_at };
                self.attempts.entry(id).or_insert(new).vnodes.push(vnode);
                state.attempts.push(id);
            }
        }
        self.attempts.retain(|_, attempt| !attempt.vnodes.is_empty());
        let standings = self.vnodes.iter().map(|state| state.standing).collect();
        RegionReport {
            has_written: self.has_written,
            is_recovering: view.is_recovering,
            is_behind,
            links: view.links.clone(),
            standings,
        }
    }

    /// The route of each vnode.
    pub fn routes(&self) -> Vec<RegionRoute> {
        self.vnodes.iter().map(|state| state.route).collect()
    }

    /// The catch-ups that must be running, by id. One that is no longer listed is void.
    pub fn attempts(&self) -> &BTreeMap<u64, HandoverAttempt> {
        &self.attempts
    }

    /// Whether time alone can change a decision.
    pub fn is_contested(&self) -> bool {
        self.vnodes.iter().any(|state| state.contested_since.is_some())
    }

    /// An attempt has finished. Call [`RegionHandover::update`] next.
    pub fn on_caught_up(&mut self, id: u64, now: MonotonicMs) {
        let Some(attempt) = self.attempts.remove(&id) else { return };
        let round_ms = now.since(attempt.started_at);
        for vnode in &attempt.vnodes {
            let state = &mut self.vnodes[vnode.index()];
            if let Purpose::Merge { links } = attempt.purpose {
                state.merged_links = Some(links);
                continue;
            }
            if attempt.is_hand_back() {
                state.was_served_here = false;
                continue;
            }
            let Purpose::PreCopy { is_preferred } = attempt.purpose else {
                state.standing.role = Serving;
                continue;
            };
            let is_no_shorter = state.round_ms.replace(round_ms).is_some_and(|it| round_ms >= it);
            if round_ms <= SHORT_ROUND_MS || is_preferred && is_no_shorter {
                state.standing.role = Preempting;
            }
        }
    }

    /// The process was paused while it had links to other regions, which may have taken over since.
    /// Call [`RegionHandover::update`] next.
    pub fn on_process_pause(&mut self) {
        self.attempts.clear();
        for state in self.vnodes.iter_mut().filter(|state| state.contested_since.is_none()) {
            if state.standing.role == Serving {
                state.standing.role = Idle;
            }
        }
    }
}
