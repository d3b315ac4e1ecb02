//! The layout of the main ring: what the topology records, and which nodes hold the ring while it
//! is `together`.
//!
//! The main ring is *aligned* when all its placements have the same lists in the same order and are
//! at the same stage. It then acts as a single vnode: one node coordinates it, and the quorums of
//! any placement hold for all. Nodes of older releases pick the same coordinator, because they use
//! the first replica of each placement.

use std::cmp::Reverse;

use crate::layout::Layout;
use crate::member::Member;
use crate::planner::{Assignment, plan};
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::shared_sort::SharedSort;

use super::{Placement, Topology};

/// Whether two lists name the same members.
pub fn is_same_set(one: &[NodeId], other: &[NodeId]) -> bool {
    one.len() == other.len() && one.iter().all(|node| other.contains(node))
}

/// Sorts `list` into the order in which its nodes coordinate: by weight, then by id.
pub fn sort_by_priority(list: &mut [NodeId], members: &[Member]) {
    let weight = |node| members.iter().find(|one| one.node == node).map_or(0, |one| one.weight);
    list.shared_sort_by_key(|&node| (Reverse(weight(node)), node));
}

/// Plans a ring whose `vnodes` vnodes all have the same `n` replicas. As many nodes of `previous`
/// stay as weights and zones allow.
pub(super) fn plan_together(
    members: &[Member],
    vnodes: u16,
    n: usize,
    previous: &[NodeId],
) -> Assignment {
    let previous = Assignment { lists: vec![previous.to_vec()] };
    let mut list = plan(members, 1, n, Some(&previous)).lists.swap_remove(0);
    sort_by_priority(&mut list, members);
    Assignment { lists: vec![list; vnodes.into()] }
}

impl Topology {
    /// The layout that the cluster has recorded. It overrides every node's `--layout`. `None`: the
    /// flags and the number of members decide.
    pub fn layout(&self) -> Option<Layout> {
        self.layout
    }

    /// The same version with another recorded layout. No placement changes.
    #[must_use]
    pub fn with_layout(self, layout: Option<Layout>) -> Topology {
        Topology { layout, ..self }
    }

    /// The replica that coordinates before all others while the ring is `together`.
    pub fn preferred_coordinator(&self) -> Option<NodeId> {
        self.preferred
    }

    /// The same version with another such replica, or with none. No placement changes.
    #[must_use]
    pub fn with_preferred_coordinator(self, preferred: Option<NodeId>) -> Topology {
        Topology { preferred, ..self }
    }

    /// Turns a first topology into that of a cluster founded with `--layout together`. With up to
    /// N nodes nothing needs recording, and the topology stays readable by earlier releases.
    #[must_use]
    pub fn with_initial_together(mut self) -> Topology {
        if !self.common_order().is_empty() {
            return self;
        }
        let planned = self.regions.plan(0, &self.members, self.contract.n(), |members, n| {
            let mut heaviest = self.members_by_weight();
            heaviest.retain(|node| members.iter().any(|member| member.node == *node));
            heaviest.truncate(n);
            plan_together(members, self.main_vnodes(), n, &heaviest)
        });
        self.table
            .iter_mut()
            .zip(planned.lists)
            .for_each(|(placement, list)| placement.replicas = list);
        self.with_layout(Some(Layout::Together))
    }

    /// The placement that all vnodes of the main ring share, if the ring is aligned.
    pub fn aligned_placement(&self) -> Option<&Placement> {
        self.common_placement(|one, other| one == other)
    }

    /// The same version with the main ring aligned, if its placements differ only in order. Their
    /// epochs stay: epochs fence replica sets, and no set changes.
    #[must_use]
    pub fn aligned(mut self) -> Topology {
        if self.common_placement(is_same_set).is_some() {
            let main = usize::from(self.main_vnodes());
            for placement in &mut self.table[..main] {
                sort_by_priority(&mut placement.replicas, &self.members);
                sort_by_priority(&mut placement.pending, &self.members);
            }
        }
        self
    }

    fn common_placement(
        &self,
        is_same: impl Fn(&[NodeId], &[NodeId]) -> bool,
    ) -> Option<&Placement> {
        let first = self.placement(VnodeId(0));
        let is_like_first = |placement: &Placement| {
            placement.stage == first.stage
                && is_same(&placement.replicas, &first.replicas)
                && is_same(&placement.pending, &first.pending)
        };
        self.main_placements().iter().all(is_like_first).then_some(first)
    }
}
