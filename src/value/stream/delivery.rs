//! Which entries a consumer group has yet to deliver.
//!
//! In Redis those are the entries after one id. Here both sides of a partition may add entries, so
//! one with a smaller id can arrive *late*. A group therefore has [progress marks](ProgressMark),
//! each of which says: "of the entries that this write knew, all up to this id were delivered".
//!
//! ```text
//!  id          1   2   3   4   5   6
//!  node a      ●   ●       ●       ●       a's mark: id 4, knew a's writes
//!  node b              ○       ○           after the merge, 3, 5 and 6 are undelivered
//! ```
//!
//! Every mark is true by itself. So concurrent marks add up, and dropping one can only repeat a
//! delivery. Without concurrent writes a group has one mark, which acts as Redis's id.
//!
//! Invariant: a mark claims only writes under the version vector. An entry that has overtaken an
//! earlier write of its author waits until that has arrived.
//!
//! The search for late entries relies on each author's ids rising. XSETID and DEL can lower them,
//! and as in Redis, a group that is past such an id may never deliver it.

use smallvec::SmallVec;

use crate::collection::cell::text_of;
use crate::element::OwnedName;
use kvorum_base::id::Actor;
use kvorum_base::time::Dot;
use kvorum_causality::context::VersionVector;

use super::edits::StreamEdits;
use super::id::StreamId;
use super::record::{ProgressMark, StreamRecord};
use super::{ScanOrder, StreamEntry, StreamView, dot_of, name};

fn is_under(vector: &[Dot], dot: Dot) -> bool {
    vector.iter().any(|known| known.actor == dot.actor && known.hlc >= dot.hlc)
}

#[derive(Debug)]
struct StoredMark {
    name: OwnedName,
    dot: Dot,
    mark: ProgressMark,
    /// Whether no mark of the group has a lower id.
    is_lowest: bool,
}

impl StoredMark {
    /// Whether the mark applies to the entries of this write. Its own author adds only greater ids
    /// later, unless the stream was begun again concurrently, with a lower mark.
    fn knows(&self, dot: Dot) -> bool {
        dot.actor == self.dot.actor && self.is_lowest
            || self.mark.known.as_ref().is_none_or(|known| is_under(known, dot))
    }

    /// The least id at which the mark leaves an entry undelivered, given the key's version vector.
    /// `None` if there is no such id.
    fn first_gap(&self, stream: StreamView<'_>, vector: &[Dot]) -> Option<StreamId> {
        let unknown = vector.iter().filter(|dot| !self.knows(**dot));
        let starts = unknown.map(|dot| self.first_unknown_id(stream, dot.actor));
        starts.chain(self.mark.id.successor()).min()
    }

    /// A lower bound for the ids of the entries by `author` that the mark does not know.
    fn first_unknown_id(&self, stream: StreamView<'_>, author: Actor) -> StreamId {
        let mut start = stream.record(&name::author(author)).unwrap_or(StreamId::MIN);
        stream.scan_entries(start..=self.mark.id, ScanOrder::Descending, |entry| {
            let is_known = entry.dot().actor == author && self.knows(entry.dot());
            if is_known {
                start = entry.id;
            }
            !is_known
        });
        start
    }
}

/// The progress of a consumer group.
#[derive(Debug)]
pub struct GroupProgress {
    name: OwnedName,
    /// At least one.
    marks: SmallVec<StoredMark, 1>,
}

