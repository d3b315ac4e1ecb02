//! Tests of pending exchanges and quorum eligibility. The node under test shares one vnode with two
//! peers, and another with only the first of them.

use super::*;
use crate::ownership::Ownership;
use crate::recovery::RecoveryQuorums;

const BOTH: VnodeId = VnodeId(3);
const FIRST: VnodeId = VnodeId(5);
const P: NodeId = NodeId(2);
const Q: NodeId = NodeId(3);
const T: MonotonicMs = MonotonicMs(9_000);
const QUORUMS: RecoveryQuorums = RecoveryQuorums { w: 2, r: 1 };

/// A node and the effects of its last event.
struct Fixture {
    sync: PendingSync,
    out: Vec<Effect>,
}

impl Fixture {
    /// A node on its first start, which has met no peer yet.
    fn new() -> Fixture {
        let others: [(VnodeId, Box<[NodeId]>); 2] = [(BOTH, [P, Q].into()), (FIRST, [P].into())];
        let recovery = Recovery::new(None, BTreeSet::new());
        let sync = PendingSync::new([P, Q], BTreeMap::from(others), QUORUMS, recovery);
        Fixture { sync, out: Vec::new() }
    }

    /// An eligible node whose two peers are connected and caught up.
    fn settled() -> Fixture {
        let mut node = Fixture::new();
        [P, Q].into_iter().for_each(|peer| node.connect(peer));
        node.apply(PendingSync::on_handshakes_done);
        assert!(node.sync.is_settled() && node.sync.is_quorum_eligible());
        node
    }

    fn apply(&mut self, event: impl FnOnce(&mut PendingSync, &mut Vec<Effect>)) -> &[Effect] {
        self.out.clear();
        event(&mut self.sync, &mut self.out);
        &self.out
    }

    fn connect(&mut self, peer: NodeId) {
        self.sync.on_link_up(peer);
        self.apply(|sync, out| sync.on_caught_up(peer, out));
    }

    fn declare_dead(&mut self, peer: NodeId) {
        self.sync.on_link_lost(peer, T);
        self.apply(|sync, out| sync.on_declared_dead(peer, out));
    }

    fn is_pending(&self, vnode: VnodeId, peer: NodeId) -> bool {
        self.sync.urgent(peer, true, |other| other != vnode).pending.is_some()
    }

    /// Finishes an exchange of `vnode` with `peer` that started at `started_at`.
    fn finish_exchange(
        &mut self,
        vnode: VnodeId,
        peer: NodeId,
        started_at: SyncSeq,
        is_full: bool,
    ) -> &[Effect] {
        let compared =
            CompletedExchange { vnode, peer, started_at, is_full, peer_was_eligible: true };
        self.apply(|sync, out| sync.on_exchange_done(&compared, out))
    }
}

#[test]
fn pending_vnodes_take_turns_although_gaps_repeat() {
    let mut node = Fixture::settled();
    for expected in [BOTH, FIRST, BOTH] {
        node.sync.on_gap(P, 0);
        assert_eq!(node.sync.urgent(P, true, |_| false).pending, Some(expected));
        node.finish_exchange(expected, P, node.sync.seq(), false);
    }
}

#[test]
fn takeover_compares_with_another_region_although_its_stream_never_catches_up() {
    let mut node = Fixture::settled();
    node.sync.quorums.remote.peers.insert(Q, 1);
    node.sync.quorums.remote.vnodes.insert(BOTH, false);
    for peer in [P, Q] {
        node.sync.on_fallen_behind(peer);
        assert!(!node.sync.can_exchange(peer, false));
        node.apply(|sync, out| _ = sync.request_exchanges(peer, &[BOTH], out));
        assert_eq!(node.sync.can_exchange(peer, false), peer == Q);
    }
    node.finish_exchange(BOTH, Q, node.sync.seq(), false);
    assert!(!node.sync.can_exchange(Q, false));
}

#[test]
fn unconfirmed_entries_need_an_exchange_only_if_their_vnode_is_shared() {
    let mut node = Fixture::settled();
    [BOTH, FIRST].into_iter().for_each(|vnode| _ = node.sync.on_sent(vnode, Q));
    node.sync.on_link_lost(Q, T);
    node.connect(Q);
    assert!(node.is_pending(BOTH, Q) && !node.is_pending(FIRST, Q));
}

