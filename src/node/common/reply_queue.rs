//! A connection's queue of outstanding replies, in request order.
//!
//! Replies must be written in request order, but become known in any order: at once, after W
//! replicas have acknowledged, or when another node has answered. So each outstanding request
//! reserves a position in a ring. The task that learns the reply fills that position, and the
//! connection's task drains the ready front of the ring.
//!
//! Invariant: the connection is woken when the front becomes ready, and only then, since everything
//! behind a pending front has to wait anyway.

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};

use bytes::{Bytes, BytesMut};
use smallvec::SmallVec;
use tokio::sync::Notify;

use kvorum_base::id::MemberIndex;
use kvorum_base::wire::WireWrite;
use kvorum_coordinator::blocked_queue::UnblockReason;
use kvorum_resp::reply::Protocol;
use kvorum_runtime::lock::Mutex;

use super::blocked_clients::BlockedAt;
use super::command_trace::{ClientDescription, SlowCommand, SlowCommandSink};
use super::publish_batch::PendingMessage;
use super::push_queue::PushQueue;
use super::run_replies::{RunPart, RunReplies};
use super::{OwnedRequest, Request};

/// Pushes stay queued while the connection has this many bytes to write.
const PUSH_WRITE_SIZE: usize = 256 << 10;

/// The reply to a write whose coordinator was lost before it answered. Many clients get a closed
/// connection instead.
pub(crate) const COORDINATOR_LOST_REPLY: &[u8] =
    b"-UNCERTAIN the coordinator did not answer, the write may have been done\r\n";

/// An encoded reply; most fit inline.
pub type ReplyBytes = SmallVec<u8, 24>;

/// Peers that were sent a client's messages, each with the number of a barrier behind them.
pub type MessageBarriers = Vec<(MemberIndex, u64)>;

/// Whether a reply to EXEC lists the replies of its commands, and is neither a null nor an error.
pub fn has_exec_run(reply: &[u8]) -> bool {
    reply.starts_with(b"*") && !reply.starts_with(b"*-")
}

#[derive(Debug)]
enum ReplySlot {
    Pending,
    /// The client does not want this reply, but it keeps its position.
    Suppressed,
    Ready(ReplyBytes),
}

/// A [follower](super::chain) that has not run. It keeps the position of its reply.
#[derive(Clone, Debug)]
pub struct ReturnedRequest {
    pub(crate) position: u64,
    pub(crate) request: Arc<OwnedRequest>,
}

impl ReturnedRequest {
    /// The position of its reply.
    pub fn position(&self) -> u64 {
        self.position
    }

    /// Calls `act` with the request.
    pub fn with<T>(&self, act: impl FnOnce(&Request<'_>) -> T) -> T {
        self.request.with(act)
    }
}

#[derive(Debug, Default)]
struct ReplyRing {
    /// The position of the front slot, counted from the start of the connection.
    front: u64,
    slots: VecDeque<ReplySlot>,
    /// The requests that the connection must route again, by position.
    returned: BTreeMap<u64, Arc<OwnedRequest>>,
    /// Where the last request is blocked on a key.
    blocked_at: Option<BlockedAt>,
    /// Why it must be unblocked, if that was requested. Stored here because the request may be in
    /// transit between two locations.
    pub(crate) ending: Option<UnblockReason>,
    /// Whether the blocked request has been served, and its reply is on the way.
    is_served: bool,
    /// The position of the last blocking write that was at a node when the link to that broke.
    interrupted: Option<u64>,
    /// The position of an EXEC whose outcome the session needs, and whether its commands ran.
    observed_exec: Option<(u64, bool)>,
    pushes: PushQueue,
    slow: Vec<SlowCommand>,
    barriers: MessageBarriers,
    /// The messages of successful transactions by position, while a session publishes them.
    messages: Option<VecDeque<(u64, Vec<PendingMessage>)>>,
}

impl ReplyRing {
    /// The next position to be reserved.
    fn next(&self) -> u64 {
        self.front + self.slots.len() as u64
    }

