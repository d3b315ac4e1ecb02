//! Records: one change of one key, in the encoding shared by the WAL and replication.
//!
//! ```text
//! ┌────────┬──────────────┬──────────────────────────────────────────────────────────────┐
//! │ tag u8 │ key, varint- │ body                                                         │
//! │        │ prefixed     │                                                              │
//! ├────────┼──────────────┼──────────────────────────────────────────────────────────────┤
//! │ 1 +f   │ …            │ plain     hlc u64 · actor u32 · n varint · [expire_at varint]│
//! │        │              │           · [raw_len varint] · value, varint-prefixed        │
//! │ 2      │ …            │ full state     an entry                                      │
//! │ 3      │ …            │ delta          a fragment                                    │
//! │ 4      │ …            │ compact delta  a fragment of one element                     │
//! │ 5      │ …            │ range delta    ranges of a large collection                  │
//! │ 6      │ first key    │ transaction    its records, each varint-prefixed             │
//! │ 7      │ …            │ state part     a part of a very large entry                  │
//! │ 8      │ …            │ string patch   changed bytes of a long string                │
//! │ 9      │ …            │ range removal  ranges of a list or a sorted set              │
//! │ 10     │ …            │ document patch splices of a long document                    │
//! └────────┴──────────────┴──────────────────────────────────────────────────────────────┘
//!   f, plain only:  16 it expires · 32 the value is one LZ4 block
//! ```
//!
//! For the bodies, see `Entry`, `Fragment`, `CompactDelta`, `RangeDelta`, `StatePart`,
//! `StringPatch`, `RangeRemoval` and `DocumentPatch`. The last three are *dependent*: they can only
//! be merged into an entry that has the data which they change.
//!
//! Integers are little-endian. A record fills its frame: trailing bytes are rejected. The frame
//! provides length and checksum. Transaction records appear only on the wire; in the WAL a
//! transaction is several frames. An entry that has a plain form may still arrive as a full state.

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::Actor;
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, StackBuffer, WireError, WireWrite};
use kvorum_causality::context::{CountedDot, decode_n};
use kvorum_causality::summary::EntrySummary;

#[cfg(any(test, feature = "simulation"))]
use super::apply::Delta;
use super::compact_delta::CompactDelta;
use super::compressed::PackedBytes;
use super::document_patch::DocumentPatch;
use super::entry::Entry;
use super::fragment::Fragment;
use super::plain_string::PlainString;
use super::range_delta::RangeDelta;
use super::range_removal::RangeRemoval;
use super::register::{decode_dot, decode_packed, encode_dot};
use super::string_patch::StringPatch;

const PLAIN: u8 = 1;
pub(super) const FULL_STATE: u8 = 2;
pub(super) const DELTA: u8 = 3;
pub(super) const COMPACT_DELTA: u8 = 4;
const RANGE_DELTA: u8 = 5;
const TXN: u8 = 6;
pub(super) const STATE_PART: u8 = 7;
pub(super) const STRING_PATCH: u8 = 8;
pub(super) const RANGE_REMOVAL: u8 = 9;
pub(super) const DOCUMENT_PATCH: u8 = 10;
const EXPIRES: u8 = 16;
const LZ4: u8 = 32;

/// Records above this size in bytes count as large.
pub const LARGE_RECORD_SIZE: usize = 64 << 10;

