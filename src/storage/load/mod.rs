//! Crash recovery: rebuilds the in-memory store by replaying the write-ahead log.
//!
//! ```text
//!  for each lane   scan the newest segments ─▶ truncate a torn tail (see `tail`)
//!                  missing segments and unreadable headers among the others ─▶ corruption
//!                  less at either end than the lane's bounds record ─▶ corruption
//!  a checkpoint    if there is a valid one, it stands for all frames before its positions
//!  then threads    each scans a lane's segments, oldest first, applies the frames of its
//!                  share of the lane's vnodes, and skips the others by their headers
//! ```
//!
//! Invariant: afterwards, memory holds exactly the result of applying the surviving frames in
//! order. A corrupt frame is skipped and its vnode reported; if its vnode is unknown, all vnodes of
//! the lane are. A reported vnode may be missing data or be stale, so it must not be
//! quorum-eligible until anti-entropy has compared it with its peers.
//!
//! With a memory budget, the oldest segments are replayed from their key files, if present. Their
//! keys are then restored without values, which reads far less. A key file is used entirely or not
//! at all.
//!
//! Recovery changes nothing in the log except torn tails and the blocks that it rebuilds from their
//! parity, so an interrupted one simply starts over.

mod checkpoint;
pub mod deferred;
mod entries;
pub mod inspect;
pub(crate) mod key_file;
mod missing_ends;
mod rebuild;
mod repairs;
pub(super) mod replay;
#[cfg(any(test, feature = "simulation"))]
mod replay_comparison;
pub(super) mod torn_tail;

use std::collections::BTreeSet;
use std::fmt;
use std::io;
use std::ops::Range;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::Duration;

use kvorum_base::id::VnodeId;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::size::format_thousands;
use kvorum_base::time::Hlc;
use kvorum_base::wire::WireError;
use kvorum_ring::slot::vnode_capacity;
use kvorum_runtime::host;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;
use kvorum_runtime::{error, info, warn};

use super::log::bounds::SegmentBounds;
use super::log::position::LogPosition;
use super::log::scan::{
    AffectedVnodes, FrameScanner, LaneIdentity, ScanItem, SegmentPrefix, was_closed,
};
use super::log::segment::{
    SEGMENT_HEADER_SIZE, SegmentHeader, SegmentHeaderError, lane_dir, segment_name,
};
use super::log::{Log, LogLayout, SegmentInfo};
use super::node_state::LastShutdown;
use super::store::Store;

use checkpoint::VerifiedCheckpoint;
use deferred::DeferredFrames;
use missing_ends::missing_ends;
use rebuild::{VnodeShare, expected_keys, rebuild};
use repairs::ParityRepairs;
use torn_tail::{SegmentOutline, SegmentSurvey, find_torn_tail};

/// Interval between progress log lines.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between updates of [`RecoveryProgress::keys`].
const KEY_COUNT_INTERVAL: Duration = Duration::from_millis(200);

/// The estimate of the time left counts one part in this many as already read.
const HEAD_START_DIVISOR: u64 = 16;

/// Bytes of log that justify one more thread.
const BYTES_PER_THREAD_MIN: u64 = 1 << 20;

/// Limit on individually listed corruptions. The set of affected vnodes is always complete.
const LISTED_MAX: usize = 1_000;

/// Why a delta cannot be applied to a cold key.
pub const UNREADABLE_BASE: WireError = WireError::Malformed("position of a cold record");

/// Progress of a recovery, for other threads to read while it runs.
#[derive(Debug, Default)]
pub struct RecoveryProgress {
    /// When the replay started, after the tails of the lanes were checked.
    pub started_at: OnceLock<Instant>,
    /// Bytes to read: the log, or the checkpoint and the log since.
    pub bytes_total: AtomicU64,
    /// Bytes replayed so far.
    pub bytes_done: AtomicU64,
    /// Keys in memory.
    pub keys: AtomicU64,
}

