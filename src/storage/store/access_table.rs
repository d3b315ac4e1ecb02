//! When and how often keys were used: for LRU and LFU eviction, and for `OBJECT FREQ`.
//!
//! A block has no space for that, and readers share it. So it is kept in a set-associative table
//! by key hash, with one cache line per set:
//!
//! ```text
//!  set   12 × fingerprint u8 │ 12 × (second of the last access: 24 bits │ LFU counter: 8 bits)
//! ```
//!
//! A full set drops its least valuable key, which then counts as not read since its last write.
//! Such a key was due for eviction anyway. Concurrent updates may overwrite each other.
//!
//! The counter follows Redis's scale: it starts at 5, rises with decreasing probability, and decays
//! by one each minute.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, Ordering::Relaxed};

use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::RwLock;

use super::CacheAligned;
use super::no_touch::is_touch_enabled;

/// Keys per set.
const WAYS: usize = 12;

/// The table is resized shard by shard, so that no reader waits long.
const SHARDS: usize = 64;

/// One call resizes shards until they have this many sets: about a millisecond.
const RESIZED_SETS_MAX: usize = 16 << 10;

/// Sets per shard of the smallest table, which takes 256 KiB.
const SETS_MIN: usize = 64;

/// The table is halved when it has this many times the space that it needs.
const SPARSE_FACTOR: usize = 8;

/// The counter of a new key.
const INITIAL_COUNT: u8 = 5;

/// How steeply the probability of an increment falls as a counter rises.
const LOG_FACTOR: u32 = 10;

/// The clock wraps around after 194 days.
const SECONDS_MASK: u32 = (1 << 24) - 1;

/// A time up to this many seconds ahead is from a clock that went back, or from another thread.
const SKEW_SECONDS_MAX: u32 = 3_600;

/// What is known of the use of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(super) struct KeyUse {
    /// The end of the second of its last access.
    pub(super) last: UnixMs,
    /// Its LFU counter.
    pub(super) frequency: u8,
}

impl KeyUse {
    /// Whether the key was used again after its first access.
    pub(super) fn is_repeated(self) -> bool {
        self.frequency > INITIAL_COUNT
    }

    fn unpack(cell: u32, now: UnixMs) -> KeyUse {
        let second = now.0 / 1_000;
        let idle = (second as u32).wrapping_sub(cell >> 8) & SECONDS_MASK;
        let idle = if idle > SECONDS_MASK - SKEW_SECONDS_MAX { 0 } else { u64::from(idle) };
        let last = second.saturating_sub(idle);
        let decay = u8::try_from(second / 60 - last / 60).unwrap_or(u8::MAX);
        KeyUse { last: UnixMs(last * 1_000 + 999), frequency: (cell as u8).saturating_sub(decay) }
    }

    fn pack(frequency: u8, now: UnixMs) -> u32 {
        ((now.0 / 1_000) as u32) << 8 | u32::from(frequency)
    }
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct CellSet {
    /// Zero marks a free cell.
    fingerprints: [AtomicU8; WAYS],
    cells: [AtomicU32; WAYS],
}

impl CellSet {
    fn way_of(&self, fingerprint: u8) -> Option<usize> {
        self.fingerprints.iter().position(|one| one.load(Relaxed) == fingerprint)
    }

    fn copy(&self) -> CellSet {
        CellSet {
            fingerprints: self.fingerprints.each_ref().map(|one| one.load(Relaxed).into()),
            cells: self.cells.each_ref().map(|one| one.load(Relaxed).into()),
        }
    }
}

/// The recent accesses to a store's keys. It takes no memory until it is used.
#[derive(Debug)]
pub(super) struct AccessTable {
    shards: Box<[CacheAligned<RwLock<Vec<CellSet>>>]>,
    /// Whether a full set drops its least frequently used key, not its least recently used one.
    prefers_frequent: AtomicBool,
    /// Whether any shard has more than the smallest size.
    has_grown: AtomicBool,
}

impl Default for AccessTable {
    fn default() -> AccessTable {
        let shards = (0..SHARDS).map(|_| CacheAligned::default()).collect();
        AccessTable {
            shards,
            prefers_frequent: AtomicBool::new(true),
            has_grown: AtomicBool::new(false),
        }
    }
}

impl AccessTable {
    /// Calls `visit` with the set and the fingerprint of a key.
    fn with_set<T>(&self, hash: u64, visit: impl FnOnce(&CellSet, u8) -> T) -> T {
        let shard = &self.shards[(hash >> 8) as usize % SHARDS];
        let mut sets = shard.read();
        if sets.is_empty() {
            drop(sets);
            grow(&mut shard.write(), SETS_MIN);
            sets = shard.read();
        }
        visit(&sets[(hash >> 16) as usize & (sets.len() - 1)], (hash as u8).max(1))
    }

    /// Records an access to a key, unless the client has [disabled that](super::no_touch). Returns
    /// whether that has changed its time or its counter.
    pub(super) fn record(&self, hash: u64, now: UnixMs) -> bool {
        if !is_touch_enabled() {
            return false;
        }
        self.with_set(hash, |set, fingerprint| {
            let Some(way) = set.way_of(fingerprint) else {
                let way = set.way_of(0).unwrap_or_else(|| self.least_valuable(set, now));
                set.cells[way].store(KeyUse::pack(INITIAL_COUNT, now), Relaxed);
                set.fingerprints[way].store(fingerprint, Relaxed);
                return true;
            };
            let old = set.cells[way].load(Relaxed);
            let count = KeyUse::unpack(old, now).frequency;
            let odds = u32::from(count.saturating_sub(INITIAL_COUNT)) * LOG_FACTOR;
            let new = KeyUse::pack(count.saturating_add((fastrand::u32(..=odds) == 0).into()), now);
            // The cache line of a hot key stays shared between cores.
            if new != old {
                set.cells[way].store(new, Relaxed);
            }
            new != old
        })
    }

