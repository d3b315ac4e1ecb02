//! The short ways of a vnode's writes: [steps](crate::value::step) in a row, a plain SET, and an only node's INCR.
//!
//! Memory, log and records are afterwards what [`VnodeWrite::apply`] would have made them, change by change.

use bytes::BytesMut;
use smallvec::SmallVec;

use crate::base::id::Actor;
use crate::base::time::Dot;
use crate::storage::log::frame::Kind;
use crate::value::change::Expire;
use crate::value::step::{Step, Stepped};
use crate::value::steps::Steps;

use super::meanwhile::note;
use super::vnode_write::VnodeWrite;

impl VnodeWrite<'_> {
    /// [Takes steps](Steps::take) on `key` as writes of `actor`, a replica: it is found, weighed and logged once
    /// for all. So many were taken; records for other replicas were appended to `out`, and end at these places.
    pub fn take_steps(
        &mut self,
        key: &[u8],
        steps: &[Step<'_>],
        actor: Actor,
        out: &mut BytesMut,
        answer: impl FnMut(Stepped<'_>) -> bool,
    ) -> (usize, SmallVec<[usize; 16]>) {
        let (seed, now, is_sole) = (self.seed(), self.now, self.vnode.sole);
        let (hash, start) = (seed.key(key), out.len());
        let Some(block) = self.table.find_mut(hash, key) else { return Default::default() };
        let Some(entry) = block.large_mut() else { return Default::default() };
        let (old, before) = entry.measure(seed, hash);
        let last = Dot::new(self.vnode.hlc, actor);
        let mut taking = Steps { key, last, now, is_sole, records: out, ends: SmallVec::new() };
        let taken = taking.take(entry, steps, answer);
        let Steps { last, mut ends, .. } = taking;
        let (new, after) = entry.measure(seed, hash);
        if self.visits {
            (0..taken).for_each(|_| block.visit());
            ends.iter().for_each(|_| self.store.sweep.uses.note(hash));
        }
        if ends.is_empty() {
            return (taken, ends);
        }
        let records =
            ends.iter().scan(start, |from, &to| Some(&out[std::mem::replace(from, to)..to]));
        self.journal.copy_all(Kind::Join, records.clone());
        for record in records {
            note(&mut self.vnode.meanwhile, hash, key, |noted| noted.extend_from_slice(record));
        }
        if block.is_whole() {
            block.unsettle(block.place().unwrap_or_default());
        }
        let beside = block.beside();
        self.resize_blocks(beside.with(before), beside.with(after));
        self.vnode.reweigh_elements(hash, old, new);
        self.vnode.found.see_dot(last);
        self.vnode.hlc = last.hlc;
        if is_sole {
            out.truncate(start);
            ends.clear();
        }
        (taken, ends)
    }

    /// Makes `key` hold `value` for ever as a write of `actor`, a replica, if it is a plain string or nothing; a record for
    /// other replicas is appended to `out`. `false`: nothing was done.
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
        self.write_short(key, actor, put).is_some()
    }

    /// Counts `key` further in the same way, at a node that is the only one: the sum. `None`: nothing was done.
    pub fn count_sole(
        &mut self,
        key: &[u8],
        by: i64,
        actor: Actor,
        out: &mut BytesMut,
    ) -> Option<i64> {
        self.write_short(key, actor, |keys, hash, dot| keys.count(hash, key, by.into(), dot, out))
    }

    /// Gives `write` the key's hash and the next dot, which is used up if it answers anything.
    #[inline]
    fn write_short<T>(
        &mut self,
        key: &[u8],
        actor: Actor,
        write: impl FnOnce(&mut Self, u64, Dot) -> Option<T>,
    ) -> Option<T> {
        if self.visits {
            return None;
        }
        let (hash, dot) = (self.seed().key(key), Dot::new(self.vnode.hlc.next(self.now), actor));
        write(self, hash, dot).inspect(|_| self.vnode.hlc = dot.hlc)
    }
}
