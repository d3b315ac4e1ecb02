//! What a replica of a `linear` group does to its store and log besides running commands: it
//! applies the leader's entries, and truncates a tail that conflicts with them.

use std::io;
use std::ops::Range;

use smallvec::SmallVec;

use crate::log::Log;
use crate::log::disk::remove_if_exists;
use crate::log::frame::{FrameKind, HEADER_SIZE, WalFrameHeader};
use crate::log::parity::parity_file_name;
use crate::log::position::unpack_position;
use crate::log::segment::RECEIPTS;
use crate::log::segment::lane_dir;
use crate::store::Store;
use crate::store::cold_read::{LoadOutcome, ReadMode};
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::WireError;
use kvorum_runtime::task::block_in_place;
use kvorum_value::record::decode_key;

use super::key_file::key_file_name;

/// Frames whose keys are prefetched together.
const BATCH_FRAMES: usize = 16;

/// Takes the first frame of an entry, if it is intact, and changes one of `vnodes` or has receipts.
fn take_frame<'a>(
    frames: &mut &'a [u8],
    vnodes: &Range<u16>,
) -> Option<(WalFrameHeader, &'a [u8])> {
    let header = WalFrameHeader::read(frames)?;
    let is_change = matches!(header.kind, FrameKind::State | FrameKind::Join | FrameKind::Gone);
    let has_receipts = |payload: &[u8]| {
        matches!(
            (header.kind, header.vnode, payload),
            (FrameKind::Mark, VnodeId(0), [RECEIPTS, ..])
        )
    };
    let is_own_change = is_change && vnodes.contains(&header.vnode.0);
    header.payload(frames).filter(|payload| is_own_change || has_receipts(payload))?;
    Some((header, frames.split_off(..header.frame_size())?))
}

impl Store {
    /// Appends the frames of an entry to the log and applies them, as a replay would.
    ///
    /// # Errors
    /// A frame is invalid, or needs a cold value that cannot be read. Earlier ones were applied.
    pub fn apply_entry(&self, mut frames: &[u8], vnodes: &Range<u16>) -> Result<(), WireError> {
        let malformed = WireError::Malformed("frame of an entry");
        let log = self.log().ok_or(malformed)?;
        while !frames.is_empty() {
            let mut batch = SmallVec::<(WalFrameHeader, &[u8]), BATCH_FRAMES>::new();
            let mut keys = SmallVec::<(VnodeId, u64), BATCH_FRAMES>::new();
            while batch.len() < BATCH_FRAMES && !frames.is_empty() {
                let (header, frame) = take_frame(&mut frames, vnodes).ok_or(malformed)?;
                let key = decode_key(&frame[HEADER_SIZE..])
                    .ok()
                    .filter(|_| header.kind != FrameKind::Mark);
                keys.extend(key.map(|key| (header.vnode, self.seed().hash_key(key))));
                batch.push((header, frame));
            }
            if keys.len() > 1 {
                self.prefetch(&keys, true);
            }
            for (header, frame) in batch {
                if header.kind == FrameKind::Join {
                    self.load_base(header.vnode, &frame[HEADER_SIZE..]);
                }
                self.write(header.vnode, UnixMs(0), |keys| {
                    let position = log.append_copy(header.vnode, |out| {
                        out.extend_from_slice(frame);
                        frame.len()
                    });
                    if header.kind == FrameKind::Join {
                        keys.capture_join(&frame[HEADER_SIZE..]);
                    }
                    keys.apply_frame(header.kind, position, &frame[HEADER_SIZE..])
                })?;
                // A short frame can load many chunks, and one sweep frees a limited amount.
                self.spill_if_needed(UnixMs(0));
            }
        }
        Ok(())
    }

    /// Loads the key of a delta outside the lock, where it can wait for a repair. If that fails, the
    /// delta does too.
    fn load_base(&self, vnode: VnodeId, delta: &[u8]) {
        let key = decode_key(delta).ok().filter(|_| self.sweep.budget() > 0);
        let load = |key, mode| self.load(vnode, key, UnixMs(0), mode);
        if let Some(key) = key
            && !matches!(load(key, ReadMode::CachedOnly), LoadOutcome::Done)
        {
            let _ = block_in_place(|| load(key, ReadMode::Blocking));
        }
    }
}

impl Log {
    /// Removes everything after the packed position `end` from a log that has not been started. The
    /// newest segments go first, so that a crash leaves a prefix of the log.
    ///
    /// # Errors
    /// The disk fails.
    pub fn truncate_entries(&self, end: u64) -> io::Result<()> {
        let (end, dir) = (unpack_position(end), self.dir().join(lane_dir(0)));
        for segment in self.segments(0).into_iter().rev() {
            let keep = if segment.number == end.segment { u64::from(end.offset) } else { 0 };
            if segment.number < end.segment || keep == segment.len && keep > 0 {
                break;
            }
            remove_if_exists(&**self.disk(), &dir.join(key_file_name(segment.number)))?;
            if keep == 0 {
                remove_if_exists(&**self.disk(), &dir.join(parity_file_name(segment.number)))?;
                self.remove(0, segment.number)?;
            } else {
                // Parity is optional, and a full disk may refuse its writes.
                let _ = self.uncover(0, segment, keep);
                self.truncate(0, segment.number, keep)?;
            }
        }
        self.disk().sync_dir(&dir)
    }
}
