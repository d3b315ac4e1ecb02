//! The local storage engine: the store and its write-ahead log (WAL), with no knowledge of other
//! nodes.
//!
//! ```text
//!  CONFIG SET ──► set_maxmemory, set_fsync    INFO ◄── memory, persistence, loading
//!  a write    ──► write_error                 BGSAVE, BGREWRITEAOF ──► jobs ──► blocking thread
//! ```

mod attached;
mod cold_read;
pub(super) mod data_loss;
mod defragmenter;
pub mod incidents;
pub(crate) mod index_memory;
pub mod jobs;
pub(super) mod last_txns;
pub mod loading;
mod maintenance;
pub mod scrub;
mod usage;
mod write_size;

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};

use tokio::sync::Notify;

use crate::common::clock::now;
use crate::common::idle_gate::IdleGate;
use kvorum_base::eviction_policy::EvictionPolicy;
use kvorum_base::fsync::FsyncPolicy;
use kvorum_base::id::{Actor, Boot, VnodeId};
use kvorum_base::time::UnixMs;
use kvorum_command::spec::Spec;
use kvorum_command::spec::flags::Flag;
use kvorum_coordinator::data_limits::DataLimits;
use kvorum_membership::usage::MemberUsage;
use kvorum_metrics::counters::Metrics;
use kvorum_runtime::lock::{Mutex, RwLock};
use kvorum_runtime::time::Instant;
use kvorum_storage::load::RecoveryProgress;
use kvorum_storage::log::Log;
use kvorum_storage::node_state::NodeState;
use kvorum_storage::store::Store;
use kvorum_storage::store::spill_backlog::SpillBacklog;

use data_loss::{DamagedVnodes, LogOutages};
use defragmenter::Defragmenter;
use jobs::{BackgroundJob, JobStats};
use loading::LoadingStats;
use maintenance::Maintenance;
use scrub::Scrubber;

/// Memory that a script may use however low `maxmemory` is.
const SCRIPT_MEMORY_MIN: usize = 16 << 20;

/// Memory used by this node's keys.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct MemoryStats {
    /// Bytes that count against `maxmemory`: blocks and tables.
    pub used: u64,
    /// The highest sampled value of `used`.
    pub peak: u64,
    /// Bytes of keys, values and their causal contexts.
    pub blocks: u64,
    /// Bytes of the hash tables.
    pub tables: u64,
    /// `maxmemory`; 0: no limit.
    pub budget: u64,
    /// Keys whose value is in memory.
    pub hot_keys: u64,
    /// Keys whose value is on disk only.
    pub cold_keys: u64,
    /// Those of them that have left memory themselves.
    pub keys_on_disk: u64,
    /// Bytes of the chunks of large collections that are in the page file.
    pub paged: u64,
    /// The percent of a core that defragmentation may use; 0 unless it is running.
    pub defrag_percent: u64,
}

/// The state of the WAL, for INFO.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PersistenceStats {
    /// Replay progress, until replay has finished.
    pub loading: Option<LoadingStats>,
    /// The fsync policy.
    pub fsync: FsyncPolicy,
    /// Why the last write(2) failed, if it did.
    pub last_write_error: Option<String>,
    /// Why the last fsync(2) failed, if it did.
    pub last_sync_error: Option<String>,
    /// What is blocking compaction, if anything.
    pub compaction_error: Option<String>,
    /// Bytes appended but not yet written.
    pub pending_bytes: u64,
    /// Bytes written but not yet synced.
    pub unsynced_bytes: u64,
    /// Calls of fsync(2) in progress.
    pub syncs: u64,
    /// Calls of fsync(2) that were delayed because the previous one was still running.
    pub syncs_delayed: u64,
    /// Bytes of all segments.
    pub log_bytes: u64,
    /// Bytes that the page files take on the disk.
    pub page_file_bytes: u64,
    /// Bytes of the checkpoints.
    pub checkpoint_bytes: u64,
    /// Checkpoints written since the stores were loaded.
    pub checkpoints_written: u64,
    /// Stores that were loaded from a checkpoint.
    pub checkpoints_restored: u64,
    /// Bytes of the live records in the segments.
    pub live_bytes: u64,
    /// Number of segments.
    pub segments: u64,
    /// Number of lanes.
    pub lanes: u64,
    /// Full compactions of the WAL.
    pub rewrite: JobStats,
    /// Snapshots.
    pub snapshot: JobStats,
}

