//! One member's state machine for one group. Every member of the cluster has one: without a lane it
//! only tracks the leader, until that leader makes it a replica and sends it a copy.
//!
//! ```text
//!  loading ──► following ◄──── quiescing ◄── leading ──► handing over
//!     ▲            │ └────────────│────────────▲
//!     └─ conflict ─┘── open entry ┘
//! ```
//!
//! The driver feeds inputs, calls [`Replica::flush`] after each batch of them, and handles the
//! effects in order. Messages from a peer's earlier process must not arrive after
//! [`Replica::on_connected`].
//!
//! Invariant: commands run only while this member leads, and the leader's entries are appended only
//! while no command runs.

pub mod amnesia;
mod copied_disk;
pub mod disk_space;
mod divergence;
pub mod election_outlook;
mod idle;
mod leader;
pub mod leader_progress;
mod pacing;

use std::collections::{BTreeMap, BTreeSet};
use std::mem;
use std::num::NonZeroU64;

use kvorum_base::id::NodeId;
use kvorum_base::rng::SplitMix64;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::log::{LogEntry, LogId, LogIndex, RaftLog, Term};
use kvorum_raft::message::{self as raft, RaftRpc};
use kvorum_raft::state_machine::{Effect as RaftEffect, HardState, LogStorage, Raft, RaftTiming};

use super::clock::GroupClock;
use super::held::{HeldQueue, Outcome};
use super::lane::{Keep, Lane, LanePosition, Seal, SealTracker, StoredEntries, split_command};
use super::message::{GroupRpc, MemberPhase, Message, ReplicaStatus};
use super::rules::{Rule, Rules};

use disk_space::{DiskHealth, Retention};
use leader::Leadership;

/// A peer that is alive counts as responsive for this many election timeouts after its last
/// message.
const SILENT_TIMEOUTS_MAX: u64 = 16;

/// Committed entries stay in memory up to this many, for followers that lag a little.
const WINDOW_ENTRIES_MAX: u64 = 2_048;
const WINDOW_SIZE_MAX: usize = 8 << 20;

/// The fixed parameters of a replica.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// This member.
    pub me: NodeId,
    /// Raft's timeouts.
    pub timing: RaftTiming,
    /// How far ahead of the group clock a seal's limit is.
    pub reserve_ms: u64,
    /// How long a reply is held while nothing is committed.
    pub request_timeout_ms: u64,
    /// Whether entries count only after an fsync, or already when they are written.
    pub must_sync: bool,
    /// The rules in force.
    pub rules: Rules,
}

/// What a replica persists beside its lane.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ReplicaState {
    /// The term and vote.
    pub hard_state: HardState,
    /// Whether it may have lost a vote or an entry that it had acknowledged.
    pub has_amnesia: bool,
    /// Whether its lane may have other entries than the group, under the same terms and indexes.
    pub may_diverge: bool,
    /// Whether its disk is a copy that it has not compared with the other members yet.
    pub is_on_copy: bool,
}

impl Default for ReplicaState {
    /// An empty disk, which may have been wiped.
    fn default() -> ReplicaState {
        let hard_state = HardState::default();
        ReplicaState { hard_state, has_amnesia: true, may_diverge: false, is_on_copy: false }
    }
}

/// Work for the driver, to be done in order. The last four end with [`Replica::on_loaded`].
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Persist this. If that fails, pass all later effects to [`Replica::on_persist_failed`].
    Persist(ReplicaState),
    /// Send a message.
    Send(NodeId, Message),
    /// Read the entries after this index for a follower, and call [`Replica::on_stored`]. If the
    /// lane no longer has them, prepare a copy and call [`Replica::offer_copy`].
    ReadStored(NodeId, LogIndex),
    /// Fetch the copy that ends with this entry, and call [`Replica::on_copy_fetched`].
    FetchCopy(NodeId, LogId),
    /// Truncate the lane and load the store from it.
    Reload(Keep),
    /// Replace the lane by the fetched copy, and load that.
    InstallCopy,
    /// Create a lane that has only this seal.
    Create(Seal),
    /// Remove the lane. If its entries may be needed nowhere else, set it aside instead.
    Discard {
        /// Whether the group has all of its committed entries.
        is_redundant: bool,
    },
}

