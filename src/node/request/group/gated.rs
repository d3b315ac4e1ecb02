//! The scheduler of a group: runs commands behind the group's gate, and holds their output.

use std::mem;
use std::ops::Range;
use std::sync::Arc;

use smallvec::SmallVec;

use crate::common::batch::{Batch, TakeReplyTo};
use crate::common::held_output::{CommandGate, HeldOutput, HeldReply};
use crate::common::reply_queue::ReplyBytes;
use crate::common::{Progress, Request, RequestOutcome, VnodeRequest, reply_error};
use crate::engine::Engine;
use crate::request::Executor;
use crate::request::inflight::error_reply;
use crate::request::local::LocalExecutor;
use crate::request::scheduler::Scheduler;
use crate::request::store_role::StoreRole;
use crate::request::txn::with_single_command_txn;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::spec::ExecKind;
use kvorum_command::table::error::write_arity_error;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_linear::held::Outcome;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::Reply;
use kvorum_ring::database::txn_table_key;
use kvorum_storage::store::expire::ExpireOutcome;

use super::slot_locks::SharedTxnTable;
use super::{GroupScope, LinearGroup};

pub(in crate::request) const LEADER_CHANGED: &str =
    "TRYAGAIN this keyspace's leader has changed or lost its majority, nothing was done";
const UNCONFIRMED: &str =
    "UNCERTAIN no majority of the replicas confirmed the write in time, it may have been done";

/// Expired keys removed per lock acquisition.
const EXPIRED_KEYS_MAX: usize = 64;

/// Delay before an expired key is revisited that only the leader may remove, or that is on disk.
const EXPIRY_RETRY_MS: u64 = 1_000;

impl Executor {
    /// Creates the scheduler of `group` on its `engine`.
    pub(crate) fn for_group(&self, group: &LinearGroup, engine: &Arc<Engine>) -> Arc<Scheduler> {
        let gate = Arc::new(CommandGate::new(&group.inbox));
        let local = LocalExecutor {
            access: self.local.access.clone(),
            engine: engine.clone(),
            role: StoreRole::new(&self.cluster, Some(&group.spec)),
            pubsub: self.pubsub.clone(),
            request_timeout_ms: self.local.request_timeout_ms,
            parked: Default::default(),
            blocked: group.blocked.clone(),
            scripting: self.local.scripting.for_group(engine),
            exclusive_txn: Default::default(),
            unsent_txns: self.local.unsent_txns.clone(),
            expired_events: Arc::default(),
            scope: Some(GroupScope {
                spec: group.spec.clone(),
                gate,
                served: group.served.clone(),
                txns: group.spec.shard.map(|_| {
                    let key = txn_table_key(group.spec.home(), self.cluster.routes.main_vnodes());
                    Arc::new(SharedTxnTable::new(key, group.lock_waiters.clone()))
                }),
            }),
        };
        Scheduler::new(Arc::new(local), &self.coordinator)
    }

    /// Sends a batch's held output, or errors in its place.
    pub(crate) fn release_held(&self, batch: &mut Batch, output: HeldOutput, outcome: Outcome) {
        if outcome == Outcome::Confirmed {
            batch.events.messages.extend(output.events);
        }
        // An invalidation says nothing about the data.
        batch.events.changed.extend(output.invalidations);
        for HeldReply { reply_to, status, reply, is_write } in output.replies {
            let (status, reply) = match outcome {
                Outcome::Confirmed => (status, reply),
                Outcome::Unknown if is_write => {
                    self.metrics.uncertain.add(reply_to.request_count());
                    (FwdStatus::Uncertain, error_reply(UNCONFIRMED))
                }
                Outcome::Unknown | Outcome::NoEffect => {
                    self.metrics.tryagain.add(reply_to.request_count());
                    (FwdStatus::NotRun, error_reply(LEADER_CHANGED))
                }
            };
            batch.complete(reply_to, status, reply);
        }
    }
}

impl LocalExecutor {
    /// The vnodes that a transaction may lock.
    pub(in crate::request) fn own_vnodes(&self) -> Range<u16> {
        self.scope.as_ref().map_or(0..self.role.vnode_counts().0, |scope| scope.spec.vnodes.clone())
    }

    /// Whether requests wait for a cold value or a long script.
    pub(crate) fn has_parked_requests(&self) -> bool {
        !self.parked.is_idle()
    }

