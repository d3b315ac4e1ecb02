//! A blocking connection to a server, in the clear or over TLS.

use std::io::{self, BufReader, ErrorKind, IoSlice, Read, Write};
use std::net::TcpStream;

use rustls::{ClientConnection, StreamOwned};

use crate::config::tls::explain::explain;

const READ_SIZE: usize = 64 << 10;

/// The byte stream to a server.
pub(super) enum ServerSocket {
    Plain(TcpStream),
    Tls(Box<StreamOwned<ClientConnection, RecordSocket>>),
}

impl ServerSocket {
    /// The TLS handshake runs with the first [`ServerSocket::send`], even of no bytes.
    pub(super) fn new(tcp: TcpStream, tls: Option<ClientConnection>) -> ServerSocket {
        match tls {
            None => ServerSocket::Plain(tcp),
            Some(tls) => {
                let records = RecordSocket(BufReader::with_capacity(READ_SIZE, tcp));
                ServerSocket::Tls(Box::new(StreamOwned::new(tls, records)))
            }
        }
    }

    pub(super) fn tcp(&self) -> &TcpStream {
        match self {
            ServerSocket::Plain(tcp) => tcp,
            ServerSocket::Tls(stream) => stream.sock.0.get_ref(),
        }
    }

    /// Hands all of `bytes` to the kernel.
    pub(super) fn send(&mut self, bytes: &[u8]) -> io::Result<()> {
        match self {
            ServerSocket::Plain(tcp) => tcp.write_all(bytes),
            ServerSocket::Tls(stream) => {
                let is_handshaking = stream.conn.is_handshaking();
                let sent = stream.write_all(bytes).and_then(|()| stream.flush());
                sent.map_err(|why| match why.kind() {
                    ErrorKind::WouldBlock if is_handshaking => io::Error::new(
                        ErrorKind::TimedOut,
                        "the server does not answer the TLS handshake; check the port",
                    ),
                    _ => explain(why, "server"),
                })
            }
        }
    }
}

impl Read for ServerSocket {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        match self {
            ServerSocket::Plain(tcp) => tcp.read(out),
            ServerSocket::Tls(stream) => match stream.read(out) {
                // Redis may close without close_notify. RESP and RDB show a truncation themselves.
                Err(why) if why.kind() == ErrorKind::UnexpectedEof => Ok(0),
                read => read.map_err(|why| explain(why, "server")),
            },
        }
    }
}

/// A socket whose reads are buffered, because rustls asks for only 4 KiB at a time.
pub(super) struct RecordSocket(BufReader<TcpStream>);

impl Read for RecordSocket {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out)
    }
}

impl Write for RecordSocket {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.get_mut().write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.get_mut().write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
