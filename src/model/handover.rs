//! Simulated coordinator handover and failover.
//!
//! It mirrors the real driver (`node/cluster/handover.rs`, `node/request/handover_queue.rs`). A
//! simulated node's actions take no time, so a node that is asked to step down does so at once.

use crate::base::id::{MemberIndex, VnodeId};
use crate::base::time::MonotonicMs;
use crate::coordinator::admission::ForwardReason;
use crate::coordinator::handover::DeathVote;
use crate::coordinator::reachability::Reachability;
use crate::membership::peer_state::PeerStatus;

use super::coordinate::{id_of, index_of};
use super::frame::Frame;
use super::mutants::Mutant;
use super::node::{Follower, ReplyTo};
use super::oracle::iter_writes;
use super::plan::KEYS;
use super::run::{Simulation, node_name};

/// A forwarded request that waits until its node coordinates.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueuedRequest {
    request: usize,
    reason: ForwardReason,
    reply_to: ReplyTo,
}

impl Simulation {
    /// The eligibility of `at` has changed.
    pub(super) fn begin_handover(&mut self, at: usize, is_eligible: bool) {
        let is_mutated = self.is_mutant(Mutant::NoHandover);
        let (now, node) = (MonotonicMs(self.now), &mut self.nodes[at]);
        let others: Vec<usize> = (0..node.peers.len())
            .filter(|&peer| {
                peer != at && is_eligible && node.reachability(peer).is_quorum_eligible()
            })
            .collect();
        for &peer in &others {
            node.peers[peer].eligible_on_link = node.peers[peer].link;
        }
        let others = others.into_iter().filter(|_| !is_mutated).map(|peer| peer as MemberIndex);
        node.handover.begin(others, now);
        self.history.counts.handovers += u64::from(self.nodes[at].handover.is_pending());
    }

    /// A node that coordinates a key after becoming eligible is its only coordinator among the
    /// nodes that it is connected to.
    pub(super) fn check_single_coordinator(&mut self, at: usize, vnode: VnodeId) {
        let coordinates = |node: usize| {
            let routes = &self.nodes[node].routes;
            routes.route(vnode).coordinator == Some(node as MemberIndex)
        };
        // Other nodes learn a little later that a clock is correct again.
        let may_differ = self.nodes.iter().any(|node| {
            node.skew != 0 || node.routes.reachabilities(vnode).contains(&Reachability::LastResort)
        });
        let together = self.nodes[at].routes.is_together();
        let other = (0..self.plan.nodes).find(|&other| {
            let (here, there) = (&self.nodes[at].peers[other], &self.nodes[other].peers[at]);
            other != at
                && here.link.is_some()
                && here.eligible_on_link == here.link
                && there.link == here.link
                && self.nodes[other].alive
                && self.nodes[other].routes.is_together() == together
                && coordinates(other)
        });
        let other = other.filter(|_| !may_differ && coordinates(at));
        self.history.expect(other.is_none(), || {
            let other = other.unwrap_or_default();
            let view_of = |node: usize| {
                let routes = &self.nodes[node].routes;
                format!(
                    "{} {:?} of {:?}",
                    node_name(node),
                    routes.reachabilities(vnode),
                    routes.replicas(vnode)
                )
            };
            format!("both coordinate vnode {}: {}, {}", vnode.0, view_of(at), view_of(other))
        });
    }

    /// `at` has declared `lost` dead. No successor may take over before the other nodes have too.
    pub(super) fn begin_failover(&mut self, at: usize, lost: usize) {
        let is_asked =
            |node: &usize| ![at, lost].contains(node) && self.nodes[at].peers[*node].link.is_some();
        let others: Vec<usize> = (0..self.plan.nodes).filter(is_asked).collect();
        let followers = others.iter().map(|&node| Follower {
            node,
            asked_on: self.nodes[at].peers[node].link,
            followed_on: self.nodes[node].peers[lost].link,
        });
        let (followers, now) = (followers.collect(), MonotonicMs(self.now));
        let is_mutated = self.is_mutant(Mutant::NoFencing);
        let skips_catch_up = self.is_mutant(Mutant::NoCatchUp);
        let known = &mut self.nodes[at].peers[lost];
        known.followers = followers;
        known.reachable_from.clear();
        let others = others.into_iter().filter(|_| !is_mutated).map(|node| node as MemberIndex);
        known.failover.begin(others, now);
        if skips_catch_up {
            known.failover.on_caught_up();
        }
    }

