//! Packed entries: the common form of a small collection, which is read where it is stored.
//!
//! An entry is *packed* if it is encoded, has one collection with one metadata version, no single
//! dots and no expiring elements. The store remembers that, so nothing here validates the bytes:
//! this process has encoded them. For the layout, see [`Entry`] and `Collection`.

use std::ops::Range;

use crate::base::hash::HashSeed;
use crate::base::id::Actor;
use crate::base::time::{Dot, Hlc, UnixMs};
use crate::causality::context::CountedDot;

use super::collection::Collection;
use super::collection::cell::{score_of, to_element};
use super::collection::leaf::{ACTORS_MAX, LeafContext, LeafItem, LeafView, varint};
use super::collection::score_index::compare_members;
use super::collection_view::CollectionView;
use super::element::Element;
use super::entry::{Entry, KeyMeta};
use super::view::{KeyView, ValueKind, ViewValue};

/// The parts of a packed entry.
#[derive(Clone, Copy, Debug)]
pub struct PackedEntry<'a> {
    /// The components of the version vector.
    vector: &'a [u8],
    meta: KeyMeta,
    actors: &'a [u8],
    leaf: LeafView<'a>,
    count: u32,
}

/// Bytes of an actor and a timestamp.
const DOT_SIZE: usize = size_of::<u32>() + size_of::<u64>();

#[inline]
fn take<const N: usize>(bytes: &[u8], at: &mut usize) -> [u8; N] {
    *at += N;
    *bytes[..*at].last_chunk().expect("a packed entry is complete")
}

impl<'a> PackedEntry<'a> {
    /// Finds the parts in the encoding of an entry that [is packed](Entry::is_packable).
    #[inline(never)]
    pub fn new(bytes: &'a [u8]) -> PackedEntry<'a> {
        let at = &mut 0;
        let (components, start) = (varint(bytes, at), *at);
        for _ in 0..components {
            *at += DOT_SIZE;
            varint(bytes, at);
        }
        let vector = &bytes[start..*at];
        // The numbers of single dots and of metadata versions.
        *at += 2;
        let hlc = Hlc(u64::from_le_bytes(take(bytes, at)));
        let (actor, [tag]) = (Actor(u32::from_le_bytes(take(bytes, at))), take(bytes, at));
        let kind = ValueKind::ALL[usize::from(tag & 0x7F)];
        let expire_at = (tag & 0x80 != 0).then(|| UnixMs(varint(bytes, at)));
        let [_collections, _kind, actors] = take(bytes, at);
        let actors = &bytes[*at..][..usize::from(actors) * size_of::<u32>()];
        *at += actors.len();
        let origin = u64::from_le_bytes(take(bytes, at));
        let lower = if kind.is_ordered_by_name() { u64::from_le_bytes(take(bytes, at)) } else { 0 };
        let (count, _size) = (varint(bytes, at) as u32, varint(bytes, at));
        let meta = KeyMeta { dot: Dot::new(hlc, actor), kind, expire_at };
        let leaf = LeafView { bytes: &bytes[*at..], hlc: origin, lower };
        PackedEntry { vector, meta, actors, leaf, count }
    }

    /// What commands see at `now`.
    #[inline]
    pub fn view(&self, now: UnixMs) -> Option<KeyView<'a>> {
        let KeyMeta { kind, expire_at, .. } = self.meta;
        // A stream is read by name and dot, and a key may have been written after its expiry.
        if kind == ValueKind::Stream || expire_at.is_some_and(|at| at <= now) {
            return self.decoded_view(now);
        }
        let elements = PackedElements::new(kind, self.leaf.bytes, self.count);
        let value = ViewValue::Collection(CollectionView::packed(kind, elements));
        let expire_at = self.meta.specified_expiry();
        Some(KeyView { kind, expire_at, memory: 0, value })
    }

    #[inline(never)]
    fn decoded_view(&self, now: UnixMs) -> Option<KeyView<'static>> {
        let mut entry = Entry::new();
        self.unpack_into(&mut entry, HashSeed(0));
        entry.into_view(now)
    }

    /// Decodes it into `entry`, whose allocations are reused.
    #[inline(never)]
    pub fn unpack_into(&self, entry: &mut Entry, seed: HashSeed) {
        let (vector, at) = (self.vector, &mut 0);
        entry.context.clear();
        while *at < vector.len() {
            let actor = Actor(u32::from_le_bytes(take(vector, at)));
            let dot = Dot::new(Hlc(u64::from_le_bytes(take(vector, at))), actor);
            entry.context.push_component(CountedDot { dot, n: varint(vector, at) as u32 });
        }
        entry.seed = seed;
        entry.start_collection(self.meta);
        let actors = self.actors.as_chunks().0.iter().map(|one| Actor(u32::from_le_bytes(*one)));
        entry.collections[0].refill((self.meta.kind, seed), actors, (self.leaf, self.count));
    }
}

