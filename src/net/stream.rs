//! An asynchronous byte stream, in the clear or over TLS. Different tasks may use its two halves.
//!
//! Invariant: a write counts only once its bytes, or their TLS records, have left for the socket.
//! Until then they stay in the caller's buffer, so output limits cover them and nothing waits for a
//! flush.

use std::future::poll_fn;
use std::io::{self, ErrorKind, IoSlice};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsRawFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker, ready};

use bytes::{Buf, BytesMut};
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

#[cfg(any(test, feature = "simulation"))]
use super::simulated::SimulatedSocket;
use kvorum_runtime::if_simulated;

use super::socket::{ReadHalf, WriteHalf};
use super::tls_session::{HANDSHAKE_RECORD, TlsSession};

/// The most bytes of TLS records that one read(2) takes.
const RECORDS_SIZE_MAX: usize = 64 << 10;

/// A larger buffer of records is freed as soon as it is empty.
const KEEP_SIZE_MAX: usize = 32 << 10;

/// How much input a connection may send while it is being closed.
const DISCARD_SIZE_MAX: u64 = 64 << 10;

/// A connection.
#[derive(Debug)]
pub struct Stream {
    pub reader: StreamReader,
    pub writer: StreamWriter,
}

/// The receiving half of a [`Stream`].
#[derive(Debug)]
pub struct StreamReader {
    half: ReadHalf,
    tls: Option<Box<TlsReader>>,
}

#[derive(Debug)]
struct TlsReader {
    session: Arc<TlsSession>,
    /// What was decrypted, but did not fit the caller's buffer.
    unread: BytesMut,
}

/// The sending half of a [`Stream`]. Dropping it closes that direction.
#[derive(Debug)]
pub struct StreamWriter {
    half: WriteHalf,
    tls: Option<Box<TlsWriter>>,
}

#[derive(Debug)]
struct TlsWriter {
    session: Arc<TlsSession>,
    records: BytesMut,
    /// Bytes that are in `records`, and not yet reported as written.
    unreported: usize,
}

impl From<TcpStream> for Stream {
    fn from(socket: TcpStream) -> Stream {
        let (reader, writer) = socket.into_split();
        Stream::new(ReadHalf::Tcp(reader), WriteHalf::Tcp(writer))
    }
}

impl From<UnixStream> for Stream {
    fn from(socket: UnixStream) -> Stream {
        let (reader, writer) = socket.into_split();
        Stream::new(ReadHalf::Unix(reader), WriteHalf::Unix(writer))
    }
}

#[cfg(any(test, feature = "simulation"))]
impl From<SimulatedSocket> for Stream {
    fn from(socket: SimulatedSocket) -> Stream {
        let (reader, writer) = socket.split();
        Stream::new(ReadHalf::Simulated(reader), WriteHalf::Simulated(writer))
    }
}

impl Stream {
    fn new(reader: ReadHalf, writer: WriteHalf) -> Stream {
        Stream {
            reader: StreamReader { half: reader, tls: None },
            writer: StreamWriter { half: writer, tls: None },
        }
    }

    /// Connects to the first of these addresses that accepts, without Nagle's delay.
    ///
    /// # Errors
    /// None accepts; the error of the last.
    pub async fn connect(addresses: &[SocketAddr]) -> io::Result<Stream> {
        if_simulated!(SimulatedSocket::connect(addresses[0]).await.map(Stream::from));
        let socket = TcpStream::connect(addresses).await?;
        socket.set_nodelay(true).map(|()| socket.into())
    }

    /// The two ends of a connection within this process.
    ///
    /// # Errors
    /// No file descriptor is free.
    pub fn pair() -> io::Result<(Stream, Stream)> {
        UnixStream::pair().map(|(one, other)| (one.into(), other.into()))
    }

