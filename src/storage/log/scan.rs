//! Segment scanner: yields frames in order, and after corruption resynchronizes at the next valid
//! frame.
//!
//! ```text
//!  header │ frame │ frame │ ▒▒▒▒▒ │ frame ▒ payload │ frame │ fra
//!                            │            │                   └ truncated: lane is suspect
//!                            │            └ valid header, corrupt payload: the header's
//!                            │              vnode is suspect, the scan continues after it
//!                            └ no header: try every offset for a valid frame; the lost
//!                              frames' vnodes are unknown, so the whole lane is suspect
//! ```
//!
//! Invariants:
//! - Every byte after the segment header is in exactly one frame or corrupt range.
//! - Frame boundaries do not depend on the filter, so threads that want different vnodes see the
//!   same segment.
//! - A failed read does not advance the scanner, so a retry misses nothing.
//! - Memory use is one chunk, or one frame if that is larger.
//! - Time is linear for any input: resynchronization checksums a bounded number of bytes, then
//!   treats the rest of the segment as corrupt.

use std::io;
use std::ops::Range;

use kvorum_base::id::VnodeId;
use kvorum_ring::slot::vnode_capacity;

use super::LogLayout;
use super::frame::{FrameKind, HEADER_SIZE, WalFrameHeader};
use super::segment::{
    MARK_SIZE, SEGMENT_HEADER_SIZE, SegmentHeader, SegmentHeaderError, is_end_mark,
    read_length_mark,
};

/// Bytes per read.
pub(crate) const CHUNK: usize = 1 << 20;

/// How many times a segment's length may be checksummed in search of a valid frame. Clients control
/// values, which may be full of valid-looking headers.
const RESYNC_BUDGET_FACTOR: u64 = 16;

/// The vnodes whose records a corrupt range may have held.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum AffectedVnodes {
    /// None: the frame was a mark.
    Nothing,
    /// One vnode.
    Vnode(VnodeId),
    /// Any vnode of the lane.
    Lane,
}

impl AffectedVnodes {
    /// Lists them, for a range in this lane.
    pub(crate) fn in_lane(self, layout: LogLayout, lane: u16) -> Vec<VnodeId> {
        match self {
            AffectedVnodes::Nothing => Vec::new(),
            AffectedVnodes::Vnode(vnode) => vec![vnode],
            AffectedVnodes::Lane => (lane..vnode_capacity(layout.vnodes))
                .step_by(layout.lanes.into())
                .map(VnodeId)
                .collect(),
        }
    }
}

/// The next item in a segment.
#[derive(PartialEq, Eq, Debug)]
pub(crate) enum ScanItem<'a> {
    /// An intact frame that passed the filter.
    Frame { offset: u32, header: WalFrameHeader, payload: &'a [u8] },
    /// Bytes that are not a frame, or a frame with a corrupt payload.
    Corrupt { range: Range<u64>, suspect: AffectedVnodes },
    /// The end of the segment.
    End,
}

/// A [`ScanItem`] without the borrowed payload.
enum ScanStep {
    Frame(u64, WalFrameHeader),
    Corrupt(Range<u64>, AffectedVnodes),
    End,
}

/// A lane and its log's layout, which determine the vnodes that a segment may contain.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LaneIdentity {
    pub(crate) layout: LogLayout,
    pub(crate) lane: u16,
}

impl LaneIdentity {
    fn can_contain(&self, header: &WalFrameHeader) -> bool {
        let VnodeId(vnode) = header.vnode;
        match header.kind {
            FrameKind::Mark => vnode == 0,
            _ => {
                vnode < vnode_capacity(self.layout.vnodes) && vnode % self.layout.lanes == self.lane
            }
        }
    }
}

/// The header and the first mark of a segment.
pub(crate) struct SegmentPrefix {
    pub(crate) head: Result<SegmentHeader, SegmentHeaderError>,
    /// The length of the previous segment.
    pub(crate) previous_len: Option<u64>,
}

impl SegmentPrefix {
    /// Reads the prefix of a segment through `read`.
    pub(crate) fn read(
        mut read: impl FnMut(u64, &mut [u8]) -> io::Result<usize>,
    ) -> io::Result<SegmentPrefix> {
        let mut bytes = [0; SEGMENT_HEADER_SIZE + HEADER_SIZE + MARK_SIZE];
        let len = read(0, &mut bytes)?;
        let first = bytes[..len].get(SEGMENT_HEADER_SIZE..).unwrap_or_default();
        let mark = WalFrameHeader::read(first).filter(|header| header.kind == FrameKind::Mark);
        let previous_len = mark.and_then(|header| header.payload(first)).and_then(read_length_mark);
        Ok(SegmentPrefix { head: SegmentHeader::decode(&bytes[..len]), previous_len })
    }
}

