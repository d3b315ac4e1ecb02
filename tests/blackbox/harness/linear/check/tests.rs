//! The checker on written-out histories, and against a search through all orders.

use std::time::Duration;

use fastrand::Rng;

use crate::harness::ledger::Outcome::{self, *};
use crate::harness::linear::history::Step::{self, *};
use crate::harness::linear::history::Workload::{self, *};
use crate::harness::linear::history::{ABSENT, MOVED, Op, QUEUE, Version};

use super::check;

fn op(outcome: Outcome, sent: u64, answered: u64, steps: &[Step]) -> Op {
    let [sent, answered] = [sent, answered].map(Duration::from_millis);
    let (steps, text) = (steps.to_vec(), format!("{steps:?}"));
    Op { node: 1, connection: fastrand::u64(..), sent, answered, outcome, steps, text }
}

fn ok(sent: u64, answered: u64, steps: &[Step]) -> Op {
    op(Acknowledged, sent, answered, steps)
}

/// Acknowledged requests, ten milliseconds apart.
fn serial(requests: &[&[Step]]) -> Vec<Op> {
    (1..).zip(requests).map(|(nth, steps)| ok(10 * nth, 10 * nth + 1, steps)).collect()
}

/// Acknowledged requests that all overlap.
fn concurrent(requests: &[&[Step]]) -> Vec<Op> {
    requests.iter().map(|steps| ok(0, 1, steps)).collect()
}

/// The same history with another outcome of its first request.
fn first_is(outcome: Outcome, mut ops: Vec<Op>) -> Vec<Op> {
    ops[0].outcome = outcome;
    ops
}

#[track_caller]
fn accepts(workload: Workload, ops: &[Op]) {
    check(workload, ops).unwrap_or_else(|anomaly| panic!("{anomaly}"));
}

#[track_caller]
fn rejects(workload: Workload, ops: &[Op], summary: &str) {
    let anomaly = check(workload, ops).expect_err("an anomaly");
    assert!(anomaly.summary.contains(summary), "{anomaly}");
}

#[test]
fn stale_read_is_rejected_only_after_the_write_was_answered() {
    for old in [ABSENT, 1] {
        let requests: [&[Step]; 3] = [&[Write(0, 1)], &[Write(0, 2)], &[Read(0, old)]];
        rejects(Registers, &serial(&requests), "cycle");
        accepts(Registers, &concurrent(&requests));
    }
}

#[test]
fn uncertain_write_applies_late_or_never_but_only_once() {
    let history = |reads: [Version; 2]| {
        let [a, b] = reads.map(|version| [Read(0, version)]);
        first_is(Uncertain, serial(&[&[Write(0, 1)], &[Write(0, 2)], &a, &b]))
    };
    accepts(Registers, &history([2, 2]));
    accepts(Registers, &history([2, 1]));
    rejects(Registers, &history([1, 2]), "cycle");
}

#[test]
fn value_that_was_never_committed_is_rejected() {
    rejects(Registers, &first_is(Rejected, serial(&[&[Write(0, 1)], &[Read(0, 1)]])), "rejected");
    rejects(Registers, &serial(&[&[Read(0, 1)]]), "no successful request");
    rejects(Registers, &serial(&[&[Read(0, 1)], &[Write(0, 1)]]), "cycle");
    rejects(Registers, &serial(&[&[Write(0, 1), Write(0, 2)], &[Read(0, 1)]]), "middle");
    rejects(Registers, &serial(&[&[Write(0, 1), Read(0, ABSENT)]]), "inside");
}

#[test]
fn anomalies_across_keys_are_rejected_without_real_time() {
    let [a, b]: [&[Step]; 2] = [&[Write(0, 1), Write(1, 1)], &[Write(0, 2), Write(1, 2)]];
    rejects(Registers, &concurrent(&[a, b, &[Read(0, 1), Read(1, 2)]]), "cycle");
    rejects(Registers, &first_is(Uncertain, concurrent(&[a, &[Read(0, 1), Read(1, 0)]])), "cycle");
    let write_skew = concurrent(&[&[Read(0, 0), Write(1, 1)], &[Read(1, 0), Write(0, 2)]]);
    rejects(Registers, &write_skew, "cycle");
    let forks: [&[Step]; 2] = [&[Read(0, 1), Read(1, 0)], &[Read(0, 0), Read(1, 2)]];
    rejects(Registers, &concurrent(&[&[Write(0, 1)], &[Write(1, 2)], forks[0], forks[1]]), "cycle");
    let swaps = concurrent(&[&[Read(0, 0), Write(0, 1)], &[Read(0, 0), Write(0, 2)]]);
    rejects(Registers, &swaps, "lost update");
}

#[test]
fn pipeline_keeps_its_order_on_one_key() {
    let mut ops = concurrent(&[&[Write(0, 1)], &[Read(0, ABSENT)]]);
    accepts(Registers, &ops);
    ops[1].connection = ops[0].connection;
    rejects(Registers, &ops, "cycle");
}

