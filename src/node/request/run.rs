//! Runs: consecutive requests of one connection that this node executes at once.
//!
//! ```text
//!  SET a 1 │ MULTI │ LPUSH q x │ EXEC │ BRPOP q 2 │ EVALSHA …
//!  └ admitted once ─► each: lock, run, log, replicate ─► confirmed once ─► all replies
//! ```
//!
//! Each request keeps its own dots, records and reply, so nothing depends on how the network has
//! split a pipeline. A request that would have to wait before it runs is declined, and is
//! [routed](super::router) instead.
//!
//! A run is confirmed at once, by the commits of its `linear` groups, or by the acknowledgements of
//! its last write: a replica that acknowledges a write has all earlier ones. Only a large or
//! dependent record may be overtaken, so no write joins a run after one.

use std::mem;
use std::sync::Arc;

use crate::common::batch::{Batch, ReplyTo};
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::run_replies::{RunPart, RunReplies};
use crate::common::{LocatedKey, Request, VnodeRequest};
use crate::pubsub::monitor::RequestOrigin;
use crate::replication::backpressure::LARGE;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_base::unlikely;
use kvorum_command::args::blocking::is_null_reply;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_coordinator::quorum::{Quorum, QuorumOverride};
use kvorum_coordinator::replica_set::ReplicaSet;
use kvorum_linear::txn::slots::SlotSet;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::Reply;

use super::admission::has_eventual_r;
use super::admitted::{AdmittedRequest, Confirmation, RequestForm};
use super::multi_key::MultiKeyCommand;
use super::permit::{Permits, has_room};
use super::router::Router;
use super::scheduler::Scheduler;
use super::txn::{LocalTxn, TxnBody, sorted_vnodes};

/// The state of a connection's current run.
#[derive(Default)]
pub struct Run {
    permits: Permits,
    /// The groups of the default keyspace that this node leads and the run has used.
    leaders: Vec<Arc<Scheduler>>,
    waiting: Option<WaitingReplies>,
}

impl std::fmt::Debug for Run {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Run").field("permits", &self.permits).finish_non_exhaustive()
    }
}

/// Replies that later ones may join.
#[derive(Clone, Copy)]
struct WaitingReplies {
    position: u64,
    awaited: AwaitedEvent,
    /// Bytes of their requests' records.
    size: usize,
}

/// What replies wait for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AwaitedEvent {
    /// W acknowledgements, counting this node, from so many peers.
    Acks { w: u8, peers: usize },
    /// The group's commit. Reads and writes fail with different errors.
    Commit { writes: bool },
    /// The commits of several shards.
    Shards,
}

/// A request that is offered to a run. Its reads count as accesses.
#[derive(Clone, Copy)]
pub struct RunRequest<'r> {
    /// With a `body`, the request names only the first key.
    pub request: &'r Request<'r>,
    /// The commands or the script of a transaction.
    pub body: Option<&'r TxnBody<'r>>,
    /// Where its reply waits, if it has to.
    pub replies: &'r Arc<ReplyQueue>,
    /// Whether it has passed a [precheck](super::quorum::group_precheck).
    pub is_prechecked: bool,
}

/// What becomes of the reply to a request that has run. In each case it is in the output buffer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReplyState {
    /// The reply may be sent.
    Replied,
    /// A copy of it waits at the next position of the reply queue.
    Waiting,
    /// A copy of it has joined the replies at the last position.
    Joined,
}

impl Run {
    /// Has the next request admitted again.
    #[inline]
    pub fn expire_permits(&mut self) {
        self.permits = Permits::default();
        if unlikely!(!self.leaders.is_empty()) {
            self.leaders.clear();
        }
    }

    /// Whether a request has been admitted by itself since the last call.
    #[inline]
    pub fn take_new_permit(&mut self) -> bool {
        mem::take(&mut self.permits.is_new)
    }

    /// Keeps later replies from joining those that wait.
    #[inline]
    pub fn close_replies(&mut self) {
        self.waiting = None;
    }

