//! Key files: a sealed segment's frames in order, without the values of plain strings.
//!
//! A node whose data exceeds its memory only needs the metadata of cold keys at a restart, not
//! their values. So it reads the key file, a fraction of the segment's size, instead of the
//! segment. Bitcask calls this a hint file (Sheehy and Smith, 2010).
//!
//! ```text
//! DIR/log/lane-00/0000000001.hint    next to its segment; written as `.hint.new`, renamed
//!
//! ┌──────────┬────────┬────────────────┬─────────────┬──────────┬──────────┬────────┐
//! │ magic 8  │ format │ the segment's  │ the seg-    │ length   │ crc u32  │ rows … │
//! │"kvorumhn"│ u16    │ header, 40     │ ment's      │ of rows  │          │        │
//! │          │        │                │ length u32  │ u32      │          │        │
//! └──────────┴────────┴────────────────┴─────────────┴──────────┴──────────┴────────┘
//!   crc: CRC-32 of all other bytes of the file
//!
//! row    tag u8 · vnode varint · gap varint · body      one per frame, except Marks
//!   gap: bytes from the end of the previous row's frame (or the header) to this frame
//!
//! tag  1 +f  Stub    a State whose record is plain:
//!                    key, varint-prefixed · hlc u64 · actor u32 · n varint
//!                    · [expire_at varint] · [raw_len varint] · stored length varint
//!                    · payload length varint
//!                    f: 16 it expires · 32 the value is one LZ4 block
//!      2 +k  Frame   any other frame: its payload, varint-prefixed
//!                    k: 0 State · 16 Join · 32 Gone · 48 GcWatermark
//! ```
//!
//! Integers are little-endian. Invariant: a key file is trusted entirely or not at all. It
//! identifies its segment by header and length, and one checksum covers the whole file; if any
//! check fails, the segment itself is read. Losing a key file loses no data, so nothing ever waits
//! for one.

use std::io;
use std::path::Path;

use crate::log::disk::{Disk, remove_if_exists};
use crate::log::frame::{FrameKind, HEADER_SIZE};
use crate::log::position::LogPosition;
use crate::log::segment::{SEGMENT_HEADER_SIZE, SegmentHeader, temp_name};
use crate::store::Store;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::limits::KEY_SIZE_MAX;
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_ring::database::flush_marker_scope;
use kvorum_ring::slot::vnode_capacity;
use kvorum_value::compressed::PackedBytes;
use kvorum_value::plain_string::PlainString;
use kvorum_value::record::{self, Record};

/// The key file format version that this program reads and writes.
pub(crate) const FORMAT: u16 = 1;

const MAGIC: &[u8; 8] = b"kvorumhn";

/// Bytes before the first row.
const PREFACE_SIZE: usize = 8 + 2 + SEGMENT_HEADER_SIZE + 4 + 4 + 4;
const CRC_AT: usize = PREFACE_SIZE - 4;

/// A key file is only worth keeping if its segment is at least this many times larger.
const SIZE_RATIO_MIN: u32 = 4;

/// The rows may be ahead of that ratio by so many bytes of the segment. Otherwise those of small keys
/// would take much memory before they are discarded.
const SAMPLE_SIZE: u32 = 4 << 20;

/// Values up to this length stay in the key file, since a stub would hardly be smaller.
const INLINE_VALUE_MAX: usize = 32;

const STUB: u8 = 1;
const FRAME: u8 = 2;
const EXPIRES: u8 = 16;
const LZ4: u8 = 32;
const FRAME_KIND: u8 = 16;

/// The name of a segment's key file.
pub(crate) fn key_file_name(number: u32) -> String {
    format!("{number:010}.hint")
}

/// Parses the segment number from a key file's name.
pub(crate) fn key_file_number(name: &str) -> Option<u32> {
    name.strip_suffix(".hint").filter(|digits| digits.len() == 10)?.parse().ok()
}

/// The metadata of a plain string whose value is only in the segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KeyStub<'a> {
    /// Its key.
    pub key: &'a [u8],
    /// The write that set it.
    pub dot: Dot,
    /// How many writes its actor had made to the key by then.
    pub n: u32,
    /// When it expires.
    pub expire_at: Option<UnixMs>,
    /// Uncompressed length of the string.
    pub raw_len: u32,
    /// Whether it is stored as one LZ4 block.
    pub lz4: bool,
    /// Stored length of the string.
    pub stored_len: u32,
    /// Length of the frame's payload: the whole record.
    pub payload_len: u32,
}

