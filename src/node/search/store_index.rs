//! One index of one store, and the work that keeps it equal to the keys.
//!
//! ```text
//!  changed keys ───┐
//!  elapsed TTLs ───┼─► backlog ─► read the key ─► parse ─► index
//!  the first scan ─┘              (vnode's lock)
//! ```
//!
//! Invariant: once the scan has ended, the index has every write up to the `applied` mark, except
//! those of the unreadable keys. A vnode is subscribed before it is scanned. The methods that do
//! work block, on the disk and on the locks of vnodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use tokio::sync::RwLock;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_ring::database::name_of;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;
use kvorum_search::document::StoredDocument;
use kvorum_search::index::{ParsedDocument, SearchIndex};
use kvorum_search::scope::HashFields;
use kvorum_storage::store::Store;
use kvorum_storage::store::derived_read::ScanPosition;

use super::change_queue::{ChangeQueue, NAME_OVERHEAD};
use super::coverage::Coverage;
use super::document_reader::read_key;
use crate::common::clock;
use crate::engine::index_memory::IndexMemory;

/// One step reads so many keys again, or fewer if they take long. That also bounds its memory.
const STEP_KEYS: u32 = 64;
const STEP_TIME_MAX: Duration = Duration::from_millis(2);

/// A backlog gets at least so many of the keys that are due, or of those that the scan passes.
const REFILL_KEYS: usize = 1_024;

/// The time may go back by so much before the keys that it has hidden are looked for again.
const CLOCK_STEP_MAX_MS: u64 = 1_000;

type VnodeKey = (VnodeId, Vec<u8>);

/// The work that has been taken on.
#[derive(Debug, Default)]
struct Backlog {
    /// Stored names, the next one last.
    keys: Vec<VnodeKey>,
    /// About the bytes of one of them.
    key_size: usize,
    /// Documents that are left out while the indexes are too large. It is not built without them.
    deferred: BTreeSet<VnodeKey>,
    /// The mark that is applied once they are read.
    mark: u64,
    /// How far the scan has come within its vnode.
    position: ScanPosition,
}

/// What a step changes.
#[derive(Debug)]
pub(super) struct IndexState {
    pub(super) index: SearchIndex,
    backlog: Backlog,
}

/// An index, and its way to the store.
#[derive(Debug)]
pub(super) struct StoreIndex {
    pub(super) coverage: Arc<Coverage>,
    /// Those of the covered vnodes that are in this store, in ascending order.
    pub(super) vnodes: Vec<VnodeId>,
    /// A store that is replaced must be freed.
    store: Weak<Store>,
    /// Whether the store is a group's, which has its own time.
    is_of_group: bool,
    changes: Arc<ChangeQueue>,
    /// It is locked before any other lock. A query may hold it for long, so no thread waits for it.
    pub(super) state: Arc<RwLock<IndexState>>,
    /// Whether queries had that lock when the indexer last wanted it.
    pub(super) is_held: AtomicBool,
    /// How many of the vnodes the scan has passed, and how many of those have been read.
    scanned: AtomicUsize,
    built: AtomicUsize,
    applied: AtomicU64,
    /// The length of the backlog, and a moving average of the time for one of its keys.
    backlog_keys: AtomicUsize,
    key_time_ns: AtomicU64,
    /// When the index has the first document to read again, or the first of `hidden` is due.
    next_due_ms: AtomicU64,
    /// Keys with a value that a TTL may uncover.
    hidden: Mutex<BTreeSet<(UnixMs, VnodeKey)>>,
    /// The latest time at which a TTL has kept anything out of the index.
    expired_ms: AtomicU64,
    /// The keys that cannot be read, and why. Searches of their vnodes fail.
    unreadable: Mutex<BTreeMap<VnodeKey, String>>,
    memory: Arc<IndexMemory>,
    /// Its part of that.
    size: AtomicUsize,
}

impl StoreIndex {
    /// An index that has read nothing yet.
    pub(super) fn new(
        (coverage, vnodes): (Arc<Coverage>, Vec<VnodeId>),
        (store, is_of_group): (&Arc<Store>, bool),
        memory: Arc<IndexMemory>,
    ) -> StoreIndex {
        let index = SearchIndex::new(coverage.definition.clone(), store.seed().0);
        StoreIndex {
            state: Arc::new(RwLock::new(IndexState { index, backlog: Backlog::default() })),
            changes: Arc::new(ChangeQueue::new(coverage.clone())),
            store: Arc::downgrade(store),
            next_due_ms: u64::MAX.into(),
            coverage,
            vnodes,
            is_of_group,
            memory,
            is_held: AtomicBool::default(),
            scanned: AtomicUsize::default(),
            built: AtomicUsize::default(),
            applied: AtomicU64::default(),
            backlog_keys: AtomicUsize::default(),
            key_time_ns: AtomicU64::default(),
            hidden: Mutex::default(),
            expired_ms: AtomicU64::default(),
            unreadable: Mutex::default(),
            size: AtomicUsize::default(),
        }
    }

