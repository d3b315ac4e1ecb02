//! The quorum round shared by the read and write state machines: send digest checks to other
//! replicas, merge what they have in addition, and write back what they lack (read repair), until
//! enough have responded and enough are known to store the result.
//!
//! Invariant: a peer counts as a *copy* only while it is known to store the operation's newest
//! revision or a later state. When the operation's state grows, copies of the older revision stop
//! counting.
//!
//! The state machine never sees an entry. The operation's **state** is the key's value on the
//! coordinator when the driver last ran the command: at the start (revision 0), and again after
//! each merge that left the key different. The client gets the reply of that run, and checks carry
//! the digest of that state. Concurrent writes to the key therefore neither leak into an
//! unconfirmed reply nor restart the operation.
//!
//! A strict keyspace is correct only if the driver meets two requirements:
//! - Digests in checks also cover the causal context. An incomplete delete that one replica knows
//!   must not look the same as a key that never existed.
//! - Deletes take part in last-writer-wins. The visible value is the one with the greatest dot
//!   *seen* on the key. If that value has been removed, a delete has won and the key is absent,
//!   even if concurrent values survive. (Observed-remove alone resurrects an older concurrent value
//!   after a newer one was read and deleted. Dropping the losers after each merge instead can lose
//!   a value that was read after the delete.)
//!
//! The states of one peer (`r` is the operation's revision at the time of the event):
//!
//! ```text
//!            Check              Same                      the state grew
//!   ┌──────┐ ───► ┌──────────┐ ─────► ┌──────────┐ ◄────┐ ──────────────► still a response,
//!   │ Idle │      │ Checking │        │ Stores r │      │ Stored r        no longer a copy
//!   └──────┘      └──┬──┬────┘        └──────────┘ ┌────┴──────────┐
//!                    │  │ Entry, and it is behind  │ WritingBack r │
//!        rejected,   │  └──────► ┌────────┐ ─────► └───────────────┘
//!        link lost   │           │ Behind │ WriteBack
//!   ┌─────────────┐ ◄┘           └────────┘
//!   │ Unavailable │  an Idle peer is checked instead; a late response still counts
//!   └─────────────┘
//! ```
//!
//! See Dynamo §4.5 and §5.2 (read repair), and Attiya, Bar-Noy and Dolev 1995 for the write-back
//! before a reply.

use std::fmt;

use smallvec::SmallVec;

use kvorum_base::id::NodeId;

/// The version of an operation's state: the number of times it has grown.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Revision(pub u32);

/// An action that a state machine requests, in order. Its [operation](super::operation) expands it
/// per key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// Send the digest of the operation's state (if strict, including its causal context) to a
    /// replica. The replica responds with a match, with its whole entry, or that it is not
    /// quorum-eligible.
    Check {
        /// The replica.
        to: NodeId,
    },
    /// Send the key's whole entry to this replica. Its acknowledgement names the revision.
    WriteBack {
        /// The replica.
        to: NodeId,
        /// The revision that the acknowledgement will confirm.
        revision: Revision,
    },
    /// Run the command under the vnode's lock, replicate any mutation, and then call
    /// [`Write::on_executed`](super::write::QuorumWrite::on_executed).
    Run,
    /// Send the reply of the last run. The operation is finished.
    Reply,
    /// Send this error. The operation is finished.
    Fail(QuorumFailure),
}

/// The effects of one event, usually few.
pub type RoundEffects = SmallVec<Effect, 4>;

/// Why an operation failed, and whether it had any effect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuorumFailure {
    /// A write did not find enough replicas to begin. Nothing was done.
    NoQuorum,
    /// A read did not get enough responses. Nothing was done.
    TryAgain,
    /// A write ran, but too few replicas acknowledged it. It may or may not survive.
    Uncertain,
}

impl fmt::Display for QuorumFailure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            QuorumFailure::NoQuorum => {
                "NOQUORUM too few replicas of the key answered in time, nothing was done"
            }
            QuorumFailure::TryAgain => {
                "TRYAGAIN too few replicas of the key answered in time, nothing was done"
            }
            QuorumFailure::Uncertain => {
                "UNCERTAIN too few replicas confirmed the write in time, it may have been done"
            }
        })
    }
}

impl std::error::Error for QuorumFailure {}

/// The status of a quorum round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RoundProgress {
    Waiting,
    /// Enough replicas responded, and enough store the result.
    Complete,
    /// Too few replicas are left.
    Impossible,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum ReplicaState {
    Idle,
    /// The check carried this revision.
    Checking(Revision),
    /// Disconnected or not quorum-eligible. Carries the revision of an unanswered check.
    Unavailable(Option<Revision>),
    Behind,
    WritingBack(Revision),
    Stores(Revision),
}

