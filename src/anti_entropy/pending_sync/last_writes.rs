//! A failover's shortcut past a long repair.
//!
//! An exchange repairs in both directions, so one with a replica that is far behind takes long. But
//! a successor needs only the writes that it lacks itself. It tells that replica which ones it is
//! sure to have, and gets the entries with any others: the *last writes*.
//!
//! Invariant: they stand in for the one pending exchange for which they were requested, and only
//! for a failover. The vnode stays unsettled.

use kvorum_base::id::{NodeId, VnodeId};

use super::{PeerSync, PendingSync, StreamState, SyncSeq};

/// A request for the last writes of a vnode.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LastWritesRequest {
    /// The vnode.
    pub vnode: VnodeId,
    /// Echoed in the reply.
    pub number: u32,
    /// The linked replicas in other regions, whose writes no failover waits for.
    pub ignored_authors: Vec<NodeId>,
}

/// The state of such a request on the present link.
#[derive(Clone, Copy, Debug)]
pub(super) struct LastWrites {
    unsettled_at: SyncSeq,
    has_arrived: bool,
}

impl PeerSync {
    /// Whether its link is broken but may still come back: it has counted toward W and is not
    /// declared dead, or its heartbeats show that only the link has failed.
    fn is_reconnecting(&self) -> bool {
        self.stream == StreamState::Disconnected && self.is_eligible
            || self.has_heartbeats && !self.is_linked()
    }

    fn is_expected(&self) -> bool {
        self.is_linked() || self.is_linking || self.is_reconnecting()
    }

    /// The request that stands in for the exchange which would settle `vnode`.
    fn last_writes_of(&self, vnode: VnodeId) -> Option<&LastWrites> {
        let since = self.unsettling.get(&vnode)?;
        self.last_writes.get(&vnode).filter(|it| it.unsettled_at == *since)
    }

    /// The vnodes whose request has no reply. The peer may have left them to the exchange.
    pub(super) fn awaiting_last_writes(&self) -> impl Iterator<Item = &VnodeId> {
        let is_awaited =
            |vnode: &&VnodeId| self.last_writes_of(**vnode).is_some_and(|it| !it.has_arrived);
        self.last_writes.keys().filter(is_awaited)
    }
}

impl PendingSync {
    /// Whether other replicas may have writes of `lost` that this node needs as a successor, or more
    /// of them may still arrive. If that node `is_back`, only the writes that it began earlier matter.
    pub fn may_lack_writes_of(&self, lost: NodeId, is_back: bool) -> bool {
        let may_send = match self.peers.get(&lost).map(|state| state.stream) {
            Some(StreamState::CatchingUp) => true,
            Some(StreamState::CaughtUp) => !is_back,
            _ => false,
        };
        // A node that cannot store them succeeds only for reads.
        may_send
            || !self.wal_unwritable && self.awaits_writes_of(lost, is_back, PeerSync::is_expected)
    }

    /// A link to `peer` is about to come up. Failovers await it, even if its last incarnation is
    /// declared dead first.
    pub fn on_linking(&mut self, peer: NodeId) {
        self.peers.entry(peer).and_modify(|state| state.is_linking = true);
    }

    /// The heartbeats of `peer` have begun or ceased to arrive.
    pub fn on_heartbeats(&mut self, peer: NodeId, are_arriving: bool) {
        self.peers.entry(peer).and_modify(|state| state.has_heartbeats = are_arriving);
    }

    /// Whether a peer other than `lost` has a broken link, so that it cannot be asked to fence it.
    pub fn has_reconnecting_peer(&self, lost: NodeId) -> bool {
        self.peers.iter().any(|(&peer, state)| peer != lost && state.is_reconnecting())
    }

    /// Whether this node could take over, and those writes may be at a peer that counts toward W.
    /// Any other peer has failed too, and may never deliver them.
    pub fn awaits_acknowledged_writes(&self, lost: NodeId, is_back: bool) -> bool {
        self.is_quorum_eligible()
            && !self.wal_unwritable
            && self.awaits_writes_of(lost, is_back, |state| state.is_linked() && state.is_eligible)
    }