/// Whether a segment of `len` bytes, accessed through `read`, ends with the marker of a closed log.
pub(crate) fn was_closed(
    len: u64,
    mut read: impl FnMut(u64, &mut [u8]) -> io::Result<usize>,
) -> io::Result<bool> {
    let mut bytes = [0; HEADER_SIZE + MARK_SIZE];
    let Some(start) = len.checked_sub(bytes.len() as u64) else { return Ok(false) };
    let whole = read(start, &mut bytes)? == bytes.len();
    let mark =
        WalFrameHeader::read(&bytes).filter(|header| whole && header.kind == FrameKind::Mark);
    Ok(mark.and_then(|header| header.payload(&bytes)).is_some_and(is_end_mark))
}

/// Scans the frames of one segment, accessed through `read`.
pub(crate) struct FrameScanner<R> {
    read: R,
    lane: LaneIdentity,
    /// Offset at which the next frame must start.
    at: u64,
    /// The segment's length.
    end: u64,
    /// `buffer[..filled]` are the segment's bytes from `start`.
    buffer: Vec<u8>,
    start: u64,
    filled: usize,
    /// No frame starts between the current position and this offset. A search that hit a read error
    /// resumes here.
    searched: u64,
    /// Bytes that may still be checksummed for candidates that turn out invalid.
    resync_budget: u64,
}

impl<R: FnMut(u64, &mut [u8]) -> io::Result<usize>> FrameScanner<R> {
    /// Creates a scanner for a segment of `len` bytes. `read` fills a buffer from an offset and
    /// returns the number of bytes read.
    pub(crate) fn new(lane: LaneIdentity, len: u64, read: R) -> FrameScanner<R> {
        let resync_budget = len.saturating_mul(RESYNC_BUDGET_FACTOR);
        let at = len.min(SEGMENT_HEADER_SIZE as u64);
        let buffer = Vec::new();
        FrameScanner {
            read,
            lane,
            at,
            end: len,
            buffer,
            start: 0,
            filled: 0,
            searched: 0,
            resync_budget,
        }
    }

    /// Skips to `offset`, at which a frame starts.
    pub(crate) fn starting_at(self, offset: u64) -> FrameScanner<R> {
        FrameScanner { at: offset.clamp(self.at, self.end), ..self }
    }

    /// The offset up to which the segment has been scanned.
    pub(crate) fn position(&self) -> u64 {
        self.at
    }

