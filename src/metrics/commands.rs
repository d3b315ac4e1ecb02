//! Per-command statistics: calls, latency and failures.
//!
//! Each thread updates its own shard, and the shards are summed on read, so that threads do not
//! write to the same cache line.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;
use parking_lot::Mutex;

use super::latency_buckets::LatencyBuckets;

/// The histogram's upper bound, in nanoseconds. Longer latencies are clamped to it.
const LATENCY_MAX_NS: u64 = 1_000_000_000;

/// Significant digits of the histogram.
const SIGNIFICANT_DIGITS: u8 = 2;

/// Number of shards; further threads share them.
const SHARDS: usize = 64;

/// The statistics of one command.
#[derive(Clone, Debug)]
pub struct CommandStats {
    /// Number of calls.
    pub calls: u64,
    /// Total time of all calls.
    pub total_time: Duration,
    /// Calls that were rejected before they ran.
    pub rejected: u64,
    /// Calls that ran and returned an error.
    pub failed: u64,
    /// Latency histogram, in nanoseconds. A busy node would fill 32-bit counts within days.
    pub latencies: Histogram<u64>,
}

/// The statistics of one command, with a coarse histogram that is cheap to collect.
#[derive(Clone, Copy, Debug, Default)]
pub struct CommandTotals {
    /// Number of calls.
    pub calls: u64,
    /// Total time of all calls.
    pub total_time: Duration,
    /// Calls that were rejected before they ran.
    pub rejected: u64,
    /// Calls that ran and returned an error.
    pub failed: u64,
    /// The calls that were timed, by duration.
    pub latencies: LatencyBuckets,
}

impl Default for CommandStats {
    fn default() -> CommandStats {
        let latencies = Histogram::new_with_bounds(1, LATENCY_MAX_NS, SIGNIFICANT_DIGITS)
            .expect("bounds that fit");
        CommandStats { calls: 0, total_time: Duration::ZERO, rejected: 0, failed: 0, latencies }
    }
}

impl CommandStats {
    fn add(&mut self, other: &CommandStats) {
        self.calls += other.calls;
        self.total_time += other.total_time;
        self.rejected += other.rejected;
        self.failed += other.failed;
        self.latencies += &other.latencies;
    }
}

#[derive(Debug, Default)]
#[repr(align(128))]
struct CommandStatsShard(Mutex<Vec<(&'static str, Box<CommandStats>)>>);

/// A command, a number of consecutive calls, and their total time if they were timed.
pub type MeasuredCalls = (&'static str, u64, Option<Duration>);

/// The statistics of all commands, sharded by thread.
#[derive(Debug)]
pub struct CommandStatsTable {
    shards: Box<[CommandStatsShard]>,
}

impl Default for CommandStatsTable {
    fn default() -> CommandStatsTable {
        CommandStatsTable { shards: (0..SHARDS).map(|_| CommandStatsShard::default()).collect() }
    }
}

impl CommandStatsTable {
    /// Updates a command's statistics in the shard of the given thread.
    pub fn update(
        &self,
        thread: usize,
        command: &'static str,
        change: impl FnOnce(&mut CommandStats),
    ) {
        change(stats_of(&mut self.shards[thread % SHARDS].0.lock(), command));
    }

    /// Records calls in the shard of the given thread.
    pub fn record_calls(&self, thread: usize, measured: &[MeasuredCalls]) {
        let mut shard = self.shards[thread % SHARDS].0.lock();
        for &(command, calls, elapsed) in measured {
            let stats = stats_of(&mut shard, command);
            stats.calls += calls;
            if let Some(elapsed) = elapsed {
                let each = (elapsed.as_nanos() as u64 / calls.max(1)).clamp(1, LATENCY_MAX_NS);
                stats.total_time += elapsed;
                stats.latencies.saturating_record_n(each, calls);
            }
        }
    }

    /// The number of calls of one command.
    pub fn calls_of(&self, command: &str) -> u64 {
        let calls = |shard: &CommandStatsShard| {
            shard.0.lock().iter().find(|(name, _)| *name == command).map(|(_, stats)| stats.calls)
        };
        self.shards.iter().filter_map(calls).sum()
    }

    /// The summed statistics of all commands, by name.
    pub fn snapshot(&self) -> BTreeMap<&'static str, CommandStats> {
        let mut all: BTreeMap<&'static str, CommandStats> = BTreeMap::new();
        for shard in &self.shards {
            for (command, stats) in &*shard.0.lock() {
                all.entry(command).or_default().add(stats);
            }
        }
        all
    }

    /// Like [`CommandStatsTable::snapshot`], for callers that come every few seconds.
    pub fn totals(&self) -> BTreeMap<&'static str, CommandTotals> {
        let mut all: BTreeMap<&'static str, CommandTotals> = BTreeMap::new();
        for shard in &self.shards {
            for (command, stats) in &*shard.0.lock() {
                let totals = all.entry(command).or_default();
                totals.calls += stats.calls;
                totals.total_time += stats.total_time;
                totals.rejected += stats.rejected;
                totals.failed += stats.failed;
                totals.latencies.add_histogram(&stats.latencies);
            }
        }
        all
    }

    /// Clears all statistics.
    pub fn reset(&self) {
        self.shards.iter().for_each(|shard| shard.0.lock().clear());
    }
}

/// A linear search: the list is short, and frequent commands move to the front.
fn stats_of<'s>(
    shard: &'s mut Vec<(&'static str, Box<CommandStats>)>,
    command: &'static str,
) -> &'s mut CommandStats {
    let found = shard.iter().position(|(known, _)| std::ptr::eq(*known, command));
    let at = found.unwrap_or_else(|| {
        shard.push((command, Box::default()));
        shard.len() - 1
    });
    shard.swap(at.saturating_sub(1), at);
    &mut shard[at.saturating_sub(1)].1
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn per_thread_stats_are_summed() {
        let (commands, us) = (CommandStatsTable::default(), Duration::from_micros);
        commands.record_calls(0, &[("get", 3, Some(us(9)))]);
        commands.record_calls(1, &[("get", 1, Some(us(5)))]);
        commands.record_calls(SHARDS, &[("set", 1, Some(us(40)))]);
        commands.update(1, "get", |stats| stats.failed += 1);
        let all = commands.snapshot();
        assert_eq!(all.keys().copied().collect::<Vec<_>>(), ["get", "set"]);
        let get = &all["get"];
        assert_eq!((get.calls, get.total_time, get.failed), (4, us(14), 1));
        let micros = |part| get.latencies.value_at_quantile(part) / 1_000;
        assert_eq!((get.latencies.len(), micros(0.5), micros(1.0)), (4, 3, 5));
        commands.reset();
        assert!(commands.snapshot().is_empty());
    }
}
