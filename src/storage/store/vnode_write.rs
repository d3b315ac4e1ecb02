//! Writes to one vnode, under its lock.
//!
//! ```text
//!               in memory        in the log                        to the other replicas
//! apply  put    plain            State                             the same bytes
//!        rest   entry            State, or Join if shorter         full state or delta
//! merge         plain or entry   State, or Join of the record      nothing
//! handed off    nothing          Gone                              nothing
//!
//! only replica: a delete leaves nothing and logs a Gone; no write produces a record
//! ```
//!
//! A Join frame is only written after a State frame of its key, so a key's state can be rebuilt
//! starting from any of its State frames. Each record is encoded once: the bytes for the replicas
//! are copied to the log.

use std::cell::Cell;
use std::sync::Arc;

use bytes::BytesMut;
use smallvec::SmallVec;

use super::large_change::edit_large;
use super::overflow::OverflowSize;
use super::overflow::recall::recall;
use super::plain_tombstone::{delete_plain, put_over_tombstone};
use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use kvorum_anti_entropy::merkle::bucket_of;
use kvorum_base::branch_hint::cold_path;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::limits::WHOLE_COLLECTION_SIZE_MAX;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_causality::context::VersionVector;
use kvorum_ring::database::{Database, flush_marker_scope};
use kvorum_value::apply::{ApplyError, Delta};
use kvorum_value::compressed::{PackedBytes, pack};
use kvorum_value::context_token::TokenSigner;
use kvorum_value::document::OpenDocument;
use kvorum_value::editor::Editor;
use kvorum_value::entry::Entry;
use kvorum_value::gc::RecordCoverage;
use kvorum_value::mutation::{Amount, EditBatch, Expire, Mutation};
use kvorum_value::plain_string::{PlainString, expire_after, write_count_after_set};
use kvorum_value::record::{LARGE_RECORD_SIZE, encode_delta, encode_full_state, encode_plain};
use kvorum_value::string_patch::history::PatchHistory;
use kvorum_value::view::{ColdMisses, KeyReader, KeyView};

use super::accounting::{BlockStats, decoded};
use super::block::{Block, Encoding, Generation};
use super::change_observer::Subscribers;
use super::cold_read::block_of;
use super::dependent_write::may_be_dependent;
use super::disk_space::relogged_size;
use super::footprint::Footprint;
use super::table::TableMut;
use super::undo_log::ClearedKeys;
use super::vnode_read::{VnodeRead, state_digest};
use super::{Store, VnodeLog, VnodeState};

/// Read and write access to one vnode, under its exclusive lock.
pub struct VnodeWrite<'a> {
    pub(crate) table: TableMut<'a>,
    pub(crate) vnode: &'a mut VnodeState,
    pub(crate) store: &'a Store,
    pub(crate) journal: VnodeLog<'a>,
    /// Whether there is a memory budget: accesses are then recorded, and new blocks store their log
    /// position.
    pub(super) tracks_access: bool,
    /// The hash of the key whose access was last recorded.
    pub(super) last_accessed: Cell<u64>,
    /// Whether the last key that was read has a large entry: a hint that saves its change a lookup.
    pub(super) has_viewed_large: Cell<bool>,
    pub(super) missing: &'a ColdMisses,
    pub(super) now: UnixMs,
}

/// The role in which this node writes.
#[derive(Clone, Copy)]
enum LocalRole {
    Replica,
    /// A fallback replica, which may have dropped its own writes up to this time.
    Fallback(Option<Hlc>),
}

/// A fragment takes about this many bytes in addition to its elements.
pub(super) const FRAGMENT_OVERHEAD: usize = 64;

/// One write of this node to an entry.
struct LocalWrite<'w> {
    journal: VnodeLog<'w>,
    role: LocalRole,
    is_only_replica: bool,
    key: &'w [u8],
    change: &'w Mutation<'w>,
    dot: Dot,
    now: UnixMs,
}

