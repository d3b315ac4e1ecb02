//! Fingerprint of the settings that must match on every node, exchanged in the link handshake.
//!
//! ```text
//!  vnodes u16 │ hash of the members u64 │ of their zones and weights u64
//!  N u8 │ contracts u8 │ { R u8 · W u8 } …       the active one first
//!  nonce u64 │ secrets u8 │ { tag u64 } …        the active one first
//!  tag of the hash seed u64 │ { the seed, masked with a secret: u64 } …
//! ```
//!
//! It follows the base fields of the handshake. The first release neither sends nor reads it.
//!
//! Two nodes agree on R and W if they have one contract in common, so a running cluster can move
//! from one contract to another ([`kvorum_coordinator::quorum`]). The tags of secrets only report
//! the progress of a rotation; authentication uses proofs ([`kvorum_peer::hello`]). Every tag
//! includes the nonce, so two handshakes share no tag.
//!
//! The hash seed is derived from the cluster's original secret
//! ([`kvorum_storage::node_state::cluster_identity`]). A node with an empty data directory that
//! knows only a later secret learns the seed here. Links are not encrypted, so the seed is sent
//! masked, once per secret.

use smallvec::SmallVec;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::NodeId;
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_peer::options::ClusterSecret;
use kvorum_ring::contract::Contract;
use kvorum_ring::topology::Topology;

/// One or two values, the active one first.
pub(super) type ShortList<T> = SmallVec<T, 2>;

/// Maximum number of contracts or secrets in a handshake.
const LIST_LEN_MAX: u8 = 8;

/// A node's settings that must match its peers'.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct ConfigFingerprint {
    vnodes: u16,
    members_hash: u64,
    zones_hash: u64,
    /// The contracts that the node applies.
    pub(super) contracts: ShortList<Contract>,
    /// Tags of the secrets that it accepts.
    secret_tags: ShortList<u64>,
    seed: u64,
    nonce: u64,
    masked_seeds: ShortList<u64>,
}

impl ConfigFingerprint {
    /// Builds the fingerprint of these settings. `nonce` must be fresh.
    pub(crate) fn new(
        topology: &Topology,
        contracts: ShortList<Contract>,
        secrets: &[ClusterSecret],
        seed: HashSeed,
        nonce: u64,
    ) -> ConfigFingerprint {
        let (mut members, mut zones) = (Vec::new(), Vec::new());
        for member in topology.members() {
            members.put_u16(member.node.0);
            zones.put_bytes(member.zone.as_bytes());
            zones.put_u32(member.weight);
        }
        topology.put_regions_of_members(&mut zones);
        ConfigFingerprint {
            vnodes: topology.main_vnodes(),
            members_hash: HashSeed(0).hash_key(&members),
            zones_hash: HashSeed(0).hash_key(&zones),
            contracts,
            secret_tags: secrets.iter().map(|secret| secret_tag(secret, nonce)).collect(),
            seed: seed_tag(seed, nonce),
            nonce,
            masked_seeds: secrets.iter().map(|secret| seed.0 ^ seed_mask(secret, nonce)).collect(),
        }
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u16(self.vnodes);
        out.put_u64(self.members_hash);
        out.put_u64(self.zones_hash);
        out.put_u8(self.contracts[0].n() as u8);
        out.put_u8(self.contracts.len() as u8);
        for contract in &self.contracts {
            out.put(&contract.to_bytes()[1..]);
        }
        out.put_u64(self.nonce);
        out.put_u8(self.secret_tags.len() as u8);
        self.secret_tags.iter().for_each(|&tag| out.put_u64(tag));
        out.put_u64(self.seed);
        self.masked_seeds.iter().for_each(|&masked| out.put_u64(masked));
    }

