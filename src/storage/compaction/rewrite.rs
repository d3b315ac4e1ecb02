//! Rewriting a lane: where little is alive, all of that is written again, and what is dead is not
//! even read.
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
//! Redis rewrites its file like this, always. Walking the oldest segment moves less where much is
//! alive, for it leaves alone what comes later; but each dead frame is looked up, far apart in
//! memory. `pace` tells which is chosen.
//!
//! Invariants: a segment is removed only when, since `last` was sealed, each key of the lane's vnodes
//! was gone, or said in a later frame, or appended as a State; when all of that is synced, and no
//! sync has failed meanwhile. A vnode's lock is held for about 256 keys (a 256th of its keys, if that is
//! more), or for one large collection; long ones are written beside it.

use std::collections::VecDeque;
use std::ops::Range;

use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::storage::log::{Log, LogError, SegmentView};
use crate::storage::store::Store;
use crate::storage::store::block::{Block, TAGS};
use crate::storage::store::table::prefetch_start;
use crate::storage::store::vnode_read::fits_frame;
use crate::storage::store::vnode_write::VnodeWrite;

use super::large::is_long;
use super::walk::Unwritten;

/// How many keys, more or less, are appended under one lock.
const KEYS_AT_ONCE: usize = 256;

/// The rewriting of one lane.
pub(super) struct Rewrite {
    pub(in crate::storage) lane: usize,
    /// What was sealed at the beginning, and is not removed yet.
    sealed: VecDeque<SegmentView>,
    /// Its last segment.
    last: u32,
    /// The lane's vnodes that are not done.
    vnodes: Vec<VnodeId>,
    /// How far the last of them is.
    tag: usize,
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
    /// It cannot be done: a value is on disk only, or a sync has failed.
    Failed,
    /// It can never be done: a collection does not fit one frame.
    TooLong,
}

/// What became of some keys.
enum Appended {
    /// They are done.
    All(usize),
    /// One large collection is; the others are not.
    Large(usize),
    /// None is: this one takes too long.
    Long(Vec<u8>),
    /// One is cold.
    Cold,
    /// One does not fit one frame.
    TooLong,
}

impl Rewrite {
    /// Of a lane; `None` if nothing of it is sealed.
    pub(in crate::storage) fn new(log: &Log, lane: usize) -> Option<Rewrite> {
        let failed_syncs = log.health().failed_syncs;
        let sealed: VecDeque<SegmentView> = log.segments(lane).into();
        let last = sealed.back()?.number;
        Some(Rewrite {
            lane,
            sealed,
            last,
            vnodes: log.vnodes_of(lane).collect(),
            tag: 0,
            unwritten: Unwritten::default(),
            failed_syncs,
            is_synced: false,
            insists: false,
        })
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
        let tags = self.tag..self.tag + store.tags_at_once(vnode, KEYS_AT_ONCE);
        let appended = store.write(vnode, UnixMs(0), |keys| {
            keys.append_again(tags.clone(), self.last, self.insists)
        });
        let bytes = match appended {
            Appended::All(bytes) => {
                self.tag = tags.end;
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
            Appended::Cold => return Stride::Failed,
            Appended::TooLong => return Stride::TooLong,
        };
        if self.tag >= TAGS {
            self.tag = 0;
            self.vnodes.pop();
        }
        self.unwritten.note(log, vnode, bytes);
        Stride::Appended(bytes)
    }
}

/// Whether something of the key may be told by segments up to `last` alone.
fn is_told_before(block: &Block, last: u32) -> bool {
    block.place().is_none_or(|place| place.segment <= last)
}

impl VnodeWrite<'_> {
    /// Appends a State of each key whose tag is one of these, unless it is said after segment `last`
    /// already. Unless somebody `insists`, a long one is named instead.
    fn append_again(&mut self, tags: Range<usize>, last: u32, insists: bool) -> Appended {
        let mut found: SmallVec<[usize; 2 * KEYS_AT_ONCE]> = SmallVec::new();
        for at in 0..self.table.buckets() {
            let block = self.table.block_at(at);
            if let Some(block) = block.filter(|block| tags.contains(&usize::from(block.tag()))) {
                prefetch_start(block);
                found.push(at);
            }
        }
        let (mut large, mut small) = (None, SmallVec::<[usize; 2 * KEYS_AT_ONCE]>::new());
        for at in found {
            match self.table.block_at(at).filter(|block| is_told_before(block, last)) {
                None => {}
                Some(block) if block.is_cold() => return Appended::Cold,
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
        Appended::All(small.iter().map(|at| self.append_state(*at)).sum())
    }
}
