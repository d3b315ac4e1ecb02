//! The log of a `linear` group: one lane that seals divide into Raft entries. A seal's content is
//! opaque here.
//!
//! Every change is also copied to the *open entry*, under the lock that orders the lane. So a seal
//! takes exactly the changes that precede it, and never part of a command. A command's *receipt*,
//! which is opaque too, is added under the same lock.
//!
//! Positions are packed ([`super::position`]).

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::BytesMut;

use kvorum_base::id::VnodeId;
use kvorum_base::wire::WireWrite;
use kvorum_runtime::thread;

use super::buffer::LaneBuffer;
use super::disk::DiskFile;
use super::frame::{self, FrameKind};
use super::lane::{Lane, LogFault};
use super::position::{pack_position, unpack_position};
use super::scan::{FrameScanner, LaneIdentity, ScanItem};
use super::segment::{RECEIPTS, SEAL};
use super::{Log, corrupt_frame_error};

/// Interval at which compaction checks the stable position.
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// So many bytes of receipts may wait for an entry with changes.
const IDLE_RECEIPTS_SIZE_MAX: usize = 64 << 10;

/// An item of a group's log.
#[derive(Clone, Copy, Debug)]
pub enum EntryItem<'a> {
    /// A frame's kind, vnode and payload.
    Frame(FrameKind, VnodeId, &'a [u8]),
    /// The receipts of an entry. Among frames, they are visited as one more.
    Receipts(&'a [u8]),
    /// A seal's content and end.
    Seal(&'a [u8], u64),
}

/// A segment's number, its file, and how many of its bytes belong to a copy of the log.
pub type SegmentPart = (u32, std::sync::Arc<dyn DiskFile>, u64);

fn append_seal(buffer: &mut LaneBuffer, next_size: u32, seal: &[u8]) -> u64 {
    buffer.append(next_size, |out| {
        frame::append(out, FrameKind::Mark, VnodeId(0), |out| {
            out.put_u8(SEAL);
            out.put(seal);
        })
    });
    buffer.end()
}

/// Ends an open entry that has changes with one frame for all receipts.
fn append_receipts(buffer: &mut LaneBuffer, next_size: u32) {
    if buffer.receipts.is_empty() || open_size(buffer) == 0 {
        return;
    }
    let next = Vec::with_capacity((2 * buffer.receipts.len()).min(IDLE_RECEIPTS_SIZE_MAX));
    let (receipts, mut size) = (std::mem::replace(&mut buffer.receipts, next), 0);
    buffer.append(next_size, |out| {
        size = frame::append(out, FrameKind::Mark, VnodeId(0), |out| {
            out.put_u8(RECEIPTS);
            out.put(&receipts);
        });
        size
    });
    buffer.record_change(size);
}

/// Adds the receipt of a command that has changed nothing. It may be dropped.
pub(crate) fn add_idle_receipt(log: &Log, receipt: &[u8]) {
    if receipt.is_empty() {
        return;
    }
    let mut buffer = log.only_lane().buffer.lock();
    if open_size(&buffer) == 0 && buffer.receipts.len() > IDLE_RECEIPTS_SIZE_MAX {
        buffer.receipts.clear();
    }
    buffer.receipts.extend_from_slice(receipt);
}

/// Receipts alone open no entry.
fn open_size(buffer: &LaneBuffer) -> usize {
    let changes = buffer.open_entry.as_ref().filter(|frames| !frames.is_empty());
    changes.map_or(0, |frames| frames.len() + buffer.receipts.len())
}

impl Log {
    fn only_lane(&self) -> &Lane {
        &self.core.lanes[0]
    }

    /// Makes this the log of a group. Call it before anything is appended.
    pub fn enable_entries(&self) {
        assert_eq!(self.lanes(), 1, "entries are in one order");
        self.only_lane().buffer.lock().open_entry = Some(BytesMut::new());
    }

    /// Whether this is the log of a group.
    pub(crate) fn has_entries(&self) -> bool {
        self.only_lane().buffer.lock().open_entry.is_some()
    }

    /// Bytes of the open entry.
    pub fn open_entry_size(&self) -> usize {
        open_size(&self.only_lane().buffer.lock())
    }

    /// Whether the disk takes the open entry and its seal. One that may exceed the preallocated
    /// space is written to find out.
    pub fn can_store_open_entry(&self) -> bool {
        let (lane, context) = (self.only_lane(), &self.core.context);
        self.open_entry_size() <= lane.next_size() as usize / 2
            || lane.write_out(context, lane.appended(), false).is_ok()
                && lane.ensure_next_reserved(context).is_ok()
    }

    /// Ends the open entry. Returns its frames, with space for `spare` more bytes, and the end of
    /// the seal.
    pub fn seal_entry(&self, seal: &[u8], spare: usize) -> (BytesMut, u64) {
        let lane = self.only_lane();
        let (next_size, mut buffer) = (lane.next_size(), lane.buffer.lock());
        append_receipts(&mut buffer, next_size);
        let open = buffer.open_entry.get_or_insert_default();
        let size = open.len();
        let mut frames = std::mem::replace(open, BytesMut::with_capacity(size.min(64 << 10)));
        let end = append_seal(&mut buffer, next_size, seal);
        drop(buffer);
        frames.reserve(spare);
        (frames, end)
    }

    /// Appends a seal and returns its end, unless an entry is open.
    pub fn seal_if_closed(&self, seal: &[u8]) -> Option<u64> {
        let lane = self.only_lane();
        let (next_size, mut buffer) = (lane.next_size(), lane.buffer.lock());
        let is_closed = buffer.open_entry.as_ref().is_none_or(BytesMut::is_empty);
        is_closed.then(|| append_seal(&mut buffer, next_size, seal))
    }

    /// The position of the next frame.
    pub fn end_position(&self) -> u64 {
        self.only_lane().appended()
    }

    /// Writes everything up to `position`, and with `must_sync` starts an fsync. A failed write is
    /// retried in the background.
    pub fn write_entries(&self, position: u64, must_sync: bool) {
        let lane = self.only_lane();
        if lane.write_out(&self.core.context, position, false).is_ok() && must_sync {
            lane.sync_watermark.request_sync(position);
        }
    }

    /// The positions up to which the log is written and durable; `None` once an fsync has failed.
    pub fn entry_progress(&self) -> Option<(u64, u64)> {
        let lane = self.only_lane();
        // After a failure the durable position skips what was lost, so check for one afterwards.
        let progress = (lane.written(), lane.sync_watermark.durable());
        (lane.sync_watermark.failures() == 0).then_some(progress)
    }

    /// Whether the last write has failed, so that further frames would only pile up in memory.
    pub fn has_failed_write(&self) -> bool {
        self.has_fault() && self.core.context.fault_of(|fault| fault == LogFault::Write).is_some()
    }

    /// Waits until the written `position` is durable, or an fsync has failed.
    pub async fn wait_for_sync(&self, position: u64) {
        // The caller learns of a failure from `entry_progress`.
        let _ = self.only_lane().sync_watermark.wait_durable(position).await;
    }

    // ---- compaction ----

    /// Sets the position before which the log will never be truncated.
    pub fn set_stable_position(&self, position: u64) {
        self.stable.store(position, Ordering::Release);
    }

    pub(crate) fn stable_position(&self) -> u64 {
        self.stable.load(Ordering::Acquire)
    }

    /// Keeps the segment of `position`, and all later ones, from being removed.
    pub fn set_retained_position(&self, position: Option<u64>) {
        self.retained.store(position.unwrap_or(u64::MAX), Ordering::Release);
    }

    /// Blocks until `segment` is not retained, and nothing before `copies_end` can be truncated.
    /// Returns `false` if it `is_stopped` first.
    pub(crate) fn wait_until_removable(
        &self,
        segment: u32,
        copies_end: u64,
        is_stopped: impl Fn() -> bool,
    ) -> bool {
        if !self.has_entries() {
            return true;
        }
        while !is_stopped() {
            if self.stable_position() < copies_end {
                // With `everysec` nothing else hurries. A failure reloads the group and stops this.
                let _ = self.sync_lane(0);
            } else if segment < unpack_position(self.retained.load(Ordering::Acquire)).segment {
                return true;
            }
            thread::sleep(POLL_INTERVAL);
        }
        false
    }

    // ---- reading ----

    /// The position at which each segment starts, oldest first.
    pub fn segment_starts(&self) -> Vec<u64> {
        self.only_lane().files.read().keys().map(|number| pack_position(*number, 0)).collect()
    }

    /// Visits the seals from `position` to the end of its segment, and the frames too if
    /// `with_frames`, until `visit` returns `false`. Returns whether it reached that end.
    ///
    /// # Errors
    /// The segment was removed (`NotFound`) or is corrupt (`InvalidData`), or the disk or `visit`
    /// fails.
    pub fn scan_entries(
        &self,
        position: u64,
        with_frames: bool,
        mut visit: impl FnMut(EntryItem<'_>) -> io::Result<bool>,
    ) -> io::Result<bool> {
        let (start, lane) = (unpack_position(position), self.only_lane());
        let (file, len) = (lane.file(start.segment)?, lane.len_of(start.segment).unwrap_or(0));
        let read = |offset, buffer: &mut [u8]| file.read_at(offset, buffer);
        let home = LaneIdentity { layout: self.layout, lane: 0 };
        let mut scan = FrameScanner::new(home, len, read).starting_at(start.offset.into());
        loop {
            let item = match scan.next(|header| with_frames || header.kind == FrameKind::Mark)? {
                ScanItem::End => return Ok(true),
                ScanItem::Corrupt { range, .. } => {
                    let offset = range.start as u32;
                    return Err(corrupt_frame_error(super::LogPosition { offset, ..start }));
                }
                ScanItem::Frame { header, payload, .. } if header.kind != FrameKind::Mark => {
                    EntryItem::Frame(header.kind, header.vnode, payload)
                }
                ScanItem::Frame { offset, header, payload: [SEAL, seal @ ..] } => {
                    let end = offset + header.frame_size() as u32;
                    EntryItem::Seal(seal, pack_position(start.segment, end))
                }
                ScanItem::Frame {
                    header, payload: payload @ [RECEIPTS, receipts @ ..], ..
                } => match with_frames {
                    true => EntryItem::Frame(header.kind, header.vnode, payload),
                    false => EntryItem::Receipts(receipts),
                },
                ScanItem::Frame { .. } => continue,
            };
            if !visit(item)? {
                return Ok(false);
            }
        }
    }

    /// The files that hold the log up to the written position `end`. They stay readable when
    /// compaction removes them.
    pub fn segments_until(&self, end: u64) -> Vec<SegmentPart> {
        let end = unpack_position(end);
        let files = self.only_lane().files.read();
        let parts = files.range(..=end.segment).map(|(&number, segment)| {
            let len = if number == end.segment { end.offset.into() } else { segment.len };
            (number, segment.file.clone(), len)
        });
        parts.collect()
    }
}
