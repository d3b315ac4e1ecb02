//! The state of each region for operators, above all its *lag*: the age of the oldest write made
//! there that no other region has. Losing the region would lose the writes of that time.
//!
//! Each node measures that for its own writes, and sends the result with its heartbeats.

use kvorum_base::id::VnodeId;
use kvorum_base::shared_sort::SharedSort;
use kvorum_coordinator::reachability::Reachability;
use kvorum_ring::keyspace_ring::{Ring, first_vnode};
use kvorum_ring::topology::Topology;

use super::Node;
use super::status::MemberStatus;

/// One region as this node sees it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RegionStatus {
    /// Its name.
    pub name: String,
    /// The number of its members.
    pub members: usize,
    /// How many of them this node reaches.
    pub reachable: usize,
    /// Its lag. If it is unreachable, the last one reported plus the time since.
    pub lag_ms: u64,
}

impl Node {
    /// The age of this node's oldest write that no other region has; `None` without regions.
    pub(super) fn own_region_lag_ms(&self) -> Option<u32> {
        let topology = self.cluster.topology();
        let rings = topology.used_rings().filter(|&ring| topology.is_per_region(ring));
        let lag_ms = rings.filter_map(|ring| self.ring_lag_ms(&topology, ring)).max();
        topology.spans_regions().then(|| u32::try_from(lag_ms.unwrap_or(0)).unwrap_or(u32::MAX))
    }

    /// The same for one ring; `None` unless this region and another one have it.
    fn ring_lag_ms(&self, topology: &Topology, ring: Ring) -> Option<u64> {
        let (routes, scope) = (&self.cluster.routes, topology.scope_of(ring)?);
        let own = topology.member(self.cluster.id()).filter(|own| scope.allows(&own.region))?;
        let groups = routes.quorum_groups(VnodeId(first_vnode(ring)));
        let lag_of = |group: &[_]| {
            let region = topology.region_of(routes.node(group[0]));
            let members = topology.members().iter().filter(|one| one.region == region);
            let peers = members.filter_map(|member| routes.index(member.node));
            let mut lags: Vec<u64> =
                peers.map(|peer| self.replication.staleness_ms(peer)).collect();
            // A write is sent to as many members as the group has, and one of them is enough.
            lags.shared_sort_by(|one, other| other.cmp(one));
            lags.get(group.len() - 1).copied().filter(|_| region != own.region)
        };
        groups.filter_map(lag_of).min()
    }

    /// The regions, given the `statuses` of all members.
    pub fn region_statuses(&self, statuses: &[MemberStatus]) -> Vec<RegionStatus> {
        let topology = self.cluster.topology();
        let status = |name: &String| {
            let members = statuses.iter().filter(|one| topology.region_of(one.node) == name);
            let reachable = members.clone().filter(|one| {
                !matches!(one.reachability, Reachability::Down | Reachability::Reconnecting)
            });
            let reported = |one: &MemberStatus| {
                one.report.and_then(|own| own.region_lag_ms).map_or(0, u64::from)
            };
            let last_heard = members.clone().min_by_key(|one| one.silence_ms);
            let lag_ms = reachable.clone().map(reported).max().or_else(|| {
                let silence_ms = last_heard?.silence_ms;
                let stores =
                    |one: &&MemberStatus| topology.member(one.node).is_some_and(|it| it.weight > 0);
                let lag_ms = members.clone().filter(stores).map(reported).max()?;
                self.cluster.has_remote_replicas().then_some(lag_ms + silence_ms)
            });
            RegionStatus {
                name: name.clone(),
                members: members.count(),
                reachable: reachable.count(),
                lag_ms: lag_ms.unwrap_or(0),
            }
        };
        topology.regions().names().iter().map(status).collect()
    }
}
