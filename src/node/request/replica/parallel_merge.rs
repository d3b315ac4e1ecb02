//! Merges a long sequence of a peer's writes on several threads.
//!
//! ```text
//!  stream:  a1 b1 a2 c1 [a3 b2]      letters are vnodes; [ ] is a transaction
//!  waves:   a1 b1 c1 │ a2 │ [a3 b2]  a wave starts when the one before it has ended
//! ```
//!
//! Invariants: the writes of each vnode keep their order. The link handles no later message, and
//! acknowledges nothing, until all are merged. No client reads this replica's copy by itself
//! meanwhile, since it could see a write without an earlier one.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use smallvec::SmallVec;

use kvorum_base::id::{MemberIndex, VnodeId};
use kvorum_base::threshold::Threshold;
use kvorum_peer::message::Message;
use kvorum_runtime::lock::{Condvar, Mutex, RwLock};
use kvorum_runtime::task::{block_in_place, spawn_blocking, worker_count};
use kvorum_runtime::time::Instant;
use kvorum_value::record::{decode_key, decode_txn, is_dependent};

use super::ReplicaReceiver;
use super::dependent_record::SharedWaitingRecords;
use super::merge::MergeResult;
use crate::common::batch::Batch;
use crate::request::Executor;

/// A longer record is not worth copying for another thread.
const RECORD_SIZE_MAX: usize = 16 << 10;

/// After waiting so long for a wave, a thread hands its other tasks to another.
const INLINE_WAIT_MAX: Duration = Duration::from_millis(1);

/// Fewer records are merged before another thread has started. A transaction has one for each key.
const RECORDS_MIN: Threshold = Threshold { product: 64, tests: 4 };

/// A thread must get so many records of an average wave to be worth waking.
const SHARE_MIN: Threshold = Threshold { product: 8, tests: 1 };

/// Half of the threads are left for clients.
fn threads_max() -> usize {
    worker_count() / 2
}

/// Whether clients may read this replica's copy. A parallel merge holds it for reading.
pub(in crate::request) type ReplicaReadFlag = RwLock<bool>;

struct PlannedWrite {
    /// Its number in the stream.
    number: u64,
    vnode: VnodeId,
    record: Range<usize>,
    wave: usize,
}

/// The writes in the order of their waves, and the threads' progress.
#[derive(Default)]
struct MergePlan {
    writes: Vec<PlannedWrite>,
    records: Vec<u8>,
    /// For each vnode, one more than the wave of its last write.
    next_waves: Vec<usize>,
    taken: AtomicUsize,
    merged: AtomicUsize,
    unstored: Mutex<Vec<(usize, MergeResult)>>,
    wave_ended: Condvar,
}

impl MergePlan {
    /// Appends a write that changes `vnodes`. `None` if one is unknown.
    fn add(&mut self, number: u64, vnodes: &[VnodeId], record: &[u8]) -> Option<()> {
        let later = |wave: usize, it: &VnodeId| Some(wave.max(*self.next_waves.get(it.index())?));
        let (wave, start) = (vnodes.iter().try_fold(0, later)?, self.records.len());
        vnodes.iter().for_each(|vnode| self.next_waves[vnode.index()] = wave + 1);
        self.records.extend_from_slice(record);
        let record = start..self.records.len();
        self.writes.push(PlannedWrite { number, vnode: vnodes[0], record, wave });
        Some(())
    }

    /// Takes writes and merges them, until none is left.
    #[inline(never)] // A profile shows the parallel share under this name.
    fn work(&self, merge: &mut dyn FnMut(VnodeId, &[u8]) -> MergeResult) {
        loop {
            let at = self.taken.fetch_add(1, Ordering::Relaxed);
            let Some(write) = self.writes.get(at) else { return };
            self.wait_until_merged(self.writes.partition_point(|it| it.wave < write.wave));
            let mut taken = TakenWrite { plan: self, at, result: MergeResult::default() };
            taken.result = merge(write.vnode, &self.records[write.record.clone()]);
            drop(taken);
        }
    }

    /// Waits for the first `count` writes, which end a wave.
    fn wait_until_merged(&self, count: usize) {
        let is_done = || self.merged.load(Ordering::Acquire) >= count;
        let wait = || {
            let mut locked = self.unstored.lock();
            if !is_done() {
                self.wave_ended.wait_until(&mut locked, Instant::after(INLINE_WAIT_MAX));
            }
            is_done()
        };
        if !is_done() && !wait() {
            block_in_place(|| while !wait() {});
        }
    }
}

/// Reports a write's result when dropped, so that a panic leaves no thread waiting.
struct TakenWrite<'p> {
    plan: &'p MergePlan,
    at: usize,
    result: MergeResult,
}

impl Drop for TakenWrite<'_> {
    fn drop(&mut self) {
        let MergePlan { writes, merged, unstored, wave_ended, .. } = self.plan;
        if !self.result.is_stored {
            unstored.lock().push((self.at, self.result));
        }
        let count = merged.fetch_add(1, Ordering::AcqRel) + 1;
        if writes.get(count).is_none_or(|next| next.wave > writes[self.at].wave) {
            let _locked = unstored.lock();
            wave_ended.notify_all();
        }
    }
}

impl Executor {
    /// Makes this node merge all writes in stream order from now on. Call before a client's first
    /// `READONLY` read.
    pub fn allow_replica_reads(&self) {
        let flag = &self.receiver.has_replica_reads;
        if !flag.try_read().is_some_and(|is_set| *is_set) {
            block_in_place(|| *flag.write() = true);
        }
    }
}

