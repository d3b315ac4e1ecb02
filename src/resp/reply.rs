//! The reply encoder: writes RESP2 and RESP3 directly into the connection's output buffer.
//!
//! There is one method per reply type, so a command calls `null()` or `map(2)` and never checks the
//! client's protocol. Line ends are removed from error texts here, because a CR or LF in one would
//! let a value forge the next reply.
//!
//! The frequent replies (`ok`, `integer`, `bulk`, `null` and headers) check the buffer's capacity
//! once.

use std::num::NonZeroU32;

use bytes::BytesMut;

use crate::double;
use kvorum_base::unlikely;
use kvorum_base::wire::WireWrite;

/// Space for a tag, the longest integer and a line end.
const HEADER_SIZE_MAX: usize = 24;

/// A shorter string that fits the buffer is not checked against the size limit of its reply.
const UNCHECKED_SIZE_MAX: usize = 1 << 10;

/// The protocol version of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Protocol {
    /// The initial protocol of every connection.
    #[default]
    Resp2,
    /// After `HELLO 3`.
    Resp3,
}

/// An encoder that appends replies to a buffer.
#[derive(Debug, Default)]
pub struct Reply {
    /// The encoded bytes.
    pub bytes: BytesMut,
    /// The protocol in which they are encoded.
    pub protocol: Protocol,
    /// Beyond this size, strings may be left out, so the caller must discard a longer reply.
    pub size_max: Option<NonZeroU32>,
}

impl Reply {
    /// An empty encoder for `protocol`.
    pub fn new(protocol: Protocol) -> Reply {
        Reply { bytes: BytesMut::new(), protocol, size_max: None }
    }

    /// Whether it has outgrown its `size_max`.
    pub fn is_too_large(&self) -> bool {
        self.size_max.is_some_and(|max| self.bytes.len() > max.get() as usize)
    }

    fn is_resp3(&self) -> bool {
        self.protocol == Protocol::Resp3
    }

    /// A tag, a number and a line end.
    #[inline(never)] // One copy for several hot callers.
    fn header(&mut self, tag: u8, number: i64) {
        // Most lengths and counts are small, and are written with a single store.
        match number {
            0..=9 => self.bytes.put(&[tag, digit(number), b'\r', b'\n']),
            10..=99 => {
                self.bytes.put(&[tag, digit(number / 10), digit(number % 10), b'\r', b'\n']);
            }
            100..=999 => {
                let (hundreds, tens) = (digit(number / 100), digit(number / 10 % 10));
                self.bytes.put(&[tag, hundreds, tens, digit(number % 10), b'\r', b'\n']);
            }
            1_000..=9_999_999_999_999 => self.long_header(tag, number),
            _ => self.any_header(tag, number),
        }
    }

    #[cold]
    fn any_header(&mut self, tag: u8, number: i64) {
        self.line(tag, itoa::Buffer::new().format(number).as_bytes());
    }

    /// Writes the header for a number of up to 13 digits, assembling the line in a register.
    #[inline(never)] // Keeps its hot caller short.
    fn long_header(&mut self, tag: u8, mut number: i64) {
        let (mut line, mut end) = (u128::from(u16::from_le_bytes(*b"\r\n")), self.bytes.len() + 3);
        while number > 0 {
            line = line << 8 | u128::from(digit(number % 10));
            (number, end) = (number / 10, end + 1);
        }
        self.bytes.put(&(line << 8 | u128::from(tag)).to_le_bytes());
        self.bytes.truncate(end);
    }

    /// `+OK`.
    #[inline]
    pub fn ok(&mut self) {
        self.bytes.put(b"+OK\r\n");
    }

    /// `+QUEUED`.
    #[inline]
    pub fn queued(&mut self) {
        self.bytes.put(b"+QUEUED\r\n");
    }

    /// A status line; `text` has no line ends.
    pub fn simple(&mut self, text: &str) {
        debug_assert!(!text.contains(['\r', '\n']));
        self.line(b'+', text.as_bytes());
    }

    /// An error line: code and text, without the leading `-`. Leading and trailing line ends are
    /// dropped, and others become spaces.
    #[cold]
    pub fn error(&mut self, text: impl AsRef<[u8]>) {
        self.sanitized_line(b'-', trim_line_ends(text.as_ref()));
    }

    /// A status line from a script: arbitrary bytes, with line ends replaced by spaces.
    pub fn status(&mut self, text: &[u8]) {
        self.sanitized_line(b'+', text);
    }

    /// A tag and an untrusted text, with line ends replaced by spaces.
    fn sanitized_line(&mut self, tag: u8, text: &[u8]) {
        self.bytes.put_u8(tag);
        let start = self.bytes.len();
        self.bytes.put(text);
        for byte in &mut self.bytes[start..] {
            if is_line_end(*byte) {
                *byte = b' ';
            }
        }
        self.bytes.put(b"\r\n");
    }

