//! The groups of level `linear` that a topology defines. A keyspace of that level has a ring of its
//! own, which is one group, or in layout `spread` several *shards*.
//!
//! ```text
//!  together   │ 0 ……………………………………………………… 255 │   one group
//!  spread     │ 0 … 15 │ 16 … 31 │  …  │ … 255 │   each has its own replicas and leader
//! ```
//!
//! The topology says which members should hold a group; the group's own Raft configuration says
//! which ones vote.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use crate::keyspace_ring::{KeyspaceRing, Ring, SHARDS_MAX};
use crate::layout::Layout;
use crate::member::Member;
use crate::planner::{Assignment, plan};
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::id::{NodeId, VnodeId};

use super::{Placement, Topology};

/// A group's number: 0 for the default keyspace, or the epoch at which its keyspace was created.
/// That of a shard is 10¹² plus a hundred times as much, plus its index. A ring may be used again,
/// but a number is not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub struct GroupId(pub u64);

impl GroupId {
    const FIRST_SHARD: u64 = 1_000_000_000_000;

    fn of(epoch: u64, shard: Option<u16>) -> GroupId {
        GroupId(shard.map_or(epoch, |index| Self::FIRST_SHARD + 100 * epoch + u64::from(index)))
    }

    /// Whether it is one of several groups of its keyspace.
    pub const fn is_shard(self) -> bool {
        self.0 >= Self::FIRST_SHARD
    }

    /// The epoch at which its keyspace was created; 0 for the default one.
    pub const fn epoch(self) -> u64 {
        if self.is_shard() { (self.0 - Self::FIRST_SHARD) / 100 } else { self.0 }
    }
}

/// What never changes about a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct GroupSpec {
    /// Its number.
    pub id: GroupId,
    /// The first prefix of its keyspace; empty for the default keyspace.
    pub prefix: Vec<u8>,
    /// Its index among the groups of its keyspace, if there are several.
    pub shard: Option<u16>,
    /// Its vnodes.
    pub vnodes: Range<u16>,
    /// When a replica's copy of a write counts.
    pub fsync: FsyncPolicy,
}

impl GroupSpec {
    /// Its first vnode. All have the same replicas.
    pub fn home(&self) -> VnodeId {
        VnodeId(self.vnodes.start)
    }

    /// Its keyspace and shard, for messages.
    pub fn describe(&self) -> String {
        let shard = self.shard.map_or(String::new(), |index| format!(", shard {index}"));
        format!("keyspace \"{}\"{shard}", self.prefix.escape_ascii())
    }
}

/// The vnodes of each shard in a ring of `vnodes` vnodes.
fn shard_size(vnodes: u16) -> u16 {
    (vnodes / SHARDS_MAX).max(1)
}

/// Plans a ring so that the vnodes of each shard have the same replicas.
pub(super) fn plan_shards(
    members: &[Member],
    vnodes: u16,
    n: usize,
    previous: Option<&Assignment>,
) -> Assignment {
    let size = shard_size(vnodes);
    let firsts = |all: &Assignment| all.lists.iter().step_by(size.into()).cloned().collect();
    let previous = previous.map(|all| Assignment { lists: firsts(all) });
    let lists = plan(members, vnodes / size, n, previous.as_ref()).lists.into_iter();
    Assignment { lists: lists.flat_map(|list| vec![list; size.into()]).collect() }
}

impl Topology {
    /// All groups, those of the default keyspace first.
    pub fn groups(&self) -> Vec<GroupSpec> {
        let keyspaces = self.keyspaces.all().iter();
        let keyspaces = keyspaces.filter(|one| self.keyspaces.primary_of(one).is_none());
        let keyspaces = keyspaces.map(|one| (one.since, &one.prefix[..], one.ring, one.contract));
        let mut groups = Vec::new();
        for (epoch, prefix, ring, contract) in
            [(0, &[][..], None, Some(self.contract))].into_iter().chain(keyspaces)
        {
            let Some(fsync) = contract.and_then(super::Contract::linear_fsync) else { continue };
            let (Range { start, end }, is_sharded) = (self.vnodes_in(ring), self.is_sharded(ring));
            let size = if is_sharded { shard_size(end - start) } else { end - start };
            for (index, first) in (0..).zip((start..end).step_by(size.into())) {
                let (shard, prefix) = (is_sharded.then_some(index), prefix.to_vec());
                let (id, vnodes) = (GroupId::of(epoch, shard), first..first + size);
                groups.push(GroupSpec { id, prefix, shard, vnodes, fsync });
            }
        }
        groups
    }

    /// Whether a ring is at level `linear`.
    pub fn is_linear(&self, ring: Ring) -> bool {
        self.contracts_in(ring).any(|contract| contract.linear_fsync().is_some())
    }

    /// Whether a ring is several groups.
    pub fn is_sharded(&self, ring: Ring) -> bool {
        ring.map(KeyspaceRing::layout).or(self.layout) == Some(Layout::Spread)
            && self.is_linear(ring)
    }

    /// Whether any ring is.
    pub(super) fn has_shards(&self) -> bool {
        self.rings().any(|ring| self.is_sharded(ring))
    }

    /// Turns a first topology into that of a cluster founded with `--level linear --layout spread`.
    #[must_use]
    pub fn with_initial_shards(mut self) -> Topology {
        let plan_region = |members: &[Member], n| plan_shards(members, self.main_vnodes(), n, None);
        let planned = self.regions.plan(0, &self.members, self.contract.n(), plan_region);
        for (placement, list) in self.table.iter_mut().zip(planned.lists) {
            placement.replicas = list;
        }
        self.with_layout(Some(Layout::Spread))
    }

    /// The members that should be the replicas of a group.
    pub fn planned_replicas(&self, group: &GroupSpec) -> BTreeSet<NodeId> {
        let Placement { replicas, pending, .. } = self.placement(group.home());
        let planned = if pending.is_empty() { replicas } else { pending };
        self.quorum_groups(group.home(), planned).into_iter().flatten().collect()
    }

    /// The members outside the regions that may store a group.
    pub fn barred_members(&self, group: &GroupSpec) -> BTreeSet<NodeId> {
        let scope = self.scope_at(group.home());
        let is_barred = |one: &&Member| scope.is_some_and(|scope| !scope.allows(&one.region));
        self.members.iter().filter(is_barred).map(|member| member.node).collect()
    }

    /// How much each replica should lead: 1 in the group's home region, and 2 for the first of
    /// those in a shard's list, which the planner has balanced.
    pub fn leader_ranks(&self, group: &GroupSpec) -> BTreeMap<NodeId, u8> {
        let home = self.scope_at(group.home()).and_then(|scope| scope.home.region());
        let (Placement { replicas, pending, .. }, planned) =
            (self.placement(group.home()), self.planned_replicas(group));
        let is_at_home = |node: &&NodeId| {
            planned.contains(node) && home.is_none_or(|home| self.region_of(**node) == home)
        };
        let list = if pending.is_empty() { replicas } else { pending };
        let rank = |(nth, node): (usize, &NodeId)| {
            (*node, 1 + u8::from(nth == 0 && group.shard.is_some()))
        };
        list.iter().filter(is_at_home).enumerate().map(rank).collect()
    }
}