#[test]
fn sync_scheduled_during_exchange_stays_pending() {
    let mut node = Fixture::settled();
    node.apply(|sync, out| sync.on_stream_mismatch(Q, out));
    let started_at = node.sync.seq();
    node.apply(|sync, out| sync.on_stream_mismatch(Q, out));
    node.finish_exchange(BOTH, Q, started_at, false);
    assert!(node.is_pending(BOTH, Q) && node.sync.is_unsettled(BOTH));
    let started_at = node.sync.seq();
    node.finish_exchange(BOTH, Q, started_at, false);
    assert!(node.sync.is_settled());
}

#[test]
fn vnode_is_unsettled_until_stream_catches_up() {
    let mut node = Fixture::settled();
    node.sync.on_link_lost(Q, T);
    assert!(node.sync.is_unsettled(BOTH) && !node.sync.is_unsettled(FIRST));
    assert!(node.sync.is_quorum_eligible(), "the node stays eligible");
    node.sync.on_link_up(Q);
    assert!(node.sync.is_unsettled(BOTH) && !node.sync.can_exchange(Q, true));
    assert_eq!(node.apply(|sync, out| sync.on_caught_up(Q, out)), [Effect::StartExchange(Q)]);
    assert!(node.sync.is_settled(), "there was no gap");
    node.sync.on_link_lost(Q, T);
    node.apply(|sync, out| sync.on_caught_up(Q, out));
    assert!(node.sync.is_unsettled(BOTH), "a late message from a lost link is ignored");
}

#[test]
fn peer_is_notified_once_gap_is_repaired() {
    let mut node = Fixture::settled();
    node.sync.on_link_lost(P, T);
    node.sync.on_link_up(P);
    node.sync.on_gap(P, 17);
    let started_at = node.sync.seq();
    assert_eq!(node.apply(|sync, out| sync.on_caught_up(P, out)), [Effect::StartExchange(P)]);
    assert!(node.finish_exchange(BOTH, P, started_at, false).is_empty());
    let settled = [Effect::GapRepaired { peer: P, after: 17 }];
    assert_eq!(node.finish_exchange(FIRST, P, started_at, false), settled);
    assert!(node.finish_exchange(FIRST, P, started_at, false).is_empty(), "once");
}

#[test]
fn dead_peers_writes_are_fetched_from_third_replicas() {
    let mut node = Fixture::settled();
    node.declare_dead(Q);
    assert_eq!(node.out, [Effect::StartExchange(P)]);
    assert!(node.is_pending(BOTH, P) && !node.is_pending(FIRST, P));
    assert!(node.apply(|sync, out| sync.on_declared_dead(Q, out)).is_empty(), "once");
    node.declare_dead(P);
    assert!(node.sync.is_settled(), "no peer is left to sync with");
    let mut other = Fixture { sync: node.sync.clone(), out: Vec::new() };

    node.connect(Q);
    assert!(node.is_pending(BOTH, Q), "Q may have writes of P that never arrived here");

    other.connect(P);
    assert!(other.is_pending(BOTH, P), "the pending exchange was kept");
    let started_at = other.sync.seq();
    other.finish_exchange(BOTH, P, started_at, false);
    other.connect(Q);
    assert!(other.sync.is_settled(), "P is here itself");
}

#[test]
fn failover_waits_for_peers_that_may_have_dead_peers_writes() {
    let mut node = Fixture::settled();
    assert!(node.sync.may_lack_writes_of(Q, false), "it goes on");
    assert!(!node.sync.may_lack_writes_of(Q, true), "Q has sent all its in-flight writes");
    node.sync.on_link_lost(P, T);
    node.declare_dead(Q);
    assert!(!node.sync.may_lack_writes_of(Q, false), "no peer is connected");
    node.sync.on_link_up(P);
    assert!(node.sync.may_lack_writes_of(Q, false), "P may have received more");
    node.apply(|sync, out| sync.on_caught_up(P, out));
    assert!(node.sync.may_lack_writes_of(Q, false));
    let started_at = node.sync.seq();
    node.finish_exchange(BOTH, P, started_at, false);
    assert!(!node.sync.may_lack_writes_of(Q, false));
    node.sync.on_link_up(Q);
    assert!(
        node.sync.may_lack_writes_of(Q, true),
        "Q is back but has not sent its in-flight writes"
    );
    node.sync.on_gap(Q, 7);
    node.apply(|sync, out| sync.on_caught_up(Q, out));
    assert!(node.sync.may_lack_writes_of(Q, true), "not all of that was kept");
    let started_at = node.sync.seq();
    node.finish_exchange(BOTH, Q, started_at, false);
    assert!(!node.sync.may_lack_writes_of(Q, true));
}

