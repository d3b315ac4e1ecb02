//! Compaction by scan: reads a segment and moves its live frames to the end of the log.
//!
//! ```text
//!  segment  │ frame │ frame │ frame │ frame │ …
//!           └────── 128 KiB, verified ──────┘
//!                  sorted by vnode, looked up under its lock:
//!                  dead: nothing     live: a State from memory, appended to the active segment
//! ```
//!
//! Most of the cost is in key lookups, which are random memory accesses. So upcoming keys are
//! prefetched, and a batch is small enough to stay in the CPU caches after it is verified. Of
//! consecutive frames for one key, which are common for a busy collection, only the last is
//! checked: if it is dead, all are, and one State frame moves them all.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use smallvec::SmallVec;

use crate::load::replay::KeyFrame;
use crate::log::frame::{FrameKind, HEADER_SIZE, WalFrameHeader};
use crate::log::position::LogPosition;
use crate::log::scan::{AffectedVnodes, FrameScanner, ScanItem};
use crate::log::{CommitPoint, Log, LogError, SegmentInfo};
use crate::store::Store;
use crate::store::overflow::fetch::{fetch_for_frames, has_keys_on_disk};
use crate::store::vnode_write::VnodeWrite;
use kvorum_base::id::VnodeId;
use kvorum_base::prefetch::prefetch;
use kvorum_base::time::UnixMs;
use kvorum_runtime::time::Instant;
use kvorum_value::record;

use super::key_files::{SegmentReader, scan};
use super::large_values::needs_off_lock_move;
use super::overflow_pass::OverflowRelog;
use super::salvage::Salvage;

/// Maximum frames checked per acquisition of a vnode's lock.
const LOCKED_FRAMES_MAX: usize = 64;

/// Maximum bytes of those frames.
const LOCKED_BYTES_MAX: usize = 256 << 10;

/// Maximum time a vnode's lock is held, plus one frame.
const LOCKED_TIME_MAX: Duration = Duration::from_micros(500);

/// Bytes of frames sorted by vnode at a time: few enough to stay in the CPU caches between
/// verification and lookup.
const BATCH_BYTES: usize = 128 << 10;

/// Limit on moved bytes buffered in memory before they are written.
const UNWRITTEN_MAX: usize = 256 << 10;

/// Tracks frames that were appended and may not be written yet.
#[derive(Default)]
pub(super) struct UnwrittenBytes {
    commit: CommitPoint,
    bytes: usize,
}

impl UnwrittenBytes {
    /// Records that `bytes` were appended for a vnode.
    pub(super) fn record(&mut self, log: &Log, vnode: VnodeId, bytes: usize) {
        if bytes > 0 {
            log.extend_commit(vnode, &mut self.commit);
        }
        self.bytes += bytes;
    }

    /// Whether the frames must be written before more are appended.
    pub(super) fn is_over_limit(&self) -> bool {
        self.bytes > UNWRITTEN_MAX
    }

    /// Writes the frames.
    ///
    /// # Errors
    /// The write failed. The frames are still pending.
    pub(crate) fn write_out(&mut self, log: &Log) -> Result<(), LogError> {
        log.write_out(&self.commit)?;
        log.pace_background_writes(&self.commit);
        self.commit.clear();
        self.bytes = 0;
        Ok(())
    }
}

/// A frame about a key. Its bytes are in the scanner's buffer.
#[derive(Clone, Copy)]
struct FrameRef {
    kind: FrameKind,
    hash: u64,
    offset: u32,
    len: usize,
}

/// Frames that have been read but not yet checked for liveness.
#[derive(Default)]
struct ScanBatch {
    frames: Vec<FrameRef>,
    /// Sort keys, by vnode and then by position: the vnode in the high half, the frame's index in
    /// the low half.
    order: Vec<u32>,
    next: usize,
    /// The keys up to this index of `order` have been prefetched.
    prefetched: usize,
}

const _: () = assert!(BATCH_BYTES / HEADER_SIZE < 1 << 16, "a frame index fits 16 bits");

impl ScanBatch {
    fn clear(&mut self) {
        self.frames.clear();
        self.order.clear();
        (self.next, self.prefetched) = (0, 0);
    }

