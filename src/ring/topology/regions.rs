//! The regions of a topology: which replicas count quorums together, and what a move asks of each
//! region.

use crate::contract::{ConsistencyLevel, Contract};
use crate::keyspace_ring::{Ring, first_vnode};
use crate::member::{DEFAULT_REGION, Member};
use crate::region::{Home, RegionError, Regions, RingScope, ScopeOptions};
use kvorum_base::id::{NodeId, VnodeId};

use super::main_ring::is_same_set;
use super::{MigrationStage, Placement, Topology};

/// What a member must copy before a moving vnode is read from its new replicas.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Fill {
    /// The member.
    pub node: NodeId,
    /// Whether it needs what the old replicas of its own [quorum group](Topology::quorum_groups)
    /// hold. Otherwise it only takes over from regions that lose the vnode.
    pub is_for_own_group: bool,
}

impl Topology {
    /// The cluster's regions.
    pub fn regions(&self) -> &Regions {
        &self.regions
    }

    /// The same version with other regions. No placement changes.
    #[must_use]
    pub fn with_regions(self, regions: Regions) -> Topology {
        Topology { regions, ..self }
    }

    /// Whether the members are in more than one region.
    pub fn spans_regions(&self) -> bool {
        self.members.iter().any(|member| member.region != self.members[0].region)
    }

    /// The region of a member.
    pub fn region_of(&self, node: NodeId) -> &str {
        self.member(node).map_or(DEFAULT_REGION, |member| &member.region)
    }

    /// The scope of a ring; `None` without regions.
    pub fn scope_of(&self, ring: Ring) -> Option<&RingScope> {
        self.regions.scope(first_vnode(ring))
    }

    /// The scope of a vnode's ring.
    pub fn scope_at(&self, vnode: VnodeId) -> Option<&RingScope> {
        self.regions.scope(0).and_then(|_| self.scope_of(self.ring_at(vnode)))
    }

    /// Whether several regions each have their own N replicas of a ring.
    pub fn is_per_region(&self, ring: Ring) -> bool {
        self.scope_of(ring).is_some_and(|scope| scope.is_per_region) && self.spans_regions()
    }

