//! The driver of a simulated node: process starts, links, and peer messages.
//!
//! It mirrors the real one (`node/mod.rs`, `node/peer_handler.rs`, `node/repair/data_loss.rs`) step
//! by step. A real node delays all output until the writes that it reports are in the WAL; here the
//! WAL is written instantly.

use std::rc::Rc;

use crate::anti_entropy::pending_sync::PendingSync;
use crate::anti_entropy::recovery::LossExtent;
use crate::base::id::{Boot, MemberIndex, NodeId, VnodeId};
use crate::base::time::MonotonicMs;
use crate::causality::watermark::Watermark;
use crate::membership::incarnation::{Incarnation, IncarnationTable};
use crate::membership::peer_state::PeerStateMachine;
use crate::peer::stream_receiver::{BackgroundMerge, PendingSeqs};
use crate::storage::store::merge::MergeOutcome;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::record;

use super::absent_peers::ABSENCE_TIMEOUT_MS;
use super::coordinate::id_of;
use super::disk::{StateFile, WalRecord};
use super::frame::{Frame, Handshake, KeyRecord};
use super::mutants::Mutant;
use super::node::ReplyTo;
use super::oracle::iter_writes;
use super::plan::KEYS;
use super::run::{Event, Simulation, Timer, node_name};

/// How long a starting node waits for its peers' handshakes before it serves.
const HANDSHAKE_WAIT_MS: u64 = 120;

/// How long one end of a link tolerates silence.
pub(super) const LINK_TIMEOUT_MS: u64 = 80;

/// The interval of WAL syncs.
const SYNC_MS: u64 = 60;

impl Simulation {
    // ---- processes ----------------------------------------------------------------------------

    /// Starts a process on the node's disk.
    pub(super) fn start(&mut self, at: usize) {
        if self.nodes[at].alive {
            return;
        }
        self.nodes[at].reset();
        let nonce = self.draw_nonce();
        let (same_actor, forgets) =
            (self.is_mutant(Mutant::SameActor), self.is_mutant(Mutant::RecoveryNotPersisted));
        let met_in_memory = self.is_mutant(Mutant::IncarnationsInMemory);
        let node = &mut self.nodes[at];
        if met_in_memory {
            node.disk.incarnations = IncarnationTable::default();
        }
        let before = node.disk.state_file.take();
        let is_restart = before.is_some();
        let was_clean = before.as_ref().is_none_or(|state| state.clean);
        let was_complete = before.as_ref().is_none_or(|state| state.is_complete || forgets);
        let mut state = before.unwrap_or_else(StateFile::initial);
        state.boot.0 += u16::from(state.boot.0 == 0 || !was_clean && !same_actor);
        state.clean = false;
        state.starts.record_start(nonce);
        let torn = !was_clean && std::mem::take(&mut node.disk.machine_restarted);
        let lost = if was_complete {
            torn.then_some(LossExtent::Tail)
        } else {
            Some(LossExtent::Anything)
        };
        let tail = lost.is_some();
        state.is_complete = !tail;
        node.disk.state_file = Some(state);
        node.disk.has_undetected_loss &= !tail;
        node.alive = true;
        self.replay(at);
        self.init_pending_sync(at, is_restart);
        self.trace(|world| {
            let node = &world.nodes[at];
            let (frames, own) = (node.disk.frames.len(), node.state_file().incarnation());
            format!("{} starts: {own:?} with {frames} frames, lost {tail}", node_name(at))
        });
        self.begin_recovery(at, lost);
        self.set_timer(at, HANDSHAKE_WAIT_MS, Timer::HandshakeTimeout);
        self.connect_all(at);
    }

    /// The random nonce of a start. The mutant uses a constant.
    fn draw_nonce(&mut self) -> u64 {
        let nonce = 1 + self.rng.below(u64::MAX);
        if self.is_mutant(Mutant::NoStartNonce) { 1 } else { nonce }
    }

