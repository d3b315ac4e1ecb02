//! Lazy freeing: a flushed vnode gets a new table, and the old table's blocks are freed
//! incrementally.
//!
//! Freeing a million blocks takes a tenth of a second, which no client should wait for. Queued
//! blocks no longer count toward memory use.

use std::fmt;

use smallvec::SmallVec;

use kvorum_runtime::lock::Mutex;

use super::Store;
use super::shard_pair::Shard;
use super::table::{PREFETCH_BATCH, prefetch_start};

/// Blocks freed per step.
const FREE_BATCH_SIZE: usize = 1_024;

/// The contents of flushed tables that are waiting to be freed.
#[derive(Default)]
pub(super) struct LazyFreeQueue(Mutex<Vec<<Shard as IntoIterator>::IntoIter>>);

impl fmt::Debug for LazyFreeQueue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Discarded").field(&self.0.lock().len()).finish()
    }
}

impl Store {
    /// Queues a table's blocks to be freed later. During replay they are freed at once: no client
    /// waits, and memory may be short.
    pub(super) fn free_lazily(&self, shards: Vec<Shard>) {
        if !self.is_replaying() {
            self.lazy_free.0.lock().extend(shards.into_iter().map(Shard::into_iter));
        }
    }

    /// Frees one batch of queued blocks. Returns whether there may be more.
    pub fn free_batch(&self) -> bool {
        // Do not hold the queue's lock while freeing, or a flush would wait for it.
        let Some(mut blocks) = self.lazy_free.0.lock().pop() else { return false };
        for _ in 0..FREE_BATCH_SIZE / PREFETCH_BATCH {
            let batch: SmallVec<_, PREFETCH_BATCH> = blocks.by_ref().take(PREFETCH_BATCH).collect();
            if batch.is_empty() {
                return true;
            }
            batch.iter().for_each(|(block, _)| prefetch_start(block));
        }
        self.lazy_free.0.lock().push(blocks);
        true
    }
}
