//! A client's byte stream, over TCP, a Unix socket or TLS.
//!
//! An enum rather than a trait object or a type parameter: a call costs one predictable branch, and
//! the session's code exists once.

pub(crate) mod tls_stream;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream, tcp, unix};

use crate::config::settings::Settings;
use crate::node::access::user_table::UserTable;

use tls_stream::{TlsState, TlsStream};

/// One end of a client's connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum Endpoint {
    Tcp(SocketAddr),
    /// The path of the listening socket; a client's end has no name.
    Unix(Arc<str>),
}

impl Endpoint {
    /// Its IP address. A Unix socket counts as loopback.
    pub(crate) fn ip(&self) -> IpAddr {
        match self {
            Endpoint::Tcp(address) => address.ip().to_canonical(),
            Endpoint::Unix(_) => Ipv4Addr::LOCALHOST.into(),
        }
    }

    pub(crate) fn is_unix(&self) -> bool {
        matches!(self, Endpoint::Unix(_))
    }
}

/// The form of CLIENT LIST.
impl fmt::Display for Endpoint {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Endpoint::Tcp(address) => address.fmt(f),
            Endpoint::Unix(path) => write!(f, "{path}:0"),
        }
    }
}

/// What a listener presents itself as.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ListenerRole {
    /// A master.
    Client,
    /// A replica: connections start READONLY.
    Replica,
    /// A Sentinel: it has its own password, and gives no access to data.
    Sentinel,
}

/// Where a connection comes from and where it arrived.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionOrigin {
    pub(crate) remote: Endpoint,
    pub(crate) local: Endpoint,
    pub(crate) role: ListenerRole,
    /// Whether the listener speaks TLS.
    pub(crate) is_tls: bool,
    /// The user that the client's certificate names, if certificates log clients in.
    pub(crate) certificate_user: Option<Vec<u8>>,
}

/// The reply to a client that protected mode rejects.
pub(crate) const DENIED_ERROR: &[u8] = b"-DENIED Kvorum is running in protected mode and has no \
    password, so it accepts only clients on its own machine. Set requirepass, or set \
    protected-mode to no if the network is trusted.\r\n";

impl ConnectionOrigin {
    /// A new connection, before any handshake.
    pub(crate) fn new(
        remote: Endpoint,
        local: Endpoint,
        role: ListenerRole,
        is_tls: bool,
    ) -> ConnectionOrigin {
        ConnectionOrigin { remote, local, role, is_tls, certificate_user: None }
    }

    /// Whether protected mode rejects this connection.
    pub(crate) fn is_denied(&self, settings: &Settings, users: &UserTable) -> bool {
        settings.protected_mode && users.is_default_nopass() && !self.remote.ip().is_loopback()
    }
}

#[cfg(test)]
impl ConnectionOrigin {
    /// A TCP connection between two ports of the loopback address.
    pub(crate) fn between(remote: u16, local: u16) -> ConnectionOrigin {
        let endpoint = |port| Endpoint::Tcp((Ipv4Addr::LOCALHOST, port).into());
        ConnectionOrigin::new(endpoint(remote), endpoint(local), ListenerRole::Client, false)
    }
}

/// A connected stream.
#[derive(Debug)]
pub(crate) enum Transport {
    Tcp(TcpStream),
    Unix(UnixStream),
    Tls(Box<TlsStream>),
}

impl Transport {
    /// Its two directions, which can be awaited at the same time.
    pub(crate) fn split(&mut self) -> (TransportReader<'_>, TransportWriter<'_>) {
        match self {
            Transport::Tcp(stream) => {
                let (reader, writer) = stream.split();
                (TransportReader::Tcp(reader), TransportWriter::Tcp(writer))
            }
            Transport::Unix(stream) => {
                let (reader, writer) = stream.split();
                (TransportReader::Unix(reader), TransportWriter::Unix(writer))
            }
            Transport::Tls(stream) => {
                let TlsStream { socket, state } = &mut **stream;
                let (reader, writer) = socket.split();
                (TransportReader::Tls(reader, state), TransportWriter::Tls(writer, state))
            }
        }
    }

