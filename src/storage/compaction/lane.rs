//! Per-lane compaction state: the estimate of live bytes and the work in progress.

use crate::log::compaction_policy::smoothed_live_bytes;
use kvorum_runtime::time::Instant;

use super::generations::Generations;
use super::rewrite::LaneRewrite;
use super::segment_scan::SegmentScan;

/// A full pass over a lane: it ends when every segment that was sealed at its start has been
/// removed. No live frame is moved twice in one pass.
#[derive(Default)]
struct CompactionPass {
    /// The last sealed segment at the start of the pass.
    last: u32,
    /// The lane's live bytes at the start of the pass.
    live: u64,
    /// Bytes moved since.
    moved: u64,
}

/// Compaction state of one lane.
#[derive(Default)]
pub(super) struct LaneCompaction {
    pub(super) running: bool,
    pub(super) stuck: bool,
    /// The lane cannot be rewritten.
    pub(super) must_scan: bool,
    /// The disk ran full, and the lane has space to reclaim.
    pub(super) reclaims_space: bool,
    /// The lane has a damaged segment, and is compacted until that is gone.
    pub(super) is_damaged: bool,
    /// The last segment that a compaction request covers.
    pub(super) requested_through: Option<u32>,
    /// A scan that waits for the disk; `waits` counts its consecutive failures.
    pub(super) waiting: Option<SegmentScan>,
    pub(super) waits: u32,
    pub(super) generations: Generations,
    /// A rewrite of the oldest generation that has yielded to other lanes.
    pub(super) paused: Option<LaneRewrite>,
    /// The live fraction of the most recently compacted data.
    pub(super) live_ratio: Option<f64>,
    pub(super) live: u64,
    /// The smoothed live bytes that determine the rate, and when they were computed.
    smoothed: Option<(u64, Instant)>,
    pass: CompactionPass,
    /// Average number of copies of a live frame. A crash duplicates frames that were moved before
    /// their old segment was removed, and only an overwrite makes both copies dead.
    copies: f64,
    /// The bytes of those duplicates. Keys that are written later have none.
    duplicates: u64,
}

impl LaneCompaction {
    pub(super) fn update_live(&mut self, stored: u64) {
        self.live = ((stored as f64 * self.copies.max(1.0)) as u64).min(stored + self.duplicates);
    }

    /// Updates and returns the smoothed live bytes that determine the rate.
    pub(super) fn smoothed_live(&mut self, now: Instant) -> u64 {
        let (before, since) = self.smoothed.unwrap_or((self.live, now));
        let live = smoothed_live_bytes(before, self.live, now.duration_since(since));
        self.smoothed = Some((live, now));
        live
    }

    /// Starts a new pass after a full rewrite, which leaves one copy of each live frame. `last` is
    /// the last sealed segment.
    pub(super) fn restart_pass(&mut self, last: u32, stored: u64) {
        self.copies = 1.0;
        self.pass = CompactionPass { last, live: stored, moved: 0 };
    }

    /// Records that `moved` of `size` compacted bytes were live.
    pub(super) fn record_live_ratio(&mut self, moved: u64, size: u64) {
        if size > 0 {
            self.live_ratio = Some(moved as f64 / size as f64);
        }
    }

    /// Estimates from the last live ratio how many of `size` bytes remain to be moved after
    /// `moved`.
    pub(super) fn estimate_remaining(&self, size: u64, moved: u64) -> Option<u64> {
        Some(((size as f64 * self.live_ratio?) as u64).saturating_sub(moved))
    }

    /// Records that all segments up to `number` are removed and another `moved` bytes were live.
    /// `last` is the last sealed segment.
    pub(super) fn record_removed(&mut self, number: u32, moved: u64, last: u32, stored: u64) {
        self.pass.moved += moved;
        if number >= self.pass.last {
            if self.pass.live > 0 {
                self.copies = self.pass.moved as f64 / self.pass.live as f64;
                self.duplicates = self.pass.moved.saturating_sub(self.pass.live);
            }
            self.pass = CompactionPass { last, live: stored, moved: 0 };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Duplicates must not count as dead bytes: moving them would never reclaim anything.
    #[test]
    fn full_pass_measures_duplicate_live_frames() {
        let mut lane = LaneCompaction::default();
        lane.record_removed(1, 70, 3, 100);
        lane.update_live(100);
        assert_eq!(lane.live, 100, "nothing is known before the first full pass");
        lane.record_removed(2, 80, 4, 100);
        lane.update_live(100);
        assert_eq!(lane.live, 100);
        lane.record_removed(3, 70, 5, 100);
        lane.update_live(100);
        assert_eq!(lane.live, 150, "a hundred bytes were moved as a hundred and fifty");
        lane.update_live(1_000);
        assert_eq!(lane.live, 1_050, "new keys have one copy");
        lane.update_live(0);
        assert_eq!(lane.live, 0, "all copies of a deleted key are dead");
        lane.record_removed(4, 40, 6, 100);
        lane.record_removed(5, 40, 7, 100);
        lane.update_live(100);
        assert_eq!(lane.live, 100, "overwriting makes all copies dead");
    }
}
