//! A blocking RESP client for the command-line tools, with helpful error messages.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use crate::base::invisible_chars;
use crate::resp::decode::decode;
use crate::resp::reply::Protocol;
use crate::resp::value::RespValue;
use clap::{Arg, value_parser};

/// Timeout for one reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum size of a reply.
const REPLY_SIZE_MAX: usize = 1 << 20;

/// A connection to a node, with one request in flight at a time.
pub(crate) struct Client(TcpStream);

impl Client {
    /// Connects, and authenticates with `KVORUM_REQUIREPASS` if that is set.
    ///
    /// # Errors
    /// The node is unreachable or rejects the password.
    pub(crate) fn connect(host: &str, port: u16) -> io::Result<Client> {
        let stream = connect_any(host, port).map_err(|why| explain_timeout(why, REPLY_TIMEOUT))?;
        stream.set_read_timeout(Some(REPLY_TIMEOUT))?;
        stream.set_write_timeout(Some(REPLY_TIMEOUT))?;
        let mut node = Client(stream);
        if let Some(password) = password() {
            node.call(&["AUTH", &password])?;
        }
        Ok(node)
    }

    /// Extends the reply timeout by `longer`.
    ///
    /// # Errors
    /// The socket's timeout cannot be set.
    pub(crate) fn with_extra_timeout(self, longer: Duration) -> io::Result<Client> {
        self.0.set_read_timeout(Some(REPLY_TIMEOUT + longer))?;
        Ok(self)
    }

    /// Whether the node's address is a loopback address.
    pub(crate) fn is_loopback(&self) -> bool {
        self.0.peer_addr().is_ok_and(|address| address.ip().is_loopback())
    }

    /// Sends a request and returns the reply.
    ///
    /// # Errors
    /// The connection failed, or the reply is an error.
    pub(crate) fn call(&mut self, args: &[&str]) -> io::Result<RespValue> {
        self.round_trip(args).map_err(|why| explain_timeout(why, REPLY_TIMEOUT))
    }

    fn round_trip(&mut self, args: &[&str]) -> io::Result<RespValue> {
        let mut request = format!("*{}\r\n", args.len());
        args.iter().for_each(|word| request += &format!("${}\r\n{word}\r\n", word.len()));
        self.0.write_all(request.as_bytes())?;
        let mut reply = Vec::new();
        while reply.len() < REPLY_SIZE_MAX {
            let mut bytes = [0; 4_096];
            let read = self.0.read(&mut bytes)?;
            if read == 0 {
                return Err(io::Error::new(ErrorKind::UnexpectedEof, "the connection was closed"));
            }
            reply.extend_from_slice(&bytes[..read]);
            match decode(&reply, Protocol::Resp2).map_err(io::Error::other)? {
                Some((RespValue::Error(text), _)) => {
                    return Err(io::Error::other(explain_error(&text)));
                }
                Some((reply, _)) => return Ok(reply),
                None => {}
            }
        }
        Err(io::Error::new(ErrorKind::InvalidData, "the reply is too long"))
    }
}

/// The `--host` and `--port` flags of a command that can use any node of the cluster.
pub(crate) fn node_args() -> [Arg; 2] {
    let host = Arg::new("host").long("host").value_name("HOST").default_value("127.0.0.1");
    let port = Arg::new("port").long("port").value_name("PORT").env("KVORUM_PORT");
    [
        host.global(true).help("Host of any node of the cluster"),
        port.global(true)
            .help("The node's client port")
            .value_parser(value_parser!(u16).range(1..))
            .default_value("6379"),
    ]
}

/// Connects to the first of the host's addresses that answers.
fn connect_any(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut refused = io::Error::new(ErrorKind::NotFound, "the host has no address");
    for address in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, REPLY_TIMEOUT) {
            Ok(stream) => return Ok(stream),
            Err(why) => refused = why,
        }
    }
    Err(refused)
}

/// The client password. An empty variable counts as unset.
fn password() -> Option<String> {
    std::env::var("KVORUM_REQUIREPASS").ok().filter(|password| !password.is_empty())
}

/// Formats an error reply, with advice for authentication errors.
fn explain_error(reply: &[u8]) -> String {
    let reply = String::from_utf8_lossy(reply);
    let margin = password().and_then(|password| invisible_chars::describe(password.as_bytes()));
    let margin = margin.map_or(String::new(), |margin| format!(", and {margin}"));
    match reply.split(' ').next() {
        Some("NOAUTH") => format!("{reply} Give the password in KVORUM_REQUIREPASS."),
        Some("WRONGPASS") => format!("{reply} It was taken from KVORUM_REQUIREPASS{margin}."),
        _ => reply.into_owned(),
    }
}

/// Rewords a timeout, which the system reports as an unavailable resource.
pub(crate) fn explain_timeout(why: io::Error, timeout: Duration) -> io::Error {
    match why.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            let text = format!("no answer within {} s", timeout.as_secs_f32());
            io::Error::new(ErrorKind::TimedOut, text)
        }
        _ => why,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_include_advice() {
        let silent = explain_timeout(ErrorKind::WouldBlock.into(), Duration::from_secs(2));
        assert_eq!(silent.to_string(), "no answer within 2 s");
        let locked = explain_error(b"NOAUTH Authentication required.");
        assert!(locked.ends_with("required. Give the password in KVORUM_REQUIREPASS."), "{locked}");
        assert_eq!(explain_error(b"ERR no"), "ERR no");
    }
}
