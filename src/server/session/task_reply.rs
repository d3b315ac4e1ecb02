//! Requests that a task answers while their connection waits: the search commands, and the step
//! before a flush that drops the indexes, as Redis's flush does.

use std::sync::{Arc, OnceLock};

use kvorum_command::spec::handler::FanOutCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_node::common::Submitted;
use kvorum_node::common::reply_queue::{ReplyBytes, ReplyQueue};
use kvorum_resp::reply::Reply;
use kvorum_ring::database::Database;
use kvorum_runtime::task::spawn;

use super::Session;
use super::flow_control::ExpectedReply;
use super::script_fetch::are_flush_modes;
use crate::Server;

const FAILED: &[u8] = b"-ERR the command has failed; see the node's log\r\n";

/// Set to the error reply if the indexes could not be dropped for a connection's next flush.
pub(super) type IndexDrop = Arc<OnceLock<String>>;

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

    /// Whether a request is a flush that must wait until the indexes are dropped, which this starts.
    pub(super) fn must_drop_indexes(
        &mut self,
        server: &Server,
        spec: &Spec,
        args: &[&[u8]],
    ) -> bool {
        let has_documents = match spec.run {
            ExecKind::FanOut(FanOutCommand::Flush) => true,
            ExecKind::FanOut(FanOutCommand::FlushDb) => self.database == Database::FIRST,
            _ => false,
        };
        let is_due = has_documents
            && server.node.search.has_indexes()
            && self.index_drop.is_none()
            && !self.multi.is_open()
            && self.pause_mode.is_none()
            && are_flush_modes(&args[1..])
            && self.admit(server, spec, args).is_ok();
        if is_due && self.pending == 0 {
            let (search, failure) =
                (server.node.search.clone(), self.index_drop.insert(Arc::default()).clone());
            self.reply_from_task(async move {
                if let Err(line) = search.remove_all().await {
                    failure.get_or_init(|| line);
                }
                Reply::default()
            });
        }
        is_due
    }

    /// The error of that step, for its flush.
    pub(super) fn take_index_drop_error(&mut self, spec: &Spec) -> Option<String> {
        self.index_drop.take_if(|_| spec.is_flush())?.get().cloned()
    }
}
