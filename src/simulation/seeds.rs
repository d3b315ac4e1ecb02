//! Runs seeds, each in a process of its own: a simulation leaks its memory, and its history must not
//! depend on what ran before it.
//!
//! | variable | |
//! |---|---|
//! | `SEED` | runs this seed in this process, and keeps its log |
//! | `SIM_FROM`, `SIM_TO` | the seeds to run; by default one of each scenario |
//! | `SIM_SCENARIO` | only those whose scenario has this in its name |
//! | `SIM_SECONDS`, `SIM_FAILURES` | starts no further seed after this time, or so many failures |
//! | `SIM_JOBS` | how many run at once; by default one per processor |
//! | `SIM_RUNS` | runs each seed so many times, and compares the histories |

use std::env;
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::Totals;
use crate::support::env::env_or;

use super::scenario::{CYCLE, Scenario};
use super::{log, simulate};

/// Starts the line in which a process reports its run.
const REPORT: &str = "sim: seed";

/// Tells a process that it need not keep the log of a run that passes.
const IS_CHILD: &str = "SIM_IS_CHILD";

#[test]
fn cluster_keeps_its_promises_whatever_fails() {
    if let Ok(seed) = env::var("SEED") {
        return run_here(seed.parse().expect("SEED is a number"));
    }
    let from = env_or("SIM_FROM", 0);
    let wanted = env::var("SIM_SCENARIO").unwrap_or_default();
    let is_wanted = |seed: &u64| Scenario::of(*seed).to_string().contains(&wanted);
    let seeds = (from..env_or("SIM_TO", from + CYCLE)).filter(is_wanted);
    run_in_processes(seeds, env_or("SIM_RUNS", 1));
}

#[test]
fn same_seed_gives_the_same_history() {
    // One of `quorum` and one of `linear`.
    run_in_processes([CYCLE + 1, CYCLE + 8].into_iter(), 2);
}

fn run_here(seed: u64) {
    let name = Scenario::of(seed);
    let ((verdict, totals), summary) = simulate(seed, move || {
        let totals = Totals::default();
        let verdict = name.run(seed, &totals);
        if verdict.is_ok() && env::var_os(IS_CHILD).is_none() {
            println!("log: {}", log::save().display());
        }
        (verdict, totals.0.into_inner().unwrap())
    });
    verdict.unwrap_or_else(|why| panic!("{name}: {why}"));
    let (seconds, steps, digest) = (summary.duration.as_secs(), summary.steps, summary.digest);
    let count = |name| totals.get(name).copied().unwrap_or(0);
    let acknowledged = count("requests acknowledged") + count("users deleted");
    println!(
        "{REPORT} {seed}: {seconds} s, {name}, {acknowledged} acknowledged, {steps} steps, history \
         {digest:016x}"
    );
}

/// The report of one run in a new process, or all that it printed if it failed.
fn run_in_process(seed: u64) -> Result<String, String> {
    let test = "simulation::seeds::cluster_keeps_its_promises_whatever_fails";
    let mut command = Command::new(env::current_exe().expect("the test binary"));
    command.args(["--exact", "--nocapture", test]).env("SEED", seed.to_string()).env(IS_CHILD, "1");
    let output = command.output().expect("the test binary starts");
    let [out, errors] =
        [&output.stdout, &output.stderr].map(|bytes| String::from_utf8_lossy(bytes));
    let report = out.lines().find(|line| line.starts_with(REPORT)).map(str::to_owned);
    report.filter(|_| output.status.success()).ok_or_else(|| format!("{}{errors}", output.status))
}

fn run_repeatedly(seed: u64, runs: u64) -> Result<String, String> {
    let first = run_in_process(seed)?;
    (1..runs).try_fold(first, |first, _| match run_in_process(seed)? {
        again if again == first => Ok(first),
        again => Err(format!("two runs differ:\n{first}\n{again}")),
    })
}

fn run_in_processes(seeds: impl Iterator<Item = u64> + Send, runs: u64) {
    let (started_at, seeds, outcomes) = (Instant::now(), Mutex::new(seeds), Mutex::new(Vec::new()));
    let limit = Duration::from_secs(env_or("SIM_SECONDS", u64::MAX));
    let failures =
        || outcomes.lock().unwrap().iter().filter(|it| Result::is_err(it)).count() as u64;
    let goes_on = || started_at.elapsed() < limit && failures() < env_or("SIM_FAILURES", u64::MAX);
    let next_seed = || seeds.lock().unwrap().next().filter(|_| goes_on());
    let worker = || {
        while let Some(seed) = next_seed() {
            let outcome = run_repeatedly(seed, runs).map_err(|why| {
                format!("seed {seed} FAILED: {why}\n  repeat: scripts/sim.sh {seed}")
            });
            println!("{}", outcome.as_ref().unwrap_or_else(|failure| failure));
            outcomes.lock().unwrap().push(outcome);
        }
    };
    let workers = env_or("SIM_JOBS", thread::available_parallelism().map_or(1, |n| n.get() as u64));
    thread::scope(|scope| (0..workers).for_each(|_| drop(scope.spawn(worker))));

    let failed = failures();
    let outcomes = outcomes.into_inner().unwrap();
    let seconds_of = |report: &String| report.split(' ').nth(3)?.parse::<u64>().ok();
    let simulated_s: u64 = outcomes.iter().flatten().filter_map(seconds_of).sum();
    let (count, real) = (outcomes.len(), started_at.elapsed());
    println!("sim: {count} seeds, {failed} failed, {simulated_s} simulated seconds in {real:.0?}");
    assert!(count > 0 && failed == 0, "{failed} of {count} seeds have failed");
}
