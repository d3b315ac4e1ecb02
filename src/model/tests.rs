//! The simulation tests: seeds that must pass, mutants that must be detected, and the replay of one
//! seed.

use std::collections::BTreeSet;
use std::ops::Range;
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::base::tests::seeds::{env_number, is_replay, run_seeds};

use super::history::EventCounts;
use super::mutants::Mutant;
use super::plan::Focus;
use super::run::{RunReport, Simulation};

/// The number of seeds in an ordinary test run.
const SEEDS: u64 = 400;

/// Runs one seed. A failed assertion in a state machine is a violation too.
fn run(seed: u64, mutant: Mutant, focus: Option<Focus>, tracing: bool) -> RunReport {
    let sim = Simulation::new(seed, mutant, focus, tracing);
    catch_unwind(AssertUnwindSafe(|| sim.run())).unwrap_or_else(|_| RunReport {
        violation: Some("an assertion in a state machine failed".to_owned()),
        ..RunReport::default()
    })
}

/// The focus that `SIM_FOCUS` names, if any. Otherwise the seed picks it.
fn focus() -> Option<Focus> {
    let all = [
        Focus::Usual,
        Focus::Strict,
        Focus::Losses,
        Focus::Fallbacks,
        Focus::Removals,
        Focus::Absence,
        Focus::WalFailures,
        Focus::Watermarks,
        Focus::Disks,
    ];
    let named = std::env::var("SIM_FOCUS").ok()?;
    all.into_iter().find(|focus| format!("{focus:?}") == named)
}

/// Totals over all runs, printed at the end even if one failed.
#[derive(Default)]
struct Totals {
    seeds: u64,
    events: u64,
    requests: u64,
    counts: EventCounts,
}

impl Drop for Totals {
    fn drop(&mut self) {
        let Totals { seeds, events, requests, counts } = self;
        println!("sim: {events} events and {requests} requests in {seeds} runs; {counts:?}");
    }
}

#[test]
fn seeds() {
    let mut sums = Totals::default();
    run_seeds("model::tests::seeds", SEEDS, |seed| {
        let report = run(seed, Mutant::None, focus(), is_replay());
        report.trace.iter().for_each(|line| println!("{line}"));
        sums.seeds += 1;
        sums.events += report.events;
        sums.requests += report.requests;
        sums.counts.add(&report.counts);
        report.violation.map_or(Ok(()), Err)
    });
}

/// A restored node passes on what it learned to the next one that is restored.
#[test]
fn data_survives_losing_all_disks_one_by_one() {
    let violation = first_violation(Mutant::None, Focus::Disks, 0..200);
    assert_eq!(violation, None);
}

/// The first of `seeds` with a violation, and its description.
fn first_violation(mutant: Mutant, focus: Focus, mut seeds: Range<u64>) -> Option<(u64, String)> {
    seeds.find_map(|seed| Some((seed, run(seed, mutant, Some(focus), false).violation?)))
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

// Every rule is needed: without it, one of these seeds fails with this focus. Where failures are
// rare, the range starts near the first seed that `SIM_MUTANT_SEEDS=100000` found.
mutant_tests! {
    same_actor: SameActor, Losses, 5_800..6_000;
    no_prev: NoPrev, Losses, 0..400;
    counts_twice: CountsTwice, Usual, 0..20;
    no_precheck: NoPrecheck, Strict, 0..4_000;
    no_write_back: NoWriteBack, Strict, 0..400;
    live_only: LiveOnly, Removals, 0..1_000;
    eligible_while_recovering: EligibleWhileRecovering, Losses, 0..20;
    no_full_exchange: NoFullExchange, Losses, 0..50;
    no_tombstones: NoTombstones, Losses, 0..400;
    no_new_boot: NoNewBoot, Losses, 0..400;
    incarnations_in_memory: IncarnationsInMemory, Losses, 600..700;
    no_start_nonce: NoStartNonce, Losses, 0..20;
    eligible_before_meeting: EligibleBeforeMeeting, Losses, 0..20;
    recovery_not_persisted: RecoveryNotPersisted, Losses, 0..50;
    recovery_not_restarted: RecoveryNotRestarted, WalFailures, 0..1_000;
    responder_restores: ResponderRestores, Disks, 900..1_000;
    lossy_peer_eligible: LossyPeerEligible, WalFailures, 0..400;
    absent_awaited: AbsentAwaited, Absence, 0..50;
    absent_before_sync: AbsentBeforeSync, Absence, 14_500..14_600;
    absent_forever: AbsentForever, Absence, 0..4_000;
    not_unsettled: NotUnsettled, Losses, 0..1_000;
    ack_before_log: AckBeforeLog, Usual, 0..20;
    forward_retried: ForwardRetried, Usual, 0..100;
    no_exchange: NoExchange, Losses, 0..1_000;
    stream_skips: StreamSkips, Usual, 0..20;
    hint_one_ack: HintOneAck, Fallbacks, 0..100;
    hint_vector: HintVector, Fallbacks, 0..4_000;
    timed_collection: TimedCollection, Usual, 0..50;
    uncertain_denied: UncertainDenied, Usual, 0..20;
    behind_counts_as_copy: BehindCountsAsCopy, Removals, 0..1_000;
    no_promise: NoPromise, Watermarks, 18_500..18_600;
    confirm_while_pending: ConfirmWhilePending, Fallbacks, 0..400;
    confirm_with_missed_removals: ConfirmWithMissedRemovals, Absence, 1_300..1_400;
    confirm_before_merge: ConfirmBeforeMerge, Watermarks, 0..400;
    collected_not_reported: CollectedNotReported, Losses, 0..2_000;
    watermark_not_adopted: WatermarkNotAdopted, Disks, 0..4_000;
    local_watermark: LocalWatermark, Usual, 0..50;
    progress_despite_gap: ProgressDespiteGap, Removals, 0..400;
    check_without_watermark: CheckWithoutWatermark, Removals, 0..400;
    no_handover: NoHandover, Usual, 0..400;
    no_fencing: NoFencing, Usual, 0..4_000;
    no_catch_up: NoCatchUp, Usual, 11_200..11_400;
    quick_restart: QuickRestart, Usual, 300..500;
}

/// Asserts that a mutant is detected, and prints the seed and the violation.
fn assert_detected(mutant: Mutant, focus: Focus, seeds: Range<u64>) {
    let seeds = env_number("SIM_MUTANT_SEEDS").map_or(seeds, |most| 0..most);
    let Some((seed, how)) = first_violation(mutant, focus, seeds.clone()) else {
        panic!("{mutant:?} was not detected by seeds {seeds:?} of {focus:?}");
    };
    println!("{mutant:?} was detected by seed {seed} of {seeds:?} of {focus:?}: {how:.90}");
}

#[test]
fn every_mutant_has_a_test() {
    let rules: BTreeSet<usize> = TESTED_MUTANTS.iter().map(|mutant| *mutant as usize).collect();
    assert_eq!(rules, (1..=Mutant::LAST as usize).collect(), "every mutant needs a test");
}

/// A run depends only on its seed, not on hash table order or on the host.
#[test]
fn same_seed_gives_same_trace() {
    for seed in 0..10 {
        let (once, again) =
            (run(seed, Mutant::None, None, true), run(seed, Mutant::None, None, true));
        assert_eq!(once.trace, again.trace, "seed {seed}");
    }
}
