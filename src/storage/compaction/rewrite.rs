//! Compaction by rewrite: appends the live keys of a lane, or of its oldest
//! [generation](super::generations), from memory, without reading any dead frame.
//!
//! ```text
//!  lane  ┌────────┬────────┬┄┄┄┄┬────────┬────────┐
//!        │ oldest │        │    │  last  │ active │ ◄── writes
//!        └────────┴────────┴┄┄┄┄┴────────┴────────┘
//!                 nothing is read             ▲
//!        every key of the lane's vnodes: State, from memory
//!                                    then: sync, remove up to `last`, oldest first
//! ```
//!
//! Redis's AOF rewrite always works this way. It pays off when little is live; otherwise only the
//! keys of the oldest generation are rewritten. A scan needs less disk space than either, but looks
//! up every dead frame. `compaction_policy` chooses between them.
//!
//! Invariants: a segment is removed only after every key of the lane's vnodes has, since `last` was
//! sealed, been deleted, superseded by a later frame or appended as a State frame; after all of
//! that is synced; and if no fsync has failed meanwhile. A vnode's lock is held for about 256 keys
//! (or 1/256 of its keys, if that is more), or for one large collection. Very large collections are
//! written off-lock.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::log::frame::{self, FrameKind, HEADER_SIZE};
use crate::log::{Log, LogError, SegmentInfo};
use crate::store::Store;
use crate::store::block::{Block, TAGS};
use crate::store::table::{TableCursor, prefetch_start};
use crate::store::vnode_read::{fits_frame, record_of};
use crate::store::vnode_write::VnodeWrite;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;

use super::generations::OldestGeneration;
use super::large_values::needs_off_lock_move;
use super::segment_scan::UnwrittenBytes;

/// Approximate number of keys appended per lock acquisition.
const KEYS_PER_LOCK: usize = 256;

/// Buckets visited per lock acquisition when rewriting a generation or a split table.
const BUCKETS_PER_LOCK: usize = 256;

/// Strings up to this size are encoded before the lane's lock is taken.
const SHORT_SIZE_MAX: usize = 4 << 10;

/// Buffer space reserved for the frame of each such string.
const FRAME_SIZE_ESTIMATE: usize = 128;

/// Progress within a vnode.
#[derive(Clone, Copy, Default)]
struct RewriteCursor {
    /// The next hash tag.
    tag: usize,
    /// For a generation or a split table, the next bucket instead.
    bucket: TableCursor,
}

/// A rewrite in progress in one lane.
pub(super) struct LaneRewrite {
    pub(crate) lane: usize,
    /// The generation to rewrite; `None` for the whole lane.
    pub(super) generation: Option<OldestGeneration>,
    /// Bytes appended so far.
    pub(super) moved: u64,
    /// Total bytes of the segments to remove.
    pub(super) size: u64,
    /// Segments that were sealed at the start and are not yet removed.
    sealed: VecDeque<SegmentInfo>,
    /// The last of those segments.
    last: u32,
    /// The lane's vnodes that are not done yet.
    vnodes: Vec<VnodeId>,
    /// Progress within the last of `vnodes`.
    cursor: RewriteCursor,
    unwritten: UnwrittenBytes,
    /// Number of failed fsyncs when the rewrite started.
    failed_syncs: u64,
    is_synced: bool,
    /// In a group's log, the end of the copies. One commit after it lets all segments go.
    pub(super) copies_end: u64,
    /// Append the next very large collection under the lock, because the off-lock move failed.
    force_locked: bool,
}

/// The result of one rewrite step.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum RewriteStep {
    /// This many bytes were appended.
    Progress(usize),
    /// This segment has no live frames left, and the caller should remove it.
    Remove(SegmentInfo),
    /// The rewrite is complete.
    Done,
    /// The rewrite is aborted: a memory budget is or was set, or an fsync has failed.
    Failed,
    /// The lane cannot be rewritten at all: a value exceeds the maximum frame size.
    TooLarge,
}

/// The result of appending a batch of keys.
enum RewriteBatch {
    /// The batch is done, and so is everything before the cursor; without a cursor, the whole
    /// vnode.
    All(usize, Option<RewriteCursor>),
    /// One large collection was appended; the rest of the batch was not.
    Large(usize),
    /// Nothing was appended: this key must be moved off-lock.
    OffLock(Vec<u8>),
    /// A key is cold or may be in the overflow, or its generation is not tracked.
    Unavailable,
    /// A key exceeds the maximum frame size.
    TooLarge,
}

