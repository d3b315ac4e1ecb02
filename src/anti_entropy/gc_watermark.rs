//! GC watermarks (sans-I/O): the timestamp up to which every replica knows every write, so that
//! tombstones below it can be dropped.
//!
//! Watermark *candidates* are timestamps at fixed intervals, the same on all nodes. Every node
//! sends every other node two of them:
//!
//! ```text
//!   promised    I issue no more writes up to here      ─► once all have promised a candidate,
//!                                                         no new write appears below it
//!   confirmed   all have promised this, and I know     ─► once all have confirmed it, nothing
//!               of nothing below it that any replica      is in flight below it: that is the
//!               might lack                                watermark
//! ```
//!
//! A promise follows all earlier writes on the same link. So a node that has the promise and the
//! sender's whole stream has everything that the sender wrote up to there.
//!
//! There is no leader, and a lost message is harmless, since it is repeated with the next
//! candidate. A node's messages stay valid across its restart. The new process has confirmed
//! nothing, though, and its own watermark rises only once it has.
//!
//! An unreachable node sends nothing, so these *common* watermarks stall until it returns, and
//! [`super::author_progress`] takes over. A node excludes the vnodes that it cannot confirm (it
//! stores hints, or an exchange is pending), and the watermarks of the other vnodes still rise.
//!
//! A promise from a clock that was far ahead would keep a node's writes in the future, since its
//! peers hand it back after each restart. So a new process withdraws it, as far as no member can
//! have confirmed it. It confirms nothing while a member still counts on that promise.
//!
//! Invariant: a watermark never exceeds what each member, including this process, has confirmed.

use std::collections::BTreeMap;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// How long a node waits for an unfinished round before it makes a new promise.
const ROUND_TIMEOUT_MS: u64 = 30_000;

/// A promise that is further ahead of a node's time stems from a wrong clock.
const PROMISE_AHEAD_MS_MAX: u64 = 10_000;

/// The latest promise that right clocks can have made by `now`.
pub const fn promise_horizon(now: UnixMs) -> Hlc {
    Hlc::at(UnixMs(now.0 + PROMISE_AHEAD_MS_MAX))
}

/// A node's watermark state, as sent to a peer.
///
/// Layout: promised, confirmed, the receiver's promise and the highest confirmation, each as u64 │
/// a bitmap of the excluded vnodes, up to the last one set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct WatermarkMessage {
    /// The sender issues no more writes up to this timestamp.
    pub promised: Hlc,
    /// The sender confirms all vnodes up to this timestamp.
    pub confirmed: Hlc,
    /// The receiver's promise as the sender knows it. The receiver may have lost it in a restart.
    pub receiver_promised: Hlc,
    /// The highest confirmation or watermark that the sender knows of; 0 up to release 0.3.0.
    pub confirmed_max: Hlc,
    /// Vnodes that the confirmation does not cover.
    pub excluded: Vec<VnodeId>,
}

impl WatermarkMessage {
    /// Appends the encoded message.
    pub fn encode(&self, out: &mut impl WireWrite) {
        let moments = [self.promised, self.confirmed, self.receiver_promised, self.confirmed_max];
        moments.iter().for_each(|hlc| out.put_u64(hlc.0));
        let last = self.excluded.iter().map(|vnode| vnode.index() / 8 + 1).max().unwrap_or(0);
        let mut bits = vec![0; last];
        self.excluded.iter().for_each(|vnode| bits[vnode.index() / 8] |= 1 << (vnode.0 % 8));
        out.put(&bits);
    }

    /// Decodes a message from all of `bytes`.
    ///
    /// # Errors
    /// The input is truncated, or names an impossible vnode.
    pub fn decode(bytes: &[u8]) -> Result<WatermarkMessage, WireError> {
        let mut at = Cursor::new(bytes);
        let (promised, confirmed) = (Hlc(at.u64()?), Hlc(at.u64()?));
        let (receiver_promised, confirmed_max) = (Hlc(at.u64()?), Hlc(at.u64()?));
        let bits = at.rest();
        if bits.len() > usize::from(u16::MAX) / 8 {
            return Err(WireError::Malformed("vnodes without a GC watermark"));
        }
        let is_set = |vnode: &usize| bits[vnode / 8] >> (vnode % 8) & 1 == 1;
        let except = (0..bits.len() * 8).filter(is_set).map(|vnode| VnodeId(vnode as u16));
        Ok(WatermarkMessage {
            promised,
            confirmed,
            receiver_promised,
            confirmed_max,
            excluded: except.collect(),
        })
    }
}

