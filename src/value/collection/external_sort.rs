//! Builds the index of a collection that may not fit in memory, by an external merge sort.
//! Inserting the members in storage order would read and write a page for each.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::paging::{MemoryCap, PageQueue, PageStore, PageSweep};
use crate::view::ValueKind;
use kvorum_base::threshold::Threshold;
use kvorum_base::wire::{Cursor, WireWrite};

use super::Collection;
use super::cell::{expiry_of, score_of};
use super::expiry::index_entry;
use super::owner_index::OwnerIndex;
use super::score_index::{ScoreIndex, score_sort_key};

/// Bytes of a sorted sequence that are in memory during the merge.
const BLOCK_SIZE: Threshold = Threshold { product: 32 << 10, tests: 256 };

/// A member in sort order: the sort key of its score, its name, and the bits of its score.
type SortedMember = (u64, Box<[u8]>, u64);

/// Sorts `members` and moves them to the page store.
fn write_sorted(members: &mut Vec<SortedMember>, store: &Arc<dyn PageStore>) -> PageQueue {
    members.sort_unstable();
    let (mut blocks, mut block) = (PageQueue::default(), Vec::new());
    for (_, name, score) in members.drain(..) {
        if block.len() >= BLOCK_SIZE.get() {
            blocks.push(store, &block);
            block.clear();
        }
        block.put_u64(score);
        block.put_bytes(&name);
    }
    blocks.push(store, &block);
    blocks
}

fn read_sorted(mut blocks: PageQueue) -> impl Iterator<Item = SortedMember> {
    std::iter::from_fn(move || blocks.pop()).flat_map(|block| {
        let mut cursor = Cursor::new(&block);
        let next = || {
            let score = cursor.u64().ok()?;
            Some((score_sort_key(f64::from_bits(score)), cursor.bytes().ok()?.into(), score))
        };
        std::iter::from_fn(next).collect::<Vec<_>>()
    })
}

/// Takes the members of an index in any order.
struct IndexSorter<'a> {
    store: &'a Arc<dyn PageStore>,
    /// The bytes that it may keep in memory.
    allowance: usize,
    sequences: Vec<PageQueue>,
    members: Vec<SortedMember>,
    size: usize,
}

impl IndexSorter<'_> {
    fn push(&mut self, score: f64, name: &[u8]) {
        self.members.push((score_sort_key(score), name.into(), score.to_bits()));
        self.size += size_of::<SortedMember>() + name.len();
        if self.size >= self.allowance {
            self.sequences.push(write_sorted(&mut self.members, self.store));
            self.size = 0;
        }
    }

    fn finish(self) -> ScoreIndex {
        let IndexSorter { store, allowance, mut sequences, mut members, .. } = self;
        sequences.push(write_sorted(&mut members, store));
        let mut sequences = Vec::from_iter(sequences.into_iter().map(read_sorted));
        let firsts = sequences.iter_mut().enumerate();
        let mut heap: BinaryHeap<_> =
            firsts.filter_map(|(nth, sorted)| Some(Reverse((sorted.next()?, nth)))).collect();
        let (mut index, mut paged_at) = (ScoreIndex::from_sorted(std::iter::empty()), 0);
        while let Some(Reverse(((_, name, score), nth))) = heap.pop() {
            index.insert(f64::from_bits(score), &name);
            heap.extend(sequences[nth].next().map(|member| Reverse((member, nth))));
            if index.memory() > paged_at + allowance {
                index.page_out(&mut PageSweep::of_all(store));
                index.rewind_hand();
                paged_at = index.memory();
            }
        }
        index
    }
}

impl Collection {
    /// Drops the index, until it is [built](Self::build_index) again.
    pub(crate) fn drop_index(&mut self) {
        (self.score_index, self.owner_index, self.expiry_index) = (None, None, None);
    }

    /// Builds the index of a large collection within the memory that `cap` allows.
    pub(crate) fn build_index(&mut self, cap: &MemoryCap) {
        if !self.is_large() {
            return;
        }
        let Some((store, allowance)) = &cap.limit else {
            self.rebuild_score_index();
            self.rebuild_owner_index();
            return self.rebuild_expiry_index();
        };
        let sort = |add_members: &dyn Fn(&mut IndexSorter<'_>)| {
            let (sequences, members) = (Vec::new(), Vec::new());
            let mut sorter =
                IndexSorter { store, allowance: *allowance, sequences, members, size: 0 };
            add_members(&mut sorter);
            sorter.finish()
        };
        if self.kind == ValueKind::Zset {
            let index =
                sort(&|all| self.for_each_cell(|name, cell| all.push(score_of(cell), name)));
            self.score_index = Some(Box::new(index));
        }
        if self.kind == ValueKind::Stream {
            let keys = sort(&|all| self.for_each_owner_key(|key| all.push(0.0, &key)));
            self.owner_index = Some(Box::new(OwnerIndex::of_keys(keys)));
        }
        if self.needs_expiry_index() {
            let index = sort(&|all| {
                self.for_each_cell(|name, cell| {
                    if let Some(at) = expiry_of(cell) {
                        let (score, hash) = index_entry(at, self.seed.hash_key(name));
                        all.push(score, &hash);
                    }
                })
            });
            self.expiry_index = Some(Box::new(index));
        }
    }
}