/// The second quorum of a moving vnode, which has two replica lists. A result served from one list
/// must also be stored on enough of the other, or it is lost when that list takes over.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct JointQuorum {
    /// The quorum-eligible replicas of the other list, excluding the coordinator.
    pub nodes: SmallVec<NodeId, 8>,
    /// How many of them must store the result.
    pub required: u8,
}

#[derive(Clone, Copy, Debug)]
struct RoundPeer {
    node: NodeId,
    /// The peer is in the list that serves the key.
    is_serving: bool,
    /// The peer is one of [`JointQuorum::nodes`].
    is_joint: bool,
    /// The operation's state includes what the peer stored when it was checked.
    answered: bool,
    state: ReplicaState,
}

/// The state of one quorum round. The coordinator always counts as one response and one copy.
#[derive(Clone, Debug)]
pub(super) struct QuorumRound {
    peers: SmallVec<RoundPeer, 4>,
    revision: Revision,
    answers_needed: u8,
    copies_needed: u8,
    joint_copies_needed: u8,
}

impl QuorumRound {
    pub(super) fn new(others: &[NodeId], answers_needed: u8, copies_needed: u8) -> QuorumRound {
        let idle = |&node| RoundPeer {
            node,
            is_serving: true,
            is_joint: false,
            answered: false,
            state: ReplicaState::Idle,
        };
        let peers = others.iter().map(idle).collect();
        let joint_copies_needed = 0;
        QuorumRound {
            peers,
            revision: Revision(0),
            answers_needed,
            copies_needed,
            joint_copies_needed,
        }
    }

    /// Additionally requires copies of the operation's state on the other replica list.
    pub(super) fn require_joint(&mut self, joint: &JointQuorum) {
        self.joint_copies_needed = joint.required;
        if joint.required == 0 {
            return;
        }
        for &node in &joint.nodes {
            if let Some(peer) = self.peer(node) {
                peer.is_joint = true;
            } else {
                let (answered, state) = (false, ReplicaState::Idle);
                self.peers.push(RoundPeer {
                    node,
                    is_serving: false,
                    is_joint: true,
                    answered,
                    state,
                });
            }
        }
    }

    pub(super) fn on_same(&mut self, from: NodeId) {
        if let Some(peer) = self.peer(from)
            && let ReplicaState::Checking(revision) | ReplicaState::Unavailable(Some(revision)) =
                peer.state
        {
            peer.answered = true;
            peer.state = ReplicaState::Stores(revision);
        }
    }

    pub(super) fn on_entry(&mut self, from: NodeId, behind: bool) {
        let revision = self.revision;
        if let Some(peer) = self.peer(from) {
            // Ignore a stray response to another operation, and a late copy of what the peer had
            // before it stored our state.
            if matches!(peer.state, ReplicaState::Idle | ReplicaState::Unavailable(None))
                || peer.state == ReplicaState::Stores(revision)
            {
                return;
            }
            peer.answered = true;
            peer.state = if behind { ReplicaState::Behind } else { ReplicaState::Stores(revision) };
        }
    }

    pub(super) fn on_stored(&mut self, from: NodeId, revision: Revision) {
        let newest = self.revision;
        if let Some(peer) = self.peer(from)
            && peer.answered
            && revision == newest
        {
            peer.state = ReplicaState::Stores(revision);
        }
    }

    pub(super) fn on_unavailable(&mut self, from: NodeId) {
        if let Some(peer) = self.peer(from) {
            peer.state = match peer.state {
                ReplicaState::Checking(revision) => ReplicaState::Unavailable(Some(revision)),
                ReplicaState::Idle | ReplicaState::Behind | ReplicaState::WritingBack(_) => {
                    ReplicaState::Unavailable(None)
                }
                // The peer did store the state, and states only grow.
                ReplicaState::Stores(_) | ReplicaState::Unavailable(_) => peer.state,
            };
        }
    }

    /// Records that the operation's state changed, so that no peer is known to store it.
    pub(super) fn bump_revision(&mut self) {
        self.revision.0 += 1;
    }

    /// Sets how many replicas must store the operation's state.
    pub(super) fn require_copies(&mut self, holders_needed: u8) {
        self.copies_needed = holders_needed;
    }

