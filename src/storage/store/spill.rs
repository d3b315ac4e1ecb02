//! Spilling: when memory is short, leaves values that are not in use only in the log.
//!
//! A hand sweeps the buckets of every vnode's table, as in CLOCK (Corbató, 1968). A block that was
//! accessed since the hand last passed gets a second chance. New blocks start as not accessed, so a
//! value that is used only once is spilled on the first pass (Zhang et al., "SIEVE", 2024).
//!
//! ```text
//! block   plain, located       ─ its frame is written ─>  stub
//!         entry, no deltas     ─ its frame is written ─>  stub
//!         any other            ─ appended as a State ──>  one of the two above
//!         hardly larger than its stub: stays
//!         large collection     the hand passes its chunks, and pages them out one by one
//! ```
//!
//! Once keys do not fit either, small blocks and stubs are left to the [key
//! sweep](super::overflow::key_sweep).
//!
//! Invariant: the sweep never blocks a client for long. Under one vnode's lock it visits
//! [`BUCKETS_PER_LOCK`] buckets and appends [`APPENDED_PER_LOCK`] bytes, then moves on to the next
//! vnode.

use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use super::overflow::key_sweep::{can_move_keys, is_movable, moves_keys, sweep_keys};
use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;
use kvorum_value::entry::Entry;
use kvorum_value::paging::PageSweep;
use kvorum_value::view::ValueKind;

use super::access_table::AccessTable;
use super::accounting::{BlockStats, decoded};
use super::block::{Block, ColdEntry, Encoding};
use super::footprint::Footprint;
use super::spill_backlog::SpillBacklog;
use super::vnode_read::VnodeRead;
use super::vnode_read::{fits_frame, record_of};
use super::vnode_write::VnodeWrite;
use super::{Store, VnodeLog, VnodeState};

/// Buckets visited per lock acquisition: some tens of microseconds of CPU.
const BUCKETS_PER_LOCK: usize = 64;

/// Limit on bytes appended per lock acquisition.
const APPENDED_PER_LOCK: usize = 64 << 10;

/// Limit on bytes appended per call, since they stay in memory until the next write(2).
const APPENDED_MAX: usize = 1 << 20;

/// The same for all calls until then. A pipeline makes one for each command.
const UNWRITTEN_MAX: usize = 3 << 20;

/// Chunks visited, and bytes paged out, per lock acquisition.
const CHUNKS_PER_LOCK: usize = 1_024;
const PAGED_PER_LOCK: usize = 128 << 10;

/// Limit on bytes paged out per call.
const PAGED_MAX: usize = 8 << 20;

/// Minimum and maximum number of buckets that one call may visit.
const BUCKETS_MIN: usize = 128;
const BUCKETS_MAX: usize = 32_768;

/// A write is refused only if so many calls have not moved enough keys.
const SWEEPS_MAX: usize = 64;

/// Visit this many times the buckets that hold the excess on average, because some blocks get a
/// second chance.
const OVERSCAN_FACTOR: usize = 4;

/// A sweep goes below the limit by the budget divided by this, so that not every batch has to
/// sweep.
const SLACK_DIVISOR: usize = 256;
const SLACK_MAX: usize = 1 << 20;

/// After a sweep that found fewer bytes than this, memory must grow by as much before the next one.
const BACKOFF_BYTES: usize = 4 << 10;

/// Hot values keep at least the budget divided by this, even if keys leave less. With fewer hot
/// values, the hand would pass ever more keys to find one.
const HOT_DIVISOR: usize = 32;

/// The budget divided by this is allowed for everything other than blocks and tables.
const OVERHEAD_DIVISOR: usize = 16;

/// The reserve for overhead beyond that is at most the budget divided by this.
const RESERVE_MAX_DIVISOR: usize = 4;

/// That reserve and the one for table growth together are at most the budget divided by this.
const FREE_MAX_DIVISOR: usize = 2;

/// The initial reserve is the budget divided by this.
const INITIAL_RESERVE_DIVISOR: usize = 8;

