//! Maps a key name to its ring, and so to its stored name, under one topology.
//!
//! Only code that takes a name from a client needs this. After that [the stored
//! name](super::database) determines the vnode, so a record that arrives late or is replayed from
//! the log finds its vnode whatever keyspaces exist by then.

use std::collections::BTreeSet;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::VnodeId;
use kvorum_base::shared_sort::SharedSort;

use super::database::{Database, StoredKey, keyspace_vnode, name_of};
use super::keyspace_ring::{KeyspaceRing, Ring};
use super::slot::slot_of;
use super::topology::Topology;

/// The ring of the keys with a prefix, unless a longer prefix matches.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct PrefixPlacement {
    prefix: Vec<u8>,
    ring: Ring,
    is_closed: bool,
}

/// The ring of every key prefix under one topology.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct KeyPlacement {
    /// Sorted by prefix.
    prefixes: Vec<PrefixPlacement>,
    /// All keyspace rings, each with whether it may hold keys.
    rings: Vec<(KeyspaceRing, bool)>,
}

impl KeyPlacement {
    /// Builds the mapping for `topology`.
    pub fn of(topology: &Topology) -> KeyPlacement {
        if topology.keyspace_rings().is_empty() {
            return KeyPlacement::default();
        }
        let keyspaces = topology.keyspaces();
        let placement = |prefix: &[u8], is_closed| PrefixPlacement {
            prefix: prefix.to_vec(),
            ring: keyspaces.ring_of(prefix),
            is_closed,
        };
        let closed = topology.prefix_move().filter(|prefix_move| prefix_move.is_closed());
        let open = keyspaces.all().iter().map(|one| placement(&one.prefix, false));
        let mut prefixes: Vec<PrefixPlacement> =
            open.chain(closed.map(|prefix_move| placement(&prefix_move.prefix, true))).collect();
        // Of two entries with the same prefix, the closed one sorts last and wins.
        prefixes.shared_sort();
        // Other nodes may already know that the prefix move has finished.
        let is_used = |keyspace_ring| {
            keyspaces.uses(keyspace_ring)
                || closed.is_some_and(|prefix_move| prefix_move.to == Some(keyspace_ring))
        };
        let rings = topology
            .keyspace_rings()
            .iter()
            .map(|&keyspace_ring| (keyspace_ring, is_used(keyspace_ring)))
            .collect();
        KeyPlacement { prefixes, rings }
    }

    /// Whether all keys are, and always were, in the main ring.
    #[inline]
    pub fn is_main_ring_only(&self) -> bool {
        self.rings.is_empty()
    }

    #[inline]
    fn placement_of(&self, name: &[u8]) -> Option<&PrefixPlacement> {
        if self.prefixes.is_empty() {
            return None;
        }
        cold_path();
        self.prefixes.iter().rev().find(|placement| name.starts_with(&placement.prefix))
    }

    /// The ring of a key.
    #[inline]
    pub fn ring_of(&self, name: &[u8]) -> Ring {
        self.placement_of(name)?.ring
    }

    /// The ring of a vnode.
    pub fn ring_at(&self, vnode: VnodeId) -> Ring {
        if self.is_main_ring_only() {
            return None;
        }
        cold_path();
        self.rings
            .iter()
            .map(|(keyspace_ring, _)| *keyspace_ring)
            .find(|keyspace_ring| keyspace_ring.contains(vnode))
    }

    /// Whether a vnode belongs to an unused keyspace ring and so has no keys.
    pub fn is_idle(&self, vnode: VnodeId) -> bool {
        self.rings.iter().any(|(keyspace_ring, is_used)| keyspace_ring.contains(vnode) && !is_used)
    }

    /// Whether any keyspace ring may hold keys.
    pub fn uses_keyspace_rings(&self) -> bool {
        self.rings.iter().any(|(_, is_used)| *is_used)
    }

    /// Whether a key is in the main ring and not closed by a prefix move.
    #[inline]
    pub fn is_open_in_main_ring(&self, name: &[u8]) -> bool {
        self.placement_of(name)
            .is_none_or(|placement| placement.ring.is_none() && !placement.is_closed)
    }

    /// Whether all keys that begin with `start` are in `ring`.
    pub fn are_all_in(&self, start: &[u8], ring: Ring) -> bool {
        let mut inner =
            self.prefixes.iter().filter(|placement| placement.prefix.starts_with(start));
        self.ring_of(start) == ring && inner.all(|placement| placement.ring == ring)
    }

    /// A mapping that gives the same rings and stored names to the keys with these prefixes, and
    /// depends on no others.
    pub fn restricted_to(&self, prefixes: &[Vec<u8>]) -> KeyPlacement {
        let overlaps = |placement: &&PrefixPlacement| {
            prefixes
                .iter()
                .any(|it| it.starts_with(&placement.prefix) || placement.prefix.starts_with(it))
        };
        KeyPlacement {
            prefixes: self.prefixes.iter().filter(overlaps).cloned().collect(),
            rings: Vec::new(),
        }
    }

    /// Whether a prefix is closed for a move. Other nodes may already store its keys in the new ring.
    pub fn has_closed_prefix(&self) -> bool {
        self.prefixes.iter().any(|placement| placement.is_closed)
    }

    /// The rings that may have keys with these prefixes, each once.
    pub fn rings_within(&self, prefixes: &[Vec<u8>]) -> BTreeSet<Ring> {
        let inner = self.prefixes.iter().map(|placement| &placement.prefix);
        let inner = inner.filter(|inner| prefixes.iter().any(|prefix| inner.starts_with(prefix)));
        prefixes.iter().chain(inner).map(|prefix| self.ring_of(prefix)).collect()
    }

    /// The stored name of a key.
    pub fn stored(&self, database: Database, name: &[u8]) -> StoredKey {
        database.stored_in(
            self.ring_of(name).map(|keyspace_ring| keyspace_ring.vnode_at(slot_of(name))),
            name,
        )
    }

    /// Whether a stored name may be read and written: it is the key's current one, and its prefix
    /// is not closed.
    pub fn serves(&self, stored: &[u8]) -> bool {
        let ring = keyspace_vnode(stored).map(|vnode| self.ring_at(vnode));
        let is_current = match self.placement_of(name_of(stored)) {
            Some(placement) => !placement.is_closed && ring == placement.ring.map(Some),
            None => ring.is_none(),
        };
        is_current || Database::of(stored) == Database::INTERNAL
    }
}