impl LocalWrite<'_> {
    /// Applies it and appends its record, if a replica or the log needs one.
    #[inline]
    fn apply(
        &self,
        entry: &mut Entry,
        editor: &mut Editor,
        history: Option<&mut PatchHistory>,
        out: &mut BytesMut,
    ) -> Result<RecordCoverage, ApplyError> {
        let LocalWrite { journal: VnodeLog { store, .. }, key, change, dot, now, .. } = *self;
        let is_replica = matches!(self.role, LocalRole::Replica);
        if is_replica
            && may_be_dependent(change)
            && store.apply_dependent(key, change, (dot, now), (entry, history), out)
        {
            return Ok(RecordCoverage::Delta);
        }
        let added = if let Mutation::Edit(edits) = change { edits.size() } else { 0 };
        if !self.journal.has_space_for(relogged_size(entry, change)) {
            return Err(ApplyError::NoSpace);
        }
        if !is_replica || !Editor::accepts(entry, change, now) {
            return self.apply_general(entry, out);
        }
        // The log takes the whole state if that is not much longer.
        let is_logged_whole = self.is_only_replica
            && added <= LARGE_RECORD_SIZE
            && entry.is_within(added + FRAGMENT_OVERHEAD);
        editor.apply(entry, change, dot, (!is_logged_whole).then_some((key, out)))?;
        Ok(if is_logged_whole { RecordCoverage::Insufficient } else { RecordCoverage::Delta })
    }

    #[inline(never)] // Common requests skip it.
    fn apply_general(
        &self,
        entry: &mut Entry,
        out: &mut BytesMut,
    ) -> Result<RecordCoverage, ApplyError> {
        let LocalWrite { key, change, dot, now, .. } = *self;
        let delta = match self.role {
            LocalRole::Replica => entry.apply(change, dot, now),
            LocalRole::Fallback(forgotten) => entry.apply_as_fallback(change, dot, now, forgotten),
        };
        match &delta {
            Err(error) => Err(*error),
            Ok(_) if self.is_only_replica && !entry.is_live() => Ok(RecordCoverage::Insufficient),
            Ok(Delta::Fragment(fragment)) if entry.as_plain().is_none() => {
                encode_delta(out, key, fragment);
                Ok(RecordCoverage::Delta)
            }
            Ok(_) => {
                encode_full_state(out, key, entry);
                Ok(RecordCoverage::FullState)
            }
        }
    }
}

/// How much a record says about the entry that it produced.
#[derive(Clone, Copy)]
pub(super) enum LoggableRecord<'a> {
    /// Only the change.
    Delta(&'a [u8]),
    /// The full resulting state.
    State(&'a [u8]),
    /// Not enough to reproduce the entry.
    Insufficient,
}

impl LoggableRecord<'_> {
    /// Classifies the record with these bytes.
    pub(super) fn new(coverage: RecordCoverage, bytes: &[u8]) -> LoggableRecord<'_> {
        match coverage {
            RecordCoverage::FullState => LoggableRecord::State(bytes),
            RecordCoverage::Delta => LoggableRecord::Delta(bytes),
            RecordCoverage::Insufficient => LoggableRecord::Insufficient,
        }
    }
}

impl KeyReader for VnodeWrite<'_> {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        let hash = self.seed().hash_key(key);
        let block = self.find(hash, key)?;
        if self.tracks_access {
            self.visit(block, hash);
        }
        self.has_viewed_large.set(block.is_large());
        self.read().checked_view_of(block)
    }

    fn memory(&self, key: &[u8]) -> Option<usize> {
        self.read().memory(key)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.read().history(key)
    }

    fn open_document(&self, key: &[u8], dot: Dot, stored: PackedBytes<'_>) -> Arc<OpenDocument> {
        self.store.open_value((key, self.now), (dot, stored), OpenDocument::new)
    }

    fn open_string(&self, key: &[u8], stored: PackedBytes<'_>) -> Option<Arc<OpenDocument>> {
        self.read().open_string(key, stored)
    }

    fn version_vector(&self, key: &[u8]) -> VersionVector {
        self.read().version_vector(key)
    }

    fn may_be_evicted(&self, key: &[u8]) -> bool {
        self.store.may_be_evicted(key)
    }

    fn actor(&self) -> Actor {
        self.store.actor()
    }

    fn node_of(&self, actor: Actor) -> NodeId {
        self.store.node_of(actor)
    }

    fn is_only_replica(&self) -> bool {
        self.vnode.is_only_replica
    }

    fn is_single_node(&self) -> bool {
        self.vnode.is_only_replica && self.store.is_single_node()
    }

    fn has_all_members(&self) -> bool {
        self.store.has_all_members()
    }

    fn value_size_max(&self) -> usize {
        self.store.value_size_max()
    }

    fn allows_siblings(&self) -> bool {
        self.store.allows_siblings()
    }

    fn token_signer(&self) -> TokenSigner {
        *self.store.token_signer()
    }
}

