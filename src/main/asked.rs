//! A connection to a node on which one request at a time is asked, for the tools of the command
//! line, and what they say when there is no answer.

use std::io::{self, ErrorKind, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::time::Duration;

use clap::{Arg, value_parser};
use kvorum::base::margin;
use kvorum::resp::decode::decode;
use kvorum::resp::nested::Nested;
use kvorum::resp::reply::Protocol;

/// How long the node may take for one answer.
const ANSWER_MAX: Duration = Duration::from_secs(10);

/// Longest reply that is read.
const REPLY_SIZE_MAX: usize = 1 << 20;

/// The connection.
pub(crate) struct Asked(TcpStream);

impl Asked {
    /// Connects, and gives the password of `KVORUM_REQUIREPASS` if there is one.
    ///
    /// # Errors
    /// Nobody answers there, or the password is not taken.
    pub(crate) fn connect(host: &str, port: u16) -> io::Result<Asked> {
        let stream = reach(host, port).map_err(|why| told(why, ANSWER_MAX))?;
        stream.set_read_timeout(Some(ANSWER_MAX))?;
        stream.set_write_timeout(Some(ANSWER_MAX))?;
        let mut node = Asked(stream);
        if let Some(password) = password() {
            node.ask(&["AUTH", &password])?;
        }
        Ok(node)
    }

    /// The same connection, for what may take so much longer.
    ///
    /// # Errors
    /// It has broken.
    pub(crate) fn patient(self, longer: Duration) -> io::Result<Asked> {
        self.0.set_read_timeout(Some(ANSWER_MAX + longer))?;
        Ok(self)
    }

    /// Whether the node runs on this machine, as its address tells.
    pub(crate) fn is_on_this_machine(&self) -> bool {
        self.0.peer_addr().is_ok_and(|address| address.ip().is_loopback())
    }

    /// The answer to a request.
    ///
    /// # Errors
    /// The connection broke, or the answer is an error.
    pub(crate) fn ask(&mut self, words: &[&str]) -> io::Result<Nested> {
        self.exchange(words).map_err(|why| told(why, ANSWER_MAX))
    }

    fn exchange(&mut self, words: &[&str]) -> io::Result<Nested> {
        let mut request = format!("*{}\r\n", words.len());
        words.iter().for_each(|word| request += &format!("${}\r\n{word}\r\n", word.len()));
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
                Some((Nested::Error(text), _)) => return Err(io::Error::other(refusal(&text))),
                Some((reply, _)) => return Ok(reply),
                None => {}
            }
        }
        Err(io::Error::new(ErrorKind::InvalidData, "the answer does not end"))
    }
}

/// How a command is told the node to ask, where any of the cluster will do.
pub(crate) fn any_node() -> [Arg; 2] {
    let host = Arg::new("host").long("host").value_name("HOST").default_value("127.0.0.1");
    let port = Arg::new("port").long("port").value_name("PORT").env("KVORUM_PORT");
    [
        host.global(true).help("Where any node of the cluster listens"),
        port.global(true)
            .help("The node's port for clients")
            .value_parser(value_parser!(u16).range(1..))
            .default_value("6379"),
    ]
}

/// Connects to the first of the host's addresses that answers.
fn reach(host: &str, port: u16) -> io::Result<TcpStream> {
    let mut refused = io::Error::new(ErrorKind::NotFound, "the host has no address");
    for address in (host, port).to_socket_addrs()? {
        match TcpStream::connect_timeout(&address, ANSWER_MAX) {
            Ok(stream) => return Ok(stream),
            Err(why) => refused = why,
        }
    }
    Err(refused)
}

/// The password to give; an empty variable is none.
fn password() -> Option<String> {
    std::env::var("KVORUM_REQUIREPASS").ok().filter(|password| !password.is_empty())
}

/// An error reply, and what helps against it.
fn refusal(reply: &[u8]) -> String {
    let reply = String::from_utf8_lossy(reply);
    let margin = password().and_then(|password| margin::told(password.as_bytes()));
    let margin = margin.map_or(String::new(), |margin| format!(", and {margin}"));
    match reply.split(' ').next() {
        Some("NOAUTH") => format!("{reply} Give the password in KVORUM_REQUIREPASS."),
        Some("WRONGPASS") => format!("{reply} It was taken from KVORUM_REQUIREPASS{margin}."),
        _ => reply.into_owned(),
    }
}

/// An error as people need it: the system says of a silent node that a resource is unavailable.
pub(crate) fn told(why: io::Error, patience: Duration) -> io::Error {
    match why.kind() {
        ErrorKind::WouldBlock | ErrorKind::TimedOut => {
            let text = format!("no answer within {} s", patience.as_secs_f32());
            io::Error::new(ErrorKind::TimedOut, text)
        }
        _ => why,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_tell_what_to_do() {
        let silent = told(ErrorKind::WouldBlock.into(), Duration::from_secs(2));
        assert_eq!(silent.to_string(), "no answer within 2 s");
        let locked = refusal(b"NOAUTH Authentication required.");
        assert!(locked.ends_with("required. Give the password in KVORUM_REQUIREPASS."), "{locked}");
        assert_eq!(refusal(b"ERR no"), "ERR no");
    }
}
