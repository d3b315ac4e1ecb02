//! Parked requests, which wait for cold values on disk, for backpressure to ease
//! ([`crate::replication::backpressure`]), for a blocking thread ([`super::offload`]), or for a
//! [staleness check](super::staleness_check).
//!
//! A command that touches a cold value has no effect (see [`kvorum_value::view::ColdMisses`]): the
//! node loads the value and runs it again. A value in the page cache is loaded at once. Otherwise
//! the request is parked, and a blocking thread reads the value and runs it.
//!
//! ```text
//!  run ─► cold key ─► page cache? ─ yes ─► load ─► run again
//!                         │ no
//!                         ▼
//!                    parked in the queue of each of its keys
//!                         │ first in all of them
//!                         ▼
//!                blocking thread: load ─► run ─► commit ─► the next in those queues
//! ```
//!
//! Invariant: requests for one key run in arrival order, parked or not. So concurrent readers of a
//! cold key cost one disk read, and requests for other keys overtake.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use smallvec::SmallVec;
use tokio::sync::Semaphore;

use super::local::LocalExecutor;
use crate::common::batch::{Batch, ReplyTo, TakeReplyTo};
use crate::common::{
    ColdKeys, DeferredRequest, OwnedRequest, Progress, Request, RequestOutcome, VnodeRequest,
    keys_of,
};
use crate::replication::backpressure::CapacityWait;
use crate::request::group::gated::LEADER_CHANGED;
use crate::request::group::slot_locks::{SLOT_LOCKED, holds_locks, locks_some_slots, wanted_slots};
use crate::request::inflight::error_reply;
use crate::request::txn::request_kind::is_single_read;
use kvorum_base::id::VnodeId;
use kvorum_base::time::MonotonicMs;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::Reply;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::task::{TaskSet, spawn, spawn_blocking};
use kvorum_runtime::time::sleep;
use kvorum_storage::store::vnode_write::VnodeWrite;
use kvorum_value::mutation::Mutation;

use super::Executor;
use super::admission::{refuse, reply_refused};
use super::router::Router;
use super::scheduler::Scheduler;
use super::staleness_check::{StalenessCheck, UNCHECKED_ERROR, needs_check};
use super::txn::busy_script::{BusyStatus, POLL_INTERVAL, is_script};

/// The pause before a request that has found a slot locked is run again.
const LOCKED_PAUSE_MS: u64 = 2;

/// A parked request.
#[derive(Debug)]
struct ParkedRequest {
    pub(crate) request: Arc<OwnedRequest>,
    pub(crate) vnode: VnodeId,
    /// Its [`queue_keys`].
    keys: SmallVec<Vec<u8>, 1>,
    cold_keys: Mutex<ColdKeys>,
    /// The backpressure condition that it waits for, if any.
    capacity_wait: Option<CapacityWait>,
    /// Of a write, for backpressure.
    size: usize,
    /// The time left for routing it. Waiting in a queue that makes progress does not count.
    routing_ms: u64,
    /// The error to reply with instead, because a script has held its keys for too long.
    busy_error: Mutex<Option<&'static str>>,
    /// Its wait for a locked slot counts from here, or each request in a queue would wait in turn.
    parked_at: MonotonicMs,
    staleness_check: Mutex<StalenessCheck>,
    pub(crate) reply_to: Mutex<Option<ReplyTo>>,
}

/// So many requests of a node read from the disk at once. Each takes a thread and its memory.
const DISK_THREADS_MAX: usize = 32;

type ParkedQueue = VecDeque<Arc<ParkedRequest>>;

/// The keys in whose queues a request waits. None if it holds locks: the others may wait for it.
fn queue_keys<'a>(request: &Request<'a>) -> impl Iterator<Item = &'a [u8]> {
    keys_of(request).filter(|_| !holds_locks(request))
}

type ParkedQueues = HashMap<Vec<u8>, ParkedQueue>;

/// Whether a request is first for all of its keys. From then on, a task is in charge of it.
fn is_first(queues: &ParkedQueues, parked: &Arc<ParkedRequest>) -> bool {
    let first = |key| queues.get(key).and_then(VecDeque::front);
    parked.keys.iter().all(|key| first(key).is_some_and(|head| Arc::ptr_eq(head, parked)))
}

