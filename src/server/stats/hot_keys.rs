//! Counts which keys clients use, but only while `KV.REPORT HOTKEYS` takes a sample.
//!
//! It sees the last request of each run of one command in a pipeline, weighted by the run's length.

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kvorum_base::shared_sort::SharedSort;
use kvorum_command::spec::Spec;
use kvorum_ring::database::Database;
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::thread;

/// With more keys than this, the less used half is dropped.
const KEYS_MAX: usize = 4_096;

/// Longer keys are not counted, which bounds the memory.
const KEY_SIZE_MAX: usize = 1_024;

type KeyCounts = HashMap<(Database, Vec<u8>), u64>;

/// The sample that is being taken, if any.
#[derive(Debug, Default)]
pub(crate) struct HotKeySampler {
    is_sampling: AtomicBool,
    counts: Mutex<KeyCounts>,
}

impl HotKeySampler {
    /// Records `calls` requests like this one.
    #[inline]
    pub(crate) fn record(&self, db: Database, spec: &Spec, args: &[&[u8]], calls: u64) {
        if self.is_sampling.load(Ordering::Relaxed) {
            self.count(db, spec, args, calls);
        }
    }

    #[cold]
    fn count(&self, database: Database, spec: &Spec, args: &[&[u8]], calls: u64) {
        let positions = spec.accepts_arg_count(args.len()).then(|| spec.key_positions(args).ok());
        let Some(positions) = positions.flatten() else { return };
        // A request never waits for a statistic.
        let Some(mut counts) = self.counts.try_lock() else { return };
        for key in positions.into_iter().map(|at| args[at]).filter(|key| key.len() <= KEY_SIZE_MAX)
        {
            // A key that is seen once may be the only one of its name in the run.
            counts.entry((database, key.to_vec())).and_modify(|sum| *sum += calls).or_insert(1);
            if counts.len() > KEYS_MAX {
                let mut all: Vec<u64> = counts.values().copied().collect();
                let median = *all.select_nth_unstable(KEYS_MAX / 2).1;
                counts.retain(|_, count| *count > median);
            }
        }
    }

    /// Samples for `duration`, and returns the keys with their counts, the most used first. Blocks.
    /// Only one sample may be taken at a time.
    pub(crate) fn sample(&self, duration: Duration) -> Vec<((Database, Vec<u8>), u64)> {
        self.is_sampling.store(true, Ordering::Relaxed);
        thread::sleep(duration);
        self.is_sampling.store(false, Ordering::Relaxed);
        let mut all: Vec<_> = std::mem::take(&mut *self.counts.lock()).into_iter().collect();
        all.shared_sort_by_key(|(_, count)| Reverse(*count));
        all
    }
}
