//! Recovery from data loss (amnesia): decides when a node that lost data is quorum-eligible again.
//!
//! A write on W of N replicas, possibly including this one, is on at least W−1 of the N−1 others.
//! So any N−W+1 of the others include one that has it.
//!
//! ```text
//!              exchanged with N−W+1 eligible                    exchanged with
//!   ┌────────────┐ peers, or with all   ┌────────────────────────┐ the rest ┌──────────┐
//!   │ recovering ├─────────────────────►│ eligible, may lack what├─────────►│ complete │
//!   └────────────┘  that are awaited    │ absent peers store     │          └──────────┘
//!     accepts writes, is in no quorum,  └────────────────────────┘
//!     never coordinates
//! ```
//!
//! A peer that is itself recovering is not one of the N−W+1, since it may have lost the same write.
//! But after exchanges with all other replicas there is no further source, so a cluster also
//! recovers when all nodes lost power at once.
//!
//! An absent peer is not awaited
//!
//! * if it was already unreachable before this node's last WAL sync. What a power cut destroyed was
//!   written after that, so another peer has it;
//! * for long, if this node has lost nothing that it had acknowledged;
//! * if an operator has given it up;
//! * at level `eventual`, once it has been absent for long. What only it stores is missing until it
//!   returns, as in a network partition.
//!
//! Where N counts for each region, all this is about the node's own region. Only if no replica
//! there is eligible does it need those of the other regions too.
//!
//! Invariant: at level `quorum`, unless a peer is given up, a vnode becomes eligible only after
//! every write that W replicas acknowledged has been seen on another replica, whatever this node
//! lost.
//!
//! W is the smallest W of the vnode's keyspaces, which requires the most peers. A read may also
//! have returned a write that never reached W. N−R+1 replicas store that, so R other replicas are
//! consulted if R is greater. The exchanges must have
//! [`Scope::Full`](super::message::ExchangeScope::Full).

use std::collections::{BTreeMap, BTreeSet};

use smallvec::SmallVec;

use kvorum_base::id::{NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;

use super::ownership::RemoteReplicas;

/// How long a node in an `eventual` cluster waits for an absent peer, in milliseconds. Machines
/// that lost power together come back at about the same time, or much later.
pub const ABSENCE_TIMEOUT_MS: u64 = 5_000;

/// How much a node may have lost.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum LossExtent {
    /// Writes that it dropped while its WAL was not writable. It counted for none of them.
    Unacknowledged,
    /// What it wrote since the last WAL sync.
    Tail,
    /// Anything.
    Anything,
}

/// The quorum sizes that recovery must respect.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecoveryQuorums {
    /// The smallest W: at least this many replicas store an acknowledged write.
    pub w: u8,
    /// The greatest R: N−R+1 replicas store what a read has returned.
    pub r: u8,
}

impl RecoveryQuorums {
    /// How many of a vnode's replicas must be consulted to find every write that was acknowledged
    /// or read.
    pub(crate) fn covering_count(self, replicas: usize) -> usize {
        let [w, r] = [self.w, self.r].map(|most| usize::from(most).min(replicas));
        r.max(replicas + 1 - w.max(1))
    }
}

/// A peer without a link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct AbsentPeer {
    since: MonotonicMs,
    is_abandoned: bool,
    /// Whether it has been absent for longer than the timeout.
    timed_out: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum ExchangeStatus {
    NotDone,
    /// Exchanged while the peer was itself recovering.
    WhileRecovering,
    /// Exchanged while the peer was quorum-eligible.
    WhileEligible,
}

#[derive(Clone, Debug)]
struct VnodeRecovery {
    others: SmallVec<(NodeId, ExchangeStatus), 4>,
    /// How many of them, from the first, are in this node's quorums.
    local: usize,
    quorums: RecoveryQuorums,
    lost: LossExtent,
    /// Whether the vnode is eligible, although absent peers may store what it lacks.
    is_eligible: bool,
    /// Whether it is eligible only because this node does not serve it.
    is_non_serving: bool,
}

