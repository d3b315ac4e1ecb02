//! Instructions that an older x86 processor lacks, chosen at run time.

/// Runs `work`, compiled for AVX2 and POPCNT if this processor has them. That applies only to code
/// that is inlined here, so the closure needs `#[inline(always)]`.
#[allow(unsafe_code)]
#[inline]
pub fn with_wide_vectors<T>(work: impl FnOnce() -> T) -> T {
    #[cfg(target_arch = "x86_64")]
    if is_x86_feature_detected!("avx2") && is_x86_feature_detected!("popcnt") {
        #[target_feature(enable = "avx2,popcnt")]
        fn with_avx2<T>(work: impl FnOnce() -> T) -> T {
            work()
        }
        // SAFETY: this processor has both features.
        return unsafe { with_avx2(work) };
    }
    work()
}
