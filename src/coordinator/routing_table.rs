//! The routing table: each vnode's replicas, its current coordinator, and how many of its replicas
//! are quorum-eligible.
//!
//! Every command needs this, and it changes only when a link comes up or goes down. It is therefore
//! recomputed for all vnodes at that time, and read as one atomic word per vnode.

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU16, AtomicU32, AtomicU64, Ordering};

use parking_lot::{Mutex, RwLock};
use smallvec::SmallVec;

use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_ring::layout::Layout;
use kvorum_ring::slot::vnode_capacity;
use kvorum_ring::topology::{MEMBERS_MAX, MigrationStage, Topology};

use super::append_only_table::AppendOnlyTable;
use super::member_index::MemberIndexTable;
use super::quorum::Quorum;
use super::quorum_round::JointQuorum;
use super::reachability::{self, Reachability};
use super::region_handover::{RegionRoute, RegionTarget};
use super::replica_set::{Coordination, ReplicaList, ReplicaSet, ReplicaSetBuilder};
use super::sloppy_quorum::Fallback;
use super::tally::AckTally;

/// Sentinel for "no member".
const NO_MEMBER: MemberIndex = MemberIndex::MAX;

/// Flag in a route's word: it has no coordinator until a region handover has ended.
const HELD: u32 = 1 << 24;

/// Flag in a route's word: region handover decides it.
const HAS_HOME: u32 = 1 << 25;

/// The current route of one vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct VnodeRoute {
    /// The coordinator; `None` if no replica can coordinate.
    pub coordinator: Option<MemberIndex>,
    /// The number of quorum-eligible replicas, which may include this node.
    pub eligible: u8,
}

/// A node that is sent a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WriteRecipient {
    /// The position that it fills in the vnode's replica list.
    pub position: u8,
    /// The node.
    pub peer: MemberIndex,
    /// Whether its copy counts toward W.
    pub is_quorum_eligible: bool,
}

/// This node's view of a member.
#[derive(Debug)]
struct MemberView {
    reachability: AtomicU8,
    /// Whether it accepts no more hints.
    hints_full: AtomicBool,
    /// Whether it reports that its WAL is not writable.
    is_log_failing: AtomicBool,
    is_low_on_space: AtomicBool,
    awaits_compaction: AtomicBool,
    /// Whether a request to it is overdue.
    is_slow: AtomicBool,
    /// Whether it agrees to the `together` layout.
    allows_together: AtomicBool,
    /// A number that it shares with the other members of its region.
    region: AtomicU8,
    /// Whether it can store data, also as a fallback replica.
    has_weight: AtomicBool,
}

/// Maps vnodes to their replicas and coordinators, based on the topology and on each member's
/// reachability.
#[derive(Debug)]
pub struct RoutingTable {
    me: MemberIndex,
    member_indexes: MemberIndexTable,
    /// Indexed by member index.
    members: [MemberView; MEMBERS_MAX],
    replica_sets: AppendOnlyTable<ReplicaSet>,
    /// The number of vnodes on the main ring, and on all rings.
    main_vnodes: u16,
    vnodes: AtomicU16,
    /// The index of each vnode's replica set. Vnodes that are only reserved capacity have an empty
    /// set.
    replica_set: Box<[AtomicU32]>,
    /// Whether any vnode is moving.
    is_moving: AtomicBool,
    /// Whether several regions each have their own replicas of some keys.
    has_remote_replicas: AtomicBool,
    /// Each vnode's fallback replicas, in order.
    fallbacks: RwLock<Box<[ReplicaList]>>,
    vnode_routes: Box<[AtomicU32]>,
    last_coordinators: Box<[AtomicU16]>,
    /// What region handover prescribes for each vnode; empty without regions.
    region_routes: Mutex<Vec<RegionRoute>>,
    /// Index of the coordinator order for all vnodes in the `together` layout. The list is empty if
    /// that layout is not possible.
    common_order: AtomicU32,
    /// The same while no vnode of the main ring is moving, otherwise an empty list.
    stable_order: AtomicU32,
    is_together: AtomicBool,
    /// Whether the main ring is several `linear` groups, and so not together even on one node.
    is_sharded: AtomicBool,
    /// The layout that the topology records; it overrides what the members agree to.
    layout: Mutex<Option<Layout>>,
    /// How often the routes have changed.
    version: AtomicU64,
    /// Serializes changes to member views and to placements.
    update_lock: Mutex<()>,
}

impl MemberView {
    fn new() -> MemberView {
        MemberView {
            reachability: AtomicU8::new(reachability_code(Reachability::Down)),
            hints_full: AtomicBool::new(false),
            is_log_failing: AtomicBool::new(false),
            is_low_on_space: AtomicBool::new(false),
            awaits_compaction: AtomicBool::new(false),
            is_slow: AtomicBool::new(false),
            allows_together: AtomicBool::new(true),
            region: AtomicU8::new(0),
            has_weight: AtomicBool::new(false),
        }
    }