impl VnodeRecovery {
    /// The replicas to recover from. An eligible local one has what other regions have sent.
    fn candidates(&self) -> &[(NodeId, ExchangeStatus)] {
        let local = &self.others[..self.local];
        if local.iter().any(|(_, state)| *state == ExchangeStatus::WhileEligible) {
            local
        } else {
            &self.others
        }
    }

    fn unsynced_peers(&self) -> impl Iterator<Item = NodeId> + '_ {
        self.candidates()
            .iter()
            .filter(|(_, state)| *state == ExchangeStatus::NotDone)
            .map(|(node, _)| *node)
    }

    /// Whether no acknowledged write can be missing.
    fn is_complete(&self, absent_at_sync: &BTreeSet<NodeId>) -> bool {
        let others = self.candidates();
        let done = |least| others.iter().filter(|(_, state)| *state >= least).count();
        let needed = self.quorums.covering_count(others.len() + 1);
        // With W above 2, a peer absent at the last sync may store what both this node and another
        // peer lost.
        let sure = self.quorums.w <= 2
            || done(ExchangeStatus::WhileRecovering) == done(ExchangeStatus::WhileEligible);
        done(ExchangeStatus::WhileEligible) >= needed && others.len() == self.local
            || done(ExchangeStatus::WhileRecovering) == others.len()
            || self.lost <= LossExtent::Tail
                && sure
                // Only a peer can tell whether this node's data directory is an older copy.
                && done(ExchangeStatus::WhileRecovering) > 0
                && self.unsynced_peers().all(|node| absent_at_sync.contains(&node))
    }

    /// Whether the vnode waits only for absent peers that are overdue.
    fn can_skip_absent(&self, absent: &BTreeMap<NodeId, AbsentPeer>, is_strict: bool) -> bool {
        let is = |fits: fn(&AbsentPeer) -> bool| move |node| absent.get(&node).is_some_and(fits);
        // Serving an empty vnode in place of the lost data would be useless.
        let (local, remote) = self.candidates().split_at(self.local);
        let mut sources = if remote.is_empty() { local } else { remote }.iter();
        let empty = self.lost == LossExtent::Anything
            && sources.all(|(_, state)| *state == ExchangeStatus::NotDone);
        !self.is_eligible
            && !empty
            && (!is_strict || self.lost == LossExtent::Unacknowledged)
            && self.unsynced_peers().all(is(|absent| absent.is_abandoned || absent.timed_out))
    }
}

/// One node's recovery state: the vnodes that may lack data, the peers that they were exchanged
/// with, and the absent peers.
#[derive(Clone, Debug)]
pub struct Recovery {
    /// `None` at level `quorum`, where absent peers never time out.
    absence_timeout_ms: Option<u64>,
    vnodes: BTreeMap<VnodeId, VnodeRecovery>,
    absent: BTreeMap<NodeId, AbsentPeer>,
    absent_at_sync: BTreeSet<NodeId>,
    remote: RemoteReplicas,
}

impl Recovery {
    /// A state with nothing to recover. `absence_timeout_ms` is how long absent peers are awaited;
    /// `None` means until they return. `absent_at_sync` are the peers that were unreachable at the
    /// previous process's last WAL sync.
    pub fn new(absence_timeout_ms: Option<u64>, absent_at_sync: BTreeSet<NodeId>) -> Recovery {
        Recovery {
            absence_timeout_ms,
            vnodes: BTreeMap::new(),
            absent: BTreeMap::new(),
            absent_at_sync,
            remote: RemoteReplicas::default(),
        }
    }

