//! Sends requests to shards from a task, through the router as a client's would go.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::common::Request;
use crate::common::batch::{Batch, ReplyTo};
use crate::common::reply_queue::{MessageBarriers, ReplyBytes, ReplyQueue};
use crate::common::scatter_gather::bulk;
use crate::pubsub::monitor::RequestOrigin;
use crate::request::forward::request_of;
use crate::request::inflight::error_reply;
use crate::request::slowlog::with_caller;
use crate::request::txn::space_check::SpaceCheck;
use crate::request::{Executor, run_detached};
use kvorum_base::events::EventClass;
use kvorum_base::hash::Digest;
use kvorum_base::id::VnodeId;
use kvorum_command::txn::{TxnBuilder, specs};
use kvorum_linear::txn::message::{PartHeader, PartOp, PartReply};
use kvorum_peer::message::forward::{ForwardOptions, FwdStatus};
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::database::txn_table_key;
use kvorum_runtime::time::{Instant, sleep};

use super::plan::{Shard, ShardCommand};

/// The pause before a failed request is sent again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// So many request timeouts after its last progress, a request is left to its groups.
const PATIENCE_TIMEOUTS: u32 = 4;

/// A request may take this part of a request timeout longer for each group, since it locks one
/// after the other.
const TIMEOUT_PER_GROUP_DIVISOR: u32 = 32;

/// An error reply.
pub(super) type ErrorLine = Vec<u8>;

pub(super) fn error_line(text: &str) -> ErrorLine {
    error_reply(text).into_vec()
}

/// What a part has besides its header.
#[derive(Default)]
pub(super) struct PartContent<'p> {
    pub(super) watched: &'p [(Vec<u8>, Digest)],
    pub(super) keys: &'p [Vec<u8>],
    pub(super) copies: Vec<u8>,
    pub(super) commands: Vec<&'p ShardCommand>,
    /// Whether it must be refused without free memory.
    pub(super) grows: bool,
    pub(super) space_check: Option<SpaceCheck<'p>>,
}

/// The sender of one task's requests.
pub(super) struct ShardClient {
    pub(super) node: Arc<Executor>,
    batch: Batch,
    /// A request with the options of the client's connection.
    pub(super) options: Request<'static>,
    /// That connection, for client tracking.
    pub(super) caller: Option<Arc<ReplyQueue>>,
    /// Those behind the messages that its requests have published.
    pub(super) barriers: MessageBarriers,
}

impl Executor {
    pub(super) fn request_timeout(&self) -> Duration {
        Duration::from_millis(self.local.request_timeout_ms.into())
    }

    /// How long a request that locks so many groups may take.
    pub(super) fn time_for_locks(&self, groups: usize) -> Duration {
        let timeout = self.request_timeout();
        2 * timeout + timeout / TIMEOUT_PER_GROUP_DIVISOR * groups as u32
    }

    /// How long a lock or a decision may wait for its node.
    pub(super) fn patience(&self) -> Duration {
        PATIENCE_TIMEOUTS * self.request_timeout()
    }
}

impl ShardClient {
    pub(super) fn new(node: Arc<Executor>, of: Option<&Request<'_>>) -> ShardClient {
        let options = match of {
            Some(request) => Request { args: &[], slot: None, session_tag: None, ..*request },
            None => request_of(&specs::PART, &[], ForwardOptions::default()),
        };
        ShardClient { batch: node.batch(), node, options, caller: None, barriers: Vec::new() }
    }

    /// Another sender with the same options, for a task of its own.
    pub(super) fn fork(&self) -> ShardClient {
        ShardClient {
            caller: self.caller.clone(),
            ..ShardClient::new(self.node.clone(), Some(&self.options))
        }
    }

    pub(super) const fn protocol(&self) -> Protocol {
        self.options.protocol
    }

    pub(super) fn reply_with(&self, write: impl FnOnce(&mut Reply)) -> Vec<u8> {
        let mut reply = Reply::new(self.protocol());
        write(&mut reply);
        reply.bytes.to_vec()
    }

