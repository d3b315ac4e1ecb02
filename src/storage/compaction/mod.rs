//! Log compaction: reclaims the disk space of dead WAL frames.
//!
//! ```text
//!  lane   ┌────────┬────────┬────────┬┄┄┄┄┄┄┄┬────────┐
//!         │ oldest │        │        │       │ active │ ◄── writes
//!         └───┬────┴────────┴────────┴┄┄┄┄┄┄┄┴────────┘
//!             │ live: State, from memory           ▲
//!             ├───────────────────────────────────►┘
//!             └ dead: nothing     then: sync, remove the file and its key file
//! ```
//!
//! A lane's segments are compacted oldest first (the simplest form of the log cleaner in Rosenblum
//! and Ousterhout, 1992). This keeps frames in the order of the states they describe: whatever a
//! Gone or State frame supersedes precedes it, so a Gone frame in the oldest segment is no longer
//! needed. At twice the live bytes, uniform overwrites leave a fifth of the oldest segment live.
//! The worst case, data that is never updated, moves one byte per byte written.
//!
//! `compaction_policy` decides when and how fast to compact. If little is live in the lane or in
//! its oldest [generation](generations), that part is [rewritten](rewrite) from memory instead of
//! scanned, provided there is space for a second copy of its live data. On a full disk it is
//! scanned: that only needs space for the live data of one segment, and half a segment is still
//! reserved when writes start to be rejected. A lane that waits for the disk yields to the others.
//! A lane with a damaged segment is compacted until that is [gone](salvage).
//!
//! Invariants:
//! - A segment is removed only after all its live frames have been rewritten and synced, with no
//!   failed fsync since the first of them.
//! - In the log of a `linear` group, they must also precede a committed and durable seal.
//! - Removals become durable in segment order.
//! - A vnode's lock is held for at most 64 frames, 256 KiB or 0.5 ms (but at least one frame; large
//!   values are moved off-lock, see `large`), and never while waiting for the disk.
//!
//! The thread deliberately runs at normal priority: if it were descheduled while holding a vnode's
//! lock, all clients of that vnode would wait (priority inversion).

mod checkpointer;
pub(super) mod fsync_recovery;
mod generations;
pub(super) mod key_files;
mod lane;
mod large_values;
mod overflow_pass;
pub(super) mod rewrite;
mod salvage;
pub(super) mod segment_scan;
pub mod snapshot;

#[cfg(test)]
pub(crate) mod tests;

use std::cmp::Reverse;
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_runtime::error;
use kvorum_runtime::lock::{Condvar, Mutex};
use kvorum_runtime::time::Instant;

use super::allocator::flush_thread_cache;
use super::load::key_file::key_file_name;
use super::log::compaction_policy::{
    LaneBytes, RATE_MAX, RATE_MIN, lane_size_min, limits_within, segment_size,
};
use super::log::disk::remove_if_exists;
use super::log::parity::{self, parity_file_name};
use super::log::segment::{lane_dir, segment_name, temp_name};
use super::log::{Log, SegmentInfo};
use super::store::Store;

use checkpointer::Checkpointer;
use key_files::KeyFileWriter;
use lane::LaneCompaction;
use overflow_pass::OverflowShrinker;
use rewrite::{LaneRewrite, RewriteStep};
use segment_scan::{SegmentScan, SegmentScanError};

/// Minimum scan rate, in bytes per second, when compaction was requested or the disk is full.
const RATE_URGENT: u64 = 128 << 20;

/// Delay before retrying after a disk error.
const DISK_RETRY_DELAY: Duration = Duration::from_secs(1);

const PANIC_MESSAGE: &str =
    "compaction thread panicked; the WAL will grow until the node is restarted";

/// Pause when there is nothing to do.
const IDLE_PAUSE: Duration = Duration::from_millis(50);

/// The same where a write [wakes](CompactionHandle::wake_if_idle) the thread: on an idle node, and
/// for the log of a group, of which a node may have dozens.
const LONG_IDLE_PAUSE: Duration = Duration::from_secs(4);

/// A thread that is stopped still extends the parity files by so many steps.
const LAST_PARITY_STEPS: usize = 256;

// ---- status and control ----

/// A lane whose scan cannot proceed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct StuckLane {
    /// The lane.
    pub lane: usize,
    /// The segment that blocks the scan.
    pub number: u32,
    /// Byte offset of the problem in that segment.
    pub offset: u64,
    /// What blocks the scan.
    pub reason: StuckReason,
}

