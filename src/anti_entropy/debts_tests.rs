//! What is owed to whom, and when a node counts: one node, which holds one vnode with two peers and
//! another with the first of them.

use super::*;
use crate::anti_entropy::recovery::Quorums;
use crate::anti_entropy::share::Share;

const BOTH: VnodeId = VnodeId(3);
const FIRST: VnodeId = VnodeId(5);
const P: NodeId = NodeId(2);
const Q: NodeId = NodeId(3);
const T: Moment = Moment(9_000);
const QUORUMS: Quorums = Quorums { w: 2, r: 1 };

/// A node, and what it was last told to do.
struct World {
    debts: Debts,
    out: Vec<Effect>,
}

impl World {
    /// A first process, which has met nobody yet.
    fn new() -> World {
        let others: [(VnodeId, Box<[NodeId]>); 2] = [(BOTH, [P, Q].into()), (FIRST, [P].into())];
        let recovery = Recovery::new(None, BTreeSet::new());
        let debts = Debts::new([P, Q], BTreeMap::from(others), QUORUMS, recovery);
        World { debts, out: Vec::new() }
    }

    /// A node that counts, with links to both that have nothing more to send.
    fn settled() -> World {
        let mut world = World::new();
        [P, Q].into_iter().for_each(|peer| world.meet(peer));
        world.tell(Debts::on_greeted);
        assert!(world.debts.is_settled() && world.debts.counts());
        world
    }

    fn tell(&mut self, tell: impl FnOnce(&mut Debts, &mut Vec<Effect>)) -> &[Effect] {
        self.out.clear();
        tell(&mut self.debts, &mut self.out);
        &self.out
    }

    fn meet(&mut self, peer: NodeId) {
        self.debts.on_link_up(peer);
        self.tell(|debts, out| debts.on_caught_up(peer, out));
    }

    fn lose(&mut self, peer: NodeId) {
        self.debts.on_link_lost(peer, T);
        self.tell(|debts, out| debts.on_given_up(peer, out));
    }

    fn owes(&self, vnode: VnodeId, peer: NodeId) -> bool {
        self.debts.urgent(peer, true, |other| other != vnode).owed.is_some()
    }

    /// `vnode` was compared with `peer` since `began`.
    fn compared(&mut self, vnode: VnodeId, peer: NodeId, began: Mark, whole: bool) -> &[Effect] {
        let compared = Compared { vnode, peer, began, whole, counting: true };
        self.tell(|debts, out| debts.on_compared(&compared, out))
    }
}

#[test]
fn what_is_owed_again_meanwhile_stays_owed() {
    let mut world = World::settled();
    world.tell(|debts, out| debts.on_miscounted(Q, out));
    let began = world.debts.mark();
    world.tell(|debts, out| debts.on_miscounted(Q, out));
    world.compared(BOTH, Q, began, false);
    assert!(world.owes(BOTH, Q) && world.debts.is_unsettled(BOTH));
    let began = world.debts.mark();
    world.compared(BOTH, Q, began, false);
    assert!(world.debts.is_settled());
}

#[test]
fn a_stream_is_waited_for_until_it_has_caught_up() {
    let mut world = World::settled();
    world.debts.on_link_lost(Q, T);
    assert!(world.debts.is_unsettled(BOTH) && !world.debts.is_unsettled(FIRST));
    assert!(world.debts.counts(), "it goes on counting");
    world.debts.on_link_up(Q);
    assert!(world.debts.is_unsettled(BOTH) && !world.debts.may_compare(Q));
    assert_eq!(world.tell(|debts, out| debts.on_caught_up(Q, out)), [Effect::Compare(Q)]);
    assert!(world.debts.is_settled(), "there was no gap");
    world.debts.on_link_lost(Q, T);
    world.tell(|debts, out| debts.on_caught_up(Q, out));
    assert!(world.debts.is_unsettled(BOTH), "a late word of a lost link is none");
}

