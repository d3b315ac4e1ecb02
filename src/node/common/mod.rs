//! Types shared by the node's components: requests, batches, replies and their outcomes.

pub mod batch;
pub(super) mod blocked_clients;
pub mod chain;
pub mod clock;
pub(super) mod column_merge;
pub mod command_trace;
pub(super) mod expired_events;
pub(super) mod forwarded_request;
pub mod function_cache;
pub(super) mod grace_period;
pub mod health_reply;
pub(super) mod held_output;
pub(super) mod hit_stats;
pub(crate) mod idle_gate;
pub(super) mod keyspace_events;
pub(crate) mod leader_session;
pub mod options;
mod owned_args;
pub mod publish_batch;
mod push_queue;
pub mod receipt;
pub mod reply_queue;
pub(super) mod run_replies;
pub(super) mod scatter_gather;
pub mod script_cache;
mod script_keys;
pub(super) mod slab;
pub(super) mod txn_keys;
pub(super) mod unsent_txns;
pub mod watched_keys;

use std::sync::Arc;

use smallvec::SmallVec;

use owned_args::OwnedArgs;

use kvorum_base::id::{Slot, VnodeId};
use kvorum_base::time::MonotonicMs;
use kvorum_base::unlikely;
use kvorum_command::spec::flags::Flag;
use kvorum_command::spec::keyspec::KeyPositions;
use kvorum_command::spec::{ExecKind, Spec};
use kvorum_coordinator::admission::RequestTraits;
use kvorum_coordinator::quorum::QuorumOverride;
use kvorum_peer::message::forward::FwdStatus;
use kvorum_resp::reply::{Protocol, Reply};
use kvorum_ring::database::Database;
use kvorum_storage::store::no_touch::TouchGuard;

/// A request whose command, arity and permission have been checked.
#[derive(Clone, Copy, Debug)]
pub struct Request<'a> {
    /// The command's spec.
    pub spec: &'static Spec,
    /// Name and arguments, with keys [as they are stored](kvorum_ring::database).
    pub args: &'a [&'a [u8]],
    /// The database that it applies to, if it names no key.
    pub database: Database,
    /// The slot of the first argument, if it is known.
    pub slot: Option<Slot>,
    /// The protocol of its reply.
    pub protocol: Protocol,
    /// The client's override of R and W.
    pub quorum_override: QuorumOverride,
    /// Whether the connection reads from the nearest replica (READONLY).
    pub readonly: bool,
    /// Whether its reads count as accesses (CLIENT NO-TOUCH).
    pub touches: bool,
    /// Set if a peer has forwarded it in a session with this leader.
    pub session_tag: Option<&'a receipt::SessionTag>,
}

/// A request and the vnode by which it is routed. Its spec says how it runs: by a handler, as a
/// multi-key command or one part of it, or as a transaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct VnodeRequest<'r, 'a> {
    pub(super) request: &'r Request<'a>,
    pub(super) vnode: VnodeId,
}

/// A key with its slot and vnode.
#[derive(Clone, Copy, Debug)]
pub(super) struct LocatedKey<'a> {
    pub(super) key: &'a [u8],
    pub(super) slot: Slot,
    pub(super) vnode: VnodeId,
}

/// A command that has been looked up.
#[derive(Clone, Copy, Debug)]
pub struct ResolvedCommand<'a> {
    /// The command's entry in the table.
    pub spec: &'static Spec,
    /// Its name and arguments.
    pub args: &'a [&'a [u8]],
    /// The slot of the first argument, if it is known.
    pub slot: Option<Slot>,
}

/// A request that owns its arguments, and so outlives the input buffer.
#[derive(Debug)]
pub(super) struct OwnedRequest {
    pub(super) spec: &'static Spec,
    pub(super) args: OwnedArgs,
    pub(super) protocol: Protocol,
    database: Database,
    quorum_override: QuorumOverride,
    readonly: bool,
    touches: bool,
    pub(super) session_tag: Option<Box<receipt::SessionTag>>,
}

impl OwnedRequest {
    pub(super) fn of(request: &Request<'_>) -> OwnedRequest {
        OwnedRequest {
            spec: request.spec,
            args: OwnedArgs::of(request.args),
            protocol: request.protocol,
            database: request.database,
            quorum_override: request.quorum_override,
            readonly: request.readonly,
            touches: request.touches,
            session_tag: request.session_tag.copied().map(Box::new),
        }
    }

    /// Calls `act` with a borrowed view of the request.
    pub(super) fn with<T>(&self, act: impl FnOnce(&Request<'_>) -> T) -> T {
        let args: SmallVec<&[u8], 8> = self.args.iter().collect();
        act(&Request {
            spec: self.spec,
            args: &args,
            slot: None,
            database: self.database,
            protocol: self.protocol,
            quorum_override: self.quorum_override,
            readonly: self.readonly,
            touches: self.touches,
            session_tag: self.session_tag.as_deref(),
        })
    }
}

/// A request that waits before it is routed or run.
#[derive(Debug)]
pub(crate) struct DeferredRequest {
    pub(crate) request: Arc<OwnedRequest>,
    pub(crate) reply_to: batch::ReplyTo,
    pub(crate) routing_deadline: MonotonicMs,
}

/// The result of submitting a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Submitted {
    /// The reply is written.
    Replied,
    /// The reply is delivered later.
    Pending,
}

