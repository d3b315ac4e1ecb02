//! The WAL segment format. A segment is one file of a lane, written sequentially and then
//! immutable.
//!
//! ```text
//! DIR/log/lane-00/0000000001.seg      number within the lane, from 1
//!                 0000000001.hint     its frames without plain values (see `key_file`)
//!
//! ┌──────────┬────────┬──────┬────────┬───────┬────────┬─────────┬─────────┐
//! │ magic 8  │ format │ lane │ vnodes │ lanes │ number │ ceiling │ cluster │
//! │"kvorumsg"│ u16    │ u16  │ u16    │ u16   │ u32    │ u64     │ u64     │
//! ├──────────┼────────┴──────┴────────┴───────┴────────┴─────────┴─────────┤
//! │ crc u32  │ frames (see `frame`) …                                      │
//! └──────────┴─────────────────────────────────────────────────────────────┘
//!   crc: CRC-32 of the bytes before it
//!   ceiling: upper bound on all dots that this node issued or saw before this segment
//!            started; it survives when compaction drops the records with the highest dots
//!   cluster: a hash of the cluster's hash seed; another cluster's directory is rejected
//!
//! Mark payload:
//!   u8 1 · u64 n   all earlier segments are durable, and this one below offset n
//!   u8 2 · u64 n   the previous segment has n bytes; the first frame
//!   u8 3 · u64 0   the log was closed here; the last frame
//!   u8 4 · u64 n   the next n bytes are one transaction: all are replayed, or none
//!   u8 5 · bytes   a seal: the end of a Raft entry, in the log of a `linear` group
//!   u8 6 · bytes   the receipts of an entry's forwarded writes; its last frame
//! ```
//!
//! Integers are little-endian.

use kvorum_base::time::Hlc;
use kvorum_base::wire::{Cursor, WireWrite};

/// Bytes before the first frame.
pub const SEGMENT_HEADER_SIZE: usize = 40;

/// The segment format version that this program writes. It also reads all earlier ones. The frame
/// kinds are listed in `frame`.
///
/// Version 2 added GC watermark frames and transaction marks; version 3 states in parts, string
/// patches and range removals; version 4 author watermarks.
pub const FORMAT: u16 = 4;

const MAGIC: &[u8; 8] = b"kvorumsg";

/// The header of a segment file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// Its lane.
    pub lane: u16,
    /// Number of vnodes in the cluster.
    pub vnodes: u16,
    /// Number of lanes in the log. A vnode's lane is its number modulo this.
    pub lanes: u16,
    /// Its number within the lane.
    pub number: u32,
    /// Upper bound on the timestamps of all earlier dots.
    pub ceiling: Hlc,
    /// The cluster id.
    pub cluster: u64,
}

/// Why a segment header cannot be decoded.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SegmentHeaderError {
    /// Too short, corrupt, or not a segment at all.
    Corrupt,
    /// Written by another version of the program.
    Format(u16),
}

impl std::fmt::Display for SegmentHeaderError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            SegmentHeaderError::Corrupt => f.write_str("its header is damaged"),
            SegmentHeaderError::Format(format) => {
                write!(f, "it has format {format}, and this version reads formats up to {FORMAT}")
            }
        }
    }
}

impl std::error::Error for SegmentHeaderError {}

impl SegmentHeader {
    /// Encodes the header.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.put_u16(FORMAT);
        out.put_u16(self.lane);
        out.put_u16(self.vnodes);
        out.put_u16(self.lanes);
        out.put_u32(self.number);
        out.put_u64(self.ceiling.0);
        out.put_u64(self.cluster);
        out.put_u32(crc32fast::hash(&out));
        debug_assert_eq!(out.len(), SEGMENT_HEADER_SIZE);
        out
    }

    /// Decodes the header at the start of `bytes`.
    ///
    /// # Errors
    /// The header is corrupt or has an unknown format version.
    pub fn decode(bytes: &[u8]) -> Result<SegmentHeader, SegmentHeaderError> {
        let head: &[u8; SEGMENT_HEADER_SIZE] =
            bytes.first_chunk().ok_or(SegmentHeaderError::Corrupt)?;
        let (checked, crc) = head.split_at(SEGMENT_HEADER_SIZE - 4);
        if &head[..8] != MAGIC || crc32fast::hash(checked).to_le_bytes() != *crc {
            return Err(SegmentHeaderError::Corrupt);
        }
        let mut cursor = Cursor::new(&checked[8..]);
        let mut read = || {
            let format = cursor.u16()?;
            let head = SegmentHeader {
                lane: cursor.u16()?,
                vnodes: cursor.u16()?,
                lanes: cursor.u16()?,
                number: cursor.u32()?,
                ceiling: Hlc(cursor.u64()?),
                cluster: cursor.u64()?,
            };
            Ok((format, head))
        };
        let (format, head) =
            read().map_err(|_: kvorum_base::wire::WireError| SegmentHeaderError::Corrupt)?;
        if (1..=FORMAT).contains(&format) {
            Ok(head)
        } else {
            Err(SegmentHeaderError::Format(format))
        }
    }
}

/// The name of a lane's directory within the log directory.
pub fn lane_dir(lane: u16) -> String {
    format!("lane-{lane:02}")
}

/// A segment's file name.
pub fn segment_name(number: u32) -> String {
    format!("{number:010}.seg")
}

