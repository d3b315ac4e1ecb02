//! Requests that wait for a key: BLPOP and its kin.
//!
//! ```text
//!  session's node                                   coordinator
//!  ──────────────                                   ───────────
//!  the session waits, and keeps the time            finds nothing ──► queue of each of its keys
//!     │ time is over, CLIENT UNBLOCK, gone                                 │ a key changes here
//!     └──────────── FwdEnd ────────────────────────► leaves the queue      ▼
//!     ◄──────────── FwdReply ─────────────────────── its reply      runs again, in order
//!     ◄──────────── FwdReply: unserved ───────────── this node coordinates no more, or stops
//!  asks who coordinates now
//! ```
//!
//! Invariants: a request that waits has had no effect, so it may be taken elsewhere. Whoever waits is
//! in the queues before the keys are looked at for the last time, so no change passes unseen
//! ([`crate::coordinator::waiting`]). A wait ends by its reply, its session's end or its link's,
//! and in no other way: the coordinator keeps no time.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::command::args::blocking::{awaited, is_nothing, wanted};
use crate::coordinator::waiting::Ending;
use crate::node::task::batch::{Batch, PeerIndex, ReplyTo};
use crate::node::task::forwarded::{Abroad, Again, Forwarded};
use crate::node::task::replies::{Replies, ReplyBytes};
use crate::node::task::slab::Ticket;
use crate::node::task::waits::{Kept, WaitsAt, session_of};
use crate::node::task::{KeptRequest, Outcome, Request, Task};
use crate::peer::message::{FwdStatus, Message};
use crate::resp::reply::{Protocol, Reply};
use crate::value::view::Views;

use super::Requests;
use super::lasting::with_caller;

/// How long a node that stops waits for the others to know who has to look elsewhere.
const RELEASE_WAIT: Duration = Duration::from_millis(500);

impl Requests {
    /// Coordinates a blocking request: does what can be done at once, or lets it wait.
    pub(super) fn coordinate_blocking(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let Task { request, vnode, run } = task;
        let keys = awaited(request.spec, request.args);
        let reply_to = Cell::new(Some(reply_to));
        let enter = |runs: bool| {
            let kept = Kept {
                request: Arc::new(KeptRequest::of(request)),
                run,
                vnode,
                reply_to: reply_to.take().expect("who asked is named once")(),
                coordinator: self.cluster.routes.standing(vnode).coordinator,
            };
            let (id, ending) = self.waiting.enter(&keys, runs, kept);
            (id, ending.and_then(|ending| self.waiting.end(id, ending)))
        };
        let mark = out.bytes.len();
        if self.waiting.any_at(&keys) && !self.is_of_other_kind(batch, request, vnode, &keys) {
            // Behind those who came before; but first what is wrong with it, if anything is.
            self.run_keyless(batch, request, run, out);
            if !is_nothing(&out.bytes[mark..]) {
                return Outcome::Replied(FwdStatus::NotRun);
            }
        } else {
            let runs = || ReplyTo::Waiting { waiting: self.waiting.clone(), id: enter(true).0 };
            match self.coordinate_now(batch, task, out, runs) {
                Outcome::Pending => {
                    self.release_served(batch);
                    return Outcome::Pending;
                }
                Outcome::Replied(FwdStatus::Ok) if is_nothing(&out.bytes[mark..]) => {}
                replied => return replied,
            }
        }
        out.bytes.truncate(mark);
        if let (_, Some((reply_to, reply))) = enter(false) {
            batch.settle(reply_to, FwdStatus::Ok, reply);
            return Outcome::Pending;
        }
        // Something may have come between the look and the queue.
        batch.ready.extend(keys.iter().map(|key| key.to_vec()));
        Outcome::Pending
    }

    /// Whether the first of these keys that is there holds something else than the request waits for:
    /// it is refused, and nobody who came before is passed by.
    fn is_of_other_kind(
        &self,
        batch: &Batch,
        request: &Request<'_>,
        vnode: VnodeId,
        keys: &[&[u8]],
    ) -> bool {
        let wanted = wanted(request.spec);
        let kind_of = |key: &[u8]| {
            let vnode = if keys.len() > 1 { self.cluster.vnode_of(key) } else { vnode };
            self.engine.store.read(vnode, batch.now, |held| held.view(key).map(|view| view.kind))
        };
        keys.iter().find_map(|key| kind_of(key)).is_some_and(|kind| kind != wanted)
    }

