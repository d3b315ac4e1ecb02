//! A two-level list of short runs of elements, with lookup by index or key. It is generic over the
//! run type.
//!
//! ```text
//! chunks   ┌ 912 elements ────────────┐┌ 873 ────┐ …   counts and keys in parallel arrays
//! runs     ┌ 14 ┐┌ 18 ┐┌ 11 ┐ …  < 64                  a few hundred bytes each
//! ```
//!
//! An index is found by summing counts, first of chunks, then of runs; a key by two binary
//! searches. Inserting or removing a run moves at most one chunk's runs. This is a B-tree of fixed
//! height, which is enough: a million elements take a few thousand chunks.
//!
//! Clones share their chunks (copy-on-write), so cloning a large collection is cheap and does not
//! block other requests. A chunk may be [paged out](crate::paging); a search reads only the
//! chunk that it ends in.
//!
//! Invariants: there is at least one run. A run is empty only if it is the only one, and a single
//! run is stored outside any chunk. The cached counts and keys match the runs.

use std::borrow::Cow;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::paging::{PageStore, PageSweep};
use kvorum_base::branch_hint::cold_path;
use kvorum_base::prefetch::prefetch;
use kvorum_base::relocation::RelocationStep;
use kvorum_base::threshold::Threshold;

use super::chunk::{Chunk, PAGE_OVERHEAD, PagedRun, memory_of};
use super::relocation::ChunkCursor;
use super::slice_deque::SliceDeque;

/// Maximum runs per chunk. With one more, it exactly fills a power-of-two vector.
const RUNS_MAX: Threshold = Threshold { product: 63, tests: 15 };

/// Runs in a newly built or split chunk.
const RUNS_TARGET: Threshold =
    Threshold { product: RUNS_MAX.product.div_ceil(2), tests: RUNS_MAX.tests.div_ceil(2) };

/// A chunk that takes more memory than this is split when it is paged out.
const PAGE_MEMORY_MAX: Threshold = Threshold { product: 36 << 10, tests: 4 << 10 };

/// Counts are summed in branch-free blocks of this length.
const SUM_BLOCK_LEN: usize = 64;

/// One item per lookup in a batched search.
pub(crate) type BatchVec<T> = SmallVec<T, 32>;

/// A short sequence of elements.
pub(super) trait ElementRun {
    /// Number of elements.
    fn count(&self) -> usize;

    /// The lowest key that belongs in this run, if runs are ordered by hashes or other numbers.
    fn lower(&self) -> u64 {
        0
    }
}

/// The position of a run in a chunk list.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct ChunkPosition {
    chunk: usize,
    run: usize,
}

impl ChunkPosition {
    /// The index of its chunk.
    pub(super) const fn chunk(self) -> usize {
        self.chunk
    }

    /// Its index within the chunk.
    pub(super) const fn run(self) -> usize {
        self.run
    }
}

/// A two-level, copy-on-write list of runs.
#[derive(Clone, Debug)]
pub(super) struct ChunkList<R> {
    /// A single run is stored inline, without allocation.
    only: Option<R>,
    chunks: SliceDeque<Arc<Chunk<R>>>,
    /// Each chunk's first key and element count, so that a search does not touch the chunks it
    /// skips.
    lower_bounds: SliceDeque<u64>,
    counts: SliceDeque<u32>,
    /// Total number of elements and of runs.
    len: usize,
    runs: usize,
    /// The memory that the chunks with a page would take if they were resident, and their number.
    paged_bytes: usize,
    pages: u32,
    /// The next chunk that the CLOCK hand visits.
    hand: u32,
}

fn count_of<R: ElementRun>(runs: &[R]) -> usize {
    runs.iter().map(R::count).sum()
}

/// One step of a binary search. All searches probe the same positions, so later ones hit the cache.
#[inline]
fn search_step<R: ElementRun>(runs: &[R], run: usize, step: u32, key: u64) -> usize {
    let next = (run + (1 << step)).min(runs.len() - 1);
    std::hint::select_unpredictable(runs[next].lower() <= key, next, run)
}

