//! The overflow: the keys of a vnode that have left memory, in the page file.
//!
//! ```text
//!             unused: the key sweep                      lookup
//!    table ───────────────────────────► overflow ───────────────────► row cache
//!      ▲                                    │                             │
//!      └── changed, due to expire, compacted┘◄── read again: the sweep ───┘
//! ```
//!
//! A key moves with its block: with a small value, or as the stub of a larger one. The overflow is
//! swap space. The WAL has all data, and a restart without a [checkpoint](super::checkpoint) fills
//! the overflow again.
//!
//! Invariants:
//! - A key is in the table or in the overflow, never in both. The Merkle tree, the counters and
//!   invariant L cover both, so a move changes none of them, and backups need not learn of it.
//! - A key is changed only in the table.
//! - The table's lookups and scans include the overflow, unless their names say "resident". If they
//!   have to, they wait for the disk under the lock, and restart the node if it fails. So work
//!   that can fail [fetches](fetch) its pages first.

mod bloom_filter;
pub mod due_keys;
#[cfg(any(test, feature = "simulation"))]
pub mod eager_moves;
pub mod fetch;
pub(super) mod hash_range;
pub(crate) mod key_sweep;
pub mod recall;
mod row;
mod row_cache;
pub(super) mod saved_index;
mod sorted_run;

use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};

use kvorum_base::relocation::RelocationStep;

use super::block::{Block, tag_of};
use super::page_file::PageFile;
use super::resize;
use fetch::read_blocking;
use hash_range::OverflowRange;
use row::{NEVER, OverflowRow};
use sorted_run::{ExtentReader, SortedRun};

/// What some rows take.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct OverflowSize {
    pub(crate) keys: usize,
    /// The keys whose values are only in the log.
    pub(super) stubs: usize,
    /// The bytes of the rows.
    pub(super) bytes: usize,
    /// Their bytes in memory.
    fences: usize,
    filters: usize,
}

impl OverflowSize {
    fn plus(self, other: OverflowSize) -> OverflowSize {
        self.replace(OverflowSize::default(), other)
    }

    fn replace(self, old: OverflowSize, new: OverflowSize) -> OverflowSize {
        OverflowSize {
            keys: self.keys + new.keys - old.keys,
            stubs: self.stubs + new.stubs - old.stubs,
            bytes: self.bytes + new.bytes - old.bytes,
            fences: self.fences + new.fences - old.fences,
            filters: self.filters + new.filters - old.filters,
        }
    }
}

/// The sums over all overflows of a store.
#[derive(Debug, Default)]
pub(crate) struct OverflowTotals {
    keys: AtomicUsize,
    bytes: AtomicUsize,
    fences: AtomicUsize,
    filters: AtomicUsize,
    /// Whether the last attempt to move keys out has failed, and the next one has to wait.
    has_failed: AtomicBool,
    is_paused: AtomicBool,
    /// Whether a range may be [sparse](OverflowRange::is_sparse).
    pub(crate) has_sparse: AtomicBool,
}

impl OverflowTotals {
    #[inline]
    pub(crate) fn keys(&self) -> usize {
        self.keys.load(Relaxed)
    }

    pub(in crate::store) fn bytes(&self) -> usize {
        self.bytes.load(Relaxed)
    }

    /// The memory that stays in use for these keys.
    pub(crate) fn index_memory(&self) -> usize {
        self.fences.load(Relaxed) + self.filters.load(Relaxed)
    }

    /// Lets the next sweep try the disk again. Call periodically.
    pub(super) fn allow_retry(&self) {
        self.is_paused.store(false, Relaxed);
    }

    pub(super) fn replace(&self, old: OverflowSize, new: OverflowSize) {
        resize(&self.keys, old.keys, new.keys);
        resize(&self.bytes, old.bytes, new.bytes);
        resize(&self.fences, old.fences, new.fences);
        resize(&self.filters, old.filters, new.filters);
    }
}

/// Blocks that have left the overflow, with their hashes.
pub(crate) type TakenBlocks = Vec<(u64, Block)>;

/// The overflow of one vnode.
#[derive(Debug)]
pub(crate) struct Overflow {
    file: Arc<PageFile>,
    /// In hash order. The first one starts at zero.
    ranges: Vec<OverflowRange>,
    size: OverflowSize,
    /// No row expires before this second.
    expiry_s: u32,
    /// No range before this index is sparse. `None` if none is sparse or newly empty.
    first_sparse: Option<usize>,
    /// The hash at which the key sweep continues.
    hand: u64,
}

impl Overflow {
    fn new(file: Arc<PageFile>) -> Overflow {
        let all = OverflowRange::new(&file, 0, None);
        let (size, ranges) = (all.size(), vec![all]);
        Overflow { file, ranges, size, expiry_s: NEVER, first_sparse: Some(0), hand: 0 }
    }

