//! Requests that wait: for values on disk, for room at other nodes ([`crate::node::links::room`]), or for
//! a thread that may take long ([`super::beside`]).
//!
//! A command that touches a cold value is void (see [`crate::value::view::Missing`]): the node
//! brings the value into memory and runs it again. What the system has in its page cache is
//! brought at once; otherwise the request is parked, a thread that may wait reads, and runs it.
//!
//! ```text
//!  run ─► missed ─► page cache? ─ yes ─► warm ─► run again
//!                       │ no
//!                       ▼
//!                  parked in the queue of each of its keys
//!                       │ first in all of them
//!                       ▼
//!              reading thread: warm ─► run ─► conclude ─► the next of those queues
//! ```
//!
//! Invariant: requests for one key run in the order in which they came here, parked or not; so
//! concurrent readers of a cold key cost one read, and other keys' requests pass by.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::Mutex;
use smallvec::SmallVec;

use crate::base::id::VnodeId;
use crate::command::row::spec::{Keyed, Run, Spec};
use crate::node::channels::watching::Hearer;
use crate::node::links::room::Wanted;
use crate::node::task::batch::{Batch, ReplyTo};
use crate::node::task::replies::ReplyBytes;
use crate::node::task::{KeptRequest, Missed, Outcome, Request, Task, keys_of, refuse};
use crate::peer::message::FwdStatus;
use crate::resp::reply::Reply;

use super::Requests;
use super::long::Holder;

/// A request that waits.
#[derive(Debug)]
struct Parked {
    pub(in crate::node) request: KeptRequest,
    run: Keyed,
    pub(in crate::node) vnode: VnodeId,
    keys: SmallVec<[Vec<u8>; 1]>,
    missed: Mutex<Missed>,
    /// What there must be room for before it runs, if anything.
    wanted: Option<Wanted>,
    size: usize,
    /// What is answered instead, because a script has held the keys for too long.
    busy: Mutex<Option<&'static str>>,
    pub(in crate::node) reply_to: Mutex<Option<ReplyTo>>,
}

type Queue = VecDeque<Arc<Parked>>;

/// See the head of this file.
#[derive(Debug, Default)]
pub(in crate::node) struct ColdRequests {
    parked: AtomicUsize,
    queues: Mutex<HashMap<Vec<u8>, Queue>>,
}

impl ColdRequests {
    /// Whether an earlier request for one of the keys of `request` is parked.
    fn conflicts(&self, request: &Request<'_>) -> bool {
        // Other threads' requests have no order with this one: a stale zero is as good as now.
        !self.is_calm() && {
            let queues = self.queues.lock();
            keys_of(request).any(|key| queues.contains_key(key))
        }
    }

    /// A script begins to hold keys for long: who comes may have to wait.
    pub(super) fn hold(&self) {
        self.parked.fetch_add(1, Ordering::Relaxed);
    }

