//! The leader half of Raft: log replication, commit, ReadIndex reads, configuration changes and
//! leadership transfer.
//!
//! ```text
//!  proposal ─► appended ─► sent to all ─► on a majority ─► committed ─► commit broadcast
//! ```

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;

use crate::base::id::NodeId;
use crate::base::time::MonotonicMs;

use super::log::{EntryPayload, LogEntry, LogId, LogIndex};
use super::message::RaftRpc;
use super::progress::FollowerProgress;
use super::state_machine::{Effect, ProposalError, Raft, RaftRole, RaftRule};

/// Approximate maximum size of the entries in one message, in bytes.
const APPEND_SIZE: usize = if cfg!(test) { 20 } else { 1 << 20 };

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
    reads: VecDeque<PendingRead>,
    /// The target and deadline of a leadership transfer.
    pub(super) transfer_target: Option<(NodeId, MonotonicMs)>,
}

impl LeaderState {
    pub(super) fn new(first_index: LogIndex) -> LeaderState {
        let (followers, reads) = (BTreeMap::new(), VecDeque::new());
        LeaderState { followers, first_index, round: 0, reads, transfer_target: None }
    }

    /// Fails the pending reads when the leader steps down.
    pub(super) fn abort_reads(self) -> impl Iterator<Item = Effect> {
        self.reads.into_iter().map(|read| Effect::ReadAborted(read.read_id))
    }
}

impl Raft {
    /// Appends and replicates an entry of the current term.
    pub(super) fn append_own(
        &mut self,
        payload: EntryPayload,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) -> LogId {
        let entry = LogEntry { term: self.hard_state.term, payload };
        self.append(self.log.last().index, vec![entry], out);
        self.sync_followers(now);
        self.send_to_all(now, out);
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

    fn follower_ids(&self) -> Vec<NodeId> {
        match &self.role {
            RaftRole::Leader(leader) => leader.followers.keys().copied().collect(),
            _ => Vec::new(),
        }
    }

    /// Sends new entries to every follower, subject to flow control.
    fn send_to_all(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        for node in self.follower_ids() {
            self.send(node, false, now, out);
        }
    }

    /// Sends a heartbeat with the commit index to all followers. Their responses confirm
    /// leadership.
    pub(super) fn broadcast_heartbeat(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        if let RaftRole::Leader(leader) = &mut self.role {
            leader.round += 1;
            leader.followers.values_mut().for_each(FollowerProgress::on_heartbeat);
        }
        for node in self.follower_ids() {
            self.send(node, true, now, out);
        }
    }

    /// Sends the next entries or a snapshot. Sends an empty append only if `force` is set.
    fn send(&mut self, to: NodeId, force: bool, now: MonotonicMs, out: &mut Vec<Effect>) {
        let (log, committed) = (&self.log, self.committed);
        let RaftRole::Leader(leader) = &mut self.role else { return };
        let (round, timeout_ms) = (leader.round, self.timing.election_timeout_ms);
        let Some(follower) = leader.followers.get_mut(&to) else { return };
        let at = LogIndex(follower.next.0 - 1);
        let body = match log.term_at(at) {
            Some(term) => {
                let entries = match follower.can_send() {
                    true => log.entries_after(at, APPEND_SIZE),
                    false => Vec::new(),
                };
                if entries.is_empty() && !force {
                    return;
                }
                follower.on_sent(entries.len());
                RaftRpc::Append { prev: LogId { term, index: at }, entries, committed, round }
            }
            None if follower.is_installing(now) => return,
            None => {
                let snapshot = log.snapshot().clone();
                follower.on_snapshot_sent(
                    snapshot.last.index,
                    MonotonicMs(now.0 + SNAPSHOT_TIMEOUTS * timeout_ms),
                );
                RaftRpc::InstallSnapshot { snapshot, round }
            }
        };
        self.send_body(to, body, out);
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
        self.send(from, false, now, out);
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
        let is_new = follower.on_rejected(at, hint, now);
        self.complete_reads(out);
        if is_new {
            self.send(from, true, now, out);
        }
    }

    /// Commits the entries that a majority has persisted.
    fn advance_commit(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let RaftRole::Leader(leader) = &self.role else { return };
        let (members, config_index) = self.log.members();
        let matched = |node| match leader.followers.get(&node) {
            Some(follower) => follower.matched,
            None if node == self.me => self.log.last().index,
            None => LogIndex(0),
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
        self.broadcast_commit(now, out);
        if is_config_committed {
            self.on_config_committed(now, out);
        }
    }

    /// Sends the commit index at once instead of with the next heartbeat.
    fn broadcast_commit(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        for node in self.follower_ids() {
            self.send(node, true, now, out);
        }
    }

    /// Runs when the newest configuration is committed.
    fn on_config_committed(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        let members = self.members().clone();
        if members.is_joint() {
            self.append_own(EntryPayload::Members(members.leave_joint()), now, out);
        } else if !members.is_voter(self.me) {
            // The leader is no longer a voter, so it steps down.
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
                let round = leader.followers.get(&node).map_or(0, |follower| follower.round);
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
    #[cfg_attr(not(test), expect(dead_code, reason = "the metadata group reads locally"))]
    pub fn read(
        &mut self,
        read_id: u64,
        now: MonotonicMs,
        out: &mut Vec<Effect>,
    ) -> Result<(), ProposalError> {
        let leader = self.leader_state()?;
        let round = leader.round + 1;
        leader.reads.push_back(PendingRead { read_id, round });
        self.broadcast_heartbeat(now, out);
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
    #[cfg_attr(not(test), expect(dead_code, reason = "the metadata leader only steps down"))]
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
