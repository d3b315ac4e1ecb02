//! The file `bounds` of a lane: which segments it must have, like the manifest of an LSM tree. A
//! gap shows in the segments themselves, but a missing oldest or newest one does not.
//!
//! ```text
//! DIR/log/lane-00/bounds
//!
//!  "kvorumbd" │ format u16 = 1 │ oldest segment u32 │ durable u64 │ written u64 │ crc32 u32
//!    durable: a packed position below which the lane survives a power cut
//!    written: the same for a crash of the process
//! ```
//!
//! Invariant: no version of the file that a crash can leave claims more than the lane has. So a
//! claim is durably withdrawn before a segment is removed or truncated, and made only once it is
//! true. The ends advance once a second, without an fsync.
//!
//! The file is overwritten in place, which needs no free space. If that fails, it is emptied. A
//! lane without readable bounds is taken as found.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_runtime::lock::Mutex;
use kvorum_runtime::warn;

use super::Log;
use super::disk::{Disk, DiskFile, FileMode, if_exists};
use super::position::pack_position;
use super::segment::SEGMENT_HEADER_SIZE;

const FILE: &str = "bounds";
const HEAD: &[u8] = b"kvorumbd\x01\0";

/// What a lane must have.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentBounds {
    pub(crate) oldest: u32,
    pub(crate) durable: u64,
    pub(crate) written: u64,
}

impl SegmentBounds {
    /// What a lane has had at least, once it was started.
    pub(crate) const FIRST_SEGMENT: SegmentBounds =
        SegmentBounds::new(1, pack_position(1, SEGMENT_HEADER_SIZE as u32));

    /// The bounds of a lane that is durable up to the packed position `end`.
    pub(crate) const fn new(oldest: u32, end: u64) -> SegmentBounds {
        SegmentBounds { oldest, durable: end, written: end }
    }

    fn encode(&self) -> Vec<u8> {
        let mut out = HEAD.to_vec();
        out.put_u32(self.oldest);
        out.put_u64(self.durable);
        out.put_u64(self.written);
        out.put_u32(crc32fast::hash(&out));
        out
    }

    fn decode(bytes: &[u8]) -> Option<SegmentBounds> {
        let (body, crc) = bytes.split_last_chunk()?;
        let mut at = Cursor::new(body.strip_prefix(HEAD)?);
        let (oldest, durable, written) = (at.u32().ok()?, at.u64().ok()?, at.u64().ok()?);
        let is_intact = crc32fast::hash(body).to_le_bytes() == *crc;
        is_intact.then_some(SegmentBounds { oldest, durable, written })
    }

    /// Reads the bounds in a lane's directory; `None` if they are missing or unreadable.
    pub(crate) fn read(disk: &dyn Disk, lane_dir: &Path) -> io::Result<Option<SegmentBounds>> {
        let bytes = if_exists(disk.read(&lane_dir.join(FILE)))?;
        Ok(bytes.and_then(|bytes| SegmentBounds::decode(&bytes)))
    }

    /// Writes the bounds of a lane that is being built. The caller syncs the directory.
    pub(crate) fn create(&self, disk: &dyn Disk, lane_dir: &Path) -> io::Result<()> {
        let file = disk.create(&lane_dir.join(FILE))?;
        file.write_at(0, &self.encode())?;
        file.sync()
    }

    /// Durably removes the bounds in a lane's directory, if it has any.
    pub(crate) fn discard(disk: &dyn Disk, lane_dir: &Path) -> io::Result<()> {
        let path = lane_dir.join(FILE);
        if !disk.exists(&path) {
            return Ok(());
        }
        disk.remove(&path)?;
        disk.sync_dir(lane_dir)
    }

    /// The current bounds of a lane of `log`, if it has any.
    pub(crate) fn of(log: &Log, lane: usize) -> Option<SegmentBounds> {
        log.core.lanes[lane].bounds.state.lock().bounds
    }
}

/// Declares that an earlier process has [recorded](are_recorded) the bounds of `log`, which has not
/// been recovered yet. A lane with neither bounds nor segments has then lost all of its files.
pub fn require_all_lanes(log: &Log) {
    for lane in log.core.lanes.iter().filter(|lane| lane.files.read().is_empty()) {
        lane.bounds.state.lock().bounds.get_or_insert(SegmentBounds::FIRST_SEGMENT);
    }
}

/// Whether every lane of a started log has its bounds on the disk.
pub fn are_recorded(log: &Log) -> bool {
    log.core.lanes.iter().all(|lane| lane.bounds.state.lock().is_stored)
}

