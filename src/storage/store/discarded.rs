//! Keys that nothing finds any more: a cleared vnode gets a new table, and what the old one held is freed by and by.
//!
//! To free a million blocks takes a tenth of a second, and nobody shall wait for it. They are in no sum any more.

use std::fmt;

use parking_lot::Mutex;
use smallvec::SmallVec;

use super::Store;
use super::table::{FETCHED_AT_ONCE, Taken, prefetch_start};

/// Blocks that are freed in one step.
const FREED_AT_ONCE: usize = 1_024;

/// See the head of this file.
#[derive(Default)]
pub(super) struct Discarded(Mutex<Vec<Taken>>);

impl fmt::Debug for Discarded {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Discarded").field(&self.0.lock().len()).finish()
    }
}

impl Store {
    /// Leaves what a table held to be freed later. While the log is read nobody waits, and memory may be short.
    pub(super) fn discard(&self, blocks: Taken) {
        if blocks.size_hint().0 > 0 && !self.is_replaying() {
            self.discarded.0.lock().push(blocks);
        }
    }

    /// Frees some of what was cleared; whether there is more.
    pub fn free_some(&self) -> bool {
        // Who clears a vnode must not wait for this.
        let Some(mut blocks) = self.discarded.0.lock().pop() else { return false };
        for _ in 0..FREED_AT_ONCE / FETCHED_AT_ONCE {
            let some: SmallVec<[_; FETCHED_AT_ONCE]> =
                blocks.by_ref().take(FETCHED_AT_ONCE).collect();
            if some.is_empty() {
                return true;
            }
            some.iter().for_each(|(block, _)| prefetch_start(block));
        }
        self.discarded.0.lock().push(blocks);
        true
    }
}
