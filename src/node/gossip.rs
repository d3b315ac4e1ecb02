//! Gossip driver: feeds ticks and heartbeats to the gossip state machine and applies its effects.
//!
//! Heartbeats and ticks run on the gossip thread, so that a busy runtime delays neither.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::common::clock;
use kvorum_anti_entropy::gc_watermark::promise_horizon;
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_membership::gossip::{Effect, Gossip, MemberState, Options};
use kvorum_membership::heartbeat::{GossipReport, Message};
use kvorum_membership::peer_state::{PeerStateMachine, Suspicion};
use kvorum_peer::format::FORMAT_WITH_USAGE;
use kvorum_ring::topology::Epoch;
use kvorum_runtime::host::is_free_of_faults;
use kvorum_runtime::time::{Instant, Ticker};
use kvorum_runtime::{debug, info, warn};

use super::Node;
use super::cluster::capabilities::Capability;
use super::cluster::disk_state::DiskStatus;
use super::cluster::members::state_name;

/// How long a node that returns from a disk stall waits for links to its live peers.
const RELINK_WAIT_MS_MAX: u64 = 5_000;

const fn suspicion_of(state: MemberState) -> Suspicion {
    match state {
        MemberState::Alive => Suspicion::None,
        MemberState::Suspect => Suspicion::Local,
        MemberState::Confirmed => Suspicion::Confirmed,
        MemberState::Left => Suspicion::Left,
    }
}

impl Node {
    /// Ticks on the gossip thread for as long as the links live.
    pub(super) fn spawn_gossip(self: &Arc<Node>) {
        let Some(links) = self.replication.running() else { return };
        let node = Arc::downgrade(self);
        links.gossip().runtime().spawn(async move {
            let mut ticks = Ticker::new(Duration::from_millis(Options::default().tick_ms));
            loop {
                ticks.tick().await;
                let Some(node) = node.upgrade() else { return };
                node.gossip_tick();
            }
        });
    }

    fn gossip_tick(&self) {
        if self.cluster.has_undetected_pause(self.cluster.monotonic_now()) {
            self.regions.on_process_pause();
        }
        if self.cluster.detect_pause(&self.engine) {
            self.replication.broadcast_status(&self.engine);
        }
        let disk = self.cluster.disk.status();
        if disk.has_stepped_down() {
            self.poll_return(disk);
        }
        let own = self.own_report();
        let (now, mut is_time_in_doubt) = (self.cluster.monotonic_now(), false);
        self.update_gossip(|gossip, out| {
            gossip.set_stepped_down(disk.verdict.must_step_down);
            if is_free_of_faults() {
                gossip.excuse_silence(self.cluster.monotonic_now());
            }
            gossip.on_tick(self.cluster.monotonic_now(), clock::wall(), &own, out);
            for peer in self.cluster.peers() {
                let yields = gossip.is_skewed(self.cluster.routes.node(peer))
                    && !self.replication.supports(peer, Capability::MajorityTime);
                self.cluster.set_clock_skewed(peer, yields);
            }
            self.cluster.is_isolated.store(gossip.is_isolated(now), Ordering::Release);
            is_time_in_doubt = gossip.is_time_in_doubt(now);
        });
        if is_time_in_doubt {
            self.repair.pending_sync.catch_up_after_absence();
        }
        for peer in self.cluster.peers() {
            self.repair.update_peer_state(peer, PeerStateMachine::on_tick);
            if self.is_busy_for(peer, &own) {
                // Its replies may be among the unread messages.
                self.replication.record_reply(peer, now);
            }
        }
        self.poll_cut_links();
        if self.cluster.poll_displacement(&self.engine) {
            self.replication.broadcast_status(&self.engine);
        }
        self.repair.waivers.poll();
    }

    pub(super) fn poll_cut_links(&self) {
        if self.cluster.poll_cut_links(&self.engine) {
            self.replication.broadcast_status(&self.engine);
        }
    }

