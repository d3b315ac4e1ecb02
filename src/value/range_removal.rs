//! A range removal: one small record that removes any number of adjacent elements of a list, a
//! stream or a sorted set.
//!
//! A fragment would name each removed write. This record names the first and last element of each
//! range, and has a checksum of the removed dots. A replica selects the elements in those ranges
//! that the author knew. If they match the checksum, it removes them, with the same result as
//! merging the fragment. If not, it cannot merge the record.
//!
//! ```text
//! context before the write │ dot │ n varint │ type u8 │ checksum u128
//!     │ { first │ last } …      each: score f64 │ name, varint-prefixed
//! ```

use std::ops::Range;

use smallvec::SmallVec;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::threshold::Threshold;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::wire::{Cursor, StackBuffer, WireError, WireWrite};
use kvorum_causality::context::{CausalContext, decode_n};

use super::collection::Collection;
use super::collection::cell::for_each_cell_dot;
use super::collection::leaf::Cell;
use super::collection::range_removal::SortKey;
use super::element::{OwnedName, kind_of, tag};
use super::entry::Entry;
use super::mutation::{Edit, EditBatch};
use super::record::RANGE_REMOVAL;
use super::register::{decode_dot, encode_dot};
use super::view::ValueKind;

/// Fewer elements are removed by name.
pub const REMOVED_MIN: Threshold = Threshold { product: 32, tests: 4 };

/// So many elements are never removed by name if that can be avoided: the fragment would be huge.
pub const REMOVED_BY_NAME_MAX: usize = 1 << 20;

/// Maximum ranges per record: LTRIM has two.
const RANGES_MAX: usize = 2;

/// A sorted set member that is added again can overtake its removal on the way to a replica, which
/// then needs the whole set. To bound that cost, at least one member in so many must be removed.
const ZSET_SHARE_MIN: usize = 16;

/// A write that removes ranges of a list or a sorted set.
#[derive(Clone, PartialEq, Debug)]
pub struct RangeRemoval {
    /// The author's context before the write.
    pub(super) seen: CausalContext,
    pub(super) dot: Dot,
    n: u32,
    kind: ValueKind,
    checksum: Digest,
    /// First and last element, in ascending order.
    ranges: SmallVec<[SortKey; 2], RANGES_MAX>,
}

/// The checksum of one removed write. It does not depend on the cluster's secret, because a log may
/// be replayed with another.
fn checksum_of(dot: Dot) -> Digest {
    let mut bytes = StackBuffer::new();
    encode_dot(&mut bytes, dot);
    HashSeed(0).digest(bytes.bytes())
}

impl RangeRemoval {
    fn encode(&self, out: &mut impl WireWrite) {
        self.seen.encode(out);
        encode_dot(out, self.dot);
        out.put_varint(u64::from(self.n));
        out.put_u8(tag(self.kind));
        out.put_u128(self.checksum.0);
        for (score, name) in self.ranges.iter().flatten() {
            out.put_u64(score.to_bits());
            out.put_bytes(name);
        }
    }

    /// Decodes a range removal from all of `bytes`.
    pub(super) fn decode(bytes: &[u8]) -> Result<RangeRemoval, WireError> {
        const MALFORMED: WireError = WireError::Malformed("range removal");
        let mut cursor = Cursor::new(bytes);
        let seen = CausalContext::decode(&mut cursor)?;
        let (dot, n) = (decode_dot(&mut cursor)?, decode_n(&mut cursor)?);
        let is_ordered = |kind: &ValueKind| kind.is_ordered_by_name() || *kind == ValueKind::Zset;
        let kind = kind_of(cursor.u8()?).filter(is_ordered).ok_or(MALFORMED)?;
        let (checksum, mut ranges) = (Digest(cursor.u128()?), SmallVec::new());
        while !cursor.is_empty() && ranges.len() < RANGES_MAX {
            let mut place = || {
                let score = Some(f64::from_bits(cursor.u64()?)).filter(|score| !score.is_nan());
                Ok((score.ok_or(MALFORMED)?, OwnedName::from(cursor.bytes()?)))
            };
            ranges.push([place()?, place()?]);
        }
        cursor.end()?;
        if dot.hlc <= seen.hlc_max() {
            return Err(MALFORMED);
        }
        Ok(RangeRemoval { seen, dot, n, kind, checksum, ranges })
    }

    pub(super) fn has_base_in(&self, entry: &Entry) -> bool {
        entry.collection(self.kind).is_some_and(|all| self.select(all).is_some())
    }

