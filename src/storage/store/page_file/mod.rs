//! The page file: holds the chunks of large collections that are [paged out](kvorum_value::paging),
//! and the keys of the [overflows](super::overflow).
//!
//! It is created on first use. The next start removes it, unless a [checkpoint](super::checkpoint)
//! names its extents. Space is allocated in extents of whole blocks, by best fit.
//!
//! ```text
//!  extent   block │ block │ … │ parity: the XOR of the others
//! ```
//!
//! A command may be half done when it needs a page, so damage cannot be an error. One bad block of
//! an extent is rebuilt from the parity. After more, the node removes the file and restarts in
//! place, which rebuilds all pages from the WAL.
//!
//! Invariant: free extents neither overlap nor touch, and none ends at the end of the used space.

pub mod retention;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Range;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use super::cold_read::ReadMode;
use super::damage::DamageLog;
use crate::log::disk::{Disk, DiskFile, remove_if_exists};
use crate::log::parity::xor;
use crate::log::timed_disk::DiskCalls;
use kvorum_base::threshold::Threshold;
use kvorum_runtime::error;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::block_in_place;
use kvorum_runtime::thread;
use kvorum_value::paging::{LoadQuota, PageId, PageStore};
use retention::RetainedExtents;

/// Its name in the directory of the log.
pub const NAME: &str = "pages";

/// The unit of allocation. A write of part of a block would have to read it first.
const BLOCK_SIZE: u64 = 4 << 10;

/// Bytes by which the file is shortened at once.
const SHRINK_STEP: Threshold<u64> = Threshold { product: 8 << 20, tests: 64 << 10 };

/// Which parts of the file are free.
#[derive(Debug, Default)]
struct ExtentAllocator {
    /// The lengths of the free extents, by offset.
    by_offset: BTreeMap<u64, u64>,
    /// Their lengths and offsets.
    by_len: BTreeSet<(u64, u64)>,
    /// Everything from here on is free.
    end: u64,
    /// The greatest `end` since the file was last shortened.
    file_len: u64,
    used: u64,
    /// The greatest `used` since the free extents were last discarded.
    peak: u64,
    /// Where that continues.
    discard_from: Option<u64>,
}

impl ExtentAllocator {
    fn allocate(&mut self, len: u64) -> u64 {
        self.used += len;
        self.peak = self.peak.max(self.used);
        let Some(&(free, offset)) = self.by_len.range((len, 0)..).next() else {
            self.end += len;
            self.file_len = self.file_len.max(self.end);
            return self.end - len;
        };
        self.remove(offset, free);
        if free > len {
            self.insert(offset + len, free - len);
        }
        offset
    }

    fn free(&mut self, mut offset: u64, mut len: u64) {
        self.used -= len;
        if let Some(&after) = self.by_offset.get(&(offset + len)) {
            self.remove(offset + len, after);
            len += after;
        }
        if let Some((&start, &before)) = self.by_offset.range(..offset).next_back()
            && start + before == offset
        {
            self.remove(start, before);
            (offset, len) = (start, len + before);
        }
        match offset + len == self.end {
            true => self.end = offset,
            false => self.insert(offset, len),
        }
    }

    /// The next free bytes to return to the file system, once much less is used than before.
    fn next_to_discard(&mut self) -> Option<Range<u64>> {
        if self.discard_from.is_none()
            && self.peak - self.used > SHRINK_STEP.get().max(self.used / 4)
        {
            (self.peak, self.discard_from) = (self.used, Some(0));
        }
        let from = self.discard_from.take()?;
        let begun = self.by_offset.range(..from).next_back().filter(|&(at, len)| at + len > from);
        let (&offset, &len) = begun.or_else(|| self.by_offset.range(from..).next())?;
        let start = offset.max(from);
        Some(start..*self.discard_from.insert((offset + len).min(start + SHRINK_STEP.get())))
    }

