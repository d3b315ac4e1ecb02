//! Logs and stores the change of a [packed value](kvorum_value::packed_value). A write that it
//! declines goes to [`entry_change`](super::entry_change).

use std::cell::RefCell;

use bytes::BytesMut;

use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use kvorum_base::time::{Dot, Hlc};
use kvorum_base::unlikely;
use kvorum_causality::context::CountedDot;
use kvorum_ring::database::flush_marker_scope;
use kvorum_runtime::thread::with_scratch;
use kvorum_value::entry::KeyMeta;
use kvorum_value::mutation::Mutation;
use kvorum_value::packed_editor::PackedBuffers;
use kvorum_value::packed_value::{PackedChange, PackedValue, PackedWrite, encode_tombstone};
use kvorum_value::record::{Record, encode_entry_bytes, encoded_size};
use kvorum_value::view::ValueKind;

use super::VnodeLog;
use super::accounting::{BlockStats, ElementChange, LastWrites, decoded};
use super::block::{Block, Encoding};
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
        let added = if let Mutation::Edit(edits) = change { edits.size() } else { 0 };
        let applied = self.change_packed((hash, key), dot, false, |value, write, buffers| {
            let is_logged_whole = is_only_replica && value.is_within(added + FRAGMENT_OVERHEAD);
            let record = (!is_logged_whole).then_some(&mut *out);
            Some((value.apply(write, (change, now), record, buffers)?, &out[start..]))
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
        let merged = self.change_packed(key, dot, false, |value, write, buffers| {
            Some((value.merge(write, record, buffers)?, bytes))
        });
        merged.is_some()
    }

    /// `change` also returns its record; an empty one stands for the full state. `is_logged`: the log
    /// has it already, as a Join frame.
    #[inline(always)]
    fn change_packed<'r>(
        &mut self,
        (hash, key): (u64, &[u8]),
        dot: Dot,
        is_logged: bool,
        change: impl for<'b> FnOnce(
            &PackedValue<'_>,
            &PackedWrite<'_>,
            &'b mut PackedBuffers,
        ) -> Option<(PackedChange<'b>, &'r [u8])>,
    ) -> Option<()> {
        with_scratch(&BUFFERS, |buffers| {
            let hashing = (!self.store.is_single_node()).then_some((self.seed(), hash));
            let horizon = self.expiry_horizon();
            let block = self.table.find_mut(hash, key, self.vnode, self.store);
            let unwritten;
            let (value, old_len, base) = match block.as_deref().map(|it| (it, it.packed())) {
                _ if self.vnode.concurrent_rewrite.is_some() => return None,
                Some((_, Some((bytes, base)))) => {
                    (PackedValue::collection(bytes), bytes.len(), Some(base))
                }
                Some((block, None)) if block.is_large() => return None,
                _ if flush_marker_scope(key).is_some() => return None,
                Some((block, None)) => {
                    let Encoding::Entry(bytes) = block.encoding() else { return None };
                    (PackedValue::without_elements(bytes)?, bytes.len(), block.position())
                }
                None => {
                    let dot = Dot::new(Hlc::ZERO, dot.actor);
                    unwritten = encode_tombstone(CountedDot { dot, n: 0 });
                    (PackedValue::without_elements(unwritten.bytes())?, 0, None)
                }
            };
            let old_meta = value.meta();
            let (changed, record) = change(&value, &PackedWrite::new(key, dot, hashing), buffers)?;
            let PackedChange { entry, dot, digest, meta, has_history } = changed;
            if is_logged && (meta.is_none() || base.is_none()) {
                return None;
            }
            if meta.is_none() && self.vnode.is_only_replica {
                self.vnode.hlc = self.vnode.hlc.max(dot.hlc);
                self.delete_without_tombstone(hash, key, || decoded(entry));
                return Some(());
            }

            let is_shorter = (1..encoded_size(key.len(), entry.len())).contains(&record.len());
            let frame = match base.filter(|_| is_shorter || is_logged) {
                Some(base) if is_logged => (base, false),
                Some(base) => {
                    self.journal.append_bytes(FrameKind::Join, record);
                    (base, false)
                }
                None => (log_state(self.journal, key, entry), true),
            };

            let (digest, len) = (hashing.map(|_| digest), (old_len, entry.len()));
            let mut change = ElementChange { dot, digest, len, size: Default::default() };
            let is_collection = meta.is_some_and(|meta| meta.kind != ValueKind::String);
            if let Some(block) = block {
                change.size = block.set_entry(key, entry, frame, is_collection);
                if unlikely!(self.tracks_access) {
                    block.visit();
                }
            } else {
                let fresh =
                    Block::entry(hash, key, entry, frame.0, true).with_packed(is_collection);
                change.size.1 = fresh.footprint();
                self.insert(hash, fresh);
            }
            let keeps_expiry = old_meta.zip(meta).is_some_and(|(old, new)| {
                old.expire_at == new.expire_at && new.expire_at.is_none_or(|at| at > horizon)
            });
            if keeps_expiry && !has_history {
                self.reaccount_elements((hash, key), &change);
            } else {
                self.reaccount_packed((hash, key), (old_meta, meta), has_history, &change);
            }
            Some(())
        })
    }

    /// Accounts for a write that has created or deleted its key, or concerns its expiry or history.
    /// `meta` has the metadata before and after. A missing key had a length of zero.
    #[inline(never)] // One copy for several hot callers.
    fn reaccount_packed(
        &mut self,
        (hash, key): (u64, &[u8]),
        meta: (Option<KeyMeta>, Option<KeyMeta>),
        has_history: bool,
        &ElementChange { dot, digest, len, size }: &ElementChange,
    ) {
        let stats_of = |meta: Option<KeyMeta>, len| match meta {
            Some(meta) => BlockStats::of_packed(key, len, meta.specified_expiry()),
            None if len == 0 => BlockStats::NONE,
            None => BlockStats::of_tombstone(key, len),
        };
        let (mut old, mut new) = (stats_of(meta.0, len.0), stats_of(meta.1, len.1));
        new.digest = digest.unwrap_or_else(|| self.vnode.defer_digest(hash, dot.hlc));
        (old.size, new.size) = size;
        (new.has_history, new.last_writes) = (has_history, LastWrites::One(dot));
        self.vnode.hlc = self.vnode.hlc.max(dot.hlc);
        self.reaccount(hash, &old, &new);
    }
}

/// Applies the write `dot` from a Join frame. Returns `false` if nothing was done.
pub(crate) fn replay_packed(
    keys: &mut VnodeWrite<'_>,
    key: (u64, &[u8]),
    dot: Dot,
    record: &Record<'_>,
) -> bool {
    let merged = keys.change_packed(key, dot, true, |value, write, buffers| {
        Some((value.merge(write, record, buffers)?, &[]))
    });
    merged.is_some()
}

/// Appends the State frame of an encoded entry.
pub(super) fn log_state(journal: VnodeLog<'_>, key: &[u8], entry: &[u8]) -> LogPosition {
    journal.append(FrameKind::State, |out| encode_entry_bytes(out, key, entry))
}