    /// Adds a reply that needs no confirmation to those that wait. Returns `false` if none do.
    pub fn append_reply(&self, batch: &mut Batch, reply: &[u8]) -> bool {
        let Some(WaitingReplies { position, awaited, .. }) = self.waiting else {
            return false;
        };
        match awaited {
            AwaitedEvent::Shards => {
                batch.any_run_part(position).map(|part| part.push(reply, false))
            }
            _ => batch.run_replies(position).map(|replies| replies.push(reply, false)),
        }
        .is_some()
    }

    /// Whether a write of one key could run after a precheck, and only then.
    pub fn needs_precheck(&mut self, router: &Router, request: &Request<'_>, now: UnixMs) -> bool {
        let key = router.cluster.locate(request.args[1], request.slot);
        !router.groups.contains(VnodeId(0))
            && self
                .permits
                .admit(router, request, &[key], now)
                .is_some_and(|permit| permit.needs_precheck)
    }

    /// Runs a request. `None` if it is declined; nothing was changed or written.
    #[inline]
    pub fn execute(
        &mut self,
        router: &Router,
        batch: &mut Batch,
        offered: &RunRequest<'_>,
        out: &mut Reply,
    ) -> Option<ReplyState> {
        let Request { spec, args, slot, .. } = *offered.request;
        let keys: &[LocatedKey<'_>] = match spec.has_one_key(args) {
            true => &[router.cluster.locate(args[1], slot)],
            // Only the general path counts the memory of each request.
            false if spec.flags.has(Flag::ReservesMemory) => return None,
            false => &offered.keys(router)?,
        };
        if unlikely!(router.groups.contains(VnodeId(0))) {
            return self.execute_as_leader(router, batch, offered, keys, out);
        }
        let outcome = self.execute_as_coordinator(router, batch, offered, keys, out);
        router.scheduler.serve_blocked_clients(batch);
        outcome
    }