/// One change of one key.
#[derive(Clone, PartialEq, Debug)]
pub enum Record<'a> {
    /// The key's state as a plain string, borrowed from the encoded bytes.
    Plain(PlainString<'a>),
    /// The key's full state.
    FullState(Entry),
    /// What one write changed.
    Delta(Fragment),
    /// The same for a write of one element.
    Compact(CompactDelta<'a>),
    /// Some ranges of a large collection.
    RangeDelta(Box<RangeDelta>),
    /// A write to some bytes of a long string.
    Patch(StringPatch<'a>),
    /// A write that removes ranges of a list or a sorted set.
    RangeRemoval(RangeRemoval),
    /// A write to some bytes of a long document.
    DocumentPatch(DocumentPatch),
}

impl Record<'_> {
    /// A place to [decode into](decode_into).
    pub const UNSET: Record<'static> = Record::Plain(PlainString {
        dot: Dot::new(Hlc::ZERO, Actor(0)),
        n: 0,
        expire_at: None,
        value: PackedBytes::raw(&[]),
    });

    /// Validates untrusted input: every LZ4 block must decompress to its declared length.
    pub fn verify(&self) -> bool {
        match self {
            Record::Plain(plain) => plain.value.is_valid(),
            Record::FullState(entry) => entry.verify(),
            Record::Delta(fragment) => fragment.verify(),
            Record::Compact(delta) => delta.value.is_none_or(|(value, _)| value.is_valid()),
            Record::RangeDelta(part) => part.verify(),
            Record::Patch(_) | Record::RangeRemoval(_) | Record::DocumentPatch(_) => true,
        }
    }

    /// Whether the record carries a key's full state.
    pub const fn is_state(&self) -> bool {
        matches!(self, Record::Plain(_) | Record::FullState(_))
    }

    /// The write of a fragment.
    pub const fn delta_dot(&self) -> Option<Dot> {
        match self {
            Record::Delta(fragment) => Some(fragment.dot()),
            Record::Compact(delta) => Some(delta.dot),
            _ => None,
        }
    }

    /// The first dot of a fragment's write, if its author's previous write is known.
    pub fn first_delta_dot(&self) -> Option<Dot> {
        let Record::Delta(fragment) = self else { return self.delta_dot() };
        let prev = Dot::new(fragment.prev()?, fragment.dot().actor);
        let mut dots = fragment.entry().context().cloud().iter().map(|mark| mark.dot);
        dots.find(|dot| dot.actor == prev.actor && *dot > prev)
    }

    /// The version vector of a tombstone without single dots.
    #[inline]
    pub fn tombstone_vector(&self) -> Option<&[CountedDot]> {
        let Record::FullState(state) = self else { return None };
        (!state.is_live() && state.context.cloud().is_empty()).then(|| state.context.vector())
    }

    /// The same record, with a compact delta as a fragment.
    #[cfg(any(test, feature = "simulation"))]
    pub(crate) fn expanded(self) -> Self {
        if let Record::Compact(delta) = &self { Record::Delta(delta.to_fragment()) } else { self }
    }

    /// Whether this is a dependent record that `entry` lacks, although it has been merged.
    pub fn is_missing_from(&self, entry: &Entry) -> bool {
        match self {
            Record::Patch(patch) => !entry.context().contains(patch.dot),
            Record::RangeRemoval(removal) => !entry.context().contains(removal.dot),
            Record::DocumentPatch(patch) => !entry.context().contains(patch.dot),
            _ => false,
        }
    }

    /// Whether this is a dependent record that cannot be merged into `entry`.
    pub fn lacks_base_in(&self, entry: &Entry) -> bool {
        self.is_missing_from(entry)
            && match self {
                Record::Patch(patch) => !patch.has_base_in(entry),
                Record::RangeRemoval(removal) => !removal.has_base_in(entry),
                Record::DocumentPatch(patch) => !patch.has_base_in(entry),
                _ => false,
            }
    }

    /// Precomputes the element digest of a large state, so that it need not be computed while
    /// merging under a lock.
    pub fn cache_digest(&mut self, seed: HashSeed, key_hash: u64) {
        if let Record::FullState(entry) = self
            && entry.is_large()
        {
            entry.cache_digest(seed, key_hash);
        }
    }

    /// The greatest timestamp it references.
    pub fn hlc_max(&self) -> Hlc {
        match self {
            Record::Plain(plain) => plain.hlc_max(),
            Record::FullState(entry) => entry.hlc_max(),
            Record::Delta(fragment) => fragment.hlc_max(),
            Record::Compact(delta) => delta.dot.hlc,
            Record::RangeDelta(part) => part.hlc_max(),
            Record::Patch(patch) => patch.context.hlc_max(),
            Record::RangeRemoval(removal) => removal.dot.hlc,
            Record::DocumentPatch(patch) => patch.dot.hlc,
        }
    }

    /// The digest of the state it carries; `Digest::NONE` for a delta.
    pub fn state_digest(&self, seed: HashSeed, key_hash: u64) -> Digest {
        match self {
            Record::Plain(plain) => plain.state_digest(seed, key_hash),
            Record::FullState(entry) => entry.state_digest(seed, key_hash),
            _ => Digest::NONE,
        }
    }

    /// The summary of a replica that stores exactly this record.
    pub fn summary(&self, seed: HashSeed, key_hash: u64) -> EntrySummary {
        let context = match self {
            Record::Plain(plain) => Entry::from_plain(plain).context().clone(),
            Record::FullState(entry) => entry.context().clone(),
            _ => return EntrySummary::absent(),
        };
        EntrySummary { digest: self.state_digest(seed, key_hash), context, oldest_version: None }
    }

    /// For a range delta, the record and its encoding with the ranges resolved against `entry`: see
    /// [`RangeDelta::resolve_ranges`]. `None` for other records.
    pub fn resolve_ranges(&self, key: &[u8], entry: &Entry) -> Option<(Record<'static>, Vec<u8>)> {
        let Record::RangeDelta(part) = self else { return None };
        let (part, mut bytes) = (part.resolve_ranges(entry), Vec::new());
        encode_range_delta(&mut bytes, key, &part);
        Some((Record::RangeDelta(Box::new(part)), bytes))
    }

    /// Makes a record from a complete log merge as it did when it was logged. A range delta's base
    /// was checked then. Now that check could fail, because the log does not show which gaps of a
    /// context the GC watermark had closed.
    pub fn assume_base(&mut self) {
        if let Record::RangeDelta(part) = self {
            part.forget_base();
        }
    }

    /// Merges the record into `entry`. Returns true only if the record equals the resulting state;
    /// false does not prove that they differ.
    pub fn merge_into(&self, entry: &mut Entry) -> bool {
        match self {
            Record::Plain(plain) => entry.merge(&Entry::from_plain(plain)),
            Record::FullState(whole) => {
                let is_replaced = entry.try_replace_with(whole);
                if !is_replaced {
                    entry.merge_elementwise(whole);
                }
                return !entry.prune_losers() && is_replaced && entry.context() == whole.context();
            }
            Record::Delta(fragment) => merge_fragment(entry, fragment),
            Record::Compact(delta) if delta.replace_element(entry) => {}
            Record::Compact(delta) => merge_fragment(entry, &delta.to_fragment()),
            // If the delta cannot be merged, the next exchange finds what is missing.
            Record::RangeDelta(part) => {
                if entry.merge_range_delta(part) {
                    entry.prune_losers_among(part.entry());
                }
            }
            Record::Patch(patch) => entry.merge_patch(patch),
            Record::RangeRemoval(removal) => entry.merge_range_removal(removal),
            Record::DocumentPatch(patch) => entry.merge_document_patch(patch),
        }
        false
    }
}

