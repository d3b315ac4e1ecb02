//! Logs and stores what the [packed editor](crate::value::packed_editor) makes of a block. What it
//! declines goes to [`entry_change`](super::entry_change).

use std::cell::RefCell;

use bytes::BytesMut;

use crate::base::time::Dot;
use crate::storage::log::frame::FrameKind;
use crate::storage::log::position::LogPosition;
use crate::value::mutation::Mutation;
use crate::value::packed_editor::{PackedBuffers, PackedChange, PackedEditor};
use crate::value::packed_entry::PackedEntry;
use crate::value::record::Record;
use crate::value::view::ValueKind;

use super::accounting::{BlockStats, LastWrites};
use super::block::Block;
use super::vnode_write::{FRAGMENT_OVERHEAD, VnodeWrite};

thread_local! {
    static BUFFERS: RefCell<PackedBuffers> = RefCell::default();
}

impl VnodeWrite<'_> {
    /// Applies a replica's own write and appends its record. Returns `false` if nothing was done.
    #[inline(never)]
    pub(super) fn apply_packed(
        &mut self,
        (hash, key): (u64, &[u8]),
        change: &Mutation<'_>,
        dot: Dot,
        out: &mut BytesMut,
    ) -> bool {
        let (is_only_replica, now, start) = (self.vnode.is_only_replica, self.now, out.len());
        let (added, created) = match change {
            Mutation::Edit(edits) => (
                edits.size(),
                (is_only_replica && self.store.is_single_node()).then_some(edits.kind),
            ),
            _ => (0, None),
        };
        let applied = self.change_packed((hash, key), dot, created, |editor, size| {
            let is_logged_whole = is_only_replica && size <= added + FRAGMENT_OVERHEAD;
            editor.apply(change, (dot, now), (!is_logged_whole).then_some(&mut *out))?;
            Some(&out[start..])
        });
        if is_only_replica {
            out.truncate(start);
        }
        applied.is_some()
    }

    /// Merges a peer's write `dot`, which arrived as `bytes`. Returns `false` if nothing was done.
    #[inline(never)]
    pub(super) fn merge_packed(
        &mut self,
        key: (u64, &[u8]),
        dot: Dot,
        record: &Record<'_>,
        bytes: &[u8],
    ) -> bool {
        self.change_packed(key, dot, None, |editor, _| editor.merge(record).map(|()| bytes))
            .is_some()
    }

    /// `change` also gets the size of the elements, and returns its record; an empty one stands for
    /// the full state. A missing key becomes a collection of the type `created`.
    #[inline(always)]
    fn change_packed<'r>(
        &mut self,
        (hash, key): (u64, &[u8]),
        dot: Dot,
        created: Option<ValueKind>,
        change: impl FnOnce(&mut PackedEditor<'_, '_>, usize) -> Option<&'r [u8]>,
    ) -> Option<()> {
        BUFFERS.with_borrow_mut(|buffers| {
            let hashing = (!self.store.is_single_node()).then_some((self.seed(), hash));
            let (block, empty) = (self.table.find_mut(hash, key), &mut None);
            let (bytes, base) = match &block {
                _ if self.vnode.concurrent_rewrite.is_some() => return None,
                Some(block) => block.packed()?,
                None => (
                    empty.insert(PackedEntry::encode_empty(created?, dot)).bytes(),
                    LogPosition::default(),
                ),
            };
            let entry = PackedEntry::new(bytes);
            let mut old = BlockStats::of_packed(key, entry.size(), entry.expire_at());
            let mut editor = PackedEditor::open((key, &entry), dot, hashing, buffers)?;
            let record = change(&mut editor, entry.elements_size())?;
            let PackedChange { state, entry, dot, digest, expire_at } = editor.finish();

            let is_state = record.is_empty() || record.len() >= state.len();
            let (kind, payload) =
                if is_state { (FrameKind::State, state) } else { (FrameKind::Join, record) };
            let position = self.journal.append_bytes(kind, payload);
            let frame = (if is_state { position } else { base }, is_state);

            let mut new = BlockStats::of_packed(key, entry.len(), expire_at);
            (new.digest, new.last_writes) = (digest, LastWrites::One(dot));
            if let Some(block) = block {
                (old.size, new.size) = block.set_entry(key, entry, frame, true);
                if self.tracks_access {
                    block.visit();
                }
            } else {
                let fresh = Block::entry(hash, key, entry, position, true).with_packed(true);
                (old, new.size) = (BlockStats::NONE, fresh.footprint());
                self.insert(hash, fresh);
            }
            if hashing.is_none() {
                new.digest = self.vnode.defer_digest(hash, dot.hlc);
            }
            self.vnode.hlc = self.vnode.hlc.max(dot.hlc);
            self.reaccount(hash, &old, &new);
            Some(())
        })
    }
}
