//! Parity files, with which the log of a `linear` group repairs its own bad blocks.
//!
//! Such a log is used whole or not at all. One flipped bit would cost a copy of all of it, and one on
//! each replica would leave the group without any.
//!
//! ```text
//! DIR/lane-00/0000000001.par    beside its segment
//!
//!  covered u64 │ window │ window │ …     little-endian
//!
//!  covered   how many bytes of the segment it is made of
//!  window    the XOR of 32 consecutive parts of the segment, of 128 KiB each; the last may be shorter
//! ```
//!
//! Invariant: a repair is written only if all frames then pass their checksums. So a parity file that
//! is missing, stale or damaged does no harm, and none is ever synced.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::Path;

use super::disk::{Disk, DiskFile, FileMode, if_exists};
use super::scan::{FrameScanner, LaneIdentity, ScanItem};
use super::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, lane_dir, segment_name, segment_number};
use super::{Log, LogLayout};

const HEAD_SIZE: u64 = 8;
const BLOCK_SIZE: u64 = 4 << 10;
const WINDOW_SIZE: u64 = 32 * BLOCK_SIZE;

/// The bytes of a segment that share a window.
const GROUP_SIZE: u64 = 32 * WINDOW_SIZE;

/// Most bytes of a segment that one step reads.
const STEP_SIZE: u64 = 1 << 20;

/// The name of a segment's parity file.
pub(crate) fn parity_file_name(number: u32) -> String {
    format!("{number:010}.par")
}

/// Adds `bytes` to the start of `parity`.
pub(crate) fn xor(parity: &mut [u8], bytes: &[u8]) {
    let ((words, rest), (others, other_rest)) =
        (parity[..bytes.len()].as_chunks_mut(), bytes.as_chunks());
    for (word, other) in words.iter_mut().zip(others) {
        *word = (u128::from_ne_bytes(*word) ^ u128::from_ne_bytes(*other)).to_ne_bytes();
    }
    rest.iter_mut().zip(other_rest).for_each(|(byte, other)| *byte ^= other);
}

/// Where the parity of a segment's byte is.
const fn parity_offset(offset: u64) -> u64 {
    HEAD_SIZE + offset / GROUP_SIZE * WINDOW_SIZE + offset % WINDOW_SIZE
}

/// Those beyond the end of the file are zeros.
fn read_padded(file: &dyn DiskFile, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    file.read_at(offset, &mut bytes).map(|_| bytes)
}

fn read_covered(parity: &dyn DiskFile) -> io::Result<u64> {
    let mut head = [0; HEAD_SIZE as usize];
    parity.read_at(0, &mut head).map(|_| u64::from_le_bytes(head))
}

/// Keeps the parity files of a log of one lane up to date.
#[derive(Debug, Default)]
pub(crate) struct ParityWriter {
    /// The first segment that may have bytes without parity, and its length at the last step.
    reached: (u32, u64),
}

impl ParityWriter {
    /// Covers some more bytes. Returns whether many may be left.
    ///
    /// # Errors
    /// The disk fails. That segment may stay without a valid parity file.
    pub(crate) fn step(&mut self, log: &Log) -> io::Result<bool> {
        let segments = log.written_segments(0);
        let Some(next) = segments.iter().find(|it| (it.number, it.len) > self.reached) else {
            return Ok(false);
        };
        self.reached = (next.number, next.len);
        let path = log.dir().join(lane_dir(0)).join(parity_file_name(next.number));
        let parity = log.disk().open_or_create(&path, FileMode::Normal)?;
        let mut from = read_covered(&*parity)?;
        if from > next.len || from == 0 {
            from = parity.set_len(0).map(|()| 0)?;
        }
        let end = next.len.min(from + STEP_SIZE).min((from + 1).next_multiple_of(GROUP_SIZE));
        if end > from {
            let mut bytes = vec![0; (end - from) as usize];
            log.read_range(0, next.number, from, &mut bytes)?;
            add_bytes(&*parity, from, &bytes)?;
        }
        self.reached.1 = end;
        Ok(end < next.len || segments.last() != Some(next))
    }
}

