//! Loads cold values from disk on demand, and makes a batch wait until what it has read is in the
//! WAL.

use std::sync::atomic::Ordering;

use bytes::BytesMut;

use crate::common::batch::{ADDED_SIZE_MAX, Batch};
use crate::common::{ColdKeys, Request, ResolvedCommand, keys_of};
use kvorum_base::id::VnodeId;
use kvorum_base::time::UnixMs;
use kvorum_command::key::sort::has_key_patterns;
use kvorum_command::spec::flags::Flag;
use kvorum_runtime::error;
use kvorum_runtime::task::block_in_place;
use kvorum_storage::log::CommitPoint;
use kvorum_storage::store::cold_read::{LoadOutcome, ReadMode, Tier};
use kvorum_storage::store::lock_wait::pause_for_locks;

use super::Engine;

/// Attempts to run a command before waiting for the disk: one value may be spilled again while
/// another of the same command is loaded.
const RUNS_MAX: usize = 4;

/// So many vnodes are looked at in about the time that it takes to lock the lanes.
const FEW_VNODES_MAX: usize = 16;

impl Engine {
    /// Records that everything written or read in `vnode` so far must be committed to the WAL
    /// before the batch is sent.
    #[inline(always)]
    pub(crate) fn require_commit(&self, batch: &mut Batch, vnode: VnodeId) {
        // The output of a group's commands waits for consensus instead.
        if let Some(log) = self.log.as_ref().filter(|_| batch.holding.is_none()) {
            log.extend_commit(vnode, &mut batch.commit);
        }
    }

    /// The same for a read of any keys of `vnodes`. For many, it waits for the whole lanes.
    pub(crate) fn require_scan_commit(
        &self,
        batch: &mut Batch,
        vnodes: impl ExactSizeIterator<Item = VnodeId>,
    ) {
        match self.log.as_ref().filter(|_| batch.holding.is_none()) {
            Some(log) if vnodes.len() > FEW_VNODES_MAX && !log.has_fault() => {
                log.extend_commit_to_all(&mut batch.commit)
            }
            _ => vnodes.for_each(|vnode| self.require_key_commit(batch, vnode, None)),
        }
    }

    /// The same for a read of `key`, or else of any keys. It need not wait for a failed write that
    /// changes none of them.
    pub(crate) fn require_key_commit(&self, batch: &mut Batch, vnode: VnodeId, key: Option<&[u8]>) {
        match self.log.as_ref().filter(|log| log.has_fault() && batch.holding.is_none()) {
            Some(log) => log.extend_commit_to_key(vnode, key, &mut batch.commit),
            None => self.require_commit(batch, vnode),
        }
    }

    /// The same after a read command on these vnodes.
    #[inline(always)]
    pub(crate) fn require_read_commit(
        &self,
        batch: &mut Batch,
        read: &Request<'_>,
        vnodes: &[VnodeId],
    ) {
        if let Some(log) = self.log.as_ref().filter(|_| batch.holding.is_none())
            && !(log.has_fault() && self.extend_commit_to_keys(&read.command(), &mut batch.commit))
        {
            vnodes.iter().for_each(|&vnode| log.extend_commit(vnode, &mut batch.commit));
        }
    }

    /// Extends `commit` to the keys of a command, so that it need not wait for a failed write of
    /// others. Returns `false` if it may read further keys.
    #[cold]
    pub(crate) fn extend_commit_to_keys(
        &self,
        command: &ResolvedCommand<'_>,
        commit: &mut CommitPoint,
    ) -> bool {
        let ResolvedCommand { spec, args, .. } = *command;
        let Some(log) = self.log.as_ref().filter(|_| !has_key_patterns(spec, args)) else {
            return false;
        };
        for key in spec.key_positions(args).into_iter().flatten().map(|index| args[index]) {
            log.extend_commit_to_key(self.store.vnode_of(key), Some(key), commit);
        }
        true
    }

    /// Whether the batch can be sent without waiting for the WAL.
    pub(crate) fn is_committed(&self, batch: &Batch) -> bool {
        self.log.as_ref().is_none_or(|log| log.is_committed(&batch.commit))
    }

    /// Whether the WAL's buffers hold as much for the batch as makes it [full](Batch::is_full).
    pub fn has_buffered_much(&self, batch: &Batch) -> bool {
        self.log.as_ref().is_some_and(|log| log.has_unwritten(&batch.commit, ADDED_SIZE_MAX as u32))
    }

    /// Whether a request would grow a value that is already too large for this node's memory.
    pub(crate) fn is_too_large(&self, request: &Request<'_>, vnode: VnodeId, now: UnixMs) -> bool {
        let is_too_large = self.has_memory_limit()
            && request.spec.flags.has(Flag::Denyoom)
            && !self
                .keys_with_vnodes(request, vnode)
                .all(|(vnode, key)| self.store.can_hold(vnode, key, now));
        if is_too_large {
            self.has_refused_value.store(true, Ordering::Relaxed);
        }
        is_too_large
    }

