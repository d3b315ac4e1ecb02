//! Real nodes under partitions, crashes and membership changes, while clients at every node write
//! the same keys. No acknowledged write may be lost.
//!
//! ```text
//!  seed ─► schedule ─► faults ─► nodes ◄─ proxy ─► nodes
//!    └───► workload ─► clients ───┘└─► ledger ─► check, once the replicas have converged
//! ```
//!
//! A run is one cluster, and consists of rounds. In a round clients write fresh keys, faults begin
//! and heal, and the clients stop a little later. At the end of a run the keys of all rounds are
//! checked again. The seed decides faults and requests, but not their timing.
//!
//! A feature that replicates anything adds its requests to [`workload`]. `scripts/faults.sh`
//! explains the variables that make a run longer or select a set-up. [`linear`] holds level
//! `linear` to its stronger promise, with the same nodes and schedule. [`degraded`] runs all levels
//! at their limits and without a member, and checks that they keep serving.

mod bulk_load;
mod check;
mod conditions;
mod consumers;
mod deadlines;
mod degradation;
mod degraded;
mod ledger;
mod linear;
mod liveness;
mod nodes;
mod proxy;
mod schedule;
mod users;
mod workload;

use std::collections::BTreeMap;
use std::env;
use std::fmt;
use std::path::PathBuf;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use crate::support::bank::env_or;
use crate::support::permits;

use bulk_load::BulkLoad;
use conditions::Conditions;
use ledger::Ledger;
use nodes::{Launch, Nodes};
use schedule::{DEGRADATION, Fault, MEMBERSHIP, NETWORK, Observer, PROCESS, Round, Schedule};

/// A run starts no further round after this time.
const RUN: Duration = Duration::from_secs(45);

/// Keys with this prefix are at the level under test in every set-up.
const PREFIX: &str = "tested:";

/// How long a healed cluster may take to serve, to converge or to finish a membership change.
const WITHIN: Duration = Duration::from_secs(90);

/// How a cluster is configured.
#[derive(Clone, Copy, Debug)]
struct Setup {
    is_quorum: bool,
    is_together: bool,
    nodes: usize,
}

impl Setup {
    fn all() -> impl Iterator<Item = Setup> {
        (0..8).map(|bits| Setup {
            is_quorum: bits & 1 != 0,
            nodes: if bits & 2 != 0 { 5 } else { 3 },
            is_together: bits & 4 == 0,
        })
    }

    fn layout(self) -> &'static str {
        if self.is_together { "together" } else { "spread" }
    }
}

impl fmt::Display for Setup {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let level = if self.is_quorum { "quorum" } else { "eventual" };
        write!(f, "{level}-{}-{}", self.layout(), self.nodes)
    }
}

/// What a run puts its cluster through.
#[derive(Debug)]
struct Plan {
    conditions: Option<Conditions>,
    /// The main faults of the first rounds.
    opening: Vec<Fault>,
    /// No further round starts after this time.
    duration: Duration,
}

impl Plan {
    /// Adds the conditions, and the build to upgrade from.
    fn launch(&self, launch: Launch) -> Launch {
        let old_program = env::var_os("FAULT_UPGRADE_FROM").map(PathBuf::from);
        Launch { old_program, conditions: self.conditions, ..launch }
    }

    /// A schedule of the faults that all levels have, and of `others`.
    fn schedule(&self, size: usize, others: &[Fault], seed: u64) -> Schedule {
        let lasting = if self.conditions.is_some() { &DEGRADATION[..] } else { &[] };
        let kinds = [&NETWORK[..], &PROCESS, &MEMBERSHIP, others, lasting].concat();
        Schedule::new(size, schedule::unskipped(&kinds), &self.opening, seed)
    }
}

