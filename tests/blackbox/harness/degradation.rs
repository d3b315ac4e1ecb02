//! A fault of one member that lasts for a whole round, while the others must keep serving.
//!
//! ```text
//!  begin ─► hold ─► short faults of the others ─► hold ─► end
//! ```
//!
//! It lasts for an amount of work and not for a time, so a slow machine tests as much as a fast one.

use std::time::Duration;

use fastrand::Rng;
use rustix::process::Signal;

use crate::platform::{Cut, Instant, thread};

use super::conditions::MAXMEMORY;
use super::nodes::Nodes;
use super::schedule::{Fault, Observer};
use super::{WITHIN, eventually, liveness};

/// Requests that are acknowledged first, so that the member has keys that will be deleted.
const WARM_UP_REQUESTS: u64 = 300;

/// Writes, and also deletes, that a member must acknowledge while it is cut off, if it can.
const LONE_REQUESTS_MIN: usize = 5;

/// Less than the time after which a stalled exchange restarts.
const SETTLED_WITHIN: Duration = Duration::from_secs(30);

const HOLD_MAX: Duration = Duration::from_secs(240);
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(crate) struct Degradation {
    fault: Fault,
    member: usize,
    since: Instant,
    /// The other members.
    pub(crate) healthy: Vec<usize>,
}

impl Degradation {
    pub(crate) fn begin(
        fault: Fault,
        nodes: &mut Nodes,
        observer: &dyn Observer,
        rng: &mut Rng,
    ) -> Result<Degradation, String> {
        observer.await_requests(nodes, WARM_UP_REQUESTS)?;
        let mut healthy = nodes.ids();
        let (any, prefers_target) = (healthy[rng.usize(..healthy.len())], rng.u8(..3) > 0);
        let member = observer.target(nodes).filter(|_| prefers_target).unwrap_or(any);
        healthy.retain(|&id| id != member);
        nodes.log(&format!("{}: n{member}", fault.name()));
        match fault {
            Fault::AwayDead => nodes.stop(member, Signal::KILL)?,
            Fault::AwayCutOff => {
                nodes.set_absent(Some((member, if rng.bool() { Cut::Stall } else { Cut::Reset })));
            }
            _ => nodes.testbed.set_disk_full(member, true),
        }
        let degradation = Degradation { fault, member, since: Instant::now(), healthy };
        degradation.hold(nodes, observer, false)?;
        Ok(degradation)
    }

    /// Call when the short faults have healed.
    pub(crate) fn end(self, nodes: &mut Nodes, observer: &dyn Observer) -> Result<(), String> {
        for &id in &self.healthy {
            eventually("the majority is ready", WITHIN, || nodes.request(id, "KV.READY"))?;
        }
        self.hold(nodes, observer, self.fault != Fault::FullDisk)?;
        for &id in &self.healthy {
            await_settled(nodes, id)?;
        }
        nodes.log(&format!("n{} returns", self.member));
        match self.fault {
            Fault::AwayDead => nodes.launch(self.member)?,
            Fault::AwayCutOff => nodes.set_absent(None),
            _ => nodes.testbed.set_disk_full(self.member, false),
        }
        Ok(())
    }

    /// Checks liveness until the healthy members have taken enough writes. The keys that are written
    /// during an absence exceed the memory, and those on a full disk its preallocated segments.
    fn hold(
        &self,
        nodes: &Nodes,
        observer: &dyn Observer,
        must_reach_limits: bool,
    ) -> Result<(), String> {
        let load = observer.bulk_load().expect("a degraded cluster has a bulk load");
        let work = if self.fault == Fault::FullDisk { MAXMEMORY / 4 } else { MAXMEMORY * 3 / 4 };
        let (start, goal) = (Instant::now(), load.key_bytes(&self.healthy) + work);
        loop {
            if self.fault == Fault::FullDisk {
                // Compaction frees space.
                nodes.testbed.set_disk_full(self.member, true);
            }
            liveness::check_writes(nodes, &self.healthy)?;
            liveness::check_limits(nodes, &self.healthy, liveness::resume_within())?;
            let lone_requests = observer.lone_requests(nodes, self.member, self.since);
            let lacking = if load.key_bytes(&self.healthy) < goal {
                "the majority took too few writes"
            } else if must_reach_limits && !liveness::has_reached_limits(nodes, &self.healthy) {
                "the limits were not reached"
            } else if self.fault == Fault::AwayCutOff
                && lone_requests.is_some_and(|count| count < LONE_REQUESTS_MIN)
            {
                "the member that is cut off took too few writes or deletes at W=1"
            } else {
                return Ok(());
            };
            if start.elapsed() > HOLD_MAX {
                return Err(format!("within {HOLD_MAX:?} {lacking}"));
            }
            thread::sleep(CHECK_INTERVAL);
        }
    }
}

/// Repair yields to the load, so its duration depends on the machine. It must keep settling vnodes.
fn await_settled(nodes: &Nodes, id: usize) -> Result<(), String> {
    let mut fewest = u64::MAX;
    while fewest > 0 {
        fewest = eventually("no exchange is stuck", SETTLED_WITHIN, || {
            match nodes.number(id, "quorum", "vnodes_unsettled")? {
                count if count < fewest => Ok(count),
                count => Err(format!("n{id} has {count} unsettled vnodes")),
            }
        })?;
    }
    Ok(())
}