    /// Submits requests, and returns the queue on which each is answered.
    pub(super) async fn submit<'c>(
        &mut self,
        commands: impl Iterator<Item = &'c ShardCommand>,
    ) -> Vec<Arc<ReplyQueue>> {
        let ShardClient { node, batch, options, caller, .. } = self;
        node.begin(batch);
        let origin = caller.clone().map(RequestOrigin::Part);
        let mut queues = Vec::new();
        for command in commands {
            let (args, replies) = (command.args(), ReplyQueue::on_behalf_of(caller.clone()));
            let request = Request { spec: command.spec, args: &args, ..*options };
            let reply_to =
                ReplyTo::Session { position: replies.reserve(), replies: replies.clone() };
            run_detached(batch, options.protocol, reply_to, |batch, out, take| {
                with_caller(batch, origin.as_ref(), |batch| {
                    node.router.execute(batch, &request, out, take)
                })
            });
            queues.push(replies);
        }
        // A failure is in their replies.
        let _ = node.commit_batch(batch).await;
        queues
    }

    /// Runs requests at once, and returns their replies.
    pub(super) async fn call_all<'c>(
        &mut self,
        commands: impl IntoIterator<Item = &'c ShardCommand>,
    ) -> Vec<Vec<u8>> {
        let (commands, mut replies) = (Vec::from_iter(commands), Vec::new());
        for queue in self.submit(commands.into_iter()).await {
            let mut reply = Default::default();
            while queue.drain(&mut reply) > 0 {
                queue.ready().await;
            }
            self.barriers.extend(queue.take_barriers().unwrap_or_default());
            replies.push(Vec::from(reply));
        }
        replies
    }

    pub(super) async fn call(&mut self, command: &ShardCommand) -> Vec<u8> {
        self.call_all([command]).await.pop().unwrap_or_default()
    }

    pub(super) fn announces_misses(&self) -> bool {
        self.node.pubsub.notify_classes().contains(EventClass::Miss)
    }

    /// Publishes `keymiss` for keys that the request did not find.
    pub(super) async fn publish_misses(&mut self, absent: &[Vec<u8>]) {
        if !absent.is_empty() {
            self.node.begin(&mut self.batch);
            self.batch.events.emit_misses(absent);
            let _ = self.node.commit_batch(&mut self.batch).await;
        }
    }

    /// Answers the client.
    pub(super) async fn deliver(mut self, reply_to: ReplyTo, reply: &[u8]) {
        if !self.barriers.is_empty() {
            self.node.pubsub.wait_until_received(self.barriers).await;
        }
        self.node.begin(&mut self.batch);
        self.batch.complete(reply_to, FwdStatus::Ok, ReplyBytes::from(reply));
        let _ = self.node.commit_batch(&mut self.batch).await;
    }

    /// Encodes a part. With a `group`, it may use the table of that one.
    pub(super) fn part(
        &self,
        group: Option<Shard>,
        mut header: PartHeader,
        content: &PartContent<'_>,
    ) -> ShardCommand {
        let group = group.map(VnodeId).filter(|_| header.op != PartOp::Read);
        if let Some(group) = group.and_then(|vnode| self.node.groups.of_vnode(vnode)) {
            header.finished = std::mem::take(&mut *group.as_home.finished.lock()).0;
        }
        let spec = match (header.op.waits(), content.grows) {
            (true, true) => &specs::PART_GROWS,
            (true, false) => &specs::PART,
            (false, _) => &specs::PART_HELD,
        };
        let table = group.map(|vnode| txn_table_key(vnode, self.node.cluster.routes.main_vnodes()));
        let mut builder = TxnBuilder::new(content.watched);
        content
            .keys
            .iter()
            .map(Vec::as_slice)
            .chain(table.as_deref())
            .for_each(|key| builder.declare(key));
        builder.push_reply(&header.encode());
        builder.push_reply(&content.copies);
        content.commands.iter().for_each(|command| builder.push_undeclared(&command.args));
        content.space_check.iter().for_each(|check| builder.push_reply(&check.encode()));
        ShardCommand {
            spec,
            args: builder.finish(spec.name).into_iter().map(|arg| arg.into_owned()).collect(),
        }
    }

    pub(super) async fn send_all<'c>(
        &mut self,
        parts: impl IntoIterator<Item = &'c ShardCommand>,
    ) -> Vec<Result<PartReply, ErrorLine>> {
        let decode = |reply: Vec<u8>| match bulk(&reply).map(PartReply::decode) {
            Some(Ok(reply)) => Ok(reply),
            _ if reply.starts_with(b"-") => Err(reply),
            _ => Err(error_line("UNCERTAIN a shard has sent a malformed reply")),
        };
        self.call_all(parts).await.into_iter().map(decode).collect()
    }

    pub(super) async fn send(&mut self, part: &ShardCommand) -> Result<PartReply, ErrorLine> {
        self.send_all([part]).await.remove(0)
    }

    /// Sends parts that may run twice, until each is answered or the groups take over.
    pub(super) async fn insist(&mut self, parts: &[ShardCommand]) -> Vec<Option<PartReply>> {
        let (until, mut answers) = (Instant::after(self.node.patience()), vec![None; parts.len()]);
        loop {
            let open: Vec<usize> = (0..parts.len()).filter(|&at| answers[at].is_none()).collect();
            let sent = self.send_all(Vec::from_iter(open.iter().map(|&at| &parts[at]))).await;
            open.into_iter().zip(sent).for_each(|(at, answer)| answers[at] = answer.ok());
            if answers.iter().all(Option::is_some) || Instant::now() >= until {
                return answers;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// The fence of a group, as far as this node knows; `seen` is what the group has just reported.
    pub(super) fn fence_of(&self, home: VnodeId, seen: u64) -> u64 {
        let group = self.node.groups.of_vnode(home);
        group.map_or(seen, |group| group.as_home.fence.fetch_max(seen, Ordering::Relaxed).max(seen))
    }
}
