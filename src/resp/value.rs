//! Replies as values, for rarely used nested replies (`COMMAND DOCS`, `CLUSTER SHARDS`) and for the
//! client side.
//!
//! A value is built once in RESP3 terms, and the encoder downgrades it for RESP2: maps become flat
//! arrays; sets and pushes become arrays; doubles, big numbers and verbatim strings become bulk
//! strings; booleans become 0 and 1.
//!
//! The `redis-protocol` crate writes the bytes. This module works around its known defects:
//!
//! - Its size estimate may be too large, so the buffer is truncated to the length it returns.
//! - It passes line ends through, so they are removed first.
//! - It panics on, or drops, values that do not fit a hash table, so keys and members must be
//!   distinct scalars. That is asserted.

use bytes::Bytes;
use redis_protocol::resp2::encode as encode2;
use redis_protocol::resp2::types::{OwnedFrame as Frame2, Resp2Frame};
use redis_protocol::resp3::encode::complete as encode3;
use redis_protocol::resp3::types::{
    FrameMap, FrameSet, OwnedFrame as Frame3, Resp3Frame, VerbatimStringFormat,
};

use crate::double;
use crate::reply::{Protocol, Reply, trim_line_ends};

/// A RESP value.
#[derive(Clone, PartialEq, Debug)]
pub enum RespValue {
    /// A binary-safe string.
    Bulk(Bytes),
    /// A status line.
    Simple(Bytes),
    /// An error: code and text.
    Error(Bytes),
    /// An integer.
    Integer(i64),
    /// A double. The crate writes it without an exponent, whereas [`Reply::double`] formats it like
    /// Redis.
    Double(f64),
    /// An arbitrary-precision integer, as digits.
    BigNumber(Bytes),
    /// A boolean.
    Boolean(bool),
    /// Null.
    Null,
    /// Human-readable text.
    Verbatim(Bytes),
    /// An array.
    Array(Vec<RespValue>),
    /// A map. Keys are distinct scalars.
    Map(Vec<(RespValue, RespValue)>),
    /// A set. Members are distinct scalars.
    Set(Vec<RespValue>),
    /// An out-of-band push message.
    Push(Vec<RespValue>),
}

impl RespValue {
    /// A string; takes a `&'static str`, `String`, `Vec<u8>` or [`Bytes`] without copying.
    pub fn bulk(bytes: impl Into<Bytes>) -> RespValue {
        RespValue::Bulk(bytes.into())
    }

    /// A status line.
    #[cfg(test)]
    pub fn simple(text: impl Into<Bytes>) -> RespValue {
        RespValue::Simple(text.into())
    }

    /// An error: code and text.
    #[cfg(test)]
    pub fn error(text: impl Into<Bytes>) -> RespValue {
        RespValue::Error(text.into())
    }

    /// Human-readable text.
    #[cfg(test)]
    pub fn verbatim(text: impl Into<Bytes>) -> RespValue {
        RespValue::Verbatim(text.into())
    }

    /// An array.
    pub fn array<T: Into<RespValue>>(items: impl IntoIterator<Item = T>) -> RespValue {
        RespValue::Array(items.into_iter().map(Into::into).collect())
    }

    /// A set.
    #[cfg(test)]
    pub fn set<T: Into<RespValue>>(members: impl IntoIterator<Item = T>) -> RespValue {
        RespValue::Set(members.into_iter().map(Into::into).collect())
    }

    /// A map, in the order given.
    #[cfg(test)]
    pub fn map<K: Into<RespValue>, V: Into<RespValue>>(
        pairs: impl IntoIterator<Item = (K, V)>,
    ) -> RespValue {
        RespValue::Map(pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect())
    }

    /// The bytes of a string, status, error, big number or verbatim text.
    pub fn as_bytes(&self) -> Option<&[u8]> {
        match self {
            RespValue::Bulk(bytes)
            | RespValue::Simple(bytes)
            | RespValue::Error(bytes)
            | RespValue::BigNumber(bytes)
            | RespValue::Verbatim(bytes) => Some(bytes),
            _ => None,
        }
    }

    /// The items of an array, set or push.
    pub fn as_items(&self) -> Option<&[RespValue]> {
        match self {
            RespValue::Array(items) | RespValue::Set(items) | RespValue::Push(items) => Some(items),
            _ => None,
        }
    }

    /// Whether this is a single value rather than a collection.
    pub(crate) fn is_scalar(&self) -> bool {
        !matches!(
            self,
            RespValue::Array(_) | RespValue::Map(_) | RespValue::Set(_) | RespValue::Push(_)
        )
    }
}

impl From<&str> for RespValue {
    fn from(text: &str) -> RespValue {
        RespValue::Bulk(Bytes::copy_from_slice(text.as_bytes()))
    }
}

impl From<&[u8]> for RespValue {
    fn from(bytes: &[u8]) -> RespValue {
        RespValue::Bulk(Bytes::copy_from_slice(bytes))
    }
}

