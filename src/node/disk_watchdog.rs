//! The thread that watches the disk, and takes the node out of the cluster while it has stalled
//! or cannot be read ([`kvorum_membership::disk_stall`]).
//!
//! ```text
//!  disk calls ─► detector ─► status ─┬─► data links: closed and refused
//!      ▲            ▲                ├─► heartbeats: the wait time, and a goodbye
//!    probe ◄── peers' heartbeats     └─► clients, readiness, INFO, metrics
//! ```
//!
//! Without data links the node is fenced as a coordinator, and deposed in every Raft group. The
//! goodbye spares its peers the reconnect timeout. It returns like a node that was paused.
//!
//! Invariant: this thread never waits for the disk, or for a lock whose holder may. Any other
//! thread may be stuck. So it does not even log: standard error may be a file on that disk.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kvorum_base::fsync::FsyncPolicy;
use kvorum_membership::disk_stall::{DiskVerdict, PeerCover, StallDetector, UNREADABLE_WAIT_MS};
use kvorum_membership::heartbeat::GossipReport;
use kvorum_peer::state::DownReason;
use kvorum_runtime::thread::{self, Thread};
use kvorum_runtime::time::sleep;
use kvorum_runtime::{error, info, warn};
use kvorum_storage::log::disk::{FileMode, local_disk};
use kvorum_storage::log::timed_disk::DiskCalls;

use super::Node;
use super::cluster::disk_state::SharedDiskState;

const TICK_MS: u64 = 100;

/// The file in the data directory that a probe writes and removes.
const PROBE_FILE: &str = "probe";

/// The state of the watchdog thread.
#[derive(Debug, Default)]
pub struct DiskWatchdog {
    detector: StallDetector,
    /// Counts ticks, so it stands still while the process is paused.
    now_ms: u64,
    probe: Option<Thread>,
}

impl DiskWatchdog {
    /// Watches the disk for as long as `node` lives.
    ///
    /// # Errors
    /// The thread cannot be started.
    pub fn spawn(node: &Arc<Node>) -> io::Result<()> {
        let (node, mut watchdog) = (Arc::downgrade(node), DiskWatchdog::default());
        let watch = move || {
            while let Some(node) = node.upgrade() {
                watchdog.tick(&node);
                thread::sleep(Duration::from_millis(TICK_MS));
            }
        };
        thread::spawn("disk-watchdog", watch).map(drop)
    }

    fn tick(&mut self, node: &Node) {
        let cluster = &node.cluster;
        self.now_ms += TICK_MS;
        let replies_await_sync = node.executor.groups.is_any()
            || node.engine.log.as_ref().is_some_and(|log| log.fsync() == FsyncPolicy::Always);
        let verdict = self.detector.on_sample(
            self.now_ms,
            cluster.disk.timeout_ms(),
            DiskCalls::of_process().sample(TICK_MS),
            replies_await_sync,
            &|wait_ms_max| cluster.peer_cover(wait_ms_max),
        );
        publish(node, verdict);
        let is_suspect = verdict.wait_ms > 0 || verdict.must_step_down;
        if is_suspect {
            control_links(node, verdict);
        }
        // An idle disk looks healthy. A slow peer compares itself with this one.
        let is_slow = |peer: &GossipReport| (1..UNREADABLE_WAIT_MS).contains(&peer.disk_wait_ms);
        if is_suspect
            || DiskCalls::of_process().has_failed_read()
            || cluster.live_reports().values().any(is_slow)
        {
            self.start_probe(node.engine.node_state.dir());
        }
    }

    fn start_probe(&mut self, dir: &Path) {
        if self.probe.as_ref().is_none_or(Thread::is_finished) {
            let path = dir.join(PROBE_FILE);
            self.probe = thread::spawn("disk-probe", move || probe(&path)).ok();
        }
    }
}

/// Watches the disk while the data directory is opened, when there is no node yet that could step
/// down. Drop the future before the watchdog starts: both advance the clock of the disk calls.
pub async fn watch_startup(disk: Arc<SharedDiskState>) {
    let (mut detector, mut now_ms) = (StallDetector::default(), 0);
    loop {
        sleep(Duration::from_millis(TICK_MS)).await;
        now_ms += TICK_MS;
        let sample = DiskCalls::of_process().sample(TICK_MS);
        let verdict =
            detector.on_sample(now_ms, disk.timeout_ms(), sample, true, &|_| PeerCover::None);
        let mut has_stalled = false;
        disk.update(|status| has_stalled = status.record(verdict));
        if has_stalled {
            let wait_ms = verdict.wait_ms;
            let report = move || error!(wait_ms, "disk has stalled; the start waits for it");
            let _ = thread::spawn("disk-report", report);
        }
    }
}

fn publish(node: &Node, verdict: DiskVerdict) {
    let before = node.cluster.disk.status().verdict;
    node.cluster.disk.update(|status| {
        status.record(verdict);
        if verdict.must_step_down != before.must_step_down {
            status.relinking_since = before.must_step_down.then(|| node.cluster.monotonic_now());
            node.update_client_gate(status);
        }
    });
    let state = |it: DiskVerdict| (it.is_stalled, it.is_unreadable, it.must_step_down);
    if state(verdict) != state(before) {
        let _ = thread::spawn("disk-report", move || log_change(verdict));
    }
}

fn log_change(DiskVerdict { wait_ms, is_stalled, is_unreadable, must_step_down, .. }: DiskVerdict) {
    match (is_stalled, must_step_down) {
        (false, true) if is_unreadable => {
            error!("disk cannot be read; stepping down so that peers take over")
        }
        (false, false) if is_unreadable => {
            error!("disk cannot be read; no peer can take over, so requests may fail")
        }
        (true, true) => error!(wait_ms, "disk has stalled; stepping down so that peers take over"),
        (true, false) => {
            error!(wait_ms, "disk has stalled; no peer can take over, so requests may wait")
        }
        (false, true) => warn!("disk answers again, but has stalled repeatedly; returning later"),
        (false, false) => info!("disk answers again; resuming service"),
    }
}

/// Closes the data links, or else keeps them open although their readers wait for the disk.
fn control_links(node: &Node, verdict: DiskVerdict) {
    let Some(links) = node.replication.running() else { return };
    for link in links.peers().filter_map(|peer| links.outbox(peer)) {
        match verdict.must_step_down {
            true => link.close(DownReason::DiskStalled),
            false => link.keep_alive(),
        }
    }
}

/// Repeats a failed read, and makes each kind of call once. Of those only the duration matters: an
/// error is an answer too.
fn probe(path: &Path) {
    DiskCalls::of_process().retry_failed_read();
    let disk = local_disk();
    if let Ok(file) = disk.open_or_create(path, FileMode::Normal) {
        let _ = file.write_at(0, b"\n");
        let _ = file.sync();
        let _ = file.read_at(0, &mut [0]);
        let _ = disk.remove(path);
    }
}
