//! By which contracts the members go, and when an earlier one is over.
//!
//! ```text
//!  --r, --w of all members ──┐
//!                            ├─► all say the new one, and have compared their copies ─► the next version has it alone
//!  a keyspace made, dropped ─┘
//! ```
//!
//! Invariant: a member asks for as much as the document's contracts do, whatever its flags say. So what the document
//! counts on where vnodes move, no write and no read was content with less of.

use crate::base::id::VnodeId;
use crate::base::wire::{Cursor, Put, WireError};
use crate::ring::contract::Contract;
use crate::ring::keyspaces::{contract, put_contract};
use crate::ring::topology::Epoch;

use super::document::Document;
use super::steps::{Heard, Known, read_fence, sources};

/// What a member says of its contracts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Bound {
    /// What its flags say of the default keyspace: one, or two while that is changed. None: an earlier build.
    pub told: Vec<Contract>,
    /// It has compared its copies with all others since it went by this version; 0: since no other contract came to
    /// count.
    pub compared: Epoch,
    /// What it has last found for a shift. None: an earlier build, which knows of none.
    pub found: Option<Found>,
}

/// A member has done what a phase of a [shift](crate::ring::shift) asks of it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Found {
    /// The epoch that began the phase.
    pub since: Epoch,
    /// Whether it has a key of the prefix.
    pub has_keys: bool,
}

/// Most contracts that a member may name.
const TOLD_MAX: u8 = 8;

impl Bound {
    /// Appends it.
    pub fn encode(&self, out: &mut impl Put) {
        out.put_u8(self.told.len() as u8);
        self.told.iter().for_each(|contract| put_contract(*contract, out));
        out.put_varint(self.compared.0);
        if let Some(found) = self.found {
            out.put_varint(found.since.0);
            out.put_u8(u8::from(found.has_keys));
        }
    }

    /// Reads it; earlier builds end before.
    ///
    /// # Errors
    /// There is none.
    pub fn decode(at: &mut Cursor<'_>) -> Result<Bound, WireError> {
        if at.is_empty() {
            return Ok(Bound::default());
        }
        let count = at.u8()?;
        if count > TOLD_MAX {
            return Err(WireError::Malformed("count of contracts"));
        }
        let told = (0..count).map(|_| contract(at)).collect::<Result<_, _>>()?;
        let compared = Epoch(at.varint()?);
        let found = match at.is_empty() {
            true => None,
            false => Some(Found { since: Epoch(at.varint()?), has_keys: at.u8()? != 0 }),
        };
        Ok(Bound { told, compared, found })
    }
}

