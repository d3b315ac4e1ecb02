//! The send queue of one link to one peer.
//!
//! Many tasks append runs of encoded frames, each under one lock acquisition. A single writer takes
//! what has accumulated and sends it with one write, so the longer a write takes, the larger the
//! next batch. A frame costs a copy, but no allocation and no wake-up: only the append that finds
//! the writer asleep wakes it.
//!
//! ```text
//!  appends --> [ stream: open chunk ] -- take --> write(2)
//!                      └ retained until acknowledged ┘
//!  link down: the stream goes back to the node, which gives it to the next link
//! ```
//!
//! Invariants: the queued bytes are whole frames. The replication stream ([`super::stream`]) has
//! one owner at a time, the outbox or the node. A closed outbox that still owns it keeps adding
//! changes to it.
//!
//! Changes that no client waits for may be [coalesced](Outbox::append_coalesced) for a few
//! milliseconds, so that they share one write, one wake-up of the peer and one acknowledgement.

use std::collections::VecDeque;
use std::fmt;
use std::mem;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;

use kvorum_base::time::MonotonicMs;
use kvorum_handoff::rate_control;
use kvorum_runtime::lock::{Mutex, MutexGuard};
use kvorum_runtime::time::Instant;

use super::frame;
use super::message::Message;
use super::rate_limiter::PeerRateLimiter;
use super::state::DownReason;
use super::stream::{
    BacklogLimits, HoldMark, ReplicationLag, ReplicationStream, ResumeInfo, SendBuffers,
};

/// Why frames were rejected. They will not be sent on this link.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OutboxError {
    /// The link is down. Changes are retained for the next link if the outbox still owns the
    /// stream.
    Closed,
    /// The queue is at or above its capacity.
    Full,
    /// A frame exceeds the size that the peer accepts.
    TooLarge,
}

impl fmt::Display for OutboxError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            OutboxError::Closed => "the link is down",
            OutboxError::Full => "the outbox is full",
            OutboxError::TooLarge => "a frame is over the limit",
        })
    }
}

impl std::error::Error for OutboxError {}

/// Maximum delay of coalesced changes, unless other frames flush them earlier.
const COALESCE_DELAY: Duration = Duration::from_millis(2);

/// Coalescing ends once this many bytes are queued.
const COALESCE_SIZE_MAX: usize = 32 << 10;

/// Whole frames.
enum OutboxFrames<'a> {
    Borrowed(&'a [u8]),
    Shared(&'a [Bytes]),
}

impl OutboxFrames<'_> {
    fn pieces(&self) -> impl Iterator<Item = &[u8]> {
        let (borrowed, owned) = match *self {
            OutboxFrames::Borrowed(frames) => (Some(frames), &[][..]),
            OutboxFrames::Shared(pieces) => (None, pieces),
        };
        borrowed.into_iter().chain(owned.iter().map(|piece| &piece[..]))
    }

    fn len(&self) -> usize {
        self.pieces().map(<[u8]>::len).sum()
    }
}

/// The effect of an acknowledgement.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct AckOutcome {
    /// Whether it completed the resent backlog.
    pub caught_up: bool,
    /// Previously unacknowledged changes up to this number may be missing on the peer, although it
    /// acknowledges later ones: see [`ReplicationStream::acknowledge`].
    pub skipped: u64,
}

#[derive(Debug)]
struct OutboxQueue {
    /// None once the node has taken it back.
    stream: Option<ReplicationStream>,
    /// Whether the writer sleeps until it is woken.
    is_writer_asleep: bool,
    /// Why the link is down; the first reason wins.
    closed: Option<DownReason>,
    /// Limits the rate at which a backlog is resent.
    rate_limiter: Arc<PeerRateLimiter>,
    /// Resent batches awaiting acknowledgement: last sequence number, cost, and send time.
    in_flight: VecDeque<(u64, usize, Instant)>,
    /// Extra resend allowance beyond the rate limit: twice what was appended behind the backlog.
    /// Otherwise clients that write faster than the limit would grow the backlog without bound.
    resend_credit: usize,
    /// Size of the largest queued run, if that alone would fill the outbox.
    oversize: usize,
    /// Since when only coalesced changes are queued, and how long they may wait.
    coalescing_since: Option<Instant>,
    coalesce_delay: Duration,
    /// When the writer's timer fires. It outlives the changes that it was set for, so that later ones
    /// need not wake the writer.
    timer: Option<Instant>,
    /// Whether the peer had the whole backlog at its last acknowledgement. All of it may be
    /// acknowledged before its end is sent.
    was_caught_up: bool,
    /// Counts of the runs appended, taken by the writer, and sent.
    runs: RunCounters,
}

