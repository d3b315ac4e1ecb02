//! An operator takes the steps that the manual or the status advises: too early, twice, or for the
//! wrong node. Each may be refused.

use crate::harness::{WITHIN, eventually};
use crate::platform::Cut;

use super::fault::Fault;
use super::files::{contents, oldest_segment};
use super::ledger::ClientMode;
use super::setup::Setup;
use super::trial::{GC_ROUND_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("give-up", |trial| misuse(trial, "KV.GIVEUP n#")),
    Fault::new("abandon", |trial| misuse(trial, "KV.CLUSTER ABANDON n# FOREVER")),
    Fault::new("recover", |trial| misuse(trial, "KV.LINEAR RECOVER")).only_if(Setup::is_linear),
    Fault::new("replace", replace),
    Fault::new("abort", abort).only_if(|setup| setup.nodes > 3 && setup.regions == 0),
    Fault::new("wipe", wipe),
    Fault::new("accept-damage", accept_damage),
    Fault::new("snapshot", snapshot),
];

/// Sends a command that is meant for a lost majority to one of the others, before and while the
/// victim is cut off. `#` stands for the victim, and then for a healthy node.
fn misuse(trial: &mut Trial<'_>, command: &str) -> Result<(), String> {
    for seconds in [0, 1, GC_ROUND_S, 1] {
        trial.serve(seconds);
        let witness = trial.witness();
        for id in [trial.victim, trial.witness()] {
            trial.attempt(witness, &command.replace('#', &id.to_string()));
        }
        trial.isolate_victim(Cut::Reset);
    }
    trial.serve(GC_ROUND_S);
    trial.check_serving()?;
    trial.reconnect_victim();
    Ok(())
}

/// Replaces `leaver` by a new node, through `witness`, and returns the change once it has ended.
pub(super) fn replace_member(
    trial: &mut Trial<'_>,
    leaver: usize,
    witness: usize,
) -> Result<String, String> {
    let joiner = trial.nodes.reserve();
    trial.nodes.place_beside(joiner, leaver);
    let change = format!("REPLACE n{leaver} n{}", trial.nodes.member(joiner));
    let commit = format!("KV.CLUSTER COMMIT {change}");
    trial.insist(witness, &commit)?;
    trial.attempt(witness, &commit);
    // A member that has not heard of the change yet would ask the group to admit the joiner again.
    for id in trial.nodes.ids().into_iter().filter(|id| ![leaver, joiner].contains(id)) {
        eventually("the members know the joiner", WITHIN, || {
            let status = trial.nodes.request(id, "KV.CLUSTER STATUS")?.text();
            if status.contains(&format!("\"n{joiner} ")) { Ok(()) } else { Err(status) }
        })?;
    }
    trial.launch(joiner)?;
    eventually("the change ends", WITHIN, || {
        let status = trial.nodes.request(witness, "KV.CLUSTER STATUS")?.text();
        if status.contains("change none") { Ok(change.clone()) } else { Err(status) }
    })
}

/// The victim is only cut off when it is replaced, and returns.
fn replace(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.isolate_victim(Cut::Reset);
    trial.serve(GC_ROUND_S);
    let witness = trial.witness();
    // It reaches its successor. In a larger cluster the two write as fallback replicas.
    trial.ledger.rules().allows_stale_reads |=
        trial.setup.level == "eventual" && trial.nodes.ids().len() > 3;
    let change = replace_member(trial, trial.victim, witness)?;
    trial.reconnect_victim();
    trial.serve(GC_ROUND_S);
    trial.set_victim_client(ClientMode::Stopped);
    trial.stop_victim()?;
    trial.nodes.await_removal(trial.victim, &change)
}

/// The victim is drained by mistake.
fn abort(trial: &mut Trial<'_>) -> Result<(), String> {
    let (victim, witness) = (trial.victim, trial.witness());
    trial.insist(witness, &format!("KV.CLUSTER COMMIT WEIGHT n{victim} 0"))?;
    for _ in 0..2 {
        let seconds = trial.rng.u64(..2);
        trial.serve(seconds);
        trial.attempt(witness, "KV.CLUSTER ABORT");
    }
    trial.converge()?;
    trial.attempt(witness, &format!("KV.CLUSTER COMMIT WEIGHT n{victim} 1"));
    Ok(())
}

/// A healthy node is started empty, and again before it is refilled.
fn wipe(trial: &mut Trial<'_>) -> Result<(), String> {
    for seconds in [trial.rng.u64(..3), 0] {
        trial.stop_victim()?;
        trial.nodes.wipe(trial.victim);
        trial.start(trial.victim)?;
        trial.serve(seconds);
    }
    Ok(())
}

/// The damage is accepted although the others could repair it.
fn accept_damage(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.nodes.set_own_flags(trial.victim, "--accept-damage yes");
    oldest_segment(trial)
}

/// Only the victim returns to the snapshot of its SAVE.
fn snapshot(trial: &mut Trial<'_>) -> Result<(), String> {
    let victim = trial.victim;
    trial.insist(victim, "SAVE")?;
    trial.serve(2 * GC_ROUND_S);
    trial.stop_victim()?;
    let (dir, files) = (trial.nodes.testbed.data_dir(victim), contents(trial, victim));
    drop(trial.nodes.testbed.take_dir(victim));
    for (path, bytes) in files {
        if let Ok(name) = path.strip_prefix(dir.join("snapshot")) {
            trial.nodes.testbed.write_file(victim, &dir.join(name), &bytes);
        }
    }
    trial.start(victim)?;
    trial.await_victim_or_wipe()
}
