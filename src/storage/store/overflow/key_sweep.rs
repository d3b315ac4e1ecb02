//! The key sweep: a second CLOCK hand, which moves unused keys from the table to the overflow.
//!
//! It runs beside the [hand that spills values](crate::store::spill), once keys take half of the
//! budget. It advances in hash order, so that one write of a range takes many keys. Of the cached
//! rows that it passes, it recalls those that were read again, and drops the others.

use std::io;
use std::ops::RangeInclusive;
use std::sync::atomic::Ordering::Relaxed;

use kvorum_ring::database::{Database, flush_marker_scope};
use kvorum_runtime::error;

use super::fetch::read_blocking;
use super::recall::{account, reinstate};
use super::row::{BLOCK_SIZE_MAX, NEVER, OverflowRow, second_of};
use super::{Overflow, TakenBlocks};
use crate::store::Store;
use crate::store::accounting::stored_size;
use crate::store::block::{Block, tag_of};
use crate::store::footprint::Footprint;
use crate::store::vnode_read::first_expiry_of;
use crate::store::vnode_write::VnodeWrite;

/// A block up to this size moves with its value. A larger one is spilled first.
pub(crate) const WHOLE_SIZE_MAX: usize = 512;

/// With a smaller budget, the overflows themselves would fill it.
const BUDGET_MIN: usize = 256 << 10;

/// A step covers about so many keys of the table, and so many ranges at most.
const KEYS_PER_STEP: usize = 1_024;
const RANGES_PER_STEP: usize = 4;

/// A step hashes all keys of a tag, so it covers at least an eighth of one.
const STEPS_PER_TURN_MAX: usize = 2_048;

/// A table shrinks when it has so many buckets per key.
const SPARSE_FACTOR: usize = 4;

/// Filters have so many bits per key, or as many as keep the index within this share of the budget.
const FILTER_BITS_MAX: usize = 10;
const INDEX_PERCENT: usize = 45;

/// Whether sweeps move keys out of memory. A cache evicts them instead.
pub(in crate::store) fn moves_keys(store: &Store) -> bool {
    let budget = store.sweep.budget();
    store.overflow.keys() > 0
        || store.min_memory() > budget / 2
            && can_overflow(store)
            && !store.eviction.replaces_spilling()
}

/// Whether the store can make room for more keys, as far as is known.
pub(in crate::store) fn can_move_keys(store: &Store) -> bool {
    can_overflow(store) && !store.overflow.is_paused.load(Relaxed)
}

/// Whether keys are meant to move to disk, and the last attempt has failed.
pub(in crate::store) fn is_disk_failing(store: &Store) -> bool {
    can_overflow(store) && store.overflow.has_failed.load(Relaxed)
}

fn can_overflow(store: &Store) -> bool {
    store.pages.is_some() && store.sweep.total_budget() >= BUDGET_MIN
}

pub(super) fn filter_bits(store: &Store) -> usize {
    let (fences, keys) = (store.overflow.fences.load(Relaxed), store.overflow.keys().max(1));
    match store.sweep.budget() {
        0 => FILTER_BITS_MAX,
        budget => {
            let room = (budget / 100 * INDEX_PERCENT).saturating_sub(fences);
            (room.saturating_mul(8) / keys).min(FILTER_BITS_MAX)
        }
    }
}

/// Whether a block can move as it is.
pub(in crate::store) fn is_movable(block: &Block) -> bool {
    let (size, key) = (block.size(), block.key());
    let is_small = || size - key.len() <= WHOLE_SIZE_MAX;
    !block.is_large()
        && size <= BLOCK_SIZE_MAX
        && is_small()
        && Database::of(key) != Database::INTERNAL
        && flush_marker_scope(key).is_none()
}

/// The result of one step of the hand.
#[derive(Default)]
pub(in crate::store) struct KeySweepStep {
    /// The keys that it has passed.
    pub(in crate::store) scanned: usize,
    /// The bytes that it has freed, or may free on its next turn.
    pub(in crate::store) found: usize,
}

impl Overflow {
    /// Advances the hand over a table of `resident` keys, and returns the hashes that it passes.
    fn advance_hand(&mut self, resident: usize) -> RangeInclusive<u64> {
        let steps = resident.div_ceil(KEYS_PER_STEP).clamp(1, STEPS_PER_TURN_MAX);
        let (first, reach) = (self.hand, self.hand.saturating_add(u64::MAX / steps as u64));
        let ends = (self.range_of(first)..).take(RANGES_PER_STEP).map(|it| self.last_of(it));
        let last = ends.take_while(|&last| last <= reach).last().unwrap_or(reach);
        self.hand = last.wrapping_add(1);
        first..=last
    }

