//! The slots of a shard that [requests across groups](kvorum_linear::txn) have locked, and the
//! requests that wait for them.
//!
//! ```text
//!  request ─► a slot is locked, or an earlier request waits for it ─► waits, in order
//!                 └ no ─► vnode lock ─► locked meanwhile? ─ yes ─► parked, and tried again
//! ```
//!
//! A [parked](crate::request::parked) request waits where it is, because it must stay ahead
//! of those parked behind it.
//!
//! Invariants:
//! * A slot is locked under its vnode's lock, and no other command touches its keys without having
//!   checked that under the same lock.
//! * A request to lock some slots never waits for a lock on all slots, here or parked. It fails and
//!   starts again, so a backup can lock its shards in any order without a deadlock.
//! * A request that holds its locks waits behind no other, which might be waiting for them.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use crate::common::batch::{Batch, ReplyTo};
use crate::common::held_output::WaitingQueue;
use crate::common::{
    ColdKeys, DeferredRequest, Progress, Request, RequestOutcome, VnodeRequest, keys_of,
};
use crate::request::inflight::error_reply;
use crate::request::local::LocalExecutor;
use crate::request::scheduler::Scheduler;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_base::unlikely;
use kvorum_command::table::lookup_spec;
use kvorum_command::txn::{TxnRequest, TxnStep, specs};
use kvorum_linear::txn::TxnRule;
use kvorum_linear::txn::slots::{SlotCounts, SlotSet};
use kvorum_linear::txn::table::{TxnCounts, TxnTable, is_lock_field};
use kvorum_peer::message::forward::FwdStatus;
use kvorum_raft::log::Term;
use kvorum_ring::database::{StoredKey, is_txn_table_key};
use kvorum_ring::slot::slot_of;
use kvorum_runtime::error;
use kvorum_runtime::lock::Mutex;
use kvorum_value::view::{KeyReader, ValueKind};

use super::LinearGroup;
use super::gated::LEADER_CHANGED;

pub(in crate::request) const SLOT_LOCKED: &str =
    "TRYAGAIN a key is locked by a request across shards that is not finished, nothing was done";

/// The [`TxnTable`] of one loaded store.
pub(crate) struct SharedTxnTable {
    /// The key under which it is stored.
    pub(in crate::request) key: StoredKey,
    table: Mutex<TxnTable>,
    has_locks: AtomicBool,
    /// The term for which it was read from the store. A follower does not keep it up to date.
    term: AtomicU64,
    waiters: Arc<LockWaiters>,
}

impl SharedTxnTable {
    pub(super) fn new(key: StoredKey, waiters: Arc<LockWaiters>) -> SharedTxnTable {
        let (table, has_locks, term) = Default::default();
        SharedTxnTable { key, table, has_locks, term, waiters }
    }

    pub(crate) fn counts(&self) -> TxnCounts {
        self.table.lock().counts()
    }

    pub(in crate::request) fn update<T>(&self, act: impl FnOnce(&mut TxnTable) -> T) -> T {
        let mut table = self.table.lock();
        let done = act(&mut table);
        self.has_locks.store(table.has_locks(), Ordering::SeqCst);
        done
    }

    /// Has the waiting requests looked at, because a lock may be gone.
    pub(in crate::request) fn wake_waiters(&self) {
        if self.waiters.any() {
            self.waiters.queue.wake.notify_one();
        }
    }

    pub(in crate::request) fn has_lock_on_all(&self) -> bool {
        self.table.lock().has_lock_on_all()
    }

    fn is_locked(&self, slots: impl FnOnce() -> SlotSet) -> bool {
        self.has_locks.load(Ordering::SeqCst) && {
            let slots = slots();
            self.table.lock().is_locked(&slots)
        }
    }
}

struct LockWaiter {
    waiting: DeferredRequest,
    vnode: VnodeId,
    slots: SlotSet,
    /// See [`locks_some_slots`].
    locks_some: bool,
}

/// The requests that wait for locked slots of a group. They outlive a reload of its store.
pub(crate) struct LockWaiters {
    count: AtomicUsize,
    /// In order of arrival. A request's slots stay counted until it has run.
    state: Mutex<(VecDeque<LockWaiter>, SlotCounts)>,
    queue: Arc<WaitingQueue>,
}

impl LockWaiters {
    pub(super) fn new(queue: Arc<WaitingQueue>) -> LockWaiters {
        LockWaiters { count: AtomicUsize::new(0), state: Mutex::default(), queue }
    }

    pub(crate) fn any(&self) -> bool {
        self.count.load(Ordering::SeqCst) > 0
    }
}

