//! [Search indexes](crate::harness::indexes) on real processes.

use std::time::Duration;

use crate::harness::indexes::{draw_plan, run, setups};
use crate::support::env::env_or;

use super::{run_duration, run_some_setups};

#[test]
fn indexes_equal_the_keys_after_each_fault() {
    let is_short = env_or("FAULT_SECONDS", 0) == 0;
    let duration = if is_short { Duration::ZERO } else { run_duration() };
    run_some_setups(setups().into_iter(), 1, |setup, seed, totals| {
        run(setup, &draw_plan(seed, duration), seed, totals)
    });
}
