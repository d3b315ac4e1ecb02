//! Replica sets: the nodes that store a vnode, by the part that they have in this node's writes.
//!
//! ```text
//!                  this node's quorum group                other regions
//!  replicas: serve and count │ non-serving: moving    │    remote: never count
//! ```
//!
//! Where N counts for each region, a region is like one side of a network partition whose streams
//! keep flowing. So nodes of different regions have different sets for the same vnode.

use smallvec::SmallVec;

use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_ring::region::Home;
use kvorum_ring::slot::vnode_capacity;
use kvorum_ring::topology::main_ring::is_same_set;
use kvorum_ring::topology::{MigrationStage, Placement, Topology};

/// The member indexes of one vnode's replicas, in preference order.
pub type ReplicaList = SmallVec<MemberIndex, 8>;

/// Which regions coordinate a vnode.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub enum Coordination {
    /// One node, with quorums of all replicas.
    #[default]
    Global,
    /// One node, with quorums of its region. This node is in the home region.
    AtHome,
    /// The same, and this node is in another region.
    Standby,
    /// One node in each region: `HOME any`.
    Everywhere,
}

/// The nodes that store one vnode.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub struct ReplicaSet {
    /// The replicas that serve it and count toward this node's quorums, in preference order. If its
    /// region has none, those of the region that coordinates first.
    pub(super) replicas: ReplicaList,
    /// Non-serving nodes that also receive its writes while vnodes move. Their positions follow
    /// those of the replicas.
    pub(super) non_serving: ReplicaList,
    /// How many of them have or will have a full copy. The rest only receive writes that span other
    /// vnodes too.
    full_copies: u8,
    /// Bit set of the positions in the other replica list, which needs its own write quorum. 0 if
    /// those replicas do not change.
    pub(super) joint: u16,
    /// The nodes of other regions that receive its writes, and how many have or get a full copy.
    pub(super) remote: ReplicaList,
    remote_copies: u8,
    /// The replicas that serve it in all regions, in the order in which they coordinate.
    pub(super) order: ReplicaList,
    pub(super) coordination: Coordination,
    /// The nodes that a region needs to acknowledge a write.
    pub(super) w: u8,
}

impl ReplicaSet {
    /// Whether writes need a quorum of the future replicas too.
    pub const fn is_joint(&self) -> bool {
        self.joint != 0
    }

    /// The members of the other replica list.
    pub(super) fn other_list(&self) -> impl Iterator<Item = MemberIndex> + '_ {
        let replica_set = (0u8..).zip(self.replicas.iter().chain(&self.non_serving));
        replica_set.filter(|(position, _)| self.joint >> position & 1 == 1).map(|(_, &peer)| peer)
    }

    pub(super) fn contains(&self, peer: MemberIndex) -> bool {
        self.replicas.contains(&peer)
            || self.non_serving.contains(&peer)
            || self.remote.contains(&peer)
    }

    /// The nodes that have or will have a full copy.
    pub(super) fn keepers(&self) -> impl Iterator<Item = MemberIndex> + '_ {
        let moving = &self.non_serving[..self.full_copies.into()];
        self.replicas.iter().chain(moving).chain(&self.remote[..self.remote_copies.into()]).copied()
    }
}

/// Computes one node's replica sets from a topology.
pub(super) struct ReplicaSetBuilder<'a> {
    pub(super) topology: &'a Topology,
    pub(super) me: NodeId,
    pub(super) index_of: &'a dyn Fn(NodeId) -> MemberIndex,
}

/// The list of a placement that is read from, and the other one.
fn lists_of(placement: &Placement) -> (&[NodeId], &[NodeId]) {
    match placement.stage {
        MigrationStage::BothReadNew => (&placement.pending, &placement.replicas),
        _ => (&placement.replicas, &placement.pending),
    }
}

