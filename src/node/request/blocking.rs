//! Blocking commands: BLPOP, XREAD and related commands.
//!
//! ```text
//!  session's node                                coordinator
//!  ──────────────                                ───────────
//!  the session waits, and owns the timeout       finds nothing ──► queue of each of its keys
//!     │ timeout, CLIENT UNBLOCK, disconnect                             │ a key changes here
//!     └──────────── FwdEnd ─────────────────────► leaves the queue      ▼
//!     ◄──────────── FwdReply ──────────────────── its reply      runs again, in order
//!     ◄──────────── FwdReply: unserved ────────── no longer the coordinator, or stopping
//!  routes the request again
//! ```
//!
//! Invariants: a blocked request can be repeated, so it can be moved to another node. It enters
//! the queues before its keys are read for the last time, so no change is missed
//! ([`kvorum_coordinator::blocked_queue`]). A wait ends only by its reply, or by its session or
//! link: the coordinator's only timer wakes consumers that claim idle entries.

use std::cell::Cell;
use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use super::local::LocalExecutor;
use crate::common::batch::{Batch, ReplyTo, TakeReplyTo};
use crate::common::blocked_clients::{BlockedAt, BlockedClient};
use crate::common::forwarded_request::{ForwardedRequest, PopQuery, RemoteBlock, RerouteTime};
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::slab::SlabKey;
use crate::common::{OwnedRequest, Request, RequestOutcome, VnodeRequest, reply_error};
use crate::pubsub::monitor::RequestOrigin;
use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_base::unlikely;
use kvorum_command::args::blocking::{awaited_keys, awaited_kind, is_null_reply};
use kvorum_command::spec::stream_layout::StreamReadLayout;
use kvorum_command::stream::read::{
    awaited_idle_ms, awaited_ids, is_group_ready, last_entry_id, longest_idle_ms, pinned_id,
    relative_ids,
};
use kvorum_command::txn::specs::is_wake_up;
use kvorum_coordinator::blocked_queue::{KeyDemand, UnblockReason, WaitCondition};
use kvorum_peer::message::Message;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_runtime::time::{Instant, sleep};
use kvorum_value::stream::id::StreamId;
use kvorum_value::view::KeyReader;

use super::inflight::Inflight;
use super::invoke::run_keyless;
use super::router::Router;
use super::scheduler::Scheduler;
use super::slowlog::with_caller;
use super::{Executor, run_detached};

/// How long a stopping node waits for peers to confirm that their blocked requests were released.
const RELEASE_WAIT: Duration = Duration::from_millis(500);

/// A blocking write is uncertain if its lost coordinator neither returns nor is replaced for so long.
const POP_QUERY_MS_MAX: u64 = 30_000;

/// What a request waits for at each of its `keys`.
fn conditions_of(request: &Request<'_>, keys: &[&[u8]]) -> Vec<(Vec<u8>, WaitCondition)> {
    let (Request { spec, args, .. }, keys) = (request, keys.iter().map(|key| key.to_vec()));
    let condition = match spec.is_stream_read().then(|| StreamReadLayout::of(args)).flatten() {
        None => WaitCondition::Value(awaited_kind(spec)),
        Some(layout @ StreamReadLayout { group: Some(at), .. }) => {
            match awaited_idle_ms(&layout, args) {
                None => WaitCondition::Group(args[at].to_vec()),
                Some(idle_ms) => WaitCondition::GroupOrIdle(args[at].to_vec(), idle_ms),
            }
        }
        Some(layout) => {
            let ids = awaited_ids(&layout, args).into_iter();
            return keys.zip(ids.map(WaitCondition::EntryAfter)).collect();
        }
    };
    keys.map(|key| (key, condition.clone())).collect()
}