    /// Starts the recovery of `vnode`, whose other replicas are `others`. Without any, it is
    /// eligible at once. Also called on topology changes: exchanges with peers that are still
    /// replicas remain valid.
    pub fn begin(
        &mut self,
        vnode: VnodeId,
        others: &[NodeId],
        quorums: RecoveryQuorums,
        lost: LossExtent,
    ) {
        let before = self.vnodes.remove(&vnode);
        let state_of = |node: NodeId| {
            let known = before.iter().flat_map(|vnode_state| &vnode_state.others);
            known.filter(|(peer, _)| *peer == node).map(|(_, state)| *state).next()
        };
        let (local, remote): (Vec<NodeId>, Vec<NodeId>) =
            others.iter().partition(|&&node| !self.remote.contains(vnode, node));
        let others = local
            .iter()
            .chain(&remote)
            .map(|&node| (node, state_of(node).unwrap_or(ExchangeStatus::NotDone)));
        let vnode_state = VnodeRecovery {
            others: others.collect(),
            local: local.len(),
            quorums,
            lost,
            is_eligible: false,
            is_non_serving: false,
        };
        self.vnodes.insert(vnode, vnode_state);
        self.reevaluate(vnode);
    }

    /// Like [`Recovery::begin`] after a new loss, which also voids the earlier exchanges.
    pub fn restart(
        &mut self,
        vnode: VnodeId,
        others: &[NodeId],
        quorums: RecoveryQuorums,
        lost: LossExtent,
    ) {
        let lost = self.vnodes.remove(&vnode).map_or(lost, |earlier| earlier.lost.max(lost));
        self.begin(vnode, others, quorums, lost);
    }

    /// The replicas of `vnode` have changed, and it may still lack data.
    pub(crate) fn on_replicas_changed(
        &mut self,
        vnode: VnodeId,
        others: &[NodeId],
        quorums: RecoveryQuorums,
    ) {
        let Some(&VnodeRecovery { lost, is_eligible, is_non_serving, .. }) =
            self.vnodes.get(&vnode)
        else {
            return;
        };
        self.begin(vnode, others, quorums, lost);
        if let Some(vnode_state) = self.vnodes.get_mut(&vnode) {
            vnode_state.is_eligible |= is_eligible;
            vnode_state.is_non_serving = is_non_serving;
        }
    }

    /// The vnodes that may still lack any of their data, not only the last writes.
    pub(crate) fn refilling(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let all = self.vnodes.iter().filter(|(_, state)| state.lost == LossExtent::Anything);
        all.map(|(vnode, _)| *vnode)
    }

    /// Whether an operator has given up the absent `peer`.
    pub(crate) fn is_abandoned(&self, peer: NodeId) -> bool {
        self.absent.get(&peer).is_some_and(|absent| absent.is_abandoned)
    }

    /// This node does not serve `vnode`, so its eligibility need not wait for the missing data.
    pub fn set_non_serving(&mut self, vnode: VnodeId) {
        if let Some(vnode_state) = self.vnodes.get_mut(&vnode) {
            (vnode_state.is_eligible, vnode_state.is_non_serving) = (true, true);
        }
    }

    /// This node serves `vnode` from now on, so the missing data must be restored first.
    pub(crate) fn set_serving(&mut self, vnode: VnodeId) {
        if let Some(vnode_state) = self.vnodes.get_mut(&vnode) {
            (vnode_state.is_eligible, vnode_state.is_non_serving) = (false, false);
        }
        self.reevaluate(vnode);
    }

    /// Drops the vnodes that this node no longer stores.
    pub fn retain(&mut self, is_held: impl Fn(VnodeId) -> bool) {
        self.vnodes.retain(|&vnode, _| is_held(vnode));
    }

    /// `peer` is no longer a member.
    pub fn remove_peer(&mut self, peer: NodeId) {
        self.absent.remove(&peer);
        self.absent_at_sync.remove(&peer);
    }

    /// Sets which replicas are in other regions, for the recoveries that begin from now on.
    pub fn set_remote(&mut self, remote: RemoteReplicas) {
        self.remote = remote;
    }

    /// Changes the absence timeout after a change of the keyspace's level. See [`Recovery::new`].
    pub(crate) fn set_absence_timeout(&mut self, absence_timeout_ms: Option<u64>) {
        self.absence_timeout_ms = absence_timeout_ms;
        // The next tick finds those that have timed out, and what follows from it now.
        self.absent.values_mut().for_each(|absent| absent.timed_out = false);
    }

