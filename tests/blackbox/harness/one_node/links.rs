//! Faults of the links between the victim and the others.

use std::collections::BTreeSet;
use std::iter;

use rustix::process::Signal;

use crate::harness::{WITHIN, eventually};
use crate::platform::{Cut, Instant};
use crate::support::client::Value;

use super::clients::PADDING_SIZE;
use super::fault::{Fault, Precondition};
use super::setup::Setup;
use super::trial::{LONG_FAULT_S, Trial};

pub(super) const FAULTS: &[Fault] = &[
    Fault::new("cut", cut),
    Fault::new("one-way", one_way),
    Fault::new("one-peer", one_peer),
    Fault::new("slow", |trial| throttle(trial, 32 << 10)),
    Fault::new("lagging", |trial| throttle(trial, 4 << 10)),
    Fault::new("reset", reset),
    Fault::new("half-open", half_open),
    Fault::new("one-peer-write", write_where_expired).only_if(Setup::has_repair),
    Fault::new("one-peer-evict", evict_where_volatile)
        .only_if(Setup::has_repair)
        .given(Precondition::Limits("--maxmemory 1mb")),
];

/// The number of hashes whose TTL is removed behind a cut link.
const CARTS: usize = 16;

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

/// Cuts one link of the victim, and removes TTLs at one end of it. Then `act` runs for the other
/// end, with the hashes whose PERSIST was acknowledged. Those must keep their field.
fn persist_behind_cut(
    trial: &mut Trial<'_>,
    ttl_s: u64,
    act: impl FnOnce(&mut Trial<'_>, usize, &[String]),
) -> Result<(), String> {
    let began = Instant::now();
    let mut ends = [trial.victim, trial.witness()];
    trial.have_been_away.insert(ends[1]);
    trial.rng.shuffle(&mut ends);
    let ([near, far], series) = (ends, trial.rng.u32(..));
    let mut keys = Vec::from_iter((0..CARTS).map(|nth| format!("cart:{series}:{nth}")));
    for key in &keys {
        trial.insist(near, &format!("HSET {key} item 1"))?;
        trial.insist(near, &format!("EXPIRE {key} {ttl_s}"))?;
    }
    trial.converge()?;
    let how = trial.pick(&[Cut::Stall, Cut::Reset]);
    trial.nodes.log(&format!("{how:?} between n{near} and n{far}"));
    trial.nodes.cut(&[(near, far), (far, near)].into(), how);
    trial.serve(LONG_FAULT_S.saturating_sub(began.elapsed().as_secs()));
    keys.retain(|key| trial.nodes.request(far, &format!("PERSIST {key}")) == Ok(Value::Integer(1)));
    if keys.is_empty() {
        return Err(format!("n{far} has removed no TTL"));
    }
    act(trial, near, &keys);
    trial.nodes.heal();
    trial.converge()?;
    for key in keys {
        let read = || trial.nodes.request(far, &format!("HGET {key} item"));
        if eventually("a key is read", WITHIN, read)? != Value::bulk("1") {
            return Err(format!("{key} has lost its field after PERSIST at n{far}"));
        }
    }
    Ok(())
}

fn write_where_expired(trial: &mut Trial<'_>) -> Result<(), String> {
    // So shortly before the deadline that an exchange is unlikely to bring the PERSIST.
    persist_behind_cut(trial, LONG_FAULT_S + 3, |trial, near, keys| {
        trial.serve(4);
        for key in keys {
            let script = format!("EVAL return(redis.call('HSET',KEYS[1],'seen',1)) 1 {key}");
            let command = if trial.rng.bool() { script } else { format!("HSET {key} seen 1") };
            trial.attempt(near, &command);
        }
    })
}

/// Only the keyspace of the hashes may be evicted, so the clients' stories stay valid.
fn evict_where_volatile(trial: &mut Trial<'_>) -> Result<(), String> {
    trial.insist(trial.victim, "KV.KEYSPACE CREATE cart: POLICY volatile-lru")?;
    persist_behind_cut(trial, 3_600, |trial, near, _| {
        for nth in 0..(5 << 18) / PADDING_SIZE {
            let text = iter::repeat_with(|| trial.rng.alphanumeric()).take(PADDING_SIZE);
            let command = format!("SET cart:{nth} {} EX 3600", String::from_iter(text));
            // A rejected write only leaves less to evict.
            let _ = trial.nodes.request(near, &command);
        }
        trial.serve(2);
    })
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
