//! Changes a [packed entry](super::packed_entry) without decoding it, for a local write or a peer's
//! compact delta.
//!
//! It works on a copy of the leaf, so it can decline at any point: at a register, a new author, or
//! a collection that becomes empty or large. The [editor](super::editor) or the merge then takes
//! over.
//!
//! Invariant: the entry, its digest and the record equal theirs.

use std::ops::Range;

use bytes::BytesMut;

use crate::base::hash::{Digest, HashSeed};
use crate::base::id::Actor;
use crate::base::time::{Dot, Hlc, UnixMs};
use crate::causality::context::CountedDot;

use super::collection::leaf::{Cell, CellUpdate, ElementName, Leaf, LeafContext};
use super::compact_delta::CompactDeltaRef;
use super::compressed::{PackedBytes, pack};
use super::digest::TermHasher;
use super::element::{BASIC_NAME_SIZE, FIRST_STEP, list_name};
use super::entry::{KeyMeta, SMALL_LEN_MAX, SMALL_SIZE_MAX};
use super::mutation::{Edit, Mutation};
use super::packed_entry::PackedEntry;
use super::record::Record;
use super::view::ValueKind;

/// The buffers of a [`PackedEditor`], which are reused.
#[derive(Debug, Default)]
pub struct PackedBuffers {
    leaf: Leaf,
    actors: Vec<Actor>,
    compressed: Vec<u8>,
    entry: Vec<u8>,
}

/// One write to a packed entry. Its methods return `None` to decline the write.
#[derive(Debug)]
pub struct PackedEditor<'a, 'b> {
    key: &'a [u8],
    entry: &'a PackedEntry<'a>,
    buffers: &'b mut PackedBuffers,
    meta: KeyMeta,
    /// The author's component of the version vector.
    last: (CountedDot, Range<usize>),
    hasher: Option<TermHasher>,
    digest: Digest,
}

/// A packed entry after a write.
#[derive(Debug)]
pub struct PackedChange<'b> {
    /// The encoded entry.
    pub entry: &'b [u8],
    /// The write's last dot.
    pub dot: Dot,
    /// What the write has added to the digest.
    pub digest: Digest,
    /// When the key expires.
    pub expire_at: Option<UnixMs>,
}

/// The bytes of an element in its leaf, and its dot; or the empty range for a new element.
type ElementSpan = (Range<usize>, Option<Dot>);