/// See [`OutboxQueue::runs`]. Counted only while no backlog is being resent.
#[derive(Clone, Copy, Debug, Default)]
struct RunCounters {
    appended: u64,
    taken: u64,
    sent: u64,
    /// See [`Outbox::urgent_runs`].
    urgent: u64,
    /// Whether a task is waiting for runs to be sent.
    has_waiter: bool,
}

impl OutboxQueue {
    /// Whether the writer has anything to take.
    fn has_pending(&self) -> bool {
        self.stream.as_ref().is_some_and(ReplicationStream::has_unsent)
    }

    fn is_below_coalesce_size(&self) -> bool {
        self.stream.as_ref().is_some_and(|stream| stream.queued_bytes() < COALESCE_SIZE_MAX)
    }

    /// The end of the delay, if only coalesced changes are queued.
    fn coalesce_deadline(&self) -> Option<Instant> {
        let since = self.coalescing_since.filter(|_| self.closed.is_none())?;
        Some(since + self.coalesce_delay).filter(|&end| end > Instant::now())
    }

    /// Publishes the queue depth, for backpressure.
    fn update_queue_depth(&self) {
        let depth = |stream: &ReplicationStream| (stream.queued_bytes(), stream.unacked_bytes());
        let (queued, unacked) = self.stream.as_ref().map_or((0, 0), depth);
        self.rate_limiter.queue_depth.set(queued, unacked);
    }

    /// Takes part of the backlog to resend. Returns how long to wait if the rate limit holds back
    /// more.
    fn take_resend(&mut self, out: &mut SendBuffers) -> Option<Duration> {
        let OutboxQueue { stream: Some(stream), rate_limiter, in_flight, resend_credit, .. } = self
        else {
            return None;
        };
        let (_, before) = stream.resent();
        stream.take(rate_limiter.allowance().saturating_add(*resend_credit), out);
        let (last, after) = stream.resent();
        let cost = (after - before) as usize;
        if cost > 0 {
            // All of it is in flight, but the part covered by the extra allowance is not charged.
            let free = cost.min(*resend_credit);
            *resend_credit -= free;
            rate_limiter.on_sent(cost - free);
            in_flight.push_back((last, cost - free, Instant::now()));
        }
        stream.waits_for_allowance().then(|| rate_limiter.wait_time())
    }
}

/// The outgoing queue of one link. A new link has a new outbox.
#[derive(Debug)]
pub struct Outbox {
    bytes_max: usize,
    frame_size_max: usize,
    queue: Mutex<OutboxQueue>,
    wake_writer: Notify,
    wake_reader: Notify,
    /// Notified when runs have been sent, or never will be.
    sent: Notify,
}

/// The result of polling the outbox.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum OutboxPoll {
    /// Frames to send.
    Frames,
    /// Nothing; sleep until woken.
    Empty,
    /// Nothing yet; sleep until woken, at most until then.
    Delayed(Instant),
    /// Closed and drained.
    Closed,
}

impl Outbox {
    /// An empty outbox with a capacity of `bytes_max` bytes, which rejects frames larger
    /// than `frame_size_max`. It has a stream of its own until another is attached.
    pub fn new(bytes_max: usize, frame_size_max: usize) -> Outbox {
        let stream = Some(ReplicationStream::live(BacklogLimits::default()));
        let queue = OutboxQueue {
            was_caught_up: false,
            stream,
            is_writer_asleep: false,
            closed: None,
            rate_limiter: Arc::default(),
            in_flight: VecDeque::new(),
            resend_credit: 0,
            oversize: 0,
            coalescing_since: None,
            coalesce_delay: COALESCE_DELAY,
            timer: None,
            runs: RunCounters::default(),
        };
        Outbox {
            bytes_max,
            frame_size_max,
            queue: Mutex::new(queue),
            wake_writer: Notify::new(),
            wake_reader: Notify::new(),
            sent: Notify::new(),
        }
    }