    /// The next `wanted` frame or corrupt range. The payloads of unwanted frames are neither read
    /// nor verified.
    pub(crate) fn next(
        &mut self,
        wanted: impl Fn(&WalFrameHeader) -> bool,
    ) -> io::Result<ScanItem<'_>> {
        let step = self.step(wanted)?;
        Ok(self.to_item(step))
    }

    /// Like [`next`](Self::next), but only from buffered bytes, so that earlier payloads stay
    /// valid. `None` if the caller has to call that instead.
    pub(crate) fn next_buffered(
        &mut self,
        wanted: impl Fn(&WalFrameHeader) -> bool,
    ) -> Option<ScanItem<'_>> {
        loop {
            let at = self.at;
            let loaded = &self.buffer[..self.filled];
            let rest = loaded.get(at.checked_sub(self.start)? as usize..)?;
            let header =
                WalFrameHeader::read(rest).filter(|header| self.lane.can_contain(header))?;
            let frame = rest.get(..header.frame_size())?;
            self.at = at + frame.len() as u64;
            if wanted(&header) {
                let is_intact = header.payload(frame).is_some();
                return Some(self.to_item(self.classify(at, header, is_intact)));
            }
        }
    }

    /// The payload of a frame returned since the buffer was last refilled.
    pub(crate) fn payload(&self, offset: u32, len: usize) -> &[u8] {
        self.bytes(u64::from(offset) + HEADER_SIZE as u64, len)
    }

    fn to_item(&self, step: ScanStep) -> ScanItem<'_> {
        match step {
            ScanStep::Frame(at, header) => {
                let offset = at as u32;
                ScanItem::Frame { offset, header, payload: self.payload(offset, header.len) }
            }
            ScanStep::Corrupt(range, suspect) => ScanItem::Corrupt { range, suspect },
            ScanStep::End => ScanItem::End,
        }
    }

    fn step(&mut self, wanted: impl Fn(&WalFrameHeader) -> bool) -> io::Result<ScanStep> {
        loop {
            let at = self.at;
            if at >= self.end {
                return Ok(ScanStep::End);
            }
            let header = if self.searched > at { None } else { self.header(at)? };
            let Some(header) = header else {
                self.at = self.next_frame(at + 1)?;
                return Ok(ScanStep::Corrupt(at..self.at, AffectedVnodes::Lane));
            };
            if header.frame_size() as u64 > self.end - at {
                self.at = self.end;
                return Ok(ScanStep::Corrupt(at..self.end, AffectedVnodes::Lane));
            }
            let end = at + header.frame_size() as u64;
            if !wanted(&header) {
                self.at = end;
                continue;
            }
            // On a read error the scanner stays before the frame.
            let is_intact = self.is_intact(at, &header)?;
            self.at = end;
            return Ok(self.classify(at, header, is_intact));
        }
    }

    /// The valid header at `at`, if there is one.
    fn header(&mut self, at: u64) -> io::Result<Option<WalFrameHeader>> {
        // A log position cannot address larger offsets.
        if at > u64::from(u32::MAX) || !self.load(at, HEADER_SIZE)? {
            return Ok(None);
        }
        let header = WalFrameHeader::read(self.bytes(at, HEADER_SIZE));
        Ok(header.filter(|header| self.lane.can_contain(header)))
    }

    /// Classifies the frame from `at` to the current position.
    fn classify(&self, at: u64, header: WalFrameHeader, is_intact: bool) -> ScanStep {
        if is_intact {
            return ScanStep::Frame(at, header);
        }
        let suspect = match header.kind {
            FrameKind::Mark => AffectedVnodes::Nothing,
            _ => AffectedVnodes::Vnode(header.vnode),
        };
        ScanStep::Corrupt(at..self.at, suspect)
    }

    fn is_intact(&mut self, at: u64, header: &WalFrameHeader) -> io::Result<bool> {
        let size = header.frame_size();
        Ok(self.load(at, size)? && header.payload(self.bytes(at, size)).is_some())
    }

    /// Offset of the first valid frame at or after `from`; the segment's end if there is none.
    fn next_frame(&mut self, from: u64) -> io::Result<u64> {
        let mut at = from.max(self.searched);
        while self.end.saturating_sub(at) >= HEADER_SIZE as u64 {
            self.searched = at;
            if !self.load(at, HEADER_SIZE)? {
                break;
            }
            let loaded = &self.buffer[(at - self.start) as usize..self.filled];
            let Some(ahead) = find_candidate(loaded, self.end - at) else {
                at += (loaded.len() - HEADER_SIZE + 1) as u64;
                continue;
            };
            at += ahead as u64;
            if let Some(header) = self.header(at)? {
                let size = header.frame_size() as u64;
                if size > self.resync_budget {
                    break;
                }
                if self.is_intact(at, &header)? {
                    return Ok(at);
                }
                self.resync_budget -= size;
            }
            at += 1;
        }
        Ok(self.end)
    }

    /// The `len` loaded bytes from `at`.
    fn bytes(&self, at: u64, len: usize) -> &[u8] {
        &self.buffer[(at - self.start) as usize..][..len]
    }

    /// Buffers `len` bytes from `at`, reading ahead up to a chunk. Returns `false` if the segment
    /// ends before that.
    fn load(&mut self, at: u64, len: usize) -> io::Result<bool> {
        if len as u64 > self.end.saturating_sub(at) {
            return Ok(false);
        }
        let loaded = self.start..self.start + self.filled as u64;
        if loaded.start <= at && at + len as u64 <= loaded.end {
            return Ok(true);
        }
        let keep = if loaded.contains(&at) { (loaded.end - at) as usize } else { 0 };
        self.buffer.copy_within(self.filled - keep..self.filled, 0);
        (self.start, self.filled) = (at, keep);
        let wanted = (self.end - at).min(len.max(CHUNK) as u64) as usize;
        if self.buffer.len() < wanted || self.buffer.len() > 2 * wanted.max(CHUNK) {
            self.buffer.resize(wanted, 0);
            self.buffer.shrink_to_fit();
        }
        // If the read fails, only the first `keep` bytes count as buffered.
        let read = (self.read)(at + keep as u64, &mut self.buffer[keep..wanted])?;
        self.filled = keep + read;
        if self.filled < wanted {
            // The file is shorter than its stated length.
            self.end = at + self.filled as u64;
        }
        Ok(self.filled >= len)
    }
}

