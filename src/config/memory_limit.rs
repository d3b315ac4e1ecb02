//! The memory that this process may use. Linux reports that limit in two places: the machine's
//! total, and the process's cgroups, which is how containers are limited.

use std::fs;
use std::path::Path;

use kvorum_base::limits::MEMORY_MAX;

use super::parse::{InvalidValue, size};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// Each file that may limit a cgroup, after its controller. The hierarchy of cgroup v2 names none.
/// Beyond `memory.high` a process is not killed, but throttled too heavily to serve.
const LIMIT_FILES: [(&str, &str); 3] =
    [("", "memory.max"), ("", "memory.high"), ("memory", "memory.limit_in_bytes")];

fn number(text: &str) -> Option<u64> {
    text.trim().parse().ok()
}

/// The machine's total memory, in bytes.
fn total_memory(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    Some(number(line.trim().strip_suffix("kB")?)? * 1_024)
}

/// The path of the process's cgroup for `controller`, given `/proc/self/cgroup`.
fn own_cgroup<'a>(groups: &'a str, controller: &str) -> Option<&'a str> {
    groups.lines().find_map(|line| {
        let (controllers, path) = line.split_once(':')?.1.split_once(":/")?;
        controllers.split(',').any(|name| name == controller).then_some(path)
    })
}

/// The lowest limit of the process's cgroups and their ancestors, which are mounted at `root`. A
/// container sees its own limit at the top, whatever path `groups` names.
fn cgroup_limit(root: &Path, groups: &str) -> Option<u64> {
    let files = LIMIT_FILES.into_iter().flat_map(|(controller, file)| {
        let own = Path::new(own_cgroup(groups, controller).unwrap_or_default());
        own.ancestors().map(move |group| root.join(controller).join(group).join(file))
    });
    files.filter_map(|file| number(&read(file))).min()
}

fn read(file: impl AsRef<Path>) -> String {
    fs::read_to_string(file).unwrap_or_default()
}

/// The limit of this process's cgroups, in bytes, if it is below the machine's memory.
pub fn container_limit() -> Option<u64> {
    let limit = cgroup_limit(Path::new(CGROUP_ROOT), &read("/proc/self/cgroup"))?;
    // An unlimited cgroup reports `max`, or a number larger than any machine's memory.
    total_memory(&read("/proc/meminfo")).is_none_or(|total| limit < total).then_some(limit)
}

/// The memory limit of this process, in bytes; 0 if unknown.
pub fn memory_limit() -> u64 {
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
    fn lowest_limit_of_own_and_ancestor_cgroups_counts_in_both_versions() {
        let root = tempfile::tempdir().unwrap();
        let groups = "5:cpu:/other\n4:blkio,memory:/old/kvorum\n0::/new/kvorum\n";
        for (file, text, expected) in [
            ("new/kvorum/memory.max", "max\n", None),
            ("memory/other/memory.limit_in_bytes", "1\n", None),
            ("memory/memory.limit_in_bytes", "90\n", Some(90)),
            ("memory/old/kvorum/memory.limit_in_bytes", "80\n", Some(80)),
            ("memory.max", "70\n", Some(70)),
            ("new/memory.max", "60\n", Some(60)),
            ("new/kvorum/memory.high", "50\n", Some(50)),
        ] {
            let path = root.path().join(file);
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
            assert_eq!(cgroup_limit(root.path(), groups), expected, "{file}");
        }
        assert_eq!(cgroup_limit(root.path(), "0::/\n"), Some(70));
        assert_eq!(total_memory("MemTotal:       16 kB\nMemFree: 3 kB\n"), Some(16_384));
    }

    #[test]
    fn percentage_is_a_share_of_a_known_limit() {
        assert_eq!(share_of(2_000, "60"), Ok(1_200));
        for (limit, percent) in [(0, "60"), (2_000, "0"), (2_000, "101"), (2_000, "")] {
            assert!(share_of(limit, percent).is_err(), "{percent} of {limit}");
        }
    }
}
