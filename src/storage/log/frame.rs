//! A frame: one record in a segment, so written that damage is seen and stays small.
//!
//! ```text
//!  0        4               6          8         12
//! ┌────────┬───────────────┬──────────┬─────────┬──────────────┐
//! │ len u32│ kind:4 vnode:12│ check u16│ crc u32 │ payload (len)│
//! └────────┴───────────────┴──────────┴─────────┴──────────────┘
//!   check: low half of the CRC-32 of bytes 0..6, inverted: the length and the vnode can be
//!          believed although the payload is damaged
//!   crc:   CRC-32 of bytes 0..6 and the payload
//!
//!   kind  0 State  the key's whole state on this node at this point: whatever stood before in
//!                  this lane for the key is dead
//!         1 Join   to be joined into what stood before
//!         2 Gone   payload: the key alone. Nothing is held of it any more, not even a tombstone
//!         3 Mark   a note of the lane about itself (see `segment`); its vnode is 0
//!         4 Floor  payload: u64, the vnode's floor (see `store::floor`)
//! ```
//!
//! State and Join payloads are records ([`crate::value::record`]). Integers are little-endian.
//! Because State supersedes, frames of one vnode must be read in the order they were written.

use crate::base::id::VnodeId;
use crate::base::limits::{PEER_FRAME_SIZE_MAX, VNODES_MAX};

/// Bytes before the payload.
pub const HEADER_SIZE: usize = 12;

/// Longest payload: what fits a peer's frame fits the log.
pub const PAYLOAD_SIZE_MAX: usize = PEER_FRAME_SIZE_MAX;

/// An entry whose [size](crate::value::entry::Entry::size) is above this may not fit one frame as a
/// whole: that size is about right only. Tests have a smaller one, to get there.
pub(in crate::storage) const STATE_SIZE_MAX: usize =
    if cfg!(test) { 8 << 20 } else { PAYLOAD_SIZE_MAX / 16 * 15 };

const KIND_SHIFT: u32 = 12;
const CHECKED: usize = 6;

const _: () = assert!(VNODES_MAX <= 1 << KIND_SHIFT);

/// What a frame says of its key.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub enum Kind {
    /// The key's whole state: supersedes all before.
    State = 0,
    /// To be joined into what stood before.
    Join = 1,
    /// Nothing is held of the key any more.
    Gone = 2,
    /// A note of the lane about itself.
    Mark = 3,
    /// The vnode's floor.
    Floor = 4,
}

impl Kind {
    const fn of(number: u16) -> Option<Kind> {
        match number {
            0 => Some(Kind::State),
            1 => Some(Kind::Join),
            2 => Some(Kind::Gone),
            3 => Some(Kind::Mark),
            4 => Some(Kind::Floor),
            _ => None,
        }
    }
}

/// A frame's header that has passed its own check.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Header {
    /// Bytes of the payload.
    pub len: usize,
    /// What it says.
    pub kind: Kind,
    /// Whose it is.
    pub vnode: VnodeId,
    crc: u32,
    /// The checksum of the bytes before the checks, which that of the whole frame begins with.
    crc_begun: u32,
}

impl Header {
    /// Bytes of the whole frame.
    pub const fn frame_size(&self) -> usize {
        HEADER_SIZE + self.len
    }

    /// Reads the header at the start of `bytes`; `None` if there is no whole, believable one.
    pub fn read(bytes: &[u8]) -> Option<Header> {
        let head: &[u8; HEADER_SIZE] = bytes.first_chunk()?;
        let half = |at: usize| u16::from_le_bytes([head[at], head[at + 1]]);
        let word =
            |at: usize| u32::from_le_bytes([head[at], head[at + 1], head[at + 2], head[at + 3]]);
        let crc_begun = crc_of_head(head);
        if check_of(crc_begun) != half(6) {
            return None;
        }
        let len = word(0) as usize;
        let kind = Kind::of(half(4) >> KIND_SHIFT)?;
        let vnode = VnodeId(half(4) & ((1 << KIND_SHIFT) - 1));
        (len <= PAYLOAD_SIZE_MAX).then_some(Header { len, kind, vnode, crc: word(8), crc_begun })
    }

    /// Whether `frame`, which begins with this header, is whole and undamaged: its payload.
    pub fn payload<'a>(&self, frame: &'a [u8]) -> Option<&'a [u8]> {
        let payload = frame.get(HEADER_SIZE..self.frame_size())?;
        let mut crc = crc32fast::Hasher::new_with_initial(self.crc_begun);
        crc.update(payload);
        (crc.finalize() == self.crc).then_some(payload)
    }
}

