//! The hand-off between the commands of a `linear` group, which run on many threads, and the task
//! that drives the group's state machine.
//!
//! ```text
//!  batch ─► gate: a permit ─► commands run ─► their output is held ─► inbox ─► driver
//! ```
//!
//! Invariant: a command touches a group's store only while its batch has a permit, and nothing that
//! it produces leaves the batch other than through the inbox.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use tokio::sync::Notify;

use kvorum_base::time::{MonotonicMs, UnixMs};
use kvorum_peer::message::forward::FwdStatus;
use kvorum_raft::log::{LogIndex, Term};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::time::Instant;

use super::DeferredRequest;
use super::batch::ReplyTo;
use super::keyspace_events::Invalidation;
use super::publish_batch::PendingMessage;
use super::reply_queue::ReplyBytes;
use super::run_replies::RunPart;

/// The batches that wait for a group's driver, and its monotonic clock.
#[derive(Debug)]
pub(crate) struct HeldInbox {
    pub(crate) batches: Mutex<Vec<(GatePermit, HeldOutput)>>,
    /// Wakes the driver.
    pub(crate) wake: Notify,
    pub(crate) clock: GroupClock,
}

/// The monotonic clock that a node's groups share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GroupClock {
    origin: Instant,
}

impl GroupClock {
    pub(crate) fn start() -> GroupClock {
        GroupClock { origin: Instant::now() }
    }

    pub(crate) fn now(self) -> MonotonicMs {
        MonotonicMs(self.origin.elapsed().as_millis() as u64)
    }

    pub(crate) fn instant_of(self, time: MonotonicMs) -> Instant {
        self.origin + Duration::from_millis(time.0)
    }
}

/// Admits commands to one loaded store of a group. A reloaded store has a new gate, so a command
/// that still runs on the old one cannot become part of a later term.
#[derive(Debug)]
pub(crate) struct CommandGate {
    /// The term in which commands run; 0 while the gate is closed.
    term: AtomicU64,
    permits: AtomicUsize,
    /// The index of the open entry. It is raised before the previous entry is sent or synced.
    pub(crate) open_index: AtomicU64,
    /// The group clock minus the monotonic clock.
    pub(crate) clock_offset: AtomicI64,
    inbox: Arc<HeldInbox>,
}

/// The right of a batch to run commands. It ends when the driver has taken the batch's output.
#[derive(Debug)]
pub(crate) struct GatePermit {
    gate: Arc<CommandGate>,
    pub(crate) term: Term,
    pub(crate) first: LogIndex,
    /// The group's time when it was issued.
    pub(crate) now: UnixMs,
}

impl CommandGate {
    /// Creates a closed gate.
    pub(crate) fn new(inbox: &Arc<HeldInbox>) -> CommandGate {
        let (term, permits, open_index, clock_offset) = Default::default();
        CommandGate { term, permits, open_index, clock_offset, inbox: inbox.clone() }
    }

    pub(crate) fn open(&self, term: Term) {
        self.term.store(term.0, Ordering::SeqCst);
    }

    /// Closes the gate, and returns whether all permits have ended.
    pub(crate) fn close(&self) -> bool {
        self.term.store(0, Ordering::SeqCst);
        self.permits.load(Ordering::SeqCst) == 0
    }

    /// The term, if the gate is open.
    pub(crate) fn term(&self) -> Option<Term> {
        Some(Term(self.term.load(Ordering::SeqCst))).filter(|term| term.0 > 0)
    }

    /// The index of the last entry that this replica has sealed as leader.
    pub(crate) fn sealed_index(&self) -> LogIndex {
        LogIndex(self.open_index.load(Ordering::SeqCst).saturating_sub(1))
    }

    pub(crate) fn enter(self: &Arc<Self>) -> Option<GatePermit> {
        // Count first, so that either this sees the gate closed or `close` sees the permit.
        self.permits.fetch_add(1, Ordering::SeqCst);
        let (term, first, now) = Default::default();
        let mut permit = GatePermit { gate: self.clone(), term, first, now };
        permit.term = self.term()?;
        permit.first = LogIndex(self.open_index.load(Ordering::SeqCst));
        let offset = self.clock_offset.load(Ordering::SeqCst);
        permit.now = UnixMs(self.inbox.clock.now().0.saturating_add_signed(offset));
        Some(permit)
    }
}

