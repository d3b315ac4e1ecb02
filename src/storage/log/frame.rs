//! WAL frames: one record each, encoded so that corruption is detected and stays local.
//!
//! ```text
//!  0        4                 6          8         12
//! ┌────────┬─────────────────┬──────────┬─────────┬──────────────┐
//! │ len u32│ kind:4 vnode:12 │ check u16│ crc u32 │ payload (len)│
//! └────────┴─────────────────┴──────────┴─────────┴──────────────┘
//!   check: low half of the CRC-32 of bytes 0..6, inverted: the length and the vnode can
//!          be trusted even if the payload is corrupt
//!   crc:   CRC-32 of bytes 0..6 and the payload
//!
//!   kind  0 State        the key's full state on this node at this point; all earlier
//!                        frames for the key in this lane are dead
//!         1 Join         a record to merge into the previous state
//!         2 Gone         payload: only the key. It is removed, leaving no tombstone
//!         3 Mark         metadata about the lane itself (see `segment`); its vnode is 0
//!         4 GcWatermark  payload: the vnode's GC watermark (see `causality::watermark`)
//! ```
//!
//! State and Join payloads are records ([`kvorum_value::record`]). Integers are little-endian.
//! Because a State supersedes earlier frames, a vnode's frames must be read in write order.

use kvorum_base::id::VnodeId;
use kvorum_base::limits::{PEER_FRAME_SIZE_MAX, RECORD_SIZE_MAX, VNODES_MAX};
use kvorum_base::threshold::Threshold;
use kvorum_base::wire::WireWrite;

/// Bytes before the payload.
pub const HEADER_SIZE: usize = 12;

/// Maximum payload size: anything that fits a peer frame fits the log.
pub(crate) const PAYLOAD_SIZE_MAX: usize = PEER_FRAME_SIZE_MAX;

/// Maximum estimated size of a logged record. Tests use a smaller limit so that they can reach it.
pub(crate) const STATE_SIZE_MAX: Threshold = Threshold { product: RECORD_SIZE_MAX, tests: 8 << 20 };

const KIND_SHIFT: u32 = 12;
const CHECKED_SIZE: usize = 6;

const _: () = assert!(VNODES_MAX <= 1 << KIND_SHIFT);

/// Iterates over consecutive frames: the offset, header and bytes of each.
pub(crate) fn frames_of(frames: &[u8]) -> impl Iterator<Item = (u32, WalFrameHeader, &[u8])> {
    let mut at = 0;
    std::iter::from_fn(move || {
        let header = WalFrameHeader::read(&frames[at..])?;
        let (from, size) = (at, header.frame_size());
        at += size;
        Some((from as u32, header, &frames[from..at]))
    })
}

/// The type of a frame.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum FrameKind {
    /// The key's full state, which supersedes all earlier frames.
    State = 0,
    /// A record to merge into the previous state.
    Join = 1,
    /// The key is removed, leaving no tombstone.
    Gone = 2,
    /// Metadata about the lane itself.
    Mark = 3,
    /// The vnode's GC watermark.
    GcWatermark = 4,
}

impl FrameKind {
    pub(crate) const fn from_code(number: u16) -> Option<FrameKind> {
        match number {
            0 => Some(FrameKind::State),
            1 => Some(FrameKind::Join),
            2 => Some(FrameKind::Gone),
            3 => Some(FrameKind::Mark),
            4 => Some(FrameKind::GcWatermark),
            _ => None,
        }
    }
}

/// A frame header that has passed its own checksum.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct WalFrameHeader {
    /// Bytes of the payload.
    pub len: usize,
    /// The frame's type.
    pub kind: FrameKind,
    /// The frame's vnode.
    pub vnode: VnodeId,
    crc: u32,
    /// CRC of the header bytes before the checksums, which seeds the CRC of the whole frame.
    header_crc: u32,
}

impl WalFrameHeader {
    /// Bytes of the whole frame.
    pub const fn frame_size(&self) -> usize {
        HEADER_SIZE + self.len
    }

