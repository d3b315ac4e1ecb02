//! Which comparisons are pending when members or replicas change.
//!
//! A new replica copies a vnode from N−W+1 old ones. That gives it every write that W replicas
//! hold, but not one that a partitioned coordinator has kept to itself, such as a write that a
//! client asked to have acknowledged with W=1. If nobody brought that write to the new replica, the
//! GC watermark would rise over it, and the next comparison would delete it everywhere.
//!
//! Invariants:
//! - When a vnode's replicas change, each old replica owes all new ones a comparison, unless the
//!   other old ones had its whole stream before the move began.
//! - An old replica drops its copy only if it owes nothing. Otherwise the copy becomes hints.

use std::collections::{BTreeMap, BTreeSet};

use crate::anti_entropy::recovery::Lost;
use crate::anti_entropy::share::Share;
use crate::base::id::{NodeId, VnodeId};
use crate::base::time::Moment;

use super::{Debts, Effect, Joining, Peer, Stream, owe};

impl Debts {
    /// This node has begun to hold `vnode` while it stored hints of it, which are not handed off any
    /// more. They may be the only copies. So the vnode is neither clean nor dropped until this node
    /// serves it and has compared it with the replicas of that time. If it never comes to serve it,
    /// the copy becomes hints again.
    pub fn on_hints_absorbed(&mut self, vnode: VnodeId, out: &mut Vec<Effect>) {
        if self.beside.contains(&vnode) {
            self.absorbed_hints.insert(vnode);
        }
        self.on_learned(vnode, out);
    }

    /// Others are members from now on, or hold something else. What this node comes to hold, it lacks until the other
    /// replicas have restored it.
    pub fn on_topology(&mut self, share: Share, now: Moment, out: &mut Vec<Effect>) {
        let Share { peers, others, quorums, patience_ms, joining, beside, born, moving } = share;
        self.recovery.set_patience(patience_ms);
        let gone = self.peers.keys().filter(|peer| !peers.contains(peer));
        for peer in gone.copied().collect::<Vec<_>>() {
            self.owe_former(peer, out);
            self.part_from(peer);
        }
        for &peer in &peers {
            // Who is new has told nobody anything yet.
            self.peers.entry(peer).or_insert_with(|| {
                self.recovery.on_unlinked(peer, now);
                Peer::new(Stream::GivenUp { unresolved: false })
            });
        }
        self.set_joining(joining);
        let before = std::mem::replace(&mut self.others, others);
        let beside_before = std::mem::replace(&mut self.beside, beside);
        self.quorums = quorums;
        for (peer, known) in &mut self.peers {
            known.keep(|vnode| self.others.get(&vnode).is_some_and(|all| all.contains(peer)));
        }
        for (&vnode, old) in &before {
            self.on_replicas(vnode, old, !beside_before.contains(&vnode));
        }
        for vnode in std::mem::take(&mut self.absorbed_hints) {
            if self.beside.contains(&vnode) {
                self.absorbed_hints.insert(vnode);
            } else {
                self.owe_replicas(vnode);
            }
        }
        self.moving = moving;
        for (&vnode, others) in &self.others {
            if before.contains_key(&vnode) {
                self.recovery.on_others(vnode, others, self.quorums.of(vnode));
                if beside_before.contains(&vnode) && !self.beside.contains(&vnode) {
                    // It was taken over, unless this node has lost something since.
                    self.recovery.count_when_restored(vnode);
                }
                continue;
            }
            if self.beside.contains(&vnode) || born.contains(&vnode) {
                continue;
            }
            self.recovery.begin_anew(vnode, others, self.quorums.of(vnode), Lost::Anything);
            for peer in others {
                owe(&mut self.peers, vnode, *peer, &mut self.mark);
            }
        }
        self.recovery.keep(|vnode| self.others.contains_key(&vnode));
        self.compare_what_is_owed(out);
        for peer in peers {
            self.look_whether_compared(peer, out);
        }
        self.look_whether_it_counts(out);
    }

    /// These vnodes are taken over from their other replicas, each since an epoch. What was taken already stands.
    pub fn set_joining(&mut self, joining: BTreeMap<VnodeId, u64>) {
        let mut before = std::mem::take(&mut self.joining);
        self.joining = joining
            .into_iter()
            .map(|(vnode, epoch)| match before.remove(&vnode) {
                Some(known) if known.epoch == epoch => (vnode, known),
                _ => (vnode, Joining { epoch, taken: BTreeSet::new() }),
            })
            .collect();
    }

    /// The same where a process begins; `beside`: what it does not answer for.
    pub fn set_beside(&mut self, joining: BTreeMap<VnodeId, u64>, beside: BTreeSet<VnodeId>) {
        self.set_joining(joining);
        // The log does not say whether a copy began as hints.
        self.absorbed_hints.clone_from(&beside);
        self.beside = beside;
        self.owe_for_leaving(|_| true);
    }

