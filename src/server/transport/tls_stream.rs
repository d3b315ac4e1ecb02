//! A TLS connection over TCP, driven by the session's task.
//!
//! Invariant: a write counts only once its records have left for the socket. Until then the bytes
//! stay in the session's buffer, so the output limits cover them and nothing waits for a flush.

use std::future::poll_fn;
use std::io::{self, BufRead, ErrorKind, IoSlice, Read, Write};
use std::pin::Pin;
use std::task::{Context, Poll};

use parking_lot::Mutex;
use rustls::ServerConnection;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, tcp};

/// The first byte of a TLS handshake.
pub(crate) const HANDSHAKE_RECORD: u8 = 0x16;

const PLAINTEXT_ERROR: &[u8] = b"-ERR this port requires TLS\r\n";

/// A TLS connection whose handshake is complete.
#[derive(Debug)]
pub(crate) struct TlsStream {
    pub(super) socket: TcpStream,
    /// Shared by both halves. Only one task uses it, so it is never contended.
    pub(super) state: Mutex<TlsState>,
}

#[derive(Debug)]
pub(crate) struct TlsState {
    connection: ServerConnection,
    /// Bytes that are encrypted but not yet reported as written.
    unreported: usize,
}

impl TlsStream {
    /// Runs the server's side of a handshake. On an error the socket is returned, with the reason
    /// already sent to the client.
    pub(crate) async fn accept(
        mut socket: TcpStream,
        connection: ServerConnection,
    ) -> Result<TlsStream, (io::Error, TcpStream)> {
        let mut state = TlsState { connection, unreported: 0 };
        match state.handshake(&mut socket).await {
            Ok(()) => Ok(TlsStream { socket, state: Mutex::new(state) }),
            Err(error) => {
                let _ = state.flush(&socket);
                Err((error, socket))
            }
        }
    }

    /// The verified certificate of the client, if it has presented one.
    pub(crate) fn client_certificate(&mut self) -> Option<&[u8]> {
        Some(self.state.get_mut().connection.peer_certificates()?.first()?)
    }
}

/// Reads until the client closes. Closing with unread input would reset the connection, and the
/// client would never see why it was rejected.
pub(crate) async fn close_gently(mut socket: TcpStream) {
    let _ = socket.shutdown().await;
    let _ = tokio::io::copy(&mut socket.take(64 << 10), &mut tokio::io::sink()).await;
}

impl TlsState {
    async fn handshake(&mut self, socket: &mut TcpStream) -> io::Result<()> {
        let mut first = [HANDSHAKE_RECORD];
        socket.peek(&mut first).await?;
        if first != [HANDSHAKE_RECORD] {
            socket.write_all(PLAINTEXT_ERROR).await?;
            return Err(io::Error::other("the client does not speak TLS"));
        }
        loop {
            match self.flush(socket) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => socket.writable().await?,
                Err(error) => return Err(error),
                Ok(()) if !self.connection.is_handshaking() => return Ok(()),
                Ok(()) => {
                    let (mut half, _) = socket.split();
                    if poll_fn(|context| self.poll_records(&mut half, context)).await? == 0 {
                        return Err(ErrorKind::UnexpectedEof.into());
                    }
                }
            }
        }
    }

    /// Reads from the socket once, and decrypts the complete records. Returns the bytes read.
    fn poll_records(
        &mut self,
        half: &mut tcp::ReadHalf<'_>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<usize>> {
        let count = match self.connection.read_tls(&mut SocketReader { half, context }) {
            Err(error) if error.kind() == ErrorKind::WouldBlock => return Poll::Pending,
            count => count?,
        };
        let processed = self.connection.process_new_packets();
        Poll::Ready(processed.map(|_| count).map_err(io::Error::other))
    }

    /// Fills `buffer` with what has arrived, so that a pipeline runs in few batches.
    pub(super) fn poll_read(
        &mut self,
        half: &mut tcp::ReadHalf<'_>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while buffer.remaining() > 0 {
            let mut reader = self.connection.reader();
            match reader.fill_buf() {
                Ok([]) => break,
                Ok(bytes) => {
                    let count = bytes.len().min(buffer.remaining());
                    buffer.put_slice(&bytes[..count]);
                    reader.consume(count);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    match self.poll_records(half, context)? {
                        Poll::Pending if buffer.filled().len() == start => return Poll::Pending,
                        Poll::Pending => break,
                        Poll::Ready(_) => {}
                    }
                }
                // Many clients close without close_notify. A truncated request is never run.
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => break,
                Err(error) => return Poll::Ready(Err(error)),
            }
        }
        Poll::Ready(Ok(()))
    }

    /// Writes a part of `bytes`. After `WouldBlock`, the next call's bytes must start with these.
    pub(super) fn try_write(&mut self, socket: &TcpStream, bytes: &[u8]) -> io::Result<usize> {
        if self.unreported == 0 {
            self.flush(socket)?;
            self.unreported = self.connection.writer().write(bytes)?;
        }
        self.flush(socket)?;
        Ok(std::mem::take(&mut self.unreported))
    }

    /// Sends close_notify, unless the client has stopped reading.
    pub(super) fn notify_close(&mut self, socket: &TcpStream) {
        self.connection.send_close_notify();
        let _ = self.flush(socket);
    }

    fn flush(&mut self, socket: &TcpStream) -> io::Result<()> {
        while self.connection.wants_write() {
            if self.connection.write_tls(&mut SocketWriter(socket))? == 0 {
                return Err(ErrorKind::WriteZero.into());
            }
        }
        Ok(())
    }
}

/// Lets rustls read from an asynchronous socket. `WouldBlock` means that the task will be woken.
struct SocketReader<'a, 'h, 'c> {
    half: &'a mut tcp::ReadHalf<'h>,
    context: &'a mut Context<'c>,
}

impl Read for SocketReader<'_, '_, '_> {
    fn read(&mut self, bytes: &mut [u8]) -> io::Result<usize> {
        let mut buffer = ReadBuf::new(bytes);
        match Pin::new(&mut *self.half).poll_read(self.context, &mut buffer)? {
            Poll::Ready(()) => Ok(buffer.filled().len()),
            Poll::Pending => Err(ErrorKind::WouldBlock.into()),
        }
    }
}

/// Lets rustls write to an asynchronous socket.
struct SocketWriter<'a>(&'a TcpStream);

impl Write for SocketWriter<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.try_write(bytes)
    }

    fn write_vectored(&mut self, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        self.0.try_write_vectored(parts)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