#[test]
fn returning_node_is_eligible_after_meeting_a_peer_and_syncing() {
    let mut node = Fixture::new();
    let past = StartupState { is_restart: true, has_met_no_peer: true, ..StartupState::default() };
    assert_eq!(node.apply(|sync, out| sync.on_start(&past, T, out)), [Effect::EligibilityChanged]);
    node.sync.on_link_up(P);
    node.sync.on_gap(P, 0);
    node.apply(|sync, out| sync.on_caught_up(P, out));
    node.apply(PendingSync::on_handshakes_done);
    node.apply(PendingSync::on_peer_met);
    let started_at = node.sync.seq();
    node.finish_exchange(FIRST, P, started_at, false);
    assert!(!node.sync.is_quorum_eligible());
    assert!(node.finish_exchange(BOTH, P, started_at, false).contains(&Effect::EligibilityChanged));
    assert!(node.sync.is_quorum_eligible(), "though Q is away");

    let until = MonotonicMs(T.0 + 100);
    assert_eq!(
        node.apply(|sync, out| sync.on_process_pause(until, out)),
        [Effect::EligibilityChanged]
    );
    assert!(node.apply(|sync, out| sync.on_tick(MonotonicMs(T.0 + 99), out)).is_empty());
    assert_eq!(node.apply(|sync, out| sync.on_tick(until, out)), [Effect::StartExchange(P)]);
    assert!(!node.sync.is_quorum_eligible(), "Q may have served during the pause");
    let started_at = node.sync.seq();
    assert!(node.finish_exchange(BOTH, P, started_at, false).contains(&Effect::EligibilityChanged));

    let mut alone = Fixture::new();
    alone.apply(|sync, out| sync.on_start(&past, T, out));
    alone.apply(PendingSync::on_handshakes_done);
    assert!(!alone.sync.is_quorum_eligible(), "its data directory may have been wiped");
    assert_eq!(alone.apply(PendingSync::on_peer_met), [Effect::EligibilityChanged]);
}

#[test]
fn lost_vnode_recovers_only_by_full_exchange_started_after_loss() {
    let mut node = Fixture::settled();
    let before = node.sync.seq();
    let lost = |vnode| (vnode == FIRST).then_some(LossExtent::Anything);
    assert!(
        node.apply(|sync, out| sync.on_data_loss(lost, out)).contains(&Effect::EligibilityChanged)
    );
    assert_eq!(node.sync.urgent(P, true, |_| false).recovering, Some(FIRST));
    assert_eq!(node.sync.urgent(P, false, |_| false).recovering, None, "it may lack the same");
    assert_eq!(node.sync.scope(FIRST, ExchangeTrigger::Pending, false), ExchangeScope::Full);
    assert_eq!(node.sync.scope(BOTH, ExchangeTrigger::Pending, false), ExchangeScope::Live);
    assert_eq!(
        node.sync.scope(BOTH, ExchangeTrigger::Pending, true),
        ExchangeScope::Full,
        "it costs nothing"
    );
    assert!(node.sync.responder_seq(FIRST, P, ExchangeScope::Live).is_none());
    assert!(node.sync.responder_seq(BOTH, P, ExchangeScope::Live).is_some());
    let started_at = node.sync.seq();
    node.finish_exchange(FIRST, P, before, true);
    assert!(node.is_pending(FIRST, P) && !node.sync.is_quorum_eligible(), "it began before");
    node.finish_exchange(FIRST, P, started_at, false);
    assert!(!node.sync.is_quorum_eligible(), "the exchange covered only live values");
    assert_eq!(node.finish_exchange(FIRST, P, started_at, true), [Effect::EligibilityChanged]);
    assert!(node.sync.recovery().is_complete());
}

