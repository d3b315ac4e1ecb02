//! Coordinator handover while a node returns or shuts down ([`kvorum_coordinator::handover`]).
//!
//! Its state travels in [`Message::Status`](kvorum_peer::message::Message::Status), after the
//! quorum eligibility byte. Earlier releases neither send nor read it, and are not waited for.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use crate::engine::Engine;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_anti_entropy::pending_sync::partial_repair::RepairStatus;
use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_base::wire::Cursor;
use kvorum_coordinator::handover::{CoordinatorHandover, DeathVote};
use kvorum_coordinator::reachability::Reachability;
use kvorum_ring::topology::{Epoch, MEMBERS_MAX};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::thread;

use super::Cluster;

/// Asks the peer to step back.
const STEP_BACK: u8 = 1;
/// This node has stepped back for the peer.
const STEPPED_BACK: u8 = 2;
/// This node's WAL is not writable. Earlier releases ignore the bit.
const LOG_FAILING: u8 = 4;
const UNREPAIRED: u8 = 8;
const PARTLY_REPAIRED: u8 = 16;
const REFILLING: u8 = 32;
const SOLE_COPIES: u8 = 64;
const FAR_BEHIND: u8 = 128;

/// The flags in the last byte.
const REMOTE_PARTS: u8 = 1;
const HINTS: u8 = 2;
const LOW_ON_SPACE: u8 = 4;
const AWAITS_COMPACTION: u8 = 8;

/// A gap of this many milliseconds between gossip ticks means that the process was paused. Peers
/// declare a node dead only after more than twice that.
const PAUSE_THRESHOLD_MS: u64 = 500;

/// How long to wait for the gossip thread to detect a pause after the process resumes.
const PAUSE_DETECTION_WAIT_MS: u64 = 100;

/// After this long, a peer that runs has a link again, or that counts as
/// [cut](kvorum_membership::cut_link).
const RELINK_WAIT_MS: u64 = 2_000;

/// For this long after a link was cut or has returned, roles move between its ends and a third node.
const GIVING_WAY_MS: u64 = 1_000;

/// Shutdown phases: running, starting no new requests, announcing the shutdown to peers, and
/// holding no requests any more.
const RUNNING: u8 = 0;
const DRAINING: u8 = 1;
const ANNOUNCING: u8 = 2;
const STOPPED: u8 = 3;

/// The status that a node sends to one peer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct StatusMessage {
    pub(crate) is_eligible: bool,
    /// The sender accepts no more hints.
    pub(crate) is_full: bool,
    /// The sender's WAL is not writable.
    pub(crate) is_log_failing: bool,
    /// Its disk has only the reserve for deletes left.
    pub(crate) is_low_on_space: bool,
    /// Compaction needs what is left of that.
    pub(crate) awaits_compaction: bool,
    pub(crate) repair: RepairStatus,
    pub(crate) step_back: bool,
    pub(crate) stepped_back: bool,
    /// The sender's view of a third member.
    pub(crate) lost_member: Option<(NodeId, DeathVote)>,
    /// The sender's applied and fenced epochs (`super::epoch_fence`).
    pub(crate) applied_epoch: Epoch,
    pub(crate) fenced: Epoch,
}

/// Encoded size of a status message.
const STATUS_SIZE: usize = 23;

impl StatusMessage {
    pub(crate) fn encode(self) -> [u8; STATUS_SIZE] {
        let handover = (u8::from(self.step_back) * STEP_BACK)
            | (u8::from(self.stepped_back) * STEPPED_BACK)
            | (u8::from(self.is_log_failing) * LOG_FAILING)
            | (u8::from(self.repair.is_unrepaired) * UNREPAIRED)
            | (u8::from(self.repair.is_partly_repaired) * PARTLY_REPAIRED)
            | (u8::from(self.repair.is_refilling) * REFILLING)
            | (u8::from(self.repair.has_sole_copies) * SOLE_COPIES)
            | (u8::from(self.repair.is_far_behind) * FAR_BEHIND);
        let (lost, belief) = match self.lost_member {
            None => (NodeId(0), 0),
            Some((lost, DeathVote::Dead)) => (lost, 1),
            Some((lost, DeathVote::DeadAck)) => (lost, 2),
            Some((lost, DeathVote::Alive)) => (lost, 3),
        };
        let [low, high] = lost.0.to_le_bytes();
        let mut status = [0; STATUS_SIZE];
        status[..6].copy_from_slice(&[
            u8::from(!self.is_eligible),
            u8::from(self.is_full),
            handover,
            belief,
            low,
            high,
        ]);
        status[6..14].copy_from_slice(&self.applied_epoch.0.to_le_bytes());
        status[14..22].copy_from_slice(&self.fenced.0.to_le_bytes());
        status[22] = (u8::from(self.repair.has_remote_parts) * REMOTE_PARTS)
            | (u8::from(self.repair.has_hints) * HINTS)
            | (u8::from(self.is_low_on_space) * LOW_ON_SPACE)
            | (u8::from(self.awaits_compaction) * AWAITS_COMPACTION);
        status
    }