    /// It is over.
    pub(super) fn release(&self) {
        self.parked.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether anybody waits, or holds keys for long.
    pub(super) fn is_calm(&self) -> bool {
        self.parked.load(Ordering::Relaxed) == 0
    }

    /// Queues a request; whether it is the first for all of its keys.
    fn enter(&self, parked: &Arc<Parked>) -> bool {
        self.parked.fetch_add(1, Ordering::Relaxed);
        let mut queues = self.queues.lock();
        let mut first = true;
        for key in &parked.keys {
            let queue = queues.entry(key.clone()).or_default();
            first &= queue.is_empty();
            queue.push_back(parked.clone());
        }
        first
    }

    /// A request has run; those whose turn it is now.
    fn leave(&self, done: &Parked) -> Vec<Arc<Parked>> {
        let mut queues = self.queues.lock();
        let mut heads: Vec<Arc<Parked>> = Vec::new();
        for key in &done.keys {
            let Some(queue) = queues.get_mut(key) else { continue };
            queue.pop_front();
            match queue.front() {
                Some(next) if heads.iter().any(|head| Arc::ptr_eq(head, next)) => {}
                Some(next) => heads.push(next.clone()),
                None => {
                    queues.remove(key);
                }
            }
        }
        self.parked.fetch_sub(1, Ordering::Relaxed);
        let is_first = |parked: &Arc<Parked>| {
            let first = |key| queues.get(key).and_then(VecDeque::front);
            parked.keys.iter().all(|key| first(key).is_some_and(|head| Arc::ptr_eq(head, parked)))
        };
        heads.retain(is_first);
        heads
    }
}

impl Requests {
    /// Runs `once`; what it misses is brought into memory and it is run again, or the request is
    /// parked until that is done. It is parked, too, while there is no room for what it sends.
    pub(super) fn run_or_park(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        out: &mut Reply,
        reply_to: impl FnOnce() -> ReplyTo,
        mut once: impl FnMut(&mut Batch, &mut Reply) -> Result<Outcome, Missed>,
    ) -> Outcome {
        let Task { request, vnode, .. } = task;
        let (asker, writes) = (batch.asker, request.writes());
        let must_wait = || self.links.is_too_fast(request, vnode) || self.is_long(request, vnode);
        let steps_aside = || asker.is_some() && self.may_take_long(request);
        if self.must_queue(request) || writes && (must_wait() || steps_aside()) {
            if let Some(holder) = self.holder(request).filter(|holder| holder.is_over) {
                return refuse(out, holder.busy);
            }
            return self.park(batch, task, Missed::new(), reply_to());
        }
        let (mark, looked) = (out.bytes.len(), batch.looked);
        match self.engine.run_warm(batch, |batch| once(batch, out)) {
            Ok(Outcome::Replied(_))
                if !writes && self.links.must_put_off(asker, out.bytes.len() - mark) =>
            {
                // It has changed nothing, and looks again when its turn comes.
                out.bytes.truncate(mark);
                batch.looked = looked;
                self.park(batch, task, Missed::new(), reply_to())
            }
            Ok(outcome) => outcome,
            Err(missed) => self.park(batch, task, missed, reply_to()),
        }
    }

    /// Whether an earlier request for one of the keys is parked, or a script holds them for long: this one
    /// must queue behind it.
    pub(super) fn must_queue(&self, request: &Request<'_>) -> bool {
        self.cold.conflicts(request) || self.holder(request).is_some()
    }

    /// What holds the keys of a request, if a script does for long.
    fn holder(&self, request: &Request<'_>) -> Option<Holder> {
        match self.cold.is_calm() {
            true => None,
            false => self.holder_among(request.spec, keys_of(request)),
        }
    }

    fn holder_of(&self, parked: &Parked) -> Option<Holder> {
        self.holder_among(parked.request.spec, parked.keys.iter().map(Vec::as_slice))
    }

    fn holder_among<'k>(
        &self,
        spec: &Spec,
        keys: impl Iterator<Item = &'k [u8]>,
    ) -> Option<Holder> {
        if self.cluster.routes.is_together() && matches!(spec.run, Run::Together(_)) {
            return self.running.holder(|_| true);
        }
        let mut vnodes = keys.map(|key| self.cluster.vnode_of(key));
        vnodes.find_map(|wanted| self.running.holder(|vnode| vnode == wanted))
    }

    /// Parks a request of one vnode until `missed` are in memory, there is room for it and those before
    /// it have run.
    fn park(
        &self,
        batch: &mut Batch,
        task: Task<'_, '_>,
        missed: Missed,
        reply_to: ReplyTo,
    ) -> Outcome {
        let Task { request, vnode, run } = task;
        batch.is_put_off |= reply_to.is_whole();
        let mut keys: SmallVec<[Vec<u8>; 1]> = keys_of(request).map(<[u8]>::to_vec).collect();
        keys.sort_unstable();
        keys.dedup();
        let parked = Arc::new(Parked {
            request: KeptRequest::of(request),
            run,
            vnode,
            keys,
            missed: Mutex::new(missed),
            wanted: match request.writes() {
                true => Some(Wanted::Confirmed),
                false => batch.asker.map(Wanted::Taken),
            },
            size: request.size(),
            busy: Mutex::new(None),
            reply_to: Mutex::new(Some(reply_to)),
        });
        if self.cold.enter(&parked) {
            self.read_for(parked);
        }
        Outcome::Pending
    }

