//! SLOWLOG for commands that the client's session cannot time: forwarded, parked and quorum
//! requests, and the commands of a transaction.

use std::time::Duration;

use smallvec::SmallVec;

use super::local::LocalExecutor;
use crate::common::batch::Batch;
use crate::common::command_trace::SlowCommand;
use crate::common::{Progress, Request, RequestOutcome};
use crate::pubsub::monitor::RequestOrigin;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::handler::AtomicCommand;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_command::txn::{TxnRequest, TxnStep};
use kvorum_ring::database::name_of;
use kvorum_runtime::time::Instant;

use super::txn::TxnExecutor;
use super::txn::script::ScriptArgs;

/// With a threshold of at least this, short commands are not timed.
const TIMING_THRESHOLD: Duration = Duration::from_millis(1);

/// A fast command with fewer bytes than this counts as short.
const SHORT_SIZE_MAX: usize = 4 << 10;

/// Whether a command is timed under this threshold. One that takes less time than two clock reads
/// is timed only under a very low one.
#[inline]
pub(super) fn is_timed(spec: &Spec, args: &[&[u8]], threshold: Option<Duration>) -> bool {
    let has = |flag| spec.flags.has(flag);
    let is_fast = has(Flag::Fast) || has(Flag::Blind) && has(Flag::Denyoom);
    let size = || args.iter().fold(0, |size, arg| arg.len().saturating_add(size));
    threshold.is_some_and(|limit| limit < TIMING_THRESHOLD) || !is_fast || size() >= SHORT_SIZE_MAX
}

type SlowlogArgs<'a> = SmallVec<&'a [u8], 8>;

/// Reconstructs approximately the arguments that the client sent; `None` if the request itself is
/// not logged.
fn client_args<'a>(spec: &Spec, args: &'a [&'a [u8]]) -> Option<SlowlogArgs<'a>> {
    let script = |name: &'static str, is_function: bool| {
        let (keys, rest) = ScriptArgs::split(args)?;
        let (called, rest) = match (is_function, rest) {
            (false, [_, text, _, _, rest @ ..]) => (text, rest),
            (true, [_, _, name, _, _, rest @ ..]) => (name, rest),
            _ => return None,
        };
        let mut sent: SlowlogArgs<'_> = SmallVec::from(&[name.as_bytes(), called, args[1]]);
        sent.extend(keys.iter().map(|key| name_of(key)));
        sent.extend_from_slice_copy(rest);
        Some(sent)
    };
    match spec.run {
        _ if spec.flags.has(Flag::SkipSlowlog) => None,
        ExecKind::Atomic(AtomicCommand::Exec | AtomicCommand::Watch) => None,
        ExecKind::Atomic(AtomicCommand::Eval) => script("EVAL", false),
        ExecKind::Atomic(AtomicCommand::EvalRo) => script("EVAL_RO", false),
        ExecKind::Atomic(AtomicCommand::FCall) => script("FCALL", true),
        ExecKind::Atomic(AtomicCommand::FCallRo) => script("FCALL_RO", true),
        ExecKind::Atomic(AtomicCommand::Function) => args.get(3..).map(SmallVec::from),
        ExecKind::Atomic(AtomicCommand::One) => {
            // The step borrows from the argument list, not just the arguments, so slice `args`
            // again.
            let steps = TxnRequest::decode(args)?.steps;
            let TxnStep::Command(step) = steps.first()? else { return None };
            let begin = args.len() - step.len();
            Some(args[begin..].iter().map(|arg| name_of(arg)).collect())
        }
        // The target's stored key was appended.
        _ if spec.name == "move" => Some(args.iter().take(3).map(|arg| name_of(arg)).collect()),
        _ => Some(args.iter().map(|arg| name_of(arg)).collect()),
    }
}

/// Runs a request on behalf of `caller`, which need not own the batch. Client tracking depends on
/// that: a script's reads are tracked for the caller, and NOLOOP exempts only the caller.
#[inline]
pub(super) fn with_caller<T>(
    batch: &mut Batch,
    caller: Option<&RequestOrigin>,
    run: impl FnOnce(&mut Batch) -> T,
) -> T {
    let (session, forwarded) = match caller {
        Some(RequestOrigin::Session(replies) | RequestOrigin::Part(replies)) => {
            (Some(replies.clone()), None)
        }
        Some(RequestOrigin::Peer(peer, id)) => (None, Some((*peer, *id))),
        None => (None, None),
    };
    let session = std::mem::replace(&mut batch.events.session, session);
    let forwarded = std::mem::replace(&mut batch.events.forwarded, forwarded);
    let ran = run(batch);
    (batch.events.session, batch.events.forwarded) = (session, forwarded);
    ran
}

impl LocalExecutor {
    /// Runs a request for `origin`, and reports it there if it is slow. An attempt without an
    /// outcome will be repeated.
    pub(crate) fn run_timed<T: Copy + Into<Option<RequestOutcome>>>(
        &self,
        batch: &mut Batch,
        origin: Option<&RequestOrigin>,
        request: &Request<'_>,
        run: impl FnOnce(&mut Batch) -> T,
    ) -> T {
        let peer_origin = match origin {
            Some(RequestOrigin::Peer(peer, _)) => Some(*peer),
            _ => None,
        };
        let limit = origin.and_then(|_| self.pubsub.slowlog_threshold(peer_origin));
        let limit = limit.filter(|_| is_timed(request.spec, request.args, limit));
        let begun = limit.map(|_| Instant::now());
        let before = std::mem::replace(&mut batch.origin, peer_origin);
        let ran = with_caller(batch, origin, run);
        batch.origin = before;
        let Some(origin) = origin else { return ran };
        if let Some(elapsed) = begun.map(|begun| begun.elapsed())
            && limit.is_some_and(|limit| elapsed >= limit)
            && ran.into().is_some_and(|it| {
                !matches!(it, RequestOutcome::Pending(Progress { is_deferred: true, .. }))
            })
            && let Some(sent) = client_args(request.spec, request.args)
        {
            batch.slow.push(SlowCommand::of(&sent, elapsed));
        }
        self.report_slow(batch, origin);
        ran
    }

    /// Reports the batch's slow commands to `origin`.
    pub(crate) fn report_slow(&self, batch: &mut Batch, origin: &RequestOrigin) {
        for slow in std::mem::take(&mut batch.slow) {
            self.pubsub.report_slow(batch, origin, slow);
        }
    }
}

impl TxnExecutor<'_, '_> {
    /// Records a command of a transaction that started at `begun`, if it was slow. Each is logged
    /// separately.
    pub(super) fn record_slow(&mut self, spec: &Spec, args: &[&[u8]], elapsed: Duration) {
        if self.slowlog_threshold.is_some_and(|limit| elapsed >= limit)
            && let Some(sent) = client_args(spec, args)
        {
            self.slow.push(SlowCommand::of(&sent, elapsed));
        }
    }
}