impl Scheduler {
    /// Coordinates a blocking request: serves it at once if possible, or blocks it.
    pub(super) fn coordinate_blocking(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let pinned = match self.local.pin_stream_ids(batch, task.request) {
            Ok(pinned) if pinned.is_empty() => {
                return self.serve_or_block(batch, task, out, reply_to);
            }
            Ok(pinned) => pinned,
            Err(why) => return reply_error(out, self.cluster.read_error_text(&why)),
        };
        if let Some((peer, id)) = batch.events.forwarded {
            for (at, value) in &pinned {
                let (index, value) = (*at as u32, value.as_bytes());
                batch.to(peer).send(&Message::PinnedArgument { id, index, value });
            }
        }
        let mut args = task.request.args.to_vec();
        pinned.iter().for_each(|(at, id)| args[*at] = id.as_bytes());
        let request = &Request { args: &args, ..*task.request };
        self.serve_or_block(batch, VnodeRequest { request, ..task }, out, reply_to)
    }

    fn serve_or_block(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let VnodeRequest { request, vnode } = task;
        let keys = awaited_keys(request.spec, request.args);
        let reply_to = Cell::new(Some(reply_to));
        let enter = |runs: bool| {
            let blocked = BlockedClient {
                request: Arc::new(OwnedRequest::of(request)),
                vnode,
                reply_to: reply_to.take().expect("the reply target is taken once")(),
                coordinator: self.cluster.routes.route(vnode).coordinator,
            };
            let (id, ending) =
                self.local.blocked.enter(conditions_of(request, &keys), runs, blocked);
            (id, ending.and_then(|ending| self.local.blocked.end(id, ending)))
        };
        let watch_keys = |batch: &mut Batch| {
            keys.iter()
                .for_each(|key| self.local.blocked.watch_key(batch, &self.engine.store, key));
        };
        let mark = out.bytes.len();
        // In a shard, earlier clients may wait for a lock, and this one would time out behind them
        // although its key has elements.
        if !request.spec.is_stream_read()
            && self.local.txns().is_none()
            && self.local.blocked.any_at(&keys)
            && !self.local.has_wrong_type(batch, request, vnode, &keys)
        {
            // Queue behind earlier clients, but validate the arguments first.
            run_keyless(batch, request, out);
            if !is_null_reply(&out.bytes[mark..]) {
                return RequestOutcome::Replied(FwdStatus::NotRun);
            }
        } else {
            let runs =
                &mut || ReplyTo::Blocked { blocked: self.local.blocked.clone(), id: enter(true).0 };
            match self.coordinate_now(batch, task, out, runs) {
                pending @ RequestOutcome::Pending(_) => {
                    if !self.local.blocked.release_served(batch) {
                        watch_keys(batch);
                    }
                    return pending;
                }
                RequestOutcome::Replied(FwdStatus::Ok) if is_null_reply(&out.bytes[mark..]) => {}
                replied => return replied,
            }
        }
        out.bytes.truncate(mark);
        if let (_, Some((reply_to, reply))) = enter(false) {
            batch.complete(reply_to, FwdStatus::Ok, reply);
            return RequestOutcome::PENDING;
        }
        watch_keys(batch);
        RequestOutcome::PENDING
    }

    /// Serves the clients blocked on changed keys. Runs after every command, so that its client's
    /// next command sees their effects.
    #[inline]
    pub(crate) fn serve_blocked_clients(&self, batch: &mut Batch) {
        if unlikely!(
            !batch.ready_keys.is_empty() || self.local.blocked.is_due.load(Ordering::Relaxed)
        ) {
            self.serve_ready_keys(batch);
        }
    }

    fn serve_ready_keys(&self, batch: &mut Batch) {
        if self.local.blocked.is_due.load(Ordering::Relaxed)
            && self.local.blocked.is_due.swap(false, Ordering::AcqRel)
        {
            let due = std::mem::take(&mut self.local.blocked.table.lock().due);
            batch.ready_keys.extend(due);
        }
        while let Some(key) = batch.ready_keys.pop_front() {
            // Each waiter that was served has signalled its key again.
            if batch.ready_keys.front() == Some(&key) {
                continue;
            }
            // Those are other clients' requests.
            with_caller(batch, None, |batch| self.serve_key(batch, &key));
        }
    }

