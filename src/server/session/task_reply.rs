//! Requests that a task answers while their connection waits: the search commands, and a flush
//! that drops indexes.

use std::sync::Arc;

use kvorum_command::spec::handler::FanOutCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_node::common::reply_queue::{ReplyBytes, ReplyQueue};
use kvorum_node::common::{Request, Submitted};
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_runtime::task::spawn;

use super::Session;
use super::flow_control::ExpectedReply;
use crate::Server;

const FAILED: &[u8] = b"-ERR the command has failed; see the node's log\r\n";

/// A reserved reply. It is filled when dropped, so that a panic leaves no client waiting.
struct ReplySlot {
    replies: Arc<ReplyQueue>,
    position: u64,
    reply: Option<Reply>,
}

impl ReplySlot {
    fn set(&mut self, reply: Reply) {
        self.reply = Some(reply);
    }
}

impl Drop for ReplySlot {
    fn drop(&mut self) {
        let reply = self.reply.as_ref().map_or(FAILED, |reply| &reply.bytes[..]);
        if self.replies.fill(self.position, ReplyBytes::from(reply)) {
            self.replies.wake();
        }
    }
}

impl Session {
    /// Has `answer` produce the next reply. The connection runs nothing else until then.
    pub(crate) fn reply_from_task(&mut self, answer: impl Future<Output = Reply> + Send + 'static) {
        let (replies, position) = (self.replies.clone(), self.replies.reserve());
        let mut slot = ReplySlot { replies, position, reply: None };
        spawn(async move { slot.set(answer.await) });
        self.track_pending(Submitted::Pending, ExpectedReply::Read);
        self.is_awaiting_task = true;
    }

    /// Whether a request is a flush that also drops indexes.
    pub(super) fn drops_indexes(&self, server: &Server, spec: &Spec) -> bool {
        let has_documents = match spec.run {
            ExecKind::FanOut(FanOutCommand::Flush) => true,
            ExecKind::FanOut(FanOutCommand::FlushDb) => self.database == Database::FIRST,
            _ => false,
        };
        has_documents && server.node.search.has_indexes()
    }

    /// Runs such a flush. No earlier request may be pending.
    pub(super) fn flush_with_indexes(&mut self, server: &Server, request: &Request<'_>) {
        let (search, spec, quorum) =
            (server.node.search.clone(), request.spec, request.quorum_override);
        let args = Vec::from_iter(request.args.iter().map(|arg| arg.to_vec()));
        self.reply_from_task(async move {
            let (args, mut out) =
                (Vec::from_iter(args.iter().map(Vec::as_slice)), Reply::default());
            match search.flush((spec, &args), quorum).await {
                Ok(()) => out.ok(),
                Err(line) => out.error(line),
            }
            out
        });
    }
}