impl Document {
    /// Every contract that counts for any key of a vnode, both as it is capped to a list of so many
    /// replicas and as it is scaled to one: requests may follow either, so fences must cover both.
    fn contracts_on(&self, vnode: VnodeId, replicas: usize) -> impl Iterator<Item = Contract> + '_ {
        self.contracts(vnode).flat_map(move |contract| [contract, contract.scaled(replicas)])
    }

    /// Every contract that counts for any key of a vnode.
    fn contracts(&self, vnode: VnodeId) -> impl Iterator<Item = Contract> + '_ {
        let ring = self.topology.ring_at(vnode);
        self.topology.contracts_in(ring).chain(ring.is_none().then_some(self.contract))
    }

    /// From how many of `replicas` that know a row a new one takes the vnode over, whatever is in it: [`sources`].
    pub fn sources(&self, vnode: VnodeId, replicas: usize) -> usize {
        self.contracts_on(vnode, replicas)
            .map(|contract| sources(contract, replicas))
            .max()
            .unwrap_or(replicas)
    }

    /// How many of `replicas` must know a row, so that no read by the one before can be completed, whatever it reads.
    pub fn read_fence(&self, vnode: VnodeId, replicas: usize) -> usize {
        self.contracts_on(vnode, replicas)
            .map(|contract| read_fence(contract, replicas))
            .max()
            .unwrap_or(replicas)
    }

    /// The next version, by which earlier contracts are over. `None`: there are none such, or somebody may still need
    /// them.
    pub(super) fn settled(&self, known: &Known) -> Option<Document> {
        if self.change.is_some() {
            // What moves counts on them.
            return None;
        }
        let members = self.topology.members().iter();
        let heard =
            members.map(|member| known.get(&member.node)).collect::<Option<Vec<&Heard>>>()?;
        if heard.iter().any(|heard| heard.epoch < self.epoch()) {
            return None;
        }
        let is_compared = |since| heard.iter().all(|heard| heard.bound.compared.0 >= since);
        let told = heard.first().and_then(|first| match first.bound.told[..] {
            [told] => Some(told),
            _ => None,
        });
        let all_say = |told: &Contract| heard.iter().all(|heard| heard.bound.told == [*told]);
        let is_new = |told: &Contract| *told != self.contract && told.n() == self.contract.n();
        let contract = told.filter(is_new).filter(all_say).filter(|_| is_compared(1));
        let keyspaces = self.topology.keyspaces().settled(is_compared);
        if contract.is_none() && keyspaces.is_none() {
            return None;
        }
        let contract = contract.unwrap_or(self.contract);
        let keyspaces = keyspaces.unwrap_or_else(|| self.topology.keyspaces().clone());
        let kept = contract.capped(self.topology.contract().n());
        Some(Document { topology: self.topology.bound_by(kept, keyspaces), contract, change: None })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::base::id::NodeId;
    use crate::ring::member::Member;
    use crate::ring::topology::Topology;

    fn contract(r: usize, w: usize) -> Contract {
        Contract::new(3, r, w).unwrap()
    }

    fn founding() -> Document {
        let members = (1..=3).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let topology = Topology::from_members("t", members, 4, Contract::default()).unwrap();
        Document::founding(topology, Contract::default())
    }

    /// What all say: each went by that version, was told that, and compared its copies since.
    fn known(epoch: u64, told: [&[Contract]; 3], compared: u64) -> Known {
        let heard = |told: &&[Contract]| {
            let bound = Bound { told: told.to_vec(), compared: Epoch(compared), found: None };
            Heard { epoch: Epoch(epoch), bound, ..Heard::default() }
        };
        (1..).map(NodeId).zip(told.iter().map(heard)).collect()
    }

    #[test]
    fn the_flags_of_all_lead_the_document() {
        let (old, new, document) = (Contract::default(), contract(2, 2), founding());
        for (told, compared) in [
            ([&[old][..]; 3], 1),
            ([&[old, new][..]; 3], 1),
            ([&[new], &[new], &[new, old]], 1),
            ([&[new], &[new], &[]], 1),
            ([&[new]; 3], 0),
        ] {
            assert_eq!(document.settled(&known(1, told, compared)), None, "{told:?} {compared}");
        }
        let next = document.settled(&known(1, [&[new]; 3], 1)).expect("all say so");
        assert_eq!((next.epoch(), next.contract, next.topology.contract()), (Epoch(2), new, new));
        assert_eq!(next.settled(&known(1, [&[old]; 3], 1)), None, "they do not know it yet");
        let mut two = known(1, [&[new]; 3], 1);
        two.remove(&NodeId(3));
        assert_eq!(document.settled(&two), None, "n3 may go by the old one");
    }

    #[test]
    fn a_keyspace_is_settled_when_all_have_compared_their_copies() {
        let (old, strict) = (Contract::default(), contract(2, 2));
        let made = founding().with_keyspace(b"q:", strict, None).unwrap();
        assert_eq!((made.epoch(), made.topology.keyspaces().unsettled()), (Epoch(2), Some(2)));
        assert_eq!(made.settled(&known(2, [&[old]; 3], 1)), None);
        let settled = made.settled(&known(2, [&[old]; 3], 2)).expect("all have compared");
        assert_eq!(settled.topology.keyspaces().unsettled(), None);
        let dropped = settled.without_keyspace(b"q:").unwrap();
        assert_eq!(
            dropped.contracts(VnodeId(0)).filter(|one| *one == strict).count(),
            1,
            "it still counts"
        );
        let gone = dropped.settled(&known(4, [&[old]; 3], 4)).expect("all have compared");
        assert!(gone.topology.keyspaces().all().is_empty());
    }

    #[test]
    fn fences_cover_majorities_of_fewer_copies() {
        let document = Document { contract: Contract::new(5, 3, 3).unwrap(), ..founding() };
        let topology = document.topology.bound_by(contract(3, 3), Default::default());
        let document = Document { topology, ..document };
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (3, 2));
    }

    #[test]
    fn fences_hold_for_the_most_demanding_keyspace() {
        let document = founding();
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (2, 2));
        let document = document.with_keyspace(b"cache:", contract(1, 1), None).unwrap();
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (3, 3));
        let document = founding().with_keyspace(b"q:", contract(1, 3), None).unwrap();
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (2, 3));
    }
}
