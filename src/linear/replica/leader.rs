//! The leader's half of a replica: seals, held replies, changes of the voters, and the transfer of
//! leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroU64;

use bytes::Bytes;

use crate::held::{HeldBatch, HeldQueue, Outcome, Ticket};
use crate::lane::{StoredEntries, join_command};
use crate::message::{GroupRpc, MemberPhase, Message};
use crate::rules::Rule;
use kvorum_base::id::NodeId;
use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_raft::log::{LogEntry, LogId, LogIndex, Term};
use kvorum_raft::message::RaftRpc;
use kvorum_raft::progress::FollowerProgress;

use super::pacing::EntryPacer;
use super::{Environment, Replica};

/// No command starts while this many bytes are uncommitted.
const UNCOMMITTED_SIZE_MAX: usize = 8 << 20;

/// While this many entries are uncommitted, the open one grows instead of being sealed. Each entry
/// costs every replica a message, a write and an fsync, however many commands it carries.
const UNCOMMITTED_ENTRIES_MAX: u64 = 2;

/// An open entry of this size is sealed anyway.
const ENTRY_SIZE_MAX: usize = 256 << 10;

/// A learner is promoted only if it lags by at most this many entries.
const PROMOTION_LAG_MAX: u64 = 256;

/// A leader hands over to a replica of a higher rank no sooner than this after its election or its
/// last attempt. Its predecessor may be shutting down, and each attempt holds up the commands.
const YIELD_AFTER_MS: u64 = 3_000;

/// Whether the leader runs commands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Service {
    /// Not before this time, at which the reserve of the previous leader's clock has passed.
    Starting(MonotonicMs),
    Serving,
    /// It finishes the commands that it has, and then transfers leadership. If it still leads at
    /// this time, it serves again.
    Draining(MonotonicMs),
    Transferring(MonotonicMs),
}

/// State that only a leader has.
#[derive(Debug)]
pub(super) struct Leadership<T> {
    term: Term,
    service: Service,
    held: HeldQueue<T>,
    /// A seal is needed even if no entry is open.
    pub(super) must_seal: bool,
    /// The latest time that a held batch has used.
    latest_time: UnixMs,
    /// The last read that was started, and the last that is confirmed.
    started_read: u64,
    confirmed_read: u64,
    /// Bytes of the sealed entries that are not committed, and of the open one.
    uncommitted_size: usize,
    open_size: usize,
    committed_at: MonotonicMs,
    pacer: EntryPacer,
    /// Set while only the pacer keeps the open entry from being sealed.
    seal_at: Option<MonotonicMs>,
    /// For each amnesiac follower, its nonce and the entry that admits it.
    pub(super) admissions: BTreeMap<NodeId, (NonZeroU64, LogIndex)>,
    next_plan_at: MonotonicMs,
    yields_at: MonotonicMs,
}

impl<T> Leadership<T> {
    pub(super) fn admits_commands(&self) -> bool {
        self.service == Service::Serving
            && self.uncommitted_size + self.open_size < UNCOMMITTED_SIZE_MAX
    }

    pub(super) fn deadline(&self, now: MonotonicMs) -> Option<MonotonicMs> {
        match self.service {
            Service::Starting(at) | Service::Transferring(at) => Some(at),
            Service::Draining(_) => Some(MonotonicMs(now.0 + 1)),
            Service::Serving => self.seal_at,
        }
    }
}

impl<T> Replica<T> {
    /// As leader, the group's time minus the monotonic time.
    pub fn clock_offset(&self) -> i64 {
        self.clock.offset()
    }

    /// As leader, by how many entries the slowest replica lags.
    pub fn follower_lag(&self) -> Option<u64> {
        let slowest = self.raft.followers().map(|(_, follower)| follower.matched).min()?;
        Some(self.last_seal.id.index.0 - slowest.0)
    }

    /// As leader, sets the percentage of the time for which its thread waits for a CPU.
    pub fn set_cpu_wait(&mut self, percent: u64) {
        self.leadership.iter_mut().for_each(|own| own.pacer.set_cpu_wait(percent));
    }

    /// Whether a message may wait briefly for the next ones to `to`, because no reply needs it.
    pub fn can_coalesce(&self, to: NodeId, message: &Message) -> bool {
        matches!(&message.body, GroupRpc::Raft(raft) if matches!(raft.body, RaftRpc::Append { .. }))
            && self.raft.has_majority_ahead_of(to)
    }

