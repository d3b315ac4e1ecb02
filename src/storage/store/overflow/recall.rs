//! Recall: moves keys from the overflow back to the table, and accounts for that.

use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::atomic::Ordering::Relaxed;

use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;

use super::fetch::{read_blocking, read_off_lock};
use super::key_sweep::filter_bits;
use super::row::OverflowRow;
use super::sorted_run::SortedRun;
use super::{Overflow, OverflowSize, TakenBlocks, hashes_of_tags};
use crate::log::CommitPoint;
use crate::store::accounting::stored_size;
use crate::store::block::{Block, TAGS};
use crate::store::footprint::Footprint;
use crate::store::spill::append_state;
use crate::store::table::TableMut;
use crate::store::vnode_read::{first_expiry_of, is_alive};
use crate::store::vnode_write::VnodeWrite;
use crate::store::{Store, VnodeState};

/// Work on all keys of a vnode recalls about so many at a time.
const BATCH_KEYS: usize = 4_096;

/// Brings the counters up to date with a change of the overflow.
pub(super) fn account(table: &TableMut<'_>, vnode: &mut VnodeState, store: &Store) {
    let overflow = table.read().overflow();
    let new = overflow.map(|overflow| overflow.size).unwrap_or_default();
    let old = std::mem::replace(&mut vnode.overflow, new);
    let footprint = |OverflowSize { fences, filters, .. }| Footprint {
        bytes: fences + filters,
        min_bytes: fences + filters,
    };
    vnode.resize_blocks(store, footprint(old), footprint(new));
    vnode.due_keys.first_s = overflow.filter(|it| it.len() > 0).map(|it| it.expiry_s);
    store.overflow.replace(old, new);
    if overflow.is_some_and(|overflow| overflow.first_sparse.is_some()) {
        store.overflow.has_sparse.store(true, Relaxed);
    }
}

/// Puts blocks that were taken from the overflow into the table.
pub(super) fn reinstate(
    table: &mut TableMut<'_>,
    (vnode, store): (&mut VnodeState, &Store),
    taken: impl IntoIterator<Item = (u64, Block)>,
) {
    account(table, vnode, store);
    for (hash, block) in taken {
        vnode.resize_blocks(store, Footprint::default(), block.footprint());
        vnode.track_expiry(hash, None, first_expiry_of(&block), UnixMs(0));
        vnode.idle_buckets = 0;
        vnode.overflow_stored -= stored_size(&block);
        vnode.observer.on_moved(hash);
        if table.insert(store.seed, hash, block) {
            vnode.resize_table(store, table.size());
        }
    }
}

/// Recalls `key`, if it is in the overflow. Returns whether it was.
#[cold]
pub(crate) fn recall(
    table: &mut TableMut<'_>,
    (vnode, store): (&mut VnodeState, &Store),
    hash: u64,
    key: &[u8],
) -> bool {
    if table.read().find_resident(hash, key).is_some() {
        return false;
    }
    let taken = table.overflow_mut().as_mut().and_then(|overflow| overflow.take(hash, key));
    taken.map(|block| reinstate(table, (vnode, store), [(hash, block)])).is_some()
}

/// Recalls the keys with these hashes that are `wanted`.
pub(crate) fn recall_if(
    keys: &mut VnodeWrite<'_>,
    hashes: RangeInclusive<u64>,
    wanted: &dyn Fn(&Block) -> bool,
) {
    let Some(overflow) = keys.table.overflow_mut() else { return };
    let takes = |row: OverflowRow<'_>| hashes.contains(&row.hash) && wanted(&row.to_block());
    let mut taken = TakenBlocks::new();
    for index in overflow.range_of(*hashes.start())..=overflow.range_of(*hashes.end()) {
        let some = overflow.take_if(index, &|run| run.pages_of(&hashes), &takes, &read_blocking);
        taken.extend(some.unwrap_or_else(|why| overflow.file.stop_for_lost_page(why)));
    }
    reinstate(&mut keys.table, (keys.vnode, keys.store), taken);
}

