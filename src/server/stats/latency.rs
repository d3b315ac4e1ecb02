//! The latency monitor: spikes of at least `latency-monitor-threshold` milliseconds, by event.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use crate::runtime::lock::Mutex;
use crate::runtime::time::unix_time;

/// Samples kept per event: the longest spike of each second.
pub(in crate::server) const SAMPLES_MAX: usize = 160;

/// One latency spike.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::server) struct LatencySample {
    /// Unix seconds.
    pub(in crate::server) at: u64,
    pub(in crate::server) ms: u64,
}

/// The recent spikes of one event.
#[derive(Debug, Default)]
pub(in crate::server) struct LatencySeries {
    pub(in crate::server) samples: VecDeque<LatencySample>,
    pub(in crate::server) longest: u64,
}

/// The recorded latency spikes, by event.
#[derive(Debug, Default)]
pub(in crate::server) struct LatencyMonitor(
    pub(in crate::server) Mutex<BTreeMap<&'static str, LatencySeries>>,
);

/// The current time in Unix seconds.
pub(in crate::server) fn seconds_now() -> u64 {
    unix_time().as_secs()
}

impl LatencySeries {
    pub(in crate::server) fn record(&mut self, new: LatencySample) {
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
    pub(in crate::server) fn record(&self, event: &'static str, took: Duration) {
        let sample = LatencySample { at: seconds_now(), ms: took.as_millis() as u64 };
        self.0.lock().entry(event).or_default().record(sample);
    }
}
