//! Client-side reply decoder: bytes → [`RespValue`].
//!
//! The `redis-protocol` crate parses the values, but only after our own non-recursive scan has
//! found the frame complete, at most [`DEPTH_MAX`] deep, with numeric lengths within
//! [`VALUE_SIZE_MAX`] and CRLF in the right places. The crate therefore cannot overflow the stack
//! (it aborts the process a few thousand levels deep), wait for bytes that will never come, or
//! reparse on every partial read. RESP3's streamed strings and collections, attributes and `HELLO`
//! lines, which Redis does not send, are rejected.

use std::fmt;

use bytes::Bytes;
use redis_protocol::resp2::decode::decode_range as decode2;
use redis_protocol::resp2::types::RangeFrame as Frame2;
use redis_protocol::resp3::decode::complete::decode_range as decode3;
use redis_protocol::resp3::types::RangeFrame as Frame3;
use smallvec::SmallVec;

use crate::reply::Protocol;
use crate::value::RespValue;
use kvorum_base::limits::{INLINE_SIZE_MAX, VALUE_SIZE_MAX};

/// Maximum nesting depth of collections.
pub const DEPTH_MAX: usize = 64;

/// Maximum declared item count of a collection. Nothing is allocated until the items have arrived.
const ITEMS_MAX: usize = 1 << 30;

/// A reply decoding error. The connection is out of sync and must be closed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum DecodeError {
    /// A reply cannot start with this byte in this protocol.
    Tag(u8),
    /// Collections are nested deeper than [`DEPTH_MAX`].
    Depth,
    /// A length is not a number, is negative or is too large.
    Length,
    /// A line exceeds the size limit without ending.
    Line,
    /// A string is not followed by CRLF.
    MissingCrlf,
    /// A collection as a map's key or a set's member.
    Key,
    /// The content does not match the type tag.
    Content,
}

impl fmt::Display for DecodeError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            DecodeError::Tag(tag) => write!(f, "invalid reply type '{}'", tag.escape_ascii()),
            DecodeError::Depth => write!(f, "a reply is nested deeper than {DEPTH_MAX} levels"),
            DecodeError::Length => f.write_str("invalid length in a reply"),
            DecodeError::Line => f.write_str("unterminated line in a reply"),
            DecodeError::MissingCrlf => f.write_str("a string in a reply is not followed by CRLF"),
            DecodeError::Key => f.write_str("a reply has a collection as a key or member"),
            DecodeError::Content => f.write_str("a reply's content does not match its type"),
        }
    }
}

impl std::error::Error for DecodeError {}

/// Decodes the reply at the front of `bytes`. Returns the value and the number of bytes consumed,
/// or `None` if the reply is incomplete. Maps keep their wire order.
pub fn decode(bytes: &[u8], protocol: Protocol) -> Result<Option<(RespValue, usize)>, DecodeError> {
    ReplyDecoder::default().decode(bytes, protocol)
}

/// Incremental reply decoder. It takes linear time however the bytes are split.
#[derive(Debug, Default)]
pub struct ReplyDecoder {
    /// Offset of the first byte of the unfinished reply that has not been scanned.
    position: usize,
    /// The collections that enclose that byte, outermost first.
    open: SmallVec<OpenCollection, 8>,
}

impl ReplyDecoder {
    /// Like [`decode`](decode()), but resumes where the last call stopped. `bytes` starts at the
    /// first byte of the unfinished reply and includes everything received since. After a reply the
    /// caller drops its bytes; after an error the decoder must not be used again.
    pub fn decode(
        &mut self,
        bytes: &[u8],
        protocol: Protocol,
    ) -> Result<Option<(RespValue, usize)>, DecodeError> {
        let Some(len) = self.frame_len(bytes, protocol)? else { return Ok(None) };
        self.position = 0;
        let frame = Bytes::copy_from_slice(&bytes[..len]);
        let (nested, read) = match protocol {
            Protocol::Resp2 => match decode2(&frame) {
                Ok(Some((range, read))) => (from_resp2(&frame, range), read),
                _ => return Err(DecodeError::Content),
            },
            Protocol::Resp3 => match decode3(&frame) {
                Ok(Some((range, read))) => (from_resp3(&frame, range)?, read),
                _ => return Err(DecodeError::Content),
            },
        };
        if read == len { Ok(Some((nested, len))) } else { Err(DecodeError::Content) }
    }