    fn insert(&mut self, offset: u64, len: u64) {
        self.by_offset.insert(offset, len);
        self.by_len.insert((len, offset));
    }

    fn remove(&mut self, offset: u64, len: u64) {
        self.by_offset.remove(&offset);
        self.by_len.remove(&(len, offset));
    }
}

/// The page store of a key store.
#[derive(Debug)]
pub(crate) struct PageFile {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    file: OnceLock<Arc<dyn DiskFile>>,
    extents: Mutex<ExtentAllocator>,
    retained: Mutex<RetainedExtents>,
    /// Whether a later store has taken over the directory, so that this one may only read.
    is_superseded: AtomicBool,
    is_unlinked: AtomicBool,
    /// Whether it is given up, even if its name could not be removed.
    is_abandoned: AtomicBool,
    /// Bytes of the chunks of collections.
    chunk_bytes: AtomicU64,
    cached_bytes: AtomicUsize,
    pub(super) load_quota: LoadQuota,
    reads: AtomicU64,
    serial: AtomicU32,
    has_failed_write: AtomicBool,
    lacks_space: AtomicBool,
    damage: Arc<DamageLog>,
}

/// The space that a page of `len` bytes takes.
const fn extent_len(len: u32) -> u64 {
    ((len as u64).div_ceil(BLOCK_SIZE) + 1) * BLOCK_SIZE
}

fn parity_of(blocks: &[u8]) -> [u8; BLOCK_SIZE as usize] {
    let mut parity = [0; BLOCK_SIZE as usize];
    blocks.chunks(BLOCK_SIZE as usize).for_each(|block| xor(&mut parity, block));
    parity
}

/// Corrects the one block of an extent with which it `is_intact`, and returns where that is.
fn rebuild_block(extent: &mut [u8], is_intact: &dyn Fn(&[u8]) -> bool) -> Option<Range<usize>> {
    let difference = parity_of(extent);
    (0..extent.len()).step_by(difference.len()).map(|at| at..at + difference.len()).find(|block| {
        xor(&mut extent[block.clone()], &difference);
        let is_it = is_intact(extent);
        if !is_it {
            xor(&mut extent[block.clone()], &difference);
        }
        is_it
    })
}

impl PageFile {
    pub(super) fn new(disk: Arc<dyn Disk>, path: PathBuf, damage: Arc<DamageLog>) -> PageFile {
        PageFile {
            damage,
            has_failed_write: AtomicBool::new(false),
            lacks_space: AtomicBool::new(false),
            disk,
            path,
            file: OnceLock::new(),
            extents: Mutex::default(),
            retained: Mutex::default(),
            is_superseded: AtomicBool::new(false),
            is_unlinked: AtomicBool::new(false),
            is_abandoned: AtomicBool::new(false),
            chunk_bytes: AtomicU64::new(0),
            cached_bytes: AtomicUsize::new(0),
            load_quota: LoadQuota::default(),
            reads: AtomicU64::new(0),
            serial: AtomicU32::new(0),
        }
    }

    /// Bytes of all pages that are in use.
    pub(crate) fn used(&self) -> u64 {
        let retained = self.retained_bytes();
        self.extents.lock().used.saturating_sub(retained)
    }

    /// Bytes of those that are chunks of collections.
    pub(super) fn chunk_bytes(&self) -> u64 {
        self.chunk_bytes.load(Ordering::Relaxed)
    }

    /// About the bytes that it takes on the disk, with the free ones that it has not returned yet.
    pub(super) fn size(&self) -> u64 {
        let extents = self.extents.lock();
        extents.peak.min(extents.file_len)
    }

    /// Whether the last page could not be written.
    pub(super) fn has_failed_write(&self) -> bool {
        self.has_failed_write.load(Ordering::Relaxed)
    }