    pub(crate) fn len(&self) -> usize {
        self.size.keys
    }

    /// The index of the range that has `hash`.
    fn range_of(&self, hash: u64) -> usize {
        self.ranges.partition_point(|range| range.first <= hash) - 1
    }

    /// The last hash of the range with this index, or of all.
    fn last_of(&self, range: usize) -> u64 {
        self.ranges.get(range + 1).map_or(u64::MAX, |next| next.first - 1)
    }

    /// The first block with this hash that satisfies `matches`.
    #[cold]
    pub(super) fn find(
        &self,
        hash: u64,
        matches: &mut dyn FnMut(&Block) -> bool,
    ) -> Option<&Block> {
        let rows = self.ranges[self.range_of(hash)].lookup(hash, &read_blocking);
        rows.unwrap_or_else(|why| self.file.stop_for_lost_page(why))
            .iter()
            .map(|row| &row.block)
            .find(|it| matches(it))
    }

    /// Whether a key with this hash may be here, and need a frame in `segment` whose payload has
    /// `len` bytes. It reads nothing.
    pub(crate) fn may_need_frame(&self, hash: u64, segment: u32, len: usize) -> bool {
        let mut runs = self.ranges[self.range_of(hash)].runs();
        runs.any(|run| run.dependence.may_include(segment, len) && run.filter.may_contain(hash))
    }

