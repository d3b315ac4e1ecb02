//! Requests that come while it changes who coordinates.
//!
//! A node that comes ([`crate::coordinator::handover`]) holds what others send it until all have stepped back. One
//! that stops holds what its clients send until all that it did is on its way, and its peers are told. Where a
//! coordinator dies, whoever sent its requests keeps those that come until that one is back, or another has taken
//! over. Nobody is answered an error for it, and nothing is run at two places.
//!
//! A new topology can name another coordinator for the main ring while the old one is alive, and
//! nodes apply it at different times. So each node *pauses* requests while it switches, until the
//! old coordinator has switched too and its last writes have arrived ([`crate::node::adoption`]).

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};
use std::{mem, ptr};

use parking_lot::Mutex;

use crate::base::id::VnodeId;
use crate::base::time::UnixMs;
use crate::command::row::flags::Flag;
use crate::command::row::spec::Keyed;
use crate::coordinator::admission::{Asked, Fate, Refused};
use crate::coordinator::waiting::Ending;
use crate::node::channels::watching::Hearer;
use crate::node::cluster::Cluster;
use crate::node::cluster::handover::Word;
use crate::node::task::batch::{Batch, PeerIndex, ReplyTo};
use crate::node::task::replies::{Replies, ReplyBytes};
use crate::node::task::waits::{WaitsAt, session_of};
use crate::node::task::{KeptRequest, Outcome, Request, Task};
use crate::peer::message::FwdStatus;
use crate::resp::reply::Reply;

use super::Requests;
use super::execute::{FWD_PART, FWD_PASSED_ON, FWD_STAND_IN};
use super::lasting::with_caller;
use super::waiting::end;

/// How often it is looked whether all that began before has left.
const LOOK_EVERY: Duration = Duration::from_millis(1);

/// What peers sent before they heard that this node leaves has come by then.
const QUIET: Duration = Duration::from_millis(20);

/// A request that waits until it is known who coordinates.
#[derive(Debug)]
struct Held {
    request: KeptRequest,
    vnode: VnodeId,
    run: Keyed,
    /// Those of [`super::execute`].
    flags: u8,
    reply_to: ReplyTo,
    deadline: UnixMs,
}

/// See the head of this file.
#[derive(Debug, Default)]
pub(super) struct Standby {
    /// In the order in which they came.
    held: Mutex<VecDeque<Held>>,
    /// Of these vnodes some wait for a coordinator that is out of reach. Locked behind `held`.
    awaited: Mutex<HashSet<VnodeId>>,
    /// Whether there are any.
    awaits: AtomicBool,
    /// Whether all requests wait for a topology switch. Cleared only while `held` is locked.
    is_paused: AtomicBool,
}

/// Why a peer sent a request with these flags.
const fn asked_by(flags: u8) -> Asked {
    match flags {
        _ if flags & FWD_STAND_IN != 0 => Asked::StandsIn,
        _ if flags & FWD_PASSED_ON != 0 => Asked::PassedOn,
        _ => Asked::Coordinates,
    }
}

impl Requests {
    /// Keeps a request while this node stands by or begins to leave; else `reply_to` is handed back.
    pub(in crate::node) fn hold(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        flags: u8,
        reply_to: ReplyTo,
    ) -> Result<(), ReplyTo> {
        let mut held = self.standby.held.lock();
        if !self.must_hold() {
            return Err(reply_to);
        }
        self.keep(&mut held, batch, task, flags, reply_to);
        Ok(())
    }

    fn keep(
        &self,
        held: &mut VecDeque<Held>,
        batch: &mut Batch,
        task: Task<'_, '_>,
        flags: u8,
        reply_to: ReplyTo,
    ) {
        let Task { request, vnode, run } = task;
        if request.spec.flags.has(Flag::Blocking)
            && let Some(replies) = session_of(&reply_to)
            && let Some(ending) = replies.wait_at(WaitsAt::Nowhere)
        {
            return end(batch, reply_to, request.protocol, ending);
        }
        let deadline = self.deadline(batch.now, request.size());
        let request = KeptRequest::of(request);
        held.push_back(Held { request, vnode, run, flags, reply_to, deadline });
    }