/// The content of a row.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RowContent<'a> {
    /// A State frame whose value is only in the segment.
    Metadata(KeyStub<'a>),
    /// The frame's kind and payload, as in the segment.
    Frame(FrameKind, &'a [u8]),
}

/// One frame as recorded in a key file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct KeyFileRow<'a> {
    /// The frame's vnode.
    pub vnode: VnodeId,
    /// The frame's position in the log.
    pub position: LogPosition,
    /// The frame's content.
    pub content: RowContent<'a>,
}

impl KeyFileRow<'_> {
    /// Applies the frame to `store`. A stub creates a cold key.
    ///
    /// # Errors
    /// The payload is not a valid record. Nothing was changed.
    pub(crate) fn replay(&self, store: &Store) -> Result<(), WireError> {
        store.write(self.vnode, UnixMs(0), |vnode| match &self.content {
            RowContent::Frame(kind, payload) => vnode.replay(*kind, self.position, payload),
            RowContent::Metadata(stub) => {
                vnode.replay_stub(self.position, stub.key, &stub.plain(), stub.stored_len as usize);
                Ok(())
            }
        })
    }
}

impl KeyStub<'_> {
    /// The string with an empty value.
    fn plain(&self) -> PlainString<'static> {
        let value = PackedBytes { raw_len: self.raw_len, lz4: self.lz4, bytes: &[] };
        PlainString { dot: self.dot, n: self.n, expire_at: self.expire_at, value }
    }
}

/// Builds a key file in memory.
#[derive(Debug)]
pub(crate) struct KeyFileBuilder {
    head: SegmentHeader,
    segment_len: u32,
    rows: Vec<u8>,
    end: u32,
}

impl KeyFileBuilder {
    /// Starts the key file of the sealed segment with this header and length.
    pub(crate) fn new(head: SegmentHeader, segment_len: u32) -> KeyFileBuilder {
        KeyFileBuilder { head, segment_len, rows: Vec::new(), end: SEGMENT_HEADER_SIZE as u32 }
    }

    /// Adds the segment's next frame. Returns `false` if the key file has become too large to be
    /// useful; the caller then discards it.
    pub(crate) fn add(
        &mut self,
        vnode: VnodeId,
        offset: u32,
        kind: FrameKind,
        payload: &[u8],
    ) -> bool {
        if kind == FrameKind::Mark {
            return true;
        }
        let gap = offset.checked_sub(self.end).expect("frames come in order");
        self.end = offset + (HEADER_SIZE + payload.len()) as u32;
        match plain_of(kind, payload) {
            Some((key, plain)) => self.add_stub(vnode, gap, key, &plain, payload.len()),
            None => {
                self.rows.put_u8(FRAME | ((kind as u8).min(3) * FRAME_KIND));
                self.begin_row(vnode, gap);
                self.rows.put_bytes(payload);
            }
        }
        let judged = self.end.saturating_add(SAMPLE_SIZE).min(self.segment_len);
        self.rows.len() <= (judged / SIZE_RATIO_MIN) as usize
    }

    fn begin_row(&mut self, vnode: VnodeId, gap: u32) {
        self.rows.put_varint(u64::from(vnode.0));
        self.rows.put_varint(u64::from(gap));
    }

    fn add_stub(
        &mut self,
        vnode: VnodeId,
        gap: u32,
        key: &[u8],
        plain: &PlainString<'_>,
        len: usize,
    ) {
        let expires = if plain.expire_at.is_some() { EXPIRES } else { 0 };
        let packed = if plain.value.lz4 { LZ4 } else { 0 };
        self.rows.put_u8(STUB | expires | packed);
        self.begin_row(vnode, gap);
        self.rows.put_bytes(key);
        self.rows.put_u64(plain.dot.hlc.0);
        self.rows.put_u32(plain.dot.actor.0);
        self.rows.put_varint(u64::from(plain.n));
        if let Some(at) = plain.expire_at {
            self.rows.put_varint(at.0);
        }
        if plain.value.lz4 {
            self.rows.put_varint(u64::from(plain.value.raw_len));
        }
        self.rows.put_varint(plain.value.bytes.len() as u64);
        self.rows.put_varint(len as u64);
    }