    fn drain_pushes(&mut self, out: &mut BytesMut, size_max: usize) {
        if !self.pushes.is_empty() {
            let is_blocked = self.blocked_at.is_some() && !self.is_served && self.slots.len() == 1;
            self.pushes.drain(self.front + u64::from(is_blocked), out, size_max);
        }
    }
}

/// The outstanding replies of one connection, and its [pushes](super::push_queue).
#[derive(Debug, Default)]
pub struct ReplyQueue {
    ring: Mutex<ReplyRing>,
    wake: Notify,
    /// Wakes the task of a request that is blocked at [`BlockedAt::Task`].
    unblock: Notify,
    /// Whether the pushes have exceeded the output limit.
    is_over_limit: AtomicBool,
    /// Whether pushes stayed queued because there was enough to write.
    has_more: AtomicBool,
    /// Whether there are SLOWLOG entries to take.
    has_slow: AtomicBool,
    /// Whether there are barriers to take.
    has_barriers: AtomicBool,
    /// Whether there are held messages.
    has_messages: AtomicBool,
    slow_sink: OnceLock<Box<dyn SlowCommandSink>>,
    client: OnceLock<Weak<dyn ClientDescription>>,
    /// Whether the connection closes instead of sending [`COORDINATOR_LOST_REPLY`], and whether it
    /// has reached such a reply.
    closes_if_lost: AtomicBool,
    is_lost: AtomicBool,
    /// Whether the connection has a subscription, and whether it has ended.
    is_subscriber: AtomicBool,
    is_closed: AtomicBool,
    /// For a task's internal request, the connection that the task works for.
    pub(crate) caller: Option<Arc<ReplyQueue>>,
}

impl ReplyQueue {
    /// The queue of a request that a task sends for `caller`.
    pub(crate) fn on_behalf_of(caller: Option<Arc<ReplyQueue>>) -> Arc<ReplyQueue> {
        Arc::new(ReplyQueue { caller, ..ReplyQueue::default() })
    }

    /// Reserves the next position, to be filled by [`ReplyQueue::fill`].
    pub fn reserve(&self) -> u64 {
        let mut ring = self.ring.lock();
        ring.slots.push_back(ReplySlot::Pending);
        ring.next() - 1
    }

    /// Appends a reply that is already known.
    pub fn push(&self, reply: &[u8]) {
        self.ring.lock().slots.push_back(ReplySlot::Ready(SmallVec::from(reply)));
    }

    /// Has the next position remember whether its reply is that of an EXEC that ran, even if the
    /// reply is suppressed.
    pub fn observe_exec(&self) {
        let mut ring = self.ring.lock();
        ring.observed_exec = Some((ring.next(), false));
    }

    /// Ends the observation, and returns its result.
    pub fn take_exec_outcome(&self) -> bool {
        self.ring.lock().observed_exec.take().is_some_and(|(_, has_run)| has_run)
    }

    /// Suppresses the reply at the last position, whether or not it has arrived.
    pub fn suppress_last(&self) {
        if let Some(slot) = self.ring.lock().slots.back_mut() {
            *slot = match slot {
                ReplySlot::Pending | ReplySlot::Suppressed => ReplySlot::Suppressed,
                ReplySlot::Ready(_) => ReplySlot::Ready(ReplyBytes::new()),
            };
        }
    }

    /// Records where the last request is blocked; no other request runs until it is answered.
    /// Returns the ending if an unblock was requested before it got there.
    pub(crate) fn block_at(&self, location: BlockedAt) -> Option<UnblockReason> {
        let mut ring = self.ring.lock();
        (ring.blocked_at, ring.is_served) = (Some(location), false);
        if !ring.pushes.is_empty() {
            // Pushes must not wait for a request that may block forever.
            self.wake();
        }
        ring.ending
    }