impl Effect {
    fn is_lane_change(&self) -> bool {
        matches!(
            self,
            Effect::Reload(_) | Effect::InstallCopy | Effect::Create(_) | Effect::Discard { .. }
        )
    }
}

/// What loading has found.
#[derive(Clone, Debug)]
pub enum LoadedLane {
    /// There is no lane.
    Missing,
    /// There is none now, but there was: it was corrupt or of an abandoned history.
    SetAside,
    /// The entries after the [base index](super::lane::base_index), and the end of the last seal.
    /// All of the lane is durable.
    Entries(StoredEntries, LanePosition),
}

/// What to do with a client's request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum GroupRoute {
    /// Run it here.
    Serve,
    /// Queue it: a leader is about to serve.
    Wait,
    /// Forward it to the leader.
    Forward(NodeId),
    /// Reject it: there has been no leader for an election timeout.
    Down,
}

/// The present time and the lane, which most inputs need.
pub struct Environment<'a> {
    /// The monotonic clock.
    pub now: MonotonicMs,
    /// The wall clock.
    pub wall: UnixMs,
    /// The lane. It is not used while there is none.
    pub lane: &'a mut dyn Lane,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum LanePhase {
    /// The driver is changing or reading the lane.
    Loading,
    /// Leadership has ended, but commands still run. If they do at this time, the store is reloaded.
    Quiescing(MonotonicMs),
    Ready,
}

/// One member's state for one group. `T` is the output of a batch of commands.
#[derive(Debug)]
pub struct Replica<T> {
    options: Options,
    rng: SplitMix64,
    raft: Raft,
    phase: LanePhase,
    /// Set while this member is amnesiac.
    amnesia: Option<NonZeroU64>,
    may_diverge: bool,
    /// Set while a copied disk restricts this member: the newest log that another has reported.
    copy_floor: Option<LogId>,
    is_set_aside: bool,
    disk_health: DiskHealth,
    /// Set while the state is not persisted: when to try again.
    persist_retry_at: Option<MonotonicMs>,
    /// When each member last reported a full disk.
    disk_full_at: BTreeMap<NodeId, MonotonicMs>,
    /// The last entry of the lane that was removed to make space for a copy.
    vacated: Option<LogId>,
    retentions: BTreeMap<NodeId, Retention>,
    /// The offer of the copy that is being installed: its sender, term and last entry.
    installing: Option<(NodeId, Term, LogId)>,
    last_seal: Seal,
    seals: SealTracker,
    /// Bytes of the entries in Raft's log.
    window_size: usize,
    clock: GroupClock,
    leadership: Option<Leadership<T>>,
    /// Batches of earlier leaderships whose outcome is not known yet.
    orphans: HeldQueue<T>,
    /// The last entry of the latest leadership that has ended.
    last_own: LogId,
    /// All members of the cluster, and those that should be replicas.
    members: BTreeSet<NodeId>,
    planned: BTreeSet<NodeId>,
    /// The members outside the regions that may store the group.
    barred: BTreeSet<NodeId>,
    /// A leader hands over to a replica with a higher rank. Those that are not listed have 0.
    leader_ranks: BTreeMap<NodeId, u8>,
    /// The latest status of each member, and when it arrived.
    statuses: BTreeMap<NodeId, (ReplicaStatus, MonotonicMs)>,
    /// The member whose status says that it leads, and when it was last known to be alive.
    announced: Option<(NodeId, MonotonicMs)>,
    /// When the last message of each member arrived.
    heard_at: BTreeMap<NodeId, MonotonicMs>,
    leaderless_since: Option<MonotonicMs>,
    /// When requests last had reason to wait for an election.
    electing_at: Option<MonotonicMs>,
    /// The members whose last message said that they are amnesiac.
    amnesiac_peers: BTreeSet<NodeId>,
    next_status_at: MonotonicMs,
    /// The node is shutting down, so it does not campaign.
    is_stopping: bool,
    effects: Vec<Effect>,
    released: Vec<(T, Outcome)>,
}