    /// A full exchange of `vnode` with `peer` has finished. `eligible`: the peer was eligible
    /// throughout. Returns whether this made the vnode eligible again.
    pub(crate) fn on_exchanged(&mut self, vnode: VnodeId, peer: NodeId, eligible: bool) -> bool {
        let Some(vnode_state) = self.vnodes.get_mut(&vnode) else { return false };
        let was_recovering = !vnode_state.is_eligible;
        let now =
            if eligible { ExchangeStatus::WhileEligible } else { ExchangeStatus::WhileRecovering };
        for (node, state) in &mut vnode_state.others {
            if *node == peer {
                *state = now.max(*state);
            }
        }
        self.reevaluate(vnode);
        was_recovering && !self.is_recovering(vnode)
    }

    /// `peer` is connected, so it is awaited even if it was given up or had timed out. An eligible
    /// node stays eligible. One that is not yet has served no client without that peer, and need
    /// not start to.
    pub(crate) fn on_linked(&mut self, peer: NodeId) {
        if self.absent.remove(&peer).is_some() && !self.is_eligible() {
            let lacks = |vnode_state: &&mut VnodeRecovery| {
                vnode_state.unsynced_peers().any(|node| node == peer)
            };
            for vnode_state in self.vnodes.values_mut().filter(lacks) {
                vnode_state.is_eligible = vnode_state.is_non_serving;
            }
            self.reevaluate_all();
        }
    }

    /// `peer` has been disconnected since `now` or earlier.
    pub(crate) fn on_unlinked(&mut self, peer: NodeId, now: MonotonicMs) {
        let fresh = AbsentPeer { since: now, is_abandoned: false, timed_out: false };
        self.absent.entry(peer).or_insert(fresh);
    }

    /// `peer` has been back since it was recorded as absent, so the data directory with that record
    /// is an older copy.
    pub fn on_peer_returned(&mut self, peer: NodeId) {
        self.absent_at_sync.remove(&peer);
    }

    /// An operator declares that the absent `peer` will never return.
    pub fn abandon(&mut self, peer: NodeId) {
        if let Some(absent) = self.absent.get_mut(&peer) {
            absent.is_abandoned = true;
            self.reevaluate_all();
        }
    }

    /// Checks the absence timeouts.
    pub fn on_tick(&mut self, now: MonotonicMs) {
        let absence_timeout_ms = self.absence_timeout_ms.unwrap_or(ABSENCE_TIMEOUT_MS);
        for absent in self.absent.values_mut() {
            absent.timed_out = now.since(absent.since) >= absence_timeout_ms;
        }
    }

    /// Whether a vnode waits only for peers that have been absent for too long.
    pub fn is_overdue(&self) -> bool {
        let is_strict = self.absence_timeout_ms.is_none();
        self.vnodes.values().any(|it| it.can_skip_absent(&self.absent, is_strict))
    }

    /// Makes those vnodes eligible.
    pub(crate) fn skip_absent(&mut self) {
        for vnode_state in self.vnodes.values_mut() {
            vnode_state.is_eligible |=
                vnode_state.can_skip_absent(&self.absent, self.absence_timeout_ms.is_none());
        }
    }

    fn reevaluate(&mut self, vnode: VnodeId) {
        let Recovery { absent, absent_at_sync, .. } = self;
        let Some(vnode_state) = self.vnodes.get_mut(&vnode) else { return };
        let is_abandoned = |node| absent.get(&node).is_some_and(|it| it.is_abandoned);
        let is_given_up = vnode_state.unsynced_peers().all(is_abandoned);
        vnode_state.is_eligible |= is_given_up;
        if vnode_state.is_complete(absent_at_sync) {
            self.vnodes.remove(&vnode);
        }
    }

