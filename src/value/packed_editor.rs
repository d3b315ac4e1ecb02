//! Changes a [packed entry](super::packed_entry) without decoding it, for a local write or a peer's
//! delta.
//!
//! It works on a copy of the leaf, so it can decline at any point: at concurrent values, a new
//! author, or a collection that becomes large. See [`packed_value`](super::packed_value).

use std::ops::Range;

use bytes::BytesMut;

use kvorum_base::hash::Digest;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::unlikely;
use kvorum_causality::context::CountedDot;

use super::collection::cell::register_of;
use super::collection::leaf::{Cell, CellUpdate, ElementName, Leaf, LeafContext};
use super::compact_delta::CompactDeltaRef;
use super::compressed::{PackedBytes, pack};
use super::digest::TermHasher;
use super::element::{BASIC_NAME_SIZE, FIRST_STEP, list_name};
use super::entry::{KeyMeta, SMALL_LEN_MAX, SMALL_SIZE_MAX};
use super::fragment::Fragment;
use super::mutation::{Amount, Edit, Mutation};
use super::packed_entry::PackedEntry;
use super::packed_fragment::PackedFragment;
use super::packed_value::{PackedChange, PackedWrite};
use super::packed_vector::Component;
use super::record::Record;
use super::register::Sibling;
use super::view::ValueKind;

/// The buffers of a write to a packed value, which are reused.
#[derive(Debug, Default)]
pub struct PackedBuffers {
    leaf: Leaf,
    actors: Vec<Actor>,
    compressed: Vec<u8>,
    pub(super) entry: Vec<u8>,
    fragment: PackedFragment,
}

/// One write to a packed entry. Its methods return `None` to decline the write.
#[derive(Debug)]
pub(super) struct PackedEditor<'a, 'b> {
    key: &'a [u8],
    entry: &'a PackedEntry<'a>,
    buffers: &'b mut PackedBuffers,
    meta: KeyMeta,
    /// The author's component of the version vector.
    last: Component,
    hasher: Option<TermHasher>,
    digest: Digest,
}