    /// Resets the view for the next member that gets this index.
    fn reset(&self) {
        let MemberView { reachability, hints_full, is_slow, allows_together, .. } = self;
        reachability.store(reachability_code(Reachability::Down), Ordering::Release);
        hints_full.store(false, Ordering::Release);
        self.is_log_failing.store(false, Ordering::Release);
        self.is_low_on_space.store(false, Ordering::Release);
        self.awaits_compaction.store(false, Ordering::Release);
        is_slow.store(false, Ordering::Release);
        allows_together.store(true, Ordering::Release);
    }
}

const fn reachability_code(reach: Reachability) -> u8 {
    match reach {
        Reachability::Down => 0,
        Reachability::Recovering => 1,
        Reachability::Up => 2,
        Reachability::Reconnecting => 3,
        Reachability::LastResort => 4,
    }
}

impl RoutingTable {
    /// Builds the table. All other members start as down, and this node as recovering.
    pub fn new(topology: &Topology, me: NodeId) -> RoutingTable {
        let member_indexes =
            MemberIndexTable::new(topology.members().iter().map(|member| member.node));
        let vnodes = vnode_capacity(topology.main_vnodes());
        let routes = RoutingTable {
            me: member_indexes.index_of(me).expect("a node is a member of its own topology"),
            member_indexes,
            members: std::array::from_fn(|_| MemberView::new()),
            replica_sets: AppendOnlyTable::default(),
            main_vnodes: topology.main_vnodes(),
            vnodes: AtomicU16::new(0),
            is_moving: AtomicBool::new(false),
            has_remote_replicas: AtomicBool::new(false),
            replica_set: (0..vnodes).map(|_| AtomicU32::new(0)).collect(),
            fallbacks: RwLock::default(),
            vnode_routes: (0..vnodes).map(|_| AtomicU32::new(0)).collect(),
            last_coordinators: (0..vnodes).map(|_| AtomicU16::new(NO_MEMBER)).collect(),
            region_routes: Mutex::default(),
            common_order: AtomicU32::new(0),
            stable_order: AtomicU32::new(0),
            is_together: AtomicBool::new(false),
            is_sharded: AtomicBool::new(false),
            layout: Mutex::new(None),
            version: AtomicU64::new(0),
            update_lock: Mutex::new(()),
        };
        routes.load_placements(topology);
        routes.set_reachability(routes.me, Reachability::Recovering);
        routes
    }

    /// Applies new members and placements. New members start as down. This node must remain a
    /// member, and no state may remain for removed members.
    pub fn apply_topology(&self, topology: &Topology) {
        let _one = self.update_lock.lock();
        let members: Vec<NodeId> = topology.members().iter().map(|member| member.node).collect();
        for peer in self.all_members().filter(|&peer| !members.contains(&self.node(peer))) {
            self.member(peer).reset();
        }
        self.member_indexes.update(&members);
        self.load_placements(topology);
        self.recompute();
    }

    /// Rebuilds the replica sets from the topology.
    fn load_placements(&self, topology: &Topology) {
        let (me, members) = (self.node(self.me), topology.members());
        let index_of = |node: NodeId| self.index(node).expect("replicas are members");
        for member in members {
            let mut regions =
                [topology.region_of(me)].into_iter().chain(members.iter().map(|one| &*one.region));
            let region = regions.position(|region| region == member.region).unwrap_or_default();
            let view = self.member(index_of(member.node));
            view.region.store(region as u8, Ordering::Release);
            view.has_weight.store(member.weight > 0, Ordering::Release);
        }
        let builder = ReplicaSetBuilder { topology, me, index_of: &index_of };
        let (rows, common) = builder.build();
        *self.layout.lock() = topology.layout();
        self.is_sharded.store(topology.is_sharded(None), Ordering::Release);
        let is_aligned = topology.aligned_placement().is_some();
        let fallbacks = (0..).map(VnodeId).zip(&rows).map(|(vnode, row)| {
            let Some(&first) = row.replicas.first() else { return ReplicaList::new() };
            // A transaction over several vnodes goes to the fallbacks of one of them, so reads of
            // the others must look there too.
            let vnode = if is_aligned && vnode.0 < self.main_vnodes { VnodeId(0) } else { vnode };
            let mut fallbacks = topology.fallbacks(vnode);
            fallbacks.retain(|&node| topology.is_same_group(vnode, node, self.node(first)));
            fallbacks.into_iter().map(index_of).filter(|&peer| !row.contains(peer)).collect()
        });
        *self.fallbacks.write() = fallbacks.collect();
        let resting =
            if builder.is_main_ring_moving() { ReplicaSet::default() } else { common.clone() };
        self.stable_order.store(self.replica_sets.intern(resting), Ordering::Release);
        self.common_order.store(self.replica_sets.intern(common), Ordering::Release);
        for (row, number) in rows.into_iter().zip(&self.replica_set) {
            number.store(self.replica_sets.intern(row), Ordering::Release);
        }
        let moves = |vnode| topology.placement(VnodeId(vnode)).stage != MigrationStage::Stable;
        self.is_moving.store((0..topology.vnodes()).any(moves), Ordering::Release);
        let has_remote_replicas = topology.used_rings().any(|ring| topology.is_per_region(ring));
        self.has_remote_replicas.store(has_remote_replicas, Ordering::Release);
        self.vnodes.store(topology.vnodes(), Ordering::Release);
    }

