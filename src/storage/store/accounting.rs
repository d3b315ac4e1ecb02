//! Accounting: what one block contributes to its vnode's Merkle tree, counters and indexes.

use crate::log::frame::HEADER_SIZE;
use kvorum_anti_entropy::merkle::bucket_of;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_ring::database::{Database, flush_marker_scope};
use kvorum_value::entry::Entry;
use kvorum_value::packed_entry::PackedEntry;
use kvorum_value::packed_value::decode_tombstone;
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::{encoded_size, plain_size};

use super::block::{Block, ColdEntry, Encoding};
use super::footprint::{BlockOverhead, Footprint};
use super::gc_watermark::SLICE_MS;
use super::vnode_write::VnodeWrite;
use super::{Store, VnodeState};

/// A block's contribution to its vnode's Merkle tree, counters and indexes.
#[derive(Clone, Copy, PartialEq, Debug)]
pub(crate) struct BlockStats {
    /// Its digest in the Merkle tree.
    pub(crate) digest: Digest,
    /// Whether it holds a value, expired or not.
    pub(super) live: bool,
    /// The key's database.
    pub(super) database: Database,
    /// When its value expires.
    pub(super) expire_at: Option<UnixMs>,
    /// When the first field of its hash expires, or a little earlier.
    pub(super) field_expiry: Option<UnixMs>,
    /// Its memory footprint.
    pub(crate) size: Footprint,
    /// Size of a State frame for it, in bytes.
    pub(crate) stored: usize,
    /// Whether its value is only in the log.
    pub(super) cold: bool,
    /// Whether it has tombstones or history for the GC watermark to purge.
    pub(super) has_history: bool,
    /// The last write of each of its actors.
    pub(super) last_writes: LastWrites,
}

/// What a write of only the elements of a visible key has changed. The key must not expire before
/// the [horizon](VnodeWrite::expiry_horizon).
pub(super) struct ElementChange {
    /// The write's last dot.
    pub(super) dot: Dot,
    /// What it has added to the digest; `None` on a single node, which computes none.
    pub(super) digest: Option<Digest>,
    /// The size of the encoded entry, before and after.
    pub(super) len: (usize, usize),
    pub(super) size: (Footprint, Footprint),
}

impl VnodeWrite<'_> {
    /// The time until which a key that is written has to be indexed for expiry again.
    #[inline]
    pub(super) fn expiry_horizon(&self) -> UnixMs {
        UnixMs(self.now.0 + SLICE_MS.get())
    }

    /// The part of [`Self::reaccount`] that such a write needs.
    #[inline(always)]
    pub(super) fn reaccount_elements(&mut self, (hash, key): (u64, &[u8]), change: &ElementChange) {
        let (&ElementChange { dot, digest, len, size }, vnode) = (change, &mut *self.vnode);
        match digest {
            Some(added) => vnode.tree.replace(hash, Digest::NONE, added),
            None => vnode.stale.insert(bucket_of(hash)),
        }
        (vnode.hlc, vnode.idle_buckets) = (vnode.hlc.max(dot.hlc), 0);
        let head = HEADER_SIZE + encoded_size(key.len(), 0);
        vnode.resize_stored(len.0, len.1);
        vnode.long_values.on_resized(hash, head + len.0, head + len.1);
        if Database::of(key) != Database::INTERNAL {
            vnode.flush_summary.record_dot(dot);
        }
        if size.0 != size.1 {
            self.resize_blocks(size.0, size.1);
        }
    }
}

/// The last known write to a key by each of its actors.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum LastWrites {
    Empty,
    One(Dot),
    Two(Dot, Dot),
    /// More than two actors, or the causal context is very long or only on disk.
    Unknown,
}

/// With more single dots than this, finding the last writes would slow down every change of a key.
const CLOUD_SCAN_LEN_MAX: usize = 1_024;

impl LastWrites {
    #[inline]
    fn of(entry: &Entry) -> LastWrites {
        match (entry.context().vector(), entry.context().cloud()) {
            ([only], []) => LastWrites::One(only.dot),
            _ => LastWrites::of_many(entry),
        }
    }

