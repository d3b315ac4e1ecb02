//! One member of the metadata Raft group, as a sans-I/O state machine. It replicates the topology
//! document and the users and, as leader, drives topology changes step by step.
//!
//! ```text
//!  request: add n4 ─► leader plans ─► commit version 2 ─► members apply it and report ─┐
//!                           ▲                                                          │
//!                           └────────── enough have applied it: version 3 ◄────────────┘
//! ```
//!
//! Invariants: there is one document per epoch. A member reports a version as applied only once it
//! is on its disk, so it never routes by an older one again. Without a majority nothing changes,
//! and every member keeps routing by the version it has.
//!
//! An amnesiac member does not vote until it has recovered ([`super::amnesia`]). If the newest
//! version was committed only on disks that are lost, but other members route by it, the next
//! version is built on their topology. If a member that may have later commits was given up, the
//! term moves to a new [era](era_start), and so do the next topology and the next users.

use std::borrow::Cow;
use std::collections::BTreeSet;
use std::mem;
use std::sync::Arc;

use bytes::Bytes;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_raft::config::RaftConfig;
use kvorum_raft::log::{EntryPayload, LogEntry, LogId, LogIndex, RaftLog, RaftSnapshot, Term};
use kvorum_raft::message::{Message, RaftRpc};
use kvorum_raft::state_machine::{Effect, Raft, RaftTiming};
use kvorum_ring::keyspaces::KeyspaceError;
use kvorum_ring::member::Member;
use kvorum_ring::topology::{Epoch, MigrationStage, Topology};

use super::abandon::{EPOCH_JUMP, era_start};
use super::amnesia::{AmnesiaGuard, GroupView, RecoveryStatus};
use super::contract_change::ContractReport;
use super::document::{RingState, TopologyChange, TopologyDocument};
use super::layout::LayoutFacts;
use super::leaving_members::LeavingMembers;
use super::log_payload::LogPayload;
use super::message::{MetaMessage, MetaRequest, MetaResponse};
use super::migration::{MigrationReport, MigrationReports, next_step};
use super::persistent_state::PersistentState;
use super::users::{UserDelta, UserDocument};
use super::vnode_transfer::VnodeTransfers;
use super::voters::{VoterCandidates, VoterPlanner, select_voters};

/// Maximum number of vnodes that move to or from one member at a time.
const MOVING_MAX: usize = 24;

/// How many election timeouts a learner gets to catch up. An amnesiac one needs more than two.
const CATCH_UP_TIMEOUTS: u64 = 8;

/// Log entries kept after the last snapshot before the log is compacted.
const ENTRIES_MAX: u64 = 64;

/// Errors for the client. The leading code says whether it may retry.
const NO_LEADER: &str =
    "TRYAGAIN no majority of the metadata voters is reachable, nothing was done";
const BUSY: &str = "TRYAGAIN another topology update is in progress, nothing was done";
const USERS_CHANGED: &str = "TRYAGAIN the users were changed meanwhile, nothing was done";
const SUPERSEDED: &str =
    "UNCERTAIN the metadata leader changed during the request; check whether it was applied";

/// Work for the driver, to be done in field order.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Ready {
    /// Persist [`MetaGroup::persistent_state`] first. If that fails, do nothing else and restart
    /// the member from the previously persisted state.
    pub must_persist: bool,
    /// Apply [`MetaGroup::document`], then call [`MetaGroup::on_applied`].
    pub must_apply: bool,
    /// Messages to send to other members.
    pub messages: Vec<(NodeId, MetaMessage)>,
    /// Responses to requests submitted at this member.
    pub responses: Vec<(u64, MetaResponse)>,
}

/// A proposal of the leader that is not yet applied.
#[derive(Clone, PartialEq, Eq, Debug)]
struct Proposal {
    log_id: LogId,
    /// The requesting member and its request number; `None` for a migration step.
    requester: Option<(NodeId, u64)>,
}

