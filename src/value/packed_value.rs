//! Packed values: the encoded entries that a write changes without building an [`Entry`].
//!
//! ```text
//!                 create                     create
//!  collection ◄─────────── tombstone or ───────────► string
//!   edit,     ───────────►  missing key ◄─────────── increment,
//!   expire    delete, empty                  delete  expire
//! ```
//!
//! They have no concurrent versions and no single dots. A write is accepted if it is the next one
//! of a known author, and leaves such a value. Any other is declined with `None`, and goes to the
//! [editor](super::editor) or the merge.
//!
//! Invariant: the encoded entry, its digest and the decoded record equal theirs.

use bytes::BytesMut;

use kvorum_base::hash::{Digest, HashSeed};
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::wire::{StackBuffer, WireWrite};
use kvorum_causality::context::CountedDot;

use super::digest::TermHasher;
use super::entry::{Entry, KeyMeta};
use super::mutation::Mutation;
use super::packed_editor::{PackedBuffers, PackedEditor};
use super::packed_entry::PackedEntry;
use super::packed_string::PackedString;
use super::packed_vector::{Component, PackedVector};
use super::record::{Record, encode_entry_bytes};
use crate::collection::append::is_as_inserted;

/// The encoding of no metadata and no value.
pub(super) const NO_DATA: [u8; 2] = [0, 0];

/// An encoded entry that can be changed in place.
#[derive(Clone, Copy, Debug)]
pub struct PackedValue<'a>(PackedForm<'a>);

#[derive(Clone, Copy, Debug)]
enum PackedForm<'a> {
    Collection(PackedEntry<'a>),
    String(PackedString<'a>),
    Tombstone(PackedVector<'a>),
}

/// One write to a packed value.
#[derive(Clone, Copy, Debug)]
pub struct PackedWrite<'k> {
    pub(super) key: &'k [u8],
    pub(super) dot: Dot,
    pub(super) hasher: Option<TermHasher>,
}

impl PackedWrite<'_> {
    /// `dot` is the first of a local write, or the last of a peer's. `hashing` has the seed and the
    /// key's hash, if a digest is needed.
    #[inline]
    pub fn new(key: &[u8], dot: Dot, hashing: Option<(HashSeed, u64)>) -> PackedWrite<'_> {
        let hasher = hashing.map(|(seed, key_hash)| TermHasher { seed, key_hash });
        PackedWrite { key, dot, hasher }
    }
}

/// A packed value after a write.
#[derive(Debug)]
pub struct PackedChange<'b> {
    /// The encoded entry.
    pub entry: &'b [u8],
    /// The write's last dot.
    pub dot: Dot,
    /// What the write has added to the digest.
    pub digest: Digest,
    /// Its metadata; `None` for a tombstone.
    pub meta: Option<KeyMeta>,
    /// As [`Entry::has_collectable_history`].
    pub has_history: bool,
}

impl<'b> PackedChange<'b> {
    /// Encodes the tombstone that the write `last` leaves.
    pub(super) fn tombstone(
        vector: PackedVector<'_>,
        last: &Component,
        digest: Digest,
        entry: &'b mut Vec<u8>,
    ) -> PackedChange<'b> {
        vector.encode_changed(last, entry);
        entry.put(&NO_DATA);
        PackedChange { entry, dot: last.0.dot, digest, meta: None, has_history: true }
    }
}

/// The encoded tombstone of a key with one author. With a timestamp of zero, it stands for a missing
/// key that this author is about to write.
pub fn encode_tombstone(last: CountedDot) -> StackBuffer {
    let mut out = StackBuffer::new();
    out.put_u8(1);
    out.put_u32(last.dot.actor.0);
    out.put_u64(last.dot.hlc.0);
    out.put_varint(last.n.into());
    out.put_u8(0);
    out.put(&NO_DATA);
    out
}

/// The inverse of [`encode_tombstone`]. `None` for any other entry that this process has encoded.
pub fn decode_tombstone(entry: &[u8]) -> Option<CountedDot> {
    let PackedForm::Tombstone(vector) = PackedValue::without_elements(entry)?.0 else {
        return None;
    };
    Some(vector.components().next().filter(|_| !vector.has_several_actors())?.0)
}