#[test]
fn after_a_gap_the_peer_is_told_when_all_is_compared() {
    let mut world = World::settled();
    world.debts.on_link_lost(P, T);
    world.debts.on_link_up(P);
    world.debts.on_gap(P, 17);
    let began = world.debts.mark();
    assert_eq!(world.tell(|debts, out| debts.on_caught_up(P, out)), [Effect::Compare(P)]);
    assert!(world.compared(BOTH, P, began, false).is_empty());
    let settled = [Effect::Settled { peer: P, after: 17 }];
    assert_eq!(world.compared(FIRST, P, began, false), settled);
    assert!(world.compared(FIRST, P, began, false).is_empty(), "once");
}

#[test]
fn what_one_that_is_given_up_told_third_replicas_is_fetched() {
    let mut world = World::settled();
    world.lose(Q);
    assert_eq!(world.out, [Effect::Compare(P)]);
    assert!(world.owes(BOTH, P) && !world.owes(FIRST, P));
    assert!(world.tell(|debts, out| debts.on_given_up(Q, out)).is_empty(), "once");
    world.lose(P);
    assert!(world.debts.is_settled(), "nobody is left to ask");
    let mut other = World { debts: world.debts.clone(), out: Vec::new() };

    world.meet(Q);
    assert!(world.owes(BOTH, Q), "it may know what P told nobody else here");

    other.meet(P);
    assert!(other.owes(BOTH, P), "what was owed to it was not forgotten");
    let began = other.debts.mark();
    other.compared(BOTH, P, began, false);
    other.meet(Q);
    assert!(other.debts.is_settled(), "P is here itself");
}

#[test]
fn whoever_may_know_more_of_a_lost_one_is_heard_before_its_place_is_taken() {
    let mut world = World::settled();
    assert!(world.debts.may_lack_of(Q, false), "it goes on");
    assert!(!world.debts.may_lack_of(Q, true), "it has told all that it had begun");
    world.debts.on_link_lost(P, T);
    world.lose(Q);
    assert!(!world.debts.may_lack_of(Q, false), "nobody is there to ask");
    world.debts.on_link_up(P);
    assert!(world.debts.may_lack_of(Q, false), "P may have been told more");
    world.tell(|debts, out| debts.on_caught_up(P, out));
    assert!(world.debts.may_lack_of(Q, false));
    let began = world.debts.mark();
    world.compared(BOTH, P, began, false);
    assert!(!world.debts.may_lack_of(Q, false));
    world.debts.on_link_up(Q);
    assert!(world.debts.may_lack_of(Q, true), "it is back, and has yet to say what it had begun");
    world.debts.on_gap(Q, 7);
    world.tell(|debts, out| debts.on_caught_up(Q, out));
    assert!(world.debts.may_lack_of(Q, true), "not all of that was kept");
    let began = world.debts.mark();
    world.compared(BOTH, Q, began, false);
    assert!(!world.debts.may_lack_of(Q, true));
}

#[test]
fn a_node_that_was_away_counts_when_it_has_met_somebody_and_owes_nothing() {
    let mut world = World::new();
    let past = Past { away: true, unmet: true, given_up: BTreeSet::new() };
    assert_eq!(world.tell(|debts, out| debts.on_start(&past, T, out)), [Effect::Counts]);
    world.debts.on_link_up(P);
    world.debts.on_gap(P, 0);
    world.tell(|debts, out| debts.on_caught_up(P, out));
    world.tell(Debts::on_greeted);
    world.tell(Debts::on_met);
    let began = world.debts.mark();
    world.compared(FIRST, P, began, false);
    assert!(!world.debts.counts());
    assert!(world.compared(BOTH, P, began, false).contains(&Effect::Counts));
    assert!(world.debts.counts(), "though Q is away");

    let until = Moment(T.0 + 100);
    assert_eq!(world.tell(|debts, out| debts.on_slept(until, out)), [Effect::Counts]);
    assert!(world.tell(|debts, out| debts.on_tick(Moment(T.0 + 99), out)).is_empty());
    assert_eq!(world.tell(|debts, out| debts.on_tick(until, out)), [Effect::Counts]);

    let mut alone = World::new();
    alone.tell(|debts, out| debts.on_start(&past, T, out));
    alone.tell(Debts::on_greeted);
    assert!(!alone.debts.counts(), "for all it knows its folder was wiped");
    assert_eq!(alone.tell(Debts::on_met), [Effect::Counts]);
}

