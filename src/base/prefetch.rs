//! Software prefetching, so that several cache misses overlap instead of occurring one after the
//! other.
#![allow(unsafe_code)]

/// Bytes per cache line.
const CACHE_LINE_SIZE: usize = 64;

/// Prefetches a cache line that will be needed soon. Any address is allowed.
#[inline]
pub fn prefetch<T>(at: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch reads nothing and never faults.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(at.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = at;
}

/// Prefetches all cache lines that `bytes` spans.
#[inline]
pub fn prefetch_all(bytes: &[u8]) {
    bytes.chunks(CACHE_LINE_SIZE).for_each(|line| prefetch(line.as_ptr()));
    // The slice may be unaligned and end in one more line.
    prefetch(bytes.as_ptr_range().end);
}
