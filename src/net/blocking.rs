//! A blocking byte stream to a server, in the clear or over TLS.

use std::io::{self, ErrorKind, IoSlice, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use bytes::{Buf, BytesMut};
use rustls::ClientConnection;
use socket2::Socket;

use kvorum_config::tls::explain::explain;
use kvorum_runtime::if_simulated;
use kvorum_runtime::time::Instant;

use super::resolver::look_up;
#[cfg(any(test, feature = "simulation"))]
use super::simulated::SimulatedSocket;
use super::tls_session::TlsSession;

const READ_SIZE: usize = 64 << 10;

/// How long a [`BlockingStream`] waits. It then fails with `TimedOut`.
#[derive(Clone, Copy, Debug)]
pub enum Timeout {
    /// This long for each attempt to connect, write or read.
    Each(Duration),
    /// Until this deadline, for everything together. The time that name servers take is added.
    Until(Instant),
}

impl Timeout {
    /// The limit for the next operation. Never zero, which a socket does not accept.
    fn remaining(self) -> io::Result<Duration> {
        let left = match self {
            Timeout::Each(limit) => limit,
            Timeout::Until(deadline) => deadline - Instant::now(),
        };
        if left.is_zero() { Err(ErrorKind::TimedOut.into()) } else { Ok(left) }
    }
}

enum BlockingSocket {
    System(Socket),
    #[cfg(any(test, feature = "simulation"))]
    Simulated(SimulatedSocket),
}

impl BlockingSocket {
    fn connect(address: SocketAddr, limit: Duration) -> io::Result<BlockingSocket> {
        if_simulated!(SimulatedSocket::connect_within(address, limit).map(Self::Simulated));
        let socket = TcpStream::connect_timeout(&address, limit)?;
        socket.set_nodelay(true).map(|()| BlockingSocket::System(socket.into()))
    }

    fn read(&mut self, out: &mut [u8], timeout: Timeout) -> io::Result<usize> {
        let limit = timeout.remaining()?;
        match self {
            BlockingSocket::System(socket) => {
                socket.set_read_timeout(Some(limit))?;
                socket.read(out).map_err(explain_silence)
            }
            #[cfg(any(test, feature = "simulation"))]
            BlockingSocket::Simulated(socket) => socket.read_within(out, limit),
        }
    }

    fn write_all(&mut self, bytes: &[u8], timeout: Timeout) -> io::Result<()> {
        let limit = timeout.remaining()?;
        match self {
            BlockingSocket::System(socket) => {
                socket.set_write_timeout(Some(limit))?;
                socket.write_all(bytes).map_err(explain_silence)
            }
            #[cfg(any(test, feature = "simulation"))]
            BlockingSocket::Simulated(socket) => socket.write_all_within(bytes, limit),
        }
    }
}

/// Rewords a timeout, which the system reports as an unavailable resource.
fn explain_silence(why: io::Error) -> io::Error {
    match why.kind() {
        ErrorKind::WouldBlock => io::Error::new(ErrorKind::TimedOut, "the server does not answer"),
        _ => why,
    }
}

/// A connection to a server.
pub struct BlockingStream {
    socket: BlockingSocket,
    tls: Option<TlsSession>,
    /// What was decrypted, but not read yet.
    unread: BytesMut,
    is_local: bool,
    /// The limit for the operations that follow.
    pub timeout: Timeout,
}

impl BlockingStream {
    /// Connects to the first of the host's addresses that accepts. A TLS handshake runs with the
    /// first [`BlockingStream::send`], even of no bytes.
    ///
    /// # Errors
    /// The server is unreachable.
    pub fn connect(
        (host, port): (&str, u16),
        tls: Option<ClientConnection>,
        mut timeout: Timeout,
    ) -> io::Result<BlockingStream> {
        let started_at = Instant::now();
        let addresses = look_up(host, port)?;
        if let Timeout::Until(deadline) = &mut timeout {
            *deadline += started_at.elapsed();
        }
        let mut refused = io::Error::new(ErrorKind::NotFound, "the host has no address");
        for address in addresses {
            match BlockingSocket::connect(address, timeout.remaining()?) {
                Ok(socket) => {
                    let (tls, is_local) = (tls.map(TlsSession::new), address.ip().is_loopback());
                    let unread = BytesMut::new();
                    return Ok(BlockingStream { socket, tls, unread, is_local, timeout });
                }
                Err(why) => refused = why,
            }
        }
        Err(refused)
    }

    /// # Errors
    /// Nothing listens at `path`.
    pub fn connect_unix(path: &str, timeout: Timeout) -> io::Result<BlockingStream> {
        let socket = BlockingSocket::System(OwnedFd::from(UnixStream::connect(path)?).into());
        Ok(BlockingStream { socket, tls: None, unread: BytesMut::new(), is_local: true, timeout })
    }

    /// Whether the server is reached through loopback or a Unix socket.
    pub fn is_local(&self) -> bool {
        self.is_local
    }

    /// The same socket, with which another thread can shut the connection down.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn clone_socket(&self) -> io::Result<Socket> {
        match &self.socket {
            BlockingSocket::System(socket) => socket.try_clone(),
            #[cfg(any(test, feature = "simulation"))]
            BlockingSocket::Simulated(_) => Err(ErrorKind::Unsupported.into()),
        }
    }

    /// Hands all of `bytes` to the kernel.
    ///
    /// # Errors
    /// The connection or the handshake has failed, or timed out.
    pub fn send(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        self.finish_handshake().map_err(|why| match why.kind() {
            ErrorKind::TimedOut => io::Error::new(
                ErrorKind::TimedOut,
                "the server does not answer the TLS handshake; check the port",
            ),
            _ => why,
        })?;
        let Some(tls) = &self.tls else { return self.socket.write_all(bytes, self.timeout) };
        let mut records = BytesMut::new();
        while !bytes.is_empty() {
            bytes.advance(tls.encrypt(&[IoSlice::new(bytes)], &mut records)?);
            self.socket.write_all(&records.split(), self.timeout)?;
        }
        Ok(())
    }

    fn finish_handshake(&mut self) -> io::Result<()> {
        while self.tls.as_ref().is_some_and(TlsSession::is_handshaking) {
            self.send_pending()?;
            let received = self.receive_records();
            // After an error this is the alert, which tells the server the reason.
            let sent = self.send_pending();
            if !received? {
                let why = "the connection was closed during the TLS handshake";
                return Err(io::Error::new(ErrorKind::UnexpectedEof, why));
            }
            sent?;
        }
        Ok(())
    }

    fn send_pending(&mut self) -> io::Result<()> {
        let mut records = BytesMut::new();
        self.tls.iter().try_for_each(|tls| tls.take_pending(&mut records))?;
        self.socket.write_all(&records, self.timeout)
    }

    /// Reads once, and decrypts. Returns `false` at the end. Redis may close without close_notify;
    /// RESP and RDB show a truncation themselves.
    fn receive_records(&mut self) -> io::Result<bool> {
        let Some(tls) = self.tls.as_ref().filter(|tls| !tls.has_peer_closed()) else {
            return Ok(false);
        };
        let mut records = [0; READ_SIZE];
        let count = self.socket.read(&mut records, self.timeout)?;
        let decrypted =
            tls.decrypt(&records[..count], |bytes| self.unread.extend_from_slice(bytes));
        decrypted.map(|()| count > 0).map_err(|why| explain(why, "server"))
    }
}

impl Read for BlockingStream {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.tls.is_none() {
            return self.socket.read(out, self.timeout);
        }
        while self.unread.is_empty() && self.receive_records()? {}
        (&mut self.unread).reader().read(out)
    }
}
