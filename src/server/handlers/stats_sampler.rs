//! Fills the [history](crate::stats::history) from the metrics.

use std::sync::Arc;

use kvorum_metrics::exposition::MetricSet;
use kvorum_metrics::latency_buckets::LatencyBuckets;
use kvorum_node::Node;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::{Instant, Ticker};

use super::info_metrics;
use crate::Server;
use crate::stats::history::{PeerSample, SAMPLE_INTERVAL, SAMPLED_METRICS, StatsSample};

/// Takes samples until it is cancelled.
pub(crate) async fn sample_loop(server: Arc<Server>) {
    let mut ticks = Ticker::new(SAMPLE_INTERVAL);
    loop {
        ticks.tick().await;
        let sampled = server.clone();
        // A long script holds locks that the key counts need.
        if let Ok(sample) = spawn_blocking(move || take_sample(&sampled)).await {
            server.history.record(sample);
        }
    }
}

fn take_sample(server: &Server) -> StatsSample {
    let mut set = MetricSet::default();
    info_metrics::collect_own(server, &mut set);
    let value = |name| set.unlabelled().find(|one| one.0 == name).map_or(0.0, |one| one.1);
    let (calls, latencies) = application_calls(&server.node);
    let differences = server.node.limiter.settings.differences();
    let has_maxmemory = |peer| {
        value("maxmemory_bytes") > 0.0
            || differences.iter().any(|one| one.node == peer && one.setting == "maxmemory")
    };
    let statuses = server.node.member_statuses().into_iter();
    let peers =
        statuses.filter(|one| !one.is_me && one.reachability.is_linked()).filter_map(|one| {
            let report = one.report?;
            let sample = PeerSample {
                commands_per_s: report.commands_per_s,
                memory: report.fullness?.memory.used,
                is_memory_resident: !has_maxmemory(one.node),
            };
            Some((one.node, sample))
        });
    let (metrics, peers) = (SAMPLED_METRICS.map(value), peers.collect());
    let errors = error_counts(&server.node);
    StatsSample { taken: Instant::now(), calls, latencies, errors, metrics, peers }
}

/// The number of error replies, for each code that has any.
pub(super) fn error_counts(node: &Node) -> Vec<(&'static str, u64)> {
    info_metrics::errors_by_code(node).into_iter().filter(|(_, count)| *count > 0).collect()
}

/// The calls and latencies of all commands but those that watch the cluster, which would be all
/// that a quiet one shows.
pub(super) fn application_calls(node: &Node) -> (u64, LatencyBuckets) {
    let is_monitoring = |name: &str| {
        name.starts_with("kv.report")
            || name == "kv.diagnose"
            || ["kv.ring", "kv.status", "kv.keyspace|list", "hello", "client|no-touch", "info"]
                .contains(&name)
    };
    let (mut calls, mut latencies) = (0, LatencyBuckets::default());
    for (_, totals) in node.metrics().commands.totals().iter().filter(|one| !is_monitoring(one.0)) {
        calls += totals.calls;
        latencies.0.iter_mut().zip(totals.latencies.0).for_each(|(sum, count)| *sum += count);
    }
    (calls, latencies)
}
