//! The memory of a node's search indexes. It counts toward `maxmemory`, and cannot be spilled.
//!
//! ```text
//!  0 ───────────── a half ───────────── three quarters ─────────── maxmemory
//!     values spill   │ writes that grow are refused │ the largest index is freed
//! ```
//!
//! A cache evicts keys instead, and their documents leave the indexes with them.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use super::Engine;

/// What the indexes of all stores of a node use, and may use.
#[derive(Debug, Default)]
pub(crate) struct IndexMemory {
    used: AtomicUsize,
    /// 0 if unlimited.
    size_max: AtomicUsize,
    is_of_cache: AtomicBool,
    /// Whether an index has been freed because it does not fit.
    pub(crate) has_overflow: AtomicBool,
    /// Whether writes that grow the data are refused. Each group's engine has a copy.
    is_full: AtomicBool,
}

impl IndexMemory {
    pub(crate) fn used(&self) -> usize {
        self.used.load(Relaxed)
    }

    /// Records that one index takes `new` bytes instead of `old`.
    pub(crate) fn resize(&self, old: usize, new: usize) {
        self.used.fetch_add(new.wrapping_sub(old), Relaxed);
    }

    /// The size above which an index must be freed.
    pub(crate) fn size_max(&self) -> Option<usize> {
        Some(self.size_max.load(Relaxed)).filter(|&size| size > 0)
    }

    /// Whether the indexes are above that size.
    pub(crate) fn is_exceeded(&self) -> bool {
        self.size_max().is_some_and(|size_max| self.used() > size_max)
    }

    /// Whether eviction may make them smaller.
    pub(crate) fn is_of_cache(&self) -> bool {
        self.is_of_cache.load(Relaxed)
    }

    /// Whether the node refuses writes or searches because of them.
    pub(crate) fn lacks_room(&self) -> bool {
        self.is_full() || self.has_overflow.load(Relaxed)
    }

    #[inline]
    pub(super) fn is_full(&self) -> bool {
        self.is_full.load(Relaxed)
    }
}

impl Engine {
    /// Applies `maxmemory` to the indexes. `is_cache` says that eviction keeps it.
    pub(crate) fn limit_indexes(&self, is_cache: bool) {
        let (indexes, limit) = (&self.indexes, self.budget.load(Relaxed) as usize);
        indexes.size_max.store(if is_cache { limit } else { limit - limit / 4 }, Relaxed);
        indexes.is_of_cache.store(is_cache, Relaxed);
        let is_full = limit > 0 && !is_cache && indexes.used() > limit / 2;
        if indexes.is_full.swap(is_full, Relaxed) || is_full {
            self.attached().iter().for_each(|group| group.indexes.is_full.store(is_full, Relaxed));
        }
    }
}
