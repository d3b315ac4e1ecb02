//! Replica convergence: anti-entropy exchanges, hinted handoff, expiry, tombstone GC and recovery.

pub(crate) mod absent_peers;
mod author_progress;
pub(super) mod check_reply;
pub(super) mod commands;
pub mod data_loss;
pub(super) mod exchange;
mod exchange_mailbox;
pub(super) mod expiry;
pub(crate) mod gc_watermark;
pub(super) mod handoff;
mod held_entries;
pub(super) mod last_writes;
pub(super) mod part_transfer;
pub(super) mod peer_state;
mod range_sync;
pub(super) mod readiness;
mod stream_barrier;
pub(super) mod transfer;
mod txn_resend;

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use crate::common::options::Options;
use kvorum_metrics::counters::Metrics;
use kvorum_runtime::lock::Mutex;

use super::cluster::Cluster;
use super::engine::Engine;
use super::replication::Replication;
use super::request::Executor;

use exchange::ExchangeState;
use gc_watermark::GcDriverState;
use handoff::HandoffState;
use readiness::ReadinessLog;
use stream_barrier::StreamBarriers;
use txn_resend::SharedResendState;

/// The background work that makes replicas converge and this node quorum-eligible.
pub struct RepairService {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    metrics: Arc<Metrics>,
    pub(super) exchanges: ExchangeState,
    barriers: StreamBarriers,
    check_replies: check_reply::HeldCheckReplies,
    resends: SharedResendState,
    hints: HandoffState,
    gc: GcDriverState,
    /// Maximum bytes of hints stored for unreachable replicas.
    hints_max: u64,
    /// Serve vnodes whose log lost records although no replica can restore them.
    accept_damage: bool,
    /// Whether a WAL sync is running after which a member will be recorded as absent.
    is_recording_absence: AtomicBool,
    /// The same for the end of a repair.
    is_recording_repair: AtomicBool,
    readiness: Mutex<ReadinessLog>,
    /// Whether this process has ever been ready.
    was_ready: AtomicBool,
}

impl RepairService {
    /// Decides whether the node is [idle](super::common::idle_gate). Call on every tick.
    pub(super) fn poll_idle(&self) {
        let routes = &self.cluster.routes;
        self.engine.poll_idle(routes.version(), || {
            routes.is_moving()
                || !routes.all_members().all(|it| routes.reachability(it).is_quorum_eligible())
                || self.cluster.unsettled.read(|pending| pending.is_under_repair())
                || self.metrics.hints_keys.value() > 0
                || !self.purges_immediately() && self.has_tombstones()
        });
        self.exchanges.schedule.lock().set_idle(self.engine.idle.is_idle());
    }

    /// Creates the service, with no task started yet.
    pub(super) fn new(executor: &Arc<Executor>, options: &Options) -> RepairService {
        let cluster = &executor.cluster;
        let (interval_ms, rate) = (options.exchange_interval_ms, options.exchange_rate);
        RepairService {
            engine: executor.engine.clone(),
            cluster: cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            metrics: executor.metrics.clone(),
            exchanges: ExchangeState::new(cluster.id(), interval_ms, rate),
            barriers: StreamBarriers::default(),
            check_replies: Default::default(),
            resends: SharedResendState::default(),
            hints: HandoffState::default(),
            gc: GcDriverState::new(cluster),
            hints_max: options.hints_max,
            accept_damage: options.accept_damage,
            is_recording_absence: AtomicBool::new(false),
            is_recording_repair: AtomicBool::new(false),
            readiness: Mutex::default(),
            was_ready: AtomicBool::new(false),
        }
    }
}
