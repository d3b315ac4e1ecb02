//! The values of a stream's [elements](super::name).
//!
//! ```text
//! header     last id │ greatest deleted id │ removed entries
//! author     the least id that it can have added
//! progress   id │ entries read + 1, or 0 │ 1 for all authors, or 0 │ { actor u32 │ hlc u64 } …
//! consumer   seen at │ active at + 1, or 0
//! pending    delivered at │ deliveries │ consumer
//! entry      { field │ value } …      each varint-prefixed
//! ```
//!
//! Numbers are varints unless stated. An id is two numbers.

use smallvec::SmallVec;

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::VersionVector;

use super::id::StreamId;

/// The value of an element.
pub(super) trait StreamRecord: Default {
    fn write(&self, out: &mut Vec<u8>);

    fn read(cursor: &mut Cursor<'_>) -> Result<Self, WireError>;

    fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(32);
        self.write(&mut bytes);
        bytes
    }

    fn decode(bytes: &[u8]) -> Option<Self> {
        let mut cursor = Cursor::new(bytes);
        Self::read(&mut cursor).ok().filter(|_| cursor.is_empty())
    }

    /// Only a faulty peer can have written a malformed record, and that must not stop this node.
    fn decode_or_default(bytes: &[u8]) -> Self {
        Self::decode(bytes).unwrap_or_default()
    }
}

fn put_optional(out: &mut Vec<u8>, number: Option<u64>) {
    out.put_varint(number.map_or(0, |number| number.saturating_add(1)));
}

impl StreamRecord for StreamId {
    fn write(&self, out: &mut Vec<u8>) {
        self.encode(out);
    }

    fn read(cursor: &mut Cursor<'_>) -> Result<StreamId, WireError> {
        StreamId::decode(cursor)
    }
}

/// What a stream remembers of the entries that it no longer has. An append does not change it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct StreamHeader {
    /// New ids are above this one, and above those of the entries.
    pub last_id: StreamId,
    /// The greatest id that was deleted other than by trimming.
    pub max_deleted_id: StreamId,
    /// The number of entries ever added, minus the length.
    pub removed: u64,
}

impl StreamHeader {
    /// Merges concurrent versions.
    pub(super) fn merged(self, other: StreamHeader) -> StreamHeader {
        StreamHeader {
            last_id: self.last_id.max(other.last_id),
            max_deleted_id: self.max_deleted_id.max(other.max_deleted_id),
            removed: self.removed.max(other.removed),
        }
    }
}

impl StreamRecord for StreamHeader {
    fn write(&self, out: &mut Vec<u8>) {
        self.last_id.encode(out);
        self.max_deleted_id.encode(out);
        out.put_varint(self.removed);
    }

    fn read(cursor: &mut Cursor<'_>) -> Result<StreamHeader, WireError> {
        let (last_id, max_deleted_id) = (StreamId::decode(cursor)?, StreamId::decode(cursor)?);
        Ok(StreamHeader { last_id, max_deleted_id, removed: cursor.varint()? })
    }
}

/// How far a group has come, as one write saw it: see [`delivery`](super::delivery).
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProgressMark {
    /// The id up to which the group has passed the entries that the write knew.
    pub id: StreamId,
    /// The group's count of read entries, if it is known.
    pub entries_read: Option<u64>,
    /// What the write knew; `None` stands for all writes, even later ones.
    pub known: Option<VersionVector>,
}

impl StreamRecord for ProgressMark {
    fn write(&self, out: &mut Vec<u8>) {
        self.id.encode(out);
        put_optional(out, self.entries_read);
        out.put_u8(u8::from(self.known.is_none()));
        for dot in self.known.iter().flatten() {
            out.put_u32(dot.actor.0);
            out.put_u64(dot.hlc.0);
        }
    }

    fn read(cursor: &mut Cursor<'_>) -> Result<ProgressMark, WireError> {
        let (id, entries_read) = (StreamId::decode(cursor)?, cursor.varint()?.checked_sub(1));
        let mut known = (cursor.u8()? == 0).then(VersionVector::new);
        while let Some(known) = known.as_mut().filter(|_| !cursor.is_empty()) {
            let actor = Actor(cursor.u32()?);
            known.push(Dot::new(Hlc(cursor.u64()?), actor));
        }
        Ok(ProgressMark { id, entries_read, known })
    }
}

/// A consumer of a group.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct ConsumerTimes {
    /// When it last tried to read or claim.
    pub seen_at: UnixMs,
    /// When it last read or claimed an entry.
    pub active_at: Option<UnixMs>,
}

impl StreamRecord for ConsumerTimes {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_varint(self.seen_at.0);
        put_optional(out, self.active_at.map(|at| at.0));
    }

    fn read(cursor: &mut Cursor<'_>) -> Result<ConsumerTimes, WireError> {
        let seen_at = UnixMs(cursor.varint()?);
        Ok(ConsumerTimes { seen_at, active_at: cursor.varint()?.checked_sub(1).map(UnixMs) })
    }
}

/// A delivery that is not acknowledged.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PendingDelivery {
    /// When the entry was last delivered.
    pub delivered_at: UnixMs,
    /// How often it was delivered.
    pub count: u64,
    /// Its owner.
    pub consumer: SmallVec<u8, 48>,
}

impl StreamRecord for PendingDelivery {
    fn write(&self, out: &mut Vec<u8>) {
        out.put_varint(self.delivered_at.0);
        out.put_varint(self.count);
        out.extend_from_slice(&self.consumer);
    }

    fn read(cursor: &mut Cursor<'_>) -> Result<PendingDelivery, WireError> {
        let (delivered_at, count) = (UnixMs(cursor.varint()?), cursor.varint()?);
        let consumer = SmallVec::from(cursor.take(cursor.rest().len())?);
        Ok(PendingDelivery { delivered_at, count, consumer })
    }
}

/// Encodes the fields and values of an entry.
pub(super) fn encode_fields(fields: &[&[u8]]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(fields.iter().map(|field| field.len() + 2).sum());
    fields.iter().for_each(|field| bytes.put_bytes(field));
    bytes
}

/// The fields and values of an entry, in turns.
pub(super) fn decode_fields(bytes: &[u8]) -> impl Iterator<Item = &[u8]> + Clone {
    let mut cursor = Cursor::new(bytes);
    std::iter::from_fn(move || cursor.bytes().ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn assert_layout<R: StreamRecord + PartialEq + std::fmt::Debug>(record: R, bytes: &[u8]) {
        assert_eq!(record.to_bytes(), bytes);
        assert_eq!(R::decode(bytes), Some(record));
    }

    #[test]
    fn records_keep_their_layout() {
        let (id, other) = (StreamId { ms: 1, seq: 2 }, StreamId { ms: 3, seq: 4 });
        let header = StreamHeader { last_id: other, max_deleted_id: id, removed: 5 };
        assert_layout(header, &[3, 4, 1, 2, 5]);
        let known = Some([Dot::new(Hlc(9), Actor(8))].into_iter().collect());
        let mark = ProgressMark { id, entries_read: Some(6), known };
        assert_layout(mark, &[1, 2, 7, 0, 8, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        assert_layout(ProgressMark { id, entries_read: None, known: None }, &[1, 2, 0, 1]);
        assert_layout(ConsumerTimes { seen_at: UnixMs(7), active_at: Some(UnixMs(6)) }, &[7, 7]);
        let consumer = SmallVec::from(b"c");
        assert_layout(
            PendingDelivery { delivered_at: UnixMs(7), count: 2, consumer },
            b"\x07\x02c",
        );
        assert_eq!(encode_fields(&[b"f", b""]), b"\x01f\0");
    }
}