impl LaneRewrite {
    /// Starts rewriting a whole lane; `None` if it has no sealed segment.
    pub(crate) fn new(log: &Log, lane: usize) -> Option<LaneRewrite> {
        let sealed = log.segments(lane);
        let last = sealed.last()?.number;
        Some(LaneRewrite::up_to(log, lane, sealed, last))
    }

    /// Starts rewriting a lane's oldest generation.
    pub(super) fn of_oldest(log: &Log, lane: usize, oldest: OldestGeneration) -> LaneRewrite {
        let sealed = oldest.segments(log, lane);
        LaneRewrite {
            generation: Some(oldest),
            ..LaneRewrite::up_to(log, lane, sealed, oldest.last)
        }
    }

    fn up_to(log: &Log, lane: usize, sealed: Vec<SegmentInfo>, last: u32) -> LaneRewrite {
        LaneRewrite {
            lane,
            generation: None,
            moved: 0,
            size: sealed.iter().map(|segment| segment.len).sum(),
            sealed: sealed.into(),
            last,
            vnodes: log.vnodes_of(lane).collect(),
            cursor: RewriteCursor::default(),
            unwritten: UnwrittenBytes::default(),
            failed_syncs: log.health().failed_syncs,
            is_synced: false,
            copies_end: 0,
            force_locked: false,
        }
    }

    /// Does a bounded amount of work.
    ///
    /// # Errors
    /// A disk operation failed. Retry the step later.
    pub(crate) fn step(&mut self, store: &Store, log: &Log) -> Result<RewriteStep, LogError> {
        if self.unwritten.is_over_limit() {
            self.unwritten.write_out(log)?;
        }
        if let Some(&vnode) = self.vnodes.last() {
            return Ok(self.append_batch(vnode, store, log));
        }
        if !self.is_synced {
            store.relocate_watermarks(log, self.lane, self.last);
            self.copies_end = log.end_position();
            log.sync()?;
            self.is_synced = true;
            if log.health().failed_syncs != self.failed_syncs {
                return Ok(RewriteStep::Failed);
            }
        }
        Ok(self.sealed.front().map_or(RewriteStep::Done, |segment| RewriteStep::Remove(*segment)))
    }

    /// Whether there is more to append before anything is removed.
    pub(super) fn has_more_to_append(&self) -> bool {
        !self.vnodes.is_empty()
    }

    /// Records that the caller has removed the segment that the last step returned.
    pub(super) fn record_removed(&mut self) {
        self.sealed.pop_front();
    }

    fn append_batch(&mut self, vnode: VnodeId, store: &Store, log: &Log) -> RewriteStep {
        let LaneRewrite { cursor, last, force_locked, .. } = *self;
        let appended = match self.generation {
            Some(oldest) => store
                .write(vnode, UnixMs(0), |keys| keys.append_oldest(oldest, cursor, force_locked)),
            None => {
                let tags = cursor.tag..cursor.tag + store.tags_per_batch(vnode, KEYS_PER_LOCK);
                store.write(vnode, UnixMs(0), |keys| match keys.table.is_split() {
                    // One tag may have any number of keys.
                    true => keys.append_next(cursor, |_| true, last, force_locked),
                    false => keys.append_tags(tags, last, force_locked),
                })
            }
        };
        let bytes = match appended {
            RewriteBatch::All(bytes, next) => {
                self.cursor = next.unwrap_or_default();
                if next.is_none() {
                    self.vnodes.pop();
                }
                bytes
            }
            RewriteBatch::Large(bytes) => {
                self.force_locked = false;
                bytes
            }
            RewriteBatch::OffLock(key) => {
                let Ok(bytes) = store.move_off_lock(vnode, &key) else {
                    return RewriteStep::Failed;
                };
                self.force_locked = bytes.is_none();
                bytes.unwrap_or_default()
            }
            RewriteBatch::Unavailable => return RewriteStep::Failed,
            RewriteBatch::TooLarge => return RewriteStep::TooLarge,
        };
        self.moved += bytes as u64;
        self.unwritten.record(log, vnode, bytes);
        RewriteStep::Progress(bytes)
    }
}

/// Whether the key's state may depend on frames in segments up to `last`.
pub(super) fn may_depend_on_segments_through(block: &Block, last: u32) -> bool {
    block.position().is_none_or(|place| place.segment <= last)
}