/// One member of the metadata Raft group.
#[derive(Debug)]
pub struct MetaGroup {
    me: NodeId,
    raft: Raft,
    pub(super) amnesia: AmnesiaGuard,
    document: TopologyDocument,
    /// The document holds only the topology received on joining; the running change is not known
    /// yet.
    is_provisional: bool,
    /// The newest users known to be committed, from any source.
    users: Arc<UserDocument>,
    /// The version of the users in the last applied entry. Every member has it before it applies
    /// the next entry, so only this version can be the base of a delta.
    logged_users_version: Option<u64>,
    /// The term of the last entry that this process has applied.
    applied_term: Option<Term>,
    /// The epoch that this member routes by.
    applied_epoch: Epoch,
    /// The newest topology on this member's disk, from any source.
    topology: Arc<Topology>,
    /// Members that an operator has declared dead.
    declared_dead: BTreeSet<NodeId>,
    transfers: VnodeTransfers,
    has_pending_sync: bool,
    /// Whether a group of level `linear` does not have its planned voters yet.
    has_moving_groups: bool,
    contracts: ContractReport,
    layout: LayoutFacts,
    reports: MigrationReports,
    unreachable: BTreeSet<NodeId>,
    leaving: LeavingMembers,
    planner: VoterPlanner,
    proposal: Option<Proposal>,
    /// When this member next sends its report.
    next_report_at: MonotonicMs,
    /// No migration step is proposed before this time. Every member writes each version to disk,
    /// which also delays clients, so vnodes that are ready at about the same time are batched.
    next_step_at: MonotonicMs,
    timing: RaftTiming,
}

impl PersistentState {
    /// The initial state of a cluster whose nodes all compute the same `document`.
    pub fn initial(document: &TopologyDocument) -> PersistentState {
        let members = document.topology.members();
        let voters = select_voters(members, &BTreeSet::new());
        let learners = members.iter().map(|one| one.node).filter(|node| !voters.contains(node));
        let config = RaftConfig { learners: learners.collect(), ..RaftConfig::of(voters) };
        let state = Bytes::from(document.to_bytes());
        let log = RaftLog::new(RaftSnapshot::initial(config, state), []);
        PersistentState { has_amnesia: true, hard_state: Default::default(), log }
    }

    /// The initial state of a node that has received the document but not yet the Raft log. It may
    /// have been a voter before, with another disk.
    pub fn joining(document: &TopologyDocument) -> PersistentState {
        let snapshot =
            RaftSnapshot { state: Bytes::from(document.to_bytes()), ..RaftSnapshot::default() };
        PersistentState {
            has_amnesia: true,
            hard_state: Default::default(),
            log: RaftLog::new(snapshot, []),
        }
    }

    /// The newest document known to be committed.
    pub fn document(&self) -> Option<TopologyDocument> {
        LogPayload::decode(&self.log.snapshot().state).ok()?.topology
    }
}

impl MetaGroup {
    /// Starts a member from its persistent state. `None` if that holds no document.
    pub fn new(
        me: NodeId,
        persisted: PersistentState,
        timing: RaftTiming,
        seed: u64,
        now: MonotonicMs,
    ) -> Option<MetaGroup> {
        let payload = LogPayload::decode(&persisted.log.snapshot().state).ok()?;
        let document = payload.topology?;
        Some(MetaGroup {
            me,
            users: Arc::new(payload.users.unwrap_or_default()),
            logged_users_version: None,
            applied_term: None,
            is_provisional: persisted.log.last() == LogId::default(),
            raft: Raft::new(me, persisted.hard_state, persisted.log, timing, seed, now),
            // Upper bound on how long a candidate waits for votes.
            amnesia: AmnesiaGuard::new(
                persisted.has_amnesia,
                MonotonicMs(now.0 + 2 * timing.election_timeout_ms + timing.heartbeat_ms),
            ),
            // The rest of the node may not have applied the committed document.
            applied_epoch: Epoch(0),
            topology: Arc::new(document.topology.clone()),
            declared_dead: BTreeSet::new(),
            leaving: LeavingMembers::new(&document),
            document,
            transfers: VnodeTransfers::default(),
            has_pending_sync: true,
            has_moving_groups: false,
            contracts: ContractReport::default(),
            layout: LayoutFacts::default(),
            reports: MigrationReports::new(),
            unreachable: BTreeSet::new(),
            planner: VoterPlanner::new(CATCH_UP_TIMEOUTS * timing.election_timeout_ms),
            proposal: None,
            next_report_at: now,
            next_step_at: now,
            timing,
        })
    }

    /// The state to persist.
    pub fn persistent_state(&self) -> PersistentState {
        PersistentState {
            has_amnesia: self.amnesia.has_amnesia(),
            hard_state: self.raft.hard_state(),
            log: self.raft.log().clone(),
        }
    }

    /// The newest document known to be committed.
    pub fn document(&self) -> &TopologyDocument {
        &self.document
    }

    /// The newest users known to be committed.
    pub fn users(&self) -> &Arc<UserDocument> {
        &self.users
    }

    /// Whether it has applied all that was committed before the present leader's term. Until then,
    /// its own log may have newer users.
    pub fn has_caught_up(&self) -> bool {
        self.leader().is_some() && self.applied_term == Some(self.raft.hard_state().term)
    }

