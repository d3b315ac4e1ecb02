//! A lane's append buffer: frames that are appended but not yet written.

use std::collections::VecDeque;

use bytes::BytesMut;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::VnodeId;
use kvorum_base::unlikely;
use kvorum_base::wire::replace_prefix;

use super::frame::{self, FrameKind};
use super::position::{LogPosition, pack_position};
use super::prewrite::{self, PrewrittenFrame};
use super::segment::{self, SEGMENT_HEADER_SIZE};
use super::unwritten_keys::CopyRanges;

/// Consecutive frames waiting to be written to one segment.
#[derive(Debug)]
pub(super) struct BufferedRun {
    pub(super) segment: u32,
    /// Bytes after which the segment is rolled.
    pub(super) size: u32,
    pub(super) offset: u32,
    pub(super) bytes: BytesMut,
    /// A prewritten frame that follows them. Its file becomes the segment's file.
    pub(super) prewritten: Option<PrewrittenFrame>,
}

impl BufferedRun {
    pub(super) fn end(&self) -> u32 {
        let prewritten = self.prewritten.as_ref().map_or(0, PrewrittenFrame::len);
        self.offset + self.bytes.len() as u32 + prewritten
    }

    /// A copy of the frame at `position`, if the run has it.
    pub(super) fn frame_at(&self, position: LogPosition) -> Option<Vec<u8>> {
        copy_frame(
            LogPosition { segment: self.segment, offset: self.offset },
            &self.bytes,
            position,
        )
    }
}

/// Copies the frame at `position` out of `frames`, which begin at `start`.
fn copy_frame(start: LogPosition, frames: &[u8], position: LogPosition) -> Option<Vec<u8>> {
    let offset = position.offset.checked_sub(start.offset)?;
    let rest = frames.get(offset as usize..).filter(|_| position.segment == start.segment)?;
    // The header may have no checksum yet.
    let payload_size = u32::from_le_bytes(*rest.first_chunk()?) as usize;
    rest.get(..frame::HEADER_SIZE + payload_size).map(<[u8]>::to_vec)
}

/// The encoded frames of a transaction.
pub(crate) enum TxnFrames<'a> {
    Borrowed(&'a [u8]),
    /// Their buffer may become the lane's, which saves a copy.
    Owned(BytesMut),
}

impl TxnFrames<'_> {
    pub(super) fn bytes(&self) -> &[u8] {
        match self {
            TxnFrames::Borrowed(frames) => frames,
            TxnFrames::Owned(frames) => frames,
        }
    }

    pub(super) fn append_to(self, out: &mut BytesMut) {
        match self {
            TxnFrames::Owned(frames) if frames.len() > out.len() => {
                *out = replace_prefix(frames, 0, out);
            }
            frames => out.extend_from_slice(frames.bytes()),
        }
    }
}

/// Appended frames that the writer has not taken yet.
#[derive(Debug, Default)]
pub(super) struct LaneBuffer {
    /// Runs that precede `bytes`, mostly of full segments.
    rolled: Vec<BufferedRun>,
    /// The current segment; 0 before the lane has started. `offset` is where `bytes` starts in it.
    pub(super) segment: u32,
    /// Bytes after which it is rolled.
    pub(super) size: u32,
    pub(super) offset: u32,
    bytes: BytesMut,
    /// Length of the complete frames in `bytes`. Anything beyond is left over from an append that
    /// panicked.
    complete_len: usize,
    /// A pending mark, to precede the next frame: this segment is durable up to this offset.
    pub(super) durable_mark: Option<(u32, u32)>,
    /// A pending mark, to precede the segment's first frame: the length of the previous segment.
    pub(super) previous_len: Option<u64>,
    /// Bytes appended since the lane started.
    pub(super) total: u64,
    /// Whether those include a transaction of several frames.
    pub(super) has_txns: bool,
    pub(super) copies: CopyRanges,
    /// In the log of a group, the changes since the last seal: see [`super::entries`].
    pub(super) open_entry: Option<BytesMut>,
    /// The receipts for the next entry that has changes.
    pub(super) receipts: Vec<u8>,
}

impl LaneBuffer {
    pub(super) fn end(&self) -> u64 {
        pack_position(self.segment, self.offset + self.complete_len as u32)
    }

    /// A copy of the frame at `position`, if the buffer has it.
    pub(super) fn frame_at(&self, position: LogPosition) -> Option<Vec<u8>> {
        let start = LogPosition { segment: self.segment, offset: self.offset };
        copy_frame(start, &self.bytes[..self.complete_len], position)
            .or_else(|| self.rolled.iter().find_map(|run| run.frame_at(position)))
    }

    /// Whether the current segment has no frames, so that there is nothing to roll.
    pub(super) fn is_segment_empty(&self) -> bool {
        self.segment == 0 || self.offset as usize + self.complete_len == SEGMENT_HEADER_SIZE
    }

