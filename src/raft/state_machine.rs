//! The Raft state machine of one member. See [`super`] for its states.
//!
//! Invariants: the driver handles effects in order, so state is persisted before any later message
//! is sent. If an effect fails, the driver skips all later ones and stops as if the power had
//! failed. There is at most one leader per term, and every committed entry is in every later
//! leader's log.
//!
//! Entries and their acknowledgements are sent only by [`Raft::flush`], which the driver calls
//! after each batch of inputs. So many proposals or reads cost one message per follower.

use std::collections::BTreeMap;
use std::mem;

use bytes::Bytes;

use kvorum_base::id::NodeId;
use kvorum_base::rng::SplitMix64;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::MonotonicMs;

use super::config::RaftConfig;
use super::leader::{APPEND_SIZE, LeaderState};
use super::log::{EntryPayload, LogEntry, LogId, LogIndex, RaftLog, RaftSnapshot, Term};
use super::message::{Message, RaftRpc};

/// The term and vote, which must be persisted.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct HardState {
    /// The current term.
    pub term: Term,
    /// The candidate voted for in that term.
    pub voted_for: Option<NodeId>,
}

/// Raft's timeouts.
#[derive(Clone, Copy, Debug)]
pub struct RaftTiming {
    /// Interval between a leader's heartbeats.
    pub heartbeat_ms: u64,
    /// A follower campaigns after one to two times this long without a leader.
    pub election_timeout_ms: u64,
}

/// How the driver stores the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum LogStorage {
    /// An entry is durable before the next effect runs. A snapshot holds the application's state.
    #[default]
    Snapshots,
    /// Entries become durable in the background ([`Raft::on_durable`]), also while they are sent.
    /// They stay on disk after they have left memory ([`Effect::ReadStored`]). Followers apply an
    /// entry when they append it, so they learn the commit index only with the next message.
    Wal,
}

/// What a follower has to acknowledge to the leader of the current term.
#[derive(Clone, Copy, Debug, Default)]
struct PendingAck {
    matched: LogIndex,
    round: u64,
    /// The index of the last acknowledgement.
    sent: LogIndex,
    /// The leader waits for a response even if nothing more is durable.
    is_due: bool,
}

/// Work for the driver, to be done in order.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Persist the term and vote.
    SaveHardState(HardState),
    /// Persist these entries after this index, replacing any that are there.
    Append(LogIndex, Vec<LogEntry>),
    /// Persist this snapshot in place of the entries that it covers.
    Compact(RaftSnapshot),
    /// Persist a snapshot from the leader, and reset the application state to it.
    Restore {
        /// The snapshot.
        snapshot: RaftSnapshot,
        /// Whether the entries after the snapshot are discarded too.
        replaces_log: bool,
    },
    /// A follower needs the entries after this index, which have left memory. Read some and call
    /// [`Raft::on_stored`], or bring the follower up to date by other means.
    ReadStored(NodeId, LogIndex),
    /// Send this message to a member.
    Send(NodeId, Message),
    /// Apply this committed entry.
    Apply(LogIndex, LogEntry),
    /// Everything committed before this read started has been applied.
    ReadReady(u64),
    /// Leadership was lost before this read was confirmed; the caller must retry it.
    ReadAborted(u64),
}

/// Why a request was rejected. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProposalError {
    /// This member is not the leader. Holds the leader, if known.
    NotLeader(Option<NodeId>),
    /// A configuration change or leadership transfer is in progress.
    ChangeInProgress,
    /// The new configuration has no voters, or the transfer target is not another voter.
    NoVoter,
}

#[derive(Clone, Debug)]
pub(super) enum RaftRole {
    Follower {
        leader: Option<NodeId>,
    },
    /// Campaigning, in the pre-vote phase or the election itself.
    Candidate {
        is_pre_vote: bool,
        votes: BTreeMap<NodeId, bool>,
    },
    Leader(LeaderState),
}

/// Safety rules that the simulation disables to prove that they are needed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RaftRule {
    /// Only entries of the leader's own term are committed by counting replicas.
    OwnTerm,
    /// A vote is granted only to a candidate whose log is at least as up to date.
    UpToDateLog,
    /// One vote per term.
    OneVote,
    /// A read waits until a majority confirms leadership.
    ReadQuorum,
    /// A read waits until the leader's first entry is committed.
    ReadAfterNoop,
    /// A joint configuration needs majorities of both the old and the new voters.
    JointQuorum,
    /// A vote that arrives after the election timeout is not counted.
    VoteDeadline,
}

