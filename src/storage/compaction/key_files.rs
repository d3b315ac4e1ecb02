//! Writes key files (Bitcask hint files) in the background, one segment at a time.
//!
//! Invariant: a key file appears atomically and durably, and only after its segment is durable. On
//! any failure the segment is left without a key file, which loses no data.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;

use crate::load::key_file::{KeyFileBuilder, key_file_name, key_file_number};
use crate::log::Log;
use crate::log::disk::remove_if_exists;
use crate::log::frame::FrameKind;
use crate::log::scan::{CHUNK, FrameScanner, LaneIdentity, ScanItem};
use crate::log::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, lane_dir};

/// Reads a segment's bytes at an offset.
pub(crate) type SegmentReader = Box<dyn FnMut(u64, &mut [u8]) -> io::Result<usize> + Send + Sync>;

/// Creates a scanner for a sealed segment.
pub(super) fn scan(
    log: &Arc<Log>,
    lane: usize,
    number: u32,
    len: u64,
) -> FrameScanner<SegmentReader> {
    let home = LaneIdentity { layout: log.layout(), lane: lane as u16 };
    let log = Arc::clone(log);
    let read = move |offset, buffer: &mut [u8]| log.read_range(lane, number, offset, buffer);
    FrameScanner::new(home, len, Box::new(read))
}

/// Writes the key file of each sealed segment in turn.
pub(super) struct KeyFileWriter {
    log: Arc<Log>,
    /// Per lane, the segments that have a key file or will not get one. `None` until the directory
    /// has been listed.
    done: Vec<Option<BTreeSet<u32>>>,
    job: Option<KeyFileJob>,
    written: u64,
}

struct KeyFileJob {
    lane: usize,
    number: u32,
    len: u64,
    scan: FrameScanner<SegmentReader>,
    builder: KeyFileBuilder,
}

impl KeyFileWriter {
    pub(crate) fn new(log: Arc<Log>) -> KeyFileWriter {
        let done = (0..log.lanes()).map(|_| None).collect();
        KeyFileWriter { log, done, job: None, written: 0 }
    }

    /// Key files written so far.
    pub(super) fn written(&self) -> u64 {
        self.written
    }

    /// Removes the damaged key file of a segment, so that it gets a new one.
    pub(super) fn discard(&mut self, lane: usize, number: u32) -> io::Result<()> {
        self.done[lane].iter_mut().for_each(|done| _ = done.remove(&number));
        let dir = self.log.dir().join(lane_dir(lane as u16));
        remove_if_exists(&**self.log.disk(), &dir.join(key_file_name(number)))
    }

    /// Does a bounded amount of work and returns the bytes scanned; `None` if no segment needs a
    /// key file.
    ///
    /// # Errors
    /// A disk error. The current segment has no key file and may get one later.
    pub(crate) fn step(&mut self) -> io::Result<Option<u64>> {
        let job = match self.job.take() {
            Some(job) => Some(job),
            None => self.next_job()?,
        };
        let Some(mut job) = job else { return Ok(None) };
        let before = job.scan.position();
        let progress = match job.advance() {
            // Compaction has removed the segment.
            Err(error) if error.kind() == io::ErrorKind::NotFound => KeyFileProgress::Abandoned,
            progress => progress?,
        };
        let bytes = job.scan.position() - before;
        let (lane, number) = (job.lane, job.number);
        match progress {
            KeyFileProgress::Partial => {
                self.job = Some(job);
                return Ok(Some(bytes));
            }
            KeyFileProgress::Complete => self.write(&job)?,
            KeyFileProgress::Abandoned => {}
        }
        self.done[lane].get_or_insert_default().insert(number);
        Ok(Some(bytes))
    }

    fn write(&mut self, job: &KeyFileJob) -> io::Result<()> {
        // A key file that survives a power loss must not list frames that do not.
        self.log.sync().map_err(io::Error::other)?;
        let dir = self.log.dir().join(lane_dir(job.lane as u16));
        job.builder.write(&**self.log.disk(), &dir)?;
        self.written += 1;
        Ok(())
    }

    fn next_job(&mut self) -> io::Result<Option<KeyFileJob>> {
        for lane in 0..self.done.len() {
            let segments = self.log.segments(lane);
            let done = match &mut self.done[lane] {
                Some(done) => done,
                unknown => {
                    let dir = self.log.dir().join(lane_dir(lane as u16));
                    let names = self.log.disk().list(&dir)?;
                    unknown.insert(names.iter().filter_map(|name| key_file_number(name)).collect())
                }
            };
            let oldest = segments.first().map_or(u32::MAX, |segment| segment.number);
            *done = done.split_off(&oldest);
            let without = segments.iter().find(|segment| !done.contains(&segment.number));
            let Some(segment) = without else { continue };
            let (number, len) = (segment.number, segment.len);
            if let Some(job) = self.start_job(lane, number, len)? {
                return Ok(Some(job));
            }
            self.done[lane].get_or_insert_default().insert(number);
        }
        Ok(None)
    }

    fn start_job(&self, lane: usize, number: u32, len: u64) -> io::Result<Option<KeyFileJob>> {
        let mut head = [0; SEGMENT_HEADER_SIZE];
        let read = self.log.read_range(lane, number, 0, &mut head)?;
        let (Ok(head), Ok(segment_len)) =
            (SegmentHeader::decode(&head[..read]), u32::try_from(len))
        else {
            return Ok(None);
        };
        let builder = KeyFileBuilder::new(head, segment_len);
        Ok(Some(KeyFileJob {
            lane,
            number,
            len,
            scan: scan(&self.log, lane, number, len),
            builder,
        }))
    }
}

enum KeyFileProgress {
    Partial,
    Complete,
    /// The key file is too large, or the segment is corrupt (which a read or the scrub will report).
    Abandoned,
}

impl KeyFileJob {
    /// Adds about one chunk of the segment.
    fn advance(&mut self) -> io::Result<KeyFileProgress> {
        let enough = self.scan.position() + CHUNK as u64;
        while self.scan.position() < enough {
            match self.scan.next(|header| header.kind != FrameKind::Mark)? {
                ScanItem::Frame { offset, header, payload } => {
                    if !self.builder.add(header.vnode, offset, header.kind, payload) {
                        return Ok(KeyFileProgress::Abandoned);
                    }
                }
                ScanItem::Corrupt { .. } => return Ok(KeyFileProgress::Abandoned),
                ScanItem::End => break,
            }
        }
        Ok(match self.scan.position() {
            position if position == self.len => KeyFileProgress::Complete,
            position if position >= enough => KeyFileProgress::Partial,
            // The file has been truncated.
            _ => KeyFileProgress::Abandoned,
        })
    }
}
