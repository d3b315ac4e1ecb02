//! The full state of a very large entry as a sequence of parts, so that neither its writer nor its
//! reader needs it in memory, or in one frame.
//!
//! ```text
//!  Elements 0 │ Elements 1 │ … │ Sibling │ … │ Changes │ … │ End      the state exists only after End
//!
//!  tag 7 │ key, varint-prefixed │ index varint │ type u8 │ body
//!  type  0 Elements   an entry; only the first has the context, the metadata and the string
//!        1 Changes    records to merge into the state, each varint-prefixed
//!        2 End        nothing
//!        3 Sibling    an entry with a further sibling, if all together exceed a record
//! ```

use kvorum_base::hash::HashSeed;
use kvorum_base::limits::RECORD_SIZE_MAX;
use kvorum_base::threshold::Threshold;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::collection::cell::cell_to_update;
use super::entry::Entry;
use super::paging::MemoryCap;
use super::record::{self, STATE_PART, decode_key};
use super::register::{Register, Sibling};

/// An entry whose collections have this many bytes is logged and repaired in parts.
const IN_PARTS_SIZE_MIN: Threshold = Threshold { product: 8 << 20, tests: 64 << 10 };

/// Above this size, the siblings of a string take a part each. No command makes them that large, but
/// concurrent writes can.
const SIBLINGS_SIZE_MAX: Threshold = Threshold { product: RECORD_SIZE_MAX, tests: 8 << 20 };

/// Approximate bytes of elements per part.
pub(super) const PART_SIZE: Threshold = Threshold { product: 256 << 10, tests: 2 << 10 };

/// Elements that are added between two checks of the memory cap.
const ELEMENTS_PER_CHECK: usize = 256;

const ELEMENTS: u8 = 0;
const CHANGES: u8 = 1;
const END: u8 = 2;
const SIBLING: u8 = 3;

/// One part of a state.
#[derive(Debug)]
pub struct StatePart<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The number of parts before it.
    pub index: u64,
    body: PartBody<'a>,
}

#[derive(Debug)]
enum PartBody<'a> {
    Elements(Box<Entry>),
    Sibling(Box<Entry>),
    Changes(&'a [u8]),
    End,
}

impl<'a> StatePart<'a> {
    /// Whether a record is a part of a state.
    pub fn is_one(bytes: &[u8]) -> bool {
        bytes.first() == Some(&STATE_PART)
    }

    /// Whether a record that [is one](Self::is_one) starts its state.
    pub fn is_first(bytes: &[u8]) -> bool {
        let mut cursor = Cursor::new(&bytes[1..]);
        cursor.bytes().is_ok() && cursor.varint() == Ok(0)
    }

    /// Decodes a record that [is one](Self::is_one), with its elements ordered by `seed`.
    pub fn decode(bytes: &'a [u8], seed: HashSeed) -> Result<StatePart<'a>, WireError> {
        let (key, mut cursor) = (decode_key(bytes)?, Cursor::new(&bytes[1..]));
        cursor.bytes()?;
        let index = cursor.varint()?;
        let body = match cursor.u8()? {
            ELEMENTS => PartBody::Elements(Box::new(Entry::decode_with_seed(cursor.rest(), seed)?)),
            SIBLING if index > 0 => {
                PartBody::Sibling(Box::new(Entry::decode_with_seed(cursor.rest(), seed)?))
            }
            CHANGES if index > 0 => PartBody::Changes(cursor.rest()),
            END if index > 0 => cursor.end().map(|()| PartBody::End)?,
            _ => return Err(WireError::Malformed("type of a part")),
        };
        Ok(StatePart { key, index, body })
    }

    /// Whether it completes the state.
    pub const fn is_end(&self) -> bool {
        matches!(self.body, PartBody::End)
    }
}

impl Entry {
    /// Whether the entry is logged and repaired in parts.
    pub fn needs_parts(&self) -> bool {
        self.collections.iter().map(|collection| collection.size()).sum::<usize>()
            >= IN_PARTS_SIZE_MIN.get()
            || self.has_oversized_siblings()
    }

    fn has_oversized_siblings(&self) -> bool {
        self.string.siblings().len() > 1 && self.string.size() > SIBLINGS_SIZE_MAX.get()
    }

    /// Its string with only the sibling number `nth`, if each takes a part.
    fn sibling_part(&self, nth: usize) -> Option<Register> {
        let sibling = self.string.siblings().get(nth).filter(|_| self.has_oversized_siblings());
        sibling.cloned().map(Register::from_sibling)
    }

    /// Its size with only the largest sibling of its string.
    pub fn size_without_siblings(&self) -> usize {
        let largest = self.string.siblings().iter().map(Sibling::size).max().unwrap_or(0);
        self.size().saturating_sub(self.string.size() - largest)
    }

    /// Approximately the size of the largest record that its state is logged in.
    pub fn largest_record_size(&self) -> usize {
        if self.needs_parts() { self.string.size() } else { self.size() }
    }

    /// Merges the records of a Changes part.
    pub fn merge_changes(&mut self, changes: &[u8], cap: &mut MemoryCap) -> Result<(), WireError> {
        let mut cursor = Cursor::new(changes);
        while !cursor.is_empty() {
            let (_, mut change) = record::decode_with_seed(cursor.bytes()?, self.seed)?;
            if !change.verify() {
                return Err(WireError::Malformed("change in a part"));
            }
            change.assume_base();
            change.merge_into(self);
            cap.enforce(self);
        }
        Ok(())
    }
}

/// Encodes the parts of one state, in order.
#[derive(Debug)]
pub struct PartEncoder<'k> {
    key: &'k [u8],
    index: u64,
    /// The collection and the index at which the next elements start.
    next: (usize, usize),
    /// The last sibling of the string that it has encoded.
    sibling: usize,
}

