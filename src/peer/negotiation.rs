//! Opens and accepts connections between nodes, and runs the TLS handshake that precedes the peer
//! handshake.
//!
//! The first byte tells TLS from a plain hello, and ALPN tells certificates from a temporary key.
//! An acceptor declines what it does not offer by closing the connection, as releases without TLS
//! do. [`super::protection`] says why falling back is safe.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpStream, lookup_host};
use tokio::time::timeout;

use crate::base::id::NodeId;
use crate::config::tls::peer::{CERTIFICATE_PROTOCOL, TEMPORARY_KEY_PROTOCOL};

use super::handshake_error::HandshakeError;
use super::local_identity::LocalIdentity;
use super::protection::Protection;
use super::socket::{PeerSocket, read_record};
use super::state::DownReason;
use super::tls_session::{TlsSession, invalid};

/// The first byte of a TLS handshake.
const HANDSHAKE_RECORD: u8 = 0x16;

/// Connects to `peer` at the address `at`, with the best protection that it does not decline.
/// `limit` applies to each step.
pub(super) async fn connect(
    identity: &LocalIdentity,
    peer: NodeId,
    at: &str,
    limit: Duration,
) -> Result<PeerSocket, DownReason> {
    let addresses = resolve(at, limit).await?;
    let policy = identity.encryption().policy();
    let mut protection = policy.offered;
    loop {
        let mut socket = PeerSocket::new(connect_tcp(&addresses, limit).await?);
        socket.binding.policy = policy;
        if protection == Protection::Plain {
            return Ok(socket);
        }
        let secured = timeout(limit, initiate_tls(&mut socket, identity, peer, protection)).await;
        protection = match secured.unwrap_or(Err(HandshakeError::Timeout)) {
            Ok(()) => return Ok(socket),
            Err(HandshakeError::Io(_)) => policy
                .fallback_from(protection)
                .ok_or(DownReason::Handshake(HandshakeError::Unprotected(protection)))?,
            Err(error) => return Err(DownReason::Handshake(error)),
        };
    }
}

async fn resolve(at: &str, limit: Duration) -> Result<Vec<SocketAddr>, DownReason> {
    let why = match timeout(limit, lookup_host(at)).await {
        Ok(Ok(addresses)) => return Ok(addresses.collect()),
        Ok(Err(error)) => error.to_string(),
        Err(_) => "the resolver does not answer".to_owned(),
    };
    Err(DownReason::Unresolved(format!("{at}: {why}")))
}

async fn connect_tcp(addresses: &[SocketAddr], limit: Duration) -> Result<TcpStream, DownReason> {
    let connected = timeout(limit, TcpStream::connect(addresses)).await;
    let connected = connected.unwrap_or_else(|_| Err(ErrorKind::TimedOut.into()));
    connected.and_then(|tcp| tcp.set_nodelay(true).map(|()| tcp)).map_err(|error| {
        match error.kind() {
            ErrorKind::ConnectionRefused => DownReason::ConnectionRefused,
            kind => DownReason::Unreachable(kind),
        }
    })
}

async fn initiate_tls(
    socket: &mut PeerSocket,
    identity: &LocalIdentity,
    peer: NodeId,
    protection: Protection,
) -> Result<(), HandshakeError> {
    let config = identity.tls_config(protection).ok_or(HandshakeError::TlsDeclined)?;
    // Nothing checks the name. It lets a packet capture or a proxy tell the links apart.
    let name = ServerName::try_from(format!("from-{}.to-{peer}.kvorum", identity.node()));
    let connection = ClientConnection::new(config.initiator, name.expect("a valid name"));
    complete_tls(socket, TlsSession::new(connection.map_err(invalid)?), protection).await
}

/// Runs the TLS handshake if the initiator starts one. The caller sets the deadline.
pub(super) async fn accept(
    socket: &mut PeerSocket,
    identity: &LocalIdentity,
) -> Result<(), HandshakeError> {
    socket.tcp.set_nodelay(true)?;
    let mut first = [0];
    socket.tcp.peek(&mut first).await?;
    socket.binding.policy = identity.encryption().policy();
    if first != [HANDSHAKE_RECORD] {
        return Ok(());
    }
    // A node's ClientHello is a few hundred bytes, so it is one record.
    let (record, mut acceptor) = (read_record(&mut socket.tcp).await?, Acceptor::default());
    let mut unread = &record[..];
    while !unread.is_empty() {
        acceptor.read_tls(&mut unread)?;
    }
    let hello = acceptor.accept().ok().flatten().ok_or(HandshakeError::WrongMagic)?;
    let protection = match hello.client_hello().alpn().and_then(|mut names| names.next()) {
        Some(TEMPORARY_KEY_PROTOCOL) => Protection::TemporaryKey,
        Some(CERTIFICATE_PROTOCOL) => Protection::Certificate,
        _ => return Err(HandshakeError::WrongMagic),
    };
    let is_offered = protection <= socket.binding.policy.offered;
    let config = identity.tls_config(protection).filter(|_| is_offered);
    let connection = hello.into_connection(config.ok_or(HandshakeError::TlsDeclined)?.acceptor);
    let connection = connection.map_err(|(error, _)| invalid(error))?;
    complete_tls(socket, TlsSession::new(connection), protection).await
}

async fn complete_tls(
    socket: &mut PeerSocket,
    tls: TlsSession,
    protection: Protection,
) -> Result<(), HandshakeError> {
    send_pending(&mut socket.tcp, &tls).await?;
    while tls.is_handshaking() {
        // TLS allows no data before its handshake ends.
        let processed = tls.decrypt(&read_record(&mut socket.tcp).await?, &mut BytesMut::new());
        // After an error this is the alert, which tells the other end the reason.
        let sent = send_pending(&mut socket.tcp, &tls).await;
        processed.and(sent)?;
    }
    socket.binding.protection = protection;
    socket.binding.exporter = tls.exporter()?;
    socket.tls = Some(Arc::new(tls));
    Ok(())
}

async fn send_pending(tcp: &mut TcpStream, tls: &TlsSession) -> io::Result<()> {
    let mut records = BytesMut::new();
    tls.take_pending(&mut records)?;
    tcp.write_all(&records).await
}
