//! RCU-style grace periods: lets a task wait until all batches that started earlier have finished.
//!
//! ```text
//!   phase 0   ■■■ ■■              new batches enter the current phase; a waiter advances
//!   phase 1          │ ■■■■ ■■    to the next, and waits until the earlier ones are empty
//!                    └ advanced
//! ```
//!
//! A batch writes under vnode locks, but appends to the replication streams later, so a write that
//! it has stamped may not be in any stream yet. Entering and leaving are one atomic addition each,
//! on a rarely shared cache line.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use kvorum_runtime::lock::Mutex;

/// Number of counter shards over which batches are spread.
const SHARDS: usize = 16;

/// One more than the number of grace periods that can be pending at once.
const PHASES: usize = 4;

#[derive(Debug, Default)]
#[repr(align(128))]
struct GraceShard([AtomicUsize; PHASES]);

/// Counts the running batches per phase.
#[derive(Debug, Default)]
pub(crate) struct GracePeriods {
    phase: AtomicUsize,
    shards: [GraceShard; SHARDS],
    next: AtomicUsize,
    /// Held while the phase is advanced.
    advance_lock: Mutex<()>,
}

/// The phases that had running batches when a grace period started.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GraceToken([bool; PHASES]);

impl GracePeriods {
    /// Starts a grace period by moving new batches to the next phase. `None` if all phases are in
    /// use, because other waiters are blocked by long-running batches.
    pub(crate) fn start_grace_period(&self) -> Option<GraceToken> {
        let _one = self.advance_lock.lock();
        let phase = self.phase.load(Ordering::SeqCst);
        let next = (phase + 1) % PHASES;
        if !self.is_empty(next) {
            return None;
        }
        self.phase.store(next, Ordering::SeqCst);
        // A batch that enters a phase found empty here has started later.
        Some(GraceToken(std::array::from_fn(|phase| !self.is_empty(phase))))
    }

    fn is_empty(&self, phase: usize) -> bool {
        self.shards.iter().all(|shard| shard.0[phase].load(Ordering::SeqCst) == 0)
    }

    /// Whether all earlier batches have finished. A phase that was empty once is not checked again,
    /// since any batch in it now started later.
    pub(crate) fn has_elapsed(&self, token: &mut GraceToken) -> bool {
        for (phase, is_waited_for) in token.0.iter_mut().enumerate() {
            *is_waited_for = *is_waited_for && !self.is_empty(phase);
        }
        token.0 == [false; PHASES]
    }
}

/// One batch's registration.
#[derive(Debug)]
pub(crate) struct GraceGuard {
    periods: Arc<GracePeriods>,
    shard: usize,
    phase: Option<usize>,
}

impl GraceGuard {
    pub(crate) fn new(periods: &Arc<GracePeriods>) -> GraceGuard {
        let shard = periods.next.fetch_add(1, Ordering::Relaxed) % SHARDS;
        GraceGuard { periods: periods.clone(), shard, phase: None }
    }

    /// Marks the batch as running.
    #[inline]
    pub(crate) fn enter(&mut self) {
        if self.phase.is_none() {
            let phase = self.periods.phase.load(Ordering::SeqCst);
            self.periods.shards[self.shard].0[phase].fetch_add(1, Ordering::SeqCst);
            self.phase = Some(phase);
        }
    }

    /// Marks the batch as finished: all of its output has been sent.
    #[inline]
    pub(crate) fn leave(&mut self) {
        if let Some(phase) = self.phase.take() {
            self.periods.shards[self.shard].0[phase].fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl Drop for GraceGuard {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn concurrent_grace_periods_are_independent() {
        let periods = Arc::<GracePeriods>::default();
        let (mut early, mut late) = (GraceGuard::new(&periods), GraceGuard::new(&periods));
        early.enter();
        early.enter();
        let mut first = periods.start_grace_period().expect("a free phase");
        late.enter();
        let mut second = periods.start_grace_period().expect("a free phase");
        let mut later = GraceGuard::new(&periods);
        later.enter();
        assert!(!periods.has_elapsed(&mut first) && !periods.has_elapsed(&mut second));
        early.leave();
        early.leave();
        assert!(periods.has_elapsed(&mut first) && !periods.has_elapsed(&mut second));
        late.leave();
        assert!(periods.has_elapsed(&mut second), "what began later is not waited for");
        drop(later);
    }

    #[test]
    fn phase_is_not_reused_until_empty() {
        let periods = Arc::<GracePeriods>::default();
        let mut long = GraceGuard::new(&periods);
        long.enter();
        let started =
            (0..2 * PHASES).take_while(|_| periods.start_grace_period().is_some()).count();
        assert_eq!(started, PHASES - 1);
        long.leave();
        assert!(periods.start_grace_period().is_some());
    }
}