impl VnodeWrite<'_> {
    /// Read access to this vnode.
    pub fn read(&self) -> VnodeRead<'_> {
        VnodeRead {
            table: self.table.read(),
            seed: self.seed(),
            store: self.store,
            now: self.now,
            tracks_access: self.tracks_access,
            accesses: &self.store.sweep.accesses,
            missing: self.missing,
        }
    }

    /// Takes the list of keys whose values were requested but are not in memory.
    pub fn missing(&self) -> SmallVec<Vec<u8>, 1> {
        self.missing.take()
    }

    /// Whether there are such keys.
    #[inline]
    pub fn has_missing(&self) -> bool {
        !self.missing.is_empty()
    }

    /// The seed of the store's hashes.
    pub fn seed(&self) -> HashSeed {
        self.store.seed()
    }

    /// The generation to [tag](Block::set_generation) a block with whose State frame is appended
    /// now.
    pub(crate) fn generation(&self) -> Option<Generation> {
        (!self.tracks_access).then_some(self.vnode.generation)
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64, key: &[u8]) -> Option<&Block> {
        self.table.read().find(hash, key)
    }

    /// Whether `change` needs the value of a cold `key`, which must then be loaded before the
    /// change is applied. Overwriting or deleting a plain string does not.
    #[inline]
    pub fn needs_load(&self, key: &[u8], change: &Mutation<'_>) -> bool {
        unlikely!(self.vnode.has_cold()) && self.needs_cold_value(key, change)
    }

    fn needs_cold_value(&self, key: &[u8], change: &Mutation<'_>) -> bool {
        let Some(block) = self.find(self.seed().hash_key(key), key) else { return false };
        match block.encoding() {
            Encoding::Plain(_) | Encoding::Entry(_) | Encoding::Large(_) => false,
            Encoding::ColdPlain(stub) => needs_value(&stub.plain, change, self.now),
            Encoding::ColdEntry(_) => {
                !(self.vnode.is_only_replica && matches!(change, Mutation::Delete))
            }
        }
    }

    /// Applies `change` to `key` as a write of `actor`, appends its record to `out`, and returns
    /// its first dot. The writes of an only replica have no recipient and append nothing. On an
    /// error nothing was changed.
    ///
    /// # Panics
    /// If the change [needs a cold value](Self::needs_load).
    pub fn apply(
        &mut self,
        key: &[u8],
        change: &Mutation<'_>,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Result<Dot, ApplyError> {
        let dot = self.apply_as(LocalRole::Replica, key, change, actor, out)?;
        if matches!(change, Mutation::Expire(None)) {
            // With an element at the next timestamp, a PERSIST would pass for the start of a new
            // collection, which supersedes no elapsed TTL (`kvorum_value::expiry`).
            self.vnode.hlc = self.vnode.hlc.next(self.now);
        }
        Ok(dot)
    }

    /// Like [`VnodeWrite::apply`], on a fallback replica that stores the key for its owners
    /// ([`Entry::apply_as_fallback`]).
    ///
    /// # Panics
    /// As [`VnodeWrite::apply`].
    pub fn apply_blind(
        &mut self,
        key: &[u8],
        change: &Mutation<'_>,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Result<Dot, ApplyError> {
        self.apply_as(LocalRole::Fallback(self.vnode.forgotten_up_to), key, change, actor, out)
    }

    fn apply_as(
        &mut self,
        role: LocalRole,
        key: &[u8],
        change: &Mutation<'_>,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Result<Dot, ApplyError> {
        let after = match change {
            // The client may have seen writes that this node has not received.
            Mutation::WithContext(seen) => {
                cold_path();
                self.vnode.hlc.max(seen.context.hlc_max())
            }
            _ => self.vnode.hlc,
        };
        let dot = Dot::new(after.next(self.now), actor);
        let (hash, now) = (self.seed().hash_key(key), self.now);
        self.record_access(hash);
        if matches!((role, change), (LocalRole::Replica, Mutation::Edit(_) | Mutation::Expire(_))) {
            let may_be_packed = !self.has_viewed_large.get() && !change.writes_stream();
            if may_be_packed && self.apply_packed((hash, key), change, dot, out) {
                return Ok(dot);
            }
            if let Some(applied) = edit_large(self, (hash, key), change, dot, out) {
                return applied.map(|()| dot);
            }
        }
        let applied = match change {
            Mutation::Increment(Amount::Int(by)) => {
                self.increment_plain(hash, key, *by, dot, out).is_some()
            }
            Mutation::Put { value, expire } => self.put(hash, key, value, *expire, dot, out),
            Mutation::Expire(at) => self.expire_plain(hash, key, *at, dot, out),
            Mutation::Delete if self.vnode.is_only_replica => {
                self.delete_without_tombstone(hash, key, || tombstone(dot, now));
                true
            }
            Mutation::Edit(edits) if self.outgrows_hint(role, hash, key, edits) => {
                return Err(ApplyError::RecordTooLarge);
            }
            _ => false,
        };
        let is_replica = matches!(role, LocalRole::Replica);
        match applied {
            true => self.vnode.hlc = dot.hlc,
            false if is_replica && self.apply_to_whole_value((hash, key), change, dot, out) => {}
            false => self.apply_to_entry(role, hash, key, change, dot, out)?,
        }
        Ok(dot)
    }

    /// Applies a replica's SET, DEL or increment without building an entry. Returns `false` if
    /// nothing was done.
    #[inline(never)] // Keeps its hot caller short.
    fn apply_to_whole_value(
        &mut self,
        key: (u64, &[u8]),
        change: &Mutation<'_>,
        dot: Dot,
        out: &mut BytesMut,
    ) -> bool {
        match change {
            Mutation::Put { value, expire } => {
                put_over_tombstone(self, key, (value, *expire), dot, out)
            }
            Mutation::Delete => {
                self.apply_packed(key, change, dot, out) || delete_plain(self, key, dot, out)
            }
            Mutation::Increment(_) => self.apply_packed(key, change, dot, out),
            _ => false,
        }
    }

    #[inline(never)] // Common requests skip it.
    fn visit(&self, block: &Block, hash: u64) {
        block.visit();
        if self.record_access(hash) {
            self.store.unreported_reads.record(self.journal.vnode, hash);
        }
    }

    /// Records an access. Reading a key and then changing it counts once. Returns whether the
    /// access table has changed.
    #[inline]
    pub(super) fn record_access(&self, hash: u64) -> bool {
        self.tracks_access
            && self.last_accessed.replace(hash) != hash
            && self.store.sweep.accesses.record(hash, self.now)
    }

    /// Whether edits on a fallback replica would make a collection too large to hand off.
    #[inline]
    fn outgrows_hint(&self, role: LocalRole, hash: u64, key: &[u8], edits: &EditBatch<'_>) -> bool {
        let is_too_large = |entry: &Entry| entry.size() + edits.size() > WHOLE_COLLECTION_SIZE_MAX;
        matches!(role, LocalRole::Fallback(_))
            && self.find(hash, key).and_then(Block::large_ref).is_some_and(is_too_large)
    }

    /// The common write: a string whose causal history is its own dot. Returns `false` if the
    /// history needs an entry.
    #[inline]
    pub(super) fn put(
        &mut self,
        hash: u64,
        key: &[u8],
        value: &[u8],
        expire: Expire,
        dot: Dot,
        out: &mut BytesMut,
    ) -> bool {
        self.put_packed(hash, key, pack(value, &mut Vec::new()), expire, dot, out)
    }

    /// The same for a value in its stored form.
    pub(super) fn put_packed(
        &mut self,
        hash: u64,
        key: &[u8],
        value: PackedBytes<'_>,
        expire: Expire,
        dot: Dot,
        out: &mut BytesMut,
    ) -> bool {
        let (is_only_replica, seed, now, journal) =
            (self.vnode.is_only_replica, self.seed(), self.now, self.journal);
        let generation = self.generation();
        let found = self.table.find_mut(hash, key, self.vnode, self.store);
        let Some(block) = found else {
            let expire_at = expire_after(None, expire, now);
            let plain = PlainString { dot, n: 1, expire_at, value };
            let position = log_plain(journal, is_only_replica, key, &plain, out);
            self.insert_plain(hash, key, &plain, position);
            return true;
        };
        let (existing, len) = match block.encoding() {
            Encoding::Plain(plain) => (plain, plain.value.bytes.len()),
            Encoding::ColdPlain(stub) => (stub.plain, stub.len),
            Encoding::Entry(_) | Encoding::Large(_) | Encoding::ColdEntry(_) => return false,
        };
        let n = match write_count_after_set(Some(&existing), dot) {
            Some(n) => n,
            None if is_only_replica => existing.n.saturating_add(1),
            None => return false,
        };
        let expire_at = expire_after(Some(&existing), expire, now);
        let plain = PlainString { dot, n, expire_at, value };
        if (!self.tracks_access || block.is_located()) && block.fits(&plain) {
            let position = log_plain(journal, is_only_replica, key, &plain, out);
            self.vnode.reaccount_value(self.store, (hash, key), &existing, &plain, now);
            block.overwrite(&plain, position);
            block.set_generation(generation);
            if self.tracks_access {
                block.visit();
            }
            return true;
        }
        let old = BlockStats::of_plain(seed, hash, key, &existing, len, block);
        let position = log_plain(journal, is_only_replica, key, &plain, out);
        let new = replace(block, seed, hash, key, &plain, position, generation);
        self.reaccount(hash, &old, &new);
        true
    }

    #[inline(never)] // Keeps its hot caller short.
    fn apply_to_entry(
        &mut self,
        role: LocalRole,
        hash: u64,
        key: &[u8],
        change: &Mutation<'_>,
        dot: Dot,
        out: &mut BytesMut,
    ) -> Result<(), ApplyError> {
        assert!(
            !self.needs_load(key, change),
            "a cold key is loaded before a change that needs it"
        );
        let (journal, now, is_only_replica) = (self.journal, self.now, self.vnode.is_only_replica);
        let (start, mut applied) = (out.len(), Ok(()));
        let write = LocalWrite { journal, role, is_only_replica, key, change, dot, now };
        let mut apply = |keys: &mut Self, history: Option<&mut PatchHistory>| {
            keys.change_entry(hash, key, |entry, editor| {
                let coverage = write.apply(entry, editor, history, out);
                let coverage = coverage.map_err(|error| applied = Err(error)).ok()?;
                Some(LoggableRecord::new(coverage, &out[start..]))
            });
        };
        match change {
            Mutation::Patch(_) => self.with_patch_history((hash, key), &mut apply),
            _ => apply(self, None),
        }
        if is_only_replica {
            out.truncate(start);
        }
        applied
    }

    /// Takes a key's entry in order to change and store it again: a new entry if the key is
    /// missing. The key must not be a cold entry; a cold plain string is returned without its
    /// value. A large block's entry is moved out of it and out of the counters, so the block is
    /// empty until the entry is [put back](Self::put_back) or stored again, or the block is
    /// [released](Self::release).
    pub(crate) fn take_entry(&mut self, hash: u64, key: &[u8]) -> Entry {
        let seed = self.seed();
        let found = self.table.find_mut(hash, key, self.vnode, self.store);
        let Some(block) = found else { return Entry::new() };
        match block.encoding() {
            Encoding::Plain(plain) => return Entry::from_plain(&plain),
            Encoding::ColdPlain(stub) => return Entry::from_plain(&stub.plain),
            Encoding::Entry(bytes) => return decoded(bytes),
            Encoding::ColdEntry(_) => panic!("a cold key is loaded before its entry is changed"),
            Encoding::Large(_) => {}
        }
        let old = BlockStats::of(seed, hash, block);
        let entry = std::mem::take(block.large_mut().expect("a large block"));
        let new = BlockStats::of(seed, hash, block);
        self.reaccount(hash, &old, &new);
        entry
    }

    /// Puts a taken entry back unchanged. Only large blocks need this.
    pub(super) fn put_back(&mut self, hash: u64, key: &[u8], entry: Entry) {
        let found =
            self.find(hash, key).filter(|block| matches!(block.encoding(), Encoding::Large(_)));
        if let Some(block) = found {
            let (base, no_deltas) = (block.position().unwrap_or_default(), block.has_no_deltas());
            self.store_large(hash, key, entry, base, no_deltas);
        }
    }

    /// Removes an emptied large block that is about to be replaced.
    pub(crate) fn release(&mut self, hash: u64, key: &[u8]) {
        let is_large = |block: &&Block| matches!(block.encoding(), Encoding::Large(_));
        if self.find(hash, key).filter(is_large).is_some() {
            self.remove(hash, key);
        }
    }

    /// Stores a large entry, in place if the key has a large block. For `base` and `no_deltas`, see
    /// [`Block::entry`].
    pub(crate) fn store_large(
        &mut self,
        hash: u64,
        key: &[u8],
        mut entry: Entry,
        base: LogPosition,
        no_deltas: bool,
    ) {
        let seed = self.seed();
        let found = self.table.find_mut(hash, key, self.vnode, self.store);
        if let Some(block) = found
            && matches!(block.encoding(), Encoding::Large(_))
        {
            let old = BlockStats::of(seed, hash, block);
            if !entry.has_cached_digest() {
                entry.cache_digest(seed, hash);
            }
            *block.large_mut().expect("a large block") = entry;
            block.record_frame((base, no_deltas));
            let new = BlockStats::of(seed, hash, block);
            return self.reaccount(hash, &old, &new);
        }
        let fresh = block_of(seed, hash, key, entry, base, no_deltas);
        let new = BlockStats::of(seed, hash, &fresh);
        self.store(hash, key, fresh, &new);
    }

    /// Stores a plain string whose State frame is at `position`.
    pub(crate) fn store_plain(
        &mut self,
        hash: u64,
        key: &[u8],
        plain: &PlainString<'_>,
        position: LogPosition,
    ) {
        let (seed, generation) = (self.seed(), self.generation());
        match self.table.find_mut(hash, key, self.vnode, self.store) {
            Some(block) => {
                if !self.tracks_access
                    && block.fits(plain)
                    && let Encoding::Plain(existing) = block.encoding()
                {
                    self.vnode.reaccount_value(self.store, (hash, key), &existing, plain, self.now);
                    block.overwrite(plain, position);
                    block.set_generation(generation);
                    return;
                }
                let old = BlockStats::of(seed, hash, block);
                let new = replace(block, seed, hash, key, plain, position, generation);
                self.reaccount(hash, &old, &new);
            }
            None => self.insert_plain(hash, key, plain, position),
        }
    }

    fn insert_plain(
        &mut self,
        hash: u64,
        key: &[u8],
        plain: &PlainString<'_>,
        position: LogPosition,
    ) {
        let mut block = Block::plain(hash, key, plain, self.tracks_access.then_some(position));
        block.set_generation(self.generation());
        let len = plain.value.bytes.len();
        let new = BlockStats::of_plain(self.seed(), hash, key, plain, len, &block);
        self.insert(hash, block);
        self.reaccount(hash, &BlockStats::NONE, &new);
    }

    /// Stores an encoded entry. For `base` and `no_deltas`, see [`Block::entry`].
    pub(crate) fn store_entry(
        &mut self,
        hash: u64,
        key: &[u8],
        entry: &Entry,
        encoded: &[u8],
        base: LogPosition,
        no_deltas: bool,
    ) {
        let fresh =
            Block::entry(hash, key, encoded, base, no_deltas).with_packed(entry.is_packable());
        let digest = match self.store.is_single_node() {
            true => self.vnode.defer_digest(hash, entry.hlc_max()),
            false => entry.digest(self.seed(), hash),
        };
        let new = BlockStats::with_digest(digest, key, entry, (encoded.len(), fresh.footprint()));
        self.store(hash, key, fresh, &new);
    }

    /// Inserts or replaces the key's block. `new` has the statistics of `fresh`.
    pub(crate) fn store(&mut self, hash: u64, key: &[u8], fresh: Block, new: &BlockStats) {
        let old = match self.table.find_mut(hash, key, self.vnode, self.store) {
            Some(block) => {
                let old = BlockStats::of_replaced(self.store, self.vnode, hash, block);
                let was_hot = self.tracks_access && !block.is_cold();
                *block = fresh;
                if was_hot {
                    block.visit();
                }
                old
            }
            None => {
                self.insert(hash, fresh);
                BlockStats::NONE
            }
        };
        self.reaccount(hash, &old, new);
    }

    /// Drops a key that was stored for other replicas, which all have it now, if its state still
    /// has this digest. `actor` is this node's actor.
    pub fn drop_handed_off(&mut self, key: &[u8], state: Digest, actor: Actor) -> bool {
        let seed = self.seed();
        let hash = seed.hash_key(key);
        let Some(block) = self.find(hash, key) else { return false };
        if state_digest(seed, hash, block) != state {
            return false;
        }
        let wrote = match block.encoding() {
            Encoding::Plain(plain) => plain.dot.actor == actor,
            Encoding::ColdPlain(stub) => stub.plain.dot.actor == actor,
            Encoding::Entry(bytes) => has_write_by(&decoded(bytes), actor),
            Encoding::Large(entry) => has_write_by(entry, actor),
            // Its history is on disk, so assume that it did.
            Encoding::ColdEntry(_) => true,
        };
        if wrote {
            self.vnode.forgotten_up_to = Some(self.vnode.hlc);
        }
        self.remove(hash, key);
        if key.is_empty() {
            // As in `delete_without_tombstone`. Replay creates no block for an empty state either.
            self.journal.append(FrameKind::State, |out| encode_full_state(out, key, &Entry::new()));
        } else {
            self.journal.append_bytes(FrameKind::Gone, key);
        }
        true
    }

    /// Records that this node may have written keys here in an earlier process, and dropped them
    /// since.
    pub(super) fn suspect_forgotten(&mut self) {
        self.vnode.forgotten_up_to = Some(self.vnode.hlc);
    }

    /// Removes a key instead of storing its `tombstone`. Only for an only replica.
    #[inline(never)] // Keeps its hot caller short.
    pub(super) fn delete_without_tombstone(
        &mut self,
        hash: u64,
        key: &[u8],
        tombstone: impl FnOnce() -> Entry,
    ) {
        if self.remove(hash, key) {
            self.log_removal(key, tombstone);
        }
    }

    pub(super) fn log_removal(&self, key: &[u8], tombstone: impl FnOnce() -> Entry) {
        if key.is_empty() {
            // A Gone frame without a key clears all keys. So the deletion of the empty key is
            // logged as a State frame with its tombstone, which is not kept in memory either.
            self.journal.append(FrameKind::State, |out| encode_full_state(out, key, &tombstone()));
        } else {
            self.journal.append_bytes(FrameKind::Gone, key);
        }
    }

    /// Removes a key from memory, and returns whether it existed.
    pub(crate) fn remove(&mut self, hash: u64, key: &[u8]) -> bool {
        self.forget_flush_marker(key);
        self.take_block(hash, key).is_some()
    }

    pub(super) fn forget_flush_marker(&mut self, key: &[u8]) {
        if let Some(scope) = flush_marker_scope(key) {
            self.vnode.flush_markers.remove(scope);
        }
    }

    /// Takes a key's block out of the table. The caller accounts for it.
    pub(super) fn unlink(&mut self, hash: u64, key: &[u8]) -> Option<Block> {
        if self.vnode.has_keys_on_disk() {
            recall(&mut self.table, (self.vnode, self.store), hash, key);
        }
        let block = self.table.remove(hash, key)?;
        if let Some(subscribers) = self.vnode.observer.active() {
            subscribers.on_removed(hash, &block);
        }
        self.vnode.key_count -= 1;
        self.vnode.cancel_capture(hash);
        Some(block)
    }

    /// Removes a key from memory, and returns its block.
    pub(super) fn take_block(&mut self, hash: u64, key: &[u8]) -> Option<Block> {
        let block = self.unlink(hash, key)?;
        let old = BlockStats::of_replaced(self.store, self.vnode, hash, &block);
        self.reaccount(hash, &old, &BlockStats::NONE);
        Some(block)
    }

    #[inline(never)] // One copy for several hot callers.
    pub(super) fn reaccount(&mut self, hash: u64, old: &BlockStats, new: &BlockStats) {
        // A single node needs no Merkle tree, whose bucket would be a cache miss.
        if self.store.is_single_node() {
            self.vnode.stale.insert(bucket_of(hash));
        }
        self.vnode.reaccount(hash, old, new, self.now);
        if old.size != new.size {
            self.resize_blocks(old.size, new.size);
        }
        if unlikely!(old.is_tombstone() != new.is_tombstone()) {
            self.store.eviction.count_tombstone(new.is_tombstone());
        }
    }

    /// Records that a block's footprint has changed from `old` to `new`.
    pub(super) fn resize_blocks(&mut self, old: Footprint, new: Footprint) {
        self.vnode.resize_blocks(self.store, old, new);
    }

    /// Whether all keys with a value are in `database`.
    pub fn has_only_database(&self, database: Database) -> bool {
        self.vnode.live_in(database) == self.vnode.live
    }

    /// Number of keys with a value in `database`.
    pub fn live_in(&self, database: Database) -> usize {
        self.vnode.live_in(database)
    }

    /// Whether any key has an entry but no value.
    pub fn has_tombstones(&self) -> bool {
        self.vnode.key_count > self.vnode.live
    }

    /// Removes all keys at once. Only for an only replica, where no other copy needs tombstones.
    pub fn clear_as_only_replica(&mut self) {
        assert!(self.vnode.is_only_replica, "another replica would bring the keys back");
        self.drop_all();
    }

    /// A time that the next dot does not exceed, if that dot is later than this write's own time.
    #[inline]
    pub fn future_dots_at(&self) -> Option<UnixMs> {
        let latest = self.vnode.hlc.ms();
        self.store.future_dots_at().or((latest > self.now).then_some(latest))
    }

    /// Removes all keys of a vnode that this node no longer replicates.
    pub fn drop_all(&mut self) {
        let position = self.journal.append_bytes(FrameKind::Gone, b"");
        self.vnode.hlc = self.vnode.hlc.next(self.now);
        self.clear(position);
    }

    /// Removes all keys from memory, for the frame at `position`. This takes constant time, unless a
    /// backup has yet to read them.
    pub(crate) fn clear(&mut self, position: LogPosition) {
        let (store, seed) = (self.store, self.seed());
        if let Some(Subscribers { scans, trackers, listeners, checkpoint, .. }) =
            self.vnode.observer.active()
        {
            trackers.record_clear();
            listeners.record_clear();
            checkpoint.iter_mut().for_each(|changed| changed.record_clear());
            if !scans.is_empty() {
                self.table
                    .visit_blocks(|_| true, |it| scans.on_removed(seed.hash_key(it.key()), it));
            }
        }
        let (overflow, state) = (self.table.overflow_mut().take(), self.vnode.clear(position));
        store.resize_blocks(state.blocks, Footprint::default());
        store.overflow.replace(state.overflow, OverflowSize::default());
        let keys = ClearedKeys { shards: self.table.take(), overflow, state };
        self.account_table();
        let unneeded = match self.vnode.observer.active().and_then(|all| all.undo.as_mut()) {
            Some(undo) => undo.record_cleared(keys),
            None => Some(keys),
        };
        unneeded.into_iter().for_each(|keys| store.free_lazily(keys.shards));
    }
}

