//! The handshake driver: sends and receives the packets of [`super::hello`] on a socket.
//!
//! It has no timeouts of its own: the caller puts the whole handshake under one deadline.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::base::id::NodeId;

use super::handshake_error::HandshakeError;
use super::hello::{Acceptor, Initiator};
use super::identity::{HandshakeIdentity, LinkChannel, ProofKey, RemoteIdentity};
use super::packet::{self, PACKET_HEADER_SIZE};

/// Runs the handshake as the side that connected to `to` for `channel`. Returns the peer's identity
/// and handshake payload.
pub async fn initiate(
    socket: &mut TcpStream,
    me: &HandshakeIdentity,
    to: NodeId,
    channel: LinkChannel,
    nonce: [u8; 32],
    payload: &[u8],
) -> Result<(RemoteIdentity, Vec<u8>), HandshakeError> {
    let initiator = Initiator::new(me, to, channel, nonce);
    send(socket, initiator.hello()).await?;
    let proving = initiator.on_hello(&receive(socket).await?)?;
    send(socket, &proving.proof(payload)).await?;
    proving.on_proof(&receive(socket).await?)
}

/// An initiator that has authenticated and is waiting for our proof.
#[derive(Debug)]
pub struct AuthenticatedPeer {
    acceptor: Acceptor,
    /// The initiator's identity.
    pub remote: RemoteIdentity,
    /// Its handshake payload.
    pub payload: Vec<u8>,
}

/// Runs the acceptor's side of the handshake, up to verifying the initiator's proof.
pub async fn authenticate(
    socket: &mut TcpStream,
    me: &HandshakeIdentity,
    is_allowed: impl FnOnce(&RemoteIdentity) -> bool,
    nonce: [u8; 32],
) -> Result<AuthenticatedPeer, HandshakeError> {
    let packet = receive(socket).await?;
    let mut acceptor = Acceptor::on_hello(me, is_allowed, nonce, &packet)?;
    send(socket, acceptor.hello()).await?;
    let (remote, payload) = acceptor.on_proof(&receive(socket).await?)?;
    Ok(AuthenticatedPeer { acceptor, remote, payload })
}

impl AuthenticatedPeer {
    /// The key with which the initiator authenticated.
    pub fn key(&self) -> &ProofKey {
        self.acceptor.key()
    }

    /// Sends this node's proof, which completes the handshake.
    pub async fn accept(
        &self,
        socket: &mut TcpStream,
        payload: &[u8],
    ) -> Result<(), HandshakeError> {
        send(socket, &self.acceptor.proof(payload)).await
    }
}

/// Sends the reason for a rejection, if the other end would understand it. Best effort.
pub async fn send_rejection(socket: &mut TcpStream, error: &HandshakeError) {
    if let Some(reason) = error.reject_reason() {
        let _ = send(socket, &packet::rejection_packet(reason)).await;
    }
}

async fn send(socket: &mut TcpStream, packet: &[u8]) -> Result<(), HandshakeError> {
    socket.write_all(packet).await.map_err(|error| HandshakeError::Io(error.kind()))
}

async fn receive(socket: &mut TcpStream) -> Result<Vec<u8>, HandshakeError> {
    let broken = |error: std::io::Error| HandshakeError::Io(error.kind());
    let mut header = [0; PACKET_HEADER_SIZE];
    socket.read_exact(&mut header).await.map_err(broken)?;
    let mut whole = header.to_vec();
    whole.resize(packet::packet_size(&header)?, 0);
    socket.read_exact(&mut whole[PACKET_HEADER_SIZE..]).await.map_err(broken)?;
    Ok(whole)
}