/// What a member has promised and confirmed.
#[derive(Clone, Debug)]
struct MemberWatermarks {
    promised: Hlc,
    confirmed: Vec<Hlc>,
    /// This node's promise, as the member knows it.
    counts_on: Hlc,
}

impl MemberWatermarks {
    fn zero(vnodes: u16) -> MemberWatermarks {
        let confirmed = vec![Hlc::ZERO; vnodes.into()];
        MemberWatermarks { promised: Hlc::ZERO, confirmed, counts_on: Hlc::ZERO }
    }

    fn confirmed_for(&self, vnode: VnodeId) -> Hlc {
        self.confirmed.get(vnode.index()).copied().unwrap_or_default()
    }
}

/// What this process has promised and confirmed.
#[derive(Clone, Debug, Default)]
struct LocalWatermarks {
    promised: Hlc,
    /// When the promise was made.
    promised_at: UnixMs,
    /// What it keeps of the promises of earlier processes.
    inherited: Hlc,
    /// The highest confirmation or watermark of any member that it knows of.
    confirmed_max: Hlc,
    confirmed: Hlc,
    excluded: Vec<VnodeId>,
}

/// The promises and confirmations of all members, from which each vnode's GC watermark follows.
#[derive(Clone, Debug)]
pub struct GcWatermarks {
    me: NodeId,
    /// Milliseconds between two candidates.
    interval_ms: u64,
    members: BTreeMap<NodeId, MemberWatermarks>,
    local: LocalWatermarks,
}

impl GcWatermarks {
    /// The state at process start: nothing is promised or confirmed.
    pub fn new(
        me: NodeId,
        members: impl IntoIterator<Item = NodeId>,
        vnodes: u16,
        interval_ms: u64,
    ) -> GcWatermarks {
        let members =
            members.into_iter().map(|node| (node, MemberWatermarks::zero(vnodes))).collect();
        GcWatermarks { me, interval_ms, members, local: LocalWatermarks::default() }
    }

    /// Sets the members, which must include this node. New members have confirmed nothing, and
    /// removed ones are no longer awaited.
    pub fn set_members(&mut self, members: &[NodeId]) {
        let vnodes = self.members[&self.me].confirmed.len() as u16;
        self.members.retain(|node, _| members.contains(node));
        for &node in members {
            self.members.entry(node).or_insert_with(|| MemberWatermarks::zero(vnodes));
        }
    }

    /// Sets the number of vnodes. New vnodes are unconfirmed.
    pub fn set_vnodes(&mut self, vnodes: u16) {
        self.members
            .values_mut()
            .for_each(|state| state.confirmed.resize(vnodes.into(), Hlc::ZERO));
    }

    /// This node becomes a replica of `vnode`. Its confirmations from the time when it stored
    /// nothing are void; otherwise its watermark would declare the data that it has not received
    /// yet as removed.
    pub fn reset_vnode(&mut self, vnode: VnodeId) {
        if let Some(own) = self.members.get_mut(&self.me) {
            own.confirmed[vnode.index()] = Hlc::ZERO;
        }
        // Its current confirmation must not cover the vnode either.
        if !self.local.excluded.contains(&vnode) {
            self.local.excluded.push(vnode);
        }
    }

    /// Voids what all members have confirmed. Their promises still hold.
    pub fn reset_confirmations(&mut self) {
        self.members.values_mut().for_each(|state| state.confirmed.fill(Hlc::ZERO));
        self.local.confirmed = Hlc::ZERO;
    }

