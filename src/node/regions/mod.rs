//! Keeps order between regions: drives [region handover](kvorum_coordinator::region_handover), and
//! [holds messages](held_messages) behind the writes before them.
//!
//! Invariant: routes are changed and reports are sent under one lock, in that order. So a peer that
//! learns that this node is idle can rely on it, and has every report before a later reply.

mod catch_up;
mod held_messages;
mod links;
mod situation;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_coordinator::region_handover::{RegionHandover, RegionView};
use kvorum_coordinator::region_report::{RegionMessage, RegionReport, RegionRole};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;
use kvorum_runtime::time::timeout;
use kvorum_runtime::{debug, error, info};

use super::cluster::Cluster;
use super::common::batch::Batch;
use super::repair::RepairService;
use super::replication::Replication;
use super::request::Executor;

use catch_up::{CatchUp, CatchUpKind};
use held_messages::HeldMessages;
use links::RegionLinks;
use situation::situations;

/// The interval between checks of a running catch-up. It doubles while no event arrives.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(1);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(50);

struct RegionState {
    handover: RegionHandover,
    /// The catch-up of each of its attempts.
    catch_ups: BTreeMap<u64, CatchUp>,
    held: HeldMessages,
    links: RegionLinks,
    reports: BTreeMap<NodeId, RegionReport>,
    /// The last report sent; `None` in a cluster without regions.
    own_report: Option<RegionReport>,
    /// The version of the routing table at the last decision.
    routes_version: u64,
    /// [`RegionView::is_lagging`] at that decision.
    was_lagging: bool,
    /// Whether queued requests may have a route now.
    has_new_routes: bool,
    /// Whether a keyspace has `HOME any`.
    has_shared_vnodes: bool,
}

/// The background work that orders this node's region with the others.
pub(super) struct RegionService {
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    repair: Arc<RepairService>,
    state: Mutex<RegionState>,
    wake: Notify,
}

impl RegionService {
    /// Creates the service, which bars this node from the vnodes that have a home.
    pub(super) fn new(executor: &Arc<Executor>, repair: &Arc<RepairService>) -> Arc<RegionService> {
        let state = RegionState {
            handover: RegionHandover::default(),
            catch_ups: BTreeMap::new(),
            held: HeldMessages::default(),
            links: RegionLinks::new(&executor.cluster, &executor.replication),
            reports: BTreeMap::new(),
            own_report: None,
            routes_version: 0,
            was_lagging: false,
            has_new_routes: false,
            has_shared_vnodes: false,
        };
        let service = Arc::new(RegionService {
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            repair: repair.clone(),
            state: Mutex::new(state),
            wake: Notify::new(),
        });
        service.on_topology();
        service
    }

    /// Runs for as long as the node does.
    pub(super) async fn run(self: Arc<Self>) {
        let (mut batch, mut interval) = (self.executor.batch(), POLL_INTERVAL_MIN);
        self.state.lock().links.started_at = Some(self.cluster.monotonic_now());
        loop {
            while self.state.lock().own_report.is_none() {
                self.wake.notified().await;
            }
            self.executor.begin(&mut batch);
            if self.poll(&mut batch) {
                self.executor.router.poll_blocked(&mut batch);
                self.executor.router.poll_handover_queue(&mut batch);
            }
            // On failure, waiting requests are answered at their next deadline.
            let _ = self.executor.commit_batch(&mut batch).await;
            interval = match timeout(interval, self.wake.notified()).await {
                Ok(()) => POLL_INTERVAL_MIN,
                Err(_) => POLL_INTERVAL_MAX.min(2 * interval),
            };
        }
    }

