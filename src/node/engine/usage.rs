//! Memory and disk usage of this node, sent with every heartbeat.

use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_config::memory_limit::memory_limit;
use kvorum_coordinator::data_limits::disk_claim;
use kvorum_membership::usage::{MemberUsage, ResourceUsage};
use kvorum_runtime::time::Instant;
use kvorum_storage::log::disk::{DiskSpace, local_disk};

use super::Engine;
use super::maintenance::resident_bytes;

/// `maxdisk` divided by this is left for preallocated segments and the copies of compaction.
const HEADROOM_DIVISOR: u64 = 8;

/// Reading the memory limit takes dozens of system calls, and it rarely changes.
const MEMORY_LIMIT_AGE_MAX: Duration = Duration::from_secs(30);

/// Usage of the file system of `dir`.
fn disk_usage(dir: &Path) -> ResourceUsage {
    let DiskSpace { used, free } = local_disk().space(dir).unwrap_or_default();
    ResourceUsage { used, limit: used.saturating_add(free) }
}

impl Engine {
    /// The latest measurement of memory and disk usage.
    pub fn usage(&self) -> MemberUsage {
        *self.usage.lock()
    }

    /// The bytes that count against `maxdisk`, in all stores.
    pub(crate) fn disk_claim(&self) -> u64 {
        let groups = self.attached();
        let stores = groups.iter().map(|group| &group.store).chain([&self.store]);
        stores.map(|store| disk_claim(store.stored(|_| true), store.page_stats().0)).sum()
    }

    /// By how much the node's files may grow within `maxdisk`.
    pub(crate) fn spare_disk_bytes(&self) -> u64 {
        match self.data_limits().disk {
            0 => u64::MAX,
            limit => {
                let used = self.persistence().log_bytes + self.memory().paged;
                limit.saturating_sub(limit / HEADROOM_DIVISOR + used)
            }
        }
    }

    fn recent_memory_limit(&self) -> u64 {
        let mut cached = self.memory_limit.lock();
        cached.take_if(|(_, at)| at.elapsed() >= MEMORY_LIMIT_AGE_MAX);
        cached.get_or_insert_with(|| (memory_limit(), Instant::now())).0
    }

    /// Measures memory and disk usage. Call periodically.
    pub(crate) fn measure_usage(&self) {
        let memory = match self.budget.load(Ordering::Relaxed) {
            0 => ResourceUsage { used: resident_bytes(), limit: self.recent_memory_limit() },
            limit => ResourceUsage { used: self.total_used(), limit },
        };
        let disk = self.log.as_ref().map_or(ResourceUsage::default(), |log| disk_usage(log.dir()));
        let maxdisk = self.data_limits().disk;
        // The other members lower their own limit to this one, so a full disk must not change it.
        // To them, a disk at its limit is one that cannot be written.
        let disk = match maxdisk {
            0 => disk,
            limit if disk.is_full() => ResourceUsage { used: limit, limit },
            limit => ResourceUsage { used: self.disk_claim().min(limit - 1), limit },
        };
        *self.usage.lock() = MemberUsage { memory, disk };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_reports_memory_and_disk() {
        assert!(memory_limit() > 0);
        let ResourceUsage { used, limit } = disk_usage(Path::new("/"));
        assert!(0 < used && used <= limit);
        assert_eq!(disk_usage(Path::new("/no such folder")), ResourceUsage::default());
    }
}
