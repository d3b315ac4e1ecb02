//! Level `linear` under faults, and tests which show that the machines' faults reach the nodes.

use std::time::{Duration, SystemTime};

use crate::harness::linear::history::Workload;
use crate::harness::linear::{Run, SETUPS, Setup, assert_rejected, run};
use crate::harness::nodes::Nodes;
use crate::harness::schedule::{Fault, Schedule};
use crate::harness::{Plan, Totals};
use crate::support::client::{Value, text};
use crate::support::env::env_or;
use crate::support::permits;

use super::{run_duration, run_setups};

#[test]
fn histories_are_strictly_serializable() {
    run_setups(SETUPS.into_iter(), |setup, seed, totals| {
        // A short run has few rounds, so the set-ups share out the faults that matter most.
        let first = [Fault::Outage, Fault::PowerCutAll, Fault::ClockJumpAll, Fault::Wipe];
        let opening = vec![first[(seed % 4) as usize], Fault::Isolate];
        run(setup, &Plan { conditions: None, opening, duration: run_duration() }, seed, totals)
    });
}

#[test]
fn single_node_that_syncs_every_write_is_accepted() {
    let _machine = permits::exclusive();
    let flags = "--appendfsync always --maxmemory 4mb --segment-size 1mb";
    let (duration, totals) = (Duration::from_secs(env_or("FAULT_SECONDS", 0)), Totals::default());
    // It takes half a minute to write enough for compaction.
    let mut setup = Setup::eventual(1, flags);
    setup.has_blobs = !duration.is_zero();
    let kinds = [Fault::PowerCut, Fault::Kill];
    let schedule = Schedule::new(1, kinds.to_vec(), &kinds, env_or("FAULT_SEED", 0));
    Run::new(setup, setup.launch())
        .complete(schedule, duration, &totals, &mut |_| Ok(()))
        .unwrap_or_else(|why| panic!("{why}"));
    println!("{:#?}", totals.0.lock().unwrap());
}

#[test]
fn single_node_that_never_syncs_is_rejected_after_a_power_cut() {
    let _machine = permits::exclusive();
    let setup = Setup::eventual(1, "--appendfsync no");
    assert_rejected(setup, Fault::PowerCut, &[Workload::Counter, Workload::Lists]);
}

#[test]
fn clock_jump_reaches_the_node() {
    let _machine = permits::exclusive();
    let mut nodes = Nodes::new(Setup::eventual(1, "").launch());
    nodes.start().unwrap();
    for offset_s in [-7_200, 7_200] {
        nodes.testbed.set_clock_offset_s(1, offset_s);
        let Ok(Value::Array(time)) = nodes.request(1, "TIME") else { panic!("TIME fails") };
        let real = SystemTime::UNIX_EPOCH.elapsed().unwrap().as_secs() as i64;
        let seen = text(&time[0]).parse::<i64>().unwrap() - real;
        assert!((seen - offset_s).abs() < 60, "the node's clock is off by {seen} s");
    }
}