impl From<String> for RespValue {
    fn from(text: String) -> RespValue {
        RespValue::Bulk(text.into())
    }
}

impl From<Vec<u8>> for RespValue {
    fn from(bytes: Vec<u8>) -> RespValue {
        RespValue::Bulk(bytes.into())
    }
}

impl From<Bytes> for RespValue {
    fn from(bytes: Bytes) -> RespValue {
        RespValue::Bulk(bytes)
    }
}

macro_rules! integers {
    ($($number:ty)*) => {
        $(impl From<$number> for RespValue {
            fn from(number: $number) -> RespValue {
                RespValue::Integer(number.into())
            }
        })*
    };
}

integers!(i64 i32 u32 u16);

impl From<usize> for RespValue {
    /// A count; counts over `i64::MAX` do not occur.
    fn from(number: usize) -> RespValue {
        RespValue::Integer(i64::try_from(number).unwrap_or(i64::MAX))
    }
}

impl From<f64> for RespValue {
    fn from(number: f64) -> RespValue {
        RespValue::Double(number)
    }
}

impl From<bool> for RespValue {
    fn from(flag: bool) -> RespValue {
        RespValue::Boolean(flag)
    }
}

impl From<Vec<RespValue>> for RespValue {
    fn from(items: Vec<RespValue>) -> RespValue {
        RespValue::Array(items)
    }
}

impl<T: Into<RespValue>> From<Option<T>> for RespValue {
    fn from(value: Option<T>) -> RespValue {
        value.map_or(RespValue::Null, Into::into)
    }
}

/// Appends `nested` to `reply`, in the reply's protocol.
///
/// # Panics
///
/// In RESP3, if a map key or set member is a collection or a duplicate. That is a bug in the
/// caller.
pub fn encode(nested: &RespValue, reply: &mut Reply) {
    let start = reply.bytes.len();
    // The buffer is sized by the crate's own estimate, so encoding cannot fail. The estimate may be
    // one byte too large for some integers, hence the truncation.
    let end = match reply.protocol {
        Protocol::Resp2 => {
            let frame = to_resp2(nested);
            reply.bytes.resize(start + frame.encode_len(false), 0);
            encode2::encode(&mut reply.bytes[start..], &frame, false)
        }
        Protocol::Resp3 => {
            let frame = to_resp3(nested);
            reply.bytes.resize(start + frame.encode_len(false), 0);
            encode3::encode(&mut reply.bytes[start..], &frame, false)
        }
    };
    reply.bytes.truncate(start + end.expect("the frame fits its own size estimate"));
}

/// The text of a line, with line ends trimmed or replaced by spaces.
fn sanitize_line(text: &[u8]) -> Vec<u8> {
    let is_end = |byte| matches!(byte, b'\r' | b'\n');
    trim_line_ends(text).iter().map(|&byte| if is_end(byte) { b' ' } else { byte }).collect()
}

fn error_line(text: &[u8]) -> String {
    String::from_utf8_lossy(&sanitize_line(text)).into_owned()
}

fn to_resp2(nested: &RespValue) -> Frame2 {
    match nested {
        RespValue::Bulk(bytes) | RespValue::BigNumber(bytes) | RespValue::Verbatim(bytes) => {
            Frame2::BulkString(bytes.to_vec())
        }
        RespValue::Simple(text) => Frame2::SimpleString(sanitize_line(text)),
        RespValue::Error(text) => Frame2::Error(error_line(text)),
        RespValue::Integer(number) => Frame2::Integer(*number),
        RespValue::Double(number) => Frame2::BulkString(double::format(*number).to_vec()),
        RespValue::Boolean(flag) => Frame2::Integer((*flag).into()),
        RespValue::Null => Frame2::Null,
        RespValue::Array(items) | RespValue::Set(items) | RespValue::Push(items) => {
            Frame2::Array(items.iter().map(to_resp2).collect())
        }
        RespValue::Map(pairs) => Frame2::Array(
            pairs.iter().flat_map(|(key, value)| [to_resp2(key), to_resp2(value)]).collect(),
        ),
    }
}