#[test]
fn bank_keeps_its_total() {
    let audit = |first| [Read(0, first), Read(1, 1_110), Read(2, ABSENT), Read(3, ABSENT)];
    let transfer = [Read(0, ABSENT), Read(1, ABSENT), Write(0, 1_090), Write(1, 1_110)];
    accepts(Bank, &serial(&[&transfer, &audit(1_090)]));
    rejects(Bank, &serial(&[&transfer, &audit(ABSENT)]), "holds 410");
}

#[test]
fn counter_skips_a_number_only_for_an_uncertain_increment() {
    let [one, two, three] = [1, 2, 3].map(|sum| [Increment(Some(sum))]);
    accepts(Counter, &serial(&[&one, &two, &[Read(0, 2)]]));
    rejects(Counter, &concurrent(&[&one, &one]), "both took key 0 to 1");
    rejects(Counter, &serial(&[&two, &one]), "cycle");
    rejects(Counter, &serial(&[&one, &two, &[Read(0, 1)]]), "cycle");
    let gap = || serial(&[&[Increment(None)], &one, &three]);
    accepts(Counter, &first_is(Uncertain, gap()));
    rejects(Counter, &first_is(Rejected, gap()), "no successful request");
    rejects(Counter, &[ok(0, 1, &two), op(Uncertain, 2, 3, &[Increment(None)])], "cycle");
}

#[test]
fn list_has_each_append_once_and_in_order() {
    let [a, b] = [1, 2].map(|element| [Append(0, element, None)]);
    let read = |list: &[Version]| [ReadList(0, list.to_vec())];
    accepts(Lists, &serial(&[&a, &read(&[1]), &b, &read(&[1, 2])]));
    accepts(Lists, &first_is(Uncertain, serial(&[&a, &b, &read(&[2, 1])])));
    rejects(Lists, &serial(&[&a, &b, &read(&[2, 1])]), "cycle");
    rejects(Lists, &serial(&[&a, &b, &read(&[2])]), "cycle");
    rejects(Lists, &serial(&[&a, &read(&[1, 1])]), "twice");
    rejects(Lists, &concurrent(&[&a, &b, &read(&[1]), &read(&[2])]), "prefix");
    rejects(Lists, &first_is(Rejected, serial(&[&a, &b, &read(&[1, 2])])), "rejected");
    rejects(Lists, &serial(&[&[Append(0, 1, Some(2))], &read(&[1])]), "not where");
    let both = [Append(0, 1, None), Append(1, 2, None)];
    let half = [ReadList(0, vec![1]), ReadList(1, vec![])];
    rejects(Lists, &first_is(Uncertain, serial(&[&both, &half])), "cycle");
}

#[test]
fn lock_is_exclusive_until_released_or_expired_and_never_returns() {
    let acquire = |token, ttl_ms| [Acquire(token, Duration::from_millis(ttl_ms))];
    let (long, short, next) = (acquire(1, 99), acquire(1, 5), acquire(2, 99));
    let [held, free] = [1, ABSENT].map(|token| [Read(0, token)]);
    accepts(Lock, &serial(&[&short, &held, &free, &next]));
    accepts(Lock, &serial(&[&long, &[Release(1, Some(true))], &next]));
    accepts(Lock, &first_is(Uncertain, serial(&[&long, &free, &held])));
    accepts(Lock, &[ok(0, 1, &long), op(Uncertain, 2, 3, &[Release(1, None)]), ok(4, 5, &next)]);
    let release_rejected = op(Rejected, 2, 3, &[Release(1, None)]);
    rejects(Lock, &[ok(0, 1, &long), release_rejected, ok(4, 5, &next)], "held twice");
    rejects(Lock, &concurrent(&[&long, &next]), "held twice");
    rejects(Lock, &serial(&[&long, &free]), "before its time");
    rejects(Lock, &serial(&[&long, &[Release(1, Some(false))]]), "before its time");
    rejects(Lock, &serial(&[&short, &free, &held]), "came back");
    rejects(Lock, &serial(&[&long, &[Release(1, Some(true))], &held]), "after its release");
    rejects(Lock, &first_is(Rejected, serial(&[&long, &held])), "no successful request");
}