    /// The file's bytes.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(PREFACE_SIZE + self.rows.len());
        out.put(MAGIC);
        out.put_u16(FORMAT);
        out.put(&self.head.encode());
        out.put_u32(self.segment_len);
        out.put_u32(self.rows.len() as u32);
        out.put_u32(0);
        out.put(&self.rows);
        let crc = crc_of(&out);
        out[CRC_AT..PREFACE_SIZE].copy_from_slice(&crc.to_le_bytes());
        out
    }

    /// Atomically and durably writes the key file into `dir`, the directory of its segment.
    ///
    /// # Errors
    /// A disk error. There is no key file then, but there may be a `.hint.new`: the next attempt
    /// replaces it, and it is removed with its segment or at the next start.
    pub(crate) fn write(&self, disk: &dyn Disk, dir: &Path) -> io::Result<()> {
        let name = key_file_name(self.head.number);
        let (path, fresh) = (dir.join(&name), dir.join(temp_name(&name)));
        remove_if_exists(disk, &fresh)?;
        let file = disk.create(&fresh)?;
        file.write_at(0, &self.encode())?;
        file.sync()?;
        disk.rename(&fresh, &path)?;
        disk.sync_dir(dir)
    }
}

/// The plain record of a frame whose value may be omitted.
fn plain_of(kind: FrameKind, payload: &[u8]) -> Option<(&[u8], PlainString<'_>)> {
    if kind != FrameKind::State {
        return None;
    }
    match record::decode(payload) {
        // Replaying a flush marker needs its value.
        Ok((key, Record::Plain(plain)))
            if plain.value.bytes.len() > INLINE_VALUE_MAX && flush_marker_scope(key).is_none() =>
        {
            Some((key, plain))
        }
        _ => None,
    }
}

fn crc_of(file: &[u8]) -> u32 {
    let mut crc = crc32fast::Hasher::new();
    crc.update(&file[..CRC_AT]);
    crc.update(&file[PREFACE_SIZE..]);
    crc.finalize()
}

/// A key file that has been read and fully validated.
#[derive(Debug)]
pub(crate) struct KeyFile {
    bytes: Vec<u8>,
    head: SegmentHeader,
    segment_len: u32,
}

impl KeyFile {
    /// Reads the key file at `path` for the segment with this header and length. `None` if it is
    /// missing or invalid; the segment itself must then be read.
    pub(crate) fn read(
        disk: &dyn Disk,
        path: &Path,
        head: &SegmentHeader,
        segment_len: u32,
    ) -> Option<KeyFile> {
        let file = disk.open(path).ok()?;
        let len = usize::try_from(file.len().ok()?).ok()?;
        // Do not allocate more than a key file of this segment can have.
        if len > PREFACE_SIZE + (segment_len / SIZE_RATIO_MIN) as usize {
            return None;
        }
        let mut bytes = vec![0; len];
        let read = file.read_at(0, &mut bytes).ok()?;
        let key_file = KeyFile::decode(bytes)?;
        let own = key_file.head == *head && key_file.segment_len == segment_len;
        (own && read == len).then_some(key_file)
    }

    /// Validates all bytes of a key file.
    fn decode(bytes: Vec<u8>) -> Option<KeyFile> {
        let (preface, rows) = bytes.split_at_checked(PREFACE_SIZE)?;
        let mut cursor = Cursor::new(preface);
        let magic = cursor.take(MAGIC.len()).ok()?;
        if magic != MAGIC || cursor.u16().ok()? != FORMAT {
            return None;
        }
        let head = SegmentHeader::decode(cursor.take(SEGMENT_HEADER_SIZE).ok()?).ok()?;
        let segment_len = cursor.u32().ok()?;
        let whole = cursor.u32().ok()? as usize == rows.len();
        if !whole || cursor.u32().ok()? != crc_of(&bytes) {
            return None;
        }
        let key_file = KeyFile { bytes, head, segment_len };
        let mut rows = key_file.row_decoder();
        while rows.next_row().ok()?.is_some() {}
        Some(key_file)
    }

    /// The file's size in bytes.
    #[cfg(test)]
    pub(crate) fn size(&self) -> usize {
        self.bytes.len()
    }

