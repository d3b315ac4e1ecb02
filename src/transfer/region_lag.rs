//! Waits until the other regions have what a tool has written, so that clients may connect there.

use std::io;
use std::time::Duration;

use kvorum_runtime::thread::sleep;
use kvorum_runtime::time::Instant;

use super::report::TransferReport;
use super::target::TargetCluster;

/// A lag travels in heartbeats, and may be this old.
const REPORT_AGE_MAX: Duration = Duration::from_millis(600);
/// The backlog that is awaited can fill a link, and hold up its heartbeats.
const SILENCE_MAX: Duration = Duration::from_secs(30);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// What INFO says of the regions that have members.
#[derive(Default, PartialEq, Debug)]
struct Regions {
    count: usize,
    longest_lag: Duration,
    /// The name of one without a reachable member.
    unreachable: Option<String>,
}

impl Regions {
    fn parse(info: &str) -> Regions {
        let mut regions = Regions::default();
        let lines = info.lines().filter_map(|line| line.strip_prefix("region_")?.split_once(':'));
        for (name, fields) in lines {
            let number = |name: &str| -> u64 {
                let value = fields.split(',').find_map(|field| field.strip_prefix(name));
                value.and_then(|it| it.parse().ok()).unwrap_or(0)
            };
            if number("members=") == 0 {
                continue;
            }
            regions.count += 1;
            regions.longest_lag = regions.longest_lag.max(Duration::from_millis(number("lag_ms=")));
            if number("reachable=") == 0 {
                regions.unreachable = Some(name.escape_debug().to_string());
            }
        }
        regions
    }
}

/// Returns once no region lacks a write from before the call. The lag toward a region that is cut
/// off does not end, so that gets a warning instead.
pub fn await_regions(target: &TargetCluster, report: &mut TransferReport) -> io::Result<()> {
    let began = Instant::now();
    let mut all_reached_at: Option<Instant> = None;
    loop {
        let info = target.ask_until_answered(0, &[b"INFO", b"replication"])?;
        let regions = Regions::parse(&String::from_utf8_lossy(info.as_bytes().unwrap_or_default()));
        match regions.unreachable {
            _ if regions.count < 2 => return Ok(()),
            None if regions.longest_lag + REPORT_AGE_MAX <= began.elapsed() => return Ok(()),
            None => all_reached_at = Some(Instant::now()),
            Some(_) if all_reached_at.is_some_and(|at| at.elapsed() < SILENCE_MAX) => {}
            Some(name) => {
                report.remark(format!(
                    "warning: region {name} is unreachable, and may lack keys; connect no clients \
                     there until kvorum cluster status shows no lag"
                ));
                return Ok(());
            }
        }
        let seconds = regions.longest_lag.as_secs_f32();
        report.show_status(|_| format!("waiting for the other regions: lag {seconds:.1} s"));
        sleep(POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_regions_with_members_count() {
        let eu = "region:eu\r\nregion_eu:members=3,reachable=3,lag_ms=900\r\n";
        let with_us = |us: &str| Regions::parse(&format!("{eu}region_us:{us},lag_ms=0\r\n"));
        let both = Regions { count: 2, longest_lag: Duration::from_millis(900), unreachable: None };
        assert_eq!(with_us("members=3,reachable=1"), both);
        assert_eq!(with_us("members=3,reachable=0").unreachable.as_deref(), Some("us"));
        assert_eq!(with_us("members=0,reachable=0"), Regions { count: 1, ..both });
    }
}
