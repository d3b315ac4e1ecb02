//! Parity files, with which a log repairs its own bad blocks.
//!
//! A vnode with one replica has no other copy. The log of a `linear` group is used whole or not at all, so one
//! flipped bit on each replica would leave the group without any.
//!
//! ```text
//! DIR/lane-00/0000000001.par    beside its segment
//!
//!  covered u32 │ size u32 │ { checksums │ window } …     little-endian
//!
//!  covered     how many bytes of the segment it is made of
//!  size        of a window: 128 KiB, or less for a segment below 4 MiB
//!  window      the XOR of a group: 32 consecutive parts of that size; the last may be shorter
//!  checksums   a CRC-32 for each 4 KiB block of the group, once all of that block is covered
//! ```
//!
//! Invariant: a repair is written only if all frames then pass their checksums. So a parity file that
//! is missing, stale or damaged does no harm, and none is ever synced. The scrub has it
//! written again.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};

use super::disk::{Disk, DiskFile, FileMode, if_exists, remove_if_exists};
use super::scan::{FrameScanner, LaneIdentity, ScanItem};
use super::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, lane_dir, segment_name, segment_number};
use super::{Log, LogLayout, SegmentInfo};

const HEAD_SIZE: u64 = 8;
const BLOCK_SIZE: u64 = 4 << 10;
const CHECKSUM_SIZE: u64 = 4;
const WINDOW_SIZE_MAX: u64 = 128 << 10;
const PARTS_PER_WINDOW: u64 = 32;

/// Most bytes of a segment that one step reads.
pub(crate) const STEP_SIZE: u64 = 1 << 20;

/// The name of a segment's parity file.
pub(crate) fn parity_file_name(number: u32) -> String {
    format!("{number:010}.par")
}

/// Adds `bytes` to the start of `parity`.
pub(crate) fn xor(parity: &mut [u8], bytes: &[u8]) {
    // Blocks of a fixed size become vector instructions.
    let ((blocks, rest), (others, other_rest)) =
        (parity[..bytes.len()].as_chunks_mut::<128>(), bytes.as_chunks::<128>());
    for (block, other) in blocks.iter_mut().zip(others) {
        for (word, other) in block.as_chunks_mut().0.iter_mut().zip(other.as_chunks().0) {
            *word = (u64::from_ne_bytes(*word) ^ u64::from_ne_bytes(*other)).to_ne_bytes();
        }
    }
    rest.iter_mut().zip(other_rest).for_each(|(byte, other)| *byte ^= other);
}

/// The head of a parity file.
#[derive(Clone, Copy)]
struct ParityHead {
    covered: u64,
    window: u64,
}

impl ParityHead {
    /// That of a new file, for a segment of about this size.
    fn new(segment_size: u32) -> ParityHead {
        let window = (u64::from(segment_size) / PARTS_PER_WINDOW).next_multiple_of(BLOCK_SIZE);
        ParityHead { covered: 0, window: window.clamp(BLOCK_SIZE, WINDOW_SIZE_MAX) }
    }

    /// `None` if it is not valid.
    fn read(parity: &dyn DiskFile) -> io::Result<Option<ParityHead>> {
        let mut bytes = [0; HEAD_SIZE as usize];
        let both = parity.read_at(0, &mut bytes).map(|_| u64::from_le_bytes(bytes))?;
        let head = ParityHead { covered: both & u64::from(u32::MAX), window: both >> 32 };
        let is_valid = (BLOCK_SIZE..=WINDOW_SIZE_MAX).contains(&head.window)
            && head.window.is_multiple_of(BLOCK_SIZE);
        Ok(is_valid.then_some(head))
    }

    fn write(self, parity: &dyn DiskFile) -> io::Result<()> {
        parity.write_at(0, &(self.window << 32 | self.covered).to_le_bytes())
    }

    /// The bytes of a segment that share a window.
    const fn group_size(self) -> u64 {
        PARTS_PER_WINDOW * self.window
    }

    const fn checksums_size(self) -> u64 {
        self.group_size() / BLOCK_SIZE * CHECKSUM_SIZE
    }

    /// Where the checksums and the window for a segment's byte begin.
    const fn group_offset(self, offset: u64) -> u64 {
        HEAD_SIZE + offset / self.group_size() * (self.checksums_size() + self.window)
    }

    /// Where the checksum of the block with a segment's byte is.
    const fn checksum_offset(self, offset: u64) -> u64 {
        self.group_offset(offset) + offset % self.group_size() / BLOCK_SIZE * CHECKSUM_SIZE
    }

