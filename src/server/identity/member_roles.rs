//! The members that can serve clients, and the one that is named where a client needs a single
//! master.

use std::net::IpAddr;

use crate::Server;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_ring::topology::Topology;

/// Which members are up, and which is the master.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct MemberRoles {
    /// Each member, and whether it can serve clients.
    pub(crate) members: Vec<(NodeId, bool)>,
    pub(crate) master: Option<NodeId>,
}

impl MemberRoles {
    /// This node's current view.
    pub(crate) fn read(server: &Server) -> MemberRoles {
        let (node, cluster) = (&server.node, &server.node.cluster);
        let has_no_view = node.may_reject_clients();
        let is_up =
            |member: &NodeId| !has_no_view && cluster.reachability(*member).is_quorum_eligible();
        let topology = cluster.topology();
        let members = topology.members().iter().map(|member| (member.node, is_up(&member.node)));
        let members: Vec<(NodeId, bool)> = members.collect();
        let has_majority = 2 * members.iter().filter(|(_, is_up)| *is_up).count() > members.len();
        // The successor of a failed coordinator is named at once, and holds requests until it has
        // taken over.
        let coordinator = node.executor.router.locator.leader_or_coordinator(VnodeId(0));
        let mut candidates = coordinator.into_iter().chain(cluster.preference_list(VnodeId(0)));
        let master = candidates.find(is_up).filter(|master| {
            topology.member(*master).is_some()
                && (has_majority || node.repair.unready_reason().is_none())
        });
        MemberRoles { members, master }
    }

    /// Whether this node can neither serve nor reach a node that can. It then calls itself a replica
    /// without a master, so that a load balancer's check for `role:master` fails.
    pub(crate) fn is_cut_off(server: &Server) -> bool {
        let node = &server.node;
        !node.executor.local.is_single_node()
            && !node.engine.is_loading()
            && MemberRoles::read(server).master.is_none()
    }

    /// The member that a client at `ip` is shown as the only master of a sharded cluster.
    /// Rendezvous hashing spreads the clients' hosts over the nodes of this region, and keeps each
    /// at its node. `None` if this node sees no such member: it must not name itself, for it may
    /// have been removed.
    pub(crate) fn master_for(&self, topology: &Topology, me: NodeId, ip: IpAddr) -> Option<NodeId> {
        let is_candidate = |&(node, is_up): &(NodeId, bool)| {
            is_up
                && topology.member(node).is_some_and(|member| member.weight > 0)
                && topology.region_of(node) == topology.region_of(me)
        };
        let score = |node: &NodeId| *blake3::hash(format!("{ip} {node}").as_bytes()).as_bytes();
        self.members.iter().copied().filter(is_candidate).map(|(node, _)| node).max_by_key(score)
    }
}
