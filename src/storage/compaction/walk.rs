//! Walking a segment: what of it is still alive is moved forward.
//!
//! ```text
//!  segment  │ frame │ frame │ frame │ frame │ …
//!           └────── 128 KiB, checked ───────┘
//!                  sorted by vnode, looked up under its lock:
//!                  dead: nothing       live: a State from memory, appended to the active segment
//! ```
//!
//! Looking up is most of the work, for the keys lie far apart in memory: so what is looked up next is
//! fetched ahead, and what was checked is still in the caches then. Of neighbouring frames of one key, which a
//! busy collection has many of, the last speaks for all: if it is dead, they are, and a State moves them together.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use smallvec::SmallVec;

use crate::base::fetch::prefetch;
use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::storage::load::replay::KeyFrame;
use crate::storage::log::frame::{HEADER_SIZE, Header, Kind};
use crate::storage::log::place::Place;
use crate::storage::log::scan::{Piece, Scan};
use crate::storage::log::{Commit, Log, LogError, SegmentView};
use crate::storage::store::Store;
use crate::storage::store::vnode_write::VnodeWrite;
use crate::value::record;

use super::key_files::{Reader, scan};
use super::large::is_long;

/// Frames that are looked at while a vnode's lock is held.
const LOCKED_FRAMES_MAX: usize = 64;

/// Their bytes.
const LOCKED_BYTES_MAX: usize = 256 << 10;

/// How long a vnode's lock is held, one frame excepted.
const LOCKED_TIME_MAX: Duration = Duration::from_micros(500);

/// Bytes of frames that are sorted by vnode at once: so few that they stay in the processor's caches
/// between being checked and being looked at.
const BATCH_BYTES: usize = 128 << 10;

/// Moved bytes that may wait in memory to be written.
const UNWRITTEN_MAX: usize = 256 << 10;

/// What was appended and may not be written yet.
#[derive(Default)]
pub(super) struct Unwritten {
    commit: Commit,
    bytes: usize,
}

impl Unwritten {
    /// Notes that so many bytes were appended for a vnode.
    pub(super) fn note(&mut self, log: &Log, vnode: VnodeId, bytes: usize) {
        if bytes > 0 {
            log.note(vnode, &mut self.commit);
        }
        self.bytes += bytes;
    }

    /// Whether it is to be written before more is appended.
    pub(super) fn is_much(&self) -> bool {
        self.bytes > UNWRITTEN_MAX
    }

    /// Writes it.
    ///
    /// # Errors
    /// The disk refuses. It is still to be written.
    pub(in crate::storage) fn write_out(&mut self, log: &Log) -> Result<(), LogError> {
        log.write_out(&self.commit)?;
        self.commit.clear();
        self.bytes = 0;
        Ok(())
    }
}

/// A frame that speaks of a key. Its bytes are where the scan has them.
#[derive(Clone, Copy)]
struct Found {
    kind: Kind,
    hash: u64,
    offset: u32,
    len: usize,
}

/// Frames that have been read but not looked at.
#[derive(Default)]
struct Batch {
    frames: Vec<Found>,
    /// By vnode and then by place: the vnode, and in the lower half the frame's index.
    order: Vec<u32>,
    next: usize,
    /// Up to there in that order, what the store holds of their keys was fetched.
    fetched: usize,
}

const _: () = assert!(BATCH_BYTES / HEADER_SIZE < 1 << 16, "an index fits half of what is sorted");

impl Batch {
    fn clear(&mut self) {
        self.frames.clear();
        self.order.clear();
        (self.next, self.fetched) = (0, 0);
    }

    fn push(&mut self, vnode: VnodeId, found: Found) {
        self.order.push(u32::from(vnode.0) << 16 | self.frames.len() as u32);
        self.frames.push(found);
    }

    /// The last frame, if it is of this vnode and of a key with this hash.
    fn last(&mut self, vnode: VnodeId, hash: u64) -> Option<&mut Found> {
        let is_of = self.order.last().is_some_and(|last| last >> 16 == u32::from(vnode.0));
        self.frames.last_mut().filter(|last| is_of && last.hash == hash)
    }

