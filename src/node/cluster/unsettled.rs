//! What this node has to hear or to compare: the machine ([`crate::anti_entropy::debts`]) behind one
//! lock, for it is told of something seldom; and a flag for each vnode, which requests read without it.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;

use crate::anti_entropy::debts::{Debts, Effect};
use crate::anti_entropy::recovery::{PATIENCE_MS, Recovery};
use crate::anti_entropy::share::{Demands, Share};
use crate::base::id::{NodeId, Slot, VnodeId};
use crate::coordinator::contracts::Contracts;
use crate::coordinator::routes::Routes;
use crate::ring::slot::room_for;
use crate::ring::topology::{Placement, Stage, Topology};

use super::Cluster;

/// See the head of this file.
#[derive(Debug)]
pub(in crate::node) struct Unsettled {
    debts: Mutex<Debts>,
    vnodes: Box<[AtomicBool]>,
}

/// Whether `node` takes a vnode over. Where there will be fewer replicas than before, those who stay must make up for who
/// leaves.
fn takes_over(row: &Placement, node: NodeId) -> bool {
    let is_shorter = row.pending.len() < row.replicas.len();
    row.stage == Stage::BothReadOld
        && row.pending.contains(&node)
        && (is_shorter || !row.replicas.contains(&node))
}

/// What this node holds, and with whom.
pub(super) fn share_of(routes: &Routes, topology: &Topology, contracts: &Contracts) -> Share {
    let (me, node) = (routes.me(), routes.node(routes.me()));
    let joins = |vnode: VnodeId| {
        let row = topology.placement(vnode);
        takes_over(row, node).then_some((vnode, row.epoch.0))
    };
    let moves = |vnode: VnodeId| {
        let row = topology.placement(vnode);
        (row.stage == Stage::BothReadOld).then_some((vnode, row.epoch.0))
    };
    let vnodes = || (0..routes.vnodes()).map(VnodeId);
    let others = |vnode| {
        let others = routes.replicas(vnode).iter().filter(|&&peer| peer != me);
        (vnode, others.map(|&peer| routes.node(peer)).collect())
    };
    let held = vnodes().filter(|&vnode| routes.holds(vnode, me));
    let sides = held.clone().filter(|vnode| vnode.0 >= routes.main_vnodes());
    let sides = sides.map(|vnode| (vnode, contracts.strictest_at(vnode)));
    // A single copy is never stale, and waits for nobody.
    let is_strict = contracts.strictest().strict()
        || sides.clone().any(|(vnode, quorum)| {
            quorum.strict() && quorum.n > 1 && !contracts.homes().is_idle(vnode)
        });
    let sides = sides.map(|(vnode, quorum)| (vnode, quorum.quorums())).collect();
    Share {
        born: BTreeSet::new(),
        joining: vnodes().filter_map(joins).collect(),
        moving: held.clone().filter_map(moves).collect(),
        beside: held.clone().filter(|&vnode| !routes.answers(vnode, me)).collect(),
        peers: routes.every().filter(|&peer| peer != me).map(|peer| routes.node(peer)).collect(),
        others: held.map(others).collect(),
        quorums: Demands { main: contracts.strictest().quorums(), sides },
        patience_ms: (!is_strict).then_some(PATIENCE_MS),
    }
}

impl Unsettled {
    /// Of a node that was not started yet. `apart`: who was known to be away when something may have been
    /// lost.
    pub(super) fn new(
        routes: &Routes,
        topology: &Topology,
        contracts: &Contracts,
        apart: BTreeSet<NodeId>,
    ) -> Unsettled {
        let Share { peers, others, quorums, patience_ms, joining, beside, .. } =
            share_of(routes, topology, contracts);
        let mut debts = Debts::new(peers, others, quorums, Recovery::new(patience_ms, apart));
        debts.set_beside(joining, beside);
        let is_unsettled = |vnode| AtomicBool::new(debts.is_unsettled(VnodeId(vnode)));
        let vnodes = (0..room_for(routes.main_vnodes())).map(is_unsettled).collect();
        Unsettled { debts: Mutex::new(debts), vnodes }
    }

    /// Whether `vnode` waits for anybody, or must be compared.
    pub(in crate::node) fn contains(&self, vnode: VnodeId) -> bool {
        self.vnodes[vnode.index()].load(Ordering::Acquire)
    }

    /// Nothing else may be locked meanwhile.
    pub(in crate::node) fn look<T>(&self, look: impl FnOnce(&Debts) -> T) -> T {
        look(&self.debts.lock())
    }
}

impl Cluster {
    /// Tells the machine of something that settles or unsettles none but `vnodes`. What follows, whoever told
    /// of it carries out.
    pub(in crate::node) fn tell_debts(
        &self,
        vnodes: Range<u16>,
        tell: impl FnOnce(&mut Debts, &mut Vec<Effect>),
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        let mut debts = self.unsettled.debts.lock();
        tell(&mut debts, &mut effects);
        for vnode in vnodes.map(VnodeId) {
            let is_unsettled = debts.is_unsettled(vnode);
            self.unsettled.vnodes[vnode.index()].store(is_unsettled, Ordering::Release);
        }
        self.metrics.recovering_vnodes.set(debts.recovery().recovering().count() as u64);
        effects
    }

    /// Whether this node may have missed writes of a stored key of this slot, so that a read asks others, too.
    pub fn is_unsettled(&self, key: &[u8], slot: Slot) -> bool {
        self.unsettled.contains(self.vnode_at(key, slot))
    }

    /// How many vnodes this node has to compare with a peer before it may answer for them alone.
    pub fn vnodes_unsettled(&self) -> usize {
        let me = self.routes.me();
        let answers = |vnode: &VnodeId| self.routes.answers(*vnode, me);
        self.held_vnodes().filter(answers).filter(|&vnode| self.unsettled.contains(vnode)).count()
    }

    /// How many vnodes of this node do not count yet.
    pub fn vnodes_recovering(&self) -> usize {
        self.unsettled.look(|debts| debts.recovery().recovering().count())
    }
}