    fn push(&mut self, vnode: VnodeId, found: FrameRef) {
        self.order.push(u32::from(vnode.0) << 16 | self.frames.len() as u32);
        self.frames.push(found);
    }

    /// The last frame, if it has this vnode and key hash.
    fn last(&mut self, vnode: VnodeId, hash: u64) -> Option<&mut FrameRef> {
        let is_of = self.order.last().is_some_and(|last| last >> 16 == u32::from(vnode.0));
        self.frames.last_mut().filter(|last| is_of && last.hash == hash)
    }

    fn is_done(&self) -> bool {
        self.next == self.order.len()
    }

    /// Prefetches the keys of at least the next `count` frames, and more at once, since a vnode has
    /// only a few frames per batch. Most frames are dead, and finding that out is a cache miss.
    fn prefetch_keys(&mut self, store: &Store, count: usize) {
        if self.prefetched < self.next + count {
            let key = |one: &u32| {
                (VnodeId((one >> 16) as u16), self.frames[(one & 0xFFFF) as usize].hash)
            };
            let keys: SmallVec<_, LOCKED_FRAMES_MAX> =
                self.order[self.prefetched..].iter().take(LOCKED_FRAMES_MAX).map(key).collect();
            store.prefetch(&keys, false);
            self.prefetched += keys.len();
        }
    }

    /// The next frames of one vnode, as many as may be checked in one lock acquisition.
    fn next_run(&self) -> (VnodeId, SmallVec<FrameRef, LOCKED_FRAMES_MAX>) {
        let rest = &self.order[self.next..];
        let (vnode, mut bytes) = (rest[0] >> 16, 0);
        let mut run = SmallVec::new();
        for one in rest.iter().take(LOCKED_FRAMES_MAX).take_while(|one| **one >> 16 == vnode) {
            let found = self.frames[(one & 0xFFFF) as usize];
            bytes += found.len;
            if bytes > LOCKED_BYTES_MAX && !run.is_empty() {
                break;
            }
            run.push(found);
        }
        (VnodeId(vnode as u16), run)
    }
}

/// The compaction of one segment by scanning it.
pub(crate) struct SegmentScan {
    pub(crate) lane: usize,
    pub(super) segment: SegmentInfo,
    /// An fsync of the segment has failed, so corruption in it is expected and harmless.
    is_lossy: bool,
    /// Whether the log is that of a `linear` group.
    is_group: bool,
    scan: FrameScanner<SegmentReader>,
    /// Per vnode, the position of its last clear: frames in earlier segments are dead.
    cleared: Vec<LogPosition>,
    relog: OverflowRelog,
    batch: ScanBatch,
    /// Whether all frames have been read.
    is_scanned: bool,
    salvage: Box<Salvage>,
    unwritten: UnwrittenBytes,
    /// Move the next very large collection under the lock, because the off-lock move failed.
    force_locked: bool,
    /// Bytes moved so far.
    pub(super) moved: u64,
    /// Number of failed fsyncs before the first frame was moved.
    pub(super) failed_syncs: u64,
    /// The segments to scan after this one, newest first, before any is removed.
    pub(super) later: Vec<SegmentInfo>,
    /// Those scanned before it, oldest first, each with its moved bytes.
    pub(super) earlier: Vec<(SegmentInfo, u64)>,
}

/// Why a scan cannot continue.
pub(crate) enum SegmentScanError {
    Disk(io::Error),
    /// The damage at this offset has the values of keys that no replica has restored.
    Unreadable(u64),
    /// The value of the key at this offset exceeds the maximum frame size.
    TooLarge(u64),
}

impl From<io::Error> for SegmentScanError {
    fn from(error: io::Error) -> SegmentScanError {
        SegmentScanError::Disk(error)
    }
}