fn to_resp3(nested: &RespValue) -> Frame3 {
    let attributes = None;
    match nested {
        RespValue::Bulk(bytes) => Frame3::BlobString { data: bytes.to_vec(), attributes },
        RespValue::Simple(text) => Frame3::SimpleString { data: sanitize_line(text), attributes },
        RespValue::Error(text) => Frame3::SimpleError { data: error_line(text), attributes },
        RespValue::Integer(number) => Frame3::Number { data: *number, attributes },
        RespValue::Double(number) => Frame3::Double { data: *number, attributes },
        RespValue::BigNumber(digits) => {
            Frame3::BigNumber { data: sanitize_line(digits), attributes }
        }
        RespValue::Boolean(flag) => Frame3::Boolean { data: *flag, attributes },
        RespValue::Null => Frame3::Null,
        RespValue::Verbatim(text) => Frame3::VerbatimString {
            data: text.to_vec(),
            format: VerbatimStringFormat::Text,
            attributes,
        },
        RespValue::Array(items) => {
            Frame3::Array { data: items.iter().map(to_resp3).collect(), attributes }
        }
        RespValue::Push(items) => {
            Frame3::Push { data: items.iter().map(to_resp3).collect(), attributes }
        }
        RespValue::Map(pairs) => {
            let entries = pairs.iter().map(|(key, value)| (to_resp3_scalar(key), to_resp3(value)));
            let data: FrameMap<Frame3, Frame3> = entries.collect();
            assert_eq!(data.len(), pairs.len(), "duplicate map key");
            Frame3::Map { data, attributes }
        }
        RespValue::Set(members) => {
            let data: FrameSet<Frame3> = members.iter().map(to_resp3_scalar).collect();
            assert_eq!(data.len(), members.len(), "duplicate set member");
            Frame3::Set { data, attributes }
        }
    }
}

fn to_resp3_scalar(nested: &RespValue) -> Frame3 {
    assert!(nested.is_scalar(), "a collection cannot be a map's key or a set's member");
    to_resp3(nested)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn encoded(nested: &RespValue, protocol: Protocol) -> String {
        let mut reply = Reply::new(protocol);
        reply.ok();
        encode(nested, &mut reply);
        reply.ok();
        let text = String::from_utf8(reply.bytes.to_vec()).unwrap();
        text.strip_prefix("+OK\r\n").unwrap().strip_suffix("+OK\r\n").unwrap().to_owned()
    }

    fn both(nested: impl Into<RespValue>) -> [String; 2] {
        let nested = nested.into();
        [Protocol::Resp2, Protocol::Resp3].map(|protocol| encoded(&nested, protocol))
    }

    #[test]
    fn scalars_encode_in_both_protocols() {
        for (actual, expected) in [
            (both("ab"), ["$2\r\nab\r\n"; 2]),
            (both(RespValue::simple("PONG")), ["+PONG\r\n"; 2]),
            (both(RespValue::error("ERR x")), ["-ERR x\r\n"; 2]),
            (both(-7), [":-7\r\n"; 2]),
            (both(RespValue::Null), ["$-1\r\n", "_\r\n"]),
            (both(None::<i64>), ["$-1\r\n", "_\r\n"]),
            (both(true), [":1\r\n", "#t\r\n"]),
            (both(2.5), ["$3\r\n2.5\r\n", ",2.5\r\n"]),
            (both(3.0), ["$1\r\n3\r\n", ",3\r\n"]),
            (both(f64::NEG_INFINITY), ["$4\r\n-inf\r\n", ",-inf\r\n"]),
            (both(RespValue::BigNumber("12".into())), ["$2\r\n12\r\n", "(12\r\n"]),
            (both(RespValue::verbatim("hi")), ["$2\r\nhi\r\n", "=6\r\ntxt:hi\r\n"]),
        ] {
            assert_eq!(actual, expected);
        }
    }

    #[test]
    fn collections_keep_order_and_downgrade_to_resp2() {
        let keys = ["z", "a", "m", "b"];
        let map = RespValue::map(keys.map(|key| (key, RespValue::set([1i64, 2]))));
        let [resp2, resp3] = both(map);
        let pair = |key, set| format!("$1\r\n{key}\r\n{set}2\r\n:1\r\n:2\r\n");
        assert_eq!(resp2, format!("*8\r\n{}", keys.map(|key| pair(key, "*")).concat()));
        assert_eq!(resp3, format!("%4\r\n{}", keys.map(|key| pair(key, "~")).concat()));
        let push = RespValue::Push(vec!["a".into(), RespValue::array([true])]);
        assert_eq!(both(push), ["*2\r\n$1\r\na\r\n*1\r\n:1\r\n", ">2\r\n$1\r\na\r\n*1\r\n#t\r\n"]);
    }

    /// Just below powers of ten, the crate overestimates an integer's length by one.
    #[test]
    fn no_stray_bytes_after_any_integer() {
        let powers = (0..19).map(|power| 10i64.pow(power));
        let around = powers.flat_map(|ten| (-3..4).flat_map(move |by| [ten + by, -ten + by]));
        for number in around.chain([i64::MIN, i64::MIN + 1, i64::MAX]) {
            assert_eq!(both(number), [format!(":{number}\r\n"), format!(":{number}\r\n")]);
        }
    }

    #[test]
    fn line_ends_cannot_forge_a_reply() {
        assert_eq!(both(RespValue::error("ERR a\r\n+OK\r\n")), ["-ERR a  +OK\r\n"; 2]);
        assert_eq!(both(RespValue::simple("a\nb")), ["+a b\r\n"; 2]);
    }

    #[test]
    #[should_panic(expected = "duplicate map key")]
    fn duplicate_map_key_panics() {
        encoded(&RespValue::map([("a", 1i64), ("a", 2)]), Protocol::Resp3);
    }
}
