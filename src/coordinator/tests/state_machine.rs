//! Tests of the read and write state machines: scripted scenarios, and arbitrary schedules of
//! responses, losses and duplicates against a counting model.

use proptest::prelude::*;
use smallvec::SmallVec;

use kvorum_base::id::NodeId;

use crate::quorum::{EffectiveQuorum, Quorum, QuorumOverride};
use crate::quorum_round::{Effect, JointQuorum, QuorumFailure, Revision, RoundEffects};
use crate::read::QuorumRead;
use crate::write::{QuorumWrite, RunOutcome};

const A: NodeId = NodeId(1);
const B: NodeId = NodeId(2);
const FIRST: Revision = Revision(0);
const SECOND: Revision = Revision(1);

fn quorum(n: u8, r: u8, w: u8) -> EffectiveQuorum {
    Quorum::new(n, r, w).unwrap().effective(QuorumOverride::default(), n.into()).unwrap()
}

/// What one call adds to `out`.
fn effects(call: impl FnOnce(&mut RoundEffects)) -> Vec<Effect> {
    let mut out = RoundEffects::new();
    call(&mut out);
    out.into_vec()
}

fn read(ask: EffectiveQuorum) -> (QuorumRead, Vec<Effect>) {
    let mut out = RoundEffects::new();
    (QuorumRead::start(&[A, B], ask, &JointQuorum::default(), &mut out), out.into_vec())
}

fn write(ask: EffectiveQuorum) -> (QuorumWrite, Vec<Effect>) {
    let mut out = RoundEffects::new();
    (QuorumWrite::start(&[A, B], ask, &JointQuorum::default(), &mut out), out.into_vec())
}

#[test]
fn healthy_quorum_read_takes_one_round_trip() {
    let (mut read, out) = read(quorum(3, 2, 2));
    assert_eq!(out, [Effect::Check { to: A }]);
    assert_eq!(effects(|out| read.on_same(A, out)), [Effect::Reply]);
    assert_eq!(effects(|out| read.on_same(A, out)), []);
    assert_eq!(effects(|out| read.on_deadline(out)), []);
}

#[test]
fn read_writes_back_local_only_state_before_reply() {
    let (mut read, _) = read(quorum(3, 2, 2));
    let out = effects(|out| read.on_entry(A, true, out));
    assert_eq!(out, [Effect::WriteBack { to: A, revision: FIRST }]);
    assert_eq!(effects(|out| read.on_stored(A, FIRST, out)), [Effect::Reply]);
}

/// The vnode moves from this node, A and B to this node, B and C.
#[test]
fn reply_during_vnode_move_needs_copies_on_both_lists() {
    const C: NodeId = NodeId(3);
    let (ask, joint) =
        (quorum(3, 2, 2), JointQuorum { nodes: SmallVec::from(&[B, C]), required: 1 });
    let mut out = RoundEffects::new();
    let mut read = QuorumRead::start(&[A, B], ask, &joint, &mut out);
    assert_eq!(out.into_vec(), [Effect::Check { to: B }], "B is in both lists");
    let mut short = read.clone();
    assert_eq!(effects(|out| short.on_same(B, out)), [Effect::Reply]);
    let instead = [A, C].map(|to| Effect::Check { to });
    assert_eq!(effects(|out| read.on_disconnected(B, out)), instead);
    assert_eq!(effects(|out| read.on_same(A, out)), []);
    let back = Effect::WriteBack { to: C, revision: FIRST };
    assert_eq!(effects(|out| read.on_entry(C, true, out)), [back]);
    assert_eq!(effects(|out| read.on_stored(C, FIRST, out)), [Effect::Reply]);

    let mut out = RoundEffects::new();
    let mut write = QuorumWrite::start(&[A, B], ask, &joint, &mut out);
    assert_eq!(out.into_vec(), [Effect::Check { to: A }]);
    assert_eq!(effects(|out| write.on_same(A, out)), [Effect::Run]);
    assert_eq!(
        effects(|out| write.on_executed(RunOutcome::Unchanged, out)),
        [Effect::Check { to: B }]
    );
    assert_eq!(effects(|out| write.on_same(B, out)), [Effect::Reply]);
}

#[test]
fn merged_peer_state_needs_no_write_back() {
    let (mut read, _) = read(quorum(3, 2, 2));
    read.on_grown();
    assert_eq!(effects(|out| read.on_entry(A, false, out)), [Effect::Reply]);
}

