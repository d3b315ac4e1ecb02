//! Changes an entry where it is stored, for a local write and for a merge alike.
//!
//! ```text
//!  large   the entry itself ─────────────┐             ┌► stays in its block
//!                                        ├► change ─► log
//!  small   copied into a reused entry ───┘             └► encoded into its block
//! ```
//!
//! The key is looked up once, and only the elements that change are hashed. A single node hashes
//! none of a small entry's: it has no peer to compare with, and marks the Merkle bucket as stale.

use std::cell::RefCell;

use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use crate::store::state_parts::StateOrigin;
use kvorum_anti_entropy::merkle::bucket_of;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::unlikely;
use kvorum_runtime::thread::with_scratch;
use kvorum_value::document::is_long_and_uncompressed;
use kvorum_value::editor::Editor;
use kvorum_value::entry::Entry;
use kvorum_value::packed_entry::PackedEntry;
use kvorum_value::record::{
    decode_document_patch, encode_entry, encode_plain, encoded_size, is_dependent,
};
use kvorum_value::string_patch::PATCHED_SIZE_MIN;

use super::accounting::{BlockStats, decoded};
use super::block::{Block, Encoding};
use super::concurrent_rewrite::capture_change;
use super::shared_string::long_plain;
use super::vnode_write::{LoggableRecord, VnodeWrite};
use super::{VnodeLog, VnodeState};

/// What a thread reuses from one change to the next.
#[derive(Default)]
struct ChangeBuffers {
    /// The small entry that is being changed, and its record as a full state.
    entry: Entry,
    state: Vec<u8>,
    editor: Editor,
}

thread_local! {
    static BUFFERS: RefCell<ChangeBuffers> = RefCell::default();
}

/// Calls `edit` with this thread's editor.
#[inline]
pub(super) fn with_editor<T>(edit: impl FnOnce(&mut Editor) -> T) -> T {
    with_scratch(&BUFFERS, |buffers| edit(&mut buffers.editor))
}

/// The form in which an entry is stored.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StoredForm {
    Absent,
    Plain,
    Encoded,
    Large,
}

impl StoredForm {
    #[inline(never)] // One copy for several hot callers.
    fn of(entry: &Entry, record: &LoggableRecord<'_>, is_only_replica: bool) -> StoredForm {
        // A patched string stays an entry, so that the next patch changes it in place.
        let is_patched = || matches!(record, LoggableRecord::Delta(bytes) if is_dependent(bytes));
        match entry.is_live() {
            false if is_only_replica || entry.is_absent() => StoredForm::Absent,
            true if entry.as_plain().is_some() && !is_patched() => StoredForm::Plain,
            _ if entry.is_large() => StoredForm::Large,
            _ => StoredForm::Encoded,
        }
    }
}

/// A key that is being changed.
#[derive(Clone, Copy)]
struct ChangedKey<'k> {
    hash: u64,
    key: &'k [u8],
    journal: VnodeLog<'k>,
    /// The position of its State frame; `None` if it has no block.
    base: Option<LogPosition>,
}