impl VnodeWrite<'_> {
    /// Appends the keys whose hash tag is in `tags`.
    fn append_tags(&mut self, tags: Range<usize>, last: u32, force_locked: bool) -> RewriteBatch {
        let (mut found, mut some) = (Vec::new(), [0; BUCKETS_PER_LOCK]);
        let is_wanted =
            |block: &Block| usize::from(block.tag()).wrapping_sub(tags.start) < tags.len();
        for from in self.table.buckets_of_tags(tags.clone()).step_by(BUCKETS_PER_LOCK) {
            let count =
                self.table.filter_buckets(from..from + BUCKETS_PER_LOCK, is_wanted, &mut some);
            found.extend_from_slice(&some[..count]);
        }
        let next =
            (tags.end < TAGS).then_some(RewriteCursor { tag: tags.end, ..Default::default() });
        self.append_buckets(&found, last, force_locked, next)
    }

    /// Appends the next keys of the oldest generation. After a table resize it starts over and
    /// skips the keys that are done.
    fn append_oldest(
        &mut self,
        oldest: OldestGeneration,
        cursor: RewriteCursor,
        force_locked: bool,
    ) -> RewriteBatch {
        if !self.store.tracks_generations() {
            return RewriteBatch::Unavailable;
        }
        let may_be_old =
            |block: &Block| block.is_in_generation(oldest.generation) | block.is_located();
        self.append_next(cursor, may_be_old, oldest.last, force_locked)
    }

    /// Appends the wanted keys of the next buckets.
    fn append_next(
        &mut self,
        cursor: RewriteCursor,
        is_wanted: impl Fn(&Block) -> bool,
        last: u32,
        force_locked: bool,
    ) -> RewriteBatch {
        let (buckets, next) = self.table.next_buckets(cursor.bucket, BUCKETS_PER_LOCK);
        let mut found = [0; BUCKETS_PER_LOCK];
        let count = self.table.filter_buckets(buckets, is_wanted, &mut found);
        let next = next.map(|bucket| RewriteCursor { bucket, ..cursor });
        self.append_buckets(&found[..count], last, force_locked, next)
    }

    /// Appends a State frame for the key in each of these buckets, unless its state is already
    /// logged after segment `last`. Unless `force_locked` is set, a very large collection is
    /// returned instead of appended.
    fn append_buckets(
        &mut self,
        found: &[usize],
        last: u32,
        force_locked: bool,
        next: Option<RewriteCursor>,
    ) -> RewriteBatch {
        if self.table.read().overflow().is_some() {
            return RewriteBatch::Unavailable;
        }
        found.iter().for_each(|&at| {
            self.table.block_at(at).into_iter().for_each(|block| prefetch_start(block))
        });
        let (mut large, mut small) = (None, SmallVec::<usize, { 2 * KEYS_PER_LOCK }>::new());
        for &at in found {
            match self
                .table
                .block_at(at)
                .filter(|block| may_depend_on_segments_through(block, last))
            {
                None => {}
                Some(block) if block.is_cold() => return RewriteBatch::Unavailable,
                Some(block) if !fits_frame(block) => return RewriteBatch::TooLarge,
                Some(block) if !force_locked && needs_off_lock_move(block) => {
                    return RewriteBatch::OffLock(block.key().to_vec());
                }
                Some(block) if block.large_ref().is_some() => large = Some(at),
                Some(_) => small.push(at),
            }
        }
        // One large collection is enough for one lock acquisition.
        if let Some(at) = large {
            return RewriteBatch::Large(self.append_state(at));
        }
        RewriteBatch::All(self.append_states(&small), next)
    }

    /// Appends a State frame for the key in each of these buckets, and returns the bytes appended.
    /// Short strings that do not track their log position are appended in one batch, so that client
    /// writes do not contend for the lane's lock with each of them.
    fn append_states(&mut self, found: &[usize]) -> usize {
        let (vnode, generation) = (self.journal.vnode, self.generation());
        let mut frames = BytesMut::with_capacity(FRAME_SIZE_ESTIMATE * found.len());
        let (mut ends, mut bytes) = (SmallVec::<usize, KEYS_PER_LOCK>::new(), 0);
        for &at in found {
            let block = self.table.block_at(at).expect("the bucket is occupied");
            if block.is_located() || block.size() > SHORT_SIZE_MAX {
                bytes += HEADER_SIZE + self.append_state(at);
                continue;
            }
            frame::append(&mut frames, FrameKind::State, vnode, |out| _ = record_of(block, out));
            ends.push(frames.len());
            block.set_generation(generation);
        }
        if let Some(log) = self.journal.log().filter(|_| !ends.is_empty()) {
            log.append_frames(vnode, &frames, &ends);
        }
        bytes + frames.len()
    }
}
