//! Rewriting a lane, or its oldest [era](super::eras): what is alive there is written again, and what is
//! dead is not even read.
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
//! Redis rewrites its file like this, always. That pays where little is alive; else only the keys of the oldest era
//! are taken. A walk needs less room on the disk than either, but looks up each dead frame. `pace` tells which is chosen.
//!
//! Invariants: a segment is removed only when, since `last` was sealed, each key of the lane's vnodes
//! was gone, or said in a later frame, or appended as a State; when all of that is synced, and no
//! sync has failed meanwhile. A vnode's lock is held for about 256 keys (a 256th of its keys, if that is
//! more), or for one large collection; long ones are written beside it.

use std::collections::VecDeque;
use std::ops::Range;

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::storage::log::frame::{self, HEADER_SIZE, Kind};
use crate::storage::log::{Log, LogError, SegmentView};
use crate::storage::store::Store;
use crate::storage::store::block::{Block, TAGS};
use crate::storage::store::table::prefetch_start;
use crate::storage::store::vnode_read::{fits_frame, record_of};
use crate::storage::store::vnode_write::VnodeWrite;

use super::eras::Oldest;
use super::large::is_long;
use super::walk::Unwritten;

/// How many keys, more or less, are appended under one lock.
const KEYS_AT_ONCE: usize = 256;

/// Of an era the keys in so many buckets are appended under one lock.
const BUCKETS_AT_ONCE: usize = 256;

/// Strings up to this size are encoded before the lane's lock is taken.
const SHORT_SIZE_MAX: usize = 4 << 10;

/// Bytes that are set aside for the frame of such a one.
const FRAME_SIZE_USUAL: usize = 128;

/// How far a vnode is.
#[derive(Clone, Copy, Default)]
struct Cursor {
    /// The next tag; of an era, the next bucket.
    at: usize,
    /// The table's layout in which buckets are counted.
    layout: u64,
}

/// The rewriting of one lane.
pub(super) struct Rewrite {
    pub(in crate::storage) lane: usize,
    /// `None`: all of the lane.
    pub(super) only: Option<Oldest>,
    /// Bytes that were appended.
    pub(super) moved: u64,
    /// Bytes that are given back.
    pub(super) size: u64,
    /// What was sealed at the beginning, and is not removed yet.
    sealed: VecDeque<SegmentView>,
    /// Its last segment.
    last: u32,
    /// The lane's vnodes that are not done.
    vnodes: Vec<VnodeId>,
    /// How far the last of them is.
    cursor: Cursor,
    unwritten: Unwritten,
    /// How many syncs had failed at the beginning.
    failed_syncs: u64,
    is_synced: bool,
    /// The next long one is appended under the lock.
    insists: bool,
}

/// What a step came to.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Stride {
    /// So many bytes were appended.
    Appended(usize),
    /// Nothing of this segment is alive any more.
    Remove(SegmentView),
    /// All is done.
    Over,
    /// It cannot be done: there is a memory budget or was one, or a sync has failed.
    Failed,
    /// It can never be done: a collection does not fit one frame.
    TooLong,
}

/// What became of some keys.
enum Appended {
    /// They are done, and so is all before the cursor; without one, the vnode.
    All(usize, Option<Cursor>),
    /// One large collection is; the others are not.
    Large(usize),
    /// None is: this one takes too long.
    Long(Vec<u8>),
    /// One is cold, or does not tell its era.
    Untold,
    /// One does not fit one frame.
    TooLong,
}

impl Rewrite {
    /// Of a lane; `None` if nothing of it is sealed.
    pub(in crate::storage) fn new(log: &Log, lane: usize) -> Option<Rewrite> {
        let sealed = log.segments(lane);
        let last = sealed.last()?.number;
        Some(Rewrite::up_to(log, lane, sealed, last))
    }

    /// Of a lane's oldest era.
    pub(super) fn of_oldest(log: &Log, lane: usize, oldest: Oldest) -> Rewrite {
        let sealed = oldest.segments(log, lane);
        Rewrite { only: Some(oldest), ..Rewrite::up_to(log, lane, sealed, oldest.last) }
    }

    fn up_to(log: &Log, lane: usize, sealed: Vec<SegmentView>, last: u32) -> Rewrite {
        Rewrite {
            lane,
            only: None,
            moved: 0,
            size: sealed.iter().map(|segment| segment.len).sum(),
            sealed: sealed.into(),
            last,
            vnodes: log.vnodes_of(lane).collect(),
            cursor: Cursor::default(),
            unwritten: Unwritten::default(),
            failed_syncs: log.health().failed_syncs,
            is_synced: false,
            insists: false,
        }
    }

    /// Does a bounded piece of work.
    ///
    /// # Errors
    /// The disk refuses something. The same is to be tried again later.
    pub(in crate::storage) fn step(
        &mut self,
        store: &Store,
        log: &Log,
    ) -> Result<Stride, LogError> {
        if self.unwritten.is_much() {
            self.unwritten.write_out(log)?;
        }
        if let Some(&vnode) = self.vnodes.last() {
            return Ok(self.append_some(vnode, store, log));
        }
        if !self.is_synced {
            store.move_floors(log, self.lane, self.last);
            log.sync()?;
            self.is_synced = true;
            if log.health().failed_syncs != self.failed_syncs {
                return Ok(Stride::Failed);
            }
        }
        Ok(self.sealed.front().map_or(Stride::Over, |segment| Stride::Remove(*segment)))
    }

    /// Whether there is more to append before anything is removed.
    pub(super) fn appends(&self) -> bool {
        !self.vnodes.is_empty()
    }

