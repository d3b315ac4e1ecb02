//! The append methods of the log. Each records the end position of its vnodes' newest frames.

use std::sync::atomic::Ordering;

use bytes::BytesMut;

use kvorum_base::id::VnodeId;

use super::Log;
use super::buffer::TxnFrames;
use super::frame::FrameKind;
use super::position::{LogPosition, pack_position};
use super::prewrite::PrewrittenFrame;

/// A larger frame is written at once, so that its buffer is freed before its block is allocated.
const BUFFERED_SIZE_MAX: u32 = 16 << 20;

impl Log {
    /// Whether the disk can take a frame of `size` bytes. Only one that fits into the preallocated
    /// segment has its space for sure.
    #[cold]
    pub fn has_space_for(&self, vnode: VnodeId, size: u64) -> bool {
        let lane = self.lane_of(vnode);
        // The frame may begin a segment, and the one after it the next.
        let pending = || self.core.lanes.iter().map(|lane| lane.bytes_pending()).sum::<u64>();
        let needed = || size + pending() + u64::from(lane.next_size());
        size <= u64::from(lane.next_size() / 2) || self.free_space() >= needed()
    }

    /// Appends a frame to its vnode's lane, where it is buffered until written. The caller holds
    /// the vnode's lock.
    pub fn append(
        &self,
        vnode: VnodeId,
        kind: FrameKind,
        write: impl FnOnce(&mut BytesMut),
    ) -> LogPosition {
        let (position, end) = self.lane_of(vnode).append(kind, vnode, write);
        self.on_appended(vnode, position, end);
        position
    }

    #[inline]
    fn on_appended(&self, vnode: VnodeId, position: LogPosition, end: u64) {
        self.appended[vnode.index()].store(end, Ordering::Release);
        if end as u32 - position.offset > BUFFERED_SIZE_MAX {
            // After an error the frame stays in memory, and the commit reports it.
            let _ = self.lane_of(vnode).write_out(&self.core.context, end, false);
        }
    }

    /// The same for the frame that `write` encodes and returns the size of, if it is no new change:
    /// a copy of a live key, or a frame from a group's leader.
    pub(crate) fn append_copy(
        &self,
        vnode: VnodeId,
        write: impl FnOnce(&mut BytesMut) -> usize,
    ) -> LogPosition {
        let lane = self.lane_of(vnode);
        let (next_size, mut buffer) = (lane.next_size(), lane.buffer.lock());
        let (start, position, end) = (buffer.end(), buffer.append(next_size, write), buffer.end());
        buffer.copies.add(start..end, lane.written());
        drop(buffer);
        self.on_appended(vnode, position, end);
        position
    }

    /// Declares that the vnode's last transaction, which begins at `start`, is such a copy.
    pub(crate) fn mark_as_copy(&self, vnode: VnodeId, start: LogPosition) {
        let (lane, end) =
            (self.lane_of(vnode), self.appended[vnode.index()].load(Ordering::Acquire));
        lane.buffer
            .lock()
            .copies
            .add(pack_position(start.segment, start.offset)..end, lane.written());
    }

    /// Appends a vnode's already encoded `frames`, which end at the offsets `ends`, taking the
    /// lane's lock once.
    pub(crate) fn append_frames(&self, vnode: VnodeId, frames: &[u8], ends: &[usize]) {
        let each = ends.iter().scan(0, |from, &to| Some(&frames[std::mem::replace(from, to)..to]));
        let end = self.lane_of(vnode).append_frames(each);
        self.appended[vnode.index()].store(end, Ordering::Release);
    }

    /// Writes a large State frame of `vnode` before its lock is taken: see [`PrewrittenFrame`].
    pub(crate) fn prewrite(&self, vnode: VnodeId, payload: &[u8]) -> Option<PrewrittenFrame> {
        // An entry needs the frame's bytes.
        if self.has_entries() {
            return None;
        }
        let (disk, lane) = (&self.core.context.disk, self.lane_of(vnode));
        PrewrittenFrame::write(disk, &lane.dir, lane.next_size(), vnode, payload)
    }

    /// Appends a prewritten frame followed by `frames`, atomically like [`Log::append_txn`].
    /// Returns the positions of the prewritten frame and of the first of `frames`.
    pub(crate) fn append_prewritten(
        &self,
        vnodes: impl Iterator<Item = VnodeId> + Clone,
        prewritten: PrewrittenFrame,
        frames: &[u8],
    ) -> (LogPosition, LogPosition) {
        let lane = vnodes.clone().next().expect("a transaction has at least one vnode");
        let offset = prewritten.len();
        let (position, end) = self.lane_of(lane).append_prewritten(prewritten, frames);
        for vnode in vnodes {
            self.appended[vnode.index()].store(end, Ordering::Release);
        }
        (position, LogPosition { offset: position.offset + offset, ..position })
    }

    /// Appends `frames` atomically: a crash leaves all of them or none. Their vnodes share one
    /// lane, and the caller holds their locks. A `receipt` goes into the same
    /// [entry](super::entries). Returns the position of the first frame.
    pub(crate) fn append_txn(
        &self,
        vnodes: impl Iterator<Item = VnodeId> + Clone,
        frames: TxnFrames<'_>,
        receipt: &[u8],
    ) -> LogPosition {
        let lane = vnodes.clone().next().expect("a transaction has at least one vnode");
        let (position, end) = self.lane_of(lane).append_txn(frames, receipt);
        for vnode in vnodes {
            debug_assert_eq!(
                self.lane(vnode),
                self.lane(lane),
                "a transaction stays within one lane"
            );
            self.on_appended(vnode, position, end);
        }
        position
    }
}
