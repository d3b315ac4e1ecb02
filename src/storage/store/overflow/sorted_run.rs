//! A sorted run: rows in hash order, written once to one extent of the page file.
//!
//! ```text
//!  memory   filter │ fence: first hash, end, first expiry, live rows │ fence │ …
//!  disk            │ row │ row │ … │ checksum                        │ page  │ …
//! ```
//!
//! Removing a row only clears its bit in the fence. A page's checksum includes the extent's serial
//! number, so that a lost write is noticed too.

use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use kvorum_base::relocation::RelocationStep;
use kvorum_base::threshold::Threshold;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::OverflowSize;
use super::bloom_filter::BloomFilter;
use super::row::{NEVER, OverflowRow};
use crate::store::block::BlockImage;
use crate::store::page_file::{Extent, PageFile};

/// A page ends after so many rows, or once it has so many bytes.
const PAGE_ROWS_MAX: Threshold = Threshold { product: u64::BITS as usize, tests: 5 };
const PAGE_SIZE: usize = 8 << 10;

const CHECKSUM_SIZE: usize = 4;

/// Reads some bytes of an extent. It decides whether to wait for the disk.
pub(crate) type ExtentReader<'a> = &'a dyn Fn(&Arc<Extent>, Range<u32>) -> io::Result<Vec<u8>>;

/// What memory has of a page.
#[derive(Clone, Copy, Debug)]
#[repr(Rust, packed(4))]
struct PageFence {
    /// A bit for each row that has not been removed.
    live: u64,
    /// The upper half of its first hash.
    prefix: u32,
    /// The offset in the extent at which it ends.
    end: u32,
    /// No row expires before this second.
    expiry_s: u32,
}

/// Where a row is in its run.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowIndex {
    page: u16,
    row: u8,
}

/// Lower bounds on the frames that some keys depend on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogDependence {
    /// The oldest segment of the keys that have their values with them.
    pub(crate) whole: u32,
    /// That of the stubs, and the least length of their payloads.
    stubs: u32,
    stub_len: u32,
}

impl LogDependence {
    const NONE: Self = LogDependence { whole: u32::MAX, stubs: u32::MAX, stub_len: u32::MAX };

    fn add(&mut self, block: BlockImage<'_>) {
        if block.is_cold() {
            self.stubs = self.stubs.min(block.segment());
            self.stub_len = self.stub_len.min(block.payload_len_min() as u32);
        } else {
            self.whole = self.whole.min(block.segment());
        }
    }

    /// Whether a frame in `segment` with a payload of `len` bytes may be a live one of these keys.
    pub(super) fn may_include(self, segment: u32, len: usize) -> bool {
        self.whole <= segment || self.stubs <= segment && self.stub_len as usize <= len
    }
}

/// The part of a run that is in memory.
#[derive(Debug)]
pub(crate) struct SortedRun {
    pub(super) extent: Arc<Extent>,
    fences: Vec<PageFence>,
    pub(super) filter: BloomFilter,
    pub(crate) dependence: LogDependence,
    /// The least expiry of its fences.
    pub(super) expiry_s: u32,
    /// The live rows, the stubs among them, and their bytes.
    keys: u32,
    stubs: u32,
    bytes: u32,
}

fn checksum(serial: u32, start: usize, rows: &[u8]) -> [u8; CHECKSUM_SIZE] {
    let mut hasher = crc32fast::Hasher::new_with_initial(serial.rotate_left(20) ^ start as u32);
    hasher.update(rows);
    hasher.finalize().to_ne_bytes()
}

const fn prefix_of(hash: u64) -> u32 {
    (hash >> 32) as u32
}

fn first_expiry_s(fences: &[PageFence]) -> u32 {
    fences.iter().map(|fence| fence.expiry_s).min().unwrap_or(NEVER)
}

