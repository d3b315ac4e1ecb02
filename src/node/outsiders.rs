//! Nodes that know the secret and take themselves for initial members, although the cluster does
//! not list them. They cannot join that way, so the status names them.

use std::collections::{BTreeMap, BTreeSet};

use kvorum_base::id::NodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_runtime::lock::Mutex;

/// How long a node is remembered after it has tried to link. It retries much sooner.
const MEMORY_MS: u64 = 15_000;

/// The outsiders of one node, each with the time of its last attempt.
#[derive(Debug, Default)]
pub(super) struct Outsiders(Mutex<BTreeMap<NodeId, MonotonicMs>>);

impl Outsiders {
    pub(super) fn record(&self, node: NodeId, now: MonotonicMs) {
        self.0.lock().insert(node, now);
    }

    pub(super) fn recent(&self, now: MonotonicMs) -> BTreeSet<NodeId> {
        let mut attempts = self.0.lock();
        attempts.retain(|_, last| now.since(*last) < MEMORY_MS);
        attempts.keys().copied().collect()
    }
}
