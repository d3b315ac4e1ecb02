//! Index ranges of a list or a sorted set, for [range removals](crate::range_removal).

use std::ops::Range;

use crate::element::OwnedName;
use crate::view::ValueKind;

use super::Collection;
use super::cell::{digest_of, score_of};
use super::leaf::{Cell, Leaf, LeafContext};
use super::score_index::compare_members;
use super::update::remove_adjacent_members;

/// A place in the order of a sorted set or, with a score of zero, of a list.
pub(crate) type SortKey = (f64, OwnedName);

/// Members whose leaves are prefetched together.
const BATCH_LEN: usize = 32;

/// If at least one member in so many is removed, most leaves change, and all are swept in order.
const SWEPT_SHARE_MIN: usize = 16;

impl Collection {
    /// The place of the element at an index, which must exist.
    pub(crate) fn sort_key_at(&self, index: usize) -> SortKey {
        if self.kind == ValueKind::Zset && !self.is_large() {
            let (score, name) = self.small_elements().member_of_rank(index);
            return (score, OwnedName::from(name));
        }
        let mut found = None;
        self.for_each_ranked(index..index + 1, |name, cell| {
            let score = if self.kind == ValueKind::Zset { score_of(cell) } else { 0.0 };
            found = Some((score, OwnedName::from(name)));
        });
        found.expect("the index is within the collection")
    }

    /// The number of elements before a place, and at it if `is_inclusive`.
    pub(crate) fn count_up_to(&self, place: &SortKey, is_inclusive: bool) -> usize {
        let is_below = |score: f64, name: &[u8]| {
            let order = compare_members((score, name), (place.0, &place.1));
            order.is_lt() || is_inclusive && order.is_eq()
        };
        match (self.kind, &self.score_index) {
            (_, Some(index)) => index.count_below(is_below),
            (ValueKind::Zset, None) => {
                let (members, bytes) = (self.small_elements().members(), self.small_bytes());
                members.filter(|(score, at)| is_below(*score, &bytes[at.clone()])).count()
            }
            _ => {
                let position = self.find_leaf(&place.1);
                let items = self.chunks.run(position).items(self.leaf_context());
                let below = items.take_while(|(_, item)| is_below(place.0, item.name.bytes()));
                self.chunks.count_before(position) + below.count()
            }
        }
    }

    /// Visits the elements in an index range, in the order of the list or sorted set.
    pub(crate) fn for_each_ranked(
        &self,
        indexes: Range<usize>,
        mut visit: impl FnMut(&[u8], &Cell<'_>),
    ) {
        if self.kind == ValueKind::Zset {
            let (mut names, mut left) =
                (Vec::new(), (indexes.start..indexes.end.min(self.len())).len());
            return self.for_each_member(indexes, |name| {
                names.push(OwnedName::from(name));
                left -= 1;
                if left % BATCH_LEN == 0 {
                    self.prefetch(names.iter().map(|name| &name[..]));
                    for name in names.drain(..) {
                        visit(&name, &self.cell(&name).expect("the score index has only members"));
                    }
                }
            });
        }
        let Some((position, mut skip)) = self.chunks.locate(indexes.start) else { return };
        let (mut left, mut first) = (indexes.len(), position.run());
        for leaves in self.chunks.peek_from(position.chunk()) {
            for leaf in &leaves[std::mem::take(&mut first)..] {
                let items = leaf.items(self.leaf_context()).skip(std::mem::take(&mut skip));
                for (_, item) in items.take(left) {
                    visit(item.name.bytes(), &item.cell);
                    left -= 1;
                }
                if left == 0 {
                    return;
                }
            }
        }
    }

    /// Visits the names of a sorted set's members in an index range.
    fn for_each_member(&self, indexes: Range<usize>, mut visit: impl FnMut(&[u8])) {
        match &self.score_index {
            Some(index) => index.for_each_from(indexes.start, indexes.len(), visit),
            None => {
                let members = self.sorted_members().into_iter().skip(indexes.start);
                members.take(indexes.len()).for_each(|(_, at)| visit(&self.small_bytes()[at]));
            }
        }
    }

    /// Removes the elements in an index range of a list or sorted set, and visits each in any
    /// order.
    pub(crate) fn remove_ranked(
        &mut self,
        indexes: Range<usize>,
        mut visit: impl FnMut(&[u8], &Cell<'_>),
    ) {
        if self.kind != ValueKind::Zset {
            return self.remove_range(indexes.start, indexes.len(), visit);
        }
        let indexes = indexes.start..indexes.end.min(self.len());
        if self.expiring == 0 && indexes.len() > self.len() / SWEPT_SHARE_MIN {
            return self.sweep_members(indexes, &mut visit);
        }
        let mut names: Vec<OwnedName> = Vec::with_capacity(BATCH_LEN);
        for done in (0..indexes.len()).step_by(BATCH_LEN) {
            let batch = indexes.start..indexes.start + BATCH_LEN.min(indexes.len() - done);
            self.for_each_member(batch, |name| names.push(OwnedName::from(name)));
            self.prefetch(names.iter().map(|name| &name[..]));
            remove_adjacent_members(self, indexes.start, &names, &mut visit);
            names.clear();
        }
    }

    /// Removes a range of a sorted set by one pass over its leaves, last to first.
    fn sweep_members(&mut self, indexes: Range<usize>, visit: &mut dyn FnMut(&[u8], &Cell<'_>)) {
        // A range that reaches an end of the set needs no comparison there.
        let bound = |is_needed: bool, index| is_needed.then(|| self.sort_key_at(index));
        let first = bound(indexes.start > 0, indexes.start);
        let last = bound(indexes.end < self.len(), indexes.end - 1);
        if let Some(index) = &mut self.score_index {
            index.remove_range(indexes.start, indexes.len());
        }
        let (mut next, mut kept) = (Some(u64::MAX), Leaf::default());
        while let Some(hash) = next {
            let position = self.chunks.find_hash(hash);
            let leaf = self.chunks.run(position);
            next = self.chunks.previous(position).map(|previous| {
                self.chunks.run(previous).prefetch();
                leaf.lower - 1
            });
            kept.bytes.clear();
            (kept.hlc, kept.lower, kept.count) = (leaf.hlc, leaf.lower, 0);
            for (at, item) in leaf.items(LeafContext { kind: self.kind, actors: &self.actors }) {
                let member = (score_of(&item.cell), item.name.bytes());
                let order = |bound: &SortKey| compare_members(member, (bound.0, &bound.1));
                if first.as_ref().is_some_and(|first| order(first).is_lt())
                    || last.as_ref().is_some_and(|last| order(last).is_gt())
                {
                    kept.append(&leaf.bytes[at..item.end]);
                    continue;
                }
                if let Some(cached) = &mut self.cached_digest {
                    let term = digest_of(cached.hasher, self.kind, member.1, &item.cell);
                    cached.sum = cached.sum.minus(term);
                }
                visit(member.1, &item.cell);
            }
            if kept.count < leaf.count {
                self.account_leaf(position, false);
                self.chunks.replace(position, [kept.shrunk_copy()]);
                self.account_leaf(position, true);
                self.rebalance(position, 0);
            }
        }
    }
}
