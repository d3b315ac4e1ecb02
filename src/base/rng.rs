//! A deterministic, seeded random number generator.
//!
//! Invariant: the same seed gives the same sequence. A command that is rerun (because a value was
//! on disk) therefore makes the same choices, and simulations are reproducible.

use std::collections::HashSet;

/// The SplitMix64 generator (Steele, Lea and Flood, 2014).
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SplitMix64(u64);

impl SplitMix64 {
    /// Creates a generator from a seed.
    pub const fn new(seed: u64) -> SplitMix64 {
        SplitMix64(seed)
    }

    /// The next number.
    pub const fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }

    /// A uniformly random index below `count`; 0 if `count` is 0.
    pub const fn next_index(&mut self, count: usize) -> usize {
        ((self.next_u64() as u128 * count as u128) >> 64) as usize
    }

    /// Shuffles the items uniformly (Fisher-Yates).
    pub fn shuffle<T>(&mut self, items: &mut [T]) {
        for last in (1..items.len()).rev() {
            items.swap(last, self.next_index(last + 1));
        }
    }

    /// A uniform sample of `wanted` distinct indexes below `count`, in ascending order. Returns all
    /// indexes if there are not more than that.
    ///
    /// The cost depends only on `wanted` (Floyd's algorithm, in Bentley's *Programming pearls*,
    /// 1987).
    pub fn sample_indexes(&mut self, count: usize, wanted: usize) -> Vec<usize> {
        if wanted >= count {
            return (0..count).collect();
        }
        let mut chosen = HashSet::with_capacity(wanted);
        for last in count - wanted..count {
            let index = self.next_index(last + 1);
            if !chosen.insert(index) {
                chosen.insert(last);
            }
        }
        let mut indexes: Vec<usize> = chosen.into_iter().collect();
        indexes.sort_unstable();
        indexes
    }
}

/// Draws for simulations. They reduce by remainder, unlike [`SplitMix64::next_index`], and the
/// pinned seeds of regression tests depend on that.
#[cfg(any(test, feature = "simulation"))]
impl SplitMix64 {
    /// A number below `bound`, which must not be 0.
    pub const fn below(&mut self, bound: u64) -> u64 {
        self.next_u64() % bound
    }

    /// A number from `low` to `high`, inclusive.
    pub const fn between(&mut self, low: u64, high: u64) -> u64 {
        low + self.below(high - low + 1)
    }

    /// An index into a collection of `len` elements.
    pub const fn index(&mut self, len: usize) -> usize {
        self.below(len as u64) as usize
    }

    /// Returns `true` in `probability` of 100 calls.
    pub const fn percent(&mut self, probability: u64) -> bool {
        self.below(100) < probability
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sampled_indexes_are_distinct_sorted_and_in_range(
            seed: u64,
            count in 0..300usize,
            wanted in 0..400usize,
        ) {
            let indexes = SplitMix64::new(seed).sample_indexes(count, wanted);
            prop_assert_eq!(indexes.len(), wanted.min(count));
            prop_assert!(indexes.windows(2).all(|pair| pair[0] < pair[1]));
            prop_assert!(indexes.iter().all(|&index| index < count));
            prop_assert_eq!(SplitMix64::new(seed).sample_indexes(count, wanted), indexes);
        }
    }

    #[test]
    fn indexes_and_pairs_are_uniform() {
        let mut rng = SplitMix64::new(4);
        let (mut single, mut pairs) = ([0u32; 5], [[0u32; 5]; 5]);
        for _ in 0..20_000 {
            single[rng.next_index(5)] += 1;
            let pair = rng.sample_indexes(5, 2);
            pairs[pair[0]][pair[1]] += 1;
        }
        // Five standard deviations of 20,000 draws.
        assert!(single.iter().all(|&hits| hits.abs_diff(4_000) < 283), "{single:?}");
        for (low, row) in pairs.iter().enumerate() {
            for (high, &hits) in row.iter().enumerate() {
                let expected = if low < high { 2_000 } else { 0 };
                assert!(hits.abs_diff(expected) < 213, "{low} {high}: {hits}");
            }
        }
        assert_eq!(rng.next_index(0), 0);
    }
}