/// Adds the bytes of a segment from `offset` on, which share a window.
fn add_bytes(parity: &dyn DiskFile, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let (skipped, len) = (offset % WINDOW_SIZE, bytes.len() as u64);
    let (first, rest) = bytes.split_at(len.min(WINDOW_SIZE - skipped) as usize);
    let touched = if rest.is_empty() { skipped..skipped + len } else { 0..WINDOW_SIZE };
    let start = parity_offset(offset - skipped) + touched.start;
    let mut window = read_padded(parity, start, touched.end - touched.start)?;
    xor(&mut window[(skipped - touched.start) as usize..], first);
    rest.chunks(WINDOW_SIZE as usize).for_each(|part| xor(&mut window, part));
    parity.write_at(start, &window)?;
    parity.write_at(0, &(offset + len).to_le_bytes())
}

/// Repairs the segments of a closed log of one lane as far as their parity files allow, and returns
/// the names of those that it has changed.
///
/// # Errors
/// The disk fails.
pub fn repair_log(disk: &dyn Disk, dir: &Path, layout: LogLayout) -> io::Result<Vec<String>> {
    let (dir, mut repaired) = (dir.join(lane_dir(0)), Vec::new());
    for number in disk.list(&dir)?.iter().filter_map(|name| segment_number(name)) {
        let Some(parity) = if_exists(disk.open(&dir.join(parity_file_name(number))))? else {
            continue;
        };
        let segment = disk.open(&dir.join(segment_name(number)))?;
        let (home, covered) = (LaneIdentity { layout, lane: 0 }, read_covered(&*parity)?);
        let blocks = BTreeMap::new();
        if (SegmentRepair { segment: &*segment, parity: &*parity, home, covered, blocks }).run()? {
            repaired.push(segment_name(number));
        }
    }
    Ok(repaired)
}

