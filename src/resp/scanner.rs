//! The request scanner: an incremental parser from client bytes to argument ranges, without
//! copying.
//!
//! Each call receives the whole unfinished request and resumes where the last one stopped, so the
//! work is linear however the bytes are split. The scanner stores only offsets (and the unescaped
//! words of an inline request), and reserves no memory for sizes that a header merely declares.
//!
//! ```text
//!            '*'                    N > 0                    N bulks read
//!  request ───────▶ count line ───────────────▶ bulks ─────────────────────▶ complete
//!     │                 │ N ≤ 0                  ▲  │ '$' len, bytes, CRLF     ▲
//!     │ any other byte  └──────────────┐         └──┘                         │
//!     └───────────────▶ inline line ───┴──────────────────────────────────────┘
//! ```
//!
//! It follows Redis 7.2 byte for byte, except for four stricter rules that affect no real client:
//!
//! - A bulk must be followed by CRLF. Redis skips two bytes unchecked, so a wrong length misframes
//!   the next request.
//! - A CR in a header line must be followed by LF.
//! - A line over the limit is rejected even if its end arrived in the same read.
//! - A request has at most [`REQUEST_ARGUMENTS_MAX`] arguments (Redis's limit before 7.0).

use std::fmt;
use std::ops::Range;

use smallvec::SmallVec;

use crate::inline::{self, ArgRanges};
use crate::reply::Reply;
use kvorum_base::limits::{
    INLINE_SIZE_MAX, QUERY_BUFFER_MAX, REQUEST_ARGUMENTS_MAX, VALUE_SIZE_MAX,
};

/// Maximum number of arguments before the client has authenticated.
const UNAUTHENTICATED_ARGUMENTS_MAX: usize = 10;
/// Longest bulk before the client has authenticated, in bytes.
const UNAUTHENTICATED_BULK_MAX: usize = 16 << 10;
/// Capacity for ranges (and for inline bytes) that is retained between requests. A larger buffer is
/// freed.
const RETAINED_CAPACITY_MAX: usize = 4 << 10;
/// The lowest cap on the result of [`RequestScanner::needed`], in bytes.
const NEEDED_STEP: usize = 64 << 10;
/// Maximum digits on the fast path: too few to overflow, and enough for every length that Redis
/// allows.
const FAST_DIGITS_MAX: usize = 9;

// Ranges are 32-bit, which halves the memory of a long request.
const _: () = assert!(QUERY_BUFFER_MAX <= u32::MAX as usize);
const _: () = assert!(REQUEST_ARGUMENTS_MAX <= u32::MAX as usize);

/// Size limits of one request. They may change between two calls of [`RequestScanner::scan`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RequestLimits {
    /// Maximum number of arguments.
    pub arguments: usize,
    /// Longest argument in bytes: `proto-max-bulk-len`.
    pub bulk: usize,
    /// Longest inline request, and longest header line, in bytes without the line end.
    pub inline: usize,
    /// Longest request in bytes, headers included; capped at [`QUERY_BUFFER_MAX`].
    pub request: usize,
    /// Whether the client has authenticated. If not, it is limited to 10 arguments of 16 KiB, so
    /// that it cannot exhaust memory.
    pub authenticated: bool,
}

impl Default for RequestLimits {
    fn default() -> RequestLimits {
        RequestLimits {
            arguments: REQUEST_ARGUMENTS_MAX,
            bulk: VALUE_SIZE_MAX,
            inline: INLINE_SIZE_MAX,
            request: QUERY_BUFFER_MAX,
            authenticated: true,
        }
    }
}

impl RequestLimits {
    /// For a client that still has to authenticate.
    pub fn unauthenticated() -> RequestLimits {
        RequestLimits { authenticated: false, ..RequestLimits::default() }
    }

    /// The error, if any, for an argument of `len` bytes at `position`.
    #[inline]
    fn check_bulk(&self, position: usize, len: usize) -> Option<ProtocolError> {
        let unauthenticated_max =
            if self.authenticated { usize::MAX } else { UNAUTHENTICATED_BULK_MAX };
        if len > self.bulk {
            Some(ProtocolError::BulkLength)
        } else if len > unauthenticated_max {
            Some(ProtocolError::BulkUnauthenticated)
        } else if (position + 2).saturating_add(len) > self.request.min(QUERY_BUFFER_MAX) {
            Some(ProtocolError::Request)
        } else {
            None
        }
    }
}

