//! Driver of the metadata Raft group: feeds time and peer messages to the state machine
//! ([`kvorum_meta::group`]), persists its state and applies committed topologies.
//!
//! ```text
//!  peers, clients, time ─► group ─► persist ─► send messages, reply, apply
//! ```
//!
//! Invariant: state is persisted before any message or reply that depends on it is sent. If the
//! data directory cannot be written, the state machine restarts from what is on disk, as after a
//! power loss.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use kvorum_anti_entropy::pending_sync::Effect;
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::reachability::Reachability;
use kvorum_meta::change_plan::{TopologyOp, removal_if_redundant};
use kvorum_meta::document::TopologyDocument;
use kvorum_meta::group::{MetaGroup, Ready};
use kvorum_meta::message::{MetaMessage, MetaRequest, MetaResponse};
use kvorum_meta::persistent_state::PersistentState;
use kvorum_meta::region_change::RegionOp;
use kvorum_peer::message::Message;
use kvorum_raft::state_machine::RaftTiming;
use kvorum_ring::contract::Contract;
use kvorum_ring::member::DEFAULT_REGION;
use kvorum_ring::topology::Epoch;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::{Instant, Ticker, sleep, timeout};
use kvorum_runtime::{debug, error, info, warn};
use kvorum_storage::node_state::require_together;

use super::TopologyService;

/// Elections are rare, and no data request waits for one.
const RAFT_TIMING: RaftTiming = RaftTiming { heartbeat_ms: 250, election_timeout_ms: 1_500 };

/// Interval at which the group is updated with the node's state.
const TICK: Duration = Duration::from_millis(50);

/// A departing member that is unreachable for this long is no longer waited for.
const UNREACHABLE_AFTER_MS: u64 = 10_000;

/// Interval between checks for vnodes that still have to be transferred.
const POLL_INTERVAL_MS: u64 = 500;

/// Pause before retrying after the data directory could not be written.
const DISK_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How long an operator's proposal is repeated; longer than a new cluster's first election.
const RETRY_TIME_MAX: Duration = Duration::from_secs(7);

/// How long a caller waits for a proposal; longer than an election.
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(8);

/// Capacity of the event queue. Messages dropped when it is full are retransmitted.
const EVENTS_MAX: usize = 4_096;

/// Request id of proposals that no caller waits for.
const NO_WAITER_ID: u64 = u64::MAX;

enum MetaEvent {
    Linked(NodeId),
    /// The node is shutting down, so another voter should lead.
    Resign,
    Message(NodeId, MetaMessage),
    Proposal(MetaRequest, oneshot::Sender<MetaResponse>),
    /// The topology of this epoch no longer lists this node.
    Removed(Epoch),
    /// These members are permanently lost, and the group has no majority without them.
    Abandon(BTreeSet<NodeId>, oneshot::Sender<MetaResponse>),
}

/// A snapshot of the metadata group's state, for status reports.
#[derive(Clone, Debug)]
pub struct MetaView {
    /// The newest version known to be committed.
    pub document: TopologyDocument,
    /// The leader, if known.
    pub leader: Option<NodeId>,
    /// The voting members.
    pub voters: BTreeSet<NodeId>,
    /// Whether this node may have lost committed state and does not take part yet.
    pub has_amnesia: bool,
    /// The members that this node must sync with before it takes part again, since they may have
    /// the state that it lost.
    pub awaited: BTreeSet<NodeId>,
    /// When this node first saw the running change, and how many vnodes had moved by then.
    pub change_start: (MonotonicMs, usize),
}

/// State of the metadata group driver.
pub(crate) struct MetaDriver {
    events: mpsc::Sender<MetaEvent>,
    receiver: Mutex<Option<mpsc::Receiver<MetaEvent>>>,
    /// The configured contract, regardless of the number of members.
    contract: Contract,
    /// This node's region and zone, if configured.
    region: Option<String>,
    zone: Option<String>,
    view: Mutex<Option<MetaView>>,
}

impl MetaDriver {
    pub(crate) fn new(
        contract: Contract,
        (region, zone): (Option<String>, Option<String>),
    ) -> MetaDriver {
        let (events, receiver) = mpsc::channel(EVENTS_MAX);
        let receiver = Mutex::new(Some(receiver));
        MetaDriver { events, receiver, contract, region, zone, view: Mutex::default() }
    }
}

