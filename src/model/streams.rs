//! Simulated replication streams and peer states, mirroring `node/replication/streams.rs` and
//! `node/cluster/members.rs`.
//!
//! Everything that a node sends to a peer goes through the real stream, in frames that carry only
//! an index of the simulated message. So the real state machine decides what is retained, resent,
//! skipped and dropped.

use bytes::BytesMut;

use crate::anti_entropy::pending_sync::CompletedExchange;
use crate::base::id::{MemberIndex, VnodeId};
use crate::base::time::MonotonicMs;
use crate::coordinator::handover::DeathVote;
use crate::coordinator::reachability::Reachability;
use crate::membership::peer_state::{PeerStateMachine, PeerStatus};
use crate::peer::frame::MessageBatch;
use crate::peer::message::Message;
use crate::peer::stream::SendBuffers;

use super::coordinate::id_of;
use super::frame::{Frame, Handshake};
use super::mutants::Mutant;
use super::run::{Event, Simulation, Timer, node_name};

/// Bytes resent at a time.
const ALLOWANCE: usize = 120;

/// The interval between two resends.
const PUMP_MS: u64 = 3;

impl Simulation {
    // ---- sending ------------------------------------------------------------------------------

    /// Sends a frame to `peer`, and returns its stream position if there is a link. Without one, a
    /// write goes to the backlog.
    pub(super) fn send(&mut self, at: usize, peer: usize, frame: Frame) -> Option<u64> {
        let known = &mut self.nodes[at].peers[peer];
        let linked = known.link.is_some();
        let is_change = matches!(frame, Frame::Rep(_));
        if !linked && !is_change {
            return None;
        }
        let mut bytes = BytesMut::new();
        let index = (known.sent_frames.len() as u64).to_le_bytes();
        match &frame {
            Frame::Rep(key_record) => {
                let record = [&index[..], &key_record.bytes[..]].concat();
                Message::Rep { vnode: key_record.vnode, record: &record }.encode(&mut bytes);
            }
            _ => Message::Put { id: 0, vnode: VnodeId(0), record: &index }.encode(&mut bytes),
        }
        known.sent_frames.push(frame);
        let upto = if known.stream.is_live() {
            known.stream.append_buffer(bytes.len()).extend_from_slice(&bytes);
            known.stream.commit_appended(u64::from(is_change))
        } else {
            known.stream.append_by_kind(&bytes, linked)
        };
        if is_change {
            known.changes.push((upto, known.sent_frames.len() - 1));
        }
        if linked {
            self.pump(at, peer);
        }
        linked.then_some(upto)
    }

    /// The link's writer: transmits what the stream yields.
    pub(super) fn pump(&mut self, at: usize, peer: usize) {
        loop {
            let known = &mut self.nodes[at].peers[peer];
            if known.link.is_none() {
                return;
            }
            let mut taken = SendBuffers::new();
            let flowing = known.stream.is_live();
            known.stream.take(ALLOWANCE, &mut taken);
            for chunk in &taken {
                for message in MessageBatch::from_frames(chunk, 0) {
                    let frame = self.frame_of(at, peer, &message);
                    self.transmit(at, peer, frame);
                }
            }
            if taken.is_empty() || !flowing {
                break;
            }
        }
        let known = &mut self.nodes[at].peers[peer];
        if !known.stream.is_live() && !std::mem::replace(&mut known.pumping, true) {
            self.set_timer(at, PUMP_MS, Timer::Pump { peer });
        }
    }

    /// The simulated frame that a stream message stands for.
    fn frame_of(&self, at: usize, peer: usize, message: &Message<'_>) -> Frame {
        match *message {
            Message::Rep { record, .. } | Message::Put { record, .. } => {
                let index = record[..8].try_into().expect("a place");
                self.nodes[at].peers[peer].sent_frames[u64::from_le_bytes(index) as usize].clone()
            }
            Message::Resume { after, gap } => Frame::Resume { after, gap },
            Message::CaughtUp { upto } => Frame::CaughtUp { upto },
            ref other => panic!("unexpected stream message {other:?}"),
        }
    }

    // ---- streams begin and end ----------------------------------------------------------------

