//! A connection between two nodes, in the clear or over TLS: the handshake's packets at first, and
//! then the two halves of an established link.
//!
//! Invariant: before the link is established, nothing is read ahead. A packet is sent as one TLS
//! record and records are read one at a time, so no data waits in a buffer when the halves begin.

use std::io::{self, ErrorKind, IoSlice};
use std::sync::Arc;

use bytes::BytesMut;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};

use super::handshake_error::HandshakeError;
use super::packet::{self, PACKET_HEADER_SIZE};
use super::protection::ChannelBinding;
use super::tls_session::TlsSession;

/// A TLS record starts with its type, a version and the size of its body.
const RECORD_HEADER_SIZE: usize = 5;

/// The largest body of a TLS 1.3 record (RFC 8446, section 5.2).
const RECORD_SIZE_MAX: usize = (16 << 10) + 256;

/// The record types, from change_cipher_spec to application_data.
const RECORD_TYPES: std::ops::RangeInclusive<u8> = 0x14..=0x17;

/// A connection whose handshake may be unfinished.
#[derive(Debug)]
pub struct PeerSocket {
    pub(super) tcp: TcpStream,
    pub(super) tls: Option<Arc<TlsSession>>,
    pub(super) binding: ChannelBinding,
}

impl PeerSocket {
    /// A connection without TLS, so far.
    pub(super) fn new(tcp: TcpStream) -> PeerSocket {
        PeerSocket { tcp, tls: None, binding: ChannelBinding::default() }
    }

    /// Sends one packet of the handshake.
    pub(super) async fn send_packet(&mut self, packet: &[u8]) -> Result<(), HandshakeError> {
        let Some(tls) = &self.tls else { return Ok(self.tcp.write_all(packet).await?) };
        let mut record = BytesMut::new();
        tls.encrypt(&[IoSlice::new(packet)], &mut record)?;
        Ok(self.tcp.write_all(&record).await?)
    }

    /// Receives one packet of the handshake. The caller verifies it.
    pub(super) async fn receive_packet(&mut self) -> Result<Vec<u8>, HandshakeError> {
        if let Some(tls) = &self.tls {
            let mut packet = BytesMut::new();
            tls.decrypt(&read_record(&mut self.tcp).await?, &mut packet)?;
            return Ok(packet.into());
        }
        let mut header = [0; PACKET_HEADER_SIZE];
        self.tcp.read_exact(&mut header).await?;
        let mut whole = header.to_vec();
        whole.resize(packet::packet_size(&header)?, 0);
        self.tcp.read_exact(&mut whole[PACKET_HEADER_SIZE..]).await?;
        Ok(whole)
    }

    /// The halves of the established link. One read takes up to `read_size` bytes of records.
    pub(super) fn split(self, read_size: usize) -> (SocketReadHalf, SocketWriteHalf) {
        let ((reading, writing), tls) = (self.tcp.into_split(), self.tls);
        let records = BytesMut::with_capacity(if tls.is_some() { read_size } else { 0 });
        (
            SocketReadHalf { tcp: reading, tls: tls.clone(), records },
            SocketWriteHalf { tcp: writing, tls, records: BytesMut::new() },
        )
    }
}

/// Reads exactly one TLS record.
pub(super) async fn read_record(tcp: &mut TcpStream) -> Result<Vec<u8>, HandshakeError> {
    let mut record = vec![0; RECORD_HEADER_SIZE];
    tcp.read_exact(&mut record).await?;
    let size = usize::from(u16::from_be_bytes([record[3], record[4]]));
    if !RECORD_TYPES.contains(&record[0]) {
        return Err(HandshakeError::WrongMagic);
    }
    if size > RECORD_SIZE_MAX {
        return Err(HandshakeError::TooLarge);
    }
    record.resize(RECORD_HEADER_SIZE + size, 0);
    tcp.read_exact(&mut record[RECORD_HEADER_SIZE..]).await?;
    Ok(record)
}

/// The receiving half of a connection.
pub struct SocketReadHalf {
    tcp: OwnedReadHalf,
    tls: Option<Arc<TlsSession>>,
    records: BytesMut,
}

impl SocketReadHalf {
    /// Reads from the socket once, and appends to `buffer` whatever that completes. Returns the
    /// bytes read from the socket: 0 at its end. Cancel-safe.
    pub(super) async fn read_buf(&mut self, buffer: &mut BytesMut) -> io::Result<usize> {
        let Some(tls) = &self.tls else { return self.tcp.read_buf(buffer).await };
        self.records.clear();
        let count = self.tcp.read_buf(&mut self.records).await?;
        tls.decrypt(&self.records, buffer)?;
        Ok(count)
    }
}

/// The sending half of a connection. Dropping it closes that direction.
pub struct SocketWriteHalf {
    tcp: OwnedWriteHalf,
    tls: Option<Arc<TlsSession>>,
    records: BytesMut,
}

impl SocketWriteHalf {
    /// Hands the start of `parts` to the kernel, and returns its size, which is not 0.
    pub(super) async fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        let count = match &self.tls {
            None => self.tcp.write_vectored(parts).await?,
            Some(tls) => {
                self.records.clear();
                let count = tls.encrypt(parts, &mut self.records)?;
                self.tcp.write_all(&self.records).await?;
                count
            }
        };
        if count == 0 { Err(ErrorKind::WriteZero.into()) } else { Ok(count) }
    }
}