impl<T> Replica<T> {
    /// Starts a member that is loading its lane.
    pub fn new(options: Options, state: ReplicaState, seed: u64, now: MonotonicMs) -> Replica<T> {
        let (mut rng, log) = (SplitMix64::new(seed), RaftLog::default());
        let raft =
            Raft::new(options.me, state.hard_state, log, options.timing, rng.next_u64(), now);
        Replica {
            options,
            raft,
            phase: LanePhase::Loading,
            amnesia: (state.has_amnesia || state.is_on_copy)
                .then(|| NonZeroU64::MIN | rng.next_u64()),
            rng,
            may_diverge: state.may_diverge,
            copy_floor: (!state.has_amnesia && state.is_on_copy).then(LogId::default),
            is_set_aside: false,
            disk_health: DiskHealth::Writable,
            persist_retry_at: None,
            disk_full_at: BTreeMap::new(),
            vacated: None,
            retentions: BTreeMap::new(),
            installing: None,
            last_seal: Seal::default(),
            seals: SealTracker::default(),
            window_size: 0,
            clock: GroupClock::default(),
            leadership: None,
            orphans: HeldQueue::new(),
            last_own: LogId::default(),
            members: BTreeSet::new(),
            planned: BTreeSet::new(),
            barred: BTreeSet::new(),
            leader_ranks: BTreeMap::new(),
            statuses: BTreeMap::new(),
            announced: None,
            heard_at: BTreeMap::new(),
            leaderless_since: Some(now),
            electing_at: None,
            amnesiac_peers: BTreeSet::new(),
            next_status_at: now,
            is_stopping: false,
            effects: Vec::new(),
            released: Vec::new(),
        }
    }

    // ---- outputs ----

    /// Takes the effects of the inputs so far.
    pub fn take_effects(&mut self) -> Vec<Effect> {
        match self.persist_retry_at {
            None => mem::take(&mut self.effects),
            Some(_) => self.take_harmless_effects(),
        }
    }

    /// Takes the batches whose outcome is decided, in order.
    pub fn take_released(&mut self) -> Vec<(T, Outcome)> {
        mem::take(&mut self.released)
    }

    /// The latest time at which [`Replica::flush`] must be called.
    pub fn deadline(&self, now: MonotonicMs) -> MonotonicMs {
        let raft = match self.phase {
            LanePhase::Loading => None,
            LanePhase::Quiescing(_) => Some(MonotonicMs(now.0 + 1)),
            LanePhase::Ready => Some(self.raft.deadline()),
        };
        let own = self.leadership.as_ref().and_then(|leadership| leadership.deadline(now));
        raft.into_iter().chain(own).fold(self.next_status_at, MonotonicMs::min)
    }

    /// The leader, as far as this member knows.
    pub fn leader(&self) -> Option<NodeId> {
        self.raft.leader().or(self.announced.map(|(node, _)| node))
    }

    /// What to do with requests now.
    pub fn route(&self, now: MonotonicMs) -> GroupRoute {
        let is_recent = |since| now.since(since) < self.options.timing.election_timeout_ms;
        match (&self.leadership, self.leader()) {
            (Some(leadership), _) if leadership.admits_commands() => GroupRoute::Serve,
            (Some(_), _) => GroupRoute::Wait,
            (None, Some(leader)) => GroupRoute::Forward(leader),
            (None, None) if self.leaderless_since.is_none_or(is_recent) => GroupRoute::Wait,
            (None, None) if self.electing_at.is_some_and(is_recent) => GroupRoute::Wait,
            (None, None) => GroupRoute::Down,
        }
    }

    /// This member's status.
    pub fn status(&self) -> ReplicaStatus {
        let (log, commit) = (self.raft.log(), self.raft.committed());
        let (members, changed_at) = log.members();
        let (mut members, term) = (members.clone(), self.raft.term());
        let phase = match self.phase {
            LanePhase::Loading => MemberPhase::Loading,
            _ if self.leadership.is_none() && term == Term(0) && !self.is_set_aside => {
                MemberPhase::Pristine
            }
            _ if self.leadership.is_none() => MemberPhase::Waiting,
            _ if members.is_joint() || changed_at > commit => MemberPhase::Changing,
            _ => MemberPhase::Leading,
        };
        if phase == MemberPhase::Pristine && !self.has_lane() {
            members.voters.clone_from(&self.planned);
        }
        ReplicaStatus { phase, term, last: log.last(), commit, members }
    }