    fn is_done(&self) -> bool {
        self.next == self.order.len()
    }

    /// Fetches what the store holds of the next `count` frames' keys, and of more with them: a vnode has only a
    /// few here. Most are dead, and what tells so lies far apart in memory.
    fn approach(&mut self, store: &Store, count: usize) {
        if self.fetched < self.next + count {
            let key = |one: &u32| {
                (VnodeId((one >> 16) as u16), self.frames[(one & 0xFFFF) as usize].hash)
            };
            let keys: SmallVec<[_; LOCKED_FRAMES_MAX]> =
                self.order[self.fetched..].iter().take(LOCKED_FRAMES_MAX).map(key).collect();
            store.approach(&keys, false);
            self.fetched += keys.len();
        }
    }

    /// The next frames of one vnode, as many as may be looked at under its lock.
    fn run(&self) -> (VnodeId, SmallVec<[Found; LOCKED_FRAMES_MAX]>) {
        let rest = &self.order[self.next..];
        let (vnode, mut bytes) = (rest[0] >> 16, 0);
        let mut run = SmallVec::new();
        for one in rest.iter().take(LOCKED_FRAMES_MAX).take_while(|one| **one >> 16 == vnode) {
            let found = self.frames[(one & 0xFFFF) as usize];
            bytes += found.len;
            if bytes > LOCKED_BYTES_MAX && !run.is_empty() {
                break;
            }
            run.push(found);
        }
        (VnodeId(vnode as u16), run)
    }
}

/// The compaction of one segment.
pub(in crate::storage) struct Walk {
    pub(in crate::storage) lane: usize,
    pub(super) segment: SegmentView,
    /// Damage in it is known, and harmless.
    is_lossy: bool,
    scan: Scan<Reader>,
    /// By vnode: what stands in segments before this place was cleared.
    cleared: Vec<Place>,
    batch: Batch,
    unwritten: Unwritten,
    /// The next long one is moved under the lock.
    insists: bool,
    /// Bytes that were moved.
    pub(super) alive: u64,
    /// How many syncs had failed before the first frame was moved.
    pub(super) failed_syncs: u64,
}

/// Why a walk does not go on.
pub(in crate::storage) enum Trouble {
    Disk(io::Error),
    Damaged(u64),
    /// What is held of the key of the frame there does not fit one frame.
    TooLong(u64),
}

impl From<io::Error> for Trouble {
    fn from(error: io::Error) -> Trouble {
        Trouble::Disk(error)
    }
}

impl Walk {
    pub(in crate::storage) fn new(
        log: &Arc<Log>,
        store: &Store,
        lane: usize,
        segment: SegmentView,
    ) -> Walk {
        let SegmentView { number, len } = segment;
        Walk {
            lane,
            segment,
            is_lossy: log.has_lost(lane, number),
            scan: scan(log, lane, number, len),
            cleared: store.cleared(),
            batch: Batch::default(),
            unwritten: Unwritten::default(),
            insists: false,
            alive: 0,
            failed_syncs: log.health().failed_syncs,
        }
    }