/// The result of executing a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RequestOutcome {
    /// A reply was written, with this status.
    Replied(FwdStatus),
    /// The reply follows later.
    Pending(Progress),
}

/// How far a request has come whose reply follows later.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Progress {
    /// All of it has run on this node, so that only its reply is left.
    pub has_run: bool,
    /// It runs later or elsewhere, and is timed there.
    pub is_deferred: bool,
    /// It runs in several steps, which no link keeps in order with its connection's other requests.
    pub is_barrier: bool,
    /// All of it is in the batch's [chain].
    pub is_in_chain: bool,
}

impl Progress {
    pub(super) const BEGUN: Progress =
        Progress { has_run: false, is_deferred: false, is_barrier: false, is_in_chain: false };
    pub(super) const RAN: Progress = Progress { has_run: true, ..Progress::BEGUN };

    /// Of a request that is put aside or sent on. A part of one is timed with the whole.
    pub(super) fn deferred(reply_to: &batch::ReplyTo) -> Progress {
        Progress { is_deferred: reply_to.is_whole_request(), ..Progress::BEGUN }
    }
}

impl RequestOutcome {
    pub(super) const PENDING: RequestOutcome = RequestOutcome::Pending(Progress::BEGUN);
}

impl From<RequestOutcome> for Submitted {
    fn from(outcome: RequestOutcome) -> Submitted {
        match outcome {
            RequestOutcome::Replied(_) => Submitted::Replied,
            RequestOutcome::Pending(_) => Submitted::Pending,
        }
    }
}

pub(super) const DONE: RequestOutcome = RequestOutcome::Replied(FwdStatus::Ok);

/// Writes an error reply for a request that had no effect.
pub(super) fn reply_error(out: &mut Reply, text: impl AsRef<[u8]>) -> RequestOutcome {
    out.error(text);
    RequestOutcome::Replied(FwdStatus::NotRun)
}

impl Request<'_> {
    pub(super) const fn command(&self) -> ResolvedCommand<'_> {
        ResolvedCommand { spec: self.spec, args: self.args, slot: self.slot }
    }

    /// The index of the first key among the arguments.
    pub(super) fn first_key(&self) -> usize {
        self.key_indexes().next().unwrap_or(usize::MAX)
    }

    /// The indexes of the keys.
    pub(super) fn key_indexes(&self) -> KeyPositions {
        self.spec.key_positions(self.args).unwrap_or(KeyPositions::NONE)
    }

    /// Total size of the arguments, in bytes.
    pub(super) fn size(&self) -> usize {
        self.args.iter().map(|arg| arg.len()).sum()
    }

    /// Applies NO-TOUCH to this thread's reads until the guard is dropped.
    pub(super) fn touch_guard(&self) -> Option<TouchGuard> {
        if unlikely!(!self.touches) { Some(TouchGuard::set(false)) } else { None }
    }

    pub(super) fn writes(&self) -> bool {
        self.spec.flags.has(Flag::Write)
    }

    /// Whether it is a [multi-key command](Spec::is_multi_key).
    #[inline]
    pub(super) fn is_multi_key(&self) -> bool {
        self.spec.is_multi_key(self.args)
    }

    /// Whether it may have keys outside the vnode by which it is routed.
    #[inline]
    pub(super) fn may_span_vnodes(&self) -> bool {
        matches!(self.spec.run, ExecKind::Atomic(_)) || self.is_multi_key()
    }

    /// Whether it waits if it finds nothing.
    pub(super) fn can_block(&self) -> bool {
        self.spec.can_block(self.args)
    }

    /// The properties that routing depends on.
    pub(super) fn traits(&self) -> RequestTraits<impl Fn() -> bool> {
        let is_blind = || self.spec.is_blind(self.args);
        RequestTraits {
            writes: self.writes(),
            blocks: self.can_block(),
            is_multi_key: self.is_multi_key(),
            requested: self.quorum_override,
            readonly: self.readonly,
            is_blind,
        }
    }
}

/// The keys that a request names.
pub(super) fn keys_of<'a>(request: &Request<'a>) -> impl Iterator<Item = &'a [u8]> + use<'a> {
    let args = request.args;
    request.key_indexes().map(move |index| args[index])
}

/// Keys that a command needs and whose values are on disk only. If there are none, it has found a
/// slot locked by a request across groups, or a vnode by a long-running script.
pub(super) type ColdKeys = SmallVec<Vec<u8>, 1>;

/// The outcome of a command that has found its keys locked for long, and must be parked.
pub(super) fn locked_out<T>() -> Result<T, ColdKeys> {
    Err(ColdKeys::new())
}
