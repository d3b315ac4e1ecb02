//! Accessors for cells. A cell is the stored content of one element.

use std::borrow::Cow;

use crate::compressed::PackedBytes;
use crate::digest::TermHasher;
use crate::element::Element;
use crate::register::{Register, Sibling};
use crate::view::{ValueKind, ViewValue};
use kvorum_base::hash::Digest;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::wire::Cursor;

use super::leaf::{Cell, CellUpdate, ElementName, LeafContext, LeafItem, LeafView};

/// Decodes a cell into a register.
pub(crate) fn register_of(cell: &Cell<'_>) -> Register {
    match cell {
        Cell::Single { dot, value, expire_at } => Register::single(*dot, value, *expire_at),
        Cell::Register(bytes) => {
            Register::decode(&mut Cursor::new(bytes)).expect("a stored register decodes")
        }
    }
}

/// Reads the register of a cell.
#[cold]
#[inline(never)] // Common requests skip it.
fn with_register<T>(cell: &Cell<'_>, read: impl FnOnce(&Register) -> T) -> T {
    read(&register_of(cell))
}

/// The update that writes a cell unchanged.
pub(crate) fn cell_to_update<'a>(cell: &Cell<'a>) -> CellUpdate<'a> {
    match *cell {
        Cell::Single { dot, value, expire_at } => CellUpdate::Single { dot, value, expire_at },
        Cell::Register(_) => CellUpdate::Register(register_of(cell)),
    }
}

/// Visits the dot of each value in a cell.
pub(crate) fn for_each_cell_dot(cell: &Cell<'_>, mut visit: impl FnMut(Dot)) {
    match cell {
        Cell::Single { dot, .. } => visit(*dot),
        Cell::Register(_) => for_each_register_dot(cell, &mut visit),
    }
}

#[cold]
fn for_each_register_dot(cell: &Cell<'_>, visit: &mut dyn FnMut(Dot)) {
    register_of(cell).siblings().iter().for_each(|sibling| visit(sibling.dot));
}

/// When the cell's visible value expires.
pub(super) fn expiry_of(cell: &Cell<'_>) -> Option<UnixMs> {
    match cell {
        Cell::Single { expire_at, .. } => *expire_at,
        Cell::Register(bytes) if !Register::may_expire(bytes) => None,
        Cell::Register(_) => with_register(cell, Register::expire_at),
    }
}

/// The visible score of a sorted set cell.
pub(crate) fn score_of(cell: &Cell<'_>) -> f64 {
    match cell {
        Cell::Single { value, .. } => decode_score(value),
        Cell::Register(_) => with_register(cell, Register::score),
    }
}

/// Decodes a stored value as a score.
pub(crate) fn decode_score(value: &PackedBytes<'_>) -> f64 {
    value.bytes.try_into().map_or(0.0, f64::from_le_bytes)
}

/// The digest of an element.
pub(crate) fn digest_of(
    hasher: TermHasher,
    kind: ValueKind,
    name: &[u8],
    cell: &Cell<'_>,
) -> Digest {
    match cell {
        Cell::Single { dot, .. } => hasher.element(kind, name, *dot),
        Cell::Register(_) => {
            with_register(cell, |all| digest_of_register(hasher, kind, name, all.siblings()))
        }
    }
}

pub(super) fn digest_of_register(
    hasher: TermHasher,
    kind: ValueKind,
    name: &[u8],
    siblings: &[Sibling],
) -> Digest {
    let mut sum = Digest::NONE;
    for sibling in siblings {
        sum = sum.plus(hasher.element(kind, name, sibling.dot));
        for inc in &sibling.increments {
            sum = sum.plus(hasher.element_increment(kind, name, sibling.dot, inc.dot()));
        }
    }
    sum
}

/// An element as commands see it.
pub(crate) fn to_element<'a>(kind: ValueKind, item: &LeafItem<'a>) -> Element<'a> {
    let name = match item.name {
        ElementName::Explicit(bytes) => Cow::Borrowed(bytes),
        // List element names are not exposed to clients.
        ElementName::Derived(_) => Cow::Borrowed(&[][..]),
    };
    let name = if kind == ValueKind::List { Cow::Borrowed(&[][..]) } else { name };
    let (value, score) = match kind {
        ValueKind::Zset => (Cow::Borrowed(&[][..]), score_of(&item.cell)),
        _ => (text_of(&item.cell), 0.0),
    };
    Element { name, value, score, expire_at: expiry_of(&item.cell) }
}

/// The same for the member of a set or sorted set at an offset, without decoding its dot. Moves the
/// offset to the next member.
#[inline]
pub(crate) fn member_at<'a>(
    leaf: LeafView<'a>,
    context: LeafContext<'_>,
    at: &mut usize,
) -> Element<'a> {
    let (name, score, end) = leaf.member(context.kind, *at);
    let score = match context.kind {
        ValueKind::Zset => score.unwrap_or_else(|| score_of(&leaf.item(context, *at).cell)),
        _ => 0.0,
    };
    *at = end;
    Element::scored(&leaf.bytes[name], score)
}

/// The visible string of a cell.
pub(crate) fn text_of<'a>(cell: &Cell<'a>) -> Cow<'a, [u8]> {
    match cell {
        Cell::Single { value, .. } => value.unpack().expect("stored LZ4 blocks are valid"),
        Cell::Register(_) => with_register(cell, |register| match register.view_value() {
            Some(ViewValue::Stored(packed)) => {
                Cow::Owned(packed.unpack().expect("stored LZ4 blocks are valid").into_owned())
            }
            Some(ViewValue::Computed(text)) => Cow::Owned(text),
            _ => Cow::Borrowed(&[][..]),
        }),
    }
}

/// Whether the cell is visible at `now`.
pub(crate) fn is_cell_visible(cell: &Cell<'_>, now: UnixMs) -> bool {
    expiry_of(cell).is_none_or(|at| at > now)
}