    fn awaits_writes_of(
        &self,
        lost: NodeId,
        is_back: bool,
        is_source: fn(&PeerSync) -> bool,
    ) -> bool {
        let stream = self.peers.get(&lost).map(|state| state.stream);
        // A peer that was disconnected when `lost` was declared dead gets a pending exchange
        // as soon as its stream has caught up.
        let is_open = matches!(
            stream,
            Some(StreamState::DeclaredDead { unresolved: true } | StreamState::Disconnected)
        );
        let may_lack_in = |vnode: VnodeId| {
            let is_remote = self.quorums.remote.contains(vnode, lost);
            let is_ignored_author = is_back && is_remote;
            let has_last_writes = |state: &PeerSync| {
                !is_ignored_author && state.last_writes_of(vnode).is_some_and(|it| it.has_arrived)
            };
            let replicas = || {
                let others = self.local_replicas(vnode).filter(|&peer| peer != lost || is_back);
                others.filter_map(|peer| self.peers.get(&peer))
            };
            // A node that was away has coordinated nothing that its clients could overtake.
            let has_own_writes =
                |state: &PeerSync| state.delivered_at.is_some() || self.needed_since.is_some();
            let only_forwards = self.is_returning && is_remote
                || self.is_behind()
                    && !self.moving.contains_key(&vnode)
                    && replicas().any(|state| state.can_coordinate() && has_own_writes(state));
            !only_forwards
                && replicas().filter(|state| is_source(state)).any(|state| {
                    state.unsettling.contains_key(&vnode) && !has_last_writes(state)
                        || is_open && state.stream != StreamState::CaughtUp
                })
        };
        let mut shared = self.other_replicas.iter().filter(|(_, others)| others.contains(&lost));
        self.awaits_hints_of(lost) || shared.any(|(&vnode, _)| may_lack_in(vnode))
    }

    /// Whether `lost` has failed before this node had caught up with it, and fallback replicas may
    /// have acknowledged the rest.
    fn awaits_hints_of(&self, lost: NodeId) -> bool {
        let is_ahead = |state: &PeerSync| state.has_left_backlog || state.gap.is_some();
        !self.quorums.remote.peers.contains_key(&lost)
            && self.peers.get(&lost).is_some_and(is_ahead)
            && self.is_receiving_hints()
    }

    /// Whether a live peer has hints that this node can take.
    fn is_receiving_hints(&self) -> bool {
        self.recovery.is_eligible()
            && !self.wal_unwritable
            && self.peers.values().any(|state| state.is_expected() && state.repair_status.has_hints)
    }

    /// Whether this node leaves coordination to others until no vnode is unsettled.
    fn is_behind(&self) -> bool {
        self.is_far_behind || self.is_returning
    }

    /// The requests that `peer` has not been sent yet. A node that is behind would only get its
    /// repair twice.
    pub fn request_last_writes(&mut self, peer: NodeId) -> Vec<LastWritesRequest> {
        let is_successor = !self.is_behind() && self.is_quorum_eligible();
        let Some(state) = self.peers.get(&peer).filter(|_| is_successor) else { return Vec::new() };
        let is_linked = |peer: &NodeId| self.peers.get(peer).is_some_and(PeerSync::is_linked);
        let (mut requests, mut requested) = (Vec::new(), Vec::new());
        for (&vnode, &unsettled_at) in &state.unsettling {
            if state.last_writes_of(vnode).is_none()
                && self.is_serving(vnode)
                && !self.quorums.remote.contains(vnode, peer)
            {
                let ignored_authors = self.remote_replicas(vnode).filter(is_linked).collect();
                let number = unsettled_at.0 as u32;
                requests.push(LastWritesRequest { vnode, number, ignored_authors });
                requested.push((vnode, LastWrites { unsettled_at, has_arrived: false }));
            }
        }
        self.peers.entry(peer).and_modify(|state| state.last_writes.extend(requested));
        requests
    }

    /// `peer` has sent all entries for the request with this number.
    pub fn on_last_writes(&mut self, peer: NodeId, vnode: VnodeId, number: u32) {
        let request = self.peers.get_mut(&peer).and_then(|state| state.last_writes.get_mut(&vnode));
        if let Some(request) = request.filter(|it| it.unsettled_at.0 as u32 == number) {
            request.has_arrived = !self.wal_unwritable;
        }
    }
}
