//! Digests of a key's state, which replicas compare in anti-entropy and digest reads.
//!
//! A digest is a wrapping sum with one term per live item: the metadata, each value, each
//! increment. A term hashes dots, not bytes. A dot is issued only once, so equal dots mean equal
//! values, and a write need not hash what it stores. Sums can be updated incrementally, and parts
//! of a collection can be summed separately. Removed data has no term: a tombstone's digest is
//! [`Digest::NONE`]. The *state digest* adds one term for the causal context, for reads that must
//! also know that a removal is complete.
//!
//! ```text
//! term   key hash u64 │ kind u8 │ hlc u64 · actor u32 │ [base hlc u64 · actor u32]
//!        │ for a collection element: type u8 · name
//! ```

use smallvec::SmallVec;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::time::Dot;
use kvorum_base::wire::WireWrite;
use kvorum_causality::context::CountedDot;

use super::element::tag;
use super::register::Sibling;
use super::view::ValueKind;

/// Computes the digest terms of one key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) struct TermHasher {
    pub(super) seed: HashSeed,
    pub(super) key_hash: u64,
}

/// Stays on the stack unless a context is long.
type TermBuffer = SmallVec<u8, 128>;

impl TermHasher {
    fn begin(self, kind: u8) -> TermBuffer {
        let mut out = TermBuffer::default();
        out.put_u64(self.key_hash);
        out.put_u8(kind);
        out
    }

    fn put_dot(out: &mut TermBuffer, dot: Dot) {
        out.put_u64(dot.hlc.0);
        out.put_u32(dot.actor.0);
    }

    /// A term of only a kind and a dot. Every plain string has two.
    #[inline]
    fn dot_term(self, kind: u8, dot: Dot) -> Digest {
        let (key, kind, hlc) = (self.key_hash, u64::from(kind), dot.hlc.0);
        let last = [key >> 40 | kind << 24 | hlc << 32, hlc >> 32 | u64::from(dot.actor.0) << 32];
        digest_of_words(self.seed, 21, [key, kind | hlc << 8], last)
    }

    /// The term of a live metadata version.
    pub(super) fn meta(self, dot: Dot) -> Digest {
        self.dot_term(1, dot)
    }

    /// The term of a live string.
    pub(super) fn value(self, dot: Dot) -> Digest {
        self.dot_term(2, dot)
    }

    /// The terms of a live string and its increments.
    pub(super) fn sibling(self, value: &Sibling) -> Digest {
        let added = value.increments.iter().map(|inc| self.increment(value.dot, inc.dot()));
        added.fold(self.value(value.dot), Digest::plus)
    }

    /// The term of a live value of a collection element.
    pub(super) fn element(self, kind: ValueKind, name: &[u8], dot: Dot) -> Digest {
        self.named_term::<22>(2, [dot], kind, name)
    }

    /// The term of the increments by `inc`'s actor on `base`, a value of a collection element.
    pub(super) fn element_increment(
        self,
        kind: ValueKind,
        name: &[u8],
        base: Dot,
        inc: Dot,
    ) -> Digest {
        self.named_term::<34>(3, [inc, base], kind, name)
    }

    /// The term of the increments by `inc`'s actor on `base`, a string.
    pub(super) fn increment(self, base: Dot, inc: Dot) -> Digest {
        let mut term = [0; 33];
        self.write_head(&mut term, 3, [inc, base]);
        self.seed.digest(&term)
    }

    /// Writes the key hash, the kind of term and its dots.
    #[inline]
    fn write_head(self, out: &mut [u8], kind: u8, dots: impl IntoIterator<Item = Dot>) {
        out[..8].copy_from_slice(&self.key_hash.to_le_bytes());
        out[8] = kind;
        for (out, dot) in out[9..].as_chunks_mut::<12>().0.iter_mut().zip(dots) {
            out[..8].copy_from_slice(&dot.hlc.0.to_le_bytes());
            out[8..].copy_from_slice(&dot.actor.0.to_le_bytes());
        }
    }

    /// A term of a collection element, whose name starts at offset `HEAD`.
    #[inline]
    fn named_term<const HEAD: usize>(
        self,
        term_kind: u8,
        dots: impl IntoIterator<Item = Dot>,
        kind: ValueKind,
        name: &[u8],
    ) -> Digest {
        let (mut short, mut long) = ([0; 96], Vec::new());
        let term = short.get_mut(..HEAD + name.len()).unwrap_or_else(|| {
            cold_path();
            long.resize(HEAD + name.len(), 0);
            &mut long
        });
        self.write_head(&mut term[..HEAD - 1], term_kind, dots);
        term[HEAD - 1] = tag(kind);
        term[HEAD..].copy_from_slice(name);
        self.seed.digest(term)
    }

    /// The term of a causal context. The display-only write counts are left out.
    pub(super) fn context(self, vector: &[CountedDot], cloud: &[CountedDot]) -> Digest {
        match (vector, cloud) {
            ([], []) => Digest::NONE,
            // Common case: only one actor has written the key.
            ([mark], []) => {
                let mut out = [0; 25];
                out[..8].copy_from_slice(&self.key_hash.to_le_bytes());
                out[8..13].copy_from_slice(&[4, 1, 0, 0, 0]);
                out[13..21].copy_from_slice(&mark.dot.hlc.0.to_le_bytes());
                out[21..].copy_from_slice(&mark.dot.actor.0.to_le_bytes());
                self.seed.digest(&out)
            }
            _ => self.general_context(vector, cloud),
        }
    }

    fn general_context(self, vector: &[CountedDot], cloud: &[CountedDot]) -> Digest {
        let mut out = self.begin(4);
        out.put_u32(vector.len() as u32);
        for mark in vector.iter().chain(cloud) {
            Self::put_dot(&mut out, mark.dot);
        }
        self.seed.digest(&out)
    }
}

/// [`HashSeed::digest`] (128-bit XXH3) of 17 to 32 bytes, given as their first and last sixteen.
/// Assembling them in memory and loading them in different pieces would cause a store-forwarding
/// stall.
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

    use kvorum_base::id::Actor;
    use kvorum_base::time::Hlc;

    use super::*;

    proptest! {
        #[test]
        fn dot_term_equals_digest_of_its_bytes(seed: u64, key_hash: u64, kind: u8, hlc: u64, actor: u32) {
            let hasher = TermHasher { seed: HashSeed(seed), key_hash };
            let (mut bytes, dot) = (hasher.begin(kind), Dot::new(Hlc(hlc), Actor(actor)));
            TermHasher::put_dot(&mut bytes, dot);
            prop_assert_eq!(hasher.dot_term(kind, dot), hasher.seed.digest(&bytes));
        }

        #[test]
        fn single_actor_context_fast_path_matches_general_path(
            seed: u64,
            key_hash: u64,
            hlc: u64,
            actor: u32,
        ) {
            let hasher = TermHasher { seed: HashSeed(seed), key_hash };
            let mark = CountedDot { dot: Dot { hlc: Hlc(hlc), actor: Actor(actor) }, n: 1 };
            prop_assert_eq!(hasher.context(&[mark], &[]), hasher.general_context(&[mark], &[]));
        }
    }
}