    /// Continues `stream` on this link; call it before appending anything. See
    /// [`ReplicationStream::resume`]. `rate_limiter` limits the rate of resending.
    pub fn attach_stream(
        &self,
        mut stream: ReplicationStream,
        peer_seq: Option<u64>,
        lossy: bool,
        rate_limiter: &Arc<PeerRateLimiter>,
    ) -> ResumeInfo {
        let start = stream.resume(peer_seq, lossy);
        // Nothing that was in flight on an earlier link still is.
        rate_limiter.on_link_lost();
        let mut queue = self.queue.lock();
        queue.rate_limiter = rate_limiter.clone();
        if queue.closed.is_some() {
            stream.on_link_down();
        }
        queue.stream = Some(stream);
        queue.update_queue_depth();
        self.wake(queue);
        start
    }

    /// Gives the stream back when the link is down.
    pub fn detach_stream(&self) -> Option<ReplicationStream> {
        let mut queue = self.queue.lock();
        let mut stream = queue.stream.take()?;
        queue.update_queue_depth();
        drop(queue);
        stream.on_link_down();
        Some(stream)
    }

    /// Runs `action` on the stream, if the outbox owns it. It runs under the outbox's lock and must
    /// be short.
    pub fn with_stream<T>(&self, action: impl FnOnce(&mut ReplicationStream) -> T) -> Option<T> {
        self.queue.lock().stream.as_mut().map(action)
    }

    /// See [`ReplicationStream::release`].
    pub fn release_stream(&self, mark: HoldMark) {
        let mut queue = self.queue.lock();
        queue.stream.iter_mut().for_each(|stream| stream.release(mark));
        self.wake(queue);
    }

    /// Appends encoded `frames`, `change_count` of which are [`Message::Rep`]s. Returns the stream
    /// sequence number of the last change appended so far, which is the last among `frames` if
    /// there is one.
    ///
    /// A run of any length is accepted if the outbox is not already full. A run larger than the
    /// whole capacity does not make the outbox full for others.
    pub fn append(&self, frames: &[u8], change_count: u64) -> Result<u64, OutboxError> {
        self.append_run(OutboxFrames::Borrowed(frames), change_count, false)
    }

    /// Like `Outbox::append`, for changes that may be delayed by a few milliseconds.
    pub fn append_coalesced(&self, frames: &[u8], change_count: u64) -> Result<u64, OutboxError> {
        self.append_run(OutboxFrames::Borrowed(frames), change_count, true)
    }

    /// Like `Outbox::append`, for a large run, which is not copied.
    pub fn append_shared(&self, pieces: &[Bytes], change_count: u64) -> Result<u64, OutboxError> {
        self.append_run(OutboxFrames::Shared(pieces), change_count, false)
    }

    fn append_run(
        &self,
        frames: OutboxFrames<'_>,
        change_count: u64,
        may_wait: bool,
    ) -> Result<u64, OutboxError> {
        if !frames.pieces().all(|piece| self.fits(piece)) {
            return Err(OutboxError::TooLarge);
        }
        let (mut queue, is_empty) = (self.queue.lock(), frames.len() == 0);
        let (was_coalescing, has_pending) = (queue.coalescing_since.is_some(), queue.has_pending());
        let upto = self.append_to(&mut queue, frames, change_count)?;
        queue.update_queue_depth();
        if is_empty {
            return Ok(upto);
        }
        if may_wait && (was_coalescing || !has_pending) && queue.is_below_coalesce_size() {
            queue.coalescing_since.get_or_insert_with(Instant::now);
            if was_coalescing || queue.timer.is_some() {
                return Ok(upto);
            }
        } else {
            queue.coalescing_since = None;
            queue.runs.urgent += 1;
        }
        self.wake(queue);
        Ok(upto)
    }

    fn append_to(
        &self,
        queue: &mut OutboxQueue,
        frames: OutboxFrames<'_>,
        change_count: u64,
    ) -> Result<u64, OutboxError> {
        let OutboxQueue { stream: Some(stream), closed, resend_credit, oversize, runs, .. } = queue
        else {
            return Err(OutboxError::Closed);
        };
        if closed.is_some() {
            if change_count > 0 {
                frames.pieces().for_each(|piece| _ = stream.append_by_kind(piece, false));
            }
            return Err(OutboxError::Closed);
        }
        let queued = stream.queued_bytes();
        if queued < self.bytes_max {
            *oversize = 0;
        }
        if queued >= self.bytes_max + *oversize {
            return Err(OutboxError::Full);
        }
        if frames.len() >= self.bytes_max {
            *oversize = frames.len().max(*oversize);
        }
        runs.appended += 1;
        if change_count > 0 {
            stream.check_window();
        }
        if stream.is_live() {
            return Ok(match frames {
                OutboxFrames::Shared(pieces) => {
                    pieces.iter().for_each(|piece| _ = stream.append_owned(piece.clone()));
                    stream.appended()
                }
                OutboxFrames::Borrowed(frames) => {
                    stream.append_buffer(frames.len()).extend_from_slice(frames);
                    stream.commit_appended(change_count)
                }
            });
        }
        *resend_credit += 2 * rate_control::cost(change_count as usize, frames.len());
        frames.pieces().for_each(|piece| _ = stream.append_by_kind(piece, true));
        Ok(stream.appended())
    }

