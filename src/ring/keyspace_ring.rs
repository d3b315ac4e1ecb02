//! Keyspace rings: extra vnodes after the main ring's, for keyspaces with their own N or layout.
//!
//! Data is stored, repaired and moved by vnode, so keys with different replicas need different
//! vnodes. Each ring covers all slots. A ring of one vnode is `together` however many members there
//! are.
//!
//! ```text
//!  vnodes  0 ………………………… 255 │ 256 ……… 319 │ 320 │ 321 │ …… free, up to 511
//!          the main ring       N=1, spread    N=3, together, each
//! ```
//!
//! Invariants: keyspace rings follow the main ring and each other without gaps. None is ever
//! removed, because replicas may still remember deletes in it; an unused ring is reused by a later
//! keyspace.

use std::cmp::Ordering;
use std::ops::Range;

use kvorum_base::id::{NodeId, Slot, VnodeId};
use kvorum_base::limits::{REPLICAS_MAX, VNODES_MAX};
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::contract::Contract;
use super::layout::Layout;
use super::member::Member;
use super::planner::{Assignment, plan};
use super::slot::{is_vnode_count, vnode_capacity, vnode_of};

/// A spread keyspace ring has the main ring's vnode count divided by this. Three of them leave
/// space for many `together` rings.
const SPREAD_DIVISOR: u16 = 4;

/// A ring of level `linear` has at most so many groups. Each has a WAL, threads and elections of
/// its own, and none is ever split.
pub(super) const SHARDS_MAX: u16 = 16;

/// A range of vnodes with its own replication factor.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct KeyspaceRing {
    first: u16,
    count: u16,
    n: u8,
}

/// A keyspace ring, or `None` for the main ring.
pub type Ring = Option<KeyspaceRing>;

/// The first vnode of a ring, which identifies it.
pub fn first_vnode(ring: Ring) -> u16 {
    ring.map_or(0, |ring| ring.first)
}

impl KeyspaceRing {
    /// The size of a ring in a cluster with `main` vnodes in the main ring. At level `linear` each
    /// vnode is a group.
    pub(super) fn size_for(main: u16, layout: Layout, is_linear: bool) -> u16 {
        let count = (main / SPREAD_DIVISOR).max(2);
        match layout {
            Layout::Together => 1,
            Layout::Spread if is_linear => count.min(SHARDS_MAX),
            Layout::Spread => count,
        }
    }

    /// The next ring of a cluster with `main` vnodes in the main ring and `all` in total. `None` if
    /// no vnodes are left.
    pub(super) fn allocate(main: u16, all: u16, n: usize, count: u16) -> Option<KeyspaceRing> {
        (all + count <= vnode_capacity(main)).then_some(KeyspaceRing {
            first: all,
            count,
            n: n as u8,
        })
    }

    /// Its range of vnode ids.
    pub const fn vnodes(self) -> Range<u16> {
        self.first..self.first + self.count
    }

    /// Whether `vnode` belongs to this ring.
    pub fn contains(self, vnode: VnodeId) -> bool {
        self.vnodes().contains(&vnode.0)
    }

    /// Its vnode for a slot.
    pub const fn vnode_at(self, slot: Slot) -> VnodeId {
        VnodeId(self.first + vnode_of(slot, self.count).0)
    }

    /// Its replication factor, given enough members.
    pub const fn n(self) -> usize {
        self.n as usize
    }

    /// Whether one node coordinates all of it.
    pub const fn layout(self) -> Layout {
        if self.count == 1 { Layout::Together } else { Layout::Spread }
    }

    /// The contract while no keyspace uses the ring: majorities, so that it never forces a wait for
    /// one particular member.
    pub(super) fn idle_contract(self) -> Contract {
        let n = self.n();
        Contract::new(n, n - n / 2, n / 2 + 1).expect("N is checked")
    }

    /// The first placement of `n` of the ring's replicas. `taken` holds the lists of the other
    /// `together` rings, whose coordinators already have load.
    pub(super) fn initial_plan(
        self,
        members: &[Member],
        n: usize,
        taken: &Assignment,
    ) -> Assignment {
        let mut least_loaded: Vec<&Member> = members.iter().filter(|one| one.weight > 0).collect();
        let by = |count: fn(&Assignment, NodeId) -> usize, a: &Member, b: &Member| -> Ordering {
            let with = |one: &Member| count(taken, one.node) as u64 + 1;
            (with(a) * u64::from(b.weight)).cmp(&(with(b) * u64::from(a.weight)))
        };
        least_loaded.shared_sort_by(|a, b| {
            by(Assignment::coordinated, a, b).then(by(Assignment::load, a, b))
        });
        let lists = vec![least_loaded.iter().take(n).map(|one| one.node).collect()];
        let preferred = (self.layout() == Layout::Together).then_some(Assignment { lists });
        plan(members, self.count, n, preferred.as_ref())
    }
}

/// Appends a ring: `0`, or `n u8 │ first u16 │ count u16`.
pub(super) fn put_ring(ring: Ring, out: &mut impl WireWrite) {
    let Some(KeyspaceRing { first, count, n }) = ring else { return out.put_u8(0) };
    out.put_u8(n);
    out.put_u16(first);
    out.put_u16(count);
}

/// Decodes a ring.
pub(super) fn decode_ring(cursor: &mut Cursor<'_>) -> Result<Ring, WireError> {
    let n = cursor.u8()?;
    if n == 0 {
        return Ok(None);
    }
    let (first, count) = (cursor.u16()?, cursor.u16()?);
    match usize::from(n) <= REPLICAS_MAX && is_vnode_count(count) && first < VNODES_MAX {
        true => Ok(Some(KeyspaceRing { first, count, n })),
        false => Err(WireError::Malformed("keyspace ring")),
    }
}
