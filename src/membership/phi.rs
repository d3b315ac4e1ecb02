//! The phi accrual failure detector (sans-I/O): how certain it is that a member has gone silent.
//!
//! Phi is the negative decimal logarithm of the probability that a heartbeat is merely late, given
//! the variation of the earlier ones: phi 1 is wrong once in ten times, phi 8 once in a hundred
//! million. So one threshold fits both a quiet network and a loaded machine (Hayashibara, Défago,
//! Yared and Katayama, "The φ accrual failure detector", 2004). The normal distribution's tail uses
//! the logistic approximation of Bowling et al., 2009, which is slightly early far out: phi 8 at
//! 5.2 deviations instead of 5.6.
//!
//! Invariant: phi is finite, and never falls while no heartbeat arrives.
//!
//! ```text
//!   beat    beat   beat       beat ··············· now
//!     │       │      │          │◄──── silence ────►│
//!     └───────┴──────┴──────────┘
//!      window of intervals → mean, deviation        phi = −log10 P(interval > silence)
//! ```

use std::collections::VecDeque;

use kvorum_base::time::MonotonicMs;

/// Parameters of the detector.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct Options {
    /// The number of intervals kept. A larger window forgets a busy period more slowly.
    pub window: usize,
    /// The minimum deviation, as a multiple of the expected interval, so that the first late
    /// heartbeat after a long calm causes no suspicion. With 1.0 and phi 8, about six intervals may
    /// pass.
    pub min_deviation_ratio: f64,
    /// Caps an interval at this multiple of the expected one, so that one long outage does not
    /// blunt the detector, while many long intervals do widen it.
    pub max_interval_ratio: f64,
    /// The phi at which a member is suspected.
    pub threshold: f64,
}

impl Default for Options {
    fn default() -> Options {
        Options { window: 64, min_deviation_ratio: 1.0, max_interval_ratio: 8.0, threshold: 8.0 }
    }
}

/// The failure detector for one member's heartbeats.
#[derive(Clone, Debug)]
pub struct PhiAccrualDetector {
    options: Options,
    expected_ms: u64,
    intervals: VecDeque<u64>,
    sum: u64,
    sum_of_squares: u64,
    heartbeat: MonotonicMs,
}

impl PhiAccrualDetector {
    /// A detector that expects a heartbeat every `expected_ms`, and assumes one at `now`.
    pub fn new(options: Options, expected_ms: u64, now: MonotonicMs) -> PhiAccrualDetector {
        let expected_ms = expected_ms.max(1);
        let intervals = VecDeque::with_capacity(options.window.max(1));
        let mut detector = PhiAccrualDetector {
            options,
            expected_ms,
            intervals,
            sum: 0,
            sum_of_squares: 0,
            heartbeat: now,
        };
        // Seed with the expected interval, so that there is a mean from the start.
        detector.record_interval(expected_ms);
        detector
    }

    fn record_interval(&mut self, interval: u64) {
        let most = self.expected_ms as f64 * self.options.max_interval_ratio;
        let interval = interval.min(most as u64);
        if self.intervals.len() >= self.options.window.max(1)
            && let Some(oldest) = self.intervals.pop_front()
        {
            self.sum -= oldest;
            self.sum_of_squares -= oldest * oldest;
        }
        self.intervals.push_back(interval);
        self.sum += interval;
        self.sum_of_squares += interval * interval;
    }

    /// A heartbeat arrived.
    pub fn heartbeat(&mut self, now: MonotonicMs) {
        self.record_interval(now.since(self.heartbeat));
        self.heartbeat = self.heartbeat.max(now);
    }

    /// Does not count the last `ms` as silence, because this node was paused.
    pub(crate) fn discount_pause(&mut self, ms: u64, now: MonotonicMs) {
        self.heartbeat = MonotonicMs(self.heartbeat.0.saturating_add(ms)).min(now);
    }

    /// The time of the last heartbeat, shifted by discounted pauses.
    pub(crate) fn last_heartbeat_at(&self) -> MonotonicMs {
        self.heartbeat
    }

    /// The expected heartbeat interval, in milliseconds.
    pub(crate) fn expected_ms(&self) -> u64 {
        self.expected_ms
    }

    /// Milliseconds since the last heartbeat, excluding discounted pauses.
    pub fn silence_ms(&self, now: MonotonicMs) -> u64 {
        now.since(self.heartbeat)
    }

    /// The mean interval in milliseconds.
    pub(crate) fn mean_ms(&self) -> f64 {
        self.sum as f64 / self.intervals.len() as f64
    }