#[test]
fn unavailable_peer_is_replaced_and_its_late_response_counts() {
    let (mut read, _) = read(quorum(3, 2, 2));
    assert_eq!(effects(|out| read.on_rejected(A, out)), [Effect::Check { to: B }]);
    let mut other = read.clone();
    assert_eq!(
        effects(|out| other.on_disconnected(B, out)),
        [Effect::Fail(QuorumFailure::TryAgain)]
    );
    assert!(other.is_done());
    assert_eq!(effects(|out| read.on_same(A, out)), [Effect::Reply]);
}

#[test]
fn ack_of_old_revision_is_ignored() {
    let (mut read, _) = read(quorum(3, 2, 2));
    effects(|out| read.on_entry(A, true, out));
    assert_eq!(effects(|out| read.on_slow(out)), [Effect::Check { to: B }]);
    read.on_grown();
    let out = effects(|out| read.on_entry(B, true, out));
    let again = [A, B].map(|to| Effect::WriteBack { to, revision: SECOND });
    assert_eq!(out, again);
    assert_eq!(effects(|out| read.on_stored(A, FIRST, out)), []);
    assert_eq!(effects(|out| read.on_stored(B, SECOND, out)), [Effect::Reply]);
}

#[test]
fn eventual_read_repairs_after_reply() {
    let (mut read, out) = read(EffectiveQuorum { r: 2, ..quorum(3, 1, 2) });
    assert_eq!(out, [Effect::Check { to: A }]);
    read.on_grown();
    let out = effects(|out| read.on_entry(A, true, out));
    assert_eq!(out, [Effect::Reply, Effect::WriteBack { to: A, revision: SECOND }]);
}

#[test]
fn single_replica_operations_are_local() {
    let (read, out) = read(quorum(1, 1, 1));
    assert_eq!((read.is_done(), out), (true, vec![Effect::Reply]));
    let (mut write, out) = write(quorum(1, 1, 1));
    assert_eq!(out, [Effect::Run]);
    assert_eq!(effects(|out| write.on_executed(RunOutcome::Changed, out)), [Effect::Reply]);
}

#[test]
fn quorum_write_prechecks_runs_and_counts_acks() {
    let (mut write, out) = write(quorum(3, 2, 2));
    assert_eq!(out, [Effect::Check { to: A }]);
    write.on_grown();
    assert_eq!(effects(|out| write.on_entry(A, true, out)), [Effect::Run]);
    assert_eq!(effects(|out| write.on_executed(RunOutcome::Changed, out)), []);
    assert_eq!(effects(|out| write.on_same(A, out)), []);
    assert_eq!(effects(|out| write.on_ack(NodeId(9), out)), []);
    assert_eq!(effects(|out| write.on_ack(B, out)), [Effect::Reply]);
    assert_eq!(effects(|out| write.on_ack(A, out)), []);
}

#[test]
fn duplicate_ack_counts_once() {
    let (mut write, out) = write(quorum(3, 1, 3));
    assert_eq!(out, [Effect::Run], "R = 1 needs no precheck");
    effects(|out| write.on_executed(RunOutcome::Changed, out));
    assert_eq!(effects(|out| write.on_ack(A, out)), []);
    assert_eq!(effects(|out| write.on_ack(A, out)), []);
    assert_eq!(effects(|out| write.on_ack(B, out)), [Effect::Reply]);
}

#[test]
fn failure_tells_whether_write_may_have_applied() {
    let (mut before, _) = write(quorum(3, 2, 2));
    let mut after = before.clone();
    assert_eq!(effects(|out| before.on_deadline(out)), [Effect::Fail(QuorumFailure::NoQuorum)]);
    assert_eq!(effects(|out| before.on_same(A, out)), []);
    effects(|out| after.on_same(A, out));
    effects(|out| after.on_executed(RunOutcome::Changed, out));
    assert_eq!(effects(|out| after.on_disconnected(A, out)), []);
    assert_eq!(
        effects(|out| after.on_disconnected(B, out)),
        [Effect::Fail(QuorumFailure::Uncertain)]
    );
    assert!(QuorumFailure::NoQuorum.to_string().ends_with("nothing was done"));
    assert!(QuorumFailure::Uncertain.to_string().ends_with("it may have been done"));
}

