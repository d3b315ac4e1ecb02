//! Keeps a sink up to date: paces the rounds, and begins a new base after each break.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use kvorum_base::size::format_bytes;
use kvorum_runtime::thread::sleep;
use kvorum_runtime::time::Instant;

use super::connection::{FeedConnection, RoundStart, RoundSummary};
use super::{FollowerKind, NAMES_OVERFLOW, Setback};
use crate::printable;
use crate::report::{TransferReport, counted};
use crate::stop_request::StopRequest;
use crate::target::{OUTAGE_MAX, TargetCluster};

/// The longest interval between rounds. A node drops a feed that is not read for ten minutes.
pub const INTERVAL_MAX: Duration = Duration::from_secs(300);

/// When the names of an interval do not fit on a node, it is divided by this, down to the minimum.
const OVERFLOW_DIVISOR: u32 = 4;
const SHORTENED_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// A pause is so many times as long as its round, which bounds the cluster's work. Without a limit,
/// each pause could make the next round longer.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MAX: Duration = Duration::from_secs(10);

/// After a break the members must be stable for so many intervals, or this long, so that a rolling
/// restart does not cause a base for each node.
const STABLE_INTERVALS: u32 = 10;
const STABLE_TIME_MAX: Duration = Duration::from_secs(10);

/// A node that rejects rounds for so long may be cut off from the others.
const UNAVAILABLE_MAX: Duration = Duration::from_secs(20);

/// A follower that has never been in sync gives up after so many bases.
const FIRST_ATTEMPTS_MAX: u32 = 5;

/// For so long a cut-over looks for clients that are still writing.
const QUIET_TIME: Duration = Duration::from_millis(100);

const RETRY_DELAY: Duration = Duration::from_millis(250);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// The cluster's time may fall behind the last round by so much. Beyond that, rounds would be misdated,
/// and lack the keys that had looked expired.
const CLOCK_STEP_MAX: Duration = Duration::from_secs(5);

/// The most large keys that are named.
const NAMED_MAX: usize = 100;

/// Where a follower stores what it reads. Its methods fail with a [`Setback`] where it can go on.
pub trait FeedSink {
    /// Readies it for a base, before the cluster is asked for one.
    fn prepare(&mut self, _report: &mut TransferReport) -> io::Result<()> {
        Ok(())
    }

    /// Stores the base that has begun, and confirms it.
    fn store_base(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
        report: &mut TransferReport,
    ) -> io::Result<()>;

    /// Stores the round that has begun.
    fn store_round(
        &mut self,
        feed: &mut FeedConnection,
        start: RoundStart,
        report: &mut TransferReport,
    ) -> io::Result<RoundSummary>;

    /// Why it wants a new base now, although nothing is in doubt.
    fn reason_for_base(&self) -> Option<&'static str> {
        None
    }
}

/// Follows a cluster.
pub struct Follower<'a> {
    cluster: &'a mut TargetCluster,
    sink: &'a mut dyn FeedSink,
    report: &'a mut TransferReport,
    kind: FollowerKind,
    /// By it the nodes recognize this tool's earlier feed.
    run: u32,
    /// `None` ends after the first round.
    interval: Option<Duration>,
    pause_max: Duration,
    stop: &'a StopRequest,
    /// The sink has every write that was acknowledged before this.
    synced_at: Option<Instant>,
    /// The latest of the cluster's times since the base.
    time_max: Duration,
    /// What has been said once: large keys, and the cluster's current warnings.
    named: BTreeSet<String>,
    warnings: Vec<Vec<u8>>,
}

impl<'a> Follower<'a> {
    pub fn new(
        cluster: &'a mut TargetCluster,
        (kind, sink): (FollowerKind, &'a mut dyn FeedSink),
        interval: Option<Duration>,
        stop: &'a StopRequest,
        report: &'a mut TransferReport,
    ) -> Follower<'a> {
        let run = fastrand::u32(..);
        let (synced_at, time_max, named, warnings) = Default::default();
        Follower {
            cluster,
            sink,
            report,
            kind,
            run,
            interval,
            pause_max: PAUSE_MAX,
            stop,
            synced_at,
            time_max,
            named,
            warnings,
        }
    }