impl<R: PagedRun> ChunkList<R> {
    /// No runs; valid only during construction.
    const EMPTY: ChunkList<R> = ChunkList {
        only: None,
        chunks: SliceDeque::new(),
        lower_bounds: SliceDeque::new(),
        counts: SliceDeque::new(),
        len: 0,
        runs: 0,
        paged_bytes: 0,
        pages: 0,
        hand: 0,
    };

    /// A list of one run.
    pub(super) fn from_run(run: R) -> ChunkList<R> {
        ChunkList { len: run.count(), runs: 1, only: Some(run), ..ChunkList::EMPTY }
    }

    /// A list of one or more runs.
    pub(super) fn from_runs(runs: impl IntoIterator<Item = R>) -> ChunkList<R> {
        let (mut chunk_list, mut runs) = (ChunkList::EMPTY, runs.into_iter().peekable());
        while runs.peek().is_some() {
            chunk_list.add_chunk(
                chunk_list.chunks.len(),
                runs.by_ref().take(RUNS_TARGET.get()).collect(),
            );
        }
        assert!(chunk_list.runs > 0, "a chunk list has at least one run");
        chunk_list.unpack_only();
        chunk_list
    }

    fn add_chunk(&mut self, at: usize, runs: Vec<R>) {
        let count = count_of(&runs);
        self.len += count;
        self.runs += runs.len();
        self.insert_chunk(at, runs[0].lower(), count, Chunk::new(runs));
    }

    fn insert_chunk(&mut self, at: usize, lower: u64, count: usize, chunk: Chunk<R>) {
        self.counts.insert(at, count as u32, || 0);
        self.lower_bounds.insert(at, lower, || 0);
        self.chunks.insert(at, Arc::new(chunk), Self::placeholder);
    }

    fn placeholder() -> Arc<Chunk<R>> {
        Arc::new(Chunk::new(Vec::new()))
    }

    /// The runs of a chunk, for changing them.
    #[inline]
    fn chunk_mut(&mut self, at: usize) -> &mut Vec<R> {
        let chunk = Arc::make_mut(&mut self.chunks[at]);
        if let Some(memory) = chunk.page_memory() {
            cold_path();
            self.paged_bytes -= memory;
            self.pages -= 1;
        }
        chunk.runs_mut()
    }

    /// Moves the run inline if only one is left.
    fn unpack_only(&mut self) {
        if self.runs == 1 {
            *self = ChunkList::from_run(self.chunk_mut(0).remove(0));
        }
    }

    #[inline]
    fn recount(&mut self, chunk: usize, removed: usize, added: usize) {
        self.counts[chunk] = self.counts[chunk] + added as u32 - removed as u32;
        self.len = self.len + added - removed;
    }

    /// The runs of a chunk.
    #[inline]
    fn chunk(&self, at: usize) -> &[R] {
        self.chunks.get(at).map_or(self.only.as_slice(), |chunk| chunk.runs())
    }

    /// The number of runs in a chunk.
    #[inline]
    fn chunk_len(&self, at: usize) -> usize {
        self.chunks.get(at).map_or(1, |chunk| chunk.len())
    }

    /// Whether the run at `position` is in memory.
    pub(super) fn is_loaded(&self, position: ChunkPosition) -> bool {
        self.chunks.get(position.chunk).is_none_or(|chunk| chunk.loaded().is_some())
    }

    /// [`Chunk::exhausted_store`] of the chunk with this index.
    pub(super) fn exhausted_store(&self, chunk: usize) -> Option<&Arc<dyn PageStore>> {
        self.chunks.get(chunk)?.exhausted_store()
    }

