//! What a seed stands for: a set-up, and the faults and conditions that it is put through.

use std::time::Duration;

use fastrand::Rng;

use crate::harness::degraded::{AnySetup, draw_plan};
use crate::harness::schedule::{DEGRADATION, Fault};
use crate::harness::{Plan, Totals, dynamo, linear};

use super::users;

/// A healthy cluster starts no further round after this time. Many short runs find more than a few
/// long ones, and are quicker to repeat.
const RUN: Duration = Duration::from_secs(12);

/// Of this many consecutive seeds, eight run `eventual` and `quorum`, four `linear`, one changes
/// users, and one stays degraded.
pub(super) const CYCLE: u64 = 14;

/// Runs the scenario of `seed`, and returns its name with the verdict.
pub(super) fn run(seed: u64, totals: &Totals) -> (String, Result<(), String>) {
    let (cycle, nth) = ((seed / CYCLE) as usize, (seed % CYCLE) as usize);
    let healthy = dynamo::Setup::all().map(AnySetup::Dynamo);
    let healthy: Vec<AnySetup> = healthy.chain(linear::SETUPS.map(AnySetup::Linear)).collect();
    if let Some(setup) = healthy.get(nth) {
        let plan = Plan { conditions: None, opening: Vec::new(), duration: RUN };
        return (setup.to_string(), setup.run(&plan, seed, totals));
    }
    if nth == healthy.len() {
        let size = [3, 5][cycle % 2];
        return (format!("users-{size}"), users::run(size, seed, totals));
    }
    let setups: Vec<AnySetup> = AnySetup::all().collect();
    let opening: Vec<Fault> = Rng::with_seed(seed).choice(DEGRADATION).into_iter().collect();
    let plan = Plan { opening, duration: Duration::ZERO, ..draw_plan(seed) };
    let setup = setups[cycle % setups.len()];
    (format!("degraded-{setup}"), setup.run(&plan, seed, totals))
}