/// A malformed request. The connection replies with the error and closes, because the rest of the
/// buffer cannot be framed. No part of the request was run.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ProtocolError {
    /// The argument count is not a number or is too large.
    Count,
    /// Too many arguments for an unauthenticated client.
    CountUnauthenticated,
    /// The count line is too long.
    CountLine,
    /// An argument starts with this byte instead of `$`.
    Bulk(u8),
    /// An argument's length is not a number or is too large.
    BulkLength,
    /// An argument is too long for an unauthenticated client.
    BulkUnauthenticated,
    /// The length line is too long.
    BulkLine,
    /// An argument is not followed by CRLF, so its length was wrong. Redis does not check this.
    BulkEnd,
    /// The inline request is too long.
    InlineLine,
    /// The inline request has unbalanced quotes.
    Quotes,
    /// The request exceeds the query buffer limit. Redis closes the connection without a reply.
    Request,
}

impl ProtocolError {
    /// Writes the error reply.
    pub fn reply(&self, reply: &mut Reply) {
        reply.error(self.text());
    }

    /// The error reply's code and text, in Redis's wording. The offending byte is included raw.
    pub fn text(&self) -> Vec<u8> {
        let mut text = b"ERR Protocol error: ".to_vec();
        text.extend_from_slice(match self {
            ProtocolError::Count => b"invalid multibulk length",
            ProtocolError::CountUnauthenticated => b"unauthenticated multibulk length",
            ProtocolError::CountLine => b"too big mbulk count string",
            ProtocolError::Bulk(_) => b"expected '$', got '",
            ProtocolError::BulkLength => b"invalid bulk length",
            ProtocolError::BulkUnauthenticated => b"unauthenticated bulk length",
            ProtocolError::BulkLine => b"too big bulk count string",
            ProtocolError::BulkEnd => b"expected CRLF after bulk",
            ProtocolError::InlineLine => b"too big inline request",
            ProtocolError::Quotes => b"unbalanced quotes in request",
            ProtocolError::Request => b"too big request",
        });
        if let ProtocolError::Bulk(byte) = self {
            text.extend_from_slice(&[*byte, b'\'']);
        }
        text
    }
}

impl fmt::Display for ProtocolError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&String::from_utf8_lossy(&self.text()))
    }
}

impl std::error::Error for ProtocolError {}

/// The arguments of the last complete request: ranges into the scanned buffer or, for an inline
/// request, into an unescaped copy. Valid until the next [`RequestScanner::scan`].
#[derive(Debug, Default)]
pub struct ScannedArgs {
    ranges: ArgRanges,
    /// The words of an inline request.
    text: Vec<u8>,
    /// Whether `ranges` point into `text`.
    inline: bool,
}

impl ScannedArgs {
    /// Whether the request was blank.
    pub fn is_empty(&self) -> bool {
        self.ranges.is_empty()
    }

    /// What [`ranges`](ScannedArgs::ranges) point into: the scanned `buffer`, or the inline words.
    pub fn source<'b>(&'b self, buffer: &'b [u8]) -> &'b [u8] {
        if self.inline { &self.text } else { buffer }
    }

