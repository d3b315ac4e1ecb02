//! Epoch fencing: tracks which topology each node routes by, for the leader of a topology change.
//!
//! A request completes under the topology that routed it, even if a newer one arrives meanwhile. So
//! a node announces a new epoch only after all earlier requests have finished. Once it and all
//! linked peers have announced the epoch, the node is *fenced*: no request routed by an older
//! topology can complete on it.
//!
//! ```text
//!  n1: applies 7 ── earlier requests finish ──► "applied 7"
//!  n2: has applied 7, and so have all its peers ──► "fenced at 7"
//!  n4: n2's data now includes all older writes ──► transfers it
//! ```
//!
//! A node that returns with an older topology is not quorum-eligible until it has the newer one, so
//! the fence holds.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kvorum_base::id::MemberIndex;
use kvorum_ring::topology::{Epoch, MEMBERS_MAX};

use super::Cluster;

/// The applied epochs of this node and its peers, and the resulting fence.
#[derive(Debug)]
pub(crate) struct EpochFences {
    /// The applied epoch that each peer has announced; 0 if it has not on the current link.
    peer_epochs: [AtomicU64; MEMBERS_MAX],
    applied: AtomicU64,
    fenced: AtomicU64,
    /// Whether a peer is fenced at a newer epoch than this node's topology.
    is_behind: AtomicBool,
}

impl EpochFences {
    pub(super) fn new(epoch: Epoch) -> EpochFences {
        EpochFences {
            peer_epochs: std::array::from_fn(|_| AtomicU64::new(0)),
            applied: AtomicU64::new(epoch.0),
            fenced: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
        }
    }
}

impl Cluster {
    /// The oldest epoch by which a request in flight here can have been routed.
    pub(crate) fn applied_epoch(&self) -> Epoch {
        Epoch(self.fences.applied.load(Ordering::Acquire))
    }

    /// Records that no request routed by a topology older than `epoch` is in flight here.
    pub(crate) fn set_applied_epoch(&self, epoch: Epoch) {
        self.fences.applied.fetch_max(epoch.0, Ordering::AcqRel);
    }

    /// Handles a new link to `peer`, which is fenced at `fenced`. Returns whether this node is
    /// behind.
    pub(crate) fn check_peer_fence(&self, peer: MemberIndex, fenced: Epoch) -> bool {
        self.fences.peer_epochs[usize::from(peer)].store(0, Ordering::Release);
        let is_behind = fenced > self.topology().epoch();
        if is_behind {
            self.fences.is_behind.store(true, Ordering::Release);
        }
        is_behind
    }

    /// Records that this node has applied a newer topology.
    pub(super) fn clear_behind(&self) {
        self.fences.is_behind.store(false, Ordering::Release);
    }

    /// Whether peers rely on this node's topology being out of use. It is then not quorum-eligible
    /// until it has theirs.
    pub(super) fn is_behind(&self) -> bool {
        self.fences.is_behind.load(Ordering::Acquire)
    }

    /// Records the applied epoch of `peer`.
    pub(crate) fn set_peer_applied_epoch(&self, peer: MemberIndex, epoch: Epoch) {
        self.fences.peer_epochs[usize::from(peer)].store(epoch.0, Ordering::Release);
    }

    /// The applied epoch of a member, which may be this node.
    pub(crate) fn applied_epoch_of(&self, member: MemberIndex) -> Epoch {
        match member == self.routes.me() {
            true => self.applied_epoch(),
            false => Epoch(self.fences.peer_epochs[usize::from(member)].load(Ordering::Acquire)),
        }
    }

    /// Whether this node or a peer is known to have a later topology than that of `epoch`.
    pub(crate) fn is_outdated(&self, epoch: Epoch) -> bool {
        let epoch_of =
            |peer: MemberIndex| self.fences.peer_epochs[usize::from(peer)].load(Ordering::Acquire);
        self.topology().epoch() > epoch || self.peers().any(|peer| epoch_of(peer) > epoch.0)
    }

    /// Whether every peer has announced this node's topology on its current link.
    pub(crate) fn is_topology_confirmed(&self) -> bool {
        let epoch = self.topology().epoch().0;
        let epochs = &self.fences.peer_epochs;
        self.peers().all(|peer| epochs[usize::from(peer)].load(Ordering::Acquire) == epoch)
    }

    /// Whether the cluster may have a later topology than this node: a peer has one, or this node's
    /// data directory is new and it has met no peer.
    pub(crate) fn may_lack_topology(&self) -> bool {
        self.is_behind()
            || self.is_outdated(self.topology().epoch())
            || self.unsettled.read(|pending| pending.has_met_no_peer())
    }

    /// Advances the fence to the lowest applied epoch of this node and its linked peers. Returns
    /// whether it moved.
    pub(crate) fn advance_fence(&self, is_linked: impl Fn(MemberIndex) -> bool) -> bool {
        let peer_epoch =
            |peer: MemberIndex| self.fences.peer_epochs[usize::from(peer)].load(Ordering::Acquire);
        let peers = self.peers().filter(|&peer| is_linked(peer)).map(peer_epoch);
        let fenced = peers.fold(self.applied_epoch().0, u64::min);
        self.fences.fenced.fetch_max(fenced, Ordering::AcqRel) < fenced
    }

    /// The fenced epoch: no request routed by an older topology can complete on this node.
    pub fn fenced(&self) -> Epoch {
        Epoch(self.fences.fenced.load(Ordering::Acquire))
    }
}