/// The CRC-32 of a header's first bytes. It is linear, so each byte's part is looked up by itself; nearly all
/// that are looked up stay in the cache, for few lengths and kinds are common.
#[inline]
fn crc_of_head(head: &[u8; HEADER_SIZE]) -> u32 {
    const CRC: crc::Crc<u32> = crc::Crc::<u32>::new(&crc::CRC_32_ISO_HDLC);
    const OF_ZEROS: u32 = CRC.checksum(&[0; CHECKED]);
    static PARTS: [[u32; 256]; CHECKED] = {
        let (mut parts, mut nth) = ([[0; 256]; CHECKED], 0);
        while nth < 256 * CHECKED {
            let mut bytes = [0; CHECKED];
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
pub fn append(
    out: &mut bytes::BytesMut,
    kind: Kind,
    vnode: VnodeId,
    write: impl FnOnce(&mut bytes::BytesMut),
) -> usize {
    let start = out.len();
    out.extend_from_slice(&[0; HEADER_SIZE]);
    write(out);
    let frame = &mut out[start..];
    let head = header(kind, vnode, &frame[HEADER_SIZE..]);
    frame[..HEADER_SIZE].copy_from_slice(&head);
    frame.len()
}

/// What stands before a payload.
pub(super) fn header(kind: Kind, vnode: VnodeId, payload: &[u8]) -> [u8; HEADER_SIZE] {
    assert!(payload.len() <= PAYLOAD_SIZE_MAX, "a record has a limited size");
    let mut head = [0; HEADER_SIZE];
    head[..4].copy_from_slice(&(payload.len() as u32).to_le_bytes());
    let whose = (kind as u16) << KIND_SHIFT | vnode.0;
    head[4..6].copy_from_slice(&whose.to_le_bytes());
    let begun = crc_of_head(&head);
    let (check, mut crc) = (check_of(begun), crc32fast::Hasher::new_with_initial(begun));
    crc.update(payload);
    head[6..8].copy_from_slice(&check.to_le_bytes());
    head[8..].copy_from_slice(&crc.finalize().to_le_bytes());
    head
}

#[cfg(test)]
mod tests {
    use super::*;
    use bytes::BytesMut;
    use proptest::prelude::*;

    fn framed(kind: Kind, vnode: u16, payload: &[u8]) -> BytesMut {
        let mut out = BytesMut::new();
        append(&mut out, kind, VnodeId(vnode), |out| out.extend_from_slice(payload));
        out
    }

    /// Pinned: a change of these bytes is a new format.
    #[test]
    fn the_format_is_frozen() {
        let frame = framed(Kind::Join, 0x123, b"record");
        let hex: String = frame.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(hex, "060000002311d2ea72af4e087265636f7264");
    }

    #[test]
    fn every_flipped_bit_and_every_cut_is_seen() {
        let frame = framed(Kind::State, 4_095, b"some payload");
        for bit in 0..frame.len() * 8 {
            let mut bad = frame.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            let seen = Header::read(&bad).and_then(|header| header.payload(&bad).map(drop));
            assert_eq!(seen, None, "bit {bit}");
        }
        for end in 0..frame.len() {
            let cut = &frame[..end];
            let seen = Header::read(cut).and_then(|header| header.payload(cut).map(drop));
            assert_eq!(seen, None, "cut at {end}");
        }
    }

    #[test]
    fn zeros_are_no_frame() {
        assert_eq!(Header::read(&[0; 64]), None);
    }

    proptest! {
        #[test]
        fn a_frame_gives_back_what_it_was_given(
            payload in proptest::collection::vec(any::<u8>(), 0..300),
            vnode in 0..VNODES_MAX,
            kind in 0u16..5,
        ) {
            let kind = Kind::of(kind).unwrap();
            let mut bytes = framed(kind, vnode, &payload);
            bytes.extend_from_slice(b"what follows");
            let header = Header::read(&bytes).unwrap();
            prop_assert_eq!((header.kind, header.vnode), (kind, VnodeId(vnode)));
            prop_assert_eq!(header.payload(&bytes), Some(&payload[..]));
        }
    }

    proptest::proptest! {
        #[test]
        fn the_check_of_a_head_is_its_crc(head: [u8; HEADER_SIZE]) {
            assert_eq!(crc_of_head(&head), crc32fast::hash(&head[..CHECKED]));
        }
    }
}
