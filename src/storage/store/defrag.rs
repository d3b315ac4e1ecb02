//! A pass of defragmentation over a store: shrinks sparse tables, and
//! [relocates](kvorum_base::relocation) blocks, the chunks of collections, and overflows' indexes.
//!
//! Invariant: a step holds one vnode's lock for a bounded time, and changes no key.
//!
//! The locks are not fair, so a step lets their waiters pass first. Vnodes are visited backwards:
//! work that visits them all in order would otherwise wait behind the pass at each of them.

use kvorum_base::id::VnodeId;
use kvorum_base::relocation::{RelocationAdvisor, RelocationStep};
use kvorum_base::time::UnixMs;

use super::Store;
use super::table::{TableCursor, prefetch_start};
use super::vnode_write::VnodeWrite;

/// Buckets, and allocations of collections, per lock acquisition: about a tenth of a millisecond.
const BUCKETS_PER_LOCK: usize = 256;
const CHECKS_PER_LOCK: usize = 512;

/// What defragmentation has done, in Redis's terms: a hit was moved, and a miss was not.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DefragCounts {
    /// Allocations that were moved.
    pub hits: u64,
    /// Allocations that stayed.
    pub misses: u64,
    /// Keys whose block was moved.
    pub key_hits: u64,
    /// Keys whose block stayed.
    pub key_misses: u64,
}

/// The position of a pass.
#[derive(Debug, Default)]
pub struct DefragPass {
    vnodes_done: u16,
    /// `None` once all buckets of the vnode are visited.
    buckets: Option<TableCursor>,
    has_begun: bool,
    /// The next range of its overflow.
    range: Option<usize>,
    /// The key hashes of the collections that are left of those buckets, each with its next chunk.
    collections: Vec<(u64, usize)>,
}

impl DefragPass {
    /// Takes one step. `None` at the end of the pass.
    pub fn step(
        &mut self,
        store: &Store,
        advisor: &mut dyn RelocationAdvisor,
    ) -> Option<DefragCounts> {
        let vnode = VnodeId(store.vnode_count().checked_sub(self.vnodes_done + 1)?);
        store.let_waiters_pass();
        let mut step = RelocationStep::new(advisor, CHECKS_PER_LOCK);
        let mut counts = DefragCounts::default();
        let has_more =
            !store.is_held_by_script(vnode) && self.step_in(store, vnode, &mut step, &mut counts);
        if !has_more {
            *self = DefragPass { vnodes_done: self.vnodes_done + 1, ..DefragPass::default() };
        }
        Some(DefragCounts { hits: step.moved, misses: step.kept, ..counts })
    }

    /// Returns whether the vnode needs another step.
    fn step_in(
        &mut self,
        store: &Store,
        vnode: VnodeId,
        step: &mut RelocationStep<'_>,
        counts: &mut DefragCounts,
    ) -> bool {
        if !self.has_begun {
            self.has_begun = !store.write(vnode, UnixMs(0), |keys| keys.shrink_if_sparse());
            (self.range, self.buckets) = (Some(0), Some(TableCursor::default()));
        } else if let Some(first) = self.range {
            let mut locked = store.table_to_write(vnode);
            self.range = locked
                .table_mut()
                .overflow_mut()
                .as_mut()
                .and_then(|it| it.defragment(first, step));
        } else if !self.collections.is_empty() {
            store.write(vnode, UnixMs(0), |keys| self.relocate_collections(keys, step));
        } else if let Some(cursor) = self.buckets {
            // No counter changes, so their readers need not wait.
            let mut locked = store.table_to_write(vnode);
            let mut table = locked.table_mut();
            let (buckets, next) = table.next_buckets(cursor, BUCKETS_PER_LOCK);
            self.buckets = next;
            let seed = store.seed();
            buckets.clone().filter_map(|at| table.read().block_in(at)).for_each(prefetch_start);
            for at in buckets {
                let (Some(block), moved) = (table.block_at(at), step.moved) else { continue };
                block.defragment(step);
                *(if step.moved > moved {
                    &mut counts.key_hits
                } else {
                    &mut counts.key_misses
                }) += 1;
                self.collections.extend(block.is_large().then(|| (seed.hash_key(block.key()), 0)));
            }
        }
        self.buckets.is_some() || !self.collections.is_empty()
    }

    fn relocate_collections(&mut self, keys: &mut VnodeWrite<'_>, step: &mut RelocationStep<'_>) {
        while !step.is_exhausted()
            && let Some((hash, first)) = self.collections.pop()
        {
            let Some(key) = keys.read().names_of(&[hash]).pop() else { continue };
            let entry = keys.table.find_to_move(hash, &key).and_then(|block| block.large_mut());
            let next = entry.and_then(|entry| entry.relocate_chunks(step, first));
            self.collections.extend(next.map(|next| (hash, next)));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use kvorum_base::hash::HashSeed;
    use kvorum_base::id::{Actor, Boot, NodeId};
    use kvorum_base::relocation::MoveEverything;
    use kvorum_value::mutation::{Edit, Expire, Mutation};
    use kvorum_value::view::ValueKind;

    use super::*;

    const VNODE: VnodeId = VnodeId(1);
    const NOW: UnixMs = UnixMs(1_000);

    fn write(store: &Store, number: u32) {
        let name = || format!("element {number:040}").into_bytes().into();
        for (key, change) in [
            (&number.to_le_bytes()[..], Mutation::Put { value: name(), expire: Expire::Clear }),
            (b"queue", Mutation::edit(ValueKind::List, [Edit::PushRight(name())])),
            (b"scores", Mutation::edit(ValueKind::Zset, [Edit::score(name(), number.into())])),
        ] {
            let (actor, out) = (Actor::new(NodeId(1), Boot(1)), &mut BytesMut::new());
            store.write(VNODE, NOW, |keys| keys.apply(key, &change, actor, out)).unwrap();
        }
    }

    fn contents(store: &Store) -> (Vec<Vec<u8>>, usize) {
        let mut all = Vec::new();
        store
            .read(VNODE, NOW, |keys| keys.records(|_| true, |_, record| all.push(record.to_vec())));
        all.sort();
        (all, store.used())
    }

    #[test]
    fn pass_between_writes_moves_everything_in_bounded_steps_and_changes_nothing() {
        let stores = [0; 2].map(|_| Store::new(2, HashSeed(7)));
        (0..10_000).for_each(|number| stores.iter().for_each(|store| write(store, number)));
        let (mut pass, mut keys, mut others) = (DefragPass::default(), 0, 0);
        for number in 10_000.. {
            let Some(counts) = pass.step(&stores[0], &mut MoveEverything) else { break };
            assert!(counts.hits < CHECKS_PER_LOCK as u64 + 100, "{counts:?}");
            (keys, others) = (keys + counts.key_hits, others + counts.hits - counts.key_hits);
            stores.iter().for_each(|store| write(store, number));
        }
        assert!(keys >= 10_002 && others > 3 * CHECKS_PER_LOCK as u64, "{keys}, {others}");
        assert!(contents(&stores[0]) == contents(&stores[1]));
    }
}
