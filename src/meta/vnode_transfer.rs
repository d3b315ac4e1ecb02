//! Tracks the vnodes that a member must still fetch during a migration, and from which replicas.
//!
//! ```text
//!  placement adds n4 ──► fetch from enough fenced old replicas ──► filled: report to leader
//! ```
//!
//! Enough means at least N−W+1, which intersects every completed write, and at least R, which
//! intersects every value that a read has returned. Such a value may be an undecided write that
//! only N−R+1 replicas have.
//!
//! Invariant: data fetched from a replica before it applied the placement does not count, because
//! that replica may since have accepted writes that only old replicas hold.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::shared_sort::SharedSort;
use kvorum_ring::topology::regions::Fill;
use kvorum_ring::topology::{Epoch, Placement};

use super::document::TopologyDocument;

/// Progress of one incoming vnode.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct FetchProgress {
    /// Epoch of the placement that requested the transfer.
    epoch: Epoch,
    from: BTreeSet<NodeId>,
    /// Groups of old replicas, and how many of each are needed.
    sources: Vec<(Vec<NodeId>, usize)>,
}

impl FetchProgress {
    /// The old replicas not yet fetched from, of the groups that are not complete.
    fn missing(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_fetched = |node: &&NodeId| self.from.contains(node);
        let open = self
            .sources
            .iter()
            .filter(move |(group, needed)| group.iter().filter(is_fetched).count() < *needed);
        open.flat_map(|(group, _)| group).filter(move |node| !is_fetched(node)).copied()
    }
}

/// The groups of old replicas that `fill` is fetched from: its own, or if that has no survivor, the
/// first that has; and those of the regions that lose the vnode.
fn sources_of(
    document: &TopologyDocument,
    vnode: VnodeId,
    fill: &Fill,
) -> Vec<(Vec<NodeId>, usize)> {
    let lost = document.change.as_ref().map(|change| &change.lost);
    let is_alive = |node: &&NodeId| lost.is_none_or(|lost| !lost.contains(node));
    let alive = |part: &Placement| part.replicas.iter().filter(is_alive).count();
    let mut parts = document.topology.split_placement(vnode, document.topology.placement(vnode));
    parts.retain(|part| alive(part) > 0);
    parts.shared_sort_by_key(|part| !part.pending.contains(&fill.node));
    let wanted = parts
        .iter()
        .enumerate()
        .filter(|(at, part)| *at == 0 && fill.is_for_own_group || part.pending.is_empty());
    let source = |(_, part): (usize, &Placement)| {
        (part.replicas.clone(), document.sources(vnode, part.replicas.len()).min(alive(part)))
    };
    wanted.map(source).collect()
}

/// A member's incoming vnode transfers.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(crate) struct VnodeTransfers {
    transfers: BTreeMap<VnodeId, FetchProgress>,
}

impl VnodeTransfers {
    /// Updates the transfers after member `me` has applied `document`.
    pub(crate) fn on_document(&mut self, me: NodeId, document: &TopologyDocument) {
        let mut progress = BTreeMap::new();
        for vnode in (0..document.topology.vnodes()).map(VnodeId) {
            let fills = document.topology.fills(vnode);
            let Some(fill) = fills.iter().find(|fill| fill.node == me) else { continue };
            let epoch = document.topology.placement(vnode).epoch;
            let known = self.transfers.remove(&vnode).filter(|progress| progress.epoch == epoch);
            // A member that is itself an old replica counts its own copy.
            let from = document.topology.replicas(vnode).iter().copied().filter(|node| *node == me);
            let from = known.map_or_else(|| from.collect(), |known| known.from);
            progress.insert(
                vnode,
                FetchProgress { epoch, from, sources: sources_of(document, vnode, fill) },
            );
        }
        self.transfers = progress;
    }

    /// For each incomplete vnode, the old replicas not yet fetched from and the epoch that they
    /// must have applied first.
    pub(crate) fn missing(&self) -> impl Iterator<Item = (VnodeId, NodeId, Epoch)> + '_ {
        self.transfers.iter().flat_map(|(&vnode, progress)| {
            progress.missing().map(move |node| (vnode, node, progress.epoch))
        })
    }

    /// Records that all of `from`'s copy of a vnode was fetched after `from` had applied `epoch`.
    pub(crate) fn on_fetched(&mut self, vnode: VnodeId, from: NodeId, epoch: Epoch) {
        if let Some(progress) =
            self.transfers.get_mut(&vnode).filter(|progress| epoch >= progress.epoch)
        {
            progress.from.insert(from);
        }
    }

    /// The completed transfers, as reported to the leader.
    pub(crate) fn filled(&self) -> BTreeSet<(VnodeId, Epoch)> {
        let complete =
            self.transfers.iter().filter(|(_, progress)| progress.missing().next().is_none());
        complete.map(|(vnode, progress)| (*vnode, progress.epoch)).collect()
    }

    /// Transfers with at least one completed source.
    #[cfg(test)]
    pub(super) fn started(&self) -> impl Iterator<Item = (VnodeId, Epoch)> + '_ {
        let begun = self.transfers.iter().filter(|(_, progress)| !progress.from.is_empty());
        begun.map(|(vnode, progress)| (*vnode, progress.epoch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::change_plan::{TopologyOp, plan};
    use kvorum_ring::contract::Contract;
    use kvorum_ring::member::Member;
    use kvorum_ring::topology::{MigrationStage, Topology};

    /// A read with R=2 may have returned a value that only n2 held, so n1 must fetch it before it
    /// serves reads alone.
    #[test]
    fn remaining_replica_fetches_values_that_reads_returned() {
        let contract = Contract::new(3, 2, 2).unwrap();
        let members = (1..=2).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let topology = Topology::from_members("t", members, 1, contract).unwrap();
        let first = TopologyDocument::initial(topology, contract);
        let change = plan(&first, &[TopologyOp::Remove(NodeId(2))]).unwrap();
        let pending = vec![NodeId(1)];
        let placement = Placement {
            pending,
            stage: MigrationStage::BothReadOld,
            ..first.placements()[0].clone()
        };
        let moves = first.next_version(Some(change), vec![placement]).unwrap();
        let mut filling = VnodeTransfers::default();
        filling.on_document(NodeId(1), &moves);
        let missing: Vec<_> = filling.missing().collect();
        assert_eq!(missing, [(VnodeId(0), NodeId(2), moves.epoch())]);
        assert!(filling.filled().is_empty());
        filling.on_fetched(VnodeId(0), NodeId(2), moves.epoch());
        assert_eq!(filling.filled().len(), 1);
    }
}
