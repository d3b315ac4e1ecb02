//! Tracks the replication streams and anti-entropy exchanges that a node must complete before it
//! may serve its vnodes alone, and derives whether it is quorum-eligible.
//!
//! A replica that lost a link may have missed acknowledged writes. A departed peer may have sent
//! its last writes only to a third replica, and a returning peer may have coordinated while it was
//! unreachable. So shared vnodes wait for that peer's stream, and where the stream is not enough,
//! an exchange is *pending*. Until both are done the vnode is *unsettled*: a read consults enough
//! replicas to overlap every acknowledged write (N−W+1).
//!
//! ```text
//!               link up   ┌────────────┐  backlog replayed  ┌──────────┐
//!          ┌─────────────►│ CatchingUp ├───────────────────►│ CaughtUp │ pending exchanges
//!  ┌───────┴──────┐       └─────┬──────┘ (after a gap, all  └────┬─────┘ run; after a gap
//!  │ Disconnected │             │         vnodes are pending)    │       the peer is notified
//!  └───────┬──────┘◄────────────┴────────── link lost ───────────┘       when they are done
//!          └──► DeclaredDead: its last writes may have reached only third replicas,
//!                             so exchanges with those become pending
//! ```
//!
//! A returning node is not quorum-eligible until it has met a peer and no vnode is unsettled, or it
//! is [needed](partial_repair). A node that lost data is not eligible until its peers have restored it ([`super::recovery`]).
//!
//! Invariants: an exchange settles only what was pending when it began, and restores only what was
//! lost before that. Pending exchanges with a dead peer are kept, but nothing waits for them. One is
//! pending only for a vnode that is shared with its peer.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_causality::watermark::Watermark;

use super::message::ExchangeScope;
use super::ownership::VnodeQuorums;
use super::recovery::{LossExtent, Recovery};
use super::schedule::{ExchangeTrigger, UrgentExchanges};

mod authors;
pub mod last_writes;
pub mod partial_repair;
mod polls;
mod regions;
mod remote_repair;
mod start;
mod topology;

use last_writes::LastWrites;
use partial_repair::RepairStatus;
use remote_repair::RemoteRepair;
use start::StartProgress;

/// A sequence number that orders the events which make exchanges pending.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct SyncSeq(u64);

impl SyncSeq {
    fn next(&mut self) -> SyncSeq {
        self.0 += 1;
        *self
    }
}

/// An action that the node must take.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// An exchange with this peer may be due.
    StartExchange(NodeId),
    /// Notify the peer that all vnodes have been compared since its stream resumed after a gap.
    /// What the peer may then discard must be in the WAL first.
    GapRepaired {
        /// The peer to notify.
        peer: NodeId,
        /// The stream position after which it resumed.
        after: u64,
    },
    /// This node's quorum eligibility has changed ([`PendingSync::is_quorum_eligible`]).
    EligibilityChanged,
    /// [`PendingSync::is_far_behind`] has changed.
    FarBehindChanged,
}

/// A finished exchange of one vnode.
#[derive(Clone, Copy, Debug)]
pub struct CompletedExchange {
    /// The vnode.
    pub vnode: VnodeId,
    /// The other replica.
    pub peer: NodeId,
    /// [`PendingSync::seq`] when the exchange began.
    pub started_at: SyncSeq,
    /// Whether it compared everything, including causal history. Otherwise it restores no lost
    /// data.
    pub is_full: bool,
    /// Whether the peer was quorum-eligible throughout.
    pub peer_was_eligible: bool,
}

/// What a starting process knows about its node's past.
#[derive(Clone, Debug, Default)]
pub struct StartupState {
    /// Whether the node ran before, and so may have missed writes.
    pub is_restart: bool,
    /// Whether its directory may be a copy of a running node's, and has not been compared since.
    pub is_unchecked: bool,
    /// Whether the node has peers but has met none since its data directory was created. The
    /// directory may have been wiped.
    pub has_met_no_peer: bool,
    /// Whether the previous process ended [during a repair](PendingSync::is_partly_repaired).
    pub is_partly_repaired: bool,
    /// The same for a repair from another region.
    pub has_remote_parts: bool,
    /// The peers that an operator has given up.
    pub abandoned: BTreeSet<NodeId>,
}

