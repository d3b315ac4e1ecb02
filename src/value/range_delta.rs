//! Range deltas for anti-entropy on large collections: an entry's elements in some ranges, for a
//! replica that agrees on all other ranges.
//!
//! Two replicas compare range digests and send each other the ranges that differ, together with
//! their causal context:
//!
//! ```text
//! RangeDelta { entry: Entry { context, meta, string, elements in the ranges },
//!              ranges,
//!              base: the receiver's context at the time of the comparison }
//! ```
//!
//! Invariant: **merging a range delta loses no data.** A context claims that every write it
//! contains and that is not sent has been removed. That holds inside the ranges, which are sent in
//! full. Outside them the replicas were equal when compared, so the receiver knows what the sender
//! knew at that time, and has its live data. Hence three rules:
//!
//! - The context is the sender's from *before* it computed the first range digest, plus only those
//!   later writes that are sent. A later context would claim writes in ranges that were compared
//!   before those writes happened.
//! - `base` is the receiver's context from before it computed its first range digest. A receiver
//!   whose context no longer includes it has lost or dropped state since, and ignores the delta.
//! - Ranges refer to the element order that all replicas share: see `collection/range_scan`.
//!
//! Ranges can therefore be compared one at a time while both sides keep writing. An element removed
//! after its range was compared stays until the next comparison, as if the removal had not arrived
//! yet.
//!
//! On the wire the delta carries ranges. A WAL may be read by a cluster with another secret, and
//! thus another order, so there the ranges are replaced by the names that the receiver had in them.
//!
//! Encoding:
//! ```text
//! base context │ sender's context │ type u8 │ count varint { from u64, upto u64 } …
//!              │ count varint { name, varint-prefixed } … │ live data
//! ```

use std::ops::RangeInclusive;

use smallvec::SmallVec;

use kvorum_base::hash::HashSeed;
use kvorum_base::limits::DELTA_RANGES_MAX;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;

use super::collection::Collection;
use super::collection::cell::register_of;
use super::collection::leaf::Cell;
use super::collection::range_scan::RangeSummary;
use super::digest::TermHasher;
use super::element::{kind_of, tag};
use super::entry::{Entry, merge_cell};
use super::register::{Register, merge_dots};
use super::view::ValueKind;

/// An entry's elements in some ranges, with the causal context needed to merge them.
#[derive(Clone, PartialEq, Debug)]
pub struct RangeDelta {
    base: CausalContext,
    kind: ValueKind,
    ranges: Vec<RangeInclusive<u64>>,
    /// Names of the receiver's elements in the ranges, which the sender may have removed.
    names: Vec<Vec<u8>>,
    entry: Entry,
}

impl RangeDelta {
    /// The greatest timestamp in its context.
    pub fn hlc_max(&self) -> Hlc {
        self.entry.hlc_max()
    }

    /// The byte that encodes a value type.
    pub const fn code_of(kind: ValueKind) -> u8 {
        tag(kind)
    }

    /// Decodes the type byte of a collection.
    pub const fn kind_of(code: u8) -> Option<ValueKind> {
        kind_of(code)
    }

    /// As [`Entry::verify`].
    pub fn verify(&self) -> bool {
        self.entry.verify()
    }

    /// The partial entry that it carries.
    pub const fn entry(&self) -> &Entry {
        &self.entry
    }

    /// The type and the ranges of the elements that it carries.
    pub fn ranges(&self) -> (ValueKind, &[RangeInclusive<u64>]) {
        (self.kind, &self.ranges)
    }

    /// Whether its ranges have been resolved to names.
    pub fn is_resolved(&self) -> bool {
        self.ranges.is_empty()
    }

    /// Resolves the ranges to the names that `entry` has in them. The result is valid for that
    /// entry only. The entry must be ordered by the cluster's seed.
    #[must_use]
    pub fn resolve_ranges(&self, entry: &Entry) -> RangeDelta {
        let mut names = self.names.clone();
        if let Some(collection) = entry.collection(self.kind) {
            names.extend(self.ranges.iter().flat_map(|range| collection.names_in(range)));
            names.sort_unstable();
        }
        RangeDelta { ranges: Vec::new(), names, ..self.clone() }
    }

    /// Whether `entry`, in a vnode with this GC watermark, has all that the delta builds on.
    pub fn has_base_in(&self, entry: &Entry, watermark: &Watermark) -> bool {
        let mut context = entry.context.clone();
        context.set_gc_watermark(watermark);
        context.descends(&self.base)
    }

    pub(super) fn forget_base(&mut self) {
        self.base = CausalContext::new();
    }

    /// Widens the context or weakens the base, for mutation tests.
    #[cfg(test)]
    fn with_contexts(
        mut self,
        known: Option<&CausalContext>,
        base: Option<CausalContext>,
    ) -> RangeDelta {
        if let Some(known) = known {
            self.entry.context.merge(known);
        }
        RangeDelta { base: base.unwrap_or(self.base), ..self }
    }

