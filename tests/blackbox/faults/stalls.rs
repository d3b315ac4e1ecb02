//! Clusters of all levels with disks that hang and a slow name server.

use std::time::Duration;

use crate::harness::stalls::{draw_plan, setups};
use crate::support::env::env_or;

use super::run_setups;

#[test]
fn cluster_outlasts_stalled_disks_and_name_servers() {
    // The simulation runs more, so the short run has one round of the first set-up.
    let is_short = env_or("FAULT_SECONDS", 0) == 0;
    let has_one = is_short && std::env::var_os("FAULT_SETUP").is_none();
    let setups = setups().into_iter().take(if has_one { 1 } else { usize::MAX });
    let duration = Duration::from_secs(if is_short { 0 } else { 50 });
    run_setups(setups, |setup, seed, totals| {
        let mut plan = draw_plan(seed, duration);
        plan.opening.truncate(if has_one { 1 } else { usize::MAX });
        setup.run(&plan, seed, totals)
    });
}
