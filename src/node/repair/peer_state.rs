//! Quorum eligibility: feeds events from links, gossip and exchanges to the peer and pending-sync
//! state machines, and applies their effects.

use std::sync::Arc;

use crate::cluster::handshake::HandshakeInfo;
use kvorum_base::id::MemberIndex;
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::handover::DeathVote;
use kvorum_coordinator::reachability::Reachability;
use kvorum_membership::peer_state::{PeerStateMachine, PeerStatus};
use kvorum_peer::outbox::Outbox;
use kvorum_peer::state::DownReason;
use kvorum_runtime::error;

use super::RepairService;

impl RepairService {
    /// Feeds an event to one peer's state machine and applies the consequences.
    pub(crate) fn update_peer_state(
        &self,
        peer: MemberIndex,
        update: impl FnOnce(&mut PeerStateMachine, MonotonicMs),
    ) {
        let live_neighbours = self.cluster.live_neighbours(peer);
        let repaired = self.metrics.exchange_entries_received.value();
        let changed = self.cluster.update_peer_state(peer, repaired, update);
        if self.cluster.live_neighbours(peer) > live_neighbours
            && self.cluster.reclaim_for_region(&self.engine)
        {
            self.replication.broadcast_status(&self.engine);
        }
        let is_up = |peer| self.cluster.routes.reachability(peer) == Reachability::Up;
        // Another region may be writing too, like the other side of a partition.
        let is_in_touch = |peer| is_up(peer) && !self.cluster.routes.is_async(peer);
        self.engine.store.set_has_all_members(self.cluster.peers().all(is_in_touch));
        if self.cluster.take_step_back_request(peer) {
            self.executor.step_back(peer);
        }
        let Some((status, linked)) = changed else { return };
        match status {
            // Closing the link notifies everything that waits for the peer. It will be reconnected.
            PeerStatus::Down if linked => {
                if let Some(link) = self.replication.outbox(peer) {
                    link.close(DownReason::PeerDown);
                }
            }
            PeerStatus::Down => self.on_peer_dead(peer),
            PeerStatus::Up => self.exchanges.mailboxes.of(peer).wake(),
            _ => {}
        }
    }

    /// Handles a new link to `peer`.
    pub(crate) fn begin_stream(
        &self,
        peer: MemberIndex,
        handshake: &HandshakeInfo,
        link: &Arc<Outbox>,
    ) {
        self.pending_sync.update(|pending, _| pending.on_link_up(self.cluster.routes.node(peer)));
        self.hold_stream_after_gap(peer);
        self.replication.begin_stream(peer, handshake, link);
        // A verdict since the handshake has found no link to close, and only a new one revokes it.
        if self.cluster.has_declared_dead(peer) {
            link.close(DownReason::PeerDown);
        }
        self.resend_on_link(peer, handshake.is_lossy);
        self.cluster.unsettled.writers.on_change();
        self.replication.update_store_links(&self.engine);
        self.exchanges.start_exchanges_with(peer);
        self.check_caught_up(peer);
    }

    /// Handles the loss of the link to `peer`.
    pub(crate) fn end_stream(&self, peer: MemberIndex) {
        // First, because barriers wait for the peer only as long as it is linked.
        self.resend_after_loss(peer);
        // Before the stream forgets its unmerged writes, or a watermark could pass them in between.
        let now = self.cluster.monotonic_now();
        self.pending_sync
            .update(|pending, _| pending.on_link_lost(self.cluster.routes.node(peer), now));
        self.replication.end_stream(peer);
        self.replication.update_store_links(&self.engine);
        self.announce_repair_status();
    }

    /// Handles a `peer` that is declared dead and has no link any more.
    pub(crate) fn on_peer_dead(&self, peer: MemberIndex) {
        self.pending_sync
            .update(|pending, out| pending.on_declared_dead(self.cluster.routes.node(peer), out));
        for other in self.cluster.peers().filter(|&other| other != peer) {
            self.replication.send_lost_member_report(other, peer, DeathVote::Dead, &self.engine);
        }
        self.answer_death_queries(peer);
    }

    /// Tells the peers that asked that no more messages come from `lost`.
    pub(crate) fn answer_death_queries(&self, lost: MemberIndex) {
        for requester in self.cluster.take_death_queries(lost) {
            self.replication.send_lost_member_report(
                requester,
                lost,
                DeathVote::DeadAck,
                &self.engine,
            );
        }
    }

    /// Handles the resumption of the stream from `peer` after write `after`.
    pub(crate) fn on_stream_resumed(&self, peer: MemberIndex, after: u64, gap: bool) {
        // Under one lock, so that a position beyond the gap is never seen without the gap.
        self.pending_sync.update(|pending, _| {
            if self.replication.on_resume(peer, after, gap) {
                self.engine.store.revoke_absence_tickets();
                pending.on_gap(self.cluster.routes.node(peer), after);
            }
        });
    }

    /// Handles the end of the backlog of `peer`: all writes that it coordinated meanwhile are here,
    /// unless there was a gap.
    pub(crate) fn on_stream_caught_up(&self, peer: MemberIndex) {
        self.pending_sync
            .update(|pending, out| pending.on_caught_up(self.cluster.routes.node(peer), out));
    }

    /// Handles a mismatch between the writes that `peer` sent and those received. It is unknown
    /// which write is affected, so exchanges must find it.
    pub(crate) fn on_stream_miscounted(&self, peer: MemberIndex) {
        let peer = self.cluster.routes.node(peer);
        error!(%peer, "replication sequence mismatch with a peer; resyncing all shared vnodes");
        self.engine.store.revoke_absence_tickets();
        self.pending_sync.update(|pending, out| pending.on_stream_mismatch(peer, out));
    }

    /// Makes `peer` quorum-eligible once it has everything that it missed, or knows what it lacks.
    pub(crate) fn check_caught_up(&self, peer: MemberIndex) {
        if self.replication.has_caught_up(peer) {
            let node = self.cluster.routes.node(peer);
            self.pending_sync.update_for(0..0, |pending, _| pending.on_delivered(node));
            self.update_peer_state(peer, PeerStateMachine::on_caught_up);
        } else if self.cluster.is_far_behind(peer)
            && self.replication.outbox(peer).is_some_and(|link| link.is_caught_up())
        {
            self.update_peer_state(peer, PeerStateMachine::on_caught_up);
        }
    }

    /// Re-evaluates the configuration check, and notifies the peers if the result changed.
    pub(crate) fn poll_config_check(&self) {
        if self.cluster.update_config_check() {
            self.cluster.update_local_state(&self.engine);
            self.replication.broadcast_status(&self.engine);
        }
    }

    /// Handles the report of `peer` that it has declared `lost` dead; `too` if in reply to this
    /// node.
    pub(crate) fn on_declared_dead_by(&self, peer: MemberIndex, lost: MemberIndex, too: bool) {
        let [third, gone] = [peer, lost].map(|index| self.cluster.routes.node(index));
        self.pending_sync.update(|pending, out| {
            pending.on_fenced_by(gone, third, out);
            if !too {
                pending.on_failure_seen_by(gone, third);
            }
        });
        self.cluster.on_declared_dead(peer, lost, too);
    }
}