    fn row_decoder(&self) -> RowDecoder<'_> {
        RowDecoder {
            cursor: Cursor::new(&self.bytes[PREFACE_SIZE..]),
            segment: self.head.number,
            vnodes: vnode_capacity(self.head.vnodes),
            end: SEGMENT_HEADER_SIZE as u32,
            limit: self.segment_len,
        }
    }

    /// The rows, in frame order.
    pub(crate) fn rows(&self) -> impl Iterator<Item = KeyFileRow<'_>> {
        let mut rows = self.row_decoder();
        std::iter::from_fn(move || {
            rows.next_row().expect("rows were validated when the file was read")
        })
    }
}

struct RowDecoder<'a> {
    cursor: Cursor<'a>,
    segment: u32,
    vnodes: u16,
    end: u32,
    limit: u32,
}

impl<'a> RowDecoder<'a> {
    fn next_row(&mut self) -> Result<Option<KeyFileRow<'a>>, WireError> {
        if self.cursor.is_empty() {
            return Ok(None);
        }
        let tag = self.cursor.u8()?;
        let vnode = self.cursor.varint()?;
        if vnode >= u64::from(self.vnodes) {
            return Err(WireError::Malformed("vnode"));
        }
        let vnode = VnodeId(vnode as u16);
        let gap = self.cursor.varint()?;
        let (content, payload_len) = match tag {
            _ if tag & !(EXPIRES | LZ4) == STUB => {
                let stub = decode_stub(&mut self.cursor, tag)?;
                (RowContent::Metadata(stub), stub.payload_len as usize)
            }
            _ if tag & !(3 * FRAME_KIND) == FRAME => {
                let kind = match tag / FRAME_KIND {
                    0 => FrameKind::State,
                    1 => FrameKind::Join,
                    2 => FrameKind::Gone,
                    _ => FrameKind::GcWatermark,
                };
                let payload = self.cursor.bytes()?;
                (RowContent::Frame(kind, payload), payload.len())
            }
            _ => return Err(WireError::Malformed("tag of a row")),
        };
        let position = self.advance(gap, payload_len)?;
        Ok(Some(KeyFileRow { vnode, position, content }))
    }

    /// The position of the frame that starts `gap` bytes after the previous one. It must end within
    /// the segment.
    fn advance(&mut self, gap: u64, payload_len: usize) -> Result<LogPosition, WireError> {
        let offset = u64::from(self.end).saturating_add(gap);
        let end = offset.saturating_add((HEADER_SIZE + payload_len) as u64);
        if end > u64::from(self.limit) {
            return Err(WireError::Malformed("position of a frame"));
        }
        self.end = end as u32;
        Ok(LogPosition { segment: self.segment, offset: offset as u32 })
    }
}

fn decode_stub<'a>(cursor: &mut Cursor<'a>, tag: u8) -> Result<KeyStub<'a>, WireError> {
    let key = cursor.bytes()?;
    let dot = Dot::new(Hlc(cursor.u64()?), Actor(cursor.u32()?));
    if key.len() > KEY_SIZE_MAX || dot.hlc == Hlc::ZERO {
        return Err(WireError::Malformed("stub"));
    }
    let n = decode_u32(cursor)?;
    let expire_at = if tag & EXPIRES != 0 { Some(UnixMs(cursor.varint()?)) } else { None };
    let lz4 = tag & LZ4 != 0;
    let packed = if lz4 { Some(decode_u32(cursor)?) } else { None };
    let stored_len = decode_u32(cursor)?;
    let payload_len = decode_u32(cursor)?;
    let raw_len = packed.unwrap_or(stored_len);
    Ok(KeyStub { key, dot, n, expire_at, raw_len, lz4, stored_len, payload_len })
}

fn decode_u32(cursor: &mut Cursor<'_>) -> Result<u32, WireError> {
    u32::try_from(cursor.varint()?).map_err(|_| WireError::Malformed("length"))
}

#[cfg(test)]
mod tests {
    use crate::log::disk::RealDisk;
    use kvorum_value::record::encode_plain;

    use super::*;
    use proptest::prelude::*;

    const HEAD: SegmentHeader = SegmentHeader {
        lane: 1,
        vnodes: 4_096,
        lanes: 2,
        number: 7,
        ceiling: Hlc(9),
        cluster: 0x1122,
    };

