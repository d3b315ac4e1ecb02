//! Eviction in the store: whether it holds too much, and which keys go first.
//!
//! As in Redis, victims come from random samples: the worst eighth of each is evicted. Keys whose
//! policies rank them differently are not compared; each order loses the same share.
//!
//! Tombstones do not count as data. They take about as much as a small key until they are purged
//! some seconds later, so counting them would empty the store in the meantime.
//!
//! Eviction need not keep up with a burst, or even succeed: whatever exceeds the budget is
//! [spilled](super::spill), as without a policy.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicIsize, AtomicUsize, Ordering::Relaxed};

use bytes::BytesMut;
use fastrand::Rng;

use super::overflow::Overflow;
use super::overflow::key_sweep::{can_move_keys, is_disk_failing};
use crate::log::compaction_policy::{DEAD_PERCENT_DEFAULT, dead_percent_within};
use kvorum_base::eviction_policy::{EvictionOrder, EvictionPolicy};
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::restore_marker::{RESTORE_MARKER, is_follow_marker};
use kvorum_base::time::UnixMs;
use kvorum_ring::database::{Database, flush_marker_scope, name_of};
use kvorum_runtime::lock::Mutex;
use kvorum_value::mutation::Mutation;

use super::Store;
use super::block::Block;
use super::no_touch::TouchGuard;
use super::vnode_read::{VnodeRead, last_written};
use super::vnode_write::VnodeWrite;

/// Evictable keys per sample.
const SAMPLE_SIZE: usize = 256;

/// One in this many keys of a sample is evicted.
const CANDIDATES_PER_VICTIM: usize = 8;

/// Adjacent buckets that are read under one lock, and how often that is done for a sample at most.
const BUCKETS_PER_DRAW: usize = 16;
const DRAWS_MAX: usize = 256;

/// The rows of a draw from the overflow: about a page. After so many of those in a row have found
/// nothing, memory is tried first.
const ROWS_PER_DRAW: usize = 64;
const FUTILE_READS_MAX: usize = 2;

/// An excess up to this fraction of the limit may be evicted by several batches.
const URGENT_DIVISOR: usize = 64;

/// The eviction policy of a key, by its stored name.
pub type PolicyLookup<'a> = &'a dyn Fn(&[u8]) -> EvictionPolicy;

/// A key that was chosen for eviction.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Victim {
    order: EvictionOrder,
    /// Lower ranks are evicted first.
    rank: u64,
    /// The hash of its name.
    pub hash: u64,
    /// The key's vnode.
    pub vnode: VnodeId,
}

/// The result of evicting a victim.
#[derive(Debug)]
pub enum EvictOutcome {
    /// This key was deleted.
    Evicted(Vec<u8>),
    /// This key must be loaded first.
    Cold(Vec<u8>),
    /// The key is gone, was used meanwhile, or is no longer evictable.
    Spared,
}

/// How much a store may hold before keys are evicted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EvictionLimit {
    /// Bytes of [data in memory](StoreSize::memory).
    pub memory: usize,
    /// Whether values are meant to spill, so that only keys count as memory.
    pub spills: bool,
    /// By how many bytes the live part of the log must shrink.
    pub log_excess: usize,
}

/// A measurement of a store's data, without its tombstones.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StoreSize {
    /// Bytes in memory; where values are meant to spill, only those that cannot.
    pub memory: usize,
    /// Live bytes of the log.
    pub log: usize,
    /// Bytes of the tombstones.
    pub tombstones: usize,
    /// Number of keys.
    pub keys: usize,
}

/// The limits of a store's data.
#[derive(Debug, Default)]
pub(super) struct EvictionState {
    has_limit: AtomicBool,
    /// Whether the last sample had no evictable key.
    has_failed: AtomicBool,
    /// Whether there is a limit, and no sample has failed since it was set.
    may_sample: AtomicBool,
    memory_limit: AtomicUsize,
    spills: AtomicBool,
    log_excess: AtomicIsize,
    /// With a backlog, the bytes in memory that batches must not exceed; otherwise 0.
    backlog_level: AtomicUsize,
    /// The number of tombstones, and the approximate size of each. Every measurement corrects them.
    tombstones: AtomicIsize,
    tombstone_size: AtomicUsize,
    /// Each key's share of the hash tables, which grow for tombstones too.
    table_share: AtomicUsize,
    access_table_bytes: AtomicUsize,
    is_by_use: AtomicBool,
    is_over_disk_limit: AtomicBool,
    /// The vnodes of which an absent replica may have evicted keys.
    unseen: Mutex<BTreeSet<VnodeId>>,
    /// 0 without `maxdisk`.
    disk_per_lane: AtomicUsize,
    /// 0 without `maxdisk`.
    dead_percent: AtomicUsize,
}

