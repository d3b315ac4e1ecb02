//! The wire format of handshake packets.
//!
//! ```text
//!   | "KVPR" | kind u8 | size of the body u16 | body | crc32 of all before u32 |
//! ```

use kvorum_base::limits::PEER_HELLO_SIZE_MAX;
use kvorum_base::wire::{Cursor, WireError, WireWrite};

use super::handshake_error::{HandshakeError, RejectReason};

/// Bytes before a packet's body.
pub(crate) const PACKET_HEADER_SIZE: usize = 7;

const MAGIC: [u8; 4] = *b"KVPR";
pub(super) const CRC_SIZE: usize = 4;
pub(super) const PROOF_SIZE: usize = 32;

/// Maximum handshake payload, in bytes.
pub(crate) const HANDSHAKE_PAYLOAD_MAX: usize =
    PEER_HELLO_SIZE_MAX - PACKET_HEADER_SIZE - CRC_SIZE - PROOF_SIZE;

/// The type of a handshake packet.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum PacketKind {
    Hello,
    Proof,
    Rejection,
}

impl PacketKind {
    const fn code(self) -> u8 {
        match self {
            PacketKind::Hello => 1,
            PacketKind::Proof => 2,
            PacketKind::Rejection => 3,
        }
    }
}

/// The total size of the packet that starts with `header`; at most [`PEER_HELLO_SIZE_MAX`] bytes.
pub(crate) fn packet_size(header: &[u8; PACKET_HEADER_SIZE]) -> Result<usize, HandshakeError> {
    if header[..4] != MAGIC {
        return Err(HandshakeError::WrongMagic);
    }
    let size =
        PACKET_HEADER_SIZE + usize::from(u16::from_le_bytes([header[5], header[6]])) + CRC_SIZE;
    if size > PEER_HELLO_SIZE_MAX { Err(HandshakeError::TooLarge) } else { Ok(size) }
}

/// Builds the packet around `body`.
pub(super) fn packet(kind: PacketKind, body: &[u8]) -> Vec<u8> {
    assert!(
        PACKET_HEADER_SIZE + body.len() + CRC_SIZE <= PEER_HELLO_SIZE_MAX,
        "a packet fits the size limit"
    );
    let mut out = Vec::with_capacity(PACKET_HEADER_SIZE + body.len() + CRC_SIZE);
    out.put(&MAGIC);
    out.put_u8(kind.code());
    out.put_u16(body.len() as u16);
    out.put(body);
    let crc = crc32fast::hash(&out);
    out.put_u32(crc);
    out
}

/// Verifies a complete packet of the expected kind and returns its body.
pub(super) fn body_of(expected: PacketKind, packet: &[u8]) -> Result<&[u8], HandshakeError> {
    let header = packet.first_chunk().ok_or(WireError::Truncated)?;
    if packet.len() != packet_size(header)? {
        return Err(WireError::Truncated.into());
    }
    let (covered, crc) = packet.split_at(packet.len() - CRC_SIZE);
    if crc32fast::hash(covered).to_le_bytes() != crc {
        return Err(HandshakeError::BadChecksum);
    }
    let body = &covered[PACKET_HEADER_SIZE..];
    match header[4] {
        code if code == expected.code() => Ok(body),
        code if code == PacketKind::Rejection.code() => {
            Err(HandshakeError::RejectedByPeer(RejectReason::from_code(Cursor::new(body).u8()?)))
        }
        _ => Err(HandshakeError::UnexpectedPacket),
    }
}

/// Builds a rejection packet.
pub(crate) fn rejection_packet(reason: RejectReason) -> Vec<u8> {
    packet(PacketKind::Rejection, &[reason.code()])
}
