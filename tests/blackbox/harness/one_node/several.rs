//! Faults of the files of several nodes. In each, every acknowledged write stays on a member's
//! disk, so it must end up on the replicas or in a set-aside file.
//!
//! A group of level `linear` stops instead, which [`lost_disks`](crate::harness::lost_disks) checks.

use rustix::process::Signal;

use super::fault::Fault;
use super::files::{age_log, remove_oldest_segment, swap_dir, while_frozen};
use super::ledger::ClientMode;
use super::operator::replace_member;
use super::setup::Setup;
use super::trial::{GC_ROUND_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("replace-while-unmounted", replace_while_unmounted)
        .only_if(|setup| setup.has_repair() && setup.nodes == 3),
    Fault::new("old-copy-after-move", old_copy_after_move).only_if(Setup::has_repair),
    Fault::new("oldest-segments", oldest_segments).only_if(Setup::has_repair),
    Fault::new("older-directories", older_directories).only_if(Setup::has_repair),
    Fault::new("region-after-wait", region_after_wait).only_if(|setup| setup.regions == 2),
];

/// While one member is stopped, the victim is lost for good, and the third starts without its
/// volume. That is mounted again after the victim has been replaced.
fn replace_while_unmounted(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.ledger.rules().allows_stale_reads = true;
    let mut others = trial.others();
    trial.rng.shuffle(&mut others);
    let (lost, stopped, unmounted) = (trial.victim, others[0], others[1]);
    trial.stop(stopped, Signal::TERM)?;
    trial.serve(4);
    trial.set_victim_client(ClientMode::Stopped);
    trial.pause_clients();
    [lost, unmounted].into_iter().try_for_each(|id| trial.stop(id, Signal::KILL))?;
    let volume = trial.nodes.testbed.take_dir(unmounted);
    others.iter().try_for_each(|&id| trial.start(id))?;
    trial.serve(GC_ROUND_S);
    others.iter().for_each(|&id| trial.attempt(id, &format!("KV.GIVEUP n{lost}")));
    trial.serve(3);
    let change = replace_member(trial, lost, stopped)?;
    trial.nodes.await_removal(lost, &change)?;
    trial.resume_clients();
    trial.serve(2 * GC_ROUND_S);
    trial.converge()?;
    trial.stop(unmounted, Signal::TERM)?;
    swap_dir(trial, unmounted, volume);
    trial.start(unmounted)
}

/// All nodes move to new volumes. Later the victim returns to a copy from before that.
fn old_copy_after_move(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.ledger.rules().allows_stale_reads = true;
    let (ids, victim) = (trial.nodes.ids(), trial.victim);
    trial.pause_clients();
    ids.iter().try_for_each(|&id| trial.stop(id, Signal::TERM))?;
    let backup = trial.nodes.testbed.copy_dir(victim);
    for id in ids {
        swap_dir(trial, id, trial.nodes.testbed.copy_dir(id));
        trial.start(id)?;
    }
    trial.converge()?;
    trial.serve(3 * GC_ROUND_S);
    trial.converge()?;
    trial.stop(victim, Signal::TERM)?;
    swap_dir(trial, victim, backup);
    trial.start(victim)
}

/// The victim and another node of its region.
fn draw_pair(trial: &mut Trial<'_>) -> [usize; 2] {
    let mut neighbours = trial.nodes.region_of(trial.victim);
    neighbours.retain(|&id| id != trial.victim);
    [trial.victim, trial.pick(&neighbours)]
}

/// Stops two nodes when all replicas have all writes, changes their files, and starts them.
fn damage_pair(
    trial: &mut Trial<'_>,
    pair: [usize; 2],
    mut damage: impl FnMut(&mut Trial<'_>, usize),
) -> Result<(), String> {
    trial.pause_clients();
    trial.nodes.await_convergence()?;
    trial.ledger.rules().allows_stale_reads = true;
    for id in pair {
        let signal = trial.pick(&[Signal::TERM, Signal::KILL]);
        trial.stop(id, signal)?;
        damage(trial, id);
    }
    pair.into_iter().try_for_each(|id| trial.start(id))?;
    trial.resume_clients();
    Ok(())
}

fn oldest_segments(trial: &mut Trial<'_>) -> Result<(), String> {
    let pair = draw_pair(trial);
    age_log(trial, &pair)?;
    damage_pair(trial, pair, remove_oldest_segment)
}

/// Each of two nodes returns to a copy, to a snapshot or to an empty directory.
fn older_directories(trial: &mut Trial<'_>) -> Result<(), String> {
    let pair = draw_pair(trial);
    let mut older = Vec::from(pair.map(|id| {
        let kind = trial.rng.u8(..4);
        while_frozen(trial, id, |trial| match kind {
            0 => None,
            1 => Some(trial.nodes.testbed.copy_dir(id)),
            _ => Some(trial.nodes.testbed.snapshot_dir(id)),
        })
    }));
    trial.serve(2 * GC_ROUND_S);
    damage_pair(trial, pair, |trial, id| match older.remove(0) {
        Some(dir) => drop(swap_dir(trial, id, dir)),
        None => trial.nodes.wipe(id),
    })
}

/// A region loses all its disks. Clients count only the writes that WAIT has seen in the other.
fn region_after_wait(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.pause_clients();
    trial.ledger.rules().awaited_replicas = Some(3);
    trial.converge()?;
    trial.ledger.rules().allows_stale_reads = true;
    trial.check_serving()?;
    trial.serve(GC_ROUND_S);
    let region = trial.nodes.region_of(trial.victim);
    region.iter().try_for_each(|&id| trial.stop(id, Signal::KILL))?;
    trial.serve(GC_ROUND_S);
    for id in region {
        trial.nodes.wipe(id);
        trial.start(id)?;
    }
    Ok(())
}
