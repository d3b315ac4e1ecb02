//! Where keys are stored and served, whether or not they belong to a group.

use std::sync::Arc;

use smallvec::SmallVec;

use crate::cluster::Cluster;
use crate::common::{Request, keys_of};
use crate::engine::Engine;
use crate::request::group::{LinearGroup, LinearGroups};
use kvorum_base::id::{MemberIndex, NodeId, Slot, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_command::spec::ExecKind;
use kvorum_coordinator::proofs::Proofs;
use kvorum_coordinator::replica_set::Coordination;
use kvorum_linear::replica::GroupRoute;
use kvorum_ring::layout::Layout;
use kvorum_ring::slot::{slot_of, vnode_of};

/// Why no one group can run a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum GroupConflict {
    /// Its keys are in several keyspaces.
    Keyspaces,
    /// They are in several shards of one.
    Shards,
}

/// Finds the node, group and store of a key.
#[derive(Clone)]
pub struct KeyLocator {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) groups: Arc<LinearGroups>,
}

impl KeyLocator {
    /// The engine with this node's keys of `vnode`: that of its group, if a replica is loaded.
    pub fn engine_of(&self, vnode: VnodeId) -> Arc<Engine> {
        let of_group = self.groups.of_vnode(vnode).and_then(|group| group.scheduler());
        of_group.map_or_else(|| self.engine.clone(), |scheduler| scheduler.engine.clone())
    }

    /// The time at which to read that engine. A group's store raises it to the group clock, so that
    /// this node's clock hides no key.
    pub fn read_time_of(&self, vnode: VnodeId, now: UnixMs) -> UnixMs {
        if self.groups.contains(vnode) { UnixMs(0) } else { now }
    }

    /// The master of `slot` in the slot map, if that is another node and can serve it now.
    pub fn remote_master(&self, slot: Slot) -> Option<NodeId> {
        let cluster = &self.cluster;
        self.leader_or_coordinator(vnode_of(slot, cluster.routes.main_vnodes()))
            .filter(|&node| node != cluster.id() && cluster.reachability(node).is_quorum_eligible())
    }

    /// The node that runs the commands for `vnode`: its coordinator, or its group's leader.
    pub fn leader_or_coordinator(&self, vnode: VnodeId) -> Option<NodeId> {
        match self.groups.of_vnode(vnode).map(|group| group.route()) {
            None => self.cluster.coordinator(vnode),
            Some(GroupRoute::Serve) => Some(self.cluster.id()),
            Some(GroupRoute::Forward(leader)) => Some(leader),
            Some(GroupRoute::Wait | GroupRoute::Down) => None,
        }
    }

    /// The group whose keys a request names.
    pub(crate) fn group_for(
        &self,
        request: &Request<'_>,
    ) -> Result<Option<Arc<LinearGroup>>, GroupConflict> {
        let mut vnodes = match request.spec.run {
            ExecKind::Slot(_) | ExecKind::PerKey { .. } | ExecKind::Atomic(_) => keys_of(request)
                .map(|key| match request.slot {
                    Some(slot) if std::ptr::eq(key, request.args[1]) => {
                        self.cluster.vnode_at(key, slot)
                    }
                    _ => self.cluster.vnode_of(key),
                }),
            _ => return Ok(None),
        };
        // A transaction without keys may touch undeclared ones.
        let is_txn = matches!(request.spec.run, ExecKind::Atomic(_));
        let Some(first) = vnodes.next().or(is_txn.then_some(VnodeId(0))) else { return Ok(None) };
        let group = self.groups.of_vnode(first);
        let is_apart = |vnode: VnodeId| match &group {
            Some(group) => !group.spec.vnodes.contains(&vnode.0),
            None => self.groups.contains(vnode),
        };
        let mut apart = vnodes.filter(|&vnode| is_apart(vnode)).peekable();
        if apart.peek().is_none() {
            return Ok(group);
        }
        let placement = self.cluster.key_placement();
        match apart.all(|it| placement.ring_at(it) == placement.ring_at(first)) {
            true => Err(GroupConflict::Shards),
            false => Err(GroupConflict::Keyspaces),
        }
    }