#[test]
fn what_was_lost_only_a_later_comparison_of_everything_restores() {
    let mut world = World::settled();
    let before = world.debts.mark();
    let lost = |vnode| (vnode == FIRST).then_some(Lost::Anything);
    assert!(world.tell(|debts, out| debts.on_lost(lost, out)).contains(&Effect::Counts));
    assert_eq!(world.debts.urgent(P, true, |_| false).recovering, Some(FIRST));
    assert_eq!(world.debts.urgent(P, false, |_| false).recovering, None, "it may lack the same");
    assert_eq!(world.debts.scope(FIRST, Need::Owed, false), Scope::Whole);
    assert_eq!(world.debts.scope(BOTH, Need::Owed, false), Scope::Differing);
    assert_eq!(world.debts.scope(BOTH, Need::Owed, true), Scope::Whole, "it costs nothing");
    assert!(world.debts.mark_of_answer(FIRST, Scope::Differing).is_none());
    assert!(world.debts.mark_of_answer(BOTH, Scope::Differing).is_some());
    let began = world.debts.mark();
    world.compared(FIRST, P, before, true);
    assert!(world.owes(FIRST, P) && !world.debts.counts(), "it began before");
    world.compared(FIRST, P, began, false);
    assert!(!world.debts.counts(), "it compared what lives");
    assert_eq!(world.compared(FIRST, P, began, true), [Effect::Counts]);
    assert!(world.debts.recovery().is_whole());
}

#[test]
fn removals_that_may_have_been_missed_are_asked_for_when_they_are_to_be_forgotten() {
    let mut world = World::settled();
    assert!(world.tell(Debts::on_forgetting).is_empty() && world.debts.is_clean(FIRST));
    world.tell(|debts, out| debts.on_miscounted(P, out));
    let began = world.debts.mark();
    world.compared(FIRST, P, began, false);
    assert!(!world.debts.is_unsettled(FIRST), "what lives is here");
    assert!(!world.debts.is_clean(FIRST), "what lives does not tell what is gone");
    let unheard = |world: &World| world.debts.urgent(P, true, |other| other != FIRST).unheard;
    assert_eq!(unheard(&world), None, "nobody wants to forget anything");
    assert_eq!(world.tell(Debts::on_forgetting), [Effect::Compare(P)]);
    assert_eq!(unheard(&world), Some(FIRST));
    assert_eq!(world.debts.scope(FIRST, Need::Unheard, false), Scope::Whole);
    world.compared(FIRST, P, began, true);
    assert!(world.debts.is_clean(FIRST));
    world.compared(BOTH, P, began, true);
    world.tell(|debts, out| debts.on_miscounted(P, out));
    assert_eq!(unheard(&world), None, "that was another time");
}

#[test]
fn a_log_that_takes_nothing_settles_nothing() {
    let mut world = World::settled();
    world.tell(|debts, out| debts.on_miscounted(P, out));
    let began = world.debts.mark();
    world.tell(|debts, out| debts.on_log(false, out));
    assert!(!world.debts.may_compare(P));
    world.compared(BOTH, P, began, true);
    assert!(world.owes(BOTH, P));
    assert_eq!(world.tell(|debts, out| debts.on_log(true, out)), [Effect::Compare(P)]);
    assert!(world.debts.may_compare(P));
}