/// The error returned by a node that was removed from the cluster.
pub(crate) const REMOVED_ERROR: &str =
    "this node is no longer a member of its cluster, nothing was done";

/// The reply to a request that cannot be forwarded. A new leader is elected within seconds.
const LEADER_UNLINKED: &str = "TRYAGAIN the topology's leader is unreachable, nothing was done";

/// Since when each member has been unreachable, and the time of the last poll for missing vnodes.
#[derive(Default)]
struct UnreachableMembers(BTreeMap<NodeId, MonotonicMs>, MonotonicMs);

impl UnreachableMembers {
    fn is_due(&mut self, now: MonotonicMs) -> bool {
        let is_due = now.since(self.1) >= POLL_INTERVAL_MS;
        if is_due {
            self.1 = now;
        }
        is_due
    }

    fn poll(&mut self, service: &TopologyService, now: MonotonicMs) -> BTreeSet<NodeId> {
        let routes = &service.cluster.routes;
        let is_down = |peer: &MemberIndex| routes.reachability(*peer) == Reachability::Down;
        let down: BTreeSet<NodeId> =
            service.cluster.peers().filter(is_down).map(|peer| routes.node(peer)).collect();
        self.0.retain(|node, _| down.contains(node));
        down.into_iter().for_each(|node| _ = self.0.entry(node).or_insert(now));
        let overdue = self.0.iter().filter(|(_, since)| now.since(**since) >= UNREACHABLE_AFTER_MS);
        overdue.map(|(node, _)| *node).collect()
    }
}

impl UnreachableMembers {
    /// Returns the only unreachable member, if it has been down for `delay_ms`. Several unreachable
    /// members suggest a different failure.
    fn only_lost(&self, now: MonotonicMs, after_ms: u64) -> Option<NodeId> {
        let (node, since) = self.0.first_key_value().filter(|_| self.0.len() == 1)?;
        (now.since(*since) >= after_ms).then_some(*node)
    }
}

impl TopologyService {
    /// The local view of the metadata group; `None` until it has started.
    pub fn topology_view(&self) -> Option<MetaView> {
        self.meta.view.lock().clone()
    }

    /// Whether a topology change is running.
    pub fn is_rebalancing(&self) -> bool {
        self.meta.view.lock().as_ref().is_some_and(|view| view.document.change.is_some())
    }

    /// Submits a proposal to the metadata group and waits for the result.
    ///
    /// # Errors
    /// The proposal was rejected, or its outcome is unknown.
    pub(crate) async fn propose(&self, proposal: MetaRequest) -> MetaResponse {
        self.send_meta_request(|sender| MetaEvent::Proposal(proposal, sender)).await
    }

    /// Submits a proposal, and repeats it on TRYAGAIN if the cause can end by itself. It is for an
    /// operator's request, which does not depend on the state that this node has seen.
    pub(super) async fn propose_with_retry(&self, proposal: MetaRequest) -> MetaResponse {
        let wait = if self.can_outwait_rejection() { RETRY_TIME_MAX } else { Duration::ZERO };
        let deadline = Instant::now() + wait;
        loop {
            let response = self.propose(proposal.clone()).await;
            let may_retry = response.as_ref().is_err_and(|why| why.starts_with("TRYAGAIN "));
            if !may_retry || Instant::now() >= deadline {
                return response;
            }
            sleep(TICK).await;
        }
    }

    /// Whether a rejection can end without the return of a member. While all are reachable, the
    /// leader is new and lacks their reports, or is finishing an earlier change. Otherwise only an
    /// election is waited for, if the members that it needs are reachable.
    fn can_outwait_rejection(&self) -> bool {
        let is_linked = |node: &NodeId| self.cluster.reachability(*node).is_linked();
        self.topology_view().is_some_and(|view| {
            let can_elect = 2 * view.voters.iter().filter(|node| is_linked(node)).count()
                > view.voters.len()
                && view.awaited.iter().all(is_linked);
            view.document.topology.members().iter().all(|member| is_linked(&member.node))
                || view.leader.is_none() && can_elect
        })
    }

    /// Continues without the permanently `lost` members, which include the voter majority.
    ///
    /// # Errors
    /// The request was rejected, or its outcome is unknown.
    pub(crate) async fn abandon(&self, lost: BTreeSet<NodeId>) -> MetaResponse {
        self.send_meta_request(|sender| MetaEvent::Abandon(lost, sender)).await
    }