    /// The standard deviation of the intervals in milliseconds, never below its minimum.
    pub(crate) fn deviation_ms(&self) -> f64 {
        let mean = self.mean_ms();
        let squares = self.sum_of_squares as f64 / self.intervals.len() as f64;
        let least = self.expected_ms as f64 * self.options.min_deviation_ratio;
        (squares - mean * mean).max(0.0).sqrt().max(least)
    }

    /// The suspicion level at `now`.
    pub fn phi(&self, now: MonotonicMs) -> f64 {
        let deviations = (self.silence_ms(now) as f64 - self.mean_ms()) / self.deviation_ms();
        let logit = deviations * (1.597_6 + 0.070_566 * deviations * deviations);
        // log10(1 + e^x), which is x / ln 10 long before e^x overflows.
        if logit > 500.0 {
            logit * std::f64::consts::LOG10_E
        } else {
            logit.exp().ln_1p() * std::f64::consts::LOG10_E
        }
    }

    /// Whether phi has reached the threshold.
    pub fn is_silent(&self, now: MonotonicMs) -> bool {
        self.phi(now) >= self.options.threshold
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn with_intervals(intervals: &[u64]) -> (PhiAccrualDetector, MonotonicMs) {
        let mut now = MonotonicMs(5_000);
        let mut detector = PhiAccrualDetector::new(Options::default(), 200, now);
        for interval in intervals {
            now = MonotonicMs(now.0 + interval);
            detector.heartbeat(now);
        }
        (detector, now)
    }

    fn silent_after(detector: &PhiAccrualDetector, now: MonotonicMs) -> u64 {
        (0..1_000_000)
            .find(|ms| detector.is_silent(MonotonicMs(now.0 + ms)))
            .expect("phi reaches the threshold eventually")
    }

    #[test]
    fn a_regular_member_is_suspected_after_some_six_intervals() {
        let (detector, now) = with_intervals(&[200; 100]);
        let after = silent_after(&detector, now);
        assert!((1_150..1_350).contains(&after), "{after}");
        assert!(detector.phi(MonotonicMs(now.0 + 200)) < 0.5);
    }

    #[test]
    fn irregular_member_gets_more_time() {
        let irregular: Vec<u64> = (0..100).map(|n| if n % 4 == 0 { 1_100 } else { 100 }).collect();
        let (detector, now) = with_intervals(&irregular);
        let after = silent_after(&detector, now);
        assert!((2_000..3_500).contains(&after), "{after}");
    }

    #[test]
    fn one_long_outage_does_not_blunt_the_detector() {
        let mut intervals = vec![200; 64];
        intervals.push(3_600_000);
        let (detector, now) = with_intervals(&intervals);
        assert!(silent_after(&detector, now) < 1_600);
    }

    #[test]
    fn local_pause_does_not_count_as_silence() {
        let (mut detector, now) = with_intervals(&[200; 10]);
        let later = MonotonicMs(now.0 + 10_000);
        assert!(detector.is_silent(later));
        detector.discount_pause(9_900, later);
        assert_eq!(detector.silence_ms(later), 100);
        detector.discount_pause(u64::MAX, later);
        assert_eq!(detector.silence_ms(later), 0);
    }

    #[test]
    fn the_tail_is_that_of_a_normal_distribution() {
        // −log10 of the upper tail at 1 … 5 deviations.
        let known = [(1, 0.7995), (2, 1.6430), (3, 2.8697), (4, 4.4993), (5, 6.5426)];
        let (detector, now) = with_intervals(&[200; 64]);
        for (deviations, phi) in known {
            let actual = detector.phi(MonotonicMs(now.0 + 200 + 200 * deviations));
            assert!((actual - phi).abs() / phi < 0.12, "{deviations}: {actual} for {phi}");
        }
    }

    proptest! {
        #[test]
        fn phi_is_finite_and_rises_with_silence(
            intervals in proptest::collection::vec(0u64..100_000, 0..200),
            silences in proptest::collection::vec(any::<u32>(), 2..20),
        ) {
            let (detector, now) = with_intervals(&intervals);
            let mut silences = silences;
            silences.sort_unstable();
            let mut before = 0.0;
            for silence in silences {
                let phi = detector.phi(MonotonicMs(now.0 + u64::from(silence)));
                prop_assert!(phi.is_finite() && phi >= before);
                before = phi;
            }
        }

        #[test]
        fn sums_are_those_of_the_window(
            intervals in proptest::collection::vec(0u64..5_000, 0..200),
        ) {
            let (detector, _) = with_intervals(&intervals);
            prop_assert!(detector.intervals.len() <= 64);
            prop_assert_eq!(detector.sum, detector.intervals.iter().sum::<u64>());
            let squares: u64 = detector.intervals.iter().map(|ms| ms * ms).sum();
            prop_assert_eq!(detector.sum_of_squares, squares);
        }
    }
}
