//! A vnode's hash table, made of two shards of the map, and prefetching of its blocks.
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
//! Invariant: no shard resizes itself, which would change the shares: see [`VnodeTable::insert`].
//!
//! # Why the `unsafe` here is sound
//!
//! The main shard's lock also guards the annex; a second lock would be a second cache line that
//! every reader writes. The map is private to this file, nothing takes an annex's own lock, and
//! only [`TableGuard`] lends an annex, with the same lifetime and mutability as its guard lends the
//! main shard.
#![allow(unsafe_code)]

use std::fmt;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::iter::Chain;
use std::ops::{Deref, DerefMut, Range};

use dashmap::{DashMap, RwLock, RwLockReadGuard, RwLockWriteGuard, SharedValue};
use hashbrown::raw::{Bucket, RawIntoIter, RawTable};
use smallvec::SmallVec;

use crate::base::hash::HashSeed;
use crate::base::id::VnodeId;
use crate::base::prefetch::prefetch;

use super::block::{Block, tag_of};
use super::footprint::size_class;

type TableSlot = (Block, SharedValue<()>);
type Shard = RawTable<TableSlot>;

/// The slots drained from a table.
pub(super) type DrainedSlots = Chain<RawIntoIter<TableSlot>, RawIntoIter<TableSlot>>;

/// Blocks that are prefetched together.
pub(super) const PREFETCH_BATCH: usize = 32;

/// Tables with fewer buckets simply double when full, which costs little time and memory.
const LARGE_BUCKETS_MIN: usize = 1 << 10;

/// This many consecutive vnodes grow at different load factors.
const STAGGER_STEPS: usize = 64;

/// The tables of all vnodes.
pub(super) struct VnodeTables(DashMap<Block, (), BuildHasherDefault<DefaultHasher>>);

/// The map's own `Debug` would read the annexes.
impl fmt::Debug for VnodeTables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tables").finish_non_exhaustive()
    }
}

impl VnodeTables {
    /// Creates empty tables for `vnodes` vnodes, a power of two.
    pub(super) fn new(vnodes: u16) -> VnodeTables {
        let shards = 2 * usize::from(vnodes);
        VnodeTables(DashMap::with_hasher_and_shard_amount(BuildHasherDefault::default(), shards))
    }

    #[inline]
    fn shards(&self, vnode: VnodeId) -> (&RwLock<Shard>, &RwLock<Shard>) {
        let both = &self.0.shards()[2 * vnode.index()..][..2];
        (&both[0], &both[1])
    }

    /// Prefetches a vnode's lock and the headers of its shards.
    #[inline]
    pub(super) fn prefetch(&self, vnode: VnodeId) {
        let (main, annex) = self.shards(vnode);
        prefetch(main);
        prefetch(annex);
    }

    pub(super) fn read(&self, vnode: VnodeId) -> TableReadGuard<'_> {
        let (main, annex) = self.shards(vnode);
        TableGuard { main: main.read(), annex }
    }

    #[inline]
    pub(super) fn try_read(&self, vnode: VnodeId) -> Option<TableReadGuard<'_>> {
        let (main, annex) = self.shards(vnode);
        Some(TableGuard { main: main.try_read()?, annex })
    }

    pub(super) fn write(&self, vnode: VnodeId) -> TableWriteGuard<'_> {
        let (main, annex) = self.shards(vnode);
        TableGuard { main: main.write(), annex }
    }

    #[inline]
    pub(super) fn try_write(&self, vnode: VnodeId) -> Option<TableWriteGuard<'_>> {
        let (main, annex) = self.shards(vnode);
        Some(TableGuard { main: main.try_write()?, annex })
    }
}

/// A guard of a vnode's lock.
pub(in crate::storage) struct TableGuard<'a, G> {
    main: G,
    annex: &'a RwLock<Shard>,
}

