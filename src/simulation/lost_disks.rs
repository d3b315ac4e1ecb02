//! Random losses of any number of disks. `rules::surviving_copies` has the set situations.

use crate::harness::Totals;
use crate::harness::lost_disks::{SETUPS, run};

use super::seeds::{chosen_range, chosen_seed, run_here, run_in_processes};

#[test]
fn surviving_copy_is_never_erased() {
    let Some(seed) = chosen_seed() else {
        let test = "simulation::lost_disks::surviving_copy_is_never_erased";
        return run_in_processes(test, chosen_range(SETUPS.len() as u64), 1);
    };
    run_here(seed, move || {
        let (setup, totals) = (SETUPS[seed as usize % SETUPS.len()], Totals::default());
        run(setup, 3, seed, &totals).unwrap_or_else(|why| panic!("{setup}: {why}"));
        format!("{setup}, {:?}", totals.0.into_inner().unwrap())
    });
}
