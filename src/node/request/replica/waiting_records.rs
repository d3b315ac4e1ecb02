//! Dependent records from a peer that cannot be merged yet, because the data which they change is
//! not here. Sans-I/O.
//!
//! ```text
//!  cannot be merged ─► retried after each batch of messages ─ merged ───────────► acknowledged
//!                        └ still waiting ─► the author sends the whole entry ──► acknowledged
//! ```
//!
//! Usually the record has only overtaken an earlier one. Otherwise this node has missed a write, or
//! has a concurrent one.
//!
//! A transaction waits as a whole. Later records on its keys are *held* behind it, as they are
//! behind one that is merged in the background: each would show a part of its effect.
//!
//! Invariant: a record is acknowledged only after it has been merged, or after its author has sent
//! all that it stores of the key.

use std::collections::BTreeSet;

use kvorum_base::id::VnodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_peer::stream_receiver::BackgroundMerge;
use kvorum_value::record::{decode_key, dependent_records};

use crate::common::txn_keys::TxnKeys;

/// How long a record waits for an earlier one before the whole entry is requested.
pub(crate) const WAIT_MS: u64 = 100;

/// With more waiting records than this, the entries are requested at once.
const WAITING_MAX: usize = 1_024;

#[derive(Debug)]
struct WaitingRecord {
    position: BackgroundMerge,
    vnode: VnodeId,
    bytes: Vec<u8>,
    since: MonotonicMs,
    /// The request that asks for its entries.
    request: Option<u64>,
}

/// The waiting records of one link.
#[derive(Debug, Default)]
pub(crate) struct WaitingRecords {
    records: Vec<WaitingRecord>,
    /// The keys of the transactions among them, and of those in the background.
    txn_keys: TxnKeys,
    txns_in_background: usize,
    /// The last request, and the last one that was answered.
    requested: u64,
    answered: u64,
    /// The last record that was waiting when the end of the peer's backlog arrived.
    caught_up_after: Option<BackgroundMerge>,
    /// Whether a task calls [`WaitingRecords::take_due`].
    pub(crate) has_timer: bool,
}

impl WaitingRecords {
    pub(crate) fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Whether a transaction is not merged yet.
    pub(crate) fn has_txns(&self) -> bool {
        !self.txn_keys.is_empty()
    }

    /// Whether the record or transaction `bytes` must wait behind a transaction.
    #[inline]
    pub(crate) fn must_hold(&self, bytes: &[u8]) -> bool {
        self.has_txns() && self.txn_keys.is_changed_by(bytes)
    }

    /// Registers `txn` for a merge in the background. Refuses if it is held, or would prolong the
    /// wait of other records.
    pub(crate) fn begin_background_txn(&mut self, txn: &[u8]) -> bool {
        let may_begin = self.is_empty() && !self.must_hold(txn);
        if may_begin {
            self.txn_keys.add_independent(txn);
            self.txns_in_background += 1;
        }
        may_begin
    }

    /// Records that such a transaction is merged. Returns whether records are to be retried.
    pub(crate) fn end_background_txn(&mut self) -> bool {
        self.txns_in_background -= 1;
        if self.txns_in_background == 0 && self.is_empty() {
            self.txn_keys = TxnKeys::default();
        }
        !self.is_empty()
    }

    /// Adds the record or transaction `bytes`, at `position` in the peer's stream.
    pub(crate) fn add(
        &mut self,
        position: BackgroundMerge,
        vnode: VnodeId,
        bytes: &[u8],
        since: MonotonicMs,
    ) {
        self.txn_keys.add_independent(bytes);
        let bytes = bytes.to_vec();
        self.records.push(WaitingRecord { position, vnode, bytes, since, request: None });
    }

    /// Retries the records with `merge`, which is passed whether one may go on waiting, and returns
    /// whether it is merged. Returns those that are done, to be acknowledged once the WAL has what
    /// was merged.
    pub(crate) fn retry(
        &mut self,
        mut merge: impl FnMut(VnodeId, &[u8], bool) -> bool,
    ) -> Vec<BackgroundMerge> {
        let mut done = Vec::new();
        if self.txns_in_background > 0 {
            return done;
        }
        loop {
            let before = done.len();
            self.txn_keys = TxnKeys::default();
            self.records.retain(|record| {
                let is_answered = record.request.is_some_and(|request| request <= self.answered);
                let is_done = !self.txn_keys.is_changed_by(&record.bytes)
                    && (merge(record.vnode, &record.bytes, !is_answered) || is_answered);
                match is_done {
                    true => done.push(record.position),
                    false => self.txn_keys.add_independent(&record.bytes),
                }
                !is_done
            });
            if done.len() == before {
                return done;
            }
        }
    }

    /// The id of a new request and the keys that it asks for, if one is due. One is open at a time.
    /// A fallback replica does not wait, since no earlier record is on its way there.
    pub(crate) fn take_due(
        &mut self,
        now: MonotonicMs,
        is_replica: impl Fn(VnodeId) -> bool,
    ) -> Option<(u64, Vec<Vec<u8>>)> {
        let is_overdue = now.since(self.records.first()?.since) >= WAIT_MS
            || self.records.iter().any(|record| !is_replica(record.vnode));
        let is_busy = self.answered < self.requested || self.txns_in_background > 0;
        if is_busy || !is_overdue && self.records.len() <= WAITING_MAX {
            return None;
        }
        let mut keys = BTreeSet::new();
        for record in self.records.iter_mut().filter(|record| record.request.is_none()) {
            record.request = Some(self.requested + 1);
            let records = dependent_records(&record.bytes);
            keys.extend(records.filter_map(|one| decode_key(one).ok()).map(<[u8]>::to_vec));
        }
        self.requested += u64::from(!keys.is_empty());
        (!keys.is_empty()).then(|| (self.requested, keys.into_iter().collect()))
    }

