//! Asking the processor for memory that will be needed soon: several trips at a time instead of one after the other.
#![allow(unsafe_code)]

/// Bytes that are fetched together.
const LINE: usize = 64;

/// Asks the processor to fetch a cache line that will be needed soon. Any address is legal.
#[inline]
pub fn prefetch<T>(at: *const T) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: a prefetch reads nothing and faults never.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(at.cast());
    }
    #[cfg(not(target_arch = "x86_64"))]
    let _ = at;
}

/// The same of all that `bytes` lie in.
#[inline]
pub fn prefetch_all(bytes: &[u8]) {
    bytes.chunks(LINE).for_each(|line| prefetch(line.as_ptr()));
    // They need not begin where a line does.
    prefetch(bytes.as_ptr_range().end);
}