/// What a topology says of the node: its vnodes, and who else holds each.
fn share(held: &[(VnodeId, &[NodeId])], peers: &[NodeId]) -> Share {
    Share {
        peers: peers.iter().copied().collect(),
        others: held.iter().map(|&(vnode, others)| (vnode, others.into())).collect(),
        quorums: QUORUMS.into(),
        born: BTreeSet::new(),
        patience_ms: None,
        joining: BTreeMap::new(),
        moving: BTreeMap::new(),
        beside: BTreeSet::new(),
    }
}

#[test]
fn who_is_new_is_waited_for_by_nobody_until_it_comes() {
    let mut world = World::settled();
    let next = share(&[(BOTH, &[P, Q, NodeId(4)]), (FIRST, &[P])], &[P, Q, NodeId(4)]);
    world.tell(|debts, out| debts.on_topology(next, T, out));
    [P, Q].into_iter().for_each(|peer| _ = world.compared(BOTH, peer, world.debts.mark(), false));
    assert!(world.debts.is_settled() && world.debts.counts());
    world.debts.on_link_up(NodeId(4));
    assert!(world.debts.is_unsettled(BOTH) && !world.debts.is_unsettled(FIRST));
    world.tell(|debts, out| debts.on_caught_up(NodeId(4), out));
    world.compared(BOTH, NodeId(4), world.debts.mark(), false);
    assert!(world.debts.is_settled());
}

#[test]
fn what_it_comes_to_hold_is_restored_before_it_counts() {
    let mut world = World::settled();
    let new = VnodeId(9);
    let next = share(&[(BOTH, &[P, Q]), (new, &[P, Q])], &[P, Q]);
    let told = world.tell(|debts, out| debts.on_topology(next, T, out)).to_vec();
    assert!(told.contains(&Effect::Compare(P)) && told.contains(&Effect::Counts));
    assert!(!world.debts.counts() && world.owes(new, P) && world.owes(new, Q));
    assert!(!world.owes(BOTH, P) && !world.owes(FIRST, P));
    let began = world.debts.mark();
    world.compared(new, P, began, true);
    assert!(!world.debts.counts(), "a write may be held by the others alone");
    assert_eq!(world.compared(new, Q, began, true), [Effect::Counts]);
    assert!(world.debts.counts() && world.debts.is_settled());
}

#[test]
fn what_only_a_member_that_leaves_had_told_a_third_is_asked_for() {
    let mut world = World::settled();
    let next = share(&[(BOTH, &[Q]), (FIRST, &[])], &[Q]);
    assert_eq!(world.tell(|debts, out| debts.on_topology(next, T, out)), [Effect::Compare(Q)]);
    assert!(world.debts.is_unsettled(BOTH) && !world.debts.is_unsettled(FIRST));
    let began = world.debts.mark();
    world.compared(BOTH, Q, began, false);
    assert!(world.debts.is_settled() && world.debts.counts());
}