fn merge_fragment(entry: &mut Entry, fragment: &Fragment) {
    if entry.merge_delta(fragment) {
        entry.prune_losers_among(fragment.entry());
    }
}

/// Appends the record of a plain string.
pub fn encode_plain(out: &mut impl WireWrite, key: &[u8], plain: &PlainString<'_>) {
    let expires = if plain.expire_at.is_some() { EXPIRES } else { 0 };
    let packed = if plain.value.lz4 { LZ4 } else { 0 };
    out.put_u8(PLAIN | expires | packed);
    out.put_bytes(key);
    encode_dot(out, plain.dot);
    out.put_varint(u64::from(plain.n));
    if let Some(at) = plain.expire_at {
        out.put_varint(at.0);
    }
    if plain.value.lz4 {
        out.put_varint(u64::from(plain.value.raw_len));
    }
    out.put_bytes(plain.value.bytes);
}

/// Appends the record of a full entry, as a plain string if possible.
pub fn encode_full_state(out: &mut impl WireWrite, key: &[u8], entry: &Entry) {
    if let Some(plain) = entry.as_plain() {
        return encode_plain(out, key, &plain);
    }
    encode_entry(out, key, entry);
}

/// Appends the record of a full entry, never as a plain string.
pub fn encode_entry(out: &mut impl WireWrite, key: &[u8], entry: &Entry) {
    out.put_u8(FULL_STATE);
    out.put_bytes(key);
    entry.encode(out);
}