    /// Where the parity of a segment's byte is.
    const fn parity_offset(self, offset: u64) -> u64 {
        self.group_offset(offset) + self.checksums_size() + offset % self.window
    }
}

/// The encoded checksums of the whole blocks in `bytes`.
fn checksums_of(bytes: &[u8]) -> impl Iterator<Item = u8> {
    let (blocks, _) = bytes.as_chunks::<{ BLOCK_SIZE as usize }>();
    blocks.iter().flat_map(|block| crc32fast::hash(block).to_le_bytes())
}

/// Those beyond the end of the file are zeros.
fn read_padded(file: &dyn DiskFile, offset: u64, len: u64) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; len as usize];
    file.read_at(offset, &mut bytes).map(|_| bytes)
}

/// Keeps the parity files of one lane up to date.
#[derive(Debug, Default)]
pub(super) struct ParityWriter {
    /// The first segment that may have bytes without parity, and its length at the last step.
    reached: (u32, u64),
    /// For a window and a part of the segment. It is kept while the lane grows, to spare zeroing it.
    buffer: Vec<u8>,
}

impl ParityWriter {
    fn step(&mut self, log: &Log, lane: usize) -> io::Result<bool> {
        let segments = log.begun_segments(lane);
        let Some(next) = segments.iter().find(|it| (it.number, it.len) > self.reached) else {
            self.buffer = Vec::new();
            return Ok(false);
        };
        self.reached = (next.number, next.len);
        let path = log.parity_path(lane, next.number);
        let parity = log.disk().open_or_create(&path, FileMode::Normal)?;
        let head = match ParityHead::read(&*parity)? {
            Some(head) if (1..=next.len).contains(&head.covered) => head,
            _ => parity.set_len(0).map(|()| ParityHead::new(log.core.lanes[lane].next_size()))?,
        };
        let from = head.covered;
        let end =
            next.len.min(from + STEP_SIZE).min((from + 1).next_multiple_of(head.group_size()));
        if end > from {
            let read =
                |offset, part: &mut [u8]| log.read_range(lane, next.number, offset, part).map(drop);
            self.move_end(&*parity, head, end, &read)?;
        }
        self.reached.1 = end;
        Ok(end < next.len || segments.last() != Some(next))
    }

    /// Makes the parity cover a segment up to `end`. The bytes that it gains or loses share a window.
    fn move_end(
        &mut self,
        parity: &dyn DiskFile,
        head: ParityHead,
        end: u64,
        read: &dyn Fn(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let (from, to) = (head.covered.min(end), head.covered.max(end));
        // A block's checksum also needs its bytes from before.
        let first = from - from % BLOCK_SIZE;
        let (skipped, len) = (first % head.window, to - first);
        let touched =
            if skipped + len <= head.window { skipped..skipped + len } else { 0..head.window };
        let (start, size) = (
            head.parity_offset(first - skipped) + touched.start,
            (touched.end - touched.start) as usize,
        );
        self.buffer.resize(self.buffer.len().max(2 * size), 0);
        let (window, part) = self.buffer.split_at_mut(size);
        let stored = parity.read_at(start, window)?;
        window[stored..].fill(0);
        let (mut offset, mut checksums) = (first, Vec::new());
        while offset < to {
            let next = to.min((offset + 1).next_multiple_of(head.window));
            let part = &mut part[..(next - offset) as usize];
            read(offset, part)?;
            checksums.extend(checksums_of(part));
            part[..from.saturating_sub(offset) as usize].fill(0);
            xor(&mut window[(offset % head.window - touched.start) as usize..], part);
            offset = next;
        }
        parity.write_at(head.checksum_offset(first), &checksums)?;
        parity.write_at(start, window)?;
        ParityHead { covered: end, ..head }.write(parity)
    }
}

/// Repairs the segments of a closed log of one lane as far as their parity files allow, and returns
/// the names of those that it has changed.
///
/// # Errors
/// The disk fails.
pub fn repair_log(disk: &dyn Disk, dir: &Path, layout: LogLayout) -> io::Result<Vec<String>> {
    let (names, mut repaired) = (disk.list(&dir.join(lane_dir(0)))?, Vec::new());
    for number in names.iter().filter_map(|name| segment_number(name)) {
        if repair_segment(disk, dir, LaneIdentity { layout, lane: 0 }, number)? {
            repaired.push(segment_name(number));
        }
    }
    Ok(repaired)
}

/// The outcome of [`Log::verify_parity`].
pub(crate) enum ParityCheck {
    /// It is right up to this offset, where the check continues.
    Intact(u64),
    /// It covers no more. If it should, it is extended soon.
    End,
    /// It was wrong, and is written again soon.
    Damaged,
}

impl Log {
    fn parity_path(&self, lane: usize, number: u32) -> PathBuf {
        self.core.lanes[lane].dir.join(parity_file_name(number))
    }

