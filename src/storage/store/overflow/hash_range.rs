//! The rows of one range of hashes: a large base run, and a small run of recent ones.
//!
//! New rows rewrite only the recent run, until that is worth merging into the base. A base that
//! has become too large splits the range. So a row is written about a dozen times, in long writes,
//! and no step handles more than one range.

use std::io;
use std::sync::Arc;

use kvorum_base::threshold::Threshold;

use super::OverflowSize;
use super::row::{NEVER, OverflowRow};
use super::row_cache::{CachedRow, RowCache};
use super::sorted_run::{ExtentReader, SortedRun};
use crate::store::block::Block;
use crate::store::page_file::PageFile;

/// A larger base is split. Merging it takes half a millisecond.
const BASE_SIZE_MAX: Threshold = Threshold { product: 256 << 10, tests: 4 << 10 };

/// The recent run may have this fraction of the base's bytes.
const RECENT_DIVISOR: usize = 8;

/// Removed rows may have this fraction of the bytes of the live ones.
pub(in crate::store) const DEAD_DIVISOR: usize = 3;

const BASE: usize = 0;
const RECENT: usize = 1;

/// The rows from one hash up to the first of the next range.
#[derive(Debug)]
pub(super) struct OverflowRange {
    pub(super) first: u64,
    pub(super) runs: [Option<SortedRun>; 2],
    pub(super) cache: RowCache,
}

fn bytes_of(rows: &[OverflowRow<'_>]) -> usize {
    rows.iter().map(|row| row.bytes.len()).sum()
}

impl OverflowRange {
    pub(super) fn new(file: &Arc<PageFile>, first: u64, base: Option<SortedRun>) -> Self {
        OverflowRange { first, runs: [base, None], cache: RowCache::new(file.clone()) }
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = &SortedRun> {
        self.runs.iter().flatten()
    }

    pub(super) fn size(&self) -> OverflowSize {
        let own = OverflowSize { fences: size_of::<Self>(), ..OverflowSize::default() };
        self.runs().map(SortedRun::size).fold(own, OverflowSize::plus)
    }

    pub(super) fn expiry_s(&self) -> u32 {
        self.runs().map(|run| run.expiry_s).min().unwrap_or(NEVER)
    }

    /// Whether it should be rewritten, to free the space of removed rows.
    pub(super) fn is_sparse(&self) -> bool {
        self.runs().map(SortedRun::dead_bytes).sum::<usize>() > self.size().bytes / DEAD_DIVISOR
    }

    /// Whether its filters are from a time when there was much more memory for each key.
    pub(super) fn has_oversized_filters(&self, filter_bits: usize) -> bool {
        let OverflowSize { keys, filters, .. } = self.size();
        filters.saturating_sub(16) * 8 > keys * filter_bits * 3 / 2
    }

    /// The rows with this hash.
    pub(super) fn lookup(&self, hash: u64, read: ExtentReader<'_>) -> io::Result<&[CachedRow]> {
        let candidates =
            self.runs.each_ref().map(|run| run.as_ref().filter(|run| run.filter.may_contain(hash)));
        if candidates.iter().all(Option::is_none) {
            return Ok(&[]);
        }
        if let Some(rows) = self.cache.get(hash) {
            return Ok(rows);
        }
        let mut found = Vec::with_capacity(1);
        for (number, run) in (0..).zip(candidates) {
            let Some(run) = run else { continue };
            let pages = run.read(run.pages_of(&(hash..=hash)), read)?;
            let rows = run.rows(&pages).skip_while(|(_, row)| row.hash < hash);
            found.extend(rows.take_while(|(_, row)| row.hash == hash).map(|(index, row)| {
                let (block, len) = (row.to_block().mark_just_loaded(), row.bytes.len() as u16);
                CachedRow { block, run: number, index, len }
            }));
        }
        self.cache.insert(hash, found);
        Ok(self.cache.get(hash).expect("it was just inserted"))
    }

    /// Removes the row of a copy that was taken from the cache.
    pub(super) fn remove(&mut self, copy: CachedRow) -> Block {
        let run = self.runs[usize::from(copy.run)].as_mut().expect("a cached row is live");
        run.remove(copy.index, copy.len.into(), copy.block.is_cold());
        copy.block
    }

    /// Adds `new` rows; without any, merges its runs. Returns the ranges that were split off its
    /// end. After an error nothing has changed.
    pub(super) fn rewrite(
        &mut self,
        new: &[OverflowRow<'_>],
        (file, filter_bits): (&Arc<PageFile>, usize),
        read: ExtentReader<'_>,
    ) -> io::Result<Vec<OverflowRange>> {
        let [base, recent] =
            self.runs.each_ref().map(|run| run.as_ref().map_or(0, |run| run.size().bytes));
        let keeps_base = !new.is_empty()
            && recent + bytes_of(new) <= base / RECENT_DIVISOR
            && !file.lacks_space();
        let old = self.runs[if keeps_base { RECENT } else { BASE }..].iter().flatten();
        let pages = old.clone().map(|run| run.read(run.all_pages(), read));
        let pages = pages.collect::<io::Result<Vec<_>>>()?;
        let mut rows = new.to_vec();
        rows.reserve(old.clone().map(|run| run.size().keys).sum());
        for (run, pages) in old.zip(&pages) {
            run.rows(pages).for_each(|(_, row)| rows.push(row));
        }
        // A stable sort merges the sorted parts in linear time.
        rows.sort_by_key(|row| row.hash);
        let mut later = Vec::new();
        if keeps_base {
            // Its few keys would cause as many false positives as the many of the base.
            self.runs[RECENT] = Some(SortedRun::write(file, &rows, filter_bits * 3 / 2)?);
        } else {
            let parts = bytes_of(&rows).div_ceil(BASE_SIZE_MAX.get());
            let (part_len, mut rest) = (rows.len().div_ceil(parts.max(1)), &rows[..]);
            while let Some(last) = rest[..part_len.min(rest.len())].last() {
                let (part, after) =
                    rest.split_at(rest.partition_point(|row| row.hash <= last.hash));
                let base = SortedRun::write(file, part, filter_bits)?;
                later.push(OverflowRange::new(file, part[0].hash, Some(base)));
                rest = after;
            }
            self.runs = if later.is_empty() { [None, None] } else { later.remove(0).runs };
        }
        drop(self.cache.drain());
        Ok(later)
    }
}
