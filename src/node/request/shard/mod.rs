//! Requests with keys in several shards: the slots of a `spread` ring, or the groups of a keyspace
//! of level `linear`. A task on the client's node runs each as ordinary requests to those shards.
//!
//! | request | below `linear` | at `linear` |
//! |---|---|---|
//! | SUNION and other reads | on [copies](gather) of the keys | the same, validated |
//! | SUNIONSTORE and other writes of one key | at that key, on copies of the others | [atomic] |
//! | pops from several keys | key by key, with [wake-ups](blocking) | atomic, with wake-ups |
//! | XREAD | key by key | like other reads |
//! | EXEC, MSET, RENAME and other writes of several keys | `-CROSSSLOT`, or split | atomic |

mod atomic;
mod blocking;
mod client;
pub(super) mod gather;
mod lock_all;
mod plan;
mod recovery;
pub(crate) mod stray_keys;

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use crate::common::batch::{Batch, ReplyTo, TakeReplyTo};
use crate::common::blocked_clients::BlockedAt;
use crate::common::scatter_gather::{MergeRule, ScatterGather};
use crate::common::{Progress, Request, RequestOutcome, keys_of, reply_error};
use kvorum_base::time::MonotonicMs;
use kvorum_command::args::blocking::is_null_reply;
use kvorum_command::spec::ExecKind;
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::stream_layout::StreamReadLayout;
use kvorum_command::txn::{TxnBuilder, specs};
use kvorum_linear::txn::message::{PartHeader, PartOp, TxnId};
use kvorum_resp::reply::Reply;
use kvorum_ring::slot::slot_of;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::spawn;

use super::invoke::run_keyless;
use super::router::Router;
use super::run_detached;
use super::txn::CROSSSLOT;

use client::{PartContent, ShardClient, error_line};
use gather::Gathered;
use plan::{Shard, ShardCommand, StepPlan, TxnPlan, merge_replies};

/// What a node remembers of a group between the requests whose home it is.
#[derive(Debug, Default)]
pub(crate) struct HomeCache {
    /// Its fence, as last seen.
    fence: AtomicU64,
    /// The requests whose decisions it may delete, and since when one has waited. The next part for
    /// the group takes them along.
    finished: Mutex<(Vec<TxnId>, Option<MonotonicMs>)>,
}

impl HomeCache {
    pub(crate) fn has_finished(&self) -> bool {
        !self.finished.lock().0.is_empty()
    }
}

/// How a request is run.
enum ShardMethod {
    /// Each key is read or changed at an instant of its own.
    Apart(ShardCommand),
    Atomic(Arc<TxnPlan>),
}

fn slot_shard(key: &[u8]) -> Option<Shard> {
    Some(slot_of(key).0)
}

impl Router {
    /// Runs a command whose keys are in several slots, or rejects it.
    pub(super) fn execute_across_slots(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let is_spread = !self.local.is_together()
            && self.local.check_together(&self.local.vnodes_of(request)) == Err(CROSSSLOT);
        let command = is_spread.then(|| ShardCommand::new(request.spec, request.args));
        let writes_one_key = |command: &ShardCommand| match StepPlan::of(command, &slot_shard) {
            Some(StepPlan::Gathered(step)) => step.runners.len() <= 1 || command.is_pop(),
            step => step.is_some(),
        };
        match command.filter(writes_one_key) {
            Some(command) => self.start(batch, request, ShardMethod::Apart(command), out, reply_to),
            None => self.execute_as_txn(batch, request, out, reply_to),
        }
    }

    /// Runs a request whose keys are in several groups of one keyspace, or rejects it.
    pub(super) fn execute_across_groups(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        if matches!(request.spec.run, ExecKind::Atomic(AtomicCommand::Watch)) {
            return self.watch_each(batch, request, reply_to());
        }
        let Some(plan) = self.plan_txn(request.spec, request.args) else {
            return reply_error(out, CROSSSLOT);
        };
        if !plan.is_read_only && request.size() > self.local.gather_size_max() {
            return reply_error(out, self.local.too_large_error());
        }
        self.start(batch, request, ShardMethod::Atomic(Arc::new(plan)), out, reply_to)
    }

    /// The first vnode of the group of a stored key.
    fn group_shard(&self, key: &[u8]) -> Option<Shard> {
        Some(self.groups.of_vnode(self.cluster.vnode_of(key))?.spec.vnodes.start)
    }

    /// The plan for an EXEC or one command. `None` if it cannot run across groups.
    fn plan_txn(
        &self,
        spec: &'static kvorum_command::spec::Spec,
        args: &[&[u8]],
    ) -> Option<TxnPlan> {
        let request = match spec.run {
            ExecKind::Atomic(AtomicCommand::Exec) if !specs::is_part(spec) => {
                ShardCommand::new(spec, args)
            }
            ExecKind::Slot(_) | ExecKind::PerKey { .. } => {
                let (spec, args) = TxnBuilder::single(spec, args);
                ShardCommand::new(spec, args)
            }
            _ => return None,
        };
        TxnPlan::of(request, &|key| self.group_shard(key))
    }

