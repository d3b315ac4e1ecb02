//! Reads all keys as they were at one instant, while they keep changing.
//!
//! ```text
//!  begin: all vnodes locked ─► each is scanned in steps, by hash tag ─► batches
//!  a change of a key that is not scanned yet first copies it ─────────┘
//! ```
//!
//! Invariant: each key of that instant is in exactly one batch. The scan skips the keys that were
//! changed or created since. A reader of some names gets an empty entry for each that had no key.
//!
//! A copy is cheap: a large collection shares its chunks, and a cold value stays in its segment,
//! which is kept open. But that keeps memory and disk space from being freed, so a reader that has
//! to wait goes on reading the copies alone, and watches its [`RetainedBytes`].

use std::io;
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::BytesMut;
use hashbrown::HashTable;

use super::name_set::UnreadNames;
use super::overflow::fetch::{fetch_hashes, fetch_key, has_keys_on_disk};
use super::overflow::hashes_of_tags;
use crate::log::{Log, PinnedFrame};
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_runtime::lock::Mutex;
use kvorum_value::entry::Entry;
use kvorum_value::record::{self, Record};

use super::block::{Block, TAGS, tag_of};
use super::cold_read::{ColdRecord, ReadMode};
use super::vnode_read::{record_of, state_digest};
use super::{Store, VnodeState};

/// A step holds a vnode's lock for about so many keys, or bytes of them.
const STEP_KEYS: usize = 1_024;
const STEP_SIZE: usize = 256 << 10;

/// With a memory budget, waiting copies may take a quarter of it, or this much.
const COPIES_SIZE_MIN: usize = 64 << 20;

const OVERRUN: &str = "the data changes faster than it is read, and its old values do not fit \
                       in a quarter of maxmemory";

/// Some keys with their states.
#[derive(Debug, Default)]
struct KeyBatch {
    records: BytesMut,
    /// Where each record ends.
    ends: Vec<usize>,
    /// Large collections, and the empty entries of missing keys.
    entries: Vec<(Vec<u8>, Entry)>,
    cold: Vec<PinnedKey>,
    /// The size of the frames in `cold`, and of their keys.
    cold_size: usize,
    cold_keys_size: usize,
}

/// The frame of a cold key, and what it takes to find that state again if the frame is damaged.
#[derive(Debug)]
struct PinnedKey {
    frame: PinnedFrame,
    vnode: VnodeId,
    cold: ColdRecord,
    digest: Digest,
}

impl PinnedKey {
    fn read(&self, store: &Store, log: &Log) -> io::Result<Vec<u8>> {
        log.read_pinned(&self.frame).or_else(|error| {
            let repaired = store.fetch(self.vnode, &self.cold).ok();
            let is_same =
                |it: &Vec<u8>| store.digest_of_record(&self.cold.key, it) == Some(self.digest);
            repaired.filter(is_same).ok_or(error)
        })
    }
}

impl KeyBatch {
    fn push(&mut self, block: &Block, vnode: VnodeId, (log, seed): (Option<&Log>, HashSeed)) {
        if let Some(entry) = block.large_ref() {
            self.entries.push((block.key().to_vec(), entry.clone()));
        } else if record_of(block, &mut self.records) {
            self.ends.push(self.records.len());
        } else {
            let (cold, log) = ColdRecord::of(block).zip(log).expect("a cold key is in the log");
            let frame = log.pin(vnode, cold.position, cold.size);
            let digest = state_digest(seed, seed.hash_key(&cold.key), block);
            self.cold_size += cold.size;
            self.cold_keys_size += cold.key.len();
            self.cold.push(PinnedKey { frame, vnode, cold, digest });
        }
    }

    fn push_state(
        &mut self,
        key: &[u8],
        block: Option<&Block>,
        vnode: VnodeId,
        source: (Option<&Log>, HashSeed),
    ) {
        match block {
            Some(block) => self.push(block, vnode, source),
            None => self.entries.push((key.to_vec(), Entry::default())),
        }
    }

    fn size(&self) -> usize {
        self.records.len() + self.cold.len() * size_of::<PinnedKey>() + self.cold_keys_size
    }
}

/// The copies that changes have made for one reader.
#[derive(Debug)]
struct CopyQueue {
    /// `None` once it has exceeded `size_max`.
    batch: Mutex<Option<KeyBatch>>,
    size_max: usize,
    /// How many segments and old values the reader has taken, and has yet to visit.
    taken: AtomicUsize,
    log: Option<Arc<Log>>,
    seed: HashSeed,
}

