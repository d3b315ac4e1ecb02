//! The table of a vnode: two shards of the map, and how to have the processor fetch a block before it is looked at.
//!
//! A shard can only double, and is less than half full then. Two of them grow in smaller steps:
//!
//! ```text
//! main    4,096   4,096   4,096   8,192   8,192 …   buckets
//! annex           1,024   2,048           2,048 …
//! ```
//!
//! Each takes the share of all hashes that it has of the buckets, so a key is looked for in one only.
//!
//! Invariant: no shard changes its size by itself, which would change the shares: see [`Table::insert`].
//!
//! # Why the `unsafe` here is sound
//!
//! The main shard's lock guards the annex too; a second lock would be a second cache line that every reader
//! writes. The map is private to this file, nothing takes an annex's own lock, and an annex is lent only by
//! [`Locked`], for as long and in the same way as the guard in it lends the main shard.
#![allow(unsafe_code)]

use std::fmt;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::iter::Chain;
use std::ops::{Deref, DerefMut, Range};

use dashmap::{DashMap, RwLock, RwLockReadGuard, RwLockWriteGuard, SharedValue};
use hashbrown::raw::{RawIntoIter, RawTable};
use smallvec::SmallVec;

use crate::base::fetch::prefetch;
use crate::base::hash::HashSeed;
use crate::base::id::VnodeId;

use super::block::{Block, tag_of};
use super::footprint::size_class;

type Slot = (Block, SharedValue<()>);
type Shard = RawTable<Slot>;

/// What a table held.
pub(super) type Taken = Chain<RawIntoIter<Slot>, RawIntoIter<Slot>>;

/// Blocks that are fetched from memory together.
pub(super) const FETCHED_AT_ONCE: usize = 32;

/// Smaller tables double, when they are full: that takes no time and little memory.
const LARGE: usize = 1 << 10;

/// So many vnodes in a row grow at different loads.
const TURNS: usize = 64;

/// The tables of all vnodes.
pub(super) struct Tables(DashMap<Block, (), BuildHasherDefault<DefaultHasher>>);

/// The map's own would look into annexes.
impl fmt::Debug for Tables {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Tables").finish_non_exhaustive()
    }
}

impl Tables {
    /// Empty ones for so many vnodes, a power of two.
    pub(super) fn new(vnodes: u16) -> Tables {
        let shards = 2 * usize::from(vnodes);
        Tables(DashMap::with_hasher_and_shard_amount(BuildHasherDefault::default(), shards))
    }

    #[inline]
    fn shards(&self, vnode: VnodeId) -> (&RwLock<Shard>, &RwLock<Shard>) {
        let both = &self.0.shards()[2 * vnode.index()..][..2];
        (&both[0], &both[1])
    }

    /// Fetches a vnode's lock, and what tells where its slots are.
    #[inline]
    pub(super) fn prefetch(&self, vnode: VnodeId) {
        let (main, annex) = self.shards(vnode);
        prefetch(main);
        prefetch(annex);
    }

    pub(super) fn read(&self, vnode: VnodeId) -> Shared<'_> {
        let (main, annex) = self.shards(vnode);
        Locked { main: main.read(), annex }
    }

    #[inline]
    pub(super) fn try_read(&self, vnode: VnodeId) -> Option<Shared<'_>> {
        let (main, annex) = self.shards(vnode);
        Some(Locked { main: main.try_read()?, annex })
    }

    pub(super) fn write(&self, vnode: VnodeId) -> Exclusive<'_> {
        let (main, annex) = self.shards(vnode);
        Locked { main: main.write(), annex }
    }

    #[inline]
    pub(super) fn try_write(&self, vnode: VnodeId) -> Option<Exclusive<'_>> {
        let (main, annex) = self.shards(vnode);
        Some(Locked { main: main.try_write()?, annex })
    }
}

/// A vnode's lock, held.
pub(in crate::storage) struct Locked<'a, G> {
    main: G,
    annex: &'a RwLock<Shard>,
}

pub(in crate::storage) type Shared<'a> = Locked<'a, RwLockReadGuard<'a, Shard>>;
pub(super) type Exclusive<'a> = Locked<'a, RwLockWriteGuard<'a, Shard>>;

