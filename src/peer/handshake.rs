//! The handshake driver: sends and receives the packets of [`super::hello`] on a socket.
//!
//! It has no timeouts of its own: the caller puts the whole handshake under one deadline.

use kvorum_base::id::NodeId;

use super::handshake_error::HandshakeError;
use super::hello::{Acceptor, Initiator};
use super::identity::{HandshakeIdentity, LinkChannel, ProofKey, RemoteIdentity};
use super::packet;
use super::socket::PeerSocket;

/// Runs the handshake as the side that connected to `to` for `channel`. Returns the peer's identity
/// and handshake payload.
pub(crate) async fn initiate(
    socket: &mut PeerSocket,
    me: &HandshakeIdentity,
    to: NodeId,
    channel: LinkChannel,
    nonce: [u8; 32],
    payload: &[u8],
) -> Result<(RemoteIdentity, Vec<u8>), HandshakeError> {
    let me = HandshakeIdentity { binding: socket.binding, ..me.clone() };
    let initiator = Initiator::new(&me, to, channel, nonce);
    socket.send_packet(initiator.hello()).await?;
    let proving = initiator.on_hello(&socket.receive_packet().await?)?;
    socket.send_packet(&proving.proof(payload)).await?;
    proving.on_proof(&socket.receive_packet().await?)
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
    socket: &mut PeerSocket,
    me: &HandshakeIdentity,
    is_allowed: impl FnOnce(&RemoteIdentity) -> bool,
    nonce: [u8; 32],
) -> Result<AuthenticatedPeer, HandshakeError> {
    let packet = socket.receive_packet().await?;
    let me = HandshakeIdentity { binding: socket.binding, ..me.clone() };
    let mut acceptor = Acceptor::on_hello(&me, is_allowed, nonce, &packet)?;
    socket.send_packet(acceptor.hello()).await?;
    let (remote, payload) = acceptor.on_proof(&socket.receive_packet().await?)?;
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
        socket: &mut PeerSocket,
        payload: &[u8],
    ) -> Result<(), HandshakeError> {
        socket.send_packet(&self.acceptor.proof(payload)).await
    }
}

/// Sends the reason for a rejection, if the other end would understand it. Best effort.
pub(crate) async fn send_rejection(socket: &mut PeerSocket, error: &HandshakeError) {
    if let Some(reason) = error.reject_reason() {
        let _ = socket.send_packet(&packet::rejection_packet(reason)).await;
    } else if matches!(error, HandshakeError::Tls(_)) {
        // The initiator must get to read TLS's alert.
        socket.stream.close_gently().await;
    }
}
