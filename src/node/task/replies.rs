//! The replies one connection still waits for, in request order.
//!
//! A connection writes replies in the order of its requests, but they become known in any order:
//! some at once, some when W replicas have acknowledged, some when another node has answered. So
//! each unsettled request has a place in a ring; whoever learns its reply fills the place, and the
//! connection's task drains the ring's ready front.
//!
//! Invariant: the connection is woken when the front becomes ready, and only then: everything
//! behind a pending front would have to wait for it anyhow.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use smallvec::SmallVec;
use tokio::sync::Notify;

use crate::base::wire::Put;
use crate::coordinator::waiting::Ending;
use crate::resp::reply::Protocol;

use super::pushes::Pushes;
use super::shown::Slow;
use super::waits::WaitsAt;

/// Pushes wait as long as the connection has so many bytes to write.
const PUSHED_SIZE: usize = 256 << 10;

/// The reply to a write whose node was lost before it answered. Many a client hears the end of its connection instead.
pub const LOST: &[u8] =
    b"-UNCERTAIN the coordinator did not answer, the write may have been done\r\n";

/// An encoded reply; most are shorter than the inline room.
pub type ReplyBytes = SmallVec<[u8; 24]>;

#[derive(Debug)]
enum Place {
    Pending,
    /// The client does not want the reply, only its turn is kept.
    Hushed,
    Ready(ReplyBytes),
}

#[derive(Debug, Default)]
struct Ring {
    /// Number of the front place; places are numbered from the connection's start.
    front: u64,
    places: VecDeque<Place>,
    /// Where the request of the last place waits for a key.
    waits_at: Option<WaitsAt>,
    /// The end of that was called. While the request moves from one place to another nobody may hear it.
    pub(in crate::node) ending: Option<Ending>,
    pushes: Pushes,
    slow: Vec<Slow>,
}

impl Ring {
    /// The number of the next place to be taken.
    fn next(&self) -> u64 {
        self.front + self.places.len() as u64
    }

    fn drain_pushes(&mut self, out: &mut BytesMut, size_max: usize) {
        if !self.pushes.is_empty() {
            let is_blocked = self.waits_at.is_some() && self.places.len() == 1;
            self.pushes.drain(self.front + u64::from(is_blocked), out, size_max);
        }
    }
}

/// The unsettled replies of one connection, and what it is [pushed](super::pushes).
#[derive(Debug, Default)]
pub struct Replies {
    ring: Mutex<Ring>,
    wake: Notify,
    /// More was pushed than it may leave.
    is_over: AtomicBool,
    /// Pushes were left because there was enough to write.
    has_more: AtomicBool,
    /// Whether a command of the connection took long.
    has_slow: AtomicBool,
    /// Whether the connection ends in the place of [`LOST`], and has come there.
    closes_if_lost: AtomicBool,
    is_lost: AtomicBool,
}

impl Replies {
    /// Takes the next place, to be filled by [`Replies::fill`].
    pub fn reserve(&self) -> u64 {
        self.reserve_many(1)
    }

    /// Takes so many places; the first of them.
    pub(in crate::node) fn reserve_many(&self, count: u32) -> u64 {
        let mut ring = self.ring.lock();
        let first = ring.next();
        (0..count).for_each(|_| ring.places.push_back(Place::Pending));
        first
    }

    /// Takes the next place for a reply that is known already.
    pub fn push(&self, reply: &[u8]) {
        self.ring.lock().places.push_back(Place::Ready(SmallVec::from_slice(reply)));
    }

    /// The client does not want the reply of the place taken last, whether it has come or not.
    pub fn hush_last(&self) {
        if let Some(place) = self.ring.lock().places.back_mut() {
            *place = match place {
                Place::Pending | Place::Hushed => Place::Hushed,
                Place::Ready(_) => Place::Ready(ReplyBytes::new()),
            };
        }
    }

    /// The last request waits there for a key to change. No other is run before it is answered. If its end
    /// was called before it came there, that is answered.
    pub(in crate::node) fn wait_at(&self, place: WaitsAt) -> Option<Ending> {
        let mut ring = self.ring.lock();
        ring.waits_at = Some(place);
        if !ring.pushes.is_empty() {
            // They need not wait for what may take for ever.
            self.wake();
        }
        ring.ending
    }