    async fn send_meta_request(
        &self,
        event: impl FnOnce(oneshot::Sender<MetaResponse>) -> MetaEvent,
    ) -> MetaResponse {
        let (sender, answer) = oneshot::channel();
        let unknown = || {
            Err("no answer from the metadata group: check whether the change was applied"
                .to_owned())
        };
        if self.meta.events.send(event(sender)).await.is_err() {
            return Err("this node is shutting down, nothing was done".to_owned());
        }
        match timeout(PROPOSAL_TIMEOUT, answer).await {
            Ok(Ok(answer)) => answer,
            _ => unknown(),
        }
    }

    /// Hands the leadership of the metadata group to another voter, and waits briefly for that.
    pub(crate) async fn resign_meta_leadership(&self) {
        let leads = || {
            let view = self.meta.view.lock();
            view.as_ref()
                .is_some_and(|view| view.leader == Some(self.cluster.id()) && view.voters.len() > 1)
        };
        if leads() && self.meta.events.try_send(MetaEvent::Resign).is_ok() {
            let deadline = Instant::now() + 2 * TICK;
            while leads() && Instant::now() < deadline {
                sleep(TICK / 10).await;
            }
        }
    }

    /// Handles a new link to `peer`.
    pub(crate) fn on_meta_link_up(&self, peer: MemberIndex) {
        let node = self.cluster.routes.node(peer);
        self.cluster.expect_layout_report(node);
        let _ = self.meta.events.try_send(MetaEvent::Linked(node));
    }

    fn report_layout(&self, to: NodeId) {
        self.send_meta_message(to, &MetaMessage::Layout(self.cluster.is_together_required()));
    }

    /// Announces to all peers that the layout `together` is required, and persists it.
    async fn publish_together_required(&self) {
        self.cluster.peers().for_each(|peer| self.report_layout(self.cluster.routes.node(peer)));
        let dir = self.engine.node_state.dir().to_owned();
        if let Ok(Err(why)) = spawn_blocking(move || require_together(&dir)).await {
            warn!(%why, "cannot persist that layout together is required; a restart of all nodes may forget it");
        }
    }

    /// Handles a metadata group message from `peer`. The users do not wait for the driver, which
    /// may be busy or not started yet.
    pub(crate) fn on_meta_message(&self, peer: MemberIndex, body: &[u8]) {
        let from = self.cluster.routes.node(peer);
        match MetaMessage::decode(body) {
            Ok(MetaMessage::Users(users)) => self.on_peer_users(from, users),
            Ok(MetaMessage::UsersApplied(version)) => self.on_peer_users_applied(from, version),
            // A message dropped here is retransmitted.
            Ok(message) => _ = self.meta.events.try_send(MetaEvent::Message(from, message)),
            Err(why) => debug!(%from, %why, "cannot decode a metadata group message"),
        }
    }

    /// Asks the driver task to persist that this node was removed.
    pub(crate) fn queue_removal(&self, epoch: Epoch) {
        let _ = self.meta.events.try_send(MetaEvent::Removed(epoch));
    }

    /// Whether a request would be forwarded to a leader without a link, and so never be answered.
    fn is_leader_unlinked(&self, group: &MetaGroup) -> bool {
        let leader = group.leader().filter(|leader| *leader != self.cluster.id());
        let peer = leader.and_then(|leader| self.cluster.routes.index(leader));
        peer.is_some_and(|peer| !self.replication.is_linked(peer))
    }

    pub(super) fn send_meta_message(&self, to: NodeId, message: &MetaMessage) {
        let peer = self.cluster.routes.index(to);
        if let Some(link) = peer.and_then(|peer| self.replication.outbox(peer)) {
            let _ = link.send(&Message::Meta { body: &message.to_bytes() });
        }
    }

    /// Spawns the driver task, which runs as long as the node.
    pub(crate) fn spawn_meta(self: &Arc<TopologyService>) {
        let Some(receiver) = self.meta.receiver.lock().take() else { return };
        let service = Arc::downgrade(self);
        spawn(async move {
            let mut receiver = receiver;
            while let Some(service) = service.upgrade() {
                let start = service.engine.node_state.incarnation().start;
                match service.load_meta_group() {
                    Ok(group) => service.run_meta_group(group, start, &mut receiver).await,
                    Err(why) => {
                        error!(%why, "cannot load the metadata group state; not taking part in topology \
                             decisions")
                    }
                }
                let has_failed = service.engine.node_state.incarnation().start == start;
                drop(service);
                if has_failed {
                    sleep(DISK_RETRY_PAUSE).await;
                }
            }
        });
    }

