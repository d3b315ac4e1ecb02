//! The progress of a start, for INFO and the status.

use std::sync::atomic::Ordering;
use std::time::Duration;

use kvorum_base::time::UnixMs;
use kvorum_runtime::time::Instant;
use kvorum_storage::load::seconds_left;

use super::Engine;

/// Progress of WAL replay.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LoadingStats {
    /// Bytes read.
    pub done: u64,
    /// Total bytes to read.
    pub total: u64,
    /// When the engine was created.
    pub started: UnixMs,
    /// Time spent so far.
    pub elapsed: Duration,
}

impl LoadingStats {
    /// The progress of two replays that run side by side.
    fn plus(self, other: LoadingStats) -> LoadingStats {
        LoadingStats {
            done: self.done + other.done,
            total: self.total + other.total,
            started: self.started.min(other.started),
            elapsed: self.elapsed.max(other.elapsed),
        }
    }

    /// How it stands, phrased to follow "this node …".
    pub(crate) fn phrase(self) -> String {
        if self.done == 0 || self.done >= self.total {
            return "is loading its log".to_owned();
        }
        let (percent, left) = (self.done * 100 / self.total, self.seconds_left().ceil());
        format!("is loading its log: {percent} %, about {left} s to go")
    }

    /// The estimated time until it ends.
    pub fn seconds_left(self) -> f64 {
        seconds_left(self.done, self.total, self.elapsed)
    }
}

impl Engine {
    /// Progress of WAL replay; `None` once it has finished.
    pub fn loading(&self) -> Option<LoadingStats> {
        self.is_loading().then(|| LoadingStats {
            done: self.progress.bytes_done.load(Ordering::Relaxed),
            total: self.progress.bytes_total.load(Ordering::Relaxed),
            started: self.started,
            elapsed: self.progress.started_at.get().map_or(Duration::ZERO, Instant::elapsed),
        })
    }

    /// The same, together with the groups that are being loaded.
    pub fn loading_with_groups(&self) -> Option<LoadingStats> {
        let groups = self.attached();
        let of_groups = groups.iter().filter_map(|group| group.loading());
        of_groups.chain(self.loading()).reduce(LoadingStats::plus)
    }

    /// Whether one of the stores has given up the checkpoint that it started from.
    pub fn has_abandoned_checkpoint(&self) -> bool {
        self.store.has_abandoned_checkpoint()
            || self.attached().iter().any(|it| it.has_abandoned_checkpoint())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn phrase_has_the_progress_of_all_replays_once_that_is_known() {
        let (started, elapsed) = (UnixMs(0), Duration::from_secs(10));
        let waiting = LoadingStats { done: 0, total: 600, started, elapsed: Duration::ZERO };
        assert_eq!(waiting.phrase(), "is loading its log");
        let running = LoadingStats { done: 400, total: 1_000, started, elapsed };
        assert_eq!(waiting.plus(running).phrase(), "is loading its log: 25 %, about 24 s to go");
    }
}
