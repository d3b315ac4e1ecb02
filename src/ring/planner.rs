//! The placement planner: computes each vnode's preference list.
//!
//! Dynamo §6.2, strategy 3: vnodes are fixed partitions of equal size, and members own whole ones.
//! A plan has an explicit list for every vnode, whose first node coordinates. There are three
//! steps:
//!
//! ```text
//!  preference   the previous plan, or a walk over the consistent-hash token ring
//!  replicas     min-cost flow: source ─▶ vnode ─▶ zone of the vnode ─▶ member ─▶ sink
//!                                     N      even part        once     its share, rounded
//!               a replica that stays costs 0, one that moves 1
//!  coordinator  min-cost flow: vnode ─▶ one of its replicas ─▶ its share of coordinators
//! ```
//!
//! Invariants: a vnode's replicas are distinct and spread evenly over zones; each member is in as
//! many lists as its fair share, rounded down or up; no plan with these loads moves less; equal
//! arguments give equal plans on every node.

use kvorum_base::id::{NodeId, VnodeId};

use super::fair_share::{WeightedMember, ZoneSpread, floor_and_ceil, shares};
use super::member::Member;
use super::min_cost_flow::{ArcId, MinCostFlow, Vertex};
use super::token_ring::{TokenOwner, affinity, walk};

/// An ordered replica list for every vnode.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Assignment {
    /// The preference lists, indexed by vnode. The first node of a list coordinates.
    pub lists: Vec<Vec<NodeId>>,
}

impl Assignment {
    /// The number of lists that contain `node`.
    pub fn load(&self, node: NodeId) -> usize {
        self.lists.iter().filter(|list| list.contains(&node)).count()
    }

    /// How many vnodes `node` coordinates.
    pub fn coordinated(&self, node: NodeId) -> usize {
        self.lists.iter().filter(|list| list.first() == Some(&node)).count()
    }

    /// How many replicas must be transferred to get here from `previous`.
    pub fn moves_from(&self, previous: &Assignment) -> usize {
        let moved = |(vnode, list): (usize, &Vec<NodeId>)| {
            let old = previous.lists.get(vnode).map_or(&[][..], Vec::as_slice);
            list.iter().filter(|node| !old.contains(node)).count()
        };
        self.lists.iter().enumerate().map(moved).sum()
    }
}

/// The cost of a replica that has to move.
const MOVE_COST: i64 = 1;

/// The cost of a unit above the rounded-down share: more than any chain of moves that avoids it.
const ABOVE_SHARE_COST: i64 = 1 << 24;

/// Plans `n` replicas for each of `vnodes` vnodes (a power of two) on `members`, moving as little
/// as possible from `previous`. Members of weight 0 get nothing, and N is capped by the number of
/// the others. A `previous` with a different vnode count is ignored.
pub fn plan(
    members: &[Member],
    vnodes: u16,
    n: usize,
    previous: Option<&Assignment>,
) -> Assignment {
    let planner = Planner::new(members, n, vnodes);
    let preferred = previous
        .filter(|previous| previous.lists.len() == usize::from(vnodes))
        .map_or_else(|| planner.token_ring_lists(), |previous| planner.previous_lists(previous));
    let sets = planner.choose_replicas(&preferred);
    let firsts = planner.choose_coordinators(&sets, &preferred);
    Assignment {
        lists: (0..vnodes)
            .map(|vnode| {
                planner.list(VnodeId(vnode), &sets[vnode as usize], firsts[vnode as usize])
            })
            .collect(),
    }
}

/// Lists of indexes into [`Planner::owners`].
type Lists = Vec<Vec<usize>>;

/// The planner's input: the members with a weight above 0, with zones as indexes.
struct Planner {
    owners: Vec<TokenOwner>,
    spread: ZoneSpread,
    n: usize,
    vnodes: u16,
}

impl Planner {
    fn new(members: &[Member], n: usize, vnodes: u16) -> Planner {
        let mut claiming: Vec<&Member> = members.iter().filter(|one| one.weight > 0).collect();
        claiming.sort_by_key(|member| member.node);
        let mut zones: Vec<&str> = claiming.iter().map(|member| member.zone.as_str()).collect();
        zones.sort_unstable();
        zones.dedup();
        let owners: Vec<TokenOwner> = claiming
            .iter()
            .map(|member| TokenOwner {
                node: member.node,
                weight: member.weight,
                zone: zones.partition_point(|zone| *zone < member.zone.as_str()),
            })
            .collect();
        let mut sizes = vec![0; zones.len()];
        owners.iter().for_each(|owner| sizes[owner.zone] += 1);
        let n = n.min(owners.len());
        Planner { spread: ZoneSpread::new(&sizes, n), owners, n, vnodes }
    }

    fn token_ring_lists(&self) -> Lists {
        walk(&self.owners, &self.spread, self.n, self.vnodes)
    }

    /// A previous plan, restricted to the current members.
    fn previous_lists(&self, previous: &Assignment) -> Lists {
        let index = |node: &NodeId| self.owners.binary_search_by_key(node, |owner| owner.node).ok();
        previous.lists.iter().map(|list| list.iter().filter_map(index).collect()).collect()
    }

    /// The vnodes in bit-reversed order, so that ties broken by order do not go the same way for a
    /// whole range of the ring.
    fn scattered(&self) -> impl Iterator<Item = usize> {
        let bits = self.vnodes.trailing_zeros();
        (0..u32::from(self.vnodes)).map(move |place| {
            place.reverse_bits().checked_shr(u32::BITS - bits).unwrap_or(0) as usize
        })
    }

