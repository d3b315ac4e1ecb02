//! The last free space of a disk is kept for deletes, and for the compaction that they allow.
//!
//! | space | the log | writes |
//! |---|---|---|
//! | less than the reserve | is *low on space*, and compacts what it can | only those that add no data |
//! | no next segment | has a fault | the same without replicas, for a quarter of a segment |

use std::sync::atomic::Ordering::Relaxed;

use super::Log;
use super::disk::DiskSpace;
use super::lane::LogFault;

/// The reserve is this part of the logs, which is two of their segments, within these bounds.
const LOG_DIVISOR: u64 = 8;
const RESERVE_MIN: u64 = 32 << 20;
const RESERVE_MAX: u64 = 1 << 30;

/// It is at most this part of the disk.
const DISK_DIVISOR: u64 = 16;

/// Whether a disk with logs of `log_bytes` has less than its reserve free. Once it `was_low`, it
/// needs half as much again, so that the answer does not change with every segment.
pub fn is_low(space: DiskSpace, log_bytes: u64, was_low: bool) -> bool {
    let reserve = (log_bytes / LOG_DIVISOR).clamp(RESERVE_MIN, RESERVE_MAX);
    let reserve = reserve.min(space.used.saturating_add(space.free) / DISK_DIVISOR);
    space.free < if was_low { reserve + reserve / 2 } else { reserve }
}

impl Log {
    /// Records the answer of [`is_low`].
    pub fn set_low_on_space(&self, is_low: bool) {
        self.is_low_on_space.store(is_low, Relaxed);
    }

    /// Whether only the reserve is left.
    pub fn is_low_on_space(&self) -> bool {
        self.is_low_on_space.load(Relaxed)
    }

    /// Whether its only fault is the lack of space for a next segment, and the active ones have some
    /// to spare.
    pub fn has_space_for_deletes(&self) -> bool {
        self.is_low_on_space()
            && self.core.context.fault_of(|fault| fault != LogFault::Space).is_none()
            && self.core.lanes.iter().all(|lane| {
                let size = lane.buffer.lock().size;
                lane.reserved_space() > u64::from(size / 4)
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
        for (used, log, reserve) in
            [(9_000, 1, 32), (9_000, 800, 100), (1 << 20, 1 << 19, 1_024), (150, 99, 10)]
        {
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
