//! Adaptive delay for hedged requests: how long an operation waits for the replicas it contacted
//! before it contacts the others too.
//!
//! The delay tracks the 99th percentile of replica latency. Normally one operation in a hundred
//! sends extra requests, and a hung replica delays no client for long (Dean and Barroso, The Tail
//! at Scale, 2013).
//!
//! ```text
//!   responses  ▂▇█▅▂▁▁ ▁    ▁
//!              0 1 2 4 6 8 12 16 … ms     half-octave buckets; older samples decay
//!                        ▲ hedge delay
//! ```
//!
//! Invariant: a response that never arrives adds no sample, so a hung replica does not increase the
//! delay.

/// The minimum delay: a short process or network pause is no reason to hedge.
const MIN_DELAY_MS: u64 = 5;

/// The delay before there are any samples.
const INITIAL_DELAY_MS: u64 = 50;

/// One response in this many takes longer than the delay.
const TAIL_ONE_IN: u32 = 100;

/// At this many samples, all counts are halved.
const DECAY_AFTER_SAMPLES: u32 = 4096;

/// Samples between two recomputations of the delay.
const RECOMPUTE_EVERY: u32 = 32;

const BUCKETS: usize = 24;

/// A histogram of replica latencies, and the hedge delay derived from it.
#[derive(Clone, Debug)]
pub struct HedgeDelay {
    counts: [u32; BUCKETS],
    total: u32,
    delay_ms: u64,
    max_ms: u64,
}

/// The bucket of `ms`: 0, 1, 2, 3, 4–5, 6–7, 8–11, 12–15, …
const fn bucket_of(ms: u64) -> usize {
    if ms < 4 {
        return ms as usize;
    }
    let octave = ms.ilog2() as usize;
    let half = (ms >> (octave - 1)) as usize & 1;
    let bucket = 2 * octave + half;
    if bucket < BUCKETS { bucket } else { BUCKETS - 1 }
}

/// The exclusive upper bound of a bucket.
const fn bucket_end_ms(bucket: usize) -> u64 {
    let next = bucket + 1;
    if next <= 4 {
        return next as u64;
    }
    (2 + (next as u64 & 1)) << (next / 2 - 1)
}

impl HedgeDelay {
    /// `max_ms` caps the delay, however slow the replicas are.
    pub fn new(max_ms: u64) -> HedgeDelay {
        let delay_ms = INITIAL_DELAY_MS.min(max_ms);
        HedgeDelay { counts: [0; BUCKETS], total: 0, delay_ms, max_ms }
    }

    /// The current delay.
    pub const fn delay_ms(&self) -> u64 {
        self.delay_ms
    }

    /// Records the latency of one response.
    pub fn record_latency(&mut self, latency_ms: u64) {
        self.counts[bucket_of(latency_ms)] += 1;
        self.total += 1;
        if self.total.is_multiple_of(RECOMPUTE_EVERY) {
            self.recompute();
        }
        if self.total >= DECAY_AFTER_SAMPLES {
            self.counts.iter_mut().for_each(|count| *count /= 2);
            self.total = self.counts.iter().sum();
        }
    }

    fn recompute(&mut self) {
        let mut longer = 0;
        let tail = self.total / TAIL_ONE_IN;
        let usual = self.counts.iter().rposition(|&count| {
            longer += count;
            longer > tail
        });
        let ms = usual.map_or(INITIAL_DELAY_MS, bucket_end_ms);
        self.delay_ms = ms.max(MIN_DELAY_MS).min(self.max_ms);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_latency_falls_in_its_bucket() {
        for ms in 0..4096 {
            let at = bucket_of(ms);
            assert!(
                ms < bucket_end_ms(at) && (at == 0 || ms >= bucket_end_ms(at - 1)),
                "{ms} in bucket {at}"
            );
        }
        assert_eq!(bucket_of(u64::MAX), BUCKETS - 1);
    }

    #[test]
    fn delay_tracks_latency_up_and_down() {
        let mut hedge = HedgeDelay::new(500);
        assert_eq!(hedge.delay_ms(), INITIAL_DELAY_MS);
        let mut feed = |latency_ms: u64, samples: u32| {
            (0..samples).for_each(|_| hedge.record_latency(latency_ms));
            hedge.delay_ms()
        };
        assert_eq!(feed(0, 1_000), MIN_DELAY_MS);
        assert_eq!(feed(100, 200), 128, "another continent");
        assert_eq!(feed(60_000, 200), 500, "never beyond the ceiling");
        assert_eq!(feed(0, 60_000), MIN_DELAY_MS);
    }

    proptest! {
        /// Holds for any latency distribution that stays constant.
        #[test]
        fn few_responses_exceed_the_delay(usual in 0u64..400, spread in 1u64..100, seed: u64) {
            let mut rng = fastrand::Rng::with_seed(seed);
            let mut hedge = HedgeDelay::new(1_000);
            let mut late = 0;
            for answer in 0..20_000 {
                let latency_ms = usual + rng.u64(..spread);
                late += u32::from(answer >= 1_000 && latency_ms >= hedge.delay_ms());
                hedge.record_latency(latency_ms);
            }
            prop_assert!(late <= 19_000 / 50, "{late} of 19,000");
        }
    }
}