/// Each update changes the reserve by the excess, or the unused amount, divided by these.
const RESERVE_RISE_DIVISOR: usize = 4;
const RESERVE_FALL_DIVISOR: usize = 64;

/// A cache keeps its values in memory until the process exceeds the budget by this part of it, and
/// by so many bytes. With a smaller budget than those, spilling would gain too little.
const CACHE_OVERHEAD_DIVISOR: usize = 12;
const CACHE_OVERHEAD_BYTES: usize = 32 << 20;

/// The budget divided by this may be loaded from pages between two sweeps, and at least a step.
const LOAD_QUOTA_DIVISOR: usize = 16;

const BUDGET_UNREACHABLE: usize = usize::MAX / 2;

/// The memory budget and the state of the CLOCK sweep.
#[derive(Debug, Default)]
pub(crate) struct SpillState {
    budget: AtomicUsize,
    /// The budget of all stores that share it.
    total_budget: AtomicUsize,
    /// Whether a budget was ever set.
    had_budget: AtomicBool,
    /// Bytes of the budget kept free because the process uses more memory than is accounted for.
    reserve: AtomicUsize,
    /// The same where eviction keeps the budget.
    cache_reserve: AtomicUsize,
    /// Bytes of the budget kept free for the tables' next growth step.
    growth: AtomicUsize,
    /// The next vnode to sweep.
    next: AtomicUsize,
    /// Memory use up to which another sweep is expected to find nothing.
    backoff_until: AtomicUsize,
    /// The largest value that recently got a second chance. It must not be spilled and reloaded on
    /// every use.
    largest: AtomicUsize,
    /// The last frame that a sweep has appended, and the bytes of those that may not be written yet.
    unwritten: Mutex<Option<(VnodeId, LogPosition, usize)>>,
    pub(super) accesses: AccessTable,
    pub(super) backlog: SpillBacklog,
    /// Buckets visited so far.
    #[cfg(test)]
    pub(crate) scanned: AtomicUsize,
    spilled: AtomicU64,
    pub(super) loaded: AtomicU64,
}

impl SpillState {
    /// The current limit for blocks and tables; 0 if unlimited.
    fn limit(&self) -> usize {
        let budget = self.budget();
        let free = self.reserve.load(Ordering::Relaxed) + self.growth.load(Ordering::Relaxed);
        budget - free.min(budget / FREE_MAX_DIVISOR)
    }

    /// A cache spills for its resident memory instead of evicting: the excess may be a passing one,
    /// and a replica cannot evict.
    fn update_cache_reserve(&self, resident: usize) {
        let (budget, reserve) = (self.budget(), self.cache_reserve.load(Ordering::Relaxed));
        let allowed = budget.saturating_add(budget / CACHE_OVERHEAD_DIVISOR + CACHE_OVERHEAD_BYTES);
        let next = match resident.checked_sub(allowed) {
            _ if budget <= CACHE_OVERHEAD_BYTES => 0,
            Some(excess) => reserve + excess / RESERVE_RISE_DIVISOR,
            None => reserve.saturating_sub((allowed - resident) / RESERVE_FALL_DIVISOR),
        };
        self.cache_reserve.store(next.min(budget / RESERVE_MAX_DIVISOR), Ordering::Relaxed);
    }

    fn record_append(&self, vnode: VnodeId, position: LogPosition, bytes: usize) {
        let mut unwritten = self.unwritten.lock();
        *unwritten = Some((vnode, position, bytes + unwritten.map_or(0, |(.., earlier)| earlier)));
    }