impl<G: Deref<Target = Shard>> Locked<'_, G> {
    pub(in crate::storage) fn table(&self) -> TableRef<'_> {
        // SAFETY: the lock that guards it is held for as long as `self` is borrowed.
        Table([&self.main, unsafe { &*self.annex.data_ptr() }])
    }
}

impl<G: DerefMut<Target = Shard>> Locked<'_, G> {
    pub(super) fn table_mut(&mut self) -> TableMut<'_> {
        // SAFETY: the lock that guards it is held exclusively, and `self` is borrowed so.
        Table([&mut self.main, unsafe { &mut *self.annex.data_ptr() }])
    }
}

/// The main shard of a vnode and its annex.
#[derive(Clone, Copy)]
pub(in crate::storage) struct Table<S>([S; 2]);

pub(in crate::storage) type TableRef<'a> = Table<&'a Shard>;
pub(in crate::storage) type TableMut<'a> = Table<&'a mut Shard>;

impl TableMut<'_> {
    /// The same table for a shorter time.
    pub(super) fn reborrow(&mut self) -> TableMut<'_> {
        Table(self.0.each_mut().map(|shard| &mut **shard))
    }
}

/// A key's hash as a shard is told it. A shard tells keys apart by the top seven bits, and so does a block's
/// tag: with other bits there, hardly any block of another key passes both.
const fn within(hash: u64) -> u64 {
    hash & 0xFFFF_FFFF | hash >> 48 << 56
}

/// A shard without memory says that it has one.
#[inline]
fn buckets_of(shard: &Shard) -> usize {
    shard.buckets() & !1
}

/// How many keys fit so many buckets.
const fn room_in(buckets: usize) -> usize {
    buckets * 7 / 8
}

/// The buckets of the next larger table.
const fn step_from(buckets: usize) -> usize {
    if buckets < LARGE {
        return if buckets == 0 { 4 } else { 2 * buckets };
    }
    let main = 1 << buckets.ilog2();
    if buckets == main { main + main / 4 } else { 2 * buckets - main }
}

/// With so many keys the table of the vnode at `place` grows. Keys spread evenly over vnodes, so all tables would
/// be full at almost the same moment, and for a second all nodes would do nothing but move their keys.
const fn limit_of(buckets: usize, place: usize) -> usize {
    let full = room_in(buckets);
    if buckets < LARGE { full } else { full - full / 8 * (place % TURNS) / TURNS }
}

/// The buckets of the smallest table for so many keys.
const fn buckets_for(keys: usize, place: usize) -> usize {
    let mut buckets = 0;
    while limit_of(buckets, place) < keys {
        buckets = step_from(buckets);
    }
    buckets
}

