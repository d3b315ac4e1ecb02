//! SETs that come by chance at a steady rate, whenever their replies do: what many independent
//! programs send.
//!
//! ```text
//! steady_load PORT CLIENTS REQUESTS_A_SECOND REQUESTS [WAIT]
//! ```
//!
//! It never sleeps, so it takes a core. A request's time counts from when it was due. Prints the
//! rate that was reached, and the percentiles 50, 99 and 99.9 in microseconds. With a `WAIT` above
//! 0, each SET is followed by a WAIT for so many replicas.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::{Duration, Instant};

const OK: &[u8] = b"+OK\r\n";
const KEYS: u32 = 100_000;

fn connect(port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect(("127.0.0.1", port))?;
    stream.set_nodelay(true)?;
    stream.set_nonblocking(true)?;
    Ok(stream)
}

/// Whether the replies have come, which have `size` bytes.
fn is_answered(mut stream: &TcpStream, size: usize) -> io::Result<bool> {
    let mut reply = [0; 256];
    match stream.peek(&mut reply) {
        Ok(length) if length < size && reply.starts_with(OK) => Ok(false),
        Ok(length) if length == size && reply.starts_with(OK) => {
            Ok(stream.read(&mut reply)? == size)
        }
        Ok(length) => Err(io::Error::other(format!("answered {}", reply[..length].escape_ascii()))),
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(false),
        Err(error) => Err(error),
    }
}

fn main() -> io::Result<()> {
    let usage =
        || io::Error::other("usage: steady_load PORT CLIENTS REQUESTS_A_SECOND REQUESTS [WAIT]");
    let numbers: Option<Vec<u32>> = std::env::args().skip(1).map(|arg| arg.parse().ok()).collect();
    let Some(&[port, clients @ (1..), rate @ (1..), requests @ (1..), ref wait @ ..]) =
        numbers.as_deref()
    else {
        return Err(usage());
    };
    let (wait, reply_size) = match wait {
        [] | [0] => (String::new(), OK.len()),
        [count] => (format!("WAIT {count} 0\r\n"), OK.len() + ":1\r\n".len()),
        _ => return Err(usage()),
    };
    let port = u16::try_from(port).map_err(|_| usage())?;
    let mut idle: VecDeque<_> = (0..clients).map(|_| connect(port)).collect::<io::Result<_>>()?;
    let (mut asking, mut took) = (VecDeque::new(), Vec::<Duration>::new());
    let (began, value) = (Instant::now(), "x".repeat(64));
    let mut due = began;
    while took.len() < requests as usize {
        if Instant::now() >= due
            && let Some(mut stream) = idle.pop_front()
        {
            let key = fastrand::u32(..KEYS);
            let set =
                format!("*3\r\n$3\r\nSET\r\n$16\r\nkey:{key:012}\r\n$64\r\n{value}\r\n{wait}");
            stream.write_all(set.as_bytes())?;
            asking.push_back((stream, due));
            due += Duration::from_secs_f64(-(1.0 - fastrand::f64()).ln() / f64::from(rate));
        }
        // Replies come in about the order of their requests.
        while let Some((stream, since)) = asking.front()
            && is_answered(stream, reply_size)?
        {
            took.push(since.elapsed());
            idle.extend(asking.pop_front().map(|(stream, _)| stream));
        }
    }
    let reached = took.len() as f64 / began.elapsed().as_secs_f64();
    took.sort_unstable();
    let [p50, p99, p999] = [500, 990, 999].map(|rank| took[took.len() * rank / 1_000].as_micros());
    println!("{reached:.0} {p50} {p99} {p999}");
    Ok(())
}
