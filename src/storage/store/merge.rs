//! Merges records from peers into a vnode, under its lock. See [`vnode_write`](super::vnode_write)
//! for what is logged.

use crate::base::hash::{Digest, HashSeed};
use crate::causality::context::CausalContext;
use crate::causality::watermark::Watermark;
use crate::storage::log::frame::FrameKind;
use crate::value::entry::Entry;
use crate::value::plain_string::{PlainMerge, merge_plain};
use crate::value::record::{Record, encode_plain, is_dependent};

use super::block::{Block, Encoding};
use super::vnode_read::state_digest;
use super::vnode_write::{LoggableRecord, PreviousBlock, VnodeWrite, encode_if_small};

/// The result of merging a peer's record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[must_use]
pub enum MergeOutcome {
    /// It was merged into the local state.
    Done,
    /// It was merged and changed the local state. Only [`VnodeWrite::merge_with_watermark`] reports
    /// this.
    Changed,
    /// Nothing was done: the key must be loaded first.
    Cold,
    /// Nothing was done: the record is dependent, and the data that it changes is not here.
    LacksBase,
}

impl VnodeWrite<'_> {
    /// Merges a peer's record of `key`, which arrived as `bytes`, into the local state.
    #[cfg(test)]
    pub fn merge(&mut self, key: &[u8], record: &Record<'_>, bytes: &[u8]) -> MergeOutcome {
        match self.merge_with_watermark(key, record, bytes, &Watermark::NONE) {
            MergeOutcome::Done | MergeOutcome::Changed => MergeOutcome::Done,
            unmerged => unmerged,
        }
    }

    /// Merges a record received in an exchange, from a sender whose GC watermark is
    /// `sender_watermark`: writes below it that the sender does not have are dead.
    pub fn merge_with_watermark(
        &mut self,
        key: &[u8],
        record: &Record<'_>,
        bytes: &[u8],
        sender_watermark: &Watermark,
    ) -> MergeOutcome {
        let cleared = self
            .vnode
            .flush_markers
            .flushed_context(key)
            .filter(|seen| record.has_data_seen_by(seen));
        let merged = self.merge_unflushed(key, record, bytes, sender_watermark, cleared);
        if merged == MergeOutcome::Changed {
            self.apply_flush_marker(key, record);
        }
        merged
    }

    /// The same, dropping the record's writes that the flush context `cleared` covers.
    fn merge_unflushed(
        &mut self,
        key: &[u8],
        record: &Record<'_>,
        bytes: &[u8],
        sender_watermark: &Watermark,
        cleared: Option<CausalContext>,
    ) -> MergeOutcome {
        if self.vnode.gc.watermark.is_late(record.hlc_max(), sender_watermark) {
            return MergeOutcome::Done;
        }
        let seed = self.seed();
        let hash = seed.hash_key(key);
        let found = self.find(hash, key);
        if let Record::Plain(incoming) = record
            && !self.vnode.gc.watermark.covers(incoming.dot)
            && cleared.is_none()
        {
            let verdict = match found.map(Block::encoding) {
                None => PlainMerge::Replace,
                Some(Encoding::Plain(existing)) => merge_plain(&existing, incoming),
                Some(Encoding::ColdPlain(stub)) => merge_plain(&stub.plain, incoming),
                Some(Encoding::Entry(_) | Encoding::Large(_) | Encoding::ColdEntry(_)) => {
                    PlainMerge::NeedsEntry
                }
            };
            if verdict != PlainMerge::NeedsEntry {
                self.vnode.hlc = self.vnode.hlc.max(incoming.dot.hlc);
                if verdict != PlainMerge::Replace {
                    return MergeOutcome::Done;
                }
                let position = self.journal.append_bytes(FrameKind::State, bytes);
                self.store_plain(hash, key, incoming, position);
                return MergeOutcome::Changed;
            }
        }
        // The patch will be retried often, so do not copy the string each time.
        if let (Record::Patch(patch), Some(Encoding::Plain(plain))) =
            (record, found.map(Block::encoding))
            && patch.is_unrelated_to(plain.dot)
        {
            return MergeOutcome::LacksBase;
        }
        // An exchange may send a large collection that has arrived meanwhile. Merging it again
        // would be slow.
        let is_costly = |block: &&Block| block.is_cold() || block.large_ref().is_some();
        if let Some(block) = found.filter(is_costly) {
            let same = digest_of(seed, hash, record)
                .is_some_and(|digest| digest == state_digest(seed, hash, block));
            if same || block.is_cold() {
                return if same { MergeOutcome::Done } else { MergeOutcome::Cold };
            }
        }
        let mut entry = self.take_entry(hash, key);
        let previous = self.begin_change(hash, key, &mut entry);
        let before = entry.merge_digest(seed, hash);
        // The log may be replayed with another cluster secret, under which the hash ranges differ.
        let named = record.resolve_ranges(key, &entry);
        let (record, bytes) = named.as_ref().map_or((record, bytes), |(named, at)| (named, at));
        let watermark = &self.vnode.gc.watermark;
        let coverage = record.merge_with_watermarks(&mut entry, watermark, sender_watermark);
        if record.is_missing_from(&entry) {
            self.put_back(hash, key, entry);
            return MergeOutcome::LacksBase;
        }
        let sender_watermark = match cleared.is_some_and(|seen| entry.drop_flushed(&seen)) {
            true => LoggableRecord::Insufficient,
            false => LoggableRecord::new(coverage, bytes),
        };
        self.vnode.hlc = self.vnode.hlc.max(entry.hlc_max());
        if entry.is_large() && !entry.has_cached_digest() && !entry.has_relative_digest() {
            entry.cache_digest(seed, hash);
        }
        if entry.merge_digest(seed, hash) == before {
            self.put_back(hash, key, entry);
            return MergeOutcome::Done;
        }
        self.log_merged(hash, key, entry, previous, sender_watermark);
        MergeOutcome::Changed
    }

    pub(super) fn log_merged(
        &mut self,
        hash: u64,
        key: &[u8],
        mut entry: Entry,
        previous: PreviousBlock,
        logged: LoggableRecord<'_>,
    ) {
        if self.vnode.is_only_replica && entry.is_tombstone() || entry.is_absent() {
            return self.delete_without_tombstone(hash, key, || entry);
        }
        // A patched string stays an entry, so that the next patch changes it in place.
        let is_patched = matches!(logged, LoggableRecord::Delta(record) if is_dependent(record));
        if let Some(plain) = entry.as_plain().filter(|_| !is_patched) {
            let position =
                self.journal.append(FrameKind::State, |out| encode_plain(out, key, &plain));
            self.release(hash, key);
            return self.store_plain(hash, key, &plain, position);
        }
        let encoded = encode_if_small(&entry);
        self.log_entry(hash, key, &mut entry, &encoded, previous, logged);
    }
}

/// The state digest of a record that carries a full state.
fn digest_of(seed: HashSeed, hash: u64, record: &Record<'_>) -> Option<Digest> {
    match record {
        Record::Plain(plain) => Some(plain.state_digest(seed, hash)),
        Record::FullState(entry) => Some(entry.state_digest(seed, hash)),
        _ => None,
    }
}