impl EvictionState {
    /// Whether eviction makes room for writes.
    pub(super) fn is_active(&self) -> bool {
        self.has_limit.load(Relaxed) && !self.has_failed.load(Relaxed)
    }

    /// Whether eviction, not spilling, is meant to keep memory within the budget.
    pub(super) fn replaces_spilling(&self) -> bool {
        self.is_active() && !self.spills.load(Relaxed)
    }

    /// Records that a key has become a tombstone, or is none any more.
    pub(super) fn count_tombstone(&self, is_added: bool) {
        self.tombstones.fetch_add(if is_added { 1 } else { -1 }, Relaxed);
    }

    /// The memory that tombstones take.
    pub(super) fn tombstone_bytes(&self) -> usize {
        let each = self.tombstone_size.load(Relaxed) + self.table_share.load(Relaxed);
        self.tombstones.load(Relaxed).max(0) as usize * each
    }
}

impl Store {
    /// Sets the vnodes of which an absent replica may have evicted keys that are still here.
    pub fn set_unseen_evictions(&self, vnodes: BTreeSet<VnodeId>) {
        *self.eviction.unseen.lock() = vnodes;
    }

    pub(super) fn may_be_evicted(&self, key: &[u8]) -> bool {
        let unseen = self.eviction.unseen.lock();
        !unseen.is_empty() && unseen.contains(&self.vnode_of(key))
    }

    /// Measures the data. `spills` is as in [`EvictionLimit`].
    pub fn measure(&self, spills: bool) -> StoreSize {
        let (mut keys, mut blocks, mut log) = (0, 0, 0);
        for counts in (0..self.vnode_count()).map(|vnode| self.counts(VnodeId(vnode))) {
            (keys, blocks, log) =
                (keys + counts.live, blocks + counts.key_count, log + counts.stored);
        }
        // A tombstone is about as large as the stub of a cold key.
        let stubs =
            self.min_memory().saturating_sub(self.table_memory() + self.overflow.index_memory());
        let resident = blocks.saturating_sub(self.overflow.keys()).max(1);
        let state = &self.eviction;
        let tables = self.table_memory().saturating_sub(state.access_table_bytes.load(Relaxed));
        let tombstone_size = stubs / resident;
        state.tombstone_size.store(tombstone_size, Relaxed);
        state.table_share.store(tables / resident, Relaxed);
        state.tombstones.store((blocks - keys) as isize, Relaxed);
        let tombstones = (blocks - keys) * tombstone_size;
        let log = log.saturating_sub(tombstones);
        StoreSize { memory: self.data_memory(spills), log, tombstones, keys }
    }

    fn data_memory(&self, spills: bool) -> usize {
        // Sweeps begin only at the budget, so keys may exceed it a little.
        let is_stuck = || self.is_full() && self.min_memory() / 17 * 16 > self.sweep.budget();
        let all = match spills {
            // A faulty disk is no reason to delete keys that the other replicas have room for.
            true if can_move_keys(self) && !is_stuck() || is_disk_failing(self) => {
                return self.overflow.index_memory();
            }
            true => self.min_memory(),
            // A cache is not meant to have keys on disk, but its restart may leave some there.
            false => self.used() + self.overflow.bytes(),
        };
        all.saturating_sub(self.eviction.tombstone_bytes())
    }

    /// Sets the limit, or stops eviction.
    pub fn set_eviction_limit(&self, limit: Option<EvictionLimit>) {
        let state = &self.eviction;
        if let Some(EvictionLimit { memory, spills, log_excess }) = limit {
            state.memory_limit.store(memory, Relaxed);
            state.spills.store(spills, Relaxed);
            state.log_excess.store(log_excess as isize, Relaxed);
        }
        state.has_limit.store(limit.is_some(), Relaxed);
        state.has_failed.fetch_and(self.exceeds_eviction_limit(), Relaxed);
        state.may_sample.store(limit.is_some(), Relaxed);
    }