    /// The arguments' byte ranges in their [`source`](ScannedArgs::source).
    pub fn ranges(&self) -> impl ExactSizeIterator<Item = Range<usize>> + '_ {
        self.ranges.iter().map(|&(start, end)| start as usize..end as usize)
    }

    /// The arguments; `buffer` is the one that was scanned.
    #[inline]
    pub fn slices<'b>(&'b self, buffer: &'b [u8]) -> SmallVec<&'b [u8], 8> {
        let mut slices = SmallVec::new();
        self.fill(buffer, &mut slices);
        slices
    }

    /// Appends the arguments to `slices`; `buffer` is the one that was scanned. (Cheaper than
    /// [`slices`](ScannedArgs::slices) on the hot path: the list is not moved.)
    #[inline]
    pub fn fill<'b>(&'b self, buffer: &'b [u8], slices: &mut SmallVec<&'b [u8], 8>) {
        let source = self.source(buffer);
        slices.reserve(self.ranges.len());
        for &(start, end) in &self.ranges {
            slices.push(&source[start as usize..end as usize]);
        }
    }

    fn clear(&mut self) {
        if self.ranges.capacity() > RETAINED_CAPACITY_MAX {
            self.ranges = ArgRanges::new();
        }
        if self.text.capacity() > RETAINED_CAPACITY_MAX {
            self.text = Vec::new();
        }
        self.ranges.clear();
        self.text.clear();
        self.inline = false;
    }
}

/// The incremental request parser of one connection.
#[derive(Debug, Default)]
pub struct RequestScanner {
    /// Offset of the first unparsed byte of the unfinished request.
    position: usize,
    /// There is no line end before this offset. It is ahead of `position` only within one line.
    searched: usize,
    /// Arguments still to come; 0 between requests and in the first line of one.
    remaining: usize,
    /// The length of the argument at `position`, once its header is read.
    bulk: Option<usize>,
    arguments: ScannedArgs,
}

impl RequestScanner {
    /// A scanner at the start of a request.
    pub fn new() -> RequestScanner {
        RequestScanner::default()
    }

    /// Continues scanning `buffer`, which starts at the first byte of the unfinished request and
    /// includes everything received since.
    ///
    /// - `Ok(IfHasTtl(consumed))`: a request is complete and available from
    ///   [`arguments`](Self::arguments). The caller runs it, then drops `consumed` bytes from the
    ///   front; the next call starts a new request. **A blank request** (an empty line, `*0`,
    ///   `*-1`) **is complete with no arguments** and gets no reply.
    /// - `Ok(None)`: more bytes are needed; the caller must keep the buffer's contents.
    /// - `Err`: the connection replies with the error and closes; the scanner must not be used
    ///   again.
    pub fn scan(
        &mut self,
        buffer: &[u8],
        limits: &RequestLimits,
    ) -> Result<Option<usize>, ProtocolError> {
        debug_assert!(buffer.len() >= self.position, "the buffer lost bytes of the request");
        if self.remaining == 0 {
            self.arguments.clear();
            match buffer.first() {
                None => return Ok(None),
                Some(b'*') => {}
                Some(_) => return self.scan_inline(buffer, limits),
            }
            match self.scan_count(buffer, limits)? {
                None => return Ok(None),
                Some(0) => return Ok(Some(self.finish(self.position))),
                Some(count) => self.remaining = count,
            }
        }
        self.scan_bulks(buffer, limits)
    }

    /// The arguments of the last complete request. Meaningless while a request is incomplete.
    pub fn arguments(&self) -> &ScannedArgs {
        &self.arguments
    }

    /// How many bytes to reserve beyond `buffered`: what the current argument lacks, or 0 if
    /// unknown. A declared length is not trusted: the result is capped at the larger of `buffered`
    /// and 64 KiB, so growth is bounded and its cost linear.
    pub fn needed(&self, buffered: usize) -> usize {
        let Some(len) = self.bulk else { return 0 };
        let missing = (self.position + len + 2).saturating_sub(buffered);
        missing.min(buffered.max(NEEDED_STEP))
    }

    /// Resets the scanner for the next request.
    fn finish(&mut self, consumed: usize) -> usize {
        self.position = 0;
        self.searched = 0;
        consumed
    }

    /// Reads the count line; `Some(0)` if the request is blank.
    #[inline]
    fn scan_count(
        &mut self,
        buffer: &[u8],
        limits: &RequestLimits,
    ) -> Result<Option<usize>, ProtocolError> {
        let count = match fast_number(buffer, 0, b'*') {
            Some((count, next)) => {
                self.position = next;
                count
            }
            None => match self.line(buffer, limits, ProtocolError::CountLine)? {
                None => return Ok(None),
                Some(line) => match parse_number(&line[1..]).ok_or(ProtocolError::Count)? {
                    ..0 => 0,
                    count => usize::try_from(count).map_err(|_| ProtocolError::Count)?,
                },
            },
        };
        if count > limits.arguments {
            return Err(ProtocolError::Count);
        }
        if count > UNAUTHENTICATED_ARGUMENTS_MAX && !limits.authenticated {
            return Err(ProtocolError::CountUnauthenticated);
        }
        Ok(Some(count))
    }

