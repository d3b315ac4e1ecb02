//! A WAL lane: one ordered sequence of frames, and the segment files that store it.
//!
//! ```text
//!            vnode lock              writer lock              sync thread
//!  append ──► buffer ── swapped out ──► runs ── write(2) ──► active ── fsync ──► sealed
//!            (position assigned)             written ▲              durable ▲
//! ```
//!
//! Invariants:
//! * A frame's position is assigned when it is appended and never changes. A run that fails to be
//!   written is retried at the same position.
//! * The holder of the writer lock takes the whole buffer, so runs are written in order and an
//!   append never waits for a write(2).
//! * The writer adds the checksums that appends have left out. In one loop they cost less.
//! * `written` and `durable` only increase, and `durable` never passes `written`.
//!
//! A packed position is a `u64` with the segment number in the high half and the offset in the low
//! half. Packed positions of a lane sort in frame order.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;

use kvorum_base::id::VnodeId;
use kvorum_base::time::Hlc;
use kvorum_runtime::lock::{Condvar, Mutex, RwLock};
use kvorum_runtime::thread;
use kvorum_runtime::time::Instant;
use kvorum_runtime::{error, warn};

use super::bounds::{BoundsFile, SegmentBounds};
use super::buffer::{BufferedRun, LaneBuffer, TxnFrames};
use super::compaction_policy;
use super::disk::{Disk, DiskFile, is_disk_full, reason};
use super::frame::{self, FrameKind};
use super::parity::ParityWriter;
use super::position::{LogPosition, pack_position, unpack_position};
use super::prewrite::PrewrittenFrame;
use super::segment::{self, SEGMENT_HEADER_SIZE, SegmentHeader};
use super::space_reserve::SpaceState;
use super::sync_watermark::SyncWatermark;
use super::unwritten_frames::UnwrittenFrames;
use super::unwritten_keys::UnwrittenKeys;

/// A buffer that has grown beyond this is freed after it is written, not reused.
const SPARE_SIZE_MAX: usize = 4 << 20;

/// On a full disk, the first segment after startup may be smaller by up to this factor. An even
/// smaller one is not worth starting.
const SHRINK_FACTOR_MAX: u64 = 64;

/// A position after all frames, for writing everything.
const POSITION_MAX: u64 = u64::MAX;

/// A failure condition of a lane, which lasts until the operation succeeds again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum LogFault {
    /// Space for the next segment could not be reserved.
    Space,
    /// A write failed.
    Write,
    /// An fsync failed.
    Sync,
}

/// I/O counters, for operators.
#[derive(Debug, Default)]
pub(super) struct IoCounters {
    pub(super) writes: AtomicU64,
    pub(super) failed_writes: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) failed_syncs: AtomicU64,
    pub(super) delayed_syncs: AtomicU64,
}

type CeilingSource = Box<dyn Fn() -> Hlc + Send + Sync>;

/// State shared by all lanes of a log.
pub(super) struct LaneContext {
    pub(super) disk: Arc<dyn Disk>,
    /// Template for segment headers.
    pub(crate) head: SegmentHeader,
    pub(super) segment_size: u32,
    /// Interval between fsyncs with `everysec`, and between retries after an error.
    pub(super) tick: Duration,
    pub(super) stopping: AtomicBool,
    pub(super) counts: IoCounters,
    pub(super) space: SpaceState,
    ceiling: AtomicU64,
    ceiling_source: RwLock<Option<CeilingSource>>,
    has_fault: AtomicBool,
    faults: Mutex<BTreeMap<(u16, LogFault), String>>,
    maintenance_requested: Mutex<bool>,
    maintenance_wakeup: Condvar,
}

impl std::fmt::Debug for LaneContext {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("LaneContext").field("head", &self.head).finish_non_exhaustive()
    }
}

impl LaneContext {
    pub(crate) fn new(
        disk: Arc<dyn Disk>,
        head: SegmentHeader,
        segment_size: u32,
        tick: Duration,
    ) -> LaneContext {
        LaneContext {
            disk,
            head,
            segment_size,
            tick,
            stopping: AtomicBool::new(false),
            counts: IoCounters::default(),
            space: SpaceState::default(),
            ceiling: AtomicU64::new(0),
            ceiling_source: RwLock::default(),
            has_fault: AtomicBool::new(false),
            faults: Mutex::default(),
            maintenance_requested: Mutex::new(false),
            maintenance_wakeup: Condvar::default(),
        }
    }

