//! Replica side of dependent records: drives the [waiting records](super::waiting_records) of a
//! link.

use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Weak};
use std::time::Duration;

use crate::common::batch::Batch;
use crate::request::Executor;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::MemberIndex;
use kvorum_causality::watermark::Watermark;
use kvorum_peer::message::Message;
use kvorum_peer::outbox::Outbox;
use kvorum_peer::stream_receiver::BackgroundMerge;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{block_in_place, spawn};
use kvorum_runtime::time::sleep;
use kvorum_storage::store::txn::TxnGuard;
use kvorum_value::entry::Entry;
use kvorum_value::record::{decode_key, decode_with_seed, is_dependent, is_txn};

use super::ReplicaReceiver;
use super::large_record::PartialRecord;
use super::screening::StateSender;
use super::waiting_records::{WAIT_MS, WaitingRecords};

/// The waiting records of a link, shared by its reader and a timer task.
pub(crate) type SharedWaitingRecords = Arc<Mutex<WaitingRecords>>;

impl ReplicaReceiver {
    /// Retries the records from `peer` that wait. Returns those to acknowledge once `batch` is
    /// committed.
    pub(crate) fn retry_waiting_records(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        shared: &SharedWaitingRecords,
    ) -> Vec<BackgroundMerge> {
        let mut waiting = shared.lock();
        if waiting.is_empty() {
            return Vec::new();
        }
        let (sender, mut has_failed) = (StateSender { peer, watermark: &Watermark::NONE }, false);
        let done = waiting.retry(|vnode, bytes, may_wait| {
            // A transaction's other records are due once the entries have arrived.
            let as_direct = (!may_wait && is_txn(bytes)).then_some(sender);
            let merged = self.merge_encoded(batch, vnode, bytes, as_direct);
            has_failed |=
                !merged.is_stored && !merged.lacks_base && self.accepts_changes_for(vnode);
            !merged.lacks_base
        });
        if has_failed {
            // All are resent on the next link.
            self.replication.close_link(peer);
            return Vec::new();
        }
        self.watch(peer, shared, &mut waiting);
        done
    }

    /// Adds a large record that has been found to wait outside the link's reader.
    pub(super) fn add_waiting_record(
        &self,
        peer: MemberIndex,
        shared: &SharedWaitingRecords,
        large: &PartialRecord,
    ) {
        let mut waiting = shared.lock();
        waiting.add(large.position, large.vnode, &large.record, self.cluster.monotonic_now());
        self.watch(peer, shared, &mut waiting);
    }

    /// Makes sure that the entries of records that go on waiting are requested.
    fn watch(
        &self,
        peer: MemberIndex,
        shared: &SharedWaitingRecords,
        waiting: &mut WaitingRecords,
    ) {
        if let Some(link) = self.replication.outbox(peer).filter(|_| !waiting.is_empty()) {
            self.request_entries(&link, waiting);
            if !std::mem::replace(&mut waiting.has_timer, true) {
                spawn(run_timer(self.executor.clone(), peer, link, Arc::downgrade(shared)));
            }
        }
    }

    fn request_entries(&self, link: &Outbox, waiting: &mut WaitingRecords) {
        let (routes, now) = (&self.cluster.routes, self.cluster.monotonic_now());
        let is_replica = |vnode| routes.receives_writes(vnode, routes.me());
        let Some((id, keys)) = waiting.take_due(now, is_replica) else { return };
        self.metrics.entries_requested.add(keys.len() as u64);
        for (nth, key) in keys.iter().enumerate() {
            let id = if nth + 1 == keys.len() { id } else { 0 };
            // If the link is down, the records are resent on the next one.
            let _ = link.send(&Message::EntryRequest { id, key });
        }
    }
}

/// Whether one of the verified `records` of a transaction could not be merged. Changes nothing.
#[cold]
pub(super) fn is_any_base_missing(
    txn: &mut TxnGuard<'_>,
    seed: HashSeed,
    records: &[&[u8]],
) -> io::Result<bool> {
    let mut by_key = BTreeMap::<_, Vec<&[u8]>>::new();
    for bytes in records {
        by_key.entry(decode_key(bytes).expect("it is verified")).or_default().push(bytes);
    }
    let decode = |bytes| decode_with_seed(bytes, seed).expect("it is verified").1;
    for (key, records) in by_key {
        // The key's later ones build on it.
        let Some(first) = records.iter().position(|it| is_dependent(it)) else { continue };
        let stored = |txn: &TxnGuard<'_>| txn.read(key).and_then(|keys| keys.entry(key));
        let mut entry = match stored(txn) {
            Some(entry) => entry,
            None => {
                block_in_place(|| txn.load(key))?;
                stored(txn).unwrap_or_else(Entry::new)
            }
        };
        records[..first].iter().for_each(|bytes| _ = decode(bytes).merge_into(&mut entry));
        if decode(records[first]).lacks_base_in(&entry) {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Requests the entries of records that have waited too long, and tells the peer that its writes
/// are not lost, until none waits.
async fn run_timer(
    executor: Weak<Executor>,
    peer: MemberIndex,
    link: Arc<Outbox>,
    shared: Weak<Mutex<WaitingRecords>>,
) {
    while !link.is_closed() {
        sleep(Duration::from_millis(WAIT_MS / 2)).await;
        let (Some(executor), Some(shared)) = (executor.upgrade(), shared.upgrade()) else { return };
        let mut waiting = shared.lock();
        if waiting.is_empty() {
            waiting.has_timer = false;
            return;
        }
        executor.receiver.request_entries(&link, &mut waiting);
        executor.replication.send_merge_keepalive(peer);
    }
}
