//! One thread's part of a recovery: scans a lane's segments and applies the frames of its share of
//! the lane's vnodes.
//!
//! Consecutive keys are far apart in memory. So frames are batched, and the cache lines that a
//! batch will touch are prefetched together, which overlaps the cache misses.
//!
//! Invariant: a vnode's frames are applied in order, by one thread.

use std::cell::Cell;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::log::frame::{FrameKind, HEADER_SIZE, WalFrameHeader};
use crate::log::position::LogPosition;
use crate::log::scan::{AffectedVnodes, CHUNK, LaneIdentity, ScanItem};
use crate::log::segment::lane_dir;
use crate::store::Store;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_value::paging::PageStore;
use kvorum_value::record::decode_key;

use super::checkpoint::ReplayStarts;
use super::deferred::{FramePayload, check_memory};
use super::key_file::{KeyFile, RowContent, key_file_name};
use super::repairs::ParityRepairs;
use super::torn_tail::SegmentOutline;
use super::{
    CorruptRange, Corruption, LaneReader, RecoveryProgress, RecoveryReport, ReplaySegment,
};

/// Frames that are prefetched together.
const BATCH_FRAMES: usize = 32;

/// Longer payloads are not batched, to avoid copying them.
const BATCHED_SIZE_MAX: usize = 4 << 10;

/// One sweep frees a limited amount, so frames are deferred only after so many in a row.
const EXCESS_COUNT_MAX: usize = 16;

/// How many segments of a lane are sampled to estimate its key count, and how much of each.
const SAMPLES: usize = 8;
const SAMPLE_SIZE: u64 = 64 << 10;

/// The subset of a lane's vnodes that one thread replays.
#[derive(Clone, Copy)]
pub(super) struct VnodeShare {
    pub(super) home: LaneIdentity,
    pub(super) index: u16,
    pub(crate) count: u16,
}

impl VnodeShare {
    fn contains(&self, vnode: VnodeId) -> bool {
        (vnode.0 / self.home.layout.lanes) % self.count == self.index
    }

    /// Whether this thread is the one to report a corruption that several threads see.
    fn should_report(&self, suspect: AffectedVnodes) -> bool {
        match suspect {
            AffectedVnodes::Vnode(vnode) => self.contains(vnode),
            AffectedVnodes::Nothing | AffectedVnodes::Lane => self.index == 0,
        }
    }
}

/// Applies the frames of one share of the vnodes of `lane`.
pub(super) fn rebuild(
    lane: LaneReader<'_>,
    share: VnodeShare,
    (plan, starts): (&[ReplaySegment], &ReplayStarts),
    (store, repairs): (&Store, &ParityRepairs),
    progress: &RecoveryProgress,
) -> io::Result<RecoveryReport> {
    let counter = ProgressCounter { progress, threads: share.count.into(), remainder: 0 };
    let (batch, report) = (ReplayBatch::default(), RecoveryReport::default());
    let mut rebuild =
        ReplayWorker { share, starts, store, counter, batch, report, excess_count: 0, pages: None };
    let start = starts.of_lane(lane.log, lane.index());
    let plan = &plan[plan.partition_point(|segment| segment.outline.number < start.segment)..];
    let from_key_files =
        key_file_segment_count(plan, store.sweep.budget() / usize::from(lane.home.layout.lanes));
    for (index, segment) in plan.iter().enumerate() {
        let outline = segment.outline;
        let offset = if outline.number == start.segment { start.offset.into() } else { 0 };
        match (index < from_key_files).then(|| key_file_of(lane, segment)).flatten() {
            Some(key_file) => rebuild.replay_key_file((outline, offset), &key_file)?,
            None => rebuild.replay_segment((outline, offset), lane, repairs)?,
        }
    }
    Ok(rebuild.report)
}

/// The segment's key file, if it has a valid one.
fn key_file_of(lane: LaneReader<'_>, segment: &ReplaySegment) -> Option<KeyFile> {
    let SegmentOutline { number, len, .. } = segment.outline;
    let dir = lane.log.dir().join(lane_dir(lane.home.lane));
    let len = u32::try_from(len).ok()?;
    KeyFile::read(&**lane.log.disk(), &dir.join(key_file_name(number)), &segment.head?, len)
}

