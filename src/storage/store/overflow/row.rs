//! A row: one key of the overflow, as it is stored in a page.
//!
//! ```text
//! hash u64 │ EXPIRES + length of the row u16 │ [first expiry, in seconds u32] │ the block's image
//! ```
//!
//! Rows outlive a process only with a [checkpoint](crate::store::checkpoint), whose format number
//! covers them.

use kvorum_base::time::UnixMs;

use crate::store::block::{Block, BlockImage};

const EXPIRES: u16 = 1 << 15;
const HEAD_SIZE: usize = 10;

/// The largest block that fits in a row.
pub(super) const BLOCK_SIZE_MAX: usize = EXPIRES as usize - 2 * HEAD_SIZE;

/// The expiry of a key that has none.
pub(super) const NEVER: u32 = u32::MAX;

/// The second in which `time` is.
pub(super) fn second_of(time: UnixMs) -> u32 {
    (time.0 / 1_000).min(u64::from(NEVER - 1)) as u32
}

/// An encoded row.
#[derive(Clone, Copy)]
pub(crate) struct OverflowRow<'a> {
    pub(super) hash: u64,
    pub(super) bytes: &'a [u8],
}

impl<'a> OverflowRow<'a> {
    /// Appends the row of a block of at most [`BLOCK_SIZE_MAX`] bytes.
    pub(super) fn encode(out: &mut Vec<u8>, hash: u64, expiry_s: u32, block: &Block) {
        let start = out.len();
        out.extend_from_slice(&hash.to_ne_bytes());
        out.extend_from_slice(&[0; 2]);
        if expiry_s != NEVER {
            out.extend_from_slice(&expiry_s.to_ne_bytes());
        }
        block.write_image(out);
        let head = (out.len() - start) as u16 | if expiry_s == NEVER { 0 } else { EXPIRES };
        out[start + 8..][..2].copy_from_slice(&head.to_ne_bytes());
    }

    /// The rows that `bytes` consists of.
    pub(super) fn all_in(mut bytes: &'a [u8]) -> impl Iterator<Item = OverflowRow<'a>> {
        std::iter::from_fn(move || {
            let &[hash @ .., low, high] = bytes.first_chunk::<HEAD_SIZE>()?;
            let (row, rest) =
                bytes.split_at(usize::from(u16::from_ne_bytes([low, high]) & !EXPIRES));
            bytes = rest;
            Some(OverflowRow { hash: u64::from_ne_bytes(hash), bytes: row })
        })
    }

    fn expiry_and_image(self) -> (u32, &'a [u8]) {
        let (head, rest) = self.bytes.split_at(HEAD_SIZE);
        match rest.split_first_chunk() {
            Some((at, image)) if u16::from_ne_bytes([head[8], head[9]]) & EXPIRES != 0 => {
                (u32::from_ne_bytes(*at), image)
            }
            _ => (NEVER, rest),
        }
    }

    /// The second in which the key or its first field expires.
    pub(super) fn expiry_s(self) -> u32 {
        self.expiry_and_image().0
    }

    pub(crate) fn image(self) -> BlockImage<'a> {
        BlockImage::parse(self.expiry_and_image().1)
    }

    pub(crate) fn to_block(self) -> Block {
        self.image().to_block(self.hash)
    }
}
