//! Membership state: turns gossip and link events into the reachability in the routing table.
//!
//! ```text
//!  gossip thread: ticks, heartbeats, refusals ─► gossip ─┐
//!  links:         up, down, refused, status ─────────────┼─► peer state ─► routing table
//!  exchanges:     caught up ─────────────────────────────┘   (one per peer)
//! ```
//!
//! The state machines are in [`kvorum_membership`]; this file supplies the time. The caller that
//! reports an event applies its effects ([`crate::gossip`],
//! [`crate::repair::peer_state`]).
//!
//! Invariants: a member's reachability changes under that member's lock, in event order. The gossip
//! lock is taken before any member's lock, never after.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use smallvec::SmallVec;

use crate::engine::Engine;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_coordinator::handover::Failover;
use kvorum_coordinator::proofs::Proofs;
use kvorum_coordinator::reachability::Reachability;
use kvorum_coordinator::routing_table::RoutingTable;
use kvorum_membership::cut_link::CutLinkDetector;
use kvorum_membership::gossip::{Effect, Gossip, GossipView, MemberState, Options};
use kvorum_membership::heartbeat::GossipReport;
use kvorum_membership::peer_state::{PeerStateMachine, PeerStatus, RECONNECT_TIMEOUT_MS};
use kvorum_ring::topology::{MEMBERS_MAX, Topology};
use kvorum_runtime::host;
use kvorum_runtime::info;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::{Instant, sleep};

use super::Cluster;

/// A link counts as cut once the others have heard its member for this much longer than this node.
const CUT_LINK_MS: u64 = 2_000;

/// Interval between load samples.
const LOAD_EVERY_MS: u64 = 1_000;

/// How long a starting node waits for contact with its peers before it serves.
const STARTUP_CONTACT_WAIT: Duration = Duration::from_secs(1);

/// The local state of one member.
#[derive(Debug)]
struct MemberEntry {
    state: PeerStateMachine,
    /// Whether it runs a release that yields while its wall clock is skewed, and does so now.
    is_clock_skewed: bool,
    is_far_behind: bool,
    /// What must happen before others take over, once this node has declared the member dead.
    succession: Failover,
    cut_link: CutLinkDetector,
}

/// The latest load sample and the counters that it was computed from.
#[derive(Debug, Default)]
struct LoadSample {
    at: MonotonicMs,
    cpu_time_ns: u64,
    commands: u64,
    percent: u16,
    commands_per_s: u32,
}

/// The gossip state machine and the state of each member.
#[derive(Debug)]
pub(crate) struct MemberTable {
    /// The origin of this node's monotonic time.
    started_at: Instant,
    gossip: Mutex<Gossip>,
    /// Indexed by member index. This node's own entry records only why it yields.
    entries: [Mutex<MemberEntry>; MEMBERS_MAX],
    load: Mutex<LoadSample>,
    /// Peers that a starting node need not wait for: they have responded to this process, or will
    /// not.
    contacted: [AtomicBool; MEMBERS_MAX],
    /// Peers with a link, regardless of the routing table.
    linked: [AtomicBool; MEMBERS_MAX],
    /// When each member was last anything but up.
    up_since_ms: [AtomicU64; MEMBERS_MAX],
}

/// The name of a gossip state, as shown to clients.
pub const fn state_name(state: MemberState) -> &'static str {
    match state {
        MemberState::Alive => "alive",
        MemberState::Suspect => "suspect",
        MemberState::Confirmed => "confirmed",
        MemberState::Left => "left",
    }
}

impl MemberEntry {
    fn new() -> MemberEntry {
        MemberEntry {
            state: PeerStateMachine::new(RECONNECT_TIMEOUT_MS),
            is_clock_skewed: false,
            is_far_behind: false,
            succession: Failover::default(),
            cut_link: CutLinkDetector::default(),
        }
    }

    fn reachability(&self) -> Reachability {
        let (status, is_linked) = (self.state.status(), self.state.is_linked());
        Reachability::of_peer(
            status,
            is_linked,
            self.is_clock_skewed || self.is_far_behind,
            self.succession.can_take_over(),
        )
    }
}