    pub(super) fn raise_ceiling(&self, hlc: Hlc) {
        self.ceiling.fetch_max(hlc.0, Ordering::AcqRel);
    }

    pub(super) fn set_ceiling_source(&self, source: CeilingSource) {
        *self.ceiling_source.write() = Some(source);
    }

    /// Upper bound on the timestamps of all dots issued or seen so far.
    pub(super) fn ceiling(&self) -> Hlc {
        let asked = self.ceiling_source.read().as_ref().map(|source| source());
        if let Some(asked) = asked {
            self.raise_ceiling(asked);
        }
        Hlc(self.ceiling.load(Ordering::Acquire))
    }

    /// Records a fault in a lane, or clears it if `why` is `None`.
    pub(super) fn set_fault(&self, lane: u16, trouble: LogFault, why: Option<&str>) {
        let mut faults = self.faults.lock();
        let before = match why {
            Some(why) => faults.insert((lane, trouble), why.to_owned()),
            None => faults.remove(&(lane, trouble)),
        };
        self.has_fault.store(!faults.is_empty(), Ordering::Release);
        drop(faults);
        match (before, why) {
            (None, Some(why)) => {
                error!(lane, ?trouble, "WAL is not writable: {why}");
                // It retries on a timer only if it has seen the fault.
                self.wake_maintenance();
            }
            (Some(_), None) => warn!(lane, ?trouble, "WAL error cleared"),
            _ => {}
        }
    }

    #[inline]
    pub(super) fn has_fault(&self) -> bool {
        self.has_fault.load(Ordering::Acquire)
    }

    /// Why writes should be rejected at the moment, if they should.
    pub(super) fn fault(&self) -> Option<String> {
        if !self.has_fault() {
            return None;
        }
        self.faults.lock().values().next().cloned()
    }

    /// The message of a current fault that matches `kind`.
    pub(super) fn fault_of(&self, kind: impl Fn(LogFault) -> bool) -> Option<String> {
        let faults = self.faults.lock();
        faults.iter().find(|((_, trouble), _)| kind(*trouble)).map(|(_, why)| why.clone())
    }

    /// Wakes the maintenance thread, which preallocates segments and retries failed writes.
    pub(super) fn wake_maintenance(&self) {
        *self.maintenance_requested.lock() = true;
        self.maintenance_wakeup.notify_all();
    }

    /// Blocks the maintenance thread until it is woken, or for at most one tick while there is a
    /// fault.
    pub(super) fn wait_for_maintenance(&self) {
        let mut called = self.maintenance_requested.lock();
        if !*called && !self.stopping.load(Ordering::Acquire) {
            if self.has_fault.load(Ordering::Acquire) {
                self.maintenance_wakeup.wait_until(&mut called, Instant::after(self.tick));
            } else {
                self.maintenance_wakeup.wait(&mut called);
            }
        }
        *called = false;
    }
}

/// State protected by the writer lock.
#[derive(Debug, Default)]
struct LaneWriter {
    /// Taken from the buffer and not written yet, oldest first.
    runs: VecDeque<BufferedRun>,
    /// The segment that was written to last.
    active: Option<(u32, Arc<dyn DiskFile>)>,
    spare: BytesMut,
    /// Why the first of `runs` could not be written.
    failed: Option<String>,
    /// What the runs change, as far as reads have asked since that failure.
    unwritten: UnwrittenKeys,
    /// The key of a prewritten frame that ends the last run. Its transaction goes on in the next.
    prewritten_key: Option<Box<[u8]>>,
    closed: bool,
}

/// The lifecycle stage of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum SegmentStage {
    /// Being written.
    Active,
    /// Fully written, but not yet synced and trimmed.
    Rolled,
    /// Immutable.
    Sealed,
}

/// A segment that has a file.
#[derive(Clone, Debug)]
pub(super) struct OpenSegment {
    pub(super) file: Arc<dyn DiskFile>,
    /// Length in bytes; for an active segment, see `written`.
    pub(super) len: u64,
    pub(super) stage: SegmentStage,
    /// An fsync of it has failed, so it is never synced again.
    pub(super) sync_failed: bool,
}

/// The segment that follows the last one started.
#[derive(Debug, Default)]
struct NextSegment {
    number: u32,
    file: Option<Arc<dyn DiskFile>>,
    reserved: u32,
}

