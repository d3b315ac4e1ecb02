//! A leaf: a few elements of a collection, packed into one byte buffer (like a Redis listpack).
//!
//! ```text
//! head u8 │ name │ [expire_at varint] │ dot │ value
//!
//! head    0–1  0 no value · 1 uncompressed · 2 one LZ4 block · 3 a whole register
//!         2    it expires
//!         3    list: the name is explicit · sorted set: the value is an eight-byte score
//!         4–7  the author's index in the collection's actor table; 15: none (register)
//! name    varint-prefixed; for a list, the position in steps relative to the leaf's,
//!         zigzag varint, if the rest of the name is the element's own dot
//! dot     hlc relative to the leaf's, zigzag varint (a register has its own dots)
//! value   [raw_len varint, if LZ4] · varint-prefixed
//! ```
//!
//! A ten-byte element written within minutes of its neighbours has about seven bytes of overhead:
//! four for the dot, three for head and lengths. An element with concurrent values or increments is
//! stored as a register, encoded as in `register`.

use std::cmp::Ordering;
use std::ops::Range;

use crate::compressed::PackedBytes;
use crate::element::{BASIC_NAME_SIZE, list_name, split_list_name};
use crate::register::{Register, decode_packed};
use crate::view::ValueKind;
use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::Actor;
use kvorum_base::prefetch::prefetch_all;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_base::wire::{Cursor, StackBuffer, WireError, WireWrite};

use super::capacity::{copy_fitted, remove_range, round_to_size_class, shrink_if_sparse, splice};
use super::chunk_list::ElementRun;

const FORM: u8 = 3;
const EMPTY: u8 = 0;
const RAW: u8 = 1;
const LZ4: u8 = 2;
const REGISTER: u8 = 3;
const EXPIRES: u8 = 4;
const SPECIAL: u8 = 8;
const ACTOR_SHIFT: u8 = 4;

/// Capacity of a collection's actor table.
pub(crate) const ACTORS_MAX: usize = 15;

/// A few elements, packed into one byte buffer.
#[derive(Clone, Debug, Default)]
pub(crate) struct Leaf {
    pub(crate) bytes: Vec<u8>,
    /// The origin that timestamps are encoded relative to.
    pub(super) hlc: u64,
    /// For a list, the origin of positions, in steps. Otherwise the lowest hash that belongs in
    /// this leaf.
    pub(super) lower: u64,
    pub(crate) count: u32,
    /// Cached index and offset of one element; both zero if there is none.
    pub(super) offset_hint: OffsetHint,
}

/// The origin that a leaf's timestamps and positions are encoded relative to.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeafOrigin {
    pub(super) hlc: u64,
    pub(super) lower: u64,
}

/// The offset of one element in a leaf, which saves scanning those before it. Speeds up the right
/// end of lists.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OffsetHint {
    index: u16,
    offset: u16,
}

impl OffsetHint {
    /// Returns an empty hint if the values do not fit.
    fn at(index: usize, offset: usize) -> OffsetHint {
        match (u16::try_from(index), u16::try_from(offset)) {
            (Ok(index), Ok(offset)) => OffsetHint { index, offset },
            _ => OffsetHint::default(),
        }
    }
}

impl ElementRun for Leaf {
    fn count(&self) -> usize {
        self.count as usize
    }

    fn lower(&self) -> u64 {
        self.lower
    }
}

/// The per-collection data needed to decode a leaf.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafContext<'a> {
    pub(crate) kind: ValueKind,
    pub(crate) actors: &'a [Actor],
}

/// An element's name, without its type.
#[derive(Clone, Copy, Debug)]
#[repr(usize)] // At an odd offset, each move of a derived name would stall store forwarding.
pub(crate) enum ElementName<'a> {
    Explicit(&'a [u8]),
    /// A list element's name, derived from its position and dot.
    Derived([u8; BASIC_NAME_SIZE]),
}

impl ElementName<'_> {
    pub(crate) fn bytes(&self) -> &[u8] {
        match self {
            ElementName::Explicit(bytes) => bytes,
            ElementName::Derived(bytes) => bytes,
        }
    }
}

