//! What a node waits for where N counts for each region.
//!
//! Exchanges with the replicas of other regions become pending like any others, and tombstone GC
//! waits for them. Requests do not: a remote replica never makes a vnode unsettled. Missing data is
//! fetched within the region if it can be.

use std::collections::BTreeMap;

use kvorum_base::id::{NodeId, VnodeId};

use super::{Effect, PeerSync, PendingSync, StreamState, SyncSeq, schedule_sync};

impl PendingSync {
    /// The other replicas of `vnode` that are in this node's quorums.
    pub(super) fn local_replicas(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> + '_ {
        let others = self.other_replicas.get(&vnode).into_iter().flatten().copied();
        others.filter(move |&peer| !self.quorums.remote.contains(vnode, peer))
    }

    /// The rest of them.
    pub(super) fn remote_replicas(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> + '_ {
        let others = self.other_replicas.get(&vnode).into_iter().flatten().copied();
        others.filter(move |&peer| self.quorums.remote.contains(vnode, peer))
    }

    /// A stream to or from `peer` has a gap. Between regions, both ends then compare: no progress
    /// report passes until the gap is repaired, so tombstones wait for the author watermarks that
    /// an exchange brings to its initiator.
    pub fn on_backlog_dropped(&mut self, peer: NodeId) {
        let Some(state) = self.peers.get_mut(&peer) else { return };
        for (&vnode, others) in &self.other_replicas {
            if others.contains(&peer) && self.quorums.remote.contains(vnode, peer) {
                state.pending.insert(vnode, self.seq.next());
                state.passes_streams = true;
            }
        }
    }

    /// Writes of `author` will not come by its stream. If it is remote, the exchanges that are now
    /// pending with its region bring them.
    pub(super) fn on_writes_missed(&mut self, author: NodeId) {
        let regions = &self.quorums.remote.peers;
        let Some(region) = regions.get(&author) else { return };
        let beside = self.peers.iter_mut().filter(|(peer, _)| regions.get(peer) == Some(region));
        beside.for_each(|(_, state)| state.missed_at = self.seq);
    }

    /// Since when exchanges with the remote `peer` bring all that its region's streams have left out.
    pub fn missed_at(&self, peer: NodeId) -> SyncSeq {
        self.peers.get(&peer).map(|state| state.missed_at).unwrap_or_default()
    }

    /// Schedules exchanges of `vnodes` with `peer` that unsettle nothing, and returns since when.
    /// A vnode whose quorums span the regions needs none.
    pub fn request_exchanges(
        &mut self,
        peer: NodeId,
        vnodes: &[VnodeId],
        out: &mut Vec<Effect>,
    ) -> SyncSeq {
        let since = self.seq.next();
        let is_shared = |vnode: &&VnodeId| {
            self.other_replicas.get(vnode).is_some_and(|it| it.contains(&peer))
                && self.quorums.remote.vnodes.contains_key(vnode)
        };
        if let Some(state) = self.peers.get_mut(&peer) {
            for &vnode in vnodes.iter().filter(is_shared) {
                state.pending.insert(vnode, since);
                state.passes_streams |= self.quorums.remote.contains(vnode, peer);
            }
            out.push(Effect::StartExchange(peer));
        }
        since
    }

    /// Whether the exchanges of `vnodes` with `peer` that were pending at `since` have finished.
    pub fn has_compared(&self, peer: NodeId, vnodes: &[VnodeId], since: SyncSeq) -> bool {
        let Some(state) = self.peers.get(&peer) else { return true };
        let compared_at = |vnode| state.compared_at.get(vnode).copied().unwrap_or_default();
        let mut vnodes =
            vnodes.iter().filter(|vnode| self.quorums.remote.vnodes.contains_key(vnode));
        vnodes.all(|vnode| !state.pending.contains_key(vnode) || compared_at(vnode) >= since)
    }

    /// The replicas outside this node's region, each with its region.
    pub(super) fn remote_peers(&self) -> impl Iterator<Item = (u8, &PeerSync)> {
        let regions = self.quorums.remote.peers.iter();
        regions.filter_map(|(peer, &region)| Some((region, self.peers.get(peer)?)))
    }

