//! The home moves and returns behind a lagging link, and every reply is judged.

use crate::harness::Totals;
use crate::harness::home::{SETUPS, draw_events, run};
use crate::simulation::seeds::{chosen_range, chosen_seed, run_here, run_in_processes};
use crate::support::env::env_or;

#[test]
fn home_is_serial_whenever_it_moves_or_returns() {
    const TEST: &str = "simulation::regions::home::home_is_serial_whenever_it_moves_or_returns";
    let setup_of = |seed: u64| SETUPS[seed as usize % SETUPS.len()];
    let Some(seed) = chosen_seed() else {
        let wanted = std::env::var("SIM_SCENARIO").unwrap_or_default();
        let is_wanted = |seed: &u64| setup_of(*seed).to_string().contains(&wanted);
        return run_in_processes(TEST, chosen_range(2).filter(is_wanted), env_or("SIM_RUNS", 1));
    };
    run_here(seed, move || {
        let (setup, totals) = (setup_of(seed), Totals::default());
        let events = draw_events(setup, seed);
        run(setup, &events, seed, &totals).unwrap_or_else(|why| panic!("{setup}: {why}"));
        format!("{setup}, {} replies judged", totals.0.lock().unwrap()["replies judged"])
    });
}