    pub(crate) fn decode(body: &[u8]) -> StatusMessage {
        let [handover, last] = [2, 22].map(|at| body.get(at).copied().unwrap_or_default());
        let belief = match body.get(3) {
            Some(1) => Some(DeathVote::Dead),
            Some(2) => Some(DeathVote::DeadAck),
            Some(3) => Some(DeathVote::Alive),
            _ => None,
        };
        let epoch_at = |at: usize| {
            let epoch = body.get(at..at + 8).and_then(|bytes| Cursor::new(bytes).u64().ok());
            Epoch(epoch.unwrap_or_default())
        };
        StatusMessage {
            is_eligible: body.first() == Some(&0),
            is_full: body.get(1) == Some(&1),
            is_log_failing: handover & LOG_FAILING != 0,
            is_low_on_space: last & LOW_ON_SPACE != 0,
            awaits_compaction: last & AWAITS_COMPACTION != 0,
            repair: RepairStatus {
                is_unrepaired: handover & UNREPAIRED != 0,
                is_partly_repaired: handover & PARTLY_REPAIRED != 0,
                is_refilling: handover & REFILLING != 0,
                has_sole_copies: handover & SOLE_COPIES != 0,
                is_far_behind: handover & FAR_BEHIND != 0,
                has_remote_parts: last & REMOTE_PARTS != 0,
                has_hints: last & HINTS != 0,
            },
            step_back: handover & STEP_BACK != 0,
            stepped_back: handover & STEPPED_BACK != 0,
            lost_member: body
                .get(4..6)
                .and_then(|lost| Cursor::new(lost).u16().ok())
                .map(NodeId)
                .zip(belief),
            applied_epoch: epoch_at(6),
            fenced: epoch_at(14),
        }
    }
}

/// This node's handover state.
#[derive(Debug)]
pub(crate) struct HandoverState {
    own: Mutex<CoordinatorHandover>,
    /// Whether forwarded requests are queued instead of executed.
    is_on_standby: AtomicBool,
    /// Whether an unknown peer may have replaced this node as coordinator.
    may_be_replaced: AtomicBool,
    /// When this node returned from isolation, while it leaves coordination to its successor.
    displaced_at: Mutex<Option<MonotonicMs>>,
    /// Until this monotonic time, peers may not know that this node has given its role up.
    giving_way_until: AtomicU64,
    /// Monotonic time of the last gossip tick.
    last_gossip_tick: AtomicU64,
    /// The current shutdown phase.
    shutdown_phase: AtomicU8,
    /// Peers that are waiting for this node to step back.
    awaits_step_back: [AtomicBool; MEMBERS_MAX],
    /// Peers that have not acknowledged all of their hints.
    is_owed_hints: [AtomicBool; MEMBERS_MAX],
    /// What the last status message for each peer has said.
    sent_repair_status: Mutex<[RepairStatus; MEMBERS_MAX]>,
}

impl HandoverState {
    pub(super) fn new() -> HandoverState {
        let none = || std::array::from_fn(|_| AtomicBool::new(false));
        HandoverState {
            own: Mutex::default(),
            is_on_standby: AtomicBool::new(false),
            may_be_replaced: AtomicBool::new(false),
            displaced_at: Mutex::default(),
            giving_way_until: AtomicU64::new(0),
            last_gossip_tick: AtomicU64::new(u64::MAX),
            shutdown_phase: AtomicU8::new(RUNNING),
            awaits_step_back: none(),
            is_owed_hints: none(),
            sent_repair_status: Mutex::new([RepairStatus::default(); MEMBERS_MAX]),
        }
    }

    /// Clears the state of a `peer` that is no longer a member.
    pub(super) fn forget(&self, peer: MemberIndex) {
        self.awaits_step_back[usize::from(peer)].store(false, Ordering::Release);
    }
}

impl Cluster {
    /// Whether forwarded requests must wait because not all peers have stepped back.
    pub(crate) fn is_on_standby(&self) -> bool {
        self.handover.is_on_standby.load(Ordering::Acquire)
    }

    /// Whether this node is shutting down and leaves coordination to its peers.
    pub(super) fn is_stopping(&self) -> bool {
        self.handover.shutdown_phase.load(Ordering::Acquire) != RUNNING
    }

