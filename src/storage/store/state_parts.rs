//! Logs the state of a very large collection in [parts](kvorum_value::state_part), and replays it.
//!
//! ```text
//!  locked     snapshot ──── its changes are captured from now on ──────────────┐
//!  unlocked            ─► [ merge a peer's state ] ─► Elements … │ Changes …   ▼
//!  locked                                                           Changes │ End
//! ```
//!
//! End is a State frame. The other parts are Join frames that change nothing by themselves, so a
//! sequence that a crash or a concurrent write interrupts is harmless.
//!
//! Invariant: after End the key's block has the position of the first part, so that compaction
//! keeps them all. Until then no compaction job starts.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;

use bytes::BytesMut;

use crate::log::frame::FrameKind;
use crate::log::position::LogPosition;
use crate::log::{CommitPoint, Log};
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_base::wire::WireError;
use kvorum_causality::watermark::Watermark;
use kvorum_runtime::lock::{Mutex, MutexGuard};
use kvorum_value::entry::Entry;
use kvorum_value::paging::{MemoryCap, PageQueue, PageStore};
use kvorum_value::state_part::{PartAssembly, PartEncoder, StatePart};

use super::merge::MergeOutcome;
use super::vnode_write::VnodeWrite;
use super::{Store, VnodeLog};

/// An entry outside the store may grow by the memory budget divided by this.
const ALLOWANCE_DIVISOR: usize = 16;

/// A rewrite gives up when its key has changed by this many bytes more than its size.
const CHANGES_SIZE_MAX: usize = 1 << 30;

/// The store-wide state of this module.
#[derive(Debug, Default)]
pub(super) struct PartStates {
    /// Held while a state is built off-lock: a vnode captures the changes of one key at a time.
    off_lock: Mutex<()>,
    /// The states that replay has begun, each with the position of its first part.
    replayed: Mutex<HashMap<Vec<u8>, (LogPosition, PartAssembly)>>,
}

/// Why a state was not logged.
enum RewriteError {
    /// The key has changed in a way that was not captured.
    Outdated,
    Disk(io::Error),
}

/// Whether the log already has a state that is appended.
#[derive(Clone, Copy)]
pub(crate) enum StateOrigin {
    Copy,
    Change,
}

/// A state that is being logged off-lock.
struct PartRewrite<'s> {
    store: &'s Store,
    log: &'s Log,
    pages: Arc<dyn PageStore>,
    vnode: VnodeId,
    encoder: PartEncoder<'s>,
    cap: MemoryCap,
    /// Captured changes that are not logged yet, and how many more bytes of them are accepted.
    changes: PageQueue,
    changes_left: usize,
    first: Option<LogPosition>,
    logged_bytes: usize,
    failed_syncs: u64,
    _exclusive: MutexGuard<'s, ()>,
}

impl<'s> PartRewrite<'s> {
    /// Starts capturing the changes of `key`, and returns its entry. `None` without a log.
    fn begin(store: &'s Store, vnode: VnodeId, key: &'s [u8]) -> io::Result<Option<(Self, Entry)>> {
        let (Some(log), Some(pages)) = (store.log(), store.page_store()) else { return Ok(None) };
        let exclusive = store.lock_off_lock_states();
        let mut entry = store.write(vnode, UnixMs(0), |keys| keys.begin_capture(key))?;
        let mut rewrite = PartRewrite {
            store,
            log,
            pages,
            vnode,
            encoder: PartEncoder::new(key),
            cap: store.memory_cap(),
            changes: PageQueue::default(),
            changes_left: entry.size() + CHANGES_SIZE_MAX,
            first: None,
            logged_bytes: 0,
            failed_syncs: log.health().failed_syncs,
            _exclusive: exclusive,
        };
        rewrite.cap.enforce(&mut entry);
        Ok(Some((rewrite, entry)))
    }

    /// Moves the captured changes out of memory.
    fn queue_changes(&mut self) -> Result<(), RewriteError> {
        let changes = self.store.write(self.vnode, UnixMs(0), |keys| keys.take_captured());
        let changes = changes.ok_or(RewriteError::Outdated)?;
        let left = self.changes_left.checked_sub(changes.len());
        self.changes_left = left.ok_or(RewriteError::Outdated)?;
        if !changes.is_empty() {
            self.changes.push(&self.pages, &changes);
        }
        Ok(())
    }

    fn append(&mut self, part: &[u8]) -> Result<(), RewriteError> {
        let position = self.store.write(self.vnode, UnixMs(0), |keys| {
            keys.vnode.concurrent_rewrite.is_some().then(|| keys.journal.append_part(part))
        });
        self.first.get_or_insert(position.ok_or(RewriteError::Outdated)?);
        self.logged_bytes += part.len();
        let written = write_out(self.log, self.vnode).map_err(RewriteError::Disk)?;
        self.log.pace_background_writes(&written);
        Ok(())
    }