/// The stored content of an element.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Cell<'a> {
    /// One value without increments.
    Single { dot: Dot, value: PackedBytes<'a>, expire_at: Option<UnixMs> },
    /// An encoded register.
    Register(&'a [u8]),
}

/// An update to one element.
#[derive(Clone, Debug)]
pub(crate) enum CellUpdate<'a> {
    /// Leave the element unchanged.
    Keep,
    /// Remove the element.
    Remove,
    Single {
        dot: Dot,
        value: PackedBytes<'a>,
        expire_at: Option<UnixMs>,
    },
    Register(Register),
}

impl CellUpdate<'_> {
    /// Its timestamp; for a register, that of the first value.
    pub(super) fn hlc(&self) -> Option<Hlc> {
        match self {
            CellUpdate::Keep | CellUpdate::Remove => None,
            CellUpdate::Single { dot, .. } => Some(dot.hlc),
            CellUpdate::Register(register) => {
                register.siblings().first().map(|value| value.dot.hlc)
            }
        }
    }

    /// Approximate encoded size in bytes.
    pub(super) fn size(&self) -> usize {
        match self {
            CellUpdate::Keep | CellUpdate::Remove => 0,
            CellUpdate::Single { value, .. } => value.bytes.len() + LIST_ELEMENT_OVERHEAD,
            CellUpdate::Register(_) => ELEMENT_OVERHEAD_MAX,
        }
    }
}

/// An ordinary list element: its position and dot make up its name, and its value is neither empty
/// nor compressed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PlainItem<'a> {
    pub(crate) step: u64,
    pub(crate) dot: Dot,
    pub(crate) value: &'a [u8],
}

impl<'a> PlainItem<'a> {
    /// The list element that an update writes, if it is ordinary.
    #[inline]
    pub(super) fn of(name: &[u8], new: &CellUpdate<'a>) -> Option<PlainItem<'a>> {
        let CellUpdate::Single { dot, value, expire_at: None } = *new else { return None };
        let (step, _) = split_list_name(name).filter(|(_, name_dot)| *name_dot == dot)?;
        (!value.lz4 && !value.bytes.is_empty()).then_some(PlainItem {
            step,
            dot,
            value: value.bytes,
        })
    }

    pub(crate) fn name(&self) -> [u8; BASIC_NAME_SIZE] {
        list_name(self.step, self.dot)
    }

    pub(crate) const fn update(&self) -> CellUpdate<'a> {
        CellUpdate::Single { dot: self.dot, value: PackedBytes::raw(self.value), expire_at: None }
    }
}

/// An element in a leaf.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafItem<'a> {
    pub(crate) name: ElementName<'a>,
    pub(crate) cell: Cell<'a>,
    /// Offset of the next element.
    pub(crate) end: usize,
}

/// Maximum bytes per element in addition to name and value.
const ELEMENT_OVERHEAD_MAX: usize = 48;

/// Approximate bytes per list element in addition to its value: head, position and dot.
const LIST_ELEMENT_OVERHEAD: usize = 10;

/// In a multi-leaf collection, a leaf exceeds this size only if it has a long element.
const COMMON_SIZE_MAX: usize = 512;

/// Zigzag-encodes the difference from `from`, so that nearby values give small numbers.
pub(crate) fn zigzag(value: u64, from: u64) -> u64 {
    let by = value.wrapping_sub(from) as i64;
    (by << 1 ^ by >> 63) as u64
}

/// The inverse of `zigzag`.
pub(crate) fn unzigzag(by: u64, from: u64) -> u64 {
    from.wrapping_add(by >> 1 ^ (by & 1).wrapping_neg())
}

/// What precedes an uncompressed value of `len` bytes, whose dot is of the leaf's origin and the
/// first author. The name is short.
pub(super) fn raw_head(name: &[u8], len: usize) -> StackBuffer {
    let mut head = StackBuffer::new();
    head.put_u8(RAW);
    head.put_bytes(name);
    head.put_varint(0);
    head.put_varint(len as u64);
    head
}

/// Reads a varint. Bytes are validated on arrival, so a bad one here means memory corruption.
#[inline]
pub(crate) fn varint(bytes: &[u8], at: &mut usize) -> u64 {
    let first = bytes[*at];
    let value;
    (value, *at) = if first < 0x80 { (first.into(), *at + 1) } else { long_varint(bytes, *at) };
    value
}