impl<S: Deref<Target = Shard>> Table<S> {
    /// The same for reading.
    pub(in crate::storage) fn read(&self) -> TableRef<'_> {
        Table([&self.0[0], &self.0[1]])
    }

    /// How many blocks it holds.
    pub(in crate::storage) fn len(&self) -> usize {
        self.0[0].len() + self.0[1].len()
    }

    pub(in crate::storage) fn buckets(&self) -> usize {
        buckets_of(&self.0[0]) + buckets_of(&self.0[1])
    }

    /// Which shard a hash belongs to, by bits that nothing else looks at.
    #[inline]
    fn side(&self, hash: u64) -> usize {
        let bucket = (usize::from((hash >> 32) as u16) * self.buckets()) >> u16::BITS;
        usize::from(bucket < buckets_of(&self.0[1]))
    }

    /// The first slot that `is_it` among those where a key of this hash may be.
    #[inline]
    pub(super) fn get(&self, hash: u64, is_it: impl FnMut(&Slot) -> bool) -> Option<&Slot> {
        self.0[self.side(hash)].get(within(hash), is_it)
    }

    /// Every block, in no order.
    pub(in crate::storage) fn blocks(&self) -> impl Iterator<Item = &Block> {
        // SAFETY: the iterator borrows the shards, so they neither move nor free meanwhile.
        unsafe { self.0[0].iter().chain(self.0[1].iter()).map(|bucket| &bucket.as_ref().0) }
    }

    /// Visits every block whose tag is `wanted`, in no order. Blocks lie anywhere in memory: fetched one
    /// by one, waiting for them would be most of the work.
    pub(super) fn visit_blocks(&self, wanted: impl Fn(u8) -> bool, mut visit: impl FnMut(&Block)) {
        let mut all = self.blocks().filter(|block| wanted(block.tag()));
        let mut some: SmallVec<[&Block; FETCHED_AT_ONCE]> = SmallVec::new();
        loop {
            some.clear();
            some.extend(all.by_ref().take(FETCHED_AT_ONCE));
            if some.is_empty() {
                return;
            }
            some.iter().for_each(|block| prefetch_start(block));
            some.iter().for_each(|block| visit(block));
        }
    }

    /// Puts those of `buckets` into the front of `found` whose blocks are `wanted`, which must not look into them; so many
    /// they are. No branch depends on a bucket: the processor would guess every other one wrong.
    pub(in crate::storage) fn sieve(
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
                // SAFETY: the bucket is one of the shard's.
                full += usize::from(unsafe { shard.is_bucket_full(at - first) });
            }
            for nth in before..full {
                let at = found[nth];
                found[count] = at;
                // SAFETY: it is one of the shard's and full, and is borrowed with all of the table.
                count += usize::from(wanted(unsafe { &shard.bucket(at - first).as_ref().0 }));
            }
            first += buckets_of(shard);
        }
        count
    }

    /// Bytes that its slots take.
    pub(in crate::storage) fn size(&self) -> usize {
        let sizes = self.0.iter().map(|shard| shard.allocation_info().1.size());
        sizes.filter(|&size| size > 0).map(size_class).sum()
    }

    /// Bytes of its next step that are due: none just after the last one, all just before the next.
    pub(super) fn growth(&self, place: usize) -> usize {
        let buckets = self.buckets();
        let steps = std::iter::successors(Some(0), |&buckets| Some(step_from(buckets)));
        let Some(before) = steps.take_while(|&step| step < buckets).last() else { return 0 };
        let (from, to) = (limit_of(before, place), limit_of(buckets, place));
        let step = self.size() / buckets * (step_from(buckets) - buckets);
        (step as u128 * self.len().saturating_sub(from) as u128 / (to - from) as u128) as usize
    }

    /// Where it will look first for a key of this hash: addresses that are only good for fetching.
    #[inline]
    pub(super) fn place_of(&self, hash: u64) -> [*const u8; 4] {
        let shard = &self.0[self.side(hash)];
        let place = within(hash) as usize & (shard.buckets() - 1);
        let slots = shard.data_end().as_ptr().cast_const();
        // Groups of sixteen control bytes are looked at; their slots lie below `data_end`, downwards.
        let (control, slot) =
            (slots.cast::<u8>().wrapping_add(place), slots.wrapping_sub(place).cast::<u8>());
        [control, control.wrapping_add(47), slot.wrapping_sub(1), slot.wrapping_sub(65)]
    }

    /// The same of the block that it holds for a key of this hash, without looking into it.
    #[inline]
    pub(super) fn start_of(&self, hash: u64) -> Option<*const u8> {
        let (block, _) = self.get(hash, |(block, _)| block.tag() == tag_of(hash))?;
        Some(block.start().as_ptr())
    }

    #[inline]
    pub(super) fn prefetch_place(&self, hash: u64) {
        self.place_of(hash).into_iter().for_each(prefetch);
    }

    #[inline]
    pub(super) fn prefetch_block(&self, hash: u64) {
        self.start_of(hash).into_iter().for_each(prefetch_from);
    }

    /// Fetches the blocks for keys of these hashes. Asked for one after the other, each costs a trip to memory.
    pub(super) fn prefetch_blocks(&self, hashes: &[u64]) {
        hashes.iter().for_each(|&hash| self.prefetch_place(hash));
        hashes.iter().for_each(|&hash| self.prefetch_block(hash));
    }
}