    pub(super) fn handshake(&mut self, from: usize, to: usize) -> Handshake {
        let node = &mut self.nodes[from];
        let incarnation = node.state_file().incarnation();
        node.peers[to].announced_start = incarnation.start;
        let may_have_lost_data = node.wal_unwritable || !node.pending_sync.recovery().is_eligible();
        node.peers[to].announced_lossy = may_have_lost_data;
        let (known_run, received_upto) = node.peers[to].incoming.resume_position();
        Handshake {
            incarnation,
            incarnations: node.disk.incarnations.clone(),
            run: node.run_id(),
            known_run,
            received_upto,
            may_have_lost_data,
        }
    }

    /// A link to `peer` is up: resumes the stream on it.
    pub(super) fn begin_stream(&mut self, at: usize, peer: usize, handshake: &Handshake) {
        let skips = self.is_mutant(Mutant::StreamSkips);
        let node = &mut self.nodes[at];
        node.pending_sync.on_link_up(id_of(peer));
        let run = node.run_id();
        let known = &mut node.peers[peer];
        let known_run = known.incoming.resume_position().0;
        let met_before = known_run != 0;
        if known_run != handshake.run {
            known.checked = 0;
        }
        known.incoming.on_link_up(handshake.run);
        let held = (handshake.known_run == run).then_some(handshake.received_upto);
        let held = held.map(|held| (held + u64::from(skips)).min(known.stream.appended()));
        let begun = known.stream.resume(held, handshake.may_have_lost_data);
        let counts = &mut self.history.counts;
        counts.resumed += u64::from(!begun.gap && met_before);
        counts.resent += begun.changes;
        counts.gaps += u64::from(begun.gap && met_before);
        self.trace(|_| format!("{} {begun:?} to {}", node_name(at), node_name(peer)));
        self.pump(at, peer);
        self.poll_caught_up(at, peer);
    }

    /// The link to `peer` is gone: its stream is parked.
    pub(super) fn end_stream(&mut self, at: usize, peer: usize) {
        let known = &mut self.nodes[at].peers[peer];
        known.link = None;
        known.stream.on_link_down();
        let now = MonotonicMs(self.now);
        self.nodes[at].pending_sync.on_link_lost(id_of(peer), now);
    }

    /// Whether a read on `at` must consult other replicas too.
    pub(super) fn is_unsettled(&self, at: usize, vnode: VnodeId) -> bool {
        self.nodes[at].pending_sync.is_unsettled(vnode) && !self.is_mutant(Mutant::NotUnsettled)
    }

    /// `at` declares `peer` dead.
    fn declare_dead(&mut self, at: usize, peer: usize) {
        self.history.counts.declared_dead += 1;
        self.trace(|_| format!("{} declares {} dead", node_name(at), node_name(peer)));
        self.update_pending_sync(at, |sync, out| sync.on_declared_dead(id_of(peer), out));
        self.on_peer_left(at);
        for other in (0..self.plan.nodes).filter(|other| ![at, peer].contains(other)) {
            self.send(at, other, Frame::DeathVote { lost: peer, vote: DeathVote::Dead });
        }
    }

    /// Schedules the WAL sync after which departed peers are recorded as absent.
    pub(super) fn on_peer_left(&mut self, at: usize) {
        self.schedule_wal_sync(at);
        if self.is_mutant(Mutant::AbsentBeforeSync) {
            self.record_absent_at_sync(at);
        }
    }

    /// The vnodes that both nodes replicate.
    pub(super) fn shared_vnodes(&self, at: usize, peer: usize) -> Vec<VnodeId> {
        let replicas = (0..).map(VnodeId).zip(&self.placement.replicas);
        let shared = replicas.filter(|(_, all)| all.contains(&at) && all.contains(&peer));
        shared.map(|(vnode, _)| vnode).collect()
    }

    /// The stream of `peer` resumes after a gap.
    pub(super) fn stream_has_gap(&mut self, at: usize, peer: usize, after: u64) {
        self.nodes[at].pending_sync.on_gap(id_of(peer), after);
        if self.is_mutant(Mutant::NoExchange) || self.is_mutant(Mutant::NotUnsettled) {
            for vnode in self.shared_vnodes(at, peer) {
                let (peer, started_at) = (id_of(peer), self.nodes[at].pending_sync.seq());
                let compared = CompletedExchange {
                    vnode,
                    peer,
                    started_at,
                    is_full: false,
                    peer_was_eligible: false,
                };
                self.update_pending_sync(at, |sync, out| sync.on_exchange_done(&compared, out));
            }
        }
    }

