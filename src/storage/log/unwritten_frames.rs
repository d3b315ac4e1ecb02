//! A copy of the frames that wait in memory behind a failed write. The keys in memory have their
//! changes, so repair may send those, and needs the transactions among them to keep them whole.

use std::io;
use std::ops::Range;

use super::buffer::BufferedRun;
use super::disk::DiskFile;
use super::frame::{FrameKind, HEADER_SIZE, frames_of};
use super::position::pack_position;
use super::prewrite;
use super::segment::read_txn_mark;

/// Consecutive frames of one lane, which may span segments.
#[derive(Debug, Default)]
pub(super) struct UnwrittenFrames {
    bytes: Vec<u8>,
    /// For each piece of a segment, where it begins in `bytes`, and its packed position.
    pieces: Vec<(usize, u64)>,
}

impl UnwrittenFrames {
    /// Adds a range of the file of `segment`.
    pub(super) fn add_from_file(
        &mut self,
        file: &dyn DiskFile,
        segment: u32,
        range: Range<u32>,
    ) -> io::Result<()> {
        let start = self.bytes.len();
        self.pieces.push((start, pack_position(segment, range.start)));
        self.bytes.resize(start + range.len(), 0);
        match file.read_at(range.start.into(), &mut self.bytes[start..])? == range.len() {
            true => Ok(()),
            false => Err(io::ErrorKind::UnexpectedEof.into()),
        }
    }

    /// Adds the next run, whose frames have their checksums.
    pub(super) fn add_run(&mut self, run: &BufferedRun) -> io::Result<()> {
        self.pieces.push((self.bytes.len(), pack_position(run.segment, run.offset)));
        self.bytes.extend_from_slice(&run.bytes);
        run.prewritten.as_ref().map_or(Ok(()), |frame| {
            self.add_from_file(frame.file(), run.segment, prewrite::OFFSET..run.end())
        })
    }

    /// The frames of each transaction, oldest first, with the packed position of its end.
    pub(super) fn txns(&self) -> impl Iterator<Item = (u64, &[u8])> {
        let marks = frames_of(&self.bytes).filter(|(_, header, _)| header.kind == FrameKind::Mark);
        marks.filter_map(|(at, _, mark)| {
            let start = at as usize + mark.len();
            let end = start + read_txn_mark(&mark[HEADER_SIZE..])? as usize;
            let (from, position) = self.pieces.iter().rfind(|(from, _)| *from < end)?;
            Some((position + (end - from) as u64, self.bytes.get(start..end)?))
        })
    }
}
