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

    /// Decompresses the string. Returns `None` if the block does not decompress to `raw_len` bytes.
    #[inline]
    pub fn unpack(&self) -> Option<Cow<'a, [u8]>> {
        if self.lz4 { self.decompress().map(Cow::Owned) } else { Some(Cow::Borrowed(self.bytes)) }
    }

    /// Whether it [unpacks](Self::unpack). Untrusted input is checked before it is stored.
    #[inline]
    pub fn is_valid(&self) -> bool {
        !self.lz4 || decompressed_len(self.bytes) == Some(self.len())
    }

    #[cold]
    fn decompress(&self) -> Option<Vec<u8>> {
        let mut out = vec![0; self.len()];
        let written = lz4_flex::block::decompress_into(self.bytes, &mut out).ok()?;
        (written == out.len()).then_some(out)
    }
}

/// The length to which an LZ4 block decompresses, without producing the bytes; `None` if it is
/// malformed. A block is sequences of literals and a match, and the last one has no match.
fn decompressed_len(block: &[u8]) -> Option<usize> {
    const MATCH_LEN_MIN: usize = 4;
    let (mut rest, mut len) = (block, 0);
    let read_len = |nibble: u8, rest: &mut &[u8]| {
        let (mut len, mut has_more) = (usize::from(nibble), nibble == 15);
        while has_more {
            let byte = *rest.split_off_first()?;
            (len, has_more) = (len + usize::from(byte), byte == u8::MAX);
        }
        Some(len)
    };
    loop {
        let token = *rest.split_off_first()?;
        let literals = read_len(token >> 4, &mut rest)?;
        (rest, len) = (rest.get(literals..)?, len + literals);
        if rest.is_empty() {
            return Some(len);
        }
        let (offset, after) = rest.split_first_chunk()?;
        if !(1..=len).contains(&usize::from(u16::from_le_bytes(*offset))) {
            return None;
        }
        rest = after;
        len += MATCH_LEN_MIN + read_len(token & 15, &mut rest)?;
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
    // A HyperLogLog or a Bloom filter changes often, and becomes too close to random for LZ4.
    if raw.starts_with(b"HYLL") || raw.starts_with(kvorum_bloom::filter::MAGIC) {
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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn block_is_valid_exactly_if_it_decompresses(
            runs in proptest::collection::vec((0..4u8, 1..300usize), 0..12),
            damage in proptest::collection::vec((any::<usize>(), any::<u8>()), 0..3),
            cut in 0..3usize,
        ) {
            let raw = Vec::from_iter(runs.iter().flat_map(|&(byte, count)| vec![byte; count]));
            let mut block = lz4_flex::block::compress(&raw);
            let len = block.len();
            damage.iter().for_each(|&(at, byte)| block[at % len] = byte);
            let bytes = &block[..len.saturating_sub(cut / 2)];
            for raw_len in [raw.len(), decompressed_len(bytes).unwrap_or(1)] {
                let packed = PackedBytes { raw_len: raw_len as u32, lz4: true, bytes };
                prop_assert_eq!(packed.is_valid(), packed.unpack().is_some(), "{:?}", packed);
            }
        }
    }
}
