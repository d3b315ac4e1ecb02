//! More lost disks than W allows.

use crate::harness::lost_disks::{SETUPS, run};
use crate::support::env::env_or;

use super::run_setups;

#[test]
fn surviving_copy_is_never_erased() {
    // The simulation runs all set-ups, so the short run has one round of two.
    let is_short = env_or("FAULT_SECONDS", 0) == 0 && std::env::var_os("FAULT_SETUP").is_none();
    let (setups, rounds) = if is_short { (2, 1) } else { (SETUPS.len(), 3) };
    run_setups(SETUPS.into_iter().take(setups), |setup, seed, totals| {
        run(setup, rounds, seed, totals)
    });
}
