//! Seed selection for simulation tests, driven by `scripts/sim.sh`: a range of seeds, or one to
//! replay.

use std::panic::{AssertUnwindSafe, catch_unwind};

/// The value of an environment variable, if it is a number.
pub fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok()?.parse().ok()
}

/// Whether a single seed is being replayed for debugging.
pub fn is_replay() -> bool {
    env_number("SEED").is_some()
}

/// Runs the seeds from `SIM_FROM` up to `SIM_TO` (by default the first `default_count`), or only
/// `SEED`, and panics if any fails. `test` is the calling test's path. Returns whether enough seeds
/// ran to check aggregate statistics.
pub fn run_seeds(
    test: &str,
    default_count: u64,
    mut run: impl FnMut(u64) -> Result<(), String>,
) -> bool {
    let (from, to) = match env_number("SEED") {
        Some(seed) => (seed, seed + 1),
        None => {
            (env_number("SIM_FROM").unwrap_or(0), env_number("SIM_TO").unwrap_or(default_count))
        }
    };
    let every = env_number("SIM_EVERY").unwrap_or(u64::MAX);
    let mut wrong = 0;
    for seed in from..to {
        let outcome = catch_unwind(AssertUnwindSafe(|| run(seed)));
        let outcome = outcome.unwrap_or_else(|_| Err("a machine's assertion failed".to_owned()));
        if let Err(violation) = outcome {
            wrong += 1;
            println!("seed {seed}: {violation}");
            println!(
                "  replay: SEED={seed} cargo test -p kvorum-{} -- --nocapture",
                test.replacen("::", " ", 1)
            );
        }
        if (seed + 1 - from).is_multiple_of(every) {
            println!("sim: {} seeds from {from}, {wrong} wrong", seed + 1 - from);
        }
    }
    println!("sim: seeds {from} to {to}: {wrong} wrong");
    assert_eq!(wrong, 0, "of the seeds from {from} to {to}");
    to - from >= default_count
}
