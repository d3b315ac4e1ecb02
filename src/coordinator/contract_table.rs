//! Maps each key to the contract in force on this node: its keyspace's, joined with any other that
//! still applies during a change.
//!
//! Requests do this lookup at every step. Without keyspaces it reads one word. Otherwise it finds
//! the last prefix that sorts at or before the key, and follows the enclosing prefixes until one
//! matches:
//!
//! ```text
//!   default       ▲ ▲ ▲
//!   a:  ──────────┘ │ │        a:x   ─► a:
//!   a:b:  ─► a:     │ │        a:c   ─► a:b: no ─► a:
//!   c:  ────────────┴─┘        b     ─► a:b: no ─► a: no ─► default
//! ```

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::VnodeId;
use kvorum_ring::contract::Contract;
use kvorum_ring::database::{Database, name_of};
use kvorum_ring::key_placement::KeyPlacement;
use kvorum_ring::keyspace_ring::{KeyspaceRing, Ring};
use kvorum_ring::topology::Topology;

use super::append_only_table::AppendOnlyTable;
use super::quorum::{Quorum, QuorumError, QuorumOverride};

/// One keyspace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct KeyspaceEntry {
    prefix: Vec<u8>,
    /// Its contract, as [`Quorum::to_bits`].
    bits: u64,
    /// Index of the enclosing keyspace.
    parent: Option<usize>,
    ring: Ring,
}

/// The contracts and the key placement derived from one topology.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct ContractSnapshot {
    entries: Vec<KeyspaceEntry>,
    placement: KeyPlacement,
    /// The joint contract of each keyspace ring, as [`Quorum::to_bits`].
    keyspace_rings: Vec<(KeyspaceRing, u64)>,
}

/// Lock-free lookup of a key's contract by longest prefix.
#[derive(Debug)]
pub struct ContractTable {
    /// The contract of the default keyspace.
    default_contract: AtomicU64,
    /// The joint contract of all keyspaces on the main ring.
    strictest: AtomicU64,
    /// Index of the current snapshot; [`NONE`] if there are no keyspaces.
    table: AtomicU32,
    tables: AppendOnlyTable<ContractSnapshot>,
    /// The snapshot for [`NONE`], kept inline for fast access.
    empty: ContractSnapshot,
}

/// Index of the empty snapshot.
const NONE: u32 = 0;

/// The joint quorum of `contracts`, scaled to `copies` replicas. Contracts with a smaller N are
/// ignored.
fn joint_quorum(
    contracts: impl IntoIterator<Item = Contract>,
    copies: usize,
    is_per_region: bool,
) -> Option<Quorum> {
    let fitting = contracts.into_iter().filter(|contract| contract.n() >= copies);
    let quorums = fitting.map(|contract| {
        let quorum =
            quorum_of(contract.scaled(copies), is_per_region && contract.counts_per_region());
        if contract.is_majority() { quorum.scaling() } else { quorum }
    });
    quorums.reduce(Quorum::and)
}

/// `is_per_region`: other regions have replicas too, so even a single one can be stale.
fn quorum_of(contract: Contract, is_per_region: bool) -> Quorum {
    let quorum = Quorum::new(contract.n() as u8, contract.r() as u8, contract.w() as u8)
        .expect("contracts are validated on creation");
    if is_per_region { quorum.without_guarantee() } else { quorum }
}

impl ContractTable {
    /// Builds the table from a topology and the contracts configured for the default keyspace.
    pub fn new(topology: &Topology, configured: &[Contract]) -> ContractTable {
        let tables = AppendOnlyTable::default();
        assert_eq!(
            tables.intern(ContractSnapshot::default()),
            NONE,
            "the empty snapshot must have index 0"
        );
        let (default_contract, strictest, table) =
            (AtomicU64::default(), AtomicU64::default(), AtomicU32::new(NONE));
        let contracts = ContractTable {
            default_contract,
            strictest,
            table,
            tables,
            empty: ContractSnapshot::default(),
        };
        contracts.apply_topology(topology, configured);
        contracts
    }