    fn of_many(entry: &Entry) -> LastWrites {
        if entry.context().cloud().len() > CLOUD_SCAN_LEN_MAX {
            return LastWrites::Unknown;
        }
        let marks = entry.context().vector().iter().chain(entry.context().cloud());
        marks.map(|mark| mark.dot).fold(LastWrites::Empty, |last_writes, dot| match last_writes {
            LastWrites::Empty => LastWrites::One(dot),
            LastWrites::One(one) if one.actor == dot.actor => LastWrites::One(one.max(dot)),
            LastWrites::One(one) => LastWrites::Two(one, dot),
            LastWrites::Two(one, other) if one.actor == dot.actor => {
                LastWrites::Two(one.max(dot), other)
            }
            LastWrites::Two(one, other) if other.actor == dot.actor => {
                LastWrites::Two(one, other.max(dot))
            }
            LastWrites::Two(..) | LastWrites::Unknown => LastWrites::Unknown,
        })
    }
}

impl BlockStats {
    /// The earliest expiry of the key or one of its fields.
    pub(super) fn first_expiry(&self) -> Option<UnixMs> {
        earliest(self.expire_at, self.field_expiry)
    }

    /// Whether there is a block, but no value.
    pub(super) fn is_tombstone(&self) -> bool {
        !self.live && self.stored > 0
    }

    /// The statistics of a missing key.
    pub(super) const NONE: BlockStats = BlockStats {
        digest: Digest::NONE,
        live: false,
        database: Database::FIRST,
        expire_at: None,
        field_expiry: None,
        size: Footprint { bytes: 0, min_bytes: 0 },
        stored: 0,
        cold: false,
        has_history: false,
        last_writes: LastWrites::Empty,
    };

    /// The statistics of a plain string in `block`, whose value is stored in `len` bytes.
    pub(crate) fn of_plain(
        seed: HashSeed,
        hash: u64,
        key: &[u8],
        plain: &PlainString<'_>,
        len: usize,
        block: &Block,
    ) -> BlockStats {
        let value = BlockStats::of_value(seed, hash, key, plain, len);
        BlockStats { size: block.footprint(), cold: block.is_cold(), ..value }
    }

    /// The same without the block's footprint, for a value that is overwritten in place.
    #[inline]
    pub(super) fn of_value(
        seed: HashSeed,
        hash: u64,
        key: &[u8],
        plain: &PlainString<'_>,
        len: usize,
    ) -> BlockStats {
        BlockStats {
            digest: plain.digest(seed, hash),
            live: true,
            database: Database::of(key),
            expire_at: plain.expire_at,
            field_expiry: None,
            size: Footprint::default(),
            stored: HEADER_SIZE + plain_size(key.len(), plain, len),
            cold: false,
            has_history: flush_marker_scope(key).is_some(),
            last_writes: LastWrites::One(plain.dot),
        }
    }

    /// The statistics of a block that is removed or replaced. A single node does not hash it.
    #[inline]
    pub(super) fn of_replaced(
        store: &Store,
        vnode: &mut VnodeState,
        hash: u64,
        block: &Block,
    ) -> BlockStats {
        match block.packed().filter(|_| store.is_single_node()) {
            Some((bytes, _)) => BlockStats {
                digest: vnode.defer_digest(hash, Hlc::ZERO),
                size: block.footprint(),
                ..BlockStats::of_packed(
                    block.key(),
                    bytes.len(),
                    PackedEntry::new(bytes).expire_at(),
                )
            },
            None => BlockStats::of(store.seed(), hash, block),
        }
    }

    /// The statistics of an entry in `block`, which is encoded in `len` bytes.
    pub(super) fn of_entry(
        seed: HashSeed,
        hash: u64,
        key: &[u8],
        entry: &Entry,
        len: usize,
        block: &Block,
    ) -> BlockStats {
        BlockStats::with_digest(entry.digest(seed, hash), key, entry, (len, block.footprint()))
    }

    /// The same for an entry with one version, without digest, footprint and last writes.
    #[inline]
    pub(super) fn of_packed(key: &[u8], len: usize, expire_at: Option<UnixMs>) -> BlockStats {
        let (live, stored) =
            (expire_at != Some(UnixMs(0)), HEADER_SIZE + encoded_size(key.len(), len));
        let expire_at = expire_at.filter(|_| live);
        BlockStats { live, database: Database::of(key), expire_at, stored, ..BlockStats::NONE }
    }

    /// The same for a tombstone.
    #[inline]
    pub(super) fn of_tombstone(key: &[u8], len: usize) -> BlockStats {
        BlockStats { live: false, has_history: true, ..BlockStats::of_packed(key, len, None) }
    }