    /// Reads the remaining arguments. The fast path of the loop keeps its position in registers;
    /// the state is saved to the fields only if a length or an argument is incomplete.
    fn scan_bulks(
        &mut self,
        buffer: &[u8],
        limits: &RequestLimits,
    ) -> Result<Option<usize>, ProtocolError> {
        let mut position = self.position;
        let mut known = self.bulk.take();
        // Fast path: whole arguments, in a buffer that is too short to exceed a limit.
        if known.is_none() && limits.check_bulk(0, buffer.len()).is_none() {
            let mut remaining = self.remaining;
            while let Some((len, start)) = fast_number(buffer, position, b'$')
                && let Some([b'\r', b'\n', ..]) = buffer.get(start + len..)
            {
                self.arguments.ranges.push((start as u32, (start + len) as u32));
                (position, remaining) = (start + len + 2, remaining - 1);
                if remaining == 0 {
                    self.remaining = 0;
                    return Ok(Some(self.finish(position)));
                }
            }
            self.remaining = remaining;
        }
        loop {
            let len = match known.take() {
                Some(len) => len,
                None => {
                    let (len, next) = match fast_number(buffer, position, b'$') {
                        Some(header) => header,
                        None => match self.scan_length(position, buffer, limits)? {
                            Some(len) => (len, self.position),
                            None => return Ok(None),
                        },
                    };
                    if let Some(error) = limits.check_bulk(next, len) {
                        return Err(error);
                    }
                    position = next;
                    len
                }
            };
            let end = position + len;
            match buffer.get(end..end + 2) {
                Some(b"\r\n") => {}
                Some(_) => return Err(ProtocolError::BulkEnd),
                None => {
                    self.position = position;
                    self.bulk = Some(len);
                    return Ok(None);
                }
            }
            self.arguments.ranges.push((position as u32, end as u32));
            position = end + 2;
            self.remaining -= 1;
            if self.remaining == 0 {
                return Ok(Some(self.finish(position)));
            }
        }
    }

    /// Slow path for the header of the argument at `position`. Returns its length and leaves
    /// `self.position` at its first byte.
    #[cold]
    fn scan_length(
        &mut self,
        position: usize,
        buffer: &[u8],
        limits: &RequestLimits,
    ) -> Result<Option<usize>, ProtocolError> {
        self.position = position;
        match self.line(buffer, limits, ProtocolError::BulkLine)? {
            None => Ok(None),
            Some([b'$', digits @ ..]) => {
                let len = parse_number(digits).and_then(|len| usize::try_from(len).ok());
                len.map(Some).ok_or(ProtocolError::BulkLength)
            }
            // In an empty line, the offending byte is the line end.
            Some(line) => Err(ProtocolError::Bulk(*line.first().unwrap_or(&b'\r'))),
        }
    }

