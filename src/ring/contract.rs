//! A keyspace's contract: the replication factor N, the read quorum R and the write quorum W.
//!
//! Dynamo §4.5: when R + W > N, every read quorum intersects every write quorum, so a read sees the
//! last completed write. The consistency level follows from the numbers; only `linear` must be
//! requested.

use std::fmt;

use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::limits::REPLICAS_MAX;

/// The consistency that a keyspace guarantees.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub enum ConsistencyLevel {
    /// R + W ≤ N: every side of a network partition keeps serving; the sides merge afterwards.
    Eventual,
    /// R + W > N: no stale reads; a side without a quorum returns errors.
    Quorum,
    /// Consensus: every command is strictly serializable; a side without a majority returns errors.
    Linear,
}

impl ConsistencyLevel {
    /// Its name, as users see it.
    pub const fn name(self) -> &'static str {
        match self {
            ConsistencyLevel::Eventual => "eventual",
            ConsistencyLevel::Quorum => "quorum",
            ConsistencyLevel::Linear => "linear",
        }
    }

    /// The level with this name, in any letter case.
    pub fn from_name(name: &[u8]) -> Option<ConsistencyLevel> {
        let all = [ConsistencyLevel::Eventual, ConsistencyLevel::Quorum, ConsistencyLevel::Linear];
        all.into_iter().find(|level| name.eq_ignore_ascii_case(level.name().as_bytes()))
    }

    /// Its usual R and W for `n` replicas.
    pub fn quorums(self, n: usize) -> (usize, usize) {
        match self {
            ConsistencyLevel::Eventual => (1, n.saturating_sub(1).clamp(1, 2)),
            ConsistencyLevel::Quorum => (n - n / 2, n / 2 + 1),
            ConsistencyLevel::Linear => (n / 2 + 1, n / 2 + 1),
        }
    }
}

impl fmt::Display for ConsistencyLevel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// N, R and W. Always 1 ≤ R ≤ N, 1 ≤ W ≤ N and N ≤ [`REPLICAS_MAX`].
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub struct Contract {
    n: u8,
    r: u8,
    w: u8,
    /// At level `linear`, when a replica's copy counts. R and W are then majorities.
    linear: Option<FsyncPolicy>,
}

/// The bits of an encoded R that stand for level `linear`, and for its fsync policy `everysec`.
/// Earlier releases reject such an R.
const LINEAR_BIT: u8 = 0x80;
const EVERYSEC_BIT: u8 = 0x40;

/// Why N, R and W do not form a valid contract. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ContractError {
    /// N is not from 1 to [`REPLICAS_MAX`].
    N(usize),
    /// R is not from 1 to N.
    R {
        /// The requested R.
        r: usize,
        /// The requested N.
        n: usize,
    },
    /// W is not from 1 to N.
    W {
        /// The requested W.
        w: usize,
        /// The requested N.
        n: usize,
    },
}

impl fmt::Display for ContractError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            ContractError::N(n) => {
                write!(f, "n = {n}: the number of copies must be from 1 to {REPLICAS_MAX}")
            }
            ContractError::R { r: 0, .. } => {
                f.write_str("r = 0: a read must ask at least one copy")
            }
            ContractError::R { r, n } => {
                write!(
                    f,
                    "r = {r} is more than n = {n}: a read cannot ask more copies than there are"
                )
            }
            ContractError::W { w: 0, .. } => {
                f.write_str("w = 0: a write must reach at least one copy")
            }
            ContractError::W { w, n } => write!(
                f,
                "w = {w} is more than n = {n}: a write cannot reach more copies than there are"
            ),
        }
    }
}

impl std::error::Error for ContractError {}

impl Default for Contract {
    /// N = 3, R = 1, W = 2: a write survives the loss of a node, a read costs no round trip.
    fn default() -> Contract {
        Contract { n: 3, r: 1, w: 2, linear: None }
    }
}

impl Contract {
    /// Creates a contract with replication factor `n`, read quorum `r` and write quorum `w`.
    pub const fn new(n: usize, r: usize, w: usize) -> Result<Contract, ContractError> {
        if n == 0 || n > REPLICAS_MAX {
            return Err(ContractError::N(n));
        }
        if r == 0 || r > n {
            return Err(ContractError::R { r, n });
        }
        if w == 0 || w > n {
            return Err(ContractError::W { w, n });
        }
        Ok(Contract { n: n as u8, r: r as u8, w: w as u8, linear: None })
    }

    /// Creates a contract of level `linear`. Any policy but `always` stands for `everysec`.
    pub fn linear(n: usize, fsync: FsyncPolicy) -> Result<Contract, ContractError> {
        let (r, w) = ConsistencyLevel::Linear.quorums(n);
        let fsync = if fsync == FsyncPolicy::Always { fsync } else { FsyncPolicy::Everysec };
        Ok(Contract { linear: Some(fsync), ..Contract::new(n, r, w)? })
    }

    /// The fsync policy, if the level is `linear`.
    pub const fn linear_fsync(self) -> Option<FsyncPolicy> {
        self.linear
    }

    /// N, R and W as they are stored and sent.
    pub fn to_bytes(self) -> [u8; 3] {
        let level = match self.linear {
            None => 0,
            Some(FsyncPolicy::Always) => LINEAR_BIT,
            Some(_) => LINEAR_BIT | EVERYSEC_BIT,
        };
        [self.n, self.r | level, self.w]
    }

    /// The inverse of [`Contract::to_bytes`].
    pub fn from_bytes(bytes @ [n, r, w]: [u8; 3]) -> Option<Contract> {
        let contract = match (r & LINEAR_BIT, r & EVERYSEC_BIT) {
            (0, _) => Contract::new(n.into(), r.into(), w.into()),
            (_, 0) => Contract::linear(n.into(), FsyncPolicy::Always),
            _ => Contract::linear(n.into(), FsyncPolicy::Everysec),
        };
        contract.ok().filter(|contract| contract.to_bytes() == bytes)
    }

