//! Capacity management for byte buffers that are edited in place: use the allocator's whole size
//! class, and no more.

use std::ops::Range;

/// Rounds a size up to the allocator's approximate size class, so that the slack is usable.
pub(super) fn round_to_size_class(size: usize) -> usize {
    if size <= 128 {
        return size.next_multiple_of(16);
    }
    let step = 1 << ((size - 1).ilog2() - 2);
    size.next_multiple_of(step)
}

/// A copy with the smallest sufficient capacity.
pub(super) fn copy_fitted(bytes: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(round_to_size_class(bytes.len()));
    copy.extend_from_slice(bytes);
    copy
}

/// Replaces a byte range with two pieces.
#[inline]
pub(super) fn splice(bytes: &mut Vec<u8>, replaced: Range<usize>, head: &[u8], tail: &[u8]) {
    let (len, middle) = (bytes.len(), replaced.start + head.len());
    let end = middle + tail.len();
    let new_len = end + len - replaced.end;
    if new_len > bytes.capacity() {
        // Avoid `realloc`: it takes a cache miss to look up the old size, and the tail would be
        // copied twice.
        let mut larger = Vec::with_capacity(round_to_size_class(new_len));
        for piece in [&bytes[..replaced.start], head, tail, &bytes[replaced.end..]] {
            larger.extend_from_slice(piece);
        }
        *bytes = larger;
    } else if replaced.end == len {
        bytes.truncate(replaced.start);
        bytes.extend_from_slice(head);
        bytes.extend_from_slice(tail);
    } else {
        if end != replaced.end {
            bytes.resize(len.max(new_len), 0);
            bytes.copy_within(replaced.end..len, end);
            bytes.truncate(new_len);
        }
        bytes[replaced.start..middle].copy_from_slice(head);
        bytes[middle..end].copy_from_slice(tail);
    }
}

/// Shrinks a buffer that is less than half full.
#[inline]
pub(super) fn shrink_if_sparse(bytes: &mut Vec<u8>) {
    if bytes.capacity() > 2 * bytes.len() + 64 {
        *bytes = copy_fitted(bytes);
    }
}