impl GatePermit {
    pub(crate) fn is_for(&self, gate: &Arc<CommandGate>) -> bool {
        Arc::ptr_eq(&self.gate, gate)
    }

    /// Passes the output of its commands to the driver.
    pub(crate) fn submit(self, output: HeldOutput) {
        if output.has_writes || !output.is_empty() {
            let inbox = self.gate.inbox.clone();
            inbox.batches.lock().push((self, output));
            inbox.wake.notify_one();
        }
    }
}

impl Drop for GatePermit {
    fn drop(&mut self) {
        self.gate.permits.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A reply that waits for a commit.
#[derive(Debug)]
pub(crate) struct HeldReply {
    pub(crate) reply_to: ReplyTo,
    pub(crate) status: FwdStatus,
    pub(crate) reply: ReplyBytes,
    /// Whether its command may have written.
    pub(crate) is_write: bool,
}

/// Everything that a batch's commands in one group have produced for clients.
#[derive(Debug, Default)]
pub(crate) struct HeldOutput {
    pub(crate) replies: Vec<HeldReply>,
    pub(crate) events: Vec<PendingMessage>,
    pub(crate) invalidations: Vec<Invalidation>,
    /// Whether any of the commands, and whether the current one, may write.
    pub(crate) has_writes: bool,
    pub(crate) is_writing: bool,
}

impl HeldOutput {
    fn is_empty(&self) -> bool {
        self.replies.is_empty() && self.events.is_empty() && self.invalidations.is_empty()
    }

    pub(super) fn last_run_part(&mut self, position: u64) -> Option<&mut RunPart> {
        match &mut self.replies.last_mut()?.reply_to {
            ReplyTo::RunPart(part) if part.position == position => Some(part),
            _ => None,
        }
    }

    pub(super) fn push(&mut self, reply_to: ReplyTo, status: FwdStatus, reply: ReplyBytes) {
        self.has_writes |= self.is_writing;
        self.replies.push(HeldReply { reply_to, status, reply, is_write: self.is_writing });
    }
}

/// A group's waiting requests, in order. While there are any, new ones queue behind them.
#[derive(Debug, Default)]
pub(crate) struct WaitingQueue {
    requests: Mutex<VecDeque<DeferredRequest>>,
    /// Stays set until the requests that were taken have been dispatched.
    is_active: AtomicBool,
    /// Wakes the task that dispatches them.
    pub(crate) wake: Notify,
}

impl WaitingQueue {
    pub(crate) fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    pub(crate) fn push(&self, request: DeferredRequest) {
        let mut requests = self.requests.lock();
        requests.push_back(request);
        if !self.is_active.swap(true, Ordering::AcqRel) {
            self.wake.notify_one();
        }
    }

    /// Takes all requests. If there are none, the queue is no longer active.
    pub(crate) fn take(&self) -> VecDeque<DeferredRequest> {
        let mut requests = self.requests.lock();
        self.is_active.store(!requests.is_empty(), Ordering::Release);
        std::mem::take(&mut requests)
    }

    /// Lets all requests wait until `deadline` at least.
    pub(crate) fn extend_deadlines(&self, deadline: MonotonicMs) {
        extend_deadlines(&mut self.requests.lock(), deadline);
    }

    /// Returns requests that must wait longer to the front.
    pub(crate) fn put_back(&self, mut earlier: VecDeque<DeferredRequest>) {
        let mut requests = self.requests.lock();
        self.is_active.fetch_or(!earlier.is_empty(), Ordering::AcqRel);
        earlier.append(&mut requests);
        *requests = earlier;
    }
}

/// Lets `requests` wait until `deadline` at least.
pub(crate) fn extend_deadlines(requests: &mut VecDeque<DeferredRequest>, deadline: MonotonicMs) {
    requests.iter_mut().for_each(|it| it.routing_deadline = it.routing_deadline.max(deadline));
}
