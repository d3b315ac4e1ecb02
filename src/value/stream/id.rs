//! Stream entry ids.

use std::fmt;

use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// The id of a stream entry: a time in milliseconds and a sequence number.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct StreamId {
    /// The first part.
    pub ms: u64,
    /// The second part.
    pub seq: u64,
}

impl StreamId {
    /// `0-0`, which no entry has.
    pub const MIN: StreamId = StreamId { ms: 0, seq: 0 };

    /// The greatest id.
    pub const MAX: StreamId = StreamId { ms: u64::MAX, seq: u64::MAX };

    const fn from_number(number: u128) -> StreamId {
        StreamId { ms: (number >> 64) as u64, seq: number as u64 }
    }

    const fn number(self) -> u128 {
        (self.ms as u128) << 64 | self.seq as u128
    }

    /// The next greater id, if there is one.
    pub fn successor(self) -> Option<StreamId> {
        self.number().checked_add(1).map(StreamId::from_number)
    }

    /// The next smaller id, if there is one.
    pub fn predecessor(self) -> Option<StreamId> {
        self.number().checked_sub(1).map(StreamId::from_number)
    }

    /// Bytes that sort like the id.
    pub(super) const fn to_sortable(self) -> [u8; 16] {
        self.number().to_be_bytes()
    }

    pub(super) const fn from_sortable(bytes: [u8; 16]) -> StreamId {
        StreamId::from_number(u128::from_be_bytes(bytes))
    }

    pub(super) fn encode(self, out: &mut impl WireWrite) {
        out.put_varint(self.ms);
        out.put_varint(self.seq);
    }

    pub(super) fn decode(cursor: &mut Cursor<'_>) -> Result<StreamId, WireError> {
        Ok(StreamId { ms: cursor.varint()?, seq: cursor.varint()? })
    }
}

impl fmt::Display for StreamId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.seq)
    }
}