/// How many of a lane's oldest segments to replay from key files, where present, if the lane may
/// use `memory` bytes (0: unlimited). Recently written values are the most likely to be read, so
/// the newest segments are replayed with their values, up to half of the memory. The other half is
/// left for the keys of the older ones.
fn key_file_segment_count(plan: &[ReplaySegment], memory: usize) -> usize {
    if memory == 0 {
        return 0;
    }
    let mut budget = memory as u64 / 2;
    let fits = |segment: &&ReplaySegment| {
        let left = budget.checked_sub(segment.outline.len);
        budget = left.unwrap_or(budget);
        left.is_some()
    };
    plan.len() - plan.iter().rev().take_while(fits).count()
}

/// Estimates a lane's key count by sampling its segments for State frames. This may overestimate.
pub(super) fn expected_keys(lane: LaneReader<'_>, plan: &[ReplaySegment]) -> io::Result<u64> {
    let (mut bytes, states) = (0, Cell::new(0));
    for segment in plan.iter().step_by(plan.len().div_ceil(SAMPLES).max(1)) {
        let len = segment.outline.len.min(SAMPLE_SIZE);
        let mut scan = lane.scan(SegmentOutline { len, ..segment.outline });
        let count = |header: &WalFrameHeader| {
            states.set(states.get() + u64::from(header.kind == FrameKind::State));
            false
        };
        while scan.next(count)? != ScanItem::End {}
        bytes += len;
    }
    let all: u64 = plan.iter().map(|segment| segment.outline.len).sum();
    Ok((states.get() * all).checked_div(bytes).unwrap_or(0))
}

/// A batched frame, with the range of its payload in the batch.
struct BatchedFrame {
    kind: FrameKind,
    vnode: VnodeId,
    position: LogPosition,
    payload: Range<usize>,
}

/// Consecutive frames waiting to be applied.
#[derive(Default)]
struct ReplayBatch {
    bytes: Vec<u8>,
    frames: Vec<BatchedFrame>,
    keys: Vec<(VnodeId, u64)>,
}

impl ReplayBatch {
    fn push(
        &mut self,
        store: &Store,
        position: LogPosition,
        header: &WalFrameHeader,
        payload: &[u8],
    ) {
        let (kind, vnode) = (header.kind, header.vnode);
        if let Ok(key) = decode_key(payload) {
            self.keys.push((vnode, store.seed().hash_key(key)));
        }
        let start = self.bytes.len();
        self.bytes.extend_from_slice(payload);
        let payload = start..self.bytes.len();
        self.frames.push(BatchedFrame { kind, vnode, position, payload });
    }

    fn clear(&mut self) {
        self.bytes.clear();
        self.frames.clear();
        self.keys.clear();
    }
}

/// Replays one share of one lane.
struct ReplayWorker<'a> {
    share: VnodeShare,
    starts: &'a ReplayStarts,
    store: &'a Store,
    counter: ProgressCounter<'a>,
    batch: ReplayBatch,
    report: RecoveryReport,
    /// The consecutive sweeps that have left the store beyond its budget.
    excess_count: usize,
    /// Where all further frames are [deferred](super::deferred) to.
    pages: Option<Arc<dyn PageStore>>,
}

