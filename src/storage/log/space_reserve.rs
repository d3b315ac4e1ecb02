//! The last free space of a disk is kept for deletes, and for the compaction that they allow.
//!
//! | space | the log | writes |
//! |---|---|---|
//! | less than the reserve | is *low on space*, and compacts what it can | only those that add no data |
//! | half of it, or 2.5 segments a lane | *awaits compaction*, unless that is futile | only flushes |
//! | no next segment | has a fault | on a single node, deletes for a quarter of a segment, then flushes |

use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::sync::{Arc, OnceLock};

use tokio::sync::Notify;

use kvorum_base::limits::PEER_FRAME_SIZE_MAX;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;

use super::Log;
use super::compaction_policy::LIMITED_SEGMENT_SIZE_MIN;
use super::disk::DiskSpace;
use super::lane::{Lane, LogFault};

/// The reserve is this part of the logs, which is two of their segments, within these bounds.
const LOG_DIVISOR: u64 = 8;
const RESERVE_MIN: u64 = 32 << 20;
const RESERVE_MAX: u64 = 1 << 30;

/// Compaction starts on a full disk once this part of a lane is dead. The reserve of a very large log
/// is twice that, so that deletes cannot use it up before.
pub(super) const RECLAIMED_DIVISOR: u64 = 64;

/// It is at most this part of the disk.
const DISK_DIVISOR: u64 = 16;

/// A segment is at most this part of a small disk, so that the reserve can take a copy of it. The last
/// ones are up to four times smaller, because the disk is measured once for each.
const SEGMENT_DIVISOR: u64 = 4 * DISK_DIVISOR;

/// Without a next segment, deletes leave the first part of the active one. Compaction leaves the
/// second, for flushes and a group's seals, and flushes leave the third.
const DELETES_DIVISOR: u32 = 4;
const COPIES_DIVISOR: u32 = 8;
const FLUSHES_DIVISOR: u32 = 32;

/// The largest transaction, and what other writes may take until the disk is measured again.
pub const TIGHT_FREE_MAX: u64 = PEER_FRAME_SIZE_MAX as u64 + (256 << 20);
const TIGHT_AGE_MS_MAX: u64 = 10;

/// A write may take this long to show in a replica's report of its disk.
const REPORT_DELAY_MS: u64 = 2_000;

fn reserve(space: DiskSpace, log_bytes: u64) -> u64 {
    let reserve = (log_bytes / LOG_DIVISOR).clamp(RESERVE_MIN, RESERVE_MAX);
    let reserve = reserve.max(2 * log_bytes / RECLAIMED_DIVISOR);
    reserve.min(space.used.saturating_add(space.free) / DISK_DIVISOR)
}

/// Whether a disk with logs of `log_bytes` has less than its reserve free. Once it `was_low`, it
/// needs half as much again, so that the answer does not change with every segment.
pub fn is_low(space: DiskSpace, log_bytes: u64, was_low: bool) -> bool {
    let reserve = reserve(space, log_bytes);
    space.free < if was_low { reserve + reserve / 2 } else { reserve }
}

/// What a log knows of the space on its disk.
#[derive(Debug, Default)]
pub(super) struct SpaceState {
    is_low: AtomicBool,
    /// Whether compaction has found nothing to free since the last segment was allocated.
    is_compaction_futile: AtomicBool,
    /// 0 if it is not known.
    disk_size: AtomicU64,
    free: AtomicU64,
    /// The free bytes of the replicas that its writes need; 0 if that is no limit.
    replica_free: AtomicU64,
    /// The bytes that the log had appended when their report was made, or before.
    appended_at_report: AtomicU64,
    /// What that becomes next, and when it was measured.
    next_report: Mutex<(u64, UnixMs)>,
    /// The bytes of the transactions that have passed their check, and are not appended yet.
    claimed: AtomicU64,
    /// Whether the largest transaction might not fit, and when that was measured.
    is_tight: AtomicBool,
    tight_at_ms: AtomicU64,
    watcher: OnceLock<Arc<Notify>>,
}

