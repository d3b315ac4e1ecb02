//! A vnode's hash table and its lock, and prefetching of its blocks.
//!
//! The table is a [pair](super::shard_pair) of the map's shards. One hash tag of clients can put any
//! number of keys into a vnode, and rehashing them would hold the lock for long. So a large table
//! is split into partitions, a pair for each value of the blocks' tag. They are rehashed one by one,
//! and a scan for some tags skips the others.
//!
//! Lookups and scans by tag also cover the vnode's [overflow](super::overflow). Buckets, the length
//! and all changes do not.
//!
//! Invariants: the map's shards of a split table are unallocated. Buckets are numbered through all
//! partitions, in the order of their tags.
//!
//! # Why the `unsafe` here is sound
//!
//! The main shard's lock also guards the annex and the [`TableState`]; a second lock would be a
//! second cache line that every reader writes. Both are private to this file, nothing takes their
//! own locks, and only [`TableGuard`] lends them, with the same lifetime and mutability as its guard
//! lends the main shard.
#![allow(unsafe_code)]

use std::fmt;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::ops::{Deref, DerefMut, Range, RangeInclusive};

use dashmap::{DashMap, RwLock, RwLockReadGuard, RwLockWriteGuard};
use smallvec::SmallVec;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::VnodeId;
use kvorum_base::prefetch::prefetch;
use kvorum_base::threshold::Threshold;

use super::block::{Block, TAGS, tag_of};
use super::overflow::Overflow;
use super::shard_pair::{STAGGER_STEPS, Shard, ShardPair, rehash};

/// Blocks that are prefetched together.
pub(super) const PREFETCH_BATCH: usize = 32;

/// A table with this many keys is split instead of growing: a few milliseconds of rehashing.
const SPLIT_KEYS_MIN: Threshold = Threshold { product: 48_000, tests: 6_000 };

/// A pair is sparse if it has more than this many buckets, and more than `SPARSE_FACTOR` per key.
const SHRINK_BUCKETS_MIN: usize = 64;
const SPARSE_FACTOR: usize = 8;

/// The growth of a split table is estimated from this many partitions.
const GROWTH_SAMPLES: usize = 4;

/// The blocks of one tag in a split table.
#[derive(Default)]
struct Partition {
    shards: [Shard; 2],
    first_bucket: usize,
    /// The table's version when it was last rehashed.
    rehashed_at: u64,
}

impl Partition {
    #[inline]
    fn pair(&self) -> ShardPair<&Shard> {
        ShardPair(self.shards.each_ref())
    }

    #[inline]
    fn pair_mut(&mut self) -> ShardPair<&mut Shard> {
        ShardPair(self.shards.each_mut())
    }
}

/// What a table has besides the map's shards.
#[derive(Default)]
pub(crate) struct TableState {
    vnode_index: usize,
    /// Empty unless the table is split.
    partitions: Vec<Partition>,
    /// The blocks and the buckets of all partitions.
    len: usize,
    buckets: usize,
    /// Counts the rehashes.
    version: u64,
    /// The version when all blocks last moved.
    rebuilt_at: u64,
    overflow: Option<Box<Overflow>>,
}

impl TableState {
    /// Records that the blocks of one partition have moved, or all.
    #[cold]
    fn record_rehash(&mut self, partition: Option<usize>) {
        self.version += 1;
        match partition {
            Some(index) => self.partitions[index].rehashed_at = self.version,
            None => self.rebuilt_at = self.version,
        }
        self.buckets = 0;
        for partition in &mut self.partitions {
            partition.first_bucket = self.buckets;
            self.buckets += partition.pair().buckets();
        }
    }

    /// The index of the partition that has the bucket `at`; `None` unless the table is split.
    #[inline]
    fn partition_at(&self, at: usize) -> Option<usize> {
        self.partitions.partition_point(|partition| partition.first_bucket <= at).checked_sub(1)
    }
}

/// How far a scan has got that releases the lock between its steps.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct TableCursor {
    partition: usize,
    /// The next bucket within that partition, at this version of the table.
    bucket: usize,
    version: u64,
}

