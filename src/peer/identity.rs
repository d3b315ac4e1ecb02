//! Who a node says that it is, and by what it proves it.

use std::fmt;

use crate::base::id::{Boot, NodeId};
use crate::base::wire::{Cursor, WireError};

/// The number of a cluster: a hash of its name.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ClusterId(pub u64);

impl ClusterId {
    /// The number of the cluster called `name`.
    pub fn of(name: &str) -> ClusterId {
        let hash = blake3::hash(name.as_bytes());
        ClusterId(Cursor::new(hash.as_bytes()).u64().expect("a hash has 32 bytes"))
    }
}

/// The key of the proofs, derived from the cluster's secret. It prints as nothing.
#[derive(Clone)]
pub struct ProofKey(pub(super) [u8; 32]);

impl ProofKey {
    /// The key that follows from `secret`.
    pub fn of(secret: &[u8]) -> ProofKey {
        ProofKey(blake3::derive_key("kvorum 2026 proof between peers", secret))
    }
}

impl fmt::Debug for ProofKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ProofKey(…)")
    }
}

/// Who this node says that it is, and how it proves it.
#[derive(Clone, Debug)]
pub struct Identity {
    /// Its cluster.
    pub cluster: ClusterId,
    /// The node.
    pub node: NodeId,
    /// Its life.
    pub boot: Boot,
    /// This run of its process, at random: two processes under one id differ in it.
    pub run: u64,
    /// The key of its proofs.
    pub key: ProofKey,
    /// Other keys whose proofs it takes, too, and answers alike, each from any node or from one
    /// only: those of a secret or password which is being changed.
    pub keys_also: Vec<(Option<NodeId>, ProofKey)>,
}

/// What a connection between two nodes is for.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Channel {
    /// The link of the pair: everything but gossip, in both directions.
    Data,
    /// Gossip, from the dialer to the acceptor only. Either node may dial.
    Gossip,
}

impl Channel {
    pub(super) const fn code(self) -> u8 {
        match self {
            Channel::Data => 0,
            Channel::Gossip => 1,
        }
    }

    pub(super) const fn of(code: u8) -> Result<Channel, WireError> {
        match code {
            0 => Ok(Channel::Data),
            1 => Ok(Channel::Gossip),
            _ => Err(WireError::Malformed("channel")),
        }
    }
}

/// Who is at the other end.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Remote {
    /// The node.
    pub node: NodeId,
    /// Its life.
    pub boot: Boot,
    /// The run of its process.
    pub run: u64,
    /// The newest format that both speak.
    pub format: u16,
    /// What its dialer wants the connection for.
    pub channel: Channel,
}
