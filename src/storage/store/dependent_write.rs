//! Writes that are logged and replicated as [dependent records](kvorum_value::record): patches of
//! long strings, and range removals.
//!
//! A patched string stays decoded and uncompressed, so that the next patch changes it in place.
//! Once it has rested, it is compressed again.

use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::log::frame::FrameKind;
use kvorum_base::id::VnodeId;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Edit, Mutation};
use kvorum_value::range_removal::{REMOVED_BY_NAME_MAX, REMOVED_MIN};
use kvorum_value::record::encode_full_state;
use kvorum_value::register::PackedBuf;

use super::vnode_write::VnodeWrite;
use super::{Store, VnodeState};

/// A patched string is compressed when it has not been written for this long.
const REST_MS: u64 = 10_000;

/// Whether `change` may have a dependent record.
#[inline]
pub(super) fn may_be_dependent(change: &Mutation<'_>) -> bool {
    match change {
        Mutation::Patch(_) => true,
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
        entry: &mut Entry,
        out: &mut BytesMut,
    ) -> bool {
        match change {
            Mutation::Patch(edit) => entry.patch_string(key, edit, (dot, now), out),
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

    /// Whether a vnode has patched strings that are not compressed yet.
    pub fn has_patched_strings(&self, vnode: VnodeId) -> bool {
        !self.state(vnode).patched_strings.is_empty()
    }

    /// Compresses a vnode's patched strings that have rested. Takes long, but holds no lock while
    /// it compresses.
    pub fn compress_rested_strings(&self, vnode: VnodeId, now: UnixMs) {
        let hashes: Vec<u64> = self.state(vnode).patched_strings.keys().copied().collect();
        for hash in hashes {
            if self.log().is_some_and(|log| log.write_error().is_some()) {
                return;
            }
            let rested = self.write(vnode, now, |keys| keys.take_rested_string(hash));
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
        if !entry.has_large_collection() {
            self.patched_strings.insert(hash, ());
        }
    }
}

impl VnodeWrite<'_> {
    /// The key, dot and value of the patched string with this hash, if it has rested. It then no
    /// longer counts as patched.
    fn take_rested_string(&mut self, hash: u64) -> Option<(Vec<u8>, Dot, PackedBuf)> {
        let seed = self.seed();
        let block = self.table.get_resident(hash, |block| block.has_hash(seed, hash));
        let rested = block.and_then(|block| {
            let (dot, value) = block.large_ref()?.uncompressed_string()?;
            Some((block.key().to_vec(), dot, value))
        });
        if rested.as_ref().is_some_and(|(_, dot, _)| dot.hlc.ms().0 + REST_MS > self.now.0) {
            return None;
        }
        self.vnode.patched_strings.remove(&hash);
        rested
    }

    fn store_compressed(&mut self, hash: u64, key: &[u8], dot: Dot, packed: PackedBuf) {
        let large = self.find(hash, key).and_then(|block| block.large_ref());
        if large.is_none_or(Entry::has_large_collection)
            || !self.store.has_own_space_for(self.journal.vnode, packed.as_packed().bytes.len())
        {
            return;
        }
        let mut entry = self.take_entry(hash, key);
        if !entry.repack_string(dot, packed) {
            return self.put_back(hash, key, entry);
        }
        let write = |out: &mut BytesMut| encode_full_state(out, key, &entry);
        let position = self.journal.append_copy(FrameKind::State, write);
        self.release(hash, key);
        match entry.as_plain() {
            Some(plain) => self.store_plain(hash, key, &plain, position),
            None => self.replay_entry(hash, key, entry, position, true),
        }
    }
}
