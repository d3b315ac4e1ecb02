//! The order of hits, which is the same on every source and in the merge.

use std::cmp::Ordering;

use crate::content::FieldValue;
use crate::vector::distance::compare_distances;

/// What a hit is sorted by.
#[derive(Clone, Copy, Debug)]
pub(crate) enum SortValue<'a> {
    Number(f64),
    Text(&'a [u8]),
    /// It comes last in both directions.
    Missing,
}

/// A hit's place in the order. Ties go by the time of the last write, then by key.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rank<'a> {
    pub(crate) value: SortValue<'a>,
    pub(crate) written_at: u64,
    pub(crate) key: &'a [u8],
}

impl<'a> From<&'a FieldValue> for SortValue<'a> {
    fn from(value: &'a FieldValue) -> SortValue<'a> {
        match value {
            FieldValue::Null => SortValue::Missing,
            FieldValue::Number(number) => SortValue::Number(*number),
            FieldValue::Text(text) => SortValue::Text(text),
        }
    }
}

impl Rank<'_> {
    /// As in Redis, a descending order reverses ties too.
    #[inline]
    pub(crate) fn compare(&self, other: &Rank<'_>, is_descending: bool) -> Ordering {
        let ascending = match (self.value, other.value) {
            (SortValue::Missing, SortValue::Missing) => Ordering::Equal,
            (SortValue::Missing, _) => return Ordering::Greater,
            (_, SortValue::Missing) => return Ordering::Less,
            (SortValue::Number(a), SortValue::Number(b)) => compare_distances(a, b),
            (SortValue::Text(a), SortValue::Text(b)) => a.cmp(b),
            (SortValue::Number(_), SortValue::Text(_)) => Ordering::Less,
            (SortValue::Text(_), SortValue::Number(_)) => Ordering::Greater,
        };
        let ascending = ascending
            .then_with(|| self.written_at.cmp(&other.written_at))
            .then_with(|| self.key.cmp(other.key));
        if is_descending { ascending.reverse() } else { ascending }
    }
}

/// Keeps the first `count` of the items that it is offered, in linear time.
pub(crate) struct TopSelection<T, F> {
    count: usize,
    compare: F,
    items: Vec<T>,
    /// Whether the first `count` items were selected, with the last of them in its place.
    has_threshold: bool,
}

impl<T, F: Fn(&T, &T) -> Ordering> TopSelection<T, F> {
    /// `count` is not 0.
    pub(crate) fn new(count: usize, compare: F) -> TopSelection<T, F> {
        TopSelection { count, compare, items: Vec::new(), has_threshold: false }
    }

    /// Returns whether it has kept the item, at least for now.
    #[inline]
    pub(crate) fn offer(&mut self, item: T) -> bool {
        if self.has_threshold && (self.compare)(&item, &self.items[self.count - 1]).is_gt() {
            return false;
        }
        self.items.push(item);
        if self.items.len() / 4 > self.count {
            self.cut();
        }
        true
    }

    fn cut(&mut self) {
        self.items.select_nth_unstable_by(self.count - 1, &self.compare);
        self.items.truncate(self.count);
        self.has_threshold = true;
    }

    /// The items, in no order.
    pub(crate) fn finish(mut self) -> Vec<T> {
        if self.items.len() > self.count {
            self.cut();
        }
        self.items
    }
}