    /// Records that keys have moved to the overflow, which keeps no generation tags.
    pub(super) fn count_spilled(&self, keys: usize) {
        self.spilled.fetch_add(keys as u64, Ordering::Relaxed);
        self.had_budget.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_budget(&self) -> bool {
        self.budget() > 0
    }

    /// Whether there is a budget that can be reached.
    pub(super) fn can_spill(&self) -> bool {
        ![0, BUDGET_UNREACHABLE].contains(&self.budget())
    }

    /// The budget of all stores that share it, in bytes; 0 if unlimited.
    pub(super) fn total_budget(&self) -> usize {
        self.total_budget.load(Ordering::Relaxed)
    }

    /// The budget in bytes; 0 if unlimited.
    pub(crate) fn budget(&self) -> usize {
        self.budget.load(Ordering::Acquire)
    }
}

impl Store {
    /// The memory above which values are spilled; 0 if unlimited. Where eviction keeps the budget,
    /// that is only for what it has not removed yet, or if the process is too large all the same.
    pub(crate) fn spill_limit(&self) -> usize {
        match self.eviction.replaces_spilling() && self.sweep.has_budget() {
            true => {
                let budget = self.sweep.budget();
                budget.saturating_add(budget / OVERHEAD_DIVISOR + self.eviction.tombstone_bytes())
                    - self
                        .sweep
                        .cache_reserve
                        .load(Ordering::Relaxed)
                        .min(budget / FREE_MAX_DIVISOR)
            }
            false => self.sweep.limit(),
        }
    }

    /// Sets whether a store that has no budget records accesses as if it had one.
    pub fn track_accesses_without_budget(&self, is_enabled: bool) {
        if !self.sweep.can_spill() {
            self.resize_budget(if is_enabled { BUDGET_UNREACHABLE } else { 0 });
        }
    }

    /// Sets the memory budget for blocks and tables, in bytes; 0 means unlimited.
    pub fn set_budget(&self, bytes: u64) {
        let bytes = usize::try_from(bytes).unwrap_or(usize::MAX);
        self.sweep.had_budget.fetch_or(bytes > 0, Ordering::Relaxed);
        self.sweep.budget.store(bytes, Ordering::Release);
        self.sweep.total_budget.store(bytes, Ordering::Relaxed);
        self.sweep.reserve.store(bytes / INITIAL_RESERVE_DIVISOR, Ordering::Relaxed);
        self.sweep.backoff_until.store(0, Ordering::Relaxed);
        self.renew_load_quota();
    }

    fn renew_load_quota(&self) {
        let budget = if self.sweep.has_budget() { self.sweep.budget() } else { usize::MAX };
        let bytes = PAGED_PER_LOCK.max(budget / LOAD_QUOTA_DIVISOR);
        self.pages.iter().for_each(|pages| pages.load_quota.renew(bytes));
    }

    /// Adjusts a budget that is shared with other stores.
    pub fn resize_budget(&self, bytes: usize) {
        self.sweep.had_budget.fetch_or(bytes > 0, Ordering::Relaxed);
        self.sweep.budget.store(bytes, Ordering::Release);
        self.renew_load_quota();
    }

    /// Whether slots hold generation tags. A memory budget takes over those bits permanently. Under
    /// a vnode's lock, the answer is reliable for that vnode's keys.
    pub(crate) fn tracks_generations(&self) -> bool {
        !self.sweep.had_budget.load(Ordering::Relaxed)
    }

    /// The current limit for blocks and tables, in bytes; 0 if unlimited.
    #[cfg(test)]
    pub(crate) fn memory_limit(&self) -> usize {
        self.spill_limit()
    }

