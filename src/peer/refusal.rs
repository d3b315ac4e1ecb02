//! Why two nodes do not come together, and what the one that is refused is told of it.

use std::fmt;
use std::io::ErrorKind;

use crate::base::id::NodeId;
use crate::base::wire::WireError;

use super::packet::{FORMAT, FORMAT_MIN};

/// Why a handshake failed. There is no link, and nobody was told of one.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HelloError {
    /// The other end speaks something else.
    WrongMagic,
    /// The other end speaks none of our formats.
    UnsupportedFormat {
        /// Its newest.
        format: u16,
        /// Its oldest.
        format_min: u16,
    },
    /// The other end belongs to another cluster.
    WrongCluster,
    /// The other end does not know the secret.
    WrongSecret,
    /// A packet was damaged on its way.
    BadChecksum,
    /// A packet claims more than [`PEER_HELLO_SIZE_MAX`](crate::base::limits::PEER_HELLO_SIZE_MAX) bytes.
    TooLarge,
    /// A packet that cannot be read.
    Malformed(WireError),
    /// A packet out of turn.
    OutOfTurn,
    /// The handshake took too long.
    Timeout,
    /// Another process is up under this node's id.
    DuplicateNode(NodeId),
    /// Not a member, or not the one that was dialed.
    UnknownNode(NodeId),
    /// A node dialed itself.
    SelfConnection,
    /// The node with the higher id dialed.
    WrongDirection,
    /// This node did not want the link, and why.
    Rejected(String),
    /// The two nodes were told different things that must be the same, and which. Both know it, for
    /// each has heard the other's greeting.
    Differ(String),
    /// The other end refused.
    Refused(Refusal),
    /// This node is shutting down.
    Stopping,
    /// The connection broke.
    Io(ErrorKind),
}

impl fmt::Display for HelloError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HelloError::WrongMagic => f.write_str("the other end does not speak this protocol"),
            HelloError::UnsupportedFormat { format, format_min } => {
                write!(f, "the peer speaks formats {format_min} to {format}")?;
                write!(f, ", this node {FORMAT_MIN} to {FORMAT}")
            }
            HelloError::WrongCluster => f.write_str("the peer belongs to another cluster"),
            HelloError::WrongSecret => f.write_str(
                "the peer does not know the cluster's secret, or has a space or line end around it \
                 (without a secret, nodes must have the same password)",
            ),
            HelloError::BadChecksum => f.write_str("a packet of the handshake was damaged"),
            HelloError::TooLarge => f.write_str("a packet of the handshake is over the limit"),
            HelloError::Malformed(error) => write!(f, "a packet cannot be read: {error}"),
            HelloError::OutOfTurn => f.write_str("a packet of the handshake came out of turn"),
            HelloError::Timeout => f.write_str("the handshake took too long"),
            HelloError::DuplicateNode(node) => {
                write!(f, "another process is up as {node}")
            }
            HelloError::UnknownNode(node) => write!(f, "{node} is not expected here"),
            HelloError::SelfConnection => f.write_str("the node has reached itself"),
            HelloError::WrongDirection => f.write_str("the node with the lower id has to dial"),
            HelloError::Rejected(why) => write!(f, "this node rejects the link: {why}"),
            HelloError::Differ(how) => f.write_str(how),
            HelloError::Refused(refusal) => write!(f, "the peer refuses: {refusal}"),
            HelloError::Stopping => f.write_str("this node is shutting down"),
            HelloError::Io(kind) => write!(f, "the connection broke: {kind}"),
        }
    }
}

impl std::error::Error for HelloError {}

impl From<WireError> for HelloError {
    fn from(error: WireError) -> HelloError {
        HelloError::Malformed(error)
    }
}

/// What a node is told when it is refused, so that its operator need not guess.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Refusal {
    /// No common format.
    UnsupportedFormat,
    /// Another cluster.
    WrongCluster,
    /// A wrong proof.
    WrongSecret,
    /// Not a member here, or meant for another.
    UnknownNode,
    /// Another process is up under that id.
    DuplicateNode,
    /// It is oneself.
    SelfConnection,
    /// The lower id has to dial.
    WrongDirection,
    /// The node does not want the link now.
    Rejected,
    /// Anything else.
    Other,
}

pub(super) const REFUSALS: [Refusal; 9] = [
    Refusal::Other,
    Refusal::UnsupportedFormat,
    Refusal::WrongCluster,
    Refusal::WrongSecret,
    Refusal::UnknownNode,
    Refusal::DuplicateNode,
    Refusal::SelfConnection,
    Refusal::WrongDirection,
    Refusal::Rejected,
];

impl Refusal {
    pub(super) fn code(self) -> u8 {
        REFUSALS.iter().position(|&refusal| refusal == self).unwrap_or(0) as u8
    }

    pub(super) fn of(code: u8) -> Refusal {
        REFUSALS.get(code as usize).copied().unwrap_or(Refusal::Other)
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Refusal::UnsupportedFormat => "no common format",
            Refusal::WrongCluster => "it belongs to another cluster",
            Refusal::WrongSecret => {
                "it has another secret, or one with a space or line end around it (without a \
                 secret, nodes must have the same password)"
            }
            Refusal::UnknownNode => "this node is no member there",
            Refusal::DuplicateNode => "another process is up under this node's id",
            Refusal::SelfConnection => "it is the same node",
            Refusal::WrongDirection => "the node with the lower id has to dial",
            Refusal::Rejected => "it does not want the link now",
            Refusal::Other => "no reason given",
        })
    }
}

impl HelloError {
    /// Whether a node that should be a member may have been started wrongly, at either end.
    pub fn is_for_operators(&self) -> bool {
        matches!(
            self,
            HelloError::UnsupportedFormat { .. }
                | HelloError::WrongCluster
                | HelloError::WrongSecret
                | HelloError::UnknownNode(_)
                | HelloError::DuplicateNode(_)
                | HelloError::Rejected(_)
                | HelloError::Differ(_)
        )
    }

    /// What the other end is told; `None` when it would not understand or is not there.
    pub fn refusal(&self) -> Option<Refusal> {
        Some(match self {
            HelloError::UnsupportedFormat { .. } => Refusal::UnsupportedFormat,
            HelloError::WrongCluster => Refusal::WrongCluster,
            HelloError::WrongSecret => Refusal::WrongSecret,
            HelloError::UnknownNode(_) => Refusal::UnknownNode,
            HelloError::DuplicateNode(_) => Refusal::DuplicateNode,
            HelloError::SelfConnection => Refusal::SelfConnection,
            HelloError::WrongDirection => Refusal::WrongDirection,
            HelloError::Rejected(_) | HelloError::Stopping => Refusal::Rejected,
            HelloError::BadChecksum | HelloError::Malformed(_) | HelloError::OutOfTurn => {
                Refusal::Other
            }
            HelloError::WrongMagic
            | HelloError::TooLarge
            | HelloError::Timeout
            | HelloError::Refused(_)
            | HelloError::Differ(_)
            | HelloError::Io(_) => return None,
        })
    }
}
