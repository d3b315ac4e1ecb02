//! Runs a test with many seeds. Each has a process of its own, so that it starts from the same state
//! as when it is repeated, and its leaks end with it.
//!
//! | variable | |
//! |---|---|
//! | `SEED` | runs this seed in this process, and keeps its log |
//! | `SIM_FROM`, `SIM_TO` | the seeds to run |
//! | `SIM_SECONDS`, `SIM_FAILURES` | starts no further seed after this time, or so many failures |
//! | `SIM_SCENARIO` | only the seeds whose set-up has this in its name |
//! | `SIM_JOBS` | how many run at once; by default one per processor |
//! | `SIM_RUNS` | runs each seed so many times, and compares the histories |

use std::env;
use std::fmt::Display;
use std::ops::Range;
use std::process::Command;
use std::sync::Mutex;
use std::thread;
use std::time::{Duration, Instant};

use crate::harness::Totals;
use crate::support::env::env_or;
use kvorum_linear::txn::DISABLED_RULE;
use kvorum_runtime::simulator;

use super::log;

/// Starts the line in which a process reports its run.
const REPORT: &str = "sim: seed";

/// Set for the processes that run one seed of many.
const IS_CHILD: &str = "SIM_IS_CHILD";

/// Runs the body of a test as the clients' process of a simulation. It must be a closure that is
/// written in the test function.
pub(super) fn simulate<F: FnOnce() + Send + 'static>(body: F) {
    if let Some(seed) = chosen_seed() {
        return run_here(seed, || {
            body();
            "passed".to_owned()
        });
    }
    run_in_processes(test_of::<F>(), chosen_range(1), env_or("SIM_RUNS", 1));
}

/// Runs a test whose seed chooses one of `setups`; by default `count` seeds. `run` must be a closure
/// that is written in the test function.
pub(super) fn simulate_setups<S, F>(setups: &[S], count: u64, run: F)
where
    S: Copy + Display + Send + Sync + 'static,
    F: FnOnce(S, u64, &Totals) -> Result<(), String> + Send + 'static,
{
    let setup_of = |seed: u64| setups[seed as usize % setups.len()];
    let Some(seed) = chosen_seed() else {
        let wanted = env::var("SIM_SCENARIO").unwrap_or_default();
        let is_wanted = |seed: &u64| setup_of(*seed).to_string().contains(&wanted);
        let seeds = chosen_range(count).filter(is_wanted);
        return run_in_processes(test_of::<F>(), seeds, env_or("SIM_RUNS", 1));
    };
    let (setup, totals) = (setup_of(seed), Totals::default());
    run_here(seed, move || {
        run(setup, seed, &totals).unwrap_or_else(|why| panic!("{setup}: {why}"));
        let totals = totals.0.into_inner().unwrap();
        let counted = |name| Some(format!("{setup}, {} {name}", totals.get(name)?));
        ["replies judged", "requests acknowledged"].into_iter().find_map(counted).expect("requests")
    });
}

/// The name of the test in which the closure `F` is written.
fn test_of<F>() -> &'static str {
    let path = std::any::type_name::<F>().strip_suffix("::{{closure}}").expect("a closure");
    path.split_once("::").expect("a path").1
}

/// The seed that this process is to run.
pub(super) fn chosen_seed() -> Option<u64> {
    env::var("SEED").ok().map(|seed| seed.parse().expect("SEED is a number"))
}

/// The seeds to run, or `count` of them.
pub(super) fn chosen_range(count: u64) -> Range<u64> {
    let from = env_or("SIM_FROM", 0);
    from..env_or("SIM_TO", from + count)
}

/// Runs one simulation, and reports it with the text that `body` returns.
pub(super) fn run_here(seed: u64, body: impl FnOnce() -> String + Send + 'static) {
    if let Ok(name) = env::var("SIM_MUTANT") {
        DISABLED_RULE.get_or_init(|| name);
    }
    let (outcome, summary) = simulator::simulate(seed, || {
        let _log = log::capture();
        let outcome = body();
        if env::var_os(IS_CHILD).is_none() {
            log::print_path();
        }
        outcome
    });
    let (seconds, steps, digest) = (summary.duration.as_secs(), summary.steps, summary.digest);
    println!("{REPORT} {seed}: {seconds} s, {outcome}, {steps} steps, history {digest:016x}");
}

/// The line in which a new process reports `seed`, or what it says about its failure.
fn run_in_process(test: &str, seed: u64) -> Result<String, String> {
    let mut command = Command::new(env::current_exe().expect("this program"));
    command.args(["--exact", "--nocapture", test]).env("SEED", seed.to_string()).env(IS_CHILD, "1");
    let output = command.output().expect("this program runs again");
    let text = String::from_utf8_lossy(&output.stdout);
    match text.find(REPORT).and_then(|start| text[start..].lines().next()) {
        Some(report) if output.status.success() => Ok(report.to_owned()),
        _ => Err(format!("{}{}", output.status, String::from_utf8_lossy(&output.stderr))),
    }
}

fn run_repeatedly(test: &str, seed: u64, runs: u64) -> Result<String, String> {
    let first = run_in_process(test, seed)?;
    (1..runs).try_fold(first, |first, _| match run_in_process(test, seed)? {
        again if again == first => Ok(first),
        again => Err(format!("the history differs between runs:\n{first}\n{again}")),
    })
}

/// Runs each of `seeds` `runs` times, in processes that run the test with this name.
pub(super) fn run_in_processes(test: &str, seeds: impl Iterator<Item = u64> + Send, runs: u64) {
    let (started_at, seeds, outcomes) = (Instant::now(), Mutex::new(seeds), Mutex::new(Vec::new()));
    let limit = Duration::from_secs(env_or("SIM_SECONDS", u64::MAX));
    let failures = || outcomes.lock().unwrap().iter().filter(|it| Result::is_err(it)).count();
    let failures_max = env_or("SIM_FAILURES", u64::MAX) as usize;
    let goes_on = || started_at.elapsed() < limit && failures() < failures_max;
    let next_seed = || seeds.lock().unwrap().next().filter(|_| goes_on());
    let worker = || {
        while let Some(seed) = next_seed() {
            let outcome = run_repeatedly(test, seed, runs).map_err(|why| {
                format!("seed {seed} FAILED: {why}  repeat: scripts/sim.sh --test {test} {seed}")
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