    /// Serves the clients whose conditions hold at `key`. If a stream cannot be read from disk, its
    /// readers run, and so get that error.
    fn serve_key(&self, batch: &mut Batch, key: &[u8]) {
        let demand = self.local.blocked.table.lock().waits.demand(key);
        let Some(KeyDemand { has_poppers, has_readers, groups }) = demand else { return };
        let vnode = self.cluster.vnode_of(key);
        if has_poppers {
            let read_kind = |keys: &dyn KeyReader| keys.view(key).map(|view| view.kind);
            self.serve_while(batch, key, vnode, |batch| {
                self.engine
                    .store
                    .read(vnode, batch.now, |keys| read_kind(keys))
                    .map(WaitCondition::Value)
            });
        }
        if has_readers {
            self.serve_while(batch, key, vnode, |batch| {
                let last = self.local.read_loaded(batch, key, |keys| last_entry_id(keys, key));
                last.unwrap_or(Some(StreamId::MAX))?.predecessor().map(WaitCondition::EntryAfter)
            });
        }
        for (group, idle_ms_min) in groups {
            self.serve_while(batch, key, vnode, |batch| {
                let is_ready =
                    self.local.read_loaded(batch, key, |keys| is_group_ready(keys, key, &group));
                is_ready.unwrap_or(true).then(|| WaitCondition::Group(group.clone()))
            });
            let Some(idle_ms_min) = idle_ms_min else { continue };
            self.serve_while(batch, key, vnode, |batch| {
                let now = batch.now;
                let read = |keys: &dyn KeyReader| longest_idle_ms(keys, key, &group, now);
                let idle_ms = self.local.read_loaded(batch, key, read).ok()??;
                // Time alone makes an entry claimable, and no write announces that.
                let at = batch.monotonic.0.saturating_add(idle_ms_min.saturating_sub(idle_ms));
                self.local.blocked.set_claim_timer(key, MonotonicMs(at));
                Some(WaitCondition::GroupOrIdle(group.clone(), idle_ms))
            });
        }
    }

    /// Serves the clients for the condition that `met` returns, until one finds nothing or the next
    /// must wait for its turn.
    fn serve_while(
        &self,
        batch: &mut Batch,
        key: &[u8],
        vnode: VnodeId,
        met: impl Fn(&mut Batch) -> Option<WaitCondition>,
    ) {
        // A successor serves its own clients, and replicates its elements to this node.
        let has_moved = |it: &BlockedClient| {
            self.local.scope.is_none()
                && (it.has_moved(&self.cluster.routes) || self.cluster.is_leaving())
        };
        while let Some((id, request)) =
            met(batch).and_then(|met| self.local.blocked.begin(key, &met, has_moved))
        {
            let mut out = Reply::new(request.protocol);
            let reply_to = || ReplyTo::Blocked { blocked: self.local.blocked.clone(), id };
            let caller = RequestOrigin::of(&reply_to());
            let outcome = request.with(|request| {
                with_caller(batch, caller.as_ref(), |batch| {
                    self.coordinate_now(batch, VnodeRequest { request, vnode }, &mut out, &mut {
                        reply_to
                    })
                })
            });
            match outcome {
                RequestOutcome::Pending(_) => _ = self.local.blocked.release_served(batch),
                RequestOutcome::Replied(status) => {
                    let reply = ReplyBytes::from(&out.bytes[..]);
                    match self.local.blocked.on_attempt_done(id, status, reply) {
                        Some((reply_to, reply)) => batch.complete(reply_to, status, reply),
                        None => return,
                    }
                }
            }
            if is_wake_up(request.spec) {
                return;
            }
        }
    }
}

impl Router {
    /// Periodic work: resends endings that peers may have missed, reroutes requests blocked on the
    /// wrong node, and retries reads whose coordinator is lost.
    pub(crate) fn poll_blocked(&self, batch: &mut Batch) {
        self.forwarder.inflight.resend_endings(batch);
        self.forwarder.served_pops.poll(batch);
        self.retry_unserved(batch);
        self.retry_lost_reads(batch);
        self.local.blocked.fire_claim_timers(batch.monotonic);
        if self.local.blocked.any() {
            self.local.blocked.renew_promised();
            self.reroute_blocked(batch);
        }
    }