    /// The leader's latest status.
    pub fn leader_status(&self) -> Option<ReplicaStatus> {
        match self.leadership {
            Some(_) => Some(self.status()),
            None => {
                Some(self.statuses.get(&self.leader()?)?.0.clone()).filter(ReplicaStatus::is_leader)
            }
        }
    }

    /// Whether this member has a loaded lane.
    pub fn has_lane(&self) -> bool {
        self.raft.log().last() != LogId::default()
    }

    /// Whether this member may have lost data, and so does not count.
    pub fn has_amnesia(&self) -> bool {
        self.amnesia.is_some()
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.raft.term()
    }

    /// Whether the driver has yet to call [`Replica::on_loaded`].
    #[cfg(test)]
    pub(super) fn is_loading(&self) -> bool {
        self.phase == LanePhase::Loading
    }

    /// The commit index.
    #[cfg(test)]
    pub(super) fn committed(&self) -> LogIndex {
        self.raft.committed()
    }

    /// The lane will never be truncated before this position, so compaction may remove the segments
    /// whose copies precede it.
    pub fn stable_position(&self) -> LanePosition {
        self.seals.stable()
    }

    /// The end of the last seal.
    pub fn sealed_position(&self) -> LanePosition {
        self.seals.end()
    }

    /// The position that must become durable next, and the end of the last seal.
    pub fn unsynced(&self) -> Option<(LanePosition, LanePosition)> {
        Some((self.seals.next_unsynced()?, self.seals.end()))
    }

    // ---- inputs: the cluster ----

    /// Sets the members of the cluster, and those of them that should be the replicas.
    pub fn set_plan(&mut self, members: BTreeSet<NodeId>, planned: BTreeSet<NodeId>) {
        self.statuses.retain(|node, _| members.contains(node));
        self.heard_at.retain(|node, _| members.contains(node));
        self.disk_full_at.retain(|node, _| members.contains(node));
        (self.members, self.planned) = (members, planned);
    }

    /// Sets how much each replica should lead.
    pub fn set_leader_ranks(&mut self, ranks: BTreeMap<NodeId, u8>) {
        self.leader_ranks = ranks;
    }

    /// A link to `node` has come up. Messages may have been lost, and so may its data.
    pub fn on_connected(&mut self, node: NodeId, env: &Environment<'_>) {
        self.raft.reset_progress(node, env.now);
        self.statuses.remove(&node);
        self.send(node, GroupRpc::Status(self.status()), env);
    }

    /// `node` was alive and linked at `at`.
    pub fn on_alive(&mut self, node: NodeId, at: MonotonicMs) {
        let limit_ms = SILENT_TIMEOUTS_MAX * self.options.timing.election_timeout_ms;
        if self.heard_at.get(&node).is_some_and(|heard_at| at.since(*heard_at) < limit_ms) {
            self.raft.on_alive(node, at);
            if let Some((_, seen_at)) = self.announced.as_mut().filter(|leader| leader.0 == node) {
                *seen_at = at.max(*seen_at);
            }
        }
    }

    /// `node` does not lead any more, if it did: it says so, or its process is gone.
    pub fn on_not_leading(&mut self, node: NodeId, now: MonotonicMs) {
        self.announced.take_if(|leader| leader.0 == node);
        if self.raft.leader() == Some(node) {
            self.raft.hurry_election(now);
        }
    }

