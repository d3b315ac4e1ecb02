//! How much data a node may hold before it evicts keys or rejects writes (sans-I/O).
//!
//! | | without `maxdisk` | with `maxdisk` |
//! |---|---|---|
//! | memory | keys and values within `maxmemory` | keys within three quarters of it |
//! | live bytes of the log | within `maxmemory` | within a third of `maxdisk` |
//!
//! Only a vnode's coordinator evicts its keys, within the limits that the members agree on. A
//! member that is full nevertheless asks the coordinators of its vnodes to [evict](PeerQuota).

use kvorum_base::id::VnodeId;

/// Eviction keeps the data below its limits by this part of them, which leaves room for the writes
/// between two batches.
const SLACK_DIVISOR: u64 = 128;

/// The log takes up to 2.5 times its live bytes, plus a few segments.
const DISK_PER_LIVE_BYTE: u64 = 3;

/// A node's head start is at most this part of its limits.
const HEAD_START_MAX: f64 = 1.0 / 16.0;

/// A [`PeerQuota`] shrinks by this part per poll. That is a few percent before the peer's next
/// heartbeat can end it.
const QUOTA_STEP_DIVISOR: usize = 256;

/// Hints take at most this part of each limit, because they are neither evicted nor purged.
const HINTS_DIVISOR: u64 = 8;

/// Roughly the memory that a key takes when its value is spilled or deleted.
const STUB_BYTES: u64 = 80;

/// The disk space to allow for `live` bytes of the log and `paged` bytes of the page file.
pub fn disk_claim(live: u64, paged: u64) -> u64 {
    live * DISK_PER_LIVE_BYTE + paged
}

/// A node's `maxmemory` and `maxdisk` in bytes; 0 means no limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DataLimits {
    /// `maxmemory`.
    pub memory: u64,
    /// `maxdisk`.
    pub disk: u64,
}

impl DataLimits {
    /// Whether values are meant to spill to disk before keys are evicted.
    pub fn spills(self) -> bool {
        self.disk > 0
    }

    /// Whether `maxdisk` is exceeded by `live` bytes of the log and `paged` bytes of the page file.
    pub fn exceeds_disk(self, live: u64, paged: u64) -> bool {
        self.disk > 0 && disk_claim(live, paged) > self.disk
    }

    /// How many bytes of hints, of `hint_size` bytes each, leave room for the node's own data.
    /// `evicts`: whether that data is evicted at the limits.
    pub fn room_for_hints(self, hint_size: u64, evicts: bool) -> u64 {
        let limit = |bytes| if bytes == 0 { u64::MAX } else { bytes / HINTS_DIVISOR };
        let in_memory =
            if evicts && !self.spills() { hint_size.max(STUB_BYTES) } else { STUB_BYTES };
        let by_memory = (limit(self.memory) / in_memory).saturating_mul(hint_size.max(1));
        by_memory.min(limit(self.disk / DISK_PER_LIVE_BYTE))
    }

    /// The bytes in memory, and the live bytes of the log, above which keys are evicted.
    pub fn eviction_thresholds(self, paged: u64, head_start: f64) -> (u64, u64) {
        let memory = if self.memory == 0 { u64::MAX } else { self.memory };
        let (memory, log) = match self.spills() {
            true => (memory / 4 * 3, self.disk.saturating_sub(paged) / DISK_PER_LIVE_BYTE),
            false => (memory, memory),
        };
        let lower = |limit: u64| limit - limit / SLACK_DIVISOR - (limit as f64 * head_start) as u64;
        (lower(memory), lower(log))
    }
}

/// By which part of its limits a node starts to evict earlier, because the vnodes that it
/// coordinates hold more than their share. Otherwise the node that is a little fuller than the
/// others would always be first, and would empty its own vnodes while theirs grow.
///
/// `vnodes` has the size of each vnode that the node stores, and whether it coordinates it.
pub fn head_start(vnodes: &[(usize, bool)]) -> f64 {
    let mut sizes: Vec<usize> = vnodes.iter().map(|&(size, _)| size).collect();
    if sizes.is_empty() {
        return 0.0;
    }
    // One large key is no reason to evict the others.
    let size_max = *sizes.select_nth_unstable(vnodes.len() / 2).1 * 2;
    let sizes = vnodes.iter().map(|&(size, is_own)| (size.min(size_max) as f64, is_own));
    let total: f64 = sizes.clone().map(|(size, _)| size).sum();
    let mean = total / vnodes.len() as f64;
    let surplus: f64 = sizes.filter(|&(_, is_own)| is_own).map(|(size, _)| size - mean).sum();
    (surplus / total.max(1.0)).clamp(0.0, HEAD_START_MAX)
}