impl ReplicaSetBuilder<'_> {
    /// The set of every vnode, and the one that the main ring shares in the layout `together`. The
    /// latter is empty if that layout is not possible.
    pub(super) fn build(&self) -> (Vec<ReplicaSet>, ReplicaSet) {
        let topology = self.topology;
        let mut sets = vec![ReplicaSet::default(); vnode_capacity(topology.main_vnodes()).into()];
        for ring in topology.rings() {
            let copies = topology.replica_count_in(ring);
            let w =
                topology.contracts_in(ring).map(|one| one.scaled(copies).w()).max().unwrap_or(1);
            for vnode in topology.vnodes_in(ring).map(VnodeId) {
                let set = self.set_of(vnode, lists_of(topology.placement(vnode)));
                sets[vnode.index()] = ReplicaSet { w: w as u8, ..set };
            }
        }
        let common = self.set_of(VnodeId(0), (&self.common_order(), &[]));
        let common = ReplicaSet { w: sets[0].w, ..common };
        if self.is_main_ring_moving() && !common.order.is_empty() {
            self.share_recipients(&mut sets[..topology.main_vnodes().into()]);
        }
        (sets, common)
    }

    fn main_placements(&self) -> impl Iterator<Item = &Placement> {
        (0..self.topology.main_vnodes()).map(|vnode| self.topology.placement(VnodeId(vnode)))
    }

    pub(super) fn is_main_ring_moving(&self) -> bool {
        self.main_placements().any(|placement| placement.stage != MigrationStage::Stable)
    }

    fn list<'n>(&self, nodes: impl IntoIterator<Item = &'n NodeId>) -> ReplicaList {
        nodes.into_iter().map(|&node| (self.index_of)(node)).collect()
    }

    fn set_of(&self, vnode: VnodeId, (serving, other): (&[NodeId], &[NodeId])) -> ReplicaSet {
        let topology = self.topology;
        let coordination = match topology.scope_at(vnode).filter(|scope| scope.is_per_region) {
            None => Coordination::Global,
            Some(scope) if scope.home == Home::Any => Coordination::Everywhere,
            Some(scope) if scope.home.name() == topology.region_of(self.me) => Coordination::AtHome,
            Some(_) => Coordination::Standby,
        };
        let (mut groups, others) =
            (topology.quorum_groups(vnode, serving), topology.quorum_groups(vnode, other));
        let position = |groups: &[Vec<NodeId>], node| {
            groups.iter().position(|group| topology.is_same_group(vnode, group[0], node))
        };
        if let (Coordination::Everywhere, Some(own)) = (coordination, position(&groups, self.me)) {
            groups[..=own].rotate_right(1);
        }
        let own =
            groups.get(position(&groups, self.me).unwrap_or(0)).map_or(&[][..], Vec::as_slice);
        let next = own.first().and_then(|&node| position(&others, node)).map(|at| &others[at]);
        let next = self.list(next.filter(|next| !is_same_set(next, own)).into_iter().flatten());
        let (replicas, order) = (self.list(own), self.list(groups.iter().flatten()));
        let non_serving: ReplicaList =
            next.iter().copied().filter(|peer| !replicas.contains(peer)).collect();
        let positions = (0u8..).zip(replicas.iter().chain(&non_serving));
        let joint = positions.filter(|(_, peer)| next.contains(peer));
        let joint = joint.fold(0, |joint, (position, _)| joint | 1 << position);
        let full_copies = non_serving.len() as u8;
        let mut set = ReplicaSet {
            replicas,
            non_serving,
            full_copies,
            joint,
            order,
            coordination,
            ..ReplicaSet::default()
        };
        for peer in self.list(groups.iter().chain(&others).flatten()) {
            if !set.contains(peer) {
                set.remote.push(peer);
            }
        }
        ReplicaSet { remote_copies: set.remote.len() as u8, ..set }
    }

    /// The nodes that can coordinate all vnodes of the main ring. During a move after which every
    /// node stores everything, those that already serve all vnodes.
    fn common_order(&self) -> Vec<NodeId> {
        let mut common = self.topology.common_order();
        if self.is_main_ring_moving() {
            common = self.topology.members_by_weight();
            let count = common.len();
            let is_full = |one: &Placement| one.pending.len().max(one.replicas.len()) == count;
            let serves = |one: &Placement, node| is_full(one) && lists_of(one).0.contains(&node);
            common.retain(|&node| self.main_placements().all(|one| serves(one, node)));
        }
        if let Some(placement) = self.topology.aligned_placement() {
            // Earlier releases use `common_order` if there is one, and otherwise the placement.
            // Keeping that precedence makes all releases pick the same coordinator.
            let rest = lists_of(placement).0.iter().filter(|node| !common.contains(node));
            common.extend(rest.copied().collect::<Vec<_>>());
        }
        let preferred = self.topology.preferred_coordinator();
        if let Some(at) = common.iter().position(|&node| Some(node) == preferred) {
            common[..=at].rotate_right(1);
        }
        common
    }

    /// Makes all vnodes of the moving main ring send their writes to the same nodes, because a
    /// transaction over several vnodes is sent to the recipients of one of them.
    fn share_recipients(&self, main: &mut [ReplicaSet]) {
        let mut all: Vec<NodeId> =
            self.topology.members().iter().map(|member| member.node).collect();
        all.retain(|&node| self.main_placements().any(|placement| placement.names(node)));
        let is_joint = main.iter().any(ReplicaSet::is_joint);
        for set in main {
            let first =
                all.iter().copied().find(|&node| set.replicas.contains(&(self.index_of)(node)));
            for &node in &all {
                let peer = (self.index_of)(node);
                match first
                    .is_some_and(|first| self.topology.is_same_group(VnodeId(0), first, node))
                {
                    _ if set.contains(peer) => {}
                    true => set.non_serving.push(peer),
                    false => set.remote.push(peer),
                }
            }
            if is_joint && !set.is_joint() {
                let count = set.replicas.len() + set.non_serving.len();
                set.joint = (0..count).fold(0, |all, at| all | 1 << at);
            }
        }
    }
}
