//! Clusters of all levels that stay degraded.

use std::time::Duration;

use crate::harness::Plan;
use crate::harness::conditions::{Conditions, Limits};
use crate::harness::degraded::{AnySetup, draw_plan};
use crate::harness::schedule::Fault;
use crate::support::env::env_or;

use super::run_setups;

/// A set-up's part in the short run, in which three set-ups share out the conditions and faults.
fn short_plan(setup: AnySetup) -> Option<Plan> {
    let (evicts, spills) = (Limits::Memory("volatile-lru"), Limits::MemoryAndDisk("volatile-lfu"));
    let (limits, round_trip_ms, opening) = match &*setup.to_string() {
        "eventual-together-3" => (evicts, 5, vec![Fault::AwayCutOff]),
        "quorum-spread-5" => (spills, 60, vec![Fault::FullDisk]),
        "linear-keyspace-n3-4" => (spills, 10, vec![Fault::FullDisk, Fault::AwayDead]),
        _ => return None,
    };
    let round_trip = Duration::from_millis(round_trip_ms);
    let conditions = Some(Conditions { limits, has_large_collections: true, round_trip });
    Some(Plan { conditions, opening, duration: Duration::ZERO })
}

#[test]
fn healthy_majority_keeps_serving_within_its_limits() {
    let is_short = env_or("FAULT_SECONDS", 0) == 0;
    let setups = AnySetup::all().filter(|setup| !is_short || short_plan(*setup).is_some());
    run_setups(setups, |setup, seed, totals| {
        let plan = short_plan(setup).filter(|_| is_short).unwrap_or_else(|| draw_plan(seed));
        setup.run(&plan, seed, totals)
    });
}
