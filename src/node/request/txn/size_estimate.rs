//! Estimates what a shard will log for a transaction across shards, which it can neither refuse nor
//! [undo](super::undo) after the decision. RENAME, EXPIRE and related commands log stored values again.
//!
//! The sizes of those values give a cheap upper bound. Only if that does not fit, a dry run of the
//! handlers shows what they would write.

use std::collections::BTreeMap;

use crate::request::invoke::Invocation;
use kvorum_base::limits::PEER_FRAME_SIZE_MAX;
use kvorum_base::time::UnixMs;
use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::spec::flags::{Access, AclCategory, Flag};
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_resp::reply::Reply;
use kvorum_storage::store::disk_space::{LoggedSize, UNCHECKED_SIZE_MAX};
use kvorum_storage::store::txn::TxnGuard;
use kvorum_value::apply::ApplyError;
use kvorum_value::mutation::Mutation;

use super::SIZE_MAX;

/// A key that grows by fewer bytes is not worth tracking.
const TRACKED_SIZE_MIN: usize = 1 << 10;

/// A command's spec and arguments.
pub(super) type EstimatedCommand<'a> = (&'static Spec, &'a [&'a [u8]]);

/// About how many bytes the commands of a MULTI log.
pub(super) fn size_of_multi<'a>(
    txn: &TxnGuard<'_>,
    commands: impl Iterator<Item = EstimatedCommand<'a>> + Clone,
    now: UnixMs,
) -> usize {
    let total = |dry_run_at| SizeEstimate::new(txn).total(&mut commands.clone(), dry_run_at);
    Some(total(None)).filter(|&it| it <= UNCHECKED_SIZE_MAX).unwrap_or_else(|| total(Some(now)))
}

/// The error for a transaction that does not fit.
pub(super) fn no_space_error() -> String {
    format!("{EXEC_ABORT_PREFIX}{}", ApplyError::NoSpace)
}

/// A command's keys, and for each whether the command only stores to it.
fn keys_of<'a>((spec, args): EstimatedCommand<'a>) -> impl Iterator<Item = (&'a [u8], bool)> {
    spec.key_specs.iter().flat_map(move |key_spec| {
        let is_target = !spec.rewrites_values()
            || key_spec.accesses.has(Access::Ow)
            || key_spec.accesses.has(Access::Insert) && spec.key_specs.len() > 1;
        key_spec.positions(args).into_iter().flatten().map(move |at| (args[at], is_target))
    })
}

/// The values' sizes, as the commands so far would leave them.
struct SizeEstimate<'t, 'u, 'a> {
    txn: &'t TxnGuard<'u>,
    changed: BTreeMap<&'a [u8], LoggedSize>,
}

impl<'t, 'u, 'a> SizeEstimate<'t, 'u, 'a> {
    fn new(txn: &'t TxnGuard<'u>) -> Self {
        SizeEstimate { txn, changed: BTreeMap::new() }
    }

    fn total(
        mut self,
        commands: &mut dyn Iterator<Item = EstimatedCommand<'a>>,
        dry_run_at: Option<UnixMs>,
    ) -> usize {
        let mut total = 0;
        for command @ (spec, _) in commands {
            if matches!(spec.run, ExecKind::Atomic(_)) {
                self.expect_copies(command);
                continue;
            } else if !spec.flags.has(Flag::Write) {
                continue;
            }
            let exact = dry_run_at.and_then(|now| self.dry_run(command, now));
            total += exact.unwrap_or_else(|| self.upper_bound(command));
            if total > SIZE_MAX {
                break;
            }
        }
        total.min(PEER_FRAME_SIZE_MAX)
    }

    /// Expects a script to give each of its missing keys the largest of its other values.
    fn expect_copies(&mut self, script: EstimatedCommand<'a>) {
        let sizes = || keys_of(script).map(|(key, _)| (key, self.size_of(key)));
        let largest = sizes().map(|(_, size)| size).max_by_key(|size| size.whole);
        let Some(largest) = largest.filter(|size| size.whole >= TRACKED_SIZE_MIN) else { return };
        let missing = Vec::from_iter(sizes().filter(|(_, size)| size.whole == 0));
        self.changed.extend(missing.into_iter().map(|(key, _)| (key, largest)));
    }

    fn size_of(&self, key: &[u8]) -> LoggedSize {
        let stored = || self.txn.read(key)?.logged_size(key);
        self.changed.get(key).copied().or_else(stored).unwrap_or_default()
    }

    /// The most that a command which rewrites values logs of this one.
    fn rewritten_size(&self, spec: &Spec, key: &[u8]) -> usize {
        let is_ttl_change = !spec.builds_value() && spec.categories.has(AclCategory::Keyspace);
        let size = self.size_of(key);
        if is_ttl_change { size.with_ttl } else { size.whole }
    }

    fn upper_bound(&mut self, command @ (spec, args): EstimatedCommand<'a>) -> usize {
        let mut size = args.iter().map(|arg| arg.len()).sum();
        if spec.rewrites_values() {
            let sources = keys_of(command).filter(|(_, is_target)| !is_target);
            size += sources.map(|(key, _)| self.rewritten_size(spec, key)).sum::<usize>();
        }
        if size >= TRACKED_SIZE_MIN {
            let targets = || keys_of(command).filter(|(_, is_target)| *is_target);
            let each = size / targets().count().max(1);
            for (key, _) in targets() {
                let whole = self.size_of(key).whole.max(each);
                self.changed.insert(key, LoggedSize { whole, with_ttl: whole });
            }
        }
        size
    }

    /// What a command would log. `None` if it depends on a value that is cold, not locked, or
    /// changed by an earlier command.
    fn dry_run(&mut self, command: EstimatedCommand<'a>, now: UnixMs) -> Option<usize> {
        let is_stale =
            |(key, is_target): (&[u8], bool)| !is_target && self.changed.contains_key(key);
        if !matches!(command.0.run, ExecKind::Slot(_)) || keys_of(command).any(is_stale) {
            return None;
        }
        let mut call = Invocation::new(command.0, command.1, now, 0);
        call.run(self.txn, &mut Reply::default());
        let (cold, unlocked) = (self.txn.missing(), self.txn.unlocked_reads());
        (cold.is_empty() && unlocked.is_empty())
            .then(|| call.mutations.iter().map(|(key, change, _)| self.apply(key, change)).sum())
    }

    /// Tracks a mutation, and returns what it would log.
    fn apply(&mut self, key: &'a [u8], change: &Mutation<'_>) -> usize {
        let (before, size) = (self.size_of(key), change.written_size());
        let (logged, whole, with_ttl) = match change {
            Mutation::Expire(_) => (before.with_ttl, before.whole, 0),
            Mutation::Put { .. } => (size, size, size),
            Mutation::Delete | Mutation::Create(_) | Mutation::Copy(_) => (size, size, 0),
            _ if size < TRACKED_SIZE_MIN => return size,
            _ => (size, before.whole.max(size), before.with_ttl),
        };
        self.changed.insert(key, LoggedSize { whole, with_ttl });
        logged
    }
}