/// The record that a local write needs, and its buffer.
enum RecordForm<'o> {
    None,
    Compact(&'o mut BytesMut),
    Fragment(&'o mut BytesMut),
}

/// The bytes of an element in its leaf, and its dot; or the empty range for a new element.
type ElementSpan = (Range<usize>, Option<Dot>);

impl<'a, 'b> PackedEditor<'a, 'b> {
    /// Begins a write.
    #[inline(always)]
    pub(super) fn open(
        entry: &'a PackedEntry<'a>,
        &PackedWrite { key, dot, hasher }: &PackedWrite<'a>,
        buffers: &'b mut PackedBuffers,
    ) -> Option<Self> {
        let last = entry.vector.component_before(dot)?;
        buffers.actors.clear();
        for actor in entry.actors() {
            buffers.actors.push(actor);
        }
        // Encoding several leaves as one may have lengthened their timestamps beyond the limit.
        if entry.meta.kind == ValueKind::Stream || entry.leaf.bytes.len() > SMALL_SIZE_MAX {
            return None;
        }
        buffers.leaf.refill(entry.leaf, entry.count);
        let digest = hasher.filter(|_| entry.is_new()).map_or(Digest::NONE, |it| it.meta(dot));
        Some(PackedEditor { key, entry, buffers, meta: entry.meta, last, hasher, digest })
    }

    /// Applies a local write. With a buffer, appends its record.
    #[inline]
    pub(super) fn apply(
        &mut self,
        mutation: &Mutation<'_>,
        (dot, now): (Dot, UnixMs),
        out: Option<&mut BytesMut>,
    ) -> Option<()> {
        let is_due = |at: Option<UnixMs>| at.is_some_and(|at| at <= now);
        let (n, mut next) = (self.last.0.n.saturating_add(1), dot);
        // A compact delta cannot create or remove the metadata.
        let is_compact = matches!(mutation, Mutation::Edit(edits) if match edits.single() {
            None | Some(Edit::Add { .. }) => false,
            Some(Edit::Remove { .. } | Edit::RemoveRange { .. }) => self.entry.count > 1,
            Some(_) => !self.entry.is_new(),
        });
        let mut record = match out {
            None => RecordForm::None,
            Some(out) if is_compact => RecordForm::Compact(out),
            Some(out) => {
                self.buffers.fragment.clear();
                RecordForm::Fragment(out)
            }
        };
        match mutation {
            _ if unlikely!(is_due(self.meta.expire_at)) => return None,
            &Mutation::Expire(expire_at) if !is_due(expire_at) => {
                self.set_meta(KeyMeta { dot, expire_at, ..self.meta });
            }
            Mutation::Edit(edits)
                if edits.kind == self.meta.kind && edits.size() <= SMALL_SIZE_MAX =>
            {
                // The first dot of a new collection is that of its metadata.
                next.hlc.0 += u64::from(self.entry.is_new());
                for (nth, edit) in edits.iter().enumerate() {
                    // An emptied leaf would need another origin.
                    if unlikely!(nth > 0 && self.is_empty()) {
                        return None;
                    }
                    let write = CountedDot { dot: next, n };
                    next.hlc.0 += u64::from(self.edit(edit, write, &mut record)?);
                }
            }
            _ => return None,
        }
        let last = CountedDot { dot: Dot::new(dot.hlc.max(Hlc(next.hlc.0 - 1)), dot.actor), n };
        if let RecordForm::Fragment(out) = record {
            let write = (self.last.0.dot.hlc, dot, last);
            let meta = (!self.is_empty()).then_some(&self.meta);
            self.buffers.fragment.encode((self.key, self.entry), write, meta, out)?;
        }
        self.last.0 = last;
        Some(())
    }

    fn is_empty(&self) -> bool {
        self.buffers.leaf.count == 0
    }

    fn set_meta(&mut self, meta: KeyMeta) {
        if let Some(hasher) = self.hasher {
            self.digest = self.digest.minus(hasher.meta(self.meta.dot)).plus(hasher.meta(meta.dot));
        }
        self.meta = meta;
    }

    /// Returns whether the edit has used its dot.
    fn edit(
        &mut self,
        edit: &Edit<'_>,
        CountedDot { dot, n }: CountedDot,
        record: &mut RecordForm<'_>,
    ) -> Option<bool> {
        let (kind, derived) = (self.meta.kind, &mut [0; BASIC_NAME_SIZE]);
        let (span, name, value) = match edit {
            Edit::Set { name, value, expire_at: None } => {
                (self.find(name)?, &name[..], Some(value))
            }
            Edit::Remove { name } => (self.find(name)?, &name[..], None),
            Edit::Add { name, amount } => {
                return self.add(name, *amount, dot, record).map(|()| true);
            }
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
        let PackedBuffers { leaf, actors, compressed, fragment, .. } = &mut *self.buffers;
        // Declining after the compression would mean that it is repeated.
        let others_size = leaf.bytes.len() - span.0.len();
        if value.is_some_and(|value| others_size + value.len() > SMALL_SIZE_MAX) {
            return None;
        }
        let value = value.map(|value| pack(value, compressed));
        write(leaf, LeafContext { kind, actors }, &span, name, value.map(|value| (dot, value)))?;
        match record {
            RecordForm::None => {}
            RecordForm::Compact(out) => {
                let replaced = span.1.map(|old| self.entry.vector.counted(old, dot.actor));
                let (prev, value) = (self.last.0.dot.hlc, value.map(|value| (value, None)));
                CompactDeltaRef { dot, n, prev, replaced: replaced.as_slice(), kind, name, value }
                    .encode_record(self.key, out);
            }
            RecordForm::Fragment(_) => {
                let element = &leaf.bytes[span.0.start..][..leaf.bytes.len() - others_size];
                fragment.add((kind, name), span.1, element, span.0.start == 0);
            }
        }
        let new = value.map(|_| dot);
        if let Some(hasher) = self.hasher {
            self.hash(hasher, name, span.1, new);
        }
        Some(new.is_some())
    }

    /// Increments a counter.
    fn add(
        &mut self,
        name: &[u8],
        amount: Amount,
        dot: Dot,
        record: &mut RecordForm<'_>,
    ) -> Option<()> {
        let (base, bytes) = self.change_counter(name, dot, |counter| {
            counter.add(dot, amount);
            Some(())
        })?;
        if let RecordForm::Fragment(_) = record {
            let PackedBuffers { leaf, fragment, .. } = &mut *self.buffers;
            fragment.add((self.meta.kind, name), Some(base), &leaf.bytes[bytes], false);
        }
        Some(())
    }

    /// Changes a counter that has one base, and increments only by the author of `dot`. A fragment
    /// carries all of such a counter. Returns the dot of the base, and the element's new bytes.
    #[inline(never)] // Common requests skip it.
    fn change_counter(
        &mut self,
        name: &[u8],
        dot: Dot,
        change: impl FnOnce(&mut Sibling) -> Option<()>,
    ) -> Option<(Dot, Range<usize>)> {
        let (kind, PackedBuffers { leaf, actors, .. }) = (self.meta.kind, &mut *self.buffers);
        let context = LeafContext { kind, actors };
        let at = (!kind.is_ordered_by_name()).then(|| leaf.view().find(kind, name))??;
        let item = leaf.item(context, at);
        let (mut register, end) = (register_of(&item.cell), item.end);
        let (base, old) = register.as_simple_counter()?;
        if old.actor != dot.actor || base == self.meta.dot {
            return None;
        }
        change(register.winner_mut()?)?;
        let rest = leaf.bytes.len() - end;
        leaf.write(context, at, end, name, &CellUpdate::Register(register));
        if let Some(hasher) = self.hasher {
            let term = |dot| hasher.element_increment(kind, name, base, dot);
            self.digest = self.digest.minus(term(old.dot())).plus(term(dot));
        }
        (leaf.bytes.len() <= SMALL_SIZE_MAX).then(|| (base, at..leaf.bytes.len() - rest))
    }

    /// Merges a delta that is its author's next write, and has seen the values that it meets.
    pub(super) fn merge(&mut self, record: &Record<'_>) -> Option<()> {
        let delta = match record {
            Record::Compact(delta) => delta,
            Record::Delta(fragment) => return self.merge_fragment(fragment),
            _ => return None,
        };
        if delta.kind != self.meta.kind
            || delta.prev > self.last.0.dot.hlc
            || delta.value.is_some_and(|(_, expire_at)| expire_at.is_some())
        {
            return None;
        }
        let old = self.replace(&delta.name, delta.value.map(|(value, _)| (delta.dot, value)))?;
        self.last.0 = CountedDot { dot: delta.dot, n: delta.n };
        (delta.replaced.iter().map(|mark| mark.dot).eq(old) && !self.is_empty()).then_some(())
    }

    fn merge_fragment(&mut self, fragment: &Fragment) -> Option<()> {
        let (part, dot, kind) = (fragment.entry(), fragment.dot(), self.meta.kind);
        let (seen, last) = (part.context(), self.last.0.dot);
        let is_new = |one: Dot| one.actor == dot.actor && last < one && one <= dot;
        self.last.0 = self.entry.vector.advanced_by(last, fragment)?;
        let removes_meta = match (&part.meta[..], seen.contains(self.meta.dot)) {
            _ if !part.string.is_empty() => return None,
            ([], is_seen) => is_seen,
            (&[meta], true) if meta.kind == kind && is_new(meta.dot) => {
                self.set_meta(meta);
                false
            }
            _ => return None,
        };
        let mut merge = |name: &[u8], cell: Option<&Cell<'_>>| {
            let new = match cell {
                None => None,
                Some(&Cell::Single { dot, value, expire_at: None }) if is_new(dot) => {
                    Some((dot, value))
                }
                Some(cell) => {
                    let (base, new) = register_of(cell)
                        .as_simple_counter()
                        .filter(|(_, new)| is_new(new.dot()))?;
                    let take =
                        |ours: &mut Sibling| (ours.dot == base).then(|| ours.increments[0] = new);
                    return self.change_counter(name, new.dot(), take).map(drop);
                }
            };
            self.replace(name, new)?.is_none_or(|old| seen.contains(old)).then_some(())
        };
        let mut is_merged = true;
        for written in &part.collections {
            written.for_each_cell(|name, cell| {
                is_merged =
                    is_merged && written.kind() == kind && merge(name, Some(cell)).is_some();
            });
        }
        let mut removed = fragment.removed().iter();
        is_merged =
            is_merged && removed.all(|(of, name)| *of == kind && merge(name, None).is_some());
        (is_merged && removes_meta == self.is_empty()).then_some(())
    }

    /// Replaces or removes an element, and returns the dot that it had.
    fn replace(&mut self, name: &[u8], new: Option<(Dot, PackedBytes<'_>)>) -> Option<Option<Dot>> {
        let span = self.find(name)?;
        let PackedBuffers { leaf, actors, .. } = &mut *self.buffers;
        write(leaf, LeafContext { kind: self.meta.kind, actors }, &span, name, new)?;
        if let Some(hasher) = self.hasher {
            self.hash(hasher, name, span.1, new.map(|(dot, _)| dot));
        }
        Some(span.1)
    }

    /// Encodes the changed entry, which is a tombstone if no element is left.
    #[inline(always)]
    pub(super) fn finish(self) -> PackedChange<'b> {
        let PackedBuffers { leaf, entry, .. } = self.buffers;
        let PackedEditor { last, meta, digest, .. } = self;
        if leaf.count == 0 {
            let digest = self.hasher.map_or(digest, |it| digest.minus(it.meta(meta.dot)));
            return PackedChange::tombstone(self.entry.vector, &last, digest, entry);
        }
        self.entry.encode_changed(&last, &meta, leaf, entry);
        PackedChange { entry, dot: last.0.dot, digest, meta: Some(meta), has_history: false }
    }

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
    #[inline(never)] // Keeps its hot caller short.
    fn push_position(&self, is_first: bool) -> Option<(usize, u64)> {
        let leaf = &self.buffers.leaf;
        let (at, neighbour, step) = match leaf.count as usize {
            0 => return Some((0, FIRST_STEP)),
            _ if is_first => (0, 0, -1),
            count => (leaf.bytes.len(), leaf.offset(ValueKind::List, count - 1), 1),
        };
        Some((at, leaf.list_position(neighbour)?.checked_add_signed(step)?))
    }

    #[inline(never)] // Common requests skip it.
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
        Some((dot, _)) if !context.actors.contains(&dot.actor) => return None,
        Some((dot, value)) => CellUpdate::Single { dot, value, expire_at: None },
        None => old.map(|_| CellUpdate::Remove)?,
    };
    leaf.write(context, bytes.start, bytes.end, name, &new);
    (leaf.count as usize <= SMALL_LEN_MAX && leaf.bytes.len() <= SMALL_SIZE_MAX).then_some(())
}
