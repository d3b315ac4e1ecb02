//! Encodes the record of a write while the [editor](super::editor) applies it: a
//! [compact delta](super::compact_delta) for one element, otherwise a [fragment](super::fragment).
//!
//! Each element is encoded when it is written, and not looked up again. Only if a command has
//! touched an element twice is its fragment built from the changed entry.

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::hash::HashSeed;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_causality::context::{CausalContext, CountedDot};

use super::collection::Collection;
use super::collection::leaf::{CellUpdate, LeafView, PlainItem};
use super::compact_delta::CompactDeltaRef;
use super::element::tag;
use super::entry::{Entry, HAS_STRING, KeyMeta, encode_meta};
use super::fragment::Fragment;
use super::fragment_builder::FragmentDots;
use super::record::{DELTA, encode_delta};
use super::register::{Register, Sibling, encode_dot};
use super::view::ValueKind;

/// The parts of a fragment, until all are known.
#[derive(Debug)]
pub(super) struct FragmentParts {
    /// The writes that were removed or built on, once for each time.
    referenced: Vec<Dot>,
    /// Earlier increments that the fragment carries.
    increments: Vec<Dot>,
    written: Collection,
    /// The removed elements, encoded.
    removed: Vec<u8>,
}

impl Default for FragmentParts {
    fn default() -> FragmentParts {
        let (referenced, increments, removed) = Default::default();
        let written = Collection::new(ValueKind::List, HashSeed(0));
        FragmentParts { referenced, increments, written, removed }
    }
}

impl FragmentParts {
    /// Approximate bytes of the last fragment.
    pub(super) fn size(&self) -> usize {
        size_of_val(&self.referenced[..]) + self.written.size() + self.removed.len()
    }
}

/// Issues the dots of one write, encodes its record, and adds it to the causal context.
pub(super) struct RecordWriter<'r> {
    parts: &'r mut FragmentParts,
    /// The key and the record's buffer, if a record is needed.
    out: Option<(&'r [u8], &'r mut BytesMut)>,
    first: Dot,
    dots: u64,
    kind: ValueKind,
    /// The metadata's dot, if just one element changes.
    compact_beside: Option<Dot>,
    is_finished: bool,
    has_written: bool,
    is_sorted: bool,
    removed_count: u64,
}

