//! By which contract each key goes on this node: that of its keyspace, and whatever else counts there for now.
//!
//! Requests look it up in every step. Where there are no keyspaces, that is to read one word; else the row that
//! stands last among those up to the key, or one that this lies in:
//!
//! ```text
//!   default       ▲ ▲ ▲
//!   a:  ──────────┘ │ │        a:x   ─► a:
//!   a:b:  ─► a:     │ │        a:c   ─► a:b: no ─► a:
//!   c:  ────────────┴─┘        b     ─► a:b: no ─► a: no ─► default
//! ```

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};

use crate::base::id::VnodeId;
use crate::ring::contract::Contract;
use crate::ring::database::{Database, name_of};
use crate::ring::homes::Homes;
use crate::ring::side::{Ring, SideRing};
use crate::ring::topology::Topology;

use super::contract::{Override, Quorum, Refusal};
use super::rows::Rows;

/// One keyspace.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
struct Row {
    prefix: Vec<u8>,
    /// Its contract, as [`Quorum::bits`].
    bits: u64,
    /// The place of the one that it lies in.
    around: Option<usize>,
    ring: Ring,
}

/// What follows from the keyspaces of one topology.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
struct Table {
    rows: Vec<Row>,
    homes: Homes,
    /// What satisfies all contracts of each side ring, as [`Quorum::bits`].
    sides: Vec<(SideRing, u64)>,
}

/// See the head of this file.
#[derive(Debug)]
pub struct Contracts {
    /// That of the default keyspace.
    usual: AtomicU64,
    /// What satisfies all of the main ring.
    strictest: AtomicU64,
    /// The number of the table that counts; [`NONE`]: there are no keyspaces.
    table: AtomicU32,
    tables: Rows<Table>,
    /// The table of [`NONE`], at hand.
    empty: Table,
}

/// The number of the empty table.
const NONE: u32 = 0;

/// What satisfies all of `contracts`, with so many copies; others have none here.
fn all_of(contracts: impl IntoIterator<Item = Contract>, copies: usize) -> Option<Quorum> {
    let fitting = contracts.into_iter().filter(|contract| contract.n() >= copies);
    let quorums = fitting.map(|contract| {
        let quorum = quorum_of(contract.scaled(copies));
        if contract.is_majority() { quorum.scaling() } else { quorum }
    });
    quorums.reduce(Quorum::and)
}

fn quorum_of(contract: Contract) -> Quorum {
    Quorum::new(contract.n() as u8, contract.r() as u8, contract.w() as u8)
        .expect("a contract is checked")
}

impl Contracts {
    /// By this topology, and by what the node was told of the default keyspace.
    pub fn new(topology: &Topology, told: &[Contract]) -> Contracts {
        let tables = Rows::default();
        assert_eq!(tables.number(Table::default()), NONE, "the first has the first number");
        let (usual, strictest, table) =
            (AtomicU64::default(), AtomicU64::default(), AtomicU32::new(NONE));
        let contracts = Contracts { usual, strictest, table, tables, empty: Table::default() };
        contracts.adopt(topology, told);
        contracts
    }

    /// Another topology counts.
    pub fn adopt(&self, topology: &Topology, told: &[Contract]) {
        let copies = topology.contract().n();
        // `--r` and `--w` are plain counts, which peers compare in the handshake: they do not scale.
        let told = told.iter().filter(|contract| contract.n() >= copies);
        let told = told.map(|contract| quorum_of(contract.capped(copies)));
        let usual = told.fold(quorum_of(topology.contract()), Quorum::and);
        let mut rows: Vec<Row> = Vec::new();
        for keyspace in topology.keyspaces().all() {
            let around = rows.iter().rposition(|row| keyspace.prefix.starts_with(&row.prefix));
            let (ring, copies) = (keyspace.ring, topology.copies_in(keyspace.ring));
            let own = all_of(keyspace.contract, copies);
            let own = own.unwrap_or_else(|| {
                around.map_or(usual, |around| Quorum::of_bits(rows[around].bits))
            });
            let before = all_of(keyspace.before.iter().copied(), copies);
            let bits = before.map_or(own, |before| own.and(before)).bits();
            rows.push(Row { prefix: keyspace.prefix.clone(), bits, around, ring });
        }
        let sides = topology.side_rings().iter().map(|&side| {
            let all = all_of(topology.contracts_in(Some(side)), topology.copies_in(Some(side)));
            (side, all.expect("the contracts of a ring have its N").bits())
        });
        let main = rows.iter().filter(|row| row.ring.is_none());
        let strictest = main.fold(usual, |all, row| all.and(Quorum::of_bits(row.bits)));
        self.strictest.store(strictest.bits(), Ordering::Release);
        self.usual.store(usual.bits(), Ordering::Release);
        let table = Table { rows, homes: Homes::of(topology), sides: sides.collect() };
        self.table.store(self.tables.number(table), Ordering::Release);
    }

    #[inline]
    fn table(&self) -> &Table {
        match self.table.load(Ordering::Acquire) {
            NONE => &self.empty,
            number => self.tables.row(number),
        }
    }

    /// Where keys lie.
    #[inline]
    pub fn homes(&self) -> &Homes {
        &self.table().homes
    }

    /// The contract of the default keyspace.
    #[inline]
    pub fn usual(&self) -> Quorum {
        Quorum::of_bits(self.usual.load(Ordering::Acquire))
    }