/// Appends the record of a full entry that is already encoded.
pub fn encode_entry_bytes(out: &mut impl WireWrite, key: &[u8], entry: &[u8]) {
    out.put_u8(FULL_STATE);
    out.put_bytes(key);
    out.put(entry);
}

/// Size of a plain string's record, given `key_len` and the stored value length `len`. The value
/// need not be in memory.
#[inline]
pub fn plain_size(key_len: usize, plain: &PlainString<'_>, len: usize) -> usize {
    let key = varint_size(key_len as u64) + key_len;
    let expiry = plain.expire_at.map_or(0, |at| varint_size(at.0));
    let packed = if plain.value.lz4 { varint_size(u64::from(plain.value.raw_len)) } else { 0 };
    let value = varint_size(len as u64) + len;
    1 + key + 12 + varint_size(u64::from(plain.n)) + expiry + packed + value
}

/// Size of the record of an entry whose encoding has `entry_len` bytes.
pub const fn encoded_size(key_len: usize, entry_len: usize) -> usize {
    1 + varint_size(key_len as u64) + key_len + entry_len
}

const fn varint_size(value: u64) -> usize {
    (70 - (value | 1).leading_zeros() as usize) / 7
}

/// Appends the record of a fragment.
pub fn encode_delta(out: &mut impl WireWrite, key: &[u8], fragment: &Fragment) {
    out.put_u8(DELTA);
    out.put_bytes(key);
    fragment.encode(out);
}

/// Appends the record of a range delta.
pub fn encode_range_delta(out: &mut impl WireWrite, key: &[u8], part: &RangeDelta) {
    out.put_u8(RANGE_DELTA);
    out.put_bytes(key);
    part.encode(out);
}

/// Appends the record that replicates a write to `entry`.
#[cfg(any(test, feature = "simulation"))]
pub fn encode_write(out: &mut impl WireWrite, key: &[u8], delta: &Delta, entry: &Entry) {
    match delta {
        Delta::FullState => encode_full_state(out, key, entry),
        Delta::Fragment(fragment) => encode_delta(out, key, fragment),
    }
}

/// Appends several records as one transaction.
pub fn encode_txn<'r>(out: &mut impl WireWrite, records: impl Iterator<Item = &'r [u8]> + Clone) {
    out.put_u8(TXN);
    let first = records.clone().next().and_then(|record| decode_key(record).ok());
    out.put_bytes(first.unwrap_or_default());
    records.for_each(|record| out.put_bytes(record));
}

/// Like [`encode_txn`], but replaces the records in `bytes` from `start` on, without a second
/// copy of them. `ends` has the offset at which each ends.
pub fn combine_in_place(bytes: &mut BytesMut, start: usize, ends: &[usize]) {
    let record = |nth: usize| if nth == 0 { start } else { ends[nth - 1] }..ends[nth];
    let length_of = |len: usize| {
        let mut prefix = StackBuffer::new();
        prefix.put_varint(len as u64);
        prefix
    };
    let key = SmallVec::<u8, 64>::from(decode_key(&bytes[record(0)]).unwrap_or_default());
    let lengths = (0..ends.len()).map(|nth| record(nth).len()).chain([key.len()]);
    let added = 1 + key.len() + lengths.map(|len| length_of(len).bytes().len()).sum::<usize>();
    let mut end = ends[ends.len() - 1] + added;
    bytes.resize(end, 0);
    // From the back, so that no record is overwritten before it has moved.
    for from in (0..ends.len()).rev().map(record) {
        let (at, length) = (end - from.len(), length_of(from.len()));
        bytes.copy_within(from, at);
        end = at - length.bytes().len();
        bytes[end..at].copy_from_slice(length.bytes());
    }
    bytes[start] = TXN;
    bytes[start + 1..end - key.len()].copy_from_slice(length_of(key.len()).bytes());
    bytes[end - key.len()..end].copy_from_slice(&key);
}

