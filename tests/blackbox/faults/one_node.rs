//! Every kind of fault of one node.

use std::env;
use std::time::Duration;

use crate::harness::one_node::{self, OLD_CLUSTER_AGE};
use crate::support::env::env_or;

use super::run_some_setups;

/// The simulation runs all kinds of faults, so the test command runs only these.
const SHORT_RUN: [&str; 2] =
    ["files-oldest-segment/eventual-together-3", "clock-step/quorum-together-3"];

#[test]
fn fault_of_one_node_stays_on_it() {
    let mut scenarios = one_node::scenarios(env::var_os("FAULT_UPGRADE_FROM").is_some());
    let duration = Duration::from_secs(env_or("FAULT_SECONDS", 0));
    if duration.is_zero() && env::var_os("FAULT_SETUP").is_none() {
        let named = |name| scenarios.iter().copied().find(|it| it.to_string() == name);
        scenarios = SHORT_RUN.map(|name| named(name).expect("a scenario")).into();
    }
    // No run has the time for all, so the seed decides where it begins.
    let first = env_or("FAULT_SEED", 0) as usize % scenarios.len();
    scenarios.rotate_left(first);
    run_some_setups(scenarios.into_iter(), SHORT_RUN.len(), |scenario, seed, totals| {
        let is_old = duration > 2 * OLD_CLUSTER_AGE && seed.is_multiple_of(23);
        let age = if is_old { OLD_CLUSTER_AGE } else { Duration::ZERO };
        one_node::run(scenario, age, seed, totals)
            .inspect(|()| println!("{scenario}, seed {seed}: passed"))
    });
}