/// A kind of corruption in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Corruption {
    /// This many consecutive segments are missing, starting at this one.
    Missing(u32),
    /// The segment's header is unreadable.
    Header,
    /// The segment is truncated.
    Truncated,
    /// The bytes are not a frame, or the frame is incomplete.
    NoFrame,
    /// The frame's payload fails its checksum.
    Checksum,
    /// The frame is intact, but its payload is not a valid record.
    Record(WireError),
}

impl fmt::Display for Corruption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Corruption::Missing(count) => write!(f, "missing, {count} in a row"),
            Corruption::Truncated => f.write_str("the segment's end is missing"),
            Corruption::Header => f.write_str("the segment header is damaged"),
            Corruption::NoFrame => f.write_str("no whole frame"),
            Corruption::Checksum => f.write_str("the payload is damaged"),
            Corruption::Record(why) => write!(f, "invalid record: {why}"),
        }
    }
}

/// A segment's path relative to the log directory.
fn path_of(lane: u16, segment: u32) -> String {
    format!("{}/{}", lane_dir(lane), segment_name(segment))
}

/// A corrupt byte range of the log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CorruptRange {
    /// The lane.
    pub lane: u16,
    /// The segment's number.
    pub segment: u32,
    /// The bytes within the segment; empty if the whole segment is missing.
    pub range: Range<u64>,
    /// The vnodes whose records the range may have held.
    pub suspect: AffectedVnodes,
    /// The kind of corruption.
    pub corruption: Corruption,
}

impl CorruptRange {
    /// The segment's path relative to the log directory.
    pub fn segment_path(&self) -> String {
        path_of(self.lane, self.segment)
    }

    /// Whether its bytes are missing rather than wrong.
    pub fn is_absence(&self) -> bool {
        matches!(self.corruption, Corruption::Missing(_) | Corruption::Truncated)
    }

    fn is_in_segment_of(&self, other: &CorruptRange) -> bool {
        (self.lane, self.segment, self.suspect) == (other.lane, other.segment, other.suspect)
    }
}

impl fmt::Display for CorruptRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let CorruptRange { lane, segment, range, suspect, corruption } = self;
        write!(
            f,
            "{}, bytes {}..{}: {corruption}; ",
            path_of(*lane, *segment),
            range.start,
            range.end
        )?;
        match suspect {
            AffectedVnodes::Nothing => f.write_str("no vnode is affected"),
            AffectedVnodes::Vnode(vnode) => write!(f, "vnode {} is suspect", vnode.0),
            AffectedVnodes::Lane => write!(f, "all vnodes of lane {lane} are suspect"),
        }
    }
}

/// A torn tail that was truncated: the remains of writes that a crash interrupted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct TornTail {
    /// The lane.
    pub lane: u16,
    /// The segment's number.
    pub segment: u32,
    /// The segment's new length; 0 if it was removed.
    pub at: u64,
    /// Number of bytes removed.
    pub bytes: u64,
    /// Intact frames among them. They were written after bytes that the crash lost.
    pub frames: u64,
}

impl fmt::Display for TornTail {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let TornTail { lane, segment, at, bytes, frames } = self;
        write!(f, "{}: {bytes} bytes cut off at {at}", path_of(*lane, *segment))?;
        if *frames > 0 {
            write!(f, ", {frames} whole frames among them")?;
        }
        Ok(())
    }
}

/// The result of a recovery.
#[derive(Debug, Default)]
pub struct RecoveryReport {
    /// Number of frames applied.
    pub frames: u64,
    /// Bytes of the log that were replayed: all, or those since the checkpoint.
    pub bytes: u64,
    /// Torn tails.
    pub torn_tails: Vec<TornTail>,
    /// Vnodes that may be missing data or be stale.
    pub damaged: BTreeSet<VnodeId>,
    /// The paths of the segments that were repaired from their parity, within the log.
    pub repaired: Vec<String>,
    /// The first 1,000 corrupt ranges.
    pub corruptions: Vec<CorruptRange>,
    /// Upper bound on the timestamps of all dots that this node issued or saw, according to the
    /// log.
    pub hlc_max: Hlc,
    /// How long it took.
    pub seconds: f64,
    /// The frames that are left for [`deferred::replay_deferred`].
    pub deferred: DeferredFrames,
}

