//! Keeps the extents that a [checkpoint](crate::store::checkpoint) names until no start can use it.
//!
//! ```text
//!  in use ── dropped ──► retained ── a later checkpoint is durable, or none is ──► free
//! ```
//!
//! A `linear` group loads its store again within one process, while requests may still read the old
//! one. So a store that adopts a file also retains all that its earlier owners have used, until they
//! are dropped.
//!
//! Invariant: no byte of an extent changes while a checkpoint on the disk names it.

use std::io;
use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Weak};

use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_runtime::lock::Mutex;

use super::{Extent, PageFile, extent_len};
use crate::store::Store;

/// The extents that are no longer in use, but may not be allocated yet.
#[derive(Debug, Default)]
pub(super) struct RetainedExtents {
    /// The checkpoints that may be on the disk have numbers above `expired`, and up to `latest`.
    expired: u32,
    latest: u32,
    /// Where the last extent of the latest one ends.
    named_end: u64,
    /// Each with the latest checkpoint that names it.
    extents: Vec<(Range<u64>, u32)>,
    bytes: u64,
    earlier_owners: Vec<Weak<PageFile>>,
    /// They may read the file up to this offset.
    shared_end: u64,
}

impl RetainedExtents {
    fn is_needed(&self, extent: &Range<u64>, named_by: u32) -> bool {
        named_by > self.expired || extent.start < self.shared_end
    }
}

/// The place of an extent, as a checkpoint has it.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, Default)]
pub(crate) struct ExtentName {
    offset: u64,
    len: u32,
    serial: u32,
}

impl ExtentName {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.put_u64(self.offset);
        out.put_u32(self.len);
        out.put_u32(self.serial);
    }

    pub(crate) fn decode(from: &mut Cursor<'_>) -> Result<ExtentName, WireError> {
        Ok(ExtentName { offset: from.u64()?, len: from.u32()?, serial: from.u32()? })
    }

    fn bytes(self) -> Range<u64> {
        self.offset..self.offset + extent_len(self.len)
    }
}

impl Extent {
    pub(in crate::store) fn name(&self) -> ExtentName {
        ExtentName { offset: self.offset, len: self.len, serial: self.serial }
    }

    /// Keeps its bytes for the checkpoint that is being written.
    pub(in crate::store) fn retain(&self) {
        let mut retained = self.file.retained.lock();
        retained.named_end = retained.named_end.max(self.name().bytes().end);
        self.named_by.store(retained.latest, Ordering::Relaxed);
    }
}

/// Ties a checkpoint to the page file as it was then: an extent with a random number.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct PageStamp {
    extent: ExtentName,
    number: u64,
    /// No extent of the checkpoint ends after this offset.
    end: u64,
}

impl PageStamp {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        self.extent.encode(out);
        out.put_u64(self.number);
        out.put_u64(self.end);
    }

    pub(crate) fn decode(from: &mut Cursor<'_>) -> Result<PageStamp, WireError> {
        Ok(PageStamp { extent: ExtentName::decode(from)?, number: from.u64()?, end: from.u64()? })
    }
}

impl PageFile {
    /// Frees an extent, or retains it.
    pub(super) fn retire(&self, extent: Range<u64>, named_by: u32) {
        let (mut retained, len) = (self.retained.lock(), extent.end - extent.start);
        if retained.is_needed(&extent, named_by) {
            retained.bytes += len;
            retained.extents.push((extent, named_by));
        } else {
            drop(retained);
            self.free_extent(extent.start, len);
        }
    }

    /// Applies `change`, and frees the extents that it has made unnecessary.
    fn release(&self, change: impl FnOnce(&mut RetainedExtents)) {
        let mut retained = self.retained.lock();
        change(&mut retained);
        let extents = std::mem::take(&mut retained.extents);
        retained.bytes = 0;
        drop(retained);
        extents.into_iter().for_each(|(extent, named_by)| self.retire(extent, named_by));
    }

    pub(super) fn release_shared_extents(&self) {
        let mut retained = self.retained.lock();
        retained.earlier_owners.retain(|owner| owner.strong_count() > 0);
        if retained.shared_end > 0 && retained.earlier_owners.is_empty() {
            drop(retained);
            self.release(|retained| retained.shared_end = 0);
        }
    }

    /// Bytes that are kept only for checkpoints and earlier owners.
    pub(crate) fn retained_bytes(&self) -> u64 {
        self.retained.lock().bytes
    }

    /// Those of them that the next checkpoint frees.
    pub(crate) fn checkpoint_bytes(&self) -> u64 {
        let retained = self.retained.lock();
        if retained.shared_end > 0 { 0 } else { retained.bytes }
    }

    /// Whether a start could find the file as it is.
    pub(crate) fn can_persist(&self) -> bool {
        self.writable_file().is_some() && !self.is_abandoned.load(Ordering::Relaxed)
    }

    /// Whether a checkpoint of it may be on the disk.
    pub(crate) fn may_have_checkpoint(&self) -> bool {
        let retained = self.retained.lock();
        retained.latest > retained.expired
    }

    pub(crate) fn begin_checkpoint(&self) {
        let mut retained = self.retained.lock();
        (retained.latest, retained.named_end) = (retained.latest + 1, 0);
    }

