//! The semilattice laws of a CRDT merge. Every replicated type is tested against them.

use std::fmt::Debug;

use kvorum_base::tests::seeds::env_number;

/// Scales a default number of cases by `PROPTEST_CASES`, relative to proptest's default of 256.
pub fn scaled_case_count(base_count: u64) -> u64 {
    base_count * env_number("PROPTEST_CASES").unwrap_or(256) / 256
}

/// Checks the three laws on `a`, `b`, `c`, and returns the name of a violated one.
///
/// * idempotent: duplicate messages are harmless;
/// * commutative: messages may be reordered;
/// * associative: relays are harmless.
pub fn violated_law<T: Clone + PartialEq + Debug>(
    (a, b, c): (&T, &T, &T),
    merge: impl Fn(&mut T, &T),
) -> Option<&'static str> {
    let merged = |x: &T, y: &T| {
        let mut out = x.clone();
        merge(&mut out, y);
        out
    };
    if merged(a, a) != *a {
        return Some("idempotent");
    }
    if merged(a, b) != merged(b, a) {
        return Some("commutative");
    }
    if merged(&merged(a, b), c) != merged(a, &merged(b, c)) {
        return Some("associative");
    }
    None
}