    /// Records that the blocked request was served, and only its reply is outstanding.
    pub(crate) fn clear_blocked(&self) {
        let mut ring = self.ring.lock();
        (ring.blocked_at, ring.ending) = (None, None);
    }

    /// Records that the request blocked at `location` has changed a key, so that pushes no longer
    /// overtake its reply. It still counts as blocked: it is routed again if its link breaks.
    pub(crate) fn mark_served(&self, location: BlockedAt) {
        let mut ring = self.ring.lock();
        ring.is_served |= ring.blocked_at == Some(location);
    }

    /// Records that the blocking write at `position` is sent again, although it may have run.
    pub(super) fn mark_interrupted(&self, position: u64) {
        self.ring.lock().interrupted = Some(position);
    }

    /// The reply at `position` for a refusal, which must not deny an earlier attempt.
    pub(super) fn refusal_at(&self, position: u64, refusal: ReplyBytes) -> ReplyBytes {
        match self.ring.lock().interrupted == Some(position) {
            true => ReplyBytes::from(COORDINATOR_LOST_REPLY),
            false => refusal,
        }
    }

    /// Requests that the last request be unblocked. Returns where it is blocked, if it is.
    pub(crate) fn request_unblock(&self, ending: UnblockReason) -> Option<BlockedAt> {
        let mut ring = self.ring.lock();
        ring.ending = ring.blocked_at.and(Some(ending));
        if ring.blocked_at == Some(BlockedAt::Task) {
            self.unblock.notify_one();
        }
        ring.blocked_at
    }

    /// Waits until the request at [`BlockedAt::Task`] must be unblocked.
    pub(crate) async fn unblock_requested(&self) -> UnblockReason {
        loop {
            let ending = self.ring.lock().ending;
            match ending {
                Some(ending) => return ending,
                None => self.unblock.notified().await,
            }
        }
    }

    /// Whether the connection is blocked on a key.
    pub fn is_blocked(&self) -> bool {
        self.ring.lock().blocked_at.is_some()
    }

    /// Fills a position. Returns whether the connection should be woken (see [`ReplyQueue::wake`]),
    /// which the caller does once for all positions that it fills.
    pub fn fill(&self, position: u64, reply: ReplyBytes) -> bool {
        let mut ring = self.ring.lock();
        let index = (position - ring.front) as usize;
        if index + 1 == ring.slots.len() {
            (ring.blocked_at, ring.ending) = (None, None);
        }
        if let Some((observed, has_run)) = &mut ring.observed_exec
            && *observed == position
        {
            *has_run = has_exec_run(&reply);
        }
        let position = &mut ring.slots[index];
        let is_suppressed = matches!(position, ReplySlot::Suppressed);
        *position = ReplySlot::Ready(if is_suppressed { ReplyBytes::new() } else { reply });
        index == 0
    }

    /// Has the connection route a request again, once the earlier ones are answered.
    pub fn put_back(&self, ReturnedRequest { position, request }: ReturnedRequest) {
        let mut ring = self.ring.lock();
        ring.returned.insert(position, request);
        if position == ring.front {
            self.wake();
        }
    }

