//! Compact deltas: the encoding in which the common collection write is logged and replicated.
//!
//! A compact delta sets or removes one element, replacing writes that its author has seen. A
//! general [fragment](Fragment) needs about twice the bytes, and bytes dominate the cost of a small
//! write: they are written, read again by compaction, and sent.
//!
//! ```text
//! head u8 │ dot │ n varint │ previous write varint, as distance before the dot
//!         │ count of replaced writes varint
//!         │   { distance before the dot varint │ [ actor u32, unless bit 7 ] │ n varint } …
//!         │ name, varint-prefixed; or for a list the position in steps from the middle,
//!         │   zigzag varint, if the rest of the name is the dot (for a removal: the first
//!         │   replaced dot)
//!         │ [ expire_at varint ] │ [ raw_len varint, if LZ4 ] │ [ value, varint-prefixed ]
//!
//! head    0–1  0 removed · 1 uncompressed value · 2 one LZ4 block · 3 empty value
//!         2    it expires
//!         3    the name is encoded as a position
//!         4–6  type: 1 list · 2 hash · 3 set · 4 sorted set · 5 stream · 6 document
//!         7    all replaced writes are by the dot's actor
//! ```
//!
//! The encoding is canonical: input that does not use the shortest form is rejected.

use std::ops::Deref;

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_base::wire::{Cursor, StackBuffer, WireError, WireWrite};
use kvorum_causality::context::{CountedDot, decode_n};

use super::collection::cell::for_each_cell_dot;
use super::collection::leaf::{CellUpdate, unzigzag, zigzag};
use super::compressed::PackedBytes;
use super::element::{BASIC_NAME_SIZE, FIRST_STEP, kind_of, list_name, split_list_name, tag};
use super::entry::Entry;
use super::fragment::Fragment;
use super::record::COMPACT_DELTA;
use super::register::{decode_dot, decode_packed, encode_dot};
use super::view::ValueKind;
use crate::entry::stable_collection;

const FORM: u8 = 3;
const REMOVED: u8 = 0;
const RAW: u8 = 1;
const LZ4: u8 = 2;
const EMPTY: u8 = 3;
const EXPIRES: u8 = 4;
const NAME_IS_POSITION: u8 = 8;
const KIND_SHIFT: u8 = 4;
const SAME_ACTOR: u8 = 128;

const MALFORMED: WireError = WireError::Malformed("element's write");

/// A fragment that changes one element, borrowed from its encoded bytes.
#[derive(Clone, PartialEq, Debug)]
pub struct CompactDelta<'a, Marks = SmallVec<CountedDot, 2>, Name = SmallVec<u8, 32>> {
    /// The write, and its author's count of writes on the key.
    pub(super) dot: Dot,
    pub(super) n: u32,
    /// The author's previous write on the key; zero if there was none.
    pub(super) prev: Hlc,
    /// The writes that it replaces, sorted by dot; all are older.
    pub(super) replaced: Marks,
    pub(super) kind: ValueKind,
    pub(super) name: Name,
    /// The element's new value and expiry; `None` if it is removed.
    pub(super) value: Option<(PackedBytes<'a>, Option<UnixMs>)>,
}

/// A fully borrowed compact delta, for encoding only.
pub(super) type CompactDeltaRef<'a> = CompactDelta<'a, &'a [CountedDot], &'a [u8]>;

