//! A fragment: the part of an entry that one write changed (a delta of a delta-state CRDT).
//!
//! It is a small entry in its own right, whose context is a few single dots: the write itself, what
//! it removed, and what it built on. **It carries all live data of every dot it references.** It
//! therefore merges like any entry, and fragments may arrive in any order, more than once, and
//! before the writes they build on.
//!
//! ```text
//! SET k 5      dot 1   full state (not arrived yet)
//! INCR k       dot 2   fragment { dots 1, 2 │ meta 1 │ value 1 "5" with +1 }
//! EXPIRE k 9   dot 3   fragment { dots 1, 3 │ meta 3 │ value 1 "5" }   removes meta 1
//! EXPIRE k 9   dot 4   fragment { dots 3, 4 │ meta 4 }                 removes meta 3
//! ```
//!
//! An EXPIRE carries the value only if metadata and value came from the same write. Without the
//! value, the receiver could not distinguish "dot 1's metadata is removed" from "dot 1 is known",
//! and would treat the late SET as removed.
//!
//! For a collection, a fragment carries individual elements and lists the removed ones by name, so
//! the receiver need not visit the others.
//!
//! `prev` is the author's previous write on the key. The receiver's version vector advances only if
//! it covers that write; otherwise the dot stays a single dot. A fallback replica's `prev` is
//! unknown.
//!
//! Encoding:
//! ```text
//! dot │ n varint │ prev: 0 unknown · 1 then hlc u64 │ cloud of the other referenced dots
//!     │ live data │ removed count varint │ { type u8 │ name, varint-prefixed } …
//! ```

use kvorum_base::hash::HashSeed;
use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::{CausalContext, CountedDot, decode_cloud, decode_n, encode_cloud};

use super::collection::Trust;
use super::element::{OwnedName, kind_of, tag};
use super::entry::Entry;
use super::register::{decode_dot, encode_dot};
use super::view::ValueKind;

/// The types and names of removed elements.
pub(super) type RemovedElements = Vec<(ValueKind, OwnedName)>;

/// The part of an entry that one write changed: a delta that merges like an entry.
#[derive(Clone, PartialEq, Debug)]
pub struct Fragment {
    dot: Dot,
    prev: Option<Hlc>,
    /// Its context has only single dots, including `dot`.
    entry: Entry,
    /// Elements whose referenced dots have no live data left.
    removed: RemovedElements,
}

impl Fragment {
    pub(super) fn new(
        dot: Dot,
        prev: Option<Hlc>,
        entry: Entry,
        mut removed: RemovedElements,
    ) -> Fragment {
        // Canonical order, independent of the in-memory layout.
        removed.sort_unstable();
        debug_assert!(entry.context().vector().is_empty() && entry.context().contains(dot));
        Fragment { dot, prev, entry, removed }
    }

    /// The write.
    pub const fn dot(&self) -> Dot {
        self.dot
    }

    /// The author's count of its writes on the key.
    pub fn n(&self) -> u32 {
        self.entry.context().n(self.dot.actor)
    }

    /// The author's previous write on the key: zero if there was none, `None` if unknown.
    pub(crate) const fn prev(&self) -> Option<Hlc> {
        self.prev
    }

    /// The greatest timestamp that it references.
    pub fn hlc_max(&self) -> Hlc {
        self.entry.hlc_max()
    }

    /// Pretends that this is the author's first write, for mutation tests.
    #[cfg(test)]
    pub(crate) fn without_prev(self) -> Fragment {
        Fragment { prev: Some(Hlc::ZERO), ..self }
    }

    /// The small entry to merge.
    pub(super) const fn entry(&self) -> &Entry {
        &self.entry
    }

    /// Elements whose referenced dots have no live data left.
    pub(super) fn removed(&self) -> &[(ValueKind, OwnedName)] {
        &self.removed
    }

    /// Validates untrusted input, as `Entry::verify` does.
    pub fn verify(&self) -> bool {
        self.entry.verify()
    }

    /// Appends the fragment's bytes.
    pub fn encode(&self, out: &mut impl WireWrite) {
        encode_dot(out, self.dot);
        let referenced = self.entry.context().cloud();
        let own = referenced.iter().find(|mark| mark.dot == self.dot);
        out.put_varint(u64::from(own.map_or(0, |mark| mark.n)));
        match self.prev {
            None => out.put_u8(0),
            Some(prev) => {
                out.put_u8(1);
                out.put_u64(prev.0);
            }
        }
        let others = referenced.iter().filter(|mark| mark.dot != self.dot);
        encode_cloud(out, others, referenced.len() - 1);
        self.entry.encode_store(out);
        out.put_varint(self.removed.len() as u64);
        for (kind, name) in &self.removed {
            out.put_u8(tag(*kind));
            out.put_bytes(name);
        }
    }

    /// Reads a fragment from all of `bytes`; its elements are ordered by `seed`.
    #[cfg(test)]
    pub(crate) fn decode(bytes: &[u8], seed: HashSeed) -> Result<Fragment, WireError> {
        let mut fragment = Fragment::empty(seed);
        fragment.read(bytes).map(|()| fragment)
    }

    /// A place to [read](Self::read) into.
    #[inline]
    pub(super) fn empty(seed: HashSeed) -> Fragment {
        let (dot, entry) = (Dot::new(Hlc::ZERO, Actor(0)), Entry { seed, ..Entry::new() });
        Fragment { dot, prev: None, entry, removed: Vec::new() }
    }

    /// Reads all of `bytes` into an empty fragment.
    pub(super) fn read(&mut self, bytes: &[u8]) -> Result<(), WireError> {
        let mut cursor = Cursor::new(bytes);
        let dot = decode_dot(&mut cursor)?;
        let own = CountedDot { dot, n: decode_n(&mut cursor)? };
        let prev = match cursor.u8()? {
            0 => None,
            1 => Some(Hlc(cursor.u64()?)),
            _ => return Err(WireError::Malformed("previous write")),
        };
        let mut dots = decode_cloud(&mut cursor)?;
        let at = dots.iter().take_while(|mark| mark.dot < dot).count();
        let repeated = dots.get(at).is_some_and(|mark| mark.dot == dot);
        if repeated || dot.hlc == Hlc::ZERO || prev.is_some_and(|prev| prev >= dot.hlc) {
            return Err(WireError::Malformed("dot of a fragment"));
        }
        dots.insert(at, own);
        (self.dot, self.prev, self.entry.context) = (dot, prev, CausalContext::from_cloud(dots));
        self.entry.read_store(&mut cursor, Trust::Untrusted)?;
        for _ in 0..cursor.varint()? {
            let kind = kind_of(cursor.u8()?).ok_or(WireError::Malformed("type"))?;
            self.removed.push((kind, OwnedName::from(cursor.bytes()?)));
        }
        cursor.end()
    }
}
