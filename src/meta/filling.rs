//! What a member must still take over, and from whom.
//!
//! ```text
//!  row says: n4 shall hold it ──► ask enough old replicas that know the row ──► filled: the leader is told
//! ```
//!
//! Enough are N−W+1, which meet every write that was completed, and R, which meet whatever a read has answered: that may
//! be an undecided write, which no more than N−R+1 have.
//!
//! Invariant: what was taken from a replica before it knew the row does not count, for it may have taken writes
//! since that only old replicas hold.

use std::collections::{BTreeMap, BTreeSet};

use crate::base::id::{NodeId, VnodeId};
use crate::ring::topology::{Epoch, Stage};

use super::document::Document;
use super::steps::must_fill;

/// One vnode that is to be taken over.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
struct Taken {
    /// Of the row that says so.
    epoch: Epoch,
    from: BTreeSet<NodeId>,
    needed: usize,
}

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Filling {
    taken: BTreeMap<VnodeId, Taken>,
}

impl Filling {
    /// The member `me` goes by this document now.
    pub fn on_document(&mut self, me: NodeId, document: &Document) {
        let mut taken = BTreeMap::new();
        for vnode in (0..document.topology.vnodes()).map(VnodeId) {
            let row = document.topology.placement(vnode);
            if row.stage != Stage::BothReadOld || !must_fill(row).any(|node| node == me) {
                continue;
            }
            let known = self.taken.remove(&vnode).filter(|taken| taken.epoch == row.epoch);
            let lost = document.change.as_ref().map(|change| &change.lost);
            let is_there = |node: &&NodeId| lost.is_none_or(|lost| !lost.contains(node));
            let there = row.replicas.iter().filter(is_there).count();
            let needed = document.sources(vnode, row.replicas.len()).min(there);
            // Who is an old replica itself has its own copy.
            let from = row.replicas.iter().copied().filter(|node| *node == me).collect();
            let from = known.map_or(from, |known| known.from);
            taken.insert(vnode, Taken { epoch: row.epoch, from, needed });
        }
        self.taken = taken;
    }

    /// Whom to take a vnode from next, for each that is not complete: the old replicas that have not given theirs,
    /// and the version that they must know before.
    pub fn missing<'a>(
        &'a self,
        document: &'a Document,
    ) -> impl Iterator<Item = (VnodeId, NodeId, Epoch)> + 'a {
        let open = self.taken.iter().filter(|(_, taken)| taken.from.len() < taken.needed);
        open.flat_map(|(&vnode, taken)| {
            let replicas = document.topology.replicas(vnode).iter().copied();
            let left = replicas.filter(|node| !taken.from.contains(node));
            left.map(move |node| (vnode, node, taken.epoch))
        })
    }

    /// Has all that `from` held of a vnode when it went by `epoch` already.
    pub fn on_taken(&mut self, vnode: VnodeId, from: NodeId, epoch: Epoch) {
        if let Some(taken) = self.taken.get_mut(&vnode).filter(|taken| epoch >= taken.epoch) {
            taken.from.insert(from);
        }
    }

    /// What was taken counts no more: this member has lost something.
    pub fn on_lost(&mut self) {
        self.taken.values_mut().for_each(|taken| taken.from.clear());
    }

    /// What is complete, as the leader is told.
    pub fn filled(&self) -> BTreeSet<(VnodeId, Epoch)> {
        let whole = self.taken.iter().filter(|(_, taken)| taken.from.len() >= taken.needed);
        whole.map(|(vnode, taken)| (*vnode, taken.epoch)).collect()
    }

    /// What was taken from one at least.
    #[cfg(test)]
    pub(super) fn begun(&self) -> impl Iterator<Item = (VnodeId, Epoch)> + '_ {
        let begun = self.taken.iter().filter(|(_, taken)| !taken.from.is_empty());
        begun.map(|(vnode, taken)| (*vnode, taken.epoch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::meta::wish::{Wish, plan};
    use crate::ring::contract::Contract;
    use crate::ring::member::Member;
    use crate::ring::topology::{Placement, Topology};

    /// A read of two copies may have answered what n2 alone held. So n1 must have it before it is read alone.
    #[test]
    fn who_is_left_takes_over_what_reads_have_answered() {
        let contract = Contract::new(3, 2, 2).unwrap();
        let members = (1..=2).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let topology = Topology::from_members("t", members, 1, contract).unwrap();
        let first = Document::founding(topology, contract);
        let change = plan(&first, &[Wish::Remove(NodeId(2))]).unwrap();
        let pending = vec![NodeId(1)];
        let row = Placement { pending, stage: Stage::BothReadOld, ..first.rows()[0].clone() };
        let moves = first.after(Some(change), vec![row]).unwrap();
        let mut filling = Filling::default();
        filling.on_document(NodeId(1), &moves);
        let missing: Vec<_> = filling.missing(&moves).collect();
        assert_eq!(missing, [(VnodeId(0), NodeId(2), moves.epoch())]);
        assert!(filling.filled().is_empty());
        filling.on_taken(VnodeId(0), NodeId(2), moves.epoch());
        assert_eq!(filling.filled().len(), 1);
    }
}