    /// Routes again the requests that another node has not served.
    fn retry_unserved(&self, batch: &mut Batch) {
        for forward in self.forwarder.inflight.take_unserved() {
            let Some(remote) = forward.remote_block else { continue };
            match remote.ending.filter(|_| forward.leader.is_none()) {
                Some(ending) => {
                    reply_unblocked(batch, forward.reply_to, remote.request.protocol, ending)
                }
                // No node passes a blocking request on, so it would wait in vain.
                None if let Some(node) = self.cluster.member_behind_cut_link() => {
                    let mut out = Reply::new(remote.request.protocol);
                    out.error(format!(
                        "TRYAGAIN this node has no link to {node}, nothing was done"
                    ));
                    batch.complete(forward.reply_to, FwdStatus::NotRun, out.bytes[..].into());
                }
                None => self.execute_again(batch, &remote.request, forward.reply_to),
            }
        }
    }

    /// Moves blocked requests to their vnode's new coordinator. Those whose keys move to another
    /// ring are rejected.
    fn reroute_blocked(&self, batch: &mut Batch) {
        let has_prefix_move = !self.cluster.key_placement().is_main_ring_only();
        let moved = |blocked: &BlockedClient| {
            blocked.has_moved(&self.cluster.routes)
                || has_prefix_move
                    && blocked.request.with(|request| self.cluster.has_moving_key(request))
        };
        for blocked in self.local.blocked.take(moved) {
            match blocked.reply_to {
                ReplyTo::Peer { .. } => {
                    batch.complete(blocked.reply_to, FwdStatus::Unserved, ReplyBytes::new());
                }
                reply_to => self.execute_again(batch, &blocked.request, reply_to),
            }
        }
    }

    fn execute_again(&self, batch: &mut Batch, request: &OwnedRequest, reply_to: ReplyTo) {
        run_detached(batch, request.protocol, reply_to, |batch, out, take| {
            request.with(|request| self.execute(batch, request, out, take))
        });
    }
}

impl LocalExecutor {
    /// The ids, with their positions, that stand for the current end of a stream in an XREAD. A
    /// later attempt must not take its end for them.
    fn pin_stream_ids(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
    ) -> io::Result<Vec<(usize, String)>> {
        let mut pinned = Vec::new();
        for (key, at) in relative_ids(request.spec, request.args) {
            let id = self.read_loaded(batch, key, |keys| pinned_id(keys, key, request.args[at]))?;
            pinned.extend(id.map(|id| (at, id.to_string())));
        }
        Ok(pinned)
    }

    /// Reads the local state of `key`, after loading it if it is cold.
    fn read_loaded<T>(
        &self,
        batch: &mut Batch,
        key: &[u8],
        read: impl Fn(&dyn KeyReader) -> T,
    ) -> io::Result<T> {
        let vnode = self.role.vnode_of(key);
        self.engine.run_loading_blocking(batch, |batch| {
            self.engine.store.read(vnode, batch.now, |keys| {
                let (found, cold) = (read(keys), keys.missing());
                if cold.is_empty() { Ok(found) } else { Err(cold) }
            })
        })
    }

    /// Whether the first existing key has another type than the request waits for. The request is
    /// then rejected, which overtakes no earlier client.
    fn has_wrong_type(
        &self,
        batch: &Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        keys: &[&[u8]],
    ) -> bool {
        let wanted = awaited_kind(request.spec);
        let kind_of = |key: &[u8]| {
            let vnode = if keys.len() > 1 { self.role.vnode_of(key) } else { vnode };
            self.engine
                .store
                .read(vnode, batch.now, |locked| locked.view(key).map(|view| view.kind))
        };
        keys.iter().find_map(|key| kind_of(key)).is_some_and(|kind| kind != wanted)
    }
}

