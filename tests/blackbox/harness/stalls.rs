//! Clusters of all levels whose disks hang or are slow, and whose name server is slow. Clients,
//! short faults and safety checks are the usual ones.

use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::platform::{Instant, thread};
use crate::support::disk_delay::{ALL_CALLS, DiskDelay, SYNCS, WRITES};

use super::degraded::AnySetup;
use super::nodes::Nodes;
use super::schedule::{Fault, Observer, STALLS};
use super::{Plan, eventually, linear, liveness, regions};

/// Longer than `disk-stall-timeout` and a failover.
const STALL: Duration = Duration::from_secs(8);

const UNREADY_WITHIN: Duration = Duration::from_secs(15);

pub(crate) fn setups() -> Vec<AnySetup> {
    let sharded = AnySetup::Linear(linear::SHARDED_SETUPS[0]);
    let cold = linear::SETUPS.into_iter().filter(|setup| setup.has_blobs).map(AnySetup::Linear);
    AnySetup::all()
        .chain(cold)
        .chain([sharded])
        .chain(regions::setups().into_iter().take(3))
        .collect()
}

/// A disk that hangs and another stall, and then any faults until `duration` is over.
pub(crate) fn draw_plan(seed: u64, duration: Duration) -> Plan {
    let other = STALLS[seed as usize % STALLS.len()];
    Plan { conditions: None, opening: vec![Fault::HungDisk, other], duration }
}

/// Begins one of [`STALLS`] at `node`, and checks that the cluster copes.
pub(super) fn begin(
    fault: Fault,
    node: usize,
    nodes: &mut Nodes,
    observer: &dyn Observer,
    rng: &mut Rng,
) -> Result<(), String> {
    let others = Vec::from_iter(nodes.ids().into_iter().filter(|&id| id != node));
    match fault {
        Fault::HungDisk => {
            let calls = [SYNCS, WRITES, ALL_CALLS][rng.usize(..3)];
            let policies = if calls == SYNCS { 2 } else { 3 };
            set_fsync(nodes, ["always", "everysec", "no"][rng.usize(..policies)])?;
            // Any other node may store none of the keys in use.
            let is_written_to = others.len() == 2 || observer.target(nodes) == Some(node);
            set_delay(nodes, node, DiskDelay::hang(calls));
            thread::sleep(STALL);
            liveness::check_writes(nodes, &others)?;
            if is_written_to { await_unready(nodes, node) } else { Ok(()) }
        }
        Fault::SlowDisk => {
            set_fsync(nodes, if rng.bool() { "always" } else { "everysec" })?;
            set_delay(nodes, node, DiskDelay { calls: SYNCS, ms: rng.u32(200..7_000) });
            thread::sleep(STALL);
            Ok(())
        }
        Fault::SlowDisks => {
            set_fsync(nodes, "everysec")?;
            let delay = DiskDelay { calls: SYNCS, ms: rng.u32(3_000..8_000) };
            nodes.ids().into_iter().for_each(|id| set_delay(nodes, id, delay));
            check_none_steps_down(nodes)
        }
        _ => {
            // For the rest of the run, so that later restarts and joins meet it too.
            nodes.testbed.set_lookup_time(Duration::from_millis(rng.u64(2_500..6_000)));
            nodes.stop(node, Signal::KILL)?;
            nodes.launch(node)?;
            nodes.await_ready()
        }
    }
}

/// Makes all disks healthy.
pub(super) fn end(nodes: &mut Nodes) {
    nodes.ids().into_iter().for_each(|id| set_delay(nodes, id, DiskDelay::default()));
}

fn set_delay(nodes: &mut Nodes, id: usize, delay: DiskDelay) {
    nodes.log(&format!("n{id}: {delay:?}"));
    nodes.testbed.set_disk_delay(id, delay);
}

fn set_fsync(nodes: &Nodes, policy: &str) -> Result<(), String> {
    let command = format!("CONFIG SET appendfsync {policy}");
    nodes.log(&command);
    nodes.ids().into_iter().try_for_each(|id| nodes.request(id, &command).map(drop))
}

fn await_unready(nodes: &Nodes, id: usize) -> Result<(), String> {
    eventually("the node whose disk hangs is not ready", UNREADY_WITHIN, || {
        match nodes.request(id, "KV.READY") {
            Err(why) if why.contains("NOTREADY") && why.contains("disk") => Ok(()),
            other => Err(format!("{other:?}")),
        }
    })
}

fn check_none_steps_down(nodes: &Nodes) -> Result<(), String> {
    let start = Instant::now();
    while start.elapsed() < STALL {
        for id in nodes.ids() {
            if nodes.info(id, "persistence", "disk_stepped_down").as_deref() == Ok("1") {
                return Err(format!("n{id} has stepped down, although all disks are as slow"));
            }
        }
        thread::sleep(Duration::from_millis(500));
    }
    Ok(())
}