    fn reevaluate_all(&mut self) {
        let vnodes: Vec<VnodeId> = self.vnodes.keys().copied().collect();
        vnodes.into_iter().for_each(|vnode| self.reevaluate(vnode));
    }

    /// Whether `vnode` is not eligible.
    pub fn is_recovering(&self, vnode: VnodeId) -> bool {
        self.vnodes.get(&vnode).is_some_and(|vnode_state| !vnode_state.is_eligible)
    }

    /// Whether `vnode` may lack data, even if it is eligible.
    pub fn may_lack_data(&self, vnode: VnodeId) -> bool {
        self.vnodes.contains_key(&vnode)
    }

    /// How much of `vnode` may be missing.
    pub fn loss(&self, vnode: VnodeId) -> Option<LossExtent> {
        self.vnodes.get(&vnode).map(|vnode_state| vnode_state.lost)
    }

    /// Whether every vnode is eligible.
    pub fn is_eligible(&self) -> bool {
        self.vnodes.values().all(|vnode_state| vnode_state.is_eligible)
    }

    /// Whether nothing is missing any more.
    pub fn is_complete(&self) -> bool {
        self.vnodes.is_empty()
    }

    /// The vnodes that are not eligible yet.
    pub fn recovering(&self) -> impl Iterator<Item = VnodeId> + '_ {
        self.vnodes
            .iter()
            .filter(|(_, vnode_state)| !vnode_state.is_eligible)
            .map(|(vnode, _)| *vnode)
    }

    /// The vnodes that may lack data, ineligible ones first.
    pub fn incomplete(&self) -> impl Iterator<Item = VnodeId> + '_ {
        let lacking = self.vnodes.iter().filter(|(_, vnode_state)| vnode_state.is_eligible);
        self.recovering().chain(lacking.map(|(vnode, _)| *vnode))
    }

    /// The peers to exchange `vnode` with: those with no exchange yet while they were eligible.
    pub fn sources(&self, vnode: VnodeId) -> impl Iterator<Item = NodeId> + '_ {
        let others = self.vnodes.get(&vnode).into_iter().flat_map(VnodeRecovery::candidates);
        others.filter(|(_, state)| *state != ExchangeStatus::WhileEligible).map(|(node, _)| *node)
    }

    /// The absent peers that ineligible vnodes are waiting for.
    pub fn awaited_peers(&self) -> BTreeSet<NodeId> {
        let mut awaited = BTreeSet::new();
        for vnode_state in self.vnodes.values().filter(|vnode_state| !vnode_state.is_eligible) {
            let proved =
                |node| vnode_state.lost == LossExtent::Tail && self.absent_at_sync.contains(&node);
            // Peers that timed out are awaited only if there is no other source.
            let alone = vnode_state.unsynced_peers().all(|node| self.absent.contains_key(&node));
            awaited.extend(vnode_state.unsynced_peers().filter(|&node| {
                let absent = self.absent.get(&node).filter(|absent| !absent.is_abandoned);
                absent.is_some_and(|absent| {
                    (!absent.timed_out || alone || self.absence_timeout_ms.is_none())
                        && !proved(node)
                })
            }));
        }
        awaited
    }

    /// The absent peers that may store data which this node lacks although it is eligible.
    pub fn skipped_peers(&self) -> BTreeSet<NodeId> {
        let eligible = self.vnodes.values().filter(|vnode_state| vnode_state.is_eligible);
        let absent = |node: &NodeId| self.absent.contains_key(node);
        eligible.flat_map(VnodeRecovery::unsynced_peers).filter(absent).collect()
    }

    /// Since when `peer` has had no link.
    pub fn absent_since(&self, peer: NodeId) -> Option<MonotonicMs> {
        self.absent.get(&peer).map(|absent| absent.since)
    }

    /// Milliseconds until `peer` counts as absent rather than just late; `None` if it is connected.
    pub fn timeout_in_ms(&self, peer: NodeId, now: MonotonicMs) -> Option<u64> {
        let absent = self.absent.get(&peer)?;
        Some(ABSENCE_TIMEOUT_MS.saturating_sub(now.since(absent.since)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const V: VnodeId = VnodeId(3);
    const T: MonotonicMs = MonotonicMs(7_000);

    fn others(n: u16) -> Vec<NodeId> {
        (1..n).map(NodeId).collect()
    }

    /// The quorums of a cluster with R=1.
    fn of(w: u16) -> RecoveryQuorums {
        RecoveryQuorums { w: w as u8, r: 1 }
    }

    fn strict() -> Recovery {
        Recovery::new(None, BTreeSet::new())
    }

    fn after_timeout() -> MonotonicMs {
        MonotonicMs(T.0 + ABSENCE_TIMEOUT_MS)
    }

    fn nodes_of(set: u16) -> impl Iterator<Item = NodeId> {
        (0..16).filter(move |at| set >> at & 1 == 1).map(|at| NodeId(at + 1))
    }

    /// Applies exchanges with eligible peers and with recovering ones. A set of peers is a mask
    /// whose lowest bit is node 1.
    fn exchanged(mut recovery: Recovery, eligible: u16, recovering_peers: u16) -> Recovery {
        for peer in nodes_of(eligible) {
            recovery.on_exchanged(V, peer, true);
        }
        for peer in nodes_of(recovering_peers) {
            recovery.on_exchanged(V, peer, false);
        }
        recovery
    }

    /// For every N, W and set of peers exchanged with, a write that was acknowledged (on any W of
    /// the N) or read (on N−R+1) can be missed only where that is unavoidable.
    #[test]
    fn vnode_is_eligible_exactly_when_no_acked_write_can_be_missing() {
        for n in 1u16..=5 {
            for (w, r) in (1..=n).flat_map(|w| (1..=n).map(move |r| (w, r))) {
                let quorums = RecoveryQuorums { w: w as u8, r: r as u8 };
                for eligible in 0u16..1 << (n - 1) {
                    for recovering_peers in 0u16..1 << (n - 1) {
                        let mut recovery = strict();
                        recovery.begin(V, &others(n), quorums, LossExtent::Anything);
                        let recovery = exchanged(recovery, eligible, recovering_peers);
                        let all = eligible | recovering_peers == (1 << (n - 1)) - 1;
                        // A write is a set of nodes; this one is bit n−1.
                        let is_sure =
                            |nodes: &u16| [w, n - r + 1].contains(&(nodes.count_ones() as u16));
                        let missed =
                            (0u16..1 << n).filter(is_sure).any(|nodes| nodes & eligible == 0);
                        assert_eq!(recovery.is_recovering(V), missed && !all, "n={n} w={w} r={r}");
                        assert_eq!(recovery.is_complete(), !recovery.is_recovering(V));
                    }
                }
            }
        }
    }

    /// What a power cut destroyed was written while some peers were absent. Its coordinator was not
    /// among them; if that was this node, neither were the replicas that acknowledged it.
    #[test]
    fn peer_absent_at_last_sync_is_skipped_safely() {
        let mut spared = 0;
        for n in 2u16..=5 {
            for w in 1..=n {
                let sets = || 0u16..1 << (n - 1);
                for (absent_at_sync, eligible) in sets().flat_map(|a| sets().map(move |c| (a, c))) {
                    for recovering_peers in
                        sets().filter(|recovering_peers| recovering_peers & eligible == 0)
                    {
                        let mut recovery = Recovery::new(None, nodes_of(absent_at_sync).collect());
                        recovery.begin(V, &others(n), of(w), LossExtent::Tail);
                        let recovery = exchanged(recovery, eligible, recovering_peers);
                        let me = 1 << (n - 1);
                        let written = |nodes: &u16| {
                            let here = nodes & absent_at_sync == 0;
                            nodes & me != 0 && (here || nodes & !me & !absent_at_sync != 0)
                        };
                        let missed = (0u16..1 << n)
                            .filter(|nodes| nodes.count_ones() == u32::from(w) && written(nodes))
                            .any(|nodes| {
                                nodes & eligible == 0 && nodes & !me & !recovering_peers != 0
                            });
                        let all = eligible | recovering_peers == me - 1;
                        let recovering = recovery.is_recovering(V);
                        assert!(
                            recovering || all || !missed,
                            "n={n} w={w} apart={absent_at_sync:b}"
                        );
                        let before = n - w + 1 > eligible.count_ones() as u16 && !all;
                        spared += u32::from(before && !recovering);
                    }
                }
            }
        }
        assert!(spared > 100, "{spared}");
        let mut recovery = Recovery::new(None, BTreeSet::from([NodeId(2)]));
        recovery.begin(V, &others(3), of(2), LossExtent::Tail);
        recovery.on_peer_returned(NodeId(2));
        assert!(!recovery.on_exchanged(V, NodeId(1), true), "it was there since");
        let mut recovery = Recovery::new(None, BTreeSet::from([NodeId(2)]));
        recovery.begin(V, &others(3), of(2), LossExtent::Anything);
        assert!(!recovery.on_exchanged(V, NodeId(1), true), "older losses are another matter");
    }

    #[test]
    fn long_absent_peer_is_awaited_only_at_level_quorum() {
        for absence_timeout_ms in [None, Some(ABSENCE_TIMEOUT_MS)] {
            let mut recovery = Recovery::new(absence_timeout_ms, BTreeSet::new());
            recovery.on_unlinked(NodeId(2), T);
            recovery.begin(V, &others(3), of(2), LossExtent::Tail);
            recovery.on_exchanged(V, NodeId(1), false);
            recovery.on_tick(MonotonicMs(after_timeout().0 - 1));
            assert!(recovery.is_recovering(V));
            assert_eq!(recovery.awaited_peers(), BTreeSet::from([NodeId(2)]));
            recovery.on_unlinked(NodeId(2), after_timeout());
            recovery.on_tick(after_timeout());
            assert!(!recovery.is_eligible(), "a timeout alone decides nothing");
            assert_eq!(recovery.is_overdue(), absence_timeout_ms.is_some());
            recovery.skip_absent();
            assert_eq!(recovery.is_eligible(), absence_timeout_ms.is_some());
            assert!(recovery.may_lack_data(V), "what only the other holds is still missing");
            assert_eq!(recovery.skipped_peers().len(), usize::from(absence_timeout_ms.is_some()));
            recovery.on_linked(NodeId(2));
            assert_eq!(
                recovery.is_eligible(),
                absence_timeout_ms.is_some(),
                "the node stays eligible"
            );
            assert_eq!(recovery.sources(V).collect::<Vec<_>>(), others(3));
            recovery.on_exchanged(V, NodeId(2), false);
            assert!(recovery.is_complete());
        }
    }

    #[test]
    fn peer_returning_before_eligibility_is_awaited_again() {
        const OTHER: VnodeId = VnodeId(4);
        let mut recovery = Recovery::new(Some(ABSENCE_TIMEOUT_MS), BTreeSet::new());
        recovery.on_unlinked(NodeId(2), T);
        recovery.begin(V, &others(3), of(2), LossExtent::Tail);
        recovery.begin(OTHER, &[NodeId(1), NodeId(3)], of(2), LossExtent::Tail);
        recovery.on_exchanged(V, NodeId(1), false);
        recovery.on_tick(after_timeout());
        recovery.skip_absent();
        assert_eq!(recovery.recovering().collect::<Vec<_>>(), [OTHER]);
        recovery.on_linked(NodeId(2));
        assert!(recovery.is_recovering(V), "no client was served without that peer");
        recovery.on_exchanged(OTHER, NodeId(1), true);
        recovery.on_exchanged(OTHER, NodeId(3), true);
        assert!(!recovery.is_eligible());
        recovery.on_exchanged(V, NodeId(2), false);
        assert!(recovery.is_complete());
    }

    #[test]
    fn empty_node_waits_for_a_peer_unless_all_are_abandoned() {
        let mut recovery = Recovery::new(Some(ABSENCE_TIMEOUT_MS), BTreeSet::new());
        others(3).into_iter().for_each(|peer| recovery.on_unlinked(peer, T));
        recovery.begin(V, &others(3), of(2), LossExtent::Anything);
        recovery.begin(VnodeId(4), &others(3), of(2), LossExtent::Tail);
        recovery.on_tick(after_timeout());
        recovery.skip_absent();
        assert_eq!(recovery.recovering().collect::<Vec<_>>(), [V]);
        assert_eq!(recovery.awaited_peers().len(), 2, "any of them would do");
        recovery.abandon(NodeId(1));
        assert!(recovery.is_recovering(V));
        recovery.abandon(NodeId(2));
        assert!(recovery.is_eligible() && !recovery.is_complete());
    }

    #[test]
    fn abandoned_peer_is_skipped_and_synced_on_return() {
        let mut recovery = strict();
        recovery.abandon(NodeId(2));
        assert_eq!(recovery.timeout_in_ms(NodeId(2), T), None, "there is a link");
        recovery.on_unlinked(NodeId(2), T);
        assert_eq!(
            recovery.timeout_in_ms(NodeId(2), MonotonicMs(T.0 + 1_000)),
            Some(ABSENCE_TIMEOUT_MS - 1_000)
        );
        recovery.begin(V, &others(3), of(2), LossExtent::Anything);
        recovery.abandon(NodeId(2));
        assert!(recovery.is_recovering(V) && recovery.awaited_peers().is_empty());
        assert!(recovery.on_exchanged(V, NodeId(1), false));
        recovery.on_linked(NodeId(2));
        assert_eq!(recovery.incomplete().collect::<Vec<_>>(), [V]);
        recovery.on_exchanged(V, NodeId(2), true);
        assert!(recovery.is_complete());
        recovery.on_unlinked(NodeId(2), T);
        recovery.restart(V, &others(3), of(2), LossExtent::Tail);
        assert!(!recovery.on_exchanged(V, NodeId(1), true), "it was there since");
    }

    #[test]
    fn only_replica_is_eligible_at_once() {
        let mut recovery = strict();
        recovery.begin(V, &[], of(1), LossExtent::Anything);
        assert!(recovery.is_eligible() && recovery.is_complete());
        assert!(!recovery.on_exchanged(V, NodeId(1), true));
    }

    #[test]
    fn recovery_lists_sources_and_reports_its_end_once() {
        let mut recovery = strict();
        recovery.begin(V, &others(4), of(2), LossExtent::Anything);
        assert!(!recovery.on_exchanged(V, NodeId(1), true));
        assert!(!recovery.on_exchanged(V, NodeId(1), false));
        assert!(!recovery.on_exchanged(V, NodeId(9), true));
        assert!(!recovery.on_exchanged(V, NodeId(2), false));
        assert_eq!(recovery.sources(V).collect::<Vec<_>>(), [NodeId(2), NodeId(3)]);
        assert_eq!(recovery.recovering().collect::<Vec<_>>(), [V]);
        assert!(recovery.on_exchanged(V, NodeId(3), true), "all three others");
        assert!(!recovery.on_exchanged(V, NodeId(3), true), "reported once");
    }

    #[test]
    fn replica_change_keeps_exchanges_with_remaining_peers() {
        let mut recovery = strict();
        recovery.begin(V, &others(4), of(3), LossExtent::Tail);
        recovery.on_exchanged(V, NodeId(1), true);
        recovery.begin(V, &[NodeId(1), NodeId(7), NodeId(8)], of(3), LossExtent::Tail);
        assert_eq!(recovery.sources(V).collect::<Vec<_>>(), [NodeId(7), NodeId(8)]);
        recovery.begin(V, &[NodeId(1)], of(3), LossExtent::Tail);
        assert!(recovery.is_eligible());
    }
}