    /// A peer's death makes exchanges pending, and those with one complete replica bring its backlog.
    pub(super) fn poll_left_backlogs(&mut self) {
        let is_compared = |(_, state): (u8, &PeerSync)| {
            state.stream == StreamState::CaughtUp
                && state.can_coordinate()
                && state.unsettling.is_empty()
                && !state.compared_at.is_empty()
        };
        if self.remote_peers().any(is_compared) {
            let remote = &self.quorums.remote.peers;
            for (_, state) in self.peers.iter_mut().filter(|(peer, _)| remote.contains_key(peer)) {
                state.has_left_backlog &= !matches!(state.stream, StreamState::DeclaredDead { .. });
            }
        }
    }

    /// Whether this node was behind a region that is gone, and can catch up from a third one.
    pub fn lags_behind_third_region(&self) -> bool {
        let linked = || self.remote_peers().filter(|(_, state)| state.is_linked());
        let is_gone = |region| linked().all(|(other, _)| other != region);
        self.remote_peers().any(|(region, state)| state.has_left_backlog && is_gone(region))
            && linked().any(|(_, state)| state.can_coordinate() && !state.compared_at.is_empty())
    }

    /// `peer` has said whether it is quorum-eligible.
    pub fn on_status(&mut self, peer: NodeId, is_eligible: bool) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.is_eligible = is_eligible;
            state.was_eligible.get_or_insert(is_eligible);
        }
    }

    /// Whether `peer` is linked, and had all of its data when that link came up.
    fn is_source(&self, peer: NodeId) -> bool {
        self.peers
            .get(&peer)
            .is_some_and(|state| state.is_linked() && state.was_eligible == Some(true))
    }

    /// This node was away. The local streams lack what other regions have sent meanwhile, and their
    /// own may be far behind, so it compares with its neighbours.
    pub(super) fn schedule_within_region(&mut self) {
        for vnode in self.other_replicas.keys().copied().collect::<Vec<_>>() {
            if self.remote_replicas(vnode).next().is_some() {
                for peer in self.local_replicas(vnode).collect::<Vec<_>>() {
                    schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
                }
            }
        }
    }

    /// Whether a returning node must catch up with other regions before it serves `vnode`: they may
    /// have coordinated it in place of this one, which has no replica that kept up.
    pub(super) fn waits_for_other_regions(&self, vnode: VnodeId) -> bool {
        self.quorums.remote.vnodes.get(&vnode) == Some(&false)
            && !self.local_replicas(vnode).any(|peer| self.is_source(peer))
            && self.remote_replicas(vnode).any(|peer| self.waits_for(vnode, peer))
    }

    /// Whether an exchange of `vnode` with the remote `peer` should wait, because a local replica
    /// is about to supply the same data.
    pub(super) fn fills_locally_first(&self, vnode: VnodeId, peer: NodeId) -> bool {
        let supplies = |local: NodeId| {
            self.is_source(local)
                && (self.recovery.sources(vnode).any(|source| source == local)
                    || self.needs_copy_from(vnode, local) && !self.is_copied(vnode))
        };
        self.quorums.remote.contains(vnode, peer) && self.local_replicas(vnode).any(supplies)
    }

    /// Whether a vnode was copied from enough replicas of one other region.
    pub(super) fn is_copied_from_a_region(
        &self,
        vnode: VnodeId,
        is_copied: impl Fn(NodeId) -> bool,
    ) -> bool {
        let mut regions = BTreeMap::<u8, (usize, usize)>::new();
        for peer in self.remote_replicas(vnode) {
            let (replicas, copied) = regions.entry(self.quorums.remote.peers[&peer]).or_default();
            (*replicas, *copied) = (*replicas + 1, *copied + usize::from(is_copied(peer)));
        }
        let needed = |replicas| self.quorums.for_vnode(vnode).covering_count(replicas);
        regions.into_values().any(|(replicas, copied)| copied >= needed(replicas))
    }

    /// Schedules exchanges with the remote replicas of `vnode` that are not among `known`. A copy
    /// from the local ones lacks what was still on its way to them.
    pub(super) fn schedule_new_remote(&mut self, vnode: VnodeId, known: &[NodeId]) {
        for peer in
            self.remote_replicas(vnode).filter(|peer| !known.contains(peer)).collect::<Vec<_>>()
        {
            schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
            self.on_writes_missed(peer);
        }
    }
}
