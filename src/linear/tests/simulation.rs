//! The simulation's tests: no seed fails, and every mutant does.

use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::held::Outcome;
use crate::rules::Rule;
use kvorum_base::tests::seeds::run_seeds;

use super::cluster::{Cluster, Counters};
use super::profile::Mutant;

/// `scripts/sim.sh --of linear` runs more seeds.
#[test]
fn group_is_strictly_serializable_whatever_fails() {
    let mut all = Counters::new();
    let test = "linear::tests::simulation::group_is_strictly_serializable_whatever_fails";
    let has_statistics = run_seeds(test, 2_000, |seed| {
        let mut cluster = Cluster::new(seed, None);
        let result = cluster.run();
        let outcomes = cluster.history.operations.iter().filter_map(|operation| operation.outcome);
        let requests = outcomes.map(|outcome| match outcome {
            Outcome::Confirmed => ("requests confirmed", 1),
            Outcome::NoEffect => ("requests rejected", 1),
            Outcome::Unknown => ("requests uncertain", 1),
        });
        for (name, count) in requests.chain(cluster.counters) {
            *all.entry(name).or_default() += count;
        }
        result
    });
    println!("sim: {all:?}");
    let expected = [
        "admissions",
        "compactions",
        "copies",
        "copies too large",
        "crashes",
        "discards",
        "elections",
        "failed fsyncs",
        "failed persists",
        "full leaders replaced",
        "isolation checks",
        "plans",
        "recoveries",
        "reloads",
        "requests confirmed",
        "requests rejected",
        "requests uncertain",
        "stored reads",
        "transfers",
    ];
    for name in expected.into_iter().filter(|_| has_statistics) {
        assert!(all.get(name).is_some_and(|count| *count >= 20), "too few {name}");
    }
}

const MUTANTS: [Mutant; 24] = [
    Mutant::Rule(Rule::HoldWrites),
    Mutant::Rule(Rule::HoldReads),
    Mutant::Rule(Rule::ReadRound),
    Mutant::Rule(Rule::IdleWrites),
    Mutant::Rule(Rule::CutIsUnknown),
    Mutant::Rule(Rule::TornEntry),
    Mutant::Rule(Rule::LastSeal),
    Mutant::Rule(Rule::RemovalWaits),
    Mutant::Rule(Rule::RemovalSynced),
    Mutant::Rule(Rule::LateCopy),
    Mutant::Rule(Rule::OwnSync),
    Mutant::Rule(Rule::FollowerSync),
    Mutant::Rule(Rule::VoteKept),
    Mutant::Rule(Rule::ClockLimit),
    Mutant::Rule(Rule::LimitRenewed),
    Mutant::Rule(Rule::ReserveWaited),
    Mutant::Rule(Rule::MajorityClock),
    Mutant::Rule(Rule::AmnesiacVotes),
    Mutant::Rule(Rule::AmnesiacCounts),
    Mutant::Rule(Rule::AmnesiacAdmitted),
    Mutant::NoReload,
    Mutant::SplitCommand,
    Mutant::EarlyEvents,
    Mutant::UnheldNil,
];

/// Each mutant must be caught within this many seeds.
const MUTANT_SEEDS_MAX: u64 = 10_000;

/// Tried first, to save the search: the seeds that catch the rarest mutants.
const RARE_SEEDS: [u64; 7] = [156, 444, 561, 947, 1_020, 1_985, 2_227];

/// Only a violation of safety counts: not a panic, a lack of progress or a search that gave up.
#[test]
fn every_mutant_is_caught() {
    let mut unnoticed = Vec::new();
    for mutant in MUTANTS {
        let found = RARE_SEEDS.into_iter().chain(0..MUTANT_SEEDS_MAX).find_map(|seed| {
            let mut cluster = Cluster::new(seed, Some(mutant));
            let violation = catch_unwind(AssertUnwindSafe(|| cluster.run())).ok()?.err()?;
            let is_unsafe = !["long after", "gave up", "without a fault", "recover", "minority"]
                .iter()
                .any(|words| violation.contains(words));
            is_unsafe.then_some((seed, violation))
        });
        match found {
            Some((seed, violation)) => println!("{mutant:?}: seed {seed}: {violation}"),
            None => unnoticed.push(mutant),
        }
    }
    assert!(unnoticed.is_empty(), "no check detected these mutants: {unnoticed:?}");
}