    /// Logs `entry` and the changes captured since, which are also given to `on_changes`. Then
    /// calls `install` under the lock with the position of the first part. If that returns `true`,
    /// the state is completed. Returns the bytes logged.
    fn log(
        mut self,
        entry: &mut Entry,
        origin: StateOrigin,
        on_changes: impl Fn(&mut Entry, &[u8], &mut MemoryCap),
        install: impl FnOnce(&mut VnodeWrite<'_>, &mut Entry, LogPosition) -> bool,
    ) -> Result<usize, RewriteError> {
        let free = self.log.disk().space(self.log.dir()).map_err(RewriteError::Disk)?.free;
        if free < entry.size() as u64 {
            return Err(RewriteError::Disk(io::ErrorKind::StorageFull.into()));
        }
        let mut part = Vec::new();
        while self.encoder.encode_elements(entry, &mut part) {
            self.append(&part)?;
            part.clear();
            self.queue_changes()?;
        }
        while let Some(changes) = self.changes.pop() {
            on_changes(entry, &changes, &mut self.cap);
            self.encoder.encode_changes(&changes, &mut part);
            self.append(&part)?;
            part.clear();
            // The last few are left for the step under the lock, or a busy key would never be done.
            if !self.changes.is_empty() || changes.len() > LAST_CHANGES_SIZE {
                self.queue_changes()?;
            }
        }
        let first = self.first.expect("a state has a first part");
        let has_all = self.log.health().failed_syncs == self.failed_syncs;
        self.store.write(self.vnode, UnixMs(0), |keys| {
            let changes = keys.take_captured().filter(|_| has_all).ok_or(RewriteError::Outdated)?;
            on_changes(entry, &changes, &mut MemoryCap::default());
            if !install(keys, entry, first) {
                return Err(RewriteError::Outdated);
            }
            self.encoder.encode_changes(&changes, &mut part);
            keys.journal.append_part(&part);
            keys.journal.append_end(origin, |out| self.encoder.encode_end(out));
            Ok(self.logged_bytes + part.len())
        })
    }
}

/// Changes of about this many bytes are left for the step under the lock.
const LAST_CHANGES_SIZE: usize = 256 << 10;

impl Drop for PartRewrite<'_> {
    fn drop(&mut self) {
        self.store.state(self.vnode).concurrent_rewrite = None;
    }
}

/// Writes a vnode's frames, so that they do not pile up in memory.
pub(super) fn write_out(log: &Log, vnode: VnodeId) -> io::Result<CommitPoint> {
    let mut commit = CommitPoint::default();
    log.extend_commit(vnode, &mut commit);
    log.write_out(&commit).map_err(io::Error::other)?;
    Ok(commit)
}

impl VnodeLog<'_> {
    /// Appends a part other than End. It need not be in the transaction, if there is one.
    fn append_part(self, part: &[u8]) -> LogPosition {
        let direct = VnodeLog { staged: None, ..self };
        direct.append_copy(FrameKind::Join, |out| out.extend_from_slice(part))
    }

    /// Appends the End part, with which a state takes effect. Parts never enter a group's entries.
    fn append_end(self, origin: StateOrigin, write: impl FnOnce(&mut BytesMut)) {
        match origin {
            StateOrigin::Change if !self.log().is_some_and(Log::has_entries) => {
                self.append(FrameKind::State, write)
            }
            _ => self.append_copy(FrameKind::State, write),
        };
    }

    /// Appends a state in parts without releasing the lock, and returns the position of the first.
    /// Only for rare paths.
    pub(crate) fn append_in_parts(
        self,
        key: &[u8],
        entry: &Entry,
        origin: StateOrigin,
    ) -> LogPosition {
        let (mut encoder, mut part, mut first) = (PartEncoder::new(key), Vec::new(), None);
        while encoder.encode_elements(entry, &mut part) {
            first.get_or_insert(self.append_part(&part));
            part.clear();
            // After an error the frames stay in memory, and the commit reports it.
            let _ = self.log().map(|log| write_out(log, self.vnode));
        }
        self.append_end(origin, |out| encoder.encode_end(out));
        first.expect("a state has a first part")
    }
}