/// Why a write was rejected. Nothing was changed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum WriteError {
    /// Memory is full, and nothing can be spilled to disk.
    Oom,
    /// The data has reached `maxdisk`, and nothing can be evicted.
    DiskLimit,
    /// The disks have only [their reserve](kvorum_storage::log::space_reserve) left.
    DiskReserve,
    /// The WAL is not writable, with the reason.
    Misconf(String),
}

/// The system's text for a full disk.
const NO_SPACE: &str = "No space left on device";

const AWAITS_COMPACTION: &str =
    "No space left on device until compaction has freed the deleted keys; try again";

impl WriteError {
    /// The flag of the commands that it rejects.
    pub(crate) const fn rejected_flag(&self) -> Flag {
        if matches!(self, WriteError::Misconf(_)) { Flag::Write } else { Flag::Denyoom }
    }
}

impl fmt::Display for WriteError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WriteError::Oom => {
                f.write_str("OOM command not allowed when used memory > 'maxmemory'.")
            }
            WriteError::DiskLimit => {
                f.write_str("OOM command not allowed when used disk space > 'maxdisk'.")
            }
            WriteError::DiskReserve => WriteError::Misconf(NO_SPACE.to_owned()).fmt(f),
            WriteError::Misconf(why) => write!(f, "MISCONF Errors writing to the AOF file: {why}"),
        }
    }
}

/// The local store and its WAL.
#[derive(Debug)]
pub struct Engine {
    pub(super) store: Arc<Store>,
    pub(super) log: Option<Arc<Log>>,
    pub(super) node_state: Arc<NodeState>,
    pub(super) damaged: DamagedVnodes,
    pub(super) flushes: incidents::UnreportedFlushes,
    /// Wakes the repair of damage in this store, or in an attached one.
    pub(super) damage_found: Arc<Notify>,
    /// Verifies its WAL and the attached ones.
    pub scrubber: Scrubber,
    /// While the WAL is not writable, replicated writes are not stored.
    pub(super) log_outages: LogOutages,
    /// Whether a write would need a disk that has only its reserve left.
    pub(super) needs_full_disk: AtomicBool,
    /// The memory of the search indexes, those of the groups included.
    pub(crate) indexes: Arc<index_memory::IndexMemory>,
    /// Whether it has lately refused a write because the value does not fit in its memory.
    pub(crate) has_refused_value: AtomicBool,
    /// Wakes the task that measures the disk.
    pub(crate) space_changed: Arc<Notify>,
    /// Whether compaction needs the rest of some member's reserve.
    pub(super) awaits_compaction: AtomicBool,
    /// The `linear` groups whose logs share its disk.
    pub(super) groups_on_disk: AtomicUsize,
    /// Whether the node's data is close to a limit at which keys are evicted.
    pub(super) is_near_eviction: AtomicBool,
    /// Whether the end of a data loss is being persisted.
    pub(super) is_clearing_loss: AtomicBool,
    metrics: Arc<Metrics>,
    segment_size: u32,
    /// When the node was created.
    started: UnixMs,
    peak: AtomicU64,
    /// The latest measurement of memory and disk usage.
    usage: Mutex<MemberUsage>,
    /// The machine's or container's memory, and when that was read.
    memory_limit: Mutex<Option<(u64, Instant)>>,
    pub(super) snapshot: Arc<BackgroundJob>,
    pub(super) rewrite: Arc<BackgroundJob>,
    budget: AtomicU64,
    maxdisk: AtomicU64,
    /// The number of the default keyspace's eviction policy.
    eviction_policy: AtomicU8,
    progress: RecoveryProgress,
    pub(super) loading: AtomicBool,
    /// Holds the node's background loops back while it is idle.
    pub(super) idle: IdleGate,
    maintenance: Maintenance,
    defragmenter: Defragmenter,
    /// The engines of the `linear` groups that have a replica on this node.
    attached: RwLock<Vec<Arc<Engine>>>,
}

