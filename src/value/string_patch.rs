//! A patch: a write to a long string, given as the bytes in which it differs from the string that
//! it replaces.
//!
//! It means what a SET of the whole result would, and merges like that. But a replica can only
//! merge it while it stores that earlier string, its *base*.
//!
//! ```text
//! context │ dot │ base dot │ expires u8 [ expire_at varint ] │ length varint
//!         │ { offset varint │ bytes, varint-prefixed } …
//! ```

pub mod history;

use std::borrow::Cow;

use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::unlikely;
use kvorum_base::wire::{Cursor, StackBuffer, WireError, WireWrite};
use kvorum_causality::context::CausalContext;

use super::collection::leaf::CellUpdate;
use super::compressed::PackedBytes;
use super::document::{DOCUMENT_NAME, only_document};
use super::entry::{Entry, KeyMeta};
use super::record::STRING_PATCH;
use super::register::{CounterBase, PackedBuf, Register, Sibling, decode_dot, encode_dot};
use super::view::ValueKind;

/// A shorter string is written whole.
pub const PATCHED_SIZE_MIN: Threshold = Threshold { product: 1 << 10, tests: 512 };

/// Bytes that [`StringEdit::between`] compares at once.
const COMPARED_SIZE: usize = 64;

/// A change of some bytes of a string.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StringEdit<'a> {
    /// The new length. Added bytes are zero unless a piece covers them.
    pub len: usize,
    /// Offsets, and the bytes to write there. They end within the new length.
    pub pieces: Vec<(usize, Cow<'a, [u8]>)>,
}

impl<'a> StringEdit<'a> {
    /// Writes `bytes` at `offset` of a string of `len` bytes, which grows if necessary.
    pub fn at(len: usize, offset: usize, bytes: Cow<'a, [u8]>) -> StringEdit<'a> {
        StringEdit { len: len.max(offset + bytes.len()), pieces: [(offset, bytes)].into() }
    }

    /// The edit that turns `old` into `new`, which is as long.
    pub fn between(old: &[u8], new: &[u8]) -> StringEdit<'static> {
        let mut edit = StringEdit { len: new.len(), pieces: Vec::new() };
        let blocks = old.chunks(COMPARED_SIZE).zip(new.chunks(COMPARED_SIZE)).enumerate();
        for (nth, (old, new)) in blocks.filter(|(_, (old, new))| old != new) {
            let differs = |at: &usize| old[*at] != new[*at];
            let first = (0..new.len()).find(differs).unwrap_or(0);
            let last = (0..new.len()).rfind(differs).unwrap_or(0);
            edit.pieces.push((nth * COMPARED_SIZE + first, new[first..=last].to_vec().into()));
        }
        edit
    }

    /// Applies the edit.
    pub fn apply_to(&self, string: &mut Vec<u8>) {
        if unlikely!(self.len > string.capacity()) {
            // Doubling would hide up to half of the memory from the accounting.
            string.reserve_exact(self.len + string.len() / 8 - string.len());
        }
        string.resize(self.len, 0);
        for (offset, bytes) in &self.pieces {
            string[*offset..offset + bytes.len()].copy_from_slice(bytes);
        }
    }

    /// The result of applying it to `string`.
    pub fn applied_to(&self, string: &[u8]) -> Vec<u8> {
        let mut result = Vec::with_capacity(self.len.max(string.len()));
        result.extend_from_slice(string);
        self.apply_to(&mut result);
        result
    }
}

/// A write that replaces a string by an edit of it.
#[derive(Clone, PartialEq, Debug)]
pub struct StringPatch<'a> {
    /// The author's context after the write.
    pub(super) context: CausalContext,
    pub(super) dot: Dot,
    base: Dot,
    expire_at: Option<UnixMs>,
    edit: StringEdit<'a>,
}

impl<'a> StringPatch<'a> {
    /// Whether a plain string written as `dot` is neither the base nor a successor of the patch.
    pub fn is_unrelated_to(&self, dot: Dot) -> bool {
        dot != self.base && (dot.actor != self.dot.actor || dot.hlc < self.dot.hlc)
    }

    pub(super) fn has_base_in(&self, entry: &Entry) -> bool {
        entry.string.position_of_value(self.base).is_some()
    }

