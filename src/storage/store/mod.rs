//! The in-memory key store: shards of a `DashMap`, with one lock per vnode (see `table`).
//!
//! Under that lock, a key changes together with its vnode's Merkle tree, clock and counters, and
//! the change is appended to the WAL. Nothing may await while the lock is held, which is why the
//! interface only takes closures.
//!
//! ```text
//! vnode_state         a vnode's clock, Merkle tree, counters and indexes
//! vnode_read          reads under a vnode's lock
//! vnode_write         writes under a vnode's lock
//! entry_change        changing an entry where it is stored
//! packed_change       the same without decoding it
//! large_change        the same for one element of a large collection
//! plain_tombstone     deleting a plain string, and setting it again
//! merge               merging records from peers
//! gc_watermark        garbage collection of tombstones and expired keys
//! flush_marker        FLUSHALL and FLUSHDB
//! lazy_free           freeing flushed keys in the background
//! off_lock_write      building large collections without the lock
//! concurrent_rewrite  logging their full state while others change them
//! state_parts         the same in parts, for very large ones
//! dependent_write     patches of long strings and documents, and range removals
//! open_documents      the indexes of the long documents that commands search
//! txn                 atomic changes to several keys and vnodes
//! change_observer     the one place that sees each change of a key
//! point_in_time       reading all keys as they were at one instant
//! change_tracker      the names of the keys that have changed since a follower's last round
//! name_set            the sets that hold those names
//! derived_read        reading keys for a search index
//! fast_path           fast paths for common writes
//! counter             increments on a single node
//! defrag              moving keys out of sparse pages
//! eviction            deleting keys when the store holds too much
//! spill               leaving values only in the log when memory is short
//! cold_read           loading them again
//! page_file           where the chunks of large collections go instead
//! overflow            where keys go when they do not fit either
//! checkpoint          what a start needs in order to find those keys there again
//! compressed_pages    where the chunks of long streams go without a memory budget
//! ```
//!
//! Invariants: a vnode's Merkle tree (except its `stale` buckets), `live`, `expiring`, `cold` and
//! `stored` equal what a scan of its blocks would compute. The log and memory agree on every key,
//! by invariant L:
//!
//! * the newest frame of a plain string is a State with exactly that string;
//! * an entry's block has a position at or before that of its newest State, and has `WHOLE` set
//!   only if that State is its newest frame and is at that position;
//! * a cold block's position is that of its newest frame, which is a State.

mod access_table;
pub(super) mod accounting;
pub(super) mod block;
pub mod change_listener;
mod change_observer;
pub mod change_tracker;
pub mod checkpoint;
pub mod cold_read;
mod compressed_pages;
mod concurrent_rewrite;
pub mod damage;
pub mod defrag;
mod dependent_write;
pub mod derived_read;
pub mod disk_space;
mod entry_change;
pub mod eviction;
pub mod expire;
pub(super) mod expiry_index;
mod fast_path;
pub(crate) mod flush_marker;
pub(super) mod footprint;
pub mod gc_watermark;
pub mod held_expiry;
mod key_copy;
pub mod key_counts;
pub(crate) mod large_change;
pub(crate) mod largest_keys;
mod lazy_free;
pub mod loaded_values;
pub mod lock_wait;
pub mod merge;
pub(crate) mod merkle_scan;
pub mod name_set;
pub mod no_touch;
pub mod off_lock_write;
mod open_documents;
pub mod overflow;
pub(crate) mod packed_change;
pub mod page_file;
mod plain_tombstone;
pub mod point_in_time;
mod published;
mod replay_spill;
mod shard_pair;
mod shared_string;
mod single_node;
mod spill;
pub mod spill_backlog;
pub(crate) mod state_parts;
pub(super) mod table;
pub mod txn;
mod undo_log;
mod unreported_reads;
mod vnode_log;
pub mod vnode_read;
pub mod vnode_set;
mod vnode_state;
pub mod vnode_write;
mod watched_absence;

#[cfg(test)]
pub(crate) mod tests;

use std::hash::{Hash, Hasher};
use std::ops::Deref;
use std::ptr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};