impl<'a, 'b> PackedEditor<'a, 'b> {
    /// Begins the write `dot`. `hashing` has the seed and the key's hash, if a digest is needed.
    #[inline(always)]
    pub fn open(
        (key, entry): (&'a [u8], &'a PackedEntry<'a>),
        dot: Dot,
        hashing: Option<(HashSeed, u64)>,
        buffers: &'b mut PackedBuffers,
    ) -> Option<Self> {
        let last = entry.vector().find(|(last, _)| last.dot.actor == dot.actor)?;
        buffers.actors.clear();
        let mut is_known = false;
        for actor in entry.actors() {
            buffers.actors.push(actor);
            is_known |= actor == dot.actor;
        }
        if !is_known || last.0.dot.hlc >= dot.hlc || entry.meta.kind == ValueKind::Stream {
            return None;
        }
        buffers.leaf.refill(entry.leaf, entry.count);
        let hasher = hashing.map(|(seed, key_hash)| TermHasher { seed, key_hash });
        Some(PackedEditor {
            key,
            entry,
            buffers,
            meta: entry.meta,
            last,
            hasher,
            digest: Digest::NONE,
        })
    }

    /// Applies a local write. With a buffer, appends its record, which must be a compact delta.
    #[inline]
    pub fn apply(
        &mut self,
        mutation: &Mutation<'_>,
        (dot, now): (Dot, UnixMs),
        mut record: Option<&mut BytesMut>,
    ) -> Option<()> {
        let is_due = |at: Option<UnixMs>| at.is_some_and(|at| at <= now);
        let (n, mut next) = (self.last.0.n.saturating_add(1), dot);
        match mutation {
            _ if unlikely!(is_due(self.meta.expire_at)) => return None,
            &Mutation::Expire(expire_at)
                if record.is_none() && self.hasher.is_none() && !is_due(expire_at) =>
            {
                self.meta = KeyMeta { dot, expire_at, ..self.meta };
            }
            Mutation::Edit(edits)
                if edits.kind == self.meta.kind
                    && edits.size() <= SMALL_SIZE_MAX
                    && (record.is_none() || edits.single().is_some()) =>
            {
                // The first dot of a new collection is that of its metadata.
                next.hlc.0 += u64::from(self.entry.count == 0);
                for edit in edits.iter() {
                    next.hlc.0 +=
                        u64::from(self.edit(edit, CountedDot { dot: next, n }, record.take())?);
                }
            }
            _ => return None,
        }
        self.last.0 = CountedDot { dot: Dot::new(dot.hlc.max(Hlc(next.hlc.0 - 1)), dot.actor), n };
        Some(())
    }

    /// Returns whether the edit has used its dot.
    #[inline(never)]
    fn edit(
        &mut self,
        edit: &Edit<'_>,
        CountedDot { dot, n }: CountedDot,
        record: Option<&mut BytesMut>,
    ) -> Option<bool> {
        let (kind, derived) = (self.meta.kind, &mut [0; BASIC_NAME_SIZE]);
        let (span, name, value) = match edit {
            Edit::Set { name, value, expire_at: None } => {
                (self.find(name)?, &name[..], Some(value))
            }
            Edit::Remove { name } => (self.find(name)?, &name[..], None),
            Edit::PushLeft(value) | Edit::PushRight(value) => {
                let (at, step) = self.push_position(matches!(edit, Edit::PushLeft(_)))?;
                *derived = list_name(step, dot);
                ((at..at, None), &derived[..], Some(value))
            }
            &Edit::RemoveRange { index, count: 1 } if kind == ValueKind::List => {
                let (span, ElementName::Derived(name)) =
                    self.span_at(self.buffers.leaf.offset(kind, index))?
                else {
                    return None;
                };
                *derived = name;
                (span, &derived[..], None)
            }
            _ => return None,
        };
        let PackedBuffers { leaf, actors, compressed, .. } = &mut *self.buffers;
        // Declining after the compression would mean that it is repeated.
        if value.is_some_and(|value| leaf.bytes.len() - span.0.len() + value.len() > SMALL_SIZE_MAX)
        {
            return None;
        }
        let value = value.map(|value| pack(value, compressed));
        write(leaf, LeafContext { kind, actors }, &span, name, value.map(|value| (dot, value)))?;
        if let Some(out) = record {
            let replaced = span.1.map(|old| CountedDot {
                dot: old,
                n: if old.actor == dot.actor { 0 } else { write_count(self.entry, old) },
            });
            let (prev, value) = (self.last.0.dot.hlc, value.map(|value| (value, None)));
            CompactDeltaRef { dot, n, prev, replaced: replaced.as_slice(), kind, name, value }
                .encode_record(self.key, out);
        }
        let new = value.map(|_| dot);
        if let Some(hasher) = self.hasher {
            self.hash(hasher, name, span.1, new);
        }
        Some(new.is_some())
    }

    /// Merges a compact delta that is its author's next write and replaces what is stored.
    pub fn merge(&mut self, record: &Record<'_>) -> Option<()> {
        let Record::Compact(delta) = record else { return None };
        let (kind, dot, name) = (self.meta.kind, delta.dot, &delta.name[..]);
        if delta.kind != kind
            || delta.prev > self.last.0.dot.hlc
            || delta.value.is_some_and(|(_, expire_at)| expire_at.is_some())
        {
            return None;
        }
        let span =
            self.find(name).filter(|span| delta.replaced.iter().map(|mark| mark.dot).eq(span.1))?;
        let PackedBuffers { leaf, actors, .. } = &mut *self.buffers;
        write(
            leaf,
            LeafContext { kind, actors },
            &span,
            name,
            delta.value.map(|(value, _)| (dot, value)),
        )?;
        if let Some(hasher) = self.hasher {
            self.hash(hasher, name, span.1, delta.value.map(|_| dot));
        }
        self.last.0 = CountedDot { dot, n: delta.n };
        Some(())
    }

    /// Encodes the changed entry.
    #[inline]
    pub fn finish(self) -> PackedChange<'b> {
        let PackedBuffers { leaf, entry, .. } = self.buffers;
        entry.clear();
        self.entry.encode_changed(&self.last, &self.meta, leaf, entry);
        let (dot, expire_at) = (self.last.0.dot, self.meta.specified_expiry());
        PackedChange { entry, dot, digest: self.digest, expire_at }
    }

