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
//! Invariant: a record is acknowledged only after it has been merged, or after its author has sent
//! all that it stores of the key.

use std::collections::BTreeSet;

use kvorum_base::id::VnodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_peer::stream_receiver::BackgroundMerge;
use kvorum_value::record::{decode_key, dependent_records};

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

    /// Adds the record or transaction `bytes`, at `position` in the peer's stream.
    pub(crate) fn add(
        &mut self,
        position: BackgroundMerge,
        vnode: VnodeId,
        bytes: &[u8],
        since: MonotonicMs,
    ) {
        let bytes = bytes.to_vec();
        self.records.push(WaitingRecord { position, vnode, bytes, since, request: None });
    }

    /// Retries the records with `merge`, which returns whether one no longer waits. Returns those
    /// that are done, to be acknowledged once the WAL has what was merged.
    pub(crate) fn retry(
        &mut self,
        mut merge: impl FnMut(VnodeId, &[u8]) -> bool,
    ) -> Vec<BackgroundMerge> {
        let mut done = Vec::new();
        loop {
            let before = done.len();
            self.records.retain(|record| {
                let is_answered = record.request.is_some_and(|request| request <= self.answered);
                let is_done = merge(record.vnode, &record.bytes) || is_answered;
                done.extend(is_done.then_some(record.position));
                !is_done
            });
            if done.len() == before {
                return done;
            }
        }
    }

    /// The id of a new request and the keys that it asks for, if one is due. One is open at a time.
    pub(crate) fn take_due(&mut self, now: MonotonicMs) -> Option<(u64, Vec<Vec<u8>>)> {
        let is_overdue = now.since(self.records.first()?.since) >= WAIT_MS;
        if self.answered < self.requested || !is_overdue && self.records.len() <= WAITING_MAX {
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
    use kvorum_peer::stream_receiver::StreamReceiver;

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
        assert_eq!(waiting.retry(|_, _| false), []);
        assert_eq!(waiting.take_due(MonotonicMs(WAIT_MS - 1)), None);
        let mut merged = 1;
        let in_order = |write: VnodeId, _: &[u8]| {
            merged += u16::from(write.0 == merged + 1);
            write.0 == merged
        };
        assert_eq!(waiting.retry(in_order), [second, third]);
        assert_eq!(waiting.take_due(MonotonicMs(WAIT_MS)), None);
    }

    #[test]
    fn answer_settles_only_records_that_arrived_before_the_request() {
        let (mut stream, mut waiting) = (StreamReceiver::default(), WaitingRecords::default());
        let positions = [1, 2, 3].map(|seq| stream.defer(seq));
        waiting.add(positions[0], VnodeId(0), &patch(b'a'), MonotonicMs(0));
        waiting.add(positions[1], VnodeId(0), &patch(b'a'), MonotonicMs(50));
        assert_eq!(waiting.take_due(MonotonicMs(WAIT_MS)), Some((1, vec![b"a".to_vec()])));
        waiting.add(positions[2], VnodeId(0), &patch(b'b'), MonotonicMs(WAIT_MS));
        assert_eq!(waiting.take_due(MonotonicMs(9 * WAIT_MS)), None);
        waiting.on_answered(7);
        assert_eq!(waiting.retry(|_, _| false), positions[..2]);
        assert_eq!(waiting.take_due(MonotonicMs(9 * WAIT_MS)), Some((2, vec![b"b".to_vec()])));
        assert_eq!(waiting.retry(|_, _| false), []);
    }
}
