//! The groups of level `linear` that a topology defines. Each is one ring with one keyspace.
//!
//! The topology says which members should hold a group; the group's own Raft configuration says
//! which ones vote.

use std::collections::BTreeSet;
use std::ops::Range;

use crate::base::fsync::FsyncPolicy;
use crate::base::id::{NodeId, VnodeId};
use crate::ring::keyspace_ring::Ring;
use crate::ring::region::Regions;

use super::{Placement, Topology};

/// A group's number: 0 for the default keyspace, or the epoch at which its keyspace was created. A
/// ring may be used again, but a number is not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupId(pub u64);

/// What never changes about a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupSpec {
    /// Its number.
    pub id: GroupId,
    /// The prefix of its keys; empty for the default keyspace.
    pub prefix: Vec<u8>,
    /// The vnodes of its ring.
    pub vnodes: Range<u16>,
    /// When a replica's copy of a write counts.
    pub fsync: FsyncPolicy,
}

impl GroupSpec {
    /// Its first vnode. All have the same replicas.
    pub fn home(&self) -> VnodeId {
        VnodeId(self.vnodes.start)
    }
}

impl Topology {
    /// All groups, that of the default keyspace first.
    pub(crate) fn groups(&self) -> Vec<GroupSpec> {
        let keyspaces = self.keyspaces.all().iter();
        let keyspaces = keyspaces.map(|one| (one.since, &one.prefix[..], one.ring, one.contract));
        let spec = |(id, prefix, ring, contract): (u64, &[u8], Ring, Option<super::Contract>)| {
            let (fsync, prefix) = (contract?.linear_fsync()?, prefix.to_vec());
            Some(GroupSpec { id: GroupId(id), prefix, vnodes: self.vnodes_in(ring), fsync })
        };
        [(0, &[][..], None, Some(self.contract))]
            .into_iter()
            .chain(keyspaces)
            .filter_map(spec)
            .collect()
    }

    /// Whether a ring is a group.
    pub(crate) fn is_linear(&self, ring: Ring) -> bool {
        self.contracts_in(ring).any(|contract| contract.linear_fsync().is_some())
    }

    /// The members that should be the replicas of a group.
    pub(crate) fn planned_replicas(&self, group: &GroupSpec) -> BTreeSet<NodeId> {
        let Placement { replicas, pending, .. } = self.placement(group.home());
        let planned = if pending.is_empty() { replicas } else { pending };
        self.quorum_groups(group.home(), planned).into_iter().flatten().collect()
    }

    /// Those of them that are in the group's home region. One of these should lead.
    pub(crate) fn preferred_leaders(&self, group: &GroupSpec) -> BTreeSet<NodeId> {
        let home = self.scope_at(group.home()).and_then(|scope| scope.home.region());
        let mut preferred = self.planned_replicas(group);
        preferred.retain(|&node| Some(self.region_of(node)) == home);
        preferred
    }

    /// The same rings and keyspaces with `node` as the only member. A group's leader runs commands
    /// by it, as a single node would.
    pub(crate) fn restricted_to(&self, node: NodeId) -> Topology {
        let mut members = self.members.clone();
        members.retain(|member| member.node == node);
        members.iter_mut().for_each(|member| member.weight = 1);
        let placement = Placement { replicas: vec![node], ..Placement::default() };
        let (contract, table) = (self.contract.capped(1), vec![placement; self.table.len()]);
        Topology { members, contract, table, regions: Regions::default(), ..self.clone() }
    }
}
