//! What a vnode keeps beside its keys: its clock, Merkle tree, counters and indexes.

use std::collections::BTreeMap;

use crate::log::position::LogPosition;
use kvorum_anti_entropy::merkle::{BucketSet, MerkleTree, bucket_of};
use kvorum_base::branch_hint::cold_path;
use kvorum_base::hash::{Digest, PrehashedMap};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_ring::database::Database;
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::plain_size;

use super::Store;
use super::accounting::BlockStats;
use super::block::Generation;
use super::change_observer::ChangeObserver;
use super::compressed_pages::LongValues;
use super::concurrent_rewrite::ConcurrentRewrite;
use super::expiry_index::ExpiryIndex;
use super::flush_marker::{FlushMarkers, FlushSummary};
use super::footprint::Footprint;
use super::gc_watermark::{SLICE_MS, VnodeGc};
use super::key_counts::KeyCounts;
use super::overflow::OverflowSize;
use super::overflow::due_keys::DueKeys;

/// A vnode's metadata and counters. They change together with its keys, under the shard's lock.
#[derive(Debug, Default)]
pub(crate) struct VnodeState {
    pub(crate) hlc: Hlc,
    pub(super) tree: MerkleTree,
    /// Merkle tree buckets that must be recomputed before use. A single node has no peer to compare
    /// with, so it defers the updates.
    pub(super) stale: BucketSet,
    pub(crate) is_only_replica: bool,
    /// Whether replay may have dropped keys that existed when the log was written.
    pub(crate) may_lack_base: bool,
    /// Whether frames are missing from its replayed log.
    pub(crate) lacks_frames: bool,
    /// From this stripe on, a replay has deferred frames, which an appended state would supersede.
    pub(super) first_deferred_stripe: Option<u8>,
    /// Keys that expire or have expiring fields, by time.
    pub(super) expiry_index: ExpiryIndex,
    /// The GC watermark and the keys waiting for it.
    pub(super) gc: VnodeGc,
    /// The vnode's flush markers.
    pub(super) flush_markers: FlushMarkers,
    /// What a flush needs to know about the keys.
    pub(super) flush_summary: FlushSummary,
    /// On a fallback replica: the time up to which this node may have handed off and dropped its
    /// own writes.
    pub(super) forgotten_up_to: Option<Hlc>,
    /// Changes to a key whose State frame is being built off-lock.
    pub(super) concurrent_rewrite: Option<Box<ConcurrentRewrite>>,
    pub(super) observer: ChangeObserver,
    /// The hashes of the keys whose values were patched, and are not compressed yet. With each,
    /// the bytes that it has of their quota.
    pub(super) patched_values: PrehashedMap<usize>,
    pub(super) long_values: LongValues,
    /// Position of the last clear of all keys. All earlier frames are dead.
    pub(crate) cleared_at: LogPosition,
    /// The generation that new frames belong to.
    pub(super) generation: Generation,
    /// Number of blocks, kept here so that counting does not wait for a long holder of the table's
    /// lock.
    pub(super) key_count: usize,
    /// Those of them that are in the overflow.
    pub(super) overflow: OverflowSize,
    /// Their part of `stored`.
    pub(super) overflow_stored: usize,
    pub(super) due_keys: DueKeys,
    /// Memory footprint of the resident blocks, and of the overflow's index.
    pub(super) blocks: Footprint,
    pub(super) live: usize,
    pub(super) expiring: usize,
    pub(super) with_expiring_fields: usize,
    /// Key counts of the databases other than the first.
    pub(super) other_databases: BTreeMap<Database, KeyCounts>,
    pub(super) cold: usize,
    pub(super) stored: usize,
    /// No key has more of those bytes.
    pub(super) key_size_max: usize,
    /// The table's size in bytes, as included in the store's total.
    pub(crate) table_bytes: usize,
    /// The bucket that the CLOCK hand of `cooling` points at.
    pub(super) clock_hand: usize,
    /// Buckets that the hand has passed since it last found work.
    pub(super) idle_buckets: usize,
}

impl VnodeState {
    /// Replaces `old` by `new` in the Merkle tree, counters and indexes.
    pub(super) fn reaccount(&mut self, hash: u64, old: &BlockStats, new: &BlockStats, now: UnixMs) {
        // A stale bucket will be summed again, so its cache line need not be touched.
        if !self.stale.contains(bucket_of(hash)) {
            self.tree.replace(hash, old.digest, new.digest);
        }
        self.live = self.live + usize::from(new.live) - usize::from(old.live);
        self.expiring = self.expiring + usize::from(new.expire_at.is_some())
            - usize::from(old.expire_at.is_some());
        self.with_expiring_fields = self.with_expiring_fields
            + usize::from(new.field_expiry.is_some())
            - usize::from(old.field_expiry.is_some());
        if unlikely!(old.database != Database::FIRST || new.database != Database::FIRST) {
            self.count_in_database(hash, old, false);
            self.count_in_database(hash, new, true);
        }
        self.flush_summary.record(new);
        self.cold = self.cold + usize::from(new.cold) - usize::from(old.cold);
        self.resize_stored(old.stored, new.stored);
        self.long_values.on_resized(hash, old.stored, new.stored);
        self.track_expiry(hash, old.first_expiry(), new.first_expiry(), now);
        if let Some(subscribers) = self.observer.active()
            && new.live
            && new.digest != old.digest
        {
            subscribers.on_new_value(hash);
        }
        if unlikely!(new.has_history) {
            self.gc.record_tombstone(hash, self.hlc);
        }
        self.idle_buckets = 0;
    }