    pub(super) fn begin_leadership(&mut self, now: MonotonicMs) {
        let (rules, reserve_ms) = (self.options.rules, self.options.reserve_ms);
        let start =
            MonotonicMs(now.0 + if rules.has(Rule::ReserveWaited) { reserve_ms } else { 0 });
        let time = if rules.has(Rule::ClockLimit) { self.last_seal.limit } else { UnixMs(0) };
        self.clock.start(time, start);
        self.step_clock(now);
        let uncommitted = self.raft.log().entries_after(self.raft.committed(), usize::MAX);
        let inherited = self.last_seal.id.index.0.saturating_sub(self.raft.committed().0) as usize;
        self.leadership = Some(Leadership {
            term: self.term(),
            service: Service::Starting(start),
            held: HeldQueue::new(),
            must_seal: false,
            latest_time: UnixMs(0),
            started_read: 0,
            confirmed_read: 0,
            uncommitted_size: uncommitted.iter().take(inherited).map(LogEntry::size).sum(),
            open_size: 0,
            committed_at: now,
            pacer: EntryPacer::default(),
            seal_at: None,
            admissions: BTreeMap::new(),
            next_plan_at: now,
            yields_at: MonotonicMs(now.0 + YIELD_AFTER_MS),
        });
        (self.announced, self.next_status_at) = (None, now);
    }

    pub(super) fn end_leadership(&mut self, now: MonotonicMs) {
        self.release_confirmed();
        let Some(leadership) = self.leadership.take() else { return };
        self.last_own = LogId { term: leadership.term, index: self.last_seal.id.index };
        self.next_status_at = now;
        leadership.held.into_iter().for_each(|batch| self.orphan(batch, now));
    }

    fn step_clock(&mut self, now: MonotonicMs) {
        // An election takes two timeouts at most, so a new leader has the clocks of its voters.
        let since = MonotonicMs(now.0.saturating_sub(2 * self.options.timing.election_timeout_ms));
        self.clock.step(self.options.me, self.raft.members(), since..now, self.options.rules);
    }

    // ---- replies ----

    /// Holds the output of a batch of commands until its outcome is known.
    pub fn hold(&mut self, ticket: Ticket, output: T, env: &mut Environment<'_>) {
        let (rules, sealed) = (self.options.rules, self.last_seal.id.index);
        // Its last frames may never have been sealed.
        let last = LogIndex(self.last_own.index.0 + 1).max(ticket.first);
        let mut batch = HeldBatch { ticket, last, read_id: 0, since: env.now, output };
        let Some(leadership) = self.leadership.as_mut().filter(|own| own.term == ticket.term)
        else {
            return self.orphan(batch, env.now);
        };
        let is_late = ticket.time > self.last_seal.limit && rules.has(Rule::LimitRenewed);
        leadership.must_seal |= is_late;
        leadership.latest_time = leadership.latest_time.max(ticket.time);
        batch.last = if is_late || env.lane.open_size() > 0 { sealed.next() } else { sealed };
        let is_idle = batch.last < ticket.first;
        let needs_round = match (ticket.has_writes, is_idle) {
            (true, true) if !rules.has(Rule::IdleWrites) => false,
            (false, _) if !rules.has(Rule::HoldReads) && !is_late => {
                batch.last = LogIndex(0);
                true
            }
            (true, false) if !rules.has(Rule::HoldWrites) => {
                return self.released.push((batch.output, Outcome::Confirmed));
            }
            _ => is_idle && rules.has(Rule::ReadRound),
        };
        if needs_round {
            leadership.started_read += 1;
            batch.read_id = leadership.started_read;
        }
        let read_id = batch.read_id;
        leadership.held.push_back(batch);
        if needs_round {
            self.drive(env, |raft, _, out| _ = raft.read(read_id, out));
        }
    }

    /// Takes over a batch whose leadership has ended.
    fn orphan(&mut self, batch: HeldBatch<T>, now: MonotonicMs) {
        let Ticket { term, first, .. } = batch.ticket;
        let was_sealed = term != self.last_own.term || first <= self.last_own.index;
        if !batch.may_have_written() || !was_sealed || !self.options.rules.has(Rule::CutIsUnknown) {
            self.released.push((batch.output, Outcome::NoEffect));
        } else if term != self.last_own.term {
            self.released.push((batch.output, Outcome::Unknown));
        } else {
            self.orphans.push_back(HeldBatch { since: now, ..batch });
        }
    }