/// One member of a Raft group.
#[derive(Clone, Debug)]
pub struct Raft {
    pub(super) me: NodeId,
    pub(super) timing: RaftTiming,
    rng: SplitMix64,
    pub(super) hard_state: HardState,
    pub(super) log: RaftLog,
    pub(super) storage: LogStorage,
    /// [`APPEND_SIZE`], or less in simulations, so that their few entries take many messages.
    pub(super) append_size: usize,
    /// The local log is durable up to here.
    pub(super) durable: LogIndex,
    pub(super) committed: LogIndex,
    ack: PendingAck,
    pub(super) role: RaftRole,
    /// When the election or heartbeat timer fires.
    pub(super) timer_at: MonotonicMs,
    /// When the last message from a leader arrived.
    leader_seen_at: Option<MonotonicMs>,
    /// Until then no leader is expected, so a failed pre-vote is soon repeated.
    hurries_until: MonotonicMs,
    #[cfg(test)]
    pub(super) disabled_rule: Option<RaftRule>,
}

impl Raft {
    /// Starts a member from its persistent state. Entries after the snapshot will be applied again.
    pub fn new(
        me: NodeId,
        hard_state: HardState,
        log: RaftLog,
        timing: RaftTiming,
        seed: u64,
        now: MonotonicMs,
    ) -> Raft {
        let mut raft = Raft {
            me,
            timing,
            rng: SplitMix64::new(seed),
            hard_state,
            storage: LogStorage::default(),
            append_size: Threshold { product: APPEND_SIZE, tests: 20 }.get(),
            durable: log.last().index,
            committed: log.snapshot().last.index,
            ack: PendingAck::default(),
            hurries_until: MonotonicMs(0),
            log,
            role: RaftRole::Follower { leader: None },
            timer_at: now,
            leader_seen_at: None,
            #[cfg(test)]
            disabled_rule: None,
        };
        raft.reset_election_timer(now);
        raft
    }

    /// Sets how the log is stored.
    #[must_use]
    pub fn with_storage(self, storage: LogStorage) -> Raft {
        Raft { storage, ..self }
    }

    #[cfg(test)]
    pub(super) fn is_enabled(&self, rule: RaftRule) -> bool {
        self.disabled_rule != Some(rule)
    }

    #[cfg(not(test))]
    #[expect(clippy::unused_self, reason = "the simulation takes rules away")]
    pub(super) const fn is_enabled(&self, _rule: RaftRule) -> bool {
        true
    }

    // ---- accessors ----

    /// The latest time at which `on_time` must be called.
    pub fn deadline(&self) -> MonotonicMs {
        self.timer_at
    }

    /// The term and vote.
    pub fn hard_state(&self) -> HardState {
        self.hard_state
    }

    /// The current term.
    pub fn term(&self) -> Term {
        self.hard_state.term
    }

    /// The current leader, if known.
    pub fn leader(&self) -> Option<NodeId> {
        match &self.role {
            RaftRole::Follower { leader } => *leader,
            RaftRole::Candidate { .. } => None,
            RaftRole::Leader(_) => Some(self.me),
        }
    }

    /// The log.
    pub fn log(&self) -> &RaftLog {
        &self.log
    }

    /// The commit index.
    pub fn committed(&self) -> LogIndex {
        self.committed
    }

    /// The newest configuration in the log.
    pub fn members(&self) -> &RaftConfig {
        self.log.members().0
    }

    /// Gives up the vote of this term, for a member that may have cast it and lost the record.
    pub fn abstain(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let voted_for = self.hard_state.voted_for.or(Some(self.me));
        self.set_hard_state(HardState { voted_for, ..self.hard_state }, out);
        self.reset_election_timer(now);
    }

    /// Replaces the log by another member's; the caller must persist it. Only valid if this member
    /// has neither voted nor acknowledged entries since it started.
    pub fn replace_log(&mut self, log: RaftLog, now: MonotonicMs) {
        (self.durable, self.ack) = (log.last().index, PendingAck::default());
        (self.committed, self.log) = (log.snapshot().last.index, log);
        self.role = RaftRole::Follower { leader: None };
        self.reset_election_timer(now);
    }