    /// The runs of a chunk, for a scan: they do not stay in memory if they were paged out.
    #[inline]
    pub(super) fn peek(&self, chunk: usize) -> Cow<'_, [R]> {
        self.chunks.get(chunk).map_or(Cow::Borrowed(self.only.as_slice()), |chunk| chunk.peek())
    }

    /// The same, but it counts as a use of a chunk that is in memory.
    #[inline]
    pub(super) fn read(&self, chunk: usize) -> Cow<'_, [R]> {
        match self.is_loaded(ChunkPosition { chunk, run: 0 }) {
            true => Cow::Borrowed(self.chunk(chunk)),
            false => self.peek(chunk),
        }
    }

    /// The number of chunks. A single run counts as one.
    pub(super) fn chunk_count(&self) -> usize {
        self.chunks.len().max(1)
    }

    /// [Peeks](Self::peek) at each chunk from the one with this index on.
    pub(super) fn peek_from(&self, chunk: usize) -> impl Iterator<Item = Cow<'_, [R]>> {
        (chunk..self.chunk_count()).map(|chunk| self.peek(chunk))
    }

    /// The chunk that has the element with this index, and how many precede it there. It loads none.
    pub(super) fn chunk_at(&self, mut index: usize) -> (usize, usize) {
        let holds = |&count: &u32| index.checked_sub(count as usize).map(|it| index = it).is_none();
        (self.counts.iter().position(holds).unwrap_or(self.counts.len()), index)
    }

    /// Visits the runs from `first` to the end of the chunk `last`, while `visit` returns `true`.
    /// Skips the chunks in between whose [minimum](Chunk::minimum) is above `limit`.
    pub(super) fn scan_pruned(
        &self,
        (first, last): (ChunkPosition, usize),
        (limit, minimum_of): (u64, impl Fn(&R) -> Option<u64>),
        mut visit: impl FnMut(&R) -> bool,
    ) {
        for at in first.chunk..=last {
            let can_skip = limit < u64::MAX && at != first.chunk && at != last;
            if can_skip && self.chunks[at].minimum(&minimum_of) > limit {
                continue;
            }
            let start = if at == first.chunk { first.run } else { 0 };
            if !self.peek(at)[start..].iter().all(&mut visit) {
                return;
            }
        }
    }

    /// The first run of the chunk after that of `position`.
    pub(super) fn next_chunk(&self, position: ChunkPosition) -> Option<ChunkPosition> {
        let chunk = position.chunk + 1;
        (chunk < self.chunks.len()).then_some(ChunkPosition { chunk, run: 0 })
    }

    /// The last run of the chunk before that of `position`.
    pub(super) fn previous_chunk(&self, position: ChunkPosition) -> Option<ChunkPosition> {
        let chunk = position.chunk.checked_sub(1)?;
        Some(ChunkPosition { chunk, run: self.chunk_len(chunk) - 1 })
    }

    /// The only run, if there is only one.
    #[inline]
    pub(super) const fn only(&self) -> Option<&R> {
        self.only.as_ref()
    }

    /// How many elements there are.
    pub(super) const fn len(&self) -> usize {
        self.len
    }

    /// The first run.
    pub(super) const fn first(&self) -> ChunkPosition {
        ChunkPosition { chunk: 0, run: 0 }
    }

    /// The last run.
    #[inline]
    pub(super) fn last(&self) -> ChunkPosition {
        let chunk = self.chunks.len().saturating_sub(1);
        ChunkPosition { chunk, run: self.chunk_len(chunk) - 1 }
    }

    /// The chunk in which [`ChunkList::find`] ends.
    pub(super) fn chunk_where(&self, mut begins: impl FnMut(&R) -> bool) -> usize {
        self.chunks.partition_point(|chunk| begins(chunk.head())).saturating_sub(1)
    }

    /// The last run for which `begins` is true, or else the first run. The predicate must be true
    /// for a prefix of the runs and false for the rest.
    pub(super) fn find(&self, mut begins: impl FnMut(&R) -> bool) -> ChunkPosition {
        let chunk = self.chunk_where(&mut begins);
        ChunkPosition { chunk, run: self.chunk(chunk).partition_point(begins).saturating_sub(1) }
    }

    /// The last run whose key is not above `key`, or the first one.
    pub(super) fn find_key(&self, key: u64) -> ChunkPosition {
        let chunk = self.chunk_of(key);
        let runs = self.chunk(chunk);
        ChunkPosition {
            chunk,
            run: (0..=RUNS_MAX.get().ilog2())
                .rev()
                .fold(0, |run, step| search_step(runs, run, step, key)),
        }
    }

    /// Batched `ChunkList::find_key`. The searches advance in lockstep, so their cache misses
    /// overlap.
    pub(super) fn find_keys(&self, keys: &[u64]) -> BatchVec<ChunkPosition> {
        let mut positions = self.chunks_of(keys);
        let chunks: BatchVec<&[R]> =
            positions.iter().map(|position| self.chunk(position.chunk)).collect();
        for step in (0..=RUNS_MAX.get().ilog2()).rev() {
            for ((position, runs), &key) in positions.iter_mut().zip(&chunks).zip(keys) {
                position.run = search_step(runs, position.run, step, key);
            }
        }
        positions
    }

    /// Like [`ChunkList::find_key`], for keys that are hashes.
    pub(super) fn find_hash(&self, hash: u64) -> ChunkPosition {
        self.walk(self.guess(self.chunk_of(hash), hash), hash)
    }

    /// Batched `ChunkList::find_hash`, with overlapping cache misses.
    pub(super) fn find_hashes(&self, hashes: &[u64]) -> BatchVec<ChunkPosition> {
        let mut positions = self.chunks_of(hashes);
        for (position, &hash) in positions.iter_mut().zip(hashes) {
            *position = self.guess(position.chunk, hash);
            let run = std::ptr::from_ref(self.run(*position));
            (-2..=3).for_each(|offset| prefetch(run.wrapping_offset(offset)));
        }
        positions
            .iter_mut()
            .zip(hashes)
            .for_each(|(position, &hash)| *position = self.walk(*position, hash));
        positions
    }

    /// The chunk that covers a key.
    #[inline]
    pub(super) fn chunk_of(&self, key: u64) -> usize {
        self.lower_bounds.partition_point(|&lower| lower <= key).saturating_sub(1)
    }

    /// The runs of that chunk, and the key at which the next one starts.
    pub(super) fn runs_around(&self, key: u64) -> (&[R], Option<u64>) {
        let chunk = self.chunk_of(key);
        (self.chunk(chunk), self.lower_bounds.get(chunk + 1).copied())
    }

    /// The first position in each key's chunk. Prefetches the chunk headers.
    fn chunks_of(&self, keys: &[u64]) -> BatchVec<ChunkPosition> {
        let mut positions = BatchVec::from_iter(std::iter::repeat_n(self.first(), keys.len()));
        let mut left = self.lower_bounds.len();
        while left > 1 {
            let half = left / 2;
            for (ChunkPosition { chunk, .. }, &key) in positions.iter_mut().zip(keys) {
                let next = *chunk + half;
                *chunk =
                    std::hint::select_unpredictable(self.lower_bounds[next] <= key, next, *chunk);
            }
            left -= half;
        }
        for position in &positions {
            if let Some(runs) = self.chunks.get(position.chunk) {
                // The reference counts precede the data.
                prefetch(Arc::as_ptr(runs).wrapping_byte_sub(16));
                prefetch(Arc::as_ptr(runs).wrapping_byte_add(16));
                prefetch(&raw const self.counts[position.chunk]);
            }
        }
        positions
    }

    /// Hashes are uniformly distributed, so a guess is nearly right (interpolation search, Perl et
    /// al., 1978): two or three memory accesses instead of a logarithmic number.
    #[inline]
    fn guess(&self, chunk: usize, hash: u64) -> ChunkPosition {
        let from = self.lower_bounds.get(chunk).copied().unwrap_or(0);
        let to = self.lower_bounds.get(chunk + 1).copied().unwrap_or(u64::MAX);
        // Scale to 32 bits so that the product fits; that is precise enough for a guess.
        let shift = 32u32.saturating_sub((to - from).leading_zeros());
        let (part, whole) = (hash.saturating_sub(from) >> shift, ((to - from) >> shift).max(1));
        let count = self.chunk_len(chunk) as u64;
        ChunkPosition { chunk, run: (part * count / whole).min(count - 1) as usize }
    }

    /// Walks from any run in the right chunk to the run of `hash`.
    #[inline]
    fn walk(&self, ChunkPosition { chunk, mut run }: ChunkPosition, hash: u64) -> ChunkPosition {
        let runs = self.chunk(chunk);
        while run > 0 && runs[run].lower() > hash {
            run -= 1;
        }
        while runs.get(run + 1).is_some_and(|next| next.lower() <= hash) {
            run += 1;
        }
        ChunkPosition { chunk, run }
    }

    /// The run that contains the element at `index`, and its index in that run; `None` past the
    /// end.
    pub(super) fn locate(&self, mut index: usize) -> Option<(ChunkPosition, usize)> {
        if index >= self.len {
            return None;
        }
        // Fast path: lookups at either end are common.
        if index < self.run(self.first()).count() {
            return Some((self.first(), index));
        }
        let last = self.last();
        let before_last = self.len - self.run(last).count();
        if index >= before_last {
            return Some((last, index - before_last));
        }
        let mut holds = |count: usize| index.checked_sub(count).map(|rest| index = rest).is_none();
        let mut sums = self.counts.chunks(SUM_BLOCK_LEN).map(|some| some.iter().sum::<u32>());
        let from = sums.position(|sum| holds(sum as usize))? * SUM_BLOCK_LEN;
        let chunk = from + self.counts[from..].iter().position(|&count| holds(count as usize))?;
        // Count from the nearer end: each skipped run costs a cache line.
        let (runs, count) = (self.chunk(chunk), self.counts[chunk] as usize);
        let (front, back) = runs.split_at(runs.len() * index / count);
        let is_front = front.len() < back.len();
        let passed = if is_front { front } else { back };
        passed.iter().for_each(|run| prefetch(run));
        let mut before = if is_front { count_of(front) } else { count - count_of(back) };
        let mut run = front.len();
        while before > index {
            run -= 1;
            before -= runs[run].count();
        }
        while before + runs[run].count() <= index {
            before += runs[run].count();
            run += 1;
        }
        Some((ChunkPosition { chunk, run }, index - before))
    }

    /// Number of elements before a run.
    pub(super) fn count_before(&self, position: ChunkPosition) -> usize {
        let chunks: u32 = self.counts[..position.chunk].iter().sum();
        chunks as usize + count_of(&self.chunk(position.chunk)[..position.run])
    }

    #[inline]
    pub(super) fn run(&self, position: ChunkPosition) -> &R {
        &self.chunk(position.chunk)[position.run]
    }

    /// The run after that one.
    pub(super) fn next(&self, position: ChunkPosition) -> Option<ChunkPosition> {
        let ChunkPosition { chunk, run } = position;
        if run + 1 < self.chunk_len(chunk) {
            return Some(ChunkPosition { chunk, run: run + 1 });
        }
        self.next_chunk(position)
    }

    /// The run before that one.
    pub(super) fn previous(&self, position: ChunkPosition) -> Option<ChunkPosition> {
        let ChunkPosition { chunk, run } = position;
        if run > 0 {
            return Some(ChunkPosition { chunk, run: run - 1 });
        }
        self.previous_chunk(position)
    }

    /// Every run, in order. Loads the chunks that it reaches.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &R> {
        (0..self.chunk_count()).flat_map(|chunk| self.chunk(chunk))
    }

    /// Mutates every run. The callback must not change counts or keys.
    pub(super) fn for_each_mut(&mut self, mut act: impl FnMut(&mut R)) {
        (0..self.chunks.len()).for_each(|at| self.chunk_mut(at).iter_mut().for_each(&mut act));
        self.only.iter_mut().for_each(act);
    }

    /// Changes a run.
    #[inline]
    pub(super) fn update<T>(
        &mut self,
        position: ChunkPosition,
        act: impl FnOnce(&mut R) -> T,
    ) -> T {
        let run = match &mut self.only {
            Some(only) => only,
            None => &mut self.chunk_mut(position.chunk)[position.run],
        };
        let before = run.count();
        let done = act(run);
        let (after, lower) = (run.count(), run.lower());
        if self.only.is_some() {
            self.len = after;
            return done;
        }
        self.recount(position.chunk, before, after);
        if position.run == 0 {
            self.lower_bounds[position.chunk] = lower;
        }
        done
    }

    /// Replaces a run with `with`. If `with` is empty and this is the only run, the run stays and
    /// must be empty.
    pub(super) fn replace(&mut self, position: ChunkPosition, with: impl IntoIterator<Item = R>) {
        let mut with = with.into_iter();
        let Some(first) = with.next() else { return self.remove(position) };
        self.update(position, |run| *run = first);
        with.fold(position, |before, run| {
            self.insert(ChunkPosition { run: before.run + 1, ..before }, run)
        });
    }

    fn remove(&mut self, ChunkPosition { chunk, run }: ChunkPosition) {
        if self.only.is_some() {
            debug_assert_eq!(self.len(), 0, "the only run can be removed only when empty");
            return;
        }
        let removed = self.chunk_mut(chunk).remove(run);
        self.recount(chunk, removed.count(), 0);
        self.runs -= 1;
        if self.chunk_len(chunk) == 0 {
            self.chunks.remove(chunk, Self::placeholder);
            self.lower_bounds.remove(chunk, || 0);
            self.counts.remove(chunk, || 0);
        } else if run == 0 {
            self.lower_bounds[chunk] = self.chunk(chunk)[0].lower();
        }
        self.unpack_only();
    }

    /// Inserts a run before the one at `position`, or after the last of its chunk. Returns its
    /// position.
    fn insert(&mut self, position: ChunkPosition, run: R) -> ChunkPosition {
        if let Some(only) = self.only.take() {
            *self = ChunkList::EMPTY;
            self.add_chunk(0, vec![only]);
        }
        self.recount(position.chunk, 0, run.count());
        self.runs += 1;
        if position.run == 0 {
            self.lower_bounds[position.chunk] = run.lower();
        }
        let runs = self.chunk_mut(position.chunk);
        if runs.len() == runs.capacity() {
            runs.reserve_exact((runs.len() + 1).next_power_of_two() - runs.len());
        }
        runs.insert(position.run, run);
        if runs.len() <= RUNS_MAX.get() {
            return position;
        }
        let back = runs.split_off(RUNS_TARGET.get());
        self.recount(position.chunk, count_of(&back), 0);
        self.runs -= back.len();
        self.add_chunk(position.chunk + 1, back);
        position
            .run
            .checked_sub(RUNS_TARGET.get())
            .map_or(position, |run| ChunkPosition { chunk: position.chunk + 1, run })
    }

    /// Adds a run at the front or back. It must not stay empty.
    pub(super) fn push_run(&mut self, first: bool, run: R) -> ChunkPosition {
        let (end, beyond) = if first { (self.first(), 0) } else { (self.last(), 1) };
        if self.chunk_len(end.chunk) < RUNS_MAX.get() {
            return self.insert(ChunkPosition { run: end.run + beyond, ..end }, run);
        }
        // Growth at an end leaves full chunks behind.
        self.add_chunk(end.chunk + beyond, vec![run]);
        ChunkPosition { chunk: end.chunk + beyond, run: 0 }
    }

    /// Approximate heap bytes of the list, if all runs' contents together have `contents` bytes.
    /// Chunks that have a page do not count.
    pub(super) fn memory(&self, contents: usize) -> usize {
        if self.runs == 1 {
            return contents;
        }
        // Per chunk: itself, its reference counts, pointer, key and count.
        let chunks = self.chunks.len() * (size_of::<Chunk<R>>() + 16 + 8 + 8 + 4);
        // Vectors that grow by doubling are three quarters full on average.
        let runs = contents + self.runs * size_of::<R>() * 4 / 3;
        runs.saturating_sub(self.paged_bytes) + chunks * 4 / 3 + self.pages as usize * PAGE_OVERHEAD
    }

    /// The memory of the chunks that have a page.
    pub(super) fn memory_in_store(&self) -> usize {
        if self.has_pages() {
            self.chunks.iter().map(|chunk| chunk.memory_in_store()).sum()
        } else {
            0
        }
    }

    /// Whether any chunk has a page.
    pub(super) const fn has_pages(&self) -> bool {
        self.pages > 0
    }

    /// Advances the CLOCK hand, and returns whether it has passed all chunks. `head_of` gives what
    /// [`ChunkList::find`] needs of a chunk's first run, if that is used.
    pub(super) fn page_out(
        &mut self,
        sweep: &mut PageSweep<'_>,
        head_of: impl Fn(&R) -> Option<R>,
    ) -> bool {
        while let Some(chunk) = self.chunks.get(self.hand as usize) {
            if sweep.visits_left == 0 || sweep.freed >= sweep.freed_max {
                return false;
            }
            let (at, memory) = (self.hand as usize, chunk.loaded().map(memory_of));
            sweep.visits_left -= 1;
            self.hand += 1;
            let is_shared = sweep.takes_all && Arc::strong_count(chunk) > 1;
            if memory.is_none() && !is_shared {
                continue;
            }
            let memory = memory.unwrap_or(0);
            if !sweep.takes_all && chunk.take_visited() {
                sweep.spared += memory;
            } else if let Some(uncached) = chunk.uncached() {
                self.chunks[at] = Arc::new(uncached);
                sweep.freed += memory;
            } else if self.write_chunk(at, sweep, &head_of).is_some() {
                sweep.freed += memory;
            } else {
                // The page store is full.
                self.hand = self.chunks.len() as u32;
            }
        }
        true
    }

    /// Relocates the chunks from `cursor` on, at least one. Returns whether it has passed all.
    pub(super) fn relocate(
        &mut self,
        step: &mut RelocationStep<'_>,
        cursor: &mut ChunkCursor,
    ) -> bool {
        if cursor.next == cursor.passed {
            self.only.iter_mut().for_each(|run| run.relocate(step));
            self.chunks.relocate(step);
            self.lower_bounds.relocate(step);
            self.counts.relocate(step);
        }
        for chunk in self.chunks.iter_mut().skip(cursor.next - cursor.passed) {
            Chunk::relocate(chunk, step);
            cursor.next += 1;
            if step.is_exhausted() {
                return false;
            }
        }
        cursor.passed += self.chunks.len();
        true
    }

    /// Replaces a resident chunk by pages. `None`, having done nothing, if there is no space.
    fn write_chunk(
        &mut self,
        at: usize,
        sweep: &PageSweep<'_>,
        head_of: impl Fn(&R) -> Option<R>,
    ) -> Option<()> {
        let mut rest = self.chunks[at].loaded()?;
        let mut written = SmallVec::<(u64, usize, Chunk<R>), 1>::new();
        while !rest.is_empty() {
            let pages = memory_of(rest).div_ceil(PAGE_MEMORY_MAX.get()).max(1);
            let runs = rest.split_off(..rest.len().div_ceil(pages))?;
            let chunk = Chunk::write(runs, head_of(&runs[0]), sweep.store)?;
            written.push((runs[0].lower(), count_of(runs), chunk));
        }
        for (nth, (lower, count, chunk)) in written.into_iter().enumerate() {
            self.paged_bytes += chunk.page_memory().unwrap_or(0);
            self.pages += 1;
            match nth {
                0 => (self.counts[at], self.chunks[at]) = (count as u32, Arc::new(chunk)),
                _ => self.insert_chunk(at + nth, lower, count, chunk),
            }
        }
        Some(())
    }

    /// Returns the CLOCK hand to the first chunk.
    pub(super) const fn rewind_hand(&mut self) {
        self.hand = 0;
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::paging::tests::memory_pages;
    use kvorum_base::wire::{Cursor, WireError, WireWrite};

    use super::*;

    impl PagedRun for Vec<u32> {
        fn relocate(&mut self, step: &mut RelocationStep<'_>) {
            step.relocate_vec(self);
        }

        fn memory(&self) -> usize {
            // Large enough for chunks to be split into pages.
            200 * self.len()
        }

        fn write(&self, out: &mut Vec<u8>) {
            out.put_varint(self.len() as u64);
            self.iter().for_each(|&number| out.put_u32(number));
        }

        fn read(cursor: &mut Cursor<'_>) -> Result<Vec<u32>, WireError> {
            (0..cursor.varint()?).map(|_| cursor.u32()).collect()
        }
    }

    impl ElementRun for Vec<u32> {
        fn count(&self) -> usize {
            self.len()
        }

        fn lower(&self) -> u64 {
            self.first().map_or(0, |&first| u64::from(first))
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Compares against a flat list. Runs have at most four elements, so that chunks are split
        /// and removed.
        #[test]
        fn chunk_list_matches_vec_model(steps in proptest::collection::vec((any::<u32>(), 0u8..10), 0..3_000)) {
            let mut chunk_list = ChunkList::from_run(Vec::new());
            let mut list = Vec::new();
            let pages = memory_pages();
            for (number, what) in steps {
                let head_of = |run: &Vec<u32>| Some(run[..1].to_vec());
                if number % 16 == 0 {
                    chunk_list.page_out(&mut PageSweep::of_all(&pages), head_of);
                    chunk_list.rewind_hand();
                }
                let (least, most) = (list.first(), list.last());
                let end = match what {
                    0 if least.is_some_and(|&least| number < least) => Some(true),
                    0 if most.is_some_and(|&most| number > most) => Some(false),
                    _ => None,
                };
                if let Some(first) = end {
                    list.insert(if first { 0 } else { list.len() }, number);
                    let position = chunk_list.push_run(first, vec![number]);
                    prop_assert_eq!(chunk_list.run(position), &[number]);
                } else if what < 7 || list.is_empty() {
                    let at = list.partition_point(|&other| other < number);
                    list.insert(at, number);
                    let position = chunk_list.find(|run: &Vec<u32>| run.first().is_some_and(|&f| f <= number));
                    chunk_list.update(position, |run| {
                        let at = run.partition_point(|&other| other < number);
                        run.insert(at, number);
                    });
                    if chunk_list.run(position).len() > 4 {
                        let (left, right) = chunk_list.run(position).split_at(2);
                        let halves = [left.to_vec(), right.to_vec()];
                        chunk_list.replace(position, halves);
                    }
                } else {
                    let index = number as usize % list.len();
                    let (position, within) = chunk_list.locate(index).expect("within");
                    prop_assert_eq!(chunk_list.count_before(position) + within, index);
                    prop_assert_eq!(chunk_list.run(position)[within], list.remove(index));
                    chunk_list.update(position, |run| run.remove(within));
                    if chunk_list.run(position).is_empty() {
                        chunk_list.replace(position, []);
                    }
                }
                prop_assert_eq!(chunk_list.len(), list.len());
                prop_assert_eq!(chunk_list.runs, chunk_list.iter().count());
                prop_assert_eq!(chunk_list.only.is_some(), chunk_list.runs == 1);
                let cached = chunk_list.lower_bounds.iter().copied().zip(chunk_list.counts.iter().copied());
                prop_assert!(chunk_list.chunks.iter().map(|chunk| (chunk.runs()[0].lower(), count_of(chunk.runs()) as u32)).eq(cached));
                let keys = [number, number / 2, !number].map(u64::from);
                let positions = keys.map(|key| chunk_list.find(|run| run.lower() <= key));
                prop_assert_eq!(keys.map(|key| chunk_list.find_key(key)), positions);
                prop_assert_eq!(keys.map(|key| chunk_list.find_hash(key)), positions);
                prop_assert_eq!(&chunk_list.find_keys(&keys)[..], positions);
                prop_assert_eq!(&chunk_list.find_hashes(&keys)[..], positions);
            }
            prop_assert!(chunk_list.locate(list.len()).is_none());
            prop_assert_eq!(chunk_list.iter().flatten().copied().collect::<Vec<_>>(), list);
            let (mut position, mut runs) = (Some(chunk_list.first()), 0);
            while let Some(at) = position {
                runs += 1;
                position = chunk_list.next(at);
                prop_assert!(position.is_none_or(|next| chunk_list.previous(next) == Some(at)));
                prop_assert!(position.is_some() || at == chunk_list.last());
            }
            prop_assert_eq!(runs, chunk_list.iter().count());
        }
    }
}
