//! Digests of what a key holds, by which replicas compare.
//!
//! A digest is a wrapping sum with one term per live thing: the meta, each value, each increment.
//! A term hashes the names (dots) and not the bytes: a dot is given once, so equal dots are equal
//! values, and a write need not hash what it stores. Sums can be kept by difference, and parts of
//! a collection can be summed alone. What was removed stands in no term: a tombstone's digest is
//! [`Digest::NONE`]. The *state digest* adds one term for the context, for reads that must also
//! know that a removal is complete.
//!
//! ```text
//! term   key hash u64 │ kind u8 │ hlc u64 · actor u32 │ [base hlc u64 · actor u32]
//!        │ of an element of a collection: type u8 · name
//! ```

use smallvec::SmallVec;

use crate::base::hash::{Digest, HashSeed};
use crate::base::time::Dot;
use crate::base::wire::Put;
use crate::version::context::Mark;

use super::element::tag;
use super::view::Kind;

/// What all terms of one key share.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct Terms {
    pub(super) seed: HashSeed,
    pub(super) key_hash: u64,
}

/// Small enough for the stack; a long field name spills.
type Bytes = SmallVec<[u8; 128]>;

impl Terms {
    fn begin(self, kind: u8) -> Bytes {
        let mut out = Bytes::default();
        out.put_u64(self.key_hash);
        out.put_u8(kind);
        out
    }

    fn dot(out: &mut Bytes, dot: Dot) {
        out.put_u64(dot.hlc.0);
        out.put_u32(dot.actor.0);
    }

    /// A term that is only a kind and a dot: the two of every plain string.
    #[inline]
    fn short(self, kind: u8, dot: Dot) -> Digest {
        let (key, kind, hlc) = (self.key_hash, u64::from(kind), dot.hlc.0);
        let last = [key >> 40 | kind << 24 | hlc << 32, hlc >> 32 | u64::from(dot.actor.0) << 32];
        digest_of_words(self.seed, 21, [key, kind | hlc << 8], last)
    }

    /// The term of a live meta.
    pub(super) fn meta(self, dot: Dot) -> Digest {
        self.short(1, dot)
    }

    /// The term of a live string.
    pub(super) fn value(self, dot: Dot) -> Digest {
        self.short(2, dot)
    }

    /// The term of a live value of a collection's element.
    pub(super) fn element(self, kind: Kind, name: &[u8], dot: Dot) -> Digest {
        // The term of every element: written straight into place, if it fits.
        let mut short = [0; 96];
        let len = 22 + name.len();
        let Some(room) = short.get_mut(..len) else {
            let mut out = self.begin(2);
            Self::dot(&mut out, dot);
            out.put_u8(tag(kind));
            out.put(name);
            return self.seed.digest(&out);
        };
        room[..8].copy_from_slice(&self.key_hash.to_le_bytes());
        room[8] = 2;
        room[9..17].copy_from_slice(&dot.hlc.0.to_le_bytes());
        room[17..21].copy_from_slice(&dot.actor.0.to_le_bytes());
        room[21] = tag(kind);
        room[22..].copy_from_slice(name);
        self.seed.digest(room)
    }

    /// The term of what `inc`'s actor added to `base`, a value of a collection's element.
    pub(super) fn element_increment(self, kind: Kind, name: &[u8], base: Dot, inc: Dot) -> Digest {
        let mut out = self.begin(3);
        Self::dot(&mut out, inc);
        Self::dot(&mut out, base);
        out.put_u8(tag(kind));
        out.put(name);
        self.seed.digest(&out)
    }

    /// The term of what `inc`'s actor added to `base`, a string.
    pub(super) fn increment(self, base: Dot, inc: Dot) -> Digest {
        let mut out = self.begin(3);
        Self::dot(&mut out, inc);
        Self::dot(&mut out, base);
        self.seed.digest(&out)
    }

