//! A set of key names in one allocation, within a memory budget.
//!
//! ```text
//! list    { hash u64 │ length u32 │ name } …
//! index   the offsets of the names that are still in the set
//! ```

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use hashbrown::HashTable;

const HEADER_SIZE: usize = size_of::<u64>() + size_of::<u32>();

/// The memory that several sets may take together.
#[derive(Debug)]
pub struct NameBudget {
    used: AtomicUsize,
    size_max: usize,
}

impl NameBudget {
    /// A budget of so many bytes.
    pub fn new(size_max: usize) -> Arc<NameBudget> {
        // Offsets have 32 bits.
        Arc::new(NameBudget { used: AtomicUsize::new(0), size_max: size_max.min(1 << 31) })
    }

    /// The bytes that its sets have allocated.
    pub fn used(&self) -> usize {
        self.used.load(Relaxed)
    }
}

/// The names of a set, in the order of their insertion. Removals leave it as it is.
#[derive(Debug)]
pub(super) struct NameList {
    bytes: Vec<u8>,
    budget: Arc<NameBudget>,
    /// What it has taken from the budget, for the index too.
    charged: usize,
}

impl NameList {
    /// The hash and the name at `offset`, and the offset of the next one.
    fn get(&self, offset: usize) -> Option<(u64, &[u8], usize)> {
        let (hash, rest) = self.bytes.get(offset..)?.split_first_chunk()?;
        let (len, rest) = rest.split_first_chunk()?;
        let len = u32::from_le_bytes(*len) as usize;
        Some((u64::from_le_bytes(*hash), &rest[..len], offset + HEADER_SIZE + len))
    }

    fn entry(&self, offset: u32) -> (u64, &[u8]) {
        let (hash, name, _) = self.get(offset as usize).expect("the index has only offsets");
        (hash, name)
    }

    /// The names from `offset` on, each with its hash and the offset after it.
    pub(super) fn iter_from(&self, offset: usize) -> impl Iterator<Item = (u64, &[u8], usize)> {
        std::iter::successors(self.get(offset), |&(.., next)| self.get(next))
    }
}

impl Drop for NameList {
    fn drop(&mut self) {
        self.budget.used.fetch_sub(self.charged, Relaxed);
    }
}

/// A set that grows.
#[derive(Debug)]
pub(super) struct NameSet {
    list: NameList,
    index: HashTable<u32>,
}

impl NameSet {
    pub(super) fn new(budget: Arc<NameBudget>) -> NameSet {
        NameSet {
            list: NameList { bytes: Vec::new(), budget, charged: 0 },
            index: HashTable::new(),
        }
    }

    pub(super) fn len(&self) -> usize {
        self.index.len()
    }

    /// Returns `false` if the budget is now exceeded.
    pub(super) fn insert(&mut self, hash: u64, name: &[u8]) -> bool {
        let NameSet { list, index } = self;
        if index.find(hash, |&offset| list.entry(offset).1 == name).is_some() {
            return true;
        }
        let offset = list.bytes.len() as u32;
        list.bytes.extend_from_slice(&hash.to_le_bytes());
        list.bytes.extend_from_slice(&(name.len() as u32).to_le_bytes());
        list.bytes.extend_from_slice(name);
        index.insert_unique(hash, offset, |&offset| list.entry(offset).0);
        let size = list.bytes.capacity() + index.capacity() * (size_of::<u32>() + 2);
        let growth = size - std::mem::replace(&mut list.charged, size);
        growth == 0 || list.budget.used.fetch_add(growth, Relaxed) + growth <= list.budget.size_max
    }

    /// Takes all names, and leaves the set empty.
    pub(super) fn take(&mut self) -> UnreadNames {
        let empty = NameSet::new(self.list.budget.clone());
        let NameSet { list, index } = std::mem::replace(self, empty);
        UnreadNames { list: Arc::new(list), index, next: 0 }
    }
}

/// A set that shrinks.
#[derive(Debug)]
pub(super) struct UnreadNames {
    pub(super) list: Arc<NameList>,
    index: HashTable<u32>,
    /// No name before this offset is left.
    pub(super) next: usize,
}

impl UnreadNames {
    pub(super) fn is_empty(&self) -> bool {
        self.index.is_empty()
    }

    /// Returns whether the name was in the set.
    pub(super) fn remove(&mut self, hash: u64, name: &[u8]) -> bool {
        let found = self.index.find_entry(hash, |&offset| self.list.entry(offset).1 == name);
        found.map(|entry| entry.remove()).is_ok()
    }
}
