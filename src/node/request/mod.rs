//! The request executor: one command from its arrival to its reply.

pub(crate) mod admission;
mod blocking;
mod commit;
mod deadline;
mod eviction;
mod execute;
pub(crate) mod explain;
pub(crate) mod fan_out;
pub(super) mod forward;
pub(crate) mod group;
mod handover_queue;
mod inflight;
mod invoke;
mod offload;
mod parked;
mod peer_report;
mod permit;
pub mod quorum;
pub(super) mod replica;
pub(crate) mod run;
mod scan;
mod slowlog;
pub mod txn;
mod waitaof;
mod write;

#[doc(hidden)]
#[deprecated(note = "renamed to `txn::function_library`")]
pub use txn::function_library as library;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock, Weak};

use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::base::id::{Slot, VnodeId};
use crate::metrics::counters::Metrics;
use crate::resp::reply::{Protocol, Reply};
use crate::ring::slot::slot_of;
use crate::storage::store::eviction::Victim;

use super::access::AccessControl;
use super::cluster::Cluster;
use super::common::RequestOutcome;
use super::common::batch::{Batch, ReplyTo, TakeReplyTo};
use super::common::blocked_clients::BlockedClients;
use super::common::expired_events::ExpiredEvents;
use super::common::grace_period::GracePeriods;
use super::common::reply_queue::{ReplyBytes, ReplyQueue};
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