#[test]
fn a_vnode_is_taken_over_from_those_that_no_older_write_reaches_any_more() {
    let (mut world, new) = (World::settled(), VnodeId(9));
    let joins = |joining: &[(VnodeId, u64)], beside: &[VnodeId]| Share {
        joining: joining.iter().copied().collect(),
        beside: beside.iter().copied().collect(),
        quorums: Quorums { w: 1, ..QUORUMS }.into(),
        ..share(&[(BOTH, &[P, Q]), (FIRST, &[P]), (new, &[P, Q])], &[P, Q])
    };
    world.tell(|debts, out| debts.on_topology(joins(&[(new, 7)], &[new]), T, out));
    assert!(world.debts.counts() && world.debts.is_settled() && !world.debts.is_clean(new));
    let wanted =
        |world: &World, peer| world.debts.urgent(peer, true, |_| false).recovering == Some(new);
    assert!(!wanted(&world, P), "it may still take writes that nobody tells this node of");
    let too_early = world.debts.mark();
    assert_eq!(world.tell(|debts, out| debts.on_fenced(P, 7, out)), [Effect::Compare(P)]);
    assert!(wanted(&world, P) && !wanted(&world, Q));
    world.compared(new, P, too_early, true);
    assert_eq!((world.debts.taken().count(), world.debts.to_take_over()), (0, 1));
    let began = world.debts.mark();
    world.compared(new, P, began, true);
    assert_eq!(world.debts.taken().collect::<Vec<_>>(), [(new, P, 7)]);
    assert_eq!(world.debts.to_take_over(), 1, "what W=1 holds, the other may lack");
    world.tell(|debts, out| debts.on_fenced(Q, 8, out));
    let began = world.debts.mark();
    world.compared(new, Q, began, true);
    assert!(world.debts.to_take_over() == 0 && world.debts.is_clean(new));
    // It answers for it from now on.
    assert!(world.tell(|debts, out| debts.on_topology(joins(&[], &[]), T, out)).is_empty());
    assert!(world.debts.counts());
}

#[test]
fn what_was_lost_of_a_vnode_that_is_taken_over_is_restored_before_it_is_answered_for() {
    let (mut world, new) = (World::settled(), VnodeId(9));
    let all: [(VnodeId, &[NodeId]); 2] = [(BOTH, &[P, Q]), (new, &[P, Q])];
    let joining = Share {
        joining: BTreeMap::from([(new, 7)]),
        beside: BTreeSet::from([new]),
        ..share(&all, &[P, Q])
    };
    world.tell(|debts, out| debts.on_topology(joining, T, out));
    let lost = |vnode| (vnode == new).then_some(Lost::Anything);
    world.tell(|debts, out| debts.on_lost(lost, out));
    assert!(world.debts.counts(), "nobody reads it here");
    world.tell(|debts, out| debts.on_topology(share(&all, &[P, Q]), T, out));
    assert!(!world.debts.counts());
    for peer in [P, Q] {
        let began = world.debts.mark();
        world.compared(new, peer, began, true);
    }
    assert!(world.debts.counts());
}

#[test]
fn a_new_node_answers_for_what_it_has_taken_over_though_an_old_replica_is_gone() {
    let (mut world, new, other) = (World::settled(), VnodeId(9), NodeId(7));
    let joining = Share {
        joining: BTreeMap::from([(new, 7)]),
        beside: BTreeSet::from([new]),
        ..share(&[(new, &[P, Q, NodeId(4)])], &[P, Q, NodeId(4), other])
    };
    world.tell(|debts, out| debts.on_topology(joining, T, out));
    world.tell(|debts, out| debts.on_lost(|_| Some(Lost::Anything), out));
    for peer in [P, Q] {
        world.tell(|debts, out| debts.on_fenced(peer, 7, out));
        let began = world.debts.mark();
        world.compared(new, peer, began, true);
    }
    assert!(world.debts.to_take_over() == 0 && world.debts.recovery().is_whole());
    // Another one is as new as this node: they do not wait for each other.
    let next = share(&[(new, &[other, P])], &[P, Q, other]);
    world.tell(|debts, out| debts.on_topology(next, T, out));
    assert!(world.debts.counts());
}

const NEW: NodeId = NodeId(4);

impl World {
    /// `BOTH` has begun to move at epoch 7. `Q` had this node's stream when it was fenced at `at`.
    fn moving(at: Option<u64>) -> World {
        let mut world = World::settled();
        world.debts.on_delivered(P);
        if let Some(at) = at {
            world.tell(|debts, out| debts.on_fenced(Q, at, out));
            world.debts.on_delivered(Q);
        }
        let moving = BTreeMap::from([(BOTH, 7)]);
        let next = Share { moving, ..share(&[(BOTH, &[P, Q])], &[P, Q, NEW]) };
        world.tell(|debts, out| debts.on_topology(next, T, out));
        world.meet(NEW);
        world
    }