impl Executor {
    /// Ends a connection's blocking command; returns `false` if it has none. The reply is delivered
    /// like any other.
    pub fn unblock(&self, replies: &ReplyQueue, ending: UnblockReason) -> bool {
        let Some(location) = replies.request_unblock(ending) else { return false };
        let mut batch = self.batch();
        self.begin(&mut batch);
        match location {
            BlockedAt::Local(id) => {
                if let Some((reply_to, reply)) = self.local.blocked.end(id, ending) {
                    batch.complete(reply_to, FwdStatus::Ok, reply);
                }
            }
            BlockedAt::Group(group, id) => {
                if let Some(group) = self.groups.by_id(group) {
                    self.router.unblock_in_group(&mut batch, &group, id, ending);
                }
            }
            BlockedAt::Remote(key) => {
                let deadline = self.local.deadline(&batch, 0);
                self.inflight.unblock_remote(&mut batch, key, ending, deadline)
            }
            BlockedAt::Queued => self.router.handover.unblock_queued(&mut batch, replies, ending),
            BlockedAt::Task => {}
        }
        self.coordinator.flush(&mut batch);
        true
    }

    /// At shutdown, returns the requests of other nodes' clients for rerouting. Waits briefly for
    /// those nodes to confirm, because the goodbye, sent on another connection, closes the links.
    pub(crate) async fn release_blocked(&self) {
        let mut batch = self.batch();
        self.begin(&mut batch);
        let from_peers = |blocked: &BlockedClient| matches!(blocked.reply_to, ReplyTo::Peer { .. });
        for blocked in self.local.blocked.take(from_peers) {
            if let ReplyTo::Peer { peer, id } = blocked.reply_to {
                self.local.blocked.table.lock().released.insert((peer, id));
            }
            batch.complete(blocked.reply_to, FwdStatus::Unserved, ReplyBytes::new());
        }
        self.coordinator.flush(&mut batch);
        let deadline = Instant::now() + RELEASE_WAIT;
        while !self.local.blocked.table.lock().released.is_empty() && Instant::now() < deadline {
            sleep(Duration::from_millis(1)).await;
        }
    }

    /// The number of requests blocked here, from any node's clients, and of the keys that they wait
    /// on.
    pub fn blocked_counts(&self) -> (usize, usize) {
        let groups = self.groups.all();
        let tables = groups.iter().map(|group| &group.blocked).chain([&self.local.blocked]);
        tables.fold((0, 0), |(requests, keys), blocked| {
            let table = blocked.table.lock();
            (requests + table.waits.len(), keys + table.waits.key_count())
        })
    }
}

/// Blocking requests that this node has forwarded.
impl Inflight {
    fn unblock_remote(
        &self,
        batch: &mut Batch,
        key: SlabKey,
        ending: UnblockReason,
        deadline: MonotonicMs,
    ) {
        let mut forwards = self.forwards.lock();
        let Some(forward) = forwards.find(key) else { return };
        let peer = forward.peer;
        let Some(remote) = &forward.remote_block else { return };
        if remote.is_at_peer() {
            forward.end(ending, deadline);
            drop(forwards);
            let message = Message::FwdCancel { id: key.number(), reason: ending.code() };
            batch.to(peer).send(&message);
        } else if remote.query.is_some() {
            forward.end(ending, deadline);
        } else if forward.leader.is_none()
            && let Some(forward) = forwards.remove(key)
        {
            drop(forwards);
            reply_unblocked_remote(
                batch,
                forward.reply_to,
                forward.remote_block.as_deref(),
                ending,
            );
        }
    }

    /// Replaces an argument of a request, for when it is routed again.
    pub(crate) fn pin_argument(&self, id: u64, index: usize, value: &[u8]) {
        let mut forwards = self.forwards.lock();
        let remote = forwards.find(SlabKey::of_forward(id)).and_then(|it| it.remote_block.as_mut());
        if let Some(remote) = remote {
            remote.request.args.replace(index, value);
        }
    }