/// Logs a plain string and appends its record for the other replicas, if there are any.
pub(super) fn log_plain(
    journal: VnodeLog<'_>,
    is_only_replica: bool,
    key: &[u8],
    plain: &PlainString<'_>,
    out: &mut BytesMut,
) -> LogPosition {
    if is_only_replica {
        return journal.append(FrameKind::State, |lane| encode_plain(lane, key, plain));
    }
    let start = out.len();
    encode_plain(out, key, plain);
    journal.append_bytes(FrameKind::State, &out[start..])
}

/// Replaces a block with another plain string of the same key, in place if it fits, and returns its
/// statistics.
fn replace(
    block: &mut Block,
    seed: HashSeed,
    hash: u64,
    key: &[u8],
    plain: &PlainString<'_>,
    position: LogPosition,
    generation: Option<Generation>,
) -> BlockStats {
    let tracks_access = generation.is_none();
    let was_hot = tracks_access && !block.is_cold();
    if (tracks_access && !block.is_located()) || !block.overwrite(plain, position) {
        *block = Block::plain(hash, key, plain, tracks_access.then_some(position));
    }
    block.set_generation(generation);
    if was_hot {
        block.visit();
    }
    BlockStats::of_plain(seed, hash, key, plain, plain.value.bytes.len(), block)
}

