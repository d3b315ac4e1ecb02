//! Range scans over an element order that is identical on all replicas, for anti-entropy.
//!
//! The order key is the keyed hash of the name, or for a list the high bits of the position. A
//! single-leaf collection is scanned in full.

use std::ops::RangeInclusive;

use crate::digest::TermHasher;
use crate::element::position_in_steps;
use crate::view::ValueKind;
use kvorum_base::hash::Digest;

use super::cell::{cell_to_update, digest_of};
use super::leaf::{Cell, CellUpdate, Leaf, LeafItem};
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

/// The approximate encoded size of an element.
fn size_of_item(item: &LeafItem<'_>) -> usize {
    item.name.bytes().len()
        + match item.cell {
            Cell::Single { value, .. } => value.bytes.len() + size_of::<u64>(),
            Cell::Register(bytes) => bytes.len(),
        }
}

impl Collection {
    /// An element's order key.
    fn order_key(&self, name: &[u8]) -> u64 {
        match self.kind {
            ValueKind::List | ValueKind::Stream => position_in_steps(name),
            _ => self.seed.hash_key(name),
        }
    }

    /// The lowest order key that a leaf may contain.
    fn leaf_lower_bound(&self, leaf: &Leaf) -> u64 {
        match self.kind {
            ValueKind::List | ValueKind::Stream if leaf.count > 0 => {
                position_in_steps(leaf.item(self.leaf_context(), 0).name.bytes())
            }
            ValueKind::List | ValueKind::Stream => 0,
            _ => leaf.lower,
        }
    }

    /// Whether the first element whose order key is at least `from` is in this leaf or a later one.
    fn starts_before(&self, leaf: &Leaf, from: u64) -> bool {
        match self.kind {
            // Several leaves may start with the same key.
            ValueKind::List | ValueKind::Stream => self.leaf_lower_bound(leaf) < from,
            _ => leaf.lower <= from,
        }
    }

    /// Visits the elements in a range, leaf by leaf, without keeping pages in memory. `visit`
    /// returns each one's weight. Stops at a leaf boundary once they weigh `limit`, and returns
    /// where to resume.
    fn visit_range(
        &self,
        range: &RangeInclusive<u64>,
        limit: usize,
        mut visit: impl FnMut(LeafItem<'_>) -> usize,
    ) -> Option<u64> {
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        let (is_small, from) = (self.only_leaf().is_some(), *range.start());
        let chunk = match self.kind {
            ValueKind::List | ValueKind::Stream => {
                self.chunks.chunk_where(|leaf| self.starts_before(leaf, from))
            }
            _ => self.chunks.chunk_of(from),
        };
        let (mut weight, mut last) = (0, None);
        for leaves in self.chunks.peek_from(chunk) {
            let first = leaves.partition_point(|leaf| self.starts_before(leaf, from));
            for leaf in &leaves[first.saturating_sub(1)..] {
                let begin = self.leaf_lower_bound(leaf);
                if !is_small && begin > *range.end() {
                    return None;
                }
                // Never stop between elements with the same order key.
                if !is_small && weight >= limit && last.is_some_and(|last| begin > last) {
                    return Some(begin);
                }
                for (_, item) in leaf.items(context) {
                    let order = self.order_key(item.name.bytes());
                    if range.contains(&order) {
                        last = last.max(Some(order));
                        weight += visit(item);
                    }
                }
            }
        }
        None
    }

    /// Where a range that starts at `from` and has about `size` bytes is followed by the next.
    pub(crate) fn next_range_start(&self, from: u64, size: usize) -> Option<u64> {
        self.visit_range(&(from..=u64::MAX), size, |item| size_of_item(&item))
    }

    /// Whether the elements in these ranges have more than about `size` bytes.
    pub(crate) fn exceeds_in(&self, ranges: &[RangeInclusive<u64>], size: usize) -> bool {
        let mut total = 0;
        ranges.iter().any(|range| {
            self.visit_range(range, size - total, |item| {
                total += size_of_item(&item);
                size_of_item(&item)
            });
            total >= size
        })
    }

    /// A copy, only for encoding, of about `size` bytes of elements from the index `from` on. Order
    /// keys would not do, since all pending deliveries of a group share one.
    pub(crate) fn copy_part(&self, from: usize, size: usize) -> Collection {
        let mut part = Collection::for_appending(self.kind, self.seed, size);
        let ((first, mut skip), mut copied) = (self.chunks.chunk_at(from), 0);
        for leaves in self.chunks.peek_from(first) {
            for leaf in leaves.iter() {
                let skipped = skip.min(leaf.count as usize);
                skip -= skipped;
                for (_, item) in leaf.items(self.leaf_context()).skip(skipped) {
                    part.append(item.name.bytes(), &cell_to_update(&item.cell));
                    copied += size_of_item(&item);
                }
                if copied >= size {
                    return part;
                }
            }
        }
        part
    }

    /// Calls `change` with each element in a range, and returns the updates other than `Keep`.
    pub(crate) fn collect_updates(
        &self,
        range: &RangeInclusive<u64>,
        mut change: impl FnMut(&[u8], &Cell<'_>) -> CellUpdate<'static>,
    ) -> Vec<(Vec<u8>, CellUpdate<'static>)> {
        let mut updates = Vec::new();
        self.visit_range(range, usize::MAX, |item| {
            match change(item.name.bytes(), &item.cell) {
                CellUpdate::Keep => {}
                update => updates.push((item.name.bytes().to_vec(), update)),
            }
            1
        });
        updates
    }

    /// The digest of a range, stopping after about `limit` elements.
    pub(crate) fn summarize_range(
        &self,
        hasher: TermHasher,
        range: &RangeInclusive<u64>,
        limit: usize,
    ) -> RangeSummary {
        let (mut sum, mut count) = (Digest::NONE, 0);
        let next = self.visit_range(range, limit, |item| {
            sum = sum.plus(digest_of(hasher, self.kind, item.name.bytes(), &item.cell));
            count += 1;
            1
        });
        RangeSummary { sum, count, next }
    }

    /// The names in a range.
    pub(crate) fn names_in(&self, range: &RangeInclusive<u64>) -> Vec<Vec<u8>> {
        let mut names = Vec::new();
        self.visit_range(range, usize::MAX, |item| {
            names.push(item.name.bytes().to_vec());
            1
        });
        names
    }

    /// A copy with only the elements in these ranges.
    pub(crate) fn copy_ranges(&self, ranges: &[RangeInclusive<u64>]) -> Collection {
        let mut part = Collection::new(self.kind, self.seed);
        for range in ranges {
            self.visit_range(range, usize::MAX, |item| {
                part.update(item.name.bytes(), |_| cell_to_update(&item.cell));
                1
            });
        }
        part
    }
}