impl SpaceState {
    /// A timer would not do for the watcher: clients can write a whole reserve between two ticks.
    pub(super) fn record_allocation(&self) {
        self.is_compaction_futile.store(false, Relaxed);
        self.wake_watcher();
    }

    fn wake_watcher(&self) {
        self.watcher.get().inspect(|watcher| watcher.notify_one());
    }

    /// The largest segment that the disk allows for so many lanes.
    pub(super) fn segment_size_max(&self, lanes: u16) -> u32 {
        let most = self.disk_size.load(Relaxed) / SEGMENT_DIVISOR;
        let size =
            (self.free.load(Relaxed) / DISK_DIVISOR).clamp(most / 4, most) / u64::from(lanes);
        let size = size.checked_ilog2().map_or(u64::MAX, |log| 1 << log);
        size.clamp(LIMITED_SEGMENT_SIZE_MIN, u32::MAX.into()) as u32
    }
}

impl Log {
    fn space(&self) -> &SpaceState {
        &self.core.context.space
    }

    /// Has `watcher` notified whenever the disk should be measured again.
    pub fn set_space_watcher(&self, watcher: &Arc<Notify>) {
        self.space().watcher.get_or_init(|| watcher.clone());
    }

    /// Records a measurement of its disk, and the answer of [`is_low`].
    pub fn record_space(&self, space: DiskSpace, is_low: bool) {
        self.space().disk_size.store(space.used.saturating_add(space.free), Relaxed);
        self.space().free.store(space.free, Relaxed);
        self.space().is_low.store(is_low, Relaxed);
    }

    /// The largest segment that its disk allows.
    pub(crate) fn segment_size_max(&self) -> u32 {
        self.space().segment_size_max(self.layout.lanes)
    }

    /// Records how many bytes are free on enough other replicas to acknowledge a write.
    pub fn record_replica_space(&self, free: u64, now: UnixMs) {
        let mut next = self.space().next_report.lock();
        if now.0.abs_diff(next.1.0) >= REPORT_DELAY_MS {
            let (appended, _) = std::mem::replace(&mut *next, (self.appended_in_all(), now));
            self.space().appended_at_report.store(appended, Relaxed);
        }
        self.space().replica_free.store(free.max(1), Relaxed);
    }

    fn appended_in_all(&self) -> u64 {
        self.core.lanes.iter().map(|lane| lane.bytes_appended()).sum()
    }

    /// The free bytes of the last measurement, if there was one.
    pub fn recorded_free_space(&self) -> Option<u64> {
        (self.space().disk_size.load(Relaxed) > 0).then(|| self.space().free.load(Relaxed))
    }

    /// Sets `size` bytes aside until they are [released](Self::release_space). Returns those that
    /// others have set aside.
    pub(crate) fn claim_space(&self, size: u64) -> u64 {
        self.space().claimed.fetch_add(size, Relaxed)
    }

    pub(crate) fn release_space(&self, size: u64) {
        self.space().claimed.fetch_sub(size, Relaxed);
    }

    /// Whether they can take what their report lacks and a frame of `size` bytes, and then begin a
    /// segment.
    pub(crate) fn has_replica_space_for(&self, size: u64) -> bool {
        let free = self.space().replica_free.load(Relaxed);
        let reported = self.space().appended_at_report.load(Relaxed);
        let unreported = || self.appended_in_all().saturating_sub(reported);
        [0, u64::MAX].contains(&free) || size + unreported() <= free - free / LOG_DIVISOR
    }

    pub(super) fn free_space(&self) -> u64 {
        self.disk().space(self.dir()).map_or(u64::MAX, |space| space.free)
    }

    /// Whether the disks might not take the largest transaction.
    #[inline]
    pub fn is_tight(&self, now: UnixMs) -> bool {
        if now.0.abs_diff(self.space().tight_at_ms.load(Relaxed)) >= TIGHT_AGE_MS_MAX {
            self.measure_tightness(now);
        }
        self.space().is_tight.load(Relaxed)
    }

