//! The runs: seeds that must be clean, mutants that must be found, and one seed replayed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::base::seed_tests::{is_replay, number, run_seeds};

use super::ledger::Happened;
use super::mutants::Mutant;
use super::plan::Focus;
use super::world::{Report, World};

/// Seeds of the ordinary run.
const SEEDS: u64 = 400;

/// A run; a machine's own assertion is a breach as well.
fn run(seed: u64, mutant: Mutant, focus: Option<Focus>, tracing: bool) -> Report {
    let world = World::new(seed, mutant, focus, tracing);
    catch_unwind(AssertUnwindSafe(|| world.run())).unwrap_or_else(|_| Report {
        breach: Some("a machine's assertion failed".to_owned()),
        ..Report::default()
    })
}

/// The kind of world that `SIM_FOCUS` names, if it names one; else the seed draws it.
fn focus() -> Option<Focus> {
    let all = [
        Focus::Usual,
        Focus::Strict,
        Focus::Losses,
        Focus::StandIns,
        Focus::Removals,
        Focus::Absence,
        Focus::Refusals,
        Focus::Floors,
        Focus::Disks,
    ];
    let named = std::env::var("SIM_FOCUS").ok()?;
    all.into_iter().find(|focus| format!("{focus:?}") == named)
}

/// What happened in all worlds. It is told at the end, also where one was wrong.
#[derive(Default)]
struct Sums {
    seeds: u64,
    events: u64,
    requests: u64,
    happened: Happened,
}

impl Drop for Sums {
    fn drop(&mut self) {
        let Sums { seeds, events, requests, happened } = self;
        println!("sim: {events} events and {requests} requests in {seeds} worlds; {happened:?}");
    }
}

#[test]
fn seeds() {
    let mut sums = Sums::default();
    run_seeds("simulation::tests::seeds", SEEDS, |seed| {
        let report = run(seed, Mutant::None, focus(), is_replay());
        report.trace.iter().for_each(|line| println!("{line}"));
        sums.seeds += 1;
        sums.events += report.events;
        sums.requests += report.requests;
        sums.happened.add(&report.happened);
        report.breach.map_or(Ok(()), Err)
    });
}

/// What a node is told when it is restored, it tells the next one.
#[test]
fn all_disks_are_lost_one_after_the_other() {
    let wrong = first_breach(Mutant::None, Focus::Disks, 0..200);
    assert_eq!(wrong, None);
}

/// The first of `seeds` at which a missing rule shows, and how.
fn first_breach(mutant: Mutant, focus: Focus, mut seeds: Range<u64>) -> Option<(u64, String)> {
    seeds.find_map(|seed| Some((seed, run(seed, mutant, Some(focus), false).breach?)))
}

/// One test for each mutant, so that they run in parallel, and the list of all that have one.
macro_rules! mutant_tests {
    ($($test:ident: $mutant:ident, $focus:ident, $seeds:expr;)*) => {
        const TESTED_MUTANTS: &[Mutant] = &[$(Mutant::$mutant),*];

        mod mutant_is_detected {
            use super::{Focus, Mutant, assert_detected};

            $(#[test]
            fn $test() {
                assert_detected(Mutant::$mutant, Focus::$focus, $seeds);
            })*
        }
    };
}

// Every rule is needed: without it something goes wrong with one of these seeds in such worlds.
// Where that is rare, they begin near the first that `SIM_MUTANT_SEEDS=100000` has found.
mutant_tests! {
    same_actor: SameActor, Losses, 5_800..6_000;
    no_prev: NoPrev, Losses, 0..400;
    counts_twice: CountsTwice, Usual, 0..20;
    no_precheck: NoPrecheck, Strict, 0..4_000;
    no_write_back: NoWriteBack, Strict, 0..400;
    live_only: LiveOnly, Removals, 0..1_000;
    recovering_counts: RecoveringCounts, Losses, 0..20;
    no_whole_exchange: NoWholeExchange, Losses, 0..50;
    no_tombstones: NoTombstones, Losses, 0..400;
    no_new_boot: NoNewBoot, Losses, 0..400;
    met_in_memory: MetInMemory, Losses, 600..700;
    numbers_for_marks: NumbersForMarks, Losses, 0..20;
    unmet_counts: UnmetCounts, Losses, 0..20;
    mending_forgotten: MendingForgotten, Losses, 0..50;
    recovery_goes_on: RecoveryGoesOn, Refusals, 0..1_000;
    answer_restores: AnswerRestores, Losses, 1_000..1_100;
    lossy_counts: LossyCounts, Refusals, 0..400;
    absent_awaited: AbsentAwaited, Absence, 0..50;
    apart_unsynced: ApartUnsynced, Absence, 14_500..14_600;
    apart_for_good: ApartForGood, Absence, 0..4_000;
    not_unsettled: NotUnsettled, Losses, 0..1_000;
    ack_before_log: AckBeforeLog, Usual, 0..20;
    forward_retried: ForwardRetried, Usual, 0..100;
    no_exchange: NoExchange, Losses, 0..1_000;
    stream_skips: StreamSkips, Usual, 0..20;
    hint_one_ack: HintOneAck, StandIns, 0..100;
    hint_vector: HintVector, StandIns, 0..4_000;
    timed_collection: TimedCollection, Usual, 0..50;
    uncertain_denied: UncertainDenied, Usual, 0..20;
    behind_holds: BehindHolds, Removals, 0..1_000;
    no_promise: NoPromise, Floors, 18_500..18_600;
    vouch_owing: VouchOwing, StandIns, 0..400;
    vouch_unheard: VouchUnheard, Absence, 1_300..1_400;
    vouch_hasty: VouchHasty, Floors, 0..400;
    nothing_dead: NothingDead, Losses, 0..2_000;
    nothing_regained: NothingRegained, Disks, 0..4_000;
    own_floor: OwnFloor, Usual, 0..50;
    no_handover: NoHandover, Usual, 0..400;
    followers_ignored: FollowersIgnored, Usual, 0..4_000;
    nothing_learnt: NothingLearnt, Usual, 11_200..11_400;
    quick_restart: QuickRestart, Usual, 300..500;
}

/// Prints what the rule's absence did, and at which seed it was noticed.
fn assert_detected(mutant: Mutant, focus: Focus, seeds: Range<u64>) {
    let seeds = number("SIM_MUTANT_SEEDS").map_or(seeds, |most| 0..most);
    let Some((seed, how)) = first_breach(mutant, focus, seeds.clone()) else {
        panic!("{mutant:?} was not detected by seeds {seeds:?} of {focus:?}");
    };
    println!("{mutant:?} was detected by seed {seed} of {seeds:?} of {focus:?}: {how:.90}");
}

#[test]
fn every_mutant_has_a_test() {
    let rules: BTreeSet<usize> = TESTED_MUTANTS.iter().map(|mutant| *mutant as usize).collect();
    assert_eq!(rules, (1..=Mutant::LAST as usize).collect(), "each rule has its line");
}

/// Nothing but the seed decides: not the order of a table, not the machine.
#[test]
fn a_world_is_its_seed() {
    for seed in 0..10 {
        let (once, again) =
            (run(seed, Mutant::None, None, true), run(seed, Mutant::None, None, true));
        assert_eq!(once.trace, again.trace, "seed {seed}");
    }
}