impl SortedRun {
    /// Writes `rows`, which are in hash order.
    pub(super) fn write(
        file: &Arc<PageFile>,
        rows: &[OverflowRow<'_>],
        filter_bits: usize,
    ) -> io::Result<SortedRun> {
        let bytes: usize = rows.iter().map(|row| row.bytes.len()).sum();
        let (mut out, mut fences) = (Vec::with_capacity(bytes + 2 * PAGE_SIZE), Vec::new());
        let (serial, mut dependence, mut stubs) = (file.next_serial(), LogDependence::NONE, 0);
        let mut rest = rows.iter();
        while let Some(first) = rest.as_slice().first() {
            let (start, mut live, mut expiry_s) = (out.len(), 0, NEVER);
            for row in rest.by_ref().take(PAGE_ROWS_MAX.get()) {
                let image = row.image();
                dependence.add(image);
                stubs += u32::from(image.is_cold());
                (live, expiry_s) = (live << 1 | 1, expiry_s.min(row.expiry_s()));
                out.extend_from_slice(row.bytes);
                if out.len() - start >= PAGE_SIZE {
                    break;
                }
            }
            out.extend(checksum(serial, start, &out[start..]));
            let (prefix, end) = (prefix_of(first.hash), out.len() as u32);
            fences.push(PageFence { live, prefix, end, expiry_s });
        }
        fences.shrink_to_fit();
        Ok(SortedRun {
            extent: Arc::new(Extent::write(file, serial, out)?),
            filter: BloomFilter::new(rows.iter().map(|row| row.hash), filter_bits),
            dependence,
            expiry_s: first_expiry_s(&fences),
            fences,
            keys: rows.len() as u32,
            stubs,
            bytes: bytes as u32,
        })
    }

    /// Appends all that memory has of it, except its extent and its filter.
    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        let LogDependence { whole, stubs, stub_len } = self.dependence;
        let counts = [self.keys, self.stubs, self.bytes, self.fences.len() as u32];
        [whole, stubs, stub_len].into_iter().chain(counts).for_each(|number| out.put_u32(number));
        for &PageFence { live, prefix, end, expiry_s } in &self.fences {
            out.put_u64(live);
            [prefix, end, expiry_s].into_iter().for_each(|number| out.put_u32(number));
        }
    }

    pub(super) fn decode(
        from: &mut Cursor<'_>,
        extent: Extent,
        filter: BloomFilter,
    ) -> Result<SortedRun, WireError> {
        let (whole, stubs, stub_len) = (from.u32()?, from.u32()?, from.u32()?);
        let dependence = LogDependence { whole, stubs, stub_len };
        let (keys, stubs, bytes, pages) = (from.u32()?, from.u32()?, from.u32()?, from.u32()?);
        let mut fences = Vec::new();
        for _ in 0..pages {
            let (live, prefix, end) = (from.u64()?, from.u32()?, from.u32()?);
            fences.push(PageFence { live, prefix, end, expiry_s: from.u32()? });
        }
        fences.shrink_to_fit();
        let (extent, expiry_s) = (Arc::new(extent), first_expiry_s(&fences));
        Ok(SortedRun { extent, fences, filter, dependence, expiry_s, keys, stubs, bytes })
    }

    pub(super) fn size(&self) -> OverflowSize {
        OverflowSize {
            keys: self.keys as usize,
            stubs: self.stubs as usize,
            bytes: self.bytes as usize,
            fences: size_of_val(&*self.fences) + 2 * size_of::<Extent>(),
            filters: self.filter.size(),
        }
    }

    /// Its small allocations outlive the blocks around them, and each could keep a page in use.
    pub(super) fn defragment(&mut self, file: &Arc<PageFile>, step: &mut RelocationStep<'_>) {
        step.relocate_arc(&mut self.extent, || Extent::empty(file));
        step.relocate_vec(&mut self.fences);
        step.relocate_vec(&mut self.filter.words);
    }

    /// The bytes of its removed rows.
    pub(super) fn dead_bytes(&self) -> usize {
        let end = self.start_of(self.fences.len());
        (end - self.bytes) as usize - CHECKSUM_SIZE * self.fences.len()
    }

    fn start_of(&self, page: usize) -> u32 {
        page.checked_sub(1).map_or(0, |before| self.fences[before].end)
    }

    pub(crate) fn all_pages(&self) -> Range<usize> {
        0..self.fences.len()
    }