/// A varint of several bytes, and its end.
#[inline(never)] // One copy for several hot callers.
fn long_varint(bytes: &[u8], mut at: usize) -> (u64, usize) {
    let (mut value, mut shift) = (0, 0);
    loop {
        let byte = bytes[at];
        at += 1;
        value |= u64::from(byte & 0x7F) << shift;
        if byte < 0x80 {
            return (value, at);
        }
        shift += 7;
    }
}

/// Skips a varint, examining eight bytes at once, because timestamps are long.
#[inline]
pub(crate) fn skip_varint(bytes: &[u8], at: &mut usize) {
    if let Some(eight) = bytes[*at..].first_chunk::<8>() {
        let ends = !u64::from_le_bytes(*eight) & 0x8080_8080_8080_8080;
        if ends != 0 {
            *at += (ends.trailing_zeros() as usize >> 3) + 1;
            return;
        }
    }
    cold_path();
    *at = long_varint(bytes, *at).1;
}

/// The elements of a leaf, borrowed from it or from an encoded entry.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LeafView<'a> {
    pub(crate) bytes: &'a [u8],
    pub(crate) hlc: u64,
    pub(crate) lower: u64,
}

impl<'a> LeafView<'a> {
    /// The element at an offset.
    #[inline(never)] // One copy for several hot callers.
    pub(crate) fn item(&self, context: LeafContext<'_>, at: usize) -> LeafItem<'a> {
        self.item_inlined(context, at)
    }

    /// The same for a long loop, which saves passing the element through memory.
    #[inline(always)]
    pub(super) fn item_inlined(&self, context: LeafContext<'_>, at: usize) -> LeafItem<'a> {
        let bytes = self.bytes;
        let head = bytes[at];
        let mut at = at + 1;
        let is_position = context.kind.is_ordered_by_name() && head & SPECIAL == 0;
        let written = varint(bytes, &mut at);
        let mut name = ElementName::Explicit(&[]);
        if !is_position {
            name = ElementName::Explicit(&bytes[at..at + written as usize]);
            at += written as usize;
        }
        if unlikely!(head & FORM == REGISTER) {
            let len = varint(bytes, &mut at) as usize;
            let cell = Cell::Register(&bytes[at..at + len]);
            return LeafItem { name, cell, end: at + len };
        }
        let expire_at = match head & EXPIRES {
            0 => None,
            _ => {
                cold_path();
                Some(UnixMs(varint(bytes, &mut at)))
            }
        };
        let hlc = Hlc(unzigzag(varint(bytes, &mut at), self.hlc));
        let dot = Dot::new(hlc, context.actors[usize::from(head >> ACTOR_SHIFT)]);
        if is_position {
            name = ElementName::Derived(list_name(unzigzag(written, self.lower), dot));
        }
        let lz4 = head & FORM == LZ4;
        let raw_len = if unlikely!(lz4) { Some(varint(bytes, &mut at) as u32) } else { None };
        let len = match head & FORM {
            EMPTY => 0,
            _ if context.kind == ValueKind::Zset && head & SPECIAL != 0 => 8,
            _ => varint(bytes, &mut at) as usize,
        };
        let value = PackedBytes {
            raw_len: raw_len.unwrap_or(len as u32),
            lz4,
            bytes: &bytes[at..at + len],
        };
        LeafItem { name, cell: Cell::Single { dot, value, expire_at }, end: at + len }
    }

    /// The offset of the named element of a hash or set.
    pub(crate) fn find(&self, kind: ValueKind, name: &[u8]) -> Option<usize> {
        debug_assert!(!kind.is_ordered_by_name(), "a list's names are in order");
        let bytes = self.bytes;
        // Each element tells where the next is, so their cache misses would not overlap.
        prefetch_all(&bytes[..bytes.len().min(2 * COMMON_SIZE_MAX)]);
        let mut at = 0;
        while at < bytes.len() {
            let start = at;
            let head = bytes[at];
            at += 1;
            let len = varint(bytes, &mut at) as usize;
            if len == name.len() && names_equal(&bytes[at..at + len], name) {
                return Some(start);
            }
            at = self.end_after_name(kind, head, at + len);
        }
        None
    }

    /// The offset of the element after the one at `at`.
    #[inline]
    pub(crate) fn next_offset(&self, kind: ValueKind, mut at: usize) -> usize {
        let bytes = self.bytes;
        let head = bytes[at];
        at += 1;
        let written = varint(bytes, &mut at) as usize;
        if !kind.is_ordered_by_name() || head & SPECIAL != 0 {
            at += written;
        }
        self.end_after_name(kind, head, at)
    }

    /// The offset of the element that is `count` after the one at `at`.
    #[inline(never)] // One copy for several hot callers.
    pub(crate) fn skip(&self, kind: ValueKind, mut at: usize, count: usize) -> usize {
        if !kind.is_ordered_by_name() {
            return (0..count).fold(at, |at, _| self.next_offset(kind, at));
        }
        for _ in 0..count {
            // Most list elements have their position, dot and length in one word.
            if let Some(&[head, ref word @ ..]) = self.bytes[at..].first_chunk::<9>()
                && head & (FORM | EXPIRES | SPECIAL) == RAW
            {
                let ends = !u64::from_le_bytes(*word) & 0x0080_8080_8080_8080;
                let len_at = (ends & ends.wrapping_sub(1)).trailing_zeros() as usize / 8 + 1;
                if let Some(&len @ ..0x80) = word.get(len_at) {
                    at += 2 + len_at + usize::from(len);
                    continue;
                }
            }
            cold_path();
            at = self.next_offset(kind, at);
        }
        at
    }

    /// The end offset of the element whose name ends at `at`.
    #[inline(always)]
    fn end_after_name(&self, kind: ValueKind, head: u8, mut at: usize) -> usize {
        let bytes = self.bytes;
        if head & FORM != REGISTER {
            if unlikely!(head & EXPIRES != 0) {
                skip_varint(bytes, &mut at);
            }
            skip_varint(bytes, &mut at);
            if unlikely!(head & FORM == LZ4) {
                skip_varint(bytes, &mut at);
            }
        }
        let len = match head & FORM {
            EMPTY => 0,
            RAW if kind == ValueKind::Zset && head & SPECIAL != 0 => 8,
            _ => varint(bytes, &mut at) as usize,
        };
        at + len
    }

    /// Where the name of the member at `at` is, a sorted set's score unless that needs decoding,
    /// and the offset of the next one.
    #[inline]
    pub(crate) fn member(
        &self,
        kind: ValueKind,
        mut at: usize,
    ) -> (Range<usize>, Option<f64>, usize) {
        let head = self.bytes[at];
        at += 1;
        let len = varint(self.bytes, &mut at) as usize;
        let end = self.end_after_name(kind, head, at + len);
        let score =
            self.bytes[..end].last_chunk().filter(|_| head & (FORM | SPECIAL) == RAW | SPECIAL);
        (at..at + len, score.copied().map(f64::from_le_bytes), end)
    }

    /// The value of the list element at `at` and the offset of the next one, if it is an
    /// uncompressed value at an ordinary position.
    #[inline]
    pub(super) fn raw_value(&self, kind: ValueKind, mut at: usize) -> Option<(&'a [u8], usize)> {
        let bytes = self.bytes;
        if unlikely!(!kind.is_ordered_by_name() || bytes[at] & (FORM | EXPIRES | SPECIAL) != RAW) {
            return None;
        }
        at += 1;
        skip_varint(bytes, &mut at);
        skip_varint(bytes, &mut at);
        let len = varint(bytes, &mut at) as usize;
        Some((&bytes[at..at + len], at + len))
    }
}

impl Leaf {
    /// An empty leaf for elements written around `hlc`.
    pub(super) fn with_origin(hlc: Hlc, lower: u64) -> Leaf {
        Leaf { hlc: hlc.0, lower, ..Leaf::default() }
    }

    /// Like `Leaf::with_origin`, with capacity for `size` bytes, for a leaf that will soon be full.
    pub(super) fn with_capacity(hlc: Hlc, lower: u64, size: usize) -> Leaf {
        Leaf {
            bytes: Vec::with_capacity(round_to_size_class(size)),
            ..Leaf::with_origin(hlc, lower)
        }
    }

    pub(super) const fn origin(&self) -> LeafOrigin {
        LeafOrigin { hlc: self.hlc, lower: self.lower }
    }

    /// Makes this a copy of `count` elements, and keeps its allocation.
    #[inline]
    pub(crate) fn refill(&mut self, elements: LeafView<'_>, count: u32) {
        self.bytes.clear();
        self.bytes.extend_from_slice(elements.bytes);
        (self.hlc, self.lower, self.count) = (elements.hlc, elements.lower, count);
        self.offset_hint = OffsetHint::default();
    }

    /// Prefetches the leaf's bytes; only the beginning if it has a long value.
    #[inline]
    pub(super) fn prefetch(&self) {
        prefetch_all(&self.bytes[..self.bytes.len().min(COMMON_SIZE_MAX)]);
    }

    #[inline]
    pub(crate) fn view(&self) -> LeafView<'_> {
        LeafView { bytes: &self.bytes, hlc: self.hlc, lower: self.lower }
    }

    /// The element at an offset.
    #[inline]
    pub(crate) fn item(&self, context: LeafContext<'_>, at: usize) -> LeafItem<'_> {
        self.view().item(context, at)
    }

    /// The author of the element at an offset, unless it is a register.
    pub(super) fn author(&self, actors: &[Actor], at: usize) -> Option<Actor> {
        actors.get(usize::from(self.bytes[at] >> ACTOR_SHIFT)).copied()
    }

    /// The position of a list element, unless its name is explicit.
    pub(crate) fn list_position(&self, at: usize) -> Option<u64> {
        let is_position = self.bytes[at] & SPECIAL == 0;
        is_position.then(|| unzigzag(varint(&self.bytes, &mut (at + 1)), self.lower))
    }

    /// Every element, with its offset.
    pub(super) fn items<'a>(
        &'a self,
        context: LeafContext<'a>,
    ) -> impl Iterator<Item = (usize, LeafItem<'a>)> + 'a {
        let mut at = 0;
        std::iter::from_fn(move || {
            (at < self.bytes.len()).then(|| {
                let item = self.item(context, at);
                (std::mem::replace(&mut at, item.end), item)
            })
        })
    }

    /// Visits the name and byte range of each element of a hash or set.
    pub(super) fn for_each_name<'a>(
        &'a self,
        kind: ValueKind,
        mut visit: impl FnMut(&'a [u8], Range<usize>),
    ) {
        debug_assert!(!kind.is_ordered_by_name(), "list names are derived");
        let bytes = &self.bytes[..];
        let mut at = 0;
        while at < bytes.len() {
            let start = at;
            at += 1;
            let len = varint(bytes, &mut at) as usize;
            let name = at..at + len;
            at = self.view().end_after_name(kind, bytes[start], name.end);
            visit(&bytes[name], start..at);
        }
    }

    /// Appends an encoded element that uses this leaf's origin.
    pub(super) fn append(&mut self, element: &[u8]) {
        self.bytes.extend_from_slice(element);
        self.count += 1;
    }

    /// Appends element offsets to `out`, starting from the offset hint or the first element. Pops
    /// from the back use them in reverse.
    pub(super) fn collect_offsets(&self, kind: ValueKind, out: &mut Vec<u32>) {
        let OffsetHint { index, offset } = self.offset_hint;
        let is_valid = u32::from(index) < self.count;
        let (mut at, indexes) = if is_valid {
            (usize::from(offset), u32::from(index)..self.count)
        } else {
            (0, 0..self.count)
        };
        for _ in indexes {
            out.push(at as u32);
            at = self.view().next_offset(kind, at);
        }
    }

    /// The offset of a list element, or the offset at which to insert it.
    pub(super) fn find_in_order(
        &self,
        context: LeafContext<'_>,
        name: &[u8],
    ) -> Result<usize, usize> {
        let mut at = 0;
        while at < self.bytes.len() {
            match self.compare_name(context, at, name) {
                Ordering::Less => at = self.view().next_offset(context.kind, at),
                Ordering::Equal => return Ok(at),
                Ordering::Greater => break,
            }
        }
        Err(at)
    }

    /// The same for a name that is probably at or beyond an end.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn find_near_ends(
        &self,
        context: LeafContext<'_>,
        name: &[u8],
    ) -> Result<usize, usize> {
        if self.count > 0 && self.compare_name(context, 0, name).is_lt() {
            let last = self.offset(context.kind, self.count as usize - 1);
            match self.compare_name(context, last, name) {
                Ordering::Less => return Err(self.bytes.len()),
                Ordering::Equal => return Ok(last),
                Ordering::Greater => {}
            }
        }
        self.find_in_order(context, name)
    }

    /// Compares the name of the list element at an offset with `name`. Their first eight bytes
    /// mostly decide, and need no decoding of the element.
    #[inline]
    pub(crate) fn compare_name(
        &self,
        context: LeafContext<'_>,
        at: usize,
        name: &[u8],
    ) -> Ordering {
        let mut start = at + 1;
        let written = varint(&self.bytes, &mut start);
        if self.bytes[at] & SPECIAL != 0 {
            return self.bytes[start..][..written as usize].cmp(name);
        }
        let position = unzigzag(written, self.lower);
        let by_position = match name.first_chunk() {
            Some(first) => position.cmp(&u64::from_be_bytes(*first)),
            None => position.to_be_bytes()[..].cmp(name),
        };
        by_position.then_with(|| self.item(context, at).name.bytes().cmp(name))
    }

    /// The offset of the element at an index.
    pub(crate) fn offset(&self, kind: ValueKind, index: usize) -> usize {
        if index >= self.count as usize {
            return self.bytes.len();
        }
        let known = usize::from(self.offset_hint.index);
        let (from, at) = if known <= index { (known, self.offset_hint.offset) } else { (0, 0) };
        if from == index {
            return usize::from(at);
        }
        self.prefetch();
        self.view().skip(kind, usize::from(at), index - from)
    }

    /// Replaces the bytes from `start` to `end` with an element.
    pub(crate) fn write(
        &mut self,
        context: LeafContext<'_>,
        start: usize,
        end: usize,
        name: &[u8],
        new: &CellUpdate<'_>,
    ) {
        if start == self.bytes.len() {
            self.offset_hint = OffsetHint::at(self.count as usize, start);
        } else if start < usize::from(self.offset_hint.offset) {
            self.offset_hint = OffsetHint::default();
        }
        self.count -= u32::from(end > start);
        if matches!(new, CellUpdate::Keep | CellUpdate::Remove) {
            return remove_range(&mut self.bytes, start..end);
        }
        self.count += 1;
        let CellUpdate::Single { dot, value, expire_at } = *new else {
            return self.write_register(context.kind, start..end, name, new);
        };
        let Some(author) = context.actors.iter().position(|actor| *actor == dot.actor) else {
            return self.write_register(context.kind, start..end, name, new);
        };

        let has_positions = context.kind.is_ordered_by_name();
        let step = match split_list_name(name) {
            Some((step, name_dot)) if has_positions && name_dot == dot => Some(step),
            _ => None,
        };
        let is_score = context.kind == ValueKind::Zset && !value.lz4 && value.bytes.len() == 8;
        let form = match (value.lz4, value.bytes.is_empty()) {
            (true, _) => LZ4,
            (false, true) => EMPTY,
            (false, false) => RAW,
        };
        let flag = |set: bool, bit: u8| if set { bit } else { 0 };
        let flags = flag(expire_at.is_some(), EXPIRES)
            | flag(has_positions && step.is_none() || is_score, SPECIAL);

        // The fields before the name, and those between name and value.
        let mut fields = StackBuffer::new();
        fields.put_u8(form | flags | (author as u8) << ACTOR_SHIFT);
        fields.put_varint(step.map_or(name.len() as u64, |step| zigzag(step, self.lower)));
        let name_at = fields.bytes().len();
        if let Some(at) = expire_at {
            cold_path();
            fields.put_varint(at.0);
        }
        fields.put_varint(zigzag(dot.hlc.0, self.hlc));
        if unlikely!(form == LZ4) {
            fields.put_varint(u64::from(value.raw_len));
        }
        if form != EMPTY && !is_score {
            fields.put_varint(value.bytes.len() as u64);
        }
        let (before, after) = fields.bytes().split_at(name_at);
        match step {
            Some(_) => splice(&mut self.bytes, start..end, &[fields.bytes(), value.bytes]),
            None => splice(&mut self.bytes, start..end, &[before, name, after, value.bytes]),
        }
    }

    /// The same for a register, or for a value whose author is not in the actor table.
    #[cold]
    fn write_register(
        &mut self,
        kind: ValueKind,
        replaced: Range<usize>,
        name: &[u8],
        new: &CellUpdate<'_>,
    ) {
        let mut register = Vec::with_capacity(ELEMENT_OVERHEAD_MAX);
        match new {
            CellUpdate::Keep | CellUpdate::Remove => unreachable!("the caller writes no element"),
            CellUpdate::Single { dot, value, expire_at } => {
                Register::single(*dot, value, *expire_at).encode(&mut register);
            }
            CellUpdate::Register(new) => new.encode(&mut register),
        }
        let (mut before, mut after) = (StackBuffer::new(), StackBuffer::new());
        let special = if kind.is_ordered_by_name() { SPECIAL } else { 0 };
        before.put_u8(REGISTER | special | (ACTORS_MAX as u8) << ACTOR_SHIFT);
        before.put_varint(name.len() as u64);
        after.put_varint(register.len() as u64);
        splice(&mut self.bytes, replaced, &[before.bytes(), name, after.bytes(), &register]);
    }

    /// Appends a new element.
    pub(super) fn push(&mut self, context: LeafContext<'_>, name: &[u8], new: &CellUpdate<'_>) {
        self.write(context, self.bytes.len(), self.bytes.len(), name, new);
    }

    /// Adds a list element at an end, if the leaf has the capacity and stays within `size_max`.
    pub(super) fn push_in_place(
        &mut self,
        actors: &[Actor],
        (is_first, size_max): (bool, usize),
        &PlainItem { step, dot, value }: &PlainItem<'_>,
    ) -> bool {
        let Some(author) = actors.iter().position(|actor| *actor == dot.actor) else {
            return false;
        };
        let (mut fields, mut len) = ([0; 32], 1);
        fields[0] = RAW | (author as u8) << ACTOR_SHIFT;
        for mut number in
            [zigzag(step, self.lower), zigzag(dot.hlc.0, self.hlc), value.len() as u64]
        {
            while number >= 0x80 {
                (fields[len], len, number) = (number as u8 | 0x80, len + 1, number >> 7);
            }
            (fields[len], len) = (number as u8, len + 1);
        }
        let start = self.bytes.len();
        if start + len + value.len() > size_max.min(self.bytes.capacity()) {
            return false;
        }
        if is_first {
            splice(&mut self.bytes, 0..0, &[&fields[..len], value]);
            self.offset_hint = OffsetHint::default();
        } else {
            self.bytes.extend_from_slice(&fields[..len]);
            self.bytes.extend_from_slice(value);
            self.offset_hint = OffsetHint::at(self.count as usize, start);
        }
        self.count += 1;
        true
    }

    /// Frees spare capacity after a removal. The leaf of a list will be emptied or refilled.
    #[inline]
    pub(super) fn shrink(&mut self, is_pop: bool) {
        if !is_pop || self.bytes.capacity() > COMMON_SIZE_MAX {
            shrink_if_sparse(&mut self.bytes);
        }
    }

    /// Removes the `count` elements in this byte range.
    pub(super) fn remove_run(&mut self, run: Range<usize>, count: usize) {
        remove_range(&mut self.bytes, run);
        self.count -= count as u32;
        self.offset_hint = OffsetHint::default();
        self.shrink(true);
    }

    /// Whether an element may have an expiry time. Cheaper than decoding them.
    pub(super) fn may_have_expiring(&self, context: LeafContext<'_>) -> bool {
        let may_expire = |at| match self.item(context, at).cell {
            Cell::Register(bytes) => Register::may_expire(bytes),
            Cell::Single { .. } => false,
        };
        let mut at = 0;
        while let Some(head) = self.bytes.get(at) {
            if head & EXPIRES != 0 || head & FORM == REGISTER && may_expire(at) {
                return true;
            }
            at = self.view().next_offset(context.kind, at);
        }
        false
    }

    /// Appends all elements of another leaf of the same collection. Timestamps and positions are
    /// rebased if the origins differ; the other bytes are copied.
    pub(super) fn append_all_from(&mut self, kind: ValueKind, other: &Leaf) {
        self.count += other.count;
        other.encode_all_rebased(kind, self.origin(), &mut self.bytes);
    }

    /// Appends all elements to `out`, encoded relative to the given origin.
    pub(super) fn encode_all_rebased(
        &self,
        kind: ValueKind,
        origin: LeafOrigin,
        out: &mut impl WireWrite,
    ) {
        if self.hlc == origin.hlc && (!kind.is_ordered_by_name() || self.lower == origin.lower) {
            return out.put(&self.bytes);
        }
        let mut at = 0;
        while at < self.bytes.len() {
            at = self.encode_rebased(kind, at, origin, out);
        }
    }

    /// Appends the element at offset `at` of another leaf of the same collection. Returns the
    /// offset of the next one.
    pub(super) fn append_from(&mut self, kind: ValueKind, other: &Leaf, at: usize) -> usize {
        self.count += 1;
        other.encode_rebased(kind, at, self.origin(), &mut self.bytes)
    }

    /// Appends the element at offset `start` to `out`, encoded relative to the given origin.
    /// Returns the offset of the next one.
    fn encode_rebased(
        &self,
        kind: ValueKind,
        start: usize,
        origin: LeafOrigin,
        out: &mut impl WireWrite,
    ) -> usize {
        let (bytes, head, mut at) = (&self.bytes[..], self.bytes[start], start + 1);
        let written = varint(bytes, &mut at);
        let is_position = kind.is_ordered_by_name() && head & SPECIAL == 0;
        if is_position {
            out.put_u8(head);
            out.put_varint(zigzag(unzigzag(written, self.lower), origin.lower));
        } else {
            at += written as usize;
        }
        let copy_from = if is_position { at } else { start };
        let end = self.view().end_after_name(kind, head, at);
        if head & FORM == REGISTER {
            out.put(&bytes[copy_from..end]);
            return end;
        }
        if head & EXPIRES != 0 {
            skip_varint(bytes, &mut at);
        }
        out.put(&bytes[copy_from..at]);
        let hlc = unzigzag(varint(bytes, &mut at), self.hlc);
        out.put_varint(zigzag(hlc, origin.hlc));
        out.put(&bytes[at..end]);
        end
    }

    /// A copy without spare capacity.
    pub(super) fn shrunk_copy(&self) -> Leaf {
        Leaf { bytes: copy_fitted(&self.bytes), ..*self }
    }

    /// A leaf with the elements of this one and the next.
    pub(super) fn merged_with(&self, next: &Leaf, kind: ValueKind) -> Leaf {
        let size = self.bytes.len() + next.bytes.len();
        let mut both = Leaf::with_capacity(Hlc(self.hlc), self.lower, size);
        both.append_all_from(kind, self);
        both.append_all_from(kind, next);
        both
    }

    /// Validates untrusted input: the bytes must be exactly `count` well-formed elements.
    pub(super) fn check(&self, context: LeafContext<'_>) -> Result<(), WireError> {
        let mut cursor = Cursor::new(&self.bytes);
        for _ in 0..self.count {
            check_item(&mut cursor, context)?;
        }
        cursor.end()
    }
}

/// Compares two names of equal length, last bytes first: names differ more often at the end.
#[inline]
fn names_equal(a: &[u8], b: &[u8]) -> bool {
    match (a.last_chunk::<8>(), b.last_chunk::<8>()) {
        (Some(x), Some(y)) => u64::from_ne_bytes(*x) == u64::from_ne_bytes(*y) && a == b,
        _ => a.iter().rev().zip(b.iter().rev()).all(|(x, y)| x == y),
    }
}

fn check_item(cursor: &mut Cursor<'_>, context: LeafContext<'_>) -> Result<(), WireError> {
    const MALFORMED: WireError = WireError::Malformed("element");
    let head = cursor.u8()?;
    let has_positions = context.kind.is_ordered_by_name();
    if has_positions && head & SPECIAL == 0 {
        cursor.varint()?;
    } else {
        let name = cursor.bytes()?;
        if context.kind == ValueKind::List && name.len() < BASIC_NAME_SIZE {
            return Err(MALFORMED);
        }
    }
    if head & FORM == REGISTER {
        let mut register = Cursor::new(cursor.bytes()?);
        Register::decode(&mut register)?;
        register.end()?;
        return if has_positions && head & SPECIAL == 0 { Err(MALFORMED) } else { Ok(()) };
    }
    if usize::from(head >> ACTOR_SHIFT) >= context.actors.len() {
        return Err(MALFORMED);
    }
    if head & EXPIRES != 0 {
        cursor.varint()?;
    }
    cursor.varint()?;
    match head & FORM {
        EMPTY => {}
        _ if context.kind == ValueKind::Zset && head & SPECIAL != 0 => {
            if head & FORM != RAW {
                return Err(MALFORMED);
            }
            cursor.take(8)?;
        }
        form => {
            decode_packed(cursor, form == LZ4)?;
        }
    }
    Ok(())
}