/// The per-key queues of parked requests.
#[derive(Debug)]
pub(crate) struct ColdRequests {
    parked: AtomicUsize,
    queues: Mutex<ParkedQueues>,
    /// The groups use those of the node.
    disk_threads: Semaphore,
}

impl Default for ColdRequests {
    fn default() -> ColdRequests {
        let (parked, queues) = Default::default();
        ColdRequests { parked, queues, disk_threads: Semaphore::new(DISK_THREADS_MAX) }
    }
}

impl ColdRequests {
    /// Whether an earlier request for one of the keys of `request` is parked.
    fn conflicts(&self, request: &Request<'_>) -> bool {
        // Requests on other threads are not ordered with this one, so a stale zero is fine.
        !self.is_idle() && {
            let queues = self.queues.lock();
            queue_keys(request).any(|key| queues.contains_key(key))
        }
    }

    /// Records that a long-running script holds keys, so that new requests may have to wait.
    pub(super) fn add_busy_script(&self) {
        self.parked.fetch_add(1, Ordering::Relaxed);
    }

    /// Records that the script has finished.
    pub(super) fn remove_busy_script(&self) {
        self.parked.fetch_sub(1, Ordering::Relaxed);
    }

    /// Whether no request is parked and no long-running script holds keys.
    pub(super) fn is_idle(&self) -> bool {
        self.parked.load(Ordering::Relaxed) == 0
    }

    /// Queues a request. Returns whether it is first for all of its keys.
    fn enqueue(&self, parked: &Arc<ParkedRequest>) -> bool {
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

    /// Removes a finished request, and returns those that can run now.
    fn dequeue(&self, done: &ParkedRequest) -> Vec<Arc<ParkedRequest>> {
        self.remove(&mut self.queues.lock(), done)
    }

    /// The same for a request that still waits for its turn; `None` for any other.
    fn withdraw(&self, parked: &Arc<ParkedRequest>) -> Option<Vec<Arc<ParkedRequest>>> {
        let mut queues = self.queues.lock();
        let is_queued = queues.get(parked.keys.first()?)?.iter().any(|it| Arc::ptr_eq(it, parked));
        (is_queued && !is_first(&queues, parked)).then(|| self.remove(&mut queues, parked))
    }

    /// The requests that are behind `first` in one of its queues.
    fn queued_behind(&self, first: &ParkedRequest) -> Vec<Arc<ParkedRequest>> {
        let queues = self.queues.lock();
        let own = first.keys.iter().filter_map(|key| queues.get(key));
        own.flat_map(|queue| queue.iter().skip(1).cloned()).collect()
    }

    fn remove(&self, queues: &mut ParkedQueues, done: &ParkedRequest) -> Vec<Arc<ParkedRequest>> {
        let mut heads: Vec<Arc<ParkedRequest>> = Vec::new();
        for key in &done.keys {
            let Some(queue) = queues.get_mut(key) else { continue };
            let Some(at) = queue.iter().position(|it| std::ptr::eq(&**it, done)) else { continue };
            queue.remove(at);
            match queue.front() {
                Some(next) if at > 0 || heads.iter().any(|head| Arc::ptr_eq(head, next)) => {}
                Some(next) => heads.push(next.clone()),
                None => {
                    queues.remove(key);
                }
            }
        }
        self.parked.fetch_sub(1, Ordering::Relaxed);
        heads.retain(|head| is_first(queues, head));
        heads
    }
}

impl Scheduler {
    /// Runs `once`, loading cold values and retrying, or parks the request until they are loaded.
    /// Also parks it under backpressure.
    pub(super) fn run_or_park(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        out: &mut Reply,
        reply_to: TakeReplyTo<'_>,
        mut once: impl FnMut(&mut Batch, &mut Reply) -> Result<RequestOutcome, ColdKeys>,
    ) -> RequestOutcome {
        let VnodeRequest { request, vnode } = task;
        let (requester, writes) = (batch.origin, request.writes());
        let must_wait = || {
            !self.local.role.is_group()
                && (self.coordinator.must_throttle_write(request, vnode)
                    || needs_check(&self.coordinator, task, batch.now))
                || self.local.should_offload(request, vnode)
        };
        let should_offload = || requester.is_some() && self.local.scripting.may_take_long(request);
        if self.local.must_queue(request) || writes && (must_wait() || should_offload()) {
            if let Some(script) =
                self.local.busy_script_for(request).filter(|script| script.is_past_threshold)
            {
                return reply_refused(out, request.spec, script.error);
            }
            return self.park(batch, task, ColdKeys::new(), reply_to());
        }
        let (mark, hit_stats) = (out.bytes.len(), batch.hit_stats);
        match self.engine.run_loading_cached(batch, |batch| once(batch, out)) {
            Ok(RequestOutcome::Replied(_))
                if !writes
                    && self.replication.must_defer_reply(requester, out.bytes.len() - mark) =>
            {
                // The read has changed nothing, and is repeated when it is resumed.
                out.bytes.truncate(mark);
                batch.hit_stats = hit_stats;
                self.park(batch, task, ColdKeys::new(), reply_to())
            }
            Ok(outcome) => outcome,
            Err(cold) => self.park(batch, task, cold, reply_to()),
        }
    }

