//! Merges records from peers into a vnode, under its lock. See [`vnode_write`](super::vnode_write)
//! for what is logged.

use super::large_change::merge_large;
use super::overflow::fetch::{fetch_locked, read_cached};
use super::plain_tombstone::{merge_plain_deletion, tombstone_before};
use crate::log::frame::FrameKind;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_causality::context::CausalContext;
use kvorum_causality::watermark::Watermark;
use kvorum_value::entry::Entry;
use kvorum_value::gc::RecordCoverage;
use kvorum_value::plain_string::{PlainMerge, merge_plain};
use kvorum_value::record::Record;

use super::block::{Block, Encoding};
use super::vnode_read::state_digest;
use super::vnode_write::{LoggableRecord, VnodeWrite};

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
    #[cfg(any(test, feature = "simulation"))]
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
        if self.vnode.has_keys_on_disk()
            && fetch_locked(self.table.read(), (hash, key), &read_cached).is_err()
        {
            return MergeOutcome::Cold;
        }
        if cleared.is_none()
            && sender_watermark.is_none()
            && self.merge_in_place((hash, key), record, bytes)
        {
            return MergeOutcome::Changed;
        }
        let found = self.find(hash, key);
        if let Record::Plain(incoming) = record
            && !self.vnode.gc.watermark.covers(incoming.dot)
            && cleared.is_none()
        {
            let verdict = match found.map(Block::encoding) {
                None => PlainMerge::Replace,
                Some(Encoding::Plain(existing)) => merge_plain(&existing, incoming),
                Some(Encoding::ColdPlain(stub)) => merge_plain(&stub.plain, incoming),
                Some(Encoding::Entry(entry))
                    if tombstone_before(self, entry, incoming.dot).is_some() =>
                {
                    PlainMerge::Replace
                }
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
        let (watermark, mut merged) = (self.vnode.gc.watermark.clone(), MergeOutcome::Done);
        let (mut named, mut hlc_max) = (None, self.vnode.hlc);
        let forked_at = self.store.forked_at();
        self.change_entry(hash, key, |entry, _| {
            // A new write changes at least the context.
            let is_new = |dot| !watermark.covers(dot) && !entry.context().contains(dot);
            let is_change = cleared.is_none() && record.delta_dot().is_some_and(is_new);
            let before = (!is_change).then(|| entry.merge_digest(seed, hash));
            if let Record::RangeDelta(part) = record {
                // Replay merges every range delta that it finds in the log.
                if !part.has_base_in(entry, &watermark) {
                    return None;
                }
                // The log may be replayed with another cluster secret, and so other hash ranges.
                named = record.resolve_ranges(key, entry).map(Box::new);
            }
            let (record, bytes) =
                named.as_deref().map_or((record, bytes), |(named, at)| (named, at));
            let mut coverage =
                record.merge_with_watermarks(entry, &watermark, sender_watermark, forked_at);
            if record.is_missing_from(entry) {
                merged = MergeOutcome::LacksBase;
                // One below the watermark may have changed the context before GC dropped its dot.
                let is_changed = before.is_some_and(|it| it != entry.merge_digest(seed, hash));
                return is_changed.then_some(LoggableRecord::Insufficient);
            }
            if cleared.is_some_and(|seen| entry.drop_flushed(&seen)) {
                coverage = RecordCoverage::Insufficient;
            }
            if let Some(before) = before {
                hlc_max = hlc_max.max(entry.hlc_max());
                if entry.is_large() && !entry.has_cached_digest() && !entry.has_relative_digest() {
                    entry.cache_digest(seed, hash);
                }
                if entry.merge_digest(seed, hash) == before {
                    return None;
                }
            }
            merged = MergeOutcome::Changed;
            Some(LoggableRecord::new(coverage, bytes))
        });
        self.vnode.hlc = self.vnode.hlc.max(hlc_max);
        merged
    }

    /// Adds the values of `theirs` that this replica has lost, and therefore takes for deleted.
    pub fn take_back(&mut self, key: &[u8], theirs: &Entry) -> MergeOutcome {
        let (seed, hash) = (self.seed(), self.seed().hash_key(key));
        if self.vnode.has_keys_on_disk()
            && fetch_locked(self.table.read(), (hash, key), &read_cached).is_err()
            || self.find(hash, key).is_some_and(Block::is_cold)
        {
            return MergeOutcome::Cold;
        }
        let base = self.find(hash, key).map(|block| block.position().unwrap_or_default());
        let flushed = self.vnode.flush_markers.flushed_context(key);
        let mut entry = self.take_entry(hash, key);
        entry.set_seed(seed);
        let before = entry.digest(seed, hash);
        entry.take_back(theirs);
        flushed.into_iter().for_each(|seen| _ = entry.drop_flushed(&seen));
        if entry.is_large() && !entry.has_cached_digest() {
            entry.cache_digest(seed, hash);
        }
        self.vnode.hlc = self.vnode.hlc.max(entry.hlc_max());
        let is_changed = entry.digest(seed, hash) != before;
        self.log_and_store(hash, key, entry, base, LoggableRecord::Insufficient);
        if is_changed { MergeOutcome::Changed } else { MergeOutcome::Done }
    }

    /// Merges a delta or a tombstone whose write is above the GC watermark, if that needs no general
    /// merge. Returns `false` if nothing was done.
    #[inline]
    fn merge_in_place(&mut self, key: (u64, &[u8]), record: &Record<'_>, bytes: &[u8]) -> bool {
        let deletion = record.tombstone_vector().and_then(|all| Some(all.iter().max()?.dot));
        let Some(dot) = record.delta_dot().or(deletion) else { return false };
        let first = record.first_delta_dot().or(deletion);
        first.is_some_and(|first| !self.vnode.gc.watermark.covers(first))
            && (self.merge_packed(key, dot, record, bytes)
                || merge_large(self, key, dot, record, bytes)
                || merge_plain_deletion(self, key, record))
    }
}

/// The state digest of a record that carries a full state.
pub(super) fn digest_of(seed: HashSeed, hash: u64, record: &Record<'_>) -> Option<Digest> {
    match record {
        Record::Plain(plain) => Some(plain.state_digest(seed, hash)),
        Record::FullState(entry) => Some(entry.state_digest(seed, hash)),
        _ => None,
    }
}