    pub(super) fn is_of(&self, store: &Arc<Store>) -> bool {
        self.store.as_ptr() == Arc::as_ptr(store)
    }

    /// The time by which the store's keys expire.
    pub(super) fn now(&self) -> UnixMs {
        let now = if self.is_of_group { UnixMs(0) } else { clock::now() };
        self.store.upgrade().map_or(now, |store| store.clamp_now(now))
    }

    /// What a search that begins now must wait for.
    pub(super) fn mark(&self) -> u64 {
        self.changes.mark()
    }

    /// The part of its vnodes that it has read once, from 0 to 1.
    pub(super) fn built_share(&self) -> f64 {
        self.built.load(Ordering::Acquire) as f64 / self.vnodes.len() as f64
    }

    /// Whether it has the writes up to `mark`, and nothing that has expired by `now`.
    pub(super) fn is_current(&self, mark: u64, now: UnixMs) -> bool {
        self.built.load(Ordering::Acquire) == self.vnodes.len() && self.has_applied(mark, now)
    }

    fn has_applied(&self, mark: u64, now: UnixMs) -> bool {
        self.applied.load(Ordering::Acquire) >= mark
            && self.next_due_ms.load(Ordering::Acquire) > now.0
    }

    /// Whether a step would get anywhere.
    pub(super) fn has_work(&self) -> bool {
        let can_build = self.backlog_keys.load(Ordering::Relaxed) > 0
            || self.built_share() < 1.0 && !self.memory.is_exceeded();
        self.store.strong_count() > 0 && (can_build || !self.has_applied(self.mark(), self.now()))
    }

    /// About how long it needs for the changes so far. The rest of a scan does not count.
    pub(super) fn pending_work(&self) -> Duration {
        let keys = self.backlog_keys.load(Ordering::Relaxed) + self.changes.count();
        Duration::from_nanos(self.key_time_ns.load(Ordering::Relaxed).saturating_mul(keys as u64))
    }

    /// Whether keys that had expired are visible again. A group's time must have been advanced.
    pub(super) fn has_time_gone_back(&self) -> bool {
        self.expired_ms.load(Ordering::Acquire) > self.now().0 + CLOCK_STEP_MAX_MS
    }

    /// Scans again if so.
    pub(super) fn check_clock(&self, state: &mut IndexState) {
        if self.has_time_gone_back() {
            state.backlog.position = ScanPosition::default();
            self.scanned.store(0, Ordering::Release);
            self.built.store(0, Ordering::Release);
            self.expired_ms.store(0, Ordering::Release);
        }
    }

    /// Why a key of these vnodes is missing from the index, if one is.
    pub(super) fn read_error(&self, vnodes: &[VnodeId]) -> Option<String> {
        let unreadable = self.unreadable.lock();
        let found = unreadable.iter().find(|((vnode, _), _)| vnodes.binary_search(vnode).is_ok());
        found.map(|(_, why)| why.clone())
    }

    /// Has the unreadable keys read again, since a repair may have replaced them.
    pub(super) fn retry_unreadable(&self) {
        for (vnode, key) in Vec::from_iter(self.unreadable.lock().keys().cloned()) {
            self.changes.add(vnode, false, std::iter::once(key));
        }
    }

    /// The current state of a key in the index.
    pub(super) fn load(
        &self,
        vnode: VnodeId,
        name: &[u8],
        fields: HashFields<'_>,
    ) -> io::Result<Option<StoredDocument>> {
        let store = self.store.upgrade().ok_or_else(closed)?;
        let wanted = (&*self.coverage.definition, fields);
        Ok(read_key(&store, (vnode, &self.coverage.stored(name)), wanted, self.now())?.document)
    }

