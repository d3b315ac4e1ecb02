//! The memory that this process may use. Linux reports that limit in two places: the machine's
//! total, and the process's cgroups, which is how containers are limited.

use std::fs;
use std::path::Path;

use crate::base::limits::MEMORY_MAX;

use super::parse::{InvalidValue, size};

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

fn read(file: &str) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

/// The limit of this process's cgroups, in bytes, if it is below the machine's memory.
pub(crate) fn container_limit() -> Option<u64> {
    let files = cgroup_limit_files(&read("/proc/self/cgroup"));
    let limit = files.into_iter().filter_map(|file| number(&read(&file))).min()?;
    // An unlimited cgroup reports `max`, or a number larger than any machine's memory.
    total_memory(&read("/proc/meminfo")).is_none_or(|total| limit < total).then_some(limit)
}

/// The memory limit of this process, in bytes; 0 if unknown.
pub(crate) fn memory_limit() -> u64 {
    container_limit().or_else(|| total_memory(&read("/proc/meminfo"))).unwrap_or(0)
}

/// Parses `maxmemory`: a size, or a percentage of the limit.
pub(super) fn maxmemory(text: &str) -> Result<u64, InvalidValue> {
    match text.strip_suffix('%') {
        None => size(text, 0..=MEMORY_MAX),
        Some(percent) => Ok(share_of(memory_limit(), percent)?),
    }
}

fn share_of(limit: u64, percent: &str) -> Result<u64, String> {
    match number(percent) {
        Some(1..=100) if limit == 0 => {
            Err("must be a size, because this system reports no memory limit".to_owned())
        }
        Some(percent @ 1..=100) => Ok((limit / 100 * percent).min(MEMORY_MAX)),
        _ => Err("must be a size, or a percentage from 1% to 100%".to_owned()),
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
    fn percentage_is_a_share_of_a_known_limit() {
        assert_eq!(share_of(2_000, "60"), Ok(1_200));
        for (limit, percent) in [(0, "60"), (2_000, "0"), (2_000, "101"), (2_000, "")] {
            assert!(share_of(limit, percent).is_err(), "{percent} of {limit}");
        }
    }
}