impl ReplicaReceiver {
    /// Whether a read from `peer` with at least `count` messages is worth planning.
    #[inline]
    pub(crate) fn may_merge_in_parallel(&self, peer: MemberIndex, count: usize) -> bool {
        // This region serves another's writes, and loaded values must be spilled between writes.
        count >= 2 * SHARE_MIN.get()
            && threads_max() > 1
            && !self.cluster.routes.is_remote(peer)
            && !self.engine.store.may_lack_memory()
            && self.has_replica_reads.try_read().is_some_and(|is_set| !*is_set)
    }

    /// Merges these writes of `peer`, each with its number. Returns `false`, having done nothing,
    /// if one thread should merge them.
    pub(crate) fn merge_in_parallel(
        &self,
        batch: &mut Batch,
        peer: MemberIndex,
        writes: &[(Message<'_>, u64)],
        waiting: &SharedWaitingRecords,
    ) -> bool {
        if waiting.lock().has_txns() {
            return false;
        }
        let Some((plan, threads)) = self.plan_merges(writes) else { return false };
        let unread = self.has_replica_reads.try_read().filter(|is_set| !**is_set);
        let (Some(_unread), Some(executor)) = (unread, self.executor.upgrade()) else {
            return false;
        };
        plan.writes.iter().for_each(|write| self.begin_replicated(peer, write.vnode));
        for _ in 1..threads {
            let (executor, plan) = (executor.clone(), plan.clone());
            spawn_blocking(move || {
                let (mut batch, receiver) = (executor.batch(), &executor.receiver);
                executor.begin(&mut batch);
                plan.work(&mut |vnode, it| receiver.merge_encoded(&mut batch, vnode, it, None));
                // It may have clients to unblock. If it fails, so does the link's commit.
                let _ = executor.commit_batch_blocking(&mut batch);
            });
        }
        plan.work(&mut |vnode, record| self.merge_encoded(batch, vnode, record, None));
        plan.wait_until_merged(plan.writes.len());
        for (vnode, _) in (0..).zip(&plan.next_waves).filter(|(_, wave)| **wave > 0) {
            self.engine.require_commit(batch, VnodeId(vnode));
        }
        let mut unstored = std::mem::take(&mut *plan.unstored.lock());
        unstored.sort_unstable_by_key(|&(at, _)| plan.writes[at].number);
        for (at, result) in unstored {
            let PlannedWrite { number, vnode, ref record, .. } = plan.writes[at];
            self.on_unstored((peer, number), vnode, &plan.records[record.clone()], result, waiting);
        }
        self.metrics.deltas_merged_in_parallel.add(writes.len() as u64);
        true
    }

    /// The plan and the threads that it can use, if those are several.
    fn plan_merges(&self, writes: &[(Message<'_>, u64)]) -> Option<(Arc<MergePlan>, usize)> {
        let mut records = 0;
        for (message, _) in writes {
            let Message::Rep { record, .. } = message else { return None };
            records += decode_txn(record).transpose().ok()?.map_or(1, |parts| parts.len());
        }
        if records < RECORDS_MIN.get() {
            return None;
        }
        let next_waves = vec![0; self.cluster.routes.vnodes().into()];
        let (mut plan, mut threads) =
            (MergePlan { next_waves, ..MergePlan::default() }, threads_max());
        for (message, number) in writes {
            let &Message::Rep { vnode, record } = message else { return None };
            let mut vnodes: SmallVec<VnodeId, 8> = SmallVec::inline([vnode]);
            for part in decode_txn(record).transpose().ok()?.unwrap_or_default() {
                // The transaction may have to wait, and later writes behind it.
                if is_dependent(part) {
                    return None;
                }
                vnodes.push(self.cluster.vnode_of(decode_key(part).ok()?));
            }
            (record.len() <= RECORD_SIZE_MAX).then(|| plan.add(*number, &vnodes, record))??;
            threads = threads.min(records / plan.next_waves[vnode.index()] / SHARE_MIN.get());
            if threads < 2 {
                return None;
            }
        }
        plan.writes.sort_unstable_by_key(|write| write.wave);
        Some((Arc::new(plan), threads))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn threads_merge_each_write_once_and_those_of_a_vnode_in_order() {
        for seed in 0..50 {
            let mut random = fastrand::Rng::with_seed(seed);
            let mut plan = MergePlan { next_waves: vec![0; 32], ..MergePlan::default() };
            let mut expected = vec![Vec::new(); 32];
            for number in 0..200 {
                let record = [number, random.u8(..32), random.u8(..32)];
                record[1..].iter().for_each(|&it| expected[usize::from(it)].push(number));
                plan.add(0, &[1, 2].map(|at| VnodeId(record[at].into())), &record).unwrap();
            }
            plan.writes.sort_unstable_by_key(|write| write.wave);
            let seen = Mutex::new(vec![Vec::new(); 32]);
            let mut merge = |_, record: &[u8]| {
                std::thread::yield_now();
                record[1..].iter().for_each(|&it| seen.lock()[usize::from(it)].push(record[0]));
                MergeResult { is_stored: record[0] != 7, ..MergeResult::default() }
            };
            std::thread::scope(|scope| {
                let plan = &plan;
                (0..3).for_each(|_| _ = scope.spawn(move || plan.work(&mut merge)));
                plan.work(&mut merge);
                plan.wait_until_merged(200);
                assert_eq!(*seen.lock(), expected, "seed {seed}");
            });
            assert_eq!(plan.unstored.lock().len(), 1);
        }
    }
}
