//! Commands that take long where the connection of their client does not see it: another node's, parked ones,
//! those that asked other replicas first, and those of a transaction.

use std::time::{Duration, Instant};

use smallvec::SmallVec;

use crate::command::row::does::Together;
use crate::command::row::flags::Flag;
use crate::command::row::spec::{Run, Spec};
use crate::command::unit::{Step, Unit};
use crate::node::channels::watching::Hearer;
use crate::node::task::Request;
use crate::node::task::batch::Batch;
use crate::node::task::shown::Slow;
use crate::ring::database::name_of;

use super::Requests;
use super::script::Parts;
use super::unit::Steps;

/// From here on a command is slow enough to be found among others.
const LONG: Duration = Duration::from_millis(1);

/// A request of fewer bytes is short if its command is.
const LONG_SIZE: usize = 4 << 10;

/// Whether a request is over sooner than a clock is read twice: such are timed only where all are logged.
fn is_short(request: &Request<'_>) -> bool {
    let has = |flag| request.spec.flags.has(flag);
    (has(Flag::Fast) || has(Flag::Blind) && has(Flag::Denyoom)) && request.size() < LONG_SIZE
}

type Words<'a> = SmallVec<[&'a [u8]; 8]>;

/// A request as its client has sent it, or much like it; `None`: it is not logged itself.
fn as_sent<'a>(spec: &Spec, args: &'a [&'a [u8]]) -> Option<Words<'a>> {
    let script = |name: &'static str, is_function: bool| {
        let (keys, behind) = Parts::split(args)?;
        let (called, behind) = match (is_function, behind) {
            (false, [_, text, _, _, behind @ ..]) => (text, behind),
            (true, [_, _, name, _, _, behind @ ..]) => (name, behind),
            _ => return None,
        };
        let mut sent: Words<'_> = SmallVec::from_slice(&[name.as_bytes(), called, args[1]]);
        sent.extend(keys.iter().map(|key| name_of(key)));
        sent.extend_from_slice(behind);
        Some(sent)
    };
    match spec.run {
        _ if spec.flags.has(Flag::SkipSlowlog) => None,
        Run::Together(Together::Exec | Together::Watch) => None,
        Run::Together(Together::Eval) => script("EVAL", false),
        Run::Together(Together::EvalRo) => script("EVAL_RO", false),
        Run::Together(Together::FCall) => script("FCALL", true),
        Run::Together(Together::FCallRo) => script("FCALL_RO", true),
        Run::Together(Together::Function) => args.get(3..).map(SmallVec::from_slice),
        Run::Together(Together::One) => {
            // It borrows from the list of arguments, not only from them.
            let steps = Unit::read(args)?.steps;
            let Step::Run(step) = steps.first()? else { return None };
            let begin = args.len() - step.len();
            Some(args[begin..].iter().map(|arg| name_of(arg)).collect())
        }
        _ => Some(args.iter().map(|arg| name_of(arg)).collect()),
    }
}

/// Runs a request on behalf of `caller`, who need not own the batch. Client tracking depends on that:
/// a script's reads are tracked for the caller, and NOLOOP exempts only the caller.
#[inline]
pub(super) fn with_caller<T>(
    batch: &mut Batch,
    caller: Option<&Hearer>,
    run: impl FnOnce(&mut Batch) -> T,
) -> T {
    let (session, forwarded) = match caller {
        Some(Hearer::Session(replies)) => (Some(replies.clone()), None),
        Some(Hearer::Peer(peer, id)) => (None, Some((*peer, *id))),
        None => (None, None),
    };
    let session = std::mem::replace(&mut batch.notices.session, session);
    let forwarded = std::mem::replace(&mut batch.notices.forwarded, forwarded);
    let ran = run(batch);
    (batch.notices.session, batch.notices.forwarded) = (session, forwarded);
    ran
}

impl Requests {
    /// Runs a request for `who`, and tells him if that takes long.
    pub(in crate::node) fn run_for<T>(
        &self,
        batch: &mut Batch,
        who: Option<&Hearer>,
        request: &Request<'_>,
        run: impl FnOnce(&mut Batch) -> T,
    ) -> T {
        let asks = match who {
            Some(Hearer::Peer(peer, _)) => Some(*peer),
            _ => None,
        };
        let limit = who.and_then(|_| self.channels.slower_than(asks));
        let limit = limit.filter(|&limit| limit < LONG || !is_short(request));
        let begun = limit.map(|_| Instant::now());
        let before = std::mem::replace(&mut batch.asker, asks);
        batch.is_put_off = false;
        let ran = with_caller(batch, who, run);
        batch.asker = before;
        let Some(who) = who else { return ran };
        if let Some(took) = begun.map(|begun| begun.elapsed())
            && limit.is_some_and(|limit| took >= limit)
            && !batch.take_put_off()
            && let Some(sent) = as_sent(request.spec, request.args)
        {
            batch.slow.push(Slow::of(&sent, took));
        }
        self.tell_slow(batch, who);
        ran
    }

    /// Tells who asked what has taken long.
    pub(in crate::node) fn tell_slow(&self, batch: &mut Batch, who: &Hearer) {
        for slow in std::mem::take(&mut batch.slow) {
            self.channels.tell_slow(batch, who, slow);
        }
    }
}

impl Steps<'_, '_> {
    /// One command of a transaction has run since `begun`: each is logged for itself.
    pub(super) fn note_slow(&mut self, spec: &Spec, args: &[&[u8]], begun: Instant) {
        let took = begun.elapsed();
        if self.slower_than.is_some_and(|limit| took >= limit)
            && let Some(sent) = as_sent(spec, args)
        {
            self.slow.push(Slow::of(&sent, took));
        }
    }
}
