//! Room for a run of bytes that changes in its middle: as much as the allocator gives anyhow, and no more.

use std::ops::Range;

/// What the allocator makes of a size, about: so that what is left over can be used.
pub(super) fn rounded(size: usize) -> usize {
    if size <= 128 {
        return size.next_multiple_of(16);
    }
    let step = 1 << ((size - 1).ilog2() - 2);
    size.next_multiple_of(step)
}

/// A copy in no more room than it needs.
pub(super) fn fitted(bytes: &[u8]) -> Vec<u8> {
    let mut copy = Vec::with_capacity(rounded(bytes.len()));
    copy.extend_from_slice(bytes);
    copy
}

/// Puts two pieces in the place of some bytes.
#[inline]
pub(super) fn splice(bytes: &mut Vec<u8>, gone: Range<usize>, head: &[u8], tail: &[u8]) {
    let (len, middle) = (bytes.len(), gone.start + head.len());
    let end = middle + tail.len();
    let new_len = end + len - gone.end;
    if new_len > bytes.capacity() {
        // Not by `realloc`, which looks up the old size in memory far away, and copies what is moved again.
        let mut larger = Vec::with_capacity(rounded(new_len));
        for piece in [&bytes[..gone.start], head, tail, &bytes[gone.end..]] {
            larger.extend_from_slice(piece);
        }
        *bytes = larger;
    } else if gone.end == len {
        bytes.truncate(gone.start);
        bytes.extend_from_slice(head);
        bytes.extend_from_slice(tail);
    } else {
        if end != gone.end {
            bytes.resize(len.max(new_len), 0);
            bytes.copy_within(gone.end..len, end);
            bytes.truncate(new_len);
        }
        bytes[gone.start..middle].copy_from_slice(head);
        bytes[middle..end].copy_from_slice(tail);
    }
}

/// Gives back room of which less than half is used.
#[inline]
pub(super) fn trim(bytes: &mut Vec<u8>) {
    if bytes.capacity() > 2 * bytes.len() + 64 {
        *bytes = fitted(bytes);
    }
}