    /// Does a little of its work.
    ///
    /// # Errors
    /// The scan cannot go on. A later step tries again.
    pub(super) fn step(&self, state: &mut IndexState) -> io::Result<()> {
        let store = self.store.upgrade().ok_or_else(closed)?;
        let refilled =
            if state.backlog.keys.is_empty() { self.refill(&store, state) } else { Ok(()) };
        let IndexState { index, backlog } = state;
        let (now, began, mut count) = (self.now(), Instant::now(), 0);
        let (is_exceeded, last_vnode) = (self.memory.is_exceeded(), self.vnodes.len() - 1);
        while count < STEP_KEYS
            && (count == 0 || began.elapsed() < STEP_TIME_MAX)
            && let Some(key) = backlog.keys.pop()
        {
            let read = self.read(&store, &key, now);
            match &read {
                Ok(_) => self.unreadable.lock().remove(&key),
                Err(why) => self.unreadable.lock().insert(key.clone(), why.to_string()),
            };
            let mut document = read.ok().flatten();
            let is_deferred = document.take_if(|_| is_exceeded).is_some();
            index.set(name_of(&key.1), document);
            if is_deferred {
                backlog.deferred.insert(key);
                self.built.fetch_min(last_vnode, Ordering::AcqRel);
            }
            count += 1;
        }
        if let Some(time) = began.elapsed().checked_div(count) {
            let average_ns = self.key_time_ns.load(Ordering::Relaxed);
            let average_ns = (15 * average_ns + time.as_nanos() as u64) / 16;
            self.key_time_ns.store(average_ns, Ordering::Relaxed);
        }
        self.backlog_keys.store(backlog.keys.len(), Ordering::Relaxed);
        let next_due =
            index.next_due().into_iter().chain(self.hidden.lock().first().map(|it| it.0));
        let next_due_ms = next_due.min().map_or(u64::MAX, |at| at.0);
        if backlog.keys.is_empty() {
            backlog.keys = Vec::new();
            self.next_due_ms.store(next_due_ms, Ordering::Release);
            let built_max = last_vnode + usize::from(backlog.deferred.is_empty());
            self.built
                .store(self.scanned.load(Ordering::Acquire).min(built_max), Ordering::Release);
            self.applied.store(backlog.mark, Ordering::Release);
        } else {
            // The backlog may have keys that are due.
            self.next_due_ms.fetch_min(next_due_ms, Ordering::AcqRel);
        }
        let size = index.memory() + backlog.keys.len() * backlog.key_size + self.changes.memory();
        self.memory.resize(self.size.swap(size, Ordering::Relaxed), size);
        refilled
    }

    fn refill(&self, store: &Store, state: &mut IndexState) -> io::Result<()> {
        let IndexState { index, backlog } = state;
        let (changes, keys, now);
        (changes, backlog.mark) = self.changes.take();
        (keys, now) = (&mut backlog.keys, self.now());
        for vnode in changes.cleared {
            index.clear_vnode(vnode);
        }
        for (vnode, names) in changes.names {
            keys.extend(names.into_iter().map(|name| (vnode, name)));
        }
        let resumed = if self.memory.is_exceeded() { 0 } else { REFILL_KEYS };
        keys.extend(std::iter::from_fn(|| backlog.deferred.pop_first()).take(resumed));
        let due = index.due_keys(now, REFILL_KEYS).into_iter();
        keys.extend(due.map(|(vnode, name)| (vnode, self.coverage.stored(&name).to_vec())));
        let mut hidden = self.hidden.lock();
        while hidden.first().is_some_and(|(at, _)| *at <= now) {
            keys.extend(hidden.pop_first().map(|(_, key)| key));
        }
        drop(hidden);
        let scanned = self.scan(store, backlog);
        let size: usize = backlog.keys.iter().map(|(_, key)| key.len() + NAME_OVERHEAD).sum();
        backlog.key_size = size / backlog.keys.len().max(1);
        scanned
    }

    /// Passes as many keys as have changed, so that writers do not starve the scan. It pauses
    /// while the indexes are too large, until a cache has evicted keys for them.
    fn scan(&self, store: &Store, backlog: &mut Backlog) -> io::Result<()> {
        let mut keys_left = backlog.keys.len().max(REFILL_KEYS);
        while keys_left > 0
            && !self.memory.is_exceeded()
            && let Some(&vnode) = self.vnodes.get(self.scanned.load(Ordering::Acquire))
        {
            store.subscribe(vnode, self.changes.clone());
            let is_wanted = |key: &[u8]| self.coverage.has_key(key);
            let step = store.scan_collections(vnode, backlog.position, &is_wanted)?;
            backlog.keys.extend(step.names.into_iter().map(|name| (vnode, name)));
            backlog.position = step.next.unwrap_or_default();
            self.scanned.fetch_add(step.next.is_none().into(), Ordering::Release);
            keys_left = keys_left.saturating_sub(step.visited);
        }
        Ok(())
    }

    /// What the index is to have for a key.
    fn read(
        &self,
        store: &Store,
        key: &VnodeKey,
        now: UnixMs,
    ) -> io::Result<Option<ParsedDocument>> {
        let definition = &*self.coverage.definition;
        let state =
            read_key(store, (key.0, &key.1), (definition, HashFields::SchemaAnd(&[])), now)?;
        if state.has_expired_part {
            self.expired_ms.fetch_max(now.0, Ordering::AcqRel);
        }
        self.hidden.lock().extend(state.uncovered_at.map(|at| (at, key.clone())));
        Ok(state.document.and_then(|document| ParsedDocument::new(definition, &document)))
    }

    /// The bytes that it had after its last step.
    pub(super) fn memory(&self) -> usize {
        self.size.load(Ordering::Relaxed)
    }
}

impl Drop for StoreIndex {
    fn drop(&mut self) {
        self.changes.close();
        self.memory.resize(self.memory(), 0);
    }
}

fn closed() -> io::Error {
    io::Error::other("the store is being loaded again")
}
