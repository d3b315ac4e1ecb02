//! The semilattice laws of a CRDT merge. Every replicated type is tested against them.

use std::fmt::Debug;

/// Scales a default number of cases by `PROPTEST_CASES`, relative to proptest's default of 256.
pub(crate) fn scaled_case_count(base_count: u64) -> u64 {
    base_count * u64::from(proptest::test_runner::Config::default().cases) / 256
}

/// Checks the three laws on `a`, `b`, `c`, and returns the name of a violated one.
///
/// * idempotent: duplicate messages are harmless;
/// * commutative: messages may be reordered;
/// * associative: relays are harmless.
pub(crate) fn violated_law<T: Clone + PartialEq + Debug>(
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