    /// Visits the rows with these hashes, and caches none.
    fn visit_rows(
        &self,
        hashes: RangeInclusive<u64>,
        visit: &mut dyn FnMut(OverflowRow<'_>),
    ) -> io::Result<()> {
        let ranges = &self.ranges[self.range_of(*hashes.start())..=self.range_of(*hashes.end())];
        for run in ranges.iter().flat_map(OverflowRange::runs) {
            let pages = run.read(run.pages_of(&hashes), &read_blocking)?;
            let rows = run.rows(&pages).filter(|(_, row)| hashes.contains(&row.hash));
            rows.for_each(|(_, row)| visit(row));
        }
        Ok(())
    }

    /// Visits the blocks with these hashes whose tags are `wanted`.
    #[cold]
    pub(super) fn visit_blocks(
        &self,
        hashes: RangeInclusive<u64>,
        wanted: &dyn Fn(u8) -> bool,
        visit: &mut dyn FnMut(&Block),
    ) {
        let tags = tag_of(*hashes.start())..=tag_of(*hashes.end());
        for adjacent in hash_ranges_of(tags.filter(|&tag| wanted(tag))) {
            let (first, last) = adjacent.into_inner();
            let (first, last) = (first.max(*hashes.start()), last.min(*hashes.end()));
            self.visit_rows(first..=last, &mut |row| visit(&row.to_block()))
                .unwrap_or_else(|why| self.file.stop_for_lost_page(why));
        }
    }

    /// Visits the blocks that have one of `hashes`. Neighbours share a read.
    #[cold]
    pub(super) fn visit_hashes(&self, hashes: &[u64], visit: &mut dyn FnMut(&Block)) {
        let may_be_here = |&hash: &u64| {
            self.ranges[self.range_of(hash)].runs().any(|run| run.filter.may_contain(hash))
        };
        let mut hashes: Vec<u64> = hashes.iter().copied().filter(may_be_here).collect();
        hashes.sort_unstable();
        let gap_max = self.width_of(64);
        for near in hashes.chunk_by(|one, next| next - one <= gap_max) {
            self.visit_rows(near[0]..=near[near.len() - 1], &mut |row| {
                if near.binary_search(&row.hash).is_ok() {
                    visit(&row.to_block());
                }
            })
            .unwrap_or_else(|why| self.file.stop_for_lost_page(why));
        }
    }

    /// How many consecutive hashes have about `count` rows.
    fn width_of(&self, count: usize) -> u64 {
        (u64::MAX / self.len().max(1) as u64).saturating_mul(count as u64)
    }

    /// The blocks of about `count` adjacent rows. Each row that can be read is equally likely.
    pub(super) fn sample(&self, count: usize, random: &mut fastrand::Rng) -> Vec<Block> {
        let (first, mut blocks) = (random.u64(..), Vec::new());
        let (last, wraps) = first.overflowing_add(self.width_of(count));
        let mut add = |row: OverflowRow<'_>| blocks.push(row.to_block());
        let _ = self.visit_rows(first..=if wraps { u64::MAX } else { last }, &mut add);
        if wraps {
            let _ = self.visit_rows(0..=last, &mut add);
        }
        blocks
    }

    /// Relocates the index from the range `first` on. Returns the range at which to continue.
    pub(super) fn defragment(
        &mut self,
        first: usize,
        step: &mut RelocationStep<'_>,
    ) -> Option<usize> {
        for (index, range) in self.ranges.iter_mut().enumerate().skip(first) {
            if step.is_exhausted() {
                return Some(index);
            }
            range.runs.iter_mut().flatten().for_each(|run| run.defragment(&self.file, step));
        }
        step.relocate_vec(&mut self.ranges);
        None
    }

    pub(super) fn clear_caches(&mut self) {
        self.ranges.iter_mut().for_each(|range| drop(range.cache.drain()));
    }

    /// Changes one range, and updates the sums.
    fn change<T>(&mut self, index: usize, change: impl FnOnce(&mut OverflowRange) -> T) -> T {
        let range = &mut self.ranges[index];
        let (old, done) = (range.size(), change(range));
        range.runs.iter_mut().for_each(|run| drop(run.take_if(|run| run.size().keys == 0)));
        let new = range.size();
        self.size = self.size.replace(old, new);
        if range.is_sparse() || new.keys == 0 && old.keys > 0 {
            self.first_sparse = Some(self.first_sparse.map_or(index, |first| first.min(index)));
        }
        done
    }

    /// Removes and returns the block of `key`.
    fn take(&mut self, hash: u64, key: &[u8]) -> Option<Block> {
        self.find(hash, &mut |block| block.key() == key)?;
        self.change(self.range_of(hash), |range| {
            let copy = range.cache.remove(hash).into_iter().find(|row| row.block.key() == key)?;
            Some(range.remove(copy))
        })
    }

    /// Removes the rows that `takes` from some pages of each run of a range. After an error nothing
    /// has changed.
    fn take_if(
        &mut self,
        index: usize,
        pages_of: &dyn Fn(&SortedRun) -> Range<usize>,
        takes: &dyn Fn(OverflowRow<'_>) -> bool,
        read: ExtentReader<'_>,
    ) -> io::Result<TakenBlocks> {
        self.change(index, |range| {
            let pages = range.runs().map(|run| run.read(pages_of(run), read));
            let (pages, mut taken) = (pages.collect::<io::Result<Vec<_>>>()?, Vec::new());
            for (run, pages) in range.runs.iter_mut().flatten().zip(&pages) {
                run.remove_if(pages, &mut |row| {
                    takes(row).then(|| taken.push((row.hash, row.to_block()))).is_some()
                });
            }
            taken.iter().for_each(|&(hash, _)| drop(range.cache.remove(hash)));
            Ok(taken)
        })
    }

    /// Adds rows to a range: see [`OverflowRange::rewrite`].
    fn rewrite(
        &mut self,
        index: usize,
        new: &[OverflowRow<'_>],
        filter_bits: usize,
        read: ExtentReader<'_>,
    ) -> io::Result<()> {
        let file = self.file.clone();
        let later = self.change(index, |range| range.rewrite(new, (&file, filter_bits), read))?;
        self.expiry_s = new.iter().map(|row| row.expiry_s()).fold(self.expiry_s, u32::min);
        self.size = later.iter().map(OverflowRange::size).fold(self.size, OverflowSize::plus);
        self.ranges.reserve_exact(later.len());
        self.ranges.splice(index + 1..index + 1, later);
        Ok(())
    }

    /// Rewrites one sparse range, or else removes the empty ones.
    fn shrink(&mut self, filter_bits: usize, read: ExtentReader<'_>) -> io::Result<()> {
        let mut candidates = self.first_sparse.unwrap_or(usize::MAX)..self.ranges.len();
        self.first_sparse = candidates.find(|&index| self.ranges[index].is_sparse());
        if let Some(index) = self.first_sparse {
            return self.rewrite(index, &[], filter_bits, read);
        }
        for empty in self.ranges.extract_if(1.., |range| range.runs().next().is_none()) {
            self.size = self.size.replace(empty.size(), OverflowSize::default());
        }
        self.ranges.shrink_to_fit();
        Ok(())
    }
}

/// The hashes whose upper 16 bits are in `prefixes`.
pub fn hashes_of_prefixes(prefixes: Range<u32>) -> RangeInclusive<u64> {
    u64::from(prefixes.start) << 48..=(u64::from(prefixes.end.min(1 << 16)) << 48).wrapping_sub(1)
}

/// The hashes that have these tags.
pub(crate) fn hashes_of_tags(tags: Range<usize>) -> RangeInclusive<u64> {
    hashes_of_prefixes((tags.start as u32) << 8..(tags.end as u32) << 8)
}

/// The same for any ascending tags.
fn hash_ranges_of(tags: impl Iterator<Item = u8>) -> Vec<RangeInclusive<u64>> {
    let tags: Vec<usize> = tags.map(usize::from).collect();
    let adjacent = tags.chunk_by(|one, next| one + 1 == *next);
    adjacent.map(|tags| hashes_of_tags(tags[0]..tags[0] + tags.len())).collect()
}
