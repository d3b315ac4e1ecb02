//! Reads seals and entries back from a group's WAL.

use std::io::{self, ErrorKind};

use bytes::BytesMut;

use kvorum_linear::lane::{Keep, LanePosition, Seal, StoredEntries};
use kvorum_linear::rules::Rules;
use kvorum_raft::log::LogIndex;
use kvorum_storage::log::Log;
use kvorum_storage::log::entries::EntryItem;
use kvorum_storage::log::frame::{self, FrameKind};
use kvorum_value::state_part::StatePart;

/// A seal and its end.
pub(super) type PlacedSeal = (Seal, LanePosition);

fn decode_seal(bytes: &[u8]) -> io::Result<Seal> {
    Seal::decode(bytes).map_err(|why| io::Error::new(ErrorKind::InvalidData, why))
}

/// The first seal that matches in the segment that starts at `start`.
fn find_in_segment(
    log: &Log,
    start: LanePosition,
    is_wanted: impl Fn(&Seal) -> bool,
) -> io::Result<Option<PlacedSeal>> {
    let mut found = None;
    log.scan_entries(start, false, |item| {
        if let EntryItem::Seal(bytes, end) = item {
            found = Some((decode_seal(bytes)?, end)).filter(|(seal, _)| is_wanted(seal));
        }
        Ok(found.is_none())
    })?;
    Ok(found)
}

/// The oldest seal.
pub(super) fn first_seal(log: &Log) -> io::Result<Option<Seal>> {
    let mut firsts =
        log.segment_starts().into_iter().map(|start| find_in_segment(log, start, |_| true));
    Ok(firsts.find_map(Result::transpose).transpose()?.map(|(seal, _)| seal))
}

/// A seal of the entry at `index`, unless compaction has removed them all.
pub(super) fn find_seal(log: &Log, index: LogIndex) -> io::Result<Option<PlacedSeal>> {
    if first_seal(log)?.is_none_or(|first| first.id.index > index) {
        return Ok(None);
    }
    for start in log.segment_starts().into_iter().rev() {
        if find_in_segment(log, start, |_| true)?.is_some_and(|(first, _)| first.id.index <= index)
        {
            return find_in_segment(log, start, |seal| seal.id.index == index);
        }
    }
    Ok(None)
}

/// The last seal that `keep` keeps.
pub(super) fn last_kept_seal(log: &Log, keep: Keep) -> io::Result<Option<PlacedSeal>> {
    for start in log.segment_starts().into_iter().rev() {
        let mut seals = Vec::new();
        log.scan_entries(start, false, |item| {
            if let EntryItem::Seal(bytes, end) = item {
                seals.push((decode_seal(bytes)?.id.index, end));
            }
            Ok(true)
        })?;
        if let Some(end) = keep.cut(&seals, start, Rules::default()) {
            // All seals of one entry are alike.
            let is_last = |seal: &Seal| seals.binary_search(&(seal.id.index, end)).is_ok();
            return Ok(find_in_segment(log, start, is_last)?.map(|(seal, _)| (seal, end)));
        }
    }
    Ok(None)
}

/// The entries after a seal, until they have `size_max` bytes. Also returns the last one's end.
pub(super) fn read_entries(
    log: &Log,
    (base, position): PlacedSeal,
    size_max: usize,
) -> io::Result<(StoredEntries, LanePosition)> {
    let mut stored = StoredEntries { base, entries: Vec::new() };
    let (mut frames, mut size, mut last_end) = (BytesMut::new(), 0, position);
    let later = log.segment_starts().into_iter().filter(|start| *start > position);
    for start in [position].into_iter().chain(later) {
        let has_more = log.scan_entries(start, true, |item| {
            match item {
                // Parts are copies, and would mix with those of the follower's own compaction.
                EntryItem::Frame(FrameKind::State | FrameKind::Join, _, payload)
                    if StatePart::is_one(payload) => {}
                EntryItem::Frame(kind, vnode, payload) => {
                    frame::append(&mut frames, kind, vnode, |out| out.extend_from_slice(payload));
                }
                EntryItem::Seal(bytes, end) => {
                    let (seal, frames) = (decode_seal(bytes)?, std::mem::take(&mut frames));
                    last_end = end;
                    // Only copies precede a repeated seal.
                    if seal.id.index == stored.last().id.index.next() {
                        size += frames.len() + bytes.len();
                        stored.entries.push((seal, frames));
                    } else if seal.id != stored.last().id {
                        return Err(io::Error::new(ErrorKind::InvalidData, "an entry is missing"));
                    }
                }
            }
            Ok(size < size_max)
        })?;
        if !has_more {
            break;
        }
    }
    Ok((stored, last_end))
}
