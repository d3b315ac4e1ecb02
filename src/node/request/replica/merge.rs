//! Replica side: merges writes that other nodes coordinated into the local store.

use std::io;
use std::time::Duration;

use crate::common::ColdKeys;
use crate::common::batch::Batch;
use kvorum_anti_entropy::pending_sync::PendingSync;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::threshold::Threshold;
use kvorum_base::time::MonotonicMs;
use kvorum_causality::watermark::Watermark;
use kvorum_peer::state::DownReason;
use kvorum_ring::database::flush_marker_scope;
use kvorum_runtime::error;
use kvorum_runtime::task::{block_in_place, spawn};
use kvorum_runtime::time::sleep;
use kvorum_storage::log::prewrite::PrewrittenFrame;
use kvorum_storage::store::merge::MergeOutcome;
use kvorum_storage::store::off_lock_write::{self, KeySnapshot};
use kvorum_storage::store::txn::TxnGuard;
use kvorum_storage::store::vnode_write::VnodeWrite;
use kvorum_value::entry::Entry;
use kvorum_value::record::{self, LARGE_RECORD_SIZE, Record};

use super::ReplicaReceiver;
use super::dependent_record::{SharedWaitingRecords, is_any_base_missing};
use super::dispute_queue::{Dispute, DisputedState};
use super::screening::{IncomingState, Screening, StateSender};
use crate::request::offload::OFF_LOCK_ATTEMPTS;
use crate::request::txn::{SHORT_COMMANDS_MAX, sorted_vnodes};

/// Space for so many records of a transaction is reserved before any is known to be valid.
const TXN_RECORDS_RESERVED: usize = 16;

/// A decoded record is another copy of its values. A larger transaction therefore keeps only those
/// that exceed its size divided by [`LARGE_SHARE_DIVISOR`], and decodes the others again under the
/// locks.
const DECODED_SIZE_MAX: Threshold = Threshold { product: 16 << 20, tests: 4 << 10 };
const LARGE_SHARE_DIVISOR: usize = 8;

/// How long a link stays open after one of its writes has met a damaged value.
const REPAIR_PAUSE: Duration = Duration::from_secs(2);

/// The result of merging a peer's record.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct MergeResult {
    /// Whether this node has stored it.
    pub(crate) is_stored: bool,
    /// Whether it was new, and its author can no longer send it to the other replicas.
    pub(crate) is_orphan: bool,
    /// Whether it was a transaction, and had a new write.
    pub(crate) is_new_txn: bool,
    /// Whether it is not stored because it is, or contains, a dependent record without its base.
    pub(crate) lacks_base: bool,
}

impl MergeResult {
    fn of(merged: MergeOutcome) -> MergeResult {
        let lacks_base = merged == MergeOutcome::LacksBase;
        MergeResult {
            is_stored: !lacks_base && merged != MergeOutcome::Cold,
            lacks_base,
            ..MergeResult::default()
        }
    }
}

/// A verified record from a peer.
struct IncomingRecord<'r> {
    vnode: VnodeId,
    key: &'r [u8],
    /// `None` if it is decoded only for its merge.
    record: Option<&'r Record<'r>>,
    bytes: &'r [u8],
}

impl IncomingRecord<'_> {
    fn merge(&self, keys: &mut VnodeWrite<'_>, peer_watermark: &Watermark) -> MergeOutcome {
        match self.record {
            Some(record) => keys.merge_with_watermark(self.key, record, self.bytes, peer_watermark),
            None => self.decode_and_merge(keys, peer_watermark),
        }
    }

    #[cold]
    fn decode_and_merge(
        &self,
        keys: &mut VnodeWrite<'_>,
        peer_watermark: &Watermark,
    ) -> MergeOutcome {
        let (key, record) =
            record::decode_with_seed(self.bytes, keys.seed()).expect("it is verified");
        keys.merge_with_watermark(key, &record, self.bytes, peer_watermark)
    }
}

impl ReplicaReceiver {
    /// Merges write `number` of a peer's stream. If it or the value on disk is unreadable, it is
    /// not acknowledged and is resent on the next link.
    pub(crate) fn merge_replicated(
        &self,
        batch: &mut Batch,
        (peer, number): (MemberIndex, u64),
        vnode: VnodeId,
        bytes: &[u8],
        waiting: &SharedWaitingRecords,
    ) {
        self.begin_replicated(peer, vnode);
        if waiting.lock().must_hold(bytes) {
            let position = self.replication.incoming(peer).hold(number);
            return waiting.lock().add(position, vnode, bytes, self.waiting_since(peer));
        }
        let merged = self.merge_encoded(batch, vnode, bytes, None);
        if !merged.is_stored {
            self.on_unstored((peer, number), vnode, bytes, merged, waiting);
        }
    }

