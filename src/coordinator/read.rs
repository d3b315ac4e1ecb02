//! The quorum read state machine, for reads that contact other replicas because R > 1 or the
//! keyspace is strict.
//!
//! Invariant: it emits exactly one reply or one failure. A reply merges R replicas, and in a strict
//! keyspace N−R+1 replicas are known to store the state that it was computed from.
//!
//! ```text
//!            start                          R responses, enough copies
//!   run ──► Check × (R or copies) − 1 ──► ┌──────────────┐ ────────────► Reply, then
//!                                         │ quorum round │               read repair
//!     Same, Entry, Stored, disconnected,  └─┬──────▲─────┘
//!     rejected, slow                        └──────┘     ────────────► Fail(TryAgain)
//!                                                        deadline, or too few replicas left
//! ```
//!
//! A read that is [queued behind](QuorumRead::wait_for_predecessor) another one of its client runs
//! its round concurrently, but replies in order, and from a state no older than its predecessor's.
//!
//! Its [operation](super::operation) keeps the snapshot that the command ran on, and reruns the
//! command when the state grows. [`quorum_round`](super::quorum_round) states what strict keyspaces
//! require of digests and of the visible value.

use kvorum_base::id::NodeId;

use super::quorum::EffectiveQuorum;
use super::quorum_round::{
    Effect, JointQuorum, QuorumFailure, QuorumRound, Revision, RoundEffects, RoundProgress,
};

/// The state of one quorum read.
#[derive(Clone, Debug)]
pub struct QuorumRead {
    round: QuorumRound,
    /// The read is waiting for its predecessor.
    is_queued: bool,
    done: bool,
}

impl QuorumRead {
    /// Starts a read whose command has just run on the coordinator's own entry. `others` are the
    /// other quorum-eligible replicas, in the order in which to contact them. `joint` covers the
    /// second replica list of a moving vnode.
    pub fn start(
        others: &[NodeId],
        quorum: EffectiveQuorum,
        joint: &JointQuorum,
        out: &mut RoundEffects,
    ) -> QuorumRead {
        let mut read = QuorumRead {
            round: QuorumRound::new(others, quorum.r, quorum.read_copies),
            is_queued: false,
            done: false,
        };
        read.round.require_joint(joint);
        read.advance(out);
        read
    }

    /// Queues this read behind another one.
    pub fn wait_for_predecessor(&mut self) {
        self.is_queued = true;
    }

    /// The predecessor has finished.
    pub fn on_unblocked(&mut self, out: &mut RoundEffects) {
        self.is_queued = false;
        self.advance(out);
    }

    /// The command was rerun on a newer state.
    pub(crate) fn on_grown(&mut self) {
        self.round.bump_revision();
    }

    /// The entry of `from` matches the digest that it was sent.
    pub fn on_same(&mut self, from: NodeId, out: &mut RoundEffects) {
        self.round.on_same(from);
        self.advance(out);
    }

    /// `from` sent its entry, which was merged. `behind`: it lacks part of the
    /// operation's state.
    pub(crate) fn on_entry(&mut self, from: NodeId, behind: bool, out: &mut RoundEffects) {
        self.round.on_entry(from, behind);
        self.advance(out);
    }

    /// `from` has stored the write-back of `revision`.
    pub fn on_stored(&mut self, from: NodeId, revision: Revision, out: &mut RoundEffects) {
        self.round.on_stored(from, revision);
        self.advance(out);
    }

    /// `from` is recovering and not quorum-eligible.
    pub(crate) fn on_rejected(&mut self, from: NodeId, out: &mut RoundEffects) {
        self.on_disconnected(from, out);
    }

    /// The link to `from` broke, or it is believed down.
    pub fn on_disconnected(&mut self, from: NodeId, out: &mut RoundEffects) {
        self.round.on_unavailable(from);
        self.advance(out);
    }

    /// The hedge delay has elapsed: checks the remaining replicas.
    pub fn on_slow(&mut self, out: &mut RoundEffects) {
        if !self.done {
            self.round.check_all(out);
        }
    }

    /// The request has timed out.
    pub fn on_deadline(&mut self, out: &mut RoundEffects) {
        if !self.done {
            self.finish(Effect::Fail(QuorumFailure::TryAgain), out);
        }
    }

    /// Whether the reply or the failure has been emitted. Later events are ignored.
    pub const fn is_done(&self) -> bool {
        self.done
    }

    fn advance(&mut self, out: &mut RoundEffects) {
        if self.done {
            return;
        }
        match self.round.advance(out) {
            RoundProgress::Waiting => {}
            RoundProgress::Complete if self.is_queued => {}
            RoundProgress::Complete => {
                self.finish(Effect::Reply, out);
                // Read repair: the client does not wait for it.
                self.round.write_back(out);
            }
            RoundProgress::Impossible => self.finish(Effect::Fail(QuorumFailure::TryAgain), out),
        }
    }

    fn finish(&mut self, effect: Effect, out: &mut RoundEffects) {
        self.done = true;
        out.push(effect);
    }
}
