//! A running node takes over a later topology: others are members from then on, or hold something else.
//!
//! Here is what the other parts ask this one for. What follows in them, [`crate::node::adoption`] does.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use crate::anti_entropy::debts::Debts;
use crate::anti_entropy::share::Share;
use crate::base::id::{NodeId, VnodeId};
use crate::base::limits::REPLICAS_MAX;
use crate::node::engine::Engine;
use crate::node::task::batch::PeerIndex;
use crate::ring::topology::{Epoch, Placement, Stage, Topology};

use super::Cluster;
use super::unsettled::share_of;

/// So long a node waits for an answer before it asks the next one that knows of a later topology.
const SEEK_AGAIN_MS: u64 = 500;

/// Why a node does not take over a topology. Nothing was changed.
#[derive(Debug)]
pub enum NotAdopted {
    /// It is another cluster's, or has another number of vnodes.
    Strange,
    /// It is no later than what this node has, which is of this epoch.
    Old(Epoch),
    /// This node is no member by it, and counts in nothing from now on.
    Left,
    /// The two lists of a vnode that moves have more members than a write can count.
    Wide,
    /// It cannot be kept for the next process.
    NotKept(io::Error),
}

impl fmt::Display for NotAdopted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            NotAdopted::Strange => f.write_str("the topology is another cluster's"),
            NotAdopted::Old(epoch) => {
                write!(f, "the topology is no later than this node's, of epoch {}", epoch.0)
            }
            NotAdopted::Left => f.write_str("by the topology this node is no member"),
            NotAdopted::Wide => {
                write!(f, "the topology moves a vnode between more than {REPLICAS_MAX} nodes")
            }
            NotAdopted::NotKept(why) => write!(f, "the topology cannot be kept: {why}"),
        }
    }
}

impl std::error::Error for NotAdopted {}

fn fits_a_tally(row: &Placement) -> bool {
    let new = row.pending.iter().filter(|node| !row.replicas.contains(node));
    row.replicas.len() + new.count() <= REPLICAS_MAX
}

/// Where each member is reached by its peers.
pub(in crate::node) fn addresses(topology: &Topology) -> BTreeMap<NodeId, String> {
    let members = topology.members().iter();
    members.map(|member| (member.node, member.whereabouts().for_peers().to_string())).collect()
}

impl Cluster {
    /// Whether this node may take over `topology`.
    ///
    /// # Errors
    /// It may not, and why.
    pub(in crate::node) fn check(&self, topology: &Topology) -> Result<(), NotAdopted> {
        let own = self.topology();
        if (topology.id(), topology.main_vnodes()) != (own.id(), own.main_vnodes()) {
            return Err(NotAdopted::Strange);
        }
        if topology.epoch() <= own.epoch() {
            return Err(NotAdopted::Old(own.epoch()));
        }
        if topology.member(self.id).is_none() {
            return Err(NotAdopted::Left);
        }
        let mut vnodes = (0..topology.vnodes()).map(VnodeId);
        if vnodes.any(|vnode| !fits_a_tally(topology.placement(vnode))) {
            return Err(NotAdopted::Wide);
        }
        Ok(())
    }

    /// Whether a peer that has a topology of this epoch is to be asked for it now.
    pub(in crate::node) fn seeks(&self, epoch: Epoch) -> bool {
        if epoch <= self.topology().epoch() || self.agreement.has_left() {
            return false;
        }
        let (now, sought) = (self.moment().0, self.sought.load(Ordering::Acquire));
        let is_due = sought == 0 || now.saturating_sub(sought) >= SEEK_AGAIN_MS;
        is_due
            && self
                .sought
                .compare_exchange(sought, now.max(1), Ordering::AcqRel, Ordering::Relaxed)
                .is_ok()
    }

    /// What this node answers for by `topology`, and has not even taken over by its own.
    pub(in crate::node) fn new_vnodes(&self, topology: &Topology) -> BTreeSet<VnodeId> {
        let me = self.routes.me();
        let answers = |vnode: &VnodeId| {
            let row = topology.placement(*vnode);
            let replicas =
                if row.stage == Stage::BothReadNew { &row.pending } else { &row.replicas };
            replicas.contains(&self.id)
        };
        let vnodes = (0..topology.vnodes()).map(VnodeId).filter(answers);
        vnodes.filter(|&vnode| !self.routes.holds(vnode, me)).collect()
    }

    /// Vnodes that `topology` has made since this node's own, and where nothing can have been written yet.
    pub(in crate::node) fn born_vnodes(&self, topology: &Topology) -> BTreeSet<VnodeId> {
        let unused = topology.side_rings().iter().filter(|side| !topology.keyspaces().uses(**side));
        let vnodes = unused.flat_map(|side| side.vnodes());
        vnodes.filter(|&vnode| vnode >= self.routes.vnodes()).map(VnodeId).collect()
    }

    /// What this node keeps, and does not by `topology`.
    pub(in crate::node) fn given_up(&self, topology: &Topology) -> Vec<VnodeId> {
        self.kept_vnodes().filter(|vnode| !topology.placement(*vnode).names(self.id)).collect()
    }

    /// Vnodes that this node holds without answering for them, and of which the replicas have
    /// everything that it holds.
    pub(in crate::node) fn held_beside(&self) -> Vec<VnodeId> {
        let me = self.routes.me();
        let beside = self.held_vnodes().filter(|&vnode| !self.routes.answers(vnode, me));
        self.unsettled.look(|debts| beside.filter(|&vnode| debts.can_drop(vnode)).collect())
    }

    /// How many vnodes this node has still to take over from those who hold them.
    pub fn vnodes_to_take_over(&self) -> usize {
        self.unsettled.look(Debts::to_take_over)
    }

    /// What this node has taken over of what it is to hold: each vnode, from whom, and the epoch of its row.
    pub fn taken(&self) -> Vec<(VnodeId, NodeId, Epoch)> {
        self.unsettled.look(|debts| {
            debts.taken().map(|(vnode, from, epoch)| (vnode, from, Epoch(epoch))).collect()
        })
    }

    /// Members that are none by `topology`.
    pub(in crate::node) fn leaving(&self, topology: &Topology) -> Vec<PeerIndex> {
        let stays = |peer: &PeerIndex| topology.member(self.routes.node(*peer)).is_some();
        self.others().filter(|peer| !stays(peer)).collect()
    }

    /// Takes over `topology`, which was [checked](Cluster::check). Nothing is on its way any more to those who
    /// [leave](Cluster::leaving).
    pub(in crate::node) fn adopt(&self, topology: Topology) {
        for peer in self.leaving(&topology) {
            self.agreement.forget(peer);
            self.members.forget(peer);
            self.handovers.forget(peer);
        }
        self.routes.adopt(&topology);
        self.bonds.adopt(&topology);
        let nodes: Vec<NodeId> = topology.members().iter().map(|member| member.node).collect();
        self.members.set(&nodes, self.moment());
        {
            // A member may have been found elsewhere while the folder was written.
            let mut own = self.topology.write();
            *own = Arc::new(topology.reached_as(own.members()));
        }
        self.catch_up();
    }

    /// Tells the store which vnodes this node holds alone. What is written there is told to nobody.
    pub(in crate::node) fn note_sole(&self, engine: &Engine) {
        engine.store.set_only(self.routes.members() == 1);
        for vnode in engine.vnodes() {
            engine.store.set_sole(vnode, self.routes.is_alone(vnode));
        }
    }

    /// What this node holds now, and with whom.
    pub(in crate::node) fn share(&self) -> Share {
        share_of(&self.routes, &self.topology(), &self.bonds.contracts)
    }
}