    /// Covers some more bytes of a lane. Returns whether many may be left.
    ///
    /// # Errors
    /// The disk fails. That segment may stay without a valid parity file until the next scrub.
    pub(crate) fn extend_parity(&self, lane: usize) -> io::Result<bool> {
        self.core.lanes[lane].parity.lock().step(self, lane)
    }

    /// Compares one window with the bytes of an intact segment from `offset` on, which is 0 or what
    /// the last call has returned. Reads past the page cache.
    ///
    /// # Errors
    /// The segment has been removed (`NotFound`), or the disk has failed.
    pub(crate) fn verify_parity(
        &self,
        (lane, number): (usize, u32),
        offset: u64,
    ) -> io::Result<ParityCheck> {
        let (mut writer, path) =
            (self.core.lanes[lane].parity.lock(), self.parity_path(lane, number));
        let parity = if_exists(self.disk().open(&path))?;
        let head = parity.as_deref().map(ParityHead::read).transpose()?.flatten();
        let check = match parity.as_deref().zip(head) {
            // Within a window, the last call has reached the end. The segment may have grown since.
            Some((_, head))
                if head.covered <= offset || !offset.is_multiple_of(head.group_size()) =>
            {
                ParityCheck::End
            }
            Some((parity, head)) => {
                let end = head.covered.min(offset + head.group_size());
                let mut window = vec![0; head.window as usize];
                parity.read_uncached(head.parity_offset(offset), &mut window)?;
                let checksums_size = (end - offset) / BLOCK_SIZE * CHECKSUM_SIZE;
                let mut stored = vec![0; checksums_size as usize];
                parity.read_uncached(head.checksum_offset(offset), &mut stored)?;
                let (mut bytes, mut checksums, mut is_whole) = (Vec::new(), Vec::new(), true);
                for start in (offset..end).step_by(head.window as usize) {
                    bytes.resize(head.window.min(end - start) as usize, 0);
                    is_whole &= self.read_uncached(lane, number, start, &mut bytes)? == bytes.len();
                    xor(&mut window, &bytes);
                    checksums.extend(checksums_of(&bytes));
                }
                let is_intact =
                    is_whole && checksums == stored && window.iter().all(|&byte| byte == 0);
                if is_intact { ParityCheck::Intact(end) } else { ParityCheck::Damaged }
            }
            None if parity.as_ref().is_some_and(|it| it.len().is_ok_and(|len| len > 0)) => {
                ParityCheck::Damaged
            }
            None => ParityCheck::End,
        };
        if let ParityCheck::Damaged = check {
            remove_if_exists(&**self.disk(), &path)?;
        }
        if !matches!(check, ParityCheck::Intact(_)) {
            writer.reached = writer.reached.min((number, 0));
        }
        Ok(check)
    }

    /// Extends the parity of the newest segments over what [`Log::close`] has appended. It is optional,
    /// so a failure is ignored.
    pub fn cover_end(&self) {
        for lane in 0..self.lanes() {
            let newest = self.begun_segments(lane).last().map_or(0, |it| it.number);
            let mut writer = ParityWriter { reached: (newest, 0), buffer: Vec::new() };
            while writer.step(self, lane).unwrap_or(false) {}
        }
    }

    /// Takes the bytes from `len` on out of the parity of a segment that is about to be truncated.
    ///
    /// # Errors
    /// The disk fails.
    pub(crate) fn uncover(&self, lane: usize, segment: SegmentInfo, len: u64) -> io::Result<()> {
        let path = self.parity_path(lane, segment.number);
        let Some(parity) = if_exists(self.disk().open(&path))? else { return Ok(()) };
        let read =
            |offset, part: &mut [u8]| self.read_range(lane, segment.number, offset, part).map(drop);
        while let Some(head) = ParityHead::read(&*parity)?
            && (len + 1..=segment.len).contains(&head.covered)
        {
            let group_start = (head.covered - 1) / head.group_size() * head.group_size();
            ParityWriter::default().move_end(&*parity, head, len.max(group_start), &read)?;
        }
        Ok(())
    }

