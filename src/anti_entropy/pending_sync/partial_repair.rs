//! What a node knows of a repair that has changed some keys and not yet all.
//!
//! Exchanges go key by key, so the store may hold a part of a transaction until they are done. While
//! they run, reads consult another replica. If the link or the process ends first, the vnodes that
//! were left are *unrepaired* until they are compared with a complete replica, or with all. A node
//! that is refilled from an unrepaired one is unrepaired too.

use crate::base::id::{NodeId, VnodeId};

use super::{Effect, PeerSync, PendingSync, SyncSeq, schedule_exchange};

/// What a node tells its peers about its worth as a source of repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RepairStatus {
    /// It has unrepaired vnodes.
    pub is_unrepaired: bool,
    /// It is partly repaired, or has lost data and may not have all of it again.
    pub is_incomplete: bool,
}

impl PendingSync {
    /// A key has changed by an entry from outside the streams. Returns whether a repair has begun
    /// with that.
    pub fn on_key_repaired(&mut self) -> bool {
        let mut has_begun = false;
        // No request waits for another region.
        let local =
            self.peers.iter_mut().filter(|(peer, _)| !self.quorums.remote.peers.contains_key(peer));
        for (_, state) in local.filter(|(_, state)| !state.unsettling.is_empty()) {
            has_begun |= state.is_linked() && !std::mem::replace(&mut state.is_repair_begun, true);
        }
        has_begun
    }

    /// The same for a write in the stream of `peer`. After a gap, it may carry one key of a
    /// transaction that was left out.
    pub fn on_streamed_write(&mut self, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|state| state.gap.is_some()) && self.on_key_repaired()
    }

    /// The previous process ended during a repair, at an unknown point.
    pub(super) fn resume_partial_repair(&mut self) {
        for vnode in Vec::from_iter(self.other_replicas.keys().copied()) {
            self.mark_unrepaired(vnode, true);
        }
    }

    /// The link to `peer` has ended.
    pub(super) fn interrupt_repair(&mut self, peer: NodeId) {
        if let Some(state) = self.peers.get_mut(&peer)
            && std::mem::take(&mut state.is_repair_begun)
        {
            for vnode in Vec::from_iter(state.unsettling.keys().copied()) {
                self.mark_unrepaired(vnode, true);
            }
        }
    }

    /// A peer that was given up may have returned, and counts again.
    pub(super) fn renew_unrepaired(&mut self) {
        let vnodes = self.other_replicas.keys().copied().filter(|&it| self.is_unrepaired(it));
        Vec::from_iter(vnodes).into_iter().for_each(|vnode| self.mark_unrepaired(vnode, false));
    }

    /// Makes `vnode` wait for its pending exchanges; with `is_new`, for one with each replica.
    fn mark_unrepaired(&mut self, vnode: VnodeId, is_new: bool) {
        let peers = self.local_replicas(vnode).filter(|&peer| !self.recovery.is_abandoned(peer));
        for peer in Vec::from_iter(peers) {
            if is_new {
                schedule_exchange(&mut self.peers, vnode, peer, &mut self.seq, true);
            }
            if let Some(state) = self.peers.get_mut(&peer) {
                state.unrepaired.extend(state.pending.get_key_value(&vnode));
            }
        }
    }

    /// An exchange of `vnode` with `peer` that began at `started_at` has finished.
    pub(super) fn on_vnode_repaired(&mut self, vnode: VnodeId, peer: NodeId, started_at: SyncSeq) {
        let source = self.peers.get(&peer).map(|state| state.repair_status).unwrap_or_default();
        for (&other, state) in &mut self.peers {
            if (other == peer || !source.is_incomplete)
                && state.unrepaired.get(&vnode).is_some_and(|since| *since <= started_at)
            {
                state.unrepaired.remove(&vnode);
            }
            state.is_repair_begun &= !state.unsettling.is_empty();
        }
        if source.is_unrepaired && self.recovery.refilling().any(|other| other == vnode) {
            self.mark_unrepaired(vnode, false);
        }
    }

    /// This node's status.
    pub fn repair_status(&self) -> RepairStatus {
        let is_incomplete = self.is_partly_repaired() || self.recovery.refilling().next().is_some();
        RepairStatus { is_unrepaired: self.has_unrepaired(), is_incomplete }
    }

    /// `peer` has sent its status. If it has become whole, it can complete this node's repair.
    pub fn on_repair_status(&mut self, peer: NodeId, status: RepairStatus, out: &mut Vec<Effect>) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        let has_changed = std::mem::replace(&mut state.repair_status, status) != status;
        if has_changed && status == RepairStatus::default() && self.has_unrepaired() {
            for (&vnode, others) in &self.other_replicas {
                if others.contains(&peer) && self.is_unrepaired(vnode) {
                    schedule_exchange(&mut self.peers, vnode, peer, &mut self.seq, false);
                }
            }
            out.push(Effect::StartExchange(peer));
        }
    }

    /// Whether `vnode` may lack the rest of a transaction, since its repair was interrupted.
    pub fn is_unrepaired(&self, vnode: VnodeId) -> bool {
        self.peers.values().any(|state| state.unrepaired.contains_key(&vnode))
    }

    /// How many of the vnodes that `peer` replicates are.
    pub fn unrepaired_count(&self, peer: NodeId) -> usize {
        self.peers.get(&peer).map_or(0, |state| state.unrepaired.len())
    }

    /// Whether any vnode is.
    pub fn has_unrepaired(&self) -> bool {
        self.peers.values().any(|state| !state.unrepaired.is_empty())
    }

    /// Whether any would be if the process ended now.
    pub fn is_partly_repaired(&self) -> bool {
        let is_running = |state: &PeerSync| state.is_repair_begun && !state.unsettling.is_empty();
        self.has_unrepaired() || self.peers.values().any(is_running)
    }
}
