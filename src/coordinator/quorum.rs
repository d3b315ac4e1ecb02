//! Quorum sizes (N, R, W): a keyspace's contract and per-request overrides of it.
//!
//! Invariant: in a keyspace with R + W > N, every allowed read overlaps every allowed write.
//! Checking R + W per request is not enough: with N=3, R=2, W=3, both "R=1 with W=3" and "R=2 with
//! W=2" exceed 3, yet the first one's read can miss the second one's write. So every read needs at
//! least the contract's R, and every write at least N−R+1:
//!
//! ```text
//!   replicas   ■ ■ ■ ■ ■          N = 5
//!   any write  ■ ■ ■              W' ≥ N − R + 1 = 3
//!   any read       ■ ■ ■          R' ≥ R = 3          they share one
//! ```
//!
//! Before a read replies, N−R+1 replicas must also be known to store its result, or the next read
//! could miss it (the write-back of Attiya, Bar-Noy and Dolev, 1995). With W=N and R=1 that is
//! every replica: cheap reads there are only regular while a write is in flight.
//!
//! See Dynamo §4.5 (R, W, N). None of this is guaranteed in an `eventual` keyspace, which allows
//! any R and W up to N.
//!
//! **Joint contracts.** While R or W of a running cluster changes from A to B, nodes use A, then
//! both, then B, and a node that uses only A never talks to one that uses only B. The joint
//! contract ([`Quorum::and`]) takes the greater R, the greater W and the greater N−R+1. Its reads
//! therefore overlap the writes of A and of B, its writes overlap their reads, and any two
//! connected nodes keep the guarantees that they share. It needs no more replicas than the more
//! demanding of the two. Older writes, stored only on A's W replicas, must reach every replica
//! before B applies alone; the steps of the change ensure that by each waiting until all nodes are
//! settled.

use std::fmt;

use kvorum_anti_entropy::recovery::RecoveryQuorums;
use kvorum_base::limits::REPLICAS_MAX;
use kvorum_ring::contract::{ConsistencyLevel, majority};

/// A keyspace's contract: `n` replicas, `r` consulted by a read, `w` storing an acknowledged write.
/// Can also be the joint contract of two.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Quorum {
    /// Replicas of a key, 1 to [`REPLICAS_MAX`].
    pub n: u8,
    /// Replicas whose responses a read merges, 1 to `n`.
    pub r: u8,
    /// Replicas that store an acknowledged write, 1 to `n`.
    pub w: u8,
    /// The lowest W of the contracts: every acknowledged write is on at least this many replicas.
    w_min: u8,
    /// The guarantee against stale reads; `None` at level `eventual`.
    guarantee: Option<ReadGuarantee>,
    /// Whether R and W stay majorities of a replica list that is shorter than `n`.
    scales: bool,
}

/// The range of R over the contracts at level `quorum`. For a single contract both bounds are
/// equal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct ReadGuarantee {
    r_min: u8,
    r_max: u8,
    /// False if an `eventual` contract is also in force.
    is_exclusive: bool,
}

/// R and W that a connection or a request sets instead of the contract's.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuorumOverride {
    /// R, if given.
    pub r: Option<u8>,
    /// W, if given.
    pub w: Option<u8>,
}

/// The quorum sizes of one request, given the replicas that exist.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct EffectiveQuorum {
    /// Number of replicas: the contract's N, or fewer in a smaller cluster.
    pub n: u8,
    /// Responses that a read merges, including the coordinator's own.
    pub r: u8,
    /// Replicas that must store a write, including the coordinator.
    pub w: u8,
    /// Replicas that must be known to store a read's result, including the coordinator. 1 in an
    /// `eventual` keyspace.
    pub read_copies: u8,
    /// Whether the keyspace rules out stale reads (R + W > N in its contract). If so, causal
    /// contexts are compared too, and a write starts with a precheck.
    pub strict: bool,
}