/// The tables of all vnodes.
pub(super) struct VnodeTables {
    map: DashMap<Block, (), BuildHasherDefault<DefaultHasher>>,
    states: Box<[RwLock<TableState>]>,
}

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
        let state = |vnode_index| RwLock::new(TableState { vnode_index, ..TableState::default() });
        VnodeTables {
            map: DashMap::with_hasher_and_shard_amount(BuildHasherDefault::default(), shards),
            states: (0..usize::from(vnodes)).map(state).collect(),
        }
    }

    #[inline]
    fn shards(&self, vnode: VnodeId) -> (&RwLock<Shard>, &RwLock<Shard>) {
        let both = &self.map.shards()[2 * vnode.index()..][..2];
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
        TableGuard { main: main.read(), annex, state: &self.states[vnode.index()] }
    }

    #[inline]
    pub(super) fn try_read(&self, vnode: VnodeId) -> Option<TableReadGuard<'_>> {
        let (main, annex) = self.shards(vnode);
        Some(TableGuard { main: main.try_read()?, annex, state: &self.states[vnode.index()] })
    }

    pub(super) fn write(&self, vnode: VnodeId) -> TableWriteGuard<'_> {
        let (main, annex) = self.shards(vnode);
        TableGuard { main: main.write(), annex, state: &self.states[vnode.index()] }
    }

    #[inline]
    pub(super) fn try_write(&self, vnode: VnodeId) -> Option<TableWriteGuard<'_>> {
        let (main, annex) = self.shards(vnode);
        Some(TableGuard { main: main.try_write()?, annex, state: &self.states[vnode.index()] })
    }
}

/// A guard of a vnode's lock.
pub(crate) struct TableGuard<'a, G> {
    main: G,
    annex: &'a RwLock<Shard>,
    state: &'a RwLock<TableState>,
}

pub(crate) type TableReadGuard<'a> = TableGuard<'a, RwLockReadGuard<'a, Shard>>;
pub(super) type TableWriteGuard<'a> = TableGuard<'a, RwLockWriteGuard<'a, Shard>>;

impl<G: Deref<Target = Shard>> TableGuard<'_, G> {
    pub(crate) fn table(&self) -> TableRef<'_> {
        // SAFETY: the lock that guards both is held for as long as `self` is borrowed.
        let (annex, state) = unsafe { (&*self.annex.data_ptr(), &*self.state.data_ptr()) };
        VnodeTable { unsplit: ShardPair([&self.main, annex]), state }
    }
}

impl<G: DerefMut<Target = Shard>> TableGuard<'_, G> {
    pub(super) fn table_mut(&mut self) -> TableMut<'_> {
        // SAFETY: the lock that guards both is held exclusively, and `self` is borrowed mutably.
        let (annex, state) = unsafe { (&mut *self.annex.data_ptr(), &mut *self.state.data_ptr()) };
        VnodeTable { unsplit: ShardPair([&mut self.main, annex]), state }
    }
}

/// A borrowed table of a vnode.
#[derive(Clone, Copy)]
pub(crate) struct VnodeTable<S, T> {
    unsplit: ShardPair<S>,
    state: T,
}

pub(crate) type TableRef<'a> = VnodeTable<&'a Shard, &'a TableState>;
pub(crate) type TableMut<'a> = VnodeTable<&'a mut Shard, &'a mut TableState>;