impl RecoveryReport {
    fn record(&mut self, layout: LogLayout, damage: CorruptRange) {
        error!("damaged log: {damage}");
        self.damaged.extend(damage.suspect.in_lane(layout, damage.lane));
        if self.corruptions.len() < LISTED_MAX {
            self.corruptions.push(damage);
        }
    }

    fn add(&mut self, other: RecoveryReport) {
        self.frames += other.frames;
        self.torn_tails.extend(other.torn_tails);
        self.damaged.extend(other.damaged);
        let room = LISTED_MAX - self.corruptions.len();
        self.corruptions.extend(other.corruptions.into_iter().take(room));
        self.hlc_max = self.hlc_max.max(other.hlc_max);
        self.deferred.extend(other.deferred);
    }
}

/// A segment to replay.
#[derive(Clone, Copy, Debug)]
struct ReplaySegment {
    outline: SegmentOutline,
    pub(super) head: Option<SegmentHeader>,
}

/// Replays `log` into the empty `store`, using all CPUs. Nothing may have been appended to the log
/// yet. A store with a memory budget then needs [`deferred::replay_deferred`].
///
/// # Errors
/// A disk error, or a segment from another cluster, data directory or program version. The store is
/// then partly filled and must not be used; the log is unharmed. If it [has abandoned a
/// checkpoint](Store::has_abandoned_checkpoint), another attempt may succeed.
pub fn recover(
    log: &Log,
    store: &Store,
    last_shutdown: LastShutdown,
    progress: &RecoveryProgress,
) -> io::Result<RecoveryReport> {
    let bytes: u64 = (0..log.lanes()).map(|lane| log.lane_bytes(lane)).sum();
    let useful = usize::try_from(bytes / BYTES_PER_THREAD_MIN).unwrap_or(usize::MAX);
    let threads = host::cpu_count().min(useful);
    recover_with_threads(threads.max(1), log, store, last_shutdown, progress)
}

/// The first step of [`recover`] on a log of one lane: truncates a torn tail. Returns whether the
/// segments are otherwise complete.
///
/// # Errors
/// As [`recover`].
pub fn remove_torn_tail(log: &Log, last_shutdown: LastShutdown) -> io::Result<bool> {
    let reader = LaneReader { log, home: LaneIdentity { layout: log.layout(), lane: 0 } };
    Ok(reader.plan_replay(last_shutdown)?.1.corruptions.is_empty())
}

