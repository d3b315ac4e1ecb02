//! [Relocation](kvorum_base::relocation) of the chunks of collections, in steps.

use crate::entry::Entry;
use kvorum_base::relocation::RelocationStep;

use super::Collection;

/// A position among all chunks of an entry. If the entry changes between two steps, some chunks are
/// visited twice or left to the next pass.
pub(super) struct ChunkCursor {
    /// The next chunk to visit.
    pub(super) next: usize,
    /// The number of chunks in the lists before the current one.
    pub(super) passed: usize,
}

impl Collection {
    /// Returns whether the step has passed all chunks.
    fn relocate(&mut self, step: &mut RelocationStep<'_>, cursor: &mut ChunkCursor) -> bool {
        if cursor.next == cursor.passed {
            self.cached_digest = self.cached_digest.take().map(|it| step.relocate_box(it));
            self.score_index = self.score_index.take().map(|it| step.relocate_box(it));
            self.expiry_index = self.expiry_index.take().map(|it| step.relocate_box(it));
            self.owner_index = self.owner_index.take().map(|it| step.relocate_box(it));
            step.relocate_vec(&mut self.tail_offsets);
        }
        self.chunks.relocate(step, cursor)
            && self.paged_index_mut().is_none_or(|index| index.relocate(step, cursor))
    }
}

impl Entry {
    /// Relocates its chunks from number `first` on. Returns where to go on, if any are left.
    pub fn relocate_chunks(
        &mut self,
        step: &mut RelocationStep<'_>,
        first: usize,
    ) -> Option<usize> {
        let mut cursor = ChunkCursor { next: first, passed: 0 };
        let is_done = self.collections.iter_mut().all(|it| it.relocate(step, &mut cursor));
        (!is_done).then_some(cursor.next)
    }
}
