//! The values that this node has dropped on one replica's silence, while another could not vote.
//!
//! Its own silence about them proves nothing, so it votes
//! [`Dropped`](kvorum_anti_entropy::holder_poll::Vote::Dropped). If the absent replica returns with
//! them, all take them back. After a restart, only the [set-aside files](super::set_aside) have them.
//!
//! Invariant: a value is forgotten once it is taken back, or the common watermark has changed.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};

use kvorum_base::id::VnodeId;
use kvorum_base::time::Hlc;
use kvorum_value::omission::Witness;

/// Further keys are not recorded. Each takes about 40 bytes.
const KEYS_MAX: usize = 250_000;

/// The hashes of the dropped keys of a vnode, each with those of its first and last witness.
type DroppedKeys = BTreeMap<u64, [u64; 2]>;

/// The record of such values.
#[derive(Debug, Default)]
pub(super) struct UnconfirmedDrops {
    /// Each with the common watermark under which they were dropped.
    vnodes: BTreeMap<VnodeId, (Hlc, DroppedKeys)>,
    keys: usize,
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

impl UnconfirmedDrops {
    /// Records that values of `key` are dropped under the `common` watermark.
    pub(super) fn insert(&mut self, (vnode, key): (VnodeId, &[u8]), all: &[Witness], common: Hlc) {
        let (Some(first), Some(last), ..KEYS_MAX) = (all.first(), all.last(), self.keys) else {
            return;
        };
        let (_, keys) = self.vnodes.entry(vnode).or_insert((common, DroppedKeys::new()));
        let earlier = keys.insert(hash_of(key), [first, last].map(hash_witness));
        self.keys += usize::from(earlier.is_none());
    }

    /// Forgets `key`, whose values are back.
    pub(super) fn remove(&mut self, (vnode, key): (VnodeId, &[u8])) {
        let removed = self.vnodes.get_mut(&vnode).and_then(|(_, keys)| keys.remove(&hash_of(key)));
        self.keys -= usize::from(removed.is_some());
    }

    /// Forgets the vnodes whose common watermark has changed: all their replicas have compared.
    pub(super) fn review(&mut self, common_of: impl Fn(VnodeId) -> Hlc) {
        self.vnodes.retain(|vnode, (common, _)| *common == common_of(*vnode));
        self.keys = self.vnodes.values().map(|(_, keys)| keys.len()).sum();
    }

    /// Whether `witness` was dropped under the `common` watermark.
    pub(super) fn contains(
        &self,
        (vnode, key): (VnodeId, &[u8]),
        witness: &Witness,
        common: Hlc,
    ) -> bool {
        let keys = self.vnodes.get(&vnode).filter(|(since, _)| *since == common);
        let witnesses = keys.and_then(|(_, keys)| keys.get(&hash_of(key)));
        witnesses.is_some_and(|hashes| hashes.contains(&hash_witness(witness)))
    }
}
