//! Shows that the simulated faults, the clients and the checks tell a correct system from one that
//! promises less.

use std::time::Duration;

use crate::harness::Totals;
use crate::harness::linear::history::Workload::{self, *};
use crate::harness::linear::{Run, Setup, assert_rejected};
use crate::harness::schedule::{Fault, Schedule};

use super::seeds::simulate;

#[test]
fn level_eventual_is_rejected_under_partitions() {
    const ALL: [Workload; 6] = [Registers, Bank, Counter, Lists, Lock, Queue];
    simulate(|| assert_rejected(Setup::eventual(3, ""), Fault::Isolate, &ALL));
}

#[test]
fn single_node_that_never_syncs_is_rejected_after_a_power_cut() {
    let setup = Setup::eventual(1, "--appendfsync no");
    simulate(move || assert_rejected(setup, Fault::PowerCut, &[Counter, Lists]));
}

#[test]
fn single_node_that_syncs_every_write_is_accepted() {
    simulate(|| {
        let (setup, faults) = (Setup::eventual(1, "--appendfsync always"), [Fault::PowerCut; 3]);
        let schedule = Schedule::new(1, faults.to_vec(), &faults, 0);
        Run::new(setup, setup.launch())
            .complete(schedule, Duration::ZERO, &Totals::default(), &mut |_| Ok(()))
            .unwrap();
    });
}