    /// The term of a context; the counts for people are left out.
    pub(super) fn context(self, vector: &[Mark], cloud: &[Mark]) -> Digest {
        match (vector, cloud) {
            ([], []) => Digest::NONE,
            // What one node has written: most keys.
            ([mark], []) => {
                let mut out = [0; 25];
                out[..8].copy_from_slice(&self.key_hash.to_le_bytes());
                out[8..13].copy_from_slice(&[4, 1, 0, 0, 0]);
                out[13..21].copy_from_slice(&mark.dot.hlc.0.to_le_bytes());
                out[21..].copy_from_slice(&mark.dot.actor.0.to_le_bytes());
                self.seed.digest(&out)
            }
            _ => self.marks(vector, cloud),
        }
    }

    fn marks(self, vector: &[Mark], cloud: &[Mark]) -> Digest {
        let mut out = self.begin(4);
        out.put_u32(vector.len() as u32);
        for mark in vector.iter().chain(cloud) {
            Self::dot(&mut out, mark.dot);
        }
        self.seed.digest(&out)
    }
}

/// [`HashSeed::digest`] (XXH3, 128 bits) of 17 to 32 bytes, by their first sixteen and their last. Put together in
/// memory and read again in other pieces, they would make the processor wait for all its earlier stores.
#[inline]
fn digest_of_words(HashSeed(seed): HashSeed, len: u64, first: [u64; 2], last: [u64; 2]) -> Digest {
    const SECRET: [[u64; 2]; 2] = [
        [0xBE4B_A423_396C_FEB8, 0x1CAD_21F7_2C81_017C],
        [0xDB97_9083_E96D_D4DE, 0x1F67_B3B7_A4A4_4072],
    ];
    const PRIME_1: u64 = 0x9E37_79B1_85EB_CA87;
    const PRIME_2: u64 = 0xC2B2_AE3D_27D4_EB4F;
    const PRIME_4: u64 = 0x85EB_CA77_C2B2_AE63;
    let mix = |[a, b]: [u64; 2], [x, y]: [u64; 2]| {
        let product = u128::from(a ^ x.wrapping_add(seed)) * u128::from(b ^ y.wrapping_sub(seed));
        product as u64 ^ (product >> 64) as u64
    };
    let avalanche = |word: u64| {
        let word = (word ^ word >> 37).wrapping_mul(0x1656_6791_9E37_79F9);
        word ^ word >> 32
    };
    let sum = |[a, b]: [u64; 2]| a.wrapping_add(b);
    let low = sum([len.wrapping_mul(PRIME_1), mix(first, SECRET[0])]) ^ sum(last);
    let high = mix(last, SECRET[1]) ^ sum(first);
    let both = sum([low.wrapping_mul(PRIME_1), high.wrapping_mul(PRIME_4)]);
    let upper = avalanche(sum([both, len.wrapping_sub(seed).wrapping_mul(PRIME_2)])).wrapping_neg();
    Digest(u128::from(upper) << 64 | u128::from(avalanche(sum([low, high]))))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::base::id::Actor;
    use crate::base::time::Hlc;

    use super::*;

    proptest! {
        #[test]
        fn a_short_term_is_the_digest_of_its_bytes(seed: u64, key_hash: u64, kind: u8, hlc: u64, actor: u32) {
            let terms = Terms { seed: HashSeed(seed), key_hash };
            let (mut bytes, dot) = (terms.begin(kind), Dot::new(Hlc(hlc), Actor(actor)));
            Terms::dot(&mut bytes, dot);
            prop_assert_eq!(terms.short(kind, dot), terms.seed.digest(&bytes));
        }

        #[test]
        fn what_one_has_written_has_the_same_term_by_either_way(
            seed: u64,
            key_hash: u64,
            hlc: u64,
            actor: u32,
        ) {
            let terms = Terms { seed: HashSeed(seed), key_hash };
            let mark = Mark { dot: Dot { hlc: Hlc(hlc), actor: Actor(actor) }, n: 1 };
            prop_assert_eq!(terms.context(&[mark], &[]), terms.marks(&[mark], &[]));
        }
    }
}
