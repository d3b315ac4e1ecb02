//! A lane: one order of frames, and the segments that they are written to.
//!
//! ```text
//!            vnode's lock            writer's lock            syncer's thread
//!  append ──► buffer ── swapped out ──► runs ── write(2) ──► active ── fsync ──► sealed
//!            (a place is given)              written ▲              durable ▲
//! ```
//!
//! Invariants:
//! * A frame's place is given when it is appended and never changes; a run that could not be
//!   written is written again to the same place.
//! * Whoever holds the writer's lock takes the buffer whole, so that runs are written in order,
//!   and no append ever waits for a write(2).
//! * `written` and `durable` only rise, and `durable` never passes `written`.
//!
//! A position is a place packed into a number, the segment in the high half; positions of a lane
//! are ordered as its frames are.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use parking_lot::{Condvar, Mutex, RwLock};

use crate::base::id::VnodeId;
use crate::base::time::Hlc;

use super::ahead::Ahead;
use super::buffer::{Buffer, Run};
use super::disk::{Disk, DiskFile, is_full, reason};
use super::frame::{self, Kind};
use super::pace;
use super::place::Place;
use super::segment::{self, HEAD_SIZE, Head};
use super::tide::Tide;

/// A buffer that grew beyond this is given back after it was written.
const SPARE_SIZE_MAX: usize = 4 << 20;

/// On a full disk, the first segment of a start may be smaller by this factor. With less there is no
/// point in beginning one.
const SMALLER_MAX: u64 = 64;

/// Where nothing is written yet, and everything after.
const EVERYTHING: u64 = u64::MAX;

/// A place as a number.
pub(in crate::storage) const fn position(segment: u32, offset: u32) -> u64 {
    (segment as u64) << 32 | offset as u64
}

/// The place at a position.
pub(in crate::storage) const fn place(position: u64) -> Place {
    Place { segment: (position >> 32) as u32, offset: position as u32 }
}

/// What goes wrong until it goes right again.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(in crate::storage) enum Trouble {
    /// No room could be set aside for the next segment.
    Room,
    /// A write failed.
    Write,
    /// A sync failed.
    Sync,
}

/// Counts for the operator.
#[derive(Debug, Default)]
pub(super) struct Counts {
    pub(super) writes: AtomicU64,
    pub(super) failed_writes: AtomicU64,
    pub(super) syncs: AtomicU64,
    pub(super) failed_syncs: AtomicU64,
    pub(super) delayed_syncs: AtomicU64,
}

type CeilingSource = Box<dyn Fn() -> Hlc + Send + Sync>;

/// What all lanes of a log stand on.
pub(super) struct Ground {
    pub(super) disk: Arc<dyn Disk>,
    /// The head of every segment, but for what differs.
    pub(in crate::storage) head: Head,
    pub(super) segment_size: u32,
    /// Between two syncs of `everysec`, and between two tries after an error.
    pub(super) beat: Duration,
    pub(super) stopping: AtomicBool,
    pub(super) counts: Counts,
    ceiling: AtomicU64,
    ceiling_source: RwLock<Option<CeilingSource>>,
    troubled: AtomicBool,
    troubles: Mutex<BTreeMap<(u16, Trouble), String>>,
    keeper_called: Mutex<bool>,
    keeper_bell: Condvar,
}

impl std::fmt::Debug for Ground {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Ground").field("head", &self.head).finish_non_exhaustive()
    }
}

impl Ground {
    pub(in crate::storage) fn new(
        disk: Arc<dyn Disk>,
        head: Head,
        segment_size: u32,
        beat: Duration,
    ) -> Ground {
        Ground {
            disk,
            head,
            segment_size,
            beat,
            stopping: AtomicBool::new(false),
            counts: Counts::default(),
            ceiling: AtomicU64::new(0),
            ceiling_source: RwLock::default(),
            troubled: AtomicBool::new(false),
            troubles: Mutex::default(),
            keeper_called: Mutex::new(false),
            keeper_bell: Condvar::new(),
        }
    }

    pub(super) fn raise_ceiling(&self, hlc: Hlc) {
        self.ceiling.fetch_max(hlc.0, Ordering::AcqRel);
    }

    pub(super) fn ask_ceiling_of(&self, source: CeilingSource) {
        *self.ceiling_source.write() = Some(source);
    }