impl<'a> PackedValue<'a> {
    /// An encoded entry that [is packable](Entry::is_packable).
    #[inline]
    pub fn collection(entry: &'a [u8]) -> PackedValue<'a> {
        PackedValue(PackedForm::Collection(PackedEntry::new(entry)))
    }

    /// Any entry that this process has encoded, if it is a packed string or tombstone.
    pub fn without_elements(entry: &'a [u8]) -> Option<PackedValue<'a>> {
        let vector = PackedVector::of(entry);
        let [0, data @ ..] = &entry[vector.bytes.len()..] else { return None };
        Some(PackedValue(match data == NO_DATA {
            true => PackedForm::Tombstone(vector),
            false => PackedForm::String(PackedString::new(vector, data)?),
        }))
    }

    /// Its metadata; `None` for a tombstone.
    #[inline]
    pub const fn meta(&self) -> Option<KeyMeta> {
        match &self.0 {
            PackedForm::Collection(entry) => Some(entry.meta),
            PackedForm::String(string) => Some(string.meta),
            PackedForm::Tombstone(_) => None,
        }
    }

    /// As [`Entry::is_within`].
    #[inline]
    pub const fn is_within(&self, size: usize) -> bool {
        match &self.0 {
            PackedForm::Collection(entry) => entry.leaf.bytes.len() <= size,
            PackedForm::String(_) => false,
            PackedForm::Tombstone(_) => true,
        }
    }

    /// Applies a replica's own write. With a buffer, appends its record.
    #[inline(always)]
    pub fn apply<'b>(
        &self,
        write: &PackedWrite<'_>,
        (mutation, now): (&Mutation<'_>, UnixMs),
        out: Option<&mut BytesMut>,
        buffers: &'b mut PackedBuffers,
    ) -> Option<PackedChange<'b>> {
        let (mut layout, empty);
        let entry = match (&self.0, mutation) {
            (_, Mutation::Delete) => return self.delete(write, out, buffers),
            (PackedForm::Collection(entry), _) => entry,
            (PackedForm::String(string), _) => {
                return string.apply(write, (mutation, now), out, &mut buffers.entry);
            }
            (&PackedForm::Tombstone(vector), &Mutation::Increment(amount)) => {
                return PackedString::create(vector, write, amount, out, &mut buffers.entry);
            }
            (&PackedForm::Tombstone(vector), Mutation::Edit(edits)) => {
                layout = StackBuffer::new();
                empty = PackedEntry::empty(vector, edits.kind, write.dot, &mut layout);
                &empty
            }
            (PackedForm::Tombstone(_), _) => return None,
        };
        let mut editor = PackedEditor::open(entry, write, buffers)?;
        editor.apply(mutation, (write.dot, now), out)?;
        Some(editor.finish())
    }

    /// Merges a peer's record, which is [verified](Record::verify).
    #[inline(always)]
    pub fn merge<'b>(
        &self,
        write: &PackedWrite<'_>,
        record: &Record<'_>,
        buffers: &'b mut PackedBuffers,
    ) -> Option<PackedChange<'b>> {
        match (&self.0, record) {
            (_, Record::FullState(_)) => self.merge_tombstone(write, record, buffers),
            (PackedForm::Collection(entry), _) => {
                let mut editor = PackedEditor::open(entry, write, buffers)?;
                editor.merge(record)?;
                Some(editor.finish())
            }
            (PackedForm::String(string), Record::Delta(fragment)) => {
                string.merge(write, fragment, &mut buffers.entry)
            }
            (&PackedForm::Tombstone(vector), Record::Delta(fragment)) => {
                let (prev, at) = vector.component_before(write.dot)?;
                let last = (vector.advanced_by(prev.dot, fragment)?, at);
                merge_creation(vector, write, (prev.dot, &last), fragment.entry(), buffers)
                    .filter(|_| fragment.removed().is_empty())
            }
            _ => None,
        }
    }

    const fn vector(&self) -> PackedVector<'a> {
        match &self.0 {
            PackedForm::Collection(entry) => entry.vector,
            PackedForm::String(string) => string.vector,
            PackedForm::Tombstone(vector) => *vector,
        }
    }

    fn delete<'b>(
        &self,
        write: &PackedWrite<'_>,
        out: Option<&mut BytesMut>,
        buffers: &'b mut PackedBuffers,
    ) -> Option<PackedChange<'b>> {
        let (prev, at) = self.vector().component_before(write.dot)?;
        let last = CountedDot { dot: write.dot, n: prev.n.saturating_add(1) };
        let change = self.clear(write, &(last, at), buffers);
        out.into_iter().for_each(|out| encode_entry_bytes(out, write.key, change.entry));
        Some(change)
    }

    /// Merges a tombstone whose version vector differs only in the component of the write.
    fn merge_tombstone<'b>(
        &self,
        write: &PackedWrite<'_>,
        record: &Record<'_>,
        buffers: &'b mut PackedBuffers,
    ) -> Option<PackedChange<'b>> {
        let (theirs, vector) = (record.tombstone_vector()?, self.vector());
        let (prev, at) = vector.component_before(write.dot)?;
        let last = *theirs.iter().find(|last| last.dot == write.dot)?;
        let merged = vector.components().map(|(ours, _)| if ours == prev { last } else { ours });
        merged.eq(theirs.iter().copied()).then(|| self.clear(write, &(last, at), buffers))
    }

    /// Removes all live data.
    fn clear<'b>(
        &self,
        write: &PackedWrite<'_>,
        last: &Component,
        buffers: &'b mut PackedBuffers,
    ) -> PackedChange<'b> {
        let removed = match (&self.0, write.hasher) {
            (PackedForm::Collection(entry), Some(hasher)) => entry.digest(hasher),
            (PackedForm::String(string), Some(hasher)) => string.digest(hasher),
            _ => Digest::NONE,
        };
        let digest = Digest::NONE.minus(removed);
        PackedChange::tombstone(self.vector(), last, digest, &mut buffers.entry)
    }
}

/// Merges `part`, the fragment of a write that has created its key, into a tombstone. If all its
/// dots follow `prev`, none of its data was removed here, so that is copied as it is.
fn merge_creation<'b>(
    vector: PackedVector<'_>,
    write: &PackedWrite<'_>,
    (prev, last): (Dot, &Component),
    part: &Entry,
    PackedBuffers { entry, .. }: &'b mut PackedBuffers,
) -> Option<PackedChange<'b>> {
    let is_new = |mark: &CountedDot| mark.dot.actor == prev.actor && mark.dot > prev;
    let [meta @ KeyMeta { expire_at: None, .. }] = part.meta[..] else { return None };
    let is_packed = match part.only_collection() {
        Some((_, collection)) => is_as_inserted(collection),
        None => PackedString::is_counter(part),
    };
    if !is_packed || part.is_large() || !part.context.cloud().iter().all(is_new) {
        return None;
    }
    vector.encode_changed(last, entry);
    part.encode_store(entry);
    let digest = write.hasher.map_or(Digest::NONE, |it| part.digest(it.seed, it.key_hash));
    let has_history = part.collections.is_empty() && vector.has_several_actors();
    Some(PackedChange { entry, dot: write.dot, digest, meta: Some(meta), has_history })
}
