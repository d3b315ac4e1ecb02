//! The fault test's clusters with disks that hang or are slow, and a slow name server.

use std::time::Duration;

use crate::harness::stalls::{draw_plan, setups};

use super::seeds::simulate_setups;

#[test]
fn cluster_outlasts_stalled_disks_and_name_servers() {
    simulate_setups(&setups(), 1, |setup, seed, totals| {
        setup.run(&draw_plan(seed, Duration::from_secs(35)), seed, totals)
    });
}