    /// Becomes the only voter and the leader of `term`, without an election. Committed entries that
    /// this member lacks are lost.
    pub fn force_leadership(&mut self, term: Term, now: MonotonicMs, out: &mut Vec<Effect>) {
        self.set_hard_state(HardState { term, voted_for: Some(self.me) }, out);
        self.role = RaftRole::Leader(LeaderState::new(self.log.last().index.next()));
        self.timer_at = now;
        self.append_own(EntryPayload::Members(RaftConfig::of([self.me])), now, out);
    }

    // ---- storage ----

    /// Sets the command of an own entry that has not been [flushed](Raft::flush) yet.
    pub fn attach(&mut self, index: LogIndex, command: Bytes) {
        self.log.attach(index, command);
    }

    /// Records that the local log is durable up to `index`.
    pub fn on_durable(&mut self, index: LogIndex, now: MonotonicMs, out: &mut Vec<Effect>) {
        self.durable = self.durable.max(index.min(self.log.last().index));
        self.advance_commit(now, out);
    }

    /// Sends what the inputs since the last call have made due.
    pub fn flush(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        match self.role {
            RaftRole::Leader(_) => self.flush_as_leader(now, out),
            RaftRole::Follower { leader: Some(leader) } => {
                let index = self.ack.matched.min(self.durable);
                if mem::take(&mut self.ack.is_due) || index > self.ack.sent {
                    self.ack.sent = index;
                    let round = self.ack.round;
                    self.send_body(leader, RaftRpc::AppendAccepted { index, round }, out);
                }
            }
            _ => {}
        }
    }

    // ---- timers ----

    /// Records that `node` was alive at `at`, although its messages may be queued behind a large
    /// one. This only postpones elections, so safety does not depend on it.
    pub fn on_alive(&mut self, node: NodeId, at: MonotonicMs) {
        match &mut self.role {
            RaftRole::Leader(leader) => {
                if let Some(follower) = leader.followers.get_mut(&node) {
                    follower.responded_at = follower.responded_at.max(at);
                }
            }
            RaftRole::Follower { leader: Some(leader) }
                if *leader == node && self.leader_seen_at < Some(at) =>
            {
                self.leader_seen_at = Some(at);
                self.reset_election_timer(at);
            }
            _ => {}
        }
    }

    /// Campaigns soon, because the leader is known to be gone. The voters take turns, in the order
    /// of their ids, so that they rarely split the vote.
    pub fn hurry_election(&mut self, now: MonotonicMs) {
        let RaftRole::Follower { leader: gone } = self.role else { return };
        let voters = self.members().voters.iter();
        let turn = voters.filter(|node| **node < self.me && Some(**node) != gone).count() as u64;
        (self.role, self.leader_seen_at) = (RaftRole::Follower { leader: None }, None);
        self.timer_at = MonotonicMs(now.0 + turn * self.timing.heartbeat_ms / 2);
        self.hurries_until = MonotonicMs(now.0 + self.timing.election_timeout_ms);
    }

    /// Restarts the election timer with a randomised timeout.
    pub(super) fn reset_election_timer(&mut self, now: MonotonicMs) {
        let timeout_ms = self.timing.election_timeout_ms;
        self.timer_at = MonotonicMs(now.0 + timeout_ms + self.rng.next_u64() % (timeout_ms + 1));
    }

    /// Advances the clock: campaigns or sends heartbeats when the timer has fired.
    pub fn on_time(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        if now < self.timer_at {
            return;
        }
        let RaftRole::Leader(leader) = &mut self.role else {
            return self.campaign(true, now, out);
        };
        if leader.transfer_target.is_some_and(|(_, until)| until <= now) {
            leader.transfer_target = None;
        }
        let is_responsive = |node| {
            let follower = leader.followers.get(&node).filter(|other| other.is_counted);
            let seen_at = follower.map(|other| other.responded_at);
            node == self.me
                || seen_at
                    .is_some_and(|seen_at| now.since(seen_at) < self.timing.election_timeout_ms)
        };
        if !self.log.members().0.is_majority(is_responsive) {
            // Check quorum: the others may have elected another leader by now.
            self.become_follower(None, now, out);
            return;
        }
        self.timer_at = now.next_tick(self.timing.heartbeat_ms);
        self.schedule_heartbeat();
    }