    /// Records that a write of `peer` is about to change `vnode`.
    #[inline]
    pub(super) fn begin_replicated(&self, peer: MemberIndex, vnode: VnodeId) {
        self.cluster.on_replicated_write(peer, vnode);
        self.cluster.unsettled.on_change(&self.engine.node_state, |pending| {
            self.accepts_changes_for(vnode)
                && pending.on_streamed_write(self.cluster.routes.node(peer))
        });
    }

    /// Keeps a write that was not stored from being acknowledged.
    #[cold]
    pub(super) fn on_unstored(
        &self,
        (peer, number): (MemberIndex, u64),
        vnode: VnodeId,
        bytes: &[u8],
        merged: MergeResult,
        waiting: &SharedWaitingRecords,
    ) {
        if merged.lacks_base {
            let position = self.replication.incoming(peer).defer(number);
            waiting.lock().add(position, vnode, bytes, self.waiting_since(peer));
        } else if self.accepts_changes_for(vnode) {
            self.replication.incoming(peer).defer(number);
            let is_damaged = self.engine.store.damage.key_count() > 0;
            match self.replication.outbox(peer).filter(|_| is_damaged) {
                // The answer that repairs the key may be behind this write.
                Some(link) => drop(spawn(async move {
                    sleep(REPAIR_PAUSE).await;
                    link.close(DownReason::Aborted);
                })),
                None => self.replication.close_link(peer),
            }
        }
    }

    /// When the wait of a record starts to count. Its base may be on its way from a third region.
    fn waiting_since(&self, peer: MemberIndex) -> MonotonicMs {
        MonotonicMs(self.cluster.monotonic_now().0 + self.replication.round_trip_ms(peer))
    }

    /// If not, this node is not quorum-eligible and recovers the vnode later: its WAL is failing,
    /// or it does not know the vnode's ring yet.
    pub(super) fn accepts_changes_for(&self, vnode: VnodeId) -> bool {
        !self.engine.is_ignoring_changes() && vnode.0 < self.cluster.routes.vnodes()
    }

    /// Merges a record that was sent outside the stream.
    pub(crate) fn merge_direct(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        bytes: &[u8],
        sender: StateSender<'_>,
    ) -> MergeResult {
        let merged = self.merge_encoded(batch, vnode, bytes, Some(sender));
        if merged.is_new_txn {
            self.cluster.unsettled.on_change(&self.engine.node_state, PendingSync::on_resent_txn);
        }
        merged
    }

    /// A record from a stream has no `sender`. Then the orphan check, which takes two
    /// locks, is skipped, and nothing is merged of a transaction that has to wait.
    pub(super) fn merge_encoded(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        bytes: &[u8],
        sender: Option<StateSender<'_>>,
    ) -> MergeResult {
        if !self.accepts_changes_for(vnode) {
            return MergeResult::default();
        }
        match bytes.len() > LARGE_RECORD_SIZE {
            // Move the runtime's other tasks to another thread meanwhile.
            true => block_in_place(|| self.decode_and_merge(batch, vnode, bytes, sender)),
            false => self.decode_and_merge(batch, vnode, bytes, sender),
        }
    }

    fn decode_and_merge(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        bytes: &[u8],
        sender: Option<StateSender<'_>>,
    ) -> MergeResult {
        let seed = self.engine.store.seed();
        if let Some(parts) = record::decode_txn(bytes) {
            return self.merge_txn(batch, vnode, &parts.unwrap_or_default(), sender.is_none());
        }
        let mut record = Record::UNSET;
        match record::decode_into(bytes, seed, &mut record) {
            Ok(key) if record.verify() => {
                if matches!(record, Record::FullState(_)) {
                    record.cache_digest(seed, seed.hash_key(key));
                }
                let before = sender.and_then(|_| self.orphan_check(vnode, key, &record));
                let mut merge = || match sender {
                    Some(sender) => self.merge(batch, vnode, key, &record, bytes, sender),
                    None => {
                        let streamed = IncomingRecord { vnode, key, record: Some(&record), bytes };
                        self.merge_all(batch, &[streamed], &Watermark::NONE)
                    }
                };
                // A flush may have to look at every key of the vnode.
                let merged =
                    if flush_marker_scope(key).is_some() { block_in_place(merge) } else { merge() };
                let is_orphan =
                    merged == MergeOutcome::Changed && self.has_new_orphans(vnode, key, before);
                return MergeResult { is_orphan, ..MergeResult::of(merged) };
            }
            Ok(_) => error!(vnode = vnode.0, "a peer sent a record that does not verify"),
            Err(reason) => error!(vnode = vnode.0, %reason, "a peer sent an unreadable record"),
        }
        MergeResult::default()
    }

