//! Faults of the victim's process, and the orders in which a cluster can start.

use std::time::Duration;

use rustix::process::Signal;

use crate::platform::{Instant, thread};

use super::fault::Fault;
use super::ledger::ClientMode;
use super::setup::Setup;
use super::trial::{GC_ROUND_S, LONG_FAULT_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("killed", killed),
    Fault::new("frozen", frozen),
    Fault::new("starved", starved),
    Fault::new("lagging-at-restart", lagging_at_restart).only_if(Setup::has_one_coordinator),
    Fault::new("started-first", |trial| start_before_others(trial, 1)),
    Fault::new("started-alone", |trial| start_before_others(trial, LONG_FAULT_S)),
    Fault::new("started-last", started_last),
];

pub(super) fn killed(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.stop(trial.victim, Signal::KILL)?;
    let seconds = trial.pick(&[0, GC_ROUND_S, LONG_FAULT_S]);
    trial.serve(seconds);
    trial.check_serving()?;
    trial.start(trial.victim)
}

fn frozen(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.nodes.signal(trial.victim, Signal::STOP);
    trial.serve(LONG_FAULT_S);
    trial.check_serving()?;
    trial.nodes.signal(trial.victim, Signal::CONT);
    Ok(())
}

/// It gets a few percent of a processor.
fn starved(trial: &mut Trial<'_>) -> Result<(), String> {
    let start = Instant::now();
    while start.elapsed().as_secs() < LONG_FAULT_S {
        trial.nodes.signal(trial.victim, Signal::STOP);
        thread::sleep(Duration::from_millis(trial.rng.u64(200..3_000)));
        trial.nodes.signal(trial.victim, Signal::CONT);
        thread::sleep(Duration::from_millis(trial.rng.u64(1..100)));
    }
    Ok(())
}

/// The victim is far behind while another node restarts, which must serve without waiting for it.
fn lagging_at_restart(trial: &mut Trial<'_>) -> Result<(), String> {
    // A coordinator's last writes must be awaited, however slowly they come.
    if trial.coordinator() == Some(trial.victim) {
        trial.victim = trial.witness();
        trial.have_been_away.insert(trial.victim);
    }
    trial.nodes.testbed.set_rate(trial.victim, Some(16 << 10));
    trial.set_victim_client(ClientMode::Stopped);
    trial.write_large_values(1 << 20);
    let other = trial.witness();
    trial.stop(other, Signal::TERM)?;
    trial.start(other)?;
    trial.serve(GC_ROUND_S);
    trial.check_serving()?;
    trial.nodes.testbed.set_rate(trial.victim, None);
    trial.set_victim_client(ClientMode::Judged);
    Ok(())
}

/// Stops the victim, and the others once they have extended the TTLs that it knows.
fn stop_all(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.stop_victim()?;
    trial.serve(GC_ROUND_S);
    trial.others().into_iter().try_for_each(|id| trial.stop(id, Signal::TERM))
}

fn start_before_others(trial: &mut Trial<'_>, seconds: u64) -> Result<(), String> {
    stop_all(trial)?;
    trial.start(trial.victim)?;
    trial.serve(seconds);
    trial.others().into_iter().try_for_each(|id| trial.start(id))
}

fn started_last(trial: &mut Trial<'_>) -> Result<(), String> {
    stop_all(trial)?;
    trial.others().into_iter().try_for_each(|id| trial.start(id))?;
    trial.serve(GC_ROUND_S);
    trial.check_serving()?;
    trial.start(trial.victim)
}
