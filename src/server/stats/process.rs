//! Process and machine statistics, most of them from `/proc`.
//!
//! Anything that cannot be read is 0 or `unknown`: a request does not fail over a statistic.

use kvorum_runtime::{host, if_simulated};

/// Clock ticks per second in `/proc/self/stat`. Linux guarantees this rate to programs, whatever
/// its internal one is.
const TICKS_PER_SECOND: f64 = 100.0;

/// Reads a `Name:   number kB` line from a `/proc` file, as bytes.
fn kilobytes(file: &str, name: &str) -> u64 {
    let text = host::read_proc(file);
    field(&text, name).unwrap_or(0) * 1_024
}

fn field(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(':'))?;
    rest.split_whitespace().next()?.parse().ok()
}

/// The resident set size, in bytes.
pub(crate) fn resident() -> u64 {
    kilobytes("self/status", "VmRSS")
}

/// The peak of [`resident`].
pub(crate) fn resident_peak() -> u64 {
    kilobytes("self/status", "VmHWM")
}

/// The bytes of all Lua states. They depend on addresses, which a simulation does not repeat.
pub(crate) fn lua_memory() -> u64 {
    if_simulated!(0);
    kvorum_script::engine::total_memory() as u64
}

/// The machine's total memory, in bytes.
pub(crate) fn machine_memory() -> u64 {
    kilobytes("meminfo", "MemTotal")
}

/// The process's system and user CPU time, in seconds.
pub(crate) fn cpu_time() -> (f64, f64) {
    let text = host::read_proc("self/stat");
    ticks(&text).map_or((0.0, 0.0), |(user, system)| {
        (system as f64 / TICKS_PER_SECOND, user as f64 / TICKS_PER_SECOND)
    })
}

/// The user and system ticks.
fn ticks(stat: &str) -> Option<(u64, u64)> {
    // The program's name is in parentheses and may contain anything, so count from the last one.
    let (_, rest) = stat.rsplit_once(')')?;
    let mut fields = rest.split_whitespace().skip(11);
    Some((fields.next()?.parse().ok()?, fields.next()?.parse().ok()?))
}

/// The system's name and version, as `uname -srm` prints them.
pub(crate) fn system() -> String {
    let release = host::read_proc("sys/kernel/osrelease");
    let release = match release.trim() {
        "" => "unknown",
        release => release,
    };
    format!("Linux {release} {}", std::env::consts::ARCH)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_fields_are_found() {
        assert_eq!(field("VmPeak:\t  9 kB\nVmRSS:\t  120 kB\n", "VmRSS"), Some(120));
        assert_eq!(field("VmRSSX: 1 kB\n", "VmRSS"), None);
        let stat = "12 (a) b) R 1 12 12 0 -1 4194304 90 0 0 0 17 5 0 0 20 0 1 0 9 8 7";
        assert_eq!(ticks(stat), Some((17, 5)));
        assert_eq!(ticks("nonsense"), None);
    }

    #[test]
    fn this_process_has_memory() {
        assert!(resident() > 0 && resident_peak() >= resident() / 2);
        assert!(machine_memory() > resident());
        assert!(system().starts_with("Linux "));
    }
}
