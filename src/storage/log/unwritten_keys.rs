//! The keys whose frames wait in memory behind a failed write. All other keys are in the files as
//! they are in memory, so they can still be read.

use std::collections::{HashSet, VecDeque};
use std::ops::Range;

use kvorum_base::id::VnodeId;
use kvorum_ring::database::flush_marker_scope;
use kvorum_value::record::decode_key;

use super::buffer::BufferedRun;
use super::frame::{FrameKind, HEADER_SIZE, frames_of};
use super::position::pack_position;

/// The packed positions of unwritten frames that only repeat earlier ones, as compaction's do.
#[derive(Debug, Default)]
pub(super) struct CopyRanges(VecDeque<Range<u64>>);

impl CopyRanges {
    /// Adds a range, and forgets those below `written`.
    pub(super) fn add(&mut self, range: Range<u64>, written: u64) {
        while self.0.front().is_some_and(|first| first.end <= written) {
            self.0.pop_front();
        }
        match self.0.back_mut().filter(|last| last.end == range.start) {
            Some(last) => last.end = range.end,
            None => self.0.push_back(range),
        }
    }

    fn contains(&self, position: u64) -> bool {
        self.0.iter().any(|range| range.contains(&position))
    }
}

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
    /// Adds the next run, whose frames have their checksums.
    pub(super) fn add_run(&mut self, run: &BufferedRun, copies: &CopyRanges) {
        let is_change = |at: u32| !copies.contains(pack_position(run.segment, run.offset + at));
        for (_, header, frame) in frames_of(&run.bytes).filter(|(at, ..)| is_change(*at)) {
            let payload = &frame[HEADER_SIZE..];
            let key = match header.kind {
                FrameKind::Mark | FrameKind::GcWatermark => continue,
                FrameKind::Gone => Some(payload).filter(|key| !key.is_empty()),
                FrameKind::State | FrameKind::Join => decode_key(payload).ok(),
            };
            match key.filter(|key| flush_marker_scope(key).is_none()) {
                Some(key) => _ = self.keys.insert(key.into()),
                None => _ = self.flushed.insert(header.vnode),
            }
        }
        let prewritten = run.prewritten.as_ref().filter(|_| is_change(run.bytes.len() as u32));
        self.keys.extend(prewritten.map(|frame| frame.key.clone()));
        self.end = pack_position(run.segment, run.end());
    }

    /// Whether they change `key`, or else any key.
    pub(super) fn contains(&self, vnode: VnodeId, key: Option<&[u8]>) -> bool {
        self.flushed.contains(&vnode)
            || key.map_or(!self.keys.is_empty(), |it| self.keys.contains(it))
    }
}
