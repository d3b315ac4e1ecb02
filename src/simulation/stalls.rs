//! The fault test's clusters with disks that hang or are slow, and a slow name server.

use std::time::Duration;

use crate::harness::Totals;
use crate::harness::stalls::{draw_plan, setups};
use crate::support::env::env_or;

use super::seeds::{chosen_range, chosen_seed, run_here, run_in_processes};

#[test]
fn cluster_outlasts_stalled_disks_and_name_servers() {
    const TEST: &str = "simulation::stalls::cluster_outlasts_stalled_disks_and_name_servers";
    let setup_of = |seed: u64| setups()[seed as usize % setups().len()];
    let Some(seed) = chosen_seed() else {
        let wanted = std::env::var("SIM_SCENARIO").unwrap_or_default();
        let is_wanted = |seed: &u64| setup_of(*seed).to_string().contains(&wanted);
        return run_in_processes(TEST, chosen_range(1).filter(is_wanted), env_or("SIM_RUNS", 1));
    };
    run_here(seed, move || {
        let (setup, totals) = (setup_of(seed), Totals::default());
        let plan = draw_plan(seed, Duration::from_secs(35));
        setup.run(&plan, seed, &totals).unwrap_or_else(|why| panic!("{setup}: {why}"));
        format!("{setup}, {} acknowledged", totals.0.lock().unwrap()["requests acknowledged"])
    });
}