    /// Handles a peer's vote on a failed node.
    pub(super) fn on_death_vote(&mut self, at: usize, peer: usize, lost: usize, vote: DeathVote) {
        if vote == DeathVote::Alive {
            let known = &mut self.nodes[at].peers[lost];
            known.followers.retain(|other| other.node != peer);
            known.reachable_from.insert(peer);
        } else {
            let [gone, third] = [lost, peer].map(id_of);
            self.update_pending_sync(at, |sync, out| sync.on_fenced_by(gone, third, out));
            let (is_mutated, now) = (self.is_mutant(Mutant::NoCatchUp), MonotonicMs(self.now));
            let known = &mut self.nodes[at].peers[lost];
            known.reachable_from.remove(&peer);
            known.failover.on_declared_dead(peer as MemberIndex, vote != DeathVote::Dead, now);
            if is_mutated {
                known.failover.on_caught_up();
            }
        }
        if vote != DeathVote::Dead {
            self.on_follower_done(at, peer, lost);
        } else {
            self.update_peer_state(at, lost, |lost, now| {
                lost.on_declared_dead_elsewhere(false, now)
            });
            let vote = match self.nodes[at].peers[lost].state.status() {
                PeerStatus::Down => DeathVote::DeadAck,
                _ => DeathVote::Alive,
            };
            self.send(at, peer, Frame::DeathVote { lost, vote });
        }
    }

    /// `peer` has fenced `lost`, or will not confirm that.
    pub(super) fn on_follower_done(&mut self, at: usize, peer: usize, lost: usize) {
        let failover = &mut self.nodes[at].peers[lost].failover;
        let was_open = failover.can_take_over();
        failover.stop_waiting_for(peer as MemberIndex);
        if !was_open && failover.can_take_over() {
            self.check_successor_caught_up(at, lost);
        }
        self.poll_catch_up(at, lost);
        self.update_reachability(at, lost);
    }

    /// A successor may replace `lost` once `at` has caught up on its last writes from the other
    /// nodes.
    pub(super) fn poll_catch_up(&mut self, at: usize, lost: usize) {
        let node = &mut self.nodes[at];
        let known = &mut node.peers[lost];
        let status = known.state.status();
        if known.failover.is_catching_up()
            && !node.pending_sync.may_lack_writes_of(id_of(lost), status == PeerStatus::Returning)
        {
            known.failover.on_caught_up();
            self.check_successor_caught_up(at, lost);
        }
    }

    /// An exchange may have finished, which can complete failovers.
    pub(super) fn poll_failovers(&mut self, at: usize) {
        for lost in (0..self.plan.nodes).filter(|&lost| lost != at) {
            if self.nodes[at].peers[lost].failover.is_catching_up() {
                self.poll_catch_up(at, lost);
                self.update_reachability(at, lost);
            }
        }
    }

    /// `at` reflects every write acknowledged by `lost` that the other replicas reflect, including
    /// removals.
    pub(super) fn check_successor_caught_up(&mut self, at: usize, lost: usize) {
        let node = &self.nodes[at];
        // While a peer can still reach the node, its current writes arrive through that peer.
        if self.plan.quorum.w == 1 || !node.peers[lost].reachable_from.is_empty() {
            return;
        }
        let is_source = |&other: &usize| {
            let (there, here) = (&self.nodes[other], &node.peers[other]);
            here.link.is_some()
                && there.peers[at].link == here.link
                && there.peers[lost].link.is_none()
        };
        let others: Vec<usize> = (0..self.plan.nodes)
            .filter(|other| ![at, lost].contains(other))
            .filter(is_source)
            .collect();
        let lacks = (0..KEYS).find_map(|key| {
            let replicas = &self.placement.replicas[self.placement.keys[key].1.index()];
            let (history, here) = (&self.history.histories[key], &node.facts[key]);
            let is_lacked = |other: usize, write: usize| {
                let (there, known) = (&self.nodes[other].facts[key], &history.writes[write]);
                // Writes on fallback replicas or lost disks arrive by other paths.
                let is_sure = known.promised && known.on_replicas && known.losses == 0;
                let is_its = is_sure && index_of(known.dot.actor.node()) == lost;
                is_its
                    && (there.values_alive() & 1 << write
                        | known.effects.values_removed & here.values_alive())
                        != 0
            };
            let is_shared = [at, lost].iter().all(|node| replicas.contains(node));
            let mut others = others.iter().filter(|other| is_shared && replicas.contains(other));
            others.find_map(|&other| {
                let unseen = self.nodes[other].facts[key].seen & !here.seen;
                iter_writes(unseen)
                    .find(|&write| is_lacked(other, write))
                    .map(|write| (key, write, other))
            })
        });
        self.history.expect(lacks.is_none(), || {
            let (key, write, other) = lacks.unwrap_or_default();
            let (at, lost, other) = (node_name(at), node_name(lost), node_name(other));
            format!(
                "{at} replaces {lost} without its write {write} of key {key}, which {other} \
                 stores"
            )
        });
    }