/// [`recover`] with a given number of threads.
pub(super) fn recover_with_threads(
    threads: usize,
    log: &Log,
    store: &Store,
    last_shutdown: LastShutdown,
    progress: &RecoveryProgress,
) -> io::Result<RecoveryReport> {
    let begun = Instant::now();
    let layout = log.layout();
    let repairs = ParityRepairs::default();
    let plan_lane = |lane: u16| {
        let reader = LaneReader { log, home: LaneIdentity { layout, lane } };
        reader.repair_ends(last_shutdown, &repairs)?;
        reader.plan_replay(last_shutdown)
    };
    let lanes: Vec<u16> = (0..layout.lanes).collect();
    let mut report = RecoveryReport::default();
    let mut plans = Vec::new();
    for (plan, part) in parallel_map(threads, &lanes, |lane| plan_lane(*lane))? {
        report.add(part);
        plans.push(plan);
    }
    store.record_missing_frames(report.damaged.iter().copied());
    let checkpoint = VerifiedCheckpoint::open(log, store, report.corruptions.is_empty());
    let starts = checkpoint.as_ref().map(VerifiedCheckpoint::replay_starts).unwrap_or_default();
    report.bytes = (plans.iter().enumerate())
        .map(|(lane, plan)| bytes_from(plan, starts.of_lane(log, lane)))
        .sum();
    store.checkpoint.replayed_bytes.store(report.bytes, Ordering::Relaxed);
    let bytes_total = report.bytes + checkpoint.as_ref().map_or(0, |it| it.size);
    progress.bytes_total.store(bytes_total, Ordering::Relaxed);
    let count = threads.div_ceil(layout.lanes.into()) as u16;
    let shares: Vec<VnodeShare> = (0..count)
        .flat_map(|index| lanes.iter().map(move |lane| (index, *lane)))
        .map(|(index, lane)| VnodeShare { home: LaneIdentity { layout, lane }, index, count })
        .collect();
    let replay = |share: &VnodeShare| {
        let lane = LaneReader { log, home: share.home };
        let plan = &plans[usize::from(share.home.lane)];
        rebuild(lane, *share, (plan, &starts), (store, &repairs), progress)
    };
    let of_lane = |lane: &u16| {
        let plan = &plans[usize::from(*lane)];
        expected_keys(LaneReader { log, home: LaneIdentity { layout, lane: *lane } }, plan)
    };
    if checkpoint.is_none() {
        store.expect_keys(parallel_map(threads, &lanes, of_lane)?.iter().sum());
    }
    let _ = progress.started_at.set(Instant::now());
    let parts = std::thread::scope(|scope| {
        let (done, done_receiver) = channel();
        if bytes_total >= BYTES_PER_THREAD_MIN {
            scope.spawn(move || report_progress(store, layout, progress, &done_receiver));
        }
        let restored = checkpoint.map_or(Ok(()), |it| it.restore(log, store, progress));
        let parts = restored.and_then(|()| parallel_map(threads, &shares, replay));
        drop::<Sender<()>>(done);
        parts
    });
    let replayed = parts.and_then(|parts| {
        parts.into_iter().for_each(|part| report.add(part));
        checkpoint::check_undamaged(store, &report)
    });
    replayed.map_err(|why| checkpoint::abandon(log, store, why))?;
    #[cfg(any(test, feature = "simulation"))]
    replay_comparison::check_start(log, store, &report, (&plans, &repairs));
    report.repaired = repairs.paths();
    if report.deferred.is_empty() {
        store.drop_incomplete_states();
    }
    store.fit_tables();
    count_keys(store, layout, progress);
    let seen = (0..vnode_capacity(layout.vnodes)).map(|vnode| store.hlc(VnodeId(vnode)));
    report.hlc_max = seen.fold(report.hlc_max, Hlc::max);
    report
        .corruptions
        .shared_sort_by_key(|damage| (damage.lane, damage.segment, damage.range.start));
    report.seconds = begun.elapsed().as_secs_f64();
    Ok(report)
}

/// The bytes of a lane's segments from `start` on.
fn bytes_from(plan: &[ReplaySegment], start: LogPosition) -> u64 {
    let later = plan.iter().filter(|segment| segment.outline.number >= start.segment);
    later.map(|segment| segment.outline.len).sum::<u64>() - u64::from(start.offset)
}

/// Applies `work` to every item on up to `threads` threads. Results are in the order of the items.
fn parallel_map<I: Sync, T: Send>(
    threads: usize,
    items: &[I],
    work: impl Fn(&I) -> io::Result<T> + Sync,
) -> io::Result<Vec<T>> {
    let next = AtomicUsize::new(0);
    let results = Mutex::new(Vec::new());
    let one = || {
        loop {
            let index = next.fetch_add(1, Ordering::Relaxed);
            let Some(item) = items.get(index) else { return };
            let result = work(item);
            if result.is_err() {
                // Skip the items that have not been started.
                next.store(items.len(), Ordering::Relaxed);
            }
            results.lock().push((index, result));
        }
    };
    std::thread::scope(|scope| {
        for _ in 1..threads.min(items.len()) {
            scope.spawn(one);
        }
        one();
    });
    let mut results = results.into_inner();
    results.shared_sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Read access to one lane of the log during recovery.
#[derive(Clone, Copy)]
struct LaneReader<'a> {
    pub(super) log: &'a Log,
    home: LaneIdentity,
}

impl<'a> LaneReader<'a> {
    fn index(&self) -> usize {
        self.home.lane.into()
    }

