//! The causal context that all keys of a vnode share, like the node clock of DottedDB (Gonçalves et
//! al., 2017).
//!
//! ```text
//!                 common        a write that the watermark covers, and that is not stored,
//!   actor a  ───────┼──────●    has been removed: it needs no tombstone
//!   actor b  ───────┼────●
//!   others   ───────┤
//! ```
//!
//! All replicas know the writes up to the *common* watermark. An *author watermark* extends it for
//! one actor, and says only what this replica knows. So it can rise while a member is unreachable.
//!
//! Invariant: the author watermarks are sorted by actor, and are above the common one.
//!
//! Encoding: `common u64 │ { actor u32 · hlc u64 } …`

use std::sync::Arc;

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::{Cursor, WireError, WireWrite};

/// The writes to a vnode that a replica knows without a record of each key. Cheap to clone.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Watermark {
    common: Hlc,
    /// Never empty. A thin pointer, because every causal context has room for a watermark.
    authors: Option<Arc<Vec<Dot>>>,
}

impl From<Hlc> for Watermark {
    fn from(common: Hlc) -> Watermark {
        Watermark { common, authors: None }
    }
}

impl Watermark {
    /// Covers no write.
    pub const NONE: Watermark = Watermark { common: Hlc::ZERO, authors: None };

    /// Covers all writes up to `common`, and those of each author up to its greatest dot.
    pub fn new(common: Hlc, authors: impl IntoIterator<Item = Dot>) -> Watermark {
        let mut authors: Vec<Dot> = authors.into_iter().filter(|dot| dot.hlc > common).collect();
        authors.sort_unstable_by(|a, b| a.actor.cmp(&b.actor).then(b.hlc.cmp(&a.hlc)));
        authors.dedup_by_key(|dot| dot.actor);
        Watermark { common, authors: (!authors.is_empty()).then(|| Arc::new(authors)) }
    }

    /// The timestamp up to which every replica knows every write.
    pub const fn common(&self) -> Hlc {
        self.common
    }

    /// The author watermarks.
    pub fn authors(&self) -> &[Dot] {
        self.authors.as_deref().map_or(&[], Vec::as_slice)
    }

    /// Whether removals may have been purged that another replica has not received.
    pub const fn has_authors(&self) -> bool {
        self.authors.is_some()
    }

    /// Whether it covers no write.
    pub fn is_none(&self) -> bool {
        self.common == Hlc::ZERO && !self.has_authors()
    }

    /// The timestamp up to which it covers the writes of `actor`.
    #[inline]
    pub fn of(&self, actor: Actor) -> Hlc {
        let Some(authors) = &self.authors else { return self.common };
        let found = authors.binary_search_by_key(&actor, |dot| dot.actor);
        found.map_or(self.common, |at| authors[at].hlc)
    }

    /// Whether it covers a write.
    #[inline]
    pub fn covers(&self, dot: Dot) -> bool {
        dot.hlc <= self.of(dot.actor)
    }

    /// Whether it covers the author watermarks of `other`.
    pub fn covers_authors_of(&self, other: &Watermark) -> bool {
        other.authors().iter().all(|&dot| self.covers(dot))
    }

    /// Only the author watermarks that `other` does not cover.
    #[must_use]
    pub fn authors_above(&self, other: &Watermark) -> Watermark {
        Watermark::new(Hlc::ZERO, self.authors().iter().copied().filter(|&dot| !other.covers(dot)))
    }

    /// The greatest timestamp that it covers for any actor.
    pub fn hlc_max(&self) -> Hlc {
        self.authors().iter().fold(self.common, |max, dot| max.max(dot.hlc))
    }

    /// Whether to ignore a record with timestamps up to `hlc_max`, sent with the watermark `sender`.
    /// All writes below the common watermark are known, so such a record is late unless its sender
    /// has got as far. It may carry a delete that was lost with a disk, and must not remove what
    /// was written since.
    pub fn is_late(&self, hlc_max: Hlc, sender: &Watermark) -> bool {
        hlc_max <= self.common && sender.hlc_max() < self.common.max(Hlc(1))
    }

    /// Covers what either covers.
    #[must_use]
    pub fn union(&self, other: &Watermark) -> Watermark {
        let authors = self.authors().iter().chain(other.authors()).copied();
        Watermark::new(self.common.max(other.common), authors)
    }

    /// Covers what both cover.
    #[must_use]
    pub fn intersection(&self, other: &Watermark) -> Watermark {
        let lower = |dot: &Dot| Dot::new(self.of(dot.actor).min(other.of(dot.actor)), dot.actor);
        let authors = self.authors().iter().chain(other.authors()).map(lower);
        Watermark::new(self.common.min(other.common), authors)
    }

    /// The encoded watermark.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u64(self.common.0);
        for dot in self.authors() {
            out.put_u32(dot.actor.0);
            out.put_u64(dot.hlc.0);
        }
        out
    }

    /// Decodes a watermark from all of `bytes`, rejecting non-canonical input.
    pub fn decode(bytes: &[u8]) -> Result<Watermark, WireError> {
        let mut cursor = Cursor::new(bytes);
        let (common, mut authors) = (Hlc(cursor.u64()?), Vec::<Dot>::new());
        while !cursor.is_empty() {
            let (actor, hlc) = (Actor(cursor.u32()?), Hlc(cursor.u64()?));
            if hlc <= common || authors.last().is_some_and(|last| last.actor >= actor) {
                return Err(WireError::Malformed("GC watermark"));
            }
            authors.push(Dot::new(hlc, actor));
        }
        Ok(Watermark::new(common, authors))
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    fn dots() -> impl Strategy<Value = Dot> {
        (1..12u64, 0..4u32).prop_map(|(hlc, actor)| Dot::new(Hlc(hlc), Actor(actor)))
    }

    fn watermarks() -> impl Strategy<Value = Watermark> {
        (0..8u64, vec(dots(), 0..5)).prop_map(|(common, dots)| Watermark::new(Hlc(common), dots))
    }

    proptest! {
        #[test]
        fn watermarks_combine_like_sets_of_dots(a in watermarks(), b in watermarks(), dot in dots()) {
            prop_assert_eq!(a.union(&b).covers(dot), a.covers(dot) || b.covers(dot));
            prop_assert_eq!(a.intersection(&b).covers(dot), a.covers(dot) && b.covers(dot));
            prop_assert_eq!(Watermark::decode(&a.encode()), Ok(a));
        }
    }

    #[test]
    fn encoding_extends_the_released_one() {
        assert_eq!(Watermark::from(Hlc(7)).encode(), 7u64.to_le_bytes());
        let bytes = Watermark::new(Hlc(7), [Dot::new(Hlc(9), Actor(2))]).encode();
        assert_eq!(bytes, [7, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0, 9, 0, 0, 0, 0, 0, 0, 0]);
        assert!(Watermark::decode(&bytes[..19]).is_err());
        assert!(Watermark::decode(&[&bytes[..], &bytes[8..]].concat()).is_err());
    }
}