    fn watch_each(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let (protocol, count) = (request.protocol, keys_of(request).count());
        let gather =
            Arc::new(ScatterGather::new(MergeRule::Bytes, protocol, false, count, reply_to));
        for (index, key) in keys_of(request).enumerate() {
            let part = Request { args: &[request.args[0], b"1", key], slot: None, ..*request };
            let reply_to = ReplyTo::Part { gather: gather.clone(), index };
            run_detached(batch, protocol, reply_to, |batch, out, take| {
                self.execute(batch, &part, out, take)
            });
        }
        RequestOutcome::PENDING
    }

    /// Spawns the task of a request.
    fn start(
        &self,
        batch: &mut Batch,
        request: &Request<'_>,
        method: ShardMethod,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        let Some(node) = self.executor.upgrade() else { return reply_error(out, CROSSSLOT) };
        let blocked = request.can_block().then(|| ShardCommand::new(request.spec, request.args));
        if blocked.is_some() {
            // Its attempts may lack the timeout. They check the ids, each after its key's type.
            let (mark, mut args) = (out.bytes.len(), request.args.to_vec());
            let layout = StreamReadLayout::of(&args).filter(|_| request.spec.is_stream_read());
            layout.into_iter().for_each(|layout| args[layout.keys.end..].fill(b"0"));
            run_keyless(batch, &Request { args: &args, ..*request }, out);
            if !is_null_reply(&out.bytes[mark..]) {
                return RequestOutcome::Replied(kvorum_peer::message::forward::FwdStatus::NotRun);
            }
            out.bytes.truncate(mark);
        }
        node.metrics.cross_shard_requests.bump();
        let (reply_to, mut client) = (reply_to(), ShardClient::new(node, Some(request)));
        client.caller = reply_to.client();
        let blocked = blocked.zip(reply_to.client());
        blocked.iter().for_each(|(_, session)| _ = session.block_at(BlockedAt::Task));
        let is_exec = matches!(request.spec.run, ExecKind::Atomic(_));
        spawn(async move {
            let mut reply = match blocked {
                Some((command, session)) => client.run_blocking(command, method, &session).await,
                None => client.attempt(&method, true).await,
            };
            if !is_exec
                && reply.get(1..).is_some_and(|it| it.starts_with(EXEC_ABORT_PREFIX.as_bytes()))
            {
                reply.drain(1..=EXEC_ABORT_PREFIX.len());
            }
            client.deliver(reply_to, &reply).await;
        });
        RequestOutcome::Pending(Progress { is_barrier: true, ..Progress::BEGUN })
    }
}

impl ShardClient {
    /// Runs a request once, without blocking, and returns its reply.
    async fn attempt(&mut self, method: &ShardMethod, is_first: bool) -> Vec<u8> {
        let command = match method {
            ShardMethod::Atomic(plan) => return self.run_atomic(plan).await,
            ShardMethod::Apart(command) if command.is_pop() => {
                return self.pop_first(command, is_first).await;
            }
            ShardMethod::Apart(command) => command,
        };
        match StepPlan::of(command, &slot_shard) {
            Some(StepPlan::Split(pieces, rule)) => {
                // No key after one that fails may report a miss.
                let at_once = if self.announces_misses() { 1 } else { pieces.len() };
                let mut replies: Vec<Vec<u8>> = Vec::new();
                for pieces in pieces.chunks(at_once) {
                    replies.extend(self.call_all(pieces.iter().map(|(_, piece)| piece)).await);
                    if replies.last().is_some_and(|reply| reply.starts_with(b"-")) {
                        break;
                    }
                }
                merge_replies(rule, self.protocol(), &replies)
            }
            Some(StepPlan::Gathered(step)) => {
                let (copies, _memory) = match self.gather(&step, None).await {
                    Ok(Gathered::Copies(copies, memory)) => (copies, memory),
                    Ok(Gathered::Reply(reply, absent)) => {
                        self.publish_misses(&absent).await;
                        return reply;
                    }
                    Err(error) => return error,
                };
                let content = PartContent {
                    keys: &step.written,
                    copies: step.copies_for(step.runners[0], &copies),
                    commands: vec![command],
                    grows: command.may_grow(),
                    ..PartContent::default()
                };
                let part = self.part(None, PartHeader::new(PartOp::Plain), &content);
                let reply = self.send(&part).await.map(|mut part| part.replies.pop());
                reply.map(Option::unwrap_or_default).unwrap_or_else(|error| error)
            }
            Some(StepPlan::Replied(reply)) => reply,
            None => error_line(CROSSSLOT),
        }
    }

    /// Pops from the first key that has an element. A blocked client ignores a key that has got
    /// another type meanwhile.
    async fn pop_first(&mut self, command: &ShardCommand, is_first: bool) -> Vec<u8> {
        for pop in command.pops() {
            let (spec, args) = TxnBuilder::single(pop.spec, &pop.args());
            let reply = self.call(&ShardCommand::new(spec, args)).await;
            if !is_null_reply(&reply) && (is_first || !reply.starts_with(b"-WRONGTYPE")) {
                return reply;
            }
        }
        self.reply_with(Reply::null_array)
    }
}
