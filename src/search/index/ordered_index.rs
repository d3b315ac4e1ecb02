//! The index of a NUMERIC or GEO field: values in order, and by document.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use roaring::RoaringBitmap;
use smallvec::SmallVec;

use super::column::Column;
use super::{bitmap_of, filter};
use crate::error::SearchError;
use crate::work_meter::WorkMeter;

/// An entry's share of the tree, whose nodes are about half full.
const TREE_ENTRY_SIZE: usize = 32;

/// Maps numbers to keys of the same order. Both zeros have one key.
pub(crate) fn key_of_number(number: f64) -> u64 {
    let bits = (number + 0.0).to_bits();
    if bits >> 63 == 0 { bits | 1 << 63 } else { !bits }
}

pub(crate) fn number_of_key(key: u64) -> f64 {
    f64::from_bits(if key >> 63 == 1 { key & !(1 << 63) } else { !key })
}

/// The keys of one document.
pub(super) type OrderedKeys = SmallVec<u64, 1>;

/// Documents by `u64` keys, which stand for numbers or points.
#[derive(Debug, Default)]
pub(crate) struct OrderedIndex {
    tree: BTreeSet<(u64, u32)>,
    keys: Column<OrderedKeys>,
    spilled_size: usize,
}

fn spilled_size(keys: &OrderedKeys) -> usize {
    if keys.spilled() { keys.capacity() * size_of::<u64>() } else { 0 }
}

impl OrderedIndex {
    pub(super) fn insert(&mut self, id: u32, keys: OrderedKeys) {
        self.tree.extend(keys.iter().map(|&key| (key, id)));
        self.spilled_size += spilled_size(&keys);
        self.keys.insert(id, keys);
    }

    pub(super) fn remove(&mut self, id: u32) {
        let Some(keys) = self.keys.remove(id) else { return };
        self.spilled_size -= spilled_size(&keys);
        for key in keys {
            self.tree.remove(&(key, id));
        }
    }

    pub(super) fn memory(&self) -> usize {
        self.tree.len() * TREE_ENTRY_SIZE + self.keys.memory() + self.spilled_size
    }

    /// The keys of a document. It is sorted by the first.
    pub(crate) fn keys(&self, id: u32) -> &[u64] {
        self.keys.get(id).map_or(&[], |keys| keys)
    }

    /// The documents of `among` that have a key which `accepts` accepts. All such keys are within
    /// `ranges`. The cost is that of the smaller set: `among`, or the keys in the ranges.
    pub(crate) fn select(
        &self,
        ranges: &[RangeInclusive<u64>],
        accepts: impl Fn(u64) -> bool,
        among: &RoaringBitmap,
        meter: &WorkMeter<'_>,
    ) -> Result<RoaringBitmap, SearchError> {
        meter.spend(ranges.len() * 8)?;
        let ranges = ranges.iter().filter(|range| !range.is_empty());
        let mut entries = ranges
            .flat_map(|range| self.tree.range((*range.start(), 0)..=(*range.end(), u32::MAX)));
        let mut ids = Vec::new();
        // An entry of the tree costs several times as much as a look-up by id.
        for &(key, id) in entries.by_ref().take(among.len() as usize / 4 + 1) {
            meter.spend(4)?;
            ids.extend(accepts(key).then_some(id));
        }
        if entries.next().is_none() {
            return Ok(bitmap_of(ids) & among);
        }
        filter(among, |id| {
            let keys = self.keys(id);
            meter.spend(1 + keys.len())?;
            Ok(keys.iter().any(|&key| accepts(key)))
        })
    }

    /// A subset of `among` that has its first `count` documents in the order of their first keys,
    /// and all that tie with them. It is `None` where sorting `among` is likely to cost less.
    pub(crate) fn leading(
        &self,
        count: usize,
        is_descending: bool,
        among: &RoaringBitmap,
    ) -> Option<RoaringBitmap> {
        let steps_max = among.len() as usize / 2;
        if count.saturating_mul(self.tree.len()) / (steps_max + 1) > steps_max {
            return None;
        }
        let mut entries = self.tree.iter();
        let (mut leading, mut len, mut last_key) = (RoaringBitmap::new(), 0, None);
        for _ in 0..steps_max {
            let &(key, id) = if is_descending { entries.next_back() } else { entries.next() }?;
            if len >= count && last_key != Some(key) {
                return Some(leading);
            }
            if among.contains(id) && self.keys(id).first() == Some(&key) {
                leading.insert(id);
                (len, last_key) = (len + 1, Some(key));
            }
        }
        None
    }
}
