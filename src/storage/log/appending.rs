//! The ways to append to the log. Each notes how far its vnodes' frames reach.

use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::base::id::VnodeId;

use super::Log;
use super::ahead::Ahead;
use super::frame::Kind;
use super::place::Place;

impl Log {
    /// Appends a frame to its vnode's lane; the vnode's lock is held. In memory until written.
    pub fn append(&self, vnode: VnodeId, kind: Kind, write: impl FnOnce(&mut BytesMut)) -> Place {
        let (place, end) = self.lane_of(vnode).append(kind, vnode, write);
        self.appended[vnode.index()].store(end, Ordering::Release);
        place
    }

    /// The same for each of these payloads, under one lock.
    pub(in crate::storage) fn append_each<'p>(
        &self,
        vnode: VnodeId,
        kind: Kind,
        payloads: impl Iterator<Item = &'p [u8]>,
    ) {
        let end = self.lane_of(vnode).append_each(kind, vnode, payloads);
        self.appended[vnode.index()].store(end, Ordering::Release);
    }

    /// Appends frames of a vnode that are encoded already, and end at these places of `frames`, under one lock.
    pub(in crate::storage) fn append_frames(&self, vnode: VnodeId, frames: &[u8], ends: &[usize]) {
        let each = ends.iter().scan(0, |from, &to| Some(&frames[std::mem::replace(from, to)..to]));
        let end = self.lane_of(vnode).append_frames(each);
        self.appended[vnode.index()].store(end, Ordering::Release);
    }

    /// Writes a State of `vnode` before its lock is taken, if it is long: see [`Ahead`].
    pub(in crate::storage) fn write_ahead(&self, vnode: VnodeId, payload: &[u8]) -> Option<Ahead> {
        let (disk, lane) = (&self.core.ground.disk, self.lane_of(vnode));
        Ahead::write(disk, &lane.folder, lane.next_size(), vnode, payload)
    }

    /// Appends it with `frames` behind it, as [`Log::append_unit`]. Returns its place and that of the others.
    pub(in crate::storage) fn append_ahead(
        &self,
        vnodes: impl Iterator<Item = VnodeId> + Clone,
        ahead: Ahead,
        frames: &[u8],
    ) -> (Place, Place) {
        let lane = vnodes.clone().next().expect("a unit has a vnode");
        let offset = ahead.len();
        let (place, end) = self.lane_of(lane).append_ahead(ahead, frames);
        for vnode in vnodes {
            self.appended[vnode.index()].store(end, Ordering::Release);
        }
        (place, Place { offset: place.offset + offset, ..place })
    }

    /// Appends `frames` of vnodes of one lane, whose locks are held, so that a crash leaves all of them or
    /// none. Returns the place of the first.
    pub(in crate::storage) fn append_unit(
        &self,
        vnodes: impl Iterator<Item = VnodeId> + Clone,
        frames: &[u8],
    ) -> Place {
        let lane = vnodes.clone().next().expect("a unit has a vnode");
        let (place, end) = self.lane_of(lane).append_unit(frames);
        for vnode in vnodes {
            debug_assert_eq!(self.lane(vnode), self.lane(lane), "a unit lies in one lane");
            self.appended[vnode.index()].store(end, Ordering::Release);
        }
        place
    }
}
