//! A minimal HTTP/1.1 client for the admin port: one request per connection.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};

use super::single_node::WITHIN;

/// A response whose body is text.
#[derive(Debug)]
pub(crate) struct HttpResponse {
    pub(crate) status: u16,
    /// The status line and the headers.
    pub(crate) head: String,
    pub(crate) body: String,
}

impl HttpResponse {
    /// The value of a series in Prometheus's format, given with its labels.
    pub(crate) fn metric(&self, series: &str) -> Option<f64> {
        self.body
            .lines()
            .find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
    }
}

/// Connects, with a timeout for reads.
pub(crate) fn connect(address: impl Into<SocketAddr>) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(address.into())?;
    stream.set_read_timeout(Some(WITHIN))?;
    Ok(stream)
}

/// Sends `head`, which is a request line and headers, and `body`. Reads until the node closes.
pub(crate) fn exchange(
    mut stream: impl Read + Write,
    head: &str,
    body: &str,
) -> io::Result<HttpResponse> {
    let length = body.len();
    let request = format!("{head}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n{body}");
    // A node that rejects a request may close before it has read all of it.
    let sent = stream.write_all(request.as_bytes());
    let mut text = Vec::new();
    let outcome = sent.and(stream.read_to_end(&mut text));
    let text = String::from_utf8(text).map_err(io::Error::other)?;
    let parse = || {
        let (head, body) = text.split_once("\r\n\r\n")?;
        let status = head.split(' ').nth(1)?.parse().ok()?;
        Some(HttpResponse { status, head: head.to_owned(), body: body.to_owned() })
    };
    parse().ok_or_else(|| io::Error::other(format!("no response ({outcome:?}): {text}")))
}

/// Gets `path` from a port of the loopback address.
pub(crate) fn get(port: u16, path: &str) -> io::Result<HttpResponse> {
    let head = format!("GET {path} HTTP/1.1\r\nHost: 127.0.0.1:{port}");
    exchange(connect(([127, 0, 0, 1], port))?, &head, "")
}