/// Whether `bytes` is a transaction of several records.
pub fn is_txn(bytes: &[u8]) -> bool {
    bytes.first() == Some(&TXN)
}

/// Whether `bytes` is a fragment.
pub fn is_fragment(bytes: &[u8]) -> bool {
    matches!(bytes.first(), Some(&(DELTA | COMPACT_DELTA)))
}

/// Whether `bytes` is a dependent record.
pub fn is_dependent(bytes: &[u8]) -> bool {
    matches!(bytes.first(), Some(&(STRING_PATCH | RANGE_REMOVAL | DOCUMENT_PATCH)))
}

/// The document patch in `bytes`, if that is one.
pub fn decode_document_patch(bytes: &[u8]) -> Option<DocumentPatch> {
    let mut cursor = Cursor::new(bytes.strip_prefix(&[DOCUMENT_PATCH])?);
    read_key(&mut cursor).and_then(|_| DocumentPatch::decode(cursor.rest())).ok()
}

/// The dependent records in `bytes`, which is one record or a transaction.
pub fn dependent_records(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    let records = decode_txn(bytes).and_then(Result::ok).unwrap_or_default();
    records.into_iter().chain([bytes]).filter(|record| is_dependent(record))
}

/// Whether `bytes` is the record of a plain string.
fn is_plain(bytes: &[u8]) -> bool {
    bytes.first().is_some_and(|tag| tag & !(EXPIRES | LZ4) == PLAIN)
}

/// Whether decoding and merging the record is slow because it has many elements. A long string is
/// only copied.
pub fn is_slow_to_merge(bytes: &[u8]) -> bool {
    bytes.len() > LARGE_RECORD_SIZE && !is_plain(bytes)
}

/// Splits a transaction into its records; `None` if `bytes` is a single record.
///
/// # Errors
/// The input is truncated.
pub fn decode_txn(bytes: &[u8]) -> Option<Result<Vec<&[u8]>, WireError>> {
    let rest = bytes.strip_prefix(&[TXN])?;
    let read = || {
        let mut cursor = Cursor::new(rest);
        read_key(&mut cursor)?;
        let mut records = Vec::with_capacity(16);
        while !cursor.is_empty() {
            records.push(cursor.bytes()?);
        }
        Ok(records)
    };
    Some(read())
}

/// The key of a record, without reading the rest.
pub fn decode_key(bytes: &[u8]) -> Result<&[u8], WireError> {
    let mut cursor = Cursor::new(bytes);
    cursor.u8()?;
    read_key(&mut cursor)
}

/// The dot of a plain string's record, without decoding the rest. `None` for other records.
pub fn decode_plain_dot(bytes: &[u8]) -> Option<Dot> {
    let mut cursor = Cursor::new(bytes);
    cursor.u8().ok()?;
    read_key(&mut cursor).ok()?;
    is_plain(bytes).then(|| decode_dot(&mut cursor).ok()).flatten()
}

/// Reads a record from all of `bytes`: its key and its change.
///
/// LZ4 blocks are not unpacked here: see [`Record::verify`].
pub fn decode(bytes: &[u8]) -> Result<(&[u8], Record<'_>), WireError> {
    decode_with_seed(bytes, HashSeed(0))
}

/// Like `decode`, with elements ordered by `seed`. Data encoded in that order is not sorted again.
pub fn decode_with_seed(bytes: &[u8], seed: HashSeed) -> Result<(&[u8], Record<'_>), WireError> {
    let mut record = Record::UNSET;
    let key = decode_into(bytes, seed, &mut record)?;
    Ok((key, record))
}