    /// Adjusts the reserve to the process's resident memory, in bytes. Call periodically.
    ///
    /// Blocks and tables are counted by the allocator's size classes, but the allocator also keeps
    /// partly free pages, and buffers and code take memory too. A sixteenth of the budget is
    /// allowed for all that. Any excess is kept free here, up to a quarter of the budget. The
    /// reserve rises fast and falls slowly, because freed pages return to the system with a delay.
    pub fn record_resident(&self, resident: u64) {
        let budget = self.sweep.budget();
        let resident = usize::try_from(resident).unwrap_or(usize::MAX);
        let (high, low) =
            (budget + budget / OVERHEAD_DIVISOR, budget + budget / OVERHEAD_DIVISOR / 2);
        let reserve = self.sweep.reserve.load(Ordering::Relaxed);
        let next = if resident > high {
            reserve + (resident - high) / RESERVE_RISE_DIVISOR
        } else if self.used() + budget / OVERHEAD_DIVISOR < self.sweep.limit() {
            // Memory is well below the limit, so the overhead at the limit cannot be measured yet.
            reserve
        } else {
            reserve.saturating_sub(low.saturating_sub(resident) / RESERVE_FALL_DIVISOR)
        };
        self.sweep.reserve.store(next.min(budget / RESERVE_MAX_DIVISOR), Ordering::Relaxed);
        self.sweep.update_cache_reserve(resident);
    }

    /// Reserves memory for upcoming table growth. Call periodically.
    ///
    /// A table grows in steps, and since keys are spread evenly, all tables grow at about the same
    /// time. Values spilled only then would leave partly free pages that the system does not get
    /// back. So a table is accounted as if it grew key by key.
    pub fn update_growth_reserve(&self, now: UnixMs) {
        // Values that were in use or unwritten may have become spillable.
        self.sweep.backoff_until.store(0, Ordering::Relaxed);
        self.sweep.largest.store(0, Ordering::Relaxed);
        self.overflow.allow_retry();
        self.renew_load_quota();
        let vnodes = (0..self.vnodes.len() as u16).map(VnodeId);
        let growth = vnodes.map(|vnode| self.read(vnode, now, |keys| keys.table.growth())).sum();
        self.sweep.growth.store(growth, Ordering::Relaxed);
    }

    /// The memory that a sweep cannot free: what cannot be spilled, plus a few hot values.
    fn spill_lower_bound(&self) -> usize {
        let budget = self.sweep.budget();
        if self.log().is_some() { key_memory_min(self) + budget / HOT_DIVISOR } else { self.used() }
    }

    /// Whether memory is over budget, and spilling values cannot fix that.
    pub fn is_full(&self) -> bool {
        let budget = self.sweep.budget();
        // The keys of a backlog are about to leave.
        let keys = if self.sweep.backlog.level() > 0 { 0 } else { self.min_memory() };
        let needed = || self.spill_lower_bound().max(keys + budget / HOT_DIVISOR);
        budget > 0 && self.used() > budget && needed() > budget
    }

    /// Whether what cannot be spilled takes over a quarter of the budget.
    pub(super) fn is_short_of_memory(&self) -> bool {
        self.sweep.has_budget() && self.min_memory() > self.sweep.budget() / 4
    }

    /// Whether memory may grow: it is within the budget, or spilling or eviction can make space.
    pub fn has_capacity(&self, now: UnixMs) -> bool {
        let limit = self.spill_limit();
        if limit == 0 || self.used() <= limit {
            return true;
        }
        self.spill_if_needed(now);
        // A sweep that finds nothing makes the later ones return at once.
        for _ in (0..SWEEPS_MAX).take_while(|_| self.is_full() && moves_keys(self)) {
            self.spill_if_needed(now);
        }
        !self.is_full() || self.eviction.is_active()
    }

    /// Spills some values if memory is over budget, the more the larger the excess. Call after
    /// anything that grows memory. The cost follows what it finds to spill, not the number of keys.
    pub fn spill_if_needed(&self, now: UnixMs) {
        let (limit, used) = (self.spill_limit(), self.used());
        if limit == 0 || used <= limit.max(self.sweep.backoff_until.load(Ordering::Relaxed)) {
            return;
        }
        let (target, slack) = self.spill_target();
        let target = target.max(self.sweep.backlog.level());
        if used <= target + slack {
            return;
        }
        let buckets = BUCKETS_MIN + OVERSCAN_FACTOR * (used - target) / self.spillable_per_bucket();
        let Some(found) = sweep_down_to(self, target, buckets.min(BUCKETS_MAX), now) else {
            return;
        };
        let step = slack.min(BACKOFF_BYTES);
        let backoff_until =
            if self.used() > target && found < step { self.used() + step } else { 0 };
        self.sweep.backoff_until.store(backoff_until, Ordering::Relaxed);
    }