impl VnodeWrite<'_> {
    /// Calls `change` with the entry of `key`, and logs and stores the result. `change` returns
    /// the record that has produced it, or `None` if there is nothing to store.
    ///
    /// The key must not be a cold entry. A cold plain string is passed without its value.
    #[inline]
    pub(super) fn change_entry<'r>(
        &mut self,
        hash: u64,
        key: &[u8],
        change: impl FnOnce(&mut Entry, &mut Editor) -> Option<LoggableRecord<'r>>,
    ) {
        let mut change = Some(change);
        let change = &mut |entry: &mut Entry, editor: &mut Editor| change.take()?(entry, editor);
        with_scratch(&BUFFERS, |buffers| self.change_with(hash, key, buffers, change));
    }

    fn change_with<'r>(
        &mut self,
        hash: u64,
        key: &[u8],
        ChangeBuffers { entry, state, editor }: &mut ChangeBuffers,
        change: &mut dyn FnMut(&mut Entry, &mut Editor) -> Option<LoggableRecord<'r>>,
    ) {
        #[cfg(test)]
        super::tests::in_place::HAS_DECODED.set(true);
        let (seed, defers_digest) = (self.seed(), self.store.is_single_node());
        let mut block = self.table.find_mut(hash, key, self.vnode, self.store);
        if block
            .as_deref()
            .is_some_and(|block| block.is_wide_plain() && long_plain(block).is_some())
        {
            self.convert_long_plain(hash, key);
            block = self.table.find_mut(hash, key, self.vnode, self.store);
        }
        let base = block.as_ref().map(|block| block.position().unwrap_or_default());
        let changed = ChangedKey { hash, key, journal: self.journal, base };

        if let Some(block) = block.as_mut().filter(|block| block.is_large()) {
            let (large, overhead) = block.large_with_overhead().expect("a large block");
            let stats_of = |vnode: &mut VnodeState, large: &Entry| {
                let digest = if defers_digest {
                    vnode.defer_digest(hash, large.hlc_max())
                } else {
                    large.digest(seed, hash)
                };
                BlockStats::of_large(digest, key, large, overhead)
            };
            let old = stats_of(self.vnode, large);
            let logged =
                changed.change_large(large, self.vnode, &mut |large| change(large, editor));
            let new = stats_of(self.vnode, large);
            if let Some(Ok(frame)) = logged {
                block.record_frame(frame);
            }
            let moving = logged.and_then(Result::err);
            self.reaccount(hash, &old, &new);
            return moving.into_iter().for_each(|record| self.move_large(&changed, record));
        }

        let stats_of = |entry: &Entry, len: usize, block: &Block| {
            let digest = if defers_digest {
                Digest(entry.hlc_max().0.into())
            } else {
                entry.digest(seed, hash)
            };
            BlockStats::with_digest(digest, key, entry, (len, block.footprint()))
        };
        let len = load_small(block.as_deref(), entry, seed);
        if !defers_digest {
            entry.start_relative_digest(seed, hash);
        }
        let was_relative = entry.has_relative_digest();
        let old = block.as_deref().zip(len).map(|(block, len)| stats_of(entry, len, block));
        let Some(record) = change(entry, editor) else { return entry.reset(seed) };
        self.vnode.hlc = self.vnode.hlc.max(entry.hlc_max());
        let form = StoredForm::of(entry, &record, self.vnode.is_only_replica);
        if matches!(form, StoredForm::Plain | StoredForm::Large) {
            return self.move_small(&changed, entry, record);
        }

        // Both digests must leave out the same elements.
        let old = match (old, block.as_deref()) {
            (Some(old), _) if was_relative == entry.has_relative_digest() => old,
            (_, Some(block)) => BlockStats::of(seed, hash, block),
            (_, None) => BlockStats::NONE,
        };
        if defers_digest {
            self.vnode.stale.insert(bucket_of(hash));
        }
        if form == StoredForm::Absent {
            return self.remove_changed(&changed, entry, &old);
        }
        let encoded = encode_state(state, key, entry);
        let frame = changed.log(self.vnode, entry, Some(state), record);
        let (encoded, mut fresh) = (&state[encoded..], None);
        let block = match block {
            Some(block) => {
                block.set_entry(key, encoded, frame, entry.is_packable());
                if self.tracks_access && !old.cold {
                    block.visit();
                }
                block
            }
            None => fresh.insert(
                Block::entry(hash, key, encoded, frame.0, frame.1).with_packed(entry.is_packable()),
            ),
        };

        let new = stats_of(entry, encoded.len(), block);
        if let Some(fresh) = fresh {
            self.insert(hash, fresh);
        }
        self.reaccount(hash, &old, &new);
    }

    #[inline(never)] // Common requests skip it.
    fn remove_changed(&mut self, changed: &ChangedKey<'_>, entry: &Entry, old: &BlockStats) {
        if self.unlink(changed.hash, changed.key).is_some() {
            self.reaccount(changed.hash, old, &BlockStats::NONE);
            self.forget_flush_marker(changed.key);
            self.log_removal(changed.key, || entry.clone());
        }
    }

    #[inline(never)] // Common requests skip it.
    fn move_large(&mut self, changed: &ChangedKey<'_>, record: LoggableRecord<'_>) {
        let entry = self.take_entry(changed.hash, changed.key);
        self.log_and_store(changed.hash, changed.key, entry, changed.base, record);
    }

    #[inline(never)] // Common requests skip it.
    fn move_small(
        &mut self,
        changed: &ChangedKey<'_>,
        entry: &mut Entry,
        record: LoggableRecord<'_>,
    ) {
        self.log_and_store(changed.hash, changed.key, entry.take_fitted(), changed.base, record);
    }

    /// Logs and stores an entry that `record` has produced, in a new block. `base` is the position
    /// of the key's State frame, if it has a block.
    pub(super) fn log_and_store(
        &mut self,
        hash: u64,
        key: &[u8],
        mut entry: Entry,
        base: Option<LogPosition>,
        record: LoggableRecord<'_>,
    ) {
        let changed = ChangedKey { hash, key, journal: self.journal, base };
        let record = changed.within_quota(self.vnode, &mut entry, record);
        match (StoredForm::of(&entry, &record, self.vnode.is_only_replica), entry.as_plain()) {
            (StoredForm::Absent, _) => self.delete_without_tombstone(hash, key, || entry),
            (StoredForm::Plain, Some(plain)) => {
                let position =
                    self.journal.append(FrameKind::State, |out| encode_plain(out, key, &plain));
                self.release(hash, key);
                self.store_plain(hash, key, &plain, position);
            }
            (StoredForm::Large, _) => {
                let (base, no_deltas) = changed.log(self.vnode, &entry, None, record);
                self.store_large(hash, key, entry, base, no_deltas);
            }
            _ => {
                let mut state = Vec::new();
                let encoded = encode_state(&mut state, key, &entry);
                let (base, no_deltas) = changed.log(self.vnode, &entry, Some(&state), record);
                self.release(hash, key);
                self.store_entry(hash, key, &entry, &state[encoded..], base, no_deltas);
            }
        }
    }
}

