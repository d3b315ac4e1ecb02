//! The replica's side of Redis's replication handshake.
//!
//! ```text
//!  PSYNC ? -1         ──▶ +FULLRESYNC id offset │ $size RDB, or $EOF:mark RDB mark │ commands …
//!  PSYNC id offset+1  ──▶ +CONTINUE [id] │ commands …            or +FULLRESYNC as above
//! ```
//!
//! While it prepares the snapshot, the primary sends bare newlines.

use std::io::{self, BufRead, Read, Write};

use super::connection::Requester;
use super::{parse_number, printable};
use kvorum_net::resp_connection::{RespConnection, closed};

const LINE_SIZE_MAX: u64 = 1 << 10;
const MARK_SIZE: usize = 40;

/// A primary's answer to PSYNC.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum SyncAnswer {
    /// A snapshot follows, which stands for this offset of the stream with this id.
    Full { id: String, offset: u64 },
    /// The stream goes on, perhaps under a new id.
    Continue { id: Option<String> },
    /// The server does not let this client replicate, for this reason.
    Forbidden(String),
}

/// How the end of a snapshot is known.
pub(super) enum SnapshotEnd {
    Size(u64),
    Mark(Vec<u8>),
}

/// Sends PSYNC. `from` is a stream's id, and the number of its bytes that are here.
pub(super) fn request_sync(
    connection: &mut RespConnection,
    from: Option<(&str, u64)>,
) -> io::Result<SyncAnswer> {
    // Older servers reject these. Valkey 9 sends field expiry only to a replica of its version.
    connection.ask(&[b"REPLCONF", b"capa", b"eof", b"capa", b"psync2"])?;
    connection.ask(&[b"REPLCONF", b"version", b"9.0.0"])?;
    let (id, next) = from.map_or(("?", "-1".into()), |(id, offset)| (id, (offset + 1).to_string()));
    connection.send(&[b"PSYNC", id.as_bytes(), next.as_bytes()]);
    connection.flush()?;
    let line = printable(&read_line(connection)?);
    let unexpected = || io::Error::other(format!("PSYNC was answered with {line}"));
    match line.split(' ').collect::<Vec<_>>()[..] {
        ["+FULLRESYNC", id, offset] => {
            let offset = offset.parse::<i64>().ok().and_then(|offset| offset.try_into().ok());
            Ok(SyncAnswer::Full { id: id.into(), offset: offset.ok_or_else(unexpected)? })
        }
        ["+CONTINUE"] if from.is_some() => Ok(SyncAnswer::Continue { id: None }),
        ["+CONTINUE", id] if from.is_some() => Ok(SyncAnswer::Continue { id: Some(id.into()) }),
        ["-ERR" | "-NOPERM", ..] => Ok(SyncAnswer::Forbidden(line[1..].to_owned())),
        _ => Err(unexpected()),
    }
}

/// The next line that is not empty, without its end.
fn read_line(connection: &mut RespConnection) -> io::Result<Vec<u8>> {
    loop {
        let (mut line, mut limited) = (Vec::new(), (&mut connection.frames).take(LINE_SIZE_MAX));
        if limited.read_until(b'\n', &mut line)? == 0 {
            return Err(closed());
        }
        if !line.trim_ascii().is_empty() {
            return Ok(line.trim_ascii().to_vec());
        }
    }
}

/// Waits until the snapshot begins.
pub(super) fn await_snapshot(connection: &mut RespConnection) -> io::Result<SnapshotEnd> {
    let line = read_line(connection)?;
    let mark = line.strip_prefix(b"$EOF:").filter(|mark| mark.len() == MARK_SIZE);
    let size = line.strip_prefix(b"$").and_then(parse_number).map(SnapshotEnd::Size);
    let end = mark.map(|mark| SnapshotEnd::Mark(mark.to_vec())).or(size);
    end.ok_or_else(|| io::Error::other(format!("no snapshot came, but {}", printable(&line))))
}

/// Copies the snapshot to `out`, with its mark if it has one.
pub(super) fn copy_snapshot(
    connection: &mut RespConnection,
    end: &SnapshotEnd,
    out: &mut impl Write,
) -> io::Result<()> {
    let mark = match end {
        SnapshotEnd::Mark(mark) => mark,
        SnapshotEnd::Size(size) => {
            let copied = io::copy(&mut (&mut connection.frames).take(*size), out)?;
            return if copied == *size { Ok(()) } else { Err(closed()) };
        }
    };
    // Nothing follows the mark until the replica acknowledges it.
    let mut tail = Vec::new();
    while tail != *mark {
        let bytes = connection.frames.fill_buf()?;
        let count = Some(bytes.len()).filter(|count| *count > 0).ok_or_else(closed)?;
        out.write_all(bytes)?;
        tail.extend_from_slice(&bytes[count.saturating_sub(MARK_SIZE)..]);
        tail.drain(..tail.len().saturating_sub(MARK_SIZE));
        connection.frames.consume(count);
    }
    Ok(())
}

/// Reports how much of the stream has arrived.
pub(super) fn acknowledge(connection: &mut RespConnection, offset: u64) -> io::Result<()> {
    connection.send(&[b"REPLCONF", b"ACK", offset.to_string().as_bytes()]);
    connection.flush()
}
