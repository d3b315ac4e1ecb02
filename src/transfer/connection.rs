//! A blocking, pipelining RESP2 connection, and the reader of frames under it.

use std::fmt;
use std::io::{self, BufRead, ErrorKind, Read};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use bytes::Bytes;

use crate::command::spec::error::EXEC_ABORT_PREFIX;
use crate::config::tls::connector::TlsConnector;
use crate::resp::decode::ReplyDecoder;
use crate::resp::reply::Protocol;
use crate::resp::value::RespValue;

use super::socket::ServerSocket;
use super::{about, printable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a TLS handshake may take. A plain port may never answer one.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server may be silent. A primary pings its replicas every ten seconds.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(120);

const READ_SIZE: usize = 64 << 10;

/// The most databases that are looked for.
const DATABASES_MAX: u64 = 1 << 16;

/// A host and a port.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ServerAddress {
    pub host: String,
    pub port: u16,
}

impl fmt::Display for ServerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.host.contains(':') {
            true => write!(f, "[{}]:{}", self.host, self.port),
            false => write!(f, "{}:{}", self.host, self.port),
        }
    }
}

/// What a connection needs besides an address. It is not `Debug`, because it holds a password.
#[derive(Default)]
pub struct Credentials {
    /// The ACL user, if not the default one.
    pub user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
    /// `None` connects in the clear.
    pub tls: Option<TlsConnector>,
}

/// Splits a byte stream into RESP frames. Its buffer grows only with the bytes that arrive.
pub(super) struct FrameReader<R> {
    reader: R,
    /// `buffer[start..end]` is unread.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    decoder: ReplyDecoder,
    consumed: u64,
}

impl<R: Read> FrameReader<R> {
    pub(super) fn new(reader: R) -> FrameReader<R> {
        let (buffer, decoder) = (vec![0; READ_SIZE], ReplyDecoder::default());
        FrameReader { reader, buffer, start: 0, end: 0, decoder, consumed: 0 }
    }

    /// The number of bytes that were returned.
    pub(super) fn consumed(&self) -> u64 {
        self.consumed
    }

    /// The bytes that have arrived, but were not returned.
    pub(super) fn buffered(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Reads once more. Returns `false` at the end of the input.
    pub(super) fn read_more(&mut self) -> io::Result<bool> {
        if self.start > 0 {
            self.buffer.copy_within(self.start..self.end, 0);
            (self.start, self.end) = (0, self.end - self.start);
        }
        if self.end == self.buffer.len() {
            self.buffer.resize(self.end + self.end / 2, 0);
        }
        loop {
            match self.reader.read(&mut self.buffer[self.end..]) {
                Err(why) if why.kind() == ErrorKind::Interrupted => {}
                count => {
                    let count = count?;
                    self.end += count;
                    return Ok(count > 0);
                }
            }
        }
    }

    /// The next frame; `None` if the input ends before it does. It may be called again then.
    pub(super) fn next_frame(&mut self) -> io::Result<Option<RespValue>> {
        const OK: &[u8] = b"+OK\r\n";
        loop {
            let unread = &self.buffer[self.start..self.end];
            // Nearly every reply of an import.
            if unread.starts_with(OK) {
                self.consume(OK.len());
                return Ok(Some(RespValue::Simple(Bytes::from_static(b"OK"))));
            }
            let decoded = self.decoder.decode(unread, Protocol::Resp2);
            let decoded = decoded.map_err(|why| io::Error::new(ErrorKind::InvalidData, why))?;
            if let Some((frame, size)) = decoded {
                self.consume(size);
                return Ok(Some(frame));
            }
            if !self.read_more()? {
                return Ok(None);
            }
        }
    }
}

impl<R: Read> Read for FrameReader<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let count = self.fill_buf()?.read(out)?;
        self.consume(count);
        Ok(count)
    }
}

impl<R: Read> BufRead for FrameReader<R> {
    #[inline]
    fn fill_buf(&mut self) -> io::Result<&[u8]> {
        if self.start == self.end {
            self.read_more()?;
        }
        Ok(self.buffered())
    }

    #[inline]
    fn consume(&mut self, count: usize) {
        self.start += count;
        self.consumed += count as u64;
    }
}

