//! Builds the score index of a sorted set that may not fit in memory, by an external merge sort.
//! Inserting the members in storage order would read and write a page for each.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::sync::Arc;

use crate::paging::{MemoryCap, PageQueue, PageStore, PageSweep};
use crate::view::ValueKind;
use kvorum_base::threshold::Threshold;
use kvorum_base::wire::{Cursor, WireWrite};

use super::Collection;
use super::cell::score_of;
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

impl Collection {
    /// Drops the score index, until it is [built](Self::build_score_index) again.
    pub(crate) fn drop_score_index(&mut self) {
        self.score_index = None;
    }

    /// Builds the score index of a large sorted set within the memory that `cap` allows.
    pub(crate) fn build_score_index(&mut self, cap: &MemoryCap) {
        if self.kind != ValueKind::Zset || !self.is_large() {
            return;
        }
        let Some((store, allowance)) = &cap.limit else { return self.rebuild_score_index() };
        let (mut sequences, mut members, mut size) = (Vec::new(), Vec::new(), 0);
        self.for_each_cell(|name, cell| {
            let score = score_of(cell);
            members.push((score_sort_key(score), name.into(), score.to_bits()));
            size += size_of::<SortedMember>() + name.len();
            if size >= *allowance {
                sequences.push(read_sorted(write_sorted(&mut members, store)));
                size = 0;
            }
        });
        sequences.push(read_sorted(write_sorted(&mut members, store)));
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
        self.score_index = Some(Box::new(index));
    }
}