/// Whether a request is a part that already holds its locks.
pub(in crate::request) fn holds_locks(request: &Request<'_>) -> bool {
    std::ptr::eq(request.spec, &specs::PART_HELD)
}

/// Whether a request that wants `slots` would lock some, and so may hold locks in other groups.
pub(in crate::request) fn locks_some_slots(request: &Request<'_>, slots: &SlotSet) -> bool {
    !holds_locks(request) && keys_of(request).any(is_txn_table_key) && *slots != SlotSet::All
}

/// The slots that a request needs for itself.
pub(in crate::request) fn wanted_slots(request: &Request<'_>) -> SlotSet {
    let mut keys = keys_of(request).filter(|key| !is_txn_table_key(key)).peekable();
    let is_flush = |step: &TxnStep<'_>| {
        let TxnStep::Command(args) = step else { return false };
        lookup_spec(args).is_ok_and(|spec| spec.is_flush())
    };
    let flushes =
        || TxnRequest::decode(request.args).is_some_and(|it| it.steps.iter().any(is_flush));
    match keys.peek() {
        _ if holds_locks(request) => SlotSet::Some(Default::default()),
        _ if !request.writes() && !TxnRule::ReadsWait.holds() => SlotSet::Some(Default::default()),
        None if specs::is_part(request.spec) || flushes() => SlotSet::All,
        _ => SlotSet::Some(keys.map(slot_of).collect()),
    }
}

impl LocalExecutor {
    /// The table of the requests across groups, if the store is a shard's.
    #[inline]
    pub(crate) fn txns(&self) -> Option<&Arc<SharedTxnTable>> {
        self.scope.as_ref()?.txns.as_ref()
    }

    /// `Err` without any keys if one of the slots is locked. Call under the vnodes' locks.
    #[inline]
    pub(in crate::request) fn require_unlocked(
        &self,
        slots: impl FnOnce() -> SlotSet,
    ) -> Result<(), ColdKeys> {
        match unlikely!(self.txns().is_some_and(|txns| txns.is_locked(slots))) {
            true => Err(ColdKeys::new()),
            false => Ok(()),
        }
    }

    /// Whether `key` must neither expire nor be evicted now. Call under its vnode's lock.
    pub(in crate::request) fn is_key_locked(&self, key: &[u8]) -> bool {
        self.require_unlocked(|| SlotSet::Some([slot_of(key)].into_iter().collect())).is_err()
    }

    /// Whether one of the slots is locked, or an earlier request waits for it.
    #[inline]
    pub(in crate::request) fn is_contended(&self, slots: impl Fn() -> SlotSet) -> bool {
        unlikely!(self.txns().is_some_and(|txns| {
            txns.is_locked(&slots)
                || txns.waiters.any() && txns.waiters.state.lock().1.overlaps(&slots())
        }))
    }

    /// Calls `visit` with the stored fields of the table, under its vnode's lock.
    fn read_txn_fields<T>(
        &self,
        key: &[u8],
        visit: impl FnOnce(Vec<(Vec<u8>, Vec<u8>)>) -> Result<T, String>,
    ) -> Result<T, String> {
        self.engine.store.txn(&[self.role.vnode_of(key)], UnixMs(0), |txn| {
            txn.load(key).map_err(|why| why.to_string())?;
            let view = txn.view(key);
            let all = view.as_ref().and_then(|view| view.collection(ValueKind::Hash).ok());
            let fields = all.iter().flat_map(|all| all.iter());
            visit(fields.map(|field| (field.name.into_owned(), field.value.into_owned())).collect())
        })
    }

    /// Reads the table at the first command of a term. Returns whether commands may run.
    #[inline]
    pub(in crate::request) fn load_txns(&self, term: Term) -> bool {
        let is_current = |txns: &SharedTxnTable| txns.term.load(Ordering::Acquire) == term.0;
        let Some(txns) = self.txns().filter(|txns| !is_current(txns)) else { return true };
        let loaded = self.read_txn_fields(&txns.key, |fields| {
            let mut loaded = TxnTable::default();
            for (field, value) in fields {
                loaded.load(&field, &value).map_err(|why| why.to_string())?;
            }
            if !is_current(txns) {
                txns.update(|table| *table = loaded);
                txns.term.store(term.0, Ordering::Release);
            }
            Ok(())
        });
        loaded
            .inspect_err(|why| error!(%why, "cannot read a shard's locks; it serves nothing"))
            .is_ok()
    }