/// Why compaction of a lane cannot proceed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum StuckReason {
    /// Damaged values that are not in memory, and that no replica has restored.
    Corruption,
    /// A record of a value that has outgrown the maximum frame size and so cannot be moved.
    RecordTooLarge,
}

impl fmt::Display for StuckLane {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StuckLane { lane, number, offset, reason } = self;
        let (dir, name) = (lane_dir(*lane as u16), segment_name(*number));
        match reason {
            StuckReason::Corruption => write!(
                f,
                "{dir}/{name} is corrupt at offset {offset}; compaction of this lane resumes \
                 once its unreadable keys are restored, overwritten or deleted"
            ),
            StuckReason::RecordTooLarge => write!(
                f,
                "{dir}/{name} has a record of an oversized value at offset {offset}; \
                 compaction of this lane has stopped"
            ),
        }
    }
}

/// Compaction progress and statistics, for INFO.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct CompactionStatus {
    /// Whether a segment is being compacted.
    pub running: bool,
    /// Whether a requested full compaction is still in progress.
    pub requested: bool,
    /// Total bytes of the segments that the request covers.
    pub requested_bytes: u64,
    /// How many of those bytes are done.
    pub requested_bytes_done: u64,
    /// Duration of the last request; `None` if there has been none.
    pub last_duration: Option<Duration>,
    /// Whether the last request failed.
    pub last_failed: bool,
    /// Segments removed since startup.
    pub segments: u64,
    /// Bytes scanned since startup.
    pub scanned: u64,
    /// Scanned bytes that were live and were moved.
    pub moved: u64,
    /// Total bytes of the removed segments.
    pub removed: u64,
    /// Key files written.
    pub key_files: u64,
    /// The most recent error.
    pub last_error: Option<String>,
    /// The lanes that cannot be compacted any further.
    pub stuck: Vec<StuckLane>,
    /// Whether the thread has panicked, so that nothing is compacted any more.
    pub panicked: bool,
}

impl CompactionStatus {
    /// Why the log cannot be fully compacted, if that is the case.
    pub fn blocked_reason(&self) -> Option<String> {
        if self.panicked {
            Some(PANIC_MESSAGE.to_owned())
        } else {
            self.stuck.first().map(StuckLane::to_string)
        }
    }
}

/// State shared between the compaction thread and the rest of the node.
#[derive(Debug, Default)]
pub struct CompactionHandle {
    status: Mutex<CompactionStatus>,
    signals: Mutex<CompactionSignals>,
    wakeup: Condvar,
    key_files: AtomicBool,
    /// Number of guards that currently prevent segment removal.
    removal_guards: Mutex<usize>,
}

/// Prevents the removal of segments until dropped.
#[derive(Debug)]
pub struct RemovalGuard<'a>(&'a CompactionHandle);

impl Drop for RemovalGuard<'_> {
    fn drop(&mut self) {
        *self.0.removal_guards.lock() -= 1;
    }
}

#[derive(Debug, Default)]
struct CompactionSignals {
    stop: bool,
    requested: bool,
    is_idle: bool,
    /// Whether the node reports the next write, so that the thread need not poll for it.
    is_node_idle: bool,
}

impl CompactionHandle {
    /// Creates an idle handle.
    #[cfg(test)]
    pub fn new() -> Arc<CompactionHandle> {
        Arc::default()
    }

    /// Requests compaction of all currently sealed segments, whether they need it or not. Returns
    /// `false` if an earlier request is still in progress.
    pub fn request(&self) -> bool {
        let fresh = !std::mem::replace(&mut self.status.lock().requested, true);
        if fresh {
            self.signals.lock().requested = true;
            self.wakeup.notify_all();
        }
        fresh
    }

    /// Has the thread look at the log now, if it had nothing to do.
    pub fn wake_if_idle(&self) {
        if self.signals.lock().is_idle {
            self.wakeup.notify_all();
        }
    }

    /// Lets the thread sleep for longer while nothing is written. Call periodically.
    pub fn set_node_idle(&self, is_idle: bool) {
        let was_idle = std::mem::replace(&mut self.signals.lock().is_node_idle, is_idle);
        if was_idle && !is_idle {
            self.wake_if_idle();
        }
    }

    /// Enables or disables key files. Only a store with a memory budget benefits from them.
    pub fn set_key_files(&self, wanted: bool) {
        self.key_files.store(wanted, Ordering::Relaxed);
    }

    /// The current status.
    pub fn status(&self) -> CompactionStatus {
        self.status.lock().clone()
    }

    /// Stops the thread at its next step.
    pub fn stop(&self) {
        self.signals.lock().stop = true;
        self.wakeup.notify_all();
    }

