//! Lingering: a thread that serves a crowd lets some requests collect before it sleeps until the next one.
//!
//! ```text
//!  woken for each:  wake ─ GET ─ sleep   wake ─ SET ─ write(2) ─ sleep   wake ─ SET ─ write(2) ─ sleep
//!  lingering:       … a moment …         GET ─ SET ─ SET ─ write(2)      … a moment …
//! ```
//!
//! Waking a thread costs more than most commands, for the sender as well, and requests that are run together share a
//! write to the log. Network cards moderate their interrupts for the same reason. The price is latency, which is why
//! an operator has to ask for it.
//!
//! Invariants: a thread lingers for a small part of its clients' round, the time from one batch of a connection to its
//! next, so few clients that ask as fast as they are answered are not held up; and only if several batches are to be
//! expected meanwhile.

use std::cell::RefCell;
use std::time::{Duration, Instant};

/// A thread decides anew after so many batches, or after so long.
const BATCHES: u32 = 128;
const SPAN_MAX: Duration = Duration::from_millis(10);

/// It lingers for one part in so many of a round.
const PARTS: f32 = 8.0;

/// Batches that must be expected of it.
const EXPECTED_MIN: f32 = 2.5;

thread_local! {
    static CROWD: RefCell<Crowd> = const { RefCell::new(Crowd::NONE) };
}

/// The batches that one thread has run lately.
#[derive(Debug)]
struct Crowd {
    since: Option<Instant>,
    batches: u32,
    /// The sum of one over each round, in seconds: the harmonic mean is that of whoever asks most often.
    haste: f32,
    /// What was decided of the batches before these.
    linger: Duration,
    /// Whether one was run since the thread lingered.
    is_fresh: bool,
}

impl Crowd {
    const NONE: Crowd =
        Crowd { since: None, batches: 0, haste: 0.0, linger: Duration::ZERO, is_fresh: false };

    fn note(&mut self, last: Instant, now: Instant, most: Duration) {
        if most.is_zero() {
            return;
        }
        self.is_fresh = true;
        self.batches += 1;
        self.haste += now.saturating_duration_since(last).as_secs_f32().max(1e-5).recip();
        let span = now.saturating_duration_since(*self.since.get_or_insert(now));
        if self.batches < BATCHES && span < SPAN_MAX {
            return;
        }
        let batches = self.batches as f32;
        let linger = (batches / self.haste / PARTS).min(most.as_secs_f32());
        let pays = linger * batches > EXPECTED_MIN * span.as_secs_f32();
        let linger = if pays { Duration::from_secs_f32(linger).min(most) } else { Duration::ZERO };
        *self = Crowd { since: Some(now), linger, is_fresh: true, ..Crowd::NONE };
    }

    /// How long to linger now.
    fn take(&mut self) -> Duration {
        if std::mem::take(&mut self.is_fresh) { self.linger } else { Duration::ZERO }
    }
}

/// This thread runs a batch `now`, of a connection whose `last` one was then. It may linger for at `most` so long.
pub(super) fn note(last: Instant, now: Instant, most: Duration) {
    CROWD.with_borrow_mut(|crowd| crowd.note(last, now, most));
}

/// For a thread of the runtime that begins: by default Linux lets each sleep last 50 µs longer.
pub fn prepare() {
    #[cfg(target_os = "linux")]
    let _ = rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1_000));
}

/// For a thread of the runtime that has nothing left to run.
pub fn before_sleep() {
    let linger = CROWD.with_borrow_mut(Crowd::take);
    if !linger.is_zero() {
        std::thread::sleep(linger);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const MOST: Duration = Duration::from_micros(100);

    /// Has so many clients ask in turn, a batch `every` so many microseconds; when that ends.
    fn serve(
        crowd: &mut Crowd,
        from: Instant,
        clients: u32,
        every: u64,
        most: Duration,
    ) -> Instant {
        let every = Duration::from_micros(every);
        for nth in 0..3 * BATCHES {
            crowd.note(from + every * nth, from + every * (nth + clients), most);
        }
        from + every * (3 * BATCHES + clients)
    }

    fn lingers(clients: u32, every: u64, most: Duration) -> Duration {
        let mut crowd = Crowd::NONE;
        serve(&mut crowd, Instant::now(), clients, every, most);
        crowd.take()
    }

    #[test]
    fn only_a_busy_crowd_is_lingered_for() {
        assert_eq!(lingers(50, 20, MOST), MOST);
        assert_eq!(lingers(50, 5, MOST).as_micros(), 31, "an eighth of a round");
        assert_eq!(lingers(16, 20, MOST), Duration::ZERO, "they would be held up");
        assert_eq!(lingers(5_000, 50, MOST), Duration::ZERO, "too few would come meanwhile");
        assert_eq!(lingers(50, 20, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn one_hasty_client_among_them_ends_it() {
        let (mut crowd, from) = (Crowd::NONE, Instant::now());
        for nth in 0..3 * BATCHES {
            let round = Duration::from_micros(if nth % 3 == 0 { 40 } else { 2_000 });
            let now = from + Duration::from_micros(2_000 + 20 * u64::from(nth));
            crowd.note(now - round, now, MOST);
        }
        assert_eq!(crowd.take(), Duration::ZERO);
    }

    #[test]
    fn it_ends_with_the_crowd() {
        let mut crowd = Crowd::NONE;
        let end = serve(&mut crowd, Instant::now(), 50, 20, MOST);
        assert_eq!([crowd.take(), crowd.take()], [MOST, Duration::ZERO], "woken by a timer");
        crowd.note(end, end + SPAN_MAX, MOST);
        assert_eq!(crowd.take(), Duration::ZERO);
    }

    proptest! {
        #[test]
        fn it_is_a_small_part_of_a_round(clients in 1..500_u32, every in 1..100_u64, most in 0..1_000_u64) {
            let most = Duration::from_micros(most);
            let linger = lingers(clients, every, most);
            prop_assert!(linger <= most);
            let round = Duration::from_micros(every) * clients;
            prop_assert!(linger <= round / 7);
        }
    }
}