    fn plain(key: &[u8], hlc: u64, expire: Option<u64>, lz4: bool, value: &[u8]) -> Vec<u8> {
        let raw_len = if lz4 { value.len() as u32 * 3 } else { value.len() as u32 };
        let mut out = Vec::new();
        let plain = PlainString {
            dot: Dot::new(Hlc(hlc), Actor(5)),
            n: 3,
            expire_at: expire.map(UnixMs),
            value: PackedBytes { raw_len, lz4, bytes: value },
        };
        encode_plain(&mut out, key, &plain);
        out
    }

    /// A builder with these frames laid out consecutively, and their offsets.
    fn build_from(frames: &[(u16, FrameKind, Vec<u8>)]) -> (KeyFileBuilder, Vec<u32>) {
        let sizes: usize = frames.iter().map(|frame| HEADER_SIZE + frame.2.len()).sum();
        let mut builder =
            KeyFileBuilder::new(HEAD, 4 * (SEGMENT_HEADER_SIZE + sizes + 32 * frames.len()) as u32);
        let (mut offset, mut offsets) = (SEGMENT_HEADER_SIZE as u32, Vec::new());
        for (vnode, kind, payload) in frames {
            assert!(builder.add(VnodeId(*vnode), offset, *kind, payload));
            offsets.push(offset);
            offset += (HEADER_SIZE + payload.len()) as u32;
        }
        (builder, offsets)
    }

    fn sample_frames() -> Vec<(u16, FrameKind, Vec<u8>)> {
        vec![
            (3, FrameKind::State, plain(b"key", 7, Some(99), true, &[1; 40])),
            (0, FrameKind::Mark, vec![1; 9]),
            (257, FrameKind::Gone, b"\x03gon".to_vec()),
            (5, FrameKind::Join, plain(b"join", 8, None, false, &[2; 40])),
            (6, FrameKind::State, plain(b"k", 8, None, false, b"small")),
        ]
    }

