//! An append-only interning table: values are read without a lock while others are added, and are
//! never removed.
//!
//! Requests look up their vnode's replica list at every step and borrow it while they iterate. So
//! each list is written once, and a vnode refers to its list by an index that can change. There are
//! few distinct lists, and equal ones share an entry, however old.
//!
//! ```text
//!   vnode 7 ──► 2 ┐     0: n1 n2 n3
//!   vnode 8 ──► 0 │     1: n2 n3 n1
//!   vnode 9 ──► 2 ┴───► 2: n3 n1 n2
//! ```

use std::collections::BTreeMap;
use std::sync::OnceLock;

use parking_lot::Mutex;

/// Capacity of the first chunk. Each further chunk is twice as large as the previous one.
const FIRST_CHUNK_LEN: u32 = 64;

/// Enough for more than two billion values.
const CHUNKS: usize = 26;

/// Interned values with stable indexes and lock-free reads.
#[derive(Debug)]
pub(super) struct AppendOnlyTable<T> {
    chunks: [OnceLock<Box<[OnceLock<T>]>>; CHUNKS],
    indexes: Mutex<BTreeMap<T, u32>>,
}

/// The chunk of an index, and the offset in that chunk.
const fn locate(index: u32) -> (usize, usize) {
    let at = index + FIRST_CHUNK_LEN;
    let chunk = at.ilog2() - FIRST_CHUNK_LEN.ilog2();
    (chunk as usize, (at - (FIRST_CHUNK_LEN << chunk)) as usize)
}

impl<T> Default for AppendOnlyTable<T> {
    fn default() -> AppendOnlyTable<T> {
        AppendOnlyTable {
            chunks: std::array::from_fn(|_| OnceLock::new()),
            indexes: Mutex::default(),
        }
    }
}

impl<T: Clone + Ord> AppendOnlyTable<T> {
    /// The index of a value, which is added if it is new.
    pub(super) fn intern(&self, value: T) -> u32 {
        let mut indexes = self.indexes.lock();
        if let Some(&index) = indexes.get(&value) {
            return index;
        }
        let index = indexes.len() as u32;
        let (chunk, offset) = locate(index);
        let chunk = self.chunks[chunk]
            .get_or_init(|| (0..FIRST_CHUNK_LEN << chunk).map(|_| OnceLock::new()).collect());
        assert!(chunk[offset].set(value.clone()).is_ok(), "each index is assigned once");
        indexes.insert(value, index);
        index
    }

    /// The value at an index that this table returned.
    #[inline]
    pub(super) fn get(&self, index: u32) -> &T {
        let (chunk, offset) = locate(index);
        let value = self.chunks[chunk].get().and_then(|chunk| chunk[offset].get());
        value.expect("index was returned by intern")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_share_an_index_and_stay_valid() {
        let table = AppendOnlyTable::default();
        let first = table.intern(vec![7]);
        let held = table.get(first);
        for round in 0..2 {
            for index in 0..5_000 {
                assert_eq!(table.intern(vec![index, 0]), index + 1, "round {round}");
            }
        }
        assert_eq!(held, &[7]);
        for index in 0..5_000 {
            assert_eq!(table.get(index + 1), &[index, 0]);
        }
    }

    #[test]
    fn chunks_fill_without_gaps() {
        let mut next = (0, 0);
        for index in 0..10_000 {
            assert_eq!(locate(index), next);
            let is_full = next.1 + 1 == (FIRST_CHUNK_LEN as usize) << next.0;
            next = if is_full { (next.0 + 1, 0) } else { (next.0, next.1 + 1) };
        }
        assert!(locate(u32::MAX - FIRST_CHUNK_LEN).0 < CHUNKS + 1);
    }
}