    /// Handles a peer that had replaced this node, which has noticed no failure. With a time that is
    /// behind, it would date TTLs in the past, so it does not coordinate until that is checked.
    pub(super) fn on_unnoticed_absence(&self) {
        let (now, mut may_be_behind) = (self.cluster.monotonic_now(), false);
        self.update_gossip(|gossip, out| may_be_behind = gossip.on_unnoticed_absence(now, out));
        if may_be_behind {
            warn!(
                "the peers took this node for dead; not counting toward quorums until it has \
                 caught up and checked its time"
            );
            self.repair.pending_sync.catch_up_after_absence();
        }
    }

    /// Whether this node is [busy](super::busy_detector).
    fn is_busy_for(&self, peer: MemberIndex, own: &GossipReport) -> bool {
        self.busy.is_busy_for(peer, own, self.cluster.monotonic_now())
    }

    /// Keeps a node that has stepped down ineligible until it has its links again. Before that it
    /// would find no peer to catch up with, and serve stale data.
    fn poll_return(&self, disk: DiskStatus) {
        self.cluster.update_local_state(&self.engine);
        let Some(since) = disk.relinking_since else { return };
        let is_linked =
            |peer| self.replication.outbox(peer).is_some_and(|link| link.close_reason().is_none());
        let live = self.cluster.live_reports();
        let has_links = !live.is_empty() && live.into_keys().all(is_linked);
        if has_links || self.cluster.monotonic_now().since(since) >= RELINK_WAIT_MS_MAX {
            self.repair.pending_sync.catch_up_after_absence();
            self.cluster.disk.update(|status| {
                status.relinking_since = None;
                self.update_client_gate(status);
            });
            self.cluster.update_local_state(&self.engine);
        }
    }

    /// Handles a heartbeat from the gossip connection of `peer`.
    pub(super) fn on_gossip_message(&self, peer: NodeId, body: &[u8]) {
        if !self.cluster.histories.admit_heartbeat(peer) {
            return;
        }
        if body.is_empty() {
            return self.linear.on_keepalive(peer);
        }
        match Message::decode(body) {
            Ok(message) => {
                let now = self.cluster.monotonic_now();
                if let Some(index) = self.cluster.routes.index(peer) {
                    self.topology.on_peer_epoch(index, Epoch(message.own.epoch));
                    if message.own.is_busy {
                        self.replication.on_peer_busy(index, now);
                    }
                }
                self.update_gossip(|gossip, out| {
                    // Both clocks are read under the lock, or its wait would count as their offset.
                    gossip.on_message(
                        peer,
                        &message,
                        self.cluster.monotonic_now(),
                        clock::wall(),
                        out,
                    );
                    if gossip.state(peer) == Some(MemberState::Alive) {
                        self.cluster.disk.set_peer(peer, Some(message.own));
                    }
                });
            }
            Err(reason) => debug!(%peer, %reason, "cannot decode a heartbeat"),
        }
    }

    /// Handles a refused connection: nothing listens at the address of `peer`.
    pub(super) fn on_peer_refused(&self, peer: NodeId) {
        self.linear.on_refused(peer);
        self.cluster.histories.on_refused(peer);
        let now = self.cluster.monotonic_now();
        self.update_gossip(|gossip, out| gossip.on_refused(peer, now, out));
        if let Some(index) = self.cluster.routes.index(peer) {
            self.repair.update_peer_state(index, PeerStateMachine::on_refused);
        }
    }

