//! Encodes the [fragment](super::fragment) of a write by the
//! [packed editor](super::packed_editor).
//!
//! Its collection has the entry's actor table and origin, so written elements are copied as they
//! are.

use bytes::BytesMut;

use kvorum_base::time::Dot;
use kvorum_base::wire::WireWrite;

use super::element::tag;
use super::entry::KeyMeta;
use super::packed_entry::PackedEntry;
use super::record_writer::{WriteSpan, encode_fragment_head};
use super::view::ValueKind;

/// The parts of a fragment, until all are known.
#[derive(Debug, Default)]
pub(super) struct PackedFragment {
    replaced: Vec<Dot>,
    /// The written and the removed elements: their number, and their encoding.
    written: (u64, Vec<u8>),
    removed: (u64, Vec<u8>),
}

impl PackedFragment {
    #[inline(never)] // Common requests skip it.
    pub(super) fn clear(&mut self) {
        self.replaced.clear();
        for (count, bytes) in [&mut self.written, &mut self.removed] {
            *count = 0;
            bytes.clear();
        }
    }

    /// Adds an element as its leaf has it now, which is empty if it was removed.
    pub(super) fn add(
        &mut self,
        (kind, name): (ValueKind, &[u8]),
        replaced: Option<Dot>,
        element: &[u8],
        is_first: bool,
    ) {
        self.replaced.extend(replaced);
        let (count, bytes) = if element.is_empty() { &mut self.removed } else { &mut self.written };
        *count += 1;
        if element.is_empty() {
            bytes.put_u8(tag(kind));
            return bytes.put_bytes(name);
        }
        bytes.put(element);
        if is_first && kind.is_ordered_by_name() {
            bytes.rotate_right(element.len());
        }
    }

    /// Appends the record of a write that has left `entry` with this metadata. `None`, and nothing
    /// appended, if it may have touched an element twice.
    pub(super) fn encode(
        &mut self,
        (key, entry): (&[u8], &PackedEntry<'_>),
        write @ (_, first, _): WriteSpan,
        meta: Option<&KeyMeta>,
        out: &mut BytesMut,
    ) -> Option<()> {
        let PackedFragment { replaced, written, removed } = self;
        let is_replaced = meta.is_none_or(|meta| meta.dot != entry.meta.dot);
        if is_replaced {
            replaced.push(entry.meta.dot);
        }
        let meta = meta.filter(|_| is_replaced || entry.is_new());
        replaced.sort_unstable();
        if written.0 > 0 && removed.0 > 0
            || replaced.last().is_some_and(|dot| *dot >= first)
            || replaced.windows(2).any(|pair| pair[0] == pair[1])
        {
            return None;
        }
        let counted = |dot| entry.vector.counted(dot, first.actor);
        encode_fragment_head(out, key, write, (replaced, &counted), meta);
        if written.0 > 0 {
            out.put(entry.layout);
            out.put_varint(written.0);
            out.put_bytes(&written.1);
        } else {
            out.put_u8(0);
        }
        out.put_varint(removed.0);
        out.put(&removed.1);
        Some(())
    }
}
