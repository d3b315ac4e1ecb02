//! Leaf maintenance: splitting and merging leaves, and ordering by hash or score.

use smallvec::SmallVec;

use crate::view::ValueKind;
use kvorum_base::hash::HashSeed;

use super::Collection;
use super::cell::score_of;
use super::chunk_list::{ChunkList, ChunkPosition};
use super::leaf::{ElementName, Leaf, LeafContext};
use super::score_index::{ScoreIndex, score_sort_key};
use super::split::{halve_by_hash, split_all_by_hash, split_by_hash, split_by_size};

/// A single-leaf collection is split above this size.
pub(super) const ONLY_LEAF_SIZE_MAX: usize = 4_096;

/// In a collection of several leaves, a leaf is split above this size.
pub(super) const LEAF_SIZE_MAX: usize = 448;

/// Target leaf size when many leaves are built at once.
pub(super) const LEAF_SIZE_TARGET: usize = 336;

/// A leaf below this size is merged with its neighbour.
pub(super) const LEAF_SIZE_MIN: usize = 96;

impl Collection {
    /// Splits a leaf that has grown too large, or merges one that has become too small with the
    /// next.
    pub(super) fn rebalance(&mut self, position: ChunkPosition, changed_at: usize) {
        let leaf = self.chunks.run(position);
        let is_only = self.only_leaf().is_some();
        let size_max = if is_only { ONLY_LEAF_SIZE_MAX } else { LEAF_SIZE_MAX };
        if leaf.bytes.len() > size_max && leaf.count > 1 {
            let grew_at_end = changed_at * 8 > leaf.bytes.len() * 7;
            return self.split(position, grew_at_end);
        }
        if is_only || leaf.bytes.len() >= LEAF_SIZE_MIN {
            return;
        }
        if leaf.count == 0 {
            self.account_leaf(position, false);
            self.chunks.replace(position, []);
            self.reset_lower_bound();
            return self.drop_indexes_if_small();
        }
        let Some(next) = self.chunks.next(position) else { return };
        if leaf.bytes.len() + self.chunks.run(next).bytes.len() < LEAF_SIZE_TARGET {
            let both = leaf.merged_with(self.chunks.run(next), self.kind);
            self.account_leaf(position, false);
            self.account_leaf(next, false);
            self.chunks.replace(next, []);
            self.chunks.replace(position, [both]);
            self.account_leaf(position, true);
            self.drop_indexes_if_small();
        }
    }

    /// The first leaf covers all hashes below those of the other leaves.
    fn reset_lower_bound(&mut self) {
        if !self.kind.is_ordered_by_name() {
            self.chunks.update(self.chunks.first(), |leaf| leaf.lower = 0);
        }
    }

    /// A single-leaf collection needs no indexes: it is sorted on demand.
    fn drop_indexes_if_small(&mut self) {
        if self.only_leaf().is_some() {
            self.score_index = None;
            self.owner_index = None;
            self.expiry_index = None;
        }
    }

    /// Adds a leaf to the byte totals, or subtracts it.
    pub(super) fn account_leaf(&mut self, position: ChunkPosition, is_added: bool) {
        let leaf = self.chunks.run(position);
        let (used, capacity) = (leaf.bytes.len(), leaf.bytes.capacity());
        if is_added {
            self.used_bytes += used;
            self.capacity_bytes += capacity;
        } else {
            self.used_bytes -= used;
            self.capacity_bytes -= capacity;
        }
    }

    pub(super) fn split(&mut self, position: ChunkPosition, grew_at_end: bool) {
        let was_small = self.only_leaf().is_some();
        let leaf = self.chunks.run(position);
        let size = leaf.bytes.len();
        let parts: SmallVec<Leaf, 2> = match (self.kind, was_small) {
            // A list that grows at its end leaves full leaves behind.
            (ValueKind::List | ValueKind::Stream, false) if grew_at_end => {
                split_by_size(leaf, self.leaf_context(), LEAF_SIZE_MAX - 1).into()
            }
            (ValueKind::List | ValueKind::Stream, true) => {
                split_by_size(leaf, self.leaf_context(), LEAF_SIZE_TARGET).into()
            }
            (ValueKind::List | ValueKind::Stream, false) => {
                split_by_size(leaf, self.leaf_context(), size / 2).into()
            }
            (_, true) => {
                split_by_hash(leaf, self.leaf_context(), self.seed, LEAF_SIZE_TARGET).into()
            }
            (_, false) => halve_by_hash(leaf, self.leaf_context(), self.seed),
        };
        if was_small {
            self.set_leaves(ChunkList::from_runs(parts));
            self.rebuild_score_index();
            return self.rebuild_expiry_index();
        }
        self.account_leaf(position, false);
        for part in &parts {
            self.used_bytes += part.bytes.len();
            self.capacity_bytes += part.bytes.capacity();
        }
        self.chunks.replace(position, parts);
    }

    /// Rebuilds the score index of a large sorted set.
    pub(super) fn rebuild_score_index(&mut self) {
        if self.kind != ValueKind::Zset || !self.is_large() {
            return;
        }
        let members: Vec<(f64, ElementName<'_>)> =
            self.items().map(|item| (score_of(&item.cell), item.name)).collect();
        // Sort by integer keys first; names are slower and matter only for equal scores.
        let numbers = members.iter().map(|(score, _)| score_sort_key(*score));
        let mut order: Vec<(u64, u32)> = numbers.zip(0..).collect();
        order.sort_unstable();
        let member = |slot: &(u64, u32)| &members[slot.1 as usize];
        for equal in order.chunk_by_mut(|a, b| a.0 == b.0).filter(|equal| equal.len() > 1) {
            equal.sort_unstable_by(|a, b| member(a).1.bytes().cmp(member(b).1.bytes()));
        }
        let members = order.iter().map(member);
        let ranks = ScoreIndex::from_sorted(members.map(|(score, name)| (*score, name.bytes())));
        self.score_index = Some(Box::new(ranks));
    }

    /// Reorders the elements by another hash seed.
    #[inline]
    pub(crate) fn set_seed(&mut self, seed: HashSeed) {
        if self.seed != seed {
            self.reorder(seed);
        }
    }

    #[cold]
    fn reorder(&mut self, seed: HashSeed) {
        self.seed = seed;
        if self.kind.is_ordered_by_name()
            || self.only_leaf().is_some() && self.used_bytes <= ONLY_LEAF_SIZE_MAX
        {
            return;
        }
        let leaves: Vec<Leaf> = self.chunks.iter().cloned().collect();
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        let parts = split_all_by_hash(&leaves, context, seed, LEAF_SIZE_TARGET);
        self.set_leaves(ChunkList::from_runs(parts));
        self.rebuild_score_index();
        self.rebuild_expiry_index();
    }

    /// Replaces all leaves.
    pub(super) fn set_leaves(&mut self, chunks: ChunkList<Leaf>) {
        self.used_bytes = chunks.iter().map(|leaf| leaf.bytes.len()).sum();
        self.capacity_bytes = chunks.iter().map(|leaf| leaf.bytes.capacity()).sum();
        self.chunks = chunks;
        self.rebuild_owner_index();
    }
}
