//! What must be the same on every node, as two nodes tell it each other where a link begins.
//!
//! ```text
//!  vnodes u16 │ hash of the members u64 │ of their zones and weights u64
//!  N u8 │ contracts u8 │ { R u8 · W u8 } …       the one in use first
//!  chance u64 │ secrets u8 │ { mark u64 } …      the one in use first
//!  mark of the hash seed u64 │ { the seed, hidden by a secret: u64 } …
//! ```
//!
//! It stands behind the rest of a greeting. The first release says nothing of it, and passes it over.
//!
//! Two nodes agree on R and W if they have one contract in common: so a running cluster can be led from
//! one to the other ([`crate::coordinator::contract`]). The marks of secrets only serve to say how far a
//! change of them has come: who is a member is decided by proofs ([`crate::peer::hello`]). Chance goes
//! into all marks, so that two greetings have none in common.
//!
//! The hash seed follows from the secret that the cluster began with ([`crate::storage::life::claim`]). A node
//! with an empty folder that was only told a later one hears it here. Links can be read by others, so it
//! travels hidden, once for each secret.

use smallvec::SmallVec;

use crate::base::hash::HashSeed;
use crate::base::id::NodeId;
use crate::base::wire::{Cursor, Put, WireError};
use crate::peer::options::Secret;
use crate::ring::contract::Contract;
use crate::ring::topology::Topology;

/// One or two of a kind, the one in use first.
pub(super) type Few<T> = SmallVec<[T; 2]>;

/// The most contracts or secrets that a greeting may name.
const FEW_MAX: u8 = 8;

/// What a node was told.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(in crate::node) struct Terms {
    vnodes: u16,
    members: u64,
    spread: u64,
    /// The contracts that it holds to.
    pub(super) contracts: Few<Contract>,
    /// The marks of the secrets that it takes.
    secrets: Few<u64>,
    seed: u64,
    chance: u64,
    hidden: Few<u64>,
}

impl Terms {
    /// What a node says that holds to these contracts and knows these secrets. `chance` is fresh.
    pub(in crate::node) fn new(
        topology: &Topology,
        contracts: Few<Contract>,
        secrets: &[Secret],
        seed: HashSeed,
        chance: u64,
    ) -> Terms {
        let (mut members, mut spread) = (Vec::new(), Vec::new());
        for member in topology.members() {
            members.put_u16(member.node.0);
            spread.put_bytes(member.zone.as_bytes());
            spread.put_u32(member.weight);
        }
        Terms {
            vnodes: topology.main_vnodes(),
            members: HashSeed(0).key(&members),
            spread: HashSeed(0).key(&spread),
            contracts,
            secrets: secrets.iter().map(|secret| mark_of_secret(secret, chance)).collect(),
            seed: mark_of_seed(seed, chance),
            chance,
            hidden: secrets.iter().map(|secret| seed.0 ^ veil(secret, chance)).collect(),
        }
    }

