//! Changes the value of a collection's only element in place, however long it is.

use kvorum_base::time::Dot;
use kvorum_json::splice::Splice;

use super::capacity::{shrink_if_sparse, splice};
use super::leaf::{Cell, raw_head};
use super::{CachedDigest, Collection};
use crate::compressed::PackedBytes;
use crate::document::DOCUMENT_NAME;

impl Collection {
    /// The dot and the value of a document that has no siblings.
    pub(crate) fn only_value(&self) -> Option<(Dot, PackedBytes<'_>)> {
        match self.cell(DOCUMENT_NAME).filter(|_| self.len() == 1)? {
            Cell::Single { dot, value, expire_at: None } => Some((dot, value)),
            _ => None,
        }
    }

    /// Applies `splices` to that value as the write `dot`, and leaves it uncompressed.
    ///
    /// # Panics
    /// If there is none, or they do not lie within it.
    pub(crate) fn splice_only_value(&mut self, dot: Dot, splices: &[Splice]) {
        let (base, value) = self.only_value().expect("the caller has found the value");
        let stored_len = value.bytes.len();
        let unpacked =
            value.lz4.then(|| value.unpack().expect("stored LZ4 blocks are valid").into_owned());
        if let Some(CachedDigest { hasher, sum, .. }) = self.cached_digest.as_deref_mut() {
            let term = |dot| hasher.element(self.kind, DOCUMENT_NAME, dot);
            *sum = sum.minus(term(base)).plus(term(dot));
        }
        // With the new dot as the origin, the head keeps its size and the text its place.
        self.actors = [dot.actor].into_iter().collect();
        self.chunks.update(self.chunks.first(), |leaf| {
            let (bytes, mut head_len) = (&mut leaf.bytes, 0);
            match unpacked {
                Some(text) => *bytes = text,
                None => head_len = bytes.len() - stored_len,
            }
            for Splice { removed, added } in splices {
                splice(bytes, head_len + removed.start..head_len + removed.end, &[added]);
            }
            let head = raw_head(DOCUMENT_NAME, bytes.len() - head_len);
            splice(bytes, 0..head_len, &[head.bytes()]);
            shrink_if_sparse(bytes);
            leaf.hlc = dot.hlc.0;
            (self.used_bytes, self.capacity_bytes) = (bytes.len(), bytes.capacity());
        });
    }
}