impl<'a> TableRef<'a> {
    /// The block of `key`, whose hash is `hash`.
    #[inline]
    pub(in crate::storage) fn find(self, hash: u64, key: &[u8]) -> Option<&'a Block> {
        let found = self.0[self.side(hash)].get(within(hash), |(block, _)| block.is(hash, key));
        found.map(|(block, _)| block)
    }
}

impl TableMut<'_> {
    /// The block of `key`, whose hash is `hash`.
    #[inline]
    pub(in crate::storage) fn find_mut(&mut self, hash: u64, key: &[u8]) -> Option<&mut Block> {
        let found = self.0[self.side(hash)].get_mut(within(hash), |(block, _)| block.is(hash, key));
        found.map(|(block, _)| block)
    }

    /// Takes it out.
    pub(super) fn remove(&mut self, hash: u64, key: &[u8]) -> Option<Block> {
        let shard = &mut self.0[self.side(hash)];
        shard.remove_entry(within(hash), |(block, _)| block.is(hash, key)).map(|(block, _)| block)
    }

    /// The block in the bucket `at`, if there is one.
    #[inline]
    pub(in crate::storage) fn block_at(&mut self, at: usize) -> Option<&mut Block> {
        let (shard, at) = match at.checked_sub(buckets_of(self.0[0])) {
            None => (&mut self.0[0], at),
            Some(at) => (&mut self.0[1], at),
        };
        assert!(at < buckets_of(shard), "a table has so many buckets");
        // SAFETY: the bucket is one of the shard's, is full, and is borrowed with all of the table.
        unsafe { shard.is_bucket_full(at).then(|| &mut shard.bucket(at).as_mut().0) }
    }

    /// Puts a block into the table of the vnode at `place`, which does not hold its key. Whether all were laid out anew
    /// for that.
    pub(super) fn insert(&mut self, seed: HashSeed, place: usize, hash: u64, block: Block) -> bool {
        let is_full = self.len() >= limit_of(self.buckets(), place);
        if is_full {
            self.resize(seed, step_from(self.buckets()));
        }
        self.put(seed, hash, (block, SharedValue::new(()))) || is_full
    }

    #[inline]
    fn put(&mut self, seed: HashSeed, hash: u64, mut slot: Slot) -> bool {
        let mut is_anew = false;
        while let Err(refused) = self.0[self.side(hash)].try_insert_no_grow(within(hash), slot) {
            (slot, is_anew) = (refused, true);
            // What was removed may leave its bucket unusable until all are laid out anew.
            let (shard, buckets) = (&self.0[self.side(hash)], self.buckets());
            let is_roomy = 4 * shard.len() < 3 * room_in(buckets_of(shard));
            self.resize(seed, if is_roomy { buckets } else { step_from(buckets) });
        }
        is_anew
    }

    /// Makes it large enough for so many keys.
    pub(super) fn reserve(&mut self, seed: HashSeed, place: usize, keys: usize) {
        let buckets = buckets_for(keys, place);
        if buckets > self.buckets() {
            self.resize(seed, buckets);
        }
    }

    /// Makes it no larger than so many keys need, or those that it holds.
    pub(super) fn shrink_to(&mut self, seed: HashSeed, place: usize, keys: usize) {
        let buckets = buckets_for(keys.max(self.len()), place);
        if buckets < self.buckets() {
            self.resize(seed, buckets);
        }
    }

    /// Leaves it empty, without any memory.
    pub(super) fn take(&mut self) -> Taken {
        std::mem::take(self.0[0]).into_iter().chain(std::mem::take(self.0[1]))
    }

    /// Moves all blocks to new shards. They are fetched together, which takes a fraction of the time.
    #[cold]
    fn resize(&mut self, seed: HashSeed, buckets: usize) {
        let mut all = self.take();
        let main = buckets.checked_ilog2().map_or(0, |bits| 1 << bits);
        *self.0[0] = Shard::with_capacity(room_in(main));
        *self.0[1] = Shard::with_capacity(room_in(buckets - main));
        let mut some: SmallVec<[Slot; FETCHED_AT_ONCE]> = SmallVec::new();
        loop {
            some.extend(all.by_ref().take(FETCHED_AT_ONCE));
            if some.is_empty() {
                return;
            }
            some.iter().for_each(|(block, _)| prefetch_key(block));
            some.drain(..).for_each(|slot| _ = self.put(seed, seed.key(slot.0.key()), slot));
        }
    }
}

