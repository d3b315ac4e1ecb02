//! Active defragmentation: decides when a [pass](kvorum_storage::store::defrag) is worth its cost,
//! and runs it on a thread of its own, within a share of one core.
//!
//! ```text
//!  resident memory outgrows the data ──► ask the allocator ──► passes, while they gain enough
//! ```

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use kvorum_runtime::lock::Mutex;
use kvorum_runtime::thread::{self, Thread};
use kvorum_runtime::time::Instant;
use kvorum_runtime::warn;
use kvorum_storage::allocator::{HeapStats, SlabAdvisor, set_eager_purging};
use kvorum_storage::store::Store;
use kvorum_storage::store::defrag::DefragPass;

use super::Engine;
use super::maintenance::resident_bytes;

/// The allocator is asked when the memory beyond the data has grown by this much.
const OVERHEAD_STEP: u64 = 1 << 20;

/// A pass starts if it could gain this many bytes, and this part of all allocations.
const GAIN_MIN: u64 = 4 << 20;
const GAIN_DIVISOR: u64 = 16;

/// Memory is tight from this share of a core on. Half of that part is then worth a pass, and free
/// pages are released at once.
const TIGHT_CPU_PERCENT: u64 = 40;

/// What is left after a pass that moves fewer bytes cannot be moved.
const MOVED_MIN: u64 = 256 << 10;

/// Nor can it if so many passes in a row change the free bytes by less than [`OVERHEAD_STEP`].
const STAGNANT_PASSES_MAX: u32 = 3;

/// The percent of a core for a pass.
const CPU_PERCENT_MIN: u64 = 10;

/// The same when the process exceeds `maxmemory` by this part of it, or more.
const CPU_PERCENT_MAX: u64 = 100;
const URGENT_DIVISOR: u64 = 6;

/// The resident memory of a node without data.
const PROCESS_BYTES: u64 = 24 << 20;

/// The work between two pauses.
const SLICE: Duration = Duration::from_millis(2);

/// The defragmentation of all stores of a node.
#[derive(Debug, Default)]
pub(super) struct Defragmenter {
    thread: Mutex<Option<Thread>>,
    /// The least memory beyond the data since the allocator was last asked.
    overhead: AtomicU64,
    /// The free bytes in slabs that passes cannot gain.
    immovable: AtomicU64,
    /// Whether the process is well above `maxmemory`.
    is_tight: AtomicBool,
    /// The running pass's share of a core; 0 if there is none.
    pub(super) cpu_percent: AtomicU64,
}

/// Notices passes that move without a gain. Allocations that cannot move keep their slabs sparse, and
/// under load the others wander among those.
#[derive(Default)]
struct StagnationCheck {
    /// The free bytes in slabs when they last changed much, and the passes since.
    fragmented: u64,
    passes: u32,
}

impl StagnationCheck {
    /// Records the free bytes before a pass. Returns whether it should be the last.
    fn on_pass(&mut self, fragmented: u64) -> bool {
        if fragmented.abs_diff(self.fragmented) >= OVERHEAD_STEP {
            *self = StagnationCheck { fragmented, passes: 0 };
        }
        self.passes += 1;
        self.passes > STAGNANT_PASSES_MAX
    }
}

impl Defragmenter {
    /// Starts passes if they are due. Call periodically, with the process's resident bytes.
    pub(super) fn poll(&self, engine: &Arc<Engine>, resident: u64) {
        let is_tight = cpu_percent(resident, engine.budget.load(Relaxed)) >= TIGHT_CPU_PERCENT;
        if self.is_tight.swap(is_tight, Relaxed) != is_tight {
            set_eager_purging(is_tight);
        }
        let (overhead, mut running) =
            (resident.saturating_sub(engine.total_used()), self.thread.lock());
        // Some systems do not report resident memory.
        let has_grown =
            overhead >= self.overhead.fetch_min(overhead, Relaxed) + OVERHEAD_STEP || resident == 0;
        if !has_grown || running.as_ref().is_some_and(|thread| !thread.is_finished()) {
            return;
        }
        self.overhead.store(overhead, Relaxed);
        if engine.update_peak() >= GAIN_MIN && self.is_due() {
            let engine = engine.clone();
            *running = thread::spawn("kvorum-defrag", move || engine.defragmenter.run(&engine))
                .inspect_err(|why| warn!(%why, "cannot start a thread; memory stays fragmented"))
                .ok();
        }
    }