impl<S: Deref<Target = Shard>, T: Deref<Target = TableState>> VnodeTable<S, T> {
    /// A read-only view of the table.
    #[inline]
    pub(crate) fn read(&self) -> TableRef<'_> {
        let [main, annex] = &self.unsplit.0;
        VnodeTable { unsplit: ShardPair([main, annex]), state: &self.state }
    }

    pub(super) fn vnode(&self) -> VnodeId {
        VnodeId(self.state.vnode_index as u16)
    }

    /// The state is on another cache line, so the main shard is asked first.
    #[inline]
    pub(crate) fn is_split(&self) -> bool {
        self.unsplit.0[0].buckets() == 1 && !self.state.partitions.is_empty()
    }

    /// Number of resident blocks.
    pub(crate) fn len(&self) -> usize {
        self.unsplit.len() + self.state.len
    }

    pub(crate) fn buckets(&self) -> usize {
        self.unsplit.buckets() + self.state.buckets
    }

    /// The buckets in which the blocks with these tags are.
    pub(crate) fn buckets_of_tags(&self, tags: Range<usize>) -> Range<usize> {
        let first_of = |tag: usize| self.state.partitions.get(tag).map(|it| it.first_bucket);
        first_of(tags.start).unwrap_or(0)..first_of(tags.end).unwrap_or(self.buckets())
    }

    /// Up to `count` buckets from `cursor` on, and the cursor of the rest. What was rehashed
    /// meanwhile begins again, so a scan misses no block that stays in the table.
    pub(crate) fn next_buckets(
        &self,
        cursor: TableCursor,
        count: usize,
    ) -> (Range<usize>, Option<TableCursor>) {
        let TableState { ref partitions, version, rebuilt_at, .. } = *self.state;
        let TableCursor { partition, bucket, .. } = match partitions.get(cursor.partition) {
            _ if rebuilt_at > cursor.version => TableCursor::default(),
            Some(it) if it.rehashed_at > cursor.version => TableCursor { bucket: 0, ..cursor },
            _ => cursor,
        };
        let all = self.buckets_of_tags(partition..partition + 1);
        let next = match bucket + count {
            bucket if bucket < all.len() => Some((partition, bucket)),
            _ => (partition + 1 < partitions.len()).then_some((partition + 1, 0)),
        };
        let next = next.map(|(partition, bucket)| TableCursor { partition, bucket, version });
        (all.start + bucket..all.end.min(all.start + bucket + count), next)
    }

    /// Number of blocks.
    pub(super) fn key_count(&self) -> usize {
        self.len() + self.read().overflow().map_or(0, Overflow::len)
    }

    /// The first resident block in this hash's probe sequence that satisfies `matches`.
    #[inline]
    pub(super) fn get_resident(
        &self,
        hash: u64,
        mut matches: impl FnMut(&Block) -> bool,
    ) -> Option<&Block> {
        Some(&self.read().pair_of(hash).get(hash, |(block, _)| matches(block))?.0)
    }

    /// The same, or else such a block of the overflow.
    #[inline]
    pub(super) fn get(&self, hash: u64, mut matches: impl FnMut(&Block) -> bool) -> Option<&Block> {
        let resident = self.get_resident(hash, &mut matches);
        resident.or_else(|| self.read().overflow()?.find(hash, &mut matches))
    }

    /// The pairs that can have blocks whose tag is `wanted`.
    fn pairs(&self, wanted: impl Fn(u8) -> bool) -> impl Iterator<Item = ShardPair<&Shard>> {
        let tagged = self.state.partitions.iter().zip(0..=u8::MAX);
        let partitions = tagged.filter(move |&(_, tag)| wanted(tag)).map(|(it, _)| it.pair());
        partitions.chain([self.read().unsplit])
    }

    /// The resident blocks, in no particular order.
    #[cfg(test)]
    pub(crate) fn blocks(&self) -> impl Iterator<Item = &Block> {
        self.pairs(|_| true).flat_map(ShardPair::blocks)
    }

    /// Visits every block whose tag is `wanted`, in no particular order.
    pub(crate) fn visit_blocks(&self, wanted: impl Fn(u8) -> bool, visit: impl FnMut(&Block)) {
        self.visit_blocks_near(0..=u64::MAX, wanted, visit);
    }

    /// The same, but it may leave out those that have none of `hashes`.
    pub(super) fn visit_blocks_near(
        &self,
        hashes: RangeInclusive<u64>,
        wanted: impl Fn(u8) -> bool,
        mut visit: impl FnMut(&Block),
    ) {
        self.visit_resident(&wanted, &mut visit);
        if let Some(overflow) = self.read().overflow() {
            overflow.visit_blocks(hashes, &wanted, &mut visit);
        }
    }

    /// Visits the resident ones. They are scattered in memory, so they are prefetched in batches;
    /// otherwise cache misses would dominate.
    pub(super) fn visit_resident<'a>(
        &'a self,
        wanted: impl Fn(u8) -> bool,
        mut visit: impl FnMut(&'a Block),
    ) {
        let mut batch: SmallVec<&Block, PREFETCH_BATCH> = SmallVec::new();
        for pair in self.pairs(&wanted) {
            let mut all = pair.blocks().filter(|block| wanted(block.tag()));
            loop {
                batch.clear();
                batch.extend(all.by_ref().take(PREFETCH_BATCH));
                if batch.is_empty() {
                    break;
                }
                batch.iter().for_each(|block| prefetch_start(block));
                batch.iter().for_each(|block| visit(block));
            }
        }
    }

    /// Writes those of `buckets` whose blocks are `wanted` to the front of `found`, and returns
    /// their count. `wanted` must only read the slot, not the block.
    pub(crate) fn filter_buckets(
        &self,
        buckets: Range<usize>,
        wanted: impl Fn(&Block) -> bool,
        found: &mut [usize],
    ) -> usize {
        let Some(first) = self.state.partition_at(buckets.start) else {
            return self.unsplit.filter_buckets(0, buckets, wanted, found);
        };
        let partitions = self.state.partitions[first..].iter();
        partitions.take_while(|it| it.first_bucket < buckets.end).fold(0, |count, it| {
            let rest = &mut found[count..];
            count + it.pair().filter_buckets(it.first_bucket, buckets.clone(), &wanted, rest)
        })
    }

    /// Bytes allocated for its slots.
    pub(crate) fn size(&self) -> usize {
        let slots: usize = self.pairs(|_| true).map(|pair| pair.size()).sum();
        slots + size_of_val(&self.state.partitions[..])
    }

    /// The accrued share of the next growth step, in bytes.
    pub(super) fn growth(&self) -> usize {
        let partitions = self.state.partitions.iter().zip(0..STAGGER_STEPS);
        let samples = partitions.step_by(STAGGER_STEPS / GROWTH_SAMPLES);
        let sampled: usize = samples.map(|(it, tag)| it.pair().growth(tag)).sum();
        self.unsplit.growth(self.state.vnode_index) + sampled * (TAGS / GROWTH_SAMPLES)
    }

    /// The addresses that a lookup of this hash touches first. They are only valid for prefetching.
    #[inline]
    pub(super) fn probe_addresses(&self, hash: u64) -> [*const u8; 4] {
        self.read().pair_of(hash).probe_addresses(hash)
    }

    /// The address of the block for this hash, for prefetching, without touching the block.
    #[inline]
    pub(super) fn block_address(&self, hash: u64) -> Option<*const u8> {
        let block = self.get_resident(hash, |block| block.tag() == tag_of(hash))?;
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
    #[inline]
    fn pair_of(self, hash: u64) -> ShardPair<&'a Shard> {
        match self.is_split() {
            true => self.state.partitions[usize::from(tag_of(hash))].pair(),
            false => self.unsplit,
        }
    }

    /// The block in the bucket `at`, if there is one.
    pub(super) fn block_in(self, at: usize) -> Option<&'a Block> {
        match self.state.partition_at(at).map(|index| &self.state.partitions[index]) {
            Some(partition) => partition.pair().block_in(at - partition.first_bucket),
            None => self.unsplit.block_in(at),
        }
    }

    /// The block of `key`, whose hash is `hash`.
    #[inline]
    pub(crate) fn find(self, hash: u64, key: &[u8]) -> Option<&'a Block> {
        let on_disk = || self.overflow()?.find(hash, &mut |block| block.key() == key);
        self.find_resident(hash, key).or_else(on_disk)
    }

    #[inline]
    pub(crate) fn find_resident(self, hash: u64, key: &[u8]) -> Option<&'a Block> {
        self.pair_of(hash).find(hash, key)
    }

    #[inline]
    pub(crate) fn overflow(self) -> Option<&'a Overflow> {
        self.state.overflow.as_deref()
    }
}

