//! The keys of transactions that later writes must not overtake.

use std::collections::BTreeSet;

use kvorum_base::hash::HashSeed;
use kvorum_value::record::{decode_key, decode_txn, dependent_records};

/// A set of key hashes. A collision only delays a write.
#[derive(Debug, Default)]
pub(crate) struct TxnKeys(BTreeSet<u64>);

fn key_hash(record: &[u8]) -> Option<u64> {
    Some(HashSeed(0).hash_key(decode_key(record).ok()?))
}

fn txn_key_hashes(record: &[u8]) -> impl Iterator<Item = u64> {
    decode_txn(record).and_then(Result::ok).into_iter().flatten().filter_map(key_hash)
}

impl TxnKeys {
    pub(crate) fn of(txn: &[u8]) -> TxnKeys {
        TxnKeys(txn_key_hashes(txn).collect())
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Adds the keys of `record` if it is a transaction, except those of its dependent records:
    /// their bases may still be to come.
    pub(crate) fn add_independent(&mut self, record: &[u8]) {
        let dependent = BTreeSet::from_iter(dependent_records(record).filter_map(key_hash));
        self.0.extend(txn_key_hashes(record).filter(|hash| !dependent.contains(hash)));
    }

    /// Whether `record`, which may be a transaction, changes one of the keys.
    pub(crate) fn is_changed_by(&self, record: &[u8]) -> bool {
        !self.is_empty()
            && txn_key_hashes(record).chain(key_hash(record)).any(|hash| self.0.contains(&hash))
    }
}