    fn least_valuable(&self, set: &CellSet, now: UnixMs) -> usize {
        let prefers_frequent = self.prefers_frequent.load(Relaxed);
        let value = |way: &usize| {
            let used = KeyUse::unpack(set.cells[*way].load(Relaxed), now);
            (if prefers_frequent { used.frequency } else { 0 }, used.last)
        };
        // Start anywhere, or all new keys of one second would replace each other.
        let first = fastrand::usize(..WAYS);
        (first..first + WAYS).map(|way| way % WAYS).min_by_key(value).unwrap_or(0)
    }

    /// The recorded use of a key; zeros if there is none.
    pub(super) fn use_of(&self, hash: u64, now: UnixMs) -> KeyUse {
        self.with_set(hash, |set, fingerprint| {
            let cell = set.way_of(fingerprint).map(|way| set.cells[way].load(Relaxed));
            cell.map(|cell| KeyUse::unpack(cell, now)).unwrap_or_default()
        })
    }

    /// Frees the cell of a key.
    pub(super) fn forget(&self, hash: u64) {
        self.with_set(hash, |set, fingerprint| {
            if let Some(way) = set.way_of(fingerprint) {
                set.fingerprints[way].store(0, Relaxed);
            }
        });
    }

    /// Sizes some shards for `keys` keys, and sets which keys a full set keeps. Returns the table's
    /// bytes beyond the smallest size.
    pub(super) fn fit(&self, keys: usize, prefers_frequent: bool) -> usize {
        self.prefers_frequent.store(prefers_frequent, Relaxed);
        if keys == 0 && !self.has_grown.load(Relaxed) {
            return 0;
        }
        let wanted = keys.div_ceil(SHARDS * WAYS).next_power_of_two().max(SETS_MIN);
        let (mut extra_sets, mut resized_sets) = (0, 0);
        for shard in &self.shards {
            let len = shard.read().len();
            let may_resize = resized_sets < RESIZED_SETS_MAX;
            if may_resize && len < wanted && keys > 0 {
                resized_sets += wanted;
                grow(&mut shard.write(), wanted);
            } else if may_resize && len > wanted && keys * SPARSE_FACTOR <= len * SHARDS * WAYS {
                resized_sets += len;
                let mut sets = shard.write();
                sets.truncate(len / 2);
                sets.shrink_to_fit();
            }
            extra_sets += shard.read().len().saturating_sub(SETS_MIN);
        }
        self.has_grown.store(extra_sets > 0, Relaxed);
        extra_sets * size_of::<CellSet>()
    }
}

/// Grows a shard to `len` sets, a power of two. The keys of a set may belong to any of its
/// successors, so each starts as a copy. The cells that do not belong there age out.
fn grow(sets: &mut Vec<CellSet>, len: usize) {
    let old_len = sets.len();
    sets.reserve_exact(len.saturating_sub(old_len));
    for at in old_len..len {
        let set = if old_len == 0 { CellSet::default() } else { sets[at % old_len].copy() };
        sets.push(set);
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::hash::HashSeed;

    use super::*;

    const NOW: UnixMs = UnixMs(1_800_000_000_000);

    fn hash(number: u32) -> u64 {
        HashSeed(1).hash_key(&number.to_le_bytes())
    }

    #[test]
    fn counter_rises_logarithmically_and_decays_by_the_minute() {
        fastrand::seed(1);
        let table = AccessTable::default();
        assert_eq!(table.use_of(hash(0), NOW), KeyUse::default());
        let counts = [1, 1, 1_000].map(|uses| {
            (0..uses).for_each(|_| _ = table.record(hash(0), NOW));
            table.use_of(hash(0), NOW).frequency
        });
        assert!(matches!(counts, [5, 6, 14..=26]), "{counts:?}");
        let later = table.use_of(hash(0), UnixMs(NOW.0 + 180_000));
        assert_eq!(later, KeyUse { last: UnixMs(NOW.0 + 999), frequency: counts[2] - 3 });
        assert_eq!(table.use_of(hash(0), UnixMs(NOW.0 - 5_000)).frequency, counts[2]);
        table.forget(hash(0));
        assert_eq!(table.use_of(hash(0), NOW), KeyUse::default());
    }

    #[test]
    fn large_table_grows_by_a_bounded_amount_in_each_call() {
        let table = AccessTable::default();
        let sizes = [0; 9].map(|_| table.fit(1_500_000, true) / size_of::<CellSet>());
        assert!(sizes[0] <= RESIZED_SETS_MAX, "{sizes:?}");
        assert_eq!(sizes[7..], [SHARDS * (2_048 - SETS_MIN); 2]);
    }

    #[test]
    fn frequent_keys_survive_a_flood_and_a_resize() {
        let table = AccessTable::default();
        (0..2_000).for_each(|number| _ = table.record(hash(number % 1_000), NOW));
        (1_000..500_000).for_each(|number| _ = table.record(hash(number), NOW));
        assert_eq!(table.fit(150_000, true), 3 * SHARDS * SETS_MIN * 64);
        let kept = (0..1_000).filter(|&number| table.use_of(hash(number), NOW).frequency > 5);
        assert!(kept.count() > 950);
        assert_eq!([0, 0].map(|keys| table.fit(keys, true)), [SHARDS * SETS_MIN * 64, 0]);
    }
}
