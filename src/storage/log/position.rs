//! The position of a frame in the WAL.

use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// A frame's position in its vnode's lane. Later frames of a lane have greater positions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogPosition {
    /// The segment's number, counted from 1 within a lane.
    pub segment: u32,
    /// Bytes from the segment's start to the frame's header.
    pub offset: u32,
}

impl LogPosition {
    pub(crate) fn encode(self, out: &mut Vec<u8>) {
        out.put_u64(pack_position(self.segment, self.offset));
    }

    pub(crate) fn decode(from: &mut Cursor<'_>) -> Result<LogPosition, WireError> {
        from.u64().map(unpack_position)
    }
}

/// Packs a segment number and an offset into one number.
pub const fn pack_position(segment: u32, offset: u32) -> u64 {
    (segment as u64) << 32 | offset as u64
}

/// Unpacks a packed position.
pub(crate) const fn unpack_position(position: u64) -> LogPosition {
    LogPosition { segment: (position >> 32) as u32, offset: position as u32 }
}

/// The cause of a failed read: the frame at this position is damaged.
#[derive(Clone, Copy, Debug)]
pub struct DamagedFrame(pub LogPosition);

impl DamagedFrame {
    /// The frame that has caused `error`, if one has.
    pub fn of(error: &std::io::Error) -> Option<DamagedFrame> {
        error.get_ref()?.downcast_ref().copied()
    }
}

impl std::fmt::Display for DamagedFrame {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "the frame at {} of segment {} is damaged", self.0.offset, self.0.segment)
    }
}

impl std::error::Error for DamagedFrame {}