    /// Handles a message.
    pub fn on_message(&mut self, from: NodeId, message: Message, env: &mut Environment<'_>) {
        self.heard_at.insert(from, env.now);
        self.clock.record_wall(from, message.wall, env.now);
        match message.amnesia {
            Some(_) => self.amnesiac_peers.insert(from),
            None => self.amnesiac_peers.remove(&from),
        };
        match message.body {
            GroupRpc::Status(status) => self.on_status(from, status, env),
            GroupRpc::DiskFull => _ = self.disk_full_at.insert(from, env.now),
            _ if self.phase == LanePhase::Loading || !self.can_store(&message.body) => {}
            GroupRpc::Raft(inner) => self.on_raft_message(from, inner, message.amnesia, env),
            GroupRpc::CopyOffer { term, last } => self.on_copy_offer(from, term, last, env),
            GroupRpc::Admit { term, nonce } => self.on_admit(from, term, nonce, env),
            GroupRpc::Recover { term } => self.force_recovery(term, env),
            GroupRpc::Diverged { term } => self.on_diverged(term, env),
        }
    }

    fn on_status(&mut self, from: NodeId, status: ReplicaStatus, env: &mut Environment<'_>) {
        let announced = self.announced.and_then(|(node, _)| self.statuses.get(&node));
        let newest = announced.map_or(Term(0), |(status, _)| status.term);
        // The leader never learns a term that is not persisted, or that of a removed member, which
        // may have campaigned in vain.
        let is_deposed = || {
            status.term < self.term()
                && self.persist_retry_at.is_none()
                && status.members.members().contains(&self.options.me)
        };
        if !status.is_leader() {
            self.on_not_leading(from, env.now);
            self.track_vacancy(from, &status, env.now);
        } else if status.term >= newest && !is_deposed() {
            self.announced = Some((from, env.now));
            self.leave_if_removed(&status, env);
        }
        self.statuses.insert(from, (status, env.now));
    }

    fn on_raft_message(
        &mut self,
        from: NodeId,
        message: raft::Message,
        amnesia: Option<NonZeroU64>,
        env: &mut Environment<'_>,
    ) {
        if self.abandon_history(message.term, env) || self.reject_divergent(from, &message, env) {
            return;
        }
        let is_ready = self.phase == LanePhase::Ready;
        match message.body {
            RaftRpc::PreVote { last } | RaftRpc::RequestVote { last, .. }
                if !self.can_vote_for(last) =>
            {
                return;
            }
            RaftRpc::TimeoutNow if !self.can_campaign() => return,
            // A lane is replaced only by a copy.
            RaftRpc::InstallSnapshot { .. } => return,
            RaftRpc::Append { .. } if self.leadership.is_some() && message.term > self.term() => {
                self.adopt_term(from, message.term, env);
                return self.on_raft_message(from, message, amnesia, env);
            }
            RaftRpc::Append { ref entries, prev, .. } => {
                let is_valid = |entry: &LogEntry| split_command(entry.payload.command()).is_some();
                // The first entry comes only with a copy.
                if !is_ready || prev.index == LogIndex(0) || !entries.iter().all(is_valid) {
                    return;
                }
            }
            RaftRpc::AppendAccepted { .. } | RaftRpc::AppendRejected { .. }
                if message.term == self.term() =>
            {
                self.track_amnesia(from, amnesia, env.now);
            }
            _ => {}
        }
        self.drive(env, |raft, now, out| raft.on_message(from, message, now, out));
    }

    // ---- inputs: the lane ----

    /// The lane has been loaded.
    pub fn on_loaded(&mut self, loaded: LoadedLane, now: MonotonicMs) {
        self.is_set_aside = matches!(loaded, LoadedLane::SetAside);
        if !matches!(loaded, LoadedLane::Entries(..)) && mem::take(&mut self.may_diverge) {
            self.persist();
        }
        let mut log = RaftLog::default();
        (self.last_seal, self.seals) = Default::default();
        if let LoadedLane::Entries(stored, end) = loaded {
            self.last_seal = stored.last().clone();
            self.seals = SealTracker::new(self.last_seal.id.index, end);
            (log, self.vacated) = (stored.into_log(), None);
        } else if !self.has_lasting_amnesia() && self.vacated.is_none() {
            self.become_amnesiac();
        }
        let entries = log.entries_after(log.snapshot().last.index, usize::MAX);
        self.window_size = entries.iter().map(LogEntry::size).sum();
        self.restart_raft(log, now);
        self.raft.hurry_election(now);
        (self.phase, self.next_status_at) = (LanePhase::Ready, now);
    }