#[test]
fn write_does_not_run_when_w_is_unreachable() {
    let (mut write, _) = write(quorum(3, 2, 3));
    assert_eq!(effects(|out| write.on_disconnected(A, out)), [Effect::Check { to: B }]);
    assert_eq!(effects(|out| write.on_same(B, out)), [Effect::Fail(QuorumFailure::NoQuorum)]);
}

#[test]
fn no_op_write_is_confirmed_like_a_read() {
    let (mut write, _) = write(quorum(3, 2, 2));
    effects(|out| write.on_same(A, out));
    let mut other = write.clone();
    assert_eq!(effects(|out| other.on_executed(RunOutcome::Unchanged, out)), [Effect::Reply]);
    write.on_grown();
    let out = effects(|out| write.on_executed(RunOutcome::Unchanged, out));
    assert_eq!(out, [Effect::WriteBack { to: A, revision: SECOND }]);
    assert_eq!(effects(|out| write.on_disconnected(A, out)), [Effect::Check { to: B }]);
    assert_eq!(effects(|out| write.on_same(B, out)), [Effect::Reply]);
}

/// A peer's next action.
#[derive(Clone, Copy, Debug)]
enum PeerAction {
    Same,
    Entry { grew: bool, behind: bool },
    Lost,
    Rejected,
}

fn peer_actions() -> impl Strategy<Value = Vec<(usize, PeerAction, bool)>> {
    let one = prop_oneof![
        3 => Just(PeerAction::Same),
        3 => any::<(bool, bool)>().prop_map(|(grew, behind)| PeerAction::Entry { grew, behind }),
        1 => Just(PeerAction::Lost),
        1 => Just(PeerAction::Rejected),
    ];
    prop::collection::vec((0usize..64, one, prop::bool::weighted(0.2)), 64)
}

fn quorums() -> impl Strategy<Value = EffectiveQuorum> {
    (1u8..=5, 1u8..=5, 1u8..=5).prop_filter_map("R and W are up to N", |(n, r, w)| {
        let quorum = Quorum::new(n, r, w).ok()?;
        quorum.effective(QuorumOverride::default(), n.into()).ok()
    })
}

/// Tracks the delivered events and checks the effects against them.
#[derive(Default)]
struct Model {
    in_flight: Vec<Effect>,
    checked: Vec<NodeId>,
    answered: Vec<NodeId>,
    copies: Vec<NodeId>,
    revision: Revision,
    ended: Option<Effect>,
}

impl Model {
    fn verify(&mut self, effects: RoundEffects, ask: EffectiveQuorum) {
        for effect in effects {
            match effect {
                Effect::Check { to } => {
                    assert!(self.ended.is_none() && !self.checked.contains(&to), "asked once");
                    self.checked.push(to);
                    self.in_flight.push(effect);
                }
                Effect::WriteBack { to, revision } => {
                    assert!(self.answered.contains(&to) && revision == self.revision);
                    assert!(
                        !self.copies.contains(&to),
                        "write-back to a replica that is up to date"
                    );
                    assert!(self.answered.len() + 1 >= ask.r.into());
                    self.in_flight.push(effect);
                }
                Effect::Reply => {
                    assert!(self.answered.len() + 1 >= ask.r.into());
                    assert!(self.copies.len() + 1 >= ask.read_copies.into());
                    assert_eq!(self.ended.replace(effect), None);
                }
                Effect::Fail(reason) => {
                    assert_eq!(reason, QuorumFailure::TryAgain);
                    assert_eq!(self.checked.len() + 1, usize::from(ask.n), "everyone was asked");
                    assert_eq!(self.ended.replace(effect), None);
                }
                Effect::Run => panic!("a read runs nothing"),
            }
        }
    }

    fn grow(&mut self) {
        self.revision.0 += 1;
        self.copies.clear();
    }

    fn add_once(list: &mut Vec<NodeId>, node: NodeId) {
        if !list.contains(&node) {
            list.push(node);
        }
    }
}

