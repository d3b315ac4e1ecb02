//! The vectors of one field.
//!
//! Each vector is a row. Rows are dense: the last one fills the gap that a removal leaves. They are
//! kept in blocks, so that growth copies one block at most, and memory returns block by block.

use std::collections::BTreeSet;

use roaring::RoaringBitmap;

use super::quantize::Quantization;
use super::scan::{Goal, search};
use super::spec::{Vector, VectorSpec};
use crate::error::SearchError;
use crate::scope::QueryScope;

/// The most bytes of components in a block.
const BLOCK_BYTES: usize = 512 << 10;
const BLOCK_ROWS_MAX: usize = 4096;
/// The bytes of an entry in `rows_by_id`, whose nodes are about half full.
const ENTRY_BYTES: usize = 20;

/// What a scan needs of a row besides its codes.
#[derive(Clone, Copy, Debug)]
pub(super) struct RowHeader {
    pub(super) id: u32,
    /// Set for one row of each document.
    pub(super) is_first: bool,
    pub(super) quantization: Quantization,
}

/// Consecutive rows. The parts are apart because a scan seldom reads `blobs`.
#[derive(Default, Debug)]
pub(super) struct RowBlock {
    pub(super) headers: Vec<RowHeader>,
    pub(super) codes: Vec<i8>,
    pub(super) blobs: Vec<u8>,
}

/// The vectors of one field, by document id.
#[derive(Debug)]
pub(crate) struct VectorColumn {
    pub(super) spec: VectorSpec,
    /// A power of two, so that a block's doubling capacity ends at exactly this.
    pub(super) block_rows: usize,
    /// None is empty, and all but the last are full.
    pub(super) blocks: Vec<RowBlock>,
    rows_by_id: BTreeSet<(u32, u32)>,
}

impl VectorColumn {
    pub(crate) fn new(spec: &VectorSpec) -> VectorColumn {
        let block_rows = 1 << (BLOCK_BYTES / spec.blob_size()).min(BLOCK_ROWS_MAX).ilog2();
        VectorColumn { spec: *spec, block_rows, blocks: Vec::new(), rows_by_id: BTreeSet::new() }
    }

    /// Replaces a document's vectors. Its distance from a query is that of the nearest one.
    pub(crate) fn insert(&mut self, id: u32, vectors: Vec<Vector>) {
        self.remove(id);
        for (position, Vector { blob, codes, quantization }) in vectors.into_iter().enumerate() {
            let row = self.rows();
            if row.is_multiple_of(self.block_rows) {
                self.blocks.push(RowBlock::default());
            }
            let block = &mut self.blocks[row / self.block_rows];
            block.headers.push(RowHeader { id, is_first: position == 0, quantization });
            block.codes.extend(codes);
            block.blobs.extend(blob);
            self.rows_by_id.insert((id, row as u32));
        }
    }

    /// Removes a document's vectors, if it has any.
    pub(crate) fn remove(&mut self, id: u32) {
        while let Some(row) = { self.rows_of(id).next_back() } {
            self.rows_by_id.remove(&(id, row as u32));
            self.swap_remove(row);
        }
    }

    /// Moves the last row to `row`, which has left `rows_by_id` already.
    fn swap_remove(&mut self, row: usize) {
        let last_row = self.rows();
        let Some((last, others)) = self.blocks.split_last_mut() else { return };
        let mut target = others.get_mut(row / self.block_rows);
        let at = row % self.block_rows;
        if row != last_row {
            let moved_id = last.headers[last_row % self.block_rows].id;
            self.rows_by_id.remove(&(moved_id, last_row as u32));
            self.rows_by_id.insert((moved_id, row as u32));
        }
        let (code_size, blob_size) = (self.spec.dimensions, self.spec.blob_size());
        move_last(&mut last.headers, target.as_mut().map(|block| &mut block.headers), at, 1);
        move_last(&mut last.codes, target.as_mut().map(|block| &mut block.codes), at, code_size);
        move_last(&mut last.blobs, target.map(|block| &mut block.blobs), at, blob_size);
        if last.headers.is_empty() {
            self.blocks.pop();
            shrink(&mut self.blocks);
        }
    }

    /// The bytes allocated.
    pub(crate) fn memory(&self) -> usize {
        let block_memory = |block: &RowBlock| {
            block.headers.capacity() * size_of::<RowHeader>()
                + block.codes.capacity()
                + block.blobs.capacity()
        };
        let Some((last, full)) = self.blocks.split_last() else { return 0 };
        full.first().map_or(0, block_memory) * full.len()
            + block_memory(last)
            + self.blocks.capacity() * size_of::<RowBlock>()
            + self.rows() * ENTRY_BYTES
    }

    /// The `k` nearest documents of `among`, and all that tie with the last, by ascending distance.
    /// NaN comes last.
    pub(crate) fn nearest(
        &self,
        query: &Vector,
        k: usize,
        among: &RoaringBitmap,
        scope: &dyn QueryScope,
    ) -> Result<Vec<(u32, f64)>, SearchError> {
        if k == 0 {
            return Ok(Vec::new());
        }
        search(self, query, Goal::Nearest(k), among, scope)
    }

    /// The documents of `among` at a distance of at most `radius`, by ascending distance.
    pub(crate) fn within(
        &self,
        query: &Vector,
        radius: f64,
        among: &RoaringBitmap,
        scope: &dyn QueryScope,
    ) -> Result<Vec<(u32, f64)>, SearchError> {
        if radius.is_nan() {
            return Ok(Vec::new());
        }
        // A distance that is reported as the radius must be within it.
        search(self, query, Goal::Within(self.spec.float_type.round(radius)), among, scope)
    }

    pub(super) fn rows(&self) -> usize {
        self.rows_by_id.len()
    }

    pub(super) fn rows_of(&self, id: u32) -> impl DoubleEndedIterator<Item = usize> {
        self.rows_by_id.range((id, 0)..=(id, u32::MAX)).map(|&(_, row)| row as usize)
    }
}

/// Moves the last row of `source`, of `width` items, to row `at` of `target` or else of `source`.
fn move_last<T: Copy>(source: &mut Vec<T>, target: Option<&mut Vec<T>>, at: usize, width: usize) {
    let start = source.len() - width;
    match target {
        Some(target) => target[at * width..][..width].copy_from_slice(&source[start..]),
        None => source.copy_within(start.., at * width),
    }
    source.truncate(start);
    shrink(source);
}

/// Halves, so that a block that fills up again has the capacity of the others.
fn shrink<T>(items: &mut Vec<T>) {
    if items.len() <= items.capacity() / 4 {
        items.shrink_to(items.capacity() / 2);
    }
}
