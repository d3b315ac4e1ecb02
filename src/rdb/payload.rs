//! The payloads of DUMP and FUNCTION DUMP.
//!
//! ```text
//! DUMP            type │ value          │ version u16 │ CRC-64 of all before      little-endian
//! FUNCTION DUMP   245 │ text │ 245 │ …  │ version u16 │ CRC-64 of all before
//! ```
//!
//! The version is ignored, because migration tools stamp an old one on every payload.

use std::io::{self, ErrorKind};

use super::decode::{HashTemplates, PartSink, ValueOutcome, read_value};
use super::encode::{put_string, put_value, type_and_version};
use super::input::RdbInput;
use super::value::RdbValue;
use super::{CRC64, Dialect, opcode, type_byte};

/// The first RDB version with functions: Redis 7.0's.
pub(super) const FUNCTIONS_VERSION: u16 = 10;

/// Why the body of a FUNCTION DUMP payload is invalid.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LibrariesError {
    /// It contains something other than libraries.
    Type,
    /// A library's text cannot be decoded, or is too long.
    Text,
}

/// Appends the version and the checksum.
pub fn append_footer(mut body: Vec<u8>, version: u16) -> Vec<u8> {
    body.extend(version.to_le_bytes());
    body.extend(CRC64.checksum(&body).to_le_bytes());
    body
}

/// A payload without its footer; `None` if the checksum is wrong.
pub fn checked_body(payload: &[u8]) -> Option<&[u8]> {
    let (summed, sum) = payload.split_last_chunk::<8>()?;
    let (body, _version) = summed.split_last_chunk::<2>()?;
    (u64::from_le_bytes(*sum) == CRC64.checksum(summed)).then_some(body)
}

/// The DUMP payload of `value`.
pub fn encode(value: &RdbValue<'_>, dialect: Dialect) -> Vec<u8> {
    let (type_byte, version) = type_and_version(value, dialect);
    let mut body = vec![type_byte];
    put_value(&mut body, value, dialect);
    append_footer(body, version)
}

/// Reads the [body](checked_body) of a DUMP payload.
pub fn read_parts(body: &[u8], sink: PartSink<'_>) -> io::Result<ValueOutcome> {
    let mut input = RdbInput::new(body);
    let type_byte = input.byte()?;
    let is_valkey = type_byte == type_byte::HASH_EXPIRY_EARLY;
    let dialect = if is_valkey { Dialect::Valkey } else { Dialect::Redis };
    let outcome = read_value(&mut input, type_byte, (dialect, &HashTemplates::new()), sink)?;
    if input.offset() < body.len() as u64 {
        return Err(input.malformed("bytes follow the value"));
    }
    Ok(outcome)
}

/// Decodes the [body](checked_body) of a DUMP payload. A small body can expand to a huge value, so
/// this fails as soon as it has more than `size_max` bytes.
pub fn decode(body: &[u8], size_max: usize) -> io::Result<RdbValue<'static>> {
    let (mut value, mut size) = (None, 0);
    let outcome = read_parts(body, &mut |part| {
        size += part.size();
        RdbValue::append(&mut value, part);
        if size > size_max { Err(io::Error::other("the value is too large")) } else { Ok(()) }
    })?;
    match outcome {
        ValueOutcome::Read | ValueOutcome::Rounded => {
            value.ok_or_else(|| io::Error::other("the collection is empty"))
        }
        ValueOutcome::Unsupported(what) => Err(io::Error::new(ErrorKind::Unsupported, what)),
    }
}

/// Whether a DUMP payload is a document that is [rounded](ValueOutcome::Rounded) when it is read.
pub fn is_rounded(payload: &[u8]) -> bool {
    let outcome = |body| read_parts(body, &mut |_| Ok(())).ok();
    payload.first() == Some(&type_byte::MODULE)
        && checked_body(payload).and_then(outcome) == Some(ValueOutcome::Rounded)
}

/// The FUNCTION DUMP payload of libraries with these source texts.
pub fn encode_libraries<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut body = Vec::new();
    for text in texts {
        body.push(opcode::FUNCTION);
        put_string(&mut body, text);
    }
    append_footer(body, FUNCTIONS_VERSION)
}

/// The source texts in the [body](checked_body) of a FUNCTION DUMP payload, at most `size_max`
/// bytes together.
pub fn decode_libraries(body: &[u8], size_max: usize) -> Result<Vec<Vec<u8>>, LibrariesError> {
    let (mut input, mut texts, mut size) = (RdbInput::new(body), Vec::new(), 0);
    while let Ok(tag) = input.byte() {
        if tag != opcode::FUNCTION {
            return Err(LibrariesError::Type);
        }
        let text = input.string().map_err(|_| LibrariesError::Text)?;
        size += text.len();
        if size > size_max {
            return Err(LibrariesError::Text);
        }
        texts.push(text);
    }
    Ok(texts)
}