impl Entry {
    /// Whether its encoding is a [`PackedEntry`].
    #[inline]
    pub fn is_packable(&self) -> bool {
        let is_plain = |(_, all): (_, &Collection)| all.first_expiry().is_none();
        self.context.cloud().is_empty() && self.only_collection().is_some_and(is_plain)
    }

    /// Leaves the entry with this metadata, no string and one collection: the one that it has, or
    /// an empty one.
    #[inline]
    fn start_collection(&mut self, meta: KeyMeta) {
        match (&mut self.meta[..], self.collections.len(), self.string.is_empty()) {
            ([only], 1, true) => *only = meta,
            _ => self.start_empty_collection(meta),
        }
    }

    #[inline(never)]
    pub(super) fn start_empty_collection(&mut self, meta: KeyMeta) {
        self.clear();
        self.meta.push(meta);
        self.collections.push(Collection::new(meta.kind, self.seed));
    }
}

/// The elements of one leaf as commands see them, which is without their dots.
#[derive(Clone, Copy, Debug)]
pub(super) struct PackedElements<'a> {
    pub(super) bytes: &'a [u8],
    count: u32,
    kind: ValueKind,
}

impl<'a> PackedElements<'a> {
    pub(super) const fn new(kind: ValueKind, bytes: &'a [u8], count: u32) -> PackedElements<'a> {
        PackedElements { bytes, count, kind }
    }

    pub(super) const fn len(self) -> usize {
        self.count as usize
    }

    const fn leaf(self) -> LeafView<'a> {
        LeafView { bytes: self.bytes, hlc: 0, lower: 0 }
    }

    fn item(self, at: usize) -> LeafItem<'a> {
        self.leaf().item(LeafContext { kind: self.kind, actors: &[Actor(0); ACTORS_MAX] }, at)
    }

    fn offset(self, index: usize) -> usize {
        (0..index.min(self.len())).fold(0, |at, _| self.leaf().next_offset(self.kind, at))
    }

    pub(super) fn contains(self, name: &[u8]) -> bool {
        self.leaf().find(self.kind, name).is_some()
    }

    pub(super) fn get(self, name: &[u8]) -> Option<Element<'a>> {
        Some(to_element(self.kind, &self.item(self.leaf().find(self.kind, name)?)))
    }

    /// The elements from an index on, in storage order.
    pub(super) fn iter_from(self, index: usize) -> impl Iterator<Item = Element<'a>> {
        let mut at = self.offset(index);
        std::iter::from_fn(move || {
            let item = (at < self.bytes.len()).then(|| self.item(at))?;
            at = item.end;
            Some(to_element(self.kind, &item))
        })
    }

    /// Visits the values in an index range, which must be within the elements.
    pub(super) fn for_each_value(self, indexes: Range<usize>, mut visit: impl FnMut(&[u8])) {
        let mut at = self.offset(indexes.start);
        for _ in indexes {
            at = match self.leaf().value(self.kind, at) {
                Some((value, end)) if !value.lz4 => {
                    visit(value.bytes);
                    end
                }
                _ => {
                    let item = self.item(at);
                    visit(&to_element(self.kind, &item).value);
                    item.end
                }
            };
        }
    }

    /// The scores of a sorted set's members, in order, and where each name is in the bytes.
    pub(super) fn sorted_members(self) -> Vec<(f64, Range<usize>)> {
        let (mut members, mut at) = (Vec::with_capacity(self.len()), 0);
        while at < self.bytes.len() {
            let LeafItem { name, cell, end } = self.item(at);
            let start = name.bytes().as_ptr().addr() - self.bytes.as_ptr().addr();
            members.push((score_of(&cell), start..start + name.bytes().len()));
            at = end;
        }
        let member = |(score, name): &(f64, Range<usize>)| (*score, &self.bytes[name.clone()]);
        members.sort_unstable_by(|a, b| compare_members(member(a), member(b)));
        members
    }
}
