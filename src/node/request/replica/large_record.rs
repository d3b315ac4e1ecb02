//! Merges large replicated records in the background, while later writes continue.
//!
//! ```text
//!  link ─► small ─► part ─► small ─► part ─► small …   merged and acknowledged on arrival
//!                    └────────────────┴─► complete ─► blocking thread ─► acknowledged
//! ```
//!
//! Merges commute, so only the client that wrote the large record waits for it. No [GC
//! watermark](kvorum_anti_entropy::gc_watermark) rises past it until it is stored.

use std::time::Duration;

use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_causality::watermark::Watermark;
use kvorum_peer::stream_receiver::BackgroundMerge;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::timeout;

use super::ReplicaReceiver;
use super::dependent_record::SharedWaitingRecords;
use super::merge::MergeResult;
use crate::request::Executor;

/// Keepalive interval: a peer that receives nothing for longer may time the write out.
const KEEPALIVE_INTERVAL: Duration = Duration::from_millis(200);

/// A large record that is being received in fragments.
#[derive(Debug)]
pub(crate) struct PartialRecord {
    /// Its position in the peer's stream.
    pub(crate) position: BackgroundMerge,
    pub(crate) vnode: VnodeId,
    pub(crate) size: usize,
    pub(crate) record: Vec<u8>,
}

impl ReplicaReceiver {
    /// Merges a fully received record from `peer`. `may_drop` is whether the peer knows that this
    /// node may store nothing. `propagate` is called if no other node will send the record to the
    /// other replicas.
    pub(crate) fn merge_large_record(
        &self,
        peer: MemberIndex,
        complete: PartialRecord,
        (may_drop, waiting): (bool, SharedWaitingRecords),
        propagate: impl FnOnce(VnodeId) + Send + 'static,
    ) {
        let Some(node) = self.executor.upgrade() else { return };
        let PartialRecord { position, vnode, .. } = complete;
        node.replication.begin_large_merge(peer);
        spawn(async move {
            let executor = node.clone();
            let mut merged = spawn_blocking(move || {
                let merged = executor.merge_and_commit(&complete);
                if merged.lacks_base {
                    executor.receiver.add_waiting_record(peer, &waiting, &complete);
                }
                merged
            });
            let merged = loop {
                match timeout(KEEPALIVE_INTERVAL, &mut merged).await {
                    Ok(merged) => break merged.unwrap_or_default(),
                    Err(_) => node.replication.send_merge_keepalive(peer),
                }
            };
            if merged.is_orphan {
                // The other replicas may have run their exchanges in the meantime.
                propagate(vnode);
            }
            let is_done = !merged.lacks_base && (merged.is_stored || may_drop);
            node.replication.end_large_merge(peer, position, is_done);
            if !is_done && !merged.lacks_base {
                // The record is resent on the next link.
                node.replication.close_link(peer);
            }
        });
    }
}

impl Executor {
    /// Merges the record and reports whether it is in the WAL.
    fn merge_and_commit(&self, complete: &PartialRecord) -> MergeResult {
        let mut batch = self.batch();
        self.begin(&mut batch);
        let merged = self.receiver.merge_direct(
            &mut batch,
            complete.vnode,
            &complete.record,
            &Watermark::NONE,
        );
        let is_stored =
            self.commit_batch_blocking(&mut batch).is_ok() && !self.engine.is_ignoring_changes();
        MergeResult { is_stored: is_stored && !merged.lacks_base, ..merged }
    }
}
