//! Handshake errors, and the reasons that are sent to a rejected peer.

use std::fmt;
use std::io::{self, ErrorKind};

use kvorum_base::id::NodeId;
use kvorum_base::wire::WireError;
use kvorum_config::tls::explain::explain;

use super::format::{FORMAT, FORMAT_MIN};
use super::protection::Protection;

/// Why a handshake failed. No link was established, and none was reported to the handler.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum HandshakeError {
    /// The other end speaks another protocol.
    WrongMagic,
    /// The other end supports none of our formats.
    UnsupportedFormat {
        /// Its newest format.
        format: u16,
        /// Its oldest format.
        format_min: u16,
    },
    /// The other end belongs to another cluster.
    WrongCluster,
    /// The other end does not know the secret.
    WrongSecret,
    /// The other end does not offer this protection, which this node requires.
    Unprotected(Protection),
    /// The connection has less protection than both ends offer.
    Downgraded,
    /// The other end asked for a kind of TLS that this node does not offer. It may fall back.
    TlsDeclined,
    /// TLS failed, with the reason.
    Tls(String),
    /// A packet was corrupted in transit.
    BadChecksum,
    /// A packet declares more than
    /// [`PEER_HELLO_SIZE_MAX`](kvorum_base::limits::PEER_HELLO_SIZE_MAX) bytes.
    TooLarge,
    /// A packet is malformed.
    Malformed(WireError),
    /// A packet arrived out of sequence.
    UnexpectedPacket,
    /// The handshake timed out.
    Timeout,
    /// Another process is running with this node id.
    DuplicateNode(NodeId),
    /// Not a member, or not the node that was expected.
    UnknownNode(NodeId),
    /// A node connected to itself.
    SelfConnection,
    /// The node with the higher id opened the connection.
    WrongDirection,
    /// This node rejected the link, with the reason.
    Rejected(String),
    /// The two nodes disagree on settings that must match, with a description. Both know it,
    /// because each has received the other's handshake payload.
    ConfigMismatch(String),
    /// The other end rejected the link.
    RejectedByPeer(RejectReason),
    /// This node is shutting down.
    Stopping,
    /// The connection broke.
    Io(ErrorKind),
}

const DOWNGRADED: &str = "the connection has less encryption than both nodes offer; if this \
    repeats, something between them blocks TLS";

impl fmt::Display for HandshakeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HandshakeError::WrongMagic => f.write_str("the other end does not speak this protocol"),
            HandshakeError::UnsupportedFormat { format, format_min } => {
                write!(f, "the peer speaks formats {format_min} to {format}")?;
                write!(f, ", this node {FORMAT_MIN} to {FORMAT}")
            }
            HandshakeError::WrongCluster => f.write_str("the peer belongs to another cluster"),
            HandshakeError::WrongSecret => f.write_str(
                "the peer does not know the cluster's secret, or has a space, line end or \
                 byte-order mark around it (without a secret, nodes must have the same \
                 password), or a proxy terminates TLS",
            ),
            HandshakeError::Unprotected(Protection::Certificate) => f.write_str(
                "the peer does not use certificates, which this node requires; set tls-cluster \
                 there, or peer-encryption prefer here",
            ),
            HandshakeError::Unprotected(_) => f.write_str(
                "the peer does not encrypt, which this node requires; upgrade it and check its \
                 peer-encryption, or set peer-encryption prefer here",
            ),
            HandshakeError::Downgraded => f.write_str(DOWNGRADED),
            HandshakeError::TlsDeclined => f.write_str("this node does not offer that kind of TLS"),
            HandshakeError::Tls(why) => f.write_str(why),
            HandshakeError::BadChecksum => f.write_str("handshake packet has a bad checksum"),
            HandshakeError::TooLarge => f.write_str("handshake packet exceeds the size limit"),
            HandshakeError::Malformed(error) => write!(f, "malformed handshake packet: {error}"),
            HandshakeError::UnexpectedPacket => f.write_str("unexpected handshake packet"),
            HandshakeError::Timeout => f.write_str("the handshake timed out"),
            HandshakeError::DuplicateNode(node) => {
                write!(f, "another process is running as {node}")
            }
            HandshakeError::UnknownNode(node) => write!(f, "{node} is not expected here"),
            HandshakeError::SelfConnection => f.write_str("the node connected to itself"),
            HandshakeError::WrongDirection => {
                f.write_str("the node with the lower id must open the connection")
            }
            HandshakeError::Rejected(why) => write!(f, "this node rejected the connection: {why}"),
            HandshakeError::ConfigMismatch(how) => f.write_str(how),
            HandshakeError::RejectedByPeer(reason) => {
                write!(f, "the peer rejected the connection: {reason}")
            }
            HandshakeError::Stopping => f.write_str("this node is shutting down"),
            HandshakeError::Io(kind) => write!(f, "the connection broke: {kind}"),
        }
    }
}

impl std::error::Error for HandshakeError {}

impl From<WireError> for HandshakeError {
    fn from(error: WireError) -> HandshakeError {
        HandshakeError::Malformed(error)
    }
}

