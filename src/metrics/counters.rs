//! The node's metrics: one registry, read by `INFO`, the admin API and the tests.
//!
//! Names follow Redis's `INFO` where the meaning is the same, so that Redis dashboards work. Each
//! counter has its own cache line, to avoid false sharing. Counters that every batch updates are
//! [sharded](ShardedCounter) by thread.
//!
//! All operations use relaxed ordering: a counter synchronizes nothing.

use std::sync::atomic::{AtomicU64, Ordering};

use super::commands::CommandStatsTable;
use super::errors::ErrorStats;
use super::thread_slot::thread_slot;

/// Shards of a sharded counter; further threads share them.
const SHARDS: usize = 32;

/// A monotonically increasing counter.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Counter(AtomicU64);

impl Counter {
    const KIND: MetricKind = MetricKind::Counter;

    /// Adds one.
    pub fn bump(&self) {
        self.add(1);
    }

    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// The current value.
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn reset(&self) {
        self.0.store(0, Ordering::Relaxed);
    }
}

/// A counter for hot paths: each thread updates its own cache line.
#[derive(Debug, Default)]
pub struct ShardedCounter(Box<[Counter; SHARDS]>);

impl ShardedCounter {
    const KIND: MetricKind = MetricKind::Counter;

    /// Adds one.
    pub fn bump(&self) {
        self.add(1);
    }

    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.0[thread_slot() % SHARDS].add(count);
    }

    /// The sum of all shards.
    pub fn value(&self) -> u64 {
        self.0.iter().map(Counter::value).sum()
    }

    fn reset(&self) {
        self.0.iter().for_each(Counter::reset);
    }
}

/// A value that goes up and down.
#[derive(Debug, Default)]
#[repr(align(64))]
pub struct Gauge(AtomicU64);

impl Gauge {
    const KIND: MetricKind = MetricKind::Gauge;

    /// Adds `count`.
    pub fn add(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Subtracts `count`, which must have been added before.
    pub fn sub(&self, count: u64) {
        self.0.fetch_sub(count, Ordering::Relaxed);
    }

    /// Sets the value.
    pub fn set(&self, count: u64) {
        self.0.store(count, Ordering::Relaxed);
    }

    /// The current value.
    pub fn value(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// `CONFIG RESETSTAT` does not affect gauges.
    fn reset(&self) {}
}

/// The type of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetricKind {
    /// Only grows, until `CONFIG RESETSTAT`.
    Counter,
    /// Goes up and down.
    Gauge,
}

/// The `INFO` section of a metric.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MetricSection {
    /// `# Clients`.
    Clients,
    /// `# Memory`, after Redis's fields.
    Memory,
    /// `# Persistence`, after Redis's fields.
    Persistence,
    /// `# Stats`, as Redis has it.
    Stats,
    /// Metrics that Redis does not have: quorums, forwarding, repair.
    Quorum,
    /// Links to peers.
    Peers,
}

/// One metric with its current value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct MetricSample {
    /// Its name in `INFO`.
    pub name: &'static str,
    /// A one-sentence description.
    pub meaning: &'static str,
    /// Where it is shown.
    pub section: MetricSection,
    /// Counter or gauge.
    pub kind: MetricKind,
    /// The current value.
    pub value: u64,
}

