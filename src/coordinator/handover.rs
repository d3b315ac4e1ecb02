//! Coordinator handover and failover.
//!
//! **Handover.** A returning coordinator waits until the other nodes have stepped down:
//!
//! ```text
//!   n1 is eligible again ── step down ──► n2 forwards new requests to n1, finishes its own
//!      │  forwards its clients' requests to n2,    │
//!      │  queues those that come from n2           │ its last writes, then "stepped down"
//!      ▼                                           │
//!   n1 coordinates  ◄──────────────────────────────┘
//! ```
//!
//! **Failover.** The successor of a failed coordinator waits until the other nodes have fenced it,
//! that is, accept nothing more from it:
//!
//! ```text
//!   n1 is silent: n2 declares it dead ── "n1 is dead" ──► n3 does too, and closes its link
//!      │  queues requests for n1's keys                       │
//!      │  ◄───────────────────────────────────────────────────┘ acknowledges
//!      │  runs an exchange with n3
//!      ▼
//!   n2 coordinates in its place
//! ```
//!
//! n1 may only be frozen. Without fencing, its in-flight writes would be acknowledged when it
//! wakes, and the same lock could be granted twice. n3 may also have received writes that n2 did
//! not, which at W=2 was enough to acknowledge them. So a node's arrival or departure alone never
//! gives a key two coordinators, and a successor knows all acknowledged writes.
//!
//! Two coordinators remain possible when nodes disagree about reachability: n3 can reach n1, but n2
//! cannot. When n3 finally declares n1 dead, n2 waits again until it has caught up on what those
//! two acknowledged in the meantime. n1 may also return before its failure was detected. That still
//! counts as a failure, and n2 gets n1's in-flight writes from n1 itself.
//!
//! Invariant: no deadline grants the role. It only makes a wait *overdue*, and the node decides.

use smallvec::SmallVec;

use kvorum_base::time::MonotonicMs;

use kvorum_base::id::MemberIndex;

/// How long to wait for a connected peer to step down.
pub(crate) const STEP_DOWN_TIMEOUT_MS: u64 = 10_000;

/// How long to wait for a peer's vote on a failed node. That peer may have failed too.
const FENCE_TIMEOUT_MS: u64 = 1_000;

/// How long to wait for the catch-up exchange, which may have more to repair than the failed node's
/// last writes. It does not run out while [acknowledged ones arrive](Failover::prolong).
const CATCH_UP_TIMEOUT_MS: u64 = 5_000;

/// Replicas that were in step have compared within this time.
const CATCH_UP_USUAL_MS: u64 = 250;

/// A node's opinion on whether a third node has failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DeathVote {
    /// The sender has declared it dead and fenced it, and asks whether the receiver has too.
    Dead,
    /// The same, sent as a response.
    DeadAck,
    /// Response: the sender can still reach that node.
    Alive,
}

/// The peers whose confirmation a node awaits before it coordinates.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct CoordinatorHandover {
    /// Peers that may still be coordinating.
    pending: SmallVec<MemberIndex, 4>,
    deadline: MonotonicMs,
}

impl CoordinatorHandover {
    /// Starts a handover: this node is quorum-eligible again, or may have been replaced without
    /// noticing. `others` may be coordinating its vnodes.
    pub fn begin(&mut self, others: impl Iterator<Item = MemberIndex>, now: MonotonicMs) {
        *self = CoordinatorHandover {
            pending: others.collect(),
            deadline: MonotonicMs(now.0 + STEP_DOWN_TIMEOUT_MS),
        };
    }

    /// Also waits for `peer`, which took over while this node did not know that it was unreachable.
    pub fn add_peer(&mut self, peer: MemberIndex, now: MonotonicMs) {
        if !self.is_waiting_for(peer) {
            self.pending.push(peer);
            self.deadline = MonotonicMs(now.0 + STEP_DOWN_TIMEOUT_MS);
        }
    }

    /// Whether this node still leaves coordination to others where they can do it.
    pub fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Whether `peer` has yet to step down.
    pub fn is_waiting_for(&self, peer: MemberIndex) -> bool {
        self.pending.contains(&peer)
    }

    /// `peer` has confirmed, or is no longer able to.
    pub fn on_stepped_down(&mut self, peer: MemberIndex) {
        self.pending.retain(|other| *other != peer);
    }

    /// The peers that have not confirmed by the deadline.
    pub fn overdue(&self, now: MonotonicMs) -> &[MemberIndex] {
        if now < self.deadline { &[] } else { &self.pending }
    }
}

