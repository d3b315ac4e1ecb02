//! Capacity management for byte buffers that are edited in place: use the allocator's whole size
//! class, and no more.

use std::ops::Range;

use kvorum_base::unlikely;
use kvorum_base::wire::append_pieces;

/// Rounds a size up to the allocator's approximate size class, so that the slack is usable.
pub(super) fn round_to_size_class(size: usize) -> usize {
    if size <= 128 {
        return size.next_multiple_of(16);
    }
    let step = 1 << ((size - 1).ilog2() - 2);
    (size + step - 1) & !(step - 1)
}

/// A copy with the smallest sufficient capacity.
pub(super) fn copy_fitted(bytes: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(round_to_size_class(bytes.len()));
    copy.extend_from_slice(bytes);
    copy
}

/// Removes a byte range.
#[inline]
pub(super) fn remove_range(bytes: &mut Vec<u8>, removed: Range<usize>) {
    let new_len = bytes.len() - removed.len();
    bytes.copy_within(removed.end.., removed.start);
    bytes.truncate(new_len);
}

/// Replaces a byte range by `len` unspecified bytes.
#[inline]
fn resize_range(bytes: &mut Vec<u8>, replaced: Range<usize>, len: usize) {
    let (old_len, end) = (bytes.len(), replaced.start + len);
    let new_len = end + old_len - replaced.end;
    if new_len > old_len {
        bytes.resize(new_len, 0);
    }
    if end != replaced.end && replaced.end != old_len {
        bytes.copy_within(replaced.end..old_len, end);
    }
    bytes.truncate(new_len);
}

/// Replaces a byte range with these pieces.
pub(super) fn splice(bytes: &mut Vec<u8>, replaced: Range<usize>, pieces: &[&[u8]]) {
    let len = pieces.iter().fold(0, |len, piece| piece.len().saturating_add(len));
    let new_len = bytes.len() + len - replaced.len();
    if unlikely!(new_len > bytes.capacity()) {
        // Avoid `realloc`: it takes a cache miss to look up the old size.
        let mut larger = Vec::with_capacity(round_to_size_class(new_len));
        larger.extend_from_slice(bytes);
        *bytes = larger;
    }
    let mut at = replaced.start;
    if replaced.end == bytes.len() {
        bytes.truncate(at);
        return append_pieces(bytes, pieces);
    }
    resize_range(bytes, replaced, len);
    for piece in pieces {
        bytes[at..at + piece.len()].copy_from_slice(piece);
        at += piece.len();
    }
}

/// Shrinks a buffer that is less than half full.
#[inline]
pub(super) fn shrink_if_sparse(bytes: &mut Vec<u8>) {
    if bytes.capacity() > 2 * bytes.len() + 64 {
        *bytes = copy_fitted(bytes);
    }
}