    pub(in crate::node) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.vnodes);
        out.put_u64(self.members);
        out.put_u64(self.spread);
        out.put_u8(self.contracts[0].n() as u8);
        out.put_u8(self.contracts.len() as u8);
        for contract in &self.contracts {
            out.put_u8(contract.r() as u8);
            out.put_u8(contract.w() as u8);
        }
        out.put_u64(self.chance);
        out.put_u8(self.secrets.len() as u8);
        self.secrets.iter().for_each(|&mark| out.put_u64(mark));
        out.put_u64(self.seed);
        self.hidden.iter().for_each(|&hidden| out.put_u64(hidden));
    }

    /// Reads what ends a greeting; `None`: an earlier release, which says nothing.
    pub(in crate::node) fn decode(at: &mut Cursor<'_>) -> Result<Option<Terms>, WireError> {
        if at.is_empty() {
            return Ok(None);
        }
        let count = |at: &mut Cursor<'_>| match at.u8()? {
            count @ 1..=FEW_MAX => Ok(count),
            _ => Err(WireError::Malformed("terms of a greeting")),
        };
        let (vnodes, members, spread) = (at.u16()?, at.u64()?, at.u64()?);
        let n = usize::from(at.u8()?);
        let contracts = (0..count(at)?)
            .map(|_| {
                let (r, w) = (at.u8()?, at.u8()?);
                Contract::new(n, r.into(), w.into()).map_err(|_| WireError::Malformed("contract"))
            })
            .collect::<Result<_, _>>()?;
        let chance = at.u64()?;
        let of_each = count(at)?;
        let each = |at: &mut Cursor<'_>| (0..of_each).map(|_| at.u64()).collect::<Result<_, _>>();
        let secrets = each(at)?;
        let (seed, hidden) = (at.u64()?, each(at)?);
        Ok(Some(Terms { vnodes, members, spread, contracts, secrets, seed, chance, hidden }))
    }

    /// Why `me`, which was told this, and `peer`, which was told `theirs`, place keys differently, in
    /// words that are the same at both ends.
    pub(super) fn placed_apart(&self, me: NodeId, theirs: &Terms, peer: NodeId) -> Option<String> {
        if me > peer {
            return theirs.placed_apart(peer, self, me);
        }
        if self.members != theirs.members {
            return Some(format!("{me} and {peer} were started with other --members"));
        }
        if self.spread != theirs.spread {
            return Some(format!("{me} and {peer} were told other zones or weights in --members"));
        }
        if let Some(how) = self.cut_apart(me, theirs, peer) {
            return Some(how);
        }
        self.copied_apart(me, theirs, peer)
    }

    fn copied_apart(&self, me: NodeId, theirs: &Terms, peer: NodeId) -> Option<String> {
        let (one, other) = (self.contracts[0].n(), theirs.contracts[0].n());
        (one != other).then(|| told_apart(me, format!("--n {one}"), peer, format!("--n {other}")))
    }

    /// The same if they have other numbers of vnodes, which are never changed.
    pub(super) fn cut_apart(&self, me: NodeId, theirs: &Terms, peer: NodeId) -> Option<String> {
        if me > peer {
            return theirs.cut_apart(peer, self, me);
        }
        let (one, other) = (self.vnodes, theirs.vnodes);
        let flags = || (format!("--vnodes {one}"), format!("--vnodes {other}"));
        (one != other).then(flags).map(|(one, other)| told_apart(me, one, peer, other))
    }

    /// What contracts the two hold to if they have none in common, in words that are the same at both
    /// ends.
    pub(super) fn bound_apart(&self, me: NodeId, theirs: &Terms, peer: NodeId) -> Option<String> {
        if me > peer {
            return theirs.bound_apart(peer, self, me);
        }
        // Where members have changed, all place keys alike, whatever they were told.
        if let Some(how) = self.copied_apart(me, theirs, peer) {
            return Some(how);
        }
        if !self.contracts.iter().any(|contract| theirs.contracts.contains(contract)) {
            let (one, other) = (flags_of(&self.contracts), flags_of(&theirs.contracts));
            let how = "; to change R or W of a running cluster, give both (--r-also, --w-also)";
            return Some(told_apart(me, one, peer, other) + how);
        }
        None
    }

    /// Whether its node takes `secret`.
    pub(super) fn takes(&self, secret: &Secret) -> bool {
        self.secrets.contains(&mark_of_secret(secret, self.chance))
    }

    /// Whether its node proves itself by `secret`.
    pub(super) fn uses(&self, secret: &Secret) -> bool {
        self.secrets[0] == mark_of_secret(secret, self.chance)
    }

    /// Whether its node places keys by `seed`.
    pub(super) fn is_by(&self, seed: HashSeed) -> bool {
        self.seed == mark_of_seed(seed, self.chance)
    }

    /// The hash seed, to whoever knows one of the secrets.
    pub(super) fn seed(&self, secrets: &[Secret]) -> Option<HashSeed> {
        let pairs =
            secrets.iter().flat_map(|one| self.hidden.iter().map(move |hidden| (one, hidden)));
        let mut seeds = pairs.map(|(secret, hidden)| HashSeed(hidden ^ veil(secret, self.chance)));
        seeds.find(|&seed| self.is_by(seed))
    }
}

fn told_apart(me: NodeId, one: String, peer: NodeId, other: String) -> String {
    format!("{me} was started with {one}, {peer} with {other}")
}

fn flags_of(contracts: &[Contract]) -> String {
    let flags = |contract: &Contract| format!("--r {} --w {}", contract.r(), contract.w());
    contracts.iter().map(flags).collect::<Vec<_>>().join(" and also ")
}

fn mark_of_secret(secret: &Secret, chance: u64) -> u64 {
    keyed("kvorum 2026-12 mark of a secret", &secret.0, chance)
}

fn mark_of_seed(seed: HashSeed, chance: u64) -> u64 {
    keyed("kvorum 2026-12 mark of a hash seed", &seed.0.to_le_bytes(), chance)
}

/// What hides a number from those who do not know `secret`, once for each `chance`.
fn veil(secret: &Secret, chance: u64) -> u64 {
    keyed("kvorum 2026-12 veil of a hash seed", &secret.0, chance)
}