    /// Repairs a segment if its parity file allows that, and returns whether it has. The log may be in
    /// use, since the bytes of a segment never change once they are written.
    ///
    /// # Errors
    /// The disk fails.
    pub(crate) fn repair_segment(&self, lane: usize, number: u32) -> io::Result<bool> {
        let home = LaneIdentity { layout: self.layout(), lane: lane as u16 };
        repair_segment(&**self.disk(), self.dir(), home, number)
    }
}

fn repair_segment(
    disk: &dyn Disk,
    dir: &Path,
    home: LaneIdentity,
    number: u32,
) -> io::Result<bool> {
    let open = |name: String| if_exists(disk.open(&dir.join(lane_dir(home.lane)).join(name)));
    let Some((parity, segment)) = open(parity_file_name(number))?.zip(open(segment_name(number))?)
    else {
        return Ok(false);
    };
    let Some(head) = ParityHead::read(&*parity)? else { return Ok(false) };
    SegmentRepair { segment: &*segment, parity: &*parity, home, head, blocks: BTreeMap::new() }
        .run()
}

struct SegmentRepair<'a> {
    segment: &'a dyn DiskFile,
    parity: &'a dyn DiskFile,
    home: LaneIdentity,
    head: ParityHead,
    /// The rebuilt blocks, by their offsets.
    blocks: BTreeMap<u64, Vec<u8>>,
}

