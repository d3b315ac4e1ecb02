//! Merges large replicated records in the background, while later writes continue.
//!
//! ```text
//!  link ─► small ─► part ─► small ─► part ─► small …   merged and acknowledged on arrival
//!                    └────────────────┴─► complete ─► blocking thread ─► acknowledged
//! ```
//!
//! Merges commute, so only the client that wrote the large record waits for it. No [GC
//! watermark](kvorum_anti_entropy::gc_watermark) rises past it until it is stored. A transaction
//! arrives in one piece, and [holds](super::waiting_records) the later writes of its keys.

use std::time::Duration;

use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_causality::watermark::Watermark;
use kvorum_peer::message::Message;
use kvorum_peer::stream_receiver::BackgroundMerge;
use kvorum_runtime::task::{spawn, spawn_blocking};
use kvorum_runtime::time::timeout;
use kvorum_value::record::{decode_txn, is_dependent, is_slow_to_merge};

use super::ReplicaReceiver;
use super::dependent_record::SharedWaitingRecords;
use super::merge::MergeResult;
use super::screening::StateSender;
use crate::engine::data_loss::LogOutage;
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
    /// Whether it is a transaction that holds later writes.
    pub(crate) is_holding: bool,
}

impl ReplicaReceiver {
    /// Takes write `number` of a live stream for a merge in the background, if it is a transaction
    /// with a large collection. One of many small records would lock most vnodes anyway.
    #[cold]
    pub(crate) fn begin_large_txn(
        &self,
        (peer, number): (MemberIndex, u64),
        vnode: VnodeId,
        bytes: &[u8],
        waiting: &SharedWaitingRecords,
    ) -> Option<PartialRecord> {
        let parts = decode_txn(bytes)?.ok()?;
        let is_suitable = parts.iter().any(|part| is_slow_to_merge(part))
            && !parts.iter().any(|part| is_dependent(part));
        if !is_suitable || !waiting.lock().begin_background_txn(bytes) {
            return None;
        }
        self.begin_replicated(peer, vnode);
        let position = self.replication.incoming(peer).defer(number);
        let (size, record) = (bytes.len(), bytes.to_vec());
        Some(PartialRecord { position, vnode, size, record, is_holding: true })
    }

    /// Merges a fully received record from `peer`, which knows that this node stores nothing during
    /// `outage`. `propagate` is called if no other node will send the record to the other replicas.
    pub(crate) fn merge_large_record(
        &self,
        peer: MemberIndex,
        complete: PartialRecord,
        (outage, waiting): (Option<LogOutage>, SharedWaitingRecords),
        propagate: impl FnOnce(VnodeId) + Send + 'static,
    ) {
        let Some(node) = self.executor.upgrade() else { return };
        let PartialRecord { position, vnode, is_holding, .. } = complete;
        if !is_holding && waiting.lock().must_hold(&complete.record) {
            return self.add_waiting_record(peer, &waiting, &complete);
        }
        node.replication.incoming(peer).begin_merge();
        spawn(async move {
            let (executor, held) = (node.clone(), waiting.clone());
            let mut merged = spawn_blocking(move || {
                let merged = executor.merge_and_commit(peer, &complete);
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
            let may_drop = node.engine.log_outages.may_drop_writes(outage);
            let is_done = !merged.lacks_base && (merged.is_stored || may_drop);
            node.replication.end_large_merge(peer, position, is_done);
            if is_done && is_holding && held.lock().end_background_txn() {
                // The answer makes the link's reader retry the held records.
                node.replication.outbox(peer).inspect(|link| _ = link.send(&Message::AckRequest));
            }
            if !is_done && !merged.lacks_base {
                // The record is resent on the next link.
                node.replication.close_link(peer);
            }
        });
    }
}

impl Executor {
    /// Merges the record and reports whether it is in the WAL.
    fn merge_and_commit(&self, peer: MemberIndex, complete: &PartialRecord) -> MergeResult {
        let mut batch = self.batch();
        self.begin(&mut batch);
        let sender = StateSender { peer, watermark: &Watermark::NONE };
        let merged =
            self.receiver.merge_direct(&mut batch, complete.vnode, &complete.record, sender);
        let is_stored =
            self.commit_batch_blocking(&mut batch).is_ok() && !self.engine.is_ignoring_changes();
        MergeResult { is_stored: is_stored && !merged.lacks_base, ..merged }
    }
}