/// What a node waits for before any node may replace a failed coordinator.
#[derive(Clone, Debug, Default)]
pub struct Failover {
    /// Peers that may still accept writes from the failed node.
    followers: CoordinatorHandover,
    /// Deadline for catching up from them on writes that this node missed.
    catch_up_deadline: Option<MonotonicMs>,
    /// Peers that are no longer awaited but have not fenced the failed node.
    unfenced: SmallVec<MemberIndex, 4>,
    is_fence_skipped: bool,
    /// Peers that asked for a vote while this node's link to the failed node was still closing.
    requesters: SmallVec<MemberIndex, 4>,
    /// How many entries repairs had brought this node at the last check.
    repaired: u64,
}

impl Failover {
    /// Starts a failover. `followers` may still accept writes from the failed node.
    pub fn begin(&mut self, followers: impl Iterator<Item = MemberIndex>, now: MonotonicMs) {
        let until = |timeout| MonotonicMs(now.0 + timeout);
        self.followers =
            CoordinatorHandover { pending: followers.collect(), deadline: until(FENCE_TIMEOUT_MS) };
        self.catch_up_deadline = self.followers.is_pending().then_some(until(CATCH_UP_TIMEOUT_MS));
        self.unfenced.clear();
        self.is_fence_skipped = false;
        self.requesters.clear();
    }

    /// Ends the failover: the failed node is quorum-eligible again.
    pub fn end(&mut self) {
        *self = Failover::default();
    }

    /// `peer` has declared the failed node dead. This node also catches up on what `peer` accepted
    /// since it was asked. A vote sent before this node's request may be outdated, so only a
    /// response (`is_ack`) ends the wait for `peer`.
    pub fn on_declared_dead(&mut self, peer: MemberIndex, is_ack: bool, now: MonotonicMs) {
        if is_ack {
            self.followers.on_stepped_down(peer);
        }
        if self.unfenced.contains(&peer) {
            self.unfenced.retain(|other| *other != peer);
            self.begin_catch_up(now);
        }
    }

    /// Also catches up from a peer that is not awaited as a follower.
    pub fn begin_catch_up(&mut self, now: MonotonicMs) {
        self.catch_up_deadline = Some(MonotonicMs(now.0 + CATCH_UP_TIMEOUT_MS));
    }

    /// Records how many entries repairs have brought so far. Returns whether there are new ones.
    pub fn record_repaired(&mut self, entries: u64) -> bool {
        std::mem::replace(&mut self.repaired, entries) != entries
    }

    /// Queues the request of `peer` until nothing more can arrive from the failed node.
    pub fn defer_reply(&mut self, peer: MemberIndex) {
        if !self.requesters.contains(&peer) {
            self.requesters.push(peer);
        }
    }

    /// Takes the peers that await a response, once nothing more can arrive from the failed node.
    pub fn take_requesters(&mut self) -> SmallVec<MemberIndex, 4> {
        std::mem::take(&mut self.requesters)
    }

    /// Stops waiting for `peer`, which still reaches the failed node or cannot respond.
    pub fn stop_waiting_for(&mut self, peer: MemberIndex) {
        if self.followers.is_waiting_for(peer) {
            self.followers.on_stepped_down(peer);
            self.unfenced.push(peer);
        }
    }

    /// Whether only the catch-up remains.
    pub fn is_catching_up(&self) -> bool {
        self.catch_up_deadline.is_some() && !self.followers.is_pending()
    }

    /// Whether the catch-up takes longer than usual.
    pub fn is_slow(&self, now: MonotonicMs) -> bool {
        let is_late =
            |until: MonotonicMs| until.since(now) <= CATCH_UP_TIMEOUT_MS - CATCH_UP_USUAL_MS;
        self.is_catching_up() && self.catch_up_deadline.is_some_and(is_late)
    }

    /// Acknowledged writes may be on their way, so a slow catch-up does not time out.
    pub fn prolong(&mut self, now: MonotonicMs) {
        self.catch_up_deadline = Some(MonotonicMs(now.0 + CATCH_UP_TIMEOUT_MS - CATCH_UP_USUAL_MS));
    }

    /// The catch-up has finished.
    pub fn on_caught_up(&mut self) {
        self.catch_up_deadline = None;
    }

    /// Goes on to the catch-up without the followers that have not responded in time.
    pub fn on_tick(&mut self, now: MonotonicMs) {
        let overdue = SmallVec::<MemberIndex, 4>::from(self.followers.overdue(now));
        overdue.into_iter().for_each(|peer| self.stop_waiting_for(peer));
    }

