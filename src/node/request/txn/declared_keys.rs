//! Which transactions touch only the keys that they declare. Those lock all their vnodes before they
//! run, so they run in parallel. Any other may lock more at any time, and so needs the
//! [turn](kvorum_storage::store::vnode_set) for as long as it runs.

use super::script::ScriptArgs;
use crate::common::Request;
use crate::common::script_cache::ScriptCache;
use kvorum_command::key::sort::has_key_patterns;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::lookup_internal;
use kvorum_command::txn::{TxnRequest, TxnStep, specs};

use super::TxnBody;

/// Whether the transaction of this request and body declares all its keys.
pub(super) fn declares_all_keys(
    request: &Request<'_>,
    body: &TxnBody<'_>,
    scripts: &ScriptCache,
) -> bool {
    let Request { spec, args, .. } = *request;
    let is_declared = |step: &TxnStep<'_>| match *step {
        TxnStep::Command(args) => {
            lookup_internal(args).is_ok_and(|it| names_all_keys(it, args, scripts))
        }
        TxnStep::Replied(_) => true,
    };
    match (body, spec.run) {
        (TxnBody::Script { source, .. }, _) => source.declares_all_keys,
        (TxnBody::Commands { commands, .. }, _) => {
            commands.iter().all(|command| names_all_keys(command.spec, command.args, scripts))
        }
        (_, ExecKind::Atomic(AtomicCommand::Exec | AtomicCommand::One)) => {
            !specs::is_part(spec)
                && TxnRequest::decode(args).is_some_and(|txn| txn.steps.iter().all(is_declared))
        }
        _ => names_all_keys(spec, args, scripts),
    }
}

fn names_all_keys(spec: &Spec, args: &[&[u8]], scripts: &ScriptCache) -> bool {
    match spec.run {
        ExecKind::Slot(_) => !(spec.flags.has(Flag::Movablekeys) && has_key_patterns(spec, args)),
        ExecKind::PerKey { .. } | ExecKind::Session(_) => true,
        ExecKind::Atomic(AtomicCommand::Eval | AtomicCommand::EvalRo) => {
            let Some(([_, ..], [digest, text, ..])) = ScriptArgs::split(args) else { return false };
            scripts.get_or_load(digest, text).is_ok_and(|script| script.declares_all_keys)
        }
        ExecKind::Atomic(what) => what == AtomicCommand::Watch,
        ExecKind::FanOut(_) | ExecKind::Admin(_) | ExecKind::Peer(_) => false,
    }
}