/// A vnode that is moving to this node.
#[derive(Clone, Debug)]
struct JoiningVnode {
    epoch: u64,
    /// The peers whose copy was compared after they applied the epoch.
    copied_from: BTreeSet<NodeId>,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum StreamState {
    Disconnected,
    CatchingUp,
    CaughtUp,
    /// `unresolved`: other replicas that may have its last writes were disconnected too.
    DeclaredDead {
        unresolved: bool,
    },
}

#[derive(Clone, Debug)]
struct PeerSync {
    stream: StreamState,
    /// Whether a new link to it is being set up.
    is_linking: bool,
    has_heartbeats: bool,
    /// The position after which its stream resumed, if there was a gap.
    gap: Option<u64>,
    pending: BTreeMap<VnodeId, SyncSeq>,
    /// Those of them that requests wait for. The others are about another region's writes.
    unsettling: BTreeMap<VnodeId, SyncSeq>,
    last_writes: BTreeMap<VnodeId, LastWrites>,
    /// Whether a key was repaired while there were such vnodes, on the present link.
    is_repair_begun: bool,
    /// The [unrepaired](partial_repair) vnodes that have not been compared with it.
    unrepaired: BTreeMap<VnodeId, SyncSeq>,
    /// The vnodes that are [incomplete](remote_repair) until they are compared with its region.
    incomplete: BTreeMap<VnodeId, SyncSeq>,
    /// The third regions whose failure it has seen during such a repair.
    outlived_regions: BTreeSet<u8>,
    /// What its last status said.
    is_eligible: bool,
    repair_status: RepairStatus,
    /// Vnodes for which the peer may know of removals that this node missed, so that others could
    /// still send it the removed values. Nothing waits for these until tombstones are to be
    /// garbage-collected.
    pending_removals: BTreeMap<VnodeId, SyncSeq>,
    /// Those of them for which its own stream may have left out deletes.
    missed_deletes: BTreeSet<VnodeId>,
    /// The peer's watermarks that the next full exchanges must begin with, and since when.
    watermark_goals: BTreeMap<VnodeId, (SyncSeq, Watermark)>,
    /// Vnodes whose entries it was sent in exchanges and has not confirmed.
    unconfirmed: BTreeMap<VnodeId, SyncSeq>,
    /// The epoch before which no write can complete on this peer any more, and since when.
    fenced: (u64, SyncSeq),
    /// The epoch at which it was fenced when it had caught up with this node's stream. `None`: it
    /// has not caught up on the present link.
    delivered_at: Option<u64>,
    /// Vnodes that it no longer replicates, and whose last writes it may have coordinated.
    former_vnodes: BTreeSet<VnodeId>,
    /// Whether its first status on the present link said that it is quorum-eligible.
    was_eligible: Option<bool>,
    /// The vnode of the last exchange. Pending ones take turns from there, because a new gap may
    /// make all of them pending again before a pass is over.
    last_compared: Option<VnodeId>,
    /// Whether it is in another region, and the pending exchanges do not wait for the streams: they
    /// are for a dropped backlog, or a takeover waits for them.
    passes_streams: bool,
    /// Whether its link has ended with writes left to fetch. For a remote peer, that holds until
    /// another replica outside this region has been compared.
    has_left_backlog: bool,
    /// When it last turned out that the streams from its region have left out writes.
    missed_at: SyncSeq,
    /// When the last finished exchange of each vnode began.
    compared_at: BTreeMap<VnodeId, SyncSeq>,
}

impl PeerSync {
    fn new(stream: StreamState) -> PeerSync {
        PeerSync {
            stream,
            is_linking: false,
            has_heartbeats: false,
            gap: None,
            pending: BTreeMap::new(),
            unsettling: BTreeMap::new(),
            last_writes: BTreeMap::new(),
            is_repair_begun: false,
            unrepaired: BTreeMap::new(),
            incomplete: BTreeMap::new(),
            outlived_regions: BTreeSet::new(),
            is_eligible: false,
            repair_status: RepairStatus::default(),
            pending_removals: BTreeMap::new(),
            missed_deletes: BTreeSet::new(),
            watermark_goals: BTreeMap::new(),
            unconfirmed: BTreeMap::new(),
            fenced: (0, SyncSeq::default()),
            delivered_at: None,
            former_vnodes: BTreeSet::new(),
            was_eligible: None,
            last_compared: None,
            passes_streams: false,
            has_left_backlog: false,
            missed_at: SyncSeq::default(),
            compared_at: BTreeMap::new(),
        }
    }

    /// Drops the pending work for vnodes that are no longer shared with the peer.
    fn retain_vnodes(&mut self, is_shared: impl Fn(VnodeId) -> bool) {
        let PeerSync { pending, unsettling, unrepaired, pending_removals, unconfirmed, .. } = self;
        for vnodes in [pending, unsettling, unrepaired, pending_removals, unconfirmed] {
            vnodes.retain(|&vnode, _| is_shared(vnode));
        }
        self.incomplete.retain(|&vnode, _| is_shared(vnode));
        self.missed_deletes.retain(|&vnode| is_shared(vnode));
        self.watermark_goals.retain(|&vnode, _| is_shared(vnode));
    }

    fn pending_in_turn(&self) -> impl Iterator<Item = &VnodeId> {
        let next = VnodeId(self.last_compared.map_or(0, |last| last.0.wrapping_add(1)));
        let in_turn = self.pending.range(next..).chain(self.pending.range(..next));
        self.awaiting_last_writes().chain(in_turn.map(|(vnode, _)| vnode))
    }

    fn can_coordinate(&self) -> bool {
        self.is_linked() && self.is_eligible && !self.repair_status.is_far_behind
    }