    /// Decodes the fingerprint from the rest of a handshake; `None` if an earlier release sent
    /// none.
    pub(crate) fn decode(at: &mut Cursor<'_>) -> Result<Option<ConfigFingerprint>, WireError> {
        if at.is_empty() {
            return Ok(None);
        }
        let count = |at: &mut Cursor<'_>| match at.u8()? {
            count @ 1..=LIST_LEN_MAX => Ok(count),
            _ => Err(WireError::Malformed("configuration fingerprint")),
        };
        let (vnodes, members_hash, zones) = (at.u16()?, at.u64()?, at.u64()?);
        let n = at.u8()?;
        let contracts = (0..count(at)?)
            .map(|_| {
                Contract::from_bytes([n, at.u8()?, at.u8()?])
                    .ok_or(WireError::Malformed("contract"))
            })
            .collect::<Result<_, _>>()?;
        let nonce = at.u64()?;
        let of_each = count(at)?;
        let each = |at: &mut Cursor<'_>| (0..of_each).map(|_| at.u64()).collect::<Result<_, _>>();
        let secret_tags = each(at)?;
        let (seed, masked) = (at.u64()?, each(at)?);
        Ok(Some(ConfigFingerprint {
            vnodes,
            members_hash,
            zones_hash: zones,
            contracts,
            secret_tags,
            seed,
            nonce,
            masked_seeds: masked,
        }))
    }

    /// Describes why `me` (with these settings) and `peer` (with `theirs`) place keys differently.
    /// Both nodes produce the same text.
    pub(super) fn placement_mismatch(
        &self,
        me: NodeId,
        theirs: &ConfigFingerprint,
        peer: NodeId,
    ) -> Option<String> {
        if me > peer {
            return theirs.placement_mismatch(peer, self, me);
        }
        if self.members_hash != theirs.members_hash {
            return Some(format!("{me} and {peer} were started with other --members"));
        }
        if self.zones_hash != theirs.zones_hash {
            return Some(format!(
                "{me} and {peer} were started with other zones or weights in --members, or other \
                 regions or --home"
            ));
        }
        if let Some(how) = self.vnode_count_mismatch(me, theirs, peer) {
            return Some(how);
        }
        self.replica_count_mismatch(me, theirs, peer)
    }

    fn replica_count_mismatch(
        &self,
        me: NodeId,
        theirs: &ConfigFingerprint,
        peer: NodeId,
    ) -> Option<String> {
        let (one, other) = (self.contracts[0].n(), theirs.contracts[0].n());
        (one != other)
            .then(|| describe_mismatch(me, format!("--n {one}"), peer, format!("--n {other}")))
    }

    /// Describes a difference in the number of vnodes, which never changes.
    pub(super) fn vnode_count_mismatch(
        &self,
        me: NodeId,
        theirs: &ConfigFingerprint,
        peer: NodeId,
    ) -> Option<String> {
        if me > peer {
            return theirs.vnode_count_mismatch(peer, self, me);
        }
        let (one, other) = (self.vnodes, theirs.vnodes);
        let flags = || (format!("--vnodes {one}"), format!("--vnodes {other}"));
        (one != other).then(flags).map(|(one, other)| describe_mismatch(me, one, peer, other))
    }

    /// Describes the contracts of two nodes that have none in common. Both nodes produce the same
    /// text.
    pub(super) fn contract_mismatch(
        &self,
        me: NodeId,
        theirs: &ConfigFingerprint,
        peer: NodeId,
    ) -> Option<String> {
        if me > peer {
            return theirs.contract_mismatch(peer, self, me);
        }
        // After a membership change all nodes place keys alike whatever their flags, so check N
        // here too.
        if let Some(how) = self.replica_count_mismatch(me, theirs, peer) {
            return Some(how);
        }
        if !self.contracts.iter().any(|contract| theirs.contracts.contains(contract)) {
            let (one, other) = (flags_of(&self.contracts), flags_of(&theirs.contracts));
            let mut all = self.contracts.iter().chain(&theirs.contracts);
            let how = match all.any(|contract| contract.linear_fsync().is_some()) {
                true => "",
                false => "; to change R or W of a running cluster, give both (--r-also, --w-also)",
            };
            return Some(describe_mismatch(me, one, peer, other) + how);
        }
        None
    }

    /// Whether the node accepts `secret`.
    pub(super) fn accepts_secret(&self, secret: &ClusterSecret) -> bool {
        self.secret_tags.contains(&secret_tag(secret, self.nonce))
    }

    /// Whether the node authenticates with `secret`.
    pub(super) fn uses_secret(&self, secret: &ClusterSecret) -> bool {
        self.secret_tags[0] == secret_tag(secret, self.nonce)
    }

    /// Whether the node hashes keys with `seed`.
    pub(super) fn has_seed(&self, seed: HashSeed) -> bool {
        self.seed == seed_tag(seed, self.nonce)
    }

    /// Unmasks the hash seed with one of `secrets`.
    pub(super) fn seed(&self, secrets: &[ClusterSecret]) -> Option<HashSeed> {
        let pairs = secrets
            .iter()
            .flat_map(|one| self.masked_seeds.iter().map(move |masked| (one, masked)));
        let mut seeds =
            pairs.map(|(secret, masked)| HashSeed(masked ^ seed_mask(secret, self.nonce)));
        seeds.find(|&seed| self.has_seed(seed))
    }
}

fn describe_mismatch(me: NodeId, one: String, peer: NodeId, other: String) -> String {
    format!("{me} was started with {one}, {peer} with {other}")
}

/// The flags that configure these contracts.
pub fn flags_of(contracts: &[Contract]) -> String {
    let flags = |contract: &Contract| match contract.linear_fsync() {
        Some(fsync) => format!("--level linear --linear-fsync {}", fsync.name()),
        None => format!("--r {} --w {}", contract.r(), contract.w()),
    };
    contracts.iter().map(flags).collect::<Vec<_>>().join(" and also ")
}

fn secret_tag(secret: &ClusterSecret, nonce: u64) -> u64 {
    keyed_hash("kvorum 2026-12 mark of a secret", &secret.0, nonce)
}