    /// The last request was served; only its reply is due.
    pub(in crate::node) fn wait_over(&self) {
        let mut ring = self.ring.lock();
        (ring.waits_at, ring.ending) = (None, None);
    }

    /// The end of what the last request waits for is called; where it waits, if it does.
    pub(in crate::node) fn end_wait(&self, ending: Ending) -> Option<WaitsAt> {
        let mut ring = self.ring.lock();
        ring.ending = ring.waits_at.and(Some(ending));
        ring.waits_at
    }

    /// Whether the connection waits for a key to change.
    pub fn is_blocked(&self) -> bool {
        self.ring.lock().waits_at.is_some()
    }

    /// Fills a place. `true`: the connection should be woken (see [`Replies::wake`]), which the
    /// caller does once for all the places that it fills.
    pub fn fill(&self, place: u64, reply: ReplyBytes) -> bool {
        self.fill_many(place, 1, reply)
    }

    /// The same for so many places, whose replies are all in `reply`.
    fn fill_many(&self, place: u64, count: usize, reply: ReplyBytes) -> bool {
        let mut ring = self.ring.lock();
        let index = (place - ring.front) as usize;
        for behind in index + 1..index + count {
            ring.places[behind] = Place::Ready(ReplyBytes::new());
        }
        if index + count == ring.places.len() {
            (ring.waits_at, ring.ending) = (None, None);
        }
        let place = &mut ring.places[index];
        let hushed = matches!(place, Place::Hushed);
        *place = Place::Ready(if hushed { ReplyBytes::new() } else { reply });
        index == 0
    }

    /// Wakes the connection's task.
    pub fn wake(&self) {
        self.wake.notify_one();
    }

    /// Waits until the front may be ready.
    pub async fn ready(&self) {
        self.wake.notified().await;
    }

    /// Moves the ready front to `out`; says how many places are left.
    pub fn drain(&self, out: &mut BytesMut) -> usize {
        let mut ring = self.ring.lock();
        while let Some(Place::Ready(reply)) = ring.places.front() {
            if reply[..] == *LOST && self.closes_if_lost.load(Ordering::Relaxed) {
                self.is_lost.store(true, Ordering::Relaxed);
                return ring.places.len();
            }
            ring.drain_pushes(out, usize::MAX);
            if let Some(Place::Ready(reply)) = ring.places.pop_front() {
                out.put(&reply);
            }
            ring.front += 1;
        }
        ring.drain_pushes(out, PUSHED_SIZE);
        let has_more = out.len() >= PUSHED_SIZE && !ring.pushes.is_empty();
        self.has_more.store(has_more, Ordering::Relaxed);
        ring.places.len()
    }

    /// Moves what is pushed and may leave now to `out`, however much it is.
    pub fn take_pushes(&self, out: &mut BytesMut) {
        self.ring.lock().drain_pushes(out, usize::MAX);
    }

    /// Pushes bytes that are the same in all protocols.
    pub fn show(&self, bytes: &Bytes, size_max: usize) {
        if self.push_out(|_| bytes, size_max) {
            self.wake();
        }
    }