    /// Records whether the disk is nearly full. The file then takes no more space than its pages need,
    /// although deletes and compaction rewrite them.
    pub(crate) fn set_lacks_space(&self, lacks_space: bool) {
        self.lacks_space.store(lacks_space, Ordering::Relaxed);
    }

    pub(super) fn lacks_space(&self) -> bool {
        self.lacks_space.load(Ordering::Relaxed)
    }

    /// The file, unless it is no longer this store's to change.
    fn writable_file(&self) -> Option<&Arc<dyn DiskFile>> {
        self.file.get().filter(|_| !self.is_superseded.load(Ordering::Acquire))
    }

    fn free_extent(&self, offset: u64, len: u64) {
        // First, because the extent may be allocated again as soon as it is free.
        let discard = |file: &Arc<dyn DiskFile>| file.discard(offset..offset + len).is_ok();
        let is_returned = self.lacks_space() && self.writable_file().is_some_and(discard);
        let mut extents = self.extents.lock();
        extents.free(offset, len);
        extents.peak -= if is_returned { len } else { 0 };
    }

    /// Number of pages read so far.
    pub(crate) fn reads(&self) -> u64 {
        self.reads.load(Ordering::Relaxed)
    }

    /// Returns some free space to the file system. Returns whether there may be more. Blocks on the
    /// disk.
    pub(crate) fn shrink(&self) -> bool {
        self.release_shared_extents();
        let mut extents = self.extents.lock();
        let len = extents.file_len.saturating_sub(SHRINK_STEP.get()).max(extents.end);
        let is_worthwhile = len == 0 || extents.file_len - len == SHRINK_STEP.get();
        let Some(file) = self.writable_file() else { return false };
        if !is_worthwhile || len == extents.file_len {
            return extents.next_to_discard().is_some_and(|bytes| file.discard(bytes).is_ok());
        }
        extents.file_len = len;
        file.set_len(len).is_ok()
    }

    /// The file, which is created under the allocator's lock.
    fn open(&self, _locked: &mut ExtentAllocator) -> io::Result<&Arc<dyn DiskFile>> {
        if self.is_superseded.load(Ordering::Acquire) {
            return Err(io::Error::other("the store is closed"));
        }
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        remove_if_exists(&*self.disk, &self.path)?;
        let file = self.disk.create(&self.path)?;
        Ok(self.file.get_or_init(|| file))
    }

    /// Lets the file end with this process, so that no start uses a checkpoint of it.
    pub(crate) fn unlink(&self) {
        if self.file.get().is_some() && !self.is_abandoned.swap(true, Ordering::Relaxed) {
            let removed = remove_if_exists(&*self.disk, &self.path);
            self.is_unlinked.store(removed.is_ok(), Ordering::Relaxed);
        }
    }

    pub(super) fn is_unlinked(&self) -> bool {
        self.is_unlinked.load(Ordering::Relaxed)
    }

    /// Has the process start again, as after a crash. The work that needs the page keeps its locks
    /// until then.
    pub(super) fn stop_for_lost_page<T>(&self, why: io::Error) -> T {
        error!(%why, "cannot read a page of the page file; all pages must be rebuilt from the WAL");
        block_in_place(|| self.unlink());
        assert!(DiskCalls::of_process().report_lost_page(), "a page is lost: {why}");
        loop {
            block_in_place(|| thread::sleep(Duration::from_secs(3_600)));
        }
    }

    /// A number that no recent extent has.
    pub(super) fn next_serial(&self) -> u32 {
        self.serial.fetch_add(1, Ordering::Relaxed)
    }

    /// Writes `bytes` to a new extent, and returns its offset.
    fn write_extent(&self, mut bytes: Vec<u8>) -> io::Result<u64> {
        let len = extent_len(u32::try_from(bytes.len()).map_err(io::Error::other)?);
        bytes.resize((len - BLOCK_SIZE) as usize, 0);
        bytes.extend_from_slice(&parity_of(&bytes));
        let write = || {
            let (file, offset) = {
                let mut extents = self.extents.lock();
                (self.open(&mut extents)?, extents.allocate(len))
            };
            file.write_at(offset, &bytes).inspect_err(|_| self.extents.lock().free(offset, len))?;
            Ok(offset)
        };
        let written = write();
        self.has_failed_write.store(written.is_err(), Ordering::Relaxed);
        written
    }