impl MemberTable {
    pub(crate) fn new(routes: &RoutingTable, started: UnixMs) -> MemberTable {
        let me = routes.node(routes.me());
        let seed = started.0 ^ u64::from(me.0) << 48;
        let gossip =
            Gossip::new(Options::default(), me, started.0, &[], MonotonicMs::default(), seed);
        let table = MemberTable {
            started_at: Instant::now(),
            gossip: Mutex::new(gossip),
            entries: std::array::from_fn(|_| Mutex::new(MemberEntry::new())),
            load: Mutex::default(),
            contacted: std::array::from_fn(|_| AtomicBool::new(false)),
            linked: std::array::from_fn(|_| AtomicBool::new(false)),
            up_since_ms: std::array::from_fn(|_| AtomicU64::new(0)),
        };
        table.set(routes, MonotonicMs::default());
        table
    }

    /// Clears the state of a `peer` that is no longer a member.
    pub(super) fn forget(&self, peer: MemberIndex) {
        *self.entries[usize::from(peer)].lock() = MemberEntry::new();
        self.contacted[usize::from(peer)].store(false, Ordering::Release);
        self.linked[usize::from(peer)].store(false, Ordering::Release);
    }

    /// Replaces the member list.
    pub(super) fn set(&self, routes: &RoutingTable, now: MonotonicMs) {
        let members: Vec<NodeId> = routes.all_members().map(|peer| routes.node(peer)).collect();
        let mut gossip = self.gossip.lock();
        gossip.set_members(&members, now);
        gossip.set_regions(|node| routes.index(node).map_or(0, |peer| routes.region(peer)));
    }
}

impl LoadSample {
    /// Takes a new sample if one is due. `commands` is the total number of commands processed.
    fn measure(&mut self, now: MonotonicMs, commands: u64) {
        let elapsed_ms = now.since(self.at);
        if elapsed_ms < LOAD_EVERY_MS {
            return;
        }
        let processor_ns = host::process_cpu_time().as_nanos() as u64;
        let taken_ms = processor_ns.saturating_sub(self.cpu_time_ns) / 1_000_000;
        let ran = commands.saturating_sub(self.commands);
        self.percent = u16::try_from(taken_ms * 100 / elapsed_ms).unwrap_or(u16::MAX);
        self.commands_per_s = u32::try_from(ran * 1_000 / elapsed_ms).unwrap_or(u32::MAX);
        (self.at, self.cpu_time_ns, self.commands) = (now, processor_ns, commands);
    }
}

impl Cluster {
    /// The current time on this node's monotonic clock.
    pub(crate) fn monotonic_now(&self) -> MonotonicMs {
        self.monotonic_at(Instant::now())
    }

    /// The same at `now`.
    #[inline]
    pub(crate) fn monotonic_at(&self, now: Instant) -> MonotonicMs {
        MonotonicMs((now - self.members.started_at).as_millis() as u64)
    }

    /// Records that `peer` has responded, or is known not to.
    pub(crate) fn mark_contacted(&self, peer: MemberIndex) {
        self.members.contacted[usize::from(peer)].store(true, Ordering::Release);
    }

    /// Whether there is a link to `peer`, even if it is not routed to yet.
    pub(crate) fn has_link(&self, peer: MemberIndex) -> bool {
        self.members.linked[usize::from(peer)].load(Ordering::Acquire)
    }

    /// Records what `peer` has said. The next update of its state publishes that.
    pub(crate) fn set_far_behind(&self, peer: MemberIndex, is_far_behind: bool) {
        self.members.entries[usize::from(peer)].lock().is_far_behind = is_far_behind;
    }

    /// Whether a member, which may be this node, yields until its repair is done.
    pub(crate) fn is_far_behind(&self, member: MemberIndex) -> bool {
        self.members.entries[usize::from(member)].lock().is_far_behind
    }

    /// Whether the WAL of a member, which may be this node, is known not to be writable.
    pub(crate) fn is_log_failing(&self, node: NodeId) -> bool {
        self.routes.index(node).is_some_and(|member| self.routes.is_log_failing(member))
    }

    /// Whether `peer` has responded or refused a connection since this node started.
    pub(crate) fn is_contacted(&self, peer: MemberIndex) -> bool {
        self.members.contacted[usize::from(peer)].load(Ordering::Acquire)
    }

