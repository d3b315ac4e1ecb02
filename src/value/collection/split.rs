//! Splitting leaves, by size and by name hash.

use std::ops::Range;

use smallvec::SmallVec;

use crate::element::position_in_steps;
use kvorum_base::hash::HashSeed;
use kvorum_base::time::Hlc;

use super::cell::for_each_cell_dot;
use super::leaf::{Leaf, LeafContext, LeafItem};

/// Insertion sort budget per element; more than the elements of leaves need on average.
const SORT_STEPS_PER_ELEMENT: usize = 16;

/// Fills a sequence of leaves one after the other.
#[derive(Default)]
pub(super) struct LeafBuilder {
    full: Vec<Leaf>,
    /// The leaf being filled. Its buffer is reused for the next one.
    pub(super) leaf: Leaf,
}

impl LeafBuilder {
    /// Whether the next element needs a new leaf.
    pub(super) fn is_full(&self, size: usize) -> bool {
        self.leaf.count == 0 || self.leaf.bytes.len() >= size
    }

    /// Whether no element has been added yet.
    pub(super) fn is_new(&self) -> bool {
        self.full.is_empty() && self.leaf.count == 0
    }

    /// Finishes the current leaf and continues with this empty one.
    pub(super) fn start_leaf(&mut self, leaf: Leaf) {
        if self.leaf.count > 0 {
            self.full.push(self.leaf.shrunk_copy());
        }
        let mut bytes = std::mem::take(&mut self.leaf.bytes);
        bytes.clear();
        self.leaf = Leaf { bytes, ..leaf };
    }

    /// Returns all leaves. There is at least one, and it can be empty only if it is the only one.
    pub(super) fn finish(mut self) -> Vec<Leaf> {
        if self.leaf.count > 0 || self.full.is_empty() {
            self.full.push(self.leaf.shrunk_copy());
        }
        self.full
    }
}

/// Splits a leaf into leaves of about `size` bytes, keeping the order.
pub(super) fn split_by_size(leaf: &Leaf, context: LeafContext<'_>, size: usize) -> Vec<Leaf> {
    let (mut parts, mut at) = (LeafBuilder::default(), 0);
    while at < leaf.bytes.len() {
        if parts.is_full(size) {
            parts.start_leaf(empty_leaf_for(&leaf.item(context, at)));
        }
        at = parts.leaf.append_from(context.kind, leaf, at);
    }
    parts.finish()
}

/// An empty leaf whose origin suits `item` as its first element.
pub(super) fn empty_leaf_for(item: &LeafItem<'_>) -> Leaf {
    let mut hlc = Hlc(0);
    for_each_cell_dot(&item.cell, |dot| hlc = dot.hlc);
    Leaf::with_origin(hlc, position_in_steps(item.name.bytes()))
}

/// Splits a leaf by hash into leaves of about `size` bytes. The first keeps the original lower
/// bound.
pub(super) fn split_by_hash(
    leaf: &Leaf,
    context: LeafContext<'_>,
    seed: HashSeed,
    size: usize,
) -> Vec<Leaf> {
    let mut parts = split_all_by_hash(std::slice::from_ref(leaf), context, seed, size);
    parts[0].lower = leaf.lower;
    parts
}

/// Splits a leaf by hash into two of about equal size. Element bytes are copied verbatim, so both
/// keep the original timestamp origin. Returns one leaf if all elements have the same hash.
pub(super) fn halve_by_hash(
    leaf: &Leaf,
    context: LeafContext<'_>,
    seed: HashSeed,
) -> SmallVec<Leaf, 2> {
    let mut runs: SmallVec<(u64, Range<usize>), 32> = SmallVec::new();
    leaf.for_each_name(context.kind, |name, run| runs.push((seed.hash_key(name), run)));
    let middle = middle_hash(&runs, leaf.bytes.len() / 2);
    let Some(middle) = middle else { return SmallVec::inline([leaf.clone()]) };
    let half = |is_upper: bool| {
        let is_here = |(hash, _): &&(u64, Range<usize>)| (*hash >= middle) == is_upper;
        let here = || runs.iter().filter(is_here).map(|(_, run)| &leaf.bytes[run.clone()]);
        let lower = if is_upper { middle } else { leaf.lower };
        let mut half = Leaf::with_capacity(Hlc(leaf.hlc), lower, here().map(<[u8]>::len).sum());
        here().for_each(|bytes| half.append(bytes));
        half
    };
    SmallVec::inline([half(false), half(true)])
}

/// The hash that divides byte runs so that about `size` bytes are below it and some are above.
fn middle_hash(runs: &[(u64, Range<usize>)], size: usize) -> Option<u64> {
    let mut sizes: SmallVec<(u64, usize), 32> =
        runs.iter().map(|(hash, run)| (*hash, run.len())).collect();
    sizes.sort_unstable_by_key(|(hash, _)| *hash);
    let (mut below, mut middle) = (0, None);
    for pair in sizes.windows(2) {
        below += pair[0].1;
        if pair[0].0 != pair[1].0 {
            middle = Some(pair[1].0);
            if below >= size {
                break;
            }
        }
    }
    middle
}

/// Like `split_by_hash`, for several leaves. Leaves that are already in the seed's order need
/// little sorting.
pub(super) fn split_all_by_hash(
    leaves: &[Leaf],
    context: LeafContext<'_>,
    seed: HashSeed,
    size: usize,
) -> Vec<Leaf> {
    let count = leaves.iter().map(|leaf| leaf.count as usize).sum();
    let mut placements: Vec<(u64, u32, u32)> = Vec::with_capacity(count);
    for (nth, leaf) in (0..).zip(leaves) {
        leaf.for_each_name(context.kind, |name, run| {
            placements.push((seed.hash_key(name), nth, run.start as u32))
        });
    }
    sort_nearly_sorted(&mut placements);
    let (mut parts, mut last) = (LeafBuilder::default(), None);
    for &(hash, nth, at) in &placements {
        let (leaf, at) = (&leaves[nth as usize], at as usize);
        // Elements with the same hash stay in one leaf.
        if parts.is_full(size) && last != Some(hash) {
            let lower = if last.is_none() { 0 } else { hash };
            parts.start_leaf(Leaf { lower, ..empty_leaf_for(&leaf.item(context, at)) });
        }
        parts.leaf.append_from(context.kind, leaf, at);
        last = Some(hash);
    }
    parts.finish()
}

/// Insertion sort for nearly sorted input, such as the elements of leaves. Falls back to a general
/// sort if it takes too many steps.
fn sort_nearly_sorted<T: Ord + Copy>(all: &mut [T]) {
    let mut steps = SORT_STEPS_PER_ELEMENT * all.len();
    for at in 1..all.len() {
        let (one, mut to) = (all[at], at);
        while to > 0 && all[to - 1] > one {
            all[to] = all[to - 1];
            to -= 1;
        }
        all[to] = one;
        match steps.checked_sub(at - to) {
            Some(left) => steps = left,
            None => return all.sort_unstable(),
        }
    }
}
