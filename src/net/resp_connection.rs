//! A blocking, pipelining RESP2 connection, and the reader of frames under it.

use std::io::{self, BufRead, ErrorKind, Read};

use bytes::Bytes;

use kvorum_resp::decode::ReplyDecoder;
use kvorum_resp::reply::Protocol;
use kvorum_resp::value::RespValue;

use super::blocking::BlockingStream;

/// The library name by which a node knows the transfer tools.
pub const LIBRARY_NAME: &str = "kvorum";

const READ_SIZE: usize = 64 << 10;

/// A connection to Redis or to a node.
pub struct RespConnection {
    pub frames: FrameReader<BlockingStream>,
    /// Requests that have not been written.
    unsent: Vec<u8>,
}

impl RespConnection {
    pub fn new(stream: BlockingStream) -> RespConnection {
        RespConnection { frames: FrameReader::new(stream), unsent: Vec::new() }
    }

    pub fn stream(&mut self) -> &mut BlockingStream {
        &mut self.frames.reader
    }

    /// Queues a request.
    pub fn send_request(&mut self, args: &[impl AsRef<[u8]>]) {
        put_request(&mut self.unsent, args);
    }

    /// Queues requests that are already encoded.
    pub fn send_encoded(&mut self, requests: &[u8]) {
        self.unsent.extend_from_slice(requests);
    }

    /// Writes the queued requests.
    pub fn flush(&mut self) -> io::Result<()> {
        let written = self.frames.reader.send(&self.unsent);
        self.unsent.clear();
        written
    }

    /// Writes the queued requests, and returns the oldest reply, even if it is an error.
    pub fn receive_reply(&mut self) -> io::Result<RespValue> {
        if !self.unsent.is_empty() {
            self.flush()?;
        }
        let reply = self.frames.next_frame().and_then(|frame| frame.ok_or_else(closed));
        reply.map_err(|why| self.explain_other_port(why))
    }

    /// Rewords a failure of the first reply that suggests another of a node's ports.
    fn explain_other_port(&self, why: io::Error) -> io::Error {
        let text = match (why.kind(), self.frames.buffered()) {
            _ if self.frames.consumed() > 0 => return why,
            (ErrorKind::InvalidData, reply) if reply.starts_with(b"HTTP/") => {
                "this is an HTTP port, such as the admin port; use the client port"
            }
            (ErrorKind::UnexpectedEof | ErrorKind::ConnectionReset, []) => {
                "the connection was closed without a reply; if this is the peer port, use the \
                 client port, by default 10000 lower"
            }
            _ => return why,
        };
        io::Error::new(why.kind(), text)
    }
}

/// The error when the server has closed the connection.
pub fn closed() -> io::Error {
    io::Error::new(ErrorKind::UnexpectedEof, "the connection was closed")
}

/// Splits a byte stream into RESP frames. Its buffer grows only with the bytes that arrive.
pub struct FrameReader<R> {
    reader: R,
    /// `buffer[start..end]` is unread.
    buffer: Vec<u8>,
    start: usize,
    end: usize,
    decoder: ReplyDecoder,
    consumed: u64,
    /// A larger frame is an error.
    pub frame_size_max: usize,
}

impl<R: Read> FrameReader<R> {
    pub fn new(reader: R) -> FrameReader<R> {
        let (buffer, decoder) = (vec![0; READ_SIZE], ReplyDecoder::default());
        FrameReader {
            reader,
            buffer,
            start: 0,
            end: 0,
            decoder,
            consumed: 0,
            frame_size_max: usize::MAX,
        }
    }

    /// The number of bytes that were returned.
    pub fn consumed(&self) -> u64 {
        self.consumed
    }

    /// The bytes that have arrived, but were not returned.
    pub fn buffered(&self) -> &[u8] {
        &self.buffer[self.start..self.end]
    }

    /// Reads once more. Returns `false` at the end of the input.
    pub fn read_more(&mut self) -> io::Result<bool> {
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
    pub fn next_frame(&mut self) -> io::Result<Option<RespValue>> {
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
            if unread.len() >= self.frame_size_max {
                return Err(io::Error::new(ErrorKind::InvalidData, "the reply is too long"));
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
pub fn put_request(out: &mut Vec<u8>, args: &[impl AsRef<[u8]>]) {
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