    /// The [rewritten size](Engine::rewritten_size) of a write at level `linear`, judging by this
    /// replica.
    pub fn rewritten_size_in_group(&self, request: &Request<'_>) -> usize {
        if !self.groups.is_any() || !self.engine.has_memory_limit() || !request.writes() {
            return 0;
        }
        let scheduler = self.group_for(request).ok().flatten().and_then(|it| it.scheduler());
        let found = scheduler.zip(keys_of(request).next());
        found.map_or(0, |(it, key)| it.engine.rewritten_size(request, self.cluster.vnode_of(key)))
    }

    /// Whether a request names a key of level `linear`.
    pub fn is_linear(&self, request: &Request<'_>) -> bool {
        self.groups.is_any() && !matches!(self.group_for(request), Ok(None))
    }

    /// Which vnodes a client's request covers. One without a linked coordinator is always covered,
    /// so that its keys are not left out silently.
    pub(super) fn covered_vnodes(
        &self,
        scans_own_slots: bool,
        request: &Request<'_>,
    ) -> impl Fn(VnodeId) -> bool {
        let is_own_only =
            scans_own_slots && !request.writes() && self.cluster.layout() == Layout::Spread;
        let is_left_out =
            |node| node != self.cluster.id() && self.cluster.reachability(node).is_linked();
        // The slot map shows only the main ring, so its masters share the other rings too.
        let master = |vnode: VnodeId| {
            self.leader_or_coordinator(VnodeId(vnode.0 % self.cluster.routes.main_vnodes()))
        };
        move |vnode| !is_own_only || !master(vnode).is_some_and(is_left_out)
    }

    /// Whether this node certainly serves reads of every vnode, so that none needs a route.
    pub(super) fn has_all_keys(&self, request: &Request<'_>) -> bool {
        self.node_with_all_keys(request) == Some(self.cluster.routes.me())
    }

    /// The node that does, if there is one.
    pub(super) fn node_with_all_keys(&self, request: &Request<'_>) -> Option<MemberIndex> {
        let routes = &self.cluster.routes;
        let are_alike = || {
            self.cluster.layout() == Layout::Together
                && routes.common_replica_set().is_some()
                && self.cluster.vnodes().all(|vnode| self.cluster.is_settled(vnode))
        };
        let is_one_ring = !self.groups.is_any() && routes.vnodes() == routes.main_vnodes();
        (is_one_ring && (routes.members() == 1 || are_alike()))
            .then(|| self.serving_node(VnodeId(0), request))?
    }

    /// [`Self::serving_node`] for many vnodes. Those of the main ring often have the same one.
    pub(super) fn serving_nodes(
        &self,
        request: &Request<'_>,
    ) -> impl Fn(VnodeId) -> Option<MemberIndex> {
        let (cluster, routes) = (&self.cluster, &self.cluster.routes);
        let is_uniform = routes.common_replica_set().is_some() && cluster.is_settled(VnodeId(0));
        let common = is_uniform.then(|| self.serving_node(VnodeId(0), request));
        let main_vnodes = routes.main_vnodes();
        move |vnode| match common {
            Some(common) if vnode.0 < main_vnodes && cluster.is_settled(vnode) => common,
            _ => self.serving_node(vnode, request),
        }
    }

