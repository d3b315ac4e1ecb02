//! Value compression: a string is stored and sent either raw or as one LZ4 block.
//!
//! The coordinator compresses (packs) it once. It is replicated and stored in that form, and
//! decompressed only for reads.

use std::borrow::Cow;

/// Shorter values are never compressed: the block overhead would cancel the gain.
pub(crate) const PACK_SIZE_MIN: usize = 256;

/// For a longer value, the unused part of the scratch buffer is freed before the value is copied.
const SCRATCH_SIZE_MAX: usize = 1 << 20;

/// A string's stored bytes, raw or LZ4-compressed.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct PackedBytes<'a> {
    /// Uncompressed length in bytes.
    pub raw_len: u32,
    /// Whether `bytes` is an LZ4 block of the string rather than the string.
    pub lz4: bool,
    /// The stored bytes.
    pub bytes: &'a [u8],
}

impl<'a> PackedBytes<'a> {
    /// An uncompressed string.
    pub const fn raw(bytes: &'a [u8]) -> PackedBytes<'a> {
        PackedBytes { raw_len: bytes.len() as u32, lz4: false, bytes }
    }

    /// The string's length in bytes, without unpacking.
    #[allow(clippy::len_without_is_empty, reason = "no caller needs it")]
    pub const fn len(&self) -> usize {
        self.raw_len as usize
    }

    /// Decompresses the string. Returns `None` if the block does not decompress to `raw_len` bytes;
    /// untrusted input is checked this way before it is stored.
    #[inline]
    pub fn unpack(&self) -> Option<Cow<'a, [u8]>> {
        if self.lz4 { self.decompress().map(Cow::Owned) } else { Some(Cow::Borrowed(self.bytes)) }
    }

    #[cold]
    fn decompress(&self) -> Option<Vec<u8>> {
        let mut out = vec![0; self.len()];
        let written = lz4_flex::block::decompress_into(self.bytes, &mut out).ok()?;
        (written == out.len()).then_some(out)
    }
}

/// Compresses `raw` into `scratch` if that saves at least an eighth; otherwise returns it
/// uncompressed.
#[inline]
pub fn pack<'a>(raw: &'a [u8], scratch: &'a mut Vec<u8>) -> PackedBytes<'a> {
    if raw.len() < PACK_SIZE_MIN {
        return PackedBytes::raw(raw);
    }
    pack_long(raw, scratch)
}

fn pack_long<'a>(raw: &'a [u8], scratch: &'a mut Vec<u8>) -> PackedBytes<'a> {
    // A HyperLogLog changes often, and is too close to random for LZ4.
    if raw.starts_with(b"HYLL") {
        return PackedBytes::raw(raw);
    }
    scratch.resize(lz4_flex::block::get_maximum_output_size(raw.len()), 0);
    match lz4_flex::block::compress_into(raw, scratch) {
        Ok(size) if size <= raw.len() - raw.len() / 8 => {
            if raw.len() > SCRATCH_SIZE_MAX {
                scratch.truncate(size);
                scratch.shrink_to_fit();
            }
            PackedBytes { raw_len: raw.len() as u32, lz4: true, bytes: &scratch[..size] }
        }
        _ => {
            if raw.len() > SCRATCH_SIZE_MAX {
                *scratch = Vec::new();
            }
            PackedBytes::raw(raw)
        }
    }
}