    /// `at` accepts a write that `from` coordinated, so no node that asked `at` to fence `from` may
    /// have replaced it.
    pub(super) fn check_fenced(&mut self, at: usize, from: usize, vnode: VnodeId) {
        let followed_on = self.nodes[at].peers[from].link;
        let replaces = |other: &usize| {
            let node = &self.nodes[*other];
            let asked_on = node.peers[at].link;
            let is_asked = Follower { node: at, asked_on, followed_on };
            node.alive
                && asked_on.is_some()
                && self.nodes[at].peers[*other].link == asked_on
                && node.peers[from].followers.contains(&is_asked)
                && node.reachability(from) == Reachability::Down
                && node.routes.route(vnode).coordinator == Some(*other as MemberIndex)
        };
        let others = (0..self.plan.nodes).filter(|other| ![at, from].contains(other));
        let other = others.into_iter().find(replaces);
        self.history.expect(other.is_none(), || {
            let (at, from, other) =
                (node_name(at), node_name(from), node_name(other.unwrap_or_default()));
            format!("{at} accepts a write of {from}, which {other} has replaced")
        });
    }

    /// The status message of `at` for a peer.
    pub(super) fn status_for(&self, at: usize, peer: usize, is_eligible: bool) -> Frame {
        let (hints_full, node) = (self.is_hints_full(at), &self.nodes[at]);
        let step_down = node.handover.is_waiting_for(peer as MemberIndex);
        Frame::Status { is_eligible, hints_full, step_down }
    }

    /// Queues a forwarded request while `at` is in a handover. Returns whether it was queued.
    pub(super) fn queue_during_handover(
        &mut self,
        at: usize,
        request: usize,
        reason: ForwardReason,
        reply_to: ReplyTo,
    ) -> bool {
        let node = &mut self.nodes[at];
        let waits = node.handover.is_pending() && reason != ForwardReason::AsFallback;
        if waits {
            node.queued.push(QueuedRequest { request, reason, reply_to });
        }
        waits
    }

    /// Confirms to a waiting peer that `at` has stepped down, once it has.
    pub(super) fn step_down_if_due(&mut self, at: usize, peer: usize) {
        let node = &mut self.nodes[at];
        if node.reachability(peer).is_quorum_eligible()
            && std::mem::take(&mut node.peers[peer].must_step_down)
        {
            self.trace(|_| format!("{} steps down for {}", node_name(at), node_name(peer)));
            self.send(at, peer, Frame::SteppedDown);
        }
    }

    /// A peer has stepped down or disconnected.
    pub(super) fn on_stepped_down(&mut self, at: usize, peer: usize) {
        let handover = &mut self.nodes[at].handover;
        let was_pending = handover.is_pending();
        handover.on_stepped_down(peer as MemberIndex);
        if was_pending && !handover.is_pending() {
            self.update_local_state(at);
            self.serve_queued(at);
        }
    }

    /// Routes and runs the queued requests.
    pub(super) fn serve_queued(&mut self, at: usize) {
        for QueuedRequest { request, reason, reply_to } in
            std::mem::take(&mut self.nodes[at].queued)
        {
            self.serve_peer(at, request, reason, reply_to);
        }
    }
}