    fn scan(
        self,
        segment: SegmentOutline,
    ) -> FrameScanner<impl FnMut(u64, &mut [u8]) -> io::Result<usize> + use<'a>> {
        let read = move |offset, buffer: &mut [u8]| self.read(segment.number, offset, buffer);
        FrameScanner::new(self.home, segment.len, read)
    }

    /// Reads bytes of a segment. The error of a failed disk fails recovery instead of counting as
    /// corruption: the data may be readable later, and treating it as a torn tail would destroy it.
    fn read(self, number: u32, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        self.log.read_range(self.index(), number, offset, buffer).map_err(|error| {
            let path = path_of(self.home.lane, number);
            let dir = self.log.dir().display();
            io::Error::new(error.kind(), format!("{dir}/{path}, from {offset} on: {error}"))
        })
    }

    // ---- before the replay ----

    /// Repairs the damage that the plan would meet before the replay does: in a segment's header, and
    /// in the mark that ends a closed log.
    fn repair_ends(&self, last_shutdown: LastShutdown, repairs: &ParityRepairs) -> io::Result<()> {
        let segments = self.log.segments(self.index());
        for view @ &SegmentInfo { number, len } in &segments {
            let ends_log = last_shutdown.clean && segments.last() == Some(view);
            if self.open(*view)?.head.is_none()
                || ends_log && !was_closed(len, |offset, buffer| self.read(number, offset, buffer))?
            {
                repairs.repair(self.log, self.home.lane, number)?;
            }
        }
        Ok(())
    }

    /// Checks the segment headers, truncates the torn tail, and returns the segments to replay.
    fn plan_replay(
        &self,
        last_shutdown: LastShutdown,
    ) -> io::Result<(Vec<ReplaySegment>, RecoveryReport)> {
        let mut report = RecoveryReport::default();
        let mut plan = Vec::new();
        for view in self.log.segments(self.index()) {
            plan.push(self.open(view)?);
        }
        let bounds = SegmentBounds::of(self.log, self.index());
        let found: Vec<SegmentOutline> = plan.iter().map(|segment| segment.outline).collect();
        let durable = bounds.map_or(0, |bounds| bounds.durable);
        self.truncate_torn_tail(last_shutdown, durable, &mut plan, &mut report)?;
        let mut before: Option<SegmentOutline> = None;
        for ReplaySegment { outline, head } in &plan {
            let number = outline.number;
            if let Some(before) = before {
                if let Some(was) = before.lost_len(outline) {
                    self.report_lane_corruption(
                        &mut report,
                        before.number,
                        before.len..was,
                        Corruption::Truncated,
                    );
                }
                let missing = number - before.number - 1;
                if missing > 0 {
                    self.report_lane_corruption(
                        &mut report,
                        before.number + 1,
                        0..0,
                        Corruption::Missing(missing),
                    );
                }
            }
            match head {
                Some(head) => report.hlc_max = report.hlc_max.max(head.ceiling),
                None => self.report_lane_corruption(
                    &mut report,
                    number,
                    0..SEGMENT_HEADER_SIZE as u64,
                    Corruption::Header,
                ),
            }
            before = Some(*outline);
        }
        if let Some(SegmentOutline { number, len, .. }) = before.filter(|_| last_shutdown.clean)
            && !was_closed(len, |offset, buffer| self.read(number, offset, buffer))?
        {
            self.report_lane_corruption(&mut report, number, len..len, Corruption::Truncated);
        }
        let (lane, kept) = (self.home.lane, &found[..plan.len()]);
        for damage in bounds.into_iter().flat_map(|it| missing_ends(lane, it, kept, last_shutdown))
        {
            if !report.corruptions.iter().any(|known| known.is_in_segment_of(&damage)) {
                report.record(self.home.layout, damage);
            }
        }
        Ok((plan, report))
    }

    fn report_lane_corruption(
        &self,
        report: &mut RecoveryReport,
        segment: u32,
        range: Range<u64>,
        corruption: Corruption,
    ) {
        let (lane, suspect) = (self.home.lane, AffectedVnodes::Lane);
        report.record(self.home.layout, CorruptRange { lane, segment, range, suspect, corruption });
    }

    fn open(&self, SegmentInfo { number, len, .. }: SegmentInfo) -> io::Result<ReplaySegment> {
        let opening = SegmentPrefix::read(|offset, buffer| self.read(number, offset, buffer))?;
        let head = match opening.head {
            Ok(head) => match header_mismatch(&head, self.home, number) {
                None => Some(head),
                Some(why) => return Err(self.segment_error(number, &why)),
            },
            Err(SegmentHeaderError::Corrupt) => None,
            Err(why @ SegmentHeaderError::Format(_)) => {
                return Err(self.segment_error(number, &why.to_string()));
            }
        };
        Ok(ReplaySegment {
            outline: SegmentOutline { number, len, previous_len: opening.previous_len },
            head,
        })
    }

    fn segment_error(&self, number: u32, why: &str) -> io::Error {
        let (dir, path) = (self.log.dir().display(), path_of(self.home.lane, number));
        io::Error::other(format!("{dir}/{path}: {why}"))
    }

    /// Removes what a crash left unfinished: the end of one of the newest segments, and all later
    /// ones. Nothing below the packed position `durable` is torn.
    fn truncate_torn_tail(
        &self,
        last_shutdown: LastShutdown,
        durable: u64,
        plan: &mut Vec<ReplaySegment>,
        report: &mut RecoveryReport,
    ) -> io::Result<()> {
        let outlines: Vec<SegmentOutline> = plan.iter().map(|segment| segment.outline).collect();
        // The surveyed segments, newest first.
        let mut seen: Vec<SegmentSurvey> = Vec::new();
        let left = find_torn_tail(last_shutdown, &outlines, |index| {
            let mut survey = self.survey(plan[index])?;
            survey.record_durable(outlines[index].number, durable);
            seen.push(survey.clone());
            Ok::<_, io::Error>(survey)
        })?;
        let mut seen = seen.iter();
        // Remove the newest first, so that what remains is always a prefix of the log.
        for (segment, survey) in plan.drain(left.keep..).rev().zip(&mut seen) {
            self.report_torn_tail(report, segment.outline, survey, 0);
            self.log.remove(self.index(), segment.outline.number)?;
        }
        if let (Some(at), Some(segment), Some(survey)) =
            (left.truncate_at, plan.last_mut(), seen.next())
        {
            self.report_torn_tail(report, segment.outline, survey, at);
            self.log.truncate(self.index(), segment.outline.number, at)?;
            segment.outline.len = at;
        }
        Ok(())
    }

    fn survey(&self, segment: ReplaySegment) -> io::Result<SegmentSurvey> {
        let mut scan = self.scan(segment.outline);
        let mut survey = SegmentSurvey::new(segment.head.is_some());
        loop {
            match scan.next(|_| true)? {
                ScanItem::End => {
                    survey.record_end(segment.outline.len);
                    return Ok(survey);
                }
                ScanItem::Corrupt { range, .. } => survey.record_bad(range.start),
                ScanItem::Frame { offset, header, payload } => {
                    survey.record_frame(offset, header.kind, payload);
                }
            }
        }
    }

    fn report_torn_tail(
        &self,
        report: &mut RecoveryReport,
        segment: SegmentOutline,
        survey: &SegmentSurvey,
        at: u64,
    ) {
        let SegmentOutline { number, len, .. } = segment;
        let frames = survey.frames_after(at);
        let cut = TornTail { lane: self.home.lane, segment: number, at, bytes: len - at, frames };
        warn!("the log has a torn tail: {cut}");
        report.torn_tails.push(cut);
    }
}