#[test]
fn missed_removals_are_fetched_before_gc() {
    let mut node = Fixture::settled();
    assert!(node.apply(PendingSync::on_gc_requested).is_empty() && node.sync.is_clean(FIRST));
    node.apply(|sync, out| sync.on_stream_mismatch(P, out));
    let started_at = node.sync.seq();
    node.finish_exchange(FIRST, P, started_at, false);
    assert!(!node.sync.is_unsettled(FIRST), "live values are in sync");
    assert!(!node.sync.is_clean(FIRST), "live values do not reveal removals");
    let unheard =
        |node: &Fixture| node.sync.urgent(P, true, |other| other != FIRST).pending_removals;
    assert_eq!(unheard(&node), None, "no GC was requested");
    assert_eq!(node.apply(PendingSync::on_gc_requested), [Effect::StartExchange(P)]);
    assert_eq!(unheard(&node), Some(FIRST));
    assert_eq!(
        node.sync.scope(FIRST, ExchangeTrigger::PendingRemovals, false),
        ExchangeScope::Full
    );
    node.finish_exchange(FIRST, P, started_at, true);
    assert!(node.sync.is_clean(FIRST));
    node.finish_exchange(BOTH, P, started_at, true);
    node.apply(|sync, out| sync.on_stream_mismatch(P, out));
    assert_eq!(unheard(&node), None, "the earlier GC request has ended");
}

#[test]
fn exchange_settles_nothing_while_wal_is_unwritable() {
    let mut node = Fixture::settled();
    node.apply(|sync, out| sync.on_stream_mismatch(P, out));
    let started_at = node.sync.seq();
    node.apply(|sync, out| sync.on_wal_writable(false, out));
    assert!(!node.sync.can_exchange(P, true));
    node.finish_exchange(BOTH, P, started_at, true);
    assert!(node.is_pending(BOTH, P));
    assert_eq!(node.apply(|sync, out| sync.on_wal_writable(true, out)), [Effect::StartExchange(P)]);
    assert!(node.sync.can_exchange(P, true));
}

/// The node's ownership: its vnodes, each with its other replicas.
fn ownership(held: &[(VnodeId, &[NodeId])], peers: &[NodeId]) -> Ownership {
    Ownership {
        peers: peers.iter().copied().collect(),
        other_replicas: held.iter().map(|&(vnode, others)| (vnode, others.into())).collect(),
        quorums: QUORUMS.into(),
        created: BTreeSet::new(),
        absence_timeout_ms: None,
        joining: BTreeMap::new(),
        moving: BTreeMap::new(),
        non_serving: BTreeSet::new(),
    }
}

#[test]
fn new_member_is_not_awaited_until_it_connects() {
    let mut node = Fixture::settled();
    let next = ownership(&[(BOTH, &[P, Q, NodeId(4)]), (FIRST, &[P])], &[P, Q, NodeId(4)]);
    node.apply(|sync, out| sync.on_topology(next, T, out));
    [P, Q]
        .into_iter()
        .for_each(|peer| _ = node.finish_exchange(BOTH, peer, node.sync.seq(), false));
    assert!(node.sync.is_settled() && node.sync.is_quorum_eligible());
    node.sync.on_link_up(NodeId(4));
    assert!(node.sync.is_unsettled(BOTH) && !node.sync.is_unsettled(FIRST));
    node.apply(|sync, out| sync.on_caught_up(NodeId(4), out));
    node.finish_exchange(BOTH, NodeId(4), node.sync.seq(), false);
    assert!(node.sync.is_settled());
}

#[test]
fn newly_assigned_vnode_is_restored_before_node_is_eligible() {
    let mut node = Fixture::settled();
    let new = VnodeId(9);
    let next = ownership(&[(BOTH, &[P, Q]), (new, &[P, Q])], &[P, Q]);
    let effects = node.apply(|sync, out| sync.on_topology(next, T, out)).to_vec();
    assert!(
        effects.contains(&Effect::StartExchange(P))
            && effects.contains(&Effect::EligibilityChanged)
    );
    assert!(!node.sync.is_quorum_eligible() && node.is_pending(new, P) && node.is_pending(new, Q));
    assert!(!node.is_pending(BOTH, P) && !node.is_pending(FIRST, P));
    let started_at = node.sync.seq();
    node.finish_exchange(new, P, started_at, true);
    assert!(!node.sync.is_quorum_eligible(), "a write may be held by the others alone");
    assert_eq!(node.finish_exchange(new, Q, started_at, true), [Effect::EligibilityChanged]);
    assert!(node.sync.is_quorum_eligible() && node.sync.is_settled());
}