    /// Appends one message; as [`Outbox::append`].
    pub fn send(&self, message: &Message<'_>) -> Result<u64, OutboxError> {
        // Most messages are tiny; one allocation is the price of sending one on its own.
        let mut frame = BytesMut::new();
        message.encode(&mut frame);
        self.append(&frame, u64::from(matches!(message, Message::Rep { .. })))
    }

    fn wake(&self, mut queue: MutexGuard<'_, OutboxQueue>) {
        let asleep = mem::replace(&mut queue.is_writer_asleep, false);
        drop(queue);
        if asleep {
            self.wake_writer.notify_one();
        }
    }

    /// A run within the limit has no frame above it, so the common case costs one comparison.
    fn fits(&self, frames: &[u8]) -> bool {
        if frames.len() <= self.frame_size_max {
            return true;
        }
        frame::largest_frame_size(frames).expect("whole frames are appended") <= self.frame_size_max
    }

    /// The peer has acknowledged every change up to `upto`.
    pub fn acknowledge(&self, upto: u64) -> AckOutcome {
        let mut queue = self.queue.lock();
        let OutboxQueue { stream: Some(stream), rate_limiter, in_flight, .. } = &mut *queue else {
            return AckOutcome::default();
        };
        let was_caught_up = stream.is_caught_up();
        let skipped = stream.acknowledge(upto);
        let (is_caught_up, needs_ack) = (stream.is_caught_up(), stream.waits_for_acknowledgement());
        while let Some(&(last, cost, at)) = in_flight.front()
            && last <= upto
        {
            in_flight.pop_front();
            rate_limiter.on_ack(cost, at.elapsed());
        }
        let was_caught_up = mem::replace(&mut queue.was_caught_up, is_caught_up) && was_caught_up;
        queue.update_queue_depth();
        if needs_ack {
            // The next data was waiting for this acknowledgement.
            self.wake(queue);
        }
        AckOutcome { caught_up: is_caught_up && !was_caught_up, skipped }
    }

    /// Whether the peer has acknowledged the whole backlog resent on this link.
    pub fn is_caught_up(&self) -> bool {
        self.with_stream(|stream| stream.is_caught_up()).unwrap_or(false)
    }

    /// Waits until everything appended so far has been handed to the kernel, or never will be.
    /// Does not wait while a backlog is being resent.
    pub async fn wait_until_sent(&self) {
        let upto = self.queue.lock().runs.appended;
        loop {
            let mut sent = std::pin::pin!(self.sent.notified());
            sent.as_mut().enable();
            {
                let mut queue = self.queue.lock();
                let is_live = queue.stream.as_ref().is_some_and(ReplicationStream::is_live);
                if queue.runs.sent >= upto || queue.closed.is_some() || !is_live {
                    return;
                }
                queue.runs.has_waiter = true;
                if queue.coalescing_since.take().is_some() {
                    self.wake(queue);
                }
            }
            sent.await;
        }
    }

    /// Closes the link because a change could not be appended to the stream. The next link starts
    /// with a gap.
    pub fn close_with_gap(&self) {
        self.with_stream(ReplicationStream::force_gap);
        self.close(DownReason::ClosedLocally);
    }

    /// How far the peer is behind.
    pub fn lag(&self, now: MonotonicMs) -> ReplicationLag {
        self.with_stream(|stream| stream.lag(now)).unwrap_or_default()
    }

    /// Bytes queued or being sent, excluding the backlog to resend.
    pub fn queued_bytes(&self) -> usize {
        self.with_stream(|stream| stream.queued_bytes()).unwrap_or(0)
    }

