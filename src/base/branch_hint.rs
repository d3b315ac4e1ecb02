//! Branch hints. Moving rare code out of the request path keeps that in the instruction cache.

/// Returns `condition`, and tells the compiler that it rarely holds.
#[inline(always)]
pub(crate) fn unlikely(condition: bool) -> bool {
    #[cold]
    #[inline(always)]
    const fn cold() {}
    if condition {
        cold();
        return true;
    }
    false
}
