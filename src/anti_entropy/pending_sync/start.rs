//! The exchanges that a starting process needs.
//!
//! A log is read only at a start, so that is when a node may have lost records without noticing.
//! It therefore compares before it serves: its next writes would hide the loss. One neighbour is
//! enough for that. A lagging one can still hold up any exchange, by its locks and its barriers, so
//! the node waits only while the comparisons progress.

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;

use super::{
    Effect, PendingSync, StartupState, StreamState, schedule_after_gap, schedule_exchange,
};

/// How long a starting node waits for the next comparison to finish.
const STALLED_AFTER_MS: u64 = 3_000;

/// How the comparisons after a start progress.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum StartProgress {
    /// None can run yet.
    NotBegun,
    /// So many have been left since this time.
    Left(usize, MonotonicMs),
    /// The node serves without waiting for the rest.
    Stalled,
}

impl PendingSync {
    /// The process has started; all peers are disconnected.
    pub fn on_start(&mut self, startup: &StartupState, now: MonotonicMs, out: &mut Vec<Effect>) {
        for &peer in self.peers.keys() {
            self.recovery.on_unlinked(peer, now);
            if startup.abandoned.contains(&peer) {
                self.recovery.abandon(peer);
            }
        }
        if startup.is_partly_repaired {
            self.resume_partial_repair();
        }
        if startup.has_remote_parts {
            self.resume_remote_repair();
        }
        (self.is_returning, self.has_met_no_peer) =
            (startup.is_restart || startup.has_met_no_peer, startup.has_met_no_peer);
        if startup.is_restart {
            self.schedule_within_region();
            self.schedule_start_comparison();
        }
        if startup.is_unchecked {
            self.schedule_check();
        }
        self.check_eligibility(out);
    }

    /// The initial handshakes have completed or timed out. Peers that did not connect are declared
    /// dead.
    pub fn on_handshakes_done(&mut self, out: &mut Vec<Effect>) {
        let peers: Vec<NodeId> = self.peers.keys().copied().collect();
        peers.into_iter().for_each(|peer| self.on_declared_dead(peer, out));
        self.handshakes_done = true;
        self.resume_start_comparison(out);
        self.check_eligibility(out);
    }

    /// A peer knows this node, so its data directory is no longer new.
    pub fn on_peer_met(&mut self, out: &mut Vec<Effect>) {
        self.has_met_no_peer = false;
        self.check_eligibility(out);
    }

    /// Whether this node knows which peers run, and they have had time to check it.
    pub(super) fn may_end_return(&self) -> bool {
        self.handshakes_done && !self.has_met_no_peer && self.ineligible_until.is_none()
    }

    /// Schedules exchanges with the replicas in this node's quorums, after a start.
    fn schedule_start_comparison(&mut self) {
        for vnode in Vec::from_iter(self.other_replicas.keys().copied()) {
            for peer in Vec::from_iter(self.local_replicas(vnode)) {
                schedule_after_gap(&mut self.peers, vnode, peer, &mut self.seq, false);
                self.uncompared.insert(vnode);
            }
        }
    }

    /// A crash looks like a snapshot of the running node, which lacks writes that the streams will
    /// not repeat. A watermark that rose before all replicas are compared would erase those.
    fn schedule_check(&mut self) {
        self.is_unchecked = true;
        for (&vnode, others) in &self.other_replicas {
            for &peer in others {
                schedule_exchange(&mut self.peers, vnode, peer, &mut self.seq, false);
            }
        }
    }

    /// Whether the first exchange of `vnode` must wait for the streams. A state with writes that they
    /// have yet to bring would be merged, and with it the silence about what its sender has lost.
    pub(super) fn awaits_streams(&self, vnode: VnodeId) -> bool {
        let is_catching_up =
            |peer| self.peers.get(&peer).is_some_and(|it| it.stream == StreamState::CatchingUp);
        self.awaits_comparison(vnode)
            && (!self.handshakes_done || self.local_replicas(vnode).any(is_catching_up))
    }

    /// Starts the exchanges that may have waited for the streams.
    pub(super) fn resume_start_comparison(&self, out: &mut Vec<Effect>) {
        if !self.uncompared.is_empty() {
            self.start_pending_exchanges(out);
        }
    }

    pub(super) fn poll_start_comparison(&mut self, now: MonotonicMs) {
        let left = self.uncompared.len();
        self.start_progress = match self.start_progress {
            StartProgress::Stalled => return,
            _ if self.uncompared.iter().all(|&it| self.awaits_streams(it)) => {
                StartProgress::NotBegun
            }
            StartProgress::Left(before, _) if before == left => return,
            _ => StartProgress::Left(left, now),
        };
    }

    /// Whether a comparison that requests wait for could run, and none has finished for a while.
    pub fn is_start_comparison_overdue(&self, now: MonotonicMs) -> bool {
        matches!(self.start_progress, StartProgress::Left(_, since) if now.since(since) >= STALLED_AFTER_MS)
    }

    /// Stops waiting for the comparisons. They go on while the node serves.
    pub fn skip_start_comparison(&mut self, out: &mut Vec<Effect>) {
        self.start_progress = StartProgress::Stalled;
        self.check_eligibility(out);
    }

    /// Whether `vnode` has been compared with no peer since this node read its log.
    pub fn is_uncompared(&self, vnode: VnodeId) -> bool {
        self.uncompared.contains(&vnode)
    }

    /// The same, and requests still wait for that.
    pub(super) fn awaits_comparison(&self, vnode: VnodeId) -> bool {
        self.start_progress != StartProgress::Stalled && self.is_uncompared(vnode)
    }

    /// Whether any vnode that it still shares is [uncompared](Self::is_uncompared).
    pub fn has_uncompared(&self) -> bool {
        self.uncompared.iter().any(|&vnode| self.local_replicas(vnode).next().is_some())
    }

    /// Whether the next process must [start unchecked](StartupState::is_unchecked) too.
    pub fn is_unchecked(&self) -> bool {
        self.is_unchecked && self.peers.values().any(|state| !state.pending.is_empty())
    }
}