/// Keeps the bounds of one lane up to date.
#[derive(Debug)]
pub(super) struct BoundsFile {
    disk: Arc<dyn Disk>,
    lane_dir: PathBuf,
    state: Mutex<BoundsState>,
}

#[derive(Debug)]
struct BoundsState {
    bounds: Option<SegmentBounds>,
    file: Option<Arc<dyn DiskFile>>,
    /// Whether this process has written `bounds` to the file.
    is_stored: bool,
}

impl BoundsFile {
    /// Reads the bounds, and changes nothing.
    pub(super) fn open(disk: &Arc<dyn Disk>, lane_dir: PathBuf) -> io::Result<BoundsFile> {
        let bounds = SegmentBounds::read(&**disk, &lane_dir)?;
        let state = Mutex::new(BoundsState { bounds, file: None, is_stored: false });
        Ok(BoundsFile { disk: disk.clone(), lane_dir, state })
    }

    /// Durably replaces the bounds.
    pub(super) fn reset(&self, bounds: SegmentBounds) -> io::Result<()> {
        self.withdraw(|_| Some(bounds))
    }

    /// Durably stops claiming the segments below `oldest`.
    pub(super) fn release_below(&self, oldest: u32) -> io::Result<()> {
        self.withdraw(|before| before.map(|before| SegmentBounds { oldest, ..before }))
    }

    /// Durably stops claiming what follows the packed position `end`.
    pub(super) fn release_after(&self, end: u64) -> io::Result<()> {
        self.withdraw(|before| {
            let SegmentBounds { oldest, durable, written } = before?;
            Some(SegmentBounds { oldest, durable: durable.min(end), written: written.min(end) })
        })
    }

    /// Claims the lane up to these positions. A failure leaves a weaker claim, until the next call.
    pub(super) fn advance(&self, durable: u64, written: u64, must_sync: bool) {
        let mut state = self.state.lock();
        let Some(before) = state.bounds else { return };
        let (durable, written) = (before.durable.max(durable), before.written.max(written));
        let bounds = SegmentBounds { durable, written, ..before };
        if bounds != before || !state.is_stored || must_sync {
            let _ = self.store(&mut state, bounds, must_sync);
        }
    }

    fn withdraw(
        &self,
        change: impl FnOnce(Option<SegmentBounds>) -> Option<SegmentBounds>,
    ) -> io::Result<()> {
        let mut state = self.state.lock();
        let Some(bounds) = change(state.bounds) else { return Ok(()) };
        let Err(why) = self.store(&mut state, bounds, true) else { return Ok(()) };
        // A full copy-on-write file system overwrites nothing, and compaction must still free space.
        if let Some(file) = if_exists(self.disk.open(&self.lane_dir.join(FILE)))? {
            file.set_len(0)?;
            file.sync()?;
        }
        let dir = self.lane_dir.display();
        warn!(%dir, %why, "cannot record which segments a lane has; retrying in the background");
        Ok(())
    }

    fn store(
        &self,
        state: &mut BoundsState,
        bounds: SegmentBounds,
        must_sync: bool,
    ) -> io::Result<()> {
        (state.bounds, state.is_stored) = (Some(bounds), false);
        let bytes = bounds.encode();
        let file = match &state.file {
            Some(file) => file,
            None => {
                let file = self.disk.open_or_create(&self.lane_dir.join(FILE), FileMode::Normal)?;
                if file.len()? != bytes.len() as u64 {
                    file.set_len(0)?;
                    self.disk.sync_dir(&self.lane_dir)?;
                }
                state.file.insert(file)
            }
        };
        file.write_at(0, &bytes)?;
        if must_sync {
            file.sync()?;
        }
        state.is_stored = true;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounds_have_a_fixed_encoding_and_reject_corruption() {
        let bounds = SegmentBounds { oldest: 3, durable: 4 << 32 | 40, written: 5 << 32 | 99 };
        let bytes = bounds.encode();
        assert_eq!(
            bytes[..30],
            *b"kvorumbd\x01\0\x03\0\0\0\x28\0\0\0\x04\0\0\0\x63\0\0\0\x05\0\0\0"
        );
        assert_eq!(SegmentBounds::decode(&bytes), Some(bounds));
        for bit in 0..8 * bytes.len() {
            let mut flipped = bytes.clone();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentBounds::decode(&flipped), None, "bit {bit}");
            assert_eq!(SegmentBounds::decode(&bytes[..bit / 8]), None);
        }
    }
}