    /// Whether a key may expire within this time.
    pub(crate) fn has_expiry_within(&self, ms: u64) -> bool {
        let store = &self.engine.store;
        let until = UnixMs(store.clamp_now(UnixMs(0)).0 + ms);
        self.own_vnodes().any(|vnode| store.has_expiry_due(VnodeId(vnode), until))
    }

    /// As follower, drops from the expiry index some keys of `vnodes` that the leader has deleted by
    /// `now`. Returns whether there were any.
    pub(crate) fn expire_as_follower(&self, now: UnixMs, vnodes: &mut Range<u16>) -> bool {
        let (store, later) = (&self.engine.store, UnixMs(now.0 + EXPIRY_RETRY_MS));
        let Some(due) = vnodes.find(|&it| store.has_expiry_due(VnodeId(it), now)) else {
            return false;
        };
        vnodes.start = due;
        store.write(VnodeId(due), now, |locked| {
            let keys = locked.take_expired(now, EXPIRED_KEYS_MAX);
            keys.iter().for_each(|key| locked.defer_expiry(key, later));
        });
        true
    }
}

impl Scheduler {
    /// Runs `act` at the group's time, and holds the replies and events that it produces. `None` if
    /// the gate is closed and nothing was done.
    pub(in crate::request) fn run_gated<T>(
        &self,
        batch: &mut Batch,
        may_write: bool,
        act: impl FnOnce(&mut Batch) -> T,
    ) -> Option<T> {
        let gate = &self.local.scope.as_ref()?.gate;
        let at = match batch.held.iter().position(|(permit, _)| permit.is_for(gate)) {
            Some(at) => at,
            None => {
                let permit = gate.enter().filter(|permit| self.local.load_txns(permit.term))?;
                self.engine.store.advance_time(permit.now);
                batch.held.push((permit, HeldOutput::default()));
                batch.held.len() - 1
            }
        };
        let (permit, output) = &mut batch.held[at];
        output.is_writing = may_write;
        output.has_writes |= may_write;
        let wall = mem::replace(&mut batch.now, permit.now);
        let ready_keys = mem::take(&mut batch.ready_keys);
        let marks = (batch.events.messages.len(), batch.events.changed.len());
        batch.holding = Some(at);
        let done = act(batch);
        batch.held[at].1.is_writing = true;
        let has_evicted = self.evict_if_needed(batch);
        batch.held[at].1.has_writes |= has_evicted;
        self.serve_blocked_clients(batch);
        batch.holding = None;
        let output = &mut batch.held[at].1;
        if marks != (batch.events.messages.len(), batch.events.changed.len()) {
            output.events.extend(batch.events.messages.drain(marks.0..));
            output.invalidations.extend(batch.events.changed.drain(marks.1..));
        }
        (batch.now, batch.ready_keys) = (wall, ready_keys);
        self.engine.store.spill_if_needed(UnixMs(0));
        Some(done)
    }

    /// Runs a client's request. `None` if the gate is closed and nothing was done.
    pub(super) fn execute_as_leader(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        take: TakeReplyTo<'_>,
    ) -> Option<RequestOutcome> {
        let request =
            &Request { quorum_override: QuorumOverride::default(), readonly: false, ..*request };
        self.run_gated(batch, request.writes(), |batch| {
            let mark = out.bytes.len();
            let outcome = self.execute_whole(batch, request, out, take);
            let RequestOutcome::Replied(status @ FwdStatus::Ok) = outcome else { return outcome };
            // Later requests of its connection run after it, here or at a later leader. But a
            // forwarded read whose reply is too long for a receipt may have to run again.
            let has_run = request.session_tag.is_none_or(|tag| tag.can_log(out.bytes.len() - mark));
            batch.complete(take(), status, ReplyBytes::from(&out.bytes[mark..]));
            out.bytes.truncate(mark);
            RequestOutcome::Pending(Progress { has_run, ..Progress::RAN })
        })
    }

