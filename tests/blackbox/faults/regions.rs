//! Clusters of all levels in regions.

use crate::harness::Plan;
use crate::harness::home::{self, HomeEvent};
use crate::harness::regions::{draw_plan, setups};
use crate::support::env::env_or;

use super::{run_duration, run_setups};

#[test]
fn regions_keep_their_promises() {
    // The simulation runs all set-ups, so the short run has one round of the first.
    let is_short = env_or("FAULT_SECONDS", 0) == 0 && std::env::var_os("FAULT_SETUP").is_none();
    let setups = setups().into_iter().take(if is_short { 1 } else { usize::MAX });
    run_setups(setups, |setup, seed, totals| {
        let plan = match draw_plan(seed, run_duration()) {
            plan if is_short => Plan {
                conditions: None,
                opening: plan.opening[..1].to_vec(),
                duration: Default::default(),
            },
            plan => plan,
        };
        setup.run(&plan, seed, totals)
    });
}

#[test]
fn home_is_serial_whenever_it_moves_or_returns() {
    let is_short = env_or("FAULT_SECONDS", 0) == 0 && std::env::var_os("FAULT_SETUP").is_none();
    let setups = home::SETUPS.into_iter().take(if is_short { 1 } else { usize::MAX });
    run_setups(setups, |setup, seed, totals| {
        let events = if is_short { vec![HomeEvent::Move] } else { home::draw_events(setup, seed) };
        home::run(setup, &events, seed, totals)
    });
}
