//! Bulk construction of a collection: one sort and one copy instead of a search and an insertion
//! per element.

use smallvec::SmallVec;

use crate::compressed::{PackedBytes, pack};
use crate::element::{Element, FIRST_STEP, list_name, position_in_steps};
use crate::stream::name::with_dot;
use crate::view::ValueKind;
use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};

use super::cell::{expiry_of, to_element};
use super::chunk_list::ChunkList;
use super::layout::LEAF_SIZE_TARGET;
use super::leaf::{Cell, CellUpdate, Leaf, LeafContext};
use super::split::LeafBuilder;
use super::{CachedDigest, Collection};

/// Up to this many elements are inserted one by one, and so keep their insertion order.
const INCREMENTAL_LEN_MAX: usize = 128;

impl Collection {
    /// Builds a collection from these elements (in order, for a list or stream), with consecutive dots
    /// starting at `first`. If a name occurs twice, the later element wins.
    pub(crate) fn bulk_build(
        kind: ValueKind,
        seed: HashSeed,
        elements: &[Element<'_>],
        first: Dot,
    ) -> Collection {
        let mut collection = Collection::new(kind, seed);
        let mut scratch = Vec::new();
        let mut new = |nth: u64, put: &mut dyn FnMut(&[u8], CellUpdate<'_>)| {
            let element = &elements[nth as usize];
            let dot = Dot::new(Hlc(first.hlc.0 + nth), first.actor);
            let score = element.score.to_le_bytes();
            let value = match kind {
                ValueKind::Zset => PackedBytes::raw(&score),
                _ => pack(&element.value, &mut scratch),
            };
            let new = CellUpdate::Single { dot, value, expire_at: element.expire_at };
            match kind {
                ValueKind::List => put(&list_name(FIRST_STEP + nth, dot), new),
                ValueKind::Stream => put(&with_dot(&element.name, dot), new),
                _ => put(&element.name, new),
            }
        };
        if elements.len() <= INCREMENTAL_LEN_MAX {
            for nth in 0..elements.len() as u64 {
                new(nth, &mut |name, new| collection.update(name, |_| new));
            }
            return collection;
        }
        collection.actors.push(first.actor);
        let (actors, mut leaves, mut last) =
            (collection.actors.clone(), LeafBuilder::default(), None);
        let context = LeafContext { kind, actors: &actors };
        for (hash, nth) in sorted_placements(kind, seed, elements) {
            // Elements with the same hash stay in one leaf.
            if leaves.is_full(LEAF_SIZE_TARGET) && last != Some(hash) {
                let lower = match kind {
                    ValueKind::List => FIRST_STEP + nth,
                    ValueKind::Stream => position_in_steps(&elements[nth as usize].name),
                    _ if last.is_none() => 0,
                    _ => hash,
                };
                leaves.start_leaf(Leaf::with_origin(Hlc(first.hlc.0 + nth), lower));
            }
            last = Some(hash);
            new(nth, &mut |name, new| leaves.leaf.push(context, name, &new));
            if let Some(at) = elements[nth as usize].expire_at {
                collection.expiring += 1;
                collection.next_expiry = UnixMs(collection.next_expiry.0.min(at.0));
            }
        }
        collection.set_leaves(ChunkList::from_runs(leaves.finish()));
        collection.rebuild_score_index();
        collection.rebuild_expiry_index();
        collection
    }

    /// Copies the visible values as new elements. Their dots are placeholders counted from zero,
    /// until [`Collection::assign_dots`] assigns the timestamp and author.
    pub(crate) fn copy_without_dots(&self) -> Collection {
        let Collection { kind, seed, expiring, next_expiry, .. } = *self;
        let mut collection = Collection { expiring, next_expiry, ..Collection::new(kind, seed) };
        collection.score_index.clone_from(&self.score_index);
        collection.expiry_index.clone_from(&self.expiry_index);
        collection.actors.push(Actor(0));
        let context = LeafContext { kind, actors: &[Actor(0)] };
        let (mut leaves, mut nth, mut scratch) = (LeafBuilder::default(), 0, Vec::new());
        self.for_each_leaf(|leaf| {
            let lower = if kind == ValueKind::List { FIRST_STEP + nth } else { leaf.lower };
            leaves.start_leaf(Leaf::with_origin(Hlc(nth), lower));
            for (_, item) in leaf.items(self.leaf_context()) {
                let dot = Dot::new(Hlc(nth), Actor(0));
                let (element, score);
                let (value, expire_at) = match item.cell {
                    Cell::Single { value, expire_at, .. } => (value, expire_at),
                    Cell::Register(_) => {
                        element = to_element(kind, &item);
                        score = element.score.to_le_bytes();
                        let value = match kind {
                            ValueKind::Zset => PackedBytes::raw(&score),
                            _ => pack(&element.value, &mut scratch),
                        };
                        (value, element.expire_at)
                    }
                };
                let new = CellUpdate::Single { dot, value, expire_at };
                match kind {
                    ValueKind::List => {
                        leaves.leaf.push(context, &list_name(FIRST_STEP + nth, dot), &new)
                    }
                    _ => leaves.leaf.push(context, item.name.bytes(), &new),
                }
                nth += 1;
            }
        });
        collection.set_leaves(ChunkList::from_runs(leaves.finish()));
        collection
    }

    /// Removes many elements at once, given their ascending indexes in storage order.
    pub(crate) fn remove_many(&mut self, indexes: &[usize]) {
        let (kind, context) = (self.kind, self.leaf_context());
        let (mut removed, mut nth, mut expiring) = (indexes.iter().copied().peekable(), 0, 0);
        let mut leaves = LeafBuilder::default();
        self.for_each_leaf(|leaf| {
            // Small leaves are merged.
            if leaves.is_full(LEAF_SIZE_TARGET / 2) {
                let is_first = !kind.is_ordered_by_name() && leaves.is_new();
                let lower = if is_first { 0 } else { leaf.lower };
                leaves.start_leaf(Leaf::with_origin(Hlc(leaf.hlc), lower));
            }
            for (at, item) in leaf.items(context) {
                if removed.next_if_eq(&nth).is_none() {
                    leaves.leaf.append_from(kind, leaf, at);
                    expiring += u32::from(expiry_of(&item.cell).is_some());
                }
                nth += 1;
            }
        });
        self.tail_offsets.clear();
        self.set_leaves(ChunkList::from_runs(leaves.finish()));
        (self.expiring, self.score_index) = (expiring, None);
        self.rebuild_score_index();
        self.rebuild_expiry_index();
        self.refresh_next_expiry();
        if let Some(CachedDigest { hasher, .. }) = self.cached_digest.take().as_deref() {
            self.cache_digest(*hasher);
        }
    }

    /// Gives the elements of a [fresh copy](Collection::copy_without_dots) consecutive dots
    /// starting at `first`.
    pub(crate) fn assign_dots(&mut self, first: Dot) {
        self.actors = SmallVec::from(&[first.actor]);
        self.chunks.for_each_mut(|leaf| leaf.hlc += first.hlc.0);
    }
}

/// Each element's sort key (hash or position) and input index, sorted. If a name occurs several
/// times, only the last is kept.
fn sorted_placements(kind: ValueKind, seed: HashSeed, elements: &[Element<'_>]) -> Vec<(u64, u64)> {
    if kind.is_ordered_by_name() {
        return (0..elements.len() as u64).map(|nth| (nth, nth)).collect();
    }
    let hashes = elements.iter().map(|element| seed.hash_key(&element.name));
    let mut places: Vec<(u64, u64)> = hashes.zip(0..).collect();
    if !places.is_sorted() {
        places.sort_unstable();
    }
    let is_same = |a: (u64, u64), b: (u64, u64)| {
        a.0 == b.0 && elements[a.1 as usize].name == elements[b.1 as usize].name
    };
    let mut is_last = (0..places.len()).map(|at| {
        let after = places[at + 1..].iter().take_while(|other| other.0 == places[at].0);
        !after.into_iter().any(|&other| is_same(places[at], other))
    });
    if is_last.all(|is_last| is_last) {
        return places;
    }
    let all = places.clone();
    let mut at = 0;
    places.retain(|&place| {
        at += 1;
        let mut after = all[at..].iter().take_while(|other| other.0 == place.0);
        !after.any(|&other| is_same(place, other))
    });
    places
}