    /// Merges `record`, encoded as `bytes`, into the local state of `key`, outside a stream. What it
    /// would remove by silence alone waits for a [dispute](super::screening).
    pub(crate) fn merge(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        key: &[u8],
        record: &Record<'_>,
        bytes: &[u8],
        sender: StateSender<'_>,
    ) -> MergeOutcome {
        let state = IncomingState { sender, vnode, key, record, bytes: Some(bytes) };
        let incoming = IncomingRecord { vnode, key, record: Some(record), bytes };
        match self.screen.screen(batch, state) {
            Ok(Screening::Merge) => self.merge_screened(batch, incoming, sender.watermark),
            Ok(Screening::MergeNewWrites) => self.merge_screened(batch, incoming, &Watermark::NONE),
            Ok(Screening::MergeInstead(entry)) => {
                let mut bytes = Vec::new();
                record::encode_full_state(&mut bytes, key, &entry);
                let corrected = IncomingRecord { record: None, bytes: &bytes, ..incoming };
                self.merge_screened(batch, corrected, sender.watermark)
            }
            Ok(Screening::Defer) => MergeOutcome::Done,
            Err(_) => MergeOutcome::Cold,
        }
    }

    fn merge_screened(
        &self,
        batch: &mut Batch,
        record: IncomingRecord<'_>,
        peer_watermark: &Watermark,
    ) -> MergeOutcome {
        let merged = self.merge_all(batch, &[record], peer_watermark);
        if merged == MergeOutcome::Changed {
            self.cluster.unsettled.on_change(&self.engine.node_state, PendingSync::on_key_repaired);
        }
        merged
    }

    /// Merges the state of a dispute that the peer has won. Returns whether that has succeeded.
    pub(crate) fn merge_disputed(&self, batch: &mut Batch, dispute: &Dispute) -> bool {
        let Dispute { vnode, ref key, ref peer_watermark, .. } = *dispute;
        match &dispute.state {
            DisputedState::Record(bytes) => {
                let record = IncomingRecord { vnode, key, record: None, bytes };
                self.merge_screened(batch, record, peer_watermark) != MergeOutcome::Cold
            }
            DisputedState::Assembled(entry) => self.executor.upgrade().is_some_and(|executor| {
                executor.merge_state(vnode, key, entry, peer_watermark).is_some()
            }),
        }
    }

    /// Takes back the values of a dispute that this node has lost. Returns whether it lacked any;
    /// `None` if its entry cannot be read.
    pub(crate) fn take_back(&self, batch: &mut Batch, dispute: &Dispute) -> Option<bool> {
        let (vnode, key, store) = (dispute.vnode, &dispute.key, &self.engine.store);
        let theirs = match &dispute.state {
            DisputedState::Assembled(entry) => (**entry).clone(),
            DisputedState::Record(bytes) => match record::decode_with_seed(bytes, store.seed()) {
                Ok((_, Record::Plain(plain))) => Entry::from_plain(&plain),
                Ok((_, Record::FullState(entry))) => entry,
                Ok((_, Record::RangeDelta(delta))) => delta.entry().clone(),
                _ => unreachable!("only a verified state is disputed"),
            },
        };
        let merged = self.engine.run_loading_blocking(batch, |batch| {
            match store.write(vnode, batch.now, |keys| keys.take_back(key, &theirs)) {
                MergeOutcome::Cold => Err(ColdKeys::inline([key.clone()])),
                merged => Ok(merged),
            }
        });
        self.engine.require_commit(batch, vnode);
        Some(merged.ok()? == MergeOutcome::Changed)
    }