    /// Records whether a sample had a victim. If not, the store behaves as without a policy, and no
    /// other sample is taken until the limit is set again.
    pub fn record_eviction_attempt(&self, has_victim: bool) {
        self.eviction.has_failed.store(!has_victim, Relaxed);
        self.eviction.may_sample.fetch_and(has_victim, Relaxed);
    }

    /// Whether the last sample had no victim, or there is no key to sample.
    pub fn is_out_of_victims(&self) -> bool {
        self.eviction.has_failed.load(Relaxed)
            || (0..self.vnode_count()).all(|vnode| self.counts(VnodeId(vnode)).live == 0)
    }

    /// Leaves eviction to other nodes until the limit is set again.
    pub fn pause_eviction(&self) {
        self.eviction.may_sample.store(false, Relaxed);
    }

    /// Keeps the access statistics of about `keys` keys from now on; `None` if no policy needs them.
    pub fn track_accesses(&self, keys: Option<usize>, prefers_frequent: bool) {
        self.eviction.is_by_use.store(keys.is_some(), Relaxed);
        let resident = keys.unwrap_or(0).saturating_sub(self.overflow.keys());
        let bytes = self.sweep.accesses.fit(resident, prefers_frequent);
        self.resize_tables(self.eviction.access_table_bytes.swap(bytes, Relaxed), bytes);
    }

    /// Whether a policy chooses its victims by those statistics.
    pub fn is_evicting_by_use(&self) -> bool {
        self.eviction.is_by_use.load(Relaxed)
    }

    /// Records whether the node's data exceeds `maxdisk`.
    pub fn set_over_disk_limit(&self, is_over: bool) {
        self.eviction.is_over_disk_limit.store(is_over, Relaxed);
    }

    /// Divides `maxdisk` among the lanes of all `stores` of a node.
    pub fn share_disk(stores: &[&Arc<Store>], maxdisk: u64) {
        let lanes: usize = stores.iter().flat_map(|store| &store.log).map(|log| log.lanes()).sum();
        let share = (maxdisk as usize).div_ceil(lanes.max(1));
        let dead_percent = (maxdisk > 0).then(|| {
            let paged = stores.iter().map(|store| store.page_stats().0).sum();
            let live = stores.iter().map(|store| store.stored(|_| true)).sum();
            dead_percent_within(maxdisk.saturating_sub(paged), live) as usize
        });
        for store in stores {
            store.eviction.disk_per_lane.store(share, Relaxed);
            store.eviction.dead_percent.store(dead_percent.unwrap_or(0), Relaxed);
        }
    }

    /// The dead bytes that a lane may have per 100 live ones.
    pub(crate) fn dead_percent(&self) -> u64 {
        match self.eviction.dead_percent.load(Relaxed) {
            0 => DEAD_PERCENT_DEFAULT,
            percent => percent as u64,
        }
    }

    /// Each lane's share of `maxdisk`, in bytes.
    pub fn disk_per_lane(&self) -> u64 {
        match self.eviction.disk_per_lane.load(Relaxed) {
            0 => u64::MAX,
            share => share as u64,
        }
    }

    /// Whether the node's data exceeds `maxdisk`, and eviction does not help.
    pub fn is_disk_limit_reached(&self) -> bool {
        self.eviction.is_over_disk_limit.load(Relaxed) && !self.eviction.is_active()
    }

    /// Whether keys are evicted at a limit.
    pub fn has_eviction_limit(&self) -> bool {
        self.eviction.has_limit.load(Relaxed)
    }

    /// Sets whether the present excess is a backlog: too large for the next batch, and left to the
    /// background.
    pub fn set_eviction_backlog(&self, is_backlog: bool) {
        let level = if is_backlog { self.limited_memory() } else { 0 };
        self.eviction.backlog_level.store(level, Relaxed);
    }

    /// Whether such a backlog is left, and can be evicted here.
    pub fn has_eviction_backlog(&self) -> bool {
        self.eviction.backlog_level.load(Relaxed) > 0 && self.needs_eviction()
    }

    /// Whether the data has grown beyond the backlog, if there is one.
    pub fn exceeds_eviction_backlog(&self) -> bool {
        let memory = self.limited_memory();
        let level = self.eviction.backlog_level.fetch_min(memory, Relaxed);
        level == 0 || memory > level
    }