use smallvec::SmallVec;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::VnodeId;
use kvorum_base::id::{Actor, NodeId};
use kvorum_base::limits::VALUE_SIZE_MAX;
use kvorum_base::prefetch::prefetch;
use kvorum_base::time::{Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_ring::database::Database;
use kvorum_ring::slot::vnode_capacity;
use kvorum_runtime::lock::Mutex;
use kvorum_value::context_token::TokenSigner;
use kvorum_value::paging::PageStore;
use kvorum_value::view::ColdMisses;

use super::log::Log;
use super::log::position::LogPosition;

use block::{Block, Generation};
use compressed_pages::CompressedPages;
use eviction::EvictionState;
use footprint::Footprint;
use key_counts::KeyCounts;
use lazy_free::LazyFreeQueue;
use open_documents::OpenDocuments;
use overflow::OverflowTotals;
use page_file::PageFile;
use spill::SpillState;
use state_parts::PartStates;
use table::{
    PREFETCH_BATCH, TableReadGuard, TableRef, TableWriteGuard, VnodeTables, prefetch_from,
};
use unreported_reads::UnreportedReads;
use vnode_log::VnodeLog;
use vnode_read::VnodeRead;
use vnode_state::VnodeState;
use vnode_write::VnodeWrite;

/// Approximate minimum memory per key: its block and its table slot.
const KEY_FOOTPRINT_MIN: u64 = 32;

impl PartialEq for Block {
    fn eq(&self, other: &Block) -> bool {
        self.key() == other.key()
    }
}

impl Eq for Block {}

impl Hash for Block {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.key().hash(state);
    }
}

/// All keys of a node, partitioned by vnode.
#[derive(Debug)]
pub struct Store {
    map: VnodeTables,
    pub(super) vnodes: Box<[Mutex<VnodeState>]>,
    /// Number of vnodes in the main ring. The rest are reserved for keyspace rings.
    main_vnodes: u16,
    /// The promised time, in milliseconds: no new write gets a timestamp up to it, and keys that
    /// expired by then stay expired.
    promised_ms: AtomicU64,
    /// The time of the latest dots, in milliseconds, if that is in the future; otherwise 0.
    future_dots_ms: AtomicU64,
    /// How many flush markers have been stored or changed.
    flush_count: AtomicU64,
    /// Added to the tickets of [`watched_absence`].
    ticket_offset: AtomicU64,
    has_all_members: AtomicBool,
    /// Whether this node is the only one in the cluster: see [`single_node`].
    is_single_node: AtomicBool,
    published: published::PublishedCounters,
    seed: HashSeed,
    token_signer: TokenSigner,
    /// The members of the cluster, this node first.
    members: Mutex<Vec<NodeId>>,
    log: Option<Arc<Log>>,
    /// The known damage of that log.
    pub damage: Arc<damage::DamageLog>,
    pub(super) pages: Option<Arc<PageFile>>,
    /// The state of its checkpoint.
    pub checkpoint: checkpoint::CheckpointState,
    compressed_pages: Arc<CompressedPages>,
    open_documents: OpenDocuments,
    parts: PartStates,
    has_unlinked_member: AtomicBool,
    /// The size up to which a command may make a value that must fit in memory.
    value_size_max: AtomicUsize,
    /// The author of this node's writes.
    actor: AtomicU32,
    /// The timestamp of the last fork.
    forked_at: AtomicU64,
    /// The vnodes of which this node is the only replica.
    unreplicated_vnodes: AtomicU32,
    /// The bytes of a large key's old frames, which compaction has copied and not yet removed.
    copied_bytes: AtomicU64,
    /// Whether the log is being replayed, so that nothing can be appended yet.
    replaying: AtomicBool,

    pub(super) sweep: SpillState,
    pub(super) overflow: OverflowTotals,
    #[cfg(any(test, feature = "simulation"))]
    moves_eagerly: bool,
    eviction: EvictionState,
    unreported_reads: UnreportedReads,
    blocks: CacheAligned<BlockTotals>,
    table_bytes: AtomicUsize,
    lazy_free: LazyFreeQueue,
    running_scripts: lock_wait::RunningScripts,
}

/// Gives a value that all threads write constantly its own cache lines, to avoid false sharing.
#[derive(Debug, Default)]
#[repr(align(128))]
struct CacheAligned<T>(T);

