//! The time of the node that this process runs: the wall clock, or the monotonic clock plus an
//! offset. The node decides which, and sets the offset from the clocks of its cluster.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

#[cfg(any(test, feature = "simulation"))]
use super::simulator;
use super::time::{Instant, unix_time};

/// The time of one process.
#[derive(Debug, Default)]
pub(crate) struct NodeTime {
    origin: OnceLock<Instant>,
    /// The time at `origin`, in microseconds since 1970. 0 stands for the wall clock.
    origin_us: AtomicU64,
}

static OF_PROCESS: NodeTime = NodeTime { origin: OnceLock::new(), origin_us: AtomicU64::new(0) };

impl NodeTime {
    #[inline]
    fn read(&self, now: impl FnOnce() -> Instant) -> Duration {
        match (self.origin_us.load(Ordering::Acquire), self.origin.get()) {
            (0, _) | (_, None) => unix_time(),
            (origin_us, Some(&origin)) => Duration::from_micros(origin_us) + (now() - origin),
        }
    }

    fn set(&self, time: Duration, at: Instant) {
        let at_origin = time.saturating_sub(at - *self.origin.get_or_init(|| at));
        let origin_us = u64::try_from(at_origin.as_micros()).unwrap_or(u64::MAX);
        self.origin_us.store(origin_us.max(1), Ordering::Release);
    }
}

#[inline]
fn with_own<T>(act: impl FnOnce(&NodeTime) -> T) -> T {
    if_simulated!(act(&simulator::node_time()));
    act(&OF_PROCESS)
}

/// The node's time, since 1970.
#[inline]
pub fn now() -> Duration {
    with_own(|time| time.read(Instant::now))
}

/// The same for a caller that has just read the monotonic clock.
#[inline]
pub fn at(now: Instant) -> Duration {
    with_own(|time| time.read(|| now))
}

/// Makes the node's time run with the monotonic clock, and be `time` at `at`.
pub fn set(time: Duration, at: Instant) {
    with_own(|own| own.set(time, at));
}

/// Makes the node's time follow the wall clock, as it does at first.
pub fn follow_wall_clock() {
    with_own(|own| own.origin_us.store(0, Ordering::Release));
}