    pub(super) fn on_read_confirmed(&mut self, read_id: u64) {
        self.leadership.iter_mut().for_each(|leadership| leadership.confirmed_read = read_id);
    }

    pub(super) fn on_committed(&mut self, entry: &LogEntry, now: MonotonicMs) {
        if let Some(leadership) = &mut self.leadership {
            leadership.uncommitted_size = leadership.uncommitted_size.saturating_sub(entry.size());
            leadership.committed_at = now;
        }
    }

    fn release_confirmed(&mut self) {
        let Some(leadership) = &mut self.leadership else { return };
        let (commit, confirmed) = (self.raft.committed(), leadership.confirmed_read);
        // An entry sealed after the batch confirms the leader too.
        let is_due = |batch: &mut HeldBatch<T>| {
            batch.last <= commit && (batch.read_id <= confirmed || batch.ticket.first <= commit)
        };
        while leadership.held.front_mut().is_some_and(is_due) {
            self.released.extend(
                leadership.held.pop_front().map(|batch| (batch.output, Outcome::Confirmed)),
            );
        }
    }

    /// Releases the batches that are decided, or have waited for too long.
    pub(super) fn release(&mut self, now: MonotonicMs) {
        // Only a later term can tell what became of an entry.
        let has_successor = self.term() > self.last_own.term || self.leader().is_some();
        for batch in std::mem::take(&mut self.orphans) {
            let is_late = now.since(batch.since) >= self.options.timing.election_timeout_ms;
            let gives_up = (is_late || !has_successor).then_some(Outcome::Unknown);
            match batch.outcome(self.raft.log(), self.raft.committed()).or(gives_up) {
                Some(outcome) => self.released.push((batch.output, outcome)),
                None => self.orphans.push_back(batch),
            }
        }
        self.release_confirmed();
        let timeout_ms = self.commit_timeout_ms(now);
        let Some(leadership) = &mut self.leadership else { return };
        while let Some(batch) = leadership.held.front()
            && now.since(batch.since.max(leadership.committed_at)) >= timeout_ms
        {
            let outcome =
                if batch.may_have_written() { Outcome::Unknown } else { Outcome::NoEffect };
            self.released.extend(leadership.held.pop_front().map(|batch| (batch.output, outcome)));
        }
    }

    /// The bytes of the entries that this leader has yet to commit.
    pub fn uncommitted_size(&self) -> usize {
        self.leadership.as_ref().map_or(0, |own| own.uncommitted_size)
    }

    /// How long a batch waits for the next commit. While a majority takes the entries, that is half a
    /// second more per MiB, since a follower merges a collection element by element.
    fn commit_timeout_ms(&self, now: MonotonicMs) -> u64 {
        let merge_ms = self.uncommitted_size() as u64 >> 11;
        let takes_entries = |node| self.is_ready(node, now) && !self.is_retaining_for(node);
        let is_merging = merge_ms > 0 && self.raft.members().is_majority(takes_entries);
        self.options.request_timeout_ms + if is_merging { merge_ms } else { 0 }
    }

    // ---- entries ----

    /// The leader's part of a flush.
    pub(super) fn lead(&mut self, env: &mut Environment<'_>) {
        if self.leadership.is_none() {
            return;
        }
        self.step_clock(env.now);
        if self.is_disk_full()
            && self.successor(env.now).is_some_and(|node| !self.is_reported_full(node, env.now))
        {
            self.transfer_leadership(env.now);
        }
        self.update_service(env);
        self.admit_recovered(env);
        self.follow_plan(env);
        let uncommitted = self.last_seal.id.index.0 - self.raft.committed().0;
        let Some(leadership) = &mut self.leadership else { return };
        leadership.open_size = env.lane.open_size();
        let is_wanted = leadership.must_seal || leadership.open_size > 0;
        let is_due = is_wanted && uncommitted < UNCOMMITTED_ENTRIES_MAX;
        leadership.seal_at =
            leadership.pacer.pause_end(env.now, leadership.open_size).filter(|_| is_due);
        if is_due && leadership.seal_at.is_none() || leadership.open_size > ENTRY_SIZE_MAX {
            leadership.pacer.on_sealed(env.now, leadership.held.len());
            self.drive(env, |raft, now, out| _ = raft.propose(Bytes::new(), now, out));
        }
    }

