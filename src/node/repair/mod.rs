//! Replica convergence: anti-entropy exchanges, hinted handoff, expiry, tombstone GC and recovery.

pub(crate) mod absent_peers;
mod author_progress;
pub(super) mod check_reply;
pub(super) mod commands;
mod damage;
pub mod data_loss;
pub(crate) mod disputes;
pub(super) mod exchange;
mod exchange_mailbox;
mod exchange_session;
pub(super) mod expiry;
pub(super) mod expiry_guard;
pub(crate) mod gc_watermark;
pub(super) mod handoff;
mod held_entries;
pub(super) mod last_writes;
pub(super) mod part_transfer;
pub(super) mod peer_state;
mod pending_sync;
mod range_sync;
pub(super) mod readiness;
mod stream_barrier;
pub(super) mod transfer;
mod txn_resend;
mod waivers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::common::options::Options;
use kvorum_metrics::counters::Metrics;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;

use super::cluster::Cluster;
use super::engine::Engine;
use super::replication::Replication;
use super::request::Executor;

use disputes::DisputeResolver;
use exchange::ExchangeService;
use exchange_mailbox::ExchangeMailboxes;
use expiry_guard::ExpiryGuard;
use gc_watermark::GcService;
use handoff::HandoffService;
use pending_sync::PendingSyncDriver;
use readiness::ReadinessLog;
use stream_barrier::StreamBarriers;
use txn_resend::{SharedResendState, TxnResender};
use waivers::WaiverService;

/// The background work that makes replicas converge and this node quorum-eligible.
pub struct RepairService {
    engine: Arc<Engine>,
    cluster: Arc<Cluster>,
    replication: Arc<Replication>,
    executor: Arc<Executor>,
    metrics: Arc<Metrics>,
    pub(super) pending_sync: Arc<PendingSyncDriver>,
    /// Anti-entropy.
    pub exchanges: Arc<ExchangeService>,
    pub(super) barriers: Arc<StreamBarriers>,
    pub(super) waivers: WaiverService,
    check_replies: check_reply::HeldCheckReplies,
    resends: SharedResendState,
    damage: damage::DamageRepairs,
    /// Disputes about values that one replica omits.
    pub(crate) disputes: Arc<DisputeResolver>,
    /// Hinted handoff.
    pub hints: Arc<HandoffService>,
    /// Decides which expired keys may be deleted.
    pub expiry: Arc<ExpiryGuard>,
    /// Tombstone GC.
    pub gc: Arc<GcService>,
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
                || !self.gc.purges_immediately() && self.gc.has_tombstones()
        });
        self.exchanges.schedule.lock().set_idle(self.engine.idle.is_idle());
    }

    /// Creates the service, with no task started yet.
    pub(super) fn new(executor: &Arc<Executor>, options: &Options) -> RepairService {
        let cluster = &executor.cluster;
        let mailboxes = ExchangeMailboxes::new();
        let pending_sync = Arc::new(PendingSyncDriver::new(executor, &mailboxes));
        let gc = Arc::new(GcService::new(executor, &pending_sync));
        let barriers = Arc::new(StreamBarriers::new(executor));
        let disputes =
            Arc::new(DisputeResolver::new(executor, &pending_sync, &gc, &mailboxes, options));
        let exchanges =
            ExchangeService::new(executor, &pending_sync, &gc, &barriers, mailboxes, options);
        let hints = Arc::new(HandoffService::new(executor, options.hints_max));
        RepairService {
            expiry: Arc::new(ExpiryGuard::new(executor, &pending_sync, &hints)),
            waivers: WaiverService::new(executor, &pending_sync),
            engine: executor.engine.clone(),
            cluster: cluster.clone(),
            replication: executor.replication.clone(),
            executor: executor.clone(),
            metrics: executor.metrics.clone(),
            exchanges: Arc::new(exchanges),
            pending_sync,
            barriers,
            disputes,
            check_replies: Default::default(),
            resends: SharedResendState::default(),
            damage: Default::default(),
            hints,
            gc,
            accept_damage: options.accept_damage,
            is_recording_absence: AtomicBool::new(false),
            is_recording_repair: AtomicBool::new(false),
            readiness: Mutex::default(),
            was_ready: AtomicBool::new(false),
        }
    }

    /// Spawns the exchange and resend tasks of each peer without them. A member that reuses a member
    /// index inherits its tasks.
    pub(crate) fn spawn_exchanges(self: &Arc<RepairService>) {
        for peer in self.cluster.peers() {
            if self.exchanges.mailboxes.of(peer).has_task.swap(true, Ordering::AcqRel) {
                continue;
            }
            let (exchanges, resender) = (self.exchanges.clone(), TxnResender::new(self, peer));
            spawn(async move { exchanges.exchange_loop(peer).await });
            spawn(resender.run());
        }
    }
}