/// Why a contract or an override is invalid. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum QuorumError {
    /// N is 0 or exceeds the capacity of a tally.
    InvalidN,
    /// R is 0 or above N.
    InvalidR {
        /// The contract's N.
        n: u8,
    },
    /// W is 0 or above N.
    InvalidW {
        /// The contract's N.
        n: u8,
    },
    /// R is below the R of a `quorum` keyspace.
    RTooLow {
        /// The requested R.
        r: u8,
        /// The lowest allowed R.
        min: u8,
    },
    /// W would not overlap the reads of a `quorum` keyspace.
    WTooLow {
        /// The requested W.
        w: u8,
        /// The lowest allowed W.
        min: u8,
    },
}

impl fmt::Display for QuorumError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            QuorumError::InvalidN => write!(f, "ERR N must be between 1 and {REPLICAS_MAX}"),
            QuorumError::InvalidR { n } => write!(f, "ERR R must be between 1 and N={n}"),
            QuorumError::InvalidW { n } => write!(f, "ERR W must be between 1 and N={n}"),
            QuorumError::RTooLow { r, min } => write!(
                f,
                "ERR R={r} would allow stale reads in a quorum keyspace, R must be at least {min}"
            ),
            QuorumError::WTooLow { w, min } => write!(
                f,
                "ERR W={w} would allow stale reads in a quorum keyspace, W must be at least {min}"
            ),
        }
    }
}

impl std::error::Error for QuorumError {}

impl QuorumOverride {
    /// This request's overrides, falling back to the connection's.
    #[must_use]
    pub fn or(self, connection: QuorumOverride) -> QuorumOverride {
        QuorumOverride { r: self.r.or(connection.r), w: self.w.or(connection.w) }
    }
}

impl Quorum {
    /// The default contract: favors availability, with two guaranteed copies.
    #[cfg(test)]
    pub(crate) const DEFAULT: Quorum =
        Quorum { n: 3, r: 1, w: 2, w_min: 2, guarantee: None, scales: false };

    /// The consistency level that this contract provides.
    pub const fn level(self) -> ConsistencyLevel {
        if self.is_strict() { ConsistencyLevel::Quorum } else { ConsistencyLevel::Eventual }
    }

    /// Validates N, R and W and builds the contract.
    pub fn new(n: u8, r: u8, w: u8) -> Result<Quorum, QuorumError> {
        if n == 0 || usize::from(n) > REPLICAS_MAX {
            return Err(QuorumError::InvalidN);
        }
        in_range(Some(r), n, QuorumError::InvalidR { n })?;
        in_range(Some(w), n, QuorumError::InvalidW { n })?;
        let is_strict = u16::from(r) + u16::from(w) > u16::from(n);
        let guarantee =
            is_strict.then_some(ReadGuarantee { r_min: r, r_max: r, is_exclusive: true });
        Ok(Quorum { n, r, w, w_min: w, guarantee, scales: false })
    }

    /// Marks this as a majority contract, which also requires only a majority of a shorter replica
    /// list. Such lists exist while members join or leave.
    #[must_use]
    pub(crate) fn scaling(self) -> Quorum {
        // Up to N=3 a majority of a shorter list is all of it.
        Quorum { scales: self.n > 3, ..self }
    }

    /// The same numbers at level `eventual`, for a region that has only some of a key's replicas.
    #[must_use]
    pub(crate) fn without_guarantee(self) -> Quorum {
        Quorum { guarantee: None, ..self }
    }

    /// The joint contract, which satisfies both. If their N differ, they belong to keys that never
    /// occur in the same request.
    #[must_use]
    pub fn and(self, other: Quorum) -> Quorum {
        let guarantee = match (self.guarantee, other.guarantee) {
            (Some(one), Some(two)) => Some(ReadGuarantee {
                r_min: one.r_min.min(two.r_min),
                r_max: one.r_max.max(two.r_max),
                is_exclusive: one.is_exclusive && two.is_exclusive,
            }),
            (one, two) => {
                one.or(two).map(|guarantee| ReadGuarantee { is_exclusive: false, ..guarantee })
            }
        };
        Quorum {
            n: self.n.max(other.n),
            r: self.r.max(other.r),
            w: self.w.max(other.w),
            w_min: self.w_min.min(other.w_min),
            guarantee,
            scales: self.scales && other.scales,
        }
    }