    /// Whether sweeps have appended so much that more would take memory instead of freeing it.
    fn must_await_write(&self) -> bool {
        let mut unwritten = self.sweep.unwritten.lock();
        unwritten
            .take_if(|(vnode, at, _)| self.log().is_none_or(|log| log.is_written(*vnode, *at)));
        unwritten.is_some_and(|(.., bytes)| bytes >= UNWRITTEN_MAX)
    }

    /// The memory level that a sweep aims for, and the excess over it that starts one.
    pub(super) fn spill_target(&self) -> (usize, usize) {
        let budget = self.sweep.budget();
        let slack = (budget / SLACK_DIVISOR).min(SLACK_MAX);
        let least = self.spill_lower_bound() + self.sweep.largest.load(Ordering::Relaxed);
        (self.spill_limit().saturating_sub(slack).max(least), slack)
    }

    /// Whether the value of `key` fits in memory together with all keys. If not, every change would
    /// load and spill all of it.
    pub fn can_hold(&self, vnode: VnodeId, key: &[u8], now: UnixMs) -> bool {
        if !self.may_lack_memory() {
            return true;
        }
        let hash = self.seed().hash_key(key);
        let size_in =
            |keys: &VnodeRead<'_>| keys.table.find_resident(hash, key).map_or(0, size_of_value);
        // A request that finds the vnode busy is admitted again after the script.
        let size = self.read_unless_busy(vnode, now, || 0, size_in);
        // Eviction can free the memory of the other keys.
        let keys = if self.eviction.is_active() { 0 } else { key_memory_min(self) };
        // The other stores that share the budget can spill too.
        let budget = self.sweep.budget().max(self.sweep.total_budget());
        keys + size <= budget.max(self.spill_lower_bound())
    }

    /// Whether the store is over its memory budget, or has been.
    #[inline]
    pub fn may_lack_memory(&self) -> bool {
        self.sweep.has_budget() && self.has_exceeded_spill_limit()
    }

    #[inline(never)] // One copy for several hot callers.
    fn has_exceeded_spill_limit(&self) -> bool {
        let limit = self.spill_limit();
        limit != 0 && (self.used() > limit || self.spilled_count() > 0)
    }

    /// Average spillable bytes per bucket.
    fn spillable_per_bucket(&self) -> usize {
        let buckets = self.table_memory() / size_of::<Block>();
        (self.used().saturating_sub(key_memory_min(self)) / buckets.max(1)).max(1)
    }

    /// Number of values spilled so far.
    pub fn spilled_count(&self) -> u64 {
        self.sweep.spilled.load(Ordering::Relaxed)
    }

