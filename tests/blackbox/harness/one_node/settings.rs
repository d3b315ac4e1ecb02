//! The victim starts with settings that the others lack.

use rustix::process::Signal;

use crate::platform::Cut;

use super::fault::{Fault, Precondition};
use super::ledger::ClientMode;
use super::trial::{GC_ROUND_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("policy", policy).given(Precondition::Limits("--maxmemory 1mb")),
    Fault::new("limit", limit).given(Precondition::Limits(CACHE)),
    Fault::new("no-limit", no_limit).given(Precondition::Limits(CACHE_ON_DISK)),
    Fault::new("cluster", cluster),
    Fault::new("local", local),
];

/// Limits that the clients do not reach.
const CACHE: &str = "--maxmemory 100mb --maxdisk 900mb --maxmemory-policy allkeys-lru";

/// The same, but the data exceeds the memory.
const CACHE_ON_DISK: &str = "--maxmemory 1mb --maxdisk 900mb --maxmemory-policy allkeys-lru";

/// Settings that must be the same on all nodes.
const CLUSTER_SETTINGS: [&str; 7] =
    ["--n 2", "--n 5", "--w 1", "--w 3", "--vnodes 8", "--cluster another", "--secret another"];

/// Settings that may differ, with values that lack their unit or are otherwise extreme.
const LOCAL_SETTINGS: [&str; 14] = [
    "--request-timeout-ms 2",
    "--stream-backlog-size 1mb",
    "--stream-backlog-age 1",
    "--exchange-interval 0",
    "--exchange-rate 32",
    "--hints-max 256",
    "--remove-lost-after 1",
    "--appendfsync no",
    "--disk-stall-timeout 1",
    "--segment-size 1mb",
    "--lanes 3",
    "--accept-damage yes",
    "--databases 1",
    "--timeout 1",
];

/// Restarts the victim with these flags. It may refuse them.
fn restart_with(trial: &mut Trial<'_>, flags: &str) -> Result<(), String> {
    trial.stop_victim()?;
    trial.nodes.set_own_flags(trial.victim, flags);
    match trial.launch(trial.victim) {
        // The simulation reports an invalid setting before there is a process.
        Err(why) if !flags.is_empty() => trial.nodes.log(&why),
        outcome => outcome?,
    }
    trial.await_load(trial.victim)
}

/// Lets the victim coordinate if it is next in line, and checks that the status names `setting`.
fn serve_and_correct(trial: &mut Trial<'_>, setting: &str) -> Result<(), String> {
    trial.serve(4);
    let is_admitted = trial.is_victim_admitted();
    // The limits of a node that stores nothing do not matter.
    if !is_admitted || trial.nodes.number(trial.victim, "quorum", "vnodes_held")? > 0 {
        trial.check_status(if is_admitted { setting } else { "" });
    }
    if let Some(coordinator) = trial.coordinator().filter(|&id| is_admitted && id != trial.victim) {
        trial.stop(coordinator, Signal::TERM)?;
        trial.serve(GC_ROUND_S);
        trial.start(coordinator)?;
    }
    trial.serve(GC_ROUND_S);
    if trial.rng.bool() {
        trial.isolate_victim(Cut::Reset);
        trial.serve(GC_ROUND_S);
        trial.reconnect_victim();
        trial.serve(2);
    }
    restart_with(trial, "")
}

/// All nodes have more data than memory, and only the victim may evict.
fn policy(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.write_large_values(3 << 19);
    let policy = trial.pick(&["allkeys-lru", "allkeys-lfu", "allkeys-random", "volatile-ttl"]);
    restart_with(trial, &format!("--maxmemory-policy {policy}"))?;
    serve_and_correct(trial, "policy")
}

/// All nodes may evict, and only the victim has a limit that the data exceeds.
fn limit(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.write_large_values(3 << 19);
    let (setting, value) =
        trial.pick(&[("maxmemory", "100"), ("maxmemory", "1mb"), ("maxdisk", "900")]);
    restart_with(trial, &format!("--{setting} {value}"))?;
    serve_and_correct(trial, setting)
}

/// The victim lacks a limit, and at first hears of only some of the others' settings.
fn no_limit(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.write_large_values(3 << 19);
    let (setting, late) = (trial.pick(&["maxmemory", "maxdisk"]), trial.witness());
    trial.stop(late, Signal::TERM)?;
    restart_with(trial, &format!("--{setting} 0"))?;
    trial.serve(GC_ROUND_S);
    trial.start(late)?;
    serve_and_correct(trial, setting)
}

fn cluster(trial: &mut Trial<'_>) -> Result<(), String> {
    let level = if trial.setup.level == "eventual" { "quorum" } else { "eventual" };
    let flags = match trial.rng.u8(..4) {
        0 => format!("--level {level}"),
        // It takes itself for a single node.
        1 => format!("--members {}", trial.nodes.member(trial.victim)),
        _ => trial.pick(&CLUSTER_SETTINGS).to_owned(),
    };
    trial.set_victim_client(ClientMode::Unjudged);
    restart_with(trial, &flags)?;
    trial.serve(2 * GC_ROUND_S);
    // The stored topology overrides some flags, and the number of members limits N.
    if trial.nodes.check_membership().is_err() {
        trial.check_without_victim()?;
    }
    trial.stop_victim()?;
    trial.set_victim_client(ClientMode::Judged);
    restart_with(trial, "")?;
    trial.await_victim_or_wipe()
}

fn local(trial: &mut Trial<'_>) -> Result<(), String> {
    let flags = Vec::from_iter(LOCAL_SETTINGS.into_iter().filter(|_| trial.rng.bool()));
    trial.stop_victim()?;
    trial.nodes.set_own_flags(trial.victim, &flags.join(" "));
    trial.start(trial.victim)?;
    trial.serve(GC_ROUND_S);
    trial.isolate_victim(Cut::Reset);
    trial.serve(GC_ROUND_S);
    trial.reconnect_victim();
    trial.serve(GC_ROUND_S);
    restart_with(trial, "")
}
