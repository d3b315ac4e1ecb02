//! Compaction's passes over the [overflows](crate::store::overflow).
//!
//! A scan has to look up a frame's key there, unless the key's runs depend only on later segments.
//! So before a scan, the values that depend on its segment are logged again, range by range. That
//! saves reads and nothing else: a key that the pass has missed is found by the scan.

use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;

use crate::log::Log;
use crate::store::Store;
use crate::store::overflow::recall::{relog_range, shrink_overflow};
use kvorum_base::id::VnodeId;

/// A pass reads all pages, so it serves this fraction of a lane's segments if there is space.
const SEGMENTS_DIVISOR: usize = 16;

/// Logs the values again that depend on the oldest segments of a lane.
pub(super) struct OverflowRelog {
    segments: RangeInclusive<u32>,
    /// The vnodes that are left, and the next hash of the last of them.
    vnodes: Vec<VnodeId>,
    hash: u64,
}

impl OverflowRelog {
    pub(super) fn new(log: &Log, store: &Store, lane: usize, first: u32) -> OverflowRelog {
        let more = if log.lacks_space() { 0 } else { log.segments(lane).len() / SEGMENTS_DIVISOR };
        let vnodes = log.vnodes_of(lane).take_while(|_| store.overflow.keys() > 0).collect();
        OverflowRelog { segments: first..=first + more as u32, vnodes, hash: 0 }
    }

    /// Handles one range. Returns its vnode and the bytes appended, or `None` at the end.
    pub(super) fn step(&mut self, store: &Store) -> io::Result<Option<(VnodeId, usize)>> {
        let Some(&vnode) = self.vnodes.last() else { return Ok(None) };
        let (bytes, next) = relog_range(store, (vnode, self.hash), &self.segments)?;
        self.hash = next.unwrap_or(0);
        self.vnodes.pop_if(|_| next.is_none());
        Ok(Some((vnode, bytes)))
    }

    pub(super) fn is_done(&self) -> bool {
        self.vnodes.is_empty()
    }

    /// Leaves the remaining keys to the scan.
    pub(super) fn cancel(&mut self) {
        self.vnodes.clear();
    }
}

/// Frees the disk space of the rows that were removed from the overflows.
#[derive(Default)]
pub(super) struct OverflowShrinker {
    /// The vnodes below this one are left.
    end: u16,
}

impl OverflowShrinker {
    /// Rewrites one range. Returns whether there was one. After a disk error, the vnode waits for
    /// the next pass.
    pub(super) fn step(&mut self, store: &Store) -> bool {
        if self.end == 0 && store.overflow.has_sparse.swap(false, Relaxed) {
            self.end = store.vnode_count();
        }
        while self.end > 0 && !shrink_overflow(store, VnodeId(self.end - 1)).unwrap_or(false) {
            self.end -= 1;
        }
        self.end > 0
    }
}