    /// Whether the data exceeds the limit and any backlog by too much to wait for later batches.
    pub fn is_eviction_urgent(&self) -> bool {
        let state = &self.eviction;
        let (level, limit) = (state.backlog_level.load(Relaxed), state.memory_limit.load(Relaxed));
        level == 0 && state.log_excess.load(Relaxed) > 0
            || self.limited_memory().saturating_sub(level.max(limit)) > limit / URGENT_DIVISOR
    }

    fn limited_memory(&self) -> usize {
        self.data_memory(self.eviction.spills.load(Relaxed))
    }

    /// Whether keys should be evicted now.
    #[inline]
    pub fn needs_eviction(&self) -> bool {
        self.eviction.may_sample.load(Relaxed) && self.exceeds_eviction_limit()
    }

    /// Whether the data exceeds the limit that was last set.
    pub fn exceeds_eviction_limit(&self) -> bool {
        let state = &self.eviction;
        state.log_excess.load(Relaxed) > 0
            || self.limited_memory() > state.memory_limit.load(Relaxed)
    }

    /// Whether a script holds the lock of `vnode`, perhaps for long.
    pub fn is_held_by_script(&self, vnode: VnodeId) -> bool {
        self.is_script_running() && self.is_write_locked(vnode)
    }

    /// Samples the keys of `vnodes`, preferring those on disk, and returns those to evict.
    /// There are some unless the sample has no evictable key.
    pub fn choose_victims(
        &self,
        vnodes: impl Iterator<Item = VnodeId>,
        now: UnixMs,
        policy_of: PolicyLookup<'_>,
        random: &mut Rng,
    ) -> Vec<Victim> {
        let mut total = 0;
        let mut running_total = |vnode| {
            total += self.counts(vnode).live;
            (vnode, total)
        };
        let ends: Vec<(VnodeId, usize)> = vnodes.map(&mut running_total).collect();
        let mut sample = Vec::with_capacity(SAMPLE_SIZE + BUCKETS_PER_DRAW);
        let mut futile_reads = 0;
        for draws in 0..DRAWS_MAX {
            if total == 0 || sample.len() >= SAMPLE_SIZE {
                break;
            }
            let nth = random.usize(..total);
            let (vnode, _) = ends[ends.partition_point(|&(_, end)| end <= nth)];
            if self.is_held_by_script(vnode) {
                continue;
            }
            let before = sample.len();
            let may_read = futile_reads < FUTILE_READS_MAX || before == 0 && draws >= DRAWS_MAX / 2;
            if self.read(vnode, now, |keys| keys.draw(may_read, policy_of, random, &mut sample)) {
                futile_reads = if sample.len() == before { futile_reads + 1 } else { 0 };
            }
        }
        worst_share(sample, random)
    }
}

/// The lowest ranks of each order in `sample`, the very lowest last.
fn worst_share(mut sample: Vec<Victim>, random: &mut Rng) -> Vec<Victim> {
    sample.sort_unstable();
    sample.dedup();
    let mut victims = Vec::new();
    for ranked in sample.chunk_by(|one, next| one.order == next.order) {
        // Rounded at random, so that a small keyspace loses its share and no more.
        let count = (ranked.len() + random.usize(..CANDIDATES_PER_VICTIM)) / CANDIDATES_PER_VICTIM;
        victims.extend(&ranked[..count]);
    }
    if victims.is_empty() {
        victims.extend(sample.first());
    }
    victims.reverse();
    victims
}

impl<'a> VnodeRead<'a> {
    /// Records that another replica has served a read of `key`, if this one evicts it.
    #[inline]
    pub fn record_remote_read(&self, key: &[u8], is_evicted_here: impl FnOnce() -> bool) {
        if self.tracks_access && is_evicted_here() {
            let hash = self.seed.hash_key(key);
            if self.find(hash, key).is_some() {
                self.accesses.record(hash, self.now);
            }
        }
    }