/// One of a log's parallel append-only sequences: its buffer, writer and segments.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) number: u16,
    pub(crate) dir: PathBuf,
    pub(super) sync_watermark: SyncWatermark,
    pub(super) files: RwLock<BTreeMap<u32, OpenSegment>>,
    pub(super) bounds: BoundsFile,
    /// The directory has an entry that is not durable yet.
    pub(super) is_dir_dirty: AtomicBool,
    pub(super) buffer: Mutex<LaneBuffer>,
    pub(super) parity: Mutex<ParityWriter>,
    writer: Mutex<LaneWriter>,
    next: Mutex<NextSegment>,
    /// Target size of the next segments.
    wanted_size: AtomicU32,
    /// Bytes preallocated for the next segment; 0 if none.
    prepared: AtomicU32,
    written: AtomicU64,
    bytes_written: AtomicU64,
    pub(super) bytes_durable: AtomicU64,
    /// The active segment whose successor the maintenance thread was asked to preallocate.
    prealloc_requested_for: AtomicU32,
}

impl Lane {
    pub(super) fn new(
        number: u16,
        log: &Path,
        files: BTreeMap<u32, OpenSegment>,
        bounds: BoundsFile,
    ) -> Lane {
        Lane {
            number,
            dir: log.join(segment::lane_dir(number)),
            sync_watermark: SyncWatermark::default(),
            files: RwLock::new(files),
            bounds,
            is_dir_dirty: AtomicBool::new(false),
            buffer: Mutex::default(),
            parity: Mutex::default(),
            writer: Mutex::default(),
            next: Mutex::default(),
            wanted_size: AtomicU32::new(0),
            prepared: AtomicU32::new(0),
            written: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
            bytes_durable: AtomicU64::new(0),
            prealloc_requested_for: AtomicU32::new(0),
        }
    }

    /// Durably starts the next segment. On a full disk it is made smaller. If even that does not
    /// fit, nothing is written until there is space: the maintenance thread keeps retrying, and all
    /// older segments stay readable.
    pub(super) fn start(&self, context: &LaneContext) -> io::Result<()> {
        let number = self.first_segment_number(&*context.disk)?;
        if self.wanted_size.load(Ordering::Acquire) == 0 {
            let size_max =
                context.segment_size.min(context.space.segment_size_max(context.head.lanes));
            // Until the live bytes are known: see `compaction_policy`.
            self.set_segment_size(compaction_policy::segment_size(0, size_max));
        }
        let has_space = {
            let mut next = self.next.lock();
            *next = NextSegment { number, ..NextSegment::default() };
            self.reserve_first(context, &mut next)?
        };
        {
            let mut buffer = self.buffer.lock();
            (buffer.segment, buffer.offset) = (number, SEGMENT_HEADER_SIZE as u32);
            buffer.size = self.next_size();
            let files = self.files.read();
            let before = number.checked_sub(1).and_then(|before| files.get(&before));
            buffer.previous_len = before.map(|segment| segment.len);
            buffer.durable_mark = before.map(|_| (number, 0));
        }
        let begun = self.write_out(context, POSITION_MAX, true);
        if begun.is_err() && !has_space {
            self.written
                .store(pack_position(number, SEGMENT_HEADER_SIZE as u32), Ordering::Release);
            self.sync_watermark.advance(self.written());
            return self.reset_bounds(number);
        }
        begun.map_err(io::Error::other)?;
        self.file(number)?.sync()?;
        self.is_dir_dirty.store(false, Ordering::Release);
        context.disk.sync_dir(&self.dir)?;
        self.sync_watermark.advance(self.written());
        self.reset_bounds(number)
    }

    /// Claims the segments that there are, all of which are durable. `first` is the one that this
    /// start begins, which has no file on a full disk.
    fn reset_bounds(&self, first: u32) -> io::Result<()> {
        let files = self.files.read();
        let oldest = files.keys().next().map_or(first, |oldest| *oldest);
        let end = files.last_key_value().map_or(0, |last| self.end_of(last));
        drop(files);
        self.bounds.reset(SegmentBounds::new(oldest, end))
    }

    fn end_of(&self, (&number, segment): (&u32, &OpenSegment)) -> u64 {
        pack_position(number, self.len(segment) as u32)
    }