fn seed_tag(seed: HashSeed, nonce: u64) -> u64 {
    keyed_hash("kvorum 2026-12 mark of a hash seed", &seed.0.to_le_bytes(), nonce)
}

/// The mask that hides the seed from parties without `secret`; different for each `nonce`.
fn seed_mask(secret: &ClusterSecret, nonce: u64) -> u64 {
    keyed_hash("kvorum 2026-12 veil of a hash seed", &secret.0, nonce)
}

fn keyed_hash(purpose: &str, of: &[u8], nonce: u64) -> u64 {
    let key = blake3::derive_key(purpose, of);
    let hash = blake3::keyed_hash(&key, &nonce.to_le_bytes());
    u64::from_le_bytes(*hash.as_bytes().first_chunk().expect("a hash is longer"))
}

#[cfg(test)]
mod tests {
    use smallvec::SmallVec;

    use kvorum_ring::member::Member;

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

    fn secrets(words: &[&str]) -> Vec<ClusterSecret> {
        words.iter().map(|word| ClusterSecret(word.as_bytes().to_vec())).collect()
    }

    fn fingerprint(topology: &Topology, contracts: &[Contract]) -> ConfigFingerprint {
        ConfigFingerprint::new(topology, contracts.into(), &secrets(&["s"]), HashSeed(7), 1)
    }

    #[test]
    fn mismatch_text_is_identical_on_both_nodes() {
        let plain = topology(&[1, 2, 3], "a", 64);
        let (here, quorum) = (fingerprint(&plain, &[contract(3, 1, 2)]), contract(3, 2, 2));
        for (other, named) in [
            (fingerprint(&topology(&[1, 2, 4], "a", 64), &[contract(3, 1, 2)]), "other --members"),
            (
                fingerprint(&topology(&[1, 2, 3], "b", 64), &[contract(3, 1, 2)]),
                "other zones or weights",
            ),
            (
                fingerprint(&topology(&[1, 2, 3], "a", 128), &[contract(3, 1, 2)]),
                "n1 was started with --vnodes 64, n2 with --vnodes 128",
            ),
            (fingerprint(&plain, &[contract(2, 1, 2)]), "n1 was started with --n 3, n2 with --n 2"),
            (
                fingerprint(&plain, &[quorum]),
                "n1 was started with --r 1 --w 2, n2 with --r 2 --w 2; to change",
            ),
        ] {
            let difference = |one: &ConfigFingerprint, me, two: &ConfigFingerprint, peer| {
                one.placement_mismatch(me, two, peer)
                    .or_else(|| one.contract_mismatch(me, two, peer))
            };
            let text = difference(&here, ONE, &other, TWO).expect("they differ");
            assert!(text.contains(named), "{text}");
            assert_eq!(difference(&other, TWO, &here, ONE), Some(text));
        }
        let fewer = here.contract_mismatch(ONE, &fingerprint(&plain, &[contract(2, 1, 2)]), TWO);
        assert!(fewer.is_some_and(|how| how.ends_with("--n 3, n2 with --n 2")));
        let both = fingerprint(&plain, &[quorum, contract(3, 1, 2)]);
        for other in [&here, &both, &fingerprint(&plain, &[quorum])] {
            assert_eq!(both.contract_mismatch(ONE, other, TWO), None, "they have one in common");
        }
    }

    #[test]
    fn fingerprint_round_trips_and_is_optional() {
        let seed = HashSeed(0x5EED);
        let contracts: ShortList<Contract> =
            SmallVec::inline([contract(3, 2, 2), contract(3, 1, 3)]);
        let fingerprint = ConfigFingerprint::new(
            &topology(&[1, 2], "", 8),
            contracts,
            &secrets(&["a", "b"]),
            seed,
            9,
        );
        let mut bytes = Vec::new();
        fingerprint.encode(&mut bytes);
        assert_eq!(
            ConfigFingerprint::decode(&mut Cursor::new(&bytes)),
            Ok(Some(fingerprint.clone()))
        );
        assert_eq!(ConfigFingerprint::decode(&mut Cursor::new(&[])), Ok(None));
        for cut in 1..bytes.len() {
            assert!(ConfigFingerprint::decode(&mut Cursor::new(&bytes[..cut])).is_err(), "{cut}");
        }
        for knows in [&["a"][..], &["b"], &["x", "b"]] {
            assert_eq!(fingerprint.seed(&secrets(knows)), Some(seed));
        }
        assert_eq!(fingerprint.seed(&secrets(&["x"])), None);
        let [a, b, x] = &secrets(&["a", "b", "x"])[..] else { unreachable!() };
        assert_eq!([a, b, x].map(|secret| fingerprint.accepts_secret(secret)), [true, true, false]);
        assert_eq!([a, b, x].map(|secret| fingerprint.uses_secret(secret)), [true, false, false]);
        assert!(!bytes.windows(2).any(|two| two == [0xED, 0x5E]), "it is hidden");
    }
}