/// What a [`PointInTime`] keeps the store from freeing.
#[derive(Debug)]
pub struct RetainedBytes(Arc<CopyQueue>);

impl RetainedBytes {
    /// Whether reading on would free anything.
    pub fn is_any(&self) -> bool {
        let is_empty = |batch: &KeyBatch| batch.size() == 0 && batch.entries.is_empty();
        self.0.taken.load(Ordering::Relaxed) > 0
            || !self.0.batch.lock().as_ref().is_some_and(is_empty)
    }

    /// Whether the copies pile up, because they are made faster than they are read.
    pub fn is_piling_up(&self) -> bool {
        let is_small = |batch: &KeyBatch| batch.size() + batch.cold_size < COPIES_SIZE_MIN / 8;
        !self.0.batch.lock().as_ref().is_some_and(is_small)
    }
}

/// The keys of a vnode by hash tag, of which a scan has read the first.
#[derive(Debug, Default)]
struct UnreadTags {
    /// The keys with a lower hash tag have been read.
    next_tag: usize,
    /// The stored keys that are not as they were at the instant, with their hashes.
    changed: HashTable<(u64, Box<[u8]>)>,
}

impl UnreadTags {
    fn is_ahead(&self, hash: u64) -> bool {
        usize::from(tag_of(hash)) >= self.next_tag
    }

    fn is_changed(&self, hash: u64, key: &[u8]) -> bool {
        self.changed.find(hash, |(_, held)| **held == *key).is_some()
    }

    /// Returns whether the key was unread until now.
    fn mark_changed(&mut self, hash: u64, key: &[u8]) -> bool {
        let is_unread = self.is_ahead(hash) && !self.is_changed(hash, key);
        if is_unread {
            self.changed.insert_unique(hash, (hash, key.into()), |(hash, _)| *hash);
        }
        is_unread
    }

    /// The same for a key that leaves the table, where the scan can no longer meet it.
    fn mark_removed(&mut self, hash: u64, key: &[u8]) -> bool {
        self.is_ahead(hash)
            && self.changed.find_entry(hash, |(_, it)| **it == *key).map(|it| it.remove()).is_err()
    }
}

/// The keys of a vnode that a reader has yet to get.
#[derive(Debug)]
enum UnreadKeys {
    All(UnreadTags),
    Named(UnreadNames),
}

/// The progress of one reader in one vnode.
#[derive(Debug)]
struct VnodeScan {
    vnode: VnodeId,
    copies: Arc<CopyQueue>,
    unread: UnreadKeys,
}

impl VnodeScan {
    fn copy(&self, key: &[u8], block: Option<&Block>) {
        let (mut batch, source) =
            (self.copies.batch.lock(), (self.copies.log.as_deref(), self.copies.seed));
        batch.iter_mut().for_each(|it| it.push_state(key, block, self.vnode, source));
        batch.take_if(|batch| batch.size() > self.copies.size_max);
    }
}

/// The readers that have yet to finish a vnode. They [subscribe](super::change_observer) to its changes.
#[derive(Debug, Default)]
pub(super) struct VnodeScans(Vec<VnodeScan>);

impl VnodeScans {
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn before_change(&mut self, hash: u64, block: &Block) {
        self.copy_if_unread(hash, block, UnreadTags::mark_changed);
    }

    pub(super) fn on_inserted(&mut self, hash: u64, key: &[u8]) {
        for scan in &mut self.0 {
            match &mut scan.unread {
                UnreadKeys::All(tags) => _ = tags.mark_changed(hash, key),
                UnreadKeys::Named(names) => {
                    if names.remove(hash, key) {
                        scan.copy(key, None);
                    }
                }
            }
        }
    }

    pub(super) fn on_removed(&mut self, hash: u64, block: &Block) {
        self.copy_if_unread(hash, block, UnreadTags::mark_removed);
    }

    fn copy_if_unread(
        &mut self,
        hash: u64,
        block: &Block,
        mark: fn(&mut UnreadTags, u64, &[u8]) -> bool,
    ) {
        for scan in &mut self.0 {
            let was_unread = match &mut scan.unread {
                UnreadKeys::All(tags) => mark(tags, hash, block.key()),
                UnreadKeys::Named(names) => names.remove(hash, block.key()),
            };
            if was_unread {
                scan.copy(block.key(), Some(block));
            }
        }
    }
}

/// Returns the keys to read of a locked vnode, and their number.
type SelectKeys<'a, Keys> = &'a mut dyn FnMut(VnodeId, &mut VnodeState) -> (Keys, usize);