/// The same in place, because a record is costly to move. Returns the key. After an error, `record`
/// is of no use.
pub fn decode_into<'a>(
    bytes: &'a [u8],
    seed: HashSeed,
    record: &mut Record<'a>,
) -> Result<&'a [u8], WireError> {
    let mut cursor = Cursor::new(bytes);
    let tag = cursor.u8()?;
    let key = read_key(&mut cursor)?;
    *record = match tag {
        FULL_STATE => Record::FullState(Entry { seed, ..Entry::new() }),
        DELTA => Record::Delta(Fragment::empty(seed)),
        RANGE_DELTA => Record::RangeDelta(Box::new(RangeDelta::decode(cursor.rest(), seed)?)),
        COMPACT_DELTA => Record::Compact(CompactDelta::decode(cursor.rest())?),
        STRING_PATCH => Record::Patch(StringPatch::decode(cursor.rest())?),
        RANGE_REMOVAL => Record::RangeRemoval(RangeRemoval::decode(cursor.rest())?),
        DOCUMENT_PATCH => Record::DocumentPatch(DocumentPatch::decode(cursor.rest())?),
        _ if tag & !(EXPIRES | LZ4) == PLAIN => {
            Record::Plain(read_plain(Cursor::new(cursor.rest()), tag)?)
        }
        _ => return Err(WireError::Malformed("record tag")),
    };
    match record {
        Record::FullState(entry) => entry.read(cursor.rest())?,
        Record::Delta(fragment) => fragment.read(cursor.rest())?,
        _ => {}
    }
    Ok(key)
}

fn read_key<'a>(cursor: &mut Cursor<'a>) -> Result<&'a [u8], WireError> {
    let key = cursor.bytes()?;
    if key.len() > KEY_SIZE_MAX { Err(WireError::Malformed("length of a key")) } else { Ok(key) }
}

fn read_plain(mut cursor: Cursor<'_>, tag: u8) -> Result<PlainString<'_>, WireError> {
    let dot = decode_dot(&mut cursor)?;
    if dot.hlc == Hlc::ZERO {
        return Err(WireError::Malformed("dot"));
    }
    let n = decode_n(&mut cursor)?;
    let expires = tag & EXPIRES != 0;
    let expire_at = if expires { Some(UnixMs(cursor.varint()?)) } else { None };
    let value = decode_packed(&mut cursor, tag & LZ4 != 0)?;
    cursor.end()?;
    Ok(PlainString { dot, n, expire_at, value })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compressed::PackedBytes;
    use kvorum_base::id::Actor;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn records_combine_in_place_as_they_are_encoded(
            sizes in proptest::collection::vec((0usize..200, 0usize..20_000), 1..6),
            start in 0usize..9,
        ) {
            let (mut bytes, mut ends, mut records) = (BytesMut::zeroed(start), vec![], vec![]);
            for (nth, (key_size, size)) in (1..).zip(sizes) {
                let mut record = vec![DELTA];
                record.put_bytes(&vec![nth; key_size]);
                record.extend((0..size).map(|at| at as u8));
                bytes.put(&record);
                ends.push(bytes.len());
                records.push(record);
            }
            let mut expected = vec![0; start];
            encode_txn(&mut expected, records.iter().map(Vec::as_slice));
            combine_in_place(&mut bytes, start, &ends);
            prop_assert!(bytes == expected);
        }

        #[test]
        fn computed_sizes_match_encoding(
            key in proptest::collection::vec(any::<u8>(), 0..300),
            value in proptest::collection::vec(any::<u8>(), 0..300),
            (n, bits) in any::<(u32, u64)>(),
            shift in 0u32..64,
            (expires, lz4) in any::<(bool, bool)>(),
        ) {
            let (number, expire_at) = (bits >> shift, Some(UnixMs(bits >> shift)));
            let plain = PlainString {
                dot: Dot::new(Hlc(1), Actor(1)),
                n,
                expire_at: expire_at.filter(|_| expires),
                value: PackedBytes { raw_len: number as u32, lz4, bytes: &value },
            };
            let mut out = Vec::new();
            encode_plain(&mut out, &key, &plain);
            prop_assert_eq!(plain_size(key.len(), &plain, value.len()), out.len());
            prop_assert_eq!(decode_plain_dot(&out), Some(plain.dot));
            out.clear();
            encode_entry_bytes(&mut out, &key, &value);
            prop_assert_eq!(encoded_size(key.len(), value.len()), out.len());
            prop_assert_eq!(decode_plain_dot(&out), None);
        }
    }
}
