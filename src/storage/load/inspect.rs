//! Offline inspection of a data directory's WAL: per-segment statistics and integrity checks.
//!
//! Nothing is written or locked, so this also works on a running node. Compaction may then remove
//! segments during the inspection, and the last ones are still being written.
//!
//! Live bytes are those of the frames that a replay would still need: each key's newest State frame
//! and the Join frames after it. Everything else is dead: superseded frames, deletions and markers.

use std::collections::{BTreeMap, HashMap};
use std::convert::Infallible;
use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use smallvec::SmallVec;

use crate::log::LogLayout;
use crate::log::bounds::SegmentBounds;
use crate::log::disk::local_disk;
use crate::log::frame::{FrameKind, WalFrameHeader};
use crate::log::scan::{AffectedVnodes, FrameScanner, LaneIdentity, ScanItem, SegmentPrefix};
use crate::log::segment::{RECEIPTS, SEAL};
use crate::log::segment::{
    SEGMENT_HEADER_SIZE, SegmentHeader, SegmentHeaderError, is_end_mark, lane_dir,
    read_durable_mark, read_length_mark, read_txn_mark, segment_name, segment_number,
};
use crate::node_state::{self, LastShutdown};
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::VnodeId;
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::Hlc;
use kvorum_base::wire::WireError;
use kvorum_causality::watermark::Watermark;
use kvorum_value::record;
use kvorum_value::state_part::StatePart;

use super::missing_ends::missing_ends;
use super::torn_tail::{SegmentOutline, SegmentSurvey, find_torn_tail};
use super::{CorruptRange, Corruption, TornTail};

/// A read-only view of a data directory's log, listing the segments present when it was opened.
#[derive(Debug)]
pub struct LogInspector {
    /// The log directory.
    pub log: PathBuf,
    /// Whether a node is running on it.
    pub in_use: bool,
    /// The layout it was created with.
    pub layout: LogLayout,
    /// How the last process ended.
    last_shutdown: LastShutdown,
    /// The segments, sorted by lane and number.
    segments: Vec<SegmentFile>,
    /// Whether the bounds of its lanes apply. A running node changes them after the listing.
    has_bounds: bool,
}

#[derive(Debug)]
struct SegmentFile {
    lane: u16,
    number: u32,
    len: u64,
    path: PathBuf,
    /// Whether it is the newest of its lane.
    last: bool,
}

/// Statistics of one segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct SegmentStats {
    /// Its lane.
    pub lane: u16,
    /// Its number.
    pub number: u32,
    /// Its length.
    pub bytes: u64,
    /// Whether it is the newest of its lane.
    pub last: bool,
    /// Upper bound on the timestamps of all earlier dots; `None` if the header is unreadable.
    pub ceiling: Option<Hlc>,
    /// Intact frames by kind: State, Join, Gone, and metadata (Mark and GC watermark).
    pub frames: [u64; 4],
    /// Bytes of frames that a replay would still need.
    pub live: u64,
    /// Bytes of other frames.
    pub dead: u64,
    /// Bytes that are not part of an intact frame.
    pub damaged: u64,
}

/// The result of verifying every record.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct VerifyReport {
    /// Segments that were read.
    pub segments: u64,
    /// Bytes that were read.
    pub bytes: u64,
    /// Intact frames.
    pub frames: u64,
    /// The corrupt ranges.
    pub corruptions: Vec<CorruptRange>,
    /// Tails that a crash left, which the next start truncates, or that are still being written.
    pub torn: Vec<TornTail>,
    /// Segments that were removed before they were read.
    pub vanished: u64,
}

/// Progress callback: bytes done, and bytes in total.
pub type ProgressFn<'a> = &'a mut dyn FnMut(u64, u64);

