//! Logs and stores what the [packed editor](kvorum_value::packed_editor) makes of a block. What it
//! declines goes to [`entry_change`](super::entry_change).

use std::cell::RefCell;

use bytes::BytesMut;

use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use kvorum_base::branch_hint::cold_path;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_base::unlikely;
use kvorum_value::mutation::Mutation;
use kvorum_value::packed_editor::{PackedBuffers, PackedChange, PackedEditor};
use kvorum_value::packed_entry::PackedEntry;
use kvorum_value::record::{Record, encode_entry_bytes, encoded_size};
use kvorum_value::view::ValueKind;

use super::VnodeLog;
use super::accounting::{BlockStats, ElementChange, LastWrites};
use super::block::Block;
use super::vnode_write::{FRAGMENT_OVERHEAD, VnodeWrite};

thread_local! {
    static BUFFERS: RefCell<PackedBuffers> = RefCell::default();
}

impl VnodeWrite<'_> {
    /// Applies a replica's own write and appends its record. Returns `false` if nothing was done.
    #[inline(never)] // Keeps its hot caller short.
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
            let horizon = self.expiry_horizon();
            let (block, empty) = (self.table.find_mut(hash, key, &mut self.vnode.scans), &mut None);
            let (bytes, base) = match &block {
                _ if self.vnode.concurrent_rewrite.is_some() => return None,
                Some(block) => block.packed()?,
                None => (
                    empty.insert(PackedEntry::encode_empty(created?, dot)).bytes(),
                    LogPosition::default(),
                ),
            };
            let entry = PackedEntry::new(bytes);
            let (old_len, old_expiry) = (entry.size(), entry.expire_at());
            let mut editor = PackedEditor::open((key, &entry), dot, hashing, buffers)?;
            let record = change(&mut editor, entry.elements_size())?;
            let PackedChange { entry, dot, digest, expire_at } = editor.finish();

            let is_state =
                record.is_empty() || record.len() >= encoded_size(key.len(), entry.len());
            let position = match is_state {
                true => log_state(self.journal, key, entry),
                false => self.journal.append_bytes(FrameKind::Join, record),
            };
            let frame = (if is_state { position } else { base }, is_state);

            let (digest, len) = (hashing.map(|_| digest), (old_len, entry.len()));
            let mut change = ElementChange { dot, digest, len, size: Default::default() };
            let Some(block) = block else {
                self.create_packed((hash, key), entry, position, change);
                return Some(());
            };
            change.size = block.set_entry(key, entry, frame, true);
            if unlikely!(self.tracks_access) {
                block.visit();
            }
            if expire_at == old_expiry && expire_at.is_none_or(|at| at > horizon) {
                self.reaccount_elements((hash, key), &change);
            } else {
                cold_path();
                let old = BlockStats::of_packed(key, old_len, old_expiry);
                self.reaccount_packed((hash, key), old, expire_at, &change);
            }
            Some(())
        })
    }

    /// Stores a new key, whose State frame is at `position`.
    fn create_packed(
        &mut self,
        (hash, key): (u64, &[u8]),
        entry: &[u8],
        position: LogPosition,
        mut change: ElementChange,
    ) {
        let fresh = Block::entry(hash, key, entry, position, true).with_packed(true);
        change.size.1 = fresh.footprint();
        self.insert(hash, fresh);
        self.reaccount_packed((hash, key), BlockStats::NONE, None, &change);
    }

    /// Accounts for a write that has also created its key or concerns its expiry.
    fn reaccount_packed(
        &mut self,
        (hash, key): (u64, &[u8]),
        mut old: BlockStats,
        expire_at: Option<UnixMs>,
        &ElementChange { dot, digest, len, size }: &ElementChange,
    ) {
        let mut new = BlockStats::of_packed(key, len.1, expire_at);
        new.digest = digest.unwrap_or_else(|| self.vnode.defer_digest(hash, dot.hlc));
        ((old.size, new.size), new.last_writes) = (size, LastWrites::One(dot));
        self.vnode.hlc = self.vnode.hlc.max(dot.hlc);
        self.reaccount(hash, &old, &new);
    }
}

fn log_state(journal: VnodeLog<'_>, key: &[u8], entry: &[u8]) -> LogPosition {
    journal.append(FrameKind::State, |out| encode_entry_bytes(out, key, entry))
}
