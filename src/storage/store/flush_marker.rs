//! Flush markers: FLUSHALL and FLUSHDB leave one marker per vnode instead of a tombstone per key.
//!
//! ```text
//!   n1 ●──●──●────┐          The marker records each actor's last write that the flushing
//!   n2 ●──●───────┤  ●──●    node had seen in the vnode. Those writes are dead in every key
//!                FLUSHALL    on every node. Later and concurrent writes survive, as with DEL.
//! ```
//!
//! A marker is an ordinary key under a [name](kvorum_ring::database::flush_marker_key) that no
//! client can use, with a version vector as its value. So the log, replication, hints, anti-entropy
//! and recovery carry it wherever it is needed, including to nodes that were unreachable. The GC
//! watermark removes it once every replica has it.
//!
//! Invariant: while a vnode has a marker, it stores no write that the marker covers.

use std::sync::atomic::Ordering;

use bytes::BytesMut;
use smallvec::SmallVec;

use kvorum_base::branch_hint::cold_path;
use kvorum_base::id::{Actor, VnodeId};
use kvorum_base::time::{Dot, Hlc, UnixMs};
use kvorum_base::wire::{Cursor, WireError, WireWrite};
use kvorum_causality::context::CausalContext;
use kvorum_ring::database::{Database, flush_marker_key, flush_marker_scope};
use kvorum_runtime::error;
use kvorum_runtime::task::block_in_place;
use kvorum_value::entry::Entry;
use kvorum_value::mutation::{Expire, Mutation};
use kvorum_value::record::Record;
use kvorum_value::view::ViewValue;

use super::Store;
use super::accounting::{BlockStats, LastWrites, decoded};
use super::block::{Block, Encoding};
use super::cold_read::ColdRecord;
use super::overflow::hashes_of_tags;
use super::overflow::recall::{recall_if, tag_batches};
use super::vnode_read::context_of;
use super::vnode_set::VnodeSet;
use super::vnode_write::VnodeWrite;

/// Before it scans more keys, a thread hands its other tasks to another one.
const INLINE_SCAN_KEYS_MAX: usize = 512;

/// The databases that a flush applies to: one, or all (`None`).
type FlushScope = Option<Database>;

fn is_in_scope(scope: FlushScope, key: &[u8]) -> bool {
    let database = Database::of(key);
    database != Database::INTERNAL && scope.is_none_or(|scope| scope == database)
}

/// The keys that survive a flush.
#[derive(Default)]
struct FlushSurvivors {
    /// Kvorum's internal keys.
    internal: Vec<Vec<u8>>,
    /// Whether any other key survives.
    others: bool,
}

/// The result of scanning a vnode's keys for a flush.
enum FlushScan {
    /// There is nothing to flush.
    Nothing,
    /// The causal context of some key is only on disk.
    OnDisk,
    /// The context that covers the flushed keys, and the survivors.
    Covered(CausalContext, FlushSurvivors),
}

impl FlushSurvivors {
    fn record(&mut self, block: &Block) {
        match Database::of(block.key()) {
            Database::INTERNAL => self.internal.push(block.key().to_vec()),
            _ => self.others = true,
        }
    }
}

/// The flush markers of a vnode.
#[derive(Debug, Default)]
pub(super) struct FlushMarkers(SmallVec<(FlushScope, CausalContext), 1>);

impl FlushMarkers {
    /// The context of the flushed writes in `key`'s database; `None` if no marker applies.
    pub(super) fn flushed_context(&self, key: &[u8]) -> Option<CausalContext> {
        let mut those = self.0.iter().filter(|(scope, _)| is_in_scope(*scope, key));
        let (_, first) = those.next()?;
        Some(those.fold(first.clone(), |mut all, (_, seen)| {
            all.merge(seen);
            all
        }))
    }

    fn record(&mut self, scope: FlushScope, seen: &CausalContext) {
        match self.0.iter_mut().find(|(held, _)| *held == scope) {
            Some((_, held)) => held.merge(seen),
            None => self.0.push((scope, seen.clone())),
        }
    }

