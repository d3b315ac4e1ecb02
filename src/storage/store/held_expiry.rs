//! Expired keys that no node may delete yet, because an unreachable member may have extended their
//! TTL ([`kvorum_anti_entropy::expiry_proof`]). They are invisible, and cost no work but a slow
//! review.
//!
//! Invariant: a held key is not in the [expiry index](super::expiry_index). A write indexes it
//! again, and the review then forgets that it was held.

use std::collections::BTreeMap;

use kvorum_base::id::VnodeId;
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_value::entry::Entry;

use super::Store;
use super::accounting::{BlockStats, decoded};
use super::block::{Block, Encoding};
use super::vnode_read::{VnodeRead, first_expiry_of, is_alive, last_written};
use super::vnode_write::VnodeWrite;

/// The memory that a held key takes besides its frame: its bucket, and its place here.
const OVERHEAD_BYTES: usize = 64;

/// One review checks this part of the held keys, within these bounds.
const REVIEW_DIVISOR: usize = 50;
const REVIEW_KEYS_MIN: usize = 64;
const REVIEW_KEYS_MAX: usize = 4_096;

/// What has expired of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExpiryCause {
    /// Its TTL, which leaves it invisible.
    Key,
    /// The TTL of some of its concurrent writes.
    Part,
    /// Hash fields.
    Fields,
}

/// The timestamp of a key's last write, and its hash.
type HeldId = (Hlc, u64);

#[derive(Clone, Copy, Debug)]
struct HeldKey {
    deadline: UnixMs,
    size: usize,
}

/// The held keys of a vnode, oldest write first.
#[derive(Debug, Default)]
pub(super) struct HeldKeys {
    keys: BTreeMap<HeldId, HeldKey>,
    size: usize,
    /// Where the next review begins.
    cursor: HeldId,
}

impl HeldKeys {
    fn remove(&mut self, id: HeldId) {
        self.size -= self.keys.remove(&id).map_or(0, |key| key.size);
    }

    pub(super) fn len(&self) -> usize {
        self.keys.len()
    }

    pub(super) fn hashes(&self) -> impl Iterator<Item = u64> {
        self.keys.keys().map(|&(_, hash)| hash)
    }

    /// The deadline of the key that was written first.
    pub(super) fn waits_since(&self) -> Option<UnixMs> {
        self.keys.values().next().map(|key| key.deadline)
    }

    /// Takes the hashes of the keys that expired after `since`.
    pub(super) fn take_after(&mut self, since: UnixMs) -> Vec<u64> {
        let later = self.keys.iter().filter(|(_, key)| key.deadline > since);
        let ids: Vec<HeldId> = later.map(|(id, _)| *id).collect();
        ids.iter().for_each(|&id| self.remove(id));
        ids.into_iter().map(|(_, hash)| hash).collect()
    }
}

/// The latest TTL of a key that has elapsed by `now`.
fn elapsed_ttl(block: &Block, now: UnixMs) -> Option<UnixMs> {
    let of_entry = |entry: &Entry| {
        entry.meta().iter().filter_map(|meta| meta.expire_at).filter(|at| *at <= now).max()
    };
    let at = match block.encoding() {
        Encoding::Plain(plain) => plain.expire_at,
        Encoding::ColdPlain(stub) => stub.plain.expire_at,
        Encoding::Entry(bytes) => of_entry(&decoded(bytes)),
        Encoding::Large(entry) => of_entry(entry),
        Encoding::ColdEntry(stub) => stub.expire_at,
    };
    at.filter(|at| *at <= now)
}

/// The latest TTL of `key` that has elapsed. A write would remove what it covers.
pub fn elapsed_ttl_of(keys: &VnodeRead<'_>, key: &[u8]) -> Option<UnixMs> {
    elapsed_ttl(keys.find(keys.seed.hash_key(key), key)?, keys.now)
}