    /// Changes appended so far: the stream sequence number of the last one.
    #[cfg(test)]
    pub(crate) fn last_seq(&self) -> u64 {
        self.with_stream(|stream| stream.appended()).unwrap_or(0)
    }

    /// Whether the link is down and accepts nothing more.
    pub fn is_closed(&self) -> bool {
        self.queue.lock().closed.is_some()
    }

    /// Closes the link for `reason`, unless it is already closed. Queued frames are still sent only
    /// if the link works and `reason` is [`DownReason::ClosedLocally`].
    pub fn close(&self, reason: DownReason) {
        self.close_queue(self.queue.lock(), reason);
    }

    /// Sends a goodbye and closes the link in one step, because the peer closes it on receiving the
    /// goodbye.
    pub(crate) fn close_gracefully(&self) {
        let mut goodbye = BytesMut::new();
        Message::Goodbye.encode(&mut goodbye);
        let mut queue = self.queue.lock();
        // A peer that does not receive it just sees the link close.
        let _ = self.append_to(&mut queue, OutboxFrames::Borrowed(&goodbye), 0);
        self.close_queue(queue, DownReason::ClosedLocally);
    }

    fn close_queue(&self, mut queue: MutexGuard<'_, OutboxQueue>, reason: DownReason) {
        if queue.closed.is_some() {
            return;
        }
        if reason != DownReason::ClosedLocally
            && let Some(stream) = &mut queue.stream
        {
            stream.on_link_down();
        }
        queue.closed = Some(reason);
        queue.is_writer_asleep = false;
        drop(queue);
        self.sent.notify_waiters();
        self.wake_writer.notify_one();
        self.wake_reader.notify_one();
    }

    /// Why the link is down, once it is.
    pub fn close_reason(&self) -> Option<DownReason> {
        self.queue.lock().closed.clone()
    }

    /// For the writer: marks what it took before as sent, and moves queued frames into `out`. A
    /// backlog is released as fast as the peer's acknowledgements allow.
    pub(super) fn take(&self, out: &mut SendBuffers) -> OutboxPoll {
        out.clear();
        let mut queue = self.queue.lock();
        let mut wait = None;
        (queue.runs.sent, queue.runs.urgent) = (queue.runs.taken, 0);
        if std::mem::take(&mut queue.runs.has_waiter) {
            self.sent.notify_waiters();
        }
        if queue.stream.as_ref().is_some_and(ReplicationStream::is_live) {
            queue.timer.take_if(|due| *due <= Instant::now());
            if let Some(deadline) = queue.coalesce_deadline() {
                queue.is_writer_asleep = true;
                return OutboxPoll::Delayed(*queue.timer.get_or_insert(deadline));
            }
            queue.coalescing_since = None;
            queue.stream.iter_mut().for_each(|stream| stream.take(0, out));
            queue.runs.taken = queue.runs.appended;
        } else {
            queue.timer = None;
            wait = queue.take_resend(out);
        }
        queue.update_queue_depth();
        if !out.is_empty() {
            return OutboxPoll::Frames;
        }
        if queue.closed.is_some() {
            return OutboxPoll::Closed;
        }
        queue.is_writer_asleep = true;
        wait.map(Instant::after).or(queue.timer).map_or(OutboxPoll::Empty, OutboxPoll::Delayed)
    }

    /// For the writer: how many runs that are not coalesced were appended since it last took any.
    pub(super) fn urgent_runs(&self) -> u64 {
        self.queue.lock().runs.urgent
    }

    /// For the writer: waits until there is something to [`Outbox::take`].
    pub(super) async fn wait_for_frames(&self) {
        self.wake_writer.notified().await;
    }

    /// For the reader: waits until the link is closed.
    pub(super) async fn wait_for_close(&self) {
        self.wake_reader.notified().await;
    }

    /// For the reader: appends a ping if the writer is idle.
    pub(super) fn ping(&self, sent_at_us: u64) {
        let asleep = self.queue.lock().is_writer_asleep;
        if asleep {
            // A link that went down meanwhile needs no ping.
            let _ = self.send(&Message::Ping { sent_at_us });
        }
    }

    /// Keeps the peer from closing the link as idle, by a ping that measures no round trip.
    pub fn keep_alive(&self) {
        self.ping(u64::MAX);
    }
}

#[cfg(test)]
mod tests {
    use kvorum_base::id::VnodeId;

    use super::*;

    fn outbox() -> Outbox {
        Outbox::new(100, 50)
    }