impl Engine {
    /// Creates the engine. With a WAL it starts in the loading state.
    pub(super) fn new(
        store: Arc<Store>,
        log: Option<Arc<Log>>,
        node_state: Arc<NodeState>,
        actor: Actor,
        segment_size: u32,
        metrics: &Arc<Metrics>,
    ) -> Engine {
        store.set_actor(actor);
        store.set_forked_at(node_state.forked_at());
        Engine {
            damaged: DamagedVnodes::new(store.vnode_count()),
            loading: AtomicBool::new(log.is_some()),
            store,
            log,
            node_state,
            flushes: Default::default(),
            damage_found: Arc::default(),
            scrubber: Scrubber::default(),
            log_outages: LogOutages::default(),
            needs_full_disk: AtomicBool::new(false),
            indexes: Arc::default(),
            has_refused_value: AtomicBool::new(false),
            space_changed: Arc::default(),
            awaits_compaction: AtomicBool::new(false),
            groups_on_disk: AtomicUsize::new(1),
            is_near_eviction: AtomicBool::new(false),
            is_clearing_loss: AtomicBool::new(false),
            metrics: metrics.clone(),
            segment_size,
            started: now(),
            peak: AtomicU64::new(0),
            usage: Mutex::default(),
            memory_limit: Mutex::default(),
            snapshot: Arc::default(),
            rewrite: Arc::default(),
            budget: AtomicU64::new(0),
            maxdisk: AtomicU64::new(0),
            eviction_policy: AtomicU8::new(EvictionPolicy::default() as u8),
            progress: RecoveryProgress::default(),
            idle: IdleGate::default(),
            maintenance: Maintenance::default(),
            defragmenter: Defragmenter::default(),
            attached: Default::default(),
        }
    }

    pub(super) fn vnodes(&self) -> impl Iterator<Item = VnodeId> + use<> {
        (0..self.store.vnode_count()).map(VnodeId)
    }

    /// Memory statistics of the node's store and those of its groups.
    pub fn memory(&self) -> MemoryStats {
        let mut all = MemoryStats { peak: self.update_peak(), ..self.own_memory() };
        for group in self.attached().iter().map(|group| group.own_memory()) {
            all.used += group.used;
            all.blocks += group.blocks;
            all.tables += group.tables;
            all.hot_keys += group.hot_keys;
            all.cold_keys += group.cold_keys;
            all.keys_on_disk += group.keys_on_disk;
            all.paged += group.paged;
        }
        all
    }

    fn own_memory(&self) -> MemoryStats {
        let (blocks, tables) = (self.store.memory() as u64, self.store.table_memory() as u64);
        let used = blocks + tables;
        let counts = self.vnodes().map(|vnode| self.store.counts(vnode));
        let (stored, cold, on_disk) = counts.fold((0, 0, 0), |(stored, cold, on_disk), counts| {
            (
                stored + counts.key_count as u64,
                cold + counts.cold as u64,
                on_disk + counts.on_disk as u64,
            )
        });
        MemoryStats {
            used,
            peak: used,
            blocks,
            tables,
            budget: self.budget.load(Ordering::Relaxed),
            hot_keys: stored - cold,
            cold_keys: cold,
            keys_on_disk: on_disk,
            paged: self.store.page_stats().0,
            defrag_percent: self.defragmenter.cpu_percent.load(Ordering::Relaxed),
        }
    }

    /// Samples the memory in use and returns the peak.
    fn update_peak(&self) -> u64 {
        let used = self.total_used();
        self.peak.fetch_max(used, Ordering::Relaxed).max(used)
    }

    /// Statistics of the node's WAL and those of its groups. Replay, the fsync policy and the lanes
    /// are those of the former.
    pub fn persistence(&self) -> PersistenceStats {
        let mut all = self.own_persistence();
        for group in self.attached().iter().map(|group| group.own_persistence()) {
            all.last_write_error = all.last_write_error.or(group.last_write_error);
            all.last_sync_error = all.last_sync_error.or(group.last_sync_error);
            all.compaction_error = all.compaction_error.or(group.compaction_error);
            all.pending_bytes += group.pending_bytes;
            all.unsynced_bytes += group.unsynced_bytes;
            all.syncs += group.syncs;
            all.syncs_delayed += group.syncs_delayed;
            all.log_bytes += group.log_bytes;
            all.page_file_bytes += group.page_file_bytes;
            all.checkpoint_bytes += group.checkpoint_bytes;
            all.checkpoints_written += group.checkpoints_written;
            all.checkpoints_restored += group.checkpoints_restored;
            all.live_bytes += group.live_bytes;
            all.segments += group.segments;
        }
        all
    }

