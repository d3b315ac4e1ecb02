//! A hash table of two shards, which grows by about a quarter.
//!
//! A shard can only double, which leaves it less than half full. Two shards grow in smaller steps:
//!
//! ```text
//! main    4,096   4,096   4,096   8,192   8,192 …   buckets
//! annex           1,024   2,048           2,048 …
//! ```
//!
//! Each shard takes a share of the hash space proportional to its buckets, so a lookup probes only
//! one.
//!
//! Invariant: no shard resizes itself, which would change the shares: see [`ShardPair::insert`].
#![allow(unsafe_code)]

use std::cell::Cell;
use std::ops::{Deref, Range};

use dashmap::SharedValue;
use hashbrown::raw::{Bucket, RawTable};
use smallvec::SmallVec;

use kvorum_base::hash::HashSeed;
use kvorum_base::prefetch::prefetch;

use super::block::Block;
use super::footprint::size_class;

pub(super) type TableSlot = (Block, SharedValue<()>);
pub(super) type Shard = RawTable<TableSlot>;

/// Blocks that a rehash prefetches together.
const REHASH_BATCH: usize = 32;

/// Tables with fewer buckets simply double when full, which costs little time and memory.
pub(super) const LARGE_BUCKETS_MIN: usize = 1 << 10;

/// This many consecutive tables grow at different load factors.
pub(super) const STAGGER_STEPS: usize = 64;

/// Growing a table with this many keys takes a millisecond or more.
const PACED_KEYS_MIN: usize = 8_000;

/// Such a table waits for this fraction of its size in inserts after the last one has grown, unless
/// it runs out of room. Staggering leaves twice as many on average, but not between any two.
const PACE_DIVISOR: usize = 16;

thread_local! {
    /// This thread's inserts into such tables since it last rehashed one.
    static INSERTS_SINCE_REHASH: Cell<usize> = const { Cell::new(0) };
}

/// A main shard and its annex.
#[derive(Clone, Copy)]
pub(super) struct ShardPair<S>(pub(super) [S; 2]);

/// The hash that a shard sees. A shard filters keys by the top seven bits, and so does a block's
/// tag. With other bits there, hardly any block of another key passes both filters.
const fn shard_hash(hash: u64) -> u64 {
    hash & 0xFFFF_FFFF | hash >> 48 << 56
}

#[inline(never)] // One copy for several hot callers.
fn find_bucket<V>(
    shard: &RawTable<(Block, V)>,
    hash: u64,
    key: &[u8],
) -> Option<Bucket<(Block, V)>> {
    shard.find(shard_hash(hash), |(block, _)| block.has_key(hash, key))
}

/// A shard's bucket count. An unallocated shard reports one bucket, which this turns into zero.
#[inline]
fn buckets_of(shard: &Shard) -> usize {
    shard.buckets() & !1
}

/// How many keys fit into `buckets` buckets.
const fn capacity_of(buckets: usize) -> usize {
    buckets * 7 / 8
}

/// The bucket count of the next larger table.
const fn next_size(buckets: usize) -> usize {
    if buckets < LARGE_BUCKETS_MIN {
        return if buckets == 0 { 4 } else { 2 * buckets };
    }
    let main = 1 << buckets.ilog2();
    if buckets == main { main + main / 4 } else { 2 * buckets - main }
}

/// The key count at which the table with this `number` grows. Keys spread evenly over tables,
/// so without staggering all tables would fill at almost the same time, and all nodes would spend a
/// second doing nothing but rehashing.
const fn limit_of(buckets: usize, number: usize) -> usize {
    let full = capacity_of(buckets);
    if buckets < LARGE_BUCKETS_MIN {
        full
    } else {
        full - full / 8 * (number % STAGGER_STEPS) / STAGGER_STEPS
    }
}

/// The bucket count of the smallest table for `keys` keys.
const fn buckets_for(keys: usize, number: usize) -> usize {
    let mut buckets = 0;
    while limit_of(buckets, number) < keys {
        buckets = next_size(buckets);
    }
    buckets
}