impl SegmentScan {
    pub(crate) fn new(
        log: &Arc<Log>,
        store: &Store,
        lane: usize,
        segment: SegmentInfo,
    ) -> SegmentScan {
        let SegmentInfo { number, len } = segment;
        SegmentScan {
            lane,
            segment,
            is_lossy: log.has_failed_sync(lane, number),
            is_group: log.has_entries(),
            scan: scan(log, lane, number, len),
            cleared: store.clear_positions(),
            relog: OverflowRelog::new(log, store, lane, number),
            batch: ScanBatch::default(),
            is_scanned: false,
            salvage: Box::default(),
            unwritten: UnwrittenBytes::default(),
            force_locked: false,
            moved: 0,
            failed_syncs: log.health().failed_syncs,
            later: Vec::new(),
            earlier: Vec::new(),
        }
    }

    /// Continues with the next segment. Returns `false` if there is none.
    pub(super) fn begin_next(&mut self, log: &Arc<Log>, store: &Store) -> bool {
        let Some(next) = self.later.pop() else { return false };
        let SegmentScan { segment, moved, failed_syncs, later, mut earlier, .. } =
            std::mem::replace(self, SegmentScan::new(log, store, self.lane, next));
        earlier.push((segment, moved));
        (self.failed_syncs, self.later, self.earlier) = (failed_syncs, later, earlier);
        true
    }

    /// The first segment that it removes.
    pub(super) fn oldest(&self) -> SegmentInfo {
        self.earlier.first().map_or(self.segment, |(segment, _)| *segment)
    }

    /// Reads the next batch of frames. Returns `false` if none are left.
    fn fill(&mut self, store: &Store, log: &Log) -> io::Result<bool> {
        let SegmentScan { lane, batch, scan, cleared, segment, is_lossy, salvage, .. } = self;
        batch.clear();
        let mut on_damage = |offset| {
            if !*is_lossy {
                store.damage.record_segment(*lane, segment.number);
                // After a misdirected write, valid frames beside the damage stand for others.
                salvage.record(offset, AffectedVnodes::Lane.in_lane(log.layout(), *lane as u16));
            }
        };
        let wanted = |header: &WalFrameHeader| {
            let is_key_frame = matches!(header.kind, FrameKind::State | FrameKind::Join);
            is_key_frame && cleared[header.vnode.index()].segment <= segment.number
        };
        let mut bytes = 0;
        while bytes < BATCH_BYTES || batch.frames.is_empty() {
            // The batch points into the scanner's buffer, so it must not be refilled.
            let piece = match batch.frames.is_empty() {
                true => scan.next(wanted)?,
                false => match scan.next_buffered(wanted) {
                    Some(piece) => piece,
                    None => break,
                },
            };
            match piece {
                ScanItem::Frame { offset, header, payload } => {
                    bytes += header.frame_size();
                    if let Ok(key) = record::decode_key(payload) {
                        let (kind, hash) = (header.kind, store.seed().hash_key(key));
                        let found = FrameRef { kind, hash, offset, len: header.len };
                        let key_of = |found: &FrameRef| {
                            record::decode_key(scan.payload(found.offset, found.len)).ok()
                        };
                        match batch.last(header.vnode, hash) {
                            Some(last) if key_of(last) == key_of(&found) => *last = found,
                            _ => batch.push(header.vnode, found),
                        }
                    }
                }
                ScanItem::Corrupt { range, .. } => on_damage(range.start),
                ScanItem::End => break,
            }
        }
        // The file may have been truncated.
        // Or a read has found a valid frame in the place of another.
        if batch.frames.is_empty()
            && (scan.position() < segment.len || store.damage.has_segment(*lane, segment.number))
        {
            on_damage(scan.position());
        }
        batch.order.sort_unstable();
        Ok(!batch.is_done())
    }

