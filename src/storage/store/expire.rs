//! Active expiry of keys and hash fields. A hash is deleted with its last field.
//!
//! Invariant: code that takes a key from the [expiry index](super::expiry_index) puts it back as
//! long as any part of the key has an expiry, and the key is resident.

use std::iter;

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_causality::context::CausalContext;
use kvorum_value::mutation::{ContextWrite, Edit, Mutation};
use kvorum_value::view::ValueKind;

use super::VnodeState;
use super::accounting::decoded;
use super::block::{Block, ColdEntry, Encoding};
use super::gc_watermark::{SLICE_MS, WATERMARK_TIMEOUT_MS, whole_expiry};
use super::overflow::due_keys::recall_due_keys;
use super::spill::can_expire_partly;
use super::table::PREFETCH_BATCH;
use super::vnode_read::{first_expiry_of, is_alive, last_written};
use super::vnode_write::VnodeWrite;

/// Keys checked per lock acquisition.
const CHECKS_PER_LOCK: usize = 1_024;

/// Total bytes of field names that one write removes: a few hundred fields, in less than a
/// millisecond.
const NAMES_SIZE_MAX: usize = 16 << 10;

/// The result of processing a key that is due to expire.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpireOutcome {
    /// Expired fields or expired siblings were removed; the rest of the key stays.
    Fields,
    /// The key was deleted.
    Key,
    /// Nothing was done: nothing is expired any more, or the key must be loaded first.
    Nothing,
}

impl ColdEntry {
    /// Encodes a field's expiry as seconds, rounded down, plus one. 0 means none.
    pub(super) fn seconds_of(field_expiry: Option<UnixMs>) -> u32 {
        field_expiry.map_or(0, |at| u32::try_from(at.0 / 1_000 + 1).unwrap_or(u32::MAX))
    }

    /// When the first field of a hash expires, or up to a second earlier.
    pub(super) fn field_expiry(&self) -> Option<UnixMs> {
        let expires = self.kind == ValueKind::Hash && self.raw_len > 0;
        expires.then(|| UnixMs(u64::from(self.raw_len - 1) * 1_000))
    }
}

/// Whether a block has both expired and unexpired parts.
fn is_partly_expired(block: &Block, now: UnixMs) -> bool {
    match block.encoding() {
        Encoding::Large(entry) => entry.is_partly_expired(now),
        Encoding::Entry(bytes) => decoded(bytes).is_partly_expired(now),
        Encoding::Plain(_) | Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => false,
    }
}

