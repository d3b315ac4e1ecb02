//! Memory and disk usage of this node, sent with every heartbeat.
//!
//! Without `maxmemory` a node dies when the system runs out of memory for it. Linux reports that
//! limit in two places: the machine's total, and the process's cgroups, which is how containers are
//! limited.

use std::fs;
use std::path::Path;
use std::sync::atomic::Ordering;

use rustix::fs::statvfs;

use crate::coordinator::data_limits::disk_claim;
use crate::membership::usage::{MemberUsage, ResourceUsage};

use super::Engine;
use super::maintenance::resident_bytes;

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// The cgroup v1 limit. A container sees its own limit at this path.
const CGROUP_V1_LIMIT: &str = "/sys/fs/cgroup/memory/memory.limit_in_bytes";

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// The machine's total memory, in bytes.
fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(number(line.trim().strip_suffix("kB")?)? * 1_024)
}

/// The limit files of the process's cgroup and all its ancestors, given `/proc/self/cgroup`.
fn cgroup_limit_files(groups: &str) -> Vec<String> {
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/")).unwrap_or_default();
    let ancestors = Path::new(own).ancestors();
    let of = |group: &Path| format!("{CGROUP_ROOT}/{}/memory.max", group.display());
    ancestors.map(of).chain([CGROUP_V1_LIMIT.to_owned()]).collect()
}

/// The memory limit of this process, in bytes; 0 if unknown.
fn memory_limit() -> u64 {
    let read = |file: &str| fs::read_to_string(file).unwrap_or_default();
    // An unlimited cgroup reports `max`, or a number larger than any machine's memory.
    let limits = cgroup_limit_files(&read("/proc/self/cgroup"))
        .into_iter()
        .filter_map(|file| number(&read(&file)));
    limits.chain(total_memory(&read("/proc/meminfo"))).min().unwrap_or(0)
}

/// Usage of the file system of `dir` as `df` counts it: blocks reserved for root are not available.
fn disk_usage(dir: &Path) -> ResourceUsage {
    let Ok(stats) = statvfs(dir) else { return ResourceUsage::default() };
    let used = stats.f_blocks.saturating_sub(stats.f_bfree);
    let bytes = |blocks: u64| blocks.saturating_mul(stats.f_frsize);
    ResourceUsage { used: bytes(used), limit: bytes(used + stats.f_bavail) }
}

impl Engine {
    /// The latest measurement of memory and disk usage.
    pub(in crate::node) fn usage(&self) -> MemberUsage {
        *self.usage.lock()
    }

    /// The bytes that count against `maxdisk`, in all stores.
    pub fn disk_claim(&self) -> u64 {
        let groups = self.attached();
        let stores = groups.iter().map(|group| &group.store).chain([&self.store]);
        stores.map(|store| disk_claim(store.stored(|_| true), store.page_stats().0)).sum()
    }

    /// Measures memory and disk usage. Call periodically.
    pub(in crate::node) fn measure_usage(&self) {
        let memory = match self.budget.load(Ordering::Relaxed) {
            0 => ResourceUsage { used: resident_bytes(), limit: memory_limit() },
            limit => ResourceUsage { used: self.total_used(), limit },
        };
        let disk = self.log.as_ref().map_or(ResourceUsage::default(), |log| disk_usage(log.dir()));
        let maxdisk = self.data_limits().disk;
        let disk = match maxdisk > 0 && disk.used < disk.limit {
            // To the other members, a disk at its limit is one that cannot be written.
            true => ResourceUsage { used: self.disk_claim().min(maxdisk - 1), limit: maxdisk },
            false => disk,
        };
        *self.usage.lock() = MemberUsage { memory, disk };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_files_include_all_ancestor_cgroups() {
        let second = "1:name=systemd:/\n0::/system.slice/kvorum.service\n";
        assert_eq!(
            cgroup_limit_files(second),
            [
                "/sys/fs/cgroup/system.slice/kvorum.service/memory.max",
                "/sys/fs/cgroup/system.slice/memory.max",
                "/sys/fs/cgroup//memory.max",
                CGROUP_V1_LIMIT
            ]
        );
        assert_eq!(cgroup_limit_files("0::/\n"), ["/sys/fs/cgroup//memory.max", CGROUP_V1_LIMIT]);
        assert_eq!(total_memory("MemTotal:       16 kB\nMemFree: 3 kB\n"), Some(16_384));
        assert_eq!([number("max\n"), number("4096\n")], [None, Some(4_096)]);
    }

    #[test]
    fn host_reports_memory_and_disk() {
        assert!(memory_limit() > 0);
        let ResourceUsage { used, limit } = disk_usage(Path::new("/"));
        assert!(0 < used && used <= limit);
        assert_eq!(disk_usage(Path::new("/no such folder")), ResourceUsage::default());
    }
}