    fn is_linked(&self) -> bool {
        matches!(self.stream, StreamState::CatchingUp | StreamState::CaughtUp)
    }
}

/// The stream state and the pending exchanges for every peer, and this node's quorum eligibility.
#[derive(Clone, Debug)]
pub struct PendingSync {
    /// The other replicas of each vnode that this node stores.
    other_replicas: BTreeMap<VnodeId, Box<[NodeId]>>,
    peers: BTreeMap<NodeId, PeerSync>,
    joining: BTreeMap<VnodeId, JoiningVnode>,
    non_serving: BTreeSet<VnodeId>,
    /// Vnodes that have been compared with no peer since the [start].
    uncompared: BTreeSet<VnodeId>,
    start_progress: StartProgress,
    /// Vnodes that this node does not serve, and whose copy may contain undelivered hints.
    absorbed_hints: BTreeSet<VnodeId>,
    moving: BTreeMap<VnodeId, u64>,
    seq: SyncSeq,
    /// When data was last lost.
    last_loss: SyncSeq,
    quorums: VnodeQuorums,
    recovery: Recovery,
    /// Whether the node was offline and has not yet synced with the reachable peers.
    is_returning: bool,
    is_far_behind: bool,
    /// Since when the quorums have needed this node, until it has caught up after its return.
    needed_since: Option<MonotonicMs>,
    remote_repair: RemoteRepair,
    has_met_no_peer: bool,
    /// Whether a peer has checked, since the start, that the data directory is not an older copy.
    is_directory_verified: bool,
    /// As in [`StartupState`], until no exchange is pending.
    is_unchecked: bool,
    /// Whether the initial handshakes have completed or timed out.
    handshakes_done: bool,
    ineligible_until: Option<MonotonicMs>,
    /// Whether the WAL is not writable, so that what peers send is dropped.
    wal_unwritable: bool,
    /// Whether tombstones are to be garbage-collected as soon as this node confirms that.
    gc_requested: bool,
    /// Whether author watermarks wait for the exchanges that bring missed deletes.
    is_progress_requested: bool,
    /// The eligibility that was last reported.
    was_eligible: bool,
}

impl PendingSync {
    /// The arguments are those of a [`Share`](super::ownership::Ownership).
    pub fn new(
        peers: impl IntoIterator<Item = NodeId>,
        other_replicas: BTreeMap<VnodeId, Box<[NodeId]>>,
        quorums: impl Into<VnodeQuorums>,
        mut recovery: Recovery,
    ) -> PendingSync {
        let quorums = quorums.into();
        recovery.set_remote(quorums.remote.clone());
        PendingSync {
            other_replicas,
            peers: peers
                .into_iter()
                .map(|node| (node, PeerSync::new(StreamState::Disconnected)))
                .collect(),
            joining: BTreeMap::new(),
            non_serving: BTreeSet::new(),
            uncompared: BTreeSet::new(),
            start_progress: StartProgress::NotBegun,
            absorbed_hints: BTreeSet::new(),
            moving: BTreeMap::new(),
            seq: SyncSeq::default(),
            last_loss: SyncSeq::default(),
            quorums,
            recovery,
            is_returning: false,
            is_far_behind: false,
            needed_since: None,
            remote_repair: RemoteRepair::Idle,
            has_met_no_peer: false,
            is_directory_verified: false,
            is_unchecked: false,
            handshakes_done: false,
            ineligible_until: None,
            wal_unwritable: false,
            gc_requested: false,
            is_progress_requested: false,
            was_eligible: true,
        }
    }

    // ---- this node ----------------------------------------------------------------------------

    /// This process was paused, and others may have taken over its vnodes. It rejoins as a
    /// returning node, not before `until`.
    pub fn on_process_pause(&mut self, until: MonotonicMs, out: &mut Vec<Effect>) {
        (self.is_returning, self.ineligible_until) = (true, Some(until));
        self.schedule_within_region();
        self.start_pending_exchanges(out);
        self.check_eligibility(out);
    }

    /// A peer that was dead before a pause may have returned, coordinated and failed again unseen.
    fn schedule_after_pause(&mut self, out: &mut Vec<Effect>) {
        for state in self.peers.values_mut() {
            if let StreamState::DeclaredDead { unresolved } = &mut state.stream {
                *unresolved = true;
            }
        }
        let linked = self.peers.iter().filter(|(_, state)| state.is_linked());
        for peer in Vec::from_iter(linked.map(|(&peer, _)| peer)) {
            self.schedule_for_dead_peers(peer);
        }
        self.start_pending_exchanges(out);
    }

