//! The expiry index: when to check which keys for expiry. It works like a hierarchical timer wheel.
//!
//! ```text
//! now      time slices, each an eighth as wide as the time left when it was created
//!  │▌▌▌▌│ │ │ │ │  │  │  │  │    │    │    │       key hashes in each
//! ```
//!
//! A key is in a slice that starts no later than the first expiry of any of its parts. When the
//! slice starts, the key is checked: expired parts are removed, and the rest moves to a narrower
//! slice. So a key costs about eight bytes and a few checks until it expires, regardless of what
//! else the vnode holds. Repeatedly extending its TTL costs nothing until the next check.
//!
//! A key that is deleted or evicted stays in its slice until that check. If such keys outnumber the
//! stored ones, all are checked early, so that the index is bounded by the vnode's size.

use std::collections::BTreeMap;

use kvorum_base::time::UnixMs;
use kvorum_base::unlikely;

/// The narrowest slice, in milliseconds.
const SLICE_MIN: u64 = 64;

/// A slice of at least this length is deduplicated before it grows further.
const DEDUP_LEN_MIN: usize = 64;

/// Slices that start within this time are never checked early.
const IMMINENT_MS: u64 = 5_000;

/// So many entries are tolerated even in an empty vnode.
const SURPLUS_MIN: usize = 64;

/// Once a slice has more keys, the vnode's slices are divided by so many bits of the hash, which
/// bounds the time to deduplicate one.
const UNDIVIDED_KEYS_MAX: usize = 1 << 15;
const PART_BITS: u32 = 6;

/// The map key of the first part of the slice that starts at `begin`.
const fn slice_key(begin: u64) -> u64 {
    begin.saturating_mul(1 << PART_BITS)
}

/// The keys of one vnode that have an expiry, in time slices.
#[derive(Debug, Default)]
pub(super) struct ExpiryIndex {
    /// Key hashes, by the start time of their slice and their part of it.
    slices: BTreeMap<u64, Vec<u64>>,
    /// The bits of a hash that choose its part.
    part_mask: u64,
    /// Calls of [`ExpiryIndex::bound`] since the entries were last counted.
    writes: usize,
}

impl ExpiryIndex {
    /// Records that part of the key with this hash expires `at`. A key that has not expired by
    /// `now` is not due at `now`.
    pub(super) fn add(&mut self, hash: u64, at: UnixMs, now: UnixMs) {
        let left = at.0.saturating_sub(now.0);
        let width = (1 << (left / 8).max(1).ilog2()).max(SLICE_MIN);
        let begin = (at.0 - at.0 % width).max(now.0.saturating_add(1)).min(at.0);
        let slice = self.slices.entry(slice_key(begin) | hash & self.part_mask).or_default();
        if slice.last() == Some(&hash) {
            return;
        }
        if slice.len() == slice.capacity() && slice.len() >= DEDUP_LEN_MIN {
            slice.sort_unstable();
            slice.dedup();
            if slice.len() >= UNDIVIDED_KEYS_MAX {
                self.part_mask = (1 << PART_BITS) - 1;
            }
            if slice.len() > slice.capacity() / 2 {
                slice.reserve(slice.len());
            }
        }
        slice.push(hash);
    }

    /// Call after a write has added a key, with the number of keys that are stored. The checks that
    /// this brings forward are a constant number for each call.
    #[inline]
    pub(super) fn bound(&mut self, key_count: usize, now: UnixMs) {
        self.writes += 1;
        if unlikely!(self.writes > key_count / 2 + SURPLUS_MIN) {
            self.writes = 0;
            if key_count < UNDIVIDED_KEYS_MAX {
                self.part_mask = 0;
            }
            self.check_early_above(2 * key_count + SURPLUS_MIN, now);
        }
    }

    fn check_early_above(&mut self, len_max: usize, now: UnixMs) {
        let horizon = slice_key(now.0.saturating_add(IMMINENT_MS));
        if self.slices.range(horizon..).map(|(_, slice)| slice.len()).sum::<usize>() > len_max {
            // Each becomes the first slice, so no hash is copied.
            for mut later in self.slices.split_off(&horizon).into_values() {
                let first = self.slices.keys().next().map_or(u64::MAX, |key| key.saturating_sub(1));
                let due = self.slices.entry(first.min(slice_key(now.0))).or_default();
                later.append(due);
                *due = later;
            }
        }
    }