/// The first offset in `bytes` at which a header may start, given that the segment has `left` bytes
/// from their start. A fast filter with some false positives.
fn find_candidate(bytes: &[u8], left: u64) -> Option<usize> {
    bytes.windows(HEADER_SIZE).enumerate().position(|(ahead, head)| {
        let len = u32::from_le_bytes([head[0], head[1], head[2], head[3]]);
        let fits = u64::from(len) + (HEADER_SIZE + ahead) as u64 <= left;
        fits && head[..8] != [0; 8]
    })
}

#[cfg(test)]
mod tests {
    use crate::log::frame;

    use super::*;
    use bytes::BytesMut;
    use proptest::prelude::*;

    pub(super) const LANE: LaneIdentity =
        LaneIdentity { layout: LogLayout { vnodes: 16, lanes: 2, cluster: 0 }, lane: 1 };

    fn segment(frames: &[(FrameKind, u16, Vec<u8>)]) -> (Vec<u8>, Vec<usize>) {
        let mut out = BytesMut::from(&[0xAB; SEGMENT_HEADER_SIZE][..]);
        let mut ends = vec![SEGMENT_HEADER_SIZE];
        for (kind, vnode, payload) in frames {
            frame::append(&mut out, *kind, VnodeId(*vnode), |out| out.extend_from_slice(payload));
            ends.push(out.len());
        }
        (out.to_vec(), ends)
    }

    fn reading(bytes: &[u8]) -> impl FnMut(u64, &mut [u8]) -> io::Result<usize> {
        move |offset, buffer| {
            let rest = bytes.get(offset as usize..).unwrap_or_default();
            let count = rest.len().min(buffer.len());
            buffer[..count].copy_from_slice(&rest[..count]);
            Ok(count)
        }
    }

    #[derive(Clone, PartialEq, Eq, Debug)]
    enum Seen {
        Frame(usize, u16, Vec<u8>),
        Corrupt(Range<u64>, AffectedVnodes),
    }

    /// Scans everything, and checks that trying buffered frames first gives the same result.
    fn scan_all(bytes: &[u8], wanted: impl Fn(&WalFrameHeader) -> bool) -> Vec<Seen> {
        let seen = scan_by(bytes, |_| None, &wanted);
        assert!(scan_by(bytes, |scan| scan.next_buffered(&wanted), &wanted) == seen);
        seen
    }

    type Reading<'a> = &'a mut dyn FnMut(u64, &mut [u8]) -> io::Result<usize>;

    fn scan_by(
        bytes: &[u8],
        first: impl for<'a> Fn(&'a mut FrameScanner<Reading<'_>>) -> Option<ScanItem<'a>>,
        wanted: impl Fn(&WalFrameHeader) -> bool,
    ) -> Vec<Seen> {
        scan_with(&mut reading(bytes), bytes.len(), first, &wanted)
    }

    /// Retries after read errors.
    fn scan_with(
        read: Reading<'_>,
        len: usize,
        first: impl for<'a> Fn(&'a mut FrameScanner<Reading<'_>>) -> Option<ScanItem<'a>>,
        wanted: &dyn Fn(&WalFrameHeader) -> bool,
    ) -> Vec<Seen> {
        let mut scan = FrameScanner::new(LANE, len as u64, read);
        let mut seen = Vec::new();
        loop {
            let piece = match first(&mut scan) {
                Some(piece) => piece,
                None => match scan.next(wanted) {
                    Ok(piece) => piece,
                    Err(_) => continue,
                },
            };
            seen.push(match piece {
                ScanItem::Frame { offset, header, payload } => {
                    Seen::Frame(offset as usize, header.vnode.0, payload.to_vec())
                }
                ScanItem::Corrupt { range, suspect } => Seen::Corrupt(range, suspect),
                ScanItem::End => return seen,
            });
        }
    }

