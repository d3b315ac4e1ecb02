//! Sloppy quorum (Dynamo §4.6) for `eventual` keyspaces: picks fallback replicas for those that are
//! not quorum-eligible, so that a write still reaches W nodes.
//!
//! Invariant: W counts distinct nodes and is never lowered. A fallback replica fills the *position*
//! of one ineligible replica, so counting positions counts nodes.
//!
//! ```text
//!   replicas    a (up)   b (down)   c (recovering)       W = 3
//!   positions   0        1          2
//!   fallbacks            d (up)     e (down)   f (up)
//!   the write   a        d          f                    three nodes store it
//! ```
//!
//! Only as many fallbacks are used as needed, because their copies must be handed off later. A
//! recovering replica is sent the write too, but for this write its position belongs to the
//! fallback.

use smallvec::SmallVec;

use kvorum_base::id::NodeId;

use super::quorum::EffectiveQuorum;
use super::quorum_round::JointQuorum;
use super::reachability::{NoQuorum, Reachability, check_quorum};

/// A fallback replica for one write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Fallback {
    /// The position that it fills in the key's replica list.
    pub position: u8,
    /// The node that fills it.
    pub node: NodeId,
}

/// The fallback replicas of one write.
pub type Fallbacks = SmallVec<Fallback, 2>;

/// What a request needs from other nodes.
#[derive(Clone, Debug)]
pub struct QuorumPlan {
    /// The quorum sizes.
    pub effective: EffectiveQuorum,
    /// Fallbacks for replicas that are not quorum-eligible.
    pub fallbacks: Fallbacks,
    /// The contract's W.
    pub contract_w: u8,
    /// The additional copies of a read's result that a moving vnode needs.
    pub joint: JointQuorum,
    /// Whether R is reached only with replicas that cannot write.
    pub needs_read_only: bool,
}

impl QuorumPlan {
    /// A plan without fallback replicas.
    pub fn replicas_only(effective: EffectiveQuorum, contract_w: u8) -> QuorumPlan {
        QuorumPlan {
            effective,
            fallbacks: Fallbacks::new(),
            contract_w,
            joint: JointQuorum::default(),
            needs_read_only: false,
        }
    }

    /// Whether a read is complete once one other replica matches the local state.
    pub fn needs_one_peer(&self) -> bool {
        self.effective.read_required() == 2
            && self.fallbacks.is_empty()
            && self.joint.required == 0
            && !self.needs_read_only
    }

    /// Whether other replicas must be contacted before the request runs or replies. A write that
    /// changes nothing replies with what it saw, so others must store that as for a read.
    pub fn needs_quorum_round(&self, writes: bool) -> bool {
        let consulted = if writes { self.effective.precheck() } else { self.effective.r };
        consulted.max(self.effective.read_copies) > 1 || self.joint.required > 0
    }
}

/// Picks the fallback replicas for a write that requires `needs` nodes.
///
/// `reachabilities` describes the replicas in preference order. `fallbacks` are the available
/// candidates in order, excluding the coordinator. A coordinator that is itself a fallback
/// (`is_fallback`) fills the first free position and is not in the result.
///
/// # Errors
/// Too few nodes are available; at level `quorum` fallbacks do not count. Nothing was done.
pub fn pick_fallbacks(
    reachabilities: &[Reachability],
    fallbacks: impl IntoIterator<Item = NodeId>,
    is_fallback: bool,
    needs: u8,
    strict: bool,
) -> Result<Fallbacks, NoQuorum> {
    let eligible = reachabilities.iter().filter(|reach| reach.is_quorum_eligible()).count() as u8;
    let up = eligible + u8::from(is_fallback);
    if strict || up >= needs {
        return check_quorum(up, needs).map(|()| Fallbacks::new());
    }
    let missing = usize::from(needs - up);
    let positions = (0u8..).zip(reachabilities).filter(|(_, reach)| !reach.is_quorum_eligible());
    let positions = positions.map(|(position, _)| position).skip(usize::from(is_fallback));
    let found = positions.zip(fallbacks).map(|(position, node)| Fallback { position, node });
    let found: Fallbacks = found.take(missing).collect();
    check_quorum(up + found.len() as u8, needs).map(|()| found)
}

