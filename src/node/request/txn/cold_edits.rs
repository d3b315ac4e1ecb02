//! Limits the cold values that one transaction changes. They stay in memory until it has ended and
//! they are logged again, so undoing it would not lower the peak.

use std::collections::BTreeMap;

use kvorum_command::spec::error::EXEC_ABORT_PREFIX;
use kvorum_command::spec::flags::{Access, Flag};
use kvorum_storage::store::txn::TxnGuard;

use super::{SIZE_MAX, SpecAndArgs, no_space_error};
use crate::engine::Engine;

const COLD_VALUES_ERROR: &str =
    "OOM the transaction would hold too many values in memory that are on disk: split it.";

/// The bytes of cold values that one transaction may change.
pub(super) fn changed_cold_size_max(engine: &Engine) -> usize {
    engine.script_memory_limit(usize::MAX).max(SIZE_MAX)
}

/// Checks the commands of a MULTI against `maxmemory` and the free space.
///
/// # Errors
/// Their values do not fit; the text of the error reply.
pub(super) fn check_cold_edits(
    engine: &Engine,
    txn: &mut TxnGuard<'_>,
    commands: &mut dyn Iterator<Item = SpecAndArgs<'_>>,
) -> Result<(), String> {
    let sizes = edited_cold_sizes(txn, commands);
    let size: usize = sizes.iter().sum();
    // One value may be as large as outside a transaction.
    if size - sizes.iter().max().unwrap_or(&0) > changed_cold_size_max(engine) {
        return Err(format!("{EXEC_ABORT_PREFIX}{COLD_VALUES_ERROR}"));
    }
    txn.has_space_for(size).then_some(()).ok_or_else(no_space_error)
}

/// The cold values that these commands edit.
fn edited_cold_sizes(
    txn: &TxnGuard<'_>,
    commands: &mut dyn Iterator<Item = SpecAndArgs<'_>>,
) -> Vec<usize> {
    let mut sizes = BTreeMap::new();
    // SET may return the old value, but does not keep it.
    for (spec, args) in
        commands.filter(|(spec, _)| spec.flags.has(Flag::Write) && spec.name != "set")
    {
        for edited in spec.key_specs.iter().filter(|it| it.accesses.has(Access::Rw)) {
            let keys = edited.positions(args).into_iter().flatten().map(|at| args[at]);
            sizes.extend(keys.filter_map(|key| Some((key, txn.read(key)?.cold_size(key)?))));
        }
    }
    sizes.into_values().collect()
}
