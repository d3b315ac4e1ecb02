//! Folds of the increments of retired actors.

use kvorum_base::id::{Actor, NodeId};
use kvorum_base::time::{Dot, Hlc};
use kvorum_causality::retirement::RetiredActors;
use kvorum_causality::tests::laws::violated_law;
use kvorum_causality::watermark::Watermark;

use super::entry::{NOW, apply, entry, merged, set};
use super::siblings::context_write;
use crate::entry::Entry;
use crate::mutation::{Amount, Mutation};
use crate::outdated_increments::correct;
use crate::record::{decode, encode_full_state};

fn actor(node: u16, start: u32) -> Actor {
    Actor::drawn(NodeId(node), start.wrapping_mul(0x9E37_79B9))
}

fn at(hlc: u64, node: u16, start: u32) -> Dot {
    Dot::new(Hlc(hlc), actor(node, start))
}

fn add(counter: &mut Entry, amount: i128, dot: Dot) {
    apply(counter, &Mutation::Increment(Amount::Int(amount)), dot);
}

fn retired(up_to: u64, live: &[Actor]) -> RetiredActors {
    let mut live = live.to_vec();
    live.sort();
    RetiredActors { live: live.into(), up_to: Hlc(up_to) }
}

fn value(counter: &Entry) -> i128 {
    str::from_utf8(&counter.view(NOW).unwrap().value.string()).unwrap().parse().unwrap()
}

fn actors(counter: &Entry) -> usize {
    counter.context().vector().len()
}

/// The starts 1 to `starts` of n1 have each added 1, at ten times their number.
fn after_crashes(starts: u32) -> Entry {
    let mut counter = Entry::new();
    (1..=starts).for_each(|start| add(&mut counter, 1, at(u64::from(start) * 10, 1, start)));
    counter
}

/// Adds 1 as the write `dot` if a fold is due with it.
fn fold(counter: &mut Entry, retired: &RetiredActors, dot: Dot) -> bool {
    counter.increment_and_fold((Amount::Int(1), dot), retired, NOW)
}

/// `counter` after n2 has folded it with an increment at `hlc`.
fn folded(counter: &Entry, hlc: u64) -> Entry {
    let mut counter = counter.clone();
    assert!(fold(&mut counter, &retired(hlc - 1, &[actor(2, 1)]), at(hlc, 2, 1)));
    counter
}

#[test]
fn folded_counter_that_never_rests_loses_its_history_once_all_know_the_fold() {
    let mut counter = folded(&after_crashes(100), 2_000);
    add(&mut counter, 1, at(2_005, 2, 1));
    assert!(!counter.collect_below(&Hlc(1_999).into(), Hlc::ZERO));
    assert!(counter.collect_below(&Hlc(2_000).into(), Hlc::ZERO));
    assert_eq!((value(&counter), actors(&counter)), (102, 4));
    let mut bytes = Vec::new();
    encode_full_state(&mut bytes, b"k", &counter);
    assert!(bytes.len() < 160 && decode(&bytes).unwrap().1.verify(), "{}", bytes.len());
}

#[test]
fn fold_stops_before_a_live_actor_and_before_the_last_old_one() {
    let (mut counter, next) = (after_crashes(6), at(200, 2, 1));
    assert!(!fold(&mut counter, &retired(100, &[actor(1, 3)]), next));
    assert!(!fold(&mut counter, &retired(39, &[]), next));
    let mut other = counter.clone();
    assert!(fold(&mut counter, &retired(100, &[actor(1, 4)]), next));
    assert!(!fold(&mut counter, &retired(100, &[actor(1, 4)]), at(201, 2, 1)));
    add(&mut other, 1, at(101, 1, 4));
    assert_eq!(value(&merged(&counter, &other)), 8);
}

#[test]
fn increment_by_a_clock_that_is_behind_outlasts_a_concurrent_fold() {
    let mut cut_off = after_crashes(5);
    let counter = folded(&cut_off, 1_000);
    add(&mut cut_off, 100, at(51, 1, 6));
    assert_eq!(value(&merged(&counter, &cut_off)), 106);
}