#[test]
fn removed_members_writes_are_fetched_from_third_replica() {
    let mut node = Fixture::settled();
    let next = ownership(&[(BOTH, &[Q]), (FIRST, &[])], &[Q]);
    assert_eq!(node.apply(|sync, out| sync.on_topology(next, T, out)), [Effect::StartExchange(Q)]);
    assert!(node.sync.is_unsettled(BOTH) && !node.sync.is_unsettled(FIRST));
    let started_at = node.sync.seq();
    node.finish_exchange(BOTH, Q, started_at, false);
    assert!(node.sync.is_settled() && node.sync.is_quorum_eligible());
}

#[test]
fn joining_vnode_is_copied_only_from_fenced_peers() {
    let (mut node, new) = (Fixture::settled(), VnodeId(9));
    let joins = |joining: &[(VnodeId, u64)], non_serving: &[VnodeId]| Ownership {
        joining: joining.iter().copied().collect(),
        non_serving: non_serving.iter().copied().collect(),
        quorums: RecoveryQuorums { w: 1, ..QUORUMS }.into(),
        ..ownership(&[(BOTH, &[P, Q]), (FIRST, &[P]), (new, &[P, Q])], &[P, Q])
    };
    node.apply(|sync, out| sync.on_topology(joins(&[(new, 7)], &[new]), T, out));
    assert!(node.sync.is_quorum_eligible() && node.sync.is_settled() && !node.sync.is_clean(new));
    let wanted =
        |node: &Fixture, peer| node.sync.urgent(peer, true, |_| false).recovering == Some(new);
    assert!(!wanted(&node, P), "P may still accept writes that bypass this node");
    let too_early = node.sync.seq();
    assert_eq!(node.apply(|sync, out| sync.on_fenced(P, 7, out)), [Effect::StartExchange(P)]);
    assert!(wanted(&node, P) && !wanted(&node, Q));
    node.finish_exchange(new, P, too_early, true);
    assert_eq!((node.sync.copied().count(), node.sync.vnodes_to_copy()), (0, 1));
    let started_at = node.sync.seq();
    node.finish_exchange(new, P, started_at, true);
    assert_eq!(node.sync.copied().collect::<Vec<_>>(), [(new, P, 7)]);
    assert_eq!(node.sync.vnodes_to_copy(), 1, "what W=1 holds, the other may lack");
    node.apply(|sync, out| sync.on_fenced(Q, 8, out));
    let started_at = node.sync.seq();
    node.finish_exchange(new, Q, started_at, true);
    assert!(node.sync.vnodes_to_copy() == 0 && node.sync.is_clean(new));
    // The node serves the vnode from now on.
    assert!(node.apply(|sync, out| sync.on_topology(joins(&[], &[]), T, out)).is_empty());
    assert!(node.sync.is_quorum_eligible());
}

#[test]
fn joining_vnode_with_data_loss_is_restored_before_serving() {
    let (mut node, new) = (Fixture::settled(), VnodeId(9));
    let all: [(VnodeId, &[NodeId]); 2] = [(BOTH, &[P, Q]), (new, &[P, Q])];
    let joining = Ownership {
        joining: BTreeMap::from([(new, 7)]),
        non_serving: BTreeSet::from([new]),
        ..ownership(&all, &[P, Q])
    };
    node.apply(|sync, out| sync.on_topology(joining, T, out));
    let lost = |vnode| (vnode == new).then_some(LossExtent::Anything);
    node.apply(|sync, out| sync.on_data_loss(lost, out));
    assert!(node.sync.is_quorum_eligible(), "the vnode is not served here");
    node.apply(|sync, out| sync.on_topology(ownership(&all, &[P, Q]), T, out));
    assert!(!node.sync.is_quorum_eligible());
    for peer in [P, Q] {
        let started_at = node.sync.seq();
        node.finish_exchange(new, peer, started_at, true);
    }
    assert!(node.sync.is_quorum_eligible());
}