    /// Parses the header at the start of `bytes`; `None` if it is incomplete or invalid.
    pub fn read(bytes: &[u8]) -> Option<WalFrameHeader> {
        let head: &[u8; HEADER_SIZE] = bytes.first_chunk()?;
        let half = |at: usize| u16::from_le_bytes([head[at], head[at + 1]]);
        let word =
            |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let header_crc = crc_of_header(head);
        if check_of(header_crc) != half(6) {
            return None;
        }
        let len = word(0) as usize;
        let kind = FrameKind::from_code(half(4) >> KIND_SHIFT)?;
        let vnode = VnodeId(half(4) & ((1 << KIND_SHIFT) - 1));
        (len <= PAYLOAD_SIZE_MAX).then_some(WalFrameHeader {
            len,
            kind,
            vnode,
            crc: word(8),
            header_crc,
        })
    }

    /// The payload of `frame`, which starts with this header; `None` if it is incomplete or
    /// corrupt.
    pub fn payload<'a>(&self, frame: &'a [u8]) -> Option<&'a [u8]> {
        let payload = frame.get(HEADER_SIZE..self.frame_size())?;
        let mut crc = crc32fast::Hasher::new_with_initial(self.header_crc);
        crc.update(payload);
        (crc.finalize() == self.crc).then_some(payload)
    }
}

/// The CRC-32 of a header's first bytes. CRC is linear, so each byte's contribution is looked up
/// independently. Nearly all lookups hit the cache, because few lengths and kinds are common.
#[inline]
fn crc_of_header(head: &[u8; HEADER_SIZE]) -> u32 {
    const CRC: crc::Crc<u32> = crc::Crc::<u32>::new(&crc::CRC_32_ISO_HDLC);
    const OF_ZEROS: u32 = CRC.checksum(&[0; CHECKED_SIZE]);
    static PARTS: [[u32; 256]; CHECKED_SIZE] = {
        let (mut parts, mut nth) = ([[0; 256]; CHECKED_SIZE], 0);
        while nth < 256 * CHECKED_SIZE {
            let mut bytes = [0; CHECKED_SIZE];
            bytes[nth / 256] = nth as u8;
            parts[nth / 256][nth % 256] = CRC.checksum(&bytes) ^ OF_ZEROS;
            nth += 1;
        }
        parts
    };
    PARTS.iter().zip(head).fold(OF_ZEROS, |crc, (part, &byte)| crc ^ part[usize::from(byte)])
}

const fn check_of(crc: u32) -> u16 {
    !(crc as u16)
}

/// Appends a frame whose payload `write` appends. Returns its size.
#[inline(always)]
pub fn append(
    out: &mut bytes::BytesMut,
    kind: FrameKind,
    vnode: VnodeId,
    write: impl FnOnce(&mut bytes::BytesMut),
) -> usize {
    let start = out.len();
    let size = append_without_checksums(out, kind, vnode, write);
    add_checksums(&mut out[start..]);
    size
}

/// The same, but the checksums stay zero until [`add_checksums`].
#[inline(always)]
pub(super) fn append_without_checksums(
    out: &mut bytes::BytesMut,
    kind: FrameKind,
    vnode: VnodeId,
    write: impl FnOnce(&mut bytes::BytesMut),
) -> usize {
    let start = out.len();
    out.put(&[0; HEADER_SIZE]);
    write(out);
    let frame = &mut out[start..];
    let head = header_without_checksums(kind, vnode, frame.len() - HEADER_SIZE);
    frame[..HEADER_SIZE].copy_from_slice(&head);
    frame.len()
}

/// Computes the checksums that are zero in a sequence of whole frames. A copied frame keeps its
/// own, so that they still cover its way here.
pub(super) fn add_checksums(mut frames: &mut [u8]) {
    while let Some((head, rest)) = frames.split_first_chunk_mut::<HEADER_SIZE>() {
        let [a, b, c, d, _, _, checksums @ ..] = *head;
        let payload;
        (payload, frames) = rest.split_at_mut(u32::from_le_bytes([a, b, c, d]) as usize);
        if checksums == [0; HEADER_SIZE - CHECKED_SIZE] {
            set_checksums(head, payload);
        }
    }
}

/// Encodes the header for a payload.
pub(super) fn header(kind: FrameKind, vnode: VnodeId, payload: &[u8]) -> [u8; HEADER_SIZE] {
    let mut head = header_without_checksums(kind, vnode, payload.len());
    set_checksums(&mut head, payload);
    head
}

