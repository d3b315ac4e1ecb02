//! Faults of the links between the victim and the others.

use std::collections::BTreeSet;

use rustix::process::Signal;

use crate::platform::Cut;

use super::fault::Fault;
use super::trial::{LONG_FAULT_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("cut", cut),
    Fault::new("one-way", one_way),
    Fault::new("one-peer", one_peer),
    Fault::new("slow", |trial| throttle(trial, 32 << 10)),
    Fault::new("lagging", |trial| throttle(trial, 4 << 10)),
    Fault::new("reset", reset),
    Fault::new("half-open", half_open),
];

/// Cuts the victim off for longer than a short TTL.
pub(super) fn cut(trial: &mut Trial<'_>) -> Result<(), String> {
    let how = trial.pick(&[Cut::Stall, Cut::Reset]);
    trial.isolate_victim(how);
    trial.serve(LONG_FAULT_S);
    trial.check_serving()?;
    trial.reconnect_victim();
    Ok(())
}

fn one_way(trial: &mut Trial<'_>) -> Result<(), String> {
    let (victim, is_deaf) = (trial.victim, trial.rng.bool());
    let edge = |other| if is_deaf { (other, victim) } else { (victim, other) };
    let edges = trial.others().into_iter().map(edge).collect();
    cut_edges(trial, &edges, Cut::Stall)
}

fn one_peer(trial: &mut Trial<'_>) -> Result<(), String> {
    let (victim, peer) = (trial.victim, trial.witness());
    let how = trial.pick(&[Cut::Stall, Cut::Reset]);
    trial.have_been_away.insert(peer);
    cut_edges(trial, &[(victim, peer), (peer, victim)].into(), how)
}

fn cut_edges(
    trial: &mut Trial<'_>,
    edges: &BTreeSet<(usize, usize)>,
    how: Cut,
) -> Result<(), String> {
    trial.nodes.log(&format!("{how:?}: {edges:?}"));
    trial.nodes.cut(edges, how);
    trial.serve(LONG_FAULT_S);
    trial.check_serving()?;
    trial.nodes.heal();
    Ok(())
}

/// Heartbeats have their own connections, so they pass while the data waits.
fn throttle(trial: &mut Trial<'_>, rate: u64) -> Result<(), String> {
    trial.nodes.testbed.set_rate(trial.victim, Some(rate));
    trial.write_large_values(128 << 10);
    trial.serve(LONG_FAULT_S);
    trial.nodes.testbed.set_rate(trial.victim, None);
    Ok(())
}

fn reset(trial: &mut Trial<'_>) -> Result<(), String> {
    for _ in 0..5 {
        let (down_s, up_s) = (trial.rng.u64(..5), trial.rng.u64(1..3));
        trial.isolate_victim(Cut::Reset);
        trial.serve(down_s);
        trial.reconnect_victim();
        trial.serve(up_s);
    }
    Ok(())
}

/// The others keep connections whose far end is gone.
fn half_open(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.isolate_victim(Cut::Stall);
    trial.serve(1);
    trial.stop(trial.victim, Signal::KILL)?;
    trial.start(trial.victim)?;
    let seconds = trial.pick(&[1, LONG_FAULT_S]);
    trial.serve(seconds);
    trial.reconnect_victim();
    Ok(())
}