    fn own_persistence(&self) -> PersistenceStats {
        let (rewrite, snapshot) = (self.rewrite.stats(), self.snapshot.stats());
        let loading = self.loading();
        let Some(log) = &self.log else {
            return PersistenceStats { loading, rewrite, snapshot, ..PersistenceStats::default() };
        };
        let health = log.health();
        let lanes = 0..log.lanes();
        let sealed: usize = lanes.clone().map(|lane| log.segments(lane).len()).sum();
        PersistenceStats {
            loading,
            fsync: log.fsync(),
            last_write_error: health
                .write_error
                .or_else(|| self.has_only_reserve().then(|| NO_SPACE.to_owned())),
            last_sync_error: health.sync_error,
            compaction_error: self.maintenance.compaction().status().blocked_reason(),
            pending_bytes: health.pending_bytes,
            unsynced_bytes: health.unsynced_bytes,
            syncs: u64::from(health.unsynced_bytes > 0 && log.fsync() == FsyncPolicy::Always),
            syncs_delayed: health.delayed_syncs,
            log_bytes: lanes.map(|lane| log.lane_bytes(lane)).sum(),
            page_file_bytes: self.store.page_file_size(),
            checkpoint_bytes: self.store.checkpoint.size(),
            checkpoints_written: self.store.checkpoint.written(),
            checkpoints_restored: self.store.checkpoint.was_restored().into(),
            live_bytes: self.store.stored(|_| true),
            segments: (sealed + log.lanes()) as u64,
            lanes: log.lanes() as u64,
            rewrite,
            snapshot,
        }
    }

    /// How often the data directory has been started, including this time.
    pub fn start_count(&self) -> u32 {
        self.node_state.incarnation().start
    }

    /// Whether the WAL is still being replayed, so that only a few commands may run. Checked before
    /// every command.
    pub fn is_loading(&self) -> bool {
        self.loading.load(Ordering::Relaxed)
    }

    /// Bounds the memory of keys, values and tables together; 0: no limit.
    pub fn set_maxmemory(&self, bytes: u64) {
        let before = self.budget.swap(bytes, Ordering::Relaxed);
        let is_lowered = bytes > 0 && (before == 0 || bytes < before) && !self.is_loading();
        self.store.set_budget(bytes);
        if is_lowered {
            SpillBacklog::begin(&self.store);
        }
        self.maintenance.compaction().set_key_files(bytes > 0);
        self.attached().iter().for_each(|group| group.set_maxmemory(bytes));
        if is_lowered && !self.attached().is_empty() {
            self.share_memory(maintenance::resident_bytes());
        }
        if !self.is_loading() {
            self.store.spill_if_needed(now());
        }
    }

    /// Sets `maxdisk` and `maxmemory-policy`.
    pub(super) fn set_data_limits(&self, maxdisk: u64, policy: EvictionPolicy) {
        self.maxdisk.store(maxdisk, Ordering::Relaxed);
        self.eviction_policy.store(policy as u8, Ordering::Relaxed);
        self.attached().iter().for_each(|group| group.set_data_limits(maxdisk, policy));
    }

    /// `maxmemory` and `maxdisk`.
    pub(crate) fn data_limits(&self) -> DataLimits {
        let [memory, disk] = [&self.budget, &self.maxdisk].map(|one| one.load(Ordering::Relaxed));
        DataLimits { memory, disk }
    }

    /// The eviction policy of the default keyspace.
    pub fn eviction_policy(&self) -> EvictionPolicy {
        EvictionPolicy::from_number(self.eviction_policy.load(Ordering::Relaxed))
            .unwrap_or_default()
    }

    /// Memory that a script or transaction may use beyond what `maxmemory` counts: a quarter of
    /// that limit, and at most `max`.
    pub(super) fn script_memory_limit(&self, max: usize) -> usize {
        match self.budget.load(Ordering::Relaxed) {
            0 => max,
            all => (all as usize / 4).clamp(SCRIPT_MEMORY_MIN, max),
        }
    }

    /// Whether `maxmemory` is set.
    pub(super) fn has_memory_limit(&self) -> bool {
        self.budget.load(Ordering::Relaxed) > 0
    }

    /// Sets the fsync policy.
    pub fn set_fsync(&self, fsync: FsyncPolicy) {
        if let Some(log) = &self.log {
            log.set_fsync(fsync);
        }
    }

    /// Why a command cannot run now, if it cannot. Checked before every write;
    /// rejections are counted.
    pub(crate) fn write_error(&self, spec: &Spec, now: UnixMs) -> Option<WriteError> {
        let error = self.peek_write_error(spec, now)?;
        self.count_write_error(&error);
        Some(error)
    }