    fn restart_raft(&mut self, log: RaftLog, now: MonotonicMs) {
        // An entry may have reached the disk before its term did.
        let mut hard_state = self.raft.hard_state();
        if log.last().term > hard_state.term {
            hard_state = HardState { term: log.last().term, voted_for: None };
        }
        let Options { me, timing, .. } = self.options;
        let raft = Raft::new(me, hard_state, log, timing, self.rng.next_u64(), now);
        self.raft = raft.with_storage(LogStorage::Wal);
    }

    /// Drops the lane from memory until the driver has done `effect`.
    fn unload(&mut self, effect: Effect, env: &mut Environment<'_>) {
        if self.has_lane() {
            env.lane.stop_commands();
        }
        self.end_leadership(env.now);
        self.restart_raft(RaftLog::default(), env.now);
        (self.phase, self.seals) = (LanePhase::Loading, SealTracker::default());
        // A new fetch would overwrite a copy that is about to be installed.
        self.effects.retain(|effect| !matches!(effect, Effect::FetchCopy(..)));
        self.effects.push(effect);
    }

    /// The member stops for good. The next flush releases all batches that are still held.
    pub fn shut_down(&mut self, env: &mut Environment<'_>) {
        self.unload(Effect::Reload(Keep::All), env);
        self.released.extend(self.orphans.drain(..).map(|batch| (batch.output, Outcome::Unknown)));
    }

    /// The lane is written up to `written`, and durable up to `synced`.
    pub fn on_progress(
        &mut self,
        written: LanePosition,
        synced: LanePosition,
        env: &mut Environment<'_>,
    ) {
        if !self.has_lane() {
            return;
        }
        self.seals.synced = self.seals.synced.max(synced);
        let rule = if self.leadership.is_some() { Rule::OwnSync } else { Rule::FollowerSync };
        let must_sync = self.options.must_sync && self.options.rules.has(rule);
        let index = self.seals.index_at(if must_sync { self.seals.synced } else { written });
        self.drive(env, |raft, now, out| raft.on_durable(index, now, out));
    }

    /// An fsync has failed, so everything after the last durable seal may be lost.
    pub fn on_sync_failed(&mut self, env: &mut Environment<'_>) {
        if !self.options.must_sync {
            self.become_amnesiac();
        }
        self.unload(Effect::Reload(Keep::Position(self.seals.synced)), env);
    }

    /// Compaction waits for the [stable position](Replica::stable_position) to reach `position`.
    pub fn request_stable(&mut self, position: LanePosition, env: &mut Environment<'_>) {
        if self.has_lane() && self.seals.end() < position {
            let end = env.lane.reseal(&self.last_seal);
            end.into_iter().for_each(|end| self.seals.push(self.last_seal.id.index, end));
        }
    }

    fn on_copy_offer(&mut self, from: NodeId, term: Term, last: LogId, env: &mut Environment<'_>) {
        self.answer_offer(from, term, last, env);
        if self.needs_copy(from, term, last) {
            self.effects.push(Effect::FetchCopy(from, last));
        }
    }

    /// An offer counts as a heartbeat. If its last entry is here, the response says so.
    fn answer_offer(&mut self, from: NodeId, term: Term, last: LogId, env: &mut Environment<'_>) {
        let body =
            RaftRpc::Append { prev: last, entries: Vec::new(), committed: LogIndex(0), round: 0 };
        self.on_raft_message(from, raft::Message { term, body }, None, env);
    }

    fn needs_copy(&self, from: NodeId, term: Term, last: LogId) -> bool {
        let has_it = last.index <= self.raft.committed()
            || self.raft.log().term_at(last.index) == Some(last.term)
            || self.is_behind_vacated(last);
        (self.phase, self.term(), self.raft.leader()) == (LanePhase::Ready, term, Some(from))
            && !(has_it && self.options.rules.has(Rule::LateCopy))
    }

