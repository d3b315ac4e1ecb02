//! Keyed hashes: a 64-bit hash that places a key, and a 128-bit digest of its contents.
//!
//! All nodes of a cluster share the seed, so Merkle trees and scan cursors mean the same
//! everywhere. The seed is derived from the cluster secret, so outsiders cannot craft keys that
//! collide in one bucket (hash flooding).

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use xxhash_rust::xxh3::{xxh3_64_with_seed, xxh3_128_with_seed};

/// The cluster's hash seed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct HashSeed(pub u64);

/// A 128-bit digest. Digests combine by wrapping addition, so a Merkle tree can be updated
/// incrementally.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct Digest(pub u128);

impl Digest {
    /// The digest of the empty set: the additive identity.
    pub const NONE: Digest = Digest(0);

    /// The digest of the union of two disjoint sets.
    #[must_use]
    pub const fn plus(self, other: Digest) -> Digest {
        Digest(self.0.wrapping_add(other.0))
    }

    /// The digest without `other`, which was part of it.
    #[must_use]
    pub const fn minus(self, other: Digest) -> Digest {
        Digest(self.0.wrapping_sub(other.0))
    }
}

/// A pass-through hasher for keys that are already hashes.
#[derive(Clone, Copy, Debug, Default)]
pub struct IdentityHasher(u64);

impl Hasher for IdentityHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, _: &[u8]) {
        unreachable!("only u64 hashes are used as keys");
    }

    fn write_u64(&mut self, hash: u64) {
        self.0 = hash;
    }
}

/// A hash map whose keys are already hashes.
pub type PrehashedMap<T> = HashMap<u64, T, BuildHasherDefault<IdentityHasher>>;

impl HashSeed {
    /// Hashes a key. Table slot, Merkle tree bucket and scan order are derived from the result.
    pub fn hash_key(self, key: &[u8]) -> u64 {
        xxh3_64_with_seed(key, self.0)
    }

    /// The digest of `bytes`.
    #[inline]
    pub fn digest(self, bytes: &[u8]) -> Digest {
        Digest(xxh3_128_with_seed(bytes, self.0))
    }
}