    /// Number of values loaded from disk so far.
    pub fn loaded_count(&self) -> u64 {
        self.sweep.loaded.load(Ordering::Relaxed)
    }
}

/// The memory that stays in use for the keys if all values are cold.
pub(super) fn key_memory_min(store: &Store) -> usize {
    match moves_keys(store) && can_move_keys(store) {
        true => store.overflow.index_memory(),
        false => store.min_memory(),
    }
}

/// Advances the hand until memory is at `target`, by `bucket_budget` buckets at most. Returns the
/// bytes that it has [found](SweepResult::found), or `None` if the log must be written first.
pub(super) fn sweep_down_to(
    store: &Store,
    target: usize,
    mut bucket_budget: usize,
    now: UnixMs,
) -> Option<usize> {
    let is_unwritable = store.log().is_none_or(|log| log.write_error().is_some());
    let appends = !is_unwritable && !store.is_replaying();
    if appends && store.must_await_write() {
        // A group's driver writes only between entries, and one entry may load any amount.
        if let Some(log) = store.log().filter(|log| log.has_entries()) {
            log.write_entries(log.end_position(), false);
        }
        return None;
    }
    let (vnodes, mut idle) = (store.vnodes.len(), 0);
    let (mut appended, mut paged, mut found, mut steps) = (0, 0, 0, 0);
    let (moves_keys, mut is_in_collection) = (moves_keys(store), false);
    while store.used() > target
        && idle < vnodes
        && bucket_budget > 0
        && appended < APPENDED_MAX
        && paged < PAGED_MAX
    {
        let next = store.sweep.next.fetch_add(1, Ordering::Relaxed) % vnodes;
        let passed = steps / vnodes * BUCKETS_PER_LOCK;
        steps += 1;
        if store
            .map
            .try_write(VnodeId(next as u16))
            .is_none_or(|held| held.table().key_count() == 0)
        {
            // A script may hold the lock for long, or the vnode is only reserved for a keyspace
            // ring.
            idle += 1;
            continue;
        }
        let swept = store.write(VnodeId(next as u16), now, |keys| {
            let moved =
                if moves_keys && !is_in_collection { sweep_keys(keys) } else { Default::default() };
            // The two hands keep pace.
            let buckets = bucket_budget.min(BUCKETS_PER_LOCK).max(moved.scanned);
            let swept = keys.sweep(buckets, passed, (appends, moves_keys && can_move_keys(store)));
            SweepResult {
                scanned: swept.scanned.max(moved.scanned),
                found: swept.found + moved.found,
                idle: swept.idle && moved.found == 0,
                ..swept
            }
        });
        is_in_collection = swept.is_in_collection;
        #[cfg(test)]
        store.sweep.scanned.fetch_add(swept.scanned, Ordering::Relaxed);
        bucket_budget = bucket_budget.saturating_sub(swept.scanned);
        appended += swept.appended;
        paged += swept.paged;
        found += swept.found;
        if swept.is_in_collection {
            // Its chunks are all visited before the hand moves on, like as many keys.
            store.sweep.next.store(next, Ordering::Relaxed);
            steps -= 1;
        }
        idle = if swept.idle { idle + 1 } else { 0 };
    }
    if store.used() <= target {
        store.renew_load_quota();
    }
    Some(found)
}

/// The stored size of what must be in memory to change a block's value.
fn size_of_value(block: &Block) -> usize {
    match block.encoding() {
        Encoding::Plain(plain) => plain.value.bytes.len(),
        Encoding::Entry(bytes) => bytes.len(),
        Encoding::Large(entry) if entry.is_paged_by_chunks() => 0,
        // A write replaces the siblings of a string by one value.
        Encoding::Large(entry) => entry.size_without_siblings(),
        Encoding::ColdPlain(stub) => stub.len,
        Encoding::ColdEntry(stub) => stub.len,
    }
}

/// The result of one step of the CLOCK hand.
pub(super) struct SweepResult {
    /// Buckets visited.
    pub(super) scanned: usize,
    /// Bytes of the blocks that were appended.
    appended: usize,
    /// Bytes that were paged out.
    paged: usize,
    /// Whether the hand has stopped within a large collection.
    is_in_collection: bool,
    /// Bytes of the blocks that were spilled, or may be on the next pass.
    found: usize,
    /// Whether the whole vnode has nothing to spill.
    pub(super) idle: bool,
}

/// What the sweep does with a block.
enum SpillDecision {
    /// Spilling it is impossible or saves nothing.
    Keep,
    /// It was accessed, so it is kept until the next pass.
    SecondChance,
    /// Its frame is not written yet, so it could not be read back.
    Unwritten,
    /// Its newest frame is not a State at a known position, so one must be appended first.
    Append,
    /// Spill it: its value is in the log at this position.
    Spill(LogPosition),
}

/// Decides what to do with a hot `block` whose footprint is `size`.
fn decide_spill(block: &mut Block, size: Footprint, journal: VnodeLog<'_>) -> SpillDecision {
    let visited = block.take_visited();
    if size.min_bytes >= size.bytes {
        return SpillDecision::Keep;
    }
    if visited {
        return SpillDecision::SecondChance;
    }
    let Some(log) = journal.log() else { return SpillDecision::Keep };
    if can_expire_partly(block) {
        return SpillDecision::Keep;
    }
    match block.position() {
        Some(position) if block.has_no_deltas() && log.is_written(journal.vnode, position) => {
            SpillDecision::Spill(position)
        }
        Some(_) if block.has_no_deltas() => SpillDecision::Unwritten,
        _ if !fits_frame(block) => SpillDecision::Keep,
        _ => SpillDecision::Append,
    }
}

/// Spills a block whose value is in the log at `position`.
pub(super) fn replace_with_stub(
    block: &mut Block,
    position: LogPosition,
    vnode: &mut VnodeState,
    store: &Store,
) {
    let (seed, stub) = (store.seed(), build_stub(store.seed(), block, position));
    if let Encoding::Large(entry) = block.encoding() {
        let old = BlockStats::of_large(Digest::NONE, block.key(), entry, block.overhead()).stored;
        vnode.resize_stored(old, BlockStats::of(seed, seed.hash_key(block.key()), &stub).stored);
    }
    *block = stub;
    vnode.record_tier_change(true);
    store.sweep.spilled.fetch_add(1, Ordering::Relaxed);
}

impl VnodeWrite<'_> {
    /// Advances the hand by `bucket_budget` buckets, or fewer if there is nothing to do. No bucket
    /// is visited twice in one call of [`Store::spill_if_needed`], which has already `passed` that
    /// many here: a value that was just loaded must stay until its command has accessed it.
    pub(super) fn sweep(
        &mut self,
        bucket_budget: usize,
        passed: usize,
        (appends, moves_keys): (bool, bool),
    ) -> SweepResult {
        let (journal, store) = (self.journal, self.store);
        let buckets = self.table.buckets();
        let bucket_budget = bucket_budget.min(buckets.saturating_sub(passed));
        let (mut scanned, mut appended, mut paged, mut found) = (0, 0, 0, 0);
        let mut is_in_collection = false;
        while scanned < bucket_budget
            && appended < APPENDED_PER_LOCK
            && !is_in_collection
            && self.vnode.idle_buckets < buckets
        {
            scanned += 1;
            self.vnode.idle_buckets += 1;
            let at = self.vnode.clock_hand % buckets;
            self.vnode.clock_hand = at + 1;
            // The slot shows whether a block is cold, without touching the block.
            let hot = self.table.block_at(at).filter(|block| !block.is_cold());
            let Some(block) = hot.filter(|it| !(moves_keys && is_movable(it))) else { continue };
            let before = block.footprint();
            if let Some(entry) = block.large_mut().filter(|entry| entry.is_paged_by_chunks())
                && let Some(pages) = store.page_store()
            {
                let bytes = PAGED_PER_LOCK.saturating_sub(paged).max(1);
                let mut sweep = PageSweep::new(&pages, CHUNKS_PER_LOCK, bytes);
                is_in_collection = !entry.page_out(&mut sweep);
                self.vnode.clock_hand -= usize::from(is_in_collection);
                scanned -= usize::from(is_in_collection);
                (paged, found) = (paged + sweep.freed, found + sweep.freed + sweep.spared);
                let after = block.footprint();
                self.resize_blocks(before, after);
                // Reads load chunks without telling the vnode, so it is never idle.
                self.vnode.idle_buckets = 0;
                continue;
            }
            let deferred = self.vnode.first_deferred_stripe;
            match decide_spill(block, before, journal) {
                SpillDecision::Keep => continue,
                SpillDecision::Append
                    if deferred.is_some_and(|first| store.stripe_of(block.key()) >= first) =>
                {
                    continue;
                }
                SpillDecision::Append if store.is_replaying() && !appends => continue,
                // It is compressed first, once it has rested.
                SpillDecision::Append
                    if self.vnode.is_within_quota(store.seed().hash_key(block.key())) => {}
                // The vnode is not idle: the disk may have space at the next pass.
                SpillDecision::Append
                    if !appends || !store.has_own_space_for(journal.vnode, before.bytes) => {}
                SpillDecision::SecondChance => {
                    let size = before.bytes - before.min_bytes;
                    store.sweep.largest.fetch_max(size, Ordering::Relaxed);
                    found += before.bytes;
                }
                SpillDecision::Unwritten => {}
                SpillDecision::Append => {
                    store.sweep.record_append(
                        journal.vnode,
                        append_state(block, journal),
                        before.bytes,
                    );
                    appended += before.bytes;
                    found += before.bytes;
                }
                SpillDecision::Spill(position) => {
                    replace_with_stub(block, position, self.vnode, store);
                    found += before.bytes;
                }
            }
            let after = block.footprint();
            self.resize_blocks(before, after);
            self.vnode.idle_buckets = 0;
        }
        SweepResult {
            scanned,
            appended,
            paged,
            is_in_collection,
            found,
            idle: bucket_budget == 0 || self.vnode.idle_buckets >= buckets,
        }
    }
}