impl ChangedKey<'_> {
    /// Changes the entry of a large block, and returns what [`Self::log`] does. `Err` has the
    /// record instead, if the entry needs another form now.
    #[inline]
    fn change_large<'r>(
        &self,
        entry: &mut Entry,
        vnode: &mut VnodeState,
        change: &mut dyn FnMut(&mut Entry) -> Option<LoggableRecord<'r>>,
    ) -> Option<Result<(LogPosition, bool), LoggableRecord<'r>>> {
        let seed = self.journal.store.seed();
        entry.set_seed(seed);
        let before = (cfg!(debug_assertions) && entry.has_cached_digest())
            .then(|| entry.merge_digest(seed, self.hash));
        let record = change(entry);
        if unlikely!(!entry.has_cached_digest()) {
            entry.cache_digest(seed, self.hash);
        }
        debug_assert!(
            record.is_some() || before.is_none_or(|it| it == entry.merge_digest(seed, self.hash)),
            "every change of an entry is logged"
        );
        let record = self.within_quota(vnode, entry, record?);
        vnode.hlc = vnode.hlc.max(entry.hlc_max());
        if StoredForm::of(entry, &record, vnode.is_only_replica) != StoredForm::Large {
            return Some(Err(record));
        }
        Some(Ok(self.log(vnode, entry, None, record)))
    }

    /// `record`, unless it has patched a value that must be compressed and logged whole.
    #[inline]
    fn within_quota<'r>(
        &self,
        vnode: &mut VnodeState,
        entry: &mut Entry,
        record: LoggableRecord<'r>,
    ) -> LoggableRecord<'r> {
        let is_patch = matches!(record, LoggableRecord::Delta(bytes) if is_dependent(bytes));
        let VnodeLog { store, vnode: id, .. } = self.journal;
        if unlikely!(is_patch) && !store.admit_patched((id, vnode), self.hash, entry) {
            return LoggableRecord::Insufficient;
        }
        record
    }

    /// Logs the change to `entry`, whose full record is `state` unless it is large. Returns the
    /// position of its State frame, and whether that is its newest frame.
    ///
    /// A Join frame makes replay slower, so it is only used if it is shorter than a State frame.
    /// A short record of a large entry is taken to be, which saves measuring the entry.
    fn log(
        &self,
        vnode: &mut VnodeState,
        entry: &Entry,
        state: Option<&[u8]>,
        record: LoggableRecord<'_>,
    ) -> (LogPosition, bool) {
        let ChangedKey { hash, key, journal, base } = *self;
        if let LoggableRecord::Delta(record) = record {
            capture_change(&mut vnode.concurrent_rewrite, hash, key, |out| {
                out.extend_from_slice(record)
            });
            if is_dependent(record) {
                vnode.record_dependent_change(hash, entry);
                if let Some(patch) = decode_document_patch(record) {
                    let VnodeLog { store, vnode: id, .. } = journal;
                    store.open_documents.on_patched(key, &patch, entry);
                    if patch.needs_state(entry) && store.has_own_space_for(id, entry.size()) {
                        return self.log_large_state(entry, LoggableRecord::Insufficient);
                    }
                }
            }
            let is_shorter = match state {
                Some(state) => record.len() < state.len(),
                None => {
                    record.len() < PATCHED_SIZE_MIN.get()
                        || record.len() < encoded_size(key.len(), entry.size())
                }
            };
            if let Some(base) = base.filter(|_| is_shorter) {
                journal.append_bytes(FrameKind::Join, record);
                return (base, false);
            }
        } else {
            vnode.cancel_capture(hash);
            // A repair may bring a document that is patched at its source.
            if state.is_none() && is_long_and_uncompressed(entry) {
                vnode.record_dependent_change(hash, entry);
            }
        }
        match (record, state) {
            (LoggableRecord::State(state), _) | (_, Some(state)) => {
                (journal.append_bytes(FrameKind::State, state), true)
            }
            (_, None) => self.log_large_state(entry, record),
        }
    }

    #[cold]
    fn log_large_state(&self, entry: &Entry, record: LoggableRecord<'_>) -> (LogPosition, bool) {
        // With a record, the entry is about as large as that, and so fits in a frame.
        if matches!(record, LoggableRecord::Insufficient) && entry.needs_parts() {
            return (self.journal.append_in_parts(self.key, entry, StateOrigin::Change), false);
        }
        (self.journal.append(FrameKind::State, |out| encode_entry(out, self.key, entry)), true)
    }
}

