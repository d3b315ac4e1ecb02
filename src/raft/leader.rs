//! The leader half of Raft: log replication, commit, ReadIndex reads, configuration changes and
//! leadership transfer.
//!
//! ```text
//!  proposals ─► appended ─► flush: sent to all ─► durable on a majority ─► committed
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use smallvec::SmallVec;

use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;

use super::log::{EntryPayload, LogEntry, LogId, LogIndex};
use super::message::RaftRpc;
use super::progress::FollowerProgress;
use super::state_machine::{Effect, LogStorage, ProposalError, Raft, RaftRole, RaftRule};

/// Approximate maximum size of the entries in one message, in bytes.
pub(super) const APPEND_SIZE: usize = 1 << 20;

/// How many election timeouts a snapshot may take to arrive and be persisted.
const SNAPSHOT_TIMEOUTS: u64 = 4;

/// A read that waits for a heartbeat round to confirm leadership.
#[derive(Clone, Copy, Debug)]
struct PendingRead {
    read_id: u64,
    round: u64,
}

/// State that only a leader has.
#[derive(Clone, Debug)]
pub(super) struct LeaderState {
    /// The progress of every other member.
    pub(super) followers: BTreeMap<NodeId, FollowerProgress>,
    /// The leader's first entry. The commit index is known to be current only once this entry is
    /// committed.
    first_index: LogIndex,
    /// Number of heartbeat rounds sent.
    round: u64,
    /// The next flush sends to every follower, even if there are no entries for it.
    must_broadcast: bool,
    reads: VecDeque<PendingRead>,
    /// The target and deadline of a leadership transfer.
    pub(super) transfer_target: Option<(NodeId, MonotonicMs)>,
}

impl LeaderState {
    pub(super) fn new(first_index: LogIndex) -> LeaderState {
        let (followers, reads) = (BTreeMap::new(), VecDeque::new());
        LeaderState {
            followers,
            first_index,
            round: 0,
            must_broadcast: false,
            reads,
            transfer_target: None,
        }
    }

    /// Fails the pending reads when the leader steps down.
    pub(super) fn abort_reads(self) -> impl Iterator<Item = Effect> {
        self.reads.into_iter().map(|read| Effect::ReadAborted(read.read_id))
    }
}

impl Raft {
    /// Appends an entry of the current term.
    pub(super) fn append_own(
        &mut self,
        payload: EntryPayload,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) -> LogId {
        let entry = LogEntry { term: self.hard_state.term, payload };
        let is_plain = matches!(entry.payload, EntryPayload::Command(_));
        self.append(self.log.last().index, vec![entry], out);
        if !is_plain {
            self.sync_followers(now);
        }
        self.advance_commit(now, out);
        self.log.last()
    }

    /// Tracks exactly the members of the newest configuration.
    fn sync_followers(&mut self, now: MonotonicMs) {
        let members = self.log.members().0.members();
        let RaftRole::Leader(leader) = &mut self.role else { return };
        leader.followers.retain(|node, _| members.contains(node));
        let before = LogIndex(leader.first_index.0 - 1);
        for node in members.into_iter().filter(|node| *node != self.me) {
            leader.followers.entry(node).or_insert_with(|| FollowerProgress::new(before, now));
        }
    }

    /// Forgets what is known of `node`'s log, because it may have lost entries.
    pub fn reset_progress(&mut self, node: NodeId, now: MonotonicMs) {
        let last = self.log.last().index;
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(follower) = leader.followers.get_mut(&node)
        {
            *follower = FollowerProgress::new(last, now);
        }
    }

    /// Sets whether the responses of `node` count towards commits and reads. It receives entries
    /// either way.
    pub fn set_counted(&mut self, node: NodeId, is_counted: bool) {
        if let RaftRole::Leader(leader) = &mut self.role
            && let Some(follower) = leader.followers.get_mut(&node)
        {
            follower.is_counted = is_counted;
        }
    }

