//! The exchanges that become pending when members or replicas change.
//!
//! A new replica copies a vnode from N−W+1 old ones. That gives it every write that W replicas
//! store, but not one that a partitioned coordinator has kept to itself, such as a write that a
//! client asked to have acknowledged with W=1. If that write never reached the new replica, the GC
//! watermark would rise over it, and the next exchange would delete it everywhere.
//!
//! Invariants:
//! - When a vnode's replicas change, each old replica schedules an exchange with all new ones,
//!   unless the other old ones had its whole stream before the move began.
//! - An old replica drops its copy only if nothing is pending. Otherwise the copy becomes hints.

use std::collections::{BTreeMap, BTreeSet};

use crate::ownership::Ownership;
use crate::recovery::LossExtent;
use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;

use super::{Effect, JoiningVnode, PeerSync, PendingSync, StreamState, schedule_sync};

impl PendingSync {
    /// This node has begun to hold `vnode` while it stored hints of it, which are not handed off
    /// any more. They may be the only copies. So the vnode is neither clean nor dropped until this
    /// node serves it and has compared it with the replicas of that time. If it never comes to
    /// serve it, the copy becomes hints again.
    pub fn on_hints_absorbed(&mut self, vnode: VnodeId, out: &mut Vec<Effect>) {
        if self.non_serving.contains(&vnode) {
            self.absorbed_hints.insert(vnode);
        }
        self.on_orphan_writes(vnode, out);
    }

    /// Applies new members and placements. A newly assigned vnode counts as lost until the other
    /// replicas have restored it.
    pub fn on_topology(&mut self, ownership: Ownership, now: MonotonicMs, out: &mut Vec<Effect>) {
        let Ownership {
            peers,
            other_replicas,
            quorums,
            absence_timeout_ms,
            joining,
            non_serving,
            created,
            moving,
        } = ownership;
        self.recovery.set_absence_timeout(absence_timeout_ms);
        let gone = self.peers.keys().filter(|peer| !peers.contains(peer));
        for peer in gone.copied().collect::<Vec<_>>() {
            self.schedule_former_vnodes(peer, out);
            self.remove_peer(peer);
            self.on_writes_missed(peer);
        }
        for &peer in &peers {
            // A new member has not sent any writes yet.
            self.peers.entry(peer).or_insert_with(|| {
                self.recovery.on_unlinked(peer, now);
                PeerSync::new(StreamState::DeclaredDead { unresolved: false })
            });
        }
        self.set_joining(joining);
        let before = std::mem::replace(&mut self.other_replicas, other_replicas);
        let non_serving_before = std::mem::replace(&mut self.non_serving, non_serving);
        self.recovery.set_remote(quorums.remote.clone());
        self.quorums = quorums;
        for (peer, state) in &mut self.peers {
            state.retain_vnodes(|vnode| {
                self.other_replicas.get(&vnode).is_some_and(|all| all.contains(peer))
            });
        }
        for (&vnode, old) in &before {
            let was_replica = !non_serving_before.contains(&vnode);
            self.on_replicas_changed(vnode, old, was_replica);
            if !self.non_serving.contains(&vnode) {
                self.schedule_new_remote(vnode, if was_replica { old } else { &[] });
            }
        }
        for vnode in std::mem::take(&mut self.absorbed_hints) {
            if self.non_serving.contains(&vnode) {
                self.absorbed_hints.insert(vnode);
            } else {
                self.schedule_replicas(vnode);
            }
        }
        self.moving = moving;
        for (&vnode, other_replicas) in &self.other_replicas {
            if before.contains_key(&vnode) {
                self.recovery.on_replicas_changed(
                    vnode,
                    other_replicas,
                    self.quorums.for_vnode(vnode),
                );
                if non_serving_before.contains(&vnode) && !self.non_serving.contains(&vnode) {
                    // The vnode has been copied, unless this node has lost data since.
                    self.recovery.set_serving(vnode);
                }
                continue;
            }
            if self.non_serving.contains(&vnode) || created.contains(&vnode) {
                continue;
            }
            self.recovery.restart(
                vnode,
                other_replicas,
                self.quorums.for_vnode(vnode),
                LossExtent::Anything,
            );
            for peer in other_replicas {
                schedule_sync(&mut self.peers, vnode, *peer, &mut self.seq);
            }
        }
        self.recovery.retain(|vnode| self.other_replicas.contains_key(&vnode));
        self.start_pending_exchanges(out);
        for peer in peers {
            self.check_gap_repaired(peer, out);
        }
        self.check_eligibility(out);
    }

    /// Sets the vnodes that are being copied from their other replicas, each since an epoch. Copies
    /// made for the same epoch remain valid.
    pub(crate) fn set_joining(&mut self, joining: BTreeMap<VnodeId, u64>) {
        let mut before = std::mem::take(&mut self.joining);
        self.joining = joining
            .into_iter()
            .map(|(vnode, epoch)| match before.remove(&vnode) {
                Some(state) if state.epoch == epoch => (vnode, state),
                _ => (vnode, JoiningVnode { epoch, copied_from: BTreeSet::new() }),
            })
            .collect();
    }

    /// The same at process start. `non_serving` are the vnodes that this node stores but does not
    /// serve.
    pub fn set_non_serving(
        &mut self,
        joining: BTreeMap<VnodeId, u64>,
        non_serving: BTreeSet<VnodeId>,
    ) {
        self.set_joining(joining);
        // The log does not say whether a copy began as hints.
        self.absorbed_hints.clone_from(&non_serving);
        self.non_serving = non_serving;
        self.schedule_for_leaving(|_| true);
    }