impl<S: Deref<Target = Shard>> ShardPair<S> {
    /// Number of blocks.
    pub(super) fn len(&self) -> usize {
        self.0[0].len() + self.0[1].len()
    }

    pub(super) fn buckets(&self) -> usize {
        buckets_of(&self.0[0]) + buckets_of(&self.0[1])
    }

    /// The shard that a hash belongs to, chosen by bits that nothing else uses.
    #[inline]
    fn shard_of(&self, hash: u64) -> usize {
        let bucket = (usize::from((hash >> 32) as u16) * self.buckets()) >> u16::BITS;
        usize::from(bucket < buckets_of(&self.0[1]))
    }

    /// Whether the next insert makes the table with this `number` grow.
    #[inline]
    pub(super) fn is_full(&self, number: usize) -> bool {
        let len = self.len();
        len >= limit_of(self.buckets(), number)
            && (len < PACED_KEYS_MIN || INSERTS_SINCE_REHASH.get() >= len / PACE_DIVISOR)
    }

    /// Writes those of `buckets` whose blocks are `wanted` to the front of `found`, and returns
    /// their count. `wanted` must only read the slot, not the block. The loops are branchless,
    /// since the CPU would mispredict every other bucket. Buckets are numbered from `first`.
    pub(super) fn filter_buckets(
        &self,
        mut first: usize,
        buckets: Range<usize>,
        wanted: impl Fn(&Block) -> bool,
        found: &mut [usize],
    ) -> usize {
        let mut count = 0;
        for shard in &self.0 {
            let (before, mut full) = (count, count);
            for at in buckets.start.max(first)..buckets.end.min(first + buckets_of(shard)) {
                found[full] = at;
                // SAFETY: the index is within the shard's buckets.
                full += usize::from(unsafe { shard.is_bucket_full(at - first) });
            }
            for nth in before..full {
                let at = found[nth];
                found[count] = at;
                // SAFETY: the bucket is within the shard and occupied, and is borrowed with the
                // whole table.
                count += usize::from(wanted(unsafe { &shard.bucket(at - first).as_ref().0 }));
            }
            first += buckets_of(shard);
        }
        count
    }

    /// Bytes allocated for its slots.
    pub(super) fn size(&self) -> usize {
        let sizes = self.0.iter().map(|shard| shard.allocation_info().1.size());
        sizes.filter(|&size| size > 0).map(size_class).sum()
    }

    /// The accrued share of the next growth step, in bytes: none just after the last step, all just
    /// before the next.
    pub(super) fn growth(&self, number: usize) -> usize {
        let buckets = self.buckets();
        let steps = std::iter::successors(Some(0), |&buckets| Some(next_size(buckets)));
        let Some(before) = steps.take_while(|&step| step < buckets).last() else { return 0 };
        let (from, to) = (limit_of(before, number), limit_of(buckets, number));
        let step = self.size() / buckets * (next_size(buckets) - buckets);
        (step as u128 * self.len().saturating_sub(from) as u128 / (to - from) as u128) as usize
    }

    /// The addresses that a lookup of this hash touches first. They are only valid for prefetching.
    #[inline]
    pub(super) fn probe_addresses(&self, hash: u64) -> [*const u8; 4] {
        let shard = &self.0[self.shard_of(hash)];
        let bucket = shard_hash(hash) as usize & (shard.buckets() - 1);
        let slots = shard.data_end().as_ptr().cast_const();
        // Control bytes are probed in groups of sixteen; their slots lie below `data_end`, in
        // descending order.
        let (control, slot) =
            (slots.cast::<u8>().wrapping_add(bucket), slots.wrapping_sub(bucket).cast::<u8>());
        [control, control.wrapping_add(47), slot.wrapping_sub(1), slot.wrapping_sub(65)]
    }
}

