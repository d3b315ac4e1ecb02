//! What is under way with peers: writes that wait for acknowledgements, and requests that another node runs.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::base::time::UnixMs;
use crate::coordinator::tally::Verdict;
use crate::node::links::awaiting::{Decided, Waiting};
use crate::node::task::batch::{Awaited, Batch, PeerIndex, ReplyTo, Waiter};
use crate::node::task::forwarded::Forwarded;
use crate::node::task::replies::{LOST, Replies, ReplyBytes};
use crate::node::task::slab::{Slab, Ticket};
use crate::node::task::waits::session_of;
use crate::peer::message::FwdStatus;

use super::Requests;

/// However its peer answers others, a request is given up so long after its deadline: a node whose log
/// fails tells nobody what a batch came to.
const QUEUE_MS_MAX: u64 = 60_000;

/// See the head of this file.
#[derive(Debug, Default)]
pub(in crate::node) struct Inflight {
    pub(in crate::node) awaited: Mutex<Slab<Awaited>>,
    pub(in crate::node) forwards: Mutex<Slab<Forwarded>>,
    /// Whether no write is passed on any more; read and written under the lock of `forwards`.
    pub(super) is_parting: AtomicBool,
}

type Settled = SmallVec<[(Awaited, Verdict); 32]>;

fn bytes(text: &str) -> ReplyBytes {
    let mut bytes = ReplyBytes::new();
    bytes.push(b'-');
    bytes.extend_from_slice(text.as_bytes());
    bytes.extend_from_slice(b"\r\n");
    bytes
}

/// The reply of a write that ran, and is not known to be held by W replicas.
pub(super) fn uncertain() -> ReplyBytes {
    bytes("UNCERTAIN too few replicas confirmed the write in time, it may have been done")
}

/// The reply where the log does not hold what was done, or what was seen.
fn not_logged() -> ReplyBytes {
    bytes("UNCERTAIN this node's log could not be written, it may have been done")
}

impl Requests {
    /// Sends what the batch gathered: at most one append a peer, one wake-up a connection.
    pub fn flush(&self, batch: &mut Batch) {
        batch.looked.settle(&self.metrics);
        self.channels.speak(batch);
        self.slow.watch(batch);
        let tickets: SmallVec<[Ticket; 32]> = if batch.awaited.is_empty() {
            SmallVec::new()
        } else {
            let mut awaited = self.inflight.awaited.lock();
            batch.awaited.drain(..).map(|write| awaited.insert(write)).collect()
        };
        let mut again = false;
        for peer in 0..batch.outgoing.len() {
            if !batch.outgoing[peer].frames.is_empty() {
                again |= !self.send(batch, peer as PeerIndex, &tickets);
            }
        }
        if again {
            // What was lost may have settled requests whose replies go to other peers.
            self.flush(batch);
        }
        batch.leaving.errors().for_each(|error| self.metrics.note_error(error));
        batch.leaving.leave();
        self.channels.deliver(batch);
        batch.stay.leave();
    }

    /// Drops what the batch gathered, because the log does not hold what was done: whoever waits in
    /// another connection is told that nobody knows, and what peers miss comes with the next exchange.
    pub(in crate::node) fn abandon(&self, batch: &mut Batch) {
        batch.looked.settle(&self.metrics);
        for write in std::mem::take(&mut batch.awaited) {
            batch.settle(write.reply_to, FwdStatus::Uncertain, not_logged());
        }
        batch.leaving.abandon(&not_logged());
        batch.posts.clear();
        batch.spoken.clear();
        for peer in 0..batch.outgoing.len() as PeerIndex {
            let outgoing = std::mem::take(batch.to(peer));
            if outgoing.reps > 0 {
                self.links.missed(peer);
            }
        }
        batch.stay.leave();
    }

    /// Appends what leaves for one peer to its link; `false` if that failed.
    fn send(&self, batch: &mut Batch, peer: PeerIndex, tickets: &[Ticket]) -> bool {
        let mut outgoing = std::mem::take(batch.to(peer));
        let resolve = |waiter: Waiter| match waiter {
            Waiter::Fresh(nth) => Waiting::Write(tickets[nth]),
            Waiter::Quorum(ticket) => Waiting::Quorum(ticket),
        };
        let sent = self.links.append(peer, &mut outgoing, resolve);
        if !sent {
            let lost: SmallVec<[(Waiting, u8); 32]> =
                outgoing.waits.iter().map(|wait| (resolve(wait.waiter), wait.place)).collect();
            self.lose(batch, peer, &lost);
            self.lose_forwards(batch, peer);
        }
        outgoing.frames.clear();
        outgoing.reps = 0;
        outgoing.is_awaited = false;
        outgoing.waits.clear();
        // Losses may have put more into this peer's buffer: replies that cannot reach it.
        *batch.to(peer) = outgoing;
        sent
    }

