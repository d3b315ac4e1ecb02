//! Packed entries: the common form of a small collection, which is read where it is stored.
//!
//! An entry is *packed* if it is encoded, has one collection with one metadata version, no single
//! dots and no expiring elements. The store remembers that, so nothing here validates the bytes:
//! this process has encoded them. For the layout, see [`Entry`] and `Collection`.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{StackBuffer, WireWrite};

use super::collection::Collection;
use super::collection::cell::{digest_of, member_at, score_of, to_element};
use super::collection::leaf::{
    ACTORS_MAX, Leaf, LeafContext, LeafItem, LeafView, skip_varint, varint,
};
use super::collection::score_index::compare_members;
use super::collection::value_scan::ValueVisitor;
use super::collection_view::CollectionView;
use super::digest::TermHasher;
use super::element::{Element, FIRST_STEP, tag};
use super::entry::{Entry, KeyMeta, encode_meta};
use super::packed_vector::{Component, DOT_SIZE, PackedVector, take};
use super::view::{KeyView, ValueKind, ViewValue};

/// The parts of a packed entry.
#[derive(Clone, Copy, Debug)]
pub struct PackedEntry<'a> {
    pub(super) vector: PackedVector<'a>,
    pub(super) meta: KeyMeta,
    /// The bytes between the metadata and the number of elements.
    pub(super) layout: &'a [u8],
    pub(super) leaf: LeafView<'a>,
    pub(super) count: u32,
}

impl<'a> PackedEntry<'a> {
    /// Finds the parts in the encoding of an entry that [is packed](Entry::is_packable).
    pub fn new(bytes: &'a [u8]) -> PackedEntry<'a> {
        let vector = PackedVector::of(bytes);
        // Skips the numbers of single dots and of metadata versions.
        let at = &mut (vector.bytes.len() + 2);
        let [hlc @ .., a, b, c, d, tag] = take::<{ DOT_SIZE + 1 }>(bytes, at);
        let (hlc, actor) = (Hlc(u64::from_le_bytes(hlc)), Actor(u32::from_le_bytes([a, b, c, d])));
        let kind = ValueKind::ALL[usize::from(tag & 0x7F)];
        let expire_at = (tag & 0x80 != 0).then(|| UnixMs(varint(bytes, at)));
        let (layout, [_collections, _kind, actors]) = (*at, take(bytes, at));
        *at += usize::from(actors) * size_of::<u32>();
        let origin = u64::from_le_bytes(take(bytes, at));
        let lower = if kind.is_ordered_by_name() { u64::from_le_bytes(take(bytes, at)) } else { 0 };
        let layout = &bytes[layout..*at];
        let count = varint(bytes, at) as u32;
        skip_varint(bytes, at);
        let meta = KeyMeta { dot: Dot::new(hlc, actor), kind, expire_at };
        let leaf = LeafView { bytes: &bytes[*at..], hlc: origin, lower };
        PackedEntry { vector, meta, layout, leaf, count }
    }

    /// The collection that `dot` creates over a tombstone, before it has an element.
    pub(super) fn empty(
        vector: PackedVector<'a>,
        kind: ValueKind,
        dot: Dot,
        layout: &'a mut StackBuffer,
    ) -> PackedEntry<'a> {
        // The origin is the first element's, which gets the dot after that of the metadata.
        let mut leaf = LeafView { bytes: &[], hlc: dot.hlc.0 + 1, lower: 0 };
        layout.put(&[1, tag(kind), 1]);
        layout.put_u32(dot.actor.0);
        layout.put_u64(leaf.hlc);
        if kind.is_ordered_by_name() {
            leaf.lower = FIRST_STEP;
            layout.put_u64(leaf.lower);
        }
        let meta = KeyMeta { dot, kind, expire_at: None };
        PackedEntry { vector, meta, layout: layout.bytes(), leaf, count: 0 }
    }

    /// Whether it is an [empty](Self::empty) collection that is being created.
    pub(super) const fn is_new(&self) -> bool {
        self.count == 0
    }

    /// When the key expires.
    pub fn expire_at(&self) -> Option<UnixMs> {
        self.meta.specified_expiry()
    }

    /// As [`Entry::digest`].
    pub(super) fn digest(&self, hasher: TermHasher) -> Digest {
        let (kind, mut actors) = (self.meta.kind, [Actor(0); ACTORS_MAX]);
        actors.iter_mut().zip(self.actors()).for_each(|(slot, actor)| *slot = actor);
        let (mut sum, mut at) = (hasher.meta(self.meta.dot), 0);
        while at < self.leaf.bytes.len() {
            let item = self.leaf.item(LeafContext { kind, actors: &actors }, at);
            (sum, at) =
                (sum.plus(digest_of(hasher, kind, item.name.bytes(), &item.cell)), item.end);
        }
        sum
    }

