//! Fills an empty vnode from the records that [`capture`](super::capture) has written.
//!
//! Resident keys are stored as a replay would store them, which rebuilds the indexes. The counters
//! and the Merkle tree also cover the overflow, so the saved ones replace them.

use std::io;

use kvorum_anti_entropy::merkle::{BUCKETS, BucketSet, MerkleTree};
use kvorum_base::hash::Digest;
use kvorum_base::id::VnodeId;
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError};
use kvorum_ring::database::Database;
use kvorum_value::entry::Entry;
use kvorum_value::record::{self, Record};
use kvorum_value::state_part::{PartAssembly, StatePart};

use super::file::{CheckpointReader, RecordKind};
use crate::log::position::LogPosition;
use crate::store::Store;
use crate::store::accounting::BlockStats;
use crate::store::block::{Block, BlockImage};
use crate::store::dependent_write::OUTSIDE_QUOTA;
use crate::store::gc_watermark::VnodeGc;
use crate::store::key_counts::KeyCounts;
use crate::store::overflow::saved_index::IndexDecoder;
use crate::store::page_file::retention::PageAdoption;
use crate::store::vnode_write::VnodeWrite;

/// Reads the records of `vnode`, and applies them.
///
/// # Errors
/// A record cannot be read or is invalid. The store must not be used.
pub(crate) fn restore_vnode(
    store: &Store,
    vnode: VnodeId,
    reader: &mut CheckpointReader,
    pages: &mut PageAdoption,
) -> io::Result<()> {
    store.set_replaying(true);
    // Blocks that were saved keep no generation tags.
    store.sweep.count_spilled(0);
    // One lock, since no key may move to the overflow before the saved one is there.
    store.write(vnode, UnixMs(0), |keys| {
        let mut restore = VnodeRestore { keys, pages, index: Default::default(), assembly: None };
        loop {
            let (kind, payload) = reader.next_record()?;
            let applied = restore.apply(kind, Cursor::new(payload));
            applied.map_err(|why| io::Error::other(format!("invalid record: {why}")))?;
            // Large collections would stay in memory.
            if restore.pages.file.has_failed_write() {
                return Err(io::Error::other("the page file cannot be written"));
            }
            if kind == RecordKind::State {
                return Ok(());
            }
        }
    })
}

struct VnodeRestore<'a, 'k> {
    keys: &'a mut VnodeWrite<'k>,
    pages: &'a mut PageAdoption,
    index: IndexDecoder,
    assembly: Option<PartAssembly>,
}

fn decode_counts(from: &mut Cursor<'_>) -> Result<KeyCounts, WireError> {
    let mut next = || from.varint().map(|count| count as usize);
    Ok(KeyCounts { live: next()?, expiring: next()?, with_expiring_fields: next()? })
}

impl VnodeRestore<'_, '_> {
    fn apply(&mut self, kind: RecordKind, mut from: Cursor<'_>) -> Result<(), WireError> {
        match kind {
            RecordKind::Begin => {
                self.keys.vnode.hlc = Hlc(from.u64()?);
                self.keys.reserve(from.varint()? as usize);
                Ok(())
            }
            RecordKind::Blocks => self.add_blocks(from),
            RecordKind::Large | RecordKind::Part => self.add_large(kind, from),
            RecordKind::Filters => self.index.add_filters(from),
            RecordKind::Changed => self.remove_changed(from),
            RecordKind::State => self.restore_state(from),
            RecordKind::Format | RecordKind::Manifest => Err(WireError::Malformed("kind")),
        }
    }

    fn add_blocks(&mut self, mut from: Cursor<'_>) -> Result<(), WireError> {
        let seed = self.keys.seed();
        while !from.is_empty() {
            let image = BlockImage::parse(from.bytes()?);
            let hash = seed.hash_key(image.key());
            let block = image.to_block(hash);
            let stats = BlockStats::of(seed, hash, &block);
            self.keys.store(hash, image.key(), block, &stats);
        }
        Ok(())
    }