    /// Rebuilds the table for a new topology.
    pub fn apply_topology(&self, topology: &Topology, configured: &[Contract]) {
        let copies = topology.contract().n();
        // `--r` and `--w` are plain counts, which peers compare in the handshake: they do not
        // scale.
        let configured = configured.iter().filter(|contract| contract.n() >= copies);
        let capped = |contract: &Contract| {
            quorum_of(
                contract.capped(copies),
                topology.is_per_region(None) && contract.counts_per_region(),
            )
        };
        let usual = configured.map(capped).fold(capped(&topology.contract()), Quorum::and);
        let mut entries: Vec<KeyspaceEntry> = Vec::new();
        for keyspace in topology.keyspaces().all() {
            let parent =
                entries.iter().rposition(|entry| keyspace.prefix.starts_with(&entry.prefix));
            let (ring, copies) = (keyspace.ring, topology.replica_count_in(keyspace.ring));
            let own = joint_quorum(keyspace.contract, copies, topology.is_per_region(ring));
            let own = own.unwrap_or_else(|| {
                parent.map_or(usual, |parent| Quorum::from_bits(entries[parent].bits))
            });
            let before = joint_quorum(
                keyspace.previous.iter().copied(),
                copies,
                topology.is_per_region(ring),
            );
            let bits = before.map_or(own, |before| own.and(before)).to_bits();
            entries.push(KeyspaceEntry { prefix: keyspace.prefix.clone(), bits, parent, ring });
        }
        let sides = topology.keyspace_rings().iter().map(|&side| {
            let all = joint_quorum(
                topology.contracts_in(Some(side)),
                topology.replica_count_in(Some(side)),
                topology.is_per_region(Some(side)),
            );
            (side, all.expect("the contracts of a ring have its N").to_bits())
        });
        let main = entries.iter().filter(|entry| entry.ring.is_none());
        let strictest = main.fold(usual, |all, entry| all.and(Quorum::from_bits(entry.bits)));
        self.strictest.store(strictest.to_bits(), Ordering::Release);
        self.default_contract.store(usual.to_bits(), Ordering::Release);
        let table = ContractSnapshot {
            entries,
            placement: KeyPlacement::of(topology),
            keyspace_rings: sides.collect(),
        };
        self.table.store(self.tables.intern(table), Ordering::Release);
    }

    #[inline]
    fn table(&self) -> &ContractSnapshot {
        match self.table.load(Ordering::Acquire) {
            NONE => &self.empty,
            number => {
                cold_path();
                self.tables.get(number)
            }
        }
    }

    /// The mapping from keys to rings and vnodes.
    #[inline]
    pub fn placement(&self) -> &KeyPlacement {
        &self.table().placement
    }

    /// The contract of the default keyspace.
    #[inline]
    pub fn default_contract(&self) -> Quorum {
        Quorum::from_bits(self.default_contract.load(Ordering::Acquire))
    }

    /// The joint contract of all keyspaces on the main ring, for decisions that cover many keys at
    /// once.
    pub fn strictest(&self) -> Quorum {
        Quorum::from_bits(self.strictest.load(Ordering::Acquire))
    }

    /// The same for the ring that contains `vnode`.
    pub fn strictest_at(&self, vnode: VnodeId) -> Quorum {
        let side = self.table().keyspace_rings.iter().find(|(side, _)| side.contains(vnode));
        side.map_or_else(|| self.strictest(), |(_, bits)| Quorum::from_bits(*bits))
    }

    /// The distinct contracts of the keyspaces on the main ring.
    pub fn distinct(&self) -> Vec<Quorum> {
        let mut all = vec![self.default_contract()];
        for entry in self.table().entries.iter().filter(|entry| entry.ring.is_none()) {
            let quorum = Quorum::from_bits(entry.bits);
            if !all.contains(&quorum) {
                all.push(quorum);
            }
        }
        all
    }

    /// Whether any keyspace exists besides the default one.
    #[inline]
    pub fn has_keyspaces(&self) -> bool {
        self.table.load(Ordering::Acquire) != NONE
    }

    /// The contract of a key, given its stored name.
    pub fn for_key(&self, stored: &[u8]) -> Quorum {
        let entries = &self.table().entries;
        if entries.is_empty() || Database::of(stored) == Database::INTERNAL {
            return self.default_contract();
        }
        let key = name_of(stored);
        let mut at = entries.partition_point(|entry| entry.prefix[..] <= *key).checked_sub(1);
        while let Some(entry) = at.map(|at| &entries[at]) {
            if key.starts_with(&entry.prefix) {
                return Quorum::from_bits(entry.bits);
            }
            at = entry.parent;
        }
        self.default_contract()
    }

    /// Checks that at least one keyspace allows this override.
    ///
    /// # Errors
    /// No keyspace allows it. The error is that of the default keyspace.
    pub fn check(&self, requested: QuorumOverride) -> Result<(), QuorumError> {
        let entries = &self.table().entries;
        self.default_contract().check(requested).or_else(|why| {
            let grants =
                |entry: &KeyspaceEntry| Quorum::from_bits(entry.bits).check(requested).is_ok();
            if entries.iter().any(grants) { Ok(()) } else { Err(why) }
        })
    }

