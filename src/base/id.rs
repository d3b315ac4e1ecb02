//! Identifiers: nodes, boots, actors, slots and vnodes.
//!
//! An [`Actor`] is one incarnation of one node. Causal contexts identify writers by actor, not by
//! node: a node that restarts without a clean-shutdown marker may have lost dots that it issued, so
//! it must never write under the old id again (the lesson of Riak's "doomstones").

use std::fmt;

/// A member's index in this node's routing table. It means nothing to other nodes.
pub(crate) type MemberIndex = u16;

/// The permanent id of a node. A wiped node gets a new one.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct NodeId(pub u16);

/// A node's incarnation number. It increases on every start without a clean-shutdown marker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub(crate) struct Boot(pub u16);

/// One incarnation of one node: the writer id in dots and version vectors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub(crate) struct Actor(pub u32);

impl Actor {
    /// The actor of `node` in incarnation `boot`.
    pub(crate) const fn new(node: NodeId, boot: Boot) -> Self {
        Actor((node.0 as u32) << 16 | boot.0 as u32)
    }

    /// The actor's node.
    pub(crate) const fn node(self) -> NodeId {
        NodeId((self.0 >> 16) as u16)
    }

    /// The actor's incarnation number.
    pub(crate) const fn boot(self) -> Boot {
        Boot(self.0 as u16)
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}.{}", self.node().0, self.boot().0)
    }
}

impl fmt::Display for NodeId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "n{}", self.0)
    }
}

/// One of Redis Cluster's 16,384 hash slots.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct Slot(pub u16);

/// A fixed partition of the ring: a contiguous range of slots that is assigned to members as a
/// whole.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct VnodeId(pub u16);

impl VnodeId {
    /// This vnode's index in per-vnode arrays.
    pub(crate) const fn index(self) -> usize {
        self.0 as usize
    }
}