    #[inline(never)] // Keeps its hot caller short.
    fn execute_as_coordinator(
        &mut self,
        router: &Router,
        batch: &mut Batch,
        offered: &RunRequest<'_>,
        keys: &[LocatedKey<'_>],
        out: &mut Reply,
    ) -> Option<ReplyState> {
        let permit = self.permits.admit(router, offered.request, keys, batch.now)?;
        let (scheduler, mark, w) = (&*router.scheduler, out.bytes.len(), permit.w);
        if unlikely!(permit.needs_precheck) && !offered.is_prechecked
            || unlikely!(!permit.allows_large) && offered.size() >= LARGE
        {
            return None;
        }
        let confirmation = offered.run(scheduler, batch, (w, permit.quorum), keys, out)?;
        if unlikely!(permit.needs_precheck) {
            if batch.records.ends.is_empty() {
                // Its reply reveals a state, which must be confirmed like that of a read.
                out.bytes.truncate(mark);
                return None;
            }
            router.coordinator.metrics.quorum_prechecks.bump();
        }
        Some(match confirmation {
            Confirmation::Nothing => ReplyState::Replied,
            Confirmation::Acks(eligible, replicas) => {
                self.await_acks(router, batch, (eligible, replicas), w, offered, &out.bytes[mark..])
            }
            Confirmation::Commit => {
                self.await_commit(scheduler, batch, offered, &out.bytes[mark..])
            }
        })
    }

    #[inline(never)] // Common requests skip it.
    fn execute_as_leader(
        &mut self,
        node: &Router,
        batch: &mut Batch,
        offered: &RunRequest<'_>,
        keys: &[LocatedKey<'_>],
        out: &mut Reply,
    ) -> Option<ReplyState> {
        let (placement, main) = (node.cluster.key_placement(), node.cluster.routes.main_vnodes());
        let is_in_group = |one: &LocatedKey<'_>| one.vnode.0 < main && placement.serves(one.key);
        if offered.request.quorum_override != QuorumOverride::default()
            || !keys.iter().all(is_in_group)
        {
            return None;
        }
        let at = self.find_leader(node, keys[0].vnode)?;
        let leaders = mem::take(&mut self.leaders);
        let (leader, request, mark) = (&leaders[at], offered.request, out.bytes.len());
        let (vnodes, slots) = (leader.local.own_vnodes(), keys.iter().map(|one| one.slot));
        let outcome = leader.run_gated(batch, request.writes(), |batch| {
            let can_run = keys.iter().all(|one| vnodes.contains(&one.vnode.0))
                && !leader.engine.damaged.any()
                && leader.local.parked.is_idle()
                && !leader.local.is_contended(|| SlotSet::Some(slots.clone().collect()))
                && has_room(&leader.engine, request, keys, batch.now)
                && leader
                    .admit_in_group(VnodeRequest { request, vnode: keys[0].vnode }, batch.now)
                    .is_ok();
            can_run.then(|| {
                offered.run(leader, batch, ((1, 1), node.cluster.quorum()), keys, out)
            })??;
            Some(self.await_commit(leader, batch, offered, &out.bytes[mark..]))
        });
        self.leaders = leaders;
        outcome?
    }

    /// The index of the group of `vnode` among the leaders.
    fn find_leader(&mut self, node: &Router, vnode: VnodeId) -> Option<usize> {
        let is_its = |it: &Arc<Scheduler>| it.local.own_vnodes().contains(&vnode.0);
        self.leaders.iter().position(is_its).or_else(|| {
            let leader = node.groups.of_vnode(vnode)?.serving_scheduler()?;
            self.leaders.push(leader);
            self.permits.is_new = true;
            Some(self.leaders.len() - 1)
        })
    }

    /// Holds a reply until W nodes have its write.
    #[inline(never)] // Common requests skip it.
    fn await_acks(
        &mut self,
        router: &Router,
        batch: &mut Batch,
        (candidates, replicas): (u16, &ReplicaSet),
        w: (u8, u8),
        offered: &RunRequest<'_>,
        reply: &[u8],
    ) -> ReplyState {
        let (peers, is_joint) = (candidates.count_ones() as usize, replicas.is_joint());
        let (awaited, size) = (AwaitedEvent::Acks { w: w.0, peers }, batch.records.size());
        let deadline = router.local.deadline(batch, size);
        let outcome = if !is_joint
            && self.can_join(batch, awaited)
            && batch.join_ack_waits(peers, deadline)
        {
            self.join(batch, reply, size)
        } else {
            let reply_to = self.start_waiting(batch, offered, awaited, reply, size);
            router.coordinator.await_acks(
                batch,
                (candidates, replicas),
                w,
                reply_to,
                ReplyBytes::new(),
            );
            ReplyState::Waiting
        };
        if is_joint || batch.records.has_dependent {
            self.close_replies();
        }
        outcome
    }

    /// Holds a reply until its group has committed, or until its messages are published.
    fn await_commit(
        &mut self,
        scheduler: &Scheduler,
        batch: &mut Batch,
        offered: &RunRequest<'_>,
        reply: &[u8],
    ) -> ReplyState {
        if scheduler.local.txns().is_some() && batch.txn_messages.is_empty() {
            return self.await_shard(batch, offered, reply);
        }
        let awaited = AwaitedEvent::Commit { writes: offered.request.writes() };
        if self.can_join(batch, awaited) {
            return self.join(batch, reply, 0);
        }
        let reply_to = self.start_waiting(batch, offered, awaited, reply, 0);
        batch.complete(reply_to, FwdStatus::Ok, ReplyBytes::new());
        ReplyState::Waiting
    }

    /// Holds a reply until its shard has committed. Those of all shards share one position.
    fn await_shard(
        &mut self,
        batch: &mut Batch,
        offered: &RunRequest<'_>,
        reply: &[u8],
    ) -> ReplyState {
        let awaited = AwaitedEvent::Shards;
        let position = self.waiting.filter(|it| it.awaited == awaited).map(|it| it.position);
        if let Some(part) = position.and_then(|position| batch.own_run_part(position)) {
            part.push(reply, true);
            return ReplyState::Joined;
        }
        let (mut part, state) = match position.and_then(|position| batch.any_run_part(position)) {
            Some(other) => (other.fork(), ReplyState::Joined),
            None => (RunPart::new(offered.replies), ReplyState::Waiting),
        };
        part.push(reply, true);
        self.waiting = Some(WaitingReplies { position: part.position, awaited, size: 0 });
        batch.complete(ReplyTo::RunPart(part), FwdStatus::Ok, ReplyBytes::new());
        state
    }

    fn can_join(&self, batch: &mut Batch, awaited: AwaitedEvent) -> bool {
        self.waiting.is_some_and(|waiting| {
            waiting.awaited == awaited
                && waiting.size < LARGE
                && batch.run_replies(waiting.position).is_some()
        })
    }

    fn join(&mut self, batch: &mut Batch, reply: &[u8], size: usize) -> ReplyState {
        let waiting = self.waiting.as_mut().expect("the reply can join");
        waiting.size += size;
        let mut messages = mem::take(&mut batch.txn_messages);
        let replies = batch.run_replies(waiting.position).expect("the reply can join");
        replies.push(reply, true);
        replies.messages.append(&mut messages);
        ReplyState::Joined
    }

    fn start_waiting(
        &mut self,
        batch: &mut Batch,
        offered: &RunRequest<'_>,
        awaited: AwaitedEvent,
        reply: &[u8],
        size: usize,
    ) -> ReplyTo {
        let mut replies = RunReplies::new(offered.replies);
        replies.push(reply, true);
        replies.messages = mem::take(&mut batch.txn_messages);
        self.waiting = Some(WaitingReplies { position: replies.position, awaited, size });
        ReplyTo::Run(replies)
    }
}

impl<'r> RunRequest<'r> {
    /// Its keys; `None` if it has none, or is of a kind that no run takes.
    #[inline(never)] // Keeps its hot caller short.
    fn keys(&self, router: &Router) -> Option<Vec<LocatedKey<'r>>> {
        let (Request { spec, args, .. }, cluster) = (*self.request, &router.cluster);
        let is_taken = match spec.run {
            // A stream read may change a key before it blocks.
            ExecKind::Slot(_) => {
                !(spec.has_derived_keys() || spec.is_stream_read() && spec.can_block(args))
            }
            ExecKind::Atomic(what) => {
                !matches!(what, AtomicCommand::Watch | AtomicCommand::Function)
            }
            ExecKind::PerKey { .. } => return self.keys_of_multi_key(router),
            _ => false,
        };
        let mut keys = is_taken.then(|| Vec::with_capacity(8))?;
        match self.body {
            Some(TxnBody::Commands { watched, commands }) => {
                watched.iter().for_each(|(key, _)| keys.push(cluster.locate(key, None)));
                commands.iter().for_each(|command| cluster.locate_keys(command, &mut keys));
            }
            Some(TxnBody::Script { parts, .. }) => {
                parts.keys.iter().for_each(|key| keys.push(cluster.locate(key, None)));
            }
            _ => cluster.locate_keys(&self.request.command(), &mut keys),
        }
        (!keys.is_empty()).then_some(keys)
    }

    /// The same for a multi-key command. A `linear` group runs that as a transaction.
    #[inline(never)] // Common requests skip it.
    fn keys_of_multi_key(&self, router: &Router) -> Option<Vec<LocatedKey<'r>>> {
        let is_taken = MultiKeyCommand::can_run(&router.local, self.request)
            && !router.groups.contains(VnodeId(0))
            && !self.is_prechecked;
        let mut keys = is_taken.then(|| Vec::with_capacity(self.request.args.len()))?;
        router.cluster.locate_keys(&self.request.command(), &mut keys);
        Some(keys)
    }

