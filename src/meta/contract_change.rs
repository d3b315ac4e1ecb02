//! Contract (N/R/W) changes: what the members report, and when an old contract is retired.
//!
//! ```text
//!  --r, --w of all members ───┐   all report the new contract     the next version
//!                             ├─► and have synced their replicas ─► has only the new one
//!  keyspace created, dropped ─┘
//! ```
//!
//! Invariant: a member requires quorums at least as large as the document's contracts do, whatever
//! its flags say. So no read or write has completed with a smaller quorum than vnode migration
//! assumes.

use kvorum_base::id::VnodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::contract::Contract;
use kvorum_ring::keyspaces::{decode_contract, put_contract};
use kvorum_ring::topology::Epoch;

use super::document::TopologyDocument;
use super::migration::{MigrationReport, MigrationReports, read_fence, sources_needed};

/// A member's report on its contracts.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ContractReport {
    /// The default keyspace's contracts according to its flags: one, or two during a change. Empty
    /// for older builds.
    pub configured: Vec<Contract>,
    /// The member has run anti-entropy with all its peers since it applied this epoch. 0: not since
    /// a contract was last added.
    pub synced_since: Epoch,
    /// Its latest check for a prefix move. `None` for older builds, which do not support prefix
    /// moves.
    pub prefix_check: Option<PrefixCheck>,
}

/// Confirms that a member has completed a phase of a [prefix move](kvorum_ring::prefix_move).
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct PrefixCheck {
    /// The epoch that started the phase.
    pub since: Epoch,
    /// Whether the member stores a key with the prefix.
    pub has_keys: bool,
}

/// Maximum number of contracts in a report.
const CONTRACTS_MAX: u8 = 8;

impl ContractReport {
    /// Appends the encoded report.
    pub fn encode(&self, out: &mut impl WireWrite) {
        out.put_u8(self.configured.len() as u8);
        self.configured.iter().for_each(|contract| put_contract(*contract, out));
        out.put_varint(self.synced_since.0);
        if let Some(found) = self.prefix_check {
            out.put_varint(found.since.0);
            out.put_u8(u8::from(found.has_keys));
        }
    }

    /// Decodes a report. Older builds omit it, or its last part.
    ///
    /// # Errors
    /// The input is malformed.
    pub fn decode(at: &mut Cursor<'_>) -> Result<ContractReport, WireError> {
        if at.is_empty() {
            return Ok(ContractReport::default());
        }
        let count = at.u8()?;
        if count > CONTRACTS_MAX {
            return Err(WireError::Malformed("count of contracts"));
        }
        let configured = (0..count).map(|_| decode_contract(at)).collect::<Result<_, _>>()?;
        let synced_since = Epoch(at.varint()?);
        let prefix_check = match at.is_empty() {
            true => None,
            false => Some(PrefixCheck { since: Epoch(at.varint()?), has_keys: at.u8()? != 0 }),
        };
        Ok(ContractReport { configured, synced_since, prefix_check })
    }
}