    /// Whether this contract's quorums also satisfy `other`.
    pub fn covers(self, other: Quorum) -> bool {
        let holds = |guaranteed: ReadGuarantee| {
            self.guarantee.is_some_and(|guarantee| guarantee.r_min <= guaranteed.r_min)
        };
        self.r >= other.r && self.w >= other.w && other.guarantee.is_none_or(holds)
    }

    /// Packs the contract into a `u64`, so that it can be updated atomically
    /// ([`Quorum::from_bits`]).
    pub(crate) fn to_bits(self) -> u64 {
        let (level, r_min, r_max) = match self.guarantee {
            None => (0, 0, 0),
            Some(ReadGuarantee { r_min, r_max, is_exclusive }) => {
                (1 + u8::from(is_exclusive), r_min, r_max)
            }
        };
        let scales = u8::from(self.scales);
        u64::from_le_bytes([self.n, self.r, self.w, self.w_min, level, r_min, r_max, scales])
    }

    /// Unpacks the result of [`Quorum::to_bits`].
    #[inline]
    pub fn from_bits(bits: u64) -> Quorum {
        let [n, r, w, w_min, level, r_min, r_max, scales] = bits.to_le_bytes();
        let guarantee =
            (level > 0).then_some(ReadGuarantee { r_min, r_max, is_exclusive: level > 1 });
        Quorum { n, r, w, w_min, guarantee, scales: scales != 0 }
    }

    /// Whether stale reads are ruled out: level `quorum`, R + W > N.
    pub const fn is_strict(self) -> bool {
        self.guarantee.is_some()
    }

    /// The quorums that a node must restore after data loss. Reads in an `eventual` keyspace add no
    /// requirement.
    pub fn recovery_quorums(self) -> RecoveryQuorums {
        RecoveryQuorums { w: self.w_min, r: self.guarantee.map_or(1, |guarantee| guarantee.r_max) }
    }

    /// The minimum number of replicas that store an acknowledged write, under either contract.
    pub const fn w_min(self) -> u8 {
        self.w_min
    }

    /// Validates an override. The result does not depend on the cluster's size, so a request that
    /// was accepted is still accepted after the cluster grows.
    pub fn check(self, requested: QuorumOverride) -> Result<(), QuorumError> {
        in_range(requested.r, self.n, QuorumError::InvalidR { n: self.n })?;
        in_range(requested.w, self.n, QuorumError::InvalidW { n: self.n })?;
        // Under a joint contract, an override that suits either contract is accepted and then
        // raised.
        let Some(ReadGuarantee { r_min, r_max, is_exclusive: true }) = self.guarantee else {
            return Ok(());
        };
        let (r_required, w_required) = (r_min, self.n - r_max + 1);
        match requested {
            QuorumOverride { r: Some(r), .. } if r < r_required => {
                Err(QuorumError::RTooLow { r, min: r_required })
            }
            QuorumOverride { w: Some(w), .. } if w < w_required => {
                Err(QuorumError::WTooLow { w, min: w_required })
            }
            _ => Ok(()),
        }
    }

    /// A request's quorum, given `replicas` existing replicas. N is capped by that number but is at
    /// least 1, and R and W are capped with it.
    pub fn effective(
        self,
        requested: QuorumOverride,
        replicas: usize,
    ) -> Result<EffectiveQuorum, QuorumError> {
        self.check(requested)?;
        let usual = self.default_for(replicas);
        let n = usual.n;
        let of = |requested: Option<u8>, usual: u8, min: u8| {
            requested.map_or(usual, |requested| requested.max(min).min(n))
        };
        let r_required = self.guarantee.map_or(1, |guarantee| guarantee.r_max);
        Ok(EffectiveQuorum {
            r: of(requested.r, usual.r, r_required),
            w: of(requested.w, usual.w, usual.read_copies),
            ..usual
        })
    }