    /// This node may have lost data; `lost` says how much for each vnode. Earlier and running
    /// exchanges do not restore it.
    pub fn on_data_loss(
        &mut self,
        lost: impl Fn(VnodeId) -> Option<LossExtent>,
        out: &mut Vec<Effect>,
    ) {
        self.last_loss = self.seq.next();
        self.joining.values_mut().for_each(|joining| joining.copied_from.clear());
        for (&vnode, others) in &self.other_replicas {
            if let Some(lost) = lost(vnode) {
                self.recovery.restart(vnode, others, self.quorums.for_vnode(vnode), lost);
                if self.non_serving.contains(&vnode) {
                    self.recovery.set_non_serving(vnode);
                }
                // What the peers' streams delivered may be lost too.
                for peer in others {
                    schedule_sync(&mut self.peers, vnode, *peer, &mut self.seq);
                }
            }
        }
        self.start_pending_exchanges(out);
        self.check_eligibility(out);
    }

    /// The WAL stopped or resumed accepting writes. What it missed counts as lost: call
    /// [`PendingSync::on_data_loss`] first, or the node would be eligible in between despite the
    /// missing writes.
    pub fn on_wal_writable(&mut self, is_writable: bool, out: &mut Vec<Effect>) {
        self.wal_unwritable = !is_writable;
        self.check_eligibility(out);
        self.start_pending_exchanges(out);
        // No exchange ends the gap of a peer that shares no vnode.
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.check_gap_repaired(peer, out));
    }

    /// Advances the timers.
    pub fn on_tick(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        if self.ineligible_until.take_if(|until| *until <= now).is_some() {
            self.schedule_after_pause(out);
        }
        self.recovery.on_tick(now);
        self.poll_start_comparison(now);
        self.poll_needed_return(now, out);
        self.poll_left_backlogs();
        self.poll_remote_repair(out);
        self.check_eligibility(out);
    }

    /// Counts in quorums without the peers whose absence is [overdue](Recovery::is_overdue).
    pub fn skip_absent_peers(&mut self, out: &mut Vec<Effect>) {
        self.recovery.skip_absent();
        self.check_eligibility(out);
    }

    // ---- a peer and its stream ----------------------------------------------------------------

    /// There is a link to `peer`.
    pub fn on_link_up(&mut self, peer: NodeId) {
        self.is_directory_verified = true;
        self.recovery.on_linked(peer);
        self.renew_unrepaired();
        if let Some(state) = self.peers.get_mut(&peer) {
            (state.is_eligible, state.was_eligible) = (false, None);
            (state.is_linking, state.has_left_backlog) = (false, false);
            state.last_writes.clear();
        }
        self.set_stream(peer, StreamState::CatchingUp);
    }

    /// The link to `peer` is gone.
    pub fn on_link_lost(&mut self, peer: NodeId, now: MonotonicMs) {
        self.recovery.on_unlinked(peer, now);
        if let Some(state) = self.peers.get_mut(&peer) {
            state.has_left_backlog |=
                state.has_dropped_writes() || state.stream == StreamState::CatchingUp;
        }
        self.set_stream(peer, StreamState::Disconnected);
        self.on_undelivered(peer);
        self.interrupt_repair(peer);
        self.update_remote_repair();
        // The entries that it was sent last may not have arrived. A requested one can be of a vnode
        // that has moved away, which no exchange could settle.
        let unconfirmed =
            self.peers.get_mut(&peer).map(|state| std::mem::take(&mut state.unconfirmed));
        for vnode in unconfirmed.into_iter().flatten().map(|(vnode, _)| vnode) {
            if self.other_replicas.get(&vnode).is_some_and(|others| others.contains(&peer)) {
                schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
            }
        }
    }