    /// Checks a run of one vnode's frames under its lock and moves the live ones. Returns the bytes
    /// moved.
    fn process_run(&mut self, store: &Store, log: &Log) -> Result<usize, SegmentScanError> {
        let must_check_space = self.must_check_space(log);
        let SegmentScan { lane, batch, scan, segment, force_locked, .. } = self;
        let (vnode, run) = batch.next_run();
        let (mut checked, mut moved, mut too_large, mut long) = (0, 0, None, None);
        let mut has_space = true;
        batch.prefetch_keys(store, run.len());
        run.iter().for_each(|found| prefetch(scan.payload(found.offset, found.len).as_ptr()));
        if has_keys_on_disk(store) {
            let frames = run.iter().map(|found| (found.hash, found.len));
            fetch_for_frames(store, (vnode, segment.number), frames)?;
        }
        let process = |keys: &mut VnodeWrite<'_>| {
            let began = Instant::now();
            for found in &run {
                let FrameRef { kind, hash, offset, len } = *found;
                let position = LogPosition { segment: segment.number, offset };
                let payload = scan.payload(offset, len);
                let frame = KeyFrame::of(kind, position, payload, |_| hash);
                if let Some(frame) = frame.filter(|frame| keys.is_live(frame)) {
                    let block = keys.find(hash, frame.key);
                    let size = block.and_then(|it| it.large_ref()).map_or(len, |it| it.size());
                    has_space = !must_check_space || log.has_space_for_copy(*lane, size);
                    if !has_space {
                        break;
                    }
                    store.record_copy(size);
                    if !*force_locked && block.is_some_and(needs_off_lock_move) {
                        long = Some(frame.key.to_vec());
                        break;
                    }
                    checked += 1;
                    if !keys.relocate(&frame) {
                        too_large = Some(u64::from(offset));
                        break;
                    }
                    moved += HEADER_SIZE + len;
                    // Only moves take long, so only check the time here.
                    if began.elapsed() > LOCKED_TIME_MAX {
                        break;
                    }
                } else {
                    checked += 1;
                }
            }
        };
        store.write(vnode, now(), process);
        batch.next += checked;
        if let Some(key) = long {
            // The frame is checked again in the next step, and is dead by then if it was moved.
            let bytes = store.move_off_lock(vnode, &key)?;
            self.force_locked = bytes.is_none();
            moved += bytes.unwrap_or_default();
        } else if checked > 0 {
            self.force_locked = false;
        }
        self.unwritten.record(log, vnode, moved);
        self.moved += moved as u64;
        if !has_space {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        too_large.map_or(Ok(moved), |offset| Err(SegmentScanError::TooLarge(offset)))
    }

    /// The offset up to which the segment has been read.
    pub(crate) fn position(&self) -> u64 {
        self.scan.position()
    }

    /// Does a bounded amount of work and returns the bytes moved; `None` once all frames have been
    /// checked.
    pub(crate) fn step(
        &mut self,
        store: &Store,
        log: &Log,
    ) -> Result<Option<usize>, SegmentScanError> {
        if self.must_write() {
            self.unwritten.write_out(log).map_err(io::Error::other)?;
        }
        if has_keys_on_disk(store) {
            store.spill_if_needed(UnixMs(0));
        }
        if !self.relog.is_done() && !self.has_space_for_step(log) {
            self.relog.cancel();
        }
        if let Some((vnode, bytes)) = self.relog.step(store)? {
            self.unwritten.record(log, vnode, bytes);
            return Ok(Some(bytes));
        }
        if self.batch.is_done() && !self.is_scanned {
            self.is_scanned = !self.fill(store, log)?;
        }
        if !self.is_scanned {
            return self.process_run(store, log).map(Some);
        }
        if self.salvage.is_done() {
            return Ok(None);
        }
        if !self.has_space_for_step(log) {
            return Err(io::Error::from(io::ErrorKind::StorageFull).into());
        }
        let (vnode, bytes) = self.salvage.step(store, self.segment.number)?;
        store.spill_if_needed(UnixMs(0));
        self.unwritten.record(log, vnode, bytes);
        self.moved += bytes as u64;
        Ok(Some(bytes))
    }

    /// Whether each copy must be checked against the space that is left.
    fn must_check_space(&self, log: &Log) -> bool {
        self.is_group || log.lacks_space()
    }

    fn has_space_for_step(&self, log: &Log) -> bool {
        !self.must_check_space(log) || log.has_space_for_copy(self.lane, 2 * UNWRITTEN_MAX)
    }

    /// Whether the moved frames must be written before more are moved.
    fn must_write(&self) -> bool {
        self.unwritten.is_over_limit() || (self.batch.is_done() && self.unwritten.bytes > 0)
    }
}

fn now() -> UnixMs {
    let since = kvorum_runtime::node_time::now();
    UnixMs(since.as_millis() as u64)
}