    /// Notes that the segment that was named to be removed is.
    pub(super) fn removed(&mut self) {
        self.sealed.pop_front();
    }

    fn append_some(&mut self, vnode: VnodeId, store: &Store, log: &Log) -> Stride {
        let Rewrite { cursor, last, insists, .. } = *self;
        let appended = match self.only {
            Some(oldest) => {
                store.write(vnode, UnixMs(0), |keys| keys.append_oldest(oldest, cursor, insists))
            }
            None => {
                let tags = cursor.at..cursor.at + store.tags_at_once(vnode, KEYS_AT_ONCE);
                store.write(vnode, UnixMs(0), |keys| keys.append_tags(tags, last, insists))
            }
        };
        let bytes = match appended {
            Appended::All(bytes, next) => {
                self.cursor = next.unwrap_or_default();
                if next.is_none() {
                    self.vnodes.pop();
                }
                bytes
            }
            Appended::Large(bytes) => {
                self.insists = false;
                bytes
            }
            Appended::Long(key) => {
                let bytes = store.move_beside(vnode, &key);
                self.insists = bytes.is_none();
                bytes.unwrap_or_default()
            }
            Appended::Untold => return Stride::Failed,
            Appended::TooLong => return Stride::TooLong,
        };
        self.moved += bytes as u64;
        self.unwritten.note(log, vnode, bytes);
        Stride::Appended(bytes)
    }
}

/// Whether something of the key may be told by segments up to `last` alone.
fn is_told_before(block: &Block, last: u32) -> bool {
    block.place().is_none_or(|place| place.segment <= last)
}

impl VnodeWrite<'_> {
    /// Appends the keys whose tag is one of these.
    fn append_tags(&mut self, tags: Range<usize>, last: u32, insists: bool) -> Appended {
        let (mut found, mut some) = (Vec::new(), [0; BUCKETS_AT_ONCE]);
        let is_wanted =
            |block: &Block| usize::from(block.tag()).wrapping_sub(tags.start) < tags.len();
        for from in (0..self.table.buckets()).step_by(BUCKETS_AT_ONCE) {
            let count = self.table.sieve(from..from + BUCKETS_AT_ONCE, is_wanted, &mut some);
            found.extend_from_slice(&some[..count]);
        }
        let next = (tags.end < TAGS).then_some(Cursor { at: tags.end, layout: 0 });
        self.append_again(&found, last, insists, next)
    }

    /// Appends the next keys of the oldest era. Where the table was laid out anew it begins again, and passes by
    /// what is done.
    fn append_oldest(&mut self, oldest: Oldest, cursor: Cursor, insists: bool) -> Appended {
        if !self.store.is_dated() {
            return Appended::Untold;
        }
        let (layout, buckets) = (self.vnode.layouts, self.table.buckets());
        let from = if cursor.layout == layout { cursor.at } else { 0 };
        let (at, mut found) = (from + BUCKETS_AT_ONCE, [0; BUCKETS_AT_ONCE]);
        let may_be_old = |block: &Block| block.is_dated(oldest.era) | block.is_located();
        let count = self.table.sieve(from..at, may_be_old, &mut found);
        let next = (at < buckets).then_some(Cursor { at, layout });
        self.append_again(&found[..count], oldest.last, insists, next)
    }

    /// Appends a State of the key in each of these buckets, unless it is said after segment `last`
    /// already. Unless somebody `insists`, a long one is named instead.
    fn append_again(
        &mut self,
        found: &[usize],
        last: u32,
        insists: bool,
        next: Option<Cursor>,
    ) -> Appended {
        found.iter().for_each(|&at| {
            self.table.block_at(at).into_iter().for_each(|block| prefetch_start(block))
        });
        let (mut large, mut small) = (None, SmallVec::<[usize; 2 * KEYS_AT_ONCE]>::new());
        for &at in found {
            match self.table.block_at(at).filter(|block| is_told_before(block, last)) {
                None => {}
                Some(block) if block.is_cold() => return Appended::Untold,
                Some(block) if !fits_frame(block) => return Appended::TooLong,
                Some(block) if !insists && is_long(block) => {
                    return Appended::Long(block.key().to_vec());
                }
                Some(block) if block.large_ref().is_some() => large = Some(at),
                Some(_) => small.push(at),
            }
        }
        // One of them takes long enough.
        if let Some(at) = large {
            return Appended::Large(self.append_state(at));
        }
        Appended::All(self.append_states(&small), next)
    }

    /// Appends a State of the key in each of these buckets: their bytes. Short strings that keep no place go to the lane
    /// together, or clients' writes would have to take turns with each.
    fn append_states(&mut self, found: &[usize]) -> usize {
        let (vnode, era) = (self.journal.vnode, self.era());
        let mut frames = BytesMut::with_capacity(FRAME_SIZE_USUAL * found.len());
        let (mut ends, mut bytes) = (SmallVec::<[usize; KEYS_AT_ONCE]>::new(), 0);
        for &at in found {
            let block = self.table.block_at(at).expect("its bucket is full");
            if block.is_located() || block.size() > SHORT_SIZE_MAX {
                bytes += HEADER_SIZE + self.append_state(at);
                continue;
            }
            frame::append(&mut frames, Kind::State, vnode, |out| _ = record_of(block, out));
            ends.push(frames.len());
            block.date(era);
        }
        if let Some(log) = self.journal.log().filter(|_| !ends.is_empty()) {
            log.append_frames(vnode, &frames, &ends);
        }
        bytes + frames.len()
    }
}
