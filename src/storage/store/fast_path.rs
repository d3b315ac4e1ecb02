//! Fast paths for a vnode's writes: runs of [element ops](crate::value::element_op), a plain SET,
//! and INCR on a single node.
//!
//! Afterwards memory, log and records are exactly as if [`VnodeWrite::apply`] had made each change.

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::id::Actor;
use crate::base::time::Dot;
use crate::storage::log::frame::FrameKind;
use crate::value::element_op::{ElementOp, ElementOpResult};
use crate::value::element_op_batch::{ADDED_SIZE_MAX, ElementOpBatch};
use crate::value::mutation::Expire;

use super::concurrent_rewrite::capture_change;
use super::vnode_write::VnodeWrite;

impl VnodeWrite<'_> {
    /// [Applies element ops](ElementOpBatch::apply) to `key` as writes of the replica `actor`, with
    /// one lookup, one accounting update and one log append for all. Returns how many were applied,
    /// and the end offsets of the records appended to `out` for other replicas.
    pub fn apply_element_ops(
        &mut self,
        key: &[u8],
        ops: &[ElementOp<'_>],
        actor: Actor,
        out: &mut BytesMut,
        answer: impl FnMut(ElementOpResult<'_>) -> bool,
    ) -> (usize, SmallVec<[usize; 16]>) {
        let (seed, now, is_only_replica) = (self.seed(), self.now, self.vnode.is_only_replica);
        let (hash, start) = (seed.hash_key(key), out.len());
        let Some(block) = self.table.find_mut(hash, key) else { return Default::default() };
        let Some(entry) = block.large_mut() else { return Default::default() };
        let (old, before) = entry.measure(seed, hash);
        if self.store.outgrows_peers(old.1, ADDED_SIZE_MAX) {
            return Default::default();
        }
        let last = Dot::new(self.vnode.hlc, actor);
        let mut batch = ElementOpBatch {
            key,
            last,
            now,
            is_only_replica,
            records: out,
            record_ends: SmallVec::new(),
        };
        let applied = batch.apply(entry, ops, answer);
        let ElementOpBatch { last, mut record_ends, .. } = batch;
        let (new, after) = entry.measure(seed, hash);
        if self.tracks_access {
            (0..applied).for_each(|_| block.visit());
            record_ends.iter().for_each(|_| self.store.sweep.accesses.record(hash, self.now));
        }
        if record_ends.is_empty() {
            return (applied, record_ends);
        }
        let records =
            record_ends.iter().scan(start, |from, &to| Some(&out[std::mem::replace(from, to)..to]));
        self.journal.append_all(FrameKind::Join, records.clone());
        for record in records {
            capture_change(&mut self.vnode.concurrent_rewrite, hash, key, |captured| {
                captured.extend_from_slice(record)
            });
        }
        if block.has_no_deltas() {
            block.record_delta_frame(block.position().unwrap_or_default());
        }
        let overhead = block.overhead();
        self.resize_blocks(overhead.with(before), overhead.with(after));
        self.vnode.reaccount_elements(hash, old, new);
        self.vnode.flush_summary.record_dot(last);
        self.vnode.hlc = last.hlc;
        if is_only_replica {
            out.truncate(start);
            record_ends.clear();
        }
        (applied, record_ends)
    }

    /// Sets `key` to `value` without a TTL, as a write of the replica `actor`, if it is a plain
    /// string or missing. Appends a record for other replicas to `out`. Returns `false` if nothing
    /// was done.
    pub fn put_plain(
        &mut self,
        key: &[u8],
        value: &[u8],
        actor: Actor,
        out: &mut BytesMut,
    ) -> bool {
        let put = |keys: &mut Self, hash, dot| {
            keys.put(hash, key, value, Expire::Clear, dot, out).then_some(())
        };
        self.write_fast(key, actor, put).is_some()
    }

    /// Increments `key` in the same way on a single node, and returns the sum. `None` if nothing
    /// was done.
    pub fn increment_single_node(
        &mut self,
        key: &[u8],
        by: i64,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Option<i64> {
        self.write_fast(key, actor, |keys, hash, dot| {
            keys.increment_plain(hash, key, by.into(), dot, out)
        })
    }

    /// Calls `write` with the key's hash and the next dot, which is consumed if `write` returns
    /// `Some`.
    #[inline]
    fn write_fast<T>(
        &mut self,
        key: &[u8],
        actor: Actor,
        write: impl FnOnce(&mut Self, u64, Dot) -> Option<T>,
    ) -> Option<T> {
        if self.tracks_access {
            return None;
        }
        let (hash, dot) =
            (self.seed().hash_key(key), Dot::new(self.vnode.hlc.next(self.now), actor));
        write(self, hash, dot).inspect(|_| self.vnode.hlc = dot.hlc)
    }
}
