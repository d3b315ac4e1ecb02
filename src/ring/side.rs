//! Side rings: vnodes beside the cluster's own, for keyspaces with another N or another layout.
//!
//! Everything is kept, compared and moved by vnodes, so keys that are to have other replicas need other vnodes. Each
//! ring covers all slots. One of a single vnode is `together`, however many members there are.
//!
//! ```text
//!  vnodes  0 ………………………… 255 │ 256 ……… 319 │ 320 │ 321 │ …… room, up to 511
//!          the main ring       N=1, spread    N=3, together, each
//! ```
//!
//! Invariants: side rings follow the main one and each other without a gap. None ever goes, for replicas may remember
//! what was deleted there; one that no keyspace uses waits for the next.

use std::cmp::Ordering;
use std::ops::Range;

use crate::base::id::{NodeId, Slot, VnodeId};
use crate::base::limits::{REPLICAS_MAX, VNODES_MAX};
use crate::base::wire::{Cursor, Put, WireError};

use super::contract::Contract;
use super::layout::Layout;
use super::member::Member;
use super::planner::{Assignment, plan};
use super::slot::{is_vnode_count, room_for, vnode_of};

/// The main ring has so many times the vnodes of a spread side ring: three such leave room for many that are together.
const SPREAD_PART: u16 = 4;

/// See the head of this file.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct SideRing {
    first: u16,
    count: u16,
    n: u8,
}

/// Where keys lie: in a side ring, or in the main one.
pub type Ring = Option<SideRing>;

impl SideRing {
    /// The next one of a cluster with `main` vnodes of its own and `all` together; `None`: there is no room.
    pub(super) fn behind(main: u16, all: u16, n: usize, layout: Layout) -> Option<SideRing> {
        let count = match layout {
            Layout::Together => 1,
            Layout::Spread => (main / SPREAD_PART).max(2),
        };
        (all + count <= room_for(main)).then_some(SideRing { first: all, count, n: n as u8 })
    }

    /// The numbers of its vnodes.
    pub const fn vnodes(self) -> Range<u16> {
        self.first..self.first + self.count
    }

    /// Whether a vnode is one of them.
    pub fn has(self, vnode: VnodeId) -> bool {
        self.vnodes().contains(&vnode.0)
    }

    /// Its vnode for a slot.
    pub const fn vnode_at(self, slot: Slot) -> VnodeId {
        VnodeId(self.first + vnode_of(slot, self.count).0)
    }

    /// Copies of each, where there are enough members.
    pub const fn n(self) -> usize {
        self.n as usize
    }

    /// Whether one node coordinates all of it.
    pub const fn layout(self) -> Layout {
        if self.count == 1 { Layout::Together } else { Layout::Spread }
    }

    /// What counts while no keyspace uses it: majorities, so that nobody waits for a single member on its account.
    pub(super) fn idle_contract(self) -> Contract {
        let n = self.n();
        Contract::new(n, n - n / 2, n / 2 + 1).expect("N is checked")
    }

    /// Who holds it at first. `taken`: the lists of the others that are together, whose coordinators have work already.
    pub(super) fn first_plan(self, members: &[Member], taken: &Assignment) -> Assignment {
        let mut idlest: Vec<&Member> = members.iter().filter(|one| one.weight > 0).collect();
        let by = |count: fn(&Assignment, NodeId) -> usize, a: &Member, b: &Member| -> Ordering {
            let with = |one: &Member| count(taken, one.node) as u64 + 1;
            (with(a) * u64::from(b.weight)).cmp(&(with(b) * u64::from(a.weight)))
        };
        idlest.sort_by(|a, b| by(Assignment::coordinated, a, b).then(by(Assignment::load, a, b)));
        let lists = vec![idlest.iter().take(self.n()).map(|one| one.node).collect()];
        let wish = (self.layout() == Layout::Together).then_some(Assignment { lists });
        plan(members, self.count, self.n(), wish.as_ref())
    }
}

/// Appends where keys lie: `0`, or `n u8 │ first u16 │ count u16`.
pub(super) fn put_ring(ring: Ring, out: &mut impl Put) {
    let Some(SideRing { first, count, n }) = ring else { return out.put_u8(0) };
    out.put_u8(n);
    out.put_u16(first);
    out.put_u16(count);
}

/// Reads where keys lie.
pub(super) fn ring(cursor: &mut Cursor<'_>) -> Result<Ring, WireError> {
    let n = cursor.u8()?;
    if n == 0 {
        return Ok(None);
    }
    let (first, count) = (cursor.u16()?, cursor.u16()?);
    match usize::from(n) <= REPLICAS_MAX && is_vnode_count(count) && first < VNODES_MAX {
        true => Ok(Some(SideRing { first, count, n })),
        false => Err(WireError::Malformed("side ring")),
    }
}