    /// Sends the checks and write-backs that are needed. Called after every event.
    pub(super) fn advance(&mut self, out: &mut RoundEffects) -> RoundProgress {
        let count = |what: fn(&RoundPeer, Revision) -> bool| {
            let own = self.peers.iter().filter(|peer| peer.is_serving);
            1 + own.filter(|peer| what(peer, self.revision)).count() as u8
        };
        let count_others = |what: fn(&RoundPeer, Revision) -> bool| {
            let others = self.peers.iter().filter(|peer| peer.is_joint);
            others.filter(|peer| what(peer, self.revision)).count() as u8
        };
        let answers = count(|peer, _| peer.answered);
        let answers_expected = count(|peer, _| peer.answered || peer.is_checking());
        let copies = count(|peer, revision| peer.state == ReplicaState::Stores(revision));
        let copies_expected = count(|peer, _| peer.is_responsive() || peer.is_checking());
        let others = count_others(|peer, revision| peer.state == ReplicaState::Stores(revision));
        if answers >= self.answers_needed
            && copies >= self.copies_needed
            && others >= self.joint_copies_needed
        {
            return RoundProgress::Complete;
        }
        let answers_wanted = self.answers_needed.saturating_sub(answers_expected);
        let copies_wanted = self.copies_needed.saturating_sub(copies_expected);
        if !self.send_checks(
            usize::from(answers_wanted.max(copies_wanted)),
            |peer| peer.is_serving,
            out,
        ) {
            return RoundProgress::Impossible;
        }
        let joint_expected = self.peers.iter().filter(|peer| peer.is_joint);
        let joint_expected =
            joint_expected.filter(|peer| peer.is_responsive() || peer.is_checking());
        let others_wanted =
            usize::from(self.joint_copies_needed).saturating_sub(joint_expected.count());
        if !self.send_checks(others_wanted, |peer| peer.is_joint, out) {
            return RoundProgress::Impossible;
        }
        // A write-back sent before the last response might have to be repeated.
        if answers >= self.answers_needed {
            self.write_back(out);
        }
        RoundProgress::Waiting
    }

    /// Hedges: checks all remaining peers, because those already contacted are slow.
    pub(super) fn check_all(&mut self, out: &mut RoundEffects) {
        self.send_checks(self.peers.len(), |_| true, out);
    }

    /// Sends the newest state to every peer that responded, unless it already stores it or is being
    /// sent it.
    pub(super) fn write_back(&mut self, out: &mut RoundEffects) {
        let revision = self.revision;
        for peer in &mut self.peers {
            let current = matches!(peer.state, ReplicaState::Stores(r) | ReplicaState::WritingBack(r) if r == revision);
            if peer.is_responsive() && !current {
                peer.state = ReplicaState::WritingBack(revision);
                out.push(Effect::WriteBack { to: peer.node, revision });
            }
        }
    }

    /// Indices of the peers that are disconnected or not quorum-eligible.
    pub(super) fn unavailable(&self) -> impl Iterator<Item = usize> + '_ {
        let is_out = |peer: &RoundPeer| matches!(peer.state, ReplicaState::Unavailable(_));
        self.peers.iter().enumerate().filter(move |(_, peer)| is_out(peer)).map(|(i, _)| i)
    }

    /// The index of `node` among the peers.
    pub(super) fn index_of(&self, node: NodeId) -> Option<usize> {
        self.peers.iter().position(|peer| peer.node == node)
    }

    fn peer(&mut self, node: NodeId) -> Option<&mut RoundPeer> {
        self.peers.iter_mut().find(|peer| peer.node == node)
    }

    /// Sends a check to `count` idle peers of one list, and returns whether there were that many.
    /// Peers in both lists go first, since they count for both.
    fn send_checks(
        &mut self,
        count: usize,
        is_candidate: fn(&RoundPeer) -> bool,
        out: &mut RoundEffects,
    ) -> bool {
        let (revision, mut left) = (self.revision, count);
        for is_in_both in [true, false] {
            let candidates = self.peers.iter_mut().filter(|peer| is_candidate(peer));
            let idle = candidates.filter(|peer| peer.state == ReplicaState::Idle);
            for peer in idle.filter(|peer| peer.is_in_both() == is_in_both).take(left) {
                peer.state = ReplicaState::Checking(revision);
                out.push(Effect::Check { to: peer.node });
                left -= 1;
            }
        }
        left == 0
    }
}

impl RoundPeer {
    fn is_in_both(&self) -> bool {
        self.is_serving && self.is_joint
    }

    fn is_checking(&self) -> bool {
        matches!(self.state, ReplicaState::Checking(_))
    }

    /// The peer has responded and is still available.
    fn is_responsive(&self) -> bool {
        matches!(
            self.state,
            ReplicaState::Behind | ReplicaState::WritingBack(_) | ReplicaState::Stores(_)
        )
    }
}
