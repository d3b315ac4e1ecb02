//! Increments and TTL changes of a [packed value](super::packed_value) that is one short string.

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::hash::Digest;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::wire::{Cursor, WireWrite};
use kvorum_causality::context::CountedDot;

use super::digest::TermHasher;
use super::entry::{Entry, HAS_STRING, KeyMeta, decode_meta, encode_meta};
use super::fragment::Fragment;
use super::mutation::{Amount, Mutation};
use super::packed_value::{PackedChange, PackedWrite};
use super::packed_vector::{Component, PackedVector};
use super::record_writer::encode_fragment_head;
use super::register::{Increment, Sibling};
use super::string_patch::PATCHED_SIZE_MIN;
use super::view::ValueKind;

/// The parts of an encoded entry with one metadata version and one string.
#[derive(Clone, Copy, Debug)]
pub(super) struct PackedString<'a> {
    pub(super) vector: PackedVector<'a>,
    pub(super) meta: KeyMeta,
    sibling: &'a [u8],
}

/// The bytes between the metadata and the sibling: no collection, and a register of one value.
const ONE_STRING: [u8; 2] = [HAS_STRING, 1];

/// Whether a packed string may have this metadata. With an expiry of zero, it does not count as live.
fn is_supported(meta: &KeyMeta) -> bool {
    meta.kind == ValueKind::String && meta.expire_at != Some(UnixMs(0))
}

impl<'a> PackedString<'a> {
    /// Finds the parts in the `data` that follows the causal context.
    pub(super) fn new(vector: PackedVector<'a>, data: &'a [u8]) -> Option<PackedString<'a>> {
        let cursor = &mut Cursor::new(data.strip_prefix(&[1])?);
        let meta = decode_meta(cursor).ok().filter(is_supported)?;
        Some(PackedString { vector, meta, sibling: cursor.rest().strip_prefix(&ONE_STRING)? })
    }

    /// Whether the data of `entry` is one string with one increment.
    pub(super) fn is_counter(entry: &Entry) -> bool {
        matches!(&entry.meta[..], [meta] if is_supported(meta))
            && entry.collections.is_empty()
            && entry.string.as_simple_counter().is_some()
    }

    fn sibling(&self) -> Sibling {
        Sibling::decode(&mut Cursor::new(self.sibling)).expect("a stored value decodes")
    }

    /// As [`Entry::digest`].
    pub(super) fn digest(&self, hasher: TermHasher) -> Digest {
        hasher.meta(self.meta.dot).plus(hasher.sibling(&self.sibling()))
    }

    /// Creates a counter over a tombstone.
    pub(super) fn create<'b>(
        vector: PackedVector<'_>,
        write: &PackedWrite<'_>,
        amount: Amount,
        out: Option<&mut BytesMut>,
        entry: &'b mut Vec<u8>,
    ) -> Option<PackedChange<'b>> {
        let meta = KeyMeta { dot: write.dot, kind: ValueKind::String, expire_at: None };
        let value = &mut Sibling::zero_base(write.dot, amount);
        let digest =
            write.hasher.map_or(Digest::NONE, |it| it.meta(meta.dot).plus(it.sibling(value)));
        StringEditor { vector, write, meta, value, digest }.finish_local(None, out, entry)
    }

    /// Applies a local write. With a buffer, appends its record.
    pub(super) fn apply<'b>(
        &self,
        write: &PackedWrite<'_>,
        (mutation, now): (&Mutation<'_>, UnixMs),
        out: Option<&mut BytesMut>,
        entry: &'b mut Vec<u8>,
    ) -> Option<PackedChange<'b>> {
        let PackedString { vector, meta, .. } = *self;
        if meta.expire_at.is_some_and(|at| at <= now) {
            return None;
        }
        let (value, dot) = (&mut self.sibling(), write.dot);
        let mut editor = StringEditor { vector, write, meta, value, digest: Digest::NONE };
        let referenced = match *mutation {
            Mutation::Increment(amount) => {
                editor.hash_increment(dot);
                editor.value.add(dot, amount);
                editor.value.dot
            }
            Mutation::Expire(expire_at) => {
                editor.set_meta(KeyMeta { dot, expire_at, ..meta })?;
                meta.dot
            }
            _ => return None,
        };
        editor.finish_local(Some(referenced), out, entry)
    }

    /// Merges a fragment that keeps the string's base.
    pub(super) fn merge<'b>(
        &self,
        write: &PackedWrite<'_>,
        fragment: &Fragment,
        entry: &'b mut Vec<u8>,
    ) -> Option<PackedChange<'b>> {
        let (PackedString { vector, meta, .. }, part) = (*self, fragment.entry());
        let (prev, at) = vector.component_before(write.dot)?;
        let last =
            vector.advanced_by(prev.dot, fragment).filter(|_| part.collections.is_empty())?;
        let value = &mut self.sibling();
        let mut editor = StringEditor { vector, write, meta, value, digest: Digest::NONE };
        match part.meta[..] {
            [] if !part.context.contains(meta.dot) => {}
            [same] if same.dot == meta.dot => {}
            [new] if new.dot == write.dot && part.context.contains(meta.dot) => {
                editor.set_meta(new)?;
            }
            _ => return None,
        }
        match part.string.siblings() {
            [] if !part.context.contains(editor.value.dot) => {}
            [same] if same.dot == editor.value.dot => {
                same.increments.iter().for_each(|added| editor.hash_increment(added.dot()));
                editor.value.merge(same);
            }
            _ => return None,
        }
        editor.finish(&(last, at), entry)
    }
}