    fn has_room_for(&self, parked: &Parked) -> bool {
        self.links.has_room(parked.wanted, parked.vnode, parked.size)
    }

    /// Lets a thread that may wait read what a request misses, and run it and those behind it; as soon
    /// as there is room for it.
    fn read_for(&self, first: Arc<Parked>) {
        let Some(node) = self.own.upgrade() else { return };
        let wanted = first.wanted.filter(|_| !self.has_room_for(&first));
        if wanted.is_none() && self.holder_of(&first).is_none() {
            tokio::task::spawn_blocking(move || node.run_row(first));
            return;
        }
        tokio::spawn(async move {
            let asker = first.reply_to.lock().as_ref().and_then(ReplyTo::peer);
            let busy = node.outlast(|| node.holder_of(&first), asker.is_some()).await;
            *first.busy.lock() = busy;
            let Some(wanted) = wanted.filter(|_| busy.is_none()) else {
                tokio::task::spawn_blocking(move || node.run_row(first));
                return;
            };
            node.links.note_put_off(asker, true);
            let turn = node.links.room(wanted, first.vnode, first.size).await;
            node.links.note_put_off(asker, false);
            let running = node.clone();
            // A panic there was told by the thread.
            let _ = tokio::task::spawn_blocking(move || running.run_row(first)).await;
            drop(turn);
        });
    }

    /// Runs a parked request, and those of its keys that were behind it.
    fn run_row(&self, first: Arc<Parked>) {
        let mut ready = VecDeque::from([first]);
        let mut batch = self.batch();
        while let Some(parked) = ready.pop_front() {
            self.begin(&mut batch);
            let asker = parked.reply_to.lock().as_ref().and_then(ReplyTo::peer);
            self.links.note_put_off(asker, true);
            self.run_parked(&mut batch, &parked);
            self.links.note_put_off(asker, false);
            // The next of its keys runs even if this one is not held.
            let _ = self.conclude_blocking(&mut batch);
            for next in self.cold.leave(&parked) {
                match self.has_room_for(&next) && self.holder_of(&next).is_none() {
                    true => ready.push_back(next),
                    false => self.read_for(next),
                }
            }
        }
    }

    fn run_parked(&self, batch: &mut Batch, parked: &Parked) {
        let vnode = parked.vnode;
        let mut reply = Reply::new(parked.request.protocol);
        let mut reply_to = parked.reply_to.lock().take();
        if let Some(busy) = *parked.busy.lock() {
            reply.error(busy);
            return self.settle_parked(batch, reply_to, FwdStatus::NotRun, &reply);
        }
        loop {
            let missed = std::mem::take(&mut *parked.missed.lock());
            if let Err(why) = self.engine.warm_waiting(batch, &missed) {
                reply.error(format!("ERR the value is on disk and cannot be read: {why}"));
                break;
            }
            let who = reply_to.as_ref().and_then(Hearer::of);
            let ran = parked.request.with(|request| {
                let take = || reply_to.take().expect("who asked is named once");
                let task = Task { request, vnode, run: parked.run };
                self.run_for(batch, who.as_ref(), request, |batch| {
                    self.run_again(batch, task, &mut reply, take)
                })
            });
            match ran {
                Ok(Outcome::Pending) => return,
                Ok(Outcome::Replied(status)) => {
                    return self.settle_parked(batch, reply_to, status, &reply);
                }
                // Cooled again meanwhile, or more was needed than was seen at first.
                Err(missed) => *parked.missed.lock() = missed,
            }
        }
        self.settle_parked(batch, reply_to, FwdStatus::NotRun, &reply);
    }

    fn settle_parked(
        &self,
        batch: &mut Batch,
        reply_to: Option<ReplyTo>,
        status: FwdStatus,
        reply: &Reply,
    ) {
        if let Some(reply_to) = reply_to {
            batch.settle(reply_to, status, ReplyBytes::from_slice(&reply.bytes));
        }
    }
}