    /// Whether a write that ran here waits for acknowledgements, or a peer for what was passed on.
    pub(super) fn owes_answers(&self) -> bool {
        let is_passed_on = |forward: &Forwarded| forward.reply_to.peer().is_some();
        !self.inflight.awaited.lock().is_empty()
            || !self.inflight.forwards.lock().tickets(is_passed_on).is_empty()
    }

    /// From now on no write is passed on, or they are again. Whether none is, and all that were are answered, but for
    /// those that wait for a key.
    pub(in crate::node) fn part(&self, is_parting: bool) -> bool {
        let forwards = self.inflight.forwards.lock();
        self.inflight.is_parting.store(is_parting, Ordering::Relaxed);
        is_parting && forwards.tickets(|one| one.writes && one.abroad.is_none()).is_empty()
    }

    /// `peer` holds every change of the stream up to `upto`, `but` for some. Whether it has caught up by
    /// that.
    pub(in crate::node) fn acknowledged(
        &self,
        batch: &mut Batch,
        peer: PeerIndex,
        upto: u64,
        but: &[u64],
    ) -> bool {
        let mut decided = Decided::default();
        let has_caught_up = self.links.acknowledge(peer, upto, but, batch.now, &mut decided);
        if !decided.lost.is_empty() {
            self.lose(batch, peer, &decided.lost);
        }
        let mut settled = Settled::new();
        {
            let mut awaited = self.inflight.awaited.lock();
            for &(waiting, place) in &decided.held {
                if let Waiting::Write(ticket) = waiting {
                    let verdict = |write: &mut Awaited| write.tally.ack(usize::from(place));
                    judge(&mut awaited, ticket, verdict, &mut settled);
                }
            }
        }
        self.settle_writes(batch, settled);
        for (waiting, _) in decided.held {
            if let Waiting::Quorum(ticket) = waiting {
                self.quorum_acknowledged(batch, ticket, peer);
            }
        }
        has_caught_up
    }

    /// Nothing will come from `peer` any more for anyone who waits in its stream.
    pub(in crate::node) fn stream_lost(&self, batch: &mut Batch, peer: PeerIndex) {
        let lost = self.links.give_up_waiting(peer);
        self.lose(batch, peer, &lost);
        self.lose_forwards(batch, peer);
        self.read_again(batch);
    }

    /// Nobody knows what became of writes; reads are run again with the next tick, if not before.
    fn lose_forwards(&self, batch: &mut Batch, peer: PeerIndex) {
        self.lose_reads(peer);
        self.lose_waits_abroad(peer);
        self.fail_forwards(batch, |_, forward| forward.is_with(peer) && !forward.is_lost());
    }

    fn lose(&self, batch: &mut Batch, peer: PeerIndex, lost: &[(Waiting, u8)]) {
        let mut settled = Settled::new();
        {
            let mut awaited = self.inflight.awaited.lock();
            for &(waiting, place) in lost {
                if let Waiting::Write(ticket) = waiting {
                    let verdict = |write: &mut Awaited| write.tally.lost(usize::from(place));
                    judge(&mut awaited, ticket, verdict, &mut settled);
                }
            }
        }
        self.settle_writes(batch, settled);
        for &(waiting, _) in lost {
            if let Waiting::Quorum(ticket) = waiting {
                self.quorum_lost(batch, ticket, peer);
            }
        }
    }

    fn settle_writes(&self, batch: &mut Batch, settled: Settled) {
        for (write, verdict) in settled {
            match verdict {
                Verdict::Reached => batch.settle(write.reply_to, FwdStatus::Ok, write.reply),
                _ => {
                    let writes =
                        if let ReplyTo::Convoy { count, .. } = write.reply_to { count } else { 1 };
                    self.metrics.uncertain.add(writes.into());
                    batch.settle(write.reply_to, FwdStatus::Uncertain, uncertain());
                }
            }
        }
    }