    /// The ascending index ranges of the elements of `collection` to remove. `None` if those are
    /// not the ones that the author has removed.
    fn select(&self, collection: &Collection) -> Option<Vec<Range<usize>>> {
        let (mut selected, mut checksum) = (Vec::<Range<usize>>::new(), Digest::NONE);
        let (mut index, mut is_divided) = (0, false);
        for [first, last] in &self.ranges {
            index = index.max(collection.count_up_to(first, false));
            collection.for_each_ranked(index..collection.count_up_to(last, true), |_, cell| {
                let (mut has_seen, mut has_unseen) = (false, false);
                for_each_cell_dot(cell, |dot| match self.seen.contains(dot) {
                    true => (has_seen, checksum) = (true, checksum.plus(checksum_of(dot))),
                    false => has_unseen = true,
                });
                is_divided |= has_seen && has_unseen;
                match selected.last_mut() {
                    _ if has_unseen => {}
                    Some(run) if run.end == index => run.end += 1,
                    _ => selected.push(index..index + 1),
                }
                index += 1;
            });
        }
        (checksum == self.checksum && !is_divided).then_some(selected)
    }
}

/// The ascending index ranges that `edits` remove, if they only remove ranges, from back to front.
fn removed_ranges(edits: &EditBatch<'_>) -> Option<SmallVec<Range<usize>, RANGES_MAX>> {
    let mut ranges = SmallVec::<Range<usize>, RANGES_MAX>::new();
    for edit in edits.iter() {
        let Edit::RemoveRange { index, count: count @ 1.. } = *edit else { return None };
        let is_before = ranges.first().is_none_or(|next| index + count <= next.start);
        if !is_before || ranges.len() == RANGES_MAX {
            return None;
        }
        ranges.insert(0, index..index + count);
    }
    Some(ranges)
}

impl Entry {
    /// Applies `edits` on a replica as the write `dot`, and appends its range removal record to
    /// `out`. Returns `false`, having done nothing, unless they remove ranges of at least
    /// `count_min` elements from a large collection, and leave some.
    ///
    /// # Panics
    /// As [`Entry::apply`].
    pub fn remove_ranges(
        &mut self,
        key: &[u8],
        (edits, count_min): (&EditBatch<'_>, usize),
        (dot, now): (Dot, UnixMs),
        out: &mut impl WireWrite,
    ) -> bool {
        let Some(ranges) = removed_ranges(edits) else { return false };
        let Some((_, collection)) = self.only_visible_collection(now) else { return false };
        let (count, len) = (ranges.iter().map(Range::len).sum::<usize>(), collection.len());
        let is_worthwhile = edits.kind.is_ordered_by_name()
            || count >= (len / ZSET_SHARE_MIN).min(REMOVED_BY_NAME_MAX);
        let is_within = count < len && ranges.iter().all(|range| range.end <= len);
        if count < count_min || !is_worthwhile || !is_within || !self.has_large_collection() {
            return false;
        }
        assert!(dot.hlc > self.context.hlc_max(), "a new dot is above every dot seen on the key");
        let places =
            ranges.iter().map(|it| [it.start, it.end - 1].map(|at| collection.sort_key_at(at)));
        let (places, mut checksum) = (places.collect(), Digest::NONE);
        for range in ranges.into_iter().rev() {
            self.collections[0].remove_ranked(range, |_, cell: &Cell<'_>| {
                for_each_cell_dot(cell, |dot| checksum = checksum.plus(checksum_of(dot)));
            });
        }
        let seen = self.context.clone();
        let (n, _) = self.context.record_next_write(dot);
        out.put_u8(RANGE_REMOVAL);
        out.put_bytes(key);
        RangeRemoval { seen, dot, n, kind: edits.kind, checksum, ranges: places }.encode(out);
        true
    }

    /// Merges a range removal. Does nothing if it is known, or does not match the elements here.
    pub(super) fn merge_range_removal(&mut self, removal: &RangeRemoval) {
        let RangeRemoval { seen, dot, n, kind, .. } = removal;
        let collection = self.collection(*kind).filter(|_| !self.context.contains(*dot));
        let Some(selected) = collection.and_then(|all| removal.select(all)) else { return };
        for indexes in selected.into_iter().rev() {
            self.collection_mut(*kind).remove_ranked(indexes, |_, _| {});
        }
        self.drop_empty();
        self.context.advance(*dot, *n, Some(seen.known_up_to(dot.actor)));
    }
}

#[cfg(test)]
mod tests;