    /// Returns the header line at `position` without its CRLF once it is complete, and advances
    /// `position` past it. Only incomplete, malformed or very long lines get here.
    #[cold]
    fn line<'b>(
        &mut self,
        buffer: &'b [u8],
        limits: &RequestLimits,
        too_long: ProtocolError,
    ) -> Result<Option<&'b [u8]>, ProtocolError> {
        let start = self.position;
        let end = self.search(b'\r', buffer);
        if end - start > limits.inline {
            return Err(too_long);
        }
        match buffer.get(end + 1) {
            None => Ok(None),
            Some(b'\n') => {
                self.position = end + 2;
                Ok(Some(&buffer[start..end]))
            }
            // CR without LF: return the line with its CR, so that it fails to parse as a number.
            Some(_) => {
                self.position = end + 2;
                Ok(Some(&buffer[start..end + 1]))
            }
        }
    }

    /// The offset of `end` in the line at `position`, or the buffer's length. No byte is searched
    /// twice.
    fn search(&mut self, end: u8, buffer: &[u8]) -> usize {
        let from = self.position.max(self.searched);
        let rest = &buffer[from..];
        self.searched = from + memchr::memchr(end, rest).unwrap_or(rest.len());
        self.searched
    }

    fn scan_inline(
        &mut self,
        buffer: &[u8],
        limits: &RequestLimits,
    ) -> Result<Option<usize>, ProtocolError> {
        let end = self.search(b'\n', buffer);
        let complete = end < buffer.len();
        // A trailing CR counts as part of the line end even before its LF arrives, so that the
        // limit does not depend on how the bytes are split.
        let line = buffer[..end].strip_suffix(b"\r").unwrap_or(&buffer[..end]);
        if line.len() > limits.inline.min(QUERY_BUFFER_MAX) {
            return Err(ProtocolError::InlineLine);
        }
        if !complete {
            return Ok(None);
        }
        let ScannedArgs { ranges, text, inline } = &mut self.arguments;
        *inline = true;
        inline::split(line, text, ranges).map_err(|_| ProtocolError::Quotes)?;
        Ok(Some(self.finish(end + 1)))
    }
}

/// Fast path for a complete, canonical and short number line at `from`: tag, digits, CRLF. Returns
/// the number and the end of the line. Anything else (incomplete, malformed, negative, zero-padded)
/// is left to [`RequestScanner::line`] and [`parse_number`].
#[inline(always)]
fn fast_number(buffer: &[u8], from: usize, tag: u8) -> Option<(usize, usize)> {
    let line = buffer.get(from..)?;
    // Nearly every number has one or two digits; those are matched as a single 32-bit word.
    if let Some(&[first, tens, ones, cr, lf]) = line.first_chunk() {
        let word = u32::from_le_bytes([first, tens, ones, cr]);
        let (tens, ones) = (tens.wrapping_sub(b'0'), ones.wrapping_sub(b'0'));
        if word & 0xFFFF_00FF == u32::from_le_bytes([tag, 0, b'\r', b'\n']) && tens <= 9 {
            return Some((usize::from(tens), from + 4));
        }
        if word & 0xFF00_00FF == u32::from_le_bytes([tag, 0, 0, b'\r'])
            && lf == b'\n'
            && tens.wrapping_sub(1) <= 8
            && ones <= 9
        {
            return Some((usize::from(tens) * 10 + usize::from(ones), from + 5));
        }
    }
    fast_digits(line, tag).map(|(value, len)| (value, from + len))
}

/// [`fast_number`] for up to [`FAST_DIGITS_MAX`] digits. Returns the number and the line's length.
fn fast_digits(line: &[u8], tag: u8) -> Option<(usize, usize)> {
    let [first, digits @ ..] = line else { return None };
    if *first != tag {
        return None;
    }
    let mut value = 0;
    for (count, &byte) in digits.iter().enumerate() {
        let digit = byte.wrapping_sub(b'0');
        if digit <= 9 {
            if count == FAST_DIGITS_MAX || (count == 1 && value == 0) {
                return None;
            }
            value = value * 10 + usize::from(digit);
        } else if count > 0 && byte == b'\r' && digits.get(count + 1) == Some(&b'\n') {
            return Some((value, count + 3));
        } else {
            return None;
        }
    }
    None
}

/// Parses a number as Redis does: an optional minus and digits without leading zeros, within 64
/// bits.
fn parse_number(digits: &[u8]) -> Option<i64> {
    let magnitude = digits.strip_prefix(b"-").unwrap_or(digits);
    match magnitude {
        b"0" => return (magnitude.len() == digits.len()).then_some(0),
        [b'1'..=b'9', ..] => {}
        _ => return None,
    }
    std::str::from_utf8(digits).ok()?.parse().ok()
}

#[doc(hidden)]
#[deprecated(note = "renamed to `RequestScanner`, `RequestLimits`")]
pub use self::{RequestLimits as Limits, RequestScanner as Scanner};

#[cfg(test)]
mod tests;
