//! KV.BACKUP: one node collects all keys of the cluster for its client.
//!
//! ```text
//!  run:      plan ─► drain: every member ─► begin: each source ─► read … ─► end
//!  source:                                  an instant ─► a thread encodes blocks
//! ```
//!
//! A vnode's *source* is its coordinator or leader. A transaction has one coordinator, so it is whole
//! at that node's instant. The source has every write that was acknowledged before the run: each member
//! has delivered its stream and hints, and the vnode is settled. A leader instead waits as for a read.
//! A backup that tolerates it reads a vnode without either from the best copy that it can reach.
//! A [feed] repeats the run for the keys that have changed.

mod backlog;
mod encoder;
pub mod feed;
mod feed_source;
mod last_rounds;
mod message;
mod plan;
pub mod run;
mod source;

use crate::cluster::Cluster;
use crate::engine::Engine;
use crate::linear::LinearService;
use crate::repair::RepairService;
use crate::replication::Replication;
use crate::request::Executor;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;
use kvorum_transfer::feed::FollowerKind;

use backlog::BacklogUsage;
use feed_source::FeedSource;
use last_rounds::LastRounds;
use source::Capture;

/// The kind of report as which the nodes send these requests.
pub const REPORT_KIND: &[u8] = b"backup";

/// What a backup may lack, rather than fail.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BackupTolerance {
    /// The backup must be complete.
    Nothing,
    /// The last writes in other regions than a source's. A feed gets them when they arrive.
    OtherRegions,
    /// The last writes, and the keys that a restore has yet to write.
    Stale,
    /// Also the keys of which no intact copy is reachable.
    Partial,
}

/// This node's parts of the running backups, and the time of the last good one.
pub struct Backups {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    linear: Arc<LinearService>,
    repair: Arc<RepairService>,
    captures: Mutex<BTreeMap<u64, Arc<Capture>>>,
    feeds: Mutex<BTreeMap<u64, Arc<FeedSource>>>,
    backlogs: Arc<BacklogUsage>,
    last_ms: AtomicU64,
    last_rounds: LastRounds,
}

impl Backups {
    pub(super) fn new(
        executor: &Arc<Executor>,
        linear: &Arc<LinearService>,
        repair: &Arc<RepairService>,
    ) -> Backups {
        let last_ms = AtomicU64::new(executor.engine.node_state.last_backup().0);
        Backups {
            engine: executor.engine.clone(),
            cluster: executor.cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            linear: linear.clone(),
            repair: repair.clone(),
            captures: Mutex::default(),
            backlogs: Arc::default(),
            last_ms,
            feeds: Mutex::default(),
            last_rounds: LastRounds::load(&executor.engine.node_state),
        }
    }

    /// When the last good backup began, of those that this node was told of; 0 without any.
    pub fn last(&self) -> UnixMs {
        UnixMs(self.last_ms.load(Ordering::Relaxed))
    }

    /// When the last round that such a follower has stored began. `None` if it has stopped in good
    /// order, or long ago.
    pub fn last_round(&self, kind: FollowerKind) -> Option<UnixMs> {
        self.last_rounds.get(kind)
    }

    /// The ids of the histories of this node's data. A cluster that has begun again empty has others.
    pub fn history_ids(&self) -> Vec<u64> {
        self.cluster.histories.ids()
    }
}