    /// Merges the records of a transaction.
    fn merge_txn(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        parts: &[&[u8]],
        may_wait: bool,
    ) -> MergeResult {
        let seed = self.engine.store.seed();
        let size = parts.iter().map(|bytes| bytes.len()).sum::<usize>();
        let is_kept = |bytes: &[u8]| match size > DECODED_SIZE_MAX.get() {
            true => bytes.len() > size / LARGE_SHARE_DIVISOR,
            // Decoded, the short records of a long transaction would take many times their size.
            false => parts.len() <= SHORT_COMMANDS_MAX || bytes.len() > size_of::<Record<'_>>(),
        };
        // A record is too large to be moved often.
        let mut records = Vec::with_capacity(parts.len().min(TXN_RECORDS_RESERVED));
        for bytes in parts {
            let at = records.len();
            records.push((&[][..], Record::UNSET));
            let (key, record) = &mut records[at];
            match record::decode_into(bytes, seed, record) {
                Ok(decoded) if record.verify() => {
                    *key = decoded;
                    records.truncate(records.len() - usize::from(!is_kept(bytes)));
                }
                _ => {
                    error!(vnode = vnode.0, "a peer sent an unreadable transaction");
                    return MergeResult::default();
                }
            }
        }
        for (key, record) in records.iter_mut().filter(|(_, record)| record.is_state()) {
            record.cache_digest(seed, seed.hash_key(key));
        }
        let mut kept = records.iter();
        let all = parts.iter().map(|bytes| {
            let (key, record) = match is_kept(bytes).then(|| kept.next()).flatten() {
                Some((key, record)) => (*key, Some(record)),
                None => (record::decode_key(bytes).expect("it is verified"), None),
            };
            let vnode = self.cluster.vnode_of(key);
            IncomingRecord { vnode, key, record, bytes }
        });
        let all = Vec::from_iter(all);
        if may_wait && parts.iter().any(|it| record::is_dependent(it)) {
            let vnodes = sorted_vnodes(all.iter().map(|one| one.vnode));
            let _one = self.local.lock_exclusive_if_multi(&vnodes);
            let check = |txn: &mut TxnGuard<'_>| is_any_base_missing(txn, seed, parts);
            // The merge reports an unreadable key.
            if self.engine.store.txn(&vnodes, batch.now, check).unwrap_or(false) {
                return MergeResult::of(MergeOutcome::LacksBase);
            }
        }
        let mut merge = || self.merge_all(batch, &all, &Watermark::NONE);
        let is_flush = all.first().is_some_and(|one| flush_marker_scope(one.key).is_some());
        let merged = if is_flush { block_in_place(merge) } else { merge() };
        MergeResult { is_new_txn: merged == MergeOutcome::Changed, ..MergeResult::of(merged) }
    }

