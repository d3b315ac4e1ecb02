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
    /// The latest epoch in a peer's handshake.
    peer_epoch: Option<u64>,
}

impl LostMembers {
    /// A peer's handshake has this epoch.
    pub fn on_peer_epoch(&mut self, epoch: u64) {
        self.peer_epoch = self.peer_epoch.max(Some(epoch));
    }

    /// Whether the topology of `epoch` tells who is absent. An empty node begins with the first one,
    /// whose members may have left long ago.
    pub fn is_current(&self, epoch: u64) -> bool {
        self.peer_epoch.is_some_and(|latest| latest <= epoch)
    }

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