/// Why a header does not belong to this segment; `None` if it does.
fn header_mismatch(head: &SegmentHeader, home: LaneIdentity, number: u32) -> Option<String> {
    let LaneIdentity { layout, lane } = home;
    if head.cluster != layout.cluster {
        let (theirs, ours) = (head.cluster, layout.cluster);
        Some(format!("it belongs to cluster {theirs:016x}, and this node to cluster {ours:016x}"))
    } else if (head.vnodes, head.lanes) != (layout.vnodes, layout.lanes) {
        Some(format!(
            "it was written for {} vnodes in {} lanes, and this data directory has {} in {}",
            head.vnodes, head.lanes, layout.vnodes, layout.lanes
        ))
    } else if (head.lane, head.number) != (lane, number) {
        Some(format!("the file is lane {}, segment {}: it was moved", head.lane, head.number))
    } else {
        None
    }
}

// ---- progress reporting ----

/// Counts keys and logs progress until the replay is done.
fn report_progress(
    store: &Store,
    layout: LogLayout,
    progress: &RecoveryProgress,
    done: &Receiver<()>,
) {
    let begun = Instant::now();
    let mut logged_at = begun;
    loop {
        if done.recv_timeout(KEY_COUNT_INTERVAL) != Err(RecvTimeoutError::Timeout) {
            return;
        }
        count_keys(store, layout, progress);
        if logged_at.elapsed() >= PROGRESS_LOG_INTERVAL {
            logged_at = Instant::now();
            info!("recovering: {}", progress_line(progress, begun.elapsed()));
        }
    }
}

