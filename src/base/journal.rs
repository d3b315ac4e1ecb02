//! The frames that are appended to a state file between two replacements of it.
//!
//! ```text
//!  { size u32 │ crc32 u32 │ body, not empty } …
//! ```
//!
//! Invariant: each frame is synced before the next is written, and a writer replaces the file before
//! its first append and after a failed one. So only the last frame can be torn.

use super::wire::{Cursor, WireError, WireWrite};

/// The frame of `body`.
pub fn encode_frame(body: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    frame.put_u32(body.len() as u32);
    frame.put_u32(crc32fast::hash(body));
    frame.put(body);
    frame
}

/// The body of an intact frame at the start of `bytes`, and what follows it.
fn split_frame(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut at = Cursor::new(bytes);
    let (size, crc) = (at.u32().ok()?, at.u32().ok()?);
    let body = at.take(size as usize).ok()?;
    (size > 0 && crc32fast::hash(body) == crc).then_some((body, at.rest()))
}

/// The bodies of all frames, without a torn one at the end.
///
/// # Errors
/// An intact frame follows a damaged one.
pub fn decode_frames(mut bytes: &[u8]) -> Result<Vec<&[u8]>, WireError> {
    let mut bodies = Vec::new();
    while let Some((body, rest)) = split_frame(bytes) {
        bodies.push(body);
        bytes = rest;
    }
    match (1..bytes.len()).any(|at| split_frame(&bytes[at..]).is_some()) {
        true => Err(WireError::Malformed("checksum")),
        false => Ok(bodies),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn torn_last_frame_is_dropped_and_earlier_damage_is_an_error() {
        let first = encode_frame(b"a");
        assert_eq!(first, b"\x01\0\0\0\x43\xbe\xb7\xe8a");
        let both = [first.clone(), encode_frame(b"bc")].concat();
        assert_eq!(decode_frames(&both).unwrap(), [&b"a"[..], b"bc"]);
        for size in first.len()..both.len() {
            assert_eq!(decode_frames(&both[..size]).unwrap(), [b"a"]);
            assert_eq!(decode_frames(&[&both[..size], &[0; 20]].concat()).unwrap(), [b"a"]);
        }
        for bit in 0..8 * first.len() {
            let mut damaged = both.clone();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert!(decode_frames(&damaged).is_err(), "bit {bit}");
        }
    }
}
