//! The scheduler of one store: runs the requests that were routed to it, now or after a wait.
//!
//! ```text
//!  request ─► blocks on a key? ─► slot locked? ─► cold key, backpressure? ─► admit ─► run
//!               `blocking`        `slot_locks`          `parked`
//! ```
//!
//! The node has one, and so has each `linear` group. They differ in their admission, and in that a
//! group's requests run behind its [gate](super::group::gated).

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Weak};

use crate::cluster::Cluster;
use crate::common::batch::{Batch, TakeReplyTo};
use crate::common::{ColdKeys, RequestOutcome, VnodeRequest, reply_error};
use crate::engine::Engine;
use crate::replication::Replication;
use kvorum_coordinator::data_limits::PeerQuota;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::Mutex;
use kvorum_storage::store::eviction::Victim;

use super::admitted::{AdmittedRequest, RequestForm};
use super::group::slot_locks::wanted_slots;
use super::local::LocalExecutor;
use super::quorum::QuorumCoordinator;
use super::txn::with_single_command_txn;

/// Decides when the requests for one store run, and which of its keys are evicted.
pub(crate) struct Scheduler {
    pub(crate) local: Arc<LocalExecutor>,
    pub(crate) engine: Arc<Engine>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) replication: Arc<Replication>,
    pub(super) coordinator: Arc<QuorumCoordinator>,
    /// For the tasks that it spawns.
    pub(super) this: Weak<Scheduler>,
    /// The keys to evict next.
    pub(super) victims: Mutex<Vec<Victim>>,
    /// Whether a second coordinator may have removed their TTLs.
    pub(crate) must_check_victims: AtomicBool,
    pub(super) peer_quota: Mutex<PeerQuota>,
}

impl Scheduler {
    pub(super) fn new(
        local: Arc<LocalExecutor>,
        coordinator: &Arc<QuorumCoordinator>,
    ) -> Arc<Scheduler> {
        Arc::new_cyclic(|this| Scheduler {
            engine: local.engine.clone(),
            local,
            cluster: coordinator.cluster.clone(),
            replication: coordinator.replication.clone(),
            coordinator: coordinator.clone(),
            this: this.clone(),
            victims: Mutex::default(),
            must_check_victims: AtomicBool::new(false),
            peer_quota: Mutex::default(),
        })
    }

    /// Coordinates a request for keys of one vnode, of which this node is a replica or a fallback
    /// replica.
    pub(crate) fn coordinate(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        if task.request.can_block() {
            return self.coordinate_blocking(batch, task, out, reply_to);
        }
        self.coordinate_now(batch, task, out, reply_to)
    }

    /// The same, but never blocks on a key.
    pub(super) fn coordinate_now(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        // A blocking command arrives unwrapped; every other cross-vnode request is a transaction by
        // now.
        if task.request.can_block() && self.local.spans_vnodes(task.request) {
            return self.coordinate_as_txn(batch, task, out, reply_to);
        }
        if self.local.is_contended(|| wanted_slots(task.request)) {
            return self.wait_for_locks(batch, task, reply_to());
        }
        self.coordinate_in_turn(batch, task, out, reply_to)
    }

    /// The same for a request that is next for its slots.
    pub(super) fn coordinate_in_turn(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        // Shared by the immediate and the parked path; only one of them takes it.
        let reply_to = std::cell::Cell::new(Some(reply_to));
        let take = || reply_to.take().expect("the reply target is taken once")();
        let once =
            |batch: &mut Batch, out: &mut Reply| self.attempt(batch, task, out, &mut { take });
        self.run_or_park(batch, task, out, &mut { take }, once)
    }

    /// Makes one non-blocking attempt at a blocking command whose keys span vnodes.
    fn coordinate_as_txn(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        with_single_command_txn(task.request, |request| match self.local.routing_vnode(request) {
            Ok(_) => self.coordinate_now(batch, VnodeRequest { request, ..task }, out, reply_to),
            Err(why) => reply_error(out, why),
        })
    }

    /// Admits and runs a request. `Err` lists the cold keys to load first; nothing was changed.
    pub(super) fn attempt(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> Result<RequestOutcome, ColdKeys> {
        let Some(group) = &self.local.scope else {
            return self.coordinator.coordinate_once(batch, task, out, reply_to);
        };
        // It may have waited since it arrived.
        let tag = task.request.session_tag;
        let permit = tag.and_then(|tag| group.served.lock().enter(tag.session, batch.held_term()?));
        if tag.is_some() && permit.is_none() {
            return Ok(RequestOutcome::Replied(FwdStatus::Unserved));
        }
        if let Err(rejection) = self.admit_in_group(task, batch.now)
            && !rejection.spares(task.request, &self.engine)
        {
            return Ok(self.coordinator.reply_rejection(task.request, rejection, out));
        }
        let admitted = AdmittedRequest::new(task, RequestForm::Unknown, (1, 1));
        admitted.run_and_reply(&self.local, &self.coordinator, batch, out, reply_to)
    }
}
