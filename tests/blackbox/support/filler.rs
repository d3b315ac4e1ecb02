//! Reproducible test values of any length, compressible or not.

/// Incompressible bytes.
pub(crate) fn noise(seed: u64, len: usize) -> Vec<u8> {
    let mut rng = seed.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
    let mut draw = || {
        rng ^= rng << 13;
        rng ^= rng >> 7;
        rng ^= rng << 17;
        rng
    };
    let mut bytes = Vec::with_capacity(len + 8);
    while bytes.len() < len {
        bytes.extend_from_slice(&draw().to_le_bytes());
    }
    bytes.truncate(len);
    bytes
}

/// Highly compressible bytes that still identify their seed.
pub(crate) fn compressible(seed: u64, len: usize) -> Vec<u8> {
    let line = format!("{seed}: much of what is stored says the same again and again; ");
    line.bytes().cycle().take(len).collect()
}