/// Lets `node` respond with `action` to a check that carried revision `checked_at`.
fn answer_check(
    read: &mut QuorumRead,
    model: &mut Model,
    node: NodeId,
    (checked_at, action): (Revision, PeerAction),
) -> RoundEffects {
    let mut out = RoundEffects::new();
    match action {
        PeerAction::Same => {
            Model::add_once(&mut model.answered, node);
            if checked_at == model.revision {
                Model::add_once(&mut model.copies, node);
            }
            read.on_same(node, &mut out);
        }
        PeerAction::Entry { grew, behind } => {
            Model::add_once(&mut model.answered, node);
            if grew {
                model.grow();
                read.on_grown();
            }
            if !behind {
                Model::add_once(&mut model.copies, node);
            }
            read.on_entry(node, behind, &mut out);
        }
        PeerAction::Lost => read.on_disconnected(node, &mut out),
        PeerAction::Rejected => read.on_rejected(node, &mut out),
    }
    out
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(2_000))]

    /// Whatever the peers do, the read finishes exactly once, correctly, and never stalls: until it
    /// is done, one of its requests is still in flight.
    #[test]
    fn read_finishes_once_and_correctly_under_any_schedule(ask in quorums(), moves in peer_actions()) {
        let others: Vec<NodeId> = (1..u16::from(ask.n)).map(NodeId).collect();
        let (mut model, mut out) = (Model::default(), RoundEffects::new());
        let mut read = QuorumRead::start(&others, ask, &JointQuorum::default(), &mut out);
        let mut checked_at = [FIRST; 8];
        for (which, action, again) in moves {
            model.verify(std::mem::take(&mut out), ask);
            prop_assert_eq!(read.is_done(), model.ended.is_some());
            if read.is_done() {
                break;
            }
            prop_assert!(!model.in_flight.is_empty(), "the read is stalled with nothing in flight");
            let at = which % model.in_flight.len();
            let frame = model.in_flight[at];
            match frame {
                Effect::Check { to } => {
                    let revision = checked_at[usize::from(to.0)];
                    out = answer_check(&mut read, &mut model, to, (revision, action));
                }
                Effect::WriteBack { to, revision } => match action {
                    PeerAction::Lost | PeerAction::Rejected => read.on_disconnected(to, &mut out),
                    PeerAction::Same | PeerAction::Entry { .. } => {
                        if revision == model.revision {
                            Model::add_once(&mut model.copies, to);
                        }
                        read.on_stored(to, revision, &mut out);
                    }
                },
                _ => unreachable!("only frames are in flight"),
            }
            // A duplicate or late copy may follow, unless its content could differ by then.
            let copies = matches!(frame, Effect::WriteBack { .. }) || matches!(action, PeerAction::Lost);
            if !(again && copies) {
                model.in_flight.swap_remove(at);
            }
            for effect in &out {
                if let Effect::Check { to } = effect {
                    checked_at[usize::from(to.0)] = model.revision;
                }
            }
        }
        // A finished read ignores all events.
        if read.is_done() {
            out.clear();
            for node in others {
                read.on_same(node, &mut out);
                read.on_entry(node, true, &mut out);
                read.on_stored(node, model.revision, &mut out);
                read.on_disconnected(node, &mut out);
            }
            read.on_slow(&mut out);
            read.on_deadline(&mut out);
            prop_assert!(out.is_empty());
        }
    }
}

#[test]
fn queued_read_replies_in_order_and_monotonically() {
    let (mut read, _) = read(quorum(3, 2, 2));
    read.wait_for_predecessor();
    assert_eq!(effects(|out| read.on_same(A, out)), []);
    let mut same = read.clone();
    assert_eq!(effects(|out| same.on_unblocked(out)), [Effect::Reply]);
    let again = Effect::WriteBack { to: A, revision: SECOND };
    read.on_grown();
    assert_eq!(effects(|out| read.on_unblocked(out)), [again]);
    assert_eq!(effects(|out| read.on_stored(A, SECOND, out)), [Effect::Reply]);
}

#[test]
fn queued_write_runs_in_order_or_not_at_all() {
    let (mut write, _) = write(quorum(3, 2, 2));
    write.wait_for_predecessor();
    assert_eq!(effects(|out| write.on_same(A, out)), []);
    let mut late = write.clone();
    assert_eq!(effects(|out| late.on_deadline(out)), [Effect::Fail(QuorumFailure::NoQuorum)]);
    assert_eq!(effects(|out| late.on_unblocked(out)), []);
    assert_eq!(effects(|out| write.on_unblocked(out)), [Effect::Run]);
}