/// Takes an instant of some vnodes of a store, at a time, unless it cannot.
pub type BeginInstant =
    dyn Fn(&Arc<Store>, &[VnodeId], UnixMs) -> Option<PointInTime> + Send + Sync;

/// A reader of some vnodes as they were at one instant.
#[derive(Debug)]
pub struct PointInTime {
    store: Arc<Store>,
    copies: Arc<CopyQueue>,
    /// The vnodes that are left, the next one last.
    vnodes: Vec<VnodeId>,
    /// The store's time at the instant.
    pub now: UnixMs,
    /// The number of its names, or else of the keys with a value, expired ones included.
    pub keys: u64,
}

impl PointInTime {
    /// Takes the instant, between two transactions. `vnodes` are in ascending order.
    pub fn begin(store: &Arc<Store>, vnodes: &[VnodeId], now: UnixMs) -> PointInTime {
        PointInTime::begin_with(store, vnodes, now, &mut |_, state| {
            (Some(UnreadKeys::All(UnreadTags::default())), state.live)
        })
    }

    /// The same for some keys.
    pub(super) fn begin_with_names(
        store: &Arc<Store>,
        vnodes: &[VnodeId],
        now: UnixMs,
        take: SelectKeys<'_, UnreadNames>,
    ) -> PointInTime {
        PointInTime::begin_with(store, vnodes, now, &mut |vnode, state| {
            let (names, count) = take(vnode, state);
            ((count > 0).then_some(UnreadKeys::Named(names)), count)
        })
    }

    fn begin_with(
        store: &Arc<Store>,
        vnodes: &[VnodeId],
        now: UnixMs,
        select: SelectKeys<'_, Option<UnreadKeys>>,
    ) -> PointInTime {
        let size_max = match store.sweep.budget() {
            0 => usize::MAX,
            budget => (budget / 4).max(COPIES_SIZE_MIN),
        };
        let batch = Mutex::new(Some(KeyBatch::default()));
        let (taken, log) = (AtomicUsize::new(0), store.log.clone());
        let copies = Arc::new(CopyQueue { batch, size_max, taken, log, seed: store.seed });
        let (mut left, mut keys) = (Vec::new(), 0);
        let now = store.txn(vnodes, now, |txn| {
            for &vnode in vnodes.iter().rev() {
                let state = txn.write_vnode(vnode).expect("it is locked").vnode;
                let (Some(unread), count) = select(vnode, state) else { continue };
                let scan = VnodeScan { vnode, copies: copies.clone(), unread };
                state.observer.update(|all| all.scans.0.push(scan));
                left.push(vnode);
                keys += count as u64;
            }
            store.clamp_now(now)
        });
        PointInTime { store: store.clone(), copies, vnodes: left, now, keys }
    }

