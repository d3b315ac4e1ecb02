//! Undoes a transaction or script that exceeds the disk, `maxdisk`, or its limits of size and memory.
//!
//! Its size is measured after it has run, and before anything is logged, replicated or published.
//! The size of a script is not known beforehand, so the store keeps the old blocks for each one.
//! For other transactions it does if their commands might not fit.

use std::io;

use kvorum_base::limits::PEER_FRAME_SIZE_MAX;
use kvorum_base::unlikely;
use kvorum_command::spec::error::{EXEC_ABORT_PREFIX, TXN_TOO_LARGE};
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_coordinator::data_limits::disk_claim;
use kvorum_resp::reply::Reply;
use kvorum_script::host::ScriptAccess;
use kvorum_value::apply::ApplyError;

use super::size_bound::size_bound;
use super::{SIZE_MAX, SpecAndArgs, TxnExecutor};
use crate::common::keyspace_events::EventMark;
use crate::engine::WriteError;

/// The start of a transaction or script that can be undone.
pub(super) struct UndoPoint {
    is_multi: bool,
    /// 0 if there is none.
    maxdisk: u64,
    events: EventMark,
    /// How many records and messages the earlier commands have, and whether they have cleared a vnode.
    records: usize,
    messages: usize,
    is_cleared: bool,
    /// The first error with which a command was refused, at a limit or for a fault of the disk.
    cut_short_by: Option<String>,
}

/// Any request may pass `maxdisk`, but not by more than the limit itself.
pub(super) fn exceeds_maxdisk(size: usize, maxdisk: u64) -> bool {
    maxdisk > 0 && disk_claim(size as u64, 0) > maxdisk
}

impl TxnExecutor<'_, '_> {
    /// Makes a script or transaction undoable. Call before its first command.
    pub(super) fn enable_undo(&mut self, is_multi: bool) {
        self.txn.enable_undo();
        let (maxdisk, events) = (self.executor.engine.data_limits().disk, self.write.events.mark());
        self.undo_point = Some(UndoPoint {
            is_multi,
            maxdisk,
            events,
            records: self.write.records.ends.len(),
            messages: self.publishes.len(),
            is_cleared: self.is_cleared,
            cut_short_by: None,
        });
    }

    /// Does so if these commands of a MULTI may not fit.
    #[inline]
    pub(super) fn prepare_undo<'a>(
        &mut self,
        commands: impl Iterator<Item = SpecAndArgs<'a>> + Clone,
    ) {
        let engine = &self.executor.engine;
        let is_tight = engine.log.as_ref().is_some_and(|log| log.is_tight(self.now));
        let is_flush =
            |spec: &Spec| matches!(spec.run, ExecKind::FanOut(_)) && spec.flags.has(Flag::Write);
        if unlikely!(
            is_tight
                || commands.clone().any(|(spec, _)| is_flush(spec))
                || exceeds_maxdisk(PEER_FRAME_SIZE_MAX, engine.data_limits().disk)
                || size_bound(self.txn, commands, SIZE_MAX) >= SIZE_MAX / 2
        ) {
            self.enable_undo(true);
        }
    }

    /// Refuses a write because the transaction has reached its size limit. If it can be undone, it is.
    #[cold]
    pub(super) fn refuse_for_size(&mut self, out: &mut Reply) {
        self.cut_short(TXN_TOO_LARGE);
        out.error(format!("{TXN_TOO_LARGE}: this command was not run"));
    }

    /// Has the transaction undone at its end with the error `why`, if it can be.
    #[cold]
    pub(super) fn cut_short(&mut self, why: &str) {
        if let Some(point) = &mut self.undo_point {
            point.cut_short_by.get_or_insert_with(|| why.to_owned());
        }
    }

    /// Fails a command with an error that Redis does not have, so that no script expects it.
    #[cold]
    pub(super) fn fail_and_undo(&mut self, why: &str, out: &mut Reply) {
        if self.has_written() || !self.is_in_script {
            self.cut_short(why);
        }
        out.error(why);
    }

    /// The same for a value that the disk does not return.
    #[cold]
    pub(super) fn fail_to_read(&mut self, why: &io::Error, out: &mut Reply) {
        self.fail_and_undo(&format!("ERR the value is on disk and cannot be read: {why}"), out);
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
    pub(super) fn undo_unless_it_fits(&mut self, mark: usize, out: &mut Reply) {
        let Some(point) = self.undo_point.take() else { return };
        let why = if exceeds_maxdisk(self.txn.size(), point.maxdisk) {
            WriteError::DiskLimit.to_string()
        } else if !self.txn.claim_space_for_frames() {
            ApplyError::NoSpace.to_string()
        } else if let Some(why) = point.cut_short_by {
            why
        } else {
            self.txn.discard_undo_logs();
            return self.write.events.keep(point.events);
        };
        self.txn.undo();
        self.write.records.truncate(point.records);
        self.write.events.undo(point.events);
        self.publishes.truncate(point.messages);
        self.is_cleared = point.is_cleared;
        out.bytes.truncate(mark);
        out.error(match point.is_multi {
            true => format!("{EXEC_ABORT_PREFIX}{why}"),
            false => format!("{why}: the script was undone, nothing was done"),
        });
    }
}