/// The approximate bytes of the held keys of `vnode`.
pub fn held_size(store: &Store, vnode: VnodeId) -> usize {
    store.state(vnode).gc.held.size
}

/// The held keys of a locked vnode.
pub struct HeldExpiries<'a, 'b>(pub &'a mut VnodeWrite<'b>);

impl HeldExpiries<'_, '_> {
    /// What has expired of `key`, and when; `None` if it has no expiry.
    pub fn cause_of(&self, key: &[u8]) -> Option<(ExpiryCause, UnixMs)> {
        let keys = self.0.read();
        let block = keys.find(keys.seed.hash_key(key), key)?;
        let first = first_expiry_of(block)?;
        Some(match elapsed_ttl(block, keys.now) {
            Some(at) if keys.view_of(block).is_none() => (ExpiryCause::Key, at),
            Some(at) => (ExpiryCause::Part, at),
            None => (ExpiryCause::Fields, first),
        })
    }

    /// Holds a key that was taken from the expiry index.
    pub fn hold(&mut self, key: &[u8], deadline: UnixMs) {
        let keys = self.0.read();
        let hash = keys.seed.hash_key(key);
        let Some(block) = keys.find(hash, key) else { return };
        let id = (last_written(block), hash);
        let size = BlockStats::of(keys.seed, hash, block).stored + OVERHEAD_BYTES;
        let held = &mut self.0.vnode.gc.held;
        held.remove(id);
        held.keys.insert(id, HeldKey { deadline, size });
        held.size += size;
    }

    /// The key's block, unless it has been written or removed since it was held.
    fn unchanged(&self, (written, hash): HeldId) -> Option<&Block> {
        let seed = self.0.seed();
        let block = self.0.table.get_resident(hash, |block| block.has_hash(seed, hash))?;
        (last_written(block) == written && is_alive(&block.encoding())).then_some(block)
    }

    /// Makes some keys due again that expired by `proven_until`, and forgets some that have changed.
    pub fn review(&mut self, proven_until: UnixMs) {
        let held = &self.0.vnode.gc.held;
        let is_proven = |key: &HeldKey| key.deadline <= proven_until;
        let oldest = held.keys.iter().take(REVIEW_KEYS_MAX).take_while(|(_, key)| is_proven(key));
        let mut ended: Vec<HeldId> = oldest.map(|(id, _)| *id).collect();
        let count = (held.len() / REVIEW_DIVISOR).clamp(REVIEW_KEYS_MIN, REVIEW_KEYS_MAX);
        let mut next = held.keys.range(held.cursor..);
        let has_ended =
            |(id, key): &(&HeldId, &HeldKey)| is_proven(key) || self.unchanged(**id).is_none();
        ended.extend(next.by_ref().take(count).filter(has_ended).map(|(id, _)| *id));
        let cursor = next.next().map(|(id, _)| *id).unwrap_or_default();
        ended.sort_unstable();
        ended.dedup();
        self.0.vnode.gc.held.cursor = cursor;
        ended.into_iter().for_each(|id| self.release(id));
    }

    fn release(&mut self, id: HeldId) {
        self.0.vnode.gc.held.remove(id);
        self.0.vnode.expiry_index.add(id.1, UnixMs(0), self.0.now);
    }

    /// Takes up to `limit` keys, the last written first, while more than `size_max` bytes are held.
    /// The caller treats them like keys that it has taken from the expiry index.
    pub fn take_newest(&mut self, size_max: usize, limit: usize) -> Vec<Vec<u8>> {
        let mut taken = Vec::new();
        for _ in 0..limit {
            let held = &self.0.vnode.gc.held;
            let Some((&id, _)) = held.keys.last_key_value().filter(|_| held.size > size_max) else {
                break;
            };
            match self.unchanged(id).map(|block| block.key().to_vec()) {
                Some(key) => {
                    self.0.vnode.gc.held.remove(id);
                    taken.push(key);
                }
                None => self.release(id),
            }
        }
        taken
    }
}