    pub(super) fn remove(&mut self, scope: FlushScope) {
        self.0.retain(|(held, _)| *held != scope);
    }
}

/// What a flush needs to know about a vnode, updated on every change so that it need not scan all
/// keys.
#[derive(Debug, Default)]
pub(super) struct FlushSummary {
    /// Each actor's last write since the vnode was empty.
    last: SmallVec<Dot, 2>,
    /// Whether `last` may be missing writes.
    is_incomplete: bool,
    /// Hashes of Kvorum's internal keys.
    internal: SmallVec<u64, 1>,
    /// Number of keys in databases other than the first.
    in_other_databases: usize,
}

impl FlushSummary {
    /// Records the writes of a stored block.
    #[inline]
    pub(super) fn record(&mut self, stats: &BlockStats) {
        if stats.database == Database::INTERNAL {
            return;
        }
        match stats.last_writes {
            LastWrites::Empty => {}
            LastWrites::One(dot) => self.record_dot(dot),
            LastWrites::Two(one, other) => {
                cold_path();
                [one, other].into_iter().for_each(|dot| self.record_dot(dot))
            }
            LastWrites::Unknown => self.is_incomplete = true,
        }
    }

    /// Records a write.
    #[inline]
    pub(super) fn record_dot(&mut self, dot: Dot) {
        match self.last.iter_mut().find(|last| last.actor == dot.actor) {
            Some(last) => last.hlc = last.hlc.max(dot.hlc),
            None => {
                cold_path();
                self.last.push(dot);
            }
        }
    }

    /// Counts a key outside the first database as added or removed.
    pub(super) fn count(&mut self, hash: u64, database: Database, is_added: bool) {
        match (database, is_added) {
            (Database::FIRST, _) => {}
            (Database::INTERNAL, true) => self.internal.push(hash),
            (Database::INTERNAL, false) => {
                let at = self.internal.iter().position(|internal| *internal == hash);
                at.map(|at| self.internal.swap_remove(at));
            }
            (_, true) => self.in_other_databases += 1,
            (_, false) => self.in_other_databases -= 1,
        }
    }

    /// The last writes of all actors, if they are known and flushing `scope` leaves only internal
    /// keys.
    pub(super) fn last_dots_if_total(&self, scope: FlushScope) -> Option<&[Dot]> {
        let is_all =
            scope.is_none() || scope == Some(Database::FIRST) && self.in_other_databases == 0;
        (is_all && !self.is_incomplete).then_some(&self.last)
    }
}

