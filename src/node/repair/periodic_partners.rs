//! Which pairs of replicas run periodic exchanges.
//!
//! While all members are up to date, each replica is compared with the coordinator only. Of two
//! others, one is usually ahead in the coordinator's stream, and would send the other single keys of
//! a transaction. Otherwise all pairs are needed, to pass on entries and author watermarks.

use crate::anti_entropy::pending_sync::PendingSync;
use crate::base::id::{MemberIndex, VnodeId};
use crate::coordinator::reachability::Reachability;
use crate::coordinator::replica_set::Coordination;
use crate::node::cluster::Cluster;

/// Whether the periodic exchanges of `vnode` include `peer` at present.
pub(super) fn is_periodic_partner(cluster: &Cluster, vnode: VnodeId, peer: MemberIndex) -> bool {
    let routes = &cluster.routes;
    if let Some(coordinator) = common_coordinator(cluster, vnode, peer) {
        return [routes.me(), peer].contains(&coordinator);
    }
    // Of another region, only the replica at this node's position is compared: its neighbours get
    // the differences from there.
    let position = |member| {
        routes.quorum_groups(vnode).find_map(|group| group.iter().position(|&one| one == member))
    };
    routes.coordination(vnode) == Coordination::Global
        || !routes.is_remote(peer)
        || position(peer) == position(routes.me())
}

/// The coordinator that this node and `peer` both follow, if all members are up to date.
fn common_coordinator(cluster: &Cluster, vnode: VnodeId, peer: MemberIndex) -> Option<MemberIndex> {
    let routes = &cluster.routes;
    let coordinator = routes.route(vnode).coordinator?;
    let has_its_own = routes.is_home_any(vnode) && routes.is_remote(peer);
    let is_suspected = cluster
        .gossip_view(routes.node(coordinator), cluster.monotonic_now())
        .is_some_and(|view| view.suspected_by.contains(&routes.node(peer)));
    let are_all_up = routes.keepers(vnode).all(|one| routes.reachability(one) == Reachability::Up)
        && cluster.unsettled.read(PendingSync::is_fully_synced);
    (are_all_up && !has_its_own && !is_suspected).then_some(coordinator)
}