fn count_keys(store: &Store, layout: LogLayout, progress: &RecoveryProgress) {
    let held = (0..vnode_capacity(layout.vnodes))
        .map(|vnode| store.counts(VnodeId(vnode)).key_count as u64);
    progress.keys.store(held.sum(), Ordering::Relaxed);
}

/// How long a recovery will still take that has read `done` of `total` bytes; 1 while nothing is known.
pub fn seconds_left(done: u64, total: u64, elapsed: Duration) -> f64 {
    // The first bytes are slow and would inflate the estimate, and a client that waits too briefly can
    // ask again. So a part counts as done from the start.
    let (left, ahead) = (total.saturating_sub(done), done + total / HEAD_START_DIVISOR);
    if done == 0 { 1.0 } else { elapsed.as_secs_f64() * left as f64 / ahead as f64 }
}

/// Formats the progress of a recovery that has run for `elapsed`.
fn progress_line(progress: &RecoveryProgress, elapsed: Duration) -> String {
    let total = progress.bytes_total.load(Ordering::Relaxed);
    let done = progress.bytes_done.load(Ordering::Relaxed).min(total);
    let share = if total == 0 { 1.0 } else { done as f64 / total as f64 };
    let left = match done {
        0 => String::new(),
        _ => format!(", about {} s to go", seconds_left(done, total, elapsed).ceil()),
    };
    let keys = format_thousands(progress.keys.load(Ordering::Relaxed));
    let percent = (share * 100.0).floor();
    format!("{}, {keys} keys, {percent} %{left}", of_total(done, total))
}

/// "1.2 of 3.4 GB".
fn of_total(done: u64, total: u64) -> String {
    let units = [(1e9, "GB"), (1e6, "MB"), (1e3, "kB")];
    match units.iter().find(|(unit, _)| total as f64 >= *unit) {
        Some((unit, name)) => {
            let [done, total] = [done, total].map(|bytes| bytes as f64 / unit);
            format!("{done:.1} of {total:.1} {name}")
        }
        None => format!("{done} of {total} bytes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn progress_line_is_human_readable() {
        let progress = RecoveryProgress::default();
        progress.bytes_total.store(3_400_000_000, Ordering::Relaxed);
        assert_eq!(progress_line(&progress, Duration::ZERO), "0.0 of 3.4 GB, 0 keys, 0 %");
        progress.bytes_done.store(1_190_000_000, Ordering::Relaxed);
        progress.keys.store(2_345_678, Ordering::Relaxed);
        assert_eq!(
            progress_line(&progress, Duration::from_secs(2)),
            "1.2 of 3.4 GB, 2,345,678 keys, 35 %, about 4 s to go"
        );
        assert_eq!(of_total(12, 900), "12 of 900 bytes");
    }
}
