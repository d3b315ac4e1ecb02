//! Eras: a lane's segments in up to four runs, so that memory tells what is alive in the oldest.
//!
//! ```text
//!  lane        │ 7  8  9 │ 10 11 12 │ 13 14 15 │ 16  active
//!  era              2          3          0          1 ◄── what a write notes in its key's slot
//!                   └ what still notes 2 is written again; then these segments go, and 2 is free
//! ```
//!
//! A walk reads each frame and looks up its key, far apart in memory, only to find most of them dead. A plain string
//! has no room for its place, but its slot has two bits to spare; and a table's slots lie side by side.
//!
//! Invariants: the State of a plain string lies no earlier than its era begins. A number is given again only
//! after a [rewrite](super::rewrite) has left no key that notes it.

use std::collections::VecDeque;

use crate::storage::log::{Log, SegmentView};
use crate::storage::store::Store;
use crate::storage::store::block::Era;

/// The eras of one lane.
#[derive(Debug, Default)]
pub(super) struct Eras {
    /// It has all segments before the others.
    oldest: Era,
    /// The first segment of each of the others.
    starts: VecDeque<u32>,
}

/// The oldest era, where it is not the only one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Oldest {
    pub(super) era: Era,
    /// Its last segment.
    pub(super) last: u32,
}

impl Eras {
    /// Begins the next one, if a number is free and the newest has `size` sealed bytes.
    pub(super) fn go_on(&mut self, log: &Log, store: &Store, lane: usize, size: u64) {
        if self.starts.len() + 1 == Era::COUNT {
            return;
        }
        let (sealed, start) = (log.segments(lane), self.starts.back().copied().unwrap_or(0));
        let newest = sealed.iter().filter(|segment| segment.number >= start);
        let Some(last) = newest.clone().next_back() else { return };
        if newest.map(|segment| segment.len).sum::<u64>() >= size {
            self.starts.push_back(last.number + 1);
            let era = self.oldest.after(self.starts.len());
            log.vnodes_of(lane).for_each(|vnode| store.begin_era(vnode, era));
        }
    }

    pub(super) fn oldest(&self) -> Option<Oldest> {
        Some(Oldest { era: self.oldest, last: self.starts.front()? - 1 })
    }

    /// No key notes the oldest any more.
    pub(super) fn end_oldest(&mut self) {
        self.starts.pop_front().expect("the newest era never ends");
        self.oldest = self.oldest.after(1);
    }
}

impl Oldest {
    /// What is left of its segments.
    pub(super) fn segments(self, log: &Log, lane: usize) -> Vec<SegmentView> {
        let mut sealed = log.segments(lane);
        sealed.retain(|segment| segment.number <= self.last);
        sealed
    }
}
