//! What was appended to a lane and is not written yet.

use std::collections::VecDeque;

use bytes::BytesMut;

use crate::base::id::VnodeId;

use super::ahead::{self, Ahead};
use super::frame::{self, Kind};
use super::lane::position;
use super::place::Place;
use super::segment::{self, HEAD_SIZE};

/// Neighbouring frames on their way to a segment.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) segment: u32,
    /// Bytes after which the segment is rolled.
    pub(super) size: u32,
    pub(super) offset: u32,
    pub(super) bytes: BytesMut,
    /// A frame behind them that is written already: the file that it lies in becomes the segment's.
    pub(super) ahead: Option<Ahead>,
}

impl Run {
    pub(super) fn end(&self) -> u32 {
        let ahead = self.ahead.as_ref().map_or(0, Ahead::len);
        self.offset + self.bytes.len() as u32 + ahead
    }
}

/// What was appended and not taken by the writer yet.
#[derive(Debug, Default)]
pub(super) struct Buffer {
    /// Runs before `bytes`: mostly of segments that are full.
    rolled: Vec<Run>,
    /// The segment under way, and where in it `bytes` begin. 0: the lane has not begun.
    pub(super) segment: u32,
    /// Bytes after which it is rolled.
    pub(super) size: u32,
    pub(super) offset: u32,
    bytes: BytesMut,
    /// Bytes of whole frames: what is beyond is left of an append that panicked.
    whole: usize,
    /// The next frame is to be preceded by the mark that this segment is durable up to here.
    pub(super) mark: Option<(u32, u32)>,
    /// The first frame is to be preceded by the mark that the segment before has this length.
    pub(super) before: Option<u64>,
    /// Bytes appended since the lane began.
    pub(super) total: u64,
}

impl Buffer {
    pub(super) fn end(&self) -> u64 {
        position(self.segment, self.offset + self.whole as u32)
    }

    /// Whether there is nothing to roll.
    pub(super) fn is_fresh(&self) -> bool {
        self.segment == 0 || self.offset as usize + self.whole == HEAD_SIZE
    }

    /// Appends what `write` appends and counts: one frame, or several that no roll may part.
    pub(super) fn append(
        &mut self,
        next_size: u32,
        write: impl FnOnce(&mut BytesMut) -> usize,
    ) -> Place {
        assert!(self.segment > 0, "the log has begun");
        self.bytes.truncate(self.whole);
        let is_first = self.is_fresh();
        if self.before.is_some() || self.mark.is_some() {
            self.append_marks();
        }
        let start = self.whole;
        let size = write(&mut self.bytes);
        let offset = self.offset as usize + start;
        if offset + size > self.size as usize && !is_first {
            let moved = BytesMut::from(&self.bytes[start..]);
            self.roll(next_size);
            self.append_marks();
            self.bytes.extend_from_slice(&moved);
        }
        self.whole = self.bytes.len();
        self.total += size as u64;
        let end = self.offset as usize + self.whole;
        Place { segment: self.segment, offset: (end - size) as u32 }
    }

    /// Appends a frame that is written already, and `frames` behind it, as one unit in the next segment.
    pub(super) fn append_ahead(&mut self, next_size: u32, ahead: Ahead, frames: &[u8]) -> Place {
        assert!(self.segment > 0, "the log has begun");
        self.roll(next_size);
        self.append_marks();
        let size = u64::from(ahead.len()) + frames.len() as u64;
        self.append_mark(&segment::unit_mark(size));
        let (segment, offset) = (self.segment, self.offset);
        let place = Place { segment, offset: offset + self.whole as u32 };
        assert_eq!(place.offset, ahead::OFFSET, "the same marks stand before each");
        let bytes = std::mem::take(&mut self.bytes);
        self.size = ahead.reserved();
        let run = Run { segment, size: self.size, offset, bytes, ahead: Some(ahead) };
        self.offset = run.end();
        self.rolled.push(run);
        self.bytes.extend_from_slice(frames);
        self.whole = frames.len();
        self.total += size;
        place
    }

    fn append_marks(&mut self) {
        if let Some(len) = self.before.take() {
            self.append_mark(&segment::length_mark(len));
        }
        if let Some((_, durable)) = self.mark.take_if(|(segment, _)| *segment == self.segment) {
            self.append_mark(&segment::mark(u64::from(durable)));
        }
    }

    pub(super) fn append_end(&mut self) {
        self.bytes.truncate(self.whole);
        self.append_marks();
        self.append_mark(&segment::end_mark());
    }

    fn append_mark(&mut self, payload: &[u8]) {
        let size = frame::append(&mut self.bytes, Kind::Mark, VnodeId(0), |out| {
            out.extend_from_slice(payload);
        });
        self.whole += size;
        self.total += size as u64;
    }

    /// The next frame goes to the next segment, which is rolled after `size` bytes.
    pub(super) fn roll(&mut self, size: u32) {
        self.bytes.truncate(self.whole);
        let bytes = std::mem::take(&mut self.bytes);
        let Buffer { segment, size: full, offset, .. } = *self;
        self.before = Some(u64::from(offset) + self.whole as u64);
        self.rolled.push(Run { segment, size: full, offset, bytes, ahead: None });
        self.segment += 1;
        self.size = size;
        self.offset = HEAD_SIZE as u32;
        self.whole = 0;
    }

    /// Gives all runs away; `spare` takes what comes.
    pub(super) fn take(&mut self, spare: BytesMut, runs: &mut VecDeque<Run>) {
        self.bytes.truncate(self.whole);
        runs.extend(self.rolled.drain(..));
        let bytes = std::mem::replace(&mut self.bytes, spare);
        let Buffer { segment, size, offset, .. } = *self;
        let run = Run { segment, size, offset, bytes, ahead: None };
        self.offset = run.end();
        self.whole = 0;
        runs.push_back(run);
    }
}
