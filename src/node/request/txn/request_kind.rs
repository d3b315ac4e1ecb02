//! Classifies a transaction by the commands that are encoded in its request.

use crate::common::Request;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::table::{lookup_internal, lookup_spec};
use kvorum_command::txn::{self, TxnStep};

/// Whether a request is a transaction of one MSET, DEL or UNLINK. Those rarely need the old values,
/// which together may not fit in memory, so they are not loaded beforehand. Nor are those of a
/// lock's holder, which must not be parked behind the requests that wait for it.
pub(in crate::request) fn loads_on_demand(request: &Request<'_>) -> bool {
    let is_split = |step: &TxnStep<'_>| match step {
        TxnStep::Command(args) => {
            lookup_spec(args).is_ok_and(|spec| matches!(spec.run, ExecKind::PerKey { .. }))
        }
        TxnStep::Replied(_) => false,
    };
    std::ptr::eq(request.spec, &txn::specs::PART_HELD)
        || matches!(request.spec.run, ExecKind::Atomic(AtomicCommand::One))
            && txn::TxnRequest::decode(request.args)
                .is_some_and(|txn| txn.steps.iter().all(is_split))
}

/// Whether a request is a transaction of one command that only reads.
pub(in crate::request) fn is_single_read(request: &Request<'_>) -> bool {
    matches!(request.spec.run, ExecKind::Atomic(AtomicCommand::One)) && is_read_only_txn(request)
}

/// Whether a request is a transaction or a script that can neither write nor publish.
pub(in crate::request) fn is_read_only_txn(request: &Request<'_>) -> bool {
    let is_read = |spec: &Spec| {
        matches!(spec.run, ExecKind::Atomic(AtomicCommand::EvalRo | AtomicCommand::FCallRo))
            || !spec.flags.has(Flag::Write) && !spec.flags.has(Flag::Pubsub)
    };
    let is_read_step = |step: &TxnStep<'_>| match step {
        TxnStep::Command(args) => lookup_internal(args).is_ok_and(is_read),
        TxnStep::Replied(_) => true,
    };
    match request.spec.run {
        ExecKind::Atomic(AtomicCommand::One | AtomicCommand::Exec) => {
            // A shard's part takes locks or decides its request, whatever its commands are.
            !request.spec.flags.has(Flag::Denyoom)
                && !txn::specs::is_part(request.spec)
                && txn::TxnRequest::decode(request.args)
                    .is_some_and(|it| it.steps.iter().all(is_read_step))
        }
        ExecKind::Atomic(_) => is_read(request.spec),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvorum_resp::reply::Protocol;

    #[test]
    fn txn_is_read_only_unless_it_writes_publishes_or_is_a_shards_part() {
        for (spec, step, is_read_only) in [
            (&txn::specs::EXEC, "2 get a", true),
            (&txn::specs::EXEC, "2 del a", false),
            (&txn::specs::EXEC, "3 publish a b", false),
            (&txn::specs::PART, "2 get a", false),
            (&txn::specs::PART_HELD, "2 get a", false),
        ] {
            let words = format!("{} 1 a 0 {step}", spec.name);
            let request = Request {
                spec,
                args: &Vec::from_iter(words.split(' ').map(str::as_bytes)),
                database: Default::default(),
                slot: None,
                protocol: Protocol::Resp2,
                quorum_override: Default::default(),
                readonly: false,
                touches: true,
                session_tag: None,
            };
            assert_eq!(is_read_only_txn(&request), is_read_only, "{words}");
        }
    }
}
