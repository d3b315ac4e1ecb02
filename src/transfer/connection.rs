//! Logins, transactions and other requests on a connection to Redis or to a node.

use std::fmt;
use std::io::{self, ErrorKind};
use std::time::Duration;

use bytes::Bytes;

use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_config::tls::connector::TlsConnector;
use kvorum_net::blocking::{BlockingStream, Timeout};
use kvorum_net::resp_connection::RespConnection;
use kvorum_resp::value::RespValue;

use super::write_deadline::WriteDeadline;
use super::{about, printable};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a TLS handshake may take, and a node's first reply. A plain port may never answer the
/// one, and a frozen node neither.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// How long a server may be silent. A primary pings its replicas every ten seconds.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(120);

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
#[derive(Clone, Default)]
pub struct Credentials {
    /// The ACL user, if not the default one.
    pub user: Option<Vec<u8>>,
    pub password: Option<Vec<u8>>,
    /// `None` connects in the clear.
    pub tls: Option<TlsConnector>,
}

/// Something that answers requests in order.
pub trait Requester {
    /// Queues a request.
    fn send(&mut self, args: &[&[u8]]);

    /// The reply to the oldest unanswered request, even if it is an error.
    fn receive(&mut self) -> io::Result<RespValue>;

    /// Sends the queued requests without waiting for a reply.
    fn flush_requests(&mut self) -> io::Result<()> {
        Ok(())
    }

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
pub fn map_field<'a>(map: &'a RespValue, name: &str) -> Option<&'a RespValue> {
    let mut pairs = map.as_items()?.as_chunks::<2>().0.iter();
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

/// Connects, and authenticates if there is a user or a password. The server may be silent for
/// `silence_max`.
pub(super) fn open_connection(
    address: &ServerAddress,
    credentials: &Credentials,
    silence_max: Duration,
) -> io::Result<RespConnection> {
    let tls = credentials.tls.as_ref().map(|tls| tls.connection_to(&address.host)).transpose()?;
    let at = (address.host.as_str(), address.port);
    let mut stream = BlockingStream::connect(at, tls, Timeout::Each(CONNECT_TIMEOUT))?;
    stream.timeout = Timeout::Each(HANDSHAKE_TIMEOUT);
    stream.send(&[])?;
    stream.timeout = Timeout::Each(silence_max);
    let mut connection = RespConnection::new(stream);
    let Credentials { user, password, .. } = credentials;
    if user.is_some() || password.is_some() {
        authenticate(&mut connection, user.as_deref(), password.as_deref().unwrap_or_default())?;
    }
    Ok(connection)
}

/// Limits the wait for the replies to writes with this deadline. Those may be repeated at another
/// node, so a silent one is given up early.
pub(super) fn set_write_deadline(connection: &mut RespConnection, deadline: Option<WriteDeadline>) {
    connection.stream().timeout =
        Timeout::Each(deadline.map_or(SILENCE_MAX, WriteDeadline::silence_max));
}

/// Sends AUTH. The error omits the reply, which may quote the password.
fn authenticate(
    connection: &mut RespConnection,
    user: Option<&[u8]>,
    password: &[u8],
) -> io::Result<()> {
    let args: Vec<&[u8]> = [b"AUTH".as_slice()].into_iter().chain(user).chain([password]).collect();
    match connection.ask(&args)? {
        RespValue::Error(text) if text == TLS_REQUIRED => Err(tls_required()),
        RespValue::Error(text) if text.starts_with(TOO_MANY_CLIENTS.as_bytes()) => {
            Err(io::Error::other(TOO_MANY_CLIENTS))
        }
        RespValue::Error(_) => {
            let why = "the password was rejected, or its user is missing or off";
            Err(io::Error::new(ErrorKind::PermissionDenied, why))
        }
        _ => Ok(()),
    }
}

/// Queues a transaction of encoded requests.
pub(super) fn send_transaction(connection: &mut RespConnection, requests: &[u8]) {
    connection.send(&[b"MULTI"]);
    connection.send_encoded(requests);
    connection.send(&[b"EXEC"]);
}

/// The replies to a transaction of `count` requests, or the error that rejected all of it.
pub(super) fn receive_transaction(
    connection: &mut RespConnection,
    count: usize,
) -> io::Result<Result<Vec<RespValue>, TransactionRejection>> {
    let mut rejection = None;
    for nth in 0..=count {
        if let RespValue::Error(text) = connection.receive()? {
            rejection.get_or_insert(TransactionRejection { text, request: nth.checked_sub(1) });
        }
    }
    match connection.receive()? {
        RespValue::Array(replies) if replies.len() == count => Ok(Ok(replies)),
        RespValue::Error(text) => {
            Ok(Err(rejection.unwrap_or(TransactionRejection { text, request: None })))
        }
        _ => Err(io::Error::other("unexpected reply to EXEC")),
    }
}

impl Requester for RespConnection {
    fn send(&mut self, args: &[&[u8]]) {
        self.send_request(args);
    }

    fn receive(&mut self) -> io::Result<RespValue> {
        self.receive_reply()
    }

    fn flush_requests(&mut self) -> io::Result<()> {
        self.flush()
    }
}

/// What a server at `maxclients` answers to any first request.
pub(super) const TOO_MANY_CLIENTS: &str = "ERR max number of clients";

/// What a node's TLS port answers to a plain request.
pub(super) const TLS_REQUIRED: &str = "ERR this port requires TLS";

pub(super) fn tls_required() -> io::Error {
    io::Error::other(
        "this port requires TLS: use --tls, or on a node --config FILE; in a URL, rediss://",
    )
}