    /// Advances the clock of a member that must not campaign: it only forgets the leader after the
    /// election timeout.
    pub fn forget_silent_leader(&mut self, now: MonotonicMs) {
        if now >= self.timer_at {
            self.role = RaftRole::Follower { leader: None };
            self.reset_election_timer(now);
        }
    }

    // ---- elections ----

    pub(super) fn send_body(&self, to: NodeId, body: RaftRpc, out: &mut Vec<Effect>) {
        out.push(Effect::Send(to, Message { term: self.hard_state.term, body }));
    }

    fn set_hard_state(&mut self, hard_state: HardState, out: &mut Vec<Effect>) {
        if self.hard_state.term != hard_state.term {
            self.ack = PendingAck::default();
        }
        if self.hard_state != hard_state {
            self.hard_state = hard_state;
            out.push(Effect::SaveHardState(hard_state));
        }
    }

    /// Becomes a follower in the current term.
    pub(super) fn become_follower(
        &mut self,
        leader: Option<NodeId>,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let before = mem::replace(&mut self.role, RaftRole::Follower { leader });
        if let RaftRole::Leader(leads) = before {
            out.extend(leads.abort_reads());
        }
        self.reset_election_timer(now);
    }

    /// Whether a leader was active recently enough to reject other candidates.
    fn has_leader(&self, now: MonotonicMs) -> bool {
        let is_fresh = self
            .leader_seen_at
            .is_some_and(|seen_at| now.since(seen_at) < self.timing.election_timeout_ms);
        matches!(self.role, RaftRole::Leader(_)) || self.leader().is_some() && is_fresh
    }

    /// Starts a campaign. With `is_pre_vote` it begins with a pre-vote, so that a partitioned
    /// member does not disrupt the group.
    fn campaign(&mut self, is_pre_vote: bool, now: MonotonicMs, out: &mut Vec<Effect>) {
        self.reset_election_timer(now);
        if !self.can_lead() {
            self.role = RaftRole::Follower { leader: None };
            return;
        }
        if now < self.hurries_until {
            let pause_ms = self.timing.heartbeat_ms;
            self.timer_at = MonotonicMs(now.0 + pause_ms + self.rng.next_u64() % pause_ms);
        }
        self.request_votes(is_pre_vote, false, now, out);
    }

    /// Whether this member is a voter in the committed configuration or a later one. A member being
    /// removed may be the only one with that entry; if it could not campaign, the rest would wait
    /// forever.
    fn can_lead(&self) -> bool {
        self.log.is_voter_since(self.committed, self.me)
    }

    fn request_votes(
        &mut self,
        is_pre_vote: bool,
        is_transfer: bool,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let (mut term, last) = (Term(self.hard_state.term.0 + 1), self.log.last());
        if !is_pre_vote {
            self.set_hard_state(HardState { term, voted_for: Some(self.me) }, out);
            term = self.hard_state.term;
        }
        self.role = RaftRole::Candidate { is_pre_vote, votes: BTreeMap::from([(self.me, true)]) };
        for node in self.members().members() {
            if node != self.me && self.members().is_voter(node) {
                let body = if is_pre_vote {
                    RaftRpc::PreVote { last }
                } else {
                    RaftRpc::RequestVote { last, is_transfer }
                };
                out.push(Effect::Send(node, Message { term, body }));
            }
        }
        self.count_votes(now, out);
    }

    /// Counts the votes.
    fn count_votes(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let RaftRole::Candidate { is_pre_vote, votes } = &self.role else { return };
        let (is_pre_vote, members) = (*is_pre_vote, self.log.members().0);
        if self.has_quorum(members, |node| votes.get(&node) == Some(&true)) {
            if is_pre_vote {
                self.reset_election_timer(now);
                self.request_votes(false, false, now, out)
            } else {
                self.become_leader(now, out)
            }
        } else if !members.is_majority(|node| votes.get(&node) != Some(&false)) {
            self.role = RaftRole::Follower { leader: None };
        }
    }

    pub(super) fn has_quorum(&self, members: &RaftConfig, agrees: impl Fn(NodeId) -> bool) -> bool {
        match self.is_enabled(RaftRule::JointQuorum) {
            true => members.is_majority(agrees),
            false => members.leave_joint().is_majority(agrees),
        }
    }

    /// Takes over after winning an election.
    fn become_leader(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let last = self.log.last().index;
        self.role = RaftRole::Leader(LeaderState::new(last.next()));
        self.timer_at = MonotonicMs(now.0 + self.timing.heartbeat_ms);
        self.append_own(EntryPayload::Noop, now, out);
    }

