//! Little-endian encoding and decoding for all bytes that leave the process: WAL, wire, snapshots.
//!
//! Decoding never panics and never trusts a length: every bound is checked against the available
//! input.

use std::fmt;

use bytes::{Bytes, BytesMut};

use smallvec::SmallVec;

/// Why decoding failed. Nothing was changed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum WireError {
    /// The input ends too early.
    Truncated,
    /// A tag, flag or length that this version does not know or allow.
    Malformed(&'static str),
}

impl fmt::Display for WireError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            WireError::Truncated => f.write_str("unexpected end of data"),
            WireError::Malformed(what) => write!(f, "malformed {what}"),
        }
    }
}

impl std::error::Error for WireError {}

/// Appends little-endian integers, LEB128 varints and length-prefixed bytes.
pub trait WireWrite {
    /// Appends raw bytes.
    fn put(&mut self, bytes: &[u8]);

    /// Announces that this many bytes will be appended, so that large buffers can reserve them at
    /// once.
    fn reserve_hint(&mut self, _more: usize) {}

    /// Appends one byte.
    fn put_u8(&mut self, value: u8) {
        self.put(&[value]);
    }
    /// Appends two bytes.
    fn put_u16(&mut self, value: u16) {
        self.put(&value.to_le_bytes());
    }
    /// Appends four bytes.
    fn put_u32(&mut self, value: u32) {
        self.put(&value.to_le_bytes());
    }
    /// Appends eight bytes.
    fn put_u64(&mut self, value: u64) {
        self.put(&value.to_le_bytes());
    }
    /// Appends sixteen bytes.
    fn put_u128(&mut self, value: u128) {
        self.put(&value.to_le_bytes());
    }
    /// Appends a LEB128 varint: 1 to 10 bytes.
    #[inline]
    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.put_u8(value as u8 | 0x80);
            value >>= 7;
        }
        self.put_u8(value as u8);
    }
    /// Appends a varint length and the bytes.
    #[inline]
    fn put_bytes(&mut self, bytes: &[u8]) {
        self.put_varint(bytes.len() as u64);
        self.put(bytes);
    }
}

impl WireWrite for Vec<u8> {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice(bytes);
    }

    #[inline]
    fn put_u8(&mut self, value: u8) {
        self.push(value);
    }

    #[inline(never)] // One copy for several hot callers.
    fn put_varint(&mut self, mut value: u64) {
        while value >= 0x80 {
            self.push(value as u8 | 0x80);
            value >>= 7;
        }
        self.push(value as u8);
    }

    fn reserve_hint(&mut self, more: usize) {
        self.reserve(more);
    }
}

/// Appends several slices.
#[inline(never)] // One copy for several hot callers.
pub fn append_pieces(out: &mut Vec<u8>, pieces: &[&[u8]]) {
    pieces.iter().for_each(|piece| out.extend_from_slice(piece));
}

impl<const N: usize> WireWrite for SmallVec<u8, N> {
    fn put(&mut self, bytes: &[u8]) {
        self.extend_from_slice_copy(bytes);
    }

    fn put_u8(&mut self, value: u8) {
        self.push(value);
    }
}

/// A small fixed-size buffer for assembling bytes before copying them to their destination. That is
/// cheaper than many appends to a growable buffer.
#[derive(Debug)]
pub struct StackBuffer {
    bytes: [u8; STACK_BUFFER_SIZE],
    len: usize,
}

/// Capacity of [`StackBuffer`] in bytes.
const STACK_BUFFER_SIZE: usize = 80;

impl StackBuffer {
    /// An empty buffer.
    pub const fn new() -> StackBuffer {
        StackBuffer { bytes: [0; STACK_BUFFER_SIZE], len: 0 }
    }

    /// The bytes written so far.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes[..self.len]
    }

    /// Moves its bytes to `out`, and appends `following`.
    #[inline(never)] // One copy for several hot callers.
    pub fn flush_before(&mut self, following: &[u8], out: &mut impl WireWrite) {
        out.put(self.bytes());
        if !following.is_empty() {
            out.put(following);
        }
        self.len = 0;
    }
}