    /// Advances all catch-ups. Returns whether routes have changed since the last call.
    fn poll(&self, batch: &mut Batch) -> bool {
        let state = &mut *self.state.lock();
        let has_reported_write = state.own_report.as_ref().is_some_and(|own| own.has_written);
        if state.routes_version != self.cluster.routes.version()
            || state.was_lagging != self.is_lagging()
            || state.handover.is_contested()
            || !has_reported_write && self.has_written()
        {
            self.decide(state);
        }
        let RegionState { handover, catch_ups, links, .. } = state;
        catch_ups.retain(|id, _| handover.attempts().contains_key(id));
        let finished = handover.attempts().iter().find(|(id, attempt)| {
            let scope = (&attempt.sources[..], &attempt.vnodes[..]);
            let kind = match attempt.is_hand_back() {
                true => CatchUpKind::Delegated(self.cluster.id()),
                false if attempt.is_merge() => CatchUpKind::Merge,
                false => CatchUpKind::Handover { predecessor: attempt.predecessor() },
            };
            catch_ups.entry(**id).or_default().poll(self, links, kind, scope)
        });
        if let Some((&id, _)) = finished {
            handover.on_caught_up(id, self.cluster.monotonic_now());
            self.decide(state);
            self.wake.notify_one();
        }
        if !state.held.is_empty() {
            state.held.poll(self, &mut state.links, batch);
        }
        std::mem::take(&mut state.has_new_routes)
    }

    fn is_lagging(&self) -> bool {
        self.cluster.unsettled.read(|pending| pending.lags_behind_third_region())
    }

    fn has_written(&self) -> bool {
        self.executor.metrics.deltas_sent.value() > 0
    }

    /// Updates the roles and routes, and reports a change to the peers.
    fn decide(&self, state: &mut RegionState) {
        let (cluster, routes) = (&self.cluster, &self.cluster.routes);
        if state.own_report.is_none() && cluster.topology().scope_of(None).is_none() {
            return;
        }
        (state.routes_version, state.was_lagging) = (routes.version(), self.is_lagging());
        state.has_shared_vnodes = cluster.used_vnodes().any(|vnode| routes.is_home_any(vnode));
        state.reports.retain(|&peer, _| state.links.is_awaited(peer));
        let links = state.links.peers();
        let is_new = |peer| self.replication.is_linked(peer) && !links.contains(&routes.node(peer));
        let view = RegionView {
            regions: cluster.peers().map(|peer| (routes.node(peer), routes.region(peer))).collect(),
            reports: &state.reports,
            has_new_link: cluster.peers().any(is_new),
            links,
            has_written: self.has_written(),
            is_eligible: cluster.is_quorum_eligible(&self.executor.engine),
            is_recovering: cluster.vnodes_recovering() > 0,
            is_returning: cluster.unsettled.read(|pending| pending.is_returning()),
            is_lagging: state.was_lagging,
            now: cluster.monotonic_now(),
        };
        let report = state.handover.update(&view, &situations(cluster));
        state.has_new_routes |= routes.set_region_routes(state.handover.routes());
        if state.own_report.as_ref() != Some(&report) {
            log_change(&state.own_report.replace(report.clone()).unwrap_or_default(), &report);
            let message = RegionMessage::Report(report);
            view.regions.keys().for_each(|&peer| state.links.send(peer, &message));
        }
    }

    fn on_event(&self, apply: impl FnOnce(&mut RegionState)) {
        let state = &mut *self.state.lock();
        apply(state);
        self.decide(state);
        self.wake.notify_one();
    }

    /// Handles a new topology, before this node announces that it has applied it.
    pub(super) fn on_topology(&self) {
        self.on_event(|_| {});
    }

    /// Handles a pause of the process, before any request runs again.
    pub(super) fn on_process_pause(&self) {
        let routes = &self.cluster.routes;
        let is_remote = |peer: &NodeId| routes.index(*peer).is_some_and(|it| routes.is_remote(it));
        self.on_event(|state| {
            if state.reports.keys().any(is_remote) {
                state.handover.on_process_pause();
            }
        });
    }

    /// Sends the report over a new link to `peer`.
    pub(super) fn on_link_up(&self, peer: NodeId) {
        self.on_event(|state| {
            // The link itself may make this node merge again, and the peer acts on its first report.
            self.decide(state);
            if let Some(report) = state.own_report.clone() {
                state.links.send(peer, &RegionMessage::Report(report));
            }
        });
    }

    /// Handles the loss of a link. The peer's report holds until it is declared dead.
    pub(super) fn on_link_down(&self, peer: NodeId) {
        self.on_event(|state| {
            state.links.on_link_down(peer);
            state.held.on_link_down(peer);
        });
    }