    /// Appends the delta's bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        self.base.encode(out);
        self.entry.context.encode(out);
        out.put_u8(tag(self.kind));
        out.put_varint(self.ranges.len() as u64);
        for range in &self.ranges {
            out.put_u64(*range.start());
            out.put_u64(*range.end());
        }
        out.put_varint(self.names.len() as u64);
        self.names.iter().for_each(|name| out.put_bytes(name));
        self.entry.encode_store(out);
    }

    /// Decodes a range delta from all of `bytes`; its elements are ordered by `seed`.
    pub fn decode(bytes: &[u8], seed: HashSeed) -> Result<RangeDelta, WireError> {
        let mut cursor = Cursor::new(bytes);
        let base = CausalContext::decode(&mut cursor)?;
        let context = CausalContext::decode(&mut cursor)?;
        let kind = kind_of(cursor.u8()?).ok_or(WireError::Malformed("type"))?;
        let count = cursor.varint()?;
        if count > DELTA_RANGES_MAX as u64 {
            return Err(WireError::Malformed("number of ranges"));
        }
        let mut ranges: Vec<RangeInclusive<u64>> = Vec::new();
        for _ in 0..count {
            let range = cursor.u64()?..=cursor.u64()?;
            if range.is_empty() || ranges.last().is_some_and(|last| last.end() >= range.start()) {
                return Err(WireError::Malformed("ranges"));
            }
            ranges.push(range);
        }
        let mut names = Vec::new();
        for _ in 0..cursor.varint()? {
            names.push(cursor.bytes()?.to_vec());
        }
        let entry = Entry::decode_store(&mut cursor, context, seed)?;
        cursor.end()?;
        if entry.collections.iter().any(|collection| collection.kind() != kind) {
            return Err(WireError::Malformed("type"));
        }
        Ok(RangeDelta { base, kind, ranges, names, entry })
    }
}

/// Visits the dots of a register's values and increments.
fn for_each_dot(register: &Register, mut visit: impl FnMut(Dot)) {
    for value in register.siblings() {
        visit(value.dot);
        value.increments.iter().for_each(|inc| visit(inc.dot()));
    }
}

impl Entry {
    /// The type and length of the key's collection, if it has exactly one and that is large enough
    /// to compare by ranges.
    pub fn only_large_collection(&self) -> Option<(ValueKind, usize)> {
        match &self.collections[..] {
            [collection] if collection.is_large() => Some((collection.kind(), collection.len())),
            _ => None,
        }
    }

    /// The digest of the elements of a type in a range, stopping after about `limit` elements. The
    /// entry must be ordered by `seed`.
    pub fn summarize_range(
        &self,
        (seed, key_hash): (HashSeed, u64),
        kind: ValueKind,
        range: &RangeInclusive<u64>,
        limit: usize,
    ) -> RangeSummary {
        let none = RangeSummary { sum: kvorum_base::hash::Digest::NONE, count: 0, next: None };
        self.collection(kind).map_or(none, |collection| {
            collection.summarize_range(TermHasher { seed, key_hash }, range, limit)
        })
    }

    /// Whether the elements of a type in these ranges have more than about `size` bytes.
    pub fn exceeds_in(&self, kind: ValueKind, ranges: &[RangeInclusive<u64>], size: usize) -> bool {
        self.collection(kind).is_some_and(|all| all.size() > size && all.exceeds_in(ranges, size))
    }

    /// Builds the delta for some ascending ranges. `known` is this entry's context from before its
    /// first range was compared, `base` the receiver's.
    pub fn range_delta(
        &self,
        kind: ValueKind,
        ranges: Vec<RangeInclusive<u64>>,
        known: &CausalContext,
        base: CausalContext,
    ) -> RangeDelta {
        let collection = self.collection(kind).map(|collection| collection.copy_ranges(&ranges));
        let collections: SmallVec<Collection, 1> =
            collection.filter(|collection| !collection.is_empty()).into_iter().collect();
        let mut context = known.clone();
        let mut learn = |dot: Dot| context.insert(dot, 0);
        self.meta.iter().for_each(|meta| learn(meta.dot));
        for_each_dot(&self.string, &mut learn);
        for collection in &collections {
            collection.for_each_cell(|_, cell| match cell {
                Cell::Single { dot, .. } => learn(*dot),
                cell => for_each_dot(&register_of(cell), &mut learn),
            });
        }
        let mut entry = Entry::new();
        (entry.context, entry.meta) = (context, self.meta.clone());
        (entry.string, entry.collections) = (self.string.clone(), collections);
        RangeDelta { base, kind, ranges, names: Vec::new(), entry }
    }

    /// Merges a range delta. Returns false if this entry's context does not include the delta's
    /// base. If the delta has ranges, the entry must be ordered by the cluster's seed.
    pub(crate) fn merge_range_delta(&mut self, delta: &RangeDelta) -> bool {
        if !delta.is_resolved() {
            return self.merge_range_delta(&delta.resolve_ranges(self));
        }
        if !self.context.descends(&delta.base) {
            return false;
        }
        let (our, their) = (self.context.clone(), &delta.entry.context);
        merge_dots(&mut self.meta, &our, &delta.entry.meta, their, |_, _| {});
        self.string.merge(&our, &delta.entry.string, their);
        let theirs = delta.entry.collection(delta.kind);
        if self.collection(delta.kind).is_some() || theirs.is_some() {
            let ours = self.collection_mut(delta.kind);
            for name in &delta.names {
                if theirs.is_none_or(|collection| collection.cell(name).is_none()) {
                    ours.update(name, |current| merge_cell(current, &our, None, their));
                }
            }
            if let Some(theirs) = theirs {
                theirs.for_each_cell(|name, cell| {
                    ours.update(name, |current| merge_cell(current, &our, Some(cell), their));
                });
            }
        }
        self.drop_empty();
        self.context.merge(their);
        true
    }
}

#[cfg(test)]
mod tests;
