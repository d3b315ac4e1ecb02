//! Waits until the other regions have what a tool has written, so that clients may connect there.

use std::io;
use std::time::Duration;

use kvorum_runtime::thread::sleep;
use kvorum_runtime::time::Instant;

use super::report::TransferReport;
use super::target::TargetCluster;

/// A lag travels in heartbeats, and may be this old.
const REPORT_AGE_MAX: Duration = Duration::from_millis(600);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The longest lag in the text of INFO. `None` unless several regions have reachable members, and
/// none lacks them: the lag toward a region that is cut off does not end.
fn longest_lag(info: &str) -> Option<Duration> {
    let regions = info.lines().filter(|line| line.starts_with("region_"));
    let number = |line: &str, name: &str| -> Option<u64> {
        line.split([':', ',']).find_map(|field| field.strip_prefix(name)?.parse().ok())
    };
    let with_members = regions.filter(|line| number(line, "members=") > Some(0));
    let lag_ms = |line| number(line, "lag_ms=").filter(|_| number(line, "reachable=") > Some(0));
    let lags_ms: Vec<u64> = with_members.map(lag_ms).collect::<Option<_>>()?;
    lags_ms.iter().max().filter(|_| lags_ms.len() > 1).copied().map(Duration::from_millis)
}

/// Returns once no region lacks a write from before the call, or one is unreachable.
pub fn await_regions(target: &TargetCluster, report: &mut TransferReport) -> io::Result<()> {
    let began = Instant::now();
    loop {
        let info = target.ask_until_answered(0, &[b"INFO", b"replication"])?;
        let lag = longest_lag(&String::from_utf8_lossy(info.as_bytes().unwrap_or_default()));
        let Some(lag) = lag.filter(|&lag| lag + REPORT_AGE_MAX > began.elapsed()) else {
            return Ok(());
        };
        let seconds = lag.as_secs_f32();
        report.show_status(|_| format!("waiting for the other regions: lag {seconds:.1} s"));
        sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lag_counts_only_while_all_of_several_regions_are_reachable() {
        let eu = "region:eu\r\nregion_eu:members=3,reachable=3,lag_ms=900\r\n";
        let with_us = |us: &str| longest_lag(&format!("{eu}region_us:{us},lag_ms=0\r\n"));
        assert_eq!(with_us("members=3,reachable=1"), Some(Duration::from_millis(900)));
        assert_eq!(with_us("members=3,reachable=0"), None);
        assert_eq!(with_us("members=0,reachable=0"), None);
    }
}