    /// Whether a log that ends with `last` is at least as up to date as the local one.
    fn is_up_to_date(&self, last: LogId) -> bool {
        last >= self.log.last() || !self.is_enabled(RaftRule::UpToDateLog)
    }

    fn on_pre_vote(
        &mut self,
        from: NodeId,
        term: Term,
        last: LogId,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let granted =
            term > self.hard_state.term && self.is_up_to_date(last) && !self.has_leader(now);
        // On slow links pre-votes often cross. One candidate yields, or they would split the vote.
        let is_rival_first = last > self.log.last() || from < self.me;
        if granted
            && is_rival_first
            && matches!(self.role, RaftRole::Candidate { is_pre_vote: true, .. })
        {
            self.become_follower(None, now, out);
        }
        // A rejection carries the current term, which the candidate may have missed.
        let term = if granted { term } else { self.hard_state.term };
        out.push(Effect::Send(
            from,
            Message { term, body: RaftRpc::Vote { is_pre_vote: true, granted } },
        ));
    }

    fn on_request_vote(
        &mut self,
        from: NodeId,
        last: LogId,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let is_free = self.hard_state.voted_for.is_none_or(|voted| voted == from);
        let granted = (is_free || !self.is_enabled(RaftRule::OneVote)) && self.is_up_to_date(last);
        if granted {
            self.set_hard_state(HardState { voted_for: Some(from), ..self.hard_state }, out);
            self.reset_election_timer(now);
        }
        self.send_body(from, RaftRpc::Vote { is_pre_vote: false, granted }, out);
    }

    fn on_vote(
        &mut self,
        from: NodeId,
        asked: bool,
        granted: bool,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        // After a pause, messages may be handled before the tick that ends the election. A voter
        // that lost its disk waits for one election timeout, and relies on its old vote being void.
        let is_timely = now < self.timer_at || !self.is_enabled(RaftRule::VoteDeadline);
        if let RaftRole::Candidate { is_pre_vote, votes } = &mut self.role
            && *is_pre_vote == asked
            && is_timely
        {
            votes.insert(from, granted);
            self.count_votes(now, out);
        }
    }

    // ---- messages ----

    /// Handles a message from another member.
    pub fn on_message(
        &mut self,
        from: NodeId,
        message: Message,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let Message { term, body } = message;
        match body {
            RaftRpc::PreVote { last } => return self.on_pre_vote(from, term, last, now, out),
            RaftRpc::Vote { is_pre_vote: true, granted: true } => {
                if term.0 == self.hard_state.term.0 + 1 {
                    self.on_vote(from, true, true, now, out);
                }
                return;
            }
            // A removed member may keep requesting votes.
            RaftRpc::RequestVote { is_transfer: false, .. } if self.has_leader(now) => return,
            _ => {}
        }
        if term > self.hard_state.term {
            self.set_hard_state(HardState { term, voted_for: None }, out);
            self.become_follower(None, now, out);
        }
        if term < self.hard_state.term {
            if matches!(
                body,
                RaftRpc::RequestVote { .. }
                    | RaftRpc::Append { .. }
                    | RaftRpc::InstallSnapshot { .. }
            ) {
                self.send_body(from, RaftRpc::StaleTerm, out);
            }
            return;
        }
        match body {
            RaftRpc::PreVote { .. } | RaftRpc::StaleTerm => {}
            RaftRpc::RequestVote { last, .. } => self.on_request_vote(from, last, now, out),
            RaftRpc::Vote { is_pre_vote, granted } => {
                self.on_vote(from, is_pre_vote, granted, now, out)
            }
            RaftRpc::Append { prev, entries, committed, round } => {
                if self.accept_leader(from, now, out) {
                    let last = self.log.last();
                    match self.accept_entries(prev, entries, committed, out) {
                        Ok(index) => self.queue_ack(index, round, self.log.last() == last),
                        Err(hint) => {
                            let body = RaftRpc::AppendRejected { at: prev.index, hint, round };
                            self.send_body(from, body, out);
                        }
                    }
                }
            }
            RaftRpc::InstallSnapshot { snapshot, round } => {
                if self.accept_leader(from, now, out) {
                    let index = self.install(snapshot, out);
                    self.queue_ack(index, round, true);
                }
            }
            RaftRpc::AppendAccepted { index, round } => {
                self.on_append_accepted(from, index, round, now, out)
            }
            RaftRpc::AppendRejected { at, hint, round } => {
                self.on_append_rejected(from, at, hint, round, now, out)
            }
            RaftRpc::TimeoutNow => {
                if self.can_lead() && !matches!(self.role, RaftRole::Leader(_)) {
                    self.reset_election_timer(now);
                    self.request_votes(false, true, now, out);
                }
            }
        }
    }