    /// Takes such a request if it is the first without a reply, or the first `after` a position, and
    /// if it `can_run`.
    pub fn take_returned(
        &self,
        after: Option<u64>,
        can_run: &mut dyn FnMut(&Request<'_>) -> bool,
    ) -> Option<ReturnedRequest> {
        let ReplyRing { front, slots, returned, .. } = &mut *self.ring.lock();
        let first = returned.first_entry()?;
        let is_ready =
            |position: u64| matches!(slots[(position - *front) as usize], ReplySlot::Ready(_));
        let is_next = match after {
            None => *first.key() == *front,
            Some(after) => *first.key() > after && (after + 1..*first.key()).all(is_ready),
        };
        let (position, request) =
            (is_next && first.get().with(can_run)).then(|| first.remove_entry())?;
        Some(ReturnedRequest { position, request })
    }

    /// Wakes the connection's task.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits until the front may be ready.
    pub async fn ready(&self) {
        self.wake.notified().await;
    }

    /// Moves the ready front to `out`, and returns the number of positions left.
    pub fn drain(&self, out: &mut BytesMut) -> usize {
        let mut ring = self.ring.lock();
        while let Some(ReplySlot::Ready(reply)) = ring.slots.front() {
            if reply[..] == *COORDINATOR_LOST_REPLY && self.closes_if_lost.load(Ordering::Relaxed) {
                self.is_lost.store(true, Ordering::Relaxed);
                return ring.slots.len();
            }
            ring.drain_pushes(out, usize::MAX);
            if let Some(ReplySlot::Ready(reply)) = ring.slots.pop_front() {
                out.put(&reply);
            }
            ring.front += 1;
        }
        ring.drain_pushes(out, PUSH_WRITE_SIZE);
        let has_more = out.len() >= PUSH_WRITE_SIZE && !ring.pushes.is_empty();
        self.has_more.store(has_more, Ordering::Relaxed);
        ring.slots.len()
    }

    /// Moves all pushes that can be sent now to `out`, without a size limit.
    pub fn take_pushes(&self, out: &mut BytesMut) {
        self.ring.lock().drain_pushes(out, usize::MAX);
    }

    /// Makes the pushes that directly precede the last outstanding reply follow it instead.
    pub fn move_pushes_behind_last(&self) {
        let mut ring = self.ring.lock();
        if !ring.slots.is_empty() {
            let last = ring.next() - 1;
            ring.pushes.move_behind(last);
        }
    }

    /// Pushes bytes that are the same in all protocols, and wakes the connection if needed.
    pub fn push_and_wake(&self, bytes: &Bytes, size_max: usize) {
        if self.enqueue_push(|_| bytes, size_max) {
            self.wake();
        }
    }

    /// Queues a push, unless more than `size_max` bytes would be unread. Returns whether the
    /// connection should be woken, like [`ReplyQueue::fill`].
    pub(crate) fn enqueue_push<'b>(
        &self,
        encoded_in: impl FnOnce(Protocol) -> &'b Bytes,
        size_max: usize,
    ) -> bool {
        let mut ring = self.ring.lock();
        let (position, was_empty) = (ring.next(), ring.pushes.is_empty());
        let bytes = encoded_in(ring.pushes.protocol);
        let is_over = !ring.pushes.push(position, bytes, size_max);
        if is_over {
            self.is_over_limit.store(true, Ordering::Release);
        }
        was_empty || is_over
    }

    /// Sets the protocol for future pushes.
    pub fn set_protocol(&self, protocol: Protocol) {
        self.ring.lock().pushes.protocol = protocol;
    }

    /// The protocol of pushes.
    pub fn protocol(&self) -> Protocol {
        self.ring.lock().pushes.protocol
    }

    /// Records whether the connection has any subscription.
    pub fn set_subscriber(&self, is_subscriber: bool) {
        self.is_subscriber.store(is_subscriber, Ordering::Relaxed);
    }

    /// Whether the connection has any subscription, and so expects messages even in RESP2.
    pub fn is_subscriber(&self) -> bool {
        self.is_subscriber.load(Ordering::Relaxed)
    }

    /// Records that the connection has ended.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Relaxed);
    }

    /// Whether the connection has ended.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Bytes of queued pushes.
    pub fn queued_push_size(&self) -> usize {
        self.ring.lock().pushes.size()
    }

    /// Wakes the connection again if pushes remain. Call after the drained bytes are written.
    pub fn resume(&self) {
        if self.has_more.load(Ordering::Relaxed) {
            self.wake();
        }
    }

    /// Sets the client whose replies these are.
    pub fn set_client(&self, client: Weak<dyn ClientDescription>) {
        self.client.get_or_init(|| client);
    }

