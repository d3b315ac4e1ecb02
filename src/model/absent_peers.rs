//! Simulated recovery with absent peers, mirroring `node/repair/absent_peers.rs`, and temporarily
//! unwritable WALs, mirroring `node/repair/data_loss.rs`.

use crate::anti_entropy::pending_sync::{Effect, PendingSync, StartupState};
use crate::anti_entropy::recovery::{LossExtent, Recovery};
use crate::base::id::VnodeId;
use crate::base::time::MonotonicMs;
use crate::coordinator::reachability::Reachability;
use crate::membership::incarnation::IncarnationTable;

use super::coordinate::{id_of, index_of};
use super::disk::StateFile;
use super::frame::Frame;
use super::mutants::Mutant;
use super::oracle::WriteSet;
use super::plan::KEYS;
use super::run::{Simulation, Timer, node_name};

/// How long absent peers are awaited in an `eventual` cluster.
pub(super) const ABSENCE_TIMEOUT_MS: u64 = 400;

impl Simulation {
    /// A process starts; `is_restart`: its node has run before.
    pub(super) fn init_pending_sync(&mut self, at: usize, is_restart: bool) {
        let waits_forever = self.plan.quorum.is_strict() || self.is_mutant(Mutant::AbsentAwaited);
        let node = &self.nodes[at];
        let StateFile { absent_at_sync, abandoned, .. } = node.state_file().clone();
        let has_met_no_peer =
            node.has_met_no_peer() && !self.is_mutant(Mutant::EligibleBeforeMeeting);
        let recovery =
            Recovery::new((!waits_forever).then_some(ABSENCE_TIMEOUT_MS), absent_at_sync);
        let others =
            |nodes: &[usize]| nodes.iter().copied().filter(|&peer| peer != at).map(id_of).collect();
        let vnodes = (0..).map(VnodeId).zip(&self.placement.replicas);
        let held = vnodes.filter(|(_, all)| all.contains(&at)).map(|(v, all)| (v, others(all)));
        let peers = (0..self.plan.nodes).filter(|&peer| peer != at).map(id_of);
        let sync =
            PendingSync::new(peers, held.collect(), self.plan.quorum.recovery_quorums(), recovery);
        self.nodes[at].pending_sync = sync;
        let (startup, now) =
            (StartupState { is_restart, has_met_no_peer, abandoned }, MonotonicMs(self.now));
        self.update_pending_sync(at, |sync, out| sync.on_start(&startup, now, out));
        self.set_timer(at, ABSENCE_TIMEOUT_MS, Timer::AbsenceTimeout);
    }

    /// Feeds an event to the node's `PendingSync` and applies the effects.
    pub(super) fn update_pending_sync(
        &mut self,
        at: usize,
        event: impl FnOnce(&mut PendingSync, &mut Vec<Effect>),
    ) {
        let sync = &mut self.nodes[at].pending_sync;
        let (was_complete, mut effects) = (sync.recovery().is_complete(), Vec::new());
        event(sync, &mut effects);
        if sync.recovery().is_complete() && !was_complete {
            self.schedule_wal_sync(at);
        }
        for effect in effects {
            match effect {
                Effect::StartExchange(peer) => self.exchange_next(at, index_of(peer)),
                Effect::GapRepaired { peer, after } => {
                    self.send(at, index_of(peer), Frame::GapRepaired { after });
                }
                Effect::EligibilityChanged => {
                    let sync = &self.nodes[at].pending_sync;
                    let excused =
                        sync.is_quorum_eligible() && !sync.recovery().skipped_peers().is_empty();
                    self.history.counts.eligible_without_absent += u64::from(excused);
                    self.update_local_state(at);
                    self.broadcast_status(at);
                }
            }
        }
        self.poll_failovers(at);
    }