    /// The quorum of a request without overrides, given `replicas` existing replicas.
    #[inline]
    pub fn default_for(self, replicas: usize) -> EffectiveQuorum {
        let n = usize::from(self.n).min(replicas).max(1) as u8;
        if n < self.n {
            return self.for_short_list(n);
        }
        let read_copies = self.guarantee.map_or(1, |guarantee| n - guarantee.r_min + 1);
        EffectiveQuorum { n, r: self.r, w: self.w, read_copies, strict: self.is_strict() }
    }

    /// The same for a replica list of only `n`.
    fn for_short_list(self, n: u8) -> EffectiveQuorum {
        let most = if self.scales { majority(n) } else { n };
        // Even if this request does not scale, a later read of one of its keys may.
        let r_next = |r: u8| r.min(if r <= majority(self.n) { majority(n) } else { n });
        let read_copies = self.guarantee.map_or(1, |guarantee| n - r_next(guarantee.r_min) + 1);
        EffectiveQuorum {
            n,
            r: self.r.min(most),
            w: self.w.min(most),
            read_copies,
            strict: self.is_strict(),
        }
    }
}

impl EffectiveQuorum {
    /// Replicas that a write consults before it runs, including the coordinator: only the
    /// coordinator unless strict.
    pub const fn precheck(self) -> u8 {
        if self.strict { self.r } else { 1 }
    }

    /// The minimum number of replicas that a read needs.
    pub fn read_required(self) -> u8 {
        self.r.max(self.read_copies)
    }

    /// The minimum number of replicas that a write needs.
    pub fn write_required(self) -> u8 {
        self.w.max(self.precheck())
    }
}

