//! This node's part in [polls](crate::holder_poll), and the exchanges that they rely on.

use std::collections::BTreeMap;

use kvorum_base::id::{NodeId, VnodeId};

use super::{Effect, PeerSync, PendingSync, StreamState, schedule_sync};
use crate::holder_poll::Electorate;

impl PendingSync {
    /// The replicas of `vnode`, including this node, `me`.
    pub fn electorate(&self, vnode: VnodeId, me: NodeId) -> Electorate {
        let mut regions = BTreeMap::<u8, Vec<NodeId>>::new();
        for peer in self.remote_replicas(vnode) {
            regions.entry(self.quorums.remote.peers[&peer]).or_default().push(peer);
        }
        let local = Vec::from_iter(self.local_replicas(vnode).chain([me]));
        let with_count = |members: Vec<NodeId>| {
            let needed = self.quorums.for_vnode(vnode).covering_count(members.len());
            (members, needed)
        };
        Electorate { groups: regions.into_values().chain([local]).map(with_count).collect() }
    }

    /// Whether this node has every write to `vnode` that it has acknowledged, as far as it knows.
    pub fn can_vote(&self, vnode: VnodeId) -> bool {
        self.is_serving(vnode)
            && !self.wal_unwritable
            && !self.recovery.may_lack_data(vnode)
            && !self.joining.contains_key(&vnode)
    }

    /// What `peer` has sent of `vnode` was not merged as it came, so they are compared again.
    pub fn compare_again(&mut self, vnode: VnodeId, peer: NodeId, out: &mut Vec<Effect>) {
        if self.other_replicas.get(&vnode).is_some_and(|others| others.contains(&peer)) {
            schedule_sync(&mut self.peers, vnode, peer, &mut self.seq);
            out.push(Effect::StartExchange(peer));
        }
    }

    /// Whether this node has the deletes that the stream of `peer` has left out. If not, a third
    /// replica may send it a deleted value, so it must not count toward a purge.
    pub fn has_deletes_of(&self, vnode: VnodeId, peer: NodeId) -> bool {
        self.peers.get(&peer).is_some_and(|state| !state.missed_deletes.contains(&vnode))
    }

    /// Whether `peer` has the writes that this node has got from members which cannot send them now.
    pub fn has_passed_on_orphans(&self, peer: NodeId) -> bool {
        let can_send = |state: &PeerSync| state.is_linked() && state.is_eligible;
        // The exchanges become pending only when such a member is declared dead.
        let is_awaited = |state: &PeerSync| state.stream == StreamState::Disconnected;
        let is_compared = |it: &PeerSync| it.pending.is_empty() && it.unconfirmed.is_empty();
        self.peers.values().all(can_send)
            || !self.peers.values().any(is_awaited)
                && self.peers.get(&peer).is_some_and(is_compared)
    }

    /// Whether tombstones would wait for exchanges that only a common watermark would start.
    pub fn is_progress_blocked(&self) -> bool {
        let is_dead = |state: &PeerSync| matches!(state.stream, StreamState::DeclaredDead { .. });
        !self.is_progress_requested
            && self.peers.values().any(is_dead)
            && self.blocking_peers().next().is_some()
    }

    /// Starts those exchanges.
    pub fn request_progress(&mut self, out: &mut Vec<Effect>) {
        self.is_progress_requested = true;
        out.extend(self.blocking_peers().map(Effect::StartExchange));
    }

    pub(super) fn blocking_peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        let is_blocking = |peer: NodeId, state: &PeerSync| {
            let is_local = |vnode: &VnodeId| !self.quorums.remote.contains(*vnode, peer);
            state.stream == StreamState::CaughtUp && state.missed_deletes.iter().any(is_local)
        };
        self.peers.iter().filter(move |(peer, state)| is_blocking(**peer, state)).map(|it| *it.0)
    }
}