impl TopologyDocument {
    /// Every contract in force for any key of a vnode, both capped and scaled to `replicas`:
    /// requests may follow either, so fences must cover both.
    fn contracts_on(&self, vnode: VnodeId, replicas: usize) -> impl Iterator<Item = Contract> + '_ {
        self.contracts(vnode).flat_map(move |contract| [contract, contract.scaled(replicas)])
    }

    /// Every contract in force for any key of a vnode.
    fn contracts(&self, vnode: VnodeId) -> impl Iterator<Item = Contract> + '_ {
        let ring = self.topology.ring_at(vnode);
        self.topology.contracts_in(ring).chain(ring.is_none().then_some(self.contract))
    }

    /// How many of `replicas` fenced replicas a new one must fetch the vnode from: the maximum of
    /// [`sources_needed`] over its contracts.
    pub fn sources(&self, vnode: VnodeId, replicas: usize) -> usize {
        self.contracts_on(vnode, replicas)
            .map(|contract| sources_needed(contract, replicas))
            .max()
            .unwrap_or(replicas)
    }

    /// How many of `replicas` must apply a placement before no read under the previous one can
    /// complete, for any key.
    pub(crate) fn read_fence(&self, vnode: VnodeId, replicas: usize) -> usize {
        self.contracts_on(vnode, replicas)
            .map(|contract| read_fence(contract, replicas))
            .max()
            .unwrap_or(replicas)
    }

    /// The next version, which retires old contracts. `None` if there are none, or a member may
    /// still need them.
    pub(super) fn retire_contracts(&self, reports: &MigrationReports) -> Option<TopologyDocument> {
        if self.change.is_some() {
            // Moving vnodes rely on the old contracts.
            return None;
        }
        let members = self.topology.members().iter();
        let report = members
            .map(|member| reports.get(&member.node))
            .collect::<Option<Vec<&MigrationReport>>>()?;
        if report.iter().any(|report| report.epoch < self.epoch()) {
            return None;
        }
        let is_compared =
            |since| report.iter().all(|report| report.contracts.synced_since.0 >= since);
        let configured = report.first().and_then(|first| match first.contracts.configured[..] {
            [configured] => Some(configured),
            _ => None,
        });
        let all_agree = |configured: &Contract| {
            report.iter().all(|report| report.contracts.configured == [*configured])
        };
        let is_new = |configured: &Contract| {
            *configured != self.contract && configured.n() == self.contract.n()
        };
        let contract = configured.filter(is_new).filter(all_agree).filter(|_| is_compared(1));
        let keyspaces = self.topology.keyspaces().settled(is_compared);
        if contract.is_none() && keyspaces.is_none() {
            return None;
        }
        let contract = contract.unwrap_or(self.contract);
        let keyspaces = keyspaces.unwrap_or_else(|| self.topology.keyspaces().clone());
        let capped = contract.capped(self.topology.contract().n());
        Some(TopologyDocument {
            topology: self.topology.next_with_contracts(capped, keyspaces),
            contract,
            change: None,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_base::id::NodeId;
    use kvorum_ring::member::Member;
    use kvorum_ring::topology::Topology;

    fn contract(r: usize, w: usize) -> Contract {
        Contract::new(3, r, w).unwrap()
    }

    fn founding() -> TopologyDocument {
        let members = (1..=3).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let topology = Topology::from_members("t", members, 4, Contract::default()).unwrap();
        TopologyDocument::initial(topology, Contract::default())
    }

    /// Reports of three members with this applied epoch, these configured contracts and this sync
    /// epoch.
    fn known(epoch: u64, configured: [&[Contract]; 3], compared: u64) -> MigrationReports {
        let report = |configured: &&[Contract]| {
            let contracts = ContractReport {
                configured: configured.to_vec(),
                synced_since: Epoch(compared),
                prefix_check: None,
            };
            MigrationReport { epoch: Epoch(epoch), contracts, ..MigrationReport::default() }
        };
        (1..).map(NodeId).zip(configured.iter().map(report)).collect()
    }

    #[test]
    fn contract_changes_when_all_members_configure_it() {
        let (old, new, document) = (Contract::default(), contract(2, 2), founding());
        for (configured, compared) in [
            ([&[old][..]; 3], 1),
            ([&[old, new][..]; 3], 1),
            ([&[new], &[new], &[new, old]], 1),
            ([&[new], &[new], &[]], 1),
            ([&[new]; 3], 0),
        ] {
            assert_eq!(
                document.retire_contracts(&known(1, configured, compared)),
                None,
                "{configured:?} {compared}"
            );
        }
        let next = document.retire_contracts(&known(1, [&[new]; 3], 1)).expect("all say so");
        assert_eq!((next.epoch(), next.contract, next.topology.contract()), (Epoch(2), new, new));
        assert_eq!(
            next.retire_contracts(&known(1, [&[old]; 3], 1)),
            None,
            "they do not know it yet"
        );
        let mut two = known(1, [&[new]; 3], 1);
        two.remove(&NodeId(3));
        assert_eq!(document.retire_contracts(&two), None, "n3 may go by the old one");
    }

    #[test]
    fn keyspace_settles_after_all_members_sync() {
        let (old, strict) = (Contract::default(), contract(2, 2));
        let made = founding().with_keyspace(b"q:", strict, None).unwrap();
        assert_eq!((made.epoch(), made.topology.keyspaces().unsettled()), (Epoch(2), Some(2)));
        assert_eq!(made.retire_contracts(&known(2, [&[old]; 3], 1)), None);
        let settled = made.retire_contracts(&known(2, [&[old]; 3], 2)).expect("all have compared");
        assert_eq!(settled.topology.keyspaces().unsettled(), None);
        let dropped = settled.without_keyspace(b"q:").unwrap();
        assert_eq!(
            dropped.contracts(VnodeId(0)).filter(|one| *one == strict).count(),
            1,
            "it still counts"
        );
        let gone = dropped.retire_contracts(&known(4, [&[old]; 3], 4)).expect("all have compared");
        assert!(gone.topology.keyspaces().all().is_empty());
    }

    #[test]
    fn fences_cover_majorities_of_fewer_copies() {
        let document = TopologyDocument { contract: Contract::new(5, 3, 3).unwrap(), ..founding() };
        let topology = document.topology.next_with_contracts(contract(3, 3), Default::default());
        let document = TopologyDocument { topology, ..document };
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (3, 2));
    }

    #[test]
    fn fences_cover_strictest_keyspace() {
        let document = founding();
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (2, 2));
        let document = document.with_keyspace(b"cache:", contract(1, 1), None).unwrap();
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (3, 3));
        let document = founding().with_keyspace(b"q:", contract(1, 3), None).unwrap();
        assert_eq!((document.sources(VnodeId(0), 3), document.read_fence(VnodeId(0), 3)), (2, 3));
    }
}