pub(in crate::storage) type TableReadGuard<'a> = TableGuard<'a, RwLockReadGuard<'a, Shard>>;
pub(super) type TableWriteGuard<'a> = TableGuard<'a, RwLockWriteGuard<'a, Shard>>;

impl<G: Deref<Target = Shard>> TableGuard<'_, G> {
    pub(in crate::storage) fn table(&self) -> TableRef<'_> {
        // SAFETY: the lock that guards the annex is held for as long as `self` is borrowed.
        VnodeTable([&self.main, unsafe { &*self.annex.data_ptr() }])
    }
}

impl<G: DerefMut<Target = Shard>> TableGuard<'_, G> {
    pub(super) fn table_mut(&mut self) -> TableMut<'_> {
        // SAFETY: the lock that guards the annex is held exclusively, and `self` is borrowed
        // mutably.
        VnodeTable([&mut self.main, unsafe { &mut *self.annex.data_ptr() }])
    }
}

/// The main shard of a vnode and its annex.
#[derive(Clone, Copy)]
pub(in crate::storage) struct VnodeTable<S>([S; 2]);

pub(in crate::storage) type TableRef<'a> = VnodeTable<&'a Shard>;
pub(in crate::storage) type TableMut<'a> = VnodeTable<&'a mut Shard>;

impl TableMut<'_> {
    /// Reborrows the table for a shorter lifetime.
    pub(super) fn reborrow(&mut self) -> TableMut<'_> {
        VnodeTable(self.0.each_mut().map(|shard| &mut **shard))
    }
}

/// The hash that a shard sees. A shard filters keys by the top seven bits, and so does a block's
/// tag. With other bits there, hardly any block of another key passes both filters.
const fn shard_hash(hash: u64) -> u64 {
    hash & 0xFFFF_FFFF | hash >> 48 << 56
}

/// One copy for reads and writes, because most commands do both.
#[inline(never)]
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

/// The key count at which the table of vnode `vnode_index` grows. Keys spread evenly over vnodes,
/// so without staggering all tables would fill at almost the same time, and all nodes would spend a
/// second doing nothing but rehashing.
const fn limit_of(buckets: usize, vnode_index: usize) -> usize {
    let full = capacity_of(buckets);
    if buckets < LARGE_BUCKETS_MIN {
        full
    } else {
        full - full / 8 * (vnode_index % STAGGER_STEPS) / STAGGER_STEPS
    }
}

/// The bucket count of the smallest table for `keys` keys.
const fn buckets_for(keys: usize, vnode_index: usize) -> usize {
    let mut buckets = 0;
    while limit_of(buckets, vnode_index) < keys {
        buckets = next_size(buckets);
    }
    buckets
}