    /// An integer.
    #[inline]
    pub fn integer(&mut self, number: i64) {
        self.header(b':', number);
    }

    /// A bulk string.
    #[inline(never)] // One copy for several hot callers.
    pub fn bulk(&mut self, bytes: &[u8]) {
        let size = bytes.len() + HEADER_SIZE_MAX + 2;
        if unlikely!(size > UNCHECKED_SIZE_MAX.min(self.bytes.capacity() - self.bytes.len())) {
            if self.is_too_large() {
                return self.null();
            }
            self.bytes.reserve(size);
        }
        self.header(b'$', bytes.len() as i64);
        self.bytes.put(bytes);
        self.bytes.put(b"\r\n");
    }

    /// Null: `$-1` or `_`.
    #[inline]
    pub fn null(&mut self) {
        self.bytes.put(if self.is_resp3() { b"_\r\n".as_slice() } else { b"$-1\r\n" });
    }

    /// A null array: `*-1` or `_`.
    pub fn null_array(&mut self) {
        self.bytes.put(if self.is_resp3() { b"_\r\n".as_slice() } else { b"*-1\r\n" });
    }

    /// The header of an array; `len` replies follow.
    #[inline]
    pub fn array(&mut self, len: usize) {
        self.header(b'*', len as i64);
    }

    /// The header of a map of `len` pairs (in RESP2 a flat array); `2 * len` replies follow.
    pub fn map(&mut self, len: usize) {
        if self.is_resp3() {
            self.header(b'%', len as i64);
        } else {
            self.header(b'*', 2 * len as i64);
        }
    }

    /// The header of a set (in RESP2 an array).
    pub fn set(&mut self, len: usize) {
        self.header(if self.is_resp3() { b'~' } else { b'*' }, len as i64);
    }

    /// The header of an out-of-band push (in RESP2 an array).
    pub fn push(&mut self, len: usize) {
        self.header(if self.is_resp3() { b'>' } else { b'*' }, len as i64);
    }

    /// A double (in RESP2 a bulk string), as Redis prints it: see [`double::format`].
    pub fn double(&mut self, number: f64) {
        self.double_text(&double::format(number));
    }

    /// A double that the caller has formatted (in RESP2 a bulk string).
    pub fn double_text(&mut self, text: &[u8]) {
        if self.is_resp3() {
            self.line(b',', text);
        } else {
            self.bulk(text);
        }
    }

    /// A big number, given as its digits (in RESP2 a bulk string). Scripts can pass arbitrary
    /// bytes, so line ends become spaces.
    pub fn big_number(&mut self, digits: impl AsRef<[u8]>) {
        let digits = digits.as_ref();
        if self.is_resp3() {
            return self.sanitized_line(b'(', digits);
        }
        self.bulk(digits);
        let end = self.bytes.len() - 2;
        for byte in &mut self.bytes[end - digits.len()..end] {
            if is_line_end(*byte) {
                *byte = b' ';
            }
        }
    }

    /// A boolean (in RESP2 0 or 1).
    pub fn boolean(&mut self, flag: bool) {
        if self.is_resp3() {
            self.bytes.put(if flag { b"#t\r\n".as_slice() } else { b"#f\r\n" });
        } else {
            self.integer(i64::from(flag));
        }
    }

    /// Human-readable text (in RESP2 a bulk string), as `INFO` and `CLIENT LIST` return it.
    pub fn verbatim(&mut self, text: &str) {
        self.verbatim_as(b"txt", text.as_bytes());
    }

    /// A verbatim string with a three-letter format. A format of another length is truncated or
    /// padded with spaces.
    pub fn verbatim_as(&mut self, format: &[u8], text: &[u8]) {
        if self.is_resp3() {
            self.header(b'=', text.len() as i64 + 4);
            for at in 0..3 {
                self.bytes.put_u8(format.get(at).copied().unwrap_or(b' '));
            }
            self.bytes.put_u8(b':');
            self.bytes.put(text);
            self.bytes.put(b"\r\n");
        } else {
            self.bulk(text);
        }
    }

    /// A tag, a short text and a line end.
    fn line(&mut self, tag: u8, text: &[u8]) {
        let end = 1 + text.len();
        if end + 2 <= HEADER_SIZE_MAX {
            // A short line is assembled first and appended in one call.
            let mut line = [tag; HEADER_SIZE_MAX];
            line[1..end].copy_from_slice(text);
            line[end..end + 2].copy_from_slice(b"\r\n");
            return self.bytes.put(&line[..end + 2]);
        }
        self.bytes.reserve(end + 2);
        self.bytes.put_u8(tag);
        self.bytes.put(text);
        self.bytes.put(b"\r\n");
    }
}

/// The character of a digit from 0 to 9.
fn digit(number: i64) -> u8 {
    b'0' + number as u8
}

