//! One node's part of a topology: the vnodes that it stores, their other replicas, and their
//! quorums.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::{NodeId, VnodeId};

use super::recovery::RecoveryQuorums;

/// The vnodes that a topology assigns to one node, as anti-entropy needs them.
#[derive(Clone, Debug)]
pub struct Ownership {
    /// All other members.
    pub peers: BTreeSet<NodeId>,
    /// The other replicas of each of the node's vnodes.
    pub other_replicas: BTreeMap<VnodeId, Box<[NodeId]>>,
    /// The quorums of its keyspaces.
    pub quorums: VnodeQuorums,
    /// How long absent peers are awaited, as for [`super::recovery::Recovery::new`].
    pub absence_timeout_ms: Option<u64>,
    /// Vnodes that the node is copying from their other replicas, each with the epoch of the move.
    pub joining: BTreeMap<VnodeId, u64>,
    /// Vnodes that it stores but does not serve, either not yet or no longer.
    pub non_serving: BTreeSet<VnodeId>,
    /// Vnodes that new replicas are copying, each with the epoch at which that began.
    pub moving: BTreeMap<VnodeId, u64>,
    /// Vnodes that were just created, so that no data can be missing.
    pub created: BTreeSet<VnodeId>,
}

/// The quorums that the keyspaces require of each vnode.
#[derive(Clone, Debug)]
pub struct VnodeQuorums {
    /// For the vnodes of the main ring.
    pub main: RecoveryQuorums,
    /// For the vnodes of keyspace rings.
    pub keyspace_rings: BTreeMap<VnodeId, RecoveryQuorums>,
    /// The replicas that those quorums leave out.
    pub remote: RemoteReplicas,
}

/// The replicas of other regions, where N counts for each region.
#[derive(Clone, Debug, Default)]
pub struct RemoteReplicas {
    /// The members of other regions, each with a number for its region.
    pub peers: BTreeMap<NodeId, u8>,
    /// The vnodes whose N counts for each region, and whether every region coordinates them.
    pub vnodes: BTreeMap<VnodeId, bool>,
}

impl RemoteReplicas {
    /// Whether the copy that `peer` has of `vnode` counts toward no quorum of this node.
    pub fn contains(&self, vnode: VnodeId, peer: NodeId) -> bool {
        self.peers.contains_key(&peer) && self.vnodes.contains_key(&vnode)
    }

    /// Whether every region coordinates `vnode`.
    pub fn is_home_any(&self, vnode: VnodeId) -> bool {
        self.vnodes.get(&vnode) == Some(&true)
    }

    /// Whether this node's region may coordinate `vnode` in place of `lost`, and so needs its last
    /// writes at once.
    pub(crate) fn may_succeed(&self, vnode: VnodeId, lost: NodeId) -> bool {
        !self.is_home_any(vnode) || !self.peers.contains_key(&lost)
    }
}

impl From<RecoveryQuorums> for VnodeQuorums {
    fn from(main: RecoveryQuorums) -> VnodeQuorums {
        VnodeQuorums { main, keyspace_rings: BTreeMap::new(), remote: RemoteReplicas::default() }
    }
}

impl VnodeQuorums {
    /// The quorums of one vnode.
    pub(crate) fn for_vnode(&self, vnode: VnodeId) -> RecoveryQuorums {
        self.keyspace_rings.get(&vnode).copied().unwrap_or(self.main)
    }
}