impl<S: Deref<Target = Shard>> VnodeTable<S> {
    /// A read-only view of the table.
    pub(in crate::storage) fn read(&self) -> TableRef<'_> {
        VnodeTable([&self.0[0], &self.0[1]])
    }

    /// Number of blocks.
    pub(in crate::storage) fn len(&self) -> usize {
        self.0[0].len() + self.0[1].len()
    }

    pub(in crate::storage) fn buckets(&self) -> usize {
        buckets_of(&self.0[0]) + buckets_of(&self.0[1])
    }

    /// The shard that a hash belongs to, chosen by bits that nothing else uses.
    #[inline]
    fn shard_of(&self, hash: u64) -> usize {
        let bucket = (usize::from((hash >> 32) as u16) * self.buckets()) >> u16::BITS;
        usize::from(bucket < buckets_of(&self.0[1]))
    }

    /// The first slot in this hash's probe sequence that satisfies `matches`.
    #[inline]
    pub(super) fn get(
        &self,
        hash: u64,
        matches: impl FnMut(&TableSlot) -> bool,
    ) -> Option<&TableSlot> {
        self.0[self.shard_of(hash)].get(shard_hash(hash), matches)
    }

    /// All blocks, in no particular order.
    pub(in crate::storage) fn blocks(&self) -> impl Iterator<Item = &Block> {
        // SAFETY: the iterator borrows the shards, so they are neither moved nor freed meanwhile.
        unsafe { self.0[0].iter().chain(self.0[1].iter()).map(|bucket| &bucket.as_ref().0) }
    }

    /// Visits every block whose tag is `wanted`, in no particular order. Blocks are scattered in
    /// memory, so they are prefetched in batches; otherwise cache misses would dominate.
    pub(super) fn visit_blocks(&self, wanted: impl Fn(u8) -> bool, mut visit: impl FnMut(&Block)) {
        let mut all = self.blocks().filter(|block| wanted(block.tag()));
        let mut batch: SmallVec<[&Block; PREFETCH_BATCH]> = SmallVec::new();
        loop {
            batch.clear();
            batch.extend(all.by_ref().take(PREFETCH_BATCH));
            if batch.is_empty() {
                return;
            }
            batch.iter().for_each(|block| prefetch_start(block));
            batch.iter().for_each(|block| visit(block));
        }
    }

    /// Writes those of `buckets` whose blocks are `wanted` to the front of `found`, and returns
    /// their count. `wanted` must only read the slot, not the block. The loops are branchless,
    /// since the CPU would mispredict every other bucket.
    pub(in crate::storage) fn filter_buckets(
        &self,
        buckets: Range<usize>,
        wanted: impl Fn(&Block) -> bool,
        found: &mut [usize],
    ) -> usize {
        let (mut first, mut count) = (0, 0);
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
    pub(in crate::storage) fn size(&self) -> usize {
        let sizes = self.0.iter().map(|shard| shard.allocation_info().1.size());
        sizes.filter(|&size| size > 0).map(size_class).sum()
    }

    /// The accrued share of the next growth step, in bytes: none just after the last step, all just
    /// before the next.
    pub(super) fn growth(&self, vnode_index: usize) -> usize {
        let buckets = self.buckets();
        let steps = std::iter::successors(Some(0), |&buckets| Some(next_size(buckets)));
        let Some(before) = steps.take_while(|&step| step < buckets).last() else { return 0 };
        let (from, to) = (limit_of(before, vnode_index), limit_of(buckets, vnode_index));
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

    /// The address of the block for this hash, for prefetching, without touching the block.
    #[inline]
    pub(super) fn block_address(&self, hash: u64) -> Option<*const u8> {
        let (block, _) = self.get(hash, |(block, _)| block.tag() == tag_of(hash))?;
        Some(block.start().as_ptr())
    }

    #[inline]
    pub(super) fn prefetch_slot(&self, hash: u64) {
        self.probe_addresses(hash).into_iter().for_each(prefetch);
    }

    #[inline]
    pub(super) fn prefetch_block(&self, hash: u64) {
        self.block_address(hash).into_iter().for_each(prefetch_from);
    }

    /// Prefetches the blocks for these hashes together, which overlaps the cache misses.
    pub(super) fn prefetch_blocks(&self, hashes: &[u64]) {
        hashes.iter().for_each(|&hash| self.prefetch_slot(hash));
        hashes.iter().for_each(|&hash| self.prefetch_block(hash));
    }
}

impl<'a> TableRef<'a> {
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
    pub(in crate::storage) fn find(self, hash: u64, key: &[u8]) -> Option<&'a Block> {
        // SAFETY: the bucket is a full one of a shard that is borrowed for `'a`.
        find_bucket(self.0[self.shard_of(hash)], hash, key)
            .map(|found| unsafe { &found.as_ref().0 })
    }
}

