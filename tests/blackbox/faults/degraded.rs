//! Clusters of all levels that stay degraded: they run under [`Conditions`], and a member is away or
//! has a full disk for most of the run. Clients, short faults and safety checks are the usual ones.

use std::fmt;
use std::time::Duration;

use fastrand::Rng;

use crate::support::bank::env_or;

use super::conditions::{Conditions, Limits};
use super::schedule::{DEGRADATION, Fault};
use super::{Plan, Setup, Totals, linear, run, run_setups};

/// A drawn run starts no further round after this time.
const RUN: Duration = Duration::from_secs(90);

#[derive(Clone, Copy, Debug)]
enum AnySetup {
    Dynamo(Setup),
    Linear(linear::Setup),
}

impl fmt::Display for AnySetup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            AnySetup::Dynamo(setup) => setup.fmt(f),
            AnySetup::Linear(setup) => setup.fmt(f),
        }
    }
}

impl AnySetup {
    /// The levels take turns.
    fn all() -> impl Iterator<Item = AnySetup> {
        let of_level = |is_quorum| {
            Setup::all().filter(move |setup| setup.is_quorum == is_quorum).map(AnySetup::Dynamo)
        };
        // The set-up with blobs has limits of its own.
        let linear =
            linear::SETUPS.into_iter().filter(|setup| !setup.has_blobs).map(AnySetup::Linear);
        let turns = of_level(false).zip(of_level(true)).zip(linear.cycle());
        turns.flat_map(|((eventual, quorum), linear)| [eventual, quorum, linear])
    }

    /// Its part in the short run, in which three set-ups share out the conditions and faults.
    fn short_plan(self) -> Option<Plan> {
        let (evicts, spills) =
            (Limits::Memory("volatile-lru"), Limits::MemoryAndDisk("volatile-lfu"));
        let (limits, round_trip_ms, opening) = match &*self.to_string() {
            "eventual-together-3" => (evicts, 5, vec![Fault::AwayCutOff]),
            "quorum-spread-5" => (spills, 60, vec![Fault::FullDisk]),
            "linear-keyspace-n3-4" => (spills, 10, vec![Fault::FullDisk, Fault::AwayDead]),
            _ => return None,
        };
        let round_trip = Duration::from_millis(round_trip_ms);
        let conditions = Some(Conditions { limits, has_large_collections: true, round_trip });
        Some(Plan { conditions, opening, duration: Duration::ZERO })
    }

    fn run(self, plan: &Plan, seed: u64, totals: &Totals) -> Result<(), String> {
        println!("{self}, seed {seed}: {plan:?}");
        match self {
            AnySetup::Dynamo(setup) => run(setup, plan, seed, totals),
            AnySetup::Linear(setup) => linear::run(setup, plan, seed, totals),
        }
    }
}

fn draw_plan(seed: u64) -> Plan {
    let (mut rng, mut opening) = (Rng::with_seed(seed).fork(), DEGRADATION.to_vec());
    rng.shuffle(&mut opening);
    opening.truncate(2);
    Plan { conditions: Some(Conditions::draw(&mut rng)), opening, duration: RUN }
}

#[test]
fn healthy_majority_keeps_serving_within_its_limits() {
    let is_short = env_or("FAULT_SECONDS", 0) == 0;
    let setups = AnySetup::all().filter(|setup| !is_short || setup.short_plan().is_some());
    run_setups(setups, |setup, seed, totals| {
        let plan = setup.short_plan().filter(|_| is_short).unwrap_or_else(|| draw_plan(seed));
        setup.run(&plan, seed, totals)
    });
}