/// How many keys a coordinator keeps in the vnodes that full peers store. It shrinks for as long as
/// they ask, so they get room whatever the rate of new keys.
#[derive(Debug, Default)]
pub struct PeerQuota {
    vnodes: Vec<VnodeId>,
    keys_max: usize,
}

impl PeerQuota {
    /// Lowers the quota of `vnodes`, and returns how many of their `keys` exceed it. Other vnodes
    /// than in the last poll start a new quota.
    pub fn poll_excess(&mut self, vnodes: &[VnodeId], keys: usize) -> usize {
        if self.vnodes != vnodes {
            *self = PeerQuota { vnodes: vnodes.to_vec(), keys_max: keys };
        }
        self.keys_max = self.keys_max.min(keys);
        self.keys_max -= self.keys_max.div_ceil(QUOTA_STEP_DIVISOR);
        keys - self.keys_max
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_quota_shrinks_despite_new_keys_and_ends_with_the_request() {
        let (mut quota, vnodes) = (PeerQuota::default(), [VnodeId(1), VnodeId(4)]);
        assert_eq!(quota.poll_excess(&vnodes, 2_560), 10);
        assert_eq!(quota.poll_excess(&vnodes, 2_550 + 700), 10 + 700);
        assert_eq!(quota.poll_excess(&vnodes, 100), 1, "deletes are no credit");
        assert_eq!(quota.poll_excess(&[], 0), 0);
        assert_eq!(quota.poll_excess(&vnodes, 5_120), 20);
    }

    #[test]
    fn hints_get_an_eighth_of_each_limit() {
        let limits = DataLimits { memory: 64_000, disk: 0 };
        assert_eq!(limits.room_for_hints(1_000, true), 8_000);
        assert_eq!(limits.room_for_hints(1_000, false), 100_000, "their values spill");
        assert_eq!(DataLimits { disk: 48_000, ..limits }.room_for_hints(1_000, true), 2_000);
        assert!(DataLimits::default().room_for_hints(0, true) > 1 << 50);
    }

    #[test]
    fn eviction_starts_before_writes_are_rejected() {
        let limits = DataLimits { memory: 0, disk: 3 << 30 };
        for paged in [0, 1 << 30] {
            let (_, log) = limits.eviction_thresholds(paged, 0.0);
            assert!(!limits.exceeds_disk(log, paged));
            assert!(limits.exceeds_disk(log + log / 50, paged));
        }
    }

    /// Three nodes store the same vnodes, but the first one needs 1 % more memory for them.
    #[test]
    fn nodes_of_unequal_fullness_evict_evenly() {
        let (limits, mut sizes) = (DataLimits { memory: 3_000_000, disk: 0 }, [0usize; 3]);
        for _ in 0..100_000 {
            sizes.iter_mut().for_each(|size| *size += 100);
            for node in 0..3 {
                let vnodes = [0, 1, 2].map(|vnode| (sizes[vnode], vnode == node));
                let used = sizes.iter().sum::<usize>() * if node == 0 { 101 } else { 100 } / 100;
                let (threshold, _) = limits.eviction_thresholds(0, head_start(&vnodes));
                sizes[node] = sizes[node].saturating_sub(used.saturating_sub(threshold as usize));
            }
        }
        assert!(sizes.iter().all(|size| (900_000..1_030_000).contains(size)), "{sizes:?}");
    }

    #[test]
    fn one_large_vnode_gives_hardly_a_head_start() {
        let mut vnodes = [(1_000, true), (1_000, false)].repeat(128);
        vnodes[0].0 = 1 << 30;
        assert!(head_start(&vnodes) < 0.003);
    }
}