    #[cold]
    fn measure_tightness(&self, now: UnixMs) {
        let is_tight =
            self.free_space() < TIGHT_FREE_MAX || !self.has_replica_space_for(TIGHT_FREE_MAX);
        self.space().is_tight.store(is_tight, Relaxed);
        self.space().tight_at_ms.store(now.0, Relaxed);
    }

    /// Whether compaction may copy `size` more bytes in a lane. A group needs the rest to serve reads,
    /// and to remove the segment that the copy is from.
    pub(crate) fn has_space_for_copy(&self, lane: usize, size: usize) -> bool {
        let lane = &self.core.lanes[lane];
        let needed = size as u64 + u64::from(lane.next_size() / COPIES_DIVISOR);
        lane.reserved_space() >= needed || self.free_space() >= needed + u64::from(lane.next_size())
    }

    /// Whether it can copy all of the oldest segment without a fault, which begins once the last
    /// segment is half full.
    pub(crate) fn has_space_for_oldest(&self, number: usize) -> bool {
        let (lane, oldest) = (&self.core.lanes[number], self.segments(number).first().copied());
        let needed = oldest.map_or(0, |it| it.len) + u64::from(lane.next_size() / 2);
        lane.reserved_space().saturating_add(self.free_space() / self.lanes() as u64) >= needed
    }

    /// Whether only the reserve is left.
    pub fn is_low_on_space(&self) -> bool {
        self.space().is_low.load(Relaxed)
    }

    /// Records whether the disk lacks space that compaction cannot free.
    pub(crate) fn set_compaction_futile(&self, is_futile: bool) {
        if self.space().is_compaction_futile.swap(is_futile, Relaxed) != is_futile {
            self.space().wake_watcher();
        }
    }

    /// Whether deletes must pause on a disk with logs of `log_bytes`. Compaction may have to copy a
    /// whole segment before it frees anything, and rewrites pages meanwhile.
    pub fn awaits_compaction(&self, space: DiskSpace, log_bytes: u64) -> bool {
        let share = space.free / self.lanes() as u64;
        let is_spent =
            |lane: &Lane| share + lane.reserved_space() < 5 * u64::from(lane.next_size()) / 2;
        !self.space().is_compaction_futile.load(Relaxed)
            && (space.free < reserve(space, log_bytes) / 2 || self.core.lanes.iter().any(is_spent))
    }

    /// Whether its only fault is the lack of space for a next segment, and the active ones have some
    /// to spare.
    pub fn has_space_for_deletes(&self) -> bool {
        self.has_more_than_part(DELETES_DIVISOR)
    }

    /// The same for a flush, which writes little.
    pub fn has_space_for_flush(&self) -> bool {
        self.has_more_than_part(FLUSHES_DIVISOR)
    }

    fn has_more_than_part(&self, divisor: u32) -> bool {
        self.is_low_on_space()
            && self.core.context.fault_of(|fault| fault != LogFault::Space).is_none()
            && self.core.lanes.iter().all(|lane| {
                let size = lane.buffer.lock().size;
                lane.reserved_space() > u64::from(size / divisor)
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserve_follows_the_logs_within_a_part_of_the_disk() {
        let is_low_mb = |used: u64, free: u64, log: u64, was_low| {
            is_low(DiskSpace { used: used << 20, free: free << 20 }, log << 20, was_low)
        };
        for (used, log, reserve) in [
            (9_000, 1, 32),
            (9_000, 800, 100),
            (1 << 20, 1 << 14, 1_024),
            (1 << 20, 1 << 19, 1 << 14),
            (150, 99, 10),
        ] {
            assert!(
                is_low_mb(used, reserve - 1, log, false) && !is_low_mb(used, reserve, log, false)
            );
            assert!(
                is_low_mb(used, reserve, log, true) && !is_low_mb(used, 2 * reserve, log, true)
            );
        }
        assert!(!is_low(DiskSpace::default(), 1, true), "the space is not known");
    }
}
