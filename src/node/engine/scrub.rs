//! Runs the [scrub](kvorum_storage::scrub) of the node's logs and metadata files: once a week, after
//! a start from a checkpoint, or on request.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_base::time::UnixMs;
use kvorum_runtime::task::spawn_blocking;
use kvorum_runtime::time::{Instant, sleep, timeout};
use kvorum_runtime::{info, warn};
use kvorum_storage::scrub::LogScrub;

use super::Engine;
use crate::common::clock;

/// From the end of one scrub to the start of the next.
const INTERVAL_MS: u64 = 7 * 24 * 3_600_000;

/// Interval between checks whether one is due. The first leaves a start alone.
const CHECK_INTERVAL: Duration = Duration::from_secs(3_600);

/// The same until the first check after a start from a checkpoint, which has not read the log.
const CHECKPOINT_CHECK_DELAY: Duration = Duration::from_secs(60);

/// The state of a node's scrub.
#[derive(Debug, Default)]
pub struct Scrubber {
    /// Bytes per second; with 0 it runs only on request, and without a limit.
    rate: AtomicU64,
    is_requested: AtomicBool,
    wake: Notify,
    is_running: AtomicBool,
    /// Bytes of the latest one, and how many of them are done.
    total: AtomicU64,
    done: AtomicU64,
    ended_ms: AtomicU64,
    has_failed: AtomicBool,
    /// How many have begun. Each group then checks its own state file.
    pub(crate) begun: AtomicU64,
}

/// The progress of the latest scrub.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ScrubStats {
    /// Whether it has been requested, and has not ended.
    pub is_running: bool,
    /// Its bytes.
    pub total: u64,
    /// Those that are verified.
    pub done: u64,
    /// Whether a failed disk has kept it from reading everything.
    pub has_failed: bool,
    /// When the last complete one ended; 0 if none has.
    pub last_ended: UnixMs,
}

impl Scrubber {
    /// Sets `scrub-rate`.
    pub fn set_rate(&self, bytes_per_second: u64) {
        self.rate.store(bytes_per_second, Relaxed);
    }

    /// Starts a scrub, unless one is running.
    pub(crate) fn request(&self) {
        if !self.is_running.load(Relaxed) {
            self.is_requested.store(true, Relaxed);
            self.wake.notify_one();
        }
    }

    /// The progress of the latest one.
    pub fn stats(&self) -> ScrubStats {
        ScrubStats {
            is_running: self.is_requested.load(Relaxed) || self.is_running.load(Relaxed),
            total: self.total.load(Relaxed),
            done: self.done.load(Relaxed),
            has_failed: self.has_failed.load(Relaxed),
            last_ended: UnixMs(self.ended_ms.load(Relaxed)),
        }
    }

    fn record_failure(&self, why: &io::Error) {
        self.has_failed.store(true, Relaxed);
        warn!(%why, "the scrub cannot read the disk; it is repeated in an hour");
    }

    /// The time of the last one may be in the future, if the clock was wrong.
    fn is_due(&self, now: UnixMs) -> bool {
        self.rate.load(Relaxed) > 0 && now.0.abs_diff(self.ended_ms.load(Relaxed)) >= INTERVAL_MS
    }
}

impl Engine {
    /// Scrubs whenever that is due or requested, forever.
    pub(crate) async fn scrub_loop(self: Arc<Engine>) {
        let (scrubber, node_state) = (&self.scrubber, self.node_state.clone());
        let last = spawn_blocking(move || node_state.last_scrub()).await.unwrap_or_default();
        scrubber.ended_ms.store(last.0, Relaxed);
        let is_unverified = || {
            scrubber.rate.load(Relaxed) > 0
                && scrubber.begun.load(Relaxed) == 0
                && self.persistence().checkpoints_restored > 0
        };
        loop {
            let delay = if is_unverified() { CHECKPOINT_CHECK_DELAY } else { CHECK_INTERVAL };
            let _ = timeout(delay, scrubber.wake.notified()).await;
            if scrubber.is_requested.load(Relaxed)
                || is_unverified()
                || scrubber.is_due(clock::now())
            {
                scrubber.is_running.store(true, Relaxed);
                self.scrub().await;
                scrubber.is_requested.store(false, Relaxed);
                scrubber.is_running.store(false, Relaxed);
            }
        }
    }

    async fn scrub(self: &Arc<Engine>) {
        let (scrubber, began) = (&self.scrubber, Instant::now());
        let groups = self.attached().into_iter().filter(|group| !group.is_loading());
        let of_engine =
            |engine: Arc<Engine>| Some(LogScrub::new(&engine.store, engine.log.as_ref()?));
        let logs = Vec::from_iter(groups.chain([self.clone()]).filter_map(of_engine));
        scrubber.total.store(logs.iter().map(LogScrub::remaining).sum(), Relaxed);
        scrubber.done.store(0, Relaxed);
        scrubber.has_failed.store(false, Relaxed);
        scrubber.begun.fetch_add(1, Relaxed);
        self.scrub_metadata().await;
        for log in logs {
            self.scrub_log(log).await;
        }
        if scrubber.has_failed.load(Relaxed) {
            return;
        }
        let (node_state, now) = (self.node_state.clone(), clock::now());
        scrubber.ended_ms.store(now.0, Relaxed);
        let megabytes = scrubber.total.load(Relaxed) / 1_000_000;
        info!(megabytes, seconds = began.elapsed().as_secs(), "scrub finished");
        if let Ok(Err(why)) = spawn_blocking(move || node_state.persist_last_scrub(now)).await {
            warn!(%why, "cannot persist the time of the scrub; it is repeated after a restart");
        }
    }

    async fn scrub_metadata(&self) {
        let node_state = self.node_state.clone();
        match spawn_blocking(move || node_state.scrub_files()).await {
            Ok(Ok(names)) => {
                names.into_iter().for_each(|name| self.report_repaired(name.to_owned()))
            }
            Ok(Err(why)) => self.scrubber.record_failure(&why),
            Err(_) => {}
        }
    }

    async fn scrub_log(&self, mut log: LogScrub) {
        let scrubber = &self.scrubber;
        loop {
            let (before, began) = (log.remaining(), Instant::now());
            let Ok((stepped, after)) = spawn_blocking(move || (log.step(), log)).await else {
                return;
            };
            log = after;
            let bytes = before - log.remaining();
            scrubber.done.fetch_add(bytes, Relaxed);
            match stepped {
                Ok(None) => return,
                Ok(Some(read)) => {
                    let micros = (read * 1_000_000).checked_div(scrubber.rate.load(Relaxed));
                    sleep(
                        Duration::from_micros(micros.unwrap_or(0)).saturating_sub(began.elapsed()),
                    )
                    .await;
                }
                Err(why) => return scrubber.record_failure(&why),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn scrub_is_due_a_week_from_the_last_unless_it_is_off() {
        let (scrubber, last) = (Scrubber::default(), 3 * INTERVAL_MS);
        scrubber.ended_ms.store(last, Relaxed);
        assert!(!scrubber.is_due(UnixMs(last + INTERVAL_MS)));
        scrubber.set_rate(1);
        let times = [last - INTERVAL_MS, last, last + INTERVAL_MS - 1, last + INTERVAL_MS];
        assert_eq!(times.map(|now| scrubber.is_due(UnixMs(now))), [true, false, false, true]);
    }
}
