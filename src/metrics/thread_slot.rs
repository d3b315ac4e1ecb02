//! A small per-thread index, which selects a cache line that other threads do not write.

use std::sync::atomic::{AtomicUsize, Ordering};

/// This thread's index, assigned on first use.
#[inline]
pub fn thread_slot() -> usize {
    static NEXT_SLOT: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static SLOT: usize = NEXT_SLOT.fetch_add(1, Ordering::Relaxed);
    }
    SLOT.with(|slot| *slot)
}