impl TableMut<'_> {
    /// Reborrows the table for a shorter lifetime.
    #[inline]
    pub(super) fn reborrow(&mut self) -> TableMut<'_> {
        let [main, annex] = &mut self.unsplit.0;
        VnodeTable { unsplit: ShardPair([main, annex]), state: self.state }
    }

    pub(super) fn overflow_mut(&mut self) -> &mut Option<Box<Overflow>> {
        &mut self.state.overflow
    }

    #[inline]
    fn partition_of(&self, hash: u64) -> Option<usize> {
        self.is_split().then_some(tag_of(hash).into())
    }

    /// A partition's pair, or that of a table that is not split.
    #[inline]
    fn pair_mut(&mut self, partition: Option<usize>) -> ShardPair<&mut Shard> {
        match partition {
            Some(index) => self.state.partitions[index].pair_mut(),
            None => self.reborrow().unsplit,
        }
    }

    /// The resident block of `key`, in order to change only where or how its value is stored.
    #[inline]
    pub(crate) fn find_to_move(&mut self, hash: u64, key: &[u8]) -> Option<&mut Block> {
        self.pair_mut(self.partition_of(hash)).find_mut(hash, key)
    }

    /// Removes and returns the block of `key`.
    pub(super) fn remove(&mut self, hash: u64, key: &[u8]) -> Option<Block> {
        let partition = self.partition_of(hash);
        let block = self.pair_mut(partition).remove(hash, key)?;
        if partition.is_some() {
            self.state.len -= 1;
        }
        Some(block)
    }

    /// The block in the bucket `at`, if there is one.
    #[inline]
    pub(crate) fn block_at(&mut self, at: usize) -> Option<&mut Block> {
        let partition = self.state.partition_at(at);
        let first = partition.map_or(0, |index| self.state.partitions[index].first_bucket);
        self.pair_mut(partition).block_at(at - first)
    }

    /// Inserts a block whose key is not in the table. Returns whether anything was rehashed.
    pub(super) fn insert(&mut self, seed: HashSeed, hash: u64, block: Block) -> bool {
        let (keys, vnode_index) = (self.unsplit.len(), self.state.vnode_index);
        let must_split = keys >= SPLIT_KEYS_MIN.get() && self.unsplit.is_full(vnode_index);
        if must_split {
            self.rebuild(seed, keys);
        }
        let partition = self.partition_of(hash);
        if partition.is_some() {
            self.state.len += 1;
        }
        let number = partition.unwrap_or(vnode_index);
        let was_rehashed = self.pair_mut(partition).insert(seed, number, hash, block);
        if was_rehashed {
            self.state.record_rehash(partition);
        }
        was_rehashed || must_split
    }

    /// Grows the table to fit `keys` keys.
    pub(super) fn reserve(&mut self, seed: HashSeed, keys: usize) {
        if keys >= SPLIT_KEYS_MIN.get() && !self.is_split() {
            return self.rebuild(seed, keys);
        }
        let each = if self.is_split() { keys.div_ceil(TAGS) } else { keys };
        self.resize_pairs(&mut |pair, number| pair.reserve(seed, number, each));
    }

    /// Shrinks the table to fit its keys.
    pub(super) fn fit(&mut self, seed: HashSeed) {
        if self.is_split() && self.len() < SPLIT_KEYS_MIN.get() {
            return self.rebuild(seed, self.len());
        }
        self.resize_pairs(&mut |pair, number| pair.shrink_to(seed, number, 0));
    }

    /// Shrinks what is nearly empty, as far as one step allows. Returns whether it shrank anything.
    pub(super) fn shrink_if_sparse(&mut self, seed: HashSeed) -> bool {
        self.shrink_if_sparser(seed, SPARSE_FACTOR)
    }

    /// The same for what has more than `factor` buckets per key.
    pub(super) fn shrink_if_sparser(&mut self, seed: HashSeed, factor: usize) -> bool {
        let (version, mut buckets) = (self.state.version, 0);
        if self.is_split() && self.len() < SPLIT_KEYS_MIN.get() / SPARSE_FACTOR {
            self.rebuild(seed, 2 * self.len());
        }
        self.resize_pairs(&mut |pair, number| {
            let is_due = pair.buckets() > SHRINK_BUCKETS_MIN
                && pair.len() < pair.buckets() / factor
                && buckets < SPLIT_KEYS_MIN.get() * SPARSE_FACTOR;
            buckets += if is_due { pair.buckets() } else { 0 };
            is_due && pair.shrink_to(seed, number, 2 * pair.len())
        });
        self.state.version != version
    }

    /// Calls `resize` with each pair and its number. It returns whether it has rehashed the pair.
    fn resize_pairs(&mut self, resize: &mut dyn FnMut(&mut ShardPair<&mut Shard>, usize) -> bool) {
        let unsplit = (!self.is_split()).then_some(None);
        for partition in (0..self.state.partitions.len()).map(Some).chain(unsplit) {
            let number = partition.unwrap_or(self.state.vnode_index);
            if resize(&mut self.pair_mut(partition), number) {
                self.state.record_rehash(partition);
            }
        }
    }

    /// Takes all shards that have blocks, leaving the table unallocated.
    pub(super) fn take(&mut self) -> Vec<Shard> {
        let partitions = std::mem::take(&mut self.state.partitions);
        self.state.len = 0;
        self.state.record_rehash(None);
        let shards = partitions.into_iter().flat_map(|it| it.shards).chain(self.unsplit.take());
        shards.filter(|shard| !shard.is_empty()).collect()
    }

    /// Moves all blocks into a table for `keys` keys, which is split if those are many.
    #[cold]
    fn rebuild(&mut self, seed: HashSeed, keys: usize) {
        let old = self.take();
        if keys >= SPLIT_KEYS_MIN.get() {
            self.state.partitions.resize_with(TAGS, Partition::default);
        }
        self.reserve(seed, keys);
        rehash(seed, old, |hash, (block, _)| _ = self.insert(seed, hash, block));
    }
}

/// Prefetches the start of a block.
#[inline]
pub(crate) fn prefetch_start(block: &Block) {
    prefetch_from(block.start().as_ptr());
}

/// Prefetches the start of a block by its address.
#[inline]
pub(super) fn prefetch_from(start: *const u8) {
    prefetch(start);
    prefetch(start.wrapping_add(64));
}

#[cfg(test)]
mod tests;