/// Counts of requests and faults, by name.
#[derive(Debug, Default)]
struct Totals(Mutex<BTreeMap<&'static str, u64>>);

impl Totals {
    fn add(&self, name: &'static str, count: u64) {
        *self.0.lock().unwrap().entry(name).or_default() += count;
    }
}

#[test]
fn no_acknowledged_write_is_lost() {
    // Every run begins with the commonest partition.
    let plan = Plan { conditions: None, opening: vec![Fault::Isolate], duration: RUN };
    run_setups(Setup::all(), |setup, seed, totals| run(setup, &plan, seed, totals));
}

/// Runs the set-ups that the environment selects, several at once, and prints the totals.
fn run_setups<S: Copy + fmt::Display + Sync>(
    all: impl Iterator<Item = S>,
    run: impl Fn(S, u64, &Totals) -> Result<(), String> + Sync,
) {
    let filter = env::var("FAULT_SETUP").unwrap_or_default();
    let setups: Vec<S> = all.filter(|setup| setup.to_string().contains(&filter)).collect();
    assert!(!setups.is_empty(), "FAULT_SETUP={filter} selects no set-up");
    let (first_seed, seconds) = (env_or("FAULT_SEED", 0), env_or("FAULT_SECONDS", 0));

    let _machine = permits::exclusive();
    let (start, next) = (Instant::now(), AtomicU64::new(0));
    let (totals, failures) = (Totals::default(), Mutex::new(Vec::new()));
    let worker = || {
        loop {
            // Every set-up runs once, and then again with further seeds until the time is over.
            let nth = next.fetch_add(1, Ordering::SeqCst);
            if nth >= setups.len() as u64 && start.elapsed().as_secs() >= seconds {
                return;
            }
            let (setup, seed) = (setups[nth as usize % setups.len()], first_seed + nth);
            if let Err(failure) = run(setup, seed, &totals) {
                let failure = format!("FAULT_SETUP={setup} FAULT_SEED={seed}: {failure}");
                println!("FAILED {failure}");
                failures.lock().unwrap().push(failure);
            }
        }
    };
    thread::scope(|scope| (0..env_or("FAULT_CLUSTERS", 4)).for_each(|_| drop(scope.spawn(worker))));

    println!("{:.0?}: {:#?}", start.elapsed(), totals.0.lock().unwrap());
    let failures = failures.into_inner().unwrap();
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// One cluster. If it fails, its logs and data directories are kept.
fn run(setup: Setup, plan: &Plan, seed: u64, totals: &Totals) -> Result<(), String> {
    let r = if setup.is_quorum { 2 } else { 1 };
    let flags = format!("--n 3 --r {r} --w 2 --layout {}", setup.layout());
    let mut nodes =
        Nodes::new(plan.launch(Launch { size: setup.nodes, flags, ..Launch::default() }));
    let mut rounds = || {
        nodes.start()?;
        nodes.await_convergence()?;
        let has_streams = !nodes.request(1, "XLEN none").is_err_and(|why| why.contains("unknown"));
        let load = BulkLoad::start(&nodes)?;
        let mut schedule = plan.schedule(setup.nodes, &[], seed);
        let (start, mut ledgers) = (Instant::now(), Vec::new());
        while schedule.must_continue(&nodes) || start.elapsed() < plan.duration {
            let round = schedule.next_round(&mut nodes);
            let name = format!("round {} ({round})", round.number);
            let ledger = Ledger::new(setup, round.number, round.loses_a_disk(), has_streams);
            run_round(&mut nodes, &round, &ledger, load.as_ref())
                .map_err(|why| format!("{name}: {why}"))?;
            let counts = ledger.counts();
            println!("{setup}, seed {seed}, {name}: {counts:?}");
            round.faults.iter().for_each(|fault| totals.add(fault.name(), 1));
            totals.add("requests acknowledged", counts.acknowledged);
            totals.add("requests rejected", counts.rejected);
            totals.add("requests uncertain", counts.uncertain);
            totals.add("rounds", 1);
            ledgers.push((name, ledger));
        }
        ledgers.iter().try_for_each(|(name, ledger)| {
            check::final_state(&nodes, ledger).map_err(|why| format!("{name}, at the end: {why}"))
        })
    };
    rounds().map_err(|why| format!("{why}\nlogs and data: {}", nodes.keep().display()))
}

/// Stops the clients when it is dropped, also by a panic.
struct StopOnDrop<'a>(&'a AtomicBool);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

struct RoundObserver<'a> {
    ledger: &'a Ledger,
    load: Option<&'a BulkLoad>,
    /// The coordinator that the round's keys had before the faults.
    coordinator: Option<usize>,
}

impl Observer for RoundObserver<'_> {
    fn target(&self, _: &Nodes) -> Option<usize> {
        self.coordinator
    }

    fn acknowledged(&self) -> u64 {
        self.ledger.counts().acknowledged
    }

    fn bulk_load(&self) -> Option<&BulkLoad> {
        self.load
    }

    fn lone_requests(&self, nodes: &Nodes, member: usize, since: Instant) -> Option<usize> {
        // In a larger cluster it may be no replica of the round's keys.
        let serves_alone = !self.ledger.setup.is_quorum && nodes.ids().len() == 3;
        serves_alone.then(|| self.ledger.writes_and_removals(member, since))
    }
}

fn run_round(
    nodes: &mut Nodes,
    round: &Round,
    ledger: &Ledger,
    load: Option<&BulkLoad>,
) -> Result<(), String> {
    let (is_over, mut rng) = (AtomicBool::new(false), Rng::with_seed(round.seed));
    // A write at W=1 may be lost with one disk.
    let may_use_w1 = !ledger.setup.is_quorum && !round.loses_a_disk();
    let has_w1 = may_use_w1 && (round.number % 2 == 1 || round.faults.contains(&Fault::AwayCutOff));
    thread::scope(|scope| {
        let _stop = StopOnDrop(&is_over);
        for (node, address) in nodes.client_addresses() {
            for uses_w1 in [false, has_w1] {
                let client = workload::Worker::new(ledger, node, address, uses_w1, rng.fork());
                scope.spawn(|| client.run(&is_over));
            }
        }
        if let Some(load) = load {
            load.spawn(scope, nodes, has_w1, &mut rng, &is_over);
        }
        let coordinator = nodes.coordinator(&ledger.key(0, "set"));
        round.inject(nodes, &RoundObserver { ledger, load, coordinator })
    })?;
    check::replies(ledger)?;
    nodes.await_convergence()?;
    check::final_state(nodes, ledger)?;
    if ledger.has_streams {
        consumers::check_delivery(nodes, ledger)?;
    }
    load.map_or(Ok(()), |load| load.check(nodes))?;
    nodes.check_logs()
}

/// Polls until the closure succeeds. Unlike `support::poll::until` it returns the failure, so that
/// a long run continues with its other clusters.
fn eventually<T>(
    what: &str,
    within: Duration,
    mut probe: impl FnMut() -> Result<T, String>,
) -> Result<T, String> {
    let start = Instant::now();
    loop {
        match probe() {
            Err(why) if start.elapsed() > within => {
                return Err(format!("not within {within:?}: {what}: {why}"));
            }
            Err(_) => thread::sleep(Duration::from_millis(100)),
            done => return done,
        }
    }
}
