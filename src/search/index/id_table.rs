//! Gives byte strings small ids, and finds them by hash.

use hashbrown::HashTable;
use kvorum_base::hash::HashSeed;
use roaring::RoaringBitmap;

/// It hands out the lowest unused id, which keeps columns and bitmaps dense.
///
/// The caller keeps the strings: `text_of` returns that of an id.
#[derive(Debug)]
pub(super) struct IdTable {
    seed: HashSeed,
    ids: HashTable<u32>,
    /// No id from this one on is in use.
    end: u32,
    free: RoaringBitmap,
}

impl IdTable {
    pub(super) fn new(seed: HashSeed) -> IdTable {
        IdTable { seed, ids: HashTable::new(), end: 0, free: RoaringBitmap::new() }
    }

    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn find<'a>(&self, text: &[u8], text_of: impl Fn(u32) -> &'a [u8]) -> Option<u32> {
        self.ids.find(self.seed.hash_key(text), |&id| text_of(id) == text).copied()
    }

    /// `text` has no id yet.
    pub(super) fn allocate<'a>(&mut self, text: &[u8], text_of: impl Fn(u32) -> &'a [u8]) -> u32 {
        let id = self.free.min().unwrap_or(self.end);
        self.free.remove(id);
        self.end = self.end.max(id + 1);
        self.ids.insert_unique(self.seed.hash_key(text), id, |&id| self.seed.hash_key(text_of(id)));
        id
    }

    pub(super) fn release<'a>(&mut self, id: u32, text: &[u8], text_of: impl Fn(u32) -> &'a [u8]) {
        if let Ok(entry) = self.ids.find_entry(self.seed.hash_key(text), |&other| other == id) {
            entry.remove();
        }
        if self.ids.len() <= self.ids.capacity() / 8 {
            self.ids.shrink_to(2 * self.ids.len(), |&id| self.seed.hash_key(text_of(id)));
        }
        self.free.insert(id);
        while self.end > 0 && self.free.remove(self.end - 1) {
            self.end -= 1;
        }
    }

    /// Heap bytes, by estimate.
    pub(super) fn memory(&self) -> usize {
        self.ids.capacity() * 8 / 7 * (size_of::<u32>() + 1) + self.end as usize / 8
    }
}
