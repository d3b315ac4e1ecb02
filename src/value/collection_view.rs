//! A read-only view of a collection's visible elements: by name, by index and in order.
//!
//! ```text
//! hash, set     any order; insertion order while small
//! sorted set    ordered by score, then name
//! list          ordered by position
//! ```
//!
//! Indexes count visible elements from 0: an expired hash field has none. Elements are copied or
//! sorted only on demand, and expired fields that are still stored slow down only index lookups and
//! counts.

mod member_probe;
mod name_lookup;

use std::borrow::Cow;
use std::cell::OnceCell;
use std::cmp::Ordering;
use std::ops::Range;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::unlikely;

use super::collection::score_index::compare_members;
use super::collection::value_scan::ValueVisitor;
use super::collection::{Collection, SCAN_SHIFT, ScoreOrder};
use super::compressed::PackedBytes;
use super::element::Element;
use super::packed_entry::PackedElements;
use super::view::ValueKind;

/// The visible elements of a collection.
#[derive(Clone, Debug)]
pub struct CollectionView<'a> {
    kind: ValueKind,
    source: ElementSource<'a>,
    /// Elements that have expired by this time are invisible.
    now: UnixMs,
    cache: OnceCell<Box<OrderCache>>,
}

/// What a view computes on first use to find elements by index.
#[derive(Clone, Debug, Default)]
struct OrderCache {
    /// The members of a small sorted set, sorted by score.
    sorted: OnceCell<Vec<(f64, Range<usize>)>>,
    /// The stored indexes of the expired elements.
    expired: OnceCell<Vec<usize>>,
}

/// So many scans of a small collection cost less than decoding it.
const SCANS_MAX: usize = 8;

/// Tag bit of a scan cursor whose lower bits are the upper bits of a hash. Cursors stay below 2^53,
/// because some clients store them as doubles.
const CURSOR_TAG: u64 = 1 << (u64::BITS - SCAN_SHIFT);

/// The hash at which a scan resumes.
const fn cursor_to_hash(cursor: u64) -> u64 {
    match cursor / CURSOR_TAG {
        1 => (cursor % CURSOR_TAG) << SCAN_SHIFT,
        // Cursor from an older node: half the hash. One in 2,048 is mistaken for the new format.
        _ => cursor << 1,
    }
}

/// The cursor of a scan that resumes at `hash`.
const fn hash_to_cursor(hash: u64) -> u64 {
    CURSOR_TAG | hash >> SCAN_SHIFT
}

