//! Finds the largest keys by a walk that holds each lock only briefly, and loads no value.

use std::cmp::Reverse;

use kvorum_base::id::VnodeId;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::UnixMs;
use kvorum_ring::database::{Database, flush_marker_scope};
use kvorum_value::view::ValueKind;

use super::Store;
use super::block::{Block, Encoding};
use super::vnode_read::VnodeRead;

/// Buckets that are read under one lock.
const BUCKETS_PER_STEP: usize = 2_048;

/// A key and the approximate size of its value.
#[derive(Clone, Debug)]
pub struct SizedKey {
    /// Its stored name.
    pub key: Vec<u8>,
    /// Its type.
    pub kind: ValueKind,
    /// The length of a string, or the encoded size of anything else.
    pub bytes: usize,
}

fn value_size(block: &Block) -> usize {
    match block.encoding() {
        Encoding::Plain(plain) => plain.value.raw_len as usize,
        Encoding::ColdPlain(stub) => stub.plain.value.raw_len as usize,
        Encoding::Entry(bytes) => bytes.len(),
        Encoding::Large(entry) => entry.size(),
        Encoding::ColdEntry(stub) => stub.len,
    }
}

impl Store {
    /// Merges the keys of `vnode` into `largest`, which keeps the `count` largest, in descending
    /// order. A key that a concurrent write moves may be missed.
    pub fn collect_largest(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        count: usize,
        largest: &mut Vec<SizedKey>,
    ) {
        let mut add = |keys: &VnodeRead<'_>, block: &Block| {
            let (key, bytes) = (block.key(), value_size(block));
            if largest.get(count - 1).is_none_or(|last| last.bytes < bytes)
                && Database::of(key) != Database::INTERNAL
                && flush_marker_scope(key).is_none()
                && largest.iter().all(|known| known.key != key)
                && let Some(view) = keys.view_of(block)
            {
                largest.push(SizedKey { key: key.to_vec(), kind: view.kind, bytes });
                largest.shared_sort_by_key(|known| Reverse(known.bytes));
                largest.truncate(count);
            }
        };
        let mut next_bucket = Some(0);
        while let Some(first) = next_bucket {
            next_bucket = self.read(vnode, now, |keys| {
                let end = keys.table.buckets().min(first + BUCKETS_PER_STEP);
                (first..end).filter_map(|at| keys.table.block_in(at)).for_each(|it| add(keys, it));
                (end < keys.table.buckets()).then_some(end)
            });
        }
        let mut next_hash = Some(0u64);
        while let Some(first) = next_hash {
            next_hash = self.read(vnode, now, |keys| {
                let overflow = keys.table.overflow()?;
                let last = first.saturating_add(overflow.width_of(BUCKETS_PER_STEP));
                overflow.visit_blocks(first..=last, &|_| true, &mut |block| add(keys, block));
                last.checked_add(1)
            });
        }
    }
}