#[test]
fn new_node_serves_copied_vnode_although_old_replica_is_gone() {
    let (mut node, new, other) = (Fixture::settled(), VnodeId(9), NodeId(7));
    let joining = Ownership {
        joining: BTreeMap::from([(new, 7)]),
        non_serving: BTreeSet::from([new]),
        ..ownership(&[(new, &[P, Q, NodeId(4)])], &[P, Q, NodeId(4), other])
    };
    node.apply(|sync, out| sync.on_topology(joining, T, out));
    node.apply(|sync, out| sync.on_data_loss(|_| Some(LossExtent::Anything), out));
    for peer in [P, Q] {
        node.apply(|sync, out| sync.on_fenced(peer, 7, out));
        let started_at = node.sync.seq();
        node.finish_exchange(new, peer, started_at, true);
    }
    assert!(node.sync.vnodes_to_copy() == 0 && node.sync.recovery().is_complete());
    // Another replica is as new as this node; they must not wait for each other.
    let next = ownership(&[(new, &[other, P])], &[P, Q, other]);
    node.apply(|sync, out| sync.on_topology(next, T, out));
    assert!(node.sync.is_quorum_eligible());
}

const NEW: NodeId = NodeId(4);

impl Fixture {
    /// `BOTH` has begun to move at epoch 7. `Q` had this node's stream when it was fenced at `at`.
    fn moving(at: Option<u64>) -> Fixture {
        let mut node = Fixture::settled();
        node.sync.on_delivered(P);
        if let Some(at) = at {
            node.apply(|sync, out| sync.on_fenced(Q, at, out));
            node.sync.on_delivered(Q);
        }
        let moving = BTreeMap::from([(BOTH, 7)]);
        let next = Ownership { moving, ..ownership(&[(BOTH, &[P, Q])], &[P, Q, NEW]) };
        node.apply(|sync, out| sync.on_topology(next, T, out));
        node.connect(NEW);
        node
    }

    /// `BOTH` is read from its new replicas, which include this node unless there are three others.
    fn switch_to(&mut self, others: &[NodeId]) {
        let non_serving = (others.len() == 3).then_some(BOTH).into_iter().collect();
        let next = Ownership { non_serving, ..ownership(&[(BOTH, others)], &[P, Q, NEW]) };
        self.apply(|sync, out| sync.on_topology(next, T, out));
    }
}

#[test]
fn old_replica_syncs_new_one_unless_stream_was_delivered_before_move() {
    for (delivered_at, is_pending) in [(Some(6), false), (Some(7), true), (None, true)] {
        for others in [&[P, NEW][..], &[P, Q, NEW]] {
            let mut node = Fixture::moving(delivered_at);
            node.switch_to(others);
            assert_eq!(node.is_pending(BOTH, NEW), is_pending, "{delivered_at:?} {others:?}");
            assert_eq!(node.sync.is_clean(BOTH), !is_pending, "{delivered_at:?} {others:?}");
        }
    }
}

#[test]
fn leaving_replica_drops_its_copy_only_when_nothing_is_pending() {
    let mut node = Fixture::moving(None);
    node.switch_to(&[P, Q, NEW]);
    for peer in [P, Q, NEW] {
        assert!(!node.sync.can_drop(BOTH));
        node.finish_exchange(BOTH, peer, node.sync.seq(), false);
    }
    assert!(node.sync.can_drop(BOTH));
    node.sync.on_link_lost(P, T);
    assert!(!node.sync.can_drop(BOTH), "the end of its stream may be lost");

    let mut restarted = Fixture::new();
    restarted.sync.set_non_serving(BTreeMap::new(), BTreeSet::from([BOTH]));
    assert!(!restarted.sync.can_drop(BOTH));
}

#[test]
fn replicas_compare_when_the_stream_of_a_former_replica_breaks_off() {
    let gap = |node: &mut Fixture| {
        node.sync.on_gap(Q, 0);
        node.connect(Q);
    };
    for break_off in [gap, |node: &mut Fixture| node.declare_dead(Q)] {
        let mut node = Fixture::moving(Some(6));
        node.switch_to(&[P, NEW]);
        break_off(&mut node);
        assert!(node.is_pending(BOTH, P) && node.is_pending(BOTH, NEW));
    }
}