#[inline(always)]
fn header_without_checksums(kind: FrameKind, vnode: VnodeId, len: usize) -> [u8; HEADER_SIZE] {
    assert!(len <= PAYLOAD_SIZE_MAX, "a record has a limited size");
    let mut head = [0; HEADER_SIZE];
    head[..4].copy_from_slice(&(len as u32).to_le_bytes());
    let kind_and_vnode = (kind as u16) << KIND_SHIFT | vnode.0;
    head[4..6].copy_from_slice(&kind_and_vnode.to_le_bytes());
    head
}

#[inline(always)]
fn set_checksums(head: &mut [u8; HEADER_SIZE], payload: &[u8]) {
    let header_crc = crc_of_header(head);
    let mut crc = crc32fast::Hasher::new_with_initial(header_crc);
    crc.update(payload);
    head[6..8].copy_from_slice(&check_of(header_crc).to_le_bytes());
    head[8..].copy_from_slice(&crc.finalize().to_le_bytes());
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use proptest::prelude::*;

    fn framed(kind: FrameKind, vnode: u16, payload: &[u8]) -> BytesMut {
        let mut out = BytesMut::new();
        append(&mut out, kind, VnodeId(vnode), |out| out.extend_from_slice(payload));
        out
    }

    /// Golden test: changing these bytes requires a new format version.
    #[test]
    fn format_is_stable() {
        let frame = framed(FrameKind::Join, 0x123, b"record");
        let hex: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "060000002311d2ea72af4e087265636f7264");
    }

    #[test]
    fn every_bit_flip_and_truncation_is_detected() {
        let frame = framed(FrameKind::State, 4_095, b"some payload");
        for bit in 0..frame.len() * 8 {
            let mut bad = frame.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let seen = WalFrameHeader::read(&bad).and_then(|header| header.payload(&bad).map(drop));
            assert_eq!(seen, None, "bit {bit}");
        }
        for end in 0..frame.len() {
            let cut = &frame[..end];
            let seen = WalFrameHeader::read(cut).and_then(|header| header.payload(cut).map(drop));
            assert_eq!(seen, None, "cut at {end}");
        }
    }

    #[test]
    fn zeros_are_not_a_frame() {
        assert_eq!(WalFrameHeader::read(&[0; 64]), None);
    }

    #[test]
    fn a_corrupt_copy_does_not_get_new_checksums() {
        let mut frame = framed(FrameKind::State, 7, b"some payload");
        frame[HEADER_SIZE] ^= 1;
        add_checksums(&mut frame);
        assert_eq!(WalFrameHeader::read(&frame).unwrap().payload(&frame), None);
    }

    proptest! {
        #[test]
        fn late_checksums_equal_immediate_ones(
            frames in proptest::collection::vec(any::<(Vec<u8>, bool)>(), 0..8),
        ) {
            let (mut mixed, mut expected) = (BytesMut::new(), Vec::<u8>::new());
            for (payload, is_late) in &frames {
                let (kind, vnode) = (FrameKind::State, VnodeId(0));
                match is_late {
                    true => append_without_checksums(&mut mixed, kind, vnode, |out| out.put(payload)),
                    false => append(&mut mixed, kind, vnode, |out| out.put(payload)),
                };
                expected.extend(header(kind, vnode, payload).iter().chain(payload));
            }
            add_checksums(&mut mixed);
            prop_assert_eq!(&mixed[..], &expected[..]);
        }

        #[test]
        fn frame_round_trips(
            payload in proptest::collection::vec(any::<u8>(), 0..300),
            vnode in 0..VNODES_MAX,
            kind in 0u16..5,
        ) {
            let kind = FrameKind::from_code(kind).unwrap();
            let mut bytes = framed(kind, vnode, &payload);
            bytes.extend_from_slice(b"what follows");
            let header = WalFrameHeader::read(&bytes).unwrap();
            prop_assert_eq!((header.kind, header.vnode), (kind, VnodeId(vnode)));
            prop_assert_eq!(header.payload(&bytes), Some(&payload[..]));
        }
    }

    proptest::proptest! {
        #[test]
        fn table_driven_header_crc_matches_crc32(head: [u8; HEADER_SIZE]) {
            assert_eq!(crc_of_header(&head), crc32fast::hash(&head[..CHECKED_SIZE]));
        }
    }
}