    /// Claims what is written, and what is durable below the packed position `durable`.
    pub(super) fn advance_bounds(&self, durable: u64, must_sync: bool) {
        // A failed fsync may have left a hole, which recovery must be free to treat as a tear.
        if self.files.read().values().any(|segment| segment.sync_failed) {
            return;
        }
        // A lane that starts on a full disk stands at the start of a segment that has no file.
        let claimed = |end| match unpack_position(end).offset > SEGMENT_HEADER_SIZE as u32 {
            true => end,
            false => 0,
        };
        self.bounds.advance(claimed(durable), claimed(self.written()), must_sync);
    }

    /// Stops claiming a sealed segment at either end of the lane, so that it may be removed.
    pub(super) fn release_segment(&self, number: u32) -> io::Result<()> {
        let files = self.files.read();
        let is_sealed = files.get(&number).is_some_and(|it| it.stage == SegmentStage::Sealed);
        let previous_end = files.range(..number).next_back().map(|it| self.end_of(it));
        let next = files.range(number + 1..).next().map(|(next, _)| *next);
        drop(files);
        match (previous_end, next) {
            (None, next) if is_sealed => self.bounds.release_below(next.unwrap_or(number + 1)),
            (Some(end), None) if is_sealed => self.bounds.release_after(end),
            _ => Ok(()),
        }
    }

    /// The number of this start's first segment. Removes unused preallocated segments and temporary
    /// files of the previous process.
    fn first_segment_number(&self, disk: &dyn Disk) -> io::Result<u32> {
        let newest = self.files.read().keys().next_back().copied().unwrap_or(0);
        for name in disk.list(&self.dir)? {
            let is_unused = segment::segment_number(&name).is_some_and(|number| number > newest);
            if is_unused || segment::is_temp(&name) {
                disk.remove(&self.dir.join(name))?;
            }
        }
        Ok(newest + 1)
    }

    /// Sets the segment size, starting with the next segment that is not yet preallocated.
    pub(crate) fn set_segment_size(&self, bytes: u32) {
        self.wanted_size.store(bytes, Ordering::Release);
    }

    /// Maximum size of the next segment: no more than was preallocated for it.
    pub(super) fn next_size(&self) -> u32 {
        match self.prepared.load(Ordering::Acquire) {
            0 => self.wanted_size.load(Ordering::Acquire),
            prepared => prepared,
        }
    }

    /// Appends a frame. Returns its position and its packed end position.
    pub(crate) fn append(
        &self,
        kind: FrameKind,
        vnode: VnodeId,
        write: impl FnOnce(&mut BytesMut),
    ) -> (LogPosition, u64) {
        let next_size = self.next_size();
        let mut buffer = self.buffer.lock();
        let place = buffer
            .append(next_size, |out| frame::append_without_checksums(out, kind, vnode, write));
        let end = buffer.end();
        buffer.record_change((end as u32 - place.offset) as usize);
        (place, end)
    }