fn keyed(purpose: &str, of: &[u8], chance: u64) -> u64 {
    let key = blake3::derive_key(purpose, of);
    let hash = blake3::keyed_hash(&key, &chance.to_le_bytes());
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash is longer"))
}

#[cfg(test)]
mod tests {
    use smallvec::smallvec;

    use crate::ring::member::Member;

    use super::*;

    const ONE: NodeId = NodeId(1);
    const TWO: NodeId = NodeId(2);

    fn contract(n: usize, r: usize, w: usize) -> Contract {
        Contract::new(n, r, w).unwrap()
    }

    fn topology(members: &[u16], zone: &str, vnodes: u16) -> Topology {
        let member = |&id: &u16| Member { zone: zone.into(), ..Member::new(NodeId(id), "h", 6379) };
        let members = members.iter().map(member).collect();
        Topology::from_members("c", members, vnodes, Contract::default()).unwrap()
    }

    fn secrets(words: &[&str]) -> Vec<Secret> {
        words.iter().map(|word| Secret(word.as_bytes().to_vec())).collect()
    }

    fn terms(topology: &Topology, contracts: &[Contract]) -> Terms {
        Terms::new(topology, contracts.into(), &secrets(&["s"]), HashSeed(7), 1)
    }

    #[test]
    fn every_difference_is_named_alike_at_both_ends() {
        let plain = topology(&[1, 2, 3], "a", 64);
        let (here, quorum) = (terms(&plain, &[contract(3, 1, 2)]), contract(3, 2, 2));
        for (other, named) in [
            (terms(&topology(&[1, 2, 4], "a", 64), &[contract(3, 1, 2)]), "other --members"),
            (terms(&topology(&[1, 2, 3], "b", 64), &[contract(3, 1, 2)]), "other zones or weights"),
            (
                terms(&topology(&[1, 2, 3], "a", 128), &[contract(3, 1, 2)]),
                "n1 was started with --vnodes 64, n2 with --vnodes 128",
            ),
            (terms(&plain, &[contract(2, 1, 2)]), "n1 was started with --n 3, n2 with --n 2"),
            (
                terms(&plain, &[quorum]),
                "n1 was started with --r 1 --w 2, n2 with --r 2 --w 2; to change",
            ),
        ] {
            let difference = |one: &Terms, me, two: &Terms, peer| {
                one.placed_apart(me, two, peer).or_else(|| one.bound_apart(me, two, peer))
            };
            let said = difference(&here, ONE, &other, TWO).expect("they differ");
            assert!(said.contains(named), "{said}");
            assert_eq!(difference(&other, TWO, &here, ONE), Some(said));
        }
        let fewer = here.bound_apart(ONE, &terms(&plain, &[contract(2, 1, 2)]), TWO);
        assert!(fewer.is_some_and(|how| how.ends_with("--n 3, n2 with --n 2")));
        let both = terms(&plain, &[quorum, contract(3, 1, 2)]);
        for other in [&here, &both, &terms(&plain, &[quorum])] {
            assert_eq!(both.bound_apart(ONE, other, TWO), None, "they have one in common");
        }
    }

    #[test]
    fn terms_travel_and_may_be_missing() {
        let seed = HashSeed(0x5EED);
        let contracts: Few<Contract> = smallvec![contract(3, 2, 2), contract(3, 1, 3)];
        let told = Terms::new(&topology(&[1, 2], "", 8), contracts, &secrets(&["a", "b"]), seed, 9);
        let mut bytes = Vec::new();
        told.encode(&mut bytes);
        assert_eq!(Terms::decode(&mut Cursor::new(&bytes)), Ok(Some(told.clone())));
        assert_eq!(Terms::decode(&mut Cursor::new(&[])), Ok(None));
        for cut in 1..bytes.len() {
            assert!(Terms::decode(&mut Cursor::new(&bytes[..cut])).is_err(), "{cut}");
        }
        for knows in [&["a"][..], &["b"], &["x", "b"]] {
            assert_eq!(told.seed(&secrets(knows)), Some(seed));
        }
        assert_eq!(told.seed(&secrets(&["x"])), None);
        let [a, b, x] = &secrets(&["a", "b", "x"])[..] else { unreachable!() };
        assert_eq!([a, b, x].map(|secret| told.takes(secret)), [true, true, false]);
        assert_eq!([a, b, x].map(|secret| told.uses(secret)), [true, false, false]);
        assert!(!bytes.windows(2).any(|two| two == [0xED, 0x5E]), "it is hidden");
    }
}