impl StreamView<'_> {
    /// The progress of a group; `None` if there is no such group.
    pub fn group(self, group: &[u8]) -> Option<GroupProgress> {
        let (prefix, mut marks) =
            (name::of_group(name::PROGRESS, group), SmallVec::<StoredMark, 1>::new());
        self.scan(&prefix, &prefix, |name, cell| {
            // A malformed mark claims nothing.
            let mark = ProgressMark::decode_or_default(&text_of(cell));
            let (name, dot) = (OwnedName::from(name), dot_of(cell));
            marks.push(StoredMark { name, dot, mark, is_lowest: true });
            true
        });
        let lowest = marks.iter().map(|stored| stored.mark.id).min()?;
        marks.iter_mut().for_each(|stored| stored.is_lowest = stored.mark.id == lowest);
        Some(GroupProgress { name: OwnedName::from(group), marks })
    }

    /// Whether there is such a group.
    pub fn has_group(self, group: &[u8]) -> bool {
        !self.names_with(&name::of_group(name::PROGRESS, group)).is_empty()
    }

    /// All groups, sorted by name.
    pub fn groups(self) -> Vec<GroupProgress> {
        let names = self.names_with(&[name::PROGRESS]);
        let mut groups: Vec<_> =
            names.iter().filter_map(|name| Some(name::split_text(&name[1..])?.0)).collect();
        groups.dedup();
        groups.iter().filter_map(|group| self.group(group)).collect()
    }
}

impl GroupProgress {
    /// The group's name.
    pub fn name(&self) -> &[u8] {
        &self.name
    }

    /// The greatest id that the group has passed.
    pub fn last_delivered_id(&self) -> StreamId {
        self.marks.iter().map(|stored| stored.mark.id).max().unwrap_or_default()
    }

    /// The count of read entries, as the latest write has left it.
    pub fn entries_read(&self) -> Option<u64> {
        self.marks.iter().max_by_key(|stored| stored.dot)?.mark.entries_read
    }

    /// Whether the group has passed an entry.
    pub fn has_passed(&self, entry: &StreamEntry<'_>) -> bool {
        self.marks.iter().any(|stored| entry.id <= stored.mark.id && stored.knows(entry.dot()))
    }

    /// The id from which entries may be undelivered, given the key's version vector.
    pub(super) fn first_gap(&self, stream: StreamView<'_>, vector: &[Dot]) -> Option<StreamId> {
        let mut gaps = self.marks.iter().map(|stored| stored.first_gap(stream, vector));
        gaps.try_fold(StreamId::MIN, |greatest, gap| Some(greatest.max(gap?)))
    }

    /// Visits the next `count` undelivered entries, and any more with the id of the last. Returns
    /// the id for a [new mark](Self::advance), if one is due. That is so without a delivery only
    /// after a search for late entries, which the mark keeps from being repeated.
    pub fn deliver(
        &self,
        stream: StreamView<'_>,
        vector: &[Dot],
        mut count: usize,
        mut visit: impl FnMut(StreamEntry<'_>),
    ) -> Option<StreamId> {
        let start = self.first_gap(stream, vector)?;
        let (mut delivered, mut is_cut) = (None, false);
        stream.scan_entries(start..=StreamId::MAX, ScanOrder::Ascending, |entry| {
            is_cut = count == 0 && delivered != Some(entry.id);
            if !is_cut && is_under(vector, entry.dot()) && !self.has_passed(&entry) {
                (delivered, count) = (Some(entry.id), count.saturating_sub(1));
                visit(entry);
            }
            !is_cut
        });
        let passed = self.last_delivered_id();
        if is_cut || start > passed {
            return delivered;
        }
        // Another node's mark may have arrived before its entries, and this node may yet add
        // smaller ids, which a mark of its own would cover.
        let searched = passed.min(stream.header().last_id);
        delivered.max((start < searched).then_some(searched))
    }

    /// Replaces the marks up to `id` by one for the entries under `vector`.
    pub fn advance(
        &self,
        edits: &mut StreamEdits<'_>,
        (id, entries_read): (StreamId, Option<u64>),
        vector: &VersionVector,
    ) {
        let outdated = self.marks.iter().filter(|stored| stored.mark.id <= id);
        outdated.for_each(|stored| edits.remove(&stored.name));
        edits.add_mark(&self.name, &ProgressMark { id, entries_read, known: Some(vector.clone()) });
    }
}