    /// Empties the caches of the ranges with these hashes, and takes the rows that are in use.
    fn take_visited(&mut self, hashes: &RangeInclusive<u64>) -> TakenBlocks {
        let mut taken = TakenBlocks::new();
        for index in self.range_of(*hashes.start())..=self.range_of(*hashes.end()) {
            self.change(index, |range| {
                for (hash, rows) in range.cache.drain() {
                    let used = rows.into_iter().filter(|row| row.block.is_visited());
                    taken.extend(used.map(|row| (hash, range.remove(row))));
                }
            });
        }
        taken
    }

    /// Adds `rows`, which are in order and within `hashes`. It leaves those that were not added.
    fn insert(
        &mut self,
        hashes: &RangeInclusive<u64>,
        rows: &mut &[OverflowRow<'_>],
        filter_bits: usize,
    ) -> io::Result<()> {
        // Backwards, because a split shifts the later ranges.
        for index in (self.range_of(*hashes.start())..=self.range_of(*hashes.end())).rev() {
            let first = self.ranges[index].first;
            let (before, own) = rows.split_at(rows.partition_point(|row| row.hash < first));
            if !own.is_empty() {
                self.rewrite(index, own, filter_bits, &read_blocking)?;
                *rows = before;
            }
            if self.ranges[index].has_oversized_filters(filter_bits) {
                self.rewrite(index, &[], filter_bits, &read_blocking)?;
            }
        }
        Ok(())
    }
}

fn overflow_of<'a>(keys: &'a mut VnodeWrite<'_>) -> &'a mut Overflow {
    let file = || keys.store.pages.clone().expect("keys move only in a store with a log");
    keys.table.overflow_mut().get_or_insert_with(|| Box::new(Overflow::new(file())))
}

/// Advances a vnode's hand by one step.
pub(in crate::store) fn sweep_keys(keys: &mut VnodeWrite<'_>) -> KeySweepStep {
    let (store, resident) = (keys.store, keys.table.len());
    let before = store.used();
    if keys.table.shrink_if_sparser(store.seed, SPARSE_FACTOR) {
        keys.account_table();
    }
    let overflow = overflow_of(keys);
    let hashes = overflow.advance_hand(resident);
    let used = overflow.take_visited(&hashes);
    reinstate(&mut keys.table, (keys.vnode, store), used);
    let (mut step, can_move) = (KeySweepStep::default(), can_move_keys(store));
    move_out(keys, &hashes, &mut |block| {
        let is_spared = !can_move || block.take_visited();
        step.found += if is_spared && can_move { block.footprint().bytes } else { 0 };
        step.scanned += 1;
        !is_spared
    });
    // Otherwise the checks for expiry drop the keys that have left.
    if store.is_replaying() && *hashes.end() == u64::MAX {
        let table = keys.table.read();
        let is_resident = |hash| table.get_resident(hash, |it| it.has_hash(store.seed, hash));
        keys.vnode.expiry_index.retain(|hash| is_resident(hash).is_some());
    }
    KeySweepStep { found: step.found + before.saturating_sub(store.used()), ..step }
}

/// Moves the movable keys with these hashes that are `unused`. If the disk fails, they stay.
pub(super) fn move_out(
    keys: &mut VnodeWrite<'_>,
    hashes: &RangeInclusive<u64>,
    unused: &mut dyn FnMut(&Block) -> bool,
) {
    let (store, mut encoded) = (keys.store, Vec::new());
    let tags = tag_of(*hashes.start())..=tag_of(*hashes.end());
    keys.table.visit_resident(
        |tag| tags.contains(&tag),
        |block| {
            let hash = store.seed.hash_key(block.key());
            if hashes.contains(&hash) && is_movable(block) && unused(block) {
                let expiry_s = first_expiry_of(block).map_or(NEVER, second_of);
                if expiry_s >= keys.vnode.due_keys.resident_before_s {
                    OverflowRow::encode(&mut encoded, hash, expiry_s, block);
                }
            }
        },
    );
    if encoded.is_empty() && keys.table.overflow_mut().is_none() {
        return;
    }
    let mut rows: Vec<OverflowRow<'_>> = OverflowRow::all_in(&encoded).collect();
    rows.sort_by_key(|row| row.hash);
    let mut left = &rows[..];
    let inserted = overflow_of(keys).insert(hashes, &mut left, filter_bits(store));
    let (moved, mut freed) = (&rows[left.len()..], Footprint::default());
    for row in moved {
        let block = keys.table.remove(row.hash, row.image().key());
        let block = block.expect("it was found under this lock");
        freed = freed.plus(block.footprint());
        keys.vnode.overflow_stored += stored_size(&block);
        keys.vnode.observer.on_moved(row.hash);
    }
    keys.resize_blocks(freed, Footprint::default());
    store.sweep.count_spilled(moved.len());
    account(&keys.table, keys.vnode, store);
    store.overflow.is_paused.fetch_or(inserted.is_err(), Relaxed);
    if !rows.is_empty()
        && !store.overflow.has_failed.swap(inserted.is_err(), Relaxed)
        && let Err(why) = inserted
    {
        error!(%why, "cannot move keys to the page file; writes fail once memory is full");
    }
}