impl Default for StackBuffer {
    fn default() -> StackBuffer {
        StackBuffer::new()
    }
}

/// # Panics
/// If the buffer is full.
impl WireWrite for StackBuffer {
    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.bytes[self.len..self.len + bytes.len()].copy_from_slice(bytes);
        self.len += bytes.len();
    }

    #[inline]
    fn put_u8(&mut self, value: u8) {
        self.bytes[self.len] = value;
        self.len += 1;
    }

    #[inline(never)] // One copy for several hot callers.
    fn put_varint(&mut self, mut value: u64) {
        let mut at = self.len;
        while value >= 0x80 {
            self.bytes[at] = value as u8 | 0x80;
            (at, value) = (at + 1, value >> 7);
        }
        self.bytes[at] = value as u8;
        self.len = at + 1;
    }
}

/// Appends a multi-byte varint, with a single store if there is enough spare capacity.
fn put_long_varint(out: &mut bytes::BytesMut, mut value: u64) {
    if value < 1 << 56 && out.capacity() - out.len() >= 8 {
        let (len, more) = (out.len(), value.ilog2() / 7);
        value = value & 0x0FFF_FFFF | (value & 0x00FF_FFFF_F000_0000) << 4;
        value = value & 0x0000_3FFF_0000_3FFF | (value & 0x0FFF_C000_0FFF_C000) << 2;
        value = value & 0x007F_007F_007F_007F | (value & 0x3F80_3F80_3F80_3F80) << 1;
        out.put_u64(value | 0x8080_8080_8080_8080 >> (64 - 8 * more));
        return out.truncate(len + more as usize + 1);
    }
    while value >= 0x80 {
        out.put_u8(value as u8 | 0x80);
        value >>= 7;
    }
    out.put_u8(value as u8);
}

impl WireWrite for BytesMut {
    #[inline(always)]
    fn put_varint(&mut self, value: u64) {
        if value < 0x80 { self.put_u8(value as u8) } else { put_long_varint(self, value) }
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        // Unlike `Vec`, it does not mark its growth as rare.
        if bytes.len() <= self.capacity() - self.len() {
            self.extend_from_slice(bytes);
        } else {
            put_growing(self, bytes);
        }
    }

    fn reserve_hint(&mut self, more: usize) {
        self.reserve(more);
    }
}

#[cold]
fn put_growing(out: &mut BytesMut, bytes: &[u8]) {
    // With some room for the fields after a large value, which would otherwise copy it.
    out.reserve(bytes.len() + bytes.len() / 256);
    out.extend_from_slice(bytes);
}

/// A writer that only counts the bytes.
#[derive(Debug, Default)]
pub struct ByteCounter(pub usize);

impl WireWrite for ByteCounter {
    #[inline]
    fn put_varint(&mut self, value: u64) {
        self.0 += (value | 1).ilog2() as usize / 7 + 1;
    }

    #[inline]
    fn put(&mut self, bytes: &[u8]) {
        self.0 += bytes.len();
    }
}

/// Reads what [`WireWrite`] wrote, front to back.
#[derive(Clone, Copy, Debug)]
pub struct Cursor<'a> {
    rest: &'a [u8],
}

impl<'a> Cursor<'a> {
    /// Reads from the start of `bytes`.
    pub const fn new(bytes: &'a [u8]) -> Self {
        Cursor { rest: bytes }
    }

