//! Reads the latest transactions back from the log.

use std::collections::BTreeMap;
use std::io;

use super::Log;
use super::frame::{FrameKind, WalFrameHeader};
use super::position::{pack_position, unpack_position};
use super::scan::{FrameScanner, LaneIdentity, ScanItem};
use super::segment::read_txn_mark;

/// A frame boundary in each lane. The default is the start of the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TailCursor(BTreeMap<usize, u64>);

/// Where a transaction ends.
#[derive(Clone, Copy, Debug)]
pub struct TxnEnd {
    lane: usize,
    position: u64,
}

impl TxnEnd {
    /// Whether `other` is in the same lane.
    pub fn is_in_lane_of(self, other: TxnEnd) -> bool {
        self.lane == other.lane
    }
}

impl TailCursor {
    fn position(&self, lane: usize) -> u64 {
        self.0.get(&lane).copied().unwrap_or_default()
    }

    /// Whether a transaction is before this cursor.
    pub fn has_passed(&self, txn: TxnEnd) -> bool {
        txn.position <= self.position(txn.lane)
    }

    /// Whether this cursor is at or after `other` in each lane.
    pub fn has_reached(&self, other: &TailCursor) -> bool {
        other.0.iter().all(|(&lane, &position)| position <= self.position(lane))
    }
}

impl Log {
    /// Whether a transaction of several records has been appended since the log started.
    pub fn has_txns(&self) -> bool {
        self.core.lanes.iter().any(|lane| lane.has_txns())
    }

    /// Calls `visit` with the State and Join records of each intact transaction after `cursor` that
    /// ends in the last `size` written bytes of its lane, or waits behind a failed write, oldest
    /// first. Moves `cursor` past them. Returns, for each lane that may have had earlier ones, where
    /// those end at the latest. Blocks on disk I/O.
    ///
    /// # Errors
    /// A segment cannot be read, or has been compacted meanwhile.
    pub fn read_last_txns(
        &self,
        size: u64,
        cursor: &mut TailCursor,
        mut visit: impl FnMut(TxnEnd, &[&[u8]]),
    ) -> io::Result<Vec<TxnEnd>> {
        let mut omitted = Vec::new();
        for (lane, state) in self.core.lanes.iter().enumerate() {
            // Before the files are read, since the write may succeed meanwhile.
            let unwritten = state.unwritten_frames()?;
            let from = unpack_position(cursor.position(lane));
            let numbers = Vec::from_iter(state.files.read().keys().copied());
            let (mut tail, mut left) = (Vec::new(), size);
            for number in numbers.into_iter().rev().take_while(|&number| number >= from.segment) {
                let Some(len) = state.len_of(number).filter(|_| left > 0) else { break };
                tail.push((number, len.saturating_sub(left)..len));
                left = left.saturating_sub(len);
            }
            let start =
                tail.last().map(|(number, range)| pack_position(*number, range.start as u32));
            let start =
                start.filter(|&start| start > cursor.position(lane).max(pack_position(1, 0)));
            let mut has_txns = state.has_txns();
            for (number, range) in tail.into_iter().rev() {
                let read =
                    |offset, buffer: &mut [u8]| self.read_range(lane, number, offset, buffer);
                let home = LaneIdentity { layout: self.layout, lane: lane as u16 };
                // Only a known boundary will do: a client's value may look like a frame.
                let first = if number == from.segment { from.offset.into() } else { 0 };
                let mut scanner = FrameScanner::new(home, range.end, read).starting_at(first);
                loop {
                    let len = match scanner.next(|header| header.kind == FrameKind::Mark)? {
                        ScanItem::Frame { payload, .. } => read_txn_mark(payload),
                        ScanItem::Corrupt { .. } => continue,
                        ScanItem::End => break,
                    };
                    let start = scanner.position();
                    let end = start.saturating_add(len.unwrap_or_default());
                    if end > range.end {
                        break;
                    }
                    let position = pack_position(number, end as u32);
                    has_txns |= len.is_some();
                    if let Some(len) = len.filter(|_| end > range.start) {
                        let mut frames = vec![0; len as usize];
                        read(start, &mut frames)?;
                        records_of(&frames).inspect(|it| visit(TxnEnd { lane, position }, it));
                    }
                    cursor.0.insert(lane, position);
                }
            }
            for (position, frames) in unwritten.txns() {
                if position > cursor.position(lane) {
                    records_of(frames).inspect(|it| visit(TxnEnd { lane, position }, it));
                    cursor.0.insert(lane, position);
                }
            }
            omitted.extend(start.filter(|_| has_txns).map(|position| TxnEnd { lane, position }));
        }
        Ok(omitted)
    }
}

/// The State and Join records in a sequence of frames; `None` if any frame is corrupt.
fn records_of(mut frames: &[u8]) -> Option<Vec<&[u8]>> {
    let mut records = Vec::new();
    while !frames.is_empty() {
        let header = WalFrameHeader::read(frames)?;
        let payload = header.payload(frames)?;
        records
            .extend(matches!(header.kind, FrameKind::State | FrameKind::Join).then_some(payload));
        frames = &frames[header.frame_size()..];
    }
    Some(records)
}
