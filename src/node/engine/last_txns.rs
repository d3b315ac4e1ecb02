//! The last transactions in the WAL, which the other replicas may not have yet.

use tracing::warn;

use crate::value::record::{decode_key, encode_txn};
use crate::value::state_part::StatePart;

use super::Engine;

/// How much of each lane is searched: several times what a client may have in flight.
const TAIL_SIZE: u64 = 8 << 20;

impl Engine {
    /// Whether this process may have stored a transaction of several keys.
    pub(in crate::node) fn has_stored_txns(&self) -> bool {
        self.log.as_ref().is_none_or(|log| log.has_txns())
    }

    /// The last transactions of several keys, oldest first, each as one record. Blocks on disk I/O.
    pub(in crate::node) fn read_last_txns(&self) -> Vec<Vec<u8>> {
        let (Some(log), mut txns) = (&self.log, Vec::new()) else { return Vec::new() };
        let read = log.read_last_txns(TAIL_SIZE, |records| {
            let records = records.iter().copied().filter(|record| !StatePart::is_one(record));
            let mut keys = records.clone().filter_map(|record| decode_key(record).ok());
            if keys.next().is_some_and(|first| keys.any(|key| key != first)) {
                let mut txn = Vec::new();
                encode_txn(&mut txn, records);
                txns.push(txn);
            }
        });
        if let Err(why) = read {
            warn!(%why, "cannot read the last transactions from the WAL; they are repaired key by key");
        }
        txns
    }
}
