//! The state of a link, and the reasons why one is down.

use std::fmt;
use std::io::ErrorKind;

use kvorum_base::id::Boot;
use kvorum_runtime::time::Instant;

use super::frame::FrameError;
use super::handshake_error::HandshakeError;

/// Why there is no link to a peer. What was sent and not acknowledged may or may not have
/// arrived.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum DownReason {
    /// No connection has been attempted yet, by either side.
    Untried,
    /// The connection was refused: the peer's process is gone.
    ConnectionRefused,
    /// The peer's host name could not be resolved: its address and the resolver's reason.
    Unresolved(String),
    /// The peer's address could not be connected.
    Unreachable(ErrorKind),
    /// The peer was reached, but the handshake failed.
    Handshake(HandshakeError),
    /// The peer closed the link.
    Closed,
    /// The peer announced a graceful shutdown.
    Goodbye,
    /// The connection broke.
    Broken(ErrorKind),
    /// Nothing arrived for too long.
    IdleTimeout,
    /// The peer has left or was declared dead.
    PeerDown,
    /// The peer sent malformed data.
    Malformed(FrameError),
    /// The peer opened a newer link.
    Replaced,
    /// The task of this link ended abnormally.
    Aborted,
    /// This node is shutting down, or the `node` module closed the link.
    ClosedLocally,
    /// This node has stepped down.
    DiskStalled,
}

impl fmt::Display for DownReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DownReason::Untried => f.write_str("not tried yet"),
            DownReason::ConnectionRefused => {
                f.write_str("connection refused at the peer's address")
            }
            DownReason::Unresolved(why) => write!(f, "cannot resolve {why}"),
            DownReason::Unreachable(kind) => write!(f, "the peer cannot be reached: {kind}"),
            DownReason::Handshake(error) => write!(f, "the handshake failed: {error}"),
            DownReason::Goodbye => f.write_str("the peer is shutting down"),
            DownReason::Closed => f.write_str("the peer closed the link"),
            DownReason::Broken(kind) => write!(f, "the connection broke: {kind}"),
            DownReason::IdleTimeout => f.write_str("timed out waiting for data from the peer"),
            DownReason::PeerDown => f.write_str("the peer has left or was declared dead"),
            DownReason::Malformed(error) => write!(f, "protocol error from the peer: {error}"),
            DownReason::Replaced => f.write_str("replaced by a newer link"),
            DownReason::Aborted => f.write_str("the link's task ended abnormally"),
            DownReason::ClosedLocally => f.write_str("closed by this node"),
            DownReason::DiskStalled => f.write_str("this node's disk has stalled"),
        }
    }
}

/// Whether there is a link to a peer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LinkState {
    /// The link is established.
    Up {
        /// The peer's incarnation.
        boot: Boot,
        /// Since when.
        since: Instant,
    },
    /// There is no link.
    Down {
        /// Why, or why the last attempt failed.
        reason: DownReason,
        /// Since when.
        since: Instant,
    },
}
