//! Members that were removed while they were unreachable (sans-I/O).
//!
//! Such a member counts as a lost disk until its vnodes are restored. If another disk is replaced
//! meanwhile, a write may be on neither, so the [lineage](super::lineage) needs a fork.

use std::collections::BTreeSet;

use kvorum_base::id::NodeId;

/// What one node has seen of such removals.
#[derive(Clone, Debug, Default)]
pub struct LostMembers {
    absent: BTreeSet<NodeId>,
    is_restoring: bool,
}

impl LostMembers {
    /// Records the members, and those of them that are `absent`.
    pub fn on_members(&mut self, members: &BTreeSet<NodeId>, absent: BTreeSet<NodeId>) {
        self.is_restoring |= !self.absent.is_subset(members);
        self.absent = absent;
    }

    /// The lineage has recorded the loss, no vnode is moving, and this node has compared with all
    /// its peers.
    pub fn on_restored(&mut self) {
        self.is_restoring = false;
    }

    /// Whether a removed member counts as a lost disk now.
    pub fn is_disk_lost(&self) -> bool {
        self.is_restoring
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes<const N: usize>(ids: [u16; N]) -> BTreeSet<NodeId> {
        ids.map(NodeId).into()
    }

    #[test]
    fn only_an_absent_member_is_lost_and_only_until_the_others_have_compared() {
        let mut lost = LostMembers::default();
        lost.on_members(&nodes([1, 2, 3, 4]), nodes([1]));
        lost.on_members(&nodes([1, 2, 3]), nodes([1]));
        assert!(!lost.is_disk_lost());
        lost.on_members(&nodes([2, 3]), nodes([]));
        lost.on_members(&nodes([2, 3]), nodes([]));
        assert!(lost.is_disk_lost());
        lost.on_restored();
        lost.on_members(&nodes([2, 3]), nodes([]));
        assert!(!lost.is_disk_lost());
    }
}