    /// The candidate that this node should promise next, if any. `has_garbage`: whether it has
    /// tombstones to collect. The caller stops writing below it, and calls
    /// [`GcWatermarks::promise`] once all earlier writes are in its streams.
    pub fn next_candidate(&self, now: UnixMs, has_garbage: bool) -> Option<Hlc> {
        let LocalWatermarks { promised, confirmed, promised_at, .. } = self.local;
        let candidate = Hlc::at(UnixMs(now.0 - now.0 % self.interval_ms));
        let highest_promise =
            self.members.values().map(|state| state.promised).max().unwrap_or_default();
        let is_over =
            confirmed == promised || now.0.saturating_sub(promised_at.0) > ROUND_TIMEOUT_MS;
        let wanted = if highest_promise > promised && highest_promise <= candidate {
            highest_promise
        } else {
            candidate
        };
        (is_over && wanted > promised && (has_garbage || highest_promise > promised))
            .then_some(wanted)
    }

    /// Promises that no more writes are issued up to `candidate`, and that the earlier ones are in
    /// the streams.
    pub fn promise(&mut self, candidate: Hlc, now: UnixMs) {
        (self.local.promised, self.local.promised_at) = (candidate, now);
        self.record_local();
    }

    /// Records a watermark in this node's store, which may be older than all processes.
    pub fn record_stored(&mut self, watermark: Hlc) {
        self.local.confirmed_max = self.local.confirmed_max.max(watermark);
    }

    /// Takes over the promises of this node's earlier processes. Beyond `horizon` they hold only as
    /// far as they may be confirmed. Returns the timestamp that the caller must write above, if
    /// that has risen.
    pub fn inherit_promises(&mut self, horizon: Hlc) -> Option<Hlc> {
        let kept = |state: &MemberWatermarks| match state.counts_on <= horizon {
            true => state.counts_on,
            false => state.counts_on.min(state.promised),
        };
        let kept = self.members.values().map(kept).fold(self.local.confirmed_max, Hlc::max);
        (kept > self.writes_above()).then(|| {
            self.local.inherited = kept;
            kept
        })
    }

    /// The timestamp up to which this process issues no writes.
    fn writes_above(&self) -> Hlc {
        self.local.promised.max(self.local.inherited)
    }

    /// Forgets a member's promise beyond `horizon` if its `message` does not repeat that. Returns
    /// whether it did; the member then waits for a message.
    pub fn accept_withdrawal(
        &mut self,
        from: NodeId,
        message: &WatermarkMessage,
        horizon: Hlc,
    ) -> bool {
        let is_withdrawn =
            |state: &&mut MemberWatermarks| state.promised > horizon.max(message.promised);
        let Some(state) = self.members.get_mut(&from).filter(is_withdrawn) else { return false };
        state.promised = message.promised;
        true
    }

    /// Whether all members have promised more than this node has confirmed, and none counts on a
    /// promise that this node has withdrawn.
    pub fn can_confirm(&self) -> bool {
        let all = self.members.values().map(|state| state.promised).min().unwrap_or_default();
        let is_kept = |state: &MemberWatermarks| state.counts_on <= self.writes_above();
        all > self.local.confirmed && self.members.values().all(is_kept)
    }

    /// Confirms the lowest promise for every vnode that `is_clean`, meaning that no replica is
    /// known to lack anything. Returns whether there is news to send.
    pub fn confirm(&mut self, is_clean: impl Fn(VnodeId) -> bool) -> bool {
        if !self.can_confirm() {
            return false;
        }
        let all = self.members.values().map(|state| state.promised).min().unwrap_or_default();
        let vnodes = self.members[&self.me].confirmed.len() as u16;
        let except: Vec<VnodeId> =
            (0..vnodes).map(VnodeId).filter(|vnode| !is_clean(*vnode)).collect();
        if except.len() == usize::from(vnodes) {
            return false;
        }
        (self.local.confirmed, self.local.excluded) = (all, except);
        self.record_local();
        true
    }

    /// Whether no round is in progress on this node.
    #[cfg(test)]
    pub fn is_settled(&self) -> bool {
        let highest_promise =
            self.members.values().map(|state| state.promised).max().unwrap_or_default();
        highest_promise <= self.local.promised && self.local.confirmed == self.local.promised
    }

