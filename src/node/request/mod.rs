//! The request executor: one command from its arrival to its reply.
//!
//! ```text
//!  Executor ─► Router ─┬─► Forwarder
//!                      └─► Scheduler ─► QuorumCoordinator ─► ReplicaReceiver ─► LocalExecutor
//! ```
//!
//! Each part calls only those to its right. Its weak `executor` is for the tasks that it spawns,
//! which begin and commit batches of their own, and route a parked request again.

pub mod admission;
mod admitted;
mod blocking;
mod commit;
mod deadline;
mod deferred;
mod early_reply;
mod eviction;
pub mod explain;
pub(crate) mod fan_out;
mod flush;
mod follower;
pub(super) mod forward;
pub mod group;
mod handover_queue;
mod inflight;
mod internal;
mod invoke;
pub mod local;
mod locator;
mod multi_key;
#[cfg(feature = "simulation")]
pub mod observer;
mod offload;
mod parked;
mod peer_clients;
mod peer_report;
pub(super) mod permit;
pub mod quorum;
pub(super) mod replica;
pub mod router;
pub mod run;
mod scan;
pub(super) mod scheduler;
pub(super) mod served_pops;
pub(super) mod shard;
pub mod slot_keys;
mod slowlog;
mod staleness_check;
mod store_role;
mod ttl_renewal;
pub mod txn;
pub mod waitaof;
mod write;

#[doc(hidden)]
#[deprecated(note = "renamed to `txn::function_library`")]
pub use txn::function_library as library;

use std::sync::{Arc, OnceLock};

use kvorum_metrics::counters::Metrics;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::lock::Mutex;

use self::forward::Forwarder;
use self::group::LinearGroups;
use self::local::LocalExecutor;
use self::quorum::QuorumCoordinator;
use self::replica::ReplicaReceiver;
use self::router::Router;
use super::access::AccessControl;
use super::cluster::Cluster;
use super::common::RequestOutcome;
use super::common::batch::{Batch, ReplyTo, TakeReplyTo};
use super::common::grace_period::GracePeriods;
use super::common::reply_queue::{ReplyBytes, ReplyQueue};
use super::common::unsent_txns::UnsentTxns;
use super::engine::Engine;
use super::pubsub::PubSub;
use super::replication::Replication;

use handover_queue::HandoverQueue;
use inflight::Inflight;
use parked::ColdRequests;
use quorum::OperationTable;
use quorum::hedge::HedgeTimers;
use quorum::key_order::KeyQueues;
use txn::script::Scripting;

/// Owns the parts of the request path, begins and commits batches, and runs the timers.
pub struct Executor {
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) pubsub: Arc<PubSub>,
    pub(super) metrics: Arc<Metrics>,
    /// Decides where and when a request runs.
    pub router: Router,
    /// Sends requests to their coordinators.
    pub forwarder: Arc<Forwarder>,
    /// Runs the requests that this node coordinates.
    pub coordinator: Arc<QuorumCoordinator>,
    pub(super) receiver: Arc<ReplicaReceiver>,
    /// Runs commands on the local store.
    pub local: Arc<LocalExecutor>,
    /// Requests that wait for peers.
    pub(super) inflight: Arc<Inflight>,
    /// The groups of level `linear`, each of which has a scheduler of its own.
    pub groups: Arc<LinearGroups>,
    /// Writes this node's part of KV.REPORT.
    report_source: OnceLock<peer_report::ReportSource>,
    /// Runs this node's part of a peer's CLIENT request.
    client_handler: OnceLock<peer_clients::ClientHandler>,
    /// Tracks the batches whose writes may not be in the replication streams yet.
    pub(crate) grace_periods: Arc<GracePeriods>,
}

