//! Branch hints. Moving rare code out of the request path keeps that in the instruction cache.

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