    fn record_local(&mut self) {
        let message = self.message_for(self.me);
        self.on_message(self.me, &message);
    }

    /// The message to send to a member.
    pub fn message_for(&self, to: NodeId) -> WatermarkMessage {
        WatermarkMessage {
            promised: self.local.promised,
            confirmed: self.local.confirmed,
            receiver_promised: self.members.get(&to).map_or(Hlc::ZERO, |state| state.promised),
            confirmed_max: self.local.confirmed_max,
            excluded: self.local.excluded.clone(),
        }
    }

    /// Handles a member's message.
    pub fn on_message(&mut self, from: NodeId, message: &WatermarkMessage) {
        let Some(state) = self.members.get_mut(&from) else { return };
        state.promised = state.promised.max(message.promised);
        state.counts_on = message.receiver_promised;
        let known = message.confirmed.max(message.confirmed_max);
        self.local.confirmed_max = self.local.confirmed_max.max(known);
        for (vnode, confirmed) in (0..).map(VnodeId).zip(&mut state.confirmed) {
            if message.confirmed > *confirmed && !message.excluded.contains(&vnode) {
                *confirmed = message.confirmed;
            }
        }
    }

    /// The GC watermark of a vnode.
    pub fn watermark(&self, vnode: VnodeId) -> Hlc {
        let confirmed = self.members.values().map(|state| state.confirmed_for(vnode));
        confirmed.min().unwrap_or_default()
    }

