//! Range scans over an element order that is identical on all replicas, for anti-entropy.
//!
//! The order key is the keyed hash of the name, or for a list the high bits of the position. A
//! single-leaf collection is scanned in full.

use std::ops::RangeInclusive;

use crate::base::hash::Digest;
use crate::value::digest::TermHasher;
use crate::value::element::position_in_steps;
use crate::value::view::ValueKind;

use super::cell::{cell_to_update, digest_of};
use super::chunk_list::ChunkPosition;
use super::leaf::{Leaf, LeafItem};
use super::{Collection, LeafContext};

/// The digest and count of the scanned part of a range.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RangeSummary {
    /// The digest of the elements.
    pub sum: Digest,
    /// The number of elements.
    pub count: usize,
    /// Where to resume, if the scan stopped early.
    pub next: Option<u64>,
}

impl Collection {
    /// An element's order key.
    fn order_key(&self, name: &[u8]) -> u64 {
        match self.kind {
            ValueKind::List => position_in_steps(name),
            _ => self.seed.hash_key(name),
        }
    }

    /// The lowest order key that a leaf may contain.
    fn leaf_lower_bound(&self, leaf: &Leaf) -> u64 {
        match self.kind {
            ValueKind::List if leaf.count > 0 => {
                position_in_steps(leaf.item(self.leaf_context(), 0).name.bytes())
            }
            ValueKind::List => 0,
            _ => leaf.lower,
        }
    }

    /// The leaf with the first element whose order key is at least `from`.
    fn first_leaf_from(&self, from: u64) -> ChunkPosition {
        match self.kind {
            _ if self.only_leaf().is_some() => self.chunks.first(),
            // Several leaves may start with the same key.
            ValueKind::List => self.chunks.find(|leaf| self.leaf_lower_bound(leaf) < from),
            _ => self.chunks.find_hash(from),
        }
    }

    /// Visits the elements in a range, leaf by leaf. Stops at a leaf boundary after `limit`
    /// elements and returns where to resume.
    fn visit_range<'a>(
        &'a self,
        range: &RangeInclusive<u64>,
        limit: usize,
        mut visit: impl FnMut(LeafItem<'a>),
    ) -> Option<u64> {
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        let is_small = self.only_leaf().is_some();
        let (mut next, mut count, mut last) = (Some(self.first_leaf_from(*range.start())), 0, None);
        while let Some(position) = next {
            let leaf = self.chunks.run(position);
            let begin = self.leaf_lower_bound(leaf);
            if !is_small && begin > *range.end() {
                return None;
            }
            // Never stop between elements with the same order key.
            if !is_small && count >= limit && last.is_some_and(|last| begin > last) {
                return Some(begin);
            }
            for (_, item) in leaf.items(context) {
                let order = self.order_key(item.name.bytes());
                if range.contains(&order) {
                    count += 1;
                    last = last.max(Some(order));
                    visit(item);
                }
            }
            next = self.chunks.next(position);
        }
        None
    }

    /// The digest of a range, stopping after about `limit` elements.
    pub(in crate::value) fn summarize_range(
        &self,
        hasher: TermHasher,
        range: &RangeInclusive<u64>,
        limit: usize,
    ) -> RangeSummary {
        let (mut sum, mut count) = (Digest::NONE, 0);
        let next = self.visit_range(range, limit, |item| {
            sum = sum.plus(digest_of(hasher, self.kind, item.name.bytes(), &item.cell));
            count += 1;
        });
        RangeSummary { sum, count, next }
    }

    /// The names in a range.
    pub(in crate::value) fn names_in(&self, range: &RangeInclusive<u64>) -> Vec<Vec<u8>> {
        let mut names = Vec::new();
        self.visit_range(range, usize::MAX, |item| names.push(item.name.bytes().to_vec()));
        names
    }

    /// A copy with only the elements in these ranges.
    pub(in crate::value) fn copy_ranges(&self, ranges: &[RangeInclusive<u64>]) -> Collection {
        let mut part = Collection::new(self.kind, self.seed);
        for range in ranges {
            self.visit_range(range, usize::MAX, |item| {
                part.update(item.name.bytes(), |_| cell_to_update(&item.cell));
            });
        }
        part
    }
}