    /// Bytes beyond the end of the file are zeros, which no checksum accepts.
    fn read_bytes(&self, offset: u64, len: usize, mode: ReadMode) -> io::Result<Vec<u8>> {
        let (file, mut bytes) = (self.file.get().ok_or(io::ErrorKind::NotFound)?, vec![0; len]);
        match mode {
            ReadMode::CachedOnly => {
                file.read_if_cached(offset, &mut bytes)?.ok_or(io::ErrorKind::WouldBlock)?
            }
            ReadMode::Blocking => file.read_at(offset, &mut bytes)?,
        };
        self.reads.fetch_add(1, Ordering::Relaxed);
        Ok(bytes)
    }

    /// Reads an extent of `len` bytes again, whose owner has found it damaged, and repairs it. It
    /// does not return if that fails.
    ///
    /// # Errors
    /// The disk has failed.
    #[cold]
    fn repair(
        &self,
        offset: u64,
        len: u32,
        is_intact: &dyn Fn(&[u8]) -> bool,
    ) -> io::Result<Vec<u8>> {
        let is_intact = |extent: &[u8]| is_intact(&extent[..len as usize]);
        block_in_place(|| {
            let mut extent =
                self.read_bytes(offset, extent_len(len) as usize, ReadMode::Blocking)?;
            if !is_intact(&extent) {
                let lost =
                    || self.stop_for_lost_page(io::Error::other("several blocks are damaged"));
                let block = rebuild_block(&mut extent, &is_intact).unwrap_or_else(lost);
                // If it stays damaged, the next read repairs it again.
                let _ = self
                    .file
                    .get()
                    .map(|it| it.write_at(offset + block.start as u64, &extent[block]));
                self.damage.record_repaired_page();
            }
            extent.truncate(len as usize);
            Ok(extent)
        })
    }

    fn try_read(&self, page: PageId) -> io::Result<Vec<u8>> {
        let bytes = wait_if_uncached(|mode| self.read_bytes(page.offset, page.len as usize, mode))?;
        let is_intact = |bytes: &[u8]| crc32fast::hash(bytes) == page.checksum;
        if is_intact(&bytes) { Ok(bytes) } else { self.repair(page.offset, page.len, &is_intact) }
    }
}

/// While it waits for the disk, another thread takes over the tasks of this one.
pub(super) fn wait_if_uncached(
    read: impl Fn(ReadMode) -> io::Result<Vec<u8>>,
) -> io::Result<Vec<u8>> {
    read(ReadMode::CachedOnly).or_else(|_| block_in_place(|| read(ReadMode::Blocking)))
}

/// Bytes in the page file that never change, and are freed on drop. Its owner verifies them.
#[derive(Debug)]
pub(crate) struct Extent {
    file: Arc<PageFile>,
    offset: u64,
    len: u32,
    pub(super) serial: u32,
    /// The number of the latest checkpoint that names it; 0 if none does.
    named_by: AtomicU32,
}

impl Extent {
    /// Writes at least one byte.
    pub(super) fn write(file: &Arc<PageFile>, serial: u32, bytes: Vec<u8>) -> io::Result<Extent> {
        let len = bytes.len() as u32;
        let (offset, named_by) = (file.write_extent(bytes)?, AtomicU32::new(0));
        Ok(Extent { file: file.clone(), offset, len, serial, named_by })
    }

    /// An extent that takes no space.
    pub(super) fn empty(file: &Arc<PageFile>) -> Extent {
        Extent { file: file.clone(), offset: 0, len: 0, serial: 0, named_by: AtomicU32::new(0) }
    }