    /// Prevents the removal of segments until the guard is dropped.
    pub(crate) fn pause_removals(&self) -> RemovalGuard<'_> {
        *self.removal_guards.lock() += 1;
        RemovalGuard(self)
    }

    fn sleep(&self, time: Duration) {
        let mut bell = self.signals.lock();
        if !bell.stop && !bell.requested {
            self.wakeup.wait_until(&mut bell, Instant::after(time));
        }
    }

    /// The pause of a thread without work. It is chosen under the lock, so no wake-up is missed.
    fn sleep_idle(&self, is_group: bool) {
        let mut signals = self.signals.lock();
        if !signals.stop && !signals.requested {
            let pause = if is_group || signals.is_node_idle { LONG_IDLE_PAUSE } else { IDLE_PAUSE };
            signals.is_idle = true;
            self.wakeup.wait_until(&mut signals, Instant::after(pause));
            signals.is_idle = false;
        }
    }

    fn is_stopped(&self) -> bool {
        self.signals.lock().stop
    }
}

// ---- the compactor ----

/// The result of one compaction step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CompactionStep {
    /// There is nothing to do.
    Idle,
    /// Some bytes were processed.
    Progress {
        /// Bytes of the segment, dead ones included.
        bytes: u64,
    },
    /// A disk operation failed and will be retried after a delay.
    Waiting,
}

/// The scan or rewrite in progress.
enum CompactionJob {
    Scan(SegmentScan),
    Rewrite(LaneRewrite),
}

impl CompactionJob {
    fn lane(&self) -> usize {
        match self {
            CompactionJob::Scan(walk) => walk.lane,
            CompactionJob::Rewrite(rewrite) => rewrite.lane,
        }
    }
}

/// Compacts the log incrementally, in small bounded steps.
pub struct Compactor {
    log: Arc<Log>,
    store: Arc<Store>,
    shared: Arc<CompactionHandle>,
    lanes: Vec<LaneCompaction>,
    job: Option<CompactionJob>,
    key_files: KeyFileWriter,
    checkpointer: Checkpointer,
    /// When the parity was last up to date.
    parity_ended: Instant,
    /// Whether the last job has run at the highest rate.
    is_far_behind: bool,
    shrinker: OverflowShrinker,
    requested_at: Option<Instant>,
    /// Maximum segment size, in bytes.
    segment_size: u32,
    /// Lanes up to this many bytes are not compacted.
    lane_size_min: u64,
}

impl Compactor {
    /// Creates a compactor for `log`. Segments grow to `segment_size` bytes or a sixteenth of their
    /// lane's live bytes, whichever is less.
    pub fn new(
        log: Arc<Log>,
        store: Arc<Store>,
        shared: Arc<CompactionHandle>,
        segment_size: u32,
    ) -> Compactor {
        let lanes = (0..log.lanes()).map(|_| LaneCompaction::default()).collect();
        let key_files = KeyFileWriter::new(log.clone());
        let least = lane_size_min(log.lanes());
        Compactor {
            checkpointer: Checkpointer::new(log.clone(), store.clone()),
            log,
            store,
            shared,
            lanes,
            job: None,
            key_files,
            parity_ended: Instant::now(),
            is_far_behind: false,
            shrinker: OverflowShrinker::default(),
            requested_at: None,
            segment_size,
            lane_size_min: least,
        }
    }

    /// Removes the minimum lane size for compaction.
    #[cfg(test)]
    pub(crate) fn compact_small_lanes(&mut self) {
        self.lane_size_min = 0;
    }

    /// Does a bounded amount of work.
    pub fn step(&mut self) -> CompactionStep {
        self.take_request();
        self.checkpointer.step(&|| self.shared.is_stopped());
        let lacks_space = self.log.lacks_space();
        self.store.pages.iter().for_each(|pages| pages.set_lacks_space(lacks_space));
        // A rewrite learns from an empty overflow that keys may have passed its cursor.
        let is_rewriting = matches!(self.job, Some(CompactionJob::Rewrite(_)));
        let has_shrunk = !is_rewriting && self.shrinker.step(&self.store);
        let parity_bytes = if self.is_parity_due() { self.step_parity() } else { 0 };
        if self.job.is_none() {
            // The first parts of an unfinished state look dead, so they must not be in a job.
            let store = self.store.clone();
            let _no_unfinished_state = store.lock_off_lock_states();
            self.job = self.choose_job();
            self.is_far_behind &= self.job.is_some();
        }
        let is_freeing =
            |lane: &LaneCompaction| lane.reclaims_space && lane.waits == 0 && !lane.stuck;
        self.log.set_compaction_futile(lacks_space && !self.lanes.iter().any(is_freeing));
        if has_shrunk && self.job.is_none()
            || self.store.pages.as_ref().is_some_and(|pages| pages.shrink())
        {
            return CompactionStep::Progress { bytes: 0 };
        }
        let Some(work) = self.job.take() else {
            return match parity_bytes {
                0 => self.step_key_file(),
                bytes => CompactionStep::Progress { bytes },
            };
        };
        self.shared.status.lock().running = true;
        match work {
            CompactionJob::Scan(walk) => self.continue_scan(walk),
            CompactionJob::Rewrite(rewrite) => self.continue_rewrite(rewrite),
        }
    }