fn in_range(requested: Option<u8>, n: u8, error: QuorumError) -> Result<(), QuorumError> {
    match requested {
        Some(count) if count == 0 || count > n => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn contracts() -> impl Iterator<Item = Quorum> {
        (1..=5).flat_map(|n| {
            (1..=n).flat_map(move |r| (1..=n).map(move |w| Quorum::new(n, r, w).unwrap()))
        })
    }

    /// The effective quorum of every allowed override, with `nodes` nodes.
    fn allowed_quorums(quorum: Quorum, nodes: usize) -> Vec<EffectiveQuorum> {
        let choices = || std::iter::once(None).chain((0..=quorum.n + 1).map(Some));
        choices()
            .flat_map(|r| choices().map(move |w| QuorumOverride { r, w }))
            .filter_map(|requested| quorum.effective(requested, nodes).ok())
            .collect()
    }

    #[test]
    fn quorum_reads_overlap_all_writes_and_write_backs() {
        for quorum in contracts().filter(|q| q.is_strict()) {
            for nodes in 1..=6 {
                let all = allowed_quorums(quorum, nodes);
                for read in &all {
                    for write in &all {
                        assert!(read.r + write.w > read.n, "{quorum:?} {nodes} {read:?} {write:?}");
                        // A read's result is stored where every other read and every write's
                        // precheck looks.
                        assert!(write.r + read.read_copies > read.n);
                        assert!(write.precheck() + read.w > read.n);
                    }
                    assert!(read.strict && read.read_required() <= read.n);
                }
            }
        }
    }

    /// Covers nodes that use A, both, and B, as they coexist during a change.
    #[test]
    fn joint_contract_overlaps_both_old_and_new() {
        let pairs = || contracts().flat_map(|a| contracts().map(move |b| (a, b)));
        for (a, b) in pairs().filter(|(a, b)| a.n == b.n && a.n < 5) {
            let both = a.and(b);
            assert_eq!((both, both), (b.and(a), both.and(a)));
            assert_eq!((a.and(a), both.is_strict()), (a, a.is_strict() || b.is_strict()));
            assert_eq!(both.w_min(), a.w.min(b.w));
            assert!(both.covers(a) && both.covers(b));
            assert_eq!(a.covers(b), a.and(b).default_for(5) == a.default_for(5));
            for nodes in 1..=6 {
                let needs = |quorum: Quorum| {
                    let usual = quorum.default_for(nodes);
                    usual.read_required().max(usual.write_required())
                };
                assert_eq!(needs(both), needs(a).max(needs(b)), "no more than either");
                for (other, guaranteed) in
                    [(a, a.is_strict()), (b, b.is_strict()), (both, both.is_strict())]
                {
                    let (mixed, whole) =
                        (allowed_quorums(other, nodes), allowed_quorums(both, nodes));
                    for (one, two) in
                        mixed.iter().flat_map(|one| whole.iter().map(move |two| (one, two)))
                    {
                        for (read, write) in [(one, two), (two, one)] {
                            let meets = read.r + write.w > read.n
                                && write.r + read.read_copies > read.n
                                && write.precheck() + read.w > read.n;
                            assert!(meets || !guaranteed, "{a:?} {b:?} {nodes} {read:?} {write:?}");
                        }
                    }
                }
            }
        }
    }

    #[test]
    fn override_valid_under_old_contract_is_allowed_during_change() {
        let (before, after) = (Quorum::new(3, 2, 2).unwrap(), Quorum::new(3, 3, 1).unwrap());
        let requested = QuorumOverride { r: Some(2), w: Some(2) };
        let (now, both) = (before.effective(requested, 3).unwrap(), before.and(after));
        assert_eq!(both.effective(requested, 3).unwrap(), EffectiveQuorum { r: 3, ..now });
        assert!(after.check(requested).is_err());
        assert!(
            both.check(QuorumOverride { r: Some(1), w: None }).is_err(),
            "the override suits neither contract"
        );
    }

    #[test]
    fn eventual_keyspace_allows_any_override_up_to_n() {
        for quorum in contracts().filter(|q| !q.is_strict()) {
            let all = allowed_quorums(quorum, 9);
            let choices = usize::from(quorum.n) + 1;
            assert_eq!(all.len(), choices * choices);
            assert!(all.iter().all(|e| !e.strict && e.read_copies == 1 && e.precheck() == 1));
        }
    }

    #[test]
    fn single_node_caps_all_quorums_at_one() {
        for quorum in contracts() {
            let alone = quorum.effective(QuorumOverride::default(), 1).unwrap();
            assert_eq!((alone.n, alone.r, alone.w, alone.read_copies), (1, 1, 1, 1));
            assert_eq!((alone.read_required(), alone.write_required()), (1, 1));
        }
    }

    #[test]
    fn errors_name_the_allowed_range() {
        let text =
            |quorum: Quorum, r, w| quorum.check(QuorumOverride { r, w }).unwrap_err().to_string();
        let strict = Quorum::new(3, 2, 3).unwrap();
        assert_eq!(text(strict, Some(0), None), "ERR R must be between 1 and N=3");
        assert_eq!(text(Quorum::DEFAULT, None, Some(4)), "ERR W must be between 1 and N=3");
        assert!(text(strict, Some(1), None).starts_with("ERR R=1 would allow stale reads"));
        assert!(text(strict, None, Some(1)).ends_with("W must be at least 2"));
        assert_eq!(strict.check(QuorumOverride { r: Some(3), w: Some(2) }), Ok(()));
        assert_eq!(Quorum::new(17, 1, 1), Err(QuorumError::InvalidN));
        assert_eq!(Quorum::new(0, 0, 0), Err(QuorumError::InvalidN));
        assert_eq!(Quorum::new(3, 4, 1), Err(QuorumError::InvalidR { n: 3 }));
    }

    #[test]
    fn request_override_wins_over_connection_override() {
        let connection = QuorumOverride { r: Some(2), w: Some(3) };
        let request = QuorumOverride { r: Some(1), w: None };
        assert_eq!(request.or(connection), QuorumOverride { r: Some(1), w: Some(3) });
    }

    #[test]
    fn quorum_round_trips_through_bits() {
        let all = || (1..=4).flat_map(|r| (1..=4).map(move |w| Quorum::new(4, r, w).unwrap()));
        for quorum in all().flat_map(|one| all().map(move |other| one.and(other))).chain(all()) {
            assert_eq!(Quorum::from_bits(quorum.to_bits()), quorum);
        }
    }
}
