//! Undoes a transaction or script that exceeds the disk, `maxdisk`, or its limits of size and memory.
//!
//! Its size is measured after it has run, and before anything is logged, replicated or published.
//! Keeping the old blocks makes a short script up to twice as slow. So the store keeps them only if the
//! largest transaction might not fit, or if the declared keys hold enough data to reach a limit.

use kvorum_base::limits::PEER_FRAME_SIZE_MAX;
use kvorum_base::unlikely;
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_coordinator::data_limits::disk_claim;
use kvorum_resp::reply::Reply;
use kvorum_script::host::ScriptAccess;
use kvorum_value::apply::ApplyError;

use super::{SIZE_MAX, TxnExecutor};
use crate::common::LocatedKey;
use crate::common::keyspace_events::EventMark;
use crate::engine::WriteError;

const TOO_LARGE_ERROR: &str = "ERR the transaction has changed too much";

/// Moving an element logs up to so many times its stored size.
const LOGGED_PER_STORED: usize = 8;

/// The start of a transaction that can be undone.
pub(super) struct UndoPoint {
    is_multi: bool,
    /// 0 if there is none.
    maxdisk: u64,
    events: EventMark,
    /// The error with which a write was refused, because of the transaction's size or a full disk.
    cut_short_by: Option<String>,
}

/// Any request may pass `maxdisk`, but not by more than the limit itself.
pub(super) fn exceeds_maxdisk(size: usize, maxdisk: u64) -> bool {
    maxdisk > 0 && disk_claim(size as u64, 0) > maxdisk
}

impl TxnExecutor<'_, '_> {
    /// Makes the transaction undoable if it may not fit. Call before its first command. A lone script
    /// has no `commands`.
    #[inline]
    pub(super) fn prepare_undo(
        &mut self,
        commands: Option<&mut dyn Iterator<Item = &'static Spec>>,
    ) {
        let is_multi = commands.is_some();
        let maxdisk = self.executor.engine.data_limits().disk;
        let is_tight = self.executor.engine.log.as_ref().is_some_and(|log| log.is_tight(self.now));
        // The full disk may be a peer's.
        let is_full = matches!(self.capacity_error, Some(WriteError::DiskReserve));
        let large = self.executor.engine.script_memory_limit(SIZE_MAX) / LOGGED_PER_STORED;
        if unlikely!(
            is_tight
                || is_full
                || exceeds_maxdisk(PEER_FRAME_SIZE_MAX, maxdisk)
                || self.txn.stored_size() >= large && self.may_reach_limit(commands, large)
        ) {
            self.txn.enable_undo();
            let events = self.write.events.mark();
            self.undo_point =
                Some(Box::new(UndoPoint { is_multi, maxdisk, events, cut_short_by: None }));
        }
    }

    /// Whether the declared keys have `large` bytes for a script to move, or half of the limit for
    /// commands that log values again. Long strings and documents do not count, since each edit of one
    /// would copy it whole.
    #[inline(never)] // Common requests skip it.
    fn may_reach_limit(
        &self,
        commands: Option<&mut dyn Iterator<Item = &'static Spec>>,
        large: usize,
    ) -> bool {
        let size_min_of = |spec: &Spec| match spec.run {
            ExecKind::Atomic(_) => Some(large),
            _ => spec.rewrites_values().then_some(SIZE_MAX / 2),
        };
        let size_of =
            |one: &LocatedKey<'_>| self.txn.read_vnode(one.vnode)?.divisible_size(one.key);
        let size_min = commands.map_or(Some(large), |all| all.filter_map(size_min_of).min());
        size_min.is_some_and(|min| self.keys.iter().filter_map(size_of).sum::<usize>() >= min)
    }

    /// Refuses a write because the transaction has reached its size limit. If it can be undone, it is.
    #[cold]
    pub(super) fn refuse_for_size(&mut self, out: &mut Reply) {
        self.cut_short(TOO_LARGE_ERROR);
        out.error(format!("{TOO_LARGE_ERROR}: this command was not run"));
    }

    /// Has the transaction undone at its end with the error `why`, if it can be.
    #[cold]
    pub(super) fn cut_short(&mut self, why: &str) {
        self.undo_point.iter_mut().for_each(|point| point.cut_short_by = Some(why.to_owned()));
    }

    /// The error for a script's call of `spec` on a node that is full. One that has written must not
    /// stop halfway: at a limit it goes on, as in Redis, and on a full disk it is undone.
    #[inline]
    pub(super) fn refuse_for_capacity(
        &mut self,
        spec: &Spec,
        access: ScriptAccess,
    ) -> Option<String> {
        let error = self.capacity_error.as_ref().filter(|it| spec.flags.has(it.rejected_flag()))?;
        let (why, has_written) = (error.to_string(), self.has_written());
        let passes_limits = has_written || access == ScriptAccess::BeyondLimits;
        match error {
            WriteError::Oom | WriteError::DiskLimit if passes_limits => return None,
            WriteError::DiskReserve if has_written => self.cut_short(&why),
            _ => {}
        }
        Some(why)
    }

    /// If it is undone, an error replaces its reply, which begins at `mark`.
    #[cold]
    pub(super) fn undo_unless_it_fits(&mut self, point: UndoPoint, mark: usize, out: &mut Reply) {
        let why = if exceeds_maxdisk(self.txn.size(), point.maxdisk) {
            WriteError::DiskLimit.to_string()
        } else if !self.txn.claim_space_for_frames() {
            ApplyError::NoSpace.to_string()
        } else if let Some(why) = point.cut_short_by {
            why
        } else {
            return self.write.events.keep(point.events);
        };
        self.txn.undo();
        self.write.records.clear();
        self.write.events.undo(point.events);
        self.publishes.clear();
        self.is_cleared = false;
        out.bytes.truncate(mark);
        out.error(match point.is_multi {
            true => format!("{EXEC_ABORT_PREFIX}{why}"),
            false => format!("{why}: the script was undone, nothing was done"),
        });
    }
}
