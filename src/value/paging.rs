//! Paging: the chunks of a large collection that are not in use move to a page store, and return
//! when they are touched. So a collection can be far larger than memory.
//!
//! ```text
//!   resident ── page out ──► paged ── read ──► cached ── write ──► resident
//!                              ▲                  │
//!                              └──── page out ────┘   writes nothing
//! ```
//!
//! Pages are a cache, like swap space: the WAL has all data. Paging changes neither what a
//! collection contains nor its digest. [`Entry::memory`] counts resident chunks. Cached ones appear
//! under a shared lock, so the page store counts them.

use std::collections::VecDeque;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, AtomicUsize, Ordering};

use kvorum_base::threshold::Threshold;

use super::collection::Collection;
use super::entry::Entry;

/// A collection of this many bytes is paged by chunks; a smaller one goes to disk whole.
pub const PAGED_SIZE_MIN: Threshold = Threshold { product: 1 << 20, tests: 64 << 10 };

/// The location of a page in its store.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PageId {
    /// Where it starts.
    pub offset: u64,
    /// Its length in bytes.
    pub len: u32,
    /// The checksum of its bytes.
    pub checksum: u32,
}

/// Space for bytes that this process reads back itself.
pub trait PageStore: fmt::Debug + Send + Sync {
    /// Stores a page; `None` if there is no space.
    fn write(&self, bytes: &[u8]) -> Option<PageId>;

    /// The bytes of a page. Does not return if they are lost.
    fn read(&self, page: PageId) -> Vec<u8>;

    /// The memory that a page takes, if the store is in memory.
    fn page_memory(&self, _page: PageId) -> usize {
        0
    }

    /// Releases a page's space.
    fn free(&self, page: PageId);

    /// The memory of all cached chunks, in bytes.
    fn cached_bytes(&self) -> &AtomicUsize;

    /// What may still be loaded; `None` if that is not limited.
    fn load_quota(&self) -> Option<&LoadQuota> {
        None
    }
}

/// The bytes of chunks that may be loaded before the CLOCK hand has made space again. The hand moves
/// only between commands, and one command may name an element in each of thousands of chunks.
///
/// Once it is spent, a lookup by name caches nothing, and a change first pages out other chunks of
/// its collection.
#[derive(Debug)]
pub struct LoadQuota(AtomicIsize);

impl Default for LoadQuota {
    fn default() -> LoadQuota {
        LoadQuota(AtomicIsize::new(isize::MAX / 2))
    }
}

impl LoadQuota {
    /// Sets it.
    pub fn renew(&self, bytes: usize) {
        self.0.store(bytes.min(isize::MAX as usize / 2) as isize, Ordering::Relaxed);
    }

    pub(super) fn spend(&self, bytes: usize) {
        self.0.fetch_sub(bytes as isize, Ordering::Relaxed);
    }

    pub(super) fn refund(&self, bytes: usize) {
        self.0.fetch_add(bytes as isize, Ordering::Relaxed);
    }

    pub(super) fn is_spent(&self) -> bool {
        self.0.load(Ordering::Relaxed) <= 0
    }
}

/// Owns a page until dropped.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) store: Arc<dyn PageStore>,
    id: PageId,
}

impl Page {
    pub(super) fn write(store: &Arc<dyn PageStore>, bytes: &[u8]) -> Option<Page> {
        Some(Page { id: store.write(bytes)?, store: store.clone() })
    }

    pub(super) fn read(&self) -> Vec<u8> {
        self.store.read(self.id)
    }

    pub(super) fn memory(&self) -> usize {
        self.store.page_memory(self.id)
    }
}

impl Drop for Page {
    fn drop(&mut self) {
        self.store.free(self.id);
    }
}

/// A queue of byte blocks, which wait in the page store if it has space.
#[derive(Debug, Default)]
pub struct PageQueue(VecDeque<Result<Page, Vec<u8>>>);

impl PageQueue {
    /// Adds a block at the back.
    pub fn push(&mut self, store: &Arc<dyn PageStore>, block: &[u8]) {
        self.0.push_back(Page::write(store, block).ok_or_else(|| block.to_vec()));
    }

