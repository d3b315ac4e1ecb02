//! Range sync of a large collection that two replicas store: they compare digests of element ranges
//! and send each other the ranges that differ.
//!
//! ```text
//!   initiator                                        responder (stateless)
//!      │ Sums { ranges, each with its sum } ───────────► │
//!      │ ◄──────────────── Differ { context, which }     │   or AllSent: not large here
//!      │ Sums { finer ranges of those } ───────────────► │
//!      │ ◄──────────────── Differ { context, which }     │
//!      │ (Put) its delta for these ranges ─────────────► │
//!      │ Request { ranges } ───────────────────────────► │
//!      │ ◄─────────────────────── (Put) its delta        │
//!      │ ◄──────────────────────────────────── Sent      │
//! ```
//!
//! A range delta implies that every element that it omits, and that its sender knew *before the
//! first range was compared*, is removed (see `value/part`). So the initiator keeps both causal
//! contexts: its own from the start, and the one from the responder's first response, which it
//! returns in `RangeSyncMessage::Request`. This module treats them as bytes.
//!
//! The initiator picks the ranges so that each holds the same number of its own elements. Their
//! number is bounded, however large the collection is. If more than half differs, the whole
//! collection is sent.
//!
//! Layout: tag u8, then
//! ```text
//! 0 Sums        type u8 │ { gap varint, to u64, sum u64 } …    gap: positions skipped before
//! 1 Differ      context, varint-prefixed │ count varint │ bits
//! 2 Request     type u8 │ responder's, initiator's context: varint-prefixed │
//!               { gap varint, to u64 } …
//! 3 RequestAll     4 Sent     5 AllSent
//! ```

use std::ops::RangeInclusive;

use kvorum_base::limits::DELTA_RANGES_MAX;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// The number of ranges that a collection is first split into, unless it is too large for so few.
const INITIAL_RANGES: usize = 256;

/// The number of ranges that the differing part is split into.
const REFINED_RANGES: usize = 2048;

/// Maximum elements per range, so that no sum takes long.
const RANGE_LEN_MAX: usize = 4096;

/// A range of this many elements is not split further.
const RANGE_LEN_MIN: usize = 16;

/// The digest of a range of elements.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RangeDigest {
    /// The range, in element order.
    pub range: RangeInclusive<u64>,
    /// Half of the digest of its elements.
    pub sum: u64,
    /// The sender's number of elements in the range. Not sent.
    pub count: usize,
}

/// A message of the range sync of one large entry.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RangeSyncMessage {
    /// Initiator: its range digests.
    Sums {
        /// The collection's type tag.
        kind: u8,
        /// The ranges, in ascending order.
        pieces: Vec<RangeDigest>,
    },
    /// Responder: which of these ranges differ.
    Differ {
        /// Its causal context from before it computed any of the sums.
        context: Vec<u8>,
        /// For each range, whether it differs.
        pieces: Vec<bool>,
    },
    /// Initiator: requests the responder's elements in these ranges.
    Request {
        /// The collection's type tag.
        kind: u8,
        /// The responder's causal context from before the first range was compared.
        responder_context: Vec<u8>,
        /// The initiator's causal context at that time.
        initiator_context: Vec<u8>,
        /// The ranges, in ascending order.
        ranges: Vec<RangeInclusive<u64>>,
    },
    /// Initiator: requests the whole entry.
    RequestAll,
    /// Responder: the requested data has been sent.
    Sent,
    /// Responder: its entry cannot be synced by ranges, and has been sent whole.
    AllSent,
}

impl RangeSyncMessage {
    /// Whether it is for the responder.
    pub const fn is_request(&self) -> bool {
        matches!(
            self,
            RangeSyncMessage::Sums { .. }
                | RangeSyncMessage::Request { .. }
                | RangeSyncMessage::RequestAll
        )
    }

    pub(super) fn encode(&self, out: &mut impl WireWrite) {
        match self {
            RangeSyncMessage::Sums { kind, pieces } => {
                out.put_u8(0);
                out.put_u8(*kind);
                let mut from = 0;
                for piece in pieces {
                    encode_range(&mut from, &piece.range, out);
                    out.put_u64(piece.sum);
                }
            }
            RangeSyncMessage::Differ { context, pieces } => {
                out.put_u8(1);
                out.put_bytes(context);
                out.put_varint(pieces.len() as u64);
                for eight in pieces.chunks(8) {
                    let bit = |byte, (at, set): (usize, &bool)| byte | u8::from(*set) << at;
                    out.put_u8(eight.iter().enumerate().fold(0, bit));
                }
            }
            RangeSyncMessage::Request { kind, responder_context, initiator_context, ranges } => {
                out.put_u8(2);
                out.put_u8(*kind);
                out.put_bytes(responder_context);
                out.put_bytes(initiator_context);
                let mut from = 0;
                ranges.iter().for_each(|range| encode_range(&mut from, range, out));
            }
            RangeSyncMessage::RequestAll => out.put_u8(3),
            RangeSyncMessage::Sent => out.put_u8(4),
            RangeSyncMessage::AllSent => out.put_u8(5),
        }
    }

