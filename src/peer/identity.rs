//! Node identities in the handshake, and the keys that authenticate them.

use std::fmt;

use kvorum_base::id::{Boot, NodeId};
use kvorum_base::wire::{Cursor, WireError};

use super::protection::{ChannelBinding, Protection};

/// A hash of the cluster's name, by which the handshake detects nodes of other clusters.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterNameHash(pub u64);

impl ClusterNameHash {
    /// Hashes a cluster name.
    pub fn from_name(name: &str) -> ClusterNameHash {
        let hash = blake3::hash(name.as_bytes());
        ClusterNameHash(Cursor::new(hash.as_bytes()).u64().expect("a hash has 32 bytes"))
    }
}

/// The key for handshake proofs, derived from the cluster secret. `Debug` does not show it.
#[derive(Clone)]
pub struct ProofKey(pub(super) [u8; 32]);

impl ProofKey {
    /// Derives the key from `secret`.
    pub(crate) fn from_secret(secret: &[u8]) -> ProofKey {
        ProofKey(blake3::derive_key("kvorum 2026 proof between peers", secret))
    }
}

impl fmt::Debug for ProofKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProofKey(…)")
    }
}

/// The identity that this node presents in a handshake, with its keys.
#[derive(Clone, Debug)]
pub struct HandshakeIdentity {
    /// Its cluster.
    pub cluster: ClusterNameHash,
    /// The node.
    pub node: NodeId,
    /// Its incarnation.
    pub boot: Boot,
    /// Random id of this process. It distinguishes two processes with the same node id.
    pub run_id: u64,
    /// The key of its proofs.
    pub key: ProofKey,
    /// Further keys that it accepts and then also responds with, each from any node or from one
    /// node only. Used while a secret or password is being rotated.
    pub alternate_keys: Vec<(Option<NodeId>, ProofKey)>,
    /// The connection on which it is presented.
    pub binding: ChannelBinding,
}

/// What a connection between two nodes is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LinkChannel {
    /// The pair's data link: everything but gossip, in both directions.
    Data,
    /// Gossip, from initiator to acceptor only. Either node may connect.
    Gossip,
}

impl LinkChannel {
    pub(super) const fn code(self) -> u8 {
        match self {
            LinkChannel::Data => 0,
            LinkChannel::Gossip => 1,
        }
    }

    pub(super) const fn from_code(code: u8) -> Result<LinkChannel, WireError> {
        match code {
            0 => Ok(LinkChannel::Data),
            1 => Ok(LinkChannel::Gossip),
            _ => Err(WireError::Malformed("channel")),
        }
    }
}

/// The identity of the other end of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RemoteIdentity {
    /// The node.
    pub node: NodeId,
    /// Its incarnation.
    pub boot: Boot,
    /// The run id of its process.
    pub run_id: u64,
    /// The newest protocol format that both ends support.
    pub format: u16,
    /// The channel that the initiator requested.
    pub channel: LinkChannel,
    /// What protects the connection.
    pub protection: Protection,
}
