//! A stream as a list of elements that refer to no write, for COPY, RENAME, DUMP and RESTORE.

use crate::collection::cell::text_of;
use crate::element::Element;
use kvorum_base::time::Dot;
use kvorum_base::wire::WireWrite;
use kvorum_causality::context::VersionVector;
use kvorum_rdb::value::{RdbValue, StreamMetadata};

use super::id::StreamId;
use super::rdb::to_rdb;
use super::record::{
    ConsumerTimes, PendingDelivery, ProgressMark, StreamHeader, StreamRecord, decode_fields,
};
use super::{ScanOrder, StreamView, name};

impl StreamView<'_> {
    /// The elements of a copy, in order, given the key's version vector. A group with undelivered
    /// late entries goes back to the first of them.
    pub fn export(self, vector: &[Dot]) -> Vec<Element<'static>> {
        self.export_sections(vector, u8::MAX)
    }

    /// All but the entries, of which there are `entries`.
    pub fn metadata(self, vector: &[Dot], entries: u64) -> StreamMetadata {
        let RdbValue::Stream(_, metadata) = to_rdb(&self.export_sections(vector, name::PENDING))
        else {
            unreachable!("an export is a stream");
        };
        StreamMetadata { entries_added: metadata.entries_added.saturating_add(entries), ..metadata }
    }

    /// The export up to the names that start with the byte `last`.
    fn export_sections(self, vector: &[Dot], last: u8) -> Vec<Element<'static>> {
        let header = self.header();
        let mut elements = vec![Element::field(vec![name::HEADER], header.to_bytes())];
        for progress in self.groups() {
            let mut id = progress.last_delivered_id();
            let start = progress.first_gap(self, vector).unwrap_or(StreamId::MAX);
            self.scan_entries(start..=id, ScanOrder::Ascending, |entry| {
                let has_passed = progress.has_passed(&entry);
                if !has_passed {
                    id = entry.id.predecessor().unwrap_or_default();
                }
                has_passed
            });
            // The copy's entries have the author of its marks, which therefore know them.
            let known = (id <= header.last_id).then(VersionVector::new);
            let mark = ProgressMark { id, entries_read: progress.entries_read(), known };
            let name = name::of_group(name::PROGRESS, progress.name()).to_vec();
            elements.push(Element::field(name, mark.to_bytes()));
        }
        self.scan(&[], &[name::CONSUMER], |name, cell| {
            if name[0] > last {
                return false;
            }
            let name = name::without_dot(name).to_vec();
            elements.push(Element::field(name, text_of(cell).into_owned()));
            true
        });
        elements
    }
}

/// Whether untrusted `elements` could be the result of [`StreamView::export`].
pub fn is_valid_export(elements: &[Element<'_>]) -> bool {
    let is_ordered = |a: &Element<'_>, b: &Element<'_>| {
        a.name < b.name || a.name == b.name && name::entry_id(&a.name).is_some()
    };
    elements.first().is_some_and(|first| *first.name == [name::HEADER])
        && elements.is_sorted_by(is_ordered)
        && elements.iter().all(|element| is_valid_element(&element.name, &element.value))
}

fn is_valid_element(name: &[u8], value: &[u8]) -> bool {
    let after_group = || Some(name::split_text(&name[1..])?.1);
    match name.first() {
        Some(&name::HEADER) => name.len() == 1 && StreamHeader::decode(value).is_some(),
        Some(&name::PROGRESS) => {
            let names_no_write = |mark: ProgressMark| mark.known.is_none_or(|all| all.is_empty());
            after_group() == Some(&[]) && ProgressMark::decode(value).is_some_and(names_no_write)
        }
        Some(&name::CONSUMER) => {
            after_group().and_then(name::split_text).is_some_and(|(_, rest)| rest.is_empty())
                && ConsumerTimes::decode(value).is_some()
        }
        Some(&name::PENDING) => {
            after_group().is_some_and(|id| id.len() == size_of::<u128>())
                && PendingDelivery::decode(value).is_some()
        }
        _ => {
            let mut again = Vec::with_capacity(value.len());
            let count = decode_fields(value).map(|field| again.put_bytes(field)).count();
            name::entry_id(name).is_some_and(|id| id > StreamId::MIN && *name::entry(id) == *name)
                && count > 0
                && count % 2 == 0
                && again == value
        }
    }
}
