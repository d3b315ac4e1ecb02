//! The score index of a sorted set: members ordered by score, then name, with lookup by rank in
//! both directions.
//!
//! ```text
//! run   { score f64 little-endian │ name, varint-prefixed } …   in order
//! ```

use std::cmp::Ordering;
use std::ops::Range;

use crate::paging::PageSweep;
use kvorum_base::prefetch::prefetch_all;
use kvorum_base::relocation::RelocationStep;
use kvorum_base::wire::{Cursor, StackBuffer, WireError, WireWrite};

use super::capacity::{copy_fitted, shrink_if_sparse, splice};
use super::chunk::PagedRun;
use super::chunk_list::{BatchVec, ChunkList, ChunkPosition, ElementRun};
use super::relocation::ChunkCursor;

/// A run is split above this size.
const RUN_SIZE_MAX: usize = 512;

/// Target run size when many runs are built at once.
const RUN_SIZE_TARGET: usize = 384;

/// A run below this size is merged with its neighbour.
const RUN_SIZE_MIN: usize = 96;

/// A longer first name does not stay in memory for its page, of which it could be a large part. A
/// search that needs it reads the page.
const HEAD_NAME_SIZE_MAX: usize = 256;

#[derive(Clone, Debug, Default)]
struct ScoreRun {
    bytes: Vec<u8>,
    count: u32,
    /// The score of the first member.
    first_score: f64,
}

impl ElementRun for ScoreRun {
    fn count(&self) -> usize {
        self.count as usize
    }

    #[inline]
    fn lower(&self) -> u64 {
        score_sort_key(self.first_score)
    }
}

impl PagedRun for ScoreRun {
    /// Runs are always at least half full.
    fn memory(&self) -> usize {
        self.bytes.len() + self.bytes.len().div_ceil(4)
    }

    fn relocate(&mut self, step: &mut RelocationStep<'_>) {
        step.relocate_vec(&mut self.bytes);
    }

    fn write(&self, out: &mut Vec<u8>) {
        out.put_varint(u64::from(self.count));
        out.put_bytes(&self.bytes);
    }

    fn read(cursor: &mut Cursor<'_>) -> Result<ScoreRun, WireError> {
        let count = cursor.varint()? as u32;
        Ok(ScoreRun::from_bytes(cursor.bytes()?, count))
    }
}

impl ScoreRun {
    /// A run of `count` encoded members.
    fn from_bytes(bytes: &[u8], count: u32) -> ScoreRun {
        let first_score = ScoreRunIter(bytes).next().map_or(0.0, |(score, _)| score);
        ScoreRun { bytes: copy_fitted(bytes), count, first_score }
    }

    fn items(&self) -> ScoreRunIter<'_> {
        ScoreRunIter(&self.bytes)
    }

    fn push(&mut self, score: f64, name: &[u8]) {
        if self.count == 0 {
            self.first_score = score;
        }
        self.bytes.put(&score.to_le_bytes());
        self.bytes.put_bytes(name);
        self.count += 1;
    }

    fn first_name(&self) -> &[u8] {
        self.items().next().map_or(&[], |(_, name)| name)
    }
}

struct ScoreRunIter<'a>(&'a [u8]);

impl<'a> Iterator for ScoreRunIter<'a> {
    type Item = (f64, &'a [u8]);

    #[inline]
    fn next(&mut self) -> Option<(f64, &'a [u8])> {
        let (score, rest) = self.0.split_first_chunk()?;
        let (mut len, mut shift, mut at) = (0, 0, 0);
        loop {
            let byte = rest[at];
            at += 1;
            len |= usize::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                break;
            }
            shift += 7;
        }
        let (name, rest) = rest[at..].split_at(len);
        self.0 = rest;
        Some((f64::from_le_bytes(*score), name))
    }
}

/// The order of a sorted set. Scores are never NaN, and both zeros compare equal.
#[inline]
pub(crate) fn compare_members(a: (f64, &[u8]), b: (f64, &[u8])) -> Ordering {
    a.0.partial_cmp(&b.0).unwrap_or(Ordering::Equal).then_with(|| a.1.cmp(b.1))
}

/// An integer key that sorts like the score. Both zeros get the same key.
#[inline]
pub(super) fn score_sort_key(score: f64) -> u64 {
    let bits = (score + 0.0).to_bits();
    bits ^ ((bits as i64 >> 63) as u64 | 1 << 63)
}