    /// The length of the frame at the front of `bytes`, if it is complete and well-formed.
    fn frame_len(
        &mut self,
        bytes: &[u8],
        protocol: Protocol,
    ) -> Result<Option<usize>, DecodeError> {
        loop {
            let Some(line) = header_line(&bytes[self.position..])? else { return Ok(None) };
            let mut next = self.position + line.len() + 2;
            match parse_header(line[0], &line[1..], protocol)? {
                ReplyHeader::Line => {
                    self.count_item();
                }
                ReplyHeader::Text(len) => {
                    next += len + 2;
                    match bytes.get(next - 2..next) {
                        Some(b"\r\n") => self.count_item(),
                        Some(_) => return Err(DecodeError::MissingCrlf),
                        None => return Ok(None),
                    };
                }
                ReplyHeader::Items(items) => {
                    if self.count_item() {
                        return Err(DecodeError::Key);
                    }
                    if self.open.len() == DEPTH_MAX {
                        return Err(DecodeError::Depth);
                    }
                    self.open.push(items);
                }
            }
            self.position = next;
            while self.open.last().is_some_and(|items| items.remaining == 0) {
                self.open.pop();
            }
            if self.open.is_empty() {
                return Ok(Some(next));
            }
        }
    }

    /// Counts an item of the innermost collection. Returns whether that item must be a scalar.
    fn count_item(&mut self) -> bool {
        let Some(items) = self.open.last_mut() else { return false };
        let key = items.scalars.is_some_and(|every| items.remaining % every == 0);
        items.remaining -= 1;
        key
    }
}

/// A collection whose items are being scanned.
#[derive(Debug)]
struct OpenCollection {
    /// Items still to come; a map's keys and values count separately.
    remaining: usize,
    /// Whether every `n`th item from the end must be a scalar: 2 in maps (the keys), 1 in sets.
    scalars: Option<usize>,
}

/// What a header line announces.
enum ReplyHeader {
    /// Nothing follows the line.
    Line,
    /// This many bytes and CRLF follow.
    Text(usize),
    /// Items follow.
    Items(OpenCollection),
}

/// The header line at the front, with its tag and without its line end.
fn header_line(bytes: &[u8]) -> Result<Option<&[u8]>, DecodeError> {
    let Some(text) = bytes.get(1..) else { return Ok(None) };
    match memchr::memmem::find(text, b"\r\n") {
        Some(len) if len <= INLINE_SIZE_MAX => Ok(Some(&bytes[..len + 1])),
        None if text.len() <= INLINE_SIZE_MAX => Ok(None),
        _ => Err(DecodeError::Line),
    }
}

fn parse_header(tag: u8, text: &[u8], protocol: Protocol) -> Result<ReplyHeader, DecodeError> {
    let resp3 = protocol == Protocol::Resp3;
    let null = !resp3 && text == b"-1";
    let items = |each, scalars| {
        let remaining = parse_length(text, ITEMS_MAX)? * each;
        Ok(ReplyHeader::Items(OpenCollection { remaining, scalars }))
    };
    match tag {
        b'+' | b'-' | b':' => Ok(ReplyHeader::Line),
        b'$' | b'*' if null => Ok(ReplyHeader::Line),
        b'$' => parse_length(text, VALUE_SIZE_MAX).map(ReplyHeader::Text),
        b'*' => items(1, None),
        b'_' | b',' | b'#' | b'(' if resp3 => Ok(ReplyHeader::Line),
        b'!' | b'=' if resp3 => parse_length(text, VALUE_SIZE_MAX).map(ReplyHeader::Text),
        b'>' if resp3 => items(1, None),
        b'~' if resp3 => items(1, Some(1)),
        b'%' if resp3 => items(2, Some(2)),
        _ => Err(DecodeError::Tag(tag)),
    }
}