    /// That client, unless its connection has ended.
    pub(crate) fn client(&self) -> Option<Arc<dyn ClientDescription>> {
        self.client.get()?.upgrade()
    }

    /// Sets where slow commands go at once, so that SLOWLOG has them in the order of their reports.
    pub fn set_slow_sink(&self, sink: Box<dyn SlowCommandSink>) {
        self.slow_sink.get_or_init(|| sink);
    }

    /// Records a slow command that the session could not time itself.
    pub(crate) fn record_slow(&self, slow: SlowCommand) {
        match self.slow_sink.get() {
            Some(sink) if !self.is_blocked() => sink.record(slow),
            _ => self.hold_slow(slow),
        }
    }

    /// Keeps a slow command until the session takes it, which is after a wait has ended.
    pub fn hold_slow(&self, slow: SlowCommand) {
        self.ring.lock().slow.push(slow);
        self.has_slow.store(true, Ordering::Release);
    }

    /// Takes the recorded slow commands.
    pub fn take_slow(&self) -> Vec<SlowCommand> {
        match self.has_slow.load(Ordering::Acquire) && self.has_slow.swap(false, Ordering::AcqRel) {
            true => std::mem::take(&mut self.ring.lock().slow),
            false => Vec::new(),
        }
    }

    /// Has the messages of transactions wait here, so that they are published in request order.
    pub fn begin_holding_messages(&self) {
        self.ring.lock().messages = Some(VecDeque::new());
    }

    /// Takes the messages for a position that is about to be filled, if it holds messages.
    pub(crate) fn hold_messages(&self, position: u64, messages: &mut Vec<PendingMessage>) {
        if let Some(held) = &mut self.ring.lock().messages {
            let at = held.partition_point(|(other, _)| *other <= position);
            held.insert(at, (position, std::mem::take(messages)));
            self.has_messages.store(true, Ordering::Release);
        }
    }

    /// Whether it has any.
    #[inline]
    pub fn has_messages(&self) -> bool {
        self.has_messages.load(Ordering::Acquire)
    }

    /// Returns those of the drained replies. With `is_last` it returns all, and holds no more.
    pub(crate) fn take_messages(&self, is_last: bool) -> Vec<PendingMessage> {
        let ReplyRing { front, messages, .. } = &mut *self.ring.lock();
        let Some(held) = messages else { return Vec::new() };
        let count = held.partition_point(|(position, _)| is_last || position < front);
        let due = held.drain(..count).flat_map(|(_, messages)| messages).collect();
        self.has_messages.store(!held.is_empty(), Ordering::Release);
        messages.take_if(|_| is_last);
        due
    }

    /// Records a barrier that `peer` must acknowledge before the next replies are written.
    pub(crate) fn add_barrier(&self, peer: MemberIndex, barrier: u64) {
        let mut ring = self.ring.lock();
        ring.barriers.push((peer, barrier));
        self.has_barriers.store(true, Ordering::Release);
    }

    /// Takes the recorded barriers. They include those of all replies drained so far.
    #[inline]
    pub fn take_barriers(&self) -> Option<MessageBarriers> {
        self.has_barriers.load(Ordering::Acquire).then(|| {
            let mut ring = self.ring.lock();
            self.has_barriers.store(false, Ordering::Release);
            std::mem::take(&mut ring.barriers)
        })
    }

    /// Sets whether the connection closes instead of sending [`COORDINATOR_LOST_REPLY`].
    pub fn set_closes_if_lost(&self, closes: bool) {
        self.closes_if_lost.store(closes, Ordering::Relaxed);
    }

    /// Has a connection that accepts pushes close.
    pub(crate) fn disconnect(&self) {
        self.is_lost.store(true, Ordering::Relaxed);
        self.wake();
    }

    /// Whether the connection must close after the bytes drained so far.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Whether the connection has exceeded its limit of unread pushes and must be closed.
    pub fn is_over_limit(&self) -> bool {
        self.is_over_limit.load(Ordering::Acquire)
    }
}