impl Executor {
    /// Creates an executor with no requests.
    pub(super) fn new(
        engine: &Arc<Engine>,
        cluster: &Arc<Cluster>,
        replication: &Arc<Replication>,
        pubsub: &Arc<PubSub>,
        request_timeout_ms: u32,
        metrics: &Arc<Metrics>,
    ) -> Arc<Executor> {
        let local = LocalExecutor {
            access: Arc::new(AccessControl::new(metrics)),
            engine: engine.clone(),
            role: store_role::StoreRole::new(cluster, None),
            pubsub: pubsub.clone(),
            request_timeout_ms,
            parked: ColdRequests::default(),
            blocked: Arc::default(),
            scripting: Scripting::new(engine, cluster, request_timeout_ms),
            exclusive_txn: Mutex::default(),
            unsent_txns: Arc::new(UnsentTxns::new(engine.store.vnode_count())),
            expired_events: pubsub.expired_events.clone(),
            scope: None,
        };
        let (local, groups) = (Arc::new(local), Arc::<LinearGroups>::default());
        let inflight = Arc::new(Inflight::new(metrics));
        let served_pops = Arc::new(served_pops::ServedPops {
            cluster: cluster.clone(),
            replication: replication.clone(),
            inflight: inflight.clone(),
            blocked: local.blocked.clone(),
            notices: Mutex::default(),
            processes: Mutex::default(),
        });
        Arc::new_cyclic(|executor| {
            let receiver = Arc::new(ReplicaReceiver {
                has_replica_reads: Default::default(),
                screen: replica::screening::OmissionScreen::new(engine, cluster),
                engine: engine.clone(),
                cluster: cluster.clone(),
                replication: replication.clone(),
                local: local.clone(),
                executor: executor.clone(),
                metrics: metrics.clone(),
            });
            let forwarder = Arc::new(Forwarder {
                served_pops: served_pops.clone(),
                cluster: cluster.clone(),
                replication: replication.clone(),
                metrics: metrics.clone(),
                local: local.clone(),
                inflight: inflight.clone(),
            });
            let coordinator = Arc::new(QuorumCoordinator {
                engine: engine.clone(),
                cluster: cluster.clone(),
                replication: replication.clone(),
                metrics: metrics.clone(),
                local: local.clone(),
                receiver: receiver.clone(),
                inflight: inflight.clone(),
                groups: groups.clone(),
                executor: executor.clone(),
                served_pops,
                operations: OperationTable::default(),
                key_queues: KeyQueues::default(),
                hedge: HedgeTimers::new(local.request_timeout_ms),
            });
            let router = Router {
                scheduler: scheduler::Scheduler::new(local.clone(), &coordinator),
                engine: engine.clone(),
                cluster: cluster.clone(),
                replication: replication.clone(),
                local: local.clone(),
                forwarder: forwarder.clone(),
                coordinator: coordinator.clone(),
                groups: groups.clone(),
                executor: executor.clone(),
                locator: locator::KeyLocator {
                    engine: engine.clone(),
                    cluster: cluster.clone(),
                    groups: groups.clone(),
                },
                handover: HandoverQueue::default(),
                gather_budget: Default::default(),
            };
            Executor {
                engine: engine.clone(),
                cluster: cluster.clone(),
                replication: replication.clone(),
                pubsub: local.pubsub.clone(),
                metrics: metrics.clone(),
                router,
                forwarder,
                coordinator,
                receiver,
                local,
                inflight,
                groups,
                report_source: OnceLock::new(),
                client_handler: OnceLock::new(),
                grace_periods: Arc::default(),
            }
        })
    }

    /// Creates a batch for a background task.
    pub fn batch(&self) -> Batch {
        Batch::new(&self.grace_periods)
    }

    /// Creates a batch for a client connection.
    pub fn batch_for_session(&self, session: &Arc<ReplyQueue>) -> Batch {
        let mut batch = self.batch();
        batch.events.session = Some(session.clone());
        batch
    }

    /// Starts a batch and samples the clocks.
    pub fn begin(&self, batch: &mut Batch) {
        batch.grace_guard.enter();
        self.sample_clocks(batch);
        if self.cluster.has_undetected_pause(batch.monotonic) {
            self.cluster.wait_for_pause_detection();
            self.sample_clocks(batch);
        }
        batch.events.classes = self.pubsub.notify_classes();
        batch.events.is_tracked = self.pubsub.has_trackers();
        batch.events.answered.clear();
        batch.write_targets.clear();
        (batch.has_writes, batch.added_size) = (false, 0);
    }

    /// A relative TTL counts from the promised time if that is later, or it could end at once.
    #[inline(always)]
    fn sample_clocks(&self, batch: &mut Batch) {
        let now = kvorum_runtime::time::Instant::now();
        batch.now = self.engine.store.clamp_now(crate::common::clock::at(now));
        batch.monotonic = self.cluster.monotonic_at(now);
    }
}

/// Runs a request that was put aside with its `reply_to`, and delivers the reply unless `run` takes
/// `reply_to` to reply later.
fn run_detached(
    batch: &mut Batch,
    protocol: Protocol,
    reply_to: ReplyTo,
    run: impl FnOnce(&mut Batch, &mut Reply, TakeReplyTo<'_>) -> RequestOutcome,
) {
    let (mut out, mut reply_to) = (Reply::new(protocol), Some(reply_to));
    let mut take = || reply_to.take().expect("the reply target is taken once");
    if let (RequestOutcome::Replied(status), Some(reply_to)) =
        (run(batch, &mut out, &mut take), reply_to)
    {
        batch.complete(reply_to, status, ReplyBytes::from(&out.bytes[..]));
    }
}
