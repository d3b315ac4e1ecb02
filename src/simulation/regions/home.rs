//! The home moves and returns behind a lagging link, and every reply is judged.

use crate::harness::home::{SETUPS, draw_events, run};
use crate::simulation::seeds::simulate_setups;

#[test]
fn home_is_serial_whenever_it_moves_or_returns() {
    simulate_setups(&SETUPS, 2, |setup, seed, totals| {
        run(setup, &draw_events(setup, seed), seed, totals)
    });
}
