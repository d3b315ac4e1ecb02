//! A long row of short runs: elements by place in two steps, whatever a run is made of.
//!
//! ```text
//! chunks   ┌ 912 elements ────────────┐┌ 873 ────────────┐ …      their counts and keys side by side
//! runs     ┌ 14 ┐┌ 18 ┐┌ 11 ┐ …  < 64                             some hundred bytes each
//! ```
//!
//! A place is found by adding up counts, first of chunks, then of runs; an order by two binary
//! searches. A run is put in or taken out without moving more than one chunk's. That is a B-tree of
//! fixed height, and enough of it: a million elements are some thousand chunks.
//!
//! A copy of a long row shares its chunks; whoever changes one has its own from then on. So a large
//! collection is copied in no time, and others need not wait for that.
//!
//! Invariant: there is at least one run; a run is empty only if it is the only one, and then it lies in
//! no chunk; counts and keys are what their runs say.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::base::fetch::prefetch;

/// Most runs of a chunk: with one more, it fills what a vector that doubles has room for.
const RUNS_MAX: usize = if cfg!(test) { 15 } else { 63 };

/// Runs of a chunk that is made or cut.
const RUNS_MADE: usize = RUNS_MAX.div_ceil(2);

/// So many counts are added up without a look between.
const ADDED_AT_ONCE: usize = 64;

/// One for each of the things that are looked for together.
pub(in crate::value) type Each<T> = SmallVec<[T; 32]>;

/// Some elements.
pub(super) trait Run {
    /// How many.
    fn count(&self) -> usize;

    /// The lowest key that belongs here, if runs are ordered by hashes or other numbers.
    fn lower(&self) -> u64 {
        0
    }
}

/// Where a run is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Spot {
    chunk: usize,
    run: usize,
}

/// A row of runs. See the head of this file.
#[derive(Clone, Debug)]
pub(super) struct Rows<R> {
    /// One run alone costs no allocation.
    only: Option<R>,
    chunks: Vec<Arc<Vec<R>>>,
    /// Of each chunk its first run's key, and its elements: a search touches no chunk that it passes.
    lowers: Vec<u64>,
    counts: Vec<u32>,
    /// All elements, and all runs.
    len: usize,
    runs: usize,
}

fn count_of<R: Run>(runs: &[R]) -> usize {
    runs.iter().map(R::count).sum()
}

/// One step of a binary search. All searches take the same ones, so a later one finds in the cache what it looks at.
#[inline]
fn nearer<R: Run>(runs: &[R], run: usize, step: u32, key: u64) -> usize {
    let next = (run + (1 << step)).min(runs.len() - 1);
    std::hint::select_unpredictable(runs[next].lower() <= key, next, run)
}

impl<R: Run + Clone> Rows<R> {
    /// Not a row yet.
    const NONE: Rows<R> = Rows {
        only: None,
        chunks: Vec::new(),
        lowers: Vec::new(),
        counts: Vec::new(),
        len: 0,
        runs: 0,
    };

    /// A row of one run.
    pub(super) fn of(run: R) -> Rows<R> {
        Rows { len: run.count(), runs: 1, only: Some(run), ..Rows::NONE }
    }

    /// A row of several runs, one at least.
    pub(super) fn of_many(runs: impl IntoIterator<Item = R>) -> Rows<R> {
        let (mut rows, mut runs) = (Rows::NONE, runs.into_iter().peekable());
        while runs.peek().is_some() {
            rows.add_chunk(rows.chunks.len(), runs.by_ref().take(RUNS_MADE).collect());
        }
        assert!(rows.runs > 0, "a row has a run");
        rows.unpack_only();
        rows
    }

    fn add_chunk(&mut self, at: usize, runs: Vec<R>) {
        let count = count_of(&runs);
        self.len += count;
        self.runs += runs.len();
        self.counts.insert(at, count as u32);
        self.lowers.insert(at, runs[0].lower());
        self.chunks.insert(at, Arc::new(runs));
    }

    /// Takes the last run that is left out of its chunk.
    fn unpack_only(&mut self) {
        if self.runs == 1 {
            *self = Rows::of(Arc::make_mut(&mut self.chunks[0]).remove(0));
        }
    }