#[test]
fn token_removes_what_it_has_seen_before_or_after_a_fold() {
    let mut lagging = after_crashes(5);
    let mut counter = folded(&lagging, 100);
    counter.collect_below(&Hlc(99).into(), Hlc::ZERO);
    apply(&mut lagging, &context_write(counter.context(), None), at(200, 3, 1));
    assert!(lagging.is_tombstone());

    let older = after_crashes(5);
    let mut both = merged(&older, &entry(&[(set("7"), at(60, 2, 1))]));
    assert!(!fold(&mut both, &retired(99, &[]), at(100, 2, 1)));
    apply(&mut both, &context_write(older.context(), None), at(200, 3, 1));
    assert_eq!(value(&both), 7);
}

#[test]
fn removal_of_another_sibling_delays_the_collection() {
    let other = entry(&[(set("5"), at(15, 1, 99))]);
    let mut counter = folded(&after_crashes(5), 100);
    counter.merge(&other);
    apply(&mut counter, &context_write(other.context(), None), at(200, 2, 1));
    assert_eq!(value(&counter), 6);
    counter.collect_below(&Hlc(199).into(), Hlc::ZERO);
    assert_eq!(merged(&other, &counter).values(NOW).len(), 1);
    assert_eq!(value(&merged(&other, &counter)), 6);
}

#[test]
fn increment_that_returns_after_its_fold_is_reported_and_not_counted_twice() {
    let mut returning = after_crashes(3);
    let mut known = returning.clone();
    add(&mut returning, 1_000, at(31, 1, 3));
    add(&mut known, 1, at(40, 1, 4));
    let counter = folded(&known, 100);
    assert_eq!(value(&merged(&counter, &returning)), 5);
    assert!(correct(&returning, &counter, Hlc(200)).is_some_and(|it| it.removes_local));
    assert!(correct(&counter, &returning, Hlc(200)).is_none());
}

/// Three replicas write apart, crash, fold by what they learned at any earlier round, and merge at
/// random. A round makes all writes known.
#[test]
fn concurrent_folds_keep_the_sum_and_the_laws_of_the_merge() {
    let mut folds = 0;
    for seed in 0..300 {
        let mut rng = fastrand::Rng::with_seed(seed);
        let first = entry(&[(set("0"), at(1, 1, 0))]);
        let (mut replicas, mut starts) = ([0; 3].map(|_| first.clone()), [0; 3]);
        let (mut rounds, mut sum, mut history) = (vec![retired(0, &[])], 0, Vec::new());
        let all = |replicas: &[Entry; 3]| merged(&merged(&replicas[0], &replicas[1]), &replicas[2]);
        for hlc in 2..150 {
            let (one, other) = (rng.usize(..3), rng.usize(..3));
            let actor_of = |index: usize| actor(index as u16 + 1, starts[index]);
            match rng.u8(..10) {
                0 => {
                    replicas = [0; 3].map(|_| all(&replicas));
                    rounds.push(retired(hlc, &[0, 1, 2].map(actor_of)));
                }
                1 | 2 => starts[one] += 1,
                3 => replicas[one] = merged(&replicas[one], &replicas[other]),
                4 => {
                    let watermark = Watermark::from(rounds[rng.usize(..rounds.len())].up_to);
                    replicas[one].collect_below(&watermark, Hlc::ZERO);
                }
                _ => {
                    let (round, amount) = (&rounds[rng.usize(..rounds.len())], rng.i128(-99..99));
                    let (counter, dot) = (&mut replicas[one], Dot::new(Hlc(hlc), actor_of(one)));
                    match counter.increment_and_fold((Amount::Int(amount), dot), round, NOW) {
                        true => folds += 1,
                        false => add(counter, amount, dot),
                    }
                    history.push(replicas[one].clone());
                    sum += amount;
                }
            }
            assert_eq!(value(&all(&replicas)), sum, "seed {seed}, at {hlc}");
        }
        let [a, b, c] = [0; 3].map(|_| &history[rng.usize(..history.len())]);
        assert_eq!(violated_law((a, b, c), Entry::merge), None, "seed {seed}");
        assert_eq!(value(&merged(a, &all(&replicas))), sum, "seed {seed}");
    }
    assert!(folds > 1_000, "{folds}");
}
