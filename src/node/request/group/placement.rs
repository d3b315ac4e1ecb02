//! Where a vnode is stored and served, whether or not it belongs to a group. For reports.

use std::sync::Arc;

use crate::engine::Engine;
use crate::request::router::Router;
use kvorum_base::id::{NodeId, Slot, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_linear::replica::GroupRoute;
use kvorum_ring::slot::vnode_of;

impl Router {
    /// The engine with this node's keys of `vnode`: that of its group, if a replica is loaded.
    pub fn engine_of(&self, vnode: VnodeId) -> Arc<Engine> {
        let of_group = self.groups.of_vnode(vnode).and_then(|group| group.executor());
        of_group.map_or_else(|| self.engine.clone(), |executor| executor.engine.clone())
    }

    /// The time at which to read that engine. A group's store raises it to the group clock, so that
    /// this node's clock hides no key.
    pub fn read_time_of(&self, vnode: VnodeId, now: UnixMs) -> UnixMs {
        if self.groups.contains(vnode) { UnixMs(0) } else { now }
    }

    /// The master of `slot` in the slot map, if that is another node and can serve it now.
    pub fn remote_master(&self, slot: Slot) -> Option<NodeId> {
        let cluster = &self.cluster;
        self.leader_or_coordinator(vnode_of(slot, cluster.routes.main_vnodes()))
            .filter(|&node| node != cluster.id() && cluster.reachability(node).is_quorum_eligible())
    }

    /// The node that runs the commands for `vnode`: its coordinator, or its group's leader.
    pub fn leader_or_coordinator(&self, vnode: VnodeId) -> Option<NodeId> {
        match self.groups.of_vnode(vnode).map(|group| group.route()) {
            None => self.cluster.coordinator(vnode),
            Some(GroupRoute::Serve) => Some(self.cluster.id()),
            Some(GroupRoute::Forward(leader)) => Some(leader),
            Some(GroupRoute::Wait | GroupRoute::Down) => None,
        }
    }
}