    /// Handles the end of the peer's backlog. Returns whether it only takes effect
    /// [later](Self::take_caught_up).
    pub(crate) fn delay_caught_up(&mut self) -> bool {
        let last = self.records.iter().map(|record| record.position).max();
        self.caught_up_after = last;
        last.is_some()
    }

    /// Handles the start of another backlog, which voids the end of the last one.
    pub(crate) fn cancel_caught_up(&mut self) {
        self.caught_up_after = None;
    }

    /// Whether the records that delayed the end of the backlog have all been merged. True once.
    pub(crate) fn take_caught_up(&mut self) -> bool {
        let first = self.records.iter().map(|record| record.position).min();
        self.caught_up_after.take_if(|last| first.is_none_or(|first| first > *last)).is_some()
    }

    /// Records that the peer has sent the entries of a request.
    pub(crate) fn on_answered(&mut self, request: u64) {
        self.answered = self.answered.max(request.min(self.requested));
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kvorum_peer::stream_receiver::StreamReceiver;
    use kvorum_value::record::encode_txn;

    use super::*;

    /// The start of a patch record: its tag and key.
    fn patch(key: u8) -> [u8; 3] {
        [8, 1, key]
    }

    #[test]
    fn record_that_overtook_another_is_merged_without_a_request() {
        let (mut stream, mut waiting) = (StreamReceiver::default(), WaitingRecords::default());
        let (third, second) = (stream.defer(1), stream.defer(2));
        waiting.add(third, VnodeId(3), &patch(b'k'), MonotonicMs(0));
        waiting.add(second, VnodeId(2), &patch(b'k'), MonotonicMs(0));
        assert_eq!(waiting.retry(|_, _, _| false), []);
        assert_eq!(waiting.take_due(MonotonicMs(WAIT_MS - 1), |_| true), None);
        let mut merged = 1;
        let in_order = |write: VnodeId, _: &[u8], _| {
            merged += u16::from(write.0 == merged + 1);
            write.0 == merged
        };
        assert_eq!(waiting.retry(in_order), [second, third]);
        assert_eq!(waiting.take_due(MonotonicMs(WAIT_MS), |_| true), None);
    }

    #[test]
    fn fallback_replica_asks_at_once() {
        let (mut stream, mut waiting) = (StreamReceiver::default(), WaitingRecords::default());
        waiting.add(stream.defer(1), VnodeId(0), &patch(b'k'), MonotonicMs(0));
        assert_eq!(waiting.take_due(MonotonicMs(0), |_| false), Some((1, vec![b"k".to_vec()])));
    }

    #[test]
    fn transaction_in_the_background_holds_the_writes_that_build_on_it() {
        let (mut stream, mut waiting) = (StreamReceiver::default(), WaitingRecords::default());
        let [ab, bc] = [b"ab", b"bc"].map(|keys| {
            let (mut txn, records) = (BytesMut::new(), keys.map(|key| [0, 1, key]));
            encode_txn(&mut txn, records.iter().map(|it| &it[..]));
            txn
        });
        assert!(waiting.begin_background_txn(&ab) && !waiting.begin_background_txn(&bc));
        assert!(waiting.must_hold(&bc) && !waiting.must_hold(&patch(b'c')));
        let position = stream.hold(2);
        waiting.add(position, VnodeId(0), &bc, MonotonicMs(0));
        assert!(waiting.must_hold(&patch(b'c')));
        assert_eq!(waiting.retry(|_, _, _| true), []);
        assert!(waiting.end_background_txn());
        assert_eq!(waiting.retry(|_, _, _| true), [position]);
        assert!(!waiting.has_txns());
    }

    #[test]
    fn answer_settles_only_records_that_arrived_before_the_request() {
        let (mut stream, mut waiting) = (StreamReceiver::default(), WaitingRecords::default());
        let positions = [1, 2, 3].map(|seq| stream.defer(seq));
        waiting.add(positions[0], VnodeId(0), &patch(b'a'), MonotonicMs(0));
        waiting.add(positions[1], VnodeId(0), &patch(b'a'), MonotonicMs(50));
        assert_eq!(
            waiting.take_due(MonotonicMs(WAIT_MS), |_| true),
            Some((1, vec![b"a".to_vec()]))
        );
        waiting.add(positions[2], VnodeId(0), &patch(b'b'), MonotonicMs(WAIT_MS));
        assert_eq!(waiting.take_due(MonotonicMs(9 * WAIT_MS), |_| true), None);
        waiting.on_answered(7);
        assert_eq!(waiting.retry(|_, _, _| false), positions[..2]);
        assert_eq!(
            waiting.take_due(MonotonicMs(9 * WAIT_MS), |_| true),
            Some((2, vec![b"b".to_vec()]))
        );
        assert_eq!(waiting.retry(|_, _, _| false), []);
    }
}
