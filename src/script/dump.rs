//! The FUNCTION DUMP payload. It is [Redis's format](kvorum_rdb::payload), so libraries can be
//! moved in both directions.

use std::fmt;

use kvorum_rdb::payload::{self, LibrariesError};

/// Maximum size that decompression may add to the libraries of a payload.
const EXPANSION_SIZE_MAX: usize = 64 << 20;

/// Why a payload is not a valid dump.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum FunctionDumpError {
    /// The checksum is wrong.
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
pub(crate) fn write<'a>(texts: impl Iterator<Item = &'a [u8]>) -> Vec<u8> {
    payload::encode_libraries(texts)
}

/// The source texts of the libraries in a dump.
pub(crate) fn read(dump: &[u8]) -> Result<Vec<Vec<u8>>, FunctionDumpError> {
    let body = payload::checked_body(dump).ok_or(FunctionDumpError::Footer)?;
    payload::decode_libraries(body, body.len() + EXPANSION_SIZE_MAX).map_err(|why| match why {
        LibrariesError::Type => FunctionDumpError::Type,
        LibrariesError::Text => FunctionDumpError::Text,
    })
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
    fn dumps_of_redis_8_and_valkey_9_are_accepted() {
        for version in [14, 80] {
            let dump = payload::append_footer(b"\xf5\x01x".to_vec(), version);
            assert_eq!(read(&dump), Ok(vec![b"x".to_vec()]));
        }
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
        fn read_does_not_panic_on_arbitrary_body(body: Vec<u8>) {
            let _ = read(&payload::append_footer([&[0xf5], body.as_slice()].concat(), 10));
        }
    }
}