impl<'k> PartEncoder<'k> {
    /// Starts a state of `key`.
    pub const fn new(key: &'k [u8]) -> PartEncoder<'k> {
        PartEncoder { key, index: 0, next: (0, 0), sibling: 0 }
    }

    fn begin_part(&mut self, kind: u8, out: &mut impl WireWrite) {
        out.put_u8(STATE_PART);
        out.put_bytes(self.key);
        out.put_varint(self.index);
        out.put_u8(kind);
        self.index += 1;
    }

    /// Appends the next elements of `entry`, which must be the same in every call. Returns `false`,
    /// having appended nothing, after the last.
    pub fn encode_elements(&mut self, entry: &Entry, out: &mut impl WireWrite) -> bool {
        let (nth, from) = self.next;
        let mut part = match (self.index, entry.collections.get(nth)) {
            (0, _) => Entry {
                context: entry.context.clone(),
                meta: entry.meta.clone(),
                string: entry.sibling_part(0).unwrap_or_else(|| entry.string.clone()),
                ..Entry::new()
            },
            (_, Some(collection)) => {
                let elements = collection.copy_part(from, PART_SIZE.get());
                let next = from + elements.len();
                self.next = if next < collection.len() { (nth, next) } else { (nth + 1, 0) };
                Entry { collections: [elements].into(), ..Entry::new() }
            }
            (_, None) => {
                let Some(string) = entry.sibling_part(self.sibling + 1) else { return false };
                self.sibling += 1;
                self.begin_part(SIBLING, out);
                Entry { string, ..Entry::new() }.encode(out);
                return true;
            }
        };
        part.drop_empty();
        self.begin_part(ELEMENTS, out);
        part.encode(out);
        true
    }

    /// Appends a part with these varint-prefixed records.
    pub fn encode_changes(&mut self, changes: &[u8], out: &mut impl WireWrite) {
        self.begin_part(CHANGES, out);
        out.put(changes);
    }

    /// Appends the last part.
    pub fn encode_end(&mut self, out: &mut impl WireWrite) {
        self.begin_part(END, out);
    }
}

/// Rebuilds a state from its parts.
#[derive(Debug)]
pub struct PartAssembly {
    key: Vec<u8>,
    entry: Entry,
    cap: MemoryCap,
    next_index: u64,
    has_all_elements: bool,
}

impl PartAssembly {
    /// Starts a state of `key`, whose elements are ordered by `seed`.
    pub fn new(key: &[u8], seed: HashSeed, cap: MemoryCap) -> PartAssembly {
        let entry = Entry { seed, ..Entry::new() };
        PartAssembly { key: key.to_vec(), entry, cap, next_index: 0, has_all_elements: false }
    }

    /// Whether `part` is the next one of this state.
    pub fn expects(&self, part: &StatePart<'_>) -> bool {
        part.index == self.next_index && part.key == self.key
    }

    /// Adds the part that it [expects](Self::expects). After an error the state is unusable.
    pub fn add(&mut self, part: StatePart<'_>) -> Result<(), WireError> {
        self.next_index += 1;
        match part.body {
            PartBody::Elements(elements) => self.add_elements(*elements, part.index == 0),
            PartBody::Sibling(part) => self.add_sibling(&part.string),
            PartBody::Changes(changes) => {
                self.complete_elements();
                self.entry.merge_changes(changes, &mut self.cap)
            }
            PartBody::End => Ok(()),
        }
    }

    fn add_sibling(&mut self, part: &Register) -> Result<(), WireError> {
        let Entry { string, context, .. } = &mut self.entry;
        match (string.siblings(), part.siblings()) {
            ([.., last], [next])
                if !self.has_all_elements
                    && last.dot < next.dot
                    && part.verify(|dot| context.contains(dot)) =>
            {
                string.push(next.clone());
                Ok(())
            }
            _ => Err(WireError::Malformed("sibling in a part")),
        }
    }

    fn add_elements(&mut self, mut part: Entry, is_first: bool) -> Result<(), WireError> {
        let entry = &mut self.entry;
        if is_first {
            (entry.meta, entry.string) = (part.meta.clone(), part.string.clone());
        } else {
            part.context = std::mem::take(&mut entry.context);
        }
        if self.has_all_elements || !part.verify() {
            return Err(WireError::Malformed("elements of a part"));
        }
        entry.context = part.context;
        for elements in &part.collections {
            let mut count = 0;
            elements.for_each_cell(|name, cell| {
                let collection = entry.collection_mut(elements.kind());
                collection.update(name, |_| cell_to_update(cell));
                collection.drop_index();
                count += 1;
                if count % ELEMENTS_PER_CHECK == 0 {
                    self.cap.enforce(entry);
                }
            });
            self.cap.enforce(entry);
        }
        Ok(())
    }

    fn complete_elements(&mut self) {
        if std::mem::replace(&mut self.has_all_elements, true) {
            return;
        }
        let (seed, key_hash) = (self.entry.seed, self.entry.seed.hash_key(&self.key));
        self.entry.cache_digest(seed, key_hash);
        for collection in &mut self.entry.collections {
            collection.build_index(&self.cap);
        }
    }

    /// The key and its state, after the [last part](StatePart::is_end).
    pub fn finish(mut self) -> (Vec<u8>, Entry) {
        self.complete_elements();
        (self.key, self.entry)
    }
}

#[cfg(test)]
mod tests;
