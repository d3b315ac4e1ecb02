//! Streams: a collection whose elements are ordered by [name]. They are the entries, and
//! before them a few [records](record) of the stream and its consumer groups.
//!
//! So a stream merges, pages and is repaired like a list. Every element is added and removed on its
//! own: a removal affects only what it has seen, and a concurrent delivery outlives an
//! acknowledgement. The header keeps an empty stream in existence.
//!
//! A write that is concurrent with a DEL or XGROUP DESTROY survives without the records that it
//! relied on, so any record may be missing. Concurrent writers may also choose the same id. Both
//! entries are kept, and a command that names the id means both.

pub mod delivery;
pub mod edits;
pub mod export;
pub mod id;
pub(super) mod name;
pub mod pending;
pub mod rdb;
pub mod record;

use std::borrow::Cow;
use std::ops::{Range, RangeInclusive};

use smallvec::SmallVec;

use kvorum_base::time::Dot;

use super::collection::Collection;
use super::collection::cell::{for_each_cell_dot, text_of};
use super::collection::leaf::Cell;
use super::collection_view::CollectionView;
use super::element::OwnedName;

use id::StreamId;
use record::{ConsumerTimes, StreamHeader, StreamRecord, decode_fields};

/// The direction of a scan.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanOrder {
    /// From the least id.
    Ascending,
    /// From the greatest id.
    Descending,
}

/// An entry during a scan.
#[derive(Clone, Copy, Debug)]
pub struct StreamEntry<'e> {
    /// Its id.
    pub id: StreamId,
    name: &'e [u8],
    cell: &'e Cell<'e>,
}

/// The fields and values of an entry.
#[derive(Debug)]
pub struct EntryFields<'e>(Cow<'e, [u8]>);

impl EntryFields<'_> {
    /// Each field, followed by its value.
    pub fn iter(&self) -> impl Iterator<Item = &[u8]> + Clone {
        decode_fields(&self.0)
    }
}

/// The write that a cell shows.
fn dot_of(cell: &Cell<'_>) -> Dot {
    let mut last = Dot::default();
    for_each_cell_dot(cell, |dot| last = dot);
    last
}

impl<'e> StreamEntry<'e> {
    /// The write that added it.
    pub fn dot(&self) -> Dot {
        dot_of(self.cell)
    }

    /// Its fields and values.
    pub fn fields(&self) -> EntryFields<'e> {
        EntryFields(text_of(self.cell))
    }
}

/// A read-only view of a stream. The default is that of a key that does not exist.
#[derive(Clone, Copy, Debug, Default)]
pub struct StreamView<'v> {
    collection: Option<&'v Collection>,
}

impl<'v> StreamView<'v> {
    /// The stream in a view of that type.
    pub fn of(elements: &'v CollectionView<'_>) -> StreamView<'v> {
        StreamView { collection: elements.collection() }
    }

    /// Visits the elements whose names start with `prefix`, from the name `from` on, while `visit`
    /// returns `true`.
    fn scan(self, prefix: &[u8], from: &[u8], mut visit: impl FnMut(&[u8], &Cell<'_>) -> bool) {
        if let Some(collection) = self.collection {
            collection.scan_from(from, |name, cell| name.starts_with(prefix) && visit(name, cell));
        }
    }

    /// The names that start with `prefix`.
    fn names_with(self, prefix: &[u8]) -> SmallVec<OwnedName, 1> {
        let mut names = SmallVec::new();
        self.scan(prefix, prefix, |name, _| {
            names.push(OwnedName::from(name));
            true
        });
        names
    }

    fn record<R: StreamRecord>(self, name: &[u8]) -> Option<R> {
        Some(R::decode_or_default(&text_of(&self.collection?.cell(name)?)))
    }

    /// The number of elements whose names are less than `name`.
    fn index_of(self, name: &[u8]) -> usize {
        let place = (0.0, OwnedName::from(name));
        self.collection.map_or(0, |collection| collection.count_up_to(&place, false))
    }

    // ---- entries ------------------------------------------------------------------------------

    /// The number of entries.
    pub fn length(self) -> usize {
        self.collection.map_or(0, Collection::len) - self.index_of(&[name::ENTRY])
    }

    /// The number of entries with a smaller id.
    pub fn count_before(self, id: StreamId) -> usize {
        self.index_of(&name::entry(id)) - self.index_of(&[name::ENTRY])
    }

    /// Visits the entries in a range while `visit` returns `true`.
    pub fn scan_entries(
        self,
        ids: RangeInclusive<StreamId>,
        order: ScanOrder,
        mut visit: impl FnMut(StreamEntry<'_>) -> bool,
    ) {
        let Some(collection) = self.collection else { return };
        let visit = |name: &[u8], cell: &Cell<'_>| {
            let id = name::entry_id(name).filter(|id| ids.contains(id));
            id.is_some_and(|id| visit(StreamEntry { id, name, cell }))
        };
        match order {
            ScanOrder::Ascending => collection.scan_from(&name::entry(*ids.start()), visit),
            ScanOrder::Descending => {
                collection.scan_before(ids.end().successor().map(name::entry).as_deref(), visit)
            }
        }
    }

    /// Visits the entries with this id, and returns how many there are.
    pub fn for_each_with_id(self, id: StreamId, mut visit: impl FnMut(StreamEntry<'_>)) -> usize {
        let mut count = 0;
        self.scan_entries(id..=id, ScanOrder::Ascending, |entry| {
            visit(entry);
            count += 1;
            true
        });
        count
    }

    /// The id of the first entry.
    pub fn first_entry_id(self) -> Option<StreamId> {
        let mut first = None;
        self.scan_entries(StreamId::MIN..=StreamId::MAX, ScanOrder::Ascending, |entry| {
            first = Some(entry.id);
            false
        });
        first
    }

    /// The id of the last entry.
    pub fn last_entry_id(self) -> Option<StreamId> {
        name::entry_id(self.collection?.last_name()?.bytes())
    }

    /// The header, with `last_id` covering the entries.
    pub fn header(self) -> StreamHeader {
        let last_id = self.last_entry_id().unwrap_or(StreamId::MIN);
        let mut header = StreamHeader { last_id, ..StreamHeader::default() };
        self.scan(&[name::HEADER], &[], |_, cell| {
            header = header.merged(StreamHeader::decode_or_default(&text_of(cell)));
            true
        });
        header
    }

    // ---- consumer groups ----------------------------------------------------------------------

    /// A consumer of a group.
    pub fn consumer(self, group: &[u8], consumer: &[u8]) -> Option<ConsumerTimes> {
        self.record(&name::consumer(group, consumer))
    }

    /// The consumers of a group, sorted by name.
    pub fn consumers(self, group: &[u8]) -> Vec<(Vec<u8>, ConsumerTimes)> {
        let (prefix, mut all) = (name::of_group(name::CONSUMER, group), Vec::new());
        self.scan(&prefix, &prefix, |name, cell| {
            let times = ConsumerTimes::decode_or_default(&text_of(cell));
            all.extend(name::split_text(&name[prefix.len()..]).map(|(name, _)| (name, times)));
            true
        });
        all
    }

    /// The number of a group's consumers.
    pub fn consumer_count(self, group: &[u8]) -> usize {
        self.indexes_of(name::CONSUMER, group).len()
    }

    /// The indexes of a group's elements in a section.
    fn indexes_of(self, section: u8, group: &[u8]) -> Range<usize> {
        let prefix = name::of_group(section, group);
        self.index_of(&prefix)..self.index_of(&name::end_of(&prefix))
    }
}