    /// The joint contract of these keys; `None` if there are no keys.
    pub fn for_keys<'k>(&self, stored: impl Iterator<Item = &'k [u8]>) -> Option<Quorum> {
        stored.map(|key| self.for_key(key)).reduce(Quorum::and)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use kvorum_base::id::NodeId;
    use kvorum_ring::keyspaces::Keyspaces;
    use kvorum_ring::member::Member;

    fn contract(r: usize, w: usize) -> Contract {
        Contract::new(3, r, w).unwrap()
    }

    fn topology(members: u16, keyspaces: Keyspaces) -> Topology {
        let members = (1..=members).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let first = Topology::from_members("t", members, 1, Contract::default()).unwrap();
        let contract = first.contract();
        first.next_with_contracts(contract, keyspaces)
    }

    fn numbers(quorum: Quorum) -> (u8, u8, u8) {
        (quorum.n, quorum.r, quorum.w)
    }

    #[test]
    fn default_contract_applies_without_keyspaces() {
        let topology = topology(3, Keyspaces::default());
        let contracts = ContractTable::new(&topology, &[Contract::default()]);
        assert!(!contracts.has_keyspaces());
        assert_eq!([contracts.for_key(b"a"), contracts.strictest()], [Quorum::DEFAULT; 2]);
        contracts.apply_topology(&topology, &[contract(2, 2)]);
        assert_eq!(
            numbers(contracts.default_contract()),
            (3, 2, 2),
            "flags take precedence over the topology"
        );
        contracts.apply_topology(&topology, &[Contract::new(2, 2, 2).unwrap()]);
        assert_eq!(contracts.default_contract(), Quorum::DEFAULT, "N is the cluster's");
    }

    #[test]
    fn prefix_matches_key_name_in_every_database() {
        let strict = Keyspaces::default()
            .with(b"q:", contract(2, 2), Contract::default(), 2)
            .unwrap()
            .settled(|_| true)
            .unwrap();
        let contracts = ContractTable::new(&topology(3, strict.clone()), &[]);
        for database in [0, 3] {
            assert!(contracts.for_key(&Database(database).stored(b"q:a")).is_strict());
            assert!(!contracts.for_key(&Database(database).stored(b"a")).is_strict());
        }
        assert!(!contracts.for_key(&Database::INTERNAL.stored(b"q:a")).is_strict());
        assert_eq!(numbers(contracts.strictest()), (3, 2, 2));
        assert_eq!(contracts.distinct(), [contracts.default_contract(), contracts.for_key(b"q:")]);
        let alone = ContractTable::new(&topology(1, strict), &[]);
        assert_eq!(numbers(alone.for_key(b"q:a")), (1, 1, 1));
    }

    #[test]
    fn majority_keyspace_requires_majority_of_any_replica_list() {
        let majorities = Contract::new(5, 3, 3).unwrap();
        assert_eq!(numbers(joint_quorum([majorities], 3, false).unwrap()), (3, 2, 2));
        // The cluster grows, and a vnode still has its three old replicas.
        let growing = Quorum::from_bits(joint_quorum([majorities], 5, false).unwrap().to_bits());
        let requested = |quorum: Quorum| {
            (quorum.default_for(3).r, quorum.default_for(3).w, quorum.default_for(3).read_copies)
        };
        assert_eq!(requested(growing), (2, 2, 2));
        let with_another =
            joint_quorum([majorities, Contract::new(5, 4, 4).unwrap()], 5, false).unwrap();
        assert_eq!(requested(with_another), (3, 3, 2));
    }

    proptest! {
        #[test]
        fn the_longest_prefix_is_found(
            prefixes in proptest::collection::btree_set("[ab]{1,4}", 0..9), key in "[abc]{0,6}"
        ) {
            let default = contract(3, 3);
            let all = prefixes.iter().zip(0..).fold(Keyspaces::default(), |all, (prefix, at)| {
                let own = contract(1 + at % 3, 1 + at / 3);
                all.with(prefix.as_bytes(), own, default, 2).unwrap()
            });
            let all = all.settled(|_| true).unwrap_or(all);
            let found = all.of(key.as_bytes()).map(|one| one.contract.unwrap());
            let expected = found.map_or((3, 1, 2), |one| (3, one.r() as u8, one.w() as u8));
            let contracts = ContractTable::new(&topology(3, all), &[]);
            prop_assert_eq!(numbers(contracts.for_key(key.as_bytes())), expected);
        }
    }
}