    /// Follows until a round that began after the request to stop is stored.
    pub fn run(mut self) -> io::Result<()> {
        for attempt in 1.. {
            let is_last_attempt = self.stop.is_requested();
            let why = match self.follow_base() {
                Ok(None) => break,
                Ok(Some(reason)) => {
                    self.report.notice(&format!("beginning a new base: {reason}"));
                    continue;
                }
                Err(why) => why,
            };
            self.stop.set_possible(false);
            let is_hopeless = self.synced_at.is_none()
                && (attempt >= FIRST_ATTEMPTS_MAX
                    || matches!(Setback::of(&why), Some(Setback::Retry(_))));
            // A backup may notice its break only in the last round. An export keeps writers waiting.
            let must_end =
                is_last_attempt || self.stop.is_requested() && self.kind == FollowerKind::Export;
            if Setback::of(&why).is_none() || is_hopeless || must_end {
                return Err(why);
            }
            self.report.notice(&format!("beginning again with all keys: {why}"));
            if let Some(Setback::NodeLost(_) | Setback::Unavailable(_)) = Setback::of(&why) {
                self.cluster.prefer_next_member();
            }
            if why.to_string().ends_with(NAMES_OVERFLOW) {
                self.shorten_interval();
            }
            if !self.stop.is_requested() {
                self.await_stable_members();
            }
        }
        Ok(())
    }

    /// Or a steady load would break every feed, and leave only bases.
    fn shorten_interval(&mut self) {
        if let Some(interval) = self.interval.as_mut().filter(|it| **it > SHORTENED_INTERVAL_MIN) {
            *interval = (*interval / OVERFLOW_DIVISOR).max(SHORTENED_INTERVAL_MIN);
            self.pause_max = self.pause_max.min(*interval);
            self.report.notice(&format!("a round now begins every {interval:.1?}"));
        }
    }