#[test]
fn queue_delivers_each_item_once_and_in_order() {
    let end = |left: &[Version], moved: &[Version]| {
        [ReadList(QUEUE, left.to_vec()), ReadList(MOVED, moved.to_vec())]
    };
    let ([a, b], empty) = ([[Push(1)], [Push(2)]], end(&[], &[]));
    let [pop_nil, pop_a, pop_b] = [ABSENT, 1, 2].map(|item| [Pop(Some(item))]);
    accepts(Queue, &serial(&[&a, &b, &pop_a, &[Move(Some(2))], &pop_nil, &end(&[], &[2])]));
    accepts(Queue, &serial(&[&a, &b, &end(&[2, 1], &[])]));
    rejects(Queue, &serial(&[&a, &b, &end(&[1, 2], &[])]), "passed over");
    rejects(Queue, &serial(&[&a, &b, &pop_b, &pop_a, &empty]), "passed over");
    rejects(Queue, &serial(&[&a, &pop_nil, &pop_a, &empty]), "passed over");
    rejects(Queue, &serial(&[&a, &pop_a, &pop_a, &empty]), "twice");
    rejects(Queue, &serial(&[&a, &pop_a, &end(&[1], &[])]), "twice");
    rejects(Queue, &serial(&[&a, &[Move(Some(1))], &end(&[], &[1, 1])]), "twice");
    rejects(Queue, &serial(&[&a, &[Move(Some(1))], &empty]), "was lost");
    rejects(Queue, &first_is(Rejected, serial(&[&a, &pop_a, &empty])), "no successful request");
    let (popped, moved) = (serial(&[&[Pop(None)], &a, &empty]), end(&[], &[1]));
    accepts(Queue, &first_is(Uncertain, popped.clone()));
    rejects(Queue, &first_is(Rejected, popped), "were lost");
    accepts(Queue, &first_is(Uncertain, serial(&[&[Move(None)], &a, &pop_nil, &moved])));
    rejects(Queue, &first_is(Rejected, serial(&[&[Move(None)], &a, &moved])), "cannot have moved");
    rejects(Queue, &first_is(Uncertain, serial(&[&[Move(None)], &a, &empty])), "were lost");
}

/// Transactions that ran one after another, each with a random interval around that point.
fn legal_history(len: u64, rng: &mut Rng) -> Vec<Op> {
    let (mut state, mut last) = ([ABSENT; 3], 0);
    let transaction = |nth: u64| {
        let (before, mut steps) = (state, Vec::new());
        for _ in 0..rng.usize(1..4) {
            let key = rng.usize(..state.len());
            if rng.bool() {
                steps.push(Read(key, state[key]));
            } else {
                last += 1;
                state[key] = last;
                steps.push(Write(key, last));
            }
        }
        let outcome = [Rejected, Uncertain].get(rng.usize(..10)).copied().unwrap_or(Acknowledged);
        if outcome == Rejected || outcome == Uncertain && rng.bool() {
            state = before;
        }
        op(outcome, 10 * nth - rng.u64(..40), 10 * nth + rng.u64(..40), &steps)
    };
    (4..len + 4).map(transaction).collect()
}

/// Whether any order of `ops` is legal from `state` on.
fn has_legal_order(ops: &[&Op], state: [Version; 3]) -> bool {
    let can_be_next = |nth: usize| {
        let (op, mut state) = (ops[nth], state);
        let is_possible = op.outcome != Rejected
            && !ops.iter().any(|other| other.is_acknowledged() && other.answered < op.sent);
        let mut apply = |step: &Step| match *step {
            Read(key, version) => state[key] == version,
            Write(key, version) => std::mem::replace(&mut state[key], version) != version,
            _ => unreachable!("only registers"),
        };
        is_possible
            && op.steps.iter().all(&mut apply)
            && has_legal_order(&[&ops[..nth], &ops[nth + 1..]].concat(), state)
    };
    !ops.iter().any(|op| op.is_acknowledged()) || (0..ops.len()).any(can_be_next)
}

#[test]
fn verdict_equals_exhaustive_search_on_small_histories() {
    let mut illegal = 0;
    for seed in 0..3_000 {
        let mut rng = Rng::with_seed(seed);
        let mut ops = legal_history(8, &mut rng);
        let steps: Vec<Step> = ops.iter().flat_map(|op| op.steps.clone()).collect();
        // One read returns another version of its key.
        let reads = ops.iter_mut().flat_map(|op| &mut op.steps).filter(|step| !step.is_write());
        if let Some(Read(key, version)) = rng.choice(reads.collect::<Vec<_>>()) {
            let others = steps.iter().filter_map(|step| match *step {
                Read(of, other) | Write(of, other) => (of == *key).then_some(other),
                _ => None,
            });
            *version = rng.choice(others.collect::<Vec<_>>()).expect("its own version");
        }
        let is_legal = has_legal_order(&ops.iter().collect::<Vec<_>>(), [ABSENT; 3]);
        assert_eq!(check(Registers, &ops).is_ok(), is_legal, "seed {seed}: {ops:#?}");
        illegal += usize::from(!is_legal);
    }
    assert!((500..2_500).contains(&illegal), "{illegal} histories are illegal");
}

#[test]
fn long_legal_history_is_accepted_until_a_stale_read_follows() {
    let mut ops = legal_history(1_000, &mut Rng::with_seed(1));
    accepts(Registers, &ops);
    ops.push(ok(20_000, 20_001, &[Read(0, ABSENT)]));
    rejects(Registers, &ops, "cycle");
}