    /// The TCP socket that carries it, if any.
    pub(super) fn tcp_socket(&self) -> Option<&TcpStream> {
        match self {
            Transport::Tcp(stream) => Some(stream),
            Transport::Unix(_) => None,
            Transport::Tls(stream) => Some(&stream.socket),
        }
    }

    /// Sends an error line on a new connection and closes it. A new socket's buffer has space for
    /// one line, so this does not wait.
    pub(crate) fn reject(self, line: &[u8]) {
        use io::Write;
        let _ = match self {
            Transport::Tcp(stream) => stream.into_std().and_then(|mut raw| raw.write_all(line)),
            Transport::Unix(stream) => stream.into_std().and_then(|mut raw| raw.write_all(line)),
            Transport::Tls(stream) => stream.state.lock().try_write(&stream.socket, line).map(drop),
        };
    }
}

impl AsRawFd for Transport {
    fn as_raw_fd(&self) -> RawFd {
        match self {
            Transport::Tcp(stream) => stream.as_raw_fd(),
            Transport::Unix(stream) => stream.as_raw_fd(),
            Transport::Tls(stream) => stream.socket.as_raw_fd(),
        }
    }
}

/// The receiving half of a [`Transport`].
#[derive(Debug)]
pub(crate) enum TransportReader<'a> {
    Tcp(tcp::ReadHalf<'a>),
    Unix(unix::ReadHalf<'a>),
    Tls(tcp::ReadHalf<'a>, &'a Mutex<TlsState>),
}

impl AsyncRead for TransportReader<'_> {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        match self.get_mut() {
            TransportReader::Tcp(half) => Pin::new(half).poll_read(context, buffer),
            TransportReader::Unix(half) => Pin::new(half).poll_read(context, buffer),
            TransportReader::Tls(half, state) => state.lock().poll_read(half, context, buffer),
        }
    }
}

/// The sending half of a [`Transport`].
#[derive(Debug)]
pub(crate) enum TransportWriter<'a> {
    Tcp(tcp::WriteHalf<'a>),
    Unix(unix::WriteHalf<'a>),
    Tls(tcp::WriteHalf<'a>, &'a Mutex<TlsState>),
}

impl TransportWriter<'_> {
    /// Polls whether [`TransportWriter::try_write`] may make progress.
    pub(crate) fn poll_writable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        match self {
            TransportWriter::Tcp(half) | TransportWriter::Tls(half, _) => {
                half.as_ref().poll_write_ready(context)
            }
            TransportWriter::Unix(half) => half.as_ref().poll_write_ready(context),
        }
    }

    /// Writes what the socket takes at once, and returns how much that was. After `WouldBlock`,
    /// the next call must start with the same bytes.
    #[inline]
    pub(crate) fn try_write(&self, bytes: &[u8]) -> io::Result<usize> {
        match self {
            TransportWriter::Tcp(half) => half.try_write(bytes),
            TransportWriter::Unix(half) => half.try_write(bytes),
            TransportWriter::Tls(half, state) => state.lock().try_write(half.as_ref(), bytes),
        }
    }

    /// Writes all of `bytes`, however long that takes.
    pub(crate) async fn write_all(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            std::future::poll_fn(|context| self.poll_writable(context)).await?;
            match self.try_write(bytes) {
                Ok(0) => return Err(io::ErrorKind::WriteZero.into()),
                Ok(count) => bytes = &bytes[count..],
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Closes this direction.
    pub(crate) async fn shutdown(&mut self) -> io::Result<()> {
        match self {
            TransportWriter::Tcp(half) => half.shutdown().await,
            TransportWriter::Unix(half) => half.shutdown().await,
            TransportWriter::Tls(half, state) => {
                state.lock().notify_close(half.as_ref());
                half.shutdown().await
            }
        }
    }
}
