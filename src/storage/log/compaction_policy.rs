//! Compaction policy: when and how fast a lane is compacted, and how large its segments are.
//!
//! Compaction starts when a lane reaches 2.0 times its live bytes and stops at 1.8. The rate rises
//! with the excess over 2.0 and peaks at 2.2 (for small lanes, up to 16 MiB later). With segments
//! of a sixteenth of the live bytes, two of them preallocated and one moved but not yet removed,
//! space amplification stays within 2.5 for lanes with at least 64 MiB live. Logs up to 64 MiB are
//! not compacted: if a few keys are overwritten constantly, the later a segment is compacted, the
//! less of it is live. Under `maxdisk`, that size and the segments shrink to fit the lane's share,
//! and [fewer dead bytes](dead_percent_within) are tolerated if the live ones leave too little room.
//!
//! On a full disk, every lane with more than a few dead bytes is compacted, however small it is.
//!
//! A lane that is less than a quarter live is [rewritten](crate::compaction::rewrite)
//! instead of scanned. Otherwise its oldest generation, a quarter of the lane, is rewritten if its
//! live data is [small enough](LaneBytes::with_moved) to be on disk twice for a while. That second
//! copy is counted in advance.
//!
//! Invariant: the rate increases monotonically with the excess, so for any write rate the excess
//! settles where the two rates are equal. When many keys expire at once the excess jumps, and
//! clients would notice the burst of compaction. The rate therefore uses live bytes that [decay
//! slowly](smoothed_live_bytes).

use std::time::Duration;

use super::space_reserve::RECLAIMED_DIVISOR;

/// Default maximum segment size, in bytes. Larger segments bring no benefit.
#[cfg(test)]
pub(crate) const SEGMENT_SIZE_DEFAULT: u32 = 64 << 20;

/// Segment size of a small store, in bytes.
const SEGMENT_SIZE_MIN: u32 = 4 << 20;

/// The same on a small disk, or under a small `maxdisk`.
pub(super) const LIMITED_SEGMENT_SIZE_MIN: u64 = 256 << 10;

/// A lane's live bytes fill this many segments, unless those would exceed the configured size.
const SEGMENTS_PER_LIVE_SET: u64 = 16;

/// Logs up to this many bytes are not compacted, like Redis's AOF.
const LOG_SIZE_MIN: u64 = 64 << 20;

/// Lanes up to this many bytes are not compacted, however many there are.
const LANE_SIZE_MIN: u64 = 16 << 20;

/// Compaction starts at this many dead bytes per 100 live ones, if there is room for them.
pub(crate) const DEAD_PERCENT_DEFAULT: u64 = 100;

/// With fewer dead bytes, compaction would move more than four bytes to free one.
const DEAD_PERCENT_MIN: u64 = 25;

/// Minimum compaction rate, in bytes per second.
pub(crate) const RATE_MIN: u64 = 8 << 20;

/// How many times [`RATE_MIN`] doubles up to the maximum rate of 2 GiB per second.
const RATE_DOUBLINGS: u32 = 8;
pub(crate) const RATE_MAX: u64 = RATE_MIN << RATE_DOUBLINGS;

/// Half-life of the smoothed live bytes.
const HALF_LIFE_SECONDS: f64 = 6.0;

/// The smoothed live bytes that determine a lane's rate, given the value `before` from `elapsed`
/// ago.
pub(crate) fn smoothed_live_bytes(before: u64, live: u64, elapsed: Duration) -> u64 {
    let left = before as f64 * (-elapsed.as_secs_f64() / HALF_LIFE_SECONDS).exp2();
    live.max(left as u64)
}

/// The sizes of a lane, in bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LaneBytes {
    /// All segments including the active one, minus the scanned part of the oldest.
    pub all: u64,
    /// The size without dead frames.
    pub live: u64,
    /// The active segment.
    pub active: u64,
    /// A lane up to this size is not compacted: see [`lane_size_min`].
    pub size_min: u64,
    /// The dead bytes per 100 live ones at which compaction starts.
    pub dead_percent: u64,
}

impl LaneBytes {
    fn dead_max(&self) -> u64 {
        self.live * self.dead_percent / 100
    }

