//! What a node knows of a repair that has changed some keys and not yet all.
//!
//! Exchanges go key by key, so the store may hold a part of a transaction until they are done. While
//! they run, reads consult another replica. If the link or the process ends first, the vnodes that
//! were left are *unrepaired* until they are compared with a complete replica, or with enough
//! replicas to overlap every write quorum. A node that is refilled from an unrepaired one is
//! unrepaired too.
//!
//! The overlap suffices because W replicas got an acknowledged transaction whole, and an
//! unacknowledged one is resent whole before any entry. So an absent minority stops no transaction.
//!
//! A node that has missed a dropped backlog is *far behind* until it is settled and repaired. It
//! stays in the quorums, but coordinates only what no other replica can. A returning node becomes far
//! behind too if another replica fails: it has every write that it has acknowledged, which is all that
//! a quorum needs, and quorum rounds repair the keys that clients ask for.

use std::collections::BTreeSet;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;

use super::{
    Effect, PeerSync, PendingSync, StreamState, SyncSeq, schedule_exchange, schedule_sync,
};

/// A returning node that is needed first tries for this long to get all that it lacks.
pub const NEEDED_WAIT_MS: u64 = 1_000;

/// What a node tells its peers about its worth as a source of repair.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct RepairStatus {
    /// It has unrepaired vnodes.
    pub is_unrepaired: bool,
    /// It has those, or a repair has begun to change its keys.
    pub is_partly_repaired: bool,
    /// It has lost data, and may not have all of it again.
    pub is_refilling: bool,
    /// It has acknowledged writes alone, whatever their contract's W.
    pub has_sole_copies: bool,
    /// It is [far behind](self).
    pub is_far_behind: bool,
    /// It may have a part of a transaction that another region could not resend.
    pub has_remote_parts: bool,
    /// It has hints that the recipient has not acknowledged.
    pub has_hints: bool,
}

impl RepairStatus {
    pub(super) const fn is_complete(self) -> bool {
        !self.is_partly_repaired && !self.is_refilling
    }
}

impl PeerSync {
    /// The stream of a new process resumes with a gap too, but at its start.
    pub(super) fn has_dropped_writes(&self) -> bool {
        self.is_linked() && self.gap.is_some_and(|after| after > 0)
    }
}