    /// Pushes bytes to the connection, unless it leaves more than `size_max` of them. `true`: it should be
    /// woken, as by [`Replies::fill`].
    pub(in crate::node) fn push_out<'b>(
        &self,
        encoded_in: impl FnOnce(Protocol) -> &'b Bytes,
        size_max: usize,
    ) -> bool {
        let mut ring = self.ring.lock();
        let (place, was_empty) = (ring.next(), ring.pushes.is_empty());
        let bytes = encoded_in(ring.pushes.protocol);
        let is_over = !ring.pushes.push(place, bytes, size_max);
        if is_over {
            self.is_over.store(true, Ordering::Release);
        }
        was_empty || is_over
    }

    /// From now on pushes are encoded so.
    pub fn speak(&self, protocol: Protocol) {
        self.ring.lock().pushes.protocol = protocol;
    }

    /// What pushes are encoded in.
    pub fn protocol(&self) -> Protocol {
        self.ring.lock().pushes.protocol
    }

    /// Bytes that were pushed and wait.
    pub fn pushed_size(&self) -> usize {
        self.ring.lock().pushes.size()
    }

    /// What was drained is written: the rest has its turn, if there is any.
    pub fn go_on(&self) {
        if self.has_more.load(Ordering::Relaxed) {
            self.wake();
        }
    }

    /// A command of the connection took long, where or when the connection did not see it.
    pub(in crate::node) fn note_slow(&self, slow: Slow) {
        self.ring.lock().slow.push(slow);
        self.has_slow.store(true, Ordering::Release);
    }

    /// The commands of which that was said; begins anew.
    pub fn take_slow(&self) -> Vec<Slow> {
        match self.has_slow.load(Ordering::Acquire) && self.has_slow.swap(false, Ordering::AcqRel) {
            true => std::mem::take(&mut self.ring.lock().slow),
            false => Vec::new(),
        }
    }

    /// Whether the connection ends in the place of [`LOST`].
    pub fn set_closes_if_lost(&self, closes: bool) {
        self.closes_if_lost.store(closes, Ordering::Relaxed);
    }

    /// Whether that is so now: what was drained is the last that it hears.
    pub fn is_lost(&self) -> bool {
        self.is_lost.load(Ordering::Relaxed)
    }

    /// Whether the connection has left too much of what it was pushed, and is to be closed.
    pub fn is_over(&self) -> bool {
        self.is_over.load(Ordering::Acquire)
    }
}

/// Replies that leave at the end of a batch: not before the log holds what they tell of.
#[derive(Debug, Default)]
pub(in crate::node) struct Leaving(Vec<Filling>);

#[derive(Debug)]
struct Filling {
    replies: Arc<Replies>,
    place: u64,
    /// For how many places it is, if it is a convoy's: the errors of such were counted when they ran.
    convoy: Option<u32>,
    reply: ReplyBytes,
}

impl Leaving {
    /// The errors among them.
    pub(in crate::node) fn errors(&self) -> impl Iterator<Item = &[u8]> {
        let is_error = |one: &&Filling| one.convoy.is_none() && one.reply.first() == Some(&b'-');
        self.0.iter().filter(is_error).map(|one| &one.reply[..])
    }

    pub(super) fn fill(&mut self, replies: Arc<Replies>, place: u64, reply: ReplyBytes) {
        self.0.push(Filling { replies, place, convoy: None, reply });
    }

    /// The replies of so many places, one behind the other.
    pub(super) fn fill_many(
        &mut self,
        replies: Arc<Replies>,
        place: u64,
        count: u32,
        reply: ReplyBytes,
    ) {
        self.0.push(Filling { replies, place, convoy: Some(count), reply });
    }

    /// The same reply for each of so many places.
    pub(super) fn fill_each(
        &mut self,
        replies: &Arc<Replies>,
        first: u64,
        count: u32,
        reply: &[u8],
    ) {
        for place in first..first + u64::from(count) {
            self.fill(replies.clone(), place, ReplyBytes::from_slice(reply));
        }
    }

    /// Fills the places, and wakes each connection whose turn it is.
    pub(in crate::node) fn leave(&mut self) {
        let mut wakes: SmallVec<[Arc<Replies>; 16]> = SmallVec::new();
        for Filling { replies, place, convoy, reply } in self.0.drain(..) {
            if replies.fill_many(place, convoy.unwrap_or(1) as usize, reply) {
                wakes.push(replies);
            }
        }
        for replies in wakes {
            replies.wake();
        }
    }