    /// Takes committed users from any source. Returns whether they are newer.
    pub fn on_users(&mut self, users: &Arc<UserDocument>) -> bool {
        if Arc::ptr_eq(users, &self.users) {
            return false;
        }
        let order = users.cmp(&self.users);
        // Sharing an equal document makes the next comparison free.
        if order.is_ge() {
            self.users = users.clone();
        }
        order.is_gt()
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        self.raft.leader()
    }

    /// The group's Raft configuration.
    pub fn members(&self) -> &RaftConfig {
        self.raft.members()
    }

    /// The latest time at which `on_time` must be called.
    #[cfg(test)]
    pub fn deadline(&self) -> MonotonicMs {
        if self.amnesia.has_amnesia() {
            self.next_report_at
        } else {
            self.next_report_at.min(self.raft.deadline())
        }
    }

    fn is_leader(&self) -> bool {
        self.raft.leader() == Some(self.me)
    }

    /// The epoch that this member routes by.
    pub fn applied_epoch(&self) -> Epoch {
        self.applied_epoch
    }

    // ---- local events ----

    /// Records that the whole node now routes by the document of `epoch`.
    pub fn on_applied(&mut self, epoch: Epoch, now: MonotonicMs, out: &mut Ready) {
        self.applied_epoch = self.applied_epoch.max(epoch);
        if self.document.epoch() <= self.applied_epoch {
            self.transfers.on_document(self.me, &self.document);
        }
        self.send_report(now, out);
    }

