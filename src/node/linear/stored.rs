//! Reads seals, entries and receipts back from a group's WAL.

use std::io::{self, ErrorKind};

use bytes::BytesMut;

use kvorum_linear::lane::{Keep, LanePosition, Seal, StoredEntries};
use kvorum_linear::receipts::{ReceiptAnswer, ReceiptQuery, ReceiptScan};
use kvorum_linear::rules::Rules;
use kvorum_raft::log::{LogId, LogIndex};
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

/// [`Log::scan_entries`] over all segments from `position` on.
fn scan_from(
    log: &Log,
    position: LanePosition,
    with_frames: bool,
    mut visit: impl FnMut(EntryItem<'_>) -> io::Result<bool>,
) -> io::Result<()> {
    let later = log.segment_starts().into_iter().filter(|start| *start > position);
    for start in [position].into_iter().chain(later) {
        if !log.scan_entries(start, with_frames, &mut visit)? {
            break;
        }
    }
    Ok(())
}

/// The entries after a seal, until they have `size_max` bytes. Also returns the last one's end.
pub(super) fn read_entries(
    log: &Log,
    (base, position): PlacedSeal,
    size_max: usize,
) -> io::Result<(StoredEntries, LanePosition)> {
    let mut stored = StoredEntries { base, entries: Vec::new() };
    let (mut frames, mut size, mut last_end) = (BytesMut::new(), 0, position);
    scan_from(log, position, true, |item| {
        match item {
            // Parts are copies, and would mix with those of the follower's own compaction.
            EntryItem::Frame(FrameKind::State | FrameKind::Join, _, payload)
                if StatePart::is_one(payload) => {}
            EntryItem::Receipts(_) => unreachable!("they are visited as a frame"),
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
    Ok((stored, last_end))
}

/// Answers a query from the entries up to `until`. `None` if the log lacks some of them.
pub(super) fn read_receipts(
    log: &Log,
    query: &ReceiptQuery,
    until: LogId,
) -> io::Result<Option<ReceiptAnswer>> {
    // The followers may have committed what this replica has yet to write.
    log.write_entries(log.end_position(), false);
    let oldest = first_seal(log)?.map_or(until.index, |seal| seal.id.index);
    let Some((base, position)) = find_seal(log, query.after.min(until.index).max(oldest))? else {
        return Ok(None);
    };
    let mut scan = ReceiptScan::new(query, base.id, until);
    if !scan.is_complete() {
        scan_from(log, position, false, |item| {
            let added = match item {
                EntryItem::Receipts(receipts) => scan.on_receipts(receipts),
                EntryItem::Seal(bytes, _) => scan.on_seal(decode_seal(bytes)?.id),
                EntryItem::Frame(..) => Ok(()),
            };
            added.map(|()| !scan.is_complete()).map_err(io::Error::other)
        })?;
    }
    Ok(scan.finish())
}