/// Whether an entry's causal context has a write by `actor`.
fn has_write_by(entry: &Entry, actor: Actor) -> bool {
    let mut marks = entry.context().vector().iter().chain(entry.context().cloud());
    marks.any(|mark| mark.dot.actor == actor)
}

/// The tombstone that deleting a missing key leaves.
fn tombstone(dot: Dot, now: UnixMs) -> Entry {
    let mut entry = Entry::new();
    // Deleting a missing key cannot exceed the sibling limit.
    let deleted = entry.apply(&Mutation::Delete, dot, now);
    debug_assert_eq!(deleted, Ok(Delta::FullState));
    entry
}

/// Whether `change` reads a plain string's value. Overwriting and deleting do not, and an expired
/// value is ignored. A value that the client has not seen must be kept as a sibling.
fn needs_value(plain: &PlainString<'_>, change: &Mutation<'_>, now: UnixMs) -> bool {
    match change {
        Mutation::Put { .. } | Mutation::Delete => false,
        Mutation::Patch(_) | Mutation::Increment(_) | Mutation::Expire(_) => plain.is_visible(now),
        Mutation::WithContext(seen) => !seen.context.contains(plain.dot),
        // A command that edits a collection found none here, so the string is discarded.
        Mutation::Edit(_) | Mutation::Splice(_) | Mutation::Create(_) | Mutation::Copy(_) => false,
    }
}