    /// Handles a region message.
    pub(super) fn on_message(self: &Arc<Self>, from: MemberIndex, body: &[u8]) {
        let peer = self.cluster.routes.node(from);
        match RegionMessage::decode(body) {
            Ok(RegionMessage::Report(report)) => self.on_event(|state| {
                state.links.on_report(peer, &report);
                state.reports.insert(peer, report);
            }),
            Ok(RegionMessage::PositionRequest { id, waits_for_requests, lost }) => {
                let link = self.replication.link_count(from);
                spawn(self.clone().send_position((from, link), id, waits_for_requests, lost));
            }
            Ok(RegionMessage::CatchUpRequest { id, origin }) => {
                self.state.lock().held.on_request(peer, id, origin);
                self.wake.notify_one();
            }
            Ok(RegionMessage::Reply { id, position, lost_writes }) => {
                let RegionState { catch_ups, held, .. } = &mut *self.state.lock();
                let all = catch_ups.values_mut().chain(held.catch_ups());
                all.for_each(|catch_up| catch_up.on_reply(peer, id, position, lost_writes));
                self.wake.notify_one();
            }
            Err(why) => {
                error!(%peer, %why, "a peer sent an unreadable region message; closing the link");
                self.replication.close_link(from);
            }
        }
    }

    async fn send_position(
        self: Arc<Self>,
        (peer, link): (MemberIndex, u32),
        id: u64,
        waits_for_requests: bool,
        lost: Vec<NodeId>,
    ) {
        let lost = Vec::from_iter(lost.into_iter().filter_map(|it| self.cluster.routes.index(it)));
        self.repair.barriers.wait_for_replies(&lost, self.cluster.id(), || true).await;
        let progress = |&member: &MemberIndex| {
            let links = u64::from(self.replication.link_count(member));
            (links << 40).wrapping_add(self.replication.received_from(member))
        };
        let lost_writes = lost.iter().map(progress).fold(0, u64::wrapping_add);
        if waits_for_requests {
            // A client that stayed blocked here would pop what the other region pushes.
            let mut batch = self.executor.batch();
            self.executor.begin(&mut batch);
            self.executor.router.poll_blocked(&mut batch);
            // On failure, waiting requests are answered at their next deadline.
            let _ = self.executor.commit_batch(&mut batch).await;
            self.executor.wait_for_earlier_requests().await;
        } else {
            self.executor.wait_for_earlier_batches().await;
        }
        // On a later link, another process may have used the same id.
        if let Some(position) = self.replication.appended_for(peer)
            && self.replication.link_count(peer) == link
        {
            let reply = RegionMessage::Reply { id, position, lost_writes };
            self.state.lock().links.send(self.cluster.routes.node(peer), &reply);
        }
    }

    /// Takes a pub/sub message of a peer in another region, if it must wait for that region's
    /// writes.
    pub(super) fn try_hold(&self, from: MemberIndex, message: (u8, &[u8], &[u8])) -> bool {
        let (peer, pubsub) = (self.cluster.routes.node(from), &self.executor.pubsub);
        let mut state = self.state.lock();
        let must_hold = (state.has_shared_vnodes || state.held.has_any_of(peer))
            && pubsub.may_announce_write(message);
        if must_hold {
            if !state.held.push(peer, message) {
                pubsub.disconnect_recipients(message);
            }
            self.wake.notify_one();
        }
        must_hold
    }
}

fn log_change(before: &RegionReport, after: &RegionReport) {
    let roles = || after.standings.iter().map(|it| it.role as u8).collect::<Vec<_>>();
    debug!(roles = ?roles(), links = ?after.links, "region report changed");
    let count = |report: &RegionReport, role| {
        report.standings.iter().filter(|standing| standing.role == role).count()
    };
    let vnodes = count(after, RegionRole::Preempting);
    if vnodes > count(before, RegionRole::Preempting) {
        info!(vnodes, "taking over from another region; requests wait for its last writes");
    }
    let vnodes = count(after, RegionRole::Serving);
    match (count(before, RegionRole::Serving), vnodes) {
        (0, 1..) => info!("caught up with the other regions: this node may coordinate"),
        (1.., 0) => info!("this node stops coordinating: another region may have later writes"),
        _ => {}
    }
}