    /// No dot that was issued or seen so far is above it.
    pub(super) fn ceiling(&self) -> Hlc {
        let asked = self.ceiling_source.read().as_ref().map(|source| source());
        if let Some(asked) = asked {
            self.raise_ceiling(asked);
        }
        Hlc(self.ceiling.load(Ordering::Acquire))
    }

    /// Notes that something went wrong in a lane, or (`None`) that it goes right again.
    pub(super) fn set_trouble(&self, lane: u16, trouble: Trouble, why: Option<&str>) {
        let mut troubles = self.troubles.lock();
        let before = match why {
            Some(why) => troubles.insert((lane, trouble), why.to_owned()),
            None => troubles.remove(&(lane, trouble)),
        };
        self.troubled.store(!troubles.is_empty(), Ordering::Release);
        drop(troubles);
        match (before, why) {
            (None, Some(why)) => tracing::error!(lane, ?trouble, "the log is in trouble: {why}"),
            (Some(_), None) => tracing::warn!(lane, ?trouble, "the log works again"),
            _ => {}
        }
    }

    /// Why nothing should be written at the moment.
    pub(super) fn trouble(&self) -> Option<String> {
        if !self.troubled.load(Ordering::Acquire) {
            return None;
        }
        self.troubles.lock().values().next().cloned()
    }

    /// Why the last thing of its kind went wrong.
    pub(super) fn trouble_of(&self, kind: impl Fn(Trouble) -> bool) -> Option<String> {
        let troubles = self.troubles.lock();
        troubles.iter().find(|((_, trouble), _)| kind(*trouble)).map(|(_, why)| why.clone())
    }

    /// Calls the keeper, who prepares segments and tries again what failed.
    pub(super) fn call_keeper(&self) {
        *self.keeper_called.lock() = true;
        self.keeper_bell.notify_all();
    }

    /// The keeper's: waits until it is called, or while there is trouble for a beat.
    pub(super) fn wait_for_call(&self) {
        let mut called = self.keeper_called.lock();
        if !*called && !self.stopping.load(Ordering::Acquire) {
            if self.troubled.load(Ordering::Acquire) {
                self.keeper_bell.wait_for(&mut called, self.beat);
            } else {
                self.keeper_bell.wait(&mut called);
            }
        }
        *called = false;
    }
}

/// Who writes.
#[derive(Debug, Default)]
struct Writer {
    /// Taken from the buffer and not written yet, oldest first.
    runs: VecDeque<Run>,
    /// The segment that was written to last.
    active: Option<(u32, Arc<dyn DiskFile>)>,
    spare: BytesMut,
    /// Why the first of `runs` could not be written.
    failed: Option<String>,
    closed: bool,
}

/// How far a segment has come.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stage {
    /// Is written to.
    Active,
    /// Is written and not yet made durable and trimmed.
    Rolled,
    /// Does not change any more.
    Sealed,
}

/// A segment that has a file.
#[derive(Clone, Debug)]
pub(super) struct Segment {
    pub(super) file: Arc<dyn DiskFile>,
    /// Bytes; of an active one, see `written`.
    pub(super) len: u64,
    pub(super) stage: Stage,
    /// A sync of it failed: it is never synced again.
    pub(super) lost: bool,
}

/// The segment after the last one that was begun.
#[derive(Debug, Default)]
struct Next {
    number: u32,
    file: Option<Arc<dyn DiskFile>>,
    reserved: u32,
}

/// See the head of this file.
#[derive(Debug)]
pub(super) struct Lane {
    pub(super) number: u16,
    pub(in crate::storage) folder: PathBuf,
    pub(super) tide: Tide,
    pub(super) files: RwLock<BTreeMap<u32, Segment>>,
    /// A name in the folder is not durable yet.
    pub(super) names_changed: AtomicBool,
    buffer: Mutex<Buffer>,
    writer: Mutex<Writer>,
    next: Mutex<Next>,
    /// Bytes that the next segments shall have.
    wanted_size: AtomicU32,
    /// Bytes set aside for the next segment; 0: it is not prepared.
    prepared: AtomicU32,
    written: AtomicU64,
    bytes_written: AtomicU64,
    pub(super) bytes_durable: AtomicU64,
    /// The active segment for which the next one was asked of the keeper.
    asked_for: AtomicU32,
}

