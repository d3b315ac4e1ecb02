//! Cutting leaves: by size, and by the hash of the name.

use std::ops::Range;

use smallvec::{SmallVec, smallvec};

use crate::base::hash::HashSeed;
use crate::base::time::Hlc;
use crate::value::element::first_step;

use super::cell::dots_of;
use super::leaf::{Item, Leaf, Sight};

/// More steps than a leaf's elements take, on average.
const STEPS_EACH: usize = 16;

/// Leaves that are filled one after the other.
#[derive(Default)]
pub(super) struct Filling {
    full: Vec<Leaf>,
    /// The one that is being filled. Its bytes lie in room that is used again for the next.
    pub(super) leaf: Leaf,
}

impl Filling {
    /// Whether the next element needs a leaf of its own.
    pub(super) fn is_full(&self, size: usize) -> bool {
        self.leaf.count == 0 || self.leaf.bytes.len() >= size
    }

    /// Whether no leaf is full yet, nor begun.
    pub(super) fn is_new(&self) -> bool {
        self.full.is_empty() && self.leaf.count == 0
    }

    /// Goes on with an empty leaf.
    pub(super) fn begin(&mut self, leaf: Leaf) {
        if self.leaf.count > 0 {
            self.full.push(self.leaf.fitted());
        }
        let mut bytes = std::mem::take(&mut self.leaf.bytes);
        bytes.clear();
        self.leaf = Leaf { bytes, ..leaf };
    }

    /// All of them. One at least, and that one alone may be empty.
    pub(super) fn end(mut self) -> Vec<Leaf> {
        if self.leaf.count > 0 || self.full.is_empty() {
            self.full.push(self.leaf.fitted());
        }
        self.full
    }
}

/// The leaf's elements in leaves of about `size` bytes, in order.
pub(super) fn cut(leaf: &Leaf, sight: Sight<'_>, size: usize) -> Vec<Leaf> {
    let (mut parts, mut at) = (Filling::default(), 0);
    while at < leaf.bytes.len() {
        if parts.is_full(size) {
            parts.begin(begun_by(&leaf.item(sight, at)));
        }
        at = parts.leaf.take_one(sight.kind, leaf, at);
    }
    parts.end()
}

/// An empty leaf whose first element this will be.
pub(super) fn begun_by(item: &Item<'_>) -> Leaf {
    let mut hlc = Hlc(0);
    dots_of(&item.cell, |dot| hlc = dot.hlc);
    Leaf::about(hlc, first_step(item.name.bytes()))
}

/// The leaf's elements in leaves of about `size` bytes, by hash; the first one keeps its lower end.
pub(super) fn cut_by_hash(leaf: &Leaf, sight: Sight<'_>, seed: HashSeed, size: usize) -> Vec<Leaf> {
    let mut parts = cut_all_by_hash(std::slice::from_ref(leaf), sight, seed, size);
    parts[0].lower = leaf.lower;
    parts
}

/// The leaf's elements in two leaves of about the same size, by hash. Their bytes are copied as they
/// lie, so both tell dots from what the leaf did. Only the one if all have the same hash.
pub(super) fn halved_by_hash(leaf: &Leaf, sight: Sight<'_>, seed: HashSeed) -> SmallVec<[Leaf; 2]> {
    let mut runs: SmallVec<[(u64, Range<usize>); 32]> = SmallVec::new();
    leaf.names(sight.kind, |name, run| runs.push((seed.key(name), run)));
    let middle = middle_hash(&runs, leaf.bytes.len() / 2);
    let Some(middle) = middle else { return smallvec![leaf.clone()] };
    let half = |is_upper: bool| {
        let is_here = |(hash, _): &&(u64, Range<usize>)| (*hash >= middle) == is_upper;
        let here = || runs.iter().filter(is_here).map(|(_, run)| &leaf.bytes[run.clone()]);
        let lower = if is_upper { middle } else { leaf.lower };
        let mut half = Leaf::roomy(Hlc(leaf.hlc), lower, here().map(<[u8]>::len).sum());
        here().for_each(|bytes| half.append(bytes));
        half
    };
    smallvec![half(false), half(true)]
}

/// The hash that splits runs of bytes so that about `size` bytes are below it, and some above.
fn middle_hash(runs: &[(u64, Range<usize>)], size: usize) -> Option<u64> {
    let mut sizes: SmallVec<[(u64, usize); 32]> =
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

/// The same of several leaves. Those that lie in the order of the seed are only cut.
pub(super) fn cut_all_by_hash(
    leaves: &[Leaf],
    sight: Sight<'_>,
    seed: HashSeed,
    size: usize,
) -> Vec<Leaf> {
    let count = leaves.iter().map(|leaf| leaf.count as usize).sum();
    let mut places: Vec<(u64, u32, u32)> = Vec::with_capacity(count);
    for (nth, leaf) in (0..).zip(leaves) {
        leaf.names(sight.kind, |name, run| places.push((seed.key(name), nth, run.start as u32)));
    }
    sort_nearly_sorted(&mut places);
    let (mut parts, mut last) = (Filling::default(), None);
    for &(hash, nth, at) in &places {
        let (leaf, at) = (&leaves[nth as usize], at as usize);
        // Those of one hash stay together.
        if parts.is_full(size) && last != Some(hash) {
            let lower = if last.is_none() { 0 } else { hash };
            parts.begin(Leaf { lower, ..begun_by(&leaf.item(sight, at)) });
        }
        parts.leaf.take_one(sight.kind, leaf, at);
        last = Some(hash);
    }
    parts.end()
}

/// Sorts what mostly lies a few places from where it belongs, as the elements of leaves do: each goes
/// down to its place. Where that takes too many steps, it is sorted as anything else.
fn sort_nearly_sorted<T: Ord + Copy>(all: &mut [T]) {
    let mut steps = STEPS_EACH * all.len();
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
