//! Undoes a transaction's changes in memory, before its frames are committed.
//!
//! It [subscribes](super::change_observer) to a locked vnode, and keeps each key's block as it was
//! before its first change. A large one shares its chunks or its [string](PatchHistory) with the
//! stored one. A flush hands over the whole table, and ends the recording.
//!
//! Invariants: no clock is turned back, so the dots of undone writes are never issued again. The old
//! blocks' frames stay in the log, because compaction needs the vnode's lock to find them dead.

use std::fmt;

use hashbrown::HashTable;

use kvorum_value::string_patch::history::PatchHistory;

use super::accounting::BlockStats;
use super::block::Block;
use super::footprint::Footprint;
use super::overflow::{Overflow, OverflowSize};
use super::shard_pair::{Shard, rehash};
use super::vnode_write::VnodeWrite;
use super::watched_absence::Ticket;
use super::{Store, VnodeState};

/// A key before its first change.
#[derive(Debug)]
enum OldKey {
    /// A patched string is in the history, and not in the block.
    Stored(Block, Option<Box<PatchHistory>>),
    Missing(Box<[u8]>),
}

impl OldKey {
    fn name(&self) -> &[u8] {
        match self {
            OldKey::Stored(block, _) => block.key(),
            OldKey::Missing(key) => key,
        }
    }
}

/// All keys of a vnode as a flush has found them, with their counters and indexes.
pub(super) struct ClearedKeys {
    pub(super) shards: Vec<Shard>,
    pub(super) overflow: Option<Box<Overflow>>,
    pub(super) state: VnodeState,
}

impl fmt::Debug for ClearedKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("ClearedKeys").field(&self.state.key_count).finish()
    }
}

/// What it takes to undo a transaction's changes of one vnode.
#[derive(Debug, Default)]
pub(super) struct UndoLog {
    /// With their hashes.
    keys: HashTable<(u64, OldKey)>,
    cleared: Option<Box<ClearedKeys>>,
    /// Those of the watched keys that it has created, by their hashes.
    tickets: Vec<(u64, Ticket)>,
}

impl UndoLog {
    fn record(&mut self, hash: u64, key: &[u8], old: impl FnOnce() -> OldKey) {
        if self.cleared.is_none() {
            let entry = self.keys.entry(hash, |(_, it)| it.name() == key, |(hash, _)| *hash);
            entry.or_insert_with(|| (hash, old()));
        }
    }

    pub(super) fn record_stored(&mut self, hash: u64, block: &Block) {
        self.record(hash, block.key(), || OldKey::Stored(block.duplicate(), None));
    }

    pub(super) fn record_missing(&mut self, hash: u64, key: &[u8]) {
        self.record(hash, key, || OldKey::Missing(key.into()));
    }

    fn find(&mut self, hash: u64, key: &[u8]) -> Option<&mut OldKey> {
        self.keys.find_mut(hash, |(_, it)| it.name() == key).map(|(_, old)| old)
    }

    pub(super) fn record_ticket(&mut self, hash: u64, ticket: Ticket) {
        self.tickets.push((hash, ticket));
    }

    /// Keeps the keys of the first flush, and returns those of a later one.
    pub(super) fn record_cleared(&mut self, keys: ClearedKeys) -> Option<ClearedKeys> {
        if self.cleared.is_some() {
            return Some(keys);
        }
        self.cleared = Some(Box::new(keys));
        None
    }

    /// Makes the changes final.
    pub(super) fn discard(self, store: &Store) {
        self.cleared.into_iter().for_each(|cleared| store.free_lazily(cleared.shards));
    }

    /// Restores the keys. It must not be subscribed any more.
    pub(super) fn undo(self, keys: &mut VnodeWrite<'_>) {
        if let Some(cleared) = self.cleared {
            restore_cleared(keys, *cleared);
        }
        for (hash, old) in self.keys {
            keys.take_block(hash, old.name());
            if let OldKey::Stored(mut block, history) = old {
                if let Some((history, entry)) = history.zip(block.large_mut()) {
                    history.restore(entry);
                }
                let stats = BlockStats::of(keys.seed(), hash, &block);
                keys.insert(hash, block);
                keys.reaccount(hash, &BlockStats::NONE, &stats);
            }
        }
        keys.vnode.observer.update(|all| {
            self.tickets.into_iter().for_each(|(hash, ticket)| all.absences.restore(hash, ticket));
        });
    }
}

impl VnodeWrite<'_> {
    /// Calls `patch` with the history of the string `key`, if an undo log needs one.
    #[inline(never)] // Common requests skip it.
    pub(super) fn with_patch_history(
        &mut self,
        (hash, key): (u64, &[u8]),
        patch: &mut dyn FnMut(&mut Self, Option<&mut PatchHistory>),
    ) {
        if self.undo_log().is_some() {
            self.table.find_mut(hash, key, self.vnode, self.store);
        }
        let mut taken = match self.undo_log().and_then(|log| log.find(hash, key)) {
            Some(OldKey::Stored(block, history)) => {
                history.take().or_else(|| PatchHistory::take_from(block.large_mut()?).map(Box::new))
            }
            _ => None,
        };
        patch(self, taken.as_deref_mut());
        if let Some(OldKey::Stored(_, history)) = self.undo_log().and_then(|it| it.find(hash, key))
        {
            *history = taken;
        }
    }

    fn undo_log(&mut self) -> Option<&mut UndoLog> {
        self.vnode.observer.active()?.undo.as_mut()
    }
}

fn restore_cleared(keys: &mut VnodeWrite<'_>, cleared: ClearedKeys) {
    let (ClearedKeys { shards, overflow, mut state }, store) = (cleared, keys.store);
    keys.clear(state.cleared_at);
    let seed = store.seed();
    rehash(seed, shards, |hash, (block, _)| _ = keys.table.insert(seed, hash, block));
    *keys.table.overflow_mut() = overflow;
    store.resize_blocks(Footprint::default(), state.blocks);
    store.overflow.replace(OverflowSize::default(), state.overflow);
    // The flush has cancelled it.
    state.concurrent_rewrite = None;
    keys.vnode.replace_keys(state);
    keys.account_table();
    if let Some(subscribers) = keys.vnode.observer.active() {
        let report = |it: &Block| subscribers.on_inserted(seed.hash_key(it.key()), it.key());
        keys.table.visit_blocks(|_| true, report);
    }
}