impl ReplayWorker<'_> {
    fn replay_key_file(
        &mut self,
        (segment, start): (SegmentOutline, u64),
        key_file: &KeyFile,
    ) -> io::Result<()> {
        let (share, starts) = (self.share, self.starts);
        let rows = key_file.rows().filter(|row| share.contains(row.vnode));
        for row in rows.filter(|row| starts.includes(row.vnode, row.position)) {
            self.report.frames += 1;
            if let Some(pages) = &self.pages {
                let (kind, payload) = match row.content {
                    RowContent::Frame(kind, payload) => (kind, FramePayload::Read(payload)),
                    RowContent::Metadata(stub) => (FrameKind::State, FramePayload::Unread(stub)),
                };
                let frame = (kind, row.vnode, row.position);
                self.report.deferred.push((self.store, pages), frame, payload);
            } else if let Err(why) = row.replay(self.store) {
                let at = u64::from(row.position.offset);
                self.report_corruption(
                    segment.number,
                    at..at,
                    AffectedVnodes::Vnode(row.vnode),
                    Corruption::Record(why),
                );
            }
            if self.report.frames.is_multiple_of(BATCH_FRAMES as u64) {
                self.spill()?;
            }
        }
        self.counter.add(segment.len - start);
        Ok(())
    }

    /// Keeps the store within its budget, or else begins to defer frames.
    fn spill(&mut self) -> io::Result<()> {
        self.store.spill_if_needed(UnixMs(0));
        self.excess_count =
            if self.store.has_unspilled_excess() { self.excess_count + 1 } else { 0 };
        if self.excess_count == EXCESS_COUNT_MAX {
            self.pages = self.store.page_store();
        }
        check_memory(self.store)
    }

    fn replay_segment(
        &mut self,
        (segment, start): (SegmentOutline, u64),
        lane: LaneReader<'_>,
        repairs: &ParityRepairs,
    ) -> io::Result<()> {
        let (share, mut scan) = (self.share, lane.scan(segment).starting_at(start));
        let (mut before, mut is_repaired) = (start, false);
        loop {
            match scan
                .next(|header| header.kind != FrameKind::Mark && share.contains(header.vnode))?
            {
                ScanItem::End => break,
                ScanItem::Frame { offset, header, payload } => {
                    let position = LogPosition { segment: segment.number, offset };
                    if self.starts.includes(header.vnode, position) {
                        self.add_frame(position, &header, payload)?;
                    }
                }
                ScanItem::Corrupt { range, .. }
                    if !is_repaired
                        && repairs.repair(lane.log, share.home.lane, segment.number)? =>
                {
                    (scan, is_repaired) = (lane.scan(segment).starting_at(range.start), true);
                }
                ScanItem::Corrupt { range, suspect } => {
                    let lane = suspect == AffectedVnodes::Lane;
                    let corruption = if lane { Corruption::NoFrame } else { Corruption::Checksum };
                    self.report_corruption(segment.number, range, suspect, corruption);
                }
            }
            if scan.position() - before >= CHUNK as u64 {
                self.counter.add(scan.position() - before);
                before = scan.position();
            }
        }
        self.flush()?;
        self.counter.add(segment.len - before);
        Ok(())
    }

    fn add_frame(
        &mut self,
        position: LogPosition,
        header: &WalFrameHeader,
        payload: &[u8],
    ) -> io::Result<()> {
        if payload.len() > BATCHED_SIZE_MAX {
            self.flush()?;
            self.apply(header.kind, header.vnode, position, payload);
            return self.spill();
        }
        self.batch.push(self.store, position, header, payload);
        if self.batch.frames.len() == BATCH_FRAMES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> io::Result<()> {
        let mut batch = std::mem::take(&mut self.batch);
        self.store.prefetch(&batch.keys, true);
        for BatchedFrame { kind, vnode, position, payload } in &batch.frames {
            self.apply(*kind, *vnode, *position, &batch.bytes[payload.clone()]);
        }
        batch.clear();
        self.batch = batch;
        self.spill()
    }

    fn apply(&mut self, kind: FrameKind, vnode: VnodeId, position: LogPosition, payload: &[u8]) {
        self.report.frames += 1;
        if let Some(pages) = &self.pages {
            let frame = (kind, vnode, position);
            return self.report.deferred.push(
                (self.store, pages),
                frame,
                FramePayload::Read(payload),
            );
        }
        let replayed =
            self.store.write(vnode, UnixMs(0), |vnode| vnode.replay(kind, position, payload));
        if let Err(why) = replayed {
            let start = u64::from(position.offset);
            let range = start..start + (HEADER_SIZE + payload.len()) as u64;
            self.report_corruption(
                position.segment,
                range,
                AffectedVnodes::Vnode(vnode),
                Corruption::Record(why),
            );
        }
    }

    /// Records a corruption, and reports it if that is this thread's job; several threads may see
    /// it.
    fn report_corruption(
        &mut self,
        segment: u32,
        range: Range<u64>,
        suspect: AffectedVnodes,
        corruption: Corruption,
    ) {
        let LaneIdentity { layout, lane } = self.share.home;
        self.store.record_missing_frames(suspect.in_lane(layout, lane));
        if self.share.should_report(suspect) {
            self.report.record(layout, CorruptRange { lane, segment, range, suspect, corruption });
        }
    }
}

/// Adds a thread's bytes to the progress, divided by the number of threads that scan the same
/// bytes.
struct ProgressCounter<'a> {
    progress: &'a RecoveryProgress,
    threads: u64,
    remainder: u64,
}

impl ProgressCounter<'_> {
    fn add(&mut self, bytes: u64) {
        let total = self.remainder + bytes;
        self.remainder = total % self.threads;
        self.progress.bytes_done.fetch_add(total / self.threads, Ordering::Relaxed);
    }
}
