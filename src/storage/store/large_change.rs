//! Changes one element of a large collection, for a local write and for a merge alike. The key
//! keeps its expiry and stays visible, so little is accounted for. Other writes go to
//! [`entry_change`](super::entry_change).

use bytes::BytesMut;

use crate::log::frame::FrameKind;
use kvorum_base::hash::Digest;
use kvorum_base::time::{Dot, UnixMs};
use kvorum_value::apply::ApplyError;
use kvorum_value::editor::Editor;
use kvorum_value::entry::Entry;
use kvorum_value::entry::elements_digest;
use kvorum_value::mutation::Mutation;
use kvorum_value::record::{Record, encoded_size};

use super::accounting::ElementChange;
use super::block::Block;
use super::entry_change::with_editor;
use super::vnode_write::{LoggableRecord, VnodeWrite};

/// Applies a replica's own write and appends its record. `None` if it is declined.
#[inline(never)] // Keeps its hot caller short.
pub(super) fn edit_large(
    keys: &mut VnodeWrite<'_>,
    (hash, key): (u64, &[u8]),
    change: &Mutation<'_>,
    dot: Dot,
    out: &mut BytesMut,
) -> Option<Result<(), ApplyError>> {
    let (Mutation::Edit(edits), false) = (change, keys.store.has_unlinked_member()) else {
        return None;
    };
    let (start, is_only_replica) = (out.len(), keys.vnode.is_only_replica);
    let accepts = |entry: &Entry, until| Editor::changes_one_of_many(entry, edits, until);
    let applied = change_element(keys, (hash, key), dot, accepts, |entry| {
        with_editor(|editor| editor.apply(entry, change, dot, Some((key, &mut *out))))?;
        Ok(Some(&out[start..]))
    });
    if is_only_replica {
        out.truncate(start);
    }
    applied
}

/// Merges a peer's write `dot`, which arrived as `bytes`. Returns `false` if nothing was done.
#[inline(never)] // Keeps its hot caller short.
pub(super) fn merge_large(
    keys: &mut VnodeWrite<'_>,
    key: (u64, &[u8]),
    dot: Dot,
    record: &Record<'_>,
    bytes: &[u8],
) -> bool {
    let Record::Compact(delta) = record else { return false };
    let accepts = |entry: &Entry, until| delta.changes_one_of_many(entry, until);
    let merge = |entry: &mut Entry| delta.replace_element(entry).then_some(Some(bytes)).ok_or(());
    change_element(keys, key, dot, accepts, merge) == Some(Ok(()))
}

/// Applies the write `dot` from a Join frame. Returns `false` if nothing was done.
pub(crate) fn replay_large(
    keys: &mut VnodeWrite<'_>,
    key: (u64, &[u8]),
    dot: Dot,
    record: &Record<'_>,
) -> bool {
    let Record::Compact(delta) = record else { return false };
    let accepts = |entry: &Entry, until| delta.changes_one_of_many(entry, until);
    let merge = |entry: &mut Entry| delta.replace_element(entry).then_some(None).ok_or(());
    change_element(keys, key, dot, accepts, merge) == Some(Ok(()))
}

/// `accepts` also gets the [horizon](VnodeWrite::expiry_horizon). `change` returns the record to
/// log, if any, or fails and changes no element.
#[inline(always)]
fn change_element<'r, E>(
    keys: &mut VnodeWrite<'_>,
    (hash, key): (u64, &[u8]),
    dot: Dot,
    accepts: impl FnOnce(&Entry, UnixMs) -> bool,
    change: impl FnOnce(&mut Entry) -> Result<Option<&'r [u8]>, E>,
) -> Option<Result<(), E>> {
    let (seed, hashes) = (keys.seed(), !keys.store.is_single_node());
    let horizon = keys.expiry_horizon();
    let block = keys.table.find_mut(hash, key, keys.vnode, keys.store)?;
    // The first change after a State frame has to be noted in the block.
    if block.has_no_deltas() || keys.vnode.concurrent_rewrite.is_some() {
        return None;
    }
    let (entry, overhead) =
        block.large_with_overhead().filter(|(entry, _)| accepts(entry, horizon))?;
    let stats_of = |entry: &Entry| {
        let sizes = entry.sizes();
        let digest = if hashes { elements_digest(entry, seed, hash) } else { Digest::NONE };
        (digest, sizes.0, overhead.with(sizes))
    };
    let (old_digest, old_len, old_size) = stats_of(entry);
    entry.set_seed(seed);
    let record = change(entry);
    let ((digest, len, size), is_large) = (stats_of(entry), entry.has_large_collection());
    // Even a failed change may have loaded a page.
    let digest = hashes.then(|| digest.minus(old_digest));
    let change = ElementChange { dot, digest, len: (old_len, len), size: (old_size, size) };
    keys.reaccount_elements((hash, key), &change);
    Some(record.map(|record| match record {
        Some(record) if is_large && record.len() < encoded_size(key.len(), len) => {
            keys.journal.append_bytes(FrameKind::Join, record);
        }
        None if is_large => {}
        _ => store_shrunk(keys, hash, key, record),
    }))
}

/// Logs and stores an entry that may need another form or a State frame after `record`.
#[cold]
fn store_shrunk(keys: &mut VnodeWrite<'_>, hash: u64, key: &[u8], record: Option<&[u8]>) {
    let base = keys.find(hash, key).and_then(Block::position);
    let entry = keys.take_entry(hash, key);
    match record {
        Some(record) => keys.log_and_store(hash, key, entry, base, LoggableRecord::Delta(record)),
        None => keys.replay_entry(hash, key, entry, base.unwrap_or_default(), false),
    }
}
