//! Reads a log in order to find [damage](crate::store::damage) before anything needs those bytes.
//!
//! The page file is left out: it only has copies of what the log says.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Weak};

use crate::compaction::key_files::SegmentReader;
use crate::load::key_file::{KeyFile, key_file_name};
use crate::log::disk::if_exists;
use crate::log::parity::{ParityCheck, parity_file_name};
use crate::log::scan::{CHUNK, FrameScanner, LaneIdentity, ScanItem};
use crate::log::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, lane_dir};
use crate::log::{Log, SegmentInfo};
use crate::store::Store;

/// The verification of one segment.
struct SegmentCheck {
    lane: usize,
    segment: SegmentInfo,
    /// `None` if it is damaged.
    head: Option<SegmentHeader>,
    scan: FrameScanner<SegmentReader>,
}

impl SegmentCheck {
    fn new(
        log: &Log,
        lane: usize,
        segment: SegmentInfo,
        mut read: SegmentReader,
    ) -> io::Result<SegmentCheck> {
        let mut head = [0; SEGMENT_HEADER_SIZE];
        let len = read(0, &mut head)?;
        let home = LaneIdentity { layout: log.layout(), lane: lane as u16 };
        let (head, scan) =
            (SegmentHeader::decode(&head[..len]), FrameScanner::new(home, segment.len, read));
        Ok(SegmentCheck { lane, segment, head: head.ok(), scan })
    }

    /// Verifies about one chunk. At the end, or at the first damage, returns whether it is intact.
    fn advance(&mut self) -> io::Result<Option<bool>> {
        let enough = self.scan.position() + CHUNK as u64;
        while self.scan.position() < enough {
            match self.scan.next(|_| true)? {
                ScanItem::Frame { .. } => {}
                ScanItem::Corrupt { .. } => return Ok(Some(false)),
                ScanItem::End => {
                    return Ok(Some(
                        self.head.is_some() && self.scan.position() == self.segment.len,
                    ));
                }
            }
        }
        Ok(None)
    }

    fn has_damaged_key_file(&self, log: &Log) -> bool {
        let dir = log.dir().join(lane_dir(self.lane as u16));
        let (disk, path) = (log.disk(), dir.join(key_file_name(self.segment.number)));
        // The segment may have grown since the pass began.
        let sealed =
            log.segments(self.lane).into_iter().find(|it| it.number == self.segment.number);
        let len = sealed.and_then(|it| u32::try_from(it.len).ok());
        let Some((head, len)) = self.head.zip(len) else { return false };
        // It may be written or removed meanwhile.
        let exists = || disk.exists(&path).unwrap_or(false);
        exists() && KeyFile::read(&**disk, &path, &head, len).is_none() && exists()
    }
}

/// Whether a segment of a group's log is intact up to that length. Damage is recorded in `store`.
/// Blocks on the disk.
///
/// # Errors
/// The segment has been removed (`NotFound`), or the disk has failed.
pub fn verify_segment(store: &Store, log: &Arc<Log>, segment: SegmentInfo) -> io::Result<bool> {
    let reader = log.clone();
    let read =
        move |offset, buffer: &mut [u8]| reader.read_range(0, segment.number, offset, buffer);
    let mut check = SegmentCheck::new(log, 0, segment, Box::new(read))?;
    loop {
        match check.advance()? {
            None => {}
            Some(true) => return Ok(true),
            Some(false) => {
                store.damage.record_segment(0, segment.number);
                return Ok(false);
            }
        }
    }
}

/// One pass over what a log has at its start. It reads past the page cache, which would hide damage
/// on the disk, and which the clients' values need.
pub struct LogScrub {
    /// Weak, since a group may be loaded again meanwhile.
    store: Weak<Store>,
    log: Weak<Log>,
    /// The segments that are left, with their lanes.
    segments: VecDeque<(usize, SegmentInfo)>,
    check: Option<SegmentCheck>,
    /// The intact segment whose parity is being verified, and the offset reached.
    parity: Option<((usize, u32), u64)>,
}

impl LogScrub {
    /// Plans a pass over the `log` of `store`.
    pub fn new(store: &Arc<Store>, log: &Arc<Log>) -> LogScrub {
        let of_lane = |lane| log.written_segments(lane).into_iter().map(move |it| (lane, it));
        let segments = (0..log.lanes()).flat_map(of_lane).collect();
        let (store, log) = (Arc::downgrade(store), Arc::downgrade(log));
        LogScrub { store, log, segments, check: None, parity: None }
    }

    /// The bytes that are left to verify.
    pub fn remaining(&self) -> u64 {
        let begun = self.check.as_ref().map_or(0, |it| it.segment.len - it.scan.position());
        begun + self.segments.iter().map(|(_, segment)| segment.len).sum::<u64>()
    }

    /// Verifies a few megabytes. Returns the bytes read; `None` if nothing was left. Blocks on the disk.
    ///
    /// # Errors
    /// The disk has failed.
    pub fn step(&mut self) -> io::Result<Option<u64>> {
        // Compaction may have removed the segment.
        Ok(if_exists(self.advance())?.unwrap_or(Some(0)))
    }

    fn advance(&mut self) -> io::Result<Option<u64>> {
        let Some((store, log)) = self.store.upgrade().zip(self.log.upgrade()) else {
            return Ok(None);
        };
        if let Some((segment @ (lane, number), offset)) = self.parity.take() {
            match log.verify_parity(segment, offset)? {
                ParityCheck::Intact(end) => {
                    self.parity = Some((segment, end));
                    return Ok(Some(end - offset));
                }
                ParityCheck::End => {}
                ParityCheck::Damaged => {
                    store.damage.record_replaced(lane, &parity_file_name(number))
                }
            }
        }
        let mut check = match self.check.take() {
            Some(check) => check,
            None => {
                let Some((lane, segment)) = self.segments.pop_front() else { return Ok(None) };
                let reader = self.log.clone();
                let read = move |offset, buffer: &mut [u8]| {
                    let log = reader.upgrade().ok_or(io::ErrorKind::NotFound)?;
                    log.read_uncached(lane, segment.number, offset, buffer)
                };
                SegmentCheck::new(&log, lane, segment, Box::new(read))?
            }
        };
        let (lane, number, damage) = (check.lane, check.segment.number, &store.damage);
        let (before, verdict) = (check.scan.position(), check.advance()?);
        let read = check.scan.position() - before;
        if verdict == Some(true) && store.needs_parity() {
            self.parity = Some(((lane, number), 0));
        }
        match verdict {
            None => self.check = Some(check),
            // What a failed fsync has lost was logged again.
            Some(false) if log.has_failed_sync(lane, number) => {}
            Some(false) => damage.record_segment(lane, number),
            Some(true) if check.has_damaged_key_file(&log) => {
                damage.record_key_file(lane, number, &key_file_name(number))
            }
            Some(true) => {}
        }
        Ok(Some(read))
    }
}
