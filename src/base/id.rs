//! Identifiers: nodes, boots, actors, slots and vnodes.
//!
//! An [`Actor`] is one writer. A version vector claims all earlier writes of its actors, so a node
//! that may have lost a write must never use that write's actor again (the lesson of Riak's
//! "doomstones"). It cannot know which actors a lost disk had, so it draws them at random.
//!
//! ```text
//!  bit                31                          16  15  14          0
//!  numbered           node id, 16                    │ 0 │ boot number     up to release 0.2.0
//!  drawn, id < 16     0 │ node id, 4  │ random, 11   │ 1 │ random, 15
//!  drawn, other ids   1 │ id % 251, 8 │ random, 7    │ 1 │ random, 15
//! ```
//!
//! Merging only compares actors, so all releases merge all forms.

use std::fmt;

/// A member's index in this node's routing table. It means nothing to other nodes.
pub type MemberIndex = u16;

/// The permanent id of a node.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct NodeId(pub u16);

/// A node's incarnation number. It increases on every start without a clean-shutdown marker.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Boot(pub u16);

/// The writer id in dots and version vectors.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Actor(pub u32);

impl Actor {
    const DRAWN: u32 = 1 << 15;
    const LONG_ID: u32 = 1 << 31;
    const SHORT_ID_SHIFT: u32 = 27;
    const LONG_ID_SHIFT: u32 = 23;
    /// A prime, so that ids such as 1001, 2001 and 3001 stay distinct.
    const ID_MODULUS: u32 = 251;

    /// The author of all writes of `KV.RESTORE`, whichever node
    /// coordinates them. No node has the id 0.
    pub const RESTORE: Actor = Actor::new(NodeId(0), Boot(2));

    /// The numbered actor of `node` in incarnation `boot`.
    pub const fn new(node: NodeId, boot: Boot) -> Self {
        Actor((node.0 as u32) << 16 | boot.0 as u32)
    }

    /// The actor that `node` draws with these random bits.
    pub fn drawn(node: NodeId, random: u32) -> Self {
        let (id, shift, form) = match node.0 as u32 {
            id @ ..16 => (id, Self::SHORT_ID_SHIFT, 0),
            id => (id % Self::ID_MODULUS, Self::LONG_ID_SHIFT, Self::LONG_ID),
        };
        Actor(form | id << shift | Self::DRAWN | random & ((1 << shift) - 1))
    }

    /// Whether `node` can have this actor.
    pub fn belongs_to(self, node: NodeId) -> bool {
        self == self.boot().map_or(Actor::drawn(node, self.0), |boot| Actor::new(node, boot))
    }

    /// The actor's node. `find_member` is asked if the actor may have only a part of its id.
    pub fn node(self, find_member: impl FnOnce() -> Option<NodeId>) -> NodeId {
        let id_at = |shift: u32| NodeId(((self.0 & !Self::LONG_ID) >> shift) as u16);
        match self.boot() {
            Some(_) => NodeId((self.0 >> 16) as u16),
            None if self.0 & Self::LONG_ID == 0 => id_at(Self::SHORT_ID_SHIFT),
            None => find_member().unwrap_or(id_at(Self::LONG_ID_SHIFT)),
        }
    }

    /// How logs and KV.EXPLAIN name this actor of `node`, such as `n2.7`.
    pub fn label(self, node: NodeId) -> String {
        format!("{node}.{}", self.0 as u16)
    }

    /// The boot number of a numbered actor.
    pub fn boot(self) -> Option<Boot> {
        (self.0 & Self::DRAWN == 0).then_some(Boot(self.0 as u16))
    }
}

impl fmt::Debug for Actor {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.label(self.node(|| None)))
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
    pub const fn index(self) -> usize {
        self.0 as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn drawn_actors_keep_their_layout() {
        assert_eq!(Actor::drawn(NodeId(3), 0), Actor(0x1800_8000));
        assert_eq!(Actor::drawn(NodeId(3), u32::MAX), Actor(0x1FFF_FFFF));
        assert_eq!(Actor::drawn(NodeId(252), 0), Actor(0x8080_8000));
        assert_eq!(Actor::drawn(NodeId(252), u32::MAX), Actor(0x80FF_FFFF));
    }

    #[test]
    fn every_actor_names_its_node() {
        for node in (1..=u16::MAX).map(NodeId) {
            let (other, random) = (NodeId(node.0 ^ 1), u32::from(node.0).wrapping_mul(0x9E37_79B9));
            for actor in [Actor::drawn(node, random), Actor::new(node, Boot(7))] {
                assert!(actor.belongs_to(node) && !actor.belongs_to(other), "{node}");
                assert_eq!(actor.node(|| (node.0 > 250).then_some(node)), node);
            }
        }
    }
}
