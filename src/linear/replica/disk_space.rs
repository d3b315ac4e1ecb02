//! What a replica does when its disk is full, and how much of its lane it keeps for others.
//!
//! | condition | consequence |
//! |---|---|
//! | the lane has no space to grow | the leader hands over to a voter that has |
//! | no majority has space | the leader rejects writes, since reads would wait for their commit |
//! | a write to the lane has failed | the follower ignores appends, as if it were away |
//! | the open entry does not fit | the leader discards it by a reload |
//! | the state cannot be persisted | the member only follows statuses, to forward requests |
//! | a copy does not fit beside the lane | the follower *vacates*: it removes the lane first |
//! | a follower takes a copy | the leader retains what it has yet to read, while that fits |
//!
//! A vote depends only on the id of the voter's last entry. A vacant replica keeps that id in
//! memory, so it is not amnesiac unless it restarts before the copy is installed.

use std::mem;

use crate::lane::{Keep, LanePosition};
use crate::message::{GroupRpc, MemberPhase, ReplicaStatus};
use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_raft::log::{LogId, LogIndex, Term};
use kvorum_raft::message::RaftRpc;

use super::{Effect, Environment, LanePhase, Replica};

/// Whether a lane can be written.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum DiskHealth {
    /// It can.
    #[default]
    Writable,
    /// Only its reserved space is left: entries still fit, but clients' writes are rejected.
    Full,
    /// A write has failed, and is being retried.
    Failing,
}

/// What a leader keeps from compaction for a follower that takes a copy.
#[derive(Clone, Copy, Debug)]
pub(super) struct Retention {
    /// The copy's last entry.
    last: LogIndex,
    /// The follower needs nothing before this position.
    position: LanePosition,
}

impl<T> Replica<T> {
    // ---- a full disk ----

    /// Records whether the lane can be written.
    pub fn set_disk_health(&mut self, health: DiskHealth) {
        if mem::replace(&mut self.disk_health, health) != health {
            // The leader must know before the reserved space is used up.
            self.next_status_at = MonotonicMs(0);
        }
    }

    /// Whether this member leads, and could commit only with a follower whose disk is full.
    pub fn needs_full_follower(&self, now: MonotonicMs) -> bool {
        let has_space = |node| self.is_ready(node, now) && !self.is_reported_full(node, now);
        self.leadership.is_some()
            && self.disk_full_at.keys().any(|&node| self.is_reported_full(node, now))
            && !self.raft.members().is_majority(has_space)
    }

    pub(super) fn is_disk_full(&self) -> bool {
        self.disk_health != DiskHealth::Writable || self.persist_retry_at.is_some()
    }

    /// Whether `node` has reported a full disk within an election timeout.
    pub(super) fn is_reported_full(&self, node: NodeId, now: MonotonicMs) -> bool {
        let timeout_ms = self.options.timing.election_timeout_ms;
        self.disk_full_at.get(&node).is_some_and(|at| now.since(*at) < timeout_ms)
    }

    /// Whether the disk can take what a message may bring.
    pub(super) fn can_store(&self, body: &GroupRpc) -> bool {
        let is_append =
            matches!(body, GroupRpc::Raft(raft) if matches!(raft.body, RaftRpc::Append { .. }));
        self.persist_retry_at.is_none() && !(is_append && self.disk_health == DiskHealth::Failing)
    }

    /// The lane cannot take the open entry. Once sealed, that would hold up all reads if the
    /// followers' disks are as full. Until then no other replica has it, so it can be dropped.
    pub fn on_entry_too_large(&mut self, env: &mut Environment<'_>) {
        if self.leadership.is_some() {
            self.unload(Effect::Reload(Keep::All), env);
        }
    }

    /// [`Effect::Persist`] has failed, and the driver has skipped the `later` effects.
    pub fn on_persist_failed(&mut self, later: Vec<Effect>, env: &mut Environment<'_>) {
        self.effects.splice(..0, later);
        self.persist_retry_at = Some(MonotonicMs(env.now.0 + self.options.timing.heartbeat_ms));
        // A sole voter leads without having sent anything.
        if self.leadership.is_some() {
            self.unload(Effect::Reload(Keep::All), env);
        }
    }

    /// Takes the effects that promise nothing, while the state is not persisted. Changes of the
    /// lane wait, and the rest is lost as messages may be.
    pub(super) fn take_harmless_effects(&mut self) -> Vec<Effect> {
        let mut others: Vec<_>;
        (self.effects, others) =
            mem::take(&mut self.effects).into_iter().partition(Effect::is_lane_change);
        others
            .retain(|one| matches!(one, Effect::Send(_, sent) if sent.body == GroupRpc::DiskFull));
        others
    }

