//! The quorum write state machine, for writes that wait for other replicas before they run (strict
//! keyspace) or afterwards (W > 1).
//!
//! Invariant: it emits exactly one reply or one failure. A failure before `Run` means that nothing
//! was done; after a mutation the only possible failure is [`QuorumFailure::Uncertain`]. An
//! acknowledged mutation is on W distinct replicas.
//!
//! ```text
//!                  R responses                   changed: W acks
//!  ┌───────────┐               ┌─────────┐        ┌─────────────┐
//!  │ preparing ├──────────────►│ running ├───────►│ replicating ├─────────► Reply
//!  └─────┬─────┘      Run      └────┬────┘        └──────┬──────┘
//!        │                          │ unchanged          └────────────────► Fail(Uncertain)
//!        │                          ▼                     too few left, deadline
//!        │                    ┌────────────┐   enough store what it saw
//!        │                    │ confirming ├──────────────────────────────► Reply
//!        │                    └─────┬──────┘
//!        └──────────────────────────┴─────────────────────────────────────► Fail(NoQuorum)
//!                                     too few left, deadline
//! ```
//!
//! Preparing is a quorum round of R responses, so that the write's dot is above that of every
//! completed write. In an `eventual` keyspace it ends at once. A command that ran and changed
//! nothing (SET NX on an existing key) replies with what it saw, so it is confirmed like a read.
//!
//! A write that is [queued behind](QuorumWrite::wait_for_predecessor) another one of its client
//! prepares concurrently, and runs after that one has run.

use smallvec::SmallVec;

use kvorum_base::id::NodeId;

use super::quorum::EffectiveQuorum;
use super::quorum_round::{
    Effect, JointQuorum, QuorumFailure, QuorumRound, Revision, RoundEffects, RoundProgress,
};
use super::tally::{AckTally, TallyOutcome};

/// The outcome of running the command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RunOutcome {
    /// It changed the key, and the mutation is being replicated.
    Changed,
    /// It changed nothing.
    Unchanged,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum WritePhase {
    Preparing,
    Replicating,
    Confirming,
    Done,
}

/// The state of one quorum write. In its tally, replica 0 is the coordinator and `i + 1` is
/// `others[i]`.
#[derive(Clone, Debug)]
pub struct QuorumWrite {
    round: QuorumRound,
    tally: AckTally,
    /// How many replicas must store the mutation.
    w: u8,
    read_copies: u8,
    phase: WritePhase,
    /// The write is waiting for its predecessor.
    is_queued: bool,
    /// Whether W of the serving replicas have acknowledged.
    has_quorum: bool,
    /// For a moving vnode: the nodes of the other list that may still acknowledge, and how many
    /// must.
    joint_quorum: (SmallVec<NodeId, 8>, u8),
    /// The same for the state that the command saw, if it changes nothing.
    joint_read: JointQuorum,
}

impl QuorumWrite {
    /// Starts a write. `others` are the other quorum-eligible replicas, in the order in which to
    /// contact them. Only their acknowledgements count toward W.
    pub fn start(
        others: &[NodeId],
        quorum: EffectiveQuorum,
        joint: &JointQuorum,
        out: &mut RoundEffects,
    ) -> QuorumWrite {
        let candidates = ((1u32 << (others.len() + 1)) - 1) as u16;
        let mut write = QuorumWrite {
            round: QuorumRound::new(others, quorum.precheck(), 1),
            tally: AckTally::new(candidates, quorum.w),
            w: quorum.w,
            read_copies: quorum.read_copies,
            phase: WritePhase::Preparing,
            is_queued: false,
            has_quorum: false,
            joint_quorum: (SmallVec::new(), 0),
            joint_read: joint.clone(),
        };
        write.advance(out);
        write
    }

    /// The command runs while its vnode is moving: `needed` of `others` must store the mutation
    /// too.
    pub(crate) fn joint_quorum(&mut self, others: SmallVec<NodeId, 8>, needed: u8) {
        self.joint_quorum = (others, needed);
    }

    /// How many replicas must store the mutation.
    pub fn w(&self) -> u8 {
        self.w
    }

    /// Queues this write behind another one.
    pub fn wait_for_predecessor(&mut self) {
        self.is_queued = true;
    }

    /// The predecessor has run, or never will.
    pub fn on_unblocked(&mut self, out: &mut RoundEffects) {
        self.is_queued = false;
        self.advance(out);
    }

    /// The entry of `from` matches the digest that it was sent.
    pub fn on_same(&mut self, from: NodeId, out: &mut RoundEffects) {
        self.round.on_same(from);
        self.advance(out);
    }

    /// Whether the command has not run yet. Afterwards the operation's state is fixed to the one
    /// that it ran on.
    pub(crate) fn is_preparing(&self) -> bool {
        self.phase == WritePhase::Preparing
    }

    /// The operation's state has changed.
    pub(crate) fn on_grown(&mut self) {
        self.round.bump_revision();
    }