    /// A request that waits for acknowledgements only has been served: it leaves the queues, so
    /// that the next one may run. Whether the last one was like that.
    fn release_served(&self, batch: &mut Batch) -> bool {
        let Some(written) = batch.awaited.last_mut() else { return false };
        let ReplyTo::Waiting { id, .. } = written.reply_to else { return false };
        let mut table = self.waiting.table.lock();
        let Some(left) = table.waits.leave(id) else { return false };
        self.waiting.gone(&mut table, &left);
        if let Some(replies) = session_of(&left.wait.reply_to) {
            replies.wait_over();
        }
        written.reply_to = left.wait.reply_to;
        batch.ready.extend(left.keys);
        true
    }

    /// Notes that keys were changed here, for those who wait for them.
    pub(super) fn note_changed<'k>(
        &self,
        batch: &mut Batch,
        keys: impl IntoIterator<Item = &'k [u8]>,
    ) {
        for key in keys {
            if self.waiting.changed(key) {
                batch.ready.push_back(key.to_vec());
            }
        }
    }

    /// Runs those who wait for keys that have changed. After every command, so that its client's
    /// next one sees what they left.
    pub(in crate::node) fn serve_ready(&self, batch: &mut Batch) {
        if self.waiting.is_due.load(Ordering::Relaxed)
            && self.waiting.is_due.swap(false, Ordering::AcqRel)
        {
            let due = std::mem::take(&mut self.waiting.table.lock().due);
            batch.ready.extend(due);
        }
        while let Some(key) = batch.ready.pop_front() {
            // Those are other clients' requests.
            let has_run = batch.has_run;
            with_caller(batch, None, |batch| self.serve(batch, &key));
            batch.has_run = has_run;
        }
    }

    /// Runs those who wait at a key, until one finds nothing or must ask other nodes first.
    fn serve(&self, batch: &mut Batch, key: &[u8]) {
        let vnode = self.cluster.vnode_of(key);
        loop {
            let look = |keys: &dyn Views| keys.view(key).map(|view| view.kind);
            let kind = self.engine.store.read(vnode, batch.now, |keys| look(keys));
            let Some((id, request, run)) = kind.and_then(|kind| self.waiting.begin(key, kind))
            else {
                return;
            };
            let mut out = Reply::new(request.protocol);
            let reply_to = || ReplyTo::Waiting { waiting: self.waiting.clone(), id };
            let outcome = request.with(|request| {
                self.coordinate_now(batch, Task { request, vnode, run }, &mut out, reply_to)
            });
            match outcome {
                Outcome::Pending if self.release_served(batch) => {}
                Outcome::Pending => return,
                Outcome::Replied(status) => {
                    let reply = ReplyBytes::from_slice(&out.bytes);
                    match self.waiting.settled(id, status, reply) {
                        Some((reply_to, reply)) => batch.settle(reply_to, status, reply),
                        None => return,
                    }
                }
            }
        }
    }

    /// How many requests wait here, of any node's clients, and at how many keys.
    pub fn waits(&self) -> (usize, usize) {
        let table = self.waiting.table.lock();
        (table.waits.len(), table.waits.keys())
    }

    /// Calls the end of what a connection waits for; `false` if it waits for nothing. The reply
    /// comes as every other.
    pub fn unblock(&self, replies: &Replies, ending: Ending) -> bool {
        let Some(place) = replies.end_wait(ending) else { return false };
        let mut batch = self.batch();
        self.begin(&mut batch);
        match place {
            WaitsAt::Here(id) => {
                if let Some((reply_to, reply)) = self.waiting.end(id, ending) {
                    batch.settle(reply_to, FwdStatus::Ok, reply);
                }
            }
            WaitsAt::There(ticket) => self.unblock_abroad(&mut batch, ticket, ending),
            WaitsAt::Nowhere => self.end_kept(&mut batch, replies, ending),
        }
        self.flush(&mut batch);
        true
    }

    fn unblock_abroad(&self, batch: &mut Batch, ticket: Ticket, ending: Ending) {
        let deadline = self.deadline(batch.now, 0);
        let mut forwards = self.inflight.forwards.lock();
        let Some(forward) = forwards.find(ticket) else { return };
        let peer = forward.peer;
        let Some(abroad) = &forward.abroad else { return };
        if abroad.is_there() {
            forward.end(ending, deadline);
            drop(forwards);
            let message = Message::FwdEnd { id: ticket.number(), ending: ending.code() };
            batch.to(peer).send(&message);
        } else if let Some(forward) = forwards.remove(ticket) {
            drop(forwards);
            end_abroad(batch, forward.reply_to, forward.abroad.as_deref(), ending);
        }
    }

    /// The node that a request was forwarded to has not served it and will not.
    pub(super) fn forward_unserved(&self, batch: &mut Batch, ticket: Ticket) {
        let mut forwards = self.inflight.forwards.lock();
        let Some(forward) = forwards.find(ticket) else { return };
        let known = Message::FwdEnd { id: ticket.number(), ending: Ending::Gone.code() };
        batch.to(forward.peer).send(&known);
        let Some(abroad) = &mut forward.abroad else { return };
        match abroad.ending {
            None => {
                abroad.unserved = Some(Again::Soon);
                forward.deadline = FOREVER;
            }
            Some(ending) => {
                if let Some(forward) = forwards.remove(ticket) {
                    drop(forwards);
                    end_abroad(batch, forward.reply_to, forward.abroad.as_deref(), ending);
                }
            }
        }
    }

    /// `peer` is lost. Who waited there for a key waits on with whoever coordinates next, as a client would ask
    /// again whose connection broke.
    pub(super) fn lose_waits_abroad(&self, peer: PeerIndex) {
        let mut forwards = self.inflight.forwards.lock();
        let waits = |forward: &Forwarded| {
            let abroad = forward.abroad.as_ref();
            forward.is_with(peer) && abroad.is_some_and(|abroad| abroad.ending.is_none())
        };
        for ticket in forwards.tickets(waits) {
            if let Some(forward) = forwards.find(ticket)
                && let Some(abroad) = &mut forward.abroad
            {
                abroad.unserved = Some(Again::Soon);
                forward.deadline = FOREVER;
            }
        }
    }

    /// A peer calls the end of a request that it forwarded.
    pub(in crate::node) fn forward_ended(
        &self,
        batch: &mut Batch,
        peer: PeerIndex,
        id: u64,
        ending: u8,
    ) {
        let wait = {
            let mut table = self.waiting.table.lock();
            table.released.remove(&(peer, id));
            table.forwarded.get(&(peer, id)).copied()
        };
        // If it was served meanwhile the reply is on its way; if it is yet to come, so is this again.
        if let (Some(wait), Some(ending)) = (wait, Ending::of(ending))
            && let Some((reply_to, reply)) = self.waiting.end(wait, ending)
        {
            batch.settle(reply_to, FwdStatus::Ok, reply);
        }
    }

    /// The link to `peer` broke: whoever waits here for its clients is gone.
    pub(in crate::node) fn waits_lost(&self, peer: PeerIndex) {
        let from_peer =
            |kept: &Kept| matches!(kept.reply_to, ReplyTo::Peer { peer: p, .. } if p == peer);
        let lost = self.waiting.table.lock().waits.numbers(from_peer);
        for id in lost {
            // What runs is served, or leaves when it finds nothing.
            self.waiting.end(id, Ending::Gone);
        }
    }

    /// What is due with every tick: ends that peers may not have heard of, requests that wait where
    /// nobody will serve them, and reads whose coordinator is lost.
    pub(in crate::node) fn tend_waits(&self, batch: &mut Batch) {
        self.tell_ends(batch);
        self.ask_again(batch);
        self.read_again(batch);
        if self.waiting.any() {
            self.move_waits(batch);
        }
    }

    /// An end that overtook its request found nobody, so it is told until there is an answer.
    fn tell_ends(&self, batch: &mut Batch) {
        let mut forwards = self.inflight.forwards.lock();
        let ended = forwards.tickets(|forward| {
            let ended = |abroad: &Abroad| abroad.ending.is_some() && abroad.is_there();
            forward.abroad.as_deref().is_some_and(ended)
        });
        for ticket in ended {
            let Some(forward) = forwards.find(ticket) else { continue };
            let ending = forward.abroad.as_ref().and_then(|abroad| abroad.ending);
            let Some(ending) = ending else { continue };
            let message = Message::FwdEnd { id: ticket.number(), ending: ending.code() };
            batch.to(forward.peer).send(&message);
        }
    }

    /// Runs requests anew that another node has not served.
    fn ask_again(&self, batch: &mut Batch) {
        let turn: Vec<_> = {
            let mut forwards = self.inflight.forwards.lock();
            let unserved = |forward: &Forwarded| {
                forward.abroad.as_ref().is_some_and(|abroad| !abroad.is_there())
            };
            let mut turn = Vec::new();
            for ticket in forwards.tickets(unserved) {
                let Some(abroad) = forwards.find(ticket).and_then(|f| f.abroad.as_mut()) else {
                    continue;
                };
                match abroad.unserved {
                    Some(Again::Soon) => abroad.unserved = Some(Again::Now),
                    _ => turn.extend(forwards.remove(ticket)),
                }
            }
            turn
        };
        for forward in turn {
            if let Some(abroad) = forward.abroad {
                self.execute_anew(batch, &abroad.request, forward.reply_to);
            }
        }
    }

    /// Requests whose vnode another node coordinates by now go there. Those whose keys go to another ring are refused.
    fn move_waits(&self, batch: &mut Batch) {
        let may_shift = !self.cluster.homes().is_plain();
        let moved = |kept: &Kept| {
            kept.coordinator != self.cluster.routes.standing(kept.vnode).coordinator
                || may_shift && kept.request.with(|request| self.cluster.is_shifting(request))
        };
        for kept in self.waiting.take(moved) {
            match kept.reply_to {
                ReplyTo::Peer { .. } => {
                    batch.settle(kept.reply_to, FwdStatus::Unserved, ReplyBytes::new());
                }
                reply_to => self.execute_anew(batch, &kept.request, reply_to),
            }
        }
    }

    fn execute_anew(&self, batch: &mut Batch, request: &KeptRequest, reply_to: ReplyTo) {
        let mut reply_to = Some(reply_to);
        let mut out = Reply::new(request.protocol);
        let take = || reply_to.take().expect("who asked is named once");
        let outcome = request.with(|request| self.execute(batch, request, &mut out, take));
        if let (Outcome::Replied(status), Some(reply_to)) = (outcome, reply_to) {
            batch.settle(reply_to, status, ReplyBytes::from_slice(&out.bytes));
        }
    }

    /// This node stops: whoever waits here for other nodes' clients must look elsewhere. Waits a
    /// moment until their nodes know: the goodbye, which comes on another connection, ends the links.
    pub(in crate::node) async fn release_waits(&self) {
        let mut batch = self.batch();
        self.begin(&mut batch);
        let from_peers = |kept: &Kept| matches!(kept.reply_to, ReplyTo::Peer { .. });
        for kept in self.waiting.take(from_peers) {
            if let ReplyTo::Peer { peer, id } = kept.reply_to {
                self.waiting.table.lock().released.insert((peer, id));
            }
            batch.settle(kept.reply_to, FwdStatus::Unserved, ReplyBytes::new());
        }
        self.flush(&mut batch);
        let deadline = Instant::now() + RELEASE_WAIT;
        while !self.waiting.table.lock().released.is_empty() && Instant::now() < deadline {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    }
}

/// No deadline.
pub(super) const FOREVER: UnixMs = UnixMs(u64::MAX);

/// Answers a request whose wait has ended.
pub(super) fn end(batch: &mut Batch, reply_to: ReplyTo, protocol: Protocol, ending: Ending) {
    let reply = ending.reply(protocol);
    batch.settle(reply_to, FwdStatus::Ok, ReplyBytes::from_slice(&reply.bytes));
}

fn end_abroad(batch: &mut Batch, reply_to: ReplyTo, abroad: Option<&Abroad>, ending: Ending) {
    if let Some(abroad) = abroad {
        end(batch, reply_to, abroad.request.protocol, ending);
    }
}