    /// A vnode's replica set. It is a consistent snapshot: fetch it once if several of its
    /// properties matter.
    pub fn replica_set(&self, vnode: VnodeId) -> &ReplicaSet {
        self.replica_sets.get(self.replica_set[vnode.index()].load(Ordering::Acquire))
    }

    /// The replica set shared by all vnodes of the main ring, if the layout is `together` and none
    /// is moving.
    pub fn common_replica_set(&self) -> Option<&ReplicaSet> {
        let replica_set = self.replica_sets.get(self.stable_order.load(Ordering::Acquire));
        (self.is_together() && !replica_set.replicas.is_empty()).then_some(replica_set)
    }

    fn member(&self, peer: MemberIndex) -> &MemberView {
        &self.members[usize::from(peer)]
    }

    /// This node.
    pub fn me(&self) -> MemberIndex {
        self.me
    }

    /// How many members there are.
    pub fn members(&self) -> usize {
        self.member_indexes.count()
    }

    /// The indexes of all members, including this node.
    pub fn all_members(&self) -> impl Iterator<Item = MemberIndex> + Clone + use<> {
        self.member_indexes.iter()
    }

    /// The same, sorted by node id. Where nodes exchange short member numbers, those are positions
    /// in this list.
    pub fn members_by_id(&self) -> SmallVec<MemberIndex, 8> {
        let mut ranked: SmallVec<MemberIndex, 8> = self.all_members().collect();
        ranked.sort_unstable_by_key(|&peer| self.node(peer));
        ranked
    }

    /// The id of a member.
    pub fn node(&self, peer: MemberIndex) -> NodeId {
        self.member_indexes.node(peer)
    }

    /// The member index of a node, if it is a member.
    pub fn index(&self, node: NodeId) -> Option<MemberIndex> {
        self.member_indexes.index_of(node)
    }

    /// How many vnodes there are.
    pub fn vnodes(&self) -> u16 {
        self.vnodes.load(Ordering::Acquire)
    }

    /// How many of them the main ring has.
    pub fn main_vnodes(&self) -> u16 {
        self.main_vnodes
    }

    /// The replicas that serve a vnode and count toward this node's quorums, in preference order.
    pub fn replicas(&self, vnode: VnodeId) -> &ReplicaList {
        &self.replica_set(vnode).replicas
    }

    /// The replicas of all regions, in the order in which they would currently coordinate it.
    pub fn order(&self, vnode: VnodeId) -> &ReplicaList {
        &self.coordinators(vnode, self.is_together()).order
    }

    fn coordinators(&self, vnode: VnodeId, is_together: bool) -> &ReplicaSet {
        if is_together && vnode.0 < self.main_vnodes {
            self.common_order()
        } else {
            self.replica_set(vnode)
        }
    }

    /// The replicas that serve a vnode in any region, whatever the layout.
    pub fn all_replicas(&self, vnode: VnodeId) -> &ReplicaList {
        &self.replica_set(vnode).order
    }

    /// The same, by the region within which they count quorums.
    pub fn quorum_groups(&self, vnode: VnodeId) -> impl Iterator<Item = &[MemberIndex]> {
        self.groups_of(self.replica_set(vnode))
    }

    fn groups_of<'a>(&'a self, set: &'a ReplicaSet) -> impl Iterator<Item = &'a [MemberIndex]> {
        set.order.chunk_by(|&one, &other| {
            set.coordination == Coordination::Global || self.region(one) == self.region(other)
        })
    }

    /// Which regions coordinate a vnode.
    pub fn coordination(&self, vnode: VnodeId) -> Coordination {
        self.replica_set(vnode).coordination
    }

    /// Whether every region coordinates a vnode.
    pub fn is_home_any(&self, vnode: VnodeId) -> bool {
        self.coordination(vnode) == Coordination::Everywhere
    }

    /// Whether several regions store a vnode, and one at a time coordinates it.
    pub fn has_home(&self, vnode: VnodeId) -> bool {
        self.vnode_routes[vnode.index()].load(Ordering::Acquire) & HAS_HOME != 0
    }

