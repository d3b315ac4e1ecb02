//! A connection between two nodes, and the packets of its handshake.

use tokio::io::{AsyncReadExt, AsyncWriteExt};

use kvorum_net::stream::Stream;

use super::handshake_error::HandshakeError;
use super::packet::{self, PACKET_HEADER_SIZE};
use super::protection::ChannelBinding;

/// A connection whose handshake may be unfinished.
#[derive(Debug)]
pub struct PeerSocket {
    pub(super) stream: Stream,
    pub(super) binding: ChannelBinding,
}

impl PeerSocket {
    /// A connection without TLS, so far.
    pub(super) fn new(stream: Stream) -> PeerSocket {
        PeerSocket { stream, binding: ChannelBinding::default() }
    }

    /// Sends one packet of the handshake, in one write: earlier releases expect one TLS record.
    pub(super) async fn send_packet(&mut self, packet: &[u8]) -> Result<(), HandshakeError> {
        Ok(self.stream.writer.write_all(packet).await?)
    }

    /// Receives one packet of the handshake. The caller verifies it.
    pub(super) async fn receive_packet(&mut self) -> Result<Vec<u8>, HandshakeError> {
        let mut header = [0; PACKET_HEADER_SIZE];
        self.stream.reader.read_exact(&mut header).await?;
        let mut whole = header.to_vec();
        whole.resize(packet::packet_size(&header)?, 0);
        self.stream.reader.read_exact(&mut whole[PACKET_HEADER_SIZE..]).await?;
        Ok(whole)
    }
}