    /// The collection's actor table.
    #[inline]
    pub(super) fn actors(&self) -> impl Iterator<Item = Actor> {
        let table = &self.layout[3..].as_chunks().0[..usize::from(self.layout[2])];
        table.iter().map(|one| Actor(u32::from_le_bytes(*one)))
    }

    /// Replaces `out` by the entry with another component of its vector, metadata and leaf.
    #[inline(always)]
    pub(super) fn encode_changed(
        &self,
        last: &Component,
        meta: &KeyMeta,
        leaf: &Leaf,
        out: &mut Vec<u8>,
    ) {
        self.vector.encode_changed(last, out);
        out.put_u8(1);
        encode_meta(out, meta);
        out.put(self.layout);
        out.put_varint(leaf.count.into());
        out.put_bytes(&leaf.bytes);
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

    #[cold]
    fn decoded_view(&self, now: UnixMs) -> Option<KeyView<'static>> {
        let mut entry = Entry::new();
        self.unpack_into(&mut entry, HashSeed(0));
        entry.into_view(now)
    }

    /// Decodes it into `entry`, whose allocations are reused.
    pub fn unpack_into(&self, entry: &mut Entry, seed: HashSeed) {
        entry.context.clear();
        self.vector.components().for_each(|(last, _)| entry.context.push_component(last));
        entry.seed = seed;
        entry.start_collection(self.meta);
        entry.collections[0].refill((self.meta.kind, seed), self.actors(), (self.leaf, self.count));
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

    const fn context(self) -> LeafContext<'static> {
        LeafContext { kind: self.kind, actors: &[Actor(0); ACTORS_MAX] }
    }

    fn item(self, at: usize) -> LeafItem<'a> {
        self.leaf().item(self.context(), at)
    }

    fn offset(self, index: usize) -> usize {
        self.leaf().skip(self.kind, 0, index.min(self.len()))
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

    /// The value at an index.
    #[inline]
    pub(super) fn value_at(self, index: usize) -> Option<Cow<'a, [u8]>> {
        (index < self.len()).then(|| self.leaf().text(self.context(), self.offset(index)).0)
    }

    /// Scans the values from an index to the end.
    pub(super) fn scan_values(self, index: usize, visit: ValueVisitor<'_>) -> Option<()> {
        self.leaf().scan_values(self.context(), self.offset(index), visit)
    }

    /// Scans the values from an index back to the start.
    pub(super) fn scan_values_back(self, index: usize, visit: ValueVisitor<'_>) -> Option<()> {
        self.leaf().scan_values_back(self.context(), index + 1, visit)
    }

    /// The scores of a sorted set's members, and where each name is in the bytes.
    pub(super) fn members(self) -> impl Iterator<Item = (f64, Range<usize>)> {
        let mut at = 0;
        (0..self.count).map(move |_| {
            let (name, score, end) = self.leaf().member(self.kind, at);
            let score = score.unwrap_or_else(|| score_of(&self.item(at).cell));
            at = end;
            (score, name)
        })
    }

    /// The members of a set or sorted set, in storage order.
    pub(super) fn member_elements(self) -> impl Iterator<Item = Element<'a>> {
        let mut at = 0;
        (0..self.count).map(move |_| member_at(self.leaf(), self.context(), &mut at))
    }

    /// The [scores and names](Self::members) in order.
    pub(super) fn sorted_members(self) -> Vec<(f64, Range<usize>)> {
        let mut members: Vec<_> = self.members().collect();
        members.sort_unstable_by(|a, b| self.compare(a, b));
        members
    }

    /// The score and name of the member with this rank.
    pub(super) fn member_of_rank(self, rank: usize) -> (f64, &'a [u8]) {
        let mut members: Vec<_> = self.members().collect();
        let (_, (score, name), _) = members.select_nth_unstable_by(rank, |a, b| self.compare(a, b));
        (*score, &self.bytes[name.clone()])
    }

    #[inline]
    fn compare(self, a: &(f64, Range<usize>), b: &(f64, Range<usize>)) -> Ordering {
        compare_members((a.0, &self.bytes[a.1.clone()]), (b.0, &self.bytes[b.1.clone()]))
    }
}