struct SegmentRepair<'a> {
    segment: &'a dyn DiskFile,
    parity: &'a dyn DiskFile,
    home: LaneIdentity,
    covered: u64,
    /// The rebuilt blocks, by their offsets.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl SegmentRepair<'_> {
    /// Returns whether it has changed the segment.
    fn run(mut self) -> io::Result<bool> {
        if self.covered > self.segment.len()? {
            return Ok(false);
        }
        while let Some(damage) = self.first_damage()? {
            if !self.repair(&damage)? {
                return Ok(false);
            }
        }
        self.blocks.iter().try_for_each(|(&offset, block)| self.segment.write_at(offset, block))?;
        self.segment.sync().map(|()| !self.blocks.is_empty())
    }

    /// Reads the segment with the rebuilt blocks.
    fn read(&self, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
        let read = self.segment.read_at(offset, buffer)?;
        let end = offset + read as u64;
        for (&start, block) in self.blocks.range(offset - offset % BLOCK_SIZE..end) {
            let shared = start.max(offset)..end.min(start + block.len() as u64);
            let within = |base: u64| (shared.start - base) as usize..(shared.end - base) as usize;
            if !shared.is_empty() {
                buffer[within(offset)].copy_from_slice(&block[within(start)]);
            }
        }
        Ok(read)
    }

    /// The first covered bytes that are neither the header nor a frame.
    fn first_damage(&self) -> io::Result<Option<Range<u64>>> {
        let mut header = [0; SEGMENT_HEADER_SIZE];
        self.read(0, &mut header)?;
        if SegmentHeader::decode(&header).is_err() {
            return Ok(Some(0..SEGMENT_HEADER_SIZE as u64));
        }
        let read = |offset, buffer: &mut [u8]| self.read(offset, buffer);
        let mut scan = FrameScanner::new(self.home, self.segment.len()?, read);
        loop {
            match scan.next(|_| true)? {
                ScanItem::End => return Ok(None),
                ScanItem::Corrupt { range, .. } => {
                    return Ok((range.start < self.covered).then_some(range));
                }
                ScanItem::Frame { .. } => {}
            }
        }
    }

    /// The block at `offset` as the parity and the other blocks give it, if it is not that now.
    fn rebuild(&self, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let len_at = |offset: u64| BLOCK_SIZE.min(self.covered - offset);
        let mut block = read_padded(self.parity, parity_offset(offset), BLOCK_SIZE)?;
        let first = offset - offset % GROUP_SIZE + offset % WINDOW_SIZE;
        let column = (first..self.covered.min(first + GROUP_SIZE)).step_by(WINDOW_SIZE as usize);
        for other in column.filter(|&other| other != offset) {
            xor(&mut block, &read_padded(self.segment, other, len_at(other))?);
        }
        block.truncate(len_at(offset) as usize);
        Ok((block != read_padded(self.segment, offset, len_at(offset))?).then_some(block))
    }

    /// Rebuilds blocks of `damage` that differ from their parity. Intact ones that share it differ
    /// too, so it tries those within each window's length, and each alone. Returns whether the first
    /// damage is a later one then.
    fn repair(&mut self, damage: &Range<u64>) -> io::Result<bool> {
        let (first, mut rebuilt) = (damage.start - damage.start % BLOCK_SIZE, Vec::new());
        for offset in (first..damage.end.min(self.covered)).step_by(BLOCK_SIZE as usize) {
            rebuilt.extend(self.rebuild(offset)?.map(|block| (offset, block)));
        }
        let before = self.blocks.clone();
        let adjacent = rebuilt.iter().enumerate().map(|(nth, (first, _))| {
            &rebuilt[nth..rebuilt.partition_point(|(offset, _)| *offset < first + WINDOW_SIZE)]
        });
        for attempt in adjacent.chain(rebuilt.chunks(1)) {
            self.blocks.extend(attempt.iter().cloned());
            if self.first_damage()?.is_none_or(|next| next.start > damage.start) {
                return Ok(true);
            }
            self.blocks.clone_from(&before);
        }
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::fsync::FsyncPolicy;
    use kvorum_base::id::VnodeId;
    use kvorum_base::time::Hlc;

    use std::sync::Arc;

    use crate::log::Options;
    use crate::log::frame::FrameKind;
    use crate::log::tests::sim_disk::SimDisk;

    use super::*;

    const LAYOUT: LogLayout = LogLayout { vnodes: 4, lanes: 1, cluster: 7 };
    const SEGMENT: &str = "/log/lane-00/0000000001.seg";

    /// A segment of five megabytes, whose parity was written in pieces of all sizes.
    fn write_segment(random: &mut fastrand::Rng) -> SimDisk {
        let (disk, mut parity) = (SimDisk::default(), ParityWriter::default());
        let options = Options { segment_size: 8 << 20, fsync: FsyncPolicy::No };
        let log = Log::open(Arc::new(disk.clone()), "/log".into(), LAYOUT, options).unwrap();
        log.set_segment_size(0, options.segment_size);
        log.start(Hlc::ZERO).unwrap();
        while log.lane_bytes(0) < 5 << 20 {
            let bits = random.u8(4..19);
            let mut payload = vec![0; random.usize(1..1 << bits)];
            random.fill(&mut payload);
            log.append(VnodeId(1), FrameKind::State, |out| out.extend_from_slice(&payload));
            if random.u8(..4) == 0 {
                log.sync().unwrap();
                parity.step(&log).unwrap();
            }
        }
        log.close().unwrap();
        while parity.step(&log).unwrap() {}
        disk
    }

    #[test]
    fn bad_blocks_are_rebuilt_unless_they_share_their_parity() {
        let (mut random, path) = (fastrand::Rng::with_seed(1), Path::new(SEGMENT));
        let disk = write_segment(&mut random);
        let intact = disk.bytes(path).unwrap();
        let repair = |damaged: &[Range<usize>]| {
            let mut bytes = intact.clone();
            damaged.iter().for_each(|at| bytes[at.clone()].iter_mut().for_each(|it| *it = !*it));
            disk.set_bytes(path, &bytes);
            let is_repaired = !repair_log(&disk, Path::new("/log"), LAYOUT).unwrap().is_empty();
            assert!(disk.bytes(path).unwrap() == *if is_repaired { &intact } else { &bytes });
            is_repaired
        };
        for start in [0, 50, intact.len() - 1]
            .into_iter()
            .chain([(); 20].map(|()| random.usize(..intact.len())))
        {
            let (len, other) = (random.usize(1..9_000), (start + 70_000) % intact.len());
            assert!(
                repair(&[start..intact.len().min(start + len), other..other + 1]),
                "{len} at {start}"
            );
        }
        assert!(!repair(&[]));
        assert!(!repair(&[
            5_000..5_001,
            5_002 + WINDOW_SIZE as usize..5_003 + WINDOW_SIZE as usize
        ]));
    }

    #[test]
    fn format_is_stable() {
        let (disk, path) = (SimDisk::default(), Path::new("/file"));
        let file = disk.create(path).unwrap();
        add_bytes(&*file, 0, &[1, 2, 4]).unwrap();
        add_bytes(&*file, WINDOW_SIZE + 1, &[3]).unwrap();
        assert_eq!(disk.bytes(path).unwrap(), [2, 0, 2, 0, 0, 0, 0, 0, 1, 1, 4]);
        assert_eq!([(4 << 20) - 1, 4 << 20].map(parity_offset), [131_079, 131_080]);
    }
}