    /// Makes the next poll ask the allocator, and try again what could not be moved.
    pub(super) fn reset(&self) {
        self.overhead.store(0, Relaxed);
        self.immovable.store(0, Relaxed);
    }

    fn is_due(&self) -> bool {
        HeapStats::read().is_some_and(|heap| {
            let immovable = self.immovable.fetch_min(heap.fragmented(), Relaxed);
            let divisor = if self.is_tight.load(Relaxed) { 2 * GAIN_DIVISOR } else { GAIN_DIVISOR };
            heap.fragmented() >= immovable + GAIN_MIN.max(heap.allocated / divisor)
        })
    }

    fn run(&self, engine: &Engine) {
        let Some(mut advisor) = SlabAdvisor::take_over_thread() else { return };
        let mut stagnation = StagnationCheck::default();
        while self.is_due() {
            let before = HeapStats::read().unwrap_or_default();
            let is_stagnant = stagnation.on_pass(before.fragmented());
            let groups = engine.attached().into_iter().map(|group| Arc::downgrade(&group.store));
            let stores: Vec<_> = groups.chain([Arc::downgrade(&engine.store)]).collect();
            self.run_pass(engine, &stores, &mut advisor);
            if std::mem::take(&mut advisor.moved_bytes) < MOVED_MIN || is_stagnant {
                self.immovable.store(before.fragmented(), Relaxed);
            }
        }
        self.cpu_percent.store(0, Relaxed);
    }

    /// The references are weak, so that a store which is reloaded meanwhile can be freed.
    fn run_pass(&self, engine: &Engine, stores: &[Weak<Store>], advisor: &mut SlabAdvisor) {
        let (metrics, mut slice_start) = (&engine.metrics, Instant::now());
        for store in stores {
            let mut pass = DefragPass::default();
            while let Some(counts) = store.upgrade().and_then(|store| pass.step(&store, advisor)) {
                metrics.active_defrag_hits.add(counts.hits);
                metrics.active_defrag_misses.add(counts.misses);
                metrics.active_defrag_key_hits.add(counts.key_hits);
                metrics.active_defrag_key_misses.add(counts.key_misses);
                if slice_start.elapsed() >= SLICE {
                    self.pause(engine);
                    slice_start = Instant::now();
                }
            }
        }
        self.pause(engine);
    }

    fn pause(&self, engine: &Engine) {
        let percent = cpu_percent(resident_bytes(), engine.budget.load(Relaxed));
        self.cpu_percent.store(percent, Relaxed);
        thread::sleep(SLICE * (100 - percent as u32) / percent as u32);
    }
}

/// The share of a core for a pass, which rises with the excess over `maxmemory`.
fn cpu_percent(resident: u64, maxmemory: u64) -> u64 {
    let excess = resident.saturating_sub(maxmemory.saturating_add(PROCESS_BYTES));
    let urgency = (CPU_PERCENT_MAX * URGENT_DIVISOR * excess).checked_div(maxmemory);
    urgency.unwrap_or(0).clamp(CPU_PERCENT_MIN, CPU_PERCENT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn share_of_a_core_rises_only_above_maxmemory() {
        let percent = |megabytes: u64| cpu_percent(PROCESS_BYTES + (megabytes << 20), 600 << 20);
        assert_eq!([100, 600, 650, 700, 5_000].map(percent), [10, 10, 50, 100, 100]);
        assert_eq!(cpu_percent(1 << 40, 0), 10);
    }

    #[test]
    fn passes_end_once_they_neither_gain_nor_fall_behind() {
        let last_pass = |kib: &[u64]| {
            let mut check = StagnationCheck::default();
            kib.iter().position(|kib| check.on_pass(kib << 10))
        };
        assert_eq!(last_pass(&[35_000, 35_400, 34_700, 35_100, 35_000]), Some(3));
        assert_eq!(last_pass(&[35_000, 34_500, 34_000, 33_500, 33_000, 32_500, 32_000]), None);
        assert_eq!(last_pass(&[10_000, 10_600, 11_200, 11_800, 12_400, 13_000]), None);
    }
}