    /// Parks a single-vnode request until `cold` are loaded, backpressure has eased and earlier
    /// requests have run.
    fn park(
        &self,
        batch: &mut Batch,
        task: VnodeRequest<'_, '_>,
        cold: ColdKeys,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let VnodeRequest { request, vnode } = task;
        let progress = Progress::deferred(&reply_to);
        let mut keys: SmallVec<Vec<u8>, 1> = queue_keys(request).map(<[u8]>::to_vec).collect();
        keys.sort_unstable();
        keys.dedup();
        let parked = Arc::new(ParkedRequest {
            request: OwnedRequest::of(request).into(),
            vnode,
            keys,
            cold_keys: Mutex::new(cold),
            capacity_wait: match request.writes() {
                true => self.local.scope.is_none().then_some(CapacityWait::ReplicaAcks),
                false => batch.origin.map(CapacityWait::ReplyDrain),
            },
            size: if request.writes() { self.engine.write_size(request, vnode) } else { 0 },
            routing_ms: self.local.routing_deadline(batch, request.size()).since(batch.monotonic),
            busy_error: Mutex::new(None),
            parked_at: batch.monotonic,
            staleness_check: Mutex::default(),
            reply_to: Mutex::new(Some(reply_to)),
        });
        if self.local.parked.enqueue(&parked) {
            self.spawn_resume(parked);
        }
        RequestOutcome::Pending(progress)
    }

    fn has_capacity_for(&self, parked: &ParkedRequest) -> bool {
        self.replication.has_capacity(parked.capacity_wait, parked.vnode, parked.size)
    }

    /// Once backpressure allows, has a blocking thread load a request's cold values and run it and
    /// those queued behind it.
    fn spawn_resume(&self, first: Arc<ParkedRequest>) {
        let Some(this) = self.this.upgrade() else { return };
        let wanted = first.capacity_wait.filter(|_| !self.has_capacity_for(&first));
        if wanted.is_none() && self.local.busy_script_for_parked(&first).is_none() {
            return this.spawn_parked_queue(first);
        }
        spawn(async move {
            let requester = first.reply_to.lock().as_ref().and_then(ReplyTo::peer);
            let busy = this
                .local
                .scripting
                .wait_for_busy_scripts(
                    || this.local.busy_script_for_parked(&first),
                    requester.is_some(),
                )
                .await;
            *first.busy_error.lock() = busy;
            let Some(wanted) = wanted.filter(|_| busy.is_none()) else {
                return this.spawn_parked_queue(first);
            };
            this.replication.count_deferred(requester, true);
            let guard = this.replication.wait_for_capacity(wanted, first.vnode, first.size).await;
            this.replication.count_deferred(requester, false);
            let running = this.clone();
            // The thread has already reported any panic.
            let _ = spawn_blocking(move || running.run_parked_queue(first)).await;
            drop(guard);
        });
    }

    /// A request that needs the disk waits for a thread, unless others may wait for its locks.
    fn spawn_parked_queue(self: Arc<Self>, first: Arc<ParkedRequest>) {
        if first.cold_keys.lock().is_empty() || first.request.with(holds_locks) {
            spawn_blocking(move || self.run_parked_queue(first));
        } else if let Some(node) = self.coordinator.executor.upgrade() {
            spawn(async move {
                let _turn = node.local.parked.disk_threads.acquire().await;
                // The thread has already reported any panic.
                let _ = spawn_blocking(move || self.run_parked_queue(first)).await;
            });
        }
    }