    pub(super) fn decode(cursor: &mut Cursor<'_>) -> Result<RangeSyncMessage, WireError> {
        let mut from = Some(0);
        Ok(match cursor.u8()? {
            0 => {
                let (kind, mut pieces) = (cursor.u8()?, Vec::new());
                while !cursor.is_empty() {
                    let range = decode_range(&mut from, pieces.len(), cursor)?;
                    pieces.push(RangeDigest { range, sum: cursor.u64()?, count: 0 });
                }
                RangeSyncMessage::Sums { kind, pieces }
            }
            1 => {
                let context = cursor.bytes()?.to_vec();
                let count = cursor.varint()?;
                if count > DELTA_RANGES_MAX as u64 {
                    return Err(WireError::Malformed("number of ranges"));
                }
                let mut pieces = Vec::new();
                while pieces.len() < count as usize {
                    let byte = cursor.u8()?;
                    let left = (count as usize - pieces.len()).min(8);
                    if left < 8 && byte >> left != 0 {
                        return Err(WireError::Malformed("bits of ranges"));
                    }
                    pieces.extend((0..left).map(|at| byte >> at & 1 == 1));
                }
                RangeSyncMessage::Differ { context, pieces }
            }
            2 => {
                let kind = cursor.u8()?;
                let (responder_context, initiator_context) =
                    (cursor.bytes()?.to_vec(), cursor.bytes()?.to_vec());
                let mut ranges = Vec::new();
                while !cursor.is_empty() {
                    ranges.push(decode_range(&mut from, ranges.len(), cursor)?);
                }
                RangeSyncMessage::Request { kind, responder_context, initiator_context, ranges }
            }
            3 => RangeSyncMessage::RequestAll,
            4 => RangeSyncMessage::Sent,
            5 => RangeSyncMessage::AllSent,
            _ => return Err(WireError::Malformed("range sync message")),
        })
    }
}

fn encode_range(from: &mut u64, range: &RangeInclusive<u64>, out: &mut impl WireWrite) {
    out.put_varint(range.start() - *from);
    out.put_u64(*range.end());
    *from = range.end().wrapping_add(1);
}

fn decode_range(
    from: &mut Option<u64>,
    decoded: usize,
    cursor: &mut Cursor<'_>,
) -> Result<RangeInclusive<u64>, WireError> {
    const WRONG: WireError = WireError::Malformed("ranges");
    let start = from.and_then(|from| from.checked_add(cursor.varint().ok()?)).ok_or(WRONG)?;
    let end = cursor.u64()?;
    if end < start || decoded >= DELTA_RANGES_MAX {
        return Err(WRONG);
    }
    *from = end.checked_add(1);
    Ok(start..=end)
}

/// What the initiator does next.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum RangeSyncStep {
    /// Split these ranges into parts of about this many elements, compute their digests, and call
    /// [`RangeSync::on_split`].
    Split(Vec<RangeInclusive<u64>>, usize),
    /// Send this side's elements in these ranges, then request the other side's.
    Exchange(Vec<RangeInclusive<u64>>),
    /// Send the whole entry, and request the other side's.
    ExchangeAll,
    /// Do nothing: the response does not match the request.
    Ignore,
}

/// The initiator's state in the range sync of one large entry.
#[derive(Clone, Debug)]
pub struct RangeSync {
    /// The key's hash.
    pub hash: u64,
    /// The collection's type tag.
    pub kind: u8,
    /// This side's causal context from before the first range was compared.
    pub local_context: Vec<u8>,
    /// The other side's causal context at that time.
    pub peer_context: Option<Vec<u8>>,
    len: usize,
    range_len: usize,
    pieces: Vec<RangeDigest>,
}

impl RangeSync {
    /// Starts the sync of an entry with `len` elements.
    pub fn start(
        hash: u64,
        kind: u8,
        local_context: Vec<u8>,
        len: usize,
    ) -> (RangeSync, RangeSyncStep) {
        let range_len = len.div_ceil(INITIAL_RANGES).clamp(RANGE_LEN_MIN, RANGE_LEN_MAX);
        let sync = RangeSync {
            hash,
            kind,
            local_context,
            peer_context: None,
            len,
            range_len,
            pieces: Vec::new(),
        };
        (sync, RangeSyncStep::Split(vec![0..=u64::MAX], range_len))
    }

