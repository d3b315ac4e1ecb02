//! Writes that are logged and replicated as [dependent records](kvorum_value::record): patches of
//! long strings and documents, and range removals.
//!
//! A patched value stays decoded and uncompressed, so that the next patch changes it in place.
//! Once it has rested, it is compressed again. Patched values have a quota, because an edit of a
//! few bytes can make one many times larger. Beyond it, a value is compressed and logged whole.

use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::log::frame::FrameKind;
use kvorum_base::id::VnodeId;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_value::document::only_document;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::range_removal::{REMOVED_BY_NAME_MAX, REMOVED_MIN};
use kvorum_value::record::encode_full_state;
use kvorum_value::register::PackedBuf;
use kvorum_value::string_patch::history::PatchHistory;

use super::block::Block;
use super::vnode_write::VnodeWrite;
use super::{Store, VnodeState};

/// A patched value is compressed when it has not been written for this long.
pub(super) const REST_MS: u64 = 10_000;

/// A longer string is outside the quota, since each edit would take too long to compress it.
const COUNTED_STRING_SIZE_MAX: usize = 64 << 10;

/// The bytes of the quota that a patched value has while it does not count toward it.
pub(super) const OUTSIDE_QUOTA: usize = 0;

/// Whether `change` may have a dependent record.
#[inline]
pub(super) fn may_be_dependent(change: &Mutation<'_>) -> bool {
    match change {
        Mutation::Patch(_) | Mutation::Splice(_) => true,
        Mutation::Edit(edits) => {
            edits.size() == 0
                && !matches!(
                    edits.single(),
                    Some(Edit::RemoveRange { count: 1, .. } | Edit::Remove { .. })
                )
        }
        _ => false,
    }
}

impl Store {
    /// Sets whether a member is unreachable. Its fallback replica would need a whole collection to
    /// merge a range removal.
    pub fn set_has_unlinked_member(&self, has_one: bool) {
        self.has_unlinked_member.store(has_one, Ordering::Relaxed);
    }

    pub(super) fn has_unlinked_member(&self) -> bool {
        self.has_unlinked_member.load(Ordering::Relaxed)
    }

    /// Applies `change` to `entry` as a replica, and appends a dependent record to `out`. Returns
    /// `false`, having done nothing, if the change needs another kind of record.
    #[inline(never)] // Keeps its hot caller short.
    pub(super) fn apply_dependent(
        &self,
        key: &[u8],
        change: &Mutation<'_>,
        (dot, now): (Dot, UnixMs),
        (entry, history): (&mut Entry, Option<&mut PatchHistory>),
        out: &mut BytesMut,
    ) -> bool {
        match change {
            Mutation::Patch(edit) => {
                let mut patch = |entry: &mut Entry| entry.patch_string(key, edit, (dot, now), out);
                match history {
                    Some(history) => history.record(entry, edit, &mut patch),
                    None => patch(entry),
                }
            }
            Mutation::Splice(splices) => entry.patch_document(key, splices, (dot, now), out),
            Mutation::Edit(edits) if entry.has_large_collection() => {
                let count_min = if self.has_unlinked_member() {
                    REMOVED_BY_NAME_MAX
                } else {
                    REMOVED_MIN.get()
                };
                entry.remove_ranges(key, (edits, count_min), (dot, now), out)
            }
            _ => false,
        }
    }

    /// Whether a vnode has patched values that are not compressed yet.
    pub fn has_patched_values(&self, vnode: VnodeId) -> bool {
        !self.state(vnode).patched_values.is_empty()
    }

    /// Counts the patched value in `entry` toward the quota. Returns `false`, having compressed
    /// it, if it does not fit.
    #[inline(never)] // Common requests skip it.
    pub(super) fn admit_patched(
        &self,
        (id, vnode): (VnodeId, &mut VnodeState),
        hash: u64,
        entry: &mut Entry,
    ) -> bool {
        let (document, counted) = (only_document(entry), vnode.patched_values.get(&hash).copied());
        let string = || {
            let string = entry.only_string().filter(|_| counted != Some(OUTSIDE_QUOTA));
            string.filter(|(_, text)| text.len() <= COUNTED_STRING_SIZE_MAX)
        };
        let Some((dot, text)) = document.or_else(string).filter(|(_, text)| !text.lz4) else {
            return true;
        };
        let (total, size) = (&self.open_documents.patched_size, text.len());
        let counted = counted.unwrap_or(0);
        let added = size.saturating_sub(counted);
        if total.load(Ordering::Relaxed) + added > self.document_quota()
            && self.has_own_space_for(id, size)
        {
            let packed = PackedBuf::pack(text.bytes);
            if document.is_none() && !packed.as_packed().lz4 {
                // The patch has not made it larger, so it stays outside the quota until it rests.
                vnode.patched_values.insert(hash, OUTSIDE_QUOTA);
                return true;
            }
            entry.repack_value(dot, packed);
            vnode.patched_values.remove(&hash);
            return false;
        }
        total.fetch_add(added, Ordering::Relaxed);
        vnode.patched_values.insert(hash, counted + added);
        true
    }