    /// Appends the bytes that `write` produces and returns the size of: one frame, or several that
    /// must stay in one segment.
    pub(super) fn append(
        &mut self,
        next_size: u32,
        write: impl FnOnce(&mut BytesMut) -> usize,
    ) -> LogPosition {
        assert!(self.segment > 0, "the log has been started");
        self.bytes.truncate(self.complete_len);
        let is_first = self.is_segment_empty();
        if unlikely!(self.previous_len.is_some() || self.durable_mark.is_some()) {
            self.append_marks();
        }
        let start = self.complete_len;
        let size = write(&mut self.bytes);
        let offset = self.offset as usize + start;
        if offset + size > self.size as usize && !is_first {
            self.move_to_next_segment(start, next_size);
        }
        self.complete_len = self.bytes.len();
        self.total += size as u64;
        let end = self.offset as usize + self.complete_len;
        LogPosition { segment: self.segment, offset: (end - size) as u32 }
    }

    /// Starts the next segment with the bytes from `start` on.
    #[cold]
    fn move_to_next_segment(&mut self, start: usize, next_size: u32) {
        // Either part may be a large value, so only the shorter one is copied.
        let (moved, skipped) = if start < self.bytes.len() / 2 {
            let kept = BytesMut::from(&self.bytes[..start]);
            (std::mem::replace(&mut self.bytes, kept), start)
        } else {
            (BytesMut::from(&self.bytes[start..]), 0)
        };
        self.roll(next_size);
        self.append_marks();
        self.bytes = replace_prefix(moved, skipped, &self.bytes);
    }

    /// Adds the last `size` bytes to the open entry, if the log has entries.
    #[inline]
    pub(super) fn record_change(&mut self, size: usize) {
        if let Some(open) = &mut self.open_entry {
            cold_path();
            let frames = &mut self.bytes[self.complete_len - size..self.complete_len];
            frame::add_checksums(frames);
            open.extend_from_slice(frames);
        }
    }

    /// Starts the next segment with a prewritten frame followed by `frames`, as one transaction.
    pub(super) fn append_prewritten(
        &mut self,
        next_size: u32,
        prewritten: PrewrittenFrame,
        frames: &[u8],
    ) -> LogPosition {
        assert!(self.segment > 0, "the log has been started");
        self.roll(next_size);
        self.append_marks();
        let size = u64::from(prewritten.len()) + frames.len() as u64;
        self.append_mark(&segment::txn_mark(size));
        self.has_txns |= !frames.is_empty();
        let (segment, offset) = (self.segment, self.offset);
        let position = LogPosition { segment, offset: offset + self.complete_len as u32 };
        assert_eq!(
            position.offset,
            prewrite::OFFSET,
            "a prewritten frame follows exactly two marks"
        );
        let bytes = std::mem::take(&mut self.bytes);
        self.size = prewritten.reserved();
        let run =
            BufferedRun { segment, size: self.size, offset, bytes, prewritten: Some(prewritten) };
        self.offset = run.end();
        self.rolled.push(run);
        self.bytes.extend_from_slice(frames);
        self.complete_len = frames.len();
        self.total += size;
        position
    }

    fn append_marks(&mut self) {
        if let Some(len) = self.previous_len.take() {
            self.append_mark(&segment::length_mark(len));
        }
        if let Some((_, durable)) =
            self.durable_mark.take_if(|(segment, _)| *segment == self.segment)
        {
            self.append_mark(&segment::durable_mark(u64::from(durable)));
        }
    }

    pub(super) fn append_end(&mut self) {
        self.bytes.truncate(self.complete_len);
        self.append_marks();
        self.append_mark(&segment::end_mark());
    }

    fn append_mark(&mut self, payload: &[u8]) {
        let size = frame::append(&mut self.bytes, FrameKind::Mark, VnodeId(0), |out| {
            out.extend_from_slice(payload);
        });
        self.complete_len += size;
        self.total += size as u64;
    }

    /// Switches to the next segment, which is rolled after `size` bytes.
    pub(super) fn roll(&mut self, size: u32) {
        self.bytes.truncate(self.complete_len);
        let bytes = std::mem::take(&mut self.bytes);
        let LaneBuffer { segment, size: full, offset, .. } = *self;
        self.previous_len = Some(u64::from(offset) + self.complete_len as u64);
        self.rolled.push(BufferedRun { segment, size: full, offset, bytes, prewritten: None });
        self.segment += 1;
        self.size = size;
        self.offset = SEGMENT_HEADER_SIZE as u32;
        self.complete_len = 0;
    }

    /// Moves all buffered runs into `runs`. `spare` becomes the buffer for later appends.
    pub(super) fn take(&mut self, spare: BytesMut, runs: &mut VecDeque<BufferedRun>) {
        self.bytes.truncate(self.complete_len);
        runs.extend(self.rolled.drain(..));
        let bytes = std::mem::replace(&mut self.bytes, spare);
        let LaneBuffer { segment, size, offset, .. } = *self;
        let run = BufferedRun { segment, size, offset, bytes, prewritten: None };
        self.offset = run.end();
        self.complete_len = 0;
        runs.push_back(run);
    }
}
