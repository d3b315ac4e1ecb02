//! Nodes run the previous release, which only real processes can. Keys get TTLs only once every
//! node is upgraded, since that release may lose them.

use rustix::process::Signal;

use super::fault::{Fault, Precondition};
use super::trial::{GC_ROUND_S, Trial};
use super::{clock, links, process};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("upgraded-last", upgraded_last).given(Precondition::OldRelease),
    Fault::new("upgraded-first", upgraded_first).given(Precondition::OldRelease),
    Fault::new("clock-has-jumped", clock_has_jumped).given(Precondition::OldRelease),
];

/// Upgrades these nodes one by one.
fn upgrade(trial: &mut Trial<'_>, ids: &[usize]) -> Result<(), String> {
    for &id in ids {
        trial.stop(id, Signal::TERM)?;
        trial.nodes.upgrade(id);
        trial.start(id)?;
        trial.serve(2);
        trial.converge()?;
    }
    trial.ledger.rules().has_ttls = trial.nodes.next_to_upgrade().is_none();
    Ok(())
}

/// The victim is away while the releases are mixed.
fn upgrade_in_two_steps(
    trial: &mut Trial<'_>,
    first: &[usize],
    last: &[usize],
) -> Result<(), String> {
    upgrade(trial, first)?;
    if trial.rng.bool() { links::cut(trial) } else { process::killed(trial) }?;
    trial.serve(GC_ROUND_S);
    trial.converge()?;
    upgrade(trial, last)
}

fn upgraded_last(trial: &mut Trial<'_>) -> Result<(), String> {
    upgrade_in_two_steps(trial, &trial.others(), &[trial.victim])
}

fn upgraded_first(trial: &mut Trial<'_>) -> Result<(), String> {
    upgrade_in_two_steps(trial, &[trial.victim], &trial.others())
}

/// The coordinator's clock was two hours ahead before the upgrade.
fn clock_has_jumped(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.victim = trial.coordinator().ok_or("there is no coordinator")?;
    clock::set_offset(trial, 7_200);
    trial.serve(6);
    clock::set_offset(trial, 0);
    trial.serve(GC_ROUND_S);
    let mut ids = trial.nodes.ids();
    trial.rng.shuffle(&mut ids);
    upgrade(trial, &ids)
}