    /// The end of a request is called that a connection waits with, and that is kept here.
    pub(super) fn end_kept(&self, batch: &mut Batch, of: &Replies, ending: Ending) {
        let mut held = self.standby.held.lock();
        let is_it = |held: &Held| {
            held.request.spec.flags.has(Flag::Blocking)
                && session_of(&held.reply_to).is_some_and(|replies| ptr::eq(&*replies, of))
        };
        // If it is on its way, it hears of it at the next place.
        if let Some(held) = held.iter().position(is_it).and_then(|place| held.remove(place)) {
            end(batch, held.reply_to, held.request.protocol, ending);
        }
    }

    /// Keeps a request until its coordinator is in reach, or it is another one.
    pub(super) fn await_coordinator(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        flags: u8,
        reply_to: ReplyTo,
    ) -> Outcome {
        let mut held = self.standby.held.lock();
        self.standby.awaited.lock().insert(task.vnode);
        self.standby.awaits.store(true, Ordering::Release);
        self.keep(&mut held, batch, task, flags, reply_to);
        Outcome::Pending
    }

    /// Whether earlier requests for keys of `vnode` wait like that: who comes later does not pass them.
    pub(super) fn others_await(&self, vnode: VnodeId) -> bool {
        let standby = &self.standby;
        self.is_paused()
            || standby.awaits.load(Ordering::Relaxed) && standby.awaited.lock().contains(&vnode)
    }

    #[inline]
    fn is_paused(&self) -> bool {
        self.standby.is_paused.load(Ordering::Acquire)
    }

    /// Queues requests until [`Requests::resume`].
    pub(in crate::node) fn pause(&self) {
        self.standby.is_paused.store(true, Ordering::Release);
    }

    /// Runs the requests that were queued during the pause, in order, and ends it.
    pub(in crate::node) fn resume(self: &Arc<Self>) {
        if !self.is_paused() {
            return;
        }
        let end_pause = || self.standby.is_paused.store(false, Ordering::Release);
        if self.cluster.stands_by() || self.cluster.is_leaving() {
            // The handover that is in progress runs them when it ends.
            let _held = self.standby.held.lock();
            return end_pause();
        }
        let mut batch = self.batch();
        self.begin(&mut batch);
        self.tend_awaited(&mut batch, end_pause);
        self.conclude_later(batch);
    }