    /// Answers forwarded requests that will get no reply.
    fn fail_forwards(&self, batch: &mut Batch, which: impl Fn(UnixMs, &Forwarded) -> bool) {
        let now = batch.now;
        let failed: Vec<Forwarded> = {
            let mut forwards = self.inflight.forwards.lock();
            let tickets = forwards.tickets(|forward| which(now, forward));
            tickets.into_iter().filter_map(|ticket| forwards.remove(ticket)).collect()
        };
        for forward in failed {
            if forward.writes {
                self.metrics.uncertain.bump();
                batch.settle(forward.reply_to, FwdStatus::Uncertain, ReplyBytes::from_slice(LOST));
            } else {
                self.metrics.tryagain.bump();
                let text = "TRYAGAIN the coordinator did not answer, nothing was done";
                batch.settle(forward.reply_to, FwdStatus::NotRun, bytes(text));
            }
        }
    }

    /// A forwarded request's reply has come.
    pub(in crate::node) fn forward_answered(
        &self,
        batch: &mut Batch,
        id: u64,
        status: FwdStatus,
        reply: &[u8],
    ) {
        if status == FwdStatus::Unserved {
            return self.forward_unserved(batch, Ticket::of(id));
        }
        let forward = self.inflight.forwards.lock().remove(Ticket::of(id));
        if let Some(forward) = forward {
            if let Some(detour) = &forward.detour {
                batch.forwards.took_ms.push(batch.moment.since(detour.since));
            }
            if batch.notices.is_tracked {
                batch.notices.answered.extend(session_of(&forward.reply_to).map(|who| (id, who)));
            }
            batch.settle(forward.reply_to, status, ReplyBytes::from_slice(reply));
        }
    }

    /// The connection whose request a peer tells of by its number, if it does.
    pub(in crate::node) fn asker_of(&self, batch: &Batch, number: &[u8]) -> Option<Arc<Replies>> {
        let id = u64::from_le_bytes(number.try_into().ok()?);
        let answered = batch.notices.answered.iter().find(|(other, _)| *other == id);
        answered.map(|(_, who)| who.clone()).or_else(|| {
            let mut forwards = self.inflight.forwards.lock();
            forwards.find(Ticket::of(id)).and_then(|forward| session_of(&forward.reply_to))
        })
    }

    /// Gives up what has waited too long for somebody who is silent. Where a long queue moves, its end
    /// is waited for.
    pub(in crate::node) fn expire_inflight(&self, batch: &mut Batch) {
        let now = batch.now;
        let mut late = self.inflight.awaited.lock().tickets(|write| write.deadline <= now);
        if !late.is_empty() {
            let moving = self.links.waiting_in_moving_streams(now, |waiting| match waiting {
                Waiting::Write(ticket) => Some(ticket),
                Waiting::Quorum(_) => None,
            });
            late.retain(|ticket| !moving.contains(ticket));
        }
        let mut settled = Settled::new();
        {
            let mut awaited = self.inflight.awaited.lock();
            for ticket in late {
                settled.extend(awaited.remove(ticket).map(|write| (write, Verdict::Failed)));
            }
        }
        self.settle_writes(batch, settled);
        self.fail_forwards(batch, |now, forward| {
            forward.deadline <= now && !self.links.answers(forward.peer, now)
                || forward.deadline.0.saturating_add(QUEUE_MS_MAX) <= now.0
        });
    }

    /// The operations that wait for a peer which confirms one change after the other.
    pub(super) fn operations_in_moving_streams(&self, now: UnixMs) -> HashSet<Ticket> {
        self.links.waiting_in_moving_streams(now, |waiting| match waiting {
            Waiting::Quorum(ticket) => Some(ticket),
            Waiting::Write(_) => None,
        })
    }
}

fn judge(
    awaited: &mut Slab<Awaited>,
    ticket: Ticket,
    verdict: impl FnOnce(&mut Awaited) -> Verdict,
    settled: &mut Settled,
) {
    // A write that is settled already has left its place.
    let Some(verdict) = awaited.find(ticket).map(verdict) else { return };
    if matches!(verdict, Verdict::Reached | Verdict::Failed) {
        settled.extend(awaited.remove(ticket).map(|write| (write, verdict)));
    }
}
