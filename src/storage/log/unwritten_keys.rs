//! The keys whose frames wait in memory behind a failed write. All other keys are in the files as
//! they are in memory, so they can still be read.

use std::collections::HashSet;

use kvorum_base::id::VnodeId;
use kvorum_ring::database::flush_marker_scope;
use kvorum_value::record::decode_key;

use super::frame::{FrameKind, HEADER_SIZE, frames_of};

/// What some frames change.
#[derive(Debug, Default)]
pub(super) struct UnwrittenKeys {
    keys: HashSet<Box<[u8]>>,
    /// The vnodes in which any key may have changed.
    flushed: HashSet<VnodeId>,
    /// The position up to which frames have been added.
    pub(super) end: u64,
}

impl UnwrittenKeys {
    /// Adds consecutive frames that have their checksums.
    pub(super) fn add_frames(&mut self, frames: &[u8]) {
        for (_, header, frame) in frames_of(frames) {
            let payload = &frame[HEADER_SIZE..];
            let key = match header.kind {
                FrameKind::Mark | FrameKind::GcWatermark => continue,
                FrameKind::Gone => Some(payload).filter(|key| !key.is_empty()),
                FrameKind::State | FrameKind::Join => decode_key(payload).ok(),
            };
            match key.filter(|key| flush_marker_scope(key).is_none()) {
                Some(key) => self.add_key(key),
                None => _ = self.flushed.insert(header.vnode),
            }
        }
    }

    pub(super) fn add_key(&mut self, key: &[u8]) {
        self.keys.insert(key.into());
    }

    pub(super) fn contains(&self, vnode: VnodeId, key: &[u8]) -> bool {
        self.flushed.contains(&vnode) || self.keys.contains(key)
    }
}
