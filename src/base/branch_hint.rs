//! Branch hints. Moving rare code out of the request path keeps that in the instruction cache.
//!
//! Without them and `#[inline(never)]`, pipelined commands take 3 to 4 % more CPU time, though no more
//! instructions. Use both only on that path, and only if a timed run shows a gain.

/// Tells the compiler that the branch which calls this is rarely taken.
#[cold]
#[inline(always)]
pub const fn cold_path() {}

/// Evaluates to the condition, and tells the compiler that it rarely holds. As a function, it would
/// be simplified before it is inlined into a long caller, and lose the hint.
#[macro_export]
macro_rules! unlikely {
    ($condition:expr $(,)?) => {
        if $condition {
            $crate::branch_hint::cold_path();
            true
        } else {
            false
        }
    };
}
