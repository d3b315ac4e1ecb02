//! A cache of the long documents that commands search: their index, and their text if the stored
//! one is compressed. It also has the text of [strings](kvorum_value::open_string) that are read in parts.
//!
//! An item is valid for one dot, and equal dots mean equal values, so no change has to remove one.
//! A patch carries it over to its own dot. Items go when they have rested, or when others need the
//! space. They count as the store's memory.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use kvorum_base::time::{Dot, UnixMs};
use kvorum_runtime::lock::Mutex;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::document::{OpenDocument, only_document};
use kvorum_value::document_patch::DocumentPatch;
use kvorum_value::entry::Entry;

use super::Store;
use super::dependent_write::REST_MS;

/// The [quota](Store::document_quota): two of the largest documents, or this part of a limit.
const QUOTA_MAX: usize = 144 << 20;
const LIMIT_DIVISOR: usize = 16;

/// The data may take this part of `maxdisk`.
const DISK_DIVISOR: u64 = 3;

/// About the bytes of an item, apart from its key, text and index.
const ITEM_OVERHEAD: usize = 256;

#[derive(Debug)]
struct CacheItem {
    dot: Dot,
    document: Arc<OpenDocument>,
    used_at: UnixMs,
}

impl CacheItem {
    fn memory(&self, key: &[u8]) -> usize {
        ITEM_OVERHEAD + key.len() + self.document.memory()
    }
}

/// The cache of one store.
#[derive(Debug, Default)]
pub(super) struct OpenDocuments {
    items: Mutex<BTreeMap<Vec<u8>, CacheItem>>,
    memory: AtomicUsize,
    /// The bytes of the [patched documents](super::dependent_write), at the most.
    pub(super) patched_size: AtomicUsize,
}

impl OpenDocuments {
    pub(super) fn memory(&self) -> usize {
        self.memory.load(Relaxed)
    }

    fn get(&self, key: &[u8], dot: Dot, now: UnixMs) -> Option<Arc<OpenDocument>> {
        let mut items = self.items.lock();
        let item = items.get_mut(key).filter(|item| item.dot == dot)?;
        item.used_at = now;
        Some(item.document.clone())
    }

    fn take(&self, key: &[u8]) -> Option<CacheItem> {
        let item = self.items.lock().remove(key)?;
        self.memory.fetch_sub(item.memory(key), Relaxed);
        Some(item)
    }

    fn insert(&self, key: &[u8], item: CacheItem) {
        self.memory.fetch_add(item.memory(key), Relaxed);
        if let Some(old) = self.items.lock().insert(key.to_vec(), item) {
            self.memory.fetch_sub(old.memory(key), Relaxed);
        }
    }

    /// Removes the least recently used items for as long as `must_go` says so.
    fn remove_oldest(&self, must_go: impl Fn(UnixMs) -> bool) {
        let mut items = self.items.lock();
        let mut by_age = Vec::from_iter(items.iter().map(|(key, it)| (it.used_at, key.clone())));
        by_age.sort_unstable();
        for (_, key) in by_age.into_iter().take_while(|(used_at, _)| must_go(*used_at)) {
            let item = items.remove(&key).expect("it was listed under this lock");
            self.memory.fetch_sub(item.memory(&key), Relaxed);
        }
    }

    /// Carries an item over a patch of `key`, which has produced `entry`.
    pub(super) fn on_patched(&self, key: &[u8], patch: &DocumentPatch, entry: &Entry) {
        let Some(mut item) = self.take(key).filter(|item| item.dot == patch.base.dot) else {
            return;
        };
        if let Some((dot, text)) =
            only_document(entry).filter(|(dot, it)| *dot == patch.dot && !it.lz4)
            && let Some(document) = Arc::get_mut(&mut item.document)
        {
            document.update(text.bytes, &patch.splices);
            self.insert(key, CacheItem { dot, ..item });
        }
    }
}

impl Store {
    /// The most bytes in this cache, and the most of patched values.
    pub(super) fn document_quota(&self) -> usize {
        let memory = Some(self.sweep.budget()).filter(|&it| it > 0).unwrap_or(usize::MAX);
        let lanes = self.log().map_or(1, |log| log.lanes()) as u64;
        let disk = self.disk_per_lane().saturating_mul(lanes) / DISK_DIVISOR;
        QUOTA_MAX.min(memory.min(disk as usize) / LIMIT_DIVISOR)
    }

    /// See [`KeyReader::open_document`](kvorum_value::view::KeyReader::open_document).
    /// It calls `open` unless the cache has the value.
    pub(super) fn open_value(
        &self,
        (key, now): (&[u8], UnixMs),
        (dot, stored): (Dot, PackedBytes<'_>),
        open: fn(PackedBytes<'_>) -> OpenDocument,
    ) -> Arc<OpenDocument> {
        let cache = &self.open_documents;
        if let Some(document) = cache.get(key, dot, now).filter(|it| it.has_text() == stored.lz4) {
            return document;
        }
        let document = Arc::new(open(stored));
        let item = CacheItem { dot, document: document.clone(), used_at: now };
        cache.take(key);
        if let Some(space) = self.document_quota().checked_sub(item.memory(key)) {
            if cache.memory() > space {
                // More than needed, so that the items are not sorted each time.
                cache.remove_oldest(|_| cache.memory() > space - space / 4);
            }
            cache.insert(key, item);
        }
        document
    }

    /// Frees the index and the copy of each document that no command has searched lately.
    pub fn close_rested_documents(&self, now: UnixMs) {
        if self.open_documents.memory() > 0 {
            self.open_documents.remove_oldest(|used_at| used_at.0.abs_diff(now.0) >= REST_MS);
        }
    }
}