    /// The copy that `from` offered in `term` is on the disk. Returns whether it is installed.
    pub fn on_copy_fetched(
        &mut self,
        from: NodeId,
        term: Term,
        last: LogId,
        env: &mut Environment<'_>,
    ) -> bool {
        let is_needed = self.needs_copy(from, term, last);
        if is_needed {
            self.installing = Some((from, term, last));
            self.unload(Effect::InstallCopy, env);
        }
        is_needed
    }

    // ---- after each batch of inputs ----

    /// Advances the clock, seals the open entry, sends what is due and releases replies.
    pub fn flush(&mut self, env: &mut Environment<'_>) {
        let (now, timing) = (env.now, self.options.timing);
        self.clock.record_wall(self.options.me, env.wall, now);
        self.announced.take_if(|(_, seen_at)| now.since(*seen_at) >= timing.election_timeout_ms);
        self.finish_quiescing(env);
        // Otherwise the leader would offer a newer copy, and under load never get further.
        if let Some((from, term, last)) =
            self.installing.take_if(|_| self.phase == LanePhase::Ready)
        {
            self.answer_offer(from, term, last, env);
        }
        self.review_retentions(now);
        if self.phase != LanePhase::Loading {
            match self.leadership.is_some() || self.can_campaign() {
                true => self.drive(env, |raft, now, out| raft.on_time(now, out)),
                false => self.raft.forget_silent_leader(now),
            }
            self.lead(env);
            self.drive(env, |raft, now, out| raft.flush(now, out));
            self.seals.advance(self.raft.committed(), self.options.rules);
        }
        self.release(now);
        self.trim_window(now);
        let is_leaderless = self.leader().is_none();
        self.leaderless_since = self.leaderless_since.or(Some(now)).filter(|_| is_leaderless);
        self.track_election(now);
        if now >= self.next_status_at {
            self.next_status_at = now.next_tick(timing.heartbeat_ms);
            let awaits_lane = self.phase == LanePhase::Loading || self.is_vacant();
            if is_leaderless || self.leadership.is_some() || awaits_lane {
                self.broadcast(&GroupRpc::Status(self.status()), env);
            }
            if self.is_disk_full() {
                self.broadcast(&GroupRpc::DiskFull, env);
            }
        }
        self.create_if_new(env);
        self.review_copy(env);
        self.retry_persist(now);
    }

    fn broadcast(&mut self, body: &GroupRpc, env: &Environment<'_>) {
        let me = self.options.me;
        for node in self.members.clone().into_iter().filter(|node| *node != me) {
            self.send(node, body.clone(), env);
        }
    }

    /// Ends the wait for the commands of a leadership that is over.
    fn finish_quiescing(&mut self, env: &mut Environment<'_>) {
        let LanePhase::Quiescing(deadline) = self.phase else { return };
        let is_idle = env.lane.stop_commands();
        if env.lane.open_size() > 0 || !is_idle && env.now >= deadline {
            self.unload(Effect::Reload(Keep::All), env);
        } else if is_idle {
            self.phase = LanePhase::Ready;
        }
    }

    /// As leader, the followers that have not been silent for long, each with its last entry.
    fn present_followers(&self, now: MonotonicMs) -> impl Iterator<Item = (NodeId, LogIndex)> {
        let limit_ms = SILENT_TIMEOUTS_MAX * self.options.timing.election_timeout_ms;
        self.raft.followers().filter_map(move |(node, follower)| {
            (now.since(follower.responded_at) < limit_ms).then_some((node, follower.matched))
        })
    }

    /// Drops committed entries from memory, unless a follower is about to need them.
    fn trim_window(&mut self, now: MonotonicMs) {
        let (commit, mut last) = (self.raft.committed(), self.raft.log().snapshot().last.index);
        let needed = self.present_followers(now).map(|(_, matched)| matched).min();
        while last < commit
            && (needed.is_none_or(|needed| last < needed)
                || commit.0 - last.0 > WINDOW_ENTRIES_MAX
                || self.window_size > WINDOW_SIZE_MAX)
        {
            last = last.next();
            self.window_size -= self.raft.log().entry(last).map_or(0, LogEntry::size);
        }
        self.raft.compact(last, Default::default(), &mut Vec::new());
    }

    // ---- Raft ----