impl TableMut<'_> {
    /// The block of `key`, in order to change only where or how its value is stored.
    #[inline]
    pub(in crate::storage) fn find_to_move(&mut self, hash: u64, key: &[u8]) -> Option<&mut Block> {
        // SAFETY: the bucket is a full one of a shard that is borrowed mutably with `self`.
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
    pub(in crate::storage) fn block_at(&mut self, at: usize) -> Option<&mut Block> {
        let (shard, at) = match at.checked_sub(buckets_of(self.0[0])) {
            None => (&mut self.0[0], at),
            Some(at) => (&mut self.0[1], at),
        };
        assert!(at < buckets_of(shard), "the bucket index is within the table");
        // SAFETY: the bucket is within the shard and occupied, and is borrowed with the whole
        // table.
        unsafe { shard.is_bucket_full(at).then(|| &mut shard.bucket(at).as_mut().0) }
    }

    /// Inserts a block whose key is not in the table of vnode `vnode_index`. Returns whether the
    /// table was rehashed.
    pub(super) fn insert(
        &mut self,
        seed: HashSeed,
        vnode_index: usize,
        hash: u64,
        block: Block,
    ) -> bool {
        let is_full = self.len() >= limit_of(self.buckets(), vnode_index);
        if is_full {
            self.resize(seed, next_size(self.buckets()));
        }
        self.put(seed, hash, (block, SharedValue::new(()))) || is_full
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

    /// Grows the table to fit `keys` keys.
    pub(super) fn reserve(&mut self, seed: HashSeed, vnode_index: usize, keys: usize) {
        let buckets = buckets_for(keys, vnode_index);
        if buckets > self.buckets() {
            self.resize(seed, buckets);
        }
    }

    /// Shrinks the table to fit `keys` keys, or its current keys if those are more.
    pub(super) fn shrink_to(&mut self, seed: HashSeed, vnode_index: usize, keys: usize) {
        let buckets = buckets_for(keys.max(self.len()), vnode_index);
        if buckets < self.buckets() {
            self.resize(seed, buckets);
        }
    }

    /// Drains the table, leaving it unallocated.
    pub(super) fn take(&mut self) -> DrainedSlots {
        std::mem::take(self.0[0]).into_iter().chain(std::mem::take(self.0[1]))
    }

    /// Rehashes all blocks into new shards. Prefetching them in batches cuts the time to a
    /// fraction.
    #[cold]
    fn resize(&mut self, seed: HashSeed, buckets: usize) {
        let mut all = self.take();
        let main = buckets.checked_ilog2().map_or(0, |bits| 1 << bits);
        *self.0[0] = Shard::with_capacity(capacity_of(main));
        *self.0[1] = Shard::with_capacity(capacity_of(buckets - main));
        let mut batch: SmallVec<[TableSlot; PREFETCH_BATCH]> = SmallVec::new();
        loop {
            batch.extend(all.by_ref().take(PREFETCH_BATCH));
            if batch.is_empty() {
                return;
            }
            batch.iter().for_each(|(block, _)| prefetch_key(block));
            batch.drain(..).for_each(|slot| _ = self.put(seed, seed.hash_key(slot.0.key()), slot));
        }
    }
}

/// Prefetches the start of a block.
#[inline]
pub(in crate::storage) fn prefetch_start(block: &Block) {
    prefetch_from(block.start().as_ptr());
}

/// Prefetches the start of a block by its address.
#[inline]
pub(super) fn prefetch_from(start: *const u8) {
    prefetch(start);
    prefetch(start.wrapping_add(64));
}

/// Prefetches only as much of a block as a short key needs.
fn prefetch_key(block: &Block) {
    let start = block.start().as_ptr();
    prefetch(start);
    prefetch(start.wrapping_add(47));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use crate::storage::log::position::LogPosition;

    use super::*;

    const SEED: HashSeed = HashSeed(7);

    fn insert(table: &mut TableMut<'_>, vnode_index: usize, number: u32) {
        let key = number.to_le_bytes();
        let hash = SEED.hash_key(&key);
        table.insert(
            SEED,
            vnode_index,
            hash,
            Block::entry(hash, &key, b"", LogPosition::default(), true),
        );
    }

    fn remove(table: &mut TableMut<'_>, number: u32) -> bool {
        table.remove(SEED.hash_key(&number.to_le_bytes()), &number.to_le_bytes()).is_some()
    }

    fn holds(table: TableRef<'_>, number: u32) -> bool {
        table.find(SEED.hash_key(&number.to_le_bytes()), &number.to_le_bytes()).is_some()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn filter_buckets_matches_naive_scan(
            keys in 0u32..3_000,
            from in 0usize..4_000,
            len in 0usize..2_000,
        ) {
            let tables = VnodeTables::new(2);
            let mut locked = tables.write(VnodeId(1));
            let table = &mut locked.table_mut();
            (0..keys).for_each(|number| insert(table, 0, number));
            let (wanted, mut found) = (|block: &Block| block.tag() < 100, vec![0; len]);
            let count = table.filter_buckets(from..from + len, wanted, &mut found);
            let buckets = from..table.buckets().min(from + len);
            let seen = buckets.filter(|&at| table.block_at(at).is_some_and(|block| wanted(block)));
            prop_assert_eq!(&found[..count], seen.collect::<Vec<_>>());
        }

        #[test]
        fn table_behaves_like_a_set(
            vnode_index in 0..STAGGER_STEPS,
            steps in proptest::collection::vec((0u8..6, 0u32..4_000, 0u32..2_000), 1..12),
        ) {
            let (tables, mut model) = (VnodeTables::new(2), BTreeSet::new());
            let mut locked = tables.write(VnodeId(1));
            let table = &mut locked.table_mut();
            for (what, from, count) in steps {
                let numbers = from..from + count;
                match what {
                    0 => table.reserve(SEED, vnode_index, from as usize),
                    1 => table.shrink_to(SEED, vnode_index, count as usize),
                    2 => numbers.for_each(|n| assert_eq!(remove(table, n), model.remove(&n))),
                    _ => numbers.filter(|&n| model.insert(n)).for_each(|n| insert(table, vnode_index, n)),
                }
                prop_assert!(model.iter().all(|&number| holds(table.read(), number)));
                let full = (0..table.buckets()).filter(|&at| table.block_at(at).is_some()).count();
                prop_assert_eq!([table.len(), table.blocks().count(), full], [model.len(); 3]);
            }
            prop_assert_eq!(tables.read(VnodeId(0)).table().buckets(), 0);
        }
    }

    #[test]
    fn large_table_keeps_high_load_factor() {
        for vnode_index in [0, STAGGER_STEPS - 1] {
            let tables = VnodeTables::new(2);
            let mut locked = tables.write(VnodeId(0));
            let table = &mut locked.table_mut();
            for number in 0..20_000 {
                insert(table, vnode_index, number);
                assert!(
                    table.buckets() <= LARGE_BUCKETS_MIN
                        || 100 * table.len() > 57 * table.buckets()
                );
            }
        }
    }

    #[test]
    fn key_churn_does_not_grow_table_unboundedly() {
        let tables = VnodeTables::new(2);
        let mut locked = tables.write(VnodeId(0));
        let table = &mut locked.table_mut();
        for number in 0..100_000u32 {
            insert(table, 0, number);
            assert!(number < 1_700 || remove(table, number - 1_700));
        }
        assert!(table.buckets() <= 3_072, "{}", table.buckets());
    }

    #[test]
    fn one_lock_guards_both_shards() {
        let tables = VnodeTables::new(2);
        let work = |from: u32| {
            for number in from..from + 3_000 {
                insert(&mut tables.write(VnodeId(0)).table_mut(), 0, number);
                assert!(holds(tables.read(VnodeId(0)).table(), number));
            }
        };
        std::thread::scope(|scope| {
            [0, 3_000, 6_000].map(|from| drop(scope.spawn(move || work(from))))
        });
        assert_eq!(tables.read(VnodeId(0)).table().blocks().count(), 9_000);
    }
}