/// Whether part of a hot block can expire without the rest. A cold stub could not tell what
/// remains.
pub(super) fn can_expire_partly(block: &Block) -> bool {
    match block.encoding() {
        Encoding::Entry(bytes) => decoded(bytes).can_partly_expire(),
        Encoding::Large(entry) => entry.can_partly_expire(),
        Encoding::Plain(_) | Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => false,
    }
}

/// Appends a State frame for a hot block, and stores its position in the block.
pub(super) fn append_state(block: &mut Block, journal: VnodeLog<'_>) -> LogPosition {
    let position = journal.append_copy(FrameKind::State, |out| {
        record_of(block, out);
    });
    match block.encoding() {
        Encoding::Plain(plain) if !block.is_located() => {
            *block = Block::plain(block.hash_of_tag(), block.key(), &plain, Some(position));
        }
        _ => block.record_state_frame(position),
    }
    position
}

/// The stub of a hot block whose State frame is at `position`.
pub(super) fn build_stub(seed: HashSeed, block: &Block, position: LogPosition) -> Block {
    let (key, tag) = (block.key(), block.hash_of_tag());
    match block.encoding() {
        Encoding::Plain(plain) => {
            Block::cold_plain(tag, key, &plain, plain.value.bytes.len(), position)
        }
        Encoding::Entry(bytes) => {
            let stub = cold_entry(seed, seed.hash_key(key), &decoded(bytes), bytes.len());
            Block::cold_entry(tag, key, &stub, position)
        }
        Encoding::Large(entry) => {
            let mut encoded = Vec::new();
            entry.encode(&mut encoded);
            let stub = cold_entry(seed, seed.hash_key(key), entry, encoded.len());
            Block::cold_entry(tag, key, &stub, position)
        }
        Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => {
            unreachable!("a cold block is not spilled again")
        }
    }
}

/// The stub of an entry that is encoded in `len` bytes.
fn cold_entry(seed: HashSeed, hash: u64, entry: &Entry, len: usize) -> ColdEntry {
    // At time zero nothing has expired.
    let visible = entry.visible(UnixMs(0));
    let string = visible.filter(|(kind, _)| *kind == ValueKind::String).and(entry.view(UnixMs(0)));
    let raw_len = match string.and_then(|view| view.string_len().ok()) {
        Some(len) => len as u32,
        None => ColdEntry::seconds_of(entry.first_field_expiry()),
    };
    ColdEntry {
        digest: entry.digest(seed, hash),
        state_digest: entry.state_digest(seed, hash),
        hlc_max: entry.hlc_max(),
        kind: visible.map_or(ValueKind::String, |(kind, _)| kind),
        visible: visible.is_some(),
        alive: entry.is_live(),
        raw_len,
        expire_at: visible.and_then(|(_, expire_at)| expire_at),
        len,
    }
}