impl Lane {
    pub(in crate::storage) fn new(number: u16, log: &Path, files: BTreeMap<u32, Segment>) -> Lane {
        Lane {
            number,
            folder: log.join(segment::lane_folder(number)),
            tide: Tide::default(),
            files: RwLock::new(files),
            names_changed: AtomicBool::new(false),
            buffer: Mutex::default(),
            writer: Mutex::default(),
            next: Mutex::default(),
            wanted_size: AtomicU32::new(0),
            prepared: AtomicU32::new(0),
            written: AtomicU64::new(0),
            bytes_written: AtomicU64::new(0),
            bytes_durable: AtomicU64::new(0),
            asked_for: AtomicU32::new(0),
        }
    }

    /// Begins segment `number`, durably. If the disk is full it is a smaller one; and if there is no
    /// room even for that, nothing is written until there is some: the keeper tries again, and all that
    /// is older can be read.
    pub(super) fn begin(&self, ground: &Ground, number: u32) -> io::Result<()> {
        if self.wanted_size.load(Ordering::Acquire) == 0 {
            // Until it is known how much is alive: see `pace`.
            self.set_segment_size(pace::segment_size(0, ground.segment_size));
        }
        let has_room = {
            let mut next = self.next.lock();
            *next = Next { number, ..Next::default() };
            self.reserve_first(ground, &mut next)?
        };
        {
            let mut buffer = self.buffer.lock();
            (buffer.segment, buffer.offset) = (number, HEAD_SIZE as u32);
            buffer.size = self.next_size();
            let files = self.files.read();
            let before = number.checked_sub(1).and_then(|before| files.get(&before));
            buffer.before = before.map(|segment| segment.len);
            buffer.mark = before.map(|_| (number, 0));
        }
        let begun = self.write_out(ground, EVERYTHING, true);
        if begun.is_err() && !has_room {
            self.written.store(position(number, HEAD_SIZE as u32), Ordering::Release);
            self.tide.rise(self.written());
            return Ok(());
        }
        begun.map_err(io::Error::other)?;
        self.file(number)?.sync()?;
        self.names_changed.store(false, Ordering::Release);
        ground.disk.sync_folder(&self.folder)?;
        self.tide.rise(self.written());
        Ok(())
    }

    /// Changes the size of segments, from the next on that is not prepared yet.
    pub(in crate::storage) fn set_segment_size(&self, bytes: u32) {
        self.wanted_size.store(bytes, Ordering::Release);
    }

    /// Bytes that the next segment may have: no more than were set aside for it.
    pub(super) fn next_size(&self) -> u32 {
        match self.prepared.load(Ordering::Acquire) {
            0 => self.wanted_size.load(Ordering::Acquire),
            prepared => prepared,
        }
    }

    /// Appends a frame. Returns its place and its end's position.
    pub(in crate::storage) fn append(
        &self,
        kind: Kind,
        vnode: VnodeId,
        write: impl FnOnce(&mut BytesMut),
    ) -> (Place, u64) {
        let next_size = self.next_size();
        let mut buffer = self.buffer.lock();
        let place = buffer.append(next_size, |out| frame::append(out, kind, vnode, write));
        (place, buffer.end())
    }