    /// Whether new requests must wait until the peers have taken over coordination.
    pub(crate) fn is_leaving(&self) -> bool {
        matches!(self.handover.shutdown_phase.load(Ordering::Acquire), DRAINING | ANNOUNCING)
    }

    /// Starts the shutdown: no new request is executed here.
    pub(crate) fn begin_leaving(&self, engine: &Engine) {
        self.handover.shutdown_phase.store(DRAINING, Ordering::Release);
        self.update_local_state(engine);
    }

    /// Allows the shutdown to be announced, once all local writes have been sent to the peers.
    pub(crate) fn allow_leave_announcement(&self) {
        self.handover.shutdown_phase.store(ANNOUNCING, Ordering::Release);
    }

    /// Ends the handover: requests no longer wait here.
    pub(crate) fn finish_leaving(&self) {
        self.handover.shutdown_phase.store(STOPPED, Ordering::Release);
    }

    /// Starts a handover when this node becomes quorum-eligible, or cancels it when it stops being
    /// so.
    pub(super) fn begin_handover(&self, is_eligible: bool) {
        let includes_remote =
            is_eligible && self.topology().spans_regions() && self.may_displace_a_region();
        let may_coordinate = |peer: &MemberIndex| {
            (includes_remote || !self.routes.is_remote(*peer))
                && self.routes.reachability(*peer).is_quorum_eligible()
        };
        let mut own = self.handover.own.lock();
        let others = self.peers().filter(|_| is_eligible).filter(may_coordinate);
        own.begin(others, self.monotonic_now());
        self.handover.is_on_standby.store(own.is_pending(), Ordering::Release);
    }

    /// Whether this node is quorum-eligible and has declared `peer` dead, so that others may
    /// coordinate in its place.
    pub(crate) fn has_replaced(&self, peer: MemberIndex) -> bool {
        self.routes.reachability(self.routes.me()).is_quorum_eligible()
            && self.has_declared_dead(peer)
    }