    /// Loads the group state from disk, or bootstraps it in the same way as every other initial
    /// member.
    fn load_meta_group(&self) -> io::Result<MetaGroup> {
        let topology = self.cluster.topology();
        let founding = || TopologyDocument::initial((*topology).clone(), self.meta.contract);
        let on_disk = self.engine.node_state.raft_state()?;
        let is_new = on_disk.is_none();
        let state = match on_disk {
            Some(bytes) => PersistentState::decode(&bytes).map_err(io::Error::other)?,
            None if topology.epoch() == Epoch(1) => PersistentState::initial(&founding()),
            None => PersistentState::joining(&founding()),
        };
        // Until the first change is committed, the configuration defines the members.
        let members_differ = state.document().is_some_and(|state| {
            let hash = state.topology.placement_hash();
            state.epoch().max(topology.epoch()) == Epoch(1) && hash != topology.placement_hash()
        });
        let state = if members_differ { PersistentState::initial(&founding()) } else { state };
        if is_new || members_differ {
            self.engine.node_state.persist_raft_state(&state.to_bytes())?;
        }
        let (me, now) = (self.cluster.id(), self.cluster.monotonic_now());
        MetaGroup::new(me, state, RAFT_TIMING, fastrand::u64(..), now)
            .ok_or_else(|| io::Error::other("the file `group` holds no topology"))
    }

    /// Drives `group`, which was loaded in the incarnation `start`. Returns when the data directory
    /// cannot be written, or has turned out to be an older copy: the group must then be loaded
    /// again.
    async fn run_meta_group(
        self: &Arc<TopologyService>,
        mut group: MetaGroup,
        start: u32,
        receiver: &mut mpsc::Receiver<MetaEvent>,
    ) {
        let mut ticks = Ticker::new(TICK);
        let (mut waiting, mut unreachable) =
            (HashMap::<u64, oneshot::Sender<MetaResponse>>::new(), UnreachableMembers::default());
        let mut stored = None;
        let mut number = fastrand::u64(..u64::MAX / 2);
        loop {
            let mut out = Ready::default();
            ticks.set_period(if self.engine.idle.is_idle() { 2 * TICK } else { TICK });
            tokio::select! {
                biased;
                () = ticks.tick() => self.tick_meta_group(&mut group, &mut unreachable, &mut out),
                () = self.cluster.together_newly_required() => self.publish_together_required().await,
                event = receiver.recv() => {
                    let now = self.cluster.monotonic_now();
                    group.on_layout(self.cluster.layout_facts());
                    group.on_absent(self.absent_members());
                    group.on_users(&self.access.document());
                    match event {
                        Some(MetaEvent::Removed(epoch)) => self.persist_removal(epoch),
                        Some(MetaEvent::Proposal(_, sender) | MetaEvent::Abandon(_, sender))
                            if self.cluster.config_check.is_removed() =>
                        {
                            let _ = sender.send(Err(REMOVED_ERROR.to_owned()));
                        }
                        // A removed node must not form a majority with other removed nodes.
                        Some(_) if self.cluster.config_check.is_removed() => {}
                        Some(MetaEvent::Message(from, MetaMessage::Layout(is_required))) => {
                            self.cluster.on_layout_report(from, is_required);
                        }
                        Some(MetaEvent::Message(from, message)) => {
                            group.on_meta_message(from, message, now, &mut out);
                        }
                        Some(MetaEvent::Resign) => group.resign(now, &mut out),
                        Some(MetaEvent::Linked(peer)) => {
                            self.report_layout(peer);
                            group.on_connected(peer, now, &mut out);
                        }
                        Some(MetaEvent::Proposal(_, sender)) if self.is_leader_unlinked(&group) => {
                            let _ = sender.send(Err(LEADER_UNLINKED.to_owned()));
                        }
                        Some(MetaEvent::Proposal(proposal, sender)) => {
                            waiting.retain(|_, sender| !sender.is_closed());
                            number += 1;
                            waiting.insert(number, sender);
                            group.submit(number, proposal, now, &mut out);
                        }
                        Some(MetaEvent::Abandon(lost, sender)) => {
                            number += 1;
                            waiting.insert(number, sender);
                            let answer = group.abandon(&lost, now, &mut out);
                            out.responses.push((number, answer));
                        }
                        None => return,
                    }
                }
            }
            if out.must_persist {
                let (node_state, next) = (self.engine.node_state.clone(), group.persistent_state());
                let before = stored.replace(next.clone());
                // This runs several times a second during rebalancing; `block_in_place` would move
                // client tasks to another thread each time.
                let state = spawn_blocking(move || {
                    node_state.persist_raft_state_of(start, &next, before.as_ref())
                })
                .await;
                if let Err(why) = state.unwrap_or_else(Err) {
                    warn!(%why, "cannot persist the metadata group state; retrying");
                    return;
                }
            }
            // A peer's handshake reveals an older copy before any of its messages arrives here, so
            // the stale state never answers that peer.
            if self.engine.node_state.incarnation().start != start {
                return;
            }
            if group.has_caught_up() || !self.access.table().is_lost() {
                self.access.on_document(group.users());
            }
            out.messages.iter().for_each(|(to, message)| self.send_meta_message(*to, message));
            for (number, answer) in out.responses {
                if let Some(sender) = waiting.remove(&number) {
                    let _ = sender.send(answer);
                }
            }
            self.publish_meta_view(&group);
        }
    }