    /// Parity shares the thread. It waits while compaction falls behind, and a job's short steps do not
    /// each pay for the few bytes that were written meanwhile.
    fn is_parity_due(&self) -> bool {
        !self.is_far_behind && (self.job.is_none() || self.parity_ended.elapsed() >= IDLE_PAUSE)
    }

    /// Extends the parity files, if the log has such. Returns about the bytes read for the lanes that
    /// have more left.
    fn step_parity(&mut self) -> u64 {
        // They are optional, so they take no reserved space, and a failure is not retried.
        if !self.store.needs_parity() || self.log.lacks_space() {
            return 0;
        }
        let steps = (0..self.lanes.len()).map(|lane| self.log.extend_parity(lane));
        let unfinished = steps.filter(|step| matches!(step, Ok(true))).count() as u64;
        if unfinished == 0 {
            self.parity_ended = Instant::now();
        }
        unfinished * parity::STEP_SIZE
    }

    /// The current target rate, in bytes per second.
    fn rate(&mut self, now: Instant) -> u64 {
        let Some(work) = &self.job else { return RATE_MIN * 8 };
        let mut bytes = self.bytes(work.lane());
        let lane = &mut self.lanes[work.lane()];
        let least = if lane.requested_through.is_some() || lane.reclaims_space || lane.is_damaged {
            RATE_URGENT
        } else {
            RATE_MIN
        };
        bytes.live = lane.smoothed_live(now);
        bytes.all = match work {
            CompactionJob::Scan(walk) => bytes.all.saturating_sub(walk.position()),
            CompactionJob::Rewrite(rewrite) if rewrite.generation.is_some() => {
                bytes.all + lane.estimate_remaining(rewrite.size, rewrite.moved).unwrap_or(0)
            }
            CompactionJob::Rewrite(_) => bytes.all,
        };
        self.is_far_behind = bytes.rate() >= RATE_MAX;
        bytes.rate().max(least)
    }

    fn bytes(&self, lane: usize) -> LaneBytes {
        let all = self.log.lane_bytes(lane);
        let sealed: u64 = self.log.segments(lane).iter().map(|segment| segment.len).sum();
        let (live, active) = (self.lanes[lane].live, all.saturating_sub(sealed));
        let (size_min, _) = limits_within(self.store.disk_per_lane());
        let size_min = size_min.min(self.lane_size_min);
        LaneBytes { all, live, active, size_min, dead_percent: self.store.dead_percent() }
    }

    fn segment_size(&self, lane: usize) -> u32 {
        let (_, size_max) = limits_within(self.store.disk_per_lane());
        segment_size(
            self.lanes[lane].live,
            size_max.min(self.log.segment_size_max()).min(self.segment_size),
        )
    }

    fn take_request(&mut self) {
        if !std::mem::take(&mut self.shared.signals.lock().requested) {
            return;
        }
        let (mut bytes, mut stuck) = (0, false);
        for (number, lane) in self.lanes.iter_mut().enumerate() {
            let segments = self.log.segments(number);
            stuck |= lane.stuck;
            if !lane.stuck {
                lane.requested_through = segments.last().map(|last| last.number);
                bytes += segments.iter().map(|segment| segment.len).sum::<u64>();
            }
        }
        self.requested_at = Some(Instant::now());
        let mut status = self.shared.status.lock();
        (status.requested_bytes, status.requested_bytes_done) = (bytes, 0);
        (status.requested, status.last_failed) = (true, stuck);
    }

