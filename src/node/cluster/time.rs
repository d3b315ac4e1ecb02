//! Sets the [node's time](crate::common::clock) to that of the
//! [majority](kvorum_membership::majority_time), and knows whether a peer has confirmed it.

use std::time::Duration;

use tokio::sync::watch;

use kvorum_base::time::MonotonicMs;
use kvorum_membership::majority_time::{DECIDING_PEERS, ROUNDING_MS, TimeSource};
use kvorum_runtime::node_time;
use kvorum_runtime::time::{Instant, sleep, unix_time};
use kvorum_runtime::warn;

use super::Cluster;

/// How long a starting node waits for the clocks of the peers that it has links to.
const STARTUP_CLOCK_WAIT: Duration = Duration::from_secs(5);

/// Larger steps of the time are logged.
const LOGGED_STEP_MIN: Duration = Duration::from_millis(500);

/// The state of the node's time.
#[derive(Debug)]
pub(crate) struct TimeState {
    is_confirmed: watch::Sender<bool>,
}

impl TimeState {
    /// The state at the start, which may follow an internal restart.
    pub(super) fn new() -> TimeState {
        node_time::follow_wall_clock();
        TimeState { is_confirmed: watch::Sender::new(false) }
    }

    /// Applies a decision of the gossip, whose monotonic time is `monotonic` at `now`.
    pub(crate) fn set_source(&self, source: TimeSource, now: Instant, monotonic: MonotonicMs) {
        let (wall, before) = (unix_time(), node_time::at(now));
        match source {
            TimeSource::WallClock => node_time::follow_wall_clock(),
            TimeSource::Monotonic(offset_ms) => {
                let time_ms = monotonic.0.saturating_add_signed(offset_ms);
                // Only the wall clock has the microseconds.
                let is_wall = time_ms.abs_diff(wall.as_millis() as u64) <= ROUNDING_MS;
                node_time::set(if is_wall { wall } else { Duration::from_millis(time_ms) }, now);
            }
        }
        self.is_confirmed.send_replace(true);
        let after = node_time::at(now);
        if after.abs_diff(before) > LOGGED_STEP_MIN {
            let step_ms = after.as_millis() as i64 - before.as_millis() as i64;
            warn!(step_ms, "most clocks show another time; this node's time and its TTLs follow");
        }
    }

    /// Whether a peer has confirmed the time, or there is none. Until then the time is only this
    /// machine's wall clock, so the node must promise nothing and delete no expired key.
    pub(crate) fn is_confirmed(&self) -> bool {
        *self.is_confirmed.borrow()
    }

    /// Waits for that. The time then stays confirmed.
    pub(crate) async fn wait_until_confirmed(&self) {
        // The sender outlives this call.
        let _ = self.is_confirmed.subscribe().wait_for(|&is_confirmed| is_confirmed).await;
    }
}

/// Waits briefly for the first heartbeats of the linked peers, so that a wall clock that is wrong
/// at the start dates no write.
pub(crate) async fn wait_for_peer_clocks(cluster: &Cluster) {
    let deadline = Instant::now() + STARTUP_CLOCK_WAIT;
    loop {
        let (linked, mut heard) =
            (cluster.peers().filter(|&peer| cluster.has_link(peer)).count(), 0);
        cluster.update_gossip(|gossip, _| heard = gossip.clocks_heard(), drop);
        if heard >= linked.min(DECIDING_PEERS) || Instant::now() >= deadline {
            return;
        }
        sleep(Duration::from_millis(5)).await;
    }
}
