//! The WAL's background threads: one sync thread per lane makes written frames durable, and one
//! maintenance thread preallocates segments and retries failed writes.
//!
//! A sync round keeps a lane's durable part a prefix, by syncing in this order: the directory; the
//! rolled segments, oldest first, sealing each; the active segment.
//!
//! A failed fsync is never retried on the same file: Linux drops the pages that it could not write
//! and reports success for the next call (Rebello et al., "Can Applications Recover from fsync
//! Failures?", 2020). Instead the segment is abandoned, a new one starts, and the store appends
//! again whatever the lost range may have held.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_runtime::lock::RwLock;
use kvorum_runtime::thread::{self, Thread};
use kvorum_runtime::time::Instant;
use kvorum_runtime::{error, warn};

use super::disk::reason;
use super::lane::{Lane, LaneContext, LogFault, OpenSegment, SegmentStage};
use super::position::LogPosition;
use super::position::{pack_position, unpack_position};
use super::sync_watermark::SyncTask;

/// Maximum backoff, in ticks, while fsyncs keep failing.
const BACKOFF_TICKS_MAX: u32 = 64;

/// Maximum delay of an fsync so that more commits can join it. The actual delay is half the average
/// fsync time, if that is less.
const COMMIT_DELAY_MAX: Duration = Duration::from_millis(2);

/// A range of a lane that may not survive a power loss, because an fsync failed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LostRange {
    /// The lane.
    pub lane: usize,
    /// The first frame that may be lost.
    pub from: LogPosition,
    /// The first frame after the range.
    pub upto: LogPosition,
}

type FailedSyncHook = Box<dyn Fn(LostRange) + Send + Sync>;

/// State shared between a log and its threads.
pub(super) struct LogCore {
    pub(super) context: LaneContext,
    pub(super) lanes: Box<[Lane]>,
    /// Whether written frames are synced on every tick.
    pub(super) syncs_on_tick: AtomicBool,
    pub(super) failed_sync_hook: RwLock<Option<FailedSyncHook>>,
}

impl std::fmt::Debug for LogCore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Core").field("lanes", &self.lanes).finish_non_exhaustive()
    }
}

impl LogCore {
    /// Stops all threads; they no longer write or sync.
    pub(super) fn stop(&self) {
        self.context.stopping.store(true, Ordering::Release);
        self.context.wake_maintenance();
        for lane in &self.lanes {
            lane.sync_watermark.close();
        }
    }
}

/// Starts the threads.
///
/// # Errors
/// A thread cannot be spawned. [`LogCore::stop`] stops those already started.
pub(super) fn start(core: &Arc<LogCore>, threads: &mut Vec<Thread>) -> io::Result<()> {
    let for_maintenance = Arc::clone(core);
    threads.push(thread::spawn("log-keeper", move || maintenance_loop(&for_maintenance))?);
    for number in 0..core.lanes.len() {
        let (name, core) = (format!("log-sync-{number}"), Arc::clone(core));
        threads.push(thread::spawn(&name, move || LaneSyncer::new(&core, number).run())?);
    }
    Ok(())
}

fn maintenance_loop(core: &LogCore) {
    let context = &core.context;
    let mut retry_at = Instant::now();
    loop {
        context.wait_for_maintenance();
        if context.stopping.load(Ordering::Acquire) {
            return;
        }
        let now = Instant::now();
        let retry = now >= retry_at;
        if retry {
            retry_at = now + context.tick;
        }
        for lane in &core.lanes {
            lane.maintain(context, retry);
        }
    }
}

struct LaneSyncer<'a> {
    core: &'a LogCore,
    lane: &'a Lane,
    /// After a failed fsync, the end of the reappended frames. The durable position does not
    /// advance until it can reach this.
    reappended_end: u64,
    consecutive_failures: u32,
    retry_at: Instant,
    /// Moving average of the fsync duration.
    sync_time: Duration,
}

