//! The union of filters that were written concurrently.
//!
//! Layers that put an item's bits in the same places are combined by OR, and the others are kept
//! side by side. So its answers do not depend on the order or the grouping of the filters.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::iter::zip;

use crate::filter::{BloomFilter, Layer};

/// The union of `filters`, which grows as the last one does. `None` if there are none, or if they
/// have too many layers.
pub fn union_of<'a>(filters: impl IntoIterator<Item = BloomFilter<'a>>) -> Option<BloomFilter<'a>> {
    let (mut by_places, mut growth) = (BTreeMap::new(), None);
    for filter in filters {
        growth = Some(filter.growth);
        for layer in filter.layers {
            match by_places.entry((layer.shape.size, layer.shape.bit_count, layer.shape.hashes)) {
                Entry::Vacant(slot) => _ = slot.insert(layer),
                Entry::Occupied(known) => combine(known.into_mut(), &layer),
            }
        }
    }
    // The largest is last, and takes the new items.
    BloomFilter::new(growth?, by_places.into_values().collect())
}

fn combine(layer: &mut Layer<'_>, other: &Layer<'_>) {
    let (mut ones, mut has_own, mut has_new) = (0, false, false);
    for (byte, other) in zip(layer.bits.to_mut(), other.bits.iter()) {
        (has_own, has_new) = (has_own | (*byte & !other != 0), has_new | (other & !*byte != 0));
        *byte |= other;
        ones += u64::from(byte.count_ones());
    }
    let (least, most) = (layer.count.max(other.count), layer.count.saturating_add(other.count));
    // Swamidass and Baldi's estimate of the items that set so many bits.
    let (bits, hashes) = (layer.shape.bit_count as f64, f64::from(layer.shape.hashes));
    let estimate = (-bits / hashes * (1.0 - ones as f64 / bits).ln()).round() as u64;
    layer.count = if has_own && has_new { estimate.clamp(least, most) } else { least };
    if other.shape.capacity > layer.shape.capacity {
        layer.shape = other.shape;
    }
}