    /// Whether no block is left.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Takes the block at the front.
    pub fn pop(&mut self) -> Option<Vec<u8>> {
        Some(self.0.pop_front()?.map_or_else(|block| block, |page| page.read()))
    }
}

/// One step of a CLOCK hand over a collection's chunks: its limits, and what it has done.
#[derive(Debug)]
pub struct PageSweep<'s> {
    pub(super) store: &'s Arc<dyn PageStore>,
    /// Whether to page out every chunk, and to share no cached ones with copies of the collection.
    pub(super) takes_all: bool,
    /// How many more chunks it may visit.
    pub(super) visits_left: usize,
    /// It ends after freeing this many bytes.
    pub(super) freed_max: usize,
    /// Bytes of memory that it has freed.
    pub freed: usize,
    /// Bytes of the chunks that were in use, and got a second chance.
    pub spared: usize,
}

impl<'s> PageSweep<'s> {
    /// A step over at most `visits` chunks that frees about `bytes` at most.
    pub fn new(store: &'s Arc<dyn PageStore>, visits: usize, bytes: usize) -> PageSweep<'s> {
        let (freed, spared) = (0, 0);
        PageSweep { store, takes_all: false, visits_left: visits, freed_max: bytes, freed, spared }
    }

    /// A sweep that pages out everything.
    pub(super) fn of_all(store: &'s Arc<dyn PageStore>) -> PageSweep<'s> {
        PageSweep { takes_all: true, ..PageSweep::new(store, usize::MAX, usize::MAX) }
    }
}

impl Entry {
    /// Whether the entry goes to disk by chunks.
    pub fn is_paged_by_chunks(&self) -> bool {
        self.collections.iter().any(Collection::is_paged_by_chunks)
    }

    /// [`Entry::memory`] with what the page store counts of it. Visits every chunk.
    pub fn memory_with_pages(&self) -> usize {
        self.memory() + self.collections.iter().map(Collection::memory_in_store).sum::<usize>()
    }

    /// Whether one of the entry's types is a stream or a list.
    pub fn has_sequence(&self) -> bool {
        self.collections.iter().any(|collection| collection.kind().is_ordered_by_name())
    }

    /// Advances the entry's CLOCK hand. Returns whether it has completed a revolution.
    pub fn page_out(&mut self, sweep: &mut PageSweep<'_>) -> bool {
        let is_complete = self.collections.iter_mut().all(|collection| collection.page_out(sweep));
        if is_complete {
            self.collections.iter_mut().for_each(Collection::rewind_hand);
        }
        is_complete
    }

    /// Pages out all chunks. Afterwards, using a copy of the entry no longer loads this one.
    pub(crate) fn page_out_all(&mut self, store: &Arc<dyn PageStore>) {
        if self.is_paged_by_chunks() {
            self.collections.iter_mut().for_each(Collection::rewind_hand);
            self.page_out(&mut PageSweep::of_all(store));
        }
    }
}

/// Bounds the memory of an entry that is outside the store, where no CLOCK hand reaches it.
#[derive(Debug, Default)]
pub struct MemoryCap {
    /// The page store, and by how many bytes the entry may grow; `None` if memory is unlimited.
    pub(super) limit: Option<(Arc<dyn PageStore>, usize)>,
    /// The lowest use since the entry was last paged out.
    baseline: Option<usize>,
}

impl MemoryCap {
    /// A cap that lets an entry grow by `allowance` bytes.
    pub fn new(store: Arc<dyn PageStore>, allowance: usize) -> MemoryCap {
        MemoryCap { limit: Some((store, allowance)), baseline: None }
    }

    /// Pages `entry` out on the first call, and whenever it has grown by the allowance since.
    pub fn enforce(&mut self, entry: &mut Entry) {
        let Some((store, allowance)) = &self.limit else { return };
        // Which entry has caused the cached chunks is not known, so all count.
        let used = |entry: &Entry| entry.memory() + store.cached_bytes().load(Ordering::Relaxed);
        let before = used(entry);
        self.baseline = Some(match self.baseline {
            Some(baseline) if before <= baseline + allowance => baseline.min(before),
            _ => {
                entry.page_out_all(store);
                used(entry)
            }
        });
    }
}

#[cfg(test)]
pub(crate) mod tests;
