//! [Paging](crate::paging) of a collection's leaves and index.
//!
//! ```text
//! page of leaves   { hlc u64 │ lower u64 │ count varint │ capacity varint │ bytes, prefixed } …
//! ```

use std::sync::Arc;

use crate::compressed::PackedBytes;
use crate::paging::{PAGED_SIZE_MIN, PageStore, PageSweep};
use kvorum_base::relocation::RelocationStep;
use kvorum_base::time::Dot;
use kvorum_base::unlikely;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::Collection;
use super::cell::for_each_cell_dot;
use super::chunk::PagedRun;
use super::leaf::{Cell, CellUpdate, Leaf, LeafContext, LeafItem};
use super::score_index::ScoreIndex;

/// The chunks that a change visits, and the bytes that it pages out, to make space for itself.
const RECLAIM_VISITS: usize = 4_096;
const RECLAIM_SIZE: usize = 256 << 10;

impl PagedRun for Leaf {
    fn memory(&self) -> usize {
        self.bytes.capacity()
    }

    fn relocate(&mut self, step: &mut RelocationStep<'_>) {
        step.relocate_vec(&mut self.bytes);
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.put_u64(self.hlc);
        out.put_u64(self.lower);
        out.put_varint(u64::from(self.count));
        out.put_varint(self.bytes.capacity() as u64);
        out.put_bytes(&self.bytes);
    }

    fn read(cursor: &mut Cursor<'_>) -> Result<Leaf, WireError> {
        let (hlc, lower, count) = (cursor.u64()?, cursor.u64()?, cursor.varint()? as u32);
        let mut bytes = Vec::with_capacity(cursor.varint()? as usize);
        bytes.extend_from_slice(cursor.bytes()?);
        Ok(Leaf { bytes, hlc, lower, count, ..Leaf::default() })
    }
}

/// A leaf with only the name of a list leaf's first element.
fn head_of(leaf: &Leaf, context: LeafContext<'_>) -> Leaf {
    let (first, mut dot) = (leaf.item(context, 0), Dot::default());
    for_each_cell_dot(&first.cell, |one| dot = one);
    let mut head = Leaf { hlc: leaf.hlc, lower: leaf.lower, ..Leaf::default() };
    let empty = CellUpdate::Single { dot, value: PackedBytes::raw(&[]), expire_at: None };
    head.push(context, first.name.bytes(), &empty);
    head
}

impl Collection {
    /// The score index of a sorted set, the expiry index of a hash, or the owner keys of a stream.
    pub(super) fn paged_index(&self) -> Option<&ScoreIndex> {
        let boxed = self.score_index.as_deref().or(self.expiry_index.as_deref());
        boxed.or_else(|| self.owner_index.as_ref()?.keys.as_ref())
    }

    pub(super) fn paged_index_mut(&mut self) -> Option<&mut ScoreIndex> {
        let boxed = self.score_index.as_deref_mut().or(self.expiry_index.as_deref_mut());
        boxed.or_else(|| self.owner_index.as_mut()?.keys.as_mut())
    }

    /// The memory of the chunks that have a page.
    pub(crate) fn memory_in_store(&self) -> usize {
        self.chunks.memory_in_store() + self.paged_index().map_or(0, ScoreIndex::memory_in_store)
    }

    /// Whether any chunk has a page.
    pub(crate) fn has_pages(&self) -> bool {
        self.chunks.has_pages() || self.paged_index().is_some_and(ScoreIndex::has_pages)
    }

    /// Whether the collection goes to disk by chunks.
    pub(crate) fn is_paged_by_chunks(&self) -> bool {
        self.used_bytes >= PAGED_SIZE_MIN.get() && self.is_large() || self.has_pages()
    }

    /// Advances the CLOCK hand. Returns whether it has passed all chunks.
    pub(crate) fn page_out(&mut self, sweep: &mut PageSweep<'_>) -> bool {
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        let head =
            |leaf: &Leaf| (context.kind.is_ordered_by_name()).then(|| head_of(leaf, context));
        self.chunks.page_out(sweep, head)
            && self.paged_index_mut().is_none_or(|index| index.page_out(sweep))
    }

    /// The chunk of a name and its page store, if loading it would exceed the
    /// [quota](crate::paging::LoadQuota). Lists and streams are mostly used at adjacent places.
    fn chunk_beyond_quota(&self, name: &[u8]) -> Option<(usize, &Arc<dyn PageStore>)> {
        let hash = (!self.kind.is_ordered_by_name()).then(|| self.seed.hash_key(name))?;
        let chunk = self.chunks.chunk_of(hash);
        Some((chunk, self.chunks.exhausted_store(chunk)?))
    }

    /// A copy of the leaf of a name, if the quota does not allow to cache its chunk.
    #[cold]
    fn peek_leaf(&self, name: &[u8]) -> Option<Leaf> {
        let (leaves, hash) =
            (self.chunks.peek(self.chunk_beyond_quota(name)?.0), self.seed.hash_key(name));
        Some(leaves[leaves.partition_point(|leaf| leaf.lower <= hash).saturating_sub(1)].clone())
    }

    /// That, for a lookup that may be one of many in a command.
    #[inline]
    pub(crate) fn uncached_leaf(&self, name: &[u8]) -> Option<Leaf> {
        if unlikely!(self.chunks.has_pages()) { self.peek_leaf(name) } else { None }
    }

    /// The named element of such a leaf.
    #[cold]
    pub(super) fn item_in<'l>(&'l self, leaf: &'l Leaf, name: &[u8]) -> Option<LeafItem<'l>> {
        Some(leaf.item(self.leaf_context(), leaf.view().find(self.kind, name)?))
    }

    /// The cell of a name, from its [uncached leaf](Self::uncached_leaf) if it has one.
    #[inline]
    pub(crate) fn cell_in<'l>(&'l self, leaf: Option<&'l Leaf>, name: &[u8]) -> Option<Cell<'l>> {
        match leaf {
            Some(leaf) => self.item_in(leaf, name).map(|item| item.cell),
            None => self.cell(name),
        }
    }

    /// Pages out some chunks if a change of `name` would exceed the quota.
    #[cold]
    pub(super) fn make_space_for(&mut self, name: &[u8]) {
        let Some(store) = self.chunk_beyond_quota(name).map(|(_, it)| it.clone()) else { return };
        let mut sweep = PageSweep::new(&store, RECLAIM_VISITS, RECLAIM_SIZE);
        // The first revolution may only clear the chunks' visited flags.
        for _ in 0..2 {
            if self.page_out(&mut sweep) {
                self.rewind_hand();
            }
        }
        store.load_quota().inspect(|quota| quota.refund(sweep.freed));
    }

    /// Returns the CLOCK hand to the first chunk.
    pub(crate) fn rewind_hand(&mut self) {
        self.chunks.rewind_hand();
        self.paged_index_mut().into_iter().for_each(ScoreIndex::rewind_hand);
    }
}