    fn threshold(&self) -> u64 {
        (self.live + self.dead_max()).max(self.size_min)
    }

    /// By how much the lane exceeds the size at which compaction starts.
    pub(crate) fn excess(&self) -> u64 {
        self.all.saturating_sub(self.threshold())
    }

    /// Whether the oldest segment should be compacted. The threshold is lower while `running`
    /// (hysteresis), so that compaction does not restart with every write.
    pub(crate) fn needs_compaction(&self, running: bool) -> bool {
        let dead = if running { self.dead_max() * 4 / 5 } else { self.dead_max() };
        let enough = (self.live + dead).max(self.size_min);
        self.all > enough && self.all > self.active
    }

    /// Whether compaction is worthwhile on a full disk. Unless it `is_thorough`, it must free at
    /// least one byte per four moved.
    pub(crate) fn has_reclaimable(&self, is_thorough: bool) -> bool {
        let dead_min = self.all / if is_thorough { RECLAIMED_DIVISOR } else { 5 };
        self.all > self.live + dead_min && self.all > self.active
    }

    /// Whether so little is live that the whole lane should be rewritten. That moves at most a
    /// third of a byte per byte freed.
    pub(crate) fn is_mostly_dead(&self) -> bool {
        self.all / 4 > self.live
    }

    /// Target size of a generation; `None` if the lane is too small to need generations.
    pub(crate) fn generation_size(&self) -> Option<u64> {
        (self.live >= self.size_min / 4).then(|| self.threshold() / 4)
    }

    /// The sizes after `moved` bytes are appended and before any are freed; `None` if `moved` is
    /// too much. The current size does not matter: if compaction is behind, a scan would fall
    /// further behind.
    pub(crate) fn with_moved(self, moved: u64) -> Option<LaneBytes> {
        (moved <= self.threshold() / 8).then_some(LaneBytes { all: self.all + moved, ..self })
    }

    /// Compaction rate in bytes per second. It rises with the excess until it outpaces any writer.
    pub(crate) fn rate(&self) -> u64 {
        let excess = self.excess() as f64;
        let tolerance =
            (self.dead_max() / 5).max(self.size_min / 4).max(LIMITED_SEGMENT_SIZE_MIN) as f64;
        let doublings = (excess / tolerance).min(1.0) * f64::from(RATE_DOUBLINGS);
        (RATE_MIN as f64 * doublings.exp2()) as u64
    }
}

/// The size up to which each of `lanes` lanes is not compacted.
pub(crate) fn lane_size_min(lanes: usize) -> u64 {
    (LOG_SIZE_MIN / lanes.max(1) as u64).max(LANE_SIZE_MIN)
}

/// Target segment size in bytes for a lane with `live` bytes, at most `configured`. With few large
/// segments, the preallocated and half-dead ones would be too large a share.
pub(crate) fn segment_size(live: u64, configured: u32) -> u32 {
    let share = (live / SEGMENTS_PER_LIVE_SET).min(u64::from(u32::MAX)) as u32;
    // A power of two, so that it seldom changes.
    let rounded = share.checked_ilog2().map_or(0, |log| 1 << log);
    rounded.max(SEGMENT_SIZE_MIN).min(configured)
}

/// The limits for a lane of a node that has `share` bytes of `maxdisk` per lane: on its
/// [uncompacted size](lane_size_min), and on its segment size. Compacted lanes take up to three
/// quarters of `maxdisk`, and these must fit in the rest.
pub(crate) fn limits_within(share: u64) -> (u64, u32) {
    (share / 8, (share / 32).clamp(LIMITED_SEGMENT_SIZE_MIN, u32::MAX.into()) as u32)
}

/// The dead bytes per 100 live ones with which a node's logs fill two thirds of their `room`.
///
/// Eviction and admission keep the keys within a third of it, but neither can remove tombstones, or
/// refuse what peers replicate.
pub(crate) fn dead_percent_within(room: u64, live: u64) -> u64 {
    let dead = (room / 3 * 2).saturating_sub(live);
    (dead.saturating_mul(100) / live.max(1)).clamp(DEAD_PERCENT_MIN, DEAD_PERCENT_DEFAULT)
}