impl LogInspector {
    /// Opens the log of a data directory. `dir` may also be the log directory itself.
    ///
    /// # Errors
    /// There is no log, it cannot be read, or it was written by another program version.
    pub fn open(dir: &Path) -> io::Result<LogInspector> {
        let is_log = !dir.join("log").is_dir() && dir.join("lane-00").is_dir();
        let log = if is_log { dir.to_owned() } else { dir.join("log") };
        let data = if is_log { dir.join("..") } else { dir.to_owned() };
        let in_use = node_state::dir_lock::is_in_use(&data);
        let state = node_state::read(&data)?;
        let segments = list(&log)?;
        let made = state.as_ref().and_then(|state| state.layout);
        let Some(layout) = made.or_else(|| layout_from_headers(&segments)) else {
            let name = log.display();
            return Err(io::Error::new(ErrorKind::NotFound, format!("{name}: there is no log")));
        };
        // Without a state file, assume a power loss, which accounts for the most torn tails.
        let last_shutdown = state
            .as_ref()
            .map_or(LastShutdown { clean: false, machine_restarted: true }, |state| {
                node_state::last_shutdown_of(&data, state)
            });
        let has_bounds = !in_use && state.is_some_and(|state| state.directory.has_bounds);
        Ok(LogInspector { log, in_use, layout, last_shutdown, segments, has_bounds })
    }

    /// Opens the logs of the data directory's `linear` groups, in the order of their numbers.
    ///
    /// # Errors
    /// One cannot be read, or was written by another program version.
    pub fn open_groups(dir: &Path) -> io::Result<Vec<LogInspector>> {
        let groups = dir.join(node_state::GROUPS_DIR);
        let mut numbers: Vec<u64> = match groups.is_dir() {
            true => names(&groups)?.iter().filter_map(|name| name.parse().ok()).collect(),
            false => Vec::new(),
        };
        numbers.sort_unstable();
        let in_use = node_state::dir_lock::is_in_use(dir);
        let has_bounds =
            !in_use && node_state::read(dir)?.is_some_and(|it| it.directory.has_bounds);
        let dirs = numbers.into_iter().map(|number| groups.join(number.to_string()));
        // A member without a replica has no log.
        dirs.filter(|group| group.join("log").is_dir())
            .map(|group| Ok(LogInspector { in_use, has_bounds, ..LogInspector::open(&group)? }))
            .collect()
    }