    /// Handles a coordinator's reply that it has not served a forwarded request and will not.
    pub(super) fn on_forward_unserved(&self, batch: &mut Batch, key: SlabKey) {
        let mut forwards = self.forwards.lock();
        let Some(forward) = forwards.find(key) else { return };
        let known =
            Message::FwdCancel { id: key.number(), reason: UnblockReason::Disconnected.code() };
        batch.to(forward.peer).send(&known);
        let Some(remote) = &mut forward.remote_block else { return };
        // Only a leader that has looked at a group's keys may answer nil.
        match remote.ending.filter(|_| forward.leader.is_none()) {
            None => {
                remote.unserved = Some(RerouteTime::Soon);
                forward.deadline = FOREVER;
            }
            Some(ending) => {
                if let Some(forward) = forwards.remove(key) {
                    drop(forwards);
                    reply_unblocked_remote(
                        batch,
                        forward.reply_to,
                        forward.remote_block.as_deref(),
                        ending,
                    );
                }
            }
        }
    }

    /// Requeues the requests that were blocked on a lost `peer` for the next coordinator, below
    /// level `linear`. A write [first asks](super::served_pops) whether it has run. If it is then
    /// refused, it answers that it is uncertain.
    pub(super) fn requeue_remote_blocks(&self, peer: MemberIndex, now: MonotonicMs) {
        let mut forwards = self.forwards.lock();
        let waits = |forward: &ForwardedRequest| {
            let remote = forward.remote_block.as_ref();
            forward.is_at(peer)
                && forward.leader.is_none()
                && remote.is_some_and(|remote| remote.ending.is_none())
        };
        for key in forwards.keys_where(waits) {
            if let Some(forward) = forwards.find(key)
                && let Some(remote) = &mut forward.remote_block
                && (!forward.writes || forward.reply_to.mark_interrupted())
            {
                remote.unserved = Some(RerouteTime::Soon);
                remote.query = forward.writes.then(PopQuery::default);
                forward.deadline = MonotonicMs(now.0 + POP_QUERY_MS_MAX);
            }
        }
    }

    /// An ending that overtook its request had no effect, so it is repeated until there is a reply.
    fn resend_endings(&self, batch: &mut Batch) {
        let mut forwards = self.forwards.lock();
        let ended = forwards.keys_where(|forward| {
            let ended = |remote: &RemoteBlock| remote.ending.is_some() && remote.is_at_peer();
            forward.remote_block.as_deref().is_some_and(ended)
        });
        for key in ended {
            let Some(forward) = forwards.find(key) else { continue };
            let ending = forward.remote_block.as_ref().and_then(|remote| remote.ending);
            let Some(ending) = ending else { continue };
            let message = Message::FwdCancel { id: key.number(), reason: ending.code() };
            batch.to(forward.peer).send(&message);
        }
    }

    /// Removes the unserved requests that are due for rerouting, oldest first.
    fn take_unserved(&self) -> Vec<ForwardedRequest> {
        let mut forwards = self.forwards.lock();
        let unserved = |forward: &ForwardedRequest| {
            forward.remote_block.as_ref().is_some_and(|it| !it.is_at_peer() && it.query.is_none())
        };
        let mut due = Vec::new();
        for key in forwards.keys_where(unserved) {
            let Some(remote) = forwards.find(key).and_then(|f| f.remote_block.as_mut()) else {
                continue;
            };
            match remote.unserved {
                Some(RerouteTime::Soon) => remote.unserved = Some(RerouteTime::Now),
                _ => due.extend(forwards.remove(key)),
            }
        }
        due.sort_by_key(|forward| forward.routing_deadline);
        due
    }
}

/// No deadline.
pub(super) const FOREVER: MonotonicMs = MonotonicMs(u64::MAX);

/// Answers a request whose wait has ended.
pub(super) fn reply_unblocked(
    batch: &mut Batch,
    reply_to: ReplyTo,
    protocol: Protocol,
    ending: UnblockReason,
) {
    let reply = ending.reply(protocol);
    batch.complete(reply_to, FwdStatus::Ok, ReplyBytes::from(&reply.bytes[..]));
}

fn reply_unblocked_remote(
    batch: &mut Batch,
    reply_to: ReplyTo,
    remote: Option<&RemoteBlock>,
    ending: UnblockReason,
) {
    if let Some(remote) = remote {
        reply_unblocked(batch, reply_to, remote.request.protocol, ending);
    }
}