    pub(super) fn read(&self, bytes: Range<u32>, mode: ReadMode) -> io::Result<Vec<u8>> {
        self.file.read_bytes(self.offset + u64::from(bytes.start), bytes.len(), mode)
    }

    /// All its bytes, after a read has found damage: see [`PageFile::repair`].
    pub(super) fn repair(&self, is_intact: &dyn Fn(&[u8]) -> bool) -> io::Result<Vec<u8>> {
        self.file.repair(self.offset, self.len, is_intact)
    }
}

impl Drop for Extent {
    fn drop(&mut self) {
        if self.len > 0 {
            let bytes = self.offset..self.offset + extent_len(self.len);
            self.file.retire(bytes, *self.named_by.get_mut());
        }
    }
}

impl PageStore for PageFile {
    fn write(&self, bytes: &[u8]) -> Option<PageId> {
        let len = u32::try_from(bytes.len()).ok()?;
        let mut blocks = Vec::with_capacity(extent_len(len) as usize);
        blocks.extend_from_slice(bytes);
        let offset = self.write_extent(blocks).ok()?;
        self.chunk_bytes.fetch_add(len.into(), Ordering::Relaxed);
        Some(PageId { offset, len, checksum: crc32fast::hash(bytes) })
    }

    fn read(&self, page: PageId) -> Vec<u8> {
        self.try_read(page).unwrap_or_else(|why| self.stop_for_lost_page(why))
    }

    fn free(&self, page: PageId) {
        self.chunk_bytes.fetch_sub(page.len.into(), Ordering::Relaxed);
        self.free_extent(page.offset, extent_len(page.len));
    }

    fn cached_bytes(&self) -> &AtomicUsize {
        &self.cached_bytes
    }

    fn load_quota(&self) -> Option<&LoadQuota> {
        Some(&self.load_quota)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn any_damage_within_one_block_is_rebuilt(
            bytes in proptest::collection::vec(any::<u8>(), 1..20_000),
            at in any::<proptest::sample::Index>(),
            garbage in proptest::collection::vec(any::<u8>(), 1..=BLOCK_SIZE as usize),
        ) {
            let disk = Arc::new(crate::log::tests::sim_disk::SimDisk::default());
            let pages = PageFile::new(disk, "/pages".into(), Arc::default());
            let (page, at) = (pages.write(&bytes).unwrap(), at.index(bytes.len()) as u64);
            let len = garbage.len().min((BLOCK_SIZE - at % BLOCK_SIZE) as usize);
            pages.file.get().unwrap().write_at(at, &garbage[..len]).unwrap();
            prop_assert_eq!(&pages.read(page), &bytes);
            prop_assert_eq!(pages.read_bytes(0, bytes.len(), ReadMode::Blocking).unwrap(), bytes);
        }

        #[test]
        fn extents_never_overlap_and_all_space_returns(
            steps in proptest::collection::vec((any::<bool>(), 1..9u64), 0..300),
        ) {
            let (mut extents, mut held) = (ExtentAllocator::default(), Vec::<(u64, u64)>::new());
            for (frees, len) in steps {
                if frees && !held.is_empty() {
                    let (offset, len) = held.swap_remove(len as usize * 7 % held.len());
                    extents.free(offset, len);
                } else {
                    let offset = extents.allocate(len);
                    prop_assert!(held.iter().all(|&(at, n)| at + n <= offset || offset + len <= at));
                    held.push((offset, len));
                }
                let end = held.iter().map(|(at, len)| at + len).max().unwrap_or(0);
                prop_assert_eq!(extents.end, end);
                prop_assert_eq!(extents.used + extents.by_offset.values().sum::<u64>(), end);
            }
            held.into_iter().for_each(|(offset, len)| extents.free(offset, len));
            prop_assert!(extents.end == 0 && extents.by_len.is_empty());
        }
    }
}