    /// Member indexes, sorted by their affinity to `vnode`.
    fn by_affinity(&self, vnode: VnodeId) -> Vec<usize> {
        let mut order: Vec<usize> = (0..self.owners.len()).collect();
        order.sort_by_cached_key(|&owner| affinity(vnode, self.owners[owner].node));
        order
    }

    /// Chooses the replica set of each vnode.
    fn choose_replicas(&self, preferred: &Lists) -> Lists {
        let (zones, vnodes) = (self.spread.base.len(), usize::from(self.vnodes));
        let (source, sink, members) = (0, 1, 2);
        let vnode_points = members + self.owners.len();
        let stride = 2 + zones;
        let mut flow = MinCostFlow::new(vnode_points + vnodes * stride);
        let mut replicas: Vec<Vec<(usize, ArcId)>> = vec![Vec::new(); vnodes];
        for vnode in self.scattered() {
            let point = vnode_points + vnode * stride;
            flow.add_arc(source, point, self.n as u32, 0);
            let zone_points = self.spread_over_zones(&mut flow, point);
            for owner in self.by_affinity(VnodeId(vnode as u16)) {
                let zone = zone_points + self.owners[owner].zone;
                let cost = if preferred[vnode].contains(&owner) { 0 } else { MOVE_COST };
                replicas[vnode].push((owner, flow.add_arc(zone, members + owner, 1, cost)));
            }
        }
        for (owner, share) in self.shares().into_iter().enumerate() {
            let (least, most) = floor_and_ceil(share);
            flow.add_arc(members + owner, sink, least, 0);
            flow.add_arc(members + owner, sink, most - least, ABOVE_SHARE_COST);
        }
        let sent = flow.run(source, sink);
        // The shares are a fractional flow that places everything, and all bounds are integers, so
        // an integral flow exists too.
        assert_eq!(sent, (vnodes * self.n) as u64, "the shares leave room for every replica");
        chosen(&flow, &replicas)
    }

    /// Adds the arcs that spread one vnode over the zones: `base` each, and one more for `extras`
    /// of them. Returns the vertex of the first zone.
    fn spread_over_zones(&self, flow: &mut MinCostFlow, vnode: Vertex) -> Vertex {
        let (more, zone_points) = (vnode + 1, vnode + 2);
        flow.add_arc(vnode, more, self.spread.extras as u32, 0);
        for (zone, &base) in self.spread.base.iter().enumerate() {
            flow.add_arc(vnode, zone_points + zone, base as u32, 0);
            if self.spread.can_take_extra[zone] {
                flow.add_arc(more, zone_points + zone, 1, 0);
            }
        }
        zone_points
    }

    fn shares(&self) -> Vec<f64> {
        let weights: Vec<WeightedMember> = self
            .owners
            .iter()
            .map(|owner| WeightedMember { weight: owner.weight, zone: owner.zone })
            .collect();
        shares(&weights, &self.spread, usize::from(self.vnodes))
    }

    /// Chooses each set's coordinator. Where the sets make a fair share impossible (a small zone, a
    /// heavy member), each surplus unit costs more, so the surplus spreads over many members.
    fn choose_coordinators(&self, sets: &Lists, preferred: &Lists) -> Vec<Option<usize>> {
        let (source, sink, members) = (0, 1, 2);
        let vnode_points = members + self.owners.len();
        let mut flow = MinCostFlow::new(vnode_points + sets.len());
        let mut places: Vec<Vec<(usize, ArcId)>> = vec![Vec::new(); sets.len()];
        for vnode in self.scattered() {
            flow.add_arc(source, vnode_points + vnode, 1, 0);
            for &owner in &sets[vnode] {
                let cost = if preferred[vnode].first() == Some(&owner) { 0 } else { MOVE_COST };
                let arc = flow.add_arc(vnode_points + vnode, members + owner, 1, cost);
                places[vnode].push((owner, arc));
            }
        }
        let weights: f64 = self.owners.iter().map(|owner| f64::from(owner.weight)).sum();
        for (owner, TokenOwner { weight, .. }) in self.owners.iter().enumerate() {
            let (least, most) =
                floor_and_ceil(f64::from(self.vnodes) * f64::from(*weight) / weights);
            let held = sets.iter().filter(|set| set.contains(&owner)).count() as u32;
            flow.add_arc(members + owner, sink, least, 0);
            for above in least..held.max(least) {
                let steps = i64::from(above.saturating_sub(most.saturating_sub(1)));
                flow.add_arc(members + owner, sink, 1, ABOVE_SHARE_COST * (1 + steps));
            }
        }
        flow.run(source, sink);
        chosen(&flow, &places).into_iter().map(|one| one.first().copied()).collect()
    }

    /// The coordinator, then the others by affinity. A later plan with the same set then has the
    /// same list, and a failed member's vnodes go to many successors.
    fn list(&self, vnode: VnodeId, set: &[usize], first: Option<usize>) -> Vec<NodeId> {
        let mut list: Vec<NodeId> = set.iter().map(|&owner| self.owners[owner].node).collect();
        let first = first.map(|owner| self.owners[owner].node);
        list.sort_by_key(|&node| (Some(node) != first, affinity(vnode, node)));
        list
    }
}

/// The members whose arcs carry flow.
fn chosen(flow: &MinCostFlow, arcs: &[Vec<(usize, ArcId)>]) -> Lists {
    let carrying = |&(owner, arc): &(usize, ArcId)| (flow.units(arc) > 0).then_some(owner);
    arcs.iter().map(|arcs| arcs.iter().filter_map(carrying).collect()).collect()
}

#[cfg(test)]
mod tests;
