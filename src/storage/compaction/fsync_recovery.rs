//! Recovery from a failed fsync: appends again whatever it may have lost.
//!
//! After a failed fsync(2) it is unknown which written bytes will survive a power loss, and
//! retrying the call proves nothing (Rebello et al., "Can applications recover from fsync
//! failures?", 2020). The bytes can still be read, though, and memory still has the state they
//! describe:
//!
//! ```text
//! frames that may be lost ── State, Join, still live ──► a State of what memory holds now
//!                         ── Gone, still deleted ──────► a Gone
//!                         ── Gone of all keys ─────────► the same, and a State of every key
//!              unreadable ── every hot key ────────────► a State, unless known to be safe
//! ```
//!
//! Invariant: once everything appended here is durable, nothing depends on the frames that may be
//! lost.

use std::ops::Range;

use bytes::BytesMut;

use crate::load::replay::KeyFrame;
use crate::log::Log;
use crate::log::frame::{FrameKind, HEADER_SIZE, WalFrameHeader};
use crate::log::position::LogPosition;
use crate::log::segment::SEGMENT_HEADER_SIZE;
use crate::log::syncer::LostRange;
use crate::store::Store;
use crate::store::block::{Block, TAGS};
use crate::store::cold_read::ReadMode;
use crate::store::overflow::hashes_of_tags;
use crate::store::overflow::recall::recall_if;
use crate::store::state_parts::StateOrigin;
use crate::store::vnode_read::{fits_frame, record_of};
use crate::store::vnode_write::VnodeWrite;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_value::record::{self, Record};

/// Bytes per read.
const READ_SIZE: usize = 1 << 20;

/// Approximate number of keys reappended per lock acquisition.
const KEYS_PER_LOCK: usize = 64;

/// Limit on unwritten bytes before more is appended.
const PENDING_MAX: u64 = 4 << 20;

/// How often to try loading all cold keys of a vnode that has to be reappended entirely.
const ATTEMPTS_MAX: usize = 8;

impl Store {
    /// Reappends what a lane may have lost. Blocks on disk I/O, but does not wait for durability.
    /// Returns `false` if the value of some cold key may be lost.
    pub fn reappend(&self, lost: LostRange) -> bool {
        let Some(log) = self.log() else { return true };
        let sealed = log.segments(lost.lane);
        // Frames that were never written cannot be read back.
        let last = LogPosition { offset: lost.upto.offset.saturating_sub(1), ..lost.upto };
        let written = log.is_written(VnodeId(lost.lane as u16), last);
        let mut complete = written || self.reappend_from_memory(log, lost);
        for number in lost.from.segment..=lost.upto.segment {
            if sealed.iter().any(|segment| segment.number == number) {
                continue;
            }
            let start = if number == lost.from.segment { lost.from.offset as usize } else { 0 };
            let Some(len) = log.segment_len(lost.lane, number) else { continue };
            let end = if number == lost.upto.segment { lost.upto.offset } else { len as u32 };
            let mut walk = FrameReader::new(log, lost.lane, number, start.max(SEGMENT_HEADER_SIZE));
            while let Some((header, position, payload)) = walk.next_frame(end) {
                complete &= self.reappend_frame(header, position, payload);
            }
            complete &= walk.position() >= end as usize || self.reappend_from_memory(log, lost);
        }
        complete
    }

    fn reappend_frame(
        &self,
        header: WalFrameHeader,
        position: LogPosition,
        payload: &[u8],
    ) -> bool {
        if header.vnode.index() >= self.vnodes.len() {
            return true;
        }
        if header.kind == FrameKind::Gone && payload.is_empty() {
            return self.reappend_cleared(header.vnode);
        }
        self.write(header.vnode, UnixMs(0), |keys| {
            match KeyFrame::of(header.kind, position, payload, |key| self.seed().hash_key(key)) {
                Some(frame) if keys.is_live(&frame) => return keys.relocate(&frame),
                Some(_) if header.kind == FrameKind::State => keys.reappend_tombstone(payload),
                None if header.kind == FrameKind::Gone => keys.reappend_gone(payload),
                _ => {}
            }
            true
        })
    }

    /// Reappends a clear of the whole vnode. The keys written since then must follow it again.
    fn reappend_cleared(&self, vnode: VnodeId) -> bool {
        for _ in 0..ATTEMPTS_MAX {
            let cold = self.read(vnode, UnixMs(0), |keys| keys.records(|_| true, |_, _| {}));
            for cold in cold {
                // A key that fails to load stays cold, which is detected below.
                let _ = self.load(vnode, &cold.key, UnixMs(0), ReadMode::Blocking);
            }
            if self.write(vnode, UnixMs(0), |keys| keys.reappend_all()) {
                return true;
            }
        }
        false
    }

    /// Appends a State frame for every hot key of a lane whose newest frames may be lost. Unwritten
    /// frames are a second copy in memory, so this waits for most of them to be written before it
    /// continues.
    fn reappend_from_memory(&self, log: &Log, lost: LostRange) -> bool {
        let mut complete = true;
        for vnode in log.vnodes_of(lost.lane) {
            let step = self.tags_per_batch(vnode, KEYS_PER_LOCK);
            for first in (0..TAGS).step_by(step) {
                let tags = first..first + step;
                complete &= self.write(vnode, UnixMs(0), |keys| {
                    keys.reappend_if(tags, |block| may_be_lost(block, lost))
                });
                self.spill_if_needed(UnixMs(0));
                if !log.drain(lost.lane, PENDING_MAX) {
                    return false;
                }
            }
        }
        complete
    }
}