    /// The replica that would coordinate a vnode for `region`.
    pub fn candidate_in(&self, vnode: VnodeId, region: u8) -> Option<MemberIndex> {
        self.pick_among(&self.within(self.order(vnode), region))
    }

    fn within(&self, order: &[MemberIndex], region: u8) -> ReplicaList {
        order.iter().copied().filter(|&peer| self.region(peer) == region).collect()
    }

    /// Whether this node's region reaches enough live nodes to acknowledge a write to a vnode.
    pub fn has_local_quorum(&self, vnode: VnodeId) -> bool {
        self.has_quorum_of(self.coordinators(vnode, self.is_together()))
    }

    fn has_quorum_of(&self, set: &ReplicaSet) -> bool {
        let is_live = |&&peer: &&MemberIndex| {
            !matches!(self.reachability(peer), Reachability::Down | Reachability::Recovering)
        };
        let live = match set.coordination {
            Coordination::Global => set.replicas.iter().filter(is_live).count(),
            _ => self.live_members_beside(self.me),
        };
        live >= set.replicas.len().min(set.w.into())
    }

    /// Applies the decisions of region handover. Returns whether they have changed.
    pub fn set_region_routes(&self, routes: Vec<RegionRoute>) -> bool {
        let _one = self.update_lock.lock();
        let has_changed = *self.region_routes.lock() != routes;
        if has_changed {
            *self.region_routes.lock() = routes;
            self.recompute();
        }
        has_changed
    }

    /// Whether the requests for a vnode wait for a region handover. It has no coordinator then.
    pub fn is_held(&self, vnode: VnodeId) -> bool {
        self.vnode_routes[vnode.index()].load(Ordering::Acquire) & HELD != 0
    }

    /// A vnode's coordinator, or while it [is held](Self::is_held), the last one that is still up.
    pub fn expected_coordinator(&self, vnode: VnodeId) -> Option<MemberIndex> {
        self.route(vnode).coordinator.or_else(|| {
            let (last, order) = (&self.last_coordinators[vnode.index()], self.order(vnode));
            let last = order.iter().find(|&&peer| peer == last.load(Ordering::Acquire));
            last.and_then(|&last| self.pick_among(&[last])).or_else(|| self.pick_among(order))
        })
    }

    /// A number that the members of one region share; 0 for this node's.
    pub fn region(&self, peer: MemberIndex) -> u8 {
        self.member(peer).region.load(Ordering::Acquire)
    }

    /// Whether a member is in another region.
    pub fn is_remote(&self, peer: MemberIndex) -> bool {
        self.region(peer) != 0
    }

    /// Whether several regions each have their own replicas of some keys.
    pub fn has_remote_replicas(&self) -> bool {
        self.has_remote_replicas.load(Ordering::Acquire)
    }

    /// Whether a member is in another region and may be sent writes that do not wait for it.
    pub fn is_async(&self, peer: MemberIndex) -> bool {
        self.has_remote_replicas() && self.is_remote(peer)
    }

    /// How many nodes of the region of `peer` could store a write, as replicas or fallback
    /// replicas.
    pub fn live_members_beside(&self, peer: MemberIndex) -> usize {
        let is_live = |&other: &MemberIndex| {
            self.region(other) == self.region(peer)
                && self.member(other).has_weight.load(Ordering::Acquire)
                && !matches!(
                    self.reachability(other),
                    Reachability::Down | Reachability::Recovering
                )
        };
        self.all_members().filter(is_live).count()
    }

    fn common_order(&self) -> &ReplicaSet {
        self.replica_sets.get(self.common_order.load(Ordering::Acquire))
    }

    /// Records whether a member has stopped accepting hints.
    pub fn set_hints_full(&self, peer: MemberIndex, full: bool) {
        self.member(peer).hints_full.store(full, Ordering::Release);
    }

    /// Whether a member accepts no more hints.
    pub fn is_hints_full(&self, peer: MemberIndex) -> bool {
        self.member(peer).hints_full.load(Ordering::Acquire)
    }

    /// Records whether a request to a member is overdue.
    pub fn set_slow(&self, peer: MemberIndex, late: bool) {
        if self.is_slow(peer) != late {
            self.member(peer).is_slow.store(late, Ordering::Relaxed);
        }
    }

    /// Whether a request to a member is overdue.
    pub fn is_slow(&self, peer: MemberIndex) -> bool {
        self.member(peer).is_slow.load(Ordering::Relaxed)
    }

    /// Records whether a member reports that its WAL is not writable.
    pub fn set_log_failing(&self, peer: MemberIndex, is_failing: bool) {
        self.member(peer).is_log_failing.store(is_failing, Ordering::Release);
    }

    /// Whether a member reports that its WAL is not writable.
    pub fn is_log_failing(&self, peer: MemberIndex) -> bool {
        self.member(peer).is_log_failing.load(Ordering::Acquire)
    }