/// Parses a length, which must consist of digits only.
fn parse_length(text: &[u8], max: usize) -> Result<usize, DecodeError> {
    let digits = text.iter().all(u8::is_ascii_digit).then_some(text);
    let number = digits.and_then(|digits| std::str::from_utf8(digits).ok()?.parse().ok());
    number.filter(|&len| len <= max).ok_or(DecodeError::Length)
}

fn from_resp2(frame: &Bytes, range: Frame2) -> RespValue {
    match range {
        Frame2::SimpleString((start, end)) => RespValue::Simple(frame.slice(start..end)),
        Frame2::Error((start, end)) => RespValue::Error(frame.slice(start..end)),
        Frame2::Integer(number) => RespValue::Integer(number),
        Frame2::BulkString((start, end)) => RespValue::Bulk(frame.slice(start..end)),
        Frame2::Array(items) => {
            RespValue::Array(items.into_iter().map(|item| from_resp2(frame, item)).collect())
        }
        Frame2::Null => RespValue::Null,
    }
}

fn from_resp3(frame: &Bytes, range: Frame3) -> Result<RespValue, DecodeError> {
    let text = |(start, end)| frame.slice(start..end);
    let list = |items: Vec<Frame3>| -> Result<Vec<RespValue>, DecodeError> {
        items.into_iter().map(|item| from_resp3(frame, item)).collect()
    };
    Ok(match range {
        Frame3::BlobString { data, .. } => RespValue::Bulk(text(data)),
        Frame3::BlobError { data, .. } | Frame3::SimpleError { data, .. } => {
            RespValue::Error(text(data))
        }
        Frame3::SimpleString { data, .. } => RespValue::Simple(text(data)),
        Frame3::Boolean { data, .. } => RespValue::Boolean(data),
        Frame3::Null => RespValue::Null,
        Frame3::Number { data, .. } => RespValue::Integer(data),
        Frame3::Double { data, .. } => RespValue::Double(data),
        Frame3::BigNumber { data, .. } => RespValue::BigNumber(text(data)),
        Frame3::VerbatimString { data, .. } => RespValue::Verbatim(text(data)),
        Frame3::Array { data, .. } => RespValue::Array(list(data)?),
        Frame3::Push { data, .. } => RespValue::Push(list(data)?),
        Frame3::Set { data, .. } => RespValue::Set(list(data.into_iter().collect())?),
        Frame3::Map { data, .. } => {
            // The crate builds its map from the last pair to the first.
            let pairs = data.into_iter().rev();
            let pair = |(key, value)| Ok((from_resp3(frame, key)?, from_resp3(frame, value)?));
            RespValue::Map(pairs.map(pair).collect::<Result<_, DecodeError>>()?)
        }
        Frame3::Hello { .. } | Frame3::ChunkedString(_) => return Err(DecodeError::Content),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reply::Reply;
    use crate::value::encode;
    use proptest::prelude::*;

    const BOTH: [Protocol; 2] = [Protocol::Resp2, Protocol::Resp3];

    fn read3(text: &str) -> Result<Option<RespValue>, DecodeError> {
        decode(text.as_bytes(), Protocol::Resp3).map(|read| read.map(|(nested, _)| nested))
    }

    fn read2(text: &str) -> Result<Option<RespValue>, DecodeError> {
        decode(text.as_bytes(), Protocol::Resp2).map(|read| read.map(|(nested, _)| nested))
    }

    #[test]
    fn every_type_decodes() {
        for (text, expected) in [
            ("+OK\r\n", RespValue::simple("OK")),
            ("-ERR x\r\n", RespValue::error("ERR x")),
            ("!5\r\nERR x\r\n", RespValue::error("ERR x")),
            (":-5\r\n", RespValue::Integer(-5)),
            ("$0\r\n\r\n", RespValue::bulk("")),
            ("$4\r\na\r\nb\r\n", RespValue::bulk("a\r\nb")),
            ("_\r\n", RespValue::Null),
            ("#t\r\n", RespValue::Boolean(true)),
            (",1.5e+300\r\n", RespValue::Double(1.5e300)),
            (",-inf\r\n", RespValue::Double(f64::NEG_INFINITY)),
            ("(123456789012345678901\r\n", RespValue::BigNumber("123456789012345678901".into())),
            ("=6\r\ntxt:hi\r\n", RespValue::verbatim("hi")),
            ("*0\r\n", RespValue::Array(vec![])),
            (
                "*2\r\n:1\r\n*0\r\n",
                RespValue::Array(vec![RespValue::Integer(1), RespValue::Array(vec![])]),
            ),
            ("~2\r\n:1\r\n:2\r\n", RespValue::set([1i64, 2])),
            (">1\r\n+x\r\n", RespValue::Push(vec![RespValue::simple("x")])),
        ] {
            assert_eq!(read3(text), Ok(Some(expected)), "{text:?}");
        }
        assert_eq!(
            read2("*2\r\n$-1\r\n*-1\r\n"),
            Ok(Some(RespValue::array([RespValue::Null, RespValue::Null])))
        );
    }

    #[test]
    fn maps_keep_their_order() {
        let map = read3("%2\r\n+z\r\n*1\r\n:1\r\n+a\r\n%1\r\n:1\r\n:2\r\n");
        let (z, a) = (RespValue::simple("z"), RespValue::simple("a"));
        let expected = RespValue::map([(z, RespValue::array([1])), (a, RespValue::map([(1, 2)]))]);
        assert_eq!(map, Ok(Some(expected)));
    }

    #[test]
    fn malformed_replies_are_rejected() {
        let deep = |tag: &str, levels| tag.repeat(levels) + ":1\r\n";
        for tag in ["*1\r\n", "%1\r\n+k\r\n", ">1\r\n"] {
            assert!(matches!(read3(&deep(tag, DEPTH_MAX)), Ok(Some(_))));
            assert_eq!(read3(&deep(tag, DEPTH_MAX + 1)), Err(DecodeError::Depth));
            assert_eq!(read3(&deep(tag, 1_000_000)), Err(DecodeError::Depth));
        }
        assert_eq!(read2(&deep("*1\r\n", 1_000_000)), Err(DecodeError::Depth));
        for (text, expected) in [
            ("$-2\r\n", DecodeError::Length),
            ("$-1\r\n", DecodeError::Length),
            ("$+1\r\n", DecodeError::Length),
            ("$?\r\n", DecodeError::Length),
            ("*?\r\n", DecodeError::Length),
            ("$\r\n", DecodeError::Length),
            ("$536870913\r\n", DecodeError::Length),
            ("*9223372036854775807\r\n", DecodeError::Length),
            ("%99999999999999999999\r\n", DecodeError::Length),
            ("$1\r\nabc", DecodeError::MissingCrlf),
            ("|1\r\n+a\r\n+b\r\n:1\r\n", DecodeError::Tag(b'|')),
            ("HELLO 3\r\n", DecodeError::Tag(b'H')),
            (";0\r\n", DecodeError::Tag(b';')),
            (".\r\n", DecodeError::Tag(b'.')),
            ("%1\r\n*0\r\n:1\r\n", DecodeError::Key),
            ("~1\r\n*0\r\n", DecodeError::Key),
            (":x\r\n", DecodeError::Content),
            ("#x\r\n", DecodeError::Content),
            (",x\r\n", DecodeError::Content),
            ("=3\r\ntxt\r\n", DecodeError::Content),
        ] {
            assert_eq!(read3(text), Err(expected), "{text:?}");
        }
        assert_eq!(read2("_\r\n"), Err(DecodeError::Tag(b'_')));
        assert_eq!(read2(&format!("+{}", "x".repeat(70_000))), Err(DecodeError::Line));
        // A plausible declared size is waited for, without reserving memory.
        assert_eq!(read3("*1000000000\r\n:1\r\n"), Ok(None));
        assert_eq!(read3("$500000000\r\nabc"), Ok(None));
    }

    #[test]
    fn a_long_reply_in_pieces_is_scanned_once() {
        let bytes = format!("*{}\r\n{}", 200_000, "$3\r\nabc\r\n".repeat(200_000)).into_bytes();
        let mut decoder = ReplyDecoder::default();
        for received in (0..bytes.len()).step_by(16 << 10) {
            assert_eq!(decoder.decode(&bytes[..received], Protocol::Resp2), Ok(None));
            assert!(received - decoder.position < 10, "the decoder rescans old bytes");
        }
        let (reply, read) = decoder.decode(&bytes, Protocol::Resp2).unwrap().unwrap();
        assert_eq!((reply.as_items().unwrap().len(), read), (200_000, bytes.len()));
        assert_eq!(decoder.decode(b"+OK\r\n", Protocol::Resp2).unwrap().unwrap().1, 5);
    }

    /// Replies that a node may produce. Members and keys are numbered to keep them distinct.
    fn any_value() -> impl Strategy<Value = RespValue> {
        let text = prop::collection::vec(any::<u8>(), 0..20);
        let scalar = prop_oneof![
            text.prop_map(RespValue::bulk),
            "[ -~]{0,20}".prop_map(|text| RespValue::simple(text.trim().to_owned())),
            "[A-Z]{2,5} [a-z ]{0,9}".prop_map(RespValue::error),
            any::<i64>().prop_map(RespValue::Integer),
            prop::num::f64::NORMAL.prop_map(RespValue::Double),
            any::<bool>().prop_map(RespValue::Boolean),
            "-?[1-9][0-9]{0,40}".prop_map(|digits| RespValue::BigNumber(digits.into())),
            "[ -~]{0,20}".prop_map(RespValue::verbatim),
            Just(RespValue::Null),
        ];
        scalar.prop_recursive(5, 40, 6, |inner| {
            let items = prop::collection::vec(inner, 0..6);
            let numbered = |items: Vec<RespValue>| {
                RespValue::map(
                    items.into_iter().enumerate().map(|(key, value)| (key.to_string(), value)),
                )
            };
            prop_oneof![
                items.clone().prop_map(RespValue::Array),
                items.clone().prop_map(RespValue::Push),
                items.prop_map(numbered),
                (0..9i64).prop_map(|len| RespValue::set(0..len)),
            ]
        })
    }

    proptest! {
        #[test]
        fn encoded_values_round_trip(nested in any_value(), more: Vec<u8>) {
            let mut reply = Reply::new(Protocol::Resp3);
            encode(&nested, &mut reply);
            let len = reply.bytes.len();
            let mut decoder = ReplyDecoder::default();
            for cut in 0..len {
                prop_assert_eq!(decoder.decode(&reply.bytes[..cut], Protocol::Resp3), Ok(None));
            }
            prop_assert_eq!(
                decoder.decode(&reply.bytes, Protocol::Resp3),
                Ok(Some((nested.clone(), len)))
            );
            reply.bytes.extend_from_slice(&more);
            prop_assert_eq!(decode(&reply.bytes, Protocol::Resp3), Ok(Some((nested.clone(), len))));

            let mut reply = Reply::new(Protocol::Resp2);
            encode(&nested, &mut reply);
            let len = reply.bytes.len();
            let read = decode(&reply.bytes, Protocol::Resp2);
            prop_assert!(matches!(read, Ok(Some((_, read))) if read == len), "{:?}", read);
        }

        #[test]
        fn corrupted_replies_never_panic(
            nested in any_value(),
            corruptions in prop::collection::vec((any::<usize>(), any::<u8>()), 1..4),
        ) {
            for protocol in BOTH {
                let mut reply = Reply::new(protocol);
                encode(&nested, &mut reply);
                for &(at, byte) in &corruptions {
                    let at = at % reply.bytes.len();
                    reply.bytes[at] = byte;
                }
                if let Ok(Some((_, read))) = decode(&reply.bytes, protocol) {
                    prop_assert!(read <= reply.bytes.len());
                }
            }
        }
    }
}
