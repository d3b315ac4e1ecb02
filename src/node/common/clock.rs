//! The node's time, for dots, TTLs and watermarks. In a cluster it
//! comes from a majority (`cluster::time`) of the wall clocks. The sans-I/O layers take its
//! value as an argument.

use kvorum_base::time::UnixMs;
use kvorum_runtime::node_time;
use kvorum_runtime::time::{Instant, unix_time};

/// The node's time.
pub fn now() -> UnixMs {
    UnixMs(node_time::now().as_millis() as u64)
}

/// The same for a caller that has just read the monotonic clock.
#[inline]
pub(crate) fn at(now: Instant) -> UnixMs {
    UnixMs(node_time::at(now).as_millis() as u64)
}

/// This machine's wall clock: one vote on the time, which may be wrong.
pub(crate) fn wall() -> UnixMs {
    UnixMs(unix_time().as_millis() as u64)
}