    /// All rings, the main one first.
    pub fn rings(&self) -> impl Iterator<Item = Ring> + '_ {
        [None].into_iter().chain(self.keyspace_rings.iter().copied().map(Some))
    }

    /// The rings that may contain keys.
    pub fn used_rings(&self) -> impl Iterator<Item = Ring> + '_ {
        self.rings().filter(|ring| ring.is_none_or(|ring| self.keyspaces.uses(ring)))
    }

    /// Whether keys of level `quorum` are on a ring. If its N counts for each region, only its home
    /// region serves them.
    pub fn has_quorum_keys(&self, ring: Ring) -> bool {
        let is_quorum = |one: Contract| one.level() == ConsistencyLevel::Quorum && one.n() > 1;
        self.contracts_in(ring).any(is_quorum)
    }

    /// Splits nodes of a vnode's placement into *quorum groups*, within which R and W are counted:
    /// one for each region, or one in all. Regions are in the order in which they coordinate.
    pub fn quorum_groups(&self, vnode: VnodeId, nodes: &[NodeId]) -> Vec<Vec<NodeId>> {
        let scope = self.scope_at(vnode);
        let mut members: Vec<&Member> =
            nodes.iter().filter_map(|&node| self.member(node)).collect();
        scope.iter().for_each(|scope| self.regions.rank(scope, &mut members));
        let is_per_region = scope.is_some_and(|scope| scope.is_per_region);
        let groups = members.chunk_by(|one, other| !is_per_region || one.region == other.region);
        groups.map(|group| group.iter().map(|member| member.node).collect()).collect()
    }

    /// Whether two members would be in the same quorum group of a vnode.
    pub fn is_same_group(&self, vnode: VnodeId, one: NodeId, other: NodeId) -> bool {
        self.scope_at(vnode).is_none_or(|scope| !scope.is_per_region)
            || self.region_of(one) == self.region_of(other)
    }

    /// A placement of `vnode`, split by quorum group. A region that gains or loses the vnode has an
    /// empty list.
    pub fn split_placement(&self, vnode: VnodeId, placement: &Placement) -> Vec<Placement> {
        let Placement { replicas, pending, stage, epoch } = placement;
        let part = |group: Vec<NodeId>| {
            let within = |list: &[NodeId]| {
                list.iter().copied().filter(|node| group.contains(node)).collect()
            };
            Placement {
                replicas: within(replicas),
                pending: within(pending),
                stage: *stage,
                epoch: *epoch,
            }
        };
        self.quorum_groups(vnode, &[&replicas[..], pending].concat())
            .into_iter()
            .map(part)
            .collect()
    }

    /// The members that must copy a vnode before reads switch to its new replicas: those that are
    /// new to it. If a group shrinks, or a whole region loses the vnode, those that stay must copy
    /// too, to make up for the others.
    pub fn fills(&self, vnode: VnodeId) -> Vec<Fill> {
        let placement = self.placement(vnode);
        if placement.stage != MigrationStage::BothReadOld {
            return Vec::new();
        }
        let (parts, mut fills) = (self.split_placement(vnode, placement), Vec::new());
        let is_region_leaving = parts.iter().any(|part| part.pending.is_empty());
        for Placement { replicas, pending, .. } in &parts {
            for &node in pending {
                let is_for_own_group = pending.len() < replicas.len() || !replicas.contains(&node);
                if is_for_own_group || is_region_leaving {
                    fills.push(Fill { node, is_for_own_group });
                }
            }
        }
        fills
    }

    /// The scope of a new keyspace; `None` without regions.
    pub fn scope_for(
        &self,
        prefix: &[u8],
        contract: Contract,
        options: &ScopeOptions,
    ) -> Result<Option<RingScope>, RegionError> {
        let Some(enclosing) = self.scope_of(self.keyspaces.ring_of(prefix)) else {
            let named = options.only.first().map(String::as_str);
            return match (named.or(options.home.as_ref().and_then(Home::region)), &options.home) {
                (Some(name), _) => Err(RegionError::Unknown(name.to_owned(), Vec::new())),
                (None, Some(_)) => Err(RegionError::NoRegions),
                (None, None) => Ok(None),
            };
        };
        let only = if options.only.is_empty() { &enclosing.only } else { &options.only }.clone();
        let home = options.home.as_ref().unwrap_or(&enclosing.home).clone();
        let mut scope = RingScope { home, only, is_per_region: contract.counts_per_region() };
        if options.home.is_none()
            && self.regions.check(&scope, contract.n(), &self.members).is_err()
            && let Some(first) = self.members.iter().find(|member| scope.can_use(member))
        {
            scope.home = Home::Region(first.region.clone());
        }
        self.regions.check(&scope, contract.n(), &self.members).map(|()| Some(scope))
    }

    /// Checks that the keyspace `prefix` can keep its ring with this contract.
    ///
    /// # Errors
    /// Its quorums would have to meet, but each region has its own.
    pub fn check_new_contract(&self, prefix: &[u8], new: Contract) -> Result<(), RegionError> {
        let old = self.keyspaces.get(prefix).and_then(|one| one.contract);
        let is_raised = old.is_some_and(Contract::counts_per_region) && !new.counts_per_region();
        match self.scope_of(self.keyspaces.ring_of(prefix)).filter(|_| is_raised) {
            Some(scope) if scope.home == Home::Any => Err(RegionError::AnyNeedsEventual),
            Some(scope) if scope.is_per_region && scope.only.len() != 1 && self.spans_regions() => {
                Err(RegionError::QuorumPerRegion)
            }
            _ => Ok(()),
        }
    }
}

impl Placement {
    /// Whether its replicas change, not only their order.
    pub fn changes_replicas(&self) -> bool {
        !is_same_set(&self.replicas, &self.pending)
    }
}
