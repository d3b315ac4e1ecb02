//! The consistent-hash token ring, which seeds the first placement plan.
//!
//! Karger et al. (1997) and Dynamo §4.2: each member puts tokens on a ring of 2⁶⁴ positions, in
//! proportion to its weight. A vnode has a fixed position and is replicated by the owners of the
//! next tokens clockwise. The result is only roughly balanced and is not stored: the planner starts
//! from it and evens it out.
//!
//! ```text
//!         vnode 0
//!     n3 ·  │  · n1        the list of vnode 0: n1, n2, n3 (each member once,
//!          ╲▼╱             and no zone twice while others are free)
//!     n1 · ─ ○ ─ · n1
//!          ╱ ╲
//!     n2 ·     · n2
//! ```

use kvorum_base::hash::HashSeed;
use kvorum_base::id::{NodeId, VnodeId};

use super::fair_share::ZoneSpread;

/// Tokens of the heaviest member. More tokens give a more even start; the planner does the rest.
const TOKENS_MAX: u32 = 128;

/// A fixed seed, so that the ring is the same everywhere, whatever the cluster's secret.
const RING_SEED: HashSeed = HashSeed(0x6b76_6f72_756d);

/// A member on the token ring.
#[derive(Clone, Copy, Debug)]
pub(super) struct TokenOwner {
    /// Its id.
    pub(super) node: NodeId,
    /// Relative capacity, above 0.
    pub(super) weight: u32,
    /// Its zone's index.
    pub(super) zone: usize,
}

/// A pseudo-random number of the pair, the same on every node: ties between members are broken
/// by it, each vnode in its own way, so that the load of a lost member falls on many others.
pub(super) fn affinity(vnode: VnodeId, node: NodeId) -> u64 {
    RING_SEED.hash_key(&[vnode.0.to_le_bytes(), node.0.to_le_bytes()].concat())
}

/// For each of `vnodes` vnodes, the indexes of the first `n` of `owners` clockwise, with no zone
/// more often than `spread` allows.
pub(super) fn walk(
    owners: &[TokenOwner],
    spread: &ZoneSpread,
    n: usize,
    vnodes: u16,
) -> Vec<Vec<usize>> {
    let tokens = tokens(owners);
    (0..vnodes)
        .map(|vnode| {
            let position = ((u64::from(vnode) << 32) / u64::from(vnodes)) << 32;
            let start = tokens.partition_point(|token| token.0 < position);
            let (before, after) = tokens.split_at(start);
            let mut list = Vec::with_capacity(n);
            let mut in_zone = vec![0; spread.base.len()];
            for &(_, owner) in after.iter().chain(before) {
                let zone = owners[owner].zone;
                if list.len() < n
                    && !list.contains(&owner)
                    && in_zone[zone] < spread.max_replicas(zone)
                {
                    in_zone[zone] += 1;
                    list.push(owner);
                }
            }
            list
        })
        .collect()
}

/// All tokens in clockwise order, as position and owner index.
fn tokens(owners: &[TokenOwner]) -> Vec<(u64, usize)> {
    let max_weight = owners.iter().map(|owner| owner.weight).max().unwrap_or(1);
    let mut tokens = Vec::new();
    for (index, owner) in owners.iter().enumerate() {
        let count = u64::from(TOKENS_MAX) * u64::from(owner.weight) / u64::from(max_weight);
        for token in 0..count.max(1) {
            let name = [&owner.node.0.to_le_bytes()[..], &token.to_le_bytes()[..]].concat();
            tokens.push((RING_SEED.hash_key(&name), index));
        }
    }
    tokens.sort_unstable();
    tokens
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn added_member_changes_only_what_it_takes() {
        let owners: Vec<TokenOwner> =
            (1..=5).map(|id| TokenOwner { node: NodeId(id), weight: 1, zone: 0 }).collect();
        let before = walk(&owners[..4], &ZoneSpread::new(&[4], 3), 3, 64);
        let after = walk(&owners, &ZoneSpread::new(&[5], 3), 3, 64);
        for (old, new) in before.iter().zip(after) {
            let kept: Vec<usize> = new.into_iter().filter(|&owner| owner != 4).collect();
            assert_eq!(kept, old[..kept.len()]);
        }
    }

    #[test]
    fn full_zones_are_skipped() {
        let owners: Vec<TokenOwner> = (0..6)
            .map(|id| TokenOwner { node: NodeId(id), weight: 1, zone: id as usize / 2 })
            .collect();
        for list in walk(&owners, &ZoneSpread::new(&[2, 2, 2], 3), 3, 64) {
            let mut zones: Vec<usize> = list.iter().map(|&owner| owners[owner].zone).collect();
            zones.sort_unstable();
            assert_eq!(zones, [0, 1, 2]);
        }
    }
}
