//! Bounds how much a write adds to a document, without running it. A path with many matches
//! repeats the arguments for each.

use kvorum_json::limits::DOCUMENT_SIZE_MAX;

/// Whether a path of this request may have a wildcard, a union, a slice, a filter or a descent.
pub fn may_match_many(args: &[&[u8]]) -> bool {
    // JSON.MSET has a key, a path and a value for each document.
    args.iter().skip(2).step_by(3).any(|path| {
        path.iter().any(|byte| b"*,:?".contains(byte)) || path.windows(2).any(|it| it == b"..")
    })
}

/// The most that arguments of `size` bytes then add to a text of `len` bytes.
pub fn growth_bound(size: usize, len: usize) -> usize {
    // Each match has at least one byte and a separator.
    size.saturating_mul(len / 2).min(DOCUMENT_SIZE_MAX)
}
