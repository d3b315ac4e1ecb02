//! The keys in which this node has followed one other replica, while a third could not vote.
//!
//! Its copy of them proves nothing, so it votes by what it had before. When the absent replica returns,
//! a wrong change is therefore undone. After a restart, only the [set-aside files](super::set_aside)
//! have the dropped values.
//!
//! Invariant: a change is forgotten only once the other replicas have confirmed it, or a drop is undone.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::RangeInclusive;

use kvorum_base::id::VnodeId;
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_value::omission::{Omission, Witness};

/// Further drops are not recorded. Each takes about 40 bytes.
const DROPPED_KEYS_MAX: usize = 250_000;

/// The same for the bytes of the keys that are taken back.
const TAKEN_BACK_SIZE_MAX: usize = 16 << 20;

/// The hashes of the dropped keys of a vnode, each with those of its first and last witness.
type DroppedKeys = BTreeMap<u64, [u64; 2]>;

/// The record of such changes.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedChanges {
    /// Each with the time of its last drop.
    dropped: BTreeMap<VnodeId, (UnixMs, DroppedKeys)>,
    dropped_keys: usize,
    taken_back: BTreeMap<Vec<u8>, TakenBack>,
    taken_back_size: usize,
}

/// The values that one key has got back.
#[derive(Debug)]
struct TakenBack {
    vnode: VnodeId,
    witness: Witness,
    written_at: RangeInclusive<Hlc>,
    is_refuted: bool,
}

impl TakenBack {
    fn size(&self, key: &[u8]) -> usize {
        size_of::<(Vec<u8>, TakenBack)>() + key.len() + self.witness.name().len()
    }
}

fn hash_of(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.hash(&mut hasher);
    hasher.finish()
}

fn hash_witness(witness: &Witness) -> u64 {
    let mut bytes = Vec::new();
    witness.encode(&mut bytes);
    hash_of(&bytes)
}

impl UnconfirmedChanges {
    /// Records that the `omitted` values of `key` are dropped.
    pub(super) fn on_drop(
        &mut self,
        (vnode, key): (VnodeId, &[u8]),
        omitted: &Omission,
        now: UnixMs,
    ) {
        let all = &omitted.witnesses;
        let (Some(first), Some(last), ..DROPPED_KEYS_MAX) =
            (all.first(), all.last(), self.dropped_keys)
        else {
            return;
        };
        let (dropped_at, keys) = self.dropped.entry(vnode).or_default();
        *dropped_at = now;
        let earlier = keys.insert(hash_of(key), [first, last].map(hash_witness));
        self.dropped_keys += usize::from(earlier.is_none());
    }

    /// Forgets the drop of `key`, whose values are back.
    pub(super) fn undo_drop(&mut self, (vnode, key): (VnodeId, &[u8])) {
        let removed = self.dropped.get_mut(&vnode).and_then(|(_, keys)| keys.remove(&hash_of(key)));
        self.dropped_keys -= usize::from(removed.is_some());
    }

    /// Forgets the drops that the common watermark has passed.
    pub(super) fn review_drops(&mut self, common_of: impl Fn(VnodeId) -> Hlc) {
        self.dropped.retain(|vnode, (dropped_at, _)| common_of(*vnode).ms() <= *dropped_at);
        self.dropped_keys = self.dropped.values().map(|(_, keys)| keys.len()).sum();
    }

    /// Whether `witness` was dropped, and the `common` watermark has not passed that.
    pub(super) fn is_dropped(
        &self,
        (vnode, key): (VnodeId, &[u8]),
        witness: &Witness,
        common: Hlc,
    ) -> bool {
        let keys = self.dropped.get(&vnode).filter(|(dropped_at, _)| common.ms() <= *dropped_at);
        let witnesses = keys.and_then(|(_, keys)| keys.get(&hash_of(key)));
        witnesses.is_some_and(|hashes| hashes.contains(&hash_witness(witness)))
    }

    /// Records that the `omitted` values of `key` are taken back.
    pub(super) fn on_take_back(&mut self, (vnode, key): (VnodeId, &[u8]), omitted: &Omission) {
        self.forget_take_back(key);
        let Some(witness) = omitted.witnesses.last() else { return };
        let (witness, written_at) = (witness.clone(), omitted.written_at.clone());
        let record = TakenBack { vnode, witness, written_at, is_refuted: false };
        if self.taken_back_size + record.size(key) <= TAKEN_BACK_SIZE_MAX {
            self.taken_back_size += record.size(key);
            self.taken_back.insert(key.to_vec(), record);
        }
    }

    pub(super) fn forget_take_back(&mut self, key: &[u8]) {
        self.taken_back_size -= self.taken_back.remove(key).map_or(0, |it| it.size(key));
    }

    /// Another replica knows of the delete. The record stays, since an exchange drops the values later.
    pub(super) fn refute_take_back(&mut self, key: &[u8]) {
        self.taken_back.get_mut(key).into_iter().for_each(|it| it.is_refuted = true);
    }

    pub(super) fn is_taken_back(&self, key: &[u8], witness: &Witness) -> bool {
        self.taken_back.get(key).is_some_and(|it| it.written_at.contains(&witness.dot.hlc))
    }

    /// The keys that are taken back and wait for a verdict, each with a witness.
    pub(super) fn awaiting_verdict(&self) -> impl Iterator<Item = (VnodeId, &[u8], &Witness)> {
        let open = self.taken_back.iter().filter(|(_, it)| !it.is_refuted);
        open.map(|(key, it)| (it.vnode, &key[..], &it.witness))
    }
}