    /// No write by a topology before `epoch` can be completed with `peer` any more: what it holds now is all that it
    /// will ever have of those.
    pub fn on_fenced(&mut self, peer: NodeId, epoch: u64, out: &mut Vec<Effect>) {
        if let Some(known) = self.peers.get_mut(&peer)
            && epoch > known.fenced.0
        {
            known.fenced = (epoch, self.mark.next());
            out.push(Effect::Compare(peer));
        }
    }

    /// What has been taken over, from whom, and since which epoch it was to be.
    pub fn taken(&self) -> impl Iterator<Item = (VnodeId, NodeId, u64)> + '_ {
        self.joining.iter().flat_map(|(&vnode, joining)| {
            joining.taken.iter().map(move |&peer| (vnode, peer, joining.epoch))
        })
    }

    /// How many vnodes were not taken over yet.
    pub fn to_take_over(&self) -> usize {
        self.joining.keys().filter(|&&vnode| !self.is_taken_over(vnode)).count()
    }

    /// Whether a vnode was taken over from as many as surely have all that must not be missed.
    pub(super) fn is_taken_over(&self, vnode: VnodeId) -> bool {
        let Some(joining) = self.joining.get(&vnode) else { return true };
        let others = self.others.get(&vnode).map_or(0, |others| others.len());
        // This node has its own copy if it answers for the vnode already.
        let own = usize::from(!self.beside.contains(&vnode));
        joining.taken.len() + own >= self.quorums.of(vnode).covering(others + own)
    }

    /// Whether `vnode` is still to be taken over from `peer`.
    pub(super) fn lacks(&self, vnode: VnodeId, peer: NodeId) -> bool {
        let is_other = || self.others.get(&vnode).is_some_and(|others| others.contains(&peer));
        self.joining.get(&vnode).is_some_and(|joining| !joining.taken.contains(&peer)) && is_other()
    }

    /// `peer` is a member no more. Its last changes may have reached some of the others only.
    fn part_from(&mut self, peer: NodeId) {
        self.peers.remove(&peer);
        self.recovery.part_from(peer);
        for (&vnode, others) in self.others.iter().filter(|(_, others)| others.contains(&peer)) {
            for &third in others.iter().filter(|&&third| third != peer) {
                owe(&mut self.peers, vnode, third, &mut self.mark);
            }
        }
    }

    /// `peer` holds every change that this node has coordinated for it so far.
    pub fn on_delivered(&mut self, peer: NodeId) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.delivered_at.get_or_insert(known.fenced.0);
        }
    }

    /// The link to `peer` is lost, and with it perhaps the end of this node's stream.
    pub(super) fn on_undelivered(&mut self, peer: NodeId) {
        if let Some(known) = self.peers.get_mut(&peer) {
            known.delivered_at = None;
        }
        self.owe_for_leaving(|replica| replica == peer);
    }

    /// Owes these replicas a comparison of each vnode that this node is about to drop. After a gap
    /// they would not ask for one, because they no longer count this node as a replica.
    fn owe_for_leaving(&mut self, is_owed: impl Fn(NodeId) -> bool) {
        for vnode in self.beside.iter().filter(|vnode| !self.joining.contains_key(vnode)) {
            let replicas = self.others.get(vnode).into_iter().flatten();
            for &replica in replicas.filter(|&&replica| is_owed(replica)) {
                owe(&mut self.peers, *vnode, replica, &mut self.mark);
            }
        }
    }

    /// The last changes of `peer` may have reached only some replicas of the vnodes it has left.
    pub(super) fn owe_former(&mut self, peer: NodeId, out: &mut Vec<Effect>) {
        let former = self.peers.get_mut(&peer).map(|known| std::mem::take(&mut known.former));
        former.into_iter().flatten().for_each(|vnode| self.on_learned(vnode, out));
    }

    /// The other replicas of `vnode` were `old` until now; `was_replica`: this node was one, too.
    fn on_replicas(&mut self, vnode: VnodeId, old: &[NodeId], was_replica: bool) {
        let Some(new) = self.others.get(&vnode) else { return };
        for peer in old.iter().filter(|peer| !new.contains(peer)) {
            self.peers.get_mut(peer).map(|known| known.former.insert(vnode));
        }
        let has_moved = self.beside.contains(&vnode) || new.iter().any(|peer| !old.contains(peer));
        // A peer that was not fenced yet had not served the new replica either.
        let had_stream = |peer: &NodeId| {
            let delivered_at = self.peers.get(peer).and_then(|known| known.delivered_at);
            delivered_at.zip(self.moving.get(&vnode)).is_some_and(|(at, &began)| at < began)
        };
        if was_replica && has_moved && !old.iter().all(had_stream) {
            self.owe_replicas(vnode);
        }
    }

    /// Whether the replicas of `vnode` have everything that this node, which is none, holds of it.
    pub fn can_drop(&self, vnode: VnodeId) -> bool {
        let is_pending =
            |known: &Peer| known.owed.contains_key(&vnode) || known.unsure.contains_key(&vnode);
        !self.absorbed_hints.contains(&vnode) && !self.peers.values().any(is_pending)
    }
}
