//! The scan of a column for the vectors nearest to a query.

use std::collections::BinaryHeap;
use std::ops::Range;
use std::sync::OnceLock;

use kvorum_base::cpu_features::with_wide_vectors;
use kvorum_base::prefetch::prefetch;
use roaring::RoaringBitmap;

use super::column::{RowBlock, VectorColumn};
use super::distance::{compare_distances, dot};
use super::quantize::QuantizedQuery;
use super::spec::{Vector, VectorSpec};
use crate::error::SearchError;
use crate::scope::QueryScope;

/// With more rows than this for each wanted document, looking those up beats testing every row.
const LOOKUP_RATIO: u64 = 16;
/// The blocks that are worth a thread: half a millisecond or more.
const BLOCKS_PER_THREAD: usize = 32;
/// How far ahead of the scan its codes are prefetched.
const PREFETCH_BYTES: usize = 2048;

/// Which documents a scan returns.
#[derive(Clone, Copy)]
pub(super) enum Goal {
    /// At least 1.
    Nearest(usize),
    /// Not NaN.
    Within(f64),
}

/// The documents of `among` that meet the goal, by distance and then by id.
pub(super) fn search(
    column: &VectorColumn,
    query: &Vector,
    goal: Goal,
    among: &RoaringBitmap,
    scope: &dyn QueryScope,
) -> Result<Vec<(u32, f64)>, SearchError> {
    let wants_most_rows = among.len() >= column.rows() as u64 / 8 * 7;
    let new_scan = || VectorScan::new(column.spec, query, goal, wants_most_rows);
    let blocks = &column.blocks;
    let threads = scope.threads().min(blocks.len() / BLOCKS_PER_THREAD);
    let mut found = if among.len() * LOOKUP_RATIO < column.rows() as u64 {
        new_scan().look_up(column, among, scope)?
    } else if threads <= 1 {
        new_scan().read_blocks(blocks, among, scope)?
    } else {
        let results = vec![OnceLock::new(); threads];
        scope.run_parallel(threads, &|part| {
            let share = &blocks[blocks.len() * part / threads..blocks.len() * (part + 1) / threads];
            results[part].get_or_init(|| new_scan().read_blocks(share, among, scope));
        });
        let mut found = Vec::new();
        for result in results {
            let lost = || SearchError::new("A thread of the vector search failed");
            found.extend(result.into_inner().ok_or_else(lost)??);
        }
        found
    };
    // A document with several vectors keeps its nearest.
    found.sort_unstable_by(|a, b| a.0.cmp(&b.0).then_with(|| compare_distances(a.1, b.1)));
    found.dedup_by_key(|&mut (id, _)| id);
    found.sort_by(|a, b| compare_distances(a.1, b.1));
    if let Goal::Nearest(k) = goal
        && let Some(&(_, last)) = found.get(k - 1)
    {
        found.truncate(found.partition_point(|&(_, at)| compare_distances(at, last).is_le()));
    }
    Ok(found)
}

/// One thread's part of a search. It finds a superset of the result.
struct VectorScan {
    spec: VectorSpec,
    goal: Goal,
    /// Then it is cheaper to test the filter only for the rows that pass the bound.
    wants_most_rows: bool,
    query: Vec<f64>,
    query_square: f64,
    quantized: QuantizedQuery,
    /// The components of the current row.
    components: Vec<f64>,
    /// The distances of the `k` nearest documents so far, as `sort_key`s. Only first rows count,
    /// so that no document counts twice.
    nearest: BinaryHeap<i64>,
    /// No row beyond this is in the result. NaN, the greatest distance, admits all.
    limit: f64,
    found: Vec<(u32, f64)>,
}

impl VectorScan {
    fn new(spec: VectorSpec, query: &Vector, goal: Goal, wants_most_rows: bool) -> VectorScan {
        let query = spec.components(&query.blob);
        VectorScan {
            spec,
            goal,
            wants_most_rows,
            query_square: dot(&query, &query),
            quantized: QuantizedQuery::new(&query),
            query,
            components: vec![0.0; spec.dimensions],
            nearest: BinaryHeap::new(),
            limit: if let Goal::Within(radius) = goal { radius } else { f64::NAN },
            found: Vec::new(),
        }
    }

    fn look_up(
        mut self,
        column: &VectorColumn,
        among: &RoaringBitmap,
        scope: &dyn QueryScope,
    ) -> Result<Vec<(u32, f64)>, SearchError> {
        for (count, row) in among.iter().flat_map(|id| column.rows_of(id)).enumerate() {
            if count.is_multiple_of(column.block_rows) {
                scope.check_deadline()?;
            }
            let at = row % column.block_rows;
            self.read_rows(&column.blocks[row / column.block_rows], at..at + 1, among);
        }
        Ok(self.finish())
    }

    fn read_blocks(
        mut self,
        blocks: &[RowBlock],
        among: &RoaringBitmap,
        scope: &dyn QueryScope,
    ) -> Result<Vec<(u32, f64)>, SearchError> {
        for block in blocks {
            scope.check_deadline()?;
            self.read_rows(block, 0..block.headers.len(), among);
        }
        Ok(self.finish())
    }

    fn read_rows(&mut self, block: &RowBlock, rows: Range<usize>, among: &RoaringBitmap) {
        let VectorSpec { float_type, dimensions, metric, .. } = self.spec;
        let blob_size = self.spec.blob_size();
        with_wide_vectors(
            #[inline(always)]
            || {
                for row in rows {
                    let header = block.headers[row];
                    let codes = &block.codes[row * dimensions..][..dimensions];
                    if self.wants_most_rows {
                        prefetch_ahead(codes);
                    } else if !among.contains(header.id) {
                        continue;
                    }
                    let bound = self.quantized.lower_bound(metric, codes, header.quantization);
                    // Rounding is monotonic, so the rounded bound holds for the rounded distance.
                    if float_type.round(bound) > self.limit || !among.contains(header.id) {
                        continue;
                    }
                    let blob = &block.blobs[row * blob_size..][..blob_size];
                    float_type.decode(blob, &mut self.components);
                    let exact = metric.distance(&self.query, self.query_square, &self.components);
                    self.record(header.id, header.is_first, float_type.round(exact));
                }
            },
        );
    }

    fn record(&mut self, id: u32, is_first: bool, distance: f64) {
        if compare_distances(distance, self.limit).is_gt() {
            return;
        }
        self.found.push((id, distance));
        if is_first && let Goal::Nearest(k) = self.goal {
            self.nearest.push(sort_key(distance.to_bits() as i64));
            if self.nearest.len() > k {
                self.nearest.pop();
            }
            if self.nearest.len() == k
                && let Some(&farthest) = self.nearest.peek()
            {
                self.limit = f64::from_bits(sort_key(farthest) as u64);
            }
        }
    }

    fn finish(mut self) -> Vec<(u32, f64)> {
        self.found.retain(|&(_, distance)| compare_distances(distance, self.limit).is_le());
        self.found
    }
}

/// The processor's own prefetcher stops at the end of each page.
#[inline(always)]
fn prefetch_ahead(codes: &[i8]) {
    codes.chunks(64).for_each(|line| prefetch(line.as_ptr().wrapping_add(PREFETCH_BYTES)));
}

/// Maps the bits of a float to an integer in the order of [`f64::total_cmp`], and back.
fn sort_key(bits: i64) -> i64 {
    if bits < 0 { bits ^ i64::MAX } else { bits }
}