    /// `from` sent its entry, which was merged. `behind`: it lacks part of the
    /// operation's state.
    pub(crate) fn on_entry(&mut self, from: NodeId, behind: bool, out: &mut RoundEffects) {
        self.round.on_entry(from, behind);
        self.advance(out);
    }

    /// The command ran, as [`Effect::Run`] requested.
    pub fn on_executed(&mut self, outcome: RunOutcome, out: &mut RoundEffects) {
        if self.phase != WritePhase::Replicating {
            return;
        }
        match outcome {
            RunOutcome::Changed => {
                let tally_outcome = self.tally.ack(0);
                self.apply_outcome(tally_outcome, out);
            }
            RunOutcome::Unchanged => {
                self.phase = WritePhase::Confirming;
                self.round.require_copies(self.read_copies);
                self.round.require_joint(&self.joint_read);
                self.advance(out);
            }
        }
    }

    /// `from` has acknowledged the mutation.
    pub fn on_ack(&mut self, from: NodeId, out: &mut RoundEffects) {
        if self.phase == WritePhase::Replicating {
            if self.remove_joint_candidate(from) {
                self.joint_quorum.1 = self.joint_quorum.1.saturating_sub(1);
            }
            let index = self.round.index_of(from);
            let tally_outcome =
                index.map_or(TallyOutcome::Waiting, |index| self.tally.ack(index + 1));
            self.apply_outcome(tally_outcome, out);
        }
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
        if self.phase != WritePhase::Replicating {
            self.advance(out);
        } else {
            self.remove_joint_candidate(from);
            let index = self.round.index_of(from);
            let tally_outcome =
                index.map_or(TallyOutcome::Waiting, |index| self.tally.lost(index + 1));
            self.apply_outcome(tally_outcome, out);
        }
    }

    /// The hedge delay has elapsed: checks the remaining replicas.
    pub fn on_slow(&mut self, out: &mut RoundEffects) {
        if matches!(self.phase, WritePhase::Preparing | WritePhase::Confirming) {
            self.round.check_all(out);
        }
    }

    /// The request has timed out.
    pub fn on_deadline(&mut self, out: &mut RoundEffects) {
        match self.phase {
            WritePhase::Preparing | WritePhase::Confirming => {
                self.finish(Effect::Fail(QuorumFailure::NoQuorum), out);
            }
            WritePhase::Replicating => self.finish(Effect::Fail(QuorumFailure::Uncertain), out),
            WritePhase::Done => {}
        }
    }

    /// Whether the reply or the failure has been emitted. Later events are ignored.
    pub fn is_done(&self) -> bool {
        self.phase == WritePhase::Done
    }

    fn advance(&mut self, out: &mut RoundEffects) {
        if !matches!(self.phase, WritePhase::Preparing | WritePhase::Confirming) {
            return;
        }
        match self.round.advance(out) {
            RoundProgress::Waiting => {}
            RoundProgress::Impossible => self.finish(Effect::Fail(QuorumFailure::NoQuorum), out),
            RoundProgress::Complete if self.is_queued => {}
            RoundProgress::Complete if self.phase == WritePhase::Preparing => self.run(out),
            RoundProgress::Complete => self.finish(Effect::Reply, out),
        }
    }

    fn run(&mut self, out: &mut RoundEffects) {
        // A replica that was lost during the precheck is unlikely to acknowledge. Rejecting now,
        // before any effect, is better than an uncertain outcome at the deadline.
        let mut tally_outcome = TallyOutcome::Waiting;
        for index in self.round.unavailable() {
            if tally_outcome == TallyOutcome::Waiting {
                tally_outcome = self.tally.lost(index + 1);
            }
        }
        if tally_outcome == TallyOutcome::Failed {
            return self.finish(Effect::Fail(QuorumFailure::NoQuorum), out);
        }
        self.phase = WritePhase::Replicating;
        out.push(Effect::Run);
    }

    fn apply_outcome(&mut self, tally_outcome: TallyOutcome, out: &mut RoundEffects) {
        self.has_quorum |= tally_outcome == TallyOutcome::Reached;
        let (left, needed) = (self.joint_quorum.0.len(), usize::from(self.joint_quorum.1));
        if tally_outcome == TallyOutcome::Failed || left < needed {
            self.finish(Effect::Fail(QuorumFailure::Uncertain), out);
        } else if self.has_quorum && needed == 0 {
            self.finish(Effect::Reply, out);
        }
    }

    /// Stops waiting for `from` on the other list, and returns whether it was on that list.
    fn remove_joint_candidate(&mut self, from: NodeId) -> bool {
        let index = self.joint_quorum.0.iter().position(|node| *node == from);
        index.map(|index| self.joint_quorum.0.swap_remove(index)).is_some()
    }

    fn finish(&mut self, effect: Effect, out: &mut RoundEffects) {
        self.phase = WritePhase::Done;
        out.push(effect);
    }
}