/// Total memory footprint of all blocks.
#[derive(Debug, Default)]
struct BlockTotals {
    bytes: AtomicUsize,
    min_bytes: AtomicUsize,
}

impl<T> Deref for CacheAligned<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

/// Counters of one vnode.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct VnodeCounts {
    /// Keys with a value, expired ones included until they are collected.
    pub live: usize,
    /// Live keys with a TTL.
    pub expiring: usize,
    /// All stored keys, including tombstones.
    pub key_count: usize,
    /// Keys whose values are not in memory.
    pub cold: usize,
    /// Those of them that have left memory themselves.
    pub on_disk: usize,
    /// Total size of one State frame per key.
    pub stored: usize,
}

impl Store {
    /// An empty store whose main ring has `vnodes` vnodes (a power of two), without a log.
    pub fn new(vnodes: u16, seed: HashSeed) -> Store {
        Store::build(vnodes, seed, None)
    }

    /// An empty store whose changes are appended to `log`.
    pub fn with_log(vnodes: u16, seed: HashSeed, log: Arc<Log>) -> Store {
        Store::build(vnodes, seed, Some(log))
    }

    fn build(main_vnodes: u16, seed: HashSeed, log: Option<Arc<Log>>) -> Store {
        let (vnodes, damage) = (vnode_capacity(main_vnodes), Arc::<damage::DamageLog>::default());
        Store {
            main_vnodes,
            flush_count: AtomicU64::new(0),
            map: VnodeTables::new(vnodes),
            vnodes: (0..vnodes).map(|_| Mutex::default()).collect(),
            promised_ms: AtomicU64::new(0),
            future_dots_ms: AtomicU64::new(0),
            has_all_members: AtomicBool::new(false),
            is_single_node: AtomicBool::new(false),
            unreplicated_vnodes: AtomicU32::new(0),
            copied_bytes: AtomicU64::new(0),
            published: published::PublishedCounters::new(vnodes),
            seed,
            token_signer: TokenSigner::new(seed),
            members: Mutex::default(),
            pages: log.as_ref().map(|log| {
                Arc::new(PageFile::new(
                    log.disk().clone(),
                    log.dir().join(page_file::NAME),
                    damage.clone(),
                ))
            }),
            checkpoint: checkpoint::CheckpointState::default(),
            compressed_pages: Arc::default(),
            parts: PartStates::default(),
            actor: AtomicU32::new(0),
            forked_at: AtomicU64::new(0),
            has_unlinked_member: AtomicBool::new(false),
            value_size_max: AtomicUsize::new(VALUE_SIZE_MAX),
            #[cfg(any(test, feature = "simulation"))]
            moves_eagerly: log.is_some() && overflow::eager_moves::IS_ENABLED.get(),
            log,
            replaying: AtomicBool::new(false),

            sweep: SpillState::default(),
            overflow: OverflowTotals::default(),
            eviction: EvictionState::default(),
            unreported_reads: UnreportedReads::default(),
            open_documents: OpenDocuments::default(),
            ticket_offset: AtomicU64::new(0),
            damage,
            blocks: CacheAligned::default(),
            table_bytes: AtomicUsize::new(0),
            lazy_free: LazyFreeQueue::default(),
            running_scripts: lock_wait::RunningScripts::default(),
        }
    }

    /// Sets the signer of context tokens.
    #[must_use]
    pub fn with_token_signer(self, token_signer: TokenSigner) -> Store {
        Store { token_signer, ..self }
    }

    /// Number of vnodes, including those reserved for keyspace rings.
    pub fn vnode_count(&self) -> u16 {
        self.vnodes.len() as u16
    }

    /// The cluster's hash seed.
    pub fn seed(&self) -> HashSeed {
        self.seed
    }

    /// Records whether all members of the cluster are up.
    pub fn set_has_all_members(&self, has_all: bool) {
        self.has_all_members.store(has_all, Ordering::Relaxed);
    }

    fn has_all_members(&self) -> bool {
        self.has_all_members.load(Ordering::Relaxed)
    }

    /// Whether its keys may have siblings: not those of a `linear` group.
    pub fn allows_siblings(&self) -> bool {
        !self.log.as_ref().is_some_and(|log| log.has_entries())
    }