    /// Records whether a member's disk has only its reserve for deletes left.
    pub fn set_low_on_space(&self, member: MemberIndex, is_low: bool) {
        self.member(member).is_low_on_space.store(is_low, Ordering::Release);
    }

    /// Whether a member reports that.
    pub fn is_low_on_space(&self, member: MemberIndex) -> bool {
        self.member(member).is_low_on_space.load(Ordering::Acquire)
    }

    /// Records whether deletes have taken all of that reserve that compaction can spare.
    pub fn set_awaits_compaction(&self, member: MemberIndex, awaits: bool) {
        self.member(member).awaits_compaction.store(awaits, Ordering::Release);
    }

    /// Whether a member reports that.
    pub fn awaits_compaction(&self, member: MemberIndex) -> bool {
        self.member(member).awaits_compaction.load(Ordering::Acquire)
    }

    /// The other replicas that are linked, but cannot write. Each has what it has acknowledged, so it
    /// may count toward R. One that has also lost data rejects the request itself.
    pub fn read_only_replicas(&self, vnode: VnodeId) -> impl Iterator<Item = MemberIndex> {
        self.replicas(vnode).iter().copied().filter(|&peer| {
            peer != self.me
                && self.reachability(peer) == Reachability::Recovering
                && self.is_log_failing(peer)
        })
    }

    /// The fallback replica that coordinates a blind write when no replica of the vnode is
    /// quorum-eligible. If all are full of hints, one that will reject the write.
    pub(crate) fn fallback_coordinator(&self, vnode: VnodeId) -> Option<MemberIndex> {
        let fallbacks = self.fallbacks.read();
        let mut there = fallbacks[vnode.index()]
            .iter()
            .copied()
            .filter(|&peer| self.reachability(peer).is_quorum_eligible());
        let first = there.clone().next();
        there.find(|&peer| !self.is_hints_full(peer)).or(first)
    }

    /// The other nodes that can currently act as fallback replicas for a vnode, in order.
    pub fn fallbacks(&self, vnode: VnodeId) -> SmallVec<NodeId, 8> {
        let fits = |&&peer: &&MemberIndex| {
            peer != self.me
                && self.reachability(peer).is_quorum_eligible()
                && !self.is_hints_full(peer)
        };
        let fallbacks = self.fallbacks.read();
        fallbacks[vnode.index()].iter().filter(fits).map(|&peer| self.node(peer)).collect()
    }

    /// The reachability of each replica of a vnode, in preference order.
    pub fn reachabilities(&self, vnode: VnodeId) -> SmallVec<Reachability, 8> {
        self.replicas(vnode).iter().map(|&peer| self.reachability(peer)).collect()
    }

    /// Whether a member is in a vnode's replica set, serving or not.
    pub fn receives_writes(&self, vnode: VnodeId, peer: MemberIndex) -> bool {
        self.replica_set(vnode).contains(peer)
    }

    /// Whether a member has or will have a full copy of a vnode.
    pub fn has_full_copy(&self, vnode: VnodeId, peer: MemberIndex) -> bool {
        self.keepers(vnode).any(|keeper| keeper == peer)
    }

