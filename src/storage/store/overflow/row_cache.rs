//! The rows that lookups have read from one hash range. They are added under a shared lock.
//!
//! Invariant: an entry has all live rows with its hash, which may be none.
//!
//! # Why the `unsafe` here is sound
//!
//! The rows of an entry are in their own allocation, which does not move with the map. Through
//! `&self`, an entry is never changed, replaced or removed.
#![allow(unsafe_code)]

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use hashbrown::HashTable;

use kvorum_runtime::lock::Mutex;
use kvorum_value::paging::PageStore;

use super::sorted_run::RowIndex;
use crate::store::block::Block;
use crate::store::page_file::PageFile;

/// The approximate memory of an entry without its blocks.
const ENTRY_SIZE: usize = 64;

/// A copy of a row, and where the row is.
#[derive(Debug)]
pub(super) struct CachedRow {
    pub(super) block: Block,
    pub(super) run: u8,
    pub(super) index: RowIndex,
    pub(super) len: u16,
}

/// The cached rows by their hashes. The page file counts their memory.
#[derive(Debug)]
pub(super) struct RowCache {
    entries: Mutex<HashTable<(u64, Vec<CachedRow>)>>,
    file: Arc<PageFile>,
}

fn size_of_entry(rows: &[CachedRow]) -> usize {
    ENTRY_SIZE + rows.iter().map(|row| row.block.footprint().bytes).sum::<usize>()
}

/// The table filters by the upper bits, which the hashes of a range share.
const fn table_hash(hash: u64) -> u64 {
    hash.rotate_right(8)
}

impl RowCache {
    pub(super) fn new(file: Arc<PageFile>) -> RowCache {
        RowCache { entries: Mutex::default(), file }
    }

    pub(super) fn get(&self, hash: u64) -> Option<&[CachedRow]> {
        let entries = self.entries.lock();
        let (_, rows) = entries.find(table_hash(hash), |entry| entry.0 == hash)?;
        // SAFETY: the rows stay where they are, unchanged, for as long as `self` is borrowed.
        Some(unsafe { std::slice::from_raw_parts(rows.as_ptr(), rows.len()) })
    }

    /// Adds an entry, unless another reader was faster.
    pub(super) fn insert(&self, hash: u64, rows: Vec<CachedRow>) {
        let mut entries = self.entries.lock();
        let entry = entries.entry(table_hash(hash), |it| it.0 == hash, |it| table_hash(it.0));
        entry.or_insert_with(|| {
            self.file.cached_bytes().fetch_add(size_of_entry(&rows), Relaxed);
            (hash, rows)
        });
    }

    pub(super) fn remove(&mut self, hash: u64) -> Vec<CachedRow> {
        let found = self.entries.get_mut().find_entry(table_hash(hash), |entry| entry.0 == hash);
        let Ok(((_, rows), _)) = found.map(|entry| entry.remove()) else { return Vec::new() };
        self.file.cached_bytes().fetch_sub(size_of_entry(&rows), Relaxed);
        rows
    }

    /// Takes all entries.
    pub(super) fn drain(&mut self) -> impl Iterator<Item = (u64, Vec<CachedRow>)> + use<> {
        let entries = std::mem::take(self.entries.get_mut());
        let size = entries.iter().map(|(_, rows)| size_of_entry(rows)).sum();
        self.file.cached_bytes().fetch_sub(size, Relaxed);
        entries.into_iter()
    }
}

impl Drop for RowCache {
    fn drop(&mut self) {
        drop(self.drain());
    }
}
