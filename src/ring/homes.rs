//! In which ring the key of a name lies by one topology, and so under which name it is stored.
//!
//! Only who takes a name from a client asks here. From then on [the stored name](super::database) says the vnode, so a
//! record that comes late, or out of a log, finds its place whatever keyspaces there are by then.

use crate::base::id::VnodeId;

use super::database::{Database, Stored, name_of, side_vnode};
use super::side::{Ring, SideRing};
use super::slot::slot_of;
use super::topology::Topology;

/// Where the keys of a prefix lie, but for those of a longer one.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Home {
    prefix: Vec<u8>,
    ring: Ring,
    is_closed: bool,
}

/// See the head of this file.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct Homes {
    /// In the order of their prefixes.
    homes: Vec<Home>,
    /// All side rings, and whether there may be keys in each.
    sides: Vec<(SideRing, bool)>,
}

impl Homes {
    /// Those of a topology.
    pub fn of(topology: &Topology) -> Homes {
        if topology.side_rings().is_empty() {
            return Homes::default();
        }
        let keyspaces = topology.keyspaces();
        let home = |prefix: &[u8], is_closed| Home {
            prefix: prefix.to_vec(),
            ring: keyspaces.ring_of(prefix),
            is_closed,
        };
        let closed = topology.shift().filter(|shift| shift.is_closed());
        let open = keyspaces.all().iter().map(|one| home(&one.prefix, false));
        let mut homes: Vec<Home> =
            open.chain(closed.map(|shift| home(&shift.prefix, true))).collect();
        // Of two with one prefix the closed one stands last, and counts.
        homes.sort();
        // Others may know already that the shift is done.
        let is_used =
            |side| keyspaces.uses(side) || closed.is_some_and(|shift| shift.to == Some(side));
        let sides = topology.side_rings().iter().map(|&side| (side, is_used(side))).collect();
        Homes { homes, sides }
    }

    /// Whether all keys lie in the main ring, and always did.
    #[inline]
    pub fn is_plain(&self) -> bool {
        self.sides.is_empty()
    }

    #[inline]
    fn home(&self, name: &[u8]) -> Option<&Home> {
        self.homes.iter().rev().find(|home| name.starts_with(&home.prefix))
    }

    /// Where the key of a name lies.
    #[inline]
    pub fn ring_of(&self, name: &[u8]) -> Ring {
        self.home(name)?.ring
    }

    /// The ring of a vnode.
    pub fn ring_at(&self, vnode: VnodeId) -> Ring {
        self.sides.iter().map(|(side, _)| *side).find(|side| side.has(vnode))
    }

    /// Whether a vnode waits for a keyspace, and has no keys.
    pub fn is_idle(&self, vnode: VnodeId) -> bool {
        self.sides.iter().any(|(side, is_used)| side.has(vnode) && !is_used)
    }

    /// Whether there may be keys in any side ring.
    pub fn uses_sides(&self) -> bool {
        self.sides.iter().any(|(_, is_used)| *is_used)
    }

    /// Whether the key of a name lies in the main ring, and is served.
    #[inline]
    pub fn keeps(&self, name: &[u8]) -> bool {
        self.home(name).is_none_or(|home| home.ring.is_none() && !home.is_closed)
    }

    /// Whether all keys that begin with `start` lie in this ring.
    pub fn are_all_in(&self, start: &[u8], ring: Ring) -> bool {
        let mut inner = self.homes.iter().filter(|home| home.prefix.starts_with(start));
        self.ring_of(start) == ring && inner.all(|home| home.ring == ring)
    }

    /// The name that a key is stored under.
    pub fn stored(&self, database: Database, name: &[u8]) -> Stored {
        database.stored_in(self.ring_of(name).map(|side| side.vnode_at(slot_of(name))), name)
    }

    /// Whether a stored name may be read and written: it is the one that its key has now, and that is not closed.
    pub fn serves(&self, stored: &[u8]) -> bool {
        let ring = side_vnode(stored).map(|vnode| self.ring_at(vnode));
        let is_at_home = match self.home(name_of(stored)) {
            Some(home) => !home.is_closed && ring == home.ring.map(Some),
            None => ring.is_none(),
        };
        is_at_home || Database::of(stored) == Database::OWN
    }
}