    /// Sets the least of the cluster's limits for the data, or `None`. A value may take a quarter,
    /// which leaves room for the siblings of three concurrent writers.
    pub fn limit_value_size(&self, data_limit: Option<usize>) {
        let size_max = data_limit.map_or(VALUE_SIZE_MAX, |limit| VALUE_SIZE_MAX.min(limit / 4));
        self.value_size_max.store(size_max, Ordering::Relaxed);
    }

    pub(crate) fn value_size_max(&self) -> usize {
        self.value_size_max.load(Ordering::Relaxed)
    }

    /// The signer of context tokens.
    pub fn token_signer(&self) -> &TokenSigner {
        &self.token_signer
    }

    /// The store's write-ahead log.
    pub fn log(&self) -> Option<&Arc<Log>> {
        self.log.as_ref()
    }

    /// Bytes of all blocks (keys, values and causal metadata), as the allocator counts them.
    pub fn memory(&self) -> usize {
        let cached = |pages: &Arc<PageFile>| pages.cached_bytes().load(Ordering::Relaxed);
        self.blocks.bytes.load(Ordering::Relaxed)
            + self.compressed_pages.memory()
            + self.open_documents.memory()
            + self.pages.as_ref().map_or(0, cached)
    }

    /// Where the chunks of large collections are paged out to; `None` without a log.
    pub(crate) fn page_store(&self) -> Option<Arc<dyn PageStore>> {
        Some(self.pages.clone()?)
    }

    /// Bytes of the chunks that are paged out, and the number of pages read so far.
    pub fn page_stats(&self) -> (u64, u64) {
        self.pages.as_ref().map_or((0, 0), |pages| (pages.used(), pages.reads()))
    }

    /// Bytes that the page file takes on the disk.
    pub fn page_file_size(&self) -> u64 {
        self.pages.as_ref().map_or(0, |pages| pages.size())
    }

    /// Bytes of the hash tables.
    pub fn table_memory(&self) -> usize {
        self.table_bytes.load(Ordering::Relaxed)
    }

    /// Bytes of blocks and tables.
    pub fn used(&self) -> usize {
        self.memory() + self.table_memory()
    }

    /// Live bytes of the log for the `wanted` vnodes: the total size of one State frame per key.
    pub fn stored(&self, wanted: impl Fn(VnodeId) -> bool) -> u64 {
        let vnodes = (0u16..).map(VnodeId).zip(&self.vnodes);
        vnodes
            .filter(|&(vnode, _)| wanted(vnode))
            .map(|(_, state)| self.lock(state).stored as u64)
            .sum()
    }

    /// Per vnode, the position of the last clear of all keys. Earlier frames are dead.
    pub(super) fn clear_positions(&self) -> Vec<LogPosition> {
        // A long transaction lets others read the state, but its flush may never be committed.
        let committed = |at| if txn::is_staged(at) { LogPosition::default() } else { at };
        self.vnodes.iter().map(|state| committed(self.lock(state).cleared_at)).collect()
    }

    /// Sets the generation of a vnode's new frames.
    pub(super) fn set_generation(&self, vnode: VnodeId, generation: Generation) {
        self.state(vnode).generation = generation;
    }

    /// Sets whether this node is the only replica of `vnode`. An only replica needs no tombstones
    /// and no causal history, because no other replica can bring back what it has deleted. In
    /// effect its own clock is its GC watermark.
    pub fn set_only_replica(&self, vnode: VnodeId, is_only_replica: bool) {
        let was = std::mem::replace(&mut self.state(vnode).is_only_replica, is_only_replica);
        let change = u32::from(is_only_replica).wrapping_sub(was.into());
        self.unreplicated_vnodes.fetch_add(change, Ordering::Relaxed);
    }

    /// Whether its log keeps [parity](crate::log::parity) files.
    pub fn needs_parity(&self) -> bool {
        self.is_single_node()
            || self.unreplicated_vnodes.load(Ordering::Relaxed) > 0
            || self.log().is_some_and(|log| log.has_entries())
    }

    /// The author of this node's writes.
    pub fn actor(&self) -> Actor {
        Actor(self.actor.load(Ordering::Acquire))
    }

    /// Sets that author.
    pub fn set_actor(&self, actor: Actor) {
        self.actor.store(actor.0, Ordering::Release);
    }

