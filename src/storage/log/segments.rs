//! Lists and validates a lane's segment files when the log is opened.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use super::disk::{Disk, DiskFile};
use super::lane::{OpenSegment, SegmentStage};
use super::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, SegmentHeaderError, segment_number};

/// Reads a file's segment header.
pub(super) fn read_header(
    file: &dyn DiskFile,
) -> io::Result<Result<SegmentHeader, SegmentHeaderError>> {
    let mut bytes = [0; SEGMENT_HEADER_SIZE];
    let len = file.read_at(0, &mut bytes)?;
    Ok(SegmentHeader::decode(&bytes[..len]))
}

/// Opens the segments in a lane's directory. Trailing empty files were preallocated but never
/// started, and are omitted.
pub(super) fn list(
    disk: &dyn Disk,
    dir: &Path,
    wanted: &SegmentHeader,
) -> io::Result<BTreeMap<u32, OpenSegment>> {
    let mut files = BTreeMap::new();
    for name in disk.list(dir)? {
        let Some(number) = segment_number(&name) else { continue };
        let path = dir.join(name);
        let file = disk.open(&path)?;
        let invalid = |why: String| {
            io::Error::new(io::ErrorKind::InvalidData, format!("{}: {why}", path.display()))
        };
        match read_header(&*file)? {
            Err(SegmentHeaderError::Corrupt) => {}
            Err(error) => return Err(invalid(error.to_string())),
            Ok(head) => check(&head, wanted).map_err(invalid)?,
        }
        let len = file.len()?;
        files.insert(
            number,
            OpenSegment { file, len, stage: SegmentStage::Sealed, sync_failed: false },
        );
    }
    while files.last_key_value().is_some_and(|(_, segment)| segment.len == 0) {
        files.pop_last();
    }
    Ok(files)
}

fn check(head: &SegmentHeader, wanted: &SegmentHeader) -> Result<(), String> {
    if head.cluster != wanted.cluster {
        return Err("it belongs to another cluster".to_owned());
    }
    if head.vnodes != wanted.vnodes {
        return Err(format!("it has {} vnodes, not {}", head.vnodes, wanted.vnodes));
    }
    if (head.lanes, head.lane) != (wanted.lanes, wanted.lane) {
        let SegmentHeader { lane, lanes, .. } = head;
        return Err(format!(
            "it is of lane {lane} of {lanes}, not {} of {}",
            wanted.lane, wanted.lanes
        ));
    }
    Ok(())
}