    /// Reads the next frames. `false`: there are none.
    fn fill(&mut self, store: &Store) -> Result<bool, Trouble> {
        let Walk { batch, scan, cleared, segment, is_lossy, .. } = self;
        batch.clear();
        let wanted = |header: &Header| {
            let speaks = matches!(header.kind, Kind::State | Kind::Join);
            speaks && cleared[header.vnode.index()].segment <= segment.number
        };
        let mut bytes = 0;
        while bytes < BATCH_BYTES || batch.frames.is_empty() {
            // What was found has to stay where it is.
            let piece = match batch.frames.is_empty() {
                true => scan.next(wanted)?,
                false => match scan.next_loaded(wanted) {
                    Some(piece) => piece,
                    None => break,
                },
            };
            match piece {
                Piece::Frame { offset, header, payload } => {
                    bytes += header.frame_size();
                    if let Ok(key) = record::decode_key(payload) {
                        let (kind, hash) = (header.kind, store.seed().key(key));
                        let found = Found { kind, hash, offset, len: header.len };
                        let key_of = |found: &Found| {
                            record::decode_key(scan.payload(found.offset, found.len)).ok()
                        };
                        match batch.last(header.vnode, hash) {
                            Some(last) if key_of(last) == key_of(&found) => *last = found,
                            _ => batch.push(header.vnode, found),
                        }
                    }
                }
                Piece::Damaged { .. } if *is_lossy => {}
                Piece::Damaged { range, .. } => return Err(Trouble::Damaged(range.start)),
                Piece::End => break,
            }
        }
        // The file may have become shorter than it was.
        let has_ended = batch.frames.is_empty() && scan.position() < segment.len;
        if has_ended && !*is_lossy {
            return Err(Trouble::Damaged(scan.position()));
        }
        batch.order.sort_unstable();
        Ok(!batch.is_done())
    }

    /// Looks at some frames of one vnode under its lock: moved bytes.
    fn look_at_some(&mut self, store: &Store, log: &Log) -> Result<usize, Trouble> {
        let Walk { batch, scan, segment, insists, .. } = self;
        let (vnode, run) = batch.run();
        let (mut looked, mut moved, mut too_long, mut long) = (0, 0, None, None);
        batch.approach(store, run.len());
        run.iter().for_each(|found| prefetch(scan.payload(found.offset, found.len).as_ptr()));
        let look = |keys: &mut VnodeWrite<'_>| {
            let began = Instant::now();
            for found in &run {
                let Found { kind, hash, offset, len } = *found;
                let place = Place { segment: segment.number, offset };
                let payload = scan.payload(offset, len);
                let frame = KeyFrame::of(kind, place, payload, |_| hash);
                if let Some(frame) = frame.filter(|frame| keys.is_live(frame)) {
                    if !*insists && keys.find(hash, frame.key).is_some_and(is_long) {
                        long = Some(frame.key.to_vec());
                        break;
                    }
                    looked += 1;
                    if !keys.move_forward(&frame) {
                        too_long = Some(u64::from(offset));
                        break;
                    }
                    moved += HEADER_SIZE + len;
                    // Nothing else takes long.
                    if began.elapsed() > LOCKED_TIME_MAX {
                        break;
                    }
                } else {
                    looked += 1;
                }
            }
        };
        store.write(vnode, now(), look);
        batch.next += looked;
        if let Some(key) = long {
            // What was moved is dead when it is looked at again.
            let bytes = store.move_beside(vnode, &key);
            self.insists = bytes.is_none();
            moved += bytes.unwrap_or_default();
        } else if looked > 0 {
            self.insists = false;
        }
        self.unwritten.note(log, vnode, moved);
        self.alive += moved as u64;
        too_long.map_or(Ok(moved), |offset| Err(Trouble::TooLong(offset)))
    }

    /// Everything before has been read.
    pub(in crate::storage) fn position(&self) -> u64 {
        self.scan.position()
    }

    /// Goes on for a bounded piece: moved bytes. `None`: all frames have been looked at.
    pub(in crate::storage) fn step(
        &mut self,
        store: &Store,
        log: &Log,
    ) -> Result<Option<usize>, Trouble> {
        if self.must_write() {
            self.unwritten.write_out(log).map_err(io::Error::other)?;
        }
        if self.batch.is_done() && !self.fill(store)? {
            return Ok(None);
        }
        self.look_at_some(store, log).map(Some)
    }

    /// Whether what was moved is to be written before more is.
    fn must_write(&self) -> bool {
        self.unwritten.is_much() || (self.batch.is_done() && self.unwritten.bytes > 0)
    }
}

fn now() -> UnixMs {
    let since = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    UnixMs(since.as_millis() as u64)
}