    /// Whether both streams have caught up, so that an exchange is worthwhile.
    pub(super) fn can_exchange(&self, at: usize, peer: usize) -> bool {
        let (node, known) = (&self.nodes[at], &self.nodes[at].peers[peer]);
        known.link.is_some()
            && known.stream.is_caught_up()
            && node.pending_sync.can_exchange(id_of(peer))
    }

    /// A peer has caught up once it has the whole backlog and has repaired any gap.
    pub(super) fn poll_caught_up(&mut self, at: usize, peer: usize) {
        let known = &self.nodes[at].peers[peer];
        if known.link.is_some() && known.stream.is_caught_up() && !known.stream.has_gap() {
            self.update_peer_state(at, peer, PeerStateMachine::on_caught_up);
        }
    }

    pub(super) fn on_gap_repaired(&mut self, at: usize, peer: usize, after: u64) {
        self.nodes[at].peers[peer].stream.on_gap_repaired(after);
        self.poll_caught_up(at, peer);
    }

    /// `peer` acknowledges the stream up to `upto`. Returns the position up to which writes may
    /// have been skipped.
    pub(super) fn stream_acknowledged(&mut self, at: usize, peer: usize, upto: u64) -> u64 {
        let stream = &mut self.nodes[at].peers[peer].stream;
        let was_caught_up = stream.is_caught_up();
        let skipped = stream.acknowledge(upto);
        if stream.is_caught_up() && !was_caught_up {
            self.poll_caught_up(at, peer);
            self.exchange_next(at, peer);
        }
        if !self.nodes[at].peers[peer].stream.is_live() {
            self.pump(at, peer);
        }
        skipped
    }

    // ---- peer states --------------------------------------------------------------------------

    /// Feeds an event to a peer's state machine, and applies the consequences.
    pub(super) fn update_peer_state(
        &mut self,
        at: usize,
        peer: usize,
        event: impl FnOnce(&mut PeerStateMachine, MonotonicMs),
    ) {
        let now = MonotonicMs(self.now);
        let state = &mut self.nodes[at].peers[peer].state;
        let before = state.status();
        event(state, now);
        let (status, linked) = (state.status(), state.is_linked());
        if state.needs_failover(before) {
            self.begin_failover(at, peer);
        } else if before != PeerStatus::Up && status == PeerStatus::Up {
            self.nodes[at].peers[peer].failover.end();
        }
        let known = &mut self.nodes[at].peers[peer];
        if known.failover.on_tick(now) {
            known.followers.clear();
        }
        self.poll_catch_up(at, peer);
        self.update_reachability(at, peer);
        self.step_down_if_due(at, peer);
        if status == before {
            return;
        }
        self.trace(|_| format!("{} considers {} {status:?}", node_name(at), node_name(peer)));
        match (status, linked) {
            (PeerStatus::Down, true) => {
                let link = self.net.pair(at, peer).link;
                self.schedule_in(0, Event::LinkLost { node: at, peer, link });
            }
            (PeerStatus::Down, false) => self.declare_dead(at, peer),
            _ => self.exchange_next(at, peer),
        }
    }

    /// Updates the routing table with the peer's current state.
    pub(super) fn update_reachability(&mut self, at: usize, peer: usize) {
        let is_clock_skewed = self.is_clock_skewed(peer);
        let known = &self.nodes[at].peers[peer];
        let (status, linked) = (known.state.status(), known.state.is_linked());
        let reach =
            Reachability::of_peer(status, linked, is_clock_skewed, known.failover.can_take_over());
        self.nodes[at].routes.set_reachability(peer as MemberIndex, reach);
    }

    /// Updates the routing table with the node's own state.
    pub(super) fn update_local_state(&mut self, at: usize) {
        let is_current = self.nodes[at].pending_sync.is_quorum_eligible();
        if is_current != self.nodes[at].reachability(at).is_quorum_eligible() {
            self.begin_handover(at, is_current);
        }
        let (node, is_clock_skewed) = (&self.nodes[at], self.is_clock_skewed(at));
        let yields = is_clock_skewed || node.wal_unwritable || node.handover.is_pending();
        node.routes.set_reachability(at as MemberIndex, Reachability::of_self(is_current, yields));
        if !is_current {
            self.serve_queued(at);
        }
        self.check_recovered(at);
    }
}
