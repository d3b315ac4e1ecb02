//! Finds the largest keys by a walk that holds each lock only briefly, and loads no value.

use std::cmp::Reverse;

use kvorum_base::id::VnodeId;
use kvorum_base::shared_sort::SharedSort;
use kvorum_base::time::UnixMs;
use kvorum_ring::database::{Database, flush_marker_scope, name_of};
use kvorum_value::view::ValueKind;

use super::Store;
use super::block::{Block, Encoding};
use super::overflow::fetch::fetch_hashes;
use super::overflow::hashes_of_prefixes;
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
    /// Merges the keys of `vnode` whose names pass `is_listed` into `largest`, which keeps the
    /// `count` largest, in descending order. A key that a concurrent write moves, or that cannot be
    /// read, may be missed.
    pub fn collect_largest(
        &self,
        vnode: VnodeId,
        now: UnixMs,
        count: usize,
        is_listed: &dyn Fn(&[u8]) -> bool,
        largest: &mut Vec<SizedKey>,
    ) {
        let mut add = |keys: &VnodeRead<'_>, block: &Block| {
            let (key, bytes) = (block.key(), value_size(block));
            if largest.get(count - 1).is_none_or(|last| last.bytes < bytes)
                && Database::of(key) != Database::INTERNAL
                && flush_marker_scope(key).is_none()
                && is_listed(name_of(key))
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
        let steps = self.counts(vnode).on_disk.div_ceil(BUCKETS_PER_STEP).min(1 << 16);
        for step in 0..steps {
            let [first, end] = [step, step + 1].map(|step| ((step << 16) / steps) as u32);
            let hashes = hashes_of_prefixes(first..end);
            if fetch_hashes(self, vnode, hashes.clone()).is_ok() {
                self.read(vnode, now, |keys| {
                    let Some(overflow) = keys.table.overflow() else { return };
                    overflow.visit_blocks(hashes, &|_| true, &mut |block| add(keys, block));
                });
            }
        }
    }
}
