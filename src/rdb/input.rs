//! The primitives of RDB: lengths, strings and fixed-size numbers, read with their offset.
//!
//! ```text
//! length   00 6 bits  │  01 14 bits  │  0x80 u32  │  0x81 u64           big-endian
//! string   length, bytes  │  0xc0 i8  │  0xc1 i16  │  0xc2 i32  │  0xc3 length, length, LZF
//! ```

use std::fmt::Display;
use std::io::{self, BufRead, ErrorKind};

use crc::{Digest, Table};

use super::{CRC64, Dialect};

/// Maximum size of a string. A packed collection or stream node is a string too, and Redis lets
/// those grow to 1 GB.
const STRING_SIZE_MAX: u64 = 1 << 30;

/// A byte source that counts its offset and, for files, keeps a checksum. It never reads ahead of
/// what it is asked for, so other data may follow the RDB.
pub struct RdbInput<R> {
    reader: R,
    offset: u64,
    digest: Option<Digest<'static, u64, Table<16>>>,
    /// The dialect and version in the header, if they are newer than all known ones.
    pub(super) newer_format: Option<(Dialect, u16)>,
}

impl<R: BufRead> RdbInput<R> {
    /// An input without a running checksum.
    pub fn new(reader: R) -> RdbInput<R> {
        RdbInput { reader, offset: 0, digest: None, newer_format: None }
    }

    pub(super) fn with_checksum(reader: R) -> RdbInput<R> {
        RdbInput { digest: Some(CRC64.digest()), ..RdbInput::new(reader) }
    }

    /// The number of bytes read.
    pub fn offset(&self) -> u64 {
        self.offset
    }

    /// Ends the checksum, and returns it.
    pub(super) fn take_checksum(&mut self) -> Option<u64> {
        self.digest.take().map(Digest::<u64, Table<16>>::finalize)
    }

    /// An error about the bytes just read.
    pub(super) fn malformed(&self, what: impl Display) -> io::Error {
        io::Error::new(ErrorKind::InvalidData, format!("{what} at offset {}", self.offset))
    }

    /// The error for a type or opcode that was just read.
    pub(super) fn unknown_type(&self, byte: u8) -> io::Error {
        let Some((dialect, version)) = self.newer_format else {
            return self.malformed(format_args!("unknown type or opcode {byte}"));
        };
        self.malformed(format_args!(
            "the data was written by a newer release of {} (RDB version {version}; this Kvorum \
             knows up to {}), and has the unknown type or opcode {byte}",
            dialect.name(),
            dialect.newest_version()
        ))
    }

    /// Passes the next `size` bytes to `take`, in as many pieces as they arrive.
    #[inline]
    fn consume(&mut self, mut size: u64, mut take: impl FnMut(&[u8])) -> io::Result<()> {
        while size > 0 {
            let buffered = match self.reader.fill_buf() {
                Ok([]) => return Err(self.malformed("the data is truncated")),
                Ok(buffered) => buffered,
                Err(why) if why.kind() == ErrorKind::Interrupted => continue,
                Err(why) => {
                    let text = format!("{why} at offset {}", self.offset);
                    return Err(io::Error::new(why.kind(), text));
                }
            };
            let count = size.min(buffered.len() as u64) as usize;
            take(&buffered[..count]);
            if let Some(digest) = &mut self.digest {
                digest.update(&buffered[..count]);
            }
            self.reader.consume(count);
            self.offset += count as u64;
            size -= count as u64;
        }
        Ok(())
    }

    #[inline]
    pub(super) fn array<const SIZE: usize>(&mut self) -> io::Result<[u8; SIZE]> {
        let (mut bytes, mut filled) = ([0; SIZE], 0);
        self.consume(SIZE as u64, |piece| {
            bytes[filled..filled + piece.len()].copy_from_slice(piece);
            filled += piece.len();
        })?;
        Ok(bytes)
    }

    #[inline]
    pub(super) fn byte(&mut self) -> io::Result<u8> {
        Ok(self.array::<1>()?[0])
    }

    /// A time in Unix milliseconds; `None` if it is negative.
    pub(super) fn time_ms(&mut self) -> io::Result<Option<u64>> {
        Ok(i64::from_le_bytes(self.array()?).try_into().ok())
    }

    pub(super) fn bytes(&mut self, size: u64) -> io::Result<Vec<u8>> {
        if size > STRING_SIZE_MAX {
            return Err(self.malformed(format_args!("a string claims {size} bytes")));
        }
        let mut bytes = Vec::new();
        self.consume(size, |piece| bytes.extend_from_slice(piece))?;
        Ok(bytes)
    }

    pub(super) fn length(&mut self) -> io::Result<u64> {
        let first = self.byte()?;
        self.length_after(first)
    }

    pub(super) fn skip_lengths(&mut self, count: usize) -> io::Result<()> {
        (0..count).try_for_each(|_| self.length().map(drop))
    }

    fn length_after(&mut self, first: u8) -> io::Result<u64> {
        match first {
            0x00..0x40 => Ok(first.into()),
            0x40..0x80 => Ok(u64::from(first & 0x3f) << 8 | u64::from(self.byte()?)),
            0x80 => Ok(u32::from_be_bytes(self.array()?).into()),
            0x81 => Ok(u64::from_be_bytes(self.array()?)),
            _ => Err(self.malformed(format_args!("unknown length encoding {first}"))),
        }
    }

    pub(super) fn string(&mut self) -> io::Result<Vec<u8>> {
        let number = match self.byte()? {
            0xc0 => i8::from_le_bytes(self.array()?).into(),
            0xc1 => i16::from_le_bytes(self.array()?).into(),
            0xc2 => i32::from_le_bytes(self.array()?),
            0xc3 => {
                let (compressed_size, size) = (self.length()?, self.length()?);
                let compressed = self.bytes(compressed_size)?;
                return lzf_decompress(&compressed, size)
                    .ok_or_else(|| self.malformed("a compressed string is damaged"));
            }
            first => {
                let size = self.length_after(first)?;
                return self.bytes(size);
            }
        };
        Ok(itoa::Buffer::new().format(number).into())
    }
}

/// Decompresses LZF: literal runs and back-references.
pub(super) fn lzf_decompress(mut compressed: &[u8], size: u64) -> Option<Vec<u8>> {
    let size = (size <= STRING_SIZE_MAX).then_some(size as usize)?;
    let mut out = Vec::with_capacity(size.min(compressed.len()));
    while let Some(&control) = compressed.split_off_first() {
        if control < 32 {
            out.extend_from_slice(compressed.split_off(..usize::from(control) + 1)?);
        } else {
            let mut left = usize::from(control >> 5) + 2;
            if left == 9 {
                left += usize::from(*compressed.split_off_first()?);
            }
            let back = usize::from(control & 31) << 8 | usize::from(*compressed.split_off_first()?);
            let from = out.len().checked_sub(back + 1)?;
            // A back-reference may overlap its own output, which then repeats.
            while left > 0 {
                let count = left.min(out.len() - from);
                out.extend_from_within(from..from + count);
                left -= count;
            }
        }
        if out.len() > size {
            return None;
        }
    }
    (out.len() == size).then_some(out)
}