    fn whole(frames: &[(FrameKind, u16, Vec<u8>)], starts: &[usize]) -> Vec<Seen> {
        let frames = frames.iter().zip(starts);
        frames.map(|((_, vnode, payload), at)| Seen::Frame(*at, *vnode, payload.clone())).collect()
    }

    fn some_frames() -> Vec<(FrameKind, u16, Vec<u8>)> {
        vec![
            (FrameKind::State, 1, b"first".to_vec()),
            (FrameKind::Mark, 0, vec![1; 9]),
            (FrameKind::Gone, 3, Vec::new()),
            (FrameKind::Join, 15, vec![7; 40]),
            (FrameKind::State, 5, b"last".to_vec()),
        ]
    }

    #[test]
    fn scan_returns_wanted_frames_and_skips_others() {
        let frames = some_frames();
        let (bytes, starts) = segment(&frames);
        assert_eq!(scan_all(&bytes, |_| true), whole(&frames, &starts));
        let only = scan_all(&bytes, |header| header.vnode == VnodeId(15));
        assert_eq!(only, [Seen::Frame(starts[3], 15, vec![7; 40])]);
        assert_eq!(scan_all(&bytes[..SEGMENT_HEADER_SIZE], |_| true), []);
        assert_eq!(scan_all(&bytes[..10], |_| true), [], "the scanner ignores the segment header");
    }

