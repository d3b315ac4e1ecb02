//! Faults of the victim's wall clock.

use rustix::process::Signal;

use crate::platform::Cut;

use super::fault::Fault;
use super::links;
use super::trial::{GC_ROUND_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("step", step),
    Fault::new("ahead", |trial| stay_wrong(trial, 1)),
    Fault::new("behind", |trial| stay_wrong(trial, -1)),
    Fault::new("at-boot", at_boot),
    Fault::new("at-cluster-start", at_cluster_start),
    Fault::new("cut-off", cut_off),
];

const DAY_S: i64 = 86_400;

/// From a second to a year. The last three exceed every TTL of the clients.
const OFFSETS_S: [i64; 6] = [1, 5, 60, 7_200, DAY_S, 365 * DAY_S];

pub(super) fn set_offset(trial: &mut Trial<'_>, offset_s: i64) {
    trial.nodes.log(&format!("the clock of n{} is off by {offset_s} s", trial.victim));
    trial.nodes.testbed.set_clock_offset_s(trial.victim, offset_s);
}

fn draw_offset(trial: &mut Trial<'_>) -> i64 {
    trial.pick(&OFFSETS_S) * trial.pick(&[1, -1])
}

/// It is far ahead for some seconds, and perhaps wrong in another way after that.
fn step(trial: &mut Trial<'_>) -> Result<(), String> {
    for offset_s in [trial.pick(&OFFSETS_S[3..]), draw_offset(trial) * trial.pick(&[0, 1])] {
        set_offset(trial, offset_s);
        trial.serve(6);
    }
    set_offset(trial, 0);
    Ok(())
}

fn stay_wrong(trial: &mut Trial<'_>, sign: i64) -> Result<(), String> {
    let offset_s = sign * trial.pick(&OFFSETS_S);
    set_offset(trial, offset_s);
    serve_and_correct(trial)
}

fn at_boot(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.stop_victim()?;
    let offset_s = draw_offset(trial);
    set_offset(trial, offset_s);
    trial.start(trial.victim)?;
    serve_and_correct(trial)
}

/// All nodes restart, and for a while the victim and one other run without a third clock.
fn at_cluster_start(trial: &mut Trial<'_>) -> Result<(), String> {
    let (ids, first) = (trial.nodes.ids(), [trial.victim, trial.witness()]);
    ids.iter().try_for_each(|&id| trial.stop(id, Signal::TERM))?;
    // A group's clock resumes where it has stopped, and only two right clocks make up for the pause.
    let sign = if trial.setup.is_linear() { 1 } else { trial.pick(&[1, -1]) };
    let offset_s = sign * trial.pick(&OFFSETS_S[2..]);
    set_offset(trial, offset_s);
    // In a larger cluster the two may have no replica of a key, and write as its fallback replicas.
    trial.ledger.rules().allows_stale_reads |= trial.setup.level == "eventual" && ids.len() > 3;
    first.iter().try_for_each(|&id| trial.start(id))?;
    trial.serve(GC_ROUND_S);
    ids.into_iter().filter(|id| !first.contains(id)).try_for_each(|id| trial.start(id))?;
    serve_and_correct(trial)
}

/// Its log may hold times of the wrong clock, so it may also restart after the correction.
fn serve_and_correct(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.serve(2 * GC_ROUND_S);
    trial.check_status("clock");
    trial.check_serving()?;
    set_offset(trial, 0);
    if trial.rng.bool() { trial.restart_victim() } else { Ok(()) }
}

/// It is wrong while the victim hears no other clock, and may start like that.
fn cut_off(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.isolate_victim(Cut::Reset);
    let offset_s = draw_offset(trial);
    set_offset(trial, offset_s);
    if trial.rng.bool() {
        trial.restart_victim()?;
    }
    links::cut(trial)?;
    let seconds = trial.pick(&[0, GC_ROUND_S]);
    trial.serve(seconds);
    set_offset(trial, 0);
    Ok(())
}
