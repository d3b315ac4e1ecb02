//! Member indexes: small numbers that address all per-member state on this node.
//!
//! ```text
//!   a node starts        n1 n2 n5        indexes 0 1 2, in id order
//!   n3 joins, n2 leaves  n1 -- n5 n3     no other index changes
//!   n7 joins             n1 n7 n5 n3     all state for n2 is gone by then
//! ```
//!
//! Invariant: a member keeps its index for as long as it is a member. Indexes are meaningless to
//! other nodes and after a restart; only node ids are sent and persisted.

use std::sync::atomic::{AtomicU32, Ordering};

use kvorum_base::id::{MemberIndex, NodeId};
use kvorum_ring::topology::MEMBERS_MAX;

use super::member_set::AtomicMemberSet;

/// Marks an index that has never been used.
const EMPTY: u32 = u32::MAX;

/// The mapping between node ids and member indexes.
#[derive(Debug)]
pub(crate) struct MemberIndexTable {
    /// The current or last node of each index.
    nodes: [AtomicU32; MEMBERS_MAX],
    /// The indexes in use.
    in_use: AtomicMemberSet,
}

impl MemberIndexTable {
    /// Assigns indexes in id order.
    pub(crate) fn new(members: impl IntoIterator<Item = NodeId>) -> MemberIndexTable {
        let table = MemberIndexTable {
            nodes: std::array::from_fn(|_| AtomicU32::new(EMPTY)),
            in_use: AtomicMemberSet::default(),
        };
        let mut members: Vec<NodeId> = members.into_iter().collect();
        members.sort_unstable();
        table.update(&members);
        table
    }

    /// Frees the indexes of removed members and assigns one to each new member, preferring one that
    /// was never used. `members` has at most [`MEMBERS_MAX`] elements.
    pub(crate) fn update(&self, members: &[NodeId]) {
        let gone = self.iter().filter(|&index| !members.contains(&self.node(index)));
        gone.for_each(|index| self.in_use.set(index, false));
        for &node in members {
            if self.index_of(node).is_none() {
                self.assign(node);
            }
        }
    }

    fn assign(&self, node: NodeId) {
        let taken = self.in_use.load();
        let free = (0..MEMBERS_MAX as MemberIndex).filter(|&index| !taken.contains(index));
        let is_new =
            |index: &MemberIndex| self.nodes[usize::from(*index)].load(Ordering::Acquire) == EMPTY;
        let index = free.clone().find(is_new).or_else(|| free.clone().next());
        let index = index.expect("member count is at most MEMBERS_MAX");
        self.nodes[usize::from(index)].store(node.0.into(), Ordering::Release);
        self.in_use.set(index, true);
    }

    /// The number of indexes in use.
    pub(crate) fn count(&self) -> usize {
        self.in_use.count()
    }

    /// The indexes in use.
    pub(crate) fn iter(&self) -> impl Iterator<Item = MemberIndex> + Clone + use<> {
        self.in_use.load().iter()
    }

    /// The current or last node with this index.
    pub(crate) fn node(&self, index: MemberIndex) -> NodeId {
        NodeId(self.nodes[usize::from(index)].load(Ordering::Acquire) as u16)
    }

    /// The index of a member.
    pub(crate) fn index_of(&self, node: NodeId) -> Option<MemberIndex> {
        self.iter().find(|&index| self.node(index) == node)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(ids: &[u16]) -> Vec<NodeId> {
        ids.iter().copied().map(NodeId).collect()
    }

    fn assignments(table: &MemberIndexTable) -> Vec<(MemberIndex, u16)> {
        table.iter().map(|index| (index, table.node(index).0)).collect()
    }

    #[test]
    fn indexes_are_stable_across_membership_changes() {
        let table = MemberIndexTable::new(nodes(&[5, 1, 2]));
        assert_eq!(assignments(&table), [(0, 1), (1, 2), (2, 5)]);
        table.update(&nodes(&[1, 3, 5]));
        assert_eq!(assignments(&table), [(0, 1), (2, 5), (3, 3)]);
        assert_eq!((table.index_of(NodeId(2)), table.index_of(NodeId(3))), (None, Some(3)));
        assert_eq!(table.node(1), NodeId(2), "a freed index still maps to its last node");
        assert_eq!(table.count(), 3);
    }

    #[test]
    fn index_is_reused_only_when_no_fresh_one_is_left() {
        let all: Vec<u16> = (1..=MEMBERS_MAX as u16).collect();
        let table = MemberIndexTable::new(nodes(&all));
        let mut next = all.clone();
        next[9] = 7_000;
        table.update(&nodes(&next));
        assert_eq!(table.index_of(NodeId(7_000)), Some(9));
        assert_eq!(table.count(), MEMBERS_MAX);
    }
}