    /// The replication factor.
    pub const fn n(self) -> usize {
        self.n as usize
    }

    /// Replicas that a read consults, including the coordinator.
    pub const fn r(self) -> usize {
        self.r as usize
    }

    /// Replicas that must have a write before it is acknowledged, including the coordinator.
    pub const fn w(self) -> usize {
        self.w as usize
    }

    /// The level that follows from the numbers.
    pub const fn level(self) -> ConsistencyLevel {
        if self.linear.is_some() {
            ConsistencyLevel::Linear
        } else if self.r + self.w > self.n {
            ConsistencyLevel::Quorum
        } else {
            ConsistencyLevel::Eventual
        }
    }

    /// The effective contract on `nodes` nodes: N, R and W are at most that number. An `eventual`
    /// contract stays eventual where possible (W is lowered first, then R), so two nodes with the
    /// default keep serving when one is down. A single node has 1, 1, 1.
    #[must_use]
    pub fn capped(self, nodes: usize) -> Contract {
        let n = self.n.min(u8::try_from(nodes.max(1)).unwrap_or(u8::MAX));
        let most = if self.linear.is_some() { majority(n) } else { n };
        let (mut r, mut w) = (self.r.min(most), self.w.min(most));
        if self.level() == ConsistencyLevel::Eventual {
            w = w.min(n.saturating_sub(r)).max(1);
            r = r.min(n.saturating_sub(w)).max(1);
        }
        Contract { n, r, w, ..self }
    }

    /// Whether each region gets its own N replicas. A single replica has no quorum to share.
    pub fn counts_per_region(self) -> bool {
        self.level() == ConsistencyLevel::Eventual || self.n == 1 && self.linear.is_none()
    }

    /// Whether R and W overlap and are no more than a majority each.
    pub fn is_majority(self) -> bool {
        self.level() != ConsistencyLevel::Eventual && self.r.max(self.w) <= majority(self.n)
    }

    /// A keyspace's effective contract on `nodes` nodes: [capped](Contract::capped), with
    /// majorities of N turned into majorities of the existing replicas, so that a minority may
    /// still be down.
    #[must_use]
    pub fn scaled(self, nodes: usize) -> Contract {
        let Contract { n, r, w, linear } = self.capped(nodes);
        let most = if self.is_majority() { majority(n) } else { n };
        Contract { n, r: r.min(most), w: w.min(most), linear }
    }
}

/// The smallest majority of `copies`.
pub const fn majority(copies: u8) -> u8 {
    copies / 2 + 1
}

impl fmt::Display for Contract {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.linear_fsync() {
            Some(fsync) => write!(f, "N={} FSYNC={} (linear)", self.n, fsync.name()),
            None => write!(f, "N={} R={} W={} ({})", self.n, self.r, self.w, self.level()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contracts_up_to_n_7_are_validated_and_capped() {
        for n in 0..=7usize {
            for r in 0..=8usize {
                for w in 0..=8usize {
                    let legal = n >= 1 && (1..=n).contains(&r) && (1..=n).contains(&w);
                    let Ok(contract) = Contract::new(n, r, w) else {
                        assert!(!legal);
                        continue;
                    };
                    assert!(legal);
                    assert_eq!(contract.level() == ConsistencyLevel::Quorum, r + w > n);
                    check_caps(contract);
                }
            }
        }
    }

    fn check_caps(configured: Contract) {
        let both = |nodes| [(nodes, configured.capped(nodes)), (nodes, configured.scaled(nodes))];
        for (nodes, effective) in (1..=8).flat_map(both) {
            assert_eq!(effective.n(), configured.n().min(nodes));
            assert!(Contract::new(effective.n(), effective.r(), effective.w()).is_ok());
            assert!(effective.r() <= configured.r() && effective.w() <= configured.w());
            if effective.n() > 1 {
                assert_eq!(
                    effective.level(),
                    configured.level(),
                    "{configured} with {nodes} nodes"
                );
            }
            if nodes >= configured.n() {
                assert_eq!(effective, configured);
            }
        }
    }

    #[test]
    fn default_contract_is_capped_on_small_clusters() {
        let shown = |nodes| Contract::default().capped(nodes).to_string();
        assert_eq!(shown(1), "N=1 R=1 W=1 (quorum)");
        assert_eq!(shown(2), "N=2 R=1 W=1 (eventual)");
        assert_eq!(shown(3), "N=3 R=1 W=2 (eventual)");
    }

    #[test]
    fn majorities_scale_with_the_copies_and_other_numbers_are_capped() {
        let scaled = |n, r, w, nodes| {
            let effective = Contract::new(n, r, w).unwrap().scaled(nodes);
            (effective.r(), effective.w())
        };
        let of_five = [1, 2, 3, 4, 5].map(|nodes| scaled(5, 3, 3, nodes));
        assert_eq!(of_five, [(1, 1), (2, 2), (2, 2), (3, 3), (3, 3)]);
        assert_eq!([scaled(4, 2, 3, 3), scaled(7, 4, 4, 5)], [(2, 2), (3, 3)]);
        assert_eq!([scaled(5, 1, 5, 3), scaled(5, 4, 4, 3)], [(1, 3), (3, 3)]);
    }

    #[test]
    fn errors_name_the_numbers() {
        let text = |n, r, w| Contract::new(n, r, w).unwrap_err().to_string();
        assert!(text(3, 1, 4).starts_with("w = 4 is more than n = 3"));
        assert!(text(3, 0, 1).starts_with("r = 0"));
        assert!(text(17, 1, 1).starts_with("n = 17"));
    }
}