impl PendingSync {
    /// A key has changed by an entry from outside the streams. Returns whether a repair has begun
    /// with that.
    pub fn on_key_repaired(&mut self) -> bool {
        let mut has_begun = self.begin_remote_repair();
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

    /// The same for a resent transaction, which may follow more than its sender can resend.
    pub fn on_resent_txn(&mut self) -> bool {
        self.peers.values().any(PeerSync::has_dropped_writes) && self.on_key_repaired()
            || self.begin_remote_repair()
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
                schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
            }
            if let Some(state) = self.peers.get_mut(&peer) {
                state.unrepaired.extend(state.pending.get_key_value(&vnode));
            }
        }
    }

    /// An exchange of `vnode` with `peer` that began at `started_at` has finished.
    pub(super) fn on_vnode_repaired(&mut self, vnode: VnodeId, peer: NodeId, started_at: SyncSeq) {
        let source = self.peers.get(&peer).map(|state| state.repair_status).unwrap_or_default();
        let is_whole = source.is_complete() || self.overlaps_write_quorums(vnode, peer);
        for (&other, state) in &mut self.peers {
            if (other == peer || is_whole)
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

    /// Whether fewer than W replicas of `vnode` are left that have lost data or were not compared,
    /// after an exchange with `source`.
    fn overlaps_write_quorums(&self, vnode: VnodeId, source: NodeId) -> bool {
        let mut w = usize::from(self.quorums.for_vnode(vnode).w);
        let mut left = usize::from(self.recovery.refilling().any(|other| other == vnode));
        for (peer, state) in
            self.local_replicas(vnode).filter_map(|it| self.peers.get_key_value(&it))
        {
            let is_compared = *peer == source
                || !state.unrepaired.contains_key(&vnode) && !self.recovery.is_abandoned(*peer);
            if !is_compared || state.repair_status.is_refilling {
                left += 1;
                w = if state.repair_status.has_sole_copies { 1 } else { w };
            }
        }
        left < w
    }

    /// This node's status.
    pub fn repair_status(&self, has_sole_copies: bool) -> RepairStatus {
        RepairStatus {
            is_unrepaired: self.has_unrepaired(),
            is_partly_repaired: self.is_partly_repaired(),
            is_refilling: self.recovery.refilling().next().is_some(),
            has_sole_copies,
            is_far_behind: self.is_far_behind,
            has_remote_parts: self.has_remote_parts(),
            has_hints: false,
        }
    }

    /// `peer` has sent its status. If it has become whole, it can complete this node's repair.
    pub fn on_repair_status(&mut self, peer: NodeId, status: RepairStatus, out: &mut Vec<Effect>) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        let before = std::mem::replace(&mut state.repair_status, status);
        if status.has_remote_parts && !before.has_remote_parts {
            self.on_neighbour_repair();
        }
        if status != before && status.is_complete() && self.has_unrepaired() {
            for (&vnode, others) in &self.other_replicas {
                if others.contains(&peer) && self.is_unrepaired(vnode) {
                    schedule_exchange(&mut self.peers, vnode, peer, &mut self.seq, false);
                }
            }
            out.push(Effect::StartExchange(peer));
        }
        self.check_far_behind(out);
    }

    pub(super) fn is_unrepaired(&self, vnode: VnodeId) -> bool {
        self.peers.values().any(|state| state.unrepaired.contains_key(&vnode))
    }

    pub(super) fn has_unrepaired(&self) -> bool {
        self.peers.values().any(|state| !state.unrepaired.is_empty())
    }

    /// Whether `vnode` may lack the rest of a transaction, since its repair was interrupted, within
    /// the region or from another.
    pub fn is_repair_interrupted(&self, vnode: VnodeId) -> bool {
        self.is_unrepaired(vnode)
            || self.is_remote_repair_interrupted()
                && self.peers.values().any(|state| state.incomplete.contains_key(&vnode))
    }

    /// Whether that holds for any vnode.
    pub fn has_interrupted_repair(&self) -> bool {
        self.has_unrepaired() || self.is_remote_repair_interrupted()
    }

    /// How many of those vnodes wait for `peer`.
    pub fn unrepaired_count(&self, peer: NodeId) -> usize {
        let Some(state) = self.peers.get(&peer) else { return 0 };
        let remote = if self.is_remote_repair_interrupted() { state.incomplete.len() } else { 0 };
        state.unrepaired.len() + remote
    }

    /// The peers without a link that they wait for, once the others have been compared.
    pub fn awaited_for_repair(&self) -> BTreeSet<NodeId> {
        let awaited = self.peers.iter().filter(|(_, state)| !state.unrepaired.is_empty());
        let absent = awaited.map(|(&peer, state)| (!state.is_linked()).then_some(peer));
        &absent.collect::<Option<BTreeSet<_>>>().unwrap_or_default()
            | &self.unlinked_remote_sources()
    }

    /// Whether this node is [far behind](self).
    pub fn is_far_behind(&self) -> bool {
        self.is_far_behind
    }

    /// Whether this node is returning, a neighbour is dead or lags, and another can coordinate.
    fn is_needed(&self) -> bool {
        let remote = &self.quorums.remote.peers;
        let local = || self.peers.iter().filter(|(it, _)| !remote.contains_key(it)).map(|it| it.1);
        let is_dead = |state: &PeerSync| matches!(state.stream, StreamState::DeclaredDead { .. });
        // With regions it compares with each neighbour, and one of them may take minutes longer.
        let has_laggard = || {
            !remote.is_empty()
                && local().any(|state| state.can_coordinate() && state.unsettling.is_empty())
                && local().any(|state| !state.unsettling.is_empty())
                && !local().any(PeerSync::has_dropped_writes)
        };
        self.is_returning
            && self.may_end_return()
            && self.recovery.is_eligible()
            && !self.wal_unwritable
            && (local().any(is_dead) || has_laggard())
            && local().any(PeerSync::can_coordinate)
            && local().all(|state| is_dead(state) || state.stream == StreamState::CaughtUp)
            && !self.other_replicas.keys().any(|&vnode| self.waits_for_other_regions(vnode))
    }

    /// Lets a returning node that is needed count in quorums during its repair.
    pub(super) fn poll_needed_return(&mut self, now: MonotonicMs, out: &mut Vec<Effect>) {
        if self.is_far_behind && !self.is_returning {
            return;
        }
        self.needed_since = self.is_needed().then(|| self.needed_since.unwrap_or(now));
        if self.needed_since.is_some_and(|since| now.since(since) >= NEEDED_WAIT_MS) {
            (self.is_returning, self.is_far_behind) = (false, true);
            out.push(Effect::FarBehindChanged);
        }
    }

    /// Only a peer that has served meanwhile puts a node behind, so a sole coordinator never yields.
    pub(super) fn check_far_behind(&mut self, out: &mut Vec<Effect>) {
        let is_ahead = |(peer, state): (&NodeId, &PeerSync)| {
            state.has_dropped_writes()
                && state.was_eligible == Some(true)
                && state.unsettling.keys().any(|vnode| !self.non_serving.contains(vnode))
                && !self.quorums.remote.peers.contains_key(peer)
        };
        let is_far_behind = self.peers.iter().any(is_ahead)
            || self.is_far_behind && (self.has_unrepaired() || !self.is_settled());
        if std::mem::replace(&mut self.is_far_behind, is_far_behind) != is_far_behind {
            out.push(Effect::FarBehindChanged);
        }
    }

    /// Whether any vnode would be unrepaired if the process ended now.
    pub fn is_partly_repaired(&self) -> bool {
        let is_running = |state: &PeerSync| state.is_repair_begun && !state.unsettling.is_empty();
        self.has_unrepaired() || self.peers.values().any(is_running)
    }
}