    #[inline(never)]
    fn find(&self, name: &[u8]) -> Option<ElementSpan> {
        let (kind, PackedBuffers { leaf, actors, .. }) = (self.meta.kind, &*self.buffers);
        let found = match kind {
            ValueKind::List => leaf.find_near_ends(LeafContext { kind, actors }, name),
            _ => leaf.view().find(kind, name).ok_or(leaf.bytes.len()),
        };
        found.map_or_else(|at| Some((at..at, None)), |at| Some(self.span_at(at)?.0))
    }

    /// The element at an offset, if it has one value with a dot of its own.
    #[inline]
    fn span_at(&self, at: usize) -> Option<(ElementSpan, ElementName<'_>)> {
        let (kind, PackedBuffers { leaf, actors, .. }) = (self.meta.kind, &*self.buffers);
        let item = (at < leaf.bytes.len()).then(|| leaf.item(LeafContext { kind, actors }, at))?;
        match item.cell {
            Cell::Single { dot, .. } if dot != self.meta.dot => {
                Some(((at..item.end, Some(dot)), item.name))
            }
            _ => None,
        }
    }

    /// The offset of a pushed element, and its position in steps.
    #[inline(never)]
    fn push_position(&self, is_first: bool) -> Option<(usize, u64)> {
        let leaf = &self.buffers.leaf;
        let (at, neighbour, step) = match leaf.count as usize {
            0 => return Some((0, FIRST_STEP)),
            _ if is_first => (0, 0, -1),
            count => (leaf.bytes.len(), leaf.offset(ValueKind::List, count - 1), 1),
        };
        Some((at, leaf.list_position(neighbour)?.checked_add_signed(step)?))
    }

    #[inline(never)]
    fn hash(&mut self, hasher: TermHasher, name: &[u8], old: Option<Dot>, new: Option<Dot>) {
        let term = |dot: Option<Dot>| {
            dot.map_or(Digest::NONE, |dot| hasher.element(self.meta.kind, name, dot))
        };
        self.digest = self.digest.minus(term(old)).plus(term(new));
    }
}

/// Replaces or removes an element. `None` unless the leaf has changed, and is still small.
#[inline]
fn write(
    leaf: &mut Leaf,
    context: LeafContext<'_>,
    (bytes, old): &ElementSpan,
    name: &[u8],
    new: Option<(Dot, PackedBytes<'_>)>,
) -> Option<()> {
    let new = match new {
        Some((_, value)) if name.len() + value.bytes.len() > SMALL_SIZE_MAX => return None,
        Some((dot, value)) => CellUpdate::Single { dot, value, expire_at: None },
        None => old.map(|_| CellUpdate::Remove)?,
    };
    leaf.write(context, bytes.start, bytes.end, name, &new);
    ((1..=SMALL_LEN_MAX).contains(&(leaf.count as usize)) && leaf.bytes.len() <= SMALL_SIZE_MAX)
        .then_some(())
}

/// How many writes its author had made with `dot`; 0 if that is not known.
#[cold]
fn write_count(entry: &PackedEntry<'_>, dot: Dot) -> u32 {
    entry.vector().find(|(last, _)| last.dot == dot).map_or(0, |(last, _)| last.n)
}
