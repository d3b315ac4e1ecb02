//! Bounds the cold values that a transaction has loaded. No sweep can run under its locks.

use std::io;

use super::overflow::fetch::{fetch_locked, read_blocking};
use crate::log::position::LogPosition;

use super::spill::replace_with_stub;
use super::txn::TxnGuard;
use super::vnode_write::VnodeWrite;

/// The rows of so many keys take about a megabyte.
const FETCHED_KEYS_MAX: usize = 8_192;

/// The values that a transaction has loaded, and where they are in the log.
#[derive(Debug, Default)]
pub struct LoadedValues {
    keys: Vec<(Vec<u8>, LogPosition)>,
    size: usize,
    changed_size: usize,
    /// The keys that were fetched since the row caches were last emptied.
    fetched: usize,
}

impl LoadedValues {
    /// Like [`TxnGuard::load`].
    ///
    /// # Errors
    /// The value cannot be read. The key is still cold.
    pub fn load(&mut self, txn: &mut TxnGuard<'_>, key: &[u8]) -> io::Result<()> {
        let Some(mut keys) = txn.write_key(key) else { return Ok(()) };
        if let Some(size) = keys.read().cold_size(key) {
            let position = keys.find(keys.seed().hash_key(key), key).and_then(|it| it.position());
            self.keys.extend(position.map(|position| (key.to_vec(), position)));
            self.size += size;
        }
        keys.load_locked(key)
    }

    /// Reads the keys of a command that have left memory, as far as their vnodes are locked.
    ///
    /// # Errors
    /// A page cannot be read.
    pub fn fetch(
        &mut self,
        txn: &mut TxnGuard<'_>,
        keys: &mut dyn Iterator<Item = &[u8]>,
    ) -> io::Result<()> {
        if self.fetched > FETCHED_KEYS_MAX {
            self.fetched = 0;
            for vnode in Vec::from_iter(txn.vnodes()) {
                let mut keys = txn.write_vnode(vnode).expect("it is locked");
                keys.table.overflow_mut().iter_mut().for_each(|overflow| overflow.clear_caches());
            }
        }
        for (key, locked) in keys.filter_map(|key| Some((key, txn.read(key)?))) {
            fetch_locked(locked.table, (locked.seed.hash_key(key), key), &read_blocking)?;
            self.fetched += 1;
        }
        Ok(())
    }

    /// Spills those that are unchanged, if all together exceed `size_max`.
    pub fn spill_above(&mut self, txn: &mut TxnGuard<'_>, size_max: usize) {
        if self.size <= size_max {
            return;
        }
        self.size = 0;
        for (key, position) in std::mem::take(&mut self.keys) {
            if let Some(mut keys) = txn.write_key(&key) {
                self.changed_size += spill_again(&mut keys, &key, position);
            }
        }
    }

    /// The bytes of those that could not be spilled, because they have changed.
    pub fn changed_size(&self) -> usize {
        self.changed_size
    }
}

/// Spills a key that was loaded from `position` under this lock, or returns its size if it has changed
/// since.
fn spill_again(keys: &mut VnodeWrite<'_>, key: &[u8], position: LogPosition) -> usize {
    let hash = keys.seed().hash_key(key);
    let Some(block) = keys.table.find_to_move(hash, key).filter(|it| !it.is_cold()) else {
        return 0;
    };
    let before = block.footprint();
    if block.position() != Some(position) || !block.has_no_deltas() {
        return before.bytes;
    }
    replace_with_stub(block, position, keys.vnode, keys.store);
    let after = block.footprint();
    keys.resize_blocks(before, after);
    0
}