/// Parses the segment number from a file name.
pub(crate) fn segment_number(name: &str) -> Option<u32> {
    name.strip_suffix(".seg").filter(|digits| digits.len() == 10)?.parse().ok()
}

/// The temporary name of a file that is renamed to `name` when complete.
pub(crate) fn temp_name(name: &str) -> String {
    format!("{name}.new")
}

/// Whether a file name is temporary. Such files can be removed at startup.
pub(super) fn is_temp(name: &str) -> bool {
    name.ends_with(".new")
}

/// Bytes of a Mark's payload.
pub(crate) const MARK_SIZE: usize = 9;

const DURABLE: u8 = 1;
const LENGTH: u8 = 2;
const END: u8 = 3;
const TXN: u8 = 4;
pub(crate) const SEAL: u8 = 5;
pub(crate) const RECEIPTS: u8 = 6;

/// The payload of a Mark: all earlier segments are durable, and this one below offset `durable`.
pub(crate) fn durable_mark(durable: u64) -> [u8; MARK_SIZE] {
    encode_mark(DURABLE, durable)
}

/// The payload of a Mark: the previous segment has `len` bytes.
pub(crate) fn length_mark(len: u64) -> [u8; MARK_SIZE] {
    encode_mark(LENGTH, len)
}

/// The payload of a Mark: the log was closed, and nothing follows.
pub(crate) fn end_mark() -> [u8; MARK_SIZE] {
    encode_mark(END, 0)
}

/// The payload of a Mark: the next `len` bytes are one transaction.
pub(crate) fn txn_mark(len: u64) -> [u8; MARK_SIZE] {
    encode_mark(TXN, len)
}

fn encode_mark(tag: u8, number: u64) -> [u8; MARK_SIZE] {
    let mut out = [0; MARK_SIZE];
    out[0] = tag;
    out[1..].copy_from_slice(&number.to_le_bytes());
    out
}

/// The offset in a durability mark; `None` for any other mark.
pub(crate) fn read_durable_mark(payload: &[u8]) -> Option<u64> {
    decode_mark(DURABLE, payload)
}

/// The previous segment's length in a length mark; `None` for any other mark.
pub(crate) fn read_length_mark(payload: &[u8]) -> Option<u64> {
    decode_mark(LENGTH, payload)
}

/// Whether a Mark says that the log was closed.
pub(crate) fn is_end_mark(payload: &[u8]) -> bool {
    decode_mark(END, payload).is_some()
}

/// The byte count in a transaction mark; `None` for any other mark.
pub(crate) fn read_txn_mark(payload: &[u8]) -> Option<u64> {
    decode_mark(TXN, payload)
}

fn decode_mark(wanted: u8, payload: &[u8]) -> Option<u64> {
    let (&tag, rest) = payload.split_first()?;
    (tag == wanted).then(|| rest.try_into().map(u64::from_le_bytes).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    const HEAD: SegmentHeader = SegmentHeader {
        lane: 1,
        vnodes: 256,
        lanes: 2,
        number: 7,
        ceiling: Hlc(0x0102_0304_0506_0708),
        cluster: 0x1122_3344_5566_7788,
    };

    /// Golden test: changing these bytes requires a new format version.
    #[test]
    fn header_format_is_stable() {
        let hex: String = HEAD.encode().iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "6b766f72756d7367040001000001020007000000080706050403020188776655443322110b58bc32"
        );
        let mut released = HEAD.encode();
        released[8] = 3;
        released[SEGMENT_HEADER_SIZE - 4..].copy_from_slice(&[0x58, 0xab, 0xb5, 0x36]);
        assert_eq!(SegmentHeader::decode(&released), Ok(HEAD));
        released[8] = 2;
        released[SEGMENT_HEADER_SIZE - 4..].copy_from_slice(&[0x45, 0x56, 0x00, 0x37]);
        assert_eq!(SegmentHeader::decode(&released), Ok(HEAD));
    }

    #[test]
    fn header_round_trips_and_corruption_is_detected() {
        let bytes = HEAD.encode();
        assert_eq!(SegmentHeader::decode(&bytes), Ok(HEAD));
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(SegmentHeader::decode(&bad), Err(SegmentHeaderError::Corrupt), "bit {bit}");
        }
        assert_eq!(
            SegmentHeader::decode(&bytes[..SEGMENT_HEADER_SIZE - 1]),
            Err(SegmentHeaderError::Corrupt)
        );
    }

    #[test]
    fn names_and_marks_round_trip() {
        assert_eq!(segment_number(&segment_name(42)), Some(42));
        assert_eq!(segment_number("0000000042.hint"), None);
        assert_eq!(segment_number("42.seg"), None);
        assert_eq!(read_durable_mark(&durable_mark(77)), Some(77));
        assert_eq!(read_length_mark(&length_mark(77)), Some(77));
        assert_eq!(
            (read_durable_mark(&length_mark(7)), read_length_mark(&durable_mark(7))),
            (None, None)
        );
        assert!(is_end_mark(&end_mark()) && !is_end_mark(&durable_mark(0)) && !is_end_mark(b""));
        assert_eq!(read_durable_mark(&[2; 9]), None);
        assert_eq!(read_durable_mark(&[1; 8]), None);
    }
}