    /// Picks the lane that needs compaction most, and how to compact it.
    fn choose_job(&mut self) -> Option<CompactionJob> {
        for number in 0..self.lanes.len() {
            let lane_of = |vnode| self.log.lane(vnode) == number;
            self.lanes[number].update_live(self.store.stored(lane_of));
            self.lanes[number].smoothed_live(Instant::now());
            self.log.set_segment_size(number, self.segment_size(number));
            if let Some(size) = self.bytes(number).generation_size() {
                self.lanes[number].generations.start_next_if_due(
                    &self.log,
                    &self.store,
                    number,
                    size,
                );
            }
        }
        let mut most = None;
        let lacks_space = self.log.lacks_space();
        for number in 0..self.lanes.len() {
            let now = self.bytes(number);
            let bytes = self.with_oldest_moved(number).unwrap_or(now);
            let is_stuck = self.lanes[number].stuck && !self.can_rewrite(number);
            let is_damaged = self.seal_damage(number);
            let oldest = self.log.segments(number).first().copied();
            // Otherwise a segment with few dead bytes would take the last space, and free none.
            let is_thorough = lacks_space && self.log.has_space_for_oldest(number);
            let lane = &mut self.lanes[number];
            lane.is_damaged = is_damaged;
            lane.requested_through = lane
                .requested_through
                .filter(|last| oldest.is_some_and(|oldest| oldest.number <= *last));
            // Freeing a single segment helps only briefly.
            lane.reclaims_space =
                (lacks_space || lane.reclaims_space) && now.has_reclaimable(is_thorough);
            lane.running = bytes.needs_compaction(lane.running) || lane.reclaims_space;
            let Some(oldest) = oldest.filter(|_| !is_stuck) else { continue };
            let need = (Reverse(lane.waits), bytes.rate());
            let more = most.is_none_or(|(_, _, before)| need > before);
            let is_wanted = is_damaged || lane.requested_through.is_some();
            if (lane.running || is_wanted && !lane.stuck) && more {
                most = Some((number, oldest, need));
            }
        }
        self.end_request();
        let (lane, oldest, _) = most?;
        let begun = self.lanes[lane].waiting.take().filter(|walk| walk.oldest() == oldest);
        let may_rewrite = begun.is_none() && self.lanes[lane].running;
        let takes_oldest = may_rewrite && self.can_rewrite_oldest(lane);
        let paused = self.lanes[lane].paused.take();
        if may_rewrite && self.can_rewrite(lane) {
            return LaneRewrite::new(&self.log, lane).map(CompactionJob::Rewrite);
        }
        if let Some(oldest) = self.lanes[lane].generations.oldest().filter(|_| takes_oldest) {
            let begin = || LaneRewrite::of_oldest(&self.log, lane, oldest);
            return Some(CompactionJob::Rewrite(paused.unwrap_or_else(begin)));
        }
        Some(CompactionJob::Scan(begun.unwrap_or_else(|| self.begin_scan(lane, oldest))))
    }

    /// Whether a lane has a damaged segment that can be compacted. The active one is sealed for that.
    fn seal_damage(&self, lane: usize) -> bool {
        let damage = &self.store.damage;
        if !damage.has_segments() {
            return false;
        }
        let oldest = self.log.written_segments(lane).first().map_or(u32::MAX, |it| it.number);
        let Some(last) = damage.last_segment(lane, oldest) else { return false };
        let is_sealed = self.log.segments(lane).last().is_some_and(|it| it.number >= last);
        // After a failure, the next job tries again.
        is_sealed || self.log.roll().is_ok()
    }

    /// In a group's log each removal waits for a commit. One segment per round trip may be less than
    /// is written, so a scan covers as many as the lane is behind. Likewise, it is worth the
    /// checkpoint that it ends with.
    fn begin_scan(&self, lane: usize, oldest: SegmentInfo) -> SegmentScan {
        let mut walk = SegmentScan::new(&self.log, &self.store, lane, oldest);
        let bytes = self.bytes(lane);
        let behind = if self.log.has_entries() { bytes.excess() } else { 0 };
        let mut left = behind.max(self.checkpointer.scan_size()).min(bytes.all / 4);
        if left > 0 && self.has_space(lane, left) {
            let fits = |next: &SegmentInfo| {
                left.checked_sub(next.len).inspect(|rest| left = *rest).is_some()
            };
            walk.later = self.log.segments(lane).into_iter().skip(1).take_while(fits).collect();
            walk.later.reverse();
        }
        walk
    }

    /// Whether rewriting a lane is cheaper than scanning it, or the only option, and there is
    /// enough space.
    fn can_rewrite(&self, lane: usize) -> bool {
        let bytes = self.bytes(lane);
        let must_scan = self.lanes[lane].must_scan || self.has_cold(lane);
        let pays = bytes.is_mostly_dead() || self.lanes[lane].stuck;
        !must_scan && pays && self.has_space(lane, bytes.live)
    }

