//! Generations: divides a lane's segments into up to four runs, so that the live keys of the oldest
//! run can be found in memory.
//!
//! ```text
//!  lane        │ 7  8  9 │ 10 11 12 │ 13 14 15 │ 16  active
//!  generation       2          3          0          1 ◄── a write tags its key's slot
//!                   └ keys still tagged 2 are rewritten; then these segments are removed
//!                     and 2 is free
//! ```
//!
//! A scan reads every frame and looks up its key, a random memory access, only to find most frames
//! dead. A plain string has no space for its log position, but its table slot has two spare bits,
//! and slots can be read sequentially.
//!
//! Invariants: a plain string's State frame is not before the start of its generation. A generation
//! number is reused only after a [rewrite](super::rewrite) has left no key tagged with it.

use std::collections::VecDeque;

use crate::log::{Log, SegmentInfo};
use crate::store::Store;
use crate::store::block::Generation;

/// The generations of one lane.
#[derive(Debug, Default)]
pub(super) struct Generations {
    /// The generation of all segments before the first of `starts`.
    oldest: Generation,
    /// The first segment of each newer generation.
    starts: VecDeque<u32>,
}

/// The oldest generation of a lane that has more than one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct OldestGeneration {
    pub(super) generation: Generation,
    /// Its last segment.
    pub(super) last: u32,
}

impl Generations {
    /// Starts the next generation if a number is free and the newest one has `size` sealed bytes.
    pub(super) fn start_next_if_due(&mut self, log: &Log, store: &Store, lane: usize, size: u64) {
        if self.starts.len() + 1 == Generation::COUNT {
            return;
        }
        let (sealed, start) = (log.segments(lane), self.starts.back().copied().unwrap_or(0));
        let newest = sealed.iter().filter(|segment| segment.number >= start);
        let Some(last) = newest.clone().next_back() else { return };
        if newest.map(|segment| segment.len).sum::<u64>() >= size {
            self.starts.push_back(last.number + 1);
            let generation = self.oldest.after(self.starts.len());
            log.vnodes_of(lane).for_each(|vnode| store.set_generation(vnode, generation));
        }
    }

    pub(super) fn oldest(&self) -> Option<OldestGeneration> {
        Some(OldestGeneration { generation: self.oldest, last: self.starts.front()? - 1 })
    }

    /// Frees the oldest generation's number. No key may still be tagged with it.
    pub(super) fn retire_oldest(&mut self) {
        self.starts.pop_front().expect("the newest generation is never retired");
        self.oldest = self.oldest.after(1);
    }
}

impl OldestGeneration {
    /// The generation's remaining segments.
    pub(super) fn segments(self, log: &Log, lane: usize) -> Vec<SegmentInfo> {
        let mut sealed = log.segments(lane);
        sealed.retain(|segment| segment.number <= self.last);
        sealed
    }
}