    #[inline]
    fn recount(&mut self, chunk: usize, gone: usize, come: usize) {
        self.counts[chunk] = self.counts[chunk] + come as u32 - gone as u32;
        self.len = self.len + come - gone;
    }

    /// The runs of a chunk.
    #[inline]
    fn chunk(&self, at: usize) -> &[R] {
        self.chunks.get(at).map_or(self.only.as_slice(), |runs| runs)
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
    pub(super) const fn first(&self) -> Spot {
        Spot { chunk: 0, run: 0 }
    }

    /// The last run.
    #[inline]
    pub(super) fn last(&self) -> Spot {
        let chunk = self.chunks.len().saturating_sub(1);
        Spot { chunk, run: self.chunk(chunk).len() - 1 }
    }

    /// The last run of which `begins` is true, or the first one. It must be true of some runs and
    /// false of all after them.
    pub(super) fn find(&self, mut begins: impl FnMut(&R) -> bool) -> Spot {
        let chunk = self.chunks.partition_point(|runs| begins(&runs[0])).saturating_sub(1);
        Spot { chunk, run: self.chunk(chunk).partition_point(begins).saturating_sub(1) }
    }

    /// The last run whose key is not above `key`, or the first one.
    pub(super) fn find_key(&self, key: u64) -> Spot {
        let chunk = self.chunk_of(key);
        let runs = self.chunk(chunk);
        Spot {
            chunk,
            run: (0..=RUNS_MAX.ilog2()).rev().fold(0, |run, step| nearer(runs, run, step, key)),
        }
    }

    /// The same of several keys. All searches take each step together, so they wait for memory together.
    pub(super) fn find_keys(&self, keys: &[u64]) -> Each<Spot> {
        let mut spots = self.chunks_of(keys);
        let chunks: Each<&[R]> = spots.iter().map(|spot| self.chunk(spot.chunk)).collect();
        for step in (0..=RUNS_MAX.ilog2()).rev() {
            for ((spot, runs), &key) in spots.iter_mut().zip(&chunks).zip(keys) {
                spot.run = nearer(runs, spot.run, step, key);
            }
        }
        spots
    }

    /// The same as [`Rows::find_key`], where keys are hashes.
    pub(super) fn find_hash(&self, hash: u64) -> Spot {
        self.walk(self.guess(self.chunk_of(hash), hash), hash)
    }

    /// The same of a hash that belonged to `spot` some changes ago.
    #[inline]
    pub(super) fn find_hash_again(&self, spot: Spot, hash: u64) -> Spot {
        let is_near = self.lowers.get(spot.chunk).is_some_and(|&from| from <= hash)
            && self.lowers.get(spot.chunk + 1).is_none_or(|&to| hash < to)
            && spot.run < self.chunk(spot.chunk).len();
        if is_near { self.walk(spot, hash) } else { self.find_hash(hash) }
    }

    /// The same of several hashes, which wait for memory together.
    pub(super) fn find_hashes(&self, hashes: &[u64]) -> Each<Spot> {
        let mut spots = self.chunks_of(hashes);
        for (spot, &hash) in spots.iter_mut().zip(hashes) {
            *spot = self.guess(spot.chunk, hash);
            let run = std::ptr::from_ref(self.run(*spot));
            (-2..=3).for_each(|beside| prefetch(run.wrapping_offset(beside)));
        }
        spots.iter_mut().zip(hashes).for_each(|(spot, &hash)| *spot = self.walk(*spot, hash));
        spots
    }

    #[inline]
    fn chunk_of(&self, key: u64) -> usize {
        self.lowers.partition_point(|&lower| lower <= key).saturating_sub(1)
    }

    /// Where the chunks of these keys begin; what tells where their runs lie is fetched.
    fn chunks_of(&self, keys: &[u64]) -> Each<Spot> {
        let mut spots = Each::from_elem(self.first(), keys.len());
        let mut left = self.lowers.len();
        while left > 1 {
            let half = left / 2;
            for (Spot { chunk, .. }, &key) in spots.iter_mut().zip(keys) {
                let next = *chunk + half;
                *chunk = std::hint::select_unpredictable(self.lowers[next] <= key, next, *chunk);
            }
            left -= half;
        }
        for spot in &spots {
            if let Some(runs) = self.chunks.get(spot.chunk) {
                // Who shares them is counted before them.
                prefetch(Arc::as_ptr(runs).wrapping_byte_sub(16));
                prefetch(Arc::as_ptr(runs).wrapping_byte_add(16));
                prefetch(&raw const self.counts[spot.chunk]);
            }
        }
        spots
    }

    /// Hashes are spread evenly, so a guess is nearly right (interpolation search, Perl and others,
    /// 1978): two or three looks at memory instead of one for each doubling.
    #[inline]
    fn guess(&self, chunk: usize, hash: u64) -> Spot {
        let from = self.lowers.get(chunk).copied().unwrap_or(0);
        let to = self.lowers.get(chunk + 1).copied().unwrap_or(u64::MAX);
        // In 32 bits, so that the product fits; a guess needs no more.
        let shift = 32u32.saturating_sub((to - from).leading_zeros());
        let (part, whole) = (hash.saturating_sub(from) >> shift, ((to - from) >> shift).max(1));
        let count = self.chunk(chunk).len() as u64;
        Spot { chunk, run: (part * count / whole).min(count - 1) as usize }
    }

    /// From any run of the right chunk to that of a hash.
    #[inline]
    fn walk(&self, Spot { chunk, mut run }: Spot, hash: u64) -> Spot {
        let runs = self.chunk(chunk);
        while run > 0 && runs[run].lower() > hash {
            run -= 1;
        }
        while runs.get(run + 1).is_some_and(|next| next.lower() <= hash) {
            run += 1;
        }
        Spot { chunk, run }
    }

    /// The run that holds the element at `place`, and its place there; past the end nothing.
    pub(super) fn at(&self, mut place: usize) -> Option<(Spot, usize)> {
        if place >= self.len {
            return None;
        }
        // Many ask for an end.
        if place < self.run(self.first()).count() {
            return Some((self.first(), place));
        }
        let last = self.last();
        let before_last = self.len - self.run(last).count();
        if place >= before_last {
            return Some((last, place - before_last));
        }
        let mut holds = |count: usize| place.checked_sub(count).map(|rest| place = rest).is_none();
        let mut sums = self.counts.chunks(ADDED_AT_ONCE).map(|some| some.iter().sum::<u32>());
        let from = sums.position(|sum| holds(sum as usize))? * ADDED_AT_ONCE;
        let chunk = from + self.counts[from..].iter().position(|&count| holds(count as usize))?;
        // From the nearer end: each run that is passed is a line of memory.
        let (runs, count) = (self.chunk(chunk), self.counts[chunk] as usize);
        let (front, back) = runs.split_at(runs.len() * place / count);
        let is_front = front.len() < back.len();
        let passed = if is_front { front } else { back };
        passed.iter().for_each(|run| prefetch(run));
        let mut before = if is_front { count_of(front) } else { count - count_of(back) };
        let mut run = front.len();
        while before > place {
            run -= 1;
            before -= runs[run].count();
        }
        while before + runs[run].count() <= place {
            before += runs[run].count();
            run += 1;
        }
        Some((Spot { chunk, run }, place - before))
    }

    /// How many elements stand before a run.
    pub(super) fn before(&self, spot: Spot) -> usize {
        let chunks: u32 = self.counts[..spot.chunk].iter().sum();
        chunks as usize + count_of(&self.chunk(spot.chunk)[..spot.run])
    }

    #[inline]
    pub(super) fn run(&self, spot: Spot) -> &R {
        &self.chunk(spot.chunk)[spot.run]
    }

    /// The run after that one.
    pub(super) fn next(&self, spot: Spot) -> Option<Spot> {
        let Spot { chunk, run } = spot;
        if run + 1 < self.chunk(chunk).len() {
            return Some(Spot { chunk, run: run + 1 });
        }
        (chunk + 1 < self.chunks.len()).then_some(Spot { chunk: chunk + 1, run: 0 })
    }

    /// The run before that one.
    pub(super) fn previous(&self, spot: Spot) -> Option<Spot> {
        let Spot { chunk, run } = spot;
        if run > 0 {
            return Some(Spot { chunk, run: run - 1 });
        }
        let chunk = chunk.checked_sub(1)?;
        Some(Spot { chunk, run: self.chunk(chunk).len() - 1 })
    }

    /// Every run, in order.
    pub(super) fn iter(&self) -> impl DoubleEndedIterator<Item = &R> {
        (0..self.chunks.len().max(1)).flat_map(|chunk| self.chunk(chunk))
    }

    /// Changes every run, and neither its count nor its key.
    pub(super) fn each(&mut self, act: impl FnMut(&mut R)) {
        self.chunks.iter_mut().flat_map(Arc::make_mut).chain(&mut self.only).for_each(act);
    }

    /// Changes a run.
    #[inline]
    pub(super) fn change<T>(&mut self, spot: Spot, act: impl FnOnce(&mut R) -> T) -> T {
        let run = match &mut self.only {
            Some(only) => only,
            None => &mut Arc::make_mut(&mut self.chunks[spot.chunk])[spot.run],
        };
        let before = run.count();
        let done = act(run);
        let (after, lower) = (run.count(), run.lower());
        if self.only.is_some() {
            self.len = after;
            return done;
        }
        self.recount(spot.chunk, before, after);
        if spot.run == 0 {
            self.lowers[spot.chunk] = lower;
        }
        done
    }

    /// Puts `with` in the place of a run. If that is nothing, and there is no other run, the run
    /// stays, and must be empty.
    pub(super) fn replace(&mut self, spot: Spot, with: impl IntoIterator<Item = R>) {
        let mut with = with.into_iter();
        let Some(first) = with.next() else { return self.remove(spot) };
        self.change(spot, |run| *run = first);
        with.fold(spot, |before, run| self.insert(Spot { run: before.run + 1, ..before }, run));
    }

    fn remove(&mut self, Spot { chunk, run }: Spot) {
        if self.only.is_some() {
            debug_assert_eq!(self.len(), 0, "what is held is not thrown away");
            return;
        }
        let gone = Arc::make_mut(&mut self.chunks[chunk]).remove(run);
        self.recount(chunk, gone.count(), 0);
        self.runs -= 1;
        if self.chunks[chunk].is_empty() {
            self.chunks.remove(chunk);
            self.lowers.remove(chunk);
            self.counts.remove(chunk);
        } else if run == 0 {
            self.lowers[chunk] = self.chunks[chunk][0].lower();
        }
        self.unpack_only();
    }

    /// Puts a run before the one at `spot`, or behind the last of its chunk; says where it is then.
    fn insert(&mut self, spot: Spot, run: R) -> Spot {
        if let Some(only) = self.only.take() {
            *self = Rows::NONE;
            self.add_chunk(0, vec![only]);
        }
        self.recount(spot.chunk, 0, run.count());
        self.runs += 1;
        if spot.run == 0 {
            self.lowers[spot.chunk] = run.lower();
        }
        let runs = Arc::make_mut(&mut self.chunks[spot.chunk]);
        if runs.len() == runs.capacity() {
            runs.reserve_exact((runs.len() + 1).next_power_of_two() - runs.len());
        }
        runs.insert(spot.run, run);
        if runs.len() <= RUNS_MAX {
            return spot;
        }
        let back = runs.split_off(RUNS_MADE);
        self.recount(spot.chunk, count_of(&back), 0);
        self.runs -= back.len();
        self.add_chunk(spot.chunk + 1, back);
        spot.run.checked_sub(RUNS_MADE).map_or(spot, |run| Spot { chunk: spot.chunk + 1, run })
    }

    /// Puts a run before all others, or after them. It must not stay empty.
    pub(super) fn extend(&mut self, first: bool, run: R) -> Spot {
        let (end, beyond) = if first { (self.first(), 0) } else { (self.last(), 1) };
        if self.chunk(end.chunk).len() < RUNS_MAX {
            return self.insert(Spot { run: end.run + beyond, ..end }, run);
        }
        // Whoever grows at an end leaves full chunks behind.
        self.add_chunk(end.chunk + beyond, vec![run]);
        Spot { chunk: end.chunk + beyond, run: 0 }
    }

    /// Heap bytes of the row itself, about, without what its runs hold.
    pub(super) fn memory(&self) -> usize {
        if self.runs == 1 {
            return 0;
        }
        // A chunk's vector with the counts of who shares it, its address, key and count.
        let chunks = self.chunks.len() * (size_of::<Vec<R>>() + 16 + 8 + 8 + 4);
        // Vectors that grow by doubling are three quarters full.
        (self.runs * size_of::<R>() + chunks) * 4 / 3
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    impl Run for Vec<u32> {
        fn count(&self) -> usize {
            self.len()
        }

        fn lower(&self) -> u64 {
            self.first().map_or(0, |&first| u64::from(first))
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        /// Against one long list; runs hold four at most, so that chunks split and go.
        #[test]
        fn is_a_list(steps in proptest::collection::vec((any::<u32>(), 0u8..10), 0..3_000)) {
            let mut rows = Rows::of(Vec::new());
            let (mut list, mut earlier) = (Vec::new(), rows.first());
            for (number, what) in steps {
                let (least, most) = (list.first(), list.last());
                let end = match what {
                    0 if least.is_some_and(|&least| number < least) => Some(true),
                    0 if most.is_some_and(|&most| number > most) => Some(false),
                    _ => None,
                };
                if let Some(first) = end {
                    list.insert(if first { 0 } else { list.len() }, number);
                    let spot = rows.extend(first, vec![number]);
                    prop_assert_eq!(rows.run(spot), &[number]);
                } else if what < 7 || list.is_empty() {
                    let at = list.partition_point(|&other| other < number);
                    list.insert(at, number);
                    let spot = rows.find(|run: &Vec<u32>| run.first().is_some_and(|&f| f <= number));
                    rows.change(spot, |run| {
                        let at = run.partition_point(|&other| other < number);
                        run.insert(at, number);
                    });
                    if rows.run(spot).len() > 4 {
                        let (left, right) = rows.run(spot).split_at(2);
                        let halves = [left.to_vec(), right.to_vec()];
                        rows.replace(spot, halves);
                    }
                } else {
                    let place = number as usize % list.len();
                    let (spot, within) = rows.at(place).expect("within");
                    prop_assert_eq!(rows.before(spot) + within, place);
                    prop_assert_eq!(rows.run(spot)[within], list.remove(place));
                    rows.change(spot, |run| run.remove(within));
                    if rows.run(spot).is_empty() {
                        rows.replace(spot, []);
                    }
                }
                prop_assert_eq!(rows.len(), list.len());
                prop_assert_eq!(rows.runs, rows.iter().count());
                prop_assert_eq!(rows.only.is_some(), rows.runs == 1);
                let told = rows.lowers.iter().copied().zip(rows.counts.iter().copied());
                prop_assert!(rows.chunks.iter().map(|runs| (runs[0].lower(), count_of(runs) as u32)).eq(told));
                let keys = [number, number / 2, !number].map(u64::from);
                let spots = keys.map(|key| rows.find(|run| run.lower() <= key));
                prop_assert_eq!(keys.map(|key| rows.find_key(key)), spots);
                prop_assert_eq!(keys.map(|key| rows.find_hash(key)), spots);
                prop_assert_eq!(keys.map(|key| rows.find_hash_again(earlier, key)), spots);
                prop_assert_eq!(&rows.find_keys(&keys)[..], spots);
                prop_assert_eq!(&rows.find_hashes(&keys)[..], spots);
                earlier = spots[0];
            }
            prop_assert!(rows.at(list.len()).is_none());
            prop_assert_eq!(rows.iter().flatten().copied().collect::<Vec<_>>(), list);
            let (mut spot, mut runs) = (Some(rows.first()), 0);
            while let Some(at) = spot {
                runs += 1;
                spot = rows.next(at);
                prop_assert!(spot.is_none_or(|next| rows.previous(next) == Some(at)));
                prop_assert!(spot.is_some() || at == rows.last());
            }
            prop_assert_eq!(runs, rows.iter().count());
        }
    }
}