    /// The peers that may still accept writes from `lost` after this node has declared it dead.
    pub(super) fn followers_of(&self, lost: MemberIndex) -> impl Iterator<Item = MemberIndex> + '_ {
        let includes_remote = self.topology().spans_regions() && self.has_remote_quorums();
        let may_follow = move |peer: &MemberIndex| {
            *peer != lost
                && (includes_remote || !self.routes.is_remote(*peer))
                && self.has_link(*peer)
        };
        self.peers().filter(may_follow)
    }

    /// Whether `peer` has been silent long enough to have been paused.
    pub(crate) fn may_have_paused(&self, peer: MemberIndex) -> bool {
        let view = self.gossip_view(self.routes.node(peer), self.monotonic_now());
        view.is_none_or(|view| view.silence_ms >= PAUSE_THRESHOLD_MS)
    }

    /// Handles a reconnected `peer` that replaced this node as coordinator in the meantime.
    pub(crate) fn on_replaced(&self, peer: MemberIndex, engine: &Engine) {
        // If each declared the other dead, only a node that was alone gives way.
        let is_eligible = |it| self.routes.reachability(it).is_quorum_eligible();
        let is_local = |it: &MemberIndex| !self.routes.is_remote(*it);
        if is_local(&peer) && !self.peers().filter(is_local).any(is_eligible) {
            *self.handover.displaced_at.lock() = Some(self.monotonic_now());
            self.update_local_state(engine);
        }
        if self.routes.reachability(peer).is_quorum_eligible()
            && self.is_quorum_eligible(engine)
            && (!self.routes.is_remote(peer) || self.may_displace_a_region())
        {
            let mut own = self.handover.own.lock();
            own.add_peer(peer, self.monotonic_now());
            self.handover.is_on_standby.store(true, Ordering::Release);
            drop(own);
            self.update_local_state(engine);
        }
    }

    /// Whether this node yields because it has just returned from isolation.
    pub(super) fn is_displaced(&self) -> bool {
        self.handover.displaced_at.lock().is_some()
    }

    /// Ends that once it has caught up, and can ask its successor to step back. Returns whether so.
    pub(crate) fn poll_displacement(&self, engine: &Engine) -> bool {
        let Some(since) = *self.handover.displaced_at.lock() else { return false };
        let may_yet_link = self.monotonic_now().since(since) < RELINK_WAIT_MS;
        let is_awaited = |peer| match self.has_link(peer) {
            true => self.is_catching_up(peer),
            false => may_yet_link,
        };
        if self.peers().filter(|&peer| !self.routes.is_remote(peer)).any(is_awaited)
            || !self.unsettled.read(PendingSync::is_settled)
        {
            return false;
        }
        self.handover.displaced_at.lock().take_if(|at| *at == since);
        self.update_local_state(engine);
        true
    }

    /// This node's region has gained a node, perhaps the one that completes its write quorum.
    /// Another region may have coordinated until now. Returns whether the peers must be asked to
    /// step back.
    pub(crate) fn reclaim_for_region(&self, engine: &Engine) -> bool {
        let must_reclaim = self.is_quorum_eligible(engine) && self.may_displace_a_region();
        if must_reclaim {
            self.begin_handover(true);
            self.update_local_state(engine);
        }
        must_reclaim
    }

    /// Records a gossip tick. After a long gap this node was paused and may have been replaced, so
    /// it stays on standby until all peers have stepped back. Returns whether they must be asked
    /// to.
    pub(crate) fn detect_pause(&self, engine: &Engine) -> bool {
        let now = self.monotonic_now();
        let may_be_replaced = self.has_undetected_pause(now) && self.is_quorum_eligible(engine);
        if may_be_replaced {
            self.handover.may_be_replaced.store(true, Ordering::Release);
            self.begin_handover(true);
            self.update_local_state(engine);
        }
        self.handover.last_gossip_tick.store(now.0, Ordering::Release);
        may_be_replaced
    }

    /// Whether this node was paused before `now` and the gossip thread has not handled that yet.
    #[inline]
    pub(crate) fn has_undetected_pause(&self, now: MonotonicMs) -> bool {
        now.0.saturating_sub(self.handover.last_gossip_tick.load(Ordering::Acquire))
            >= PAUSE_THRESHOLD_MS
    }

    /// Blocks briefly until the gossip thread has handled the pause.
    #[cold]
    pub(crate) fn wait_for_pause_detection(&self) {
        for _ in 0..PAUSE_DETECTION_WAIT_MS {
            if !self.has_undetected_pause(self.monotonic_now()) {
                return;
            }
            thread::sleep(Duration::from_millis(1));
        }
    }

    /// Whether requests of local clients must also wait until the coordinator is known.
    pub(crate) fn is_holding_all_requests(&self) -> bool {
        self.is_leaving() || self.handover.may_be_replaced.load(Ordering::Acquire)
    }

    /// Records that `peer` has stepped back. Returns whether it was the last one.
    pub(crate) fn on_stepped_back(&self, peer: MemberIndex) -> bool {
        let mut own = self.handover.own.lock();
        own.on_stepped_down(peer);
        self.is_on_standby() && !own.is_pending()
    }

    /// Stops waiting for the peers whose failover is complete. A lost link is not enough: a third
    /// replica may have acknowledged their last writes.
    pub(crate) fn forget_replaced_predecessors(&self) {
        let is_replaced =
            |peer: &MemberIndex| self.routes.reachability(*peer) == Reachability::Down;
        self.peers().filter(is_replaced).for_each(|peer| _ = self.on_stepped_back(peer));
    }

    /// The peers that have yet to step back.
    pub(crate) fn pending_step_backs(&self) -> Vec<MemberIndex> {
        let own = self.handover.own.lock();
        self.peers().filter(|&peer| own.is_waiting_for(peer)).collect()
    }

    /// Those of them that are overdue.
    pub(crate) fn overdue_step_backs(&self) -> Vec<MemberIndex> {
        self.handover.own.lock().overdue(self.monotonic_now()).to_vec()
    }

    /// Ends the standby: forwarded requests no longer wait.
    pub(crate) fn end_standby(&self) {
        self.handover.is_on_standby.store(false, Ordering::Release);
        self.handover.may_be_replaced.store(false, Ordering::Release);
    }

    /// Whether any peer has yet to step back.
    pub(super) fn is_awaiting_step_backs(&self) -> bool {
        self.handover.own.lock().is_pending()
    }

    /// Records that `peer` is waiting for this node to step back.
    pub(crate) fn on_step_back_request(&self, peer: MemberIndex) {
        self.handover.awaits_step_back[usize::from(peer)].store(true, Ordering::Release);
    }

    /// Records that a link was cut or has returned, so that this node may give its role up now.
    pub(super) fn record_giving_way(&self) {
        let until = self.monotonic_now().0 + GIVING_WAY_MS;
        self.handover.giving_way_until.store(until, Ordering::Release);
    }

    /// Whether that was a moment ago.
    pub(crate) fn has_just_given_way(&self) -> bool {
        self.monotonic_now().0 < self.handover.giving_way_until.load(Ordering::Acquire)
    }

    /// Whether to step back for `peer` now, which is once it is quorum-eligible here. Clears the
    /// request.
    pub(crate) fn take_step_back_request(&self, peer: MemberIndex) -> bool {
        self.routes.reachability(peer).is_quorum_eligible()
            && self.handover.awaits_step_back[usize::from(peer)].swap(false, Ordering::AcqRel)
    }

    /// This node's repair status. It counts as far behind until its handover has begun.
    pub(crate) fn repair_status(&self, engine: &Engine) -> RepairStatus {
        let status =
            self.unsettled.read(|it| it.repair_status(engine.node_state.has_sole_copies()));
        RepairStatus { is_far_behind: self.is_far_behind(self.routes.me()), ..status }
    }

    /// Records whether this node has hints that `peer` has not acknowledged.
    pub(crate) fn set_owed_hints(&self, peer: MemberIndex, is_owed: bool) {
        self.handover.is_owed_hints[usize::from(peer)].store(is_owed, Ordering::Release);
    }

    fn with_hints_for(&self, peer: MemberIndex, status: RepairStatus) -> RepairStatus {
        let has_hints = self.handover.is_owed_hints[usize::from(peer)].load(Ordering::Acquire);
        RepairStatus { has_hints, ..status }
    }

    /// Whether the last status message for `peer` had this repair status.
    pub(crate) fn has_announced(&self, peer: MemberIndex, status: RepairStatus) -> bool {
        self.handover.sent_repair_status.lock()[usize::from(peer)]
            == self.with_hints_for(peer, status)
    }

    /// Builds this node's status message for `peer`.
    pub(crate) fn status_for(&self, peer: MemberIndex, engine: &Engine) -> StatusMessage {
        let is_silent = self.handover.shutdown_phase.load(Ordering::Acquire) == DRAINING;
        let repair = self.with_hints_for(peer, self.repair_status(engine));
        self.handover.sent_repair_status.lock()[usize::from(peer)] = repair;
        StatusMessage {
            is_eligible: self.is_quorum_eligible(engine) || is_silent,
            is_full: self.routes.is_hints_full(self.routes.me()),
            is_log_failing: engine.is_ignoring_changes(),
            is_low_on_space: self.routes.is_low_on_space(self.routes.me()),
            awaits_compaction: self.routes.awaits_compaction(self.routes.me()),
            repair,
            step_back: self.handover.own.lock().is_waiting_for(peer),
            stepped_back: false,
            lost_member: None,
            applied_epoch: self.applied_epoch(),
            fenced: self.fenced(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn status_round_trips_and_decodes_older_formats() {
        for bits in 0..16_384u16 {
            let [is_eligible, is_full, step_back, stepped_back, is_log_failing] =
                [1, 2, 4, 8, 16].map(|bit| bits & bit != 0);
            for belief in [DeathVote::Dead, DeathVote::DeadAck, DeathVote::Alive] {
                let lost_member = (bits != 0).then_some((NodeId(0x0100 | bits), belief));
                let (applied_epoch, fenced) = (Epoch(u64::MAX - 1), Epoch(u64::from(bits)));
                let status = StatusMessage {
                    is_eligible,
                    is_full,
                    is_log_failing,
                    is_low_on_space: bits & 4_096 != 0,
                    awaits_compaction: bits & 8_192 != 0,
                    repair: RepairStatus {
                        is_unrepaired: bits & 32 != 0,
                        is_partly_repaired: bits & 64 != 0,
                        is_refilling: bits & 128 != 0,
                        has_sole_copies: bits & 256 != 0,
                        is_far_behind: bits & 512 != 0,
                        has_remote_parts: bits & 1_024 != 0,
                        has_hints: bits & 2_048 != 0,
                    },
                    step_back,
                    stepped_back,
                    lost_member,
                    applied_epoch,
                    fenced,
                };
                assert_eq!(StatusMessage::decode(&status.encode()), status);
                let none = Epoch(0);
                let repair =
                    RepairStatus { has_remote_parts: false, has_hints: false, ..status.repair };
                let earlier = StatusMessage {
                    repair,
                    applied_epoch: none,
                    fenced: none,
                    is_low_on_space: false,
                    awaits_compaction: false,
                    ..status
                };
                assert_eq!(StatusMessage::decode(&status.encode()[..6]), earlier);
                let before = StatusMessage {
                    is_log_failing: false,
                    repair: RepairStatus::default(),
                    step_back: false,
                    stepped_back: false,
                    lost_member: None,
                    ..earlier
                };
                assert_eq!(StatusMessage::decode(&status.encode()[..2]), before);
            }
        }
    }
}
