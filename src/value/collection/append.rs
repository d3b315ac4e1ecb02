//! Append-only construction of a fragment's collection, which is only encoded or iterated. It stays
//! one leaf of any size, so it needs no searches, splits or indexes.

use crate::element::position_in_steps;
use crate::view::ValueKind;
use kvorum_base::hash::HashSeed;

use super::Collection;
use super::leaf::{Cell, CellUpdate, Leaf, LeafContext, PlainItem};

impl Collection {
    /// An empty collection with capacity for `size` bytes.
    pub(crate) fn for_appending(kind: ValueKind, seed: HashSeed, size: usize) -> Self {
        let mut collection = Collection::new(kind, seed);
        collection.chunks.update(collection.chunks.first(), |leaf| leaf.bytes.reserve(size));
        collection
    }

    /// Appends an element, without looking for another of that name.
    pub(crate) fn append(&mut self, name: &[u8], new: &CellUpdate<'_>) {
        self.index_actor(new);
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        self.used_bytes = self.chunks.update(self.chunks.first(), |leaf| {
            if leaf.count == 0 {
                let lower =
                    if context.kind.is_ordered_by_name() { position_in_steps(name) } else { 0 };
                (leaf.hlc, leaf.lower) = (new.hlc().unwrap_or_default().0, lower);
            }
            leaf.push(context, name, new);
            leaf.bytes.len()
        });
    }

    /// Appends further elements to a list.
    pub(crate) fn append_plain(&mut self, items: &[PlainItem<'_>]) {
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        self.used_bytes = self.chunks.update(self.chunks.first(), |leaf| {
            for item in items {
                leaf.bytes.reserve(item.update().size());
                if !leaf.push_in_place(context.actors, (false, usize::MAX), item) {
                    leaf.push(context, &item.name(), &item.update());
                }
            }
            leaf.bytes.len()
        });
    }

    /// Puts the elements of a list in order.
    #[inline(never)] // Common requests skip it.
    pub(crate) fn finish_appending(&mut self) {
        if !self.kind.is_ordered_by_name() || self.len() < 2 {
            return;
        }
        let context = LeafContext { kind: self.kind, actors: &self.actors };
        self.chunks.update(self.chunks.first(), |leaf| {
            let names = leaf.items(context).map(|(at, item)| (item.name, at..item.end));
            let mut runs: Vec<_> = names.collect();
            if !runs.is_sorted_by(|a, b| a.0.bytes() < b.0.bytes()) {
                runs.sort_unstable_by(|a, b| a.0.bytes().cmp(b.0.bytes()));
                let mut bytes = Vec::with_capacity(leaf.bytes.len());
                runs.into_iter().for_each(|(_, run)| bytes.extend_from_slice(&leaf.bytes[run]));
                *leaf = Leaf { bytes, offset_hint: Default::default(), ..*leaf };
            }
        });
    }
}

/// Whether a fragment's collection has only single values that do not expire, and the encoding
/// that inserting them into an empty one would give.
pub(crate) fn is_as_inserted(collection: &Collection) -> bool {
    let Some(leaf) = collection.only_leaf().filter(|_| collection.actors.len() == 1) else {
        return false;
    };
    let mut is_first = true;
    collection.all_items(|item| {
        let Cell::Single { dot, expire_at: None, .. } = item.cell else { return false };
        let is_origin = || {
            dot.hlc.0 == leaf.hlc
                && (!collection.kind.is_ordered_by_name()
                    || position_in_steps(item.name.bytes()) == leaf.lower)
        };
        !std::mem::take(&mut is_first) || is_origin()
    })
}