    /// Counts a rejected write.
    pub(super) fn count_write_error(&self, error: &WriteError) {
        match error {
            WriteError::Oom | WriteError::DiskLimit => self.metrics.oom.bump(),
            WriteError::DiskReserve | WriteError::Misconf(_) => self.metrics.misconf.bump(),
        }
    }

    /// The same check, without counting.
    pub(super) fn peek_write_error(&self, spec: &Spec, now: UnixMs) -> Option<WriteError> {
        if spec.flags.has(Flag::Denyoom)
            && let Some(error) = self.capacity_error(now)
        {
            return Some(error);
        }
        let why = self.disk_error().filter(|_| spec.flags.has(Flag::Write))?;
        // A flush writes little, and spares compaction its copies.
        let is_spared = spec.is_flush() && self.log_fault(Log::has_space_for_flush).is_none();
        (!is_spared).then_some(WriteError::Misconf(why))
    }

    /// Why the data may not grow, if it may not.
    #[inline(never)] // One copy for several hot callers.
    pub(super) fn capacity_error(&self, now: UnixMs) -> Option<WriteError> {
        match self.store.has_capacity(now) && !self.indexes.is_full() {
            _ if self.has_only_reserve() => Some(WriteError::DiskReserve),
            true => self.store.is_disk_limit_reached().then_some(WriteError::DiskLimit),
            false => Some(WriteError::Oom),
        }
    }

    /// Whether the disks that a write needs have space only for deletes.
    #[inline]
    fn has_only_reserve(&self) -> bool {
        self.needs_full_disk.load(Ordering::Relaxed)
            || self.log.as_ref().is_some_and(|log| log.has_fault() && log.has_space_for_deletes())
    }

    /// The error for a write of `size` bytes that the disk has no space for.
    pub(super) fn space_error(&self, vnode: VnodeId, size: usize) -> Option<WriteError> {
        let lacks_space = !self.store.has_space_for(vnode, size);
        lacks_space.then(|| WriteError::Misconf(NO_SPACE.to_owned()))
    }

    /// Why the WAL is not writable, if it is not.
    pub fn log_error(&self) -> Option<String> {
        self.log.as_ref()?.write_error()
    }

    /// Why not even deletes are taken, if they are not.
    pub(crate) fn disk_error(&self) -> Option<String> {
        let is_paused = self.awaits_compaction.load(Ordering::Relaxed) && self.has_only_reserve();
        self.log_fault(Log::has_space_for_deletes)
            .or_else(|| is_paused.then(|| AWAITS_COMPACTION.to_owned()))
    }

    /// The WAL's fault, unless a single node still `has_space`. A replica with one cannot keep up with
    /// its peers.
    fn log_fault(&self, has_space: fn(&Log) -> bool) -> Option<String> {
        let log = self.log.as_ref()?;
        log.write_error().filter(|_| !(self.store.is_single_node() && has_space(log)))
    }

    /// Waits until all writes so far are durable, also the groups'. Returns whether that succeeded.
    pub fn sync(&self) -> bool {
        self.log.as_ref().is_some_and(|log| log.sync().is_ok())
            && self.attached().iter().all(|group| !group.is_loading() && group.sync())
    }

    /// When the last snapshot was written, or else when the node was created.
    pub fn last_save(&self) -> UnixMs {
        self.snapshot.stats().last_success.unwrap_or(self.started)
    }
}

impl Engine {
    pub(super) fn actor(&self) -> Actor {
        self.store.actor()
    }

    /// Whether the store has a key of the main ring.
    pub fn has_main_keys(&self) -> bool {
        let main = self.log.as_ref().map_or(0, |log| log.layout().vnodes);
        (0..main).any(|vnode| self.store.counts(VnodeId(vnode)).live > 0)
    }

    /// The boot number of this node's incarnation.
    pub fn boot(&self) -> Boot {
        self.node_state.boot()
    }

    /// When this node was created.
    pub fn started(&self) -> UnixMs {
        self.started
    }

    /// The local store.
    pub fn store(&self) -> &Arc<Store> {
        &self.store
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn write_errors_match_redis() {
        assert_eq!(
            WriteError::Oom.to_string(),
            "OOM command not allowed when used memory > 'maxmemory'."
        );
        assert_eq!(
            WriteError::Misconf("No space left on device".to_owned()).to_string(),
            "MISCONF Errors writing to the AOF file: No space left on device"
        );
    }
}