    /// Whether a lane's oldest generation can be rewritten.
    fn can_rewrite_oldest(&self, lane: usize) -> bool {
        let moved = |then: LaneBytes| then.all.saturating_sub(self.log.lane_bytes(lane));
        self.with_oldest_moved(lane).is_some_and(|then| self.has_space(lane, moved(then)))
    }

    /// A lane's size once the live data of its oldest generation has been moved. `None` if that
    /// generation should not be rewritten.
    fn with_oldest_moved(&self, number: usize) -> Option<LaneBytes> {
        let lane = &self.lanes[number];
        if lane.must_scan || lane.stuck || lane.reclaims_space || !self.store.tracks_generations() {
            return None;
        }
        // A moved key is tagged with a newer generation even if a failed fsync lost its new frame.
        // Only a scan finds it again.
        if self.log.health().failed_syncs > 0 {
            return None;
        }
        let segments = lane.generations.oldest()?.segments(&self.log, number);
        let size = segments.iter().map(|segment| segment.len).sum();
        let moved = lane.paused.as_ref().map_or(0, |paused| paused.moved);
        self.bytes(number).with_moved(lane.estimate_remaining(size, moved)?)
    }

    /// Whether `bytes` can be appended to a lane before any space is reclaimed.
    fn has_space(&self, lane: usize, bytes: u64) -> bool {
        let segment = self.segment_size(lane);
        // A rewrite must not take the space for a copy of the largest key, or writes would stop.
        let free = || {
            let free = self.log.disk().space(self.log.dir()).unwrap_or_default().free;
            let capacity = free.saturating_add(self.log.lane_bytes(lane));
            free.saturating_sub(self.store.compaction_headroom(capacity))
        };
        self.log.write_error().is_none() && free() > bytes + 2 * u64::from(segment)
    }

    fn has_cold(&self, lane: usize) -> bool {
        self.log.vnodes_of(lane).any(|vnode| self.store.state(vnode).has_any_on_disk())
    }

    fn end_request(&mut self) {
        if self.lanes.iter().any(|lane| lane.requested_through.is_some() && !lane.stuck) {
            return;
        }
        let mut status = self.shared.status.lock();
        status.running = false;
        if let Some(began) = self.requested_at.take() {
            status.last_duration = Some(began.elapsed());
            status.requested = false;
        }
    }

    fn continue_scan(&mut self, mut walk: SegmentScan) -> CompactionStep {
        let before = walk.position();
        match self.advance(&mut walk) {
            Ok(done) => {
                self.lanes[walk.lane].waits = 0;
                let bytes = walk.position().saturating_sub(before);
                self.shared.status.lock().scanned += bytes;
                self.job = (!done).then_some(CompactionJob::Scan(walk));
                CompactionStep::Progress { bytes }
            }
            Err(SegmentScanError::Disk(error)) => {
                self.report_disk_wait(&error);
                let lane = &mut self.lanes[walk.lane];
                lane.waits += 1;
                lane.waiting = Some(walk);
                CompactionStep::Waiting
            }
            Err(SegmentScanError::Unreadable(offset)) => {
                self.report_stuck(&walk, offset, StuckReason::Corruption);
                let lane = &mut self.lanes[walk.lane];
                (lane.waits, lane.waiting) = (lane.waits + 1, Some(walk));
                CompactionStep::Waiting
            }
            Err(SegmentScanError::TooLarge(offset)) => {
                self.report_stuck(&walk, offset, StuckReason::RecordTooLarge);
                self.lanes[walk.lane].stuck = true;
                CompactionStep::Progress { bytes: 0 }
            }
        }
    }

    fn report_disk_wait(&self, error: &dyn fmt::Display) {
        if !self.shared.is_stopped() {
            self.report_error(format!("compaction failed, will retry: {error}"));
        }
    }

    fn defer_rewrite(&mut self, error: &dyn fmt::Display, rewrite: LaneRewrite) -> CompactionStep {
        self.report_disk_wait(error);
        self.job = Some(CompactionJob::Rewrite(rewrite));
        CompactionStep::Waiting
    }