    /// Vnodes still to be fetched, each with a source and the epoch that the source must have
    /// applied.
    pub fn missing(&self) -> impl Iterator<Item = (VnodeId, NodeId, Epoch)> + '_ {
        self.transfers.missing()
    }

    /// Records that all of `from`'s copy of a vnode was fetched after `from` had applied `epoch`.
    pub fn on_fetched(&mut self, vnode: VnodeId, from: NodeId, epoch: Epoch) {
        self.transfers.on_fetched(vnode, from, epoch);
    }

    /// A member has reconnected; messages in flight to it may be lost.
    pub fn on_connected(&mut self, node: NodeId, now: MonotonicMs, out: &mut Ready) {
        self.raft.reset_progress(node, now);
        // A new cluster needs the report of every member. Until it has them, the failure of one
        // member blocks all topology changes, so do not wait for the next heartbeat.
        if self.amnesia.has_amnesia() {
            out.messages.push((node, MetaMessage::Recovery(self.recovery_status())));
        }
    }

    /// Sets whether this member holds data that other members still lack.
    pub fn on_pending_sync(&mut self, has_pending_sync: bool) {
        self.has_pending_sync = has_pending_sync;
    }

    /// Sets whether a group of level `linear` is still moving to the replicas that the document
    /// plans for it. A change does not end before, or the group could lose voters that it needs.
    pub fn on_moving_groups(&mut self, has_moving_groups: bool) {
        self.has_moving_groups = has_moving_groups;
    }

    /// Hands leadership to another voter, if this member leads and one is up to date.
    pub fn resign(&mut self, now: MonotonicMs, out: &mut Ready) {
        let mut voters = self.members().voters.iter().copied();
        if let Some(next) =
            voters.find(|node| *node != self.me && self.raft.is_caught_up(*node, now))
        {
            self.drive_raft(now, out, |raft, now, effects| {
                _ = raft.transfer_leadership(next, now, effects);
            });
        }
    }

    /// Sets this member's contract report.
    pub fn on_contracts(&mut self, bound: ContractReport) {
        self.contracts = bound;
    }

    /// Sets what this member knows about the layout.
    pub fn on_layout(&mut self, facts: LayoutFacts) {
        self.layout = facts;
    }

    /// Sets the members that have been unreachable for a long time.
    pub fn on_unreachable(&mut self, unreachable: BTreeSet<NodeId>) {
        self.unreachable = unreachable;
    }

    /// Sets the members that are away now, for however short a time.
    pub fn on_absent(&mut self, absent: BTreeSet<NodeId>) {
        self.leaving.absent = absent;
        self.leaving.observe(&self.document);
    }

    /// Reports the applied epoch and transfer progress to the leader.
    fn send_report(&mut self, now: MonotonicMs, out: &mut Ready) {
        let filled = self.transfers.filled();
        let (epoch, has_pending_sync, contracts) =
            (self.applied_epoch, self.has_pending_sync, self.contracts.clone());
        let report = MigrationReport {
            epoch,
            filled,
            has_pending_sync,
            contracts,
            ..MigrationReport::default()
        };
        match self.raft.leader() {
            Some(leader) if leader == self.me => {
                self.reports.insert(self.me, report);
                self.advance(now, out);
            }
            Some(leader) => out.messages.push((leader, MetaMessage::Report(report))),
            None => {}
        }
    }

    // ---- loss of the majority ----

    /// Forces a new configuration without `lost`, whom an operator has declared permanently lost
    /// and without whom there is no majority. The survivors continue from this member's state.
    /// Returns the new epoch.
    ///
    /// # Errors
    /// The reason why nothing was changed.
    pub fn abandon(
        &mut self,
        lost: &BTreeSet<NodeId>,
        now: MonotonicMs,
        out: &mut Ready,
    ) -> MetaResponse {
        if let Some(leader) = self.raft.leader() {
            return Err(format!(
                "the voter majority is intact ({leader} leads); use `kvorum cluster commit \
                 remove` or `replace`"
            ));
        }
        // If two members are forced at once, their epochs differ and the higher one wins.
        let epoch_jump = EPOCH_JUMP + u64::from(self.me.0);
        let next = self.layout.align(self.base_document().without(lost, epoch_jump)?.document);
        let members = next.topology.members();
        let voters = select_voters(members, &self.raft.members().voters);
        let learners = members.iter().map(|one| one.node).filter(|node| !voters.contains(node));
        let config = RaftConfig { learners: learners.collect(), ..RaftConfig::of(voters) };
        let (term, known) = (self.raft.term(), self.raft.log().last().index);
        // Ahead of every other member's log, so that they accept this one.
        let last = LogId { term: Term(term.0 + epoch_jump), index: LogIndex(known.0 + epoch_jump) };
        let state = LogPayload::encode(Some(&next), &self.users);
        self.learn_term(self.me, last.term, now, out);
        let snapshot = RaftSnapshot { last, members: config, state: state.clone() };
        self.raft.replace_log(RaftLog::new(snapshot, []), now);
        self.amnesia.mark_recovered();
        self.on_committed(&state, out);
        out.must_persist = true;
        Ok(self.document.epoch())
    }

    // ---- timers and messages ----

    /// Advances the clock.
    pub fn on_time(&mut self, now: MonotonicMs, out: &mut Ready) {
        if self.amnesia.has_amnesia() {
            self.raft.forget_silent_leader(now);
        } else {
            self.drive_raft(now, out, |raft, now, effects| raft.on_time(now, effects));
        }
        if now < self.next_report_at {
            return;
        }
        self.next_report_at = MonotonicMs(now.0 + self.timing.heartbeat_ms);
        if self.amnesia.has_amnesia() {
            // A member that has stopped answering may have learned more since.
            self.amnesia
                .expire_before(MonotonicMs(now.0.saturating_sub(3 * self.timing.heartbeat_ms)));
            let voters = self.raft.members().members();
            let peers: BTreeSet<NodeId> =
                self.others().chain(voters).filter(|node| *node != self.me).collect();
            let status = self.recovery_status();
            out.messages
                .extend(peers.into_iter().map(|node| (node, MetaMessage::Recovery(status))));
            self.try_end_amnesia(now, out);
        }
        self.send_report(now, out);
    }

    /// Handles a message from another member.
    pub fn on_meta_message(
        &mut self,
        from: NodeId,
        word: MetaMessage,
        now: MonotonicMs,
        out: &mut Ready,
    ) {
        match word {
            MetaMessage::Raft(message) => self.on_raft_message(from, message, now, out),
            MetaMessage::Report(report) => {
                if self.is_leader() {
                    self.reports.insert(from, report);
                    self.advance(now, out);
                }
            }
            MetaMessage::Request(number, request) => {
                self.on_request((from, number), &request, now, out)
            }
            MetaMessage::Response(number, answer) => out.responses.push((number, answer)),
            MetaMessage::Recovery(status) => self.on_recovery_status(from, status, now, out),
            MetaMessage::LogCopy(log) => self.on_log_copy(from, log, now, out),
            // The node keeps track of these, and passes the result to `on_layout` and `on_users`.
            MetaMessage::Layout(_) | MetaMessage::Users(_) | MetaMessage::UsersApplied(_) => {}
        }
    }

    fn on_raft_message(
        &mut self,
        from: NodeId,
        message: Message,
        now: MonotonicMs,
        out: &mut Ready,
    ) {
        let wants_votes = matches!(
            message.body,
            RaftRpc::PreVote { .. } | RaftRpc::RequestVote { .. } | RaftRpc::TimeoutNow
        );
        if !(wants_votes && self.amnesia.has_amnesia()) {
            self.drive_raft(now, out, |raft, now, effects| {
                raft.on_message(from, message, now, effects)
            });
        }
    }

    // ---- amnesia ----

    /// Records that this topology is on disk, whatever its source.
    pub fn on_topology(&mut self, topology: &Arc<Topology>) {
        if topology.epoch() > self.topology.epoch() {
            self.topology = topology.clone();
        }
    }

    /// Sets the members that an operator has declared dead.
    pub fn on_declared_dead(&mut self, declared_dead: BTreeSet<NodeId>) {
        self.declared_dead = declared_dead;
    }

    /// Whether this member may have lost Raft state and therefore must not vote yet.
    pub fn has_amnesia(&self) -> bool {
        self.amnesia.has_amnesia()
    }

    /// The members that this amnesiac member waits for, because they may know what it has lost.
    pub fn awaited(&self) -> BTreeSet<NodeId> {
        let members = self.others().collect();
        match self.amnesia.has_amnesia() {
            true => self.amnesia.silent_members(&self.group_view(&members)),
            false => BTreeSet::new(),
        }
    }

    /// All other members that are not declared dead.
    fn others(&self) -> impl Iterator<Item = NodeId> + '_ {
        let members = self.topology.members().iter().map(|member| member.node);
        members.filter(|node| *node != self.me && !self.declared_dead.contains(node))
    }

    fn recovery_status(&self) -> RecoveryStatus {
        RecoveryStatus {
            has_amnesia: self.amnesia.has_amnesia(),
            term: self.raft.term(),
            last: self.raft.log().last(),
            epoch: self.topology.epoch(),
        }
    }

    fn group_view<'a>(&'a self, members: &'a BTreeSet<NodeId>) -> GroupView<'a> {
        let (config, leader) = (self.raft.members(), self.raft.leader());
        GroupView { me: self.me, own: self.recovery_status(), config, leader, members }
    }

    fn on_recovery_status(
        &mut self,
        from: NodeId,
        status: RecoveryStatus,
        now: MonotonicMs,
        out: &mut Ready,
    ) {
        if status.has_amnesia {
            // The sender may have lost entries that it had acknowledged.
            self.raft.reset_progress(from, now);
            if !self.amnesia.has_amnesia() {
                out.messages.push((from, MetaMessage::Recovery(self.recovery_status())));
            }
            // A leader would replicate its log. Without one, any member that is ahead sends a copy.
            if self.raft.leader().is_none() && self.raft.log().last() > status.last {
                out.messages.push((from, MetaMessage::LogCopy(self.raft.log().clone())));
            }
        }
        if self.amnesia.has_amnesia() {
            self.amnesia.record(from, status, now);
            self.learn_term(from, status.term, now, out);
            self.try_end_amnesia(now, out);
        }
    }

    fn learn_term(&mut self, from: NodeId, term: Term, now: MonotonicMs, out: &mut Ready) {
        let late = Message { term, body: RaftRpc::StaleTerm };
        self.drive_raft(now, out, |raft, now, effects| raft.on_message(from, late, now, effects));
    }

    /// Handles a copy of another member's log, and adopts it if it is ahead of the local one.
    fn on_log_copy(&mut self, from: NodeId, log: RaftLog, now: MonotonicMs, out: &mut Ready) {
        let has_leader = self.raft.leader().is_some();
        if !self.amnesia.has_amnesia() || has_leader || log.last() <= self.raft.log().last() {
            return;
        }
        self.learn_term(from, log.last().term, now, out);
        self.on_committed(&log.snapshot().state.clone(), out);
        self.raft.replace_log(log, now);
        out.must_persist = true;
        self.try_end_amnesia(now, out);
    }

    /// Ends the amnesia if this member has recovered everything it may have lost.
    fn try_end_amnesia(&mut self, now: MonotonicMs, out: &mut Ready) {
        let members = self.others().collect();
        if !self.amnesia.has_amnesia() || !self.amnesia.can_recover(&self.group_view(&members), now)
        {
            return;
        }
        if self.raft.members().voters.is_empty() {
            // No member has the Raft log any more, or it was not in the snapshots that all were
            // restored from.
            self.raft.replace_log(PersistentState::initial(&self.base_document()).log, now);
        }
        let is_member = |node: &NodeId| self.topology.member(*node).is_some();
        if self.leader().is_none() && self.declared_dead.iter().any(is_member) {
            let highest = self.raft.term().0.max(self.topology.epoch().0).max(self.users.version);
            self.learn_term(self.me, Term(era_start(highest) + EPOCH_JUMP), now, out);
        }
        self.amnesia.mark_recovered();
        self.drive_raft(now, out, |raft, now, effects| raft.abstain(now, effects));
        out.must_persist = true;
    }

    /// `document` with an epoch that is not before the era of the term.
    fn in_era(&self, document: TopologyDocument) -> TopologyDocument {
        let behind = era_start(self.raft.term().0).saturating_sub(document.epoch().0);
        TopologyDocument { topology: document.topology.skip_epochs(behind), ..document }
    }

    fn has_newest_document(&self) -> bool {
        self.topology.epoch() <= self.document.epoch() && !self.is_provisional
    }

    /// The base for the next version: the newest topology in use, even if the voters that committed
    /// it have lost their disks.
    fn base_document(&self) -> TopologyDocument {
        let topology = &self.topology;
        if self.has_newest_document() {
            return self.document.clone();
        }
        // Addresses may differ from member to member.
        let is_there = |member: &Member| {
            topology.member(member.node).is_some_and(|known| known.eq_ignoring_endpoints(member))
        };
        let is_same = |change: &TopologyChange| {
            change.to.members.iter().all(is_there)
                && change.to.lists.lists.len() == usize::from(topology.vnodes())
        };
        let vnodes = (0..topology.vnodes()).map(VnodeId);
        let is_moving =
            vnodes.into_iter().any(|v| topology.placement(v).stage != MigrationStage::Stable);
        // The change's target is lost too, so roll back the moves that it started.
        let back = || {
            let side = RingState::of(topology);
            TopologyChange { from: side.clone(), to: side, is_abort: true, lost: BTreeSet::new() }
        };
        let change = self.document.change.clone().filter(is_same);
        TopologyDocument {
            topology: (**topology).clone(),
            contract: self.document.contract,
            change: change.or_else(|| is_moving.then(back)),
        }
    }

    /// Feeds an input to Raft and handles the resulting effects.
    fn drive_raft(
        &mut self,
        now: MonotonicMs,
        out: &mut Ready,
        what: impl FnOnce(&mut Raft, MonotonicMs, &mut Vec<Effect>),
    ) {
        let (mut effects, was_leader) = (Vec::new(), self.is_leader());
        what(&mut self.raft, now, &mut effects);
        self.raft.flush(now, &mut effects);
        for effect in effects {
            match effect {
                Effect::SaveHardState(_) | Effect::Append(..) | Effect::Compact(_) => {
                    out.must_persist = true
                }
                Effect::Restore { snapshot, .. } => {
                    out.must_persist = true;
                    self.on_committed(&snapshot.state, out);
                }
                Effect::Send(_, Message { body: RaftRpc::AppendAccepted { .. }, .. })
                    if !self.amnesia.can_acknowledge() => {}
                Effect::Send(to, message) => out.messages.push((to, MetaMessage::Raft(message))),
                Effect::Apply(index, entry) => self.apply(index, &entry, out),
                Effect::ReadReady(_) | Effect::ReadAborted(_) | Effect::ReadStored(..) => {}
            }
        }
        if was_leader != self.is_leader() {
            // Members report again to the new leader.
            self.reports.clear();
            self.planner.reset();
            if let Some(Proposal { requester: Some(requester), .. }) = self.proposal.take() {
                self.respond(requester, Err(SUPERSEDED.to_owned()), out);
            }
        }
    }

    fn apply(&mut self, index: LogIndex, entry: &LogEntry, out: &mut Ready) {
        self.applied_term = Some(entry.term);
        let log_id = LogId { term: entry.term, index };
        let is_ours = self.proposal.as_ref().is_some_and(|proposed| proposed.log_id.index <= index);
        let proposed = if is_ours { self.proposal.take() } else { None };
        let mut is_new = false;
        if let EntryPayload::Command(bytes) = &entry.payload {
            let payload = LogPayload::decode(bytes).unwrap_or_default();
            self.logged_users_version = payload.users_version().or(self.logged_users_version);
            is_new = self.on_committed(bytes, out);
        }
        let is_new_document = is_new && !LogPayload::is_delta(entry.payload.command());
        if is_new_document || index.0 > self.raft.log().snapshot().last.index.0 + ENTRIES_MAX {
            // The entry is on disk, so persist the snapshot with the next one. An extra write would
            // delay clients.
            let state = LogPayload::encode(Some(&self.document), &self.users);
            self.raft.compact(index, state, &mut Vec::new());
        }
        if let Some(Proposal { log_id: wanted, requester: Some(requester) }) = proposed {
            let is_done = wanted == log_id && is_new;
            let answer = if is_done { Ok(self.document.epoch()) } else { Err(BUSY.to_owned()) };
            self.respond(requester, answer, out);
        }
    }

    /// Handles a committed entry or snapshot. Returns whether anything in it is new.
    fn on_committed(&mut self, bytes: &[u8], out: &mut Ready) -> bool {
        let LogPayload { topology, users, delta } = LogPayload::decode(bytes).unwrap_or_default();
        let users = users.or_else(|| self.users_after(&delta?));
        users.is_some_and(|users| self.on_users(&Arc::new(users)))
            | topology.is_some_and(|document| self.on_document(document, out))
    }

    /// The result of `delta`, if that is the successor of the newest users.
    fn users_after(&self, delta: &UserDelta) -> Option<UserDocument> {
        delta.apply(&self.users).filter(|next| next.version == self.users.version + 1)
    }

    /// Only a newer epoch is accepted: of two versions with the same base, the first wins.
    fn on_document(&mut self, document: TopologyDocument, out: &mut Ready) -> bool {
        let (epoch, known) = (document.epoch(), self.document.epoch());
        let is_next = epoch > known || epoch == known && self.is_provisional;
        if is_next {
            (self.document, self.is_provisional) = (document, false);
            out.must_apply = true;
            // The topology may already have arrived by another route.
            if epoch <= self.applied_epoch {
                self.transfers.on_document(self.me, &self.document);
            }
        }
        is_next
    }

    // ---- leader ----

    /// Submits a request from a local client. The response carries `number`.
    pub fn submit(&mut self, number: u64, request: MetaRequest, now: MonotonicMs, out: &mut Ready) {
        match self.raft.leader() {
            Some(leader) if leader == self.me => {
                self.on_request((self.me, number), &request, now, out)
            }
            Some(leader) => out.messages.push((leader, MetaMessage::Request(number, request))),
            None => out.responses.push((number, Err(self.no_leader_error()))),
        }
    }

    fn no_leader_error(&self) -> String {
        let awaited: Vec<String> = self.awaited().iter().map(ToString::to_string).collect();
        match awaited.is_empty() {
            true => NO_LEADER.to_owned(),
            false => format!(
                "TRYAGAIN {} may have newer metadata and is unreachable, nothing was done",
                awaited.join(", ")
            ),
        }
    }

    fn respond(&self, (node, number): (NodeId, u64), answer: MetaResponse, out: &mut Ready) {
        if node == self.me {
            out.responses.push((number, answer));
        } else {
            out.messages.push((node, MetaMessage::Response(number, answer)));
        }
    }

    /// Whether this member leads, has committed an entry of its term and has no open proposal.
    fn can_propose(&self) -> bool {
        let log = self.raft.log();
        let is_own = log.term_at(self.raft.committed()) == Some(self.raft.term());
        self.is_leader() && self.proposal.is_none() && is_own
    }

    fn on_request(
        &mut self,
        requester: (NodeId, u64),
        request: &MetaRequest,
        now: MonotonicMs,
        out: &mut Ready,
    ) {
        let possible = |next: Result<TopologyDocument, KeyspaceError>| {
            let next = next.map_err(|why| why.to_string())?;
            next.check_feasible(&self.reports).map_err(|why| why.to_string())
        };
        let base = || self.in_era(self.base_document());
        let next = match request {
            _ if !self.is_leader() => Err(NO_LEADER.to_owned()),
            _ if !self.can_propose() => Err(BUSY.to_owned()),
            MetaRequest::Commit(ops) => {
                let document = base();
                self.layout.plan(&document, ops).map_err(|why| why.to_string()).and_then(|change| {
                    let next = document.next_version(Some(change), document.placements());
                    next.map_err(|why| why.to_string())
                })
            }
            MetaRequest::Abort => {
                base().aborted().ok_or_else(|| "no change is in progress".to_owned())
            }
            MetaRequest::Prefer(node) => base().preferring(*node),
            MetaRequest::Create(prefix, contract, layout) => {
                possible(base().with_keyspace(prefix, *contract, *layout))
            }
            MetaRequest::CreateInRegions(prefix, contract, layout, options) => {
                possible(base().with_keyspace_in(prefix, *contract, Some(*layout), options))
            }
            MetaRequest::AddPrefix(prefix, primary) => {
                possible(base().with_further_prefix(prefix, primary))
            }
            MetaRequest::Drop(prefix) => possible(base().without_keyspace(prefix)),
            MetaRequest::SetPolicy(prefix, policy) => possible(base().with_policy(prefix, *policy)),
            MetaRequest::SetContract(prefix, contract) => {
                possible(base().with_keyspace_contract(prefix, *contract))
            }
            MetaRequest::SetUsers(users) if users.version == self.users.version + 1 => {
                return self.propose(self.users_payload(users, None), Some(requester), now, out);
            }
            MetaRequest::ChangeUsers(delta) => match self.users_after(delta) {
                Some(users) => {
                    let payload = self.users_payload(&users, Some(delta));
                    return self.propose(payload, Some(requester), now, out);
                }
                None => Err(USERS_CHANGED.to_owned()),
            },
            MetaRequest::SetUsers(_) => Err(USERS_CHANGED.to_owned()),
        };
        match next {
            Ok(next) => {
                self.propose(self.layout.align(next).to_bytes().into(), Some(requester), now, out);
            }
            Err(why) => self.respond(requester, Err(why), out),
        }
    }

    /// The entry for the successor of the newest users, to which `delta` leads.
    fn users_payload(&self, users: &UserDocument, delta: Option<&UserDelta>) -> Bytes {
        let era = era_start(self.raft.term().0);
        match delta.filter(|_| self.logged_users_version == Some(self.users.version)) {
            Some(delta) if users.version >= era => LogPayload::encode_delta(delta),
            _ => LogPayload::encode(None, &users.with_version(users.version.max(era))),
        }
    }

    fn propose(
        &mut self,
        payload: Bytes,
        requester: Option<(NodeId, u64)>,
        now: MonotonicMs,
        out: &mut Ready,
    ) {
        let mut taken = None;
        // A single-voter group commits at once, so record the proposal first.
        let log_id = LogId { term: self.raft.term(), index: self.raft.log().last().index.next() };
        self.proposal = Some(Proposal { log_id, requester });
        self.drive_raft(now, out, |raft, now, effects| {
            taken = raft.propose(payload, now, effects).ok()
        });
        if taken.is_none()
            && let Some(Proposal { requester: Some(requester), .. }) = self.proposal.take()
        {
            self.respond(requester, Err(BUSY.to_owned()), out);
        }
    }

    /// Proposes the next step, if this member leads and the reports allow it.
    fn advance(&mut self, now: MonotonicMs, out: &mut Ready) {
        if !self.can_propose() {
            return;
        }
        if now < self.next_step_at {
            self.next_report_at = self.next_report_at.min(self.next_step_at);
            return;
        }
        let mut reports = mem::take(&mut self.reports);
        self.unreachable.iter().for_each(|node| _ = reports.entry(*node).or_default());
        self.leaving.observe(&self.document);
        for (node, report) in &mut reports {
            report.is_unreachable = self.unreachable.contains(node);
            report.is_awaited = self.leaving.is_awaited(*node);
        }
        self.reports = reports;
        // Before the first committed change, a newer topology was installed on purpose; leave it
        // alone.
        let base = match self.document.epoch() {
            Epoch(0..=1) => Cow::Borrowed(&self.document),
            _ if self.has_newest_document() => Cow::Borrowed(&self.document),
            _ => Cow::Owned(self.base_document()),
        };
        let next = next_step(&base, &self.reports, MOVING_MAX).or_else(|| {
            // The voters have lost the newest version, so commit it again.
            let is_lost = base.epoch() > self.document.epoch();
            is_lost
                .then(|| base.next_version(base.change.clone(), base.placements()).ok())
                .flatten()
        });
        let next = next.filter(|next| {
            next.change.is_some() || base.change.is_none() || !self.has_moving_groups
        });
        // Leaving members go silent after the last step, so they must not be voters by then.
        let last = next.as_ref().filter(|next| next.change.is_none());
        let members = last.unwrap_or(&base).topology.members();
        let config = self.raft.members();
        let all = base.topology.members().iter().map(|member| member.node);
        let caught_up = &all.clone().filter(|node| self.raft.is_caught_up(*node, now)).collect();
        let is_moving = base.change.is_some() && last.is_none();
        let candidates = VoterCandidates {
            members,
            current_voters: &config.voters,
            caught_up,
            unreachable: &self.unreachable,
            is_moving,
        };
        let planned = self.planner.plan(&candidates, now);
        // A change ends only with its final voters, so that its end means the promised fault
        // tolerance.
        let is_final = planned.is_some();
        let wanted = planned.unwrap_or_else(|| config.voters.clone());
        let learners: BTreeSet<NodeId> = all.filter(|node| !wanted.contains(node)).collect();
        let is_settled =
            (&config.voters, &config.learners, config.is_joint()) == (&wanted, &learners, false);
        if let Some(next) = next.filter(|next| next.change.is_some() || is_settled && is_final) {
            self.next_step_at = MonotonicMs(now.0 + self.timing.heartbeat_ms);
            return self.propose(self.in_era(next).to_bytes().into(), None, now, out);
        }
        if !is_settled {
            // Rejected while another configuration change runs; the next heartbeat retries.
            self.drive_raft(now, out, |raft, now, effects| {
                _ = raft.change_members(wanted, learners, now, effects);
            });
        }
    }
}