impl<'a> ShardPair<&'a Shard> {
    /// The first slot in this hash's probe sequence that satisfies `matches`.
    #[inline]
    pub(super) fn get(
        self,
        hash: u64,
        matches: impl FnMut(&TableSlot) -> bool,
    ) -> Option<&'a TableSlot> {
        self.0[self.shard_of(hash)].get(shard_hash(hash), matches)
    }

    /// All blocks, in no particular order.
    pub(super) fn blocks(self) -> impl Iterator<Item = &'a Block> {
        // SAFETY: the iterator borrows the shards, so they are neither moved nor freed meanwhile.
        unsafe { self.0[0].iter().chain(self.0[1].iter()).map(|bucket| &bucket.as_ref().0) }
    }

    /// The block in the bucket `at`, if there is one.
    pub(super) fn block_in(self, at: usize) -> Option<&'a Block> {
        let (shard, at) = match at.checked_sub(buckets_of(self.0[0])) {
            None => (self.0[0], at),
            Some(at) => (self.0[1], at),
        };
        assert!(at < buckets_of(shard), "the bucket index is within the table");
        // SAFETY: the bucket is within the shard and occupied, and is borrowed with the shard.
        unsafe { shard.is_bucket_full(at).then(|| &shard.bucket(at).as_ref().0) }
    }

    /// The block of `key`, whose hash is `hash`.
    #[inline]
    pub(super) fn find(self, hash: u64, key: &[u8]) -> Option<&'a Block> {
        // SAFETY: the bucket is a full one of a shard that is borrowed for `'a`.
        find_bucket(self.0[self.shard_of(hash)], hash, key)
            .map(|found| unsafe { &found.as_ref().0 })
    }
}

impl<'a> ShardPair<&'a mut Shard> {
    /// The block of `key`.
    #[inline]
    pub(super) fn find_mut(self, hash: u64, key: &[u8]) -> Option<&'a mut Block> {
        // SAFETY: the bucket is a full one of a shard that is borrowed mutably for `'a`.
        find_bucket(self.0[self.shard_of(hash)], hash, key)
            .map(|found| unsafe { &mut found.as_mut().0 })
    }

    /// Removes and returns the block of `key`.
    pub(super) fn remove(&mut self, hash: u64, key: &[u8]) -> Option<Block> {
        let shard = &mut self.0[self.shard_of(hash)];
        shard
            .remove_entry(shard_hash(hash), |(block, _)| block.has_key(hash, key))
            .map(|(block, _)| block)
    }

    /// The block in the bucket `at`, if there is one.
    #[inline]
    pub(super) fn block_at(self, at: usize) -> Option<&'a mut Block> {
        let (shard, at) = match at.checked_sub(buckets_of(self.0[0])) {
            None => (&self.0[0], at),
            Some(at) => (&self.0[1], at),
        };
        assert!(at < buckets_of(shard), "the bucket index is within the table");
        // SAFETY: the bucket is within the shard and occupied, and the shard is borrowed mutably
        // for `'a`.
        unsafe { shard.is_bucket_full(at).then(|| &mut shard.bucket(at).as_mut().0) }
    }

    /// Inserts a block whose key is not in the table with this `number`. Returns whether the
    /// table was rehashed.
    pub(super) fn insert(
        &mut self,
        seed: HashSeed,
        number: usize,
        hash: u64,
        block: Block,
    ) -> bool {
        let is_full = self.is_full(number);
        if is_full {
            self.resize(seed, next_size(self.buckets()));
        }
        let was_rehashed = self.put(seed, hash, (block, SharedValue::new(()))) || is_full;
        if self.len() >= PACED_KEYS_MIN {
            INSERTS_SINCE_REHASH.set(if was_rehashed { 0 } else { INSERTS_SINCE_REHASH.get() + 1 });
        }
        was_rehashed
    }

    #[inline]
    fn put(&mut self, seed: HashSeed, hash: u64, mut slot: TableSlot) -> bool {
        let mut was_rehashed = false;
        while let Err(rejected) =
            self.0[self.shard_of(hash)].try_insert_no_grow(shard_hash(hash), slot)
        {
            (slot, was_rehashed) = (rejected, true);
            // A removal may leave its bucket unusable until the next rehash.
            let (shard, buckets) = (&self.0[self.shard_of(hash)], self.buckets());
            let has_slack = 4 * shard.len() < 3 * capacity_of(buckets_of(shard));
            self.resize(seed, if has_slack { buckets } else { next_size(buckets) });
        }
        was_rehashed
    }

    /// Grows the table to fit `keys` keys. Returns whether it was rehashed.
    pub(super) fn reserve(&mut self, seed: HashSeed, number: usize, keys: usize) -> bool {
        let buckets = buckets_for(keys, number);
        (buckets > self.buckets()).then(|| self.resize(seed, buckets)).is_some()
    }

    /// Shrinks the table to fit `keys` keys, or its current keys if those are more. Returns whether
    /// it was rehashed.
    pub(super) fn shrink_to(&mut self, seed: HashSeed, number: usize, keys: usize) -> bool {
        let buckets = buckets_for(keys.max(self.len()), number);
        (buckets < self.buckets()).then(|| self.resize(seed, buckets)).is_some()
    }

    /// Takes the shards, leaving the table unallocated.
    pub(super) fn take(&mut self) -> [Shard; 2] {
        self.0.each_mut().map(|shard| std::mem::take(*shard))
    }

    #[cold]
    fn resize(&mut self, seed: HashSeed, buckets: usize) {
        let old = self.take();
        let main = buckets.checked_ilog2().map_or(0, |bits| 1 << bits);
        *self.0[0] = Shard::with_capacity(capacity_of(main));
        *self.0[1] = Shard::with_capacity(capacity_of(buckets - main));
        rehash(seed, old, |hash, slot| _ = self.put(seed, hash, slot));
    }
}