    fn rep(record: &[u8]) -> BytesMut {
        let mut frame = BytesMut::new();
        Message::Rep { vnode: VnodeId(1), record }.encode(&mut frame);
        frame
    }

    #[test]
    fn only_changes_get_sequence_numbers() {
        let outbox = outbox();
        assert_eq!(outbox.append(&rep(b"a"), 1), Ok(1));
        assert_eq!(outbox.send(&Message::RepAck { upto: 9 }), Ok(1));
        assert_eq!(outbox.send(&Message::Rep { vnode: VnodeId(1), record: b"b" }), Ok(2));
        let two = [rep(b"c"), rep(b"d")].concat();
        assert_eq!(outbox.append(&two, 2), Ok(4));
        assert_eq!(outbox.last_seq(), 4);
    }

    #[test]
    fn queue_depth_tracks_queued_and_unacked_bytes() {
        let outbox = outbox();
        let rate_limiter = Arc::default();
        outbox.attach_stream(
            ReplicationStream::new(BacklogLimits::default()),
            None,
            false,
            &rate_limiter,
        );
        outbox.append(&rep(&[7; 20]), 1).expect("not full");
        let (queued, unacked) =
            (rate_limiter.queue_depth.queued(), rate_limiter.queue_depth.unacked());
        assert!(queued >= 20 && unacked >= 20, "{queued} {unacked}");
        let mut sending = SendBuffers::new();
        assert_eq!(outbox.take(&mut sending), OutboxPoll::Frames);
        assert_eq!(outbox.take(&mut sending), OutboxPoll::Empty);
        assert_eq!(rate_limiter.queue_depth.queued(), 0, "all is in the socket");
        assert!(rate_limiter.queue_depth.unacked() >= 20);
        outbox.acknowledge(1);
        assert_eq!(rate_limiter.queue_depth.unacked(), 0);
        outbox.append(&rep(&[7; 20]), 1).expect("not full");
        outbox.close(DownReason::IdleTimeout);
        outbox.detach_stream().expect("it was here");
        let left = (rate_limiter.queue_depth.queued(), rate_limiter.queue_depth.unacked());
        assert_eq!(left, (0, 0), "a peer without a link causes no backpressure");
    }

    #[test]
    fn full_outbox_rejects_until_bytes_are_sent() {
        let outbox = outbox();
        while outbox.queued_bytes() < 100 {
            outbox.append(&rep(&[0; 20]), 1).expect("not full yet");
        }
        let change_count = outbox.last_seq();
        assert_eq!(outbox.append(&rep(b"x"), 1), Err(OutboxError::Full));
        let mut sending = SendBuffers::new();
        assert_eq!(outbox.take(&mut sending), OutboxPoll::Frames);
        assert_eq!(outbox.append(&rep(b"x"), 1), Err(OutboxError::Full), "still being sent");
        assert_eq!(outbox.take(&mut sending), OutboxPoll::Empty);
        assert_eq!(outbox.append(&rep(b"x"), 1), Ok(change_count + 1));
    }

    #[test]
    fn oversized_run_leaves_room_for_others() {
        let outbox = outbox();
        let long: Vec<u8> = (0..20).flat_map(|_| rep(b"abc")).collect();
        assert_eq!(outbox.append(&long, 20), Ok(20));
        assert!(outbox.queued_bytes() > 100);
        let mut taken = 20;
        while outbox.append(&rep(b"x"), 1).is_ok() {
            taken += 1;
        }
        let more = outbox.queued_bytes() - long.len();
        assert!((100..150).contains(&more) && taken > 22, "{more} bytes behind it");
        let mut sent = SendBuffers::new();
        outbox.take(&mut sent);
        outbox.take(&mut sent);
        while outbox.append(&rep(b"x"), 1).is_ok() {}
        assert!(outbox.queued_bytes() < 150, "the next ones have no long one before them");
    }

    #[test]
    fn oversized_frame_is_rejected_without_effect() {
        let outbox = outbox();
        assert_eq!(outbox.append(&rep(&[0; 60]), 1), Err(OutboxError::TooLarge));
        assert_eq!((outbox.queued_bytes(), outbox.last_seq()), (0, 0));
        let many: Vec<u8> = (0..20).flat_map(|_| rep(b"abc")).collect();
        assert_eq!(outbox.append(&many, 20), Ok(20), "a long run of short frames is fine");
    }