    /// Runs a request as one step of the serial order, however many keys it has.
    fn execute_whole(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        take: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let parts = request.args.len() - 1;
        match request.spec.run {
            ExecKind::FanOut(_) => {
                let database = [request.database.0];
                let mut args: SmallVec<&[u8], 8> = SmallVec::from(request.args);
                args.push(&database);
                with_single_command_txn(&Request { args: &args, ..*request }, |request| {
                    let vnode = VnodeId(self.local.own_vnodes().start);
                    self.coordinate_now(batch, VnodeRequest { request, vnode }, out, take)
                })
            }
            ExecKind::PerKey { stride, .. } if !parts.is_multiple_of(stride) => {
                write_arity_error(request.spec, out);
                RequestOutcome::Replied(FwdStatus::NotRun)
            }
            ExecKind::Atomic(_) => match self.local.routing_vnode(request) {
                Ok(Some(vnode)) => {
                    self.coordinate(batch, VnodeRequest { request, vnode }, out, take)
                }
                Ok(None) => self.local.run_keyless_txn(batch, request, out, take),
                Err(why) => reply_error(out, why),
            },
            kind => {
                let is_command = |vnode: &VnodeId| match kind {
                    ExecKind::PerKey { .. } => request.spec.has_one_key(request.args),
                    _ => !self.local.may_read_any_key(request, *vnode),
                };
                let run = &mut |task: VnodeRequest<'_, '_>, out: &mut Reply| {
                    self.coordinate(batch, task, out, take)
                };
                match self.local.single_vnode(request).filter(is_command) {
                    Some(vnode) => run(VnodeRequest { request, vnode }, out),
                    None => self.local.with_txn_task(request, out, run),
                }
            }
        }
    }

    /// Evicts for full peers, if this replica serves.
    pub(crate) fn evict_as_leader(&self, batch: &mut Batch) {
        if let Some(excess) = self.poll_peer_excess() {
            self.run_gated(batch, true, |batch| self.evict_for_peers(batch, &excess));
        }
    }

    /// Evicts one step of the store's backlog, if this replica serves. Returns whether it did.
    pub(crate) fn evict_backlog_as_leader(&self, batch: &mut Batch) -> bool {
        self.engine.store.has_eviction_backlog()
            && self.run_gated(batch, true, |batch| self.evict_backlog(batch)) == Some(true)
    }

    /// Deletes some expired keys of `vnodes`, by ordinary entries. Returns whether more are due, or
    /// `None` if this replica does not serve.
    pub(crate) fn expire_as_leader(
        &self,
        batch: &mut Batch,
        vnodes: &mut Range<u16>,
    ) -> Option<bool> {
        // Like a client's deletes, these must not outrun compaction on a full disk.
        if self.engine.disk_error().is_some() {
            return Some(false);
        }
        self.run_gated(batch, false, |batch| {
            let (store, now) = (&self.engine.store, batch.now);
            let Some(vnode) =
                vnodes.clone().map(VnodeId).find(|vnode| store.has_expiry_due(*vnode, now))
            else {
                // A key that a write has announced is deleted by now, even after a retry.
                let deleted_before = UnixMs(now.0.saturating_sub(2 * EXPIRY_RETRY_MS));
                self.local.expired_events.forget_before(deleted_before);
                return false;
            };
            vnodes.start = vnode.0;
            let keys = store.write(vnode, now, |locked| locked.take_expired(now, EXPIRED_KEYS_MAX));
            self.local
                .load_matching(batch, vnode, &keys, |locked, key| locked.needs_load_to_expire(key));
            let (later, actor) = (UnixMs(now.0 + EXPIRY_RETRY_MS), self.engine.actor());
            store.write(vnode, now, |locked| {
                for key in &keys {
                    if self.local.is_key_locked(key) {
                        locked.defer_expiry(key, later);
                        continue;
                    }
                    let at = locked.expired_at(key).filter(|_| batch.events.is_enabled());
                    batch.records.clear();
                    let (outcome, fields) =
                        locked.expire_key(key, later, actor, &mut batch.records.bytes);
                    self.coordinator.metrics.expired_subkeys.add(fields as u64);
                    self.coordinator
                        .metrics
                        .expired_keys
                        .add(u64::from(outcome == ExpireOutcome::Key));
                    match (outcome, at) {
                        (ExpireOutcome::Nothing, _) => {}
                        (_, None) => {
                            batch.events.on_fields_expired(key, outcome == ExpireOutcome::Key)
                        }
                        (_, Some(at)) if self.local.expired_events.on_deleted(vnode, key, at) => {
                            batch.events.on_expired(key);
                        }
                        (_, Some(_)) => {}
                    }
                }
            });
            batch.held.iter_mut().for_each(|(_, output)| output.has_writes |= !keys.is_empty());
            true
        })
    }
}