/// Replies that are delivered at the end of a batch, once what they report is in the WAL.
#[derive(Debug, Default)]
pub(crate) struct BatchReplies {
    single: Vec<BatchReply>,
    #[expect(clippy::vec_box, reason = "they arrive in boxes")]
    runs: Vec<Box<RunReplies>>,
    /// The errors that have replaced replies of runs. Their own errors were counted when they ran.
    failures: Vec<ReplyBytes>,
}

#[derive(Debug)]
struct BatchReply {
    replies: Arc<ReplyQueue>,
    position: u64,
    reply: ReplyBytes,
}

impl BatchReplies {
    /// The error replies among them.
    pub(crate) fn errors(&self) -> impl Iterator<Item = &[u8]> {
        let all = self.single.iter().map(|one| &one.reply).chain(&self.failures);
        all.map(|reply| &reply[..]).filter(|reply| reply.first() == Some(&b'-'))
    }

    pub(super) fn fill(&mut self, replies: Arc<ReplyQueue>, position: u64, reply: ReplyBytes) {
        self.single.push(BatchReply { replies, position, reply });
    }

    /// Adds the replies of a run, with an error in place of those that were not confirmed.
    pub(super) fn fill_run(&mut self, mut run: Box<RunReplies>, error: Option<ReplyBytes>) {
        if let Some(error) = error {
            run.fail(&error);
            self.failures.extend(std::iter::repeat_n(error, run.unconfirmed_count()));
        }
        self.runs.push(run);
    }

    /// The same for a part of a run.
    pub(super) fn fill_run_part(&mut self, part: RunPart, error: Option<ReplyBytes>) {
        if let Some(error) = error {
            part.fail(&error);
            self.failures.extend(std::iter::repeat_n(error, part.unconfirmed_count()));
        }
        self.runs.extend(part.end());
    }

    /// Fills the positions, and wakes each connection whose front has become ready.
    pub(crate) fn deliver(&mut self) {
        while let Some(run) = self.runs.pop() {
            self.fill(run.queue, run.position, ReplyBytes::from_vec(run.bytes));
        }
        self.failures.clear();
        let mut wakes: SmallVec<Arc<ReplyQueue>, 16> = SmallVec::new();
        for BatchReply { replies, position, reply } in self.single.drain(..) {
            if replies.fill(position, reply) {
                wakes.push(replies);
            }
        }
        for replies in wakes {
            replies.wake();
        }
    }

    /// Delivers `instead` in place of every reply.
    pub(crate) fn abandon(&mut self, instead: &[u8]) {
        self.single.iter_mut().for_each(|one| one.reply = ReplyBytes::from(instead));
        self.runs.iter_mut().for_each(|run| run.fail(instead));
        self.deliver();
    }
}

#[cfg(test)]
mod tests {
    use crate::common::slab::SlabKey;

    use super::*;

    #[test]
    fn replies_drain_in_request_order() {
        let replies = ReplyQueue::default();
        let (first, second) = (replies.reserve(), replies.reserve());
        replies.push(b"+3\r\n");
        let mut out = BytesMut::new();
        assert!(!replies.fill(second, SmallVec::from(b"+2\r\n")), "the front still waits");
        assert_eq!(replies.drain(&mut out), 3);
        assert!(replies.fill(first, SmallVec::from(b"+1\r\n")));
        assert_eq!(replies.drain(&mut out), 0);
        assert_eq!(&out[..], b"+1\r\n+2\r\n+3\r\n");
        assert_eq!(replies.reserve(), 3, "positions keep increasing");
    }