    /// What satisfies the contracts of all keyspaces of the main ring: for what is decided for many keys at once.
    pub fn strictest(&self) -> Quorum {
        Quorum::of_bits(self.strictest.load(Ordering::Acquire))
    }

    /// The same of a vnode's ring.
    pub fn strictest_at(&self, vnode: VnodeId) -> Quorum {
        let side = self.table().sides.iter().find(|(side, _)| side.has(vnode));
        side.map_or_else(|| self.strictest(), |(_, bits)| Quorum::of_bits(*bits))
    }

    /// Those of all keyspaces of the main ring, each once.
    pub fn each(&self) -> Vec<Quorum> {
        let mut all = vec![self.usual()];
        for row in self.table().rows.iter().filter(|row| row.ring.is_none()) {
            let quorum = Quorum::of_bits(row.bits);
            if !all.contains(&quorum) {
                all.push(quorum);
            }
        }
        all
    }

    /// Whether there are any but the default one.
    #[inline]
    pub fn are_several(&self) -> bool {
        self.table.load(Ordering::Acquire) != NONE
    }

    /// The contract of a key, by the name that it is stored under.
    pub fn of(&self, stored: &[u8]) -> Quorum {
        let rows = &self.table().rows;
        if rows.is_empty() || Database::of(stored) == Database::OWN {
            return self.usual();
        }
        let key = name_of(stored);
        let mut at = rows.partition_point(|row| row.prefix[..] <= *key).checked_sub(1);
        while let Some(row) = at.map(|at| &rows[at]) {
            if key.starts_with(&row.prefix) {
                return Quorum::of_bits(row.bits);
            }
            at = row.around;
        }
        self.usual()
    }

    /// Whether any keyspace grants these wishes.
    ///
    /// # Errors
    /// None does, and why the default one does not.
    pub fn check(&self, asked: Override) -> Result<(), Refusal> {
        let rows = &self.table().rows;
        self.usual().check(asked).or_else(|why| {
            let grants = |row: &Row| Quorum::of_bits(row.bits).check(asked).is_ok();
            if rows.iter().any(grants) { Ok(()) } else { Err(why) }
        })
    }

    /// What satisfies the contracts of all these keys; `None`: there are none.
    pub fn of_all<'k>(&self, stored: impl Iterator<Item = &'k [u8]>) -> Option<Quorum> {
        stored.map(|key| self.of(key)).reduce(Quorum::and)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::base::id::NodeId;
    use crate::ring::keyspaces::Keyspaces;
    use crate::ring::member::Member;

    fn contract(r: usize, w: usize) -> Contract {
        Contract::new(3, r, w).unwrap()
    }

    fn topology(members: u16, keyspaces: Keyspaces) -> Topology {
        let members = (1..=members).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let first = Topology::from_members("t", members, 1, Contract::default()).unwrap();
        let contract = first.contract();
        first.bound_by(contract, keyspaces)
    }

    fn numbers(quorum: Quorum) -> (u8, u8, u8) {
        (quorum.n, quorum.r, quorum.w)
    }

    #[test]
    fn without_keyspaces_there_is_one_contract() {
        let topology = topology(3, Keyspaces::default());
        let contracts = Contracts::new(&topology, &[Contract::default()]);
        assert!(!contracts.are_several());
        assert_eq!([contracts.of(b"a"), contracts.strictest()], [Quorum::DEFAULT; 2]);
        contracts.adopt(&topology, &[contract(2, 2)]);
        assert_eq!(numbers(contracts.usual()), (3, 2, 2), "the flags go before the topology");
        contracts.adopt(&topology, &[Contract::new(2, 2, 2).unwrap()]);
        assert_eq!(contracts.usual(), Quorum::DEFAULT, "N is the cluster's");
    }

    #[test]
    fn keys_of_every_database_go_by_their_names() {
        let strict = Keyspaces::default()
            .with(b"q:", contract(2, 2), Contract::default(), 2)
            .unwrap()
            .settled(|_| true)
            .unwrap();
        let contracts = Contracts::new(&topology(3, strict.clone()), &[]);
        for database in [0, 3] {
            assert!(contracts.of(&Database(database).stored(b"q:a")).strict());
            assert!(!contracts.of(&Database(database).stored(b"a")).strict());
        }
        assert!(!contracts.of(&Database::OWN.stored(b"q:a")).strict());
        assert_eq!(numbers(contracts.strictest()), (3, 2, 2));
        assert_eq!(contracts.each(), [contracts.usual(), contracts.of(b"q:")]);
        let alone = Contracts::new(&topology(1, strict), &[]);
        assert_eq!(numbers(alone.of(b"q:a")), (1, 1, 1));
    }

    #[test]
    fn majority_keyspace_asks_a_majority_of_any_replica_list() {
        let majorities = Contract::new(5, 3, 3).unwrap();
        assert_eq!(numbers(all_of([majorities], 3).unwrap()), (3, 2, 2));
        // The cluster grows, and a vnode still has its three old replicas.
        let growing = Quorum::of_bits(all_of([majorities], 5).unwrap().bits());
        let asked = |quorum: Quorum| (quorum.usual(3).r, quorum.usual(3).w, quorum.usual(3).hold);
        assert_eq!(asked(growing), (2, 2, 2));
        let with_another = all_of([majorities, Contract::new(5, 4, 4).unwrap()], 5).unwrap();
        assert_eq!(asked(with_another), (3, 3, 2));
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
            let contracts = Contracts::new(&topology(3, all), &[]);
            prop_assert_eq!(numbers(contracts.of(key.as_bytes())), expected);
        }
    }
}