    /// Runs a parked request; that of a group only if this node still leads it.
    fn run_parked_in_scope(&self, router: &Router, batch: &mut Batch, parked: &ParkedRequest) {
        if self.local.scope.is_none() {
            return self.run_parked(router, batch, parked);
        }
        let writes = parked.request.with(|request| request.writes() && !is_single_read(request));
        if self.run_gated(batch, writes, |batch| self.run_parked(router, batch, parked)).is_none()
            && let Some(reply_to) = parked.reply_to.lock().take()
        {
            batch.complete(reply_to, FwdStatus::NotRun, error_reply(LEADER_CHANGED));
        }
    }

    fn run_parked(&self, router: &Router, batch: &mut Batch, parked: &ParkedRequest) {
        let Some(reply_to) = parked.reply_to.lock().take() else { return };
        let routing_deadline = MonotonicMs(batch.monotonic.0 + parked.routing_ms);
        let mut deferred =
            DeferredRequest { request: parked.request.clone(), reply_to, routing_deadline };
        if let Some(busy) = *parked.busy_error.lock() {
            return refuse(batch, &parked.request, deferred.reply_to, busy);
        }
        let mut check = std::mem::take(&mut *parked.staleness_check.lock());
        if check.has_failed {
            self.coordinator.metrics.tryagain.bump();
            let error = error_reply(UNCHECKED_ERROR);
            return batch.complete(deferred.reply_to, FwdStatus::NotRun, error);
        }
        let begin_check = |request: &Request<'_>| {
            check.begin(&self.coordinator, batch, VnodeRequest { request, vnode: parked.vnode })
        };
        if !self.local.role.is_group() && parked.request.with(begin_check) {
            *parked.staleness_check.lock() = check;
            *parked.reply_to.lock() = Some(deferred.reply_to);
            return;
        }
        let mut cold = std::mem::take(&mut *parked.cold_keys.lock());
        // A value may be spilled again, or the command may need further keys.
        loop {
            if let Err(why) = self.engine.load_blocking(batch, &cold) {
                let error = error_reply(&self.cluster.read_error_text(&why));
                return batch.complete(deferred.reply_to, FwdStatus::NotRun, error);
            }
            let left = deferred.resume(&self.local, batch, &mut |batch, request, out, take| {
                let task = VnodeRequest { request, vnode: parked.vnode };
                let ran = batch.with_loads_under_locks(|batch| match self.local.role.is_group() {
                    // The gate has shown that this node still leads.
                    true => self.attempt(batch, task, out, take),
                    false => router.run_resumed(batch, task, out, take),
                });
                ran.map_err(|more| cold = more).ok()
            });
            let Some(left) = left else { return };
            deferred = left;
            if cold.is_empty() {
                break;
            }
        }
        // The wait for a script has its own limit.
        let is_slot_locked =
            self.local.txns().is_some() && self.local.busy_script_for_parked(parked).is_none();
        if is_slot_locked && batch.monotonic.since(parked.parked_at) >= parked.routing_ms {
            return batch.complete(deferred.reply_to, FwdStatus::NotRun, error_reply(SLOT_LOCKED));
        }
        *parked.reply_to.lock() = Some(deferred.reply_to);
        self.yield_to_lock_on_all(batch);
    }

    /// Fails the parked requests to lock some slots, if all are locked. They leave their queues in
    /// turn.
    fn yield_to_lock_on_all(&self, batch: &mut Batch) {
        let Some(txns) = self.local.txns().filter(|txns| txns.has_lock_on_all()) else { return };
        let queue = self.local.parked.queues.lock().get(&txns.key[..]).cloned();
        let locks_some = |request: &Request<'_>| locks_some_slots(request, &wanted_slots(request));
        for parked in queue.iter().flatten().filter(|it| it.request.with(locks_some)) {
            let Some(reply_to) = parked.reply_to.lock().take() else { continue };
            batch.complete(reply_to, FwdStatus::NotRun, error_reply(SLOT_LOCKED));
        }
    }
}

impl LocalExecutor {
    /// Loads the cold values that deleting `keys` needs.
    pub(crate) fn load_for_delete(&self, batch: &mut Batch, vnode: VnodeId, keys: &[Vec<u8>]) {
        self.load_matching(batch, vnode, keys, |locked, key| {
            locked.needs_load(key, &Mutation::Delete)
        });
    }

