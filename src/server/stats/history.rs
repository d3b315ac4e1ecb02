//! The node's main counters over the last minutes, which fill the console's charts when it opens.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kvorum_base::id::NodeId;
use kvorum_metrics::latency_buckets::LatencyBuckets;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

pub(crate) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLES_MAX: usize = 120;

/// The metrics that the charts show.
pub(crate) const SAMPLED_METRICS: [&str; 7] = [
    "uptime_seconds",
    "error_replies_total",
    "memory_used_bytes",
    "log_bytes",
    "hot_keys",
    "cold_keys",
    "keys_on_disk",
];

/// The counters at one time.
#[derive(Clone, Debug)]
pub(crate) struct StatsSample {
    pub(crate) taken: Instant,
    pub(crate) calls: u64,
    pub(crate) latencies: LatencyBuckets,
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
}

/// The samples, oldest first.
#[derive(Debug, Default)]
pub(crate) struct StatsHistory(Mutex<VecDeque<StatsSample>>);

impl StatsHistory {
    pub(crate) fn record(&self, sample: StatsSample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    pub(crate) fn samples(&self) -> Vec<StatsSample> {
        self.0.lock().iter().cloned().collect()
    }
}
