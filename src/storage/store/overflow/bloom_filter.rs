//! A Bloom filter of key hashes whose bits for one key share a word, so that a query touches one
//! cache line (Putze, Sanders and Singler, 2007). With ten bits per key, 2 % are false positives.

use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// The filter of one run. One without bits may contain any hash.
#[derive(Debug)]
pub(super) struct BloomFilter {
    pub(super) words: Vec<u64>,
    probes: u8,
}

impl BloomFilter {
    pub(super) fn new(hashes: impl ExactSizeIterator<Item = u64>, bits_per_key: usize) -> Self {
        let words = vec![0; (hashes.len() * bits_per_key).div_ceil(64)];
        let mut filter = BloomFilter { words, probes: bits_per_key.div_ceil(2).min(6) as u8 };
        for hash in hashes {
            let (index, mask) = filter.bits_of(hash);
            filter.words.get_mut(index).into_iter().for_each(|word| *word |= mask);
        }
        filter
    }

    pub(super) fn may_contain(&self, hash: u64) -> bool {
        let (index, mask) = self.bits_of(hash);
        self.words.get(index).is_none_or(|word| word & mask == mask)
    }

    pub(super) fn size(&self) -> usize {
        size_of_val(&*self.words)
    }

    pub(super) fn encode(&self, out: &mut Vec<u8>) {
        out.put_u8(self.probes);
        out.put_varint(self.words.len() as u64);
        self.words.iter().for_each(|&word| out.put_u64(word));
    }

    pub(super) fn decode(from: &mut Cursor<'_>) -> Result<BloomFilter, WireError> {
        let (probes, len) = (from.u8()?, from.varint()?);
        let mut words = (0..len).map(|_| from.u64()).collect::<Result<Vec<_>, _>>()?;
        words.shrink_to_fit();
        Ok(BloomFilter { words, probes })
    }

    /// The hashes of a run share their upper bits, so both results come from the lower ones.
    fn bits_of(&self, hash: u64) -> (usize, u64) {
        let mixed = hash.wrapping_mul(0x9E37_79B9_7F4A_7C15);
        let mask =
            (1..=self.probes).fold(0, |mask, nth| mask | 1 << (mixed >> (64 - 6 * nth) & 63));
        ((hash as u32 as usize * self.words.len()) >> 32, mask)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_all_its_hashes_and_few_others() {
        let mut random = fastrand::Rng::with_seed(1);
        let hashes: Vec<u64> = (0..14_000).map(|_| random.u64(..) >> 20).collect();
        let (own, others) = hashes.split_at(4_000);
        for (bits, false_positives) in [(0, 10_000..10_001), (4, 1_000..2_000), (10, 50..250)] {
            let filter = BloomFilter::new(own.iter().copied(), bits);
            assert!(own.iter().all(|&hash| filter.may_contain(hash)));
            let count = others.iter().filter(|&&hash| filter.may_contain(hash)).count();
            assert!(false_positives.contains(&count), "{count} with {bits} bits");
        }
    }
}