    /// Bytes of its arguments.
    #[inline(never)] // One copy for several hot callers.
    fn size(&self) -> usize {
        let size_of = |args: &[&[u8]]| args.iter().map(|arg| arg.len()).sum::<usize>();
        match self.body {
            Some(TxnBody::Commands { commands, .. }) => {
                commands.iter().map(|one| size_of(one.args)).sum()
            }
            Some(TxnBody::Script { parts, .. }) => size_of(parts.args),
            _ => self.request.size(),
        }
    }

    /// Runs it with the W and the quorum of its admission. `None` if it is declined.
    #[inline(always)]
    fn run<'c>(
        &self,
        scheduler: &'c Scheduler,
        batch: &mut Batch,
        (w, quorum): ((u8, u8), Quorum),
        keys: &[LocatedKey<'_>],
        out: &mut Reply,
    ) -> Option<Confirmation<'c>> {
        if !self.request.spec.has_one_key(self.request.args) || self.request.spec.builds_value() {
            return self.run_on_keys(scheduler, batch, (w, quorum), keys, out);
        }
        let task = VnodeRequest { request: self.request, vnode: keys[0].vnode };
        let admitted = self.admit(task, RequestForm::Command, w);
        admitted.run(&scheduler.local, &scheduler.coordinator, batch, out).ok()
    }

    #[inline(always)]
    fn admit<'a>(
        &self,
        task: VnodeRequest<'a, 'a>,
        form: RequestForm<'a>,
        w: (u8, u8),
    ) -> AdmittedRequest<'a> {
        AdmittedRequest { is_prechecked: self.is_prechecked, ..AdmittedRequest::new(task, form, w) }
    }

    /// Runs a transaction, or a command that may have several keys, block or be slow.
    fn run_on_keys<'c>(
        &self,
        scheduler: &'c Scheduler,
        batch: &mut Batch,
        (w, quorum): ((u8, u8), Quorum),
        keys: &[LocatedKey<'_>],
        out: &mut Reply,
    ) -> Option<Confirmation<'c>> {
        // The permit was issued for another request, or for the first key.
        if self.request.writes()
            && !scheduler.engine.store.has_space_for(keys[0].vnode, self.size())
        {
            return None;
        }
        let task = VnodeRequest { request: self.request, vnode: keys[0].vnode };
        let run = |form: RequestForm<'_>, batch: &mut Batch, out: &mut Reply| {
            self.admit(task, form, w).run(&scheduler.local, &scheduler.coordinator, batch, out).ok()
        };
        if matches!(self.request.spec.run, ExecKind::PerKey { .. }) {
            return run(RequestForm::MultiKey(keys), batch, out);
        }
        let (request, mark, can_block) = (self.request, out.bytes.len(), self.request.can_block());
        // Earlier clients are served first.
        if can_block && keys.iter().any(|one| scheduler.local.blocked.any_at(&[one.key])) {
            return None;
        }
        let is_one_slot = keys.iter().all(|one| one.slot == keys[0].slot);
        let is_command = matches!(request.spec.run, ExecKind::Slot(_));
        let may_offload = request.spec.builds_value() || !is_one_slot && !request.writes();
        if unlikely!(may_offload)
            && scheduler.local.has_large_input(
                (request.spec, request.args),
                keys.iter().map(|one| (one.vnode, one.key)),
            )
        {
            return None;
        }
        let confirmation = if is_one_slot && is_command {
            run(RequestForm::Command, batch, out)?
        } else {
            let vnodes = sorted_vnodes(keys.iter().map(|one| one.vnode));
            // If it only reads, it needs a quorum round.
            if !is_command && (!request.writes() || has_eventual_r(request, quorum))
                || !is_one_slot && scheduler.local.check_cross_slot(&vnodes).is_err()
            {
                return None;
            }
            let body = self.body.unwrap_or(&TxnBody::Request);
            let txn = LocalTxn { request, body, keys, vnodes: &vnodes, quorum };
            let confirmation = run(RequestForm::Txn(&txn), batch, out)?;
            if unlikely!(!batch.slow.is_empty()) {
                scheduler.local.report_slow(batch, &RequestOrigin::Session(self.replies.clone()));
            }
            confirmation
        };
        if can_block && batch.records.ends.is_empty() && is_null_reply(&out.bytes[mark..]) {
            out.bytes.truncate(mark);
            return None;
        }
        Some(confirmation)
    }
}