/// Growing and shrinking a vnode's table, and accounting for its memory.
impl VnodeWrite<'_> {
    /// Inserts a block whose key is not in the table.
    pub(super) fn insert(&mut self, hash: u64, block: Block) {
        self.vnode.key_count += 1;
        if let Some(subscribers) = self.vnode.observer.active() {
            subscribers.on_inserted(hash, block.key());
        }
        if self.table.insert(self.store.seed(), hash, block) {
            self.account_table();
        }
    }

    /// Sizes the table for `keys` keys up front, since each growth step rehashes every key.
    pub(super) fn reserve(&mut self, keys: usize) {
        let seed = self.seed();
        self.table.reserve(seed, keys);
        self.account_table();
    }

    /// Shrinks a nearly empty table, since every scan of its keys visits all buckets.
    /// Returns whether another call may shrink more.
    pub(super) fn shrink_if_sparse(&mut self) -> bool {
        let has_shrunk = self.table.shrink_if_sparse(self.store.seed());
        if has_shrunk {
            self.account_table();
        }
        has_shrunk
    }

    /// Shrinks the table to fit its keys.
    pub(super) fn fit_table(&mut self) {
        self.table.fit(self.store.seed());
        self.account_table();
    }

    /// Updates the table's memory accounting after a possible rehash.
    pub(super) fn account_table(&mut self) {
        self.vnode.resize_table(self.store, self.table.size());
    }
}