/// All tags, in batches of which the keys in the overflow fit in memory.
pub(in crate::store) fn tag_batches(
    vnode: &VnodeState,
) -> impl Iterator<Item = Range<usize>> + use<> {
    let step = (TAGS * BATCH_KEYS / vnode.overflow.keys.max(1)).clamp(1, TAGS);
    (0..TAGS).step_by(step).map(move |first| first..first + step)
}

/// Calls `delete` with each `wanted` key that has a value. It neither lists all of them at once, nor
/// keeps all their frames in memory.
pub fn delete_each_key(
    keys: &mut VnodeWrite<'_>,
    wanted: &dyn Fn(&[u8]) -> bool,
    delete: &mut dyn FnMut(&mut VnodeWrite<'_>, &[u8]),
) {
    let wanted = |block: &Block| wanted(block.key()) && is_alive(&block.encoding());
    let log = keys.store.log().filter(|log| !log.has_entries() && keys.vnode.has_keys_on_disk());
    for tags in tag_batches(keys.vnode) {
        recall_if(keys, hashes_of_tags(tags.clone()), &wanted);
        let mut names = Vec::new();
        let add = |block: &Block| names.extend(wanted(block).then(|| block.key().to_vec()));
        keys.table.visit_resident(|tag| tags.contains(&tag.into()), add);
        names.iter().for_each(|name| delete(keys, name));
        if let Some(log) = log {
            let mut commit = CommitPoint::default();
            log.extend_commit(keys.vnode_id(), &mut commit);
            // The caller's commit reports a failure.
            let _ = log.write_out(&commit);
        }
    }
}

/// Finds the first range from the hash `from` on whose values depend on the first of `segments`,
/// and logs those again that depend on any. Returns about how many bytes it has appended, and the
/// hash at which to continue.
///
/// # Errors
/// A page cannot be read. Nothing was changed.
pub(crate) fn relog_range(
    store: &Store,
    (vnode, from): (VnodeId, u64),
    segments: &RangeInclusive<u32>,
) -> io::Result<(usize, Option<u64>)> {
    let is_old = |run: &SortedRun| run.dependence.whole <= *segments.start();
    let takes =
        |row: OverflowRow<'_>| !row.image().is_cold() && row.image().segment() <= *segments.end();
    read_off_lock(|read| {
        store.write(vnode, UnixMs(0), |keys| {
            let Some(overflow) = keys.table.overflow_mut() else { return Ok((0, None)) };
            let mut rest = overflow.range_of(from)..overflow.ranges.len();
            let Some(index) = rest.find(|&index| overflow.ranges[index].runs().any(is_old)) else {
                return Ok((0, None));
            };
            let mut taken = overflow.take_if(index, &SortedRun::all_pages, &takes, read)?;
            let next = overflow.last_of(index).checked_add(1);
            taken.iter_mut().for_each(|(_, block)| _ = append_state(block, keys.journal));
            let bytes = taken.iter().map(|(_, block)| block.size()).sum();
            reinstate(&mut keys.table, (keys.vnode, store), taken);
            Ok((bytes, next))
        })
    })
}

/// Frees some of the disk space of a vnode's removed rows. Returns whether there may be more.
///
/// # Errors
/// The disk has failed. Nothing was changed.
pub(crate) fn shrink_overflow(store: &Store, vnode: VnodeId) -> io::Result<bool> {
    let has_sparse = |overflow: &Overflow| overflow.first_sparse.is_some();
    read_off_lock(|read| {
        store.write(vnode, UnixMs(0), |keys| {
            let overflow = keys.table.overflow_mut().as_mut().filter(|it| has_sparse(it));
            let Some(overflow) = overflow else { return Ok(false) };
            overflow.shrink(filter_bits(store), read)?;
            keys.table.overflow_mut().take_if(|overflow| overflow.len() == 0);
            account(&keys.table, keys.vnode, store);
            Ok(true)
        })
    })
}