    /// Takes the requested range digests and returns the message to send, or `None` if there are
    /// too many.
    pub fn on_split(&mut self, pieces: Vec<RangeDigest>) -> Option<RangeSyncMessage> {
        if pieces.len() > DELTA_RANGES_MAX {
            return None;
        }
        self.pieces.clone_from(&pieces);
        Some(RangeSyncMessage::Sums { kind: self.kind, pieces })
    }

    /// Handles the responder's list of differing ranges.
    pub fn on_differ(&mut self, context: &[u8], differ: &[bool]) -> RangeSyncStep {
        if differ.len() != self.pieces.len() {
            return RangeSyncStep::Ignore;
        }
        self.peer_context.get_or_insert_with(|| context.to_vec());
        let pieces = std::mem::take(&mut self.pieces).into_iter().zip(differ);
        let (mut ranges, mut count) = (Vec::<RangeInclusive<u64>>::new(), 0);
        for (piece, _) in pieces.filter(|(_, differs)| **differs) {
            count += piece.count;
            match ranges.last_mut() {
                Some(last) if last.end().checked_add(1) == Some(*piece.range.start()) => {
                    *last = *last.start()..=*piece.range.end();
                }
                _ => ranges.push(piece.range),
            }
        }
        let finer = count.div_ceil(REFINED_RANGES).clamp(RANGE_LEN_MIN, RANGE_LEN_MAX);
        if count > 0 && finer * 2 <= self.range_len {
            self.range_len = finer;
            return RangeSyncStep::Split(ranges, finer);
        }
        if count > self.len / 2 {
            RangeSyncStep::ExchangeAll
        } else {
            RangeSyncStep::Exchange(ranges)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn split(ranges: &[RangeInclusive<u64>], range_len: usize, len: u64) -> Vec<RangeDigest> {
        // The elements are at positions 0, 1, 2, …
        let mut pieces = Vec::new();
        for range in ranges {
            let mut from = *range.start();
            while from < len && from <= *range.end() {
                let end = (from + range_len as u64 - 1).min(*range.end());
                let count = (end.min(len - 1) - from + 1) as usize;
                let end = if end >= len - 1 { *range.end() } else { end };
                pieces.push(RangeDigest { range: from..=end, sum: 0, count });
                from = end.saturating_add(1);
            }
        }
        pieces
    }

    fn walk(len: u64, differs: impl Fn(u64) -> bool) -> (RangeSyncStep, usize) {
        let (mut sync, mut next) = RangeSync::start(1, 2, vec![7], len as usize);
        let mut bytes = Vec::new();
        while let RangeSyncStep::Split(ranges, range_len) = next {
            let pieces = split(&ranges, range_len, len);
            let message = sync.on_split(pieces.clone()).expect("not too many");
            message.encode(&mut bytes);
            let is_hit =
                |piece: &RangeDigest| piece.range.clone().take_while(|at| *at < len).any(&differs);
            let differ: Vec<bool> = pieces.iter().map(is_hit).collect();
            next = sync.on_differ(&[9], &differ);
        }
        assert_eq!(sync.peer_context, Some(vec![9]));
        (next, bytes.len())
    }

    #[test]
    fn one_element_in_a_million_costs_a_few_kilobytes() {
        let (next, bytes) = walk(1_000_000, |at| at == 77_777);
        let RangeSyncStep::Exchange(ranges) = next else { panic!("{next:?}") };
        assert!(
            matches!(&ranges[..], [range] if range.contains(&77_777) && range.clone().count() <= 16)
        );
        assert!(bytes < 10_000, "{bytes}");
    }

    #[test]
    fn widely_differing_collection_is_sent_whole() {
        assert_eq!(walk(100_000, |at| at % 5 == 0).0, RangeSyncStep::ExchangeAll);
        let (next, _) = walk(100_000, |at| at % 2_000 == 0);
        assert!(
            matches!(next, RangeSyncStep::Exchange(ranges) if ranges.len() == 50),
            "one range each"
        );
    }

    #[test]
    fn equal_collections_still_exchange_contexts() {
        assert_eq!(walk(5_000, |_| false).0, RangeSyncStep::Exchange(Vec::new()));
    }

    #[test]
    fn mismatched_responses_are_ignored() {
        let (mut sync, _) = RangeSync::start(1, 2, Vec::new(), 2_000);
        assert_eq!(sync.on_differ(&[], &[true]), RangeSyncStep::Ignore);
        let piece = RangeDigest { range: 0..=1, sum: 0, count: 1 };
        assert!(sync.on_split(vec![piece; DELTA_RANGES_MAX + 1]).is_none());
    }
}