    /// The replicas of a vnode and, while it moves, those of its other list.
    pub fn keepers(&self, vnode: VnodeId) -> impl Iterator<Item = MemberIndex> + '_ {
        self.replica_set(vnode).keepers()
    }

    /// Whether this node is the vnode's only replica, with no other node taking it over.
    pub fn is_only_replica(&self, vnode: VnodeId) -> bool {
        let replica_set = self.replica_set(vnode);
        replica_set.replicas[..] == [self.me]
            && replica_set.non_serving.is_empty()
            && replica_set.remote.is_empty()
    }

    /// Whether a member serves a vnode.
    pub fn is_serving(&self, vnode: VnodeId, peer: MemberIndex) -> bool {
        self.all_replicas(vnode).contains(&peer)
    }

    /// Whether any vnode is moving. If so, a single copy may not suffice for a write.
    pub fn is_moving(&self) -> bool {
        self.is_moving.load(Ordering::Acquire)
    }

    /// The acknowledgements that a write with `w` copies needs besides this node's own.
    /// `candidates` is the bit set of positions that can acknowledge, and `contract_w` is the
    /// contract's W. `None` if none are needed.
    pub fn tally(
        &self,
        replica_set: &ReplicaSet,
        candidates: u16,
        w: u8,
        contract_w: u8,
    ) -> Option<AckTally> {
        let own = w.saturating_sub(1);
        if replica_set.joint == 0 {
            return (own > 0).then(|| AckTally::new(candidates, own));
        }
        let replicas = (1u32 << replica_set.replicas.len()) - 1;
        let also = self.joint_acks_needed(replica_set, w, contract_w);
        (own > 0 || also > 0)
            .then(|| AckTally::joint(candidates, (replicas as u16, own), (replica_set.joint, also)))
    }

    /// How many other nodes of the other list must store a write with `w` copies. `contract_w` is
    /// the contract's W.
    fn joint_acks_needed(&self, replica_set: &ReplicaSet, w: u8, contract_w: u8) -> u8 {
        // If `w` covers all replicas, it may have been capped below what was requested.
        let (requested, replicas) = (usize::from(w), replica_set.replicas.len());
        // A majority of the shorter list is not a majority of the longer one either.
        let is_scaled =
            2 * requested > replicas && replica_set.joint.count_ones() as usize > replicas;
        let is_capped = requested >= replicas || is_scaled;
        let w = if is_capped { w.max(contract_w) } else { w };
        let needed = w.min(replica_set.joint.count_ones() as u8);
        let has_own = replica_set.other_list().any(|peer| peer == self.me);
        needed - u8::from(has_own && needed > 0)
    }

    /// The same for a write that tracks nodes by id: the nodes that can store it, and how many
    /// must. Empty and 0 unless the vnode is moving.
    pub fn joint_write_quorum(
        &self,
        replica_set: &ReplicaSet,
        w: u8,
        contract_w: u8,
    ) -> (SmallVec<NodeId, 8>, u8) {
        if replica_set.joint == 0 {
            return (SmallVec::new(), 0);
        }
        let others = replica_set
            .other_list()
            .filter(|&peer| peer != self.me && self.reachability(peer).is_quorum_eligible());
        (
            others.map(|peer| self.node(peer)).collect(),
            self.joint_acks_needed(replica_set, w, contract_w),
        )
    }

    /// The nodes of the other list that must store a read's result while the vnode is moving.
    pub(crate) fn joint_read_quorum(&self, vnode: VnodeId, quorum: Quorum) -> JointQuorum {
        let replica_set = self.replica_set(vnode);
        if replica_set.joint == 0 {
            return JointQuorum::default();
        }
        let hold = quorum.default_for(replica_set.joint.count_ones() as usize).read_copies;
        let has_own = replica_set.other_list().any(|peer| peer == self.me);
        let others = replica_set
            .other_list()
            .filter(|&peer| peer != self.me && self.reachability(peer).is_quorum_eligible());
        let nodes = others.map(|peer| self.node(peer)).collect();
        JointQuorum { nodes, required: hold - u8::from(has_own) }
    }

    /// A member's reachability.
    pub fn reachability(&self, peer: MemberIndex) -> Reachability {
        match self.member(peer).reachability.load(Ordering::Acquire) {
            0 => Reachability::Down,
            1 => Reachability::Recovering,
            3 => Reachability::Reconnecting,
            4 => Reachability::LastResort,
            _ => Reachability::Up,
        }
    }

    /// Sets a member's reachability and recomputes the routes of all vnodes.
    pub fn set_reachability(&self, peer: MemberIndex, reach: Reachability) {
        // Without the lock, the later of two concurrent updates could store routes computed from
        // stale reads.
        let _one = self.update_lock.lock();
        self.member(peer).reachability.store(reachability_code(reach), Ordering::Release);
        self.recompute();
    }

    /// Records whether a member agrees to one node coordinating all vnodes.
    pub fn set_allows_together(&self, peer: MemberIndex, joins: bool) {
        let _one = self.update_lock.lock();
        self.member(peer).allows_together.store(joins, Ordering::Release);
        self.recompute();
    }

    /// Whether one node coordinates all vnodes of the main ring, with the agreement of all members
    /// that are not down. Any keys on that ring can then be modified in one transaction.
    pub fn is_together(&self) -> bool {
        self.is_together.load(Ordering::Acquire)
    }

    fn recompute(&self) {
        let agrees = |peer: MemberIndex| {
            self.member(peer).allows_together.load(Ordering::Acquire)
                || self.reachability(peer) == Reachability::Down
        };
        let common = self.common_order();
        let is_wanted = match *self.layout.lock() {
            Some(_) if self.is_sharded.load(Ordering::Acquire) => false,
            Some(layout) => layout == Layout::Together || self.members() == 1,
            None => self.all_members().all(agrees),
        };
        let is_together = !common.order.is_empty() && is_wanted;
        let mut live_members = [None; MEMBERS_MAX + 1];
        let mut live_beside = |peer| {
            *live_members[usize::from(self.region(peer))]
                .get_or_insert_with(|| self.live_members_beside(peer))
        };
        let region_routes = self.region_routes.lock();
        // A transaction is routed by one of its vnodes, so all of them must be ready.
        let mut main = region_routes.iter().take(self.main_vnodes.into());
        let is_main_split = is_together && main.any(|route| *route != region_routes[0]);
        for (vnode, route) in (0..).map(VnodeId).zip(&self.vnode_routes) {
            let set = self.coordinators(vnode, is_together);
            let preferred = self.pick_coordinator(set, &mut live_beside);
            let coordinator = match region_routes.get(vnode.index()) {
                _ if is_main_split && vnode.0 < self.main_vnodes => None,
                Some(&route) => preferred.and_then(|it| self.follow_region_route(set, route, it)),
                None => preferred,
            };
            let held = if preferred.is_some() && coordinator.is_none() { HELD } else { 0 };
            let has_home =
                region_routes.get(vnode.index()).is_some_and(|it| *it != RegionRoute::default());
            let flags = held | if has_home { HAS_HOME } else { 0 };
            if let Some(coordinator) = coordinator {
                self.last_coordinators[vnode.index()].store(coordinator, Ordering::Release);
            }
            let coordinator = coordinator.unwrap_or(NO_MEMBER);
            let is_eligible = |peer: &&MemberIndex| self.reachability(**peer).is_quorum_eligible();
            let eligible = set.replicas.iter().filter(is_eligible).count();
            route.store(flags | u32::from(coordinator) << 8 | eligible as u32, Ordering::Release);
        }
        self.is_together.store(is_together, Ordering::Release);
        self.advance_version();
    }

    fn follow_region_route(
        &self,
        set: &ReplicaSet,
        route: RegionRoute,
        preferred: MemberIndex,
    ) -> Option<MemberIndex> {
        let coordinator = match route.target {
            RegionTarget::Preferred => Some(preferred),
            RegionTarget::Region(region) => {
                // A region that serves may still lack this node's stream, and so be ineligible here.
                let group = self.within(&set.order, region);
                let is_linked =
                    |&peer: &_| self.is_remote(peer) && self.reachability(peer).is_linked();
                self.pick_among(&group)
                    .or_else(|| group.iter().copied().find(is_linked))
                    // Another region may lack its writes, so requests wait for the next decision.
                    .or(group.is_empty().then_some(preferred))
            }
            RegionTarget::Relay(node) => self.index(node),
            RegionTarget::Held => None,
        };
        let is_barred = route.is_barred || route.is_isolated && self.has_quorum_of(set);
        coordinator.filter(|&peer| peer != self.me || !is_barred)
    }

    fn pick_among(&self, order: &[MemberIndex]) -> Option<MemberIndex> {
        let reachabilities: SmallVec<Reachability, 8> =
            order.iter().map(|&peer| self.reachability(peer)).collect();
        reachability::pick_coordinator(&reachabilities).map(|position| order[position])
    }

    /// The coordinator of a set. Regions with too few nodes to acknowledge a write come last.
    fn pick_coordinator(
        &self,
        set: &ReplicaSet,
        mut live_beside: impl FnMut(MemberIndex) -> usize,
    ) -> Option<MemberIndex> {
        let pick = |order: &[MemberIndex]| self.pick_among(order);
        if set.coordination == Coordination::Global {
            return pick(&set.order);
        }
        let mut able = self
            .groups_of(set)
            .filter(|group| live_beside(group[0]) >= group.len().min(set.w.into()));
        let preferred = match set.coordination {
            // A local node that only yields is better than a round trip.
            Coordination::Everywhere => able.find_map(pick),
            _ => pick(&able.flatten().copied().collect::<ReplicaList>()),
        };
        preferred.or_else(|| pick(&set.order))
    }

    /// Records that requests in flight may be on another route than new ones will take.
    pub fn advance_version(&self) {
        self.version.fetch_add(1, Ordering::Release);
    }

    /// A counter that changes whenever placement, coordinators or reachability may have changed.
    /// Lookups made after reading it are at least as recent.
    pub fn version(&self) -> u64 {
        self.version.load(Ordering::Acquire)
    }

    /// A vnode's current coordinator and its number of quorum-eligible replicas.
    pub fn route(&self, vnode: VnodeId) -> VnodeRoute {
        let word = self.vnode_routes[vnode.index()].load(Ordering::Acquire);
        let coordinator = (word >> 8) as MemberIndex;
        VnodeRoute {
            coordinator: (coordinator != NO_MEMBER).then_some(coordinator),
            eligible: word as u8,
        }
    }

    /// The other quorum-eligible replicas, in the order in which to contact them. Slow replicas
    /// come last.
    pub fn other_replicas(&self, vnode: VnodeId) -> SmallVec<NodeId, 8> {
        self.other_replica_indexes(vnode).iter().map(|&peer| self.node(peer)).collect()
    }

    /// A node that coordinates all vnodes contacts the same replica first for all of them, because
    /// batched requests cost less.
    fn other_replica_indexes(&self, vnode: VnodeId) -> ReplicaList {
        let is_eligible =
            |&&peer: &&MemberIndex| peer != self.me && self.reachability(peer).is_quorum_eligible();
        let mut others: ReplicaList =
            self.replicas(vnode).iter().filter(is_eligible).copied().collect();
        if others.len() > 1 {
            let order = self.order(vnode);
            let rank = |peer| order.iter().position(|&other| other == peer).unwrap_or(usize::MAX);
            others.sort_by_key(|&peer| (self.is_slow(peer), rank(peer)));
        }
        others
    }

    /// The first of [`RoutingTable::other_replicas`].
    pub fn first_read_target(&self, vnode: VnodeId) -> Option<MemberIndex> {
        self.other_replica_indexes(vnode).first().copied()
    }

    /// The `count` other replicas that should get a write to `vnode` first; all of them while any
    /// vnode is moving.
    pub(crate) fn first_write_targets(&self, vnode: VnodeId, count: usize) -> ReplicaList {
        let mut others = self.other_replica_indexes(vnode);
        if !self.is_moving() {
            others.truncate(count);
        }
        others
    }

    /// The recipients of a write made on this node: every other replica (its backlog while it is
    /// disconnected), and the fallback replicas.
    pub fn recipients<'a>(
        &'a self,
        replica_set: &'a ReplicaSet,
        fallbacks: &'a [Fallback],
    ) -> impl Iterator<Item = WriteRecipient> + 'a {
        let is_replica = replica_set.contains(self.me);
        let all = replica_set.replicas.iter().chain(&replica_set.non_serving);
        let replicas = (0u8..).zip(all).filter_map(move |(position, &peer)| {
            let reach = self.reachability(peer);
            // A fallback replica keeps its writes as hints until all replicas have them, so it
            // needs no backlog as well.
            let is_sent = peer != self.me && (is_replica || reach.is_linked());
            is_sent.then_some(WriteRecipient {
                position,
                peer,
                is_quorum_eligible: reach.is_quorum_eligible(),
            })
        });
        let fallback_recipients = fallbacks.iter().filter_map(|&Fallback { position, node }| {
            Some(WriteRecipient { position, peer: self.index(node)?, is_quorum_eligible: true })
        });
        let remote = replica_set.remote.iter().filter(move |&&peer| {
            peer != self.me && (is_replica || self.reachability(peer).is_linked())
        });
        let remote =
            remote.map(|&peer| WriteRecipient { position: 0, peer, is_quorum_eligible: false });
        replicas.chain(fallback_recipients).chain(remote)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_ring::contract::Contract;
    use kvorum_ring::member::Member;
    use kvorum_ring::topology::Placement;

    #[test]
    fn majority_of_a_short_list_needs_a_majority_of_the_longer_one() {
        let members: Vec<Member> = (1..=5).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let contract = Contract::new(5, 3, 3).unwrap();
        let first = Topology::from_members("t", members.clone(), 1, contract).unwrap();
        let growing = Placement {
            replicas: (1..=3).map(NodeId).collect(),
            pending: (1..=5).map(NodeId).collect(),
            stage: MigrationStage::BothReadOld,
            epoch: first.epoch(),
        };
        let routes = RoutingTable::new(
            &first.next_version(members, contract, vec![growing]).unwrap(),
            NodeId(1),
        );
        assert_eq!(
            routes.joint_acks_needed(routes.replica_set(VnodeId(0)), 2, 3),
            2,
            "besides this node"
        );
    }

    /// n2 is leaving, and only the first vnode is still moving.
    #[test]
    fn write_only_recipient_has_no_full_copy() {
        let members: Vec<Member> = (1..=4).map(|id| Member::new(NodeId(id), "h", id)).collect();
        let first = Topology::from_members("t", members.clone(), 2, Contract::default()).unwrap();
        let lists = |ids: &[u16]| ids.iter().copied().map(NodeId).collect::<Vec<_>>();
        let (old, new) = (lists(&[1, 2, 3]), lists(&[1, 3, 4]));
        let moving = Placement {
            replicas: old,
            pending: new.clone(),
            stage: MigrationStage::BothReadNew,
            epoch: first.epoch(),
        };
        let there = Placement { replicas: new, ..Placement::default() };
        let leaving = |member: Member| match member.node {
            NodeId(2) => Member { weight: 0, ..member },
            _ => member,
        };
        let members = members.into_iter().map(leaving).collect();
        let second = first.next_version(members, Contract::default(), vec![moving, there]).unwrap();
        let routes = RoutingTable::new(&second, NodeId(2));
        let roles = |vnode| {
            let (vnode, me) = (VnodeId(vnode), routes.me());
            [
                routes.is_serving(vnode, me),
                routes.has_full_copy(vnode, me),
                routes.receives_writes(vnode, me),
            ]
        };
        assert_eq!([roles(0), roles(1)], [[false, true, true], [false, false, true]]);
    }
}