/// An order-statistic index of a sorted set's members by score, then name.
#[derive(Clone, Debug)]
pub(super) struct ScoreIndex {
    chunks: ChunkList<ScoreRun>,
    /// Total bytes in all runs.
    used_bytes: usize,
}

impl ScoreIndex {
    /// Builds the index from sorted members.
    pub(super) fn from_sorted<'a>(members: impl Iterator<Item = (f64, &'a [u8])>) -> ScoreIndex {
        let (mut runs, mut run, mut used_bytes) = (Vec::new(), ScoreRun::default(), 0);
        for (score, name) in members {
            if run.bytes.len() >= RUN_SIZE_TARGET {
                used_bytes += run.bytes.len();
                runs.push(std::mem::take(&mut run));
            }
            run.push(score, name);
        }
        used_bytes += run.bytes.len();
        runs.push(run);
        ScoreIndex { chunks: ChunkList::from_runs(runs), used_bytes }
    }

    /// The run in which a member is, or would be.
    fn find_run(&self, score: f64, name: &[u8]) -> ChunkPosition {
        let begins = |run: &ScoreRun| match run.first_score.partial_cmp(&score) {
            Some(Ordering::Less) => true,
            Some(Ordering::Equal) => run.first_name() <= name,
            _ => false,
        };
        // Fast path: priority queues pop from the front.
        let first = self.chunks.first();
        if self.chunks.next(first).is_none_or(|second| !begins(self.chunks.run(second))) {
            return first;
        }
        // Names matter only among runs that start with exactly this score, and there is usually at
        // most one.
        let last = self.chunks.find_key(score_sort_key(score));
        let fits = |position: &ChunkPosition| begins(self.chunks.run(*position));
        let near = Some(last).filter(fits).or_else(|| self.chunks.previous(last).filter(fits));
        near.unwrap_or_else(|| self.chunks.find(begins))
    }

    /// Prefetches the runs that cover these scores.
    pub(super) fn prefetch(&self, scores: impl Iterator<Item = f64>) {
        for &position in
            &self.chunks.find_keys(&scores.map(score_sort_key).collect::<BatchVec<u64>>())
        {
            prefetch_all(&self.chunks.run(position).bytes);
        }
    }

    /// How many members come before that score and name.
    pub(super) fn rank(&self, score: f64, name: &[u8]) -> usize {
        let position = self.find_run(score, name);
        let less = |item: &(f64, &[u8])| compare_members(*item, (score, name)) == Ordering::Less;
        self.chunks.count_before(position)
            + self.chunks.run(position).items().take_while(less).count()
    }

    /// How many members come before the first for which `is_below` is false.
    pub(super) fn count_below(&self, is_below: impl Fn(f64, &[u8]) -> bool) -> usize {
        let position =
            self.chunks.find(|run| run.count > 0 && is_below(run.first_score, run.first_name()));
        let below = |(score, name): &(f64, &[u8])| is_below(*score, name);
        self.chunks.count_before(position)
            + self.chunks.run(position).items().take_while(below).count()
    }

    /// Inserts a member that is not in the index.
    pub(super) fn insert(&mut self, score: f64, name: &[u8]) {
        let position = self.find_run(score, name);
        let run = self.chunks.run(position);
        let mut head = StackBuffer::new();
        head.put(&score.to_le_bytes());
        head.put_varint(name.len() as u64);
        self.used_bytes += head.bytes().len() + name.len();
        let mut at = 0;
        let mut items = run.items();
        while let Some(next) = items.next() {
            if compare_members(next, (score, name)) == Ordering::Greater {
                break;
            }
            at = run.bytes.len() - items.0.len();
        }
        self.chunks.update(position, |run| {
            splice(&mut run.bytes, at..at, &[head.bytes(), name]);
            run.count += 1;
            if at == 0 {
                run.first_score = score;
            }
        });
        if self.chunks.run(position).bytes.len() > RUN_SIZE_MAX
            && self.chunks.run(position).count > 1
        {
            self.split(position, at);
        }
    }

    /// Splits a run in two. If it grew at its end, splits near the end, so that a growing set fills
    /// its runs.
    fn split(&mut self, position: ChunkPosition, grew_at: usize) {
        let run = self.chunks.run(position);
        let half = if grew_at * 8 > run.bytes.len() * 7 {
            run.bytes.len() * 7 / 8
        } else {
            run.bytes.len() / 2
        };
        let (mut rest, mut count) = (run.items(), 0);
        while run.bytes.len() - rest.0.len() < half && rest.next().is_some() {
            count += 1;
        }
        let left = &run.bytes[..run.bytes.len() - rest.0.len()];
        let both =
            [ScoreRun::from_bytes(left, count), ScoreRun::from_bytes(rest.0, run.count - count)];
        self.chunks.replace(position, both.into_iter().filter(|run| run.count > 0));
    }

    /// Removes a member, which must be present with that score.
    pub(super) fn remove(&mut self, score: f64, name: &[u8]) {
        let position = self.find_run(score, name);
        let run = self.chunks.run(position);
        let (mut at, mut end) = (0, None);
        let mut items = run.items();
        while let Some(item) = items.next() {
            let after = run.bytes.len() - items.0.len();
            if compare_members(item, (score, name)) == Ordering::Equal {
                end = Some(after);
                break;
            }
            at = after;
        }
        let end = end.expect("the member to remove is in the index");
        self.remove_from_run(position, at..end, 1);
    }

    /// Removes up to `count` members from an index on.
    pub(super) fn remove_range(&mut self, index: usize, mut count: usize) {
        while let Some((position, skip)) = self.chunks.locate(index).filter(|_| count > 0) {
            let run = self.chunks.run(position);
            let (taken, mut items) = (count.min(run.count() - skip), run.items());
            let [start, end] = [skip, taken].map(|members| {
                items.by_ref().take(members).for_each(drop);
                run.bytes.len() - items.0.len()
            });
            self.remove_from_run(position, start..end, taken);
            count -= taken;
        }
    }

    fn remove_from_run(&mut self, position: ChunkPosition, bytes: Range<usize>, count: usize) {
        self.used_bytes -= bytes.len();
        self.chunks.update(position, |run| {
            run.bytes.drain(bytes);
            run.count -= count as u32;
            run.first_score = run.items().next().map_or(0.0, |(score, _)| score);
            shrink_if_sparse(&mut run.bytes);
        });
        self.rebalance(position);
    }

    /// Removes an empty run, or merges a small one with the next.
    fn rebalance(&mut self, position: ChunkPosition) {
        let run = self.chunks.run(position);
        if run.bytes.len() >= RUN_SIZE_MIN || self.chunks.only().is_some() {
            return;
        }
        if run.count == 0 {
            return self.chunks.replace(position, []);
        }
        let Some(next) = self.chunks.next(position) else { return };
        if run.bytes.len() + self.chunks.run(next).bytes.len() < RUN_SIZE_TARGET {
            let mut both = run.clone();
            let next_run = self.chunks.run(next);
            both.bytes.extend_from_slice(&next_run.bytes);
            both.count += next_run.count;
            self.chunks.replace(next, []);
            self.chunks.replace(position, [both]);
        }
    }

    /// The members from an index on, in order.
    pub(super) fn iter_from(&self, index: usize) -> impl Iterator<Item = (f64, &[u8])> {
        let mut next = self.chunks.locate(index);
        let mut items = ScoreRunIter(&[]);
        std::iter::from_fn(move || {
            loop {
                if let Some(item) = items.next() {
                    return Some(item);
                }
                let (position, skip) = next?;
                items = self.chunks.run(position).items();
                for _ in 0..skip {
                    items.next();
                }
                next = self.chunks.next(position).map(|position| (position, 0));
            }
        })
    }

    /// The members before an index, in reverse order.
    pub(super) fn iter_back_from(&self, index: usize) -> impl Iterator<Item = (f64, &[u8])> {
        let mut next = index.checked_sub(1).and_then(|last| self.chunks.locate(last));
        let mut items: Vec<(f64, &[u8])> = Vec::new();
        std::iter::from_fn(move || {
            loop {
                if let Some(item) = items.pop() {
                    return Some(item);
                }
                let (position, last) = next?;
                items.extend(self.chunks.run(position).items().take(last.saturating_add(1)));
                next = self.chunks.previous(position).map(|position| (position, usize::MAX - 1));
            }
        })
    }

    /// The memory of the chunks that have a page.
    pub(super) fn memory_in_store(&self) -> usize {
        self.chunks.memory_in_store()
    }

    /// Whether any chunk has a page.
    pub(super) const fn has_pages(&self) -> bool {
        self.chunks.has_pages()
    }

    /// Advances the CLOCK hand. Returns whether it has passed all chunks.
    pub(super) fn page_out(&mut self, sweep: &mut PageSweep<'_>) -> bool {
        self.chunks.page_out(sweep, |run| {
            let mut head = ScoreRun::default();
            let name = Some(run.first_name()).filter(|name| name.len() <= HEAD_NAME_SIZE_MAX)?;
            head.push(run.first_score, name);
            Some(head)
        })
    }

    /// See [`ChunkList::relocate`].
    pub(super) fn relocate(
        &mut self,
        step: &mut RelocationStep<'_>,
        cursor: &mut ChunkCursor,
    ) -> bool {
        self.chunks.relocate(step, cursor)
    }

    /// Returns the CLOCK hand to the first chunk.
    pub(super) const fn rewind_hand(&mut self) {
        self.chunks.rewind_hand();
    }

    /// Visits `count` members from an index on, in order. The chunks after the first do not stay in
    /// memory if they were paged out.
    pub(super) fn for_each_from(&self, index: usize, count: usize, mut visit: impl FnMut(&[u8])) {
        let Some((position, mut skip)) = self.chunks.locate(index) else { return };
        let (mut left, mut first_run) = (count, position.run());
        for runs in self.chunks.peek_from(position.chunk()) {
            let items = runs[std::mem::take(&mut first_run)..].iter().flat_map(ScoreRun::items);
            for (_, name) in items.skip(std::mem::take(&mut skip)).take(left) {
                visit(name);
                left -= 1;
            }
            if left == 0 {
                return;
            }
        }
    }

    /// Like [`Collection::scan_pruned`](super::Collection::scan_pruned), if all scores are equal.
    pub(super) fn scan_pruned(
        &self,
        names: Range<&[u8]>,
        (limit, measure): (u64, impl Fn(&[u8]) -> u64),
        mut visit: impl FnMut(&[u8]) -> bool,
    ) {
        let first = self.chunks.find(|run| run.first_name() <= names.start);
        let last = self.chunks.chunk_where(|run| run.first_name() < names.end);
        let minimum_of = |run: &ScoreRun| run.items().map(|(_, name)| measure(name)).min();
        self.chunks.scan_pruned((first, last), (limit, minimum_of), |run| {
            run.items().all(|(_, name)| name < names.start || name < names.end && visit(name))
        });
    }

    /// Approximate heap bytes.
    pub(super) fn memory(&self) -> usize {
        self.chunks.memory(self.used_bytes + self.used_bytes / 4)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn score_index_matches_sorted_vec_model(
            steps in proptest::collection::vec((0u16..600, 0i8..5, any::<bool>()), 0..2_500),
        ) {
            let mut score_index = ScoreIndex::from_sorted(std::iter::empty());
            let mut list: Vec<(f64, Vec<u8>)> = Vec::new();
            for (number, score, puts) in steps {
                let (score, name) = (f64::from(score), format!("member {number}").into_bytes());
                let index = list.iter().position(|(_, held)| *held == name);
                if let Some(index) = index {
                    let (old, _) = list.remove(index);
                    score_index.remove(old, &name);
                }
                if puts {
                    let at = list.partition_point(|(s, n)| compare_members((*s, n), (score, &name)).is_lt());
                    prop_assert_eq!(score_index.rank(score, &name), at);
                    list.insert(at, (score, name.clone()));
                    score_index.insert(score, &name);
                }
            }
            let all: Vec<_> = score_index.iter_from(0).map(|(s, n)| (s, n.to_vec())).collect();
            prop_assert_eq!(&all, &list);
            let half = list.len() / 2;
            let back: Vec<_> = score_index.iter_back_from(half).map(|(s, n)| (s, n.to_vec())).collect();
            prop_assert_eq!(back, list[..half].iter().rev().cloned().collect::<Vec<_>>());
            let from: Vec<_> = score_index.iter_from(half).map(|(s, n)| (s, n.to_vec())).collect();
            prop_assert_eq!(from, list[half..].to_vec());
            for bound in -1..6 {
                let below = list.partition_point(|(score, _)| *score < f64::from(bound));
                prop_assert_eq!(score_index.count_below(|score, _| score < f64::from(bound)), below);
            }
            prop_assert_eq!(score_index.used_bytes, score_index.chunks.iter().map(|run| run.bytes.len()).sum::<usize>());
        }
    }
}