    /// Starts recovery if `at` may have lost data.
    pub(super) fn begin_recovery(&mut self, at: usize, lost: Option<LossExtent>) {
        if let Some(lost) = lost {
            for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
                let sent = &mut self.nodes[peer].peers[at];
                sent.exchange_upto = sent.exchange_upto.max(sent.stream.appended());
            }
            self.nodes[at].progress = Default::default();
            let again = !self.nodes[at].pending_sync.recovery().is_complete();
            let continues = again && self.is_mutant(Mutant::RecoveryNotRestarted);
            if !continues && !self.is_mutant(Mutant::EligibleWhileRecovering) {
                self.update_pending_sync(at, |sync, out| sync.on_data_loss(|_| Some(lost), out));
            }
            self.check_recovery_restarted(at);
        }
        self.update_local_state(at);
    }

    /// The absence timeout of a peer may have expired.
    pub(super) fn check_absent_peers(&mut self, at: usize) {
        let now = MonotonicMs(self.now);
        self.update_pending_sync(at, |sync, out| sync.on_tick(now, out));
    }

    /// The WAL was synced: a peer that is down cannot be the only other copy of what this node
    /// loses from now on.
    pub(super) fn record_absent_at_sync(&mut self, at: usize) {
        let node = &mut self.nodes[at];
        let gone = |peer: &usize| {
            *peer != at
                && node.peers[*peer].link.is_none()
                && node.reachability(*peer) == Reachability::Down
        };
        let gone: Vec<usize> = (0..node.peers.len()).filter(gone).collect();
        if let Some(state) =
            node.disk.state_file.as_mut().filter(|state| state.is_complete && !node.wal_unwritable)
        {
            state.absent_at_sync.extend(gone.into_iter().map(id_of));
        }
    }

    /// `peer` sent a message, so it is present even if it was given up. Nodes that have restarted
    /// since `at` met them, according to the peer's table `incarnations`, no longer count as absent
    /// either.
    pub(super) fn on_peer_present(
        &mut self,
        at: usize,
        peer: usize,
        incarnations: &IncarnationTable,
    ) {
        let for_good = self.is_mutant(Mutant::AbsentForever);
        if let Some(state) = self.nodes[at].disk.state_file.as_mut().filter(|_| !for_good) {
            state.absent_at_sync.remove(&id_of(peer));
            state.abandoned.remove(&id_of(peer));
        }
        let node = &mut self.nodes[at];
        for gone in node.disk.incarnations.restarted_in(incarnations) {
            node.pending_sync.on_peer_returned(gone);
            if let Some(state) = &mut node.disk.state_file {
                state.absent_at_sync.remove(&gone);
            }
        }
    }

    /// An operator gives up `gone` on every node whose vnodes wait for it.
    pub(super) fn abandon(&mut self, gone: usize) {
        for at in (0..self.plan.nodes).filter(|&at| at != gone) {
            let node = &self.nodes[at];
            let recovery = node.pending_sync.recovery();
            let late = recovery.timeout_in_ms(id_of(gone), MonotonicMs(u64::MAX)) == Some(0);
            if !node.alive || !late || !recovery.awaited_peers().contains(&id_of(gone)) {
                continue;
            }
            self.trace(|_| format!("{} abandons {}", node_name(at), node_name(gone)));
            self.history.counts.abandoned += 1;
            if let Some(state) = &mut self.nodes[at].disk.state_file {
                state.abandoned.insert(id_of(gone));
            }
            self.update_pending_sync(at, |sync, out| sync.on_abandoned(id_of(gone), out));
        }
    }

    /// Checks liveness: every node that has been up for long and is connected to the other live
    /// nodes is quorum-eligible, although `gone` does not return.
    pub(super) fn check_served(&mut self, gone: usize) {
        for at in (0..self.plan.nodes).filter(|&at| at != gone) {
            let node = &self.nodes[at];
            let awaited = node.pending_sync.recovery().awaited_peers();
            let is_eligible = !node.alive || node.reachability(at).is_quorum_eligible();
            self.history.expect(is_eligible, || {
                let awaited: Vec<_> =
                    awaited.iter().map(|&node| node_name(index_of(node))).collect();
                format!("{} is not eligible: it waits for {awaited:?}", node_name(at))
            });
        }
    }

    // ---- unwritable WALs ----------------------------------------------------------------------

    /// Records the writes that were acknowledged without `at`. Its peers must deliver them before
    /// it is eligible.
    fn record_missed(&mut self, at: usize) {
        for key in 0..KEYS {
            if self.is_replica(self.placement.keys[key].1, at) {
                let writes = self.history.histories[key].writes.iter().enumerate();
                let acknowledged = writes.filter(|(_, write)| write.promised && write.on_replicas);
                let all = acknowledged.fold(0, |all: WriteSet, (number, _)| all | 1 << number);
                self.nodes[at].missed[key] |= all & !self.nodes[at].facts[key].seen;
            }
        }
    }

    /// Makes the WAL reject writes, or accept them again.
    pub(super) fn set_wal_unwritable(&mut self, at: usize, is_unwritable: bool) {
        if !self.nodes[at].alive || self.nodes[at].wal_unwritable == is_unwritable {
            return;
        }
        self.trace(|_| format!("{}'s WAL is unwritable: {is_unwritable}", node_name(at)));
        if !is_unwritable {
            self.record_missed(at);
            self.begin_recovery(at, Some(LossExtent::Tail));
        }
        self.nodes[at].wal_unwritable = is_unwritable;
        self.update_pending_sync(at, |sync, out| sync.on_wal_writable(!is_unwritable, out));
        self.update_local_state(at);
        if !is_unwritable {
            return self.broadcast_status(at);
        }
        self.history.counts.wal_failures += 1;
        for peer in (0..self.plan.nodes).filter(|&peer| peer != at) {
            let known = &mut self.nodes[at].peers[peer];
            known.stream.force_gap();
            if let Some(link) = known.link {
                self.lose_link(at, peer, link);
            }
        }
    }
}