impl SegmentRepair<'_> {
    /// Returns whether it has changed the segment.
    fn run(mut self) -> io::Result<bool> {
        if self.head.covered > self.segment.len()? || !self.has_damage()? {
            return Ok(false);
        }
        let last = self.head.covered - self.head.covered % BLOCK_SIZE;
        for offset in (0..last).step_by(BLOCK_SIZE as usize) {
            self.repair_block(offset)?;
        }
        // The last block has no checksum until it is whole.
        if self.has_damage()? {
            self.blocks.insert(last, self.rebuild(last)?);
            if self.has_damage()? {
                return Ok(false);
            }
        }
        self.blocks.iter().try_for_each(|(&offset, block)| self.segment.write_at(offset, block))?;
        self.segment.sync().map(|()| true)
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

    /// Whether some covered bytes are neither the header nor a frame.
    fn has_damage(&self) -> io::Result<bool> {
        let mut header = [0; SEGMENT_HEADER_SIZE];
        self.read(0, &mut header)?;
        if SegmentHeader::decode(&header).is_err() {
            return Ok(true);
        }
        let read = |offset, buffer: &mut [u8]| self.read(offset, buffer);
        let mut scan = FrameScanner::new(self.home, self.segment.len()?, read);
        loop {
            match scan.next(|_| true)? {
                ScanItem::End => return Ok(false),
                ScanItem::Corrupt { range, .. } => return Ok(range.start < self.head.covered),
                ScanItem::Frame { .. } => {}
            }
        }
    }

    /// The block at `offset` as the parity and the other blocks give it.
    fn rebuild(&self, offset: u64) -> io::Result<Vec<u8>> {
        let len_at = |offset: u64| BLOCK_SIZE.min(self.head.covered - offset);
        let mut block = read_padded(self.parity, self.head.parity_offset(offset), BLOCK_SIZE)?;
        let (window, group) = (self.head.window, self.head.group_size());
        let first = offset - offset % group + offset % window;
        let column = (first..self.head.covered.min(first + group)).step_by(window as usize);
        for other in column.filter(|&other| other != offset) {
            xor(&mut block, &read_padded(self.segment, other, len_at(other))?);
        }
        block.truncate(len_at(offset) as usize);
        Ok(block)
    }

    /// Rebuilds a whole block that fails its checksum, if the result passes that.
    fn repair_block(&mut self, offset: u64) -> io::Result<()> {
        let stored = read_padded(self.parity, self.head.checksum_offset(offset), CHECKSUM_SIZE)?;
        let is_intact = |block: &[u8]| checksums_of(block).eq(stored.iter().copied());
        if !is_intact(&read_padded(self.segment, offset, BLOCK_SIZE)?) {
            let rebuilt = Some(self.rebuild(offset)?).filter(|block| is_intact(block));
            self.blocks.extend(rebuilt.map(|block| (offset, block)));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::fsync::FsyncPolicy;
    use kvorum_base::id::VnodeId;
    use kvorum_base::time::Hlc;

    use std::ops::Range;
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
        let log = start_log(&disk);
        while log.lane_bytes(0) < 5 << 20 {
            let bits = random.u8(4..19);
            let mut payload = vec![0; random.usize(1..1 << bits)];
            random.fill(&mut payload);
            log.append(VnodeId(1), FrameKind::State, |out| out.extend_from_slice(&payload));
            if random.u8(..4) == 0 {
                log.sync().unwrap();
                parity.step(&log, 0).unwrap();
            }
        }
        log.close().unwrap();
        while parity.step(&log, 0).unwrap() {}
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
            5_002 + WINDOW_SIZE_MAX as usize..5_003 + WINDOW_SIZE_MAX as usize
        ]));
    }

    fn start_log(disk: &SimDisk) -> Arc<Log> {
        let options = Options { segment_size: 8 << 20, fsync: FsyncPolicy::No };
        let log = Log::open(Arc::new(disk.clone()), "/log".into(), LAYOUT, options).unwrap();
        log.set_segment_size(0, options.segment_size);
        log.start(Hlc::ZERO).unwrap();
        log
    }

    #[test]
    fn several_bad_spots_of_one_value_are_rebuilt() {
        let (disk, path, mut value) = (SimDisk::default(), Path::new(SEGMENT), vec![0; 6 << 20]);
        fastrand::Rng::with_seed(1).fill(&mut value);
        let log = start_log(&disk);
        log.append(VnodeId(1), FrameKind::State, |out| out.extend_from_slice(&value));
        log.close().unwrap();
        log.cover_end();
        let intact = disk.bytes(path).unwrap();
        let mut bytes = intact.clone();
        for at in [300_000, 2_000_000, 300_000 + (4 << 20), intact.len() - 1] {
            bytes[at] ^= 1;
        }
        disk.set_bytes(path, &bytes);
        assert_eq!(repair_log(&disk, Path::new("/log"), LAYOUT).unwrap().len(), 1);
        assert!(disk.bytes(path).unwrap() == intact);
    }

    #[test]
    fn parity_of_a_truncated_segment_stays_valid() {
        let mut random = fastrand::Rng::with_seed(2);
        let disk = write_segment(&mut random);
        let options = Options { segment_size: 8 << 20, fsync: FsyncPolicy::No };
        let log = Log::open(Arc::new(disk), "/log".into(), LAYOUT, options).unwrap();
        for len in [(5 << 20) - 1, (4 << 20) - 5_000, 8_192, 100] {
            log.uncover(0, log.segments(0)[0], len).unwrap();
            log.truncate(0, 1, len).unwrap();
            let mut verified = 0;
            while let ParityCheck::Intact(end) = log.verify_parity((0, 1), verified).unwrap() {
                verified = end;
            }
            assert_eq!(verified, len);
        }
    }

    #[test]
    fn parity_that_grows_while_it_is_verified_is_not_damaged() {
        let log = start_log(&SimDisk::default());
        let grow = |byte: u8| {
            log.append(VnodeId(1), FrameKind::State, |out| out.extend_from_slice(&[byte; 9_000]));
            log.sync().unwrap();
            while log.extend_parity(0).unwrap() {}
        };
        grow(1);
        let Ok(ParityCheck::Intact(end)) = log.verify_parity((0, 1), 0) else { panic!() };
        grow(2);
        assert!(matches!(log.verify_parity((0, 1), end), Ok(ParityCheck::End)));
    }

    #[test]
    fn format_is_stable() {
        let (disk, path) = (SimDisk::default(), Path::new("/file"));
        let file = disk.create(path).unwrap();
        let head = ParityHead::new(64 << 20);
        let mut segment = vec![0; head.window as usize + 2];
        segment[..3].copy_from_slice(&[1, 2, 4]);
        segment[head.window as usize + 1] = 3;
        let read = |offset: u64, part: &mut [u8]| {
            part.copy_from_slice(&segment[offset as usize..][..part.len()]);
            Ok(())
        };
        ParityWriter::default().move_end(&*file, head, segment.len() as u64, &read).unwrap();
        let bytes = disk.bytes(path).unwrap();
        assert_eq!(bytes[..8], [2, 0, 2, 0, 0, 0, 2, 0]);
        assert_eq!(bytes[12..16], 0xc71c_0011_u32.to_le_bytes(), "a block of zeros");
        assert_eq!((&bytes[4_104..4_108], bytes.len()), (&[1, 1, 4, 0][..], 135_176));
        assert_eq!([(4 << 20) - 1, 4 << 20].map(|it| head.parity_offset(it)), [135_175, 139_272]);
        assert_eq!([1, 1 << 20].map(|size| ParityHead::new(size).window), [4 << 10, 32 << 10]);
    }
}
