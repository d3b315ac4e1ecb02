//! The node's main counters over the last minutes, which fill the console's charts when it opens.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::base::id::NodeId;
use crate::metrics::latency_buckets::LatencyBuckets;
use crate::runtime::lock::Mutex;
use crate::runtime::time::Instant;

pub(in crate::server) const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const SAMPLES_MAX: usize = 120;

/// The metrics that the charts show.
pub(in crate::server) const SAMPLED_METRICS: [&str; 6] = [
    "uptime_seconds",
    "error_replies_total",
    "memory_used_bytes",
    "log_bytes",
    "hot_keys",
    "cold_keys",
];

/// The counters at one time.
#[derive(Clone, Debug)]
pub(in crate::server) struct StatsSample {
    pub(in crate::server) taken: Instant,
    pub(in crate::server) calls: u64,
    pub(in crate::server) latencies: LatencyBuckets,
    /// The values of [`SAMPLED_METRICS`].
    pub(in crate::server) metrics: [f64; SAMPLED_METRICS.len()],
    /// The reachable peers, whose own samples end with their processes.
    pub(in crate::server) peers: BTreeMap<NodeId, PeerSample>,
}

/// What a peer's last heartbeat said.
#[derive(Clone, Copy, Debug)]
pub(in crate::server) struct PeerSample {
    pub(in crate::server) commands_per_s: u32,
    pub(in crate::server) memory: u64,
}

/// The samples, oldest first.
#[derive(Debug, Default)]
pub(in crate::server) struct StatsHistory(Mutex<VecDeque<StatsSample>>);

impl StatsHistory {
    pub(in crate::server) fn record(&self, sample: StatsSample) {
        let mut samples = self.0.lock();
        if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    pub(in crate::server) fn samples(&self) -> Vec<StatsSample> {
        self.0.lock().iter().cloned().collect()
    }
}