    /// Makes the extents of the checkpoint that is being written durable, with a stamp of `number`.
    pub(crate) fn persist(self: &Arc<PageFile>, number: u64) -> io::Result<PageStamp> {
        let extent = Extent::write(self, 0, number.to_le_bytes().to_vec())?;
        extent.retain();
        let end = self.retained.lock().named_end;
        let file = self.writable_file().ok_or(io::ErrorKind::NotFound)?;
        // The kernel may have dropped the pages, so a later success would prove nothing.
        file.sync().inspect_err(|_| self.unlink())?;
        Ok(PageStamp { extent: extent.name(), number, end })
    }

    /// Records that the latest checkpoint is durable, and has replaced that with `old_stamp`.
    pub(crate) fn expire_earlier_checkpoints(&self, old_stamp: Option<PageStamp>) {
        self.erase(old_stamp);
        self.release(|retained| retained.expired = retained.latest - 1);
    }

    /// Records that the disk has no checkpoint any more. The last one had `old_stamp`.
    pub(crate) fn expire_all_checkpoints(&self, old_stamp: Option<PageStamp>) {
        self.erase(old_stamp);
        self.release(|retained| retained.expired = retained.latest);
    }

    /// So a start rejects an old checkpoint that is put back. Otherwise a read would notice it.
    fn erase(&self, stamp: Option<PageStamp>) {
        if let Some((stamp, file)) = stamp.zip(self.writable_file()) {
            let _ = file.write_at(stamp.extent.offset, &(!stamp.number).to_le_bytes());
        }
    }

    /// Takes over the file of an earlier store, if it has `stamp`. New extents get serial numbers from
    /// `serial` on.
    pub(crate) fn adopt(
        self: &Arc<PageFile>,
        stamp: PageStamp,
        serial: u32,
    ) -> io::Result<PageAdoption> {
        let (file, mut number) = (self.disk.open(&self.path)?, [0; size_of::<u64>()]);
        file.read_at(stamp.extent.offset, &mut number)?;
        let file_len = file.len()?;
        if u64::from_le_bytes(number) != stamp.number || file_len < stamp.end {
            return Err(io::Error::other("the page file is of another time, or truncated"));
        }
        if file.is_linked()? {
            return Err(io::Error::other("another directory shares the page file"));
        }
        assert!(self.file.set(file).is_ok(), "a store adopts a file before it writes a page");
        self.serial.store(serial, Ordering::Relaxed);
        let mut retained = self.retained.lock();
        let owners: Vec<_> = retained.earlier_owners.iter().filter_map(Weak::upgrade).collect();
        retained.shared_end = owners.iter().map(|it| it.extents.lock().end).max().unwrap_or(0);
        retained.latest = ADOPTED;
        let (mut extents, end) = (self.extents.lock(), stamp.end.max(retained.shared_end));
        extents.allocate(end);
        extents.file_len = file_len.max(end);
        extents.peak = extents.file_len;
        drop((extents, retained));
        let mut adoption = PageAdoption { file: self.clone(), end, claimed: Vec::new() };
        drop(adoption.claim(stamp.extent));
        Ok(adoption)
    }
}

/// The number of the checkpoint that a store has started from.
const ADOPTED: u32 = 1;

/// A file that is being taken over. All of it counts as used until its extents are known.
pub(crate) struct PageAdoption {
    pub(in crate::store) file: Arc<PageFile>,
    end: u64,
    claimed: Vec<Range<u64>>,
}

impl PageAdoption {
    /// The extent that the checkpoint calls `name`.
    pub(in crate::store) fn claim(&mut self, name: ExtentName) -> Extent {
        self.claimed.push(name.bytes());
        let ExtentName { offset, len, serial } = name;
        Extent { file: self.file.clone(), offset, len, serial, named_by: AtomicU32::new(ADOPTED) }
    }

    /// Frees what no extent has claimed.
    pub(crate) fn finish(mut self) {
        self.claimed.sort_unstable_by_key(|extent| extent.start);
        let mut start = 0;
        for next in self.claimed.into_iter().chain(std::iter::once(self.end..self.end)) {
            assert!(start <= next.start, "the extents of a checkpoint do not overlap");
            if start < next.start {
                self.file.retire(start..next.start, 0);
            }
            start = next.end;
        }
    }
}

/// The stores that have used one directory in this process.
#[derive(Debug, Default)]
pub struct PageFileOwners(Mutex<Vec<Weak<PageFile>>>);

impl PageFileOwners {
    /// Gives the page file to `store`, before that is loaded. The earlier stores can only read it.
    pub fn hand_over(&self, store: &Store) {
        let Some(pages) = &store.pages else { return };
        let mut owners = self.0.lock();
        owners.retain(|owner| owner.strong_count() > 0);
        for earlier in owners.iter().filter_map(Weak::upgrade) {
            // Under this lock, so that it allocates nothing afterwards.
            let _extents = earlier.extents.lock();
            earlier.is_superseded.store(true, Ordering::Release);
        }
        pages.retained.lock().earlier_owners = owners.clone();
        owners.push(Arc::downgrade(pages));
    }
}
