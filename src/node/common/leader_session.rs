//! The origin's state of a [session](kvorum_linear::receipts) with a group's leader.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use kvorum_base::id::NodeId;
use kvorum_linear::receipts::SessionId;
use kvorum_peer::outbox::Outbox;
use kvorum_raft::log::{LogIndex, Term};
use kvorum_runtime::lock::Mutex;

use super::OwnedRequest;
use super::held_output::WaitingQueue;
use super::reply_queue::{ReplyBytes, ReplyQueue};

/// A connection, the number of its request in the session, and that request if it was kept.
type AnsweredRequest = (Arc<ReplyQueue>, u64, Option<Arc<OwnedRequest>>);

/// A session. Once it has ended, the group's requests wait until it is decided.
#[derive(Debug)]
pub(crate) struct LeaderSession {
    pub(crate) id: SessionId,
    pub(crate) term: Term,
    pub(crate) leader: NodeId,
    pub(crate) link: Arc<Outbox>,
    pub(crate) sent_count: AtomicU64,
    pub(crate) is_ended: AtomicBool,
    /// The requests that were answered after its end.
    pub(crate) answered: Mutex<Vec<AnsweredRequest>>,
}

impl LeaderSession {
    /// Ends it, and wakes the task that decides it.
    pub(crate) fn end(&self, queue: &WaitingQueue) {
        if !self.is_ended.swap(true, Ordering::AcqRel) {
            queue.wake.notify_one();
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.is_ended.load(Ordering::Acquire)
    }
}

/// What a node remembers of a request that it has forwarded to a group's leader.
#[derive(Debug)]
pub(crate) struct LeaderForward {
    pub(crate) queue: Arc<WaitingQueue>,
    /// Set if it may be sent again. Outside a session, only a read may.
    pub(crate) request: Option<Arc<OwnedRequest>>,
    pub(crate) in_session: Option<SessionRequest>,
}

/// A request's place in its session.
#[derive(Debug)]
pub(crate) struct SessionRequest {
    pub(crate) session: Arc<LeaderSession>,
    /// Counts the session's requests.
    pub(crate) number: u64,
    /// It is not in this entry or an earlier one.
    pub(crate) after: LogIndex,
    pub(crate) wants_receipt: bool,
    pub(crate) failure: Option<LeaderFailure>,
}

/// A leader's reply that is not passed to the client, since another leader may do better.
#[derive(Debug)]
pub(crate) enum LeaderFailure {
    NotRun,
    Uncertain(Box<ReplyBytes>),
}
