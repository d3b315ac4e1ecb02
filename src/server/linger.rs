//! Request coalescing (`--linger-us`): a thread with many busy clients pauses briefly before it
//! parks, so that requests accumulate.
//!
//! ```text
//!  woken for each:  wake ─ GET ─ sleep   wake ─ SET ─ write(2) ─ sleep   wake ─ SET ─ …
//!  lingering:       … pause …   GET ─ SET ─ SET ─ write(2)   … pause …
//! ```
//!
//! Waking a thread costs more than most commands, for the sender too, and requests that run
//! together share one log write. Network cards moderate interrupts for the same reason. The price
//! is latency, so this is opt-in.
//!
//! Invariants: a thread lingers for only a small part of its clients' round (the time between two
//! batches of a connection), so a few clients in a closed loop are not slowed down; and only if
//! several batches are expected meanwhile.

use std::cell::RefCell;
use std::time::Duration;

use kvorum_runtime::thread;
use kvorum_runtime::time::Instant;

/// The estimate is renewed after this many batches, or after this long.
const BATCHES: u32 = 128;
const SPAN_MAX: Duration = Duration::from_millis(10);

/// A thread lingers for at most a round divided by this.
const ROUND_DIVISOR: f32 = 8.0;

/// The number of batches that must be expected during a pause.
const EXPECTED_MIN: f32 = 2.5;

thread_local! {
    static ESTIMATOR: RefCell<LingerEstimator> = const { RefCell::new(LingerEstimator::NONE) };
}

/// Estimates from a thread's recent batches how long it should linger.
#[derive(Debug)]
struct LingerEstimator {
    since: Option<Instant>,
    batches: u32,
    /// The sum of 1/round, with rounds in seconds. The harmonic mean is dominated by the fastest
    /// clients.
    inverse_rounds: f32,
    /// The duration chosen from the previous window.
    linger: Duration,
    /// Whether a batch has run since the thread last lingered.
    is_fresh: bool,
}

impl LingerEstimator {
    const NONE: LingerEstimator = LingerEstimator {
        since: None,
        batches: 0,
        inverse_rounds: 0.0,
        linger: Duration::ZERO,
        is_fresh: false,
    };

    fn record_batch(&mut self, last: Instant, now: Instant, linger_max: Duration) {
        if linger_max.is_zero() {
            return;
        }
        self.is_fresh = true;
        self.batches += 1;
        self.inverse_rounds += now.duration_since(last).as_secs_f32().max(1e-5).recip();
        let span = now.duration_since(*self.since.get_or_insert(now));
        if self.batches < BATCHES && span < SPAN_MAX {
            return;
        }
        let batches = self.batches as f32;
        let linger = (batches / self.inverse_rounds / ROUND_DIVISOR).min(linger_max.as_secs_f32());
        let pays = linger * batches > EXPECTED_MIN * span.as_secs_f32();
        let linger =
            if pays { Duration::from_secs_f32(linger).min(linger_max) } else { Duration::ZERO };
        *self =
            LingerEstimator { since: Some(now), linger, is_fresh: true, ..LingerEstimator::NONE };
    }

    /// How long to linger now.
    fn take(&mut self) -> Duration {
        if std::mem::take(&mut self.is_fresh) { self.linger } else { Duration::ZERO }
    }
}

/// Records a batch that starts `now`, on a connection whose previous one started at `last`.
/// `linger_max` limits the linger time.
pub(super) fn record_batch(last: Instant, now: Instant, linger_max: Duration) {
    ESTIMATOR.with_borrow_mut(|estimator| estimator.record_batch(last, now, linger_max));
}

/// Reduces a new runtime thread's timer slack: by default Linux may extend each sleep by 50 µs.
pub fn init_thread() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1_000));
}

/// Called when a runtime thread has nothing left to run.
pub fn before_sleep() {
    let linger = ESTIMATOR.with_borrow_mut(LingerEstimator::take);
    if !linger.is_zero() {
        thread::sleep(linger);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LINGER_MAX: Duration = Duration::from_micros(100);

    /// Simulates `clients` in turn, one batch per `every` microseconds. Returns the end time.
    fn serve(
        estimator: &mut LingerEstimator,
        from: Instant,
        clients: u32,
        every: u64,
        linger_max: Duration,
    ) -> Instant {
        let every = Duration::from_micros(every);
        for nth in 0..3 * BATCHES {
            estimator.record_batch(from + every * nth, from + every * (nth + clients), linger_max);
        }
        from + every * (3 * BATCHES + clients)
    }

    fn lingers(clients: u32, every: u64, linger_max: Duration) -> Duration {
        let mut estimator = LingerEstimator::NONE;
        serve(&mut estimator, Instant::now(), clients, every, linger_max);
        estimator.take()
    }

    #[test]
    fn thread_lingers_only_for_many_busy_clients() {
        assert_eq!(lingers(50, 20, LINGER_MAX), LINGER_MAX);
        assert_eq!(lingers(50, 5, LINGER_MAX).as_micros(), 31, "an eighth of a round");
        assert_eq!(lingers(16, 20, LINGER_MAX), Duration::ZERO, "they would be held up");
        assert_eq!(lingers(5_000, 50, LINGER_MAX), Duration::ZERO, "too few would come meanwhile");
        assert_eq!(lingers(50, 20, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn one_fast_client_disables_lingering() {
        let (mut estimator, from) = (LingerEstimator::NONE, Instant::now());
        for nth in 0..3 * BATCHES {
            let round = Duration::from_micros(if nth % 3 == 0 { 40 } else { 2_000 });
            let now = from + Duration::from_micros(2_000 + 20 * u64::from(nth));
            estimator.record_batch(now - round, now, LINGER_MAX);
        }
        assert_eq!(estimator.take(), Duration::ZERO);
    }

    #[test]
    fn lingering_ends_when_load_ends() {
        let mut estimator = LingerEstimator::NONE;
        let end = serve(&mut estimator, Instant::now(), 50, 20, LINGER_MAX);
        assert_eq!(
            [estimator.take(), estimator.take()],
            [LINGER_MAX, Duration::ZERO],
            "woken by a timer"
        );
        estimator.record_batch(end, end + SPAN_MAX, LINGER_MAX);
        assert_eq!(estimator.take(), Duration::ZERO);
    }

    proptest! {
        #[test]
        fn linger_is_a_small_part_of_a_round(clients in 1..500_u32, every in 1..100_u64, linger_max in 0..1_000_u64) {
            let linger_max = Duration::from_micros(linger_max);
            let linger = lingers(clients, every, linger_max);
            prop_assert!(linger <= linger_max);
            let round = Duration::from_micros(every) * clients;
            prop_assert!(linger <= round / 7);
        }
    }
}