    /// Decodes a patch from all of `bytes`.
    pub(super) fn decode(bytes: &'a [u8]) -> Result<StringPatch<'a>, WireError> {
        const MALFORMED: WireError = WireError::Malformed("patch");
        let mut cursor = Cursor::new(bytes);
        let context = CausalContext::decode(&mut cursor)?;
        let (dot, base) = (decode_dot(&mut cursor)?, decode_dot(&mut cursor)?);
        let expire_at = match cursor.u8()? {
            0 => None,
            1 => Some(UnixMs(cursor.varint()?)),
            _ => return Err(MALFORMED),
        };
        let len = cursor.varint()?;
        let is_ordered = base < dot && context.contains(base) && context.contains(dot);
        if !is_ordered || len > VALUE_SIZE_MAX as u64 {
            return Err(MALFORMED);
        }
        let mut edit = StringEdit { len: len as usize, pieces: Vec::new() };
        while !cursor.is_empty() {
            let (offset, bytes) = (cursor.varint()?, cursor.bytes()?);
            if offset.saturating_add(bytes.len() as u64) > len {
                return Err(MALFORMED);
            }
            edit.pieces.push((offset as usize, bytes.into()));
        }
        Ok(StringPatch { context, dot, base, expire_at, edit })
    }
}

impl Entry {
    /// Applies `edit` on a replica as the write `dot`, and appends its patch record to `out`.
    /// Returns `false`, having done nothing, unless the entry is one visible string.
    ///
    /// # Panics
    /// As [`Entry::apply`].
    pub fn patch_string(
        &mut self,
        key: &[u8],
        edit: &StringEdit<'_>,
        (dot, now): (Dot, UnixMs),
        out: &mut impl WireWrite,
    ) -> bool {
        let (Some((base, _, None)), [_], []) =
            (self.string.as_single(), &self.meta[..], &self.collections[..])
        else {
            return false;
        };
        let visible = self.visible(now).filter(|_| !self.needs_expired_removal(now, false));
        let Some((_, expire_at)) = visible else { return false };
        assert!(dot.hlc > self.hlc_max(), "a new dot is above every dot seen on the key");
        self.context.record_next_write(dot);
        self.meta[0] = KeyMeta { dot, kind: ValueKind::String, expire_at };
        self.string.edit_single(dot, |string| edit.apply_to(string));
        out.put_u8(STRING_PATCH);
        out.put_bytes(key);
        self.context.encode(out);
        let mut fields = StackBuffer::new();
        encode_dot(&mut fields, dot);
        encode_dot(&mut fields, base);
        fields.put_u8(u8::from(expire_at.is_some()));
        expire_at.into_iter().for_each(|at| fields.put_varint(at.0));
        fields.put_varint(edit.len as u64);
        fields.flush_before(&[], out);
        for (offset, bytes) in &edit.pieces {
            fields.put_varint(*offset as u64);
            fields.put_varint(bytes.len() as u64);
            fields.flush_before(bytes, out);
        }
        true
    }

    /// Merges a patch. Does nothing if its write is unknown and its base is not stored.
    pub(super) fn merge_patch(&mut self, patch: &StringPatch<'_>) {
        let StringPatch { context, dot, base, expire_at, edit } = patch;
        let value = match self.context.contains(*dot) {
            // A merge never takes the value of a known write.
            true => PackedBuf::pack(&[]),
            // The merge removes the base, so its buffer is free.
            false => match self.string.take_value(*base) {
                Some(value) => value.edited(|string| edit.apply_to(string)),
                None => return,
            },
        };
        self.merge(&Entry {
            context: context.clone(),
            meta: [KeyMeta { dot: *dot, kind: ValueKind::String, expire_at: *expire_at }].into(),
            string: register_of(*dot, value),
            ..Entry::new()
        });
    }

    /// The string or document with its dot, if it is the only value and is stored uncompressed.
    pub fn uncompressed_value(&self) -> Option<(Dot, PackedBuf)> {
        if let Some((dot, text)) = only_document(self) {
            return (!text.lz4).then(|| (dot, PackedBuf::copy(&text)));
        }
        let (dot, value, _) = self.string.as_single().filter(|_| !self.has_large_collection())?;
        (!value.as_packed().lz4).then(|| (dot, value.clone()))
    }

    /// The stored bytes of the only string with its dot, unless the entry has more than that.
    pub fn only_string(&self) -> Option<(Dot, PackedBytes<'_>)> {
        let (dot, value, _) = self.string.as_single().filter(|_| !self.has_large_collection())?;
        Some((dot, value.as_packed()))
    }

    /// The dot of the only string or document.
    pub fn only_value_dot(&self) -> Option<Dot> {
        only_document(self).or_else(|| self.only_string()).map(|(dot, _)| dot)
    }

    /// The dot of its string, unless that has siblings.
    pub fn only_string_dot(&self) -> Option<Dot> {
        Some(self.string.as_single()?.0)
    }

    /// Stores [that value](Self::only_value_dot), which `dot` has written, as `packed`.
    pub fn repack_value(&mut self, dot: Dot, packed: PackedBuf) {
        if only_document(self).is_some() {
            let new = CellUpdate::Single { dot, value: packed.as_packed(), expire_at: None };
            self.collections[0].update(DOCUMENT_NAME, |_| new);
            return self.collections[0].shrink_to_fit();
        }
        self.string = register_of(dot, packed);
    }
}

fn register_of(dot: Dot, value: PackedBuf) -> Register {
    Register::from_sibling(Sibling::new(dot, CounterBase::Value(value)))
}

#[cfg(test)]
mod tests;
