//! Approximate recent access frequency of keys, for `OBJECT FREQ`, on Redis's LFU scale.
//!
//! A block has no space for a counter, so all keys share a count-min sketch (Cormode and
//! Muthukrishnan, 2005): each key has two cells, and the lower one is its estimate. Collisions only
//! add to a cell, so no key's frequency is underestimated.
//!
//! ```text
//!  uses     0   1   …   10      100     1000    a cell rises with decreasing probability,
//!  cell     0   6   …   ~7      ~10     ~20     and decays by one each minute
//! ```

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};

use crate::base::time::UnixMs;

use super::no_touch::is_touch_enabled;

/// Number of cells. Together they fit a core's own cache.
const CELLS: usize = 1 << 16;

/// The starting count of a key that has not been used recently.
const INITIAL_COUNT: u8 = 5;

/// How steeply the probability of an increment falls as a cell rises.
const LOG_FACTOR: u32 = 10;

const MINUTE_MS: u64 = 60_000;

/// A count-min sketch of logarithmic, decaying access counters.
#[derive(Debug, Default)]
pub(super) struct LfuSketch {
    /// Allocated on first use. Without a memory budget, no access is recorded.
    cells: OnceLock<Box<[AtomicU8]>>,
    /// The minute up to which the cells have decayed.
    minute: AtomicU64,
}

impl LfuSketch {
    fn cells_of(&self, hash: u64) -> [&AtomicU8; 2] {
        let cells = self.cells.get_or_init(|| (0..CELLS).map(|_| AtomicU8::new(0)).collect());
        [hash >> 16, hash >> 32].map(|bits| &cells[bits as usize % CELLS])
    }

    /// Records an access to a key, unless the client has [disabled that](super::no_touch).
    pub(super) fn record(&self, hash: u64) {
        let count = self.count(hash);
        let steps = u32::from(count.saturating_sub(INITIAL_COUNT)) * LOG_FACTOR;
        if !is_touch_enabled() || count == u8::MAX || fastrand::u32(..=steps) != 0 {
            return;
        }
        for cell in self.cells_of(hash) {
            // Two concurrent increments may count as one.
            if cell.load(Ordering::Relaxed) <= count {
                cell.store(count.max(INITIAL_COUNT) + 1, Ordering::Relaxed);
            }
        }
    }

    /// A key's estimated recent access frequency.
    pub(super) fn count(&self, hash: u64) -> u8 {
        let [one, other] = self.cells_of(hash).map(|cell| cell.load(Ordering::Relaxed));
        one.min(other)
    }

    /// Decays all cells by the elapsed minutes. Call periodically.
    pub(super) fn decay(&self, now: UnixMs) {
        let minute = now.0 / MINUTE_MS;
        let before = self.minute.swap(minute, Ordering::Relaxed);
        let elapsed_minutes = minute.saturating_sub(before);
        if before > 0 && elapsed_minutes > 0 {
            let elapsed_minutes = u8::try_from(elapsed_minutes).unwrap_or(u8::MAX);
            for cell in self.cells.get().into_iter().flatten() {
                let count = cell.load(Ordering::Relaxed);
                cell.store(count.saturating_sub(elapsed_minutes), Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::storage::store::no_touch::TouchGuard;

    #[test]
    fn count_grows_with_use_and_decays_over_time() {
        let sketch = LfuSketch::default();
        sketch.decay(UnixMs(10 * MINUTE_MS));
        let hash = |key: u64| key.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        for (key, times) in [(1, 1), (2, 100), (3, 10_000)] {
            (0..times).for_each(|_| sketch.record(hash(key)));
        }
        let counts = [0, 1, 2, 3].map(|key| sketch.count(hash(key)));
        assert_eq!(counts[..2], [0, 6]);
        assert!((7..20).contains(&counts[2]) && (25..80).contains(&counts[3]), "{counts:?}");
        let no_touch = TouchGuard::set(false);
        sketch.record(hash(0));
        drop(no_touch);
        sketch.decay(UnixMs(12 * MINUTE_MS));
        assert_eq!(sketch.count(hash(0)), 0);
        assert_eq!(sketch.count(hash(3)), counts[3] - 2);
        sketch.decay(UnixMs(1_000 * MINUTE_MS));
        assert_eq!(sketch.count(hash(3)), 0);
    }
}