impl<Marks: Deref<Target = [CountedDot]>, Name: Deref<Target = [u8]>>
    CompactDelta<'_, Marks, Name>
{
    /// The dot that can be omitted from the end of a list element name.
    fn implied_name_dot(&self) -> Option<Dot> {
        match self.value {
            Some(_) => Some(self.dot),
            None => self.replaced.first().map(|mark| mark.dot),
        }
    }

    /// The position, if it is enough to reconstruct the whole name.
    fn implied_position(&self) -> Option<u64> {
        if !self.kind.is_ordered_by_name() {
            return None;
        }
        split_list_name(&self.name)
            .filter(|(_, name_dot)| Some(*name_dot) == self.implied_name_dot())
            .map(|(step, _)| step)
    }

    fn replaces_only_own_writes(&self) -> bool {
        !self.replaced.is_empty()
            && self.replaced.iter().all(|mark| mark.dot.actor == self.dot.actor)
    }

    /// Appends the bytes.
    pub(super) fn encode(&self, out: &mut impl WireWrite) {
        let (step, is_own) = (self.implied_position(), self.replaces_only_own_writes());
        let form = match &self.value {
            None => REMOVED,
            Some((value, _)) if value.lz4 => LZ4,
            Some((value, _)) if value.bytes.is_empty() => EMPTY,
            Some(_) => RAW,
        };
        let expire_at = self.value.and_then(|(_, expire_at)| expire_at);
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        let flags = flag(expire_at.is_some(), EXPIRES) | flag(step.is_some(), NAME_IS_POSITION);
        let mut fields = StackBuffer::new();
        fields.put_u8(form | flags | tag(self.kind) << KIND_SHIFT | flag(is_own, SAME_ACTOR));
        encode_dot(&mut fields, self.dot);
        fields.put_varint(u64::from(self.n));
        fields.put_varint(self.dot.hlc.0 - self.prev.0);
        fields.put_varint(self.replaced.len() as u64);
        for (nth, mark) in self.replaced.iter().enumerate() {
            // The buffer has space for one of them.
            if unlikely!(nth > 0) {
                fields.flush_before(&[], out);
            }
            fields.put_varint(self.dot.hlc.0 - mark.dot.hlc.0);
            if !is_own {
                fields.put_u32(mark.dot.actor.0);
            }
            fields.put_varint(u64::from(mark.n));
        }
        fields.put_varint(step.map_or(self.name.len() as u64, |step| zigzag(step, FIRST_STEP)));
        if step.is_none() {
            fields.flush_before(&self.name, out);
        }
        if let Some(at) = expire_at {
            cold_path();
            fields.put_varint(at.0);
        }
        let value = self.value.map_or(PackedBytes::raw(&[]), |(value, _)| value);
        if form == LZ4 {
            fields.put_varint(u64::from(value.raw_len));
        }
        if matches!(form, LZ4 | RAW) {
            fields.put_varint(value.bytes.len() as u64);
        }
        fields.flush_before(value.bytes, out);
    }

    /// Appends it as the record of `key`.
    pub(super) fn encode_record(&self, key: &[u8], out: &mut BytesMut) {
        let mut head = StackBuffer::new();
        head.put_u8(COMPACT_DELTA);
        head.put_varint(key.len() as u64);
        head.flush_before(key, out);
        self.encode(out);
    }
}