    /// Visits some more keys, tombstones included, without holding a lock. Returns whether any are
    /// left. Blocks on the disk.
    ///
    /// # Errors
    /// One of `visit`, a value cannot be read, or the copies have outgrown their limit.
    pub fn read(
        &mut self,
        mut visit: impl FnMut(&[u8], Record<'_>) -> io::Result<()>,
    ) -> io::Result<bool> {
        let scanned = self.scan_step()?;
        // After the step, so that no copy follows the last one.
        self.visit_with_copies(scanned, &mut visit)?;
        Ok(!self.vnodes.is_empty())
    }

    /// Visits only the keys that have changed since the last call.
    ///
    /// # Errors
    /// As [`PointInTime::read`].
    pub fn read_copies(
        &mut self,
        mut visit: impl FnMut(&[u8], Record<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        self.visit_with_copies(KeyBatch::default(), &mut visit)
    }

    /// A view of what it retains, which can be asked during a visit.
    pub fn retained(&self) -> RetainedBytes {
        RetainedBytes(self.copies.clone())
    }

    fn visit_with_copies(
        &self,
        mut scanned: KeyBatch,
        visit: &mut dyn FnMut(&[u8], Record<'_>) -> io::Result<()>,
    ) -> io::Result<()> {
        let copied = self.copies.batch.lock().as_mut().map(mem::take);
        let copied = copied.ok_or_else(|| io::Error::other(OVERRUN))?;
        // These come last: they retain nothing until they change, and may take long.
        let unchanged =
            KeyBatch { entries: mem::take(&mut scanned.entries), ..KeyBatch::default() };
        let taken =
            scanned.cold.len() + copied.ends.len() + copied.cold.len() + copied.entries.len();
        self.copies.taken.store(taken, Ordering::Relaxed);
        let release = || self.copies.taken.fetch_sub(1, Ordering::Relaxed);
        for (batch, is_copied) in [(scanned, false), (copied, true), (unchanged, false)] {
            let mut decode = |bytes: &[u8]| {
                let decoded = record::decode_with_seed(bytes, self.store.seed);
                let (key, record) = decoded.map_err(io::Error::other)?;
                visit(key, record)
            };
            let mut start = 0;
            for end in batch.ends {
                decode(&batch.records[mem::replace(&mut start, end)..end])?;
                if is_copied {
                    release();
                }
            }
            for (key, log) in batch.cold.into_iter().zip(self.store.log.iter().cycle()) {
                let bytes = key.read(&self.store, log)?;
                drop(key);
                release();
                decode(&bytes)?;
            }
            for (key, entry) in batch.entries {
                visit(&key, Record::FullState(entry))?;
                if is_copied {
                    release();
                }
            }
        }
        Ok(())
    }

    fn is_own(&self, scan: &VnodeScan) -> bool {
        Arc::ptr_eq(&scan.copies, &self.copies)
    }

    fn unread<'s>(&self, state: &'s mut VnodeState) -> &'s mut UnreadKeys {
        let mut scans = state.observer.active().into_iter().flat_map(|all| &mut all.scans.0);
        &mut scans.find(|scan| self.is_own(scan)).expect("the vnode is left").unread
    }

    fn unsubscribe(&self, state: &mut VnodeState) -> Option<VnodeScan> {
        state.observer.update(|all| all.scans.0.extract_if(.., |it| self.is_own(it)).next())
    }

    fn scan_step(&mut self) -> io::Result<KeyBatch> {
        let (store, mut batch) = (&*self.store, KeyBatch::default());
        let Some(&vnode) = self.vnodes.last() else { return Ok(batch) };
        let tag_count = self.fetch_step(vnode)?;
        let (locked, mut state) = (store.table_to_read(vnode), store.state(vnode));
        let (table, source) = (locked.table(), (store.log.as_deref(), store.seed));
        let is_done = match self.unread(&mut state) {
            UnreadKeys::All(unread) => {
                let tags = unread.next_tag..unread.next_tag + tag_count;
                let is_unchanged = |key: &[u8]| {
                    unread.changed.is_empty() || !unread.is_changed(store.seed.hash_key(key), key)
                };
                table.visit_blocks(
                    |tag| tags.contains(&usize::from(tag)),
                    |block| {
                        if is_unchanged(block.key()) {
                            batch.push(block, vnode, source);
                        }
                    },
                );
                unread.next_tag = tags.end;
                tags.end >= TAGS
            }
            UnreadKeys::Named(unread) => {
                let list = unread.list.clone();
                for (hash, key, next) in list.iter_from(unread.next).take(STEP_KEYS) {
                    if unread.remove(hash, key) {
                        batch.push_state(key, table.find(hash, key), vnode, source);
                    }
                    unread.next = next;
                    if batch.size() >= STEP_SIZE {
                        break;
                    }
                }
                unread.is_empty()
            }
        };
        if is_done {
            let done = self.unsubscribe(&mut state);
            drop((state, locked, done));
            self.vnodes.pop();
        }
        Ok(batch)
    }

    /// Reads the pages of the next step without the lock. Returns how many tags a scan covers in it.
    fn fetch_step(&self, vnode: VnodeId) -> io::Result<usize> {
        let (store, mut state) = (&*self.store, self.store.state(vnode));
        let steps = (state.key_count / STEP_KEYS).max(state.stored / STEP_SIZE) + 1;
        let tag_count = TAGS.div_ceil(steps);
        match self.unread(&mut state) {
            &mut UnreadKeys::All(UnreadTags { next_tag, .. }) => {
                drop(state);
                fetch_hashes(store, vnode, hashes_of_tags(next_tag..next_tag + tag_count))?;
            }
            UnreadKeys::Named(unread) if has_keys_on_disk(store) => {
                let (list, next) = (unread.list.clone(), unread.next);
                drop(state);
                for (_, key, _) in list.iter_from(next).take(STEP_KEYS) {
                    fetch_key(store, vnode, key, ReadMode::Blocking)?;
                }
            }
            UnreadKeys::Named(_) => {}
        }
        Ok(tag_count)
    }
}

impl Drop for PointInTime {
    fn drop(&mut self) {
        for &vnode in &self.vnodes {
            self.unsubscribe(&mut self.store.state(vnode));
        }
    }
}
