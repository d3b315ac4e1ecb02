//! Off-lock writes: large collections are built without the vnode lock, then validated and
//! installed under it (optimistic concurrency control).
//!
//! ```text
//!  locked     snapshot keys        reserve dots             unchanged? ─ yes ─► install, log
//!  unlocked                 run ─►              ─► encode              └ no ──► no change
//! ```
//!
//! Invariant: an installed value was built from what the keys still hold.

use std::cell::Cell;

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_causality::watermark::Watermark;
use kvorum_value::apply::ApplyError;
use kvorum_value::context_token::TokenSigner;
use kvorum_value::entry::Entry;
use kvorum_value::gc::RecordCoverage;
use kvorum_value::mutation::{Mutation, PrebuiltCollection};
use kvorum_value::record::{Record, encode_full_state};
use kvorum_value::view::{KeyReader, KeyView};

use super::Store;
use super::merge::MergeOutcome;
use super::txn::TxnGuard;
use super::vnode_read::{VnodeRead, state_digest};
use super::vnode_write::{LoggableRecord, VnodeWrite};

/// Copies of some keys, each taken at a different time. Only [`TxnGuard::is_unchanged`] confirms
/// that they are consistent.
#[derive(Debug)]
pub struct KeySnapshot {
    keys: SmallVec<SnapshotEntry, 3>,
    seed: HashSeed,
    forked_at: Hlc,
    token_signer: TokenSigner,
    allows_siblings: bool,
    now: UnixMs,
    /// Whether a key outside the snapshot was requested.
    is_incomplete: Cell<bool>,
}

#[derive(Debug)]
struct SnapshotEntry {
    vnode: VnodeId,
    key: Vec<u8>,
    state: Digest,
    entry: Option<Entry>,
}

impl KeySnapshot {
    /// Whether a command has requested a key outside the snapshot, which invalidates its result.
    pub fn is_incomplete(&self) -> bool {
        self.is_incomplete.get()
    }

    fn find(&self, key: &[u8]) -> Option<&Entry> {
        let captured = self.keys.iter().find(|captured| captured.key == key);
        self.is_incomplete.set(self.is_incomplete.get() || captured.is_none());
        captured?.entry.as_ref()
    }

    /// Builds the in-memory form of the collection that `change` creates; `None` for other changes.
    pub fn lay_out(&self, change: Mutation<'_>) -> Option<PrebuiltCollection> {
        match change {
            Mutation::Copy(copied) => Some(*copied),
            Mutation::Create(built) => Some(PrebuiltCollection::build(&built, self.seed)),
            _ => None,
        }
    }

    /// Builds the entry to store under `key`, written with `dot` and the dots after it. Appends its
    /// record to `out`.
    ///
    /// # Errors
    /// The collection is too large.
    pub fn build_entry(
        &self,
        key: &[u8],
        built: PrebuiltCollection,
        dot: Dot,
        out: &mut BytesMut,
    ) -> Result<Entry, ApplyError> {
        let known = self.find(key).map(|entry| entry.context().clone()).unwrap_or_default();
        let mut entry = Entry::from_context(known);
        entry.set_seed(self.seed);
        entry.apply_prebuilt(built, dot)?;
        entry.cache_digest(self.seed, self.seed.hash_key(key));
        encode_full_state(out, key, &entry);
        Ok(entry)
    }
}

/// The result of merging a record into a snapshot of its key.
#[derive(Debug)]
pub struct OffLockMerge {
    entry: Entry,
    coverage: RecordCoverage,
    /// The vnode's GC watermark at the time.
    watermark: Watermark,
}

impl KeySnapshot {
    /// Merges the record of a large collection into the snapshot of `key`, given the vnode's GC
    /// watermark `watermark`. `None` for other records and for those below the watermark, which are
    /// cheap to merge under the lock.
    pub fn merge(
        &self,
        key: &[u8],
        record: &Record<'_>,
        watermark: Watermark,
    ) -> Option<OffLockMerge> {
        let is_large = matches!(record, Record::FullState(whole) if whole.is_large());
        if !is_large || record.hlc_max() <= watermark.common() {
            return None;
        }
        let mut entry = self.find(key).cloned().unwrap_or_default();
        entry.set_seed(self.seed);
        let coverage =
            record.merge_with_watermarks(&mut entry, &watermark, &Watermark::NONE, self.forked_at);
        if entry.is_large() && !entry.has_cached_digest() {
            entry.cache_digest(self.seed, self.seed.hash_key(key));
        }
        Some(OffLockMerge { entry, coverage, watermark })
    }
}

impl KeyReader for KeySnapshot {
    fn view(&self, key: &[u8]) -> Option<KeyView<'_>> {
        self.find(key)?.view(self.now)
    }

    fn history(&self, key: &[u8]) -> Option<Entry> {
        self.find(key).cloned()
    }

    fn allows_siblings(&self) -> bool {
        self.allows_siblings
    }

    fn token_signer(&self) -> TokenSigner {
        self.token_signer
    }
}

