//! The causal context of a [packed value](super::packed_value): an encoded version vector without
//! single dots. A write changes one component of it.

use std::ops::Range;

use kvorum_base::id::Actor;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::wire::{WireWrite, append_pieces};
use kvorum_causality::context::CountedDot;

use super::collection::leaf::{skip_varint, varint};
use super::fragment::Fragment;

/// Bytes of an actor and a timestamp.
pub(super) const DOT_SIZE: usize = size_of::<u32>() + size_of::<u64>();

/// An actor's last write, and the bytes of the vector that have its timestamp and write count.
pub(super) type Component = (CountedDot, Range<usize>);

/// A version vector that this process has encoded.
#[derive(Clone, Copy, Debug)]
pub(super) struct PackedVector<'a> {
    pub(super) bytes: &'a [u8],
}

#[inline]
pub(super) fn take<const N: usize>(bytes: &[u8], at: &mut usize) -> [u8; N] {
    *at += N;
    *bytes[..*at].last_chunk().expect("a packed entry is complete")
}

impl<'a> PackedVector<'a> {
    /// The vector with which an encoded entry begins.
    #[inline(always)]
    pub(super) fn of(entry: &'a [u8]) -> PackedVector<'a> {
        let at = &mut 0;
        for _ in 0..varint(entry, at) {
            *at += DOT_SIZE;
            skip_varint(entry, at);
        }
        PackedVector { bytes: &entry[..*at] }
    }

    /// Whether more than one actor has written.
    pub(super) fn has_several_actors(self) -> bool {
        self.bytes[0] > 1
    }

    #[inline]
    pub(super) fn components(self) -> impl Iterator<Item = Component> {
        let (bytes, mut at) = (self.bytes, 0);
        (0..varint(bytes, &mut at)).map(
            #[inline(always)]
            move |_| {
                let (actor, start) = (Actor(u32::from_le_bytes(take(bytes, &mut at))), at);
                let dot = Dot::new(Hlc(u64::from_le_bytes(take(bytes, &mut at))), actor);
                (CountedDot { dot, n: varint(bytes, &mut at) as u32 }, start..at)
            },
        )
    }

    /// The component that the write `dot` advances. `None` for a known write or a new author.
    #[inline(always)]
    pub(super) fn component_before(self, dot: Dot) -> Option<Component> {
        // Unlike `Iterator::find`, the loop is always inlined.
        let mut components = self.components();
        loop {
            let component = components.next()?;
            if component.0.dot.actor == dot.actor {
                return (component.0.dot.hlc < dot.hlc).then_some(component);
            }
        }
    }

    /// A dot with its write count, as far as that is known after a write of `author`; or else 0.
    #[inline]
    pub(super) fn counted(self, dot: Dot, author: Actor) -> CountedDot {
        CountedDot { dot, n: if dot.actor == author { 0 } else { self.write_count(dot) } }
    }

    #[cold]
    fn write_count(self, dot: Dot) -> u32 {
        self.components().find(|(last, _)| last.dot == dot).map_or(0, |(last, _)| last.n)
    }

    /// The last write of a fragment's author after its merge, if that leaves no single dots: the
    /// fragment follows the write `last`, and references no missing write of another actor.
    #[inline(never)] // One copy for several hot callers.
    pub(super) fn advanced_by(self, last: Dot, fragment: &Fragment) -> Option<CountedDot> {
        let dot = fragment.dot();
        let is_covered = |&CountedDot { dot: one, .. }: &CountedDot| match one.actor == dot.actor {
            true => one <= dot,
            false => self.components().any(|(it, _)| it.dot.actor == one.actor && it.dot >= one),
        };
        (fragment.prev()? <= last.hlc && fragment.entry().context().cloud().iter().all(is_covered))
            .then(|| CountedDot { dot, n: fragment.n() })
    }

    /// Replaces `out` by the causal context with one component changed.
    #[inline(never)] // One copy for several hot callers.
    pub(super) fn encode_changed(self, (last, at): &Component, out: &mut Vec<u8>) {
        out.clear();
        out.put(&self.bytes[..at.start]);
        out.put_u64(last.dot.hlc.0);
        out.put_varint(last.n.into());
        if at.end < self.bytes.len() {
            append_pieces(out, &[&self.bytes[at.end..]]);
        }
        // No single dots.
        out.put_u8(0);
    }
}
