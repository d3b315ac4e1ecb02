//! A number for each thread, by which it finds a line of memory that other threads do not write.

use std::sync::atomic::{AtomicUsize, Ordering};

/// The number of this thread among those that asked.
#[inline]
pub fn seat() -> usize {
    static SEATS: AtomicUsize = AtomicUsize::new(0);
    thread_local! {
        static SEAT: usize = SEATS.fetch_add(1, Ordering::Relaxed);
    }
    SEAT.with(|seat| *seat)
}