    /// Seals the entries that Raft has appended. The first takes the open frames.
    pub(super) fn seal_own(
        &mut self,
        after: LogIndex,
        entries: &[LogEntry],
        env: &mut Environment<'_>,
    ) {
        debug_assert_eq!(after, self.last_seal.id.index, "a leader only appends");
        for entry in entries {
            let Some(leadership) = &self.leadership else { return };
            let reserved = UnixMs(self.clock.time(env.now).0 + self.options.reserve_ms);
            self.advance_seal(
                entry,
                reserved.max(leadership.latest_time).max(self.last_seal.limit),
            );
            let (index, limit) = (self.last_seal.id.index, self.last_seal.limit);
            let (frames, end) = env.lane.seal(&self.last_seal);
            self.seals.push(index, end);
            self.raft.attach(index, join_command(frames, limit));
            let size = self.raft.log().entry(index).map_or(0, LogEntry::size);
            self.window_size += size;
            if let Some(leadership) = &mut self.leadership {
                leadership.uncommitted_size += size;
                (leadership.must_seal, leadership.open_size) = (false, 0);
            }
        }
    }

    /// Sends the entries that [`Effect::ReadStored`](super::Effect::ReadStored) asked for in `term`.
    pub fn on_stored(
        &mut self,
        to: NodeId,
        term: Term,
        stored: StoredEntries,
        env: &mut Environment<'_>,
    ) {
        if term == self.term() {
            let (prev, entries) = (stored.base.id, stored.into_entries());
            self.drive(env, |raft, _, out| raft.on_stored(to, prev, entries, out));
        }
    }

    // ---- voters and leadership ----

    /// Whether `node` counts, responds and is nearly up to date.
    pub(super) fn is_ready(&self, node: NodeId, now: MonotonicMs) -> bool {
        node == self.options.me
            || self.raft.followers().any(|(other, follower)| {
                other == node
                    && follower.is_counted
                    && follower.matched > LogIndex(0)
                    && follower.matched.0 + PROMOTION_LAG_MAX >= self.raft.committed().0
                    && now.since(follower.responded_at) < self.options.timing.election_timeout_ms
            })
    }

    /// Takes the next step towards the planned replicas: each becomes a learner, and a voter once
    /// it has caught up. No voter leaves before all have come. The leader leaves last, after a
    /// transfer.
    fn follow_plan(&mut self, env: &mut Environment<'_>) {
        let (me, now) = (self.options.me, env.now);
        let Some(leadership) = self.leadership.as_mut().filter(|own| own.next_plan_at <= now)
        else {
            return;
        };
        leadership.next_plan_at = MonotonicMs(now.0 + self.options.timing.heartbeat_ms / 2);
        if leadership.service != Service::Serving
            || self.planned.is_empty()
            || self.status().phase != MemberPhase::Leading
        {
            return;
        }
        let (current, changed_at) = self.raft.log().members();
        // A learner without this configuration may be about to act on its earlier removal.
        let is_informed = |node| {
            self.raft.followers().any(|(id, follower)| id == node && follower.matched >= changed_at)
        };
        let has_come = |node: &&NodeId| {
            current.is_voter(**node) || self.is_ready(**node, now) && is_informed(**node)
        };
        let mut voters: BTreeSet<NodeId> = self.planned.iter().filter(has_come).copied().collect();
        match voters == self.planned {
            true => voters.extend([me]),
            false => voters.extend(&current.voters),
        }
        let learners = &self.planned - &voters;
        let has_majority =
            2 * voters.iter().filter(|node| self.is_ready(**node, now)).count() > voters.len();
        if (&voters, &learners) != (&current.voters, &current.learners) {
            if has_majority || voters == current.voters {
                self.drive(env, |raft, now, out| {
                    _ = raft.change_members(voters, learners, now, out)
                });
            }
        } else if learners.is_empty() && !self.planned.contains(&me) {
            self.transfer_leadership(now);
        } else if learners.is_empty() {
            self.yield_to_rank(now);
        }
    }

    fn rank_of(&self, node: NodeId) -> u8 {
        self.leader_ranks.get(&node).copied().unwrap_or(0)
    }