/// Fetches what comes first of a block.
#[inline]
pub(in crate::storage) fn prefetch_start(block: &Block) {
    prefetch_from(block.start().as_ptr());
}

/// The same by its address.
#[inline]
pub(super) fn prefetch_from(start: *const u8) {
    prefetch(start);
    prefetch(start.wrapping_add(64));
}

/// Fetches no more than a short key needs.
fn prefetch_key(block: &Block) {
    let start = block.start().as_ptr();
    prefetch(start);
    prefetch(start.wrapping_add(47));
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use crate::storage::log::place::Place;

    use super::*;

    const SEED: HashSeed = HashSeed(7);

    fn insert(table: &mut TableMut<'_>, place: usize, number: u32) {
        let key = number.to_le_bytes();
        let hash = SEED.key(&key);
        table.insert(SEED, place, hash, Block::entry(hash, &key, b"", Place::default(), true));
    }

    fn remove(table: &mut TableMut<'_>, number: u32) -> bool {
        table.remove(SEED.key(&number.to_le_bytes()), &number.to_le_bytes()).is_some()
    }

    fn holds(table: TableRef<'_>, number: u32) -> bool {
        table.find(SEED.key(&number.to_le_bytes()), &number.to_le_bytes()).is_some()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(24))]

        #[test]
        fn the_sieve_finds_what_a_look_into_each_bucket_does(
            keys in 0u32..3_000,
            from in 0usize..4_000,
            len in 0usize..2_000,
        ) {
            let tables = Tables::new(2);
            let mut locked = tables.write(VnodeId(1));
            let table = &mut locked.table_mut();
            (0..keys).for_each(|number| insert(table, 0, number));
            let (wanted, mut found) = (|block: &Block| block.tag() < 100, vec![0; len]);
            let count = table.sieve(from..from + len, wanted, &mut found);
            let buckets = from..table.buckets().min(from + len);
            let seen = buckets.filter(|&at| table.block_at(at).is_some_and(|block| wanted(block)));
            prop_assert_eq!(&found[..count], seen.collect::<Vec<_>>());
        }

        #[test]
        fn is_a_set(
            place in 0..TURNS,
            steps in proptest::collection::vec((0u8..6, 0u32..4_000, 0u32..2_000), 1..12),
        ) {
            let (tables, mut model) = (Tables::new(2), BTreeSet::new());
            let mut locked = tables.write(VnodeId(1));
            let table = &mut locked.table_mut();
            for (what, from, count) in steps {
                let numbers = from..from + count;
                match what {
                    0 => table.reserve(SEED, place, from as usize),
                    1 => table.shrink_to(SEED, place, count as usize),
                    2 => numbers.for_each(|n| assert_eq!(remove(table, n), model.remove(&n))),
                    _ => numbers.filter(|&n| model.insert(n)).for_each(|n| insert(table, place, n)),
                }
                prop_assert!(model.iter().all(|&number| holds(table.read(), number)));
                let full = (0..table.buckets()).filter(|&at| table.block_at(at).is_some()).count();
                prop_assert_eq!([table.len(), table.blocks().count(), full], [model.len(); 3]);
            }
            prop_assert_eq!(tables.read(VnodeId(0)).table().buckets(), 0);
        }
    }

    #[test]
    fn a_large_table_is_well_filled_whatever_the_number_of_keys() {
        for place in [0, TURNS - 1] {
            let tables = Tables::new(2);
            let mut locked = tables.write(VnodeId(0));
            let table = &mut locked.table_mut();
            for number in 0..20_000 {
                insert(table, place, number);
                assert!(table.buckets() <= LARGE || 100 * table.len() > 57 * table.buckets());
            }
        }
    }

    #[test]
    fn keys_that_come_and_go_do_not_make_it_grow_for_ever() {
        let tables = Tables::new(2);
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
        let tables = Tables::new(2);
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