    /// Whether a transfer of leadership is in progress, during which nothing can be proposed.
    pub fn is_transferring(&self) -> bool {
        matches!(&self.role, RaftRole::Leader(leader) if leader.transfer_target.is_some())
    }

    /// As leader, what is known of each follower.
    pub fn followers(&self) -> impl Iterator<Item = (NodeId, &FollowerProgress)> {
        let followers = match &self.role {
            RaftRole::Leader(leader) => Some(&leader.followers),
            _ => None,
        };
        followers.into_iter().flatten().map(|(node, follower)| (*node, follower))
    }

    /// Whether this member leads, and forms a majority with the followers that are ahead of `node`.
    /// Nothing then waits for `node`, unless one of those falls behind it.
    pub fn has_majority_ahead_of(&self, node: NodeId) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        let rank = |node: NodeId| {
            let follower = leader.followers.get(&node).filter(|follower| follower.is_counted)?;
            Some((follower.matched, follower.round, node))
        };
        let own = rank(node);
        self.members().is_majority(|other| other == self.me || rank(other) > own)
    }

    /// Whether this member leads, and `node` is responsive and has acknowledged every committed
    /// entry. Only such a member is fit to be promoted (Ongaro's dissertation, 4.2.1).
    pub fn is_caught_up(&self, node: NodeId, now: MonotonicMs) -> bool {
        let RaftRole::Leader(leader) = &self.role else { return false };
        let is_current = |follower: &FollowerProgress| {
            follower.matched >= self.committed
                && now.since(follower.responded_at) < self.timing.election_timeout_ms
        };
        node == self.me || leader.followers.get(&node).is_some_and(is_current)
    }

    /// Starts a heartbeat round. The responses confirm leadership.
    pub(super) fn schedule_heartbeat(&mut self) {
        if let RaftRole::Leader(leader) = &mut self.role {
            (leader.round, leader.must_broadcast) = (leader.round + 1, true);
        }
    }

    /// Sends new entries to every follower, subject to flow control.
    pub(super) fn flush_as_leader(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        // One round is in flight at a time, and the next serves all reads that arrive meanwhile.
        if leader.reads.front().is_some_and(|read| read.round > leader.round) {
            (leader.round, leader.must_broadcast) = (leader.round + 1, true);
        }
        let must_broadcast = std::mem::take(&mut leader.must_broadcast);
        let followers: SmallVec<NodeId, 8> = leader.followers.keys().copied().collect();
        for node in followers {
            let mut force = must_broadcast;
            while self.send(node, std::mem::take(&mut force), now, out) {}
        }
    }

    /// Sends the next entries or a snapshot, and returns whether more may follow. Sends an empty
    /// append only if `force` is set.
    fn send(&mut self, to: NodeId, force: bool, now: MonotonicMs, out: &mut Vec<Effect>) -> bool {
        let (log, committed) = (&self.log, self.committed);
        let RaftRole::Leader(leader) = &mut self.role else { return false };
        let Some(follower) = leader.followers.get_mut(&to) else { return false };
        let (at, round) = (LogIndex(follower.next.0 - 1), leader.round);
        let deadline = MonotonicMs(now.0 + SNAPSHOT_TIMEOUTS * self.timing.election_timeout_ms);
        // Nothing is read from the disk for a follower that is away.
        let is_away = now.since(follower.responded_at) >= self.timing.election_timeout_ms;
        let must_wait = follower.is_catching_up(now)
            || self.storage == LogStorage::Wal && (is_away || !follower.can_send());
        let (body, has_entries) = match log.term_at(at) {
            Some(term) => {
                let entries = match follower.can_send() {
                    true => log.entries_after(at, self.append_size),
                    false => Vec::new(),
                };
                let has_entries = !entries.is_empty();
                if !has_entries && !force {
                    return false;
                }
                let prev = LogId { term, index: at };
                follower.on_sent(prev, &entries);
                (RaftRpc::Append { prev, entries, committed, round }, has_entries)
            }
            None if must_wait && !force => return false,
            // A catch-up may take long, and both sides need heartbeats meanwhile.
            None if must_wait => {
                let prev = follower.prev_term().map(|term| LogId { term, index: at });
                let (prev, entries) = (prev.unwrap_or(log.snapshot().last), Vec::new());
                (RaftRpc::Append { prev, entries, committed, round }, false)
            }
            None if self.storage == LogStorage::Wal => {
                follower.on_read_started(deadline);
                out.push(Effect::ReadStored(to, at));
                return self.send(to, force, now, out);
            }
            None => {
                let snapshot = log.snapshot().clone();
                follower.on_snapshot_sent(snapshot.last.index, deadline);
                (RaftRpc::InstallSnapshot { snapshot, round }, false)
            }
        };
        self.send_body(to, body, out);
        has_entries
    }

    /// Sends the entries after `prev` that [`Effect::ReadStored`] asked for in the current term.
    pub fn on_stored(
        &mut self,
        to: NodeId,
        prev: LogId,
        entries: Vec<LogEntry>,
        out: &mut Vec<Effect>,
    ) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let is_next = |it: &&mut FollowerProgress| it.next == prev.index.next() && it.can_send();
        let Some(follower) = leader.followers.get_mut(&to).filter(is_next) else { return };
        follower.on_sent(prev, &entries);
        let (committed, round) = (self.committed, leader.round);
        self.send_body(to, RaftRpc::Append { prev, entries, committed, round }, out);
    }

    pub(super) fn on_append_accepted(
        &mut self,
        from: NodeId,
        index: LogIndex,
        round: u64,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let last = self.log.last().index;
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(follower) = leader.followers.get_mut(&from) else { return };
        follower.on_response(round, now);
        follower.on_accepted(index.min(last));
        let can_take_over = leader.transfer_target.is_some_and(|(target, _)| target == from)
            && follower.matched == last;
        self.advance_commit(now, out);
        self.complete_reads(out);
        if can_take_over {
            self.send_body(from, RaftRpc::TimeoutNow, out);
        }
    }

    pub(super) fn on_append_rejected(
        &mut self,
        from: NodeId,
        at: LogIndex,
        hint: LogIndex,
        round: u64,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) {
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let Some(follower) = leader.followers.get_mut(&from) else { return };
        follower.on_response(round, now);
        follower.on_rejected(at, hint, now);
        self.complete_reads(out);
    }

    /// Commits the entries that a majority has persisted.
    pub(super) fn advance_commit(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let RaftRole::Leader(leader) = &self.role else { return };
        let (members, config_index) = self.log.members();
        let matched = |node| match leader.followers.get(&node) {
            Some(follower) if follower.is_counted => follower.matched,
            None if node == self.me => self.durable,
            _ => LogIndex(0),
        };
        let reached = match self.is_enabled(RaftRule::JointQuorum) {
            true => members.quorum_value(matched),
            false => members.leave_joint().quorum_value(matched),
        };
        // A later leader may overwrite an entry of an older term, however many members have it
        // (figure 8 of the paper).
        let is_own = self.log.term_at(reached) == Some(self.hard_state.term);
        if reached <= self.committed || !is_own && self.is_enabled(RaftRule::OwnTerm) {
            return;
        }
        self.commit(reached, out);
        let is_config_committed = config_index <= self.committed;
        self.complete_reads(out);
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.must_broadcast |= self.storage == LogStorage::Snapshots;
        }
        if is_config_committed {
            self.on_config_committed(now, out);
        }
    }

    /// Runs when the newest configuration is committed.
    fn on_config_committed(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let members = self.members();
        if members.is_joint() {
            self.append_own(EntryPayload::Members(members.leave_joint()), now, out);
        } else if !members.is_voter(self.me) {
            // The leader is no longer a voter. It names a successor, so that no timeout is needed.
            let voters = self.followers().filter(|(node, _)| members.is_voter(*node));
            let successor = voters.max_by_key(|(_, follower)| follower.matched).map(|best| best.0);
            self.flush_as_leader(now, out);
            successor.into_iter().for_each(|node| self.send_body(node, RaftRpc::TimeoutNow, out));
            self.become_follower(None, now, out);
        }
    }

    pub(super) fn complete_reads(&mut self, out: &mut Vec<Effect>) {
        let (asks, begins) =
            (self.is_enabled(RaftRule::ReadQuorum), self.is_enabled(RaftRule::ReadAfterNoop));
        let (me, committed, members) = (self.me, self.committed, self.log.members().0);
        let RaftRole::Leader(leader) = &mut self.role else { return };
        while let Some(read) = leader.reads.front() {
            let follows = |node| {
                let follower = leader.followers.get(&node).filter(|follower| follower.is_counted);
                let round = follower.map_or(0, |follower| follower.round);
                node == me || round >= read.round
            };
            if begins && committed < leader.first_index || asks && !members.is_majority(follows) {
                return;
            }
            out.push(Effect::ReadReady(read.read_id));
            leader.reads.pop_front();
        }
    }

    // ---- client requests ----

    fn leader_state(&mut self) -> Result<&mut LeaderState, ProposalError> {
        let leader = self.leader();
        match &mut self.role {
            RaftRole::Leader(leads) => Ok(leads),
            _ => Err(ProposalError::NotLeader(leader)),
        }
    }

    /// Proposes a command. It is committed when an entry with the returned id is applied, and never
    /// will be if another entry takes its index.
    ///
    /// # Errors
    /// See [`ProposalError`].
    pub fn propose(
        &mut self,
        command: Bytes,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) -> Result<LogId, ProposalError> {
        if self.leader_state()?.transfer_target.is_some() {
            return Err(ProposalError::ChangeInProgress);
        }
        Ok(self.append_own(EntryPayload::Command(command), now, out))
    }

    /// Starts a linearizable read (ReadIndex). It completes once everything committed by now is
    /// applied locally.
    ///
    /// # Errors
    /// See [`ProposalError`].
    pub fn read(&mut self, read_id: u64, out: &mut Vec<Effect>) -> Result<(), ProposalError> {
        let leader = self.leader_state()?;
        let round = leader.round + 1;
        leader.reads.push_back(PendingRead { read_id, round });
        self.complete_reads(out);
        Ok(())
    }

    /// Starts a configuration change. The new voters decide alone once the joint phase has ended.
    ///
    /// # Errors
    /// See [`ProposalError`].
    pub fn change_members(
        &mut self,
        voters: BTreeSet<NodeId>,
        learners: BTreeSet<NodeId>,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) -> Result<LogId, ProposalError> {
        let is_busy = self.leader_state()?.transfer_target.is_some();
        let (members, config_index) = self.log.members();
        if voters.is_empty() {
            return Err(ProposalError::NoVoter);
        }
        if is_busy || members.is_joint() || config_index > self.committed {
            return Err(ProposalError::ChangeInProgress);
        }
        let next = members.enter_joint(voters, learners);
        Ok(self.append_own(EntryPayload::Members(next), now, out))
    }

    /// Transfers leadership to another voter as soon as it has the whole log.
    ///
    /// # Errors
    /// See [`ProposalError`].
    pub fn transfer_leadership(
        &mut self,
        target: NodeId,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) -> Result<(), ProposalError> {
        let (last, until) =
            (self.log.last().index, MonotonicMs(now.0 + self.timing.election_timeout_ms));
        let may_lead = self.members().is_voter(target);
        let leader = self.leader_state()?;
        let Some(follower) = leader.followers.get(&target).filter(|_| may_lead) else {
            return Err(ProposalError::NoVoter);
        };
        let is_ready = follower.matched == last;
        leader.transfer_target = Some((target, until));
        if is_ready {
            self.send_body(target, RaftRpc::TimeoutNow, out);
        }
        Ok(())
    }
}