    fn absent_members(&self) -> BTreeSet<NodeId> {
        let absent = self.cluster.peers().filter(|&peer| self.cluster.is_absent(peer));
        absent.map(|peer| self.cluster.routes.node(peer)).collect()
    }

    /// Updates the group with the current time and the state of the other components.
    fn tick_meta_group(
        self: &Arc<TopologyService>,
        group: &mut MetaGroup,
        unreachable: &mut UnreachableMembers,
        out: &mut Ready,
    ) {
        if self.cluster.config_check.is_removed() {
            return;
        }
        let now = self.cluster.monotonic_now();
        let decided = &group.document().topology;
        if decided.epoch() > self.cluster.topology().epoch() && self.apply_lock.try_lock().is_ok() {
            let (service, decided) = (self.clone(), decided.clone());
            spawn(async move {
                if let Err(why) = service.apply_topology(decided).await {
                    debug!(%why, "committed topology not applied");
                }
            });
        }
        group.on_topology(&self.cluster.topology());
        group.on_layout(self.cluster.layout_facts());
        group.on_unreachable(unreachable.poll(self, now));
        group.on_absent(self.absent_members());
        // The report must count the keys that the reported epoch has turned into hints.
        let fenced = self.cluster.fenced();
        if fenced > group.applied_epoch() {
            self.repair.hints.count_hints();
        }
        let is_busy = self.poll_decommission(group.document());
        group.on_pending_sync(is_busy || self.has_data_for_peers());
        group.on_moving_groups(self.linear.has_moving_groups(group.document()));
        group.on_contracts(self.poll_contract_change());
        for (vnode, from, epoch) in self.cluster.transferred_vnodes() {
            group.on_fetched(vnode, from, epoch);
        }
        if unreachable.is_due(now) {
            group.on_declared_dead(self.engine.node_state.absent_peers().declared_dead);
            let sources: BTreeSet<NodeId> = group.missing().map(|(_, from, _)| from).collect();
            if let Some(op) = self
                .zone_change_op(group.document())
                .or_else(|| self.region_name_op(group.document()))
            {
                group.submit(NO_WAITER_ID, MetaRequest::Commit(vec![op]), now, out);
            }
            // The exchange task for these peers may have gone idle since it last checked.
            self.repair.pending_sync.update_for(0..0, |_, out| {
                out.extend(sources.into_iter().map(Effect::StartExchange));
            });
        }
        if let Some(op) = self.auto_remove_op(group, unreachable, now) {
            group.submit(NO_WAITER_ID, MetaRequest::Commit(vec![op]), now, out);
        }
        if fenced > group.applied_epoch() {
            group.on_applied(fenced, now, out);
        }
        group.on_time(now, out);
    }

    /// Returns the operation that updates this node's zone, if the configured zone differs from the
    /// recorded one.
    fn zone_change_op(&self, document: &TopologyDocument) -> Option<TopologyOp> {
        let zone = self.meta.zone.as_ref()?;
        let own = document.topology.member(self.cluster.id())?;
        let has_changed = own.zone != *zone && document.change.is_none();
        has_changed.then(|| TopologyOp::Zone(own.node, zone.clone()))
    }