    fn set_stream(&mut self, peer: NodeId, stream: StreamState) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.stream = stream;
        }
    }

    /// The stream of `peer` resumes with a gap, after position `after`.
    pub fn on_gap(&mut self, peer: NodeId, after: u64) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.gap = Some(after);
            self.schedule_all(peer);
            self.on_backlog_dropped(peer);
            self.on_writes_missed(peer);
        }
    }

    /// Other messages of `peer` overtake its stream from now on, until that has caught up again.
    pub fn on_fallen_behind(&mut self, peer: NodeId) {
        if self.peers.get(&peer).is_some_and(PeerSync::is_linked) {
            self.set_stream(peer, StreamState::CatchingUp);
        }
    }

    /// `peer` has replayed its backlog: what it coordinated in the meantime has arrived, or an
    /// exchange is pending.
    pub fn on_caught_up(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        if !self.peers.get(&peer).is_some_and(PeerSync::is_linked) {
            return;
        }
        self.set_stream(peer, StreamState::CaughtUp);
        self.schedule_for_dead_peers(peer);
        if self.peers[&peer].gap.is_some() {
            self.schedule_former_vnodes(peer, out);
        }
        out.push(Effect::StartExchange(peer));
        self.resume_start_comparison(out);
        self.check_gap_repaired(peer, out);
        self.check_eligibility(out);
    }

    /// `peer` may have writes of dead peers that never reached this node.
    fn schedule_for_dead_peers(&mut self, peer: NodeId) {
        let unresolved =
            |state: &PeerSync| state.stream == StreamState::DeclaredDead { unresolved: true };
        let absent = self.peers.iter().filter(|(_, state)| unresolved(state));
        let absent: Vec<NodeId> = absent.map(|(node, _)| *node).collect();
        for (&vnode, others) in
            self.other_replicas.iter().filter(|(_, others)| others.contains(&peer))
        {
            let mut dead = others.iter().filter(|other| absent.contains(other)).peekable();
            if dead.peek().is_some() {
                let unsettles = dead.any(|&lost| self.quorums.remote.may_succeed(vnode, lost));
                schedule_exchange(&mut self.peers, vnode, peer, &mut self.seq, unsettles);
            }
        }
    }

    /// `peer` and this node disagree on what it has sent. Only an exchange can show what is
    /// missing.
    pub fn on_stream_mismatch(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        self.schedule_all(peer);
        self.on_writes_missed(peer);
        self.start_pending_exchanges(out);
    }

    /// A new contract applies, and no request under the old one is in flight: schedules exchanges
    /// for all copies.
    pub fn on_contract_changed(&mut self, out: &mut Vec<Effect>) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.schedule_all(peer));
        self.start_pending_exchanges(out);
    }

    fn schedule_all(&mut self, peer: NodeId) {
        for (&vnode, _) in self.other_replicas.iter().filter(|(_, others)| others.contains(&peer)) {
            schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
        }
    }

    /// `peer` is declared dead. Its last writes may have reached only third replicas.
    pub fn on_declared_dead(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        if self.peers.get(&peer).is_none_or(|state| state.stream != StreamState::Disconnected) {
            return;
        }
        let mut unresolved = false;
        for (&vnode, others) in
            self.other_replicas.iter().filter(|(_, others)| others.contains(&peer))
        {
            for &third in others.iter().filter(|&&third| third != peer) {
                if self.peers.get(&third).is_some_and(PeerSync::is_linked) {
                    let unsettles = self.quorums.remote.may_succeed(vnode, peer);
                    schedule_exchange(&mut self.peers, vnode, third, &mut self.seq, unsettles);
                } else {
                    unresolved = true;
                }
            }
        }
        self.schedule_former_vnodes(peer, out);
        self.set_stream(peer, StreamState::DeclaredDead { unresolved });
        self.on_writes_missed(peer);
        self.start_pending_exchanges(out);
        self.check_eligibility(out);
    }

    /// `third` has fenced `lost`: schedules exchanges for what it accepted until now.
    pub fn on_fenced_by(&mut self, lost: NodeId, third: NodeId, out: &mut Vec<Effect>) {
        if self.peers.get(&lost).is_none_or(PeerSync::is_linked) {
            return;
        }
        let both = |others: &[NodeId]| others.contains(&lost) && others.contains(&third);
        for (&vnode, _) in self.other_replicas.iter().filter(|(_, others)| both(others)) {
            let unsettles = self.quorums.remote.may_succeed(vnode, lost);
            schedule_exchange(&mut self.peers, vnode, third, &mut self.seq, unsettles);
        }
        self.start_pending_exchanges(out);
    }

    /// An operator declares that the unreachable `peer` will never return.
    pub fn on_abandoned(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        self.recovery.abandon(peer);
        if let Some(state) = self.peers.get_mut(&peer) {
            state.unrepaired.clear();
            state.incomplete.clear();
        }
        self.update_remote_repair();
        self.check_eligibility(out);
    }

    /// `peer` has been back since this node's data directory recorded it as absent.
    pub fn on_peer_returned(&mut self, peer: NodeId) {
        self.recovery.on_peer_returned(peer);
    }

    // ---- exchanges ----------------------------------------------------------------------------

    /// The current sequence number, to be recorded when an exchange begins.
    pub fn seq(&self) -> SyncSeq {
        self.seq
    }

    /// The sequence number up to which an exchange that `peer` begins now will settle the vnode
    /// here; `None` if it settles nothing. Trees of full states are computed before they are
    /// compared, so they may miss what became pending in between. Only this node's own exchanges
    /// restore lost data, or bring the author watermarks of another region.
    pub fn responder_seq(
        &self,
        vnode: VnodeId,
        peer: NodeId,
        scope: ExchangeScope,
    ) -> Option<SyncSeq> {
        let settles = !scope.compares_states()
            && !self.recovery.may_lack_data(vnode)
            && !self.quorums.remote.contains(vnode, peer);
        settles.then_some(self.seq)
    }

    /// Whether an exchange with `peer` may run now. The streams go first, since they deliver most
    /// differences, and only once; `has_delivered` says that of this node's. But those between
    /// regions may never catch up, on an overloaded link or if they are held again and again. Nothing
    /// is fetched while the WAL is not writable.
    pub fn can_exchange(&self, peer: NodeId, has_delivered: bool) -> bool {
        let is_due = |state: &PeerSync| {
            state.stream == StreamState::CaughtUp && has_delivered
                || state.passes_streams && state.is_linked()
        };
        self.peers.get(&peer).is_some_and(is_due) && !self.wal_unwritable
    }

    /// Whether an exchange of `vnode` with `peer` must wait, whichever side starts it.
    pub fn must_defer(&self, vnode: VnodeId, peer: NodeId) -> bool {
        self.fills_locally_first(vnode, peer) || self.awaits_streams(vnode)
    }

    /// The most urgent exchanges with `peer`. `is_eligible`: whether that peer is quorum-eligible.
    pub fn urgent(
        &self,
        peer: NodeId,
        is_eligible: bool,
        busy: impl Fn(VnodeId) -> bool,
    ) -> UrgentExchanges {
        let busy = |vnode| busy(vnode) || self.must_defer(vnode, peer);
        let wanted = |vnode: &VnodeId| {
            !busy(*vnode) && self.recovery.sources(*vnode).any(|other| other == peer)
        };
        let fenced = self.peers.get(&peer).map_or(0, |state| state.fenced.0);
        let joins = |vnode: &VnodeId| {
            !busy(*vnode)
                && self.joining[vnode].epoch <= fenced
                && self.needs_copy_from(*vnode, peer)
        };
        let missing = || self.recovery.incomplete().find(wanted);
        let joining = || self.joining.keys().copied().find(joins);
        let mut pending = self.peers.get(&peer).into_iter().flat_map(PeerSync::pending_in_turn);
        // The next gap would undo a full exchange, and its tombstones would delay the others.
        let state = self.peers.get(&peer).filter(|it| !it.passes_streams);
        let for_gc = state.filter(|_| self.gc_requested).map(|it| it.pending_removals.keys());
        let for_progress =
            state.filter(|_| self.is_progress_requested).map(|it| &it.missed_deletes);
        let is_local = |vnode: &&VnodeId| !self.quorums.remote.contains(**vnode, peer);
        let for_progress = for_progress.into_iter().flatten().filter(is_local);
        let mut pending_removals = for_progress.chain(for_gc.into_iter().flatten());
        UrgentExchanges {
            // An ineligible peer may have lost the same data. Pending exchanges with it still run.
            recovering: is_eligible.then(|| missing().or_else(joining)).flatten(),
            pending: pending.find(|vnode| !busy(**vnode)).copied(),
            pending_removals: pending_removals.find(|vnode| !busy(**vnode)).copied(),
        }
    }

    /// The scope of an exchange of `vnode` for the given need. If this node's copy is empty, a full
    /// exchange costs no more than a live one, and saves the second exchange that the first GC
    /// watermark would wait for.
    pub fn scope(&self, vnode: VnodeId, need: ExchangeTrigger, is_empty: bool) -> ExchangeScope {
        match need {
            ExchangeTrigger::Pending if is_empty => ExchangeScope::Full,
            ExchangeTrigger::Recovering
            | ExchangeTrigger::PendingRemovals
            | ExchangeTrigger::Manual => ExchangeScope::Full,
            _ if self.recovery.may_lack_data(vnode) => ExchangeScope::Full,
            ExchangeTrigger::Pending | ExchangeTrigger::Periodic => ExchangeScope::Live,
        }
    }

    /// Records that an exchange sends entries of `vnode` to `peer`. Pass the result to
    /// [`PendingSync::on_confirmed`].
    pub fn on_sent(&mut self, vnode: VnodeId, peer: NodeId) -> SyncSeq {
        let seq = self.seq.next();
        if let Some(state) = self.peers.get_mut(&peer) {
            state.unconfirmed.insert(vnode, seq);
        }
        seq
    }

    /// `peer` has confirmed the entries of `vnode` up to and including `sent`.
    pub fn on_confirmed(&mut self, vnode: VnodeId, peer: NodeId, sent: SyncSeq) {
        if let Some(state) = self.peers.get_mut(&peer)
            && state.unconfirmed.get(&vnode).is_some_and(|last| *last <= sent)
        {
            state.unconfirmed.remove(&vnode);
        }
    }

    /// An exchange or a repair brought writes whose author can no longer replicate them, so this
    /// node passes them on.
    pub fn on_orphan_writes(&mut self, vnode: VnodeId, out: &mut Vec<Effect>) {
        self.pass_on(vnode, !self.quorums.remote.is_home_any(vnode), out);
    }

    fn pass_on(&mut self, vnode: VnodeId, unsettles: bool, out: &mut Vec<Effect>) {
        for &peer in self.other_replicas.get(&vnode).into_iter().flatten() {
            schedule_exchange(&mut self.peers, vnode, peer, &mut self.seq, unsettles);
        }
        self.start_pending_exchanges(out);
    }

    /// Schedules exchanges of those `vnodes` that `peer` shares. No request waits for them.
    pub fn compare_in_background(
        &mut self,
        peer: NodeId,
        vnodes: &BTreeSet<VnodeId>,
        out: &mut Vec<Effect>,
    ) {
        for vnode in vnodes {
            if self.other_replicas.get(vnode).is_some_and(|others| others.contains(&peer)) {
                schedule_exchange(&mut self.peers, *vnode, peer, &mut self.seq, false);
            }
        }
        self.start_pending_exchanges(out);
    }

    fn schedule_replicas(&mut self, vnode: VnodeId) {
        for &peer in self.other_replicas.get(&vnode).into_iter().flatten() {
            schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
        }
    }

    /// Tombstones are about to be garbage-collected. This node must first learn the removals that
    /// it missed, or a late value would survive here. Comparing live values does not reveal them.
    pub fn on_gc_requested(&mut self, out: &mut Vec<Effect>) {
        let due = |state: &PeerSync| {
            state.stream == StreamState::CaughtUp && !state.pending_removals.is_empty()
        };
        if !self.gc_requested && self.peers.values().any(due) {
            self.gc_requested = true;
            let due = self.peers.iter().filter(|(_, state)| due(state));
            out.extend(due.map(|(peer, _)| Effect::StartExchange(*peer)));
        }
    }

    /// Whether a full exchange of `vnode` that started at `started_at` supplies what this node
    /// lacks, after data loss or for a move.
    pub fn is_filled_by(&self, vnode: VnodeId, started_at: SyncSeq) -> bool {
        let lacks = self.recovery.may_lack_data(vnode) || self.joining.contains_key(&vnode);
        lacks && self.has_all_since(started_at)
    }

    /// An exchange has finished. It is ignored while the WAL is not writable, because its entries
    /// were dropped.
    pub fn on_exchange_done(&mut self, exchange: &CompletedExchange, out: &mut Vec<Effect>) {
        let CompletedExchange { vnode, peer, started_at, is_full, peer_was_eligible } = *exchange;
        if self.wal_unwritable {
            return;
        }
        self.uncompared.remove(&vnode);
        if let Some(state) = self.peers.get_mut(&peer) {
            for vnodes in [&mut state.pending, &mut state.unsettling] {
                if vnodes.get(&vnode).is_some_and(|since| *since <= started_at) {
                    vnodes.remove(&vnode);
                }
            }
            state.last_compared = Some(vnode);
            if self.quorums.remote.vnodes.contains_key(&vnode) {
                state.compared_at.insert(vnode, started_at);
            }
            state.passes_streams &= !state.pending.is_empty();
        }
        if let Some(state) = self.peers.get_mut(&peer)
            && is_full
            && state
                .pending_removals
                .get(&vnode)
                .is_some_and(|pending_removals| *pending_removals <= started_at)
        {
            state.pending_removals.remove(&vnode);
            state.missed_deletes.remove(&vnode);
            let is_blocked = self.blocking_peers().next().is_some();
            self.is_progress_requested &= is_blocked;
            self.gc_requested = self.peers.values().any(|state| !state.pending_removals.is_empty());
        }
        if is_full && started_at >= self.last_loss {
            self.recovery.on_exchanged(vnode, peer, peer_was_eligible);
            self.record_copied(vnode, peer, started_at, peer_was_eligible);
        }
        self.on_vnode_repaired(vnode, peer, started_at);
        self.on_remote_exchange(exchange);
        self.is_unchecked = self.is_unchecked();
        self.check_gap_repaired(peer, out);
        self.check_eligibility(out);
    }

    /// This node now has all that `peer` stored of `vnode` as of `started_at`.
    fn record_copied(
        &mut self,
        vnode: VnodeId,
        peer: NodeId,
        started_at: SyncSeq,
        peer_was_eligible: bool,
    ) {
        let Some(state) = self
            .peers
            .get(&peer)
            .filter(|_| peer_was_eligible && self.needs_copy_from(vnode, peer))
        else {
            return;
        };
        let (fenced, since) = state.fenced;
        if let Some(joining) = self.joining.get_mut(&vnode)
            && joining.epoch <= fenced
            && started_at >= since
        {
            joining.copied_from.insert(peer);
            if self.non_serving.contains(&vnode) && self.is_copied(vnode) {
                // The copy also supplies what an empty data directory lacked.
                self.recovery.retain(|other| other != vnode);
            }
        }
    }

    // ---- consequences -------------------------------------------------------------------------

    fn start_pending_exchanges(&self, out: &mut Vec<Effect>) {
        let due =
            |state: &PeerSync| state.stream == StreamState::CaughtUp && !state.pending.is_empty();
        let due = self.peers.iter().filter(|(_, state)| due(state));
        out.extend(due.map(|(peer, _)| Effect::StartExchange(*peer)));
    }

    fn check_gap_repaired(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        if let Some(state) = self.peers.get_mut(&peer)
            && state.stream == StreamState::CaughtUp
            && state.pending.is_empty()
            && !self.wal_unwritable
            && let Some(after) = state.gap.take()
        {
            out.push(Effect::GapRepaired { peer, after });
        }
    }

    fn check_eligibility(&mut self, out: &mut Vec<Effect>) {
        self.check_far_behind(out);
        // If only its own WAL keeps this node from catching up, it serves reads as a last resort. It
        // recovers before it counts for writes.
        let is_awaited = |state: &PeerSync| {
            matches!(state.stream, StreamState::Disconnected | StreamState::CatchingUp)
        };
        let is_blocked = self.wal_unwritable && !self.peers.values().any(is_awaited);
        if self.is_returning && self.may_end_return() && (self.is_settled() || is_blocked) {
            self.is_returning = false;
        }
        let is_eligible = self.is_quorum_eligible();
        if is_eligible != self.was_eligible {
            self.was_eligible = is_eligible;
            out.push(Effect::EligibilityChanged);
        }
    }

    // ---- queries ------------------------------------------------------------------------------

    /// Whether `vnode` waits for the stream of a replica in this node's quorums, or for an
    /// exchange.
    pub fn is_unsettled(&self, vnode: VnodeId) -> bool {
        self.local_replicas(vnode).any(|peer| self.waits_for(vnode, peer))
    }

    fn waits_for(&self, vnode: VnodeId, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|state| match state.stream {
            StreamState::Disconnected | StreamState::CatchingUp => true,
            StreamState::CaughtUp => {
                state.unsettling.contains_key(&vnode)
                    || self.awaits_comparison(vnode) && state.pending.contains_key(&vnode)
            }
            StreamState::DeclaredDead { .. } => false,
        })
    }

    /// Whether, as far as this node knows, no replica of `vnode` lacks anything.
    pub fn is_clean(&self, vnode: VnodeId) -> bool {
        let Some(others) = self.other_replicas.get(&vnode) else { return true };
        let is_caught_up = |state: &PeerSync| {
            state.stream == StreamState::CaughtUp
                && !state.pending.contains_key(&vnode)
                && !state.pending_removals.contains_key(&vnode)
                && !state.unconfirmed.contains_key(&vnode)
        };
        let lacks = |peer: &NodeId| self.needs_copy_from(vnode, *peer);
        !self.recovery.may_lack_data(vnode)
            && !self.absorbed_hints.contains(&vnode)
            && !others.iter().any(lacks)
            && others.iter().filter_map(|peer| self.peers.get(peer)).all(is_caught_up)
    }

    /// Whether no vnode is unsettled.
    pub fn is_settled(&self) -> bool {
        let is_serving = |vnode: &&VnodeId| !self.non_serving.contains(vnode);
        !self
            .other_replicas
            .keys()
            .filter(is_serving)
            .any(|&vnode| self.is_unsettled(vnode) || self.waits_for_other_regions(vnode))
    }

    /// Whether exchanges may be bringing writes that the streams have left out, key by key.
    pub fn is_under_repair(&self) -> bool {
        self.peers.values().any(|state| state.is_linked() && !state.pending.is_empty())
            || self.remote_repair != RemoteRepair::Idle
    }

    /// Whether recovery is over, and every peer has caught up and has no pending exchange.
    pub fn is_fully_synced(&self) -> bool {
        let is_equal =
            |state: &PeerSync| state.stream == StreamState::CaughtUp && state.pending.is_empty();
        self.recovery.is_eligible() && self.peers.values().all(is_equal)
    }

    /// Whether this node is quorum-eligible as far as its data is concerned.
    pub fn is_quorum_eligible(&self) -> bool {
        self.recovery.is_eligible() && !self.is_returning
    }

    /// Whether the node has peers but has met none since its data directory was created.
    pub fn has_met_no_peer(&self) -> bool {
        self.has_met_no_peer
    }

    /// Whether the node was offline and has not yet synced with the reachable peers.
    pub fn is_returning(&self) -> bool {
        self.is_returning
    }

    /// Whether the initial handshakes have completed or timed out.
    pub fn are_handshakes_done(&self) -> bool {
        self.handshakes_done
    }

    /// The recovery state of the vnodes that may have lost data.
    pub fn recovery(&self) -> &Recovery {
        &self.recovery
    }
}

fn schedule_sync(
    peers: &mut BTreeMap<NodeId, PeerSync>,
    vnode: VnodeId,
    peer: NodeId,
    seq: &mut SyncSeq,
) {
    schedule_after_gap(peers, vnode, peer, seq, true);
}

/// Schedules an exchange for what the stream of `peer` may have left out, including deletes.
fn schedule_after_gap(
    peers: &mut BTreeMap<NodeId, PeerSync>,
    vnode: VnodeId,
    peer: NodeId,
    seq: &mut SyncSeq,
    unsettles: bool,
) {
    schedule_exchange(peers, vnode, peer, seq, unsettles);
    if let Some(state) = peers.get_mut(&peer) {
        state.missed_deletes.insert(vnode);
    }
}

fn schedule_exchange(
    peers: &mut BTreeMap<NodeId, PeerSync>,
    vnode: VnodeId,
    peer: NodeId,
    seq: &mut SyncSeq,
    unsettles: bool,
) {
    if let Some(state) = peers.get_mut(&peer) {
        let seq = seq.next();
        state.unsettling.extend(unsettles.then_some((vnode, seq)));
        state.pending.insert(vnode, seq);
        state.pending_removals.insert(vnode, seq);
    }
}

#[cfg(test)]
mod tests;