    /// Appends already encoded copies of live keys. Returns the end position of the last.
    pub(super) fn append_frames<'f>(&self, frames: impl Iterator<Item = &'f [u8]>) -> u64 {
        let mut buffer = self.buffer.lock();
        let start = buffer.end();
        for frame in frames {
            buffer.append(self.next_size(), |out| {
                out.extend_from_slice(frame);
                frame.len()
            });
        }
        let end = buffer.end();
        buffer.copies.add(start..end, self.written());
        end
    }

    /// Appends a [prewritten](PrewrittenFrame) frame followed by `frames`, as one transaction.
    /// Returns its position and the end position of the last frame.
    pub(super) fn append_prewritten(
        &self,
        prewritten: PrewrittenFrame,
        frames: &[u8],
    ) -> (LogPosition, u64) {
        let next_size = self.next_size();
        let mut buffer = self.buffer.lock();
        let place = buffer.append_prewritten(next_size, prewritten, frames);
        (place, buffer.end())
    }

    /// Appends `frames` as one transaction, of which recovery keeps all or nothing. Returns the
    /// position of the first frame and the end position of the last.
    pub(super) fn append_txn(&self, frames: TxnFrames<'_>, receipt: &[u8]) -> (LogPosition, u64) {
        let next_size = self.next_size();
        let mut buffer = self.buffer.lock();
        let (mut head, size) = (0, frames.bytes().len());
        let place = buffer.append(next_size, |out| {
            // One frame is atomic by itself.
            let first = frame::WalFrameHeader::read(frames.bytes());
            if first.is_none_or(|first| first.frame_size() < size) {
                let mark = segment::txn_mark(size as u64);
                head = frame::append(out, FrameKind::Mark, VnodeId(0), |out| {
                    out.extend_from_slice(&mark)
                });
            }
            frames.append_to(out);
            head + size
        });
        buffer.record_change(size);
        if !receipt.is_empty() {
            buffer.receipts.extend_from_slice(receipt);
        }
        buffer.has_txns |= head > 0;
        (LogPosition { offset: place.offset + head as u32, ..place }, buffer.end())
    }

    /// Whether a transaction of several frames has been appended since the lane started.
    pub(super) fn has_txns(&self) -> bool {
        self.buffer.lock().has_txns
    }

    /// Appends the end marker, which lets recovery detect the truncation of a closed log.
    pub(super) fn append_end(&self) {
        self.buffer.lock().append_end();
    }

    /// The position of the next frame.
    pub(super) fn appended(&self) -> u64 {
        self.buffer.lock().end()
    }

    /// Bytes appended since the lane started.
    pub(super) fn bytes_appended(&self) -> u64 {
        self.buffer.lock().total
    }

    /// Waits until at most `pending_max` appended bytes are unwritten, writing them itself if
    /// possible. Returns `false` if the lane was closed meanwhile.
    pub(crate) fn drain(&self, context: &LaneContext, pending_max: u64) -> bool {
        while self.bytes_pending() > pending_max {
            if self.write_out(context, self.appended(), false).is_err() {
                if self.writer.lock().closed || context.stopping.load(Ordering::Acquire) {
                    return false;
                }
                // The maintenance thread retries once per tick.
                thread::sleep(context.tick / 4);
            }
        }
        true
    }

    /// The position below which everything has been written.
    pub(super) fn written(&self) -> u64 {
        self.written.load(Ordering::Acquire)
    }

    /// Bytes appended and not written.
    pub(super) fn bytes_pending(&self) -> u64 {
        let written = self.bytes_written();
        self.bytes_appended() - written
    }

    /// Bytes written and not durable.
    pub(super) fn bytes_unsynced(&self) -> u64 {
        let durable = self.bytes_durable.load(Ordering::Acquire);
        self.bytes_written() - durable
    }

    /// Bytes written since the lane started.
    pub(super) fn bytes_written(&self) -> u64 {
        self.bytes_written.load(Ordering::Acquire)
    }

    /// Bytes of all segments, including pending writes.
    pub(super) fn bytes(&self) -> u64 {
        let files = self.files.read();
        let in_files: u64 = files.values().map(|segment| self.len(segment)).sum();
        drop(files);
        in_files + self.bytes_pending()
    }

    fn len(&self, segment: &OpenSegment) -> u64 {
        match segment.stage {
            SegmentStage::Active => u64::from(unpack_position(self.written()).offset),
            SegmentStage::Rolled | SegmentStage::Sealed => segment.len,
        }
    }

    /// Bytes written to a segment.
    pub(super) fn len_of(&self, number: u32) -> Option<u64> {
        self.files.read().get(&number).map(|segment| self.len(segment))
    }

    /// Schedules a mark before the next frame, saying that everything below `position` is
    /// durable.
    pub(super) fn set_durable_mark(&self, position: u64) {
        let durable = unpack_position(position);
        self.buffer.lock().durable_mark = Some((durable.segment, durable.offset));
    }

    /// Rolls all lanes at the same instant, except those whose segment has no frames. Returns the
    /// numbers of the next segments.
    pub(super) fn roll_all(lanes: &[Lane]) -> Vec<u32> {
        let mut buffers: Vec<_> = lanes.iter().map(|lane| lane.buffer.lock()).collect();
        for (buffer, lane) in buffers.iter_mut().zip(lanes) {
            if !buffer.is_segment_empty() {
                buffer.roll(lane.next_size());
            }
        }
        buffers.iter().map(|buffer| buffer.segment).collect()
    }

    /// Rolls if `number` is still the current segment.
    pub(super) fn roll_from(&self, number: u32) {
        let mut buffer = self.buffer.lock();
        if buffer.segment == number {
            buffer.roll(self.next_size());
        }
    }

    /// Writes everything appended so far, unless another caller has already written everything
    /// below `upto`.
    ///
    /// # Errors
    /// The reason why the write failed; it will be retried. After an error, only callers that pass
    /// `retry` attempt a write.
    pub(crate) fn write_out(
        &self,
        context: &LaneContext,
        upto: u64,
        retry: bool,
    ) -> Result<(), String> {
        let mut writer = self.writer.lock();
        if self.written() >= upto {
            return Ok(());
        }
        if writer.closed {
            return Err("the log is closed".to_owned());
        }
        if let Some(why) = writer.failed.as_ref().filter(|_| !retry) {
            return Err(why.clone());
        }
        let LaneWriter { runs, spare, .. } = &mut *writer;
        self.buffer.lock().take(std::mem::take(spare), runs);
        while let Some(mut run) = writer.runs.pop_front() {
            frame::add_checksums(&mut run.bytes);
            if let Err(error) = self.write_run(context, &mut writer, &run) {
                writer.runs.push_front(run);
                return Err(self.fail_write(context, &mut writer, &error));
            }
            writer.prewritten_key = run.prewritten.as_ref().map(|frame| frame.key.clone());
            if (1..=SPARE_SIZE_MAX).contains(&run.bytes.capacity()) {
                run.bytes.clear();
                writer.spare = run.bytes;
            }
        }
        if writer.failed.take().is_some() {
            writer.unwritten = UnwrittenKeys::default();
            context.set_fault(self.number, LogFault::Write, None);
        }
        Ok(())
    }

    /// Copies the frame at `position` from memory, if it waits there for a write that has failed.
    pub(super) fn unwritten_frame(&self, position: LogPosition) -> Option<Vec<u8>> {
        let writer = self.writer.lock();
        let taken = writer.runs.iter().find_map(|run| run.frame_at(position));
        let mut frame = taken.or_else(|| self.buffer.lock().frame_at(position))?;
        frame::add_checksums(&mut frame);
        Some(frame)
    }

    /// Copies the frames that wait behind a failed write, from the start of a transaction on.
    ///
    /// # Errors
    /// A prewritten frame cannot be read.
    pub(super) fn unwritten_frames(&self) -> io::Result<UnwrittenFrames> {
        let (mut writer, mut frames) = (self.writer.lock(), UnwrittenFrames::default());
        let LaneWriter { runs, failed: Some(_), prewritten_key, active, .. } = &mut *writer else {
            return Ok(frames);
        };
        if let Some((segment, file)) = active.as_ref().filter(|_| prewritten_key.is_some()) {
            let written = SEGMENT_HEADER_SIZE as u32..unpack_position(self.written()).offset;
            frames.add_from_file(&**file, *segment, written)?;
        }
        self.buffer.lock().take(BytesMut::new(), runs);
        for run in runs {
            frame::add_checksums(&mut run.bytes);
            frames.add_run(run)?;
        }
        Ok(frames)
    }

    /// Whether a write has failed, and no frame that waits for it changes `key`, or else any key.
    pub(super) fn is_key_unaffected(&self, vnode: VnodeId, key: Option<&[u8]>) -> bool {
        let mut writer = self.writer.lock();
        let LaneWriter { runs, failed: Some(_), unwritten, prewritten_key, .. } = &mut *writer
        else {
            return false;
        };
        if unwritten.end < self.appended() {
            let mut buffer = self.buffer.lock();
            buffer.take(BytesMut::new(), runs);
            for run in runs {
                if pack_position(run.segment, run.end()) > unwritten.end {
                    frame::add_checksums(&mut run.bytes);
                    unwritten.add_run(run, &buffer.copies);
                }
            }
        }
        let is_prewritten = |it: &[u8]| key.is_none_or(|key| key == it);
        !unwritten.contains(vnode, key) && !prewritten_key.as_deref().is_some_and(is_prewritten)
    }

    fn fail_write(
        &self,
        context: &LaneContext,
        writer: &mut LaneWriter,
        error: &io::Error,
    ) -> String {
        context.counts.failed_writes.fetch_add(1, Ordering::Relaxed);
        let why = reason(error);
        writer.failed = Some(why.clone());
        context.set_fault(self.number, LogFault::Write, Some(&why));
        why
    }

    fn write_run(
        &self,
        context: &LaneContext,
        writer: &mut LaneWriter,
        run: &BufferedRun,
    ) -> io::Result<()> {
        let file = match &writer.active {
            Some((number, file)) if *number == run.segment => file,
            _ => {
                let file = self.start_next_segment(context, run)?;
                &writer.active.insert((run.segment, file)).1
            }
        };
        if !run.bytes.is_empty() {
            context.counts.writes.fetch_add(1, Ordering::Relaxed);
            file.write_at(u64::from(run.offset), &run.bytes)?;
            self.bytes_written.fetch_add(u64::from(run.end() - run.offset), Ordering::AcqRel);
        }
        self.written.store(pack_position(run.segment, run.end()), Ordering::Release);
        let is_half_full = run.end() > run.size / 2;
        if is_half_full
            && self.prealloc_requested_for.swap(run.segment, Ordering::AcqRel) != run.segment
        {
            context.wake_maintenance();
        }
        // If that thread lags, the writer does its work, so that a full disk is noticed while the
        // writes that were already admitted still fit.
        let is_overdue = run.end() > run.size - run.size / 4;
        if is_overdue && self.prepared.load(Ordering::Acquire) == 0 && context.fault().is_none() {
            self.preallocate(context);
        }
        Ok(())
    }

    /// Creates the file and header for the segment that `run` starts, and rolls the previous
    /// segment.
    fn start_next_segment(
        &self,
        context: &LaneContext,
        run: &BufferedRun,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let mut next = self.next.lock();
        assert_eq!(next.number, run.segment, "segments follow each other");
        let number = run.segment;
        let head =
            SegmentHeader { lane: self.number, number, ceiling: context.ceiling(), ..context.head };
        let file = match &run.prewritten {
            // The prewritten file replaces any preallocated one.
            Some(prewritten) => {
                let path = self.dir.join(segment::segment_name(number));
                let file =
                    prewritten.install_as(&path, &[&head.encode()[..], &run.bytes].concat())?;
                // Only after the rename: the sync thread may reset the flag at any time.
                self.is_dir_dirty.store(true, Ordering::Release);
                file
            }
            None => {
                let file = self.reserve_next(context, &mut next, run.end().max(run.size))?;
                file.write_at(0, &head.encode())?;
                file
            }
        };
        *next = NextSegment { number: number + 1, ..NextSegment::default() };
        self.prepared.store(0, Ordering::Release);
        context.set_fault(self.number, LogFault::Space, None);
        drop(next);
        self.roll_active();
        let segment = OpenSegment {
            file: Arc::clone(&file),
            len: SEGMENT_HEADER_SIZE as u64,
            stage: SegmentStage::Active,
            sync_failed: false,
        };
        self.files.write().insert(number, segment);
        Ok(file)
    }

    fn roll_active(&self) {
        let mut files = self.files.write();
        for segment in files.values_mut().filter(|segment| segment.stage == SegmentStage::Active) {
            segment.stage = SegmentStage::Rolled;
            segment.len = u64::from(unpack_position(self.written()).offset);
        }
        drop(files);
        self.sync_watermark.request_seal();
    }

    /// Reserves space for the first segment after startup. On a full disk it takes only part of
    /// what is left, since other lanes and other files need space too. Returns whether there was
    /// enough.
    fn reserve_first(&self, context: &LaneContext, next: &mut NextSegment) -> io::Result<bool> {
        let wanted = self.next_size();
        let had_space = |reserved: io::Result<_>| match reserved {
            Err(error) if is_disk_full(&error) => Ok(false),
            reserved => reserved.map(|_: Arc<dyn DiskFile>| true),
        };
        if had_space(self.reserve_next(context, next, wanted))? {
            return Ok(true);
        }
        let part = context.disk.space(&self.dir)?.free / (2 * u64::from(context.head.lanes));
        if part < u64::from(wanted) / SHRINK_FACTOR_MAX {
            return Ok(false);
        }
        let part = u32::try_from(part).map_or(wanted, |part| part.min(wanted));
        had_space(self.reserve_next(context, next, part))
    }

    /// Creates the next segment's file and preallocates its space, unless that is already done.
    fn reserve_next(
        &self,
        context: &LaneContext,
        next: &mut NextSegment,
        len: u32,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = match &next.file {
            Some(file) => file,
            None => {
                let path = self.dir.join(segment::segment_name(next.number));
                let file = context.disk.create(&path)?;
                self.is_dir_dirty.store(true, Ordering::Release);
                next.file.insert(file)
            }
        };
        if next.reserved < len {
            if let Err(error) = file.reserve(u64::from(len)) {
                if next.reserved == 0 {
                    // Some file systems keep a partial allocation after running out of space.
                    let _ = file.set_len(0);
                }
                return Err(error);
            }
            next.reserved = len;
            self.prepared.store(len, Ordering::Release);
            context.space.record_allocation();
        }
        Ok(Arc::clone(file))
    }

    /// Reserves space for the next segment if the current one has frames, and so could be rolled.
    ///
    /// # Errors
    /// There is no space, or the disk fails. Nothing was changed.
    pub(super) fn ensure_next_reserved(&self, context: &LaneContext) -> io::Result<()> {
        let mut next = self.next.lock();
        if next.number == 0 || self.buffer.lock().is_segment_empty() {
            return Ok(());
        }
        let wanted = self.wanted_size.load(Ordering::Acquire);
        if let Some(file) = next.file.as_ref().filter(|_| next.reserved > wanted) {
            // It was preallocated when much more data was live, and the excess would stay unused.
            file.set_len(0)?;
            next.reserved = 0;
            self.prepared.store(0, Ordering::Release);
        }
        self.reserve_next(context, &mut next, wanted)?;
        Ok(())
    }

    /// Runs on the maintenance thread: preallocates the next segment if requested, and retries a
    /// failed write if `retry`.
    pub(super) fn maintain(&self, context: &LaneContext, retry: bool) {
        self.preallocate_if_requested(context);
        if retry && self.writer.lock().failed.is_some() {
            // `write_out` records its own errors.
            let _ = self.write_out(context, POSITION_MAX, true);
        }
    }

    /// Returns when the next segment is preallocated, if the active one is half full.
    pub(super) fn preallocate_if_requested(&self, context: &LaneContext) {
        let active = unpack_position(self.written()).segment;
        if self.prealloc_requested_for.load(Ordering::Acquire) == active && active > 0 {
            self.preallocate(context);
        }
    }

    pub(super) fn preallocate(&self, context: &LaneContext) {
        let mut next = self.next.lock();
        // A closed lane has no next segment.
        if next.number > 0 {
            let reserved = self.reserve_next(context, &mut next, self.next_size());
            let why = reserved.err().map(|error| reason(&error));
            if why.is_some() {
                // The request may have been for an earlier segment. No write will renew it now.
                self.prealloc_requested_for.fetch_max(next.number - 1, Ordering::AcqRel);
            }
            // Set under the lock, so that the result of a later reservation wins.
            context.set_fault(self.number, LogFault::Space, why.as_deref());
        }
    }

    /// Bytes of preallocated space that are not yet used.
    pub(super) fn reserved_space(&self) -> u64 {
        let next = u64::from(self.prepared.load(Ordering::Acquire));
        let buffer = self.buffer.lock();
        let left = buffer.size.saturating_sub(unpack_position(buffer.end()).offset);
        // The buffer may have begun a segment that has no file yet.
        match buffer.segment == unpack_position(self.written()).segment {
            true => next + u64::from(left),
            false => next.min(left.into()),
        }
    }

    /// Stops writing: nothing more is taken from the buffer, and the current segment is rolled.
    /// It keeps the reserved space for the next start, which may find the disk full.
    pub(super) fn finish(&self, context: &LaneContext) {
        let mut writer = self.writer.lock();
        if std::mem::replace(&mut writer.closed, true) {
            return;
        }
        let last = writer.active.take();
        drop(writer);
        let unused = std::mem::take(&mut *self.next.lock());
        if let Some(file) = unused.file {
            drop(file);
            // If this fails, the next start removes it.
            let _ = context.disk.remove(&self.dir.join(segment::segment_name(unused.number)));
            let len =
                u64::from(unpack_position(self.written()).offset) + u64::from(unused.reserved);
            let _ = last.map(|(_, file)| file.reserve(len));
        }
        self.roll_active();
    }

    /// Whether `number` is the last segment of a finished lane.
    pub(super) fn has_finished_with(&self, number: u32) -> bool {
        self.next.lock().number == 0 && unpack_position(self.written()).segment == number
    }

    /// The file of a segment.
    pub(super) fn file(&self, number: u32) -> io::Result<Arc<dyn DiskFile>> {
        let files = self.files.read();
        let segment = files.get(&number).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::clone(&segment.file))
    }

    /// Whether all segments below `number` are sealed.
    pub(super) fn is_sealed_below(&self, number: u32) -> bool {
        self.files.read().range(..number).all(|(_, segment)| segment.stage == SegmentStage::Sealed)
    }
}
