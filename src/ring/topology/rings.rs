//! The rings of a topology: their contracts, their placement, and the versions of a prefix move.

use std::ops::Range;

use crate::contract::Contract;
use crate::keyspace_ring::{KeyspaceRing, Ring, decode_ring, first_vnode, put_ring};
use crate::layout::Layout;
use crate::member::Member;
use crate::planner::{Assignment, plan};
use crate::prefix_move::{MovePhase, PrefixMove, decode_prefix_move, put_prefix_move};
use crate::region::RingScope;
use kvorum_base::id::VnodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::groups::plan_shards;
use super::main_ring::plan_together;
use super::{Epoch, Placement, Topology, decode_placement, encode_placement};

impl Topology {
    /// The main ring's vnode count, as set by `--vnodes`.
    pub fn main_vnodes(&self) -> u16 {
        self.keyspace_rings
            .first()
            .map_or(self.vnodes(), |keyspace_ring| keyspace_ring.vnodes().start)
    }

    /// The keyspace rings, in vnode order.
    pub fn keyspace_rings(&self) -> &[KeyspaceRing] {
        &self.keyspace_rings
    }

    /// The ring of a vnode.
    pub fn ring_at(&self, vnode: VnodeId) -> Ring {
        self.keyspace_rings.iter().copied().find(|keyspace_ring| keyspace_ring.contains(vnode))
    }

    /// A ring's range of vnode ids.
    pub fn vnodes_in(&self, ring: Ring) -> Range<u16> {
        ring.map_or(0..self.main_vnodes(), KeyspaceRing::vnodes)
    }

    /// A ring's effective replication factor. While lists of two lengths are in use, the longer
    /// ones count.
    pub fn replica_count_in(&self, ring: Ring) -> usize {
        let Some(keyspace_ring) = ring else { return self.contract.n() };
        let capacity = self.regions.capacity(first_vnode(ring), &self.members).max(1);
        let vnodes = keyspace_ring.vnodes().map(VnodeId);
        let parts = vnodes.flat_map(|vnode| self.split_placement(vnode, self.placement(vnode)));
        let lengths = parts.flat_map(|part| [part.replicas.len(), part.pending.len()]);
        lengths.fold(capacity, usize::max).min(keyspace_ring.n())
    }