/// Passes each slot of `shards` to `put`, with its hash. Prefetching them in batches cuts the time
/// to a fraction.
pub(super) fn rehash(
    seed: HashSeed,
    shards: impl IntoIterator<Item = Shard>,
    mut put: impl FnMut(u64, TableSlot),
) {
    let mut batch: SmallVec<TableSlot, REHASH_BATCH> = SmallVec::new();
    for mut slots in shards.into_iter().map(Shard::into_iter) {
        while slots.len() > 0 {
            batch.extend(slots.by_ref().take(REHASH_BATCH));
            batch.iter().for_each(|(block, _)| prefetch_key(block));
            batch.drain(..).for_each(|slot| put(seed.hash_key(slot.0.key()), slot));
        }
    }
}

/// Prefetches only as much of a block as a short key needs.
fn prefetch_key(block: &Block) {
    let start = block.start().as_ptr();
    prefetch(start);
    prefetch(start.wrapping_add(47));
}

#[cfg(test)]
mod tests {
    use crate::log::position::LogPosition;

    use super::*;

    #[test]
    fn large_tables_that_fill_together_grow_one_after_another() {
        let (seed, mut tables, mut grown_at) =
            (HashSeed(7), <[[Shard; 2]; 4]>::default(), Vec::new());
        for nth in 0..60_000usize {
            let (key, mut pair) = (nth.to_le_bytes(), ShardPair(tables[nth % 4].each_mut()));
            let hash = seed.hash_key(&key);
            let block = Block::entry(hash, &key, b"", LogPosition::default(), true);
            if pair.insert(seed, STAGGER_STEPS - 1, hash, block) && pair.len() > PACED_KEYS_MIN {
                grown_at.push(nth);
            }
        }
        let is_paced = grown_at.windows(2).all(|at| at[1] - at[0] >= PACED_KEYS_MIN / PACE_DIVISOR);
        assert!(grown_at.len() >= 8 && is_paced, "{grown_at:?}");
    }
}
