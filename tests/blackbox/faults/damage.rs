//! Clusters of all levels whose disks flip bits.

use std::time::Duration;

use crate::harness::damage::draw_plan;
use crate::harness::degraded::AnySetup;
use crate::support::env::env_or;

use super::run_some_setups;

#[test]
fn damage_costs_no_write() {
    // The simulation runs more, so the short run has one round of the first set-up.
    let is_short = env_or("FAULT_SECONDS", 0) == 0;
    run_some_setups(AnySetup::all(), 1, |setup, seed, totals| {
        let mut plan = draw_plan(seed, Duration::from_secs(if is_short { 0 } else { 30 }));
        if is_short {
            (plan.conditions, plan.opening) = (None, plan.opening[..1].to_vec());
        }
        setup.run(&plan, seed, totals)
    });
}