    /// Returns the operation that names the region of a cluster without regions after this node's.
    fn region_name_op(&self, document: &TopologyDocument) -> Option<TopologyOp> {
        let name = self.meta.region.clone().filter(|name| name != DEFAULT_REGION)?;
        let can_name = document.topology.regions().names().is_empty() && document.change.is_none();
        can_name.then(|| TopologyOp::Region(RegionOp::Rename(DEFAULT_REGION.to_owned(), name)))
    }

    /// If automatic removal is enabled and this node is the leader, returns the operation that
    /// removes a long-lost member.
    fn auto_remove_op(
        &self,
        group: &MetaGroup,
        unreachable: &UnreachableMembers,
        now: MonotonicMs,
    ) -> Option<TopologyOp> {
        let after_ms = self.limiter.settings.remove_lost_after_ms();
        if after_ms == 0 || group.leader() != Some(self.cluster.id()) {
            return None;
        }
        let lost = unreachable.only_lost(now, after_ms)?;
        let is_recent = |ms: u64| ms < after_ms;
        if self.cluster.seen_by_others_ms(lost).is_some_and(is_recent) {
            return None;
        }
        let op = removal_if_redundant(group.document(), lost)?;
        warn!(%lost, "member unreachable for {} s; removing it and re-replicating its vnodes", after_ms / 1_000);
        Some(op)
    }

    /// Returns whether the version that removes this node must still wait. That version closes its
    /// links, which would leave the outcome of forwarded writes unknown, so the node stops
    /// forwarding once all vnodes have moved.
    fn poll_decommission(&self, document: &TopologyDocument) -> bool {
        let leaving = document.change.as_ref().filter(|change| !change.to.has(self.cluster.id()));
        let progress = leaving.map(|change| change.progress(&document.topology));
        // That version is committed shortly before the links close.
        let is_removed = document.topology.member(self.cluster.id()).is_none()
            && document.epoch() > self.cluster.topology().epoch();
        let is_drained = self
            .executor
            .forwarder
            .set_leaving(is_removed || progress.is_some_and(|(done, all)| done == all));
        leaving.is_some() && !is_drained
    }

    /// Whether this node has hints, or replicated writes that a peer has not acknowledged. A hint
    /// stays until its replicas have had the time to sync it.
    pub(super) fn has_data_for_peers(&self) -> bool {
        let lags = |peer| self.replication.lag_of(self.cluster.routes.node(peer)).changes > 0;
        self.repair.hints.has_hints() || self.cluster.peers().any(lags)
    }

    fn publish_meta_view(&self, group: &MetaGroup) {
        let mut view = self.meta.view.lock();
        let (document, leader, awaited) = (group.document(), group.leader(), group.awaited());
        let is_same = |view: &MetaView| {
            (view.document.epoch(), view.leader) == (document.epoch(), leader)
                && (view.has_amnesia, &view.awaited) == (group.has_amnesia(), &awaited)
                && view.voters == group.members().voters
        };
        let has_changed = !view.as_ref().is_some_and(is_same);
        if has_changed {
            self.cluster.meta_awaited.lock().clone_from(&awaited);
            let before = view.as_ref().map(|view| view.document.epoch());
            if before.is_some_and(|before| before != document.epoch()) {
                info!(epoch = document.epoch().0, "topology change committed");
            }
            for weakening in view.iter().flat_map(|it| it.document.weakenings(document.target())) {
                warn!("with this change of members, {weakening}");
            }
            let voters = group.members().voters.clone();
            let target =
                |document: &TopologyDocument| document.change.as_ref().map(|one| one.to.clone());
            let change_start =
                match view.as_ref().filter(|view| target(&view.document) == target(document)) {
                    Some(view) => view.change_start,
                    None => {
                        let change = document.change.as_ref();
                        let done = change.map_or(0, |change| change.progress(&document.topology).0);
                        (self.cluster.monotonic_now(), done)
                    }
                };
            let has_amnesia = group.has_amnesia();
            *view = Some(MetaView {
                document: document.clone(),
                leader,
                voters,
                has_amnesia,
                awaited,
                change_start,
            });
        }
    }
}