impl Store {
    /// Waits until no state is being built off-lock, and lets none begin.
    pub(crate) fn lock_off_lock_states(&self) -> MutexGuard<'_, ()> {
        self.parts.off_lock.lock()
    }

    /// The memory cap for an entry outside the store.
    pub fn memory_cap(&self) -> MemoryCap {
        match (self.page_store(), self.sweep.budget()) {
            (Some(pages), budget @ 1..) => MemoryCap::new(pages, budget / ALLOWANCE_DIVISOR),
            _ => MemoryCap::default(),
        }
    }

    /// Logs the state of `key` again, in parts, and returns the bytes logged: 0 if the key was
    /// replaced meanwhile. Blocks on the disk.
    pub(crate) fn rewrite_in_parts(&self, vnode: VnodeId, key: &[u8]) -> io::Result<usize> {
        let Some((rewrite, mut entry)) = PartRewrite::begin(self, vnode, key)? else {
            return Ok(0);
        };
        let hash = self.seed().hash_key(key);
        let install = |keys: &mut VnodeWrite<'_>, _: &mut Entry, first| {
            let block =
                keys.table.find_to_move(hash, key).filter(|block| block.large_ref().is_some());
            block.map(|block| block.record_delta_frame(first)).is_some()
        };
        match rewrite.log(&mut entry, StateOrigin::Copy, |_, _, _| {}, install) {
            Ok(bytes) => Ok(bytes),
            Err(RewriteError::Outdated) => Ok(0),
            Err(RewriteError::Disk(error)) => Err(error),
        }
    }

    /// Merges the full state `theirs`, which a peer with the GC watermark `sender_watermark` has
    /// sent in parts, without blocking other requests. `None` if the key has changed too much
    /// meanwhile, and nothing was done. Blocks on the disk.
    ///
    /// # Errors
    /// The disk failed. Nothing was changed.
    pub fn merge_in_parts(
        &self,
        vnode: VnodeId,
        key: &[u8],
        mut theirs: Entry,
        sender_watermark: &Watermark,
    ) -> io::Result<Option<MergeOutcome>> {
        let (seed, hash) = (self.seed(), self.seed().hash_key(key));
        let Some((mut rewrite, mut ours)) = PartRewrite::begin(self, vnode, key)? else {
            return Err(io::Error::other("this node keeps no log"));
        };
        // Read after the snapshot: a key that the watermark has dropped must not come back.
        let watermark = self.watermark(vnode);
        let before = ours.state_digest(seed, hash);
        let is_late = watermark.is_late(theirs.hlc_max(), sender_watermark);
        if is_late || theirs.state_digest(seed, hash) == before {
            return Ok(Some(MergeOutcome::Done));
        }
        let flushed = self.state(vnode).flush_markers.flushed_context(key);
        ours.set_seed(seed);
        theirs.set_seed(seed);
        let mut is_current = true;
        let watermarks = (&watermark, sender_watermark);
        let mut merged = ours.merged_stepwise(theirs, watermarks, self.forked_at(), |entry| {
            rewrite.cap.enforce(entry);
            is_current &= rewrite.queue_changes().is_ok();
        });
        flushed.into_iter().for_each(|seen| _ = merged.drop_flushed(&seen));
        if !merged.has_cached_digest() {
            merged.cache_digest(seed, hash);
        }
        if merged.state_digest(seed, hash) == before {
            return Ok(Some(MergeOutcome::Done));
        }
        if !is_current {
            return Ok(None);
        }
        // The old value is dropped after the lock is released.
        let mut replaced = None;
        let on_changes = |entry: &mut Entry, changes: &[u8], cap: &mut MemoryCap| {
            entry.merge_changes(changes, cap).expect("captured records are valid");
        };
        let install = |keys: &mut VnodeWrite<'_>, merged: &mut Entry, first| {
            replaced = keys.install_logged(hash, key, std::mem::take(merged), first);
            replaced.is_some()
        };
        match rewrite.log(&mut merged, StateOrigin::Change, on_changes, install) {
            Ok(_) => Ok(Some(MergeOutcome::Changed)),
            Err(RewriteError::Outdated) => Ok(None),
            Err(RewriteError::Disk(error)) => Err(error),
        }
    }

    /// Drops the states that the log has only the first parts of.
    pub(crate) fn drop_incomplete_states(&self) {
        self.parts.replayed.lock().clear();
    }
}

impl VnodeWrite<'_> {
    /// Stores `merged`, whose parts are logged from `first` on, and returns the entry that it
    /// replaces. `None`, having done nothing, if that has a write which `merged` lacks.
    fn install_logged(
        &mut self,
        hash: u64,
        key: &[u8],
        merged: Entry,
        first: LogPosition,
    ) -> Option<Entry> {
        self.load_locked(key).ok()?;
        let current = self.take_entry(hash, key);
        if !merged.context().descends(current.context()) {
            self.put_back(hash, key, current);
            return None;
        }
        self.store_assembled(hash, key, merged, first);
        Some(current)
    }

    fn store_assembled(&mut self, hash: u64, key: &[u8], entry: Entry, first: LogPosition) {
        self.vnode.hlc = self.vnode.hlc.max(entry.hlc_max());
        self.release(hash, key);
        self.replay_entry(hash, key, entry, first, false);
    }

    /// Replays the part at `position`. One whose predecessors are missing is skipped: they were
    /// compacted away, or their loss is reported as corruption.
    pub(crate) fn replay_part(
        &mut self,
        position: LogPosition,
        payload: &[u8],
    ) -> Result<(), WireError> {
        let (seed, replayed) = (self.seed(), &self.store.parts.replayed);
        let part = StatePart::decode(payload, seed)?;
        let (key, is_end) = (part.key, part.is_end());
        // Take it out, because other threads replay other vnodes.
        let begun = replayed.lock().remove(key);
        let (first, mut assembly) = match begun {
            _ if part.index == 0 => {
                (position, PartAssembly::new(key, seed, self.store.memory_cap()))
            }
            Some(begun) => begun,
            None => return Ok(()),
        };
        if assembly.expects(&part) {
            assembly.add(part)?;
            if is_end {
                self.store_assembled(seed.hash_key(key), key, assembly.finish().1, first);
                return Ok(());
            }
        }
        replayed.lock().insert(key.to_vec(), (first, assembly));
        Ok(())
    }
}