    /// Golden test: changing these bytes requires a new format version.
    #[test]
    fn format_is_stable() {
        let frames = [
            (3, FrameKind::State, plain(b"key", 7, Some(99), true, &[1; 40])),
            (0, FrameKind::Mark, vec![1; 9]),
            (257, FrameKind::Gone, b"\x03gon".to_vec()),
        ];
        let bytes = build_from(&frames).0.encode();
        let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "6b766f72756d686e01006b766f72756d736704000100001002000700000009000000000000002211\
             000000000000ab17bff3d8030000210000001796cff6310300036b65790700000000000000050000\
             00036378283d228102150403676f6e"
        );
    }

    #[test]
    fn rows_have_positions_and_omit_plain_values() {
        let (builder, offsets) = build_from(&sample_frames());
        let key_file = KeyFile::decode(builder.encode()).unwrap();
        let rows: Vec<_> = key_file.rows().collect();
        let offsets_read: Vec<_> = rows.iter().map(|row| row.position.offset).collect();
        assert_eq!(offsets_read, [offsets[0], offsets[2], offsets[3], offsets[4]]);
        let stub = KeyStub {
            key: b"key",
            dot: Dot::new(Hlc(7), Actor(5)),
            n: 3,
            expire_at: Some(UnixMs(99)),
            raw_len: 120,
            lz4: true,
            stored_len: 40,
            payload_len: sample_frames()[0].2.len() as u32,
        };
        assert_eq!(rows[0].content, RowContent::Metadata(stub));
        assert_eq!(rows[1].content, RowContent::Frame(FrameKind::Gone, b"\x03gon"));
        assert_eq!((rows[1].vnode, rows[1].position.segment), (VnodeId(257), 7));
        assert!(
            matches!(rows[2].content, RowContent::Frame(FrameKind::Join, _)),
            "joined, not superseding"
        );
        assert_eq!(
            rows[3].content,
            RowContent::Frame(FrameKind::State, &sample_frames()[4].2),
            "no gain in a stub"
        );
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let bytes = build_from(&sample_frames()).0.encode();
        for bit in 0..bytes.len() * 8 {
            let mut bad = bytes.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(KeyFile::decode(bad).is_none(), "bit {bit}");
        }
        for end in 0..bytes.len() {
            assert!(KeyFile::decode(bytes[..end].to_vec()).is_none(), "cut at {end}");
        }
    }

    #[test]
    fn key_file_of_another_segment_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(key_file_name(7));
        let (builder, _) = build_from(&sample_frames());
        assert!(KeyFile::read(&RealDisk, &path, &HEAD, builder.segment_len).is_none(), "not there");
        std::fs::write(dir.path().join("0000000007.hint.new"), b"left over").unwrap();
        builder.write(&RealDisk, dir.path()).unwrap();
        assert!(KeyFile::read(&RealDisk, &path, &HEAD, builder.segment_len).is_some());
        assert!(KeyFile::read(&RealDisk, &path, &HEAD, builder.segment_len + 1).is_none());
        let other = SegmentHeader { cluster: 0x1123, ..HEAD };
        assert!(KeyFile::read(&RealDisk, &path, &other, builder.segment_len).is_none());
        builder.write(&RealDisk, dir.path()).unwrap();
        assert_eq!(RealDisk.list(dir.path()).unwrap(), [key_file_name(7)]);
        assert_eq!(key_file_number(&key_file_name(7)), Some(7));
        assert_eq!(key_file_number("0000000007.hint.new"), None);
    }

    #[test]
    fn oversized_key_file_is_abandoned() {
        let payload = plain(b"k", 8, None, false, &[0; 20]);
        let size = (HEADER_SIZE + payload.len()) as u32;
        let mut builder = KeyFileBuilder::new(HEAD, SEGMENT_HEADER_SIZE as u32 + 100 * size);
        let added = |at| {
            builder.add(
                VnodeId(0),
                SEGMENT_HEADER_SIZE as u32 + at * size,
                FrameKind::State,
                &payload,
            )
        };
        assert!(!(0..100).all(added));
    }

    proptest! {
        #[test]
        fn rows_round_trip(
            frames in proptest::collection::vec(
                (0u16..4_096, 0u8..4, any::<Option<u64>>(), any::<bool>(), 0usize..200), 0..20),
        ) {
            let frames: Vec<_> = frames
                .into_iter()
                .enumerate()
                .map(|(hlc, (vnode, kind, expire, lz4, len))| {
                    let kind = [FrameKind::State, FrameKind::Join, FrameKind::Gone, FrameKind::Mark][usize::from(kind)];
                    let value = vec![7; len];
                    (vnode, kind, plain(b"a key", hlc as u64 + 1, expire, lz4, &value))
                })
                .collect();
            let (builder, offsets) = build_from(&frames);
            let key_file = KeyFile::decode(builder.encode()).unwrap();
            let mut rows = key_file.rows();
            for ((vnode, kind, payload), offset) in frames.iter().zip(offsets) {
                if *kind == FrameKind::Mark {
                    continue;
                }
                let row = rows.next().unwrap();
                prop_assert_eq!(row.vnode, VnodeId(*vnode));
                prop_assert_eq!(row.position, LogPosition { segment: 7, offset });
                match row.content {
                    RowContent::Frame(same, bytes) => {
                        prop_assert_eq!((same, bytes), (*kind, &payload[..]));
                    }
                    RowContent::Metadata(stub) => {
                        let (key, Record::Plain(plain)) = record::decode(payload).unwrap() else {
                            panic!("only a plain record has a stub");
                        };
                        prop_assert_eq!(*kind, FrameKind::State);
                        prop_assert_eq!((stub.key, stub.dot, stub.n), (key, plain.dot, plain.n));
                        prop_assert_eq!(stub.expire_at, plain.expire_at);
                        prop_assert_eq!((stub.raw_len, stub.lz4), (plain.value.raw_len, plain.value.lz4));
                        prop_assert_eq!(stub.stored_len as usize, plain.value.bytes.len());
                        prop_assert_eq!(stub.payload_len as usize, payload.len());
                    }
                }
            }
            prop_assert_eq!(rows.next(), None);
        }

        #[test]
        fn garbage_never_panics(bytes: Vec<u8>) {
            let mut file = build_from(&sample_frames()).0.encode();
            file.truncate(PREFACE_SIZE);
            file.extend_from_slice(&bytes);
            file[CRC_AT - 4..CRC_AT].copy_from_slice(&(bytes.len() as u32).to_le_bytes());
            let crc = crc_of(&file);
            file[CRC_AT..PREFACE_SIZE].copy_from_slice(&crc.to_le_bytes());
            if let Some(key_file) = KeyFile::decode(file) {
                key_file.rows().for_each(drop);
            }
        }
    }
}