    // ---- follower ----

    /// Accepts the sender as the leader of this term. Returns `false` if this member is that leader
    /// itself.
    fn accept_leader(&mut self, from: NodeId, now: MonotonicMs, out: &mut Vec<Effect>) -> bool {
        if matches!(self.role, RaftRole::Leader(_)) {
            return false;
        }
        self.become_follower(Some(from), now, out);
        self.leader_seen_at = Some(now);
        true
    }

    /// New entries are acknowledged once they are durable; heartbeats and read rounds at once.
    fn queue_ack(&mut self, matched: LogIndex, round: u64, is_due: bool) {
        let ack = &mut self.ack;
        ack.is_due |= is_due || round > ack.round;
        (ack.matched, ack.round) = (ack.matched.max(matched), ack.round.max(round));
    }

    /// Appends those of the leader's entries that are new. Returns the index up to which the logs
    /// then match, or else the last at which they may.
    fn accept_entries(
        &mut self,
        before: LogId,
        entries: Vec<LogEntry>,
        committed: LogIndex,
        out: &mut Vec<Effect>,
    ) -> Result<LogIndex, LogIndex> {
        let at = before.index;
        // Committed entries are the same everywhere.
        if at > self.committed && self.log.term_at(at) != Some(before.term) {
            let last = self.log.last().index;
            let hint = if last < at { last } else { self.log.before_term_of(at) };
            return Err(hint.max(self.committed));
        }
        let index = LogIndex(at.0 + entries.len() as u64);
        let is_known = |(nth, entry): &(u64, &LogEntry)| {
            let index = LogIndex(at.0 + 1 + nth);
            index <= self.committed || self.log.term_at(index) == Some(entry.term)
        };
        let known = (0..).zip(&entries).take_while(is_known).count();
        let new: Vec<LogEntry> = entries.into_iter().skip(known).collect();
        if !new.is_empty() {
            self.append(LogIndex(at.0 + known as u64), new, out);
        }
        self.commit(committed.min(index), out);
        Ok(index)
    }

    pub(super) fn append(
        &mut self,
        after: LogIndex,
        entries: Vec<LogEntry>,
        out: &mut Vec<Effect>,
    ) {
        self.log.truncate_after(after);
        self.log.append(entries.iter().cloned());
        self.durable = match self.storage {
            LogStorage::Snapshots => self.log.last().index,
            LogStorage::Wal => self.durable.min(after),
        };
        out.push(Effect::Append(after, entries));
    }

    /// Installs the leader's snapshot if it is ahead of the commit index. Returns the index up to
    /// which the logs then match.
    fn install(&mut self, snapshot: RaftSnapshot, out: &mut Vec<Effect>) -> LogIndex {
        let last = snapshot.last;
        if last.index <= self.committed {
            return self.committed;
        }
        let replaces_log = self.log.term_at(last.index) != Some(last.term);
        if replaces_log {
            self.log = RaftLog::new(snapshot.clone(), []);
        } else {
            self.log.compact(last.index, snapshot.state.clone());
        }
        (self.committed, self.durable) = (last.index, self.log.last().index);
        out.push(Effect::Restore { snapshot, replaces_log });
        last.index
    }

    pub(super) fn commit(&mut self, index: LogIndex, out: &mut Vec<Effect>) {
        while self.committed < index {
            let next = self.committed.next();
            let Some(entry) = self.log.entry(next) else { return };
            out.push(Effect::Apply(next, entry.clone()));
            self.committed = next;
        }
    }

    /// Replaces the applied entries up to `index` by a snapshot of `state`.
    pub fn compact(&mut self, index: LogIndex, state: Bytes, out: &mut Vec<Effect>) {
        let is_new = index > self.log.snapshot().last.index && index <= self.committed;
        if is_new && self.log.compact(index, state) {
            out.push(Effect::Compact(self.log.snapshot().clone()));
        }
    }
}