    /// Whether it still waits for a coordinator that is out of reach.
    fn is_awaited(&self, held: &Held) -> bool {
        let fate = |request: &Request<'_>| {
            let admission = self.cluster.admission_for(request);
            match held.reply_to.peer() {
                Some(_) => admission.of_peer(held.vnode, &request.wish(), asked_by(held.flags)),
                None => admission.of_client(held.vnode, &request.wish()),
            }
        };
        held.request.with(|request| fate(request)) == Fate::Refused(Refused::Awaited)
    }

    /// Runs those whose coordinator is known again, and behind them what comes meanwhile. `drained`
    /// is called when none is left, before another can be queued.
    fn tend_awaited(&self, batch: &mut Batch, drained: impl FnOnce()) {
        loop {
            let ready: VecDeque<Held> = {
                let mut held = self.standby.held.lock();
                let all = mem::take(&mut *held).into_iter();
                let keeps = |held: &Held| held.deadline > batch.now && self.is_awaited(held);
                let (still, ready) = all.partition(keeps);
                *held = still;
                if ready.is_empty() {
                    let awaited: HashSet<VnodeId> = held.iter().map(|held| held.vnode).collect();
                    self.standby.awaits.store(!awaited.is_empty(), Ordering::Release);
                    *self.standby.awaited.lock() = awaited;
                    return drained();
                }
                ready
            };
            ready.into_iter().for_each(|held| self.run_held(batch, held));
        }
    }

    /// Sends a request to who coordinates, once that one has heard that this node leaves.
    pub(super) fn hold_or_forward(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        to: PeerIndex,
        flags: u8,
        reply_to: ReplyTo,
    ) -> Outcome {
        match self.hold(batch, task, flags, reply_to) {
            Ok(()) => Outcome::Pending,
            Err(reply_to) => {
                let vnode = Some(task.vnode);
                self.forward(batch, task.request, vnode, to, flags, || reply_to)
            }
        }
    }

    /// Runs a request that a peer sent here, passes it on, or keeps it until it is known who coordinates.
    pub(in crate::node) fn execute_for_peer(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        flags: u8,
        out: &mut Reply,
        reply_to: ReplyTo,
    ) -> Outcome {
        let is_blocking = task.request.spec.flags.has(Flag::Blocking);
        let is_paused = self.is_paused();
        if is_paused && is_blocking {
            // The sender routes it again.
            return Outcome::Replied(FwdStatus::Unserved);
        }
        // The sender went by the previous topology, so the request may need another hop.
        let flags = if is_paused { flags & !FWD_PASSED_ON } else { flags };
        if self.must_hold() && !is_blocking && flags & FWD_STAND_IN == 0 {
            return match self.hold(batch, task, flags, reply_to) {
                Ok(()) => Outcome::Pending,
                Err(reply_to) => self.serve_peer(batch, task, flags, out, || reply_to),
            };
        }
        self.serve_peer(batch, task, flags, out, || reply_to)
    }

    fn serve_peer(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        flags: u8,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
    ) -> Outcome {
        let Task { request, vnode, .. } = task;
        match self.cluster.admission_for(request).of_peer(vnode, &request.wish(), asked_by(flags)) {
            Fate::Here | Fate::Read => self.coordinate(batch, task, out, reply_to),
            // Who sent it looks again who coordinates.
            Fate::Forward { .. } | Fate::Refused(_) if request.spec.flags.has(Flag::Blocking) => {
                Outcome::Replied(FwdStatus::Unserved)
            }
            Fate::Forward { to, .. } => {
                let flags = flags & FWD_PART | FWD_PASSED_ON;
                self.forward(batch, request, Some(vnode), to, flags, reply_to)
            }
            Fate::Refused(Refused::Awaited) => {
                self.await_coordinator(batch, task, flags, reply_to())
            }
            Fate::Refused(refused) => self.turn_away(out, refused),
        }
    }

    fn must_hold(&self) -> bool {
        self.cluster.stands_by() || self.cluster.is_leaving() || self.is_paused()
    }

    /// Looks whether this node waits for anybody still, and runs what waited for that.
    pub(in crate::node) fn tend_held(&self, batch: &mut Batch) {
        if self.cluster.stands_by() {
            let others = self.cluster.still_to_step_back();
            if others.is_empty() {
                return self.take_over(batch);
            }
            // It is said with the next word that is due, too; this is for one that was not heard.
            for peer in others {
                self.links.tell_word(peer, self.cluster.word_to(peer, &self.engine));
            }
        }
        if !self.must_hold() {
            return self.tend_awaited(batch, || ());
        }
        let late: VecDeque<Held> = {
            let mut held = self.standby.held.lock();
            let all = mem::take(&mut *held).into_iter();
            let (late, still) = all.partition(|held| held.deadline <= batch.now);
            *held = still;
            late
        };
        for held in late {
            let mut reply = Reply::new(held.request.protocol);
            self.turn_away(&mut reply, Refused::Changing);
            let reply = ReplyBytes::from_slice(&reply.bytes);
            batch.settle(held.reply_to, FwdStatus::NotRun, reply);
        }
    }

    /// `peer` has stepped back, or is gone.
    pub(in crate::node) fn hear_stepped_back(&self, batch: &mut Batch, peer: PeerIndex) {
        if self.cluster.hear_stepped_back(peer) {
            self.take_over(batch);
        }
    }

    /// `peer` takes nothing of those of `lost` any more, or is gone itself: others may take their places.
    pub(in crate::node) fn hear_unfollowed(
        &self,
        batch: &mut Batch,
        peer: PeerIndex,
        lost: impl Iterator<Item = PeerIndex>,
    ) {
        if self.cluster.hear_unfollowed(peer, lost) && !self.must_hold() {
            self.tend_awaited(batch, || ());
        }
    }

    /// Coordinates from now on.
    fn take_over(&self, batch: &mut Batch) {
        self.cluster.steer_own(&self.engine);
        self.serve_held(batch, Cluster::end_standby);
    }

    /// Runs what was held, and behind that what comes meanwhile. When nothing is left, nothing is held any more.
    fn serve_held(&self, batch: &mut Batch, end: impl FnOnce(&Cluster)) {
        loop {
            let held = {
                let mut held = self.standby.held.lock();
                if held.is_empty() {
                    return end(&self.cluster);
                }
                mem::take(&mut *held)
            };
            held.into_iter().for_each(|held| self.run_held(batch, held));
        }
    }

    fn run_held(&self, batch: &mut Batch, held: Held) {
        let Held { request, vnode, run, flags, reply_to, .. } = held;
        let mut reply = Reply::new(request.protocol);
        batch.asker = reply_to.peer();
        let caller = Hearer::of(&reply_to);
        let mut reply_to = Some(reply_to);
        let take = || reply_to.take().expect("who asked is named once");
        let run_now = |batch: &mut Batch, request: &Request<'_>| {
            let admission = self.cluster.admission_for(request);
            let task = Task { request, vnode, run };
            if batch.asker.is_some() {
                return match admission.of_peer(vnode, &request.wish(), asked_by(flags)) {
                    // It has waited long enough.
                    Fate::Refused(refused) => self.turn_away(&mut reply, refused),
                    _ => self.serve_peer(batch, task, flags, &mut reply, take),
                };
            }
            match admission.of_client(vnode, &request.wish()) {
                Fate::Here => self.coordinate(batch, task, &mut reply, take),
                Fate::Forward { to, stands_in: false } => {
                    self.forward(batch, request, Some(vnode), to, flags, take)
                }
                Fate::Refused(refused) => self.turn_away(&mut reply, refused),
                _ => self.execute_at(batch, task, flags, &mut reply, take),
            }
        };
        let outcome = request
            .with(|request| with_caller(batch, caller.as_ref(), |batch| run_now(batch, request)));
        batch.asker = None;
        if let (Outcome::Replied(status), Some(reply_to)) = (outcome, reply_to) {
            batch.settle(reply_to, status, ReplyBytes::from_slice(&reply.bytes));
        }
    }

    /// Waits until all that began here before now is in the streams.
    async fn outlast_batches(&self) {
        let mut before = loop {
            match self.stays.turn() {
                Some(before) => break before,
                None => tokio::time::sleep(LOOK_EVERY).await,
            }
        };
        while !self.stays.have_left(&mut before) {
            tokio::time::sleep(LOOK_EVERY).await;
        }
    }

    /// Waits until nothing is under way here any more that began before.
    pub(in crate::node) async fn outlast_requests(&self) {
        self.outlast_batches().await;
        let mut writes = self.inflight.awaited.lock().tickets(|_| true);
        let mut operations = self.operations.0.lock().tickets(|_| true);
        while !writes.is_empty() || !operations.is_empty() {
            tokio::time::sleep(LOOK_EVERY).await;
            writes.retain(|&ticket| self.inflight.awaited.lock().find(ticket).is_some());
            operations.retain(|&ticket| self.operations.0.lock().find(ticket).is_some());
        }
    }

    /// Tells `peer`, who coordinates again, when nothing is under way here any more that it coordinates.
    pub(in crate::node) fn step_back(self: &Arc<Self>, peer: PeerIndex) {
        let node = self.clone();
        tokio::spawn(async move {
            node.outlast_batches().await;
            node.channels.hand_over_watermarks(peer);
            let word = node.cluster.word_to(peer, &node.engine);
            node.links.tell_word(peer, Word { stepped_back: true, ..word });
        });
    }

    /// This node stops: others coordinate from now on, after all that it did.
    pub(in crate::node) async fn leave(&self) {
        if self.cluster.routes.members() < 2 {
            return;
        }
        self.cluster.begin_to_leave(&self.engine);
        self.outlast_batches().await;
        self.cluster.tell_of_leaving();
        self.links.tell_status(&self.engine);
        let mut batch = self.batch();
        self.begin(&mut batch);
        self.serve_held(&mut batch, Cluster::has_left);
        // Whoever waits is told by the next deadline.
        let _ = self.conclude(&mut batch).await;
        self.outlast_peers().await;
    }

    /// Waits until all that peers sent here is answered, or will not be in time.
    async fn outlast_peers(&self) {
        let mut quiet_since = Instant::now();
        let deadline = quiet_since + Duration::from_millis(self.request_timeout_ms.into());
        while quiet_since.elapsed() < QUIET && Instant::now() < deadline {
            tokio::time::sleep(LOOK_EVERY).await;
            if self.owes_answers() {
                quiet_since = Instant::now();
            }
        }
    }
}
