//! The size of a layer, and the bits that an item has in it.

use crate::murmur::{FACTOR, murmur_hash};

/// ln 2 and its square, to the digits that give Redis's sizes.
#[expect(clippy::approx_constant, reason = "the exact value would give other sizes")]
const LN_2: f64 = 0.693_147_180_559_945;
const LN_2_SQUARED: f64 = 0.480_453_013_918_201;

/// The least error rate that a double holds takes 1,075.
const HASHES_MAX: u32 = 1_100;

/// All that is fixed when a layer is created. It is stored, since logarithms differ between platforms.
#[derive(Clone, Copy, PartialEq, Debug)]
pub struct LayerShape {
    /// The items that it takes.
    pub capacity: u64,
    /// Its share of false positives when it has them.
    pub error_rate: f64,
    /// The size for each item, before rounding.
    pub bits_per_item: f64,
    /// The bits that an item sets.
    pub hashes: u32,
    /// The bits in use.
    pub bit_count: u64,
    /// The bytes that hold them.
    pub size: usize,
}

/// The two hashes from which an item's bits in any layer follow.
#[derive(Clone, Copy, Debug)]
pub struct ItemHash(u64, u64);

impl ItemHash {
    /// Hashes an item.
    pub fn of(item: &[u8]) -> ItemHash {
        let first = murmur_hash(item, FACTOR);
        ItemHash(first, murmur_hash(item, first))
    }
}

impl LayerShape {
    /// `None` if no string could hold such a layer.
    pub(crate) fn new(capacity: u64, error_rate: f64) -> Option<LayerShape> {
        let bits_per_item = -error_rate.ln() / LN_2_SQUARED;
        let words = ((capacity as f64 * bits_per_item) as u64).max(1).div_ceil(64);
        let size = u32::try_from(words * 8).ok()? as usize;
        let (hashes, bit_count) = ((LN_2 * bits_per_item).ceil() as u32, words * 64);
        Some(LayerShape { capacity, error_rate, bits_per_item, hashes, bit_count, size })
            .filter(LayerShape::is_valid)
    }

    /// Whether it can be used and encoded.
    pub(crate) fn is_valid(&self) -> bool {
        (1..=i64::MAX as u64).contains(&self.capacity)
            && 0.0 < self.error_rate
            && self.error_rate < 1.0
            && (1..=HASHES_MAX).contains(&self.hashes)
            && u32::try_from(self.size)
                .is_ok_and(|size| (1..=u64::from(size) * 8).contains(&self.bit_count))
    }

    /// The byte and the mask of each bit of an item.
    pub(crate) fn bits_of(&self, item: ItemHash) -> impl Iterator<Item = (usize, u8)> + use<> {
        let bit_count = self.bit_count;
        (0..u64::from(self.hashes)).map(move |nth| {
            let bit = item.0.wrapping_add(nth.wrapping_mul(item.1)) % bit_count;
            ((bit / 8) as usize, 1 << (bit % 8))
        })
    }
}
