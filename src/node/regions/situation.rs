//! Reads from the routing table what region handover needs to know about each vnode.

use smallvec::SmallVec;

use crate::cluster::Cluster;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_coordinator::reachability::Reachability;
use kvorum_coordinator::region_handover::{RegionAccess, VnodeSituation};
use kvorum_coordinator::replica_set::Coordination;

/// The situation of each vnode.
pub(super) fn situations(cluster: &Cluster) -> Vec<VnodeSituation> {
    let (routes, me, topology) = (&cluster.routes, cluster.routes.me(), cluster.topology());
    let is_removed = topology.regions().require(topology.region_of(cluster.id())).is_err();
    let is_local = |peer: &MemberIndex| !routes.is_remote(*peer);
    let situation = |vnode: VnodeId| {
        let order = routes.order(vnode).iter().copied();
        let mut regions = SmallVec::new();
        for region in order.clone().chain(routes.keepers(vnode)).map(|peer| routes.region(peer)) {
            if !regions.contains(&region) {
                regions.push(region);
            }
        }
        let access = match routes.coordination(vnode) {
            Coordination::Everywhere => RegionAccess::Shared,
            _ if regions.len() > 1 && !topology.is_linear(topology.ring_at(vnode)) => {
                RegionAccess::Exclusive
            }
            _ => RegionAccess::Unmanaged {
                is_local: routes.route(vnode).coordinator.as_ref().is_some_and(is_local),
            },
        };
        // The other regions copy from a removed one once it has applied its removal, so it must not
        // write after that.
        let is_successor = |peer| !is_local(&peer) && routes.reachability(peer).is_linked();
        let must_leave = is_removed && order.clone().any(is_successor);
        let candidate = routes.candidate_in(vnode, routes.region(me));
        // A node that only waits for its peers to step back is healthy.
        let is_healthy = |peer| {
            routes.reachability(peer) != Reachability::LastResort
                || peer == me && cluster.is_on_standby()
        };
        let is_isolated = !routes.has_local_quorum(vnode);
        VnodeSituation {
            is_isolated,
            access,
            regions,
            has_global_quorums: routes.coordination(vnode) == Coordination::Global,
            local_replicas: order.filter(is_local).map(|peer| routes.node(peer)).collect(),
            is_keeper: routes.has_full_copy(vnode, me) && !must_leave,
            has_quorum: candidate.is_some_and(is_healthy) && !is_isolated,
            is_candidate: candidate == Some(me) && !must_leave,
        }
    };
    let main = routes.is_together().then(|| situation(VnodeId(0)));
    let shared = |vnode: VnodeId| main.clone().filter(|_| vnode.0 < routes.main_vnodes());
    cluster.vnodes().map(|vnode| shared(vnode).unwrap_or_else(|| situation(vnode))).collect()
}
