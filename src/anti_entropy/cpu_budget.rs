//! CPU budget for anti-entropy: limits the processor time that exchanges use while clients are
//! being served.
//!
//! ```text
//!  work   ▮        ▮   ▮             for all peers together: a share of the machine
//!  pause   ────────► ───────────►    left to clients
//! ```
//!
//! When vnodes move, hundreds of exchanges fall due at once, and clients would wait for all of
//! them. Without client traffic there is no limit.

/// Exchanges may use one part in this many of the total processor time.
const CPU_SHARE_DIVISOR: u64 = 16;

/// Shorter pauses are skipped, in microseconds. Work is done in pieces of about a millisecond.
const PAUSE_MIN_US: u64 = 2_000;

/// The node counts as idle after this long without client traffic, in microseconds.
const IDLE_AFTER_US: u64 = 200_000;

/// The longest pause, in microseconds. Some work is charged but never pauses, and its debt would
/// grow for as long as clients are active.
const PAUSE_MAX_US: u64 = 500_000;

/// Throttles background work to a share of the processors. Times are microseconds since an
/// arbitrary origin.
#[derive(Clone, Debug)]
pub struct CpuBudget {
    processors: u64,
    /// When the work done so far has been paid for.
    resume_at: u64,
    /// What the last division by `processors` left over, so that short pieces are charged in full.
    remainder: u64,
    /// The last value seen of the client activity counter.
    served: u64,
    served_at: u64,
}

impl CpuBudget {
    /// A budget for a machine with this many processors.
    pub const fn new(processors: usize) -> CpuBudget {
        CpuBudget {
            processors: processors as u64,
            resume_at: 0,
            remainder: 0,
            served: 0,
            served_at: 0,
        }
    }

    /// Charges a piece of work that lasted `duration_us` and ended at `now`.
    pub fn on_work(&mut self, now: u64, duration_us: u64) {
        let (cost, processors) =
            (duration_us * CPU_SHARE_DIVISOR + self.remainder, self.processors.max(1));
        self.remainder = cost % processors;
        let began = now.saturating_sub(duration_us);
        self.resume_at = (self.resume_at.max(began) + cost / processors).min(began + PAUSE_MAX_US);
    }

    /// How long to pause now; 0 means that work may proceed. `served` is a counter that rises with
    /// all client activity.
    pub fn pause_us(&mut self, now: u64, served: u64) -> u64 {
        if served != self.served {
            (self.served, self.served_at) = (served, now);
        }
        if now.saturating_sub(self.served_at) > IDLE_AFTER_US {
            self.resume_at = self.resume_at.min(now);
        }
        match self.resume_at.saturating_sub(now) {
            0..PAUSE_MIN_US => 0,
            pause => pause,
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    /// Works whenever allowed for one second, in pieces of the given microseconds, and returns the
    /// time worked. Clients are active either always or never.
    fn work(processors: usize, pieces: &[u64], is_busy: bool) -> u64 {
        const BEGIN: u64 = 1_000_000;
        let (mut budget, mut now, mut worked) = (CpuBudget::new(processors), BEGIN, 0);
        let mut pieces = pieces.iter().cycle();
        while now < BEGIN + 1_000_000 {
            let pause = budget.pause_us(now, if is_busy { now } else { 0 });
            if pause > 0 {
                now += pause;
                continue;
            }
            let duration_us = *pieces.next().expect("they never end");
            (now, worked) = (now + duration_us, worked + duration_us);
            budget.on_work(now, duration_us);
        }
        worked
    }

    proptest! {
        #[test]
        fn work_stays_within_its_cpu_share(
            processors in 1..32_usize,
            pieces in proptest::collection::vec(1..5_000_u64, 1..20),
        ) {
            let share = 1_000_000 * processors as u64 / CPU_SHARE_DIVISOR;
            let worked = work(processors, &pieces, true);
            // A piece that starts in time runs to its end.
            prop_assert!(worked <= share + PAUSE_MIN_US * processors as u64 / CPU_SHARE_DIVISOR + 5_000);
            prop_assert!(worked >= share.min(1_000_000) * 9 / 10 - 5_000);
        }
    }

    #[test]
    fn short_pieces_are_charged_in_full() {
        let (worked, share) = (work(13, &[1], true), 1_000_000 * 13 / CPU_SHARE_DIVISOR);
        assert!(worked.abs_diff(share) < 5_000, "{worked} of {share}");
    }

    #[test]
    fn work_is_not_throttled_without_clients() {
        assert!(work(2, &[1_000], false) >= 1_000_000);
    }

    #[test]
    fn work_done_while_idle_is_not_charged() {
        let mut budget = CpuBudget::new(2);
        for now in (0..10_000_000).step_by(1_000) {
            budget.on_work(now, 1_000);
            budget.pause_us(now, 0);
        }
        assert!(budget.pause_us(10_000_000, 1) <= PAUSE_MAX_US);
    }

    #[test]
    fn work_that_never_pauses_leaves_a_bounded_debt() {
        let mut budget = CpuBudget::new(2);
        (1..=1_000).for_each(|nth| budget.on_work(nth * 20_000, 10_000));
        assert!((1..=PAUSE_MAX_US).contains(&budget.pause_us(20_000_000, 1)));
    }
}
