//! The last transactions in the WAL, which the other replicas may not have yet.

use kvorum_runtime::warn;
use kvorum_storage::log::tail::{TailCursor, TxnEnd};
use kvorum_value::record::{decode_key, encode_txn};
use kvorum_value::state_part::StatePart;

use super::Engine;

/// How much of each lane is searched: several times what a client may have in flight.
const TAIL_SIZE: u64 = 8 << 20;

/// The last transactions of several keys between two cursors, each as one record.
#[derive(Debug)]
pub(crate) struct LastTxns {
    pub(crate) from: TailCursor,
    pub(crate) upto: TailCursor,
    txns: Vec<(TxnEnd, Vec<u8>)>,
    /// Where earlier transactions may end, which were not read; `None` if the read has failed.
    omitted: Option<Vec<TxnEnd>>,
}

impl LastTxns {
    /// Those after `cursor`, oldest first.
    pub(crate) fn after(&self, cursor: &TailCursor) -> impl Iterator<Item = &Vec<u8>> {
        self.txns.iter().filter(|(end, _)| !cursor.has_passed(*end)).map(|(_, txn)| txn)
    }

    /// For each lane that may have had more after `cursor`, the oldest one that `is_wanted`, if any.
    pub(crate) fn first_after_omitted(
        &self,
        cursor: &TailCursor,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Vec<Option<&[u8]>> {
        let Some(omitted) = &self.omitted else { return vec![None] };
        let first = |&last: &TxnEnd| {
            let in_lane = self.txns.iter().filter(|(end, _)| end.is_in_lane_of(last));
            in_lane.map(|(_, txn)| &txn[..]).find(|txn| is_wanted(txn))
        };
        omitted.iter().filter(|&&last| !cursor.has_passed(last)).map(first).collect()
    }
}

impl Engine {
    /// Whether this process may have stored a transaction of several keys, or a flush.
    pub(crate) fn has_stored_txns(&self) -> bool {
        self.log.as_ref().is_none_or(|log| log.has_txns()) || self.store.flush_count() > 0
    }

    /// Reads the last transactions after `from`. Blocks on disk I/O.
    pub(crate) fn read_last_txns(&self, from: TailCursor) -> LastTxns {
        let mut last =
            LastTxns { upto: from.clone(), from, txns: Vec::new(), omitted: Some(Vec::new()) };
        let Some(log) = &self.log else { return last };
        let read = log.read_last_txns(TAIL_SIZE, &mut last.upto, |end, records| {
            let records = records.iter().copied().filter(|record| !StatePart::is_one(record));
            let mut keys = records.clone().filter_map(|record| decode_key(record).ok());
            if keys.next().is_some_and(|first| keys.any(|key| key != first)) {
                let mut txn = Vec::new();
                encode_txn(&mut txn, records);
                last.txns.push((end, txn));
            }
        });
        if let Err(why) = &read {
            warn!(%why, "cannot read the last transactions from the WAL; they are repaired key by key");
        }
        LastTxns { omitted: read.ok(), ..last }
    }
}