#[test]
fn absorbed_hints_are_kept_until_the_node_serves_the_vnode_and_has_compared_it() {
    let vnode = VnodeId(9);
    let hold = |world: &mut Fixture, others: &[NodeId], serves: bool| {
        let non_serving = (!serves).then_some(vnode).into_iter().collect();
        let next = Ownership { non_serving, ..ownership(&[(vnode, others)], &[P, Q, NEW]) };
        world.apply(|sync, out| sync.on_topology(next, T, out));
    };
    let mut world = Fixture::settled();
    hold(&mut world, &[P, Q], false);
    assert!(world.sync.can_drop(vnode), "a copy without hints holds only what replicas have");
    world.apply(|sync, out| sync.on_hints_absorbed(vnode, out));
    for peer in [P, Q] {
        world.finish_exchange(vnode, peer, world.sync.seq(), true);
    }
    assert!(!world.sync.can_drop(vnode) && !world.sync.is_clean(vnode));

    // The other new replica may have copied the vnode before the hints reached the old ones.
    hold(&mut world, &[P, NEW], true);
    world.connect(NEW);
    assert!(world.is_pending(vnode, NEW));
    for peer in [P, NEW] {
        world.finish_exchange(vnode, peer, world.sync.seq(), true);
    }
    assert!(world.sync.is_clean(vnode));

    let mut restarted = Fixture::new();
    restarted.sync.set_non_serving(BTreeMap::from([(BOTH, 7)]), BTreeSet::from([BOTH]));
    assert!(!restarted.sync.can_drop(BOTH), "a joining copy may have begun as hints");
}

#[test]
fn gap_of_a_peer_without_shared_vnodes_ends_when_the_wal_is_writable_again() {
    let sync =
        PendingSync::new([P], BTreeMap::new(), QUORUMS, Recovery::new(None, BTreeSet::new()));
    let mut node = Fixture { sync, out: Vec::new() };
    node.apply(|sync, out| sync.on_wal_writable(false, out));
    node.sync.on_gap(P, 7);
    node.connect(P);
    let effects = node.apply(|sync, out| sync.on_wal_writable(true, out));
    assert_eq!(effects, [Effect::GapRepaired { peer: P, after: 7 }]);
}

#[test]
fn only_a_begun_repair_leaves_vnodes_unrepaired_until_any_replica_is_compared() {
    let mut node = Fixture::settled();
    assert!(!node.sync.on_key_repaired());
    node.sync.on_gap(P, 1);
    node.declare_dead(P);
    assert!(!node.sync.is_partly_repaired());

    node.connect(P);
    assert!(node.sync.on_key_repaired() && !node.sync.on_key_repaired());
    assert!(node.sync.is_partly_repaired() && !node.sync.has_unrepaired());
    node.declare_dead(P);
    node.finish_exchange(BOTH, Q, SyncSeq::default(), false);
    assert!(node.sync.is_unrepaired(BOTH));
    node.finish_exchange(BOTH, Q, node.sync.seq(), false);
    assert!(!node.sync.is_unrepaired(BOTH) && node.sync.is_unrepaired(FIRST));
    node.apply(|sync, out| sync.on_abandoned(P, out));
    assert!(!node.sync.is_partly_repaired());
}

#[test]
fn unrepaired_vnode_waits_again_for_a_peer_that_returns_after_it_was_given_up() {
    let mut node = Fixture::settled();
    node.sync.on_gap(P, 1);
    assert!(node.sync.on_key_repaired());
    node.declare_dead(P);
    node.apply(|sync, out| sync.on_abandoned(P, out));
    node.connect(P);
    let status =
        RepairStatus { is_unrepaired: true, is_refilling: true, ..RepairStatus::default() };
    node.apply(|sync, out| sync.on_repair_status(Q, status, out));
    node.finish_exchange(BOTH, Q, node.sync.seq(), false);
    assert_eq!([P, Q].map(|peer| node.sync.unrepaired_count(peer)), [1, 0]);
}