macro_rules! metrics {
    ($($section:ident { $($kind:ident $name:ident: $meaning:literal,)* })*) => {
        /// Everything a node counts.
        #[derive(Debug, Default)]
        pub struct Metrics {
            $($(#[doc = $meaning] pub $name: $kind,)*)*
            /// Per-command statistics.
            pub commands: CommandStatsTable,
            /// Error replies by error code.
            pub errors: ErrorStats,
        }

        impl Metrics {
            /// All metrics with their current values, section by section.
            pub fn rows(&self) -> Vec<MetricSample> {
                vec![$($(MetricSample {
                    name: stringify!($name),
                    meaning: $meaning,
                    section: MetricSection::$section,
                    kind: $kind::KIND,
                    value: self.$name.value(),
                },)*)*]
            }

            /// Counts an error reply.
            pub fn note_error(&self, reply: &[u8]) {
                self.total_error_replies.bump();
                self.errors.record(reply);
            }

            /// Sets every counter to zero (`CONFIG RESETSTAT`); gauges stay.
            pub fn reset(&self) {
                $($(self.$name.reset();)*)*
                self.commands.reset();
                self.errors.reset();
            }
        }
    };
}

metrics! {
    Clients {
        Gauge connected_clients: "Clients connected now.",
    }
    Memory {
        Counter cold_reads: "Values fetched from disk because a command asked for them.",
        Counter cold_reads_waited: "Cold reads that missed the page cache.",
        Counter cold_read_errors: "Cold reads that failed.",
        Counter cooled: "Values spilled from memory to disk.",
        Counter warmed: "Values loaded back into memory.",
        Counter page_reads: "Chunks of large collections read from the page file.",
        Counter oom: "-OOM replies: memory is full and nothing can be freed; not executed.",
    }
    Persistence {
        Gauge damaged_vnodes: "Vnodes whose WAL lost records that no replica has restored yet.",
        Gauge damaged_files: "Files that were found missing or damaged in the last hour, up to 8.",
        Counter damage_found: "Files of the WAL that a start, a read, compaction or a scrub found damaged.",
        Counter keys_restored: "Damaged values that were replaced from other replicas.",
        Gauge unreadable_keys: "Keys with damaged values that no replica has restored yet, up to 1,024.",
        Counter log_segments_compacted: "Segments compacted and removed.",
        Counter log_bytes_moved: "Bytes that compaction wrote again because they were live.",
        Counter misconf: "-MISCONF replies: the WAL is not writable; not executed.",
    }
    Stats {
        Counter total_connections_received: "Connections accepted.",
        Counter rejected_connections: "Connections refused at the limit of clients.",
        Counter acl_access_denied_auth: "Failed logins.",
        Counter acl_access_denied_cmd: "Commands denied because the user may not run them.",
        Counter acl_access_denied_key: "Commands denied because of a key.",
        Counter acl_access_denied_channel: "Commands denied because of a channel.",
        Counter audit_events_dropped: "Events that were not written to the audit log.",
        ShardedCounter total_commands_processed: "Commands processed, regardless of the coordinator.",
        ShardedCounter total_net_input_bytes: "Bytes read from clients.",
        ShardedCounter total_net_output_bytes: "Bytes written to clients.",
        ShardedCounter total_reads_processed: "read(2) calls on client sockets that brought bytes.",
        ShardedCounter total_writes_processed: "write(2) calls on client sockets.",
        Counter total_error_replies: "Error replies sent.",
        Counter expired_keys: "Keys deleted because their TTL elapsed.",
        Counter active_defrag_hits: "Allocations that defragmentation has moved.",
        Counter active_defrag_misses: "Allocations that defragmentation has left in place.",
        Counter active_defrag_key_hits: "Keys that defragmentation has moved.",
        Counter active_defrag_key_misses: "Keys that defragmentation has left in place.",
        Counter expired_subkeys: "Hash fields deleted because their own TTL elapsed.",
        Counter evicted_keys: "Keys deleted to stay below maxmemory.",
        ShardedCounter keyspace_hits: "Keys looked up by a read and found.",
        ShardedCounter keyspace_misses: "Keys looked up by a read and not found.",
    }
    Quorum {
        ShardedCounter forwarded: "Commands forwarded to another coordinator.",
        ShardedCounter forwarded_here: "Commands run here for another node's client.",
        ShardedCounter chained: "Requests that were forwarded behind others that they depend on.",
        Counter chained_returned: "Requests of such a pipeline that had to wait after all.",
        ShardedCounter early_replies: "Forwarded writes that were answered in one round trip.",
        Counter cross_shard_requests: "Requests of this node's clients with keys in several shards.",
        ShardedCounter quorum_reads: "Reads that asked other replicas.",
        ShardedCounter quorum_prechecks: "Writes that asked other replicas before they ran.",
        Counter quorum_slow: "Reads and writes hedged to further replicas because one was slow.",
        Counter checks_known: "Digest checks of large entries that were answered with a summary.",
        Counter checks_all: "Large entries that had to be sent in full to another coordinator.",
        Counter entries_requested: "Whole entries requested because a change lacked its base.",
        Counter read_repairs: "Entries written back to stale replicas by read repair.",
        Counter sloppy_writes: "Writes that used fallback replicas because replicas were \
             unreachable.",
        Counter blind_writes: "Writes coordinated here because no replica was quorum-eligible.",
        Counter noquorum: "-NOQUORUM replies: too few replicas; not executed.",
        Counter tryagain: "-TRYAGAIN replies: too few responses in time; not executed.",
        Counter clusterdown: "-CLUSTERDOWN replies: no coordinator was available; not executed.",
        Counter uncertain: "-UNCERTAIN replies: a write that may or may not survive.",
        Counter linear_writes_recovered: "Forwarded writes whose reply was read from the log, after their leader or link failed.",
        Counter linear_writes_resent: "Forwarded writes that were sent again, since they had provably not run.",
        Counter linear_writes_uncertain: "Forwarded writes at level linear whose outcome could not be found.",
    }
    Peers {
        Counter suspicions: "Times that the failure detector suspected a member.",
        Counter sleeps: "Times that this node was paused so long that peers may have declared it \
             dead.",
        Gauge connected_peers: "Peers with a link now.",
        Gauge recovering_vnodes: "Vnodes that are not yet quorum-eligible after an unclean start.",
        Gauge hints_keys: "Keys stored as hints for unreachable replicas.",
        Gauge hints_bytes: "Bytes stored as hints for unreachable replicas.",
        Counter hints_sent: "Hints sent to their replicas.",
        Counter hints_acknowledged: "Hints that their replica acknowledged.",
        Counter hints_forgotten: "Hints dropped after delivery to all replicas.",
        Counter peer_links_lost: "Links to peers that broke.",
        ShardedCounter deltas_received: "Changes received from coordinators.",
        Counter deltas_merged_in_parallel: "Received writes that several threads merged together.",
        ShardedCounter deltas_sent: "Changes sent to other replicas.",
        Gauge stream_backlog_bytes: "Bytes of changes kept for peers that have not acknowledged them.",
        Gauge streams_with_gap: "Peers that need anti-entropy repair before a backlog is kept \
             for them again.",
        Counter streams_resumed: "Links on which the replication stream resumed without a gap.",
        Counter stream_changes_resumed: "Changes sent again or late on such links.",
        Counter stream_gaps: "Links on which a gap was reported to the peer.",
        Counter stream_backlogs_dropped: "Backlogs dropped because they were over a bound.",
        Counter late_changes_refused: "Always 0: a late change is merged like any other. Kept for monitors that read it.",
        Counter exchanges: "Merkle tree exchanges finished.",
        Counter exchanges_differing: "Merkle tree exchanges that found a difference.",
        Counter exchange_keys_differing: "Keys that differed in exchanges that this node began.",
        Counter exchange_entries_sent: "Entries sent in exchanges.",
        Counter exchange_entries_received: "Entries received in exchanges.",
        Counter exchange_bytes_sent: "Bytes of entries and trees sent in exchanges.",
        Counter exchange_walk_bytes_sent: "Bytes of trees and key lists, without entries, sent \
             in exchanges.",
        Counter exchange_bytes_received: "Bytes of entries and trees received in exchanges.",
        Counter expired_keys_unproven: "Expired keys deleted although a member that could not be \
             asked may have extended their TTLs.",
        Counter proofs_waived: "Times that this node went on serving without proof that it has \
             every acknowledged write.",
        Counter removals_forgotten: "Tombstones removed by garbage collection.",
        Counter silent_losses: "Keys whose values this node had lost unnoticed, and has taken back \
             from the other replicas.",
        Counter set_aside_keys: "Keys that were set aside before repair dropped their values.",
        Counter set_aside_failures: "Keys whose values repair dropped without room to keep a copy.",
        Gauge set_aside_bytes: "Bytes of the files of set-aside keys.",
        Gauge set_aside_files_after_loss: "Files of keys that were set aside after the loss of a disk.",
        Counter tree_buckets_checked: "Merkle tree buckets recomputed for verification.",
        Counter tree_buckets_mended: "Merkle tree buckets that were wrong and were corrected.",
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn reset_clears_counters_but_not_gauges() {
        let metrics = Metrics::default();
        metrics.total_commands_processed.add(16);
        metrics.total_commands_processed.bump();
        metrics.connected_clients.add(3);
        metrics.connected_clients.sub(1);
        metrics.recovering_vnodes.set(4);
        let value = |name| metrics.rows().iter().find(|row| row.name == name).unwrap().value;
        assert_eq!(value("total_commands_processed"), 17);
        assert_eq!(value("connected_clients"), 2);
        metrics.reset();
        assert_eq!(value("total_commands_processed"), 0);
        assert_eq!((value("connected_clients"), value("recovering_vnodes")), (2, 4));
    }

    #[test]
    fn sharded_counter_sums_and_resets_all_shards() {
        let counter = ShardedCounter::default();
        std::thread::scope(|scope| {
            for _ in 0..2 * SHARDS {
                scope.spawn(|| counter.add(3));
            }
        });
        assert!(counter.0.iter().filter(|line| line.value() > 0).count() > 1);
        assert_eq!(counter.value(), 6 * SHARDS as u64);
        counter.reset();
        assert_eq!(counter.value(), 0);
    }

    #[test]
    fn every_metric_has_unique_name_and_description() {
        let rows = Metrics::default().rows();
        let names: BTreeSet<_> = rows.iter().map(|row| row.name).collect();
        assert_eq!(names.len(), rows.len());
        assert!(rows.iter().all(|row| row.meaning.ends_with('.')));
    }

    #[test]
    fn counter_fills_one_cache_line() {
        assert_eq!((size_of::<Counter>(), align_of::<Gauge>()), (64, 64));
    }
}
