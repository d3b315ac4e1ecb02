//! Compression of long streams and lists in memory.
//!
//! The entries of a stream or a job queue resemble each other, and only those at the ends are used
//! often. So without a memory budget, chunks that have rested are [paged out](kvorum_value::paging)
//! to a page store that keeps them in memory, compressed by LZ4. With a budget, they go to the page
//! file like any other.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvorum_base::hash::PrehashedMap;
use kvorum_base::id::VnodeId;
use kvorum_base::threshold::Threshold;
use kvorum_base::time::UnixMs;
use kvorum_base::unlikely;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::thread;
use kvorum_value::paging::{PAGED_SIZE_MIN, PageId, PageStore, PageSweep};

use super::Store;
use super::footprint::size_class;
use super::page_file::PageFile;
use super::vnode_write::VnodeWrite;

/// A shorter stream or list is not compressed.
const SEQUENCE_SIZE_MIN: Threshold =
    Threshold { product: 4 * PAGED_SIZE_MIN.product, tests: 4 * PAGED_SIZE_MIN.tests };

/// Chunks visited, and bytes compressed, per lock acquisition: less than a millisecond.
const CHUNKS_PER_LOCK: usize = 1_024;
const COMPRESSED_PER_LOCK: usize = 128 << 10;

#[derive(Clone, Debug)]
enum Slot {
    Free,
    InMemory(Arc<[u8]>),
    /// Moved to the page file, because a budget was set.
    InFile(Arc<PageFile>, PageId),
}

#[derive(Debug, Default)]
struct Slots {
    all: Vec<Slot>,
    free: Vec<usize>,
}

/// A page store in memory. A page's offset is the index of its slot.
#[derive(Debug, Default)]
pub(super) struct CompressedPages {
    slots: Mutex<Slots>,
    bytes: AtomicUsize,
    cached_bytes: AtomicUsize,
}

fn memory_of(page: &[u8]) -> usize {
    size_class(2 * size_of::<usize>() + page.len())
}

impl CompressedPages {
    /// The memory of the pages, and of the chunks that were read from them.
    pub(super) fn memory(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) + self.cached_bytes.load(Ordering::Relaxed)
    }

    /// Moves all pages to `file`, as far as it has space.
    fn move_to(&self, file: &Arc<PageFile>) {
        for at in 0.. {
            let mut slots = self.slots.lock();
            let has_pages = self.bytes.load(Ordering::Relaxed) > 0;
            let Some(slot) = slots.all.get_mut(at).filter(|_| has_pages) else { return };
            if let Slot::InMemory(page) = slot {
                let Some(moved) = file.write(page) else { return };
                self.bytes.fetch_sub(memory_of(page), Ordering::Relaxed);
                *slot = Slot::InFile(file.clone(), moved);
            }
        }
    }
}

impl PageStore for CompressedPages {
    fn write(&self, bytes: &[u8]) -> Option<PageId> {
        let len = u32::try_from(bytes.len()).ok()?;
        let page: Arc<[u8]> = lz4_flex::block::compress(bytes).into();
        self.bytes.fetch_add(memory_of(&page), Ordering::Relaxed);
        let mut slots = self.slots.lock();
        let at = slots.free.pop().unwrap_or_else(|| {
            slots.all.push(Slot::Free);
            slots.all.len() - 1
        });
        slots.all[at] = Slot::InMemory(page);
        Some(PageId { offset: at as u64, len, checksum: 0 })
    }

    fn read(&self, page: PageId) -> Vec<u8> {
        let slot = self.slots.lock().all[page.offset as usize].clone();
        let decompressed = match slot {
            Slot::InMemory(bytes) => lz4_flex::block::decompress(&bytes, page.len as usize),
            Slot::InFile(file, at) => {
                lz4_flex::block::decompress(&file.read(at), page.len as usize)
            }
            Slot::Free => unreachable!("a page is not read after it was freed"),
        };
        decompressed.expect("a page has what was written")
    }

    fn page_memory(&self, page: PageId) -> usize {
        match &self.slots.lock().all[page.offset as usize] {
            Slot::InMemory(bytes) => memory_of(bytes),
            Slot::InFile(..) | Slot::Free => 0,
        }
    }

    fn free(&self, page: PageId) {
        let mut slots = self.slots.lock();
        slots.free.push(page.offset as usize);
        match std::mem::replace(&mut slots.all[page.offset as usize], Slot::Free) {
            Slot::InMemory(bytes) => _ = self.bytes.fetch_sub(memory_of(&bytes), Ordering::Relaxed),
            Slot::InFile(file, at) => file.free(at),
            Slot::Free => {}
        }
    }

    fn cached_bytes(&self) -> &AtomicUsize {
        &self.cached_bytes
    }
}

/// The hashes of a vnode's keys that may be long streams or lists.
#[derive(Debug, Default)]
pub(super) struct LongValues(PrehashedMap<()>);

impl LongValues {
    /// Records that the stored size of a key has changed from `old` to `new`.
    #[inline]
    pub(super) fn on_resized(&mut self, hash: u64, old: usize, new: usize) {
        if unlikely!(new >= SEQUENCE_SIZE_MIN.get() && old < SEQUENCE_SIZE_MIN.get()) {
            self.0.insert(hash, ());
        }
    }
}

impl Store {
    /// Whether [`Store::compress_rested_chunks`] may find work in `vnode`.
    pub fn has_long_values(&self, vnode: VnodeId) -> bool {
        !self.state(vnode).long_values.0.is_empty()
    }

    /// Compresses the chunks of a vnode's long streams and lists that were not used since the last
    /// call. Takes long, but holds the lock only briefly each time.
    pub fn compress_rested_chunks(&self, vnode: VnodeId, now: UnixMs) {
        if let Some(file) = self.pages.as_ref().filter(|_| self.sweep.can_spill()) {
            return self.compressed_pages.move_to(file);
        }
        let hashes: Vec<u64> = self.state(vnode).long_values.0.keys().copied().collect();
        let pages: Arc<dyn PageStore> = self.compressed_pages.clone();
        for hash in hashes {
            while !self.write(vnode, now, |keys| keys.compress_chunks(hash, &pages)) {
                thread::yield_now();
            }
        }
    }
}

impl VnodeWrite<'_> {
    /// Advances the CLOCK hand of the key with this hash. Returns whether it has passed all
    /// chunks.
    fn compress_chunks(&mut self, hash: u64, pages: &Arc<dyn PageStore>) -> bool {
        let seed = self.seed();
        let found = self.table.get_resident(hash, |block| block.has_hash(seed, hash));
        let key = found.map(|block| block.key().to_vec()).unwrap_or_default();
        let block = self.table.find_to_move(hash, &key).filter(|block| {
            block
                .large_ref()
                .is_some_and(|entry| entry.has_sequence() && entry.is_paged_by_chunks())
        });
        let Some(block) = block else {
            self.vnode.long_values.0.remove(&hash);
            return true;
        };
        let before = block.footprint();
        let mut sweep = PageSweep::new(pages, CHUNKS_PER_LOCK, COMPRESSED_PER_LOCK);
        let is_done = block.large_mut().is_none_or(|entry| entry.page_out(&mut sweep));
        let after = block.footprint();
        self.resize_blocks(before, after);
        is_done
    }
}
