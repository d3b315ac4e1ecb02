//! Which topology everybody goes by, for those who lead a change.
//!
//! A request is placed by one topology and completed by it, also when a later one comes meanwhile. So a node that takes
//! over a topology says so only when nothing is under way any more that began before. When it and all who have a link to
//! it have said that, the node is *fenced*: nothing that an older topology places can be completed with it any more.
//!
//! ```text
//!  n1: takes over 7 ── what began before ends ──► "I go by 7" ─► n2: so do I, and all my peers ─► "fenced at 7"
//!                                                                n4: what n2 has now is all of that: takes it over
//! ```
//!
//! Who was away meanwhile and comes back with an older topology counts in nothing until it has the later one, so that a
//! fence stands.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::node::task::batch::PeerIndex;
use crate::ring::topology::{Epoch, MEMBERS_MAX};

use super::Cluster;

/// What the node keeps for this file.
#[derive(Debug)]
pub(in crate::node) struct Fences {
    /// The topology that each peer says it goes by; 0: it has not said so on this link.
    said: [AtomicU64; MEMBERS_MAX],
    own: AtomicU64,
    fenced: AtomicU64,
    /// Whether others were fenced by a later topology than this node has, which was away.
    is_behind: AtomicBool,
}

impl Fences {
    pub(super) fn new(epoch: Epoch) -> Fences {
        Fences {
            said: std::array::from_fn(|_| AtomicU64::new(0)),
            own: AtomicU64::new(epoch.0),
            fenced: AtomicU64::new(0),
            is_behind: AtomicBool::new(false),
        }
    }
}

impl Cluster {
    /// The topology by which all is placed that is under way here.
    pub(in crate::node) fn goes_by(&self) -> Epoch {
        Epoch(self.fences.own.load(Ordering::Acquire))
    }

    /// Nothing is under way here any more that an older one has placed.
    pub(in crate::node) fn note_goes_by(&self, epoch: Epoch) {
        self.fences.own.fetch_max(epoch.0, Ordering::AcqRel);
    }

    /// A link to `peer` begins, which is fenced there. Whether this node is behind.
    pub(in crate::node) fn meet_fence(&self, peer: PeerIndex, fenced: Epoch) -> bool {
        self.fences.said[usize::from(peer)].store(0, Ordering::Release);
        let is_behind = fenced > self.topology().epoch();
        if is_behind {
            self.fences.is_behind.store(true, Ordering::Release);
        }
        is_behind
    }

    /// This node has taken over a later topology.
    pub(super) fn catch_up(&self) {
        self.fences.is_behind.store(false, Ordering::Release);
    }

    /// Whether others rely on it that nobody goes by this node's topology any more: it must not count until it has
    /// theirs.
    pub(super) fn is_behind(&self) -> bool {
        self.fences.is_behind.load(Ordering::Acquire)
    }

    /// `peer` goes by that topology.
    pub(in crate::node) fn hear_goes_by(&self, peer: PeerIndex, epoch: Epoch) {
        self.fences.said[usize::from(peer)].store(epoch.0, Ordering::Release);
    }

    /// Whether this node or a peer is known to have a later topology than that of `epoch`.
    pub(in crate::node) fn is_outdated(&self, epoch: Epoch) -> bool {
        let said = |peer: PeerIndex| self.fences.said[usize::from(peer)].load(Ordering::Acquire);
        self.topology().epoch() > epoch || self.others().any(|peer| said(peer) > epoch.0)
    }

    /// Looks whether all who are linked go by a later topology; whether that is news.
    pub(in crate::node) fn looks_fenced(&self, is_linked: impl Fn(PeerIndex) -> bool) -> bool {
        let said = |peer: PeerIndex| self.fences.said[usize::from(peer)].load(Ordering::Acquire);
        let peers = self.others().filter(|&peer| is_linked(peer)).map(said);
        let fenced = peers.fold(self.goes_by().0, u64::min);
        self.fences.fenced.fetch_max(fenced, Ordering::AcqRel) < fenced
    }

    /// Nothing that a topology before this one has placed can be completed with this node any more.
    pub fn fenced(&self) -> Epoch {
        Epoch(self.fences.fenced.load(Ordering::Acquire))
    }
}
