//! Parity files, with which a log repairs its own bad blocks.
//!
//! A vnode with one replica has no other copy. The log of a `linear` group is used whole or not at all, so one
//! flipped bit on each replica would leave the group without any.
//!
//! ```text
//! DIR/lane-00/0000000001.par    beside its segment
//!
//!  covered u32 │ size u32 │ window │ window │ …     little-endian
//!
//!  covered   how many bytes of the segment it is made of
//!  size      of a window: 128 KiB, or less for a segment below 4 MiB
//!  window    the XOR of 32 consecutive parts of the segment of that size; the last may be shorter
//! ```
//!
//! Invariant: a repair is written only if all frames then pass their checksums. So a parity file that
//! is missing, stale or damaged does no harm, and none is ever synced. The scrub has it
//! written again.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};

use super::disk::{Disk, DiskFile, FileMode, if_exists, remove_if_exists};
use super::scan::{FrameScanner, LaneIdentity, ScanItem};
use super::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, lane_dir, segment_name, segment_number};
use super::{Log, LogLayout};

const HEAD_SIZE: u64 = 8;
const BLOCK_SIZE: u64 = 4 << 10;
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

    /// Where the parity of a segment's byte is.
    const fn parity_offset(self, offset: u64) -> u64 {
        HEAD_SIZE + offset / self.group_size() * self.window + offset % self.window
    }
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
            self.add_bytes(&*parity, head, end, &read)?;
        }
        self.reached.1 = end;
        Ok(end < next.len || segments.last() != Some(next))
    }

    /// Adds the bytes of a segment up to `end`, which share a window.
    fn add_bytes(
        &mut self,
        parity: &dyn DiskFile,
        head: ParityHead,
        end: u64,
        read: &dyn Fn(u64, &mut [u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        let (skipped, len) = (head.covered % head.window, end - head.covered);
        let touched =
            if skipped + len <= head.window { skipped..skipped + len } else { 0..head.window };
        let (start, size) = (
            head.parity_offset(head.covered - skipped) + touched.start,
            (touched.end - touched.start) as usize,
        );
        self.buffer.resize(self.buffer.len().max(2 * size), 0);
        let (window, part) = self.buffer.split_at_mut(size);
        let stored = parity.read_at(start, window)?;
        window[stored..].fill(0);
        let mut offset = head.covered;
        while offset < end {
            let next = end.min((offset + 1).next_multiple_of(head.window));
            let part = &mut part[..(next - offset) as usize];
            read(offset, part)?;
            xor(&mut window[(offset % head.window - touched.start) as usize..], part);
            offset = next;
        }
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
                let (mut bytes, mut is_whole) = (Vec::new(), true);
                for start in (offset..end).step_by(head.window as usize) {
                    bytes.resize(head.window.min(end - start) as usize, 0);
                    is_whole &= self.read_uncached(lane, number, start, &mut bytes)? == bytes.len();
                    xor(&mut window, &bytes);
                }
                let is_intact = is_whole && window.iter().all(|&byte| byte == 0);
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
    /// so a failure is ignored. A group's log is left out, because its next load truncates that.
    pub fn cover_end(&self) {
        for lane in (0..self.lanes()).filter(|_| !self.has_entries()) {
            let newest = self.begun_segments(lane).last().map_or(0, |it| it.number);
            let mut writer = ParityWriter { reached: (newest, 0), buffer: Vec::new() };
            while writer.step(self, lane).unwrap_or(false) {}
        }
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
        if self.head.covered > self.segment.len()? {
            return Ok(false);
        }
        while let Some(damage) = self.first_damage()? {
            if !self.repair(&damage)? {
                return Ok(false);
            }
        }
        self.blocks.iter().try_for_each(|(&offset, block)| self.segment.write_at(offset, block))?;
        if self.blocks.is_empty() { Ok(false) } else { self.segment.sync().map(|()| true) }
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
                    return Ok((range.start < self.head.covered).then_some(range));
                }
                ScanItem::Frame { .. } => {}
            }
        }
    }

    /// The block at `offset` as the parity and the other blocks give it, if it is not that now.
    fn rebuild(&self, offset: u64) -> io::Result<Option<Vec<u8>>> {
        let len_at = |offset: u64| BLOCK_SIZE.min(self.head.covered - offset);
        let mut block = read_padded(self.parity, self.head.parity_offset(offset), BLOCK_SIZE)?;
        let (window, group) = (self.head.window, self.head.group_size());
        let first = offset - offset % group + offset % window;
        let column = (first..self.head.covered.min(first + group)).step_by(window as usize);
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
        for offset in (first..damage.end.min(self.head.covered)).step_by(BLOCK_SIZE as usize) {
            rebuilt.extend(self.rebuild(offset)?.map(|block| (offset, block)));
        }
        let (before, window) = (self.blocks.clone(), self.head.window);
        let adjacent = rebuilt.iter().enumerate().map(|(nth, (first, _))| {
            &rebuilt[nth..rebuilt.partition_point(|(offset, _)| *offset < first + window)]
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

    #[test]
    fn parity_that_grows_while_it_is_verified_is_not_damaged() {
        let options = Options { segment_size: 8 << 20, fsync: FsyncPolicy::No };
        let log = Log::open(Arc::new(SimDisk::default()), "/log".into(), LAYOUT, options).unwrap();
        log.start(Hlc::ZERO).unwrap();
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
        let add = |covered: u64, bytes: &[u8]| {
            let read = |_, part: &mut [u8]| {
                part.copy_from_slice(bytes);
                Ok(())
            };
            let (head, end) = (ParityHead { covered, ..head }, covered + bytes.len() as u64);
            ParityWriter::default().add_bytes(&*file, head, end, &read).unwrap();
        };
        add(0, &[1, 2, 4]);
        add(head.window + 1, &[3]);
        assert_eq!(disk.bytes(path).unwrap(), [2, 0, 2, 0, 0, 0, 2, 0, 1, 1, 4]);
        assert_eq!([(4 << 20) - 1, 4 << 20].map(|it| head.parity_offset(it)), [131_079, 131_080]);
        assert_eq!([1, 1 << 20].map(|size| ParityHead::new(size).window), [4 << 10, 32 << 10]);
    }
}