    /// Returns the quota of the values that are compressed again, or gone.
    pub fn recount_patched_values(&self) {
        let total = &self.open_documents.patched_size;
        if total.load(Ordering::Relaxed) > 0 {
            let size_in = |vnode| self.state(VnodeId(vnode)).patched_values.values().sum::<usize>();
            total.store((0..self.vnode_count()).map(size_in).sum(), Ordering::Relaxed);
        }
    }

    /// Compresses a vnode's patched values that have rested. Takes long, but holds no lock while
    /// it compresses.
    pub fn compress_rested_values(&self, vnode: VnodeId, now: UnixMs) {
        let hashes: Vec<u64> = self.state(vnode).patched_values.keys().copied().collect();
        for hash in hashes {
            if self.log().is_some_and(|log| log.write_error().is_some()) {
                return;
            }
            let rested = self.write(vnode, now, |keys| keys.take_rested_value(hash));
            if let Some((key, dot, raw)) = rested {
                let packed = PackedBuf::pack(raw.as_packed().bytes);
                self.write(vnode, now, |keys| keys.store_compressed(hash, &key, dot, packed));
            }
        }
    }
}

impl VnodeState {
    /// Records that a dependent record has changed `entry`.
    pub(crate) fn record_dependent_change(&mut self, hash: u64, entry: &Entry) {
        if !entry.has_large_collection() || only_document(entry).is_some() {
            self.patched_values.entry(hash).or_insert(OUTSIDE_QUOTA);
        }
    }

    /// Whether the key of this hash has a value within the quota of patched ones.
    pub(super) fn is_within_quota(&self, hash: u64) -> bool {
        self.patched_values.get(&hash).is_some_and(|&size| size != OUTSIDE_QUOTA)
    }
}

impl VnodeWrite<'_> {
    /// The key, dot and value of the patched value with this hash, if it has rested. It then no
    /// longer counts as patched.
    fn take_rested_value(&mut self, hash: u64) -> Option<(Vec<u8>, Dot, PackedBuf)> {
        let seed = self.seed();
        let block = self.table.get_resident(hash, |block| block.has_hash(seed, hash));
        let large = block.and_then(|block| Some((block.key(), block.large_ref()?)));
        let written = large.and_then(|(_, entry)| entry.only_value_dot());
        if written.is_some_and(|dot| dot.hlc.ms().0 + REST_MS > self.now.0) {
            return None;
        }
        let rested = large.and_then(|(key, entry)| {
            let (dot, value) = entry.uncompressed_value()?;
            Some((key.to_vec(), dot, value))
        });
        self.vnode.patched_values.remove(&hash);
        rested
    }

    fn store_compressed(&mut self, hash: u64, key: &[u8], dot: Dot, packed: PackedBuf) {
        let may_gain = |block: &&Block| packed.as_packed().lz4 || !block.has_no_deltas();
        let large = self.find(hash, key).filter(may_gain).and_then(Block::large_ref);
        if large.and_then(Entry::only_value_dot) != Some(dot)
            || !self.store.has_own_space_for(self.journal.vnode, packed.as_packed().bytes.len())
        {
            return;
        }
        let mut entry = self.take_entry(hash, key);
        entry.repack_value(dot, packed);
        self.vnode.cancel_capture(hash);
        let write = |out: &mut BytesMut| encode_full_state(out, key, &entry);
        let position = self.journal.append_copy(FrameKind::State, write);
        self.release(hash, key);
        match entry.as_plain() {
            Some(plain) => self.store_plain(hash, key, &plain, position),
            None => self.replay_entry(hash, key, entry, position, true),
        }
    }
}