    /// Bytes of all segments.
    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|segment| segment.len).sum()
    }

    /// Computes the statistics of each segment. Needs about 60 bytes of memory per key of a lane.
    ///
    /// # Errors
    /// A disk error, or a segment from another program version.
    pub fn inspect(&self, on_progress: ProgressFn<'_>) -> io::Result<Vec<SegmentStats>> {
        let mut all = Vec::new();
        let mut done = 0;
        for lane in self.lanes() {
            let mut live_frames = LiveFrames::default();
            let first = all.len();
            for segment in lane {
                let mut stats = SegmentStats {
                    lane: segment.lane,
                    number: segment.number,
                    bytes: segment.len,
                    last: segment.last,
                    ..SegmentStats::default()
                };
                let index = (all.len() - first) as u32;
                let opened = self.scan_segment(segment, |event| match event {
                    ScanEvent::Opening(_, head) => stats.ceiling = head.map(|head| head.ceiling),
                    ScanEvent::Frame(_, header, payload) => {
                        stats.frames[(header.kind as usize).min(3)] += 1;
                        stats.dead += header.frame_size() as u64;
                        live_frames.record(index, header, payload);
                    }
                    ScanEvent::Corrupt(range, _) => stats.damaged += range.end - range.start,
                })?;
                if opened {
                    all.push(stats);
                }
                done += segment.len;
                on_progress(done, self.bytes());
            }
            for (index, bytes) in live_frames.bytes() {
                let stats: &mut SegmentStats = &mut all[first + index as usize];
                stats.live += bytes;
                stats.dead -= bytes;
            }
        }
        Ok(all)
    }

    /// Verifies every record: checksums, encoding, and that compressed values decompress.
    ///
    /// # Errors
    /// A disk error, or a segment from another program version.
    pub fn verify(&self, on_progress: ProgressFn<'_>) -> io::Result<VerifyReport> {
        let mut report = VerifyReport::default();
        let mut done = 0;
        let last = self.segments.last().map_or(0, |segment| segment.lane);
        for lane in 0..=last.max(self.layout.lanes - 1) {
            let mut checked = Vec::new();
            for segment in self.segments.iter().filter(|segment| segment.lane == lane) {
                match self.check_segment(segment)? {
                    Some(event) => checked.push((segment, event)),
                    None => report.vanished += 1,
                }
                done += segment.len;
                on_progress(done, self.bytes());
            }
            let bounds = SegmentBounds::read(&*local_disk(), &self.log.join(lane_dir(lane)))?;
            let bounds = bounds.or(checked.is_empty().then_some(SegmentBounds::FIRST_SEGMENT));
            let bounds = bounds.filter(|_| self.has_bounds);
            for (segment, checked) in &mut checked {
                checked.survey.record_durable(segment.number, bounds.map_or(0, |it| it.durable));
            }
            let kept = self.classify_corruption(&mut checked, &mut report);
            let missing = |bounds| missing_ends(lane, bounds, &kept, self.last_shutdown);
            for damage in bounds.into_iter().flat_map(missing) {
                if !report.corruptions.iter().any(|known| known.is_in_segment_of(&damage)) {
                    report.corruptions.push(damage);
                }
            }
        }
        Ok(report)
    }

    /// Verifies one segment; `None` if it has been removed.
    fn check_segment(&self, segment: &SegmentFile) -> io::Result<Option<SegmentCheck>> {
        let (lane, number) = (segment.lane, segment.number);
        let outline = SegmentOutline { number, len: segment.len, previous_len: None };
        let survey = SegmentSurvey::new(true);
        let mut checked = SegmentCheck { outline, survey, closed: false, corruptions: Vec::new() };
        let opened = self.scan_segment(segment, |event| match event {
            ScanEvent::Opening(before, Some(_)) => checked.outline.previous_len = before,
            ScanEvent::Opening(before, None) => {
                checked.outline.previous_len = before;
                checked.survey.record_bad(0);
                let range = 0..segment.len.min(SEGMENT_HEADER_SIZE as u64);
                checked.corruptions.push(lane_corruption(lane, number, range, Corruption::Header));
            }
            ScanEvent::Frame(offset, header, payload) => {
                checked.survey.record_frame(offset, header.kind, payload);
                checked.closed = header.kind == FrameKind::Mark && is_end_mark(payload);
                if let Err(why) = check(header.kind, payload) {
                    let range = u64::from(offset)..u64::from(offset) + header.frame_size() as u64;
                    let (suspect, corruption) =
                        (AffectedVnodes::Vnode(header.vnode), Corruption::Record(why));
                    let damage = CorruptRange { lane, segment: number, range, suspect, corruption };
                    checked.corruptions.push(damage);
                }
            }
            ScanEvent::Corrupt(range, suspect) => {
                checked.survey.record_bad(range.start);
                checked.closed = false;
                let corruption = if suspect == AffectedVnodes::Lane {
                    Corruption::NoFrame
                } else {
                    Corruption::Checksum
                };
                let damage = CorruptRange { lane, segment: number, range, suspect, corruption };
                checked.corruptions.push(damage);
            }
        })?;
        checked.survey.record_end(segment.len);
        Ok(opened.then_some(checked))
    }

    /// Distinguishes corruption from a torn tail, as recovery would. Returns the segments that
    /// recovery keeps.
    fn classify_corruption(
        &self,
        lane: &mut Vec<(&SegmentFile, SegmentCheck)>,
        report: &mut VerifyReport,
    ) -> Vec<SegmentOutline> {
        let last_shutdown = if self.in_use {
            LastShutdown { clean: false, ..self.last_shutdown }
        } else {
            self.last_shutdown
        };
        let outlines: Vec<SegmentOutline> =
            lane.iter().map(|(_, checked)| checked.outline).collect();
        let Ok(left) = find_torn_tail(last_shutdown, &outlines, |index| {
            Ok::<_, Infallible>(lane[index].1.survey.clone())
        });
        for (segment, checked) in lane.iter() {
            report.segments += 1;
            report.bytes += segment.len;
            report.frames += checked.survey.frames();
        }
        for (segment, checked) in lane.drain(left.keep..) {
            report.torn.push(segment.torn_tail(&checked, 0));
        }
        if let (Some(at), Some((segment, checked))) = (left.truncate_at, lane.last_mut()) {
            report.torn.push(segment.torn_tail(checked, at));
            checked.corruptions.retain(|damage| damage.range.start < at);
        }
        if let Some((segment, checked)) = lane.last_mut()
            && last_shutdown.clean
            && !checked.closed
        {
            let SegmentFile { lane, number, len, .. } = **segment;
            checked.corruptions.push(lane_corruption(
                lane,
                number,
                len..len,
                Corruption::Truncated,
            ));
        }
        let mut before: Option<SegmentOutline> = None;
        for (segment, checked) in lane.drain(..) {
            let SegmentOutline { number, .. } = checked.outline;
            if let Some(before) = before {
                if let Some(was) = before.lost_len(&checked.outline) {
                    let range = before.len..was;
                    let damage =
                        lane_corruption(segment.lane, before.number, range, Corruption::Truncated);
                    report.corruptions.push(damage);
                }
                let missing = number - before.number - 1;
                if missing > 0 {
                    let corruption = Corruption::Missing(missing);
                    report.corruptions.push(lane_corruption(
                        segment.lane,
                        before.number + 1,
                        0..0,
                        corruption,
                    ));
                }
            }
            before = Some(checked.outline);
            report.corruptions.extend(checked.corruptions);
        }
        outlines[..left.keep].to_vec()
    }

    fn lanes(&self) -> impl Iterator<Item = &[SegmentFile]> {
        self.segments.chunk_by(|one, other| one.lane == other.lane)
    }

    /// Scans one segment. Returns `false` if it has been removed.
    fn scan_segment(
        &self,
        segment: &SegmentFile,
        mut visit: impl FnMut(ScanEvent<'_>),
    ) -> io::Result<bool> {
        let file = match File::open(&segment.path) {
            Ok(file) => file,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(false),
            Err(error) => return Err(with_path(&segment.path, &error)),
        };
        let read = |offset, buffer: &mut [u8]| {
            read_at(&file, offset, buffer).map_err(|error| with_path(&segment.path, &error))
        };
        let SegmentPrefix { head, previous_len } = SegmentPrefix::read(read)?;
        match head {
            Ok(head) => visit(ScanEvent::Opening(previous_len, Some(head))),
            Err(SegmentHeaderError::Corrupt) => visit(ScanEvent::Opening(previous_len, None)),
            Err(why) => return Err(with_path(&segment.path, &io::Error::other(why))),
        }
        let home = LaneIdentity { layout: self.layout, lane: segment.lane };
        let mut scan = FrameScanner::new(home, segment.len, read);
        loop {
            match scan.next(|_| true)? {
                ScanItem::End => return Ok(true),
                ScanItem::Frame { offset, header, payload } => {
                    visit(ScanEvent::Frame(offset, header, payload));
                }
                ScanItem::Corrupt { range, suspect } => visit(ScanEvent::Corrupt(range, suspect)),
            }
        }
    }
}