    pub(super) fn retry_persist(&mut self, now: MonotonicMs) {
        if self.persist_retry_at.take_if(|at| *at <= now).is_some() {
            // An earlier state among them would undo this one.
            self.effects.retain(|effect| !matches!(effect, Effect::Persist(_)));
            self.persist();
            self.effects.rotate_right(1);
        }
    }

    // ---- space for a copy ----

    /// Whether the group has committed more than this lane has, so that a majority of the other
    /// replicas has all of it that counts.
    pub fn can_vacate(&self) -> bool {
        let is_ahead = |leader: ReplicaStatus| leader.commit > self.last_seal.id.index;
        self.has_lane() && self.leader_status().is_some_and(is_ahead)
    }

    /// The copy that `from` offered in `term` does not fit on the disk.
    pub fn on_copy_too_large(
        &mut self,
        from: NodeId,
        term: Term,
        last: LogId,
        env: &mut Environment<'_>,
    ) {
        if self.needs_copy(from, term, last) && self.can_vacate() {
            self.vacated = Some(self.last_seal.id);
            self.unload(Effect::Discard { is_redundant: true }, env);
        }
    }

    /// Whether this member has removed its lane, and waits for a copy.
    pub(super) fn is_vacant(&self) -> bool {
        self.vacated.is_some() && self.phase == LanePhase::Ready
    }

    /// Whether a log that ends with `last` is older than the lane that this member has removed.
    pub(super) fn is_behind_vacated(&self, last: LogId) -> bool {
        Some(last) < self.vacated
    }

    /// As leader, forgets what a follower has acknowledged if it reports that it has no lane.
    pub(super) fn track_vacancy(&mut self, from: NodeId, status: &ReplicaStatus, now: MonotonicMs) {
        if (status.phase, status.last) == (MemberPhase::Waiting, LogId::default())
            && self.raft.followers().any(|(node, it)| node == from && it.matched > LogIndex(0))
        {
            self.raft.reset_progress(from, now);
        }
    }

    // ---- retention ----

    /// Offers a copy of the lane up to `last` to a follower whose entries are gone.
    pub fn offer_copy(&mut self, to: NodeId, term: Term, last: LogId, env: &Environment<'_>) {
        if term == self.term() && self.leadership.is_some() {
            // Retain the whole lane, unless this copy was offered before.
            if self.retentions.get(&to).is_none_or(|retention| retention.last != last.index) {
                self.retentions.insert(to, Retention { last: last.index, position: 0 });
            }
            self.send(to, GroupRpc::CopyOffer { term, last }, env);
        }
    }

    /// `node` reads its copy, or the entries after it, from `position` on. Compaction works in the
    /// same order, so it waits only for a follower that is slower than the lane grows.
    pub fn advance_retention(&mut self, node: NodeId, position: LanePosition) {
        self.retentions.entry(node).and_modify(|retention| retention.position = position);
    }

    /// Gives up the copy for `node`.
    pub fn end_retention(&mut self, node: NodeId) {
        if let (Some(_), Some(leadership)) = (self.retentions.remove(&node), &mut self.leadership) {
            // A copy is named by its last entry, and the next one may consist of other files.
            leadership.must_seal = true;
        }
    }

    /// Compaction must remove nothing from this position on.
    pub fn retained_position(&self) -> Option<LanePosition> {
        self.retentions.values().map(|retention| retention.position).min()
    }

    /// Whether the copy that was offered to `node` is still available.
    pub fn is_retaining_for(&self, node: NodeId) -> bool {
        self.retentions.contains_key(&node)
    }

    /// The lane has outgrown its limit. Followers without which the group commits must start again
    /// with a later copy. While the group waits for one, the lane does not grow.
    pub fn on_lane_too_large(&mut self) {
        let commit = self.raft.committed();
        self.retentions.retain(|_, retention| commit <= retention.last);
    }

    /// Ends the retention for followers that are away, or whose next entries are in memory.
    pub(super) fn review_retentions(&mut self, now: MonotonicMs) {
        if self.is_disk_full() {
            self.on_lane_too_large();
        }
        let base = self.raft.log().snapshot().last.index;
        let is_done = |node: &NodeId| {
            !self.present_followers(now).any(|(other, matched)| other == *node && matched < base)
        };
        if let Some(node) = self.retentions.keys().copied().find(is_done) {
            self.end_retention(node);
        }
    }
}
