//! The node's main counters over the last day, which fill the console's charts when it opens.
//!
//! Old samples are thinned out. Counters are totals, so the rest still give exact averages.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_metrics::latency_buckets::LatencyBuckets;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);

/// Pairs of a step and a span, in samples. All are kept for ten minutes, one per minute for an
/// hour, and one per quarter of an hour for a day.
const RETENTION: [(u64, u64); 3] = [(1, 120), (12, 720), (180, 17_280)];

/// The metrics that the console shows over time.
pub(crate) const SAMPLED_METRICS: [&str; 11] = [
    "uptime_seconds",
    "error_replies_total",
    "memory_used_bytes",
    "log_bytes",
    "hot_keys",
    "cold_keys",
    "keys_on_disk",
    "resident_memory_bytes",
    "exchanges_total",
    "exchange_keys_differing_total",
    "read_repairs_total",
];

/// The counters at one time.
#[derive(Clone, Debug)]
pub(crate) struct StatsSample {
    pub(crate) taken: Instant,
    pub(crate) calls: u64,
    pub(crate) latencies: LatencyBuckets,
    /// The error replies, for each code that has any.
    pub(crate) errors: Vec<(&'static str, u64)>,
    /// The values of [`SAMPLED_METRICS`].
    pub(crate) metrics: [f64; SAMPLED_METRICS.len()],
    /// The reachable peers, whose own samples end with their processes.
    pub(crate) peers: BTreeMap<NodeId, PeerSample>,
}

/// What a peer's last heartbeat said.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PeerSample {
    pub(crate) commands_per_s: u32,
    pub(crate) memory: u64,
    /// Whether `memory` is that of its process. With `maxmemory` it is that of its data.
    pub(crate) is_memory_resident: bool,
}

/// The samples with their serial numbers, oldest first.
#[derive(Debug, Default)]
pub(crate) struct StatsHistory(Mutex<VecDeque<(u64, StatsSample)>>);

impl StatsHistory {
    pub(crate) fn record(&self, sample: StatsSample) {
        let mut samples = self.0.lock();
        let newest = samples.back().map_or(0, |(number, _)| number + 1);
        samples.push_back((newest, sample));
        samples.retain(|(number, _)| {
            RETENTION.iter().any(|&(step, span)| number % step == 0 && newest - number < span)
        });
    }

    pub(crate) fn samples(&self) -> Vec<StatsSample> {
        self.0.lock().iter().map(|(_, sample)| sample.clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_of_two_days_keeps_one_day_and_all_of_ten_minutes() {
        const DAY: u64 = 17_280;
        let history = StatsHistory::default();
        for calls in 0..2 * DAY {
            history.record(StatsSample {
                taken: Instant::now(),
                calls,
                latencies: LatencyBuckets::default(),
                errors: Vec::new(),
                metrics: Default::default(),
                peers: BTreeMap::new(),
            });
        }
        let kept = Vec::from_iter(history.samples().iter().map(|sample| sample.calls));
        assert_eq!((kept.len(), kept[0]), (120 + 50 + 92, DAY));
        assert_eq!(kept[50 + 92..], Vec::from_iter(2 * DAY - 120..2 * DAY));
    }
}