impl VnodeRead<'_> {
    /// Whether `key` holds a hot collection of more than `size` bytes.
    pub fn has_collection_larger_than(&self, key: &[u8], size: usize) -> bool {
        let block = self.table.find_resident(self.seed.hash_key(key), key);
        block.and_then(|block| block.large_ref()).is_some_and(|entry| entry.size() > size)
    }

    /// Whether a key is unchanged since the snapshot, and not cold.
    fn is_unchanged(&self, SnapshotEntry { key, state, .. }: &SnapshotEntry) -> bool {
        let hash = self.seed.hash_key(key);
        match self.find(hash, key) {
            None => *state == Digest::NONE,
            Some(block) => !block.is_cold() && state_digest(self.seed, hash, block) == *state,
        }
    }
}

impl Store {
    /// Takes a snapshot of keys, each given with its vnode. `None` if any is cold.
    pub fn snapshot<'k>(
        &self,
        vnode_keys: impl Iterator<Item = (VnodeId, &'k [u8])>,
        now: UnixMs,
    ) -> Option<KeySnapshot> {
        let capture = |(vnode, key): (VnodeId, &[u8])| {
            self.read(vnode, now, |keys| {
                let (state, entry) = (keys.state_digest(key), keys.entry(key));
                let captured = SnapshotEntry { vnode, key: key.to_vec(), state, entry };
                keys.missing().is_empty().then_some(captured)
            })
        };
        Some(KeySnapshot {
            keys: vnode_keys.map(capture).collect::<Option<_>>()?,
            seed: self.seed(),
            forked_at: self.forked_at(),
            token_signer: *self.token_signer(),
            allows_siblings: self.allows_siblings(),
            now: self.clamp_now(now),
            is_incomplete: Cell::new(false),
        })
    }

    /// Returns a new dot of `actor`, and reserves `count` more after it.
    pub fn reserve_dots(&self, vnode: VnodeId, now: UnixMs, actor: Actor, count: usize) -> Dot {
        self.write(vnode, now, |keys| {
            let dot = Dot::new(keys.vnode.hlc.next(keys.now), actor);
            keys.vnode.hlc = Hlc(dot.hlc.0 + count as u64);
            dot
        })
    }
}

impl TxnGuard<'_> {
    /// Whether all keys are unchanged since the snapshot, and not cold.
    pub fn is_unchanged(&self, snapshot: &KeySnapshot) -> bool {
        let is_unchanged = |captured: &SnapshotEntry| {
            self.read_vnode(captured.vnode).is_some_and(|keys| keys.is_unchanged(captured))
        };
        snapshot.keys.iter().all(is_unchanged)
    }
}

impl VnodeWrite<'_> {
    /// Whether an off-lock merge is still valid: `key` and the GC watermark are unchanged, and no
    /// flush marker applies.
    pub fn can_install(&self, key: &[u8], snapshot: &KeySnapshot, merged: &OffLockMerge) -> bool {
        let captured = snapshot.keys.iter().find(|captured| captured.key == key);
        self.vnode.gc.watermark == merged.watermark
            && self.vnode.flush_markers.flushed_context(key).is_none()
            && captured.is_some_and(|captured| self.read().is_unchanged(captured))
    }

    /// Installs the result of [merging](KeySnapshot::merge) a record that arrived as `bytes`. It
    /// must still be [valid](Self::can_install).
    pub fn install_merged(
        &mut self,
        key: &[u8],
        merged: OffLockMerge,
        bytes: &[u8],
    ) -> MergeOutcome {
        let OffLockMerge { entry, coverage, .. } = merged;
        let (seed, hash) = (self.seed(), self.seed().hash_key(key));
        let base = self.find(hash, key).map(|block| block.position().unwrap_or_default());
        let before = self.take_entry(hash, key);
        self.vnode.hlc = self.vnode.hlc.max(entry.hlc_max());
        if entry.state_digest(seed, hash) == before.state_digest(seed, hash) {
            self.put_back(hash, key, before);
            return MergeOutcome::Done;
        }
        self.log_and_store(hash, key, entry, base, LoggableRecord::new(coverage, bytes));
        MergeOutcome::Changed
    }

    /// Installs a collection that was [built](KeySnapshot::build_entry) from keys that are
    /// [unchanged](TxnGuard::is_unchanged). Returns the previous entry, which may be slow to drop.
    pub fn install_built(&mut self, key: &[u8], built: Entry, record: &[u8]) -> Entry {
        let hash = self.seed().hash_key(key);
        let base = self.find(hash, key).map(|block| block.position().unwrap_or_default());
        let before = self.take_entry(hash, key);
        self.log_and_store(hash, key, built, base, LoggableRecord::State(record));
        before
    }
}