    #[test]
    fn writer_is_woken_once() {
        let outbox = outbox();
        let mut sent = SendBuffers::new();
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Empty);
        assert!(outbox.queue.lock().is_writer_asleep);
        outbox.append(&rep(b"a"), 1).expect("open");
        assert!(!outbox.queue.lock().is_writer_asleep);
        outbox.append(&rep(b"b"), 1).expect("open");
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Frames);
        assert_eq!(sent.concat(), [rep(b"a"), rep(b"b")].concat());
    }

    /// Nothing here depends on how long anything takes.
    #[test]
    fn coalesced_frames_wait_for_urgent_frame_or_timeout() {
        let outbox = outbox();
        let (hour, mut sent) = (Duration::from_secs(3600), SendBuffers::new());
        outbox.queue.lock().coalesce_delay = hour;
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Empty);
        outbox.append_coalesced(&rep(b"a"), 1).expect("open");
        assert!(!outbox.queue.lock().is_writer_asleep, "the writer must start its timer");
        assert!(
            matches!(outbox.take(&mut sent), OutboxPoll::Delayed(due) if due <= Instant::after(hour))
        );
        outbox.append_coalesced(&rep(b"b"), 1).expect("open");
        assert!(outbox.queue.lock().is_writer_asleep, "and once is enough");
        outbox.append(&rep(b"c"), 1).expect("open");
        assert!(!outbox.queue.lock().is_writer_asleep);
        outbox.append_coalesced(&rep(b"d"), 1).expect("open");
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Frames);
        assert_eq!(sent.concat(), [b"a", b"b", b"c", b"d"].map(|one| rep(one)).concat());
        assert!(
            matches!(outbox.take(&mut sent), OutboxPoll::Delayed(due) if due <= Instant::after(hour))
        );
        outbox.append_coalesced(&rep(b"e"), 1).expect("open");
        assert!(outbox.queue.lock().is_writer_asleep, "its timer still runs");
        outbox.queue.lock().timer = Some(Instant::now());
        outbox.queue.lock().coalesce_delay = Duration::ZERO;
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Frames, "the delay has elapsed");
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Empty);
        outbox.queue.lock().coalesce_delay = hour;
        outbox.append_coalesced(&rep(b"f"), 1).expect("open");
        outbox.close(DownReason::ClosedLocally);
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Frames, "there is nothing to wait for");
    }

    #[test]
    fn goodbye_is_last_frame() {
        let outbox = outbox();
        outbox.append(&rep(b"a"), 1).expect("open");
        outbox.close_gracefully();
        assert_eq!(outbox.close_reason(), Some(DownReason::ClosedLocally));
        let mut sent = SendBuffers::new();
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Frames);
        let mut goodbye = BytesMut::new();
        Message::Goodbye.encode(&mut goodbye);
        assert_eq!(sent.concat(), [rep(b"a"), goodbye].concat());
        assert_eq!(outbox.take(&mut sent), OutboxPoll::Closed);
    }

    #[test]
    fn first_close_reason_wins_and_only_local_close_flushes() {
        let (asked, broken) = (outbox(), outbox());
        let mut sent = SendBuffers::new();
        for (outbox, reason) in
            [(&asked, DownReason::ClosedLocally), (&broken, DownReason::IdleTimeout)]
        {
            outbox.append(&rep(b"a"), 1).expect("open");
            outbox.close(reason.clone());
            outbox.close(DownReason::Closed);
            assert_eq!(outbox.close_reason(), Some(reason));
            assert_eq!(outbox.append(&rep(b"b"), 1), Err(OutboxError::Closed));
        }
        assert_eq!(asked.take(&mut sent), OutboxPoll::Frames);
        assert_eq!(asked.take(&mut sent), OutboxPoll::Closed);
        assert_eq!(broken.take(&mut sent), OutboxPoll::Closed);
        for outbox in [asked, broken] {
            let mut stream = outbox.detach_stream().expect("it was here");
            assert_eq!(stream.appended(), 2, "changes are kept for the next link");
            assert_eq!(outbox.append(&rep(b"c"), 1), Err(OutboxError::Closed));
            let next = self::outbox();
            stream.tick(MonotonicMs(1));
            let start = next.attach_stream(stream, None, false, &Arc::default());
            assert_eq!((start.after, start.changes, start.gap), (0, 2, false));
            assert_eq!(next.last_seq(), 2);
        }
    }
}