    /// The same for a plain string that is overwritten in place by one of equal length.
    #[inline]
    pub(super) fn reaccount_value(
        &mut self,
        store: &Store,
        (hash, key): (u64, &[u8]),
        old: &PlainString<'_>,
        new: &PlainString<'_>,
        now: UnixMs,
    ) {
        let (seed, len) = (store.seed, new.value.bytes.len());
        if old.expire_at.is_some() != new.expire_at.is_some()
            || self.observer.get().is_some_and(|all| !all.absences.is_empty())
            || Database::of(key) != Database::FIRST
        {
            cold_path();
            let stats_of = |plain| BlockStats::of_value(seed, hash, key, plain, len);
            return self.reaccount(hash, &stats_of(old), &stats_of(new), now);
        }
        // Fast path: no counter changes.
        self.track_expiry(hash, old.expire_at, new.expire_at, now);
        if store.is_single_node() {
            self.stale.insert(bucket_of(hash));
        } else {
            self.tree.replace(hash, old.digest(seed, hash), new.digest(seed, hash));
        }
        self.resize_stored(plain_size(0, old, len), plain_size(0, new, len));
        self.idle_buckets = 0;
        self.flush_summary.record_dot(new.dot);
    }

    /// Adds a key to its database's counters, or removes it.
    #[cold]
    fn count_in_database(&mut self, hash: u64, stats: &BlockStats, is_added: bool) {
        self.flush_summary.count(hash, stats.database, is_added);
        let key = KeyCounts {
            live: stats.live.into(),
            expiring: stats.expire_at.is_some().into(),
            with_expiring_fields: stats.field_expiry.is_some().into(),
        };
        if stats.database == Database::FIRST || key == KeyCounts::default() {
            return;
        }
        let keys = self.other_databases.entry(stats.database).or_default();
        *keys = if is_added { keys.plus(key) } else { keys.minus(key) };
        if *keys == KeyCounts::default() {
            self.other_databases.remove(&stats.database);
        }
    }

    /// Key counts of the first database.
    pub(super) fn first_database(&self) -> KeyCounts {
        let VnodeState { live, expiring, with_expiring_fields, .. } = *self;
        let all = KeyCounts { live, expiring, with_expiring_fields };
        self.other_databases.values().copied().fold(all, KeyCounts::minus)
    }

    pub(super) fn live_in(&self, database: Database) -> usize {
        match database {
            Database::FIRST => self.first_database().live,
            _ => self.other_databases.get(&database).map_or(0, |keys| keys.live),
        }
    }

    /// Indexes the expiry of a key, or of the first field of its hash. Extending a TTL is free: the
    /// key is checked at its old expiry time. A key that has expired or is about to may have been
    /// handed to the GC watermark, so it is indexed again.
    pub(super) fn track_expiry(
        &mut self,
        hash: u64,
        old: Option<UnixMs>,
        new: Option<UnixMs>,
        now: UnixMs,
    ) {
        if let Some(at) = new
            && old.is_none_or(|old| at < old || old.0 <= now.0 + SLICE_MS.get())
        {
            self.expiry_index.add(hash, at, self.hlc.ms());
            self.expiry_index.bound(self.key_count - self.overflow.keys, self.hlc.ms());
        }
    }

    /// Marks a key's Merkle bucket as stale, which spares a single node the hashing. Returns a
    /// placeholder digest that differs from one `last_write` to the next.
    #[inline]
    pub(super) fn defer_digest(&mut self, hash: u64, last_write: Hlc) -> Digest {
        self.stale.insert(bucket_of(hash));
        Digest(last_write.0.into())
    }

    /// Records that a key became cold or hot, with no other change.
    pub(super) fn record_tier_change(&mut self, cold: bool) {
        self.cold = if cold { self.cold + 1 } else { self.cold - 1 };
        self.idle_buckets = 0;
    }

    /// Corrects the recorded size of a key's State frame.
    pub(super) fn resize_stored(&mut self, old: usize, new: usize) {
        self.stored = self.stored + new - old;
        self.key_size_max = self.key_size_max.max(new);
    }

    /// Resets all per-key state, and records that the frames before `cleared_at` are dead. Returns the
    /// old state.
    pub(super) fn clear(&mut self, cleared_at: LogPosition) -> VnodeState {
        let gc = self.gc.without_keys();
        self.replace_keys(VnodeState { gc, cleared_at, ..VnodeState::default() })
    }

    /// Replaces the per-key state by that of `new`, and returns the old one.
    pub(super) fn replace_keys(&mut self, new: VnodeState) -> VnodeState {
        let VnodeState { hlc, is_only_replica, table_bytes, forgotten_up_to, generation, .. } =
            *self;
        let new = VnodeState {
            generation,
            hlc,
            is_only_replica,
            table_bytes,
            forgotten_up_to,
            observer: std::mem::take(&mut self.observer),
            ..new
        };
        std::mem::replace(self, new)
    }

    /// Records that a block's footprint has changed from `old` to `new`.
    #[inline]
    pub(super) fn resize_blocks(&mut self, store: &Store, old: Footprint, new: Footprint) {
        self.blocks = self.blocks.plus(new).without(old);
        store.resize_blocks(old, new);
    }

    pub(super) fn resize_table(&mut self, store: &Store, size: usize) {
        store.resize_tables(std::mem::replace(&mut self.table_bytes, size), size);
    }

    #[inline(always)]
    pub(crate) fn has_keys_on_disk(&self) -> bool {
        unlikely!(self.overflow.keys > 0)
    }

    /// Whether it has a cold key or an overflow, even an empty one.
    pub(crate) fn has_any_on_disk(&self) -> bool {
        self.has_cold() || self.overflow != OverflowSize::default()
    }

    /// Whether any key is cold.
    pub(crate) fn has_cold(&self) -> bool {
        self.cold > 0
    }
}