/// Raises a read's R by `extra`, the number of fallbacks that writes currently need, so that it
/// does not miss a write that was just acknowledged. R=1 stays 1.
pub(crate) const fn widen_read(mut quorum: EffectiveQuorum, extra: u8) -> EffectiveQuorum {
    if quorum.r > 1 && !quorum.strict {
        quorum.r = if quorum.r + extra < quorum.n { quorum.r + extra } else { quorum.n };
    }
    quorum
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::quorum::{Quorum, QuorumOverride};
    use crate::tally::{AckTally, TallyOutcome};

    const REACHABILITIES: [Reachability; 3] =
        [Reachability::Up, Reachability::Down, Reachability::Recovering];

    /// Every combination of reachabilities of `n` replicas.
    fn all_views(n: u32) -> impl Iterator<Item = Vec<Reachability>> {
        (0..3usize.pow(n)).map(move |code| {
            (0..n).map(|position| REACHABILITIES[code / 3usize.pow(position) % 3]).collect()
        })
    }

    fn count(reachabilities: &[Reachability]) -> u8 {
        reachabilities.iter().filter(|&&reach| reach == Reachability::Up).count() as u8
    }

    /// Acknowledges in every rotation of the positions: the quorum is reached exactly with the last
    /// needed node.
    fn assert_tally_counts_nodes(candidates: &[(u8, NodeId)], needed: u8) {
        let bits = candidates.iter().fold(0, |bits, (position, _)| bits | 1 << position);
        for first in 0..candidates.len() {
            let (mut tally, mut nodes) = (AckTally::new(bits, needed), HashSet::new());
            for turn in 0..candidates.len() {
                let (position, node) = candidates[(first + turn) % candidates.len()];
                nodes.insert(node);
                let verdict = tally.ack(usize::from(position));
                let reached = nodes.len() == usize::from(needed);
                assert_eq!(verdict == TallyOutcome::Reached, reached);
                // A duplicate acknowledgement counts once.
                assert_ne!(tally.ack(usize::from(position)), TallyOutcome::Reached);
            }
        }
    }

    #[test]
    fn reads_and_writes_need_a_round_in_quorum_keyspace() {
        for (r, w) in [(1, 3), (2, 2), (3, 1)] {
            let quorum = Quorum::new(3, r, w).unwrap();
            let must_ask = |nodes, writes| {
                QuorumPlan::replicas_only(quorum.default_for(nodes), w).needs_quorum_round(writes)
            };
            for writes in [false, true] {
                assert_eq!([1, 2, 3].map(|nodes| must_ask(nodes, writes)), [false, true, true]);
            }
        }
    }

    /// Covers every view, number of fallbacks and W, with a replica or a fallback as coordinator.
    #[test]
    fn w_counts_distinct_nodes_and_is_never_lowered() {
        for n in 1..=5u32 {
            for (reachabilities, spare) in
                all_views(n).flat_map(|b| (0..4u16).map(move |s| (b.clone(), s)))
            {
                for (needs, is_fallback) in (1..=n as u8).flat_map(|w| [(w, true), (w, false)]) {
                    let eligible = count(&reachabilities);
                    // A replica coordinates only if it is eligible, a fallback only if no replica
                    // is.
                    if is_fallback == (eligible > 0) {
                        continue;
                    }
                    let fallbacks = (0..spare).map(|i| NodeId(100 + i));
                    let found =
                        pick_fallbacks(&reachabilities, fallbacks, is_fallback, needs, false);
                    let there = eligible + u8::from(is_fallback) + spare as u8;
                    assert_eq!(found.is_ok(), there >= needs, "{reachabilities:?} {spare} {needs}");
                    let Ok(found) = found else { continue };
                    let up = eligible + u8::from(is_fallback);
                    assert_eq!(
                        found.len(),
                        usize::from(needs.saturating_sub(up)),
                        "no more than needed"
                    );
                    let replicas = (0u8..)
                        .zip(&reachabilities)
                        .filter(|(_, reach)| **reach == Reachability::Up);
                    let mut nodes: Vec<(u8, NodeId)> = replicas
                        .map(|(position, _)| (position, NodeId(u16::from(position))))
                        .collect();
                    if is_fallback {
                        let free = reachabilities
                            .iter()
                            .position(|&reach| reach != Reachability::Up)
                            .unwrap();
                        nodes.push((free as u8, NodeId(99)));
                    }
                    nodes.extend(found.iter().map(|one| (one.position, one.node)));
                    let positions: HashSet<u8> =
                        nodes.iter().map(|(position, _)| *position).collect();
                    assert_eq!(positions.len(), nodes.len(), "each position belongs to one node");
                    assert!(positions.iter().all(|&position| u32::from(position) < n));
                    // The coordinator has it already.
                    let rest = &nodes[..];
                    let rest: Vec<_> = match is_fallback {
                        true => rest.iter().copied().filter(|(_, node)| node.0 != 99).collect(),
                        false => rest[1..].to_vec(),
                    };
                    if needs > 1 {
                        assert_tally_counts_nodes(&rest, needs - 1);
                    }
                }
            }
        }
    }

    #[test]
    fn quorum_keyspaces_have_no_fallbacks() {
        for reachabilities in all_views(3) {
            for needs in 1..=3 {
                let found =
                    pick_fallbacks(&reachabilities, [NodeId(9), NodeId(8)], false, needs, true);
                assert_eq!(
                    found,
                    check_quorum(count(&reachabilities), needs).map(|()| Fallbacks::new())
                );
            }
        }
    }

    #[test]
    fn error_counts_replicas_and_fallbacks() {
        let refused = pick_fallbacks(
            &[Reachability::Up, Reachability::Down, Reachability::Down],
            [NodeId(4)],
            false,
            3,
            false,
        );
        assert_eq!(refused, Err(NoQuorum { available: 2, required: 3 }));
    }

    #[test]
    fn read_above_r1_includes_fallbacks() {
        let quorum =
            |r| Quorum::new(5, 1, 3).unwrap().effective(QuorumOverride { r: Some(r), w: None }, 5);
        let widened = |r, extra| widen_read(quorum(r).unwrap(), extra).r;
        assert_eq!([widened(1, 2), widened(2, 0), widened(2, 2), widened(4, 3)], [1, 2, 4, 5]);
        let strict = Quorum::new(3, 2, 2).unwrap().effective(QuorumOverride::default(), 3).unwrap();
        assert_eq!(widen_read(strict, 1), strict);
    }
}
