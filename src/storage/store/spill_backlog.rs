//! Spills the excess that a lower budget or a large transaction leaves, in short steps.
//!
//! Later clients have not caused it, so none pays for it: meanwhile a request spills only what has
//! been added since the last step.

use std::sync::atomic::{AtomicUsize, Ordering};

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;

use super::Store;
use super::block::Block;
use super::spill::sweep_down_to;
use crate::log::CommitPoint;

/// A smaller store is swept by the next requests.
const STORE_SIZE_MIN: usize = 4 << 20;

/// So is an excess of less than the target divided by this.
const EXCESS_DIVISOR: usize = 4;

/// An excess that has stayed, as on a full disk, is tried again at one poll in so many.
const RETRY_EVERY_POLLS: usize = 32;

/// The buckets that a step visits and the bytes that it frees, at most: about a millisecond.
const STEP_BUCKETS: usize = 1_024;
const STEP_BYTES: usize = 512 << 10;

/// A cache spills only after so many calls in which eviction has freed nothing.
const EVICTION_WAITS_MAX: usize = 20;

/// The state of a store's backlog.
#[derive(Debug, Default)]
pub struct SpillBacklog {
    /// The memory up to which requests do not spill; 0 without a backlog.
    level: AtomicUsize,
    /// The steps since the last one that found anything.
    futile_steps: AtomicUsize,
    eviction_waits: AtomicUsize,
    /// The memory in use at the last [excess](Self::begin_if_excessive), until that is gone.
    excess_level: AtomicUsize,
    excess_polls: AtomicUsize,
}

impl SpillBacklog {
    pub(super) fn level(&self) -> usize {
        self.level.load(Ordering::Relaxed)
    }

    /// Leaves what `store` now has beyond its budget to [`Self::step`].
    pub fn begin(store: &Store) {
        if store.used() >= STORE_SIZE_MIN {
            store.sweep.backlog.futile_steps.store(0, Ordering::Relaxed);
            store.sweep.backlog.eviction_waits.store(0, Ordering::Relaxed);
            store.sweep.backlog.level.store(store.used(), Ordering::Relaxed);
        }
    }

    /// The same if requests have left much more than they spill. An excess that cannot be spilled is
    /// tried again when it has grown, or after many calls.
    pub fn begin_if_excessive(store: &Store) {
        if !store.sweep.can_spill() || store.eviction.replaces_spilling() {
            return;
        }
        let ((target, _), used, backlog) =
            (store.spill_target(), store.used(), &store.sweep.backlog);
        if used <= target + target / EXCESS_DIVISOR {
            backlog.excess_level.store(0, Ordering::Relaxed);
        } else if backlog.level() == 0
            && (backlog.excess_level.fetch_max(used, Ordering::Relaxed) < used
                || backlog
                    .excess_polls
                    .fetch_add(1, Ordering::Relaxed)
                    .is_multiple_of(RETRY_EVERY_POLLS))
        {
            SpillBacklog::begin(store);
        }
    }

    /// Spills a part of the backlog. Returns `false` if there is nothing to do for now.
    pub fn step(store: &Store) -> bool {
        let SpillBacklog { level, futile_steps, eviction_waits, .. } = &store.sweep.backlog;
        let Some(log) = store.log().filter(|_| store.sweep.backlog.level() > 0) else {
            return false;
        };
        let ((target, slack), used) = (store.spill_target(), store.used());
        let steps_per_turn = store.table_memory() / size_of::<Block>() / STEP_BUCKETS;
        if !store.sweep.can_spill()
            || used <= target + slack
            || futile_steps.load(Ordering::Relaxed) > 2 * steps_per_turn + 1
        {
            level.store(0, Ordering::Relaxed);
            return false;
        }
        if level.fetch_min(used, Ordering::Relaxed) > used {
            eviction_waits.store(0, Ordering::Relaxed);
        }
        // Copies of values that are about to be evicted would only delay the log's commits.
        if store.eviction.replaces_spilling()
            && eviction_waits.fetch_add(1, Ordering::Relaxed) < EVICTION_WAITS_MAX
        {
            return false;
        }
        futile_steps.fetch_add(1, Ordering::Relaxed);
        let target = target.max(used.saturating_sub(STEP_BYTES));
        if sweep_down_to(store, target, STEP_BUCKETS, UnixMs(0)).is_some_and(|found| found > 0) {
            futile_steps.store(0, Ordering::Relaxed);
        }
        // A block grows when it gets a position in the log, so a step may also add memory.
        let adjusted = (store.sweep.backlog.level() + store.used()).saturating_sub(used);
        level.store(adjusted.min(store.used()), Ordering::Relaxed);
        // A value that the sweep has appended can be spilled only once it is written.
        let mut commit = CommitPoint::default();
        (0..store.vnode_count()).for_each(|vnode| log.extend_commit(VnodeId(vnode), &mut commit));
        let _ = log.write_out(&commit);
        true
    }
}