    /// Replays the WAL by merging its records again (invariant 22).
    fn replay(&mut self, at: usize) {
        let frames = self.nodes[at].disk.frames.clone();
        for wal_record in &frames {
            if wal_record.is_deleted {
                self.replay_hint_deletion(at, wal_record);
                continue;
            }
            if wal_record.key == KEYS {
                let node = &self.nodes[at];
                let wall = node.wall(self.now);
                node.store.write(wal_record.vnode, wall, |keys| {
                    keys.raise_watermark(wal_record.watermark.clone())
                });
                continue;
            }
            if let Some(bytes) = &wal_record.bytes {
                self.merge_bytes(at, wal_record.vnode, bytes, &wal_record.watermark);
            }
            self.nodes[at].facts[wal_record.key].union(&wal_record.facts);
            self.collect_facts(at, wal_record.key, &wal_record.watermark);
        }
        self.nodes[at].store.suspect_forgotten();
        self.check_node(at);
        self.schedule_handoff(at);
        self.schedule_watermark_poll(at);
    }

    /// The process dies with all its in-flight work, and its clients get no reply.
    pub(super) fn die(&mut self, at: usize) {
        self.nodes[at].alive = false;
        self.nodes[at].paused = false;
        self.disconnect_clients(at);
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            let link = self.net.pair(at, peer).link;
            *self.net.open(at, peer) = false;
            self.schedule_in(LINK_TIMEOUT_MS, Event::LinkTimeout { from: at, to: peer, link });
        }
    }

    /// On a machine that stays up, the kernel closes a dead process's links.
    pub(super) fn close_links(&mut self, at: usize) {
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            self.notify_closed(at, peer);
        }
    }

    /// Whether `at` reports itself as quorum-eligible.
    fn is_eligible(&self, at: usize) -> bool {
        self.nodes[at].reachability(at).is_quorum_eligible() && !self.nodes[at].wal_unwritable
    }

    pub(super) fn broadcast_status(&mut self, at: usize) {
        let (is_eligible, full) = (self.is_eligible(at), self.is_hints_full(at));
        self.trace(|_| {
            format!("{} reports eligible: {is_eligible}, hints full: {full}", node_name(at))
        });
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            let status = self.status_for(at, peer, is_eligible);
            self.send(at, peer, status);
        }
    }

    /// The initial handshakes have completed or timed out.
    pub(super) fn finish_handshakes(&mut self, at: usize) {
        if !self.nodes[at].pending_sync.are_handshakes_done() {
            self.update_pending_sync(at, PendingSync::on_handshakes_done);
            self.on_peer_left(at);
        }
    }

    /// Tries to connect to a lost peer. If its machine is up but the process is not, the connection
    /// is refused at once.
    pub(super) fn probe_refused(&mut self, at: usize, peer: usize) {
        let gone = !self.nodes[peer].alive && !self.nodes[peer].disk.machine_restarted;
        if gone && !self.net.is_cut(at, peer) {
            self.trace(|_| {
                format!("{} is refused at {}'s address", node_name(at), node_name(peer))
            });
            self.nodes[at].peers[peer].met = true;
            self.update_peer_state(at, peer, PeerStateMachine::on_refused);
            self.finish_handshakes_if_all_met(at);
        }
    }

    fn finish_handshakes_if_all_met(&mut self, at: usize) {
        let node = &self.nodes[at];
        if (0..node.peers.len()).all(|peer| peer == at || node.peers[peer].met) {
            self.finish_handshakes(at);
        }
    }

    // ---- links --------------------------------------------------------------------------------

    pub(super) fn connect_all(&mut self, at: usize) {
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            self.schedule_connect(at, peer);
        }
    }

    pub(super) fn schedule_connect(&mut self, a: usize, b: usize) {
        if !std::mem::replace(&mut self.net.pair(a, b).is_connecting, true) {
            let after = self.rng.between(1, 15);
            self.schedule_in(after, Event::Connect { a, b });
        }
    }

    pub(super) fn connect(&mut self, a: usize, b: usize) {
        self.net.pair(a, b).is_connecting = false;
        let ready = |node: usize| self.nodes[node].alive && !self.nodes[node].paused;
        if !ready(a) || !ready(b) || self.net.is_cut(a, b) {
            return;
        }
        let pair = self.net.pair(a, b);
        if pair.open != [false, false] {
            return;
        }
        pair.link += 1;
        pair.open = [true, true];
        let link = pair.link;
        for (from, to) in [(a, b), (b, a)] {
            let delay = self.delay();
            let up = self.now + delay;
            self.net.direction(from, to).busy_until = up;
            let handshake = self.handshake(from, to);
            self.schedule_at(up, Event::LinkUp { node: to, peer: from, link, handshake });
        }
    }

    /// A frame's network delay.
    pub(super) fn delay(&mut self) -> u64 {
        let usual = self.rng.between(1, self.plan.delay_ms);
        if self.rng.below(16) == 0 { usual * 10 } else { usual }
    }

    /// The link is up, from the point of view of `at`.
    pub(super) fn on_link_up(&mut self, at: usize, peer: usize, link: u32, handshake: Handshake) {
        if self.net.pair(at, peer).link != link || !*self.net.open(at, peer) {
            return;
        }
        if let Some(met) = handshake.incarnations.get(self.nodes[at].id) {
            self.check_own_incarnation(at, *met);
        }
        if self.nodes[at].peers[peer].announced_start != self.nodes[at].state_file().starts.last() {
            // The handshake was sent by an incarnation that has ended.
            *self.net.open(at, peer) = false;
            return self.notify_closed(at, peer);
        }
        let announced_lossy = self.nodes[at].peers[peer].announced_lossy;
        if self.nodes[at].wal_unwritable && !announced_lossy {
            // The peer must first learn that this node stores nothing.
            *self.net.open(at, peer) = false;
            return self.notify_closed(at, peer);
        }
        let known = &mut self.nodes[at].peers[peer];
        known.handshake = Some((handshake.incarnation, handshake.incarnations.clone()));
        known.link = Some(link);
        self.trace(|_| format!("{} has a link to {}", node_name(at), node_name(peer)));
        let incarnation =
            u64::from(handshake.incarnation.start) << 16 | u64::from(handshake.incarnation.boot.0);
        let lossy = handshake.may_have_lost_data && !self.is_mutant(Mutant::LossyPeerEligible);
        // The previous process may have sent other nodes writes that this node never got.
        let is_replaced =
            self.nodes[at].peers[peer].state.replaces_awaited_process(incarnation, lossy);
        if is_replaced && !self.is_mutant(Mutant::QuickRestart) {
            self.update_peer_state(at, peer, PeerStateMachine::on_refused);
        }
        self.update_peer_state(at, peer, |peer, now| peer.on_link_up(incarnation, lossy, now));
        if is_replaced && self.nodes[at].peers[peer].failover.can_take_over() {
            self.check_successor_caught_up(at, peer);
        }
        self.begin_stream(at, peer, &handshake);
        self.check_recovered(at);
        let status = self.status_for(at, peer, self.is_eligible(at));
        self.send(at, peer, status);
        self.nodes[at].progress.on_link_up(id_of(peer));
        self.send_watermarks(at, peer);
    }

    /// A peer remembers this node as incarnation `met`. If the disk does not know that one, a new
    /// incarnation begins and all links restart.
    fn check_own_incarnation(&mut self, at: usize, met: Incarnation) {
        let state = self.nodes[at].state_file();
        if self.is_mutant(Mutant::NoNewBoot) || state.starts.recognizes(state.boot, &met) {
            return;
        }
        let mut state = state.clone();
        state.boot = Boot(state.boot.0.max(met.boot.0) + 1);
        state.is_complete = false;
        (state.absent_at_sync, state.abandoned) = Default::default();
        let nonce = self.draw_nonce();
        state.starts.restart_after(&met, nonce);
        self.nodes[at].disk.state_file = Some(state);
        self.nodes[at].disk.has_undetected_loss = false;
        self.trace(|world| {
            let own = world.nodes[at].state_file().incarnation();
            format!("{} learns of an incarnation that it lost: {own:?}", node_name(at))
        });
        self.begin_recovery(at, Some(LossExtent::Anything));
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            if let Some(link) = self.nodes[at].peers[peer].link {
                self.lose_link(at, peer, link);
            }
        }
    }

    /// The peer's first message shows that it accepted what this node knew of it, so its
    /// incarnation is recorded.
    fn record_incarnation(&mut self, at: usize, peer: usize) {
        if let Some((incarnation, incarnations)) = self.nodes[at].peers[peer].handshake.take() {
            self.on_peer_present(at, peer, &incarnations);
            let node = &mut self.nodes[at];
            node.disk.incarnations.record(NodeId(peer as u16 + 1), incarnation);
            node.disk.incarnations.merge_indirect(node.id, &incarnations);
            self.update_pending_sync(at, PendingSync::on_peer_met);
        }
    }

    pub(super) fn on_link_timeout(&mut self, from: usize, to: usize, link: u32) {
        let silent = self.net.direction(from, to).cut
            || !*self.net.open(from, to)
            || self.nodes[from].paused;
        if silent {
            self.schedule_in(0, Event::LinkLost { node: to, peer: from, link });
        }
    }

    /// `at`'s end of the link is closed.
    pub(super) fn lose_link(&mut self, at: usize, peer: usize, link: u32) {
        if self.net.pair(at, peer).link != link || !*self.net.open(at, peer) {
            return;
        }
        *self.net.open(at, peer) = false;
        self.notify_closed(at, peer);
        if self.nodes[at].alive {
            self.trace(|_| format!("{} lost its link to {}", node_name(at), node_name(peer)));
            self.link_down(at, peer);
        }
    }

    /// The other end learns that the end of `at` is closed, possibly before it has read all frames.
    fn notify_closed(&mut self, at: usize, peer: usize) {
        let link = self.net.pair(at, peer).link;
        if *self.net.open(peer, at) {
            if !self.net.direction(at, peer).cut {
                let delay = self.delay();
                let orderly = self.rng.percent(50);
                let busy = self.net.direction(at, peer).busy_until;
                let when = if orderly { busy.max(self.now + delay) } else { self.now + delay };
                self.schedule_at(when, Event::LinkLost { node: peer, peer: at, link });
            }
        } else {
            self.schedule_connect(at, peer);
        }
    }

    fn link_down(&mut self, at: usize, peer: usize) {
        self.end_stream(at, peer);
        self.end_exchanges(at, peer);
        self.set_timer(at, ABSENCE_TIMEOUT_MS, Timer::AbsenceTimeout);
        self.update_peer_state(at, peer, PeerStateMachine::on_link_lost);
        let timeout_ms = self.plan.tuning.reconnect_timeout_ms;
        self.set_timer(at, timeout_ms, Timer::PeerTick { peer });
        let probe_after = self.rng.between(5, 60);
        self.set_timer(at, probe_after, Timer::ProbeRefused { peer });
        self.stream_lost(at, peer);
        self.operations_lost(at, peer);
        self.nodes[at].peers[peer].must_step_down = false;
        self.on_stepped_down(at, peer);
        (0..self.plan.nodes).filter(|&lost| lost != at).for_each(|lost| {
            self.on_follower_done(at, peer, lost);
        });
        self.nodes[at].handoff.on_link_lost(NodeId(peer as u16 + 1), MonotonicMs(self.now));
    }

    /// Puts a frame on the link to `peer`.
    pub(super) fn transmit(&mut self, at: usize, peer: usize, frame: Frame) {
        let Some(link) = self.nodes[at].peers[peer].link else { return };
        let delay = self.delay();
        // Exchange entries are not resent but read again, because the sender's watermark is valid
        // only on that link.
        if let Frame::Rep(key_record) | Frame::Put { record: key_record, .. } = &frame
            && self.rng.percent(self.plan.stale_percent)
            && key_record.watermark.is_none()
        {
            let after = self.rng.between(20, 900);
            let key_record = key_record.clone();
            self.schedule_in(after, Event::Stale { to: peer, record: key_record });
        }
        let now = self.now;
        let direction = self.net.direction(at, peer);
        direction.frames.push_back((link, frame));
        if direction.cut {
            direction.delayed += 1;
        } else {
            direction.busy_until = direction.busy_until.max(now + delay);
            let when = direction.busy_until;
            self.schedule_at(when, Event::Deliver { from: at, to: peer });
        }
    }

    /// The next frame in one direction arrives, if its link is still up.
    pub(super) fn arrive(&mut self, from: usize, to: usize) {
        let direction = self.net.direction(from, to);
        if direction.cut {
            direction.delayed += 1;
            return;
        }
        let (link, frame) = direction.frames.pop_front().expect("a frame is in flight");
        if self.net.pair(from, to).link == link && *self.net.open(to, from) {
            self.on_frame(to, from, link, frame);
        }
    }

    // ---- peer messages ------------------------------------------------------------------------

    fn on_frame(&mut self, at: usize, peer: usize, link: u32, frame: Frame) {
        self.record_incarnation(at, peer);
        if matches!(
            frame,
            Frame::Resume { .. } | Frame::CaughtUp { .. } | Frame::GapRepaired { .. }
        ) {
            self.trace(|_| {
                format!("{} receives {frame:?} from {}", node_name(at), node_name(peer))
            });
        }
        match frame {
            Frame::Rep(key_record) => {
                self.nodes[at].peers[peer].received += 1;
                self.check_fenced(at, peer, key_record.vnode);
                if !self.begin_background_merge(at, peer, &key_record) {
                    self.accept(at, &key_record);
                }
                self.acknowledge(at, peer);
            }
            Frame::Resume { after, gap } => {
                let known = &mut self.nodes[at].peers[peer];
                (known.received, known.is_caught_up) = (after, false);
                let missing = known.incoming.on_resume(after, gap);
                let run = known.incoming.resume_position().0;
                if gap && run == self.nodes[peer].run_id() {
                    let sent = &mut self.nodes[peer].peers[at];
                    sent.exchange_upto = sent.exchange_upto.max(after);
                }
                if missing {
                    self.stream_has_gap(at, peer, after);
                }
            }
            Frame::CaughtUp { upto } => {
                let received = self.nodes[at].peers[peer].received;
                self.history.expect(received == upto, || {
                    let (at, peer) = (node_name(at), node_name(peer));
                    format!("{at} has counted {received} changes of {peer}, which has sent {upto}")
                });
                self.acknowledge(at, peer);
                self.nodes[at].peers[peer].is_caught_up = true;
                self.update_pending_sync(at, |sync, out| sync.on_caught_up(id_of(peer), out));
            }
            Frame::GapRepaired { after } => self.on_gap_repaired(at, peer, after),
            Frame::RepAck { upto, except } => self.on_stream_ack(at, peer, upto, &except),
            Frame::Forward { id, request, reason } => {
                let reply_to = ReplyTo::SimPeer { peer, link, id };
                if !self.queue_during_handover(at, request, reason, reply_to) {
                    self.serve_peer(at, request, reason, reply_to);
                }
            }
            Frame::ForwardReply { id, outcome } => self.on_forward_reply(at, id, outcome),
            Frame::Check { id, key, digest, fetch_full } => {
                self.answer_check(at, peer, id, key, digest, fetch_full);
            }
            Frame::CheckReply { id, verdict } => self.on_check_reply(at, peer, id, verdict),
            Frame::Put { id, record: key_record } => {
                self.accept_out_of_band(at, &key_record);
                if id != 0 {
                    let ok = self.is_eligible(at);
                    self.send(at, peer, Frame::PutAck { id, ok });
                }
            }
            Frame::PutAck { id, ok } => {
                if let Some((vnode, sent)) = self.nodes[at].shipped.remove(&id) {
                    self.nodes[at].pending_sync.on_confirmed(vnode, id_of(peer), sent);
                } else if !self.on_hint_ack(at, id, ok) {
                    self.on_put_ack(at, peer, id, ok);
                }
            }
            Frame::Progress(report) => {
                self.nodes[at].progress.on_report(id_of(peer), &report);
                self.schedule_watermark_poll(at);
            }
            Frame::Watermarks(word) => self.on_watermarks(at, peer, &word),
            Frame::Exchange { vnode, message } => {
                self.on_exchange_message(at, peer, vnode, &message)
            }
            Frame::SteppedDown => self.on_stepped_down(at, peer),
            Frame::DeathVote { lost, vote } => self.on_death_vote(at, peer, lost, vote),
            Frame::Status { is_eligible, hints_full, step_down } => {
                self.nodes[at].routes.set_hints_full(peer as MemberIndex, hints_full);
                self.nodes[at].peers[peer].must_step_down |= step_down;
                self.update_peer_state(at, peer, |peer, now| peer.on_status(is_eligible, now));
                self.nodes[at].peers[peer].met = true;
                self.finish_handshakes_if_all_met(at);
                self.exchange_next(at, peer);
            }
        }
    }

    /// Acknowledges the received writes, which are in the WAL. Dropped writes are acknowledged only
    /// to peers that know that they are dropped.
    fn acknowledge(&mut self, at: usize, peer: usize) {
        let ignoring = self.nodes[at].wal_unwritable;
        let known = &mut self.nodes[at].peers[peer];
        let upto = known.received;
        let except = known.incoming.pending_up_to(upto);
        if ignoring {
            if known.announced_lossy {
                self.send(at, peer, Frame::RepAck { upto, except });
            }
            return;
        }
        known.incoming.on_logged(upto);
        self.send_ack(at, peer, upto, except);
    }

    fn send_ack(&mut self, at: usize, peer: usize, upto: u64, except: PendingSeqs) {
        self.check_acknowledged(at, peer, upto, &except);
        self.send(at, peer, Frame::RepAck { upto, except });
    }

    /// Randomly starts a background merge of a received write, and returns whether it did.
    fn begin_background_merge(&mut self, at: usize, peer: usize, key_record: &KeyRecord) -> bool {
        let (is_caught_up, percent) =
            (self.nodes[at].peers[peer].is_caught_up, self.plan.background_merge_percent);
        if percent == 0
            || !is_caught_up
            || self.nodes[at].wal_unwritable
            || !self.rng.percent(percent)
        {
            return false;
        }
        let known = &mut self.nodes[at].peers[peer];
        let number = known.received;
        let apart = known.incoming.defer(number);
        known.incoming.begin_merge();
        known.background_merges.push((apart, key_record.clone()));
        self.history.counts.background_merges += 1;
        self.trace(|_| {
            format!(
                "{} starts a background merge of write {number} from {}",
                node_name(at),
                node_name(peer)
            )
        });
        let after = self.rng.between(1, 200);
        self.set_timer(at, after, Timer::BackgroundMerge { peer, apart });
        true
    }

    /// Finishes a background merge, even if its link is gone.
    pub(super) fn finish_background_merge(
        &mut self,
        at: usize,
        peer: usize,
        ended: BackgroundMerge,
    ) {
        let apart = &mut self.nodes[at].peers[peer].background_merges;
        let Some(nth) = apart.iter().position(|(other, _)| *other == ended) else { return };
        let (_, key_record) = apart.remove(nth);
        self.trace(|_| format!("{} merges {ended:?} from {}", node_name(at), node_name(peer)));
        self.accept_out_of_band(at, &key_record);
        let is_held = !self.nodes[at].wal_unwritable;
        let sends_ack = self.nodes[at].peers[peer].incoming.end_merge(ended, is_held);
        if sends_ack {
            let (upto, except) = self.nodes[at].peers[peer].incoming.ack();
            self.send_ack(at, peer, upto, except);
        } else if let Some(link) = self.nodes[at].peers[peer].link.filter(|_| !is_held) {
            self.lose_link(at, peer, link);
        }
    }

    /// Syncs the WAL, which makes recovered data durable.
    pub(super) fn sync(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        node.disk.sync();
        node.sync_scheduled = false;
        if let Some(state) = &mut node.disk.state_file {
            state.is_complete |= node.pending_sync.recovery().is_complete() && !node.wal_unwritable;
        }
        self.record_absent_at_sync(at);
        if self.is_mutant(Mutant::TimedCollection) {
            self.collect_tombstones(at);
        }
    }

    /// Mutant only: drops tombstones regardless of which replicas have seen them.
    fn collect_tombstones(&mut self, at: usize) {
        for (name, vnode) in &self.placement.keys {
            let node = &mut self.nodes[at];
            let (wall, actor) = (node.wall(self.now), node.actor());
            node.store.write(*vnode, wall, |keys| {
                if keys.read().entry(name).is_some_and(|entry| entry.is_tombstone()) {
                    let state = keys.read().state_digest(name);
                    keys.drop_handed_off(name, state, actor);
                }
            });
        }
    }

    pub(super) fn schedule_wal_sync(&mut self, at: usize) {
        if !std::mem::replace(&mut self.nodes[at].sync_scheduled, true) {
            self.set_timer(at, SYNC_MS, Timer::Sync);
        }
    }

    // ---- storage ------------------------------------------------------------------------------

    /// Merges a peer's write, unless the WAL is unwritable.
    pub(super) fn accept(&mut self, at: usize, key_record: &KeyRecord) {
        if !self.nodes[at].wal_unwritable {
            self.merge(at, key_record);
        }
    }

    /// The same for a record from outside the stream. Its author may no longer exist to replicate
    /// it.
    fn accept_out_of_band(&mut self, at: usize, key_record: &KeyRecord) {
        let before = self.state_digest(at, key_record.key);
        self.accept(at, key_record);
        let node = &self.nodes[at];
        let is_news =
            self.state_digest(at, key_record.key) != before && !key_record.bytes.is_empty();
        if !is_news || !self.is_replica(key_record.vnode, at) {
            return;
        }
        let (own, met, watermark) =
            (node.actor(), &node.disk.incarnations, node.store.watermark(key_record.vnode));
        let (_, record) = record::decode(&key_record.bytes).expect("what was encoded decodes");
        if record.has_write_by(&watermark, |actor| actor != own && met.has_ended(actor)) {
            self.update_pending_sync(at, |sync, out| sync.on_orphan_writes(key_record.vnode, out));
        }
    }

    /// Merges a record and logs it.
    pub(super) fn merge(&mut self, at: usize, key_record: &KeyRecord) {
        let KeyRecord { vnode, key, ref bytes, ref watermark, .. } = *key_record;
        if bytes.is_empty() {
            return;
        }
        let (before, facts) = (self.state_digest(at, key), &self.conveyed_facts(key_record));
        self.merge_bytes(at, vnode, bytes, watermark);
        let changed = self.state_digest(at, key) != before;
        let known = &mut self.nodes[at].facts[key];
        let has_new_facts = !known.covers(facts);
        known.union(facts);
        if changed || has_new_facts {
            self.trace(|world| {
                let known = world.nodes[at].facts[key];
                let [key_record, alive] = [facts.seen, known.values_alive()]
                    .map(|set| iter_writes(set).collect::<Vec<_>>());
                format!("{} receives {key_record:?} on key {key}; live: {alive:?}", node_name(at))
            });
            let bytes = changed.then(|| bytes.clone());
            self.log(
                at,
                WalRecord {
                    vnode,
                    key,
                    bytes,
                    facts: *facts,
                    is_deleted: false,
                    watermark: watermark.clone(),
                },
            );
            self.collect_facts(at, key, watermark);
            self.schedule_watermark_poll(at);
            if !self.is_replica(vnode, at) {
                self.schedule_handoff(at);
            }
            self.check_key(at, key);
        }
    }

    fn merge_bytes(&mut self, at: usize, vnode: VnodeId, bytes: &[u8], watermark: &Watermark) {
        let (key, record) = record::decode(bytes).expect("what was encoded decodes");
        let record = self.mutate_record(record);
        let node = &self.nodes[at];
        let wall = node.wall(self.now);
        let merge =
            |keys: &mut VnodeWrite<'_>| keys.merge_with_watermark(key, &record, bytes, watermark);
        assert_ne!(node.store.write(vnode, wall, merge), MergeOutcome::Cold);
    }

    /// Appends to the WAL, which is written before any output is sent.
    pub(super) fn log(&mut self, at: usize, wal_record: WalRecord) {
        self.nodes[at].disk.append(wal_record);
        if self.is_mutant(Mutant::AckBeforeLog) {
            let after = self.rng.between(5, 40);
            self.set_timer(at, after, Timer::WriteOut);
        } else {
            self.nodes[at].disk.write_out();
        }
        self.schedule_wal_sync(at);
    }

    /// The whole entry of `at` for `key`, encoded for sending.
    pub(super) fn full_record(&self, at: usize, key: usize) -> KeyRecord {
        let (name, vnode) = &self.placement.keys[key];
        let node = &self.nodes[at];
        let mut out = bytes::BytesMut::new();
        node.store.read(*vnode, node.wall(self.now), |keys| keys.record(name, &mut out));
        let bytes: Rc<[u8]> = Rc::from(&out[..]);
        KeyRecord { vnode: *vnode, key, bytes, facts: node.facts[key], watermark: Watermark::NONE }
    }
}
