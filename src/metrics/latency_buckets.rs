//! A latency histogram with few, fixed buckets, which can be added up across threads and nodes.

use hdrhistogram::Histogram;

/// The upper bounds of all buckets but the last, which has none.
pub const BOUNDS_NS: [u64; 18] = [
    1_000,
    2_500,
    5_000,
    10_000,
    25_000,
    50_000,
    100_000,
    250_000,
    500_000,
    1_000_000,
    2_500_000,
    5_000_000,
    10_000_000,
    25_000_000,
    50_000_000,
    100_000_000,
    250_000_000,
    500_000_000,
];

/// The number of calls in each bucket; not cumulative.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LatencyBuckets(pub [u64; BOUNDS_NS.len() + 1]);

impl LatencyBuckets {
    /// Adds the values of a histogram of nanoseconds. The bounds are as exact as that histogram.
    pub(super) fn add_histogram(&mut self, histogram: &Histogram<u64>) {
        let (mut low, mut left) = (0, histogram.len());
        for (count, bound) in self.0.iter_mut().zip(BOUNDS_NS) {
            if left == 0 {
                return;
            }
            let within = histogram.count_between(low, bound);
            *count += within;
            (low, left) = (histogram.next_non_equivalent(bound), left - within);
        }
        self.0[BOUNDS_NS.len()] += left;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_value_is_counted_once_in_its_bucket() {
        let mut histogram = Histogram::new_with_bounds(1, 1_000_000_000, 2).unwrap();
        for value_ns in [1, 1_000, 1_100, 2_500, 400_000_000, 900_000_000] {
            histogram.record(value_ns).unwrap();
        }
        let (mut buckets, mut expected) = (LatencyBuckets::default(), LatencyBuckets::default());
        buckets.add_histogram(&histogram);
        (expected.0[0], expected.0[1], expected.0[17], expected.0[18]) = (2, 2, 1, 1);
        assert_eq!(buckets, expected);
    }
}
