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

mod message;
pub(crate) mod run;
mod source;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use crate::base::time::UnixMs;
use crate::runtime::lock::Mutex;
use crate::storage::node_state::NodeState;

use source::Capture;

/// The kind of report as which the nodes send these requests.
pub(crate) const REPORT_KIND: &[u8] = b"backup";

/// This node's parts of the running backups, and the time of the last good one.
pub(crate) struct Backups {
    captures: Mutex<BTreeMap<u64, Arc<Capture>>>,
    last_ms: AtomicU64,
}

impl Backups {
    pub(super) fn new(state: &NodeState) -> Backups {
        Backups { captures: Mutex::default(), last_ms: AtomicU64::new(state.last_backup().0) }
    }

    /// When the last good backup began, of those that this node was told of; 0 without any.
    pub(crate) fn last(&self) -> UnixMs {
        UnixMs(self.last_ms.load(Ordering::Relaxed))
    }
}
