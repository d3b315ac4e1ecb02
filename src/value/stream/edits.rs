//! The edits of one command to a stream.

use std::borrow::Cow;
use std::ops::Range;

use crate::element::Element;
use crate::mutation::{Edit, Mutation};
use crate::range_removal::REMOVED_MIN;
use crate::view::ValueKind;
use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::Actor;
use kvorum_causality::context::VersionVector;

use super::id::StreamId;
use super::record::{
    ConsumerTimes, PendingDelivery, ProgressMark, StreamHeader, StreamRecord, encode_fields,
};
use super::{StreamEntry, StreamView, dot_of, name};

/// The most author records that a stream keeps. Every restart makes a new author.
const AUTHORS_MAX: usize = 8;

/// Collects the edits of one command. It must not both remove and set one element.
#[derive(Debug)]
pub struct StreamEdits<'v> {
    stream: StreamView<'v>,
    /// The indexes of adjacent elements to remove: trimmed entries, or a group's pending deliveries.
    removed: Range<usize>,
    has_lowered_id: bool,
    edits: Vec<Edit<'static>>,
}

impl<'v> StreamEdits<'v> {
    /// No edits of `stream`.
    pub const fn new(stream: StreamView<'v>) -> StreamEdits<'v> {
        StreamEdits { stream, removed: 0..0, has_lowered_id: false, edits: Vec::new() }
    }

    /// Whether nothing changes.
    pub fn is_empty(&self) -> bool {
        self.removed.is_empty() && self.edits.is_empty()
    }

    fn set(&mut self, name: &[u8], value: Vec<u8>) {
        self.edits.push(Edit::field(name.to_vec(), value));
    }

    pub(super) fn remove(&mut self, name: &[u8]) {
        self.edits.push(Edit::Remove { name: Cow::Owned(name.to_vec()) });
    }

    fn remove_all_with(&mut self, prefix: &[u8]) {
        self.stream.names_with(prefix).iter().for_each(|name| self.remove(name));
    }

    /// Adds an entry with these fields and values.
    pub fn add_entry(&mut self, id: StreamId, fields: &[&[u8]]) {
        self.set(&name::entry(id), encode_fields(fields));
    }

    /// Removes an entry.
    pub fn remove_entry(&mut self, entry: &StreamEntry<'_>) {
        self.remove(entry.name);
    }

    /// Removes the first `count` entries.
    pub fn trim(&mut self, count: usize) {
        let first = if count == 0 { 0 } else { self.stream.index_of(&[name::ENTRY]) };
        self.removed = first..first + count;
    }

    /// Replaces the header.
    pub fn set_header(&mut self, header: &StreamHeader) {
        self.remove_all_with(&[name::HEADER]);
        self.set(&[name::HEADER], header.to_bytes());
    }

    /// Continues the stream with the [export](super::export) of a later part of it. That part's
    /// header counts the entries that are already here as removed.
    pub fn append_export(&mut self, elements: Vec<Element<'_>>) {
        for Element { name, value, .. } in elements {
            if *name != [name::HEADER] {
                self.set(&name, value.into_owned());
                continue;
            }
            let mut header = StreamHeader::decode_or_default(&value);
            header.removed = header.removed.saturating_sub(self.stream.length() as u64);
            header.last_id = header.last_id.max(self.stream.header().last_id);
            self.set_header(&header);
        }
    }

    /// Records that `actor` writes to the stream, if its version vector is `vector`. A first write
    /// notes the last id, which bounds the search for the author's [late entries](super::delivery).
    /// Without such a record that search may reach the stream's start.
    pub fn register_author(&mut self, actor: Actor, vector: impl FnOnce() -> VersionVector) {
        let has_written =
            self.stream.collection.is_some_and(|all| all.last_author() == Some(actor))
                || vector().iter().any(|dot| dot.actor == actor);
        if has_written || self.has_lowered_id || self.stream.collection.is_none() {
            return;
        }
        cold_path();
        let Some(first_id) = self.stream.header().last_id.successor() else { return };
        let mut authors = Vec::new();
        self.stream.scan(&[name::AUTHOR], &[name::AUTHOR], |name, cell| {
            authors.push((dot_of(cell), name.to_vec()));
            true
        });
        authors.sort_unstable();
        authors.iter().rev().skip(AUTHORS_MAX - 1).for_each(|(_, name)| self.remove(name));
        self.set(&name::author(actor), first_id.to_bytes());
    }

    /// Removes the author records, whose bounds a lower last id would break.
    pub fn forget_authors(&mut self) {
        self.has_lowered_id = true;
        self.remove_all_with(&[name::AUTHOR]);
    }

    pub(super) fn add_mark(&mut self, group: &[u8], mark: &ProgressMark) {
        self.set(&name::of_group(name::PROGRESS, group), mark.to_bytes());
    }

    /// Creates a group, or moves it to any id. It has then passed the entries up to that id which
    /// are under `vector`. An id beyond the stream's last also applies to all future entries.
    pub fn position_group(
        &mut self,
        group: &[u8],
        (id, entries_read): (StreamId, Option<u64>),
        vector: &VersionVector,
    ) {
        self.remove_all_with(&name::of_group(name::PROGRESS, group));
        let known = (id <= self.stream.header().last_id).then(|| vector.clone());
        self.add_mark(group, &ProgressMark { id, entries_read, known });
    }

    /// Removes a group, or what concurrent writes have left of a destroyed one.
    pub fn remove_group(&mut self, group: &[u8]) {
        for section in [name::PROGRESS, name::CONSUMER] {
            self.remove_all_with(&name::of_group(section, group));
        }
        self.remove_all_pending(group);
    }

    /// Removes a group's pending deliveries, as one range.
    pub fn remove_all_pending(&mut self, group: &[u8]) {
        self.removed = self.stream.indexes_of(name::PENDING, group);
    }

    /// Creates or updates a consumer.
    pub fn set_consumer(&mut self, group: &[u8], consumer: &[u8], times: &ConsumerTimes) {
        self.set(&name::consumer(group, consumer), times.to_bytes());
    }

    /// Removes a consumer, but not its pending deliveries.
    pub fn remove_consumer(&mut self, group: &[u8], consumer: &[u8]) {
        self.remove(&name::consumer(group, consumer));
    }

    /// Creates or updates a pending delivery.
    pub fn set_pending(&mut self, group: &[u8], id: StreamId, delivery: &PendingDelivery) {
        self.set(&name::pending(group, id), delivery.to_bytes());
    }

    /// Removes a pending delivery.
    pub fn remove_pending(&mut self, group: &[u8], id: StreamId) {
        self.remove(&name::pending(group, id));
    }

    /// The mutations, in order. A large range is one by itself, so that it can become a
    /// [range removal](crate::range_removal).
    pub fn into_mutations(self) -> [Option<Mutation<'static>>; 2] {
        let StreamEdits { removed, edits, .. } = self;
        if removed.is_empty() {
            return [None, (!edits.is_empty()).then(|| Mutation::edit(ValueKind::Stream, edits))];
        }
        cold_path();
        let mut range = Some(Edit::RemoveRange { index: removed.start, count: removed.len() });
        let apart = range.take_if(|_| removed.len() >= REMOVED_MIN.get());
        let has_rest = range.is_some() || !edits.is_empty();
        [
            apart.map(|edit| Mutation::edit_one(ValueKind::Stream, edit)),
            has_rest.then(|| Mutation::edit(ValueKind::Stream, range.into_iter().chain(edits))),
        ]
    }
}