    /// Only the frame with the flipped bit is lost. A flip in a header makes the whole lane
    /// suspect.
    #[test]
    fn bit_flip_loses_exactly_one_frame() {
        let frames = some_frames();
        let (bytes, starts) = segment(&frames);
        for bit in SEGMENT_HEADER_SIZE * 8..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let hit = starts.iter().rposition(|start| *start <= bit / 8).unwrap();
            let (kind, vnode, _) = &frames[hit];
            let suspect = match (bit / 8 - starts[hit], kind) {
                (0..8, _) => AffectedVnodes::Lane,
                (_, FrameKind::Mark) => AffectedVnodes::Nothing,
                _ => AffectedVnodes::Vnode(VnodeId(*vnode)),
            };
            let mut expected = whole(&frames, &starts);
            let range = starts[hit] as u64..starts[hit + 1] as u64;
            expected[hit] = Seen::Corrupt(range, suspect);
            assert_eq!(scan_all(&bad, |_| true), expected, "bit {bit}");
        }
    }

    #[test]
    fn truncation_loses_only_the_tail() {
        let frames = some_frames();
        let (bytes, starts) = segment(&frames);
        for end in SEGMENT_HEADER_SIZE..bytes.len() {
            let kept = starts.iter().rposition(|start| *start <= end).unwrap();
            let mut expected = whole(&frames[..kept], &starts);
            if starts[kept] < end {
                expected.push(Seen::Corrupt(starts[kept] as u64..end as u64, AffectedVnodes::Lane));
            }
            assert_eq!(scan_all(&bytes[..end], |_| true), expected, "cut at {end}");
        }
    }

    #[test]
    fn frames_longer_than_a_chunk_are_read_or_skipped() {
        let frames = vec![
            (FrameKind::State, 1, vec![1; 2 * CHUNK + 7]),
            (FrameKind::State, 3, vec![2; CHUNK - HEADER_SIZE - 3]),
            (FrameKind::State, 5, vec![3; 3 * CHUNK]),
            (FrameKind::State, 7, vec![4; 10]),
        ];
        let (mut bytes, starts) = segment(&frames);
        let expected = whole(&frames, &starts);
        assert!(scan_all(&bytes, |_| true) == expected);
        assert!(scan_all(&bytes, |header| header.vnode.0 == 7) == expected[3..]);
        bytes[starts[2]] ^= 1;
        let found = scan_all(&bytes, |_| true);
        assert!(found.len() == 4 && found[3] == expected[3], "found again behind a long gap");
    }

    #[test]
    fn frame_of_another_lane_is_corrupt() {
        for (kind, vnode) in [(FrameKind::State, 2), (FrameKind::State, 33), (FrameKind::Mark, 1)] {
            let (bytes, starts) = segment(&[
                (kind, vnode, b"stray".to_vec()),
                (FrameKind::State, 1, b"own".to_vec()),
            ]);
            let range = starts[0] as u64..starts[1] as u64;
            let own = Seen::Frame(starts[1], 1, b"own".to_vec());
            assert_eq!(
                scan_all(&bytes, |_| true),
                [Seen::Corrupt(range, AffectedVnodes::Lane), own]
            );
        }
    }

    #[test]
    fn scan_ends_early_on_truncated_file() {
        let frames = some_frames();
        let (bytes, starts) = segment(&frames);
        let mut scan =
            FrameScanner::new(LANE, bytes.len() as u64 + 100, reading(&bytes[..starts[2]]));
        for _ in 0..2 {
            assert!(matches!(scan.next(|_| true).unwrap(), ScanItem::Frame { .. }));
        }
        assert_eq!(scan.next(|_| true).unwrap(), ScanItem::End);
    }

    /// Compaction retries after an error, and removes the segment once the scan has ended.
    #[test]
    fn scan_resumes_after_read_error() {
        let mut frames = some_frames();
        frames.extend((0..9).map(|number| (FrameKind::State, 3, vec![number; CHUNK / 3])));
        frames.push((FrameKind::State, 5, vec![1; 2 * CHUNK + 7]));
        frames.extend(some_frames());
        let (whole, starts) = segment(&frames);
        let mut damaged = whole.clone();
        damaged[starts[7]] ^= 1;
        damaged[starts[8] + HEADER_SIZE] ^= 1;
        for bytes in [whole, damaged] {
            let mut read = reading(&bytes);
            let mut fails = false;
            let mut read = |offset, buffer: &mut [u8]| {
                fails = !fails;
                if fails {
                    buffer.fill(0xEE);
                    return Err(io::Error::other("once"));
                }
                read(offset, buffer)
            };
            let seen = scan_with(&mut read, bytes.len(), |_| None, &|_| true);
            assert!(seen == scan_all(&bytes, |_| true));
        }
    }

    /// A value may consist of valid headers that each claim the rest of the segment.
    #[test]
    fn value_full_of_headers_scans_in_linear_time() {
        let mut bytes = vec![0; SEGMENT_HEADER_SIZE];
        let size = 1 << 20;
        let mut lens = std::collections::BTreeSet::new();
        while bytes.len() < size {
            let len = size - bytes.len() - HEADER_SIZE.min(size - bytes.len());
            lens.insert(len);
            let mut header = BytesMut::new();
            frame::append(&mut header, FrameKind::State, VnodeId(1), |out| out.resize(len, 9));
            header[11] ^= 1;
            bytes.extend_from_slice(&header[..HEADER_SIZE]);
            // One per 4 KiB is enough: building them takes quadratic time too.
            bytes.resize(bytes.len() + 4096 - HEADER_SIZE, 0xFF);
        }
        bytes[SEGMENT_HEADER_SIZE] ^= 1;
        assert!(lens.len() > 200);
        let mut scan = FrameScanner::new(LANE, bytes.len() as u64, reading(&bytes));
        let ScanItem::Corrupt { range, .. } = scan.next(|_| true).unwrap() else { panic!() };
        assert_eq!(range, SEGMENT_HEADER_SIZE as u64..bytes.len() as u64);
        assert!(scan.resync_budget < size as u64, "the resync budget is exhausted");
    }

    proptest! {
        /// For any input: no panic, and the items cover the segment without gaps.
        #[test]
        fn garbage_between_frames_is_skipped(
            parts in proptest::collection::vec(
                (any::<bool>(), proptest::collection::vec(any::<u8>(), 1..60)), 0..12),
        ) {
            let mut bytes = BytesMut::from(&[0; SEGMENT_HEADER_SIZE][..]);
            let mut frames = Vec::new();
            for (framed, part) in &parts {
                if *framed {
                    frames.push(Seen::Frame(bytes.len(), 1, part.clone()));
                    frame::append(&mut bytes, FrameKind::State, VnodeId(1), |out| out.extend_from_slice(part));
                } else {
                    bytes.extend_from_slice(part);
                }
            }
            let seen = scan_all(&bytes, |_| true);
            let found: Vec<_> = seen.iter().filter(|seen| matches!(seen, Seen::Frame(..))).cloned().collect();
            prop_assert_eq!(found, frames);
            let mut at = SEGMENT_HEADER_SIZE;
            for piece in seen {
                let range = match piece {
                    Seen::Frame(start, _, payload) => start..start + HEADER_SIZE + payload.len(),
                    Seen::Corrupt(range, _) => range.start as usize..range.end as usize,
                };
                prop_assert_eq!(range.start, at);
                at = range.end;
            }
            prop_assert_eq!(at, bytes.len());
        }
    }
}