    /// Sets options of a TCP socket. Other kinds have none.
    ///
    /// # Errors
    /// That of `set`.
    pub fn set_tcp_options(&self, set: impl Fn(SockRef<'_>) -> io::Result<()>) -> io::Result<()> {
        match &self.writer.half {
            WriteHalf::Tcp(half) => set(SockRef::from(half.as_ref())),
            _ => Ok(()),
        }
    }

    /// Its file descriptor; 0 in a simulation.
    pub fn fd(&self) -> RawFd {
        self.writer.half.system_socket().map_or(0, |socket| socket.as_raw_fd())
    }

    /// Waits for the first byte, and tells whether it begins a TLS handshake. Consumes nothing.
    ///
    /// # Errors
    /// The connection has ended.
    pub async fn starts_with_tls(&mut self) -> io::Result<bool> {
        let mut first = [0];
        let mut buffer = ReadBuf::new(&mut first);
        poll_fn(|context| self.reader.half.poll_peek(context, &mut buffer)).await?;
        let first = buffer.filled().first().ok_or(ErrorKind::UnexpectedEof)?;
        Ok(*first == HANDSHAKE_RECORD)
    }

    /// Runs the handshake of `session`, and uses it from then on.
    ///
    /// # Errors
    /// The connection or the handshake has failed. The other end was sent the reason.
    pub async fn start_tls(&mut self, session: TlsSession) -> io::Result<()> {
        let (mut unread, mut records) = (BytesMut::new(), BytesMut::new());
        let mut processed = Ok(());
        loop {
            session.take_pending(&mut records)?;
            let sent = self.writer.write_all_buf(&mut records).await;
            processed.and(sent)?;
            if !session.is_handshaking() {
                break;
            }
            records.reserve(KEEP_SIZE_MAX / 2);
            if self.reader.read_buf(&mut records).await? == 0 {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            processed = session.decrypt(&records, |bytes| unread.extend_from_slice(bytes));
            records.clear();
        }
        let (session, records) = (Arc::new(session), BytesMut::new());
        self.reader.tls = Some(Box::new(TlsReader { session: session.clone(), unread }));
        self.writer.tls = Some(Box::new(TlsWriter { session, records, unreported: 0 }));
        Ok(())
    }

    /// Its TLS session, once the handshake is complete.
    pub fn tls(&self) -> Option<&TlsSession> {
        self.reader.tls.as_ref().map(|tls| &*tls.session)
    }

    /// Sends a line on a new connection and closes it. A new socket's buffer has space for one
    /// line, so this does not wait.
    pub fn reject(mut self, line: &[u8]) {
        // The runtime may not know yet that a socket without a handshake is writable.
        let _ = match self.writer.half.system_socket().filter(|_| self.writer.tls.is_none()) {
            Some(socket) => socket.send(line),
            None => self.writer.try_write(line),
        };
    }

    /// Reads until the other end closes. Closing with unread input would reset the connection, and
    /// that end would never see why it was rejected.
    pub async fn close_gently(&mut self) {
        let _ = self.writer.shutdown().await;
        let mut input = (&mut self.reader).take(DISCARD_SIZE_MAX);
        let _ = tokio::io::copy(&mut input, &mut tokio::io::sink()).await;
    }

    /// Has the runtime of the calling task watch a TCP socket, instead of the one that opened it.
    ///
    /// # Errors
    /// The socket cannot be registered. It is closed.
    pub fn move_to_current_runtime(self) -> io::Result<Stream> {
        let Stream { reader, writer } = self;
        let mut moved = match (reader.half, writer.half) {
            (ReadHalf::Tcp(reading), WriteHalf::Tcp(writing)) => {
                let socket = reading.reunite(writing).map_err(io::Error::other)?;
                TcpStream::from_std(socket.into_std()?)?.into()
            }
            (reading, writing) => Stream::new(reading, writing),
        };
        (moved.reader.tls, moved.writer.tls) = (reader.tls, writer.tls);
        Ok(moved)
    }
}

impl StreamReader {
    /// Whether nothing has arrived, not even the end. Consumes a byte otherwise.
    pub fn is_silent(&mut self) -> bool {
        let context = &mut Context::from_waker(Waker::noop());
        Pin::new(self).poll_read(context, &mut ReadBuf::new(&mut [0])).is_pending()
    }
}

impl AsyncRead for StreamReader {
    #[inline]
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let StreamReader { half, tls } = self.get_mut();
        match tls {
            None => half.poll_read(context, buffer),
            Some(tls) => tls.poll_read(half, context, buffer),
        }
    }
}

impl TlsReader {
    /// Fills `buffer` with what has arrived, so that a pipeline runs in few batches. Many clients
    /// close without close_notify, so that is no error: the protocols above notice a truncation.
    fn poll_read(
        &mut self,
        half: &mut ReadHalf,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let (start, count) = (buffer.filled().len(), self.unread.len().min(buffer.remaining()));
        buffer.put_slice(&self.unread[..count]);
        self.unread.advance(count);
        if self.unread.is_empty() {
            self.unread = BytesMut::new();
        }
        let mut space = [MaybeUninit::uninit(); RECORDS_SIZE_MAX];
        while buffer.remaining() > 0 && !self.session.has_peer_closed() {
            let size = buffer.remaining().clamp(4 << 10, RECORDS_SIZE_MAX);
            let mut records = ReadBuf::uninit(&mut space[..size]);
            match half.poll_read(context, &mut records)? {
                Poll::Pending if buffer.filled().len() == start => return Poll::Pending,
                _ if records.filled().is_empty() => break,
                _ => {}
            }
            self.session.decrypt(records.filled(), |bytes| {
                let (fitting, rest) = bytes.split_at(bytes.len().min(buffer.remaining()));
                buffer.put_slice(fitting);
                self.unread.extend_from_slice(rest);
            })?;
        }
        Poll::Ready(Ok(()))
    }
}

impl StreamWriter {
    /// Polls whether [`StreamWriter::try_write`] may make progress.
    pub fn poll_writable(&self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.half.poll_writable(context)
    }