    fn send(&mut self, to: NodeId, body: GroupRpc, env: &Environment<'_>) {
        self.effects
            .push(Effect::Send(to, Message { wall: env.wall, amnesia: self.amnesia, body }));
    }

    fn persist(&mut self) {
        let (mut hard_state, has_amnesia) = (self.raft.hard_state(), self.has_lasting_amnesia());
        if !self.options.rules.has(Rule::VoteKept) {
            hard_state.voted_for = None;
        }
        // One write is enough, if nothing was sent in between.
        if matches!(self.effects.last(), Some(Effect::Persist(_))) {
            self.effects.pop();
        }
        let (may_diverge, is_on_copy) = (self.may_diverge, self.copy_floor.is_some());
        let state = ReplicaState { hard_state, has_amnesia, may_diverge, is_on_copy };
        self.effects.push(Effect::Persist(state));
    }

    /// Becomes a follower in `term` if that is newer, as after a message from `from`.
    fn adopt_term(&mut self, from: NodeId, term: Term, env: &mut Environment<'_>) {
        let newer = raft::Message { term, body: RaftRpc::StaleTerm };
        self.drive(env, |raft, now, out| raft.on_message(from, newer, now, out));
    }

    /// Feeds an input to Raft and handles the resulting effects.
    fn drive(
        &mut self,
        env: &mut Environment<'_>,
        input: impl FnOnce(&mut Raft, MonotonicMs, &mut Vec<RaftEffect>),
    ) {
        let (mut effects, term) = (Vec::new(), self.term());
        input(&mut self.raft, env.now, &mut effects);
        if self.term() != term {
            // The driver would take the offer for one of the new term.
            self.effects.retain(|effect| !matches!(effect, Effect::FetchCopy(..)));
        }
        let is_leader = self.raft.leader() == Some(self.options.me);
        if is_leader && self.leadership.is_none() {
            self.begin_leadership(env.now);
        }
        for effect in effects {
            match effect {
                RaftEffect::SaveHardState(_) => self.persist(),
                RaftEffect::Append(after, entries) if self.leadership.is_some() => {
                    self.seal_own(after, &entries, env);
                }
                RaftEffect::Append(after, entries) => {
                    if !self.append(after, &entries, env) {
                        return self.unload(Effect::Reload(Keep::Index(after)), env);
                    }
                }
                RaftEffect::Send(to, message) => self.send(to, GroupRpc::Raft(message), env),
                RaftEffect::ReadStored(to, after) => {
                    self.effects.push(Effect::ReadStored(to, after))
                }
                RaftEffect::Apply(_, entry) => self.on_committed(&entry, env.now),
                RaftEffect::ReadReady(id) => self.on_read_confirmed(id),
                RaftEffect::ReadAborted(_)
                | RaftEffect::Compact(_)
                | RaftEffect::Restore { .. } => {}
            }
        }
        if !is_leader && self.leadership.is_some() {
            self.end_leadership(env.now);
            self.phase =
                LanePhase::Quiescing(MonotonicMs(env.now.0 + self.options.timing.heartbeat_ms));
            self.finish_quiescing(env);
        }
    }

    /// Appends and applies the leader's entries. Returns `false` if the lane must be truncated to
    /// `after` first.
    fn append(&mut self, after: LogIndex, entries: &[LogEntry], env: &mut Environment<'_>) -> bool {
        if after != self.last_seal.id.index {
            return false;
        }
        for entry in entries {
            let (frames, limit) = split_command(entry.payload.command()).unwrap_or_default();
            self.advance_seal(entry, limit);
            let Some(end) = env.lane.append(frames, &self.last_seal) else { return false };
            self.seals.push(self.last_seal.id.index, end);
            self.window_size += entry.size();
        }
        true
    }

    /// Turns the last seal into that of the next entry.
    fn advance_seal(&mut self, entry: &LogEntry, limit: UnixMs) {
        let seal = &mut self.last_seal;
        seal.id = LogId { term: entry.term, index: seal.id.index.next() };
        (seal.commit, seal.limit) = (self.raft.committed().min(seal.id.index), limit);
        if let Some(members) = entry.payload.members() {
            seal.members.clone_from(members);
        }
    }
}
