//! Random losses of any number of disks. `rules::surviving_copies` has the set situations.

use crate::harness::lost_disks::{SETUPS, run};

use super::seeds::simulate_setups;

#[test]
fn surviving_copy_is_never_erased() {
    simulate_setups(&SETUPS, SETUPS.len() as u64, |setup, seed, totals| {
        run(setup, 3, seed, totals)
    });
}