    /// Merges records, atomically if there are several.
    fn merge_all(
        &self,
        batch: &mut Batch,
        records: &[IncomingRecord<'_>],
        peer_watermark: &Watermark,
    ) -> MergeOutcome {
        let store = &self.engine.store;
        let prewritten = records.iter().find_map(|one| match one.record? {
            Record::FullState(_) => store.prewrite(one.vnode, one.bytes),
            _ => None,
        });
        let merged = match (records, prewritten) {
            ([one], None) => self.engine.run_loading_blocking(batch, |batch| {
                match store.write(one.vnode, batch.now, |keys| one.merge(keys, peer_watermark)) {
                    MergeOutcome::Cold => Err(ColdKeys::inline([one.key.to_vec()])),
                    merged => Ok(merged),
                }
            }),
            (_, prewritten) => self.merge_atomically(batch, records, prewritten, peer_watermark),
        };
        if batch.events.is_enabled() && matches!(merged, Ok(MergeOutcome::Changed)) {
            self.invalidate_again(batch, records);
        }
        if let Err(why) = &merged {
            error!(vnode = records[0].vnode.0, %why, "cannot merge a replicated write: its key cannot be read from disk");
        }
        records.iter().for_each(|one| self.engine.require_commit(batch, one.vnode));
        merged.unwrap_or(MergeOutcome::Cold)
    }

    /// Invalidates keys that another coordinator has written and this node serves. The writer's own
    /// invalidation may have been lost or have come first, so that a client has the old value.
    #[cold]
    fn invalidate_again(&self, batch: &mut Batch, records: &[IncomingRecord<'_>]) {
        let routes = &self.cluster.routes;
        for &IncomingRecord { vnode, key, .. } in records {
            if routes.route(vnode).coordinator == Some(routes.me()) {
                batch.events.on_merged(key);
            }
        }
    }

    /// Merges the large one of these records off-lock, and returns the result with its index.
    /// Retries if the key changes or the GC watermark rises meanwhile, because merging under the
    /// vnode's lock would block all other requests.
    fn merge_off_lock(
        &self,
        batch: &Batch,
        records: &[IncomingRecord<'_>],
    ) -> Option<(KeySnapshot, (usize, off_lock_write::OffLockMerge))> {
        let store = &self.engine.store;
        let mut last = None;
        for _ in 0..OFF_LOCK_ATTEMPTS {
            let homes = records.iter().map(|one| (one.vnode, one.key));
            let before = store.snapshot(homes, batch.now)?;
            let (nth, premerged) = records.iter().enumerate().find_map(|(nth, one)| {
                let watermark = store.watermark(one.vnode);
                Some((nth, before.merge(one.key, one.record?, watermark)?))
            })?;
            let IncomingRecord { vnode, key, .. } = records[nth];
            let fits =
                store.write(vnode, batch.now, |keys| keys.can_install(key, &before, &premerged));
            last = Some((before, (nth, premerged)));
            if fits {
                break;
            }
        }
        last
    }

    /// Merges records atomically. The slow part of a large record is done before the vnode locks
    /// are taken.
    fn merge_atomically(
        &self,
        batch: &Batch,
        records: &[IncomingRecord<'_>],
        prewritten: Option<PrewrittenFrame>,
        peer_watermark: &Watermark,
    ) -> io::Result<MergeOutcome> {
        let store = &self.engine.store;
        let homes = || records.iter().map(|one| (one.vnode, one.key));
        let vnodes = sorted_vnodes(homes().map(|(vnode, _)| vnode));
        // Before any record is merged, and where a damaged value can wait for its repair.
        if self.engine.has_memory_limit() {
            // A plain string replaces another unread.
            let needs_value = |one: &&IncomingRecord<'_>| {
                prewritten.is_some() || one.record.is_some_and(|it| !matches!(it, Record::Plain(_)))
            };
            let needed = records.iter().filter(needs_value).map(|one| (one.vnode, one.key));
            let cold = self.engine.cold_among(needed, batch.now);
            if !cold.is_empty() {
                block_in_place(|| self.engine.load_blocking(batch, &cold))?;
            }
        }
        let is_long = prewritten.is_some() && peer_watermark.is_none();
        let off_lock = if is_long { self.merge_off_lock(batch, records) } else { None };
        // The old value is dropped after the locks are released, so that no request waits for that.
        let (before, mut premerged) = off_lock.unzip();
        let mut merge = |txn: &mut TxnGuard<'_>| {
            let mut all = MergeOutcome::Done;
            for (nth, one) in records.iter().enumerate() {
                let mut keys =
                    txn.write_vnode(one.vnode).expect("the transaction has locked the vnode");
                let fits = |premerged: &off_lock_write::OffLockMerge| {
                    before
                        .as_ref()
                        .is_some_and(|before| keys.can_install(one.key, before, premerged))
                };
                let ready = premerged.take_if(|(at, _)| *at == nth);
                let mut merged = match ready.filter(|(_, premerged)| fits(premerged)) {
                    Some((_, premerged)) => keys.install_merged(one.key, premerged, one.bytes),
                    None => one.merge(&mut keys, peer_watermark),
                };
                if merged == MergeOutcome::Cold {
                    // The value was spilled again.
                    block_in_place(|| txn.load(one.key))?;
                    let mut keys =
                        txn.write_vnode(one.vnode).expect("the transaction has locked the vnode");
                    merged = one.merge(&mut keys, peer_watermark);
                }
                if merged != MergeOutcome::Done && all != MergeOutcome::LacksBase {
                    all = merged;
                }
            }
            Ok(all)
        };
        // As for a script, a waiter must not keep its thread's other tasks.
        let may_hold_locks_long = records.len() > SHORT_COMMANDS_MAX || store.may_lack_memory();
        let _running = may_hold_locks_long.then(|| store.enter_script());
        if prewritten.is_none()
            && let Some(mut txn) = store.write_set(&vnodes, &self.local.exclusive_txn, batch.now)
        {
            return merge(&mut txn);
        }
        let _one = self.local.lock_exclusive_if_multi(&vnodes);
        store.txn_prewritten(&vnodes, batch.now, prewritten, merge)
    }
}