impl<'a> CompactDelta<'a> {
    /// Decodes a compact delta from all of `bytes`.
    pub(super) fn decode(bytes: &'a [u8]) -> Result<CompactDelta<'a>, WireError> {
        let mut cursor = Cursor::new(bytes);
        let head = cursor.u8()?;
        let kind = kind_of(head >> KIND_SHIFT & 7).ok_or(MALFORMED)?;
        let dot = decode_dot(&mut cursor)?;
        let n = decode_n(&mut cursor)?;
        let before =
            |by: u64| dot.hlc.0.checked_sub(by).filter(|_| by > 0).map(Hlc).ok_or(MALFORMED);
        let prev = before(cursor.varint()?)?;
        let mut replaced = SmallVec::<CountedDot, 2>::new();
        for _ in 0..cursor.varint()? {
            let hlc = before(cursor.varint()?)?;
            let actor = if head & SAME_ACTOR != 0 { dot.actor } else { Actor(cursor.u32()?) };
            let mark = CountedDot { dot: Dot::new(hlc, actor), n: decode_n(&mut cursor)? };
            if hlc == Hlc::ZERO || replaced.last().is_some_and(|last| last.dot >= mark.dot) {
                return Err(MALFORMED);
            }
            replaced.push(mark);
        }
        let mut delta: CompactDelta<'_> =
            CompactDelta { dot, n, prev, replaced, kind, name: SmallVec::new(), value: None };
        let form = head & FORM;
        if form != REMOVED {
            // Placeholder for `implied_name_dot`; the real value is decoded below.
            delta.value = Some((PackedBytes::raw(&[]), None));
        }
        if head & NAME_IS_POSITION == 0 {
            delta.name = SmallVec::from(cursor.bytes()?);
        } else {
            let step = unzigzag(cursor.varint()?, FIRST_STEP);
            let name_dot = delta.implied_name_dot().ok_or(MALFORMED)?;
            delta.name = SmallVec::from(&list_name(step, name_dot));
        }
        let expire_at = if head & EXPIRES != 0 { Some(UnixMs(cursor.varint()?)) } else { None };
        delta.value = match form {
            REMOVED => None,
            EMPTY => Some((PackedBytes::raw(&[]), expire_at)),
            form => Some((decode_packed(&mut cursor, form == LZ4)?, expire_at)),
        };
        cursor.end()?;
        let has_flag = |flag: u8| head & flag != 0;
        let is_empty = delta.value.is_some_and(|(value, _)| value.bytes.is_empty());
        let is_canonical = has_flag(SAME_ACTOR) == delta.replaces_only_own_writes()
            && has_flag(NAME_IS_POSITION) == delta.implied_position().is_some()
            && (form == EMPTY) == is_empty
            && !(form == REMOVED && has_flag(EXPIRES));
        let has_valid_name = kind != ValueKind::List || delta.name.len() >= BASIC_NAME_SIZE;
        if is_canonical && has_valid_name { Ok(delta) } else { Err(MALFORMED) }
    }

    /// As [`Editor::changes_one_of_many`](super::editor::Editor::changes_one_of_many). The write
    /// must also arrive in order, so that a GC watermark makes no difference to its merge.
    #[inline]
    pub fn changes_one_of_many(&self, entry: &Entry, until: UnixMs) -> bool {
        let context = &entry.context;
        stable_collection(entry, self.kind, until).is_some()
            && self.value.is_none_or(|(_, expire_at)| expire_at.is_none())
            && context.cloud().is_empty()
            && self.prev != Hlc::ZERO
            && self.prev <= context.known_up_to(self.dot.actor)
            && self.replaced.iter().all(|mark| context.contains(mark.dot))
    }

    /// Merges it into `entry`, if that takes no more than replacing its element: the write is new,
    /// and has seen all values of the element. Otherwise returns `false`, and changes nothing.
    pub fn replace_element(&self, entry: &mut Entry) -> bool {
        let is_replaced = |dot: Dot| self.replaced.iter().any(|mark| mark.dot == dot);
        let mut is_simple = entry.only_collection().is_some_and(|(meta, collection)| {
            meta.kind == self.kind
                && !is_replaced(meta.dot)
                && (self.value.is_some() || collection.len() > 1)
                && !entry.context.contains(self.dot)
        });
        if is_simple {
            entry.collections[0].update(&self.name, |current| {
                if let Some(current) = current {
                    for_each_cell_dot(current, |dot| is_simple &= is_replaced(dot));
                }
                match self.value {
                    _ if !is_simple => CellUpdate::Keep,
                    Some((value, expire_at)) => {
                        CellUpdate::Single { dot: self.dot, value, expire_at }
                    }
                    None => CellUpdate::Remove,
                }
            });
        }
        if is_simple {
            entry.context.advance(self.dot, self.n, Some(self.prev));
            self.replaced.iter().for_each(|mark| entry.context.insert(mark.dot, mark.n));
        }
        is_simple
    }

    /// The equivalent fragment.
    pub(crate) fn to_fragment(&self) -> Fragment {
        let mut part = Entry::new();
        for mark in &self.replaced {
            part.context.insert(mark.dot, mark.n);
        }
        part.context.insert(self.dot, self.n);
        let mut gone = Vec::new();
        match self.value {
            Some((value, expire_at)) => {
                let new = CellUpdate::Single { dot: self.dot, value, expire_at };
                part.collection_mut(self.kind).append(&self.name, &new);
            }
            None => gone.push((self.kind, self.name.clone())),
        }
        Fragment::new(self.dot, Some(self.prev), part, gone)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;
    use kvorum_base::hash::HashSeed;

    type Parts = (u64, Vec<(u64, u32)>, u8, Vec<u8>, Option<u64>, Option<(Vec<u8>, Option<u64>)>);

    fn parts() -> impl Strategy<Value = Parts> {
        let value =
            proptest::option::of((vec(any::<u8>(), 0..20), proptest::option::of(any::<u64>())));
        let named = vec((1u64..1_000, 1u32..4), 0..4);
        let place = proptest::option::of(any::<u64>());
        (0u64..1_000, named, 1u8..5, vec(any::<u8>(), 24..30), place, value)
    }

    fn short<'a>(parts: &'a Parts) -> CompactDelta<'a> {
        let (prev, replaced, kind, name, place, value) = parts;
        let dot = Dot::new(Hlc(1_000), Actor(2));
        let mut replaced: SmallVec<CountedDot, 2> = replaced
            .iter()
            .map(|&(hlc, actor)| CountedDot { dot: Dot::new(Hlc(hlc), Actor(actor)), n: actor })
            .collect();
        replaced.sort_unstable_by_key(|mark| mark.dot);
        replaced.dedup_by_key(|mark| mark.dot);
        let value = value
            .as_ref()
            .map(|(value, expire_at)| (PackedBytes::raw(value), expire_at.map(UnixMs)));
        let mut delta: CompactDelta<'_> = CompactDelta {
            dot,
            n: 7,
            prev: Hlc(*prev),
            replaced,
            kind: kind_of(*kind).expect("a type"),
            name: SmallVec::from(&name[..]),
            value,
        };
        if let (Some(step), Some(name_dot)) = (place, delta.implied_name_dot()) {
            delta.name = SmallVec::from(&list_name(*step, name_dot));
        }
        delta
    }

    proptest! {
        #[test]
        fn compact_delta_round_trips(parts in parts()) {
            let delta = short(&parts);
            let mut bytes = Vec::new();
            delta.encode(&mut bytes);
            prop_assert_eq!(CompactDelta::decode(&bytes), Ok(delta.clone()));
            for end in 0..bytes.len() {
                prop_assert!(CompactDelta::decode(&bytes[..end]).is_err());
            }
            for bit in 0..bytes.len() * 8 {
                let mut flipped = bytes.clone();
                flipped[bit / 8] ^= 1 << (bit % 8);
                // Either rejected, or another canonical delta that converts into a fragment.
                if let Ok(read) = CompactDelta::decode(&flipped) {
                    let mut again = Vec::new();
                    read.encode(&mut again);
                    prop_assert_eq!(&again, &flipped);
                    let fragment = read.to_fragment();
                    let mut long = Vec::new();
                    fragment.encode(&mut long);
                    prop_assert_eq!(Fragment::decode(&long, HashSeed(0)), Ok(fragment));
                }
            }
        }

        #[test]
        fn garbage_does_not_panic(bytes in vec(prop_oneof![0u8..4, any::<u8>()], 0..60)) {
            let _ = CompactDelta::decode(&bytes).map(|delta| delta.to_fragment());
        }
    }

    #[test]
    fn encoding_matches_golden_bytes() {
        let dot = Dot::new(Hlc(0x1_0010), Actor(1));
        let older = CountedDot { dot: Dot::new(Hlc(0x1_0000), Actor(1)), n: 0 };
        let mut delta: CompactDelta<'_> = CompactDelta {
            dot,
            n: 5,
            prev: Hlc(0x1_000F),
            replaced: SmallVec::from(&[older]),
            kind: ValueKind::Hash,
            name: SmallVec::from(b"field"),
            value: Some((PackedBytes::raw(b"abc"), Some(UnixMs(300)))),
        };
        let hex = |delta: &CompactDelta<'_>| {
            let mut bytes = Vec::new();
            delta.encode(&mut bytes);
            bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>()
        };
        let golden = |text: &str| text.split_whitespace().collect::<String>();
        // Head, dot, n, previous write, replaced writes, name, expiry, value.
        let expected = "a5 1000010000000000 01000000 05 01 01 1000 05 6669656c64 ac02 03 616263";
        assert_eq!(hex(&delta), golden(expected));
        // A push: nothing is replaced, and the name is a position.
        delta.kind = ValueKind::List;
        delta.replaced.clear();
        delta.name = SmallVec::from(&list_name(FIRST_STEP - 1, dot));
        delta.value = Some((PackedBytes::raw(b"abc"), None));
        assert_eq!(hex(&delta), golden("19 1000010000000000 01000000 05 01 00 01 03 616263"));
    }
}