fn lane_corruption(
    lane: u16,
    segment: u32,
    range: Range<u64>,
    corruption: Corruption,
) -> CorruptRange {
    CorruptRange { lane, segment, range, suspect: AffectedVnodes::Lane, corruption }
}

impl SegmentFile {
    fn torn_tail(&self, checked: &SegmentCheck, at: u64) -> TornTail {
        let SegmentFile { lane, number, len, .. } = *self;
        let frames = checked.survey.frames_after(at);
        TornTail { lane, segment: number, at, bytes: len - at, frames }
    }
}

/// The result of verifying one segment.
struct SegmentCheck {
    outline: SegmentOutline,
    survey: SegmentSurvey,
    /// Whether it ends with the marker of a closed log.
    closed: bool,
    corruptions: Vec<CorruptRange>,
}

enum ScanEvent<'a> {
    Opening(Option<u64>, Option<SegmentHeader>),
    Frame(u32, WalFrameHeader, &'a [u8]),
    Corrupt(Range<u64>, AffectedVnodes),
}

/// Checks that a frame's payload is valid for its kind, including all LZ4 blocks.
pub(super) fn check(kind: FrameKind, payload: &[u8]) -> Result<(), WireError> {
    let malformed =
        |is_valid: bool, what| if is_valid { Ok(()) } else { Err(WireError::Malformed(what)) };
    match kind {
        FrameKind::Mark => {
            let number = read_durable_mark(payload).or_else(|| read_length_mark(payload));
            let number = number.or_else(|| read_txn_mark(payload));
            let is_of_entry = matches!(payload, [SEAL | RECEIPTS, ..]);
            malformed(number.is_some() || is_end_mark(payload) || is_of_entry, "marker")
        }
        FrameKind::Gone => malformed(payload.len() <= KEY_SIZE_MAX, "length of a key"),
        FrameKind::GcWatermark => malformed(Watermark::decode(payload).is_ok(), "GC watermark"),
        FrameKind::State | FrameKind::Join if StatePart::is_one(payload) => {
            let is_end = StatePart::decode(payload, HashSeed(0))?.is_end();
            malformed(is_end == (kind == FrameKind::State), "frame of a part")
        }
        FrameKind::State | FrameKind::Join => {
            let (_, record) = record::decode(payload)?;
            let is_part = !record.is_state();
            malformed(kind == FrameKind::Join || !is_part, "State frame with a partial record")?;
            malformed(record.verify(), "LZ4 block")
        }
    }
}

