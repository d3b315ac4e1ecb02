//! The FUNCTION DUMP payload. It is Redis's format, so libraries can be moved in both directions.
//!
//! ```text
//! ┌─ for each library ──┐┌ version ┐┌ CRC-64 of all ┐
//! │ f5 │ length │ text  ││ u16     ││ u64           │   little-endian
//! └─────────────────────┘└─────────┘└───────────────┘
//! ```
//!
//! A length is 6 bits after `00`, 14 bits after `01`, or 4 or 8 big-endian bytes after `80` or
//! `81`. Redis compresses texts with LZF (`c3`), which is read here but never written.

use std::fmt;

use crc::{CRC_64_REDIS, Crc, Table};

static CRC64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);

/// The opcode that precedes a library.
const LIBRARY: u8 = 0xf5;

/// The RDB version that is written: Redis 7.0's, which all later versions read.
const VERSION: u16 = 10;

/// The newest RDB version with this library encoding: Redis 8's.
const VERSION_MAX: u16 = 12;

/// Maximum decompressed size of a library, whatever the payload declares.
const TEXT_SIZE_MAX: usize = 64 << 20;

/// Why a payload is not a valid dump.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(in crate::script) enum FunctionDumpError {
    /// The checksum is wrong or the version is too new.
    Footer,
    /// It contains something other than libraries.
    Type,
    /// A library's text cannot be decoded.
    Text,
}

impl fmt::Display for FunctionDumpError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            FunctionDumpError::Footer => "DUMP payload version or checksum are wrong",
            FunctionDumpError::Type => "given type is not a function",
            FunctionDumpError::Text => "Failed loading library payload",
        })
    }
}

/// Serializes libraries with these source texts.
pub(in crate::script) fn write<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    for text in texts {
        out.push(LIBRARY);
        match text.len() {
            len @ 0..0x40 => out.push(len as u8),
            len @ 0x40..0x4000 => out.extend([0x40 | (len >> 8) as u8, len as u8]),
            len => {
                out.push(0x80);
                out.extend((len as u32).to_be_bytes());
            }
        }
        out.extend_from_slice(text);
    }
    out.extend(VERSION.to_le_bytes());
    let sum = CRC64.checksum(&out);
    out.extend(sum.to_le_bytes());
    out
}

/// The source texts of the libraries in a dump.
pub(in crate::script) fn read(payload: &[u8]) -> Result<Vec<Vec<u8>>, FunctionDumpError> {
    let (summed, sum) = payload.split_last_chunk::<8>().ok_or(FunctionDumpError::Footer)?;
    let (mut rest, version) = summed.split_last_chunk::<2>().ok_or(FunctionDumpError::Footer)?;
    let is_known = u16::from_le_bytes(*version) <= VERSION_MAX;
    if !is_known || u64::from_le_bytes(*sum) != CRC64.checksum(summed) {
        return Err(FunctionDumpError::Footer);
    }
    let mut texts = Vec::new();
    while let Some((&tag, after)) = rest.split_first() {
        if tag != LIBRARY {
            return Err(FunctionDumpError::Type);
        }
        rest = after;
        texts.push(read_string(&mut rest).ok_or(FunctionDumpError::Text)?);
    }
    Ok(texts)
}

fn take<'a>(rest: &mut &'a [u8], size: usize) -> Option<&'a [u8]> {
    let (taken, after) = rest.split_at_checked(size)?;
    *rest = after;
    Some(taken)
}

fn big_endian(rest: &mut &[u8], size: usize) -> Option<usize> {
    let join = |number: u64, &byte: &u8| number << 8 | u64::from(byte);
    usize::try_from(take(rest, size)?.iter().fold(0, join)).ok()
}

/// Reads a length whose first byte is `tag`.
fn read_length(tag: u8, rest: &mut &[u8]) -> Option<usize> {
    match tag {
        0x00..0x40 => Some(tag.into()),
        0x40..0x80 => Some(usize::from(tag & 0x3f) << 8 | big_endian(rest, 1)?),
        0x80 => big_endian(rest, 4),
        0x81 => big_endian(rest, 8),
        _ => None,
    }
}

fn read_string(rest: &mut &[u8]) -> Option<Vec<u8>> {
    let tag = take(rest, 1)?[0];
    if tag == 0xc3 {
        let tag = take(rest, 1)?[0];
        let compressed = read_length(tag, rest)?;
        let tag = take(rest, 1)?[0];
        let size = read_length(tag, rest)?;
        return lzf_decompress(take(rest, compressed)?, size);
    }
    let size = read_length(tag, rest)?;
    take(rest, size).map(<[u8]>::to_vec)
}

/// Decompresses LZF: literal runs and back-references.
fn lzf_decompress(mut compressed: &[u8], size: usize) -> Option<Vec<u8>> {
    if size > TEXT_SIZE_MAX {
        return None;
    }
    let mut out = Vec::new();
    while let Some((&control, after)) = compressed.split_first() {
        compressed = after;
        if control < 32 {
            out.extend_from_slice(take(&mut compressed, usize::from(control) + 1)?);
        } else {
            let mut len = usize::from(control >> 5);
            if len == 7 {
                len += big_endian(&mut compressed, 1)?;
            }
            let back = (usize::from(control & 31) << 8 | big_endian(&mut compressed, 1)?) + 1;
            let from = out.len().checked_sub(back)?;
            // A back-reference may overlap its own output.
            for at in from..from + len + 2 {
                out.push(out[at]);
            }
        }
        if out.len() > size {
            return None;
        }
    }
    (out.len() == size).then_some(out)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn every_length_encoding_round_trips() {
        for size in [0, 63, 64, 16_383, 16_384, 100_000] {
            let text = vec![b'x'; size];
            let dump = write([text.as_slice(), b"b"].into_iter());
            assert_eq!(read(&dump), Ok(vec![text, b"b".to_vec()]), "{size}");
        }
        assert_eq!(read(&write(std::iter::empty())), Ok(vec![]));
    }

    #[test]
    fn lzf_back_references_may_overlap() {
        assert_eq!(lzf_decompress(&[0, b'a', 0xe0, 1, 0], 11).as_deref(), Some(&[b'a'; 11][..]));
        assert_eq!(lzf_decompress(&[0, b'a', 0x20, 9], 4), None);
    }

    #[test]
    fn flipped_bit_fails_checksum() {
        let dump = write([b"some text".as_slice()].into_iter());
        for bit in 0..dump.len() * 8 {
            let mut damaged = dump.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(read(&damaged), Err(FunctionDumpError::Footer), "{bit}");
        }
    }

    proptest! {
        #[test]
        fn read_does_not_panic_on_arbitrary_body(body in proptest::collection::vec(any::<u8>(), 0..200)) {
            let mut payload = [&[LIBRARY], body.as_slice(), &VERSION.to_le_bytes()].concat();
            payload.extend(CRC64.checksum(&payload).to_le_bytes());
            let _ = read(&payload);
        }
    }
}