    /// `peer` is fenced: no write routed by an epoch before `epoch` can complete on it, so it
    /// already has all such writes that it ever will.
    pub fn on_fenced(&mut self, peer: NodeId, epoch: u64, out: &mut Vec<Effect>) {
        if let Some(state) = self.peers.get_mut(&peer)
            && epoch > state.fenced.0
        {
            state.fenced = (epoch, self.seq.next());
            out.push(Effect::StartExchange(peer));
        }
    }

    /// The finished copies: vnode, source, and the epoch of the move.
    pub fn copied(&self) -> impl Iterator<Item = (VnodeId, NodeId, u64)> + '_ {
        self.joining.iter().flat_map(|(&vnode, joining)| {
            joining.copied_from.iter().map(move |&peer| (vnode, peer, joining.epoch))
        })
    }

    /// How many joining vnodes are not fully copied yet.
    pub fn vnodes_to_copy(&self) -> usize {
        self.joining.keys().filter(|&&vnode| !self.is_copied(vnode)).count()
    }

    /// Whether a vnode was copied from enough replicas to include every write that must not be
    /// missed.
    pub(super) fn is_copied(&self, vnode: VnodeId) -> bool {
        let Some(joining) = self.joining.get(&vnode) else { return true };
        let (others, is_copied) =
            (self.local_replicas(vnode).count(), |peer| joining.copied_from.contains(&peer));
        // This node's own copy counts if it already serves the vnode.
        let own = usize::from(!self.non_serving.contains(&vnode));
        if others + own == 0 && self.remote_replicas(vnode).next().is_some() {
            return self.is_copied_from_a_region(vnode, is_copied);
        }
        let copied =
            joining.copied_from.iter().filter(|&&peer| !self.quorums.remote.contains(vnode, peer));
        copied.count() + own >= self.quorums.for_vnode(vnode).covering_count(others + own)
    }

    /// Whether `vnode` still has to be copied from `peer`.
    pub(super) fn needs_copy_from(&self, vnode: VnodeId, peer: NodeId) -> bool {
        let is_other =
            || self.other_replicas.get(&vnode).is_some_and(|others| others.contains(&peer));
        self.joining.get(&vnode).is_some_and(|joining| !joining.copied_from.contains(&peer))
            && is_other()
    }

    /// `peer` is no longer a member. Its last writes may have reached only some of the others.
    fn remove_peer(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
        self.recovery.remove_peer(peer);
        for (&vnode, others) in
            self.other_replicas.iter().filter(|(_, others)| others.contains(&peer))
        {
            for &third in others.iter().filter(|&&third| third != peer) {
                schedule_sync(&mut self.peers, vnode, third, &mut self.seq);
            }
        }
    }

    /// `peer` has every write that this node has coordinated for it so far.
    pub fn on_delivered(&mut self, peer: NodeId) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.delivered_at.get_or_insert(state.fenced.0);
        }
    }

    /// The link to `peer` is lost, and with it perhaps the end of this node's stream.
    pub(super) fn on_undelivered(&mut self, peer: NodeId) {
        if let Some(state) = self.peers.get_mut(&peer) {
            state.delivered_at = None;
        }
        self.schedule_for_leaving(|replica| replica == peer);
    }

    /// Schedules an exchange with these replicas for each vnode that this node is about to drop.
    /// After a gap they would not request one, because they no longer consider this node a replica.
    fn schedule_for_leaving(&mut self, is_target: impl Fn(NodeId) -> bool) {
        for vnode in self.non_serving.iter().filter(|vnode| !self.joining.contains_key(vnode)) {
            let replicas = self.other_replicas.get(vnode).into_iter().flatten();
            for &replica in replicas.filter(|&&replica| is_target(replica)) {
                schedule_sync(&mut self.peers, *vnode, replica, &mut self.seq);
            }
        }
    }

    /// The last writes of `peer` may have reached only some replicas of the vnodes it has left.
    pub(super) fn schedule_former_vnodes(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        let former =
            self.peers.get_mut(&peer).map(|state| std::mem::take(&mut state.former_vnodes));
        for vnode in former.into_iter().flatten() {
            self.schedule_replicas(vnode);
            self.start_pending_exchanges(out);
        }
    }

    /// The other replicas of `vnode` were `old` until now; `was_replica`: this node was one, too.
    fn on_replicas_changed(&mut self, vnode: VnodeId, old: &[NodeId], was_replica: bool) {
        let Some(new) = self.other_replicas.get(&vnode) else { return };
        for peer in old.iter().filter(|peer| !new.contains(peer)) {
            self.peers.get_mut(peer).map(|state| state.former_vnodes.insert(vnode));
        }
        let has_moved =
            self.non_serving.contains(&vnode) || new.iter().any(|peer| !old.contains(peer));
        // A peer that was not fenced yet had not served the new replica either.
        let had_stream = |peer: &NodeId| {
            let delivered_at = self.peers.get(peer).and_then(|state| state.delivered_at);
            delivered_at.zip(self.moving.get(&vnode)).is_some_and(|(at, &began)| at < began)
        };
        if was_replica && has_moved && !old.iter().all(had_stream) {
            self.schedule_replicas(vnode);
        }
    }

    /// Whether the replicas of `vnode` have everything that this node, which is not one of them,
    /// stores of it.
    pub fn can_drop(&self, vnode: VnodeId) -> bool {
        let is_pending = |state: &PeerSync| {
            state.pending.contains_key(&vnode) || state.unconfirmed.contains_key(&vnode)
        };
        !self.absorbed_hints.contains(&vnode) && !self.peers.values().any(is_pending)
    }
}