// ---- live frames ----

/// Bytes of a key's frames that a replay would need, by segment.
type LiveBytesBySegment = SmallVec<(u32, u32), 2>;

/// Tracks which frames of a lane are still needed, per key.
#[derive(Default)]
struct LiveFrames {
    vnodes: HashMap<VnodeId, HashMap<Digest, LiveBytesBySegment>>,
    /// The parts of states that are not complete yet.
    parts: HashMap<Digest, LiveBytesBySegment>,
}

impl LiveFrames {
    fn record(&mut self, segment: u32, header: WalFrameHeader, payload: &[u8]) {
        let keys = self.vnodes.entry(header.vnode).or_default();
        // Keys are identified by a 128-bit hash; collisions are negligible.
        let digest = |key: &[u8]| HashSeed(0).digest(key);
        let size = header.frame_size() as u32;
        match header.kind {
            FrameKind::Mark | FrameKind::GcWatermark => {}
            FrameKind::Gone if payload.is_empty() => keys.clear(),
            FrameKind::Gone => drop(keys.remove(&digest(payload))),
            FrameKind::State | FrameKind::Join => {
                let Ok(key) = record::decode_key(payload) else { return };
                let needed = keys.entry(digest(key)).or_default();
                if header.kind == FrameKind::State {
                    needed.clear();
                }
                if StatePart::is_one(payload) {
                    let parts = self.parts.entry(digest(key)).or_default();
                    if StatePart::is_first(payload) {
                        parts.clear();
                    }
                    parts.push((segment, size));
                    if header.kind == FrameKind::State {
                        *needed = std::mem::take(parts);
                    }
                    return;
                }
                match needed.last_mut() {
                    Some((last, bytes)) if *last == segment => *bytes += size,
                    _ => needed.push((segment, size)),
                }
            }
        }
    }

    fn bytes(&self) -> BTreeMap<u32, u64> {
        let mut sums = BTreeMap::new();
        let all = self.vnodes.values().flat_map(HashMap::values).flatten();
        for (segment, bytes) in all {
            *sums.entry(*segment).or_default() += u64::from(*bytes);
        }
        sums
    }
}

// ---- files ----

fn with_path(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{}: {error}", path.display()))
}

fn names(dir: &Path) -> io::Result<Vec<String>> {
    let entries = fs::read_dir(dir).map_err(|error| with_path(dir, &error))?;
    entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned())).collect()
}

fn list(log: &Path) -> io::Result<Vec<SegmentFile>> {
    let mut segments: Vec<SegmentFile> = Vec::new();
    for name in names(log)? {
        let Some(Ok(lane)) = name.strip_prefix("lane-").map(str::parse) else { continue };
        let dir = log.join(&name);
        let mut numbers: Vec<u32> =
            names(&dir)?.iter().filter_map(|name| segment_number(name)).collect();
        numbers.sort_unstable();
        let youngest = numbers.last().copied();
        for number in numbers {
            let path = dir.join(segment_name(number));
            // It may just have been removed.
            let Ok(len) = fs::metadata(&path).map(|file| file.len()) else { continue };
            let last = Some(number) == youngest;
            segments.push(SegmentFile { lane, number, len, path, last });
        }
    }
    segments.shared_sort_by_key(|segment| (segment.lane, segment.number));
    Ok(segments)
}

fn layout_from_headers(segments: &[SegmentFile]) -> Option<LogLayout> {
    segments.iter().find_map(|segment| {
        let mut head = [0; SEGMENT_HEADER_SIZE];
        let read = read_at(&File::open(&segment.path).ok()?, 0, &mut head).ok()?;
        let SegmentHeader { vnodes, lanes, cluster, .. } =
            SegmentHeader::decode(&head[..read]).ok()?;
        (lanes > 0).then_some(LogLayout { vnodes, lanes, cluster })
    })
}

fn read_at(file: &File, offset: u64, buffer: &mut [u8]) -> io::Result<usize> {
    let mut read = 0;
    while read < buffer.len() {
        match file.read_at(&mut buffer[read..], offset + read as u64) {
            Ok(0) => break,
            Ok(count) => read += count,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return Err(error),
        }
    }
    Ok(read)
}
