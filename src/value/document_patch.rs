//! A document patch: a write to a long document, given as splices of the text that it replaces.
//!
//! It means what a write of the whole result would, and merges like that. But a replica can only
//! merge it while it stores that earlier text, its *base*.
//!
//! ```text
//! dot │ n varint │ the author's previous write u64 │ base dot │ its n varint
//!     │ { offset varint │ removed bytes varint │ added bytes, varint-prefixed } …
//! ```

use smallvec::SmallVec;

use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::{CountedDot, decode_n};
use kvorum_json::splice::{Splice, spliced};

use super::compact_delta::CompactDelta;
use super::compressed::pack;
use super::document::{DOCUMENT_NAME, documents_of, only_document};
use super::entry::Entry;
use super::record::DOCUMENT_PATCH;
use super::register::{decode_dot, encode_dot};
use super::view::{ValueKind, ViewValue};

/// Each may move the whole text.
const SPLICES_MAX: usize = 256;

/// A write that replaces a document by splices of it.
#[derive(Clone, PartialEq, Debug)]
pub struct DocumentPatch {
    /// The write.
    pub dot: Dot,
    n: u32,
    prev: Hlc,
    /// The write that it replaces.
    pub base: CountedDot,
    /// The changes, in order.
    pub splices: Vec<Splice>,
}

/// Whether `splices` make a value of a text of `size` bytes.
fn fit(splices: &[Splice], size: usize) -> bool {
    let is_value = |size: &usize| (1..=VALUE_SIZE_MAX).contains(size);
    splices.iter().try_fold(size, |size, it| it.size_after(size).filter(is_value)).is_some()
}

impl DocumentPatch {
    /// Decodes a patch from all of `bytes`.
    pub(super) fn decode(bytes: &[u8]) -> Result<DocumentPatch, WireError> {
        const MALFORMED: WireError = WireError::Malformed("document patch");
        let mut cursor = Cursor::new(bytes);
        let (dot, n, prev) = (decode_dot(&mut cursor)?, decode_n(&mut cursor)?, Hlc(cursor.u64()?));
        let base = CountedDot { dot: decode_dot(&mut cursor)?, n: decode_n(&mut cursor)? };
        let mut splices = Vec::new();
        while !cursor.is_empty() && splices.len() < SPLICES_MAX {
            let mut size = || u32::try_from(cursor.varint()?).map_err(|_| MALFORMED);
            let (start, len) = (size()? as usize, size()? as usize);
            splices.push(Splice { removed: start..start + len, added: cursor.bytes()?.to_vec() });
        }
        cursor.end()?;
        let is_ordered = Hlc::ZERO < base.dot.hlc && base.dot.hlc.max(prev) < dot.hlc;
        is_ordered.then_some(DocumentPatch { dot, n, prev, base, splices }).ok_or(MALFORMED)
    }

    /// Whether to log `entry`, which this patch has produced, whole. A replay moves the text for
    /// each patch, and only a log that grows is compacted. So its growth keeps up with that work.
    pub fn needs_state(&self, entry: &Entry) -> bool {
        const PATCHES_PER_STATE: u32 = 4_096;
        const MOVED_SIZE_MIN: usize = 64 << 10;
        let moves_much = |splice: &Splice| {
            splice.removed.len() != splice.added.len()
                && splice.removed.end + MOVED_SIZE_MIN < entry.size()
        };
        self.n.is_multiple_of(PATCHES_PER_STATE) && self.splices.iter().any(moves_much)
    }

    pub(super) fn has_base_in(&self, entry: &Entry) -> bool {
        self.applies_in_place(entry) || self.result_in(entry).is_some()
    }

    fn applies_in_place(&self, entry: &Entry) -> bool {
        only_document(entry)
            .is_some_and(|(dot, text)| dot == self.base.dot && fit(&self.splices, text.len()))
    }

    /// The new text, if the base is among the entry's documents.
    fn result_in(&self, entry: &Entry) -> Option<Vec<u8>> {
        let documents = documents_of(entry);
        let base = documents.siblings().iter().find(|sibling| sibling.dot == self.base.dot)?;
        let ViewValue::Stored(text) = base.view_value() else { return None };
        fit(&self.splices, text.len()).then_some(())?;
        Some(spliced(&text.unpack()?, &self.splices))
    }
}

impl Entry {
    /// Applies `splices` on a replica as the write `dot`, and appends its patch record to `out`.
    /// Returns `false`, having done nothing, unless the entry is one visible document.
    ///
    /// # Panics
    /// As [`Entry::apply`].
    pub fn patch_document(
        &mut self,
        key: &[u8],
        splices: &[Splice],
        (dot, now): (Dot, UnixMs),
        out: &mut impl WireWrite,
    ) -> bool {
        let Some((base, _)) = only_document(self) else { return false };
        if splices.len() > SPLICES_MAX
            || self.only_visible_collection(now).is_none()
            || self.needs_expired_removal(now, false)
        {
            return false;
        }
        assert!(dot.hlc > self.hlc_max(), "a new dot is above every dot seen on the key");
        let base_n = self.context.n_at(base);
        let (n, prev) = self.context.record_next_write(dot);
        self.collections[0].splice_only_value(dot, splices);
        out.put_u8(DOCUMENT_PATCH);
        out.put_bytes(key);
        encode_dot(out, dot);
        out.put_varint(n.into());
        out.put_u64(prev.0);
        encode_dot(out, base);
        out.put_varint(base_n.into());
        for Splice { removed, added } in splices {
            out.put_varint(removed.start as u64);
            out.put_varint(removed.len() as u64);
            out.put_bytes(added);
        }
        true
    }

    /// Merges a patch. Does nothing if its write is unknown and its base is not stored.
    pub(super) fn merge_document_patch(&mut self, patch: &DocumentPatch) {
        let &DocumentPatch { dot, n, prev, base, ref splices } = patch;
        let text = if self.context.contains(dot) {
            // A merge never takes the value of a known write, but may still have to remove its base.
            Vec::new()
        } else if patch.applies_in_place(self) {
            self.collections[0].splice_only_value(dot, splices);
            return self.context.advance(dot, n, Some(prev));
        } else {
            let Some(text) = patch.result_in(self) else { return };
            text
        };
        let mut scratch = Vec::new();
        let whole: CompactDelta<'_> = CompactDelta {
            dot,
            n,
            prev,
            replaced: SmallVec::inline([base]),
            kind: ValueKind::Json,
            name: DOCUMENT_NAME.into(),
            value: Some((pack(&text, &mut scratch), None)),
        };
        self.merge_delta(&whole.to_fragment());
    }
}

#[cfg(test)]
mod tests;