    /// The pages that can have these hashes.
    pub(super) fn pages_of(&self, hashes: &RangeInclusive<u64>) -> Range<usize> {
        let (first, last) = (prefix_of(*hashes.start()), prefix_of(*hashes.end()));
        let before = self.fences.partition_point(|fence| fence.prefix < first);
        let within = self.fences[before..].iter().take_while(|fence| fence.prefix <= last);
        before.saturating_sub(1)..before + within.count()
    }

    /// The first adjacent pages in which a row may expire by this second, `count` at most.
    pub(super) fn pages_due(&self, second: u32, count: usize) -> Range<usize> {
        let is_due = |fence: &&PageFence| fence.expiry_s <= second;
        let first = self.fences.iter().take_while(|fence| !is_due(fence)).count();
        first..first + self.fences[first..].iter().take(count).take_while(is_due).count()
    }

    /// Reads and verifies some pages.
    pub(super) fn read(&self, pages: Range<usize>, read: ExtentReader<'_>) -> io::Result<RunPages> {
        let (start, end) = (self.start_of(pages.start), self.start_of(pages.end));
        let bytes = if pages.is_empty() { Vec::new() } else { read(&self.extent, start..end)? };
        let mut read = RunPages { pages, bytes };
        if !self.is_intact(&read) {
            let is_intact = |all: &[u8]| {
                self.is_intact(&RunPages { pages: self.all_pages(), bytes: all.to_vec() })
            };
            read.bytes = self.extent.repair(&is_intact)?[start as usize..end as usize].to_vec();
        }
        Ok(read)
    }

    fn is_intact(&self, read: &RunPages) -> bool {
        read.pages.clone().all(|page| {
            let (rows, stored) = self.page_in(read, page);
            checksum(self.extent.serial, self.start_of(page) as usize, rows) == stored
        })
    }

    /// The rows and the checksum of a page.
    fn page_in<'a>(&self, read: &'a RunPages, page: usize) -> (&'a [u8], &'a [u8]) {
        let offset = |page| (self.start_of(page) - self.start_of(read.pages.start)) as usize;
        let bytes = &read.bytes[offset(page)..offset(page + 1)];
        bytes.split_at(bytes.len() - CHECKSUM_SIZE)
    }

    /// The live rows of pages that were read from this run.
    pub(super) fn rows<'a>(
        &self,
        read: &'a RunPages,
    ) -> impl Iterator<Item = (RowIndex, OverflowRow<'a>)> {
        read.pages.clone().flat_map(move |page| {
            let live = self.fences[page].live;
            let indexes = (0..).map(move |row| RowIndex { page: page as u16, row });
            let rows = indexes.zip(OverflowRow::all_in(self.page_in(read, page).0));
            rows.filter(move |(index, _)| live >> index.row & 1 != 0)
        })
    }

    /// Removes a live row of `len` bytes.
    pub(super) fn remove(&mut self, index: RowIndex, len: usize, is_stub: bool) {
        let fence = &mut self.fences[usize::from(index.page)];
        assert!(fence.live >> index.row & 1 != 0, "a row is removed once");
        fence.live &= !(1 << index.row);
        self.keys -= 1;
        self.stubs -= u32::from(is_stub);
        self.bytes -= len as u32;
    }

    /// Removes the rows of these pages that `takes`, and tightens the bounds on the others.
    pub(super) fn remove_if(
        &mut self,
        read: &RunPages,
        takes: &mut dyn FnMut(OverflowRow<'_>) -> bool,
    ) {
        self.fences[read.pages.clone()].iter_mut().for_each(|fence| fence.expiry_s = NEVER);
        if read.pages == self.all_pages() {
            self.dependence = LogDependence::NONE;
        }
        for (index, row) in self.rows(read).collect::<Vec<_>>() {
            if takes(row) {
                self.remove(index, row.bytes.len(), row.image().is_cold());
            } else {
                let fence = &mut self.fences[usize::from(index.page)];
                fence.expiry_s = fence.expiry_s.min(row.expiry_s());
                self.dependence.add(row.image());
            }
        }
        self.expiry_s = first_expiry_s(&self.fences);
    }
}

/// Verified bytes of adjacent pages of a run.
pub(super) struct RunPages {
    pages: Range<usize>,
    bytes: Vec<u8>,
}