/// Copies the value of a block that is not large into `entry`. Returns its size if it is encoded.
#[inline]
fn load_small(block: Option<&Block>, entry: &mut Entry, seed: HashSeed) -> Option<usize> {
    let Some(block) = block else {
        entry.reset(seed);
        return None;
    };
    let Some((bytes, _)) = block.packed() else { return load_unpacked(block, entry, seed) };
    PackedEntry::new(bytes).unpack_into(entry, seed);
    Some(bytes.len())
}

#[inline(never)] // Common requests skip it.
fn load_unpacked(block: &Block, entry: &mut Entry, seed: HashSeed) -> Option<usize> {
    let len;
    (*entry, len) = match block.encoding() {
        Encoding::Plain(plain) => (Entry::from_plain(&plain), None),
        Encoding::ColdPlain(stub) => (Entry::from_plain(&stub.plain), None),
        Encoding::Entry(bytes) => (decoded(bytes), Some(bytes.len())),
        Encoding::ColdEntry(_) | Encoding::Large(_) => {
            panic!("a cold key is loaded before its entry is changed")
        }
    };
    entry.set_seed(seed);
    len
}

/// Replaces `state` by the full record of `entry`. Returns where the entry begins in it.
#[inline(never)] // Common requests skip it.
fn encode_state(state: &mut Vec<u8>, key: &[u8], entry: &Entry) -> usize {
    state.clear();
    encode_entry(state, key, entry);
    encoded_size(key.len(), 0)
}
