//! Packed entries: the common form of a small collection, which is read where it is stored.
//!
//! An entry is *packed* if it is encoded, has one collection with one metadata version, no single
//! dots and no expiring elements. The store remembers that, so nothing here validates the bytes:
//! this process has encoded them. For the layout, see [`Entry`] and `Collection`.

use std::borrow::Cow;
use std::cmp::Ordering;
use std::ops::Range;

use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_base::wire::{StackBuffer, WireWrite, append_pieces};
use kvorum_causality::context::CountedDot;

use super::collection::Collection;
use super::collection::cell::{score_of, to_element};
use super::collection::leaf::{
    ACTORS_MAX, Leaf, LeafContext, LeafItem, LeafView, skip_varint, varint,
};
use super::collection::score_index::compare_members;
use super::collection::value_scan::ValueVisitor;
use super::collection_view::CollectionView;
use super::element::{Element, FIRST_STEP, tag};
use super::entry::{Entry, KeyMeta, encode_meta};
use super::register::encode_dot;
use super::view::{KeyView, ValueKind, ViewValue};

/// The parts of a packed entry.
#[derive(Clone, Copy, Debug)]
pub struct PackedEntry<'a> {
    bytes: &'a [u8],
    /// The offset at which the version vector ends.
    vector_end: usize,
    pub(super) meta: KeyMeta,
    /// The bytes between the metadata and the number of elements.
    pub(super) layout: &'a [u8],
    pub(super) leaf: LeafView<'a>,
    pub(super) count: u32,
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
    pub fn new(bytes: &'a [u8]) -> PackedEntry<'a> {
        let at = &mut 0;
        for _ in 0..varint(bytes, at) {
            *at += DOT_SIZE;
            skip_varint(bytes, at);
        }
        let vector_end = *at;
        // The numbers of single dots and of metadata versions.
        *at += 2;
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
        PackedEntry { bytes, vector_end, meta, layout, leaf, count }
    }

    /// The encoding of a collection that `dot` creates, before it has an element.
    pub fn encode_empty(kind: ValueKind, dot: Dot) -> StackBuffer {
        let mut out = StackBuffer::new();
        out.put_u8(1);
        out.put_u32(dot.actor.0);
        out.put_u64(0);
        // No writes, no single dots and one metadata version.
        out.put(&[0, 0, 1]);
        encode_dot(&mut out, dot);
        out.put(&[tag(kind), 1, tag(kind), 1]);
        out.put_u32(dot.actor.0);
        out.put_u64(dot.hlc.0);
        if kind.is_ordered_by_name() {
            out.put_u64(FIRST_STEP);
        }
        out.put(&[0, 0]);
        out
    }

    /// Bytes of the entry.
    pub const fn size(&self) -> usize {
        self.bytes.len()
    }

    /// Bytes of its elements.
    pub const fn elements_size(&self) -> usize {
        self.leaf.bytes.len()
    }

    /// When the key expires.
    pub fn expire_at(&self) -> Option<UnixMs> {
        self.meta.specified_expiry()
    }

    /// The components of the version vector, and where each has its timestamp and write count.
    #[inline]
    pub(super) fn vector(&self) -> impl Iterator<Item = (CountedDot, Range<usize>)> {
        let (bytes, mut at) = (self.bytes, 0);
        (0..varint(bytes, &mut at)).map(
            #[inline(always)]
            move |_| {
                let (actor, start) = (Actor(u32::from_le_bytes(take(bytes, &mut at))), at);
                let dot = Dot::new(Hlc(u64::from_le_bytes(take(bytes, &mut at))), actor);
                (CountedDot { dot, n: varint(bytes, &mut at) as u32 }, start..at)
            },
        )
    }

    /// The component of one actor. Unlike `Iterator::find`, the loop is always inlined.
    #[inline(always)]
    pub(super) fn component_of(&self, actor: Actor) -> Option<(CountedDot, Range<usize>)> {
        let mut vector = self.vector();
        loop {
            let component = vector.next()?;
            if component.0.dot.actor == actor {
                return Some(component);
            }
        }
    }

    /// A dot with its write count, as far as that is known after a write of `author`; or else 0.
    #[inline]
    pub(super) fn counted(&self, dot: Dot, author: Actor) -> CountedDot {
        CountedDot { dot, n: if dot.actor == author { 0 } else { self.write_count(dot) } }
    }

    #[cold]
    fn write_count(&self, dot: Dot) -> u32 {
        self.vector().find(|(last, _)| last.dot == dot).map_or(0, |(last, _)| last.n)
    }

    /// The collection's actor table.
    #[inline]
    pub(super) fn actors(&self) -> impl Iterator<Item = Actor> {
        let table = &self.layout[3..].as_chunks().0[..usize::from(self.layout[2])];
        table.iter().map(|one| Actor(u32::from_le_bytes(*one)))
    }

    /// Appends the entry with another component of its [vector](Self::vector), metadata and leaf.
    #[inline(always)]
    pub(super) fn encode_changed(
        &self,
        (last, at): &(CountedDot, Range<usize>),
        meta: &KeyMeta,
        leaf: &Leaf,
        out: &mut Vec<u8>,
    ) {
        let mut fields = StackBuffer::new();
        fields.put_u64(last.dot.hlc.0);
        fields.put_varint(last.n.into());
        let meta_at = fields.bytes().len();
        let layout_end = self.layout.as_ptr_range().end.addr() - self.bytes.as_ptr().addr();
        let is_same = meta.dot == self.meta.dot;
        if unlikely!(!is_same) {
            encode_meta(&mut fields, meta);
        }
        let sizes_at = fields.bytes().len();
        fields.put_varint(leaf.count.into());
        fields.put_varint(leaf.bytes.len() as u64);
        let (old, new) = (self.bytes, fields.bytes());
        let (before, last, sizes) = (&old[..at.start], &new[..meta_at], &new[sizes_at..]);
        if unlikely!(!is_same) {
            let (others, meta) = (&old[at.end..self.vector_end + 2], &new[meta_at..sizes_at]);
            return append_pieces(
                out,
                &[before, last, others, meta, self.layout, sizes, &leaf.bytes],
            );
        }
        append_pieces(out, &[before, last, &old[at.end..layout_end], sizes, &leaf.bytes]);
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
        self.vector().for_each(|(last, _)| entry.context.push_component(last));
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
            let (name, score, end) = self.leaf().member(at);
            let score = score.unwrap_or_else(|| score_of(&self.item(at).cell));
            at = end;
            (score, name)
        })
    }

    /// The same in order.
    pub(super) fn sorted_members(self) -> Vec<(f64, Range<usize>)> {
        let mut members: Vec<_> = self.members().collect();
        members.sort_unstable_by(|a, b| self.compare(a, b));
        members
    }

    /// The score and name of the member with this rank.
    pub(super) fn member_at(self, rank: usize) -> (f64, &'a [u8]) {
        let mut members: Vec<_> = self.members().collect();
        let (_, (score, name), _) = members.select_nth_unstable_by(rank, |a, b| self.compare(a, b));
        (*score, &self.bytes[name.clone()])
    }

    #[inline]
    fn compare(self, a: &(f64, Range<usize>), b: &(f64, Range<usize>)) -> Ordering {
        compare_members((a.0, &self.bytes[a.1.clone()]), (b.0, &self.bytes[b.1.clone()]))
    }
}
