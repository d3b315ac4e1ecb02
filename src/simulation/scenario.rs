//! What a seed stands for: a set-up, and the faults and conditions that it is put through.
//! `SIM_SCENARIO` selects the seeds whose scenario has its value in its name. Every fourth seed runs
//! one node with only the capabilities of the previous release.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

use crate::harness::degraded::{AnySetup, draw_plan};
use crate::harness::schedule::{DEGRADATION, Fault};
use crate::harness::{Plan, Totals, damage, dynamo, linear};
use crate::platform::PREVIOUS_RELEASE_ON;
use crate::support::env::env_or;

use super::seeds::{chosen_range, chosen_seed, run_here, run_in_processes};
use super::users;

const TEST: &str = "simulation::scenario::cluster_keeps_its_promises_whatever_fails";

/// A healthy cluster starts no further round after this time. Many short runs find more than a few
/// long ones, and are quicker to repeat.
const RUN: Duration = Duration::from_secs(12);

/// So many consecutive seeds have each healthy set-up, and the other scenarios.
const CYCLE: u64 = 17;

#[derive(Clone, Copy, Debug)]
enum Scenario {
    /// The faults of the fault test.
    Healthy(AnySetup),
    /// Limits, and a member that is away or has a full disk.
    Degraded(AnySetup),
    /// All clocks jump and return, and then a group loses its leader again and again.
    Clocks(linear::Setup),
    /// The files of one node are damaged, too.
    Damaged(AnySetup),
    /// Users change, on so many nodes.
    Users(usize),
}

impl Scenario {
    fn of(seed: u64) -> Scenario {
        let cycle = (seed / CYCLE) as usize;
        let dynamo = dynamo::Setup::all().map(AnySetup::Dynamo);
        let healthy = dynamo.chain(linear::SETUPS.map(AnySetup::Linear)).map(Scenario::Healthy);
        let degraded: Vec<AnySetup> = AnySetup::all().collect();
        let others = [
            Scenario::Users([3, 5][cycle % 2]),
            Scenario::Degraded(degraded[cycle % degraded.len()]),
            Scenario::Clocks(linear::SETUPS[cycle % 3]),
            Scenario::Damaged(degraded[2 * cycle % degraded.len()]),
            Scenario::Damaged(degraded[(2 * cycle + 1) % degraded.len()]),
        ];
        healthy.chain(others).nth((seed % CYCLE) as usize).expect("a whole cycle")
    }

    fn run(self, seed: u64, totals: &Totals) -> Result<(), String> {
        let plan = |opening, duration| Plan { conditions: None, opening, duration };
        match self {
            Scenario::Healthy(setup) => setup.run(&plan(Vec::new(), RUN), seed, totals),
            Scenario::Degraded(setup) => {
                let opening = Vec::from_iter(Rng::with_seed(seed).choice(DEGRADATION));
                let plan = Plan { opening, duration: Duration::ZERO, ..draw_plan(seed) };
                setup.run(&plan, seed, totals)
            }
            Scenario::Clocks(setup) => {
                let opening = vec![Fault::ClockJumpAll, Fault::Scatter, Fault::Scatter];
                linear::run(setup, &plan(opening, Duration::ZERO), seed, totals)
            }
            Scenario::Damaged(setup) => {
                setup.run(&damage::draw_plan(seed, Duration::ZERO), seed, totals)
            }
            Scenario::Users(size) => users::run(size, seed, totals),
        }
    }
}

impl fmt::Display for Scenario {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Scenario::Healthy(setup) => setup.fmt(f),
            Scenario::Degraded(setup) => write!(f, "degraded-{setup}"),
            Scenario::Clocks(setup) => write!(f, "clocks-{setup}"),
            Scenario::Damaged(setup) => write!(f, "damaged-{setup}"),
            Scenario::Users(size) => write!(f, "users-{size}"),
        }
    }
}

#[test]
fn cluster_keeps_its_promises_whatever_fails() {
    if let Some(seed) = chosen_seed() {
        return run_here(seed, move || {
            let (scenario, totals) = (Scenario::of(seed), Totals::default());
            // The previous release has no scrub.
            let is_mixed = seed % 4 == 3 && !matches!(scenario, Scenario::Damaged(_));
            PREVIOUS_RELEASE_ON.set(Vec::from_iter(is_mixed.then(|| fastrand::usize(1..=3))));
            scenario.run(seed, &totals).unwrap_or_else(|why| panic!("{scenario}: {why}"));
            let totals = totals.0.into_inner().unwrap();
            let counts = ["requests acknowledged", "users deleted", "users kept"];
            let acknowledged: u64 = counts.iter().filter_map(|name| totals.get(name)).sum();
            format!("{scenario}, {acknowledged} acknowledged")
        });
    }
    let wanted = std::env::var("SIM_SCENARIO").unwrap_or_default();
    let is_wanted = |seed: &u64| Scenario::of(*seed).to_string().contains(&wanted);
    run_in_processes(TEST, chosen_range(CYCLE).filter(is_wanted), env_or("SIM_RUNS", 1));
}

#[test]
fn same_seed_gives_the_same_history() {
    // One of `quorum` and one of `linear`.
    run_in_processes(TEST, [CYCLE + 1, CYCLE + 8].into_iter(), 2);
}
