//! A server that parses nothing: it answers `+OK` to each request, and keeps nothing.
//!
//! What it takes is what the kernel takes for the requests, so no server with a `recv` and a `send`
//! for each batch can do more. It tells requests by one byte, which no key or value of its load may
//! have: `*` or, where a connection begins with an inline request, the line end.
//!
//! ```text
//! bare_server PORT
//! ```

use std::io::{self, Read, Write};
use std::net::SocketAddr;

use mio::net::{TcpListener, TcpStream};
use mio::{Events, Interest, Poll, Token};

const OK: &[u8] = b"+OK\r\n";
const LISTENER: Token = Token(usize::MAX);
const READ_SIZE: usize = 64 << 10;

struct Client {
    stream: TcpStream,
    /// The byte that each of its requests has once.
    sign: Option<u8>,
}

impl Client {
    /// Answers what has come with the front of `replies`. An error ends the connection, and so do
    /// replies that the socket does not take at once.
    fn answer(&mut self, input: &mut [u8], replies: &[u8]) -> io::Result<()> {
        loop {
            let read = match self.stream.read(input) {
                Ok(0) => return Err(io::ErrorKind::UnexpectedEof.into()),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                read => read?,
            };
            let sign = *self.sign.get_or_insert(if input[0] == b'*' { b'*' } else { b'\n' });
            let requests = memchr::memchr_iter(sign, &input[..read]).count();
            self.stream.write_all(&replies[..requests * OK.len()])?;
            if read < input.len() {
                return Ok(());
            }
        }
    }
}

fn main() -> io::Result<()> {
    let port = std::env::args().nth(1).and_then(|port| port.parse().ok());
    let port: u16 = port.ok_or_else(|| io::Error::other("usage: bare_server PORT"))?;
    let mut listener = TcpListener::bind(SocketAddr::from(([127, 0, 0, 1], port)))?;
    let (mut poll, mut events) = (Poll::new()?, Events::with_capacity(1024));
    poll.registry().register(&mut listener, LISTENER, Interest::READABLE)?;
    let (mut input, replies) = (vec![0; READ_SIZE], OK.repeat(READ_SIZE));
    let mut clients: Vec<Option<Client>> = Vec::new();
    loop {
        match poll.poll(&mut events, None) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            polled => polled?,
        }
        for event in &events {
            if event.token() == LISTENER {
                while let Ok((mut stream, _)) = listener.accept() {
                    stream.set_nodelay(true)?;
                    let token = Token(clients.len());
                    poll.registry().register(&mut stream, token, Interest::READABLE)?;
                    clients.push(Some(Client { stream, sign: None }));
                }
            } else {
                clients[event.token().0].take_if(|one| one.answer(&mut input, &replies).is_err());
            }
        }
    }
}
