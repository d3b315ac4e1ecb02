//! Liveness checks: healthy nodes take writes, and stay within their limits.

use std::io::{self, ErrorKind};
use std::time::Duration;

use crate::platform::{Instant, thread};
use crate::support::client::{Client, Value};
use crate::support::env::env_or;

use super::conditions::{Limits, MAXDISK, MAXMEMORY};
use super::nodes::Nodes;
use super::{PREFIX, eventually};

/// A request hangs if it takes longer than this, which is longer than any pause.
pub(crate) const REPLY_TIMEOUT: Duration = Duration::from_secs(25);

/// Enough keys to meet every coordinator.
const PROBE_KEYS: usize = 16;

/// The tombstones of the last few seconds come on top of `maxmemory`, and here the load replaces
/// all keys in that time.
const MEMORY_MAX: u64 = 2 * MAXMEMORY;

/// The program, its buffers and the allocator's reserves come on top of that.
const RESIDENT_MAX: u64 = MEMORY_MAX + (160 << 20);

/// How soon writes must succeed again. `scripts/faults.sh` requires 5 seconds; the default allows
/// for a machine that is short of processors.
pub(crate) fn resume_within() -> Duration {
    Duration::from_secs(env_or("FAULT_RESUME_SECONDS", 15))
}

/// Whether a client gave up waiting, as opposed to losing its connection.
pub(crate) fn is_hang(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::TimedOut)
}

/// Each of the `healthy` nodes, which are a majority, must take a write of each probe key in time.
pub(crate) fn check_writes(nodes: &Nodes, healthy: &[usize]) -> Result<(), String> {
    let (start, within) = (Instant::now(), resume_within());
    let probe = |(id, address)| {
        let mut keys: Vec<String> =
            (0..PROBE_KEYS).map(|nth| format!("{PREFIX}probe:{id}:{nth}")).collect();
        eventually(&format!("n{id} takes writes"), within, || {
            let writes = keys.iter().map(|key| vec!["SET", key, "1"]);
            let replies = Client::connect_within(address, within)
                .and_then(|mut client| client.pipeline(writes));
            let replies = replies.map_err(|error| error.to_string())?;
            let mut has_failed = replies.iter().map(|reply| *reply != Value::ok());
            keys.retain(|_| has_failed.next() == Some(true));
            let failure = replies.iter().find(|reply| **reply != Value::ok());
            failure.map_or(Ok(()), |reply| Err(format!("{}: {reply:?}", keys[0])))
        })?;
        let took = start.elapsed();
        if took > within { Err(format!("n{id} took writes only after {took:.1?}")) } else { Ok(()) }
    };
    thread::scope(|scope| {
        let probed = nodes.client_addresses().into_iter().filter(|(id, _)| healthy.contains(id));
        let probes: Vec<_> = probed.map(|node| scope.spawn(move || probe(node))).collect();
        probes.into_iter().try_for_each(|probe| probe.join().expect("no probe panics"))
    })
}

/// These nodes may exceed their limits only briefly, until eviction or compaction has caught up.
pub(crate) fn check_limits(nodes: &Nodes, ids: &[usize], within: Duration) -> Result<(), String> {
    let disk_max = match nodes.limits() {
        Limits::None => return Ok(()),
        Limits::Memory(_) => u64::MAX,
        Limits::MemoryAndDisk(_) => MAXDISK,
    };
    ids.iter().try_for_each(|&id| {
        eventually(&format!("n{id} is within its limits"), within, || {
            let memory = nodes.number(id, "memory", "used_memory")?;
            let resident = nodes.number(id, "memory", "used_memory_rss")?;
            let disk = nodes.testbed.allocated_bytes(id);
            let usage = format!("n{id} uses {memory} bytes, {resident} resident, {disk} on disk");
            nodes.log(&usage);
            let is_within = memory <= MEMORY_MAX && resident <= RESIDENT_MAX && disk <= disk_max;
            if is_within { Ok(()) } else { Err(usage) }
        })
    })
}

/// Whether one of these nodes has reached the limits, so that the checks prove something.
pub(crate) fn has_reached_limits(nodes: &Nodes, ids: &[usize]) -> bool {
    let has_any = |section, field| {
        ids.iter().any(|&id| nodes.number(id, section, field).is_ok_and(|count| count > 0))
    };
    match nodes.limits() {
        Limits::None => true,
        Limits::Memory(_) => has_any("stats", "evicted_keys"),
        Limits::MemoryAndDisk(_) => {
            has_any("stats", "evicted_keys") && has_any("memory", "cold_keys")
        }
    }
}