    /// What is still unread.
    pub const fn rest(&self) -> &'a [u8] {
        self.rest
    }

    /// Whether everything was read.
    pub const fn is_empty(&self) -> bool {
        self.rest.is_empty()
    }

    /// The next `count` bytes.
    #[inline]
    pub fn take(&mut self, count: usize) -> Result<&'a [u8], WireError> {
        let (taken, rest) = self.rest.split_at_checked(count).ok_or(WireError::Truncated)?;
        self.rest = rest;
        Ok(taken)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N], WireError> {
        let (taken, rest) = self.rest.split_first_chunk::<N>().ok_or(WireError::Truncated)?;
        self.rest = rest;
        Ok(*taken)
    }

    /// The next byte.
    #[inline]
    pub fn u8(&mut self) -> Result<u8, WireError> {
        Ok(self.array::<1>()?[0])
    }
    /// The next two bytes.
    pub fn u16(&mut self) -> Result<u16, WireError> {
        Ok(u16::from_le_bytes(self.array()?))
    }
    /// The next four bytes.
    #[inline]
    pub fn u32(&mut self) -> Result<u32, WireError> {
        Ok(u32::from_le_bytes(self.array()?))
    }
    /// The next eight bytes.
    #[inline]
    pub fn u64(&mut self) -> Result<u64, WireError> {
        Ok(u64::from_le_bytes(self.array()?))
    }
    /// The next sixteen bytes.
    pub fn u128(&mut self) -> Result<u128, WireError> {
        Ok(u128::from_le_bytes(self.array()?))
    }

    /// The next varint. Overlong encodings are rejected, so that equal values have equal bytes.
    #[inline]
    pub fn varint(&mut self) -> Result<u64, WireError> {
        match *self.rest {
            [first @ ..0x80, ref rest @ ..] => {
                self.rest = rest;
                Ok(u64::from(first))
            }
            _ => self.long_varint(),
        }
    }

    #[inline(never)] // One copy for several hot callers.
    fn long_varint(&mut self) -> Result<u64, WireError> {
        let mut value = 0u64;
        for shift in (0..64).step_by(7) {
            let byte = self.u8()?;
            let bits = u64::from(byte & 0x7F);
            if shift == 63 && bits > 1 {
                return Err(WireError::Malformed("varint"));
            }
            value |= bits << shift;
            if byte & 0x80 == 0 {
                if byte == 0 && shift > 0 {
                    return Err(WireError::Malformed("varint"));
                }
                return Ok(value);
            }
        }
        Err(WireError::Malformed("varint"))
    }

    /// The next length-prefixed bytes.
    #[inline]
    pub fn bytes(&mut self) -> Result<&'a [u8], WireError> {
        let len = self.varint()?;
        self.take(usize::try_from(len).map_err(|_| WireError::Truncated)?)
    }

    /// Finishes reading: trailing bytes are malformed.
    pub fn end(self) -> Result<(), WireError> {
        if self.is_empty() { Ok(()) } else { Err(WireError::Malformed("trailing bytes")) }
    }
}

/// Replaces the first `len` bytes of a large buffer, without making a second copy of the rest.
pub fn replace_prefix(buffer: BytesMut, len: usize, prefix: &[u8]) -> BytesMut {
    let mut bytes = Vec::from(buffer);
    bytes.reserve_exact(prefix.len().saturating_sub(len));
    bytes.splice(..len, prefix.iter().copied());
    Bytes::from(bytes).into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn varint_encoding_is_identical_for_all_writers(bits: u64, capacity in 0usize..20) {
            for value in (0..64).map(|shift| bits >> shift) {
                let (mut plain, mut counted) = (Vec::new(), ByteCounter::default());
                let mut quick = bytes::BytesMut::with_capacity(capacity);
                plain.put_varint(value);
                quick.put_varint(value);
                counted.put_varint(value);
                prop_assert_eq!((&quick[..], counted.0), (&plain[..], plain.len()));
            }
        }

        #[test]
        fn values_round_trip(varint: u64, word: u64, bytes: Vec<u8>) {
            let mut out = Vec::new();
            out.put_varint(varint);
            out.put_u64(word);
            out.put_bytes(&bytes);
            let mut cursor = Cursor::new(&out);
            prop_assert_eq!(cursor.varint(), Ok(varint));
            prop_assert_eq!(cursor.u64(), Ok(word));
            prop_assert_eq!(cursor.bytes(), Ok(&bytes[..]));
            prop_assert_eq!(cursor.end(), Ok(()));
        }

        #[test]
        fn garbage_never_panics(bytes: Vec<u8>) {
            let mut cursor = Cursor::new(&bytes);
            while cursor.varint().is_ok() && cursor.bytes().is_ok() {}
        }
    }
}