fn is_line_end(byte: u8) -> bool {
    matches!(byte, b'\r' | b'\n')
}

/// `text` without leading and trailing line ends.
pub(crate) fn trim_line_ends(mut text: &[u8]) -> &[u8] {
    while let [first, rest @ ..] = text
        && is_line_end(*first)
    {
        text = rest;
    }
    while let [rest @ .., last] = text
        && is_line_end(*last)
    {
        text = rest;
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The output of `write` in RESP2 and in RESP3.
    fn encode_both(write: impl Fn(&mut Reply)) -> [String; 2] {
        [Protocol::Resp2, Protocol::Resp3].map(|protocol| {
            let mut reply = Reply::new(protocol);
            write(&mut reply);
            String::from_utf8(reply.bytes.to_vec()).unwrap()
        })
    }

    fn assert_both(write: impl Fn(&mut Reply), expected: &str) {
        assert_eq!(encode_both(write), [expected, expected]);
    }

    #[test]
    fn common_types_encode_alike_in_both_protocols() {
        assert_both(Reply::ok, "+OK\r\n");
        assert_both(|reply| reply.simple("PONG"), "+PONG\r\n");
        assert_both(|reply| reply.error("ERR no"), "-ERR no\r\n");
        assert_both(|reply| reply.bulk(b""), "$0\r\n\r\n");
        assert_both(|reply| reply.bulk(b"a\r\nb"), "$4\r\na\r\nb\r\n");
        assert_both(|reply| reply.bulk(&[b'x'; 10]), "$10\r\nxxxxxxxxxx\r\n");
        assert_both(|reply| reply.array(0), "*0\r\n");
        assert_both(|reply| reply.array(1_048_576), "*1048576\r\n");
    }

    #[test]
    fn integers_of_every_length_encode() {
        let powers = (0..19).map(|power| 10i64.pow(power));
        let around = powers.flat_map(|ten| [ten - 1, ten, ten + 1, -ten]);
        for number in around.chain([i64::MIN, i64::MAX, -1, -9, -10, 255, 256]) {
            assert_both(|reply| reply.integer(number), &format!(":{number}\r\n"));
        }
    }

    #[test]
    fn resp3_types_downgrade_to_resp2() {
        for (actual, expected) in [
            (encode_both(Reply::null), ["$-1\r\n", "_\r\n"]),
            (encode_both(Reply::null_array), ["*-1\r\n", "_\r\n"]),
            (encode_both(|reply| reply.map(7)), ["*14\r\n", "%7\r\n"]),
            (encode_both(|reply| reply.set(7)), ["*7\r\n", "~7\r\n"]),
            (encode_both(|reply| reply.push(3)), ["*3\r\n", ">3\r\n"]),
            (encode_both(|reply| reply.boolean(true)), [":1\r\n", "#t\r\n"]),
            (encode_both(|reply| reply.boolean(false)), [":0\r\n", "#f\r\n"]),
            (encode_both(|reply| reply.double(3.1)), ["$3\r\n3.1\r\n", ",3.1\r\n"]),
            (encode_both(|reply| reply.double(f64::INFINITY)), ["$3\r\ninf\r\n", ",inf\r\n"]),
            (encode_both(|reply| reply.double(-1e20)), ["$6\r\n-1e+20\r\n", ",-1e+20\r\n"]),
            (encode_both(|reply| reply.big_number("-123")), ["$4\r\n-123\r\n", "(-123\r\n"]),
            (encode_both(|reply| reply.verbatim("hi")), ["$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"]),
            (
                encode_both(|reply| reply.verbatim_as(b"m", b"hi")),
                ["$2\r\nhi\r\n", "=6\r\nm  :hi\r\n"],
            ),
            (encode_both(|reply| reply.big_number("1\r\n")), ["$3\r\n1  \r\n", "(1  \r\n"]),
        ] {
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn an_error_cannot_forge_a_reply() {
        assert_both(|reply| reply.error("ERR a\r\n+OK\r\n"), "-ERR a  +OK\r\n");
        assert_both(|reply| reply.error("\r\n\r\n"), "-\r\n");
        assert_both(|reply| reply.status(b"a\r\n"), "+a  \r\n");
    }

    #[test]
    fn replies_are_concatenated() {
        assert_both(
            |reply| {
                reply.error("E\n");
                reply.array(2);
                reply.integer(10);
                reply.bulk(b"x");
                reply.error("A\nB");
            },
            "-E\r\n*2\r\n:10\r\n$1\r\nx\r\n-A B\r\n",
        );
    }

    #[test]
    fn reply_beyond_its_limit_takes_no_further_long_strings() {
        let mut reply = Reply { size_max: NonZeroU32::new(100_000), ..Reply::default() };
        (0..1_000).for_each(|_| reply.bulk(&[0; 10_000]));
        assert!(reply.is_too_large() && reply.bytes.len() < 120_000, "{}", reply.bytes.len());
    }
}
