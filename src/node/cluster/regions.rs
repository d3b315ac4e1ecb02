//! The part that other regions have in this node's handovers, failovers and periodic exchanges.
//!
//! A region that coordinates with its own quorums needs no word from the others, which would cost
//! its clients a round trip.

use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_coordinator::replica_set::Coordination;

use super::Cluster;

impl Cluster {
    /// Whether several regions each have their own replicas of some keys.
    pub fn has_remote_replicas(&self) -> bool {
        self.routes.has_remote_replicas()
    }

    /// The vnodes that may contain keys and that this node could coordinate.
    fn served_vnodes(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let topology = self.topology();
        self.used_vnodes().filter(move |&vnode| {
            self.routes.is_serving(vnode, self.routes.me())
                && !topology.is_linear(topology.ring_at(vnode))
        })
    }

    /// Whether a quorum of this node can include members of other regions.
    pub(super) fn has_remote_quorums(&self) -> bool {
        let is_remote = |peer: &MemberIndex| self.routes.is_remote(*peer);
        self.served_vnodes().any(|vnode| self.routes.replicas(vnode).iter().any(is_remote))
    }

    /// Whether this node may declare `lost` dead because `peer` has. Another region's verdict on a
    /// neighbour is a round trip old, and may be about a process that has been restarted since.
    pub(crate) fn follows_verdict_of(&self, peer: MemberIndex, lost: MemberIndex) -> bool {
        !self.routes.is_remote(peer) || self.routes.is_remote(lost) || self.has_remote_quorums()
    }

    /// Whether this node may take over a vnode that another region coordinates in its place.
    pub(super) fn may_displace_a_region(&self) -> bool {
        let routes = &self.routes;
        let is_ahead = |vnode, coordinator| {
            let mut order = routes.order(vnode).iter();
            routes.is_remote(coordinator)
                && order.find(|&&peer| peer == coordinator || peer == routes.me())
                    == Some(&coordinator)
        };
        self.served_vnodes().any(|vnode| {
            routes.coordination(vnode) != Coordination::Everywhere
                && !routes.route(vnode).coordinator.is_some_and(|peer| is_ahead(vnode, peer))
        })
    }

    /// How many nodes of this region are live, if `peer` is one of them and can tip it into having
    /// a write quorum of its own; otherwise 0.
    pub(crate) fn live_neighbours(&self, peer: MemberIndex) -> usize {
        let routes = &self.routes;
        let is_relevant = routes.has_remote_replicas() && !routes.is_remote(peer);
        if is_relevant {
            routes.live_members_beside(peer).min(self.strictest().w.into())
        } else {
            0
        }
    }

    /// Whether the periodic exchanges of `vnode` include `peer`. Of another region, only the
    /// replica at this node's position is compared: its neighbours get the differences from there.
    pub(crate) fn is_periodic_partner(&self, vnode: VnodeId, peer: MemberIndex) -> bool {
        let position = |member| {
            self.routes
                .quorum_groups(vnode)
                .find_map(|group| group.iter().position(|&one| one == member))
        };
        self.routes.coordination(vnode) == Coordination::Global
            || !self.routes.is_remote(peer)
            || position(peer) == position(self.routes.me())
    }
}