    /// Nobody will hear any of it: `instead` is what they all are told.
    pub(in crate::node) fn abandon(&mut self, instead: &[u8]) {
        for one in std::mem::take(&mut self.0) {
            self.fill_each(&one.replies, one.place, one.convoy.unwrap_or(1), instead);
        }
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use crate::node::task::slab::Ticket;

    use super::*;

    #[test]
    fn replies_leave_in_request_order() {
        let replies = Replies::default();
        let (first, second) = (replies.reserve(), replies.reserve());
        replies.push(b"+3\r\n");
        let mut out = BytesMut::new();
        assert!(!replies.fill(second, SmallVec::from_slice(b"+2\r\n")), "the front still waits");
        assert_eq!(replies.drain(&mut out), 3);
        assert!(replies.fill(first, SmallVec::from_slice(b"+1\r\n")));
        assert_eq!(replies.drain(&mut out), 0);
        assert_eq!(&out[..], b"+1\r\n+2\r\n+3\r\n");
        assert_eq!(replies.reserve(), 3, "places go on counting");
    }

    #[test]
    fn pushes_come_behind_the_replies_to_earlier_requests() {
        let replies = Replies::default();
        let push = |text: &'static [u8]| {
            let bytes = Bytes::from_static(text);
            replies.push_out(|_| &bytes, 9)
        };
        assert!(push(b">a"), "the connection is woken");
        let place = replies.reserve();
        replies.push(b"+2\r\n");
        assert!(!push(b">b"), "it is about to look");
        let mut out = BytesMut::new();
        assert_eq!((replies.drain(&mut out), &out[..]), (2, &b">a"[..]));
        replies.fill(place, SmallVec::from_slice(b"+1\r\n"));
        assert_eq!((replies.drain(&mut out), &out[..]), (0, &b">a+1\r\n+2\r\n>b"[..]));
        assert!(push(b"12345") && !replies.is_over());
        assert!(push(b"67890") && replies.is_over(), "it may leave nine bytes");
    }

    #[test]
    fn much_is_pushed_in_turns() {
        let (replies, long) = (Replies::default(), Bytes::from(vec![b'x'; PUSHED_SIZE]));
        let woken = [(); 3].map(|()| replies.push_out(|_| &long, usize::MAX));
        assert_eq!(woken, [true, false, false]);
        for _ in 0..3 {
            let mut out = BytesMut::new();
            replies.drain(&mut out);
            assert_eq!(out.len(), PUSHED_SIZE);
        }
        assert_eq!(replies.pushed_size(), 0);
    }

    #[test]
    fn an_end_that_is_called_between_two_places_is_heard_at_the_next() {
        let replies = Replies::default();
        let place = replies.reserve();
        assert_eq!(replies.end_wait(Ending::Timeout), None, "it waits nowhere");
        let (one, two) = (WaitsAt::There(Ticket::of(1)), WaitsAt::There(Ticket::of(2)));
        assert_eq!(replies.wait_at(one), None);
        assert_eq!(replies.end_wait(Ending::Timeout), Some(one));
        assert_eq!(replies.wait_at(two), Some(Ending::Timeout));
        replies.fill(place, SmallVec::from_slice(b"*-1\r\n"));
        replies.reserve();
        assert_eq!(replies.wait_at(one), None, "the next request has not ended");
    }

    #[test]
    fn who_waits_for_what_is_abandoned_is_told_so() {
        let replies = Arc::new(Replies::default());
        let place = replies.reserve();
        let mut leaving = Leaving::default();
        leaving.fill(replies.clone(), place, SmallVec::from_slice(b"+OK\r\n"));
        leaving.abandon(b"-UNCERTAIN\r\n");
        let mut out = BytesMut::new();
        assert_eq!((replies.drain(&mut out), &out[..]), (0, &b"-UNCERTAIN\r\n"[..]));
    }

    #[test]
    fn where_a_write_is_lost_the_connection_ends_behind_earlier_replies() {
        let replies = Replies::default();
        replies.push(b"+1\r\n");
        replies.push(LOST);
        replies.push(b"+3\r\n");
        replies.set_closes_if_lost(true);
        let mut out = BytesMut::new();
        replies.drain(&mut out);
        assert_eq!((&out[..], replies.is_lost()), (&b"+1\r\n"[..], true));
        replies.set_closes_if_lost(false);
        assert_eq!(replies.drain(&mut out), 0);
        assert_eq!(&out[..], [b"+1\r\n", LOST, b"+3\r\n"].concat());
    }

    #[test]
    fn a_hushed_reply_keeps_its_turn_and_says_nothing() {
        let replies = Replies::default();
        let first = replies.reserve();
        replies.hush_last();
        let second = replies.reserve();
        assert!(!replies.fill(second, SmallVec::from_slice(b"+2\r\n")));
        replies.hush_last();
        replies.push(b"+3\r\n");
        assert!(replies.fill(first, SmallVec::from_slice(b"+1\r\n")));
        let mut out = BytesMut::new();
        assert_eq!(replies.drain(&mut out), 0);
        assert_eq!(&out[..], b"+3\r\n");
    }
}