    /// Appends a frame for each payload. Returns the last one's end.
    pub(super) fn append_each<'p>(
        &self,
        kind: Kind,
        vnode: VnodeId,
        payloads: impl Iterator<Item = &'p [u8]>,
    ) -> u64 {
        let mut buffer = self.buffer.lock();
        for payload in payloads {
            buffer.append(self.next_size(), |out| {
                out.extend_from_slice(&frame::header(kind, vnode, payload));
                out.extend_from_slice(payload);
                frame::HEADER_SIZE + payload.len()
            });
        }
        buffer.end()
    }

    /// The same of whole frames.
    pub(super) fn append_frames<'f>(&self, frames: impl Iterator<Item = &'f [u8]>) -> u64 {
        let mut buffer = self.buffer.lock();
        for frame in frames {
            buffer.append(self.next_size(), |out| {
                out.extend_from_slice(frame);
                frame.len()
            });
        }
        buffer.end()
    }

    /// Appends a frame that is [written](Ahead) already, and `frames` behind it, as one unit. Returns its
    /// place and the last one's end.
    pub(super) fn append_ahead(&self, ahead: Ahead, frames: &[u8]) -> (Place, u64) {
        let next_size = self.next_size();
        let mut buffer = self.buffer.lock();
        let place = buffer.append_ahead(next_size, ahead, frames);
        (place, buffer.end())
    }

    /// Appends `frames` as one unit, of which all will count or nothing. Returns the place of the first
    /// and the last one's end.
    pub(super) fn append_unit(&self, frames: &[u8]) -> (Place, u64) {
        let next_size = self.next_size();
        let mut buffer = self.buffer.lock();
        let mut head = 0;
        let place = buffer.append(next_size, |out| {
            let mark = segment::unit_mark(frames.len() as u64);
            head = frame::append(out, Kind::Mark, VnodeId(0), |out| out.extend_from_slice(&mark));
            out.extend_from_slice(frames);
            head + frames.len()
        });
        (Place { offset: place.offset + head as u32, ..place }, buffer.end())
    }

    /// Notes in the log that nothing follows: whoever cuts a closed log short is found out.
    pub(super) fn append_end(&self) {
        self.buffer.lock().append_end();
    }

    /// The position of the next frame.
    pub(super) fn appended(&self) -> u64 {
        self.buffer.lock().end()
    }

    /// Bytes appended since the lane began.
    pub(super) fn bytes_appended(&self) -> u64 {
        self.buffer.lock().total
    }

    /// Waits until no more than `most` bytes are appended and not written; writes them if it can.
    /// `false`: the lane was closed meanwhile.
    pub(in crate::storage) fn drain(&self, ground: &Ground, most: u64) -> bool {
        while self.bytes_pending() > most {
            if self.write_out(ground, self.appended(), false).is_err() {
                if self.writer.lock().closed || ground.stopping.load(Ordering::Acquire) {
                    return false;
                }
                // The keeper tries again, beat by beat.
                std::thread::sleep(ground.beat / 4);
            }
        }
        true
    }

    /// Everything below is in its file.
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

    /// Bytes written since the lane began.
    pub(super) fn bytes_written(&self) -> u64 {
        self.bytes_written.load(Ordering::Acquire)
    }

    /// Bytes of all segments, and of what is to be written to them.
    pub(super) fn bytes(&self) -> u64 {
        let files = self.files.read();
        let in_files: u64 = files.values().map(|segment| self.len(segment)).sum();
        drop(files);
        in_files + self.bytes_pending()
    }

    fn len(&self, segment: &Segment) -> u64 {
        match segment.stage {
            Stage::Active => u64::from(place(self.written()).offset),
            Stage::Rolled | Stage::Sealed => segment.len,
        }
    }

    /// Bytes of a segment that are written.
    pub(super) fn len_of(&self, number: u32) -> Option<u64> {
        self.files.read().get(&number).map(|segment| self.len(segment))
    }

    /// Before the next frame, a mark shall say that everything below `position` is durable.
    pub(super) fn mark(&self, position: u64) {
        let durable = place(position);
        self.buffer.lock().mark = Some((durable.segment, durable.offset));
    }

    /// Rolls all lanes at one moment, but for those whose segment holds no frame.
    /// Returns the segments that come next.
    pub(super) fn roll_all(lanes: &[Lane]) -> Vec<u32> {
        let mut buffers: Vec<_> = lanes.iter().map(|lane| lane.buffer.lock()).collect();
        for (buffer, lane) in buffers.iter_mut().zip(lanes) {
            if !buffer.is_fresh() {
                buffer.roll(lane.next_size());
            }
        }
        buffers.iter().map(|buffer| buffer.segment).collect()
    }

    /// Rolls if segment `number` is still under way.
    pub(super) fn roll_from(&self, number: u32) {
        let mut buffer = self.buffer.lock();
        if buffer.segment == number {
            buffer.roll(self.next_size());
        }
    }

    /// Writes everything that was appended, unless all below `upto` is written: somebody else
    /// did it in the meantime.
    ///
    /// # Errors
    /// Why it could not be written; it will be tried again. After an error nobody but a caller
    /// with `retry` tries.
    pub(in crate::storage) fn write_out(
        &self,
        ground: &Ground,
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
        let Writer { runs, spare, .. } = &mut *writer;
        self.buffer.lock().take(std::mem::take(spare), runs);
        while let Some(mut run) = writer.runs.pop_front() {
            if let Err(error) = self.write_run(ground, &mut writer, &run) {
                writer.runs.push_front(run);
                return Err(self.fail_write(ground, &mut writer, &error));
            }
            if (1..=SPARE_SIZE_MAX).contains(&run.bytes.capacity()) {
                run.bytes.clear();
                writer.spare = run.bytes;
            }
        }
        if writer.failed.take().is_some() {
            ground.set_trouble(self.number, Trouble::Write, None);
        }
        Ok(())
    }

    fn fail_write(&self, ground: &Ground, writer: &mut Writer, error: &io::Error) -> String {
        ground.counts.failed_writes.fetch_add(1, Ordering::Relaxed);
        let why = reason(error);
        writer.failed = Some(why.clone());
        ground.set_trouble(self.number, Trouble::Write, Some(&why));
        ground.call_keeper();
        why
    }

    fn write_run(&self, ground: &Ground, writer: &mut Writer, run: &Run) -> io::Result<()> {
        let file = match &writer.active {
            Some((number, file)) if *number == run.segment => file,
            _ => {
                let file = self.begin_next(ground, run)?;
                &writer.active.insert((run.segment, file)).1
            }
        };
        if !run.bytes.is_empty() {
            ground.counts.writes.fetch_add(1, Ordering::Relaxed);
            file.write_at(u64::from(run.offset), &run.bytes)?;
            self.bytes_written.fetch_add(u64::from(run.end() - run.offset), Ordering::AcqRel);
        }
        self.written.store(position(run.segment, run.end()), Ordering::Release);
        let is_half_full = run.end() > run.size / 2;
        if is_half_full && self.asked_for.swap(run.segment, Ordering::AcqRel) != run.segment {
            ground.call_keeper();
        }
        Ok(())
    }

    /// Gives `run`, the first of its segment, a file with a head. The segment before is rolled.
    fn begin_next(&self, ground: &Ground, run: &Run) -> io::Result<Arc<dyn DiskFile>> {
        let mut next = self.next.lock();
        assert_eq!(next.number, run.segment, "segments follow each other");
        let number = run.segment;
        let head = Head { lane: self.number, number, ceiling: ground.ceiling(), ..ground.head };
        let file = match &run.ahead {
            // It takes the place of whatever was prepared.
            Some(ahead) => {
                let path = self.folder.join(segment::segment_name(number));
                let file = ahead.take_name(&path, &[&head.encode()[..], &run.bytes].concat())?;
                // Not before: the syncer may look at any moment.
                self.names_changed.store(true, Ordering::Release);
                file
            }
            None => {
                let file = self.reserve_next(ground, &mut next, run.end().max(run.size))?;
                file.write_at(0, &head.encode())?;
                file
            }
        };
        *next = Next { number: number + 1, ..Next::default() };
        self.prepared.store(0, Ordering::Release);
        ground.set_trouble(self.number, Trouble::Room, None);
        drop(next);
        self.roll_active();
        let segment = Segment {
            file: Arc::clone(&file),
            len: HEAD_SIZE as u64,
            stage: Stage::Active,
            lost: false,
        };
        self.files.write().insert(number, segment);
        Ok(file)
    }

    fn roll_active(&self) {
        let mut files = self.files.write();
        for segment in files.values_mut().filter(|segment| segment.stage == Stage::Active) {
            segment.stage = Stage::Rolled;
            segment.len = u64::from(place(self.written()).offset);
        }
        drop(files);
        self.tide.ask_sealing();
    }

    /// Sets room aside for the first segment of a start. Of a full disk it takes a part of what is
    /// left: there are other lanes, and files beside the log. Whether there was enough.
    fn reserve_first(&self, ground: &Ground, next: &mut Next) -> io::Result<bool> {
        let wanted = self.next_size();
        let had_room = |reserved: io::Result<_>| match reserved {
            Err(error) if is_full(&error) => Ok(false),
            reserved => reserved.map(|_: Arc<dyn DiskFile>| true),
        };
        if had_room(self.reserve_next(ground, next, wanted))? {
            return Ok(true);
        }
        let part = ground.disk.free(&self.folder)? / (2 * u64::from(ground.head.lanes));
        if part < u64::from(wanted) / SMALLER_MAX {
            return Ok(false);
        }
        let part = u32::try_from(part).map_or(wanted, |part| part.min(wanted));
        had_room(self.reserve_next(ground, next, part))
    }

    /// Makes the next segment's file and sets its room aside, if that was not done yet.
    fn reserve_next(
        &self,
        ground: &Ground,
        next: &mut Next,
        len: u32,
    ) -> io::Result<Arc<dyn DiskFile>> {
        let file = match &next.file {
            Some(file) => file,
            None => {
                let path = self.folder.join(segment::segment_name(next.number));
                let file = ground.disk.create(&path)?;
                self.names_changed.store(true, Ordering::Release);
                next.file.insert(file)
            }
        };
        if next.reserved < len {
            if let Err(error) = file.reserve(u64::from(len)) {
                if next.reserved == 0 {
                    // Some file systems keep what they found before there was no more.
                    let _ = file.set_len(0);
                }
                return Err(error);
            }
            next.reserved = len;
            self.prepared.store(len, Ordering::Release);
        }
        Ok(Arc::clone(file))
    }

    /// Sets room aside for the next segment, if the one under way could be rolled.
    ///
    /// # Errors
    /// There is none, or the disk fails. Nothing has changed.
    pub(super) fn make_ready(&self, ground: &Ground) -> io::Result<()> {
        let mut next = self.next.lock();
        if next.number == 0 || self.buffer.lock().is_fresh() {
            return Ok(());
        }
        let wanted = self.wanted_size.load(Ordering::Acquire);
        if let Some(file) = next.file.as_ref().filter(|_| next.reserved > wanted) {
            // Much more was alive when that was done, and the rest would stay unused.
            file.set_len(0)?;
            next.reserved = 0;
            self.prepared.store(0, Ordering::Release);
        }
        self.reserve_next(ground, &mut next, wanted)?;
        Ok(())
    }

    /// The keeper's: prepares the next segment if it is wanted, and if `retry` tries again what
    /// failed.
    pub(super) fn keep(&self, ground: &Ground, retry: bool) {
        let active = place(self.written()).segment;
        if self.asked_for.load(Ordering::Acquire) == active && active > 0 {
            self.prepare(ground);
        }
        if retry && self.writer.lock().failed.is_some() {
            // An error is noted where it happens.
            let _ = self.write_out(ground, EVERYTHING, true);
        }
    }

    fn prepare(&self, ground: &Ground) {
        let mut next = self.next.lock();
        // None comes after a lane's end.
        if next.number > 0 {
            let reserved = self.reserve_next(ground, &mut next, self.next_size());
            let why = reserved.err().map(|error| reason(&error));
            // Under the lock, so that whoever reserves after us has the last word.
            ground.set_trouble(self.number, Trouble::Room, why.as_deref());
        }
    }

    /// Bytes that can be written for which room was set aside.
    pub(super) fn room(&self) -> u64 {
        let next = u64::from(self.next.lock().reserved);
        let buffer = self.buffer.lock();
        let left = buffer.size.saturating_sub(place(buffer.end()).offset);
        next + u64::from(left)
    }

    /// Ends writing: nothing is taken from the buffer any more, and the segment under way is
    /// rolled.
    pub(super) fn finish(&self, ground: &Ground) {
        let mut writer = self.writer.lock();
        if std::mem::replace(&mut writer.closed, true) {
            return;
        }
        writer.active = None;
        drop(writer);
        self.roll_active();
        let unused = std::mem::take(&mut *self.next.lock());
        if unused.file.is_some() {
            // If it stays, the next start removes it.
            let _ = ground.disk.remove(&self.folder.join(segment::segment_name(unused.number)));
        }
    }

    /// The file of a segment.
    pub(super) fn file(&self, number: u32) -> io::Result<Arc<dyn DiskFile>> {
        let files = self.files.read();
        let segment = files.get(&number).ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::clone(&segment.file))
    }

    /// Whether all segments below `number` are sealed.
    pub(super) fn is_sealed_below(&self, number: u32) -> bool {
        self.files.read().range(..number).all(|(_, segment)| segment.stage == Stage::Sealed)
    }
}