    /// Drops the keys that are not `wanted`.
    pub(super) fn retain(&mut self, wanted: impl Fn(u64) -> bool) {
        self.slices.retain(|_, slice| {
            slice.retain(|&hash| wanted(hash));
            slice.shrink_to_fit();
            !slice.is_empty()
        });
    }

    /// Whether any key is due for a check by `now`.
    pub(super) fn is_due(&self, now: UnixMs) -> bool {
        self.slices.first_key_value().is_some_and(|(key, _)| key >> PART_BITS <= now.0)
    }

    /// Takes a key that is due for a check by `now`.
    pub(super) fn take(&mut self, now: UnixMs) -> Option<u64> {
        let mut first =
            self.slices.first_entry().filter(|first| first.key() >> PART_BITS <= now.0)?;
        let hash = first.get_mut().pop();
        if first.get().is_empty() {
            first.remove();
        }
        hash
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashMap;

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn key_is_checked_only_a_few_times_before_expiry() {
        const DAY: u64 = 24 * 3_600_000;
        let mut index = ExpiryIndex::default();
        index.add(7, UnixMs(DAY), UnixMs(0));
        let mut checks = 0;
        for now in (0..=DAY).step_by(100).map(UnixMs) {
            while index.take(now).is_some() {
                checks += 1;
                if now.0 < DAY {
                    index.add(7, UnixMs(DAY), now);
                }
            }
        }
        assert!((1..=10).contains(&checks), "{checks} checks");
        assert!(index.slices.is_empty());
    }

    #[test]
    fn repeated_adds_are_deduplicated() {
        let mut index = ExpiryIndex::default();
        for nth in 0..100_000 {
            index.add(nth % 100, UnixMs(5_000_000), UnixMs(nth / 100));
        }
        assert!(index.slices.values().map(Vec::capacity).sum::<usize>() < 1_000);
    }

    #[test]
    fn keys_of_a_large_vnode_with_one_expiry_are_in_bounded_parts() {
        let (mut index, at) = (ExpiryIndex::default(), UnixMs(5_000_000));
        for hash in 0..1_000_000 {
            index.add(hash, at, UnixMs(0));
            index.bound(10_000_000, UnixMs(0));
        }
        assert!(index.slices.values().all(|part| part.len() < 3 * UNDIVIDED_KEYS_MAX));
        assert_eq!(std::iter::from_fn(|| index.take(at)).count(), 1_000_000);
    }

    /// A cache of 1,000 keys that evicts the oldest, long before it expires.
    #[test]
    fn removed_keys_leave_before_their_expiry() {
        const KEYS: u64 = 1_000;
        let (mut index, expiry) = (ExpiryIndex::default(), |hash| UnixMs(hash + 3_600_000));
        let (mut len_max, mut checks) = (0, 0);
        for hash in 0..100 * KEYS {
            let now = UnixMs(hash);
            index.add(hash, expiry(hash), now);
            index.bound(KEYS as usize, now);
            while let Some(due) = index.take(now) {
                checks += 1;
                if due + KEYS > hash {
                    index.add(due, expiry(due), now);
                }
            }
            len_max = len_max.max(index.slices.values().map(Vec::len).sum());
        }
        assert!(len_max < 3 * KEYS as usize && checks < 200 * KEYS, "{len_max}, {checks} checks");
    }

    proptest! {
        /// Expiries are reported as a vnode reports them: only when they are new or earlier.
        #[test]
        fn no_expiry_is_missed(
            steps in proptest::collection::vec((0u64..50, 0u64..100_000, 0u64..2_000), 1..400),
        ) {
            let (mut index, mut held) = (ExpiryIndex::default(), HashMap::new());
            let mut now = 0;
            for (hash, left, passed) in steps {
                let at = now + left;
                if held.insert(hash, at).is_none_or(|old| at < old) {
                    index.add(hash, UnixMs(at), UnixMs(now));
                    index.bound(0, UnixMs(now));
                }
                now += passed;
                let mut again = Vec::new();
                while let Some(hash) = index.take(UnixMs(now)) {
                    match held.get(&hash) {
                        Some(&at) if at <= now => drop(held.remove(&hash)),
                        Some(&at) => again.push((hash, at)),
                        None => {}
                    }
                }
                again.into_iter().for_each(|(hash, at)| index.add(hash, UnixMs(at), UnixMs(now)));
                prop_assert!(held.values().all(|&at| at > now));
            }
        }
    }
}
