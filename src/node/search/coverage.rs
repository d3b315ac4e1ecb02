//! Which stored keys and vnodes an index covers under one topology.

use std::sync::Arc;

use kvorum_base::id::VnodeId;
use kvorum_ring::database::{Database, StoredKey};
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_search::definition::IndexDefinition;

use crate::cluster::Cluster;

/// The keys of database 0 that have one of an index's prefixes.
#[derive(Debug)]
pub(super) struct Coverage {
    pub(super) definition: Arc<IndexDefinition>,
    /// Only what concerns those prefixes, so that other keyspaces cause no rebuild.
    placement: KeyPlacement,
    /// The vnodes that may have such keys, in ascending order.
    pub(super) vnodes: Vec<VnodeId>,
}

impl Coverage {
    pub(super) fn new(definition: &Arc<IndexDefinition>, cluster: &Cluster) -> Coverage {
        let placement = cluster.key_placement().restricted_to(definition.prefixes());
        let rings = placement.rings_within(definition.prefixes());
        let vnodes = rings.into_iter().flat_map(|ring| {
            ring.map_or(0..cluster.routes.main_vnodes(), |ring| ring.vnodes()).map(VnodeId)
        });
        let mut vnodes = Vec::from_iter(vnodes);
        vnodes.sort_unstable();
        Coverage { definition: definition.clone(), placement, vnodes }
    }

    /// Whether it still holds under the cluster's topology.
    pub(super) fn is_current(&self, cluster: &Cluster) -> bool {
        self.placement == cluster.key_placement().restricted_to(self.definition.prefixes())
    }

    /// Whether some of its keys are moving to another ring, so that its vnodes may not be all.
    pub(super) fn is_moving(&self) -> bool {
        self.placement.has_closed_prefix()
    }

    /// The stored name of a covered key.
    pub(super) fn stored(&self, name: &[u8]) -> StoredKey {
        self.placement.stored(Database::FIRST, name)
    }

    /// Whether it covers a stored key. One that is left over in its former ring is not visible.
    pub(super) fn has_key(&self, stored: &[u8]) -> bool {
        Database::FIRST.name(stored).is_some_and(|name| {
            self.definition.prefixes().iter().any(|prefix| name.starts_with(prefix))
                && self.stored(name)[..] == *stored
        })
    }
}