impl From<io::Error> for HandshakeError {
    fn from(error: io::Error) -> HandshakeError {
        match error.get_ref().and_then(|cause| cause.downcast_ref()) {
            Some(rustls::Error::InvalidMessage(_)) => HandshakeError::WrongMagic,
            Some(_) => HandshakeError::Tls(explain(error, "peer").to_string()),
            None => HandshakeError::Io(error.kind()),
        }
    }
}

/// The reason sent to a rejected node, so that its operator need not guess.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RejectReason {
    /// No common format.
    UnsupportedFormat,
    /// Another cluster.
    WrongCluster,
    /// A wrong proof.
    WrongSecret,
    /// Not a member here, or the connection was meant for another node.
    UnknownNode,
    /// Another process is running with that id.
    DuplicateNode,
    /// The node connected to itself.
    SelfConnection,
    /// The node with the lower id must open the connection.
    WrongDirection,
    /// The node does not accept the link at the moment.
    Rejected,
    /// The node requires more protection than the connection has.
    Unprotected,
    /// The connection has less protection than both ends offer.
    Downgraded,
    /// Anything else.
    Other,
}

pub(super) const REJECT_REASONS: [RejectReason; 11] = [
    RejectReason::Other,
    RejectReason::UnsupportedFormat,
    RejectReason::WrongCluster,
    RejectReason::WrongSecret,
    RejectReason::UnknownNode,
    RejectReason::DuplicateNode,
    RejectReason::SelfConnection,
    RejectReason::WrongDirection,
    RejectReason::Rejected,
    RejectReason::Unprotected,
    RejectReason::Downgraded,
];

impl RejectReason {
    pub(super) fn code(self) -> u8 {
        REJECT_REASONS.iter().position(|&reason| reason == self).unwrap_or(0) as u8
    }

    pub(super) fn from_code(code: u8) -> RejectReason {
        REJECT_REASONS.get(code as usize).copied().unwrap_or(RejectReason::Other)
    }
}

impl fmt::Display for RejectReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            RejectReason::UnsupportedFormat => "no common format",
            RejectReason::WrongCluster => "it belongs to another cluster",
            RejectReason::WrongSecret => {
                "it has another secret, or one with a space, line end or byte-order mark around it \
                 (without a secret, nodes must have the same password), or a proxy terminates TLS"
            }
            RejectReason::UnknownNode => "this node is not a member there",
            RejectReason::DuplicateNode => "another process is running with this node's id",
            RejectReason::SelfConnection => "it is the same node",
            RejectReason::WrongDirection => "the node with the lower id must open the connection",
            RejectReason::Rejected => "it is not accepting the link at the moment",
            RejectReason::Unprotected => {
                "it requires encryption that this node does not offer; compare peer-encryption \
                 and tls-cluster"
            }
            RejectReason::Downgraded => DOWNGRADED,
            RejectReason::Other => "no reason given",
        })
    }
}

impl HandshakeError {
    /// Whether the error suggests that an intended member, at either end, is misconfigured.
    pub(crate) fn suggests_misconfiguration(&self) -> bool {
        matches!(
            self,
            HandshakeError::UnsupportedFormat { .. }
                | HandshakeError::WrongCluster
                | HandshakeError::WrongSecret
                | HandshakeError::Unprotected(_)
                | HandshakeError::Tls(_)
                | HandshakeError::UnknownNode(_)
                | HandshakeError::DuplicateNode(_)
                | HandshakeError::Rejected(_)
                | HandshakeError::ConfigMismatch(_)
        )
    }

    /// The reason to send to the other end; `None` if it would not understand it or is gone.
    pub(crate) fn reject_reason(&self) -> Option<RejectReason> {
        Some(match self {
            HandshakeError::UnsupportedFormat { .. } => RejectReason::UnsupportedFormat,
            HandshakeError::WrongCluster => RejectReason::WrongCluster,
            HandshakeError::WrongSecret => RejectReason::WrongSecret,
            HandshakeError::Unprotected(_) => RejectReason::Unprotected,
            HandshakeError::Downgraded => RejectReason::Downgraded,
            HandshakeError::UnknownNode(_) => RejectReason::UnknownNode,
            HandshakeError::DuplicateNode(_) => RejectReason::DuplicateNode,
            HandshakeError::SelfConnection => RejectReason::SelfConnection,
            HandshakeError::WrongDirection => RejectReason::WrongDirection,
            HandshakeError::Rejected(_) | HandshakeError::Stopping => RejectReason::Rejected,
            HandshakeError::BadChecksum
            | HandshakeError::Malformed(_)
            | HandshakeError::UnexpectedPacket => RejectReason::Other,
            HandshakeError::WrongMagic
            | HandshakeError::TlsDeclined
            | HandshakeError::Tls(_)
            | HandshakeError::TooLarge
            | HandshakeError::Timeout
            | HandshakeError::RejectedByPeer(_)
            | HandshakeError::ConfigMismatch(_)
            | HandshakeError::Io(_) => return None,
        })
    }
}