    fn continue_rewrite(&mut self, mut rewrite: LaneRewrite) -> CompactionStep {
        if rewrite.has_more_to_append() && self.log.write_error().is_some() {
            // A rewrite frees nothing until it is complete. Leave the remaining space for scanning.
            return CompactionStep::Progress { bytes: 0 };
        }
        let (before, mut appended) = (rewrite.moved, 0);
        match rewrite.step(&self.store, &self.log) {
            Ok(RewriteStep::Progress(bytes)) => appended = bytes as u64,
            Ok(RewriteStep::Remove(segment)) => {
                if let Err(error) = self.remove(rewrite.lane, segment, rewrite.copies_end) {
                    return self.defer_rewrite(&error, rewrite);
                }
                rewrite.record_removed();
            }
            Ok(RewriteStep::Done) => {
                let (last, stored) = self.last_sealed_and_live_bytes(rewrite.lane, 0);
                let lane = &mut self.lanes[rewrite.lane];
                if let Some(oldest) = rewrite.generation {
                    lane.generations.retire_oldest();
                    lane.record_live_ratio(rewrite.moved, rewrite.size);
                    lane.record_removed(oldest.last, rewrite.moved, last, stored);
                    // Rewrite at most one generation in a row.
                    lane.running &= rewrite.size == 0;
                    return CompactionStep::Progress { bytes: 0 };
                }
                lane.restart_pass(last, stored);
                lane.stuck = false;
                return CompactionStep::Progress { bytes: 0 };
            }
            Ok(RewriteStep::Failed) => return CompactionStep::Progress { bytes: 0 },
            Ok(RewriteStep::TooLarge) => {
                self.lanes[rewrite.lane].must_scan = true;
                return CompactionStep::Progress { bytes: 0 };
            }
            Err(error) => return self.defer_rewrite(&error, rewrite),
        }
        // After each segment's worth of data, check again which lane needs compaction most and
        // whether there is space to continue.
        let segment = u64::from(self.segment_size(rewrite.lane));
        let lane = &mut self.lanes[rewrite.lane];
        if rewrite.generation.is_some() && rewrite.moved / segment > before / segment {
            lane.paused = Some(rewrite);
        } else {
            self.job = Some(CompactionJob::Rewrite(rewrite));
        }
        let mut status = self.shared.status.lock();
        status.scanned += appended;
        status.moved += appended;
        CompactionStep::Progress { bytes: appended }
    }

    /// The number of a lane's last sealed segment (`least` if there is none), and the
    /// lane's live bytes.
    fn last_sealed_and_live_bytes(&self, lane: usize, least: u32) -> (u32, u64) {
        let last = self.log.segments(lane).last().map_or(least, |last| last.number);
        (last, self.store.stored(|vnode| self.log.lane(vnode) == lane))
    }

    /// Advances the scan. Returns `true` when it is complete.
    fn advance(&mut self, walk: &mut SegmentScan) -> Result<bool, SegmentScanError> {
        let Some(moved) = walk.step(&self.store, &self.log)? else {
            return Ok(!walk.begin_next(&self.log, &self.store) && self.finish(walk)?);
        };
        self.shared.status.lock().moved += moved as u64;
        Ok(false)
    }

    /// Removes the scanned segments, unless an fsync has failed. Then the moved frames may be lost,
    /// and the scan restarts.
    fn finish(&mut self, walk: &mut SegmentScan) -> io::Result<bool> {
        self.store.relocate_watermarks(&self.log, walk.lane, walk.segment.number);
        self.log.sync_lane(walk.lane).map_err(io::Error::other)?;
        if self.log.health().failed_syncs != walk.failed_syncs {
            *walk = SegmentScan::new(&self.log, &self.store, walk.lane, walk.oldest());
            return Ok(false);
        }
        let copies_end = self.log.end_position();
        let is_stopped = || self.shared.is_stopped();
        self.checkpointer.prepare_removal(walk.lane, walk.segment.number, &is_stopped);
        for &(segment, moved) in walk.earlier.iter().chain([&(walk.segment, walk.moved)]) {
            self.remove(walk.lane, segment, copies_end)?;
            let (last, stored) = self.last_sealed_and_live_bytes(walk.lane, segment.number);
            self.lanes[walk.lane].record_live_ratio(moved, segment.len);
            self.lanes[walk.lane].record_removed(segment.number, moved, last, stored);
        }
        Ok(true)
    }

