//! What a local executor knows of the cluster around its store.
//!
//! The node's own store is one replica among its peers'. The store of a `linear` group has no peers
//! and no quorums, because Raft replicates its WAL.

use std::sync::Arc;

use crate::cluster::Cluster;
use crate::common::{LocatedKey, Request, ResolvedCommand};
use kvorum_base::id::{MemberIndex, NodeId, Slot, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_coordinator::quorum::Quorum;
use kvorum_coordinator::replica_set::Coordination;
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_ring::topology::groups::GroupSpec;

/// The role of a store in its cluster.
#[derive(Clone)]
pub(crate) struct StoreRole {
    cluster: Arc<Cluster>,
    owner: StoreOwner,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum StoreOwner {
    Node,
    /// The only group of a keyspace.
    Group,
    Shard,
}

impl StoreRole {
    /// The role of the store of `group`, or else of the node.
    pub(super) fn new(cluster: &Arc<Cluster>, group: Option<&GroupSpec>) -> StoreRole {
        let owner = match group.map(|group| group.shard) {
            None => StoreOwner::Node,
            Some(None) => StoreOwner::Group,
            Some(Some(_)) => StoreOwner::Shard,
        };
        StoreRole { cluster: cluster.clone(), owner }
    }

    #[inline]
    pub(super) fn is_group(&self) -> bool {
        self.owner != StoreOwner::Node
    }

    // ---- where keys are ----

    #[inline]
    pub(super) fn key_placement(&self) -> &KeyPlacement {
        self.cluster.key_placement()
    }

    /// The number of vnodes in the main ring, and in all rings.
    pub(super) fn vnode_counts(&self) -> (u16, u16) {
        (self.cluster.routes.main_vnodes(), self.cluster.routes.vnodes())
    }

    pub(super) fn vnode_of(&self, key: &[u8]) -> VnodeId {
        self.cluster.vnode_of(key)
    }

    #[inline]
    pub(super) fn locate<'a>(&self, key: &'a [u8], slot: Option<Slot>) -> LocatedKey<'a> {
        self.cluster.locate(key, slot)
    }

    pub(super) fn locate_keys<'a>(
        &self,
        command: &ResolvedCommand<'a>,
        keys: &mut Vec<LocatedKey<'a>>,
    ) {
        self.cluster.locate_keys(command, keys);
    }

    /// Whether a request may be for a keyspace that this node does not know yet.
    pub(super) fn may_lack_topology(&self) -> bool {
        self.cluster.may_lack_topology()
    }

    // ---- which keys can change together ----

    /// Whether one store runs all transactions of the main ring, or of this group's keyspace.
    #[inline]
    pub(super) fn is_together(&self) -> bool {
        match self.owner {
            StoreOwner::Node => self.cluster.routes.is_together(),
            owner => owner == StoreOwner::Group,
        }
    }

    /// The same for the ring of `vnode`.
    #[inline]
    pub(super) fn is_together_at(&self, vnode: VnodeId) -> bool {
        if self.is_group() { self.is_together() } else { self.cluster.is_together_at(vnode) }
    }

    /// Records that a program depends on that. A group's layout cannot change.
    #[inline]
    pub(super) fn require_together(&self) {
        if !self.is_group() {
            self.cluster.require_together();
        }
    }

    /// Records that a restore or an import writes here. The members of a cluster share a history anyway.
    #[cold]
    pub(super) fn on_restored(&self) {
        if self.cluster.routes.members() == 1 {
            self.cluster.histories.on_restored();
        }
    }

    // ---- other replicas ----

    /// Whether records are sent to other nodes.
    #[inline]
    pub(super) fn has_peers(&self) -> bool {
        self.cluster.routes.members() > 1 && !self.is_group()
    }

    /// Whether it is a replica of `vnode`, and not a fallback replica.
    pub(super) fn is_replica(&self, vnode: VnodeId) -> bool {
        self.is_group() || self.cluster.routes.receives_writes(vnode, self.cluster.routes.me())
    }

    /// Whether each region coordinates `vnode` for itself.
    pub(super) fn is_home_any(&self, vnode: VnodeId) -> bool {
        self.cluster.routes.coordination(vnode) == Coordination::Everywhere
    }

    pub(super) fn quorum_for(&self, request: &Request<'_>) -> Quorum {
        self.cluster.quorum_for(request)
    }

    /// Whether `quorum` has enough copies for the contract of `key`, or else of any key.
    pub(super) fn is_covered(&self, quorum: Quorum, key: Option<&[u8]>) -> bool {
        let needed =
            || key.map_or_else(|| self.cluster.strictest(), |it| self.cluster.quorum_of(it));
        self.is_group() || quorum.covers(needed())
    }

    /// The id of a peer, or else of this node.
    pub(super) fn node(&self, peer: Option<MemberIndex>) -> NodeId {
        peer.map_or(self.cluster.id(), |peer| self.cluster.routes.node(peer))
    }

    pub(super) fn monotonic_now(&self) -> MonotonicMs {
        self.cluster.monotonic_now()
    }
}