    fn add_large(&mut self, kind: RecordKind, mut from: Cursor<'_>) -> Result<(), WireError> {
        let (seed, store) = (self.keys.seed(), self.keys.store);
        let frame = (LogPosition::decode(&mut from)?, from.u8()? != 0);
        if kind == RecordKind::Large {
            let (key, Record::FullState(mut entry)) = record::decode_with_seed(from.rest(), seed)?
            else {
                return Err(WireError::Malformed("state"));
            };
            store.memory_cap().enforce(&mut entry);
            self.store_large(key, entry, frame);
            return Ok(());
        }
        let part = StatePart::decode(from.rest(), seed)?;
        let begin = || PartAssembly::new(part.key, seed, store.memory_cap());
        let (mut assembly, is_end) = (self.assembly.take().unwrap_or_else(begin), part.is_end());
        assembly.add(part)?;
        if is_end {
            let (key, entry) = assembly.finish();
            self.store_large(&key, entry, frame);
        } else {
            self.assembly = Some(assembly);
        }
        Ok(())
    }

    fn store_large(&mut self, key: &[u8], entry: Entry, (base, no_deltas): (LogPosition, bool)) {
        let hash = self.keys.seed().hash_key(key);
        self.keys.release(hash, key);
        self.keys.replay_entry(hash, key, entry, base, no_deltas);
    }

    fn remove_changed(&mut self, mut from: Cursor<'_>) -> Result<(), WireError> {
        let (keys, is_all) = (&mut *self.keys, from.u8()? != 0);
        if is_all {
            keys.clear(LogPosition::default());
        }
        while !from.is_empty() {
            let (seed, hash) = (keys.seed(), from.u64()?);
            let has_hash = |block: &Block| block.has_hash(seed, hash);
            while let Some(key) =
                keys.table.get_resident(hash, has_hash).map(|it| it.key().to_vec())
            {
                keys.remove(hash, &key);
            }
        }
        Ok(())
    }

    fn restore_state(&mut self, mut from: Cursor<'_>) -> Result<(), WireError> {
        self.index.restore(&mut from, self.pages, self.keys)?;
        let vnode = &mut *self.keys.vnode;
        (vnode.hlc, vnode.cleared_at) = (Hlc(from.u64()?), LogPosition::decode(&mut from)?);
        vnode.overflow_stored = from.varint()? as usize;
        vnode.key_size_max = vnode.key_size_max.max(from.varint()? as usize);
        vnode.key_count += vnode.overflow.keys;
        vnode.cold += vnode.overflow.stubs;
        vnode.stored += vnode.overflow_stored;
        let KeyCounts { live, expiring, with_expiring_fields } = decode_counts(&mut from)?;
        (vnode.live, vnode.expiring) = (live, expiring);
        vnode.with_expiring_fields = with_expiring_fields;
        vnode.other_databases.clear();
        for _ in 0..from.varint()? {
            vnode.other_databases.insert(Database(from.u8()?), decode_counts(&mut from)?);
        }
        (vnode.stale, vnode.tree) = (BucketSet::NONE, MerkleTree::new());
        if vnode.key_count > 0 {
            vnode.stale =
                BucketSet::from_words([from.u64()?, from.u64()?, from.u64()?, from.u64()?]);
            let mut buckets = Box::new([Digest::NONE; BUCKETS]);
            for bucket in &mut *buckets {
                *bucket = Digest(from.u128()?);
            }
            vnode.tree = MerkleTree::from_buckets(buckets);
        }
        vnode.gc = VnodeGc::decode(&mut from)?;
        self.keys.restore_flush_state(&mut from)?;
        while !from.is_empty() {
            self.keys.vnode.patched_values.insert(from.u64()?, OUTSIDE_QUOTA);
        }
        Ok(())
    }
}