    /// Stores a base and its rounds. Returns the reason for another base, or `None` at the end.
    fn follow_base(&mut self) -> io::Result<Option<&'static str>> {
        self.sink.prepare(self.report)?;
        let node = self.cluster.connect_to_follow().map_err(|why| match why.kind() {
            io::ErrorKind::PermissionDenied => why,
            _ => Setback::Break(why.to_string()).into(),
        })?;
        let feed = &mut FeedConnection::new(Box::new(node), self.kind, self.run);
        let start = self.retry(&mut |_| feed.begin_base())?;
        self.time_max = start.time();
        self.report.reset_counts();
        self.report.begin_step(Some(start.keys));
        self.sink.store_base(feed, start, self.report).map_err(|why| match Setback::of(&why) {
            Some(Setback::Retry(cause)) => Setback::Break(cause.clone()).into(),
            _ => why,
        })?;
        loop {
            let is_last = self.stop.is_requested();
            let summary = self.retry(&mut |follower| follower.store_round(feed))?;
            let Some(interval) = self.interval.filter(|_| !is_last) else {
                return self.finish(feed).map(|()| None);
            };
            let took = self.synced_at.map(|at| at.elapsed()).unwrap_or_default();
            self.announce(&summary, took > interval);
            if let Some(reason) = self.sink.reason_for_base() {
                self.stop.set_possible(false);
                return Ok(Some(reason));
            }
            let pause =
                interval.saturating_sub(took).max((PAUSE_FACTOR * took).min(self.pause_max));
            let resume_at = Instant::after(pause);
            while Instant::now() < resume_at && !self.stop.is_requested() {
                sleep(POLL_INTERVAL);
            }
        }
    }

    fn store_round(&mut self, feed: &mut FeedConnection) -> io::Result<RoundSummary> {
        let start = feed.begin_round()?;
        if start.time() + CLOCK_STEP_MAX < self.time_max {
            return Err(Setback::Break("the cluster's clock has gone back".into()).into());
        }
        self.time_max = self.time_max.max(start.time());
        for warning in start.catalog.warnings.iter().filter(|it| !self.warnings.contains(it)) {
            self.report.notice(&format!("warning: {}", printable(warning)));
        }
        self.warnings.clone_from(&start.catalog.warnings);
        let asked_at = start.asked_at;
        let summary = self.sink.store_round(feed, start, self.report)?;
        self.synced_at = Some(asked_at);
        feed.confirm()?;
        // A single export must not pass for a follower that has died.
        self.interval.map_or(Ok(()), |_| feed.announce()).map(|()| summary)
    }

    /// Repeats `step` while its setbacks leave the feed intact.
    fn retry<T>(&mut self, step: &mut dyn FnMut(&mut Self) -> io::Result<T>) -> io::Result<T> {
        let (began, mut unavailable_since) = (Instant::now(), None);
        loop {
            let why = match step(self) {
                Ok(done) => return Ok(done),
                Err(why) => why,
            };
            match Setback::of(&why) {
                Some(Setback::Unavailable(_)) => {
                    if unavailable_since.get_or_insert_with(Instant::now).elapsed()
                        > UNAVAILABLE_MAX
                    {
                        return Err(why);
                    }
                }
                // An export that cannot begin is refused; a backup is a service, and waits.
                Some(Setback::Retry(_))
                    if self.synced_at.is_none() && self.kind == FollowerKind::Export =>
                {
                    return Err(why);
                }
                Some(Setback::Retry(_)) => unavailable_since = None,
                Some(Setback::NodeLost(_) | Setback::Break(_)) | None => return Err(why),
            }
            if self.stop.is_requested() && began.elapsed() > UNAVAILABLE_MAX {
                return Err(why);
            }
            let lag = self.lag();
            self.report.show_status(|_| format!("{lag}waiting: {why}"));
            sleep(RETRY_DELAY);
        }
    }

    fn lag(&self) -> String {
        let seconds = self.synced_at.map(|at| at.elapsed().as_secs_f32());
        seconds.map(|seconds| format!("lag {seconds:.1} s, ")).unwrap_or_default()
    }

    fn announce(&mut self, summary: &RoundSummary, is_slow: bool) {
        if !self.stop.set_possible(true) {
            self.report.notice(match self.kind {
                FollowerKind::Backup => "in sync; Ctrl-C stores a last round",
                FollowerKind::Export => "in sync; to cut over, pause the writers and press Ctrl-C",
            });
        }
        if let Some((size, key)) = summary.largest.as_ref().filter(|_| is_slow)
            && self.named.len() < NAMED_MAX
            && self.named.insert(key.clone())
        {
            let size = format_bytes(*size);
            self.report.notice(&format!("{key} slows the rounds: each change copies its {size}"));
        }
        let (lag, written) = (self.lag(), counted(summary.written, "key"));
        let deleted = summary.deleted;
        self.report.show_status(|_| format!("{lag}last round: {written}, {deleted} deleted"));
    }

    fn finish(&mut self, feed: &mut FeedConnection) -> io::Result<()> {
        if self.kind == FollowerKind::Export {
            sleep(QUIET_TIME);
            let late = self.retry(&mut |follower| follower.store_round(feed))?;
            for warning in &self.warnings {
                self.report.accept_stale(io::Error::other(printable(warning)))?;
            }
            if late.written + late.deleted > 0 {
                self.report.remark(format!(
                    "warning: {} changed even after the last round. If clients are still writing, \
                     the target lacks their later writes",
                    counted(late.written + late.deleted, "key")
                ));
            }
        }
        if let Err(why) = feed.stop() {
            self.report.remark(format!("warning: the cluster may report rounds as overdue: {why}"));
        }
        Ok(())
    }

    /// Waits until the members have kept their states and slots for a while, or for too long.
    fn await_stable_members(&mut self) {
        let wanted = (STABLE_INTERVALS * self.interval.unwrap_or_default()).min(STABLE_TIME_MAX);
        let (began, mut since, mut last) = (Instant::now(), Instant::now(), None);
        while since.elapsed() < wanted.max(RETRY_DELAY) && began.elapsed() < OUTAGE_MAX {
            let view = self.cluster.describe_members().ok();
            if view.is_none() || view != last {
                (since, last) = (Instant::now(), view);
            }
            let lag = self.lag();
            self.report.show_status(|_| format!("{lag}waiting for the cluster to be stable"));
            sleep(RETRY_DELAY);
        }
    }
}