    /// Adds the evictable keys of some adjacent buckets, or rows of the overflow, to `sample`. Returns
    /// whether it has read the overflow.
    fn draw(
        &self,
        may_read: bool,
        policy_of: PolicyLookup<'_>,
        random: &mut Rng,
        sample: &mut Vec<Victim>,
    ) -> bool {
        let (vnode, buckets) = (self.table.vnode(), self.table.buckets());
        let (first, salt) = (random.usize(..buckets.max(1)), random.u64(..));
        let blocks = || {
            let drawn = first..first + BUCKETS_PER_DRAW.min(buckets);
            drawn.filter_map(|at| self.table.block_in(at % buckets))
        };
        let is_drawn =
            |it: &&Overflow| may_read && random.usize(..self.key_count().max(1)) < it.len();
        let on_disk = self.table.overflow().filter(is_drawn);
        let on_disk = on_disk.map(|overflow| overflow.sample(ROWS_PER_DRAW, random));
        blocks().for_each(super::table::prefetch_start);
        for block in blocks().filter(|_| on_disk.is_none()).chain(on_disk.iter().flatten()) {
            let hash = self.seed.hash_key(block.key());
            if let Some((order, rank)) = self.rank(block, hash, policy_of) {
                let shuffled = Rng::with_seed(hash ^ salt).u64(..);
                let rank = if order == EvictionOrder::Random { shuffled } else { rank };
                sample.push(Victim { order, rank, hash, vnode });
            }
        }
        on_disk.is_some()
    }

    /// The order and the rank of a key, if it is evictable.
    fn rank(
        &self,
        block: &'a Block,
        hash: u64,
        policy_of: PolicyLookup<'_>,
    ) -> Option<(EvictionOrder, u64)> {
        let key = block.key();
        let policy = policy_of(key);
        let is_internal = Database::of(key) == Database::INTERNAL
            || name_of(key) == RESTORE_MARKER.as_bytes()
            || is_follow_marker(name_of(key));
        if !policy.evicts() || is_internal || flush_marker_scope(key).is_some() {
            return None;
        }
        let expire_at = self.view_of(block)?.expire_at;
        let order = policy.order(expire_at.is_some())?;
        let rank = match order {
            EvictionOrder::Random => 0,
            EvictionOrder::Ttl => expire_at?.0,
            EvictionOrder::Lru | EvictionOrder::Lfu => {
                let (used, written) = (self.accesses.use_of(hash, self.now), last_written(block));
                // Accesses are known to the second. Within one, a key that was only written goes
                // first, and the time of the write decides among those.
                let is_only_written =
                    used.last.0 / 1_000 <= written.ms().0 / 1_000 && !used.is_repeated();
                let last = if is_only_written { written.ms() } else { used.last.max(written.ms()) };
                let frequency = if order == EvictionOrder::Lfu { used.frequency } else { 0 };
                u64::from(frequency) << 48 | last.0
            }
        };
        Some((order, rank))
    }
}

impl VnodeWrite<'_> {
    /// Deletes a victim as a write of `actor`, and appends the delete's record.
    pub fn evict(
        &mut self,
        victim: Victim,
        policy_of: PolicyLookup<'_>,
        actor: Actor,
        out: &mut BytesMut,
    ) -> EvictOutcome {
        let (Victim { order, rank, hash, .. }, reading) = (victim, self.read());
        let found = reading.table.get(hash, |block| block.has_hash(reading.seed, hash));
        let is_due = |block| {
            reading.rank(block, hash, policy_of).is_some_and(|now| now.0 == order && now.1 <= rank)
        };
        let Some(block) = found.filter(|block| is_due(block)) else {
            return EvictOutcome::Spared;
        };
        let key = block.key().to_vec();
        if self.needs_load(&key, &Mutation::Delete) {
            return EvictOutcome::Cold(key);
        }
        // Its row counts toward `maxdisk` too, but not three times as its frame does.
        let row = reading.table.find_resident(hash, &key).map_or(block.size() / 2, |_| 0);
        let (stored, _no_touch) = (self.vnode.stored, TouchGuard::set(false));
        if self.apply(&key, &Mutation::Delete, actor, out).is_err() {
            return EvictOutcome::Spared;
        }
        let state = &self.store.eviction;
        let uncounted =
            usize::from(!self.vnode.is_only_replica) * state.tombstone_size.load(Relaxed);
        let freed = (stored + uncounted + row).saturating_sub(self.vnode.stored);
        state.log_excess.fetch_sub(freed.max(key.len()) as isize, Relaxed);
        self.store.sweep.accesses.forget(hash);
        EvictOutcome::Evicted(key)
    }
}