impl<'r> RecordWriter<'r> {
    #[inline]
    pub(super) fn new(
        parts: &'r mut FragmentParts,
        first: Dot,
        out: Option<(&'r [u8], &'r mut BytesMut)>,
    ) -> RecordWriter<'r> {
        parts.referenced.clear();
        parts.increments.clear();
        parts.removed.clear();
        RecordWriter {
            parts,
            out,
            first,
            dots: 0,
            kind: ValueKind::String,
            compact_beside: None,
            is_finished: false,
            has_written: false,
            is_sorted: true,
            removed_count: 0,
        }
    }

    pub(super) fn begin_elements(&mut self, kind: ValueKind, compact_beside: Option<Dot>) {
        (self.kind, self.compact_beside) = (kind, compact_beside);
    }

    pub(super) fn next_dot(&mut self) -> Dot {
        self.dots += 1;
        self.last_dot()
    }

    /// A write that only removes has a dot too.
    fn last_dot(&self) -> Dot {
        Dot::new(Hlc(self.first.hlc.0 + self.dots.saturating_sub(1)), self.first.actor)
    }

    /// Where the caller lists the writes that it removes or builds on.
    pub(super) fn referenced(&mut self) -> &mut Vec<Dot> {
        &mut self.parts.referenced
    }

    /// What the fragment carries of a value.
    pub(super) fn carry(&mut self, value: &Sibling) -> Register {
        let carried = value.for_fragment(|dot| dot >= self.first);
        let earlier =
            carried.increments.iter().map(|one| one.dot()).filter(|dot| *dot < self.first);
        self.parts.increments.extend(earlier);
        Register::from_sibling(carried)
    }

    /// Records that an element was written or removed. `is_ascending`: its name is known to follow
    /// that of the last written one.
    #[inline]
    pub(super) fn element(
        &mut self,
        context: &mut CausalContext,
        name: &[u8],
        new: &CellUpdate<'_>,
        is_ascending: bool,
    ) {
        match self.compact_beside {
            _ if self.out.is_none() => {}
            // A fragment carries all live data of the dots that it references.
            Some(meta) if self.parts.referenced.iter().all(|dot| *dot != meta) => {
                self.finish_compact(context, name, new);
            }
            _ => self.add_to_fragment(name, new, is_ascending),
        }
    }

    /// Records that list elements were written, in ascending order, by a write of several edits.
    pub(super) fn pushed(&mut self, items: &[PlainItem<'_>], is_ascending: bool) {
        if let (Some(_), [first, rest @ ..]) = (&self.out, items) {
            self.add_to_fragment(&first.name(), &first.update(), is_ascending);
            self.parts.written.append_plain(rest);
        }
    }

    fn add_to_fragment(&mut self, name: &[u8], new: &CellUpdate<'_>, is_ascending: bool) {
        let FragmentParts { written, removed, .. } = &mut *self.parts;
        if matches!(new, CellUpdate::Remove) {
            self.removed_count += 1;
            removed.put_u8(tag(self.kind));
            return removed.put_bytes(name);
        }
        if std::mem::replace(&mut self.has_written, true) {
            self.is_sorted &= is_ascending;
        } else {
            let empty = LeafView { bytes: &[], hlc: 0, lower: 0 };
            written.refill((self.kind, HashSeed(0)), std::iter::empty(), (empty, 0));
        }
        written.append(name, new);
    }

    fn finish_compact(&mut self, context: &mut CausalContext, name: &[u8], new: &CellUpdate<'_>) {
        let Some((key, out)) = self.out.take() else { return };
        let (dot, kind) = (self.first, self.kind);
        let (n, prev) = context.record_next_write(dot);
        let mut replaced = SmallVec::<CountedDot, 2>::new();
        for &dot in &self.parts.referenced {
            replaced.push(CountedDot { dot, n: context.n_at(dot) });
        }
        let value = match *new {
            CellUpdate::Single { value, expire_at, .. } => Some((value, expire_at)),
            _ => None,
        };

        CompactDeltaRef { dot, n, prev, replaced: &replaced, kind, name, value }
            .encode_record(key, out);
        self.is_finished = true;
    }

    /// Ends the write to `entry`.
    #[inline]
    pub(super) fn finish(&mut self, entry: &mut Entry) {
        if !self.is_finished {
            let (n, prev) = entry.context.record_next_write(self.last_dot());
            if let Some((key, out)) = self.out.take() {
                self.encode_fragment(entry, (n, prev), key, out);
            }
        }
    }

    #[inline(never)] // Keeps its hot caller short.
    fn encode_fragment(
        &mut self,
        entry: &Entry,
        (n, prev): (u32, Hlc),
        key: &[u8],
        out: &mut BytesMut,
    ) {
        let (first, last, referenced) = (self.first, self.last_dot(), &mut self.parts.referenced);
        if !referenced.is_sorted() {
            referenced.sort_unstable();
        }
        // A list element's name contains its dot, and a stream's edits never set what they remove.
        let may_recreate =
            self.has_written && self.removed_count > 0 && !self.kind.is_ordered_by_name();
        if may_recreate
            || referenced.last().is_some_and(|dot| *dot >= first)
            || referenced.windows(2).any(|pair| pair[0] == pair[1])
        {
            return encode_delta(out, key, &self.look_up_fragment(entry, n, prev));
        }
        let is_carried = |dot: Dot| dot >= first || referenced.contains(&dot);
        let meta = entry.meta.first().filter(|meta| is_carried(meta.dot));
        let string = entry.string.siblings().first().filter(|value| is_carried(value.dot));
        let string = string.map(|value| self.carry(value));
        let FragmentParts { referenced, increments, written, removed } = &mut *self.parts;
        if !increments.is_empty() {
            referenced.append(increments);
            referenced.sort_unstable();
            referenced.dedup();
        }

        let counted = |dot| CountedDot { dot, n: entry.context.n_at(dot) };
        let write = (prev, first, CountedDot { dot: last, n });
        encode_fragment_head(out, key, write, (referenced, &counted), meta);
        out.put_u8(u8::from(self.has_written) | if string.is_some() { HAS_STRING } else { 0 });
        string.iter().for_each(|string| string.encode(out));
        if !self.is_sorted {
            written.finish_appending();
        }
        if self.has_written {
            written.encode(out);
        }
        out.put_varint(self.removed_count);
        out.put(removed);
    }

    #[cold]
    fn look_up_fragment(&self, entry: &Entry, n: u32, prev: Hlc) -> Fragment {
        let (mut names, mut removed) = (Vec::new(), Cursor::new(&self.parts.removed));
        while let (Ok(_), Ok(name)) = (removed.u8(), removed.bytes()) {
            names.push(name.into());
        }
        if self.has_written {
            self.parts.written.for_each_cell(|name, _| names.push(name.into()));
        }
        let referenced = self.parts.referenced.clone();
        let dots = FragmentDots { first: self.first, last: self.last_dot(), n, referenced };
        entry.look_up_fragment(self.kind, &dots, Some(prev), names, Vec::new())
    }
}

/// The author's previous write, and the first and last dot of this one.
pub(super) type WriteSpan = (Hlc, Dot, CountedDot);

/// Appends a fragment's record up to its values. `referenced` has the earlier dots, sorted.
pub(super) fn encode_fragment_head(
    out: &mut BytesMut,
    key: &[u8],
    (prev, first, last): WriteSpan,
    (referenced, counted): (&[Dot], &dyn Fn(Dot) -> CountedDot),
    meta: Option<&KeyMeta>,
) {
    out.put_u8(DELTA);
    out.put_bytes(key);
    encode_counted(out, last);
    out.put_u8(1);
    out.put_u64(prev.0);
    out.put_varint(referenced.len() as u64 + last.dot.hlc.0 - first.hlc.0);
    referenced.iter().for_each(|&dot| encode_counted(out, counted(dot)));
    for at in first.hlc.0..last.dot.hlc.0 {
        encode_counted(out, CountedDot { dot: Dot::new(Hlc(at), first.actor), ..last });
    }
    out.put_u8(meta.is_some().into());
    meta.into_iter().for_each(|meta| encode_meta(out, meta));
}

#[inline(never)] // One copy for several hot callers.
fn encode_counted(out: &mut BytesMut, CountedDot { dot, n }: CountedDot) {
    encode_dot(out, dot);
    out.put_varint(n.into());
}