    /// `BOTH` is read from its new replicas, which include this node unless there are three others.
    fn switch_to(&mut self, others: &[NodeId]) {
        let beside = (others.len() == 3).then_some(BOTH).into_iter().collect();
        let next = Share { beside, ..share(&[(BOTH, others)], &[P, Q, NEW]) };
        self.tell(|debts, out| debts.on_topology(next, T, out));
    }
}

#[test]
fn old_replica_owes_the_new_one_unless_its_stream_was_delivered_before_the_move() {
    for (delivered_at, is_owed) in [(Some(6), false), (Some(7), true), (None, true)] {
        for others in [&[P, NEW][..], &[P, Q, NEW]] {
            let mut world = World::moving(delivered_at);
            world.switch_to(others);
            assert_eq!(world.owes(BOTH, NEW), is_owed, "{delivered_at:?} {others:?}");
            assert_eq!(world.debts.is_clean(BOTH), !is_owed, "{delivered_at:?} {others:?}");
        }
    }
}

#[test]
fn leaving_replica_drops_its_copy_only_when_it_owes_nothing() {
    let mut world = World::moving(None);
    world.switch_to(&[P, Q, NEW]);
    for peer in [P, Q, NEW] {
        assert!(!world.debts.can_drop(BOTH));
        world.compared(BOTH, peer, world.debts.mark(), false);
    }
    assert!(world.debts.can_drop(BOTH));
    world.debts.on_link_lost(P, T);
    assert!(!world.debts.can_drop(BOTH), "the end of its stream may be lost");

    let mut restarted = World::new();
    restarted.debts.set_beside(BTreeMap::new(), BTreeSet::from([BOTH]));
    assert!(!restarted.debts.can_drop(BOTH));
}

#[test]
fn replicas_compare_when_the_stream_of_a_former_replica_breaks_off() {
    let gap = |world: &mut World| {
        world.debts.on_gap(Q, 0);
        world.meet(Q);
    };
    for break_off in [gap, |world: &mut World| world.lose(Q)] {
        let mut world = World::moving(Some(6));
        world.switch_to(&[P, NEW]);
        break_off(&mut world);
        assert!(world.owes(BOTH, P) && world.owes(BOTH, NEW));
    }
}

#[test]
fn absorbed_hints_are_kept_until_the_node_serves_the_vnode_and_has_compared_it() {
    let vnode = VnodeId(9);
    let hold = |world: &mut World, others: &[NodeId], serves: bool| {
        let beside = (!serves).then_some(vnode).into_iter().collect();
        let next = Share { beside, ..share(&[(vnode, others)], &[P, Q, NEW]) };
        world.tell(|debts, out| debts.on_topology(next, T, out));
    };
    let mut world = World::settled();
    hold(&mut world, &[P, Q], false);
    assert!(world.debts.can_drop(vnode), "a copy without hints holds only what replicas have");
    world.tell(|debts, out| debts.on_hints_absorbed(vnode, out));
    for peer in [P, Q] {
        world.compared(vnode, peer, world.debts.mark(), true);
    }
    assert!(!world.debts.can_drop(vnode) && !world.debts.is_clean(vnode));

    // The other new replica may have copied the vnode before the hints reached the old ones.
    hold(&mut world, &[P, NEW], true);
    world.meet(NEW);
    assert!(world.owes(vnode, NEW));
    for peer in [P, NEW] {
        world.compared(vnode, peer, world.debts.mark(), true);
    }
    assert!(world.debts.is_clean(vnode));

    let mut restarted = World::new();
    restarted.debts.set_beside(BTreeMap::from([(BOTH, 7)]), BTreeSet::from([BOTH]));
    assert!(!restarted.debts.can_drop(BOTH), "a joining copy may have begun as hints");
}