#[derive(Clone, Debug)]
enum ElementSource<'a> {
    /// In the type's order.
    List(Vec<Element<'a>>),
    Packed(PackedElements<'a>),
    Borrowed(&'a Collection),
    Owned(Box<Collection>),
}

/// A borrowed form of any [`ElementSource`].
enum Elements<'v> {
    Listed(&'v [Element<'v>]),
    Packed(PackedElements<'v>),
    Stored(&'v Collection),
}

/// How a view finds its elements by index.
enum ElementOrder<'v> {
    Listed(&'v [Element<'v>]),
    /// A small sorted set: scores, and the ranges of the names in these bytes.
    Sorted(&'v [(f64, Range<usize>)], &'v [u8]),
    /// A large sorted set.
    Indexed(ScoreOrder<'v>),
    /// Storage order.
    Stored(&'v Collection),
    Packed(PackedElements<'v>),
}

impl PartialEq for CollectionView<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.kind == other.kind && self.len() == other.len() && self.iter().eq(other.iter())
    }
}

impl<'a> CollectionView<'a> {
    const fn new(kind: ValueKind, source: ElementSource<'a>, now: UnixMs) -> CollectionView<'a> {
        CollectionView { kind, source, now, cache: OnceCell::new() }
    }

    /// An empty view of the given type.
    pub const fn empty(kind: ValueKind) -> CollectionView<'a> {
        CollectionView::packed(kind, PackedElements::new(kind, &[], 0))
    }

    pub(super) const fn packed(kind: ValueKind, elements: PackedElements<'a>) -> Self {
        CollectionView::new(kind, ElementSource::Packed(elements), UnixMs(0))
    }

    /// A view of these elements. Those of a sorted set may be in any order.
    pub fn from_elements(kind: ValueKind, mut elements: Vec<Element<'a>>) -> CollectionView<'a> {
        if kind == ValueKind::Zset {
            elements.sort_by(compare_by_score);
        }
        CollectionView::new(kind, ElementSource::List(elements), UnixMs(0))
    }

    /// A view of the elements of `collection` that are visible at `now`.
    pub(super) fn borrowed(collection: &'a Collection, now: UnixMs) -> CollectionView<'a> {
        if unlikely!(collection.has_expired(now)) && !collection.is_large() {
            return CollectionView::from_elements(
                collection.kind(),
                collection.visible_elements(now),
            );
        }
        CollectionView::new(collection.kind(), ElementSource::Borrowed(collection), now)
    }

    /// Like `CollectionView::borrowed`, but takes ownership of the collection.
    pub(super) fn owned(collection: Collection, now: UnixMs) -> CollectionView<'static> {
        if collection.has_expired(now) && !collection.is_large() {
            let elements =
                collection.visible_elements(now).into_iter().map(Element::into_owned).collect();
            return CollectionView::from_elements(collection.kind(), elements);
        }
        CollectionView::new(collection.kind(), ElementSource::Owned(Box::new(collection)), now)
    }

    #[inline]
    fn elements(&self) -> Elements<'_> {
        match &self.source {
            ElementSource::List(elements) => Elements::Listed(elements),
            ElementSource::Packed(elements) => Elements::Packed(*elements),
            ElementSource::Borrowed(collection) => Elements::Stored(collection),
            ElementSource::Owned(collection) => Elements::Stored(collection),
        }
    }

    /// The dot and the value of a decoded document that has no siblings.
    pub(super) fn only_value(&self) -> Option<(Dot, PackedBytes<'a>)> {
        if let ElementSource::Borrowed(all) = self.source { all.only_value() } else { None }
    }

    /// The decoded collection, which a stream always has.
    pub(super) fn collection(&self) -> Option<&Collection> {
        if let Elements::Stored(collection) = self.elements() { Some(collection) } else { None }
    }

    fn cache(&self) -> &OrderCache {
        self.cache.get_or_init(Box::default)
    }

    fn order(&self) -> ElementOrder<'_> {
        let collection = match self.elements() {
            Elements::Stored(collection) => collection,
            Elements::Listed(listed) => return ElementOrder::Listed(listed),
            Elements::Packed(packed) if self.kind == ValueKind::Zset => {
                let sorted = self.cache().sorted.get_or_init(|| packed.sorted_members());
                return ElementOrder::Sorted(sorted, packed.bytes);
            }
            Elements::Packed(packed) => return ElementOrder::Packed(packed),
        };
        match collection.score_index() {
            Some(ranks) => ElementOrder::Indexed(ranks),
            None if self.kind == ValueKind::Zset => {
                let sorted = self.cache().sorted.get_or_init(|| collection.sorted_members());
                ElementOrder::Sorted(sorted, collection.small_bytes())
            }
            None => ElementOrder::Stored(collection),
        }
    }

    /// A copy of a large collection whose elements have no real dots yet. `None` if it is small or
    /// has expired elements.
    pub(super) fn copy_without_dots(&self) -> Option<Collection> {
        let is_whole =
            |collection: &&Collection| collection.is_large() && !collection.has_expired(self.now);
        self.collection().filter(is_whole).map(Collection::copy_without_dots)
    }

    /// Maps the index of a visible element to its index among the stored elements.
    fn stored_index(&self, collection: &Collection, index: usize) -> usize {
        if index == 0 || !collection.has_expired(self.now) {
            return index;
        }
        let expired = self.cache().expired.get_or_init(|| collection.expired_indexes(self.now));
        // The number of visible elements before an expired one is its index minus the expired ones
        // before it.
        let (mut from, mut to) = (0, expired.len());
        while from < to {
            let mid = usize::midpoint(from, to);
            if expired[mid] - mid <= index {
                from = mid + 1;
            } else {
                to = mid;
            }
        }
        index + from
    }

    /// A filter that skips expired elements during iteration.
    fn unexpired_filter(&self) -> impl Fn(&Element<'_>) -> bool + use<> {
        let now = self.now;
        move |element| element.expire_at.is_none_or(|at| at > now)
    }

    /// Approximate bytes of a stored collection; 0 for a view of a list of elements.
    pub fn stored_size(&self) -> usize {
        match self.elements() {
            Elements::Listed(_) => 0,
            Elements::Packed(packed) => packed.bytes.len(),
            Elements::Stored(collection) => collection.size(),
        }
    }

    /// The type.
    pub const fn kind(&self) -> ValueKind {
        self.kind
    }

    /// Number of visible elements.
    #[inline(never)] // One copy for several hot callers.
    pub fn len(&self) -> usize {
        match self.elements() {
            Elements::Listed(listed) => listed.len(),
            Elements::Packed(packed) => packed.len(),
            Elements::Stored(collection) if !collection.has_expired(self.now) => collection.len(),
            Elements::Stored(collection) => collection.len() - collection.expired_len(self.now),
        }
    }

    /// Whether no element is visible. Never true for an existing key.
    pub fn is_empty(&self) -> bool {
        self.collection()
            .map_or_else(|| self.len() == 0, |collection| !collection.is_visible(self.now))
    }

    /// The field or member of that name; not for lists.
    #[inline(never)] // One copy for several hot callers.
    pub fn get(&self, name: &[u8]) -> Option<Element<'_>> {
        match self.elements() {
            Elements::Packed(packed) => packed.get(name),
            Elements::Stored(collection) => {
                collection.element(name).filter(self.unexpired_filter())
            }
            Elements::Listed(listed) => {
                cold_path();
                listed.iter().find(|element| *element.name == *name).cloned()
            }
        }
    }

    /// Whether there is a field or member of that name.
    pub fn contains(&self, name: &[u8]) -> bool {
        match self.elements() {
            Elements::Packed(packed) => packed.contains(name),
            Elements::Stored(collection) => collection.contains(name, self.now),
            Elements::Listed(_) => self.get(name).is_some(),
        }
    }

    /// The score of a member of a sorted set.
    pub fn score(&self, member: &[u8]) -> Option<f64> {
        self.get(member).map(|element| element.score)
    }

    /// The rank of a sorted set member, counted from the lowest score.
    pub fn rank(&self, member: &[u8]) -> Option<usize> {
        let score = self.score(member)?;
        let is_below = |held, name: &[u8]| compare_members((held, name), (score, member)).is_lt();
        Some(match self.collection().and_then(Collection::score_index) {
            Some(ranks) => ranks.rank(score, member),
            None => self.count_members(is_below),
        })
    }

    /// The element at an index.
    pub fn at(&self, index: usize) -> Option<Element<'_>> {
        match self.order() {
            ElementOrder::Listed(all) => all.get(index).cloned(),
            ElementOrder::Packed(packed) => packed.iter_from(index).next(),
            ElementOrder::Sorted(all, bytes) => all.get(index).map(|one| member_of(one, bytes)),
            ElementOrder::Indexed(ranks) => {
                ranks.iter_from(index).next().map(|(score, name)| Element::scored(name, score))
            }
            ElementOrder::Stored(collection) => collection
                .iter_from(self.stored_index(collection, index))
                .find(self.unexpired_filter()),
        }
    }

    /// The value of the list element at an index.
    pub fn value_at(&self, index: usize) -> Option<Cow<'_, [u8]>> {
        match self.elements() {
            Elements::Packed(packed) => packed.value_at(index),
            Elements::Stored(all) if !all.has_expired(self.now) => all.value_at(index),
            _ => {
                cold_path();
                self.at(index).map(|element| element.value)
            }
        }
    }

    /// The elements at these indexes. A small collection is decoded once, not scanned for each.
    pub fn at_each(&self, indexes: Vec<usize>) -> impl Iterator<Item = Element<'_>> {
        let is_scanned = self.kind != ValueKind::Zset
            && indexes.len() > SCANS_MAX
            && !self.collection().is_some_and(Collection::is_large);
        let all: Vec<_> = if is_scanned { self.iter().collect() } else { Vec::new() };
        indexes.into_iter().filter_map(move |at| all.get(at).cloned().or_else(|| self.at(at)))
    }

    /// The part of an index range that has elements.
    fn clamp(&self, indexes: Range<usize>) -> Range<usize> {
        let end = indexes.end.min(self.len());
        indexes.start.min(end)..end
    }

    /// The elements in an index range, in order. Out-of-range indexes are ignored.
    pub fn range(&self, indexes: Range<usize>) -> ElementIter<'_> {
        let indexes = self.clamp(indexes);
        if indexes.is_empty() {
            return ElementIter(Box::new(std::iter::empty()));
        }
        ElementIter(match self.order() {
            ElementOrder::Listed(all) => Box::new(all[indexes].iter().cloned()),
            ElementOrder::Packed(packed) => {
                Box::new(packed.iter_from(indexes.start).take(indexes.len()))
            }
            ElementOrder::Sorted(all, bytes) => {
                Box::new(all[indexes].iter().map(|one| member_of(one, bytes)))
            }
            ElementOrder::Indexed(ranks) => {
                let members = ranks.iter_from(indexes.start).take(indexes.len());
                Box::new(members.map(|(score, name)| Element::scored(name, score)))
            }
            ElementOrder::Stored(collection) => {
                let held = collection.iter_from(self.stored_index(collection, indexes.start));
                Box::new(held.filter(self.unexpired_filter()).take(indexes.len()))
            }
        })
    }

    /// Visits the values of the list elements in an index range, in order. Out-of-range indexes are
    /// ignored.
    pub fn for_each_value(&self, indexes: Range<usize>, mut visit: impl FnMut(&[u8])) {
        self.scan_values(indexes, false, |value| {
            visit(value);
            true
        });
    }

    /// The same in either direction, until `visit` returns `false`.
    #[inline]
    pub fn scan_values(
        &self,
        indexes: Range<usize>,
        is_reversed: bool,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) {
        let Range { start, end } = self.clamp(indexes);
        let mut left = end - start;
        let visit = &mut |value: &[u8]| {
            left -= 1;
            visit(value) && left > 0
        };
        match (self.elements(), is_reversed) {
            _ if start == end => None,
            (Elements::Packed(packed), false) => packed.scan_values(start, visit),
            (Elements::Packed(packed), true) => packed.scan_values_back(end - 1, visit),
            (Elements::Stored(all), _) if !all.has_expired(self.now) => match is_reversed {
                false => all.scan_values(start, visit),
                true => all.scan_values_back(end - 1, visit),
            },
            _ => self.scan_decoded(start..end, is_reversed, visit),
        };
    }

    #[cold]
    fn scan_decoded(
        &self,
        indexes: Range<usize>,
        is_reversed: bool,
        visit: ValueVisitor<'_>,
    ) -> Option<()> {
        let mut all = if is_reversed { self.range_rev(indexes) } else { self.range(indexes) };
        all.try_for_each(|element| visit(&element.value).then_some(()))
    }

    /// Like `CollectionView::range`, in reverse order.
    pub fn range_rev(&self, indexes: Range<usize>) -> ElementIter<'_> {
        let indexes = self.clamp(indexes);
        ElementIter(match self.order() {
            ElementOrder::Listed(all) => Box::new(all[indexes].iter().rev().cloned()),
            ElementOrder::Packed(_) => {
                Box::new(self.range(indexes).collect::<Vec<_>>().into_iter().rev())
            }
            ElementOrder::Sorted(all, bytes) => {
                Box::new(all[indexes].iter().rev().map(|one| member_of(one, bytes)))
            }
            ElementOrder::Indexed(ranks) => {
                let members = ranks.iter_back_from(indexes.end).take(indexes.len());
                Box::new(members.map(|(score, name)| Element::scored(name, score)))
            }
            ElementOrder::Stored(collection) => {
                let held = collection.iter_back_from(self.stored_index(collection, indexes.end));
                Box::new(held.filter(self.unexpired_filter()).take(indexes.len()))
            }
        })
    }

    /// All elements, in order.
    pub fn iter(&self) -> ElementIter<'_> {
        self.range(0..usize::MAX)
    }

    fn partition_point(&self, is_below: impl Fn(f64, &[u8]) -> bool) -> usize {
        match self.order() {
            ElementOrder::Listed(all) => all.partition_point(|one| is_below(one.score, &one.name)),
            ElementOrder::Sorted(all, bytes) => {
                all.partition_point(|(score, name)| is_below(*score, &bytes[name.clone()]))
            }
            ElementOrder::Indexed(ranks) => ranks.count_below(is_below),
            ElementOrder::Stored(_) | ElementOrder::Packed(_) => 0,
        }
    }

    /// The same for a predicate that agrees with the order, so that nothing has to be sorted.
    fn count_members(&self, is_below: impl Fn(f64, &[u8]) -> bool) -> usize {
        let Elements::Packed(packed) = self.elements() else {
            return self.partition_point(is_below);
        };
        let is_below =
            |(score, name): &(f64, Range<usize>)| is_below(*score, &packed.bytes[name.clone()]);
        packed.members().filter(is_below).count()
    }

    /// Number of sorted set members with a score below `score` (or equal, if `inclusive`), which is
    /// the index of the first member beyond it.
    pub fn count_below(&self, score: f64, inclusive: bool) -> usize {
        self.count_members(|held, _| held < score || (inclusive && held == score))
    }

    /// Number of members that sort before `name` (or equal, if `inclusive`), in a sorted set whose
    /// scores are all equal.
    pub fn count_before(&self, name: &[u8], inclusive: bool) -> usize {
        self.partition_point(|_, held| {
            let order = held.cmp(name);
            order == Ordering::Less || (inclusive && order == Ordering::Equal)
        })
    }

    /// One page for the SCAN family: about `count` elements from `cursor` (0 to start),
    /// and the next cursor (0 at the end). A full iteration returns every element that is present
    /// throughout. A small collection is returned in one page.
    pub fn scan(&self, cursor: u64, count: usize) -> (Vec<Element<'_>>, u64) {
        match self.collection() {
            Some(collection) if collection.is_large() && !self.kind.is_ordered_by_name() => {
                let (mut found, next) = collection.scan(cursor_to_hash(cursor), count.max(1));
                found.retain(self.unexpired_filter());
                (found, next.map_or(0, hash_to_cursor))
            }
            _ => (self.iter().collect(), 0),
        }
    }
}

/// A member of [`ElementOrder::Sorted`].
fn member_of<'v>((score, name): &(f64, Range<usize>), bytes: &'v [u8]) -> Element<'v> {
    Element::scored(&bytes[name.clone()], *score)
}

/// An iterator over elements in order.
pub struct ElementIter<'a>(Box<dyn Iterator<Item = Element<'a>> + 'a>);

impl<'a> Iterator for ElementIter<'a> {
    type Item = Element<'a>;

    fn next(&mut self) -> Option<Element<'a>> {
        self.0.next()
    }
}

/// The order of a sorted set.
pub fn compare_by_score(a: &Element<'_>, b: &Element<'_>) -> Ordering {
    compare_members((a.score, &a.name), (b.score, &b.name))
}

#[cfg(test)]
mod tests;