/// Appends a request to `out`.
pub(super) fn put_request(out: &mut Vec<u8>, args: &[impl AsRef<[u8]>]) {
    let mut digits = itoa::Buffer::new();
    let mut put_header = |out: &mut Vec<u8>, tag: u8, count: usize| {
        out.push(tag);
        out.extend_from_slice(digits.format(count).as_bytes());
        out.extend_from_slice(b"\r\n");
    };
    put_header(out, b'*', args.len());
    for arg in args.iter().map(AsRef::as_ref) {
        put_header(out, b'$', arg.len());
        out.extend_from_slice(arg);
        out.extend_from_slice(b"\r\n");
    }
}

/// Something that answers requests in order.
pub trait Requester {
    /// Queues a request.
    fn send(&mut self, args: &[&[u8]]);

    /// The reply to the oldest unanswered request, even if it is an error.
    fn receive(&mut self) -> io::Result<RespValue>;

    /// Sends a request and returns its reply, even if it is an error.
    fn ask(&mut self, args: &[&[u8]]) -> io::Result<RespValue> {
        self.send(args);
        self.receive()
    }

    /// The same, but an error reply is an error.
    fn call(&mut self, args: &[&[u8]]) -> io::Result<RespValue> {
        successful(self.ask(args)?).map_err(|why| about(printable(args[0]), why))
    }

    /// Selects a database.
    fn select(&mut self, database: u64) -> io::Result<()> {
        self.call(&[b"SELECT", database.to_string().as_bytes()]).map(drop)
    }

    /// The number of databases, found without CONFIG, which may be forbidden. Selects database 0.
    fn count_databases(&mut self) -> io::Result<u64> {
        let (mut present, mut absent) = (0, DATABASES_MAX);
        while absent - present > 1 {
            let middle = (present + absent) / 2;
            match self.ask(&[b"SELECT", middle.to_string().as_bytes()])? {
                RespValue::Error(text) if text.starts_with(b"ERR") => absent = middle,
                reply => present = successful(reply).map(|_| middle)?,
            }
        }
        self.select(0).map(|()| absent)
    }

    /// A field of a section of INFO.
    fn info_field(&mut self, section: &str, field: &str) -> io::Result<Option<String>> {
        let reply = self.call(&[b"INFO", section.as_bytes()])?;
        let text = String::from_utf8_lossy(reply.as_bytes().unwrap_or_default());
        Ok(info_value(&text, field).map(str::to_owned))
    }
}

/// A field in the text of INFO.
pub(super) fn info_value<'a>(text: &'a str, field: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(field)?.strip_prefix(':'))
}

/// A field of a map, which RESP2 sends as an array of names and values.
pub(super) fn map_field<'a>(map: &'a RespValue, name: &str) -> Option<&'a RespValue> {
    let mut pairs = map.as_items()?.chunks_exact(2);
    pairs.find(|pair| pair[0].as_bytes() == Some(name.as_bytes())).map(|pair| &pair[1])
}

/// Turns an error reply into an error.
pub(super) fn successful(reply: RespValue) -> io::Result<RespValue> {
    match reply {
        RespValue::Error(text) => Err(io::Error::other(printable(&text))),
        reply => Ok(reply),
    }
}

/// Whether an error reply means that nothing was done, and that a later attempt may succeed.
pub(super) fn is_temporary(error: &[u8]) -> bool {
    let error = error.strip_prefix(EXEC_ABORT_PREFIX.as_bytes()).unwrap_or(error);
    let codes: [&[u8]; 5] = [b"NOQUORUM ", b"CLUSTERDOWN ", b"TRYAGAIN ", b"LOADING ", b"BUSY "];
    codes.iter().any(|code| error.starts_with(code))
}

/// Whether an error reply leaves open if a write was applied.
pub(super) fn is_uncertain(error: &[u8]) -> bool {
    error.starts_with(b"UNCERTAIN ")
}

/// The error that has rejected a whole transaction.
pub(super) struct TransactionRejection {
    pub(super) text: Bytes,
    /// The index of the request that caused it, if that is known.
    pub(super) request: Option<usize>,
}

/// A connection to Redis or to a node.
pub struct RespConnection {
    pub(super) frames: FrameReader<ServerSocket>,
    /// Requests that have not been written.
    unsent: Vec<u8>,
}