fn may_be_lost(block: &Block, lost: LostRange) -> bool {
    let known = block.position().filter(|_| block.has_no_deltas());
    known.is_none_or(|position| (lost.from..lost.upto).contains(&position))
}

impl Store {
    /// How many hash tags cover about `keys` keys of a vnode. Unlike bucket indexes, tags stay
    /// valid if the table is resized between two lock acquisitions.
    pub(super) fn tags_per_batch(&self, vnode: VnodeId, keys: usize) -> usize {
        let held = self.read(vnode, UnixMs(0), |keys| keys.key_count());
        (TAGS * keys).div_ceil(held.max(1)).clamp(1, TAGS)
    }
}

impl VnodeWrite<'_> {
    fn reappend_gone(&mut self, key: &[u8]) {
        if self.find(self.seed().hash_key(key), key).is_none() {
            self.journal.append_bytes(FrameKind::Gone, key);
        }
    }

    /// An only replica cannot log a Gone frame for the empty key: see [`VnodeWrite::apply`].
    fn reappend_tombstone(&mut self, payload: &[u8]) {
        if let Ok((key, Record::FullState(entry))) = record::decode(payload)
            && entry.is_tombstone()
            && self.find(self.seed().hash_key(key), key).is_none()
        {
            self.journal.append_bytes(FrameKind::State, payload);
        }
    }

    /// Appends a clear of all keys, then the current keys. Returns `false`, having appended
    /// nothing, if any key is cold.
    fn reappend_all(&mut self) -> bool {
        if self.vnode.has_cold() {
            return false;
        }
        self.journal.append_bytes(FrameKind::Gone, b"");
        self.reappend_if(0..TAGS, |_| true)
    }

    /// Appends a State frame for every hot key of `tags` that is `wanted`. Returns `false` if such a
    /// key is cold or too large for one frame.
    fn reappend_if(&mut self, tags: Range<usize>, wanted: impl Fn(&Block) -> bool) -> bool {
        let wanted = |block: &Block| tags.contains(&usize::from(block.tag())) && wanted(block);
        recall_if(self, hashes_of_tags(tags.clone()), &wanted);
        let mut complete = true;
        for at in self.table.buckets_of_tags(tags.clone()) {
            let Some(block) = self.table.block_at(at).filter(|block| wanted(block)) else {
                continue;
            };
            if block.is_cold() || !fits_frame(block) {
                complete = false;
                continue;
            }
            self.append_state(at);
        }
        complete
    }

    /// Appends a State frame for the hot key in an occupied bucket, and returns the record's size.
    pub(super) fn append_state(&mut self, at: usize) -> usize {
        let generation = self.generation();
        let block = self.table.block_at(at).expect("the bucket is occupied");
        if let Some(entry) = block.large_ref().filter(|entry| entry.needs_parts()) {
            let (size, hash) = (entry.size(), self.store.seed().hash_key(block.key()));
            block.record_delta_frame(self.journal.append_in_parts(
                block.key(),
                entry,
                StateOrigin::Copy,
            ));
            self.vnode.cancel_capture(hash);
            return size;
        }
        let mut bytes = 0;
        let position = self.journal.append_copy(FrameKind::State, |out| {
            let before = out.len();
            record_of(block, out);
            bytes = out.len() - before;
        });
        block.record_state_frame(position);
        block.set_generation(generation);
        bytes
    }
}

/// Reads the frames of a segment in chunks, up to the first invalid one.
pub(crate) struct FrameReader<'a> {
    log: &'a Log,
    lane: usize,
    number: u32,
    /// Buffered bytes, of which the first `consumed` have been consumed.
    bytes: BytesMut,
    /// Segment offset at which `bytes` starts.
    offset: usize,
    consumed: usize,
}

impl<'a> FrameReader<'a> {
    pub(crate) fn new(log: &'a Log, lane: usize, number: u32, offset: usize) -> FrameReader<'a> {
        FrameReader { log, lane, number, bytes: BytesMut::new(), offset, consumed: 0 }
    }

    /// Offset of the next frame.
    fn position(&self) -> usize {
        self.offset + self.consumed
    }

    /// The next frame that starts before `end`; `None` after the last one, or at the first
    /// unreadable one.
    pub(crate) fn next_frame(&mut self, end: u32) -> Option<(WalFrameHeader, LogPosition, &[u8])> {
        if self.position() >= end as usize {
            return None;
        }
        self.fill(HEADER_SIZE);
        let header = WalFrameHeader::read(&self.bytes[self.consumed..])?;
        self.fill(header.frame_size());
        let position = LogPosition { segment: self.number, offset: self.position() as u32 };
        let start = self.consumed;
        header.payload(&self.bytes[start..])?;
        self.consumed += header.frame_size();
        let payload = start + HEADER_SIZE..self.consumed;
        Some((header, position, &self.bytes[payload]))
    }

    /// Reads until `wanted` bytes are buffered or the segment ends.
    fn fill(&mut self, wanted: usize) {
        if self.bytes.len() - self.consumed >= wanted {
            return;
        }
        let _ = self.bytes.split_to(self.consumed);
        self.offset += self.consumed;
        self.consumed = 0;
        let had = self.bytes.len();
        self.bytes.resize(wanted.max(READ_SIZE), 0);
        let from = (self.offset + had) as u64;
        let read = self.log.read_range(self.lane, self.number, from, &mut self.bytes[had..]);
        self.bytes.truncate(had + read.unwrap_or(0));
    }
}