    /// Writes what the socket takes at once, and returns how much that was.
    ///
    /// # Errors
    /// After `WouldBlock`, the next write must start with the same bytes.
    #[inline]
    pub fn try_write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        match &mut self.tls {
            None => self.half.try_write(bytes),
            Some(tls) => tls.try_write(&self.half, &[IoSlice::new(bytes)]),
        }
    }

    fn poll_write_with(
        &mut self,
        context: &mut Context<'_>,
        try_write: impl Fn(&mut StreamWriter) -> io::Result<usize>,
    ) -> Poll<io::Result<usize>> {
        loop {
            ready!(self.poll_writable(context))?;
            match try_write(self) {
                Err(error) if error.kind() == ErrorKind::WouldBlock => {}
                written => return Poll::Ready(written),
            }
        }
    }
}

impl TlsWriter {
    fn try_write(&mut self, half: &WriteHalf, parts: &[IoSlice<'_>]) -> io::Result<usize> {
        if self.unreported == 0 {
            self.unreported = self.session.encrypt(parts, &mut self.records)?;
        }
        self.flush(half)?;
        Ok(std::mem::take(&mut self.unreported))
    }

    fn flush(&mut self, half: &WriteHalf) -> io::Result<()> {
        while !self.records.is_empty() {
            match half.try_write(&self.records)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                count => self.records.advance(count),
            }
        }
        if self.records.try_reclaim(KEEP_SIZE_MAX) {
            self.records = BytesMut::new();
        }
        Ok(())
    }
}

/// A write that was pending must be repeated with the same bytes, as tokio's helpers and hyper do.
impl AsyncWrite for StreamWriter {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_write_with(context, |writer| writer.try_write(bytes))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().poll_write_with(context, |writer| match &mut writer.tls {
            None => writer.half.try_write_vectored(parts),
            Some(tls) => tls.try_write(&writer.half, parts),
        })
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    /// Sends close_notify first, unless the other end has stopped reading.
    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let StreamWriter { half, tls } = self.get_mut();
        if let Some(tls) = tls {
            let _ = tls.session.close(&mut tls.records).and_then(|()| tls.flush(half));
        }
        half.poll_shutdown(context)
    }
}