    /// The same with a digest that the caller has computed, and the block's footprint.
    pub(super) fn with_digest(
        digest: Digest,
        key: &[u8],
        entry: &Entry,
        (len, size): (usize, Footprint),
    ) -> BlockStats {
        // At time zero nothing has expired, so this tells whether there is a value at all.
        let visible = entry.visible(UnixMs(0));
        BlockStats {
            digest,
            live: visible.is_some(),
            database: Database::of(key),
            expire_at: visible.and_then(|(_, expire_at)| expire_at),
            field_expiry: entry.first_field_expiry(),
            size,
            stored: HEADER_SIZE + encoded_size(key.len(), len),
            cold: false,
            has_history: entry.has_collectable_history() || flush_marker_scope(key).is_some(),
            last_writes: LastWrites::of(entry),
        }
    }

    /// The statistics of an entry in a large block.
    pub(super) fn of_large(
        digest: Digest,
        key: &[u8],
        entry: &Entry,
        overhead: BlockOverhead,
    ) -> BlockStats {
        let sizes = entry.sizes();
        let (len, size) = (sizes.0, overhead.with(sizes));
        let Some((expire_at, last)) = entry.single_version() else {
            return BlockStats::with_digest(digest, key, entry, (len, size));
        };
        let stats = BlockStats {
            digest,
            size,
            last_writes: LastWrites::One(last),
            ..BlockStats::of_packed(key, len, expire_at)
        };
        debug_assert_eq!(stats, BlockStats::with_digest(digest, key, entry, (len, size)));
        stats
    }

    fn of_cold_entry(key: &[u8], entry: &ColdEntry, block: &Block) -> BlockStats {
        BlockStats {
            digest: entry.digest,
            live: entry.visible,
            database: Database::of(key),
            expire_at: entry.expire_at,
            field_expiry: entry.field_expiry(),
            size: block.footprint(),
            stored: HEADER_SIZE + encoded_size(key.len(), entry.len),
            cold: true,
            has_history: !entry.alive || flush_marker_scope(key).is_some(),
            last_writes: LastWrites::Unknown,
        }
    }

    /// The statistics of `block`, whose key has this hash.
    pub(crate) fn of(seed: HashSeed, hash: u64, block: &Block) -> BlockStats {
        let key = block.key();
        match block.encoding() {
            Encoding::Plain(plain) => {
                BlockStats::of_plain(seed, hash, key, &plain, plain.value.bytes.len(), block)
            }
            Encoding::ColdPlain(cold) => {
                BlockStats::of_plain(seed, hash, key, &cold.plain, cold.len, block)
            }
            Encoding::Entry(bytes) => match decode_tombstone(bytes) {
                Some(last) => BlockStats {
                    size: block.footprint(),
                    last_writes: LastWrites::One(last.dot),
                    ..BlockStats::of_tombstone(key, bytes.len())
                },
                None => BlockStats::of_entry(seed, hash, key, &decoded(bytes), bytes.len(), block),
            },
            Encoding::Large(entry) => {
                BlockStats::of_large(entry.digest(seed, hash), key, entry, block.overhead())
            }
            Encoding::ColdEntry(entry) => BlockStats::of_cold_entry(key, &entry, block),
        }
    }
}

/// [`BlockStats::stored`] alone.
pub(super) fn stored_size(block: &Block) -> usize {
    let key_len = block.key().len();
    HEADER_SIZE
        + match block.encoding() {
            Encoding::Plain(plain) => plain_size(key_len, &plain, plain.value.bytes.len()),
            Encoding::ColdPlain(cold) => plain_size(key_len, &cold.plain, cold.len),
            Encoding::Entry(bytes) => encoded_size(key_len, bytes.len()),
            Encoding::ColdEntry(entry) => encoded_size(key_len, entry.len),
            Encoding::Large(entry) => encoded_size(key_len, entry.sizes().0),
        }
}

/// The earlier of two optional expiry times.
pub(super) fn earliest(one: Option<UnixMs>, other: Option<UnixMs>) -> Option<UnixMs> {
    one.into_iter().chain(other).min()
}

/// Decodes a stored entry.
#[inline]
pub(super) fn decoded(bytes: &[u8]) -> Entry {
    Entry::decode_trusted(bytes)
}