/// Executes the requests of clients and peers, and tracks those in flight.
pub(crate) struct Executor {
    pub(super) access: Arc<AccessControl>,
    pub(super) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) pubsub: Arc<PubSub>,
    pub(super) metrics: Arc<Metrics>,
    weak_self: Weak<Executor>,
    request_timeout_ms: u32,
    /// Requests that wait for a disk read or for backpressure to ease.
    parked: ColdRequests,
    /// Clients blocked on a key.
    pub(super) blocked: Arc<BlockedClients>,
    /// Requests that wait for peers.
    pub(super) inflight: Inflight,
    /// Quorum operations, which query other replicas first, and their per-key order.
    operations: OperationTable,
    key_queues: KeyQueues,
    hedge: HedgeTimers,
    /// Requests that wait for a coordinator handover.
    pub(super) handover: HandoverQueue,
    /// Lua scripts and function libraries.
    pub scripting: Scripting,
    /// Held by a transaction that may touch any key.
    exclusive_txn: Mutex<()>,
    /// The keys to evict next.
    victims: Mutex<Vec<Victim>>,
    /// The setting `scan-own-slots`.
    scans_own_slots: AtomicBool,
    /// Writes this node's part of KV.REPORT.
    report_source: OnceLock<peer_report::ReportSource>,
    /// Tracks which expiries have been announced.
    pub(in crate::node) expired_events: Arc<ExpiredEvents>,
    /// Tracks the batches whose writes may not be in the replication streams yet.
    pub(in crate::node) grace_periods: Arc<GracePeriods>,
    /// The groups of level `linear`, each of which has an executor of its own.
    pub(crate) groups: group::LinearGroups,
    /// Set if this is such an executor.
    pub(in crate::node) scope: Option<group::GroupScope>,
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
        Arc::new_cyclic(|weak_self| {
            Executor::build(
                weak_self,
                engine,
                cluster,
                replication,
                pubsub,
                request_timeout_ms,
                metrics,
            )
        })
    }

    fn build(
        weak_self: &Weak<Executor>,
        engine: &Arc<Engine>,
        cluster: &Arc<Cluster>,
        replication: &Arc<Replication>,
        pubsub: &Arc<PubSub>,
        request_timeout_ms: u32,
        metrics: &Arc<Metrics>,
    ) -> Executor {
        Executor {
            access: Arc::new(AccessControl::new(metrics)),
            engine: engine.clone(),
            cluster: cluster.clone(),
            replication: replication.clone(),
            pubsub: pubsub.clone(),
            metrics: metrics.clone(),
            weak_self: weak_self.clone(),
            request_timeout_ms,
            parked: ColdRequests::default(),
            blocked: Arc::default(),
            inflight: Inflight::new(metrics),
            operations: OperationTable::default(),
            key_queues: KeyQueues::default(),
            hedge: HedgeTimers::new(request_timeout_ms),
            handover: HandoverQueue::default(),
            victims: Mutex::default(),
            scripting: Scripting::new(engine, cluster, request_timeout_ms),
            exclusive_txn: Mutex::default(),
            report_source: OnceLock::new(),
            scans_own_slots: AtomicBool::new(false),
            expired_events: pubsub.expired_events.clone(),
            grace_periods: Arc::default(),
            groups: group::LinearGroups::default(),
            scope: None,
        }
    }

    /// Creates a batch for a background task.
    pub(crate) fn batch(&self) -> Batch {
        Batch::new(&self.grace_periods)
    }

    /// Whether this node is the only member.
    pub fn is_single_node(&self) -> bool {
        self.cluster.routes.members() == 1
    }

    /// Creates a batch for a client connection.
    pub(crate) fn batch_for_session(&self, session: &Arc<ReplyQueue>) -> Batch {
        let mut batch = self.batch();
        batch.events.session = Some(session.clone());
        batch
    }

    /// Starts a batch and samples the clocks.
    pub(crate) fn begin(&self, batch: &mut Batch) {
        batch.grace_guard.enter();
        (batch.now, batch.monotonic) =
            (crate::node::common::clock::now(), self.cluster.monotonic_now());
        if self.cluster.has_undetected_pause(batch.monotonic) && self.scope.is_none() {
            self.cluster.wait_for_pause_detection();
            (batch.now, batch.monotonic) =
                (crate::node::common::clock::now(), self.cluster.monotonic_now());
        }
        batch.events.classes = self.pubsub.notify_classes();
        batch.events.is_tracked = self.pubsub.has_trackers();
        batch.events.answered.clear();
    }

    /// Prefetches the memory that requests for these keys will touch. Returns the keys' slots, for
    /// reuse by the requests.
    pub(crate) fn prefetch<'a>(
        &self,
        keys: impl Iterator<Item = &'a [u8]>,
        writes: bool,
    ) -> SmallVec<[Slot; 32]> {
        let (mut slots, mut targets) = (SmallVec::new(), SmallVec::<[_; 32]>::new());
        for key in keys {
            let slot = slot_of(key);
            slots.push(slot);
            targets.push(self.prefetch_target(key, slot));
        }
        self.prefetch_targets(&targets, writes);
        slots
    }

    /// The vnode and hash of a key.
    #[inline]
    pub(crate) fn prefetch_target(&self, key: &[u8], slot: Slot) -> (VnodeId, u64) {
        (self.cluster.vnode_at(key, slot), self.engine.store.seed().hash_key(key))
    }

    /// Prefetches the keys with these vnodes and hashes.
    pub(crate) fn prefetch_targets(&self, targets: &[(VnodeId, u64)], writes: bool) {
        match targets[..] {
            [] => {}
            // Prefetch only the table slot, during routing; following it to the block now would
            // stall.
            [(vnode, hash)] => self.engine.store.prefetch_slot(vnode, hash),
            _ => self
                .groups
                .serving_leader()
                .as_deref()
                .unwrap_or(self)
                .engine
                .store
                .prefetch(targets, writes),
        }
    }

    /// The same for elements of one collection, with their scores in a sorted set.
    pub(crate) fn prefetch_elements(&self, key: &[u8], elements: &[(f64, &[u8])]) {
        let leader = self.groups.serving_leader();
        let store = &leader.as_deref().unwrap_or(self).engine.store;
        store.prefetch_elements(self.cluster.vnode_of(key), key, elements);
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
        batch.complete(reply_to, status, ReplyBytes::from_slice(&out.bytes));
    }
}
