//! Reads the latest transactions back from the log.

use std::io;

use super::Log;
use super::frame::{FrameKind, WalFrameHeader};
use super::scan::{FrameScanner, LaneIdentity, ScanItem};
use super::segment::read_txn_mark;

impl Log {
    /// Whether a transaction of several records has been appended since the log started.
    pub fn has_txns(&self) -> bool {
        self.core.lanes.iter().any(|lane| lane.has_txns())
    }

    /// Calls `visit` with the State and Join records of each intact transaction that ends in the
    /// last `size` written bytes of its lane, oldest first. Blocks on disk I/O.
    ///
    /// # Errors
    /// A segment cannot be read, or has been compacted meanwhile.
    pub fn read_last_txns(&self, size: u64, mut visit: impl FnMut(&[&[u8]])) -> io::Result<()> {
        for (lane, state) in self.core.lanes.iter().enumerate() {
            let numbers = Vec::from_iter(state.files.read().keys().copied());
            let (mut tail, mut left) = (Vec::new(), size);
            for number in numbers.into_iter().rev() {
                let Some(len) = state.len_of(number).filter(|_| left > 0) else { break };
                tail.push((number, len.saturating_sub(left)..len));
                left = left.saturating_sub(len);
            }
            for (number, range) in tail.into_iter().rev() {
                let read =
                    |offset, buffer: &mut [u8]| self.read_range(lane, number, offset, buffer);
                let home = LaneIdentity { layout: self.layout, lane: lane as u16 };
                let mut scanner = FrameScanner::new(home, range.end, read);
                loop {
                    let len = match scanner.next(|header| header.kind == FrameKind::Mark)? {
                        ScanItem::Frame { payload, .. } => read_txn_mark(payload),
                        ScanItem::Corrupt { .. } => None,
                        ScanItem::End => break,
                    };
                    let start = scanner.position();
                    let is_in_tail = |len: &u64| {
                        (range.start + 1..=range.end).contains(&start.saturating_add(*len))
                    };
                    if let Some(len) = len.filter(is_in_tail) {
                        let mut frames = vec![0; len as usize];
                        read(start, &mut frames)?;
                        records_of(&frames).inspect(|records| visit(records));
                    }
                }
            }
        }
        Ok(())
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