    /// The names of the locks in this replica's store, whether or not it leads.
    pub(crate) fn stored_locks(&self) -> Result<Vec<Vec<u8>>, String> {
        let Some(txns) = self.txns() else { return Ok(Vec::new()) };
        self.read_txn_fields(&txns.key, |fields| {
            Ok(fields.into_iter().map(|(field, _)| field).filter(|it| is_lock_field(it)).collect())
        })
    }
}

impl Scheduler {
    /// Queues a request whose slots are [contended](LocalExecutor::is_contended).
    #[cold]
    pub(in crate::request) fn wait_for_locks(
        &self,
        batch: &mut Batch,
        VnodeRequest { request, vnode }: VnodeRequest<'_, '_>,
        reply_to: ReplyTo,
    ) -> RequestOutcome {
        let waiters = &self.local.txns().expect("only a shard has locks").waiters;
        let progress = Progress::deferred(&reply_to);
        let waiting = DeferredRequest::new(&self.local, batch, request, reply_to);
        let (slots, mut state) = (wanted_slots(request), waiters.state.lock());
        state.1.add(&slots);
        let locks_some = locks_some_slots(request, &slots);
        state.0.push_back(LockWaiter { waiting, vnode, slots, locks_some });
        waiters.count.fetch_add(1, Ordering::SeqCst);
        // The lock may have gone since it was seen.
        waiters.queue.wake.notify_one();
        RequestOutcome::Pending(progress)
    }

    /// Runs a waiter, in a batch that has passed the gate.
    fn take_turn(&self, batch: &mut Batch, waiting: DeferredRequest, vnode: VnodeId) {
        let writes = waiting.request.with(|request| request.writes());
        let run = |batch: &mut Batch| {
            waiting.resume(&self.local, batch, &mut |batch, request, out, take| {
                Some(self.coordinate_in_turn(batch, VnodeRequest { request, vnode }, out, take))
            })
        };
        self.run_gated(batch, writes, run).expect("the batch has a permit");
    }
}

impl LinearGroup {
    /// Runs its requests whose slots have become free, and fails those that are late. If
    /// this node does not serve it any more, they go back to the front of its queue.
    pub(crate) fn serve_lock_waiters(&self, batch: &mut Batch) {
        let (waiters, scheduler) = (&self.lock_waiters, self.scheduler());
        let all = std::mem::take(&mut waiters.state.lock().0);
        let (mut kept, mut earlier) = (VecDeque::new(), SlotCounts::default());
        let (mut returned, mut ended) = (VecDeque::new(), Vec::new());
        for waiter in all {
            let leader = scheduler.as_ref().filter(|_| returned.is_empty());
            let leader = leader.filter(|it| it.run_gated(batch, false, |_| ()).is_some());
            let is_free = |local: &LocalExecutor| {
                !earlier.overlaps(&waiter.slots)
                    && local.require_unlocked(|| waiter.slots.clone()).is_ok()
            };
            let must_yield = |local: &LocalExecutor| {
                waiter.locks_some
                    && (earlier.has_all() || local.txns().is_some_and(|it| it.has_lock_on_all()))
            };
            match leader {
                Some(leader) if is_free(&leader.local) => {
                    leader.take_turn(batch, waiter.waiting, waiter.vnode);
                }
                Some(leader)
                    if batch.monotonic < waiter.waiting.routing_deadline
                        && !must_yield(&leader.local) =>
                {
                    earlier.add(&waiter.slots);
                    kept.push_back(waiter);
                    continue;
                }
                Some(_) => {
                    batch.complete(
                        waiter.waiting.reply_to,
                        FwdStatus::NotRun,
                        error_reply(SLOT_LOCKED),
                    );
                }
                None => returned.extend(prepare_for_next_leader(batch, waiter.waiting)),
            }
            ended.push(waiter.slots);
        }
        self.queue.put_back(returned);
        let (queue, counts) = &mut *waiters.state.lock();
        ended.iter().for_each(|slots| counts.remove(slots));
        waiters.count.fetch_sub(ended.len(), Ordering::SeqCst);
        kept.append(queue);
        *queue = kept;
    }
}

/// Returns a waiter if it can be routed again as it is, and answers it otherwise. A blocked request
/// may have timed out meanwhile, and must not take this for an attempt that found nothing.
fn prepare_for_next_leader(batch: &mut Batch, waiting: DeferredRequest) -> Option<DeferredRequest> {
    let has_keys = waiting.request.with(|request| keys_of(request).next().is_some());
    if has_keys && !matches!(waiting.reply_to, ReplyTo::Blocked { .. }) {
        return Some(waiting);
    }
    batch.complete(waiting.reply_to, FwdStatus::NotRun, error_reply(LEADER_CHANGED));
    None
}
