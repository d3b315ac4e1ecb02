//! The state machine of an [operation](super::operation), and its events.

use smallvec::SmallVec;

use kvorum_base::id::NodeId;

use super::quorum_round::{Revision, RoundEffects};
use super::read::QuorumRead;
use super::replica_probe::ReplicaProbe;
use super::write::{QuorumWrite, RunOutcome};

/// Dispatches events to a read, write or probe state machine.
#[derive(Debug)]
pub(super) enum OperationMachine {
    Read(QuorumRead),
    Write(QuorumWrite),
    Probe(ReplicaProbe),
}

/// An input to an operation's state machine.
#[derive(Clone, Copy, Debug)]
pub(super) enum OperationEvent {
    Same(NodeId),
    Entry {
        from: NodeId,
        behind: bool,
    },
    Stored(NodeId, Revision),
    Rejected(NodeId),
    Disconnected(NodeId),
    Acknowledged(NodeId),
    /// The responses are slower than usual.
    Slow,
    /// The preceding operation in its queue has finished.
    Unblocked,
    /// The driver ran the command, as the state machine requested.
    Executed(RunOutcome),
    Deadline,
}

impl OperationMachine {
    pub(super) fn handle(&mut self, event: OperationEvent, out: &mut RoundEffects) {
        match (self, event) {
            (OperationMachine::Read(read), OperationEvent::Same(from)) => read.on_same(from, out),
            (OperationMachine::Write(write), OperationEvent::Same(from)) => {
                write.on_same(from, out)
            }
            (OperationMachine::Read(read), OperationEvent::Entry { from, behind }) => {
                read.on_entry(from, behind, out);
            }
            (OperationMachine::Write(write), OperationEvent::Entry { from, behind }) => {
                write.on_entry(from, behind, out);
            }
            (OperationMachine::Read(read), OperationEvent::Stored(from, r)) => {
                read.on_stored(from, r, out)
            }
            (OperationMachine::Write(write), OperationEvent::Stored(from, r)) => {
                write.on_stored(from, r, out)
            }
            (OperationMachine::Read(read), OperationEvent::Rejected(from)) => {
                read.on_rejected(from, out)
            }
            (OperationMachine::Write(write), OperationEvent::Rejected(from)) => {
                write.on_rejected(from, out)
            }
            (OperationMachine::Read(read), OperationEvent::Disconnected(from)) => {
                read.on_disconnected(from, out)
            }
            (OperationMachine::Write(write), OperationEvent::Disconnected(from)) => {
                write.on_disconnected(from, out)
            }
            (
                OperationMachine::Read(_),
                OperationEvent::Acknowledged(_) | OperationEvent::Executed(_),
            ) => {}
            (OperationMachine::Write(write), OperationEvent::Acknowledged(from)) => {
                write.on_ack(from, out)
            }
            (OperationMachine::Read(read), OperationEvent::Slow) => read.on_slow(out),
            (OperationMachine::Write(write), OperationEvent::Slow) => write.on_slow(out),
            (OperationMachine::Read(read), OperationEvent::Unblocked) => read.on_unblocked(out),
            (OperationMachine::Write(write), OperationEvent::Unblocked) => write.on_unblocked(out),
            (OperationMachine::Write(write), OperationEvent::Executed(ran)) => {
                write.on_executed(ran, out)
            }
            // A probe has already contacted every replica, is not queued and runs no command.
            (
                OperationMachine::Probe(_),
                OperationEvent::Slow | OperationEvent::Unblocked | OperationEvent::Executed(_),
            ) => {}
            (OperationMachine::Read(read), OperationEvent::Deadline) => read.on_deadline(out),
            (OperationMachine::Write(write), OperationEvent::Deadline) => write.on_deadline(out),
            (OperationMachine::Probe(probe), OperationEvent::Same(from)) => {
                probe.on_same(from, out)
            }
            (OperationMachine::Probe(probe), OperationEvent::Deadline) => probe.on_deadline(out),
            (
                OperationMachine::Probe(probe),
                OperationEvent::Entry { from, .. }
                | OperationEvent::Stored(from, _)
                | OperationEvent::Rejected(from)
                | OperationEvent::Disconnected(from)
                | OperationEvent::Acknowledged(from),
            ) => probe.on_mismatch(from, out),
        }
    }

    /// Whether the operation's state may still be replaced.
    pub(super) fn can_grow(&self) -> bool {
        match self {
            OperationMachine::Read(read) => !read.is_done(),
            OperationMachine::Write(write) => write.is_preparing(),
            OperationMachine::Probe(_) => false,
        }
    }

    /// The operation's state changed, so no peer is known to store it.
    pub(super) fn on_grown(&mut self) {
        match self {
            OperationMachine::Read(read) => read.on_grown(),
            OperationMachine::Write(write) => write.on_grown(),
            OperationMachine::Probe(_) => {}
        }
    }

    /// Marks the operation as queued behind another one, which may go first.
    pub(super) fn wait_for_predecessor(&mut self) {
        match self {
            OperationMachine::Read(read) => read.wait_for_predecessor(),
            OperationMachine::Write(write) => write.wait_for_predecessor(),
            OperationMachine::Probe(_) => {}
        }
    }

    /// How many replicas must store the operation's write; 0 if it is not a write.
    pub(super) fn w(&self) -> u8 {
        if let OperationMachine::Write(write) = self { write.w() } else { 0 }
    }

    /// The vnode of the running command is moving: see [`QuorumWrite::joint_quorum`].
    pub(super) fn require_joint(&mut self, others: SmallVec<NodeId, 8>, needed: u8) {
        if let OperationMachine::Write(write) = self {
            write.joint_quorum(others, needed);
        }
    }

    pub(super) fn is_done(&self) -> bool {
        match self {
            OperationMachine::Read(read) => read.is_done(),
            OperationMachine::Write(write) => write.is_done(),
            OperationMachine::Probe(probe) => probe.is_done(),
        }
    }
}
