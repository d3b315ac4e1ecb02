//! The position of a frame in the WAL.

/// A frame's position in its vnode's lane. Later frames of a lane have greater positions.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug, Default)]
pub struct LogPosition {
    /// The segment's number, counted from 1 within a lane.
    pub segment: u32,
    /// Bytes from the segment's start to the frame's header.
    pub offset: u32,
}