    /// Every contract in force in a ring; there is at least one.
    pub fn contracts_in(&self, ring: Ring) -> impl Iterator<Item = Contract> + '_ {
        let own = match ring {
            None => Some(self.contract),
            Some(keyspace_ring) => {
                (!self.keyspaces.uses(keyspace_ring)).then(|| keyspace_ring.idle_contract())
            }
        };
        own.into_iter().chain(self.keyspaces.contracts_in(ring))
    }

    /// Plans every ring on `members`, the main one with `n` copies, moving as little as possible
    /// from `previous`.
    pub fn planned(&self, members: &[Member], n: usize, previous: &Assignment) -> Assignment {
        let lists = self.rings().flat_map(|ring| {
            let Range { start, end } = self.vnodes_in(ring);
            let previous = Assignment { lists: previous.lists[start.into()..end.into()].to_vec() };
            let is_together = ring.is_none() && self.layout == Some(Layout::Together);
            let plan_region = |members: &[Member], n| match is_together {
                true => plan_together(members, end, n, &previous.lists[0]),
                false if self.is_sharded(ring) => {
                    plan_shards(members, end - start, n, Some(&previous))
                }
                false => plan(members, end - start, n, Some(&previous)),
            };
            self.regions.plan(start, members, ring.map_or(n, KeyspaceRing::n), plan_region).lists
        });
        Assignment { lists: lists.collect() }
    }

    /// The ring for a new keyspace. Spread rings are shared, except at level `linear`. `None` if no
    /// vnodes are left.
    pub fn keyspace_ring_for(
        &self,
        contract: Contract,
        layout: Layout,
        scope: Option<&RingScope>,
    ) -> Option<KeyspaceRing> {
        let (n, is_linear) = (contract.n(), contract.linear_fsync().is_some());
        let size = KeyspaceRing::size_for(self.main_vnodes(), layout, is_linear);
        let fits = |&ring: &KeyspaceRing| {
            let can_share = layout == Layout::Spread && !is_linear && !self.is_linear(Some(ring));
            (ring.n(), ring.vnodes().len()) == (n, size.into())
                && self.scope_of(Some(ring)) == scope
                && (can_share || !self.keyspaces.uses(ring))
        };
        self.keyspace_rings.iter().copied().find(fits).or_else(|| self.next_ring(n, size))
    }

    fn next_ring(&self, n: usize, size: u16) -> Option<KeyspaceRing> {
        KeyspaceRing::allocate(self.main_vnodes(), self.vnodes(), n, size)
    }

    fn is_next(&self, ring: KeyspaceRing) -> bool {
        let size = |is_linear| KeyspaceRing::size_for(self.main_vnodes(), ring.layout(), is_linear);
        [false, true].into_iter().any(|it| self.next_ring(ring.n(), size(it)) == Some(ring))
    }

    /// The last prefix move, unless it has succeeded.
    pub fn prefix_move(&self) -> Option<&PrefixMove> {
        self.prefix_move.as_ref()
    }

    /// The next version, with the prefix move in `phase`.
    #[must_use]
    pub fn next_with_move_phase(&self, prefix_move: &PrefixMove, phase: MovePhase) -> Topology {
        let epoch = Epoch(self.epoch.0 + 1);
        let prefix_move = PrefixMove { phase, since: epoch.0, ..prefix_move.clone() };
        let new_ring = prefix_move
            .to
            .filter(|keyspace_ring| prefix_move.is_closed() && self.is_next(*keyspace_ring));
        let mut next = Topology { epoch, prefix_move: Some(prefix_move), ..self.clone() };
        if let Some(keyspace_ring) = new_ring {
            let together = self
                .keyspace_rings
                .iter()
                .filter(|keyspace_ring| keyspace_ring.layout() == Layout::Together);
            let main = (self.layout == Some(Layout::Together)).then_some(0);
            let firsts = together.map(|keyspace_ring| keyspace_ring.vnodes().start).chain(main);
            let lists = firsts.map(|first| self.replicas(VnodeId(first)).to_vec());
            let taken = Assignment { lists: lists.collect() };
            let plan_region =
                |members: &[Member], n| keyspace_ring.initial_plan(members, n, &taken);
            let first = keyspace_ring.vnodes().start;
            let lists =
                self.regions.plan(first, &self.members, keyspace_ring.n(), plan_region).lists;
            let stable = |replicas| Placement { replicas, epoch, ..Placement::default() };
            next.table.extend(lists.into_iter().map(stable));
            next.keyspace_rings.push(keyspace_ring);
        }
        next
    }

    /// The next version, with the prefix move completed.
    #[must_use]
    pub fn next_with_move_done(&self, prefix_move: &PrefixMove) -> Topology {
        let keyspaces = self.keyspaces.after_move(prefix_move, self.epoch.0 + 1);
        Topology { prefix_move: None, ..self.next_with_contracts(self.contract, keyspaces) }
    }

    /// Whether there is anything to [append](Topology::encode_rings).
    pub(super) fn has_rings(&self) -> bool {
        !self.keyspace_rings.is_empty() || self.prefix_move.is_some()
    }

    /// Appends `each keyspace ring and its placements │ 0 │ the ring of each keyspace │ prefix move`.
    pub(super) fn encode_rings(&self, out: &mut impl WireWrite) {
        for &keyspace_ring in &self.keyspace_rings {
            put_ring(Some(keyspace_ring), out);
            keyspace_ring
                .vnodes()
                .for_each(|vnode| encode_placement(self.placement(VnodeId(vnode)), out));
        }
        put_ring(None, out);
        self.keyspaces.all().iter().for_each(|one| put_ring(one.ring, out));
        put_prefix_move(self.prefix_move(), out);
    }

    /// Decodes that into a topology that has only the main ring.
    pub(super) fn decode_rings(&mut self, cursor: &mut Cursor<'_>) -> Result<(), WireError> {
        while let Some(keyspace_ring) = decode_ring(cursor)? {
            if !self.is_next(keyspace_ring) {
                return Err(WireError::Malformed("position of a keyspace ring"));
            }
            self.keyspace_rings.push(keyspace_ring);
            for _ in keyspace_ring.vnodes() {
                self.table.push(decode_placement(cursor, &self.members, self.epoch)?);
            }
        }
        self.keyspaces.decode_rings(cursor)?;
        self.prefix_move = decode_prefix_move(cursor)?;
        let exists = |ring: Ring| {
            ring.is_none_or(|keyspace_ring| self.keyspace_rings.contains(&keyspace_ring))
        };
        let is_valid = |prefix_move: &PrefixMove| {
            let is_coming = !prefix_move.is_closed()
                && prefix_move.to.is_some_and(|keyspace_ring| self.is_next(keyspace_ring));
            let fits = prefix_move
                .contract
                .is_none_or(|one| prefix_move.to.map(KeyspaceRing::n) == Some(one.n()));
            fits && (exists(prefix_move.to) || is_coming)
        };
        let fits = |&keyspace_ring: &KeyspaceRing| {
            self.contracts_in(Some(keyspace_ring)).all(|one| one.n() == keyspace_ring.n())
        };
        let is_valid = self.has_rings()
            && self.keyspaces.all().iter().all(|one| exists(one.ring))
            && self.keyspace_rings.iter().all(fits)
            && self.prefix_move().is_none_or(is_valid);
        if is_valid { Ok(()) } else { Err(WireError::Malformed("rings")) }
    }
}