    /// Whether a voter that is fit to lead has a higher rank than this member.
    fn is_outranked(&self, now: MonotonicMs) -> bool {
        self.successor(now).is_some_and(|node| {
            self.rank_of(node) > self.rank_of(self.options.me) && !self.is_reported_full(node, now)
        })
    }

    /// Hands leadership to such a voter.
    fn yield_to_rank(&mut self, now: MonotonicMs) {
        if self.is_outranked(now)
            && let Some(leadership) = self.leadership.as_mut().filter(|own| own.yields_at <= now)
        {
            leadership.yields_at = MonotonicMs(now.0 + YIELD_AFTER_MS);
            self.transfer_leadership(now);
        }
    }

    /// Whether this leader serves, and has nothing to do but send heartbeats.
    pub(super) fn is_quiet_leader(&self, now: MonotonicMs) -> bool {
        let (Some(own), members) = (&self.leadership, self.raft.members()) else { return false };
        let (last, timeout_ms) = (self.last_seal.id.index, self.options.timing.election_timeout_ms);
        let is_done = |(node, follower): (NodeId, &FollowerProgress)| {
            follower.matched == last && !own.admissions.contains_key(&node)
                || now.since(follower.responded_at) >= timeout_ms
        };
        own.service == Service::Serving
            && own.held.is_empty()
            && self.raft.committed() == last
            && self.raft.followers().all(is_done)
            && members.voters == self.planned
            && members.learners.is_empty()
            && !self.is_outranked(now)
    }

    /// The voter that is best fit to lead next.
    fn successor(&self, now: MonotonicMs) -> Option<NodeId> {
        let is_fit = |node| self.raft.members().is_voter(node) && self.is_ready(node, now);
        let fit = self.raft.followers().filter(|(node, _)| is_fit(*node));
        let best = fit.max_by_key(|(node, follower)| {
            let has_space = !self.is_reported_full(*node, now);
            (has_space, self.planned.contains(node), self.rank_of(*node), follower.matched)
        });
        best.map(|(node, _)| node)
    }

    /// Starts to hand leadership to another voter. Returns `false` if this member does not lead, or
    /// no voter is fit.
    pub fn transfer_leadership(&mut self, now: MonotonicMs) -> bool {
        let has_successor = self.successor(now).is_some();
        let Some(leadership) = self.leadership.as_mut().filter(|_| has_successor) else {
            return false;
        };
        if matches!(leadership.service, Service::Starting(_) | Service::Serving) {
            let deadline = MonotonicMs(now.0 + self.options.timing.election_timeout_ms);
            leadership.service = Service::Draining(deadline);
        }
        true
    }

    /// The node is shutting down: it does not campaign any more.
    pub fn stop_campaigning(&mut self) {
        self.is_stopping = true;
    }

    fn update_service(&mut self, env: &mut Environment<'_>) {
        let (now, successor) = (env.now, || self.successor(env.now));
        let Some(leadership) = &self.leadership else { return };
        let service = match leadership.service {
            // Without its own disk it may never commit its log, but its successor can.
            Service::Draining(at) if at <= now && self.is_disk_full() && successor().is_some() => {
                env.lane.stop_commands();
                return self.hand_over(env);
            }
            // Raft takes no proposal until a transfer has timed out there too.
            Service::Starting(at) | Service::Draining(at) | Service::Transferring(at)
                if at <= now && !self.raft.is_transferring() =>
            {
                env.lane.start_commands(leadership.term);
                Service::Serving
            }
            // The commit of a joint configuration appends an entry, which the successor would lack.
            Service::Draining(_)
                if !env.lane.has_parked_commands()
                    && env.lane.stop_commands()
                    && env.lane.open_size() == 0
                    && leadership.held.is_empty()
                    && self.raft.committed() == self.last_seal.id.index =>
            {
                return self.hand_over(env);
            }
            service => service,
        };
        self.leadership.iter_mut().for_each(|leadership| leadership.service = service);
    }

    fn hand_over(&mut self, env: &mut Environment<'_>) {
        let Some(successor) = self.successor(env.now) else { return };
        self.drive(env, |raft, now, out| _ = raft.transfer_leadership(successor, now, out));
        let timing = self.options.timing;
        let until = MonotonicMs(env.now.0 + timing.election_timeout_ms + 2 * timing.heartbeat_ms);
        self.leadership.iter_mut().for_each(|own| own.service = Service::Transferring(until));
    }
}
