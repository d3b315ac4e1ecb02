//! Reads pages of the overflow without making the other clients of the vnode wait for the disk.
//!
//! Under the lock, a page is only taken from the operating system's cache. If it is not there, it is
//! read without the lock, and the operation starts again. Runs never change, so the bytes are still
//! valid then.

use std::cell::RefCell;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

use kvorum_anti_entropy::merkle::BucketSet;
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_runtime::task::block_in_place;

use super::hash_ranges_of;
use super::sorted_run::ExtentReader;
use crate::store::Store;
use crate::store::cold_read::ReadMode;
use crate::store::page_file::{Extent, wait_if_uncached};
use crate::store::table::TableRef;
use crate::store::vnode_read::VnodeRead;

/// Fails with `WouldBlock` instead of waiting.
pub(in crate::store) fn read_cached(
    extent: &Arc<Extent>,
    bytes: Range<u32>,
) -> io::Result<Vec<u8>> {
    extent.read(bytes, ReadMode::CachedOnly)
}

/// Waits for the disk if it has to.
pub(in crate::store) fn read_blocking(
    extent: &Arc<Extent>,
    bytes: Range<u32>,
) -> io::Result<Vec<u8>> {
    wait_if_uncached(|mode| extent.read(bytes.clone(), mode))
}

/// Repeats `locked` until it has all pages that it needs, and waits for them in between. It must
/// change nothing if a read fails.
pub(super) fn read_off_lock<T>(
    mut locked: impl FnMut(ExtentReader<'_>) -> io::Result<T>,
) -> io::Result<T> {
    let mut fetched: Vec<(Arc<Extent>, Range<u32>, Vec<u8>)> = Vec::new();
    loop {
        let missed = RefCell::new(None);
        let done = locked(&|extent, bytes| match fetched
            .iter()
            .find(|it| Arc::ptr_eq(&it.0, extent) && it.1 == bytes)
        {
            Some((.., read)) => Ok(read.clone()),
            None => read_cached(extent, bytes.clone())
                .inspect_err(|_| *missed.borrow_mut() = Some((extent.clone(), bytes))),
        });
        let Some((extent, bytes)) = missed.into_inner() else { return done };
        let read = block_in_place(|| extent.read(bytes.clone(), ReadMode::Blocking))?;
        fetched.retain(|(extent, ..)| Arc::strong_count(extent) > 1);
        fetched.push((extent, bytes, read));
    }
}

/// Reads what a lookup of `key` needs, so that those under this lock neither wait nor fail.
pub(in crate::store) fn fetch_locked(
    table: TableRef<'_>,
    (hash, key): (u64, &[u8]),
    read: ExtentReader<'_>,
) -> io::Result<()> {
    match table.overflow().filter(|_| table.find_resident(hash, key).is_none()) {
        Some(overflow) => overflow.ranges[overflow.range_of(hash)].lookup(hash, read).map(drop),
        None => Ok(()),
    }
}

/// Whether any key of `store` has left memory.
#[inline(always)]
pub fn has_keys_on_disk(store: &Store) -> bool {
    store.overflow.keys() > 0
}

/// Reads what a lookup of `key` needs, unless a busy script holds its vnode. That stays in memory
/// until the next sweep.
///
/// # Errors
/// The disk has failed, or `mode` does not allow to wait for it (`WouldBlock`).
pub fn fetch_key(store: &Store, vnode: VnodeId, key: &[u8], mode: ReadMode) -> io::Result<()> {
    if !has_keys_on_disk(store) {
        return Ok(());
    }
    let key = (store.seed.hash_key(key), key);
    let fetch = |read: ExtentReader<'_>| {
        store.read_unless_busy(
            vnode,
            UnixMs(0),
            || Ok(()),
            |keys| fetch_locked(keys.table, key, read),
        )
    };
    match mode {
        ReadMode::CachedOnly => fetch(&read_cached),
        ReadMode::Blocking => read_off_lock(fetch),
    }
}

/// Reads what it takes to decide whether frames of one vnode and segment are live. Each is given by
/// the hash of its key and the length of its payload.
pub(crate) fn fetch_for_frames(
    store: &Store,
    (vnode, segment): (VnodeId, u32),
    frames: impl Iterator<Item = (u64, usize)>,
) -> io::Result<()> {
    let mut frames = frames.peekable();
    read_off_lock(|read| {
        store.read(vnode, UnixMs(0), |keys| {
            while let Some((overflow, &(hash, len))) = keys.table.overflow().zip(frames.peek()) {
                if overflow.may_need_frame(hash, segment, len) {
                    overflow.ranges[overflow.range_of(hash)].lookup(hash, read)?;
                }
                frames.next();
            }
            Ok(())
        })
    })
}

/// Reads and verifies the pages of a vnode that have these hashes, before a scan. That then finds
/// them in the operating system's cache.
///
/// # Errors
/// A page cannot be read.
pub fn fetch_hashes(store: &Store, vnode: VnodeId, hashes: RangeInclusive<u64>) -> io::Result<()> {
    let mut next = has_keys_on_disk(store).then_some(*hashes.start());
    while let Some(first) = next.filter(|first| hashes.contains(first)) {
        next = read_off_lock(|read| {
            let fetch_range = |keys: &VnodeRead<'_>| {
                let Some(overflow) = keys.table.overflow() else { return Ok(None) };
                let index = overflow.range_of(first);
                for run in overflow.ranges[index].runs() {
                    run.read(run.pages_of(&hashes), read)?;
                }
                Ok(overflow.last_of(index).checked_add(1))
            };
            store.read_unless_busy(vnode, UnixMs(0), || Ok(None), fetch_range)
        })?;
    }
    Ok(())
}

/// The same for the keys of some Merkle buckets.
///
/// # Errors
/// A page cannot be read.
pub fn fetch_buckets(store: &Store, vnode: VnodeId, buckets: BucketSet) -> io::Result<()> {
    if !has_keys_on_disk(store) {
        return Ok(());
    }
    hash_ranges_of(buckets.iter()).into_iter().try_for_each(|it| fetch_hashes(store, vnode, it))
}
