//! Opens and accepts connections between nodes, and runs the TLS handshake that precedes the peer
//! handshake.
//!
//! The first byte tells TLS from a plain hello, and ALPN tells certificates from a temporary key.
//! An acceptor declines what it does not offer by closing the connection, as releases without TLS
//! do. [`super::protection`] says why falling back is safe.

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::time::Duration;

use rustls::ClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::Acceptor;
use tokio::io::AsyncReadExt;

use kvorum_base::id::NodeId;
use kvorum_config::tls::peer::{CERTIFICATE_PROTOCOL, TEMPORARY_KEY_PROTOCOL};
use kvorum_net::stream::Stream;
use kvorum_net::tls_session::{TlsSession, invalid};
use kvorum_runtime::time::timeout;

use super::handshake_error::HandshakeError;
use super::local_identity::LocalIdentity;
use super::options::Options;
use super::protection::Protection;
use super::socket::PeerSocket;
use super::state::DownReason;

/// A TLS record starts with its type, a version and the size of its body.
const RECORD_HEADER_SIZE: usize = 5;

/// The largest body of a TLS 1.3 record (RFC 8446, section 5.2).
const RECORD_SIZE_MAX: usize = (16 << 10) + 256;

/// Separates this use of a session's keying material from any other.
const EXPORTER_LABEL: &[u8] = b"EXPORTER-kvorum-peer-proof";

/// Connects to `peer` at the address `at`, with the best protection that it does not decline.
/// The handshake timeout applies to each step.
pub(super) async fn connect(
    identity: &LocalIdentity,
    peer: NodeId,
    at: &str,
    options: &Options,
) -> Result<PeerSocket, DownReason> {
    let limit = options.handshake_timeout;
    let resolved = options.resolver.resolve(at, limit).await;
    let addresses = resolved.map_err(|why| DownReason::Unresolved(format!("{at}: {why}")))?;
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

async fn connect_tcp(addresses: &[SocketAddr], limit: Duration) -> Result<Stream, DownReason> {
    let connected = timeout(limit, Stream::connect(addresses)).await;
    connected.unwrap_or_else(|late| Err(late.into())).map_err(|error| match error.kind() {
        ErrorKind::ConnectionRefused => DownReason::ConnectionRefused,
        kind => DownReason::Unreachable(kind),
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
    socket.binding.policy = identity.encryption().policy();
    if !socket.stream.starts_with_tls().await? {
        return Ok(());
    }
    // A node's ClientHello is a few hundred bytes, so it is one record.
    let (record, mut acceptor) = (read_record(&mut socket.stream).await?, Acceptor::default());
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
    socket.stream.start_tls(tls).await?;
    let tls = socket.stream.tls().expect("it was started");
    socket.binding.protection = protection;
    socket.binding.exporter = tls.exporter(EXPORTER_LABEL)?;
    Ok(())
}

/// Reads exactly one TLS record.
async fn read_record(stream: &mut Stream) -> Result<Vec<u8>, HandshakeError> {
    let mut record = vec![0; RECORD_HEADER_SIZE];
    stream.reader.read_exact(&mut record).await?;
    let size = usize::from(u16::from_be_bytes([record[3], record[4]]));
    if size > RECORD_SIZE_MAX {
        return Err(HandshakeError::TooLarge);
    }
    record.resize(RECORD_HEADER_SIZE + size, 0);
    stream.reader.read_exact(&mut record[RECORD_HEADER_SIZE..]).await?;
    Ok(record)
}
