//! Recent client throughput: `instantaneous_ops_per_sec` and the related INFO fields.

use std::collections::VecDeque;
use std::time::Duration;

use kvorum_metrics::counters::Metrics;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::{Instant, Ticker};

/// The sampling interval, as in Redis.
const SAMPLE_INTERVAL: Duration = Duration::from_millis(100);

/// The number of samples in the window.
const SAMPLES_MAX: usize = 16;

/// Rates per second.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub(crate) struct Throughput {
    pub(crate) commands: f64,
    pub(crate) input_bytes: f64,
    pub(crate) output_bytes: f64,
}

/// A sliding window of counter samples.
#[derive(Debug, Default)]
pub(crate) struct ThroughputSampler(Mutex<VecDeque<(Instant, [u64; 3])>>);

impl ThroughputSampler {
    fn sample(&self, now: Instant, counts: [u64; 3]) {
        let mut samples = self.0.lock();
        samples.push_back((now, counts));
        if samples.len() > SAMPLES_MAX {
            samples.pop_front();
        }
    }

    /// Samples the counters periodically.
    pub(crate) async fn sample_loop(&self, metrics: &Metrics) {
        let counters = [
            &metrics.total_commands_processed,
            &metrics.total_net_input_bytes,
            &metrics.total_net_output_bytes,
        ];
        let mut ticks = Ticker::new(SAMPLE_INTERVAL);
        loop {
            ticks.tick().await;
            self.sample(Instant::now(), counters.map(|counter| counter.value()));
        }
    }

    /// The rates between the oldest and the newest sample.
    pub(crate) fn current(&self) -> Throughput {
        let samples = self.0.lock();
        let (Some((began, first)), Some((ended, last))) = (samples.front(), samples.back()) else {
            return Throughput::default();
        };
        let seconds = ended.duration_since(*began).as_secs_f64();
        // CONFIG RESETSTAT resets the counters.
        let rate = |nth: usize| last[nth].saturating_sub(first[nth]) as f64 / seconds.max(0.001);
        Throughput { commands: rate(0), input_bytes: rate(1), output_bytes: rate(2) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_samples_count() {
        let (rates, began) = (ThroughputSampler::default(), Instant::now());
        assert_eq!(rates.current(), Throughput::default());
        for nth in 0..100 {
            let commands = if nth < 50 { 0 } else { (nth - 50) * 10 };
            rates.sample(began + SAMPLE_INTERVAL * nth as u32, [commands, 1_000, 7 * nth]);
        }
        let Throughput { commands, input_bytes, output_bytes } = rates.current();
        assert_eq!((commands.round(), input_bytes, output_bytes.round()), (100.0, 0.0, 70.0));
    }
}