/// Decodes the contexts in a flush marker's record.
fn marker_contexts(record: &Record<'_>) -> Vec<CausalContext> {
    let read = |bytes: &[u8]| match CausalContext::decode(&mut Cursor::new(bytes)) {
        Ok(seen) => Some(seen),
        Err(why) => {
            error!(%why, "cannot decode a flush marker; ignoring it");
            None
        }
    };
    match record {
        Record::Plain(plain) => {
            plain.value.unpack().and_then(|value| read(&value)).into_iter().collect()
        }
        Record::FullState(entry) => {
            let values = entry
                .siblings()
                .map(|(_, value): (Dot, ViewValue<'_>)| value.string().into_owned());
            values.filter_map(|value| read(&value)).collect()
        }
        _ => Vec::new(),
    }
}

/// Whether `seen` covers a key's whole causal context; `false` if that is only on disk.
fn is_covered(block: &Block, seen: &CausalContext) -> bool {
    match block.encoding() {
        Encoding::Plain(plain) => seen.contains(plain.dot),
        Encoding::ColdPlain(stub) => seen.contains(stub.plain.dot),
        Encoding::Entry(_) | Encoding::Large(_) | Encoding::ColdEntry(_) => {
            context_of(block).is_some_and(|known| seen.descends(&known))
        }
    }
}

/// Whether `seen` may cover any write of a key.
fn may_lose_writes(block: &Block, seen: &CausalContext) -> bool {
    match block.encoding() {
        _ if is_covered(block, seen) => true,
        Encoding::Plain(_) | Encoding::ColdPlain(_) => false,
        Encoding::Entry(bytes) => decoded(bytes).drop_flushed(seen),
        Encoding::Large(_) | Encoding::ColdEntry(_) => true,
    }
}

impl VnodeWrite<'_> {
    /// Flushes one database or all, and appends the marker's record for the other replicas. Returns
    /// `false`, having done nothing, if the causal context of some key is only on disk.
    pub fn clear_database(&mut self, scope: FlushScope, actor: Actor, out: &mut BytesMut) -> bool {
        let found = self.vnode.flush_summary.last_dots_if_total(scope).map(|last| {
            last.iter().fold(CausalContext::new(), |mut seen, &dot| {
                seen.merge(&CausalContext::up_to(dot, 0));
                seen
            })
        });
        let found = found.map(|seen| (seen, self.internal_survivors()));
        let is_any = self.vnode.key_count > self.vnode.flush_summary.internal.len();
        let (mut seen, mut survivors) = match found {
            _ if !is_any => return true,
            Some(found) => found,
            None => match self.scan_for_flush(scope) {
                FlushScan::OnDisk => return false,
                FlushScan::Nothing => return true,
                FlushScan::Covered(seen, survivors) => (seen, survivors),
            },
        };
        seen.merge(&CausalContext::up_to(Dot::new(self.vnode.hlc, actor), 0));
        let (key, mut value) =
            (flush_marker_key(self.journal.vnode, self.store.main_vnodes, scope), Vec::new());
        if let Some((_, held)) = self.vnode.flush_markers.0.iter().find(|(held, _)| *held == scope)
        {
            seen.merge(held);
        }
        seen.encode(&mut value);
        let put = Mutation::Put { value: value.into(), expire: Expire::Clear };
        if self.needs_load(&key, &put) && self.load_locked(&key).is_err() {
            return false;
        }
        self.apply(&key, &put, actor, out).expect("a SET cannot exceed the sibling limit");
        self.record_flush(scope, &seen);
        survivors.internal.push(key.to_vec());
        self.clear_except(survivors, scope, &seen);
        true
    }

    fn record_flush(&mut self, scope: FlushScope, seen: &CausalContext) {
        self.store.flush_count.fetch_add(1, Ordering::Release);
        self.vnode.flush_markers.record(scope, seen);
    }

    /// Appends the markers and the summary, for a checkpoint.
    pub(super) fn encode_flush_state(&self, out: &mut Vec<u8>) {
        out.put_varint(self.vnode.flush_markers.0.len() as u64);
        for (scope, seen) in &self.vnode.flush_markers.0 {
            out.put(&[scope.is_some().into(), scope.unwrap_or_default().0]);
            seen.encode(out);
        }
        let FlushSummary { last, is_incomplete, in_other_databases, .. } =
            &self.vnode.flush_summary;
        out.put_u8((*is_incomplete).into());
        out.put_varint(*in_other_databases as u64);
        out.put_varint(last.len() as u64);
        for dot in last {
            out.put_u64(dot.hlc.0);
            out.put_u32(dot.actor.0);
        }
    }

    /// Restores them. The internal keys, which never leave the table, must be there already.
    pub(super) fn restore_flush_state(&mut self, from: &mut Cursor<'_>) -> Result<(), WireError> {
        for _ in 0..from.varint()? {
            let scope = (from.u8()? != 0).then_some(Database(from.u8()?));
            self.record_flush(scope, &CausalContext::decode(from)?);
        }
        let summary = &mut self.vnode.flush_summary;
        summary.is_incomplete = from.u8()? != 0;
        summary.in_other_databases = from.varint()? as usize;
        for _ in 0..from.varint()? {
            summary.record_dot(Dot::new(Hlc(from.u64()?), Actor(from.u32()?)));
        }
        Ok(())
    }

    /// Scans all keys for the writes to flush.
    fn scan_for_flush(&self, scope: FlushScope) -> FlushScan {
        let (mut seen, mut any) = (CausalContext::new(), false);
        let mut see = |dot: Dot| {
            // The actor's earlier writes have arrived too, or are in flight.
            if !seen.contains(dot) {
                seen.merge(&CausalContext::up_to(dot, 0));
            }
        };
        let (mut is_known, mut survivors) = (true, FlushSurvivors::default());
        self.table.visit_blocks(
            |_| true,
            |block| {
                if !is_in_scope(scope, block.key()) {
                    return survivors.record(block);
                }
                any = true;
                match block.encoding() {
                    Encoding::Plain(plain) => see(plain.dot),
                    Encoding::ColdPlain(stub) => see(stub.plain.dot),
                    Encoding::Entry(_) | Encoding::Large(_) | Encoding::ColdEntry(_) => {
                        match context_of(block) {
                            Some(known) => {
                                let marks = known.vector().iter().chain(known.cloud());
                                marks.for_each(|mark| see(mark.dot));
                            }
                            None => is_known = false,
                        }
                    }
                }
            },
        );
        match (is_known, any) {
            (false, _) => FlushScan::OnDisk,
            (true, false) => FlushScan::Nothing,
            (true, true) => FlushScan::Covered(seen, survivors),
        }
    }

    /// The survivors when only internal keys are left.
    fn internal_survivors(&self) -> FlushSurvivors {
        let seed = self.seed();
        let find = |&hash: &u64| {
            let block = self.table.get(hash, |block| block.has_hash(seed, hash))?;
            Some(block.key().to_vec())
        };
        FlushSurvivors {
            internal: self.vnode.flush_summary.internal.iter().filter_map(find).collect(),
            others: false,
        }
    }

    /// Whether the key was flushed after the dots of the entry `made` were reserved.
    pub fn was_cleared(&self, key: &[u8], made: &Entry) -> bool {
        let seen = self.vnode.flush_markers.flushed_context(key);
        seen.is_some_and(|seen| made.meta().iter().any(|meta| seen.contains(meta.dot)))
    }

    /// Applies a record that was received or replayed, if its key is a flush marker.
    pub(crate) fn apply_flush_marker(&mut self, key: &[u8], record: &Record<'_>) {
        let Some(scope) = flush_marker_scope(key) else { return };
        for seen in marker_contexts(record) {
            self.clear_covered(scope, &seen);
        }
        self.vnode.may_lack_base = true;
    }

    /// Removes the writes that a marker covers. This logs nothing, because the marker follows them
    /// in the log.
    fn clear_covered(&mut self, scope: FlushScope, seen: &CausalContext) {
        self.record_flush(scope, seen);
        let all = self.vnode.flush_summary.last_dots_if_total(scope);
        if all.is_some_and(|last| last.iter().all(|&dot| seen.contains(dot))) {
            return self.clear_except(self.internal_survivors(), scope, seen);
        }
        // The markers of all vnodes arrive together.
        match self.vnode.key_count > INLINE_SCAN_KEYS_MAX {
            true => block_in_place(|| self.scan_and_clear(scope, seen)),
            false => self.scan_and_clear(scope, seen),
        }
    }

    fn scan_and_clear(&mut self, scope: FlushScope, seen: &CausalContext) {
        let mut survivors = FlushSurvivors::default();
        self.table.visit_blocks(
            |_| true,
            |block| {
                if !is_in_scope(scope, block.key()) || !is_covered(block, seen) {
                    survivors.record(block);
                }
            },
        );
        self.clear_except(survivors, scope, seen);
    }

    /// The same, when the survivors are already known.
    fn clear_except(&mut self, survivors: FlushSurvivors, scope: FlushScope, seen: &CausalContext) {
        self.vnode.concurrent_rewrite = None;
        if !survivors.others {
            return self.clear_except_internal(survivors.internal);
        }
        let is_flushed =
            |block: &Block| is_in_scope(scope, block.key()) && may_lose_writes(block, seen);
        for tags in tag_batches(self.vnode) {
            recall_if(self, hashes_of_tags(tags.clone()), &is_flushed);
            let mut keys = Vec::new();
            let mut add = |block: &Block| {
                if is_in_scope(scope, block.key()) {
                    keys.push((is_covered(block, seen), block.key().to_vec()));
                }
            };
            self.table.visit_resident(|tag| tags.contains(&tag.into()), &mut add);
            for (is_seen, key) in keys {
                let hash = self.seed().hash_key(&key);
                if is_seen {
                    self.remove(hash, &key);
                } else {
                    self.clear_part(hash, &key, seen);
                }
            }
        }
        self.shrink_if_sparse();
    }

    /// Removes all keys from memory except the few internal ones.
    fn clear_except_internal(&mut self, internal: Vec<Vec<u8>>) {
        let seed = self.seed();
        let mut kept = Vec::new();
        let marks = std::mem::take(&mut self.vnode.flush_markers);
        for name in internal {
            let hash = seed.hash_key(&name);
            kept.extend(self.take_block(hash, &name).map(|block| (hash, block)));
        }
        self.clear(self.vnode.cleared_at);
        self.vnode.flush_markers = marks;
        for (hash, block) in kept {
            let new = BlockStats::of(seed, hash, &block);
            self.insert(hash, block);
            self.reaccount(hash, &BlockStats::NONE, &new);
        }
    }

    /// Removes the covered writes from a key that also has concurrent ones.
    fn clear_part(&mut self, hash: u64, key: &[u8], seen: &CausalContext) {
        let Some(block) = self.find(hash, key) else { return };
        let base = block.position().unwrap_or_default();
        let mut entry = match block.encoding() {
            // It has a single write, which is not covered.
            Encoding::Plain(_) | Encoding::ColdPlain(_) => return,
            Encoding::Entry(_) | Encoding::Large(_) => self.take_entry(hash, key),
            Encoding::ColdEntry(_) => {
                let cold = ColdRecord::of(block).expect("a cold key");
                match self.read_cold(&cold) {
                    Ok(entry) => entry,
                    Err(why) => {
                        return error!(%why, "cannot read a cold key to flush it; its flushed writes remain");
                    }
                }
            }
        };
        if !entry.drop_flushed(seen) {
            return self.put_back(hash, key, entry);
        }
        self.release(hash, key);
        self.replay_entry(hash, key, entry, base, false);
    }
}

impl VnodeSet {
    /// Does the scans that a flush may need, one vnode at a time, before it locks them all.
    pub fn prepare_flush(&self, store: &Store, now: UnixMs) {
        for &vnode in self.as_slice() {
            store.write(vnode, now, |keys| {
                if keys.vnode.flush_summary.is_incomplete
                    && !keys.vnode.is_only_replica
                    && let FlushScan::Covered(seen, _) = keys.scan_for_flush(None)
                {
                    let summary = &mut keys.vnode.flush_summary;
                    seen.vector().iter().for_each(|mark| summary.record_dot(mark.dot));
                    summary.is_incomplete = false;
                }
            });
        }
    }
}

impl Store {
    /// The key hashes of a vnode's flush markers. An exchange must send these to the peer first.
    pub fn flush_marker_hashes(&self, vnode: VnodeId) -> Vec<u64> {
        let state = self.state(vnode);
        state
            .flush_markers
            .0
            .iter()
            .map(|(scope, _)| {
                self.seed().hash_key(&flush_marker_key(vnode, self.main_vnodes, *scope))
            })
            .collect()
    }

    /// Whether a restore or an import has written some of the keys. Cold collections may be missed.
    pub fn has_restored_keys(&self, vnode: VnodeId) -> bool {
        self.state(vnode).flush_summary.last.iter().any(|dot| dot.actor == Actor::RESTORE)
    }

    /// A number that grows before a flush marker is stored or changed; 0 before the first.
    pub fn flush_count(&self) -> u64 {
        self.flush_count.load(Ordering::Acquire)
    }

    /// The causal context of a missing key: the writes that flush markers cover.
    pub fn flushed_context(&self, vnode: VnodeId, key: &[u8]) -> Option<CausalContext> {
        self.state(vnode).flush_markers.flushed_context(key)
    }
}
