//! What a node knows of a repair that has changed some keys and not yet all.
//!
//! Exchanges go key by key, so the store may hold a part of a transaction until they are done. While
//! they run, reads consult another replica. If the link or the process ends first, the vnodes that
//! were left are *unrepaired* until they are compared with any replica.

use crate::base::id::{NodeId, VnodeId};

use super::{PeerSync, PendingSync, SyncSeq, schedule_sync};

impl PendingSync {
    /// A key has changed by an entry from outside the streams. Returns whether a repair has begun
    /// with that.
    pub fn on_key_repaired(&mut self) -> bool {
        let mut has_begun = false;
        for state in self.peers.values_mut().filter(|it| !it.unsettling.is_empty()) {
            has_begun |= state.is_linked() && !std::mem::replace(&mut state.is_repair_begun, true);
        }
        has_begun
    }

    /// The previous process ended during a repair, at an unknown point.
    pub(super) fn resume_partial_repair(&mut self) {
        let shared = |&vnode| self.local_replicas(vnode).map(move |peer| (vnode, peer));
        let shared: Vec<(VnodeId, NodeId)> = self.other_replicas.keys().flat_map(shared).collect();
        for (vnode, peer) in shared {
            schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
        }
        self.peers.values_mut().for_each(|state| state.unrepaired = state.unsettling.clone());
    }

    /// An exchange of `vnode` that began at `started_at` has finished.
    pub(super) fn on_vnode_repaired(&mut self, vnode: VnodeId, started_at: SyncSeq) {
        for state in self.peers.values_mut() {
            if state.unrepaired.get(&vnode).is_some_and(|since| *since <= started_at) {
                state.unrepaired.remove(&vnode);
            }
            state.is_repair_begun &= !state.unsettling.is_empty();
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

impl PeerSync {
    pub(super) fn interrupt_repair(&mut self) {
        if std::mem::take(&mut self.is_repair_begun) {
            self.unrepaired.extend(&self.unsettling);
        }
    }
}