    /// Waits briefly for peers that have not responded yet.
    pub(crate) async fn wait_for_peer_contact(&self) {
        let deadline = Instant::now() + STARTUP_CONTACT_WAIT;
        while !self.peers().all(|peer| self.is_contacted(peer)) && Instant::now() < deadline {
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// This node's gossip report, without memory and disk usage.
    pub(crate) fn own_report(&self, counting: bool) -> GossipReport {
        let mut load = self.members.load.lock();
        load.measure(self.monotonic_now(), self.metrics.total_commands_processed.value());
        let (processor_percent, commands_per_s) = (load.percent, load.commands_per_s);
        drop(load);
        GossipReport {
            counting,
            recovering: self.metrics.recovering_vnodes.value() as u16,
            processor_percent,
            commands_per_s,
            epoch: self.topology().epoch().0,
            ..GossipReport::default()
        }
    }

    /// Whether this node reports itself as quorum-eligible.
    pub(crate) fn is_quorum_eligible(&self, engine: &Engine) -> bool {
        self.routes.reachability(self.routes.me()).is_quorum_eligible()
            && !engine.is_ignoring_changes()
    }

    /// Feeds an event to the gossip state machine, and applies its effects before the next event
    /// can be fed.
    pub(crate) fn update_gossip(
        &self,
        update: impl FnOnce(&mut Gossip, &mut Vec<Effect>),
        apply: impl FnMut(Effect),
    ) {
        let mut effects = Vec::new();
        let mut gossip = self.members.gossip.lock();
        update(&mut gossip, &mut effects);
        effects.into_iter().for_each(apply);
    }

    /// Records whether a member yields because its clock is skewed. The routing table reflects it
    /// after the next event.
    pub(crate) fn set_clock_skewed(&self, peer: MemberIndex, is_skewed: bool) {
        self.members.entries[usize::from(peer)].lock().is_clock_skewed = is_skewed;
    }

    /// Feeds an event to a peer's state machine and updates the routing table. If the peer's status
    /// changed, returns the new one and whether it is linked. `repaired` counts the entries that
    /// exchanges have brought.
    pub(crate) fn update_peer_state(
        &self,
        peer: MemberIndex,
        repaired: u64,
        update: impl FnOnce(&mut PeerStateMachine, MonotonicMs),
    ) -> Option<(PeerStatus, bool)> {
        let mut entry = self.members.entries[usize::from(peer)].lock();
        let (before, now) = (entry.state.status(), self.monotonic_now());
        update(&mut entry.state, now);
        let (status, linked) = (entry.state.status(), entry.state.is_linked());
        self.members.linked[usize::from(peer)].store(linked, Ordering::Release);
        let (node, is_back) = (self.routes.node(peer), status == PeerStatus::Returning);
        if entry.state.needs_failover(before) {
            entry.succession.begin(self.followers_of(peer), now);
            if self.unsettled.read(|pending| pending.has_reconnecting_peer(node)) {
                entry.succession.begin_catch_up(now);
            }
        } else if before != PeerStatus::Up && status == PeerStatus::Up {
            entry.succession.end();
        }
        let is_progressing = entry.succession.record_repaired(repaired);
        if entry.succession.is_slow(now)
            && self.unsettled.read(|pending| {
                is_progressing && pending.is_quorum_eligible()
                    || pending.awaits_acknowledged_writes(node, is_back)
            })
        {
            entry.succession.prolong(now);
        }
        entry.succession.on_tick(now);
        self.check_succession_synced(peer, &mut entry);
        self.publish_reachability(peer, &entry);
        drop(entry);
        if status == before {
            return None;
        }
        info!(peer = %node, standing = ?status, "peer status changed");
        Some((status, linked))
    }

    /// Writes a peer's reachability to the routing table. Returns whether it changed.
    fn publish_reachability(&self, peer: MemberIndex, entry: &MemberEntry) -> bool {
        let reachability = entry.reachability();
        let has_changed = self.routes.reachability(peer) != reachability;
        if has_changed {
            if reachability == Reachability::Down {
                info!(peer = %self.routes.node(peer), "peer is down; other replicas take over its vnodes");
            }
            self.set_reachability(peer, reachability);
        }
        has_changed
    }

    /// Whether other members too miss `peer` and none reaches it, or it has said goodbye.
    pub(super) fn is_confirmed_dead(&self, peer: MemberIndex) -> bool {
        let entry = self.members.entries[usize::from(peer)].lock();
        entry.state.is_suspicion_enough() && !entry.cut_link.is_cut()
    }

    /// Whether `peer` is away for all members, and not only behind a cut link.
    pub(crate) fn is_absent(&self, peer: MemberIndex) -> bool {
        !self.routes.reachability(peer).is_linked() && self.is_confirmed_dead(peer)
    }

    /// See [`PeerStateMachine::is_catching_up`].
    pub(super) fn is_catching_up(&self, peer: MemberIndex) -> bool {
        self.members.entries[usize::from(peer)].lock().state.is_catching_up()
    }

    /// See [`PeerStateMachine::crashed_at`].
    pub(crate) fn crashed_at(&self, peer: MemberIndex) -> Option<MonotonicMs> {
        self.members.entries[usize::from(peer)].lock().state.crashed_at()
    }

    /// Whether this node has declared `peer` dead.
    pub(crate) fn has_declared_dead(&self, peer: MemberIndex) -> bool {
        let entry = self.members.entries[usize::from(peer)].lock();
        peer != self.routes.me() && entry.state.status() == PeerStatus::Down
    }

    /// Whether exchanges with `peer` must wait for its heartbeats. Until then this node neither
    /// forwards reads to it nor consults it, so they would see its transactions arrive key by key.
    pub(crate) fn is_awaiting_heartbeats(&self, peer: MemberIndex) -> bool {
        !self.routes.is_async(peer)
            && self.members.entries[usize::from(peer)].lock().state.is_awaiting_heartbeats()
    }

    /// Records that `peer` has declared `lost` dead; `too` if in reply to this node. A sync for the
    /// writes of `lost` that only `peer` has is already scheduled.
    pub(crate) fn on_declared_dead(&self, peer: MemberIndex, lost: MemberIndex, too: bool) {
        let mut entry = self.members.entries[usize::from(lost)].lock();
        entry.succession.on_declared_dead(peer, too, self.monotonic_now());
        if entry.succession.is_fenced() {
            entry.cut_link.reset();
        }
    }

    /// Records that another member still reaches `lost`, which this node has declared dead.
    pub(crate) fn on_reached_by_peer(&self, lost: MemberIndex) {
        let mut entry = self.members.entries[usize::from(lost)].lock();
        entry.cut_link.on_reached_by_peer(self.monotonic_now());
    }

    /// Yields while others reach a member of this region that this node does not. Returns whether
    /// that has changed.
    pub(crate) fn poll_cut_links(&self, engine: &Engine) -> bool {
        let (now, mut has_one) = (self.monotonic_now(), false);
        for peer in self.peers().filter(|&peer| !self.routes.is_remote(peer)) {
            let relayed_ms = self.seen_by_others_ms(self.routes.node(peer));
            let is_catching_up = self.is_catching_up(peer);
            let cut_link = &mut self.members.entries[usize::from(peer)].lock().cut_link;
            match self.has_link(peer) {
                // Until then a handover would not ask the peer to step back.
                true if is_catching_up => {}
                true => cut_link.reset(),
                false => cut_link
                    .on_tick(relayed_ms.map(|ms| MonotonicMs(now.0.saturating_sub(ms))), now),
            }
            has_one |= cut_link.is_cut();
        }
        let has_changed = self.has_cut_link.swap(has_one, Ordering::AcqRel) != has_one;
        if has_changed {
            info!(
                has_cut_link = has_one,
                "a node with a cut link coordinates only what no other can"
            );
            self.record_giving_way();
            self.update_local_state(engine);
        }
        has_changed
    }

    /// Records that `peer` asks whether this node has also declared `lost` dead.
    pub(crate) fn record_death_query(&self, peer: MemberIndex, lost: MemberIndex) {
        self.members.entries[usize::from(lost)].lock().succession.defer_reply(peer);
    }

    /// Returns the peers to notify now that no more messages can come from `lost`.
    pub(crate) fn take_death_queries(&self, lost: MemberIndex) -> SmallVec<MemberIndex, 4> {
        self.members.entries[usize::from(lost)].lock().succession.take_requesters()
    }

    /// Records that `peer` accepts no more writes from the `lost` members, or will not report it.
    /// Returns whether any of them can now be replaced.
    pub(crate) fn on_unfollowed(
        &self,
        peer: MemberIndex,
        lost: impl Iterator<Item = MemberIndex>,
    ) -> bool {
        lost.fold(false, |has_changed, lost| {
            let mut entry = self.members.entries[usize::from(lost)].lock();
            entry.succession.stop_waiting_for(peer);
            self.check_succession_synced(lost, &mut entry);
            lost != self.routes.me() && self.publish_reachability(lost, &entry) || has_changed
        })
    }

    /// Reads the state of the failover from `lost`.
    pub(crate) fn read_failover<T>(
        &self,
        lost: MemberIndex,
        read: impl FnOnce(&Failover) -> T,
    ) -> T {
        read(&self.members.entries[usize::from(lost)].lock().succession)
    }

    /// Changes it, and updates the routing table.
    pub(crate) fn update_failover(&self, lost: MemberIndex, update: fn(&mut Failover)) {
        let mut entry = self.members.entries[usize::from(lost)].lock();
        update(&mut entry.succession);
        self.publish_reachability(lost, &entry);
    }

    /// Lets others replace `lost` once this node has all of its last writes that the other peers
    /// have.
    fn check_succession_synced(&self, lost: MemberIndex, entry: &mut MemberEntry) {
        let (node, status) = (self.routes.node(lost), entry.state.status());
        let is_back = status == PeerStatus::Returning;
        if entry.succession.is_catching_up()
            && !self.unsettled.read(|pending| pending.may_lack_writes_of(node, is_back))
        {
            entry.succession.on_caught_up();
        }
    }

    /// Whether requests wait for a failover whose exchanges take long.
    pub(crate) fn has_slow_failover(&self) -> bool {
        self.peers().any(|lost| {
            self.routes.reachability(lost) == Reachability::Reconnecting
                && self.members.entries[usize::from(lost)]
                    .lock()
                    .succession
                    .is_slow(self.monotonic_now())
        })
    }

    /// Whether `next` routes a vnode of this node past a coordinator whose failover is not over.
    pub(crate) fn skips_failover(&self, next: &Topology) -> bool {
        self.replica_vnodes().any(|vnode| {
            let Some(lost) = self.routes.route(vnode).coordinator else { return false };
            let rank_in = |topology: &Topology| {
                let replicas = topology.placement(vnode).read_replicas();
                replicas.iter().position(|&node| node == self.routes.node(lost))
            };
            self.routes.reachability(lost) == Reachability::Reconnecting
                && !self.has_link(lost)
                && rank_in(next) != rank_in(&self.topology())
        })
    }

    /// After an exchange, checks whether lost members can now be replaced.
    pub(crate) fn on_exchange_finished(&self) {
        let is_awaited =
            |peer: &MemberIndex| self.routes.reachability(*peer) == Reachability::Reconnecting;
        for lost in self.peers().filter(is_awaited) {
            let mut entry = self.members.entries[usize::from(lost)].lock();
            self.check_succession_synced(lost, &mut entry);
            self.publish_reachability(lost, &entry);
        }
    }

    /// Recomputes this node's own reachability in the routing table.
    pub(crate) fn update_local_state(&self, engine: &Engine) {
        let me = self.routes.me();
        let mut entry = self.members.entries[usize::from(me)].lock();
        // All releases route around a member that says so, whatever its reason.
        let is_far_behind = !self.unsettled.common_proofs().covers(Proofs::ALL_CAUGHT_UP)
            || self.is_undersized.load(Ordering::Acquire)
            || self.is_building_indexes.load(Ordering::Acquire)
            || self.is_displaced()
            || self.has_cut_link.load(Ordering::Acquire)
            || self.has_much_damage.load(Ordering::Acquire);
        let was_far_behind = std::mem::replace(&mut entry.is_far_behind, is_far_behind);
        let is_current = self.unsettled.read(PendingSync::is_quorum_eligible)
            && self.config_check.is_compatible()
            && !self.disk.status().has_stepped_down()
            && !self.is_dropping_keys.load(Ordering::Acquire)
            && !self.is_stopping()
            && !self.is_behind()
            && !self.is_possibly_removed();
        if is_current != self.routes.reachability(me).is_quorum_eligible()
            || was_far_behind && !entry.is_far_behind
        {
            self.begin_handover(is_current);
        }
        let must_yield =
            entry.is_far_behind || engine.is_ignoring_changes() || self.is_awaiting_step_backs();
        let reachability = Reachability::of_self(is_current, must_yield);
        self.set_reachability(me, reachability);
    }

    fn set_reachability(&self, member: MemberIndex, reachability: Reachability) {
        if self.routes.reachability(member) != Reachability::Up {
            let up_since = &self.members.up_since_ms[usize::from(member)];
            up_since.store(self.monotonic_now().0, Ordering::Release);
        }
        self.routes.set_reachability(member, reachability);
    }

    /// Since when a member, which may be this node, has been able to coordinate without a break.
    pub(crate) fn up_since(&self, member: MemberIndex) -> Option<MonotonicMs> {
        let is_up = self.routes.reachability(member) == Reachability::Up;
        is_up.then(|| {
            MonotonicMs(self.members.up_since_ms[usize::from(member)].load(Ordering::Acquire))
        })
    }

    /// The gossip view of another member; `None` for this node.
    pub(crate) fn gossip_view(&self, node: NodeId, now: MonotonicMs) -> Option<GossipView> {
        self.members.gossip.lock().view(node, now)
    }

    /// The equivalent view of this node, whose report is `own`.
    pub(crate) fn own_gossip_view(&self, own: GossipReport) -> GossipView {
        let gossip = self.members.gossip.lock();
        GossipView {
            state: MemberState::Alive,
            phi: 0.0,
            silence_ms: 0,
            indirect_ms: None,
            version: gossip.version(),
            report: Some(own),
            clock_skewed: gossip.clock().is_skewed(),
            clock_offset_ms: Some(gossip.clock().correction_ms()),
            suspected_by: Vec::new(),
        }
    }

    /// Milliseconds since other members received a heartbeat from `node` that this node did not.
    pub(crate) fn seen_by_others_ms(&self, node: NodeId) -> Option<u64> {
        self.gossip_view(node, self.monotonic_now())?.indirect_ms
    }

    /// A member that the others hear, while this node has not for longer than a failover takes.
    pub(crate) fn member_behind_cut_link(&self) -> Option<NodeId> {
        let now = self.monotonic_now();
        let unlinked = self.peers().filter(|&peer| !self.has_link(peer));
        unlinked.map(|peer| self.routes.node(peer)).find(|&node| {
            self.gossip_view(node, now).is_some_and(|view| {
                view.indirect_ms.is_some_and(|heard_ms| heard_ms + CUT_LINK_MS < view.silence_ms)
                    && view.indirect_ms < Some(CUT_LINK_MS)
            })
        })
    }

    /// Whether `peer` last reported more memory in use than its limit.
    pub(crate) fn reports_excess_memory(&self, peer: MemberIndex) -> bool {
        let node = self.routes.node(peer);
        let usage =
            self.gossip_view(node, self.monotonic_now()).and_then(|view| view.report?.fullness);
        usage.is_some_and(|usage| usage.memory.is_exceeded())
    }

    /// The vnodes of the reachable peers that ask their coordinators for eviction.
    pub(crate) fn vnodes_of_full_peers(&self) -> BTreeSet<VnodeId> {
        let (topology, now) = (self.topology(), self.monotonic_now());
        let needs_eviction = |node: &NodeId| {
            let report = self.gossip_view(*node, now).and_then(|view| view.report);
            self.reachability(*node).is_linked() && report.is_some_and(|own| own.needs_eviction)
        };
        let full = self.peers().map(|peer| self.routes.node(peer)).filter(needs_eviction);
        full.flat_map(|node| topology.vnodes_of(node)).collect()
    }

    /// Whether a peer is alive and reports itself as quorum-eligible.
    pub(super) fn reports_eligible(&self, node: NodeId) -> bool {
        self.gossip_view(node, self.monotonic_now()).is_some_and(|view| {
            view.state == MemberState::Alive && view.report.is_some_and(|own| own.counting)
        })
    }
}
