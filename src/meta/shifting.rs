//! The versions by which keyspaces are made and dropped, and those of a [shift](crate::ring::shift) where that takes one.
//!
//! Invariant: a shift goes from one phase to the next only by what every member has found since it was fenced by that
//! phase. No vnode moves meanwhile, and no other keyspace changes.

use crate::base::id::NodeId;
use crate::ring::contract::Contract;
use crate::ring::keyspaces::{Keyspaces, Refused};
use crate::ring::layout::Layout;
use crate::ring::shift::{Failure, Phase, Shift};
use crate::ring::side::Ring;
use crate::ring::topology::Topology;

use super::bound::Found;
use super::document::Document;
use super::steps::Known;

impl Document {
    /// The next version with one more keyspace, or on its way to it. `layout`: that of a side ring for it; `None`: its
    /// keys stay where they lie.
    ///
    /// # Errors
    /// Why there is none.
    pub(super) fn with_keyspace(
        &self,
        prefix: &[u8],
        contract: Contract,
        layout: Option<Layout>,
    ) -> Result<Document, Refused> {
        let before = self.keyspaces_at_rest()?;
        let Some(layout) = layout else {
            let with = before.with(prefix, contract, self.contract, self.epoch().0 + 1)?;
            return Ok(self.by(self.topology.bound_by(self.topology.contract(), with)));
        };
        before.check_new(prefix)?;
        let side = self.topology.side_ring_for(contract.n(), layout).ok_or(Refused::NoRoom)?;
        self.asking(prefix, Some(contract), Some(side))
    }

    /// The next version without a keyspace, or on its way to it.
    ///
    /// # Errors
    /// Why there is none.
    pub(super) fn without_keyspace(&self, prefix: &[u8]) -> Result<Document, Refused> {
        let before = self.keyspaces_at_rest()?;
        let without = before.without(prefix, self.contract, self.epoch().0 + 1)?;
        let around = before.ring_of(&prefix[..prefix.len() - 1]);
        match around == before.ring_of(prefix) {
            true => Ok(self.by(self.topology.bound_by(self.topology.contract(), without))),
            false => self.asking(prefix, None, around),
        }
    }

    fn shift(&self) -> Option<&Shift> {
        self.topology.shift().filter(|shift| shift.is_under_way())
    }

    fn keyspaces_at_rest(&self) -> Result<&Keyspaces, Refused> {
        self.shift().map_or(Ok(self.topology.keyspaces()), |_| Err(Refused::Unsettled))
    }

    fn by(&self, topology: Topology) -> Document {
        Document { topology, contract: self.contract, change: self.change.clone() }
    }

    fn asking(
        &self,
        prefix: &[u8],
        contract: Option<Contract>,
        to: Ring,
    ) -> Result<Document, Refused> {
        // One that is ending goes by the keyspace around it, which must stay in its ring.
        if self.topology.keyspaces().unsettled().is_some() {
            return Err(Refused::Unsettled);
        }
        let shift = Shift { prefix: prefix.to_vec(), contract, to, phase: Phase::Asked, since: 0 };
        Ok(self.by(self.topology.shifting(&shift, Phase::Asked)))
    }

    fn nodes(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.topology.members().iter().map(|member| member.node)
    }

    /// This version, unless it begins a shift that cannot be done. An earlier release could not even read it.
    ///
    /// # Errors
    /// Why it cannot.
    pub(super) fn if_possible(self, known: &Known) -> Result<Document, Failure> {
        let unheard = || self.nodes().find(|node| !known.contains_key(node)).map(Failure::Away);
        let failure = self.shift().and_then(|_| self.hindrance(known).or_else(unheard));
        failure.map_or(Ok(self), Err)
    }

    fn hindrance(&self, known: &Known) -> Option<Failure> {
        let cannot_look = |node: &NodeId| {
            known.get(node).is_some_and(|heard| heard.is_away || heard.bound.found.is_none())
        };
        match self.change {
            Some(_) => Some(Failure::GivenUp),
            None => self.nodes().find(cannot_look).map(Failure::Away),
        }
    }

    /// The next version, by which the shift that is under way has failed; `None`: there is none.
    pub(super) fn shift_failed(&self, why: Failure) -> Option<Document> {
        Some(self.by(self.topology.shifting(self.shift()?, Phase::Failed(why))))
    }

    /// The next version of the shift that is under way. `None`: there is none, or somebody has not looked yet.
    pub(super) fn shifted(&self, known: &Known) -> Option<Document> {
        let shift = self.shift()?;
        let found = |node| known.get(&node)?.bound.found.filter(|one| one.since.0 == shift.since);
        let all: Vec<Option<Found>> = self.nodes().map(found).collect();
        let occupied = all.iter().flatten().any(|one| one.has_keys).then_some(Failure::Occupied);
        if let Some(why) = occupied.or_else(|| self.hindrance(known)) {
            return self.shift_failed(why);
        }
        all.iter().all(Option::is_some).then(|| {
            self.by(match shift.phase {
                Phase::Asked => self.topology.shifting(shift, Phase::Closed),
                Phase::Closed => self.topology.shifting(shift, Phase::Drained),
                Phase::Drained | Phase::Failed(_) => self.topology.shifted(shift),
            })
        })
    }
}

#[cfg(test)]
#[path = "shifting_tests.rs"]
mod tests;