    /// Sets the members of the cluster, this node first.
    pub fn set_members(&self, members: Vec<NodeId>) {
        *self.members.lock() = members;
    }

    /// The node that has this actor.
    pub fn node_of(&self, actor: Actor) -> NodeId {
        actor.node(|| self.members.lock().iter().copied().find(|&node| actor.belongs_to(node)))
    }

    /// Promises that no later access uses a time before `now`.
    pub fn advance_time(&self, now: UnixMs) {
        self.promised_ms.fetch_max(now.0, Ordering::Relaxed);
    }

    /// Withdraws that promise. No access may be running.
    pub fn reset_time(&self) {
        self.promised_ms.store(0, Ordering::Relaxed);
    }

    /// Raises `now` to the promised time, in case the clock has gone back. The caller holds the
    /// vnode's lock, so that a key that an earlier holder has found expired stays expired.
    pub fn clamp_now(&self, now: UnixMs) -> UnixMs {
        now.max(UnixMs(self.promised_ms.load(Ordering::Relaxed)))
    }

    /// Reads one vnode's keys under its shared lock, at time `now`.
    pub fn read<T>(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        read_fn: impl FnOnce(&VnodeRead<'_>) -> T,
    ) -> T {
        self.read_table(self.table_to_read(vnode), now, read_fn)
    }

    /// The same, but calls `if_busy` instead if a [busy script](lock_wait) holds the vnode.
    pub fn read_unless_busy<T>(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        if_busy: impl FnOnce() -> T,
        read_fn: impl FnOnce(&VnodeRead<'_>) -> T,
    ) -> T {
        let Some(locked) = self.table_to_read_unless_busy(vnode) else { return if_busy() };
        self.read_table(locked, now, read_fn)
    }

    #[inline(always)]
    fn read_table<T>(
        &self,
        locked: TableReadGuard<'_>,
        now: UnixMs,
        read_fn: impl FnOnce(&VnodeRead<'_>) -> T,
    ) -> T {
        let (missing, now) = (ColdMisses::default(), self.clamp_now(now));
        let tracks_access = self.sweep.has_budget();
        read_fn(&VnodeRead {
            table: locked.table(),
            seed: self.seed,
            store: self,
            now,
            tracks_access,
            accesses: &self.sweep.accesses,
            missing: &missing,
        })
    }

    /// Reads and changes one vnode's keys under its exclusive lock, at time `now`.
    pub fn write<T>(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        act: impl FnOnce(&mut VnodeWrite<'_>) -> T,
    ) -> T {
        self.write_table(&mut self.table_to_write(vnode), vnode, now, act)
    }

    /// The same, but calls `if_busy` instead if a [busy script](lock_wait) holds the vnode.
    pub fn write_unless_busy<T>(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        if_busy: impl FnOnce() -> T,
        act: impl FnOnce(&mut VnodeWrite<'_>) -> T,
    ) -> T {
        let Some(mut locked) = self.table_to_write_unless_busy(vnode) else { return if_busy() };
        self.write_table(&mut locked, vnode, now, act)
    }

    #[inline(always)]
    fn write_table<T>(
        &self,
        locked: &mut TableWriteGuard<'_>,
        vnode: VnodeId,
        now: UnixMs,
        act: impl FnOnce(&mut VnodeWrite<'_>) -> T,
    ) -> T {
        let (missing, now) = (ColdMisses::default(), self.clamp_now(now));
        let mut state = self.state(vnode);
        let keys = &mut VnodeWrite {
            last_accessed: Default::default(),
            has_viewed_large: Default::default(),
            table: locked.table_mut(),
            vnode: &mut state,
            store: self,
            journal: VnodeLog { store: self, vnode, staged: None },
            tracks_access: self.sweep.has_budget(),
            missing: &missing,
            now,
        };
        let done = act(keys);
        #[cfg(any(test, feature = "simulation"))]
        overflow::eager_moves::before_unlock(keys);
        state.observer.before_unlock(vnode);
        self.published.add_to_total(self.published.update(vnode, &state));
        done
    }

    /// The highest timestamp that any completed change has issued or seen. Takes no lock.
    pub fn ceiling(&self) -> Hlc {
        self.published.hlc_max()
    }

    /// Prefetches what the next commands will touch into the CPU caches. The keys of a batch are
    /// far apart in memory, and prefetching them together overlaps the cache misses. Only if the
    /// batch `writes` are the vnodes' counters and Merkle trees prefetched too.
    pub fn prefetch(&self, keys: &[(VnodeId, u64)], writes: bool) {
        for keys in keys.chunks(PREFETCH_BATCH) {
            keys.iter().for_each(|&(vnode, _)| self.map.prefetch(vnode));
            let written = if writes { keys } else { &[] };
            for &(vnode, _) in written {
                let state = ptr::from_ref(&self.vnodes[vnode.index()]);
                (0..size_of::<Mutex<VnodeState>>())
                    .step_by(64)
                    .for_each(|at| prefetch(state.wrapping_byte_add(at)));
            }
            // Collect the addresses first: taking a lock waits for outstanding loads, so the misses
            // would not overlap.
            let (mut slots, mut found) = ([[ptr::null(); 4]; PREFETCH_BATCH], 0);
            self.for_each_unlocked(keys, |table, hash| {
                slots[found] = table.probe_addresses(hash);
                found += 1;
            });
            let written = if self.is_single_node() { &[] } else { written };
            let mut buckets = [ptr::null(); PREFETCH_BATCH];
            for (bucket, &(vnode, hash)) in buckets.iter_mut().zip(written) {
                if let Some(state) = self.vnodes[vnode.index()].try_lock() {
                    *bucket = ptr::from_ref(state.tree.bucket(hash));
                }
            }
            slots[..found].as_flattened().iter().copied().for_each(prefetch);
            let (mut blocks, mut found) = ([ptr::null(); PREFETCH_BATCH], 0);
            self.for_each_unlocked(keys, |table, hash| {
                if let Some(start) = table.block_address(hash) {
                    blocks[found] = start;
                    found += 1;
                }
            });
            blocks[..found].iter().copied().for_each(prefetch_from);
            buckets[..written.len()].iter().copied().for_each(prefetch);
        }
    }

    /// Visits the tables of these keys, skipping locked ones. Consecutive keys of one vnode share
    /// one lock acquisition.
    #[inline]
    fn for_each_unlocked(&self, keys: &[(VnodeId, u64)], mut visit: impl FnMut(TableRef<'_>, u64)) {
        for group in keys.chunk_by(|one, next| one.0 == next.0) {
            if let Some(locked) = self.map.try_read(group[0].0) {
                group.iter().for_each(|&(_, hash)| visit(locked.table(), hash));
            }
        }
    }

    /// Prefetches one key's table slot, without waiting for memory or for the vnode's lock.
    pub fn prefetch_slot(&self, vnode: VnodeId, hash: u64) {
        if let Some(locked) = self.map.try_read(vnode) {
            locked.table().prefetch_slot(hash);
        }
    }

    /// Prefetches these elements of a large collection, with their scores in a sorted set. It does
    /// not wait for the vnode's lock.
    pub fn prefetch_elements(&self, vnode: VnodeId, key: &[u8], elements: &[(f64, &[u8])]) {
        if let Some(locked) = self.map.try_read(vnode)
            && let Some(block) = locked.table().find_resident(self.seed.hash_key(key), key)
            && let Some(entry) = block.large_ref()
        {
            entry.prefetch(elements);
        }
    }

    /// Sizes the tables for about `keys` keys.
    pub(super) fn expect_keys(&self, keys: u64) {
        // Reserve only what fits the budget; beyond that, tables grow on demand.
        let fitting = match self.sweep.budget() {
            0 => u64::MAX,
            budget => budget as u64 / KEY_FOOTPRINT_MIN,
        };
        let of_vnode = keys.min(fitting) / u64::from(self.main_vnodes);
        for vnode in (0..self.main_vnodes).map(VnodeId) {
            self.write(vnode, UnixMs(0), |keys| keys.reserve(of_vnode as usize));
        }
    }

    /// Records that this node's actor also wrote in an earlier process, and may have handed off and
    /// dropped some of those writes.
    pub fn suspect_forgotten(&self) {
        self.for_each_vnode(|vnode| vnode.suspect_forgotten());
    }

    /// Shrinks the tables to fit their keys.
    pub(super) fn fit_tables(&self) {
        self.for_each_vnode(|vnode| vnode.fit_table());
    }

    fn for_each_vnode(&self, act: impl Fn(&mut VnodeWrite<'_>)) {
        for vnode in (0u16..).map(VnodeId).take(self.vnodes.len()) {
            self.write(vnode, UnixMs(0), &act);
        }
    }

    /// Counters of one vnode.
    pub fn counts(&self, vnode: VnodeId) -> VnodeCounts {
        let VnodeState { key_count, live, expiring, cold, stored, overflow, .. } =
            *self.state(vnode);
        let (cold, on_disk) = (cold + overflow.keys - overflow.stubs, overflow.keys);
        VnodeCounts { live, expiring, key_count, cold, on_disk, stored }
    }

    /// One vnode's key counts by database. Empty databases other than the first are omitted.
    pub fn databases(&self, vnode: VnodeId) -> SmallVec<(Database, KeyCounts), 1> {
        let state = self.state(vnode);
        let mut all = SmallVec::inline([(Database::FIRST, state.first_database())]);
        all.extend(state.other_databases.iter().map(|(&database, &keys)| (database, keys)));
        all
    }

    /// Number of keys with a value that a vnode has in `database`.
    #[inline(always)]
    pub fn live_in(&self, vnode: VnodeId, database: Database) -> usize {
        self.exact_count(vnode, database).unwrap_or_else(|| self.live_under_lock(vnode, database))
    }

    /// The same, if it is known without a lock, and includes no key that waits for its removal after
    /// expiry.
    #[inline(always)]
    pub fn exact_count(&self, vnode: VnodeId, database: Database) -> Option<usize> {
        let live = self.published.live_in(vnode)?;
        Some(if database == Database::FIRST { live } else { 0 })
    }

    /// The same for all vnodes at one instant.
    pub fn exact_total(&self, database: Database) -> Option<usize> {
        let live = self.published.live()?;
        Some(if database == Database::FIRST { live } else { 0 })
    }

    fn live_under_lock(&self, vnode: VnodeId, database: Database) -> usize {
        self.state(vnode).live_in(database)
    }

    /// The highest timestamp that this vnode has issued or seen.
    pub fn hlc(&self, vnode: VnodeId) -> Hlc {
        self.state(vnode).hlc
    }

    /// Whether keys of this vnode, or fields of its hashes, may have expired by `now`.
    pub fn has_expiry_due(&self, vnode: VnodeId, now: UnixMs) -> bool {
        let state = self.state(vnode);
        state.expiry_index.is_due(now) || state.gc.is_overdue(now) || state.due_keys.is_due(now)
    }

    /// Records that the log has been replayed and started. Until then, spilling appends nothing.
    /// The first write has the same effect.
    pub fn finish_replay(&self) {
        self.set_replaying(false);
    }

    pub(super) fn set_replaying(&self, replaying: bool) {
        if unlikely!(self.is_replaying() != replaying) {
            self.replaying.store(replaying, Ordering::Relaxed);
        }
    }

    fn is_replaying(&self) -> bool {
        self.replaying.load(Ordering::Relaxed)
    }

    /// Records that the log being replayed may lack frames of these vnodes.
    pub(crate) fn record_missing_frames(&self, vnodes: impl IntoIterator<Item = VnodeId>) {
        for state in vnodes.into_iter().filter_map(|vnode| self.vnodes.get(vnode.index())) {
            self.lock(state).lacks_frames = true;
        }
    }

    /// Bytes that blocks and tables would take if all values were cold.
    pub(super) fn min_memory(&self) -> usize {
        self.blocks.min_bytes.load(Ordering::Relaxed) + self.table_memory()
    }

    fn resize_blocks(&self, old: Footprint, new: Footprint) {
        resize(&self.blocks.bytes, old.bytes, new.bytes);
        resize(&self.blocks.min_bytes, old.min_bytes, new.min_bytes);
    }

    fn resize_tables(&self, old: usize, new: usize) {
        resize(&self.table_bytes, old, new);
    }
}

fn resize(sum: &AtomicUsize, old: usize, new: usize) {
    if new > old {
        sum.fetch_add(new - old, Ordering::Relaxed);
    } else if old > new {
        sum.fetch_sub(old - new, Ordering::Relaxed);
    }
}
