//! The rings of a topology: what counts in each, who is to hold them, and the versions of a shift between two.

use std::ops::Range;

use crate::base::id::VnodeId;
use crate::base::wire::{Cursor, Put, WireError};
use crate::ring::contract::Contract;
use crate::ring::layout::Layout;
use crate::ring::member::Member;
use crate::ring::planner::{Assignment, plan};
use crate::ring::shift::{Phase, Shift, put_shift, shift};
use crate::ring::side::{Ring, SideRing, put_ring, ring};

use super::main_ring::plan_together;
use super::{Epoch, Placement, Topology, decode_placement, encode_placement};

impl Topology {
    /// The number of vnodes of the main ring: that of `--vnodes`.
    pub fn main_vnodes(&self) -> u16 {
        self.sides.first().map_or(self.vnodes(), |side| side.vnodes().start)
    }

    /// The other rings, in the order of their vnodes.
    pub fn side_rings(&self) -> &[SideRing] {
        &self.sides
    }

    /// The ring of a vnode.
    pub fn ring_at(&self, vnode: VnodeId) -> Ring {
        self.sides.iter().copied().find(|side| side.has(vnode))
    }

    /// The numbers of a ring's vnodes.
    pub fn vnodes_in(&self, ring: Ring) -> Range<u16> {
        ring.map_or(0..self.main_vnodes(), SideRing::vnodes)
    }

    /// How many copies the members can keep of a ring. While lists of two lengths are in use, the longer ones count.
    pub fn copies_in(&self, ring: Ring) -> usize {
        let Some(side) = ring else { return self.contract.n() };
        let holders = self.members.iter().filter(|member| member.weight > 0).count();
        let rows = side.vnodes().map(|vnode| self.placement(VnodeId(vnode)));
        let lengths = rows.flat_map(|row| [row.replicas.len(), row.pending.len()]);
        lengths.fold(holders, usize::max).min(side.n())
    }

    /// Every contract that counts in a ring; there is one at least.
    pub fn contracts_in(&self, ring: Ring) -> impl Iterator<Item = Contract> + '_ {
        let own = match ring {
            None => Some(self.contract),
            Some(side) => (!self.keyspaces.uses(side)).then(|| side.idle_contract()),
        };
        own.into_iter().chain(self.keyspaces.contracts_in(ring))
    }

    /// Plans every ring on `members`, the main one with `n` copies, moving as little as possible from `previous`.
    pub fn planned(&self, members: &[Member], n: usize, previous: &Assignment) -> Assignment {
        let rings = [None].into_iter().chain(self.sides.iter().copied().map(Some));
        let lists = rings.flat_map(|ring| {
            let Range { start, end } = self.vnodes_in(ring);
            let lists = previous.lists[start.into()..end.into()].to_vec();
            if ring.is_none() && self.layout == Some(Layout::Together) {
                return plan_together(members, end, n, &lists[0]).lists;
            }
            let n = ring.map_or(n, SideRing::n);
            plan(members, end - start, n, Some(&Assignment { lists })).lists
        });
        Assignment { lists: lists.collect() }
    }

    /// The side ring for one more keyspace: spread ones are shared. `None`: there is no room for it.
    pub fn side_ring_for(&self, n: usize, layout: Layout) -> Option<SideRing> {
        let fits = |side: &SideRing| {
            (side.n(), side.layout()) == (n, layout)
                && (layout == Layout::Spread || !self.keyspaces.uses(*side))
        };
        self.sides.iter().copied().find(fits).or_else(|| self.next_side(n, layout))
    }

    fn next_side(&self, n: usize, layout: Layout) -> Option<SideRing> {
        SideRing::behind(self.main_vnodes(), self.vnodes(), n, layout)
    }

    fn is_next(&self, side: SideRing) -> bool {
        self.next_side(side.n(), side.layout()) == Some(side)
    }

    /// The last shift, unless it is done.
    pub fn shift(&self) -> Option<&Shift> {
        self.shift.as_ref()
    }

    /// The version after this one: a shift is in this phase.
    #[must_use]
    pub fn shifting(&self, shift: &Shift, phase: Phase) -> Topology {
        let epoch = Epoch(self.epoch.0 + 1);
        let shift = Shift { phase, since: epoch.0, ..shift.clone() };
        let born = shift.to.filter(|side| shift.is_closed() && self.is_next(*side));
        let mut next = Topology { epoch, shift: Some(shift), ..self.clone() };
        if let Some(side) = born {
            let together = self.sides.iter().filter(|side| side.layout() == Layout::Together);
            let main = (self.layout == Some(Layout::Together)).then_some(0);
            let firsts = together.map(|side| side.vnodes().start).chain(main);
            let lists = firsts.map(|first| self.replicas(VnodeId(first)).to_vec());
            let lists =
                side.first_plan(&self.members, &Assignment { lists: lists.collect() }).lists;
            let stable = |replicas| Placement { replicas, epoch, ..Placement::default() };
            next.table.extend(lists.into_iter().map(stable));
            next.sides.push(side);
        }
        next
    }

    /// The version after this one: a shift is done.
    #[must_use]
    pub fn shifted(&self, shift: &Shift) -> Topology {
        let keyspaces = self.keyspaces.shifted(shift, self.epoch.0 + 1);
        Topology { shift: None, ..self.bound_by(self.contract, keyspaces) }
    }

    /// Whether there is anything to [append](Topology::encode_rings).
    pub(super) fn has_rings(&self) -> bool {
        !self.sides.is_empty() || self.shift.is_some()
    }

    /// Appends `each side ring and its rows │ 0 │ the ring of each keyspace │ shift`.
    pub(super) fn encode_rings(&self, out: &mut impl Put) {
        for &side in &self.sides {
            put_ring(Some(side), out);
            side.vnodes().for_each(|vnode| encode_placement(self.placement(VnodeId(vnode)), out));
        }
        put_ring(None, out);
        self.keyspaces.all().iter().for_each(|one| put_ring(one.ring, out));
        put_shift(self.shift(), out);
    }

    /// Reads that into a topology which has the main ring only.
    pub(super) fn decode_rings(&mut self, cursor: &mut Cursor<'_>) -> Result<(), WireError> {
        while let Some(side) = ring(cursor)? {
            if !self.is_next(side) {
                return Err(WireError::Malformed("place of a side ring"));
            }
            self.sides.push(side);
            for _ in side.vnodes() {
                self.table.push(decode_placement(cursor, &self.members, self.epoch)?);
            }
        }
        self.keyspaces.decode_rings(cursor)?;
        self.shift = shift(cursor)?;
        let is_there = |ring: Ring| ring.is_none_or(|side| self.sides.contains(&side));
        let is_sound = |shift: &Shift| {
            let is_coming = !shift.is_closed() && shift.to.is_some_and(|side| self.is_next(side));
            let fits = shift.contract.is_none_or(|one| shift.to.map(SideRing::n) == Some(one.n()));
            fits && (is_there(shift.to) || is_coming)
        };
        let fits = |&side: &SideRing| self.contracts_in(Some(side)).all(|one| one.n() == side.n());
        let is_sound = self.has_rings()
            && self.keyspaces.all().iter().all(|one| is_there(one.ring))
            && self.sides.iter().all(fits)
            && self.shift().is_none_or(is_sound);
        if is_sound { Ok(()) } else { Err(WireError::Malformed("rings")) }
    }
}
