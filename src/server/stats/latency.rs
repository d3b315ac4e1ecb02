//! The latency monitor: spikes of at least `latency-monitor-threshold` milliseconds, by event.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::unix_time;

/// Samples kept per event: the longest spike of each second.
pub(crate) const SAMPLES_MAX: usize = 160;

/// One latency spike.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LatencySample {
    /// Unix seconds.
    pub(crate) at: u64,
    pub(crate) ms: u64,
}

/// The recent spikes of one event.
#[derive(Debug, Default)]
pub(crate) struct LatencySeries {
    pub(crate) samples: VecDeque<LatencySample>,
    pub(crate) longest: u64,
}

/// The recorded latency spikes, by event.
#[derive(Debug, Default)]
pub(crate) struct LatencyMonitor(pub(crate) Mutex<BTreeMap<&'static str, LatencySeries>>);

/// The current time in Unix seconds.
pub(crate) fn seconds_now() -> u64 {
    unix_time().as_secs()
}

impl LatencySeries {
    pub(crate) fn record(&mut self, new: LatencySample) {
        self.longest = self.longest.max(new.ms);
        match self.samples.back_mut() {
            Some(last) if last.at == new.at => last.ms = last.ms.max(new.ms),
            _ => self.samples.push_back(new),
        }
        if self.samples.len() > SAMPLES_MAX {
            self.samples.pop_front();
        }
    }
}

impl LatencyMonitor {
    /// Records a latency spike.
    pub(crate) fn record(&self, event: &'static str, took: Duration) {
        let sample = LatencySample { at: seconds_now(), ms: took.as_millis() as u64 };
        self.0.lock().entry(event).or_default().record(sample);
    }
}
