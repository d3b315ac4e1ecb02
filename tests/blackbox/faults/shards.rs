//! Level `linear` in many groups.

use crate::harness::Plan;
use crate::harness::linear::{SHARDED_SETUPS, run};
use crate::harness::schedule::Fault;
use crate::harness::shards::draw_plan;
use crate::support::env::env_or;

use super::{run_duration, run_setups};

#[test]
fn requests_across_shards_are_strictly_serializable() {
    // The simulation runs all set-ups, so the short run has one round of the smallest.
    let is_short = env_or("FAULT_SECONDS", 0) == 0 && std::env::var_os("FAULT_SETUP").is_none();
    let setups = SHARDED_SETUPS.into_iter().filter(|it| !is_short || it.to_string() == "shards-3");
    run_setups(setups, |setup, seed, totals| {
        let plan = match is_short {
            true => {
                Plan { conditions: None, opening: vec![Fault::Kill], duration: Default::default() }
            }
            false => draw_plan(setup, seed, run_duration()),
        };
        run(setup, &plan, seed, totals)
    });
}