    #[test]
    fn pushes_follow_replies_to_earlier_requests() {
        let replies = ReplyQueue::default();
        let push = |text: &'static [u8]| {
            let bytes = Bytes::from_static(text);
            replies.enqueue_push(|_| &bytes, 9)
        };
        assert!(push(b">a"), "the connection is woken");
        let position = replies.reserve();
        replies.push(b"+2\r\n");
        assert!(!push(b">b"), "it has already been woken");
        let mut out = BytesMut::new();
        assert_eq!((replies.drain(&mut out), &out[..]), (2, &b">a"[..]));
        replies.fill(position, SmallVec::from(b"+1\r\n"));
        assert_eq!((replies.drain(&mut out), &out[..]), (0, &b">a+1\r\n+2\r\n>b"[..]));
        assert!(push(b"12345") && !replies.is_over_limit());
        assert!(push(b"67890") && replies.is_over_limit(), "it may leave nine bytes");
    }

    #[test]
    fn large_pushes_drain_in_several_writes() {
        let (replies, long) = (ReplyQueue::default(), Bytes::from(vec![b'x'; PUSH_WRITE_SIZE]));
        let woken = [(); 3].map(|()| replies.enqueue_push(|_| &long, usize::MAX));
        assert_eq!(woken, [true, false, false]);
        for _ in 0..3 {
            let mut out = BytesMut::new();
            replies.drain(&mut out);
            assert_eq!(out.len(), PUSH_WRITE_SIZE);
        }
        assert_eq!(replies.queued_push_size(), 0);
    }

    #[test]
    fn unblock_in_transit_is_seen_at_next_location() {
        let replies = ReplyQueue::default();
        let position = replies.reserve();
        assert_eq!(replies.request_unblock(UnblockReason::Timeout), None, "it waits nowhere");
        let (one, two) = (BlockedAt::Remote(SlabKey::of(1)), BlockedAt::Remote(SlabKey::of(2)));
        assert_eq!(replies.block_at(one), None);
        assert_eq!(replies.request_unblock(UnblockReason::Timeout), Some(one));
        assert_eq!(replies.block_at(two), Some(UnblockReason::Timeout));
        replies.fill(position, SmallVec::from(b"*-1\r\n"));
        replies.reserve();
        assert_eq!(replies.block_at(one), None, "the next request has not ended");
    }

    #[test]
    fn abandoned_replies_are_replaced_by_error() {
        let replies = Arc::new(ReplyQueue::default());
        let position = replies.reserve();
        let mut batch_replies = BatchReplies::default();
        batch_replies.fill(replies.clone(), position, SmallVec::from(b"+OK\r\n"));
        batch_replies.abandon(b"-UNCERTAIN\r\n");
        let mut out = BytesMut::new();
        assert_eq!((replies.drain(&mut out), &out[..]), (0, &b"-UNCERTAIN\r\n"[..]));
    }

    #[test]
    fn lost_write_closes_connection_after_earlier_replies() {
        let replies = ReplyQueue::default();
        replies.push(b"+1\r\n");
        replies.push(COORDINATOR_LOST_REPLY);
        replies.push(b"+3\r\n");
        replies.set_closes_if_lost(true);
        let mut out = BytesMut::new();
        replies.drain(&mut out);
        assert_eq!((&out[..], replies.is_lost()), (&b"+1\r\n"[..], true));
        replies.set_closes_if_lost(false);
        assert_eq!(replies.drain(&mut out), 0);
        assert_eq!(&out[..], [b"+1\r\n", COORDINATOR_LOST_REPLY, b"+3\r\n"].concat());
    }

    #[test]
    fn suppressed_reply_keeps_its_position_and_is_not_sent() {
        let replies = ReplyQueue::default();
        let first = replies.reserve();
        replies.suppress_last();
        let second = replies.reserve();
        assert!(!replies.fill(second, SmallVec::from(b"+2\r\n")));
        replies.suppress_last();
        replies.push(b"+3\r\n");
        assert!(replies.fill(first, SmallVec::from(b"+1\r\n")));
        let mut out = BytesMut::new();
        assert_eq!(replies.drain(&mut out), 0);
        assert_eq!(&out[..], b"+3\r\n");
    }
}
