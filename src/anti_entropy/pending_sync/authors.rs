//! The conditions for [author watermarks](crate::author_progress): when an author may
//! report, when a replica may accept that, and when it has learned what a peer has purged.

use crate::author_progress::OwnProgress;
use crate::recovery::LossExtent;
use smallvec::SmallVec;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::Hlc;
use kvorum_causality::watermark::Watermark;

use super::{Effect, PeerSync, PendingSync, StreamState, SyncSeq};

impl PendingSync {
    /// What this node may report of `vnode`, whose writes up to `sent` are in the streams.
    pub fn own_progress(&self, vnode: VnodeId, sent: Hlc) -> OwnProgress {
        let mut own = OwnProgress {
            vnode,
            sent: if self.has_own_writes(vnode) { sent } else { Hlc::ZERO },
            in_step: SmallVec::new(),
            lacks_deletes_of: SmallVec::new(),
            remote_in_step: SmallVec::new(),
            others_needed: self.others_in_write_quorum(vnode),
        };
        let is_serving = self.is_serving(vnode);
        for &peer in self.other_replicas.get(&vnode).into_iter().flatten() {
            let is_remote = self.quorums.remote.contains(vnode, peer);
            if is_serving && self.is_stream_sufficient(vnode, peer) {
                if is_remote { &mut own.remote_in_step } else { &mut own.in_step }.push(peer);
            }
            if !is_remote && !self.has_deletes_of(vnode, peer) {
                own.lacks_deletes_of.push(peer);
            }
        }
        own
    }

    /// Whether the linked peers suffice for this node's own watermark to rise in any vnode.
    pub fn can_raise_own_watermark(&self) -> bool {
        let is_linked = |peer: &NodeId| self.peers.get(peer).is_some_and(PeerSync::is_linked);
        self.other_replicas.keys().any(|&vnode| {
            self.has_own_writes(vnode)
                && self.local_replicas(vnode).filter(is_linked).count()
                    >= self.others_in_write_quorum(vnode)
        })
    }

    /// How many replicas besides this one must have a write, so that every new copy includes it.
    fn others_in_write_quorum(&self, vnode: VnodeId) -> usize {
        let replicas = self.local_replicas(vnode).count() + 1;
        replicas.saturating_sub(self.quorums.for_vnode(vnode).covering_count(replicas))
    }

    /// Whether this node has every write that its actor has made to `vnode`. A lost tail always
    /// brings a new actor; a damaged or replaced directory may not, and only a peer can detect the
    /// latter.
    fn has_own_writes(&self, vnode: VnodeId) -> bool {
        self.is_directory_verified
            && self.is_serving(vnode)
            && self.recovery.loss(vnode) != Some(LossExtent::Anything)
    }

    /// Whether the streams alone bring this node and `peer` each other's writes to `vnode`.
    pub fn is_in_step(&self, vnode: VnodeId, peer: NodeId) -> bool {
        self.is_serving(vnode)
            && self.other_replicas[&vnode].contains(&peer)
            && self.is_stream_sufficient(vnode, peer)
    }

    fn is_stream_sufficient(&self, vnode: VnodeId, peer: NodeId) -> bool {
        !self.wal_unwritable
            && self.peers.get(&peer).is_some_and(|state| {
                state.stream == StreamState::CaughtUp
                    && !state.pending.contains_key(&vnode)
                    && !state.unconfirmed.contains_key(&vnode)
            })
    }

    pub(super) fn is_serving(&self, vnode: VnodeId) -> bool {
        self.other_replicas.contains_key(&vnode) && !self.non_serving.contains(&vnode)
    }

    /// Whether this node still has everything that it received since `started_at`.
    pub fn has_all_since(&self, started_at: SyncSeq) -> bool {
        started_at >= self.last_loss && !self.wal_unwritable
    }

    /// This node has adopted the watermark of an author that has ended, and passes it on. A write
    /// quorum has those removals, so no request waits for that.
    pub fn on_orphan_watermark(&mut self, vnode: VnodeId, out: &mut Vec<Effect>) {
        self.pass_on(vnode, false, out);
    }

    /// The common watermarks are void, so no running exchange may restore one. Each peer may have
    /// writes that they have kept out.
    pub fn on_watermarks_reset(&mut self, out: &mut Vec<Effect>) {
        self.last_loss = self.seq.next();
        self.on_contract_changed(out);
    }

    /// Records a full exchange that began with the watermark `own`, and in which that of `peer`
    /// reached `theirs`. Returns whether it has conveyed the removals that this node missed.
    ///
    /// Purged removals are conveyed by adopting the peer's watermark. A removed value may arrive
    /// from a third node until then, so only an exchange that begins afterwards is conclusive. The
    /// goal is the watermark of the first attempt; otherwise a busy peer would always be ahead.
    pub fn record_purged_removals(
        &mut self,
        (vnode, peer): (VnodeId, NodeId),
        started_at: SyncSeq,
        own: &Watermark,
        theirs: &Watermark,
    ) -> bool {
        let Some(state) = self.peers.get_mut(&peer) else { return true };
        let missed_at = state.pending_removals.get(&vnode).copied().unwrap_or_default();
        let first = state.watermark_goals.remove(&vnode).filter(|(at, _)| *at >= missed_at);
        let (at, goal) = first.unwrap_or_else(|| (started_at, theirs.clone()));
        let is_conclusive = own.covers_authors_of(&goal) || own.covers_authors_of(theirs);
        if !is_conclusive {
            state.watermark_goals.insert(vnode, (at, goal));
        }
        is_conclusive
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::recovery::{Recovery, RecoveryQuorums};
    use kvorum_base::id::Actor;
    use kvorum_base::time::Dot;

    fn with_one_peer() -> (PendingSync, VnodeId, NodeId) {
        let (vnode, peer) = (VnodeId(0), NodeId(2));
        let (quorums, recovery) = (RecoveryQuorums { w: 2, r: 1 }, Recovery::new(None, [].into()));
        (PendingSync::new([peer], [(vnode, [peer].into())].into(), quorums, recovery), vnode, peer)
    }

    #[test]
    fn node_whose_actor_may_have_lost_writes_reports_none() {
        let (mut pending, vnode, peer) = with_one_peer();
        let reported = |pending: &PendingSync| pending.own_progress(vnode, Hlc(5)).sent;
        assert_eq!(reported(&pending), Hlc::ZERO, "its directory may be an older copy");
        pending.on_link_up(peer);
        for (lost, expected) in [(LossExtent::Tail, Hlc(5)), (LossExtent::Anything, Hlc::ZERO)] {
            pending.on_data_loss(|_| Some(lost), &mut Vec::new());
            assert_eq!(reported(&pending), expected);
        }
    }

    #[test]
    fn full_exchange_is_conclusive_once_it_begins_with_the_first_watermark_seen() {
        let (mut pending, vnode, peer) = with_one_peer();
        let exchange = |pending: &mut PendingSync, hlcs: [u64; 2]| {
            let [own, theirs] =
                hlcs.map(|hlc| Watermark::new(Hlc::ZERO, [Dot::new(Hlc(hlc), Actor(1))]));
            pending.record_purged_removals((vnode, peer), pending.seq(), &own, &theirs)
        };
        assert!(!exchange(&mut pending, [0, 5]));
        assert!(!exchange(&mut pending, [4, 7]));
        pending.on_gap(peer, 0);
        assert!(!exchange(&mut pending, [6, 9]), "it has missed more since");
        assert!(exchange(&mut pending, [9, 12]));
    }
}