impl RespConnection {
    /// Connects, and authenticates if there is a user or a password.
    pub(super) fn open(
        address: &ServerAddress,
        credentials: &Credentials,
    ) -> io::Result<RespConnection> {
        let tls =
            credentials.tls.as_ref().map(|tls| tls.connection_to(&address.host)).transpose()?;
        let mut connected = Err(io::Error::new(ErrorKind::NotFound, "the host has no address"));
        for resolved in (address.host.as_str(), address.port).to_socket_addrs()? {
            connected =
                connected.or_else(|_| TcpStream::connect_timeout(&resolved, CONNECT_TIMEOUT));
        }
        let stream = connected?;
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(HANDSHAKE_TIMEOUT))?;
        stream.set_write_timeout(Some(SILENCE_MAX))?;
        let mut socket = ServerSocket::new(stream, tls);
        socket.send(&[])?;
        socket.tcp().set_read_timeout(Some(SILENCE_MAX))?;
        let mut connection =
            RespConnection { frames: FrameReader::new(socket), unsent: Vec::new() };
        let Credentials { user, password, .. } = credentials;
        if user.is_some() || password.is_some() {
            connection.authenticate(user.as_deref(), password.as_deref().unwrap_or_default())?;
        }
        Ok(connection)
    }

    pub(super) fn socket(&self) -> &TcpStream {
        self.frames.reader.tcp()
    }

    /// Sends AUTH. The error omits the reply, which may quote the password.
    fn authenticate(&mut self, user: Option<&[u8]>, password: &[u8]) -> io::Result<()> {
        let args: Vec<&[u8]> =
            [b"AUTH".as_slice()].into_iter().chain(user).chain([password]).collect();
        match self.ask(&args)? {
            RespValue::Error(text) if text == TLS_REQUIRED => Err(tls_required()),
            RespValue::Error(_) => {
                Err(io::Error::new(ErrorKind::PermissionDenied, "the password was rejected"))
            }
            _ => Ok(()),
        }
    }

    /// Queues requests that are already encoded.
    pub(super) fn send_encoded(&mut self, requests: &[u8]) {
        self.unsent.extend_from_slice(requests);
    }

    /// Writes the queued requests.
    pub(super) fn flush(&mut self) -> io::Result<()> {
        let written = self.frames.reader.send(&self.unsent);
        self.unsent.clear();
        written.map_err(explain_silence)
    }

    /// Queues a transaction of encoded requests.
    pub(super) fn send_transaction(&mut self, requests: &[u8]) {
        self.send(&[b"MULTI"]);
        self.send_encoded(requests);
        self.send(&[b"EXEC"]);
    }

    /// The replies to a transaction of `count` requests, or the error that rejected all of it.
    pub(super) fn receive_transaction(
        &mut self,
        count: usize,
    ) -> io::Result<Result<Vec<RespValue>, TransactionRejection>> {
        let mut rejection = None;
        for nth in 0..=count {
            if let RespValue::Error(text) = self.receive()? {
                rejection.get_or_insert(TransactionRejection { text, request: nth.checked_sub(1) });
            }
        }
        match self.receive()? {
            RespValue::Array(replies) if replies.len() == count => Ok(Ok(replies)),
            RespValue::Error(text) => {
                Ok(Err(rejection.unwrap_or(TransactionRejection { text, request: None })))
            }
            _ => Err(io::Error::other("unexpected reply to EXEC")),
        }
    }
}

impl Requester for RespConnection {
    fn send(&mut self, args: &[&[u8]]) {
        put_request(&mut self.unsent, args);
    }

    fn receive(&mut self) -> io::Result<RespValue> {
        if !self.unsent.is_empty() {
            self.flush()?;
        }
        self.frames.next_frame().map_err(explain_silence)?.ok_or_else(closed)
    }
}

/// What a node's TLS port answers to a plain request.
pub(super) const TLS_REQUIRED: &str = "ERR this port requires TLS";

pub(super) fn tls_required() -> io::Error {
    io::Error::other("this port requires TLS: use --tls for the cluster, rediss:// for a source")
}

pub(super) fn closed() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the connection was closed")
}

/// Rewords a timeout, which the system reports as an unavailable resource.
pub(super) fn explain_silence(why: io::Error) -> io::Error {
    match why.kind() {
        ErrorKind::WouldBlock => io::Error::new(ErrorKind::TimedOut, "the server does not answer"),
        _ => why,
    }
}