    /// The node that serves `vnode`: its coordinator for a write, and for a read in layout
    /// `together`. In `spread` a SCAN would end its page at every vnode, so this node reads if it can.
    /// A read does not wait for a coordinator whose link is lost, but goes to another replica.
    fn serving_node(&self, vnode: VnodeId, request: &Request<'_>) -> Option<MemberIndex> {
        let routes = &self.cluster.routes;
        let (me, coordinator) = (routes.me(), routes.route(vnode).coordinator);
        // A home that has yet to take over lacks keys.
        let is_catching_up = || {
            routes.coordination(vnode) == Coordination::AtHome
                && !self.cluster.key_placement().is_idle(vnode)
                && coordinator.is_none_or(|peer| routes.is_remote(peer))
        };
        if request.writes() || routes.has_remote_replicas() && is_catching_up() {
            return coordinator;
        }
        let is_eligible = |peer: &MemberIndex| routes.reachability(*peer).is_quorum_eligible();
        let here = routes.is_serving(vnode, me) && is_eligible(&me);
        let prefers_coordinator = !request.readonly
            && self.cluster.is_together_at(vnode)
            && coordinator.is_some_and(|peer| is_eligible(&peer) && !routes.is_remote(peer));
        // A repair may have brought a part of a transaction or flush.
        let needs = match self.cluster.is_together_at(vnode)
            && coordinator.is_some_and(|it| is_eligible(&it))
        {
            true => Proofs::SETTLED.and(Proofs::IN_ORDER),
            false => Proofs::SETTLED,
        };
        if here && !prefers_coordinator && self.cluster.can_serve(vnode, needs)
            || self.cluster.key_placement().is_idle(vnode)
        {
            return Some(me);
        }
        let others = routes.all_replicas(vnode).iter().copied().filter(|&peer| peer != me);
        coordinator
            .into_iter()
            .chain(others)
            .chain(here.then_some(me))
            .find(is_eligible)
            .or(coordinator)
            .or_else(|| routes.read_only_replicas(vnode).next())
    }

    /// Prefetches the memory that requests for these keys will touch. Returns the keys' slots, for
    /// reuse by the requests.
    pub fn prefetch<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
        writes: bool,
    ) -> SmallVec<Slot, 32> {
        let (mut slots, mut targets) = (SmallVec::new(), SmallVec::<_, 32>::new());
        for key in keys {
            let slot = slot_of(key);
            slots.push(slot);
            targets.push(self.prefetch_target(key, slot));
        }
        self.prefetch_targets(&targets, writes);
        slots
    }

    /// The vnode and hash of a key.
    #[inline]
    pub fn prefetch_target(&self, key: &[u8], slot: Slot) -> (VnodeId, u64) {
        (self.cluster.vnode_at(key, slot), self.engine.store.seed().hash_key(key))
    }

    /// Prefetches the keys with these vnodes and hashes.
    pub fn prefetch_targets(&self, targets: &[(VnodeId, u64)], writes: bool) {
        match targets[..] {
            [] => {}
            // Prefetch only the table slot, during routing; following it to the block now would
            // stall.
            [(vnode, hash)] => self.engine.store.prefetch_slot(vnode, hash),
            _ if self.groups.has_shards() => self.prefetch_in_groups(targets, writes),
            _ => self
                .groups
                .serving_leader()
                .as_ref()
                .map_or(&self.engine, |leader| &leader.engine)
                .store
                .prefetch(targets, writes),
        }
    }

    #[inline(never)] // Common requests skip it.
    fn prefetch_in_groups(&self, targets: &[(VnodeId, u64)], writes: bool) {
        let mut sorted = smallvec::SmallVec::<_, 32>::from(targets);
        sorted.sort_unstable_by_key(|(vnode, _)| *vnode);
        let mut rest = &sorted[..];
        while let [(first, _), ..] = *rest {
            let group = self.groups.of_vnode(first);
            let end = group.as_ref().map(|group| group.spec.vnodes.end);
            let is_beside =
                |vnode: VnodeId| end.map_or(!self.groups.contains(vnode), |end| vnode.0 < end);
            let own;
            (own, rest) = rest
                .split_at(rest.iter().take_while(|(vnode, _)| is_beside(*vnode)).count().max(1));
            let leader = group.and_then(|group| group.serving_scheduler());
            leader
                .as_ref()
                .map_or(&self.engine, |leader| &leader.engine)
                .store
                .prefetch(own, writes);
        }
    }

    /// The same for elements of one collection, with their scores in a sorted set.
    pub fn prefetch_elements(&self, key: &[u8], elements: &[(f64, &[u8])]) {
        let leader = self.groups.serving_leader();
        let store = &leader.as_ref().map_or(&self.engine, |leader| &leader.engine).store;
        store.prefetch_elements(self.cluster.vnode_of(key), key, elements);
    }
}
