//! The state of this node's disk and of its peers' disks ([`kvorum_membership::disk_stall`]).
//!
//! Invariant: nothing here takes a lock that a thread may hold while it waits for the disk.

use std::collections::BTreeMap;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::watch;

use kvorum_base::id::{MemberIndex, NodeId, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_membership::disk_stall::{DiskVerdict, PeerCover};
use kvorum_membership::heartbeat::GossipReport;
use kvorum_runtime::lock::Mutex;

use super::Cluster;

/// This node's disk, and what the node has done about it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskStatus {
    /// What this node concludes about its disk.
    pub verdict: DiskVerdict,
    /// Since when the node has been waiting for its links, after it had stepped down.
    pub(crate) relinking_since: Option<MonotonicMs>,
    /// Stalls since the process started.
    pub stalls: u64,
}

impl DiskStatus {
    /// Takes the detector's verdict. Returns whether a stall begins with it.
    pub(crate) fn record(&mut self, verdict: DiskVerdict) -> bool {
        let has_stalled = verdict.is_stalled && !self.verdict.is_stalled;
        self.verdict = verdict;
        self.stalls += u64::from(has_stalled);
        has_stalled
    }

    /// Whether the node serves no data, and is not quorum-eligible.
    pub fn has_stepped_down(&self) -> bool {
        self.verdict.must_step_down || self.relinking_since.is_some()
    }

    /// Why the disk makes the node unready, phrased to follow "this node …".
    pub fn unready_reason(&self) -> Option<&'static str> {
        match self.has_stepped_down() {
            true if self.verdict.is_unreadable => {
                Some("has stepped down because it cannot read its disk")
            }
            true => Some("has stepped down because its disk has stalled"),
            false => self.verdict.is_hung.then_some("waits for its disk, which has stalled"),
        }
    }
}

/// What the disk watchdog shares with the rest of the node.
#[derive(Debug, Default)]
pub struct SharedDiskState {
    status: watch::Sender<DiskStatus>,
    timeout_ms: AtomicU64,
    /// The reports of the live peers. A copy, because the gossip thread may wait for the disk
    /// while it holds its own.
    peers: Mutex<BTreeMap<NodeId, GossipReport>>,
}

impl SharedDiskState {
    /// The current status.
    pub fn status(&self) -> DiskStatus {
        *self.status.borrow()
    }

    /// Waits for a status that `is_wanted`. Cancel-safe.
    pub async fn wait_for(&self, is_wanted: fn(&DiskStatus) -> bool) {
        // The sender lives as long as `self`.
        let _ = self.status.subscribe().wait_for(is_wanted).await;
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut DiskStatus)) {
        self.status.send_if_modified(|status| {
            let before = *status;
            change(status);
            *status != before
        });
    }

    /// Sets `disk-stall-timeout`.
    pub fn set_timeout(&self, timeout: Duration) {
        self.timeout_ms.store(timeout.as_millis() as u64, Ordering::Relaxed);
    }

    pub(crate) fn timeout_ms(&self) -> u64 {
        self.timeout_ms.load(Ordering::Relaxed)
    }

    /// Records the report of a live peer, or with `None` that it is not alive.
    pub(crate) fn set_peer(&self, peer: NodeId, report: Option<GossipReport>) {
        match report {
            Some(report) => self.peers.lock().insert(peer, report),
            None => self.peers.lock().remove(&peer),
        };
    }
}

impl Cluster {
    /// The reports of the peers that are alive.
    pub(crate) fn live_reports(&self) -> BTreeMap<MemberIndex, GossipReport> {
        let peers = self.disk.peers.lock();
        peers
            .iter()
            .filter_map(|(node, report)| Some((self.routes.index(*node)?, *report)))
            .collect()
    }

    /// The error reply to a request that has done nothing, because a value cannot be read. If this
    /// node is about to step down for that, or can restore the value from a peer, a retry succeeds.
    pub(crate) fn read_error_text(&self, why: &io::Error) -> String {
        let steps_down = why.raw_os_error().is_some()
            && self.disk.timeout_ms() > 0
            && self.peer_cover(0) == PeerCover::Full;
        let is_repaired = why.kind() == io::ErrorKind::InvalidData && self.routes.members() > 1;
        let code = if steps_down || is_repaired { "TRYAGAIN" } else { "ERR" };
        format!("{code} the value is on disk and cannot be read: {why}")
    }

    /// How well the peers whose disks take at most `wait_ms_max` can serve without this node.
    pub(crate) fn peer_cover(&self, wait_ms_max: u64) -> PeerCover {
        let mut fast = self.live_reports();
        fast.retain(|_, report| u64::from(report.disk_wait_ms) <= wait_ms_max);
        let is_covered = |vnode: VnodeId| {
            let replicas = self.routes.replicas(vnode);
            let plan = self.quorum().default_for(replicas.len());
            let required = match self.is_default_linear() {
                true => replicas.len() / 2 + 1,
                false => usize::from(plan.write_required().max(plan.read_required())),
            };
            let reports = replicas.iter().filter_map(|peer| fast.get(peer));
            reports.filter(|report| report.counting).count() >= required
        };
        let mut main =
            self.replica_vnodes().take_while(|vnode| vnode.0 < self.routes.main_vnodes());
        if fast.is_empty() {
            PeerCover::None
        } else if main.all(is_covered) {
            PeerCover::Full
        } else {
            PeerCover::Partial
        }
    }
}