    /// Whether all is done, but a follower has not fenced the failed node.
    pub fn is_fence_overdue(&self) -> bool {
        self.is_caught_up() && !self.can_take_over()
    }

    /// Whether every peer that was asked has declared the failed node dead too.
    pub fn is_fenced(&self) -> bool {
        !self.followers.is_pending() && self.unfenced.is_empty()
    }

    /// Lets a successor take over although the failed node may still have followers.
    pub fn skip_fence(&mut self) {
        self.is_fence_skipped = true;
    }

    /// Whether the catch-up has passed its deadline.
    pub fn is_catch_up_overdue(&self, now: MonotonicMs) -> bool {
        self.catch_up_deadline.is_some_and(|until| now >= until)
    }

    /// Whether a successor may replace the failed node.
    pub fn can_take_over(&self) -> bool {
        self.is_caught_up() && (self.unfenced.is_empty() || self.is_fence_skipped)
    }

    fn is_caught_up(&self) -> bool {
        self.catch_up_deadline.is_none() && !self.followers.is_pending()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handover_ends_only_when_all_peers_step_down() {
        let mut handover = CoordinatorHandover::default();
        assert!(!handover.is_pending());
        handover.begin([1, 2, 5].into_iter(), MonotonicMs(7));
        handover.on_stepped_down(2);
        handover.on_stepped_down(4);
        assert!(handover.is_waiting_for(1) && !handover.is_waiting_for(2));
        handover.on_stepped_down(1);
        assert!(handover.overdue(MonotonicMs(STEP_DOWN_TIMEOUT_MS)).is_empty());
        assert_eq!(handover.overdue(MonotonicMs(STEP_DOWN_TIMEOUT_MS + 7)), [5]);
        assert!(handover.is_pending());
        handover.on_stepped_down(5);
        handover.add_peer(3, MonotonicMs(9));
        handover.add_peer(3, MonotonicMs(10));
        handover.on_stepped_down(3);
        assert!(!handover.is_pending());
    }

    #[test]
    fn failover_waits_for_fencing_and_catch_up() {
        let mut failover = Failover::default();
        failover.begin([1, 2].into_iter(), MonotonicMs(0));
        failover.stop_waiting_for(1);
        assert!(!failover.can_take_over() && !failover.is_catching_up());
        failover.stop_waiting_for(2);
        assert!(failover.is_catching_up() && !failover.can_take_over());
        assert!(!failover.is_catch_up_overdue(MonotonicMs(CATCH_UP_TIMEOUT_MS - 1)));
        assert!(failover.is_catch_up_overdue(MonotonicMs(CATCH_UP_TIMEOUT_MS)));
        failover.on_caught_up();
        assert!(failover.is_fence_overdue() && !failover.can_take_over());
        failover.skip_fence();
        assert!(failover.can_take_over());
        failover.begin([1].into_iter(), MonotonicMs(0));
        assert!(!failover.can_take_over());
        failover.end();
        assert!(
            failover.can_take_over() && !failover.is_catching_up(),
            "the failed node is eligible again"
        );
        failover.begin(std::iter::empty(), MonotonicMs(0));
        assert!(failover.can_take_over(), "no follower to catch up from");
    }

    #[test]
    fn late_fencing_triggers_another_catch_up() {
        let mut failover = Failover::default();
        failover.begin([1, 2].into_iter(), MonotonicMs(0));
        failover.on_declared_dead(1, true, MonotonicMs(1));
        failover.stop_waiting_for(2);
        failover.on_caught_up();
        failover.skip_fence();
        failover.on_declared_dead(1, true, MonotonicMs(2));
        assert!(failover.can_take_over(), "a repeated vote changes nothing");
        failover.on_declared_dead(2, false, MonotonicMs(3));
        assert!(failover.is_catching_up() && !failover.can_take_over());
        failover.on_caught_up();
        failover.on_declared_dead(2, false, MonotonicMs(4));
        assert!(failover.can_take_over());
    }

    #[test]
    fn only_an_ack_ends_the_wait_for_a_follower() {
        let mut failover = Failover::default();
        failover.begin([1].into_iter(), MonotonicMs(0));
        failover.on_declared_dead(1, false, MonotonicMs(1));
        assert!(!failover.is_catching_up(), "the vote was sent before the request arrived");
        failover.on_declared_dead(1, true, MonotonicMs(2));
        assert!(failover.is_catching_up());
        failover.defer_reply(1);
        assert_eq!(failover.take_requesters()[..], [1]);
        assert!(failover.take_requesters().is_empty());
    }
}
