//! What a topology says of one node: which vnodes it holds, with whom, and what is asked of them.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{NodeId, VnodeId};

use super::recovery::Quorums;

/// See the head of this file.
#[derive(Clone, Debug)]
pub struct Share {
    /// All other members.
    pub peers: BTreeSet<NodeId>,
    /// Those of them that hold each of the node's vnodes.
    pub others: BTreeMap<VnodeId, Box<[NodeId]>>,
    /// What its keyspaces ask for.
    pub quorums: Demands,
    /// How long those who are away are waited for, as for [`super::recovery::Recovery::new`].
    pub patience_ms: Option<u64>,
    /// Vnodes that the node takes over from these others, each with the epoch that says so.
    pub joining: BTreeMap<VnodeId, u64>,
    /// Vnodes that it holds, and does not answer for: yet, or any more.
    pub beside: BTreeSet<VnodeId>,
    /// Vnodes that new replicas are copying, each with the epoch at which that began.
    pub moving: BTreeMap<VnodeId, u64>,
    /// Vnodes that were just made: there is nothing that it could lack of them.
    pub born: BTreeSet<VnodeId>,
}

/// What the keyspaces ask of each vnode.
#[derive(Clone, Debug)]
pub struct Demands {
    /// Of those of the main ring.
    pub main: Quorums,
    /// Of the others.
    pub sides: BTreeMap<VnodeId, Quorums>,
}

impl From<Quorums> for Demands {
    fn from(main: Quorums) -> Demands {
        Demands { main, sides: BTreeMap::new() }
    }
}

impl Demands {
    /// What is asked of a vnode.
    pub fn of(&self, vnode: VnodeId) -> Quorums {
        self.sides.get(&vnode).copied().unwrap_or(self.main)
    }
}