impl VnodeWrite<'_> {
    /// Deletes `key` if it has expired and still has a value, and appends the delete's record. A
    /// cold key whose delete needs the value is recorded as missing and stays for now.
    pub(crate) fn delete_if_expired(
        &mut self,
        key: &[u8],
        actor: Actor,
        out: &mut BytesMut,
    ) -> bool {
        let reading = self.read();
        let Some(block) = reading.find(self.seed().hash_key(key), key) else { return false };
        if !is_alive(&block.encoding()) || reading.view_of(block).is_some() {
            return false;
        }
        if self.needs_load(key, &Mutation::Delete) {
            self.missing.record(key);
            return false;
        }
        self.apply(key, &Mutation::Delete, actor, out).is_ok()
    }

    /// Takes up to `limit` expired keys from the part of the expiry index that is due by `due`.
    /// Keys that the GC watermark can drop are left to it. The caller must
    /// [expire](Self::expire_key) or [defer](Self::defer_expiry) each returned key.
    pub fn take_expired(&mut self, due: UnixMs, limit: usize) -> Vec<Vec<u8>> {
        // The next watermark comes later than that, so such keys need no further check before it,
        // unless a listener must learn of their expiry.
        let has_listener = self.vnode.observer.get().is_some_and(|all| !all.listeners.is_empty());
        self.take_expiring(due, limit, if has_listener { 0 } else { SLICE_MS.get() }, |_, _| ())
    }

    /// Like `take_expired`, and calls `on_expired` with each fully expired key and its expiry time.
    /// A key may be reported more than once.
    pub fn take_expired_observed(
        &mut self,
        due: UnixMs,
        limit: usize,
        on_expired: impl FnMut(&[u8], UnixMs),
    ) -> Vec<Vec<u8>> {
        self.take_expiring(due, limit, 0, on_expired)
    }

    /// Like `take_expired`; keys that fully expire within `lookahead_ms` milliseconds are also left
    /// to the GC watermark.
    fn take_expiring(
        &mut self,
        due: UnixMs,
        limit: usize,
        lookahead_ms: u64,
        mut on_expired: impl FnMut(&[u8], UnixMs),
    ) -> Vec<Vec<u8>> {
        if !self.vnode.expiry_index.is_due(due) {
            recall_due_keys(self, due);
        }
        let mut expired = Vec::new();
        for _ in 0..CHECKS_PER_LOCK / PREFETCH_BATCH {
            let VnodeState { expiry_index, gc, .. } = &mut *self.vnode;
            let take = || expiry_index.take(due).or_else(|| gc.take_overdue(due));
            let room = PREFETCH_BATCH.min(limit - expired.len());
            let hashes: SmallVec<u64, PREFETCH_BATCH> = iter::from_fn(take).take(room).collect();
            if hashes.is_empty() {
                break;
            }
            self.table.prefetch_blocks(&hashes);
            expired.extend(
                hashes
                    .iter()
                    .filter_map(|&hash| self.check_expiry(hash, lookahead_ms, &mut on_expired)),
            );
        }
        expired
    }

    /// Leaves a key to the GC watermark, or reindexes it for its next expiry. Returns the key if it
    /// has an expired part that the watermark will not remove.
    fn check_expiry(
        &mut self,
        hash: u64,
        lookahead_ms: u64,
        on_expired: &mut impl FnMut(&[u8], UnixMs),
    ) -> Option<Vec<u8>> {
        let (seed, now) = (self.seed(), self.now);
        let block = self.table.get_resident(hash, |block| block.has_hash(seed, hash))?;
        let at = first_expiry_of(block)?;
        // A key whose expiry precedes its last write expires with that write, whichever clock is
        // used. But no watermark comes soon for a write from the future.
        let precedes_write = at <= last_written(block).ms();
        let lookahead_ms = if precedes_write { WATERMARK_TIMEOUT_MS } else { lookahead_ms };
        let whole = whole_expiry(block).filter(|end| end.0 <= now.0 + lookahead_ms);
        if let Some(subscribers) = self.vnode.observer.active().filter(|_| at <= now) {
            subscribers.listeners.record(block.key());
        }
        if let Some(end) = whole.filter(|_| at <= now) {
            on_expired(block.key(), end);
        }
        if self.can_wait_for_watermark(whole) {
            self.leave_to_watermark(hash, whole);
            return None;
        }
        if at > now {
            self.vnode.expiry_index.add(hash, at, now);
            return None;
        }
        let key = block.key().to_vec();
        // A replica that receives the key from now on drops that part, so this one must drop it
        // too.
        let is_part = can_expire_partly(block) && Hlc::at(at) <= self.vnode.gc.watermark.common();
        if !is_part || !self.prune_entry(hash, &key) {
            return Some(key);
        }
        if let Some(at) = self.find(hash, &key).and_then(first_expiry_of) {
            self.vnode.expiry_index.add(hash, at, now);
        }
        None
    }

    /// The id of this vnode.
    pub fn vnode_id(&self) -> VnodeId {
        self.journal.vnode
    }

    /// When `key` expired, if it has fully expired and is still stored.
    pub fn expired_at(&self, key: &[u8]) -> Option<UnixMs> {
        let block = self.find(self.seed().hash_key(key), key)?;
        whole_expiry(block).filter(|end| *end <= self.now && is_alive(&block.encoding()))
    }

    /// Puts a key that was taken from the expiry index back, to be checked at `until`.
    pub fn defer_expiry(&mut self, key: &[u8], until: UnixMs) {
        self.vnode.expiry_index.add(self.seed().hash_key(key), until, self.now);
    }

    /// Whether `key` must be loaded before it can be expired. A fully expired key rarely has to be.
    pub fn needs_load_to_expire(&self, key: &[u8]) -> bool {
        let found = self.find(self.seed().hash_key(key), key).filter(|block| block.is_cold());
        found.is_some_and(|block| {
            self.read().view_of(block).is_some() || self.needs_load(key, &Mutation::Delete)
        })
    }

    /// Deletes `key` if it has expired, or else one batch of its expired fields, and appends the
    /// record. The remainder is reindexed for its next expiry, or for `retry_at` if the key must be
    /// loaded first or cannot be processed now. Also returns how many fields their own TTL removed.
    pub fn expire_key(
        &mut self,
        key: &[u8],
        retry_at: UnixMs,
        actor: Actor,
        out: &mut BytesMut,
    ) -> (ExpireOutcome, usize) {
        const NOTHING: (ExpireOutcome, usize) = (ExpireOutcome::Nothing, 0);
        let hash = self.seed().hash_key(key);
        let Some(block) = self.find(hash, key) else { return NOTHING };
        let (outcome, fields) = if self.read().view_of(block).is_some() {
            let names = match block.encoding() {
                Encoding::Large(entry) => entry.expired_fields(self.now, NAMES_SIZE_MAX),
                Encoding::Entry(bytes) => decoded(bytes).expired_fields(self.now, NAMES_SIZE_MAX),
                Encoding::Plain(_) | Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => Vec::new(),
            };
            let fields = names.len();
            let change = if fields > 0 {
                Some(Mutation::edit(ValueKind::Hash, names.into_iter().map(Edit::remove)))
            } else {
                // A delete with an empty context removes only the expired siblings.
                let seen = || ContextWrite {
                    context: CausalContext::new(),
                    put: None,
                    is_document: false,
                };
                is_partly_expired(block, self.now).then(|| Mutation::WithContext(Box::new(seen())))
            };
            match change.map(|change| self.apply(key, &change, actor, out)) {
                Some(Ok(_)) => (ExpireOutcome::Fields, fields),
                Some(Err(_)) | None => NOTHING,
            }
        } else {
            let fields = match block.encoding() {
                Encoding::Large(entry) => entry.fields_without_key_ttl(),
                Encoding::Entry(bytes) => decoded(bytes).fields_without_key_ttl(),
                Encoding::Plain(_) | Encoding::ColdPlain(_) | Encoding::ColdEntry(_) => 0,
            };
            let is_gone = self.delete_if_expired(key, actor, out);
            if is_gone { (ExpireOutcome::Key, fields) } else { NOTHING }
        };
        if let Some(at) = self.table.read().find_resident(hash, key).and_then(first_expiry_of) {
            let is_stuck = outcome == ExpireOutcome::Nothing && at <= self.now;
            let at = if is_stuck { retry_at } else { at };
            self.vnode.expiry_index.add(hash, at, self.now);
        }
        (outcome, fields)
    }
}