    /// The members that keep a vnode's watermark from rising above `hlc`: those that have not
    /// promised that, or else those that have not confirmed it. If no member has promised that far
    /// yet, those behind the latest promise.
    pub fn blocking_members(&self, vnode: VnodeId, hlc: Hlc) -> Vec<NodeId> {
        let highest_promise =
            self.members.values().map(|state| state.promised).max().unwrap_or_default();
        let lagging = |state: &dyn Fn(&MemberWatermarks) -> Hlc| -> Vec<NodeId> {
            let is_behind =
                |at: Hlc| if highest_promise > hlc { at <= hlc } else { at < highest_promise };
            let behind = self.members.iter().filter(|(_, member)| is_behind(state(member)));
            behind.map(|(node, _)| *node).collect()
        };
        let silent = lagging(&|state| state.promised);
        if silent.is_empty() { lagging(&|state| state.confirmed_for(vnode)) } else { silent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    const V: VnodeId = VnodeId(2);
    const NOW: UnixMs = UnixMs(1_050);
    const CANDIDATE: Hlc = Hlc::at(UnixMs(1_000));

    fn all() -> Vec<GcWatermarks> {
        NODES.iter().map(|&me| GcWatermarks::new(me, NODES, 4, 100)).collect()
    }

    fn promise(watermarks: &mut GcWatermarks, has_garbage: bool) {
        if let Some(candidate) = watermarks.next_candidate(NOW, has_garbage) {
            watermarks.promise(candidate, NOW);
        }
    }

    /// Every node sends its message to every other, except those in `unreachable`.
    fn broadcast(all: &mut [GcWatermarks], unreachable: &[usize]) {
        let here = |at: &usize| !unreachable.contains(at);
        for from in (0..all.len()).filter(here) {
            for to in (0..all.len()).filter(here).filter(|to| *to != from) {
                let message = all[from].message_for(NODES[to]);
                let mut bytes = Vec::new();
                message.encode(&mut bytes);
                assert_eq!(WatermarkMessage::decode(&bytes).as_ref(), Ok(&message));
                all[to].on_message(NODES[from], &message);
            }
        }
    }

    /// A promise made between getting the vnode and its first exchange must not repeat the earlier
    /// confirmation.
    #[test]
    fn promise_does_not_reconfirm_a_newly_assigned_vnode() {
        let (me, other, vnode) = (NodeId(1), NodeId(2), VnodeId(0));
        let at = |ms: u64| Hlc::at(UnixMs(ms));
        let mut watermarks = GcWatermarks::new(me, [me, other], 1, 10);
        watermarks.promise(at(10), UnixMs(10));
        watermarks.on_message(
            other,
            &WatermarkMessage {
                promised: at(10),
                confirmed: at(10),
                ..WatermarkMessage::default()
            },
        );
        assert!(watermarks.confirm(|_| true));
        assert_eq!(watermarks.watermark(vnode), at(10));
        watermarks.reset_vnode(vnode);
        watermarks.promise(at(20), UnixMs(20));
        assert_eq!(watermarks.watermark(vnode), Hlc::ZERO);
        watermarks.on_message(
            other,
            &WatermarkMessage {
                promised: at(20),
                confirmed: at(20),
                ..WatermarkMessage::default()
            },
        );
        assert!(watermarks.confirm(|_| true));
        assert_eq!(watermarks.watermark(vnode), at(20));
    }

    #[test]
    fn watermark_rises_after_all_promise_and_confirm() {
        let mut all = all();
        assert_eq!(all[0].next_candidate(NOW, false), None, "no node has tombstones");
        promise(&mut all[0], true);
        assert!(!all[0].confirm(|_| true), "the others may still write below");
        broadcast(&mut all, &[]);
        all.iter_mut().for_each(|watermarks| promise(watermarks, false));
        broadcast(&mut all, &[]);
        let confirm = |watermarks: &mut GcWatermarks| assert!(watermarks.confirm(|_| true));
        all[1..].iter_mut().for_each(confirm);
        broadcast(&mut all, &[]);
        assert_eq!(all.iter().map(|watermarks| watermarks.watermark(V)).max(), Some(Hlc::ZERO));
        assert_eq!(all[1].blocking_members(V, Hlc::ZERO), [NODES[0]]);
        confirm(&mut all[0]);
        assert_eq!(all[0].watermark(V), CANDIDATE);
        broadcast(&mut all, &[]);
        assert!(
            all.iter()
                .all(|watermarks| watermarks.watermark(V) == CANDIDATE && watermarks.is_settled())
        );
    }

    #[test]
    fn new_replica_has_no_watermark_until_it_confirms_again() {
        let mut all = all();
        all.iter_mut().for_each(|watermarks| promise(watermarks, true));
        broadcast(&mut all, &[]);
        all.iter_mut().for_each(|watermarks| assert!(watermarks.confirm(|_| true)));
        broadcast(&mut all, &[]);
        all[0].reset_vnode(V);
        assert_eq!([all[0].watermark(V), all[0].watermark(VnodeId(1))], [Hlc::ZERO, CANDIDATE]);
        assert_eq!(all[1].watermark(V), CANDIDATE, "a new replica cannot resurrect collected data");
    }

    #[test]
    fn watermark_waits_for_new_members_but_not_removed_ones() {
        let mut all = all();
        all.iter_mut().for_each(|watermarks| promise(watermarks, true));
        broadcast(&mut all, &[2]);
        assert!(!all[0].can_confirm(), "the third has promised nothing");
        all[..2].iter_mut().for_each(|watermarks| watermarks.set_members(&NODES[..2]));
        all[..2].iter_mut().for_each(|watermarks| assert!(watermarks.confirm(|_| true)));
        broadcast(&mut all, &[2]);
        assert_eq!(all[0].watermark(V), CANDIDATE);
        all[0].set_members(&NODES);
        assert_eq!(all[0].watermark(V), Hlc::ZERO, "the new member has confirmed nothing");
        assert_eq!(all[0].blocking_members(V, Hlc::ZERO), [NODES[2]]);
    }

    #[test]
    fn unconfirmed_vnode_does_not_block_the_others() {
        let mut all = all();
        all.iter_mut().for_each(|watermarks| promise(watermarks, true));
        broadcast(&mut all, &[]);
        assert!(!all[0].confirm(|_| false), "nothing is clean");
        for watermarks in &mut all {
            assert!(watermarks.confirm(|vnode| vnode != V));
        }
        broadcast(&mut all, &[]);
        assert!(all.iter().all(|watermarks| watermarks.watermark(V) == Hlc::ZERO));
        assert!(all.iter().all(|watermarks| watermarks.watermark(VnodeId(3)) == CANDIDATE));
    }

    #[test]
    fn restarted_node_has_confirmed_nothing_and_relearns_its_promise() {
        let mut all = all();
        all.iter_mut().for_each(|watermarks| promise(watermarks, true));
        broadcast(&mut all, &[]);
        all.iter_mut().for_each(|watermarks| assert!(watermarks.confirm(|_| true)));
        broadcast(&mut all, &[2]);
        all[2] = GcWatermarks::new(NODES[2], NODES, 4, 100);
        assert_eq!(all[0].message_for(NODES[2]).receiver_promised, CANDIDATE);
        broadcast(&mut all, &[]);
        assert_eq!(all[2].watermark(V), Hlc::ZERO);
        assert_eq!(all[0].watermark(V), Hlc::ZERO, "its confirmation never arrived");
    }

    const FUTURE: UnixMs = UnixMs(7_200_000);

    /// The first `wrong` nodes have promised [`FUTURE`], and the first has restarted.
    fn restarted_after_jump(wrong: usize) -> Vec<GcWatermarks> {
        let mut all = all();
        all.iter_mut().for_each(|watermarks| promise(watermarks, true));
        all[..wrong].iter_mut().for_each(|watermarks| watermarks.promise(Hlc::at(FUTURE), FUTURE));
        broadcast(&mut all, &[]);
        all[0] = GcWatermarks::new(NODES[0], NODES, 4, 100);
        broadcast(&mut all, &[]);
        all
    }

    #[test]
    fn lone_promise_from_the_future_is_withdrawn_before_the_node_confirms() {
        let (mut all, horizon) = (restarted_after_jump(1), promise_horizon(NOW));
        assert_eq!(all[0].inherit_promises(horizon), Some(CANDIDATE));
        promise(&mut all[0], true);
        for peer in [1, 2] {
            assert!(!all[0].can_confirm(), "a peer would not wait for its writes");
            let message = all[0].message_for(NODES[peer]);
            assert!(all[peer].accept_withdrawal(NODES[0], &message, horizon));
            broadcast(&mut all, &[]);
        }
        assert!(all[0].can_confirm());
    }

    #[test]
    fn promise_from_the_future_holds_if_it_may_be_confirmed() {
        let (mut all, horizon) = (restarted_after_jump(3), promise_horizon(NOW));
        assert_eq!(all[0].inherit_promises(horizon), Some(Hlc::at(FUTURE)));
        assert_eq!(all[0].inherit_promises(horizon), None);
    }

    #[test]
    fn watermark_on_one_disk_binds_all_after_a_restart_of_the_cluster() {
        let mut all = all();
        all[0].record_stored(Hlc::at(FUTURE));
        broadcast(&mut all, &[]);
        assert_eq!(all[2].inherit_promises(promise_horizon(NOW)), Some(Hlc::at(FUTURE)));
    }

    #[test]
    fn unreachable_member_blocks_the_watermark() {
        let mut all = all();
        all.iter_mut().for_each(|watermarks| promise(watermarks, true));
        broadcast(&mut all, &[1]);
        assert!(!all[0].confirm(|_| true));
        assert_eq!(all[0].next_candidate(UnixMs(NOW.0 + 500), true), None, "one promise at a time");
        assert_eq!(all[0].blocking_members(V, Hlc::ZERO), [NODES[1]]);
        let since = Hlc::at(UnixMs(NOW.0 + 300));
        assert_eq!(all[0].blocking_members(V, since), [NODES[1]], "whatever was removed since");
        let later = UnixMs(NOW.0 + ROUND_TIMEOUT_MS + 200);
        assert!(all[0].next_candidate(later, true).is_some());
    }

    #[test]
    fn malformed_messages_are_rejected() {
        assert!(WatermarkMessage::decode(&[0; 31]).is_err());
        assert!(WatermarkMessage::decode(&vec![0xFF; 32 + 9_000]).is_err());
        assert_eq!(WatermarkMessage::decode(&[0; 34]).unwrap().excluded, []);
    }
}