    /// Durably removes a segment and its key file. In a group's log, the frames that supersede it
    /// precede `copies_end`.
    fn remove(&mut self, lane: usize, segment: SegmentInfo, copies_end: u64) -> io::Result<()> {
        if !self.log.wait_until_removable(segment.number, copies_end, || self.shared.is_stopped()) {
            return Err(io::ErrorKind::Interrupted.into());
        }
        let SegmentInfo { number, len } = segment;
        let dir = self.log.dir().join(lane_dir(lane as u16));
        let disk = self.log.disk();
        // Stay locked until the segment is removed, so that no guard is taken in between.
        let holds = self.shared.removal_guards.lock();
        if *holds > 0 {
            return Err(io::Error::new(io::ErrorKind::ResourceBusy, "a snapshot is in progress"));
        }
        let key_file = key_file_name(number);
        remove_if_exists(&**disk, &dir.join(temp_name(&key_file)))?;
        remove_if_exists(&**disk, &dir.join(key_file))?;
        remove_if_exists(&**disk, &dir.join(parity_file_name(number)))?;
        match self.log.remove(lane, number) {
            // The previous attempt removed the file but did not make the removal durable.
            Err(error) if error.kind() == io::ErrorKind::NotFound => disk.sync_dir(&dir),
            removed => removed,
        }?;
        drop(holds);
        self.checkpointer.on_removed(lane, number);
        let mut status = self.shared.status.lock();
        status.stuck.retain(|stuck| (stuck.lane, stuck.number) != (lane, number));
        self.store.record_removal(len);
        status.segments += 1;
        status.removed += len;
        if self.lanes[lane].requested_through.is_some_and(|last| number <= last) {
            status.requested_bytes_done += len;
        }
        Ok(())
    }

    fn step_key_file(&mut self) -> CompactionStep {
        for (lane, number) in self.store.damage.take_key_files() {
            // A start ignores one that stays.
            let _ = self.key_files.discard(lane, number);
        }
        if !self.shared.key_files.load(Ordering::Relaxed) || self.log.lacks_space() {
            return CompactionStep::Idle;
        }
        match self.key_files.step() {
            Ok(None) => CompactionStep::Idle,
            Ok(Some(bytes)) => {
                self.shared.status.lock().key_files = self.key_files.written();
                CompactionStep::Progress { bytes }
            }
            Err(error) => {
                self.report_error(format!("key file write failed, will retry: {error}"));
                CompactionStep::Waiting
            }
        }
    }

    /// Reports that a scan cannot proceed, which fails a request for its lane.
    fn report_stuck(&mut self, walk: &SegmentScan, offset: u64, reason: StuckReason) {
        let stuck = StuckLane { lane: walk.lane, number: walk.segment.number, offset, reason };
        let (why, mut status) = (stuck.to_string(), self.shared.status.lock());
        status.last_failed |= self.lanes[stuck.lane].requested_through.take().is_some();
        status.stuck.retain(|other| other.lane != stuck.lane);
        status.stuck.push(stuck);
        drop(status);
        self.report_error(why);
    }

    /// Logs an error, unless it repeats the previous one.
    fn report_error(&self, error: String) {
        let mut status = self.shared.status.lock();
        if status.last_error.as_ref() != Some(&error) {
            error!("{error}");
            status.last_error = Some(error);
        }
    }
}

/// Reports a panic of the compaction thread.
struct PanicReporter(Arc<CompactionHandle>);

impl Drop for PanicReporter {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let mut status = self.0.status.lock();
            (status.panicked, status.running, status.requested, status.last_failed) =
                (true, false, false, true);
            status.last_error = Some(PANIC_MESSAGE.to_owned());
            error!("{PANIC_MESSAGE}");
        }
    }
}

/// Main loop of the compaction thread: compacts, and writes checkpoints and key files, until stopped.
pub fn compaction_loop(mut compactor: Compactor) {
    let shared = compactor.shared.clone();
    let _witness = PanicReporter(shared.clone());
    let mut due = Instant::now();
    while !shared.is_stopped() {
        let had_job = compactor.job.is_some();
        let step = compactor.step();
        if had_job && compactor.job.is_none() {
            flush_thread_cache();
        }
        match step {
            CompactionStep::Idle => shared.sleep_idle(compactor.log.has_entries()),
            CompactionStep::Waiting => {
                compactor.is_far_behind = false;
                shared.sleep(DISK_RETRY_DELAY);
            }
            // This step processed buffered frames, which were charged to the rate limit when read.
            CompactionStep::Progress { bytes: 0 } => {}
            CompactionStep::Progress { bytes } => {
                // Unused budget does not accumulate into a burst.
                due = due.max(Instant::now() - IDLE_PAUSE);
                due +=
                    Duration::from_secs_f64(bytes as f64 / compactor.rate(Instant::now()) as f64);
                let ahead = due.duration_since(Instant::now());
                if ahead > Duration::from_millis(1) {
                    shared.sleep(ahead);
                }
            }
        }
    }
    compactor.checkpointer.stop();
    (0..LAST_PARITY_STEPS).all(|_| compactor.step_parity() > 0);
}
