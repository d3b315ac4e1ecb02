//! PUBLISH in transactions and scripts: the messages are sent once, after the transaction has
//! succeeded.
//!
//! ```text
//!  client ─► n2 ─► n1: transaction ─► W copies ─► messages, reply ─► n2 ─► subscribers
//! ```
//!
//! They return to the client's session, which publishes them when it reaches their reply. So they
//! follow all its earlier writes and messages. The reply then waits for the subscribers' nodes.

use std::sync::Arc;

use crate::common::batch::{Batch, ReplyTo, TakeReplyTo};
use crate::common::publish_batch::{ChannelKind, PendingMessage};
use crate::common::reply_queue::{ReplyBytes, ReplyQueue};
use crate::common::{DONE, Progress, RequestOutcome};
use crate::request::Executor;
use crate::request::local::LocalExecutor;
use kvorum_command::spec::handler::Pubsub;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::Reply;

use super::TxnExecutor;

impl Executor {
    /// Publishes the messages of a session's drained replies, between two of its batches. With
    /// `is_last` it publishes all, and later ones wait for nothing.
    pub fn publish_held(&self, batch: &mut Batch, replies: &Arc<ReplyQueue>, is_last: bool) {
        self.begin(batch);
        self.pubsub.publish_all(batch, Some(replies), replies.take_messages(is_last));
        self.coordinator.flush(batch);
    }
}

impl LocalExecutor {
    /// Wraps `reply_to` so that the last transaction's messages are published before its reply.
    pub(in crate::request) fn attach_publishes(
        &self,
        batch: &mut Batch,
        reply_to: ReplyTo,
    ) -> ReplyTo {
        self.with_messages(std::mem::take(&mut batch.txn_messages), reply_to)
    }

    /// The same for any messages.
    #[inline]
    pub(in crate::request) fn with_messages(
        &self,
        messages: Vec<PendingMessage>,
        reply_to: ReplyTo,
    ) -> ReplyTo {
        if messages.is_empty() {
            return reply_to;
        }
        // The origin of a session may publish them from their receipt, so no other node must.
        let by_peer = reply_to.is_in_session()
            || reply_to.peer().is_some_and(|peer| self.pubsub.is_peer_active(peer));
        ReplyTo::Publishing { messages, by_peer, reply_to: Box::new(reply_to) }
    }

    /// Completes a request whose reply starts at `mark` in `out` and needs no acknowledgements.
    pub(in crate::request) fn finish_reply(
        &self,
        batch: &mut Batch,
        mark: usize,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
    ) -> RequestOutcome {
        if batch.txn_messages.is_empty() {
            return DONE;
        }
        let reply = ReplyBytes::from(&out.bytes[mark..]);
        out.bytes.truncate(mark);
        let reply_to = self.attach_publishes(batch, reply_to());
        batch.complete(reply_to, FwdStatus::Ok, reply);
        RequestOutcome::Pending(Progress::RAN)
    }
}

impl TxnExecutor<'_, '_> {
    /// Queues a message, or runs a PUBSUB subcommand.
    pub(in crate::request) fn pubsub(
        &mut self,
        subcommand: Pubsub,
        args: &[&[u8]],
        out: &mut Reply,
    ) {
        let kind = match subcommand {
            Pubsub::Publish => ChannelKind::Channel,
            Pubsub::SPublish => ChannelKind::Shard,
            _ => return self.executor.pubsub.introspect(subcommand, args, out),
        };
        out.integer(self.executor.pubsub.subscriber_count(kind, args[1]) as i64);
        self.publishes.push(PendingMessage {
            kind,
            channel: args[1].into(),
            payload: args[2].into(),
        });
    }
}