    /// Handles a new link to `peer`, whose incarnation is `incarnation`.
    pub(super) fn on_peer_linked(
        &self,
        peer: NodeId,
        index: MemberIndex,
        incarnation: u64,
        lossy: bool,
    ) {
        self.update_gossip(|gossip, _| {
            gossip.on_reached(peer);
            // Gossip reports only changes, and a member starts as alive.
            let is_alive = gossip.state(peer) == Some(MemberState::Alive);
            self.repair.pending_sync.update_for(0..0, |pending, _| {
                pending.on_heartbeats(peer, is_alive);
                pending.on_linking(peer);
            });
        });
        // The previous process may have sent others writes that it did not send to this node.
        self.repair.update_peer_state(index, |peer, now| {
            if peer.replaces_awaited_process(incarnation, lossy) {
                peer.on_refused(now);
            }
        });
        self.repair.update_peer_state(index, |peer, now| peer.on_link_up(incarnation, lossy, now));
    }

    /// Announces to all peers that this node is shutting down.
    pub(super) fn announce_shutdown(&self) {
        self.update_gossip(|gossip, out| gossip.leave(clock::wall(), out));
    }

    fn update_gossip(&self, update: impl FnOnce(&mut Gossip, &mut Vec<Effect>)) {
        self.cluster.update_gossip(update, |effect| self.apply_gossip_effect(effect));
    }

    fn apply_gossip_effect(&self, effect: Effect) {
        match effect {
            Effect::Send { to, mut message } => {
                let Some(links) = self.replication.running() else { return };
                if links.gossip().format(to) < FORMAT_WITH_USAGE {
                    message.own.fullness = None;
                }
                let peer = self.cluster.routes.index(to);
                let supports =
                    |what| peer.is_some_and(|peer| self.replication.supports(peer, what));
                message.own.disk_free.take_if(|_| !supports(Capability::FreeDisk));
                // An earlier release would take over from this node.
                message.clock_skewed &= supports(Capability::MajorityTime);
                message.own.is_clock_confirmed &= supports(Capability::MajorityTime);
                message.own.is_busy = peer.is_some_and(|peer| self.is_busy_for(peer, &message.own));
                let mut bytes = Vec::new();
                message.encode(&mut bytes);
                // A heartbeat that cannot be sent now is useless later.
                let _ = links.gossip().send_with(to, &bytes, true);
            }
            Effect::Changed { node, state } => {
                if state != MemberState::Alive {
                    self.cluster.disk.set_peer(node, None);
                }
                let label = match state {
                    MemberState::Confirmed => "down",
                    state => state_name(state),
                };
                info!(peer = %node, state = label, "member state changed");
                if matches!(state, MemberState::Suspect) {
                    self.metrics.suspicions.bump();
                }
                self.repair.pending_sync.update_for(0..0, |pending, _| {
                    pending.on_heartbeats(node, state == MemberState::Alive)
                });
                if let Some(index) = self.cluster.routes.index(node) {
                    let suspicion = suspicion_of(state);
                    self.repair
                        .update_peer_state(index, |peer, now| peer.on_suspicion(suspicion, now));
                }
            }
            Effect::ClockSkew { is_skewed: true } => {
                warn!("local clock disagrees with the cluster's time; this node does not use it");
            }
            Effect::ClockSkew { is_skewed: false } => {
                info!("local clock agrees with the peers again");
            }
            Effect::TimeChanged(source) => {
                let now = Instant::now();
                self.cluster.time.set_source(source, now, self.cluster.monotonic_at(now));
                let horizon = promise_horizon(clock::now()).ms();
                self.engine.store.withdraw_time_above(horizon);
                self.engine.store.detect_future_dots(clock::now());
                self.pubsub.expired_events.withdraw_above(horizon);
            }
            Effect::ResumedAfterPause { ms } => self.on_process_pause(ms),
        }
    }

    /// Handles a process pause long enough for other nodes to have taken over coordination. The
    /// node rejoins as if it had been unreachable.
    fn on_process_pause(&self, ms: u64) {
        // A single node cannot have been replaced.
        if self.cluster.routes.members() < 2 {
            return;
        }
        self.metrics.sleeps.bump();
        warn!(ms, "process was paused; not counting toward quorums until caught up");
        self.repair.pending_sync.catch_up_after_absence();
    }
}