/// A string during one write.
struct StringEditor<'e> {
    vector: PackedVector<'e>,
    write: &'e PackedWrite<'e>,
    meta: KeyMeta,
    value: &'e mut Sibling,
    /// What the write has added to the digest.
    digest: Digest,
}

impl StringEditor<'_> {
    fn set_meta(&mut self, meta: KeyMeta) -> Option<()> {
        if let Some(hasher) = self.write.hasher {
            self.digest = self.digest.minus(hasher.meta(self.meta.dot)).plus(hasher.meta(meta.dot));
        }
        self.meta = meta;
        is_supported(&meta).then_some(())
    }

    /// Updates the digest for an increment that is about to replace any older one of its actor.
    fn hash_increment(&mut self, new: Dot) {
        let old = self.value.increments.iter().map(Increment::dot).find(|it| it.actor == new.actor);
        if let Some(hasher) = self.write.hasher.filter(|_| old < Some(new)) {
            let term = |dot| hasher.increment(self.value.dot, dot);
            self.digest = self.digest.minus(old.map_or(Digest::NONE, term)).plus(term(new));
        }
    }

    /// Encodes the changed entry, unless it has become large.
    fn finish<'b>(&self, last: &Component, entry: &'b mut Vec<u8>) -> Option<PackedChange<'b>> {
        let StringEditor { vector, meta, digest, .. } = *self;
        if self.value.size() > PATCHED_SIZE_MIN.get() {
            return None;
        }
        vector.encode_changed(last, entry);
        entry.put_u8(1);
        encode_meta(entry, &meta);
        entry.put(&ONE_STRING);
        self.value.encode(entry);
        let has_history = vector.has_several_actors();
        Some(PackedChange { entry, dot: last.0.dot, digest, meta: Some(meta), has_history })
    }

    /// The same for a local write that has built on, or removed, the write `referenced`. With a
    /// buffer, appends its fragment.
    fn finish_local<'b>(
        &self,
        referenced: Option<Dot>,
        out: Option<&mut BytesMut>,
        entry: &'b mut Vec<u8>,
    ) -> Option<PackedChange<'b>> {
        let PackedWrite { key, dot, .. } = *self.write;
        let (prev, at) = self.vector.component_before(dot)?;
        let last = CountedDot { dot, n: prev.n.saturating_add(1) };
        let change = self.finish(&(last, at), entry)?;
        let Some(out) = out else { return Some(change) };

        let is_carried = |one: Dot| one == dot || Some(one) == referenced;
        let meta = Some(&self.meta).filter(|meta| is_carried(meta.dot));
        let value = is_carried(self.value.dot).then(|| self.value.for_fragment(|one| one == dot));
        // The only earlier increment that it carries is not older than the base, so these are sorted.
        let mut earlier = SmallVec::<Dot, 2>::from(referenced.as_slice());
        for added in value.as_ref().map_or(&[][..], |value| &value.increments) {
            if !is_carried(added.dot()) {
                earlier.push(added.dot());
            }
        }
        let counted = |one| self.vector.counted(one, dot.actor);
        encode_fragment_head(out, key, (prev.dot.hlc, dot, last), (&earlier, &counted), meta);
        match &value {
            Some(value) => {
                out.put(&ONE_STRING);
                value.encode(out);
            }
            None => out.put_u8(0),
        }
        // No removed elements.
        out.put_u8(0);
        Some(change)
    }
}