    /// Loads those of `keys` for which `needs_value` is true. An unreadable value stays on disk,
    /// and the operation on it is skipped.
    pub(crate) fn load_matching(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        keys: &[Vec<u8>],
        needs_value: fn(&VnodeWrite<'_>, &[u8]) -> bool,
    ) {
        let _ = self.engine.run_loading_blocking(batch, |batch| {
            let cold: ColdKeys = self.engine.store.write(vnode, batch.now, |locked| {
                keys.iter().filter(|key| needs_value(locked, key)).cloned().collect()
            });
            if cold.is_empty() { Ok(()) } else { Err(cold) }
        });
    }

    /// Whether the request must queue behind an earlier parked request for one of its keys, or
    /// behind a long-running script.
    pub(super) fn must_queue(&self, request: &Request<'_>) -> bool {
        self.parked.conflicts(request) || self.busy_script_for(request).is_some()
    }

    /// The long-running script that holds a key of the request, if any.
    pub(super) fn busy_script_for(&self, request: &Request<'_>) -> Option<BusyStatus> {
        match self.parked.is_idle() {
            true => None,
            false => self.find_busy_script(request),
        }
    }

    fn busy_script_for_parked(&self, parked: &ParkedRequest) -> Option<BusyStatus> {
        parked.request.with(|it| self.find_busy_script(it))
    }
}

impl Scheduler {
    /// Answers BUSY to the requests that are queued behind a parked script, until it is aborted.
    /// Their turn would not come while the script runs.
    async fn refuse_behind_script(
        self: Arc<Self>,
        node: Arc<Executor>,
        script: Arc<ParkedRequest>,
    ) {
        loop {
            sleep(POLL_INTERVAL).await;
            let mut batch = node.batch();
            node.begin(&mut batch);
            for parked in self.local.parked.queued_behind(&script) {
                let is_forwarded =
                    parked.reply_to.lock().as_ref().and_then(ReplyTo::peer).is_some();
                let waited = Duration::from_millis(batch.monotonic.since(parked.parked_at));
                if let Some(blocker) = self.local.busy_script_for_parked(&parked)
                    && self.local.scripting.must_refuse(blocker, is_forwarded, waited)
                    && let Some(next) = self.local.parked.withdraw(&parked)
                {
                    *parked.busy_error.lock() = Some(blocker.error);
                    self.run_parked(&node.router, &mut batch, &parked);
                    next.into_iter().for_each(|next| self.spawn_resume(next));
                }
            }
            // In a task of its own, so that an abort loses no reply.
            let node = node.clone();
            spawn(async move { node.commit_batch(&mut batch).await.is_ok() });
        }
    }

    /// Runs a parked request, then those queued behind it on its keys.
    fn run_parked_queue(&self, first: Arc<ParkedRequest>) {
        let Some(node) = self.coordinator.executor.upgrade() else { return };
        let mut ready = VecDeque::from([first]);
        let mut batch = node.batch();
        while let Some(parked) = ready.pop_front() {
            node.begin(&mut batch);
            let requester = parked.reply_to.lock().as_ref().and_then(ReplyTo::peer);
            self.replication.count_deferred(requester, true);
            let mut refusing = TaskSet::default();
            if parked.request.with(is_script)
                && let Some(this) = self.this.upgrade()
            {
                refusing.spawn(this.refuse_behind_script(node.clone(), parked.clone()));
            }
            self.run_parked_in_scope(&node.router, &mut batch, &parked);
            drop(refusing);
            self.replication.count_deferred(requester, false);
            // The next request runs even if this one fails to commit.
            let _ = node.commit_batch_blocking(&mut batch);
            // It has begun a check or found a slot or vnode locked, and stays first for its keys.
            if parked.reply_to.lock().is_some()
                && let Some(this) = self.this.upgrade()
            {
                spawn(async move {
                    let mut check = std::mem::take(&mut *parked.staleness_check.lock());
                    match check.is_running() {
                        true => check.finish().await,
                        false => sleep(Duration::from_millis(LOCKED_PAUSE_MS)).await,
                    }
                    *parked.staleness_check.lock() = check;
                    this.spawn_resume(parked);
                });
                continue;
            }

            for next in self.local.parked.dequeue(&parked) {
                match self.has_capacity_for(&next)
                    && self.local.busy_script_for_parked(&next).is_none()
                {
                    true => ready.push_back(next),
                    false => self.spawn_resume(next),
                }
            }
        }
    }
}
