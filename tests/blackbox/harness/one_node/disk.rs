//! Faults of the victim's disk while it runs.

use rustix::process::Signal;

use crate::support::disk_delay::{ALL_CALLS, DiskDelay, SYNCS, WRITES};

use super::fault::{Fault, Precondition};
use super::files::{contents, is_segment, while_frozen};
use super::setup::Setup;
use super::trial::{GC_ROUND_S, LONG_FAULT_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("full", full).given(Precondition::OwnDisks),
    Fault::new("slow", slow),
    Fault::new("hung", hung),
    Fault::new("read-errors", read_errors).given(Precondition::Limits("--maxmemory 1mb")),
    Fault::new("lost-writes", lost_writes).only_if(Setup::has_repair),
];

fn full(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.nodes.testbed.set_disk_full(trial.victim, true);
    // More than the space that its segment has reserved.
    trial.write_large_values(5 << 18);
    trial.serve(GC_ROUND_S);
    if trial.rng.bool() {
        trial.restart_victim()?;
    }
    trial.serve(GC_ROUND_S);
    trial.nodes.testbed.set_disk_full(trial.victim, false);
    Ok(())
}

fn slow(trial: &mut Trial<'_>) -> Result<(), String> {
    let delay = DiskDelay { calls: trial.pick(&[SYNCS, ALL_CALLS]), ms: trial.rng.u32(100..7_000) };
    serve_with_delay(trial, delay);
    trial.nodes.testbed.set_disk_delay(trial.victim, DiskDelay::default());
    Ok(())
}

fn hung(trial: &mut Trial<'_>) -> Result<(), String> {
    let calls = trial.pick(&[SYNCS, WRITES, ALL_CALLS]);
    serve_with_delay(trial, DiskDelay::hang(calls));
    let outcome = trial.check_serving();
    trial.nodes.testbed.set_disk_delay(trial.victim, DiskDelay::default());
    outcome
}

fn serve_with_delay(trial: &mut Trial<'_>, delay: DiskDelay) {
    trial.nodes.log(&format!("n{}: {delay:?}", trial.victim));
    trial.nodes.testbed.set_disk_delay(trial.victim, delay);
    trial.serve(LONG_FAULT_S);
}

/// Most values are on disk only, when repair and perhaps a start need them.
fn read_errors(trial: &mut Trial<'_>) -> Result<(), String> {
    let victim = trial.victim;
    trial.write_large_values(3 << 19);
    trial.converge()?;
    let restarts = trial.rng.bool();
    if restarts {
        trial.stop_victim()?;
    }
    trial.nodes.testbed.set_reads_failing(victim, true);
    if restarts {
        trial.start(victim)?;
    }
    trial.attempt(victim, "BGREWRITEAOF");
    let witness = trial.witness();
    trial.attempt(witness, "KV.REPAIR ALL");
    trial.serve(2 * GC_ROUND_S);
    trial.check_serving()?;
    trial.nodes.testbed.set_reads_failing(victim, false);
    if !trial.is_victim_admitted() {
        trial.restart_victim()?;
    }
    trial.await_victim_or_wipe()
}

/// The disk has acknowledged the last appends, and dropped them. The machine does not reboot.
fn lost_writes(trial: &mut Trial<'_>) -> Result<(), String> {
    let victim = trial.victim;
    let older = while_frozen(trial, victim, |trial| contents(trial, victim));
    trial.serve(2 * GC_ROUND_S);
    trial.stop(victim, Signal::KILL)?;
    trial.serve(2);
    trial.ledger.rules().allows_stale_reads = true;
    let current = contents(trial, victim);
    for (path, bytes) in older.iter().filter(|(path, _)| is_segment(path)) {
        if current.contains_key(path) {
            trial.nodes.testbed.write_file(victim, path, bytes);
        }
    }
    trial.start(victim)?;
    trial.await_victim_or_wipe()
}