    /// Whether `predicate` is true for any vnode that a request routed to `vnode` touches.
    pub(crate) fn any_vnode(
        &self,
        request: &Request<'_>,
        vnode: VnodeId,
        mut predicate: impl FnMut(VnodeId) -> bool,
    ) -> bool {
        match request.may_span_vnodes() {
            true => self.keys_with_vnodes(request, vnode).any(|(vnode, _)| predicate(vnode)),
            false => predicate(vnode),
        }
    }

    /// The keys of a request routed to `vnode`, each with its own vnode: a transaction may span
    /// several.
    pub(crate) fn keys_with_vnodes<'a>(
        &self,
        request: &Request<'a>,
        vnode: VnodeId,
    ) -> impl Iterator<Item = (VnodeId, &'a [u8])> {
        let may_span = request.may_span_vnodes();
        keys_of(request)
            .map(move |key| (if may_span { self.store.vnode_of(key) } else { vnode }, key))
    }

    /// Runs `act` until it meets no cold key, loading values from the page cache. Returns `Err`
    /// with the keys that need a disk read.
    pub(crate) fn run_loading_cached<T>(
        &self,
        batch: &mut Batch,
        mut act: impl FnMut(&mut Batch) -> Result<T, ColdKeys>,
    ) -> Result<T, ColdKeys> {
        for _ in 0..RUNS_MAX {
            let cold = match act(batch) {
                Ok(done) => return Ok(done),
                Err(cold) => cold,
            };
            self.metrics.cold_reads.add(cold.len() as u64);
            let load = |key: &Vec<u8>| {
                let loaded =
                    self.store.load(self.store.vnode_of(key), key, batch.now, ReadMode::CachedOnly);
                matches!(loaded, LoadOutcome::Done)
            };
            let used = self.store.used();
            let is_loaded = !cold.is_empty() && cold.iter().all(load);
            batch.added_size += self.store.used().saturating_sub(used);
            if !is_loaded {
                return Err(cold);
            }
        }
        act(batch)
    }

    /// Runs `act` until it meets no cold key, blocking on the disk if needed. For rare work that
    /// cannot be parked: peer RPCs and merges of concurrent writes.
    pub(crate) fn run_loading_blocking<T>(
        &self,
        batch: &mut Batch,
        mut act: impl FnMut(&mut Batch) -> Result<T, ColdKeys>,
    ) -> std::io::Result<T> {
        loop {
            match self.run_loading_unless_locked(batch, &mut act)? {
                Some(done) => return Ok(done),
                None => pause_for_locks(),
            }
        }
    }

    /// The same, but returns `None` if `act` finds its keys locked for long.
    #[inline]
    pub(crate) fn run_loading_unless_locked<T>(
        &self,
        batch: &mut Batch,
        mut act: impl FnMut(&mut Batch) -> Result<T, ColdKeys>,
    ) -> std::io::Result<Option<T>> {
        loop {
            let cold = match self.run_loading_cached(batch, &mut act) {
                Ok(done) => return Ok(Some(done)),
                Err(cold) if cold.is_empty() => return Ok(None),
                Err(cold) => cold,
            };
            // Move the runtime's other tasks to another thread meanwhile.
            block_in_place(|| self.load_blocking(batch, &cold))?;
        }
    }

    /// The given keys whose values are on disk only, except those that a busy script holds.
    pub(crate) fn cold_among<'k>(
        &self,
        homes: impl Iterator<Item = (VnodeId, &'k [u8])>,
        now: UnixMs,
    ) -> ColdKeys {
        let is_cold = |&(vnode, key): &(VnodeId, &[u8])| {
            self.store.read_unless_busy(vnode, now, || false, |keys| keys.tier(key) == Tier::Cold)
        };
        homes.filter(is_cold).map(|(_, key)| key.to_vec()).collect()
    }

    pub(crate) fn load_blocking(&self, batch: &Batch, cold: &ColdKeys) -> std::io::Result<()> {
        for key in cold {
            self.metrics.cold_reads_waited.bump();
            let vnode = self.store.vnode_of(key);
            if let LoadOutcome::Failed(why) =
                self.store.load(vnode, key, batch.now, ReadMode::Blocking)
            {
                self.report_cold_read_error(vnode, &why);
                return Err(why);
            }
        }
        Ok(())
    }

    pub(crate) fn report_cold_read_error(&self, vnode: VnodeId, why: &std::io::Error) {
        self.metrics.cold_read_errors.bump();
        error!(vnode = vnode.0, %why, "cannot read a value from disk");
    }

    /// Appends the full record of `key` to `out`. Returns `false` if this node has no entry for it.
    pub(crate) fn encode_record(
        &self,
        batch: &mut Batch,
        vnode: VnodeId,
        key: &[u8],
        out: &mut BytesMut,
    ) -> std::io::Result<bool> {
        let is_stored = self.run_loading_blocking(batch, |batch| {
            self.store.read(vnode, batch.now, |keys| {
                let is_stored = keys.fits_record(key).then(|| keys.record(key, out));
                let cold = keys.missing();
                if cold.is_empty() { Ok(is_stored) } else { Err(cold) }
            })
        });
        self.require_commit(batch, vnode);
        // Only an exchange can send it.
        is_stored?.ok_or_else(|| std::io::Error::other("the entry does not fit in one record"))
    }
}