impl LaneSyncer<'_> {
    fn new(core: &LogCore, number: usize) -> LaneSyncer<'_> {
        let retry_at = Instant::now();
        let lane = &core.lanes[number];
        let sync_time = Duration::ZERO;
        LaneSyncer { core, lane, reappended_end: 0, consecutive_failures: 0, retry_at, sync_time }
    }

    fn run(mut self) {
        let tick = self.core.context.tick;
        let mut next_tick = Instant::now() + tick;
        loop {
            let commit_delay = (self.sync_time / 2).min(COMMIT_DELAY_MAX);
            match self.lane.sync_watermark.next_task(next_tick, self.retry_at, commit_delay) {
                SyncTask::Stop => return,
                SyncTask::Sync => self.round(true),
                SyncTask::Seal => {
                    self.round(self.reappended_end > 0);
                    self.lane.advance_bounds(self.lane.sync_watermark.durable(), false);
                }
                SyncTask::Tick => {
                    next_tick = Instant::now() + tick;
                    self.write_leftovers();
                    let syncs = self.core.syncs_on_tick.load(Ordering::Acquire);
                    self.round(syncs || self.consecutive_failures > 0);
                    self.lane.advance_bounds(self.lane.sync_watermark.durable(), false);
                }
            }
        }
    }

    /// Writes appended frames that no caller is waiting for.
    fn write_leftovers(&self) {
        // `write_out` records its own errors, and the write is retried.
        let _ = self.lane.write_out(&self.core.context, self.lane.appended(), false);
    }

    fn round(&mut self, with_active: bool) {
        let written = self.lane.written();
        let bytes = self.lane.bytes_written();
        // List segments before syncing the directory, so that one created later waits for the next
        // round.
        let unsealed = self.unsealed();
        if let Err(error) = self.sync_dir() {
            return self.record_failure(&error);
        }
        for (number, segment) in unsealed {
            let is_active = segment.stage == SegmentStage::Active;
            if is_active && (!with_active || written <= self.lane.sync_watermark.durable()) {
                continue;
            }
            if let Err(error) = self.sync_and_seal(number, &segment) {
                self.record_failure(&error);
                return self.abandon_segment(number, &segment);
            }
            if is_active {
                self.lane.bytes_durable.fetch_max(bytes, Ordering::AcqRel);
            }
            let end = if is_active { written } else { end_of(number, &segment) };
            self.publish(end, is_active);
        }
        self.record_success();
    }

    fn unsealed(&self) -> Vec<(u32, OpenSegment)> {
        let files = self.lane.files.read();
        let unsealed = files.iter().filter(|(_, segment)| segment.stage != SegmentStage::Sealed);
        unsealed.map(|(&number, segment)| (number, segment.clone())).collect()
    }

    fn sync_dir(&self) -> io::Result<()> {
        if !self.lane.is_dir_dirty.swap(false, Ordering::AcqRel) {
            return Ok(());
        }
        let synced = self.core.context.disk.sync_dir(&self.lane.dir);
        if synced.is_err() {
            self.lane.is_dir_dirty.store(true, Ordering::Release);
        }
        synced
    }

    /// Syncs a segment, and seals it if it has been rolled.
    fn sync_and_seal(&mut self, number: u32, segment: &OpenSegment) -> io::Result<()> {
        let is_rolled = segment.stage == SegmentStage::Rolled;
        if is_rolled
            && !self.lane.has_finished_with(number)
            && let Err(error) = segment.file.set_len(segment.len)
        {
            warn!(lane = self.lane.number, number, "cannot trim a segment: {error}");
        }
        if !segment.sync_failed {
            self.sync(segment)?;
        }
        if is_rolled && let Some(segment) = self.lane.files.write().get_mut(&number) {
            segment.stage = SegmentStage::Sealed;
        }
        Ok(())
    }

    fn sync(&mut self, segment: &OpenSegment) -> io::Result<()> {
        let counts = &self.core.context.counts;
        let started_at = Instant::now();
        counts.syncs.fetch_add(1, Ordering::Relaxed);
        let synced = segment.file.sync();
        let took = started_at.elapsed();
        self.sync_time = (self.sync_time * 7 + took) / 8;
        if took > 2 * self.core.context.tick {
            counts.delayed_syncs.fetch_add(1, Ordering::Relaxed);
        }
        synced
    }

    /// Publishes `end` as the durable position, unless reappended frames are still unsynced.
    fn publish(&mut self, end: u64, is_active: bool) {
        if end < self.reappended_end {
            return self.lane.sync_watermark.wake();
        }
        self.reappended_end = 0;
        // Either this segment records that it is durable up to here, or the next one records that
        // all of it is.
        let next = pack_position(unpack_position(end).segment + 1, 0);
        self.lane.set_durable_mark(if is_active { end } else { next });
        self.lane.sync_watermark.advance(end);
    }

    /// Handles a successful round.
    fn record_success(&mut self) {
        if self.reappended_end > 0 {
            self.retry_at = Instant::now() + self.core.context.tick;
        } else if self.consecutive_failures > 0 {
            self.consecutive_failures = 0;
            self.core.context.set_fault(self.lane.number, LogFault::Sync, None);
            self.lane.sync_watermark.recover();
        }
    }

    fn record_failure(&mut self, error: &io::Error) {
        let context = &self.core.context;
        context.counts.failed_syncs.fetch_add(1, Ordering::Relaxed);
        context.set_fault(self.lane.number, LogFault::Sync, Some(&reason(error)));
        let pause = (1 << self.consecutive_failures.min(BACKOFF_TICKS_MAX.ilog2())) - 1;
        self.retry_at = Instant::now() + pause * context.tick;
        self.consecutive_failures += 1;
        self.lane.sync_watermark.fail();
    }

    /// Abandons a segment: it is never synced again, and later frames go to a new one. Everything
    /// that may be lost is appended again, and nothing more counts as durable until that is.
    fn abandon_segment(&mut self, number: u32, segment: &OpenSegment) {
        let lane = self.lane;
        if let Some(segment) = lane.files.write().get_mut(&number) {
            segment.sync_failed = true;
        }
        lane.roll_from(number);
        self.write_leftovers();
        let end = match segment.stage {
            SegmentStage::Active => lane.appended(),
            SegmentStage::Rolled | SegmentStage::Sealed => end_of(number, segment),
        };
        let from = unpack_position(lane.sync_watermark.durable());
        let lost = LostRange { lane: usize::from(lane.number), from, upto: unpack_position(end) };
        error!(
            ?lost,
            "WAL fsync failed; this range may not survive a power loss, appending it again"
        );
        if let Some(hook) = &*self.core.failed_sync_hook.read() {
            hook(lost);
        }
        self.reappended_end = lane.appended();
        self.write_leftovers();
    }
}

fn end_of(number: u32, segment: &OpenSegment) -> u64 {
    pack_position(number, segment.len as u32)
}
